//! What the cluster uses.

use grayfin_types::proofs::FeaturesInUse;

use super::*;
use crate::ddb::catalogue::STAND_IN;

impl Cluster {
    /// Puts databases there, and says who asks.
    async fn with(databases: usize, client: &str, is_admin: bool) -> Self {
        let cluster = Self::start(PASSWORD).await;
        cluster
            .controllers
            .iter()
            .chain(&cluster.data)
            .for_each(|it| it.set_identity(client, is_admin));
        let engine = |at: usize| if at == databases - 1 { "TSDB" } else { "OLAP" }.to_owned();
        let all = (0..databases).map(|at| (format!("dfs://db{at:04}"), engine(at)));
        cluster.data[0].store.engines.lock().unwrap().extend(all);
        cluster
    }

    async fn uses(&self) -> Observed<FeaturesInUse> {
        self.prober.cluster_facts(false, None).await.uses
    }

    /// The first look may be too early.
    async fn known_uses(&self) -> FeaturesInUse {
        let limit = Instant::now() + Duration::from_secs(20);
        loop {
            match self.uses().await {
                Observed::Known(uses) => return uses,
                Observed::Unknown(why) => assert!(Instant::now() < limit, "{why}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn asked(&self, name: &str) -> usize {
        self.data.iter().map(|node| node.call_count(name)).sum()
    }
}

#[tokio::test]
async fn thousands_of_databases_are_asked_for_their_engine_once() {
    let cluster = Cluster::with(1500, "A site", true).await;
    let uses = cluster.known_uses().await;
    let names = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>();
    assert_eq!(names(&uses.engines), ["OLAP", "TSDB"]);
    // The leader's configuration has a group.
    assert_eq!((names(&uses.features), uses.stand_in), (vec!["streams-ha".to_owned()], false));
    assert_eq!(cluster.asked("schema"), 1500);
    assert_eq!(cluster.uses().await, Observed::Known(uses));
    assert!(cluster.prober.current_engines().await.known().is_some());
    let calls = ["schema", "getClusterDFSDatabases"].map(|name| cluster.asked(name));
    assert_eq!(calls, [1500, 2], "only the list is asked for again");
}

#[tokio::test]
async fn features_in_use_are_unknown_without_an_administrator_account() {
    let cluster = Cluster::with(2, "A site", false).await;
    let why = cluster.prober.current_engines().await;
    let why = why.why_unknown().unwrap();
    assert!(why.contains("`operate` (user `operate`) is no administrator"), "{why}");
    assert_eq!(cluster.uses().await.why_unknown(), Some(why));
}

#[tokio::test]
async fn a_stand_in_and_streams_are_recognised() {
    let cluster = Cluster::with(1, STAND_IN, true).await;
    let tables = Value::table([("name", Vector::strings(["ticks"]))]).unwrap();
    cluster.data[1].set_reply("getStreamTables", tables);
    let uses = cluster.known_uses().await;
    assert!(uses.stand_in && uses.features.contains("streams"), "{uses:?}");
}
