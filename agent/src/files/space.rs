//! Room on volumes, with needs on the same volume added up.

use std::{
    collections::BTreeMap,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_types::amount::bytes;

use super::{Disk, Error, LookAt};

/// The room on one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Identifies the file system.
    pub device: u64,
    /// Bytes that an ordinary user may still use.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
}

impl Space {
    /// Asks the kernel.
    pub fn of(path: &Path) -> io::Result<Self> {
        let device = path.look_behind()?.dev();
        let all = rustix::fs::statvfs(path)?;
        let unit = if all.f_frsize == 0 { all.f_bsize } else { all.f_frsize };
        Ok(Self {
            device,
            // `f_bavail`: what root alone may use is not ours to plan with.
            free_bytes: all.f_bavail.saturating_mul(unit),
            total_bytes: all.f_blocks.saturating_mul(unit),
        })
    }
}

/// Room that will be needed at a place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// Where; it need not exist yet.
    pub path: PathBuf,
    /// For what, in a person's words: `backup`, `unpacked package`.
    pub purpose: String,
    /// How many bytes.
    pub bytes: u64,
}

/// A volume that is too small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// A path on it.
    pub path: PathBuf,
    /// What would be put there, with bytes.
    pub needs: Vec<(String, u64)>,
    /// Bytes that must stay free.
    pub floor_bytes: u64,
    /// Bytes free now.
    pub free_bytes: u64,
}

impl Shortage {
    /// Bytes that are missing.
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
            .map(|(what, needed)| format!("{} for the {what}", bytes(*needed)))
            .collect();
        write!(
            f,
            "the volume of `{}` has {} free, but {} are needed and {} must stay free: {} are missing",
            self.path.display(),
            bytes(self.free_bytes),
            needs.join(" and "),
            bytes(self.floor_bytes),
            bytes(self.missing_bytes())
        )
    }
}

/// Returns the nearest existing folder at or above a path.
pub fn volume_root(path: &Path) -> PathBuf {
    path.ancestors().find(|p| p.is_folder()).map_or_else(|| PathBuf::from("/"), Path::to_path_buf)
}

/// A need, with the folder that it falls on and the room there.
type Placed<'a> = (PathBuf, Space, &'a Need);

/// Adds up needs per volume and returns the volumes that are too small.
pub fn shortages(
    disk: &dyn Disk,
    needs: &[Need],
    floor_bytes: u64,
) -> Result<Vec<Shortage>, Error> {
    let mut places = Vec::new();
    for need in needs {
        let root = volume_root(&need.path);
        let space = disk.space(&root).map_err(Error::at("ask for the free room of", &root))?;
        places.push((root, space, need));
    }
    Ok(too_small(&places, floor_bytes))
}

/// A folder with a quota looks like a smaller volume on the same device. What goes there takes room of the larger one,
/// too.
fn too_small(places: &[Placed<'_>], floor_bytes: u64) -> Vec<Shortage> {
    let mut volumes = BTreeMap::new();
    for (root, space, _) in places {
        let is_inside =
            |it: &Space| it.device == space.device && it.total_bytes <= space.total_bytes;
        let inside = places.iter().filter(|(_, it, _)| is_inside(it));
        volumes.entry((space.device, space.total_bytes)).or_insert_with(|| Shortage {
            path: root.clone(),
            needs: inside.map(|(_, _, need)| (need.purpose.clone(), need.bytes)).collect(),
            floor_bytes,
            free_bytes: space.free_bytes,
        });
    }
    volumes.into_values().filter(|volume| volume.missing_bytes() > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::RealDisk;

    #[test]
    fn a_quota_is_a_volume_of_its_own_and_takes_room_of_the_larger_one() {
        let need = |bytes| Need { path: "/data".into(), purpose: "backup".to_owned(), bytes };
        let (first, second) = (need(60), need(50));
        let short = |free_bytes, quota_free| {
            let whole = Space { device: 1, free_bytes, total_bytes: 1_000 };
            let quota = Space { device: 1, free_bytes: quota_free, total_bytes: 100 };
            let places =
                [("/data".into(), whole, &first), ("/data/backups".into(), quota, &second)];
            let short = too_small(&places, 0);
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
        let need = |name: &str, bytes| Need {
            path: dir.path().join(name).join("not/there/yet"),
            purpose: name.to_owned(),
            bytes,
        };
        let half = free / 2;
        assert_eq!(shortages(&RealDisk, &[need("backup", half)], 0).unwrap(), []);
        let both = [need("backup", half), need("unpacked package", half + (1 << 32))];
        let short = shortages(&RealDisk, &both, 7).unwrap();
        assert_eq!(short.len(), 1);
        assert_eq!(short[0].needs.len(), 2);
        assert!(short[0].to_string().contains("unpacked package"), "{}", short[0]);
    }
}
