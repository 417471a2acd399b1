//! What is known for good about one host agent, and the orders it has not answered yet.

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
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use serde_json::Value;

use crate::state::SharedMap;

/// A host whose agent has enrolled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    pub host: HostId,
    /// The clusters that it has installations of.
    pub clusters: BTreeSet<ClusterId>,
    /// The certificate's generation; an older one is refused.
    pub generation: Generation,
    /// The ledger's random id.
    pub ledger_id: LedgerId,
    /// The largest ledger position ever heard of (S8).
    pub ledger_position: u64,
    /// What the ledger held at the newest position at which it said so (S8).
    #[serde(default)]
    pub mark: Option<LedgerMark>,
    /// Reports up to this position are in the event log.
    pub committed_position: u64,
    /// Why the host agent is read-only (S8): its ledger is unknown or older than it was.
    #[serde(rename = "amnesic")]
    pub stale_ledger: Option<String>,
    /// An operator readmitted it, and its agent has not taken that in yet (S8).
    #[serde(default)]
    pub readmission: Option<Readmission>,
    /// Tokens up to this one are refused there, as far as was heard.
    #[serde(default)]
    pub floor: Token,
    /// The largest token that was allotted here to hold this host.
    #[serde(default)]
    pub allotted: Token,
    /// The largest token that its ledger was heard to account for.
    #[serde(default)]
    pub own: Token,
    /// An operator declared the host dead (S2).
    pub gone: Option<DeadHostRecord>,
    /// Version of the host agent.
    pub agent_version: String,
    /// Orders by cluster.
    pub outboxes: BTreeMap<ClusterId, Outbox>,
}

/// Another host agent's word that a token was promised away so that a host could be held (S2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// The largest such token.
    pub token: Token,
    /// Whose word.
    pub by: HostId,
}

/// An operator's word that a host's state is proven.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmission {
    /// The ledger that its agent has.
    pub ledger: LedgerId,
    /// What its agent is to take in.
    pub readmit: Readmit,
}

/// An operator's declaration that a host is permanently off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadHostRecord {
    /// The operator's name, by the certificate.
    pub by: String,
    /// The operator's reason.
    pub reason: String,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

/// Orders to one host agent for one cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outbox {
    /// The last number given.
    pub last: OrderNumber,
    /// What is not answered yet, oldest first. Sent again until it is.
    #[serde(deserialize_with = "still_given")]
    pub pending: Vec<OrderEntry>,
}

/// Reads orders. Older coordinators gave some about debts, which no host agent takes any more.
fn still_given<'de, D: Deserializer<'de>>(stored: D) -> Result<Vec<OrderEntry>, D::Error> {
    let mut orders = Vec::<Value>::deserialize(stored)?;
    orders.retain(|order| order.get("kind").is_none_or(|kind| kind != "debt"));
    serde_json::from_value(Value::Array(orders)).map_err(D::Error::custom)
}

/// An order that waits for its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderEntry {
    pub number: OrderNumber,
    /// The lock's token, 0 where none is needed.
    pub token: Token,
    /// What to do.
    pub kind: OrderKind,
    pub rollout: RolloutId,
    /// What goes along.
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
    /// Go on after a failure.
    Retry,
    /// Undo what was done.
    Undo,
    /// The operator aborted.
    Abort,
    /// Take an operator's word for an unknown fact.
    Vouch,
    /// Close the token durably.
    Close,
    /// Start the canary's writer.
    CanaryStart,
    CanaryStop,
    /// Read acknowledged rows back.
    CanaryCheck,
}

/// What goes along with an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderBody {
    /// The kind of the order says all.
    Nothing,
    /// The rollout's plan, which is not stored twice: [`crate::state::Rollout::plan`].
    Plan,
    /// The canary's order.
    Canary(CanaryOrder),
    /// What an operator vouches for.
    Vouch(grayfin_types::vouch::Vouch),
}

impl Enrolment {
    /// Puts an order into the outbox and returns its number.
    pub fn push(
        &mut self,
        cluster: &ClusterId,
        token: Token,
        kind: OrderKind,
        rollout: &RolloutId,
        body: OrderBody,
    ) -> OrderNumber {
        let outbox = self.outboxes.entry(cluster.clone()).or_default();
        outbox.last = outbox.last.next();
        let (number, rollout) = (outbox.last, rollout.clone());
        outbox.pending.push(OrderEntry { number, token, kind, rollout, body });
        number
    }

    /// The host agent said how long its ledger is, and what it holds there.
    pub(crate) fn heard(&mut self, position: u64, chain: &str) {
        self.ledger_position = self.ledger_position.max(position);
        if !chain.is_empty() && self.mark.as_ref().is_none_or(|mark| mark.position <= position) {
            self.mark = Some(LedgerMark { position, chain: chain.to_owned() });
        }
    }

    /// Tells whether any order is not answered.
    pub fn awaits_answers(&self) -> bool {
        self.outboxes.values().any(|outbox| !outbox.pending.is_empty())
    }

    /// Finds an order that is not answered.
    pub fn pending(&self, cluster: &ClusterId, number: OrderNumber) -> Option<&OrderEntry> {
        self.outboxes.get(cluster)?.pending.iter().find(|o| o.number == number)
    }

    /// Removes orders that have been answered or that became pointless.
    pub(crate) fn drop_orders(&mut self, cluster: &ClusterId, gone: impl Fn(&OrderEntry) -> bool) {
        if let Some(outbox) = self.outboxes.get_mut(cluster) {
            outbox.pending.retain(|o| !gone(o));
        }
    }

    /// Tells whether an order of this kind waits for its answer.
    pub fn awaits(&self, cluster: &ClusterId, rollout: &RolloutId, kind: OrderKind) -> bool {
        self.outboxes.get(cluster).is_some_and(|outbox| {
            outbox.pending.iter().any(|o| o.kind == kind && &o.rollout == rollout)
        })
    }
}

// Every enrolled host, with an index: which hosts a cluster has, and for which there are orders.
//
// With ten thousand hosts most questions are about three of them. The index follows each change by itself, and
// whoever asks looks at the hosts themselves once more, so that it can only ever save work.

/// Enrolled hosts by name.
#[derive(Clone, Default)]
pub struct Hosts {
    all: SharedMap<HostId, Enrolment>,
    /// The hosts that claim each cluster, or did once.
    claims: BTreeMap<ClusterId, Arc<BTreeSet<HostId>>>,
    /// The hosts with orders that are not answered, or were not once.
    ordered: BTreeSet<HostId>,
    /// Was handed out to be changed; the index follows with the next change.
    changed: Option<HostId>,
    /// All were handed out: the index is made anew with the next change, and not used until then.
    unknown: bool,
}

impl Hosts {
    pub fn get(&self, host: &HostId) -> Option<&Enrolment> {
        self.all.get(host)
    }

    /// Returns a host, to change it.
    pub fn get_mut(&mut self, host: &HostId) -> Option<&mut Enrolment> {
        self.follow();
        let found = self.all.get_mut(host)?;
        self.changed = Some(host.clone());
        Some(found)
    }

    /// Returns a host, to change it; one that is not there is enrolled first.
    pub fn get_or_enrol(
        &mut self,
        host: &HostId,
        enrolment: impl FnOnce() -> Enrolment,
    ) -> &mut Enrolment {
        self.follow();
        if !self.all.contains_key(host) {
            self.all.insert(host.clone(), enrolment());
        }
        self.changed = Some(host.clone());
        self.all.get_mut(host).expect("it was just put in")
    }

    /// Forgets a host.
    pub fn remove(&mut self, host: &HostId) {
        self.follow();
        self.all.remove(host);
    }

    /// Forgets all.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the number of hosts.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Tells whether there is none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns all names in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &HostId> + Clone {
        self.all.keys()
    }

    /// Returns all hosts in the order of their names.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Enrolment> + Clone {
        self.all.values()
    }

    /// Returns all hosts, to change them.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Enrolment> {
        self.unknown = true;
        self.all.values_mut()
    }

    /// Returns the hosts that claim a cluster, in order; also those that were declared dead.
    pub fn claiming<'a>(&'a self, cluster: &'a ClusterId) -> impl Iterator<Item = &'a Enrolment> {
        let claimed = self.claims.get(cluster).map(AsRef::as_ref);
        self.indexed(claimed).filter(move |host| host.clusters.contains(cluster))
    }

    /// Returns the hosts with orders that are not answered yet, in order.
    pub fn with_orders(&self) -> impl Iterator<Item = &Enrolment> {
        self.indexed(Some(&self.ordered)).filter(|host| host.awaits_answers())
    }

    /// Returns every cluster that a host claims.
    pub fn clusters(&self) -> BTreeSet<ClusterId> {
        if self.unknown {
            return self.values().flat_map(|host| host.clusters.iter().cloned()).collect();
        }
        let claimed = |cluster: &&ClusterId| self.claiming(cluster).next().is_some();
        let late = self.changed.iter().filter_map(|host| self.get(host));
        let late = late.flat_map(|host| host.clusters.iter().cloned());
        self.claims.keys().filter(claimed).cloned().chain(late).collect()
    }

    /// Returns the hosts that the index names and the one that may have changed since, in order. Without an
    /// index these are all.
    fn indexed<'a>(
        &'a self,
        named: Option<&'a BTreeSet<HostId>>,
    ) -> impl Iterator<Item = &'a Enrolment> {
        let late = self.changed.as_ref();
        let end = late.map_or(Bound::Unbounded, Bound::Excluded);
        let before = named
            .into_iter()
            .flat_map(move |named| named.range::<HostId, _>((Bound::Unbounded, end)));
        let after = named.zip(late).into_iter().flat_map(move |(named, late)| {
            named.range::<HostId, _>((Bound::Excluded(late), Bound::Unbounded))
        });
        let known = before.chain(late).chain(after).filter_map(move |host| self.get(host));
        let all = self.unknown.then(|| self.values()).into_iter().flatten();
        let known = (!self.unknown).then_some(known).into_iter().flatten();
        known.chain(all)
    }

    /// Brings the index up to date with what was handed out last.
    fn follow(&mut self) {
        if std::mem::take(&mut self.unknown) {
            let all = std::mem::take(&mut self.all);
            *self = Self::from(all);
            return;
        }
        let Some(host) = self.changed.take() else { return };
        let Some(known) = self.all.get(&host) else { return };
        Self::note(&mut self.claims, &mut self.ordered, known);
    }

    /// Puts a host into the index.
    fn note(
        claims: &mut BTreeMap<ClusterId, Arc<BTreeSet<HostId>>>,
        ordered: &mut BTreeSet<HostId>,
        known: &Enrolment,
    ) {
        for cluster in &known.clusters {
            let hosts = claims.entry(cluster.clone()).or_default();
            if !hosts.contains(&known.host) {
                Arc::make_mut(hosts).insert(known.host.clone());
            }
        }
        if known.awaits_answers() {
            ordered.insert(known.host.clone());
        } else {
            ordered.remove(&known.host);
        }
    }
}

impl From<SharedMap<HostId, Enrolment>> for Hosts {
    fn from(all: SharedMap<HostId, Enrolment>) -> Self {
        let (mut claims, mut ordered) = (BTreeMap::new(), BTreeSet::new());
        all.values().for_each(|known| Self::note(&mut claims, &mut ordered, known));
        Self { all, claims, ordered, changed: None, unknown: false }
    }
}

impl Index<&HostId> for Hosts {
    type Output = Enrolment;

    fn index(&self, host: &HostId) -> &Enrolment {
        &self.all[host]
    }
}

/// The index is no part of what is agreed.
impl PartialEq for Hosts {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Hosts {}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.fmt(f)
    }
}

impl Serialize for Hosts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.all.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Hosts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SharedMap::deserialize(deserializer).map(Self::from)
    }
}
