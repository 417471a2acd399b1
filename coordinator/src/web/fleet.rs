//! The fleet page: the newest fleet rollout, freezes and maintenance windows.

use std::collections::BTreeMap;

use grayfin_coordinator_core::fleet;
use grayfin_language::translate;
use grayfin_types::fleet::{
    ClusterInfo, ClusterState, ClusterStatus, FleetRolloutStatus, WaveState, WaveStatus,
};
use maud::{Html, html};

use crate::{
    event_text::{cluster_label, display_rank, wave_label},
    web::{
        chart::{describe_zone, week_chart},
        lists::{cluster_link, format_labels},
        page::{Page, PageContext, Query, Tone, badge, fleet_label, render_remedy, row},
        text::LocalizedText,
    },
};

pub(super) fn fleet_page(page_ctx: &PageContext<'_>, query: &Query) -> Page {
    let overview = fleet::fleet_overview(page_ctx.state, page_ctx.view);
    let status = newest_fleet_status(page_ctx);
    let waves = status.iter().flat_map(|it| &it.waves);
    let members: BTreeMap<_, _> = waves
        .flat_map(|wave| wave.clusters.iter().map(|it| (&it.cluster, (&*wave.name, it))))
        .collect();

    let freezes = html! {
        @if !overview.freezes.is_empty() { h2 { (translate("Freezes")) } }
        @for it in &overview.freezes {
            (row(page_ctx.format_date(it.from_ms), html! { (translate(&format!("until {}", page_ctx.format_date(it.until_ms)))) ": " (it.reason) " " span.faint { (it.select) } }, &it.by))
        }
    };

    let mut lines: Vec<&ClusterInfo> = overview.clusters.iter().collect();
    lines.retain(|line| {
        query.matches_search(line.cluster.as_str()) || query.matches_search(&format_labels(line))
    });
    lines.sort_by_key(|line| {
        members.get(&line.cluster).map_or(u8::MAX, |(_, it)| display_rank(it.state))
    });
    let list = html! {
        h2 { (translate("Clusters and their windows")) }
        p.faint { (translate(&format!("Hosts may be stopped where a bar is blue. Days are in the time zone {}.", describe_zone(&page_ctx.zone, page_ctx.wall_ms)))) }
        (query.render_list(&lines, "No host has joined yet.", |line| cluster_row(page_ctx, line, members.get(&line.cluster))))
    };

    let placeholder = || html! { p.faint { (LocalizedText("There was no fleet rollout yet: `grayfin help fleets.md`")) } };
    let fleet_rollout =
        status.as_ref().map_or_else(placeholder, |it| fleet_rollout_section(page_ctx, it));
    let page = page_ctx.build_page(
        &translate("Fleet"),
        [("campaign", fleet_rollout), ("freezes", freezes), ("list", list)],
    );
    Page { find: Some(query.find.clone()), ..page }
}

fn remedy_note(remedy: Option<Html>) -> Html {
    html! { @if let Some(remedy) = remedy { p.note.wait { (remedy) } } }
}

fn fleet_rollout_section(page_ctx: &PageContext<'_>, status: &FleetRolloutStatus) -> Html {
    let (tone, label) = fleet_label(status);
    let actual_end = status.ended_ms.map(|ms| format!(", ended on {}", page_ctx.format_date(ms)));
    let expected_end =
        status.ends_ms.map(|ms| format!(", done by about {}", page_ctx.format_date(ms)));
    let end = actual_end.or(expected_end).unwrap_or_default();
    html! {
        h2 { (translate(&format!("Fleet rollout to {}", status.target))) }
        p.lead { (badge(tone, label)) " " (LocalizedText(&status.text)) }
        (remedy_note(render_remedy(status.responsible, &status.remedy)))
        @if let Some(health) = status.health.as_ref().filter(|it| it.is_notable()) { (super::page::render_health(health)) }
        @for ways_out in &status.ways_out { (super::page::render_ways_out(ways_out, &Html::default())) }
        p.faint { (translate(&format!("Started by {} on {}{end}.", status.by, page_ctx.format_date(status.started_ms)))) }
        @for wave in &status.waves { (wave_row(wave)) }
    }
}

/// Renders a wave with a bar that shows how many of its clusters are done.
fn wave_row(wave: &WaveStatus) -> Html {
    let is_done =
        |it: &&ClusterStatus| matches!(it.state, ClusterState::Succeeded | ClusterState::Soaking);
    let done = wave.clusters.iter().filter(is_done).count();
    let tone = match wave.state {
        WaveState::Approval => Tone::Wait,
        WaveState::Running | WaveState::Soaking => Tone::Works,
        WaveState::Finished => Tone::Good,
        WaveState::Pending | WaveState::Other => Tone::Plain,
    };
    let progress = html! {
        (LocalizedText(&wave.text)) progress value=(done) max=(wave.clusters.len().max(1)) {}
    };
    row(html! { b { (wave.name) } }, progress, badge(tone, wave_label(wave.state)))
}

/// The status of the newest fleet rollout, with its ways out.
fn newest_fleet_status(page_ctx: &PageContext<'_>) -> Option<FleetRolloutStatus> {
    let PageContext { state, view, now_ms, .. } = *page_ctx;
    let mut status = fleet::fleet_rollout_status(state, view, state.fleet.newest()?, now_ms);
    grayfin_coordinator_core::ways_out::add_to_fleet(state, view, &mut status, now_ms);
    Some(status)
}

/// Renders a cluster. `member` is its wave's name and its status, if it is in the fleet rollout.
fn cluster_row(
    page_ctx: &PageContext<'_>,
    line: &ClusterInfo,
    member: Option<&(&str, &ClusterStatus)>,
) -> Html {
    let middle = html! {
        @if let Some((wave, it)) = member {
            div {
                span.faint { (wave) ": " }
                @if let Some(id) = &it.rollout { a href={ "/rollout/" (id) } { (LocalizedText(&it.text)) } } @else { (LocalizedText(&it.text)) }
            }
            @let awaits_approval = it.state == ClusterState::Waiting && it.code == Some(grayfin_types::Code::ApprovalMissing);
            @if !awaits_approval { (remedy_note(render_remedy(it.responsible, &it.remedy))) }
        }
        (week_chart(&line.window, page_ctx.wall_ms, &page_ctx.zone))
        .faint { (LocalizedText(&format!("Window: {}. ", line.window.text))) (format_labels(line)) }
    };

    let state = member.map(|(_, status)| {
        let tone = match status.state {
            ClusterState::Halted | ClusterState::Failed => Tone::Bad,
            ClusterState::Running | ClusterState::Soaking => Tone::Works,
            ClusterState::Succeeded => Tone::Good,
            ClusterState::Waiting | ClusterState::Skipped | ClusterState::Other => Tone::Plain,
        };
        badge(tone, cluster_label(status.state))
    });
    row(cluster_link(&line.cluster), middle, state.unwrap_or_default())
}
