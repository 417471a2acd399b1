//! Every directory of state that the manual names, in the places of all versions, and those that it
//! does not.

use super::*;
use crate::{
    files,
    host::state_dirs::{self, find_parts},
};

/// Files below a data node's home, by part.
const KEPT: [(&str, &str); 17] = [
    ("oltp", "IMOLTP/im_oltp.ckp"),
    ("oltp", "IMOLTP/im_oltp.redo"),
    ("mvccHA", "log/mvccHA/raftWAL"),
    ("streamingHA", "log/streamLog/raftWAL"),
    ("streamingHALog", "log/streamingHALog/raftWAL"),
    ("recoverLog", "recoverLog/recover.log"),
    ("recoverLog2", "log/recoverLog/recover.log"),
    ("persistenceOffset", "streamlog/offsets"),
    ("replication", "clusterReplication/tasks"),
    ("staticTables", "IOTDBStaticTable/tables"),
    ("pkeyMeta", "log/PKEYMeta/meta"),
    ("pkeyRedo", "log/PKEYRedo/1.log"),
    ("redo", "log/redoLog/1.log"),
    ("tsdbMeta", "log/TSDBMeta/iotEditLog.meta"),
    ("tsdbRedo", "log/TSDBRedo/1.log"),
    ("sysmgmt", "sysmgmt/jobEditlog.meta"),
    ("startup", "startup.dos"),
];

fn installation(root: &Path) -> InstallationSource {
    InstallationSource {
        server_dir: root.join("server"),
        executable: "node".into(),
        work_dir: root.join("server/clusterDemo"),
        apart: Vec::new(),
        unit_files: Vec::new(),
    }
}

fn write(path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "state").unwrap();
}

/// What is copied of a node, as `part:path below the node's home`, and what is named and left out.
fn found(root: &Path, node: NodeSource) -> (BTreeSet<String>, BTreeSet<String>) {
    let home = node.home.clone();
    let parts = find_parts(&installation(root), &[node]);
    let (mut copied, mut left_out) = (BTreeSet::new(), BTreeSet::new());
    for part in parts.iter().filter(|part| part.is_metadata() && part.path().exists()) {
        let below = |path: &Path| path.strip_prefix(&home).unwrap_or(path).display().to_string();
        if part.class == BackupClass::Optional {
            left_out.insert(below(&part.path()));
            continue;
        }
        let id = part.id.split_once('-').unwrap().1;
        for file in walk(&part.path(), &*part.exclusions()).unwrap() {
            if file.metadata.is_file() {
                let file = below(&part.path().join(file.relative));
                copied.insert(format!("{id}:{}", file.trim_end_matches('/')));
            }
        }
    }
    (copied, left_out)
}

fn strings<const N: usize>(all: [&str; N]) -> BTreeSet<String> {
    all.map(str::to_owned).into()
}

#[test]
fn all_state_below_a_nodes_home_is_copied_or_named() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("server/clusterDemo/data/n1");
    for (_, file) in KEPT {
        write(&home.join(file));
    }
    let others = [
        "storage/CHUNKS/db/rows",
        "tempResults/1",
        "traces/1",
        "batchJobs/job.msg/1",
        "graphs/state.1",
        "log/orca/checkpoint",
        "storage/NEWMETA/1",
        "log/n1.log",
    ];
    for file in others {
        write(&home.join(file));
    }
    fs::create_dir(home.join("empty")).unwrap();
    let node = node("n1", NodeRole::DataNode, home, &[]);
    let parts = find_parts(&installation(dir.path()), std::slice::from_ref(&node));
    assert_eq!(parts.iter().filter(|part| part.is_stray()).count(), 3, "of those left out");
    let (copied, left_out) = found(dir.path(), node);
    let expected: BTreeSet<String> = KEPT.iter().map(|(id, file)| format!("{id}:{file}")).collect();
    assert_eq!(copied, expected);
    assert_eq!(left_out, strings(["batchJobs", "graphs", "log/orca", "storage/NEWMETA"]));
}

#[test]
fn folders_elsewhere_are_followed_by_setting_and_by_link() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("data/n1");
    let fast = dir.path().join("fast");
    for file in ["streams/1", "future/1", "redo/1.log", "oltp/ckp", "pkey/meta"] {
        write(&fast.join(file));
    }
    fs::create_dir_all(home.join("log")).unwrap();
    std::os::unix::fs::symlink(fast.join("redo"), home.join("log/redoLog")).unwrap();
    let at = |name: &str| fast.join(name).display().to_string();
    let config = [
        ("persistenceDir", at("streams")),
        ("futureHADir", at("future")),
        ("IMOLTPCheckpointFilePath", at("oltp/ckp")),
        ("PKEYMetaLogDir", at("pkey")),
    ];
    let config = config.each_ref().map(|(key, value)| (*key, value.as_str()));
    let (copied, left_out) = found(dir.path(), node("n1", NodeRole::DataNode, home, &config));
    let copied: BTreeSet<String> =
        copied.iter().map(|it| it.replace(&format!("{}/", fast.display()), "")).collect();
    let expected = [
        "persistence:streams/1",
        "redo:redo/1.log",
        "oltpCheckpoint:oltp/ckp",
        "pkeyMeta:pkey/meta",
    ];
    assert_eq!(copied, strings(expected));
    assert_eq!(left_out, BTreeSet::from([at("future")]));
}

/// Whoever moves the software to a larger disk leaves a link in its place.
#[test]
fn software_behind_a_link_is_copied_and_a_nodes_data_in_it_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let large = root.join("large");
    for file in ["libDolphinDB.so", "clusterDemo/startAgent.sh", "data/n1/storage/CHUNKS/rows"] {
        write(&large.join(file));
    }
    std::os::unix::fs::symlink(&large, root.join("server")).unwrap();
    // A process knows its directory by the real name.
    let node = node("n1", NodeRole::DataNode, large.join("data/n1"), &[]);
    let parts = find_parts(&installation(&root), &[node]);
    let copied = |id: &str| {
        let part = parts.iter().find(|part| part.id == id).unwrap();
        let all = walk(&part.path(), &*part.exclusions()).unwrap();
        let copied = all.iter().filter(|found| found.metadata.is_file());
        copied.map(files::WalkEntry::encoded_path).collect::<Vec<_>>()
    };
    assert_eq!(copied("software"), ["libDolphinDB.so"]);
    assert_eq!(copied("scripts"), ["startAgent.sh"]);
}

/// One directory for everything is a site's right; the rows in it are not metadata.
#[test]
fn user_data_below_a_folder_of_state_stay_out_of_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (home, disk) = (dir.path().join("data/n1"), dir.path().join("disk"));
    for file in ["vol/CHUNKS/rows", "vol/CHUNK_METADATA/edit", "table/1"] {
        write(&disk.join(file));
    }
    let (all, volume) = (disk.display().to_string(), disk.join("vol").display().to_string());
    let config = [("persistenceDir", all.as_str()), ("volumes", volume.as_str())];
    let (copied, _) = found(dir.path(), node("n1", NodeRole::DataNode, home, &config));
    let copied: BTreeSet<String> =
        copied.iter().map(|it| it.replace(&format!("{all}/"), "")).collect();
    assert_eq!(copied, strings(["persistence:table/1", "chunkMeta:vol/CHUNK_METADATA/edit"]));
}

/// A busy data node removes files while its directories are weighed.
#[test]
fn a_file_deleted_while_a_part_is_measured_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["redo/1.log", "redo/2.log", "redo/3.log"] {
        write(&dir.path().join(name));
    }
    let goes = |path: &Path| {
        if path.ends_with("2.log") {
            fs::remove_file(dir.path().join(path)).unwrap();
        }
        false
    };
    assert_eq!(state_dirs::tree_size(dir.path(), &goes), Ok(10));
}

/// DolphinDB has dumps made by default, in the directory in which a node works.
#[test]
fn node_output_such_as_core_dumps_is_not_backed_up_with_the_software() {
    let dir = tempfile::tempdir().unwrap();
    let work = dir.path().join("server/clusterDemo");
    let dump = [&b"\x7fELF\x02\x01\x01"[..], &[0; 9], &[4, 0], &[0; 64]].concat();
    let program = [&b"\x7fELF\x02\x01\x01"[..], &[0; 9], &[3, 0], &[0; 64]].concat();
    for folder in [&work, &dir.path().join("server")] {
        for name in ["dolphindb.log", "nohup.out", "score.sh"] {
            write(&folder.join(name));
        }
        fs::write(folder.join("core.4711"), &dump).unwrap();
        fs::write(folder.join("libcore.so"), &program).unwrap();
    }
    for part in select_parts(&installation(dir.path()), &[]) {
        let left_out = part.exclusions();
        let names = [
            "agent.nohup-20250101.gz",
            "clean.log.sh",
            "core.4711",
            "dolphindb.log",
            "dolphindb.log.1",
            "libcore.so",
            "log/dolphindb.log",
            "nohup.out",
            "score.sh",
        ];
        let copied: Vec<&str> =
            names.into_iter().filter(|name| !left_out(Path::new(name))).collect();
        if ["scripts", "software"].contains(&part.id.as_str()) {
            assert_eq!(copied, ["clean.log.sh", "libcore.so", "score.sh"], "{}", part.id);
        }
    }
}

#[test]
fn a_folder_beside_the_start_scripts_that_nobody_knows_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let work = dir.path().join("server/clusterDemo");
    for file in ["config/cluster.cfg", "log/n1.log", "data/n1/sysmgmt/jobs", "newMeta/1"] {
        write(&work.join(file));
    }
    let node = node("n1", NodeRole::DataNode, work.join("data/n1"), &[]);
    let parts = find_parts(&installation(dir.path()), &[node]);
    let strays: Vec<PathBuf> =
        parts.iter().filter(|part| part.is_stray()).map(BackupSource::path).collect();
    assert_eq!(strays, [work.join("newMeta")]);
}
