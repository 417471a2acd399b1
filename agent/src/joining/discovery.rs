//! Discovers this machine's DolphinDB installations from its processes and directories.
//!
//! It reads the running processes, searches for server directories where sites put them, and reads
//! which unit or script starts what. Nothing is changed, and no node is queried. A directory's
//! cluster information comes from its own files, as [`crate::host::config_files`] reads them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs, io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use grayfin_types::{
    NodeAlias,
    host::{NodeSpec, ProcessIdentity},
    ids::NodeRole,
};

use crate::{
    checks::start_command,
    files::{self, volumes::remote_mount_points},
    host::{
        EXECUTABLE, NodeProcess,
        config_files::{ConfigPaths, DdbConfig, is_local_address},
    },
    packages::INIT_SCRIPT,
    process::{
        installation::{InstallationProcess, OWN_PREFIX},
        launch_spec::user_name,
        service_name,
        units::UNITS,
    },
    shell::{self, ShellCommand, Word},
};

/// Where to search. Tests supply a fake machine.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The procfs root.
    pub proc: PathBuf,
    /// The directories with systemd units.
    pub units: Vec<PathBuf>,
    /// The roots to search for server directories.
    pub disk: Vec<PathBuf>,
}

impl Machine {
    /// This machine.
    pub fn local() -> Self {
        Self {
            proc: PathBuf::from("/proc"),
            units: UNITS.map(PathBuf::from).to_vec(),
            disk: default_search_roots(),
        }
    }
}

/// A running node that discovery found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredNode {
    /// Its process.
    pub pid: u32,
    /// Its role, from its command line.
    pub role: Option<NodeRole>,
    /// Its alias, where command line or files say it.
    pub alias: Option<NodeAlias>,
    /// The systemd service that it runs in, whatever that is for; empty for none.
    pub unit: String,
    /// The user id.
    pub uid: u32,
}

/// A DolphinDB installation found on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredInstallation {
    /// The directory with the executable.
    pub server_dir: PathBuf,
    /// The executable's name.
    pub executable: String,
    /// Where scripts are run.
    pub work_dir: PathBuf,
    /// Its running nodes.
    pub running: Vec<DiscoveredNode>,
    /// The account that it belongs to.
    pub owner: String,
    /// The command that starts its controller if neither a unit nor the vendor's script does.
    pub start_controller: Option<Vec<String>>,
    /// The same for its DolphinDB agent.
    pub start_ddb_agent: Option<Vec<String>>,
    /// `controller` and `ddb_agent` with the units that start them.
    pub units: BTreeMap<String, String>,
    /// Every node that its files name.
    pub nodes: Vec<NodeSpec>,
    /// The nodes of this machine.
    pub local_nodes: Vec<NodeSpec>,
    /// The name that the site gave the cluster, if DolphinDB's own files have one.
    pub cluster: Option<String>,
    /// Hints for the operator.
    pub notes: Vec<String>,
}

/// The result of searching this machine for installations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Discovery {
    /// The installations, running ones first.
    pub installations: Vec<DiscoveredInstallation>,
    /// Hints for the operator about the machine as a whole.
    pub notes: Vec<String>,
}

/// Searches a machine. `server_dirs` are server directories that the user specified.
pub fn discover(machine: &Machine, server_dirs: &[PathBuf]) -> Discovery {
    let (processes, mut notes) = scan_processes(&machine.proc);
    let mut by_folder: BTreeMap<PathBuf, Vec<Process>> = BTreeMap::new();
    for process in processes {
        by_folder.entry(process.server_dir.clone()).or_default().push(process);
    }
    for folder in server_dirs.iter().cloned().chain(find_server_dirs(&machine.disk)) {
        let real_path = folder.canonicalize().unwrap_or(folder);
        by_folder.entry(real_path).or_default();
    }

    let units = read_units(&machine.units);
    let installations = by_folder
        .into_iter()
        .map(|(folder, running)| inspect_installation(&folder, &running, &units));
    let mut installations: Vec<DiscoveredInstallation> = installations.collect();
    // List running installations first: the others may be old copies.
    installations.sort_by_key(|it| (it.running.is_empty(), it.server_dir.clone()));

    notes.sort();
    notes.dedup();
    Discovery { installations, notes }
}

/// Describes the installation in `folder` from its processes, configuration files and units.
fn inspect_installation(
    folder: &Path,
    processes: &[Process],
    units: &[Unit],
) -> DiscoveredInstallation {
    let find_by_role = |role| processes.iter().find(|it| it.node.role == Some(role));
    let controller_or_agent =
        find_by_role(NodeRole::Controller).or_else(|| find_by_role(NodeRole::DdbAgent));
    let main_process = controller_or_agent.or_else(|| processes.first());
    let work_dir =
        main_process.map_or_else(|| folder.join("clusterDemo"), |it| it.work_dir.clone());
    let executable = main_process.map_or_else(|| EXECUTABLE.to_owned(), |it| it.executable.clone());

    let config = load_effective_config(&work_dir, processes);
    let nodes = config.all_nodes();
    let is_running =
        |node: &NodeSpec| processes.iter().any(|it| it.node.alias.as_ref() == Some(&node.alias));
    let local_nodes: Vec<NodeSpec> = nodes
        .iter()
        .filter(|node| config.is_local(&nodes, node) || is_running(node))
        .cloned()
        .collect();

    let running: Vec<DiscoveredNode> = processes.iter().map(Process::to_discovered_node).collect();
    let start_units = find_start_units(units, folder, &running);
    let start_command_for = |role, key: &str, script: &str| {
        let script_command = find_start_command(role, script, &work_dir);
        let has_start_method = start_units.contains_key(key) || work_dir.join(script).is_file();
        if script_command.is_some() || has_start_method {
            return script_command;
        }
        // No script or unit starts this node, so derive a command from its running process.
        let process = find_by_role(role)?;
        let program = folder.join(&process.executable);
        start_command::reconstruct_command(&process.arguments, &program, &work_dir)
    };

    let notes = collect_notes(&config, processes);
    let cfg_files = [&config.controller_cfg, &config.cluster_cfg, &config.agent_cfg];
    let cluster = cfg_files.iter().find_map(|cfg| cfg.get("clusterName")).map(str::to_owned);
    DiscoveredInstallation {
        server_dir: folder.to_owned(),
        executable: executable.clone(),
        owner: installation_owner(&running, &folder.join(&executable)),
        start_controller: start_command_for(
            NodeRole::Controller,
            "controller",
            "startController.sh",
        ),
        start_ddb_agent: start_command_for(NodeRole::DdbAgent, "ddb_agent", "startAgent.sh"),
        units: start_units,
        work_dir,
        running,
        nodes,
        local_nodes,
        cluster,
        notes,
    }
}

/// Loads the configuration files, preferring the paths and addresses that the processes show.
fn load_effective_config(work_dir: &Path, processes: &[Process]) -> DdbConfig {
    let mut paths = ConfigPaths::for_work_dir(work_dir);
    processes.iter().for_each(|it| paths.update_from_process(&it.node));
    let mut config = DdbConfig::load(&paths);
    let process_sites =
        processes.iter().filter_map(|it| Some((it.node.role?, it.node.site.clone())));
    config.reconcile_with_processes(&paths, &process_sites.collect(), &is_local_address);
    config
}

/// What the user should know about an installation's files and processes.
fn collect_notes(config: &DdbConfig, processes: &[Process]) -> Vec<String> {
    let mut notes: Vec<String> = config.problems.iter().map(ToString::to_string).collect();
    notes.extend(processes.iter().filter_map(|it| it.note.clone()));
    notes.extend(config.copied.as_ref().map(|foreign_config| {
        format!("{foreign_config}: it is not used. Correct its `localSite`, or remove it")
    }));
    notes
}

/// The account of the processes; where none runs, that of the executable.
fn installation_owner(running: &[DiscoveredNode], executable: &Path) -> String {
    use std::os::unix::fs::MetadataExt;
    let file_owner = || fs::metadata(executable).map(|it| it.uid()).ok();
    let uid = running.first().map(|it| it.uid).or_else(file_owner);
    uid.map(|uid| user_name(uid).unwrap_or_else(|| uid.to_string())).unwrap_or_default()
}

impl DiscoveredInstallation {
    /// The addresses of the other machines that its files name.
    pub fn peer_addresses(&self) -> BTreeSet<&str> {
        let local_addresses: BTreeSet<&str> =
            self.local_nodes.iter().map(|node| node.address.as_str()).collect();
        let addresses = self.nodes.iter().map(|node| node.address.as_str());
        addresses.filter(|address| !local_addresses.contains(address)).collect()
    }

    /// Without a real `cluster.nodes`, a host knows only the controllers and its DolphinDB agent.
    pub fn knows_all_nodes(&self) -> bool {
        let has_role = |role| self.nodes.iter().any(|node| node.role == role);
        has_role(NodeRole::DataNode) || !has_role(NodeRole::DdbAgent)
    }

    /// `host:port:alias` of each controller, which identifies the cluster.
    pub fn controller_sites(&self) -> BTreeSet<String> {
        let controllers = self.nodes.iter().filter(|node| node.role == NodeRole::Controller);
        controllers.map(|node| format!("{}:{}:{}", node.address, node.port, node.alias)).collect()
    }
}

/// The host agent's own unit.
const OWN_UNIT: &str = "grayfin-agent.service";

/// What the kernel appends to the path of an executable that was replaced.
const DELETED: &[u8] = b" (deleted)";

/// A node's process.
#[derive(Debug, Clone)]
struct Process {
    server_dir: PathBuf,
    executable: String,
    work_dir: PathBuf,
    node: NodeProcess,
    /// Its command line.
    arguments: Vec<String>,
    /// The service that it runs in, whatever that is for; empty for none.
    unit: String,
    uid: u32,
    note: Option<String>,
}

impl Process {
    fn to_discovered_node(&self) -> DiscoveredNode {
        DiscoveredNode {
            pid: self.node.identity.pid,
            role: self.node.role,
            alias: self.node.alias.clone(),
            unit: self.unit.clone(),
            uid: self.uid,
        }
    }
}

/// Lists the running nodes, with notes on what could not be inspected.
fn scan_processes(proc: &Path) -> (Vec<Process>, Vec<String>) {
    let mut processes = Vec::new();
    let mut notes = Vec::new();
    let entries = match fs::read_dir(proc) {
        Ok(entries) => entries,
        Err(error) => {
            return (processes, vec![format!("`{}` cannot be read: {error}", proc.display())]);
        }
    };

    let caller = CallerContext {
        namespace: fs::read_link(proc.join("self/ns/mnt")).ok(),
        root: root_inode(&proc.join("self")),
        unit: read_service_unit(&proc.join("self")),
    };
    for entry in entries.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        match read_process(&entry.path(), pid, &caller) {
            Ok(process) => processes.extend(process),
            Err(note) => notes.push(note),
        }
    }

    processes.sort_by_key(|it| it.node.identity.pid);
    (processes, notes)
}

/// The namespace, root and unit of the searching process, to tell them from a node's.
struct CallerContext {
    namespace: Option<PathBuf>,
    root: Option<(u64, u64)>,
    unit: String,
}

/// The service that a process runs in; a user's login session does not count.
fn read_service_unit(proc_dir: &Path) -> String {
    let cgroups = fs::read_to_string(proc_dir.join("cgroup")).unwrap_or_default();
    let service = service_name(&cgroups).filter(|unit| !unit.starts_with("user@"));
    service.unwrap_or_default().to_owned()
}

/// Reads a process; `None` if it is not a node. An error explains why a possible node is skipped.
fn read_process(
    proc_dir: &Path,
    pid: u32,
    caller: &CallerContext,
) -> Result<Option<Process>, String> {
    let arguments = read_cmdline(proc_dir);
    let program_name = arguments.first().map(Path::new).and_then(Path::file_name);
    let has_node_name = program_name.is_some_and(|name| name == EXECUTABLE);
    let (executable, is_replaced) = match read_executable(proc_dir) {
        Ok(executable) => executable,
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied && has_node_name => {
            return Err(format!(
                "process {pid} is a node of another account: run this as root to see it"
            ));
        }
        // A kernel thread, another account's process, or one that has exited.
        Err(_) => return Ok(None),
    };

    if is_in_container(proc_dir, caller) {
        let note =
            format!("process {pid} is a node in a container, which Grayfin does not upgrade");
        return if has_node_name { Err(note) } else { Ok(None) };
    }

    let Some(folder) = executable.parent() else { return Ok(None) };
    let name = executable.file_name().unwrap_or_default();
    if !is_installed_server(folder, name) {
        return Ok(None);
    }

    let work_dir = fs::read_link(proc_dir.join("cwd")).unwrap_or_else(|_| folder.to_owned());
    let identity = ProcessIdentity {
        pid,
        start_ticks: 0,
        executable: executable.display().to_string(),
        executable_deleted: is_replaced,
        working_directory: work_dir.display().to_string(),
    };
    let process = InstallationProcess { identity, arguments: arguments.clone() };
    let mode = process.argument("-mode").map(str::to_owned);
    let node = NodeProcess::from_process(process);

    let unit = read_node_unit(proc_dir, caller);
    if node.role.is_none() {
        let mode = mode
            .map_or_else(|| "without `-mode`".to_owned(), |mode| format!("with `-mode {mode}`"));
        return Err(format!(
            "process {pid} runs {mode}: it does not belong to a cluster, and is left out"
        ));
    }

    let note =
        is_replaced.then(|| format!("process {pid} runs an executable that was replaced since"));
    let server_dir = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
    let executable = name.to_string_lossy().into_owned();
    // If the UID cannot be read, the process has exited meanwhile.
    let Some(uid) = read_uid(proc_dir) else { return Ok(None) };
    Ok(Some(Process { server_dir, executable, work_dir, node, arguments, unit, uid, note }))
}

fn is_in_container(proc_dir: &Path, caller: &CallerContext) -> bool {
    let namespace = fs::read_link(proc_dir.join("ns/mnt")).ok();
    let has_other_namespace =
        caller.namespace.is_some() && namespace.is_some() && namespace != caller.namespace;
    // A service with a private `/tmp` has its own mount namespace too. A container also has a
    // different root directory.
    has_other_namespace && (caller.root.is_none() || root_inode(proc_dir) != caller.root)
}

/// Whether the executable `name` in `folder` is the server of a DolphinDB installation.
fn is_installed_server(folder: &Path, name: &std::ffi::OsStr) -> bool {
    let dir_name = folder.file_name();
    let is_node = name == EXECUTABLE || folder.join(INIT_SCRIPT).is_file();
    // Grayfin's copy of an old version is not an installation.
    let is_saved_copy =
        dir_name.is_some_and(|dir_name| dir_name.as_bytes().starts_with(OWN_PREFIX.as_bytes()));
    is_node && !is_saved_copy
}

/// The systemd unit in which a node runs; empty if it has none.
fn read_node_unit(proc_dir: &Path, caller: &CallerContext) -> String {
    let unit = read_service_unit(proc_dir);
    // A node that a host agent started runs in the host agent's unit, which is not DolphinDB's.
    if unit == OWN_UNIT || unit == caller.unit { String::new() } else { unit }
}

/// Device and inode of a process's root directory.
fn root_inode(proc_dir: &Path) -> Option<(u64, u64)> {
    fs::metadata(proc_dir.join("root")).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn read_executable(proc_dir: &Path) -> io::Result<(PathBuf, bool)> {
    let target = fs::read_link(proc_dir.join("exe"))?;
    let stripped = target.as_os_str().as_bytes().strip_suffix(DELETED);
    Ok(match stripped {
        Some(path) => (PathBuf::from(std::ffi::OsStr::from_bytes(path)), true),
        None => (target, false),
    })
}

fn read_cmdline(proc_dir: &Path) -> Vec<String> {
    let bytes = fs::read(proc_dir.join("cmdline")).unwrap_or_default();
    crate::process::split_nul(&bytes).into_iter().filter(|part| !part.is_empty()).collect()
}

fn read_uid(proc_dir: &Path) -> Option<u32> {
    Some(crate::process::read_status(proc_dir).ok()?.ruid)
}

/// The size limit for a unit or start script.
const SCRIPT_MAX: u64 = 1 << 20;

/// The most scripts read per directory.
const SCRIPTS_MAX: usize = 200;

/// A unit that starts something of DolphinDB's.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Unit {
    name: String,
    text: String,
}

/// Reads the services of a machine that may start a node.
fn read_units(folders: &[PathBuf]) -> Vec<Unit> {
    let mut units: Vec<Unit> = Vec::new();
    for folder in folders {
        for file in files_with_extension(folder, "service") {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let Ok(Some(content)) = files::read_text(&file, SCRIPT_MAX) else { continue };
            let has_exec_start =
                content.text.lines().any(|line| line.trim_start().starts_with("ExecStart="));
            // The first directory wins, as for systemd.
            if has_exec_start && units.iter().all(|unit| unit.name != name) {
                units.push(Unit { name, text: content.text });
            }
        }
    }
    units
}

/// Finds the units that start an installation's controller and DolphinDB agent. The service that a
/// node runs in counts only if it names the node or its directory: otherwise it is `crond.service`,
/// `sshd.service` or another one that an upgrade must never stop.
fn find_start_units(
    units: &[Unit],
    server_dir: &Path,
    running: &[DiscoveredNode],
) -> BTreeMap<String, String> {
    let folder = server_dir.display().to_string();
    let roles = [(NodeRole::Controller, "controller"), (NodeRole::DdbAgent, "ddb_agent")];
    let mut start_units = BTreeMap::new();
    for (role, key) in roles {
        let process = running.iter().find(|it| it.role == Some(role));
        let is_start_unit = |unit: &&Unit| {
            let names_folder = unit.text.contains(&folder);
            let names_node = unit.text.lines().any(|line| is_start_line(line, role));
            match process {
                Some(process) => {
                    is_unit_file_for(&unit.name, &process.unit)
                        && (names_folder || names_node || has_path_into(&unit.text, server_dir))
                }
                None => names_folder && names_node,
            }
        };

        let Some(unit) = units.iter().find(is_start_unit) else { continue };
        let name = process.map_or(&unit.name, |process| &process.unit);
        start_units.insert(key.to_owned(), name.clone());
    }
    start_units
}

/// Whether a file defines a unit. `ddb@.service` also defines `ddb@trade.service`.
fn is_unit_file_for(file: &str, unit: &str) -> bool {
    let template = unit.split_once('@').map(|(name, _)| format!("{name}@.service"));
    file == unit || template.is_some_and(|template| file == template)
}

/// Whether a unit names a path that resolves into a directory through symlinks.
fn has_path_into(text: &str, folder: &Path) -> bool {
    let words = text.split(|c: char| c.is_whitespace() || ['=', ':', ';', '"', '\''].contains(&c));
    // `WorkingDirectory=-/srv` may be missing.
    let mut paths = words.map(|word| word.trim_start_matches('-')).filter(|it| it.starts_with('/'));
    paths.any(|path| {
        Path::new(path).canonicalize().is_ok_and(|real_path| real_path.starts_with(folder))
    })
}

/// Finds the command that starts a controller or a DolphinDB agent, where it is not the vendor's
/// script.
fn find_start_command(role: NodeRole, vendor_script: &str, work_dir: &Path) -> Option<Vec<String>> {
    if work_dir.join(vendor_script).is_file() {
        return None;
    }
    let starts_node = |file: &PathBuf| {
        let content = files::read_text(file, SCRIPT_MAX).ok().flatten().unwrap_or_default();
        shell::parse_script(&content.text)
            .commands
            .iter()
            .any(|command| is_start_command(command, role))
    };
    let script =
        files_with_extension(work_dir, "sh").into_iter().take(SCRIPTS_MAX).find(starts_node)?;
    Some(vec!["bash".to_owned(), script.file_name()?.to_str()?.to_owned()])
}

/// Whether a script's command starts a node of this role. Some only mention it, or search for it.
fn is_start_command(command: &ShellCommand, role: NodeRole) -> bool {
    let text_commands = ["echo", "printf", "grep", "egrep", "logger"];
    let words: Vec<String> = command.words.iter().map(Word::render).collect();
    !command.name().is_some_and(|name| text_commands.contains(&&*name))
        && is_start_line(&words.join(" "), role)
}

/// Whether a line starts a node of this role, and is not a comment.
fn is_start_line(line: &str, role: NodeRole) -> bool {
    let (mode, script) = match role {
        NodeRole::Controller => ("controller", "startController"),
        NodeRole::DdbAgent => ("agent", "startAgent"),
        NodeRole::DataNode | NodeRole::ComputeNode => return false,
    };
    let line = line.trim_start();
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    let has_mode = words.windows(2).any(|pair| pair == ["-mode", mode]);
    !line.starts_with('#') && (has_mode || line.contains(script))
}

fn files_with_extension(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|it| it.path());
    let mut files: Vec<PathBuf> =
        entries.filter(|path| path.extension().is_some_and(|actual| actual == extension)).collect();
    files.sort();
    files
}

/// System directories, in which nobody installs a database.
const SYSTEM: [&str; 16] = [
    "bin",
    "boot",
    "dev",
    "etc",
    "lib",
    "lib32",
    "lib64",
    "libx32",
    "lost+found",
    "proc",
    "run",
    "sbin",
    "snap",
    "sys",
    "tmp",
    "usr",
];

/// Directories in which the database stores its data: they can have millions of entries.
const DATA: [&str; 4] = ["CHUNKS", "storage", "volumes", "node_modules"];

/// `/data/apps/trade/ddb/server` is as deep as sites go.
const DEPTH_MAX: usize = 5;

/// The most directories searched. On a busy disk that takes a few seconds at worst.
const FOLDERS_MAX: usize = 5_000;

/// The directories directly under the root, and `/usr/local`. None of them is accessed yet: a
/// network file system may hang.
fn default_search_roots() -> Vec<PathBuf> {
    let entries = fs::read_dir("/").into_iter().flatten().flatten();
    let is_searchable = |name: &str| !SYSTEM.contains(&name) && !name.starts_with('.');
    let roots =
        entries.filter(|it| it.file_name().to_str().is_some_and(is_searchable)).map(|it| it.path());
    roots.chain([PathBuf::from("/usr/local")]).collect()
}

/// Finds directories with a server's executable.
fn find_server_dirs(roots: &[PathBuf]) -> Vec<PathBuf> {
    let remote_mounts = remote_mount_points();
    let mut queue: VecDeque<(PathBuf, usize)> = roots.iter().cloned().map(|it| (it, 1)).collect();
    let mut server_dirs = Vec::new();
    let mut visited_count = 0;

    while let Some((folder, depth)) = queue.pop_front() {
        visited_count += 1;
        if visited_count > FOLDERS_MAX {
            break;
        }
        if remote_mounts.contains(&folder) {
            continue;
        }

        if folder.join(EXECUTABLE).is_file() && folder.join(INIT_SCRIPT).is_file() {
            server_dirs.push(folder);
            continue;
        }
        if depth < DEPTH_MAX {
            queue.extend(searchable_subdirs(&folder).into_iter().map(|it| (it, depth + 1)));
        }
    }
    server_dirs
}

fn searchable_subdirs(folder: &Path) -> Vec<PathBuf> {
    let is_searchable = |entry: &fs::DirEntry| {
        // Symlinks lead to what is found elsewhere, or into loops.
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let name = entry.file_name();
        let name = name.to_string_lossy();
        is_folder && !name.starts_with('.') && !DATA.contains(&&*name)
    };
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut subdirs: Vec<PathBuf> =
        entries.filter(is_searchable).map(|entry| entry.path()).collect();
    subdirs.sort();
    subdirs
}

#[cfg(test)]
mod tests;
