//! Control groups: recording a node's own, and giving helpers one that can be killed as a whole.
//!
//! Everything here is best effort. Where cgroups cannot be created or joined, helpers still have
//! their supervisor, and nodes stay in the host agent's cgroup (whose unit is shipped with
//! `KillMode=process` for that reason).

use std::{fs, io, path::PathBuf};

use super::proc_path;
use crate::files::volumes::{Mount, read_mounts};

/// The prefix of the scope names. Port and pid follow, not the alias: it may contain `dolphindb`,
/// and no argument may.
pub(super) const SCOPE_PREFIX: &str = "grayfin-node-";

/// A process's cgroups, one line per hierarchy: `0::/system.slice/x.service`.
pub(super) fn read_cgroups(pid: u32) -> io::Result<String> {
    fs::read_to_string(proc_path(pid, "cgroup"))
}

/// Returns the systemd service to which a process belongs.
pub(crate) fn service_of(pid: u32) -> Option<String> {
    service_name(&read_cgroups(pid).ok()?).map(str::to_owned)
}

/// Returns the innermost systemd service that a `/proc/PID/cgroup` text names.
pub(crate) fn service_name(text: &str) -> Option<&str> {
    systemd_cgroup(text)?.rsplit('/').find(|part| part.ends_with(".service"))
}

/// Finds the group by which systemd knows a process in a `/proc/PID/cgroup` text.
pub(super) fn systemd_cgroup(text: &str) -> Option<&str> {
    let line = text.lines().find(|line| line.starts_with("0::")).filter(|line| *line != "0::/");
    let line = line.or_else(|| text.lines().find(|line| line.contains(":name=systemd:")))?;
    line.splitn(3, ':').nth(2)
}

/// Tells whether a `/proc/PID/cgroup` text names this group, or one below it.
pub(super) fn is_within(text: &str, group: &str) -> bool {
    let group = group.trim_end_matches('/');
    text.lines().filter_map(|line| line.splitn(3, ':').nth(2)).any(|path| {
        path.strip_prefix(group).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Whether a line of `/proc/PID/cgroup` names the cgroup of a logged-in user. With
/// `KillUserProcesses=yes` everything in it is killed at logout.
pub(super) fn is_user_slice(line: &str) -> bool {
    line.splitn(3, ':').nth(2).is_some_and(|path| path.starts_with("/user.slice/"))
}

/// Returns the `cgroup.procs` file of each cgroup in a `/proc/PID/cgroup` text. Writing a pid there
/// joins the cgroup. Skips cgroups that are gone or already contain this process, and user slices
/// and node scopes, which end with their login or node.
pub(super) fn procs_files(text: &str) -> Vec<PathBuf> {
    let current = read_cgroups(std::process::id()).unwrap_or_default();
    let mounts = read_mounts();
    text.lines()
        .filter(|line| {
            !current.lines().any(|current_line| current_line == *line) && !is_user_slice(line)
        })
        .filter(|line| !line.contains(SCOPE_PREFIX))
        .filter_map(|line| {
            let mut parts = line.splitn(3, ':').skip(1);
            let (controllers, path) = (parts.next()?, parts.next()?);
            let mount = hierarchy_mount(&mounts, controllers)?;
            Some(mount.join(path.trim_start_matches('/')).join("cgroup.procs"))
        })
        .filter(|file| file.exists())
        .collect()
}

/// Finds where a hierarchy is mounted; empty controllers mean version 2.
pub(super) fn hierarchy_mount(mounts: &[Mount], controllers: &str) -> Option<PathBuf> {
    let is_match = |mount: &&Mount| {
        let has_controller =
            |controller: &str| mount.options.iter().any(|option| option == controller);
        if controllers.is_empty() {
            mount.kind == "cgroup2"
        } else {
            mount.kind == "cgroup" && controllers.split(',').all(has_controller)
        }
    };
    mounts.iter().find(is_match).map(|mount| mount.mount_point.clone())
}

/// A dedicated cgroup for helpers.
#[derive(Debug)]
pub(crate) struct HelperCgroup {
    pub(super) path: PathBuf,
}

impl HelperCgroup {
    /// Creates or opens the cgroup below our own; `None` if that is not possible.
    pub(crate) fn create(name: &str) -> Option<Self> {
        let group = Self::locate(name)?;
        match fs::create_dir(&group.path) {
            Ok(()) => Some(group),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Some(group),
            Err(_) => None,
        }
    }

    /// Finds a cgroup that an earlier run of the host agent may have left.
    pub(super) fn find_existing(name: &str) -> Option<Self> {
        Self::locate(name).filter(|group| group.path.is_dir())
    }

    fn locate(name: &str) -> Option<Self> {
        let cgroups = read_cgroups(std::process::id()).ok()?;
        let parent = cgroups.lines().find_map(|line| line.strip_prefix("0::"))?;
        let mounts = read_mounts();
        let path = hierarchy_mount(&mounts, "")?.join(parent.trim_start_matches('/')).join(name);
        Some(Self { path })
    }

    /// The file to write a pid to, to join the cgroup.
    pub(super) fn procs_file(&self) -> PathBuf {
        self.path.join("cgroup.procs")
    }

    /// Pids in the group.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.procs_file()).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Kills everything in it, where the kernel can (5.14).
    pub(crate) fn kill(&self) {
        if !self.pids().is_empty() {
            // Without this file the supervisor and the sweep do it one by one.
            drop(fs::write(self.path.join("cgroup.kill"), "1"));
        }
    }

    /// Removes the empty group.
    pub(crate) fn remove(&self) {
        // It may not be empty yet; the next helper reuses it.
        drop(fs::remove_dir(&self.path));
    }
}
