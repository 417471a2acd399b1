//! What a change ticket needs to know of a rollout: the first screen of its report, and `summary`
//! in `--json`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use grayfin_coordinator_core::{apply::data_loss, state::Rollout};
use grayfin_language::translate;
use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutId, RolloutKind,
    caveats::Caveats,
    host::PendingSetting,
    legacy::text::split_name_and_reason,
    pipelines::describe_unjudged,
    plan::{CanarySpec, FAILED_VERSION},
    proofs::EvidenceKind,
    rollout::{DataLoss, HostStatus, RolloutState, RolloutStatus, UnverifiedRows},
    scheduled_jobs::MissedRuns,
    status_view::StatusView,
    text::{format_bytes, format_count, format_duration, pluralize},
};
use maud::{Html, html};
use serde::Serialize;

use crate::web::{
    page::{PageContext, localized_duration, render_headline},
    repairs::Repairs,
    text::{LocalizedText, code},
    timeline::{Halt, Timeline},
};

/// With more hosts than this, the page names only the longest downtimes.
const HOSTS_SHOWN: usize = 10;
const LONGEST_SHOWN: usize = 3;

/// The page names this many halts; the events have all.
const HALTS_SHOWN: usize = 5;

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
    /// `None` if the canary wrote nothing.
    lost_rows: Option<u64>,
    data_loss: Option<DataLoss>,
    unverified_rows: Option<UnverifiedRows>,
    halts: Vec<HaltSummary>,
    waivers: Vec<Waiver>,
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
    /// `None` if it was not stopped.
    downtime_ms: Option<u64>,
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
    kind: WaiverKind,
    subject: String,
    by: String,
    reason: String,
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum WaiverKind {
    Compatibility,
    RollbackRisk,
    VendorConfirmation,
    Override,
    Vouch,
    AcceptedLoss,
    ExpectedBack,
    KeptEdits,
    ReplacedEdits,
    DiskRisk,
    Kill,
    Proof,
    FailedHost,
    LostRows,
    UnverifiedRows,
}

impl WaiverKind {
    const fn label(self) -> &'static str {
        match self {
            Self::Compatibility => "Compatibility waiver",
            Self::RollbackRisk => "Rollback risk accepted",
            Self::VendorConfirmation => "Confirmed by the vendor",
            Self::Override => "Ignored check",
            Self::Vouch => "Vouched for",
            Self::AcceptedLoss => "Accepted loss",
            Self::ExpectedBack => "Objects expected back",
            Self::KeptEdits => "Edited files to keep",
            Self::ReplacedEdits => "Edited files to replace",
            Self::DiskRisk => "Disk risk accepted",
            Self::Kill => "SIGKILL allowed",
            Self::Proof => "Relied on the proof of",
            Self::FailedHost => "Failed host acknowledged",
            Self::LostRows => "Lost rows acknowledged",
            Self::UnverifiedRows => "Unverified rows acknowledged",
        }
    }
}

impl Waiver {
    fn new(kind: WaiverKind, subject: &str, by: &str, reason: &str) -> Self {
        Self { kind, subject: subject.to_owned(), by: by.to_owned(), reason: reason.to_owned() }
    }
}

/// Lists the consents of all kinds that operators gave for a rollout.
fn waivers(rollout: &Rollout, timeline: &Timeline) -> Vec<Waiver> {
    let mut waivers = test_row_waivers(rollout);
    waivers.extend(compatibility_waiver(rollout));
    waivers.extend(safeguard_waivers(rollout, timeline));
    waivers.extend(host_waivers(rollout));
    waivers.extend(edit_and_loss_waivers(rollout));
    waivers
}

/// The acknowledgements of test rows that were lost, or not read back.
fn test_row_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let mut waivers = Vec::new();
    if let Some(consent) = rollout.loss.as_ref().and_then(|loss| loss.acknowledged.as_ref()) {
        waivers.push(Waiver::new(WaiverKind::LostRows, "", &consent.by, &consent.reason));
    }
    if let Some(consent) = rollout.unverified.as_ref().and_then(|rows| rows.acknowledged.as_ref()) {
        waivers.push(Waiver::new(WaiverKind::UnverifiedRows, "", &consent.by, &consent.reason));
    }
    waivers
}

/// The consent that the versions may run together: an operator's word, or a proof's first use.
fn compatibility_waiver(rollout: &Rollout) -> Option<Waiver> {
    let evidence = rollout.plan.compatibility.evidence.as_ref()?;
    if evidence.kind == EvidenceKind::Operator {
        let (by, reason) =
            split_name_and_reason(&evidence.source).unwrap_or((&rollout.by, &evidence.source));
        return Some(Waiver::new(WaiverKind::Compatibility, "", by, reason));
    }
    let is_new_proof = evidence.kind == EvidenceKind::Site && evidence.first;
    is_new_proof.then(|| Waiver::new(WaiverKind::Proof, &evidence.source, &rollout.by, ""))
}

/// The consents to kill nodes, to roll back, and to override checks.
fn safeguard_waivers(rollout: &Rollout, timeline: &Timeline) -> Vec<Waiver> {
    let plan = &rollout.plan;
    let mut waivers = Vec::new();
    if plan.requested.as_ref().is_some_and(|it| it.allow_kill) {
        waivers.push(Waiver::new(WaiverKind::Kill, "", &rollout.by, ""));
    }
    for (by, reason) in &timeline.accepted_failures {
        waivers.push(Waiver::new(WaiverKind::Override, FAILED_VERSION, by, reason));
    }
    if let Some(consent) = &plan.rollback {
        waivers.push(Waiver::new(WaiverKind::RollbackRisk, "", &rollout.by, &consent.reason));
        if let Some(reference) = consent.vendor_confirmation() {
            waivers.push(Waiver::new(WaiverKind::VendorConfirmation, "", &rollout.by, reference));
        }
    }
    for it in &plan.overrides {
        waivers.push(Waiver::new(WaiverKind::Override, it.gate.as_str(), &it.by, &it.reason));
    }
    waivers
}

/// The consents that concern single hosts.
fn host_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let mut waivers = Vec::new();
    for run in &rollout.hosts {
        let host = run.host.as_str();
        if let Some(consent) = &run.acknowledged {
            waivers.push(Waiver::new(WaiverKind::FailedHost, host, &consent.by, &consent.reason));
        }
        if let Some(consent) = &run.disk_risk {
            waivers.push(Waiver::new(WaiverKind::DiskRisk, host, &consent.by, &consent.reason));
        }
        for vouch in &run.vouches {
            let subject = [host, vouch.fact.name()].join(", ");
            waivers.push(Waiver::new(WaiverKind::Vouch, &subject, &vouch.by, &vouch.reason));
        }
    }
    waivers
}

/// The choices about edited files, and about what a restart loses.
fn edit_and_loss_waivers(rollout: &Rollout) -> Vec<Waiver> {
    let plan = &rollout.plan;
    let mut waivers = Vec::new();
    for (kind, is_kept) in [(WaiverKind::KeptEdits, true), (WaiverKind::ReplacedEdits, false)] {
        if let Some(edits) = &plan.edits
            && let Some(files) =
                edits.describe(|it| it.needs_choice() && it.is_kept(edits.choice) == is_kept)
        {
            waivers.push(Waiver::new(kind, &files, &rollout.by, ""));
        }
    }
    for value in plan.expected_back.iter().map(|it| &it.digest).chain(&plan.expected_jobs) {
        waivers.push(Waiver::new(WaiverKind::ExpectedBack, value, &rollout.by, ""));
    }
    for loss in &plan.loss_consents() {
        waivers.push(Waiver::new(WaiverKind::AcceptedLoss, loss, &rollout.by, ""));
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
        repairs: Repairs,
        now_ms: u64,
    ) -> Self {
        let skipped = rollout.skipped_hosts();
        let summarize_host = |host: &HostStatus| {
            let lane = timeline.lanes.get(&host.host);
            let lane_ms = lane.and_then(|it| it.downtime_ms(status.ended_ms.unwrap_or(now_ms)));
            // Somebody may have started a left-down host by hand, so this is an upper bound.
            let full_outage = repairs.outages.get(&host.host);
            let full_outage_ms =
                full_outage.map(|it| it.duration_ms(status.ended_ms.unwrap_or(now_ms)));
            HostSummary {
                host: host.host.clone(),
                version: rollout.installed_version(&host.host).cloned(),
                downtime_ms: lane_ms.max(full_outage_ms),
                downtime_is_upper_bound: full_outage.is_some_and(|it| it.until_ms.is_some())
                    || lane.is_some_and(|it| it.is_upper_bound),
                down: full_outage.map_or_else(
                    || lane.is_some_and(|it| it.is_down()),
                    |it| it.until_ms.is_none(),
                ),
                skipped: skipped.contains(&host.host),
                units_down: host.units_down.clone(),
                missing_objects: host.missing_objects.clone(),
                backup: host.backup.clone().map(|(name, bytes)| Backup { name, bytes }),
            }
        };

        let has_writes = rollout.plan.canary != CanarySpec::Off && status.canary.acknowledged > 0;
        let lost_rows = status.data_loss.as_ref().map(|it| it.rows);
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
            lost_rows: lost_rows.or_else(|| has_writes.then_some(status.canary.lost)),
            data_loss: status.data_loss.clone(),
            unverified_rows: status.unverified_rows.clone(),
            halts: timeline.halts.iter().map(summarize_halt).collect(),
            waivers: waivers(rollout, timeline),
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
                    @let unmeasured = || translate("not measured: no test row was written").into_owned();
                    (fact("Longest write gap", self.longest_write_gap_ms.map_or_else(unmeasured, localized_duration)))
                    @if self.unverified_rows.is_some() && self.data_loss.is_none() { (fact("Lost test rows", translate("not known"))) }
                    @else { (fact("Lost test rows", self.lost_rows.map_or_else(unmeasured, format_count))) }
                    (fact("Verified backups", self.render_backups()))
                }
                @if self.halts.is_empty() { (fact("Halts", none())) }
                @if self.waivers.is_empty() { (fact("Waivers and overrides", none())) }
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
            @for it in &self.waivers {
                p.note.wait {
                    (label(it.kind.label())) (it.subject)
                    @if !it.subject.is_empty() && !it.reason.is_empty() { ": " } (it.reason) " " span.faint { "(" (it.by) ")" }
                }
            }
        }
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
        let mut stopped: Vec<(&HostSummary, u64)> =
            self.hosts.iter().filter_map(|it| Some((it, it.downtime_ms?))).collect();
        let count = stopped.len();
        if count > HOSTS_SHOWN {
            stopped.sort_by_key(|(_, ms)| Reverse(*ms));
            stopped.truncate(LONGEST_SHOWN);
        }
        html! {
            @if count == 0 { (translate("no host was stopped")) }
            @if count > HOSTS_SHOWN { span.item { (translate(&format!("the longest of {}", pluralize(count, "host")))) ":" } }
            @for (it, ms) in stopped {
                span.item { (it.host) " " b { (format_downtime(ms, it.downtime_is_upper_bound, it.down)) } } " "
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

/// `≤` marks an upper bound, `≥` a host that is still down.
pub(super) fn format_downtime(ms: u64, is_upper_bound: bool, is_down: bool) -> String {
    let sign = match (is_upper_bound, is_down) {
        (true, true) => "≈ ",
        (true, false) => "≤ ",
        (false, true) => "≥ ",
        (false, false) => "",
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
