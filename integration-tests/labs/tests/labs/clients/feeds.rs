//! Feeds on healthy nights: they close, move and subscribe anew, and nobody is woken.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{
    Code,
    plan::PlanResponse,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::{
    Lab, Options,
    suite::{self, CANARY, TO},
    wait,
};
use standin::{config::Role, faults::Kind};

use crate::{
    clients::workload::wait_for,
    installation::packages::tell,
    repairs::{alarms::notifications, repair::run},
};

pub(crate) const TABLE: &str = "share streamTable(1:0, [`x], [INT]) as trades";
pub(crate) const SUBSCRIBE: &str = r#"subscribeTable("", "trades", "save")"#;

/// A feed that has flowed this long after a join may end as a closed market.
const SURVIVAL: Duration = Duration::from_secs(36);

fn options() -> Options {
    Options { cluster_cfg: vec!["maxPubConnections=64".to_owned()], ..Options::default() }
}

/// Runs a script on each data node, now and at each start.
pub(crate) async fn set_up(lab: &Lab, lines: &[&str]) -> anyhow::Result<()> {
    let script = lines.join("\n");
    for node in lab.cluster().with_role(Role::DataNode) {
        lab.ddb(node.alias())?.run(&script).await?;
        tokio::fs::write(lab.home(node)?.join("startup.dos"), &script).await?;
    }
    Ok(())
}

/// The option that accepts the loss of the rows and messages in memory, as `preflight` gives it.
pub(crate) async fn row_consent(lab: &Lab) -> anyhow::Result<String> {
    let output = lab.cli(&["preflight", "--restart", "--json"]).await?.out;
    let preflight = serde_json::from_str::<PlanResponse>(&output)?.preflight;
    let loss = preflight.and_then(|it| it.accept_loss).context("no loss of rows is offered")?;
    Ok(format!("--accept-loss={loss}"))
}

/// Messages arrive on these hosts, and on no other.
pub(crate) fn set_traffic(lab: &Lab, hosts: &[u8]) -> anyhow::Result<()> {
    lab.cluster().with_role(Role::DataNode).try_for_each(|node| {
        let rules = if hosts.contains(&node.host) { "save=flowing batch=flowing" } else { "" };
        lab.inject_fault(node.alias(), Kind::StreamTraffic, rules)
    })
}

async fn wait_for_plan(lab: &Lab, flowing: u8, unjudged: u8) -> anyhow::Result<()> {
    let line = format!("after each host: {flowing} busy; not awaited: {unjudged} idle");
    wait::until("the feeds to flow", suite::NOTICE_LIMIT, async || {
        let plan = lab.cli(&["plan", "--to", TO]).await.map_err(|it| it.to_string())?.out;
        let words = Vec::from_iter(plan.split_whitespace()).join(" ");
        if words.contains(&line) { Ok(()) } else { Err(plan) }
    })
    .await
}

pub(crate) fn started_hosts(status: &RolloutStatus) -> usize {
    status.hosts.iter().filter(|it| it.started_ms.is_some()).count()
}

fn waits_for(status: &RolloutStatus, code: Code) -> bool {
    status.waiting.iter().any(|why| why.code == code)
}

pub(crate) fn is_in_soak(status: &RolloutStatus, host_count: usize) -> bool {
    started_hosts(status) == host_count && waits_for(status, Code::Soaking)
}

/// Whether the rollout has been in its present wait for so long.
pub(crate) fn has_waited(status: &RolloutStatus, duration: Duration) -> bool {
    let elapsed = |since_ms| Duration::from_millis(wall_ms().saturating_sub(since_ms));
    status.waiting_since_ms.is_some_and(|since_ms| elapsed(since_ms) >= duration)
}

async fn ensure_nobody_woken(notification_file: &Path) -> anyhow::Result<()> {
    let has_ended = async || !notifications(notification_file, "\"ended\"").is_empty();
    wait::until_true("the last notification", suite::NOTICE_LIMIT, has_ended).await?;
    let all = notifications(notification_file, "");
    ensure!(all.iter().all(|it| it["urgent"] == false), "{all:?}");
    Ok(())
}

/// This version lists `idle` only at its publisher, and `batch` counts once a minute.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_market_that_closes_in_the_last_soak_wakes_nobody() {
    suite::in_lab(&options(), async |lab| {
        let batch = r#"subscribeTable("", "trades", "batch", batchSize=200000, throttle=60)"#;
        set_up(lab, &[TABLE, SUBSCRIBE, batch, r#"subscribeTable("", "trades", "idle")"#]).await?;
        set_traffic(lab, &[1, 2, 3])?;
        let notification_file = tell(lab).await?;
        wait_for_plan(lab, 2, 1).await?;

        let observer = lab.observer()?;
        let consent = row_consent(lab).await?;
        let id =
            lab.start_rollout(TO, &[&CANARY[..], &["--soak", "50s", &consent]].concat()).await?;
        lab.wait_status(&id, "to soak", |it| is_in_soak(it, 3) && has_waited(it, SURVIVAL)).await?;
        set_traffic(lab, &[])?;
        lab.wait_succeeded(&id, TO, observer).await?;

        run(lab, &["rollout", "status", &id, "--lang", "zh"], 0).await?;
        ensure!(run(lab, &["rollout", "status", &id], 0).await?.contains("a market closes"));
        let caveats = lab.rollout_status(&id).await?.caveats;
        ensure!(caveats.ended_feeds.len() == 6 && caveats.given_up.is_empty(), "{caveats:?}");
        ensure_nobody_woken(&notification_file).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_feed_may_move_and_subscribe_anew_and_a_resume_accepts_its_end() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        set_up(lab, &[TABLE, SUBSCRIBE]).await?;
        set_traffic(lab, &hosts[..1])?;
        let notification_file = tell(lab).await?;
        wait_for_plan(lab, 1, 0).await?;

        // The publisher fails over to the next host.
        let consent = row_consent(lab).await?;
        let flags = [&CANARY[..], &["--soak", "10s", "--pause-after", "first", &consent]].concat();
        let id = lab.start_in_order(&hosts, TO, &flags).await?;
        lab.wait_status(&id, "to soak", |it| is_in_soak(it, 1)).await?;
        set_traffic(lab, &hosts[1..2])?;
        lab.wait_state(&id, RolloutState::Paused).await?;

        // A job subscribes anew.
        let upgraded = lab.ddb(&lab.alias(hosts[0], Role::DataNode)?)?;
        upgraded.run(r#"unsubscribeTable("", "trades", "save")"#).await?;
        wait_for(lab, &id, Code::FeedStopped).await?;
        ensure!(run(lab, &["rollout", "status", &id], 0).await?.contains("and is gone"));
        upgraded.run(SUBSCRIBE).await?;
        lab.wait_status(&id, "to find it", |it| !waits_for(it, Code::FeedStopped)).await?;
        ensure!(!run(lab, &["rollout", "resume", &id], 0).await?.contains("accepted"));

        // This time the publisher does not come back.
        lab.wait_status(&id, "to soak", |it| is_in_soak(it, 2)).await?;
        set_traffic(lab, &[])?;
        wait_for(lab, &id, Code::FeedStopped).await?;
        run(lab, &["explain", &id, "--lang", "zh"], 0).await?;
        let screen = run(lab, &["rollout", "status", &id], 0).await?;
        ensure!(screen.contains("gets none now") && screen.contains("grayfin rollout resume"));
        let output = run(lab, &["rollout", "resume", &id], 0).await?;
        ensure!(output.contains("accepted the loss of") && output.contains("/trades/save"));

        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(lab.rollout_status(&id).await?.caveats.silent_feeds.len() == 1);
        ensure_nobody_woken(&notification_file).await
    })
    .await;
}
