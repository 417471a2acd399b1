//! The account that the database runs as: an ordinary user, as sites have it, who owns the installation.
//!
//! It exists on the lab's hosts alone: each has a `passwd` of its own over the machine's. Only root can run
//! things as somebody else; a lab of another user, or without namespaces, runs everything as that user.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};

use super::Lab;
use crate::hostns::{Command, Finished, Isolation};
use crate::topology::Host;

const NAME: &str = "ddb";
/// Its number: distributions leave these free.
const ID: u32 = 60_943;
const MOUNT_LIMIT: Duration = Duration::from_secs(60);

impl Lab {
    /// The number of the database's account, if it has one of its own.
    pub fn database_user(&self) -> Option<u32> {
        let isolated = matches!(self.isolation(), Isolation::Namespaces | Isolation::Networks);
        (isolated && rustix::process::geteuid().is_root()).then_some(ID)
    }

    /// Runs a program on a host to its end as the database's account, with what its login would have.
    pub async fn run_as_database(
        &self,
        host: &Host,
        folder: PathBuf,
        argv: &[&str],
        limit: Duration,
    ) -> anyhow::Result<Finished> {
        let mut env = self.environment();
        // A login has directories that `path` of agent.toml lacks.
        env.entry("PATH".to_owned()).or_default().push_str(":/usr/local/sbin");
        let user = self.database_user();
        if user.is_some() {
            env.extend(login_environment(&self.account_home(&host.name)));
        }
        let argv = argv.iter().map(|word| (*word).to_owned()).collect();
        let command = Command { argv, cwd: folder, env, user };
        self.machine(&host.name).run(command, limit).await
    }

    /// The prefix that makes root's command on a host run as the database's account.
    pub fn database_user_prefix(&self, host: &Host) -> String {
        let Some(user) = self.database_user() else { return String::new() };
        let login = login_environment(&self.account_home(&host.name));
        let login: Vec<String> =
            login.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!("setpriv --reuid {user} --regid {user} --clear-groups env {} ", login.join(" "))
    }

    fn account_home(&self, host: &str) -> PathBuf {
        self.paths().machine(host).join("home")
    }

    fn passwd(&self, host: &str) -> PathBuf {
        self.paths().machine(host).join("passwd")
    }

    /// Gives a host's installations to the account, and makes what it needs.
    pub(super) fn set_up_account(
        &self,
        host: &Host,
        installations: &[PathBuf],
    ) -> anyhow::Result<()> {
        if self.database_user().is_none() {
            return Ok(());
        }
        let home = self.account_home(&host.name);
        fs::create_dir_all(&home).with_context(|| format!("make `{}`", home.display()))?;
        let mut text = fs::read_to_string("/etc/passwd").context("read /etc/passwd")?;
        text.push_str(&format!("{NAME}:x:{ID}:{ID}:database:{}:/bin/bash\n", home.display()));
        fs::write(self.passwd(&host.name), text).context("write the host's passwd")?;
        installations.iter().chain([&home]).try_for_each(|folder| chown_tree(folder))
    }

    /// Makes the account known on a host that was just switched on.
    pub(super) async fn add_account(&self, machine: &str) -> anyhow::Result<()> {
        let passwd = self.passwd(machine);
        if self.database_user().is_none() || !passwd.exists() {
            return Ok(());
        }
        let argv = ["mount", "--bind", &passwd.display().to_string(), "/etc/passwd"];
        let folder = self.paths().machine(machine);
        let done = self.run_on(machine, folder, &argv, MOUNT_LIMIT).await?;
        ensure!(done.is_success(), "put a passwd over that of `{machine}`: {done:?}");
        Ok(())
    }

    /// Fails if the account could not reach the lab's directory.
    pub(super) fn ensure_dir_traversable(&self) -> anyhow::Result<()> {
        if self.database_user().is_none() {
            return Ok(());
        }
        for folder in self.paths().root().ancestors() {
            let mode = fs::metadata(folder)?.permissions().mode();
            ensure!(
                mode & 0o001 != 0,
                "the database runs as an ordinary user, who may not enter `{}`: choose a directory that \
                 everybody may enter, such as one below /tmp, or `chmod o+x {0}`",
                folder.display()
            );
        }
        Ok(())
    }
}

fn login_environment(home: &Path) -> BTreeMap<String, String> {
    [("HOME", home.display().to_string()), ("USER", NAME.to_owned()), ("LOGNAME", NAME.to_owned())]
        .map(|(name, value)| (name.to_owned(), value))
        .into()
}

/// Makes the account the owner of a directory, recursively.
fn chown_tree(path: &Path) -> anyhow::Result<()> {
    lchown(path, Some(ID), Some(ID)).with_context(|| format!("give `{}` away", path.display()))?;
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            chown_tree(&entry?.path())?;
        }
    }
    Ok(())
}

/// A temporary directory for a lab: others may traverse it, but not list it.
pub fn temp_lab_dir(prefix: &str) -> anyhow::Result<tempfile::TempDir> {
    let passable = fs::Permissions::from_mode(0o711);
    let made = tempfile::Builder::new().prefix(prefix).permissions(passable).tempdir();
    made.context("make a temporary directory")
}
