//! Whether the processes of this host are the nodes that its configuration names.

use std::{path::Path, sync::Arc};

use grayfin_types::{
    Code,
    host::{NodeSpec, Problem},
};

use crate::{
    host::{NodeProcess, moved},
    probe::{LocalFacts, Prober, Topology, run_blocking},
};

impl Prober {
    /// Reports processes that are no configured node, nodes that run from another directory, and a
    /// host without nodes.
    pub(super) fn placement_problems(
        &self,
        local: &LocalFacts,
        topology: &Topology,
    ) -> Vec<Problem> {
        let installation = &self.0.installation;
        let unclaimed = &topology.unclaimed_processes;
        // Without the list every process looks unclaimed, so only the cause is reported.
        let list_error = topology.list_error.as_ref().filter(|_| !unclaimed.is_empty());
        let mut problems: Vec<Problem> = match list_error {
            Some(why) => vec![Problem {
                code: Code::NodeUnclaimed,
                subject: installation.server_dir.display().to_string(),
                detail: why.clone(),
            }],
            None => unclaimed.iter().map(unclaimed_process_problem).collect(),
        };

        problems.extend(moved::problems(installation, &local.moved));
        if topology.local_nodes.is_empty() && local.moved.is_empty() && list_error.is_none() {
            problems.push(no_local_nodes_problem(&installation.server_dir));
        }
        problems
    }

    pub(super) async fn find_moved_nodes(&self, local: &mut LocalFacts, topology: &Topology) {
        let is_absent = |spec: &&NodeSpec| local.processes.for_node(spec).is_none();
        let mut absent = Vec::from_iter(topology.local_nodes.iter().filter(is_absent).cloned());
        if topology.local_nodes.is_empty() {
            // The files that name them have moved too.
            let sites = self.0.lock_cache().seen_sites.clone();
            absent.extend(sites.into_iter().filter_map(|(role, site)| Some(site?.to_spec(role))));
        }
        if !absent.is_empty() {
            let installation = Arc::clone(&self.0.installation);
            local.moved = run_blocking(move || moved::find(&installation, &absent)).await;
        }
    }
}

fn unclaimed_process_problem(process: &NodeProcess) -> Problem {
    Problem {
        code: Code::NodeUnclaimed,
        subject: process.describe(),
        detail: "it runs from this installation, and cluster.nodes does not list it. If it \
                 belongs to the cluster, `grayfin preflight` prints the line to add; otherwise it \
                 needs an installation of its own"
            .to_owned(),
    }
}

fn no_local_nodes_problem(server_dir: &Path) -> Problem {
    Problem {
        code: Code::NodeUnclaimed,
        subject: server_dir.display().to_string(),
        detail: "no node of the cluster is this host's: no process of the installation runs, and \
                 no configured node has the address of its `controller.cfg` or `agent.cfg`. Start \
                 DolphinDB here, or correct these files. If this machine is retired: `sudo \
                 grayfin-agent leave`"
            .to_owned(),
    }
}
