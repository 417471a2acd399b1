//! The texts of the short log. Routine details are left to `--verbose`; all else stays whole.

use grayfin_coordinator_core::{state::code_policy::code_policy, status_view::describe_waits};
use grayfin_types::{
    Code,
    events::{Event, EventBody},
    host_sequence::ReportKind,
    proofs::EvidenceKind,
    status_view::Wait,
};
use unicode_width::UnicodeWidthStr;

use crate::event_text::describe_event;

/// What the time and the event's number leave of 100 columns.
const TEXT_COLUMNS: usize = 85;

/// Waits whose text names chunks.
const CHUNK_WAITS: [Code; 2] = [Code::ChunksRecovering, Code::ReplicasMissing];

/// Describes an event without its routine details.
pub(super) fn describe_briefly(event: &Event) -> String {
    if let EventBody::Granted { host, .. } = &event.body {
        return format!("{host}: its turn begins");
    }
    if let EventBody::Waiting { reasons } = &event.body
        && !reasons.is_empty()
    {
        return fit_waits(&describe_waits(reasons), |waits| format!("waits: {waits}"));
    }
    if let EventBody::Permit { host, action, allowed: false, reasons, .. } = &event.body {
        return fit_waits(&describe_waits(reasons), |waits| {
            format!("{host}: may not stop {action}: {waits}")
        });
    }

    let mut brief = event.clone();
    if let EventBody::Started { plan } = &mut brief.body {
        // These two cite a page of the vendor's. An accepted risk stays.
        plan.compatibility
            .evidence
            .take_if(|it| matches!(it.kind, EvidenceKind::Level | EvidenceKind::Tutorial));
    }
    if let EventBody::Reported { report } = &mut brief.body
        && let ReportKind::Finished { brief: Some(summary), .. } = &report.kind
    {
        report.detail.clone_from(summary);
    }
    describe_event(&brief)
}

/// Builds a line about waits. While it is too long, routine waits shrink, the last one first: to the
/// title of their code, and then to the code alone.
pub(super) fn fit_waits(waits: &[Wait], to_line: impl Fn(&str) -> String) -> String {
    let with_title: fn(Code) -> String = |code| format!("{} ({code})", code.title());
    let code_alone: fn(Code) -> String = |code| code.to_string();
    let describe = |wait: &Wait| {
        if CHUNK_WAITS.contains(&wait.code) {
            with_title(wait.code)
        } else {
            format!("{} ({})", wait.text, wait.code)
        }
    };
    let join = |parts: &[String]| {
        let mut parts = parts.to_vec();
        parts.dedup();
        to_line(&parts.join("; "))
    };

    let mut parts = Vec::from_iter(waits.iter().map(describe));
    for shorten in [with_title, code_alone] {
        for (index, wait) in waits.iter().enumerate().rev() {
            if code_policy(wait.code).is_routine
                && join(&parts).width() > TEXT_COLUMNS
                && let Some(part) = parts.get_mut(index)
            {
                *part = shorten(wait.code);
            }
        }
    }
    join(&parts)
}
