//! Renders the coordinator's status view of a rollout on a terminal.

mod halt;

use grayfin_coordinator_core::{
    state::{code_policy::code_policy, deadlines::WaitClass},
    status_view::lists,
};
use grayfin_types::{
    Code, RolloutKind,
    health::{ClusterHealth, HealthLevel},
    plan::PlanResponse,
    reason::{CheckReport, Responsible},
    rollout::{RolloutState, RolloutStatus},
    status_view::ActionKind,
    status_view::{
        Check, CheckResult, ComparisonRow, HostGroup, HostSummary, Preflight, PreflightOutcome,
        RolloutHealth, StatusView, Wait,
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

pub(super) const STALE: &str = "This may be old: the leading coordinator does not answer.";

/// Wide enough for most steps with their progress.
const STEP_WIDTH: usize = 30;

/// After a wait this long, the view also shows how it clears.
const LONG_WAIT_MS: u64 = 120_000;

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

/// Returns the coordinator's status view, or as much of one as the status itself holds.
pub(crate) fn from_status(status: &RolloutStatus) -> StatusView {
    let derive = || {
        grayfin_coordinator_core::status_view::from_status(
            status,
            grayfin_proto::util::clock::system_ms(),
        )
    };
    status.situation.clone().unwrap_or_else(derive)
}

pub(crate) fn draw_rollout(status: &RolloutStatus, layout: StatusLayout) -> Text {
    let view = &from_status(status);
    let layout = StatusLayout { width: layout.width.min(WIDTH), ..layout };
    let now_ms = view.at_ms.saturating_add(layout.later_ms);

    let title = format!("{}: {}", rollout_title(status), view.now);
    let id = &status.id;
    let remaining_ms =
        view.left.as_ref().map(|estimate| estimate.ms.saturating_sub(layout.later_ms));
    let subtitle = rollout_subtitle(status, now_ms, remaining_ms);

    let is_halted = view.rollout_health == RolloutHealth::Halted;
    if let Some(ways) = status.ways_out.as_ref().filter(|it| is_halted && it.is_repair()) {
        let times = [Some(subtitle), describe_elapsed(view, now_ms)].into_iter().flatten();
        let times = Vec::from_iter(times).join("; ");
        return HaltScreen { id, title, times, view, ways_out: ways, now_ms }.draw(layout);
    }

    let mut out = Text::default();
    out.paragraph(title_tone(status, view), "", &title, layout.width);
    out.paragraph(Tone::Plain, "", &subtitle, layout.width);
    if let Some(step_time) = describe_elapsed(view, now_ms) {
        out.line(Tone::Plain, step_time);
    }
    if status.stale {
        out.paragraph(Tone::Wait, "", STALE, layout.width);
    }

    out.blank_line();
    draw_host_table(&mut out, view, now_ms, layout);
    // A small terminal drops the comparison before any host, but not at a pause: that is for it.
    if layout.hosts_max == usize::MAX || status.state == RolloutState::Paused {
        draw_comparison(&mut out, view, layout.width);
    }

    draw_condition_and_advice(&mut out, status, view, now_ms, layout);
    out
}

/// Draws a planned pause for somebody who is then asked, and so needs no commands.
pub(crate) fn draw_pause(status: &RolloutStatus, width: usize, rows: usize) -> Text {
    let mut view = from_status(status);
    view.actions.clear();
    let host_count = view.hosts.len().min(rows);
    let status = RolloutStatus { situation: Some(view), ..status.clone() };

    let draw = |hosts_max| {
        draw_rollout(&status, StatusLayout { width, hosts_max, later_ms: 0, full: false })
    };
    let mut views = (2..=host_count).rev().map(draw);
    views.find(|text| text.height() <= rows).unwrap_or_else(|| draw(1))
}

/// A pause needs no explanation. That of a rollback says what to check.
pub(crate) fn is_plain_pause(status: &RolloutStatus, wait: &Wait) -> bool {
    code_policy(wait.code).wait_class == WaitClass::Pause
        && status.state == RolloutState::Paused
        && !status.kind().is_rollback()
}

/// Draws how the cluster does, what the rollout waits for, and what the operator can do.
fn draw_condition_and_advice(
    out: &mut Text,
    status: &RolloutStatus,
    view: &StatusView,
    now_ms: u64,
    layout: StatusLayout,
) {
    let is_halted = view.rollout_health == RolloutHealth::Halted;
    let mut view = view.clone();
    view.waits.retain(|wait| !is_plain_pause(status, wait));
    let view = &view;
    let mut waits = view.waits.clone();
    if is_halted {
        // This output is final. An on-call operator reads its last lines: whether writes continue,
        // what is wrong, and what to do first.
        draw_advice(out, view, status.ways_out.as_ref(), layout);
        out.blank_line();
        waits.reverse();
    }

    out.paragraph(Tone::Plain, "canary: ", &view.canary, layout.width);
    draw_traffic(out, view, layout.width);
    draw_rollout_health(out, view, status.kind().is_turn(), layout.width);
    let waited_ms = status.waiting_since_ms.map_or(0, |since| now_ms.saturating_sub(since));
    let wait_layout = StatusLayout { full: layout.full || waited_ms >= LONG_WAIT_MS, ..layout };
    draw_waits(out, &waits, wait_layout);
    draw_failed_notifications(out, view, layout.width);

    let is_in_progress =
        matches!(view.rollout_health, RolloutHealth::Working | RolloutHealth::Waiting);
    if !is_halted && (layout.full || !is_in_progress) {
        draw_advice(out, view, status.ways_out.as_ref(), layout);
    }
}

/// Says who started a rollout, how long it has run, and how long it may still take.
fn rollout_subtitle(status: &RolloutStatus, now_ms: u64, remaining_ms: Option<u64>) -> String {
    let elapsed =
        format_duration(status.ended_ms.unwrap_or(now_ms).saturating_sub(status.started_ms));
    let remaining =
        remaining_ms.map_or_else(String::new, |ms| format!(", about {} left", format_estimate(ms)));
    let id = &status.id;
    let by = &status.by;
    match status.kind() {
        RolloutKind::Rollback => format!("rollback {id} by {by}: {elapsed}{remaining}"),
        RolloutKind::Upgrade
        | RolloutKind::Restart
        | RolloutKind::Turn
        | RolloutKind::Isolation => {
            format!("rollout {id} by {by}: {elapsed}{remaining}")
        }
    }
}

/// Draws the ways out, and the commands that they do not name.
pub(super) fn draw_advice(
    out: &mut Text,
    view: &StatusView,
    ways: Option<&WaysOut>,
    layout: StatusLayout,
) {
    let mut view = view.clone();
    if let Some(ways) = ways {
        ways_out::append(out, ways, layout.width);
        view.actions.retain(|it| !ways.has_command(&it.command));
    }
    draw_actions(out, &view, layout);
}

fn title_tone(status: &RolloutStatus, view: &StatusView) -> Tone {
    match view.rollout_health {
        RolloutHealth::Halted => Tone::Bad,
        RolloutHealth::NeedsOperator => Tone::Wait,
        RolloutHealth::Ended if status.state == RolloutState::Succeeded => Tone::Good,
        RolloutHealth::Ended => Tone::Bad,
        RolloutHealth::Working | RolloutHealth::Waiting | RolloutHealth::Other => Tone::Title,
    }
}

/// Describes how long the current activity has lasted, and its timeout.
pub(super) fn describe_elapsed(view: &StatusView, now_ms: u64) -> Option<String> {
    let since_ms = view.since_ms.filter(|_| view.rollout_health != RolloutHealth::Ended)?;
    let has_active_host = view.hosts.iter().any(|host| host.group == HostGroup::InProgress);
    let label = if view.rollout_health == RolloutHealth::Halted {
        "halted for"
    } else if has_active_host || view.limit_ms.is_some() {
        "this step:"
    } else {
        "has waited for"
    };
    let limit =
        view.limit_ms.map_or_else(String::new, |ms| format!(", {} at most", format_duration(ms)));
    Some(format!("{label} {}{limit}", format_duration(now_ms.saturating_sub(since_ms))))
}

fn draw_host_table(out: &mut Text, view: &StatusView, now_ms: u64, layout: StatusLayout) {
    let (visible, hidden_summary) = visible_hosts(&view.hosts, layout.hosts_max);
    let has_estimates = visible.iter().any(|host| host.left_ms.is_some());
    // Padding keeps the columns stable while their contents change.
    let step = format!("{:<STEP_WIDTH$}", "STEP");
    let mut rows = vec![host_row(Tone::Title, ["HOST", &step, "TIME  ", "LEFT"], has_estimates)];
    rows.extend(visible.iter().map(|host| {
        let name = if host.leads { format!("{} *", host.host) } else { host.host.to_string() };
        let time = host.started_ms.map_or_else(String::new, |started| {
            format_duration(host.ended_ms.unwrap_or(now_ms).saturating_sub(started))
        });
        let later_ms = if host.group == HostGroup::InProgress { layout.later_ms } else { 0 };
        let remaining = host.left_ms.map_or_else(String::new, |ms| {
            format!("about {}", format_estimate(ms.saturating_sub(later_ms)))
        });
        host_row(host_tone(host), [&name, &host.step, &time, &remaining], has_estimates)
    }));

    if !view.hosts.is_empty() {
        out.table(&rows, 1, layout.width);
    }
    if !hidden_summary.is_empty() {
        out.line(Tone::Faint, hidden_summary);
    }

    out.blank_line();
    let leader_host = view.hosts.iter().find(|host| host.leads);
    if let Some((leader, host)) = view.leader.as_ref().zip(leader_host) {
        let is_shown = visible.iter().any(|host| host.leads);
        let name = if is_shown { "*" } else { host.host.as_str() };
        let text = format!("{name} has the leading DolphinDB controller, {leader}");
        out.paragraph(Tone::Plain, "", &text, layout.width);
    }
}

/// Below the other times: a terminal of 80 columns has no room beside them.
fn draw_writes_and_memory(out: &mut Text, nodes: &[ComparisonRow], width: usize) {
    let has_writes = nodes.iter().any(|it| it.write_times().is_some());
    let has_memory = nodes.iter().any(|it| it.memory().is_some());
    let shown_cells = |node: &str, writes: [String; 2], memory: [String; 3]| {
        let writes = writes.into_iter().filter(|_| has_writes);
        let memory = memory.into_iter().filter(|_| has_memory);
        Vec::from_iter([node.to_owned()].into_iter().chain(writes).chain(memory))
    };

    let writes = ["WRITE BEFORE", "NOW"].map(str::to_owned);
    let memory = ["MEMORY BEFORE", "NOW", "LIMIT"].map(str::to_owned);
    let head = shown_cells("NODE", writes, memory);
    let last_column = head.len() - 1;
    let mut rows = vec![TableRow::from_cells(Tone::Title, head)];
    for row in nodes.iter().filter(|it| it.write_times().is_some() || it.memory().is_some()) {
        let writes = row.write_times().unwrap_or_else(|| ["-"; 2].map(str::to_owned));
        let memory = row.memory().unwrap_or_else(|| ["-"; 3].map(str::to_owned));
        rows.push(TableRow::from_cells(Tone::Plain, shown_cells(&node_label(row), writes, memory)));
    }
    if rows.len() > 1 {
        out.blank_line();
        out.table(&rows, last_column, width);
    }
}

/// The row without a result summarizes the old nodes. Translates its label, but no node name.
fn node_label(row: &ComparisonRow) -> String {
    if row.result.is_empty() {
        grayfin_language::translate(&row.node).into_owned()
    } else {
        row.node.clone()
    }
}

/// Draws how the upgraded nodes do, beside how they did before.
pub(super) fn draw_comparison(out: &mut Text, view: &StatusView, width: usize) {
    let Some(comparison) = &view.comparison else { return };
    let head = ["NODE", "QUERY BEFORE", "NOW", "PING BEFORE", "NOW", "RESULT"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for row in &comparison.rows {
        let [query_before, query_now, ping_before, ping_now] = row.times();
        let node = node_label(row);
        let cells: [&str; 6] =
            [&node, &query_before, &query_now, &ping_before, &ping_now, &row.result];
        rows.push(TableRow::new(if row.failed { Tone::Bad } else { Tone::Plain }, cells));
    }

    if rows.len() > 1 {
        out.blank_line();
        out.table(&rows, 5, width);
    }
    draw_writes_and_memory(out, &comparison.rows, width);
    for note in &comparison.notes {
        out.paragraph(Tone::Plain, "", note, width);
    }
    if rows.len() > 1 {
        out.blank_line();
    }
}

fn host_row(tone: Tone, [host, step, time, remaining]: [&str; 4], has_estimates: bool) -> TableRow {
    if has_estimates {
        TableRow::new(tone, [host, step, time, remaining])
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

    let is_notable =
        |host: &HostSummary| matches!(host.group, HostGroup::InProgress | HostGroup::Failed);
    let first_pending = || hosts.iter().position(|host| host.group == HostGroup::Pending);
    let centre = hosts.iter().position(is_notable).or_else(first_pending).unwrap_or(0);
    // Keep the notable hosts and those nearest to the centre, then restore the rollout's order.
    let mut visible: Vec<(usize, &HostSummary)> = hosts.iter().enumerate().collect();
    visible.sort_by_key(|(index, host)| (!is_notable(host), index.abs_diff(centre)));
    let hidden = visible.split_off(max.max(1));
    visible.sort_by_key(|(index, _)| *index);

    let hidden_groups: Vec<HostGroup> = hidden.iter().map(|(_, host)| host.group).collect();
    (visible.into_iter().map(|(_, host)| host).collect(), summarize_hidden(&hidden_groups))
}

/// Counts the hosts that do not fit, given the group of each.
fn summarize_hidden(hidden: &[HostGroup]) -> String {
    let labels = [
        (HostGroup::Done, "done"),
        (HostGroup::Pending, "waiting"),
        (HostGroup::Skipped, "left out"),
        (HostGroup::Failed, "failed"),
    ];
    let count_of = |group: HostGroup| hidden.iter().filter(|it| **it == group).count();
    let counts = labels.into_iter().map(|(group, label)| (count_of(group), label));
    let parts =
        counts.filter(|(count, _)| *count > 0).map(|(count, label)| format!("{count} {label}"));
    let parts: Vec<String> = parts.collect();
    let mut summary = pluralize(hidden.len(), "more host");
    if !parts.is_empty() {
        summary.push_str(&format!(": {}", parts.join(", ")));
    }
    summary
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
    let is_automatic = wait.responsible == Responsible::Automatic;
    let tone = if is_automatic { Tone::Wait } else { Tone::Bad };
    out.abridged_paragraph(tone, cause, lines_max, layout.width);
    if !wait.remedy.is_empty() && (layout.full || !is_automatic) {
        let label = format!("  {}: ", responsible_label(wait.responsible));
        out.paragraph(Tone::Plain, &label, &wait.remedy, layout.width);
    }
}

/// A rollout that goes well, or has gone well, needs no line for a healthy cluster.
pub(super) fn draw_rollout_health(
    out: &mut Text,
    view: &StatusView,
    names_cluster: bool,
    width: usize,
) {
    let needs_operator =
        matches!(view.rollout_health, RolloutHealth::NeedsOperator | RolloutHealth::Halted);
    // That may last for hours, in which less is checked.
    let awaits_time = view.waits.iter().any(|wait| wait.code == Code::WindowClosed);
    let is_shown = |health: &&ClusterHealth| needs_operator || awaits_time || health.is_notable();
    if let Some(health) = view.health.as_ref().filter(is_shown) {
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
        HealthLevel::Outage if health.restarting.is_some() => Tone::Wait,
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
pub(super) fn draw_traffic(out: &mut Text, view: &StatusView, width: usize) {
    for note in &view.traffic {
        out.paragraph(Tone::Plain, "traffic: ", note, width);
    }
}

/// Draws the notifications that failed: an operator may rely on them.
pub(super) fn draw_failed_notifications(out: &mut Text, view: &StatusView, width: usize) {
    for why in &view.unsent {
        out.blank_line();
        let text = format!("You were not told of this: {why} ({})", Code::NotificationFailed);
        out.paragraph(Tone::Bad, "", &text, width);
        out.paragraph(Tone::Plain, "  you: ", "`grayfin notify test` retries it", width);
    }
}

/// Draws the available actions. The live view omits the `watch` command.
fn draw_actions(out: &mut Text, view: &StatusView, layout: StatusLayout) {
    let mut rows = vec![TableRow::new(Tone::Title, ["YOU CAN", ""])];
    for action in
        view.actions.iter().filter(|action| layout.full || action.kind != ActionKind::Watch)
    {
        rows.push(TableRow::new(Tone::Plain, [&format!("  {}", action.command), &action.effect]));
    }
    if let Some(wait) = view.waits.iter().find(|wait| wait.responsible != Responsible::Automatic) {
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
fn draw_notes(out: &mut Text, findings: &[CheckReport], width: usize) {
    for finding in findings.iter().filter(|it| it.outcome() != CheckResult::NotJudged) {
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
pub(crate) fn draw_blockers(out: &mut Text, checks: &[Check], width: usize) {
    let is_blocker = |check: &&Check| !matches!(check.result, CheckResult::Pass);
    let blockers: Vec<Check> = checks.iter().filter(is_blocker).cloned().collect();
    draw_open_checks(out, &blockers, width);
    out.line(
        Tone::Plain,
        format!("{} of {} checks pass", checks.len() - blockers.len(), checks.len()),
    );
}

/// Draws checks that do not pass. A missing host agent or a refused login leaves most facts
/// unknown: the checks that only wait for these share a line.
pub(crate) fn draw_open_checks(out: &mut Text, checks: &[Check], width: usize) {
    let blinds =
        |it: &&Check| matches!(it.code, Some(Code::AgentMissing | Code::CredentialsRefused));
    let cause = checks.iter().find(blinds);
    let only_waits = |check: &Check| {
        cause.is_some_and(|cause| {
            let lacks_facts = matches!(check.code, Some(Code::FactUnknown | Code::FactStale));
            let adds_no_remedy = check.remedy.is_empty() || check.remedy == cause.remedy;
            check.result == CheckResult::Wait
                && check.name != cause.name
                && (lacks_facts || check.code == cause.code && adds_no_remedy)
        })
    };

    let (dependents, shown): (Vec<Check>, Vec<Check>) =
        checks.iter().cloned().partition(only_waits);
    if !shown.is_empty() {
        draw_checks(out, &shown, width);
    }
    if let Some(cause) = cause.filter(|_| !dependents.is_empty()) {
        let text = format!("checks that only wait for `{}`: {}", cause.name, dependents.len());
        out.paragraph(Tone::Wait, "", &text, width);
    }
}

/// Draws the checks listed in an explanation.
pub(crate) fn draw_findings(out: &mut Text, findings: &[CheckReport], width: usize) {
    draw_blockers(out, &lists::describe_checks(findings), width);
}

/// Returns the coordinator's preflight result, or as much of one as the findings hold.
pub(crate) fn preflight_result(answer: &PlanResponse) -> Preflight {
    answer.preflight.clone().unwrap_or_else(|| lists::preflight_summary(answer))
}

pub(crate) const fn outcome_tone(outcome: PreflightOutcome) -> Tone {
    match outcome {
        PreflightOutcome::Ready | PreflightOutcome::NothingToDo => Tone::Good,
        PreflightOutcome::Wait => Tone::Wait,
        PreflightOutcome::Block => Tone::Bad,
        PreflightOutcome::Other => Tone::Plain,
    }
}

pub(crate) fn draw_checks(out: &mut Text, checks: &[Check], width: usize) {
    let mut rows = vec![TableRow::new(Tone::Title, ["CHECK", "RESULT", "WHAT WAS SEEN"])];
    for check in checks {
        let (label, tone) = match check.result {
            CheckResult::Block => ("BLOCK", Tone::Bad),
            CheckResult::Wait => ("WAIT", Tone::Wait),
            CheckResult::Overridden => ("ignored", Tone::Wait),
            CheckResult::NotJudged => ("not checked", Tone::Wait),
            CheckResult::Pass => ("pass", Tone::Plain),
            CheckResult::Other => ("?", Tone::Plain),
        };

        let code = check.code.map_or_else(String::new, |code| format!(" ({code})"));
        let row = TableRow::new(tone, [&check.name, label, &format!("{}{code}", check.detail)]);
        let who = check.responsible.filter(|_| !check.remedy.is_empty());
        rows.push(match who {
            // A command wrapped inside a column cannot be copied.
            Some(who) => row.with_note(&format!("  {}: ", responsible_label(who)), &check.remedy),
            None => row,
        });
    }
    out.table(&rows, 2, width);
}
