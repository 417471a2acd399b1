//! Where chunks lie, and which hosts they can do without.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    NodeAlias,
    cluster::{ChunkFacts, Placement, ReplicaLoss, Spread, UnlistedChunks},
};

/// A small generator: the same seed gives the same run.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }
}

fn node(number: u64) -> NodeAlias {
    NodeAlias::new(format!("n{number}")).unwrap()
}

const NODES: u64 = 12;
const FACTOR: u32 = 3;

/// Two nodes on each host, and one host that has none.
fn hosts() -> Vec<BTreeSet<NodeAlias>> {
    let own = |host: u64| BTreeSet::from([node(host * 2), node(host * 2 + 1)]);
    (0..NODES / 2).map(own).chain([BTreeSet::new()]).collect()
}

/// Every chunk by itself: the nodes with a current replica.
fn chunks(dice: &mut Dice) -> Vec<BTreeSet<NodeAlias>> {
    let replicas = |dice: &mut Dice| (0..dice.roll(4)).map(|_| node(dice.roll(NODES))).collect();
    (0..1 + dice.roll(60)).map(|_| replicas(dice)).collect()
}

/// Lists chunks with replicas at up to `widest` addresses, and counts the others.
fn scanned(chunks: &[BTreeSet<NodeAlias>], up: &BTreeSet<NodeAlias>, widest: usize) -> ChunkFacts {
    let address = |alias: &NodeAlias| {
        let at = hosts().iter().position(|own| own.contains(alias)).unwrap();
        format!("10.0.0.{at}")
    };
    let mut placements: BTreeMap<&BTreeSet<NodeAlias>, u64> = BTreeMap::new();
    let mut spread: BTreeMap<(usize, usize), u64> = BTreeMap::new();
    for on in chunks {
        let live: Vec<&NodeAlias> = on.iter().filter(|alias| up.contains(*alias)).collect();
        let addresses: BTreeSet<String> = live.iter().map(|alias| address(alias)).collect();
        if addresses.len() <= widest {
            *placements.entry(on).or_default() += 1;
        } else {
            *spread.entry((addresses.len(), live.len())).or_default() += 1;
        }
    }
    let placement = |(on, chunks): (&BTreeSet<NodeAlias>, u64)| Placement {
        current_on: on.iter().cloned().collect(),
        stale_on: Vec::new(),
        state: "COMPLETE".into(),
        replica_count: FACTOR,
        chunks,
        example: format!("{on:?}"),
    };
    let group = |((addresses, replicas), chunks): ((usize, usize), u64)| Spread {
        state: "COMPLETE".into(),
        addresses: u32::try_from(addresses).unwrap(),
        replicas: u32::try_from(replicas).unwrap(),
        chunks,
        example: "spread".to_owned(),
    };
    let groups: Vec<Spread> = spread.into_iter().map(group).collect();
    let nodes = up.iter().map(|alias| (alias.clone(), address(alias))).collect();
    ChunkFacts {
        total: chunks.len().try_into().unwrap(),
        placements: placements.into_iter().map(placement).collect(),
        others: (!groups.is_empty()).then_some(UnlistedChunks { groups, nodes }),
        ..ChunkFacts::default()
    }
}

/// Each chunk is looked at for each host: how many live replicas it keeps elsewhere.
fn kept(on: &BTreeSet<NodeAlias>, alive: &BTreeSet<NodeAlias>, own: &BTreeSet<NodeAlias>) -> usize {
    on.iter().filter(|alias| alive.contains(*alias) && !own.contains(*alias)).count()
}

#[test]
fn grouped_chunks_are_judged_as_each_one_would_be_by_itself() {
    let (mut lost, mut unsure, mut sure) = (0, 0, 0);
    for seed in 0..3_000 {
        let mut dice = Dice(seed);
        let chunks = chunks(&mut dice);
        let up: BTreeSet<NodeAlias> = (0..NODES).filter(|_| dice.roll(8) > 0).map(node).collect();
        let widest = usize::try_from(dice.roll(5)).unwrap();
        let facts = scanned(&chunks, &up, widest);
        assert_eq!(facts.placed_count(), facts.total, "seed {seed}");
        // Some nodes have gone down since, or come up.
        let alive: BTreeSet<NodeAlias> =
            (0..NODES).map(node).filter(|n| up.contains(n) != (dice.roll(12) == 0)).collect();
        let hosts = hosts();
        let losses = facts.replica_losses(|n| alive.contains(n), &hosts);
        let least = facts.min_surviving_replicas(|n| alive.contains(n), &hosts);
        for ((own, loss), least) in hosts.iter().zip(losses).zip(least) {
            let plain = || chunks.iter().map(|on| kept(on, &alive, own));
            let is_lost = plain().any(|kept| kept == 0);
            let told = !loss.lost.is_empty();
            assert!(is_lost || !told, "seed {seed}: {own:?} would take none away");
            assert!(told || !is_lost || loss.unsure.is_some(), "seed {seed}: {own:?} would");
            if facts.others.is_none() {
                assert_eq!((told, least), (is_lost, plain().min()), "seed {seed}: {own:?}");
            }
            assert!(least <= plain().min(), "seed {seed}: {own:?} keeps less than told");
            lost += usize::from(told);
            unsure += usize::from(loss.unsure.is_some());
            sure += usize::from(facts.others.is_some() && loss.unsure.is_none());
        }
        let short = |on: &&BTreeSet<NodeAlias>| kept(on, &alive, &BTreeSet::new()) < 3;
        match facts.count_under_replicated(FACTOR, |n| alive.contains(n)) {
            // Those that came up count for listed chunks alone.
            Ok((found, _)) => {
                let plain = u64::try_from(chunks.iter().filter(short).count()).unwrap();
                assert!(found >= plain, "seed {seed}");
                assert!(facts.others.is_some() || found == plain, "seed {seed}");
            }
            Err(node) => assert!(up.contains(node) && !alive.contains(node), "seed {seed}"),
        }
    }
    assert!(lost > 100 && unsure > 100 && sure > 100, "{lost} {unsure} {sure}");
}

#[test]
fn a_host_that_stops_its_own_nodes_one_by_one_is_judged_alike_all_the_while() {
    let own = |host: usize| hosts()[host].clone();
    let chunks =
        [BTreeSet::from([node(0), node(2), node(4)]), BTreeSet::from([node(1), node(3), node(6)])];
    let up: BTreeSet<NodeAlias> = (0..NODES).map(node).collect();
    let facts = scanned(&chunks, &up, 1);
    let judged = |alive: &BTreeSet<NodeAlias>| {
        facts.replica_losses(|n| alive.contains(n), &[own(0)]).remove(0).unsure.is_some()
    };
    assert!(!judged(&up));
    let mut alive = up;
    alive.retain(|node| !own(0).contains(node));
    assert!(!judged(&alive), "its own nodes are no news");
    alive.remove(&node(2));
    assert!(!judged(&alive), "a third address is left");
    alive.remove(&node(4));
    assert!(judged(&alive));
}

#[test]
fn many_places_are_counted_and_a_few_named() {
    let placement = |number: u64| Placement {
        current_on: vec![node(0)],
        stale_on: Vec::new(),
        state: "COMPLETE".into(),
        replica_count: 1,
        chunks: 1,
        example: number.to_string(),
    };
    let placements = (0..25).map(placement).collect();
    let facts = ChunkFacts { total: 25, placements, ..ChunkFacts::default() };
    let losses = facts.replica_losses(|_| true, &hosts());
    assert_eq!((losses[0].lost.len(), losses[0].more), (10, 15));
    assert_eq!(losses[1], ReplicaLoss::default());
}
