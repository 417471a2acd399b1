//! What other host agents promised away for a host tells when both its ledger and the coordinators'
//! state were put back (S2, S8).

use grayfin_coordinator_core::{
    Cmd, Response, State,
    apply::locks,
    decide,
    state::{
        GroupAction, LockStage,
        commands::{LedgerClaims, Register},
        joining::{GroupChangeRequest, JoinCmd},
    },
};
use grayfin_types::{HostId, Token, lost_state::Readmit, plan::CanarySpec};

use crate::support::{
    model::{cluster, host},
    world::{World, register},
};

pub(crate) fn said(own: u64, promised_for: &[(usize, u64)]) -> LedgerClaims {
    LedgerClaims {
        left_down: Vec::new(),
        chain: "chain".to_owned(),
        proof: None,
        fenced_up_to: Token(0),
        open_lock: None,
        readmitted: None,
        last_own_token: Token(own),
        promised_for: promised_for.iter().map(|(of, token)| (host(*of), Token(*token))).collect(),
        lost: None,
    }
}

/// What a host agent says first, with its ledger as it is known.
pub(crate) fn greeting(world: &mut World, host: &HostId, said: LedgerClaims) -> Register {
    let known = world.state.hosts.get_mut(host).unwrap();
    // What was heard of it is not the point here.
    known.ledger_head = None;
    Register {
        ledger_position: known.ledger_position,
        ledger: Some(said),
        ..register(host, 1, known.ledger_id.as_str())
    }
}

pub(crate) fn hello(
    world: &mut World,
    number: usize,
    said: LedgerClaims,
) -> (Option<String>, Option<Readmit>) {
    let greeting = greeting(world, &host(number), said);
    match world.apply(Cmd::Register(greeting)) {
        Response::Registered { stale_ledger, readmit, .. } => (stale_ledger, readmit),
        other => panic!("{other:?}"),
    }
}

fn stale_ledger(state: &State, number: usize) -> Option<&str> {
    state.hosts[&host(number)].stale_ledger.as_deref()
}

#[test]
fn a_token_that_nobody_knows_makes_a_ledger_stale_whoever_speaks_first() {
    let mut world = World::new(3);
    assert_eq!(hello(&mut world, 2, said(0, &[])).0, None);
    // db1 promised token 7 away so that db2 could be held; here no token was ever allocated.
    assert_eq!(hello(&mut world, 1, said(0, &[(2, 7)])).0, None);
    assert!(stale_ledger(&world.state, 2).unwrap().contains("token 7"));
    assert!(stale_ledger(&world.state, 1).is_none());
    // It stays so when it says hello again, and says the same.
    assert!(hello(&mut world, 2, said(6, &[])).0.unwrap().contains("`db1`"));
    // Its own ledger knows of the token: nothing was put back there.
    assert_eq!(hello(&mut world, 2, said(7, &[])).0, None);
    // A later word about a smaller token takes nothing back.
    assert_eq!(hello(&mut world, 3, said(0, &[(2, 3), (1, 9)])).0, None);
    assert_eq!(world.state.witnessed[&host(2)].token, Token(7));
    assert!(stale_ledger(&world.state, 1).is_some());
}

#[test]
fn the_word_of_a_host_agent_whose_certificate_was_revoked_counts_no_more() {
    let mut world = World::new(3);
    assert_eq!(hello(&mut world, 1, said(0, &[(2, 7)])).0, None);
    assert_eq!(hello(&mut world, 3, said(0, &[(1, 7)])).0, None);
    assert!(hello(&mut world, 2, said(0, &[])).0.is_some());
    let revoke = GroupChangeRequest {
        request_id: "r".to_owned(),
        what: GroupAction::Revoke,
        id: 0,
        address: String::new(),
        certificate: "2a".to_owned(),
        holder: format!("urn:grayfin:agent:{}:1", host(1)),
        reason: "the host was broken into".to_owned(),
        by: "ann".to_owned(),
    };
    assert_eq!(world.apply(Cmd::Coordinators(revoke)), Response::Done);
    assert_eq!(hello(&mut world, 2, said(0, &[])).0, None);
    assert!(hello(&mut world, 1, said(0, &[])).0.is_some(), "db3 is still believed");
}

#[test]
fn tokens_that_were_allotted_here_are_accounted_for() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db3 is held", |w| w.held() == Some(host(3)));
    let token = world.state.locks[&cluster()].token;
    assert_eq!(world.state.hosts[&host(3)].allocated, token);
    assert_eq!(hello(&mut world, 1, said(0, &[(3, token.0)])).0, None);
    assert!(stale_ledger(&world.state, 3).is_none());
    assert_eq!(hello(&mut world, 1, said(0, &[(3, token.0 + 1)])).0, None);
    assert!(stale_ledger(&world.state, 3).is_some());
}

/// While a host is held for long, another cluster is upgraded, and one of its hosts is removed afterwards.
#[test]
fn a_host_that_was_held_later_and_has_left_does_not_end_an_earlier_lock() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let later = world.token().next();
    let other = Cmd::Register(Register {
        clusters: ["other".parse().unwrap()].into(),
        ..register(&host(9), 1, "ledger-db9")
    });
    assert!(matches!(world.apply(other), Response::Registered { .. }));
    world.state.hosts.get_mut(&host(9)).unwrap().allocated = later;
    let (reason, by) = ("sold".to_owned(), "ann".to_owned());
    let leave = Cmd::Join(JoinCmd::Leave { host: host(9), reason, by });
    assert_eq!(world.apply(leave), Response::Done);

    let why = |w: &World| locks::outdated_reason(&w.state, &w.state.locks[&cluster()]);
    assert_eq!(hello(&mut world, 1, said(0, &[(9, later.0)])).0, None);
    assert_eq!(why(&world), None);
    // Of this one nobody here has ever heard.
    assert_eq!(hello(&mut world, 1, said(0, &[(8, later.0)])).0, None);
    assert!(why(&world).is_some_and(|why| why.contains("`db8`")));
}

#[test]
fn an_enrolment_proves_nothing_and_an_operators_act_does() {
    let mut world = World::new(3);
    assert_eq!(hello(&mut world, 1, said(0, &[(2, 7)])).0, None);
    let anew =
        |said| Cmd::Register(Register { ledger: Some(said), ..register(&host(2), 2, "new") });
    let Response::Registered { readmit: Some(readmit), .. } = world.apply(anew(said(0, &[])))
    else {
        panic!("it takes a floor over")
    };
    assert_eq!((readmit.fenced_up_to, readmit.is_proven()), (Token(7), false));
    let taken =
        LedgerClaims { fenced_up_to: Token(7), readmitted: Some(readmit.act_id), ..said(0, &[]) };
    let Response::Registered { stale_ledger, .. } = world.apply(anew(taken)) else { panic!() };
    assert!(stale_ledger.is_some_and(|why| why.contains("token 7")), "it may still be half-way");
}

#[test]
fn a_host_agent_that_reports_its_own_ledger_as_stale_is_believed() {
    let mut world = World::new(3);
    let lost = LedgerClaims { lost: Some("a mark says more".to_owned()), ..said(0, &[]) };
    assert!(hello(&mut world, 2, lost).0.unwrap().contains("a mark says more"));
}

#[test]
fn promises_are_requested_only_while_all_host_agents_are_connected() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("a token is allotted", |w| {
        w.state.locks.values().any(|h| h.stage == LockStage::Acquiring)
    });
    let held = world.state.locks[&cluster()].host.clone();
    assert_eq!(decide(&world.state, &world.view, world.now_ms).requests.promises.len(), 2);
    for absent in [1, 2, 3] {
        world.disconnect(&host(absent));
        let wanted = decide(&world.state, &world.view, world.now_ms).requests.promises;
        assert!(wanted.is_empty(), "{absent}: {wanted:?}");
        world.connect(&host(absent));
    }
    let wanted = decide(&world.state, &world.view, world.now_ms).requests.promises;
    assert!(wanted.iter().all(|w| w.held == held && w.host != held));
}
