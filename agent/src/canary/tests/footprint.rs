//! What the canary leaves in the cluster: few rows while a rollout waits, and none of earlier
//! rollouts.

use standin_lang::value::{Type, Vector};

use super::*;

fn idle(epoch: u64) -> CanaryOrder {
    CanaryOrder { idle: true, ..order(epoch) }
}

/// The first order of a rollout.
fn first_of(rollout: &str) -> CanaryOrder {
    CanaryOrder { rollout: RolloutId::new(rollout).unwrap(), reset: true, ..order(1) }
}

impl CanaryFixture {
    /// Has some rows written. Returns how many.
    async fn write(&self, order: &CanaryOrder) -> u64 {
        self.canaries.start(&cluster(), order).await;
        self.acked(15).await;
        self.canaries.stop(&cluster(), order).await.acknowledged
    }

    async fn rests(&self) -> CanaryStatus {
        self.until("idle", |status| status.state.as_str() == "idle").await
    }

    /// Lets the writer make three more reports: at least half a second, in which the full rate is a
    /// hundred rows.
    async fn some_reports(&mut self) {
        while self.reports.try_recv().is_ok() {}
        for _ in 0..3 {
            self.reports.recv().await.unwrap();
        }
    }

    fn calls(&self, function: &str) -> usize {
        self.nodes.iter().map(|node| node.call_count(function)).sum()
    }
}

#[tokio::test]
async fn an_idle_writer_rests_and_goes_on_in_the_same_epoch_without_a_gap() {
    let mut bench = CanaryFixture::start().await;
    bench.canaries.start(&cluster(), &order(1)).await;
    bench.acked(20).await;
    bench.canaries.start(&cluster(), &idle(1)).await;
    let before = bench.rests().await;
    bench.some_reports().await;
    let after = bench.rests().await;
    assert_eq!((after.sent, after.problem), (before.sent, None));
    assert_eq!(after.longest_gap_ms, before.longest_gap_ms, "a rest is no gap");
    assert_eq!(bench.rows().rows() as u64, before.acknowledged);
    // A crash now would forget no acknowledged row.
    assert_eq!(
        bench.canaries.persisted_status(&cluster(), &order(1)).acknowledged,
        before.acknowledged
    );

    bench.canaries.start(&cluster(), &order(1)).await;
    let woken = bench.until("writing", |status| status.state.as_str() == "writing").await;
    assert!(woken.acknowledged > before.acknowledged, "only a new row shows that it writes");
    bench.acked(before.acknowledged + 20).await;
    bench.canaries.start(&cluster(), &idle(1)).await;
    bench.rests().await;
    let stopped = bench.canaries.stop(&cluster(), &order(1)).await;
    bench.lose(PATH, 3);
    let checked = bench.canaries.check(&cluster(), &order(1)).await;
    assert_eq!((checked.verified, checked.lost), (stopped.acknowledged - 1, 1));
}

#[tokio::test]
async fn an_idle_writer_writes_single_rows_and_notices_an_outage() {
    let rest = Duration::from_millis(50);
    let bench = CanaryFixture::with(CanaryTimeouts { idle: rest, ..PATIENT }).await;
    let began = Instant::now();
    bench.canaries.start(&cluster(), &idle(1)).await;
    let status = bench.acked(5).await;
    assert!(
        rest * u32::try_from(status.acknowledged - 1).unwrap() <= began.elapsed(),
        "{status:?}"
    );
    bench.nodes.iter().for_each(|node| node.set_inserts(InsertBehaviour::Refused));
    let longest = status.longest_gap_ms;
    bench.until("a gap", |it| it.problem.is_some() && it.longest_gap_ms > longest + 300).await;
    bench.nodes.iter().for_each(|node| node.set_inserts(InsertBehaviour::Good));
    bench.until("rows again", |it| it.problem.is_none() && it.state.as_str() == "idle").await;
}

#[tokio::test]
async fn an_idle_writer_does_not_repeat_a_row_without_end() {
    let mut bench = CanaryFixture::start().await;
    bench.nodes.iter().for_each(|node| node.set_inserts(InsertBehaviour::AppliedOnly));
    bench.canaries.start(&cluster(), &idle(1)).await;
    bench.until("a retry", |status| status.retries > 0).await;
    bench.some_reports().await;
    assert!(bench.rows().rows() <= bench.nodes.len(), "{} copies", bench.rows().rows());
}

#[tokio::test]
async fn the_tables_and_journals_hold_one_rollout() {
    let bench = CanaryFixture::start().await;
    bench.databases(&[("dfs://old", "OLAP"), ("dfs://trade", "TSDB")]);
    for rollout in ["r1", "r2", "r3"] {
        let order = first_of(rollout);
        bench.canaries.prune(&cluster(), &order.rollout);
        bench.canaries.start(&cluster(), &order).await;
        bench.until("rows in both", |it| it.state.as_str() == "writing").await;
        let written = bench.canaries.stop(&cluster(), &order).await.acknowledged;
        let rows = bench.store.tables.lock().unwrap().values().map(Table::rows).sum::<usize>();
        assert_eq!(rows as u64, written, "{rollout}");
        assert_eq!(bench.canaries.check(&cluster(), &order).await.verified, written);
        let folders = std::fs::read_dir(bench.canaries.folder.join("trade")).unwrap();
        let names: Vec<_> = folders.map(|it| it.unwrap().file_name()).collect();
        assert_eq!(names, [rollout]);
    }
    assert!(bench.nodes.iter().all(|node| node.unmodelled.lock().unwrap().is_empty()));
}

#[tokio::test]
async fn a_first_writer_that_comes_late_leaves_the_rows_of_its_rollout() {
    let bench = CanaryFixture::start().await;
    let second = bench.write(&order(2)).await;
    let first = bench.write(&first_of("r1")).await;
    assert_eq!((bench.rows().rows() as u64, bench.calls("dropTable")), (first + second, 0));
}

#[tokio::test]
async fn a_table_that_is_not_provably_ours_is_never_dropped() {
    let bench = CanaryFixture::start().await;
    bench.write(&order(1)).await;
    // The site has named it, even if it has our name and columns.
    let (database, table) = ("dfs://grayfin_canary".to_owned(), "rows".to_owned());
    let spec = CanarySpec::Table { database, table, rows_per_second: 200 };
    bench.write(&CanaryOrder { spec, ..first_of("r2") }).await;

    let column = |name: &str| (name.to_owned(), Vector::new(Type::Long, vec![Cell::Int(1)]));
    let theirs = Table::new(vec![column("epoch"), column("price")]).unwrap();
    bench.store.tables.lock().unwrap().insert(PATH.to_owned(), theirs);
    bench.canaries.start(&cluster(), &first_of("r3")).await;
    bench.until("a refusal", |status| status.problem.is_some()).await;
    assert_eq!((bench.rows().rows(), bench.calls("dropTable")), (1, 0));
}

#[tokio::test]
async fn a_refused_drop_stops_nobody_and_one_of_unknown_outcome_holds_rows_back() {
    let bench = CanaryFixture::start().await;
    let old = bench.write(&order(1)).await;
    bench.nodes.iter().for_each(|node| node.set_behaviour("dropTable", FakeBehaviour::Break));
    bench.canaries.start(&cluster(), &first_of("r2")).await;
    let status = bench.until("more attempts", |_| bench.calls("dropTable") > 2).await;
    assert_eq!(status.sent, 0);
    bench.nodes.iter().for_each(|node| {
        node.set_behaviour("dropTable", FakeBehaviour::Error("no right".to_owned()));
    });
    bench.acked(5).await;
    let new = bench.canaries.stop(&cluster(), &first_of("r2")).await.acknowledged;
    assert_eq!(bench.rows().rows() as u64, old + new);
}

#[tokio::test]
async fn rows_that_a_later_rollout_removed_are_told_from_lost_ones() {
    let bench = CanaryFixture::start().await;
    let superseded = async |order: &CanaryOrder| {
        let checked = bench.canaries.check(&cluster(), order).await;
        assert!(checked.lost > 0, "{checked:?}");
        bench.canaries.is_superseded(&cluster(), &order.rollout, &checked).await
    };
    let (first, second) = (first_of("r1"), first_of("r2"));
    bench.write(&first).await;
    bench.write(&second).await;
    assert!(superseded(&first).await);
    let told = bench.canaries.check_for_coordinator(&cluster(), &first).await;
    assert!(told.lost == 0 && told.verified == 0 && told.problem.is_some(), "{told:?}");
    bench.lose(PATH, 3);
    assert!(bench.canaries.check_for_coordinator(&cluster(), &second).await.lost > 0);
    assert!(!superseded(&second).await);
    // All rows are lost, and those of an earlier rollout are there.
    let third = CanaryOrder { reset: false, ..first_of("r3") };
    let before = bench.rows();
    bench.write(&third).await;
    bench.store.tables.lock().unwrap().insert(PATH.to_owned(), before);
    assert!(!superseded(&third).await);
}
