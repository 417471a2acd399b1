//! Selects the events of the short log: each host's milestones, waits that last, and every warning.
//!
//! All times are those of the events, so a log that is read later has the same lines.

use std::collections::BTreeMap;

use grayfin_coordinator_core::state::code_policy::{Cause, code_policy};
use grayfin_types::{
    CanaryState, Code, HostId, NodeAlias, Seq,
    events::{Event, EventBody},
    host_sequence::{Report, ReportKind, SequenceState, node_state},
    reason::{CheckReport, Reason},
    rollout::{CanaryStatus, RolloutState},
    step::Step,
};

use super::short_text::describe_briefly;
use crate::event_text::describe_event;

/// A wait shows once it has lasted this long.
const WAIT_MS: u64 = 10_000;

/// A long step shows its progress at this interval.
const PROGRESS_MS: u64 = 60_000;

/// A line of the short log.
#[derive(Debug)]
pub(crate) struct Line {
    pub(super) at_ms: u64,
    /// `None` for a wait that was held back while a later event was printed, to keep the order.
    pub(super) seq: Option<Seq>,
    pub(super) text: String,
}

type ReasonKey = (Code, String);

/// The chunks that a wait names are examples, which change while it lasts.
fn reason_key(why: &Reason) -> ReasonKey {
    let names_chunk =
        matches!(why.code, Code::ChunksRecovering | Code::ReplicasMissing | Code::ReplicaAtRisk);
    (why.code, if names_chunk { String::new() } else { why.subject.clone() })
}

/// What may end by itself within seconds.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WaitKind {
    Check(ReasonKey),
    Permit,
    /// A write fails whenever the canary's node is stopped.
    Canary,
}

#[derive(Debug)]
struct OpenWait {
    /// When it is to be shown; `None` once it has been.
    due_ms: Option<u64>,
    /// The newest event that names it.
    event: Event,
}

#[derive(Debug, Default)]
pub(crate) struct ShortLog {
    waits: BTreeMap<WaitKind, OpenWait>,
    /// The newest event that was printed, and the time and text of the last line.
    last_seq: Seq,
    last_line_ms: u64,
    last_text: String,
    /// The rollout is halted or paused.
    is_suspended: bool,
    has_leader: bool,
    /// The reasons of the newest permit that was denied.
    denial: Vec<ReasonKey>,
    canary: CanaryStatus,
    site_check: Option<(Option<HostId>, CheckReport)>,
    /// When a node's remark was last printed, by its text up to the first number.
    remarks: BTreeMap<(NodeAlias, String), u64>,
}

impl ShortLog {
    /// Takes the next event, and returns the lines to print.
    pub(crate) fn push(&mut self, event: &Event) -> Vec<Line> {
        let mut lines = self.due_lines(event.at_ms);
        if let EventBody::State { state } = event.body {
            lines.extend(self.change_state(state, event.at_ms));
        }
        let is_shown = self.record_event(event);
        if is_shown {
            lines.push(self.line(event, event.at_ms));
        }
        lines
    }

    /// The waits that have lasted long enough by now.
    pub(crate) fn due_lines(&mut self, now_ms: u64) -> Vec<Line> {
        let mut lines = Vec::new();
        loop {
            let pending = self.waits.values().filter_map(|it| Some((it.due_ms?, &it.event)));
            let next = pending.filter(|(due_ms, _)| *due_ms <= now_ms).min_by_key(|it| it.0);
            let Some((due_ms, event)) = next else { return lines };
            lines.push(self.line(&event.clone(), due_ms));
        }
    }

    /// Notes that the caller has printed a line of its own.
    pub(crate) fn on_reminder(&mut self, at_ms: u64) {
        self.last_line_ms = self.last_line_ms.max(at_ms);
    }

    fn line(&mut self, event: &Event, now_ms: u64) -> Line {
        let is_stop_reason = self.is_suspended && matches!(event.body, EventBody::Waiting { .. });
        let text = if is_stop_reason { describe_event(event) } else { describe_briefly(event) };
        self.line_with_text(event, text, now_ms)
    }

    fn line_with_text(&mut self, event: &Event, text: String, now_ms: u64) -> Line {
        for wait in self.waits.values_mut().filter(|it| it.event.seq == event.seq) {
            wait.due_ms = None;
        }
        let is_overtaken =
            event.seq < self.last_seq || (event.at_ms + 1..=now_ms).contains(&self.last_line_ms);
        self.last_seq = self.last_seq.max(event.seq);
        self.last_line_ms = now_ms;
        self.last_text.clone_from(&text);

        if is_overtaken {
            Line { at_ms: now_ms, seq: None, text }
        } else {
            Line { at_ms: event.at_ms, seq: Some(event.seq), text }
        }
    }

    /// Returns the reason of a halt or a failure, however new it is.
    fn change_state(&mut self, state: RolloutState, now_ms: u64) -> Option<Line> {
        self.is_suspended = matches!(state, RolloutState::Halted | RolloutState::Paused);
        let has_reason =
            matches!(state, RolloutState::Halted | RolloutState::Failed | RolloutState::Incomplete);
        let (_, wait) = self.waits.iter().find(|(kind, _)| matches!(kind, WaitKind::Check(_)))?;
        let event = wait.event.clone();
        let text = describe_event(&event);
        (has_reason && text != self.last_text).then(|| self.line_with_text(&event, text, now_ms))
    }

    /// Opens a wait, or updates its event. Returns whether it has not been shown yet.
    fn hold(&mut self, kind: WaitKind, event: &Event) -> bool {
        let due_ms = self
            .waits
            .get(&kind)
            .map_or_else(|| Some(event.at_ms.saturating_add(WAIT_MS)), |it| it.due_ms);
        self.waits.insert(kind, OpenWait { due_ms, event: event.clone() });
        due_ms.is_some()
    }

    /// Ends a wait. Returns whether it was shown.
    fn release(&mut self, kind: &WaitKind) -> bool {
        self.waits.remove(kind).is_some_and(|it| it.due_ms.is_none())
    }

    /// Updates the open waits and what was last seen. Returns whether the event gets a line now.
    fn record_event(&mut self, event: &Event) -> bool {
        match &event.body {
            EventBody::Started { .. }
            | EventBody::Granted { .. }
            | EventBody::HostVerified { .. }
            | EventBody::Skipped { .. }
            | EventBody::Operator { .. }
            | EventBody::State { .. }
            | EventBody::FinalVerification { .. }
            | EventBody::Lease { .. } => true,
            EventBody::TokenAllocated { .. }
            | EventBody::Promised { .. }
            | EventBody::Released { .. } => false,
            EventBody::Gates { host, findings } => match event.body.site_check() {
                Some(finding) => self.update_site_check(host.as_ref(), finding),
                None => {
                    findings.iter().any(|it| it.overridden.is_some() || it.is_unjudged_pipeline())
                }
            },
            EventBody::Baseline { chunks, kept } => !chunks.is_empty() || *kept > 0,
            EventBody::Permit { allowed: true, .. } => self.release(&WaitKind::Permit),
            EventBody::Permit { allowed: false, reasons, .. } => self.update_denial(reasons, event),
            EventBody::Reported { report } => self.is_report_shown(report, event.at_ms),
            EventBody::LeaderChanged { from, .. } => {
                let is_change = self.has_leader || from.is_some();
                self.has_leader = true;
                is_change
            }
            EventBody::Waiting { reasons } => self.update_checks(reasons, event),
            EventBody::Canary { canary } => self.update_canary(canary, event),
            EventBody::Debt { state, .. } => {
                !matches!(state.as_str(), "recorded" | "in force" | "paid")
            }
        }
    }

    /// Remembers the result of a site check. Returns whether it differs from the last one.
    fn update_site_check(&mut self, host: Option<&HostId>, finding: &CheckReport) -> bool {
        let result = Some((host.cloned(), finding.clone()));
        let has_changed = result != self.site_check;
        self.site_check = result;
        has_changed
    }

    /// Holds a denied permit as a wait, which begins anew if its reasons have changed. Returns
    /// whether to show it at once.
    fn update_denial(&mut self, reasons: &[Reason], event: &Event) -> bool {
        let keys: Vec<ReasonKey> = reasons.iter().map(reason_key).collect();
        if keys != self.denial {
            self.denial = keys;
            self.release(&WaitKind::Permit);
        }
        let is_unshown = self.hold(WaitKind::Permit, event);
        is_unshown && reasons.iter().any(is_warning)
    }

    /// Returns whether a reason must be shown at once.
    fn update_checks(&mut self, reasons: &[Reason], event: &Event) -> bool {
        self.waits.retain(|kind, _| {
            !matches!(kind, WaitKind::Check(key) if reasons.iter().all(|why| reason_key(why) != *key))
        });
        let mut is_urgent = false;
        for why in reasons {
            let is_new = self.hold(WaitKind::Check(reason_key(why)), event);
            is_urgent |= is_new && is_warning(why) || self.is_suspended;
        }
        is_urgent
    }

    /// Returns whether rows are lost or doubled, or writes have resumed after a failure that was
    /// shown.
    fn update_canary(&mut self, canary: &CanaryStatus, event: &Event) -> bool {
        let previous = std::mem::replace(&mut self.canary, canary.clone());
        let is_worse = canary.lost > previous.lost
            || canary.duplicates > previous.duplicates
            || canary.state == CanaryState::Off && previous.state != CanaryState::Off;
        let failing = failing_writes(canary);
        let failing_before = failing_writes(&previous);
        let was_shown = failing != failing_before && self.release(&WaitKind::Canary);
        if failing > 0 {
            self.hold(WaitKind::Canary, event);
        }
        is_worse || was_shown && failing < failing_before
    }

    fn is_report_shown(&mut self, report: &Report, at_ms: u64) -> bool {
        match &report.kind {
            ReportKind::Started => report.undo || !report.detail.is_empty(),
            ReportKind::Progress { .. } => at_ms.saturating_sub(self.last_line_ms) >= PROGRESS_MS,
            ReportKind::Finished { .. } => report.undo || is_milestone(report),
            ReportKind::Failed { .. } | ReportKind::LeftDown { .. } => true,
            ReportKind::Node { alias, state } => self.is_remark_due(alias, state, at_ms),
            ReportKind::State { state } => {
                self.release(&WaitKind::Permit);
                match state {
                    SequenceState::Running { .. } => false,
                    SequenceState::Closed => !report.detail.is_empty(),
                    SequenceState::Lent
                    | SequenceState::Up
                    | SequenceState::Refused { .. }
                    | SequenceState::Undone { .. }
                    | SequenceState::Failed { .. } => true,
                }
            }
        }
    }

    /// Any text but a routine state is a warning, or says what takes long. It is repeated with new
    /// times.
    fn is_remark_due(&mut self, alias: &NodeAlias, state: &str, at_ms: u64) -> bool {
        use node_state::{READY, STARTED, STARTING, STOPPED, STOPPING};
        if matches!(state, STOPPING | STOPPED | STARTING | STARTED | READY) {
            return false;
        }

        let key = (
            alias.clone(),
            state.split(' ').take_while(|word| !word.starts_with(char::is_numeric)).collect(),
        );
        let is_due = self
            .remarks
            .get(&key)
            .is_none_or(|last_ms| at_ms.saturating_sub(*last_ms) >= PROGRESS_MS);
        if is_due {
            self.remarks.insert(key, at_ms);
        }
        is_due
    }
}

/// The summaries of `quiesce` and `join` name cut queries, accepted losses, the output of hooks and
/// unapplied settings.
const fn is_milestone(report: &Report) -> bool {
    match report.step {
        Step::Quiesce | Step::Stop | Step::Backup | Step::Upgrade | Step::Join => true,
        // Under the lock it is only repeated.
        Step::Stage => report.token.0 == 0,
        Step::Guard | Step::Start => false,
    }
}

/// Whether no healthy rollout waits for this.
fn is_warning(why: &Reason) -> bool {
    let policy = code_policy(why.code);
    matches!(policy.cause, Cause::Node | Cause::Site) || policy.offers_rollback || policy.is_alarm
}

/// How many of the canary and its engines cannot write.
fn failing_writes(canary: &CanaryStatus) -> usize {
    canary.engines.iter().map(|it| &it.problem).chain([&canary.problem]).flatten().count()
}
