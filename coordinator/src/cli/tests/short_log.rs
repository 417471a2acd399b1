//! The short log. The files in `logs` are the output of `grayfin --json rollout watch` on labs of
//! three hosts.

use grayfin_language::Language;
use grayfin_types::{
    Code, Seq, Token,
    events::{Event, EventBody},
    host_sequence::{Report, ReportKind},
    reason::Reason,
    rollout::{CanaryStatus, RolloutState},
    step::Step,
};
use jiff::tz::TimeZone;
use unicode_width::UnicodeWidthStr;

use super::{assert_screen, events::events};
use crate::cli::watch::{event_line, short_line, short_log::ShortLog};

fn short_log(events: &[Event]) -> Vec<String> {
    let mut log = ShortLog::default();
    events.iter().flat_map(|it| log.push(it)).map(|it| short_line(&it, &TimeZone::UTC)).collect()
}

/// Compares the log with its snapshots, and returns its text.
fn assert_log(name: &str, json_lines: &str) -> String {
    let events: Vec<Event> =
        json_lines.lines().map(|it| serde_json::from_str(it).unwrap()).collect();
    let lines = short_log(&events);
    assert_eq!(lines[0], event_line(&events[0], &TimeZone::UTC));
    let text = lines.join("\n") + "\n";
    assert_screen(&format!("short_log-{name}"), &text);
    assert_screen(&format!("short_log-{name}-zh"), &Language::Chinese.translate(&text));
    text
}

fn assert_narrow(log: &str) {
    for line in log.lines().chain(Language::Chinese.translate(log).lines()) {
        assert!(line.width() <= 100, "{line}");
    }
}

/// Recorded at 0.7 of the vendor's documented timers, so that waits last long enough to show.
#[test]
fn the_log_of_a_successful_rollout_fits_one_page() {
    let log = assert_log("good", include_str!("logs/good.jsonl"));
    assert!(log.lines().count() <= 50);
    assert_narrow(&log);
}

#[test]
fn a_halt_ends_with_its_reason() {
    assert_log("halt", include_str!("logs/halt.jsonl"));
}

/// Events at these seconds after midnight.
fn timeline(bodies: Vec<(u64, EventBody)>) -> Vec<Event> {
    let sample = events().remove(1);
    let numbered = bodies.into_iter().zip(1..);
    numbered
        .map(|((second, body), seq)| Event {
            seq: Seq(seq),
            at_ms: second * 1_000,
            body,
            ..sample.clone()
        })
        .collect()
}

fn waits(code: Code, evidence: &str) -> EventBody {
    EventBody::Waiting { reasons: vec![Reason::new(code, "node1", evidence, "")] }
}

const CONTINUES: EventBody = EventBody::Waiting { reasons: Vec::new() };

fn reports(step: Step, kind: ReportKind) -> EventBody {
    let sample = events().into_iter().find_map(|it| {
        if let EventBody::Reported { report } = it.body { Some(report) } else { None }
    });
    EventBody::Reported { report: Report { step, kind, ..sample.unwrap() } }
}

#[test]
fn a_wait_shows_once_after_ten_seconds_however_its_text_changes() {
    let recovery = |evidence| waits(Code::RecoveryRunning, evidence);
    let brief =
        vec![(0, recovery("9 to go")), (9, CONTINUES), (15, recovery("9 to go")), (20, CONTINUES)];
    assert!(short_log(&timeline(brief)).is_empty());
    let long = vec![
        (0, recovery("9 to go")),
        (8, recovery("5 to go")),
        (16, recovery("1 to go")),
        (40, CONTINUES),
    ];
    assert_eq!(short_log(&timeline(long)), ["00:00:08    2  waits: node1: 5 to go (GF0407)"]);
}

#[test]
fn a_wait_shows_without_a_further_event() {
    let mut log = ShortLog::default();
    assert!(log.push(&timeline(vec![(5, waits(Code::RecoveryRunning, "9 to go"))])[0]).is_empty());
    assert_eq!([14_999, 15_000, 90_000].map(|now_ms| log.due_lines(now_ms).len()), [0, 1, 0]);
}

#[test]
fn lines_stay_in_order_when_an_election_overtakes_a_wait() {
    let election = EventBody::Lease { coordinator: 2, term: 7 };
    assert_eq!(
        short_log(&timeline(vec![
            (0, waits(Code::RecoveryRunning, "9 to go")),
            (3, election),
            (30, CONTINUES)
        ])),
        [
            "00:00:03    2  coordinator 2 leads, term 7",
            "00:00:10       waits: node1: 9 to go (GF0407)"
        ]
    );
}

#[test]
fn warnings_consents_and_changes_of_leader_show_at_once() {
    let alias = "node1".parse().unwrap();
    for body in [
        waits(Code::NodeSlow, "it is ten times slower"),
        waits(Code::CredentialsRefused, "the password is wrong"),
        waits(Code::OldNodeFails, "it fails queries"),
        waits(Code::AgentMissing, "its host agent is not connected"),
        EventBody::Operator { action: "accept-loss".to_owned(), reason: "a cache".to_owned() },
        EventBody::LeaderChanged { from: Some("ctl1".to_owned()), to: "ctl2".to_owned() },
        EventBody::Baseline { chunks: Vec::new(), kept: 3 },
        EventBody::Canary { canary: CanaryStatus { lost: 1, ..CanaryStatus::default() } },
        reports(
            Step::Start,
            ReportKind::Node { alias, state: "runs without its temporary settings".to_owned() },
        ),
        reports(
            Step::Start,
            ReportKind::Failed { code: Code::StartFailed, message: "it is retried".to_owned() },
        ),
    ] {
        let events = timeline(vec![(0, body)]);
        assert_eq!(short_log(&events), [event_line(&events[0], &TimeZone::UTC)]);
    }
}

#[test]
fn the_reason_of_a_halt_shows_although_its_code_has_shown_before() {
    let halt = EventBody::State { state: RolloutState::Halted };
    let lines = short_log(&timeline(vec![
        (0, waits(Code::RecoveryRunning, "9 to go")),
        (50, waits(Code::RecoveryRunning, "it does not end")),
        (50, halt),
    ]));
    assert!(lines.len() == 3 && lines[1].contains("it does not end"), "{lines:#?}");
}

#[test]
fn failed_writes_show_if_they_outlast_a_failover_and_then_so_does_their_end() {
    let canary = |problem: Option<&str>| EventBody::Canary {
        canary: CanaryStatus { problem: problem.map(str::to_owned), ..CanaryStatus::default() },
    };
    let lines =
        |seconds| short_log(&timeline(vec![(0, canary(Some("refused"))), (seconds, canary(None))]));
    assert_eq!([lines(1).len(), lines(12).len()], [0, 2]);
}

#[test]
fn a_long_step_says_each_minute_what_it_does() {
    let progress = |done| {
        reports(Step::Quiesce, ReportKind::Progress { done, total: 150, unit: "files".to_owned() })
    };
    assert_eq!(
        short_log(&timeline((1..150).map(|second| (second, progress(second))).collect())),
        [
            "00:01:00   60  db2: copying the backup while the nodes run, 60 of 150 files",
            "00:02:00  120  db2: copying the backup while the nodes run, 120 of 150 files",
        ]
    );
    let remark = |second| ReportKind::Node {
        alias: "node1".parse().unwrap(),
        state: format!("is still starting, {second} s"),
    };
    assert_eq!(
        short_log(&timeline((1..150).map(|it| (it, reports(Step::Start, remark(it)))).collect()))
            .len(),
        3
    );
}

#[test]
fn the_same_warning_about_another_host_shows_too() {
    let reasons = |host| vec![Reason::new(Code::AgentMissing, host, "it is not connected", "")];
    let wait = |host| EventBody::Waiting { reasons: reasons(host) };
    let denial = |host| EventBody::Permit {
        host: "db3".parse().unwrap(),
        token: Token(7),
        action: "node3".to_owned(),
        allowed: false,
        reasons: reasons(host),
    };
    for bodies in [["db1", "db1", "db2"].map(wait), ["db1", "db1", "db2"].map(denial)] {
        let lines = short_log(&timeline((0..).zip(bodies).collect()));
        assert!(lines.len() == 2 && lines[1].contains("db2"), "{lines:#?}");
    }
}

#[test]
fn a_retried_step_shows_and_a_first_attempt_does_not() {
    let lines = |is_retry: bool| {
        let EventBody::Reported { mut report } = reports(Step::Start, ReportKind::Started) else {
            panic!("it is a report")
        };
        report.undo = false;
        report.detail = if is_retry { "attempt 2".to_owned() } else { String::new() };
        short_log(&timeline(vec![(0, EventBody::Reported { report })])).len()
    };
    assert_eq!([lines(false), lines(true)], [0, 1]);
}

#[test]
fn a_remark_about_a_node_hides_no_other() {
    let remarks = ["ctl1 is still starting, 5 s", "ctl1 refuses the login"].map(|state| {
        let alias = "node1".parse().unwrap();
        reports(Step::Start, ReportKind::Node { alias, state: state.to_owned() })
    });
    assert_eq!(short_log(&timeline((0..).zip(remarks).collect())).len(), 2);
}

#[test]
fn routine_waits_fit_one_line_until_they_halt_the_rollout() {
    let chunk = "chunk 03e529f4-92ad-25f8-0402-71b065dc8e55 is RECOVERING at version 15";
    let reasons = vec![
        Reason::new(Code::ChunksRecovering, "/trades/20270101", chunk, ""),
        Reason::new(Code::RecoveryRunning, "trade", "12 recovery tasks wait or run", ""),
        Reason::new(Code::NotCaughtUp, "ctl1", "it has followed `ctl2` for 2 of 11 s", ""),
    ];
    let halt = EventBody::State { state: RolloutState::Halted };
    let lines = short_log(&timeline(vec![(0, EventBody::Waiting { reasons }), (3_600, halt)]));

    assert_narrow(&lines[0]);
    assert!(["chunks are recovering", "GF0407", "GF0409"].iter().all(|it| lines[0].contains(it)));
    assert!(Language::Chinese.translate(&lines[0]).contains("等待中：有分区正在恢复"));
    assert!(!lines[0].contains("03e529f4") && lines[1].contains(chunk), "{lines:#?}");
}
