//! The maps that the state is made of.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::state::{
    DeadHostRecord, Hosts, OrderBody, OrderKind, Registration, SharedMap,
};
use grayfin_types::{ClusterId, Generation, HostId, LedgerId, RolloutId, Token};

use crate::support::world::Dice;

#[test]
fn a_copy_stays_as_it_was_and_shares_what_is_not_changed() {
    let mut map: SharedMap<u8, String> =
        [(1, "a".to_owned()), (2, "b".to_owned())].into_iter().collect();
    let before = map.clone();
    map.get_mut(&1).unwrap().push('!');
    assert_eq!((before[&1].as_str(), map[&1].as_str()), ("a", "a!"));
    assert!(std::ptr::eq(&before[&2], &map[&2]));
    let json = serde_json::to_string(&map).unwrap();
    assert_eq!(json, r#"{"1":"a!","2":"b"}"#);
    assert_eq!(serde_json::from_str::<SharedMap<u8, String>>(&json).unwrap(), map);
}

fn host(number: u64) -> HostId {
    HostId::new(format!("db{number}")).unwrap()
}

fn cluster(number: u64) -> ClusterId {
    ClusterId::new(format!("c{number}")).unwrap()
}

fn registration(host: &HostId) -> Registration {
    Registration {
        host: host.clone(),
        clusters: BTreeSet::new(),
        generation: Generation(1),
        ledger_id: LedgerId::new("l").unwrap(),
        ledger_position: 0,
        ledger_head: None,
        committed_position: 0,
        stale_ledger: None,
        readmission: None,
        fenced_up_to: Token(0),
        allocated: Token(0),
        last_own_token: Token(0),
        declared_dead: None,
        agent_version: String::new(),
        outboxes: BTreeMap::new(),
    }
}

/// Changes a host in one of the ways in which commands do.
fn change(known: &mut Registration, dice: &mut Dice) {
    match dice.roll(5) {
        0 => known.clusters = (0..dice.roll(3)).map(|_| cluster(dice.roll(6))).collect(),
        1 => {
            let gone = DeadHostRecord { by: String::new(), reason: String::new(), at_ms: 0 };
            known.declared_dead = (dice.roll(2) == 0).then_some(gone);
        }
        2 | 3 => {
            let rollout = RolloutId::new("r").unwrap();
            let (of, kind) = (cluster(dice.roll(6)), OrderKind::Close);
            known.push_order(&of, Token(1), kind, &rollout, OrderBody::Nothing);
        }
        _ => known.outboxes.values_mut().for_each(|outbox| outbox.pending.clear()),
    }
}

/// Every answer of the index is what a look at all hosts gives.
fn check(hosts: &Hosts, what: &str) {
    let names = |all: Vec<&Registration>| all.iter().map(|e| e.host.clone()).collect::<Vec<_>>();
    for number in 0..7 {
        let cluster = cluster(number);
        let plain = hosts.values().filter(|e| e.clusters.contains(&cluster)).collect();
        let found = hosts.in_cluster(&cluster).collect();
        assert_eq!(names(found), names(plain), "{what}: hosts of {cluster}");
    }
    let plain = hosts.values().filter(|e| e.has_pending_orders()).collect();
    assert_eq!(names(hosts.with_orders().collect()), names(plain), "{what}: orders");
    let plain: BTreeSet<ClusterId> =
        hosts.values().flat_map(|e| e.clusters.iter().cloned()).collect();
    assert_eq!(hosts.clusters(), plain, "{what}: clusters");
}

#[test]
fn the_index_says_what_a_look_at_all_hosts_says_after_any_history() {
    for seed in 0..200 {
        let mut dice = Dice(seed);
        let mut hosts = Hosts::default();
        for step in 0..60 {
            let host = host(dice.roll(12));
            match dice.roll(20) {
                0 => hosts.values_mut().for_each(|known| change(known, &mut dice)),
                1 => {
                    let stored = serde_json::to_string(&hosts).unwrap();
                    let read: Hosts = serde_json::from_str(&stored).unwrap();
                    assert_eq!(read, hosts);
                    hosts = read;
                }
                2..=6 => change(hosts.get_or_register(&host, || registration(&host)), &mut dice),
                // Also looked at without being changed.
                7 => drop(hosts.get_mut(&host).map(|known| known.host.clone())),
                _ => {
                    if let Some(known) = hosts.get_mut(&host) {
                        change(known, &mut dice);
                    }
                }
            }
            check(&hosts, &format!("seed {seed}, step {step}"));
            let copy = hosts.clone();
            check(&copy, &format!("a copy, seed {seed}, step {step}"));
        }
    }
}
