//! Tests that `cargo test` leaves out, although they need no lab.

use std::ffi::OsString;

use anyhow::{Context, ensure};

use super::choice::GATE_PART;
use crate::binaries;

/// Tests that are run together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeftOut {
    /// They need root, or a tool or a file system that some machines lack. Much of it is about who may do what.
    Root,
    /// They are never the same twice: a change that has nothing to do with it must not fail by them.
    Fresh,
}

impl LeftOut {
    /// All of them.
    pub(super) const ALL: [Self; 2] = [Self::Root, Self::Fresh];

    /// The part's name.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Fresh => "fresh",
        }
    }

    /// What of them belongs to a part of the suite. The gate and the suite have labs as well.
    pub(super) fn of_part(part: Option<&str>) -> Vec<Self> {
        let belongs = |tests: &Self| match part {
            None => true,
            Some(GATE_PART) => *tests == Self::Root,
            Some(part) => part == tests.name(),
        };
        Self::ALL.into_iter().filter(belongs).collect()
    }

    /// Test programs, as Cargo is told them. All that they ignore belongs to this part.
    const fn programs(self) -> &'static [&'static str] {
        match self {
            Self::Root => &["--lib", "--test", "it"],
            Self::Fresh => &["--test", "sim", "--test", "corpus"],
        }
    }

    /// Why this user cannot run them.
    pub(super) fn obstacle(self) -> Option<&'static str> {
        let is_root = rustix::process::geteuid().is_root();
        (self == Self::Root && !is_root).then_some("these tests need root")
    }

    /// Runs them; what they say goes where this program's own words go.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let arguments = ["test", "--workspace"].iter().chain(self.programs());
        let arguments = arguments.chain(&["--", "--ignored"]).map(OsString::from);
        let status = binaries::cargo()?.args(arguments).status().context("run `cargo test`")?;
        ensure!(status.success(), "tests of the part `{}` failed", self.name());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_has_those_that_need_root_and_the_suite_all() {
        assert_eq!(LeftOut::of_part(None), LeftOut::ALL);
        assert_eq!(LeftOut::of_part(Some("gate")), [LeftOut::Root]);
        assert_eq!(LeftOut::of_part(Some("fresh")), [LeftOut::Fresh]);
        assert_eq!(LeftOut::of_part(Some("guards")), []);
    }
}
