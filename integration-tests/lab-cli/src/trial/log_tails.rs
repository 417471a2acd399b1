//! Collects the end of every log when something fails, before later steps write more.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use grayfin_agent::{files::decode_lines, host::logs::quote};
use walkdir::WalkDir;

const LINES_KEPT: usize = 30;

/// As deep as `HOST/ddb/server/clusterDemo/log/NODE.log`.
const DEPTH: usize = 6;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LogTails {
    lab_dir: PathBuf,
    /// The length of each file when it was last collected.
    lengths: BTreeMap<PathBuf, usize>,
}

impl LogTails {
    pub(super) fn new(lab_dir: &Path) -> Self {
        Self { lab_dir: lab_dir.to_owned(), lengths: BTreeMap::new() }
    }

    /// The last new lines of each log, by its path in the lab.
    pub(super) fn collect(&mut self) -> Vec<(String, Vec<String>)> {
        let mut tails = Vec::new();
        let entries = WalkDir::new(&self.lab_dir).max_depth(DEPTH).into_iter().flatten();
        for path in entries.map(walkdir::DirEntry::into_path).filter(|it| is_log(it)) {
            let Ok(bytes) = std::fs::read(&path) else { continue };
            let previous = self.lengths.insert(path.clone(), bytes.len()).unwrap_or_default();
            // A start script empties its `.nohup` file.
            let is_appended = path.extension().is_some_and(|it| it == "log");
            let fresh = bytes.get(previous..).filter(|_| is_appended).unwrap_or(&bytes);

            // A path that was cut in two could not be replaced any more.
            let text = decode_lines(fresh).replace(&*self.lab_dir.to_string_lossy(), "LAB");
            let lines = text.lines().skip(text.lines().count().saturating_sub(LINES_KEPT));
            let lines = Vec::from_iter(lines.map(quote));
            if !lines.is_empty() {
                let name = path.strip_prefix(&self.lab_dir).unwrap_or(&path);
                tails.push((name.display().to_string(), lines));
            }
        }
        tails
    }
}

/// Other files of that ending are binary, such as a redo log.
fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "nohup")
        || path.parent().is_some_and(|it| it.ends_with("clusterDemo/log"))
        || path.ends_with("grayfin.log")
        || path.ends_with("grayfin-agent.log")
}
