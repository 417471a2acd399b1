//! Plans are judged on a copy of what is seen, which has what the cluster's hosts have to do with alone.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_coordinator_core::{
    View, plan,
    view::{AgentConnection, Fence},
};
use grayfin_types::{
    ClusterId, HostId, LedgerId, OrderNumber, Token,
    plan::{CanarySpec, PlanResponse},
    reason::Observed,
};

use crate::support::{
    model::{NEW, cluster, host, version},
    world::{Dice, World, hasher, policy, request},
};

const HOSTS: u64 = 4;

/// Something that plans depend on.
fn trouble(world: &mut World, dice: &mut Dice) {
    let number = usize::try_from(1 + dice.roll(HOSTS)).unwrap();
    let somebody = host(number);
    match dice.roll(7) {
        0 => world.disconnect(&somebody),
        1 => world.model.node_mut(&format!("node{number}")).up = false,
        2 => world.model.node_mut(&format!("ctl{number}")).answers = false,
        3 => world.model.chunks[number].current_on.truncate(1),
        4 => world.model.chunks[number].state = "RECOVERING".to_owned(),
        5 => world.model.node_mut(&format!("node{number}")).version = version(NEW),
        _ => world.model.restart_interval_s = Observed::Unknown("refused".to_owned()),
    }
}

/// Another machine of another cluster that one of the hosts serves too, with a lock that is open there.
fn neighbour(world: &mut World) {
    let other = ClusterId::new("risk").unwrap();
    let stranger = HostId::new("risk1").unwrap();
    let mut known = world.state.hosts[&host(2)].clone();
    known.host = stranger.clone();
    known.clusters = BTreeSet::from([other.clone()]);
    world.state.hosts.get_or_register(&stranger, || known);
    world.state.hosts.get_mut(&host(2)).unwrap().clusters.insert(other.clone());
    let fence =
        Fence { fenced_up_to: Token(9), open_lock: Some(Token(9)), last_order: OrderNumber(0) };
    let connection = AgentConnection {
        session: 99,
        since_ms: world.now_ms,
        ledger_id: LedgerId::new("l").unwrap(),
        fences: BTreeMap::from([(other, fence)]),
    };
    world.view.on_connected(&stranger, connection);
}

#[test]
fn a_plan_judged_on_a_copy_is_the_one_that_would_be_made_in_place() {
    let (mut ready, mut refused, mut held) = (0, 0, 0);
    for seed in 0..60 {
        let mut dice = Dice(seed);
        let mut world = World::new(usize::try_from(HOSTS).unwrap());
        for _ in 0..dice.roll(3) {
            trouble(&mut world, &mut dice);
        }
        world.look_around(NEW);
        if dice.roll(4) == 0 {
            neighbour(&mut world);
        }
        let message = request(CanarySpec::Off);
        let build = |view: &View| -> PlanResponse {
            plan::build(&world.state, view, &message, &policy(), &hasher, world.now_ms)
        };
        let in_place = build(&world.view);
        assert_eq!(build(&world.view.for_plan(&world.state, &cluster())), in_place, "seed {seed}");
        ready += usize::from(in_place.ready);
        refused += usize::from(!in_place.ready);
        held += usize::from(format!("{in_place:?}").contains("token 9"));
    }
    assert!(ready > 5 && refused > 5 && held > 2, "{ready} {refused} {held}");
}
