//! Builds of one version that must not be mixed, `JIT` and plain, and clusters whose data is in more than one storage
//! engine. Needs the stand-in for its packages.

use anyhow::{Context, ensure};
use grayfin_types::{Code, rollout::RolloutState};
use lab_harness::binaries::Binaries;
use lab_harness::load::run_on_any;
use lab_harness::packages::Packages;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, Refusal, TO};
use lab_harness::{Lab, Options, wait};
use standin::package::Release;

const INSTALLED: &str = "3.00.4.1_JIT";
const PLAIN: &str = "3.00.5";
const JIT: &str = "3.00.5_JIT";
/// The vendor publishes no rolling upgrade for this pair, so somebody has to answer for it.
const MORE: [&str; 6] =
    ["--canary", "new", "--rate", "20", "--accept-compat-risk", "it was tried on a test cluster"];

/// Puts the package of a build into every host's directory, beside those that labs have anyway.
pub(crate) async fn put_package(lab: &Lab, version: &str) -> anyhow::Result<()> {
    let release = Release::find(version).with_context(|| format!("`{version}` is not modelled"))?;
    let packages = tokio::task::spawn_blocking(|| Packages::ensure(&Binaries::ensure()?)).await??;
    for host in &lab.topology().hosts {
        let path = lab.paths().packages(&host.name).join(release.zip_name());
        packages.builder().write_zip(&release, &path)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_jit_build_takes_no_plain_package_and_the_traps_of_the_path_are_named() {
    // In two zones, as sites with two data centres have them.
    let version = INSTALLED.to_owned();
    let options = Options { version, hosts: 4, zones: true, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        put_package(lab, INSTALLED).await?;
        put_package(lab, JIT).await?;
        lab.wait_ready(JIT, &MORE).await?;
        let names = ["host43", "host44", "host45", "JIT"];
        let code = Code::VariantMismatch;
        lab.ensure_refused(&Refusal { to: PLAIN, more: &MORE, code, also: &[], names: &names })
            .await?;

        let assessed = lab.cli(&["assess", "--to", JIT]).await?;
        let said = suite::combined_output(&assessed);
        suite::print_line(&said);
        ensure!(assessed.code == Some(0), "something must be mended first: {said}");
        for trap in ["RISK", "users and rights", "no rollback", "do "] {
            ensure!(said.contains(trap), "`{trap}` is not named: {said}");
        }

        let observer = lab.observer()?;
        let id = lab.start_rollout(JIT, &MORE).await?;
        lab.wait_succeeded(&id, PLAIN, observer).await?;
        for node in &lab.cluster().nodes {
            let answer = lab.ddb(node.alias())?.as_guest().text("version()").await?;
            ensure!(answer.contains("LINUX_JIT"), "`{}` runs {answer}", node.alias());
        }
        Ok(())
    })
    .await;
}

/// A table in each engine.
const SITE: [&str; 2] = [
    "db = database(\"dfs://stock\", VALUE, 1..3, engine=\"TSDB\"); t = table(1:0, `id`x, [INT, INT]); \
     db.createPartitionedTable(t, `rows, `id, sortColumns=`x`id)",
    "db = database(\"dfs://clients\", VALUE, 1..3); t = table(1:0, `id`x, [INT, INT]); \
     db.createPartitionedTable(t, `rows, `id)",
];

/// Rows that the canary wrote in its first seconds, in the engine that the site's newest data is in.
const FIRST_ROWS: &str = "loadTable(\"dfs://grayfin_canary_tsdb\", \"rows\") where seq < 20";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn each_engine_in_use_is_tested_and_a_row_that_one_of_them_loses_halts_the_rollout() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let nodes = lab.data_nodes()?;
        for make in SITE {
            run_on_any(&nodes, make).await.map_err(anyhow::Error::msg)?;
        }
        let host = *lab.host_order().await?.first().context("a host")?;
        lab.restart_agent_with_stops(host, &["ledger.ended.up.after".to_owned()]).await?;
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(host).await?;
        lab.expect_row_loss();
        wait::until("rows to be deleted", NOTICE_LIMIT, || async {
            run_on_any(&nodes, &format!("delete from {FIRST_ROWS}")).await
        })
        .await?;
        lab.resume_agent(host).await?;
        lab.wait_halted(&id, &["GF0901", "acknowledged row(s) are missing: epoch", "in TSDB"])
            .await?;
        lab.steer("abort", &id).await?;
        let ended = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        ensure!(ended.state == RolloutState::Aborted, "{}", suite::summary(&ended));
        let engines = &ended.canary.engines;
        let lost = |name: &str| {
            let rows = engines.iter().find(|it| it.engine == name && it.verified > 0);
            rows.map(|rows| rows.lost).with_context(|| format!("no rows in {name}: {engines:?}"))
        };
        ensure!(lost("OLAP")? == 0 && lost("TSDB")? == ended.canary.lost, "{engines:?}");
        let seen = observer.stop();
        ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
        Ok(())
    })
    .await;
}
