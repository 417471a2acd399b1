//! What a night without an operator would lack. These findings block nothing.

use grayfin_types::{
    CheckName,
    host::HostFacts,
    ids::NodeRole,
    reason::{CheckDecision, CheckReport},
    text::join_names,
};

use crate::gates::GateInput;

/// Builds a finding that passes, with a note.
pub fn note_finding(gate: CheckName, note: String) -> CheckReport {
    let rule = "S9".to_owned();
    CheckReport {
        gate,
        rule,
        decision: CheckDecision::Pass,
        overridden: None,
        note: Some(note),
        skipped: false,
    }
}

pub(super) fn findings(input: &GateInput<'_>) -> Vec<CheckReport> {
    if !input.kind.controls_nodes() {
        return Vec::new();
    }

    let hosts = input.state.hosts_of(input.cluster);
    let facts = Vec::from_iter(hosts.filter_map(|it| input.host_facts(&it.host).ok()));
    let notes = [
        (CheckName::Coordinator, sole_coordinator_note(input, &facts)),
        (CheckName::Hooks, missing_hooks_note(&facts)),
    ];
    notes.into_iter().filter_map(|(name, note)| Some(note_finding(name, note?))).collect()
}

fn sole_coordinator_note(input: &GateInput<'_>, hosts: &[&HostFacts]) -> Option<String> {
    let coordinator = &input.view.coordinator;
    let boot_id = coordinator.boot_id.as_ref().filter(|_| !coordinator.has_peers)?;
    let host = &hosts.iter().find(|it| it.boot_id == *boot_id)?.host;
    Some(format!(
        "the only coordinator runs on {host}: if that machine dies, nobody is notified. `grayfin \
         help coordinators.md` says how to add two more"
    ))
}

/// A host that was installed again has a new `agent.toml`, without the site's hooks.
fn missing_hooks_note(hosts: &[&HostFacts]) -> Option<String> {
    // `withdraw` needs `admit`, so a host has neither, `admit`, or both.
    let hook_level = |facts: &HostFacts| facts.traffic.as_ref().map(|it| it.has_withdraw_hook);
    let has_data_node =
        |facts: &&&HostFacts| facts.nodes.iter().any(|it| it.spec.role == NodeRole::DataNode);
    let data_hosts = || hosts.iter().filter(has_data_node);

    let model = data_hosts().max_by_key(|it| hook_level(it))?;
    let lacking = data_hosts().filter(|it| hook_level(it) < hook_level(model));
    let lacking = join_names(lacking.map(|it| &it.host));
    (!lacking.is_empty()).then(|| {
        format!(
            "load balancer hooks that {model} has are missing on `{lacking}`, so clients may be \
             sent to a host that is down. Copy `[installation.hooks]` of agent.toml with its \
             scripts, then type `sudo systemctl restart grayfin-agent` there",
            model = model.host
        )
    })
}
