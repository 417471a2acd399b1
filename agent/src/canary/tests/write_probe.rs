//! Writes through the nodes that the coordinator names.

use grayfin_types::serving::ProbeResults;

use super::*;

fn results<'a>(
    status: &'a CanaryStatus,
    bench: &CanaryFixture,
    at: usize,
) -> Option<&'a ProbeResults> {
    status.nodes.as_ref()?.get(&bench.nodes[at].spec.alias)
}

/// The writer's own node is the first one. The second one takes inserts in this way.
async fn probing(inserts: InsertBehaviour, limits: CanaryTimeouts) -> CanaryFixture {
    let bench = CanaryFixture::with(limits).await;
    bench.nodes[1].set_inserts(inserts);
    bench.canaries.start(&cluster(), &order(1)).await;
    assert_eq!(bench.acked(10).await.nodes, Some(BTreeMap::new()));
    let aliases = bench.nodes.iter().map(|node| node.spec.alias.clone()).collect();
    bench.canaries.sites[&cluster()].prober.set_write_targets(aliases);
    bench
}

#[tokio::test]
async fn a_node_that_refuses_is_named_at_most_once_a_second_and_costs_no_row() {
    let began = Instant::now();
    let bench = probing(InsertBehaviour::Refused, PATIENT).await;
    let failing = |status: &CanaryStatus| results(status, &bench, 1)?.failing().cloned();
    let status = bench.until("failing", |status| failing(status).is_some()).await;
    assert!(u64::from(failing(&status).unwrap().count) <= began.elapsed().as_secs() + 1);
    assert!(
        results(&status, &bench, 0).unwrap().serves() && status.problem.is_none(),
        "{status:?}"
    );
    bench.nodes[1].set_inserts(InsertBehaviour::Good);
    bench
        .until("repaired", |status| results(status, &bench, 1).is_some_and(ProbeResults::serves))
        .await;

    bench.canaries.sites[&cluster()].prober.set_write_targets(Vec::new());
    bench.until("at rest", |status| status.nodes == Some(BTreeMap::new())).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.verified, checked.lost, checked.duplicates), (stopped.acknowledged, 0, 0));
    assert_eq!(stopped.unknown, 0);
}

#[tokio::test]
async fn a_node_that_hangs_is_a_failure_and_no_gap_of_the_cluster() {
    let insert = Duration::from_secs(10);
    let bench = probing(InsertBehaviour::Hanging, CanaryTimeouts { insert, ..PATIENT }).await;
    let has_failed =
        |status: &CanaryStatus| results(status, &bench, 1).is_some_and(|it| it.failure.is_some());
    let rows = bench.until("a timeout", has_failed).await.acknowledged;
    let status = bench.acked(rows + 1).await;
    assert!(status.longest_gap_ms < 5_000 && status.retries > 0, "{status:?}");
}

#[tokio::test]
async fn an_idle_writer_confirms_a_failure_without_its_long_wait() {
    let bench = probing(InsertBehaviour::Refused, PATIENT).await;
    let failures =
        |status: &CanaryStatus| Some(results(status, &bench, 1)?.failure.as_ref()?.count);
    bench.until("the first failure", |status| failures(status).is_some()).await;
    bench.canaries.start(&cluster(), &CanaryOrder { idle: true, ..order(1) }).await;
    bench.until("the third failure", |status| failures(status) >= Some(3)).await;
}
