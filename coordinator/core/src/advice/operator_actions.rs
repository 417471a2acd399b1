//! What an operator can do: which commands are accepted in which state, and what remains when
//! rollback is impossible.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, NodeAlias, Remedy, RolloutId, Token,
    fleet::RolloutOptions,
    host::{NodeFacts, NodeSpec},
    host_sequence::SequenceState,
    ids::NodeRole,
    plan::PlanRequest,
    reason::Reason,
    rollout::{HostPhase, RolloutState},
    status_view::ActionKind,
    step::Step,
    ways_out::repair_command,
};

use crate::{
    advice::{data_loss, rollback},
    state::{
        HostLock, HostRun, Rollout, StagingProgress, State, code_policy::code_policy, gate::Gate,
    },
};

/// Says how to start a node that nothing may restart.
pub(crate) fn start_now_remedy(
    state: &State,
    cluster: &ClusterId,
    host: &HostId,
    node: &NodeFacts,
) -> String {
    let NodeSpec { role, address, port, .. } = &node.spec;
    let as_root = |command: &str| format!("start it now, as root on {host}: `{command}`");
    let script = match role {
        _ if !node.unit.is_empty() => return as_root(&format!("systemctl start {}", node.unit)),
        _ if !node.start_command.is_empty() => return as_root(&node.start_command),
        NodeRole::Controller => "startController.sh",
        NodeRole::DdbAgent => "startAgent.sh",
        NodeRole::DataNode | NodeRole::ComputeNode if is_agent_isolated(state, cluster, host) => {
            let command = repair_command(cluster);
            return format!(
                "the isolation has stopped its DolphinDB agent, which would also start the isolated \
                 nodes. Repair {host} now: `{command}`"
            );
        }
        NodeRole::DataNode | NodeRole::ComputeNode => {
            let call = format!("startDataNode([\"{address}:{port}\"])");
            return format!("start it now: `{call}` on the leading DolphinDB controller");
        }
    };
    format!(
        "start it now on {host}, as DolphinDB's account and not as root: run your `{script}` in \
         its own directory"
    )
}

fn is_agent_isolated(state: &State, cluster: &ClusterId, host: &HostId) -> bool {
    state.isolations(cluster).filter(|(isolated, _)| *isolated == host).any(|(_, plan)| {
        let mut nodes = plan.host(host).into_iter().flat_map(|it| &it.nodes);
        nodes.any(|it| it.role == NodeRole::DdbAgent && plan.isolated.contains(&it.alias))
    })
}

/// Returns the command that declares a host dead. It includes the fencing token, so that nobody
/// types it from memory.
pub(crate) fn declare_dead_command(state: &State, host: &HostId) -> String {
    let token = known_tokens(state, host).pop_first().unwrap_or(state.last_token);
    format!("grayfin host declare-dead {host} --token {token}")
}

/// Returns the fencing tokens that an operator may have seen for a host. For each of its clusters:
/// those of the current lock and of broken locks, or the last one allocated if there is neither.
pub fn known_tokens(state: &State, host: &HostId) -> BTreeSet<Token> {
    let mut tokens = BTreeSet::new();
    let clusters = state.hosts.get(host).map(|e| e.clusters.clone()).unwrap_or_default();
    for cluster in clusters {
        let current = state.locks.get(&cluster).map(|current| current.token);
        let broken = state.broken.iter().filter(|b| b.cluster == cluster).map(|b| b.token);
        let previous_count = tokens.len();
        tokens.extend(current.into_iter().chain(broken));
        if tokens.len() == previous_count {
            tokens.insert(state.last_token);
        }
    }
    tokens
}

/// What an operator can do about a rollout as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RolloutAction {
    /// `grayfin rollout watch`: the rollout continues automatically.
    Watch,
    /// `grayfin rollout pause`.
    Pause,
    /// `grayfin rollout resume`.
    Resume,
    /// `grayfin rollout retry`.
    Retry,
    /// `grayfin rollout skip`.
    Skip,
    /// `grayfin rollout rollback-host`.
    RollbackHost,
    /// `grayfin rollout abort`.
    Abort,
    /// `grayfin rollout abort --leave-down`.
    LeaveDown,
}

impl RolloutAction {
    /// Returns the subcommand's name.
    pub const fn subcommand(self) -> &'static str {
        match self {
            Self::Watch => "watch",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Retry => "retry",
            Self::Skip => "skip",
            Self::RollbackHost => "rollback-host",
            Self::Abort | Self::LeaveDown => "abort",
        }
    }

    pub const fn kind(self) -> ActionKind {
        match self {
            Self::Watch => ActionKind::Watch,
            Self::Pause => ActionKind::Pause,
            Self::Resume => ActionKind::Resume,
            Self::Retry => ActionKind::Retry,
            Self::Skip => ActionKind::Skip,
            Self::RollbackHost => ActionKind::RollbackHost,
            Self::Abort => ActionKind::Abort,
            Self::LeaveDown => ActionKind::LeaveDown,
        }
    }

    pub fn command(self, rollout: &RolloutId) -> String {
        let options = if self == Self::LeaveDown { " --leave-down --reason REASON" } else { "" };
        format!("grayfin rollout {} {rollout}{options}", self.subcommand())
    }
}

/// Returns the actions that are accepted now, the most likely first.
pub fn possible_actions(state: &State, rollout: &Rollout) -> Vec<RolloutAction> {
    let mut actions = actions_by_state(state, rollout);
    if rollout.current_host().is_some_and(|run| state.is_left_down(&rollout.cluster, &run.host)) {
        // Skipping is useless: no other host can be locked while this one is left down.
        actions.retain(|action| *action != RolloutAction::Skip);
    }
    // Drop the actions that need an undo, but keep a sole action, such as a broken lock's abort.
    if host_without_undo(rollout).is_some() && actions.len() > 1 {
        actions.retain(|it| !matches!(it, RolloutAction::Abort | RolloutAction::RollbackHost));
        return actions;
    }

    let is_stuck = |run: &HostRun| {
        can_leave_down(run.sequence())
            && !is_busy(run)
            && read_only_reason(state, &rollout.cluster, &run.host, Work::UnderLock).is_none()
    };
    if rollout.plan.kind().controls_nodes() && locked_host(state, rollout).is_some_and(is_stuck) {
        actions.push(RolloutAction::LeaveDown);
    }
    actions
}

/// The host on which a lock of this rollout is open, even a broken one.
pub(crate) fn locked_host<'a>(state: &State, rollout: &'a Rollout) -> Option<&'a HostRun> {
    rollout
        .current_host()
        .filter(|run| run.token.is_some_and(|token| state.knows_lock(&run.host, token)))
}

/// Whether a host has a complete installation whose nodes do not come up: the new one, or the old
/// one after an undo.
pub(crate) const fn can_leave_down(sequence: Option<&SequenceState>) -> bool {
    matches!(sequence, Some(SequenceState::Failed { step, first_start, .. }) if *first_start || step.takes_nodes_down())
}

/// The host at work, if an abort would leave it down: it is stopped, has no undo, and its upgrade
/// is not under way.
pub(crate) fn host_without_undo(rollout: &Rollout) -> Option<&HostRun> {
    rollout.current_host().filter(|run| {
        let would_undo = matches!(run.phase(), HostPhase::Working { step } if step < Step::Upgrade)
            || has_failed_before_start(run);
        would_undo && run.may_be_down() && lacks_undo(rollout, run)
    })
}

/// Whether a host's files were replaced: before the plan, or during its stop.
pub(crate) fn lacks_undo(rollout: &Rollout, run: &HostRun) -> bool {
    rollout.plan.lacks_undo(&run.host)
        || matches!(
            run.sequence(),
            Some(SequenceState::Failed { code: Code::ExecutableReplaced, first_start: false, .. })
        )
}

/// Whether a plain abort would fail like the step before it. Missing objects do not keep a host
/// from coming up.
pub(crate) fn is_left_down_at_abort(sequence: Option<&SequenceState>) -> bool {
    let Some(SequenceState::Failed { first_start: true, code, .. }) = sequence else {
        return false;
    };
    code_policy(*code).failure.is_some_and(|rule| rule.check != Gate::MemoryLoss)
}

fn actions_by_state(state: &State, rollout: &Rollout) -> Vec<RolloutAction> {
    match rollout.state {
        RolloutState::Running if rollout.awaits_feeds() => {
            use RolloutAction::{Abort, Pause, Resume, Watch};
            vec![Watch, Resume, Pause, Abort]
        }
        RolloutState::Staging | RolloutState::Running => {
            vec![RolloutAction::Watch, RolloutAction::Pause, RolloutAction::Abort]
        }
        RolloutState::Paused => vec![RolloutAction::Resume, RolloutAction::Abort],
        RolloutState::Aborting => vec![RolloutAction::Watch],
        // Offer an abort: canary rows that were lost with a dead host would be re-read forever.
        RolloutState::Verifying => vec![RolloutAction::Watch, RolloutAction::Abort],
        RolloutState::Succeeded | RolloutState::Incomplete | RolloutState::Aborted => Vec::new(),
        RolloutState::Failed => {
            let mut unsettled_locks =
                state.broken.iter().filter(|b| b.rollout == rollout.id && !b.settled);
            // The host whose lock was broken is ordered to come up; then its lock is closed.
            match unsettled_locks.next().map(|broken| rollout.host(&broken.host)) {
                None => Vec::new(),
                Some(run) if run.is_some_and(is_undo_impossible) => {
                    vec![RolloutAction::Retry, RolloutAction::Abort]
                }
                Some(run) if run.is_some_and(has_failed_before_start) => {
                    vec![RolloutAction::Abort, RolloutAction::Retry]
                }
                Some(_) => vec![RolloutAction::Abort],
            }
        }
        RolloutState::Halted => halted_actions(state, rollout),
    }
}

fn halted_actions(state: &State, rollout: &Rollout) -> Vec<RolloutAction> {
    if let Some(run) = rollout.current_host() {
        return halted_host_actions(state, rollout, run);
    }
    let has_failed_staging = rollout
        .hosts
        .iter()
        .any(|h| !h.has_ended() && matches!(h.staging, StagingProgress::Failed { .. }));
    if has_failed_staging {
        vec![RolloutAction::Retry, RolloutAction::Skip, RolloutAction::Abort]
    } else {
        vec![RolloutAction::Resume, RolloutAction::Abort]
    }
}

/// The actions for a rollout that has halted at the host of `run`.
fn halted_host_actions(state: &State, rollout: &Rollout, run: &HostRun) -> Vec<RolloutAction> {
    if is_busy(run) {
        return vec![RolloutAction::Watch, RolloutAction::Abort];
    }
    if run.sequence() == Some(&SequenceState::Up) {
        return vec![RolloutAction::Resume, RolloutAction::Abort];
    }
    if rollout.plan.kind().is_turn() {
        return vec![RolloutAction::Retry, RolloutAction::Abort];
    }
    if is_undo_impossible(run) {
        // Only a retry brings this host up. The rollout can be aborted afterwards.
        return vec![RolloutAction::Retry];
    }

    match run.sequence() {
        Some(SequenceState::Failed { first_start: false, .. }) => {
            vec![RolloutAction::Retry, RolloutAction::RollbackHost, RolloutAction::Abort]
        }
        Some(SequenceState::Failed { .. }) => {
            vec![RolloutAction::Retry, RolloutAction::Abort]
        }
        // Skipping the host closes its lock, which must not rest on the report of a read-only
        // agent (S8).
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. })
            if read_only_reason(state, &rollout.cluster, &run.host, Work::UnderLock).is_some() =>
        {
            vec![RolloutAction::Retry, RolloutAction::Abort]
        }
        Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }) => {
            vec![RolloutAction::Retry, RolloutAction::Skip, RolloutAction::Abort]
        }
        Some(
            SequenceState::Up
            | SequenceState::Running { .. }
            | SequenceState::Lent
            | SequenceState::Closed,
        )
        | None => {
            vec![RolloutAction::Retry, RolloutAction::Abort]
        }
    }
}

/// Returns whether the host's agent is executing an order, whose outcome decides what is possible
/// next.
pub fn is_busy(run: &HostRun) -> bool {
    matches!(run.phase(), HostPhase::Working { .. } | HostPhase::Closing)
}

/// Returns whether a host runs the old version, or its changes were undone.
pub(crate) const fn is_on_old_version(run: &HostRun) -> bool {
    matches!(run.sequence(), Some(SequenceState::Refused { .. } | SequenceState::Undone { .. }))
}

/// Returns whether a host is down and cannot be rolled back because its metadata differs from its
/// backup. An operator's retry finishes the upgrade there.
pub(crate) const fn is_undo_impossible(run: &HostRun) -> bool {
    matches!(
        run.sequence(),
        Some(SequenceState::Failed { code: Code::UndoImpossible, first_start: false, .. })
    )
}

/// Returns whether a host failed before its first start and could not be rolled back. An operator
/// may retry the rollback, or have the upgrade finished.
pub(crate) const fn has_failed_before_start(run: &HostRun) -> bool {
    matches!(run.sequence(), Some(SequenceState::Failed { first_start: false, .. }))
}

/// Renders the possible actions as command lines.
pub fn suggested_commands(state: &State, rollout: &Rollout, wall_ms: u64) -> Vec<String> {
    let id = &rollout.id;
    if let Some(lock) = state.lock_of(id).filter(|lock| lock.forgotten) {
        // The rollout actions would be orders to a host agent that knows nothing of this lock.
        return vec![format_break_command(&rollout.cluster, lock)];
    }
    if let Some(lent_run) = rollout.hosts.iter().find(|run| run.is_lent()) {
        return vec![end_turn_command(&lent_run.host)];
    }

    let actions = possible_actions(state, rollout);
    if !actions.is_empty() {
        return actions.iter().map(|action| action.command(id)).collect();
    }

    if rollout.has_open_loss() {
        return vec![data_loss::acknowledge_command(id)];
    }
    if rollout.state == RolloutState::Succeeded || rollout.plan.kind().is_turn() {
        return vec![format!("grayfin rollout status {id}")];
    }
    if state.has_failed_hosts(&rollout.cluster) {
        return vec![repair_command(&rollout.cluster)];
    }
    vec![next_request(state, rollout).as_of(wall_ms).start_command()]
}

/// Whether a rollout is an upgrade to a version that has failed in its cluster.
pub(crate) fn has_failed_target(state: &State, rollout: &Rollout) -> bool {
    rollout.plan.kind().is_upgrade()
        && state.failed_version(&rollout.cluster, &rollout.plan.target).is_some()
}

/// Advises a fix, if a rollout's target has failed.
pub(crate) fn fix_remedy(state: &State, rollout: &Rollout) -> Option<String> {
    has_failed_target(state, rollout).then(|| describe_fix(rollout.repeat_request()))
}

/// Advises a fix in place of a request whose target has failed.
fn describe_fix(request: PlanRequest) -> String {
    let target = request.target.clone();
    let fix = request.for_fixed_version().start_command();
    format!("{target} has failed, so upgrade to a version with the fix: `{fix}`")
}

/// The request that is advised after a rollout which did not succeed.
pub(crate) fn next_request(state: &State, rollout: &Rollout) -> PlanRequest {
    let mut request = rollout.repeat_request();
    if !state.has_failed_hosts(&rollout.cluster) {
        request.repair.clear();
    }
    if has_failed_target(state, rollout) || rollback::has_failed(state, rollout) {
        return request.for_fixed_version();
    }

    // A restart must show that it has mended a failed host before it reaches another one.
    let has_failed = |run: &HostRun| state.failed_host(&rollout.cluster, &run.host).is_some();
    if rollout.hosts.iter().any(has_failed) {
        let hosts = rollout.hosts.iter().filter(|run| has_failed(run) || !run.is_upgraded());
        request.restart = rollout.plan.restart_of(hosts.map(|run| &run.host));
    }
    request
}

/// The request that upgrades a cluster, with the options of its last rollout to that version.
pub(crate) fn upgrade_request(
    state: &State,
    cluster: &ClusterId,
    target: &DdbVersion,
) -> PlanRequest {
    match state.upgrades_to(cluster, target).first() {
        Some(rollout) => PlanRequest { repair: Vec::new(), ..rollout.repeat_request() },
        None => RolloutOptions::default().plan_request(cluster, target, ""),
    }
}

/// Returns the command that ends the turn of a tool that is gone.
pub(crate) fn end_turn_command(host: &HostId) -> String {
    format!("grayfin turn {host} --end")
}

/// Describes how to recover a host whose agent has an unknown lock open (S8).
pub fn unknown_lock_remedy(cluster: &ClusterId, host: &HostId) -> String {
    format!(
        "the agent of `{host}` finishes or undoes its work automatically, or its log says that \
         the sequence needs a person: then put the host in order by hand. When every node there \
         is up, and no command of `grayfin turn` works on it, `grayfin host readmit \
         {cluster}/{host}`"
    )
}

/// Describes how to end a turn that the coordinators have forgotten.
pub fn unknown_turn_remedy(cluster: &ClusterId, host: &HostId) -> String {
    format!(
        "when nothing of that command runs any more, on any machine, and every node is up: \
         `grayfin host readmit {cluster}/{host}`"
    )
}

/// Returns the command that breaks a lock.
pub(crate) fn break_command(state: &State, lock: &HostLock) -> String {
    let rollout = state.rollouts.get(&lock.rollout);
    rollout.map_or_else(
        || "grayfin lock show".to_owned(),
        |it| format_break_command(&it.cluster, lock),
    )
}

fn format_break_command(cluster: &ClusterId, lock: &HostLock) -> String {
    format!("grayfin lock break {cluster} --token {}", lock.token)
}

/// The way out of a wait that not even an abort ends.
pub(crate) fn last_resort(command: &str) -> String {
    format!("only if that cannot be repaired: `{command}`")
}

/// What a host agent is needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// Its host is locked. A host that has rejoined since may work, but not under that lock.
    UnderLock,
    WithoutLock,
}

/// Returns why a host's agent is read-only, and how to recover the host (S8); `None` if it may
/// work.
pub(crate) fn read_only_reason(
    state: &State,
    cluster: &ClusterId,
    host: &HostId,
    work: Work,
) -> Option<Reason> {
    let is_locked = work == Work::UnderLock;
    let is_forgotten = |it: &&HostLock| is_locked && &it.host == host && it.forgotten;
    if let Some(lock) = state.locks.values().find(is_forgotten) {
        return Some(Reason::new(
            Code::StaleLedger,
            host.as_str(),
            format!(
                "it joined again while it was locked with fencing token {}: its new agent does \
                 not know what was begun there",
                lock.token
            ),
            format!(
                "start every node of `{host}`, check that nothing is half done there, then `{}`",
                format_break_command(cluster, lock)
            ),
        ));
    }

    let why = state.hosts.get(host)?.stale_ledger.as_ref()?;
    let lock = state.locks.get(cluster).filter(|lock| is_locked && &lock.host == host);
    // A lock in force there must be broken first.
    let first_step = lock
        .map_or_else(String::new, |lock| format!("`{}`, ", format_break_command(cluster, lock)));
    Some(Reason::new(
        Code::StaleLedger,
        host.as_str(),
        format!("its host agent is read-only until you readmit the host: {why}"),
        format!(
            "restore the newest copy of its ledger; if there is none, {first_step}start every \
             node there (install the new version by hand if the others refuse the old one), check \
             that nothing is half done, then `grayfin host readmit {cluster}/{host}`"
        ),
    ))
}

/// Returns whether the new version may have been started on a host, which rules out a rollback
/// (S12). A restored ledger may not know of the start, but rewritten metadata shows it.
pub fn may_have_started_new(run: &HostRun) -> bool {
    matches!(
        run.sequence(),
        Some(
            SequenceState::Failed { first_start: true, .. }
                | SequenceState::Failed { code: Code::UndoImpossible, .. }
                | SequenceState::Up
        )
    ) || matches!(run.sequence(), Some(SequenceState::Running { step }) if step.is_past_first_start())
}

/// Describes what remains possible after the first start, node by node (S12).
pub fn fix_forward_advice(rollout: &Rollout, run: &HostRun) -> Vec<String> {
    advise_nodes(rollout, run, &|_, _| true, |advice| format!("fix the cause and retry; {advice}"))
}

/// Describes how to fix forward only the nodes that are down and will not come up automatically, so
/// that healthy nodes raise no alarm.
pub fn repair_advice(
    rollout: &Rollout,
    run: &HostRun,
    is_down: &dyn Fn(&HostId, &NodeAlias) -> bool,
) -> Vec<String> {
    // The ways out say whether to retry.
    advise_nodes(rollout, run, is_down, str::to_owned)
}

/// Returns advice for each node that is down on a failed or halted host, and then a warning against
/// restoring the backup's metadata.
fn advise_nodes(
    rollout: &Rollout,
    run: &HostRun,
    is_down: &dyn Fn(&HostId, &NodeAlias) -> bool,
    phrase: fn(&str) -> String,
) -> Vec<String> {
    let host_plan = rollout.plan.host(&run.host);
    let is_progressing = !matches!(run.sequence(), Some(SequenceState::Failed { .. }))
        && rollout.state != RolloutState::Halted;
    let mut lines: Vec<String> = host_plan
        .iter()
        .flat_map(|host| &host.nodes)
        .filter(|node| !is_progressing && is_down(&run.host, &node.alias))
        .map(|node| format!("{} `{}`: {}", node.role, node.alias, phrase(role_advice(node.role))))
        .collect();

    if !lines.is_empty()
        && let Some((name, _)) = &run.backup
        && !name.is_empty()
    {
        lines.push(format!(
            "do not restore the metadata of the backup `{name}` on `{host}`: the cluster has gone \
             on writing, and stale metadata can lose committed data",
            host = run.host
        ));
    }
    lines
}

const fn role_advice(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Controller => {
            "if its metadata cannot be read, `grayfin help backups` has the vendor's steps to \
             rebuild it from the leader (never tried on a real server)"
        }
        NodeRole::DataNode => {
            "if its storage cannot be read, it can be filled again from the replicas on other \
             hosts (never tried on a real server)"
        }
        NodeRole::DdbAgent | NodeRole::ComputeNode => "it keeps no data and can be installed again",
    }
}

/// Describes how to bring back a disconnected host agent.
pub fn start_agent_remedy(host: &HostId) -> String {
    format!(
        "`systemctl start grayfin-agent` on {host}; if it ends again or is not let in, `sudo \
         grayfin-agent check-config` there says why"
    )
}

/// Describes where to look when a host agent stops probing.
pub(crate) fn reprobe_remedy(host: Option<&HostId>) -> Remedy {
    let command = host.map_or_else(
        || "`grayfin hosts`".to_owned(),
        |host| format!("`journalctl -u grayfin-agent` on {host}"),
    );
    Remedy::automatic("Grayfin probes again automatically")
        .then(format!("if this stays, see {command}"))
}
