//! Facts that a responding node does not report, and whether an operator has vouched for them (S9).

use grayfin_types::{
    HostId,
    host::{NodeFacts, ProcessState},
    reason::Reason,
    rule::check_rule,
    vouch::VouchedFact,
};

use crate::gates::GateInput;

impl GateInput<'_> {
    /// Whether every node of a host runs and responds. An unresponsive node is known to be bad, and
    /// cannot be vouched for.
    fn are_all_responsive(&self, host: &HostId) -> bool {
        let (Ok(facts), Ok(alive)) = (self.host_facts(host), self.live_nodes()) else {
            return false;
        };
        let is_responsive = |node: &NodeFacts| {
            matches!(node.process, ProcessState::Running(_)) && alive.contains(&node.spec.alias)
        };
        check_rule("vouch-needs-answer", facts.nodes.iter().all(is_responsive))
    }

    /// What a host's nodes returned instead of a fact; `None` if the fact is known, or if a node
    /// does not respond.
    pub(crate) fn unreadable_response(&self, host: &HostId, fact: VouchedFact) -> Option<String> {
        let facts = self.host_facts(host).ok()?;
        let first_node_response = |why_unknown: fn(&NodeFacts) -> Option<&str>| {
            facts
                .nodes
                .iter()
                .find_map(|node| Some(format!("{}: {}", node.spec.alias, why_unknown(node)?)))
        };
        let response = match fact {
            VouchedFact::Memory => facts.memory.why_unknown().map(str::to_owned),
            VouchedFact::Version => first_node_response(|node| node.version.why_unknown()),
            VouchedFact::Readiness => first_node_response(|node| node.ready.why_unknown()),
        };
        response.filter(|_| self.are_all_responsive(host))
    }

    /// Whether an operator's vouch stands in for an unknown fact of a host.
    pub(crate) fn is_vouched(&self, host: &HostId, fact: VouchedFact) -> bool {
        let run = self.rollout.and_then(|rollout| rollout.host(host));
        run.is_some_and(|run| run.vouches.iter().any(|it| it.fact == fact))
            && self.are_all_responsive(host)
    }

    /// Replaces the remedy of an unknown fact's reason with the command to vouch for it, where that
    /// would be accepted.
    pub(super) fn offer_vouch(&self, host: &HostId, fact: VouchedFact, unknown: Reason) -> Reason {
        if !self.are_all_responsive(host) {
            return unknown;
        }
        let remedy = match self.rollout {
            Some(rollout) if rollout.host(host).is_some() => fact.remedy(&rollout.id, host),
            None if fact == VouchedFact::Memory => format!(
                "if this stays, run `{}` on the nodes of {host} yourself; if all is well, add \
                 `--override memory-loss=REASON`",
                fact.check_script()
            ),
            Some(_) | None => return unknown,
        };
        Reason { remedy: remedy.into(), ..unknown }
    }
}
