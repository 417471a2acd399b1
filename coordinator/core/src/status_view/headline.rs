//! The sentence that says what a rollout does now, or how it has ended.

use grayfin_types::{
    RolloutKind,
    host_sequence::LeaveDownStatus,
    rollout::{HostPhase, HostStatus, RolloutState, RolloutStatus},
    status_view::HostGroup,
    text::{join_names, pluralize},
};

use crate::{
    advice::{data_loss, notifications, turns},
    status_view::hosts::{self, is_rolling_back},
};

/// The headline, with what it must not hide.
pub(super) fn describe(status: &RolloutStatus) -> String {
    loss_prefix(status)
        + &headline(status)
        + &failed_hosts_suffix(status)
        + data_loss::unverified_suffix(status.unverified_rows.as_ref())
        + &units_down_suffix(status)
        + &notifications::missing_objects_suffix(
            status.hosts.iter().map(|it| it.missing_objects.len()),
        )
        + &vouched_suffix(status)
        + &notifications::unapplied_suffix(&status.unapplied_settings)
        + &notifications::missed_suffix(&status.missed_jobs)
        + &notifications::unjudged_suffix(&status.unjudged_checks)
        + &final_caveats_suffix(status)
}

/// The current host, and its position in the order.
pub(super) fn current_host(status: &RolloutStatus) -> Option<(usize, &HostStatus)> {
    let is_failing = |run: &HostStatus| run.phase == HostPhase::Failed && run.ended_ms.is_none();
    let run = status
        .hosts
        .iter()
        .find(|run| hosts::host_group(run) == HostGroup::InProgress || is_failing(run))?;
    let has_ended = |run: &&HostStatus| matches!(run.phase, HostPhase::Done | HostPhase::Skipped);
    Some((status.touched_hosts().filter(has_ended).count().saturating_add(1), run))
}

/// Describes what is happening now.
fn headline(status: &RolloutStatus) -> String {
    if let Some(run) = status.hosts.first().filter(|_| status.kind().is_turn()) {
        return turns::headline(status.state, run.phase, run.sequence.as_ref());
    }

    let total = status.touched_hosts().count();
    let target = &status.target;
    let is_done =
        |run: &&HostStatus| run.phase == HostPhase::Done || status.already_done.contains(&run.host);
    let finished = status.touched_hosts().filter(is_done).count();
    let current = current_host(status);
    let is_restart = status.kind().is_restart();
    let is_repair = !status.repair.is_empty();

    match status.state {
        RolloutState::Staging => {
            let is_ready = |run: &&HostStatus| run.phase != HostPhase::Waiting;
            staging_headline(status.touched_hosts().filter(is_ready).count(), total)
        }
        RolloutState::Running | RolloutState::Paused => running_headline(status, finished, total),
        RolloutState::Halted => match current {
            Some((_, run)) => format!("halted, {}", hosts::describe_halted(run, status)),
            None if status.hosts.iter().any(|run| run.phase == HostPhase::Waiting) => {
                "halted while preparing the hosts".to_owned()
            }
            None => "halted".to_owned(),
        },
        RolloutState::Aborting
            if status.hosts.iter().any(|run| hosts::is_isolated(run, status)) =>
        {
            "finishing".to_owned()
        }
        RolloutState::Aborting => {
            current.filter(|(_, run)| run.leave_down != Some(LeaveDownStatus::Ordered)).map_or_else(
                || "aborting".to_owned(),
                |(_, run)| format!("aborting, bringing {} up first", run.host),
            )
        }
        RolloutState::Verifying if is_restart || is_repair => "checking every node".to_owned(),
        RolloutState::Verifying => format!("checking that every node runs {target}"),
        RolloutState::Succeeded if status.kind().is_isolation() => {
            format!("done; down until a repair: `{}`", join_names(&status.isolated))
        }
        RolloutState::Succeeded if is_repair => {
            let hosts = join_names(&status.repair);
            format!("done, `{hosts}` on {target}; the other hosts keep their version")
        }
        RolloutState::Succeeded if is_restart => {
            format!("done, {} restarted", pluralize(finished, "host"))
        }
        RolloutState::Succeeded => format!("done, every node runs {target}"),
        RolloutState::Incomplete if status.kind().is_isolation() => {
            "no node was isolated".to_owned()
        }
        RolloutState::Incomplete if is_repair => "done, but a failed host was left out".to_owned(),
        RolloutState::Incomplete if is_restart => {
            format!("done, {} restarted; others were left out", pluralize(finished, "host"))
        }
        RolloutState::Incomplete => {
            format!("done, every node runs {target} except on hosts that were left out")
        }
        RolloutState::Aborted => {
            // A host may fail after it was done.
            let has_not_failed = |run: &&HostStatus| !status.failed_hosts.contains(&run.host);
            let finished = status.touched_hosts().filter(is_done).filter(has_not_failed).count();
            format!("aborted, {finished} of {} done", pluralize(total, "host"))
        }
        RolloutState::Failed => "failed".to_owned(),
    }
}

/// The headline of a running or paused rollout that has `finished` of `total` hosts.
fn running_headline(status: &RolloutStatus, finished: usize, total: usize) -> String {
    let is_paused = status.state == RolloutState::Paused;
    if let Some((position, run)) = current_host(status) {
        let suffix = if is_paused { "; then it pauses" } else { "" };
        let activity = activity_phrase(run, status);
        format!("{activity} {}, host {position} of {total}{suffix}", run.host)
    } else if is_paused {
        format!("paused, {finished} of {} done", pluralize(total, "host"))
    } else if status.waiting.is_empty() {
        "choosing the next host".to_owned()
    } else {
        format!("waiting before the next host, {finished} of {} done", pluralize(total, "host"))
    }
}

/// Lost rows come before everything else.
fn loss_prefix(status: &RolloutStatus) -> String {
    status.data_loss.iter().map(|loss| format!("{}; ", data_loss::summary(loss))).collect()
}

fn failed_hosts_suffix(status: &RolloutStatus) -> String {
    if status.failed_hosts.is_empty() || !status.state.is_final() {
        return String::new();
    }
    format!("; failed: `{}`", join_names(&status.failed_hosts))
}

fn vouched_suffix(status: &RolloutStatus) -> String {
    let hosts = status.hosts.iter().filter(|run| !run.vouches.is_empty());
    notifications::vouched_suffix(hosts.map(|run| &run.host).filter(|_| status.state.is_final()))
}

fn final_caveats_suffix(status: &RolloutStatus) -> String {
    if status.state.is_final() {
        notifications::caveats_suffix(&status.caveats)
    } else {
        String::new()
    }
}

fn units_down_suffix(status: &RolloutStatus) -> String {
    notifications::units_down_suffix(
        status.hosts.iter().map(|run| (&run.host, run.units_down.as_slice())),
    )
}

pub(super) fn staging_headline(ready: usize, total: usize) -> String {
    format!("preparing the hosts, {ready} of {total} ready")
}

fn activity_phrase(run: &HostStatus, status: &RolloutStatus) -> &'static str {
    if is_rolling_back(run.phase, run.sequence.as_ref(), status.state) {
        return match status.kind() {
            RolloutKind::Restart | RolloutKind::Rollback | RolloutKind::Isolation => {
                "undoing the stop of"
            }
            RolloutKind::Upgrade | RolloutKind::Turn => "undoing the upgrade of",
        };
    }
    match run.phase {
        HostPhase::Granting => match status.kind() {
            RolloutKind::Restart => "about to restart",
            RolloutKind::Isolation => "about to isolate nodes of",
            RolloutKind::Rollback => "about to roll back",
            RolloutKind::Upgrade | RolloutKind::Turn => "about to upgrade",
        },
        HostPhase::Recovering => "checking the cluster after",
        HostPhase::Closing => "finishing",
        HostPhase::Working { .. }
        | HostPhase::Waiting
        | HostPhase::Staged
        | HostPhase::Done
        | HostPhase::Skipped
        | HostPhase::Failed => match status.kind() {
            RolloutKind::Restart => "restarting",
            RolloutKind::Isolation => "isolating nodes of",
            RolloutKind::Rollback => "rolling back",
            RolloutKind::Upgrade | RolloutKind::Turn => "upgrading",
        },
    }
}
