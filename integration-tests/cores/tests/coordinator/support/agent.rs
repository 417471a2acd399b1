//! A fake host agent: the real core, with steps that take the model's nodes down and up.

use std::collections::BTreeMap;

use fakes::{AgentCore, StepCall};
use grayfin_agent_core::{
    State,
    entries::{Order, Task},
};
use grayfin_coordinator_core::{
    decide::permit::Request,
    state::{
        OrderBody, OrderEntry, OrderKind,
        commands::{CanaryReported, OrderAnswered, PromiseAnswered},
    },
};
use grayfin_types::{
    Code, Generation, HostId, NodeAlias, OrderNumber, Token,
    host_sequence::Report,
    ids::NodeRole,
    plan::{CanaryOrder, Plan},
    reason::Observed,
    rollout::{CanaryStatus, EngineRows},
    serving::WriterProgress,
    step::{Effect, Step},
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings, merge_changes},
};

use crate::support::model::{Model, cluster, is_worker};

/// How long a step takes.
const STEP_MS: u64 = 300;
/// How long a stop permit is waited for.
const PERMIT_MS: u64 = 3_000;

/// What a host agent says.
#[derive(Debug, Clone)]
pub(crate) enum AgentMessage {
    Promise(PromiseAnswered),
    Answer(OrderAnswered),
    Report(Report),
    PermitRequest(Request),
    Canary(CanaryReported),
}

/// How a sequence is to go wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The guard refuses.
    Refuse,
    /// The step fails and is undone (before the first start).
    Undo(Step),
    /// Likewise, with this code.
    UndoFor(Step, Code),
    /// The step fails and cannot be undone, or must not be.
    Fail(Step),
}

/// A stop permit that was requested.
#[derive(Debug, Clone)]
struct PendingPermit {
    request: u64,
    asked_ms: u64,
    nodes: Vec<NodeAlias>,
}

/// Dereferences to its ledger's state, which tests read and tamper with.
#[derive(Debug, Clone)]
pub(crate) struct FakeHostAgent {
    pub(crate) host: HostId,
    pub(crate) ledger: String,
    pub(crate) generation: Generation,
    core: AgentCore,
    /// How many of the core's reports were sent.
    sent: usize,
    /// When the running step began.
    began_ms: u64,
    permit: Option<PendingPermit>,
    pub(crate) permit_ms: u64,
    /// The next rollback fails.
    undo_fails: bool,
    /// Its files were replaced, so an undo starts nothing.
    pub(crate) lacks_undo: bool,
    pub(crate) fault: Option<Fault>,
    /// Its step does not end, nor does an undo.
    pub(crate) stalls: bool,
    /// The code of [`Fault::Fail`].
    pub(crate) failure_code: Code,
    pub(crate) runs: u32,
    pub(crate) rows_lost: u64,
    pub(crate) write_problem: Option<String>,
    pub(crate) table_vanished: bool,
    pub(crate) rows_unread: u64,
    /// It accepts a read-back, and never reports its result.
    pub(crate) read_back_hangs: bool,
    /// What it was told that an operator vouches for, and under which lock.
    pub(crate) vouched: Vec<(Token, grayfin_types::vouch::VouchedFact)>,
    /// What it says of a journal that is damaged.
    pub(crate) journal_damage: Option<String>,
    /// What its controller is to have set, and what is changed there.
    pub(crate) asked: TemporarySettings,
    pub(crate) changed: Vec<TemporarySetting>,
    /// It does not reach its controller.
    pub(crate) cannot_reach: bool,
    /// Its controller has no function for this setting.
    pub(crate) unsupported: Option<TemporarySetting>,
    /// It stands still: these are the orders that it has not begun with.
    pub(crate) asleep: Option<Vec<OrderEntry>>,
    /// What its writer was told last.
    pub(crate) canary: Option<CanaryOrder>,
    acked: BTreeMap<u64, u64>,
    /// Since when the writer of an epoch has awaited an acknowledgement.
    unacked_since_ms: BTreeMap<u64, u64>,
    requests: u64,
    pub(crate) out: Vec<AgentMessage>,
}

impl std::ops::Deref for FakeHostAgent {
    type Target = State;

    fn deref(&self) -> &State {
        &self.core.state
    }
}

impl std::ops::DerefMut for FakeHostAgent {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.core.state
    }
}

impl FakeHostAgent {
    pub(crate) fn new(host: HostId) -> Self {
        Self {
            ledger: format!("ledger-{host}"),
            generation: Generation(1),
            core: AgentCore::new(&host),
            host,
            sent: 0,
            began_ms: 0,
            permit: None,
            permit_ms: PERMIT_MS,
            undo_fails: false,
            lacks_undo: false,
            fault: None,
            stalls: false,
            failure_code: Code::StartFailed,
            runs: 0,
            rows_lost: 0,
            write_problem: None,
            unacked_since_ms: BTreeMap::new(),
            table_vanished: false,
            rows_unread: 0,
            read_back_hangs: false,
            vouched: Vec::new(),
            journal_damage: None,
            asked: TemporarySettings::default(),
            changed: Vec::new(),
            cannot_reach: false,
            unsupported: None,
            asleep: None,
            canary: None,
            acked: BTreeMap::new(),
            requests: 0,
            out: Vec::new(),
        }
    }

    fn send_reports(&mut self) {
        self.out.extend(self.core.reports[self.sent..].iter().cloned().map(AgentMessage::Report));
        self.sent = self.core.reports.len();
    }

    pub(crate) fn reports_after(&self, position: u64) -> Vec<Report> {
        self.core.reports.iter().filter(|report| report.position > position).cloned().collect()
    }

    /// After a reconnect: reports that were not committed are sent again.
    pub(crate) fn resend(&mut self, committed: u64) {
        self.out.clear();
        self.sent = self.core.reports.partition_point(|report| report.position <= committed);
        self.send_reports();
        // A permit that was requested over the old link is not waited for.
        self.permit = None;
    }

    /// One ledger stands for all clusters of its machine.
    pub(crate) fn promise(&mut self, served: &grayfin_types::ClusterId, token: Token) {
        let refusal = self.core.promise(&cluster(), token).err();
        self.out.push(AgentMessage::Promise(PromiseAnswered {
            host: self.host.clone(),
            cluster: served.clone(),
            token,
            promised: refusal.is_none(),
            code: refusal.as_ref().map(|it| it.code),
            why: refusal.map(|it| it.why).unwrap_or_default(),
            ledger_position: self.position,
            chain: String::new(),
        }));
    }

    pub(crate) fn order(&mut self, order: &OrderEntry, plan: &Plan, now_ms: u64) {
        if let Some(heard) = &mut self.asleep {
            heard.push(order.clone());
            return;
        }
        let (response, is_taken) = self.core.order(&Order {
            authority: AgentCore::authority(),
            cluster: cluster(),
            number: order.number,
            token: order.token,
            rollout: order.rollout.clone(),
            task: task(order, &plan.for_host(&self.host)),
        });
        self.out.push(AgentMessage::Answer(OrderAnswered {
            host: self.host.clone(),
            cluster: cluster(),
            number: order.number,
            token: order.token,
            accepted: response.accepted,
            code: response.code,
            why: response.why,
            ledger_position: self.position,
            chain: String::new(),
            state: response.state,
        }));
        if is_taken {
            self.take(order, now_ms);
        }
        self.send_reports();
    }

    fn take(&mut self, order: &OrderEntry, now_ms: u64) {
        match order.kind {
            OrderKind::Run => (self.runs, self.began_ms) = (self.runs + 1, now_ms),
            OrderKind::Retry => self.began_ms = now_ms,
            OrderKind::Stage
            | OrderKind::Undo
            | OrderKind::Abort
            | OrderKind::LeaveDown
            | OrderKind::Acknowledge
            | OrderKind::Close => {}
            OrderKind::CanaryStart => {
                if let OrderBody::Canary(canary) = &order.body {
                    self.canary = Some(canary.clone());
                }
            }
            OrderKind::Vouch => {
                if let OrderBody::Vouch(vouch) = &order.body {
                    self.vouched.push((order.token, vouch.fact));
                }
            }
            OrderKind::CanaryStop => self.canary = None,
            OrderKind::CanaryCheck if self.read_back_hangs => {}
            OrderKind::CanaryCheck => {
                if let OrderBody::Canary(canary) = &order.body {
                    let acked: u64 = self.acked.values().sum();
                    let rows = |engine: &str| EngineRows {
                        engine: engine.to_owned(),
                        acknowledged: acked,
                        verified: acked,
                        ..EngineRows::default()
                    };
                    let status = CanaryStatus {
                        engines: vec![rows("OLAP"), rows("TSDB")],
                        acknowledged: acked,
                        verified: acked.saturating_sub(self.rows_lost + self.rows_unread),
                        lost: self.rows_lost,
                        problem: self.journal_damage.clone(),
                        ..CanaryStatus::default()
                    };
                    self.out.push(AgentMessage::Canary(CanaryReported {
                        rollout: canary.rollout.clone(),
                        host: self.host.clone(),
                        epoch: canary.epoch,
                        order: order.number,
                        status,
                    }));
                }
            }
        }
    }

    /// Takes what a coordinator asks for; an older version changes nothing.
    pub(crate) fn ask_controller(&mut self, asked: &TemporarySettings) {
        if asked.version > self.asked.version && self.asleep.is_none() {
            // A ledger that knows of nothing takes over what coordinators know.
            if self.asked.version == 0 && asked.version > 1 {
                merge_changes(&mut self.changed, asked.changes.iter().copied());
            }
            self.asked = asked.clone();
        }
    }

    fn set_controller(&mut self, model: &mut Model) {
        let own = model.restart_interval_s.known().copied().unwrap_or_default();
        let Some(node) = model.controller(&self.host) else { return };
        let restore = self.asked.lock.is_none();
        if self.cannot_reach || self.asleep.is_some() || !(node.up || restore) {
            return;
        }
        if !restore {
            let here = self.asked.changes.iter().map(|effect| match effect {
                TemporarySetting::RestartInterval { .. } => {
                    TemporarySetting::RestartInterval { original_s: node.interval_s.unwrap_or(own) }
                }
                TemporarySetting::SuspendedRecovery => *effect,
            });
            merge_changes(
                &mut self.changed,
                here.filter(|effect| self.unsupported != Some(*effect)),
            );
        }
        for effect in &self.changed {
            match effect {
                TemporarySetting::SuspendedRecovery => node.suspended = !restore,
                TemporarySetting::RestartInterval { original_s } => {
                    node.interval_s = Some(if restore { *original_s } else { 0 });
                }
            }
        }
        if restore {
            self.changed.clear();
        }
    }

    /// What it says of its controller.
    pub(crate) fn temporary_facts(&self, model: &mut Model) -> TemporaryFacts {
        let own = model.restart_interval_s.clone();
        let Some(node) = model.controller(&self.host) else {
            return TemporaryFacts {
                version: self.asked.version,
                lock: self.asked.lock,
                controller: None,
                restart_interval_s: Observed::Unknown("it has no controller".to_owned()),
                changed: Vec::new(),
                since_ms: Some(1),
                problem: None,
            };
        };
        let has = |effect: &TemporarySetting| match effect {
            _ if self.unsupported == Some(*effect) => true,
            TemporarySetting::SuspendedRecovery => node.suspended,
            TemporarySetting::RestartInterval { .. } => node.interval_s == Some(0),
        };
        let done = match self.asked.lock {
            Some(_) => node.up && self.asked.changes.iter().all(has),
            None => self.changed.is_empty(),
        };
        TemporaryFacts {
            version: self.asked.version,
            lock: self.asked.lock,
            controller: Some(node.spec.alias.clone()),
            restart_interval_s: node.interval_s.map_or(own, Observed::Known),
            changed: self.changed.clone(),
            since_ms: done.then_some(1),
            problem: self.cannot_reach.then(|| format!("`{}` is not reached", node.spec.alias)),
        }
    }

    pub(crate) fn go_answered(
        &mut self,
        request: u64,
        allowed: bool,
        model: &mut Model,
        now_ms: u64,
    ) {
        let Some(permit) = self.permit.take_if(|it| it.request == request) else { return };
        if !allowed {
            self.core.finish(Err((Code::NoPermit, "it failed")));
        } else if self.core.record_going_down(&permit.nodes) {
            permit.nodes.iter().for_each(|node| model.set_up(node, false, now_ms));
        }
        self.began_ms = now_ms;
        self.send_reports();
    }

    /// The machine reboots: its nodes are gone.
    pub(crate) fn restarted(&mut self, model: &mut Model, now_ms: u64) {
        for node in self.nodes(model, true, |_| true) {
            model.set_up(&node, false, now_ms);
        }
        self.core.boot_id.push('+');
        self.core.advance();
        self.began_ms = now_ms;
        self.send_reports();
    }

    /// What the host agent does by itself, connected or not.
    pub(crate) fn work(&mut self, model: &mut Model, connected: bool, now_ms: u64) {
        self.set_controller(model);
        self.core.stage(&cluster());
        self.write_canary(model, now_ms);
        while let Some(call) = self.core.advance()
            && let Some(result) = self.poll(call, model, connected, now_ms)
        {
            self.permit = None;
            self.core.finish(result);
            self.began_ms = now_ms;
        }
        self.send_reports();
    }

    fn write_canary(&mut self, model: &Model, now_ms: u64) {
        let Some(CanaryOrder { rollout, epoch, idle, .. }) = &self.canary else { return };
        let rows = self.acked.entry(*epoch).or_default();
        let is_cut_off = model.cut_off.as_ref() == Some(&self.host);
        let problem = self.write_problem.clone().or_else(|| model.write_error());
        let problem = problem.or_else(|| is_cut_off.then(|| "no node answers".to_owned()));
        let ack_wait_ms = if problem.is_some() || model.writes_hang {
            now_ms - *self.unacked_since_ms.entry(*epoch).or_insert(now_ms)
        } else {
            *rows = if *idle { (*rows).max(1) } else { *rows + 20 };
            self.unacked_since_ms.clear();
            0
        };

        let status = CanaryStatus {
            table_vanished: self.table_vanished,
            state: WriterProgress { ack_wait_ms, has_written: *rows > 0, is_idle: *idle }.state(),
            host: Some(self.host.clone()),
            sent: *rows,
            acknowledged: *rows,
            problem,
            ..CanaryStatus::default()
        };
        self.out.push(AgentMessage::Canary(CanaryReported {
            rollout: rollout.clone(),
            host: self.host.clone(),
            epoch: *epoch,
            order: OrderNumber(0),
            status,
        }));
    }

    fn nodes(&self, model: &Model, up: bool, role: fn(NodeRole) -> bool) -> Vec<NodeAlias> {
        let nodes = model.of_host(&self.host).filter(|n| n.up == up && role(n.spec.role));
        nodes.map(|n| n.spec.alias.clone()).collect()
    }

    /// Works on a step. Returns its result once it has one.
    fn poll(
        &mut self,
        StepCall { step, undo }: StepCall,
        model: &mut Model,
        connected: bool,
        now_ms: u64,
    ) -> Option<Result<(), (Code, &'static str)>> {
        if self.stalls {
            return None;
        }
        let failed = |code| Some(Err((code, "it failed")));
        let is_due = now_ms.saturating_sub(self.began_ms) >= STEP_MS;
        if undo {
            if self.lacks_undo && model.of_host(&self.host).any(|node| !node.up) {
                return failed(Code::ExecutableReplaced);
            }
            let has_run = step.is_past_first_start() && !model.unstarted.contains(&self.host);
            if std::mem::take(&mut self.undo_fails) || has_run {
                return failed(Code::StartFailed);
            }
            if step == Step::Upgrade && model.unstarted.remove(&self.host) {
                let plan = &self.lock.as_ref()?.plan;
                model.install(&self.host, plan.host(&self.host)?.from.as_ref()?);
            }
            if step.effect() == Effect::StopsDataNodes {
                is_due.then_some(())?;
                for node in self.nodes(model, false, |_| true) {
                    model.set_up(&node, true, now_ms);
                }
            }
            return Some(Ok(()));
        }
        if step.effect() == Effect::Unpacks {
            return Some(Ok(()));
        }
        is_due.then_some(())?;
        if self.core.is_aborted() {
            return failed(Code::Aborted);
        }
        if let Some(permit) = &self.permit {
            return failed(Code::NoPermit).filter(|_| now_ms - permit.asked_ms > self.permit_ms);
        }
        if model.of_host(&self.host).any(|node| node.hangs) {
            return None;
        }
        match self.fault {
            Some(Fault::Refuse) if step == Step::Guard => return failed(Code::GuardRefused),
            Some(Fault::Undo(at)) if at == step => return failed(Code::StopFailed),
            Some(Fault::UndoFor(at, code)) if at == step => return failed(code),
            Some(Fault::Fail(at)) if at == step => {
                self.undo_fails = !step.is_past_first_start();
                return Some(Err((self.failure_code, "it does not start")));
            }
            _ => {}
        }
        let lock = self.lock.as_ref()?;
        let (token, target) = (lock.token, lock.plan.target.clone());
        let nodes = match step.effect() {
            Effect::StopsDataNodes if lock.plan.kind().is_isolation() => {
                let running = self.nodes(model, true, |_| true).into_iter();
                running.filter(|node| lock.plan.isolated.contains(node)).collect()
            }
            Effect::StopsDataNodes => self.nodes(model, true, is_worker),
            Effect::StopsControllers => self.nodes(model, true, |role| !is_worker(role)),
            Effect::StartsNodes => {
                if model.of_host(&self.host).any(|node| node.version != target) {
                    model.unstarted.insert(self.host.clone());
                }
                model.install(&self.host, &target);
                if !model.start_host(&self.host, now_ms) {
                    return failed(Code::StartFailed);
                }
                Vec::new()
            }
            _ => Vec::new(),
        };
        if nodes.is_empty() {
            return Some(Ok(()));
        }
        if !connected {
            return failed(Code::NoPermit);
        }
        self.requests += 1;
        let (host, request) = (self.host.clone(), self.requests);
        self.permit = Some(PendingPermit { request, asked_ms: now_ms, nodes: nodes.clone() });
        // The coordinator must know of the step before it judges the request.
        self.send_reports();
        self.out.push(AgentMessage::PermitRequest(Request {
            cluster: cluster(),
            host,
            token,
            request,
            nodes,
        }));
        None
    }
}

fn task(order: &OrderEntry, plan: &Plan) -> Task {
    let plan = || Box::new(plan.clone());
    match (order.kind, order.body.clone()) {
        (OrderKind::Stage, _) => Task::Stage { plan: plan() },
        (OrderKind::Run, _) => Task::Run { plan: plan() },
        (OrderKind::Retry, _) => Task::Retry,
        (OrderKind::LeaveDown, _) => Task::LeaveDown,
        (OrderKind::Acknowledge, _) => Task::Acknowledge,
        (OrderKind::Undo, _) => Task::Undo,
        (OrderKind::Abort, _) => Task::Abort,
        (OrderKind::Close, _) => Task::Close,
        (OrderKind::Vouch, OrderBody::Vouch(vouch)) => Task::Vouch { vouch },
        (OrderKind::CanaryStart, OrderBody::Canary(canary)) => Task::CanaryStart { canary },
        (OrderKind::CanaryStop, OrderBody::Canary(canary)) => Task::CanaryStop { canary },
        (OrderKind::CanaryCheck, OrderBody::Canary(canary)) => Task::CanaryCheck { canary },
        _ => panic!("{order:?} has the wrong body"),
    }
}
