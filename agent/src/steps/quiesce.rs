//! Step `quiesce`: remember how everything runs, keep it from being restarted behind our back, and
//! take the DolphinDB agent and the nodes that it starts down.

use std::time::Duration;

use grayfin_types::{
    Code,
    host::{MemoryObject, NodeSpec, ProcessIdentity},
    ids::NodeRole,
    reason::Observed,
    rule::mutant_active,
    vouch::VouchedFact,
};
use serde_json::Value;

use crate::{
    checks::account::{changes_no_account, only_root_writes},
    config::StopMethod,
    files::write_durably,
    host::state_folders::BackupSource,
    probe::node_control::LocalNode,
    process::{LaunchSpec, boot_id, units::UnitState},
    step_context::{Backoff, Context, StepError, StepSummary, StopPermit, process_error},
    steps::{
        HostSteps, Precheck,
        account::{account_of, not_guessed},
        fail_point, file_error, names,
        start::{environment_file, start_command},
        stop::{DOWN, ROUNDS_MAX, UndoWait, controls, going_down, signal_to_stop},
        works_on_data,
    },
};

/// How the nodes ran before anything was touched.
const HOW: &str = "how-run";
/// What the units were like.
const UNITS: &str = "units";
/// What a backup consists of, by the configuration that ran.
const PARTS: &str = "backup-parts";

/// What was only in memory (S13).
const MEMORY: &str = "memory";

const NOTHING_RUNS: &str = "no data node, no compute node and no DolphinDB agent runs here";

impl HostSteps {
    pub(super) async fn check_quiesce(&self, ctx: &Context) -> Result<Precheck, StepError> {
        let here = self.nodes_here(ctx, goes_first).await?;
        let prepared = ctx.captured::<Vec<LaunchSpec>>(HOW)?.is_some()
            && ctx.captured::<Vec<BackupSource>>(PARTS)?.is_some()
            && ctx.captured::<Vec<MemoryObject>>(MEMORY)?.is_some();
        let prepared = prepared && self.is_out_of_service(ctx)?;
        if prepared && here.iter().all(|node| node.process.is_none()) && self.kept(ctx).await? {
            return Ok(Precheck::AlreadyDone);
        }
        Ok(Precheck::Ready)
    }

    /// The vendor stops data nodes before their DolphinDB agent. That order is safe only where no controller starts them
    /// again. Elsewhere the agent goes first, unless it would take them along.
    pub(super) async fn quiesce(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        if ctx.captured::<bool>(DOWN)?.is_none() {
            // One may have ended since the guard looked: the host agent may have been away meanwhile.
            self.everything_runs(ctx).await?;
        }
        let mut seen = vec![self.copy_early(ctx).await?];
        self.capture_all(ctx).await?;
        let out_of_service = self.out_of_service(ctx).await?;
        self.capture_tied(ctx).await?;
        self.keep_units_down(ctx).await?;
        fail_point("step.quiesce.kept_down");
        let running = self.running_here(ctx, goes_first).await?;
        let (working, agents): (Vec<_>, Vec<_>) =
            running.into_iter().partition(|node| works_on_data(node.spec.role));
        if working.is_empty() && agents.is_empty() {
            return Ok(joined([NOTHING_RUNS.to_owned(), out_of_service]));
        }
        let specs: Vec<NodeSpec> = working.iter().map(|node| node.spec.clone()).collect();
        let flushed = ctx.with_deadline(self.nodes(ctx).flush(ctx, &specs)).await??;
        seen.extend([out_of_service, flushed.0]);
        if let Err(why) = self.outlive_their_agent(ctx, &agents, &working).await? {
            seen.push(format!("the data nodes went before the DolphinDB agent: {why}"));
            seen.push(self.take_down(ctx, &working).await?);
            seen.push(self.take_agents_down(ctx, &agents).await?);
        } else if self.restarts_are_off(ctx).await? {
            seen.push(self.take_down_with_follower(ctx, &working).await?);
            seen.push(self.take_agents_down(ctx, &agents).await?);
            fail_point("step.quiesce.agent_down");
        } else {
            seen.push(self.take_agents_down(ctx, &agents).await?);
            fail_point("step.quiesce.agent_down");
            seen.push(self.take_down_with_follower(ctx, &working).await?);
        }
        seen.push(self.take_down_again(ctx).await?);
        Ok(joined(seen))
    }

    /// Any controller may lead by the time that a node has ended, so all are asked.
    async fn restarts_are_off(&self, ctx: &Context) -> Result<bool, StepError> {
        let nodes = ctx.plan().hosts.iter().flat_map(|host| &host.nodes);
        let controllers: Vec<NodeSpec> =
            nodes.filter(|node| node.role == NodeRole::Controller).cloned().collect();
        ctx.with_deadline(self.nodes(ctx).restarts_are_off(&controllers)).await
    }

    /// Takes down what has come back: a watchdog of the site looks every minute, and data nodes may take longer to end.
    async fn take_down_again(&self, ctx: &Context) -> Result<String, StepError> {
        let mut seen = Vec::new();
        for _ in 0..ROUNDS_MAX {
            if self.running_here(ctx, goes_first).await?.is_empty() {
                break;
            }
            self.hold_executable(ctx).await?;
            let back = self.running_here(ctx, goes_first).await?;
            if back.is_empty() {
                break;
            }
            let names = names(back.iter().map(|node| &node.spec.alias));
            let ended = self.take_agents_down(ctx, &back).await?;
            seen.push(format!("somebody had started {names} again; {ended}"));
        }
        Ok(joined(seen).0)
    }

    /// Takes data and compute nodes down and, while they end, a controller that does not lead: they have no
    /// use for it, and the host is back sooner. It has a permit and a guard of its own. One that may not go yet is
    /// left to step `stop`, which asks again.
    async fn take_down_with_follower(
        &self,
        ctx: &Context,
        working: &[LocalNode],
    ) -> Result<String, StepError> {
        if working.is_empty() {
            return Ok(String::new());
        }
        self.let_go(ctx, working).await?;
        signal_to_stop(ctx, working)?;
        let mut ending = Box::pin(self.see_end(ctx, working));
        let asking = Box::pin(self.follower_that_may_go(ctx));
        let follower = tokio::select! {
            biased;
            ended = &mut ending => return ended,
            follower = asking => follower,
        };
        let Some((permit, follower)) = follower else { return ending.await };
        // Both are waited for, whatever becomes of one of them.
        let (ended, with_them) = tokio::join!(ending, self.end_follower(ctx, permit, follower));
        Ok(joined([ended?, with_them?]).0)
    }

    /// Finds a controller of this host that follows another one, and that may go down now.
    async fn follower_that_may_go(&self, ctx: &Context) -> Option<(StopPermit, LocalNode)> {
        if matches!(ctx.installation().stop, StopMethod::Script(_)) {
            // It ends all that is left.
            return None;
        }
        for controller in self.running_here(ctx, |role| role == NodeRole::Controller).await.ok()? {
            let look = ctx
                .with_deadline(self.nodes(ctx).look(ctx, &controller, &Value::Null))
                .await
                .ok()?;
            let alias = controller.spec.alias.clone();
            if matches!(look.leader, Some(Observed::Known(leader)) if leader != alias) {
                let (permit, _seen) = self.may_stop(ctx, &[alias]).await.ok()?;
                return Some((permit, controller));
            }
        }
        None
    }

    /// Ends it, and has systemd know that, as with a DolphinDB agent.
    async fn end_follower(
        &self,
        ctx: &Context,
        permit: StopPermit,
        follower: LocalNode,
    ) -> Result<String, StepError> {
        let follower = [follower];
        if going_down(ctx, permit, &follower)?.is_err() {
            return Ok(String::new());
        }
        signal_to_stop(ctx, &follower)?;
        let ended = self.see_end(ctx, &follower).await?;
        self.settle_units_of(ctx, |one| follower.iter().any(|node| node.spec == one.spec)).await?;
        Ok(ended)
    }

    /// Looks whether data and compute nodes are proven to go on when their DolphinDB agent ends; says why
    /// not.
    async fn outlive_their_agent(
        &self,
        ctx: &Context,
        agents: &[LocalNode],
        working: &[LocalNode],
    ) -> Result<Result<(), String>, StepError> {
        let how = self.how_run(ctx)?;
        let others: Vec<ProcessIdentity> =
            working.iter().filter_map(|node| node.process.clone()).collect();
        for agent in agents {
            let Some(process) = &agent.process else { continue };
            let how = how.iter().find(|one| one.spec.alias == agent.spec.alias);
            let unit = how.map_or("", |one| one.unit.as_str());
            let spared =
                ctx.with_deadline(self.systemctl(ctx).spares(process, unit, &others)).await?;
            if spared.is_err() {
                return Ok(spared);
            }
        }
        Ok(Ok(()))
    }

    /// Takes the DolphinDB agent down, and has systemd know that: a unit that cannot be masked would
    /// restart it while its nodes still write out what they hold.
    async fn take_agents_down(
        &self,
        ctx: &Context,
        agents: &[LocalNode],
    ) -> Result<String, StepError> {
        let ended = self.take_down(ctx, agents).await?;
        if !agents.is_empty() {
            self.settle_units_of(ctx, |one| one.spec.role == NodeRole::DdbAgent).await?;
        }
        Ok(ended)
    }

    async fn settle_units_of(
        &self,
        ctx: &Context,
        wanted: impl Fn(&LaunchSpec) -> bool,
    ) -> Result<(), StepError> {
        let how = self.how_run(ctx)?;
        let units: Vec<&str> =
            how.iter().filter(|one| wanted(one)).map(|one| one.unit.as_str()).collect();
        self.settle_units(ctx, |unit| units.contains(&unit)).await
    }

    pub(super) async fn verify_quiesce(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        let here = self.nodes_here(ctx, goes_first).await?;
        let left = here.iter().filter(|node| node.process.is_some()).map(|node| &node.spec.alias);
        let left = names(left);
        if !left.is_empty() {
            return Err(StepError::new(Code::StopFailed, format!("{left} still run")));
        }
        if !self.kept(ctx).await? {
            let text = "a systemd unit of this installation can be started again: find out who has unmasked it, \
                and retry";
            return Err(StepError::new(Code::StopFailed, text));
        }
        let nodes = names(here.iter().map(|node| &node.spec.alias));
        Ok(format!("down: {nodes}").into())
    }

    /// Starts everything that went down here, and lets systemd start units again.
    pub(super) async fn undo_quiesce(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        let seen = self.bring_back(ctx).await?;
        // The nodes first: this may take a while.
        self.drop_early(ctx).await;
        Ok(seen)
    }

    async fn bring_back(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        self.release_units(ctx).await?;
        if self.untouched(ctx).await? {
            return Ok("nothing was stopped".into());
        }
        self.put_executable_back(ctx).await?;
        // If `stop` was undone before, these run already. If it never began, they may be down for another
        // reason.
        self.start_controlling_nodes(ctx).await?;
        self.start_working_nodes(ctx).await?;
        if self.told_are_gone(ctx, |_| true, UndoWait::All).await? {
            self.start_controlling_nodes(ctx).await?;
            self.start_working_nodes(ctx).await?;
        }
        self.old_version_answers(ctx).await
    }

    /// Tells whether there is nothing to start again: nothing was stopped in this lock, and nothing
    /// has gone down for another reason (a reboot, in which masked units did not start).
    pub(super) async fn untouched(&self, ctx: &Context) -> Result<bool, StepError> {
        if mutant_active("stopped-is-started-again") {
            return Ok(true);
        }
        if ctx.captured::<bool>(DOWN)?.is_some() {
            return Ok(false);
        }
        if ctx.captured::<Vec<LaunchSpec>>(HOW)?.is_none() {
            return Ok(true);
        }
        Ok(self.nodes_here(ctx, |_| true).await?.iter().all(|node| node.process.is_some()))
    }

    /// Everything that cannot be found out any more once the nodes are down (S10).
    async fn capture_all(&self, ctx: &Context) -> Result<(), StepError> {
        if ctx.captured::<Vec<LaunchSpec>>(HOW)?.is_none() {
            let how = self.look_how(ctx).await?;
            ctx.capture(HOW, &how)?;
        }
        if ctx.captured::<Vec<BackupSource>>(PARTS)?.is_none() {
            ctx.capture(PARTS, &self.select_parts(ctx).await?)?;
        }
        self.capture_same(ctx).await?;
        if ctx.captured::<Vec<MemoryObject>>(MEMORY)?.is_none() {
            self.working_nodes_are_ready(ctx).await?;
            ctx.capture(MEMORY, &self.memory_now(ctx).await?.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Waits for nodes that load: the machine may have been restarted since the guard looked.
    async fn working_nodes_are_ready(&self, ctx: &Context) -> Result<(), StepError> {
        let limit = Duration::from_millis(ctx.plan().policy.start_timeout_ms);
        let (begun, mut pauses) = (ctx.now(), Backoff::default());
        loop {
            let mut loading = Vec::new();
            for node in self.running_here(ctx, works_on_data).await? {
                match ctx.with_deadline(self.nodes(ctx).look(ctx, &node, &Value::Null)).await?.ready
                {
                    Observed::Known(true) => {}
                    Observed::Unknown(_) if ctx.is_vouched(VouchedFact::Readiness) => {}
                    Observed::Known(false) => loading.push(format!("`{}` loads", node.spec.alias)),
                    Observed::Unknown(why) => loading.push(format!("`{}`: {why}", node.spec.alias)),
                }
            }
            if loading.is_empty() {
                return Ok(());
            }
            if ctx.now().duration_since(begun) >= limit {
                let text = format!("not ready, so nothing was stopped: {}", loading.join("; "));
                return Err(StepError::new(Code::FactUnknown, text));
            }
            pauses.pause(ctx).await?;
        }
    }

    async fn look_how(&self, ctx: &Context) -> Result<Vec<LaunchSpec>, StepError> {
        let failed = |e: crate::process::Error| process_error(&e, "see how the nodes run");
        let boot = boot_id().map_err(|e| {
            StepError::new(Code::FactUnknown, format!("read the machine's boot id: {e}"))
        })?;
        let systemctl = self.systemctl(ctx);
        let (mut all, mut down) = (Vec::new(), Vec::new());
        for (at, node) in self.nodes_here(ctx, |_| true).await?.into_iter().enumerate() {
            let spec = &node.spec;
            let configured = ctx.installation().units.of(spec).map(str::to_owned);
            let Some(identity) = &node.process else {
                down.push((at, node.spec, configured.unwrap_or_default()));
                continue;
            };
            let unit = match configured {
                Some(unit) => Some(unit),
                None if works_on_data(spec.role) => None,
                None => systemctl.unit_of(identity).await.map_err(failed)?,
            };
            let how =
                LaunchSpec::of(spec, identity, &unit.unwrap_or_default(), &boot).map_err(failed)?;
            self.keep_environment(ctx, &how)?;
            all.push(how);
        }
        for (at, spec, unit) in down {
            let owner = account_of(ctx.installation(), &all)?;
            all.insert(at, LaunchSpec { unit, ..LaunchSpec::assumed(&spec, owner, &boot) });
        }
        // Checked before anything is stopped: a script that may not be run could not start the node again.
        for how in all.iter().filter(|how| how.unit.is_empty() && controls(how.spec.role)) {
            let command = start_command(ctx.installation(), how.spec.role);
            not_guessed(&how.owner, ctx.installation(), &all)?;
            only_root_writes(&how.owner, ctx.installation(), command)?;
            changes_no_account(&how.owner, ctx.installation(), command)?;
        }
        Ok(all)
    }

    /// The environment goes into a file of its own that only root reads, and is removed with the lock.
    fn keep_environment(&self, ctx: &Context, how: &LaunchSpec) -> Result<(), StepError> {
        let path = environment_file(ctx, &how.spec.alias);
        let bytes = serde_json::to_vec(&how.environment()).unwrap_or_default();
        write_durably(&*self.disk, &path, &bytes, 0o600)
            .map_err(|e| file_error(ctx, Code::FactUnknown, &e))
    }

    /// How the nodes ran, as captured.
    pub(super) fn how_run(&self, ctx: &Context) -> Result<Vec<LaunchSpec>, StepError> {
        ctx.captured(HOW)?.ok_or_else(|| {
            StepError::new(Code::Internal, "how the nodes ran was not captured in this lock")
        })
    }

    /// What a backup consists of, as captured.
    pub(super) fn parts(&self, ctx: &Context) -> Result<Vec<BackupSource>, StepError> {
        ctx.captured(PARTS)?.ok_or_else(|| {
            StepError::new(Code::Internal, "the parts of a backup were not captured in this lock")
        })
    }

    /// What was in memory only, as captured.
    pub(super) fn memory_before(&self, ctx: &Context) -> Result<Vec<MemoryObject>, StepError> {
        Ok(ctx.captured(MEMORY)?.unwrap_or_default())
    }

    async fn keep_units_down(&self, ctx: &Context) -> Result<(), StepError> {
        let failed = |e: crate::process::Error| process_error(&e, "keep a systemd unit down");
        let systemctl = self.systemctl(ctx);
        if ctx.captured::<Vec<UnitState>>(UNITS)?.is_none() {
            let mut before = Vec::new();
            for unit in units_of(&self.how_run(ctx)?) {
                let state = ctx.with_deadline(systemctl.show(&unit)).await?.map_err(failed)?;
                if state.load == "not-found" {
                    let text = format!(
                        "there is no systemd unit `{unit}`: correct `[installation.units]`"
                    );
                    return Err(StepError::new(Code::ConfigUnreadable, text));
                }
                before.push(state);
            }
            ctx.capture(UNITS, &before)?;
        }
        for before in self.units_before(ctx)? {
            ctx.with_deadline(systemctl.keep_down(&before)).await?.map_err(failed)?;
        }
        Ok(())
    }

    pub(super) fn units_before(&self, ctx: &Context) -> Result<Vec<UnitState>, StepError> {
        Ok(ctx.captured(UNITS)?.unwrap_or_default())
    }

    /// Tells whether no unit can bring a node back.
    async fn kept(&self, ctx: &Context) -> Result<bool, StepError> {
        let Some(units) = ctx.captured::<Vec<UnitState>>(UNITS)? else { return Ok(false) };
        for before in units {
            let now = ctx.with_deadline(self.systemctl(ctx).show(&before.name)).await?;
            let now = now.map_err(|e| process_error(&e, "look at a systemd unit"))?;
            if !before.is_kept_down(&now) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lets units be started again, as they could be before.
    pub(super) async fn release_units(&self, ctx: &Context) -> Result<(), StepError> {
        for before in self.units_before(ctx)? {
            let released = ctx.with_deadline(self.systemctl(ctx).release(&before)).await?;
            released.map_err(|e| process_error(&e, "release a systemd unit"))?;
        }
        Ok(())
    }
}

/// What was seen, in one sentence.
pub(super) fn joined(seen: impl IntoIterator<Item = String>) -> StepSummary {
    let seen: Vec<String> = seen.into_iter().filter(|words| !words.is_empty()).collect();
    seen.join("; ").into()
}

/// The units of the nodes, each once.
pub(super) fn units_of(how: &[LaunchSpec]) -> Vec<String> {
    let mut units: Vec<String> =
        how.iter().map(|one| one.unit.clone()).filter(|unit| !unit.is_empty()).collect();
    units.sort();
    units.dedup();
    units
}

/// All but the controllers go down in this step.
fn goes_first(role: NodeRole) -> bool {
    role != NodeRole::Controller
}
