//! Stores alarms and muted hosts, and notifies the site of each change that matters.

use grayfin_types::{
    ClusterId, Code, HostId,
    notifications::{Notification, NotificationKind},
    reason::Reason,
};

use crate::{
    advice::{
        alarms::{describe_change, describe_muted_end, describe_steps},
        refusals,
    },
    apply::{Applier, notifications::enqueue},
    state::{
        alarms::{Alarm, FailingNodes, Mute},
        commands::{Control, Response},
    },
};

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
            return Response::refused(Code::NoSuchObject, refusals::no_such_host(target));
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
