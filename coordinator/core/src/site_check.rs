//! The site's own check: when it is due, what it is told, and what is recorded of it (S7).
//!
//! The leading coordinator runs it, and keeps the result in its view. So a new leader needs a new result.

use grayfin_types::{
    ClusterId, HostId, RolloutId, events::EventBody, host::NodeSpec, plan::SITE_CHECK,
    reason::Finding, rollout::RolloutState,
};
use serde::Serialize;

use crate::{
    apply::Applier,
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{
        CheckMoment, CheckVerdict, Rollout, State,
        commands::{Cmd, Response},
    },
    windows::is_postponed,
};

/// What the check reads from its standard input.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckInput {
    pub cluster: ClusterId,
    pub rollout: RolloutId,
    /// `before_host` or `after_host`.
    pub phase: &'static str,
    /// The host that has just come up; `None` before a host.
    pub host: Option<HostId>,
    pub target: String,
    /// The nodes that are upgraded, or restarted.
    pub new_nodes: Vec<NodeSpec>,
    /// The others, without those of failed hosts.
    pub old_nodes: Vec<NodeSpec>,
    #[serde(skip)]
    pub moment: CheckMoment,
}

/// Returns the checks that should run now. None runs while a host is down, or a rollout is halted or postponed.
pub fn due(state: &State) -> Vec<CheckInput> {
    state.unfinished_rollouts().filter_map(due_for).collect()
}

fn due_for(rollout: &Rollout) -> Option<CheckInput> {
    let moment = rollout.check_moment().filter(|_| !rollout.plan.is_overridden(SITE_CHECK))?;
    let is_soaking = moment.host.is_some();
    let is_due = if rollout.state == RolloutState::Paused {
        rollout.upgraded_hosts().next().is_some()
    } else {
        rollout.state == RolloutState::Running && (is_soaking || !is_postponed(&rollout.waiting))
    };
    if !is_due {
        return None;
    }
    let new_nodes: Vec<NodeSpec> = rollout.upgraded_nodes().cloned().collect();
    let healthy =
        rollout.plan.hosts.iter().filter(|it| !rollout.plan.failed_hosts.contains(&it.host));
    let all = healthy.flat_map(|host| &host.nodes);
    Some(CheckInput {
        cluster: rollout.cluster.clone(),
        rollout: rollout.id.clone(),
        phase: if is_soaking { "after_host" } else { "before_host" },
        host: moment.host.clone(),
        target: moment
            .host
            .as_ref()
            .map_or(&rollout.plan.target, |host| rollout.plan.target_of(host))
            .to_string(),
        old_nodes: all.filter(|node| !new_nodes.contains(node)).cloned().collect(),
        new_nodes,
        moment,
    })
}

impl RolloutDecider<'_> {
    /// Records the first result of each moment, and each change of the verdict.
    pub(crate) fn record_site_check(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        let Some(result) = gates::site_check::current_result(&input) else { return };
        let result = (result.moment.clone(), result.verdict);
        if self.rollout.site_check.as_ref() != Some(&result) {
            let (rollout, findings) =
                (self.rollout.id.clone(), gates::evaluate_gates([Gate::SiteCheck], &input));
            self.commands.push(Cmd::SiteChecked { rollout, result, findings });
        }
    }
}

impl Applier<'_> {
    pub(crate) fn apply_site_check(
        &mut self,
        id: &RolloutId,
        result: &(CheckMoment, CheckVerdict),
        findings: &[Finding],
    ) -> Response {
        let rollout = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final());
        let Some(rollout) = rollout.filter(|it| it.site_check.as_ref() != Some(result)) else {
            return Response::ignored("the rollout has ended, or that result is recorded");
        };
        rollout.site_check = Some(result.clone());
        let (host, findings) = (result.0.host.clone(), findings.to_vec());
        self.emit(id, "coordinator", EventBody::Gates { host, findings });
        Response::Done
    }
}
