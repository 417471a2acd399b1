//! Read-only commands.

use std::{collections::BTreeSet, time::Duration};

use grayfin_coordinator_core::advice::{data_loss, operator_actions};
use grayfin_proto::{
    util::clock::system_ms,
    v1::{Empty, RolloutName},
};
use grayfin_types::{
    ClusterId, Code, RolloutId, RolloutKind,
    rollout::{
        Explanation, HostInfo, HostPhase, HostStatus, LockStatus, RolloutState, RolloutStatus,
    },
    status_view::RolloutHealth,
    text::{format_duration, format_estimate, pluralize},
};
use jiff::tz::TimeZone;
use tokio::time::timeout;

use crate::cli::{
    client::{Client, operator_client},
    output::{Error, Exit, Output},
    status_view::{
        self, StatusLayout, describe_elapsed, draw_advice, draw_failed_notifications, draw_waits,
    },
    text::{TableRow, Text, Tone, format_day_time},
    ways_out,
};
use crate::event_text::format_timestamp;

/// A read is confirmed by a quorum, which takes 2 s at most.
pub(crate) const READ_MAX: Duration = Duration::from_secs(6);

/// Returns a rollout by its id, or the newest one of the cluster that the environment names.
pub(crate) async fn fetch_rollout(
    client: &Client,
    id: Option<&RolloutId>,
) -> Result<RolloutStatus, Error> {
    let name = rollout_name(id);
    client
        .fetch_document("RolloutStatus", READ_MAX, async |channel| {
            operator_client(channel).status(name.clone()).await
        })
        .await
}

/// Prints which other rollouts have halted. The newest rollout is shown by default, but an older
/// one of another cluster may need attention.
pub(crate) async fn print_halted(client: &Client, current: &RolloutId, output: Output) {
    // A cluster has at most one unfinished rollout.
    if cluster_from_env().is_empty()
        && let Ok(Ok(rollouts)) = timeout(READ_MAX, fetch_rollouts(client)).await
    {
        let others = rollouts.iter().filter(|it| it.id != *current);
        others
            .filter_map(data_loss_warning)
            .chain(halted_warning(&rollouts, current))
            .for_each(|text| output.print_note(&text));
    }
}

/// The warning that a rollout has lost rows, unless an operator has acknowledged the loss.
fn data_loss_warning(status: &RolloutStatus) -> Option<String> {
    let rows = data_loss::summary(status.unacknowledged_loss()?);
    let id = &status.id;
    Some(format!("{rows}; see rollout {id} of {}: `grayfin explain {id}`.", status.cluster))
}

fn halted_warning(rollouts: &[RolloutStatus], current: &RolloutId) -> Option<String> {
    let is_other = |it: &&RolloutStatus| it.state == RolloutState::Halted && it.id != *current;
    let others: Vec<&RolloutStatus> = rollouts.iter().filter(is_other).collect();
    match others.as_slice() {
        [] => None,
        [RolloutStatus { id, cluster, .. }] => Some(format!(
            "Rollout {id} of {cluster} has halted and needs you: `grayfin explain {id}`."
        )),
        many => Some(format!(
            "{} other rollouts have halted and need you: `grayfin rollout list`.",
            many.len()
        )),
    }
}

/// Returns the cluster that the environment names, if any.
pub(crate) fn cluster_from_env() -> String {
    std::env::var("GRAYFIN_CLUSTER").unwrap_or_default()
}

fn rollout_name(id: Option<&RolloutId>) -> RolloutName {
    match id {
        Some(id) => RolloutName { id: id.to_string(), cluster: String::new() },
        None => RolloutName { id: String::new(), cluster: cluster_from_env() },
    }
}

/// `rollout status`.
pub(crate) async fn status(
    client: &Client,
    id: Option<&RolloutId>,
    output: Output,
) -> Result<Exit, Error> {
    let status = fetch_rollout(client, id).await?;
    output.print_view(&status, |width| {
        status_view::draw_rollout(&status, StatusLayout::full(width))
    })?;
    if id.is_none() {
        print_halted(client, &status.id, output).await;
    }
    Ok(Exit::Done)
}

/// `rollout list`.
pub(crate) async fn list(
    client: &Client,
    cluster: Option<&ClusterId>,
    output: Output,
) -> Result<Exit, Error> {
    let mut rollouts = fetch_rollouts(client).await?;
    if let Some(cluster) = cluster {
        rollouts.retain(|it| it.cluster == *cluster);
        let has_cluster = |host: &HostInfo| host.clusters.contains(cluster);
        if rollouts.is_empty() && !fetch_hosts(client).await?.iter().any(has_cluster) {
            return Err(Error::refused(
                Code::NoSuchObject,
                format!("there is no cluster {cluster}"),
            )
            .hint("`grayfin hosts` shows the clusters that are known"));
        }
    }

    output.print_view(&rollouts, |width| {
        draw_list(&rollouts, system_ms(), &TimeZone::system(), width)
    })?;
    Ok(Exit::Done)
}

/// Returns all rollouts, newest first.
pub(crate) async fn fetch_rollouts(client: &Client) -> Result<Vec<RolloutStatus>, Error> {
    client
        .fetch_document("RolloutStatus list", READ_MAX, async |channel| {
            operator_client(channel).list(Empty {}).await
        })
        .await
}

/// `hosts`.
pub(crate) async fn hosts(client: &Client, output: Output) -> Result<Exit, Error> {
    let hosts = fetch_hosts(client).await?;
    output.print_view(&hosts, |width| draw_hosts(&hosts, width))?;
    Ok(Exit::Done)
}

/// Returns what is known of all hosts.
pub(crate) async fn fetch_hosts(client: &Client) -> Result<Vec<HostInfo>, Error> {
    client
        .fetch_document("HostInfo list", READ_MAX, async |channel| {
            operator_client(channel).hosts(Empty {}).await
        })
        .await
}

/// Returns the named cluster, or the only one. `command_for` formats the command to suggest if
/// there are several.
pub(crate) async fn resolve_cluster(
    client: &Client,
    explicit: Option<&ClusterId>,
    command_for: impl Fn(&ClusterId) -> String,
) -> Result<ClusterId, Error> {
    if let Some(cluster) = explicit {
        return Ok(cluster.clone());
    }

    let hosts = fetch_hosts(client).await?;
    let clusters: BTreeSet<ClusterId> = hosts.into_iter().flat_map(|host| host.clusters).collect();
    let Some(first) = clusters.first() else {
        let message = "no host agent has called yet, so no cluster is known";
        return Err(
            Error::refused(Code::NoSuchObject, message).hint("`grayfin hosts` says what to do")
        );
    };
    if clusters.len() == 1 {
        return Ok(first.clone());
    }

    let names: Vec<&str> = clusters.iter().map(ClusterId::as_str).collect();
    Err(Error::usage(format!("which cluster? Name one of {}", names.join(", ")))
        .hint(format!("`{}`", command_for(first))))
}

/// Returns the locks of all clusters.
pub(crate) async fn fetch_locks(client: &Client) -> Result<Vec<LockStatus>, Error> {
    client
        .fetch_document("LockStatus list", READ_MAX, async |channel| {
            operator_client(channel).holds(Empty {}).await
        })
        .await
}

/// `lock show`.
pub(crate) async fn locks(
    client: &Client,
    cluster: Option<&ClusterId>,
    output: Output,
) -> Result<Exit, Error> {
    let mut locks = fetch_locks(client).await?;
    if let Some(cluster) = cluster {
        locks.retain(|lock| &lock.cluster == cluster);
        if locks.is_empty() {
            return Err(Error::refused(
                Code::NoSuchObject,
                format!("there is no cluster {cluster}"),
            )
            .hint("`grayfin hosts` lists the clusters"));
        }
    }
    output.print_view(&locks, |width| draw_locks(&locks, width))?;

    // Warn about turns that a host still holds, but for which the coordinators have no lock.
    for line in fetch_hosts(client).await? {
        let is_shown = locks.iter().any(|lock| line.clusters.contains(&lock.cluster));
        let is_known = locks.iter().any(|lock| lock.host.as_ref() == Some(&line.host));
        if let Some((problem, remedy)) = forgotten_turn(&line)
            && is_shown
            && !is_known
        {
            output.print_warning(&format!("{problem}; {remedy}"));
        }
    }
    Ok(Exit::Done)
}

/// Describes a host's turn that only its agent knows of, as after a restore, and what ends it.
pub(crate) fn forgotten_turn(line: &HostInfo) -> Option<(String, String)> {
    let host = &line.host;
    let tool = line.lent_to.as_ref()?;
    let problem =
        format!("{host} is lent to `{tool}`, in a turn that the coordinators do not know");
    Some((problem, operator_actions::unknown_turn_remedy(line.clusters.first()?, host)))
}

/// `explain`.
pub(crate) async fn explain(
    client: &Client,
    id: Option<&RolloutId>,
    output: Output,
) -> Result<Exit, Error> {
    let explanation = fetch_explanation(client, id).await?;
    output.print_view(&explanation, |width| draw_explanation(&explanation, width))?;
    if id.is_none() {
        print_halted(client, &explanation.rollout, output).await;
    }
    Ok(Exit::Done)
}

/// Fetches why a rollout is waiting or has halted; the coordinator runs its checks for this.
pub(crate) async fn fetch_explanation(
    client: &Client,
    id: Option<&RolloutId>,
) -> Result<Explanation, Error> {
    let name = rollout_name(id);
    client
        .fetch_document("Explanation", READ_MAX, async |channel| {
            operator_client(channel).explain(name.clone()).await
        })
        .await
}

pub(crate) fn draw_list(
    rollouts: &[RolloutStatus],
    now_ms: u64,
    zone: &TimeZone,
    width: usize,
) -> Text {
    let head = ["ID", "CLUSTER", "VERSIONS", "STATE", "STARTED", "TIME", "BY"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for status in rollouts {
        rows.push(rollout_row(status, now_ms, zone));
        // Below the state: a terminal of 80 columns has no room beside it.
        for host in &status.failed_hosts {
            rows.push(TableRow::new(
                Tone::Bad,
                ["", "", "", &format!("failed: `{host}`"), "", "", ""],
            ));
        }
    }

    let mut out = Text::default();
    for text in rollouts.iter().filter_map(data_loss_warning) {
        out.paragraph(Tone::Bad, "", &text, width);
        out.blank_line();
    }
    if rollouts.is_empty() {
        out.line(Tone::Plain, "There is no rollout yet.");
    } else {
        out.table(&rows, 2, width);
    }
    out
}

fn rollout_row(status: &RolloutStatus, now_ms: u64, zone: &TimeZone) -> TableRow {
    let until_ms = status.situation.as_ref().map_or(now_ms, |it| it.at_ms);
    let elapsed_ms = status.ended_ms.unwrap_or(until_ms).saturating_sub(status.started_ms);
    let state = describe_state_and_progress(status);

    let year = |ms| format_timestamp(ms, zone, "%Y");
    let started = if year(status.started_ms) == year(now_ms) {
        format_day_time(status.started_ms, zone)
    } else {
        format_timestamp(status.started_ms, zone, "%Y-%m-%d").unwrap_or_default()
    };
    let cells: [&str; 7] = [
        status.id.as_str(),
        status.cluster.as_str(),
        &grayfin_types::plan::with_change(
            with_scope(describe_versions(status), status),
            status.change.as_deref(),
        ),
        &state,
        &started,
        &format_duration(elapsed_ms),
        &status.by,
    ];
    let needs_you = status.state == RolloutState::Halted || status.unacknowledged_loss().is_some();
    TableRow::new(if needs_you { Tone::Bad } else { Tone::Plain }, cells)
}

/// Describes a rollout's state, any doubt about rows, and how many hosts are done if not all.
fn describe_state_and_progress(status: &RolloutStatus) -> String {
    // A successful rollout skipped only hosts that already ran the new version.
    let has_succeeded = status.state == RolloutState::Succeeded;
    let is_done = |host: &&HostStatus| {
        host.phase == HostPhase::Done || (has_succeeded && host.phase == HostPhase::Skipped)
    };
    let done_count = status.touched_hosts().filter(is_done).count();
    let total = status.touched_hosts().count();

    let mut state = if status.data_loss.is_some() {
        format!("{}, rows lost", status.state)
    } else if status.unverified_rows.is_some() {
        format!("{}, rows unverified", status.state)
    } else {
        status.state.to_string()
    };
    if done_count < total && !status.kind().is_isolation() {
        state = format!("{state} ({done_count} of {total})");
    }
    state
}

/// Tells a repair, or a restart of some hosts, from a rollout of the whole cluster.
fn with_scope(versions: String, status: &RolloutStatus) -> String {
    let hosts = Vec::from_iter(status.touched_hosts().map(|it| &it.host));
    let scope = match hosts[..] {
        _ if hosts.len() == status.hosts.len() => return versions,
        [host] => host.to_string(),
        _ => pluralize(hosts.len(), "host"),
    };
    format!("{versions}, only {scope}")
}

/// From which version to which a rollout goes. Of several old ones, the oldest.
fn describe_versions(status: &RolloutStatus) -> String {
    match (&status.turn, status.kind()) {
        (Some(turn), _) => format!("turn of {}", turn.host),
        (None, kind @ (RolloutKind::Restart | RolloutKind::Turn | RolloutKind::Isolation)) => {
            kind.noun().to_owned()
        }
        (None, RolloutKind::Rollback) => format!("rollback to {version}", version = status.target),
        (None, RolloutKind::Upgrade) => match status.from.first() {
            Some(from) => format!("{from} to {}", status.target),
            None => status.target.to_string(),
        },
    }
}

pub(crate) fn draw_explanation(explanation: &Explanation, width: usize) -> Text {
    let Some(view) = &explanation.situation else {
        return Text::default();
    };

    let mut out = Text::default();
    out.paragraph(
        Tone::Title,
        "",
        &format!("rollout {}: {}", explanation.rollout, view.now),
        width,
    );
    let remaining =
        view.left.as_ref().map(|remaining| format!("about {} left", format_estimate(remaining.ms)));
    let times: Vec<String> =
        describe_elapsed(view, view.at_ms).into_iter().chain(remaining).collect();
    if !times.is_empty() {
        out.paragraph(Tone::Plain, "", &times.join("; "), width);
    }

    if view.waits.is_empty() && view.rollout_health != RolloutHealth::Ended {
        out.line(Tone::Plain, "Nothing blocks it.");
    }
    draw_waits(&mut out, &view.waits, StatusLayout::full(width));
    status_view::draw_traffic(&mut out, view, width);
    let has_alarm = view.health.as_ref().is_some_and(|it| it.alarm);
    match explanation.ways_out.as_ref().filter(|it| it.is_repair()) {
        Some(ways) => {
            ways_out::draw_impact(&mut out, ways, width);
            let notes = view.health.iter().filter(|_| has_alarm).flat_map(|it| &it.notes);
            notes.for_each(|note| out.paragraph(Tone::Plain, "", note, width));
        }
        None => status_view::draw_rollout_health(&mut out, view, true, width),
    }
    draw_failed_notifications(&mut out, view, width);

    out.blank_line();
    status_view::draw_comparison(&mut out, view, width);
    draw_outlook(&mut out, explanation, width);

    if !explanation.gates.is_empty() {
        out.blank_line();
        status_view::draw_findings(&mut out, &explanation.gates, width);
    }
    draw_advice(&mut out, view, explanation.ways_out.as_ref(), StatusLayout::full(width));
    out
}

/// Draws the next host, the way back unless a way out covers it, and advice on a repair.
fn draw_outlook(out: &mut Text, explanation: &Explanation, width: usize) {
    if let Some((host, why)) = &explanation.next {
        out.paragraph(Tone::Plain, "next:     ", &format!("{host}, {why}"), width);
    }
    let mut ways = explanation.ways_out.iter().flat_map(|it| &it.ways);
    if !ways.any(|way| way.kind.goal() == Some(grayfin_types::ways_out::Goal::GoBack)) {
        out.paragraph(Tone::Plain, "rollback: ", &explanation.way_back, width);
    }
    for advice in &explanation.way_forward {
        out.paragraph(Tone::Plain, "repair:   ", advice, width);
    }
}

pub(crate) fn draw_locks(locks: &[LockStatus], width: usize) -> Text {
    let head = ["CLUSTER", "TOKEN", "STATE", "HOST", "ROLLOUT"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for lock in locks {
        let cells: [&str; 5] = [
            lock.cluster.as_str(),
            &lock.token.to_string(),
            &lock.state,
            lock.host.as_ref().map_or("", |it| it.as_str()),
            lock.rollout.as_ref().map_or("", |it| it.as_str()),
        ];
        rows.push(TableRow::new(Tone::Plain, cells));
    }

    let mut out = Text::default();
    if locks.is_empty() {
        out.line(Tone::Plain, "No host has joined yet, so there is no lock.");
        return out;
    }
    out.table(&rows, 3, width);

    for lock in locks {
        let name = lock.cluster.as_str();
        if !lock.awaited.is_empty() {
            let awaited: Vec<&str> = lock.awaited.iter().map(|host| host.as_str()).collect();
            let total = lock.promised.len() + awaited.len();
            let text = format!(
                "{} of {} have agreed; waiting for {}",
                lock.promised.len(),
                pluralize(total, "host"),
                awaited.join(", ")
            );
            out.named_paragraph(Tone::Wait, name, &text, width);
        }
        for debt in &lock.debts {
            out.named_paragraph(Tone::Wait, name, &format!("not restored yet: {debt}"), width);
        }
    }
    out
}

/// Three missed probes, at the host agent's default interval of 5 s.
const STALE_FACTS_MS: u64 = 15_000;

/// The maximum number of hosts listed by name for one problem.
const NAMES_MAX: usize = 4;

/// Draws the host table. Values that are uniform or normal get no column.
pub(crate) fn draw_hosts(hosts: &[HostInfo], width: usize) -> Text {
    let mut out = Text::default();
    if hosts.is_empty() {
        let text = "No host has joined yet. `grayfin token create` prints what to type on each \
                    server with DolphinDB.";
        out.paragraph(Tone::Plain, "", text, width);
        return out;
    }

    let clusters: BTreeSet<_> = hosts.iter().map(|host| &host.clusters).collect();
    let has_many_clusters = clusters.len() > 1;
    if let Some(names) = clusters.first().filter(|names| !has_many_clusters && !names.is_empty()) {
        out.line(Tone::Plain, format!("cluster {}", join_clusters(names)));
    }

    let head = ["HOST", "AGENT", "NODE", "ROLE", "STATE", "VERSION"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for host in hosts {
        // A host whose agent has never connected may belong to any cluster.
        let name = if has_many_clusters && !host.clusters.is_empty() {
            format!("{} ({})", host.host, join_clusters(&host.clusters))
        } else {
            host.host.to_string()
        };
        rows.extend(host_rows(host, &name));
    }
    out.table(&rows, 5, width);

    for host in hosts {
        draw_host_notes(&mut out, host, width);
    }
    draw_disconnected(&mut out, hosts, width);
    for health in hosts.iter().flat_map(|host| &host.health).filter(|it| it.is_notable()) {
        status_view::draw_health(&mut out, health, true, width);
    }
    for ways in hosts.iter().flat_map(|host| &host.ways_out) {
        ways_out::append(&mut out, ways, width);
    }
    out
}

/// Returns a row for each node of a host, and at least one. Only the first names the host.
fn host_rows(host: &HostInfo, name: &str) -> Vec<TableRow> {
    if !host.connected {
        return vec![TableRow::new(Tone::Bad, [name, "not connected"])];
    }

    let mut nodes = host.nodes.iter();
    let (alias, role, state, version) = nodes.next().cloned().unwrap_or_default();
    let tone = if state == "up" || state.is_empty() { Tone::Plain } else { Tone::Bad };
    let cells: [&str; 6] = [name, &host.agent_version, &alias, &role, &state, &version];
    let mut rows = vec![TableRow::new(tone, cells)];
    for (alias, role, state, version) in nodes {
        let tone = if state == "up" { Tone::Plain } else { Tone::Bad };
        rows.push(TableRow::new(tone, ["", "", alias, role, state, version]));
    }
    rows
}

/// Draws the remedy for disconnected host agents that have no known problem.
fn draw_disconnected(out: &mut Text, hosts: &[HostInfo], width: usize) {
    let is_disconnected = |host: &&HostInfo| !host.connected && host.problems.is_empty();
    let mut names: Vec<&str> =
        hosts.iter().filter(is_disconnected).map(|host| host.host.as_str()).collect();
    if names.is_empty() {
        return;
    }

    let omitted = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    let text = "the host agent is not connected. `systemctl start grayfin-agent` there starts it. \
                If it ends again, `sudo grayfin-agent check-config` says what is wrong";
    out.named_paragraph(
        Tone::Bad,
        &format!("{}{}", names.join(", "), grayfin_language::translate(&suffix)),
        text,
        width,
    );
}

fn draw_host_notes(out: &mut Text, host: &HostInfo, width: usize) {
    let name = host.host.as_str();
    let is_lock_listed_as_problem =
        host.problems.iter().any(|problem| problem.code == Code::LockOpen);
    if let Some(token) = host.open_lock
        && !is_lock_listed_as_problem
    {
        let text = match &host.lent_to {
            Some(tool) => {
                format!("is lent to `{tool}`, fencing token {token}; that command may still run")
            }
            None => format!(
                "is locked for an upgrade, fencing token {token}; `grayfin explain` says what is \
                 done there"
            ),
        };
        out.named_paragraph(Tone::Plain, name, &text, width);
    }

    if let Some(age_ms) =
        host.facts_age_ms.filter(|age_ms| host.connected && *age_ms > STALE_FACTS_MS)
    {
        out.line(Tone::Wait, format!("{name}: last seen {} ago", format_duration(age_ms)));
    }
    for problem in &host.problems {
        // The host itself is named already.
        let subject = Some(&problem.subject).filter(|it| *it != host.host.as_str());
        let prefix = subject.map(|it| format!("{it}: ")).unwrap_or_default();
        let text = format!("{prefix}{} ({})", problem.detail, problem.code);
        out.named_paragraph(Tone::Bad, name, &text, width);
    }
}

fn join_clusters(clusters: &[ClusterId]) -> String {
    clusters.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use grayfin_types::{Token, host::Problem};

    use super::*;
    use crate::cli::tests::{running, status};

    #[test]
    fn a_halted_rollout_of_another_cluster_is_not_passed_over() {
        let of =
            |id: &str, status: RolloutStatus| RolloutStatus { id: id.parse().unwrap(), ..status };
        let all = [of("aa", running()), of("bb", status()), of("cc", status())];
        let told =
            |all: &[RolloutStatus], shown: &str| halted_warning(all, &shown.parse().unwrap());
        let one = "Rollout bb of trade has halted and needs you: `grayfin explain bb`.";
        assert_eq!(told(&all[..2], "aa").as_deref(), Some(one));
        assert_eq!(told(&all[..2], "bb"), None);
        assert!(told(&all, "aa").unwrap().starts_with("2 other rollouts have halted"));
    }

    fn line(host: &str, cluster: &str) -> HostInfo {
        HostInfo {
            health: Vec::new(),
            host: host.parse().unwrap(),
            clusters: vec![cluster.parse().unwrap()],
            connected: false,
            agent_version: "0.1.0".to_owned(),
            boot_id: None,
            facts_age_ms: None,
            nodes: Vec::new(),
            open_lock: None,
            lent_to: None,
            problems: Vec::new(),
            ways_out: Vec::new(),
            failures: Vec::new(),
        }
    }

    #[test]
    fn hosts_show_agents_nodes_and_problems_on_any_terminal() {
        let node = |alias: &str, role: &str| {
            (alias.to_owned(), role.to_owned(), "up".to_owned(), "2.00.8.10".to_owned())
        };
        let db1 = HostInfo {
            connected: true,
            facts_age_ms: Some(20_000),
            nodes: vec![node("ctl1", "controller"), node("node1", "data node")],
            open_lock: Some(Token(7)),
            problems: vec![Problem {
                code: Code::CredentialsRefused,
                subject: "node1".to_owned(),
                detail: "user `probe` was refused".to_owned(),
            }],
            ..line("db1", "trade")
        };
        let expected = "\
cluster trade
HOST  AGENT  NODE   ROLE        STATE  VERSION
db1   0.1.0  ctl1   controller  up     2.00.8.10
             node1  data node   up     2.00.8.10
db2   not connected
db1: is locked for an upgrade, fencing token 7;
     `grayfin explain` says what is done there
db1: last seen 20 s ago
db1: node1: user `probe` was refused (GF0201)
db2: the host agent is not connected.
     `systemctl start grayfin-agent` there starts it. If it
     ends again, `sudo grayfin-agent check-config` says what
     is wrong
";
        let its_own = Problem {
            code: Code::BadIdentity,
            subject: "db2".to_owned(),
            detail: "its agent runs and is refused".to_owned(),
        };
        let refused = HostInfo { problems: vec![its_own], ..line("db2", "trade") };
        assert!(
            draw_hosts(&[refused], 80)
                .render(false)
                .ends_with("\ndb2: its agent runs and is refused (GF0103)\n")
        );
        let lines = [db1, line("db2", "trade")];
        assert_eq!(draw_hosts(&lines, 60).render(false), expected);
        let apart = draw_hosts(&[line("db1", "trade"), line("db2", "risk")], 60).render(false);
        assert!(apart.contains("\ndb2 (risk)   not connected\n"), "{apart}");
        assert!(apart.contains("\ndb1, db2: the host agent is not connected."), "{apart}");
        let new = HostInfo { clusters: Vec::new(), ..line("db3", "trade") };
        let beside = draw_hosts(&[line("db1", "trade"), new.clone()], 60).render(false);
        assert!(beside.contains("\ndb1 (trade)  ") && beside.contains("\ndb3  "), "{beside}");
        assert!(draw_hosts(&[new], 60).render(false).starts_with("HOST  "));
    }
}
