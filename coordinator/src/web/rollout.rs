//! The rollout page. What an on-call operator needs comes first: the status, whether the database
//! is serving, what is wrong, and what to type.

use grayfin_coordinator_core::{
    state::Rollout,
    status_view::{hosts::explain, impact, lists},
};
use grayfin_language::translate;
use grayfin_types::{
    Code, RolloutId, Seq,
    events::{Event, EventBody},
    health::HealthLevel,
    reason::{CheckReport, Responsible},
    rollout::{RolloutState, RolloutStatus},
    status_view::{
        Check, CheckResult, HostGroup, HostSummary, Progress, RolloutHealth, StatusView,
    },
    text::{format_bytes, format_count, format_duration, format_estimate, pluralize},
};
use maud::{Html, html};

use crate::{
    event_text::rollout_title,
    timeline::{Timeline, downtime::Downtimes},
    web::{
        chart::rollout_chart,
        event_log::{event_row, folded_events, is_notable},
        lists::{cluster_link, host_progress_bar},
        page::{
            Page, PageContext, Tone, badge, gauge, localized_duration, render_headline,
            render_remedy, row,
        },
        repairs::Repairs,
        summary::Summary,
        text::{LocalizedText, code},
    },
};

/// Events that the live page shows at most, without those of the canary.
const EVENTS_SHOWN: usize = 200;

/// Events that the live page reads. The last checks are among them.
const EVENTS_READ: u64 = 1_000;

pub(super) fn live_page(page_ctx: &PageContext<'_>, id: &str) -> Option<Page> {
    render_rollout(page_ctx, id, false)
}

/// With every event, and without links.
pub(super) fn report_page(page_ctx: &PageContext<'_>, id: &str) -> Option<Page> {
    render_rollout(page_ctx, id, true)
}

/// The status of a rollout, with its ways out if there is a live view.
fn current_status(page_ctx: &PageContext<'_>, rollout: &Rollout) -> RolloutStatus {
    let state = page_ctx.state;
    let mut status = lists::describe(state, rollout, page_ctx.live_view(), page_ctx.wall_ms);
    if let Some((view, now_ms)) = page_ctx.live_view() {
        grayfin_coordinator_core::ways_out::add_to_status(state, view, &mut status, now_ms);
    }
    status
}

/// Renders a rollout's live page, or its report with all events. `None` for an unknown `id`.
fn render_rollout(page_ctx: &PageContext<'_>, id: &str, is_report: bool) -> Option<Page> {
    let rollout = page_ctx.state.rollouts.get(&id.parse::<RolloutId>().ok()?)?;
    let mut status = current_status(page_ctx, rollout);
    let situation = status.situation.take()?;

    let first_seq =
        if is_report { 1 } else { rollout.last_seq.0.saturating_sub(EVENTS_READ).max(1) };
    let read_result = page_ctx.ctx.store.events_from(&rollout.id, Seq(first_seq), usize::MAX);
    let events = read_result.as_deref().unwrap_or_default();
    let PageContext { ctx, state, wall_ms, .. } = *page_ctx;
    let timeline = ctx.timelines.get(ctx.store.as_ref(), state, rollout);
    let timeline = timeline.and_then(|it| Ok((it, ctx.downtimes(state, rollout, wall_ms)?)));
    let read_error = read_result.as_ref().err().or_else(|| timeline.as_ref().err());
    let log = html! {
        h2 { @if is_report { (translate("Events")) } @else { (translate("Last events")) } }
        @if let Some(error) = read_error { p.note.bad { (LocalizedText(&format!("They cannot be read: {error}"))) } }
        (events_section(page_ctx, events, is_report))
    };

    // A summary needs a readable timeline, or it would claim that nothing has happened.
    let timeline = timeline.as_ref().ok().map(|(timeline, downtimes)| (&**timeline, downtimes));
    let wants_summary = is_report || status.state.is_final();
    let summary = timeline.filter(|_| wants_summary).map(|(timeline, downtimes)| {
        Summary::new(rollout, &status, timeline, downtimes, Repairs::find(state, rollout))
    });
    let summary_replaces_headline =
        summary.is_some() && status.state.is_final() && status.unacknowledged_loss().is_none();
    let summary_part =
        summary.as_ref().map(|it| it.render(page_ctx, &status, &situation, is_report));
    let headline_part =
        (!summary_replaces_headline).then(|| headline(page_ctx, rollout, &status, &situation));

    let parts = [
        ("summary", summary_part.unwrap_or_default()),
        ("now", headline_part.unwrap_or_default()),
        ("waits", waits_section(page_ctx, &status, &situation)),
        ("actions", actions_section(&status, &situation)),
        ("hosts", hosts_section(page_ctx, &status, &situation, timeline)),
        ("comparison", comparison_section(&situation)),
        ("writes", canary_section(&status, &situation)),
        ("checks", checks_section(page_ctx, rollout, events, is_report)),
        ("plan", plan_section(page_ctx, rollout, is_report)),
        ("events", log),
    ];
    let summary = summary.filter(|_| is_report).and_then(|it| serde_json::to_value(it).ok());
    Some(Page { summary, ..page_ctx.build_page(&translate(&rollout_title(&status)), parts) })
}

fn events_section(page_ctx: &PageContext<'_>, events: &[Event], is_report: bool) -> Html {
    // The canary reports every few seconds, and has a section of its own.
    let is_shown = |it: &&Event| is_report || !matches!(it.body, EventBody::Canary { .. });
    let mut visible_events: Vec<&Event> = events.iter().filter(is_shown).collect();
    if !is_report {
        visible_events.drain(..visible_events.len().saturating_sub(EVENTS_SHOWN));
    }
    html! {
        (folded_events(page_ctx, &visible_events, visible_events.first().is_some_and(|it| it.seq == Seq(1))))
        @if let Some(last) = visible_events.last().filter(|it| !is_notable(it)) { (event_row(page_ctx, last)) }
    }
}

fn headline(
    page_ctx: &PageContext<'_>,
    rollout: &Rollout,
    status: &RolloutStatus,
    situation: &StatusView,
) -> Html {
    // The impact is shown only for a stalled rollout. A working one stops nodes on purpose.
    let is_stalled =
        matches!(situation.rollout_health, RolloutHealth::Halted | RolloutHealth::NeedsOperator)
            || status.unacknowledged_loss().is_some();
    let outlook = is_stalled
        .then(|| impact::for_rollout(page_ctx.state, page_ctx.view, rollout, page_ctx.now_ms));

    html! {
        p.lead { (render_headline(status, situation)) }
        @if let Some(outlook) = outlook {
            div class={ "note " (if outlook.urgent { Tone::Bad } else if outlook.health == Some(HealthLevel::Serves) { Tone::Good } else { Tone::Wait }) } {
                p { (LocalizedText(&outlook.serves)) } p { b { (LocalizedText(&outlook.urgency)) } }
            }
        } @else if let Some(health) = situation.health.as_ref().filter(|it| it.is_notable()) {
            (super::page::render_health(health))
        }
        (host_progress_bar(situation))
        p.faint { (LocalizedText(&timing_summary(status, situation))) }
    }
}

/// The elapsed and remaining time of the rollout and of its current step.
fn timing_summary(status: &RolloutStatus, situation: &StatusView) -> String {
    let since =
        |ms: u64| format_duration(status.ended_ms.unwrap_or(situation.at_ms).saturating_sub(ms));
    let elapsed = since(status.started_ms);
    if status.state.is_final() {
        return format!("Took {elapsed}.");
    }

    let remaining = situation
        .left
        .as_ref()
        .map(|remaining| format!(", about {} left", format_estimate(remaining.ms)));
    let step_time = situation.since_ms.map(since).map(|time| match situation.rollout_health {
        RolloutHealth::Halted => format!(". Halted for {time}"),
        RolloutHealth::NeedsOperator => format!(". Has waited for {time}"),
        RolloutHealth::Working
        | RolloutHealth::Waiting
        | RolloutHealth::Ended
        | RolloutHealth::Other => {
            format!(". This step: {time}")
        }
    });
    let limit = situation
        .since_ms
        .and(situation.limit_ms)
        .map(|ms| format!(", {} at most", format_duration(ms)));

    format!(
        "Under way for {elapsed}{}.",
        [remaining, step_time, limit].into_iter().flatten().collect::<String>()
    )
}

fn progress_bar(amount: Option<&Progress>) -> Html {
    html! { @if let Some(amount) = amount.filter(|it| it.total > 0) { progress value=(amount.done) max=(amount.total) {} } }
}

fn waits_section(
    page_ctx: &PageContext<'_>,
    status: &RolloutStatus,
    situation: &StatusView,
) -> Html {
    let unsent = page_ctx.ctx.unsent.describe(&status.id, page_ctx.for_operator);
    let has_problem = situation.waits.iter().any(|wait| wait.responsible != Responsible::Automatic)
        || !unsent.is_empty();
    html! {
        @if has_problem { h2 { (translate("What is wrong")) } } @else if !situation.waits.is_empty() { h2 { (translate("What it waits for")) } }
        @for wait in &situation.waits {
            @let attention_tone = if situation.rollout_health == RolloutHealth::Halted || status.unacknowledged_loss().is_some() { Tone::Bad } else { Tone::Wait };
            @let tone = if wait.responsible == Responsible::Automatic { Tone::Works } else { attention_tone };
            div class={ "note " (tone) } {
                p { (LocalizedText(&wait.text)) " " span.faint { "(" (wait.code) ")" } }
                (progress_bar(wait.progress.as_ref()))
                @if let Some(remedy) = render_remedy(Some(wait.responsible), &wait.remedy) { p { (remedy) } }
            }
        }
        @for note in &situation.traffic { p.note { (LocalizedText(note)) } }
        @for why in &unsent { p.note.bad { (LocalizedText(&format!("You were not told of this: {why} ({})", Code::NotificationFailed))) } }
    }
}

fn actions_section(status: &RolloutStatus, situation: &StatusView) -> Html {
    let ways_out = status.ways_out.as_ref();
    let has_actions = !situation.actions.is_empty()
        && !matches!(situation.rollout_health, RolloutHealth::Working | RolloutHealth::Waiting);
    let others = html! {
        @for action in situation.actions.iter().filter(|it| ways_out.is_none_or(|ways_out| !ways_out.has_command(&it.command))) { p { (code(&action.command)) " " span.faint { (LocalizedText(&action.effect)) } } }
    };
    html! {
        @if has_actions || ways_out.is_some() {
            h2 { (translate("What you can type")) }
            @if let Some(ways_out) = ways_out { (super::page::render_ways_out(ways_out, &others)) } @else { (others) }
        }
    }
}

/// The chart, the hosts that need a look, and the others folded.
fn hosts_section(
    page_ctx: &PageContext<'_>,
    status: &RolloutStatus,
    situation: &StatusView,
    timeline: Option<(&Timeline, &Downtimes)>,
) -> Html {
    let end_ms = status.ended_ms.unwrap_or(page_ctx.wall_ms);
    let (notable, others): (Vec<&HostSummary>, Vec<&HostSummary>) = situation
        .hosts
        .iter()
        .partition(|it| matches!(it.group, HostGroup::InProgress | HostGroup::Failed));

    html! {
        h2 { (translate("Hosts")) }
        @if let Some((timeline, downtimes)) = timeline { (rollout_chart(&situation.hosts, timeline, downtimes, (status.started_ms, end_ms), &page_ctx.zone)) }
        @for host in &notable { (host_row(host, status, end_ms)) }
        @if !others.is_empty() {
            details #other-hosts {
                summary { (translate(&pluralize(others.len(), if notable.is_empty() { "host" } else { "other host" }))) }
                @for host in &others { (host_row(host, status, end_ms)) }
            }
        }
    }
}

fn host_row(host: &HostSummary, status: &RolloutStatus, end_ms: u64) -> Html {
    let tone = match host.group {
        HostGroup::Failed => Tone::Bad,
        HostGroup::InProgress => Tone::Works,
        HostGroup::Done => Tone::Good,
        HostGroup::Pending | HostGroup::Skipped | HostGroup::Other => Tone::Plain,
    };
    let backup =
        status.hosts.iter().find(|it| it.host == host.host).and_then(|it| it.backup.as_ref());

    row(
        html! { b { (host.host) } @if host.leads { " " span.faint title=(translate("has the leading DolphinDB controller")) { (translate("leads")) } } },
        html! {
            span class={ "word " (tone) } { (LocalizedText(&host.step)) }
            @if let Some((name, size)) = backup { " " span.faint { (translate(&format!("backup {name}, {}", format_bytes(*size)))) } }
        },
        html! {
            @if let Some(from_ms) = host.started_ms { (localized_duration(host.ended_ms.unwrap_or(end_ms).saturating_sub(from_ms))) }
            @else if let Some(ms) = host.left_ms { (translate(&format!("about {}", format_estimate(ms)))) }
        },
    )
}

fn comparison_section(situation: &StatusView) -> Html {
    html! {
        @if let Some(comparison) = &situation.comparison {
            h2 { (translate("Restarted nodes, before and now")) }
            @for it in &comparison.rows {
                @let [query_before, query_now, ping_before, ping_now] = it.times().map(|time| translate(&time).into_owned());
                @let is_control = it.result.is_empty();
                (row(
                    html! { @if is_control { (translate(&it.node)) } @else { b { (it.node) } } },
                    html! {
                        div { (translate("Query")) " " (query_before) " → " (query_now) }
                        div { (translate("Ping")) " " (ping_before) " → " (ping_now) }
                        @if let Some([before, now]) = it.write_times() { div { (translate("Write")) " " (translate(&before)) " → " (translate(&now)) } }
                        @if let Some([before, now, limit]) = it.memory() { div { (translate("Memory")) " " (before) " → " (now) span.faint { " / " (limit) } } }
                    },
                    html! { span class=[it.failed.then_some("word bad")] { (LocalizedText(&it.result)) } },
                ))
            }
            @for note in &comparison.notes { p.faint { (LocalizedText(note)) } }
        }
    }
}

/// The canary's rows, and the longest gap of each engine.
fn canary_section(status: &RolloutStatus, situation: &StatusView) -> Html {
    let canary = &status.canary;
    let scale_ms = canary.longest_gap_ms.max(1_000);
    let gap_gauge = |tone, ms| gauge(tone, ms, scale_ms);
    let scale = format!("a full bar is {time}", time = format_duration(scale_ms));

    html! {
        @if status.kind().controls_nodes() {
            h2 { (translate("Test writes")) }
            p class=[(canary.lost > 0).then_some("word bad")] { (LocalizedText(&situation.canary)) }
            @if canary.acknowledged > 0 {
                @let (rows, half, most) = (format_count(canary.acknowledged), format_duration(canary.p50_ms), format_duration(canary.p99_ms));
                p.faint { (translate(&format!("{rows} rows acknowledged, half within {half}, 99 % within {most}."))) }
                h3 { (translate("Longest gap between two acknowledgements")) }
                p.faint { (translate(&scale)) }
                @for it in &canary.engines {
                    (row(&it.engine, gap_gauge(if it.lost > 0 { Tone::Bad } else { Tone::Works }, it.longest_gap_ms), localized_duration(it.longest_gap_ms)))
                }
            }
        }
    }
}

/// The title and findings of the newest recorded checks. Skips site checks, and events in which
/// nothing was judged.
fn last_recorded_checks(
    page_ctx: &PageContext<'_>,
    events: &[Event],
) -> Option<(String, Vec<CheckReport>)> {
    for event in events.iter().rev() {
        if event.body.site_check().is_some() || event.body.has_only_unjudged() {
            continue;
        }
        if let EventBody::Gates { host, findings } = &event.body {
            let time = page_ctx.format_time(event.at_ms, "%H:%M:%S");
            let title = match host {
                Some(host) => format!("Checks before {host} was stopped, at {time}"),
                None => format!("Checks at {time}"),
            };
            return Some((title, findings.clone()));
        }
    }
    None
}

/// Renders the current checks. If there are none or the rollout has ended, renders the last
/// recorded ones.
fn checks_section(
    page_ctx: &PageContext<'_>,
    rollout: &Rollout,
    events: &[Event],
    is_report: bool,
) -> Html {
    let current =
        explain(page_ctx.state, page_ctx.view, &rollout.id, page_ctx.now_ms).map(|it| it.gates);
    let current = current
        .filter(|findings: &Vec<CheckReport>| !findings.is_empty() && !rollout.state.is_final());
    let Some((title, findings)) = current
        .map(|findings| ("Checks".to_owned(), findings))
        .or_else(|| last_recorded_checks(page_ctx, events))
    else {
        return html! {};
    };

    let (pass, not_passing): (Vec<Check>, Vec<Check>) = lists::describe_checks(&findings)
        .into_iter()
        .partition(|it| it.result == CheckResult::Pass);
    let is_recovering = rollout.halt.reason.is_none()
        && rollout
            .current_host()
            .is_some_and(|run| run.phase() == grayfin_types::rollout::HostPhase::Recovering);
    let is_expected =
        |check: &Check| is_recovering && check.responsible == Some(Responsible::Automatic);
    let (expected, unexpected): (Vec<Check>, Vec<Check>) =
        not_passing.into_iter().partition(is_expected);

    html! {
        h2 { (translate(&title)) }
        @if rollout.state == RolloutState::Halted && !unexpected.is_empty() {
            details #failing open[is_report] {
                summary { (translate("Not passing during the halt")) " (" (unexpected.len()) ")" }
                @for it in &unexpected { (check_row(it)) }
            }
        } @else {
            @for it in &unexpected { (check_row(it)) }
        }
        @if !expected.is_empty() {
            details #recovering {
                summary { (translate("Waiting for the cluster to recover, as usual after a host")) " (" (expected.len()) ")" }
                @for it in &expected { (check_row(it)) }
            }
        }
        details #passing open[is_report] {
            summary { (translate(&format!("{} of {} pass", pass.len(), findings.len()))) }
            @for it in &pass { (check_row(it)) }
        }
    }
}

fn check_row(check: &Check) -> Html {
    let (tone, label) = match check.result {
        CheckResult::Block => (Tone::Bad, "blocks"),
        CheckResult::Wait => (Tone::Wait, "waits"),
        CheckResult::Overridden => (Tone::Wait, "ignored"),
        CheckResult::NotJudged => (Tone::Wait, "not checked"),
        CheckResult::Pass => (Tone::Good, "passes"),
        CheckResult::Other => (Tone::Plain, "?"),
    };
    let details = html! {
        (LocalizedText(&check.detail))
        @if let Some(code) = check.code { " " span.faint { "(" (code) ")" } }
        @if let Some(remedy) = render_remedy(check.responsible, &check.remedy) { p { (remedy) } }
    };
    row(&check.name, details, badge(tone, label))
}

fn plan_section(page_ctx: &PageContext<'_>, rollout: &Rollout, is_report: bool) -> Html {
    let plan = &rollout.plan;
    html! {
        h2 { (translate("For the record")) }
        (row(LocalizedText("Cluster"), html! { @if is_report { (plan.cluster) } @else { (cluster_link(&plan.cluster)) } }, ""))
        (row(LocalizedText("Rollout"), translate(&format!("{}, started by {} on {}", rollout.id, rollout.by, page_ctx.format_date(rollout.started_ms))), ""))
        @if let Some(change) = &plan.schedule.change { (row(LocalizedText("Change ticket"), change, "")) }
        @if let Some(time) = &plan.schedule.not_before { (row(LocalizedText("Not before"), page_ctx.format_date(time.at_ms), "")) }
        @if let Some(ended_ms) = rollout.ended_ms { (row(LocalizedText("End"), page_ctx.format_date(ended_ms), "")) }
        @if !plan.package.file.is_empty() {
            (row(LocalizedText("Package"), html! { (plan.package.file) .faint { "SHA-256 " (plan.package.sha256) } }, ""))
        }
        @for it in &plan.plugins { (row(LocalizedText("Plugin"), html! { (it.file) .faint { "SHA-256 " (it.sha256) } }, "")) }
        @for it in &plan.overrides { (row(LocalizedText("Ignored check"), html! { (it.gate) " (" (it.by) "): " (it.reason) }, "")) }
        @for run in &rollout.hosts { @for it in &run.vouches {
            (row(LocalizedText("Vouched for"), html! { (run.host) ", " (it.fact.name()) " (" (it.by) "): " (it.reason) .faint { (it.answer) } }, ""))
        } }
        @if let Some(it) = rollout.loss.as_ref().and_then(|loss| loss.acknowledged.as_ref()) {
            (row(LocalizedText("Lost rows acknowledged"), html! { (page_ctx.format_date(it.at_ms)) " (" (it.by) "): " (it.reason) }, ""))
        }
        @for name in plan.loss_consents() { (row(LocalizedText("Accepted loss"), name, "")) }
        (row(LocalizedText("Hash of the plan"), html! { .faint { (plan.hash) } }, ""))
        @if is_report {
            (row(LocalizedText("Hash of the log"), html! { .faint { (rollout.last_hash) } }, ""))
            @if !rollout.state.is_final() { p.note.wait { (translate("This rollout had not ended when the report was made.")) } }
        } @else if rollout.state != RolloutState::Staging {
            p.faint { (LocalizedText(&format!("`grayfin rollout report {} --output FILE` writes this page with all events.", rollout.id))) }
        }
    }
}
