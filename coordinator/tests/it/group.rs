//! Several coordinators: the network between them, and what it refuses.

use std::{collections::BTreeSet, path::Path, time::Duration};

use grayfin_coordinator::{
    config,
    coordinators::service::GroupService,
    raft::{
        MembershipChange, NodeInfo, ReplicatedStore, Store, StoreRefusal, TypeConfig, Vote, engine,
    },
};
use grayfin_coordinator_core::{Cmd, FORMAT_VERSION, Response};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{Sealed, group_client::GroupClient, group_server::GroupServer},
};
use grayfin_types::{Incarnation, Seq};
use openraft::{
    raft::VoteRequest,
    rt::WatchReceiver,
    storage::{RaftLogStorage, RaftLogStorageExt},
    testing::blank_ent,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use crate::{
    common::{self, DEADLINE, Pki},
    coordinator::free_port,
};

/// No election and no end of a leader's lease comes by itself, however busy the machine is.
const NO_TIMEOUTS: config::RaftConfig =
    config::RaftConfig { heartbeat_ms: 100, election_min_ms: 600_000, election_max_ms: 700_000 };

struct Member {
    store: ReplicatedStore,
    address: String,
}

impl Member {
    /// Opens a store and serves the group's messages to it. Only the first one forms a group.
    async fn open(pki: &Pki, dir: &Path, id: u64, first: bool) -> Self {
        let timing = config::RaftConfig {
            heartbeat_ms: 100,
            election_min_ms: 2_000,
            election_max_ms: 4_000,
        };
        Self::open_with(pki, dir, id, first, timing).await
    }

    async fn open_with(
        pki: &Pki,
        dir: &Path,
        id: u64,
        first: bool,
        timing: config::RaftConfig,
    ) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let tls = pki.files(&Identity::Coordinator(id));
        let options = engine::Options {
            id,
            address: address.clone(),
            tls: tls.clone(),
            timing,
            bootstrap: first,
        };
        let store = ReplicatedStore::open(&dir.join(id.to_string()), &options).await.unwrap();
        let listener = TcpListener::bind(&address).await.unwrap();
        let service = GroupService::new(&store, &tls);
        let incoming = tls.server().unwrap().incoming(listener);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(GroupServer::new(service))
                .serve_with_incoming(incoming),
        );
        Self { store, address }
    }

    fn node(&self) -> NodeInfo {
        NodeInfo { address: self.address.clone(), instance: self.store.instance().to_owned() }
    }

    fn as_learner(&self, address: &str) -> MembershipChange {
        let (address, instance) = (address.to_owned(), self.store.instance().to_owned());
        MembershipChange::Learn { id: self.store.id(), address, instance }
    }

    async fn wait_for(&self, events: usize) {
        let rollout = common::rollout_id("wish");
        let mut changes = self.store.changes();
        let enough = changes.wait_for(|_| {
            self.store.events_from(&rollout, Seq(1), usize::MAX).unwrap().len() >= events
        });
        tokio::time::timeout(DEADLINE, enough).await.expect("events arrive").unwrap();
    }
}

async fn fill(store: &dyn Store) -> usize {
    let found = Cmd::Bootstrap { group: "g".to_owned(), incarnation: Incarnation(1) };
    store.propose(found).await.unwrap();
    for host in ["db1", "db2", "db3"] {
        store.propose(common::register(host)).await.unwrap();
    }
    let started = store.propose(common::start("wish")).await.unwrap();
    assert!(matches!(started, Response::Started { .. }), "{started:?}");
    store.events_from(&common::rollout_id("wish"), Seq(1), usize::MAX).unwrap().len()
}

/// Opens three voters, of which the first one leads.
async fn group_of_three(pki: &Pki, dir: &Path) -> [Member; 3] {
    let one = Member::open_with(pki, dir, 1, true, NO_TIMEOUTS).await;
    fill(&one.store).await;
    let two = Member::open_with(pki, dir, 2, false, NO_TIMEOUTS).await;
    let three = Member::open_with(pki, dir, 3, false, NO_TIMEOUTS).await;
    for member in [&two, &three] {
        one.store.change_membership(member.as_learner(&member.address)).await.unwrap();
        one.store.change_membership(MembershipChange::Vote(member.store.id())).await.unwrap();
    }
    [one, two, three]
}

#[test]
fn a_group_of_one_grows_to_three_by_snapshot_and_log_and_survives_its_leader() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    common::process(async {
        let one = Member::open(&pki, dir.path(), 1, true).await;
        let before = fill(&one.store).await;
        // The newcomers cannot have all of it from the log.
        common::purge_everything(one.store.raft()).await;
        let two = Member::open(&pki, dir.path(), 2, false).await;
        let three = Member::open(&pki, dir.path(), 3, false).await;
        for (id, member) in [(2, &two), (3, &three)] {
            one.store.raft().add_learner(id, member.node(), true).await.unwrap();
        }
        let voters: BTreeSet<u64> = [1, 2, 3].into();
        one.store.raft().change_membership(voters, false).await.unwrap();
        let pause = common::control("p", &common::rollout_id("wish"), common::pause());
        one.store.propose(pause).await.unwrap();
        let all = one.store.events_from(&common::rollout_id("wish"), Seq(1), usize::MAX).unwrap();
        assert!(all.len() > before);
        for member in [&two, &three] {
            member.wait_for(all.len()).await;
            let theirs = member.store.events_from(&common::rollout_id("wish"), Seq(1), usize::MAX);
            assert_eq!(theirs.unwrap(), all);
            assert_eq!(member.store.state(), one.store.state());
            // A follower refuses and says who leads.
            let refused = member.store.ensure_linearizable().await.unwrap_err();
            assert_eq!(refused, StoreRefusal::NotLeader { leader: Some((1, one.address.clone())) });
        }
        one.store.close().await.unwrap();
        // Everything acknowledged is there, and it continues. On a busy machine the lead may move once more.
        let confirmed = async {
            loop {
                for member in [&two, &three] {
                    if member.store.ensure_linearizable().await.is_ok() {
                        return member;
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let next = tokio::time::timeout(DEADLINE, confirmed).await.unwrap();
        let theirs = next.store.events_from(&common::rollout_id("wish"), Seq(1), usize::MAX);
        assert_eq!(theirs.unwrap(), all);
        next.store.propose(common::register("db4")).await.unwrap();
    });
}

#[test]
fn a_wiped_folder_under_an_old_id_is_not_taken_for_the_old_member() {
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    common::process(async {
        let one = Member::open(&pki, dir.path(), 1, true).await;
        fill(&one.store).await;
        let wiped = Member::open(&pki, dir.path(), 2, false).await;
        // What the group knows: the instance that the directory had before it was wiped.
        let before = NodeInfo { instance: "the one before".to_owned(), ..wiped.node() };
        one.store.raft().add_learner(2, before, false).await.unwrap();
        one.store.propose(common::register("db4")).await.unwrap();
        let mut metrics = one.store.raft().metrics();
        let tried =
            metrics.wait_until(|m| m.replication.as_ref().is_some_and(|r| r.contains_key(&2)));
        tokio::time::timeout(DEADLINE, tried).await.unwrap().unwrap();
        // Several heartbeats later it has still been told nothing.
        let mut beats = tokio::time::interval(Duration::from_millis(100));
        for _ in 0..8 {
            beats.tick().await;
        }
        assert!(wiped.store.state().hosts.is_empty());
        assert!(wiped.store.raft().metrics().borrow_watched().last_log_index.is_none());
    });
}

/// A link of 10 Mbit/s to an address. It begins cut.
struct SlowLink {
    address: String,
    is_up: watch::Sender<bool>,
}

impl SlowLink {
    async fn to(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (is_up, up) = watch::channel(false);
        let target = target.to_owned();
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let (mut up, far) = (up.clone(), TcpStream::connect(&target).await.unwrap());
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = up.wait_for(|up| !up) => {}
                        _ = Self::carry(near, far) => {}
                    }
                });
            }
        });
        Self { address, is_up }
    }

    async fn carry(mut near: TcpStream, mut far: TcpStream) -> std::io::Result<()> {
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let ((mut from, mut back_to), (mut back_from, mut to)) = (near.split(), far.split());
        let forth = async {
            let mut buffer = vec![0; 16 << 10];
            while let count @ 1.. = from.read(&mut buffer).await? {
                tokio::time::sleep(Duration::from_nanos(800 * count as u64)).await;
                to.write_all(&buffer[..count]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = forth => ended,
            ended = tokio::io::copy(&mut back_from, &mut back_to) => ended.map(drop),
        }
    }
}

/// Makes a command that adds so many bytes to the log and to the state.
fn large(number: usize, bytes: usize) -> Cmd {
    let Cmd::Register(mut register) = common::register(&format!("large{number}")) else { panic!() };
    register.agent_version = "x".repeat(bytes);
    Cmd::Register(register)
}

#[test]
fn a_newcomer_on_a_slow_link_catches_up_and_votes_only_then() {
    let (pki, dir, timing) =
        (Pki::new(), tempfile::tempdir().unwrap(), config::RaftConfig::default());
    common::process(async {
        let one = Member::open_with(&pki, dir.path(), 1, true, timing).await;
        fill(&one.store).await;
        // Together, and the last one alone, they take several heartbeats on the link.
        for (number, bytes) in [30_000; 20].into_iter().chain([700_000]).enumerate() {
            one.store.propose(large(number, bytes)).await.unwrap();
        }
        let two = Member::open_with(&pki, dir.path(), 2, false, timing).await;
        let link = SlowLink::to(&two.address).await;
        one.store.change_membership(two.as_learner(&link.address)).await.unwrap();
        let meanwhile = async {
            for host in ["db4", "db5", "db6"] {
                one.store.propose(common::register(host)).await.expect("it is not counted on");
            }
            assert!(one.store.members().iter().all(|member| member.voter == (member.id == 1)));
            link.is_up.send_replace(true);
        };
        let (voted, ()) =
            tokio::join!(biased; one.store.change_membership(MembershipChange::Vote(2)), meanwhile);
        voted.unwrap();
        assert!(one.store.members().iter().all(|member| member.voter));
        common::until("the same state", || (two.store.state() == one.store.state()).then_some(()))
            .await;
    });
}

/// The snapshot replaces the entry of a write that is still waiting.
#[test]
fn a_leader_that_returns_through_a_snapshot_records_commands_again() {
    let (pki, dir, timing) = (Pki::new(), tempfile::tempdir().unwrap(), NO_TIMEOUTS);
    common::process(async {
        let one = Member::open_with(&pki, dir.path(), 1, true, timing).await;
        fill(&one.store).await;
        let raft = one.store.raft();
        common::purge_everything(raft).await;
        let mut snapshot = raft.get_snapshot().await.unwrap().unwrap();
        let two = Member::open_with(&pki, dir.path(), 2, false, timing).await;
        raft.add_learner(2, two.node(), true).await.unwrap();
        raft.change_membership(BTreeSet::from([1, 2]), false).await.unwrap();
        two.store.close().await.unwrap();

        let last_index = raft.metrics().borrow_watched().last_log_index;
        let replace_log = async {
            let is_appended =
                || (raft.metrics().borrow_watched().last_log_index > last_index).then_some(());
            common::until("the entry", is_appended).await;
            // Another leader has gone on, and has left the group since.
            let term = raft.metrics().borrow_watched().current_term + 1;
            let last = blank_ent::<TypeConfig>(term, 2, 1_000).log_id;
            let alone = snapshot.meta.last_membership.membership().clone();
            snapshot.meta.last_log_id = Some(last);
            snapshot.meta.last_membership = openraft::StoredMembership::new(Some(last), alone);
            raft.install_full_snapshot(Vote::new_committed(term, 2), snapshot).await.unwrap();
        };
        let (lost, ()) = tokio::join!(one.store.propose(common::register("db4")), replace_log);
        lost.unwrap_err();
        raft.trigger().elect(false).await.unwrap();
        surely(&[&one], common::register("db5")).await;
    });
}

/// Its heartbeats go on, so no follower would ever call an election.
#[test]
fn a_leader_whose_writes_are_never_answered_gives_up_the_lead() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    common::process(async {
        let [one, two, three] = group_of_three(&pki, dir.path()).await;

        let (release, released) = tokio::sync::oneshot::channel::<()>();
        let stall = one.store.raft().external_state_machine_request(|_| {
            Box::pin(async { released.await.unwrap_or_default() })
        });
        stall.await.unwrap();
        one.store.propose(common::register("db4")).await.unwrap_err();
        surely(&[&two, &three], common::register("db5")).await;
        assert!(!one.store.leadership().borrow().leads);

        drop(release);
        common::until("both entries", || (one.store.state().hosts.len() == 5).then_some(())).await;
    });
}

/// Proposes a command to whoever leads.
async fn surely(members: &[&Member], command: Cmd) {
    common::until_told("a leader", async || {
        for member in members {
            if member.store.propose(command.clone()).await.is_ok() {
                return Some(());
            }
        }
        None
    })
    .await;
}

#[test]
fn a_voter_gets_a_snapshot_that_takes_longer_than_its_election_timeout() {
    let (pki, dir, timing) =
        (Pki::new(), tempfile::tempdir().unwrap(), config::RaftConfig::default());
    common::process(async {
        let one = Member::open_with(&pki, dir.path(), 1, true, timing).await;
        fill(&one.store).await;
        let two = Member::open_with(&pki, dir.path(), 2, false, timing).await;
        let three = Member::open_with(&pki, dir.path(), 3, false, timing).await;
        let link = SlowLink::to(&three.address).await;
        link.is_up.send_replace(true);
        one.store.change_membership(two.as_learner(&two.address)).await.unwrap();
        one.store.change_membership(three.as_learner(&link.address)).await.unwrap();
        one.store.raft().change_membership(BTreeSet::from([1, 2, 3]), false).await.unwrap();
        common::until("its vote", || three.store.members().get(2)?.voter.then_some(())).await;
        link.is_up.send_replace(false);
        for number in 0..8 {
            surely(&[&one, &two], large(number, 500_000)).await;
        }
        for member in [&one, &two] {
            common::until("all hosts", || (member.store.state().hosts.len() == 11).then_some(()))
                .await;
            common::purge_everything(member.store.raft()).await;
        }
        link.is_up.send_replace(true);
        common::until("the snapshot", || (three.store.state().hosts.len() == 11).then_some(()))
            .await;
        assert_eq!(three.store.state(), one.store.state());
    });
}

#[test]
fn a_folder_whose_log_was_purged_without_the_snapshot_starts_and_catches_up() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    common::process(async {
        let one = Member::open(&pki, dir.path(), 1, true).await;
        fill(&one.store).await;
        common::purge_everything(one.store.raft()).await;
        let purged = one.store.raft().metrics().borrow_watched().purged.unwrap();
        // What a crash left with older builds, once the next leader had sent one more entry.
        let (mut log, ..) = ReplicatedStore::open_files(&dir.path().join("2")).unwrap();
        let next = blank_ent::<TypeConfig>(1, 1, purged.index + 1);
        let last = next.log_id;
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        log.purge_up_to(purged).unwrap();
        log.blocking_append([next]).await.unwrap();
        log.save_committed(Some(last)).await.unwrap();
        drop(log);

        let two = Member::open(&pki, dir.path(), 2, false).await;
        // It has acknowledged those entries: a candidate without them must not get its vote.
        let mut data = vec![FORMAT_VERSION];
        serde_json::to_writer(
            &mut data,
            &VoteRequest::<TypeConfig>::new(Vote::new(9, 3_u64), Some(purged)),
        )
        .unwrap();
        let asked = Sealed { data, to_instance: two.node().instance, ..Sealed::default() };
        let channel = pki.files(&Identity::Coordinator(3)).channel(&two.address).unwrap();
        let refused = GroupClient::new(channel).vote(asked).await.unwrap_err();
        assert!(refused.message().contains("lacks log entries"), "{refused}");

        one.store.change_membership(two.as_learner(&two.address)).await.unwrap();
        one.store.change_membership(MembershipChange::Vote(2)).await.unwrap();
        common::until("the same state", || (two.store.state() == one.store.state()).then_some(()))
            .await;
        one.store
            .change_membership(MembershipChange::TransferLeader)
            .await
            .expect("it may lead again");
    });
}

#[test]
fn an_idle_group_of_one_lets_its_engine_sleep() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    common::process(async {
        let one = Member::open(&pki, dir.path(), 1, true).await;
        let mut metrics = one.store.raft().metrics();
        common::until_told("a pause in the metrics", async || {
            tokio::time::timeout(Duration::from_millis(50), async {
                for _ in 0..3 {
                    metrics.changed().await.unwrap();
                }
            })
            .await
            .err()
        })
        .await;
    });
}

#[test]
fn a_transfer_needs_no_election_timeout_and_passes_over_a_dead_voter() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    common::process(async {
        let [one, two, three] = group_of_three(&pki, dir.path()).await;
        three.store.close().await.unwrap();
        one.store.propose(common::register("db4")).await.unwrap();
        common::until("the entry", || (two.store.state().hosts.len() == 4).then_some(())).await;

        let transfer = one.store.change_membership(MembershipChange::TransferLeader);
        tokio::time::timeout(DEADLINE, transfer).await.unwrap().unwrap();
        surely(&[&two], common::register("db5")).await;
        assert!(!one.store.leadership().borrow().leads);
    });
}

#[test]
fn a_learner_of_a_group_of_one_starts_again() {
    let (pki, dir) = (Pki::new(), tempfile::tempdir().unwrap());
    common::process(async {
        let one = Member::open(&pki, dir.path(), 1, true).await;
        let two = Member::open(&pki, dir.path(), 2, false).await;
        one.store.change_membership(two.as_learner(&two.address)).await.unwrap();
        common::until("its members", || (two.store.members().len() == 2).then_some(())).await;
    });
    common::process(Member::open(&pki, dir.path(), 2, false));
}
