//! Sampling stream graphs on a cluster that is not known to have any.

use super::*;

#[tokio::test]
async fn a_node_that_is_back_is_no_longer_given_as_the_reason_for_a_gap() {
    let cluster = Cluster::start(PASSWORD).await;
    let mut facts = cluster.prober.cluster_facts(false, None).await;
    let mut gap = async |is_last_node_up: bool| {
        let Observed::Known(nodes) = &mut facts.nodes else { panic!("no nodes") };
        for node in nodes.iter_mut() {
            node.version = Observed::Known("3.00.4.3".parse().unwrap());
            (node.up, node.answers) = (true, Observed::Known(true));
        }
        let last = nodes.last_mut().unwrap();
        (last.up, last.answers) = (is_last_node_up, Observed::Known(is_last_node_up));

        let graphs = cluster.prober.probe_pipelines(&facts).await.graphs;
        graphs.and_then(|it| it.why_unknown().map(str::to_owned))
    };
    assert_eq!(gap(true).await, None);
    assert_eq!(gap(false).await.as_deref(), Some("a node is down"));
    assert_eq!(gap(true).await, None);
}
