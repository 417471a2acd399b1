//! The state that all services of a running coordinator share.

pub(crate) mod events;
pub mod host_agents;
pub mod package_store;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use grayfin_coordinator_core::View;
use grayfin_proto::v1::Authority;
use grayfin_types::{ClusterId, HostId, RolloutId, Term, notices::Notice, text::millis};
use tokio::sync::{OwnedMutexGuard, watch};
use tonic::Status;

use self::{
    events::Feeds,
    host_agents::{AgentSessions, Refusals, come_back_within, ping_after},
    package_store::PackageStore,
};
use crate::{
    auth,
    config::Config,
    notifiers::DeliveryError,
    raft::{Leadership, Store, StoreRefusal, monotonic_ms},
};

/// A host agent that has lost its session finds the new leader in this time, once its turn has come.
const FINDS_WITHIN: Duration = Duration::from_secs(5);

/// Configuration, store, view and sessions: the state that all services of a coordinator share.
#[derive(Debug)]
pub struct CoordinatorContext {
    /// The checked configuration.
    pub config: Config,
    /// The durable store.
    pub store: Arc<dyn Store>,
    /// What is seen right now.
    pub view: SharedView,
    /// The connected host agents.
    pub agent_sessions: AgentSessions,
    /// The host agents that are not let in.
    pub refusals: Refusals,
    /// What watchers of events share.
    pub(crate) feeds: Feeds,
    /// Who waits for a deep look at a cluster.
    pub(crate) turns: ProbeQueue,
    /// Notices that did not go out.
    pub(crate) unsent: DeliveryFailures,
    /// When all hosts are looked at for somebody who asks how they are.
    pub(crate) rounds: ProbeRounds,
    /// Held while a page or the metrics are made: however many look, they take one processor at most.
    pub(crate) drawing: tokio::sync::Mutex<()>,
    /// The packages that were added.
    pub shelf: Arc<PackageStore>,
    /// The term in which this coordinator drives: its lead is confirmed and recorded.
    pub(crate) driving: watch::Sender<Option<Term>>,
    stopping: watch::Sender<bool>,
}

impl CoordinatorContext {
    /// Puts the parts together.
    pub fn new(config: Config, store: Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self {
            shelf: Arc::new(PackageStore::new(&config)),
            agent_sessions: AgentSessions::new(config.host_agents_max),
            config,
            store,
            view: SharedView::default(),
            refusals: Refusals::default(),
            feeds: Feeds::default(),
            turns: ProbeQueue::default(),
            rounds: ProbeRounds::default(),
            unsent: DeliveryFailures::default(),
            drawing: tokio::sync::Mutex::default(),
            driving: watch::channel(None).0,
            stopping: watch::channel(false).0,
        })
    }

    /// Returns who leads, as far as is known.
    pub fn leadership(&self) -> Leadership {
        self.store.leadership().borrow().clone()
    }

    /// Tells whether this coordinator drives: it leads, as far as it knows, and its lead was
    /// confirmed and recorded in this term.
    pub fn drives(&self) -> bool {
        let leadership = self.leadership();
        leadership.leads && *self.driving.borrow() == Some(leadership.term)
    }

    /// Sends somebody to the coordinator that leads, as far as that is known.
    pub(crate) fn sent_on(&self) -> Status {
        let leader = self.leadership().leader.filter(|(id, _)| *id != self.store.id());
        auth::refused(&StoreRefusal::NotLeader { leader })
    }

    /// Returns what orders and promise requests carry (S2).
    pub fn authority(&self) -> Authority {
        let state = self.store.state();
        // Not the newest term that was heard of: that may be another coordinator's already.
        let term = (*self.driving.borrow()).unwrap_or_else(|| self.leadership().term);
        Authority { group: state.group.clone(), incarnation: state.incarnation.0, term: term.0 }
    }

    /// Says that it is not known yet whether a host's agent runs: each has to come back to a coordinator that has just
    /// taken the lead. None where it was seen since, or had the time, or was declared dead before. Only the leader may
    /// be asked.
    pub(crate) fn awaits(&self, host: &HostId) -> Option<String> {
        let state = self.store.state();
        if state.hosts.get(host)?.gone.is_some() {
            return None;
        }
        let hosts = state.hosts.len();
        let within_ms = millis(ping_after(hosts) + come_back_within(hosts) + FINDS_WITHIN);
        let left_ms = self.view.read(|view| {
            let began_ms = view.fleet.since_ms.unwrap_or_else(monotonic_ms);
            let left_ms = (began_ms + within_ms).saturating_sub(monotonic_ms());
            if view.hosts.contains_key(host) { 0 } else { left_ms }
        });
        (left_ms > 0).then(|| {
            format!(
                "this coordinator has just taken the lead, and does not know yet whether the agent of `{host}` runs: try again in {} s",
                left_ms.div_ceil(1_000)
            )
        })
    }

    /// Tells whether a notice about a rollout did not go out.
    pub fn has_unsent(&self, rollout: &RolloutId) -> bool {
        !self.unsent.of(rollout, false).is_empty()
    }

    /// Tells everybody to end.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Becomes true when everybody is to end.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Waits until everybody is to end.
    pub async fn stopped(&self) {
        // The sender is part of `self`, so it cannot be gone.
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
    }
}

// ----
// The volatile view, shared: sessions put observations in, the driver and the services look.

/// Handle to the view.
#[derive(Debug, Default)]
pub struct SharedView {
    view: Mutex<View>,
    changes: watch::Sender<u64>,
}

impl SharedView {
    /// Changes the view and wakes whoever waits for something to be seen.
    pub fn update<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let out = change(&mut self.lock());
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        out
    }

    /// Changes the view, and wakes whoever waits if the change says that it matters to anybody: thousands of
    /// host agents tell every few seconds that all is as it was.
    pub fn notice(&self, change: impl FnOnce(&mut View) -> bool) {
        if change(&mut self.lock()) {
            self.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    /// Changes the view without waking anybody: what time alone changes is looked at by the driver
    /// in the same breath.
    pub fn update_silently<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        change(&mut self.lock())
    }

    /// Reads the view. Nobody can change it meanwhile, so `look` should be quick.
    pub fn read<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        look(&self.lock())
    }

    /// Fires after each [`SharedView::update`], and after each [`SharedView::notice`] that matters.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, View> {
        // Whoever panicked in between left at worst an older observation behind.
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// ----
// One deep look at each cluster at a time, and a few quick ones at all hosts in a second, whoever asks.

/// Between the beginnings of two rounds of quick looks: each look costs the database's hosts something.
const ROUND_GAP_MS: u64 = 200;

/// Tokio's mutex is fair, so it serves as a queue.
type FifoQueue = tokio::sync::Mutex<()>;

/// One queue per cluster, and one per user and cluster.
type FairQueues = BTreeMap<(ClusterId, Option<String>), Weak<FifoQueue>>;

/// Fair queueing of deep probes. Each user first waits in a queue of their own, so others wait for one probe of theirs
/// at most.
#[derive(Debug, Default)]
pub(crate) struct ProbeQueue {
    lines: Mutex<FairQueues>,
}

/// Holds the head of a [`ProbeQueue`] until it is dropped.
#[derive(Debug)]
pub(crate) struct QueueGuard {
    _of_cluster: OwnedMutexGuard<()>,
    _of_person: OwnedMutexGuard<()>,
}

impl ProbeQueue {
    /// Waits until it is this person's turn to have a cluster looked at.
    pub(crate) async fn take(&self, cluster: &ClusterId, person: &str) -> QueueGuard {
        let of_person = self.line(cluster, Some(person)).lock_owned().await;
        let of_cluster = self.line(cluster, None).lock_owned().await;
        QueueGuard { _of_cluster: of_cluster, _of_person: of_person }
    }

    fn line(&self, cluster: &ClusterId, person: Option<&str>) -> Arc<FifoQueue> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        // Nobody stands in these any more.
        lines.retain(|_, line| line.strong_count() > 0);
        let line = lines.entry((cluster.clone(), person.map(str::to_owned))).or_default();
        line.upgrade().unwrap_or_else(|| {
            let new = Arc::default();
            *line = Arc::downgrade(&new);
            new
        })
    }
}

/// Coalesces requests for a quick probe of all hosts into shared rounds.
#[derive(Debug, Default)]
pub(crate) struct ProbeRounds {
    /// When the last one began, by the monotonic clock.
    last_ms: tokio::sync::Mutex<u64>,
}

impl ProbeRounds {
    /// Waits for a round that begins after now, and returns when it began.
    pub(crate) async fn join(&self, begin: impl FnOnce()) -> u64 {
        let asked_ms = monotonic_ms();
        let mut last_ms = self.last_ms.lock().await;
        if *last_ms <= asked_ms {
            let left_ms = (*last_ms + ROUND_GAP_MS).saturating_sub(asked_ms);
            tokio::time::sleep(Duration::from_millis(left_ms)).await;
            *last_ms = monotonic_ms();
            begin();
        }
        *last_ms
    }
}

// ----
// Which notices did not go out, for whoever looks at the rollout: somebody may rely on being told.

/// Rollouts that are remembered.
const ROLLOUTS_MAX: usize = 200;

/// The last failure of each notifier, per rollout. A success clears it.
#[derive(Debug, Default)]
pub struct DeliveryFailures(Mutex<BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>>);

impl DeliveryFailures {
    fn all(&self) -> MutexGuard<'_, BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a notifier's delivery result; success clears its failure.
    pub(crate) fn note(&self, notice: &Notice, way: &str, told: &Result<(), DeliveryError>) {
        let Some(rollout) = &notice.rollout else { return };
        let mut all = self.all();
        match told {
            Ok(()) => {
                let ways = all.get_mut(rollout);
                ways.and_then(|ways| ways.remove(way));
            }
            Err(failure) => {
                let ways = all.entry(rollout.clone()).or_default();
                ways.insert(way.to_owned(), failure.clone());
            }
        }
        all.retain(|_, ways| !ways.is_empty());
        if all.len() > ROLLOUTS_MAX {
            all.pop_first();
        }
    }

    /// Says of a rollout what was not told, and why. What the site's program said may hold secrets: only operators read
    /// that.
    pub(crate) fn of(&self, rollout: &RolloutId, for_operator: bool) -> Vec<String> {
        let all = self.all();
        let ways = all.get(rollout).into_iter().flatten();
        ways.map(|(way, failure)| {
            let said = if for_operator { failure.describe() } else { failure.why.clone() };
            format!("{way}: {said}")
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{
        sync::mpsc,
        task::{JoinSet, yield_now},
    };

    use super::*;

    #[tokio::test]
    async fn who_asks_a_lot_lets_others_go_first() {
        let turns = Arc::new(ProbeQueue::default());
        let (trade, risk): (ClusterId, ClusterId) =
            ("trade".parse().unwrap(), "risk".parse().unwrap());
        let first = turns.take(&trade, "wall").await;
        let (say, mut said) = mpsc::unbounded_channel();
        for person in ["wall", "wall", "ann", "wall"] {
            let (turns, trade, say) = (Arc::clone(&turns), trade.clone(), say.clone());
            tokio::spawn(async move {
                let turn = turns.take(&trade, person).await;
                say.send((person, turn)).unwrap();
            });
            yield_now().await;
        }
        drop(turns.take(&risk, "wall").await);
        assert!(said.try_recv().is_err(), "one at a time");
        drop(first);
        let mut order = Vec::new();
        for _ in 0..4 {
            let (person, turn) = said.recv().await.unwrap();
            yield_now().await;
            assert!(said.try_recv().is_err(), "one at a time");
            order.push(person);
            drop(turn);
        }
        assert_eq!(order, ["ann", "wall", "wall", "wall"]);
        drop(turns.take(&risk, "ann").await);
        assert_eq!(turns.lines.lock().unwrap().len(), 2, "lines end");
    }

    #[tokio::test]
    async fn those_who_ask_at_the_same_time_share_a_round_of_looks() {
        let (rounds, begun) = (Arc::new(ProbeRounds::default()), Arc::new(AtomicUsize::new(0)));
        let mut asked = JoinSet::new();
        for _ in 0..50 {
            let (rounds, begun) = (Arc::clone(&rounds), Arc::clone(&begun));
            asked.spawn(async move {
                let count = || {
                    begun.fetch_add(1, Ordering::SeqCst);
                };
                rounds.join(count).await
            });
        }
        asked.join_all().await;
        let begun = begun.load(Ordering::SeqCst);
        assert!((1..=3).contains(&begun), "{begun}");
    }

    #[test]
    fn a_way_that_works_again_is_not_complained_about() {
        let unsent = DeliveryFailures::default();
        let mut notice = Notice::test("a".to_owned(), String::new(), 0);
        let failed = DeliveryError { why: "it ended with 1".to_owned(), said: "s3cret".to_owned() };
        unsent.note(&notice, "command x", &Err(failed.clone()));
        let rollout: RolloutId = "933f2e6c".parse().unwrap();
        assert!(unsent.of(&rollout, true).is_empty(), "it is about no rollout");
        notice.rollout = Some(rollout.clone());
        for way in ["command x", "webhook y"] {
            unsent.note(&notice, way, &Err(failed.clone()));
        }
        unsent.note(&notice, "webhook y", &Ok(()));
        assert_eq!(unsent.of(&rollout, true), ["command x: it ended with 1; it said: s3cret"]);
        assert_eq!(unsent.of(&rollout, false), ["command x: it ended with 1"]);
        unsent.note(&notice, "command x", &Ok(()));
        assert!(unsent.of(&rollout, true).is_empty());
    }
}
