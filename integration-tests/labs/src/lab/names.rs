//! Hosts that the database knows by name: each has an `/etc/hosts` of its own, in which a test can change what a name
//! means there.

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
    /// Writes the names of hosts in the place of their addresses, if this lab has names.
    pub(super) fn named(&self, mut text: String) -> String {
        if self.options().names {
            for host in &self.topology().hosts {
                text =
                    text.replace(&format!("{}:", host.address), &format!("{}:", host.node_name()));
            }
        }
        text
    }

    fn names_of(&self, machine: &str) -> PathBuf {
        self.paths().machine(machine).join("hosts")
    }

    /// What every name means as long as nobody changes it.
    pub fn usual_names(&self) -> String {
        let hosts = self.topology().hosts.iter();
        let lines = hosts.map(|host| format!("{} {}\n", host.address, host.node_name()));
        format!("127.0.0.1 localhost\n{}", lines.collect::<String>())
    }

    /// Gives a host another `/etc/hosts`; the same file, as an editor that writes in place leaves it.
    pub fn set_names(&self, host: u8, text: &str) -> anyhow::Result<()> {
        let file = self.names_of(&self.host(host)?.name);
        fs::write(&file, text).with_context(|| format!("write `{}`", file.display()))
    }

    /// Puts a machine's own names over those of the machine below.
    pub(super) async fn add_names(&self, machine: &str) -> anyhow::Result<()> {
        if !self.options().names {
            return Ok(());
        }
        let file = self.names_of(machine);
        if !file.exists() {
            fs::write(&file, self.usual_names())?;
        }
        let argv = ["mount", "--bind", &file.display().to_string(), "/etc/hosts"];
        let folder = self.paths().machine(machine);
        let done = self.run_on(machine, folder, &argv, COMMAND_LIMIT).await?;
        ensure!(done.is_success(), "give `{machine}` names of its own: {done:?}");
        Ok(())
    }
}
