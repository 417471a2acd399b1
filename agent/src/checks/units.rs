//! Whether the nodes of a shared systemd unit can be stopped one after the other.

use std::path::Path;

use grayfin_types::{Code, host::Problem, ids::NodeRole};

use crate::{
    checks::{
        account::check_root_command, restart_problem, start_command::search_path, why_not_runnable,
    },
    config::Installation,
    host::RunningNode,
    process::{
        self, Owner,
        units::{UnitDefinition, is_same_unit, with_wrappers},
    },
};

/// The other nodes that a unit starts or contains.
fn peers<'a>(
    node: &'a RunningNode,
    unit: &'a UnitDefinition,
    nodes: &'a [RunningNode],
) -> impl Iterator<Item = &'a RunningNode> {
    let is_in_unit = |other: &&RunningNode| {
        let name = other.unit.as_ref().map(|it| it.name.clone());
        name.or_else(|| process::service_of(other.process.pid))
            .is_some_and(|name| is_same_unit(&name, &unit.name))
    };
    nodes.iter().filter(|other| other.alias() != node.alias()).filter(is_in_unit)
}

/// The order in which the nodes of one unit exit.
const fn stop_order(role: NodeRole) -> u8 {
    match role {
        NodeRole::DataNode | NodeRole::ComputeNode => 0,
        NodeRole::DdbAgent => 1,
        NodeRole::Controller => 2,
    }
}

/// Refuses a unit that may end with `node`, while another of its nodes still runs. Systemd would
/// kill that one without a permit, and restart both.
pub(super) fn check_main_process(node: &RunningNode, nodes: &[RunningNode]) -> Option<Problem> {
    let unit = node.unit.as_ref()?;
    unit.main_pid.filter(|pid| with_wrappers(node.process.pid).contains(pid))?;
    let order = stop_order(node.source.spec.role);
    let victim = peers(node, unit, nodes).find(|it| stop_order(it.source.spec.role) >= order)?;

    let detail = format!(
        "this unit may end when `{first}` exits, and systemd would then kill `{second}`. Give each \
         of them a unit of its own, or use `Type=forking` with `GuessMainPID=no` and no `PIDFile`",
        first = node.alias(),
        second = victim.alias()
    );
    Some(Problem { code: Code::StopFailed, subject: unit.name.clone(), detail })
}

/// An undo starts a DolphinDB agent by its command if the controller keeps their unit active.
pub(super) fn check_undo_command(
    installation: &Installation,
    node: &RunningNode,
    nodes: &[RunningNode],
) -> Option<Problem> {
    let unit = node.unit.as_ref().filter(|_| node.source.spec.role == NodeRole::DdbAgent)?;
    peers(node, unit, nodes).find(|it| it.source.spec.role == NodeRole::Controller)?;

    let command = &installation.start_ddb_agent;
    let uid = process::real_uid(node.process.pid)?;
    let path = search_path(installation, node).value.to_string_lossy();
    let why = match why_not_runnable(command, &installation.work_dir, &path) {
        Some(why) => format!("`{command}` {why}", command = command.join(" ")),
        None => {
            let owner = Owner { uid, gid: uid, groups: Vec::new() };
            check_root_command(&owner, installation, command).err()?.message
        }
    };
    let detail = format!(
        "it shares its unit with the controller, so an abort needs `start_ddb_agent` of agent.toml \
         to start it again: {why}"
    );
    Some(restart_problem(Path::new(node.alias()), detail))
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::{host::config_files::NodeAddress, testing::installation};

    const ROLES: [NodeRole; 3] = [NodeRole::Controller, NodeRole::DdbAgent, NodeRole::DataNode];

    /// Runs `check` on a controller, a DolphinDB agent and a data node, each with one of `units`.
    fn with_nodes<T>(
        units: [&str; 3],
        main: Option<usize>,
        check: impl Fn(&[RunningNode]) -> T,
    ) -> T {
        let mut children = ROLES.map(|_| process::spawn_waiting(&mut Command::new("cat")));
        let main_pid = main.map(|index| children[index].id());
        let nodes = Vec::from_iter((0..3).map(|index| {
            let mut node = RunningNode::for_test(&installation(Path::new("/s")));
            node.source.spec =
                NodeAddress::parse(&format!("h:1:n{index}")).unwrap().to_spec(ROLES[index]);
            node.process = process::identify(children[index].id()).unwrap().unwrap();
            node.unit = Some(UnitDefinition {
                name: units[index].to_owned(),
                main_pid,
                ..UnitDefinition::default()
            });
            node
        }));

        let result = check(&nodes);
        for child in &mut children {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        result
    }

    #[test]
    fn a_unit_is_refused_only_if_it_ends_with_a_node_that_is_not_its_last() {
        for (units, main, is_refused) in [
            (["a", "a", "a"], None, false),
            (["a", "a", "a"], Some(0), false),
            (["a", "b", "b"], Some(1), false),
            (["a", "a.service", "c"], Some(1), true),
            (["a", "b", "b"], Some(2), true),
        ] {
            let problem = with_nodes(units, main, |all| {
                all.iter().find_map(|it| check_main_process(it, all))
            });
            assert_eq!(problem.is_some(), is_refused, "{units:?}, {main:?}: {problem:?}");
        }
    }

    #[test]
    fn an_agent_in_the_unit_of_its_controller_needs_its_start_command() {
        let dir = tempfile::tempdir().unwrap();
        let site = installation(dir.path());
        fs::create_dir_all(&site.work_dir).unwrap();
        let problem =
            |units| with_nodes(units, None, |all| check_undo_command(&site, &all[1], all));

        assert_eq!(problem(["a", "b", "b"]), None);
        assert!(problem(["a", "a", "c"]).unwrap().detail.contains("startAgent.sh"));
        fs::write(site.work_dir.join("startAgent.sh"), "").unwrap();
        assert_eq!(problem(["a", "a", "c"]), None);
    }
}
