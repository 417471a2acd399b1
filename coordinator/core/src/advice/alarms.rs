//! The texts of notifications about alarms.

use grayfin_types::{
    ClusterId, Code, HostId, RolloutId,
    reason::Reason,
    text::{join_names, truncate_foreign},
};

use crate::{
    advice::failures::acknowledge_target,
    state::{State, alarms::Alarm},
};

/// How many remedies a notification has. They must fit a chat's 2,048 bytes in any language.
const REMEDIES_MAX: usize = 4;

pub(crate) fn mute_hint(state: &State, cluster: &ClusterId, host: &HostId) -> String {
    let target = acknowledge_target(state, cluster, host);
    let command = format!("grayfin host mute {target} --reason REASON");
    format!("Only if {host} is meant to stay down, end its alarms: `{command}`")
}

/// The remedies of an open alarm, and where to find those that it lacks: a further node of the
/// same host is not notified again.
pub(crate) fn describe_steps(
    state: &State,
    cluster: &ClusterId,
    rollout: Option<&RolloutId>,
) -> String {
    let Some(alarm) = state.alarms.get(cluster) else { return String::new() };
    let mut steps: Vec<String> = Vec::new();
    for why in &alarm.reasons {
        let step = if matches!(why.code, Code::NodeLost | Code::ClientsAffected) {
            format!("{}: {}", why.subject, why.remedy)
        } else {
            why.remedy.to_string()
        };
        if steps.len() < REMEDIES_MAX && !steps.contains(&step) {
            steps.push(step);
        }
    }
    let has_lost_hosts = !alarm.hosts.is_empty();
    if let Some(id) = rollout.filter(|_| has_lost_hosts) {
        steps.push(format!("`grayfin rollout status {id}` has every step that is left"));
    }

    // A mute ends no outage, and a node that fails its clients is not meant to stay down.
    let can_mute =
        !alarm.is_outage && alarm.reasons.iter().all(|it| it.code != Code::ClientsAffected);
    let sole_host = alarm.hosts.first().filter(|_| alarm.hosts.len() == 1 && can_mute);
    let hint = sole_host.map(|host| mute_hint(state, cluster, host));
    Vec::from_iter([steps.join("; ")].into_iter().chain(hint)).join(". ")
}

/// Says that an alarm ends although its hosts have not recovered.
pub(crate) fn describe_muted_end(
    state: &State,
    cluster: &ClusterId,
    alarm: &Alarm,
) -> Option<String> {
    let hosts = join_names(alarm.hosts.iter().filter(|host| state.is_muted(cluster, host)));
    (!hosts.is_empty())
        .then(|| format!("The alarm for {cluster} ends only because `{hosts}` is muted"))
}

/// Returns the notification text for a changed alarm, with the reason that it names. Returns `None`
/// if the change needs no notification.
pub(crate) fn describe_change<'a>(
    cluster: &ClusterId,
    old: Option<&Alarm>,
    new: Option<&'a Alarm>,
) -> Option<(String, Option<&'a Reason>)> {
    let Some(new) = new else { return Some((describe_end(cluster, old), None)) };
    let is_known = |why: &Reason| {
        old.iter().flat_map(|it| &it.reasons).any(|it| it.subject_key() == why.subject_key())
    };
    // In an outage, name the first reason. Otherwise prefer one that the old alarm did not have.
    let reason = new.reasons.iter().min_by_key(|why| !new.is_outage && is_known(why))?;
    let subject = &reason.subject;
    let evidence = truncate_foreign(&reason.evidence);

    let text = match old {
        Some(old) if old.is_outage && !new.is_outage => format!(
            "The cluster {cluster} serves again, but still needs you: {subject}: {evidence}"
        ),
        Some(old) if !is_worse(old, new) => {
            return None;
        }
        Some(_) | None => format!("The cluster {cluster} needs you now: {subject}: {evidence}"),
    };
    Some((text, Some(reason)))
}

fn is_worse(old: &Alarm, new: &Alarm) -> bool {
    if old.is_outage {
        old.is_blind && !new.is_blind
    } else {
        new.is_outage
            || !new.hosts.is_subset(&old.hosts)
            || !new.lost_beside_isolation.is_subset(&old.lost_beside_isolation)
    }
}

/// An alarm that still has a reason ends without a recovery: its host is muted, or its canary has
/// ended.
fn describe_end(cluster: &ClusterId, alarm: Option<&Alarm>) -> String {
    let Some(Reason { subject, evidence, .. }) = alarm.and_then(|it| it.reasons.first()) else {
        return format!("The alarm for {cluster} has ended");
    };
    let evidence = truncate_foreign(evidence);
    format!(
        "The alarm for {cluster} ends only because this is no longer watched: {subject}: \
         {evidence}"
    )
}
