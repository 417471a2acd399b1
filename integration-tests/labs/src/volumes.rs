//! Volumes of a lab's machines: small ones mounted over their directories, full ones, blocking ones, and shell commands
//! there.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::{Lab, Target, wait};

/// For a command on a machine that ends at once.
pub(crate) const COMMAND_LIMIT: Duration = Duration::from_secs(60);
/// What takes the room that is left on a volume.
const FILLER: &str = "filler";

/// Freezes a volume until its input ends, also by the death of the test. Only one on a loop device, whose major number is
/// 7: no disk of the machine may hang.
const FREEZE: &str = "exec 3< \"$0\"; [ \"$(( $(stat -L -c %d /proc/self/fd/3) >> 8 & 4095 ))\" = 7 ] && \
    [ -e \"$0/.of-a-lab\" ] && fsfreeze -f /proc/self/fd/3 && { echo; read -r _; fsfreeze -u /proc/self/fd/3; }";

/// A volume on which every write blocks in the kernel, until this is dropped.
#[derive(Debug)]
pub struct FrozenVolume(Child);

impl Drop for FrozenVolume {
    fn drop(&mut self) {
        // It closes the input first.
        self.0.wait().ok();
    }
}

impl Lab {
    /// Mounts a volume that can be frozen over a host's directory, with the directory's content.
    pub async fn mount_freezable_volume(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        let image = self.paths().machine(&self.host(host)?.name).join("volume.img");
        let (image, path) = (image.display(), folder.display());
        let command = format!(
            "set -e; PATH=$PATH:/sbin:/usr/sbin; mkdir -p {path}; truncate -s 4G {image}; \
             mkfs.ext4 -q -O ^has_journal -d {path} {image}; owner=$(stat -c %u:%g {path}); mode=$(stat -c %a {path}); \
             mount -o loop {image} {path}; cd {path}; chown $owner .; chmod $mode .; rmdir lost+found; : > .of-a-lab"
        );
        self.shell(host, &command).await.map(drop)
    }

    /// Makes every write to such a volume block.
    pub async fn freeze_volume(&self, host: u8, folder: &Path) -> anyhow::Result<FrozenVolume> {
        let agent = self.processes_of(&Target::Agent(host)).await?;
        let pid = agent.first().context("the host agent runs")?.pid;
        let mut freeze = Command::new("bash");
        freeze.args(["-c", FREEZE, &format!("/proc/{pid}/root{}", folder.display())]);
        let mut hanging =
            FrozenVolume(freeze.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let said = hanging.0.stdout.take().context("a pipe")?.read_exact(&mut [0]);
        said.with_context(|| format!("freeze `{}`", folder.display()))?;
        Ok(hanging)
    }

    /// Runs a shell command on a machine, in its mount namespace; returns its output.
    async fn shell_on_machine(&self, machine: &str, command: &str) -> anyhow::Result<String> {
        let folder = self.paths().machine(machine);
        let done = self.run_on(machine, folder, &["bash", "-c", command], COMMAND_LIMIT).await?;
        let done = wait::ensure_in_time(command, COMMAND_LIMIT, done)?;
        ensure!(done.is_success(), "`{command}` on `{machine}`: {done:?}");
        Ok(done.output)
    }

    async fn mount_volume(&self, machine: &str, folder: &Path, kib: u64) -> anyhow::Result<()> {
        let path = folder.display();
        let command = format!(
            "set -e; mkdir -p {path} {path}.under; mount --bind {path} {path}.under; \
             mount -t tmpfs -o size={kib}k none {path}; cp -a {path}.under/. {path}/"
        );
        self.shell_on_machine(machine, &command).await.map(drop)
    }

    async fn fill_volume(&self, machine: &str, folder: &Path) -> anyhow::Result<()> {
        let path = folder.join(FILLER);
        let path = path.display();
        // It ends with an error when there is no room left, which is what is wanted.
        let command = format!("dd if=/dev/zero of={path} bs=64k 2>/dev/null; test -s {path}");
        self.shell_on_machine(machine, &command).await.map(drop)
    }

    async fn empty_volume(&self, machine: &str, folder: &Path) -> anyhow::Result<()> {
        let command = format!("rm -f {}", folder.join(FILLER).display());
        self.shell_on_machine(machine, &command).await.map(drop)
    }

    /// Runs a shell command on a host, in its mount namespace; returns what it said.
    pub async fn shell(&self, host: u8, command: &str) -> anyhow::Result<String> {
        self.shell_on_machine(&self.host(host)?.name, command).await
    }

    /// Mounts a small volume over a host's directory, with the directory's content. It is visible on that host only,
    /// and is lost when the host loses power.
    pub async fn mount_small_volume(
        &self,
        host: u8,
        folder: &Path,
        kib: u64,
    ) -> anyhow::Result<()> {
        self.mount_volume(&self.host(host)?.name, folder, kib).await
    }

    /// Unmounts a volume, discarding what was written to it.
    pub async fn unmount_volume(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        let path = folder.display();
        let command =
            format!("set -e; umount -l {path}; umount -l {path}.under; rmdir {path}.under");
        self.shell(host, &command).await.map(drop)
    }

    /// Makes a host's directory read-only. Files that are open for writing stay so.
    pub async fn set_read_only(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        let path = folder.display();
        let command = format!("mount --bind {path} {path} && mount -o remount,ro,bind {path}");
        self.shell(host, &command).await.map(drop)
    }

    pub async fn set_writable(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        self.shell(host, &format!("umount -l {}", folder.display())).await.map(drop)
    }

    /// Fills the volume of a directory to its last byte.
    pub async fn fill(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        self.fill_volume(&self.host(host)?.name, folder).await
    }

    /// Frees the disk space again.
    pub async fn free_space(&self, host: u8, folder: &Path) -> anyhow::Result<()> {
        self.empty_volume(&self.host(host)?.name, folder).await
    }

    /// Puts a small volume over the state directory of a coordinator that does not run.
    pub async fn limit_state(&self, coordinator: u8, kib: u64) -> anyhow::Result<()> {
        let state = self.state_dir(coordinator)?;
        self.mount_volume(&self.coordinator(coordinator)?.name, &state, kib).await
    }

    /// Fills that volume to its last byte.
    pub async fn fill_state(&self, coordinator: u8) -> anyhow::Result<()> {
        let state = self.state_dir(coordinator)?;
        self.fill_volume(&self.coordinator(coordinator)?.name, &state).await
    }

    /// Makes room on it again.
    pub async fn empty_state(&self, coordinator: u8) -> anyhow::Result<()> {
        let state = self.state_dir(coordinator)?;
        self.empty_volume(&self.coordinator(coordinator)?.name, &state).await
    }

    fn state_dir(&self, coordinator: u8) -> anyhow::Result<PathBuf> {
        let name = &self.coordinator(coordinator)?.name;
        Ok(self.paths().machine(name).join("state"))
    }
}
