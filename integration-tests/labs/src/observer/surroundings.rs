//! What a node's process has inherited, and what its successor should have too.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use serde::{Deserialize, Serialize};
use standin::HIDDEN_ARGUMENTS;

/// A shell sets these anew at each start.
const SET_BY_SHELL: [&str; 4] = ["_", "OLDPWD", "PWD", "SHLVL"];

/// Grayfin adds these where a node lacked them.
const SET_BY_LOGIN: [&str; 4] = ["$HOME", "$LOGNAME", "$SHELL", "$USER"];

/// The lines of `/proc/PID/status` for account, groups, umask and CPU affinity.
const STATUS_KEYS: [&str; 5] = ["Uid", "Gid", "Groups", "Umask", "Cpus_allowed_list"];

/// The place of the nice value in `/proc/PID/stat`, after the process's name.
const NICE_FIELD: usize = 16;

/// Values by name. The name of a variable begins with `$`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Surroundings(BTreeMap<String, String>);

impl Surroundings {
    /// `None` if the process has exited.
    pub(super) fn read(pid: i32) -> Option<Self> {
        let path = |entry: &str| format!("/proc/{pid}/{entry}");
        let read = |entry: &str| fs::read_to_string(path(entry)).ok();
        let mut values = variables(&fs::read(path("environ")).ok()?);
        if values.is_empty() {
            return None;
        }

        let status = read("status")?;
        let pairs = status.lines().filter_map(|line| line.split_once(':'));
        let pairs = pairs.filter(|(key, _)| STATUS_KEYS.contains(key));
        values.extend(pairs.map(|(key, value)| (key.to_owned(), value.trim().to_owned())));
        for line in read("limits")?.lines() {
            let (name, limits) = line.split_once("  ")?;
            values.insert(name.to_owned(), limits.trim().to_owned());
        }

        let nice = read("stat")?.rsplit_once(") ")?.1.split(' ').nth(NICE_FIELD)?.to_owned();
        let directory = fs::read_link(path("cwd")).ok()?.display().to_string();
        let others =
            [("nice", nice), ("directory", directory), ("OOM score", read("oom_score_adj")?)];
        values.extend(others.map(|(name, value)| (name.to_owned(), value)));
        Some(Self(values))
    }

    /// Describes each value that `successor` does not have as this process did.
    pub(super) fn differences(&self, successor: &Self) -> Vec<String> {
        let names = BTreeSet::from_iter(self.0.keys().chain(successor.0.keys()));
        let describe = |name: &String| {
            let (before, after) = (self.0.get(name), successor.0.get(name));
            let is_added_login = before.is_none() && SET_BY_LOGIN.contains(&name.as_str());
            (before != after && !is_added_login)
                .then(|| format!("{name}: {before:?}, then {after:?}"))
        };
        names.into_iter().filter_map(describe).collect()
    }
}

fn variables(environ: &[u8]) -> BTreeMap<String, String> {
    let parse = |bytes: &[u8]| {
        let text = bytes.escape_ascii().to_string();
        let is_inherited = |name: &str| !SET_BY_SHELL.contains(&name) && name != HIDDEN_ARGUMENTS;
        let (name, value) = text.split_once('=').filter(|(name, _)| is_inherited(name))?;
        // The vendor's scripts put their directory in front of a search path at each start.
        let mut entries = Vec::from_iter(value.split(':'));
        entries.dedup();
        Some((format!("${name}"), entries.join(":")))
    };
    environ.split(|byte| *byte == 0).filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
    };

    use super::*;

    fn surroundings_after(commands: &str) -> Surroundings {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{commands} sh -c 'echo; read line'")]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let surroundings = Surroundings::read(child.id().try_into().unwrap()).unwrap();
        child.wait().unwrap();
        surroundings
    }

    #[test]
    fn each_difference_between_two_processes_is_named() {
        let plain = surroundings_after("exec");
        for (commands, expected) in [
            ("exec", ""),
            ("PATH=$PATH:/opt exec", "$PATH"),
            ("cd /proc; exec", "directory"),
            ("umask 0275; exec", "Umask"),
            ("ulimit -Sn 77; exec", "Max open files"),
            ("echo 999 > /proc/self/oom_score_adj; exec", "OOM score"),
        ] {
            let differences = plain.differences(&surroundings_after(commands));
            let names = differences.iter().filter_map(|it| it.split(':').next());
            assert_eq!(String::from_iter(names), expected);
        }
    }
}
