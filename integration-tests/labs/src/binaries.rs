//! Finds and builds the programs a lab is made of.
//!
//! Neither `cargo run --bin demo` nor `cargo test` builds the programs of other packages, so one nested
//! `cargo build` does, once per process and never by two processes at a time. In a release build
//! it builds release programs.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::Context;
use rustix::fs::FlockOperation;

/// Set to anything: take the programs as they are. For people who build by themselves.
pub(crate) const NO_BUILD: &str = "GRAYFIN_LAB_NO_BUILD";

/// Variables by which Cargo tells a program, or a test, of which package it is.
const OF_PACKAGE: [&str; 2] = ["CARGO_PKG_", "CARGO_MANIFEST_"];

/// What to build, and with which profile if this is a debug build.
struct Targets {
    arguments: &'static [&'static str],
    debug_profile: &'static str,
}

const ALL: Targets = Targets { arguments: &["--bins"], debug_profile: "test" };
/// One rollout repays neither the optimised core, nor an incremental cache for the two crates that tests build again.
const FOR_FIRST_DEMO: Targets = Targets {
    arguments: &[
        "--bin=grayfin",
        "--bin=grayfin-agent",
        "--bin=dolphindb",
        "--bin=lab",
        "--config=profile.dev.package.grayfin.incremental=false",
        "--config=profile.dev.package.grayfin-coordinator-core.incremental=false",
    ],
    debug_profile: "dev",
};

/// The paths of the binaries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    /// `target/<profile>`.
    pub folder: PathBuf,
}

/// What an earlier call in this process found.
static FOUND: Mutex<Option<Binaries>> = Mutex::new(None);

impl Binaries {
    /// The programs of this process's profile, built now unless this process has built them before.
    pub fn ensure() -> anyhow::Result<Self> {
        Self::ensure_targets(&ALL)
    }

    /// Like [`Self::ensure`], but builds as little as it can for the demo. Later calls in this process build nothing.
    pub fn ensure_for_demo() -> anyhow::Result<Self> {
        // The tests build the simulator, and the demo does not. Where it is, their programs are at hand.
        let has_tests = profile_dir()?.join("sim").exists();
        Self::ensure_targets(if has_tests { &ALL } else { &FOR_FIRST_DEMO })
    }

    fn ensure_targets(targets: &Targets) -> anyhow::Result<Self> {
        let mut found = match FOUND.lock() {
            Ok(found) => found,
            Err(poisoned) => poisoned.into_inner(),
        };
        if let Some(binaries) = &*found {
            return Ok(binaries.clone());
        }
        let binaries = Self { folder: profile_dir()? };
        // The lab of a tarball has its programs beside it.
        if std::env::var_os(NO_BUILD).is_none() && binaries.folder.join("build").is_dir() {
            build(&binaries.folder, targets)?;
        }
        *found = Some(binaries.clone());
        Ok(binaries)
    }

    /// The coordinator and CLI.
    pub fn grayfin(&self) -> PathBuf {
        self.folder.join("grayfin")
    }

    /// The host agent.
    pub fn grayfin_agent(&self) -> PathBuf {
        self.folder.join("grayfin-agent")
    }

    /// The stand-in node.
    pub fn node(&self) -> PathBuf {
        self.folder.join("dolphindb")
    }

    /// The lab's own program.
    pub fn lab(&self) -> PathBuf {
        self.folder.join("lab")
    }
}

/// The profile's directory: that of this binary, or the one above `build/PACKAGE/HASH/out` for a test.
pub(crate) fn profile_dir() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("find this program")?;
    let folder = program.parent().context("this program has no directory")?;
    let build_dir =
        folder.ancestors().nth(3).filter(|it| it.ends_with("build") && folder.ends_with("out"));
    let folder = build_dir.and_then(Path::parent).unwrap_or(folder);
    Ok(folder.to_path_buf())
}

/// The arguments that make Cargo build into `folder`.
fn cargo_arguments(folder: &Path, debug_profile: &str) -> anyhow::Result<Vec<String>> {
    let profile = folder.file_name().and_then(|name| name.to_str()).context("no profile name")?;
    let target = folder.parent().context("no target directory")?;
    let mut arguments: Vec<String> = ["build", "--workspace"].map(str::to_owned).to_vec();
    match profile {
        "debug" => arguments.push(format!("--profile={debug_profile}")),
        "release" => arguments.push("--release".to_owned()),
        other => arguments.extend(["--profile".to_owned(), other.to_owned()]),
    }
    arguments.push("--target-dir".to_owned());
    arguments.push(target.to_str().context("the target directory's name is not UTF-8")?.to_owned());
    Ok(arguments)
}

/// Cargo in this workspace, as if it was called by a person.
pub(crate) fn cargo() -> anyhow::Result<Command> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    anyhow::ensure!(
        workspace.join("Cargo.toml").exists(),
        "`{}` is gone, so nothing can be built; set {NO_BUILD}=1 to use what was built before",
        workspace.display(),
    );
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // What the outer Cargo says of this package: build scripts that look at it would run again, and
    // much be built anew, each time that a test follows a build or a build a test.
    let of_package = |name: &str| OF_PACKAGE.iter().any(|prefix| name.starts_with(prefix));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(of_package)) {
        command.env_remove(name);
    }
    command.current_dir(workspace);
    Ok(command)
}

/// Runs the nested build, one process at a time.
fn build(folder: &Path, targets: &Targets) -> anyhow::Result<()> {
    let lock_path = folder.join(".lab-build.lock");
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock_path)
        .with_context(|| format!("open `{}`", lock_path.display()))?;
    rustix::fs::flock(&lock, FlockOperation::LockExclusive).context("wait for the build lock")?;
    let status = cargo()?
        .args(cargo_arguments(folder, targets.debug_profile)?)
        .args(targets.arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .context("run `cargo build`")?;
    anyhow::ensure!(status.success(), "`cargo build` failed: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_decides_the_arguments() {
        let of = |folder: &str| cargo_arguments(Path::new(folder), "test").unwrap().join(" ");
        assert_eq!(of("/t/debug"), "build --workspace --profile=test --target-dir /t");
        assert_eq!(of("/t/release"), "build --workspace --release --target-dir /t");
        assert_eq!(of("/t/fast"), "build --workspace --profile fast --target-dir /t");
        assert!(profile_dir().unwrap().join("build").is_dir());
    }
}
