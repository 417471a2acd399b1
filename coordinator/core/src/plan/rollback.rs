//! What a plan says of a rollback, and the precautions that one takes (S12).

use std::collections::BTreeSet;

use grayfin_types::{
    assessment::compatibility::is_same_release,
    plan::{PauseAfter, Plan, UpgradeMode},
    rollback::RISK,
};

use crate::{
    gates::{
        GateInput, package_of,
        software::{added_packages, plugins, rollback::newer_hosts_note},
    },
    state::UpgradeRecord,
};

/// Makes a plan more cautious if it is a rollback, or follows one that has passed no soak.
pub(super) fn add_precautions(input: &GateInput<'_>, plan: &mut Plan) {
    if plan.kind().is_rollback() {
        // The vendor's script is made for upgrades.
        plan.mode = UpgradeMode::Native;
        if input.hosts.len() > 1 && plan.pause_after == PauseAfter::Never {
            plan.pause_after = PauseAfter::First;
        }
    }

    // Until the older version has passed a soak, its new backups must not displace the one from
    // before the upgrade.
    let follows_failed_rollback = plan
        .failed_hosts
        .iter()
        .any(|host| input.state.rolled_back_from(input.cluster, host).is_some());
    if plan.kind().is_rollback()
        || follows_failed_rollback
        || input.state.unsoaked_rollbacks(input.cluster).next().is_some()
    {
        plan.policy.backups_kept = u32::MAX;
    }
}

/// The notes of a rollback's own plan.
pub(super) fn warnings(input: &GateInput<'_>) -> Vec<String> {
    if !input.kind.is_rollback() {
        return Vec::new();
    }
    let pause = (input.hosts.len() > 1)
        .then(|| "it pauses after the first host: check your data before you resume".to_owned());
    let record = input.state.upgrade_record(input.cluster);
    let newer = record.and_then(|it| newer_hosts_note(input, &it));
    [RISK.to_owned()].into_iter().chain(newer).chain(pause).chain(replaced_plugins(input)).collect()
}

fn replaced_plugins(input: &GateInput<'_>) -> Option<String> {
    let archives = plugins::archives(input);
    let mut names = BTreeSet::new();
    for facts in input.hosts.iter().filter_map(|host| input.host_facts(host).ok()) {
        let bundled = package_of(facts, input.target).map_or(&[][..], |it| &it.plugins);
        let installed = facts.plugins.known().into_iter().flatten().map(|(name, _)| name.as_str());
        names.extend(installed.filter(|name| bundled.iter().any(|(it, _)| it == name)));
    }
    names.retain(|name| !archives.iter().any(|(it, _)| it.plugin.eq_ignore_ascii_case(name)));
    let names = Vec::from_iter(names).join(", ");
    (!names.is_empty()).then(|| format!("the older package replaces these plugins: `{names}`"))
}

/// Says in the plan of an upgrade whether Grayfin would attempt its rollback.
pub(super) fn outlook(input: &GateInput<'_>, plan: &Plan) -> Vec<String> {
    if !plan.kind().is_upgrade() || plan.is_repair() || input.hosts.is_empty() {
        return Vec::new();
    }

    let target = &plan.target;
    let earlier = input.state.upgrade_record(input.cluster);
    let Some(UpgradeRecord { previous, .. }) = UpgradeRecord::after(input.state, earlier, plan)
    else {
        return vec![
            "Grayfin would not attempt a rollback: it knows no good previous version".to_owned(),
        ];
    };
    if !is_same_release(&previous, target) {
        return vec![format!(
            "no rollback to {previous} once {target} has started: only patches can be rolled back"
        )];
    }

    let mut notes = vec![format!(
        "on your command, Grayfin would attempt a rollback to {previous}. That may fail, and more \
         than one host needs the vendor's confirmation"
    )];
    let hosts = || plan.hosts.iter().filter_map(|it| input.host_facts(&it.host).ok());
    if added_packages(input.state, &previous).next().is_none()
        && hosts().any(|facts| package_of(facts, &previous).is_none())
    {
        notes.push(format!(
            "a rollback needs the package of {previous}, so add it now: `grayfin package add FILE`"
        ));
    }
    notes
}
