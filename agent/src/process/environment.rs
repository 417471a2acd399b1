//! The environment that a node is started with again. It is bytes: a value may be in GBK.

use std::{ffi::OsStr, fs, io, os::unix::ffi::OsStrExt, path::Path};

use serde::{Deserialize, Serialize};

use crate::{files::find_untrusted_dir, process::proc_path};

/// Variables that describe one particular start; they would be wrong for another process.
const NOT_INHERITED: [&str; 12] = [
    "_",
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "LISTEN_FDNAMES",
    "LISTEN_FDS",
    "LISTEN_PID",
    "MAINPID",
    "NOTIFY_SOCKET",
    "OLDPWD",
    "PWD",
    "SHLVL",
    "SYSTEMD_EXEC_PID",
];

/// A name or a value. In JSON it is a string where that is possible.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ByteString {
    Text(String),
    Bytes(Vec<u8>),
}

impl ByteString {
    fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }

    pub fn to_string_lossy(&self) -> String {
        String::from_utf8_lossy(self.as_bytes()).into_owned()
    }

    /// The entries of a search path.
    fn entries(&self) -> impl Iterator<Item = &[u8]> {
        self.as_bytes().split(|byte| *byte == b':')
    }

    fn from_entries(entries: &[&[u8]]) -> Self {
        entries.join(&b':').as_slice().into()
    }
}

impl From<&[u8]> for ByteString {
    fn from(bytes: &[u8]) -> Self {
        str::from_utf8(bytes).map_or_else(|_| Self::Bytes(bytes.to_vec()), Self::from)
    }
}

impl From<&str> for ByteString {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl AsRef<OsStr> for ByteString {
    fn as_ref(&self) -> &OsStr {
        OsStr::from_bytes(self.as_bytes())
    }
}

/// Names and values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Environment(pub Vec<(ByteString, ByteString)>);

/// The `PATH` of a node's next start.
#[derive(Debug)]
pub struct SearchPath {
    pub value: ByteString,
    /// The directories that it loses.
    pub untrusted_dirs: Vec<String>,
}

impl Environment {
    /// Reads what a process was started with.
    pub fn of_process(pid: u32) -> io::Result<Self> {
        let bytes = fs::read(proc_path(pid, "environ"))?;
        let variables = bytes.split(|byte| *byte == 0).filter_map(|variable| {
            let mut parts = variable.splitn(2, |byte| *byte == b'=');
            Some((parts.next()?.into(), parts.next()?.into()))
        });
        Ok(Self(variables.collect()))
    }

    pub fn get(&self, name: &str) -> Option<&ByteString> {
        self.0.iter().find(|(key, _)| key.as_bytes() == name.as_bytes()).map(|(_, value)| value)
    }

    pub fn set(&mut self, name: &str, value: ByteString) {
        self.0.retain(|(key, _)| key.as_bytes() != name.as_bytes());
        self.0.push((name.into(), value));
    }

    /// Drops the variables that are not for another process.
    #[must_use]
    pub fn inheritable(mut self) -> Self {
        self.0.retain(|(name, _)| {
            let name = name.to_string_lossy();
            !NOT_INHERITED.contains(&&*name)
                && !name.starts_with("GRAYFIN_")
                && !name.starts_with("WATCHDOG")
        });
        self
    }

    /// Start scripts add their directories at each start, so these lists would grow with each upgrade.
    pub fn dedup_search_paths(&mut self) {
        for name in ["LD_LIBRARY_PATH", "PATH"] {
            let Some(value) = self.get(name) else { continue };
            let mut unique_entries = Vec::new();
            for entry in value.entries() {
                if !unique_entries.contains(&entry) {
                    unique_entries.push(entry);
                }
            }
            self.set(name, ByteString::from_entries(&unique_entries));
        }
    }

    /// This environment's own `PATH`, or else the `configured` one. Root loses the directories that
    /// another account can change, unless they are configured.
    pub fn search_path(&self, uid: u32, work_dir: &Path, configured: &str) -> SearchPath {
        let configured = ByteString::from(configured);
        let is_trusted = |entry: &&[u8]| {
            uid != 0
                || configured.entries().any(|it| it == *entry)
                || matches!(find_untrusted_dir(&work_dir.join(OsStr::from_bytes(entry))), Ok(None))
        };
        let entries = self.get("PATH").into_iter().flat_map(ByteString::entries);
        let (trusted, untrusted): (Vec<_>, Vec<_>) = entries.partition(is_trusted);

        SearchPath {
            value: if trusted.is_empty() { configured } else { ByteString::from_entries(&trusted) },
            untrusted_dirs: untrusted
                .into_iter()
                .map(|it| String::from_utf8_lossy(it).into_owned())
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Environment {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn a_search_path_does_not_grow() {
        let mut environment =
            parse(r#"[["LD_LIBRARY_PATH", "/s:/s:/lib:/s:"], ["PATH", "/a:/bin:/a"]]"#);
        environment.dedup_search_paths();
        assert_eq!(environment, parse(r#"[["LD_LIBRARY_PATH", "/s:/lib:"], ["PATH", "/a:/bin"]]"#));
    }

    #[test]
    fn the_variables_of_one_start_are_not_inherited() {
        let environment = parse(r#"[["GRAYFIN_HELPER", "1"], ["PWD", "/"], ["TZ", [208, 208]]]"#);
        assert_eq!(
            serde_json::to_string(&environment.inheritable()).unwrap(),
            r#"[["TZ",[208,208]]]"#
        );
    }

    #[test]
    fn the_configured_path_serves_where_none_was_captured_and_is_trusted() {
        let path = |json, uid, configured| {
            parse(json).search_path(uid, Path::new("/"), configured).value.to_string_lossy()
        };
        let captured = r#"[["PATH", "/tmp:/usr/bin"]]"#;
        assert_eq!(path("[]", 1, "/bin"), "/bin");
        assert_eq!(path(captured, 1, "/bin"), "/tmp:/usr/bin");
        assert_eq!(path(captured, 0, "/bin"), "/usr/bin");
        assert_eq!(path(captured, 0, "/bin:/tmp"), "/tmp:/usr/bin");
    }
}
