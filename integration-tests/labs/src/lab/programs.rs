//! Which build Grayfin's components run from. A machine with its own binaries runs those; every other runs the lab's.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::Signal;

use super::grayfin::{AGENT, COORDINATOR};
use super::{Lab, Target};
use crate::wait;

/// For one that is told to end: it finishes what it writes first.
const END_LIMIT: Duration = Duration::from_secs(90);

impl Lab {
    /// The binary of this name that a machine runs.
    pub fn binary(&self, machine: &str, name: &str) -> PathBuf {
        let own = self.paths.machine_bin_dir(machine).join(name);
        if own.exists() { own } else { self.paths.bin_dir().join(name) }
    }

    /// Gives a part the program in a build's directory, as a package manager does: it runs from the next
    /// start on.
    pub fn install(&self, part: &Target, build: &Path) -> anyhow::Result<()> {
        let (machine, name) = match part {
            Target::Agent(number) => (&self.host(*number)?.name, AGENT),
            Target::Coordinator(number) => (&self.coordinator(*number)?.name, COORDINATOR),
            Target::Node(_) | Target::Host(_) => bail!("`{part}` is no part of Grayfin"),
        };
        let folder = self.paths.machine_bin_dir(machine);
        fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
        let (from, fresh) = (build.join(name), folder.join(format!("{name}.fresh")));
        fs::copy(&from, &fresh).with_context(|| format!("copy `{}`", from.display()))?;
        fs::rename(&fresh, folder.join(name)).with_context(|| format!("replace `{name}`"))
    }

    /// Replaces a part by that of a build: told to end, the program exchanged, started.
    pub async fn replace(&self, part: &Target, build: &Path) -> anyhow::Result<()> {
        self.stop_gracefully(part).await?;
        self.install(part, build)?;
        self.restart(part).await
    }

    /// Stops a component as a service manager does, and waits until it has exited.
    pub async fn stop_gracefully(&self, part: &Target) -> anyhow::Result<()> {
        let running = self.processes_of(part).await?;
        if running.is_empty() {
            return Ok(());
        }
        self.signal(part, Signal::TERM).await?;
        // One that stands still hears it when it continues.
        self.signal(part, Signal::CONT).await.ok();
        wait::until_true(&format!("{part} to have ended"), END_LIMIT, || async {
            running.iter().all(|process| !process.is_alive())
        })
        .await
    }
}
