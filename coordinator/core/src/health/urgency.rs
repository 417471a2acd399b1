//! The one rule for who is woken. Screens, notifications and metrics call a cluster urgent while it
//! may not serve, or has a concern. An alarm is the same, once it has lasted.

use grayfin_types::{
    Code, HostId, Remedy, reason::Reason, text::format_count, ways_out::halt_remedy,
};

use crate::{
    advice::{
        data_loss,
        failures::{acknowledge_target, mixed_versions},
    },
    health::{
        Concern,
        clients::{ClientFault, ProbeState, ServingNode},
        losses::LossReview,
    },
    state::Rollout,
    view::{View, live_canary_status},
};

impl<'a> LossReview<'a> {
    /// What somebody must get up for, apart from an outage. Nodes that are down count only
    /// `with_losses`: before its duty, Grayfin does not know which are meant to be.
    pub(crate) fn concerns(&self, with_losses: bool) -> Vec<Concern<'a>> {
        let mut concerns = if with_losses { self.unexpected_losses() } else { Vec::new() };
        for (row, fault) in self.health.clients.urgent_faults() {
            // A node that hangs is also missing. What its clients suffer says more.
            concerns.retain(|it| !it.reason.is_about(row.alias()));
            let evidence = row.describe(fault);
            let remedy = self.client_remedy(row, fault);
            let reason = Reason::new(Code::ClientsAffected, row.alias().as_str(), evidence, remedy);
            concerns.push(Concern {
                host: row.node.host,
                node: Some(row.alias()),
                reason,
                is_critical: false,
            });
        }

        let workload_failure = self.lost_rows().or_else(|| self.health.workload_failure.clone());
        concerns.extend(workload_failure.map(|evidence| {
            let remedy = format!(
                "`grayfin rollout status` says what to do; `grayfin help {}`",
                Code::WorkloadFails
            );
            let reason = Reason::new(Code::WorkloadFails, "workload", evidence, remedy);
            Concern { host: None, node: None, reason, is_critical: false }
        }));
        concerns
    }

    /// Whether a screen or a notification is urgent now. An open alarm keeps it so.
    pub(crate) fn is_urgent(&self, with_losses: bool) -> bool {
        (self.health.level.may_not_serve() && self.health.planned_write_pause().is_none())
            || !self.concerns(with_losses).is_empty()
            || !self.state.alarm_reasons(self.cluster).is_empty()
    }

    fn lost_rows(&self) -> Option<String> {
        let latest = self.state.latest_rollout(self.cluster)?;
        describe_lost_rows(self.view, latest)
            .filter(|_| !latest.state.is_final() || latest.has_open_loss())
    }

    fn client_remedy(&self, row: &ServingNode<'_>, fault: ClientFault) -> Remedy {
        let machine = row.node.machine();
        let is_untested = row.writes == Some(ProbeState::FailedEarlier)
            && self.state.active_rollout(self.cluster).is_none();
        match (fault, row.node.host) {
            (ClientFault::Hang { pid }, _) => {
                format!("if its log shows no progress, end it: `kill -9 {pid}` on {machine}").into()
            }
            (ClientFault::Writes, Some(host)) if is_untested => self.retest_remedy(host),
            (ClientFault::Queries | ClientFault::Writes | ClientFault::Slow, _) => {
                "see its log, and point its clients at other nodes".into()
            }
        }
    }

    /// Without a rollout, no test row can show that a node accepts writes again.
    fn retest_remedy(&self, host: &HostId) -> Remedy {
        let Self { state, view, cluster, .. } = *self;
        if state.has_failed_hosts(cluster) || mixed_versions(state, view, cluster).is_some() {
            return halt_remedy(cluster);
        }
        let target = acknowledge_target(state, cluster, host);
        format!(
            "see its log; `grayfin rollout restart {cluster} --host {host}` tests its writes again. \
             Only if you know that they work: `grayfin host mute {target} --reason REASON`"
        ).into()
    }
}

/// Acknowledged test rows that are missing (S11).
pub(crate) fn describe_lost_rows(view: &View, rollout: &Rollout) -> Option<String> {
    let lost = live_canary_status(rollout, Some(view)).lost;
    if lost > 0 {
        return Some(format!(
            "Test rows that were acknowledged are missing: {}.",
            format_count(lost)
        ));
    }
    let why = data_loss::vanished_table(rollout)?;
    Some(format!("The database may be unavailable: {}: {}.", why.subject, why.evidence))
}
