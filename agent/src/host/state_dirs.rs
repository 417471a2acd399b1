//! Where a node stores its state: pure, based on the manual's settings and defaults.
//!
//! The usual tutorial copies `dfsMeta` of another host's controller and mixes the labels up. In HA
//! mode a controller's source of truth is `<home>/<alias>/raft`; a data node's is
//! `<chunkMetaDir>/CHUNK_METADATA`.
//!
//! Where versions differ, the paths of all of them are listed: those that do not exist are skipped
//! when the backup is taken. Directories that no setting or default accounts for are found as well.

mod strays;

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::{Component, Path, PathBuf},
};

use grayfin_types::{
    host::{
        BackupClass::{self, Must, Optional, Should},
        BackupPart, NodeSpec,
    },
    ids::NodeRole,
    reason::Observed,
};
use serde::{Deserialize, Serialize};
use walkdir::{DirEntry, WalkDir};

use self::Presence::{IfExists, Required};
use crate::{
    files::{PathExt, decode_path, encode_path, open_file},
    host::config_files::expand_alias,
    process::installation::OWN_PREFIX,
};

/// Measures the current size of each part, for the plan. Parts that are never copied may be of any
/// size, and are not walked.
pub fn measure_sizes(parts: &[BackupSource]) -> Vec<BackupPart> {
    parts
        .iter()
        .map(|part| {
            let path = part.path();
            let bytes = match path.lstat() {
                Ok(_) if part.class == Optional => {
                    Observed::Unknown("it is not backed up".to_owned())
                }
                Err(e) if e.kind() == io::ErrorKind::NotFound => Observed::Known(None),
                Err(e) => Observed::Unknown(e.to_string()),
                Ok(_) => match tree_size(&path, &*part.exclusions()) {
                    Ok(bytes) => Observed::Known(Some(bytes)),
                    Err(why) => Observed::Unknown(why),
                },
            };
            BackupPart {
                node: part.node.clone(),
                class: part.class,
                what: part.what.clone(),
                path: path.to_string_lossy().into_owned(),
                bytes,
            }
        })
        .collect()
}

/// Sums the file sizes of a part. Nodes modify it meanwhile: a file that disappears is skipped.
pub(crate) fn tree_size(root: &Path, is_excluded: &dyn Fn(&Path) -> bool) -> Result<u64, String> {
    let is_included = |entry: &DirEntry| {
        let path = entry.path();
        let relative = path.strip_prefix(root).unwrap_or(path);
        relative.as_os_str().is_empty() || !is_excluded(relative)
    };

    let mut bytes = 0_u64;
    for entry in WalkDir::new(root).follow_root_links(false).into_iter().filter_entry(is_included) {
        match entry.and_then(|entry| entry.metadata()) {
            Ok(metadata) if metadata.is_file() => bytes = bytes.saturating_add(metadata.len()),
            Ok(_) => {}
            Err(error) => match error.io_error() {
                Some(cause) if cause.kind() == io::ErrorKind::NotFound => {}
                Some(cause) => {
                    let path = error.path().unwrap_or(root).display();
                    return Err(format!("`{path}` cannot be read: {cause}"));
                }
                None => return Err(error.to_string()),
            },
        }
    }
    Ok(bytes)
}

/// Where a volume stores the rows themselves.
pub(crate) const CHUNKS: &str = "CHUNKS";

/// The default of `streamingHADir`.
const FORMER_STREAM_LOG: &str = "log/streamLog";

/// Settings for directories that hold software or user files, and no node state.
const NO_STATE: [&str; 7] =
    ["home", "workDir", "pluginDir", "moduleDir", "webRoot", "jiebaDictDir", "marketHolidayDir"];

/// A state directory: part name, class, setting, default paths under the node's home, and
/// description.
type StateDirSpec =
    (&'static str, BackupClass, &'static str, &'static [&'static str], &'static str);

/// The state of data and compute nodes besides chunks.
const WORKING_NODES: [StateDirSpec; 10] = [
    (
        "streamingHALog",
        Should,
        "streamingHALogDir",
        &["log/streamingHALog"],
        "Raft log of stream tables",
    ),
    // Before 2.00.18 and 3.00.5.
    ("streamingHA", Should, "streamingHADir", &[FORMER_STREAM_LOG], "Raft log of stream tables"),
    ("mvccHA", Should, "mvccTableHADir", &["log/mvccHA"], "Raft log of MVCC tables"),
    // The manual names both places.
    ("recoverLog", Should, "recoverLogDir", &["recoverLog", "log/recoverLog"], "recovery log"),
    ("persistence", Should, "persistenceDir", &[], "persisted stream tables"),
    (
        "persistenceOffset",
        Should,
        "persistenceOffsetDir",
        &["streamlog"],
        "offsets of subscriptions",
    ),
    (
        "staticTables",
        Should,
        "IOTDBStaticTableDir",
        &["IOTDBStaticTable"],
        "static tables of the IOTDB engine",
    ),
    (
        "replication",
        Should,
        "clusterReplicationWorkDir",
        &["clusterReplication"],
        "what replication to another cluster has yet to send",
    ),
    ("batchJobs", Optional, "batchJobDir", &["batchJobs"], "output of batch jobs"),
    (
        "cache",
        Optional,
        "computeNodeCacheDir",
        &["Disaggregation"],
        "cache of a compute node, which fills again",
    ),
];

/// Directories that only data nodes have.
const DATA_NODES: [StateDirSpec; 4] = [
    ("pkeyMeta", Must, "PKEYMetaLogDir", &["log/PKEYMeta"], "metadata of primary-key tables"),
    ("redo", Should, "redoLogDir", &["log/redoLog"], "redo log"),
    ("tsdbRedo", Should, "TSDBRedoLogDir", &["log/TSDBRedo"], "redo log of the TSDB engine"),
    ("pkeyRedo", Should, "PKEYRedoLogDir", &["log/PKEYRedo"], "redo log of primary-key tables"),
];

/// Node directories that are rewritten at each start, or hold only diagnostic text.
const PASSING: [(&str, &str); 3] = [
    ("tempResultsSpillDir", "tempResults"),
    ("traceLogDir", "traces"),
    ("resourceSamplingLogDir", "resource"),
];

fn add_node_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    match node.spec.role {
        NodeRole::Controller => add_controller_parts(node, parts),
        NodeRole::DdbAgent => add_agent_parts(node, parts),
        NodeRole::DataNode => add_data_parts(node, parts),
        NodeRole::ComputeNode => add_worker_parts(node, parts),
    }
}

/// The directories that must exist for a node that has run.
pub(super) fn required_dirs(node: &NodeSource) -> Vec<PathBuf> {
    let mut parts = Vec::new();
    add_node_parts(node, &mut parts);
    parts.iter().filter(|part| part.required).map(BackupSource::path).collect()
}

/// Every directory in which a node keeps data or state, by the ID of its part.
pub(crate) fn state_locations(node: &NodeSource) -> BTreeMap<String, PathBuf> {
    let mut parts = Vec::new();
    add_node_parts(node, &mut parts);
    let scripts = start_scripts(node).map(|script| script.id);
    parts.retain(|part| part.class != Optional && !scripts.contains(&part.id));

    let mut locations: BTreeMap<_, _> =
        parts.iter().map(|part| (part.id.clone(), part.path())).collect();
    if node.spec.role == NodeRole::DataNode {
        for (kind, paths) in [("volume", volumes(node)), ("coldVolume", cold_volumes(node))] {
            for (index, path) in paths.into_iter().enumerate() {
                locations.insert(format!("{kind}{index}"), path);
            }
        }
    }
    locations
}

/// Where a node before 2.00.18 or 3.00.5 keeps the Raft log of its stream tables. `None` in a
/// cluster without such tables.
pub(crate) fn former_stream_log_dir(node: &NodeSource) -> Option<PathBuf> {
    setting(node, "streamingRaftGroups")?;
    Some(dir_setting(node, "streamingHADir").unwrap_or_else(|| node.home.join(FORMER_STREAM_LOG)))
}

/// Whether a node reports for this key one of the defaults that the manual names.
pub(crate) fn is_documented_default(node: &NodeSource, key: &str) -> bool {
    let Some(path) = dir_setting(node, key) else { return false };
    is_derived_default(node, key, &path) || is_listed_default(node, key, &path)
}

/// Whether `path` is a default of one of the keys that have a rule of their own.
fn is_derived_default(node: &NodeSource, key: &str, path: &Path) -> bool {
    let is_oltp_file =
        |name| node.home.join("IMOLTP").join(name) == path || node.home.join(name) == path;
    match key {
        "persistenceOffsetDir" => dir_setting(node, "persistenceDir").as_deref() == Some(path),
        // Beside the node's log.
        "recoverLogDir" => {
            node.home.ancestors().any(|dir| dir.join("log/recoverLog") == path)
                || dir_setting(node, "logFile")
                    .is_some_and(|log| log.with_file_name("recoverLog") == path)
        }
        "IMOLTPRedoFilePath" => is_oltp_file("im_oltp.redo"),
        "IMOLTPCheckpointFilePath" => is_oltp_file("im_oltp.ckp"),
        _ => false,
    }
}

/// Whether `path` is a default that the tables of state directories list for `key`.
fn is_listed_default(node: &NodeSource, key: &str, path: &Path) -> bool {
    let specs = WORKING_NODES.iter().chain(&DATA_NODES).filter(|(_, _, name, ..)| *name == key);
    let bases = [node.home.clone(), node.home.join(node.spec.alias.as_str())];
    specs
        .flat_map(|(.., defaults, _)| *defaults)
        .any(|default| bases.iter().any(|base| base.join(default) == path))
}

fn add_controller_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    let node_dir = node.home.join(alias);
    let is_ha = node.config.get("dfsHAMode").is_some_and(|mode| mode.eq_ignore_ascii_case("raft"));
    let mut add = |id: &str, presence, description: &str, path: &Path| {
        parts.push(BackupSource::new(alias, id, Must, presence, description, path));
    };

    let (raft_presence, meta_presence) =
        if is_ha { (Required, IfExists) } else { (IfExists, Required) };
    add("raft", raft_presence, "controller Raft log and snapshots", &node_dir.join("raft"));
    add("sysmgmt", IfExists, "users, rights and jobs", &node_dir.join("sysmgmt"));
    add("keys", IfExists, "keys of users and scheduled jobs", &node_dir.join("keys"));
    add("home-sysmgmt", IfExists, "users, rights and jobs", &node.home.join("sysmgmt"));
    add("home-keys", IfExists, "keys of users and scheduled jobs", &node.home.join("keys"));

    let default = if is_ha { node_dir.join("dfsMeta") } else { node.home.clone() };
    let meta_dir = dir_setting(node, "dfsMetaDir").unwrap_or(default);
    if is_ha && meta_dir != node_dir.join("dfsMeta") {
        add("dfsMeta-default", IfExists, "DFS metadata", &node_dir.join("dfsMeta"));
    }
    let mut part =
        BackupSource::new(alias, "dfsMeta", Must, meta_presence, "DFS metadata", &meta_dir);
    if meta_dir == node.home {
        // Without HA the files are stored next to the homes of all nodes.
        part.scope = Scope::FilesOnly;
    }
    parts.push(part);
    add_keys_and_scripts(node, parts);
}

fn add_agent_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    let mut add = |id: &str, description: &str, path: PathBuf| {
        parts.push(BackupSource::new(alias, id, Should, IfExists, description, &path));
    };
    add("sysmgmt", "jobs", node.home.join(alias).join("sysmgmt"));
    add("keys", "keys", node.home.join(alias).join("keys"));
    add_keys_and_scripts(node, parts);
}

fn add_data_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    let volumes = volumes(node);
    let first_volume = volumes.first().cloned().unwrap_or_else(|| node.home.join("storage"));
    let chunk_meta = dir_setting(node, "chunkMetaDir").unwrap_or(first_volume);
    let mut add = |id: &str, class, presence, description: &str, path: PathBuf| {
        parts.push(BackupSource::new(alias, id, class, presence, description, &path));
    };

    add("chunkMeta", Must, Required, "chunk metadata", chunk_meta.join("CHUNK_METADATA"));
    add("chunkLog", Must, IfExists, "transaction log of chunks", chunk_meta.join("LOG"));
    add("database", Should, IfExists, "database descriptions", chunk_meta.join("DATABASE"));
    add("tranType", Should, IfExists, "transaction types", chunk_meta.join("IOTRAN_TYPE"));
    for (index, volume) in volumes.iter().enumerate().filter(|(_, v)| **v != chunk_meta) {
        let meta = volume.join("CHUNK_METADATA");
        let log = volume.join("LOG");
        add(&format!("volume{index}-chunkMeta"), Must, IfExists, "chunk metadata", meta);
        add(&format!("volume{index}-chunkLog"), Must, IfExists, "transaction log of chunks", log);
    }

    let tsdb_redo =
        dir_setting(node, "TSDBRedoLogDir").unwrap_or_else(|| node.home.join("log/TSDBRedo"));
    let tsdb_meta = tsdb_redo.parent().unwrap_or(&node.home).join("TSDBMeta");
    add("tsdbMeta", Must, IfExists, "metadata of TSDB level files", tsdb_meta);

    add_state_dirs(node, &DATA_NODES, parts);
    add_oltp_parts(node, parts);
    add_worker_parts(node, parts);
}

/// The OLTP engine keeps its tables in memory: these files are all that is left of them after a
/// stop.
fn add_oltp_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    let folder = node.home.join("IMOLTP");
    parts.push(BackupSource::new(
        alias,
        "oltp",
        Must,
        IfExists,
        "tables of the OLTP engine",
        &folder,
    ));
    for (id, key, description) in [
        ("oltpRedo", "IMOLTPRedoFilePath", "redo log of OLTP tables"),
        ("oltpCheckpoint", "IMOLTPCheckpointFilePath", "checkpoint of OLTP tables"),
    ] {
        if let Some(value) = setting(node, key) {
            // Unlike directory settings, these are relative to the engine's own directory.
            parts.push(BackupSource::new(
                alias,
                id,
                Must,
                IfExists,
                description,
                &folder.join(value),
            ));
        }
    }
}

/// Jobs, streams and in-memory tables, of data and compute nodes.
fn add_worker_parts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    let mut add = |id: &str, class, description: &str, name: &str| {
        parts.push(BackupSource::new(
            alias,
            id,
            class,
            IfExists,
            description,
            &node.home.join(name),
        ));
    };
    add("sysmgmt", Must, "scheduled jobs", "sysmgmt");
    add("keys", Must, "keys of scheduled jobs", "keys");
    // These take precedence over those next to the executable, and no upgrade touches them.
    add("modules", Optional, "modules of this node", "modules");
    add("plugins", Optional, "plugins of this node", "plugins");
    add_state_dirs(node, &WORKING_NODES, parts);
    add_keys_and_scripts(node, parts);
}

fn add_state_dirs(node: &NodeSource, specs: &[StateDirSpec], parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    for (id, class, key, defaults, description) in specs {
        let mut dirs = dir_list_setting(node, key);
        if dirs.is_empty() {
            dirs.extend(defaults.iter().map(|default| node.home.join(default)));
        }

        // A setting may name the node's home or an ancestor, which holds much else. From such a
        // directory, take only the top-level files and the subdirectory with the default name.
        let shared_dirs: Vec<PathBuf> =
            dirs.iter().filter(|dir| node.home.starts_with(dir)).cloned().collect();
        let name = defaults.first().and_then(|default| Path::new(default).file_name());
        dirs.extend(shared_dirs.iter().filter_map(|dir| Some(dir.join(name?))));

        for (index, dir) in dirs.iter().enumerate() {
            let id = if index == 0 { (*id).to_owned() } else { format!("{id}{}", index + 1) };
            let mut part = BackupSource::new(alias, &id, *class, IfExists, description, dir);
            if shared_dirs.contains(dir) {
                part.scope = Scope::FilesOnly;
            }
            parts.push(part);
        }
    }
}

/// Keys and scripts that the configuration names.
fn add_keys_and_scripts(node: &NodeSource, parts: &mut Vec<BackupSource>) {
    let alias = node.spec.alias.as_str();
    if let Some(path) = dir_setting(node, "TDEKeyDir").or_else(|| dir_setting(node, "TDEKeyPath")) {
        parts.push(BackupSource::new(
            alias,
            "tdeKeys",
            Must,
            IfExists,
            "keys of encrypted tables",
            &path,
        ));
    }
    parts.extend(start_scripts(node));
}

fn start_scripts(node: &NodeSource) -> [BackupSource; 3] {
    let settings =
        [("startup", "startup.dos"), ("postStart", "postStart.dos"), ("init", "dolphindb.dos")];
    settings.map(|(key, default)| {
        // A relative script may also be in the work directory or next to the executable, which are
        // parts of the installation.
        let script = dir_setting(node, key).unwrap_or_else(|| node.home.join(default));
        BackupSource::new(
            node.spec.alias.as_str(),
            key,
            Should,
            IfExists,
            "script run at start",
            &script,
        )
    })
}

/// Directories that the configuration names for data and state, with their settings.
fn configured_dirs(node: &NodeSource) -> impl Iterator<Item = (&str, PathBuf)> {
    let keys = node.config.keys().map(String::as_str);
    let dir_keys = keys.filter(|key| {
        !NO_STATE.contains(key) && (key.ends_with("Dir") || key.ends_with("FilePath"))
    });
    dir_keys
        .flat_map(|key| dir_list_setting(node, key).into_iter().map(move |folder| (key, folder)))
}

/// Directories of a node that need no backup.
fn transient_dirs(node: &NodeSource) -> impl Iterator<Item = PathBuf> {
    let resolve = |(key, default): &(&str, &str)| {
        dir_setting(node, key).unwrap_or_else(|| node.home.join(default))
    };
    PASSING.iter().map(resolve).chain(cold_volumes(node))
}

/// Where a data node's chunks are stored; at least one.
pub(crate) fn volumes(node: &NodeSource) -> Vec<PathBuf> {
    let dirs = dir_list_setting(node, "volumes");
    if dirs.is_empty() { vec![node.home.join("storage")] } else { dirs }
}

/// Local directories for cold user data.
fn cold_volumes(node: &NodeSource) -> Vec<PathBuf> {
    let value = setting(node, "coldVolumes").unwrap_or_default();
    let folders = value.split(',').filter_map(|volume| volume.trim().strip_prefix("file:"));
    folders.map(|folder| Path::new("/").join(folder.trim_start_matches('/'))).collect()
}

/// The value of a setting for this node.
fn setting(node: &NodeSource, key: &str) -> Option<String> {
    let value = node.config.get(key).map(|v| v.trim()).filter(|v| !v.is_empty())?;
    Some(expand_alias(value, node.spec.alias.as_str()))
}

/// The directory that a key names; a relative one is relative to the node's home.
fn dir_setting(node: &NodeSource, key: &str) -> Option<PathBuf> {
    Some(node.home.join(setting(node, key)?))
}

/// The comma-separated directories that a key names.
fn dir_list_setting(node: &NodeSource, key: &str) -> Vec<PathBuf> {
    let value = setting(node, key).unwrap_or_default();
    let folders = value.split(',').map(str::trim).filter(|folder| !folder.is_empty());
    folders.map(|folder| node.home.join(folder)).collect()
}

// What belongs in a backup: pure, from each node's own running configuration. `nodes` says where a
// node stores its state; here that is combined with the software.

/// Suffixes of the files that capture a node's output, from the vendor's start scripts and from
/// `nohup` itself.
const OUTPUT: [&str; 2] = [".nohup", "nohup.out"];

/// The suffix of logs.
const LOG: &str = ".log";

/// The part that is moved away while nothing may be started.
const EXECUTABLE: &str = "executable";

/// A node and where it stores its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSource {
    pub spec: NodeSpec,
    /// The result of `getHomeDir()`: `…/data` for a controller or DolphinDB agent,
    /// `…/data/<alias>` for the others.
    pub home: PathBuf,
    /// Configuration as the running node gave it, or `cluster.cfg` for one that is down.
    pub config: BTreeMap<String, String>,
}

/// The installation itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallationSource {
    /// The directory with the executable.
    pub server_dir: PathBuf,
    /// The executable's name.
    pub executable: String,
    /// `clusterDemo`.
    pub work_dir: PathBuf,
    /// Directories inside the installation that are not software: packages, backups.
    pub apart: Vec<PathBuf>,
    pub unit_files: Vec<PathBuf>,
}

/// How much of a path belongs to a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// All of it.
    Whole,
    /// Only the files directly in it, except nodes' output: a start script writes there even while
    /// the interlock keeps it from starting anything, as after a power loss. Core dumps are
    /// excluded too.
    FilesOnly,
    /// All of it but these paths, relative and encoded.
    Without(Vec<String>),
}

/// Returns whether a path below a backup part is excluded.
pub type Exclusions = Box<dyn Fn(&Path) -> bool + Send + Sync>;

/// The source of one part of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSource {
    /// Its name in the backup, unique: `HActl43-raft`.
    pub id: String,
    /// The node it belongs to, empty for the installation itself.
    pub node: String,
    /// How much it matters.
    pub class: BackupClass,
    /// It must exist: a node that has run cannot be without it.
    pub required: bool,
    /// A human-readable description.
    pub what: String,
    /// The source path, encoded.
    path: String,
    /// How much of the path is included.
    pub scope: Scope,
}

/// Whether a backup fails without a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Required,
    IfExists,
}

impl BackupSource {
    pub(crate) fn new(
        node: &str,
        id: &str,
        class: BackupClass,
        presence: Presence,
        description: &str,
        path: &Path,
    ) -> Self {
        let id = if node.is_empty() { id.to_owned() } else { format!("{node}-{id}") };
        Self {
            id,
            node: node.to_owned(),
            class,
            required: presence == Required,
            what: description.to_owned(),
            path: encode_path(path),
            scope: Scope::Whole,
        }
    }

    /// Whether the id is a single path component, which cannot escape its directory: it comes from
    /// a manifest, and parts are restored to it.
    pub fn has_plain_id(&self) -> bool {
        let mut components = Path::new(&self.id).components();
        let first = components.next();
        matches!(first, Some(Component::Normal(name)) if name == self.id.as_str())
    }

    /// The source path.
    pub fn path(&self) -> PathBuf {
        decode_path(&self.path).unwrap_or_default()
    }

    /// Returns the filter for excluded paths under this part.
    pub fn exclusions(&self) -> Exclusions {
        let path = self.path();
        let is_software = !self.is_metadata();
        // In a node's state directory, a file named like a log may be one that the node needs.
        let is_log = move |relative: &Path| {
            let is_output = OUTPUT.iter().any(|suffix| has_log_suffix(relative, suffix));
            is_output || (is_software && has_log_suffix(relative, LOG))
        };

        match &self.scope {
            Scope::Whole => Box::new(|_| false),
            // Excluding a subdirectory is enough: the caller does not descend into it.
            Scope::FilesOnly => Box::new(move |relative| {
                let file = path.join(relative);
                is_log(relative) || is_core_dump(&file) || file.is_directory()
            }),
            Scope::Without(exclusions) => {
                let exclusions: Vec<PathBuf> =
                    exclusions.iter().filter_map(|path| decode_path(path)).collect();
                Box::new(move |relative| {
                    let name = relative.as_os_str().as_encoded_bytes();
                    // Some sites start nodes in the executable's directory.
                    let is_beside_executable = is_software && relative.components().count() == 1;
                    name.starts_with(OWN_PREFIX.as_bytes())
                        || exclusions.iter().any(|path| path == relative)
                        || (is_software && is_log(relative))
                        || (is_beside_executable && is_core_dump(&path.join(relative)))
                })
            }
        }
    }

    /// Excludes user data from a state directory that contains it: a site may use one directory for
    /// everything.
    fn exclude_user_data(&mut self, volumes: &[PathBuf]) {
        let path = self.path();
        let exclusion_for = |volume: &PathBuf| {
            let volume = volume.strip_prefix(&path).ok()?;
            let is_whole_part = volume.as_os_str().is_empty();
            Some(encode_path(if is_whole_part { Path::new(CHUNKS) } else { volume }))
        };
        let exclusions: Vec<String> = volumes.iter().filter_map(exclusion_for).collect();
        if self.scope == Scope::Whole && !exclusions.is_empty() {
            self.scope = Scope::Without(exclusions);
        }
    }

    /// Excludes the given directories that are inside this part, comparing canonical paths.
    fn exclude_dirs(&mut self, folders: &[PathBuf]) {
        let Ok(real_path) = self.path().realpath() else { return };
        if let Scope::Without(exclusions) = &mut self.scope {
            let relative_paths =
                folders.iter().filter_map(|folder| folder.strip_prefix(&real_path).ok());
            exclusions
                .extend(relative_paths.filter(|it| !it.as_os_str().is_empty()).map(encode_path));
            exclusions.sort();
            exclusions.dedup();
        }
    }

    /// Whether a directory is included in this part.
    fn covers(&self, folder: &Path) -> bool {
        let path = self.path();
        let Ok(relative) = folder.strip_prefix(&path) else { return false };
        match &self.scope {
            Scope::Whole => true,
            Scope::FilesOnly => false,
            Scope::Without(exclusions) => {
                let mut exclusions = exclusions.iter().filter_map(|it| decode_path(it));
                !exclusions.any(|it| relative.starts_with(it))
            }
        }
    }

    /// Whether this part fully contains another that is no more important. Each comes with its
    /// path.
    fn subsumes(&self, path: &Path, other: &Self, other_path: &Path) -> bool {
        self.scope == Scope::Whole
            && self.class <= other.class
            && self.node == other.node
            && other_path.starts_with(path)
            && path != other_path
    }

    /// Resolves the part's path if it is a symlink: links are copied as links, but the target is
    /// what matters.
    fn resolve_symlink(mut self) -> Self {
        let path = self.path();
        if self.id != EXECUTABLE
            && path.lstat().is_ok_and(|metadata| metadata.is_symlink())
            && let Ok(target) = path.realpath()
        {
            self.path = encode_path(&target);
        }
        self
    }

    /// The node or the installation, for messages.
    pub fn owner(&self) -> String {
        if self.node.is_empty() { "the installation".to_owned() } else { self.node.clone() }
    }

    /// Whether this is a directory unknown to Grayfin: it may be anybody's, and of any size.
    pub fn is_stray(&self) -> bool {
        let id = self.id.strip_prefix(&self.node).unwrap_or(&self.id);
        id.trim_start_matches('-').starts_with(strays::ID_PREFIX)
    }

    /// Whether this is a node's state, which the new version may change, and not software.
    pub fn is_metadata(&self) -> bool {
        !self.node.is_empty()
    }
}

/// Whether a file's name has this suffix, or had it before rotation: `n1.log`, `n1.log.1`,
/// `n1.log-20250101.gz`.
fn has_log_suffix(file: &Path, suffix: &str) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let is_number = |c: char| c.is_ascii_digit() || ['.', '-', '_'].contains(&c);
    name.rsplit_once(suffix)
        .is_some_and(|(_, rest)| rest.trim_end_matches(".gz").chars().all(is_number))
}

/// Whether a file is a core dump: as large as the process's memory, and in its working directory.
/// Sites choose the name, but it contains `core`.
fn is_core_dump(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().as_encoded_bytes();
    let mut head = [0_u8; 18];
    name.windows(4).any(|part| part == b"core")
        && open_file(file).is_ok_and(|mut file| file.read_exact(&mut head).is_ok())
        // The last field is `e_type` (4 is `ET_CORE`), in either byte order.
        && matches!(head, [0x7f, b'E', b'L', b'F', .., 4, 0] | [0x7f, b'E', b'L', b'F', .., 0, 4])
}

/// Selects the parts of this host's backup. Parts that do not exist are skipped when it is taken,
/// unless they are required.
pub fn select_parts(installation: &InstallationSource, nodes: &[NodeSource]) -> Vec<BackupSource> {
    let mut parts = Vec::new();
    for node in nodes {
        add_node_parts(node, &mut parts);
        if node.spec.role == NodeRole::Controller {
            // A controller may write large metadata to its working directory, whatever its home is.
            let alias = node.spec.alias.as_str();
            let folder = dfs_meta_dir(installation);
            let description = "checkpoint of DFS metadata";
            parts.push(BackupSource::new(
                alias,
                "dfsMeta-checkpoint",
                Must,
                IfExists,
                description,
                &folder,
            ));
        }
    }

    let volumes: Vec<PathBuf> = nodes.iter().flat_map(volumes).collect();
    for part in &mut parts {
        part.exclude_user_data(&volumes);
    }
    add_software_parts(installation, nodes, &mut parts);

    deduplicate_parts(parts)
}

/// Merges parts with the same path and scope. Then drops each part that another one subsumes,
/// unless it is required.
fn deduplicate_parts(parts: Vec<BackupSource>) -> Vec<BackupSource> {
    // Nodes may share a directory (keys of controller and agent, several volumes on one path).
    let mut unique_parts: Vec<BackupSource> = Vec::new();
    for part in parts {
        match unique_parts.iter_mut().find(|p| p.path == part.path && p.scope == part.scope) {
            Some(existing) => {
                existing.class = existing.class.min(part.class);
                existing.required |= part.required;
            }
            None => unique_parts.push(part),
        }
    }

    let paths: Vec<PathBuf> = unique_parts.iter().map(BackupSource::path).collect();
    let parts_with_paths = || unique_parts.iter().zip(&paths);
    let is_subsumed = |part: &BackupSource, path: &Path| {
        !part.required
            && parts_with_paths().any(|(outer, outer_path)| outer.subsumes(outer_path, part, path))
    };
    parts_with_paths()
        .filter(|(part, path)| !is_subsumed(part, path))
        .map(|(part, _)| part.clone())
        .collect()
}

/// Selects the parts as they are on this host's disks: symlinks to directories are followed, and
/// directories that may hold state but belong to no part are added. Those are never copied. Blocks
/// for a few dozen path lookups.
pub fn find_parts(installation: &InstallationSource, nodes: &[NodeSource]) -> Vec<BackupSource> {
    let mut parts: Vec<BackupSource> =
        select_parts(installation, nodes).into_iter().map(BackupSource::resolve_symlink).collect();

    // Keep the nodes' directories out of the software parts, even if symlinks lead to them.
    let node_dirs = nodes.iter().flat_map(|node| {
        let configured = configured_dirs(node).map(|(_, folder)| folder);
        volumes(node).into_iter().chain([node.home.clone()]).chain(configured)
    });
    let node_dirs: Vec<PathBuf> = node_dirs.filter_map(|folder| folder.realpath().ok()).collect();
    for part in parts.iter_mut().filter(|part| !part.is_metadata()) {
        part.exclude_dirs(&node_dirs);
    }

    parts.extend(strays::find_strays(installation, nodes, &parts));
    parts
}

/// Where a controller may store metadata in its working directory.
fn dfs_meta_dir(installation: &InstallationSource) -> PathBuf {
    installation.work_dir.join("dfsMeta")
}

/// Adds the parts that belong to no node: configuration, scripts, units and the software itself.
fn add_software_parts(
    installation: &InstallationSource,
    nodes: &[NodeSource],
    parts: &mut Vec<BackupSource>,
) {
    let server = &installation.server_dir;
    let config = installation.work_dir.join("config");
    parts.push(BackupSource::new("", "config", Must, Required, "configuration files", &config));

    let mut scripts = BackupSource::new(
        "",
        "scripts",
        Should,
        IfExists,
        "scripts of the work directory",
        &installation.work_dir,
    );
    scripts.scope = Scope::FilesOnly;
    parts.push(scripts);

    for (index, file) in installation.unit_files.iter().enumerate() {
        parts.push(BackupSource::new(
            "",
            &format!("unit{index}"),
            Should,
            IfExists,
            "systemd unit",
            file,
        ));
    }

    let executable = server.join(&installation.executable);
    parts.push(BackupSource::new("", EXECUTABLE, Must, Required, "the executable", &executable));

    let mut part =
        BackupSource::new("", "software", Must, Required, "software, licence, plugins", server);
    part.scope = Scope::Without(software_exclusions(installation, nodes, executable));
    parts.push(part);
}

/// The paths that the part `software` leaves out: encoded, and relative to the server directory.
fn software_exclusions(
    installation: &InstallationSource,
    nodes: &[NodeSource],
    executable: PathBuf,
) -> Vec<String> {
    let server = &installation.server_dir;
    let mut excluded_paths =
        vec![installation.work_dir.clone(), dfs_meta_dir(installation), executable];
    excluded_paths.extend(installation.apart.iter().cloned());
    for node in nodes {
        excluded_paths.push(node.home.clone());
        excluded_paths.extend(volumes(node));
        excluded_paths.extend(cold_volumes(node));
        excluded_paths.extend(configured_dirs(node).map(|(_, folder)| folder));
    }

    let mut exclusions: Vec<String> = excluded_paths
        .iter()
        .filter_map(|path| path.strip_prefix(server).ok())
        .filter(|relative| !relative.as_os_str().is_empty())
        .map(encode_path)
        .collect();
    exclusions.sort();
    exclusions.dedup();
    exclusions
}
