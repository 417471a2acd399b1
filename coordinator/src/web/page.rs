//! The building blocks of all pages. Maud escapes everything put into a template; only its own
//! output is inserted unescaped.

use grayfin_coordinator_core::{State, View};
use grayfin_language::{Language, translate};
use grayfin_proto::cli::command_line::sanitize;
use grayfin_types::{
    fleet::{FleetRolloutState, FleetRolloutStatus},
    health::{ClusterHealth, HealthLevel},
    reason::Responsible,
    rollout::{RolloutState, RolloutStatus},
    status_view::{RolloutHealth, StatusView},
    text::{format_count, format_duration},
    ways_out::{WayOut, WaysOut, repair_command},
};
use jiff::tz::TimeZone;
use maud::{DOCTYPE, Html, Output, ToHtml, html};
use serde::{Deserialize, Serialize};

use crate::{
    context::CoordinatorContext,
    event_text::format_timestamp,
    web::text::{LocalizedText, code},
};

pub(super) const STYLE: &str = include_str!("style.css");
pub(super) const SCRIPT: &str = include_str!("live.js");

/// The first part of every page: its title and the time of rendering.
pub(super) const HEAD: &str = "head";

/// The second part: empty, unless the page cannot be rendered.
const TROUBLE: &str = "trouble";

/// Rows per page of a list.
const LINES_MAX: usize = 50;

/// The snapshot that a page is rendered from.
pub(super) struct PageContext<'a> {
    pub(super) ctx: &'a CoordinatorContext,
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    /// By the view's clock.
    pub(super) now_ms: u64,
    pub(super) wall_ms: u64,
    pub(super) zone: TimeZone,
    pub(super) for_operator: bool,
}

impl PageContext<'_> {
    pub(super) const fn live_view(&self) -> Option<(&View, u64)> {
        Some((self.view, self.now_ms))
    }

    /// Formats a time in the coordinator's time zone.
    pub(super) fn format_time(&self, ms: u64, pattern: &str) -> String {
        format_timestamp(ms, &self.zone, pattern).unwrap_or_default()
    }

    pub(super) fn format_date(&self, ms: u64) -> String {
        self.format_time(ms, "%Y-%m-%d %H:%M")
    }

    /// Builds a page from parts, each of which is resent when it changes.
    pub(super) fn build_page<const N: usize>(&self, title: &str, parts: [(&str, Html); N]) -> Page {
        let timestamp =
            format!("as of {}", self.format_time(self.wall_ms, "%Y-%m-%d %H:%M:%S %:z"));
        let head = html! { h1 { (title) } p.faint { (LocalizedText(&timestamp)) } };
        let sections = [(HEAD, head), (TROUBLE, html! {})].into_iter().chain(parts);
        let parts = sections.map(|(id, html)| (id.to_owned(), html.into_string())).collect();
        Page {
            title: title.to_owned(),
            parts,
            find: None,
            is_missing: false,
            language: Language::current_language(),
            summary: None,
        }
    }
}

/// A page as rendered by the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) title: String,
    /// The id and HTML of each part.
    pub(super) parts: Vec<(String, String)>,
    /// The text of the search field, if there is one. The field is outside the parts, because the
    /// user may be typing.
    pub(super) find: Option<String>,
    pub(crate) is_missing: bool,
    #[serde(default)]
    pub(super) language: Language,
    /// Of a report, for `--json`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) summary: Option<serde_json::Value>,
}

impl Page {
    fn body(&self) -> Html {
        html! {
            main {
                @for (id, part) in &self.parts {
                    @if let Some(find) = self.find.as_ref().filter(|_| id == "list") {
                        form.find { input type="search" name="find" value=(find) placeholder=(translate("Name or label")) aria-label=(translate("Name or label")); button { (translate("Find")) } }
                    }
                    section id=(id) { (Html::from_already_escaped(part.clone())) }
                }
            }
        }
    }

    /// `query` is that of the page's URL. The link to the other language keeps it.
    pub(super) fn to_live_html(&self, principal: &str, query: &str) -> String {
        let head =
            html! { link rel="stylesheet" href="/style.css"; script defer src="/live.js" {} };
        let (other_language, other_name) = match self.language {
            Language::English => (Language::Chinese, "中文"),
            Language::Chinese => (Language::English, "English"),
        };

        let kept = query.split('&').filter(|it| !it.is_empty() && !it.starts_with("lang="));
        let kept = Vec::from_iter(kept);

        let body = || {
            html! {
                nav {
                    b { "Grayfin" } a href="/" { (translate("Clusters")) } a href="/rollouts" { (translate("Rollouts")) } a href="/fleet" { (translate("Fleet")) }
                    a #language href={ "?lang=" (other_language.code()) @for pair in &kept { "&" (pair) } } { (other_name) }
                    form method="post" action="/logout" { button { (translate("Log out")) span.name { " " (principal) } } }
                }
                p #old role="alert" { (translate("No news from the coordinator: this page is old. If that lasts, load it again.")) }
                (self.body())
            }
        };
        self.language.with_language(|| html_document(&self.title, &head, &body()))
    }

    /// One self-contained file that needs no server and runs no script.
    pub(crate) fn to_standalone_html(&self) -> String {
        let head = html! {
            meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'; img-src data:";
            style { (Html::from_already_escaped_const(STYLE)) }
        };
        self.language.with_language(|| html_document(&self.title, &head, &self.body()))
    }
}

fn html_document(title: &str, head: &Html, body: &Html) -> String {
    let document = html! {
        (DOCTYPE)
        html lang=(Language::current_language().code()) {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                link rel="icon" href="data:,";
                title { (title) " · Grayfin" }
                (head)
            }
            body { (body) }
        }
    };
    sanitize(&document.into_string()).into_owned()
}

/// A page for somebody who is not logged in.
pub(super) fn anonymous_page(title: &str, text: &Html) -> String {
    let title = &translate(title);
    let body = html! { nav { p { b { "Grayfin" } } } main { section { h2 { (title) } (text) } } };
    html_document(title, &html! { link rel="stylesheet" href="/style.css"; }, &body)
}

pub(super) fn not_found_page(page_ctx: &PageContext<'_>) -> Page {
    let text = html! { p { (translate("There is no such cluster, rollout or page. ")) a href="/" { (translate("These are the clusters.")) } } };
    Page { is_missing: true, ..page_ctx.build_page(&translate("Not found"), [("missing", text)]) }
}

/// The last rendering, if any, with the reason why there is no newer one.
pub(super) fn error_page(last: Option<Page>, why: &str) -> Page {
    let empty_parts = || [HEAD, TROUBLE].map(|id| (id.to_owned(), String::new())).into();
    let mut page = last.unwrap_or_else(|| Page {
        title: translate("No news").into_owned(),
        language: Language::current_language(),
        parts: empty_parts(),
        ..Page::default()
    });

    let text = html! {
        .note.bad {
            p.word { (translate("No news from the leading coordinator. What you see is old.")) }
            p { (LocalizedText(why)) } p { (LocalizedText("`grayfin coordinators` shows how they are.")) }
        }
    };
    let note = text.into_string();
    for (id, part) in &mut page.parts {
        if id == TROUBLE {
            part.clone_from(&note);
        }
    }
    page
}

/// A status, as a CSS class. The most urgent comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Bad,
    Wait,
    Works,
    Good,
    Plain,
}

impl ToHtml for Tone {
    fn append_html_to(&self, output: &mut Output) {
        output.push(match self {
            Self::Bad => "bad",
            Self::Wait => "wait",
            Self::Works => "works",
            Self::Good => "good",
            Self::Plain => "plain",
        });
    }
}

pub(super) fn badge(tone: Tone, word: &str) -> Html {
    html! { span class={ "badge " (tone) } { (translate(word)) } }
}

/// A rollout's status as a colour and a label.
pub(super) fn health_label(status: &RolloutStatus, situation: &StatusView) -> (Tone, String) {
    if status.unacknowledged_loss().is_some() {
        return (Tone::Bad, "rows lost".to_owned());
    }
    if situation.health.as_ref().is_some_and(|it| it.alarm) {
        return (Tone::Bad, "alarm".to_owned());
    }

    match situation.rollout_health {
        RolloutHealth::Halted => (Tone::Bad, "halted".to_owned()),
        RolloutHealth::NeedsOperator if status.state != RolloutState::Paused => {
            (Tone::Wait, "needs you".to_owned())
        }
        RolloutHealth::NeedsOperator => (Tone::Wait, status.state.to_string()),
        RolloutHealth::Ended if status.state == RolloutState::Succeeded => {
            (Tone::Good, status.state.to_string())
        }
        RolloutHealth::Ended => (Tone::Wait, status.state.to_string()),
        RolloutHealth::Working | RolloutHealth::Waiting | RolloutHealth::Other => {
            (Tone::Works, status.state.to_string())
        }
    }
}

/// A rollout's headline after its badge; or in the badge's colour, if it begins with the same words.
pub(super) fn render_headline(status: &RolloutStatus, situation: &StatusView) -> Html {
    let (tone, label) = health_label(status, situation);
    let names_state = label == status.state.to_string()
        && matches!(
            status.state,
            RolloutState::Halted
                | RolloutState::Paused
                | RolloutState::Aborting
                | RolloutState::Aborted
                | RolloutState::Failed
        );

    html! {
        @if names_state || status.unacknowledged_loss().is_some() { b class={ "word " (tone) } { (LocalizedText(&situation.now)) } }
        @else { (badge(tone, &label)) " " (LocalizedText(&situation.now)) }
    }
}

pub(super) fn fleet_label(status: &FleetRolloutStatus) -> (Tone, &'static str) {
    match status.state {
        FleetRolloutState::Halted => (Tone::Bad, "halted"),
        FleetRolloutState::Paused => (Tone::Wait, "paused"),
        FleetRolloutState::Checking | FleetRolloutState::Running
            if status.responsible.is_some_and(|who| who != Responsible::Automatic) =>
        {
            (Tone::Wait, "needs you")
        }
        FleetRolloutState::Checking => (Tone::Works, "checking"),
        FleetRolloutState::Running => (Tone::Works, "running"),
        FleetRolloutState::Succeeded => (Tone::Good, "succeeded"),
        FleetRolloutState::Incomplete => (Tone::Wait, "incomplete"),
        FleetRolloutState::Stopped => (Tone::Wait, "stopped"),
        FleetRolloutState::Other => (Tone::Plain, "?"),
    }
}

pub(super) const fn health_tone(health: &ClusterHealth) -> Tone {
    match health.level {
        _ if health.alarm => Tone::Bad,
        _ if health.restarting.is_some() => Tone::Works,
        HealthLevel::Outage => Tone::Bad,
        HealthLevel::Degraded | HealthLevel::Unknown => Tone::Wait,
        HealthLevel::Serves => Tone::Good,
    }
}

pub(super) fn render_health(health: &ClusterHealth) -> Html {
    html! {
        div class={ "note " (health_tone(health)) } {
            p { b { (health.cluster) } " " (LocalizedText(&health.text)) }
            @for note in &health.notes { p { (LocalizedText(note)) } }
        }
    }
}

/// What somebody has to do, and who.
pub(super) fn render_remedy(who: Option<Responsible>, remedy: &str) -> Option<Html> {
    let who = who.filter(|who| *who != Responsible::Automatic && !remedy.is_empty())?;
    Some(html! { b { (translate(&format!("{}: ", who.describe()))) } (LocalizedText(remedy)) })
}

/// Renders the repair command and the menu of its goals. A collapsed section holds the manual
/// steps and the caller's markup `others`.
pub(super) fn render_ways_out(ways_out: &WaysOut, others: &Html) -> Html {
    html! {
        p.command { (code(&repair_command(&ways_out.cluster))) }
        @if !ways_out.progress.is_empty() { p { (LocalizedText(&ways_out.progress)) } }
        @if let Some(line) = ways_out.leading_line() { p { b { (LocalizedText(&line)) } } }
        ol {
            @for item in ways_out.menu() {
                @let text = item.text(|way| way.title.clone());
                li class=[item.way.is_err().then_some("faint")] {
                    @if item.is_recommended { b { (LocalizedText(&text)) } } @else { (LocalizedText(&text)) }
                    @if let Some(lack) = item.way.ok().and_then(WayOut::describe_lack) { p.faint { (LocalizedText(&lack)) } }
                }
            }
        }
        details id={ "by-hand-" (ways_out.cluster) } {
            summary { (translate("Step by step")) }
            @for way in &ways_out.ways { p { (LocalizedText(&way.describe())) } }
            @for note in &ways_out.notes { p { (LocalizedText(note)) } }
            (others)
            @if let Some(note) = ways_out.unchecked_note() { p.faint { (translate(note)) } }
        }
    }
}

/// A row of a list. On a phone the middle cell goes below the other two.
pub(super) fn row(name: impl ToHtml, middle: impl ToHtml, end: impl ToHtml) -> Html {
    html! { .row { div { (name) } div { (middle) } div { (end) } } }
}

/// A heading with its number. Zero is shown without colour.
pub(super) fn tile(tone: Tone, number: usize, label: &str) -> Html {
    html! { div class=(if number == 0 { Tone::Plain } else { tone }) { (translate(label)) b { (format_count(number as u64)) } } }
}

/// A bar on a track that stands for `whole`.
pub(super) fn gauge(tone: Tone, value: u64, whole: u64) -> Html {
    let percent = (value.min(whole) as f64 * 100.0 / whole.max(1) as f64).max(0.4);
    html! {
        svg class=(tone) height="10" aria-hidden="true" {
            rect.track width="100%" height="10" rx="2" {}
            rect width=(format!("{percent:.1}%")) height="10" rx="2" {}
        }
    }
}

pub(super) fn localized_duration(ms: u64) -> String {
    translate(&format_duration(ms)).into_owned()
}

/// The search text and page number of a long list.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Query {
    pub(super) find: String,
    /// From 0.
    page: usize,
}

impl Query {
    pub(super) fn matches_search(&self, text: &str) -> bool {
        text.to_lowercase().contains(&self.find.trim().to_lowercase())
    }

    /// Renders the requested page of the list, and the pagination links.
    pub(super) fn render_list<T>(
        &self,
        items: &[T],
        none: &str,
        render_item: impl Fn(&T) -> Html,
    ) -> Html {
        let last = items.len().saturating_sub(1) / LINES_MAX;
        let page = self.page.min(last);
        let link = |page| {
            format!(
                "?{}",
                serde_urlencoded::to_string(Self { page, ..self.clone() }).unwrap_or_default()
            )
        };

        html! {
            @if items.is_empty() { p.faint { (LocalizedText(if self.find.is_empty() { none } else { "Nothing is found." })) } }
            @for one in items.iter().skip(page * LINES_MAX).take(LINES_MAX) { (render_item(one)) }
            @if last > 0 {
                .pages {
                    @if page > 0 { a href=(link(page - 1)) { (translate("Previous page")) } }
                    span.faint { (translate(&format!("page {} of {}", page + 1, last + 1))) }
                    @if page < last { a href=(link(page + 1)) { (translate("Next page")) } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_a_long_list_is_on_one_page() {
        let all: Vec<usize> = (0..120).collect();
        let find = "a&\"b".to_owned();
        let on = |page| {
            Query { find: find.clone(), page }
                .render_list(&all, "", |n| html! { i { (n) } })
                .into_string()
        };
        assert_eq!([0, 1, 2, 9].map(|page| on(page).matches("<i>").count()), [50, 50, 20, 20]);
        assert!(
            on(1).contains("<i>50</i>") && on(1).contains("?find=a%26%22b&amp;page=2"),
            "{}",
            on(1)
        );
        assert!(!on(0).contains("Previous") && !on(2).contains("Next"));
    }
}
