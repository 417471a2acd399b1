//! The read probe.

use grayfin_types::{
    RolloutId,
    plan::CanarySpec,
    serving::{ProbeResults, ReadFacts},
};

use super::*;
use crate::ddb::catalogue;

/// A cluster with the canary's table in an engine other than the default one.
async fn cluster_with_table() -> Cluster {
    let cluster = Cluster::start(PASSWORD).await;
    let create = catalogue::create_canary_table("dfs://grayfin_canary_tsdb", "rows", "TSDB", 8);
    let pool = cluster.prober.pool();
    pool.credentials().refresh();
    pool.run_script(&cluster.data[0].spec, &create, &CallOptions::normal(PATIENT)).await.unwrap();
    cluster
}

fn request(rollout: Option<&str>) -> ReadProbe {
    let rollout = rollout.map(|id| RolloutId::new(id).unwrap());
    ReadProbe { rollout, canary: CanarySpec::New { rows_per_second: 1 } }
}

async fn probe(cluster: &Cluster, request: &ReadProbe) -> Vec<ProbeResults> {
    let facts = cluster.prober.observe_cluster(false, None, Some(request)).await;
    let Observed::Known(ReadFacts { nodes, .. }) = facts.reads else { panic!("{facts:?}") };
    nodes.into_values().collect()
}

#[tokio::test]
async fn each_node_is_queried_itself_and_at_most_once_a_second() {
    let cluster = cluster_with_table().await;
    *cluster.data[1].refused_word.lock().unwrap() = Some("loadTable");
    let (request, began) = (request(Some("r1")), Instant::now());
    loop {
        let nodes = probe(&cluster, &request).await;
        let failures = nodes[1].failure.as_ref().map_or(0, |streak| u64::from(streak.count));
        assert!(failures <= began.elapsed().as_secs() + 1, "{failures} in {:?}", began.elapsed());
        if nodes[0].serves() && nodes[1].failing().is_some() {
            assert_eq!(nodes[1].successes, 0, "no other node answers for it");
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "{nodes:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // While a host is down nothing is asked, and the results from before do not count afterwards.
    let facts = cluster.prober.observe_cluster(false, None, None).await;
    assert!(matches!(facts.reads, Observed::Unknown(_)), "{:?}", facts.reads);
    assert_eq!(probe(&cluster, &request).await[1].failing(), None);
}

#[tokio::test]
async fn silences_of_one_process_add_up_and_a_closed_port_ends_them() {
    let (cluster, request) = (cluster_with_table().await, request(Some("r1")));
    let node = &cluster.data[1];
    let until_answered = async || {
        let began = Instant::now();
        loop {
            let results = probe(&cluster, &request).await.swap_remove(1);
            if results.successes > 0 && results.failure.as_ref().is_none_or(|it| it.has_paused) {
                return results;
            }
            assert!(began.elapsed() < Duration::from_secs(60), "{results:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    let mut results = until_answered().await;
    while results.failing().is_none() {
        node.set_down(true);
        assert_eq!(probe(&cluster, &request).await.len(), 1, "a silent node is not reported");
        node.set_down(false);
        results = until_answered().await;
        assert!(results.failed_recently, "{results:?}");
    }

    let exited = NodeSpec { port: fakes::free_port(), ..node.spec.clone() };
    cluster.prober.query_node(&exited).await;
    assert!(!until_answered().await.failed_recently);
}

#[tokio::test]
async fn a_refused_login_excuses_a_node_only_if_another_host_refuses_it_too() {
    for refusing in [1, 2] {
        let cluster = cluster_with_table().await;
        let (pool, deadline) = (cluster.prober.pool(), Duration::from_secs(60));
        for node in cluster.data.iter().take(refusing) {
            *node.login_error.lock().unwrap() =
                Some("The user name or password is incorrect.".to_owned());
            pool.evict(&node.spec);
        }
        // Under another name, it is on another host than the rest.
        let mut first = cluster.data[0].spec.clone();
        "localhost".clone_into(&mut first.address);
        pool.open(&first, catalogue::Account::Operate, deadline).await.unwrap_err();
        assert_eq!(pool.credentials().general_failure(), None);
        pool.confirm_refusal(&[first, cluster.data[1].spec.clone()], deadline).await;
        assert_eq!(cluster.prober.login_failure().await.is_some(), refusing == 2);
        assert_eq!(probe(&cluster, &request(None)).await[0].failure.is_some(), refusing == 1);
    }
}

#[tokio::test]
async fn a_plan_waits_for_a_node_that_hangs_and_a_timeout_is_a_failure() {
    let cluster = cluster_with_table().await;
    cluster.data[1].stuck.send_replace(Some("loadTable"));
    let nodes = probe(&cluster, &request(None)).await;
    assert!(nodes[1].failure.is_some(), "{nodes:?}");
}

#[tokio::test]
async fn a_missing_table_and_a_name_that_is_a_script_are_not_queried() {
    let cluster = Cluster::start(PASSWORD).await;
    let table = "t\"); dropDatabase(\"dfs://a".to_owned();
    let canary = CanarySpec::Table { database: "dfs://a".to_owned(), table, rows_per_second: 1 };
    let nodes = probe(&cluster, &ReadProbe { rollout: None, canary }).await;
    assert!(nodes.iter().all(|node| node.failure.is_some()));

    let facts = cluster.prober.observe_cluster(false, None, Some(&request(None))).await;
    let Observed::Known(reads) = facts.reads else { panic!("{facts:?}") };
    assert!(reads.lacks_table && reads.nodes.values().all(ProbeResults::is_empty), "{reads:?}");
    assert!(cluster.data.iter().all(|node| node.call_count("loadTable") == 0));
}
