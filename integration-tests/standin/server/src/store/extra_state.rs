//! What a node stores besides its chunks: Raft logs of stream and MVCC tables, offsets, static tables, and what
//! replication to another cluster has yet to send. Here each is a file with one line for every start of the node. As
//! with everything else on its disk, an older version cannot read what a newer one wrote.

use std::fs;

use super::{Error, lines};
use crate::config::NodeDirs;
use crate::version::Version;

/// Adds this start to every file, and makes those that are not there.
pub(crate) fn open(dirs: &NodeDirs, version: &Version) -> Result<(), Error> {
    for path in dirs.extra_state_files() {
        // Offsets may share the folder of persisted tables, where every name is a table's.
        if path.parent() == dirs.persistence.as_deref() {
            continue;
        }
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder).map_err(Error::io(folder))?;
        }
        let before = lines::read::<String>(&path, version)?;
        let mut starts = before.map(|file| file.lines).unwrap_or_default();
        starts.push(version.to_string());
        lines::replace(&path, version, &starts, false)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ClusterConfig, Role};

    #[test]
    fn every_start_is_in_every_file_and_there_is_no_way_back() {
        let folder = tempfile::tempdir().unwrap();
        let config = ClusterConfig::parse("c", "workerNum=4\n").unwrap();
        let start = |version: &str| {
            let version: Version = version.parse().unwrap();
            let config = config.effective("n", Role::DataNode);
            let dirs = NodeDirs::new(folder.path(), &config, &version);
            open(&dirs, &version).map(|()| dirs)
        };
        start("2.00.8.10").unwrap();
        let dirs = start("2.00.8.12").unwrap();
        let newer = "2.00.8.12".parse().unwrap();
        for path in dirs.extra_state_files() {
            let starts = lines::read::<String>(&path, &newer).unwrap().unwrap().lines;
            assert_eq!(starts, ["2.00.8.10", "2.00.8.12"], "{}", path.display());
        }
        assert!(matches!(start("2.00.8.10"), Err(Error::TooNew { .. })));
    }
}
