//! Commitment: a coordinator that believes that it leads, and cannot confirm it, gives no permit.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use grayfin_coordinator::{
    context::CoordinatorContext,
    coordinators::service::GroupService,
    driver,
    raft::{
        Error, Leadership, Member, MembershipChange, ReplicatedStore, Store, StoreRefusal,
        StoredEvent,
    },
    serve,
};
use grayfin_coordinator_core::{Response, StampedCmd, State, apply::Violation};
use grayfin_types::{RolloutId, Seq, rollout::RolloutState};
use tokio::sync::watch;

use crate::{
    common::{self, Pki},
    coordinator::{configuration, fakes, free_port, plan_request, play},
    crash_points::{Operator, PATIENCE, held},
    world::World,
};

/// A real store, whose lead nobody confirms for a while.
#[derive(Debug)]
struct Doubtful {
    inner: ReplicatedStore,
    alone: AtomicBool,
    /// How often it was asked in vain.
    asked: AtomicUsize,
}

#[tonic::async_trait]
impl Store for Doubtful {
    fn id(&self) -> u64 {
        self.inner.id()
    }

    async fn commit(&self, commands: Vec<StampedCmd>) -> Result<Vec<Response>, StoreRefusal> {
        self.inner.commit(commands).await
    }

    async fn ensure_linearizable(&self) -> Result<(), StoreRefusal> {
        if self.alone.load(Ordering::SeqCst) {
            self.asked.fetch_add(1, Ordering::SeqCst);
            return Err(StoreRefusal::NoQuorum);
        }
        self.inner.ensure_linearizable().await
    }

    fn state(&self) -> Arc<State> {
        self.inner.state()
    }

    fn stored_events_from(
        &self,
        rollout: &RolloutId,
        from: Seq,
        max: usize,
    ) -> Result<Vec<StoredEvent>, Error> {
        self.inner.stored_events_from(rollout, from, max)
    }

    fn has_event_signed_with(&self, serial: &str) -> Result<bool, Error> {
        self.inner.has_event_signed_with(serial)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership()
    }

    fn violations(&self) -> watch::Receiver<Vec<Violation>> {
        self.inner.violations()
    }

    fn state_differs(&self) -> bool {
        self.inner.state_differs()
    }

    fn is_diverged(&self) -> bool {
        self.inner.is_diverged()
    }

    fn members(&self) -> Vec<Member> {
        self.inner.members()
    }

    fn membership_index(&self) -> u64 {
        self.inner.membership_index()
    }

    async fn change_membership(&self, change: MembershipChange) -> Result<(), StoreRefusal> {
        self.inner.change_membership(change).await
    }
}

#[test]
fn no_permit_is_given_without_confirmed_leadership() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let config = configuration(&pki, dir.path(), port);
        let inner = pki.open_store(dir.path()).await;
        let (group, tls) = (GroupService::new(&inner, &config.tls), config.tls.server().unwrap());
        let listener = tokio::net::TcpListener::bind(config.listen).await.unwrap();
        let (alone, asked) = (AtomicBool::new(false), AtomicUsize::new(0));
        let store = Arc::new(Doubtful { inner, alone, asked });
        let ctx = CoordinatorContext::new(config, Arc::clone(&store) as Arc<dyn Store>);
        tokio::spawn(driver::run(Arc::clone(&ctx)));
        let pages = grayfin_coordinator::web::WebService::new(&ctx, None);
        tokio::spawn(serve::serve_grpc(ctx, group, pages, tls, listener));

        let world = Arc::new(World::new(&["db1", "db2", "db3"]));
        let fakes = fakes(&world, &pki, port);
        let _playing = play(&fakes);
        let operator = Operator::new(&pki, port, PATIENCE);
        let stuck = |so| {
            for fake in &fakes {
                fake.stuck.send_replace(so);
            }
        };
        stuck(true);
        let rollout = operator.start("wish", &plan_request()).await;
        operator.holds("a lock", held).await;
        store.alone.store(true, Ordering::SeqCst);
        stuck(false);
        let disturbed = || *world.down_at_once.lock().unwrap() > 0;
        let enough = || store.asked.load(Ordering::SeqCst) >= 3;
        common::until("three requests", || (enough() || disturbed()).then_some(())).await;
        assert!(!disturbed(), "a node went down without a confirmed lead");
        store.alone.store(false, Ordering::SeqCst);
        operator.until(&rollout, RolloutState::Succeeded).await;
    });
}
