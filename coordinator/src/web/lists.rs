//! The pages of all clusters, of one cluster, and of all rollouts. They show no running clocks, so that unchanged parts
//! need not be resent.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::{
    data_loss, fleet,
    status_view::{self, lists},
};
use grayfin_language::translate;
use grayfin_types::{
    ClusterId,
    fleet::ClusterLine,
    rollout::{HostLine, RolloutStatus},
    status_view::{HostGroup, StatusView},
    text::{duration, some},
};
use maud::{Markup, html};

use crate::{
    event_text::title,
    web::page::{LocalizedText, Page, PageContext, Query, Tone, badge, health, row, tile},
};

type ClusterSummary = (RolloutStatus, StatusView);

/// The rollouts that match `wanted`, newest first.
fn told(scene: &PageContext<'_>, wanted: impl Fn(&RolloutStatus) -> bool) -> Vec<ClusterSummary> {
    let all = lists::list(scene.state, scene.live()).into_iter().filter(wanted);
    let with_words = |status: RolloutStatus| {
        let rollout = scene.state.rollouts.get(&status.id)?;
        let now = status_view::of(scene.state, rollout, &status, scene.live(), scene.wall_ms);
        Some((status, now))
    };
    all.filter_map(with_words).collect()
}

/// Counts of a cluster's nodes that are up, down and unknown.
#[derive(Default)]
struct NodeHealth {
    up: usize,
    down: usize,
    /// Host agents that are disconnected, or do not know whether a node is running.
    unknown: usize,
    problems: usize,
    versions: BTreeSet<String>,
}

impl NodeHealth {
    fn of(scene: &PageContext<'_>, cluster: &ClusterId) -> Self {
        let mut sum = Self::default();
        let age_max_ms = scene.shared.config.policy(cluster).fact_age_max_ms;
        for host in scene.state.hosts_of(cluster) {
            let seen = scene.view.facts(&host.host, cluster);
            let Some(seen) = seen.filter(|it| scene.now_ms.saturating_sub(it.at_ms) <= age_max_ms)
            else {
                sum.unknown += 1;
                continue;
            };
            let nodes = &seen.value.nodes;
            let many = |runs| nodes.iter().filter(|node| lists::runs(node) == runs).count();
            sum.up += many(Some(true));
            sum.down += many(Some(false));
            sum.unknown += many(None).min(1);
            sum.problems += seen.value.problems.len() + usize::from(host.stale_ledger.is_some());
            sum.versions
                .extend(nodes.iter().filter_map(|it| it.version.known()).map(ToString::to_string));
        }
        sum
    }

    fn standing(&self) -> (Tone, &'static str) {
        match self {
            Self { down: 1.., .. } => (Tone::Bad, "nodes down"),
            Self { unknown: 1.., .. } => (Tone::Wait, "not known"),
            Self { problems: 1.., .. } => (Tone::Wait, "problems"),
            Self { up: 0, .. } => (Tone::Plain, "no hosts"),
            Self { .. } => (Tone::Good, "up"),
        }
    }

    fn describe(&self) -> String {
        let mut words = vec![format!("{} of {} up", self.up, some(self.up + self.down, "node"))];
        if self.unknown > 0 {
            words.push(format!("no news of {}", some(self.unknown, "host")));
        }
        let said = words.iter().map(|it| translate(it).into_owned());
        said.chain(self.versions.iter().cloned()).collect::<Vec<_>>().join(" · ")
    }
}

pub(super) fn labels(line: &ClusterLine) -> String {
    line.labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

pub(super) fn cluster_link(cluster: &ClusterId) -> Markup {
    html! { a href={ "/cluster/" (cluster) } { b { (cluster) } } }
}

/// All clusters; those that need attention come first.
pub(super) fn overview(scene: &PageContext<'_>, query: &Query) -> Page {
    let running = told(scene, |status| !status.state.is_final());
    let lost = told(scene, |status| status.open_loss().is_some());
    // A rollout with lost rows represents its cluster, whatever else runs there.
    let shown: BTreeMap<&ClusterId, &ClusterSummary> =
        running.iter().chain(&lost).map(|it| (&it.0.cluster, it)).collect();
    let judge = |line: ClusterLine| {
        let (nodes, rollout) =
            (NodeHealth::of(scene, &line.cluster), shown.get(&line.cluster).copied());
        let (tone, word) = match rollout {
            Some((status, now)) => health(status, now),
            None => (nodes.standing().0, nodes.standing().1.to_owned()),
        };
        (tone, word, line, nodes, rollout)
    };
    let mut all: Vec<_> =
        fleet::shown(scene.state, scene.view).clusters.into_iter().map(judge).collect();
    let hosts = &scene.state.hosts;
    let sums = html! {
        (losses(scene, &lost))
        .tiles {
            (tile(Tone::Bad, all.iter().filter(|it| it.0 <= Tone::Wait).count(), "need a look"))
            (tile(Tone::Works, running.len(), "under way"))
            (tile(Tone::Plain, all.len(), "clusters"))
            (tile(Tone::Plain, hosts.len(), "hosts"))
            (tile(Tone::Wait, hosts.keys().filter(|host| !scene.view.is_connected(host)).count(), "not connected"))
        }
        @if let Some(campaign) = scene.state.fleet.active() {
            @let status = fleet::status(scene.state, scene.view, campaign, scene.now_ms);
            p { a href="/fleet" { (translate(&format!("Campaign to {}", status.target))) } ": " (LocalizedText(&status.text)) }
        }
    };
    all.retain(|(_, _, line, ..)| query.finds(line.cluster.as_str()) || query.finds(&labels(line)));
    all.sort_by_key(|(tone, ..)| *tone);
    let none = "No host has joined yet: `grayfin help install.md`.";
    let list = query.list(&all, none, |(tone, word, line, nodes, rollout)| {
        let middle = html! {
            @if let Some((status, now)) = rollout {
                p { a href={ "/rollout/" (status.id) } { (translate(&title(status))) } ": " (LocalizedText(&now.now)) }
                (hosts_done(now))
            }
            (nodes.describe()) " " span.faint { (labels(line)) }
        };
        row(cluster_link(&line.cluster), middle, badge(*tone, word))
    });
    Page {
        find: Some(query.find.clone()),
        ..scene.page(&translate("Clusters"), [("sums", sums), ("list", list)])
    }
}

/// Unacknowledged data losses, shown at the top of each list.
fn losses(scene: &PageContext<'_>, rollouts: &[ClusterSummary]) -> Markup {
    let lost = rollouts.iter().filter_map(|(status, _)| Some((status, status.open_loss()?)));
    html! {
        @for (status, loss) in lost {
            p.note.bad {
                b { (LocalizedText(&data_loss::summary(loss))) } " "
                a href={ "/rollout/" (status.id) } { (translate(&title(status))) } " "
                span.faint { (scene.date(status.started_ms)) }
            }
        }
    }
}

pub(super) fn hosts_done(now: &StatusView) -> Markup {
    let is_over = |group| matches!(group, HostGroup::Done | HostGroup::LeftOut);
    let over = now.hosts.iter().filter(|host| is_over(host.group)).count();
    html! { progress value=(over) max=(now.hosts.len()) aria-label=(translate("hosts that are done")) {} }
}

pub(super) fn cluster(scene: &PageContext<'_>, name: &str, query: &Query) -> Option<Page> {
    let cluster: ClusterId = name.parse().ok()?;
    let line =
        fleet::shown(scene.state, scene.view).clusters.into_iter().find(|it| it.cluster == cluster);
    let rollouts = told(scene, |status| status.cluster == cluster);
    if line.is_none() && rollouts.is_empty() {
        return None;
    }
    let nodes = NodeHealth::of(scene, &cluster);
    let (tone, word) = nodes.standing();
    let sums = html! {
        (losses(scene, &rollouts))
        p.lead { (badge(tone, word)) " " (nodes.describe()) }
        @if let Some(line) = &line { p.faint { (LocalizedText(&format!("Maintenance window: {}. ", line.window.text))) (labels(line)) } }
    };
    let mut hosts = lists::enrolled(scene.state, scene.view, scene.now_ms);
    scene.shared.refusals.add_to(&mut hosts, scene.state, &scene.shared.config);
    hosts.retain(|line| line.clusters.contains(&cluster));
    let hosts = html! { h2 { (translate("Hosts")) } (query.list(&hosts, "None has joined.", |line| host(scene, &cluster, line))) };
    let rollouts = html! {
        @if !rollouts.is_empty() { h2 { (translate("Rollouts")) } @for told in &rollouts { (rollout(scene, told)) } }
    };
    Some(scene.page(name, [("sums", sums), ("hosts", hosts), ("rollouts", rollouts)]))
}

fn host(scene: &PageContext<'_>, cluster: &ClusterId, line: &HostLine) -> Markup {
    let seen = scene.view.facts(&line.host, cluster);
    let middle = html! {
        @for node in seen.iter().flat_map(|seen| &seen.value.nodes) {
            @let (tone, word) = match lists::runs(node) {
                Some(true) => (Tone::Good, "up"),
                Some(false) => (Tone::Bad, "down"),
                None => (Tone::Wait, "not known"),
            };
            div {
                (node.spec.alias) " " span class={ "word " (tone) } { (translate(word)) } " "
                span.faint { (translate(&node.spec.role.to_string())) @if let Some(version) = node.version.known() { ", " (version) } }
            }
        }
        @for problem in &line.problems { p.note.wait { (problem.subject) ": " (LocalizedText(&problem.detail)) " (" (problem.code) ")" } }
    };
    let age_max_ms = scene.shared.config.policy(cluster).fact_age_max_ms;
    let end = match line {
        HostLine { connected: false, .. } => badge(Tone::Wait, "not connected"),
        _ if line.facts_age_ms.is_none_or(|age_ms| age_ms > age_max_ms) => {
            badge(Tone::Wait, "no news")
        }
        HostLine { open_lock: Some(_), .. } => badge(Tone::Works, "locked"),
        HostLine { .. } => html! { "Grayfin " (line.agent_version) },
    };
    row(html! { b { (line.host) } }, middle, end)
}

pub(super) fn rollouts(scene: &PageContext<'_>, query: &Query) -> Page {
    let all = told(scene, |status| query.finds(&title(status)) || query.finds(status.id.as_str()));
    let list = query.list(&all, "There was no rollout yet.", |told| rollout(scene, told));
    let list = html! { (losses(scene, &all)) (list) };
    Page { find: Some(query.find.clone()), ..scene.page(&translate("Rollouts"), [("list", list)]) }
}

fn rollout(scene: &PageContext<'_>, (status, now): &ClusterSummary) -> Markup {
    let middle = html! {
        a href={ "/rollout/" (status.id) } { (translate(&title(status))) } ": " (LocalizedText(&now.now))
        .faint {
            (translate(&format!("{} by {}", status.id, status.by)))
            @if let Some(ended_ms) = status.ended_ms { (translate(&format!(", took {}", duration(ended_ms.saturating_sub(status.started_ms))))) }
        }
    };
    let (tone, word) = health(status, now);
    row(scene.date(status.started_ms), middle, badge(tone, &word))
}
