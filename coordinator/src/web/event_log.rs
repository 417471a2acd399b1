//! A rollout's events, folded by host and step. What people did and what went wrong stays in view.

use grayfin_language::translate;
use grayfin_types::{
    HostId, Token,
    events::{Event, EventBody},
    host_sequence::{Report, ReportKind, SequenceState},
    rollout::RolloutState,
    step::Step,
};
use maud::{Html, html};

use crate::{
    event_text::describe_event,
    web::{
        page::{PageContext, row},
        text::LocalizedText,
    },
};

/// What a run of events is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject<'a> {
    Preparation,
    Host(&'a HostId),
    Verification,
}

/// What is being done on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Checks,
    Step(Step),
    Undo(Step),
    Soak,
}

/// A report of a host that has the lock.
fn locked_report(event: &Event) -> Option<&Report> {
    let EventBody::Reported { report } = &event.body else { return None };
    (report.token != Token(0)).then_some(report)
}

fn subject_of(event: &Event) -> Option<Subject<'_>> {
    if let EventBody::TokenAllocated { host, .. } | EventBody::Released { host, .. } = &event.body {
        return Some(Subject::Host(host));
    }
    if event.body == (EventBody::State { state: RolloutState::Verifying }) {
        return Some(Subject::Verification);
    }
    locked_report(event).map(|report| Subject::Host(&report.host))
}

fn activity_of(event: &Event) -> Option<Activity> {
    if matches!(event.body, EventBody::TokenAllocated { .. }) {
        return Some(Activity::Checks);
    }
    let report = locked_report(event)?;
    if let ReportKind::State { state } = &report.kind {
        return (*state == SequenceState::Up).then_some(Activity::Soak);
    }
    // A report about a node may overtake the start of its step, so only that start counts.
    let activity =
        if report.undo { Activity::Undo(report.step) } else { Activity::Step(report.step) };
    (report.kind == ReportKind::Started).then_some(activity)
}

/// Groups consecutive events that have the same key. An event without a key takes the key of the
/// event before it, or `first` if there is none.
fn split<'a, K: Copy + PartialEq>(
    events: &[&'a Event],
    first: K,
    key_of: impl Fn(&'a Event) -> Option<K>,
) -> Vec<(K, Vec<&'a Event>)> {
    let mut runs: Vec<(K, Vec<&Event>)> = Vec::new();
    for event in events {
        let key = key_of(event).or_else(|| runs.last().map(|(key, _)| *key)).unwrap_or(first);
        match runs.last_mut() {
            Some((last, run)) if *last == key => run.push(event),
            Some(_) | None => runs.push((key, vec![event])),
        }
    }
    runs
}

pub(super) fn is_notable(event: &Event) -> bool {
    let has_failed = |report: &Report| matches!(report.kind, ReportKind::Failed { .. });
    matches!(&event.body, EventBody::Reported { report } if has_failed(report))
        || matches!(
            event.body,
            EventBody::Operator { .. }
                | EventBody::Skipped { .. }
                | EventBody::LeaderChanged { from: Some(_), .. }
                | EventBody::State { state: RolloutState::Halted | RolloutState::Paused }
        )
}

/// Of the failed attempts at a step, only the last. The folded list has them all.
fn notable_events<'a>(events: &[&'a Event]) -> Vec<&'a Event> {
    let notable = Vec::from_iter(events.iter().copied().filter(|it| is_notable(it)));
    let step = |event: &Event| locked_report(event).map(|report| (report.step, report.undo));
    let attempts =
        notable.chunk_by(|previous, next| step(previous).is_some() && step(previous) == step(next));
    attempts.filter_map(|run| run.last().copied()).collect()
}

/// Renders events in collapsible groups, each followed by its notable events. `is_whole` says that
/// `events` begins with the rollout's first event.
pub(super) fn folded_events(page_ctx: &PageContext<'_>, events: &[&Event], is_whole: bool) -> Html {
    let rows = |events: &[&Event]| html! { @for it in events { (event_row(page_ctx, it)) } };
    html! {
        @for (subject, events) in split(events, Subject::Preparation, subject_of) {
            @match subject {
                Subject::Preparation => {
                    (fold(page_ctx, "part", &translate(if is_whole { "Preparation" } else { "Earlier events" }), &events, &rows(&events)))
                }
                Subject::Verification => (fold(page_ctx, "part", &translate("Final verification"), &events, &rows(&events))),
                Subject::Host(host) => (fold(page_ctx, "part", host.as_str(), &events, &html! {
                    @for (activity, events) in split(&events, Activity::Checks, activity_of) {
                        (fold(page_ctx, "step", &translate(&describe_activity(activity)), &events, &rows(&events)))
                    }
                })),
            }
            @for it in notable_events(&events) { (event_row(page_ctx, it)) }
        }
    }
}

fn describe_activity(activity: Activity) -> String {
    match activity {
        Activity::Checks => "checks".to_owned(),
        Activity::Step(step) => step.spec().wording.to_owned(),
        Activity::Undo(step) => format!("undoing: {}", step.spec().wording),
        Activity::Soak => "recovery and soak".to_owned(),
    }
}

/// Renders a collapsible group. Its stable HTML id keeps it open when the live page is updated.
fn fold(
    page_ctx: &PageContext<'_>,
    level: &str,
    title: &str,
    events: &[&Event],
    content: &Html,
) -> Html {
    let Some(first) = events.first() else { return html! {} };
    html! {
        details.fold id={ (level) "-" (first.seq) } {
            summary { span.faint { (page_ctx.format_time(first.at_ms, "%m-%d %H:%M:%S")) } " " (title) " " span.faint { "(" (events.len()) ")" } }
            (content)
        }
    }
}

pub(super) fn event_row(page_ctx: &PageContext<'_>, event: &Event) -> Html {
    let name = html! { (page_ctx.format_time(event.at_ms, "%m-%d %H:%M:%S")) };
    // An operator's name stays as it is.
    let is_system = event.by == "coordinator"
        || matches!(event.body, EventBody::Reported { .. } | EventBody::Promised { .. });
    let actor = if is_system { translate(&event.by).into_owned() } else { event.by.clone() };
    row(name, LocalizedText(&describe_event(event)), &actor)
}
