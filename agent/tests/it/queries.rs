//! Running queries are awaited before the stop, and never halt a rollout.

use grayfin_agent::{
    probe::{RunningQueries, RunningQuery},
    steps::Executor,
};
use grayfin_types::step::Step;

use crate::common::Host;

pub(crate) fn queries_of(users: &[&str]) -> RunningQueries {
    let query = |user: &&str| RunningQuery {
        node: "node43".parse().unwrap(),
        user: (*user).to_owned(),
        id: "1".to_owned(),
    };
    RunningQueries { queries: users.iter().map(query).collect(), ..RunningQueries::default() }
}

/// Stops the data node, and returns the step's summary.
async fn quiesce(host: &Host, lists: Vec<RunningQueries>) -> String {
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| inner.queries = lists.into());
    let summary =
        host.steps.execute(Step::Quiesce, &host.context(Step::Quiesce)).await.unwrap().to_string();
    assert!(host.count() < 3, "{summary}");
    summary
}

#[tokio::test]
async fn a_running_query_is_awaited_and_a_later_one_is_only_named() {
    let lists = [
        vec![queries_of(&["ann"])],
        vec![queries_of(&["ann", "bob"]); 10],
        vec![queries_of(&["bob"])],
    ]
    .concat();
    let summary = quiesce(&Host::up().await, lists).await;
    assert!(summary.contains("for the queries of «ann (node43)»"), "{summary}");
    assert!(summary.contains("cut off the queries of «bob (node43)»"), "{summary}");
}

#[tokio::test]
async fn at_the_limit_the_stop_goes_ahead() {
    let mut host = Host::up().await;
    host.policy.job_wait_ms = 0;
    let summary = quiesce(&host, vec![queries_of(&["ann"])]).await;
    assert!(
        summary.contains("cut off the queries of «ann (node43)»") && !summary.contains("waited"),
        "{summary}"
    );
}

#[tokio::test]
async fn short_queries_without_a_pause_are_not_awaited() {
    let lists = (0..100).map(|number| queries_of(&[&format!("user{number}")])).collect();
    let summary = quiesce(&Host::up().await, lists).await;
    assert!(!summary.contains("queries"), "{summary}");
}

#[tokio::test]
async fn an_unreadable_list_is_not_judged() {
    let unread =
        RunningQueries { unread: ["node43".parse().unwrap()].into(), ..RunningQueries::default() };
    let summary = quiesce(&Host::up().await, vec![unread]).await;
    assert!(summary.contains("the queries on `node43` are not checked"), "{summary}");
}

#[tokio::test]
async fn a_repair_does_not_wait() {
    let mut host = Host::up().await;
    host.is_failed = true;
    let summary = quiesce(&host, vec![queries_of(&["ann"])]).await;
    assert!(!summary.contains("waited"), "{summary}");
}
