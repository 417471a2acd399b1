//! Promises and orders: what is refused, what is repeated, what is taken.

use crate::common::{CLUSTER, Driver, authority, order, plan};
use grayfin_agent_core::{
    EntryBody,
    entries::Task,
    fence::{self, AuthorityRank, OrderVerdict, PromiseVerdict},
};
use grayfin_types::{
    Code, Incarnation, Token,
    lost_state::RecoveryAct,
    plan::{CanaryOrder, CanarySpec},
};

fn promise(driver: &mut Driver, token: u64) -> Result<(), Code> {
    let cluster = CLUSTER.parse().unwrap();
    match fence::check_promise(&driver.state, &authority(1, 1), &cluster, Token(token), None) {
        PromiseVerdict::Record(body) => {
            driver.write(*body);
            Ok(())
        }
        PromiseVerdict::Already => Ok(()),
        PromiseVerdict::Refuse(refusal) => Err(refusal.code),
    }
}

#[test]
fn a_promise_closes_the_way_to_every_token_up_to_it() {
    let mut driver = Driver::default();
    assert_eq!(promise(&mut driver, 0), Err(Code::BadRequest));
    assert_eq!(promise(&mut driver, 5), Ok(()));
    assert_eq!(driver.state.fenced_up_to, Token(5), "the promise is not kept");
    let entries = driver.entries.len();
    assert_eq!(promise(&mut driver, 5), Ok(()), "again");
    assert_eq!(promise(&mut driver, 3), Ok(()), "a late one says nothing new");
    assert_eq!(driver.entries.len(), entries);
    assert_eq!(driver.state.fenced_up_to, Token(5));
    for late in [4, 5] {
        assert!(!driver.order(late, Task::Run { plan: plan() }), "token {late} was taken up");
    }
    assert!(driver.order(6, Task::Run { plan: plan() }));
    assert_eq!(promise(&mut driver, 7), Err(Code::LockOpen));
    driver.finish_well();
    assert_eq!(promise(&mut driver, 7), Err(Code::LockOpen), "up is not closed");
    assert!(driver.order(6, Task::Close));
    assert_eq!(promise(&mut driver, 7), Ok(()));
}

#[test]
fn a_promise_says_for_which_host_it_was_given() {
    let mut driver = Driver::default();
    let cluster = CLUSTER.parse().unwrap();
    let ask = |driver: &mut Driver, token, held: &str| {
        let held = held.parse().unwrap();
        match fence::check_promise(
            &driver.state,
            &authority(1, 1),
            &cluster,
            Token(token),
            Some(&held),
        ) {
            PromiseVerdict::Record(body) => driver.write(*body),
            PromiseVerdict::Already => {}
            PromiseVerdict::Refuse(refusal) => panic!("{refusal:?}"),
        }
        driver.entries.len()
    };
    let first = ask(&mut driver, 5, "db2");
    assert_eq!(ask(&mut driver, 5, "db2"), first, "again");
    // The same token for another host: a clone of the coordinators allocated it too.
    assert_eq!(ask(&mut driver, 5, "db3"), first + 1);
    ask(&mut driver, 9, "db3");
    let known: Vec<_> =
        driver.state.promised_for.iter().map(|(host, token)| (host.as_str(), token.0)).collect();
    assert_eq!(known, [("db2", 5), ("db3", 9)]);
    assert_eq!(driver.state.last_own_token, Token(0), "a promise is no lock");
}

#[test]
fn a_ledger_accounts_for_what_was_opened_closed_or_readmitted_here() {
    let mut driver = Driver::running();
    assert_eq!(driver.state.last_own_token, Token(5));
    driver.finish_well();
    assert!(driver.order(5, Task::Close));
    let readmit = |act: &str, floor, forget| grayfin_types::lost_state::Readmit {
        act_id: act.to_owned(),
        fenced_up_to: Token(floor),
        closes: None,
        orders: [].into(),
        forget,
    };
    let authority = authority(1, 1);
    driver.write(EntryBody::Readmitted {
        readmit: readmit("enrolment 2", 8, false),
        authority: authority.clone(),
    });
    assert_eq!(
        (driver.state.fenced_up_to, driver.state.last_own_token),
        (Token(8), Token(5)),
        "it proves nothing"
    );
    driver.write(EntryBody::Readmitted { readmit: readmit("act", 9, true), authority });
    assert_eq!(driver.state.last_own_token, Token(9));
}

#[test]
fn one_lock_covers_the_whole_machine() {
    let mut driver = Driver::running();
    let mut plan = plan();
    plan.cluster = "risk".parse().unwrap();
    let mut other = order(1, 6, Task::Run { plan });
    other.cluster = "risk".parse().unwrap();
    let OrderVerdict::Record(body, _) = fence::check_order(&driver.state, &other, "b") else {
        unreachable!()
    };
    let EntryBody::Ordered { answer, .. } = &*body else { unreachable!() };
    assert_eq!(answer.code, Some(Code::LockOpen));
    driver.write(*body);
    assert_eq!(driver.state.open_token(), Some(Token(5)));
}

#[test]
fn authorities_only_ever_grow() {
    let mut driver = Driver::default();
    assert_eq!(fence::check_authority(&driver.state, &authority(1, 1)), Ok(AuthorityRank::Higher));
    driver.write(EntryBody::EpochAdvanced { authority: authority(2, 7) });
    assert_eq!(fence::check_authority(&driver.state, &authority(2, 7)), Ok(AuthorityRank::Known));
    assert_eq!(fence::check_authority(&driver.state, &authority(2, 8)), Ok(AuthorityRank::Higher));
    let unproven = fence::check_authority(&driver.state, &authority(3, 1)).unwrap_err();
    assert_eq!(unproven.code, Code::CoordinatorRefused);
    let mut stranger = authority(9, 9);
    stranger.group = "other".to_owned();
    let mut nobody = authority(9, 9);
    nobody.group = String::new();
    for old in [authority(2, 6), authority(1, 99), stranger, nobody] {
        assert_eq!(fence::check_authority(&driver.state, &old).unwrap_err().code, Code::TokenStale);
        let mut late = order(1, 5, Task::Run { plan: plan() });
        late.authority = old.clone();
        assert!(matches!(fence::check_order(&driver.state, &late, "b"), OrderVerdict::Refuse(_)));
        let cluster = CLUSTER.parse().unwrap();
        let asked = fence::check_promise(&driver.state, &old, &cluster, Token(9), None);
        assert!(matches!(asked, PromiseVerdict::Refuse(_)));
        assert!(!driver.try_write(EntryBody::EpochAdvanced { authority: old }));
    }
}

#[test]
fn an_order_runs_once_and_is_answered_alike_for_ever() {
    let mut driver = Driver::default();
    let run = order(4, 5, Task::Run { plan: plan() });
    let OrderVerdict::Record(body, _) = fence::check_order(&driver.state, &run, "b") else {
        unreachable!()
    };
    let EntryBody::Ordered { answer: first, .. } = (*body).clone() else { unreachable!() };
    driver.write(*body.clone());
    assert!(!driver.try_write(*body), "the ledger itself refuses a repeat");
    for term in [1, 2] {
        let mut again = run.clone();
        again.authority = authority(1, term);
        assert_eq!(
            fence::check_order(&driver.state, &again, "b"),
            OrderVerdict::Repeat(first.clone())
        );
    }
    for older in [0, 1, 3] {
        let late = order(older, 5, Task::Abort);
        assert!(
            matches!(fence::check_order(&driver.state, &late, "b"), OrderVerdict::Refuse(_)),
            "{older}"
        );
    }
    // Another installation counts its own orders.
    let mut other = order(1, 0, Task::Stage { plan: plan() });
    other.cluster = "risk".parse().unwrap();
    assert!(matches!(fence::check_order(&driver.state, &other, "b"), OrderVerdict::Record(..)));
}

#[test]
fn another_order_under_a_number_that_was_used_gets_no_answer_of_the_first() {
    let mut driver = Driver::default();
    let stage = order(4, 0, Task::Stage { plan: plan() });
    let OrderVerdict::Record(body, first) = fence::check_order(&driver.state, &stage, "b") else {
        unreachable!()
    };
    driver.write(*body);
    assert_eq!(fence::check_order(&driver.state, &stage, "b"), OrderVerdict::Repeat(first));
    let mut of_another = stage.clone();
    of_another.rollout = "other".parse().unwrap();
    let mut later_plan = plan();
    later_plan.hash = "another".to_owned();
    let others = [
        of_another,
        order(4, 7, Task::Stage { plan: plan() }),
        order(4, 5, Task::Run { plan: plan() }),
        order(4, 0, Task::Stage { plan: later_plan }),
    ];
    for other in others {
        let verdict = fence::check_order(&driver.state, &other, "b");
        assert!(matches!(verdict, OrderVerdict::Refuse(_)), "{verdict:?}");
    }
    // Numbers count anew after the coordinators were restored: it is not known to be the same.
    driver.write(EntryBody::Welcomed { authority: authority(2, 1), membership: 0 });
    let mut restored = stage;
    restored.authority = authority(2, 1);
    assert!(matches!(fence::check_order(&driver.state, &restored, "b"), OrderVerdict::Refuse(_)));
}

#[test]
fn a_refused_order_uses_its_number_up() {
    let mut driver = Driver::running();
    assert!(!driver.order(5, Task::Close), "still running");
    let number = driver.number;
    driver.finish_well();
    let again = order(number, 5, Task::Close);
    let OrderVerdict::Repeat(answer) = fence::check_order(&driver.state, &again, "b") else {
        unreachable!()
    };
    assert!(!answer.accepted, "what was refused once stays refused under its number");
}

#[test]
fn orders_that_do_not_fit_are_refused_with_their_reason() {
    let canary = |rollout: &str| {
        CanaryOrder::new(rollout.parse().unwrap(), 1, CanarySpec::New { rows_per_second: 50 })
    };
    let mut stranger = plan();
    stranger.hosts[0].host = "other".parse().unwrap();
    let mut elsewhere = plan();
    elsewhere.cluster = "risk".parse().unwrap();
    let rows = [
        (0, Task::Run { plan: plan() }, Code::BadRequest),
        (6, Task::Run { plan: stranger.clone() }, Code::BadRequest),
        (6, Task::Run { plan: elsewhere.clone() }, Code::BadRequest),
        (0, Task::Stage { plan: stranger }, Code::BadRequest),
        (0, Task::Stage { plan: elsewhere }, Code::BadRequest),
        (6, Task::Retry, Code::TokenStale),
        (6, Task::Undo, Code::TokenStale),
        (6, Task::Abort, Code::TokenStale),
        (0, Task::Abort, Code::BadRequest),
        (0, Task::CanaryCheck { canary: canary("r2") }, Code::BadRequest),
    ];
    for (token, task, code) in rows {
        let order = order(1, token, task.clone());
        let state = Driver::default().state;
        let OrderVerdict::Record(body, _) = fence::check_order(&state, &order, "b") else {
            unreachable!()
        };
        let EntryBody::Ordered { answer, .. } = *body else { unreachable!() };
        assert_eq!(answer.code, Some(code), "{task:?}");
    }
    let mut running = Driver::running();
    for task in [Task::Retry, Task::Undo, Task::Abort] {
        assert!(!running.order(4, task), "an older token");
    }
    assert!(!running.order(6, Task::Close), "a token that is not open");
    assert_eq!(running.state.open_token(), Some(Token(5)));
}

#[test]
fn a_token_that_was_never_opened_here_can_be_closed_for_good() {
    let mut driver = Driver::default();
    assert!(driver.order(5, Task::Close));
    assert!(!driver.order(5, Task::Run { plan: plan() }), "a late run after the close");
    assert!(driver.order(5, Task::Close), "again under another number");
}

#[test]
fn canary_orders_are_owed_until_they_are_answered() {
    let canary =
        CanaryOrder::new("r1".parse().unwrap(), 1, CanarySpec::New { rows_per_second: 50 });
    let mut driver = Driver::default();
    let cluster = CLUSTER.parse().unwrap();
    assert!(driver.order(0, Task::CanaryStart { canary: canary.clone() }));
    assert!(driver.state.cluster(&cluster).unwrap().canary.is_some());
    assert!(driver.order(0, Task::CanaryCheck { canary: canary.clone() }));
    assert!(driver.order(0, Task::CanaryStop { canary }));
    let known = driver.state.cluster(&cluster).unwrap();
    assert!(known.canary.is_none());
    let owed: Vec<_> = known.canary_owed.keys().copied().collect();
    assert_eq!(owed.len(), 2);
    for number in owed {
        let body = EntryBody::CanaryAnswered { cluster: cluster.clone(), number };
        driver.write(body.clone());
        assert!(!driver.try_write(body));
    }
}

#[test]
fn a_removed_coordinator_and_a_copy_from_before_the_growth_are_not_listened_to() {
    let mut driver = Driver::default();
    let welcome = |driver: &mut Driver, term, membership| match fence::check_welcome(
        &driver.state,
        &authority(1, term),
        membership,
        None,
    ) {
        Ok(Some(body)) => {
            driver.write(body);
            Ok(())
        }
        Ok(None) => Ok(()),
        Err(refusal) => Err(refusal.code),
    };
    assert_eq!(welcome(&mut driver, 3, 0), Ok(()), "a group of one");
    assert_eq!(welcome(&mut driver, 3, 12), Ok(()), "it grew");
    let entries = driver.entries.len();
    assert_eq!(welcome(&mut driver, 3, 12), Ok(()));
    assert_eq!(driver.entries.len(), entries, "nothing new to record");
    // However often the copy elected itself since.
    assert_eq!(welcome(&mut driver, 99, 0), Err(Code::CoordinatorRefused));
    assert_eq!(welcome(&mut driver, 2, 12), Err(Code::TokenStale), "an old leader");
    assert_eq!(welcome(&mut driver, 4, 15), Ok(()));
    assert_eq!(driver.entries.len(), entries + 1);
}

#[test]
fn a_higher_incarnation_needs_the_operators_act_for_it() {
    let mut driver = Driver::default();
    driver.write(fence::check_welcome(&driver.state, &authority(1, 9), 12, None).unwrap().unwrap());
    let act = |group: &str, from, to| RecoveryAct {
        group: group.to_owned(),
        from: Incarnation(from),
        to: Incarnation(to),
        command: "restore".to_owned(),
        reason: "the disk died".to_owned(),
        at_ms: 1,
    };
    let raised = |driver: &Driver, recovery_act: Option<&RecoveryAct>| {
        fence::check_welcome(&driver.state, &authority(2, 1), 0, recovery_act)
            .map_err(|refusal| refusal.code)
    };
    let refused = Err(Code::CoordinatorRefused);
    assert_eq!(raised(&driver, None), refused);
    for other in [act("h", 1, 2), act("g", 1, 3), act("g", 0, 2)] {
        assert_eq!(raised(&driver, Some(&other)), refused, "{other:?}");
    }
    // Nor by an order or a promise in a session that began lower.
    assert!(fence::check_authority(&driver.state, &authority(2, 1)).is_err());
    let body = raised(&driver, Some(&act("g", 1, 2))).unwrap().unwrap();
    driver.write(body);
    assert_eq!(driver.state.membership, 0, "places in a log compare within one incarnation");
    assert_eq!(fence::check_authority(&driver.state, &authority(2, 1)), Ok(AuthorityRank::Known));
    assert!(fence::check_welcome(&driver.state, &authority(1, 99), 99, None).is_err());
}
