//! Fleets on any terminal: what a fleet rollout would do, where it stands, what became of it.

use grayfin_types::{
    Code,
    fleet::{
        ActionRecord, ClusterPlan, ClusterState, ClusterStatus, FleetPlan, FleetRolloutState,
        FleetRolloutStatus, Readiness, WavePlan, WaveState, WaveStatus,
    },
    reason::Responsible,
};
use jiff::tz::TimeZone;

use super::{START_MS, assert_screen, ensure_colours_say_nothing, ensure_fits};
use crate::cli::fleet_view::{self, FleetLayout, ROWS_EACH, render_status};

const MINUTE_MS: u64 = 60_000;

fn frame(width: usize) -> FleetLayout {
    FleetLayout { width, rows_each: ROWS_EACH, later_ms: 0, zone: TimeZone::UTC }
}

fn drawn(status: &FleetRolloutStatus, width: usize) -> String {
    render_status(status, &frame(width)).render(false)
}

fn cluster(name: &str, state: ClusterState, text: &str) -> ClusterStatus {
    ClusterStatus {
        cluster: name.parse().unwrap(),
        state,
        text: text.to_owned(),
        code: None,
        responsible: None,
        remedy: String::new(),
        until_ms: None,
        rollout: None,
        hosts_done: 0,
        hosts: 3,
        started_ms: None,
        ended_ms: None,
        predicted_ms: Some(15 * MINUTE_MS),
        took_ms: None,
    }
}

fn stands((code, who): (Code, Responsible), remedy: &str, cluster: ClusterStatus) -> ClusterStatus {
    ClusterStatus { code: Some(code), responsible: Some(who), remedy: remedy.to_owned(), ..cluster }
}

fn wave(name: &str, state: WaveState, text: &str, clusters: Vec<ClusterStatus>) -> WaveStatus {
    WaveStatus { name: name.to_owned(), state, text: text.to_owned(), clusters }
}

/// The second of three clusters waits for its window.
pub(crate) fn fleet() -> FleetRolloutStatus {
    let first = ClusterStatus {
        started_ms: Some(START_MS + MINUTE_MS),
        ended_ms: Some(START_MS + 14 * MINUTE_MS),
        took_ms: Some(13 * MINUTE_MS),
        ..cluster("trade", ClusterState::Succeeded, "every node runs 2.00.8.12")
    };
    let waits = "no maintenance window is open; the next one that fits opens Sat 2023-11-18 22:00 \
                 (Asia/Shanghai)";
    let second = stands(
        (Code::WindowClosed, Responsible::Automatic),
        "it continues when one opens",
        cluster("risk", ClusterState::Waiting, waits),
    );
    let third = cluster("research", ClusterState::Waiting, "others of its wave come first");
    FleetRolloutStatus {
        health: None,
        ways_out: Vec::new(),
        id: "7a01".parse().unwrap(),
        target: "2.00.8.12".parse().unwrap(),
        strategy: String::new(),
        by: "ann".to_owned(),
        started_ms: START_MS,
        ended_ms: None,
        at_ms: START_MS + 20 * MINUTE_MS,
        state: FleetRolloutState::Running,
        text: "wave `others`: 0 under way; 1 of 3 clusters on 2.00.8.12".to_owned(),
        code: None,
        responsible: None,
        remedy: String::new(),
        ends_ms: Some(START_MS + 6_000 * MINUTE_MS),
        waves: vec![
            wave("first", WaveState::Finished, "1 of 1 cluster done", vec![first]),
            wave("others", WaveState::Running, "0 of 2 clusters done", vec![second, third]),
        ],
        audit_log: vec![
            ActionRecord {
                at_ms: START_MS,
                by: "ann".to_owned(),
                cert_serial: String::new(),
                what: "start".to_owned(),
                reason: String::new(),
            },
            ActionRecord {
                at_ms: START_MS + 15 * MINUTE_MS,
                by: "bob".to_owned(),
                cert_serial: String::new(),
                what: "freeze add".to_owned(),
                reason: "end of the quarter".to_owned(),
            },
        ],
    }
}

/// The new version does not join in the first wave.
pub(crate) fn halted() -> FleetRolloutStatus {
    let fix = "`grayfin rollout repair trade`";
    let text = "`node43` has ended after its start: <ERROR> :The license has expired.";
    let halted = stands(
        (Code::JoinFailed, Responsible::You),
        fix,
        cluster("trade", ClusterState::Halted, text),
    );
    let held = format!("trade speaks against 2.00.8.12: {text}");
    let others = ["risk", "research"].map(|name| {
        stands(
            (Code::FleetRolloutHeld, Responsible::You),
            "x",
            cluster(name, ClusterState::Waiting, &held),
        )
    });
    FleetRolloutStatus {
        state: FleetRolloutState::Halted,
        text: held,
        code: Some(Code::FleetRolloutHeld),
        responsible: Some(Responsible::You),
        remedy: format!(
            "`grayfin fleet stop`, then {fix}. Only if the version is not at fault: `grayfin \
             fleet resume`"
        ),
        ends_ms: None,
        waves: vec![
            wave("first", WaveState::Running, "0 of 1 cluster done", vec![halted]),
            wave("others", WaveState::Pending, "0 of 2 clusters done", others.to_vec()),
        ],
        ..fleet()
    }
}

/// Five hundred clusters, of which some need somebody.
pub(crate) fn large() -> FleetRolloutStatus {
    let one = |number: usize| {
        let name = format!("c{number:03}");
        match number {
            ..180 => cluster(&name, ClusterState::Succeeded, "every node runs 2.00.8.12"),
            180..184 => {
                let text = format!("{} of 5 hosts on 2.00.8.12", number % 5);
                cluster(&name, ClusterState::Running, &text)
            }
            184..187 => {
                let text =
                    "not every host agent is connected: the cluster waits, and nobody waits for it";
                let remedy = "start its host agents; `grayfin hosts` names them";
                stands(
                    (Code::AgentMissing, Responsible::HostAdmin),
                    remedy,
                    cluster(&name, ClusterState::Waiting, text),
                )
            }
            187 => {
                let text = "room: 3 GiB are free and 7 GiB are needed";
                let remedy = "free disk space, then `grayfin fleet retry c187`";
                stands(
                    (Code::DiskTooSmall, Responsible::HostAdmin),
                    remedy,
                    cluster(&name, ClusterState::Halted, text),
                )
            }
            188..300 => cluster(&name, ClusterState::Waiting, "others of its wave come first"),
            _ => {
                let text = format!("the next window that fits opens on day {}", number % 30);
                stands(
                    (Code::WindowClosed, Responsible::Automatic),
                    "",
                    cluster(&name, ClusterState::Waiting, &text),
                )
            }
        }
    };
    let clusters: Vec<ClusterStatus> = (1..=500).map(one).collect();
    let (first, others) = clusters.split_at(20);
    FleetRolloutStatus {
        text: "wave `others`: 4 under way; 179 of 500 clusters on 2.00.8.12".to_owned(),
        waves: vec![
            wave("first", WaveState::Finished, "20 of 20 clusters done", first.to_vec()),
            wave("others", WaveState::Running, "159 of 480 clusters done", others.to_vec()),
        ],
        ..fleet()
    }
}

#[test]
fn a_running_fleet_rollout_shows_its_wait_for_a_window() {
    assert_screen(
        "fleets-a_running_fleet_rollout_shows_its_wait_for_a_window",
        &drawn(&fleet(), 80),
    );
    ensure_fits(|width| drawn(&fleet(), width));
    assert_eq!(drawn(&fleet(), 200), drawn(&fleet(), 100), "longer lines are hard to read");
}

#[test]
fn a_halted_fleet_rollout_shows_its_reason_once() {
    assert_screen("fleets-a_halted_fleet_rollout_shows_its_reason_once", &drawn(&halted(), 80));
    ensure_fits(|width| drawn(&halted(), width));
}

#[test]
fn five_hundred_clusters_fit_a_screen() {
    assert_screen("fleets-five_hundred_clusters_fit_a_screen", &drawn(&large(), 80));
    assert_screen(
        "fleets-short",
        &render_status(&large(), &FleetLayout { rows_each: 1, ..frame(80) }).render(false),
    );
}

#[test]
fn a_report_holds_predictions_against_what_came() {
    assert_screen(
        "fleets-a_report_holds_predictions_against_what_came",
        &fleet_view::render_report(&fleet(), &TimeZone::UTC, 80).render(false),
    );
}

fn planned(name: &str, readiness: Readiness, text: &str) -> ClusterPlan {
    ClusterPlan {
        cluster: name.parse().unwrap(),
        hosts: 3,
        readiness,
        text: text.to_owned(),
        code: None,
        responsible: None,
        remedy: String::new(),
        takes_ms: Some(15 * MINUTE_MS),
        begins_ms: Some(START_MS),
        ends_ms: Some(START_MS + 15 * MINUTE_MS),
        not_before_freeze: None,
    }
}

fn three() -> FleetPlan {
    let late = ClusterPlan {
        begins_ms: Some(START_MS + 5_985 * MINUTE_MS),
        ends_ms: Some(START_MS + 6_000 * MINUTE_MS),
        not_before_freeze: Some(3),
        ..planned("risk", Readiness::Ready, "ready")
    };
    let blocked = ClusterPlan {
        code: Some(Code::CompatRisk),
        responsible: Some(Responsible::You),
        remedy: "ask the vendor; then `--accept-compat-risk REASON` accepts it".to_owned(),
        ..planned(
            "research",
            Readiness::Blocked,
            "compat: 2.00.6.4 to 2.00.8.12 is level 1; rolling upgrade is supported from level 4 \
             on",
        )
    };
    let first = WavePlan {
        name: "first".to_owned(),
        concurrency: 1,
        soak_ms: 60 * MINUTE_MS,
        approval: false,
        tolerate: 0,
        begins_ms: Some(START_MS),
        ends_ms: Some(START_MS + 15 * MINUTE_MS),
        clusters: vec![planned("trade", Readiness::Ready, "ready")],
    };
    let others = WavePlan {
        name: "others".to_owned(),
        concurrency: 2,
        soak_ms: 0,
        approval: true,
        clusters: vec![blocked, late],
        ..first
    };
    FleetPlan {
        warnings: Vec::new(),
        at_ms: START_MS,
        target: "2.00.8.12".parse().unwrap(),
        strategy: "careful".to_owned(),
        text: "3 clusters: 2 ready, 1 to be fixed first; 1 cluster cannot be done before the \
               freeze"
            .to_owned(),
        ready: true,
        ends_ms: Some(START_MS + 6_000 * MINUTE_MS),
        waves: vec![first, others],
        proven_on: None,
        left_out: vec!["lab".parse().unwrap()],
    }
}

#[test]
fn a_plan_names_windows_freezes_and_who_has_to_mend_what() {
    let drawn = |width| fleet_view::render_plan(&three(), &TimeZone::UTC, width).render(false);
    assert_screen("fleets-a_plan_names_windows_freezes_and_who_has_to_mend_what", &drawn(80));
    ensure_fits(drawn);
}

#[test]
fn colours_only_repeat_what_the_words_say() {
    for status in [fleet(), halted(), large()] {
        ensure_colours_say_nothing(&render_status(&status, &frame(80)));
    }
}
