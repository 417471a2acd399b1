//! The DolphinDB controller of this host and its temporary settings (S10): see
//! `grayfin_types::temporary_settings`.

use grayfin_types::{
    host::{NodeSpec, ProcessState},
    ids::NodeRole,
    reason::Observed,
    rule::test_breaks_rule,
    step::Direction,
    temporary_settings::TemporarySetting,
};
use tokio::time::Instant;

use crate::{
    ddb::{
        CallOptions, RedirectTag,
        catalogue::{
            self, Account, Function, RESUME_RECOVERY, SET_DATANODE_RESTART_INTERVAL,
            SUSPEND_RECOVERY,
        },
        pool::QueryError,
    },
    probe::{ApplyOutcome, LocalController, Prober},
};

impl Prober {
    /// Probes this host's controller. `None` on a host without one; an error if that is unknown.
    pub async fn probe_local_controller(&self) -> Result<Option<LocalController>, String> {
        self.0.pool.credentials().refresh();
        let local = self.0.probe_local().await;
        let local_nodes = self.topology(&local).await.local_nodes;
        if local_nodes.is_empty() {
            return Err("which nodes are this host's is unknown".to_owned());
        }
        let Some(spec) = local_nodes.into_iter().find(|spec| spec.role == NodeRole::Controller)
        else {
            return Ok(None);
        };

        let alias = spec.alias.clone();
        let process = match local.processes.state(&spec) {
            ProcessState::Running(id) => format!("{} {}", id.pid, id.start_ticks),
            ProcessState::Absent => {
                let interval_s = Observed::Unknown(format!("`{alias}` does not run"));
                return Ok(Some(LocalController { alias, process: None, interval_s }));
            }
            ProcessState::Unknown(why) => {
                return Err(format!("whether `{alias}` runs is unknown: {why}"));
            }
        };

        let (interval_s, is_changeable) =
            self.restart_interval(&spec, &local.configured.controller_cfg).await;
        let interval_s = match interval_s {
            // Report a fixed interval as unknown, so that no change is requested. The interlock
            // alone then keeps nodes from starting (rule S6).
            Observed::Known(seconds) if seconds > 0 && !is_changeable => Observed::Unknown(
                format!("it is configured as {seconds} s, and this version cannot change it"),
            ),
            Observed::Known(_) | Observed::Unknown(_) => interval_s,
        };
        Ok(Some(LocalController { alias, process: Some(process), interval_s }))
    }

    /// Changes a setting of this host's controller, or restores it.
    ///
    /// An abandoned call may still be queued in a stalled controller, and cannot be cancelled. So
    /// it carries its own start deadline, by the controller's clock: half of the time in which
    /// it must finish. When this returns, the call can no longer take effect.
    pub async fn apply_temporary_setting(
        &self,
        setting: TemporarySetting,
        direction: Direction,
    ) -> Result<ApplyOutcome, String> {
        let local = self.0.probe_local().await;
        let local_nodes = self.topology(&local).await.local_nodes;
        let spec = local_nodes.into_iter().find(|spec| spec.role == NodeRole::Controller);
        let Some(spec) = spec else {
            return Ok(ApplyOutcome::NotSent("this host has no DolphinDB controller".to_owned()));
        };

        let (command, arguments) = setting_call(setting, direction);
        let (error, was_sent) = match self.call_with_deadline(&spec, command, &arguments).await {
            Ok(Ok(())) => return Ok(ApplyOutcome::Done),
            Ok(Err(error)) => (error, true),
            Err(error) => (error, false),
        };

        let failure = |why| if was_sent { Err(why) } else { Ok(ApplyOutcome::NotSent(why)) };
        let why = format!("`{command}` on `{}`: {}", spec.alias, error.describe());
        let Some(error) = error.call_error() else { return failure(why) };
        if error.tag() == Some(RedirectTag::NotLeader) {
            return Ok(ApplyOutcome::OnlyAsLeader(why));
        }
        if error.tag() == Some(RedirectTag::NotReady) {
            return Ok(ApplyOutcome::NotSent(why));
        }

        let server_text = error.server_text().unwrap_or_default();
        let is_unparsed = server_text.starts_with("Syntax Error");
        // If the controller does not know the function or cannot parse the call, the setting was
        // never changed: there is nothing to restore.
        let is_command_unknown = error.is_unknown_function() && server_text.contains(command.name);
        if direction.is_undo() && (is_unparsed || is_command_unknown) {
            return Ok(ApplyOutcome::Done);
        }
        let is_unsupported = error.is_unknown_function() || is_unparsed;
        if !is_unsupported {
            return failure(why);
        }

        let is_suspending_recovery =
            setting == TemporarySetting::SuspendedRecovery && !direction.is_undo();
        if is_suspending_recovery && !self.is_recovery_disabled().await {
            return Err(format!(
                "{why}. This version cannot suspend recovery: type `grayfin rollout abort`, then \
                 start again with `--recovery allow`"
            ));
        }
        Ok(ApplyOutcome::Unsupported(why))
    }

    /// Sends a call with a start deadline, and waits until it has finished or can no longer start.
    /// The outer error means that the call was not sent; the inner result is that of the call.
    async fn call_with_deadline(
        &self,
        spec: &NodeSpec,
        command: &'static Function,
        arguments: &str,
    ) -> Result<Result<(), QueryError>, QueryError> {
        let pool = &self.0.pool;
        let timeout = self.0.options.effect;
        let mut lease = pool.open(spec, Account::Operate, self.0.options.probe).await?;
        let deadline_script = catalogue::set_call_deadline(command, timeout / 2);
        lease.run_script(&deadline_script, &CallOptions::normal(self.0.options.probe)).await?;

        let expires_at = Instant::now() + timeout;
        let script = match test_breaks_rule("calls-expire") {
            false => catalogue::call_before_deadline(command, arguments),
            true => catalogue::call_without_deadline(command, arguments),
        };
        let response = lease.run_script(&script, &CallOptions::normal(timeout)).await;
        let may_still_be_queued = response.as_ref().is_err_and(|error| !error.is_server());
        if may_still_be_queued {
            tokio::time::sleep_until(expires_at).await;
        }
        Ok(response.map(drop).map_err(QueryError::from))
    }
}

pub(super) fn setting_call(
    setting: TemporarySetting,
    direction: Direction,
) -> (&'static Function, String) {
    match (setting, direction) {
        (TemporarySetting::SuspendedRecovery, Direction::Forward) => {
            (&SUSPEND_RECOVERY, String::new())
        }
        (TemporarySetting::SuspendedRecovery, Direction::Undo) => (&RESUME_RECOVERY, String::new()),
        (TemporarySetting::RestartInterval { .. }, Direction::Forward) => {
            (&SET_DATANODE_RESTART_INTERVAL, "0".to_owned())
        }
        (TemporarySetting::RestartInterval { original_s }, Direction::Undo) => {
            let seconds = i32::try_from(original_s).unwrap_or(i32::MAX);
            (&SET_DATANODE_RESTART_INTERVAL, seconds.to_string())
        }
    }
}
