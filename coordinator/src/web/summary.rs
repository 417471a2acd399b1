//! What a change ticket needs to know of a rollout: the first screen of its report, and `summary`
//! in `--json`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use grayfin_coordinator_core::{advice::data_loss, state::Rollout};
use grayfin_language::translate;
use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutId, RolloutKind,
    caveats::Caveats,
    consent::Consent,
    host::PendingSetting,
    known_problems::KnownRisk,
    memory::{ObjectList, describe_objects},
    pipelines::describe_unjudged,
    plan::{CanarySpec, FAILED_VERSION},
    proofs::EvidenceKind,
    rollout::{DataLoss, HostStatus, RolloutState, RolloutStatus, UnverifiedRows},
    scheduled_jobs::MissedRuns,
    start_command::override_consent,
    status_view::StatusView,
    text::Attribution,
    text::{format_bytes, format_count, format_duration, pluralize},
};
use maud::{Html, html};
use serde::{Serialize, Serializer};

use crate::timeline::{
    Halt, Timeline,
    downtime::{Accuracy, Downtime, Downtimes},
};
use crate::web::{
    page::{PageContext, localized_duration, render_headline},
    repairs::Repairs,
    text::{LocalizedText, code},
};

/// With more hosts than this, the page names only the longest downtimes.
const HOSTS_SHOWN: usize = 10;
const LONGEST_SHOWN: usize = 3;

/// The page names this many halts; the events have all.
const HALTS_SHOWN: usize = 5;

const UNMEASURED: &str = "not measured: no test row was written";

#[derive(Debug, Serialize)]
pub(super) struct Summary {
    cluster: ClusterId,
    kind: RolloutKind,
    from: Vec<DdbVersion>,
    to: DdbVersion,
    state: RolloutState,
    by: String,
    change: Option<String>,
    started_ms: u64,
    ended_ms: Option<u64>,
    hosts: Vec<HostSummary>,
    /// `None` if the canary wrote nothing.
    longest_write_gap_ms: Option<u64>,
    /// `None` unless rows are missing, or all were read back.
    lost_rows: Option<u64>,
    unread_rows: u64,
    data_loss: Option<DataLoss>,
    unverified_rows: Option<UnverifiedRows>,
    halts: Vec<HaltSummary>,
    waivers: Vec<Waiver>,
    known_risks: Vec<KnownRisk>,
    /// What a restart was to change on the hosts that it has finished.
    changed_settings: Vec<PendingSetting>,
    missed_jobs: Vec<MissedRuns>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    unjudged_checks: BTreeSet<String>,
    #[serde(skip_serializing_if = "Caveats::is_empty")]
    caveats: Caveats,
    /// The rollouts whose failed hosts it has taken.
    repairs: Vec<RolloutId>,
    /// The rollouts that have taken its failed hosts.
    repaired_by: Vec<RolloutId>,
}

#[derive(Debug, Serialize)]
struct HostSummary {
    host: HostId,
    /// The version that the rollout has left there; `None` if that is not known.
    version: Option<DdbVersion>,
    /// `None` if it was not down.
    downtime_ms: Option<u64>,
    downtime_accuracy: Option<Accuracy>,
    downtime_is_upper_bound: bool,
    /// It was not seen to come up again.
    down: bool,
    /// By an operator.
    skipped: bool,
    units_down: Vec<String>,
    /// What was only in memory before its stop, and stayed missing.
    missing_objects: Vec<String>,
    backup: Option<Backup>,
}

#[derive(Debug, Serialize)]
struct Backup {
    name: String,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct HaltSummary {
    at_ms: u64,
    ended_ms: Option<u64>,
    code: Option<Code>,
    subject: String,
    evidence: String,
}

/// A risk that an operator accepted.
#[derive(Debug, Serialize)]
struct Waiver {
    #[serde(rename = "kind", serialize_with = "serialize_kind")]
    consent: Consent,
    subject: String,
    by: String,
    reason: String,
    /// What the digest in `subject` stands for.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    objects: BTreeSet<String>,
}

fn serialize_kind<S: Serializer>(consent: &Consent, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(consent.spec().waiver_kind)
}

impl Waiver {
    fn new(consent: Consent, subject: &str, by: &str, reason: &str) -> Self {
        let [subject, by, reason] = [subject, by, reason].map(str::to_owned);
        Self { consent, subject, by, reason, objects: BTreeSet::new() }
    }

    fn for_objects(consent: Consent, subject: &str, by: &str, objects: &ObjectList) -> Self {
        Self { objects: objects.names.clone(), ..Self::new(consent, subject, by, "") }
    }

    fn render(&self) -> Html {
        let author = html! { " " span.faint { "(" (self.by) ")" } };
        if self.objects.is_empty() {
            let has_both = !self.subject.is_empty() && !self.reason.is_empty();
            return html! {
                p.note.wait { (label(self.consent.spec().label)) (self.subject) @if has_both { ": " } (self.reason) (author) }
            };
        }

        let objects = pluralize(self.objects.len(), "object");
        let meaning = if matches!(self.consent, Consent::ExpectBack(_)) {
            format!("a restart loses {objects} in memory, which startup scripts must create again")
        } else {
            format!(
                "the rows or messages of {objects} are only in memory, and a restart loses them"
            )
        };
        html! {
            .note.wait {
                p { (label(self.consent.spec().label)) (translate(&meaning)) (author) }
                details id={ "objects-" (self.subject) } {
                    summary { (translate(&format!("Those of the digest {digest}", digest = self.subject))) }
                    p { (LocalizedText(&describe_objects(&self.objects))) }
                }
            }
        }
    }
}

/// Lists the consents of all kinds that operators gave for a rollout.
fn waivers(rollout: &Rollout, timeline: &Timeline) -> Vec<Waiver> {
    let mut waivers = test_row_waivers(rollout);
    waivers.extend(compatibility_waiver(rollout));
    waivers.extend(safeguard_waivers(rollout, timeline));
    waivers.extend(host_waivers(rollout));
    let reason = rollout.plan.consent_reason.clone().unwrap_or_default();
    let with_reason = |waiver: Waiver| match waiver.reason.is_empty() {
        true => Waiver { reason: reason.clone(), ..waiver },
        false => waiver,
    };
    waivers.extend(edit_and_loss_waivers(rollout).into_iter().map(with_reason));
    waivers
}

/// The acknowledgements of test rows that were lost, or not read back.
fn test_row_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let mut waivers = Vec::new();
    if let Some(consent) = rollout.loss.as_ref().and_then(|loss| loss.acknowledged.as_ref()) {
        waivers.push(Waiver::new(Consent::LostRows, "", &consent.by, &consent.reason));
    }
    if let Some(consent) = rollout.unverified.as_ref().and_then(|rows| rows.acknowledged.as_ref()) {
        waivers.push(Waiver::new(Consent::UnverifiedRows, "", &consent.by, &consent.reason));
    }
    waivers
}

/// The consent that the versions may run together: an operator's word, or a proof's first use.
fn compatibility_waiver(rollout: &Rollout) -> Option<Waiver> {
    let evidence = rollout.plan.compatibility.evidence.as_ref()?;
    if let Some(Attribution { by, reason }) = &evidence.operator {
        return Some(Waiver::new(Consent::CompatRisk, "", by, reason));
    }
    let is_new_proof = evidence.kind == EvidenceKind::Site && evidence.first;
    let reason = rollout.plan.consent_reason.as_deref().unwrap_or_default();
    is_new_proof.then(|| Waiver::new(Consent::Proof, &evidence.source, &rollout.by, reason))
}

/// The consents to kill nodes, to roll back, and to override checks.
fn safeguard_waivers(rollout: &Rollout, timeline: &Timeline) -> Vec<Waiver> {
    let plan = &rollout.plan;
    let mut waivers = Vec::new();
    if plan.requested.as_ref().is_some_and(|it| it.allow_kill) {
        waivers.push(Waiver::new(Consent::Kill, "", &rollout.by, ""));
    }
    for (by, reason) in &timeline.accepted_failures {
        waivers.push(Waiver::new(
            Consent::Override(FAILED_VERSION.to_owned()),
            FAILED_VERSION,
            by,
            reason,
        ));
    }
    if let Some(consent) = &plan.rollback {
        waivers.push(Waiver::new(Consent::RollbackRisk, "", &rollout.by, &consent.reason));
        if let Some(reference) = consent.vendor_confirmation() {
            waivers.push(Waiver::new(Consent::Vendor, "", &rollout.by, reference));
        }
    }
    for it in &plan.overrides {
        waivers.push(Waiver::new(
            override_consent(plan.kind(), &it.gate),
            it.gate.as_str(),
            &it.by,
            &it.reason,
        ));
    }
    waivers
}

/// The consents that concern single hosts.
fn host_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let mut waivers = Vec::new();
    for run in &rollout.hosts {
        let host = run.host.as_str();
        if let Some(consent) = &run.acknowledged {
            waivers.push(Waiver::new(Consent::FailedHost, host, &consent.by, &consent.reason));
        }
        if let Some(consent) = &run.disk_risk {
            waivers.push(Waiver::new(Consent::DiskRisk, host, &consent.by, &consent.reason));
        }
        for vouch in &run.vouches {
            let subject = [host, vouch.fact.name()].join(", ");
            waivers.push(Waiver::new(
                Consent::Vouch(vouch.fact.name().to_owned()),
                &subject,
                &vouch.by,
                &vouch.reason,
            ));
        }
    }
    waivers
}

/// The choices about edited files, and about what a restart loses.
fn edit_and_loss_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let plan = &rollout.plan;
    let mut waivers = Vec::new();
    for (consent, is_kept) in [(Consent::KeepEdits, true), (Consent::ReplaceEdits, false)] {
        if let Some(edits) = &plan.edits
            && let Some(files) =
                edits.describe(|it| it.needs_choice() && it.is_kept(edits.choice) == is_kept)
        {
            waivers.push(Waiver::new(consent, &files, &rollout.by, ""));
        }
    }
    if let Some(list) = &plan.expected_back {
        waivers.push(Waiver::for_objects(
            Consent::ExpectBack(list.digest.clone()),
            &list.digest,
            &rollout.by,
            list,
        ));
    }
    for job in &plan.expected_jobs {
        waivers.push(Waiver::new(Consent::ExpectBack(job.clone()), job, &rollout.by, ""));
    }
    for loss in &plan.accepted_losses {
        waivers.push(Waiver::new(Consent::Loss(loss.clone()), loss, &rollout.by, ""));
    }
    if let Some(list) = &plan.accepted_row_loss {
        let name = list.row_loss_name();
        waivers.push(Waiver::for_objects(Consent::Loss(name.clone()), &name, &rollout.by, list));
    }
    waivers
}

fn summarize_halt(Halt { span, reason }: &Halt) -> HaltSummary {
    HaltSummary {
        at_ms: span.from_ms,
        ended_ms: span.until_ms,
        code: reason.as_ref().map(|it| it.code),
        subject: reason.as_ref().map(|it| it.subject.clone()).unwrap_or_default(),
        evidence: reason.as_ref().map(|it| it.evidence.clone()).unwrap_or_default(),
    }
}

/// Renders when, for how long and why the rollout halted.
fn halt_note(page_ctx: &PageContext<'_>, halt: &HaltSummary) -> Html {
    let [day, time] = ["%m-%d", "%H:%M:%S"].map(|form| page_ctx.format_time(halt.at_ms, form));
    let title = match halt.ended_ms {
        Some(ms) => {
            format!("Halted at {day} {time} for {}", format_duration(ms.saturating_sub(halt.at_ms)))
        }
        None => format!("Halted since {day} {time}"),
    };
    html! {
        p.note.bad {
            (label(&title))
            @if !halt.subject.is_empty() { (halt.subject) ": " }
            (LocalizedText(&halt.evidence))
            @if let Some(code) = halt.code { " " span.faint { "(" (code) ")" } }
        }
    }
}

impl Summary {
    pub(super) fn new(
        rollout: &Rollout,
        status: &RolloutStatus,
        timeline: &Timeline,
        downtimes: &Downtimes,
        repairs: Repairs,
    ) -> Self {
        let skipped = rollout.skipped_hosts();
        let summarize_host = |host: &HostStatus| {
            let downtime = downtimes.get(&host.host);
            HostSummary {
                host: host.host.clone(),
                version: rollout.installed_version(&host.host).cloned(),
                downtime_ms: downtime.map(|it| it.ms),
                downtime_accuracy: downtime.map(|it| it.accuracy),
                downtime_is_upper_bound: downtime.is_some_and(|it| it.accuracy == Accuracy::AtMost),
                down: downtime.is_some_and(Downtime::is_down),
                skipped: skipped.contains(&host.host),
                units_down: host.units_down.clone(),
                missing_objects: host.missing_objects.clone(),
                backup: host.backup.clone().map(|(name, bytes)| Backup { name, bytes }),
            }
        };

        let has_writes = rollout.plan.canary != CanarySpec::Off && status.canary.acknowledged > 0;
        Self {
            cluster: status.cluster.clone(),
            kind: status.kind(),
            from: status.from.clone(),
            to: status.target.clone(),
            state: status.state,
            by: status.by.clone(),
            change: status.change.clone(),
            started_ms: status.started_ms,
            ended_ms: status.ended_ms,
            hosts: status.hosts.iter().map(summarize_host).collect(),
            longest_write_gap_ms: has_writes.then_some(status.canary.longest_gap_ms),
            lost_rows: status.lost_rows(),
            unread_rows: status.canary.unread_rows(),
            data_loss: status.data_loss.clone(),
            unverified_rows: status.unverified_rows.clone(),
            halts: timeline.halts.iter().map(summarize_halt).collect(),
            waivers: waivers(rollout, timeline),
            known_risks: rollout.plan.known_risks.clone(),
            missed_jobs: status.missed_jobs.clone(),
            caveats: status.caveats.clone(),
            unjudged_checks: status.unjudged_checks.clone(),
            changed_settings: rollout
                .plan
                .changed_settings
                .iter()
                .filter(|it| rollout.upgraded_nodes().any(|node| node.alias == it.node))
                .cloned()
                .collect(),
            repairs: repairs.earlier,
            repaired_by: repairs.later,
        }
    }

    pub(super) fn render(
        &self,
        page_ctx: &PageContext<'_>,
        status: &RolloutStatus,
        situation: &StatusView,
        is_report: bool,
    ) -> Html {
        let date = |ms| page_ctx.format_time(ms, "%Y-%m-%d %H:%M:%S %:z");
        let none = || translate("none");

        html! {
            (self.render_bad_news(page_ctx))
            dl.facts {
                (fact("Result", render_headline(status, situation)))
                (fact("Version", self.render_versions()))
                @if self.kind.replaces_software() { (fact("Version of each host", self.render_host_versions())) }
                @if !self.changed_settings.is_empty() { (fact("Settings, as planned at the start", self.render_settings())) }
                @if !self.repairs.is_empty() { (fact("Repairs the failure in", render_links(&self.repairs, is_report))) }
                @if !self.repaired_by.is_empty() { (fact("Its repair", render_links(&self.repaired_by, is_report))) }
                (fact("Started by", &self.by))
                @if let Some(change) = &self.change { (fact("Change ticket", change)) }
                (fact("Start time", date(self.started_ms)))
                @if let Some(ms) = self.ended_ms {
                    (fact("End time", html! { (date(ms)) " " span.faint { "(" (localized_duration(ms.saturating_sub(self.started_ms))) ")" } }))
                }
                (fact("Downtime", self.render_downtimes()))
                @if self.kind.controls_nodes() {
                    (fact("Longest write gap", self.longest_write_gap_ms.map_or_else(|| translate(UNMEASURED).into_owned(), localized_duration)))
                    (fact("Lost test rows", self.describe_lost_rows()))
                    (fact("Verified backups", self.render_backups()))
                }
                @if self.halts.is_empty() { (fact("Halts", none())) }
                @if self.waivers.is_empty() { (fact("Waivers and overrides", none())) }
                @if !self.known_risks.is_empty() {
                    (fact("Known risks, as shown at the start", html! { @for risk in &self.known_risks { div { (LocalizedText(&risk.describe())) } } }))
                }
            }
        }
    }

    /// Renders a note for each problem and each consent, the most serious first.
    fn render_bad_news(&self, page_ctx: &PageContext<'_>) -> Html {
        let hosts_where = |predicate: fn(&HostSummary) -> bool| {
            let names: Vec<&str> =
                self.hosts.iter().filter(|it| predicate(it)).map(|it| it.host.as_str()).collect();
            Some(names.join(", ")).filter(|it| !it.is_empty())
        };
        let has_stopped = self.state.is_final() || self.state == RolloutState::Halted;

        html! {
            @if let Some(loss) = &self.data_loss { p.note.bad { b { (LocalizedText(&data_loss::summary(loss))) } } }
            @if let Some(names) = hosts_where(|it| it.down).filter(|_| has_stopped) { p.note.bad { (label("Not seen up again")) (names) } }
            @if let Some(rows) = &self.unverified_rows { p.note.bad { (label("Test rows were not read back")) (LocalizedText(&rows.why)) } }
            @for it in self.hosts.iter().filter(|it| !it.units_down.is_empty()) {
                p.note.bad { (label("Units that did not start again")) (it.host) ": " (it.units_down.join(", ")) }
            }
            @for it in self.hosts.iter().filter(|it| !it.missing_objects.is_empty()) {
                p.note.bad { (label("Stayed missing from memory")) (it.host) ": " (it.missing_objects.join(", ")) }
            }
            @for text in self.caveats.describe() { p.note.bad { (LocalizedText(&text)) } }
            @if let Some(text) = describe_unjudged(&self.unjudged_checks) { p.note.bad { (LocalizedText(&text)) } }
            @for it in &self.missed_jobs { p.note.bad { (label("Scheduled job, probably missed")) (it.describe()) } }
            @if let Some(names) = hosts_where(|it| it.skipped) { p.note.bad { (label("Skipped hosts")) (names) } }
            @for halt in self.halts.iter().take(HALTS_SHOWN) { (halt_note(page_ctx, halt)) }
            @if self.halts.len() > HALTS_SHOWN { p.note.bad { (translate(&format!("It halted {} times; the events have all.", self.halts.len()))) } }
            @for waiver in &self.waivers { (waiver.render()) }
        }
    }

    fn describe_lost_rows(&self) -> String {
        let text = match self.lost_rows {
            Some(rows) => format_count(rows),
            None if self.longest_write_gap_ms.is_none() && self.unverified_rows.is_none() => {
                UNMEASURED.to_owned()
            }
            None if self.unread_rows == 0 => "not known".to_owned(),
            None => format!("not known; rows not read back: {}", format_count(self.unread_rows)),
        };
        translate(&text).into_owned()
    }

    fn render_settings(&self) -> Html {
        let mut nodes: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for setting in &self.changed_settings {
            nodes.entry(setting.describe()).or_default().push(setting.node.as_str());
        }
        html! { @for (change, nodes) in &nodes { div { (nodes.join(", ")) ": " (LocalizedText(change)) } } }
    }

    fn render_versions(&self) -> Html {
        let from: Vec<String> = self.from.iter().map(ToString::to_string).collect();
        html! {
            @if self.kind.replaces_software() { (from.join(", ")) " → " b { (self.to) } }
            @else if self.from.len() > 1 { (self.render_host_versions()) }
            @else { (self.to) " " span.faint { "(" (translate("not changed")) ")" } }
        }
    }

    fn render_host_versions(&self) -> Html {
        let mut hosts: BTreeMap<Option<&DdbVersion>, Vec<&str>> = BTreeMap::new();
        for host in &self.hosts {
            hosts.entry(host.version.as_ref()).or_default().push(host.host.as_str());
        }
        html! {
            @for (version, names) in &hosts {
                div {
                    b { @if let Some(version) = version { (version) } @else { (translate("not known")) } } " "
                    @if hosts.len() == 1 && names.len() > HOSTS_SHOWN { (translate(&pluralize(names.len(), "host"))) }
                    @else { (names.join(", ")) }
                }
            }
        }
    }

    fn render_downtimes(&self) -> Html {
        let figures =
            self.hosts.iter().map(|it| Some((it, it.downtime_ms?, it.downtime_accuracy?)));
        let mut stopped = Vec::from_iter(figures.flatten());
        let count = stopped.len();
        if count > HOSTS_SHOWN {
            stopped.sort_by_key(|(_, ms, _)| Reverse(*ms));
            stopped.truncate(LONGEST_SHOWN);
        }
        html! {
            @if count == 0 { (translate("no host was stopped")) }
            @if count > HOSTS_SHOWN { span.item { (translate(&format!("the longest of {}", pluralize(count, "host")))) ":" } }
            @for (it, ms, accuracy) in stopped {
                span.item { (it.host) " " b { (format_downtime(ms, accuracy)) } } " "
            }
        }
    }

    fn render_backups(&self) -> Html {
        let backups: Vec<(&HostId, &Backup)> =
            self.hosts.iter().filter_map(|it| Some((&it.host, it.backup.as_ref()?))).collect();
        let bytes = backups.iter().map(|(_, it)| it.bytes).fold(0, u64::saturating_add);
        html! {
            @if backups.is_empty() { (translate("none")) }
            @else if backups.len() > HOSTS_SHOWN { (translate(&pluralize(backups.len(), "host"))) ", " (format_bytes(bytes)) }
            @else { @for (host, it) in backups { div { (host) " " span.faint { (it.name) ", " (format_bytes(it.bytes)) } } } }
        }
    }
}

pub(super) fn format_downtime(ms: u64, accuracy: Accuracy) -> String {
    let sign = match accuracy {
        Accuracy::Exact => "",
        Accuracy::AtMost => "≤ ",
        Accuracy::AtLeast => "≥ ",
        Accuracy::Approximate => "≈ ",
    };
    format!("{sign}{}", localized_duration(ms))
}

/// A report is a file without a server, so it names the command that writes the other one.
fn render_links(ids: &[RolloutId], is_report: bool) -> Html {
    html! {
        @for id in ids {
            div {
                @if is_report { (code(&format!("grayfin rollout report {id} --output {id}.html"))) }
                @else { a href={ "/rollout/" (id) } { (id) } }
            }
        }
    }
}

fn fact(name: &str, value: impl maud::ToHtml) -> Html {
    html! { dt { (translate(name)) } dd { (value) } }
}

fn label(text: &str) -> Html {
    html! { b { (translate(&format!("{text}: "))) } }
}
