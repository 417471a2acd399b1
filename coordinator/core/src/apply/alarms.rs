//! Stores alarms and muted hosts, and notifies the site of each change that matters.

use grayfin_types::{
    ClusterId, Code, HostId, RolloutId,
    notifications::{Notification, NotificationKind},
    reason::Reason,
    text::{join_names, truncate_foreign},
};

use crate::{
    apply::{Applier, failures::acknowledge_target, notifications::enqueue},
    state::{
        State,
        alarms::{Alarm, FailingNodes, Mute},
        commands::{Control, Response},
    },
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
fn describe_steps(state: &State, cluster: &ClusterId, rollout: Option<&RolloutId>) -> String {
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
fn describe_muted_end(state: &State, cluster: &ClusterId, alarm: &Alarm) -> Option<String> {
    let hosts = join_names(alarm.hosts.iter().filter(|host| state.is_muted(cluster, host)));
    (!hosts.is_empty())
        .then(|| format!("The alarm for {cluster} ends only because `{hosts}` is muted"))
}

/// Returns the notification text for a changed alarm, with the reason that it names. Returns `None`
/// if the change needs no notification.
fn describe_change<'a>(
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
        new.is_outage || !new.hosts.is_subset(&old.hosts)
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

impl Applier<'_> {
    pub(super) fn set_alarm(&mut self, cluster: &ClusterId, alarm: Option<&Alarm>) -> Response {
        let previous = match alarm {
            Some(alarm) => self.state.alarms.insert(cluster.clone(), alarm.clone()),
            None => self.state.alarms.remove(cluster),
        };
        if previous.as_ref() == alarm {
            return Response::ignored("the alarm is recorded");
        }

        if let Some((text, reason)) = describe_change(cluster, previous.as_ref(), alarm) {
            let ended = previous.as_ref().filter(|it| alarm.is_none() && it.reasons.is_empty());
            let muted_end = ended.and_then(|it| describe_muted_end(self.state, cluster, it));
            self.notify_alarm(cluster, muted_end.unwrap_or(text), reason);
        }

        if previous.unwrap_or_default().reasons != self.state.alarm_reasons(cluster) {
            let rollouts = self
                .state
                .active_rollout(cluster)
                .into_iter()
                .chain(self.state.colocated_turns(cluster));
            for id in Vec::from_iter(rollouts.map(|it| it.id.clone())) {
                self.emit_waits(&id);
            }
        }
        Response::Done
    }

    fn notify_alarm(&mut self, cluster: &ClusterId, text: String, reason: Option<&Reason>) {
        let state = &*self.state;
        let rollout =
            state.colocated_turns(cluster).next().or_else(|| state.latest_rollout(cluster));
        // A lost node and the outage that follows from it may be stamped in the same millisecond.
        let id = format!("{cluster}-alarm-{}-{}", self.at_ms, state.alarm_reasons(cluster).len());

        let remedy = match reason {
            Some(_) => describe_steps(state, cluster, rollout.map(|it| &it.id)),
            None => String::new(),
        };

        let notification = Notification {
            event: if reason.is_some() {
                NotificationKind::Waiting
            } else {
                NotificationKind::Resolved
            },
            remedy,
            code: reason.map(|why| why.code),
            cluster: Some(cluster.clone()),
            rollout: rollout.map(|it| it.id.clone()),
            state: rollout.map(|it| it.state),
            target: rollout.map(|it| it.plan.target.clone()),
            change: rollout.and_then(|it| it.plan.schedule.change.clone()),
            host: rollout.and_then(|it| Some(it.current_host()?.host.clone())),
            format_version: grayfin_types::notifications::NOTIFICATION_FORMAT_VERSION,
            id,
            text,
            at_ms: self.at_ms,
        };
        enqueue(&mut self.state.notifications.pending, notification);
    }

    pub(super) fn set_failing_nodes(
        &mut self,
        cluster: &ClusterId,
        nodes: &FailingNodes,
    ) -> Response {
        if *nodes == FailingNodes::default() {
            self.state.failing_nodes.remove(cluster);
        } else {
            self.state.failing_nodes.insert(cluster.clone(), nodes.clone());
        }
        Response::Done
    }

    pub(super) fn mute_host(
        &mut self,
        control: &Control,
        host: &HostId,
        only_cluster: Option<&ClusterId>,
    ) -> Response {
        if control.reason.trim().is_empty() {
            return Response::refused(Code::BadRequest, "muting a host needs a reason");
        }

        let clusters = self.state.hosts.get(host).into_iter().flat_map(|it| &it.clusters);
        let clusters = Vec::from_iter(
            clusters
                .filter(|cluster| only_cluster.is_none_or(|selected| selected == *cluster))
                .cloned(),
        );
        if clusters.is_empty() {
            let target = only_cluster
                .map_or_else(|| host.to_string(), |cluster| format!("{cluster}/{host}"));
            return Response::refused(
                Code::NoSuchObject,
                format!("there is no host `{target}`: `grayfin hosts` lists all"),
            );
        }

        let mute = Mute {
            by: control.by.clone(),
            reason: control.reason.clone(),
            token: self.state.last_token,
        };
        for cluster in clusters {
            if let Some(rollout) = self.state.active_rollout(&cluster).map(|it| it.id.clone()) {
                self.emit_control_event(&Control { rollout, ..control.clone() });
            }
            self.state.muted_hosts.entry(cluster).or_default().insert(host.clone(), mute.clone());
        }
        Response::Done
    }

    pub(super) fn unmute_host(&mut self, cluster: &ClusterId, host: &HostId) -> Response {
        if let Some(hosts) = self.state.muted_hosts.get_mut(cluster) {
            hosts.remove(host);
        }
        self.state.muted_hosts.retain(|_, hosts| !hosts.is_empty());
        Response::Done
    }
}
