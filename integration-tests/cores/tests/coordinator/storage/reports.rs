//! What a rollout keeps of what host agents report.

use grayfin_coordinator_core::Cmd;
use grayfin_types::{
    events::EventBody,
    host_sequence::{Report, ReportKind},
    plan::CanarySpec,
    rollout::RolloutState,
    step::Step,
};

use crate::support::{model::host, world::World};

/// How much of a host's reports the events keep.
const KEPT_MAX: u64 = 16 << 20;

fn kept(world: &World) -> usize {
    world.bodies().filter(|body| matches!(body, EventBody::Reported { .. })).count()
}

/// Whoever has stolen a host agent's key can say as much as it likes while its host has the turn.
#[test]
fn reports_without_end_fill_no_event_log_and_count_all_the_same() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 works", |w| w.agents[&host(2)].lock.is_some());
    let report = Report {
        host: host(2),
        token: world.token(),
        cluster: None,
        step: Step::Backup,
        undo: false,
        kind: ReportKind::Progress { done: 1, total: 2, unit: "bytes".to_owned() },
        detail: "x".repeat(4_096),
        position: 0,
        chain: String::new(),
        at_ms: 7,
    };
    // It has said much already.
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    let run = rollout.hosts.iter_mut().find(|run| run.host == host(2)).unwrap();
    run.reported_bytes = KEPT_MAX - 16 * 1_024;
    let before = kept(&world);
    for _ in 0..40 {
        world.apply(Cmd::Reported { report: report.clone() });
    }
    assert_eq!(kept(&world) - before, 3, "no more than the limit");
    world.finish(RolloutState::Succeeded);
}
