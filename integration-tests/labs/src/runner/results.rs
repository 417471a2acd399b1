//! The last result of each lab in this build directory, so that the suite can be run in pieces.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::Context;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LabResult {
    passed: bool,
    /// What was checked out, as `git describe` names it.
    commit: String,
    seconds: u64,
}

/// The results by lab. A lab that was skipped has none.
#[derive(Debug)]
pub(super) struct Results {
    file: PathBuf,
    commit: String,
    by_name: BTreeMap<String, LabResult>,
}

impl Results {
    /// New results are recorded for `commit`.
    pub(super) fn load(file: PathBuf, commit: String) -> anyhow::Result<Self> {
        let by_name = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => BTreeMap::new(),
            content => serde_json::from_slice(&content?)
                .with_context(|| format!("`{}` is damaged: remove it", file.display()))?,
        };
        Ok(Self { file, commit, by_name })
    }

    /// Writes the result at once: the suite may be interrupted.
    pub(super) fn record(&mut self, name: &str, passed: bool, seconds: u64) -> anyhow::Result<()> {
        let result = LabResult { passed, commit: self.commit.clone(), seconds };
        self.by_name.insert(name.to_owned(), result);

        let partial = self.file.with_extension("partial");
        fs::write(&partial, serde_json::to_vec_pretty(&self.by_name)?)
            .and_then(|()| fs::rename(&partial, &self.file))
            .with_context(|| format!("write `{}`", self.file.display()))
    }

    /// Removes what has passed from `items`, and returns a line that says so. What has failed goes last, or it would
    /// use up the time of every run.
    pub(super) fn drop_passed<T>(
        &self,
        items: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
    ) -> Option<String> {
        let result = |item: &T| self.by_name.get(name(item));
        let passes = Vec::from_iter(items.iter().filter_map(result).filter(|it| it.passed));
        items.retain(|item| result(item).is_none_or(|it| !it.passed));
        items.sort_by_key(|item| result(item).is_some());

        let on_other_commits = passes.iter().filter(|it| it.commit != self.commit).count();
        (!passes.is_empty()).then(|| {
            format!(
                "{} passed at its last check, {on_other_commits} of them on other commits; remove `{}` to run them again",
                passes.len(),
                self.file.display()
            )
        })
    }
}

/// The commit that is checked out; `unknown` outside a repository.
pub(super) fn current_commit() -> String {
    let mut git = std::process::Command::new("git");
    git.args(["describe", "--always", "--dirty"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = git.output().ok().filter(|it| it.status.success());
    output.map_or_else(
        || "unknown".to_owned(),
        |it| String::from_utf8_lossy(&it.stdout).trim().to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_run_has_what_has_not_passed_and_the_failures_last() {
        let dir = tempfile::tempdir().unwrap();
        let load = |commit: &str| Results::load(dir.path().join("results.json"), commit.to_owned());
        let mut results = load("old").unwrap();
        for (name, passed) in [("a", true), ("b", true), ("a", false)] {
            results.record(name, passed, 1).unwrap();
        }
        load("new").unwrap().record("c", true, 1).unwrap();

        let mut names = vec!["a", "b", "c", "d"];
        let line = load("new").unwrap().drop_passed(&mut names, |name| name).unwrap();
        assert_eq!(names, ["d", "a"]);
        assert!(
            line.starts_with("2 passed at its last check, 1 of them on other commits"),
            "{line}"
        );

        fs::write(dir.path().join("results.json"), "{").unwrap();
        assert!(load("new").unwrap_err().to_string().contains("remove it"));
    }
}
