//! The risk assessment of an upgrade path: what release notes say, and what follows from rules.

use std::collections::BTreeMap;

use grayfin_types::{
    Code, DdbVersion, HostId,
    assessment::{
        compatibility::is_major_change,
        notes::{HostsByVersion, last_read, running_version_evidence},
        risks,
    },
    known_problems::{Assessment, Evidence, Risk, Severity},
    reason::Observed,
};

use crate::gates::{
    Gate, GateInput, mismatched_plugins, package_of,
    software::{
        known_problems::{assess_release_notes, hosts_by_version},
        proofs::{self, PathEvidence},
    },
};

/// Lists the risks of the lowest compatibility level. Below level 4 the vendor does not promise
/// that old and new nodes work together. Below level 5, going back needs an outage.
fn compatibility_risks(input: &GateInput<'_>, versions: &HostsByVersion) -> Vec<Risk> {
    let mut unproven = Vec::new();
    let mut way_back = Vec::new();
    let mut other_clusters = BTreeMap::new();
    let mut is_proven = false;
    let mut levels = Vec::new();
    for (from, hosts) in versions.iter().filter(|(it, _)| it.release() < input.target.release()) {
        let PathEvidence { compatibility, ask: proven_on, lacking } =
            proofs::path_evidence(input, from);
        levels.push(compatibility.level);
        if compatibility.evidence.is_none() && !is_major_change(from, input.target) {
            unproven.extend(running_version_evidence(from, hosts));
            other_clusters.extend(lacking);
            other_clusters.extend(proven_on.map(|cluster| (cluster, "it works there".to_owned())));
            is_proven |= proven_on.is_some();
        } else {
            way_back.extend(running_version_evidence(from, hosts));
        }
    }

    let Some(level) = levels.into_iter().min() else { return Vec::new() };
    if !unproven.is_empty() {
        unproven.extend(other_clusters.into_iter().map(|(cluster, value)| Evidence {
            host: None,
            subject: cluster.to_string(),
            value,
        }));
    }

    let unproven =
        risks::no_rolling_promised(level, is_proven).and_then(|it| it.with_evidence(unproven));
    let way_back = risks::way_back_needs_outage(level).and_then(|it| it.with_evidence(way_back));
    unproven.into_iter().chain(way_back).collect()
}

fn version_evidence(
    versions: &HostsByVersion,
    is_affected: impl Fn(&DdbVersion) -> bool,
) -> Vec<Evidence> {
    let versions = versions.iter().filter(|(from, _)| is_affected(from));
    versions.flat_map(|(from, hosts)| running_version_evidence(from, hosts)).collect()
}

/// Risks that the software checks already find: an older target, another build variant, the
/// licence.
fn gate_risks(input: &GateInput<'_>) -> Vec<Risk> {
    let mut risks: Vec<Risk> = Vec::new();
    for gate in [Gate::Downgrade, Gate::Variant, Gate::Licence] {
        for why in gate.evaluate(input).reasons() {
            let is_unknown = why.code == Code::FactUnknown;
            // A missing host agent or an unknown version is reported once, not per check.
            let is_reported_elsewhere = matches!(why.code, Code::AgentMissing | Code::FactStale);
            if is_reported_elsewhere || (is_unknown && gate != Gate::Licence) {
                continue;
            }

            let evidence =
                Evidence { host: None, subject: why.subject.clone(), value: why.evidence.clone() };
            let is_same = |risk: &&mut Risk| risk.id == gate.name() && why.remedy == risk.remedy;
            if let Some(risk) = risks.iter_mut().find(is_same) {
                risk.evidence.push(evidence);
                continue;
            }

            let severity = if is_unknown { Severity::Unknown } else { Severity::Blocks };
            let risk = Risk::new(
                gate.name(),
                severity,
                why.code.title(),
                "no rollout starts",
                &why.remedy,
            );
            risks.extend(risk.with_evidence(vec![evidence]));
        }
    }
    risks
}

/// Some codes mean less in a note than in a refusal.
fn risk_title(code: Code) -> &'static str {
    if code == Code::UpgradeFailed {
        "the upgrade skips files that no node is known to need"
    } else if code == Code::RootScript {
        "a node that runs as root loses a part of its PATH"
    } else if code == Code::ConfigUnreadable {
        "a configuration key has an unusual letter case"
    } else {
        code.title()
    }
}

/// The effect and the remedy for a note's code.
fn effect_and_remedy(code: Code) -> (&'static str, &'static str) {
    if code == Code::MountForgotten {
        (
            "a host that restarts while it is upgraded stays down until somebody mounts the volume",
            "add the volume to `/etc/fstab` on that host",
        )
    } else if code == Code::StartAtRisk {
        (
            "a host may be down for longer than it needs, or until somebody acts",
            "do what is written beside it before the host's turn; no node has to be restarted for \
             that",
        )
    } else if code == Code::RootScript {
        (
            "the node starts again without these directories, and its jobs may miss a program",
            "give them to root alone, or add them to `path` in agent.toml",
        )
    } else if code == Code::UpgradeFailed {
        (
            "these files stay as they are, and may not fit the new version",
            "do what is written beside it, or replace them yourself afterwards",
        )
    } else if code == Code::ConfigUnreadable {
        (
            "if DolphinDB ignores the key, Grayfin checks a setting that is not in effect",
            "spell the key as the vendor's manual does, or remove the line",
        )
    } else if code == Code::BackupsExposed {
        (
            "whoever can replace a backup chooses what somebody restores from it by hand",
            "`sudo grayfin-agent backup move` on that host lets backups go to a directory that \
             only root can change",
        )
    } else if code == Code::CertificateEnds {
        (
            "from then on its host agent is refused, and no host of the cluster can be upgraded",
            "`grayfin pki issue` makes a new one; with `issuer_dir` in `coordinator.toml` it is \
             renewed automatically",
        )
    } else {
        (
            "they come into force when the host is upgraded; until then a node of the old version \
             may have to start with them too",
            "undo what only the new version knows until every host is upgraded",
        )
    }
}

/// Risks that host agents noted for the next start of the nodes. None of them blocks a rollout.
fn restart_risks(input: &GateInput<'_>) -> Vec<Risk> {
    let mut risks: Vec<Risk> = Vec::new();
    for host in input.hosts {
        let Ok(facts) = input.host_facts(host) else { continue };
        // The plan lists the dependent units: they are the same for every version.
        let notes = facts.notes.iter().filter(|note| note.code != Code::UnitsStopToo);
        for note in notes.filter(|it| it.code != Code::UpgradeFailed || !input.kind.is_restart()) {
            let subject = note.subject.clone();
            let value = note.detail.clone();
            let evidence = Evidence { host: Some(host.clone()), subject, value };
            let id = note.code.as_str();
            if let Some(risk) = risks.iter_mut().find(|risk| risk.id == id) {
                risk.evidence.push(evidence);
                continue;
            }

            let (effect, remedy) = effect_and_remedy(note.code);
            let risk = Risk::new(id, Severity::Risk, risk_title(note.code), effect, remedy);
            risks.extend(risk.with_evidence(vec![evidence]));
        }
    }
    risks
}

/// Lists the risks of plugins that are unknown or do not match the target version.
/// Plugins run inside the server, so they must be built for its release.
fn plugin_risks(input: &GateInput<'_>) -> Vec<Risk> {
    let mut mismatched = Vec::new();
    let mut undecided = Vec::new();
    let mut unknown = Vec::new();
    for host in input.hosts {
        let Ok(facts) = input.host_facts(host) else { continue };
        if let Observed::Unknown(why) = &facts.plugins {
            unknown.push(plugin_evidence(host, "plugins", why));
            continue;
        }
        let package = package_of(facts, input.target);
        let is_inspected = package.is_some_and(|package| package.unpacked_bytes.known().is_some());
        for (name, version) in mismatched_plugins(input, host, facts) {
            let list = if is_inspected { &mut mismatched } else { &mut undecided };
            list.push(plugin_evidence(host, name, version));
        }
    }

    describe_plugin_risks(input, mismatched, undecided, unknown)
}

/// Builds one risk for each kind of evidence. `undecided` are mismatched plugins that the package
/// may still bring, because it has not been inspected.
fn describe_plugin_risks(
    input: &GateInput<'_>,
    mismatched: Vec<Evidence>,
    undecided: Vec<Evidence>,
    unknown: Vec<Evidence>,
) -> Vec<Risk> {
    let release = input.target.without_patch();
    let add_archives = format!(
        "`grayfin package add` the archives of these plugins for {release}; or remove them"
    );
    let add_package = format!(
        "`grayfin package add` the vendor's package of {} and assess again: it says whether it \
         brings the plugins for {release}",
        input.target
    );

    [
        risks::plugins(
            "plugins-differ",
            Severity::Blocks,
            "plugins do not match the new version, and the package does not bring them",
            &add_archives,
        )
        .with_evidence(mismatched),
        risks::plugins_to_replace(&add_package).with_evidence(undecided),
        risks::plugins(
            "plugins-unknown",
            Severity::Unknown,
            "not every host's plugins are known",
            "fix what the evidence names, then assess again",
        )
        .with_evidence(unknown),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn plugin_evidence(host: &HostId, name: &str, value: &str) -> Evidence {
    Evidence { host: Some(host.clone()), subject: name.to_owned(), value: value.to_owned() }
}

/// Assesses the upgrade path from the versions that the input's hosts run to its target.
pub fn assess(input: &GateInput<'_>) -> Assessment {
    let (versions, unknown) = hosts_by_version(input);
    let from: Vec<DdbVersion> = versions.keys().cloned().collect();
    let compatibility = proofs::worst_compatibility(input);
    let to = input.target;
    let other_line = version_evidence(&versions, |from| is_major_change(from, to));
    let older = version_evidence(&versions, |from| from.release() <= to.release() && from != to);

    let mut risks: Vec<Risk> =
        assess_release_notes(input, &versions).into_iter().map(|assessed| assessed.risk).collect();
    risks.extend(unknown);
    risks.extend(risks::major_line(to).with_evidence(other_line));
    risks.extend(compatibility_risks(input, &versions));
    risks.extend(risks::unread_notes(to).and_then(|it| it.with_evidence(older)));
    risks.extend(plugin_risks(input));
    risks.extend(gate_risks(input));
    risks.extend(restart_risks(input));
    // A stable sort retains the file's order within a severity.
    risks.sort_by_key(|risk| risk.severity);

    let complete = risks.iter().all(|risk| risk.severity != Severity::Unknown);
    Assessment {
        cluster: input.cluster.clone(),
        from,
        to: input.target.clone(),
        compatibility,
        risks,
        complete,
        last_read: last_read(to),
    }
}
