//! Renders a fleet rollout's plan and status on a terminal.

use std::collections::BTreeMap;

use grayfin_language::translate;
use grayfin_types::{
    ClusterId, Code,
    fleet::{
        ClusterPlan, ClusterState, ClusterStatus, FleetPlan, FleetRolloutState, FleetRolloutStatus,
        Readiness, WavePlan,
    },
    reason::Responsible,
    text::{format_duration, format_estimate, pluralize},
};
use jiff::tz::TimeZone;

use crate::cli::{
    output::WIDTH,
    text::{TableRow, Text, Tone, format_day_time, zone_note},
};
use crate::event_text::{cluster_label, display_rank, wave_label};

/// Up to this many clusters get a row each; beyond that, similar ones share a row.
const ROWS_MAX: usize = 12;

/// The maximum number of names listed.
const NAMES_MAX: usize = 6;

/// Lists names, and how many more there are.
pub(super) fn format_names(clusters: &[&ClusterId]) -> String {
    let listed = if clusters.len() > NAMES_MAX { NAMES_MAX - 1 } else { clusters.len() };
    let mut names: Vec<String> = clusters.iter().take(listed).map(ToString::to_string).collect();
    if clusters.len() > listed {
        names.push(translate(&format!("{} more", clusters.len() - listed)).into_owned());
    }
    names.join(", ")
}

/// Clusters that share a row.
#[derive(Debug, Clone)]
struct ClusterGroup<'a, K> {
    key: K,
    clusters: Vec<&'a ClusterId>,
}

/// Groups clusters by key, in order of first appearance.
fn group_clusters<'a, K: PartialEq>(
    clusters: impl Iterator<Item = (&'a ClusterId, K)>,
) -> Vec<ClusterGroup<'a, K>> {
    let mut groups: Vec<ClusterGroup<'a, K>> = Vec::new();
    for (cluster, key) in clusters {
        match groups.iter_mut().find(|group| group.key == key) {
            Some(group) => group.clusters.push(cluster),
            None => groups.push(ClusterGroup { key, clusters: vec![cluster] }),
        }
    }
    groups
}

impl<K> ClusterGroup<'_, K> {
    /// The text of the first column.
    fn label(&self) -> String {
        match self.clusters.as_slice() {
            [cluster] => cluster.to_string(),
            clusters => pluralize(clusters.len(), "cluster"),
        }
    }

    /// Prefixes a text with the clusters' names, if there are several.
    fn prefix_names(&self, text: &str) -> String {
        if self.clusters.len() < 2 {
            text.to_owned()
        } else {
            format!("{}: {text}", format_names(&self.clusters))
        }
    }
}

/// Appends the code to a text.
fn append_code(text: &str, code: Option<Code>) -> String {
    code.map_or_else(|| text.to_owned(), |code| format!("{text} ({code})"))
}

/// Builds the row that says who clears a problem and how; the first `before` columns stay empty.
fn remedy_row(before: usize, who: Responsible, remedy: &str) -> Option<TableRow> {
    let mut cells = vec![String::new(); before];
    cells.push(format!("{}: {remedy}", who.describe()));
    (who != Responsible::Automatic && !remedy.is_empty())
        .then(|| TableRow::from_cells(Tone::Plain, cells))
}

/// Renders a plan: wave by wave, each with its clusters.
pub(crate) fn render_plan(plan: &FleetPlan, zone: &TimeZone, width: usize) -> Text {
    let mut out = Text::default();
    let tone = if plan.ready { Tone::Title } else { Tone::Bad };
    out.paragraph(tone, "", &plan.text, width);

    let strategy = match plan.strategy.as_str() {
        "" => "one cluster first, then the others".to_owned(),
        name => format!("strategy {name}"),
    };
    let end_text = match plan.ends_ms {
        Some(ends_ms) => {
            format!("done about {}, within all windows", format_day_time(ends_ms, zone))
        }
        None => "when all are done cannot be told".to_owned(),
    };
    out.paragraph(Tone::Plain, "", &format!("to {}, {strategy}; {end_text}", plan.target), width);
    if let Some(ms) = plan.waves.iter().flat_map(|wave| &wave.clusters).find_map(|it| it.begins_ms)
    {
        out.line(Tone::Faint, zone_note(ms, zone));
    }

    for wave in &plan.waves {
        out.blank_line();
        out.paragraph(Tone::Title, "", &describe_wave(wave), width);
        render_clusters(&mut out, wave, zone, width);
    }

    render_freeze_conflicts(&mut out, plan, width);
    for warning in &plan.warnings {
        out.blank_line();
        out.paragraph(Tone::Bad, "", warning, width);
    }
    if !plan.left_out.is_empty() {
        let left_out: Vec<&ClusterId> = plan.left_out.iter().collect();
        out.blank_line();
        out.paragraph(
            Tone::Wait,
            "in no wave, left as they are: ",
            &format_names(&left_out),
            width,
        );
    }
    out
}

/// Describes a wave's parameters.
fn describe_wave(wave: &WavePlan) -> String {
    let mut text = format!("wave {}: {}", wave.name, pluralize(wave.clusters.len(), "cluster"));
    if wave.clusters.len() > 1 {
        let concurrency =
            if wave.concurrency == 1 { "one".to_owned() } else { wave.concurrency.to_string() };
        text.push_str(&format!(", {concurrency} at a time"));
    }
    if wave.tolerate > 0 {
        text.push_str(&format!(", {} may fail", wave.tolerate));
    }
    if wave.soak_ms > 0 {
        text.push_str(&format!(", watched for {} afterwards", format_duration(wave.soak_ms)));
    }
    if wave.approval {
        text.push_str("; it waits for `grayfin fleet approve`");
    }
    text
}

/// What clusters have in common that share a row.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PlanRow<'a> {
    readiness: Readiness,
    text: &'a str,
    code: Option<Code>,
    responsible: Option<Responsible>,
    remedy: &'a str,
    /// Set only when each cluster gets its own row.
    cluster: Option<&'a ClusterId>,
}

impl<'a> PlanRow<'a> {
    fn new(cluster: &'a ClusterPlan, has_own_row: bool) -> Self {
        Self {
            readiness: cluster.readiness,
            text: &cluster.text,
            code: cluster.code,
            responsible: cluster.responsible,
            remedy: &cluster.remedy,
            cluster: has_own_row.then_some(&cluster.cluster),
        }
    }
}

fn render_clusters(out: &mut Text, wave: &WavePlan, zone: &TimeZone, width: usize) {
    let has_own_rows = wave.clusters.len() <= ROWS_MAX;
    let mut groups = group_clusters(
        wave.clusters.iter().map(|it| (&it.cluster, PlanRow::new(it, has_own_rows))),
    );
    // In a long list, clusters that need action come first.
    groups.sort_by_key(|group| !has_own_rows && group.key.readiness != Readiness::Blocked);
    let hidden = groups.split_off(groups.len().min(ROWS_MAX));

    let plans: BTreeMap<&ClusterId, &ClusterPlan> =
        wave.clusters.iter().map(|it| (&it.cluster, it)).collect();
    let mut rows = vec![TableRow::new(Tone::Title, ["CLUSTER", "BEGINS", "DONE", "PREFLIGHT"])];
    for group in &groups {
        let group_plans = || group.clusters.iter().filter_map(|it| plans.get(it));
        let time =
            |ms: Option<u64>| ms.map_or_else(|| "-".to_owned(), |ms| format_day_time(ms, zone));
        let begins = time(group_plans().filter_map(|it| it.begins_ms).min());
        let has_no_end = group_plans().any(|it| it.takes_ms.is_some() && it.ends_ms.is_none());
        let ends = time(group_plans().filter_map(|it| it.ends_ms).max().filter(|_| !has_no_end));
        rows.push(TableRow::new(
            readiness_tone(group.key.readiness),
            [&group.label(), &begins, &ends, &preflight_text(group)],
        ));
        rows.extend(group.key.responsible.and_then(|who| remedy_row(3, who, group.key.remedy)));
    }
    out.table(&rows, 3, width);

    let hidden: Vec<&ClusterId> = hidden.into_iter().flat_map(|group| group.clusters).collect();
    if !hidden.is_empty() {
        let text = format!("{}; `--json` says what each waits for", format_names(&hidden));
        out.paragraph(Tone::Wait, &format!("not ready, {}: ", hidden.len()), &text, width);
    }
}

fn preflight_text(group: &ClusterGroup<'_, PlanRow<'_>>) -> String {
    let text = append_code(group.key.text, group.key.code);
    match group.key.readiness {
        Readiness::Ready | Readiness::Done => text,
        Readiness::Waits
        | Readiness::Blocked
        | Readiness::Disconnected
        | Readiness::Unknown
        | Readiness::Other => group.prefix_names(&text),
    }
}

const fn readiness_tone(readiness: Readiness) -> Tone {
    match readiness {
        Readiness::Ready | Readiness::Other => Tone::Plain,
        Readiness::Done => Tone::Good,
        Readiness::Waits | Readiness::Disconnected | Readiness::Unknown => Tone::Wait,
        Readiness::Blocked => Tone::Bad,
    }
}

/// Lists the clusters that cannot finish before a freeze.
fn render_freeze_conflicts(out: &mut Text, plan: &FleetPlan, width: usize) {
    let clusters = plan.waves.iter().flat_map(|wave| &wave.clusters);
    let late = clusters.filter_map(|it| Some((&it.cluster, it.not_before_freeze?)));
    for group in group_clusters(late) {
        out.blank_line();
        let label = format!("not done before freeze {}: ", group.key);
        out.paragraph_of_names(Tone::Wait, &label, &format_names(&group.clusters), width);
    }
}

/// Renders how long each cluster took, and why some are not upgraded.
pub(crate) fn render_report(status: &FleetRolloutStatus, zone: &TimeZone, width: usize) -> Text {
    let mut out = Text::default();
    let title = format!("fleet rollout {} to {}: {}", status.id, status.target, status.text);
    out.paragraph(Tone::Title, "", &title, width);
    let ended_ms = status.ended_ms.unwrap_or(status.at_ms);
    let until = if status.ended_ms.is_some() { "to" } else { "until now," };
    let text = format!(
        "{} {until} {}: {}",
        format_day_time(status.started_ms, zone),
        format_day_time(ended_ms, zone),
        format_duration(ended_ms.saturating_sub(status.started_ms))
    );
    out.line(Tone::Plain, text);

    out.blank_line();
    out.table(&report_rows(status, zone), 1, width);

    out.blank_line();
    let clusters = || status.waves.iter().flat_map(|wave| &wave.clusters);
    render_prediction(&mut out, clusters(), width);
    for cluster in clusters().filter(|it| !is_upgraded(it)) {
        let text = append_code(&cluster.text, cluster.code);
        out.named_paragraph(Tone::Wait, cluster.cluster.as_str(), &text, width);
    }
    render_actions(&mut out, status, zone, width);
    out
}

/// The report's table, with one row for each cluster.
fn report_rows(status: &FleetRolloutStatus, zone: &TimeZone) -> Vec<TableRow> {
    let head = ["WAVE", "CLUSTER", "STATE", "STARTED", "TOOK", "PREDICTED"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for wave in &status.waves {
        for cluster in &wave.clusters {
            let cells: [&str; 6] = [
                &wave.name,
                cluster.cluster.as_str(),
                cluster_label(cluster.state),
                &cluster.started_ms.map_or_else(String::new, |ms| format_day_time(ms, zone)),
                &cluster.took_ms.map_or_else(String::new, format_duration),
                &cluster.predicted_ms.map_or_else(String::new, format_estimate),
            ];
            rows.push(TableRow::new(Tone::Plain, cells));
        }
    }
    rows
}

const fn is_upgraded(cluster: &ClusterStatus) -> bool {
    matches!(cluster.state, ClusterState::Succeeded | ClusterState::Soaking)
}

/// Compares predicted with actual durations, where both are known.
fn render_prediction<'a>(
    out: &mut Text,
    clusters: impl Iterator<Item = &'a ClusterStatus>,
    width: usize,
) {
    let upgraded = clusters.filter(|it| is_upgraded(it));
    let durations: Vec<(u64, u64)> =
        upgraded.filter_map(|it| Some((it.took_ms?, it.predicted_ms?))).collect();
    if durations.is_empty() {
        return;
    }

    let took_ms = durations.iter().map(|(took, _)| *took).fold(0, u64::saturating_add);
    let predicted_ms =
        durations.iter().map(|(_, predicted)| *predicted).fold(0, u64::saturating_add);
    let text = format!(
        "Hosts took {} together; {} was predicted.",
        format_duration(took_ms),
        format_estimate(predicted_ms)
    );
    out.paragraph(Tone::Plain, "", &text, width);
}

fn render_actions(out: &mut Text, status: &FleetRolloutStatus, zone: &TimeZone, width: usize) {
    if status.audit_log.is_empty() {
        return;
    }
    out.blank_line();
    let mut rows = vec![TableRow::new(Tone::Title, ["WHEN", "WHO", "DID", "WHY"])];
    for act in &status.audit_log {
        let time = format_day_time(act.at_ms, zone);
        rows.push(TableRow::new(Tone::Plain, [&time, &act.by, &act.what, &act.reason]));
    }
    out.table(&rows, 3, width);
}

/// Width, row limit and time zone of the fleet's screens.
#[derive(Debug, Clone)]
pub(crate) struct FleetLayout {
    /// Columns of the terminal.
    pub(crate) width: usize,
    /// The maximum number of rows for clusters in the same state; the rest share one.
    pub(crate) rows_each: usize,
    /// How long ago the response arrived.
    pub(crate) later_ms: u64,
    /// The time zone of the times shown.
    pub(crate) zone: TimeZone,
}

/// With many clusters, this many in the same state get a row of their own.
pub(crate) const ROWS_EACH: usize = 4;

/// Replaces a text that repeats the first line.
const SAME: &str = "for the same reason";

/// Renders a fleet rollout: first what is happening or why nothing is, then each wave.
pub(crate) fn render_status(status: &FleetRolloutStatus, layout: &FleetLayout) -> Text {
    let mut out = Text::default();
    let width = layout.width.min(WIDTH);
    out.paragraph(
        fleet_rollout_tone(status.state),
        "",
        &append_code(&status.text, status.code),
        width,
    );
    if let Some(who) = status.responsible.filter(|_| !status.remedy.is_empty()) {
        out.paragraph(Tone::Plain, &format!("  {}: ", who.describe()), &status.remedy, width);
    }

    out.paragraph(Tone::Plain, "", &describe_run_time(status, layout), width);
    if let Some(health) = status.health.as_ref().filter(|it| it.is_notable()) {
        super::status_view::draw_health(&mut out, health, true, width);
    }

    out.blank_line();
    out.table(&wave_rows(status, layout), 3, width);

    for ways_out in &status.ways_out {
        super::ways_out::append(&mut out, ways_out, width);
    }
    out
}

/// Names a fleet rollout, and says how long it has run and when it may be done.
fn describe_run_time(status: &FleetRolloutStatus, layout: &FleetLayout) -> String {
    let now_ms = status.at_ms.saturating_add(layout.later_ms);
    let elapsed_ms = status.ended_ms.unwrap_or(now_ms).saturating_sub(status.started_ms);
    let ends_ms = status.ends_ms.filter(|_| !status.state.is_final());
    let end_text = ends_ms.map_or_else(String::new, |ms| {
        format!(", done about {}", format_day_time(ms, &layout.zone))
    });
    format!(
        "fleet rollout {} to {} by {}: {}{end_text}",
        status.id,
        status.target,
        status.by,
        format_duration(elapsed_ms)
    )
}

/// The status table: each wave, and below it its clusters. In a large fleet, they share rows.
fn wave_rows(status: &FleetRolloutStatus, layout: &FleetLayout) -> Vec<TableRow> {
    let cluster_count = status.waves.iter().map(|wave| wave.clusters.len()).sum::<usize>();
    let mut rows = vec![TableRow::new(Tone::Title, ["WAVE", "CLUSTER", "STATE", ""])];
    for wave in &status.waves {
        let label = wave_label(wave.state);
        rows.push(TableRow::new(Tone::Title, [&wave.name, "", label, &wave.text]));
        let clusters = wave.clusters.iter().map(|it| (&it.cluster, StatusRow::new(it, status)));
        let groups = if cluster_count > ROWS_MAX {
            // The number of finished clusters is shown next to the wave.
            let unfinished = clusters.filter(|(_, key)| key.state != ClusterState::Succeeded);
            merge_groups(group_clusters(unfinished), layout.rows_each)
        } else {
            clusters.map(|(cluster, key)| ClusterGroup { key, clusters: vec![cluster] }).collect()
        };
        rows.extend(groups.iter().flat_map(group_rows));
    }
    rows
}

/// What clusters have in common that share a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StatusRow<'a> {
    state: ClusterState,
    text: &'a str,
    code: Option<Code>,
    remedy: &'a str,
    /// Who has to do something about these clusters alone.
    needs: Option<Responsible>,
}

impl<'a> StatusRow<'a> {
    fn new(cluster: &'a ClusterStatus, status: &FleetRolloutStatus) -> Self {
        let has_failed = matches!(cluster.state, ClusterState::Halted | ClusterState::Failed);
        // A reason that holds back all clusters is shown once, above.
        let has_own_reason = has_failed || cluster.code != status.code;
        let needs = match cluster.responsible.filter(|_| has_own_reason) {
            Some(Responsible::Automatic) if has_failed => Some(Responsible::You),
            Some(Responsible::Automatic) | None => None,
            who => who,
        };
        let is_repeated = is_shown_above(cluster, status);

        Self {
            state: cluster.state,
            text: if cluster.text == status.text { SAME } else { &cluster.text },
            code: cluster.code,
            remedy: if is_repeated { "" } else { &cluster.remedy },
            needs,
        }
    }
}

fn is_shown_above(cluster: &ClusterStatus, status: &FleetRolloutStatus) -> bool {
    !cluster.remedy.is_empty() && status.remedy.contains(&cluster.remedy)
}

/// Limits each kind of group to `rows_each` rows, by merging the rest into its last row. A kind is
/// a state, and whether somebody must act. Groups for which somebody must act come first.
fn merge_groups<'a>(
    mut groups: Vec<ClusterGroup<'a, StatusRow<'a>>>,
    rows_each: usize,
) -> Vec<ClusterGroup<'a, StatusRow<'a>>> {
    groups.sort_by_key(|group| (group.key.needs.is_none(), display_rank(group.key.state)));
    let mut merged: Vec<ClusterGroup<'a, StatusRow<'a>>> = Vec::new();
    for group in groups {
        let kind = |it: &ClusterGroup<'_, StatusRow<'_>>| (it.key.state, it.key.needs.is_some());
        let is_same_kind = |other: &ClusterGroup<'_, StatusRow<'_>>| kind(other) == kind(&group);
        let rows = merged.iter().filter(|other| is_same_kind(other)).count();
        match merged.iter_mut().rfind(|other| is_same_kind(other)) {
            // These clusters share a row only for lack of space, so no text fits them all.
            Some(last) if rows >= rows_each => {
                last.clusters.extend(group.clusters);
                (last.key.text, last.key.remedy) = ("", "");
            }
            Some(_) | None => merged.push(group),
        }
    }
    merged
}

fn group_rows(group: &ClusterGroup<'_, StatusRow<'_>>) -> Vec<TableRow> {
    let StatusRow { state, text, code, remedy, needs } = group.key;
    let text = match (text, needs) {
        ("", _) => format_names(&group.clusters),
        (_, Some(_)) => group.prefix_names(&append_code(text, code)),
        (_, None) if state == ClusterState::Running => group.prefix_names(text),
        (_, None) => text.to_owned(),
    };
    let tone = match (needs, state) {
        (Some(_), _) => Tone::Bad,
        (None, ClusterState::Succeeded | ClusterState::Soaking) => Tone::Good,
        (None, _) => Tone::Plain,
    };

    let mut rows = vec![TableRow::new(tone, ["", &group.label(), cluster_label(state), &text])];
    rows.extend(needs.and_then(|who| remedy_row(3, who, remedy)));
    rows
}

const fn fleet_rollout_tone(state: FleetRolloutState) -> Tone {
    match state {
        FleetRolloutState::Succeeded => Tone::Good,
        FleetRolloutState::Halted | FleetRolloutState::Incomplete | FleetRolloutState::Stopped => {
            Tone::Bad
        }
        FleetRolloutState::Paused => Tone::Wait,
        FleetRolloutState::Checking | FleetRolloutState::Running | FleetRolloutState::Other => {
            Tone::Title
        }
    }
}

#[cfg(test)]
mod tests;
