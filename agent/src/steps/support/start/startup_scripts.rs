//! Checks whether the site's startup scripts completed after a start (S13). A node skips the rest of
//! a script that fails, and starts all the same.

use std::time::Duration;

use grayfin_agent_core::entries::{FAILED_SCRIPTS, SCRIPT_WARNINGS};
use grayfin_types::{Code, NodeAlias};

use crate::{
    host::logs::scripts::{ScriptRun, ScriptState},
    probe::node_control::LocalNode,
    step_context::{Context, Key, Poller, StepError},
    step_summary::StepSummary,
    steps::support::{common::is_worker_role, host::HostSteps, start::start_logs::log_marks},
};

/// `postStart.dos` may run for ever, so its end is awaited only for this long.
const END_WAIT: Duration = Duration::from_secs(30);

/// A script's first line may follow the start marker by a moment.
const BEGIN_WAIT: Duration = Duration::from_secs(2);

/// The nodes whose failure was reported to an operator.
const REPORTED: Key<Vec<NodeAlias>> = Key::new("reported-scripts");

const ACCEPTED: Key<Vec<NodeAlias>> = Key::new(FAILED_SCRIPTS);

const WARNINGS: Key<Vec<String>> = Key::new(SCRIPT_WARNINGS);

pub(in crate::steps) enum ScriptVerdict {
    /// With a warning, or an empty text.
    Accepted(String),
    Failed(StepError),
}

struct ScriptFailure {
    node: NodeAlias,
    /// `None` if its previous start had it too.
    code: Option<Code>,
    text: String,
}

/// What the logs of this host's nodes show.
#[derive(Default)]
struct ScriptFindings {
    failures: Vec<ScriptFailure>,
    /// Doubts. They halt nothing, and the last screen names them.
    warnings: Vec<String>,
}

pub(in crate::steps) async fn read_script_runs(
    host: &HostSteps,
    ctx: &Context,
    node: &LocalNode,
) -> Result<Vec<ScriptRun>, StepError> {
    ctx.with_deadline(host.nodes(ctx).script_runs(node, &log_marks(ctx)?)).await
}

/// A failure is accepted if the previous start had it too, or by a retry after it was reported.
pub(in crate::steps) async fn judge_scripts(
    host: &HostSteps,
    ctx: &Context,
) -> Result<ScriptVerdict, StepError> {
    let ScriptFindings { failures, warnings } = read_findings(host, ctx).await?;
    let read_nodes = |key: &Key<Vec<NodeAlias>>| {
        ctx.read_journal(ctx.step(), key).map(|mut it| it.pop().unwrap_or_default())
    };
    let accepted: Vec<NodeAlias> = read_nodes(&ACCEPTED)?;
    let reported = read_nodes(&REPORTED)?;
    let is_accepted =
        |node: &NodeAlias| accepted.contains(node) || (ctx.is_ordered() && reported.contains(node));

    let nodes = Vec::from_iter(failures.iter().map(|it| it.node.clone()));
    let text = Vec::from_iter(failures.iter().map(|it| it.text.as_str())).join("; ");
    let codes = failures.iter().filter(|it| !is_accepted(&it.node)).filter_map(|it| it.code);
    if let Some(code) = codes.max_by_key(|code| *code == Code::StartupScriptRegressed) {
        ctx.append_journal(&REPORTED, &nodes)?;
        let remedy = "Run the rest of it by hand, then retry. A retry accepts the failure, on \
                      this host only";
        return Ok(ScriptVerdict::Failed(StepError::new(code, format!("{text}. {remedy}"))));
    }

    if nodes != accepted {
        ctx.append_journal(&ACCEPTED, &nodes)?;
    }
    if ctx.read_journal(ctx.step(), &WARNINGS)?.pop().unwrap_or_default() != warnings {
        ctx.append_journal(&WARNINGS, &warnings)?;
    }
    Ok(ScriptVerdict::Accepted(StepSummary::from_iter([text, warnings.join("; ")]).to_string()))
}

async fn read_findings(host: &HostSteps, ctx: &Context) -> Result<ScriptFindings, StepError> {
    let end_deadline = ctx.now() + END_WAIT.min(ctx.remaining() / 4);
    let begin_deadline = end_deadline.min(ctx.now() + BEGIN_WAIT);
    let is_repair = ctx.plan().failed_hosts.contains(&ctx.host_plan().host);

    let mut findings = ScriptFindings::default();
    let mut poller = Poller::default();
    for node in host.local_nodes(ctx, is_worker_role).await? {
        let alias = &node.spec.alias;
        let has_script = ctx.with_deadline(host.nodes(ctx).has_logged_script(alias)).await?;
        let is_pending = |runs: &[ScriptRun]| {
            (has_script && runs.is_empty() && ctx.now() < begin_deadline)
                || (runs.iter().any(|run| run.state.is_open()) && ctx.now() < end_deadline)
        };
        let mut runs = read_script_runs(host, ctx, &node).await?;
        while is_pending(&runs) {
            poller.pause(ctx).await?;
            runs = read_script_runs(host, ctx, &node).await?;
        }

        if (has_script && runs.is_empty()) || runs.iter().any(|it| it.state == ScriptState::Unknown)
        {
            findings.warnings.push(format!(
                "the log of `{alias}` does not show whether its startup script has completed"
            ));
        }
        runs.iter().for_each(|run| findings.add(alias, run, is_repair));
    }
    Ok(findings)
}

/// On a failed host, the previous start was that of the failed version, and excuses nothing. `None`
/// if it is unclear since which version the script fails.
fn state_before_failed_version(run: &ScriptRun) -> Option<&ScriptState> {
    match run.history.iter().rev().position(|it| *it == ScriptState::Completed) {
        Some(0 | 1) => Some(&ScriptState::Completed),
        Some(_) => None,
        None => run.history.iter().rev().nth(1),
    }
}

impl ScriptFindings {
    fn add(&mut self, node: &NodeAlias, run: &ScriptRun, is_repair: bool) {
        let Some(error) = &run.error else { return };
        let previous =
            if is_repair { state_before_failed_version(run) } else { run.history.last() };

        let (code, text) = match (run.state, previous) {
            (ScriptState::Completed, _) => {
                return self.warnings.push(format!(
                    "a startup script of `{node}` has completed, and an error was logged meanwhile: {error}"
                ));
            }
            (ScriptState::Doubtful, Some(ScriptState::Completed)) => (
                Some(Code::StartupScriptFailed),
                format!(
                    "a startup script of `{node}` has not completed, and may have failed: {error}"
                ),
            ),
            (ScriptState::Doubtful, _) => {
                return self.warnings.push(format!(
                    "a startup script of `{node}` has not completed, and this error may be its own: {error}"
                ));
            }
            (_, Some(ScriptState::Completed)) => (
                Some(Code::StartupScriptRegressed),
                format!("a startup script of `{node}` has failed, and completed before: {error}"),
            ),
            (_, Some(ScriptState::Failed | ScriptState::Doubtful)) => (
                None,
                format!(
                    "a startup script of `{node}` has failed, as at its previous start: {error}"
                ),
            ),
            (_, Some(ScriptState::Running | ScriptState::Unknown) | None) => (
                Some(Code::StartupScriptFailed),
                format!(
                    "a startup script of `{node}` has failed, and may have failed before: {error}"
                ),
            ),
        };
        self.failures.push(ScriptFailure { node: node.clone(), code, text });
    }
}

#[cfg(test)]
mod tests {
    use super::{ScriptState::*, *};
    use crate::host::logs::scripts::read_runs;

    #[test]
    fn a_version_is_blamed_only_for_a_sure_failure_of_a_script_that_completed_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node.log");
        let lines = "Executing the startup script: a.dos\n<ERROR> :The startup script failed.\n";
        std::fs::write(&log, lines).unwrap();
        let failed_run = read_runs(&log, None).unwrap().remove(0);

        let blamed = Some(Code::StartupScriptRegressed);
        let unblamed = Some(Code::StartupScriptFailed);
        for (state, history, is_repair, code) in [
            (Failed, &[Completed][..], false, blamed),
            (Failed, &[Completed, Failed], false, None),
            (Doubtful, &[Completed], false, unblamed),
            (Failed, &[Completed, Failed], true, blamed),
            (Failed, &[Completed, Failed, Failed], true, unblamed),
            (Failed, &[Failed, Failed], true, None),
        ] {
            let run = ScriptRun { state, history: history.to_vec(), ..failed_run.clone() };
            let mut findings = ScriptFindings::default();
            findings.add(&"n1".parse().unwrap(), &run, is_repair);
            assert_eq!(findings.failures[0].code, code, "{state:?} after {history:?}");
        }

        for (state, history) in
            [(Doubtful, &[][..]), (Doubtful, &[Running]), (Doubtful, &[Doubtful]), (Completed, &[])]
        {
            let run = ScriptRun { state, history: history.to_vec(), ..failed_run.clone() };
            let mut findings = ScriptFindings::default();
            findings.add(&"n1".parse().unwrap(), &run, false);
            assert_eq!((findings.failures.len(), findings.warnings.len()), (0, 1), "{run:?}");
        }
    }
}
