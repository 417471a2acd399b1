//! What belongs into a backup: pure, from each node's own running configuration. `nodes` says
//! where a node keeps its state; here it is put together with the software.

use std::{
    collections::BTreeMap,
    io::Read,
    path::{Component, Path, PathBuf},
};

use grayfin_types::facts::{
    BackupClass::{self, Must, Should},
    NodeRole, NodeSpec,
};
use serde::{Deserialize, Serialize};

use super::{nodes, strays};
use crate::{
    files::{LookAt, decode_path, encode_path, open_file},
    process::installation::OWN_PREFIX,
};

/// How files are called that take a node's output, by the vendor's start scripts and by `nohup` itself.
const OUTPUT: [&str; 2] = [".nohup", "nohup.out"];

/// The ending of logs.
const LOG: &str = ".log";

/// The part that is elsewhere while nothing may be started.
const EXECUTABLE: &str = "executable";

/// Folder in the installation where the executable is while nothing may be started.
pub const HELD: &str = ".grayfin-held";

/// A node and where it keeps its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSource {
    /// The node.
    pub spec: NodeSpec,
    /// What `getHomeDir()` says: `…/data` for a controller or DolphinDB agent, `…/data/<alias>` for
    /// the others.
    pub home: PathBuf,
    /// Configuration as the running node gave it, or `cluster.cfg` for one that is down.
    pub config: BTreeMap<String, String>,
}

/// The installation itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstallationSource {
    /// The folder with the executable.
    pub server_dir: PathBuf,
    /// The executable's name.
    pub executable: String,
    /// `clusterDemo`.
    pub work_dir: PathBuf,
    /// Folders inside the installation that are not software: packages, backups.
    pub apart: Vec<PathBuf>,
    /// Unit files.
    pub unit_files: Vec<PathBuf>,
}

/// How much of a path belongs to a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// All of it.
    Whole,
    /// The files directly in it, but for nodes' output: a start script writes there even while the
    /// interlock keeps it from starting anything, as after a power loss. Dumps of nodes that died stay out, too.
    FilesOnly,
    /// All of it but these paths, relative and encoded.
    Without(Vec<String>),
}

/// Tells of each path below a part whether it is left out.
pub type LeftOut = Box<dyn Fn(&Path) -> bool + Send + Sync>;

/// One part of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its name in the backup, unique: `HActl43-raft`.
    pub id: String,
    /// The node it belongs to, empty for the installation itself.
    pub node: String,
    /// How much it matters.
    pub class: BackupClass,
    /// It must exist: a node that has run cannot be without it.
    pub required: bool,
    /// What it is, for people.
    pub what: String,
    /// Where it belongs, encoded.
    path: String,
    /// What belongs to it.
    pub scope: Scope,
}

impl Part {
    pub(super) fn new(
        node: &str,
        id: &str,
        class: BackupClass,
        required: bool,
        what: &str,
        path: &Path,
    ) -> Self {
        let id = if node.is_empty() { id.to_owned() } else { format!("{node}-{id}") };
        Self {
            id,
            node: node.to_owned(),
            class,
            required,
            what: what.to_owned(),
            path: encode_path(path),
            scope: Scope::Whole,
        }
    }

    /// Tells whether its id names a folder in the one that holds it, and nothing beyond: it comes from
    /// a manifest, and parts are restored to it.
    pub fn has_plain_id(&self) -> bool {
        let mut components = Path::new(&self.id).components();
        let first = components.next();
        matches!(first, Some(Component::Normal(name)) if name == self.id.as_str())
    }

    /// Where it belongs.
    pub fn path(&self) -> PathBuf {
        decode_path(&self.path).unwrap_or_default()
    }

    /// Returns what tells whether a path below it is left out.
    pub fn left_out(&self) -> LeftOut {
        let (path, is_software) = (self.path(), !self.is_metadata());
        // In a folder of a node's state, what is named like a log may be one that the node needs.
        let is_for_people = move |relative: &Path| {
            let is_output = OUTPUT.iter().any(|ending| is_named(relative, ending));
            is_output || (is_software && is_named(relative, LOG))
        };
        match &self.scope {
            Scope::Whole => Box::new(|_| false),
            // Only the caller sees the disk; names below a folder are skipped with it.
            Scope::FilesOnly => Box::new(move |relative| {
                let file = path.join(relative);
                is_for_people(relative) || is_dump(&file) || file.is_folder()
            }),
            Scope::Without(left_out) => {
                let left_out: Vec<PathBuf> =
                    left_out.iter().filter_map(|path| decode_path(path)).collect();
                Box::new(move |relative| {
                    let name = relative.as_os_str().as_encoded_bytes();
                    // Some sites start nodes beside the executable.
                    let is_beside_it = is_software && relative.components().count() == 1;
                    name.starts_with(OWN_PREFIX.as_bytes())
                        || left_out.iter().any(|path| path == relative)
                        || (is_software && is_for_people(relative))
                        || (is_beside_it && is_dump(&path.join(relative)))
                })
            }
        }
    }

    /// Leaves user data out of a folder of state that they lie in: a site may give one folder for all.
    fn leave_out_data(&mut self, volumes: &[PathBuf]) {
        let path = self.path();
        let below = |volume: &PathBuf| {
            let volume = volume.strip_prefix(&path).ok()?;
            let is_all = volume.as_os_str().is_empty();
            Some(encode_path(if is_all { Path::new(nodes::CHUNKS) } else { volume }))
        };
        let data: Vec<String> = volumes.iter().filter_map(below).collect();
        if self.scope == Scope::Whole && !data.is_empty() {
            self.scope = Scope::Without(data);
        }
    }

    /// Leaves out folders that lie in it, whichever way they were named by.
    fn leave_out(&mut self, folders: &[PathBuf]) {
        let Ok(own) = self.path().real() else { return };
        if let Scope::Without(left_out) = &mut self.scope {
            let inside = folders.iter().filter_map(|folder| folder.strip_prefix(&own).ok());
            left_out.extend(inside.filter(|it| !it.as_os_str().is_empty()).map(encode_path));
            left_out.sort();
            left_out.dedup();
        }
    }

    /// Tells whether a folder belongs to it.
    pub(super) fn covers(&self, folder: &Path) -> bool {
        let path = self.path();
        let Ok(relative) = folder.strip_prefix(&path) else { return false };
        match &self.scope {
            Scope::Whole => true,
            Scope::FilesOnly => false,
            Scope::Without(left_out) => {
                let mut left_out = left_out.iter().filter_map(|it| decode_path(it));
                !left_out.any(|it| relative.starts_with(it))
            }
        }
    }

    /// Tells whether another part lies in it as a whole, and matters no more. Each comes with its path.
    fn holds(&self, own: &Path, other: &Self, its: &Path) -> bool {
        self.scope == Scope::Whole
            && self.class <= other.class
            && self.node == other.node
            && its.starts_with(own)
            && own != its
    }

    /// The same part at its real place, if a link leads there: links are copied as links, and what counts
    /// is what it leads to.
    fn resolved(mut self) -> Self {
        let path = self.path();
        if self.id != EXECUTABLE
            && path.look().is_ok_and(|found| found.is_symlink())
            && let Ok(real) = path.real()
        {
            self.path = encode_path(&real);
        }
        self
    }

    /// The node or the installation, in words.
    pub fn owner(&self) -> String {
        if self.node.is_empty() { "the installation".to_owned() } else { self.node.clone() }
    }

    /// Tells whether Grayfin does not know what it is: it may be anybody's, and of any size.
    pub fn is_stray(&self) -> bool {
        let id = self.id.strip_prefix(&self.node).unwrap_or(&self.id);
        id.trim_start_matches('-').starts_with(strays::STRAY)
    }

    /// Tells whether it is a node's state, which the new version may change, and not software.
    pub fn is_metadata(&self) -> bool {
        !self.node.is_empty()
    }
}

/// Tells whether a file's name ends like this, or did before it was rotated: `n1.log`, `n1.log.1`, `n1.log-20250101.gz`.
fn is_named(file: &Path, ending: &str) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let is_number = |c: char| c.is_ascii_digit() || ['.', '-', '_'].contains(&c);
    name.rsplit_once(ending)
        .is_some_and(|(_, rest)| rest.trim_end_matches(".gz").chars().all(is_number))
}

/// Tells whether a file is the dump of a process that died: as large as its memory was, and in the folder in which it
/// worked. Sites choose the name, but it has `core` in it.
fn is_dump(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().as_encoded_bytes();
    let mut head = [0_u8; 18];
    name.windows(4).any(|part| part == b"core")
        && open_file(file).is_ok_and(|mut file| file.read_exact(&mut head).is_ok())
        // The last number says what kind of file it is, in the order of the machine.
        && matches!(head, [0x7f, b'E', b'L', b'F', .., 4, 0] | [0x7f, b'E', b'L', b'F', .., 0, 4])
}

/// Says what belongs into a backup of this host. Parts that do not exist are left out when it is
/// taken, unless they are required.
pub fn select(installation: &InstallationSource, nodes: &[NodeSource]) -> Vec<Part> {
    let mut parts = Vec::new();
    for node in nodes {
        nodes::add(node, &mut parts);
        if node.spec.role == NodeRole::Controller {
            // A controller may write large metadata where it works, whatever its home is.
            let (alias, folder) = (node.spec.alias.as_str(), dfs_meta(installation));
            let what = "checkpoint of DFS metadata";
            parts.push(Part::new(alias, "dfsMeta-checkpoint", Must, false, what, &folder));
        }
    }
    let volumes: Vec<PathBuf> = nodes.iter().flat_map(nodes::volumes).collect();
    for part in &mut parts {
        part.leave_out_data(&volumes);
    }
    software(installation, nodes, &mut parts);
    // Nodes may share a folder (keys of controller and agent, several volumes on one path).
    let mut unique: Vec<Part> = Vec::new();
    for part in parts {
        match unique.iter_mut().find(|p| p.path == part.path && p.scope == part.scope) {
            Some(known) => {
                known.class = known.class.min(part.class);
                known.required |= part.required;
            }
            None => unique.push(part),
        }
    }
    let paths: Vec<PathBuf> = unique.iter().map(Part::path).collect();
    let all = || unique.iter().zip(&paths);
    let inner = |part: &Part, path: &Path| {
        !part.required && all().any(|(outer, own)| outer.holds(own, part, path))
    };
    all().filter(|(part, path)| !inner(part, path)).map(|(part, _)| part.clone()).collect()
}

/// The same as on this host's disks: links to folders are followed, and folders are added that may
/// hold state and belong to no part. Those are never copied. Blocks for a few dozen look-ups of names.
pub fn find(installation: &InstallationSource, nodes: &[NodeSource]) -> Vec<Part> {
    let mut parts: Vec<Part> =
        select(installation, nodes).into_iter().map(Part::resolved).collect();
    // A node may name its folders by another way than the one to the software.
    let own = nodes.iter().flat_map(|node| {
        let configured = nodes::configured_folders(node).map(|(_, folder)| folder);
        nodes::volumes(node).into_iter().chain([node.home.clone()]).chain(configured)
    });
    let own: Vec<PathBuf> = own.filter_map(|folder| folder.real().ok()).collect();
    for part in parts.iter_mut().filter(|part| !part.is_metadata()) {
        part.leave_out(&own);
    }
    parts.extend(strays::find(installation, nodes, &parts));
    parts
}

/// Where a controller may keep metadata in the folder in which it works.
fn dfs_meta(installation: &InstallationSource) -> PathBuf {
    installation.work_dir.join("dfsMeta")
}

fn software(installation: &InstallationSource, nodes: &[NodeSource], parts: &mut Vec<Part>) {
    let server = &installation.server_dir;
    let config = installation.work_dir.join("config");
    parts.push(Part::new("", "config", Must, true, "configuration files", &config));
    let mut work = Part::new(
        "",
        "scripts",
        Should,
        false,
        "scripts of the work folder",
        &installation.work_dir,
    );
    work.scope = Scope::FilesOnly;
    parts.push(work);
    for (at, file) in installation.unit_files.iter().enumerate() {
        parts.push(Part::new("", &format!("unit{at}"), Should, false, "systemd unit", file));
    }
    let executable = server.join(&installation.executable);
    parts.push(Part::new("", EXECUTABLE, Must, true, "the executable", &executable));
    let mut left_out = vec![installation.work_dir.clone(), dfs_meta(installation), executable];
    left_out.extend(installation.apart.iter().cloned());
    for node in nodes {
        left_out.push(node.home.clone());
        left_out.extend(nodes::volumes(node));
        left_out.extend(nodes::cold_volumes(node));
        left_out.extend(nodes::configured_folders(node).map(|(_, folder)| folder));
    }
    let mut left_out: Vec<String> = left_out
        .iter()
        .filter_map(|path| path.strip_prefix(server).ok())
        .filter(|relative| !relative.as_os_str().is_empty())
        .map(encode_path)
        .collect();
    left_out.sort();
    left_out.dedup();
    let mut part = Part::new("", "software", Must, true, "software, licence, plugins", server);
    part.scope = Scope::Without(left_out);
    parts.push(part);
}
