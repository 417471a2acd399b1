//! The texts of notifications.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, HostId, RolloutKind,
    caveats::Caveats,
    fleet::{ClusterState, FleetRolloutState},
    host::{PendingSetting, describe_unapplied},
    notifications::{NOTIFICATION_FORMAT_VERSION, Notification, NotificationKind},
    pipelines::describe_unjudged,
    reason::Reason,
    rollout::RolloutState,
    scheduled_jobs::{MissedRuns, describe_missed},
};

use crate::state::{FleetRollout, FleetRolloutMember, HostRun, Rollout, State};

/// Returns whether a notification only says that a rollout has succeeded.
pub fn is_success(notification: &Notification) -> bool {
    notification.state == Some(RolloutState::Succeeded)
        && notification.code.is_none()
        && notification.event != NotificationKind::Resolved
}

/// Returns whether a notification only says that a rollout is paused, as somebody asked.
pub fn is_pause(notification: &Notification) -> bool {
    is_paused(notification.state, notification.code)
}

fn is_paused(state: Option<RolloutState>, code: Option<Code>) -> bool {
    state == Some(RolloutState::Paused) && code == Some(Code::WrongState)
}

/// Tracks since when the fleet rollout has needed an operator, as observed by the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WaitTracker {
    /// The id of the notification that the fleet rollout needs an operator, and since when it has
    /// needed one.
    fleet_rollout: Option<(String, u64)>,
}

impl WaitTracker {
    /// Returns the notification for a fleet rollout that has needed an operator for `after_ms`, for
    /// as long as it does. It is not persisted: the next leader sends it again, with the same
    /// id.
    pub fn overdue_fleet_notification(
        &mut self,
        state: &State,
        soak_blocker: Option<&str>,
        now_ms: u64,
        after_ms: u64,
    ) -> Option<Notification> {
        let previous = self.fleet_rollout.take();
        let notification =
            state.fleet.active().and_then(|it| fleet_notification(it, soak_blocker))?;
        let previous = previous.filter(|(id, _)| *id == notification.id);
        let since_ms = previous.map_or(now_ms, |(_, since_ms)| since_ms);
        self.fleet_rollout = Some((notification.id.clone(), since_ms));
        let is_overdue = now_ms.saturating_sub(since_ms) >= after_ms;
        is_overdue.then_some(Notification { at_ms: since_ms, ..notification })
    }
}

/// Builds the notification of why a fleet rollout needs an operator. Its id changes with each
/// operator action.
fn fleet_notification(
    fleet_rollout: &FleetRollout,
    soak_blocker: Option<&str>,
) -> Option<Notification> {
    let lacks_package = |member: &FleetRolloutMember| {
        member.state == ClusterState::Waiting && member.found.blocked && !member.found.supplied
    };
    let is_stalled = match fleet_rollout.state() {
        FleetRolloutState::Halted => true,
        FleetRolloutState::Checking => fleet_rollout.members.values().any(lacks_package),
        FleetRolloutState::Running => false,
        FleetRolloutState::Paused
        | FleetRolloutState::Succeeded
        | FleetRolloutState::Incomplete
        | FleetRolloutState::Stopped
        | FleetRolloutState::Other => return None,
    };

    let (code, why, remedy) = if is_stalled {
        let detail = fleet_rollout.version_failure.as_ref().map_or_else(String::new, |objection| {
            format!(
                ": {}: {}",
                objection.cluster,
                grayfin_types::text::truncate_foreign(&objection.reason.evidence)
            )
        });
        let remedy = "`grayfin fleet status` says why, and which command helps";
        (Code::FleetRolloutHeld, format!("does not continue and needs you{detail}"), remedy)
    } else if let Some(blocker) = soak_blocker {
        let remedy = "start or mend the node; it continues by itself";
        (Code::NodeDown, format!("waits in a soak: {blocker}"), remedy)
    } else {
        let wave = &fleet_rollout.planned_wave(fleet_rollout.wave_awaiting_approval()?)?.name;
        let why = format!("waits for your approval of wave `{wave}`");
        (Code::ApprovalMissing, why, "`grayfin fleet approve`")
    };

    let last_ms = fleet_rollout.audit_log.last().map_or(fleet_rollout.started_ms, |act| act.at_ms);
    Some(Notification {
        format_version: NOTIFICATION_FORMAT_VERSION,
        id: format!("{}-{last_ms}-{code}", fleet_rollout.id),
        event: NotificationKind::Waiting,
        text: format!("The fleet rollout to {} {why}", fleet_rollout.target),
        remedy: remedy.to_owned(),
        cluster: None,
        rollout: None,
        state: None,
        target: Some(fleet_rollout.target.clone()),
        change: None,
        host: None,
        code: Some(code),
        at_ms: 0,
    })
}

/// For a subscription that stays gone in a pause, or between windows.
pub(crate) fn gone_feed_notification(rollout: &Rollout, at_ms: u64) -> Notification {
    let reason = rollout.waiting.iter().find(|why| why.code == Code::FeedStopped);
    let subject = notification_subject(rollout);
    let cause = reason.map_or_else(String::new, cause_suffix);
    Notification {
        id: format!("{}-{at_ms}-feed", rollout.id),
        text: format!("{subject} will wait for a subscription{cause}"),
        ..rollout_notification(rollout, NotificationKind::Waiting, reason, at_ms)
    }
}

/// Builds the notification for what has just happened to a rollout.
pub(crate) fn rollout_notification(
    rollout: &Rollout,
    event: NotificationKind,
    reason: Option<&Reason>,
    at_ms: u64,
) -> Notification {
    let loss = crate::advice::data_loss::unacknowledged(rollout);
    let reason = loss.as_ref().or(reason);
    let host = rollout.current_host().map(|run| run.host.clone());

    Notification {
        format_version: NOTIFICATION_FORMAT_VERSION,
        // The sequence number makes the id unique. A wait has no number of its own, so it gets a
        // suffix.
        id: match event {
            NotificationKind::Waiting => format!("{}-{}-waiting", rollout.id, rollout.last_seq),
            NotificationKind::Halted
            | NotificationKind::Ended
            | NotificationKind::Resolved
            | NotificationKind::Test => {
                format!("{}-{}", rollout.id, rollout.last_seq)
            }
        },
        event,
        text: notification_text(rollout, event, reason),
        remedy: reason.map(|reason| reason.remedy.to_string()).unwrap_or_default(),
        cluster: Some(rollout.cluster.clone()),
        rollout: Some(rollout.id.clone()),
        state: Some(rollout.state),
        target: Some(rollout.plan.target.clone()),
        change: rollout.plan.schedule.change.clone(),
        host,
        code: reason.map(|reason| reason.code),
        at_ms,
    }
}

/// Names the units that went down with nodes and did not restart, as a sentence suffix.
pub(crate) fn units_down_suffix<'a>(
    hosts: impl Iterator<Item = (&'a HostId, &'a [String])>,
) -> String {
    let hosts = hosts.filter(|(_, units)| !units.is_empty());
    let descriptions: Vec<String> =
        hosts.map(|(host, units)| format!("{} on {host}", units.join(", "))).collect();
    if descriptions.is_empty() {
        String::new()
    } else {
        format!("; did not start again: {}", descriptions.join("; "))
    }
}

/// Counts the memory-only objects that stayed missing, as a sentence suffix.
pub(crate) fn missing_objects_suffix(counts: impl Iterator<Item = usize>) -> String {
    match counts.sum() {
        0 => String::new(),
        count => format!(
            "; {count} stayed missing from memory",
            count = grayfin_types::text::pluralize(count, "object")
        ),
    }
}

/// Names the hosts on which an operator vouched for what Grayfin could not verify, as a sentence
/// suffix.
pub(crate) fn vouched_suffix<'a>(hosts: impl Iterator<Item = &'a HostId>) -> String {
    let hosts: Vec<&str> = hosts.map(HostId::as_str).collect();
    if hosts.is_empty() {
        return String::new();
    }
    format!("; an operator vouched for {}", hosts.join(", "))
}

pub(crate) fn unapplied_suffix(settings: &[PendingSetting]) -> String {
    describe_unapplied(settings).map(|text| format!("; {text}")).unwrap_or_default()
}

pub(crate) fn missed_suffix(missed: &[MissedRuns]) -> String {
    describe_missed(missed).map(|text| format!("; {text}")).unwrap_or_default()
}

pub(crate) fn unjudged_suffix(checks: &BTreeSet<String>) -> String {
    describe_unjudged(checks).map(|text| format!("; {text}")).unwrap_or_default()
}

pub(crate) fn caveats_suffix(caveats: &Caveats) -> String {
    caveats.describe().iter().flat_map(|phrase| ["; ", phrase]).collect()
}

/// Finds a failed host of the plan that the rollout has not brought back.
fn unrepaired_host(rollout: &Rollout) -> Option<&HostId> {
    rollout
        .plan
        .failed_hosts
        .iter()
        .find(|host| rollout.upgraded_hosts().all(|run| run.host != **host))
}

fn notification_text(
    rollout: &Rollout,
    event: NotificationKind,
    reason: Option<&Reason>,
) -> String {
    let subject = notification_subject(rollout);
    let cause = reason.map_or_else(String::new, cause_suffix);
    match event {
        NotificationKind::Halted => format!("{subject} has halted and needs you{cause}"),
        NotificationKind::Waiting if is_paused(Some(rollout.state), reason.map(|it| it.code)) => {
            let is_affected =
                |run: &&HostRun| rollout.plan.untouched_hosts().all(|host| *host != run.host);
            let runs: Vec<_> = rollout.hosts.iter().filter(is_affected).collect();
            let ended_count = runs.iter().filter(|run| run.has_ended()).count();
            format!("{subject} is paused as requested, after {ended_count} of {} hosts", runs.len())
        }
        NotificationKind::Waiting if reason.is_some_and(|why| why.code == Code::FeedStopped) => {
            format!("{subject} has paused and needs you{cause}")
        }
        NotificationKind::Waiting => format!("{subject} does not continue{cause}"),
        NotificationKind::Ended | NotificationKind::Resolved | NotificationKind::Test => {
            ending_text(rollout, &subject, reason)
        }
    }
}

/// Names a rollout at the start of a sentence.
fn notification_subject(rollout: &Rollout) -> String {
    let subject = match (&rollout.plan.turn, rollout.plan.kind()) {
        (Some(turn), _) => format!("In {}, the {turn}", rollout.cluster),
        (None, RolloutKind::Restart) => format!("The restart of {}", rollout.cluster),
        (None, RolloutKind::Isolation) => format!("The isolation in {}", rollout.cluster),
        (None, RolloutKind::Rollback) => format!(
            "The rollback of {cluster} to {version}",
            cluster = rollout.cluster,
            version = rollout.plan.target
        ),
        (None, RolloutKind::Upgrade | RolloutKind::Turn) => {
            format!("The upgrade of {} to {}", rollout.cluster, rollout.plan.target)
        }
    };
    grayfin_types::plan::with_change(subject, rollout.plan.schedule.change.as_deref())
}

fn cause_suffix(reason: &Reason) -> String {
    let evidence = grayfin_types::text::truncate_foreign(&reason.evidence);
    if reason.subject.is_empty() {
        format!(": {evidence}")
    } else {
        format!(": {}: {evidence}", reason.subject)
    }
}

/// Says how a rollout has ended.
fn ending_text(rollout: &Rollout, subject: &str, reason: Option<&Reason>) -> String {
    let cause = reason.map_or_else(String::new, cause_suffix);
    let missed = missed_suffix(&rollout.missed_jobs());
    let suffix = ending_suffix(rollout, &missed);
    match rollout.state {
        RolloutState::Succeeded => success_text(rollout, subject, &suffix),
        RolloutState::Incomplete => {
            format!("{subject} has ended, but some hosts were left out{cause}{suffix}")
        }
        RolloutState::Aborted if reason.is_some() => {
            format!("{subject} was aborted after rows were lost{cause}{suffix}")
        }
        RolloutState::Aborted
            if let Some(run) = rollout.hosts.iter().find(|run| run.is_left_down()) =>
        {
            format!(
                "{subject} was aborted, and {} is left down until a rollout repairs it \
                     (GF0610){suffix}",
                run.host
            )
        }
        RolloutState::Aborted => format!("{subject} was aborted; no host is locked{suffix}"),
        RolloutState::Failed
        | RolloutState::Staging
        | RolloutState::Running
        | RolloutState::Paused
        | RolloutState::Halted
        | RolloutState::Aborting
        | RolloutState::Verifying => format!("{subject} has failed{cause}") + &missed,
    }
}

/// Says what a successful rollout has achieved.
fn success_text(rollout: &Rollout, subject: &str, suffix: &str) -> String {
    let kind = rollout.plan.kind();
    if kind.is_turn() {
        format!("{subject} is over: every node is up")
    } else if kind.is_isolation() {
        let nodes = grayfin_types::text::join_names(&rollout.plan.isolated);
        format!("{subject} is done; down until a repair: `{nodes}` (GF0610){suffix}")
    } else if kind.is_restart()
        && let Some(host) = unrepaired_host(rollout)
    {
        format!("{subject} is done, but the failed host {host} is not repaired yet{suffix}")
    } else if rollout.plan.is_repair() {
        let hosts = grayfin_types::text::join_names(&rollout.plan.repair);
        format!("{subject} is done for `{hosts}`; the other hosts keep their version{suffix}")
    } else if kind.is_upgrade() {
        format!("{subject} is done: every node runs the new version{suffix}")
    } else {
        format!("{subject} is done: every node is up{suffix}")
    }
}

/// Lists what an operator should know after a rollout. `missed` is the part about missed jobs.
fn ending_suffix(rollout: &Rollout, missed: &str) -> String {
    let units =
        units_down_suffix(rollout.hosts.iter().map(|run| (&run.host, run.units_down.as_slice())));
    let with_vouches = rollout.hosts.iter().filter(|run| !run.vouches.is_empty());
    units
        + &missing_objects_suffix(rollout.hosts.iter().map(|run| run.missing_objects.len()))
        + &vouched_suffix(with_vouches.map(|run| &run.host))
        + &unapplied_suffix(&rollout.unapplied_settings)
        + missed
        + &unjudged_suffix(&rollout.unjudged_checks)
        + &caveats_suffix(&rollout.caveats)
        + crate::advice::data_loss::unverified_suffix(rollout.unverified.as_ref())
}
