//! The risk assessment of an upgrade path: what release notes say, and what follows from rules.

use std::collections::BTreeMap;

use grayfin_types::{
    Code, DdbVersion, HostId,
    known_problems::{Assessment, Evidence, Risk, Severity},
    reason::Observed,
};

use crate::gates::{
    Gate, GateInput, mismatched_plugins, package_of,
    software::{
        known_problems::{
            self, WHOLE_CLUSTER, assess_release_notes, hosts_by_version, is_major_change,
            running_version_evidence,
        },
        proofs::{self, PathEvidence},
    },
};

type HostsByVersion = BTreeMap<DdbVersion, Vec<HostId>>;

/// Servers of different major lines refuse each other's connections.
fn major_line_risk(versions: &HostsByVersion, to: &DdbVersion) -> Option<Risk> {
    let evidence = version_evidence(versions, |from| is_major_change(from, to));
    (!evidence.is_empty()).then(|| Risk {
        id: "other-major-line".to_owned(),
        severity: Severity::Blocks,
        what: "servers of these versions do not talk to each other".to_owned(),
        effect: format!(
            "while hosts differ, old and new nodes would refuse each other's connections (S00014): an upgrade to {to} host by host is not possible"
        ),
        evidence,
        remedy: WHOLE_CLUSTER.to_owned(),
        source: "https://docs.dolphindb.cn/en/Maintenance/ErrorCodeReference/S00014.html".to_owned(),
    })
}

/// The vendor's conditions for going back to the old version. A level that is not published gets the strictest.
fn rollback_conditions(level: Option<u8>) -> Option<&'static str> {
    match level {
        None | Some(..=2) => Some(
            "going back needs a graceful shutdown before the upgrade, a backup of the metadata, and no writes since",
        ),
        Some(3 | 4) => Some("going back needs a backup of the metadata, and no writes since"),
        Some(5..) => None,
    }
}

/// Below level 4 the vendor does not promise that old and new nodes work together. Below level 5 going back has
/// conditions, which only an outage can meet.
fn compatibility_risks(input: &GateInput<'_>, versions: &HostsByVersion) -> Vec<Risk> {
    let (mut unproven, mut way_back) = (Vec::new(), Vec::new());
    let (mut others, mut proven) = (BTreeMap::new(), false);
    let mut levels = Vec::new();
    for (from, hosts) in versions.iter().filter(|(it, _)| it.release() < input.target.release()) {
        let PathEvidence { compatibility, ask, lacking } = proofs::path_evidence(input, from);
        levels.push(compatibility.level);
        if compatibility.evidence.is_none() && !is_major_change(from, input.target) {
            unproven.extend(running_version_evidence(from, hosts));
            others.extend(lacking);
            others.extend(ask.map(|cluster| (cluster, "it works there".to_owned())));
            proven |= ask.is_some();
        } else {
            way_back.extend(running_version_evidence(from, hosts));
        }
    }
    let Some(conditions) = levels.into_iter().min().and_then(rollback_conditions) else {
        return Vec::new();
    };
    let conditions = format!(
        "{conditions}; restore metadata only after an outage, on all hosts, and never after a rolling upgrade"
    );
    let risk = |id: &str, what: &str, effect: &str, evidence: Vec<Evidence>, remedy: &str| {
        (!evidence.is_empty()).then(|| Risk {
            id: id.to_owned(),
            severity: Severity::Risk,
            what: what.to_owned(),
            effect: effect.to_owned(),
            evidence,
            remedy: remedy.to_owned(),
            source: "https://docs.dolphindb.cn/zh/rn/compat_def.html".to_owned(),
        })
    };
    if !unproven.is_empty() {
        unproven.extend(others.into_iter().map(|(cluster, value)| Evidence {
            host: None,
            subject: cluster.to_string(),
            value,
        }));
    }
    let remedy = if proven {
        "`--accept-proof` relies on the cluster that has proven it. Do not use --allow-kill"
    } else {
        "try it on a test cluster, ask the vendor's support, and do not use --allow-kill; then `--accept-compat-risk REASON` continues. Your first cluster can prove it for the others: run both versions side by side for an hour, with `--pause-after first`"
    };
    let all = [
        risk(
            "no-rolling-promised",
            "the vendor does not promise rolling upgrade for these versions",
            &format!("old and new nodes may not work together while hosts differ; {conditions}"),
            unproven,
            remedy,
        ),
        risk(
            "way-back-after-good-stop",
            "only an upgrade in an outage has a way back",
            &conditions,
            way_back,
            "if you need a way back, follow `grayfin help outage.md`. Do not use --allow-kill",
        ),
    ];
    all.into_iter().flatten().collect()
}

/// Nothing is known of releases that are newer than the notes that were read.
fn unread_notes_risk(versions: &HostsByVersion, to: &DdbVersion) -> Option<Risk> {
    if known_problems::has_release_notes(to) {
        return None;
    }
    let read = known_problems::latest_covered_release(to);
    let evidence = version_evidence(versions, |from| from.release() <= to.release() && from != to);
    let read = read.map_or_else(|| "none of this line".to_owned(), |read| format!("up to {read}"));
    (!evidence.is_empty()).then(|| Risk {
        id: "notes-not-read".to_owned(),
        severity: Severity::Unknown,
        what: format!("Grayfin does not know the release notes of {to}"),
        effect: format!("it knows those {read}; what came later may have faults or need other settings"),
        evidence,
        remedy: "read the vendor's notes for each release from yours to the target: compatibility first, then repairs that speak of a start".to_owned(),
        source: "https://docs.dolphindb.cn/zh/rn/compat_def.html".to_owned(),
    })
}

fn version_evidence(
    versions: &HostsByVersion,
    concerned: impl Fn(&DdbVersion) -> bool,
) -> Vec<Evidence> {
    let versions = versions.iter().filter(|(from, _)| concerned(from));
    versions.flat_map(|(from, hosts)| running_version_evidence(from, hosts)).collect()
}

/// Risks that the software checks already find: an older target, another build variant, the licence.
fn gate_risks(input: &GateInput<'_>) -> Vec<Risk> {
    let mut risks: Vec<Risk> = Vec::new();
    for gate in [Gate::Downgrade, Gate::Variant, Gate::Licence] {
        for why in gate.evaluate(input).reasons() {
            let unknown = why.code == Code::FactUnknown;
            // A missing host agent or an unknown version is reported once, not per check.
            let said = matches!(why.code, Code::AgentMissing | Code::FactStale);
            if said || (unknown && gate != Gate::Licence) {
                continue;
            }
            let seen =
                Evidence { host: None, subject: why.subject.clone(), value: why.evidence.clone() };
            let same = |risk: &&mut Risk| risk.id == gate.name() && risk.remedy == why.remedy;
            if let Some(risk) = risks.iter_mut().find(same) {
                risk.evidence.push(seen);
                continue;
            }
            risks.push(Risk {
                id: gate.name().to_owned(),
                severity: if unknown { Severity::Unknown } else { Severity::Blocks },
                what: why.code.title().to_owned(),
                effect: "no rollout starts".to_owned(),
                evidence: vec![seen],
                remedy: why.remedy.clone(),
                source: String::new(),
            });
        }
    }
    risks
}

/// The effect and the remedy for a note's code.
fn effect_and_remedy(of: Code) -> (&'static str, &'static str) {
    if of == Code::MountForgotten {
        (
            "a host that restarts while it is upgraded stays down until somebody mounts the volume",
            "add the volume to `/etc/fstab` on that host",
        )
    } else if of == Code::StartAtRisk {
        (
            "a host may be down for longer than it needs, or until somebody acts",
            "do what is written beside it before the host's turn; no node has to be restarted for that",
        )
    } else if of == Code::BackupsExposed {
        (
            "whoever can replace a backup chooses what somebody restores from it by hand",
            "`sudo grayfin-agent backup move` on that host lets backups go to a directory that only root can change",
        )
    } else if of == Code::CertificateEnds {
        (
            "from then on its host agent is refused, and no host of the cluster can be upgraded",
            "`grayfin pki issue` makes a new one; with `issuer_dir` in `coordinator.toml` it is renewed automatically",
        )
    } else {
        (
            "they come into force when the host is upgraded; until then a node of the old version may \
             have to start with them too",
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
        for note in facts.notes.iter().filter(|note| note.code != Code::UnitsStopToo) {
            let (subject, value) = (note.subject.clone(), note.detail.clone());
            let seen = Evidence { host: Some(host.clone()), subject, value };
            let id = note.code.as_str();
            if let Some(risk) = risks.iter_mut().find(|risk| risk.id == id) {
                risk.evidence.push(seen);
                continue;
            }
            let (effect, remedy) = effect_and_remedy(note.code);
            risks.push(Risk {
                id: id.to_owned(),
                severity: Severity::Risk,
                what: note.code.title().to_owned(),
                effect: effect.to_owned(),
                evidence: vec![seen],
                remedy: remedy.to_owned(),
                source: String::new(),
            });
        }
    }
    risks
}

/// Plugins run inside the server, so they must be built for its release.
fn plugin_risks(input: &GateInput<'_>) -> Vec<Risk> {
    let (mut wrong, mut open, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    for host in input.hosts {
        let Ok(facts) = input.host_facts(host) else { continue };
        if let Observed::Unknown(why) = &facts.plugins {
            unknown.push(plugin_evidence(host, "plugins", why));
            continue;
        }
        let package = package_of(facts, input.target);
        let read = package.is_some_and(|package| package.unpacked_bytes.known().is_some());
        for (name, version) in mismatched_plugins(input, host, facts) {
            let list = if read { &mut wrong } else { &mut open };
            list.push(plugin_evidence(host, name, version));
        }
    }
    let [a, b, c] = input.target.release();
    let release = format!("{a}.{b:02}.{c}");
    let risk = |id: &str, severity, what: &str, evidence: Vec<Evidence>, remedy: String| {
        (!evidence.is_empty()).then(|| Risk {
            id: id.to_owned(),
            severity,
            what: what.to_owned(),
            effect: "a function view or scheduled job that uses a missing plugin keeps a node from starting".to_owned(),
            evidence,
            remedy,
            source: "https://docs.dolphindb.cn/zh/tutorials/scheduledJob.html".to_owned(),
        })
    };
    [
        risk(
            "plugins-differ",
            Severity::Blocks,
            "plugins do not match the new version, and the package does not bring them",
            wrong,
            format!("`grayfin package add` the archives of these plugins for {release}; or remove them"),
        ),
        risk(
            "plugins-not-seen",
            Severity::Unknown,
            "plugins must be replaced too",
            open,
            format!("put the vendor's package of {} into each host's package directory and assess again: it says whether it brings the plugins for {release}", input.target),
        ),
        risk(
            "plugins-unknown",
            Severity::Unknown,
            "not every host's plugins are known",
            unknown,
            "fix what the evidence names, then assess again".to_owned(),
        ),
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
    let mut risks: Vec<Risk> =
        assess_release_notes(input, &versions).into_iter().map(|found| found.risk).collect();
    risks.extend(unknown);
    risks.extend(major_line_risk(&versions, input.target));
    risks.extend(compatibility_risks(input, &versions));
    risks.extend(unread_notes_risk(&versions, input.target));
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
    }
}
