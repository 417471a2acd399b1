//! A whole host agent in this process against a coordinator on a real socket: what is said, when
//! it is said again, and what happens when nobody answers.

use std::{os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use crate::double::{
    self, AgentDir, CLUSTER, NEW, OLD, RunningAgent, canary, connected,
    coordinator::{Coordinator, Go},
    plan,
};
use grayfin_proto::{
    v1::{self, OrderKind, host_agent_link_client::HostAgentLinkClient, to_host},
    wire::documents,
};
use grayfin_types::{
    Code, Token,
    cluster::ClusterFacts,
    host::HostFacts,
    host_sequence::{ReportKind, SequenceState},
    plan::{Plan, RecoveryPolicy},
    step::Step,
    temporary_settings::{TemporaryFacts, TemporarySetting, TemporarySettings},
};

const NOTHING: Option<&Plan> = None;

fn in_order(world: &double::coordinator::CoordinatorState) -> bool {
    let places: Vec<_> = world.reports.keys().collect();
    places.is_sorted()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_staged_upgraded_and_closed_and_all_of_it_is_reported() {
    let (site, coordinator, agent) = connected().await;
    let stage = coordinator.order(OrderKind::Stage, 0, Some(&plan()));
    assert!(coordinator.answer(stage).await.accepted);
    assert!(coordinator.until("staged", |world| world.staged()).await);
    let run = coordinator.order(OrderKind::Run, 5, Some(&plan()));
    assert!(coordinator.answer(run).await.accepted);
    assert_eq!(coordinator.ended(5).await, SequenceState::Up);
    assert!(site.host().all_run(NEW));
    // No other host is down yet: what tidying up sets off disturbs this one alone.
    assert_eq!(site.host().tidied(), 1);
    let close = coordinator.order(OrderKind::Close, 5, NOTHING);
    assert!(coordinator.answer(close).await.accepted);
    coordinator
        .until("closed", |world| (world.state(5)? == SequenceState::Closed).then_some(()))
        .await;
    coordinator.world(|world| {
        assert!(in_order(world));
        let asked: Vec<_> = world.gos.iter().map(|go| go.nodes.join(",")).collect();
        assert_eq!(asked, ["node43", "ctl43"]);
        let done = |step| {
            world.reports.values().any(|report| {
                report.token.0 == 5
                    && report.step == step
                    && matches!(report.kind, ReportKind::Finished { .. })
            })
        };
        assert!(Step::ALL.into_iter().all(done));
        let node =
            |r: &grayfin_types::host_sequence::Report| matches!(r.kind, ReportKind::Node { .. });
        assert!(world.passing.iter().any(node), "passing reports come too");
    });
    assert_eq!(site.host().violations(), None);
    let work = site.path().join("state").join("work").join("hold-5");
    double::eventually("the work directory is gone", || !work.exists()).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_renewed_without_a_session() {
    let site = AgentDir::with_certificate_for(Duration::from_secs(10 * 60 * 60));
    let until_ms = || site.files("agent").validity().unwrap().until_ms;
    let before = until_ms();
    let coordinator = Coordinator::start(&site).await;
    coordinator.world(|world| world.leads = false);
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    double::eventually("the certificate is renewed", || until_ms() > before).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_ends_soon_is_renewed_by_itself() {
    let site = AgentDir::with_certificate_for(Duration::from_secs(10 * 60 * 60));
    let until_ms = || site.files("agent").validity().unwrap().until_ms;
    let before = until_ms();
    let coordinator = Coordinator::start(&site).await;
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    double::eventually("the certificate is renewed", || until_ms() > before).await;
    let is_quiet =
        |facts: &HostFacts| facts.notes.iter().all(|it| it.code != Code::CertificateEnds);
    coordinator
        .until("nothing is said of it", |world| {
            world.host_facts.last().is_some_and(is_quiet).then_some(())
        })
        .await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_wants_fewer_pings_is_called_once_more_and_not_again() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    coordinator.world(|world| world.ping_after_ms = 12_000);
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    let hellos =
        coordinator.until("a look", |world| world.host_facts.first().map(|_| world.hellos.len()));
    assert_eq!(hellos.await, 2);
    coordinator.cut_until_hello().await;
    let stage = coordinator.order(OrderKind::Stage, 0, Some(&plan()));
    assert!(coordinator.answer(stage).await.accepted);
    assert_eq!(coordinator.world(|world| world.hellos.len()), 3);
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_locked_during_a_session_with_few_pings_notices_a_silent_leader() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    coordinator.world(|world| world.ping_after_ms = 12_000);
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    coordinator.until("a look", |world| world.host_facts.first().map(drop)).await;
    coordinator.order(OrderKind::Run, 5, Some(&plan()));
    assert_eq!(coordinator.ended(5).await, SequenceState::Up);
    let first = coordinator.until("a ping", |world| world.pings.first().copied()).await;
    coordinator.send(to_host::Message::Ping(v1::Ping { nonce: first }));
    // The connection continues answering its own pings; the session does not.
    coordinator.until("another session", |world| (world.hellos.len() > 2).then_some(())).await;
    let echoes = coordinator.world(|world| world.pings.iter().filter(|it| **it == first).count());
    assert_eq!(echoes, 1, "an echo is not echoed");
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_has_just_promised_comes_back_without_waiting_for_the_fleet() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    coordinator.world(|world| world.come_back_within_ms = u32::MAX);
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    coordinator.until("a look", |world| world.host_facts.first().map(drop)).await;
    coordinator.promise(5);
    coordinator.until("the promise", |world| world.promises.pop()).await;
    coordinator.cut_until_hello().await;
    agent.kill().await;
}

/// Opening a pipe that nobody writes to hangs as a dead volume does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_link_comes_back_while_its_key_cannot_be_read() {
    let (site, coordinator, agent) = connected().await;
    let key = site.files("agent").key;
    std::fs::remove_file(&key).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, &key, rustix::fs::Mode::RWXU).unwrap();
    coordinator.cut_until_hello().await;
    coordinator.order(OrderKind::Run, 5, Some(&plan()));
    assert_eq!(coordinator.ended(5).await, SequenceState::Up);
    // The blocked thread ends now. `kill` would wait a minute for it.
    std::fs::write(&key, "").unwrap();
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_whose_certificate_was_revoked_is_not_spoken_to() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    let serial = site.files("coordinator").serial().unwrap();
    for (revoked, speaks) in [(vec![], true), (vec![serial], false)] {
        let revoked = Arc::new(revoked.into_iter().collect());
        let channel =
            site.files("agent").channel_with_revoked(&coordinator.address(), revoked).unwrap();
        let answer = HostAgentLinkClient::new(channel).renew_certificate(v1::Empty {}).await;
        assert_eq!(answer.is_ok(), speaks, "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_and_promises_are_answered_again_but_run_once() {
    let (site, coordinator, agent) = connected().await;
    let run = coordinator.order(OrderKind::Run, 5, Some(&plan()));
    let first = coordinator.answer(run).await;
    coordinator.promise(6);
    let refused =
        coordinator.until("promise answer", |world| world.promises.first().cloned()).await;
    assert!(!refused.promised, "a lock is open");
    assert_eq!(refused.code, Code::LockOpen.as_str());
    coordinator.ended(5).await;
    let acts = site.host().acts();
    // The same order again, as after a lost answer, and an older one.
    let again = v1::Order {
        authority: Some(coordinator.world(|world| world.authority())),
        cluster: CLUSTER.to_owned(),
        number: run,
        token: 5,
        kind: OrderKind::Run.into(),
        rollout: "r1".to_owned(),
        document: Some(documents::to_document(&plan())),
    };
    coordinator.send(to_host::Message::Order(again.clone()));
    let answers = coordinator
        .until("the second answer", |world| {
            world.answers.get(&run).filter(|answers| answers.len() > 1).cloned()
        })
        .await;
    assert_eq!((answers[1].accepted, &answers[1].state), (true, &first.state));
    let close = coordinator.order(OrderKind::Close, 5, NOTHING);
    assert!(coordinator.answer(close).await.accepted);
    coordinator.send(to_host::Message::Order(again));
    let late = coordinator
        .until("the third answer", |world| {
            world.answers.get(&run).filter(|answers| answers.len() > 2).map(|a| a[2].clone())
        })
        .await;
    assert!(!late.accepted);
    assert_eq!(late.code, Code::TokenStale.as_str());
    coordinator.promise(6);
    let promised = coordinator.until("the promise", |world| world.promises.get(1).cloned()).await;
    assert!(promised.promised, "{promised:?}");
    let closed = coordinator.order(OrderKind::Run, 6, Some(&plan()));
    assert_eq!(coordinator.answer(closed).await.code, Code::TokenStale.as_str());
    assert_eq!(site.host().acts(), acts, "nothing ran twice");
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_an_older_or_foreign_authority_are_refused() {
    let (_site, coordinator, agent) = connected().await;
    let mut old = coordinator.world(|world| {
        world.term = 7;
        world.authority()
    });
    coordinator.promise(1);
    coordinator.until("promise", |world| world.promises.pop()).await;
    old.term = 6;
    let mut foreign = old.clone();
    foreign.group = "another".to_owned();
    foreign.term = 99;
    for authority in [Some(old), Some(foreign), None] {
        let order = v1::Order {
            authority: authority.clone(),
            cluster: CLUSTER.to_owned(),
            number: 50,
            token: 5,
            kind: OrderKind::Run.into(),
            rollout: "r1".to_owned(),
            document: Some(documents::to_document(&plan())),
        };
        coordinator.send(to_host::Message::Order(order));
        let answer = coordinator.until("answer", |world| world.answers.remove(&50)).await;
        assert_eq!(answer[0].code, Code::TokenStale.as_str(), "{authority:?}");
        coordinator.send(to_host::Message::Promise(v1::PromiseRequest {
            authority,
            cluster: CLUSTER.to_owned(),
            token: 9,
            held: String::new(),
        }));
        let answer = coordinator.until("promise", |world| world.promises.pop()).await;
        assert!(!answer.promised);
    }
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_is_not_followed_is_told_why() {
    let (_site, coordinator, agent) = connected().await;
    // Its promises and orders are of the group that it knows.
    coordinator.promise(1);
    coordinator.until("promise", |world| world.promises.pop()).await;
    let group =
        coordinator.world(|world| std::mem::replace(&mut world.group, "set up anew".into()));
    coordinator.cut();
    let refusal = coordinator.until("a refusal", |world| world.refusals.pop()).await;
    assert!(refusal.group == group && refusal.why.contains("set up anew"), "{refusal:?}");
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_that_cannot_be_read_are_refused_and_the_session_lives_on() {
    let (_site, coordinator, agent) = connected().await;
    for kind in [OrderKind::Unspecified, OrderKind::Run, OrderKind::PayDebt, OrderKind::CanaryStart]
    {
        let order = coordinator.order(kind, 5, NOTHING);
        let answer = coordinator.answer(order).await;
        assert_eq!(answer.code, Code::BadRequest.as_str(), "{kind:?}");
    }
    coordinator.send(to_host::Message::Ping(v1::Ping { nonce: 7 }));
    coordinator.until("the pong", |world| world.pings.pop().filter(|nonce| *nonce == 7)).await;
    agent.kill().await;
}

/// Asks for temporary settings and waits until they are confirmed.
async fn asked(coordinator: &Coordinator, version: u64, lock: Option<u64>) -> TemporaryFacts {
    let changes = vec![
        TemporarySetting::SuspendedRecovery,
        TemporarySetting::RestartInterval { original_s: 60 },
    ];
    let asked = TemporarySettings { version, lock: lock.map(Token), changes };
    let wire = v1::TemporarySettings {
        authority: Some(coordinator.world(|world| world.authority())),
        cluster: CLUSTER.to_owned(),
        document: Some(documents::to_document(&asked)),
    };
    coordinator.send(to_host::Message::Temporary(wire));
    confirmed(coordinator, version).await
}

async fn confirmed(coordinator: &Coordinator, version: u64) -> TemporaryFacts {
    coordinator
        .until(&format!("settings {version}"), |world| {
            let said = world.host_facts.last()?.temporary.clone();
            said.filter(|said| said.version == version && said.since_ms.is_some())
        })
        .await
}

/// The controller of this host is set, set again when it has forgotten, and restored; whatever comes late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_agent_sets_and_restores_its_own_controller() {
    let (site, coordinator, agent) = connected().await;
    site.controller("1", 30);
    let own = TemporarySetting::RestartInterval { original_s: 30 };
    let said = asked(&coordinator, 1, Some(5)).await;
    assert_eq!(
        said.changed,
        [TemporarySetting::SuspendedRecovery, own],
        "the value of this controller"
    );
    let made = [TemporarySetting::SuspendedRecovery, own].map(|effect| effect.to_string());
    assert_eq!(site.told(), made);
    site.controller("2", 30);
    double::eventually("it is told again", || site.told().len() == 4).await;
    agent.kill().await;
    let agent = RunningAgent::start(&site.path().join("agent.toml"));
    coordinator.until("a session", |world| world.connected().then_some(())).await;
    double::eventually("nobody knows whether it still has them", || site.told().len() == 6).await;
    let said = asked(&coordinator, 3, None).await;
    assert_eq!(said.changed, []);
    assert_eq!(site.told()[6..], ["resumeRecovery()", "setDatanodeRestartInterval(30)"]);
    // A copy that comes late changes nothing.
    coordinator.world(|world| world.host_facts.clear());
    let late = TemporarySettings { version: 2, lock: Some(Token(5)), changes: vec![own] };
    coordinator.send(to_host::Message::Temporary(v1::TemporarySettings {
        authority: Some(coordinator.world(|world| world.authority())),
        cluster: CLUSTER.to_owned(),
        document: Some(documents::to_document(&late)),
    }));
    coordinator.until("three looks", |world| (world.host_facts.len() > 3).then_some(())).await;
    confirmed(&coordinator, 3).await;
    assert_eq!(site.told().len(), 8);
    agent.kill().await;
}

/// Otherwise nobody would restore the controller's settings before somebody starts the host agent again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_beside_the_session_ends_the_host_agent() {
    let (site, _coordinator, agent) = connected().await;
    std::fs::write(site.path().join("world/controller"), "the double panics").unwrap();
    let error = agent.end().await.unwrap_err();
    assert_eq!(error.code(), Code::Internal, "{error}");
}

/// The coordinator's word alone is not enough where recovery is to be suspended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_stops_unless_the_planned_temporary_settings_were_requested() {
    let (site, coordinator, agent) = connected().await;
    let mut suspends = plan();
    suspends.policy.recovery = RecoveryPolicy::Suspend;
    coordinator.order(OrderKind::Run, 5, Some(&suspends));
    let ended = coordinator.ended(5).await;
    let SequenceState::Refused { code: Code::NoPermit, message, .. } = ended else {
        panic!("{ended:?}")
    };
    assert!(message.contains("recovery is to be suspended"), "{message}");
    assert!(site.host().all_run(OLD));
    asked(&coordinator, 1, Some(5)).await;
    coordinator.order(OrderKind::Retry, 5, NOTHING);
    coordinator.until("up", |world| (world.ended(5)? == SequenceState::Up).then_some(())).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_or_stale_permit_stops_no_further_node_and_the_host_comes_back() {
    for (go, code) in [(Go::No, Code::NoPermit), (Go::Stale, Code::NoPermit)] {
        let (site, coordinator, agent) = connected().await;
        coordinator.world(|world| {
            world.go = go;
            // A stale answer needs a newer term to be stale against.
            world.term = 3;
        });
        coordinator.promise(1);
        coordinator.until("promise", |world| world.promises.pop()).await;
        if go == Go::Stale {
            // Nobody answers in a way that counts: give up sooner than the 30 s of a permit.
            coordinator.order(OrderKind::Run, 5, Some(&plan()));
            coordinator.until("two requests", |world| (world.gos.len() > 1).then_some(())).await;
            let abort = coordinator.order(OrderKind::Abort, 5, NOTHING);
            assert!(coordinator.answer(abort).await.accepted);
            let ended = coordinator.ended(5).await;
            assert!(matches!(ended, SequenceState::Refused { code: Code::Aborted, .. }));
        } else {
            coordinator.order(OrderKind::Run, 5, Some(&plan()));
            let ended = coordinator.ended(5).await;
            let SequenceState::Refused { step: Step::Quiesce, code: found, .. } = ended else {
                panic!("{ended:?}")
            };
            assert_eq!(found, code);
        }
        assert!(site.host().all_run(OLD), "nothing was stopped");
        agent.kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_dies_half_way_leaves_the_host_up_and_learns_everything_later() {
    let (site, mut coordinator, agent) = connected().await;
    site.host().hang("execute.backup");
    coordinator.order(OrderKind::Run, 5, Some(&plan()));
    site.host().hangs("execute.backup").await;
    coordinator.stop().await;
    // All nodes are down now and the agent is alone. It is even killed, and comes back alone.
    agent.kill().await;
    let agent = RunningAgent::start(&site.path().join("agent.toml"));
    double::eventually("the host is up", || site.host().all_run(NEW)).await;
    coordinator.restart().await;
    assert_eq!(coordinator.ended(5).await, SequenceState::Up);
    coordinator.world(|world| assert!(in_order(world)));
    assert_eq!(site.host().violations(), None);
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_are_sent_again_from_where_the_coordinator_has_them() {
    let (_site, coordinator, agent) = connected().await;
    coordinator.order(OrderKind::Run, 5, Some(&plan()));
    coordinator.ended(5).await;
    let (all, half) = coordinator.world(|world| {
        let all: Vec<u64> = world.reports.keys().copied().collect();
        // It lost the second half, as a restored coordinator has.
        let half = all[all.len() / 2];
        world.reports.retain(|position, _| *position <= half);
        world.committed = half;
        world.arrivals.clear();
        (all, half)
    });
    coordinator.cut();
    coordinator.ended(5).await;
    coordinator.world(|world| {
        let known: Vec<u64> = world.reports.keys().copied().collect();
        assert_eq!(known, all);
        assert!(world.arrivals.iter().all(|position| *position > half), "{:?}", world.arrivals);
    });
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_found_by_what_others_say() {
    let site = AgentDir::new();
    let leader = Coordinator::start(&site).await;
    let follower = Coordinator::start(&site).await;
    follower.world(|world| {
        world.leads = false;
        world.leader_address = leader.address();
    });
    // A third one that nobody listens at.
    let dead = format!("127.0.0.1:{}", fakes::free_port());
    let agent = RunningAgent::start(&site.configure(&[dead, follower.address()]));
    leader.until("a session", |world| world.connected().then_some(())).await;
    follower.world(|world| assert!(!world.hellos.is_empty() && world.host_facts.is_empty()));
    let hello = leader.world(|world| world.hellos[0].clone());
    assert_eq!((hello.host.as_str(), hello.clusters), (double::HOST, vec![CLUSTER.to_owned()]));
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_run_periodically_and_on_request() {
    let (_site, coordinator, agent) = connected().await;
    coordinator.until("three looks", |world| (world.host_facts.len() >= 3).then_some(())).await;
    coordinator.send(to_host::Message::Observe(v1::Observe {
        cluster: CLUSTER.to_owned(),
        whole_cluster: true,
        chunks: true,
        package_version: NEW.to_owned(),
        asked_ms: 7,
        list_rollout: "r1".to_owned(),
        ..v1::Observe::default()
    }));
    let facts = coordinator.until("cluster facts", |world| world.cluster_facts.pop()).await;
    assert_eq!(facts.chunks.why_unknown(), Some("chunks true beside r1"));
    assert_eq!(facts.requested_at_ms, Some(7));
    // Cheap looks rest on the full one before them.
    coordinator
        .until("a look at the package, and another one", |world| {
            let full = world.host_facts.iter().position(|facts| facts.server_dir == NEW)?;
            world.host_facts.get(full + 2).map(|_| {
                assert!(world.host_facts[..3].iter().all(|facts| facts.requested_at_ms == Some(0)));
                assert_eq!(world.host_facts[full].requested_at_ms, Some(7));
                assert_eq!(world.host_facts[full + 2].requested_at_ms, Some(7));
            })
        })
        .await;
    let (first, last) = coordinator.world(|world| {
        assert!(world.host_facts.iter().all(|facts| facts.agent_status.open_lock.is_none()));
        (world.host_facts[0].probe_seq, world.host_facts[2].probe_seq)
    });
    assert!(last > first);
    agent.kill().await;
}

/// A coordinator keeps the look that began last, so it drops the slow one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_probe_overtaken_by_a_quick_one_is_reported_without_delay() {
    let (site, coordinator, agent) = connected().await;
    coordinator.world(|world| world.look_interval_ms = 3_600_000);
    coordinator.cut_until_hello().await;
    let slow = site.path().join("world/slow");
    std::fs::write(&slow, "").unwrap();
    let ask = |version: &str, asked_ms| {
        let (cluster, package_version) = (CLUSTER.to_owned(), version.to_owned());
        let wanted = v1::Observe { cluster, package_version, asked_ms, ..v1::Observe::default() };
        coordinator.send(to_host::Message::Observe(wanted));
    };
    ask(NEW, 7);
    double::eventually("the full look", || site.noted("looks").len() == 1).await;
    for _ in 0..2 {
        // The first that comes may have begun before.
        coordinator.world(|world| world.host_facts.clear());
        ask("", 8);
        coordinator.until("a quick look", |world| world.host_facts.pop()).await;
    }
    std::fs::remove_file(slow).unwrap();
    let is_answered = |world: &mut double::coordinator::CoordinatorState| {
        let full = world.host_facts.iter().find(|facts| facts.server_dir == NEW)?;
        let last = world.host_facts.iter().max_by_key(|facts| facts.probe_seq)?;
        (last.probe_seq > full.probe_seq && last.requested_at_ms == Some(7)).then_some(())
    };
    coordinator.until("the newest look to answer the question", is_answered).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_run_only_one_package_probe_at_a_time() {
    let (site, coordinator, agent) = connected().await;
    let slow = site.path().join("world/slow");
    std::fs::write(&slow, "").unwrap();
    // The look at the whole cluster shows that the message was read.
    let ask = async |version: &str, asked_ms: u64| {
        coordinator.send(to_host::Message::Observe(v1::Observe {
            cluster: CLUSTER.to_owned(),
            whole_cluster: true,
            package_version: version.to_owned(),
            asked_ms,
            ..v1::Observe::default()
        }));
        let answered = |facts: &ClusterFacts| facts.requested_at_ms == Some(asked_ms);
        coordinator
            .until("its answer", |w| w.cluster_facts.iter().any(answered).then_some(()))
            .await;
    };
    ask("1.0.0", 1).await;
    double::eventually("the first look", || site.noted("looks") == ["1.0.0 begins"]).await;
    ask("2.0.0", 2).await;
    coordinator.cut_until_hello().await;
    ask("3.0.0", 3).await;
    assert_eq!(site.noted("looks"), ["1.0.0 begins"]);
    std::fs::remove_file(slow).unwrap();
    let after = ["1.0.0 begins", "1.0.0 ends", "3.0.0 begins", "3.0.0 ends"];
    double::eventually("the newest wish alone", || site.noted("looks") == after).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canary_orders_are_reported_with_their_number_also_after_a_restart() {
    let (site, coordinator, agent) = connected().await;
    let start = coordinator.order(OrderKind::CanaryStart, 0, Some(&canary(1)));
    assert!(coordinator.answer(start).await.accepted);
    let check = coordinator.order(OrderKind::CanaryCheck, 0, Some(&canary(1)));
    let report = |number: u64| {
        move |world: &mut double::coordinator::CoordinatorState| {
            world.canary.iter().position(|r| r.order == number).map(|at| world.canary.remove(at))
        }
    };
    coordinator.until("the check", report(check)).await;
    let stop = coordinator.order(OrderKind::CanaryStop, 0, Some(&canary(1)));
    let stopped = coordinator.until("the stop", report(stop)).await;
    assert_eq!((stopped.rollout.as_str(), stopped.epoch), ("r1", 1));
    coordinator.world(|world| world.canary.clear());
    coordinator.cut();
    coordinator.until("the check again", report(check)).await;
    agent.kill().await;
    coordinator.world(|world| world.canary.clear());
    let agent = RunningAgent::start(&site.path().join("agent.toml"));
    coordinator.until("the check after a restart", report(check)).await;
    // Old answers are not kept for ever.
    for epoch in 2..8 {
        let number = coordinator.order(OrderKind::CanaryCheck, 0, Some(&canary(epoch)));
        coordinator.until("a later check", report(number)).await;
    }
    coordinator.world(|world| world.canary.clear());
    coordinator.cut();
    coordinator.until("answers again", |world| (world.canary.len() >= 4).then_some(())).await;
    coordinator.world(|world| {
        assert!(world.canary.iter().all(|r| r.order != check), "{:?}", world.canary);
    });
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canary_order_from_before_a_restart_removes_nothing() {
    let (site, coordinator, agent) = connected().await;
    let first = grayfin_types::plan::CanaryOrder { reset: true, ..canary(1) };
    coordinator.order(OrderKind::CanaryStart, 0, Some(&first));
    double::eventually("it starts", || site.noted("birds") == ["start 1"]).await;
    assert_eq!(site.noted("removals"), ["journals but r1", "rows"]);
    agent.kill().await;
    let agent = RunningAgent::start(&site.path().join("agent.toml"));
    double::eventually("it continues", || site.noted("birds") == ["start 1"; 2]).await;
    assert_eq!(site.noted("removals"), ["journals but r1", "rows"]);
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_ends_a_step_that_hangs_and_a_panic_is_a_failed_step() {
    let (site, coordinator, agent) = connected().await;
    site.host().hang("execute.stop");
    coordinator.order(OrderKind::Run, 5, Some(&plan()));
    site.host().hangs("execute.stop").await;
    let abort = coordinator.order(OrderKind::Abort, 5, NOTHING);
    assert!(coordinator.answer(abort).await.accepted);
    let ended = coordinator.ended(5).await;
    assert!(matches!(ended, SequenceState::Undone { code: Code::Aborted, .. }), "{ended:?}");
    assert!(site.host().all_run(OLD));
    std::fs::write(site.path().join("world/panic"), "").unwrap();
    let retry = coordinator.order(OrderKind::Retry, 5, NOTHING);
    assert!(coordinator.answer(retry).await.accepted);
    let ended = coordinator
        .until("the second end", |world| {
            world
                .ended(5)
                .filter(|e| !matches!(e, SequenceState::Undone { code: Code::Aborted, .. }))
        })
        .await;
    let (SequenceState::Undone { code, .. } | SequenceState::Refused { code, .. }) = ended else {
        panic!("{ended:?}")
    };
    assert_eq!(code, Code::Internal);
    assert_eq!(site.host().violations(), None);
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_host_agent_on_the_same_folders_ends_at_once() {
    let (site, _coordinator, agent) = connected().await;
    let state = std::fs::metadata(site.path().join("state")).unwrap();
    assert_eq!(state.permissions().mode() & 0o777, 0o700, "nor does another account look in");
    let second = RunningAgent::start(&site.path().join("agent.toml"));
    let error = second.end().await.unwrap_err();
    assert_eq!(error.code(), Code::AgentLocked, "{error}");
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_a_revoked_operator_signed_is_refused_until_another_signs() {
    use grayfin_proto::{
        tls::{certificates, recovery_act},
        wire::documents,
    };
    use grayfin_types::{Incarnation, lost_state::RecoveryAct};

    let (site, coordinator, agent) = connected().await;
    let issue = |name: &str| {
        let (ca, operator) =
            (site.path().join("pki"), certificates::Identity::Operator(name.to_owned()));
        certificates::issue(&ca, &operator, &ca.join(name)).unwrap();
        site.files(name)
    };
    let (ann, bob) = (issue("ann"), issue("bob"));
    let revoke = async |files: &grayfin_proto::tls::certificate_files::TlsFiles| {
        let serial = files.serial().unwrap();
        coordinator.world(|world| world.revoked.push(serial.clone()));
        coordinator.cut_until_hello().await;
        let list = site.path().join("state").join("revoked-certificates");
        double::eventually("it is stored", || {
            std::fs::read_to_string(&list).is_ok_and(|it| it.contains(&serial))
        })
        .await;
    };
    let raise = |files| {
        coordinator.world(|world| {
            let (from, to) = (Incarnation(world.incarnation), Incarnation(world.incarnation + 1));
            let (group, command, reason) =
                (world.group.clone(), "restore".to_owned(), "disk".to_owned());
            let (signed, _) = recovery_act::sign(
                files,
                &RecoveryAct { group, from, to, command, reason, at_ms: 1 },
            )
            .unwrap();
            (world.incarnation, world.recovery_act) = (to.0, Some(documents::to_document(&signed)));
        });
        coordinator.cut();
    };
    revoke(&ann).await;
    raise(&ann);
    let refusal = coordinator.until("a refusal", |world| world.refusals.last().cloned()).await;
    assert!(
        ["`ann`", "revoked", "force-recover"].iter().all(|it| refusal.why.contains(it)),
        "{refusal:?}"
    );

    raise(&bob);
    // An act that the host agent has followed stays good.
    revoke(&bob).await;
    coordinator.cut_until_hello().await;
    let stage = coordinator.order(OrderKind::Stage, 0, Some(&plan()));
    assert!(coordinator.answer(stage).await.accepted);
    agent.kill().await;
}
