//! Whole texts as people see them.

mod as_typed;
mod events;
pub(crate) mod fleets;
mod halts;
pub(crate) mod plans;
mod rollouts;
mod short_log;

use grayfin_language::Language;
use grayfin_types::{
    Code, Seq,
    host_sequence::SequenceState,
    reason::{Reason, Responsible},
    rollout::{CanaryStatus, HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::ActionKind,
    status_view::{
        Estimate, HostGroup, HostSummary, OperatorAction, Progress, RolloutHealth, StatusView, Wait,
    },
    step::Step,
};
use unicode_width::UnicodeWidthStr;

use super::*;
use crate::cli::text::Text;

/// Compares a screen with its snapshot in `screens`. `UPDATE_EXPECT=1` rewrites the snapshot.
fn assert_screen(name: &str, screen: &str) {
    let file = format!("{}/src/cli/tests/screens/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    expect_test::expect_file![file].assert_eq(screen);
}

/// A command is never broken.
fn fits_unless_command(line: &str, width: usize) -> bool {
    line.width() <= width || line.trim_start().starts_with('`')
}

/// Checks that narrower and wider terminals show the same words, in lines that fit.
fn ensure_fits(drawn: impl Fn(usize) -> String) {
    let usual = drawn(80);
    for width in [60, 100] {
        let text = drawn(width);
        assert!(text.split_whitespace().eq(usual.split_whitespace()), "{width} columns:\n{text}");
        assert!(
            text.lines().all(|line| fits_unless_command(line, width)),
            "{width} columns:\n{text}"
        );
    }
}

/// Checks that a screen is Chinese for its reader, in lines that fit.
pub(crate) fn ensure_fits_in_chinese(draw: impl Fn(usize) -> Text) {
    for width in [60, 80, 200] {
        let text = Language::Chinese.with_language(|| draw(width)).render(false);
        assert!(!text.is_ascii(), "{text}");
        // A digest is never broken.
        let has_digest =
            |line: &str| line.split(' ').any(|word| word.len() == 64 && word.is_ascii());
        let fits = |line: &str| fits_unless_command(line, width) || has_digest(line);
        assert!(text.lines().all(fits), "{width} columns:\n{text}");
    }
}

/// Checks that whoever sees no colours misses nothing.
fn ensure_colours_say_nothing(text: &Text) {
    let mut painted = text.render(true);
    assert!(painted.contains("\x1b["), "{painted}");
    for code in ["0", "1", "2", "31", "32", "33"] {
        painted = painted.replace(&format!("\x1b[{code}m"), "");
    }
    assert_eq!(painted, text.render(false));
}

const START_MS: u64 = 1_700_000_000_000;

fn host_status(host: &str, phase: HostPhase, started_ms: Option<u64>) -> HostStatus {
    HostStatus {
        leave_down: None,
        units_down: Vec::new(),
        missing_objects: Vec::new(),
        vouches: Vec::new(),
        host: host.parse().unwrap(),
        phase,
        sequence: None,
        started_ms,
        ended_ms: None,
        backup: None,
    }
}

/// A halted rollout, without its status view.
pub(crate) fn status() -> RolloutStatus {
    let mut failed = host_status("db3", HostPhase::Failed, Some(START_MS + 330_000));
    failed.sequence = Some(SequenceState::Failed {
        step: Step::Start,
        code: Code::StartFailed,
        message: "node3 exited".to_owned(),
        first_start: true,
    });
    let mut done = host_status("db2", HostPhase::Done, Some(START_MS + 70_000));
    done.ended_ms = Some(START_MS + 320_000);
    RolloutStatus {
        silent_ms: None,
        planned_pause: false,
        from: vec!["2.00.8.10".parse().unwrap()],
        id: RolloutId::new("4f1c").unwrap(),
        cluster: "trade".parse().unwrap(),
        target: "2.00.8.12".parse().unwrap(),
        plan_hash: "0".repeat(64),
        state: RolloutState::Halted,
        hosts: vec![done, failed, host_status("db1", HostPhase::Staged, None)],
        waiting: vec![Reason::new(
            Code::StartFailed,
            "db3",
            "node3 exited",
            "`grayfin rollout retry 4f1c`",
        )],
        waiting_since_ms: Some(START_MS + 430_000),
        canary: CanaryStatus {
            state: "writing".into(),
            verified: 12_000,
            longest_gap_ms: 340,
            ..CanaryStatus::default()
        },
        data_loss: None,
        unverified_rows: None,
        leader_changes: 0,
        last_seq: Seq(42),
        by: "ann".to_owned(),
        started_ms: START_MS,
        ended_ms: None,
        stale: false,
        turn: None,
        restart: false,
        isolated: Vec::new(),
        failed_hosts: Vec::new(),
        rollback: false,
        repair: Vec::new(),
        ways_out: None,
        unapplied_settings: Vec::new(),
        missed_jobs: Vec::new(),
        unjudged_checks: [].into(),
        caveats: grayfin_types::caveats::Caveats::default(),
        already_done: Vec::new(),
        untouched_hosts: Vec::new(),
        change: None,
        situation: None,
    }
}

fn host_now(host: &str, group: HostGroup, step: &str) -> HostSummary {
    HostSummary {
        host: host.parse().unwrap(),
        group,
        step: step.to_owned(),
        progress: None,
        started_ms: None,
        ended_ms: None,
        left_ms: None,
        leads: false,
    }
}

/// The second of three hosts is being backed up.
pub(crate) fn running() -> RolloutStatus {
    let mut done = host_now("db2", HostGroup::Done, "done");
    (done.started_ms, done.ended_ms) = (Some(START_MS + 70_000), Some(START_MS + 320_000));
    let mut turn = host_now("db3", HostGroup::InProgress, "backing up, 1.2 of 3.4 GiB");
    (turn.started_ms, turn.left_ms) = (Some(START_MS + 330_000), Some(130_000));
    let mut last = host_now("db1", HostGroup::Pending, "prepared, waits for its turn");
    (last.left_ms, last.leads) = (Some(250_000), true);
    let now = StatusView {
        health: None,
        at_ms: START_MS + 450_000,
        rollout_health: RolloutHealth::Working,
        now: "upgrading db3, host 2 of 3".to_owned(),
        since_ms: Some(START_MS + 388_000),
        limit_ms: Some(1_860_000),
        left: Some(Estimate { ms: 370_000, basis: "as long as 1 host took".to_owned() }),
        hosts: vec![done, turn, last],
        leader: Some("ctl1".to_owned()),
        canary: "0 lost of 12,000 rows read back, longest gap 0.3 s".to_owned(),
        waits: Vec::new(),
        actions: Vec::new(),
        unsent: Vec::new(),
        traffic: Vec::new(),
        comparison: None,
    };
    RolloutStatus {
        state: RolloutState::Running,
        waiting: Vec::new(),
        waiting_since_ms: None,
        situation: Some(now),
        ..status()
    }
}

fn changed(status: RolloutStatus, change: impl FnOnce(&mut StatusView)) -> RolloutStatus {
    let mut now = status.situation.clone().unwrap();
    change(&mut now);
    RolloutStatus { situation: Some(now), ..status }
}

/// The second host is up, and the cluster is not whole yet.
fn waiting() -> RolloutStatus {
    changed(running(), |now| {
        "checking the cluster after db3, host 2 of 3".clone_into(&mut now.now);
        now.rollout_health = RolloutHealth::Waiting;
        (now.since_ms, now.limit_ms) = (Some(START_MS + 440_000), Some(3_600_000));
        "up, being checked".clone_into(&mut now.hosts[1].step);
        now.waits.push(Wait {
            code: Code::NotCaughtUp,
            text: "Waiting for a stable DolphinDB leader: 6 of 16 s".to_owned(),
            progress: Some(Progress { done: 6_000, total: 16_000, unit: "ms".to_owned() }),
            responsible: Responsible::Automatic,
            remedy: "it catches up automatically".into(),
        });
    })
}

/// The second host did not start with the new version.
fn halted() -> RolloutStatus {
    let action = |command: &str, effect: &str| OperatorAction {
        kind: ActionKind::Retry,
        command: command.to_owned(),
        effect: effect.to_owned(),
    };
    let halted = changed(running(), |now| {
        "halted, db3 failed while starting".clone_into(&mut now.now);
        now.rollout_health = RolloutHealth::Halted;
        (now.since_ms, now.limit_ms, now.left) = (Some(START_MS + 430_000), None, None);
        now.hosts[1].group = HostGroup::Failed;
        "failed while starting".clone_into(&mut now.hosts[1].step);
        now.hosts.iter_mut().for_each(|host| host.left_ms = None);
        now.waits.push(Wait {
            code: Code::StartFailed,
            text: "db3: `node3` did not start in 3 attempts; its log node3.log says: <ERROR> :The \
                   license has expired."
                .to_owned(),
            progress: None,
            responsible: Responsible::You,
            remedy: "fix the cause, then `grayfin rollout retry 4f1c`; if that does not help, see \
                     `grayfin explain 4f1c`"
                .into(),
        });
        now.actions = vec![
            action("grayfin rollout retry 4f1c", "try db3 again from where it failed"),
            action("grayfin rollout abort 4f1c", "start db3 with 2.00.8.12, then end the rollout"),
        ];
    });
    RolloutStatus { state: RolloutState::Halted, ..halted }
}

/// The sixty-second of a hundred hosts is worked on.
pub(crate) fn hundred() -> RolloutStatus {
    let mut many = running();
    let now = many.situation.as_mut().unwrap();
    now.leader = None;
    now.hosts = (1..=100)
        .map(|number| {
            let (group, step) = match number {
                ..62 => (HostGroup::Done, "done"),
                62 => (HostGroup::InProgress, "stopping the data nodes"),
                _ => (HostGroup::Pending, "prepared, waits for its turn"),
            };
            let mut host = host_now(&format!("db{number}"), group, step);
            match group {
                HostGroup::Done => {
                    (host.started_ms, host.ended_ms) = (Some(START_MS), Some(START_MS + 250_000));
                }
                HostGroup::InProgress => {
                    (host.started_ms, host.left_ms) = (Some(START_MS + 330_000), Some(130_000));
                }
                HostGroup::Pending | HostGroup::Skipped | HostGroup::Failed | HostGroup::Other => {
                    host.left_ms = Some(250_000);
                }
            }
            host
        })
        .collect();
    many
}

fn refused(line: &str) -> clap::Error {
    let args: Vec<OsString> = line.split(' ').map(OsString::from).collect();
    improve_clap_error(Cli::try_parse_from(&args).unwrap_err(), &args)
}

#[test]
fn a_command_of_the_other_program_is_named_with_it() {
    for (line, meant) in [
        ("grayfin join db1:7430", "'grayfin-agent join'"),
        ("grayfin doctor", "'grayfin-agent doctor'"),
        ("grayfin pause", "'rollout pause'"),
        ("grayfin rollout status 4f1c —json", "tip: `—` is not `-`"),
    ] {
        let text = refused(line).to_string();
        assert!(text.contains(meant), "{text}");
    }
    let other = refused("grayfin rollout abort --reason 停止，重启 --jsn").to_string();
    assert!(!other.contains("type it anew"), "{other}");
}

#[test]
fn a_bad_command_line_is_a_document_for_programs() {
    let error = to_usage_error(&refused("grayfin --json join"));
    assert_eq!(error.message, "unrecognized subcommand 'join'");
    assert!(error.hints.concat().contains("'grayfin-agent join'"), "{error:?}");
    let error = to_usage_error(&refused("grayfin --json preflight trade"));
    assert!(error.message.contains("--to <VERSION>"), "{error:?}");
    assert_eq!((error.exit, error.code), (Exit::Usage, None));
    let error = to_usage_error(&refused("grayfin --json rollout"));
    assert!(error.message.contains("command"), "{error:?}");
}

#[test]
fn the_command_line_is_well_formed() {
    Cli::command().debug_assert();
}

/// Scripts of sites have them.
#[test]
fn command_lines_of_the_first_builds_are_understood() {
    for line in include_str!("../../../tests/earlier/commands.txt").lines() {
        let words = join_canary(line.split_whitespace().map(OsString::from));
        let read = Cli::try_parse_from(words);
        assert!(read.is_ok(), "{line}: {}", read.unwrap_err());
    }
}

#[test]
fn a_canary_table_takes_two_words_and_swallows_no_third() {
    let line = ["grayfin", "plan", "--canary", "table", "dfs://c.t", "trade", "--to", "1"];
    let joined = join_canary(line.map(OsString::from));
    assert_eq!(joined[3], "table:dfs://c.t");
    let cli = Cli::try_parse_from(joined).unwrap();
    assert!(
        matches!(cli.command, Command::Plan { plan, .. } if plan.cluster.cluster == "trade".parse().ok())
    );
}
