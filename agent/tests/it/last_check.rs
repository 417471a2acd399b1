//! What lies between the checks and the signal (S4), and that no check takes "unknown" for "unchanged" (S9).

use std::{
    fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use grayfin_agent::{
    ledger::Ledger,
    process::is_alive,
    step_context::{PERMIT_FRESH_MAX, PermitDenied},
};
use grayfin_agent_core::{
    EntryBody,
    entries::{Event, LeaderEpoch, Order, OrderResponse, Task},
};
use grayfin_types::{
    Code, Generation, Incarnation, OrderNumber, Term, Token,
    plan::{HostPlan, Plan},
    step::Step,
};

use crate::common::{Host, specs};

/// `docs/rules.md` promises it.
#[tokio::test(flavor = "multi_thread")]
async fn one_entry_lies_between_the_last_check_and_the_signal() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    let processes: Vec<_> =
        specs().iter().map(|it| host.process(it.alias.as_str()).unwrap()).collect();
    let entries = Arc::new(Mutex::new(Vec::new()));
    let (noted, fake) = (Arc::clone(&entries), Arc::clone(&host.fake));
    host.double.on_append(move |event| {
        let running = processes.iter().filter(|it| is_alive(it).unwrap()).count();
        let goes_down = matches!(event, Event::GoingDown { .. });
        noted.lock().unwrap().push((fake.get(|inner| inner.guards), running, goes_down));
    });
    host.run(Step::Quiesce).await.unwrap();
    host.run(Step::Stop).await.unwrap();
    let entries = entries.lock().unwrap();
    let stops: Vec<_> = entries.iter().filter(|(.., goes_down)| *goes_down).collect();
    assert_eq!(stops.len(), 3);
    for (check, running, _) in stops {
        let between = entries.iter().filter(|(after, still, _)| (after, still) == (check, running));
        assert_eq!(between.count(), 1, "{entries:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permit_that_expires_during_the_ledger_write_allows_no_signal() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    let before = host.process("agent43");
    let double = Arc::downgrade(&host.double);
    host.double.on_append(move |event| {
        if matches!(event, Event::GoingDown { .. }) {
            let (_never, disk) = std::sync::mpsc::channel::<()>();
            disk.recv_timeout(PERMIT_FRESH_MAX + Duration::from_millis(50)).unwrap_err();
            let why = "another host has died meanwhile".to_owned();
            double.upgrade().unwrap().deny_permits(PermitDenied { reasons: Vec::new(), why });
        }
    });
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert!(error.code == Code::NoPermit && error.message.contains("died meanwhile"), "{error}");
    host.undo_from(Step::Quiesce).await;
    assert_eq!((host.count(), host.process("agent43")), (3, before));
    let said = format!("{:?}", host.double.transient_reports());
    assert!(!said.contains("told to end"), "undoing has waited in vain: {said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_were_unknown_for_a_moment_are_still_guarded() {
    let host = Host::up().await;
    host.fake.set(|inner| inner.leaderless = 2);
    host.run(Step::Stage).await.unwrap();
    host.fake.set(|inner| {
        inner.leaderless = 0;
        inner.live.pairs.push(("onlyInNew".to_owned(), "1".to_owned()));
    });
    assert_eq!(host.run(Step::Guard).await.unwrap_err().code, Code::SettingsSaved);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_nobody_remembers_do_not_count_as_unchanged() {
    let host = Host::up().await;
    host.run(Step::Stage).await.unwrap();
    fs::write(host.path("state/settings-trade.json"), "damaged").unwrap();
    let error = host.run(Step::Guard).await.unwrap_err();
    assert!(error.code == Code::FactUnknown && error.message.contains("retry"), "{error}");
    host.run(Step::Guard).await.unwrap();
}

/// A ledger whose lock is at step `quiesce`, with a mark.
fn at_quiesce(folder: &std::path::Path) -> impl Fn(Event) + use<> {
    let host = "host43".parse().unwrap();
    let ledger = Ledger::open(folder, &host)
        .unwrap()
        .with_high_water_marks([folder.to_owned()], Generation(1));
    let (cluster, token) = ("trade".parse().unwrap(), Token(5));
    let plan = Plan::minimal(
        "trade".parse().unwrap(),
        "2.00.8.12".parse().unwrap(),
        vec![HostPlan::minimal(host)],
    );
    let authority =
        LeaderEpoch { group: "g".to_owned(), incarnation: Incarnation(1), term: Term(1) };
    let (number, rollout, task) =
        (OrderNumber(1), "r1".parse().unwrap(), Task::Run { plan: Box::new(plan) });
    let order = Box::new(Order { authority, cluster, number, token, rollout, task });
    ledger
        .append(EntryBody::Ordered {
            order,
            answer: OrderResponse::accept(None),
            boot_id: String::new(),
        })
        .unwrap();
    let write = move |event| assert!(ledger.append(EntryBody::Sequence { token, event }).is_ok());
    for step in [Step::Stage, Step::Guard] {
        write(Event::Started { step, attempt: 1 });
        write(Event::Finished {
            brief: None,
            step,
            detail: String::new(),
            took_ms: 0,
            backup: None,
            units_down: Vec::new(),
            missing_objects: Vec::new(),
            failed_scripts: Vec::new(),
            script_warnings: Vec::new(),
            processes: None,
        });
    }
    write
}

#[test]
#[ignore = "a benchmark: `docs/develop/benchmarks.md` has its command"]
fn benchmark_from_the_last_check_to_the_signal_on_eight_nodes_and_a_busy_disk() {
    let dir = tempfile::tempdir().unwrap();
    let write = at_quiesce(dir.path());
    let nodes = || (0..8).map(|n| format!("node{n}").parse().unwrap()).collect();
    let keys = || (0..9).map(|n| format!("told-to-end/{n}"));
    let (mut one, mut each) = (Vec::new(), Vec::new());
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (file, cache) = (dir.path().join("flushed"), vec![7; 64 << 20]);
            while !over.load(Ordering::Relaxed) {
                fs::write(&file, &cache).and_then(|()| fs::File::open(&file)?.sync_all()).unwrap();
            }
        });
        for _ in 0..100 {
            let began = Instant::now();
            write(Event::GoingDown { nodes: nodes(), marks: keys().collect() });
            one.push(began.elapsed());
            let began = Instant::now();
            write(Event::GoingDown { nodes: nodes(), marks: Vec::new() });
            keys().for_each(|key| write(Event::Captured { key, value: true.into() }));
            each.push(began.elapsed());
        }
        over.store(true, Ordering::Relaxed);
    });
    for (what, mut times) in [("one entry", one), ("an entry for each process", each)] {
        times.sort();
        println!("{what}: median {:?}, longest of 100 {:?}", times[50], times[99]);
    }
}
