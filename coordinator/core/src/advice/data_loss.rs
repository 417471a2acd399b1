//! Describes lost and unverified test rows, and how they are acknowledged (S11).

use grayfin_types::{
    ClusterId, Code, HostId, Remedy, RolloutId,
    reason::Reason,
    rollout::{CanaryStatus, DataLoss, UnverifiedRows},
    text::format_count,
    ways_out::halt_remedy,
};

use crate::state::{CanaryRun, ReadBackRound, Rollout, State, read_back::ReadBackPurpose};

/// Describes a response that does not account for every row.
pub(crate) fn describe_incomplete(answer: &CanaryStatus) -> String {
    let why = answer.problem.as_deref().unwrap_or("it does not say why");
    format!(
        "{} of {} acknowledged rows were read back: {why}",
        answer.verified, answer.acknowledged
    )
}

/// Why the current round does not account for every row that a host wrote.
pub(crate) fn why_unread(canary: &CanaryRun, host: &HostId) -> Option<String> {
    let check = canary.checks.get(host);
    let Some(answer) = check.and_then(|it| it.result.as_ref()) else {
        return Some(format!("the host agent of {host} has not answered"));
    };
    if !check.is_some_and(ReadBackRound::is_complete) {
        return Some(format!("on {host}, {}", describe_incomplete(answer)));
    }
    let has_written =
        canary.writers.iter().any(|it| it.host == *host && it.status.acknowledged > 0);
    (has_written && answer.acknowledged == 0)
        .then(|| format!("{host} has no journal of its rows any more"))
}

/// Why the rows do not count as read back after the last host.
pub(crate) fn why_unverified(canary: &CanaryRun) -> Option<String> {
    if !canary.purpose.is_final() {
        return Some("the rollout ended before the read-back".to_owned());
    }
    canary.wrote.iter().find_map(|host| why_unread(canary, host))
}

/// Describes a finished rollout's unverified rows, unless an operator has acknowledged them.
pub fn unverified(rollout: &Rollout) -> Option<Reason> {
    let rows = rollout.unverified.as_ref().filter(|_| rollout.has_unverified_rows())?;
    Some(Reason::new(
        Code::RowsUnverified,
        rollout.cluster.as_str(),
        format!("the canary's rows of rollout {} are unverified: {}", rollout.id, rows.why),
        format!(
            "see that the host agents and data nodes answer: the next rollout reads the rows \
             before it writes its own. Only if they stay unreadable: `{}`",
            acknowledge_command(&rollout.id)
        ),
    ))
}

/// What a finished rollout leaves for an operator, the gravest first.
pub(crate) fn open_findings(rollout: &Rollout) -> Vec<Reason> {
    let findings = unacknowledged(rollout).into_iter().chain(rollout.halt.reason.clone());
    findings.chain(unverified(rollout)).collect()
}

/// Finds the rollout of a cluster whose rows are to be read before a canary writes again.
pub(crate) fn unverified_rollout<'a>(state: &'a State, cluster: &ClusterId) -> Option<&'a Rollout> {
    state.rollouts.values().find(|it| it.cluster == *cluster && it.has_unverified_rows())
}

/// Whether a later rollout's canary may have dropped the table with this one's rows.
pub(crate) fn is_superseded(state: &State, rollout: &Rollout) -> bool {
    let is_later =
        |it: &&Rollout| it.cluster == rollout.cluster && it.started_ms > rollout.started_ms;
    state.rollouts.values().filter(is_later).any(|it| it.canary.epoch > 0)
}

/// A label with the number of lost rows.
pub fn summary(loss: &DataLoss) -> String {
    format!("ROWS LOST: {}", format_count(loss.rows))
}

/// Ends the headline of a rollout whose rows were not read back.
pub fn unverified_suffix(rows: Option<&UnverifiedRows>) -> &'static str {
    if rows.is_some() { "; the canary's rows are unverified" } else { "" }
}

/// The CLI command that acknowledges a rollout's data loss.
pub fn acknowledge_command(id: &RolloutId) -> String {
    format!("grayfin rollout acknowledge-loss {id} --reason REASON")
}

/// Describes the rows that a finished rollout lost, unless an operator has acknowledged the loss.
pub fn unacknowledged(rollout: &Rollout) -> Option<Reason> {
    let loss = rollout.loss.as_ref().filter(|loss| loss.acknowledged.is_none())?;
    rollout.state.is_final().then(|| {
        Reason::new(
            Code::LossUnacknowledged,
            rollout.cluster.as_str(),
            format!(
                "rollout {} found {} row(s) missing that DolphinDB had acknowledged: {}",
                rollout.id,
                format_count(loss.rows),
                loss.examples.join(", ")
            ),
            format!(
                "stop all maintenance, and find out what became of them. No host of this cluster \
                 goes down before `{}`",
                acknowledge_command(&rollout.id)
            ),
        )
    })
}

/// Whether the last read-back is from before a pause, a halt or a wait for a window, or is the one
/// after it.
pub(crate) fn has_rested(rollout: &Rollout) -> bool {
    let canary = &rollout.canary;
    let follows_host =
        rollout.hosts.iter().any(|run| (run.started_ms.is_some() || run.soaked) && run.has_ended());
    follows_host
        && !canary.wrote.is_empty()
        && matches!(canary.purpose, ReadBackPurpose::None | ReadBackPurpose::AfterRest)
}

/// Why a host that has kept its lock through a halt may stop no node yet.
pub(crate) fn rest_obstacle(rollout: &Rollout) -> Option<Reason> {
    rollout.current_host().filter(|run| !run.is_disturbed() && has_rested(rollout))?;
    let canary = &rollout.canary;
    if canary.is_round_answered() && canary.loss().is_some() {
        return Some(missing_rows(rollout));
    }
    let is_read = |host: &&HostId| canary.checks.get(*host).is_some_and(ReadBackRound::is_complete);
    Some(Reason::new(
        Code::FactUnknown,
        canary.wrote.iter().find(|host| !is_read(host))?.as_str(),
        "the canary's rows that it wrote are read back now",
        Remedy::automatic("it ends automatically, as long as the host agent is connected"),
    ))
}

/// Describes what the last read-back found missing.
pub(crate) fn missing_rows(Rollout { cluster, canary, .. }: &Rollout) -> Reason {
    let total = canary.total(None);
    Reason::new(
        Code::CanaryLoss,
        "canary",
        format!(
            "{} acknowledged row(s) are missing: {}",
            total.lost,
            total.lost_examples.join(", ")
        ),
        halt_remedy(cluster).wrap(|it| {
            format!(
                "find out what became of them before continuing, which reads them back again; {it}"
            )
        }),
    )
}

/// Describes the rows that a rollout has lost, also after a later read-back has replaced its
/// results.
pub(crate) fn lost_rows(rollout: &Rollout) -> Option<Reason> {
    let DataLoss { rows, examples, .. } = rollout.loss.clone()?;
    let evidence = format!("{} acknowledged row(s) are missing: {}", rows, examples.join(", "));
    Some(Reason::new(Code::CanaryLoss, "canary", evidence, ""))
}

/// Describes a canary table that vanished during a rollout.
pub(crate) fn vanished_table(rollout: &Rollout) -> Option<Reason> {
    rollout.canary.table_vanished.then(|| {
        Reason::new(
            Code::CanaryLoss,
            "canary",
            "its table has vanished, with rows that DolphinDB had acknowledged",
            halt_remedy(&rollout.cluster).wrap(|it| format!("find out whether somebody dropped it, and whether other tables are missing; {it}")),
        )
    })
}

/// Lists the losses that block a cluster.
pub fn blocking_losses<'a>(
    state: &'a State,
    cluster: &'a ClusterId,
) -> impl Iterator<Item = Reason> {
    let rollouts = state.rollouts.values().filter(move |rollout| rollout.cluster == *cluster);
    rollouts.filter_map(unacknowledged)
}
