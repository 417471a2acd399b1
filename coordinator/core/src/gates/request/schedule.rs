//! The operator's choice of the first host and of the earliest time.

use grayfin_types::{Code, HostId, Remedy, reason::Reason};

use crate::{
    advice::clocks,
    gates::{Findings, GateInput, GateResult, new_version::serving},
};

pub(in crate::gates) fn first_host(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    let Some(first) = &input.schedule.first else { return Ok(findings) };
    if let Some(evidence) = first_host_blocker(input, first)? {
        let remedy = "name another host, or leave `--first` out";
        findings.block(Reason::new(Code::BadRequest, first.as_str(), evidence, remedy));
    }
    Ok(findings)
}

/// Why a host should go early. Fields compare from the top, so exited nodes are the most urgent.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct HostUrgency {
    has_exited_nodes: bool,
    has_failed: bool,
    fails_queries: bool,
}

/// Says why a host must not go first, if there is a reason.
fn first_host_blocker(input: &GateInput<'_>, first: &HostId) -> Result<Option<String>, Reason> {
    if !input.hosts.contains(first) {
        return Ok(Some("it is not among the hosts that this rollout stops".to_owned()));
    }

    let failing = serving::failing_old_nodes(input);
    let urgency = |host: &HostId| HostUrgency {
        has_exited_nodes: !input.accepted_exited_nodes(host).is_empty(),
        has_failed: input.is_failed_host(host),
        fails_queries: serving::has_any(input, host, &failing),
    };
    if let Some(other) = input.hosts.iter().find(|host| urgency(host) > urgency(first)) {
        if input.is_failed_host(other) {
            return Ok(Some(format!("{other} must go first: it has failed in an earlier rollout")));
        }
        return Ok(Some(format!(
            "{other} must go first: one of its nodes is down or fails queries"
        )));
    }

    let leader = input.leader()?;
    let is_forced = input.hosts.len() == 1 || urgency(first) != HostUrgency::default();
    let has_leader = input.topology().host_of(leader) == Some(first);
    Ok((has_leader && !is_forced).then(|| {
        format!(
            "it has the leading DolphinDB controller, {leader}: writes would pause for two \
             elections instead of one"
        )
    }))
}

/// Unlike a window, this cannot be overridden: the same operator has asked for it.
pub(in crate::gates) fn not_before(input: &GateInput<'_>) -> GateResult {
    let Some(time) = &input.schedule.not_before else { return Ok(Findings::default()) };
    let has_come = |now_ms: u64| now_ms >= time.at_ms;
    if let Some(why) = clocks::disagreement(input.state, input.view, input.cluster, has_come) {
        return Err(why);
    }
    if has_come(input.view.fleet.wall_ms) {
        return Ok(Findings::default());
    }
    let evidence = format!("no host is stopped before {}", time.text);
    let remedy = Remedy::automatic("it continues automatically then").then(
        "to begin earlier, abort it and start again \
                  without `--not-before`",
    );
    Err(Reason::new(Code::WindowClosed, input.cluster.as_str(), evidence, remedy))
}
