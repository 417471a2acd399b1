//! What must hold in every state (S1 to S3), and what must be seen in some.

use stateright::Property;

use crate::{
    model::Protocol,
    values::{MessageKind, TOOL_HOST, to_u8},
    world::{Host, ModelState, Tool},
};

/// S1: at most one host of each cluster is disturbed.
pub const S1: &str = "S1 at most one host of a cluster is disturbed";
/// S1: while a tool lives, no other host of its clusters is locked.
pub const S1_TOOL: &str = "S1 while a tool lives, no other host is locked";
/// Shows that the bounds reach beyond the turn of the tool.
pub const AFTER_TOOL: &str = "another host is locked after the tool's";
/// Shows that the bounds reach the repair of a host.
pub const REPAIR: &str = "a host that was left down is stopped for its repair";
/// S2: at most one host agent of each cluster has an open lock that counts.
pub const S2_OPEN: &str = "S2 at most one lock of a cluster is open";
/// S2: every other host agent has promised the token of a disturbed host.
pub const S2_PROMISED: &str = "S2 every other host agent has promised the fencing token";
/// S3: the group that gave a lock remembers it until its agent has closed it.
pub const S3_KEPT: &str = "S3 a lock is remembered until it is closed";
/// S3: a closed token is never opened again.
pub const S3_CLOSED: &str = "S3 a closed token stays closed";
/// No livelock: with a bounded number of faults and operator's acts, only so many orders are sent.
pub const ORDERS_END: &str = "a host gets a bounded number of orders";

const ORDERS_MAX: u8 = 12;

pub fn all() -> Vec<Property<Protocol>> {
    vec![
        Property::always(S1, one_disturbed),
        Property::always(S1_TOOL, tool_is_alone),
        Property::sometimes(AFTER_TOOL, |protocol, world: &ModelState| {
            let done = world.tool == Tool::Ended && world.host(TOOL_HOST).closed != 0;
            done && another_is_locked(protocol, world)
        }),
        Property::sometimes(REPAIR, |_, world: &ModelState| {
            world.hosts.iter().any(|host| host.left_down && host.disturbed)
        }),
        Property::always(S2_OPEN, one_open),
        Property::always(S2_PROMISED, promised),
        Property::always(S3_KEPT, lock_is_remembered),
        Property::always(S3_CLOSED, stays_closed),
        Property::always(ORDERS_END, orders_end),
        Property::sometimes(
            "a host is disturbed after another was closed",
            |_, world: &ModelState| {
                let closed = world.hosts.iter().any(|host| host.closed != 0);
                closed && world.hosts.iter().any(|host| host.disturbed)
            },
        ),
    ]
}

fn tool_is_alone(protocol: &Protocol, world: &ModelState) -> bool {
    let lives =
        matches!(world.tool, Tool::Lives | Tool::Orphaned) && is_present(world.host(TOOL_HOST));
    !lives || !another_is_locked(protocol, world)
}

fn another_is_locked(protocol: &Protocol, world: &ModelState) -> bool {
    let others = Protocol::hosts().filter(|number| *number != TOOL_HOST);
    others.map(|number| world.host(number)).any(|other| {
        other.serves & world.host(TOOL_HOST).serves != 0
            && protocol.agents.get(other.life).open_token().is_some()
    })
}

fn stays_closed(_: &Protocol, world: &ModelState) -> bool {
    world.hosts.iter().all(|host| !host.reopened)
}

fn orders_end(_: &Protocol, world: &ModelState) -> bool {
    let is_late = |asked| matches!(asked, MessageKind::Order { number, .. } if number > ORDERS_MAX);
    !world.net.iter().any(|message| is_late(message.asked))
}

/// A host that is switched off and attested to be counts as gone.
const fn is_present(host: &Host) -> bool {
    !(host.off && host.attested)
}

/// Tells whether no two of these hosts serve the same cluster.
fn share_no_cluster<'a>(mut hosts: impl Iterator<Item = &'a Host>) -> bool {
    let mut taken = 0;
    hosts.all(|host| {
        let free = taken & host.serves == 0;
        taken |= host.serves;
        free
    })
}

fn one_disturbed(_: &Protocol, world: &ModelState) -> bool {
    share_no_cluster(
        world.hosts.iter().filter(|host| (host.disturbed || host.left_down) && is_present(host)),
    )
}

/// A host agent that was told that its ledger is an old one, or has spoken to nobody since it was put
/// back, promises nothing and takes no order.
const fn is_operational(host: &Host) -> bool {
    host.sessions != 0 && !host.stale_ledger
}

fn one_open(protocol: &Protocol, world: &ModelState) -> bool {
    let lost = protocol.bounds.ledgers > 0;
    let open = world.hosts.iter().filter(|host| {
        let counts = is_present(host) && !host.stale_ledger && (is_operational(host) || !lost);
        counts && protocol.agents.get(host.life).open_token().is_some()
    });
    share_no_cluster(open)
}

fn promised(protocol: &Protocol, world: &ModelState) -> bool {
    let lost = protocol.bounds.ledgers > 0;
    let mut held = world.hosts.iter().enumerate().filter(|(_, host)| {
        host.disturbed && protocol.agents.get(host.life).open_token().is_some()
    });
    held.all(|(of, host)| {
        let token = protocol.agents.get(host.life).open_token().unwrap_or(0);
        let mut others = world
            .hosts
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != of)
            .filter(|(_, other)| other.serves & host.serves != 0)
            .filter(|(_, other)| is_present(other) && (is_operational(other) || !lost));
        others.all(|(_, other)| protocol.agents.get(other.life).floor() >= token)
    })
}

fn lock_is_remembered(protocol: &Protocol, world: &ModelState) -> bool {
    let mut hosts = world.hosts.iter().enumerate();
    hosts.all(|(number, host)| {
        let number = to_u8(u64::try_from(number).unwrap_or(0));
        let agent = protocol.agents.get(host.life);
        let (Some(token), Some(by)) = (agent.open_token(), host.opened_by.checked_sub(1)) else {
            return true;
        };
        // An older copy of the ledger shows a lock that was closed since.
        if protocol.bounds.ledgers > 0 && host.closed & (1 << token) != 0 {
            return true;
        }
        let Some(group) = world.group(by) else { return true };
        let group = protocol.coordinators.get(group);
        group.remembers(number, token) || group.is_attested_off(number)
    })
}
