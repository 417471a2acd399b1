//! When a cluster's hosts may be taken down: its maintenance windows as absolute times, minus the
//! freezes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_coordinator_core::{
    Cmd, State, View,
    advice::clocks::JUMP_MIN_MS,
    state::{Fleet, SharedMap, fleet::FleetCmd},
    view::OpenWindow,
};
use grayfin_proto::{
    util::clock::wall_ms,
    v1::{CalendarWanted, CalendarsWanted, Document},
    wire::documents,
};
use grayfin_types::{
    ClusterId, HostId,
    calendar::TradingDays,
    reason::Observed,
    windows::{CalendarFacts, Day, MaintenanceWindow, Span},
};
use jiff::{Timestamp, ToSpan, civil::Date, tz::TimeZone};
use tonic::Status;

use crate::{auth, context::CoordinatorContext};

/// How far ahead open windows are computed.
const DAYS_AHEAD: i32 = 62;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// The open maintenance windows of each cluster.
pub type OpenWindows = BTreeMap<ClusterId, Arc<Vec<OpenWindow>>>;

/// Returns the open windows of every cluster that is restricted by windows or freezes.
pub fn all_open_windows(state: &State, now: Timestamp) -> OpenWindows {
    let fleet = &state.fleet;
    if fleet.changes == 0 {
        return OpenWindows::new();
    }

    let mut clusters = state.hosts.clusters();
    clusters.extend(fleet.settings().into_iter().flat_map(|it| it.clusters.keys().cloned()));
    let restricted = clusters.into_iter().filter(|cluster| fleet.has_time_limits(cluster));
    restricted
        .map(|cluster| {
            let windows = cluster_windows(fleet, &cluster, now);
            (cluster, Arc::new(windows))
        })
        .collect()
}

/// Returns the current and upcoming open windows of a cluster, in order.
pub fn cluster_windows(fleet: &Fleet, cluster: &ClusterId, now: Timestamp) -> Vec<OpenWindow> {
    let declared = fleet.settings().and_then(|settings| settings.clusters.get(cluster));
    let windows = declared.map(|declared| declared.windows.as_slice()).unwrap_or_default();
    let market = fleet.trading_days(cluster);

    let mut spans = if windows.is_empty() {
        vec![Span { from_ms: 0, until_ms: u64::MAX }]
    } else {
        windows.iter().flat_map(|window| window_spans(window, market.as_ref(), now)).collect()
    };
    spans = merge_spans(spans);
    for freeze in fleet.freezes_of(cluster) {
        spans = subtract_span(spans, freeze.from_ms, freeze.until_ms);
    }

    let now_ms = to_epoch_ms(now);
    let zone = windows.first().map_or("UTC", |window| window.zone.as_str());
    let tz = TimeZone::get(zone).unwrap_or(TimeZone::UTC);
    let spans = spans.into_iter().filter(|span| now_ms < span.until_ms);
    spans.map(|span| OpenWindow { span, begins: format_time(span.from_ms, &tz, zone) }).collect()
}

/// Converts a timestamp to the representation of the view and the state.
pub fn to_epoch_ms(at: Timestamp) -> u64 {
    u64::try_from(at.as_millisecond()).unwrap_or(0)
}

fn window_spans(
    window: &MaintenanceWindow,
    market: Option<&TradingDays>,
    now: Timestamp,
) -> Vec<Span> {
    // A window in an unknown time zone never opens.
    let Ok(tz) = TimeZone::get(&window.zone) else { return Vec::new() };
    let today = now.to_zoned_datetime(tz.clone()).date();
    // A window that began days ago may still be open.
    let days_back =
        i32::try_from(window.duration_ms / DAY_MS).unwrap_or(DAYS_AHEAD).min(DAYS_AHEAD) + 1;
    let days = (-days_back..=DAYS_AHEAD).filter_map(|offset| today.checked_add(offset.days()).ok());

    let start_times = days.filter(|day| is_window_day(window, market, *day)).filter_map(|day| {
        let (hour, minute) = (window.start.hour, window.start.minute);
        let start = day.at(i8::try_from(hour).ok()?, i8::try_from(minute).ok()?, 0, 0);
        // A time that daylight saving skips moves an hour later; for an ambiguous time the first
        // occurrence counts.
        Some(to_epoch_ms(start.to_zoned_datetime(tz.clone()).ok()?.timestamp()))
    });
    start_times
        .map(|from_ms| Span { from_ms, until_ms: from_ms.saturating_add(window.duration_ms) })
        .collect()
}

fn is_window_day(window: &MaintenanceWindow, market: Option<&TradingDays>, date: Date) -> bool {
    let is_trading_day = || market.and_then(|market| market.is_trading_day(date));
    let weekday = date.weekday().to_monday_zero_offset();
    window.days.is_empty()
        || window.days.iter().any(|day| match day {
            Day::Mon => weekday == 0,
            Day::Tue => weekday == 1,
            Day::Wed => weekday == 2,
            Day::Thu => weekday == 3,
            Day::Fri => weekday == 4,
            Day::Sat => weekday == 5,
            Day::Sun => weekday == 6,
            Day::Trading => is_trading_day() == Some(true),
            Day::Closed => is_trading_day() == Some(false),
        })
}

/// Sorts the spans, and merges those that touch or overlap.
fn merge_spans(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort_by_key(|span| span.from_ms);
    let mut merged: Vec<Span> = Vec::new();
    for span in spans {
        match merged.last_mut().filter(|last| span.from_ms <= last.until_ms) {
            Some(last) => last.until_ms = last.until_ms.max(span.until_ms),
            None => merged.push(span),
        }
    }
    merged
}

fn subtract_span(spans: Vec<Span>, from_ms: u64, until_ms: u64) -> Vec<Span> {
    let parts = |span: Span| {
        let before = Span { until_ms: span.until_ms.min(from_ms), ..span };
        let after = Span { from_ms: span.from_ms.max(until_ms), ..span };
        [before, after]
    };
    spans.into_iter().flat_map(parts).filter(|span| span.from_ms < span.until_ms).collect()
}

fn format_time(at_ms: u64, tz: &TimeZone, zone: &str) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(String::new, |at| {
        format!("{} ({zone})", at.to_zoned_datetime(tz.clone()).strftime("%a %Y-%m-%d %H:%M"))
    })
}

/// After this time the windows are recomputed, which picks up new clusters and drops past windows.
const RENEWED_AFTER: Duration = Duration::from_mins(5);

/// A cache of the open windows that the view has.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    /// The input of the last computation, and when all clusters were last computed.
    last_input: Option<(Fleet, Instant)>,
    openings: OpenWindows,
}

impl Windows {
    /// Recomputes the open windows if they are old or the fleet has changed. This is slow for
    /// hundreds of clusters, so the caller should not block other work meanwhile.
    pub(crate) fn refresh_if_stale(&mut self, state: &State) -> Option<OpenWindows> {
        let fleet = &state.fleet;
        let fresh = self.last_input.as_ref().filter(|(_, since)| since.elapsed() < RENEWED_AFTER);
        if fresh.is_some_and(|(previous, _)| previous.changes == fleet.changes) {
            return None;
        }

        // Begin two days in the past, for hosts whose clocks are behind.
        let start_ms = i64::try_from(wall_ms().saturating_sub(2 * DAY_MS)).ok()?;
        let start = Timestamp::from_millisecond(start_ms).ok()?;

        let reusable = fresh.filter(|(previous, _)| {
            previous.declared == fleet.declared && previous.freezes == fleet.freezes
        });
        let since = if let Some((previous, since)) = reusable {
            self.openings.extend(windows_of_updated_calendars(previous, fleet, start));
            *since
        } else {
            self.openings = all_open_windows(state, start);
            Instant::now()
        };

        // Holding on to the fleet rollouts as well would force a copy of them on each change.
        let snapshot = Fleet { fleet_rollouts: SharedMap::default(), ..fleet.clone() };
        self.last_input = Some((snapshot, since));
        Some(self.openings.clone())
    }
}

/// Recomputes only the clusters whose calendar was queried anew since `previous`. Hundreds of
/// clusters may report calendars within a minute.
fn windows_of_updated_calendars(previous: &Fleet, fleet: &Fleet, start: Timestamp) -> OpenWindows {
    let mut updated = OpenWindows::default();
    for (cluster, calendar) in fleet.calendars.iter() {
        let previously_asked_ms = previous.calendars.get(cluster).map(|it| it.requested_at_ms);
        if previously_asked_ms != Some(calendar.requested_at_ms) && fleet.has_time_limits(cluster) {
            updated.insert(cluster.clone(), Arc::new(cluster_windows(fleet, cluster, start)));
        }
    }
    updated
}

/// The wall clock and the monotonic one, read together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReading {
    wall_ms: u64,
    monotonic_ms: u64,
}

impl ClockReading {
    pub(crate) fn now() -> Self {
        Self { wall_ms: wall_ms(), monotonic_ms: crate::raft::monotonic_ms() }
    }

    /// By how much the wall clock has jumped since an earlier reading, if it has.
    pub(crate) fn jump_since(self, earlier: Self) -> Option<i64> {
        let expected_ms = earlier.wall_ms + self.monotonic_ms.saturating_sub(earlier.monotonic_ms);
        let jump_ms = self.wall_ms.checked_signed_diff(expected_ms)?;
        (jump_ms.unsigned_abs() >= JUMP_MIN_MS).then_some(jump_ms)
    }
}

pub(crate) fn update_view(view: &mut View, clock: ClockReading, openings: Option<OpenWindows>) {
    (view.fleet.wall_ms, view.fleet.wall_read_ms) = (clock.wall_ms, clock.monotonic_ms);
    if let Some(openings) = openings {
        view.fleet.openings = openings;
    }
}

/// An upper bound on the days in two years and a month.
const DAYS_MAX: usize = 800;

/// Records the calendars that a host agent reports, and returns those that its clusters should be
/// queried for.
pub(crate) async fn handle_calendars(
    ctx: &CoordinatorContext,
    host: &HostId,
    document: &Document,
) -> Result<CalendarsWanted, Status> {
    let calendars: Vec<CalendarFacts> = documents::read("CalendarFacts", Some(document))
        .map_err(|e| auth::bad_request(&e.to_string()))?;
    let commands = calendar_commands(&ctx.store.state(), host, calendars, wall_ms());
    if !commands.is_empty() {
        ctx.store.propose_all(commands).await.map_err(|refusal| auth::refusal_status(&refusal))?;
    }

    let state = ctx.store.state();
    let now_ms = wall_ms();
    let requests = host_clusters(&state, host).into_iter().filter_map(|cluster| {
        let market = state.fleet.market_to_query(cluster, now_ms)?.to_owned();
        Some(CalendarWanted { cluster: cluster.to_string(), market })
    });
    Ok(CalendarsWanted { wanted: requests.collect() })
}

fn host_clusters<'a>(state: &'a State, host: &HostId) -> BTreeSet<&'a ClusterId> {
    state.hosts.get(host).into_iter().flat_map(|record| &record.clusters).collect()
}

/// Only requested calendars are recorded, and once per cluster, however many host agents report.
fn calendar_commands(
    state: &State,
    host: &HostId,
    calendars: Vec<CalendarFacts>,
    now_ms: u64,
) -> Vec<Cmd> {
    let mut clusters = host_clusters(state, host);
    let is_requested = |facts: &CalendarFacts| {
        state.fleet.market_to_query(&facts.cluster, now_ms) == Some(facts.market.as_str())
            && clusters.remove(&facts.cluster)
    };
    let accepted = calendars.into_iter().filter(is_requested);
    accepted.map(|facts| Cmd::Fleet(FleetCmd::Calendar(sanitize_calendar(facts)))).collect()
}

fn sanitize_calendar(facts: CalendarFacts) -> CalendarFacts {
    let is_day = |day: &String| day.parse::<Date>().is_ok_and(|date| date.to_string() == *day);
    let trading_days = match facts.trading_days {
        Observed::Known(days) if days.len() <= DAYS_MAX && days.iter().all(is_day) => {
            Observed::Known(days)
        }
        Observed::Known(_) => {
            Observed::Unknown("the host agent sent something that is not a calendar".to_owned())
        }
        Observed::Unknown(why) => {
            Observed::Unknown(grayfin_types::text::truncate_foreign(&why).into_owned())
        }
    };
    CalendarFacts { trading_days, ..facts }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use grayfin_coordinator_core::{
        StampedCmd, apply,
        state::{
            AppliedSettings, MarketCalendar,
            commands::Register,
            fleet::{FleetAction, FleetChangeRequest},
        },
    };
    use grayfin_types::{Generation, LedgerId};

    use super::*;
    use crate::fleet::file;

    const SETTINGS: &str = r#"
[cluster.a]
window = { zone = "UTC", days = ["trading"], start = "10:00", duration = "6h" }
calendar = { market = "XSHG" }
[cluster.b]
window = { zone = "UTC", start = "10:00", duration = "6h" }
"#;

    #[test]
    fn a_calendar_that_is_told_has_the_openings_of_its_own_cluster_alone_worked_out_again() {
        let settings = file::parse(Path::new("fleet.toml"), SETTINGS).unwrap();
        let declared = AppliedSettings { settings, by: "ann".to_owned(), at_ms: 1 };
        let mut state = State::default();
        state.fleet.declared = Some(Arc::new(declared));
        state.fleet.changes = 1;
        let (a, b) = (ClusterId::new("a").unwrap(), ClusterId::new("b").unwrap());
        let mut windows = Windows::default();
        let before = windows.refresh_if_stale(&state).unwrap();
        assert!(before[&a].is_empty() && !before[&b].is_empty());
        assert!(windows.refresh_if_stale(&state).is_none(), "nothing has changed");

        let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
        let days = (-1..40).map(|day: i32| today.checked_add(day.days()).unwrap().to_string());
        let (market, trading_days) = ("XSHG".to_owned(), days.collect());
        let calendar = MarketCalendar { market, requested_at_ms: 5, problem: None, trading_days };
        state.fleet.calendars.insert(a.clone(), calendar);
        state.fleet.changes = 2;
        let after = windows.refresh_if_stale(&state).unwrap();
        assert!(!after[&a].is_empty());
        assert!(Arc::ptr_eq(&before[&b], &after[&b]));
    }

    const WITH_CALENDARS: &str = r#"
[cluster.trade]
calendar = { market = "XSHG" }
[cluster.risk]
calendar = { market = "XSHG" }
"#;

    /// Host db1 serves one of two clusters.
    fn site() -> State {
        let settings = file::parse(Path::new("fleet.toml"), WITH_CALENDARS).unwrap();
        let register = Register {
            host: HostId::new("db1").unwrap(),
            clusters: [ClusterId::new("trade").unwrap()].into(),
            generation: Generation(1),
            ledger_id: LedgerId::new("l1").unwrap(),
            ledger_position: 1,
            history: None,
            agent_version: "0.1.0".to_owned(),
            last_orders: BTreeMap::new(),
            ledger: None,
        };
        let request = FleetChangeRequest {
            request_id: "apply".to_owned(),
            action: FleetAction::Declare { settings: Box::new(settings) },
            reason: String::new(),
            by: "ann".to_owned(),
        };
        let mut state = State::default();
        for command in [Cmd::Register(register), Cmd::Fleet(FleetCmd::Request(request))] {
            let hasher = |bytes: &[u8]| bytes.len().to_string();
            let applied = apply(&mut state, &StampedCmd::new(1, command), &hasher);
            assert_eq!(applied.violations, []);
        }
        state
    }

    fn said(cluster: &str, market: &str, days: &[&str]) -> CalendarFacts {
        let days = days.iter().map(|&day| day.to_owned()).collect();
        CalendarFacts {
            cluster: ClusterId::new(cluster).unwrap(),
            market: market.to_owned(),
            trading_days: Observed::Known(days),
        }
    }

    #[test]
    fn only_calendars_that_are_wanted_of_its_own_clusters_are_taken_from_a_host_agent() {
        let (state, db1) = (site(), HostId::new("db1").unwrap());
        let days = ["2026-12-21", "2026-12-22"];
        let good = said("trade", "XSHG", &days);
        let others = [said("trade", "CCFX", &days), said("risk", "XSHG", &days)];
        let all = [vec![good.clone(); 2], others.to_vec()].concat();
        let taken = calendar_commands(&state, &db1, all, u64::MAX);
        assert_eq!(taken, [Cmd::Fleet(FleetCmd::Calendar(good))]);
        for bad in ["soon", "2026-12-21T10:00"] {
            let strange = sanitize_calendar(said("trade", "XSHG", &[bad]));
            assert!(strange.trading_days.why_unknown().is_some(), "{strange:?}");
        }
    }
}
