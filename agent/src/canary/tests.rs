//! The canary against fake nodes that share one table.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
};

use standin_lang::value::{Cell, Table};

mod footprint;
mod write_probe;

use super::*;
use crate::{
    coordinator_client::Canary as _,
    probe::{
        Options,
        fake::{FakeBehaviour, FakeNode, FakeStore, InsertBehaviour, PASSWORD},
        tests::write_credentials,
    },
    testing::installation,
};

const PATH: &str = "dfs://grayfin_canary/rows";
const TSDB: &str = "dfs://grayfin_canary_tsdb/rows";

/// On a busy machine everything that answers does so within these.
const PATIENT: CanaryTimeouts = CanaryTimeouts {
    connect: Duration::from_secs(20),
    insert: Duration::from_secs(20),
    read: Duration::from_secs(20),
    check: Duration::from_secs(60),
    reset: Duration::from_secs(20),
    // No test lasts so long.
    idle: Duration::from_secs(3600),
};
/// For what never comes to an end.
const SHORT: Duration = Duration::from_millis(500);

struct CanaryFixture {
    dir: tempfile::TempDir,
    nodes: Vec<Arc<FakeNode>>,
    store: Arc<FakeStore>,
    held: Arc<AtomicBool>,
    limits: CanaryTimeouts,
    canaries: Canaries,
    reports: mpsc::Receiver<v1::CanaryReport>,
}

impl CanaryFixture {
    async fn start() -> Self {
        Self::with(PATIENT).await
    }

    async fn with(limits: CanaryTimeouts) -> Self {
        let store = Arc::new(FakeStore::default());
        let mut nodes = Vec::new();
        for alias in ["n1", "n2"] {
            nodes.push(FakeNode::start(alias, NodeRole::DataNode, &store).await);
        }
        nodes.iter().for_each(|node| node.set_identity("A site", true));
        let controller = FakeNode::start("c1", NodeRole::Controller, &store).await;
        controller.set_identity("A site", true);
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("server/clusterDemo/config");
        std::fs::create_dir_all(&config).unwrap();
        let line = |fake: &Arc<FakeNode>| {
            let spec = &fake.spec;
            format!("{}:{}:{},datanode\n", spec.address, spec.port, spec.alias)
        };
        let site = &controller.spec;
        let mut lines = format!("{}:{}:{},controller\n", site.address, site.port, site.alias);
        lines.extend(nodes.iter().map(line));
        std::fs::write(config.join("cluster.nodes"), format!("localSite,mode\n{lines}")).unwrap();
        write_credentials(&dir.path().join("credentials.toml"), PASSWORD);
        let held = Arc::new(AtomicBool::new(false));
        let (canaries, reports) = canaries(dir.path(), &held, limits.clone());
        Self { dir, nodes, store, held, limits, canaries, reports }
    }

    /// Another life of the host agent, with the same directory.
    fn restart(&mut self) {
        (self.canaries, self.reports) = canaries(self.dir.path(), &self.held, self.limits.clone());
    }

    fn rows(&self) -> Table {
        self.store
            .tables
            .lock()
            .unwrap()
            .get(PATH)
            .cloned()
            .unwrap_or_else(|| Table::empty([("seq", standin_lang::value::Type::Long)]))
    }

    /// Waits until the status is so.
    async fn until(&self, what: &str, holds: impl Fn(&CanaryStatus) -> bool) -> CanaryStatus {
        let limit = Instant::now() + Duration::from_secs(60);
        loop {
            let status = self.canaries.status(&cluster()).await.map(|(_, status)| status);
            if let Some(status) = status.as_ref().filter(|status| holds(status)) {
                return status.clone();
            }
            assert!(Instant::now() < limit, "not {what}: {status:?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn acked(&self, rows: u64) -> CanaryStatus {
        self.until("enough rows", |status| status.acknowledged >= rows).await
    }
}

fn canaries(
    dir: &Path,
    held: &Arc<AtomicBool>,
    limits: CanaryTimeouts,
) -> (Canaries, mpsc::Receiver<v1::CanaryReport>) {
    let installation = installation(dir);
    let options = Options { probe: limits.connect, ..Options::default() };
    let host = HostId::new("host1").unwrap();
    let prober = Prober::new(host.clone(), Arc::new(installation), dir.join("state"), options);
    let held = Arc::clone(held);
    let site = CanaryCluster::new(prober, limits, move || held.load(Ordering::SeqCst));
    let (reports, received) = mpsc::channel(64);
    let sites = BTreeMap::from([(cluster(), site)]);
    (Canaries::new(host, &dir.join("state"), sites, reports), received)
}

fn cluster() -> ClusterId {
    ClusterId::new("trade").unwrap()
}

fn order(epoch: u64) -> CanaryOrder {
    let rollout = RolloutId::new("r1").unwrap();
    CanaryOrder::new(rollout, epoch, CanarySpec::New { rows_per_second: 200 })
}

#[tokio::test]
async fn rows_are_written_and_read_back() {
    let mut bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(60).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    assert_eq!((stopped.unknown, stopped.retries, stopped.problem.as_deref()), (0, 0, None));
    let before = bench.rows().rows();
    assert_eq!(before as u64, stopped.acknowledged, "each row once, and none after the stop");
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.verified, checked.lost, checked.duplicates), (stopped.acknowledged, 0, 0));
    assert_eq!(bench.rows().rows(), before);
    assert_eq!(bench.store.created.load(Ordering::SeqCst), 1);
    assert!(bench.nodes.iter().all(|node| node.unmodelled.lock().unwrap().is_empty()));
    // All partitions of the rotation were touched.
    let rows = bench.rows();
    let parts: BTreeSet<String> =
        (0..rows.rows()).map(|row| format!("{:?}", rows.cell(row, "part"))).collect();
    assert_eq!(parts.len(), 8, "{parts:?}");
    let report = bench.reports.recv().await.unwrap();
    assert_eq!((report.epoch, report.order), (1, 0));
}

#[tokio::test]
async fn an_unknown_outcome_is_sent_again_and_a_repeated_row_is_counted() {
    let bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(20).await;
    // Applied, and the answer is lost: on every node once.
    for node in &bench.nodes {
        node.set_inserts(InsertBehaviour::AppliedOnly);
    }
    bench.until("a retry", |status| status.retries > 0).await;
    for node in &bench.nodes {
        node.set_inserts(InsertBehaviour::Good);
    }
    let now = bench.acked(0).await.acknowledged;
    bench.acked(now + 20).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    assert_eq!(stopped.unknown, 0, "every row was acknowledged in the end");
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!(checked.lost, 0);
    assert!(checked.duplicates > 0 && checked.retries > 0, "{checked:?}");
    assert_eq!(checked.verified, stopped.acknowledged);
}

#[tokio::test]
async fn a_lost_acknowledged_row_is_found_and_named() {
    let bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(30).await;
    bench.canaries.stop(&cluster(), &order(1)).await;
    {
        let mut tables = bench.store.tables.lock().unwrap();
        let table = tables.get_mut(PATH).unwrap();
        let kept: Vec<usize> = (0..table.rows())
            .filter(|row| !matches!(table.cell(*row, "seq"), Some(Cell::Int(7 | 12 | 13))))
            .collect();
        assert_eq!(kept.len() + 3, table.rows());
        *table = table.pick(&kept);
    }
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!(checked.lost, 3);
    assert_eq!(checked.lost_examples, ["epoch 1 row 7", "epoch 1 rows 12 to 13"]);
}

#[tokio::test]
async fn a_hung_node_costs_a_gap_and_no_row() {
    let bench = CanaryFixture::with(CanaryTimeouts { insert: SHORT, ..PATIENT }).await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(10).await;
    // Whichever is written to.
    for node in &bench.nodes {
        node.set_inserts(InsertBehaviour::Hanging);
    }
    bench.until("a gap", |status| status.longest_gap_ms > 300).await;
    bench.nodes[0].set_inserts(InsertBehaviour::Good);
    let now = bench.acked(0).await.acknowledged;
    bench.acked(now + 10).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    assert_eq!(stopped.unknown, 0);
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.lost, checked.verified), (0, stopped.acknowledged));
}

#[tokio::test]
async fn refusals_and_dead_nodes_are_waited_out() {
    let bench = CanaryFixture::start().await;
    for node in &bench.nodes {
        node.set_inserts(InsertBehaviour::Refused);
    }
    bench.canaries.start(&cluster(), &order(1)).await;
    let refused = bench.until("a problem", |status| status.problem.is_some()).await;
    assert!(refused.problem.unwrap().contains("DataNodeNotReady"));
    bench.nodes[0].set_down(true);
    bench.nodes[1].set_inserts(InsertBehaviour::Good);
    let good = bench.acked(10).await;
    assert_eq!((good.problem, good.state.as_str()), (None, "writing"));
    bench.nodes[1].set_inserts(InsertBehaviour::Lost);
    bench.until("a problem", |status| status.problem.is_some()).await;
    bench.nodes[0].set_inserts(InsertBehaviour::Good);
    bench.nodes[0].set_down(false);
    bench.acked(good.acknowledged + 10).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    assert_eq!(stopped.unknown, 0, "{stopped:?}");
}

#[tokio::test]
async fn a_stop_in_the_middle_of_an_outage_counts_it() {
    let bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(10).await;
    for node in &bench.nodes {
        node.set_inserts(InsertBehaviour::Refused);
    }
    bench.until("a gap", |status| status.longest_gap_ms > 300).await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    assert!(stopped.longest_gap_ms > 300, "{stopped:?}");
    assert_eq!(stopped.unknown, 0, "what was refused is known not to be there");
    assert!(stopped.sent > stopped.acknowledged);
}

#[tokio::test]
async fn a_restarted_host_agent_goes_on_with_new_numbers() {
    let mut bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    let before = bench.acked(40).await;
    // The process dies: nothing is stopped in order.
    let running = std::mem::take(&mut *bench.canaries.running.lock().await);
    for run in running.values() {
        run.tasks.iter().for_each(JoinHandle::abort);
        for helper in &run.helpers {
            helper.abort();
        }
    }
    for (_, mut run) in running {
        for task in &mut run.tasks {
            drop(task.await);
        }
    }
    // Nobody writes for a moment.
    let ended = grayfin_proto::util::clock::wall_ms();
    while grayfin_proto::util::clock::wall_ms() < ended + 20 {
        tokio::task::yield_now().await;
    }
    bench.restart();
    bench.canaries.start(&cluster(), &order(1)).await;
    let after = bench.acked(before.acknowledged + 20).await;
    assert!(after.writer_outage_ms >= 20, "{after:?}");
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.lost, checked.duplicates), (0, 0), "{checked:?}");
    assert_eq!(checked.verified, stopped.acknowledged);
    // Acknowledged rows of the last group may have become rows of unknown outcome, not the other
    // way round.
    assert!(bench.rows().rows() as u64 >= stopped.acknowledged);
}

#[tokio::test]
async fn epochs_are_checked_together_and_a_held_host_is_not_written_to() {
    let mut bench = CanaryFixture::start().await;
    for epoch in [1, 2] {
        bench.canaries.start(&cluster(), &order(epoch)).await;
        bench.acked(15).await;
    }
    // Starting the second ended the first.
    let stopped = bench.canaries.stop(&cluster(), &order(2)).await;
    let checked = bench.canaries.check(&cluster(), &order(2)).await;
    assert!(checked.verified > stopped.acknowledged);
    assert_eq!((checked.verified, checked.lost), (checked.acknowledged, 0));
    assert_eq!(bench.rows().rows() as u64, checked.verified);

    // Both fake nodes are this host's own by address, once its files say so.
    let site = &bench.nodes[0].spec;
    let own = format!("mode=agent\nlocalSite={}:1:a1\n", site.address);
    let path = bench.dir.path().join("server/clusterDemo/config/agent.cfg");
    std::fs::write(path, own).unwrap();
    bench.held.store(true, Ordering::SeqCst);
    bench.limits.check = SHORT;
    bench.restart();
    bench.canaries.start(&cluster(), &order(3)).await;
    let status = bench.until("a problem", |status| status.problem.is_some()).await;
    assert!(status.problem.unwrap().contains("no data node is known"), "{:?}", status.acknowledged);
    let checked = bench.canaries.check(&cluster(), &order(3)).await;
    assert!(checked.problem.unwrap().contains("could not be read back"));
}

#[tokio::test]
async fn a_check_that_cannot_read_says_so() {
    let bench = CanaryFixture::with(CanaryTimeouts { check: SHORT, ..PATIENT }).await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(10).await;
    bench.canaries.stop(&cluster(), &order(1)).await;
    for node in &bench.nodes {
        node.set_behaviour("loadTable", FakeBehaviour::Error("<DataNodeNotAvail>gone".to_owned()));
    }
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.verified, checked.lost), (0, 0));
    assert!(checked.problem.is_some_and(|why| why.contains("could not be read back")));
}

/// A host may take a day.
#[tokio::test]
async fn the_rows_of_a_day_are_read_back_with_few_questions() {
    let bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(1).await;
    bench.canaries.stop(&cluster(), &order(1)).await;
    let day = 24 * 60 * 60 * 100;
    let mut tally = Tally { planned: day, ..Tally::default() };
    (0..day).step_by(10_000).for_each(|row| tally.acked.add(row, row + 1));
    let (site, target) =
        (&bench.canaries.sites[&cluster()], CanaryTable::from_spec(&order(1).spec, "OLAP"));
    let asked = || bench.nodes.iter().map(|node| node.call_count("loadTable")).sum::<usize>();
    let before = asked();
    let until = Instant::now() + Duration::from_secs(60);
    let found = table::read_back(site, &target.unwrap().unwrap(), 1, 1, &tally, until).await;
    assert_eq!(found.problem, None);
    let asked = asked() - before;
    assert!((1..=20).contains(&asked), "{asked} questions");
}

/// Nothing is known of rows that a damaged line alone called acknowledged, and unknown is never
/// fine.
#[tokio::test]
async fn a_damaged_journal_is_told_by_every_check_until_it_is_put_aside() {
    let bench = CanaryFixture::start().await;
    for epoch in [1, 2] {
        bench.canaries.start(&cluster(), &order(epoch)).await;
        bench.acked(15).await;
    }
    let second = bench.canaries.stop(&cluster(), &order(2)).await;
    let target = CanaryTable::from_spec(&order(1).spec, "OLAP").unwrap().unwrap();
    let path = bench.canaries.journal_path(&cluster(), &order(1), &target);
    let whole = std::fs::read(&path).unwrap();
    let lines = whole.iter().filter(|byte| **byte == b'\n').count();
    for line in [1, lines / 2] {
        let mut bytes = whole.clone();
        let begins = whole.split_inclusive(|byte| *byte == b'\n').take(line - 1);
        bytes[begins.map(<[u8]>::len).sum::<usize>() + 12] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        let checked = bench.canaries.check(&cluster(), &order(2)).await;
        let problem = checked.problem.unwrap();
        assert!(problem.contains(&format!("1.journal` is damaged at line {line},")), "{problem}");
        assert!(checked.verified >= second.acknowledged, "what is known is read back");
        assert_eq!(checked.lost, 0);
        // The same epoch is not written again, and the damage stays for whoever looks into it.
        bench.canaries.start(&cluster(), &order(1)).await;
        assert!(bench.canaries.status(&cluster()).await.is_none());
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
    std::fs::rename(&path, path.with_extension("journal.damaged")).unwrap();
    let checked = bench.canaries.check(&cluster(), &order(2)).await;
    assert_eq!((checked.problem, checked.verified), (None, second.acknowledged));
}

impl CanaryFixture {
    /// Puts databases of the site there.
    fn databases(&self, engines: &[(&str, &str)]) {
        let all = engines.iter().map(|(path, engine)| ((*path).to_owned(), (*engine).to_owned()));
        self.store.engines.lock().unwrap().extend(all);
    }

    /// Takes a row away, as if the cluster had lost it.
    fn lose(&self, path: &str, seq: i64) {
        let mut tables = self.store.tables.lock().unwrap();
        let table = tables.get_mut(path).unwrap();
        let is_there =
            |row: &usize| !matches!(table.cell(*row, "seq"), Some(Cell::Int(it)) if *it == seq);
        let kept: Vec<usize> = (0..table.rows()).filter(is_there).collect();
        assert!(kept.len() < table.rows());
        *table = table.pick(&kept);
    }
}

fn engines(status: &CanaryStatus) -> Vec<(&str, u64, u64, u64)> {
    let one = |it: &EngineRows| (it.acknowledged, it.verified, it.lost);
    status.engines.iter().map(|it| (it.engine.as_str(), one(it).0, one(it).1, one(it).2)).collect()
}

#[tokio::test]
async fn each_engine_in_use_is_written_and_read_back_from_its_own_table() {
    let mut bench = CanaryFixture::start().await;
    bench.databases(&[("dfs://old", "OLAP"), ("dfs://trade", "TSDB")]);
    bench.canaries.start(&cluster(), &order(1)).await;
    let both = |status: &CanaryStatus| status.engines.iter().all(|it| it.acknowledged >= 15);
    let live = bench.until("rows in both", both).await;
    assert_eq!(live.engines.len(), 2);
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    let acked: Vec<u64> = stopped.engines.iter().map(|it| it.acknowledged).collect();
    assert_eq!(acked.iter().sum::<u64>(), stopped.acknowledged);
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!(
        engines(&checked),
        [("OLAP", acked[0], acked[0], 0), ("TSDB", acked[1], acked[1], 0)]
    );
    let rows = |path: &str| bench.store.tables.lock().unwrap()[path].rows() as u64;
    assert_eq!([rows(PATH), rows(TSDB)], acked[..]);

    bench.lose(TSDB, 7);
    // Another life of the host agent knows it from the journals alone.
    bench.restart();
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.lost, checked.verified), (1, stopped.acknowledged - 1));
    assert_eq!(checked.lost_examples, ["epoch 1 row 7 in TSDB"]);
    assert_eq!((checked.engines[0].lost, checked.engines[1].lost), (0, 1));
}

#[tokio::test]
async fn an_engine_that_the_site_does_not_use_gets_no_table() {
    let bench = CanaryFixture::start().await;
    bench.databases(&[("dfs://trade", "TSDB")]);
    bench.canaries.start(&cluster(), &order(1)).await;
    let status = bench.acked(5).await;
    assert_eq!(status.engines.len(), 1);
    let tables: Vec<String> = bench.store.tables.lock().unwrap().keys().cloned().collect();
    assert_eq!(tables, [TSDB]);
    // What the canary made does not count as the site's.
    bench.canaries.start(&cluster(), &order(2)).await;
    assert_eq!(bench.acked(5).await.engines.len(), 1);
}

#[tokio::test]
async fn a_table_that_cannot_be_made_is_named_and_the_other_engine_goes_on() {
    let bench = CanaryFixture::start().await;
    bench.databases(&[("dfs://old", "OLAP"), ("dfs://trade", "TSDB")]);
    *bench.store.refused.lock().unwrap() = "TSDB";
    bench.canaries.start(&cluster(), &order(1)).await;
    let refused =
        |status: &CanaryStatus| status.engines[1].problem.is_some() && status.acknowledged > 0;
    let status = bench.until("a refusal", refused).await;
    assert_eq!((status.problem, status.engines[0].problem.as_deref()), (None, None));
    let why = status.engines[1].problem.clone().unwrap();
    for word in ["dfs://grayfin_canary_tsdb", "is not enabled", "--canary table"] {
        assert!(why.contains(word), "{why}");
    }
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.problem, checked.verified), (None, stopped.acknowledged));
}

/// The table is there, so rows that do not arrive are the cluster's fault.
#[tokio::test]
async fn an_engine_that_fails_later_is_a_problem() {
    let bench = CanaryFixture::start().await;
    bench.databases(&[("dfs://old", "OLAP"), ("dfs://trade", "TSDB")]);
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.until("rows in both", |it| it.engines.iter().all(|it| it.acknowledged > 0)).await;
    bench.store.tables.lock().unwrap().remove(TSDB);
    let status = bench.until("a problem", |status| status.problem.is_some()).await;
    assert!(status.problem.unwrap().starts_with("TSDB: "));
}

#[test]
fn classes_of_latency_are_never_off_by_more_than_an_eighth() {
    for ms in (0..5000).chain([60_000, 123_456, 3_600_000]) {
        let upper = bucket_upper_ms(latency_bucket(ms));
        assert!(upper >= ms && upper - ms <= ms / 8, "{ms} {upper}");
    }
}

#[test]
fn figures_become_a_status() {
    let mut tally = Tally { planned: 200, ..Tally::default() };
    for batch in 0..100 {
        tally.record_send(1, true, false);
        let latency = if batch == 98 { 500 } else { 3 };
        if batch != 99 {
            tally.record_ack(batch, batch + 1, latency, Some(20));
        }
    }
    tally.record_send(1, false, true);
    tally.record_outage(700);
    let status = tally.status("writing".into());
    assert_eq!((status.sent, status.acknowledged, status.unknown), (100, 99, 1));
    assert_eq!((status.retries, status.longest_gap_ms, status.writer_outage_ms), (1, 20, 700));
    assert_eq!(status.p50_ms, 3);
    assert!(status.p99_ms >= 500 && status.p99_ms < 570, "{status:?}");
    assert_eq!(Tally::default().latency_quantile_ms(990), 0);
}

#[test]
fn a_range_set_behaves_like_a_set_of_its_numbers() {
    // A linear congruential generator: the same cases each time.
    let mut state = 7_u64;
    let mut next = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    for _ in 0..200 {
        let (mut ranges, mut set) = (RangeSet::default(), BTreeSet::new());
        for _ in 0..30 {
            let from = next(60);
            let to = from + next(9);
            ranges.add(from, to);
            set.extend(from..to);
        }
        let listed: Vec<u64> = ranges.iter().flat_map(|(from, to)| from..to).collect();
        assert_eq!(listed, set.iter().copied().collect::<Vec<_>>());
        assert_eq!(ranges.count(), set.len() as u64);
        assert!((0..80).all(|n| ranges.contains(n) == set.contains(&n)));
        let apart = Vec::from_iter(ranges.iter()).windows(2).all(|pair| pair[0].1 < pair[1].0);
        assert!(apart, "{ranges:?}");
        let (from, to) = (next(40), next(70));
        let part: Vec<u64> = ranges.intersect(from, to).flat_map(|(a, b)| a..b).collect();
        let expected: Vec<u64> = set.iter().copied().filter(|n| *n >= from && *n < to).collect();
        assert_eq!(part, expected);
    }
}
