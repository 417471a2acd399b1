//! Whether hosts of a cluster may go down now: its windows, freezes and partners.

use grayfin_types::{
    ClusterId, Code,
    fleet::ClusterState,
    reason::Reason,
    text::quoted,
    ways_out::repair_command,
    windows::{Freeze, Span},
};

use crate::{
    advice::clocks,
    state::{
        Fleet, FleetRollout, FleetRolloutMember, MarketCalendar, Rollout, State,
        code_policy::code_policy,
    },
    view::View,
};

/// Returns why the fleet rollout that a rollout belongs to holds back its next host.
pub(crate) fn hold_reason(state: &State, rollout: &Rollout) -> Option<Reason> {
    let fleet_rollout = state.fleet.active()?;
    let member = fleet_rollout.members.get(&rollout.cluster)?;
    if member.rollout.as_ref() == Some(&rollout.id) {
        fleet_hold_reason(state, fleet_rollout)
    } else {
        None
    }
}

/// Returns why no host of any cluster may begin, including those of rollouts in progress.
pub(crate) fn fleet_hold_reason(state: &State, fleet_rollout: &FleetRollout) -> Option<Reason> {
    if let Some(objection) = &fleet_rollout.version_failure {
        let cluster = &objection.cluster;
        let cause = &objection.reason.evidence;
        let spares_version = code_policy(objection.reason.code).spares_version;
        let evidence = if spares_version {
            format!("the rollout of {cluster} has halted: {cause}")
        } else {
            format!("{cluster} speaks against {}: {cause}", fleet_rollout.target)
        };
        let member = fleet_rollout.members.get(&objection.cluster);
        let halt = state.active_rollout(cluster).and_then(|it| it.halt.reason.as_ref());
        let has_ended =
            member.is_none_or(|it| !it.is_in_progress() && it.state != ClusterState::Soaking);

        let needs_repair = state.has_failed_hosts(cluster)
            || halt.is_some_and(|why| code_policy(why.code).failure.is_some());
        let remedy = if needs_repair && (has_ended || !spares_version) {
            let repair = repair_command(cluster);
            format!(
                "`grayfin fleet stop`, then `{repair}`. Only if the version is not at fault: \
                 `grayfin fleet resume`"
            )
        } else if has_ended {
            "`grayfin fleet stop`. Only if the version is not at fault: `grayfin fleet resume`"
                .to_owned()
        } else {
            format!(
                "{}; then `grayfin fleet resume`, or `grayfin fleet stop`",
                objection.reason.remedy
            )
        };
        return Some(Reason::new(
            Code::FleetRolloutHeld,
            &objection.reason.subject,
            evidence,
            remedy,
        ));
    }

    let text = "the fleet rollout is paused";
    fleet_rollout
        .paused
        .then(|| Reason::new(Code::FleetRolloutHeld, "", text, "`grayfin fleet resume`"))
}

/// Reports which clusters failed, if that is more than a wave tolerates.
pub(crate) fn wave_failure_reason(fleet_rollout: &FleetRollout) -> Option<Reason> {
    let current_wave = fleet_rollout.wave()?;
    let wave = (0..=current_wave).find(|wave| fleet_rollout.has_too_many_failures(*wave))?;
    let failed_members: Vec<(&ClusterId, &FleetRolloutMember)> =
        fleet_rollout.wave_members(wave).filter(|(_, member)| member.has_failed()).collect();
    let (first_cluster, member) = failed_members.first()?;
    let names: Vec<&str> =
        failed_members.iter().take(5).map(|(cluster, _)| cluster.as_str()).collect();
    let tolerated = fleet_rollout.planned_wave(wave).map_or(0, |planned| planned.tolerate);

    // A cluster with an unfinished rollout cannot be skipped.
    let rollout = member.rollout.as_ref().filter(|_| member.is_in_progress());
    let abort_hint =
        rollout.map_or_else(String::new, |id| format!("`grayfin rollout abort {id}`, then "));
    Some(Reason::new(
        Code::FleetRolloutHeld,
        wave_name(fleet_rollout, wave),
        format!("{} cannot continue, and the wave tolerates {tolerated}", names.join(", ")),
        format!(
            "fix it and `grayfin fleet retry {first_cluster}`, or leave it out: \
             {abort_hint}`grayfin fleet skip {first_cluster}`"
        ),
    ))
}

/// Returns a wave's display name.
pub(crate) fn wave_name(fleet_rollout: &FleetRollout, wave: usize) -> String {
    fleet_rollout
        .planned_wave(wave)
        .map_or_else(|| wave.saturating_add(1).to_string(), |planned| planned.name.clone())
}

/// Reports that a partner is being upgraded, or that one of its hosts may be down since its lock
/// was broken.
pub(crate) fn partner_busy_reason(
    state: &State,
    cluster: &ClusterId,
    partner: &ClusterId,
) -> Reason {
    if let Some((failed_cluster, failure)) = state.partner_left_down(cluster, partner) {
        return crate::advice::failures::left_down_reason(state, &failed_cluster, &failure);
    }

    let broken =
        state.unsettled_broken_lock(partner).filter(|_| state.active_rollout(partner).is_none());
    if let Some(broken) = broken {
        return Reason::new(
            Code::LockBroken,
            cluster.as_str(),
            format!(
                "`{}` of `{partner}` may be down since its lock was broken, and the two are never \
                 upgraded at the same time",
                broken.host
            ),
            format!("bring that host up first: `grayfin explain {}` says how", broken.rollout),
        );
    }

    Reason::new(
        Code::PartnerBusy,
        cluster.as_str(),
        format!("`{partner}` is being upgraded, and the two never are at the same time"),
        format!("it can begin when that has ended: `{}`", status_command(state, partner)),
    )
}

/// Returns the command that shows the progress of a cluster's rollout.
pub(crate) fn status_command(state: &State, cluster: &ClusterId) -> String {
    let list_command = || "grayfin rollout list".to_owned();
    state
        .active_rollout(cluster)
        .map_or_else(list_command, |it| format!("grayfin rollout status {}", it.id))
}

/// Returns when a host that takes `host_ms` may be taken down. `None` if the windows of its cluster
/// are not known yet.
pub(crate) fn next_opening(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host_ms: u64,
) -> Option<WindowFit> {
    if !state.fleet.has_time_limits(cluster) {
        return Some(WindowFit::Now);
    }
    let spans = view.fleet.openings.get(cluster)?.iter().map(|opening| opening.span);
    Some(first_fit(spans, view.fleet.wall_ms, with_margin(host_ms)))
}

/// Returns a reason if most hosts' clocks disagree with the coordinator's about whether such a host
/// may go down now.
pub(crate) fn clock_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host_ms: u64,
) -> Option<Reason> {
    let openings =
        view.fleet.openings.get(cluster).filter(|_| state.fleet.has_time_limits(cluster))?;
    clocks::disagreement(state, view, cluster, |at_ms| {
        first_fit(openings.iter().map(|it| it.span), at_ms, with_margin(host_ms)) == WindowFit::Now
    })
}

/// Returns why a host that takes `host_ms` may not be taken down now, and until when. `None` if it
/// may.
pub(crate) fn closed_reason(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    host_ms: u64,
) -> Option<(Reason, Option<u64>)> {
    // With a wrong clock, even a window that seems open may be closed (S9).
    if let Some(why) = clock_reason(state, view, cluster, host_ms) {
        return Some((why, None));
    }
    let fit = next_opening(state, view, cluster, host_ms);
    if fit == Some(WindowFit::Now) {
        return None;
    }

    let window_closed = |evidence: String| {
        Reason::new(
            Code::WindowClosed,
            cluster.as_str(),
            evidence,
            "it continues when one opens; `grayfin window next` shows them, and `--override \
             window=REASON` at the start sets them aside",
        )
    };
    let Some(openings) = view.fleet.openings.get(cluster) else {
        return Some((window_closed("its maintenance windows are not known yet".to_owned()), None));
    };

    let now_ms = view.fleet.wall_ms;
    let is_open = |span: Span| span.from_ms <= now_ms && now_ms < span.until_ms;
    let freeze = active_freeze(state, cluster, now_ms);
    let cause = if openings.iter().any(|opening| is_open(opening.span)) {
        format!(
            "the next host takes about {}, which does not fit into what is left of the \
             maintenance window",
            grayfin_types::text::format_estimate(host_ms)
        )
    } else if let Some(freeze) = freeze {
        format!("freeze {} is in force: {}", freeze.id, quoted(&freeze.reason))
    } else {
        "no maintenance window is open".to_owned()
    };

    if let Some(WindowFit::From(at_ms)) = fit {
        let opening = openings.iter().find(|opening| opening.span.from_ms == at_ms);
        let begins = opening.map_or("", |opening| &opening.begins);
        return Some((
            window_closed(format!("{cause}; the next one that fits opens {begins}")),
            Some(at_ms),
        ));
    }

    let has_later_opening = openings.iter().any(|opening| now_ms < opening.span.until_ms);
    Some((no_window_reason(state, cluster, &cause, freeze, has_later_opening), None))
}

/// Adds to `cause` why no maintenance window ahead will do. Only an operator can end this wait.
fn no_window_reason(
    state: &State,
    cluster: &ClusterId,
    cause: &str,
    freeze: Option<&Freeze>,
    has_later_opening: bool,
) -> Reason {
    let no_window = |evidence: String| {
        let remedy =
            format!("`grayfin window next {cluster}` shows them: add some, or longer ones");
        Reason::new(Code::NoWindow, cluster.as_str(), evidence, remedy)
    };
    if has_later_opening {
        let outlook = "none of the next two months is long enough";
        return no_window(format!("{cause}; {outlook}"));
    }

    let evidence = format!("{cause}; none opens in the next two months");
    let calendar = required_coverage(&state.fleet, cluster).filter(|_| freeze.is_none());
    let Some(CalendarCoverage { text, remedy }) = calendar else {
        return no_window(evidence);
    };
    Reason { remedy: remedy.into(), ..no_window(format!("{evidence}, and {text}")) }
}

/// Explains that the known maintenance windows do not suffice for every host of a cluster.
pub(crate) fn insufficient_reason(state: &State, cluster: &ClusterId) -> Reason {
    let shortage = "its maintenance windows of the next two months do not suffice";
    let (evidence, remedy) = match required_coverage(&state.fleet, cluster) {
        Some(CalendarCoverage { text, remedy }) => (format!("{shortage}, and {text}"), remedy),
        None => (
            shortage.to_owned(),
            format!("`grayfin window next {cluster}` shows them: add some, or longer ones"),
        ),
    };
    Reason::new(Code::NoWindow, cluster.as_str(), evidence, remedy)
}

fn active_freeze<'a>(state: &'a State, cluster: &ClusterId, now_ms: u64) -> Option<&'a Freeze> {
    state.fleet.freezes_of(cluster).find(|it| it.from_ms <= now_ms && now_ms < it.until_ms)
}

/// Returns whether a rollout that waits for these reasons may wait for days.
pub(crate) fn is_postponed(reasons: &[Reason]) -> bool {
    reasons.iter().any(|why| code_policy(why.code).is_postponement)
}

/// The safety margin on a predicted time, as a divisor: a quarter.
const MARGIN_PART: u64 = 4;

/// When a duration next fits into the maintenance windows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowFit {
    Now,
    /// From this time on, milliseconds since 1970.
    From(u64),
    /// In none of the spans that are known.
    Never,
}

/// Adds the margin to a predicted time.
pub const fn with_margin(predicted_ms: u64) -> u64 {
    predicted_ms.saturating_add(predicted_ms / MARGIN_PART)
}

/// Finds the first span from `now_ms` on that is long enough. Spans are in order and do not
/// overlap.
pub fn first_fit(spans: impl IntoIterator<Item = Span>, now_ms: u64, needs_ms: u64) -> WindowFit {
    for span in spans {
        let from_ms = span.from_ms.max(now_ms);
        // Nothing begins at a span's very end, however short it is.
        if from_ms < span.until_ms && from_ms.saturating_add(needs_ms) <= span.until_ms {
            return if from_ms == now_ms { WindowFit::Now } else { WindowFit::From(from_ms) };
        }
    }
    WindowFit::Never
}

/// How far a trading calendar reaches, or why there is none.
struct CalendarCoverage {
    text: String,
    /// What the operator can do about it.
    pub(crate) remedy: String,
}

/// Describes the market calendar that a cluster's own DolphinDB supplies; `None` if it is not meant
/// to supply one.
fn market_coverage(fleet: &Fleet, cluster: &ClusterId) -> Option<CalendarCoverage> {
    let market = fleet.market(cluster)?;
    let Some(MarketCalendar { problem, trading_days, .. }) = fleet.market_calendar(cluster) else {
        return Some(CalendarCoverage {
            text: format!("DolphinDB was not asked for calendar `{market}` yet"),
            remedy: "wait two minutes; if this stays, see that its host agents are connected and \
                     as new as the coordinators"
                .to_owned(),
        });
    };

    Some(match (trading_days.last(), problem) {
        (Some(day), None) => CalendarCoverage {
            text: format!("calendar `{market}` of its DolphinDB ends on {day}"),
            remedy: "bring it up to date there, and `grayfin fleet apply` has it read again"
                .to_owned(),
        },
        (Some(day), Some(problem)) => CalendarCoverage {
            text: format!(
                "calendar `{market}` of its DolphinDB ends on {day}, and is not told any more: \
                 {problem}"
            ),
            remedy: LIST_DAYS_REMEDY.to_owned(),
        },
        (None, problem) => CalendarCoverage {
            text: format!(
                "its DolphinDB does not tell calendar `{market}`: {}",
                problem.as_deref().unwrap_or("it has no days")
            ),
            remedy: LIST_DAYS_REMEDY.to_owned(),
        },
    })
}

/// Describes a cluster's market calendar in one text, with the remedy if something is wrong.
pub(crate) fn describe_calendar(fleet: &Fleet, cluster: &ClusterId) -> String {
    let is_healthy =
        fleet.market_calendar(cluster).is_some_and(|calendar| calendar.problem.is_none());
    match market_coverage(fleet, cluster) {
        Some(CalendarCoverage { text, .. }) if is_healthy => text,
        Some(CalendarCoverage { text, remedy }) => format!("{text}; {remedy}"),
        None => String::new(),
    }
}

/// The remedy when DolphinDB supplies no calendar.
const LIST_DAYS_REMEDY: &str =
    "fix that, or list the trading days in a `[calendar]` of the settings";

/// Describes how far the calendar that a cluster's windows depend on reaches; `None` if they depend
/// on none.
fn required_coverage(fleet: &Fleet, cluster: &ClusterId) -> Option<CalendarCoverage> {
    let settings = fleet.settings()?;
    let cluster_settings = settings.clusters.get(cluster)?;
    let mut days = cluster_settings.windows.iter().flat_map(|window| &window.days);
    if !days.any(|day| day.needs_calendar()) {
        return None;
    }
    market_coverage(fleet, cluster).or_else(|| {
        let name = cluster_settings.calendar.as_ref()?;
        let day = fleet.trading_days(cluster)?.last_day()?;
        Some(CalendarCoverage {
            text: format!("calendar `{name}` ends on {day}"),
            remedy: "add the days that follow, and `grayfin fleet apply` the settings".to_owned(),
        })
    })
}

/// Warns if the calendar that a cluster's windows depend on may be a list of holidays.
pub(crate) fn inverted_calendar_warning(fleet: &Fleet, cluster: &ClusterId) -> Option<String> {
    let settings = fleet.settings()?;
    let cluster_settings = settings.clusters.get(cluster)?;
    let name = cluster_settings.calendar.as_ref().or(cluster_settings.market.as_ref())?;
    let is_intended =
        cluster_settings.calendar.is_some() && settings.calendars.get(name)?.mostly_closed;
    let is_used =
        cluster_settings.windows.iter().flat_map(|it| &it.days).any(|day| day.needs_calendar());
    (is_used && !is_intended && fleet.trading_days(cluster)?.looks_inverted()).then(|| {
        format!(
            "the calendar `{name}` looks like a list of holidays: most weekdays count as \
             `closed`, so hosts may be stopped during trading. `grayfin help fleets.md` says how \
             to correct it"
        )
    })
}
