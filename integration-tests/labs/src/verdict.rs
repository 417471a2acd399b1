//! Classifies a lab's failure: something that an overloaded machine can cause, or something that must never happen.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::suite::print_line;
use crate::wait::DeadlineExceeded;

/// Names the file in which the runner of a suite expects the verdict.
const FILE: &str = "GRAYFIN_LAB_VERDICT";

/// Tells whether the runner of a suite has started this test.
pub(crate) fn is_under_runner() -> bool {
    std::env::var_os(FILE).is_some()
}

/// A failure that the product or an overloaded machine may have caused: an extra election, an address in use. It counts
/// if it recurs with the machine to itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MaybeFlaky(pub String);

/// Why a lab failed, as far as it decides whether it may run once more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// Only a deadline passed, or it is doubtful: a busy machine can do that. Says what it was.
    Late(String),
    /// Something was wrong, whatever the machine did meanwhile.
    Wrong(String),
}

impl Verdict {
    /// Classifies an error.
    pub fn from_error(error: &anyhow::Error) -> Self {
        let why = format!("{error:#}");
        if error.chain().any(|cause| cause.is::<DeadlineExceeded>() || cause.is::<MaybeFlaky>()) {
            Self::Late(why)
        } else {
            Self::Wrong(why)
        }
    }

    /// Tells whether it may run once more.
    pub fn is_late(&self) -> bool {
        matches!(self, Self::Late(_))
    }

    /// A safety violation that was seen meanwhile outweighs a missed deadline.
    #[must_use]
    pub fn with_violation(self, harm: Option<String>) -> Self {
        match (harm, self) {
            (Some(harm), Self::Late(_)) => Self::Wrong(harm),
            (_, verdict) => verdict,
        }
    }

    /// Reports the verdict to the suite's runner, if there is one.
    pub fn report(&self) {
        let Some(file) = std::env::var_os(FILE) else { return };
        let written = serde_json::to_vec(self)
            .map_err(std::io::Error::other)
            .and_then(|text| fs::write(&file, text));
        if let Err(error) = written {
            print_line(&format!("`{}` could not be written: {error}", Path::new(&file).display()));
        }
    }

    /// Reads the verdict that a failed test left; one that left none counts as wrong.
    pub(crate) fn read(file: &Path) -> Self {
        let text = fs::read(file).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_else(|_| Self::Wrong("see its log".to_owned()))
    }

    /// The environment variable that makes a test report its verdict.
    pub(crate) fn env_var(file: PathBuf) -> (&'static str, PathBuf) {
        (FILE, file)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Late(_) => out.write_str("a busy machine can do that: it may run once more"),
            Self::Wrong(what) => out.write_str(what),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::Context;

    use super::*;

    fn late() -> anyhow::Error {
        let (what, missing) = ("the moon".to_owned(), "it is cloudy".to_owned());
        DeadlineExceeded { what, limit: Duration::ZERO, missing }.into()
    }

    #[test]
    fn a_deadline_is_one_however_it_is_wrapped_and_harm_outweighs_it() {
        let wrapped = Err::<(), _>(late()).context("in the evening").unwrap_err();
        let said = "in the evening: waited 0ns for the moon: it is cloudy";
        assert_eq!(Verdict::from_error(&wrapped), Verdict::Late(said.to_owned()));
        assert!(Verdict::from_error(&wrapped).with_violation(None).is_late());
        let harm = "two hosts were down".to_owned();
        assert_eq!(
            Verdict::from_error(&wrapped).with_violation(Some(harm.clone())),
            Verdict::Wrong(harm)
        );
        let other = anyhow::anyhow!("a row is missing");
        assert_eq!(Verdict::from_error(&other), Verdict::Wrong("a row is missing".to_owned()));
    }

    #[test]
    fn a_possibly_flaky_failure_allows_a_rerun() {
        let doubtful: anyhow::Error = MaybeFlaky("the leader changed twice".to_owned()).into();
        assert!(Verdict::from_error(&doubtful.context("at night")).is_late());
    }

    #[test]
    fn a_missing_verdict_file_counts_as_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("verdict");
        assert!(matches!(Verdict::read(&file), Verdict::Wrong(_)));
        let late = Verdict::Late("it was late".to_owned());
        fs::write(&file, serde_json::to_vec(&late).unwrap()).unwrap();
        assert_eq!(Verdict::read(&file), late);
    }
}
