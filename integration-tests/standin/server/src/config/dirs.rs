//! Where a node stores its state, from its effective configuration and its home directory.

use std::path::{Path, PathBuf};

use super::cluster::EffectiveConfig;
use super::properties::Properties;
use crate::version::Version;

/// The directories of a data or compute node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeDirs {
    /// `<agent's home>/<alias>`.
    pub home: PathBuf,
    /// `volumes`: where chunks are; at least one.
    pub volumes: Vec<PathBuf>,
    /// `chunkMetaDir`: holds `CHUNK_METADATA`, `LOG`, …; the first volume by default.
    pub chunk_meta: PathBuf,
    /// `redoLogDir`.
    pub redo_log: PathBuf,
    /// `TSDBRedoLogDir`.
    pub tsdb_redo_log: PathBuf,
    /// `TSDBMeta`, the sibling of the TSDB redo log.
    pub tsdb_meta: PathBuf,
    /// `PKEYRedoLogDir`.
    pub pkey_redo_log: PathBuf,
    /// `PKEYMetaLogDir`.
    pub pkey_meta: PathBuf,
    /// `recoverLogDir`.
    pub recover_log: PathBuf,
    /// `sysmgmt` (scheduled jobs).
    pub sysmgmt: PathBuf,
    /// `persistenceDir`, where stream tables are persisted; none by default.
    pub persistence: Option<PathBuf>,
    /// `persistenceOffsetDir`: how far subscribers have read.
    pub offsets: PathBuf,
    /// Raft log of stream tables: `streamingHALogDir`, before 3.00.5 `streamingHADir`.
    pub streaming_ha: PathBuf,
    /// Raft log of MVCC tables: `mvccTableHADir`.
    pub mvcc_ha: PathBuf,
    /// `clusterReplicationWorkDir`: what another cluster has not taken yet.
    pub replication: PathBuf,
    /// `IOTDBStaticTableDir`.
    pub static_tables: PathBuf,
    /// `IMOLTPRedoFilePath`: a file.
    pub oltp_redo: PathBuf,
    /// `IMOLTPCheckpointFilePath`: a file.
    pub oltp_checkpoint: PathBuf,
}

/// From this version on the Raft log of stream tables has another key and another place.
const NEW_STREAMING_HA: [u32; 4] = [3, 0, 5, 0];

impl NodeDirs {
    /// Works the folders out; relative ones are relative to the node's home.
    pub fn new(home: &Path, config: &EffectiveConfig, version: &Version) -> Self {
        let dir = |key: &str, default: &str| home.join(config.get(key).unwrap_or(default));
        let volumes: Vec<PathBuf> = config
            .get("volumes")
            .unwrap_or("storage")
            .split(',')
            .map(str::trim)
            .filter(|volume| !volume.is_empty())
            .map(|volume| home.join(volume))
            .collect();
        let volumes = if volumes.is_empty() { vec![home.join("storage")] } else { volumes };
        let first = volumes.first().cloned().unwrap_or_else(|| home.join("storage"));
        let tsdb_redo_log = dir("TSDBRedoLogDir", "log/TSDBRedo");
        let tsdb_meta = tsdb_redo_log.parent().unwrap_or(home).join("TSDBMeta");
        let persistence = config.get("persistenceDir").map(|path| home.join(path));
        let offsets = config.get("persistenceOffsetDir").map(|path| home.join(path));
        let streaming_ha = if version.is_at_least(NEW_STREAMING_HA) {
            dir("streamingHALogDir", "log/streamingHALog")
        } else {
            dir("streamingHADir", "log/streamLog")
        };
        // The manual names two places for the same folder, below `<HomeDir>` and below `<LogDir>`: labs
        // have both.
        let recover_log =
            if version.is_at_least([3, 0, 0, 0]) { "log/recoverLog" } else { "recoverLog" };
        let oltp = home.join("IMOLTP");
        let oltp_file = |key: &str, default: &str| oltp.join(config.get(key).unwrap_or(default));
        Self {
            home: home.to_path_buf(),
            chunk_meta: config.get("chunkMetaDir").map_or(first, |meta| home.join(meta)),
            volumes,
            redo_log: dir("redoLogDir", "log/redoLog"),
            tsdb_meta,
            tsdb_redo_log,
            pkey_redo_log: dir("PKEYRedoLogDir", "log/PKEYRedo"),
            pkey_meta: dir("PKEYMetaLogDir", "log/PKEYMeta"),
            recover_log: dir("recoverLogDir", recover_log),
            sysmgmt: home.join("sysmgmt"),
            offsets: offsets
                .or_else(|| persistence.clone())
                .unwrap_or_else(|| home.join("streamlog")),
            persistence,
            streaming_ha,
            mvcc_ha: dir("mvccTableHADir", "log/mvccHA"),
            replication: dir("clusterReplicationWorkDir", "clusterReplication"),
            static_tables: dir("IOTDBStaticTableDir", "IOTDBStaticTable"),
            oltp_redo: oltp_file("IMOLTPRedoFilePath", "im_oltp.redo"),
            oltp_checkpoint: oltp_file("IMOLTPCheckpointFilePath", "im_oltp.ckp"),
        }
    }
}

impl NodeDirs {
    /// The files that a node stores besides its chunks, its jobs and its redo logs. Only the directories, and the names
    /// of the OLTP and recovery files, are documented.
    pub fn extra_state_files(&self) -> [PathBuf; 8] {
        [
            self.streaming_ha.join("raftWAL"),
            self.mvcc_ha.join("raftWAL"),
            self.replication.join("tasks"),
            self.offsets.join("offsets"),
            self.static_tables.join("tables"),
            self.recover_log.join("recover.log"),
            self.oltp_redo.clone(),
            self.oltp_checkpoint.clone(),
        ]
    }
}

/// The directories of a controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControllerDirs {
    /// `<home>/<alias>` with Raft, `<home>` without.
    pub home: PathBuf,
    /// `dfsMetaDir`.
    pub dfs_meta: PathBuf,
    /// `<home>/<alias>/raft`, which in HA mode holds DFS metadata, users and function views.
    pub raft: PathBuf,
    /// `sysmgmt` (users and rights without Raft).
    pub sysmgmt: PathBuf,
    /// `keys`.
    pub keys: PathBuf,
}

impl ControllerDirs {
    /// Works the folders out from `-home`, the alias and `controller.cfg`.
    pub fn new(home: &Path, alias: &str, ha: bool, config: &Properties) -> Self {
        let own = if ha { home.join(alias) } else { home.to_path_buf() };
        let default_meta = if ha { own.join("dfsMeta") } else { own.clone() };
        Self {
            dfs_meta: config.get("dfsMetaDir").map_or(default_meta, |dir| home.join(dir)),
            raft: home.join(alias).join("raft"),
            sysmgmt: own.join("sysmgmt"),
            keys: own.join("keys"),
            home: own,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ClusterConfig, Role};
    use super::*;

    fn dirs(text: &str, version: &str) -> NodeDirs {
        let config = ClusterConfig::parse("c", text).unwrap().effective("n", Role::DataNode);
        NodeDirs::new(Path::new("/d/n"), &config, &version.parse().unwrap())
    }

    #[test]
    fn defaults_are_the_documented_ones() {
        let old = dirs("workerNum=4\n", "3.00.4.2");
        assert_eq!(old.volumes, [Path::new("/d/n/storage")]);
        assert_eq!(old.chunk_meta, Path::new("/d/n/storage"));
        assert_eq!(old.tsdb_meta, Path::new("/d/n/log/TSDBMeta"));
        assert_eq!(old.streaming_ha, Path::new("/d/n/log/streamLog"));
        assert_eq!(old.mvcc_ha, Path::new("/d/n/log/mvccHA"));
        assert_eq!(old.offsets, Path::new("/d/n/streamlog"));
        assert_eq!(old.oltp_redo, Path::new("/d/n/IMOLTP/im_oltp.redo"));
        let new = dirs("workerNum=4\n", "3.00.5");
        assert_eq!(new.streaming_ha, Path::new("/d/n/log/streamingHALog"));
    }

    #[test]
    fn offsets_lie_with_the_persisted_tables_unless_they_have_a_folder() {
        let text = "persistenceDir=/p\nIMOLTPCheckpointFilePath=x/ckp\n";
        let with = dirs(text, "2.00.8.10");
        assert_eq!(with.offsets, Path::new("/p"));
        assert_eq!(with.oltp_checkpoint, Path::new("/d/n/IMOLTP/x/ckp"));
        let both = dirs("persistenceDir=/p\npersistenceOffsetDir=/o\n", "2.00.8.10");
        assert_eq!(both.offsets, Path::new("/o"));
    }

    #[test]
    fn several_volumes_and_moved_folders() {
        let text = "volumes=/v1/<ALIAS>, /v2/<ALIAS>\n%.chunkMetaDir=/m/<ALIAS>\nTSDBRedoLogDir=/r/<ALIAS>/redo\n";
        let dirs = dirs(text, "2.00.8.10");
        assert_eq!(dirs.volumes, [Path::new("/v1/n"), Path::new("/v2/n")]);
        assert_eq!(dirs.chunk_meta, Path::new("/m/n"));
        assert_eq!(dirs.tsdb_meta, Path::new("/r/n/TSDBMeta"));
    }

    #[test]
    fn a_controller_with_raft_has_its_own_folder() {
        let config = Properties::parse("c", "localSite=h:1:c1\n").unwrap();
        let dirs = ControllerDirs::new(Path::new("/d"), "c1", true, &config);
        assert_eq!(dirs.dfs_meta, Path::new("/d/c1/dfsMeta"));
        assert_eq!(dirs.raft, Path::new("/d/c1/raft"));
        let dirs = ControllerDirs::new(Path::new("/d"), "c1", false, &config);
        assert_eq!(dirs.dfs_meta, Path::new("/d"));
    }
}
