//! Who may say what, and what the services answer.

use std::sync::{Arc, atomic::Ordering};

use grayfin_coordinator::{
    context::CoordinatorContext,
    coordinators::service::GroupService,
    serve::{self, CoordinatorHandle},
};
use grayfin_coordinator_core::{
    Cmd,
    state::commands::{ControlAction, Register},
};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{
        self, ControlRequest, Empty, HostName, RolloutName, WatchRequest,
        admission_client::AdmissionClient, from_host::Message, operator_client::OperatorClient,
    },
    wire::{documents, facts_delta::SentFacts},
};
use grayfin_types::{
    Generation, RolloutId, Token,
    events::Event,
    host::HostFacts,
    plan::{PlanRequest, PlanResponse},
    rollout::{HostInfo, LockStatus, RolloutState, RolloutStatus},
};
use tokio::task::JoinSet;
use tonic::{Code, transport::Channel};

use crate::{
    common::{self, CLUSTER, DEADLINE, Pki},
    coordinator::{
        client, code_of, configuration, end_of, fakes, free_port, operator, plan_request, play,
        read, start, wish,
    },
    world::{Agent, NEW, World, agent_with, host},
};

struct Setup {
    pki: Pki,
    port: u16,
    dir: tempfile::TempDir,
    world: Arc<World>,
}

impl Setup {
    fn new() -> Self {
        Self {
            pki: Pki::new(),
            port: free_port(),
            dir: tempfile::tempdir().unwrap(),
            world: Arc::new(World::new(&["db1", "db2", "db3"])),
        }
    }

    async fn up(&self) -> CoordinatorHandle {
        start(&self.pki, self.dir.path(), self.port).await
    }

    fn fake(&self, name: &str) -> Arc<Agent> {
        self.fake_with(name, &Identity::HostAgent { host: host(name), generation: Generation(1) })
    }

    fn fake_with(&self, name: &str, identity: &Identity) -> Arc<Agent> {
        let address = format!("127.0.0.1:{}", self.port);
        agent_with(&self.world, &host(name), self.pki.files(identity), &address)
    }
}

#[test]
fn only_the_right_certificate_may_speak_as_a_host_agent() {
    let setup = Setup::new();
    common::process(async {
        let _running = setup.up().await;
        let hello = setup.fake("db1").hello();
        // A host agent of another host, an operator, a coordinator.
        let db2 = Identity::HostAgent { host: host("db2"), generation: Generation(1) };
        let operator = Identity::Operator("ann".to_owned());
        for (identity, expected) in [
            (db2, "the certificate is of `db2`"),
            (operator, "may not speak as a host agent"),
            (Identity::Coordinator(1), "may not speak as a host agent"),
        ] {
            let refused =
                setup.fake_with("db1", &identity).connect(hello.clone()).await.unwrap_err();
            assert_eq!(refused.code(), Code::PermissionDenied, "{identity}: {refused}");
            assert!(refused.message().contains(expected), "{identity}: {refused}");
        }
        let (_out, _stream, welcome) = setup.fake("db1").connect(hello).await.unwrap();
        assert!(welcome.leads && !welcome.authority.unwrap().group.is_empty());
    });
}

#[test]
fn an_older_generation_is_refused_and_a_foreign_ledger_may_only_look() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let second = Identity::HostAgent { host: host("db1"), generation: Generation(2) };
        let newer = setup.fake_with("db1", &second);
        drop(newer.connect(newer.hello()).await.unwrap());
        let older = setup.fake("db1");
        let refused = older.connect(older.hello()).await.unwrap_err();
        assert_eq!((refused.code(), &*code_of(&refused)), (Code::PermissionDenied, "GF0103"));

        // Everybody would have to refuse all tokens up to it.
        let said = v1::PromisedFor { host: "db2".to_owned(), token: u64::MAX };
        let made_up = v1::Hello { promised_for: vec![said], ..newer.hello() };
        let refused = newer.connect(made_up).await.unwrap_err();
        assert_eq!((refused.code(), &*code_of(&refused)), (Code::PermissionDenied, "GF0710"));

        let stale_ledger = setup.fake("db2");
        drop(stale_ledger.connect(stale_ledger.hello()).await.unwrap());
        let other = v1::Hello { ledger_id: "another".to_owned(), ..stale_ledger.hello() };
        let (_out, _stream, welcome) = stale_ledger.connect(other).await.unwrap();
        assert!(welcome.leads);
        let state = running.context().store.state();
        assert!(state.hosts[&host("db2")].stale_ledger.is_some());
    });
}

#[test]
fn a_host_agent_that_speaks_for_another_host_loses_its_session() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let fake = setup.fake("db1");
        let (out, mut stream, _) = fake.connect(fake.hello()).await.unwrap();
        let foreign = documents::to_document(&setup.world.host_facts(&host("db2")));
        let message = v1::FromHost { message: Some(Message::HostFacts(foreign)) };
        out.send(message).await.unwrap();
        let end = end_of(&mut stream).await;
        assert_eq!(end.code(), Code::PermissionDenied, "{end}");
        let ctx = running.context();
        common::until("the view forgets it", || {
            (!ctx.view.read(|view| view.is_connected(&host("db1")))).then_some(())
        })
        .await;
    });
}

#[test]
fn an_unchanged_probe_result_is_sent_abridged_and_kept_in_full() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let fake = setup.fake("db1");
        let (out, mut stream, _) = fake.connect(fake.hello()).await.unwrap();
        let first = HostFacts { probe_seq: 1, ..setup.world.host_facts(&host("db1")) };
        let mut written = HostFacts { probe_seq: 3, requested_at_ms: Some(7), ..first.clone() };
        written.volumes[0].free_bytes -= 1;
        let other =
            |probe_seq| HostFacts { probe_seq, boot_id: "another".to_owned(), ..written.clone() };
        let mut told = SentFacts::default();
        // The look that began second ends third.
        for (facts, is_short, kept) in [
            (first.clone(), false, first.clone()),
            (written.clone(), true, written.clone()),
            (other(2), false, written.clone()),
            (other(4), false, other(4)),
            (other(5), true, other(5)),
        ] {
            let message = told.encode(facts);
            assert_eq!(matches!(message, Message::HostFactsDelta(_)), is_short, "{message:?}");
            for message in [
                message,
                Message::Ping(v1::Ping { nonce: kept.probe_seq * 2 + u64::from(is_short) }),
            ] {
                out.send(v1::FromHost { message: Some(message) }).await.unwrap();
            }
            let is_echo =
                |it: v1::ToHost| matches!(it.message, Some(v1::to_host::Message::Ping(_)));
            while !is_echo(stream.message().await.unwrap().unwrap()) {}
            let view = &running.context().view;
            assert_eq!(
                view.read(|view| view.facts(&kept.host, &kept.cluster).unwrap().value.clone()),
                kept
            );
        }
        told.encode(other(6));
        out.send(v1::FromHost { message: Some(told.encode(other(7))) }).await.unwrap();
        let end = end_of(&mut stream).await;
        assert_eq!(
            end.code(),
            Code::Unavailable,
            "nothing rests on a look that did not come: {end}"
        );
    });
}

#[test]
fn a_second_session_of_a_host_ends_the_first() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let fake = setup.fake("db1");
        let (_out, mut first, _) = fake.connect(fake.hello()).await.unwrap();
        let (out, mut second, _) = fake.connect(fake.hello()).await.unwrap();
        let end = end_of(&mut first).await;
        assert_eq!(end.code(), Code::Aborted, "{end}");
        // The second one lives: a ping comes back, once.
        let ping = v1::FromHost { message: Some(Message::Ping(v1::Ping { nonce: 7 })) };
        out.send(ping).await.unwrap();
        let echo = tokio::time::timeout(DEADLINE, async {
            loop {
                if let Some(v1::to_host::Message::Ping(ping)) =
                    second.message().await.unwrap().unwrap().message
                {
                    break ping.nonce;
                }
            }
        });
        assert_eq!(echo.await.unwrap(), 7);
        assert!(running.context().view.read(|view| view.is_connected(&host("db1"))));
    });
}

#[test]
fn viewers_look_and_operators_change() {
    let setup = Setup::new();
    common::process(async {
        let _running = setup.up().await;
        let viewer = Identity::Viewer("wall".to_owned());
        let mut viewer = client(&setup.pki, &viewer, setup.port);
        let lines: Vec<HostInfo> = read(viewer.hosts(Empty {}).await.unwrap().get_ref());
        assert!(lines.is_empty());
        let locks: Vec<LockStatus> = read(viewer.holds(Empty {}).await.unwrap().get_ref());
        assert!(locks.is_empty());
        let refused = viewer.start(wish("w")).await.unwrap_err();
        assert_eq!((refused.code(), &*code_of(&refused)), (Code::PermissionDenied, "GF0708"));
        let refused = viewer.control(ControlRequest::default()).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0708");

        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let refused = client(&setup.pki, &agent, setup.port).hosts(Empty {}).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0708");

        let group = v1::group_client::GroupClient::new(
            setup
                .pki
                .files(&Identity::Operator("ann".to_owned()))
                .channel(&format!("127.0.0.1:{}", setup.port))
                .unwrap(),
        );
        let refused = group.clone().vote(v1::Sealed::default()).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);

        let answer = operator(&setup.pki, setup.port).coordinators(Empty {}).await.unwrap();
        let answer = answer.into_inner();
        assert_eq!((answer.answering, answer.leader), (1, 1));
        assert_eq!(answer.coordinators.len(), 1);
    });
}

/// No host agent is connected to it, whether it runs or not.
#[test]
fn a_coordinator_that_does_not_lead_says_nothing_of_a_host_that_is_to_be_removed() {
    let setup = Setup::new();
    common::process(async {
        let config = configuration(&setup.pki, setup.dir.path(), setup.port);
        let store = setup.pki.open_store(setup.dir.path()).await;
        let (group, tls) = (GroupService::new(&store, &config.tls), config.tls.server().unwrap());
        let listener = tokio::net::TcpListener::bind(config.listen).await.unwrap();
        // Nobody drives it.
        let ctx = CoordinatorContext::new(config, Arc::new(store));
        ctx.store.propose(common::register("db1")).await.unwrap();
        let pages = grayfin_coordinator::web::WebService::new(&ctx, None);
        tokio::spawn(serve::serve_grpc(ctx, group, pages, tls, listener));
        let files = setup.pki.files(&Identity::Operator("ann".to_owned()));
        let channel = files.channel(&format!("127.0.0.1:{}", setup.port)).unwrap();
        let name = HostName { name: "db1".to_owned(), ..HostName::default() };
        let sent_on = AdmissionClient::new(channel).remove_host(name).await.unwrap_err();
        assert_eq!(code_of(&sent_on), "GF0701");
    });
}

/// The coordinator that had answered is gone, and the operator asks the next one.
#[test]
fn a_host_that_was_declared_dead_is_not_awaited_by_a_new_leader() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let store = &running.context().store;
        store.propose(common::register("db1")).await.unwrap();
        let dead = ControlAction::AttestPoweredOff {
            host: host("db1"),
            token: Token(0),
            nodes: std::collections::BTreeMap::new(),
        };
        let first = common::control("wish", &common::rollout_id("none"), dead);
        store.propose(first).await.unwrap();
        let again = ControlRequest {
            request_id: "wish".to_owned(),
            action: v1::ControlAction::AttestPoweredOff.into(),
            reason: "because".to_owned(),
            host: "db1".to_owned(),
            ..ControlRequest::default()
        };
        let answer = operator(&setup.pki, setup.port).control(again).await.unwrap().into_inner();
        assert!(answer.accepted, "{answer:?}");
    });
}

/// Two versions would take turns at the hosts.
#[test]
fn a_cluster_is_looked_at_closely_for_one_question_at_a_time() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let fakes = fakes(&setup.world, &setup.pki, setup.port);
        let _playing = play(&fakes);
        let registered =
            || (running.context().store.state().hosts.len() == fakes.len()).then_some(());
        common::until("the host agents", registered).await;
        let slow = |slow| fakes.iter().for_each(|fake| fake.slow.store(slow, Ordering::SeqCst));
        let asked = |version: &str| fakes[0].asked.lock().unwrap().contains(version);
        let plan = |mut client: OperatorClient<Channel>, version: &str| {
            let request =
                documents::to_document(&PlanRequest::new(CLUSTER.parse().unwrap(), version));
            tokio::spawn(async move { client.plan(request).await })
        };

        slow(true);
        let wall = client(&setup.pki, &Identity::Viewer("wall".to_owned()), setup.port);
        let first = plan(wall, "2.00.8.99");
        common::until("the first look", || asked("2.00.8.99").then_some(())).await;
        let mut ann = operator(&setup.pki, setup.port);
        let second = plan(ann.clone(), NEW);
        // This comes behind it on the same connection, and has all hosts looked at quickly.
        ann.hosts(Empty {}).await.unwrap();
        assert!(!asked(NEW));
        slow(false);
        first.await.unwrap().unwrap();
        second.await.unwrap().unwrap();
    });
}

/// They count until they are answered, not only while they are read.
#[test]
fn concurrent_calls_are_limited_per_user_and_others_are_served() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let fakes = fakes(&setup.world, &setup.pki, setup.port);
        fakes.iter().for_each(|fake| fake.slow.store(true, Ordering::SeqCst));
        let _playing = play(&fakes);
        let registered =
            || (running.context().store.state().hosts.len() == fakes.len()).then_some(());
        common::until("the host agents", registered).await;
        // A connection takes 64 of them, and each one waits for a look that does not end.
        let mut waiting = JoinSet::new();
        for connection in 0..6 {
            let ann = operator(&setup.pki, setup.port);
            for call in 0..64 {
                let (mut ann, id) = (ann.clone(), format!("{connection}-{call}"));
                waiting.spawn(async move { ann.start(wish(&id)).await });
            }
        }
        let mut refused = String::new();
        while !refused.contains("256 calls under way") {
            let ended = waiting.join_next().await.expect("a call too many").unwrap();
            refused = ended.map_or_else(|status| status.message().to_owned(), |_| String::new());
        }
        let wall = Identity::Viewer("wall".to_owned());
        client(&setup.pki, &wall, setup.port).holds(Empty {}).await.unwrap();
    });
}

#[test]
fn requests_that_make_no_sense_are_refused_with_codes() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let mut client = operator(&setup.pki, setup.port);
        // Nothing is known of the cluster: a plan is no error, but nothing is ready.
        let request = documents::to_document(&plan_request());
        let answer: PlanResponse = read(client.plan(request).await.unwrap().get_ref());
        assert!(!answer.ready && answer.plan.is_none());
        let answer = client.start(wish("w")).await.unwrap().into_inner();
        assert_eq!(answer.rollout, "");
        let refused = client.start(wish("")).await.unwrap_err();
        assert_eq!((refused.code(), &*code_of(&refused)), (Code::InvalidArgument, "GF0703"));
        let none = RolloutName { id: "none".to_owned(), cluster: String::new() };
        let refused = client.status(none).await.unwrap_err();
        assert_eq!((refused.code(), &*code_of(&refused)), (Code::NotFound, "GF0704"));
        let missing = WatchRequest { rollout: "none".to_owned(), from: 1 };
        let refused = client.watch(missing).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0704");

        let store = &running.context().store;
        for name in ["db1", "db2", "db3"] {
            store.propose(common::register(name)).await.unwrap();
        }
        store.propose(common::start("one")).await.unwrap();
        let control = |id: &str, action: v1::ControlAction| ControlRequest {
            request_id: id.to_owned(),
            rollout: "r-o".to_owned(),
            action: i32::from(action),
            reason: "because".to_owned(),
            ..ControlRequest::default()
        };
        let refused =
            client.control(control("1", v1::ControlAction::Unspecified)).await.unwrap_err();
        assert_eq!(code_of(&refused), "GF0703");
        // A rollout may be named by its beginning; the same request is answered alike.
        for _ in 0..2 {
            let done = client.control(control("2", v1::ControlAction::Abort)).await.unwrap();
            assert!(done.get_ref().accepted, "{done:?}");
        }
        let id = RolloutName { id: "r-one".to_owned(), cluster: String::new() };
        common::until_told("it to be aborted", async || {
            let status: RolloutStatus = read(client.status(id.clone()).await.unwrap().get_ref());
            (status.state == RolloutState::Aborted).then_some(())
        })
        .await;
        let after =
            client.control(control("3", v1::ControlAction::Pause)).await.unwrap().into_inner();
        assert!(!after.accepted && !after.code.is_empty(), "{after:?}");
        let rollout = RolloutId::new("r-one").unwrap();
        let command = common::control("4", &rollout, ControlAction::Resume);
        store.propose(command).await.unwrap();
    });
}

#[test]
fn operator_actions_are_recorded_with_the_certificates_serial_number() {
    let setup = Setup::new();
    common::process(async {
        let running = setup.up().await;
        let store = &running.context().store;
        for name in ["db1", "db2", "db3"] {
            store.propose(common::register(name)).await.unwrap();
        }
        store.propose(common::start("one")).await.unwrap();
        let mut ann = operator(&setup.pki, setup.port);
        let abort = ControlRequest {
            request_id: "abort".to_owned(),
            rollout: "r-one".to_owned(),
            action: v1::ControlAction::Abort.into(),
            reason: "because".to_owned(),
            ..ControlRequest::default()
        };
        assert!(ann.control(abort).await.unwrap().get_ref().accepted);
        let serial = setup.pki.files(&Identity::Operator("ann".to_owned())).serial().unwrap();
        let request = WatchRequest { rollout: "r-one".to_owned(), from: 1 };
        let mut events = ann.watch(request).await.unwrap().into_inner();
        let mut signed = Vec::new();
        while let Some(event) = events.message().await.unwrap() {
            let Event { by, cert_serial, .. } = read(&event);
            signed.push((by, cert_serial));
        }
        assert!(signed.contains(&("ann".to_owned(), serial)), "{signed:?}");
    });
}

#[test]
fn everything_is_checked_before_a_port_is_bound() {
    let setup = Setup::new();
    common::process(async {
        let mut config = configuration(&setup.pki, setup.dir.path(), setup.port);
        config.tls = setup.pki.files(&Identity::Coordinator(2));
        let error = CoordinatorHandle::start(config).await.unwrap_err().to_string();
        assert!(error.contains("GF0103"), "{error}");

        let config = configuration(&setup.pki, setup.dir.path(), setup.port);
        let running = CoordinatorHandle::start(config.clone()).await.unwrap();
        let other =
            grayfin_coordinator::config::Config { listen: ([127, 0, 0, 1], 0).into(), ..config };
        let error = CoordinatorHandle::start(other).await.unwrap_err();
        let text = format!("{error:?}");
        assert!(text.contains("Busy"), "{text}");
        running.stop().await.unwrap();
        // Stopped, it can be started again in the same place.
        let again = setup.up().await;
        again.context().store.propose(Cmd::Register(register())).await.unwrap();
        again.stop().await.unwrap();
    });
}

#[test]
fn a_package_folder_that_did_not_come_back_with_the_configuration_is_made() {
    let setup = Setup::new();
    let packages = setup.dir.path().join("packages");
    common::process(async {
        let mut config = configuration(&setup.pki, setup.dir.path(), setup.port);
        config.package_dir = Some(packages.clone());
        let running = CoordinatorHandle::start(config).await.unwrap();
        assert!(packages.is_dir());
        running.stop().await.unwrap();
    });
}

fn register() -> Register {
    let Cmd::Register(register) = common::register("db1") else { panic!("an enrolment") };
    register
}

#[test]
fn a_store_that_fails_ends_the_coordinator() {
    let setup = Setup::new();
    common::process(async {
        let mut running = setup.up().await;
        let file = setup.dir.path().join(grayfin_coordinator::raft::FILE_NAME);
        let raw = rusqlite::Connection::open(file).unwrap();
        raw.busy_timeout(DEADLINE).unwrap();
        raw.execute("DROP TABLE log", []).unwrap();
        let refused = running.context().store.propose(common::register("db1")).await.unwrap_err();
        assert!(
            matches!(refused, grayfin_coordinator::raft::StoreRefusal::Stopped(_)),
            "{refused}"
        );
        let end = tokio::time::timeout(DEADLINE, running.wait_for_failure()).await.unwrap();
        assert!(matches!(end, serve::Error::Fatal(_)), "{end}");
    });
}
