//! The hooks `admit` and `withdraw` follow the verdict on a host (S7). The order of hosts is db2, db3, db1.

use std::collections::BTreeMap;

use grayfin_coordinator_core::{decide::PendingHook, state::commands::ControlAction};
use grayfin_types::{
    Code, HostId, Token,
    plan::{CanarySpec, PauseAfter, PlanRequest},
    rollout::{HostPhase, RolloutState},
    traffic::{TrafficFacts, TrafficHook, TrafficState},
    ways_out::WayKind,
};

use crate::{
    new_version::serving::{CANARY, behave, is_new, new_fails},
    repairs::failures::FIX,
    support::{
        model::{Node, alias, host},
        probes::{FAST, ReadProber},
        typing::type_command,
        world::{World, request},
    },
};

/// What the host agents of a site with hooks record.
#[derive(Default)]
pub(crate) struct Hooks {
    pub(crate) facts: BTreeMap<HostId, TrafficFacts>,
    locks: BTreeMap<HostId, Token>,
    ran: Vec<(HostId, TrafficHook)>,
    broken: Option<TrafficHook>,
}

impl Hooks {
    pub(crate) fn take_out(&mut self, host: &HostId, lock: Token) {
        if let Some(facts) = self.facts.get_mut(host)
            && self.locks.insert(host.clone(), lock) != Some(lock)
        {
            (facts.state, facts.revision) = (TrafficState::Out, facts.revision + 1);
        }
    }

    pub(crate) fn run(&mut self, PendingHook { host, request, .. }: &PendingHook) {
        let (facts, hook) = (self.facts.get_mut(host).unwrap(), request.hook);
        if facts.revision != request.revision {
            return;
        }
        facts.error = (self.broken == Some(hook)).then(|| "no answer".to_owned());
        facts.state = if facts.error.is_some() { hook.pending_state() } else { hook.final_state() };
        facts.revision += 1;
        self.ran.extend(facts.error.is_none().then(|| (host.clone(), hook)));
    }
}

fn started(
    request: &PlanRequest,
    behaviour: fn(&Node) -> Option<grayfin_types::serving::Latency>,
) -> World {
    let mut world = World::new(3);
    world.reads = ReadProber::new(behaviour);
    let facts = TrafficFacts { has_withdraw_hook: true, ..TrafficFacts::default() };
    world.hooks.facts = (1..=3).map(|number| (host(number), facts.clone())).collect();
    assert!(world.start(request).ready);
    world
}

fn state(world: &World, number: usize) -> TrafficState {
    world.hooks.facts[&host(number)].state
}

fn assert_all_admitted(world: &mut World) {
    world.steps(10);
    assert_eq!([1, 2, 3].map(|number| state(world, number)), [TrafficState::Admitted; 3]);
    let notes = world.screen().traffic;
    let is_aborted = world.rollout_state() == Some(RolloutState::Aborted);
    assert!(
        notes.iter().all(|it| is_aborted && it.ends_with("has not passed its soak")),
        "{notes:?}"
    );
}

fn paused() -> World {
    let mut world =
        started(&PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) }, |_| FAST);
    world.until_state(RolloutState::Paused);
    world
}

fn take_way(world: &mut World, kind: WayKind) {
    let ways = world.status().ways_out.unwrap().ways;
    for command in &ways.iter().find(|it| it.kind == kind).unwrap().commands {
        assert_eq!(type_command(world, command, FIX), [], "{command}");
        if !command.contains("package add") {
            world.until(command, |it| it.rollout_state().is_some_and(RolloutState::is_final));
        }
    }
}

#[test]
fn each_host_is_admitted_once_and_before_its_soak_also_without_probes() {
    for canary in [CANARY, CanarySpec::Off] {
        let mut world = started(&request(canary), |_| FAST);
        world.until("a soak", |it| it.view.soaks.values().any(|soak| soak.soaked_ms().is_some()));
        assert_eq!(world.hooks.ran, [(host(2), TrafficHook::Admit)]);
        world.finish(RolloutState::Succeeded);
        assert_eq!(world.hooks.ran, [2, 3, 1].map(|it| (host(it), TrafficHook::Admit)));
        assert_all_admitted(&mut world);
    }
}

#[test]
fn a_host_that_fails_queries_or_writes_is_never_admitted_until_it_is_repaired() {
    let mut refusing = started(&request(CANARY), |_| FAST);
    refusing.writes.refusing = vec![alias("node2")];
    for mut world in [started(&request(CANARY), new_fails), refusing] {
        world.until_halted();
        world.restart_coordinator();
        world.steps(20);
        assert_eq!(world.hooks.ran, [(host(2), TrafficHook::Withdraw)]);
        assert_eq!(world.screen().traffic, ["db2 is withdrawn from the load balancer"]);
        world.writes.refusing.clear();
        world.steps(50);
        assert_eq!(state(&world, 2), TrafficState::Withdrawn, "it has not passed a soak");
        take_way(&mut world, WayKind::Fix);
        assert_all_admitted(&mut world);
    }
}

#[test]
fn a_failing_admit_holds_the_next_host_and_blames_nothing() {
    let mut world = started(&request(CANARY), |_| FAST);
    world.hooks.broken = Some(TrafficHook::Admit);
    assert_eq!(world.until_waiting(Code::HookFailed).subject, "db2");
    world.steps(100);
    world.abort();
    assert_eq!(world.screen().traffic, ["db2 is not admitted to the load balancer: no answer"]);
    assert!(world.state.failures.is_empty() && world.start_next(&request(CANARY)).ready);
    world.until_waiting(Code::HookFailed);
    assert_eq!(world.granted(), []);
    world.hooks.broken = None;
    world.finish(RolloutState::Succeeded);
    assert_all_admitted(&mut world);
}

#[test]
fn a_crashed_host_is_admitted_again_when_it_is_acknowledged_and_runs() {
    let mut world = paused();
    world.model.set_up(&alias("node2"), false, world.now_ms);
    world.until("it is withdrawn", |it| state(it, 2) == TrafficState::Withdrawn);
    world.abort();
    world.control(ControlAction::AcknowledgeHost {
        host: host(2),
        cluster: None,
        clears_version: true,
    });
    world.steps(20);
    assert_eq!(world.screen().traffic, ["db2 is withdrawn from the load balancer"]);
    world.model.set_up(&alias("node2"), true, world.now_ms);
    assert_all_admitted(&mut world);
}

#[test]
fn a_host_is_withdrawn_only_while_another_admitted_one_serves() {
    let mut world = paused();
    behave(&mut world, |_| None);
    world.steps(30);
    world.model.set_up(&alias("ctl2"), false, world.now_ms);
    world.until_halted();
    world.steps(20);
    assert_eq!(
        world.screen().traffic,
        ["db2 has failed, and may still get clients: no other admitted host serves"]
    );
    behave(&mut world, |_| FAST);
    world.until("it is withdrawn", |it| state(it, 2) == TrafficState::Withdrawn);
}

#[test]
fn a_failing_withdraw_is_named_and_holds_no_repair_back() {
    let mut world = paused();
    world.hooks.broken = Some(TrafficHook::Withdraw);
    behave(&mut world, new_fails);
    world.until_halted();
    world.steps(20);
    assert_eq!(world.screen().traffic, ["db2 has failed, and may still get clients: no answer"]);
    take_way(&mut world, WayKind::Fix);
    assert_all_admitted(&mut world);
}

#[test]
fn no_abort_and_no_change_of_coordinator_leaves_a_healthy_host_out() {
    for steps in (0..200).step_by(7) {
        let mut world = started(&request(CANARY), |_| FAST);
        world.steps(steps);
        world.restart_coordinator();
        if world.rollout_state().is_some_and(|it| !it.is_final()) {
            world.abort();
        }
        assert_all_admitted(&mut world);
        assert!(world.hooks.ran.iter().all(|(_, hook)| *hook == TrafficHook::Admit), "{steps}");
    }
}

#[test]
fn a_site_without_hooks_has_no_such_check() {
    let mut world = World::started(3, CANARY);
    world.until_phase(2, HostPhase::Recovering);
    world.steps(5);
    let findings = &world.view.soaks[&world.id].findings;
    let is_new = |gate: &str| ["admitted", "replication", "stream-graphs"].contains(&gate);
    assert!(!findings.is_empty() && !findings.iter().any(|it| is_new(it.gate.as_str())));
}

#[test]
fn a_new_rollout_admits_no_failed_host_before_its_probes_have_begun() {
    let mut world = started(&request(CANARY), new_fails);
    world.until_halted();
    world.abort();
    crate::scheduling::windows::freeze(&mut world);
    crate::scheduling::windows::tell(&mut world, Vec::new());
    behave(&mut world, |_| FAST);
    assert!(
        world
            .start_next(&crate::operators::printed_commands::overriding(
                "failed-version",
                request(CANARY)
            ))
            .ready
    );
    world.steps(100);
    assert_eq!(world.hooks.ran, [(host(2), TrafficHook::Withdraw)]);
}

#[test]
fn a_host_that_begins_to_fail_during_a_halt_is_withdrawn_and_stays_so() {
    let mut world =
        started(&request(CANARY), |node| FAST.filter(|_| node.host != host(3) || !is_new(node)));
    world.until_halted();
    behave(&mut world, new_fails);
    world.until("it is withdrawn", |it| state(it, 2) == TrafficState::Withdrawn);
    world.abort();
    world.steps(20);
    assert_eq!(
        [1, 2].map(|it| state(&world, it)),
        [TrafficState::Admitted, TrafficState::Withdrawn]
    );
}

#[test]
fn the_status_names_a_failed_host_whose_agent_is_gone() {
    let mut world = started(&request(CANARY), new_fails);
    world.until_halted();
    world.disconnect(&host(2));
    for _ in 0..2 {
        world.steps(10);
        assert_eq!(
            world.screen().traffic,
            ["whether db2 gets clients is unknown: its host agent does not report"]
        );
        world.restart_coordinator();
    }
}

#[test]
fn a_warning_of_admit_is_shown() {
    let mut bench = crate::support::bench::GateFixture::new(3);
    for warning in [None, Some("node2 is left out".to_owned())] {
        let is_shown = warning.is_some();
        bench.host(2).traffic = Some(TrafficFacts { warning, ..TrafficFacts::default() });
        assert_eq!(crate::repairs::failures::problems(&bench.world) == [Code::HostOut], is_shown);
    }
}
