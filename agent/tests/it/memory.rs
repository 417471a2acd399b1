//! Before the first stop, the host agent judges its own list of what is only in memory (S13).

use std::time::Duration;

use grayfin_agent::{
    step_context::{Canceller, Key, StepError},
    steps::Executor,
};
use grayfin_types::{
    Code,
    host::{MemoryObject, Unpersisted},
    memory::ObjectList,
    plan::Override,
    step::{Direction, Step},
};

use crate::common::{Host, within_some_limit};

fn table(name: &str) -> MemoryObject {
    let (node, kind) = ("node43".parse().unwrap(), "stream_table".into());
    MemoryObject {
        node,
        kind,
        name: name.into(),
        survives_restart: false,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    }
}

fn job(name: &str) -> MemoryObject {
    MemoryObject { kind: "batch_job".into(), user: Some("etl".into()), ..table(name) }
}

/// Passes `guard`. Then each query gets the next of these lists; the last one stays.
async fn guarded(lists: &[&[MemoryObject]]) -> Host {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| {
        inner.memory = lists[0].to_vec();
        inner.next_memory = lists[1..].iter().map(|list| list.to_vec()).collect();
    });
    host
}

async fn quiesce(host: &Host) -> Result<String, StepError> {
    Ok(host.steps.execute(Step::Quiesce, &host.context(Step::Quiesce)).await?.to_string())
}

/// Runs the remaining steps.
async fn restart(host: &Host) -> Result<(), StepError> {
    start_empty(host).await;
    host.run(Step::Join).await.map(drop)
}

/// Runs the steps from the stop to the start, which empty the memory.
async fn start_empty(host: &Host) {
    host.fake.set(|inner| inner.memory.clear());
    for step in [Step::Stop, Step::Backup, Step::Upgrade] {
        host.run(step).await.unwrap();
    }
    host.double.set_first_start(true);
    host.run(Step::Start).await.unwrap();
}

#[tokio::test]
async fn a_new_table_leaves_every_node_running_and_a_retry_accepts_nothing() {
    let host = guarded(&[&[table("accepted"), table("orders")]]).await;
    for _ in 0..2 {
        let StepError { code, message, .. } = quiesce(&host).await.unwrap_err();
        assert_eq!((code, host.count()), (Code::MemoryLoss, 3), "{message}");
        assert!(message.contains("node43/stream_table/orders"), "{message}");
        assert!(message.ends_with("--way finish`"), "{message}");
        host.undo_from(Step::Quiesce).await;
    }
    host.fake.set(|inner| inner.memory = vec![table("accepted")]);
    quiesce(&host).await.unwrap();
    restart(&host).await.unwrap();
}

#[tokio::test]
async fn rows_that_arrive_just_before_the_stop_need_consent() {
    let ticks = |contents| MemoryObject {
        survives_restart: true,
        unpersisted: Some(contents),
        ..table("ticks")
    };
    let host = guarded(&[&[ticks(Unpersisted::Nothing)], &[ticks(Unpersisted::Rows(7))]]).await;
    let StepError { code, message, .. } = quiesce(&host).await.unwrap_err();
    assert_eq!((code, host.count()), (Code::RowsInMemory, 3), "{message}");
    assert!(message.contains("7 rows") && message.contains("node43/stream_table/ticks"));
}

/// The flush and the permit may take minutes.
#[tokio::test]
async fn a_table_that_appears_after_the_first_list_is_seen_before_the_stop() {
    let host = guarded(&[&[], &[table("orders")]]).await;
    let error = quiesce(&host).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 3), "{error}");
}

#[tokio::test]
async fn a_second_stop_in_the_same_lock_is_judged_anew() {
    let host = guarded(&[&[]]).await;
    quiesce(&host).await.unwrap();
    host.undo_from(Step::Quiesce).await;
    host.fake.set(|inner| inner.memory = vec![table("orders")]);
    let error = quiesce(&host).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 3), "{error}");
}

#[tokio::test]
async fn the_next_job_of_an_import_is_awaited_too() {
    let host = guarded(&[&[job("first")], &[job("second")], &[]]).await;
    let summary = quiesce(&host).await.unwrap();
    assert!(summary.contains("/first (etl), node43/batch_job/second (etl)"), "{summary}");
    assert!(!summary.contains("which ends them"), "{summary}");
    restart(&host).await.expect("no job is expected back");
}

#[tokio::test]
async fn a_job_that_only_the_last_check_finds_holds_the_stop() {
    let mut host = guarded(&[&[], &[job("late")]]).await;
    host.policy.job_wait_ms = 1_000;
    let StepError { code, message, .. } = quiesce(&host).await.unwrap_err();
    assert_eq!((code, host.count()), (Code::MemoryLoss, 3), "{message}");

    host.undo_from(Step::Quiesce).await;
    host.policy.job_wait_ms = 60_000;
    host.fake.set(|inner| inner.next_memory = [vec![job("late")], Vec::new()].into());
    host.fake.set(|inner| inner.memory.clear());
    let summary = quiesce(&host).await.unwrap();
    assert!(summary.contains("for these batch jobs: node43/batch_job/late"), "{summary}");
}

/// Each list has another young job.
async fn with_overlapping_jobs() -> Host {
    let young = |number| [MemoryObject { age_ms: Some(1), ..job(&format!("bars{number}")) }];
    let lists = Vec::from_iter((0..60).map(young));
    let mut host = guarded(&Vec::from_iter(lists.iter().map(|it| it.as_slice()))).await;
    host.policy.job_wait_ms = 500;
    host
}

#[tokio::test]
async fn jobs_that_always_overlap_halt_the_stop_and_name_the_way_out() {
    let host = with_overlapping_jobs().await;
    let StepError { code, message, .. } = quiesce(&host).await.unwrap_err();
    assert_eq!((code, host.count()), (Code::JobsOverlap, 3), "{message}");
    assert!(message.ends_with("--way finish`"), "{message}");
}

#[tokio::test]
async fn the_consent_ends_short_jobs_and_no_old_one() {
    let mut host = with_overlapping_jobs().await;
    host.accepted_losses.push("short-jobs".to_owned());
    let summary = quiesce(&host).await.unwrap();
    let (waited, ended) = summary.split_once("which ends them").expect(&summary);
    assert!(waited.contains("/bars0") && ended.contains("/bars2"), "{summary}");

    let mut host = guarded(&[&[], &[MemoryObject { age_ms: Some(900), ..job("old") }]]).await;
    host.accepted_losses.push("short-jobs".to_owned());
    host.policy.job_wait_ms = 500;
    assert_eq!(quiesce(&host).await.unwrap_err().code, Code::MemoryLoss);
}

#[tokio::test]
async fn a_job_that_reaches_the_controller_after_the_first_stop_keeps_it_running() {
    let controller = "ctl43".parse().unwrap();
    let mut host = guarded(&[&[], &[], &[MemoryObject { node: controller, ..job("late") }]]).await;
    host.policy.job_wait_ms = 500;
    quiesce(&host).await.unwrap();
    let error = host.run(Step::Stop).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 1), "{error}");
}

#[tokio::test]
async fn a_table_that_reaches_the_controller_after_the_first_stop_keeps_it_running() {
    let late = MemoryObject { node: "ctl43".parse().unwrap(), ..table("late") };
    let host = guarded(&[&[], &[], &[late]]).await;
    quiesce(&host).await.unwrap();
    let error = host.run(Step::Stop).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 1), "{error}");
}

/// The host agent may have ended in `quiesce`, which then counts as done on a controller's host.
#[tokio::test]
async fn a_stop_without_a_recorded_list_still_waits_for_jobs() {
    let mut host = guarded(&[&[job("import")]]).await;
    host.policy.job_wait_ms = 500;
    let error = host.steps.execute(Step::Stop, &host.context(Step::Stop)).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 3), "{error}");
}

#[tokio::test]
async fn both_stops_share_the_five_waits_and_a_retry_gets_new_ones() {
    let young = |node: &str, number| {
        let node = node.parse().unwrap();
        vec![MemoryObject { node, age_ms: Some(1), ..job(&format!("bars{number}")) }]
    };
    // Each list takes a second, or longer on a busy machine, and the five waits are five seconds.
    let lists = |node: &str, count| (0..count).map(|it| young(node, it)).chain([vec![]]).collect();
    let mut host = guarded(&[&[]]).await;
    host.policy.job_wait_ms = 1_000;
    let ctx = host.context(Step::Quiesce);
    let execute = async |step| {
        let limit = Duration::from_secs(60);
        let ctx = ctx.for_step(step, Direction::Forward, limit, Canceller::default());
        host.steps.execute(step, &ctx).await.map(drop).map_err(|error| error.code)
    };

    host.fake.set(|inner| inner.next_memory = lists("node43", 60));
    assert_eq!(execute(Step::Quiesce).await, Err(Code::JobsOverlap));
    host.undo_from(Step::Quiesce).await;

    host.fake
        .set(|inner| (inner.memory, inner.next_memory) = (young("node43", 9), lists("node43", 1)));
    assert_eq!(execute(Step::Quiesce).await, Ok(()));
    host.fake
        .set(|inner| (inner.memory, inner.next_memory) = (young("ctl43", 9), lists("ctl43", 3)));
    assert_eq!(execute(Step::Stop).await, Err(Code::JobsOverlap));
}

#[tokio::test]
async fn an_old_job_that_the_operator_expects_back_is_compared() {
    let mut host = guarded(&[&[job("collect20270103")]]).await;
    host.adjust_plan = |plan| plan.expected_jobs = vec![job("collect20270103").loss_name()];
    quiesce(&host).await.unwrap();
    start_empty(&host).await;
    assert!(join(&host).await.unwrap_err().message.contains("/collect20270103"));
}

#[tokio::test]
async fn a_job_that_outlasts_the_wait_leaves_every_node_running() {
    let host = guarded(&[&[job("import")]]).await;
    let error = within_some_limit("the job to be named", async |limit: Duration| {
        let ctx = host.context(Step::Quiesce);
        let ctx = ctx.for_step(Step::Quiesce, Direction::Forward, limit, Canceller::default());
        let error = host.steps.execute(Step::Quiesce, &ctx).await.unwrap_err();
        (error.code == Code::MemoryLoss).then_some(error)
    });
    let message = error.await.message;
    assert!(message.contains("node43/batch_job/import (etl)"), "{message}");
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn the_override_holds_and_what_it_gives_up_is_named() {
    let mut host = guarded(&[&[job("import"), table("orders")]]).await;
    let (gate, reason, by) = ("memory-loss".into(), "checked".into(), "ann".into());
    host.overrides.push(Override { gate, reason, by });
    // The job never ends.
    host.policy.job_wait_ms = 1_000;
    let summary = quiesce(&host).await.unwrap();
    assert!(summary.contains("/import") && summary.contains("/orders"), "{summary}");
    restart(&host).await.unwrap();
}

/// Runs `join` with a limit in which a missing object is noticed soon.
async fn join(host: &Host) -> Result<String, StepError> {
    within_some_limit("the comparison", async |limit: Duration| {
        let ctx = host.context(Step::Join).for_step(
            Step::Join,
            Direction::Forward,
            limit,
            Canceller::default(),
        );
        match host.steps.execute(Step::Join, &ctx).await {
            Ok(summary) => Some(Ok(summary.to_string())),
            Err(error) => {
                matches!(error.code, Code::MemoryLoss | Code::NotRestored).then_some(Err(error))
            }
        }
    })
    .await
}

fn reported_missing(host: &Host, step: Step) -> Vec<String> {
    let key: Key<Vec<String>> = Key::new(grayfin_agent_core::entries::MISSING_OBJECTS);
    host.context(step).read_journal(step, &key).unwrap().pop().unwrap_or_default()
}

#[tokio::test]
async fn objects_that_are_expected_back_permit_the_stop_and_are_compared() {
    let mut host = guarded(&[&[table("bids"), table("asks"), table("later")]]).await;
    host.adjust_plan = |plan| {
        plan.hosts[0].memory = ["bids", "asks", "dropped"].map(table).into();
        let names = plan.hosts[0].memory.iter().map(MemoryObject::loss_name).collect();
        plan.expected_back = Some(ObjectList { digest: "0badcafe".into(), names });
    };
    let message = quiesce(&host).await.unwrap_err().message;
    assert!(message.contains("/later") && !message.contains("/bids"), "{message}");
    host.undo_from(Step::Quiesce).await;

    host.fake.set(|inner| inner.memory = vec![table("bids"), table("asks")]);
    quiesce(&host).await.unwrap();
    assert_eq!(reported_missing(&host, Step::Quiesce), ["node43/stream_table/dropped"]);

    start_empty(&host).await;
    let StepError { code, message, .. } = join(&host).await.unwrap_err();
    assert_eq!(code, Code::NotRestored, "only the operator has said that they come back");
    assert!(message.starts_with("2 objects") && !message.contains("dropped"), "{message}");

    // The operator creates one again, and the retry gives up the other.
    host.fake.set(|inner| inner.memory = vec![table("asks")]);
    assert!(
        join(&host)
            .await
            .unwrap()
            .contains("stayed missing from memory: «node43/stream_table/bids»")
    );
    assert_eq!(
        reported_missing(&host, Step::Join),
        ["bids", "dropped"].map(|it| table(it).loss_name())
    );
}

#[tokio::test]
async fn memory_objects_lost_in_an_undone_stop_are_still_expected_back() {
    let host = guarded(&[&[MemoryObject { survives_restart: true, ..table("manual") }]]).await;
    quiesce(&host).await.unwrap();
    host.fake.set(|inner| inner.memory.clear());
    host.undo_from(Step::Quiesce).await;

    quiesce(&host).await.unwrap();
    start_empty(&host).await;
    let error = join(&host).await.unwrap_err();
    assert!(error.code == Code::MemoryLoss && error.message.contains("/manual"), "{error}");
}

#[tokio::test]
async fn a_table_that_is_back_without_its_persistence_halts_calmly() {
    let orders = |is_persisted| MemoryObject {
        survives_restart: true,
        is_persisted: Some(is_persisted),
        ..table("orders")
    };
    let host = guarded(&[&[orders(true)]]).await;
    quiesce(&host).await.unwrap();
    start_empty(&host).await;
    host.fake.set(|inner| inner.memory = vec![orders(false)]);
    let StepError { code, message, .. } = join(&host).await.unwrap_err();
    assert!(code == Code::NotRestored && message.contains("startup.dos"), "{code} {message}");

    host.fake.set(|inner| inner.memory = vec![orders(true)]);
    assert!(!join(&host).await.unwrap().contains("orders"));
}
