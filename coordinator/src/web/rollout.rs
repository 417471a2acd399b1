//! The rollout page. What an on-call operator needs comes first: the status, whether the database is serving, what is
//! wrong, and what to type.

use grayfin_coordinator_core::{
    state::Rollout,
    status_view::{hosts::explain, impact, lists},
};
use grayfin_language::translate;
use grayfin_types::{
    Code, RolloutId, Seq,
    events::{Event, EventBody},
    reason::{Finding, Responsible},
    rollout::{RolloutState, RolloutStatus},
    status_view::{Check, CheckResult, HostGroup, Progress, RolloutHealth, StatusView},
    text::{about, bytes, count, duration},
};
use maud::{Markup, html};

use crate::{
    event_text::{describe_event, title},
    web::{
        lists::{cluster_link, hosts_done},
        page::{LocalizedText, Page, PageContext, Tone, badge, bars, health, remedy, row},
    },
};

/// Events that the live page shows.
const EVENTS_SHOWN: usize = 20;

/// Events that the live page reads: gaps and checks are derived from them.
const EVENTS_READ: u64 = 1_000;

pub(super) fn live(scene: &PageContext<'_>, id: &str) -> Option<Page> {
    draw(scene, id, false)
}

/// With every event, and without links.
pub(super) fn report(scene: &PageContext<'_>, id: &str) -> Option<Page> {
    draw(scene, id, true)
}

fn draw(scene: &PageContext<'_>, id: &str, is_report: bool) -> Option<Page> {
    let rollout = scene.state.rollouts.get(&id.parse::<RolloutId>().ok()?)?;
    let mut status = lists::describe(scene.state, rollout, scene.live(), scene.wall_ms);
    let now = status.situation.take()?;
    let from = if is_report { 1 } else { rollout.last_seq.0.saturating_sub(EVENTS_READ).max(1) };
    let read = scene.shared.store.events_from(&rollout.id, Seq(from), usize::MAX);
    let events = read.as_deref().unwrap_or_default();
    let log = html! {
        h2 { @if is_report { (translate("Events")) } @else { (translate("Last events")) } }
        @if let Err(error) = &read { p.note.bad { (LocalizedText(&format!("They cannot be read: {error}"))) } }
        @if is_report { @for it in events { (event(scene, it)) } }
        @else { @for it in events.iter().rev().take(EVENTS_SHOWN) { (event(scene, it)) } }
    };
    let parts = [
        ("now", headline(scene, rollout, &status, &now)),
        ("waits", waits(scene, &status, &now)),
        ("actions", actions(&now)),
        ("hosts", hosts(scene, &status, &now)),
        ("writes", writes(scene, &status, &now, events)),
        ("checks", checks(scene, rollout, events, is_report)),
        ("plan", plan(scene, rollout, is_report)),
        ("events", log),
    ];
    Some(scene.page(&translate(&title(&status)), parts))
}

fn headline(
    scene: &PageContext<'_>,
    rollout: &Rollout,
    status: &RolloutStatus,
    now: &StatusView,
) -> Markup {
    let (tone, word) = health(status, now);
    // While a rollout is working, nodes are down and leaders change on purpose.
    let stands = matches!(now.standing, RolloutHealth::Halted | RolloutHealth::NeedsPerson)
        || status.open_loss().is_some();
    let outlook = stands.then(|| impact::of(scene.state, scene.view, rollout, scene.now_ms));
    html! {
        p.lead { (badge(tone, &word)) " " (LocalizedText(&now.now)) }
        @if let Some(outlook) = outlook {
            div class={ "note " (if outlook.urgent { Tone::Bad } else { Tone::Good }) } {
                p { (LocalizedText(&outlook.serves)) } p { b { (LocalizedText(&outlook.urgency)) } }
            }
        }
        (hosts_done(now))
        p.faint { (LocalizedText(&times(status, now))) }
    }
}

/// The elapsed and remaining time of the rollout and of its current step.
fn times(status: &RolloutStatus, now: &StatusView) -> String {
    let since = |ms: u64| duration(status.ended_ms.unwrap_or(now.at_ms).saturating_sub(ms));
    let took = since(status.started_ms);
    if status.state.is_final() {
        return format!("Took {took}.");
    }
    let left = now.left.as_ref().map(|left| format!(", about {} left", about(left.ms)));
    let lasts = now.since_ms.map(since).map(|time| match now.standing {
        RolloutHealth::Halted => format!(". Halted for {time}"),
        RolloutHealth::NeedsPerson => format!(". Has waited for {time}"),
        RolloutHealth::Works
        | RolloutHealth::Waits
        | RolloutHealth::Ended
        | RolloutHealth::Other => {
            format!(". This step: {time}")
        }
    });
    let limit = now.since_ms.and(now.limit_ms).map(|ms| format!(", {} at most", duration(ms)));
    format!(
        "Under way for {took}{}.",
        [left, lasts, limit].into_iter().flatten().collect::<String>()
    )
}

fn time(ms: u64) -> String {
    translate(&duration(ms)).into_owned()
}

fn progress(of: Option<&Progress>) -> Markup {
    html! { @if let Some(of) = of.filter(|it| it.total > 0) { progress value=(of.done) max=(of.total) {} } }
}

fn waits(scene: &PageContext<'_>, status: &RolloutStatus, now: &StatusView) -> Markup {
    let unsent = scene.shared.unsent.of(&status.id, scene.for_operator);
    let is_wrong =
        now.waits.iter().any(|wait| wait.who != Responsible::Itself) || !unsent.is_empty();
    html! {
        @if is_wrong { h2 { (translate("What is wrong")) } } @else if !now.waits.is_empty() { h2 { (translate("What it waits for")) } }
        @for wait in &now.waits {
            @let of_person = if now.standing == RolloutHealth::Halted || status.open_loss().is_some() { Tone::Bad } else { Tone::Wait };
            @let tone = if wait.who == Responsible::Itself { Tone::Works } else { of_person };
            div class={ "note " (tone) } {
                p { (LocalizedText(&wait.text)) " " span.faint { "(" (wait.code) ")" } }
                (progress(wait.progress.as_ref()))
                @if let Some(remedy) = remedy(Some(wait.who), &wait.remedy) { p { (remedy) } }
            }
        }
        @for why in &unsent { p.note.bad { (LocalizedText(&format!("You were not told of this: {why} ({})", Code::NoticeFailed))) } }
    }
}

fn actions(now: &StatusView) -> Markup {
    let wanted = !now.actions.is_empty()
        && !matches!(now.standing, RolloutHealth::Works | RolloutHealth::Waits);
    html! {
        @if wanted {
            h2 { (translate("What you can type")) }
            @for action in &now.actions { p { code { (action.command) } " " span.faint { (LocalizedText(&action.effect)) } } }
        }
    }
}

/// Each host with its span on the rollout's timeline.
fn hosts(scene: &PageContext<'_>, status: &RolloutStatus, now: &StatusView) -> Markup {
    let end_ms = status.ended_ms.unwrap_or(scene.wall_ms);
    html! {
        h2 { (translate("Hosts")) }
        @for host in &now.hosts {
            @let tone = match host.group {
                HostGroup::Failed => Tone::Bad,
                HostGroup::InTurn => Tone::Works,
                HostGroup::Done => Tone::Good,
                HostGroup::ToCome | HostGroup::LeftOut | HostGroup::Other => Tone::Plain,
            };
            @let span = host.started_ms.map(|from| (from, host.ended_ms.unwrap_or(end_ms)));
            @let backup = status.hosts.iter().find(|it| it.host == host.host).and_then(|it| it.backup.as_ref());
            (row(
                html! { b { (host.host) } @if host.leads { " " span.faint title=(translate("has the leading DolphinDB controller")) { (translate("leads")) } } },
                html! {
                    span class={ "word " (tone) } { (LocalizedText(&host.step)) }
                    @if let Some((name, size)) = backup { " " span.faint { (translate(&format!("backup {name}, {}", bytes(*size)))) } }
                    (bars(tone, (status.started_ms, end_ms), span))
                },
                html! {
                    @if let Some((from, until)) = span { (time(until.saturating_sub(from))) }
                    @else if let Some(ms) = host.left_ms { (translate(&format!("about {}", about(ms)))) }
                },
            ))
        }
    }
}

/// The longest gap of each engine, and how the longest of all has grown from one check to the next.
fn writes(
    scene: &PageContext<'_>,
    status: &RolloutStatus,
    now: &StatusView,
    events: &[Event],
) -> Markup {
    let canary = &status.canary;
    let gap = |tone, ms| bars(tone, (0, canary.longest_gap_ms.max(1_000)), [(0, ms)]);
    let mut grown: Vec<(u64, u64)> = Vec::new();
    for event in events {
        if let EventBody::Canary { canary } = &event.body
            && canary.longest_gap_ms > grown.last().map_or(0, |(_, ms)| *ms)
        {
            grown.push((event.at_ms, canary.longest_gap_ms));
        }
    }
    html! {
        @if status.turn.is_none() {
            h2 { (translate("Test writes")) }
            p class=[(canary.lost > 0).then_some("word bad")] { (LocalizedText(&now.canary)) }
            @if canary.acknowledged > 0 {
                @let (rows, half, most) = (count(canary.acknowledged), duration(canary.p50_ms), duration(canary.p99_ms));
                p.faint { (translate(&format!("{rows} rows acknowledged, half within {half}, 99 % within {most}."))) }
                h3 { (translate("Longest gap between two acknowledgements")) }
                @for it in &canary.engines {
                    (row(&it.engine, gap(if it.lost > 0 { Tone::Bad } else { Tone::Works }, it.longest_gap_ms), time(it.longest_gap_ms)))
                }
                @for (at_ms, ms) in &grown {
                    (row(LocalizedText(&format!("until {}", scene.time(*at_ms, "%H:%M:%S"))), gap(Tone::Plain, *ms), time(*ms)))
                }
            }
        }
    }
}

/// The current checks; once the rollout has ended, those before the last host.
fn checks(scene: &PageContext<'_>, rollout: &Rollout, events: &[Event], is_report: bool) -> Markup {
    let recorded = || {
        let mut all = events.iter().rev().filter_map(|event| {
            let EventBody::Gates { findings, .. } = &event.body else { return None };
            Some((format!("Checks at {}", scene.time(event.at_ms, "%H:%M:%S")), findings.clone()))
        });
        all.next()
    };
    let now = explain(scene.state, scene.view, &rollout.id, scene.now_ms).map(|it| it.gates);
    let now = now.filter(|all: &Vec<Finding>| !all.is_empty() && !rollout.state.is_final());
    let Some((title, findings)) = now.map(|all| ("Checks".to_owned(), all)).or_else(recorded)
    else {
        return html! {};
    };
    let (pass, open): (Vec<Check>, Vec<Check>) =
        lists::checks(&findings).into_iter().partition(|it| it.result == CheckResult::Pass);
    html! {
        h2 { (translate(&title)) }
        @for it in &open { (check(it)) }
        details #passing open[is_report] {
            summary { (translate(&format!("{} of {} pass", pass.len(), findings.len()))) }
            @for it in &pass { (check(it)) }
        }
    }
}

fn check(check: &Check) -> Markup {
    let (tone, word) = match check.result {
        CheckResult::Block => (Tone::Bad, "blocks"),
        CheckResult::Wait => (Tone::Wait, "waits"),
        CheckResult::SetAside => (Tone::Wait, "ignored"),
        CheckResult::Pass => (Tone::Good, "passes"),
        CheckResult::Other => (Tone::Plain, "?"),
    };
    let seen = html! {
        (LocalizedText(&check.seen))
        @if let Some(code) = check.code { " " span.faint { "(" (code) ")" } }
        @if let Some(remedy) = remedy(check.who, &check.remedy) { p { (remedy) } }
    };
    row(&check.name, seen, badge(tone, word))
}

fn plan(scene: &PageContext<'_>, rollout: &Rollout, is_report: bool) -> Markup {
    let plan = &rollout.plan;
    html! {
        h2 { (translate("For the record")) }
        (row(LocalizedText("Cluster"), html! { @if is_report { (plan.cluster) } @else { (cluster_link(&plan.cluster)) } }, ""))
        (row(LocalizedText("Rollout"), translate(&format!("{}, started by {} on {}", rollout.id, rollout.by, scene.date(rollout.started_ms))), ""))
        @if let Some(ended_ms) = rollout.ended_ms { (row(LocalizedText("End"), scene.date(ended_ms), "")) }
        @if !plan.package.file.is_empty() {
            (row(LocalizedText("Package"), html! { (plan.package.file) .faint { "SHA-256 " (plan.package.sha256) } }, ""))
        }
        @for it in &plan.overrides { (row(LocalizedText("Ignored check"), html! { (it.gate) " (" (it.by) "): " (it.reason) }, "")) }
        @for run in &rollout.hosts { @for it in &run.vouches {
            (row(LocalizedText("Vouched for"), html! { (run.host) ", " (it.fact.name()) " (" (it.by) "): " (it.reason) .faint { (it.answer) } }, ""))
        } }
        @if let Some(it) = rollout.loss.as_ref().and_then(|loss| loss.acknowledged.as_ref()) {
            (row(LocalizedText("Lost rows acknowledged"), html! { (scene.date(it.at_ms)) " (" (it.by) "): " (it.reason) }, ""))
        }
        @for name in &plan.accepted_losses { (row(LocalizedText("Accepted loss"), name, "")) }
        (row(LocalizedText("Hash of the plan"), html! { .faint { (plan.hash) } }, ""))
        @if is_report {
            (row(LocalizedText("Hash of the log"), html! { .faint { (rollout.last_hash) } }, ""))
            @if !rollout.state.is_final() { p.note.wait { (translate("This rollout had not ended when the report was made.")) } }
        } @else if rollout.state != RolloutState::Staging {
            p.faint { (LocalizedText(&format!("`grayfin rollout report {} --output FILE` writes this page with all events.", rollout.id))) }
        }
    }
}

fn event(scene: &PageContext<'_>, event: &Event) -> Markup {
    let name = html! { (scene.time(event.at_ms, "%m-%d %H:%M:%S")) };
    row(name, LocalizedText(&describe_event(event)), &event.by)
}
