//! Other tools that take turns (`grayfin turn`), and the rule for them: while a tool lives, no other host is locked.
//!
//! A tool is two things that can die apart. The *client* is the command line: it asks, renews, and gives back. The *job*
//! is the work on the host, which reboots it or stops its nodes. A signal or a lost connection ends the client's child
//! and not the job. A reboot ends both, but only if they run on that host.
//!
//! With `--reboots` the client's child may exit long before the job, whose last act is the reboot.
//!
//! Only seeds from [`TOOLS_FROM`] on have tools, so the others stay what they were.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::turns::{RENEWAL_FRESH_MS, ToolExit},
    plan,
    state::{
        HostRun, Rollout, TurnHandover,
        commands::{ControlAction, TurnChange},
        rollout::RolloutStart,
    },
};
use grayfin_types::{
    Code, RolloutId, Token,
    plan::{MaintenanceTurn, PlanRequest},
    rollout::RolloutState,
};

use crate::{group::hasher, operator::policy, rng::Rng, world::World};

/// The first seed with tools: see [`crate::run::seed_ranges`].
pub const TOOLS_FROM: u64 = 30_000_000_000_000;

/// Makes another random stream of the same seed.
const STREAM: u64 = 0x0070_0015;

/// A client acts this often.
const POLL_MS: u64 = 100;

/// Its `--wait`.
const WAIT_MS: u64 = 20_000;

const NAME: &str = "ssh";

/// The tools of a run.
#[derive(Debug)]
pub struct Tools {
    dice: Rng,
    all: Vec<Tool>,
    next_poll_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Asks,
    Waits,
    Runs,
    Releases,
    Gone,
}

#[derive(Debug, Clone)]
struct Tool {
    host: usize,
    /// The boot in which it began, if it runs on that host.
    local: Option<u64>,
    /// It was given `--reboots`.
    reboots: bool,
    /// With that, the host's boot ID before the job.
    boot_id: String,
    /// The client's child exits then.
    exits_ms: u64,
    client: Client,
    begins_ms: u64,
    renewed_ms: u64,
    turn: Option<RolloutId>,
    token: Option<Token>,
    /// The job lives until then.
    job_ends_ms: u64,
    /// Somebody starts the nodes after the job, from then on.
    starts_nodes_ms: u64,
}

impl Tools {
    /// Draws the tools of a cluster with so many hosts.
    pub(crate) fn new(seed: u64, hosts: usize) -> Self {
        let mut dice = Rng::new(seed ^ STREAM);
        let count = if seed >= TOOLS_FROM { dice.between(2, 3) } else { 0 };
        let tool = |_| Tool {
            host: dice.index(hosts),
            local: dice.percent(30).then_some(0),
            reboots: false,
            boot_id: String::new(),
            exits_ms: 0,
            client: Client::Asks,
            begins_ms: dice.between(300, 3_000),
            renewed_ms: 0,
            turn: None,
            token: None,
            job_ends_ms: 0,
            starts_nodes_ms: 0,
        };
        let mut all: Vec<Tool> = (0..count).map(tool).collect();
        let mut options = Rng::new(seed ^ STREAM.reverse_bits());
        for tool in &mut all {
            tool.reboots = options.percent(25);
        }
        Self { dice, all, next_poll_ms: 0 }
    }

    /// Tells whether a job lives. Nobody vouches for a host meanwhile.
    pub(crate) fn has_live_job(&self, now_ms: u64) -> bool {
        self.all.iter().any(|tool| tool.job_ends_ms > now_ms)
    }

    /// Tells whether a client or a job is still there.
    pub(crate) fn are_busy(&self, now_ms: u64) -> bool {
        self.has_live_job(now_ms) || self.all.iter().any(|tool| tool.client != Client::Gone)
    }

    /// Draws whether a colleague steers a turn that needs nobody.
    pub(crate) fn are_disturbed(&mut self) -> bool {
        self.all.iter().any(|tool| tool.client != Client::Gone) && self.dice.percent(8)
    }

    /// Draws whether the operator leaves the cluster to the tools for now.
    pub(crate) fn go_first(&mut self) -> bool {
        self.all.iter().any(|tool| tool.client == Client::Asks) && self.dice.percent(90)
    }
}

impl World {
    /// Every tool does what is due.
    pub(crate) fn step_tools(&mut self) {
        if self.tools.all.is_empty() || self.now_ms < self.tools.next_poll_ms {
            return;
        }
        self.tools.next_poll_ms = self.now_ms + POLL_MS;
        for at in 0..self.tools.all.len() {
            let mut tool = self.tools.all[at].clone();
            self.end_with_machine(&mut tool);
            self.step_job(&mut tool);
            self.tools.all[at] = tool.clone();
            match tool.client {
                Client::Asks => self.ask_for_turn(&mut tool),
                Client::Waits => self.wait_for_turn(&mut tool),
                Client::Runs => self.attend_job(&mut tool),
                Client::Releases => self.release_turn(&mut tool),
                Client::Gone => {}
            }
            self.tools.all[at] = tool;
        }
    }

    fn end_with_machine(&mut self, tool: &mut Tool) {
        let host = &self.cluster.hosts[tool.host];
        let rebooted = tool.local.is_some_and(|boot| !host.on || boot != host.boot);
        if rebooted && tool.client != Client::Asks {
            tool.client = Client::Gone;
            tool.job_ends_ms = tool.job_ends_ms.min(self.now_ms);
        }
    }

    fn step_job(&mut self, tool: &mut Tool) {
        let (h, now_ms) = (tool.host, self.now_ms);
        let nodes: Vec<usize> = self.cluster.nodes_of(h).collect();
        let lives = tool.job_ends_ms > now_ms;
        let starts = if lives && tool.reboots {
            // Its last act, unless it fails. Nothing of it outlives that.
            if tool.job_ends_ms <= now_ms + POLL_MS && self.tools.dice.percent(80) {
                self.fault_reboot(h);
                tool.job_ends_ms = now_ms;
            } else if self.boot_id(h) != tool.boot_id {
                tool.job_ends_ms = now_ms;
            }
            false
        } else if lives {
            match self.tools.dice.roll(50) {
                0 => {
                    self.tally.record("tool rebooted its host");
                    self.fault_reboot(h);
                }
                1 => nodes.iter().for_each(|node| self.cluster.mark_exited(*node, now_ms)),
                _ => {}
            }
            self.tools.dice.percent(30)
        } else {
            let locked = self.lock(h).is_some_and(|lock| Some(&lock.rollout) == tool.turn.as_ref());
            locked && now_ms >= tool.starts_nodes_ms
        };
        for node in nodes.into_iter().filter(|_| starts) {
            self.cluster.start(node, now_ms + 30);
        }
    }

    fn ask_for_turn(&mut self, tool: &mut Tool) {
        let (h, now_ms) = (tool.host, self.now_ms);
        if now_ms > tool.begins_ms + WAIT_MS {
            tool.client = Client::Gone;
            return;
        }
        let runs = now_ms >= tool.begins_ms && self.cluster.hosts[h].on;
        let Some(leader) = self.groups[0].leader.filter(|_| runs) else { return };
        tool.local = tool.local.map(|_| self.cluster.hosts[h].boot);
        let boot_id = if tool.local.is_some() { self.boot_id(h) } else { "laptop".to_owned() };
        let turn = MaintenanceTurn {
            host: self.agents[h].id.clone(),
            tool: NAME.to_owned(),
            boot_id: Some(boot_id),
            renews: true,
            reboots: tool.reboots,
        };
        let request =
            PlanRequest { turn: Some(turn), ..PlanRequest::new(self.cluster.id.clone(), "") };
        let group = &mut self.groups[0];
        let view = &mut group.replicas[leader].view;
        let Ok(target) = plan::resolve_target(&group.state, view, &request) else { return };
        view.request_probes(&self.cluster.id, Some(target), now_ms + 1_000);
        let answer = plan::build(&group.state, view, &request, &policy(), &hasher, now_ms);
        let Some(plan) = answer.plan.filter(|_| answer.ready) else { return };
        let rollout = self.next_rollout();
        let start = RolloutStart {
            request_id: format!("start-{rollout}"),
            rollout: rollout.clone(),
            plan,
            findings: answer.findings,
            by: "cron".to_owned(),
        };
        if let Some(Response::Started { .. }) = self.propose(0, Cmd::Start(Box::new(start))) {
            (tool.client, tool.turn) = (Client::Waits, Some(rollout));
        }
    }

    /// Returns a tool's turn, as the leader shows it.
    fn turn_of(&self, tool: &Tool) -> Option<(RolloutState, HostRun)> {
        let turn = self.groups[0].state.rollouts.get(tool.turn.as_ref()?)?;
        Some((turn.state, turn.hosts.first()?.clone()))
    }

    /// False if no leader answers.
    fn renew_turn(&mut self, tool: &mut Tool) -> bool {
        let Some((leader, id)) = self.groups[0].leader.zip(tool.turn.as_ref()) else {
            return false;
        };
        self.groups[0].replicas[leader].view.renew_turn(id, self.now_ms);
        tool.renewed_ms = self.now_ms;
        true
    }

    fn wait_for_turn(&mut self, tool: &mut Tool) {
        let now_ms = self.now_ms;
        if self.tools.dice.percent(4) {
            self.log_trace(|w| {
                format!("FAULT the client for {} is killed", w.agents[tool.host].id)
            });
            tool.client = Client::Gone;
            return;
        }
        if !self.renew_turn(tool) {
            return;
        }
        let goes_on = |(state, _): &(RolloutState, HostRun)| {
            matches!(state, RolloutState::Running | RolloutState::Paused)
                && now_ms <= tool.begins_ms + WAIT_MS
        };
        let Some((_, run)) = self.turn_of(tool).filter(goes_on) else {
            tool.client = Client::Releases;
            return;
        };
        if run.is_lent() {
            if tool.reboots {
                // The client waits until the coordinators know the boot that the host is in.
                let group = &self.groups[0];
                let seen = group.leader.and_then(|it| group.replicas[it].view.boot_id(&run.host));
                tool.boot_id = self.boot_id(tool.host);
                if seen != Some(&tool.boot_id) || !self.cluster.hosts[tool.host].on {
                    return;
                }
            }
            self.log_trace(|w| format!("a tool begins on {}", w.agents[tool.host].id));
            self.tally.record("tool had its turn");
            (tool.client, tool.token) = (Client::Runs, run.token);
            tool.job_ends_ms = now_ms + self.tools.dice.between(300, 7_000);
            tool.exits_ms = if tool.reboots { now_ms + POLL_MS } else { u64::MAX };
            let late_ms = if self.tools.dice.percent(30) { 3_000 } else { 0 };
            tool.starts_nodes_ms = tool.job_ends_ms + late_ms;
            self.truth.hosts[tool.host].disturbed = run.token;
        }
    }

    fn attend_job(&mut self, tool: &mut Tool) {
        self.renew_turn(tool);
        let exit = match self.tools.dice.roll(200) {
            _ if tool.job_ends_ms.min(tool.exits_ms) <= self.now_ms => ToolExit::Code(0),
            0 => {
                self.tally.record("client killed while its job continued");
                tool.client = Client::Gone;
                return;
            }
            1 => ToolExit::Signalled,
            2 => ToolExit::Code(255),
            _ => return,
        };
        self.log_trace(|w| format!("the command for {} ends: {exit:?}", w.agents[tool.host].id));
        if exit.proves_completion() {
            tool.client = Client::Releases;
        } else {
            self.tally.record("turn stayed taken after a signal or a lost connection");
            tool.client = Client::Gone;
        }
    }

    fn release_turn(&mut self, tool: &mut Tool) {
        let (Some(id), Some((state, run))) = (tool.turn.clone(), self.turn_of(tool)) else {
            tool.client = Client::Gone;
            return;
        };
        if run.is_lent() {
            let action = if tool.reboots && tool.token.is_some() {
                ControlAction::AwaitReboot { boot_id: tool.boot_id.clone() }
            } else {
                ControlAction::GiveBack
            };
            if self.control(&id, action).is_some() {
                tool.client = Client::Gone;
            }
        } else if state.is_final() || state == RolloutState::Aborting || run.is_disturbed() {
            tool.client = Client::Gone;
        } else {
            self.control(&id, ControlAction::Abort);
        }
    }

    /// The operator ends turns whose tools are gone, with `--end`. True while the active turn is left to Grayfin.
    pub(crate) fn end_abandoned_turns(&mut self) -> bool {
        if self.tools.all.is_empty() {
            return false;
        }
        let (state, now_ms) = (&self.groups[0].state, self.now_ms);
        let is_abandoned = |turn: &&Rollout| {
            let open = !turn.state.is_final() || state.broken.iter().any(|b| b.rollout == turn.id);
            let mut own = self.tools.all.iter().filter(|it| it.turn.as_ref() == Some(&turn.id));
            open && turn.hosts.iter().any(HostRun::is_lent)
                && own.all(|it| it.client == Client::Gone && it.job_ends_ms <= now_ms)
                && !self.reboot_proves(turn)
        };
        let abandoned = state.rollouts.values().find(is_abandoned).map(|turn| turn.id.clone());
        if let Some(id) = abandoned
            && self.control(&id, ControlAction::GiveBack) == Some(Response::Done)
        {
            self.tally.record("remedy: turn --end");
        }
        let active = self.groups[0].state.active_rollout(&self.cluster.id);
        active.filter(|it| it.plan.turn.is_some()).is_some_and(|turn| {
            let waits = |run: &HostRun| {
                turn.state == RolloutState::Running && !run.is_disturbed() && !run.has_ended()
            };
            turn.hosts.iter().any(|run| run.is_lent() || waits(run))
        })
    }

    fn reboot_proves(&self, rollout: &Rollout) -> bool {
        rollout.plan.turn.as_ref().is_some_and(|turn| {
            let host = self.host_index(&turn.host).map(|h| &self.cluster.hosts[h]);
            let awaited = rollout.hosts.first().and_then(|run| run.lent_for_boot.as_ref());
            host.zip(awaited.or(turn.boot_id.as_ref()))
                .is_some_and(|(host, then)| !host.dead && (!host.on || host.boot_id() != *then))
        })
    }

    /// Tells whether the unfinished rollout of a group is the turn of a tool.
    pub(crate) fn is_turn(&self, g: usize) -> bool {
        self.groups[g]
            .state
            .active_rollout(&self.cluster.id)
            .is_some_and(|it| it.plan.turn.is_some())
    }

    /// S1: while a tool lives, no other host is locked. A ledger that was lost or put back proves nothing either way.
    /// The lock in the ledger of a host that is dead, and was declared so, stays open for ever (S2).
    pub(crate) fn check_tools(&mut self) {
        for tool in self.tools.all.iter().filter(|tool| tool.job_ends_ms > self.now_ms) {
            let counts =
                |h: &usize| !self.truth.hosts[*h].stale_ledger && !self.truth.hosts[*h].untold;
            let others = (0..self.agents.len()).filter(|h| *h != tool.host).filter(counts);
            let is_gone = |h: &usize| self.cluster.hosts[*h].dead && self.operator.gone.contains(h);
            let others = others.filter(|h| !is_gone(h));
            let locked: Vec<usize> =
                others.filter(|h| self.agents[*h].state.lock.is_some()).collect();
            let holds = locked.is_empty() || !counts(&tool.host);
            self.truth.expect("S1", holds, || {
                format!("a tool lives on host {}, and hosts {locked:?} are locked", tool.host)
            });
        }
    }

    /// A turn is granted only while its client asks, and no timeout halts it after the tool.
    pub(crate) fn check_turn_commit(&mut self, g: usize, cmd: &Cmd, answer: &Response) {
        let active = self.groups[g].state.active_rollout(&self.cluster.id);
        let Some(turn) = active.filter(|it| it.plan.turn.is_some()) else { return };
        let returned = turn.hosts.iter().any(|run| run.handover() == Some(TurnHandover::Returned));
        let timed_out = matches!(cmd, Cmd::Halt { .. })
            || turn.halt.reason.as_ref().is_some_and(|why| why.code == Code::StepTimeout);
        self.truth.expect("S3", !(returned && timed_out), || {
            format!("a timeout halts a turn that was given back: {:?}", turn.halt.reason)
        });
        if turn.hosts.iter().any(|run| run.handover() == Some(TurnHandover::Rebooted)) {
            self.tally.record("host stayed lent after a reboot");
        }
        if *answer != Response::Done {
            return;
        }
        if let Cmd::Grant { rollout, .. } = cmd {
            let asks = self.tools.all.iter().any(|tool| {
                tool.turn.as_ref() == Some(rollout)
                    && self.now_ms <= tool.renewed_ms + RENEWAL_FRESH_MS
            });
            self.truth.expect("S3", asks, || format!("`{rollout}` is granted to nobody"));
        }
        if let Cmd::Turn { change, .. } = cmd {
            let reboots =
                turn.plan.turn.as_ref().is_some_and(|it| it.reboots && it.boot_id.is_none());
            self.tally.record(match change {
                TurnChange::Rebooted if reboots => "reboot that was awaited ended a turn",
                TurnChange::Track => "turn began",
                TurnChange::Withdraw => "turn withdrawn that nobody waited for",
                TurnChange::Rebooted => "reboot proved the end of a tool",
            });
        }
    }

    /// S7: a lock under which a tool has worked is released no sooner than a soak after its end.
    pub(crate) fn check_turn_released(&mut self, h: usize, token: Token) {
        let ran = self.tools.all.iter().find(|tool| tool.host == h && tool.token == Some(token));
        // One that still lives is for S1 to judge.
        let ended =
            |tool: &&Tool| tool.job_ends_ms <= self.now_ms && !self.has_coordinator_copies();
        let Some(tool) = ran.filter(ended) else { return };
        let passed_ms = self.now_ms.saturating_sub(tool.job_ends_ms);
        // The end of a job by a reboot is noted with the next poll.
        self.truth.expect("S7", passed_ms + POLL_MS >= policy().soak_ms, || {
            format!("the lock of host {h} is released {passed_ms} ms after its tool")
        });
        let aborted = self.groups[0].state.active_rollout(&self.cluster.id).map(|turn| turn.state);
        if aborted == Some(RolloutState::Aborting) {
            self.tally.record("aborted turn soaked");
        }
    }
}
