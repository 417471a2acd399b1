//! Applies the rules of [`grayfin_types::assessment`] to a cluster's facts.

use std::collections::BTreeSet;

use grayfin_types::{
    Code, DdbVersion, HostId,
    assessment::{
        notes::{self, AssessedRisk, HostsByVersion, path_verdict},
        settings::ClusterNodeSettings,
    },
    host::HostFacts,
    known_problems::{
        Condition, Evidence, MEMORY, ReleaseNote, Risk, SettingPredicate, Severity, VersionVerdict,
        includes_change, must_be_removed,
    },
    plan::PlanRequest,
    proofs::{self, Compatibility, EvidenceKind},
    reason::{Observed, Reason},
    text::Attribution,
};

use crate::gates::{GateInput, host_version};

/// Judges whether a release note affects the next start of these hosts' nodes. Even a change that
/// their version already includes can prevent the start, if a setting was edited since.
fn start_verdict(
    input: &GateInput<'_>,
    entry: &ReleaseNote,
    from: &DdbVersion,
    hosts: &[HostId],
) -> VersionVerdict {
    let to = if input.kind.is_restart() { from } else { input.target };
    let is_pending = |key: &str| {
        hosts
            .iter()
            .flat_map(|host| input.pending_settings(host))
            .any(|it| it.key.eq_ignore_ascii_case(key))
    };
    let has_changed = |condition: &Condition| {
        condition.names().any(is_pending)
            || (condition.is == SettingPredicate::AboveHalfOfMemory && is_pending(MEMORY))
    };

    // A note about an unset key concerns its default, which only an upgrade across it changes.
    let is_refusal = entry.severity == Severity::Blocks
        && entry.when.iter().all(|it| it.is != SettingPredicate::Unset);
    if is_refusal && includes_change(&entry.change, to) && entry.when.iter().any(has_changed) {
        return VersionVerdict::Affected;
    }
    path_verdict(entry, from, to)
}

/// Adds the operator's acceptance of the risk as evidence, if the vendor provides none.
pub(crate) fn with_accepted_risk(
    compatibility: Compatibility,
    request: &PlanRequest,
) -> Compatibility {
    let acceptance = request.accept_compat_risk.as_ref().map(|reason| proofs::Evidence {
        kind: EvidenceKind::Operator,
        source: format!("{}: {reason}", request.by),
        first: false,
        operator: Some(Attribution { by: request.by.clone(), reason: reason.clone() }),
    });
    Compatibility { evidence: compatibility.evidence.or(acceptance), ..compatibility }
}

/// Returns what keeps a node from starting with the target, or may do so and cannot be determined.
pub(crate) fn blockers(input: &GateInput<'_>) -> Vec<Reason> {
    let (versions, _) = hosts_by_version(input);
    let blocking =
        assess_release_notes(input, &versions).into_iter().filter(|assessed| assessed.blocks);

    blocking
        .map(|AssessedRisk { risk, .. }| {
            let is_unknown = risk.severity == Severity::Unknown;
            let code = if is_unknown { Code::FactUnknown } else { Code::StartBlocked };
            let hosts: BTreeSet<&HostId> =
                risk.evidence.iter().filter_map(|evidence| evidence.host.as_ref()).collect();
            let subject = join_truncated(hosts.iter().map(|host| host.as_str()), ", ");
            let values =
                join_truncated(risk.evidence.iter().map(|evidence| evidence.value.as_str()), "; ");
            Reason::new(
                code,
                subject,
                format!("{}: {} ({values})", risk.what, risk.effect),
                risk.remedy,
            )
        })
        .collect()
}

/// Joins the first few distinct texts, and counts the rest.
fn join_truncated<'a>(texts: impl Iterator<Item = &'a str>, separator: &str) -> String {
    const SHOWN_MAX: usize = 3;
    let distinct: BTreeSet<&str> = texts.collect();
    let first: Vec<&str> = distinct.iter().copied().take(SHOWN_MAX).collect();
    let omitted = distinct.len().saturating_sub(SHOWN_MAX);
    let suffix =
        if omitted == 0 { String::new() } else { format!("{separator}and {omitted} more") };
    format!("{}{suffix}", first.join(separator))
}

/// Returns the versions that the input's hosts run, and a risk for each that is not known.
pub(crate) fn hosts_by_version(input: &GateInput<'_>) -> (HostsByVersion, Vec<Risk>) {
    let mut versions = HostsByVersion::new();
    let mut unknown = Vec::new();
    for host in input.hosts {
        match input.host_facts(host).and_then(|facts| host_version(input.state, host, facts)) {
            Ok(newest) => {
                let mut host_versions =
                    input.host_facts(host).map(HostFacts::running_versions).unwrap_or_default();
                host_versions.insert(&newest);
                if host_versions.len() > 1 {
                    host_versions.remove(input.target);
                }
                for version in host_versions {
                    versions.entry(version.clone()).or_default().push(host.clone());
                }
            }
            Err(why) => unknown.push(Evidence {
                host: Some(host.clone()),
                subject: "version".to_owned(),
                value: why.evidence,
            }),
        }
    }

    let risk = Risk::new(
        "version-unknown",
        Severity::Unknown,
        "not every host's version is known",
        "what is known about its path cannot be told",
        "start its host agent and nodes, then assess again",
    );
    (versions, risk.with_evidence(unknown).into_iter().collect())
}

/// Matches every release note against the cluster's versions and settings.
pub(crate) fn assess_release_notes(
    input: &GateInput<'_>,
    versions: &HostsByVersion,
) -> Vec<AssessedRisk> {
    notes::assess(&read_settings(input), versions, input.target, |entry, from, hosts| {
        start_verdict(input, entry, from, hosts)
    })
}

fn read_settings<'a>(input: &GateInput<'a>) -> ClusterNodeSettings<'a> {
    let mut settings = ClusterNodeSettings::default();
    if let Some(live) = input.cluster_facts().ok().and_then(|facts| facts.settings.known()) {
        settings.add_live(live);
    }

    for host in input.state.hosts_of(input.cluster).map(|it| &it.host) {
        let facts = match input.host_facts(host) {
            Ok(facts) => facts,
            Err(why) => {
                settings.add_unreported(host, &why.evidence);
                continue;
            }
        };

        for pending in input.pending_settings(host) {
            // An empty value counts as unset.
            let removed = must_be_removed(&pending.key).then_some("");
            if let Some(value) = pending.next.as_deref().or(removed) {
                settings.add_pending(&pending.node, &pending.key, value, &pending.source_file);
            }
        }
        match &facts.settings {
            Observed::Known(values) => {
                settings.add_nodes(Some(host), facts.nodes.iter().map(|it| &it.spec), values);
            }
            Observed::Unknown(why) => settings.add_unreported(host, why),
        }
    }
    settings
}
