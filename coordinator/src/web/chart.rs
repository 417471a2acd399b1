//! Charts with a time axis: a rollout's hosts, and a cluster's maintenance windows.
//!
//! Horizontal positions are percentages and nothing is scaled, so text has the same size on a
//! phone.

use grayfin_language::translate;
use grayfin_types::{
    fleet::WindowStatus,
    status_view::{HostGroup, HostSummary},
};
use jiff::{Timestamp, ToSpan, ZonedDateTime, tz::TimeZone};
use maud::{Html, html};

use crate::{
    event_text::format_timestamp,
    timeline::{Span, Timeline, downtime::Downtimes},
    web::{page::Tone, summary::format_downtime},
};

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// The intervals between ticks that are shorter than a day, in seconds.
const TICK_SECONDS: [u64; 15] =
    [1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200];
const TICKS_MAX: u64 = 6;

/// Heights in pixels. `style.css` has the same.
const AXIS_HEIGHT: usize = 28;
const LANE_HEIGHT: usize = 26;
const DENSE_LANE_HEIGHT: usize = 16;

/// With more hosts, lanes are dense and the axis is repeated below them.
const DENSE_ABOVE: usize = 20;

/// The narrowest bar, in percent.
const WIDTH_MIN: f64 = 0.6;

/// Maps times to horizontal positions.
#[derive(Debug, Clone, Copy)]
struct Axis {
    from_ms: u64,
    until_ms: u64,
}

impl Axis {
    fn new(from_ms: u64, until_ms: u64) -> Self {
        Self { from_ms, until_ms: until_ms.max(from_ms.saturating_add(SECOND_MS)) }
    }

    fn percent(self, ms: u64) -> f64 {
        let offset = ms.clamp(self.from_ms, self.until_ms) - self.from_ms;
        offset as f64 * 100.0 / (self.until_ms - self.from_ms).max(1) as f64
    }

    fn x(self, ms: u64) -> String {
        format!("{:.2}%", self.percent(ms))
    }

    fn bar(self, class: &str, span: Span, y: usize, height: usize) -> Html {
        let left = self.percent(span.from_ms).min(100.0 - WIDTH_MIN);
        let width = (self.percent(span.until_ms.unwrap_or(self.until_ms)) - left).max(WIDTH_MIN);
        html! { rect class=(class) x=(format!("{left:.2}%")) width=(format!("{width:.2}%")) y=(y) height=(height) {} }
    }

    /// Returns the time and label of each tick of the axis. Ticks fall on round local times.
    fn ticks(self, zone: &TimeZone) -> Vec<(u64, String)> {
        let interval_min_ms = (self.until_ms - self.from_ms).div_ceil(TICKS_MAX).max(1);
        let mut intervals = TICK_SECONDS.iter().map(|seconds| seconds * SECOND_MS);
        let interval_ms = intervals
            .find(|ms| *ms >= interval_min_ms)
            .unwrap_or_else(|| interval_min_ms.next_multiple_of(DAY_MS));
        let format = match interval_ms {
            ..MINUTE_MS => "%H:%M:%S",
            MINUTE_MS..DAY_MS => "%H:%M",
            DAY_MS.. => "%m-%d",
        };

        let offset_ms =
            zoned(self.from_ms, zone).map_or(0, |at| i64::from(at.offset().seconds()) * 1_000);
        let local_ms = self.from_ms.saturating_add_signed(offset_ms);
        let first_ms =
            self.from_ms.saturating_add(local_ms.next_multiple_of(interval_ms) - local_ms);
        std::iter::successors(Some(first_ms), |ms| ms.checked_add(interval_ms))
            .take_while(|ms| *ms <= self.until_ms)
            .filter_map(|ms| Some((ms, format_timestamp(ms, zone, format)?)))
            .collect()
    }
}

fn zoned(ms: u64, zone: &TimeZone) -> Option<ZonedDateTime> {
    Some(Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?.to_zoned_datetime(zone.clone()))
}

/// `Asia/Shanghai, UTC+08:00`.
pub(super) fn describe_zone(zone: &TimeZone, now_ms: u64) -> String {
    let offset = format_timestamp(now_ms, zone, "UTC%:z");
    let name = zone.iana_name().filter(|name| !name.ends_with("UTC")).map(str::to_owned);
    name.into_iter().chain(offset).collect::<Vec<_>>().join(", ")
}

/// A lane for each host with its lock and its downtime, crossed by halts, pauses and elections.
pub(super) fn rollout_chart(
    hosts: &[HostSummary],
    timeline: &Timeline,
    downtimes: &Downtimes,
    (started_ms, end_ms): (u64, u64),
    zone: &TimeZone,
) -> Html {
    // A rollout may wait for its window for days, so the axis begins with the first host.
    let halts = || timeline.halts.iter().map(|it| it.span);
    let first_ms =
        hosts.iter().filter_map(|it| it.started_ms).chain(halts().map(|it| it.from_ms)).min();
    let axis = Axis::new(first_ms.unwrap_or(started_ms), end_ms);

    let is_dense = hosts.len() > DENSE_ABOVE;
    let lane_height = if is_dense { DENSE_LANE_HEIGHT } else { LANE_HEIGHT };
    let bottom = AXIS_HEIGHT + hosts.len() * lane_height;
    let is_on_axis = |span: &Span| span.until_ms.is_none_or(|ms| ms >= axis.from_ms);
    let bands = timeline
        .pauses
        .iter()
        .map(|it| ("band wait", *it))
        .chain(halts().map(|it| ("band bad", it)));
    let format_time = |ms| format_timestamp(ms, zone, "%Y-%m-%d %H:%M:%S").unwrap_or_default();

    html! {
        .chart.dense[is_dense] {
            .names { div {} @for it in hosts { div title=(it.host) class=[(it.group == HostGroup::Failed).then_some("word bad")] { bdi { (it.host) } } } }
            svg role="img" aria-label=(translate("Timeline")) height=(bottom + if is_dense { 16 } else { 0 }) {
                (time_grid(axis, zone, bottom, is_dense))
                @for (class, span) in bands.filter(|(_, span)| is_on_axis(span)) {
                    (axis.bar(class, span, AXIS_HEIGHT - 8, bottom - AXIS_HEIGHT + 8))
                    (axis.bar(&class.replace("band", "cap"), span, AXIS_HEIGHT - 8, 4))
                }
                (host_lanes(axis, hosts, downtimes, lane_height))
                @for (ms, leader) in timeline.elections.iter().filter(|(ms, _)| *ms >= axis.from_ms) {
                    line.election x1=(axis.x(*ms)) x2=(axis.x(*ms)) y1=(AXIS_HEIGHT - 6) y2=(bottom) {}
                    circle cx=(axis.x(*ms)) cy=(AXIS_HEIGHT - 6) r="4" { title { (format_time(*ms)) " " (leader) } }
                }
            }
            .figures {
                div { (translate("Downtime")) }
                @for host in hosts {
                    div { @if let Some(it) = downtimes.get(&host.host) { (format_downtime(it.ms, it.accuracy)) } @else { span.faint { "–" } } }
                }
            }
        }
        (legend(timeline))
        p.faint { (format_time(axis.from_ms)) " – " (format_time(end_ms)) " (" (describe_zone(zone, end_ms)) ")" }
    }
}

fn legend(timeline: &Timeline) -> Html {
    let swatch = |class: &str, name: &str| {
        html! { span.item { svg height="12" aria-hidden="true" { rect class=(class) width="100%" height="12" {} } (translate(name)) } " " }
    };
    html! {
        p.legend {
            (swatch("downtime works", "nodes down"))
            (swatch("locked works", "host locked: checks and soak"))
            @if !timeline.pauses.is_empty() { (swatch("band wait", "paused")) }
            @if !timeline.halts.is_empty() { (swatch("band bad", "halted")) }
            @if !timeline.elections.is_empty() {
                span.item { svg height="12" aria-hidden="true" { circle cx="8" cy="6" r="4" {} } (translate("controller election")) }
            }
        }
    }
}

const WEEKDAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];

/// A vertical line with a label for each tick. A dense chart repeats the labels at the bottom.
fn time_grid(axis: Axis, zone: &TimeZone, bottom: usize, is_dense: bool) -> Html {
    let label_ys = if is_dense { vec![12, bottom + 13] } else { vec![12] };
    html! {
        @for (number, (ms, label)) in axis.ticks(zone).into_iter().enumerate() {
            line.grid x1=(axis.x(ms)) x2=(axis.x(ms)) y1=(AXIS_HEIGHT - 10) y2=(bottom) {}
            // A label at the right edge would overlap the heading "Downtime".
            @if axis.percent(ms) < 88.0 {
                @for y in &label_ys {
                    text.minor[number % 2 == 1] x=(axis.x(ms)) y=(y) text-anchor="middle" { (label) }
                }
            }
        }
    }
}

/// A horizontal line for each host, with bars for its lock and its outages.
fn host_lanes(
    axis: Axis,
    hosts: &[HostSummary],
    downtimes: &Downtimes,
    lane_height: usize,
) -> Html {
    let bar_height = lane_height / 2;
    html! {
        @for (number, host) in hosts.iter().enumerate() {
            @let y = AXIS_HEIGHT + number * lane_height + lane_height / 4;
            line.grid x1="0" x2="100%" y1=(y + bar_height / 2) y2=(y + bar_height / 2) {}
            @if let Some(from_ms) = host.started_ms {
                (axis.bar("locked works", Span { from_ms, until_ms: host.ended_ms }, y, bar_height))
            }
            @for span in downtimes.get(&host.host).into_iter().flat_map(|it| &it.spans) {
                (axis.bar("downtime works", *span, y, bar_height))
            }
        }
    }
}

/// The windows of today and the next six days. Nothing for a cluster that is always open.
pub(super) fn week_chart(window: &WindowStatus, now_ms: u64, zone: &TimeZone) -> Html {
    let midnight = |day: i64| {
        let start = zoned(now_ms, zone)?.checked_add(day.days()).ok()?.start_of_day().ok()?;
        Some((u64::try_from(start.timestamp().as_millisecond()).ok()?, start))
    };
    let days: Vec<(u64, ZonedDateTime)> = (0..=7).filter_map(midnight).collect();
    let is_always_open = window.open && window.next.is_empty();
    if is_always_open {
        return html! {};
    }
    let [(from_ms, _), .., (until_ms, _)] = &days[..] else {
        return html! {};
    };

    let axis = Axis::new(*from_ms, *until_ms);
    // If the list of windows is full, nothing is known about the time after its last entry.
    let known_ms = window.next.get(WindowStatus::NEXT_MAX - 1).map(|last| last.until_ms);
    // Round down to the hour, so that the page does not change every second.
    let hour_ms = now_ms - now_ms % (60 * MINUTE_MS);
    html! {
        svg height="28" aria-hidden="true" {
            (axis.bar("track", Span { from_ms: hour_ms, until_ms: known_ms }, 16, 10))
            @for it in window.next.iter().filter(|it| it.from_ms < axis.until_ms) {
                g class=(Tone::Works) { (axis.bar("window", Span { from_ms: it.from_ms.max(hour_ms), until_ms: Some(it.until_ms) }, 16, 10)) }
            }
            @for (ms, day) in days.iter().take(7) {
                @let weekday = WEEKDAYS.get(usize::from(day.weekday().to_monday_zero_offset().cast_unsigned()));
                line.day x1=(axis.x(*ms)) x2=(axis.x(*ms)) y1="2" y2="28" {}
                text x=(axis.x(*ms)) dx="3" y="11" { (translate(weekday.unwrap_or(&""))) " " (day.day()) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::{HostId, windows};

    use super::*;
    use crate::timeline::downtime::{Accuracy, Downtime};

    /// Tuesday, 2026-12-29 20:00:10 in Shanghai.
    const NOW_MS: u64 = 1_798_545_610_000;

    fn shanghai() -> TimeZone {
        TimeZone::fixed(jiff::tz::offset(8))
    }

    #[test]
    fn ticks_are_few_and_at_round_local_times() {
        let labels = |ms| {
            let ticks = Axis::new(NOW_MS, NOW_MS + ms).ticks(&shanghai());
            ticks.into_iter().map(|(_, label)| label).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(labels(100 * SECOND_MS), "20:00:30 20:01:00 20:01:30");
        assert_eq!(labels(25 * MINUTE_MS), "20:05 20:10 20:15 20:20 20:25");
        assert_eq!(labels(DAY_MS), "00:00 06:00 12:00 18:00");
        assert_eq!(labels(4 * DAY_MS), "12-30 12-31 01-01 01-02");
        assert_eq!(labels(0), "20:00:10 20:00:11");
    }

    #[test]
    fn each_of_a_hundred_hosts_has_a_lane_with_its_downtime() {
        let mut downtimes = Downtimes::new();
        let mut hosts = Vec::new();
        for number in 0..100 {
            let host: HostId = format!("dolphin-sh-prod-{number:03}").parse().unwrap();
            let from_ms = NOW_MS + number * 3 * MINUTE_MS;
            let spans = vec![Span { from_ms: from_ms + 9_000, until_ms: Some(from_ms + 50_000) }];
            downtimes
                .insert(host.clone(), Downtime { spans, ms: 41_000, accuracy: Accuracy::AtMost });
            let row = serde_json::json!({ "host": host, "group": "done", "step": "", "started_ms": from_ms, "ended_ms": from_ms + 170_000 });
            hosts.push(serde_json::from_value(row).unwrap());
        }
        let chart = rollout_chart(
            &hosts,
            &Timeline::default(),
            &downtimes,
            (0, NOW_MS + 300 * MINUTE_MS),
            &shanghai(),
        )
        .into_string();
        assert_eq!(chart.matches(r#"<rect class="downtime works" x="#).count(), 100);
        assert_eq!(chart.matches("≤ 41 s").count(), 100);
        assert_eq!(chart.matches(">22:00<").count(), 2, "the axis is above and below");
    }

    #[test]
    fn a_week_has_its_days_and_a_cluster_without_windows_has_no_week() {
        let next = vec![windows::Span { from_ms: NOW_MS, until_ms: NOW_MS + DAY_MS }];
        let window = WindowStatus { open: true, text: String::new(), next };
        let week = week_chart(&window, NOW_MS, &shanghai()).into_string();
        assert!(
            week.contains(">Tue 29<") && week.contains(">Mon 4<") && !week.contains(">Tue 5<"),
            "{week}"
        );
        assert!(week.contains(r#"class="window" x="11.91%" width="14.29%""#), "{week}");
        assert_eq!(
            week_chart(&WindowStatus { next: Vec::new(), ..window }, NOW_MS, &shanghai())
                .into_string(),
            ""
        );
        assert_eq!(describe_zone(&shanghai(), NOW_MS), "UTC+08:00");
    }
}
