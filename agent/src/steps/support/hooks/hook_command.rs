//! Runs one of the site's hooks, with the environment that all of them get.

use std::time::Duration;

use grayfin_types::{
    Code, HostId,
    hooks::HookSubject,
    ids::NodeRole,
    text::{format_duration, millis, truncate_foreign},
};
use tokio::time::Instant;

use crate::{
    checks::why_not_runnable,
    config::Installation,
    process::{Helper, Owner, launch::Program},
    step_context::{StepError, process_error},
    step_summary::StepSummary,
    steps::support::hooks::account::site_program,
};

pub(in crate::steps) struct HookCommand<'a> {
    pub(in crate::steps) name: &'a str,
    pub(in crate::steps) argv: &'a [String],
    pub(in crate::steps) host: &'a HostId,
    pub(in crate::steps) installation: &'a Installation,
    pub(in crate::steps) subject: &'a HookSubject,
    pub(in crate::steps) outcome: &'a str,
}

pub(in crate::steps) struct HookSuccess {
    pub(in crate::steps) summary: StepSummary,
    /// Its lines that begin with `warning:`.
    pub(in crate::steps) warning: Option<String>,
}

const fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Controller => "controller",
        NodeRole::DdbAgent => "ddb_agent",
        NodeRole::DataNode => "data_node",
        NodeRole::ComputeNode => "compute_node",
    }
}

impl HookCommand<'_> {
    pub(in crate::steps) fn program(&self, owner: Owner) -> Result<Program, StepError> {
        let Self { name, argv: words, installation, subject, .. } = *self;
        if let Some(why) = why_not_runnable(words, &installation.work_dir, &installation.path) {
            return Err(StepError::new(Code::HookFailed, format!("the hook `{name}` {why}")));
        }

        let node_lines = subject.nodes.iter().map(|node| {
            [role_name(node.role), node.alias.as_str(), &node.address, &node.port.to_string()]
                .join(" ")
        });
        let (rollout, target) = subject
            .rollout
            .as_ref()
            .map(|(id, target)| (id.to_string(), target.to_string()))
            .unwrap_or_default();

        Ok(site_program(installation, owner, words, &installation.work_dir)
            .with_env("GRAYFIN_HOOK", name)
            .with_env("GRAYFIN_HOST", self.host.as_str())
            .with_env("GRAYFIN_CLUSTER", installation.cluster.as_str())
            .with_env("GRAYFIN_NODES", &Vec::from_iter(node_lines).join("\n"))
            .with_env("GRAYFIN_ROLLOUT", &rollout)
            .with_env("GRAYFIN_TARGET", &target)
            .with_env("GRAYFIN_OUTCOME", self.outcome))
    }

    /// Runs the hook to completion. Returns a summary, and the `warning:` lines of its output.
    pub(in crate::steps) async fn run(
        &self,
        helper: &Helper,
        program: &Program,
        timeout: Duration,
    ) -> Result<HookSuccess, StepError> {
        let name = self.name;
        let started_at = Instant::now();
        let outcome = helper.run(program, "", timeout).await.map_err(|e| {
            let error = process_error(&e, &format!("run the hook `{name}`"));
            StepError { code: Code::HookFailed, ..error }
        })?;

        let elapsed = format_duration(millis(started_at.elapsed()));
        let output = outcome.output_tail();
        if !outcome.succeeded() {
            let text = format!(
                "the hook `{name}` (`{}`) ended with {} after {elapsed}; it said: {output}",
                program.display(),
                outcome.status
            );
            return Err(StepError::new(Code::HookFailed, text));
        }

        let warnings = outcome.output.lines().filter_map(|line| line.strip_prefix("warning:"));
        let warnings = Vec::from_iter(warnings.map(str::trim)).join("; ");
        let summary = format!("`{name}` ended well after {elapsed}; it said: {output}");
        let is_silent = outcome.output.trim().is_empty();
        Ok(HookSuccess {
            summary: if is_silent { StepSummary::routine(summary) } else { summary.into() },
            warning: (!warnings.is_empty()).then(|| truncate_foreign(&warnings).into_owned()),
        })
    }
}
