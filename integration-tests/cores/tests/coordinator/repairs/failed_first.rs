//! A failed host goes first in every kind of rollout (S7). The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{gates::failures, state::commands::ControlAction};
use grayfin_types::{
    Code,
    plan::{CanarySpec, MaintenanceTurn, PlanRequest},
    rollout::RolloutState,
};

use crate::{
    repairs::{
        failures::{aborted_after, records, refusals, restart},
        halts::halted_by_old_nodes,
    },
    support::{
        model::{alias, host},
        world::request,
    },
};

fn turn(number: usize) -> PlanRequest {
    let (host, tool) = (host(number), "ssh".to_owned());
    let turn = MaintenanceTurn { host, tool, boot_id: None, renews: true, reboots: false };
    PlanRequest { turn: Some(turn), target: String::new(), ..request(CanarySpec::Off) }
}

fn restart_of(numbers: &[usize]) -> PlanRequest {
    PlanRequest { restart: Some(numbers.iter().copied().map(host).collect()), ..restart() }
}

#[test]
fn no_healthy_host_is_restarted_or_lent_until_the_failed_one_is_cleared() {
    for healthy in [turn(3), restart_of(&[3])] {
        let mut world = aborted_after(Code::NodeExited);
        let response = world.start_next(&healthy);
        assert_eq!(refusals(&response), [Code::HostFailed]);
        let remedy = &failures(&response.findings)[0].remedy;
        for command in ["`grayfin rollout repair trade`", "acknowledge db2 "] {
            assert!(remedy.contains(command), "{remedy}");
        }
        assert!(world.plan(&turn(2)).ready);
        assert!(world.start_next(&restart_of(&[2])).ready);
        world.finish(RolloutState::Succeeded);
        assert!(world.start_next(&healthy).ready);
    }
}

#[test]
fn a_restart_that_cannot_see_the_failure_stops_after_the_failed_host() {
    let mut world = aborted_after(Code::WritesRefused);
    assert!(
        world.start_next(&PlanRequest { canary: CanarySpec::Off, ..restart_of(&[2, 3]) }).ready
    );
    let why = world.until_waiting(Code::HostFailed);
    assert_eq!(world.granted(), [host(2)]);
    assert!(why.remedy.contains("`grayfin host acknowledge db2 --reason REASON`"), "{why:?}");
    world.control(ControlAction::acknowledge(host(2)));
    world.finish(RolloutState::Succeeded);
}

#[test]
fn another_host_goes_first_if_the_failed_one_has_a_last_copy() {
    let mut world = aborted_after(Code::NodeExited);
    world.model.chunks[0].current_on = vec![alias("node2")];
    assert!(world.start_next(&restart_of(&[3])).ready);
    world.finish(RolloutState::Succeeded);
    assert_eq!(records(&world).0, [host(2)]);
}

#[test]
fn a_turn_does_not_take_the_last_node_that_answers() {
    let mut world = halted_by_old_nodes();
    world.abort();
    assert_eq!(refusals(&world.start_next(&turn(2))), [Code::LastServing]);
    assert!(world.plan(&turn(3)).ready, "db2 cannot be spared");
}
