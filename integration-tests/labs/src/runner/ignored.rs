//! Tests that `cargo test` ignores, although they need no lab.

use std::{env, path::Path, process::Command};

use anyhow::{Context, ensure};

use super::selection::CI_PART;
use super::test_programs::{self, UNIT_TESTS};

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

    /// The groups that belong to a part of the suite. CI and the suite have labs as well.
    pub(super) fn for_part(part: Option<&str>) -> Vec<Self> {
        let belongs = |tests: &Self| match part {
            None => true,
            Some(CI_PART) => *tests == Self::Root,
            Some(part) => part == tests.name(),
        };
        Self::ALL.into_iter().filter(belongs).collect()
    }

    /// Test programs by name, and which of the tests that they ignore.
    const fn tests(self) -> (&'static [&'static str], &'static str) {
        match self {
            Self::Root => (&[UNIT_TESTS, "it"], "--skip reboot:: --skip ::benchmark_"),
            Self::Fresh => (&["sim", "corpus", "coordinator"], ""),
            Self::Reboot => (&["it"], "reboot::a_reboot_"),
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
        let (names, filters) = self.tests();
        let mut failed = Vec::new();
        for program in test_programs::build(names)? {
            let status = Command::new(&program.path)
                .arg("--ignored")
                .args(filters.split_whitespace())
                .current_dir(&program.package_dir)
                .env("CARGO_MANIFEST_DIR", &program.package_dir)
                .status()
                .with_context(|| format!("run `{}`", program.path.display()))?;
            if !status.success() {
                failed.push(format!("`{} --ignored {filters}`", program.path.display()));
            }
        }
        ensure!(failed.is_empty(), "{} failed", failed.join(", "));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_has_those_that_need_root_and_the_suite_all() {
        assert_eq!(IgnoredTests::for_part(None), IgnoredTests::ALL);
        assert_eq!(IgnoredTests::for_part(Some("gate")), [IgnoredTests::Root]);
        assert_eq!(IgnoredTests::for_part(Some("fresh")), [IgnoredTests::Fresh]);
        assert_eq!(IgnoredTests::for_part(Some("guards")), []);
    }
}
