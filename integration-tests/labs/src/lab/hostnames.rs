//! Hosts that the database knows by name: each has its own `/etc/hosts`, in which a test can change what a name
//! resolves to.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, ensure};

use super::Lab;
use crate::topology::Host;
use crate::volumes::COMMAND_LIMIT;

impl Host {
    /// The name of its nodes in the database's configuration, where they have names.
    pub fn node_name(&self) -> String {
        format!("db{}", self.number)
    }
}

impl Lab {
    /// Replaces the hosts' addresses with their names, if this lab uses names.
    pub(super) fn with_hostnames(&self, mut text: String) -> String {
        if self.options().names {
            for host in &self.topology().hosts {
                text =
                    text.replace(&format!("{}:", host.address), &format!("{}:", host.node_name()));
            }
        }
        text
    }

    fn hosts_file_path(&self, machine: &str) -> PathBuf {
        self.paths().machine(machine).join("hosts")
    }

    /// The initial content of every `/etc/hosts`.
    pub fn default_hosts_file(&self) -> String {
        let hosts = self.topology().hosts.iter();
        let lines = hosts.map(|host| format!("{} {}\n", host.address, host.node_name()));
        format!("127.0.0.1 localhost\n{}", lines.collect::<String>())
    }

    /// Rewrites a host's `/etc/hosts` in place, so that it stays the same file.
    pub fn write_hosts_file(&self, host: u8, text: &str) -> anyhow::Result<()> {
        let file = self.hosts_file_path(&self.host(host)?.name);
        fs::write(&file, text).with_context(|| format!("write `{}`", file.display()))
    }

    /// Puts a machine's own `/etc/hosts` over that of the underlying machine.
    pub(super) async fn mount_hosts_file(&self, machine: &str) -> anyhow::Result<()> {
        if !self.options().names {
            return Ok(());
        }
        let file = self.hosts_file_path(machine);
        if !file.exists() {
            fs::write(&file, self.default_hosts_file())?;
        }
        let argv = ["mount", "--bind", &file.display().to_string(), "/etc/hosts"];
        let folder = self.paths().machine(machine);
        let done = self.run_on(machine, folder, &argv, COMMAND_LIMIT).await?;
        ensure!(done.is_success(), "give `{machine}` names of its own: {done:?}");
        Ok(())
    }
}
