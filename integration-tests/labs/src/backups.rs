//! Restores backups into a scratch directory and compares them with the nodes' files.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::{Lab, suite};

/// A line of `grayfin-agent backup list --json`.
#[derive(Debug, Deserialize)]
struct BackupEntry {
    name: String,
    good: bool,
    backup: Header,
}

#[derive(Debug, Deserialize)]
struct Header {
    parts: Vec<Part>,
}

#[derive(Debug, Deserialize)]
struct Part {
    id: String,
    path: PathBuf,
    /// `whole`, or what of the directory does not belong to the part.
    scope: Value,
    present: bool,
}

impl Lab {
    /// Copies a host's whole installation, including the nodes' data, and returns the path of the copy.
    pub fn snapshot_installation(&self, host: u8) -> anyhow::Result<PathBuf> {
        let name = &self.host(host)?.name;
        let kept = self.paths().machine(name).join("installation-kept");
        suite::copy_dir(&self.paths().server(name, self.cluster()), &kept)?;
        // A host agent that has stopped them may hold the executable already.
        let held = kept.join(".grayfin-held");
        if held.exists() {
            std::fs::rename(held.join("dolphindb"), kept.join("dolphindb"))?;
            std::fs::remove_dir_all(&held)?;
        }
        Ok(kept)
    }

    /// Restores the one backup of a host into an empty directory: every part of it must be what the copy
    /// of the installation holds in its place.
    pub async fn ensure_restorable(&self, host: u8, kept: &Path) -> anyhow::Result<()> {
        let name = self.host(host)?.name.clone();
        let listed = self.agent_cli(host, &["backup", "list", "--json"]).await?;
        let all: Vec<BackupEntry> = serde_json::from_str(&listed.output)
            .with_context(|| format!("`backup list`: {listed:?}"))?;
        let [one] = all.as_slice() else { anyhow::bail!("`{name}` has not one backup: {all:?}") };
        ensure!(one.good, "{one:?}");
        let scratch = self.paths().machine(&name).join("restored");
        let to = scratch.display().to_string();
        let done = self.agent_cli(host, &["backup", "restore", &one.name, "--to", &to]).await?;
        ensure!(done.is_success(), "{done:?}");
        let server = self.paths().server(&name, self.cluster());
        let mut compared = 0;
        for part in one.backup.parts.iter().filter(|part| part.present) {
            let place = part.path.strip_prefix(&server);
            let place = place.with_context(|| format!("{part:?} is elsewhere"))?;
            ensure_same_tree(&scratch.join(&part.id), &kept.join(place), part.scope == "whole")?;
            compared += 1;
        }
        ensure!(compared > 0, "the backup `{}` is empty", one.name);
        suite::print_line(&format!("{compared} parts of `{}` are as they were", one.name));
        Ok(())
    }
}

/// Compares two trees byte by byte; with `whole`, the original must hold nothing else.
fn ensure_same_tree(restored: &Path, original: &Path, whole: bool) -> anyhow::Result<()> {
    let mut command = std::process::Command::new("diff");
    let output = command.args(["-r", "--no-dereference"]).arg(restored).arg(original).output()?;
    let said = String::from_utf8_lossy(&output.stdout);
    let beside = format!("Only in {}", original.display());
    let differ: Vec<&str> =
        said.lines().filter(|line| whole || !line.starts_with(&beside)).collect();
    let compared = matches!(output.status.code(), Some(0 | 1));
    ensure!(
        compared && differ.is_empty(),
        "`{}` is not `{}`: {differ:?} {}",
        restored.display(),
        original.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
