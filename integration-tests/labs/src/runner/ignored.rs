//! Tests that `cargo test` ignores, although they need no lab.

use std::{env, path::Path};

use anyhow::{Context, ensure};

use super::selection::GATE_PART;
use crate::binaries;

/// Tests that are run together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IgnoredTests {
    /// They need root, or a tool or a file system that some machines lack. Much of it is about who may do what.
    Root,
    /// They are never the same twice: a change that has nothing to do with it must not fail by them.
    Fresh,
    /// A machine under emulation is shut down by its systemd, which takes minutes.
    Reboot,
}

impl IgnoredTests {
    pub(super) const ALL: [Self; 3] = [Self::Root, Self::Fresh, Self::Reboot];

    /// The part's name.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Fresh => "fresh",
            Self::Reboot => "reboot",
        }
    }

    /// The groups that belong to a part of the suite. The gate and the suite have labs as well.
    pub(super) fn for_part(part: Option<&str>) -> Vec<Self> {
        let belongs = |tests: &Self| match part {
            None => true,
            Some(GATE_PART) => *tests == Self::Root,
            Some(part) => part == tests.name(),
        };
        Self::ALL.into_iter().filter(belongs).collect()
    }

    /// Test programs, as Cargo is told them, and which of the tests that they ignore.
    const fn tests(self) -> (&'static str, &'static str) {
        match self {
            Self::Root => ("--lib --test it", "--skip reboot:: --skip ::benchmark_"),
            Self::Fresh => ("--test sim --test corpus", ""),
            Self::Reboot => ("--test it", "reboot::a_reboot_"),
        }
    }

    /// Why this user cannot run them.
    pub(super) fn unsupported_reason(self) -> Option<&'static str> {
        match self {
            Self::Root => {
                (!rustix::process::geteuid().is_root()).then_some("these tests need root")
            }
            Self::Fresh => None,
            Self::Reboot => {
                let has_kernel =
                    env::var_os("GRAYFIN_KERNEL").is_some_and(|it| Path::new(&it).exists());
                (!has_kernel).then_some(
                    "it needs QEMU, cpio, systemd, D-Bus, and a kernel for x86-64 in GRAYFIN_KERNEL",
                )
            }
        }
    }

    /// Runs them; what they say goes where this program's own words go.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let (programs, tests) = self.tests();
        let arguments = format!("test --workspace --no-fail-fast {programs} -- --ignored {tests}");
        let status = binaries::cargo()?
            .args(arguments.split_whitespace())
            .status()
            .context("run `cargo test`")?;
        ensure!(status.success(), "`cargo {}` failed", arguments.trim_end());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gate_has_those_that_need_root_and_the_suite_all() {
        assert_eq!(IgnoredTests::for_part(None), IgnoredTests::ALL);
        assert_eq!(IgnoredTests::for_part(Some("gate")), [IgnoredTests::Root]);
        assert_eq!(IgnoredTests::for_part(Some("fresh")), [IgnoredTests::Fresh]);
        assert_eq!(IgnoredTests::for_part(Some("guards")), []);
    }
}
