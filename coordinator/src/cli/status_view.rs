//! Renders the coordinator's status view of a rollout on a terminal.

mod halt;

use grayfin_coordinator_core::status_view::lists;
use grayfin_types::{
    Code, RolloutKind,
    health::{ClusterHealth, HealthLevel},
    plan::PlanResponse,
    reason::{Finding, Responsible},
    rollout::{RolloutState, RolloutStatus},
    status_view::{
        Check, CheckResult, HostGroup, HostSummary, Preflight, PreflightOutcome, RolloutHealth,
        StatusView, Wait,
    },
    text::{format_duration, format_estimate, pluralize},
    ways_out::WaysOut,
};

use self::halt::HaltScreen;
use crate::cli::{
    output::WIDTH,
    text::{TableRow, Text, Tone},
    ways_out,
};
use crate::event_text::rollout_title;
use crate::legacy::coordinators::{fallback_note, fallback_preflight, fallback_status};
use crate::legacy::text::is_watch;

pub(super) const STALE: &str = "This may be old: the leading coordinator does not answer.";

/// Wide enough for most steps with their progress.
const STEP_WIDTH: usize = 30;

/// After a wait this long, the view also shows how it clears.
const LONG_MS: u64 = 120_000;

/// Width and level of detail of the status screen.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StatusLayout {
    /// Columns of the terminal.
    pub(crate) width: usize,
    /// The maximum number of hosts shown; the rest are counted.
    pub(crate) hosts_max: usize,
    /// The age of the response, added to running durations.
    pub(crate) later_ms: u64,
    /// Also show how waits clear automatically, and commands that are not needed now.
    pub(crate) full: bool,
}

impl StatusLayout {
    /// Full detail, as of the time of the response.
    pub(crate) const fn full(width: usize) -> Self {
        Self { width, hosts_max: usize::MAX, later_ms: 0, full: true }
    }
}

/// Returns the coordinator's status view, or a fallback derived from an older coordinator's response.
pub(crate) fn from_status(status: &RolloutStatus) -> StatusView {
    status.situation.clone().unwrap_or_else(|| fallback_status(status))
}

pub(crate) fn draw_rollout(status: &RolloutStatus, layout: StatusLayout) -> Text {
    let now = &from_status(status);
    let layout = StatusLayout { width: layout.width.min(WIDTH), ..layout };
    let now_ms = now.at_ms.saturating_add(layout.later_ms);
    let title = format!("{}: {}", rollout_title(status), now.now);
    let took = format_duration(status.ended_ms.unwrap_or(now_ms).saturating_sub(status.started_ms));
    let left = now.left.as_ref().map(|left| left.ms.saturating_sub(layout.later_ms));
    let left = left.map_or_else(String::new, |ms| format!(", about {} left", format_estimate(ms)));
    let (id, by) = (&status.id, &status.by);
    let begun = match status.kind() {
        RolloutKind::Rollback => format!("rollback {id} by {by}: {took}{left}"),
        RolloutKind::Upgrade | RolloutKind::Restart | RolloutKind::Turn => {
            format!("rollout {id} by {by}: {took}{left}")
        }
    };
    let is_halted = now.standing == RolloutHealth::Halted;
    if let Some(found) = status.ways_out.as_ref().filter(|it| is_halted && it.is_repair()) {
        let times = [Some(begun), describe_elapsed(now, now_ms)].into_iter().flatten();
        let times = Vec::from_iter(times).join("; ");
        return HaltScreen { id, title, times, view: now, ways_out: found, now_ms }.draw(layout);
    }
    let mut out = Text::default();
    out.paragraph(title_tone(status, now), "", &title, layout.width);
    out.paragraph(Tone::Plain, "", &begun, layout.width);
    if let Some(lasts) = describe_elapsed(now, now_ms) {
        out.line(Tone::Plain, lasts);
    }
    if status.stale {
        out.paragraph(Tone::Wait, "", STALE, layout.width);
    }
    out.blank_line();
    draw_host_table(&mut out, now, now_ms, layout);
    // On a small terminal this goes before any host does.
    if layout.hosts_max == usize::MAX {
        draw_comparison(&mut out, now, layout.width);
    }
    let mut against = now.waits.clone();
    if is_halted {
        // This output is final. An on-call operator reads its last lines: whether writes continue, what is wrong, and
        // what to do first.
        draw_advice(&mut out, now, status.ways_out.as_ref(), layout);
        out.blank_line();
        against.reverse();
    }
    out.paragraph(Tone::Plain, "canary: ", &now.canary, layout.width);
    draw_traffic(&mut out, now, layout.width);
    draw_rollout_health(&mut out, now, status.kind().is_turn(), layout.width);
    let waited_ms = status.waiting_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
    draw_waits(
        &mut out,
        &against,
        StatusLayout { full: layout.full || waited_ms >= LONG_MS, ..layout },
    );
    draw_failed_notifications(&mut out, now, layout.width);
    if !is_halted
        && (layout.full || !matches!(now.standing, RolloutHealth::Working | RolloutHealth::Waiting))
    {
        draw_advice(&mut out, now, status.ways_out.as_ref(), layout);
    }
    if status.situation.is_none() {
        out.blank_line();
        out.paragraph(Tone::Faint, "", &fallback_note(&status.id), layout.width);
    }
    out
}

/// Draws the ways out, and the commands that they do not name.
pub(super) fn draw_advice(
    out: &mut Text,
    now: &StatusView,
    found: Option<&WaysOut>,
    layout: StatusLayout,
) {
    let mut now = now.clone();
    if let Some(found) = found {
        ways_out::append(out, found, layout.width);
        now.actions.retain(|it| !found.has_command(&it.command));
    }
    draw_actions(out, &now, layout);
}

fn title_tone(status: &RolloutStatus, now: &StatusView) -> Tone {
    match now.standing {
        RolloutHealth::Halted => Tone::Bad,
        RolloutHealth::NeedsOperator => Tone::Wait,
        RolloutHealth::Ended if status.state == RolloutState::Succeeded => Tone::Good,
        RolloutHealth::Ended => Tone::Bad,
        RolloutHealth::Working | RolloutHealth::Waiting | RolloutHealth::Other => Tone::Title,
    }
}

/// Describes how long the current activity has lasted, and its timeout.
pub(super) fn describe_elapsed(now: &StatusView, now_ms: u64) -> Option<String> {
    let since_ms = now.since_ms.filter(|_| now.standing != RolloutHealth::Ended)?;
    let in_turn = now.hosts.iter().any(|host| host.group == HostGroup::InProgress);
    let label = if now.standing == RolloutHealth::Halted {
        "halted for"
    } else if in_turn || now.limit_ms.is_some() {
        "this step:"
    } else {
        "has waited for"
    };
    let limit =
        now.limit_ms.map_or_else(String::new, |ms| format!(", {} at most", format_duration(ms)));
    Some(format!("{label} {}{limit}", format_duration(now_ms.saturating_sub(since_ms))))
}

fn draw_host_table(out: &mut Text, now: &StatusView, now_ms: u64, layout: StatusLayout) {
    let (shown, hidden) = visible_hosts(&now.hosts, layout.hosts_max);
    let timed = shown.iter().any(|host| host.left_ms.is_some());
    // Padding keeps the columns stable while their contents change.
    let step = format!("{:<STEP_WIDTH$}", "STEP");
    let mut rows = vec![host_row(Tone::Title, ["HOST", &step, "TIME  ", "LEFT"], timed)];
    rows.extend(shown.iter().map(|host| {
        let name = if host.leads { format!("{} *", host.host) } else { host.host.to_string() };
        let time = host.started_ms.map_or_else(String::new, |started| {
            format_duration(host.ended_ms.unwrap_or(now_ms).saturating_sub(started))
        });
        let later_ms = if host.group == HostGroup::InProgress { layout.later_ms } else { 0 };
        let left = host.left_ms.map_or_else(String::new, |ms| {
            format!("about {}", format_estimate(ms.saturating_sub(later_ms)))
        });
        host_row(host_tone(host), [&name, &host.step, &time, &left], timed)
    }));
    if !now.hosts.is_empty() {
        out.table(&rows, 1, layout.width);
    }
    if !hidden.is_empty() {
        out.line(Tone::Faint, hidden);
    }
    out.blank_line();
    let leads = now.hosts.iter().find(|host| host.leads);
    if let Some((leader, host)) = now.leader.as_ref().zip(leads) {
        let is_shown = shown.iter().any(|host| host.leads);
        let name = if is_shown { "*" } else { host.host.as_str() };
        let text = format!("{name} has the leading DolphinDB controller, {leader}");
        out.paragraph(Tone::Plain, "", &text, layout.width);
    }
}

/// Below the times: a terminal of 80 columns has no room beside them.
fn draw_memory(out: &mut Text, nodes: &[grayfin_types::status_view::ComparisonRow], width: usize) {
    let mut rows = vec![TableRow::new(Tone::Title, ["NODE", "MEMORY BEFORE", "NOW", "LIMIT"])];
    for row in nodes {
        let Some([before, now, limit]) = row.memory() else { continue };
        let cells: [&str; 4] = [&row.node, &before, &now, &limit];
        rows.push(TableRow::new(Tone::Plain, cells));
    }
    if rows.len() > 1 {
        out.blank_line();
        out.table(&rows, 3, width);
    }
}

/// Draws how the upgraded nodes do, beside how they did before.
pub(super) fn draw_comparison(out: &mut Text, now: &StatusView, width: usize) {
    let Some(comparison) = &now.comparison else { return };
    let head = ["NODE", "QUERY BEFORE", "NOW", "PING BEFORE", "NOW", "RESULT"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for row in &comparison.rows {
        let [query_before, query_now, ping_before, ping_now] = row.times();
        // The last row stands for all old nodes; the others are names.
        let node = if row.result.is_empty() {
            grayfin_language::translate(&row.node)
        } else {
            row.node.as_str().into()
        };
        let cells: [&str; 6] =
            [&node, &query_before, &query_now, &ping_before, &ping_now, &row.result];
        rows.push(TableRow::new(if row.failed { Tone::Bad } else { Tone::Plain }, cells));
    }
    if rows.len() > 1 {
        out.blank_line();
        out.table(&rows, 5, width);
    }
    draw_memory(out, &comparison.rows, width);
    for note in &comparison.notes {
        out.paragraph(Tone::Plain, "", note, width);
    }
    if rows.len() > 1 {
        out.blank_line();
    }
}

fn host_row(tone: Tone, [host, step, time, left]: [&str; 4], timed: bool) -> TableRow {
    if timed {
        TableRow::new(tone, [host, step, time, left])
    } else {
        TableRow::new(tone, [host, step, time])
    }
}

const fn host_tone(host: &HostSummary) -> Tone {
    match host.group {
        HostGroup::InProgress => Tone::Title,
        HostGroup::Failed => Tone::Bad,
        HostGroup::Done => Tone::Good,
        HostGroup::Pending | HostGroup::Skipped | HostGroup::Other => Tone::Plain,
    }
}

/// Selects the hosts around the current one if not all fit, and summarizes the rest.
fn visible_hosts(hosts: &[HostSummary], max: usize) -> (Vec<&HostSummary>, String) {
    if hosts.len() <= max {
        return (hosts.iter().collect(), String::new());
    }
    let matters =
        |host: &HostSummary| matches!(host.group, HostGroup::InProgress | HostGroup::Failed);
    let to_come = || hosts.iter().position(|host| host.group == HostGroup::Pending);
    let centre = hosts.iter().position(matters).or_else(to_come).unwrap_or(0);
    let mut order: Vec<(usize, &HostSummary)> = hosts.iter().enumerate().collect();
    order.sort_by_key(|(at, host)| (!matters(host), at.abs_diff(centre)));
    let hidden = order.split_off(max.max(1));
    order.sort_by_key(|(at, _)| *at);
    let words = [
        (HostGroup::Done, "done"),
        (HostGroup::Pending, "waiting"),
        (HostGroup::Skipped, "left out"),
        (HostGroup::Failed, "failed"),
    ];
    let many = |group: HostGroup| hidden.iter().filter(|(_, host)| host.group == group).count();
    let words = words.into_iter().map(|(group, word)| (many(group), word));
    let words = words.filter(|(many, _)| *many > 0).map(|(many, word)| format!("{many} {word}"));
    let words: Vec<String> = words.collect();
    let mut others = pluralize(hidden.len(), "more host");
    if !words.is_empty() {
        others.push_str(&format!(": {}", words.join(", ")));
    }
    (order.into_iter().map(|(_, host)| host).collect(), others)
}

/// Labels who must act; "wait" if the condition clears automatically.
const fn responsible_label(who: Responsible) -> &'static str {
    if matches!(who, Responsible::Automatic) { "wait" } else { who.describe() }
}

/// Draws what blocks progress, and who can clear it.
pub(super) fn draw_waits(out: &mut Text, waits: &[Wait], layout: StatusLayout) {
    if !waits.is_empty() {
        out.blank_line();
    }
    for wait in waits {
        draw_wait(out, wait, &translate_cause(wait), usize::MAX, layout);
    }
}

fn translate_cause(wait: &Wait) -> String {
    grayfin_language::translate(&format!("{} ({})", wait.text, wait.code)).into_owned()
}

/// Only its cause is shortened to `lines_max`: half a remedy could lack its warning.
fn draw_wait(out: &mut Text, wait: &Wait, cause: &str, lines_max: usize, layout: StatusLayout) {
    let itself = wait.who == Responsible::Automatic;
    let tone = if itself { Tone::Wait } else { Tone::Bad };
    out.abridged_paragraph(tone, cause, lines_max, layout.width);
    if !wait.remedy.is_empty() && (layout.full || !itself) {
        let label = format!("  {}: ", responsible_label(wait.who));
        out.paragraph(Tone::Plain, &label, &wait.remedy, layout.width);
    }
}

/// A rollout that goes well, or has gone well, needs no line for a healthy cluster.
pub(super) fn draw_rollout_health(
    out: &mut Text,
    now: &StatusView,
    names_cluster: bool,
    width: usize,
) {
    let stands = matches!(now.standing, RolloutHealth::NeedsOperator | RolloutHealth::Halted);
    if let Some(health) = now.health.as_ref().filter(|it| stands || it.is_notable()) {
        draw_health(out, health, names_cluster, width);
    }
}

pub(super) fn draw_health(
    out: &mut Text,
    health: &ClusterHealth,
    names_cluster: bool,
    width: usize,
) {
    let tone = match health.level {
        HealthLevel::Serves => Tone::Plain,
        HealthLevel::Degraded if !health.alarm => Tone::Wait,
        HealthLevel::Degraded | HealthLevel::Outage | HealthLevel::Unknown => Tone::Bad,
    };
    if names_cluster {
        out.named_paragraph(tone, health.cluster.as_str(), &health.text, width);
    } else {
        out.paragraph(tone, "", &health.text, width);
    }
    health.notes.iter().for_each(|note| out.paragraph(Tone::Plain, "", note, width));
}

/// Draws the hosts that are out of the site's load balancer, and the failed ones that are not.
pub(super) fn draw_traffic(out: &mut Text, now: &StatusView, width: usize) {
    for note in &now.traffic {
        out.paragraph(Tone::Plain, "traffic: ", note, width);
    }
}

/// Draws the notifications that failed: an operator may rely on them.
pub(super) fn draw_failed_notifications(out: &mut Text, now: &StatusView, width: usize) {
    for why in &now.unsent {
        out.blank_line();
        let text = format!("You were not told of this: {why} ({})", Code::NoticeFailed);
        out.paragraph(Tone::Bad, "", &text, width);
        out.paragraph(Tone::Plain, "  you: ", "`grayfin notify test` retries it", width);
    }
}

/// Draws the available actions. The live view omits the `watch` command.
fn draw_actions(out: &mut Text, now: &StatusView, layout: StatusLayout) {
    let mut rows = vec![TableRow::new(Tone::Title, ["YOU CAN", ""])];
    for action in now.actions.iter().filter(|action| layout.full || !is_watch(action)) {
        rows.push(TableRow::new(Tone::Plain, [&format!("  {}", action.command), &action.effect]));
    }
    if let Some(wait) = now.waits.iter().find(|wait| wait.who != Responsible::Automatic) {
        let command = format!("  grayfin help {}", wait.code);
        rows.push(TableRow::new(Tone::Plain, [&command, "explain this code"]));
    }
    if rows.len() > 1 {
        out.blank_line();
        out.table(&rows, 1, layout.width);
    }
}

/// Draws every check, those that block or wait first, and the result.
pub(crate) fn draw_preflight(answer: &PlanResponse, verbose: bool, width: usize) -> Text {
    let preflight = preflight_result(answer);
    let mut out = Text::default();
    if preflight.outcome != PreflightOutcome::NothingToDo {
        if verbose {
            draw_checks(&mut out, &preflight.checks, width);
        } else {
            draw_blockers(&mut out, &preflight.checks, width);
            draw_notes(&mut out, &answer.findings, width);
        }
        out.blank_line();
    }
    out.paragraph(outcome_tone(preflight.outcome), "", &preflight.text, width);
    out
}

/// Draws what the checks have to add.
fn draw_notes(out: &mut Text, findings: &[Finding], width: usize) {
    for finding in findings.iter().filter(|it| it.outcome(findings) != CheckResult::NotJudged) {
        if let Some(note) = &finding.note {
            let label = if finding.decision.is_pass() {
                format!("`{}` passes, with a note: ", finding.gate)
            } else {
                format!("`{}` also has a note: ", finding.gate)
            };
            out.paragraph(Tone::Wait, "", &(label + note), width);
        }
    }
}

/// Draws the checks that do not pass, and counts the others.
pub(crate) fn draw_blockers(out: &mut Text, all: &[Check], width: usize) {
    let stands = |check: &&Check| !matches!(check.result, CheckResult::Pass);
    let open: Vec<Check> = all.iter().filter(stands).cloned().collect();
    if !open.is_empty() {
        draw_checks(out, &open, width);
    }
    out.line(Tone::Plain, format!("{} of {} checks pass", all.len() - open.len(), all.len()));
}

/// Draws the checks listed in an explanation.
pub(crate) fn draw_findings(out: &mut Text, findings: &[Finding], width: usize) {
    draw_blockers(out, &lists::describe_checks(findings), width);
}

/// Returns the coordinator's preflight result, or a fallback derived from an older coordinator's response.
pub(crate) fn preflight_result(answer: &PlanResponse) -> Preflight {
    answer.preflight.clone().unwrap_or_else(|| fallback_preflight(answer))
}

pub(crate) const fn outcome_tone(outcome: PreflightOutcome) -> Tone {
    match outcome {
        PreflightOutcome::Ready | PreflightOutcome::NothingToDo => Tone::Good,
        PreflightOutcome::Wait => Tone::Wait,
        PreflightOutcome::Block => Tone::Bad,
        PreflightOutcome::Other => Tone::Plain,
    }
}

fn draw_checks(out: &mut Text, checks: &[Check], width: usize) {
    let mut rows = vec![TableRow::new(Tone::Title, ["CHECK", "RESULT", "WHAT WAS SEEN"])];
    for check in checks {
        let (word, tone) = match check.result {
            CheckResult::Block => ("BLOCK", Tone::Bad),
            CheckResult::Wait => ("WAIT", Tone::Wait),
            CheckResult::Overridden => ("ignored", Tone::Wait),
            CheckResult::NotJudged => ("not judged", Tone::Wait),
            CheckResult::Pass => ("pass", Tone::Plain),
            CheckResult::Other => ("?", Tone::Plain),
        };
        let code = check.code.map_or_else(String::new, |code| format!(" ({code})"));
        let row = TableRow::new(tone, [&check.name, word, &format!("{}{code}", check.seen)]);
        let who = check.who.filter(|_| !check.remedy.is_empty());
        rows.push(match who {
            // A command wrapped inside a column cannot be copied.
            Some(who) => row.with_note(&format!("  {}: ", responsible_label(who)), &check.remedy),
            None => row,
        });
    }
    out.table(&rows, 2, width);
}
