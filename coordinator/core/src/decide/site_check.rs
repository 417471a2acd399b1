//! The site's own check: when it is due, what it is told, and what is recorded of it (S7).
//!
//! The leading coordinator runs it, and keeps the result in its view. So a new leader needs a new
//! result.

use grayfin_types::{
    CheckName, ClusterId, HostId, RolloutId,
    events::EventBody,
    host::NodeSpec,
    plan::Plan,
    reason::{CheckDecision, CheckReport, Reason},
    rollout::RolloutState,
};
use serde::Serialize;

use crate::{
    advice::windows::is_postponed,
    apply::Applier,
    decide::RolloutDecider,
    gates::{self, Gate, GatePhase},
    state::{
        CheckMoment, CheckVerdict, Rollout, State,
        commands::{Cmd, Response},
    },
    view::SiteCheckResult,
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

/// Returns the checks that should run now. None runs while a host is down, or a rollout is halted
/// or postponed.
pub fn due(state: &State) -> Vec<CheckInput> {
    state.unfinished_rollouts().filter_map(due_for).collect()
}

/// The input for the site check in a preflight; `None` if it would not run before the first host.
pub fn for_preflight(plan: &Plan) -> Option<CheckInput> {
    let pending_hosts: Vec<&HostId> =
        plan.hosts.iter().filter(|it| !it.already_done).map(|it| &it.host).collect();
    let is_repair = plan.soak_first.is_empty()
        && pending_hosts.iter().any(|host| plan.failed_hosts.contains(host));
    let has_nothing_to_do = pending_hosts.is_empty() && plan.soak_first.is_empty();
    if !plan.site_check
        || plan.is_overridden(CheckName::SiteCheck)
        || is_repair
        || has_nothing_to_do
    {
        return None;
    }

    let (mut new_nodes, mut old_nodes) = (Vec::new(), Vec::new());
    for host in &plan.hosts {
        let is_upgraded =
            host.already_done && plan.kind().controls_nodes() && !plan.leaves_alone(&host.host);
        if is_upgraded || plan.soak_first.contains(&host.host) {
            new_nodes.extend(host.nodes.clone());
        } else if !plan.failed_hosts.contains(&host.host) {
            old_nodes.extend(host.nodes.clone());
        }
    }

    Some(CheckInput {
        cluster: plan.cluster.clone(),
        rollout: RolloutId::new("preflight").ok()?,
        phase: "before_host",
        host: None,
        target: plan.target.to_string(),
        new_nodes,
        old_nodes,
        moment: CheckMoment { finished: 0, host: None, attempt: 0 },
    })
}

/// Converts the site check's result in a preflight, or the reason why there is none, to a finding.
/// A failure is only a wait: the check may pass by the time a host is to be stopped.
pub fn preflight_finding(
    cluster: &ClusterId,
    result: Result<&SiteCheckResult, &str>,
) -> CheckReport {
    let decision = match result.ok().map(gates::new_version::site_check::describe) {
        Some((Some(code), evidence)) => CheckDecision::Wait {
            reasons: vec![Reason::new(
                code,
                cluster.as_str(),
                evidence,
                "find the cause now: no host is stopped until the check passes",
            )],
        },
        Some((None, _)) | None => CheckDecision::Pass,
    };

    let note = result.err().map(str::to_owned);
    CheckReport {
        gate: CheckName::SiteCheck,
        rule: Gate::SiteCheck.rule().to_owned(),
        decision,
        overridden: None,
        note,
        skipped: result.is_err(),
    }
}

/// The input for the rollout's site check, if that check should run now.
fn due_for(rollout: &Rollout) -> Option<CheckInput> {
    let moment =
        rollout.check_moment().filter(|_| !rollout.plan.is_overridden(CheckName::SiteCheck))?;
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
    let healthy_hosts =
        rollout.plan.hosts.iter().filter(|it| !rollout.plan.failed_hosts.contains(&it.host));
    let nodes = healthy_hosts.flat_map(|host| &host.nodes);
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
        old_nodes: nodes.filter(|node| !new_nodes.contains(node)).cloned().collect(),
        new_nodes,
        moment,
    })
}

impl RolloutDecider<'_> {
    /// Records the first result of each moment, and each change of the verdict.
    pub(crate) fn record_site_check(&mut self) {
        let input = self.gate_input(GatePhase::Grant, None);
        let Some(result) = gates::new_version::site_check::current_result(&input) else { return };
        let result = (result.moment.clone(), result.verdict);
        if self.rollout.site_check.as_ref() != Some(&result) {
            let rollout = self.rollout.id.clone();
            let findings = gates::evaluate_gates([Gate::SiteCheck], &input);
            self.commands.push(Cmd::SiteChecked { rollout, result, findings });
        }
    }
}

impl Applier<'_> {
    pub(crate) fn apply_site_check(
        &mut self,
        id: &RolloutId,
        result: &(CheckMoment, CheckVerdict),
        findings: &[CheckReport],
    ) -> Response {
        let rollout = self.state.rollouts.get_mut(id).filter(|it| !it.state.is_final());
        let Some(rollout) = rollout.filter(|it| it.site_check.as_ref() != Some(result)) else {
            return Response::ignored("the rollout has ended, or that result is recorded");
        };
        rollout.site_check = Some(result.clone());
        let (moment, _) = result;
        let host = moment.host.clone();
        let findings = findings.to_vec();
        self.emit(id, "coordinator", EventBody::Gates { host, findings });
        Response::Done
    }
}
