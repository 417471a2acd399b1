//! How a server shows a site's workload: a startup script that fails, and a subscription with batches.

use std::fs;

use anyhow::{Context, ensure};
use grayfin_agent::host::logs::MARKERS;
use grayfin_agent::host::logs::scripts::{ScriptState, read_runs};
use lab_harness::Lab;
use rustix::process::Signal;
use standin::config::Role;

use super::assumptions::{
    CheckResult, NODE_LIMIT, WATCHED, becomes_true, client, column, node, process,
};
use super::{Trial, probes};

/// It fails only when it runs, so the lines before it take effect.
const FAILING_LINE: &str = "objByName(`trialMissing, true)";

/// How many lines of the log are kept, from the script's first.
const LINES_KEPT: usize = 10;

/// How many complete starts a log has.
pub(super) fn count_starts(log: &str) -> usize {
    MARKERS.iter().map(|it| log.matches(it).count()).sum()
}

/// Restarts a data node with a failing script, and leaves a working one for its next start.
/// Grayfin's own reader is the judge.
pub(super) async fn check_failed_script(lab: &Lab, trial: &mut Trial) -> CheckResult {
    let data_node = node(lab, Role::DataNode)?;
    let script = lab.home(data_node)?.join("startup.dos");
    let working = fs::read_to_string(&script).unwrap_or_else(|_| "version()\n".to_owned());
    let write_script = |text: &str| {
        fs::write(&script, text).with_context(|| format!("write `{}`", script.display()))
    };

    write_script(&format!("{working}\n{FAILING_LINE}\n"))?;
    let restart = async {
        let running = process(lab, data_node)?;
        running.signal(Signal::TERM);
        let has_ended = becomes_true(NODE_LIMIT, async || !running.is_alive()).await;
        ensure!(has_ended, "`{}` does not end", data_node.alias());

        // The node may count as healthy before it has read its script.
        let starts_before = count_starts(&probes::node_log(lab, data_node));
        lab.start_node(data_node).await?;
        becomes_true(NODE_LIMIT, async || {
            count_starts(&probes::node_log(lab, data_node)) > starts_before
        })
        .await;
        lab.wait_healthy().await
    };
    let restart = restart.await;
    write_script(&working)?;
    restart?;

    let log = probes::node_log(lab, data_node);
    let lines: Vec<&str> = log.lines().collect();
    let first = lines.iter().rposition(|it| it.contains("Executing the startup script"));
    let first = first.unwrap_or_else(|| lines.len().saturating_sub(LINES_KEPT));
    let kept = lines.iter().skip(first).take(LINES_KEPT).map(|it| (*it).to_owned());
    trial.logs.insert("a failing startup script".to_owned(), kept.collect());

    let copy = lab.paths().root().join("failed-script.txt");
    fs::write(&copy, &log)?;
    let Some(run) = read_runs(&copy, None)?.into_iter().next() else {
        return Ok((false, "the log names no script".to_owned()));
    };
    let error = if run.error.is_some() { "with" } else { "without" };
    let evidence = format!("Grayfin reads it as {:?}, {error} an error line", run.state);
    Ok((run.state == ScriptState::Failed, evidence))
}

/// What this creates is only in memory, and is lost with the restart that follows.
pub(super) async fn check_batched_flow(lab: &Lab) -> CheckResult {
    let node = client(lab, Role::DataNode)?;
    for table in ["batchSource", "batchTarget"] {
        node.run(&format!("share streamTable(1:0, [`id], [INT]) as {table}")).await?;
    }
    node.run(
        "subscribeTable(tableName=`batchSource, actionName=`batches, \
         handler=objByName(`batchTarget, true), msgAsTable=true, batchSize=200000, throttle=600)",
    )
    .await?;

    let counters = async |table: &str, name: &str| {
        let rows = node.eval(&format!("getStreamingStat().{table}")).await?;
        column(&rows, name)?.with_context(|| format!("`{table}` has no `{name}`"))
    };
    let before = counters("pubTables", "msgOffset").await?;
    node.run("tableInsert(objByName(`batchSource, true), table([1, 2, 3] as id))").await?;
    let has_advanced = becomes_true(WATCHED, async || {
        counters("pubTables", "msgOffset").await.is_ok_and(|it| it != before)
    })
    .await;

    let after = counters("pubTables", "msgOffset").await?;
    let processed = counters("subWorkers", "processedMsgCount").await?;
    let evidence = format!(
        "three rows took `msgOffset` from {before:?} to {after:?}; `processedMsgCount` is {processed:?}"
    );
    Ok((has_advanced, evidence))
}
