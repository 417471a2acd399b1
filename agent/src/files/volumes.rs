//! Volumes: disk space, mounts, and hang detection.

mod hangs;

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_types::text::format_bytes;
use procfs_core::process::MountInfo;

pub(crate) use self::hangs::HangGuard;
pub use self::hangs::is_responsive;
use crate::files::PathExt;

/// File systems that are mounted by their own tools or by the container's creator.
pub(crate) const OWN_WAYS: [&str; 4] = ["zfs", "overlay", "autofs", "fuse.mergerfs"];

/// An entry of the mount table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    id: u64,
    pub(crate) mount_point: PathBuf,
    pub(crate) kind: String,
    /// The file system's own options, each `name` or `name=value`.
    pub(crate) options: Vec<String>,
}

/// Returns the mounts at the mount point that contains a path, bottom first.
pub(crate) fn containing_mounts<'a>(path: &Path, mounts: &'a [Mount]) -> Vec<&'a Mount> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_path_buf());
    let mount_point =
        mounts.iter().map(|it| &it.mount_point).filter(|it| path.starts_with(it)).max();
    mounts.iter().filter(|it| Some(&it.mount_point) == mount_point).collect()
}

/// Returns the id of the mount that contains a path, for kernels that do not report it per file
/// (before 5.8).
pub fn mount_id(path: &Path) -> Option<u64> {
    containing_mounts(path, &read_mounts()).last().map(|it| it.id)
}

/// Lists the mount points under a directory, relative to it. A bind mount from the same file system
/// can only be detected this way.
pub fn nested_mounts(folder: &Path) -> Vec<PathBuf> {
    let real_path = folder.canonicalize().unwrap_or_else(|_| folder.to_path_buf());
    let mounts = read_mounts();
    let relative_paths =
        mounts.iter().filter_map(|it| it.mount_point.strip_prefix(&real_path).ok());
    relative_paths.filter(|it| !it.as_os_str().is_empty()).map(Path::to_path_buf).collect()
}

/// Whether a path is itself a mount point, which cannot be renamed.
pub fn is_mount_point(path: &Path) -> bool {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return true };
    nested_mounts(parent).iter().any(|mount| mount.as_os_str() == name)
}

/// The mounts of this process. A mount point that is not UTF-8 does not hide the others.
pub(crate) fn read_mounts() -> Vec<Mount> {
    parse_mountinfo(&String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()))
}

/// Parses `/proc/PID/mountinfo`, skipping lines that it cannot read.
pub(crate) fn parse_mountinfo(text: &str) -> Vec<Mount> {
    let parse_line = |line: &str| {
        let info = MountInfo::from_line(line).ok()?;
        let format_option = |(name, value): (String, Option<String>)| match value {
            Some(value) => [name, value].join("="),
            None => name,
        };
        let mut options: Vec<String> = info.super_options.into_iter().map(format_option).collect();
        options.sort();
        let mount_point = unescape_mount_path(&info.mount_point.to_string_lossy());
        Some(Mount { id: info.mnt_id.try_into().ok()?, mount_point, kind: info.fs_type, options })
    };
    text.lines().filter_map(parse_line).collect()
}

/// Parses the mount points in `/etc/fstab`.
pub(crate) fn parse_fstab(text: &str) -> Vec<PathBuf> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let mount_points = lines.filter_map(|line| line.split_ascii_whitespace().nth(1));
    mount_points.filter(|path| path.starts_with('/')).map(unescape_mount_path).collect()
}

/// `mountinfo` and `fstab` escape spaces and the like as `\040`.
fn unescape_mount_path(text: &str) -> PathBuf {
    let mut path = text.to_owned();
    for (escape, character) in [("\\040", " "), ("\\011", "\t"), ("\\134", "\\")] {
        path = path.replace(escape, character);
    }
    let trimmed = path.trim_end_matches('/');
    PathBuf::from(if trimmed.is_empty() { "/" } else { trimmed })
}

/// Network file systems: an unresponsive one would block the search.
const REMOTE: [&str; 8] = ["nfs", "nfs4", "cifs", "smb3", "fuse", "autofs", "ceph", "glusterfs"];

/// The mount points of network file systems.
pub(crate) fn remote_mount_points() -> Vec<PathBuf> {
    let is_remote =
        |it: &Mount| it.kind.split('.').next().is_some_and(|kind| REMOTE.contains(&kind));
    read_mounts().into_iter().filter(is_remote).map(|it| it.mount_point).collect()
}

/// The room on one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Identifies the file system.
    pub device: u64,
    /// Bytes that an ordinary user may still use.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
    /// Files that an ordinary user may still create; `None` if inodes are allocated on demand.
    pub free_inodes: Option<u64>,
    pub is_read_only: bool,
}

/// What a volume must have free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Headroom {
    pub bytes: u64,
    pub inodes: u64,
}

/// Why nothing can be written to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumeFault {
    ReadOnly,
    OutOfInodes { free: u64 },
    Full { free_bytes: u64 },
}

impl VolumeFault {
    /// Names the fault of the volume with `path`, and its remedy.
    pub fn describe(self, path: &Path) -> String {
        let dir = path.display();
        match self {
            Self::ReadOnly => format!(
                "the volume of `{dir}` is read-only: `dmesg` says why, and `mount -o remount,rw` \
                 makes it writable"
            ),
            Self::OutOfInodes { free } => format!(
                "only {free} more files fit on the volume of `{dir}` (`df -i`): remove some"
            ),
            Self::Full { free_bytes } => {
                let size = format_bytes(free_bytes);
                format!("the volume of `{dir}` has {size} left: free some room there")
            }
        }
    }
}

impl DiskSpace {
    /// Queries the file system that holds a path.
    pub fn for_path(path: &Path) -> io::Result<Self> {
        let device = path.stat()?.dev();
        let stat = rustix::fs::statvfs(path)?;
        let block_size = if stat.f_frsize == 0 { stat.f_bsize } else { stat.f_frsize };
        Ok(Self {
            device,
            // `f_bavail`: blocks reserved for root are not counted.
            free_bytes: stat.f_bavail.saturating_mul(block_size),
            total_bytes: stat.f_blocks.saturating_mul(block_size),
            free_inodes: (stat.f_files > 0).then_some(stat.f_favail),
            is_read_only: stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY),
        })
    }

    /// The one test of whether a volume can be written to.
    pub fn fault(&self, needed: Headroom) -> Option<VolumeFault> {
        if self.is_read_only {
            Some(VolumeFault::ReadOnly)
        } else if let Some(free) = self.free_inodes.filter(|free| *free < needed.inodes) {
            Some(VolumeFault::OutOfInodes { free })
        } else {
            let free_bytes = self.free_bytes;
            (free_bytes < needed.bytes).then_some(VolumeFault::Full { free_bytes })
        }
    }
}

/// Disk space that will be needed at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpaceRequirement {
    /// Where; it need not exist yet.
    pub path: PathBuf,
    /// The purpose, for messages: `backup`, `unpacked package`.
    pub purpose: String,
    pub bytes: u64,
}

/// A volume that is too small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub path: PathBuf,
    /// What would be put there, with bytes.
    pub needs: Vec<(String, u64)>,
    /// Bytes that must stay free.
    pub floor_bytes: u64,
    /// Bytes free now.
    pub free_bytes: u64,
}

impl Shortage {
    pub fn missing_bytes(&self) -> u64 {
        let needed = self.needs.iter().fold(0_u64, |sum, (_, bytes)| sum.saturating_add(*bytes));
        needed.saturating_add(self.floor_bytes).saturating_sub(self.free_bytes)
    }
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let needs: Vec<String> = self
            .needs
            .iter()
            .map(|(purpose, bytes)| format!("{} for the {purpose}", format_bytes(*bytes)))
            .collect();
        write!(
            f,
            "the volume of `{}` has {} free, but {} are needed and {} must stay free: {} are \
             missing",
            self.path.display(),
            format_bytes(self.free_bytes),
            needs.join(" and "),
            format_bytes(self.floor_bytes),
            format_bytes(self.missing_bytes())
        )
    }
}

/// Returns the nearest existing directory at or above a path.
pub fn nearest_existing_dir(path: &Path) -> PathBuf {
    path.ancestors()
        .find(|p| p.is_directory())
        .map_or_else(|| PathBuf::from("/"), Path::to_path_buf)
}

/// A requirement, with its nearest existing directory and the disk space there.
pub(super) type ResolvedRequirement<'a> = (PathBuf, DiskSpace, &'a SpaceRequirement);

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::{hangs::with_timeout, *};
    use crate::files::{
        Disk, RealDisk,
        disk::{compute_shortages, find_shortages},
    };

    #[test]
    fn a_quota_is_a_volume_of_its_own_and_takes_room_of_the_larger_one() {
        let need =
            |bytes| SpaceRequirement { path: "/data".into(), purpose: "backup".to_owned(), bytes };
        let (first, second) = (need(60), need(50));
        let short = |free_bytes, quota_free| {
            let whole = DiskSpace {
                device: 1,
                free_bytes,
                total_bytes: 1_000,
                free_inodes: None,
                is_read_only: false,
            };
            let quota = DiskSpace { free_bytes: quota_free, total_bytes: 100, ..whole };
            let places =
                [("/data".into(), whole, &first), ("/data/backups".into(), quota, &second)];
            let short = compute_shortages(&places, 0);
            short.into_iter().map(|it| it.path.display().to_string()).collect::<Vec<_>>()
        };
        assert_eq!(short(110, 50), Vec::<String>::new());
        assert_eq!(short(500, 49), ["/data/backups"]);
        assert_eq!(short(109, 50), ["/data"]);
    }

    #[test]
    fn needs_on_one_volume_are_added_up() {
        let dir = tempfile::tempdir().unwrap();
        let free = RealDisk.space(dir.path()).unwrap().free_bytes;
        let need = |name: &str, bytes| SpaceRequirement {
            path: dir.path().join(name).join("not/there/yet"),
            purpose: name.to_owned(),
            bytes,
        };
        let half = free / 2;
        assert_eq!(find_shortages(&RealDisk, &[need("backup", half)], 0).unwrap(), []);
        let both = [need("backup", half), need("unpacked package", half + (1 << 32))];
        let short = find_shortages(&RealDisk, &both, 7).unwrap();
        assert_eq!(short.len(), 1);
        assert_eq!(short[0].needs.len(), 2);
        assert!(short[0].to_string().contains("unpacked package"), "{}", short[0]);
    }

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn a_hung_call_is_abandoned_at_its_timeout() {
        let (end, never) = mpsc::channel::<()>();
        assert_eq!(with_timeout(Duration::from_millis(20), move || never.recv().is_ok()), None);
        drop(end);
        assert_eq!(with_timeout(LIMIT, || 7), Some(7));
        let folder = tempfile::tempdir().unwrap();
        assert!(
            is_responsive(folder.path(), LIMIT)
                && is_responsive(&folder.path().join("not/there"), LIMIT)
        );
    }

    #[test]
    fn the_hang_guard_starts_no_call_while_an_earlier_one_hangs() {
        let patient = HangGuard::default();
        let (end, never) = mpsc::channel::<()>();
        assert_eq!(
            patient.with_timeout(Duration::from_millis(20), move || never.recv().is_ok()),
            None
        );
        assert_eq!(patient.with_timeout(LIMIT, || 7), None, "not even after a minute");
        drop(end);
        // It ends by itself now.
        while patient.with_timeout(LIMIT, || 7).is_none() {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_second_call_does_not_wait_out_the_timeout_of_a_hung_one() {
        let patient = HangGuard::default();
        let ((end, never), (hangs, hanging)) = (mpsc::channel::<()>(), mpsc::channel());
        std::thread::scope(|scope| {
            let work = move || hangs.send(()).is_ok() && never.recv().is_ok();
            let first = scope.spawn(|| patient.with_timeout(LIMIT, work));
            hanging.recv().unwrap();
            assert_eq!(patient.with_timeout(LIMIT, || 7), None);
            drop(end);
            assert_eq!(first.join().unwrap(), Some(false), "it was still waited for");
        });
    }
}
