//! Assesses an upgrade without a coordinator: from two versions, and perhaps a site's files.

use serde::{Deserialize, Serialize};

use crate::{
    Code, DdbVersion,
    assessment::{
        compatibility::{compatibility_between, is_major_change, is_of_release, is_same_release},
        layout::{Layout, PARTITION_CAPACITY},
        notes::{self, last_read, path_verdict},
        risks,
        screen::{self, Line, Notes},
        settings::ClusterNodeSettings,
    },
    ids::NodeRole,
    known_problems::{Evidence, Risk, Severity, Topic, release_notes},
    proofs::Compatibility,
};

const KILL_CONTROLLERS: &str = "--override controllers-end=REASON";

/// What was read from one host's directory.
#[derive(Debug, Default)]
pub struct SiteFiles<'a> {
    pub layout: Layout<'a>,
    pub settings: ClusterNodeSettings<'a>,
    /// Names and versions.
    pub plugins: Vec<(&'a str, &'a str)>,
    /// What these files leave open.
    pub not_judged: Vec<String>,
    pub config_dir: Option<String>,
    /// A file or a line of the configuration could not be read.
    pub is_partly_unread: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfflineAssessment {
    /// One version; a list as in the assessment of a cluster.
    pub from: Vec<DdbVersion>,
    pub to: DdbVersion,
    pub compatibility: Compatibility,
    /// Versions and layout allow a rolling upgrade. A setting or the build may have to be changed
    /// first.
    pub can_roll: bool,
    /// Nothing that was read speaks against it, but not all could be read. `can_roll` is false then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unknown: bool,
    /// The directory whose files were judged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_dir: Option<String>,
    /// The flags that it would need.
    pub waivers: Vec<String>,
    /// Those that it needs with some settings, which were not read.
    pub possible_waivers: Vec<String>,
    /// Grayfin would attempt a rollback.
    pub has_rollback: bool,
    /// The most severe first.
    pub risks: Vec<Risk>,
    /// Nothing is unknown, and no open condition could block.
    pub complete: bool,
    pub last_read: Option<DdbVersion>,
    pub not_judged: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("`--from` and `--to` name the same version")]
pub struct SameVersion;

pub fn assess(
    from: &DdbVersion,
    to: &DdbVersion,
    files: Option<SiteFiles<'_>>,
) -> Result<OfflineAssessment, SameVersion> {
    if from.has_same_numbers(to) && from.has_same_variant(to) {
        return Err(SameVersion);
    }

    let mut site = files.unwrap_or_else(|| without_files(from, to));
    site.not_judged.push(
        "the licence, the new package, chunks, scripts, clients, and what is only in memory"
            .to_owned(),
    );
    let compatibility = compatibility_between(from, to);

    let mut risks = version_obstacles(from, to);
    risks.extend(site.layout.risks());
    let may_roll = !risks.iter().any(Risk::is_blocking);
    let wrong_variant = variant_obstacle(from, to);
    let is_patch =
        is_same_release(from, to) || (wrong_variant.is_some() && from.release() == to.release());
    risks.extend(wrong_variant);
    risks.extend(site.is_partly_unread.then(unread_configuration));
    if from.numbers() < to.numbers() {
        risks.extend(upgrade_risks(from, to, &compatibility, &site));
    }
    risks.sort_by_key(|it| (it.severity, !it.only_if.is_empty()));

    let may_need_kill = may_roll && stop_faults(&risks).any(|it| !it.only_if.is_empty());
    let is_open = |it: &Risk| it.severity <= Severity::Unknown && !it.is_blocking();
    Ok(OfflineAssessment {
        from: vec![from.clone()],
        to: to.clone(),
        can_roll: may_roll && !site.is_partly_unread,
        is_unknown: may_roll && site.is_partly_unread,
        config_dir: site.config_dir,
        waivers: if may_roll { waivers(&compatibility, &risks) } else { Vec::new() },
        possible_waivers: if may_need_kill {
            vec![KILL_CONTROLLERS.to_owned()]
        } else {
            Vec::new()
        },
        has_rollback: may_roll && is_patch,
        complete: !risks.iter().any(is_open),
        last_read: last_read(to),
        not_judged: site.not_judged,
        compatibility,
        risks,
    })
}

fn without_files(from: &DdbVersion, to: &DdbVersion) -> SiteFiles<'static> {
    let mut site = SiteFiles::default();
    site.settings.add_unread(&[NodeRole::Controller, NodeRole::DataNode, NodeRole::ComputeNode]);
    site.not_judged.push(format!(
        "your settings, layout and plugins: `grayfin-agent doctor --files DIR --from {from} --to \
         {to}` reads them"
    ));
    site
}

fn unread_configuration() -> Risk {
    Risk::new(
        "config-unread",
        Severity::Unknown,
        "a file or a line of the configuration could not be read",
        "the layout and the settings may be other than they seem",
        "correct what is listed above, or run this as DolphinDB's account",
    )
}

fn obstacle(check: &str, code: Code, effect: &str, remedy: &str) -> Risk {
    Risk::new(check, Severity::Blocks, code.title(), effect, remedy)
}

fn version_obstacles(from: &DdbVersion, to: &DdbVersion) -> Vec<Risk> {
    if to.numbers() < from.numbers() {
        let remedy = if is_same_release(from, to) {
            "Grayfin takes back only a patch that it has installed itself: `grayfin help rollback`"
        } else {
            risks::CHOOSE_NEWER
        };
        return vec![obstacle("downgrade", Code::Downgrade, "no rollout starts", remedy)];
    }
    Vec::from_iter(is_major_change(from, to).then(|| risks::major_line(to)))
}

/// Naming the right build mends it, so it does not rule the upgrade out.
fn variant_obstacle(from: &DdbVersion, to: &DdbVersion) -> Option<Risk> {
    // As in a preflight without the package, the processor may be ARM64.
    let effect = risks::variant_mismatch(from, to, true)?;
    (from.numbers() <= to.numbers())
        .then(|| obstacle("variant", Code::VariantMismatch, &effect, risks::NAME_VARIANT))
}

fn upgrade_risks(
    from: &DdbVersion,
    to: &DdbVersion,
    compatibility: &Compatibility,
    site: &SiteFiles<'_>,
) -> Vec<Risk> {
    let versions = [(from.clone(), Vec::new())].into();
    let note_risks = notes::assess(&site.settings, &versions, to, |entry, from, _| {
        path_verdict(entry, from, to)
    });
    let mut risks = Vec::from_iter(note_risks.into_iter().map(|it| it.risk));

    if compatibility.evidence.is_none() && !is_major_change(from, to) {
        risks.extend(risks::no_rolling_promised(compatibility.level, false));
    } else if !compatibility.patch {
        risks.extend(risks::way_back_needs_outage(compatibility.level));
    }
    risks.extend(risks::unread_notes(to));

    let mismatched =
        site.plugins.iter().filter(|(_, version)| !is_of_release(version, to.release()));
    let evidence = mismatched.map(|&(name, version)| Evidence {
        host: None,
        subject: name.to_owned(),
        value: version.to_owned(),
    });
    let remedy = format!(
        "get the archives of these plugins for {}, unless the new package brings them",
        to.without_patch()
    );
    risks.extend(risks::plugins_to_replace(&remedy).with_evidence(evidence.collect()));
    risks
}

/// The risks by which a controller does not end on SIGTERM.
fn stop_faults(risks: &[Risk]) -> impl Iterator<Item = &Risk> {
    let entries =
        || release_notes().entry.iter().filter(|it| it.topic == Some(Topic::ControllerStop));
    risks.iter().filter(move |risk| !risk.unconfirmed && entries().any(|it| it.id == risk.id))
}

fn waivers(compatibility: &Compatibility, risks: &[Risk]) -> Vec<String> {
    let flags = [
        ("--accept-compat-risk REASON", compatibility.evidence.is_none()),
        (
            "--override partition-capacity=REASON",
            risks.iter().any(|it| it.id == PARTITION_CAPACITY),
        ),
        (KILL_CONTROLLERS, stop_faults(risks).any(|it| it.only_if.is_empty())),
    ];
    flags.into_iter().filter(|(_, is_needed)| *is_needed).map(|(flag, _)| flag.to_owned()).collect()
}

/// What a waiver's name does not say, as a sentence suffix.
fn effect(flag: &str) -> &'static str {
    if flag == KILL_CONTROLLERS {
        "; that allows SIGKILL for controllers that do not end"
    } else {
        ""
    }
}

impl OfflineAssessment {
    /// The answers come last, where a terminal still shows them.
    pub fn lines(&self, notes: Notes) -> Vec<Line> {
        let mut lines = vec![Line::Plain(screen::upgrade_path(&self.from, &self.to))];
        lines.extend(screen::details(
            &self.compatibility,
            self.last_read.as_ref(),
            &self.risks,
            notes,
        ));
        lines.extend(
            self.config_dir.iter().map(|dir| Line::Plain(format!("Checked: the files in `{dir}`"))),
        );
        lines
            .extend(self.not_judged.iter().map(|what| Line::Plain(format!("Not checked: {what}"))));

        lines.push(Line::Blank);
        lines.extend(self.answers().into_iter().map(Line::Plain));
        lines.push(Line::Plain(screen::conclusion(&self.risks, &self.to, self.last_read.as_ref())));
        lines
    }

    fn answers(&self) -> Vec<String> {
        if !self.can_roll && !self.is_unknown {
            return vec!["Rolling upgrade: not possible, and no consent changes that".to_owned()];
        }

        let rolling = if self.risks.iter().any(Risk::is_blocking) {
            "Rolling upgrade: only after you have fixed what blocks it"
        } else if self.is_unknown {
            "Rolling upgrade: unknown, because not all of the configuration could be read"
        } else {
            "Rolling upgrade: possible, by what was checked"
        };
        let needed =
            self.waivers.iter().map(|flag| format!("Consent: it needs `{flag}`") + effect(flag));
        let possible = self.possible_waivers.iter().map(|flag| {
            format!("Consent: depending on your settings, it needs `{flag}`") + effect(flag)
        });
        let mut waivers = Vec::from_iter(needed.chain(possible));
        if waivers.is_empty() {
            waivers.push("Consent: these versions need none".to_owned());
        }

        let way_back = if self.has_rollback {
            "Way back: a rollback on your command, at a risk to your data. More than one host \
             needs the vendor's confirmation"
        } else {
            "Way back: none, once the new version has run on a host"
        };
        [rolling.to_owned()].into_iter().chain(waivers).chain([way_back.to_owned()]).collect()
    }
}
