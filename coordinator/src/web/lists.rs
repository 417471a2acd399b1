//! The pages of all clusters, of one cluster, and of all rollouts. They show no running clocks, so
//! that unchanged parts need not be resent.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::{
    advice::{data_loss, failures},
    fleet, health,
    status_view::{self, lists},
    ways_out,
};
use grayfin_language::{Language, translate};
use grayfin_types::{
    ClusterId, DdbVersion,
    fleet::{ClusterInfo, ClusterState, FleetRolloutStatus},
    health::{ClusterHealth, HealthLevel},
    host::{NodeFacts, NodeSpec},
    reason::{Observed, Reason},
    rollout::{HostInfo, RolloutStatus},
    status_view::{HostGroup, StatusView},
    text::pluralize,
};
use maud::{Html, html};

use crate::{
    event_text::rollout_title,
    web::{
        page::{
            Page, PageContext, Query, Tone, badge, fleet_label, health_label, health_tone,
            localized_duration, render_headline, render_health, row, tile,
        },
        text::LocalizedText,
    },
};

type ClusterSummary = (RolloutStatus, StatusView);

/// The rollouts that match `predicate`, newest first.
fn rollout_summaries(
    page_ctx: &PageContext<'_>,
    predicate: impl Fn(&RolloutStatus) -> bool,
) -> Vec<ClusterSummary> {
    let statuses = lists::list(page_ctx.state, page_ctx.live_view()).into_iter().filter(predicate);
    let with_view = |status: RolloutStatus| {
        let rollout = page_ctx.state.rollouts.get(&status.id)?;
        let view = status_view::build(
            page_ctx.state,
            rollout,
            &status,
            page_ctx.live_view(),
            page_ctx.wall_ms,
        );
        Some((status, view))
    };
    statuses.filter_map(with_view).collect()
}

/// A cluster's health, and counts of its processes.
struct ClusterOverview {
    health: ClusterHealth,
    down: usize,
    /// Host agents that are disconnected, or do not know whether a node is running.
    unknown: usize,
    problems: usize,
    failed_hosts: usize,
    mixed_versions: Option<Reason>,
    versions: BTreeSet<String>,
}

impl ClusterOverview {
    fn for_cluster(page_ctx: &PageContext<'_>, cluster: &ClusterId) -> Self {
        let mut overview = Self {
            failed_hosts: page_ctx.state.failed_hosts(cluster).count(),
            mixed_versions: failures::mixed_versions(page_ctx.state, page_ctx.view, cluster),
            health: health::summarize(page_ctx.state, page_ctx.view, cluster, page_ctx.now_ms),
            down: 0,
            unknown: 0,
            problems: 0,
            versions: BTreeSet::new(),
        };

        let age_max_ms = page_ctx.ctx.config.policy(cluster).fact_age_max_ms;
        for host in page_ctx.state.hosts_of(cluster) {
            let facts = page_ctx.view.facts(&host.host, cluster);
            let Some(facts) =
                facts.filter(|it| page_ctx.now_ms.saturating_sub(it.at_ms) <= age_max_ms)
            else {
                overview.unknown += 1;
                continue;
            };

            let nodes = &facts.value.nodes;
            let count_nodes = |is_running| {
                nodes.iter().filter(|node| lists::is_running(node) == is_running).count()
            };
            overview.down += count_nodes(Some(false));
            // `unknown` counts hosts, not nodes.
            overview.unknown += count_nodes(None).min(1);
            overview.problems +=
                facts.value.problems.len() + usize::from(host.stale_ledger.is_some());
            overview
                .versions
                .extend(nodes.iter().filter_map(|it| it.version.known()).map(ToString::to_string));
        }
        overview
    }

    fn tone_and_label(&self) -> (Tone, &'static str) {
        match self.health.level {
            _ if self.health.nodes + self.unknown == 0 => (Tone::Plain, "no hosts"),
            _ if self.health.restarting.is_some() && self.failed_hosts == 0 => {
                (Tone::Works, "restarting a host")
            }
            HealthLevel::Outage => (Tone::Bad, "outage"),
            _ if self.down > 0 => (Tone::Bad, "nodes down"),
            _ if self.failed_hosts > 0 => (Tone::Bad, "failed host"),
            HealthLevel::Unknown => (health_tone(&self.health), "not known"),
            HealthLevel::Degraded => (health_tone(&self.health), "degraded"),
            HealthLevel::Serves if self.mixed_versions.is_some() => (Tone::Wait, "mixed versions"),
            HealthLevel::Serves if self.problems > 0 => (Tone::Wait, "problems"),
            HealthLevel::Serves => (Tone::Good, "up"),
        }
    }

    fn describe(&self) -> String {
        let ClusterHealth { nodes, nodes_up, .. } = self.health;
        let total = (nodes > 0).then(|| format!("{nodes_up} of {} up", pluralize(nodes, "node")));
        let mut parts = Vec::from_iter(total);
        if self.unknown > 0 {
            parts.push(format!("no news of {}", pluralize(self.unknown, "host")));
        }
        let translated = parts.iter().map(|it| translate(it).into_owned());
        translated.chain(self.versions.iter().cloned()).collect::<Vec<_>>().join(" · ")
    }
}

pub(super) fn format_labels(line: &ClusterInfo) -> String {
    line.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

pub(super) fn cluster_link(cluster: &ClusterId) -> Html {
    html! { a href={ "/cluster/" (cluster) } { b { (cluster) } } }
}

/// The badge of a cluster: that of its rollout, unless this would hide an outage or a failed host.
fn overview_label(nodes: &ClusterOverview, rollout: Option<&ClusterSummary>) -> (Tone, String) {
    if let Some((status, view)) = rollout {
        let (tone, label) = health_label(status, view);
        let needs_attention = tone <= Tone::Wait;
        let hides_outage = nodes.health.level.may_not_serve()
            && nodes.health.restarting.is_none()
            && tone != Tone::Bad;
        let hides_failed_host = nodes.failed_hosts > 0 && !needs_attention;
        if !hides_outage && !hides_failed_host {
            return (tone, label);
        }
    }
    let (tone, label) = nodes.tone_and_label();
    (tone, label.to_owned())
}

/// A cluster in the list of all clusters.
struct OverviewRow<'a> {
    line: ClusterInfo,
    nodes: ClusterOverview,
    rollout: Option<&'a ClusterSummary>,
    tone: Tone,
    label: String,
}

impl OverviewRow<'_> {
    fn to_markup(&self) -> Html {
        let Self { line, nodes, rollout, tone, label } = self;
        let middle = html! {
            @if let Some((status, situation)) = rollout {
                p { a href={ "/rollout/" (status.id) } { (translate(&rollout_title(status))) } ": " (LocalizedText(&situation.now)) }
                (host_progress_bar(situation))
            }
            (nodes.describe()) " " span.faint { (format_labels(line)) }
        };
        row(cluster_link(&line.cluster), middle, badge(*tone, label))
    }
}

/// All clusters; those that need attention come first.
pub(super) fn overview_page(page_ctx: &PageContext<'_>, query: &Query) -> Page {
    let running = rollout_summaries(page_ctx, |status| !status.state.is_final());
    let with_loss = rollout_summaries(page_ctx, |status| status.unacknowledged_loss().is_some());
    // A rollout with lost rows represents its cluster, whatever else runs there.
    let by_cluster: BTreeMap<&ClusterId, &ClusterSummary> =
        running.iter().chain(&with_loss).map(|it| (&it.0.cluster, it)).collect();

    let assess = |line: ClusterInfo| {
        let nodes = ClusterOverview::for_cluster(page_ctx, &line.cluster);
        let rollout = by_cluster.get(&line.cluster).copied();
        let (tone, label) = overview_label(&nodes, rollout);
        OverviewRow { line, nodes, rollout, tone, label }
    };
    let mut rows: Vec<_> = fleet::fleet_overview(page_ctx.state, page_ctx.view)
        .clusters
        .into_iter()
        .map(assess)
        .collect();

    let PageContext { state, view, now_ms, .. } = *page_ctx;
    let fleet_status =
        state.fleet.active().map(|it| fleet::fleet_rollout_status(state, view, it, now_ms));
    let attention_count = rows.iter().filter(|row| row.tone <= Tone::Wait).count()
        + usize::from(fleet_status.as_ref().is_some_and(awaits_decision));

    let hosts = &state.hosts;
    let summary = html! {
        (loss_alerts(page_ctx, &with_loss))
        .tiles {
            (tile(Tone::Bad, attention_count, "need attention"))
            (tile(Tone::Works, running.len(), "under way"))
            (tile(Tone::Plain, rows.len(), "clusters"))
            (tile(Tone::Plain, hosts.len(), "hosts"))
            (tile(Tone::Wait, hosts.keys().filter(|host| !page_ctx.view.is_connected(host)).count(), "not connected"))
        }
        @if let Some(status) = &fleet_status {
            @let (tone, label) = fleet_label(status);
            p { (badge(tone, label)) " " a href="/fleet" { (translate(&format!("Fleet rollout to {}", status.target))) } ": " (LocalizedText(&status.text)) }
        }
    };

    rows.retain(|OverviewRow { line, .. }| {
        query.matches_search(line.cluster.as_str()) || query.matches_search(&format_labels(line))
    });
    rows.sort_by_key(|row| row.tone);
    let empty_text = "No host has joined yet: `grayfin help install.md`.";
    let list = query.render_list(&rows, empty_text, OverviewRow::to_markup);

    Page {
        find: Some(query.find.clone()),
        ..page_ctx.build_page(&translate("Clusters"), [("sums", summary), ("list", list)])
    }
}

/// Whether a fleet rollout needs a person for itself, as for an approval. A cluster that has halted it
/// is counted as a cluster.
fn awaits_decision(status: &FleetRolloutStatus) -> bool {
    let mut clusters = status.waves.iter().flat_map(|wave| &wave.clusters);
    fleet_label(status).0 <= Tone::Wait && clusters.all(|it| it.state != ClusterState::Halted)
}

/// Unacknowledged data losses, shown at the top of each list.
fn loss_alerts(page_ctx: &PageContext<'_>, rollouts: &[ClusterSummary]) -> Html {
    let losses =
        rollouts.iter().filter_map(|(status, _)| Some((status, status.unacknowledged_loss()?)));
    html! {
        @for (status, loss) in losses {
            p.note.bad {
                b { (LocalizedText(&data_loss::summary(loss))) } " "
                a href={ "/rollout/" (status.id) } { (translate(&rollout_title(status))) } " "
                span.faint { (page_ctx.format_date(status.started_ms)) }
            }
        }
    }
}

pub(super) fn host_progress_bar(view: &StatusView) -> Html {
    let is_over = |group| matches!(group, HostGroup::Done | HostGroup::Skipped);
    let finished = view.hosts.iter().filter(|host| is_over(host.group)).count();
    html! { progress value=(finished) max=(view.hosts.len()) aria-label=(translate("hosts that are done")) {} }
}

pub(super) fn cluster_page(page_ctx: &PageContext<'_>, name: &str, query: &Query) -> Option<Page> {
    let cluster: ClusterId = name.parse().ok()?;
    let line = fleet::fleet_overview(page_ctx.state, page_ctx.view)
        .clusters
        .into_iter()
        .find(|it| it.cluster == cluster);
    let rollouts = rollout_summaries(page_ctx, |status| status.cluster == cluster);
    if line.is_none() && rollouts.is_empty() {
        return None;
    }

    let nodes = ClusterOverview::for_cluster(page_ctx, &cluster);
    let (tone, label) = nodes.tone_and_label();
    let ways_out = page_ctx
        .live_view()
        .and_then(|(view, now_ms)| ways_out::for_cluster(page_ctx.state, view, &cluster, now_ms));
    let summary = html! {
        (loss_alerts(page_ctx, &rollouts))
        p.lead { (badge(tone, label)) " " (nodes.describe()) }
        (render_health(&nodes.health))
        @if let Some(why) = &nodes.mixed_versions {
            .note.wait { p { (LocalizedText(&why.evidence)) " (" (why.code) ")" } @if ways_out.is_none() { p { (LocalizedText(&why.remedy)) } } }
        }
        @if let Some(ways_out) = &ways_out { (super::page::render_ways_out(ways_out, &Html::default())) }
        @if let Some(line) = &line { p.faint { (LocalizedText(&format!("Maintenance window: {}. ", line.window.text))) (format_labels(line)) } }
    };

    let mut hosts = lists::registered_hosts(page_ctx.state, page_ctx.view, page_ctx.now_ms);
    page_ctx.ctx.refusals.annotate_hosts(&mut hosts, page_ctx.state, &page_ctx.ctx.config);
    hosts.retain(|line| line.clusters.contains(&cluster));
    let majority_version = usual_version(page_ctx, &cluster);
    let hosts = html! { h2 { (translate("Hosts")) } (query.render_list(&hosts, "None has joined.", |line| host_row(page_ctx, &nodes.health, line, majority_version))) };
    let rollouts = html! {
        @if !rollouts.is_empty() { h2 { (translate("Rollouts")) } @for rollout in &rollouts { (rollout_row(page_ctx, rollout)) } }
    };
    Some(page_ctx.build_page(name, [("sums", summary), ("hosts", hosts), ("rollouts", rollouts)]))
}

/// Whether a running controller names itself as the leader.
fn is_leader(node: &NodeFacts) -> bool {
    let leader = node.leader.as_ref().and_then(Observed::known);
    leader == Some(&node.spec.alias) && lists::is_running(node) == Some(true)
}

fn format_address(NodeSpec { address, port, .. }: &NodeSpec) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// The version that most nodes of a cluster run.
fn usual_version<'a>(page_ctx: &PageContext<'a>, cluster: &ClusterId) -> Option<&'a DdbVersion> {
    let facts =
        page_ctx.state.hosts_of(cluster).filter_map(|it| page_ctx.view.facts(&it.host, cluster));
    let mut versions =
        Vec::from_iter(facts.flat_map(|it| &it.value.nodes).filter_map(|it| it.version.known()));
    versions.sort();
    versions
        .chunk_by(|previous, next| previous.has_same_numbers(next))
        .max_by_key(|it| it.len())?
        .first()
        .copied()
}

fn host_row(
    page_ctx: &PageContext<'_>,
    health: &ClusterHealth,
    line: &HostInfo,
    majority_version: Option<&DdbVersion>,
) -> Html {
    let cluster = &health.cluster;
    let down_tone =
        if health.restarting.as_ref() == Some(&line.host) { Tone::Works } else { Tone::Bad };
    let age_max_ms = page_ctx.ctx.config.policy(cluster).fact_age_max_ms;
    let is_stale = line.facts_age_ms.is_none_or(|age_ms| age_ms > age_max_ms);
    let facts = page_ctx.view.facts(&line.host, cluster);
    let middle = html! {
        @for node in facts.iter().flat_map(|facts| &facts.value.nodes) {
            (node_line(node, is_stale, down_tone, majority_version))
        }
        @for problem in &line.problems { p.note.wait { (problem.subject) ": " (LocalizedText(&problem.detail)) " (" (problem.code) ")" } }
    };

    let status = if !line.connected {
        badge(Tone::Wait, "not connected")
    } else if is_stale {
        badge(Tone::Wait, "no news")
    } else if line.open_lock.is_some() {
        badge(Tone::Works, "locked")
    } else {
        html! { "Grayfin " (line.agent_version) }
    };
    row(html! { b { (line.host) } }, middle, status)
}

/// Renders a node's state, version, address and role. An unusual version is highlighted.
fn node_line(
    node: &NodeFacts,
    is_stale: bool,
    down_tone: Tone,
    majority_version: Option<&DdbVersion>,
) -> Html {
    let (tone, word) = match lists::is_running(node).filter(|_| !is_stale) {
        Some(true) => (Tone::Good, "up"),
        Some(false) => (down_tone, "down"),
        None => (Tone::Wait, "not known"),
    };
    html! {
        div id={ "node-" (node.spec.alias) } {
            (node.spec.alias) " " span class={ "word " (tone) } { (translate(word)) } " "
            @if is_leader(node) && !is_stale { (badge(Tone::Plain, "leads")) " " }
            @if let Some(version) = node.version.known() {
                @let is_usual = majority_version.is_none_or(|it| it.has_same_numbers(version));
                @if is_usual { (version) } @else { span.badge.wait { (version) } } " "
            }
            span.faint { (format_address(&node.spec)) ", " (translate(&node.spec.role.to_string())) }
        }
    }
}

pub(super) fn rollouts_page(page_ctx: &PageContext<'_>, query: &Query) -> Page {
    let summaries = rollout_summaries(page_ctx, |status| {
        let title = rollout_title(status);
        query.matches_search(&title)
            || query.matches_search(status.id.as_str())
            || (!query.find.is_ascii()
                && query.matches_search(&Language::Chinese.translate(&title)))
    });
    let list = query.render_list(&summaries, "There was no rollout yet.", |summary| {
        rollout_row(page_ctx, summary)
    });
    let list = html! { (loss_alerts(page_ctx, &summaries)) (list) };
    Page {
        find: Some(query.find.clone()),
        ..page_ctx.build_page(&translate("Rollouts"), [("list", list)])
    }
}

fn rollout_row(page_ctx: &PageContext<'_>, (status, view): &ClusterSummary) -> Html {
    let middle = html! {
        a href={ "/rollout/" (status.id) } { (translate(&rollout_title(status))) }
        div { (render_headline(status, view)) }
        .faint { (translate(&format!("{} by {}", status.id, status.by))) }
    };
    let took = status.ended_ms.map(|ms| localized_duration(ms.saturating_sub(status.started_ms)));
    row(page_ctx.format_date(status.started_ms), middle, took.unwrap_or_default())
}
