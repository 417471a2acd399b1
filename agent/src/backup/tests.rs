//! Backups of a small host: what is chosen, every flipped bit, every failure, and the rollback.

use std::{collections::BTreeMap, fs, io};

use grayfin_types::{
    host::{BackupClass, NodeSpec},
    ids::NodeRole,
    reason::Observed,
};

use super::*;
use crate::{
    files::{self, RealDisk, walk},
    host::state_dirs::{InstallationSource, NodeSource, Scope, measure_sizes, select_parts},
    testing::{Fault, FaultyDisk},
};

struct Host {
    dir: tempfile::TempDir,
}

fn node(alias: &str, role: NodeRole, home: PathBuf, config: &[(&str, &str)]) -> NodeSource {
    let spec = NodeSpec {
        alias: alias.parse().unwrap(),
        role,
        address: "127.0.0.1".into(),
        port: 1,
        compute_group: String::new(),
    };
    let config = config.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    NodeSource { spec, home, config }
}

impl Host {
    fn new() -> Self {
        let host = Self { dir: tempfile::tempdir().unwrap() };
        for (path, text) in [
            ("server/node", "binary"),
            ("server/libDolphinDB.so", "library"),
            ("server/licence.lic", "licence"),
            ("server/plugins/own/PluginOwn.txt", "own"),
            ("server/.grayfin-held/x", "not software"),
            ("server/clusterDemo/startAgent.sh", "#!/bin/sh"),
            ("server/clusterDemo/config/cluster.cfg", "a=b"),
            ("server/clusterDemo/dfsMeta/DFSMasterMetaCheckpoint.0", "large meta"),
            ("server/clusterDemo/data/HActl43/raft/raftWAL", "wal"),
            ("server/clusterDemo/data/HActl43/raft/raftHardstate", "state"),
            ("server/clusterDemo/data/HActl43/dfsMeta/DFSMasterMetaCheckpoint.0", "meta"),
            ("server/clusterDemo/data/HActl43/sysmgmt/aclEditlog.meta", "acl"),
            ("server/clusterDemo/data/node43/storage/CHUNK_METADATA/editlog.1", "edit"),
            ("server/clusterDemo/data/node43/storage/CHUNKS/data", "rows, not metadata"),
            ("server/clusterDemo/data/node43/sysmgmt/jobEditlog.meta", "jobs"),
            ("server/clusterDemo/data/node43/log/TSDBMeta/iotEditLog.meta", "tsdb"),
            ("server/clusterDemo/data/node43/log/redoLog/1.log", "redo"),
            ("server/vol1/CHUNKS/data", "rows on a second volume"),
            ("trash/keep", ""),
        ] {
            let path = host.path(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        fs::create_dir(host.path("backups")).unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn parts(&self) -> Vec<BackupSource> {
        let data = self.path("server/clusterDemo/data");
        let volumes = format!(
            "{},{}",
            data.join("<ALIAS>/storage").display(),
            self.path("server/vol1").display()
        );
        select_parts(
            &InstallationSource {
                server_dir: self.path("server"),
                executable: "node".into(),
                work_dir: self.path("server/clusterDemo"),
                apart: vec![self.path("backups")],
                unit_files: Vec::new(),
            },
            &[
                node("HActl43", NodeRole::Controller, data.clone(), &[("dfsHAMode", "Raft")]),
                node("agent43", NodeRole::DdbAgent, data.clone(), &[]),
                node("node43", NodeRole::DataNode, data.join("node43"), &[("volumes", &volumes)]),
            ],
        )
    }

    fn header(&self, name: &str, created_ms: u64) -> BackupHeader {
        BackupHeader {
            name: name.into(),
            cluster: "trade".parse().unwrap(),
            host: "host43".parse().unwrap(),
            rollout: "r1".parse().unwrap(),
            token: Token(7),
            created_ms,
            from: Some("2.00.8.10".parse().unwrap()),
            to: "2.00.8.12".parse().unwrap(),
            parts: Vec::new(),
        }
    }

    fn take_with(
        &self,
        disk: &dyn Disk,
        control: &IoControl,
        name: &str,
        at: u64,
    ) -> Result<CompletedBackup, Error> {
        self.take_as(disk, control, self.header(name, at))
    }

    fn take_as(
        &self,
        disk: &dyn Disk,
        control: &IoControl,
        header: BackupHeader,
    ) -> Result<CompletedBackup, Error> {
        create_backup(&BackupRequest {
            disk,
            control,
            backup_dir: &self.path("backups"),
            header,
            parts: &self.parts(),
            moved: &[],
            expect: &|_| (),
        })
    }

    fn take(&self, name: &str, at: u64) -> CompletedBackup {
        self.take_with(&RealDisk, &IoControl::default(), name, at).unwrap()
    }

    fn store(&self) -> (PathBuf, IoControl) {
        (self.path("backups"), IoControl::default())
    }
}

macro_rules! store {
    ($host:expr, $store:ident, $control:ident) => {
        let (folder, $control) = $host.store();
        let $store = BackupStore { disk: &RealDisk, folder: &folder };
    };
}

#[test]
fn a_backup_selects_software_and_metadata_but_no_user_data() {
    let host = Host::new();
    let backup = host.take("one", 1);
    store!(host, store, control);
    let opened = store.open("one").unwrap();
    let saved: BTreeSet<String> = opened
        .lines
        .iter()
        .filter(|l| matches!(l.entry.kind, FileKind::File { .. }))
        .map(|l| format!("{}:{}", opened.header.parts[l.part].part.id, l.entry.path))
        .collect();
    let expected: BTreeSet<String> = [
        "HActl43-raft:raftWAL",
        "HActl43-raft:raftHardstate",
        "HActl43-dfsMeta:DFSMasterMetaCheckpoint.0",
        "HActl43-dfsMeta-checkpoint:DFSMasterMetaCheckpoint.0",
        "HActl43-sysmgmt:aclEditlog.meta",
        "node43-chunkMeta:editlog.1",
        "node43-sysmgmt:jobEditlog.meta",
        "node43-tsdbMeta:iotEditLog.meta",
        "node43-redo:1.log",
        "executable:",
        "config:cluster.cfg",
        "scripts:startAgent.sh",
        "software:libDolphinDB.so",
        "software:licence.lic",
        "software:plugins/own/PluginOwn.txt",
    ]
    .map(str::to_owned)
    .into();
    assert_eq!(saved, expected);
    assert_eq!(backup.files, expected.len() as u64);
    assert_eq!(opened.bytes(), backup.bytes);
    assert_eq!(store.verify("one", &control).unwrap().files, backup.files);
    let differences = opened.compare_sources(&RealDisk, &control, &|_| true, &[]).unwrap();
    assert_eq!(differences, []);
    fs::write(host.path("server/clusterDemo/data/HActl43/raft/raftWAL"), b"WAL").unwrap();
    let differences =
        opened.compare_sources(&RealDisk, &control, &BackupSource::is_metadata, &[]).unwrap();
    assert!(differences[0].to_string().contains("raftWAL"), "{differences:?}");

    let weights = measure_sizes(&host.parts());
    let raft = weights.iter().find(|w| w.what.contains("Raft")).unwrap();
    assert_eq!(raft.bytes, Observed::Known(Some(8)));
    assert!(required_space(&weights, BackupClass::Should) > backup.bytes);
}

#[test]
fn folders_follow_each_nodes_own_configuration() {
    let home = PathBuf::from("/d/n1");
    let config = [
        ("volumes", "/v1/<ALIAS>,/v2/<ALIAS>"),
        ("chunkMetaDir", "/m/<ALIAS>"),
        ("TSDBRedoLogDir", "/r/<ALIAS>/redo"),
        ("persistenceDir", "streams"),
        ("TDEKeyDir", "/keys"),
        ("startup", "/scripts/start.dos"),
    ];
    let installation = InstallationSource {
        server_dir: "/s".into(),
        executable: "node".into(),
        work_dir: "/s/clusterDemo".into(),
        apart: vec![],
        unit_files: vec!["/etc/u.service".into()],
    };
    let one = node("n1", NodeRole::DataNode, home, &config);
    let parts = select_parts(&installation, &[one]);
    let paths: BTreeMap<String, String> =
        parts.iter().map(|p| (p.id.clone(), p.path().to_string_lossy().into_owned())).collect();
    for (id, path) in [
        ("n1-chunkMeta", "/m/n1/CHUNK_METADATA"),
        ("n1-chunkLog", "/m/n1/LOG"),
        ("n1-volume0-chunkMeta", "/v1/n1/CHUNK_METADATA"),
        ("n1-volume1-chunkMeta", "/v2/n1/CHUNK_METADATA"),
        ("n1-tsdbMeta", "/r/n1/TSDBMeta"),
        ("n1-tsdbRedo", "/r/n1/redo"),
        ("n1-persistence", "/d/n1/streams"),
        ("n1-tdeKeys", "/keys"),
        ("n1-startup", "/scripts/start.dos"),
        ("n1-streamingHA", "/d/n1/log/streamLog"),
        ("n1-streamingHALog", "/d/n1/log/streamingHALog"),
        ("unit0", "/etc/u.service"),
    ] {
        assert_eq!(paths.get(id).map(String::as_str), Some(path), "{id}");
    }
    let ids: BTreeSet<&str> = parts.iter().map(|p| p.id.as_str()).collect();
    assert_eq!(ids.len(), parts.len(), "names of parts are unique");

    // Without HA the metadata lie beside the homes of all nodes: only files are taken.
    let plain = node("ctl", NodeRole::Controller, "/d".into(), &[]);
    let parts = select_parts(&installation, &[plain]);
    let meta = parts.iter().find(|p| p.id == "ctl-dfsMeta").unwrap();
    assert_eq!((meta.path(), &meta.scope), (PathBuf::from("/d"), &Scope::FilesOnly));
    assert!(!parts.iter().any(|p| p.id == "ctl-raft" && p.required));
}

#[test]
fn a_required_part_that_is_missing_is_an_error() {
    let host = Host::new();
    fs::remove_dir_all(host.path("server/clusterDemo/data/HActl43/raft")).unwrap();
    let error = host.take_with(&RealDisk, &IoControl::default(), "one", 1).unwrap_err();
    assert_eq!(error.code(), Code::BackupIncomplete);
    assert!(error.to_string().contains("raft"), "{error}");
    assert!(fs::read_dir(host.path("backups")).unwrap().next().is_none());
}

#[test]
fn one_flipped_bit_in_any_file_is_found_and_named() {
    let host = Host::new();
    let taken = host.take("one", 1);
    store!(host, store, control);
    let files: Vec<PathBuf> = walk(&taken.path, &|_| false)
        .unwrap()
        .into_iter()
        .filter(|f| f.metadata.is_file() && f.metadata.len() > 0)
        .map(|f| taken.path.join(f.relative))
        .collect();
    assert!(files.len() > 10);
    for file in files {
        let good = fs::read(&file).unwrap();
        for at in [0, good.len() / 2, good.len() - 1] {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&file, &bad).unwrap();
            let error = store.verify("one", &control).unwrap_err();
            assert_eq!(error.code(), Code::BackupIncomplete, "{}", file.display());
            let name = file.file_name().unwrap().to_str().unwrap();
            assert!(error.to_string().contains(name), "{name}: {error}");
        }
        fs::remove_file(&file).unwrap();
        assert!(store.verify("one", &control).is_err(), "missing {}", file.display());
        fs::write(&file, &good).unwrap();
    }
    fs::write(taken.path.join("tree/HActl43-raft/surplus"), b"").unwrap();
    assert!(store.verify("one", &control).unwrap_err().to_string().contains("surplus"));
}

#[test]
fn an_interrupted_backup_is_never_taken_for_whole() {
    let host = Host::new();
    let disk = FaultyDisk::new(&host.path("trash"), Fault::None);
    host.take_with(&disk, &IoControl::default(), "one", 1).unwrap();
    let count = disk.operation_count();
    fs::remove_dir_all(host.path("backups/one")).unwrap();
    store!(host, store, control);
    for at in 0..count {
        let disk = FaultyDisk::new(&host.path("trash"), Fault::Crash(at));
        let result = host.take_with(&disk, &control, "one", 1);
        disk.lose_power().unwrap();
        assert!(result.is_err(), "operation {at}");
        match store.open("one") {
            // Only the very last operations may come after it was whole.
            Ok(_) => drop(store.verify("one", &control).unwrap()),
            Err(error) => assert_eq!(error.code(), Code::BackupIncomplete),
        }
        let listed = store.list().unwrap();
        assert!(listed.iter().all(|l| l.state.is_ok() == (l.name == "one")), "{listed:?}");
        if host.path("backups/one").exists() {
            fs::remove_dir_all(host.path("backups/one")).unwrap();
        }
        // The next attempt goes through whatever was left.
        host.take_with(&disk, &control, "one", 1).unwrap();
        store.verify("one", &control).unwrap();
        fs::remove_dir_all(host.path("backups/one")).unwrap();
    }
}

#[test]
fn a_full_disk_fails_cleanly_at_every_write() {
    let host = Host::new();
    let disk = FaultyDisk::new(&host.path("trash"), Fault::None);
    host.take_with(&disk, &IoControl::default(), "one", 1).unwrap();
    fs::remove_dir_all(host.path("backups/one")).unwrap();
    let last = disk.operation_count() - 1;
    for at in 0..last {
        let disk = FaultyDisk::new(&host.path("trash"), Fault::At(at, io::ErrorKind::StorageFull));
        let error = host.take_with(&disk, &IoControl::default(), "one", 1).unwrap_err();
        assert_eq!(error.code(), Code::DiskTooSmall, "operation {at}: {error}");
        let left = fs::read_dir(host.path("backups")).unwrap().count();
        assert_eq!(left, 0, "operation {at}: the room is given back");
    }
}

#[test]
fn a_source_that_changes_is_reported() {
    let host = Host::new();
    let wal = host.path("server/clusterDemo/data/HActl43/raft/raftWAL");
    let control = IoControl::default().with_progress(move |_| fs::write(&wal, b"more").unwrap());
    let error = host.take_with(&RealDisk, &control, "one", 1).unwrap_err();
    assert_eq!(error.code(), Code::BackupSourceChanged, "{error}");
    assert!(error.to_string().contains("raftWAL"), "{error}");
}

/// A boot runs the start scripts although the interlock keeps the database from starting: what they
/// write about that must not stand in the rollback.
#[test]
fn the_output_of_start_scripts_belongs_to_no_backup() {
    let host = Host::new();
    let output = host.path("server/clusterDemo/agent.nohup");
    fs::write(&output, "").unwrap();
    host.take("one", 1);
    store!(host, store, control);
    let differences = || {
        let one = store.open("one").unwrap();
        one.compare_sources(&RealDisk, &control, &|_| true, &[]).unwrap()
    };
    fs::write(&output, "nohup: failed to run command './../node'").unwrap();
    fs::write(host.path("server/clusterDemo/controller.nohup"), "the same").unwrap();
    assert_eq!(differences().len(), 0, "{:?}", differences());
    fs::write(host.path("server/clusterDemo/startAgent.sh"), "#!/bin/bash").unwrap();
    assert_eq!(differences().len(), 1, "{:?}", differences());
}

#[test]
fn a_backup_is_restored_and_compared() {
    let host = Host::new();
    host.take("one", 1);
    store!(host, store, control);
    let (one, scratch) = (store.open("one").unwrap(), host.path("scratch"));
    let restored = store.restore_to(&one, &[], &scratch, &control).unwrap();
    assert!(restored.len() > 8);
    let wal = scratch.join("HActl43-raft/raftWAL");
    assert_eq!(fs::read(&wal).unwrap(), b"wal");
    assert_eq!(fs::read(scratch.join("executable")).unwrap(), b"binary");
    let error = store.restore_to(&one, &[], &scratch, &control).unwrap_err();
    assert_eq!(error.code(), Code::RestoreRefused, "not over anything");
    let part = store.restore_to(&one, &["node43-chunkMeta".into()], &host.path("s2"), &control);
    assert_eq!(part.unwrap().len(), 1);
    assert!(store.restore_to(&one, &["no".into()], &host.path("s3"), &control).is_err());
    assert!(store.open("../backups/one").is_err());
}

#[test]
fn a_restore_in_place_needs_a_lock_and_no_running_node() {
    let host = Host::new();
    host.take("one", 1);
    store!(host, store, control);
    let raft = host.path("server/clusterDemo/data/HActl43/raft");
    fs::write(raft.join("raftWAL"), b"newer").unwrap();
    let (one, part) = (store.open("one").unwrap(), ["HActl43-raft".to_owned()]);
    let running = ["process 7".to_owned()];
    for allowed in [
        RestorePreconditions { lock: None, running: &[] },
        RestorePreconditions { lock: Some(Token(7)), running: &running },
    ] {
        let error = store.stage_restore(&one, &part, allowed, &control).unwrap_err();
        assert_eq!(error.code(), Code::RestoreRefused);
    }
    assert_eq!(fs::read(raft.join("raftWAL")).unwrap(), b"newer");
    let allowed = RestorePreconditions { lock: Some(Token(7)), running: &[] };
    let restored = store.stage_restore(&one, &part, allowed, &control).unwrap();
    assert_eq!(fs::read(raft.join("raftWAL")).unwrap(), b"newer", "beside it at first");
    store.swap_in(&restored).unwrap();
    assert_eq!(restored.first().map(|one| &one.path), Some(&raft));
    assert_eq!(fs::read(raft.join("raftWAL")).unwrap(), b"wal");
    let aside = raft.with_file_name("raft.grayfin-before-7");
    assert_eq!(fs::read(aside.join("raftWAL")).unwrap(), b"newer");
    for software in ["software", "executable"] {
        let software = [software.to_owned()];
        let error = store.stage_restore(&one, &software, allowed, &control).unwrap_err();
        assert_eq!(error.code(), Code::RestoreRefused);
    }
}

/// The volumes of a site may be nearly full, and its nodes have to start there.
#[test]
fn a_restore_in_place_that_fails_gives_its_room_back() {
    let host = Host::new();
    host.take("one", 1);
    let (folder, control) = host.store();
    let allowed = RestorePreconditions { lock: Some(Token(7)), running: &[] };
    let restore = |disk: &dyn Disk| {
        let store = BackupStore { disk, folder: &folder };
        store.stage_restore(&store.open("one").unwrap(), &[], allowed, &control)
    };
    let counting = FaultyDisk::new(&host.path("trash"), Fault::None);
    let all = restore(&counting).unwrap();
    let discard = || all.iter().for_each(|one| one.discard(&RealDisk).unwrap());
    discard();
    let before = walk(&host.path("server"), &|_| false).unwrap().len();
    for at in 0..counting.operation_count() {
        let disk = FaultyDisk::new(&host.path("trash"), Fault::At(at, io::ErrorKind::StorageFull));
        if restore(&disk).is_ok() {
            discard();
        }
        let now = walk(&host.path("server"), &|_| false).unwrap().len();
        assert_eq!(now, before, "operation {at}");
    }
}

#[test]
fn a_manifest_cannot_lead_out_of_its_folder() {
    let host = Host::new();
    let taken = host.take("one", 1);
    store!(host, store, control);
    let mut opened = store.open("one").unwrap();
    let evil = TreeEntry { path: "../../evil".into(), ..opened.lines[1].entry.clone() };
    opened.lines[1].entry = evil;
    let manifest = taken.path.join(MANIFEST);
    files::write_manifest(&RealDisk, &manifest, &opened.header, &opened.lines).unwrap();
    assert!(store.verify("one", &control).is_err());
    let evil = store.open("one").unwrap();
    assert!(store.restore_to(&evil, &[], &host.path("out/x"), &control).is_err());
    assert!(!host.path("evil").exists() && !host.path("out/evil").exists());
    let fresh = |p: &Path| p.exists();
    assert!(!fresh(&host.path("backups/evil")));
}

/// A part of a backup is restored to a directory of its name.
#[test]
fn a_part_cannot_lead_out_of_the_folder_that_it_is_restored_to() {
    let host = Host::new();
    let taken = host.take("one", 1);
    let folder = host.path("backups");
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let good = store.open("one").unwrap();
    let evil = host.path("evil").display().to_string();
    for id in ["../evil", evil.as_str(), "a/../../evil", "a/b", "./a", "a/", "..", ".", ""] {
        let mut header = good.header.clone();
        header.parts[0].part.id = id.to_owned();
        let manifest = taken.path.join(MANIFEST);
        files::write_manifest(&RealDisk, &manifest, &header, &good.lines).unwrap();
        let error = store.open("one").unwrap_err();
        assert!(error.to_string().contains("no name of a directory"), "`{id}`: {error}");
    }
}

// Below the macro, which they use.
mod doubtful;
mod early;
mod places;
mod retention;
