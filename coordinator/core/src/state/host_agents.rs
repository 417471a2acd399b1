//! The durable state of one host agent, and the orders that it has not answered yet.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{Bound, Index},
    sync::Arc,
};

use grayfin_types::{
    ClusterId, Generation, HostId, LedgerId, OrderNumber, RolloutId, Token,
    lost_state::{LedgerMark, Readmit},
    plan::CanaryOrder,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::SharedMap;

/// A host whose agent has registered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub host: HostId,
    /// The clusters that it has installations of.
    pub clusters: BTreeSet<ClusterId>,
    /// The certificate's generation; an older one is refused.
    pub generation: Generation,
    /// The ledger's random id.
    pub ledger_id: LedgerId,
    /// The largest ledger position ever reported (S8).
    pub ledger_position: u64,
    /// What the ledger held at the newest position for which that was reported (S8).
    #[serde(rename = "mark", default)]
    pub ledger_head: Option<LedgerMark>,
    /// Reports up to this position are in the event log.
    pub committed_position: u64,
    /// Why the host agent is read-only (S8): its ledger is unknown or older than it was.
    #[serde(rename = "amnesic")]
    pub stale_ledger: Option<String>,
    /// An operator readmitted the host, and its agent has not applied that yet (S8).
    #[serde(default)]
    pub readmission: Option<Readmission>,
    /// The agent refuses tokens up to this one, as far as it has reported.
    #[serde(rename = "floor", default)]
    pub fenced_up_to: Token,
    /// The largest token that was allocated here to lock this host.
    #[serde(rename = "allotted", default)]
    pub allocated: Token,
    /// The largest token that its ledger was reported to account for.
    #[serde(rename = "own", default)]
    pub last_own_token: Token,
    /// An operator declared the host dead (S2).
    #[serde(rename = "gone")]
    pub declared_dead: Option<DeadHostRecord>,
    /// Version of the host agent.
    pub agent_version: String,
    /// Orders by cluster.
    pub outboxes: BTreeMap<ClusterId, Outbox>,
}

/// Another host agent's report that it promised a token so that a host could be locked (S2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The largest such token.
    pub token: Token,
    /// The host that reported it.
    pub by: HostId,
}

/// An operator's attestation that a host's state is proven.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmission {
    /// The ledger that its agent has.
    pub ledger: LedgerId,
    /// What the host's agent is to apply.
    pub readmit: Readmit,
}

/// An operator's declaration that a host is permanently off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadHostRecord {
    /// The operator's name, from the certificate.
    pub by: String,
    /// The operator's reason.
    pub reason: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// Orders to one host agent for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outbox {
    /// The last order number assigned.
    pub last: OrderNumber,
    /// Unanswered orders, oldest first. Each is resent until it is answered.
    pub pending: Vec<OrderEntry>,
}

/// An order that awaits its response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderEntry {
    pub number: OrderNumber,
    /// The lock's fencing token, 0 where none is needed.
    pub token: Token,
    /// What to do.
    pub kind: OrderKind,
    pub rollout: RolloutId,
    /// The payload.
    pub body: OrderBody,
}

/// What an order asks for. The numbers on the wire are in `grayfin.proto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderKind {
    /// Check, fetch and unpack the package.
    Stage,
    /// Run the host sequence.
    Run,
    /// Continue after a failure.
    Retry,
    /// Undo what was done.
    Undo,
    /// The operator aborted.
    Abort,
    /// Accept an operator's vouch for an unknown fact.
    Vouch,
    /// Close the token durably.
    Close,
    /// Close the token of a failed host, which stays down.
    LeaveDown,
    /// An operator has acknowledged the host that was left down under the token.
    Acknowledge,
    /// Start the canary's writer.
    CanaryStart,
    CanaryStop,
    /// Read acknowledged rows back.
    CanaryCheck,
}

/// An order's payload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderBody {
    /// The order's kind needs no payload.
    Nothing,
    /// The rollout's plan, which is not stored twice: [`crate::state::Rollout::plan`].
    Plan,
    /// The canary's order.
    Canary(CanaryOrder),
    /// What an operator vouches for.
    Vouch(grayfin_types::vouch::Vouch),
}

impl Registration {
    /// Puts an order into the outbox and returns its number.
    pub fn push_order(
        &mut self,
        cluster: &ClusterId,
        token: Token,
        kind: OrderKind,
        rollout: &RolloutId,
        body: OrderBody,
    ) -> OrderNumber {
        let outbox = self.outboxes.entry(cluster.clone()).or_default();
        outbox.last = outbox.last.next();
        let number = outbox.last;
        let rollout = rollout.clone();
        outbox.pending.push(OrderEntry { number, token, kind, rollout, body });
        number
    }

    /// Records the ledger's position and its running hash there, as the host agent reported them.
    pub(crate) fn record_ledger_position(&mut self, position: u64, chain: &str) {
        self.ledger_position = self.ledger_position.max(position);
        if !chain.is_empty()
            && self.ledger_head.as_ref().is_none_or(|mark| mark.position <= position)
        {
            self.ledger_head = Some(LedgerMark { position, chain: chain.to_owned() });
        }
    }

    /// Returns whether any order is unanswered.
    pub fn has_pending_orders(&self) -> bool {
        self.outboxes.values().any(|outbox| !outbox.pending.is_empty())
    }

    /// Finds an unanswered order.
    pub fn pending_order(&self, cluster: &ClusterId, number: OrderNumber) -> Option<&OrderEntry> {
        self.outboxes.get(cluster)?.pending.iter().find(|o| o.number == number)
    }

    /// Removes orders that have been answered or that became pointless.
    pub(crate) fn drop_orders(
        &mut self,
        cluster: &ClusterId,
        should_drop: impl Fn(&OrderEntry) -> bool,
    ) {
        if let Some(outbox) = self.outboxes.get_mut(cluster) {
            outbox.pending.retain(|o| !should_drop(o));
        }
    }

    /// Returns whether an order of this kind is unanswered.
    pub fn is_order_pending(
        &self,
        cluster: &ClusterId,
        rollout: &RolloutId,
        kind: OrderKind,
    ) -> bool {
        self.outboxes.get(cluster).is_some_and(|outbox| {
            outbox.pending.iter().any(|o| o.kind == kind && &o.rollout == rollout)
        })
    }
}

// Every registered host, with an index of which hosts a cluster has and which hosts have orders.
//
// With ten thousand hosts, most queries are about three of them. The index follows each change
// automatically, and queries re-check the hosts themselves, so the index can only ever save work.

/// Registered hosts by name.
#[derive(Clone, Default)]
pub struct Hosts {
    registrations: SharedMap<HostId, Registration>,
    /// The hosts that claim each cluster, or did once.
    claims: BTreeMap<ClusterId, Arc<BTreeSet<HostId>>>,
    /// The hosts that have unanswered orders, or once had.
    with_orders: BTreeSet<HostId>,
    /// The host that was last borrowed mutably; the index catches up with the next change.
    dirty_host: Option<HostId>,
    /// All hosts were borrowed mutably: the index is rebuilt with the next change, and not used
    /// until then.
    is_index_stale: bool,
}

impl Hosts {
    pub fn get(&self, host: &HostId) -> Option<&Registration> {
        self.registrations.get(host)
    }

    pub fn get_mut(&mut self, host: &HostId) -> Option<&mut Registration> {
        self.sync_index();
        let registration = self.registrations.get_mut(host)?;
        self.dirty_host = Some(host.clone());
        Some(registration)
    }

    /// Returns a host mutably, registering it first if it is absent.
    pub fn get_or_register(
        &mut self,
        host: &HostId,
        registration: impl FnOnce() -> Registration,
    ) -> &mut Registration {
        self.sync_index();
        if !self.registrations.contains_key(host) {
            self.registrations.insert(host.clone(), registration());
        }
        self.dirty_host = Some(host.clone());
        self.registrations.get_mut(host).expect("it was just put in")
    }

    pub fn remove(&mut self, host: &HostId) {
        self.sync_index();
        self.registrations.remove(host);
    }

    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the number of hosts.
    pub fn len(&self) -> usize {
        self.registrations.len()
    }

    pub fn is_empty(&self) -> bool {
        self.registrations.is_empty()
    }

    /// Returns all names in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &HostId> + Clone {
        self.registrations.keys()
    }

    /// Returns all hosts in the order of their names.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Registration> + Clone {
        self.registrations.values()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Registration> {
        self.is_index_stale = true;
        self.registrations.values_mut()
    }

    /// Returns the hosts that claim a cluster, in order, including those declared dead.
    pub fn in_cluster<'a>(
        &'a self,
        cluster: &'a ClusterId,
    ) -> impl Iterator<Item = &'a Registration> {
        let members = self.claims.get(cluster).map(AsRef::as_ref);
        self.indexed(members).filter(move |host| host.clusters.contains(cluster))
    }

    /// Returns the hosts with unanswered orders, in order.
    pub fn with_orders(&self) -> impl Iterator<Item = &Registration> {
        self.indexed(Some(&self.with_orders)).filter(|host| host.has_pending_orders())
    }

    /// Returns every cluster that a host claims.
    pub fn clusters(&self) -> BTreeSet<ClusterId> {
        if self.is_index_stale {
            return self.values().flat_map(|host| host.clusters.iter().cloned()).collect();
        }
        let has_hosts = |cluster: &&ClusterId| self.in_cluster(cluster).next().is_some();
        let dirty = self.dirty_host.iter().filter_map(|host| self.get(host));
        let unindexed = dirty.flat_map(|host| host.clusters.iter().cloned());
        self.claims.keys().filter(has_hosts).cloned().chain(unindexed).collect()
    }

    /// Returns the hosts in `index`, sorted, and `dirty_host`, which may have changed since it was
    /// indexed. If the whole index is stale, returns all hosts.
    fn indexed<'a>(
        &'a self,
        index: Option<&'a BTreeSet<HostId>>,
    ) -> impl Iterator<Item = &'a Registration> {
        let dirty = self.dirty_host.as_ref();
        let end = dirty.map_or(Bound::Unbounded, Bound::Excluded);
        let before = index
            .into_iter()
            .flat_map(move |index| index.range::<HostId, _>((Bound::Unbounded, end)));
        let after = index.zip(dirty).into_iter().flat_map(move |(index, dirty)| {
            index.range::<HostId, _>((Bound::Excluded(dirty), Bound::Unbounded))
        });

        let from_index = before.chain(dirty).chain(after).filter_map(move |host| self.get(host));
        // Only one of the two yields hosts. Chaining them gives both cases the same iterator type.
        let full_scan = self.is_index_stale.then(|| self.values()).into_iter().flatten();
        let from_index = (!self.is_index_stale).then_some(from_index).into_iter().flatten();
        from_index.chain(full_scan)
    }

    /// Updates the index for the hosts that were last borrowed mutably.
    fn sync_index(&mut self) {
        if std::mem::take(&mut self.is_index_stale) {
            let registrations = std::mem::take(&mut self.registrations);
            *self = Self::from(registrations);
            return;
        }
        let Some(host) = self.dirty_host.take() else { return };
        let Some(registration) = self.registrations.get(&host) else { return };
        Self::index_host(&mut self.claims, &mut self.with_orders, registration);
    }

    /// Updates both indexes for one host: the hosts of each cluster, and those with pending orders.
    fn index_host(
        claims: &mut BTreeMap<ClusterId, Arc<BTreeSet<HostId>>>,
        with_orders: &mut BTreeSet<HostId>,
        registration: &Registration,
    ) {
        for cluster in &registration.clusters {
            let hosts = claims.entry(cluster.clone()).or_default();
            if !hosts.contains(&registration.host) {
                Arc::make_mut(hosts).insert(registration.host.clone());
            }
        }

        if registration.has_pending_orders() {
            with_orders.insert(registration.host.clone());
        } else {
            with_orders.remove(&registration.host);
        }
    }
}

impl From<SharedMap<HostId, Registration>> for Hosts {
    fn from(registrations: SharedMap<HostId, Registration>) -> Self {
        let mut claims = BTreeMap::new();
        let mut with_orders = BTreeSet::new();
        registrations
            .values()
            .for_each(|registration| Self::index_host(&mut claims, &mut with_orders, registration));
        Self { registrations, claims, with_orders, dirty_host: None, is_index_stale: false }
    }
}

impl Index<&HostId> for Hosts {
    type Output = Registration;

    fn index(&self, host: &HostId) -> &Registration {
        &self.registrations[host]
    }
}

/// The index is not part of the replicated state.
impl PartialEq for Hosts {
    fn eq(&self, other: &Self) -> bool {
        self.registrations == other.registrations
    }
}

impl Eq for Hosts {}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.registrations.fmt(f)
    }
}

impl Serialize for Hosts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.registrations.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Hosts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SharedMap::deserialize(deserializer).map(Self::from)
    }
}
