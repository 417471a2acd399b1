//! Steps honour what an operator vouches for, and nothing more.

use grayfin_agent::{
    step_context::{Canceller, StepError},
    steps::Executor,
};
use grayfin_types::{
    Code,
    host::{MemoryGap, MemoryObject},
    plan::Override,
    step::{Direction, Step},
    vouch::VouchedFact,
};

use crate::common::{Host, OLD, within_some_limit};

/// As the ledger has it after the order.
fn vouch(host: &Host, fact: VouchedFact) {
    host.context(Step::Join)
        .capture(
            &grayfin_agent::step_context::Key::new("").with_suffix(&fact.key()),
            &"ann".to_owned(),
        )
        .unwrap();
}

fn table() -> MemoryObject {
    let (node, kind, name) = ("node43".parse().unwrap(), "stream_table".into(), "dear".into());
    MemoryObject {
        node,
        kind,
        name,
        survives_restart: true,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    }
}

#[tokio::test]
async fn an_unreadable_answer_passes_only_with_a_word_for_that_fact_and_a_node_that_replies() {
    let host = Host::up().await;
    host.run_to(Step::Start).await;
    let verify = async || host.steps.verify(Step::Join, &host.context(Step::Join)).await;
    for fact in [VouchedFact::Version, VouchedFact::Readiness] {
        host.fake.set(|inner| inner.unreadable = Some(fact));
        let message = verify().await.unwrap_err().message;
        let command = format!("grayfin rollout retry r1 --host host43 --override {}=", fact.name());
        assert!(
            ["???", fact.check_script(), &command].iter().all(|it| message.contains(it)),
            "{message}"
        );
        vouch(&host, fact);
        host.run(Step::Join).await.unwrap();
        host.fake.set(|inner| inner.silent = true);
        assert!(!verify().await.unwrap_err().message.contains("--override"));
        host.fake.set(|inner| inner.silent = false);
    }
    host.fake.set(|inner| (inner.unreadable, inner.lie) = (None, Some(OLD.to_owned())));
    assert_eq!(verify().await.unwrap_err().code, Code::VersionNotReached);
}

#[tokio::test]
async fn an_override_of_memory_loss_counts_on_the_host_too() {
    let mut host = Host::up().await;
    let (gate, reason, by) = ("memory-loss".into(), "checked".into(), "ann".into());
    host.overrides.push(Override { gate, reason, by });
    host.fake.set(|inner| inner.unreadable = Some(VouchedFact::Memory));
    host.run_to(Step::Join).await;
}

#[tokio::test]
async fn a_host_joins_whose_new_version_does_not_list_its_memory_if_somebody_vouches() {
    let host = Host::up().await;
    host.fake.set(|inner| inner.memory = vec![table()]);
    host.run_to(Step::Start).await;
    host.fake.set(|inner| inner.unreadable = Some(VouchedFact::Memory));
    vouch(&host, VouchedFact::Memory);
    host.run(Step::Join).await.unwrap();
}

fn make_unreadable(host: &Host, kind: &str) {
    let (node, kind, why) = ("node43".parse().unwrap(), kind.to_owned(), "???".to_owned());
    host.fake.set(|inner| inner.memory_gaps = vec![MemoryGap { node, kind: kind.into(), why }]);
    vouch(host, VouchedFact::Memory);
}

#[tokio::test]
async fn a_vouch_does_not_cover_a_table_that_is_known_to_be_at_risk() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| inner.memory = vec![MemoryObject { survives_restart: false, ..table() }]);
    make_unreadable(&host, "scheduled_job");
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::MemoryLoss, 3), "{error}");
}

#[tokio::test]
async fn a_vouch_does_not_cover_a_table_that_is_known_to_be_lost() {
    let host = Host::up().await;
    host.fake.set(|inner| inner.memory = vec![table()]);
    host.run_to(Step::Start).await;
    host.fake.set(|inner| inner.memory.clear());
    make_unreadable(&host, "stream_table");
    host.run(Step::Join).await.unwrap();
    make_unreadable(&host, "scheduled_job");
    let error = within_some_limit("the loss to be named", async |limit| {
        let ctx = host.context(Step::Join).for_step(
            Step::Join,
            Direction::Forward,
            limit,
            Canceller::default(),
        );
        let result = host.steps.execute(Step::Join, &ctx).await;
        Some(result.expect_err("the loss was ignored")).filter(|it| it.code == Code::MemoryLoss)
    });
    let error: StepError = error.await;
    assert!(error.message.contains("node43/stream_table/dear"), "{error}");
}
