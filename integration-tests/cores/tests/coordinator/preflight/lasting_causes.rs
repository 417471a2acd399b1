//! Preflight never tells an operator to wait for what only a person can end.

use grayfin_coordinator_core::{
    Response,
    gates::{Gate, GatePhase},
    state::commands::ControlAction,
    status_view::lists::{hosts, preflight_summary},
};
use grayfin_types::{
    Code, LedgerId, Token,
    host::ProcessState,
    plan::CanarySpec,
    reason::{CheckDecision, Reason},
};

use crate::support::{
    bench::{GateFixture, unknown},
    model::host,
    world::request,
};

fn host_problems(bench: &GateFixture) -> String {
    let lines = hosts(&bench.world.state, &bench.world.view, bench.world.now_ms);
    lines.into_iter().flat_map(|line| line.problems).map(|problem| problem.detail).collect()
}

#[test]
fn a_lock_that_the_coordinators_have_forgotten_blocks_and_is_a_problem_of_its_host() {
    for tool in [None, Some("yum".to_owned())] {
        let mut bench = GateFixture::new(3);
        let standing = &mut bench.host(3).agent_status;
        (standing.open_lock, standing.lent_to) = (Some(Token(9)), tool);
        bench.stops(Gate::LocksClosed, Code::LockOpen, "db3");
        assert!(host_problems(&bench).contains("`grayfin host readmit trade/db3`"));
        bench.moment = GatePhase::Grant;
        bench.holds(Gate::LocksClosed, Code::LockOpen, "db3");
    }
}

#[test]
fn a_forgotten_lock_only_waits_once_its_host_is_readmitted() {
    let mut bench = GateFixture::new(3);
    bench.host(3).agent_status.open_lock = Some(Token(9));
    bench.stops(Gate::LocksClosed, Code::LockOpen, "db3");
    let readmit = ControlAction::Readmit {
        host: host(3),
        ledger: LedgerId::new("ledger-db3").unwrap(),
        fenced_up_to: Token(9),
        closes: Some(Token(9)),
    };
    assert_eq!(bench.world.control(readmit), Response::Done);
    bench.holds(Gate::LocksClosed, Code::LockOpen, "db3");
}

#[test]
fn a_lock_that_was_just_closed_only_waits() {
    let mut bench = GateFixture::new(3);
    let registration = bench.world.state.hosts.get_mut(&host(3)).unwrap();
    (registration.allocated, registration.ledger_position) = (Token(9), 20);
    let standing = &mut bench.host(3).agent_status;
    (standing.open_lock, standing.ledger_position) = (Some(Token(9)), 19);
    bench.holds(Gate::LocksClosed, Code::LockOpen, "db3");
    assert_eq!(host_problems(&bench), "");
}

#[test]
fn stopped_controllers_block_but_an_election_waits() {
    let mut bench = GateFixture::new(3);
    bench.cluster().nodes = unknown();
    bench.holds(Gate::NodesUp, Code::FactUnknown, "trade");
    for number in [1, 2] {
        bench.host(number).nodes.iter_mut().for_each(|node| node.process = ProcessState::Absent);
    }
    bench.stops(Gate::NodesUp, Code::NodeDown, "ctl1");
    bench.stops(Gate::NodesUp, Code::NodeDown, "ctl2");
}

#[test]
fn only_work_in_progress_may_pass_without_help() {
    let mut response = GateFixture::new(3).world.plan(&request(CanarySpec::Off));
    response.ready = false;
    let mut is_promised = |codes: &[Code]| {
        let reasons = codes.iter().map(|code| Reason::new(*code, "db1", "a cause", "a remedy"));
        response.findings[0].decision = CheckDecision::Wait { reasons: reasons.collect() };
        preflight_summary(&response).text.contains("without help")
    };
    assert!(is_promised(&[Code::RecoveryRunning, Code::PackageTravels]));
    // An unreadable file, an old host agent, an abandoned turn, and a halted or damaged neighbour.
    for code in [
        Code::FactUnknown,
        Code::AgentMissing,
        Code::TurnInDoubt,
        Code::PartnerBusy,
        Code::LockOpen,
        Code::HostLeftDown,
    ] {
        assert!(!is_promised(&[Code::RecoveryRunning, code]), "{code}");
    }
}
