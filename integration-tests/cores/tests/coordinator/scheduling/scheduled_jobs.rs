//! Hosts wait for their scheduled jobs (S13). The order of hosts is db2, db3, db1.

use std::collections::BTreeSet;

use grayfin_coordinator_core::state::commands::ControlAction;
use grayfin_types::{
    Code,
    plan::PlanRequest,
    reason::Observed,
    rollout::RolloutState,
    scheduled_jobs::{DAY_MS, MINUTE_MS, ScheduledJob},
};

use crate::{
    new_version::serving::CANARY,
    repairs::{
        failures::FIX,
        repair::{halt, succeed},
    },
    support::{
        model::{NEW, alias, host, version},
        world::{World, request},
    },
};

/// Wednesday, 15 November 2023, 06:13:20 in Shanghai.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// 06:14.
pub(crate) const SOON: u16 = 374;

pub(crate) fn job(id: &str, minutes: impl IntoIterator<Item = u16>) -> ScheduledJob {
    ScheduledJob {
        node: alias("node2"),
        id: id.to_owned(),
        utc_offset_minutes: 480,
        first_day: 0,
        last_day: 30_000,
        weekdays: BTreeSet::new(),
        month_days: BTreeSet::new(),
        minutes: minutes.into_iter().collect(),
    }
}

fn world_with(jobs: Vec<ScheduledJob>) -> World {
    let mut world = World::new(3);
    world.epoch_ms = Some(EPOCH_MS);
    world.jobs = jobs;
    world
}

/// Returns the notes of the plan too.
fn start(jobs: Vec<ScheduledJob>) -> (World, String) {
    let mut world = world_with(jobs);
    let notes = world.start(&request(CANARY)).preflight.unwrap().notes.join("\n");
    (world, notes)
}

fn missed(world: &World) -> Vec<(String, u64)> {
    world.state.rollouts[&world.id].missed_jobs().into_iter().map(|it| (it.job, it.count)).collect()
}

#[test]
fn runs_follow_the_calendar_of_the_node() {
    let times = |job: ScheduledJob, days| {
        job.runs(EPOCH_MS, EPOCH_MS + days * DAY_MS)
            .map(|at_ms| job.format_time(at_ms))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        times(ScheduledJob { weekdays: [0].into(), ..job("weekly", [30]) }, 7),
        ["2023-11-19T00:30+08:00"]
    );
    assert_eq!(
        times(ScheduledJob { month_days: [31].into(), ..job("monthly", [0]) }, 60),
        ["2023-12-31T00:00+08:00"]
    );
    let last_day = ScheduledJob { last_day: 19_676, ..job("daily", [SOON - 2, SOON - 1]) };
    assert_eq!(times(last_day, 7), ["2023-11-15T06:13+08:00"]);
}

#[test]
fn a_host_waits_for_the_whole_minute_also_across_a_pause_and_a_failover() {
    let (mut world, notes) =
        start(vec![ScheduledJob { node: alias("ctl2"), ..job("pnl", [SOON]) }]);
    assert!(
        notes.contains("ctl2: the scheduled job «pnl» is due at 2023-11-15T06:14+08:00"),
        "{notes}"
    );
    world.until_waiting(Code::JobDue);
    world.control(ControlAction::Pause);
    world.restart_coordinator();
    world.control(ControlAction::Resume);
    world.until_at_work(2);
    assert!((100_000..110_000).contains(&world.now_ms), "{world:?}");
    world.finish(RolloutState::Succeeded);
    assert_eq!(missed(&world), []);
}

#[test]
fn a_job_due_tomorrow_delays_nothing() {
    let ends = [vec![], vec![job("pnl", [SOON - 2])]].map(|jobs| {
        let (mut world, notes) = start(jobs);
        world.finish(RolloutState::Succeeded);
        (world.now_ms, notes, missed(&world))
    });
    assert_eq!(ends[0], ends[1]);
}

#[test]
fn the_override_misses_the_run_and_the_last_notification_says_so() {
    let (mut world, _) = start(vec![job("pnl", [SOON - 1])]);
    let reason = world.until_waiting(Code::JobDue);
    world.follow_override(&reason);
    world.finish(RolloutState::Succeeded);
    let text = &world.state.notifications.pending.back().unwrap().text;
    assert!(text.contains("probably missed: «node2/pnl (2023-11-15T06:13+08:00)»"), "{text}");
}

#[test]
fn a_frequent_job_blocks_nothing_and_the_nightly_one_beside_it_is_awaited() {
    let (mut world, notes) = start(vec![job("sync", 0..1_440), job("pnl", [SOON])]);
    assert!(notes.contains("«sync» runs so often that no gap fits"), "{notes}");
    assert!(world.until_waiting(Code::JobDue).evidence.contains("«pnl»"));
    world.until_at_work(2);
    world.finish(RolloutState::Succeeded);
    assert_eq!(missed(&world), [("sync".to_owned(), 1)]);
}

#[test]
fn a_job_that_appears_after_the_grant_queues_the_host_again() {
    let (mut world, _) = start(vec![]);
    world.until_at_work(2);
    world.jobs.push(job("pnl", [SOON - 1]));
    world.finish(RolloutState::Succeeded);
    assert_eq!((world.granted(), world.halts()), ([2, 2, 3, 1].map(host).to_vec(), 0));
}

#[test]
fn the_clock_of_the_host_counts() {
    let mut world = world_with(vec![job("pnl", [SOON + 59])]);
    world.tamper = |facts| facts.agent_status.wall_ms = Some(EPOCH_MS + 60 * MINUTE_MS);
    world.start(&request(CANARY));
    world.until_waiting(Code::JobDue);
}

#[test]
fn a_repair_waits_for_no_job_and_each_missed_run_is_reported_once() {
    let mut world = halt(world_with(vec![job("pnl", SOON + 1..SOON + 30)]));
    world.steps(1_000);
    world.control(ControlAction::LeaveDown);
    world.finish(RolloutState::Aborted);
    assert_eq!(missed(&world), [("pnl".to_owned(), 1)]);
    world.steps(1_200);
    succeed(&mut world, &PlanRequest { target: FIX.to_owned(), ..request(CANARY) });
    assert_eq!(missed(&world), [("pnl".to_owned(), 2)]);
}

#[test]
fn after_an_hour_a_host_stops_waiting_for_a_frequent_job() {
    let (mut world, _) = start(vec![job("sync", (SOON..1_440).step_by(5))]);
    world.until_waiting(Code::JobDue);
    world.view.job_waits.get_mut(&world.id).unwrap().value = 60 * MINUTE_MS;
    world.until_at_work(2);
    assert!(world.now_ms < 100_000);
}

#[test]
fn cluster_jobs_are_named_as_not_judged_where_the_version_has_them() {
    for (running, is_named) in [("3.00.6.5", false), ("3.00.6.6", true), ("2.00.19.9", false)] {
        let mut world = World::new(3);
        world.look_around(NEW);
        for node in &mut crate::rollouts::restarts::facts(&mut world).nodes {
            node.version = Observed::Known(version(running));
        }
        crate::rollouts::restarts::facts(&mut world).installed = Observed::Known(version(running));
        let notes = world.plan(&crate::rollouts::restarts::restart(&[2])).preflight.unwrap().notes;
        let has_note = notes.iter().any(|note| note.starts_with("cluster jobs"));
        assert_eq!(has_note, is_named, "{running}: {notes:?}");
    }
}
