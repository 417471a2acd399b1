//! Tokens from the moment they are made to the moment they are forgotten, and hosts that join and leave.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, apply,
    state::{
        TOKEN_SHOWN_MS, TOKENS_KEPT, TokenScope,
        joining::{Join, JoinCmd, Joiner},
    },
};
use grayfin_types::{Code, Generation, HostId, Incarnation};

use crate::support::{
    model::host,
    world::{hasher, register},
};

const HOUR_MS: u64 = 60 * 60 * 1_000;

/// A group whose clock the test turns.
struct Group {
    state: State,
    now_ms: u64,
}

impl Group {
    fn new() -> Self {
        let mut group = Self { state: State::default(), now_ms: 1 };
        group.apply(Cmd::Bootstrap { group: "g".to_owned(), incarnation: Incarnation(1) });
        group
    }

    fn apply(&mut self, cmd: Cmd) -> Response {
        let applied = apply(&mut self.state, &StampedCmd::new(self.now_ms, cmd), &hasher);
        assert!(applied.violations.is_empty(), "{:?}", applied.violations);
        applied.response
    }

    fn offer(&mut self, id: &str, admits: TokenScope) -> Response {
        self.apply(Cmd::Join(JoinCmd::Offer {
            id: id.to_owned(),
            secret: format!("hash of {id}"),
            admits,
            until_ms: self.now_ms + HOUR_MS,
            by: "ann".to_owned(),
        }))
    }

    fn join(&mut self, token: &str, key: &str, party: Joiner) -> Response {
        self.apply(Cmd::Join(JoinCmd::Join(Join {
            token: token.to_owned(),
            secret: format!("hash of {token}"),
            key: key.to_owned(),
            party,
        })))
    }

    /// Makes a token and joins with it.
    fn take_in(&mut self, party: Joiner) -> Response {
        let id = format!("t{}", self.state.joining.tokens.len());
        assert_eq!(self.offer(&id, TokenScope::Host(None)), Response::Done);
        self.join(&id, &id, party)
    }

    fn leave(&mut self, host: &HostId) -> Response {
        let (reason, by) = ("moved".to_owned(), "ann".to_owned());
        self.apply(Cmd::Join(JoinCmd::Leave { host: host.clone(), reason, by }))
    }

    fn register(&mut self, host: &HostId, generation: u64) -> Response {
        self.apply(Cmd::Register(register(host, generation, &format!("{host}-{generation}"))))
    }
}

fn party(name: &HostId, machine: &str, replace: bool) -> Joiner {
    Joiner::Host {
        name: name.clone(),
        machine: machine.to_owned(),
        addresses: BTreeSet::from([format!("address of {name}")]),
        replace,
    }
}

fn refused(response: Response) -> String {
    match response {
        Response::Refused { code: Code::JoinRefused, why } => why,
        other => panic!("not refused: {other:?}"),
    }
}

#[test]
fn a_join_token_is_single_use_and_expires() {
    let mut group = Group::new();
    let one = || party(&host(1), "m1", false);
    assert!(refused(group.join("a", "k1", one())).contains("do not know this join token"));
    group.offer("a", TokenScope::Host(None));
    let wrong = JoinCmd::Join(Join {
        token: "a".to_owned(),
        secret: "another".to_owned(),
        key: "k1".to_owned(),
        party: one(),
    });
    let unknown = refused(group.apply(Cmd::Join(wrong)));
    assert_eq!(unknown, refused(group.join("b", "k1", one())), "nobody learns which tokens exist");
    assert_eq!(group.join("a", "k1", one()), Response::Done);
    // The answer was lost: whoever has the same key asks again. Nobody else.
    assert_eq!(group.join("a", "k1", one()), Response::Done);
    assert!(refused(group.join("a", "k2", one())).contains("was used by `db1`"));
    assert_eq!(group.state.generation_of(&host(1)), Some(Generation(1)));

    group.offer("b", TokenScope::Host(None));
    group.now_ms += HOUR_MS;
    let late = refused(group.join("b", "k", party(&host(2), "m2", false)));
    assert!(late.contains("has expired"), "{late}");
    assert_eq!(group.state.generation_of(&host(2)), None);
}

#[test]
fn a_repeated_join_gets_the_same_answer_and_nothing_more() {
    let mut group = Group::new();
    let one = || party(&host(1), "m1", false);
    assert_eq!(group.take_in(party(&host(2), "m2", false)), Response::Done);
    group.offer("a", TokenScope::Host(None));
    group.offer("c", TokenScope::Coordinator);
    assert_eq!(group.join("a", "k", one()), Response::Done);
    assert_eq!(group.join("c", "k", Joiner::Coordinator(2)), Response::Done);
    for (token, as_another) in
        [("a", party(&host(2), "m1", false)), ("a", Joiner::Coordinator(3)), ("c", one())]
    {
        assert!(refused(group.join(token, "k", as_another)).contains("was used by"), "{token}");
    }
    assert_eq!(group.join("c", "k", Joiner::Coordinator(3)), Response::Done);
    assert!(!group.state.joining.coordinators.contains(&3), "it has its number");

    // What was stolen from a machine is of no use once another one has its place.
    group.now_ms += 1;
    assert_eq!(group.take_in(party(&host(1), "new", true)), Response::Done);
    assert!(refused(group.join("a", "k", one())).contains("was used by `db1`"));
    group.now_ms += HOUR_MS;
    assert!(refused(group.join("c", "k", Joiner::Coordinator(2))).contains("was used by"));
}

#[test]
fn a_token_is_good_for_what_it_was_made_for_and_can_be_taken_back() {
    let mut group = Group::new();
    group.offer("a", TokenScope::Host(Some(host(1))));
    let other = refused(group.join("a", "k", party(&host(2), "m2", false)));
    assert!(other.contains("for host `db1`, not for `db2`"), "{other}");
    assert!(refused(group.join("a", "k", Joiner::Coordinator(2))).contains("is for a host"));
    group.offer("c", TokenScope::Coordinator);
    let host_with_it = refused(group.join("c", "k", party(&host(2), "m2", false)));
    assert!(host_with_it.contains("is for a coordinator"), "{host_with_it}");
    assert_eq!(group.join("c", "k", Joiner::Coordinator(2)), Response::Done);

    let withdraw =
        |id: &str| Cmd::Join(JoinCmd::Withdraw { id: id.to_owned(), by: "ann".to_owned() });
    assert_eq!(group.apply(withdraw("a")), Response::Done);
    assert!(refused(group.join("a", "k", party(&host(1), "m1", false))).contains("was revoked"));
    let none = group.apply(withdraw("a"));
    assert!(matches!(none, Response::Refused { code: Code::NoSuchObject, .. }), "{none:?}");
}

#[test]
fn tokens_are_forgotten_a_week_after_their_end_and_there_are_not_too_many() {
    let mut group = Group::new();
    for number in 0..TOKENS_KEPT {
        assert_eq!(group.offer(&format!("t{number}"), TokenScope::Host(None)), Response::Done);
    }
    assert!(refused(group.offer("more", TokenScope::Host(None))).contains("grayfin token revoke"));
    group.now_ms += HOUR_MS + TOKEN_SHOWN_MS - 1;
    assert!(matches!(group.offer("more", TokenScope::Host(None)), Response::Refused { .. }));
    group.now_ms += 1;
    assert_eq!(group.offer("more", TokenScope::Host(None)), Response::Done);
    assert_eq!(group.state.joining.tokens.len(), 1);
}

#[test]
fn a_copy_of_a_machine_does_not_join_and_one_installed_anew_takes_its_own_place() {
    let mut group = Group::new();
    assert_eq!(group.take_in(party(&host(1), "m1", false)), Response::Done);
    let copy = refused(group.take_in(party(&host(2), "m1", false)));
    assert!(copy.contains("copy of the other") && copy.contains("`db1`"), "{copy}");
    // Machines that nothing tells apart are not taken for copies.
    assert_eq!(group.take_in(party(&host(3), "", false)), Response::Done);
    assert_eq!(group.take_in(party(&host(4), "", false)), Response::Done);

    assert!(matches!(group.register(&host(1), 1), Response::Registered { .. }));
    let again = refused(group.take_in(party(&host(1), "new", false)));
    assert!(again.contains("`--replace`"), "{again}");
    assert_eq!(group.take_in(party(&host(1), "new", true)), Response::Done);
    assert_eq!(group.state.generation_of(&host(1)), Some(Generation(2)));
    let spent = group.register(&host(1), 1);
    let Response::Refused { code: Code::BadIdentity, why } = spent else { panic!("{spent:?}") };
    assert!(why.contains("a newer certificate was issued"), "{why}");
    assert!(matches!(group.register(&host(1), 2), Response::Registered { .. }));
}

#[test]
fn a_host_that_has_left_is_gone_until_it_joins_again() {
    let mut group = Group::new();
    group.take_in(party(&host(1), "m1", false));
    group.register(&host(1), 1);
    assert_eq!(group.leave(&host(1)), Response::Done);
    assert!(group.state.hosts.is_empty());
    let gone = group.register(&host(1), 1);
    let Response::Refused { why, .. } = gone else { panic!("{gone:?}") };
    assert!(why.contains("has left"), "{why}");
    // Its machine is free for another name, and its name for another machine.
    assert_eq!(group.take_in(party(&host(2), "m1", false)), Response::Done);
    assert_eq!(group.take_in(party(&host(1), "m2", false)), Response::Done);
    assert!(matches!(group.register(&host(1), 2), Response::Registered { .. }));
    let never = group.leave(&host(7));
    assert!(matches!(never, Response::Refused { code: Code::NoSuchObject, .. }), "{never:?}");
    // One that joined, and whose agent never came.
    assert_eq!(group.leave(&host(2)), Response::Done);
}
