//! The state that all services of a running coordinator share.

mod channel_test;
mod delivery_failures;
pub(crate) mod events;
pub mod host_agents;
mod own_facts;
pub mod package_store;
mod probe_queue;
mod shared_view;

use std::{sync::Arc, time::Duration};

use grayfin_proto::v1::Authority;
use grayfin_types::{HostId, RolloutId, Term, text::millis};
use tokio::sync::watch;
use tonic::Status;

pub use self::delivery_failures::DeliveryFailures;
pub(crate) use self::own_facts::free_bytes;
pub(crate) use self::probe_queue::{ProbeQueue, ProbeRounds};
pub use self::shared_view::SharedView;
use self::{
    events::Feeds,
    host_agents::{AgentSessions, Refusals, ping_after, reconnect_window},
    package_store::PackageStore,
};
use crate::{
    auth,
    config::Config,
    raft::{Leadership, Store, StoreRefusal, monotonic_ms},
    timeline::{TimelineCache, downtime::Downtimes},
};
use grayfin_coordinator_core::{State, state::Rollout};

/// A host agent that has lost its session finds the new leader within this time, after its
/// reconnect delay.
const LEADER_DISCOVERY_TIME: Duration = Duration::from_secs(5);

/// Configuration, store, view and sessions: the state that all services of a coordinator share.
#[derive(Debug)]
pub struct CoordinatorContext {
    /// The validated configuration.
    pub config: Config,
    /// The durable store.
    pub store: Arc<dyn Store>,
    /// The current observations.
    pub view: SharedView,
    /// The connected host agents.
    pub agent_sessions: AgentSessions,
    /// The refused host agents.
    pub refusals: Refusals,
    /// The event feeds shared by watchers.
    pub(crate) feeds: Feeds,
    /// The queue for deep probes of each cluster.
    pub(crate) turns: ProbeQueue,
    /// Notifications that could not be delivered.
    pub(crate) unsent: DeliveryFailures,
    /// Held while a start tests the notification channels.
    channel_test: Arc<tokio::sync::Mutex<()>>,
    /// Rounds of on-demand quick probes of all hosts.
    pub(crate) rounds: ProbeRounds,
    /// Held while a page or the metrics are rendered, so that any number of viewers use at most
    /// one processor.
    pub(crate) drawing: tokio::sync::Mutex<()>,
    pub(crate) timelines: TimelineCache,
    /// The packages that were added.
    pub package_store: Arc<PackageStore>,
    /// The term in which this coordinator drives: its leadership is confirmed and recorded.
    pub(crate) driving: watch::Sender<Option<Term>>,
    stopping: watch::Sender<bool>,
}

impl CoordinatorContext {
    pub fn new(config: Config, store: Arc<dyn Store>) -> Arc<Self> {
        Arc::new(Self {
            package_store: Arc::new(PackageStore::new(&config)),
            agent_sessions: AgentSessions::new(config.host_agents_max),
            config,
            store,
            view: SharedView::default(),
            refusals: Refusals::default(),
            feeds: Feeds::default(),
            turns: ProbeQueue::default(),
            rounds: ProbeRounds::default(),
            unsent: DeliveryFailures::default(),
            channel_test: Arc::default(),
            drawing: tokio::sync::Mutex::default(),
            timelines: TimelineCache::default(),
            driving: watch::channel(None).0,
            stopping: watch::channel(false).0,
        })
    }

    /// How long a rollout's hosts were down. Blocking.
    pub(crate) fn downtimes(
        &self,
        state: &State,
        rollout: &Rollout,
        now_ms: u64,
    ) -> Result<Downtimes, crate::raft::Error> {
        self.timelines.downtimes(self.store.as_ref(), state, rollout, now_ms)
    }

    /// Returns the current leadership, as far as is known.
    pub fn leadership(&self) -> Leadership {
        self.store.leadership().borrow().clone()
    }

    /// Whether this coordinator drives: it is the leader as far as it knows, and its leadership was
    /// confirmed and recorded in this term.
    pub fn is_driving(&self) -> bool {
        let leadership = self.leadership();
        leadership.leads && *self.driving.borrow() == Some(leadership.term)
    }

    /// Builds the status that redirects a client to the leader, if one is known.
    pub(crate) fn redirect_to_leader(&self) -> Status {
        let leader = self.leadership().leader.filter(|(id, _)| *id != self.store.id());
        auth::refusal_status(&StoreRefusal::NotLeader { leader })
    }

    /// Returns what orders and promise requests carry (S2).
    pub fn authority(&self) -> Authority {
        let state = self.store.state();
        // Not the newest known term: that may already be another coordinator's.
        let term = (*self.driving.borrow()).unwrap_or_else(|| self.leadership().term);
        Authority { group: state.group.clone(), incarnation: state.incarnation.0, term: term.0 }
    }

    /// Explains that it is not known yet whether a host's agent runs: every agent must first
    /// reconnect to a new leader. `None` if the agent was seen since, had enough time, or was
    /// declared dead before. Call only on the leader.
    pub(crate) fn pending_reconnect(&self, host: &HostId) -> Option<String> {
        let state = self.store.state();
        if state.hosts.get(host)?.declared_dead.is_some() {
            return None;
        }

        let hosts = state.hosts.len();
        let grace_ms = millis(ping_after(hosts) + reconnect_window(hosts) + LEADER_DISCOVERY_TIME);
        let remaining_ms = self.view.read(|view| {
            let leading_since_ms = view.fleet.since_ms.unwrap_or_else(monotonic_ms);
            let remaining_ms = (leading_since_ms + grace_ms).saturating_sub(monotonic_ms());
            if view.hosts.contains_key(host) { 0 } else { remaining_ms }
        });

        (remaining_ms > 0).then(|| {
            format!(
                "this coordinator has just taken the lead, and does not know yet whether the \
                 agent of `{host}` runs: try again in {} s",
                remaining_ms.div_ceil(1_000)
            )
        })
    }

    /// Whether a notification about a rollout could not be delivered.
    pub fn has_delivery_failure(&self, rollout: &RolloutId) -> bool {
        !self.unsent.describe(rollout, false).is_empty()
    }

    /// Signals shutdown to all tasks.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Becomes true at shutdown.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Waits for the shutdown signal.
    pub async fn stopped(&self) {
        // The sender is part of `self`, so it cannot be gone.
        drop(self.stopping.subscribe().wait_for(|stopping| *stopping).await);
    }
}

#[cfg(test)]
mod tests {
    use grayfin_types::{ClusterId, notifications::Notification};

    use crate::notifiers::DeliveryError;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{
        sync::mpsc,
        task::{JoinSet, yield_now},
    };

    use super::*;

    #[tokio::test]
    async fn the_probe_queue_lets_other_callers_overtake_a_frequent_one() {
        let turns = Arc::new(ProbeQueue::default());
        let (trade, risk): (ClusterId, ClusterId) =
            ("trade".parse().unwrap(), "risk".parse().unwrap());
        let first = turns.acquire(&trade, "wall").await;
        let (say, mut said) = mpsc::unbounded_channel();
        for person in ["wall", "wall", "ann", "wall"] {
            let (turns, trade, say) = (Arc::clone(&turns), trade.clone(), say.clone());
            tokio::spawn(async move {
                let turn = turns.acquire(&trade, person).await;
                say.send((person, turn)).unwrap();
            });
            yield_now().await;
        }
        drop(turns.acquire(&risk, "wall").await);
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
        drop(turns.acquire(&risk, "ann").await);
        assert_eq!(turns.lines.lock().len(), 2, "lines end");
    }

    #[tokio::test]
    async fn concurrent_callers_share_one_probe_round() {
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
    fn a_recovered_notification_channel_is_no_longer_reported() {
        let unsent = DeliveryFailures::default();
        let mut notification = Notification::for_test("a".to_owned(), String::new(), 0);
        let failed =
            DeliveryError { output: "s3cret".to_owned(), .."it ended with 1".to_owned().into() };
        unsent.record(&notification, "command x", &Err(failed.clone()));
        let rollout: RolloutId = "933f2e6c".parse().unwrap();
        assert!(unsent.describe(&rollout, true).is_empty(), "it is about no rollout");
        notification.rollout = Some(rollout.clone());
        for way in ["command x", "webhook y"] {
            unsent.record(&notification, way, &Err(failed.clone()));
        }
        unsent.record(&notification, "webhook y", &Ok(()));
        assert_eq!(
            unsent.describe(&rollout, true),
            ["command x: it ended with 1; it said: «s3cret»"]
        );
        assert_eq!(unsent.describe(&rollout, false), ["command x: it ended with 1"]);
        unsent.record(&notification, "command x", &Ok(()));
        assert!(unsent.describe(&rollout, true).is_empty());
    }
}
