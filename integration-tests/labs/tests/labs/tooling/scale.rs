//! The benchmark `bench-scale` in short, so that it cannot break unseen. A busy machine says little about times:
//! only what would be wrong on any machine is an error here.

use anyhow::{Context, ensure};
use benchmarks::scale::{self, Arguments};
use benchmarks::{Figure, Part};
use lab_harness::suite::print_line;
use lab_harness::verdict::Verdict;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "three hundred played host agents: `cargo lab suite` runs it"]
async fn many_hosts_places_and_watchers_disturb_nobody() -> anyhow::Result<()> {
    in_short().await.inspect_err(|error| Verdict::from_error(error).report())
}

async fn in_short() -> anyhow::Result<()> {
    for part in scale::PARTS {
        let folder = lab_harness::lab::temp_lab_dir("bench-scale-")?;
        let rows = scale::measure(part, &Arguments::short(), folder.path()).await;
        let rows = rows.with_context(|| format!("{part:?}"))?;
        print_line(&format!("{rows:#?}"));
        let first = rows.first().context("there are no figures")?;
        ensure!(first.ours.value() > 0.0, "{first:?}");
        if let Some(lost) = rows.iter().find(|row| row.what == scale::LOST) {
            ensure!(lost.ours == Figure::Count(0.0), "host agents lost their sessions: {lost:?}");
        }
        if part == Part::Plans {
            let few = first.beside.first().and_then(|(_, few)| *few).context("few places")?;
            let most = 30.0 * few.value().max(100.0);
            ensure!(first.ours.value() < most, "many places take too long: {first:?}");
        }
    }
    Ok(())
}
