//! Fleet rollouts from wave to wave, and what keeps clusters from their turn.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::notifications::WaitTracker,
    fleet::{self, Candidate, preflight_outcome},
    gates::Gate,
    state::{
        fleet::{CheckOutcome, FleetAction, FleetCmd, FleetRolloutAction, FleetRolloutSpec},
        rollout::RolloutStart,
    },
    status_view::lists,
};
use grayfin_types::{
    Code, FleetRolloutId, RolloutId,
    fleet::{ClusterState, FleetRolloutState, RolloutOptions, WaveState},
    plan::{Plan, PlanResponse},
    reason::{CheckDecision, CheckReport},
    windows::Selector,
};

use super::world::{FleetWorld, HOUR, MINUTE, cluster, reason, target};

/// A Monday.
const NOW: &str = "2026-12-21T10:00:00Z";

fn running(world: &FleetWorld) -> Vec<&str> {
    let active = world.state.rollouts.values().filter(|it| !it.state.is_final());
    let mut names: Vec<&str> = active.map(|it| it.cluster.as_str()).collect();
    names.sort_unstable();
    names
}

#[test]
fn without_a_strategy_the_smallest_cluster_goes_first_and_then_one_at_a_time() {
    let mut world = FleetWorld::new(NOW, &[("a", 4), ("b", 3), ("c", 5)]);
    world.launch("");
    assert_eq!(world.status().state, FleetRolloutState::Checking);
    world.pass(MINUTE);
    world.pass(MINUTE);
    assert_eq!(running(&world), ["b"]);
    world.until("the first one", |it| it.of("b") == ClusterState::Succeeded);
    let mut most = 0;
    while world.status().state == FleetRolloutState::Running {
        world.pass(MINUTE);
        most = most.max(running(&world).len());
    }
    assert_eq!((world.status().state, most), (FleetRolloutState::Succeeded, 1));
    let status = world.status();
    assert_eq!(status.text, "done: 3 clusters on 2.00.16.2");
    let b = &status.waves[0].clusters[0];
    assert_eq!((b.predicted_ms, b.took_ms), (Some(63 * MINUTE), Some(63 * MINUTE)));
}

pub(super) const WAVES: &str = r#"
[cluster.a]
labels = { env = "test" }
[cluster.b]
labels = { env = "test" }
[strategy.careful]
waves = [
  { name = "test", select = "env=test", at_once = 2, soak = "2h" },
  { name = "prod", approval = true, at_once = 2, tolerate = 1 },
]
"#;

#[test]
fn the_next_wave_waits_for_the_soak_and_for_a_person() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3), ("d", 3), ("e", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("both at once", |it| running(it) == ["a", "b"]);
    world.until("the soak", |it| it.status().waves[0].state == WaveState::Soaking);
    let began_ms = world.now_ms;
    assert_eq!(world.of("a"), ClusterState::Soaking);
    // Two hours of watching, and then twice an hour and three minutes.
    let ends_ms = world.status().ends_ms.unwrap();
    assert!(ends_ms >= began_ms + 4 * HOUR, "{ends_ms} is too early");
    world.until("its end", |it| it.of("a") == ClusterState::Succeeded);
    assert!(world.now_ms - began_ms >= 2 * HOUR);
    world.pass(HOUR);
    let status = world.status();
    assert_eq!((status.code, running(&world).len()), (Some(Code::ApprovalMissing), 0));
    assert_eq!(status.waves[1].state, WaveState::Approval);
    world.steer(FleetRolloutAction::Approve);
    world.until("the next wave", |it| running(it) == ["c", "d"]);
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_campaign_that_needs_a_person_is_told_and_every_leader_gives_it_the_same_id() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
    let late = |waits: &mut WaitTracker, world: &FleetWorld| {
        waits.overdue_fleet_notification(&world.state, None, world.now_ms, 15 * MINUTE)
    };
    let (mut first, mut next) = (WaitTracker::default(), WaitTracker::default());
    assert_eq!(late(&mut first, &world), None);
    world.pass(15 * MINUTE);
    let notification = late(&mut first, &world).unwrap();
    assert!(
        notification.text.ends_with("waits for your approval of wave `prod`"),
        "{notification:?}"
    );
    assert_eq!(late(&mut next, &world), None);
    world.pass(15 * MINUTE);
    assert_eq!(late(&mut next, &world).map(|it| it.id), Some(notification.id));
    world.steer(FleetRolloutAction::Approve);
    assert_eq!(late(&mut first, &world), None);
    world.until("the next wave", |it| running(it) == ["c"]);
    world.sites.get_mut(&cluster("c")).unwrap().halts = Some(Code::JoinFailed);
    world.until("the halt", |it| it.status().state == FleetRolloutState::Halted);
    assert_eq!(late(&mut first, &world), None);
    world.pass(15 * MINUTE);
    assert_eq!(late(&mut first, &world).unwrap().code, Some(Code::FleetRolloutHeld));
}

#[test]
fn a_cluster_that_comes_late_is_watched_as_long_as_the_others() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.disconnect(&cluster("b"));
    world.launch("careful");
    world.until("the soak", |it| it.status().waves[0].state == WaveState::Soaking);
    world.pass(HOUR);
    world.connect(&cluster("b"));
    world.until("the late one", |it| it.of("b") == ClusterState::Soaking);
    let began_ms = world.now_ms;
    world.until("its end", |it| it.of("b") == ClusterState::Succeeded);
    assert!(world.now_ms - began_ms >= 2 * HOUR);
}

#[test]
fn a_version_failure_stops_every_cluster_between_two_hosts() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("both at once", |it| running(it) == ["a", "b"]);
    world.sites.get_mut(&cluster("a")).unwrap().halts = Some(Code::JoinFailed);
    world.until("the halt", |it| it.status().state == FleetRolloutState::Halted);
    let begun = world.begun.len();
    for _ in 0..500 {
        world.pass(MINUTE);
    }
    assert_eq!(world.begun.len(), begun, "a host began although the version may be bad");
    assert_eq!(world.of("c"), ClusterState::Waiting);
    let status = world.status();
    assert!(status.text.starts_with("a speaks against 2.00.16.2: it is GF0506"), "{status:?}");
    // A person has looked into it.
    world.steer(FleetRolloutAction::Retry { cluster: cluster("a") });
    world.pass(HOUR);
    assert_eq!(world.begun.len(), begun);
    world.steer(FleetRolloutAction::Resume);
    world.until("the first wave", |it| it.of("b") == ClusterState::Succeeded);
}

#[test]
fn a_fault_of_a_site_counts_against_its_wave() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("c", 3), ("d", 3), ("e", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("the approval", |it| it.status().code == Some(Code::ApprovalMissing));
    world.steer(FleetRolloutAction::Approve);
    for name in ["c", "d"] {
        world.sites.get_mut(&cluster(name)).unwrap().halts = Some(Code::DiskTooSmall);
    }
    world.until("both halts", |it| running(it) == ["c", "d"] && it.status().code.is_some());
    // One is tolerated, two are not: the last cluster does not begin.
    world.pass(HOUR);
    assert_eq!(
        (world.of("e"), world.status().state),
        (ClusterState::Waiting, FleetRolloutState::Halted)
    );
    world.steer(FleetRolloutAction::Retry { cluster: cluster("c") });
    world.until("the last one", |it| it.of("e") == ClusterState::Succeeded);
    assert_eq!(world.of("d"), ClusterState::Halted);
    world.steer(FleetRolloutAction::Retry { cluster: cluster("d") });
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_cluster_that_is_away_blocks_nobody_and_follows_when_it_is_back() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.disconnect(&cluster("a"));
    world.launch("");
    world.pass(MINUTE);
    assert_eq!(running(&world), Vec::<&str>::new(), "it may be on its rollback");
    world.until("the others", |it| it.of("c") == ClusterState::Succeeded);
    world.take_over();
    world.connect(&cluster("b"));
    world.connect(&cluster("c"));
    world.pass(HOUR);
    let a = &world.status().waves[0].clusters[0];
    assert_eq!((a.state, a.code), (ClusterState::Waiting, Some(Code::AgentMissing)));
    world.connect(&cluster("a"));
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_cluster_without_hosts_blocks_nobody_and_can_be_left_out() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    for host in world.sites[&cluster("b")].hosts.clone() {
        world.state.hosts.remove(&host);
    }
    world.until("the others", |it| it.of("c") == ClusterState::Succeeded);
    let b = &world.status().waves[1].clusters[0];
    assert_eq!(b.remedy, "`grayfin fleet skip b` leaves it out");
    assert_eq!(world.steer(FleetRolloutAction::Skip { cluster: cluster("b") }), Response::Done);
    world.until("the end", |it| it.status().state == FleetRolloutState::Incomplete);
}

#[test]
fn a_cluster_that_goes_offline_between_two_hosts_blocks_nobody() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    world.disconnect(&cluster("a"));
    world.pass(10 * MINUTE);
    assert_eq!(running(&world), ["a"], "what becomes of the host in turn is not known");
    world.until("the next cluster", |it| running(it) == ["a", "b"]);
    assert_eq!((world.of("a"), world.begun[0].1.as_str()), (ClusterState::Running, "a"));
    assert!(world.begun[1..].iter().all(|(_, of)| of.as_str() == "b"));
    world.connect(&cluster("a"));
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_new_leader_does_not_take_clusters_for_away_that_it_has_not_seen() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(WAVES);
    world.launch("careful");
    world.until("both at once", |it| running(it) == ["a", "b"]);
    world.take_over();
    world.pass(MINUTE);
    assert_eq!((running(&world), world.of("c")), (vec!["a", "b"], ClusterState::Waiting));
}

#[test]
fn a_cluster_blocked_on_a_manual_fix_is_rechecked_automatically() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    let site = |world: &mut FleetWorld, against| {
        world.sites.get_mut(&cluster("a")).unwrap().against = against;
    };
    site(&mut world, Some((reason(Code::DiskTooSmall), true)));
    world.launch("");
    world.pass(MINUTE);
    world.pass(MINUTE);
    let a = &world.status().waves[0].clusters[0];
    assert_eq!((a.code, a.until_ms.is_some()), (Some(Code::DiskTooSmall), true));
    assert_eq!((world.status().state, world.begun.len()), (FleetRolloutState::Halted, 0));
    site(&mut world, None);
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

const WINDOWS: &str = r#"
[cluster.a]
window = { zone = "Asia/Shanghai", start = "20:00", duration = "1h" }
"#;

#[test]
fn a_host_begins_only_if_it_fits_and_the_next_window_goes_on() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(WINDOWS);
    world.launch("");
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
    let at = |hours: u64, minutes: u64| {
        let began = world.begun[0].0;
        began + hours * HOUR + minutes * MINUTE
    };
    // 20:00 in Shanghai is noon in Greenwich. The second host begins after 21 minutes, the third would take
    // longer than is left.
    assert_eq!(world.begun[0].0 % (24 * HOUR), 12 * HOUR);
    let begun: Vec<u64> = world.begun.iter().map(|(at_ms, _)| *at_ms).collect();
    assert_eq!(begun, [at(0, 0), at(0, 21), at(24, 0)]);
}

#[test]
fn a_plan_says_who_runs_both_versions_between_windows_and_whose_partner_is_unknown() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(&format!("{WINDOWS}never_with = [\"old-name\"]"));
    world.pass(MINUTE);
    let found =
        CheckOutcome { supplied: true, hosts_ms: vec![21 * MINUTE; 3], ..CheckOutcome::default() };
    let candidates = [(cluster("a"), Candidate::Checked(found))].into();
    let usual = fleet::find_strategy(None, "").unwrap();
    let text = |terms: &RolloutOptions| {
        let wished = (&target(), terms);
        let planned = fleet::plan(&world.state, &world.view, ("", &usual), wished, &candidates);
        (planned.waves[0].clusters[0].text.clone(), planned.text)
    };
    let (a, all) = text(&RolloutOptions::default());
    assert_eq!(a, "ready; it needs more than one window, and runs both versions in between");
    assert!(all.ends_with("no host of `old-name` has joined: is the name in `never_with` right?"));
    let overrides = vec![(Gate::Window.name().to_owned(), "an urgent fix".to_owned())];
    assert_eq!(text(&RolloutOptions { overrides, ..RolloutOptions::default() }).0, "ready");
}

#[test]
fn a_campaign_that_sets_windows_aside_does_not_wait_for_them() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(WINDOWS);
    let overrides = vec![(Gate::Window.name().to_owned(), "an urgent fix".to_owned())];
    let launch = FleetRolloutSpec {
        fleet_rollout: FleetRolloutId::new("urgent").unwrap(),
        target: target(),
        strategy: String::new(),
        options: RolloutOptions { overrides, ..RolloutOptions::default() },
    };
    assert_eq!(world.wish(FleetAction::Launch(Box::new(launch))), Response::Done);
    world.pass(MINUTE);
    world.pass(MINUTE);
    assert_eq!(running(&world), ["a"]);
}

#[test]
fn times_are_learned_from_the_hosts_before() {
    let mut world = FleetWorld::new(NOW, &[("a", 2)]);
    world.declare(WINDOWS);
    world.sites.get_mut(&cluster("a")).unwrap().pace = 130;
    world.launch("");
    world.until("the second host", |it| it.begun.len() == 2);
    // What was predicted at first would fit into what is left of the first window.
    assert_eq!(world.begun[1].0 - world.begun[0].0, 24 * HOUR);
}

#[test]
fn the_predicted_end_counts_on_the_host_that_is_in_turn() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(WINDOWS);
    world.launch("");
    world.until("the second host", |it| it.begun.len() == 2);
    world.pass(15 * MINUTE);
    // The third one begins a day after the first.
    let ends_ms = world.begun[0].0 + 24 * HOUR + 21 * MINUTE;
    assert_eq!(world.status().ends_ms, Some(ends_ms));
}

#[test]
fn a_calendar_that_has_ended_is_named() {
    let mut world = FleetWorld::new(NOW, &[("a", 3)]);
    world.declare(
        r#"
[cluster.a]
window = { zone = "UTC", days = ["closed"], start = "20:00", duration = "1h" }
calendar = "sse"
[calendar.sse]
trading_days = [2026-12-17, 2026-12-18]
"#,
    );
    world.launch("");
    world.pass(MINUTE);
    world.pass(MINUTE);
    let a = &world.status().waves[0].clusters[0];
    let text = "no maintenance window is open; none opens in the next two months, and calendar `sse` ends on 2026-12-18";
    assert_eq!((a.code, a.text.as_str()), (Some(Code::NoWindow), text));
}

#[test]
fn a_freeze_keeps_hosts_from_their_turn_and_says_so() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.launch("");
    world.until("the first host", |it| it.begun.len() == 1);
    let (from_ms, until_ms) = (world.now_ms, world.now_ms + 48 * HOUR);
    let select = Selector::default();
    world.wish(FleetAction::Freeze { from_ms, until_ms, select });
    world.pass(5 * HOUR);
    world.pass(MINUTE);
    assert_eq!(world.begun.len(), 1, "the host under way was finished, and no other one began");
    let b = &world.status().waves[1].clusters[0];
    assert_eq!(b.code, Some(Code::QueuedInFleet));
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
    assert!(world.begun[1].0 >= until_ms);
}

#[test]
fn partners_take_turns() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3), ("c", 3)]);
    world.declare(
        r#"
[cluster.a]
never_with = ["b"]
[strategy.all]
waves = [{ at_once = 3 }]
"#,
    );
    world.launch("all");
    world.until("two of them", |it| running(it).len() == 2);
    assert_eq!(running(&world), ["a", "c"]);
    let b = &world.status().waves[0].clusters[1];
    assert_eq!((b.state, b.code), (ClusterState::Waiting, Some(Code::PartnerBusy)));
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn every_cluster_gets_the_same_package() {
    let mut world = FleetWorld::new(NOW, &[("a", 3), ("b", 3)]);
    world.declare("[strategy.all]\nwaves = [{ at_once = 2 }]");
    let site = |world: &mut FleetWorld, against| {
        world.sites.get_mut(&cluster("b")).unwrap().against = against;
    };
    site(&mut world, Some((reason(Code::FactStale), false)));
    world.launch("all");
    world.until("the first one", |it| running(it) == ["a"]);
    let of_a = world.state.rollouts.values().next().unwrap().plan.clone();
    let mut plan = Plan::minimal(cluster("b"), target(), of_a.hosts);
    plan.package.sha256 = "another".to_owned();
    let start = Box::new(RolloutStart {
        request_id: "other package".to_owned(),
        rollout: RolloutId::new("other").unwrap(),
        plan,
        findings: Vec::new(),
        by: "lab".to_owned(),
    });
    let fleet_rollout = world.status().id;
    let begin = FleetCmd::Begin { fleet_rollout, start, hosts_ms: Vec::new() };
    let answer = world.apply(Cmd::Fleet(begin));
    assert!(matches!(answer, Response::Refused { code: Code::PackageDiffers, .. }), "{answer:?}");
    site(&mut world, None);
    world.until("the end", |it| it.status().state == FleetRolloutState::Succeeded);
}

#[test]
fn a_check_names_what_keeps_a_rollout_from_starting() {
    let waits = |gate: Gate, code| CheckReport {
        gate: gate.into(),
        rule: gate.rule().to_owned(),
        decision: CheckDecision::Wait { reasons: vec![reason(code)] },
        overridden: None,
        note: None,
        skipped: false,
    };
    // A rollout may start while chunks recover.
    let findings = vec![
        waits(Gate::ChunksSettled, Code::ChunksRecovering),
        waits(Gate::Package, Code::PackageTravels),
    ];
    let answer =
        PlanResponse { plan: None, findings, ready: false, assessment: None, preflight: None };
    let answer = PlanResponse { preflight: Some(lists::preflight_summary(&answer)), ..answer };
    let found = preflight_outcome(&answer);
    assert!(!found.supplied && !found.blocked, "{found:?}");
    assert_eq!(found.reason.map(|why| why.code), Some(Code::PackageTravels));
}
