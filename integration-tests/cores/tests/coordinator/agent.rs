//! A fake host agent: a ledger, the fence, and a sequence that takes its host's nodes down and up.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{
    permit::Request,
    state::{
        OrderBody, OrderEntry, OrderKind,
        commands::{CanaryReported, OrderAnswered, PromiseAnswered},
    },
};
use grayfin_types::{
    Code, DdbVersion, Generation, HostId, NodeAlias, OrderNumber, Token,
    host_sequence::{Report, ReportKind, SequenceState, Step},
    ids::NodeRole,
    plan::CanaryOrder,
    reason::Observed,
    rollout::{CanaryStatus, EngineRows},
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings, add},
};

use crate::model::{Model, cluster, version};

/// What a host agent says.
#[derive(Debug, Clone)]
pub(crate) enum Said {
    Promise(PromiseAnswered),
    Answer(OrderAnswered),
    Report(Report),
    Go(Request),
    Canary(CanaryReported),
}

/// How a sequence is to go wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The guard refuses.
    Refuse,
    /// The step fails and is undone (before the first start).
    Undo(Step),
    /// The step fails and cannot be undone, or must not be.
    Fail(Step),
}

#[derive(Debug, Clone)]
pub(crate) struct Work {
    pub(crate) token: Token,
    pub(crate) step: Step,
    pub(crate) ended: Option<SequenceState>,
    pub(crate) first_start: bool,
    pub(crate) abort: bool,
    began_ms: u64,
    go: Option<(u64, u64)>,
    go_for: Vec<NodeAlias>,
}

#[derive(Debug, Clone)]
pub(crate) struct PlayedHostAgent {
    pub(crate) host: HostId,
    pub(crate) ledger: String,
    pub(crate) generation: Generation,
    pub(crate) position: u64,
    pub(crate) floor: Token,
    pub(crate) lock: Option<Work>,
    pub(crate) last_order: Option<(OrderNumber, OrderAnswered)>,
    pub(crate) reports: Vec<Report>,
    pub(crate) fault: Option<Fault>,
    pub(crate) target: Option<DdbVersion>,
    pub(crate) runs: u32,
    pub(crate) rows_lost: u64,
    pub(crate) rows_unread: u64,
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
    staging: bool,
    /// What its writer was told last.
    pub(crate) canary: Option<CanaryOrder>,
    acked: BTreeMap<u64, u64>,
    requests: u64,
    pub(crate) out: Vec<Said>,
}

impl PlayedHostAgent {
    pub(crate) fn new(host: HostId) -> Self {
        Self {
            ledger: format!("ledger-{host}"),
            generation: Generation(1),
            host,
            position: 1,
            floor: Token(0),
            lock: None,
            last_order: None,
            reports: Vec::new(),
            fault: None,
            target: None,
            runs: 0,
            rows_lost: 0,
            rows_unread: 0,
            vouched: Vec::new(),
            journal_damage: None,
            asked: TemporarySettings::default(),
            changed: Vec::new(),
            cannot_reach: false,
            unsupported: None,
            asleep: None,
            staging: false,
            canary: None,
            acked: BTreeMap::new(),
            requests: 0,
            out: Vec::new(),
        }
    }

    pub(crate) fn open_lock(&self) -> Option<Token> {
        self.lock.as_ref().map(|h| h.token)
    }

    fn report(&mut self, token: Token, step: Step, happened: ReportKind) {
        self.position += 1;
        let report = Report {
            host: self.host.clone(),
            token,
            cluster: None,
            step,
            undo: false,
            happened,
            seen: String::new(),
            position: self.position,
            chain: String::new(),
            at_ms: 0,
        };
        self.reports.push(report.clone());
        self.out.push(Said::Report(report));
    }

    /// After a reconnect: reports that were not committed are sent again.
    pub(crate) fn resend(&mut self, committed: u64) {
        self.out.clear();
        let again = self.reports.iter().filter(|r| r.position > committed).cloned();
        self.out.extend(again.map(Said::Report));
        if let Some(lock) = &mut self.lock {
            // A go that was asked for over the old link is not waited for.
            lock.go = None;
        }
    }

    pub(crate) fn promise(&mut self, token: Token) {
        let promised = self.lock.is_none();
        if promised && token > self.floor {
            self.floor = token;
            self.position += 1;
        }
        self.out.push(Said::Promise(PromiseAnswered {
            host: self.host.clone(),
            cluster: cluster(),
            token,
            promised,
            code: (!promised).then_some(Code::LockOpen),
            why: if promised { String::new() } else { "a lock is open".to_owned() },
            ledger_position: self.position,
            chain: String::new(),
        }));
    }

    pub(crate) fn order(&mut self, order: &OrderEntry, target: &DdbVersion, now_ms: u64) {
        if let Some(heard) = &mut self.asleep {
            heard.push(order.clone());
            return;
        }
        if let Some((number, answer)) = &self.last_order {
            if order.number == *number {
                self.out.push(Said::Answer(answer.clone()));
                return;
            }
            if order.number < *number {
                let answer = self.answer(order, Err((Code::TokenStale, "an older order")));
                self.out.push(Said::Answer(answer));
                return;
            }
        }
        let outcome = self.judge(order);
        self.position += 1;
        let answer = self.answer(order, outcome);
        self.last_order = Some((order.number, answer.clone()));
        self.out.push(Said::Answer(answer.clone()));
        if answer.accepted {
            self.take(order, target, now_ms);
        }
    }

    fn judge(&self, order: &OrderEntry) -> Result<Option<SequenceState>, (Code, &'static str)> {
        let own = self.lock.as_ref().filter(|h| h.token == order.token);
        match order.kind {
            OrderKind::Run if self.lock.is_some() => Err((Code::LockOpen, "a lock is open")),
            OrderKind::Run if order.token <= self.floor => Err((Code::TokenStale, "old token")),
            OrderKind::Run => Ok(Some(SequenceState::Running { step: Step::Stage })),
            OrderKind::Retry | OrderKind::Undo | OrderKind::Abort if own.is_none() => {
                Err((Code::TokenStale, "the token is not open"))
            }
            OrderKind::Retry if own.is_some_and(|h| h.ended.is_none()) => {
                Err((Code::WrongState, "the sequence has not ended yet"))
            }
            OrderKind::Undo if own.is_some_and(|h| h.first_start) => {
                Err((Code::UndoImpossible, "the first start was made"))
            }
            OrderKind::Close => match own.map(|h| &h.ended) {
                None => Ok(Some(SequenceState::Closed)),
                Some(Some(
                    SequenceState::Up
                    | SequenceState::Refused { .. }
                    | SequenceState::Undone { .. },
                )) => Ok(Some(SequenceState::Closed)),
                Some(_) => Err((Code::WrongState, "the host is not whole")),
            },
            _ => Ok(None),
        }
    }

    fn answer(
        &self,
        order: &OrderEntry,
        outcome: Result<Option<SequenceState>, (Code, &'static str)>,
    ) -> OrderAnswered {
        let (accepted, state, code, why) = match outcome {
            Ok(state) => (true, state, None, ""),
            Err((code, why)) => (false, None, Some(code), why),
        };
        OrderAnswered {
            host: self.host.clone(),
            cluster: cluster(),
            number: order.number,
            token: order.token,
            accepted,
            code,
            why: why.to_owned(),
            ledger_position: self.position,
            chain: String::new(),
            state,
        }
    }

    fn take(&mut self, order: &OrderEntry, target: &DdbVersion, now_ms: u64) {
        match order.kind {
            OrderKind::Stage => self.staging = true,
            OrderKind::Run => {
                self.runs += 1;
                self.target = Some(target.clone());
                self.lock = Some(Work {
                    token: order.token,
                    step: Step::Guard,
                    ended: None,
                    first_start: false,
                    abort: false,
                    began_ms: now_ms,
                    go: None,
                    go_for: Vec::new(),
                });
                let state = SequenceState::Running { step: Step::Guard };
                self.report(order.token, Step::Guard, ReportKind::State { state });
            }
            OrderKind::Retry => {
                if let Some(lock) = &mut self.lock {
                    lock.ended = None;
                    lock.began_ms = now_ms;
                    lock.step = if lock.first_start { Step::Start } else { Step::Guard };
                    let state = SequenceState::Running { step: lock.step };
                    let (token, step) = (lock.token, lock.step);
                    self.report(token, step, ReportKind::State { state });
                }
            }
            OrderKind::Undo | OrderKind::Abort => {
                if let Some(lock) = &mut self.lock {
                    lock.abort = true;
                    let failed = matches!(lock.ended, Some(SequenceState::Failed { .. }));
                    if lock.first_start && failed {
                        lock.ended = None;
                        lock.step = Step::Start;
                    }
                }
            }
            OrderKind::Close => {
                self.floor = self.floor.max(order.token);
                self.lock = self.lock.take().filter(|h| h.token != order.token);
                self.report(
                    order.token,
                    Step::Join,
                    ReportKind::State { state: SequenceState::Closed },
                );
            }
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
                    self.out.push(Said::Canary(CanaryReported {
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
                add(&mut self.changed, asked.changes.iter().copied());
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
            add(&mut self.changed, here.filter(|effect| self.unsupported != Some(*effect)));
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
        let Some(lock) = &mut self.lock else { return };
        if lock.go.is_none_or(|(asked, _)| asked != request) {
            return;
        }
        lock.go = None;
        if !allowed {
            self.end_badly(Code::NoGo, model, now_ms);
            return;
        }
        for node in std::mem::take(&mut lock.go_for) {
            model.set_up(&node, false, now_ms);
        }
        lock.began_ms = now_ms;
    }

    /// The machine is restarted after the host was undone: its nodes are gone, and are started again.
    pub(crate) fn restarted(&mut self, model: &mut Model, now_ms: u64) {
        let Some(lock) = &mut self.lock else { return };
        (lock.ended, lock.abort, lock.began_ms) = (None, true, now_ms);
        let (token, step) = (lock.token, Step::Quiesce);
        let nodes: Vec<_> = model.of_host(&self.host).map(|n| n.spec.alias.clone()).collect();
        nodes.iter().for_each(|node| model.set_up(node, false, now_ms));
        let state = SequenceState::Running { step };
        self.report(token, step, ReportKind::State { state });
    }

    /// A step fails: undone before the first start, kept after it.
    fn end_badly(&mut self, code: Code, model: &mut Model, now_ms: u64) {
        let Some(lock) = &mut self.lock else { return };
        let message = "it failed".to_owned();
        let (token, step) = (lock.token, lock.step);
        let state = if lock.first_start {
            SequenceState::Failed { step, code, message, first_start: true }
        } else {
            for node in model.of_host(&self.host).map(|n| n.spec.alias.clone()).collect::<Vec<_>>()
            {
                if !model.of_host(&self.host).any(|n| n.spec.alias == node && n.up) {
                    model.set_up(&node, true, now_ms);
                }
            }
            let refused = matches!(step, Step::Guard);
            if refused {
                SequenceState::Refused { step, code, message }
            } else {
                SequenceState::Undone { step, code, message }
            }
        };
        lock.ended = Some(state.clone());
        self.report(token, step, ReportKind::State { state });
    }

    /// What the host agent does by itself, connected or not.
    pub(crate) fn work(&mut self, model: &mut Model, connected: bool, now_ms: u64) {
        self.set_controller(model);
        if self.staging {
            self.staging = false;
            self.report(Token(0), Step::Stage, ReportKind::Started);
            self.report(Token(0), Step::Stage, ReportKind::finished(1));
        }
        self.write_canary();
        self.step(model, connected, now_ms);
    }

    fn write_canary(&mut self) {
        let Some(CanaryOrder { rollout, epoch, idle, .. }) = &self.canary else { return };
        let rows = self.acked.entry(*epoch).or_default();
        *rows = if *idle { (*rows).max(1) } else { *rows + 20 };
        let status = CanaryStatus {
            state: if *idle { "idle" } else { "writing" }.to_owned(),
            host: Some(self.host.clone()),
            sent: *rows,
            acknowledged: *rows,
            ..CanaryStatus::default()
        };
        self.out.push(Said::Canary(CanaryReported {
            rollout: rollout.clone(),
            host: self.host.clone(),
            epoch: *epoch,
            order: OrderNumber(0),
            status,
        }));
    }

    fn step(&mut self, model: &mut Model, connected: bool, now_ms: u64) {
        let fault = self.fault;
        let Some(lock) = &mut self.lock else { return };
        if lock.abort && !lock.first_start {
            if lock.ended.is_none() && now_ms.saturating_sub(lock.began_ms) < 300 {
                return;
            }
            let failed = matches!(lock.ended, None | Some(SequenceState::Failed { .. }));
            lock.abort = false;
            if failed {
                lock.go = None;
                if lock.step == Step::Guard {
                    lock.step = Step::Quiesce;
                }
                self.end_badly(Code::Aborted, model, now_ms);
            }
            return;
        }
        if lock.ended.is_some() {
            return;
        }
        if let Some((_, asked_ms)) = lock.go {
            if now_ms.saturating_sub(asked_ms) > 3_000 {
                lock.go = None;
                self.end_badly(Code::NoGo, model, now_ms);
            }
            return;
        }
        if now_ms.saturating_sub(lock.began_ms) < 300 {
            return;
        }
        let (token, step) = (lock.token, lock.step);
        match fault {
            Some(Fault::Refuse) if step == Step::Guard => {
                self.end_badly(Code::GuardRefused, model, now_ms);
                return;
            }
            Some(Fault::Undo(at)) if at == step => {
                self.end_badly(Code::StopFailed, model, now_ms);
                return;
            }
            Some(Fault::Fail(at)) if at == step => {
                let first_start = step >= Step::Start;
                lock.first_start |= first_start;
                let (code, message) = (Code::StartFailed, "it does not start".to_owned());
                let state = SequenceState::Failed { step, code, message, first_start };
                lock.ended = Some(state.clone());
                self.report(token, step, ReportKind::State { state });
                return;
            }
            _ => {}
        }
        let down = |role: fn(NodeRole) -> bool| -> Vec<NodeAlias> {
            let of_host = model.of_host(&self.host);
            of_host.filter(|n| n.up && role(n.spec.role)).map(|n| n.spec.alias.clone()).collect()
        };
        let wanted = match step {
            Step::Quiesce => down(|role| role == NodeRole::DataNode),
            Step::Stop => down(|role| role != NodeRole::DataNode),
            _ => Vec::new(),
        };
        if !wanted.is_empty() {
            if !connected {
                self.end_badly(Code::NoGo, model, now_ms);
                return;
            }
            self.requests += 1;
            lock.go = Some((self.requests, now_ms));
            lock.go_for.clone_from(&wanted);
            self.out.push(Said::Go(Request {
                cluster: cluster(),
                host: self.host.clone(),
                token,
                request: self.requests,
                nodes: wanted,
            }));
            return;
        }
        if step == Step::Start {
            lock.first_start = true;
            let target = self.target.clone().unwrap_or_else(|| version(crate::model::NEW));
            let own: Vec<_> = model.of_host(&self.host).map(|n| n.spec.alias.clone()).collect();
            for name in own {
                model.node_mut(name.as_str()).version = target.clone();
                model.set_up(&name, true, now_ms);
            }
        }
        let next = Step::ALL.into_iter().find(|s| *s > step);
        lock.began_ms = now_ms;
        match next {
            Some(next) => {
                lock.step = next;
                self.report(token, step, ReportKind::finished(1));
                self.report(token, next, ReportKind::Started);
            }
            None => {
                lock.ended = Some(SequenceState::Up);
                self.report(token, step, ReportKind::finished(1));
                self.report(token, step, ReportKind::State { state: SequenceState::Up });
            }
        }
    }
}
