//! Captures how a node was launched before it is stopped, so that it is started in the same way.

mod accounts;

use std::{fs, path::Path};

use grayfin_types::{
    host::{NodeSpec, ProcessIdentity},
    ids::NodeRole,
};
use serde::{Deserialize, Serialize};

pub(crate) use self::accounts::Account;
use crate::process::{
    self, Error, Owner,
    environment::Environment,
    launch::{self, Program},
    scheduling::Scheduling,
};

/// All that is needed to start a node again as it ran. The environment is stored apart, because it
/// may hold secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchSpec {
    pub spec: NodeSpec,
    /// The boot in which the process was seen; a pid means nothing in another one.
    pub boot_id: String,
    /// The process that this was read from, perhaps under an earlier lock; `None` if there was
    /// none.
    pub identity: Option<ProcessIdentity>,
    /// Its systemd unit; empty if it has none.
    pub unit: String,
    /// The user that it runs as.
    pub owner: Owner,
    /// File mode mask.
    pub umask: u32,
    /// Limits by name: soft and hard, none for unlimited.
    pub limits: Vec<(String, Option<u64>, Option<u64>)>,
    /// Its control groups, as `/proc/PID/cgroup` had them.
    pub cgroup: String,
    /// Older host agents captured none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduling: Option<Scheduling>,
}

impl LaunchSpec {
    /// Captures the launch settings of a running process.
    pub fn from_process(
        spec: &NodeSpec,
        identity: &ProcessIdentity,
        unit: &str,
        boot_id: &str,
    ) -> Result<Self, Error> {
        let pid = identity.pid;
        let status =
            process::status(pid).map_err(Error::io("read", process::proc_path(pid, "status")))?;
        if unit.is_empty() && matches!(spec.role, NodeRole::Controller | NodeRole::DdbAgent) {
            // The environment is stored separately, but must be readable: without it we would start
            // the node differently.
            process::environment(pid)
                .map_err(Error::io("read", process::proc_path(pid, "environ")))?;
        }
        let limits = process::proc_path(pid, "limits");
        let limits = fs::read_to_string(&limits).map_err(Error::io("read", limits))?;

        Ok(Self {
            spec: spec.clone(),
            boot_id: boot_id.to_owned(),
            identity: Some(identity.clone()),
            unit: unit.to_owned(),
            owner: Owner { uid: status.ruid, gid: status.rgid, groups: status.groups },
            // Linux shows it since 4.7.
            umask: status.umask.unwrap_or(0o022),
            limits: parse_limits(&limits),
            cgroup: process::read_cgroups(pid).unwrap_or_default(),
            scheduling: Scheduling::of_process(pid).ok(),
        })
    }

    /// The defaults for a node that was not running.
    pub fn for_stopped_node(spec: &NodeSpec, owner: Owner, boot_id: &str) -> Self {
        Self {
            spec: spec.clone(),
            boot_id: boot_id.to_owned(),
            identity: None,
            unit: String::new(),
            owner,
            umask: 0o022,
            limits: Vec::new(),
            cgroup: String::new(),
            scheduling: None,
        }
    }

    /// Reads the environment of the node's process, without the variables of that particular start.
    pub fn environment(&self) -> Environment {
        let environment =
            self.identity.as_ref().and_then(|it| Environment::of_process(it.pid).ok());
        environment.unwrap_or_default().inheritable()
    }

    /// The program that starts a node in the same way.
    pub fn program(
        &self,
        arguments: &[String],
        folder: &Path,
        environment: Environment,
    ) -> Program {
        let mut program = Program::new(arguments, folder);
        program.environment = environment;
        program.environment.dedup_search_paths();
        program.owner = Some(self.owner.clone());
        program.umask = Some(self.umask);
        program.limits.clone_from(&self.limits);
        program.joins = process::procs_files(&self.cgroup);
        program.scheduling.clone_from(&self.scheduling);
        with_login_env(program, self.owner.uid)
    }
}

/// Adds the missing variables that a login would set: `ps`-based scripts need `USER`.
pub fn with_login_env(mut program: Program, uid: u32) -> Program {
    let account = Account::from_uid(uid);
    let (name, home, shell) = account.map_or_else(
        || (uid.to_string(), "/".to_owned(), "/bin/sh".to_owned()),
        |it| (it.name, it.home, it.shell),
    );
    for (name, value) in [("USER", &name), ("LOGNAME", &name), ("HOME", &home), ("SHELL", &shell)] {
        if program.environment.get(name).is_none() {
            program = program.with_env(name, value);
        }
    }
    program
}

/// Finds a user's name.
pub fn user_name(uid: u32) -> Option<String> {
    Account::from_uid(uid).map(|account| account.name)
}

/// A process's soft and hard limits on open files; `None` for unlimited.
pub(crate) fn open_files_limit(pid: u32) -> Option<(Option<u64>, Option<u64>)> {
    let text = fs::read_to_string(process::proc_path(pid, "limits")).ok()?;
    let line = text.lines().find(|line| line.starts_with("Max open files"))?;
    parse_limits(line).pop().map(|(_, soft, hard)| (soft, hard))
}

/// Parses `/proc/PID/limits` into name, soft limit and hard limit, where `None` is unlimited. Skips
/// limits with unknown names.
fn parse_limits(text: &str) -> Vec<(String, Option<u64>, Option<u64>)> {
    let parse_value = |word: &str| -> Option<Option<u64>> {
        if word == "unlimited" { Some(None) } else { word.parse().ok().map(Some) }
    };
    text.lines()
        .filter_map(|line| {
            // Names contain spaces and column widths vary: the name ends before the first value.
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let index = fields.iter().position(|word| parse_value(word).is_some())?;
            let name = fields.get(..index)?.join(" ");
            launch::rlimit_by_name(&name)?;
            Some((name, parse_value(fields.get(index)?)?, parse_value(fields.get(index + 1)?)?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use nix::unistd::{Uid, User};

    use super::{
        accounts::{find_local, find_remote, read_groups},
        *,
    };

    #[test]
    fn limits_are_read_as_the_kernel_writes_them() {
        let text = "Limit                     Soft Limit           Hard Limit           Units     \n\
            Max cpu time              unlimited            unlimited            seconds   \n\
            Max open files            1024                 524288               files     \n\
            Max nice priority         0                    0                    \n\
            Max new thing             1                    2                    x\n";
        assert_eq!(
            parse_limits(text),
            [
                ("Max cpu time".to_owned(), None, None),
                ("Max open files".to_owned(), Some(1024), Some(524_288)),
                ("Max nice priority".to_owned(), Some(0), Some(0)),
            ]
        );
        let own = fs::read_to_string("/proc/self/limits").unwrap();
        assert!(parse_limits(&own).len() >= 14, "{own}");
    }

    /// Its name is unknown, and groups without members have no name either.
    #[test]
    #[ignore = "needs root: `cargo lab suite --part root` runs it"]
    fn an_owner_without_an_account_is_in_no_other_group() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::chown(file.path(), Some(4321), Some(4321)).unwrap();
        assert_eq!(Owner::from_file(file.path()).unwrap().groups, [4321]);
    }

    #[test]
    fn the_environment_of_scripts_names_the_user() {
        let program = with_login_env(Program::new(&[], Path::new("/")), 0);
        assert_eq!(program.environment.get("USER"), Some(&"root".into()));
        let program = with_login_env(program, u32::MAX);
        assert_eq!(program.environment.get("USER"), Some(&"root".into()));
    }

    #[test]
    fn an_account_that_only_glibc_knows_has_its_groups() {
        let root = find_remote(|| User::from_name("root")).unwrap();
        assert_eq!((root.uid, root.gid, root.is_remote), (0, 0, true));
        assert!(root.groups().unwrap().contains(&0));
        assert_eq!(find_remote(|| User::from_uid(Uid::from_raw(0))).unwrap().name, "root");
        assert!(find_remote(|| User::from_name("nobody-has-this-name")).is_none());
    }
    /// Its own group is in no line of `/etc/group`: only glibc tells it, as it does those of a
    /// directory.
    #[test]
    fn an_account_of_this_host_has_the_groups_that_glibc_adds() {
        let root = find_local(|it| it.uid == 0).unwrap();
        assert!(!root.is_remote && root.groups().unwrap().contains(&0));
    }

    #[test]
    fn groups_that_cannot_be_read_are_not_taken_for_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("group");
        let error = read_groups(&file, "ddb").unwrap_err().to_string();
        assert!(error.contains("group"), "{error}");
        fs::write(&file, "ddb:x:7:\ndba:x:8:ann,ddb\nx:x:9:ddbx\n").unwrap();
        assert_eq!(read_groups(&file, "ddb").unwrap(), [8]);
    }
}
