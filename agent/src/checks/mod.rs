//! Whether running nodes could be restarted (S14).
//!
//! A process that has run for a year shows nothing of what its next start needs: its files may have
//! another owner by now, a directory may have been replaced under it, its start script may have
//! been edited. All of that is checked before a node is stopped: at each full probe, and again by
//! the guard. Each finding is a [`Problem`] with a remedy; nothing here changes anything. A merely
//! informational finding is a note and blocks nothing.

pub(crate) mod account;
mod files;
pub(crate) mod network;
pub(crate) mod pending_settings;
pub(crate) mod preloads;
mod script_failures;
pub mod start_command;
mod stop_command;
pub(crate) mod stop_script;
mod units;

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use grayfin_types::{
    Code,
    host::{NodeSpec, Problem, ProcessIdentity},
    ids::NodeRole,
    plan::UpgradeMode,
};

use crate::{
    config::Installation,
    files::{PathExt, display_path},
    host::{
        RunningNode, started_ms,
        state_dirs::{BackupSource, NodeSource},
    },
    process::{self, installation::HELD},
};

pub use account::LoginSwitch;
pub(crate) use stop_command::skipped_stop_commands;

/// Shells, which take a script's name as their argument.
const SHELLS: [&str; 5] = ["sh", "bash", "dash", "ksh", "zsh"];

/// Explains why a command cannot run, judging by its files: the executable, and the script passed
/// to a shell. `path` is its `PATH`.
pub(crate) fn why_not_runnable(command: &[String], folder: &Path, path: &str) -> Option<String> {
    let (program, arguments) = command.split_first()?;
    let is_in_path =
        |name: &str| path.split(':').any(|dir| folder.join(dir).join(name).is_regular_file());
    if !program.contains('/') && !is_in_path(program) {
        return Some(format!("is not there: `{program}` is in no directory of {path}"));
    }
    if program.contains('/') {
        let path = folder.join(program);
        match path.stat() {
            Ok(metadata) if metadata.is_file() && metadata.mode() & 0o111 != 0 => {}
            Ok(metadata) if metadata.is_file() => {
                return Some(format!("may not be run: `chmod +x {}`", path.display()));
            }
            Ok(_) | Err(_) => return Some(format!("is not there: {}", display_path(&path))),
        }
    }

    let is_shell = SHELLS.contains(&program.rsplit('/').next().unwrap_or_default());
    let script = arguments.first().filter(|it| is_shell && !it.starts_with('-'))?;
    let file = folder.join(script);
    // A shell searches for a bare name in its working directory first, and then in `PATH`.
    let exists = file.stat().is_ok() || (!script.contains('/') && is_in_path(script));
    (!exists).then(|| format!("is not there: {}", display_path(&file)))
}

/// Certain and possible reasons why nodes would not start again.
#[derive(Debug, Default)]
pub struct StartFindings {
    /// These block a stop.
    pub sure: Vec<Problem>,
    /// These are only warnings.
    pub perhaps: Vec<Problem>,
}

/// Finds what would keep running nodes from restarting, or from being the same nodes afterwards.
/// `checks` has the results of the name lookups and login checks. Blocks while it walks the nodes'
/// state directories.
pub fn find_blockers(
    installation: &Installation,
    parts: &[BackupSource],
    nodes: &[RunningNode],
    checks: &StartChecks,
) -> StartFindings {
    let mut blockers = Vec::new();
    let mut warnings = Vec::new();
    if !nodes.is_empty() {
        // Do not report the executable as missing while the interlock has moved it aside: nobody
        // should put it back by hand. The guard has its own check for this state.
        let held_path = installation.server_dir.join(HELD).join(&installation.executable);
        let is_held = |part: &&BackupSource| part.id == "executable" && held_path.entry_exists();
        let expected = Vec::from_iter(parts.iter().filter(|it| !is_held(it)).cloned());
        blockers.extend(files::check_required_parts(&expected));
    }
    blockers.extend(account::check_root_scripts(installation, nodes));
    blockers.extend(stop_script::check_stop_script(installation, nodes));
    blockers.extend(check_hooks(installation));

    let listeners = network::all_listeners(nodes);
    blockers.extend(network::check_peer_names(checks));
    for node in nodes {
        let node_blockers =
            find_node_blockers(installation, node, parts, nodes, &listeners, checks);
        let mut file_findings = files::inspect_open_files(installation, node, parts);
        // Everything looks missing for a process that has ended meanwhile, as in a crash loop.
        if process::has_exited(&node.process) {
            continue;
        }

        blockers.extend(node_blockers);
        let is_reported =
            |problem: &Problem| blockers.iter().any(|other| other.subject == problem.subject);
        file_findings.sure.retain(|problem| !is_reported(problem));
        blockers.extend(file_findings.sure);
        warnings.extend(file_findings.perhaps);
    }

    StartFindings { sure: sort_and_dedup(blockers), perhaps: sort_and_dedup(warnings) }
}

/// Finds what would keep one of `nodes` from restarting, apart from files that it cannot reopen.
fn find_node_blockers(
    installation: &Installation,
    node: &RunningNode,
    parts: &[BackupSource],
    nodes: &[RunningNode],
    listeners: &[network::Listener],
    checks: &StartChecks,
) -> Vec<Problem> {
    let mut blockers = files::check_replaced_dirs(node, parts);
    blockers.extend(files::check_permissions(installation, node, parts));
    blockers.extend(files::check_disk_space(node, parts));
    blockers.extend(start_command::check_start_command(installation, node));
    blockers.extend(start_command::check_loader(node));
    blockers.extend(start_command::check_libraries(node));
    blockers.extend(network::check_port(node, listeners));
    blockers.extend(start_command::check_file_limit(node, nodes));
    blockers.extend(network::check_address(node, listeners, checks));
    blockers.extend(account::check_login(installation, node, checks));
    blockers.extend(units::check_main_process(node, nodes));
    blockers.extend(units::check_undo_command(installation, node, nodes));
    blockers
}

/// Whether a later step would refuse for the same reason, with nodes down by then. An operator
/// cannot override such a problem.
pub(crate) fn is_hard_blocker(problem: &Problem, mode: UpgradeMode) -> bool {
    let is_unused_script =
        mode != UpgradeMode::Script && problem.subject == account::UPGRADE_SCRIPT;
    problem.code == Code::StopScriptTooWide || problem.code == Code::RootScript && !is_unused_script
}

/// Returns non-blocking findings about restarting the running nodes.
pub fn find_warnings(
    installation: &Installation,
    parts: &[BackupSource],
    nodes: &[RunningNode],
) -> Vec<Problem> {
    let mut warnings = check_homes(nodes);
    for node in nodes {
        warnings.extend(files::check_mounts(node, parts));
        warnings.extend(start_command::check_settings(installation, node));
        warnings.extend(start_command::check_search_path(installation, node));
        warnings.extend(start_command::check_startup_log(installation, node));
    }
    warnings.extend(network::check_ephemeral_ports(nodes));
    sort_and_dedup(warnings)
}

/// Finds site hooks that cannot run. Nothing is stopped without `before_stop`, and no other host
/// follows without `after_join`.
fn check_hooks(installation: &Installation) -> impl Iterator<Item = Problem> {
    installation.hooks.configured().filter_map(|(name, command)| {
        let why = why_not_runnable(command, &installation.work_dir, &installation.path)?;
        let detail = format!("the hook `{name}` {why}");
        Some(Problem { code: Code::HookFailed, subject: name.to_owned(), detail })
    })
}

fn sort_and_dedup(mut problems: Vec<Problem>) -> Vec<Problem> {
    problems.sort_by(|a, b| (&a.subject, &a.detail).cmp(&(&b.subject, &b.detail)));
    problems.dedup();
    problems
}

fn restart_problem(subject: &Path, detail: String) -> Problem {
    Problem { code: Code::MayNotRestart, subject: subject.display().to_string(), detail }
}

/// The precision of a process's start time: the kernel reports its boot time in whole seconds, and
/// start times relative to it.
const START_KNOWN_MS: i64 = 2_000;

/// Whether a file was modified after a process started; `None` if either time is unknown.
pub(crate) fn changed_since(file: &Path, process: &ProcessIdentity) -> Option<bool> {
    let metadata = fs::metadata(file).ok().filter(fs::Metadata::is_file)?;
    let modified_ms =
        metadata.mtime().saturating_mul(1_000).saturating_add(metadata.mtime_nsec() / 1_000_000);
    Some(modified_ms > started_ms(process)?.saturating_add(START_KNOWN_MS))
}

/// Finds running nodes that nothing could restart, because this host has no DolphinDB agent.
/// `local_specs` are all nodes of this host.
pub fn check_agent_present(local_specs: &[NodeSpec], nodes: &[RunningNode]) -> Vec<Problem> {
    if local_specs.iter().any(|spec| spec.role == NodeRole::DdbAgent) {
        return Vec::new();
    }
    agent_managed_nodes(nodes).map(no_agent_problem).collect()
}

/// Finds running nodes that their DolphinDB agent may start with another home. By the manual, a
/// node's home is `<home of the agent>/<alias>` by default. That leaves open what else a site can
/// configure, so this blocks nothing.
fn check_homes(nodes: &[RunningNode]) -> Vec<Problem> {
    let is_agent = |node: &&RunningNode| node.source.spec.role == NodeRole::DdbAgent;
    let Some(agent) = nodes.iter().find(is_agent).filter(|agent| has_home_option(agent)) else {
        return Vec::new();
    };

    let problems = agent_managed_nodes(nodes).filter_map(|node| {
        let next_home = differing_home(&node.source, &agent.source.home)?;
        let detail = format!(
            "`{}` has its home here, and its DolphinDB agent may start it in `{}`, with other \
             data or none. If somebody started it by hand, make that a link to this directory, or \
             name the node's systemd unit under `[installation.units]` in agent.toml",
            node.alias(),
            next_home.display()
        );
        let subject = node.source.home.display().to_string();
        Some(Problem { code: Code::SettingsSaved, subject, detail })
    });
    problems.collect()
}

fn agent_managed_nodes(nodes: &[RunningNode]) -> impl Iterator<Item = &RunningNode> {
    nodes.iter().filter(|node| match node.source.spec.role {
        NodeRole::DataNode | NodeRole::ComputeNode => node.unit.is_none(),
        NodeRole::Controller | NodeRole::DdbAgent => false,
    })
}

fn no_agent_problem(node: &RunningNode) -> Problem {
    let detail = "it runs, and this host has no DolphinDB agent that could start it again: \
                  configure one, or name the node's systemd unit under `[installation.units]` in \
                  agent.toml";
    restart_problem(Path::new(node.alias()), detail.to_owned())
}

/// Without `-home`, the agent's home is only assumed.
fn has_home_option(agent: &RunningNode) -> bool {
    process::arguments(agent.process.pid)
        .is_ok_and(|arguments| arguments.iter().any(|word| word == "-home"))
}

/// Returns the home directory that a node would get instead of its own; `None` if it is the same or
/// cannot be determined.
fn differing_home(node: &NodeSource, agent_home: &Path) -> Option<PathBuf> {
    let default_home = agent_home.join(node.spec.alias.as_str());
    let current = fs::metadata(&node.home).ok()?;
    let is_different = match fs::metadata(&default_home) {
        Ok(metadata) => (metadata.dev(), metadata.ino()) != (current.dev(), current.ino()),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    is_different.then_some(default_home)
}

// The resolver and `su` are queried again before a node is stopped: their answers may have changed
// since the node started.

/// The result of resolving a host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolvedName {
    /// It resolves to these addresses.
    Here(Vec<IpAddr>),
    /// It does not resolve, for this reason.
    Nowhere(String),
    /// The lookup timed out.
    Unknown,
}

/// The name lookups and login checks that a restart depends on, with their results.
#[derive(Debug, Clone, Default)]
pub struct StartChecks {
    /// The resolution of each host name in the nodes' configuration.
    pub names: BTreeMap<String, ResolvedName>,
    /// Controllers on other hosts that have such names.
    pub others: Vec<NodeSpec>,
    /// The result of `su` for each account that nodes are started as; an error is its reason for
    /// refusing.
    pub logins: BTreeMap<LoginSwitch, Result<(), String>>,
}

/// Returns the host names to resolve for these nodes, and the controllers on other hosts that are
/// configured by name.
pub fn names_to_resolve(specs: &[NodeSpec], nodes: &[RunningNode]) -> (Vec<String>, Vec<NodeSpec>) {
    let has_host_name = |spec: &&NodeSpec| spec.address.parse::<IpAddr>().is_err();
    let is_local = |spec: &NodeSpec| nodes.iter().any(|node| node.source.spec.alias == spec.alias);
    let peers = specs.iter().filter(has_host_name);
    let peers = peers.filter(|spec| spec.role == NodeRole::Controller && !is_local(spec));
    let peers: Vec<NodeSpec> = peers.cloned().collect();

    let local_specs = nodes.iter().map(|node| &node.source.spec).filter(has_host_name);
    let mut names: Vec<String> =
        local_specs.chain(&peers).map(|spec| spec.address.clone()).collect();
    names.sort();
    names.dedup();
    (names, peers)
}

/// Returns the accounts that nodes are started as by root's `su`.
pub fn login_switches(installation: &Installation, nodes: &[RunningNode]) -> Vec<LoginSwitch> {
    let mut switches: Vec<LoginSwitch> =
        nodes.iter().flat_map(|node| account::root_switches(installation, node)).collect();
    switches.sort();
    switches.dedup();
    switches
}

#[cfg(test)]
mod tests;
