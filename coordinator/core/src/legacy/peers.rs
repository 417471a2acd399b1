//! What `apply` does for older host agents and clients. Stored logs replay by it.

use grayfin_types::{
    Code,
    host_sequence::{Report, ReportKind, SequenceState},
    reason::Reason,
};

use crate::{
    apply::Applier,
    state::{OrderEntry, commands::OrderAnswered},
};

const UPGRADE_AGENTS: &str = "upgrade Grayfin's host agents; `grayfin hosts` shows their versions";

/// Needed up to format 8.
pub(crate) fn too_old_for_chunk_list(chunk: &str, count: u64, factor: u32, max: u32) -> Reason {
    let evidence = format!(
        "at least {count} chunks have fewer than {factor} replicas, and an older host agent \
         cannot keep a list of more than {max}"
    );
    Reason::new(Code::BaselineTooLarge, chunk, evidence, UPGRADE_AGENTS)
}

/// The report without what older clients would drop or refuse. They would find its event's hash
/// wrong.
///
/// Needed up to format 15.
pub(crate) fn report_for_event(report: &Report) -> Report {
    let mut stripped = report.clone();
    if let ReportKind::Finished {
        processes,
        missing_objects,
        failed_scripts,
        script_warnings,
        ..
    } = &mut stripped.kind
    {
        missing_objects.clear();
        failed_scripts.clear();
        script_warnings.clear();
        *processes = None;
    } else if let ReportKind::LeftDown { .. } = stripped.kind {
        stripped.kind = ReportKind::State { state: SequenceState::Closed };
    }
    stripped
}

impl Applier<'_> {
    /// A host agent that is too old cannot read the order. Then the vouch does not count here
    /// either.
    ///
    /// Needed up to format 10.
    pub(crate) fn handle_vouch_response(&mut self, order: &OrderEntry, answer: &OrderAnswered) {
        let id = &order.rollout;
        let host = &answer.host;
        if answer.code != Some(Code::BadRequest) || !self.is_lock_in_force(id, host, order.token) {
            return;
        }

        if let Some(run) = self.run_mut(id, host) {
            run.vouches.clear();
        }
        let evidence = format!("the host agent did not take the order up: {}", answer.why);
        let remedy = "upgrade Grayfin on this host, then type the command with `--override` again";
        self.halt_by_decision(id, &Reason::new(Code::BadRequest, host.as_str(), evidence, remedy));
    }
}
