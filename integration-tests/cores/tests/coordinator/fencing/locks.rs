//! Locks over machines that serve several clusters, and promises of hosts that come later.

use std::collections::BTreeMap;

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, View,
    apply::{apply, locks},
    decide,
    gates::{Gate, GateInput, GatePhase, evaluate_gates, is_passing},
    state::{
        StagingProgress,
        commands::{Control, ControlAction, LedgerClaims, PromiseAnswered, Register},
        rollout::RolloutStart,
    },
};
use grayfin_types::{
    ClusterId, HostId, Incarnation, RolloutId, Token,
    host_sequence::{Report, ReportKind, SequenceState},
    step::Step,
};

use crate::{
    fencing::witness,
    scheduling::fleets::{apart, wished},
    support::{
        model::host,
        world::{World, hasher, register, request},
    },
};

struct Group(State);

impl Group {
    fn new() -> Self {
        let mut group = Self(State::default());
        group.apply(Cmd::Bootstrap { group: "g".to_owned(), incarnation: Incarnation(1) });
        group
    }

    fn apply(&mut self, cmd: Cmd) -> Response {
        let applied = apply(&mut self.0, &StampedCmd::new(1, cmd), &hasher);
        assert!(applied.violations.is_empty(), "{:?}", applied.violations);
        applied.response
    }

    fn register(&mut self, host: &HostId, clusters: &[&str]) -> Response {
        self.apply(Cmd::Register(hello(host, clusters)))
    }

    /// Starts a rollout of a cluster and brings it to where hosts are taken.
    fn rollout(&mut self, name: &str) -> RolloutId {
        let id = self.start(name);
        let hosts: Vec<HostId> = self.0.hosts_of(&cluster(name)).map(|e| e.host.clone()).collect();
        hosts.iter().for_each(|host| self.staged(host, name));
        self.apply(Cmd::SetBaseline {
            baselines_of: None,
            rollout: id.clone(),
            chunks: Vec::new(),
            baselines: BTreeMap::new(),
        });
        id
    }

    fn staged(&mut self, host: &HostId, name: &str) {
        self.report(host, name, Token(0), ReportKind::finished(1));
    }

    fn report(&mut self, host: &HostId, name: &str, token: Token, kind: ReportKind) {
        let report = Report {
            host: host.clone(),
            token,
            cluster: Some(cluster(name)),
            step: Step::Stage,
            undo: false,
            kind,
            detail: String::new(),
            position: self.0.hosts[host].committed_position + 1,
            chain: String::new(),
            at_ms: 0,
        };
        self.apply(Cmd::Reported { report });
    }

    fn start(&mut self, name: &str) -> RolloutId {
        let id = RolloutId::new(format!("r-{name}")).unwrap();
        let mut plan =
            World::new(3).start(&request(grayfin_types::plan::CanarySpec::Off)).plan.unwrap();
        plan.cluster = cluster(name);
        let hosts: Vec<HostId> = self.0.hosts_of(&plan.cluster).map(|e| e.host.clone()).collect();
        plan.hosts = hosts
            .iter()
            .map(|host| grayfin_types::plan::HostPlan {
                host: host.clone(),
                ..plan.hosts[0].clone()
            })
            .collect();
        let start = RolloutStart {
            request_id: format!("start-{name}"),
            rollout: id.clone(),
            plan,
            findings: Vec::new(),
            by: "ann".to_owned(),
        };
        assert_eq!(
            self.apply(Cmd::Start(Box::new(start))),
            Response::Started { rollout: id.clone() }
        );
        self.apply(Cmd::Stage { rollout: id.clone(), hosts, watched: None });
        id
    }

    fn allocate(&mut self, rollout: &RolloutId, host: &HostId) -> Option<Token> {
        let (rollout, host) = (rollout.clone(), host.clone());
        match self.apply(Cmd::AllocateToken { rollout, host }) {
            Response::Allocated { token } => Some(token),
            Response::Ignored { .. } => None,
            other => panic!("{other:?}"),
        }
    }

    /// Tells whether no other lock stands against holding a host.
    fn free(&self, rollout: &RolloutId, host: &HostId) -> bool {
        self.passes(Gate::LocksClosed, rollout, host)
    }

    /// Asks a gate before a host is held.
    fn passes(&self, gate: Gate, rollout: &RolloutId, host: &HostId) -> bool {
        let (view, rollout) = (View::default(), &self.0.rollouts[rollout]);
        let input =
            GateInput::for_rollout(&self.0, &view, rollout, GatePhase::Grant, Some(host), 1);
        evaluate_gates([gate], &input).iter().all(is_passing)
    }

    fn promise(&mut self, host: &HostId, name: &str, token: Token) {
        self.apply(Cmd::RecordPromise(PromiseAnswered {
            host: host.clone(),
            cluster: cluster(name),
            token,
            promised: true,
            code: None,
            why: String::new(),
            ledger_position: 2,
            chain: String::new(),
        }));
    }

    fn break_lock(&mut self, rollout: &RolloutId, token: Token) {
        let broken = self.apply(Cmd::Control(Control {
            request_id: format!("break-{token}"),
            rollout: rollout.clone(),
            action: ControlAction::BreakLock { token },
            reason: "because".to_owned(),
            by: "ann".to_owned(),
        }));
        assert_eq!(broken, Response::Done);
    }

    fn grant(&mut self, rollout: &RolloutId, host: &HostId, token: Token) -> bool {
        let granted = self.apply(Cmd::Grant {
            rollout: rollout.clone(),
            host: host.clone(),
            token,
            reason: String::new(),
            findings: Vec::new(),
            skipped: Vec::new(),
        });
        granted == Response::Done
    }
}

fn hello(host: &HostId, clusters: &[&str]) -> Register {
    Register {
        clusters: clusters.iter().map(|c| cluster(c)).collect(),
        ..register(host, 1, &format!("l-{host}"))
    }
}

fn cluster(name: &str) -> ClusterId {
    ClusterId::new(name).unwrap()
}

#[test]
fn a_machine_that_serves_two_clusters_has_one_lock_over_both() {
    let mut group = Group::new();
    group.register(&host(1), &["a"]);
    group.register(&host(2), &["a", "b"]);
    group.register(&host(3), &["b"]);
    let (a, b) = (group.rollout("a"), group.rollout("b"));
    // db2 is in both: everybody of either cluster must promise.
    let token = group.allocate(&a, &host(2)).unwrap();
    let held = &group.0.locks[&cluster("a")];
    assert_eq!(held.covers, BTreeSet::from([cluster("a"), cluster("b")]));
    let missing = locks::missing_promises(&group.0, held);
    assert_eq!(missing, [(host(1), cluster("a")), (host(3), cluster("b"))]);
    // Meanwhile no host of the other cluster is taken, not even one that is in that alone.
    assert_eq!(group.allocate(&b, &host(3)), None);
    group.promise(&host(1), "a", token);
    assert!(!group.grant(&a, &host(2), token), "a promise is missing");
    group.promise(&host(3), "b", token);
    assert!(group.grant(&a, &host(2), token));
    assert_eq!(group.allocate(&b, &host(3)), None);
    assert!(!group.free(&b, &host(3)));
}

#[test]
fn hosts_of_two_clusters_that_share_none_of_them_are_held_side_by_side() {
    let mut group = Group::new();
    group.register(&host(1), &["a"]);
    group.register(&host(2), &["a", "b"]);
    group.register(&host(3), &["b"]);
    let (a, b) = (group.rollout("a"), group.rollout("b"));
    let first = group.allocate(&a, &host(1)).unwrap();
    let second = group.allocate(&b, &host(3)).unwrap();
    assert!(second > first);
    // Neither waits for the other: that would be for ever.
    assert!(group.free(&a, &host(1)) && group.free(&b, &host(3)));
    group.promise(&host(2), "a", first);
    group.promise(&host(2), "b", second);
    assert!(group.grant(&a, &host(1), first) && group.grant(&b, &host(3), second));
}

/// `research` has no partner, but one of its machines serves `trade` too, whose partner is `copy`.
#[test]
fn a_machine_counts_for_the_partners_of_every_cluster_that_it_serves() {
    let mut group = Group::new();
    group.register(&host(1), &["research", "trade"]);
    group.register(&host(2), &["research"]);
    group.register(&host(3), &["copy"]);
    group.register(&host(4), &["copy"]);
    let declared = group.apply(wished(apart(cluster("trade"), cluster("copy")), 1));
    assert_eq!(declared, Response::Done);
    let (copy, research) = (group.rollout("copy"), group.rollout("research"));
    let may = |group: &Group, rollout: &RolloutId, number: usize| {
        group.passes(Gate::Partners, rollout, &host(number))
    };
    assert!(may(&group, &copy, 3) && may(&group, &research, 1), "no host is held");

    // Both ask, and only one of them continues.
    let first = group.allocate(&copy, &host(3)).unwrap();
    let second = group.allocate(&research, &host(1)).unwrap();
    assert!(may(&group, &copy, 3) && !may(&group, &research, 1));
    group.apply(Cmd::AbandonToken { rollout: research.clone(), token: second });
    group.promise(&host(4), "copy", first);
    assert!(group.grant(&copy, &host(3), first));
    assert!(!may(&group, &research, 1), "one of `trade` and one of its partner");
    assert!(may(&group, &research, 2), "this machine serves neither of them");
    group.report(&host(3), "copy", first, ReportKind::State { state: SequenceState::Closed });
    assert!(may(&group, &research, 1));

    // The other way round.
    let third = group.allocate(&research, &host(1)).unwrap();
    group.promise(&host(2), "research", third);
    assert!(group.grant(&research, &host(1), third));
    assert!(!may(&group, &copy, 3) && !may(&group, &copy, 4));
    assert!(may(&group, &research, 1), "it does not stand in its own way");

    // Whoever breaks the lock of a host does not bring it up.
    group.break_lock(&research, third);
    assert!(!may(&group, &copy, 3));
    let fourth = group.allocate(&copy, &host(4)).unwrap();
    group.promise(&host(3), "copy", fourth);
    assert!(group.grant(&copy, &host(4), fourth));
    group.break_lock(&copy, fourth);
    assert!(!may(&group, &research, 1));
}

#[test]
fn a_host_that_enrols_while_promises_are_asked_for_must_promise_too() {
    let mut group = Group::new();
    for number in 1..=3 {
        group.register(&host(number), &["a"]);
    }
    let a = group.rollout("a");
    let token = group.allocate(&a, &host(1)).unwrap();
    group.promise(&host(2), "a", token);
    group.promise(&host(3), "a", token);
    group.register(&host(4), &["a"]);
    assert!(!group.grant(&a, &host(1), token));
    group.promise(&host(4), "a", token);
    assert!(group.grant(&a, &host(1), token));
    // Its clusters cannot change while the lock is in force.
    let changed = group.register(&host(1), &["a", "b"]);
    assert!(matches!(changed, Response::Refused { .. }), "{changed:?}");
}

#[test]
fn staging_for_one_cluster_does_not_count_for_another() {
    let mut group = Group::new();
    group.register(&host(1), &["a", "b"]);
    let (a, b) = (group.start("a"), group.start("b"));
    group.staged(&host(1), "b");
    let staging = |group: &Group, of: &RolloutId| group.0.rollouts[of].hosts[0].staging.clone();
    assert_eq!(
        (staging(&group, &a), staging(&group, &b)),
        (StagingProgress::Ordered, StagingProgress::Done)
    );
    group.staged(&host(1), "a");
    assert_eq!(staging(&group, &a), StagingProgress::Done);
}

#[test]
fn progress_of_preparing_a_machine_for_one_cluster_is_recorded_once_and_for_that_one() {
    let mut group = Group::new();
    group.register(&host(1), &["a", "b"]);
    group.start("a");
    group.start("b");
    let mut view = View::default();
    view.record_progress(Report {
        host: host(1),
        token: Token(0),
        cluster: Some(cluster("a")),
        step: Step::Stage,
        undo: false,
        kind: ReportKind::Progress { done: 1, total: 2, unit: "bytes".to_owned() },
        detail: String::new(),
        position: 0,
        chain: String::new(),
        at_ms: 10_000,
    });
    let recorded = |group: &Group| -> Vec<Cmd> {
        let commands = decide(&group.0, &view, 1).commands.into_iter();
        commands.filter(|command| matches!(command, Cmd::Reported { .. })).collect()
    };
    let first = recorded(&group);
    assert_eq!(first.len(), 1);
    first.into_iter().for_each(|command| drop(group.apply(command)));
    assert_eq!(recorded(&group), []);
}

#[test]
fn the_later_of_two_deadlocked_lock_requests_gives_way() {
    let mut group = Group::new();
    group.register(&host(1), &["a"]);
    group.register(&host(2), &["b"]);
    let (a, b) = (group.rollout("a"), group.rollout("b"));
    let first = group.allocate(&a, &host(1)).unwrap();
    let second = group.allocate(&b, &host(2)).unwrap();
    let given_up = |group: &Group| {
        let commands = decide(&group.0, &View::default(), 1).commands;
        let tokens = commands.into_iter().filter_map(|command| match command {
            Cmd::AbandonToken { token, .. } => Some(token),
            _ => None,
        });
        tokens.collect::<Vec<_>>()
    };
    assert_eq!(given_up(&group), []);
    // Now the second machine serves the first one's cluster too.
    group.register(&host(2), &["a", "b"]);
    assert!(!group.free(&a, &host(1)) && !group.free(&b, &host(2)));
    assert_eq!(given_up(&group), [second]);
    group.apply(Cmd::AbandonToken { rollout: b, token: second });
    group.promise(&host(2), "a", first);
    assert!(group.free(&a, &host(1)) && group.grant(&a, &host(1), first));
}

#[test]
fn a_host_keeps_its_clusters_until_its_lock_is_closed_also_when_it_is_broken() {
    let mut group = Group::new();
    group.register(&host(1), &["a"]);
    group.register(&host(2), &["b"]);
    let b = group.rollout("b");
    let token = group.allocate(&b, &host(2)).unwrap();
    assert!(group.grant(&b, &host(2), token));
    group.break_lock(&b, token);
    // It may be down: a host of the other cluster must not follow.
    let changed = group.register(&host(2), &["a", "b"]);
    assert!(matches!(changed, Response::Refused { .. }), "{changed:?}");
    // Coordinators that know nothing of the lock are told by the host agent.
    group.0.broken.clear();
    let open_lock = Some(token);
    let mut said = LedgerClaims { chain: String::new(), open_lock, ..witness::said(token.0, &[]) };
    let mut come = |said: &LedgerClaims| {
        let ledger = Some(said.clone());
        group.apply(Cmd::Register(Register { ledger, ..hello(&host(2), &["a", "b"]) }))
    };
    assert!(matches!(come(&said), Response::Refused { .. }));
    said.open_lock = None;
    assert!(matches!(come(&said), Response::Registered { .. }));
}

#[test]
fn a_token_is_never_allotted_twice() {
    let mut group = Group::new();
    for number in 1..=3 {
        group.register(&host(number), &["a"]);
    }
    let a = group.rollout("a");
    let first = group.allocate(&a, &host(1)).unwrap();
    group.apply(Cmd::AbandonToken { rollout: a.clone(), token: first });
    let second = group.allocate(&a, &host(1)).unwrap();
    assert!(second > first);
    // The promise of the token before is none of this one.
    group.promise(&host(2), "a", first);
    group.promise(&host(3), "a", first);
    assert!(!group.grant(&a, &host(1), second));
    assert!(!group.grant(&a, &host(1), first));
}
