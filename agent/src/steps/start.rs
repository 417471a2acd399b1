//! Step `start`, and what undoing needs of it: the interlock off, then the controllers, the DolphinDB
//! agent, and the data and compute nodes through the leader, each the way it ran before.

use std::{os::unix::fs::MetadataExt, time::Duration};

use grayfin_types::{
    Code, NodeAlias,
    facts::{NodeRole, NodeSpec, Probe, ProcessIdentity},
};
use serde_json::Value;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    Context, Precheck, Seen, StepError,
    attempts::Pace,
    host::{HostSteps, fail_point, names, process_error, shown, works_on_data},
    interlock::Lock,
    join::may_be,
    nodes::{Asked, NodeHere},
    starting::{Still, environment_of, gave_up, has_failed, note_given_up, note_start},
    taken::who_has,
    waiting::Pauses,
};
use crate::{
    config::Installation,
    files::LookAt,
    process::{Family, HowRun, identity::is_alive},
    threads::may_block_in,
};

/// Between two orders to the leader to start nodes that have not appeared, if it may have taken the
/// first: its DolphinDB agent has to connect first, which takes a heartbeat or two.
const ASK_AGAIN: Duration = Duration::from_secs(3);

/// The same if it did not take it, because nobody leads at that moment or the agent is not connected
/// yet: the first of several pauses that grow to [`ASK_AGAIN`]. A node that it started in spite of its
/// words has a process by then.
const NOT_TAKEN_AGAIN: Duration = Duration::from_millis(20);

/// A node that has lived for so long has its port, though it may load for long before it answers. One whose port is
/// taken is gone within a moment.
const SETTLED: Duration = Duration::from_secs(5);

/// How long data nodes stay down because their controller does not take its temporary settings again.
const SET_AGAIN_MAX: Duration = Duration::from_secs(30);

/// What the logs' ends were before anything was started.
const MARKS: &str = "log-marks";

impl HostSteps {
    pub(super) async fn check_start(&self, ctx: &Context) -> Result<Precheck, StepError> {
        let here = self.nodes_here(ctx, |_| true).await?;
        let all_run = here.iter().all(|node| self.runs_new(ctx, node));
        if all_run && self.interlock(ctx).look() == Lock::Off {
            return Ok(Precheck::AlreadyDone);
        }
        Ok(Precheck::Ready)
    }

    pub(super) async fn start(&self, ctx: &Context) -> Result<Seen, StepError> {
        if let Some(before) = gave_up(ctx) {
            return Err(before);
        }
        let done = self.start_all(ctx).await;
        if let Err(error) = &done {
            note_given_up(ctx, error);
        }
        done
    }

    async fn start_all(&self, ctx: &Context) -> Result<Seen, StepError> {
        self.mark_logs(ctx).await?;
        self.put_executable_back(ctx).await?;
        let this = self.clone();
        ctx.blocking(move |ctx| this.is_executable(ctx)).await?;
        fail_point("step.start.unlocked");
        self.release_units(ctx).await?;
        self.start_controlling_nodes(ctx).await?;
        fail_point("step.start.controlling_up");
        self.start_working_nodes(ctx).await?;
        fail_point("step.start.working_up");
        Ok("every node of this host was started".into())
    }

    /// Without its executable bit nothing would start, and nobody would say why: the scripts that
    /// start nodes do so in the background.
    fn is_executable(&self, ctx: &Context) -> Result<(), StepError> {
        let path = self.interlock(ctx).open;
        let mode = path.look_behind().map_or(0, |found| found.mode());
        if mode & 0o111 != 0 {
            return Ok(());
        }
        let text = format!("{} is not executable: `chmod a+x` it and retry", shown(&path));
        Err(StepError::new(Code::StartFailed, text))
    }

    pub(super) async fn verify_start(&self, ctx: &Context) -> Result<Seen, StepError> {
        let here = self.nodes_here(ctx, |_| true).await?;
        let down: Vec<&NodeHere> = here.iter().filter(|node| !self.runs_new(ctx, node)).collect();
        if !down.is_empty() {
            let names = names(down.iter().map(|node| &node.spec.alias));
            let open = shown(&self.interlock(ctx).open);
            let mut text = format!("did not start from {open}: {names}");
            for node in down {
                if let Some(process) = &node.process {
                    let (pid, other) = (process.pid, &process.executable);
                    text.push_str(&format!("; process {pid} runs `{other}`: end it, and retry"));
                } else {
                    text.push_str(&self.last_words(ctx, &node.spec).await);
                }
            }
            return Err(StepError::new(Code::StartFailed, text));
        }
        Ok(format!("{} nodes run", here.len()).into())
    }

    /// Tells whether a node runs the executable that is in its place now.
    pub(super) fn runs_new(&self, ctx: &Context, node: &NodeHere) -> bool {
        let open = self.interlock(ctx).open;
        let real = open.real().unwrap_or(open);
        node.process.as_ref().is_some_and(|process| {
            !process.executable_deleted && std::path::Path::new(&process.executable) == real
        })
    }

    /// Controllers first, each until it answers; then the DolphinDB agent.
    pub(super) async fn start_controlling_nodes(&self, ctx: &Context) -> Result<(), StepError> {
        self.data_are_there(ctx).await?;
        let how = self.how_run(ctx)?;
        let marks = self.marks(ctx)?;
        let wave = |role| how.iter().filter(move |one| one.spec.role == role);
        for one in wave(NodeRole::Controller) {
            self.start_until_it_answers(ctx, one, &marks).await?;
        }
        let agents = async {
            for one in wave(NodeRole::DdbAgent) {
                self.start_until_it_answers(ctx, one, &marks).await?;
            }
            Ok(())
        };
        let Some(one) = wave(NodeRole::Controller).next() else { return agents.await };
        self.set_again(ctx, &one.spec.alias).await?;
        // With a controller that answers the metadata are no longer as they were. So the data nodes, which come next,
        // need not wait for this write.
        let (noted, started) = tokio::join!(self.note_told_to_start(ctx), agents);
        noted.and(started)
    }

    /// The controller has forgotten with its process that recovery is suspended while this host is down, and
    /// that it starts nothing. It is told again before anything else of the host runs. One that does not take it
    /// keeps the data nodes down for a while, and no longer: they are needed more.
    async fn set_again(&self, ctx: &Context, alias: &NodeAlias) -> Result<(), StepError> {
        let until = ctx.now() + SET_AGAIN_MAX.min(ctx.remaining() / 4);
        let mut pauses = Pauses::default();
        loop {
            let why = match ctx.until(timeout_at(until, ctx.set_again())).await? {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(why)) => why,
                Err(_) => "it does not answer".to_owned(),
            };
            if ctx.now() >= until {
                ctx.node(alias, &format!("runs without its temporary settings: {why}"));
                return Ok(());
            }
            pauses.pause(ctx).await?;
        }
    }

    /// Starts a controller or DolphinDB agent the way it ran: unit, or configured command as the
    /// owner, with the environment, limits, umask and cgroup that it had. Returns what the command began.
    pub(super) async fn start_one(
        &self,
        ctx: &Context,
        how: &HowRun,
    ) -> Result<Option<Family>, StepError> {
        let alias = &how.spec.alias;
        self.interlock(ctx).nothing_half_restored()?;
        let failed = |e: crate::process::Error| process_error(&e, &format!("start `{alias}`"));
        if !how.unit.is_empty() {
            note_start(ctx, alias, None);
            let started = ctx.until(self.systemctl(ctx).start(&how.unit)).await?;
            let Err(error) = started else { return Ok(None) };
            if matches!(error, crate::process::Error::Timeout { .. }) {
                // Systemd goes on with it: some start commands return when the node is ready, minutes later.
                return Ok(None);
            }
            let (unit, why) = (&how.unit, crate::files::chain(&error));
            let said = self.last_words(ctx, &how.spec).await;
            let text = format!(
                "`{unit}` of `{alias}` does not start: {why}{said}; see `journalctl -u {unit}`"
            );
            return Err(StepError::new(Code::StartFailed, text));
        }
        let installation = ctx.installation();
        let command = start_command(installation, how.spec.role);
        let environment = environment_of(ctx, how);
        let program = how.program(command, &installation.work_dir, environment, &installation.path);
        let started = ctx.until(self.run_command(ctx, alias, &program)).await?;
        started.map(Some).map_err(failed)
    }

    /// Data and compute nodes: those with a unit by it, the others through the leader, asked again
    /// while they do not appear.
    pub(super) async fn start_working_nodes(&self, ctx: &Context) -> Result<(), StepError> {
        self.note_told_to_start(ctx).await?;
        let how = self.how_run(ctx)?;
        let working = how.iter().filter(|one| works_on_data(one.spec.role));
        let (by_unit, by_leader): (Vec<&HowRun>, Vec<&HowRun>) =
            working.partition(|one| !one.unit.is_empty());
        // Side by side: each may load for minutes.
        let mut starting = JoinSet::new();
        for one in by_unit {
            let (this, ctx, one, marks) =
                (self.clone(), ctx.clone(), one.clone(), self.marks(ctx)?);
            let start = async move { this.start_until_it_answers(&ctx, &one, &marks).await };
            starting.spawn(may_block_in(start));
        }
        let specs: Vec<NodeSpec> = by_leader.iter().map(|one| one.spec.clone()).collect();
        self.start_through_leader(ctx, &specs).await?;
        while let Some(started) = starting.join_next().await {
            started
                .map_err(|e| StepError::new(Code::Internal, format!("a start broke off: {e}")))??;
        }
        Ok(())
    }

    async fn start_through_leader(
        &self,
        ctx: &Context,
        specs: &[NodeSpec],
    ) -> Result<(), StepError> {
        let limit = Duration::from_millis(ctx.plan().policy.start_timeout_ms).min(ctx.remaining());
        let (deadline, mut still) = (ctx.now() + limit, Still::new(ctx, limit));
        let mut asked_at: Option<Instant> = None;
        let (mut again, mut growing, mut apart) = (ASK_AGAIN, NOT_TAKEN_AGAIN, ASK_AGAIN);
        let (attempts, mut taken) = (ctx.plan().policy.start_attempts.max(1), 0);
        let mut pace = Pace::new(ctx, limit);
        let mut why = String::new();
        let (mut pauses, mut up_since) = (Pauses::default(), None);
        loop {
            let (mut missing, mut up) = (Vec::new(), Vec::new());
            for spec in specs {
                let node = self.node(ctx, spec).await?;
                if alive(&node)?.is_none() { &mut missing } else { &mut up }.push(node);
            }
            if missing.is_empty() {
                let since = *up_since.get_or_insert_with(|| ctx.now());
                if self.all_answer(ctx, &up).await? || since.elapsed() >= SETTLED {
                    specs.iter().for_each(|spec| ctx.node(&spec.alias, "started"));
                    return Ok(());
                }
                pauses.pause(ctx).await?;
                continue;
            }
            up_since = None;
            let due = asked_at.is_none_or(|at| at.elapsed() >= again);
            let gone =
                due && asked_at.is_some() && missing.iter().all(|node| has_failed(ctx, node));
            if gone || ctx.now() >= deadline {
                let (said, has_port) = self.words_of_missing(ctx, &missing).await?;
                let left = pace.left(ctx, has_port);
                let in_vain = ctx.first_start() && taken >= attempts && left.is_zero();
                if in_vain || ctx.now() >= deadline {
                    let names = names(missing.iter().map(|node| &node.spec.alias));
                    let text =
                        format!("{names} did not start through the leading controller{why}{said}");
                    return Err(StepError::new(Code::StartFailed, text));
                }
                for node in &missing {
                    ctx.trouble(&node.spec.alias, said.trim_start_matches("; "), left);
                }
                apart = pace.next().max(ASK_AGAIN);
            }
            if due {
                if asked_at.is_none() {
                    for node in &missing {
                        note_start(ctx, &node.spec.alias, None);
                        ctx.node(&node.spec.alias, "starting");
                    }
                }
                let wanted: Vec<NodeSpec> = missing.iter().map(|node| node.spec.clone()).collect();
                (why, again) = match ctx.until(self.nodes(ctx).ask_start(ctx, &wanted)).await? {
                    Asked::Taken => {
                        taken += 1;
                        ("; it took the order".to_owned(), apart)
                    }
                    Asked::NotTaken(text) => {
                        let pause = growing;
                        growing = (growing * 2).min(ASK_AGAIN);
                        (format!("; it did not take the order: {text}"), pause)
                    }
                    Asked::Unknown(text) => {
                        (format!("; it is unknown what it did: {text}"), ASK_AGAIN)
                    }
                };
                asked_at = Some(ctx.now());
                pauses = Pauses::default();
            }
            still.tell(ctx, missing.iter().map(|node| (node, "it has no process yet")));
            pauses.pause(ctx).await?;
        }
    }

    async fn all_answer(&self, ctx: &Context, nodes: &[NodeHere]) -> Result<bool, StepError> {
        let marks = self.marks(ctx)?;
        for node in nodes {
            let look = ctx.until(self.nodes(ctx).look(ctx, node, &marks)).await?;
            if !matches!(look.version, Probe::Known(_)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What nodes that are not there said last, and whether somebody else has the port of one.
    async fn words_of_missing(
        &self,
        ctx: &Context,
        missing: &[NodeHere],
    ) -> Result<(String, bool), StepError> {
        let (mut said, mut has_port) = (String::new(), false);
        for node in missing {
            said.push_str(&self.last_words(ctx, &node.spec).await);
            if let Some(whose) = who_has(ctx, &node.spec).await? {
                said.push_str(&format!("; {whose}"));
                has_port = true;
            }
        }
        Ok((said, has_port))
    }

    pub(super) async fn node(&self, ctx: &Context, spec: &NodeSpec) -> Result<NodeHere, StepError> {
        let here = self.nodes_here(ctx, |_| true).await?;
        here.into_iter().find(|node| node.spec.alias == spec.alias).ok_or_else(|| {
            let text = format!(
                "`{}` is not configured for this host any more: put it back into the configuration of the cluster, and \
                 retry",
                spec.alias
            );
            StepError::new(Code::NodesDiffer, text)
        })
    }

    pub(super) async fn process_of(
        &self,
        ctx: &Context,
        spec: &NodeSpec,
    ) -> Result<Option<ProcessIdentity>, StepError> {
        alive(&self.node(ctx, spec).await?)
    }

    async fn mark_logs(&self, ctx: &Context) -> Result<(), StepError> {
        if ctx.captured::<Value>(MARKS)?.is_none() {
            let here = self.nodes_here(ctx, |_| true).await?;
            let marks = ctx.until(self.nodes(ctx).mark_logs(ctx, &here)).await?;
            // A log that cannot be looked at keeps no node down: that it answers has to do.
            let marks = marks.unwrap_or_else(|error| {
                tracing::warn!(%error, "the start marker is not looked for");
                Value::Null
            });
            ctx.capture(MARKS, &marks)?;
        }
        Ok(())
    }

    /// Where the logs ended before the first start; null if nothing was started yet.
    pub(super) fn marks(&self, ctx: &Context) -> Result<Value, StepError> {
        Ok(ctx.captured(MARKS)?.unwrap_or(Value::Null))
    }

    /// After an undo: every node of the host answers with the version that it had, and is ready.
    pub(super) async fn old_version_answers(&self, ctx: &Context) -> Result<Seen, StepError> {
        let (mut pauses, mut still) = (Pauses::default(), Still::new(ctx, ctx.remaining()));
        loop {
            let mut waiting = Vec::new();
            let here = self.nodes_here(ctx, |_| true).await?;
            if here.iter().any(|node| node.process.is_none() && works_on_data(node.spec.role)) {
                // One that was still on its way down when it was counted as up.
                self.start_working_nodes(ctx).await?;
            }
            for node in here {
                let look = ctx.until(self.nodes(ctx).look(ctx, &node, &Value::Null)).await?;
                let alias = &node.spec.alias;
                match (&look.version, &look.ready) {
                    (Probe::Known(version), _)
                        if ctx
                            .host_plan()
                            .from
                            .as_ref()
                            .is_some_and(|from| !may_be(version, from)) =>
                    {
                        let text = format!("`{alias}` answers with {version} after the undo");
                        return Err(StepError::new(Code::UndoFailed, text));
                    }
                    (Probe::Known(_), Probe::Known(true)) => {}
                    (Probe::Known(_), Probe::Known(false)) => {
                        waiting.push((node, "it is not ready".to_owned()));
                    }
                    (Probe::Unknown(why), _) | (_, Probe::Unknown(why)) => {
                        waiting.push((node, why.clone()));
                    }
                }
            }
            if waiting.is_empty() {
                return Ok("every node of this host answers with its old version".into());
            }
            still.tell(ctx, waiting.iter().map(|(node, why)| (node, why.as_str())));
            if ctx.check().is_err() {
                let text = format!("not up again: {}", self.what_is_missing(ctx, &waiting).await);
                return Err(StepError::new(Code::UndoFailed, text));
            }
            if let Err(stop) = pauses.pause(ctx).await {
                let missing = self.what_is_missing(ctx, &waiting).await;
                let text = format!("{}; not up again: {missing}", stop.message);
                return Err(StepError::new(stop.code, text));
            }
        }
    }
}

/// What starts a controller or a DolphinDB agent.
pub(super) fn start_command(installation: &Installation, role: NodeRole) -> &[String] {
    match role {
        NodeRole::Controller => &installation.start_controller,
        NodeRole::DdbAgent | NodeRole::DataNode | NodeRole::ComputeNode => {
            &installation.start_ddb_agent
        }
    }
}

/// The process of a node if it still lives.
fn alive(node: &NodeHere) -> Result<Option<ProcessIdentity>, StepError> {
    let Some(identity) = &node.process else { return Ok(None) };
    let alive = is_alive(identity).map_err(|e| process_error(&e, "look at a process"))?;
    Ok(alive.then(|| identity.clone()))
}
