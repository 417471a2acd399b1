//! The benchmark in its short form: it must work when somebody wants its figures.

use anyhow::ensure;
use benchmarks::{self as bench, Arguments, Row};
use lab_harness::in_lab::in_lab;

/// Each figure has a time of ours and one of somebody else's beside it.
fn ensure_filled(rows: &[Row], count: usize) -> anyhow::Result<()> {
    ensure!(rows.len() == count, "{} rows: {rows:#?}", rows.len());
    for row in rows {
        let beside = row.beside.iter().any(|(_, time)| time.is_some_and(|it| it.value() > 0.0));
        ensure!(row.ours.value() > 0.0 && beside, "{row:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_benchmark_fills_its_table() {
    let arguments = Arguments::short();
    let options = bench::options(&arguments).expect("there are enough releases");
    in_lab(&options, async |lab| {
        let folder = lab_harness::lab::temp_lab_dir("bench-files-")?;
        ensure_filled(&bench::measure_both_backups(&arguments, folder.path()).await?, 4)?;
        ensure_filled(&bench::measure_downtime(lab, &arguments).await?, 4)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_benchmark_measures_the_footprint_of_a_host_agent() {
    let arguments = Arguments { rollouts: 1, ..Arguments::short() };
    let options = bench::options(&arguments).expect("there are enough releases");
    in_lab(&options, async |lab| {
        ensure_filled(&bench::measure_footprint(lab, &arguments).await?, 4)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_benchmark_counts_scans_only_in_a_turn() {
    let arguments = Arguments::short();
    let options = bench::options(&arguments).expect("there are enough releases");
    in_lab(&options, async |lab| {
        let rows = bench::measure_load(lab, &arguments).await?;
        let (scans, requests): (Vec<Row>, _) =
            rows.into_iter().partition(|it| it.what.contains("scans"));
        let has_scans = Vec::from_iter(scans.iter().map(|row| row.ours.value() > 0.0));
        ensure!(has_scans == [false, false, true, false], "{scans:#?}");
        ensure_filled(&requests, 7)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_benchmark_times_each_call_at_two_sizes() {
    let arguments = Arguments::short();
    let options = bench::options(&arguments).expect("there are enough releases");
    in_lab(&options, async |lab| {
        ensure_filled(&bench::measure_calls(lab, &arguments).await?, 3 * 19)
    })
    .await;
}
