//! No failure hides another, and each names its cause.

use anyhow::ensure;
use lab_harness::{
    Options, Target,
    suite::{self, CANARY, TO},
};
use rustix::process::Signal;
use standin::{config::Role, faults::Kind};

use super::{choose, ensure_healthy, repair, wait_for_status};
use crate::repairs::{
    alarms::pause_after_first,
    repair::{options, run},
    transient_failures::wants_port,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_clean_restart_does_not_clear_refused_writes() {
    suite::in_lab(&options(), async |lab| {
        let (id, host, _) = pause_after_first(lab).await?;
        let node = lab.alias(host, Role::DataNode)?;
        lab.inject_fault(&node, Kind::RefuseInserts, TO)?;
        lab.wait_halted(&id, &["GF0428"]).await?;

        let target = Target::Node(node.clone());
        let stop_in_pause = async {
            wait_for_status(lab, "paused, ").await?;
            lab.signal(&target, Signal::TERM).await
        };
        let finish =
            repair(lab, "finish --override accepts-writes=x --override failed-version=x", 5);
        tokio::try_join!(finish, stop_in_pause)?;
        lab.restart(&target).await?;
        lab.wait_healthy().await?;

        let has_both =
            |text: &str| text.contains("writes through") && text.contains("clean shutdown");
        ensure!(has_both(&repair(lab, "acknowledge", 0).await?));
        ensure!(has_both(&run(lab, &["preflight", "--to", TO], 1).await?));

        lab.clear_fault(&node, Kind::RefuseInserts)?;
        let name = &lab.host(host)?.name;
        let clear = ["host", "acknowledge", name, "--clear-version", "--reason", "mended"];
        ensure!(has_both(&run(lab, &clear, 0).await?));
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_taken_port_needs_no_other_version() {
    suite::in_lab(&Options { netns: true, ..options() }, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let host = lab.host_order().await?[0];
        let release_port = wants_port(lab, host, Role::DataNode, "listen").await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_halted(&id, &["is taken by process", "Failed to bind"]).await?;
        ensure!(run(lab, &["explain"], 0).await?.contains("1. continue (recommended)"));

        lab.shell(host, &release_port).await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, TO).await
    })
    .await;
}
