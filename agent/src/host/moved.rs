//! Finds nodes that run from another directory than the configured one, as after a switched link.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use grayfin_types::{
    Code, NodeAlias,
    host::{NodeSpec, Problem},
};

use crate::{
    config::Installation,
    host::{NodeProcess, ports::listening_ports},
    packages::INIT_SCRIPT,
    process::{self, installation::InstallationProcess},
};

/// Finds those of `absent_nodes` that run from outside the installation, with the directory of
/// each one's executable.
pub(crate) fn find(
    installation: &Installation,
    absent_nodes: &[NodeSpec],
) -> BTreeMap<NodeAlias, PathBuf> {
    let server_dir = installation.server_dir.canonicalize().ok();
    let locate = |pid: u32| {
        let dir = outside_server_dir(pid, installation, server_dir.as_deref())?;
        Some((identify_among(pid, absent_nodes)?, dir))
    };
    process::pids().into_iter().flatten().filter_map(locate).collect()
}

/// The directory of a process's executable, if that is a DolphinDB server outside `server_dir`.
fn outside_server_dir(
    pid: u32,
    installation: &Installation,
    server_dir: Option<&Path>,
) -> Option<PathBuf> {
    let (executable, _) = process::read_link(pid, "exe").ok()?;
    let dir = executable.parent()?;
    let is_server =
        executable.ends_with(&installation.executable) || dir.join(INIT_SCRIPT).is_file();
    let is_in_installation = server_dir.is_some_and(|it| dir.starts_with(it));
    (is_server && !is_in_installation).then(|| dir.to_owned())
}

/// The alias of a process, if it is one of `nodes`.
fn identify_among(pid: u32, nodes: &[NodeSpec]) -> Option<NodeAlias> {
    let identity = process::identify(pid).ok()??;
    let arguments = process::arguments(pid).ok()?;
    let node = NodeProcess::from_process(InstallationProcess { identity, arguments });
    // Another cluster on this machine may use the same aliases.
    let is_node = |spec: &NodeSpec| {
        node.is_node(spec)
            && node.site.as_ref().is_none_or(|it| it.address == spec.address)
            && listening_ports(pid).contains(&spec.port)
    };
    if nodes.iter().any(is_node) { node.alias } else { None }
}

/// One problem for each directory from which moved nodes run.
pub(crate) fn problems(
    installation: &Installation,
    moved_nodes: &BTreeMap<NodeAlias, PathBuf>,
) -> Vec<Problem> {
    let problem = |dir: &Path| {
        let nodes =
            moved_nodes.iter().filter(|(_, it)| *it == dir).map(|(alias, _)| alias.as_str());
        let nodes = Vec::from_iter(nodes).join(", ");
        let dir = dir.display();
        let server_dir = installation.server_dir.display();
        let setting = format!("server_dir = \"{dir}\"");
        let detail = format!(
            "`{nodes}` run from here, and not from `{server_dir}`. Write `{setting}` into \
             agent.toml, correct other paths there that name the old directory, and restart the \
             host agent"
        );
        Problem { code: Code::NodesMoved, subject: dir.to_string(), detail }
    };
    BTreeSet::from_iter(moved_nodes.values()).into_iter().map(|dir| problem(dir)).collect()
}
