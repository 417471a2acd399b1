//! Events as plain lines, lists, explanations and locks.

use grayfin_types::{
    Code, RolloutId, Seq, Token,
    events::{Event, EventBody},
    host::Problem,
    host_sequence::{Report, ReportKind, SequenceState},
    reason::Reason,
    rollout::{
        CanaryStatus, Explanation, HostInfo, HostPhase, LockStatus, RolloutState, RolloutStatus,
    },
    step::Step,
};
use jiff::tz::TimeZone;

use super::{START_MS, assert_screen, ensure_fits_in_chinese, halted, running, waiting};
use crate::cli::{
    show, status_view,
    tests::plans::sample_plan,
    text::{format_day_time, format_time},
    watch,
};

pub(super) fn events() -> Vec<Event> {
    let report = |step, kind, seen: &str| EventBody::Reported {
        report: Report {
            host: "db2".parse().unwrap(),
            token: Token(7),
            cluster: None,
            step,
            undo: false,
            kind,
            detail: seen.to_owned(),
            position: 1,
            chain: String::new(),
            at_ms: 0,
        },
    };
    let db2 = || "db2".parse().unwrap();
    let reason = Reason::new(
        Code::ChunksRecovering,
        "/db/1",
        "chunk c1 is RECOVERING at version 3",
        "it is waited for",
    );
    let bodies = vec![
        (0, EventBody::Started { plan: Box::new(sample_plan()) }),
        (100, EventBody::State { state: RolloutState::Running }),
        (1_000, EventBody::TokenAllocated { host: db2(), token: Token(7) }),
        (1_100, EventBody::Promised { host: "db1".parse().unwrap(), token: Token(7) }),
        (
            1_200,
            EventBody::Granted { host: db2(), token: Token(7), reason: "db2 is first".to_owned() },
        ),
        (2_000, report(Step::Stop, ReportKind::Started, "")),
        (
            2_500,
            EventBody::Permit {
                host: db2(),
                token: Token(7),
                action: "controller ctl2".to_owned(),
                allowed: true,
                reasons: Vec::new(),
            },
        ),
        (3_000, report(Step::Stop, ReportKind::finished(1_000), "3 of 3 gone")),
        (
            4_000,
            report(
                Step::Backup,
                ReportKind::Progress { done: 1 << 20, total: 3 << 20, unit: "bytes".to_owned() },
                "",
            ),
        ),
        (9_000, report(Step::Join, ReportKind::State { state: SequenceState::Up }, "")),
        (9_500, EventBody::Waiting { reasons: vec![reason] }),
        (10_000, EventBody::LeaderChanged { from: Some("ctl1".to_owned()), to: "ctl3".to_owned() }),
        (
            10_500,
            EventBody::Canary {
                canary: CanaryStatus {
                    state: "writing".into(),
                    host: Some("db1".parse().unwrap()),
                    acknowledged: 1_050,
                    verified: 1_000,
                    p99_ms: 12,
                    longest_gap_ms: 340,
                    ..CanaryStatus::default()
                },
            },
        ),
    ];
    bodies
        .into_iter()
        .zip(1..)
        .map(|((ms, body), seq)| Event {
            rollout: RolloutId::new("4f1c").unwrap(),
            seq: Seq(seq),
            at_ms: START_MS + ms,
            by: "ann".to_owned(),
            cert_serial: String::new(),
            body,
            previous: String::new(),
            hash: String::new(),
        })
        .collect()
}

#[test]
fn events_as_plain_lines() {
    let lines: Vec<_> = events().iter().map(|e| watch::event_line(e, &TimeZone::UTC)).collect();
    assert_screen("events-events_as_plain_lines", &lines.join("\n"));
}

#[test]
fn a_wait_is_told_again_in_the_same_words() {
    let still = |status: RolloutStatus, since_ms| {
        let status = RolloutStatus { waiting_since_ms: since_ms, ..status };
        watch::reminder_line(&status, &status_view::from_status(&status), false, &TimeZone::UTC)
    };
    let wait = "Waiting for a stable DolphinDB leader: 6 of 16 s (GF0409)";
    // The step has lasted for longer.
    let since_ms = Some(START_MS + 446_000);
    assert_eq!(still(waiting(), since_ms), format!("22:20:50       has waited for 4.0 s: {wait}"));
    assert_eq!(still(waiting(), None), format!("22:20:50       still waits: {wait}"));
    let text = still(halted(), Some(START_MS + 430_000));
    assert!(text.starts_with("22:20:50       halted for 20 s: db3: `node3` did not"), "{text}");
    assert!(text.ends_with("; `grayfin explain 4f1c` says what you can do"), "{text}");
}

#[test]
fn rollouts_in_a_list() {
    // The first one says itself how late it is.
    let list =
        show::draw_list(&[running(), super::status()], START_MS + 540_000, &TimeZone::UTC, 80);
    assert_screen("events-rollouts_in_a_list", &list.render(false));
    // Started again, it found two hosts on the new version.
    let mut ended = running();
    ended.state = RolloutState::Succeeded;
    ended.hosts.iter_mut().skip(1).for_each(|host| host.phase = HostPhase::Skipped);
    let next_year = START_MS + 100 * 86_400_000;
    let text = show::draw_list(&[ended], next_year, &TimeZone::UTC, 80).render(false);
    assert!(text.contains("  succeeded  2023-11-14  "), "{text}");
}

#[test]
fn a_list_names_a_failed_host_and_the_host_of_its_repair() {
    let failed_hosts = vec![super::status().hosts[1].host.clone()];
    let failure = RolloutStatus { state: RolloutState::Aborted, failed_hosts, ..super::status() };
    let mut repair = RolloutStatus { state: RolloutState::Succeeded, ..super::status() };
    repair.hosts[1].phase = HostPhase::Done;
    repair.untouched_hosts = [0, 2].map(|at| repair.hosts[at].host.clone()).into();

    let list = show::draw_list(&[repair, failure], START_MS + 540_000, &TimeZone::UTC, 80);
    assert_screen("events-a_failure_and_its_repair_in_a_list", &list.render(false));
}

#[test]
fn locks_and_explanations() {
    let locks = [LockStatus {
        cluster: "trade".parse().unwrap(),
        token: Token(7),
        host: Some("db2".parse().unwrap()),
        rollout: Some(RolloutId::new("4f1c").unwrap()),
        state: "asking".to_owned(),
        promised: vec!["db1".parse().unwrap()],
        awaited: vec!["db3".parse().unwrap()],
        debts: vec!["debt 1: recovery is suspended".to_owned()],
    }];
    assert_screen("events-locks_and_explanations", &show::draw_locks(&locks, 80).render(false));
    let mut explained = Explanation {
        ways_out: None,
        rollout: RolloutId::new("4f1c").unwrap(),
        state: RolloutState::Paused,
        waiting: Vec::new(),
        next: Some(("db3".parse().unwrap(), "its turn is now".to_owned())),
        way_back: "not needed".to_owned(),
        way_forward: vec!["controller `ctl3`: retry".to_owned()],
        commands: vec!["grayfin rollout resume 4f1c".to_owned()],
        gates: Vec::new(),
        situation: waiting().situation,
    };
    let text = show::draw_explanation(&explained, 80).render(false);
    assert_screen("events-explained_wait", &text);
    for status in [waiting(), halted()] {
        explained.situation = status.situation;
        ensure_fits_in_chinese(|width| show::draw_explanation(&explained, width));
    }
}

#[test]
fn hosts_fit_in_chinese() {
    let host = |name: &str, connected: bool| {
        let node = |kind, role| {
            [format!("{kind}-{name}").as_str(), role, "up", "2.00.8.12"].map(String::from).into()
        };
        let detail = "its agent is awaited: this coordinator has just been started. Check again \
                      in half a minute";
        let (code, subject) = (Code::AgentMissing, name.to_owned());
        let problem = Problem { code, subject, detail: detail.to_owned() };
        HostInfo {
            health: Vec::new(),
            ways_out: Vec::new(),
            failures: Vec::new(),
            host: name.parse().unwrap(),
            clusters: vec!["trade".parse().unwrap()],
            connected,
            agent_version: "0.1.0".to_owned(),
            boot_id: None,
            facts_age_ms: connected.then_some(1_200),
            nodes: vec![node("ctl", "controller"), node("dn", "data node")],
            open_lock: connected.then_some(Token(7)),
            lent_to: None,
            problems: if connected { Vec::new() } else { vec![problem] },
        }
    };
    let hosts = [host("shanghai-db1", true), host("shanghai-db2", false)];
    ensure_fits_in_chinese(|width| show::draw_hosts(&hosts, width));
}

#[test]
fn moments_are_told_in_the_readers_zone() {
    assert_eq!(format_time(START_MS, &TimeZone::UTC), "22:13:20");
    assert_eq!(format_time(u64::MAX, &TimeZone::UTC), "--:--:--");
    assert_eq!(format_day_time(START_MS, &TimeZone::UTC), "11-14 22:13");
}
