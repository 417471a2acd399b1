//! Subscriptions, scheduled jobs and queries in a rollout. Each lab has a control, which must delay no host.

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::suite::{self, CANARY, TO};
use lab_harness::{Lab, Options};
use standin::{config::Role, faults::Kind};

use crate::{
    clients::feeds::row_consent,
    rollouts::restarts::{options, show},
};

pub(crate) async fn wait_for(lab: &Lab, id: &str, code: Code) -> anyhow::Result<RolloutStatus> {
    let waits = |status: &RolloutStatus| status.waiting.iter().any(|reason| reason.code == code);
    let status =
        lab.wait_status(id, "to wait", |status| waits(status) || status.state.is_final()).await?;
    ensure!(waits(&status), "{}", suite::summary(&status));
    Ok(status)
}

async fn events(lab: &Lab, id: &str) -> anyhow::Result<String> {
    show(lab, &["rollout", "watch", id, "--from", "1"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_failing_subscription_holds_the_next_host_back_and_an_idle_one_does_not() {
    let cluster_cfg = ["maxPubConnections=64", "subExecutors=3"].map(str::to_owned).to_vec();
    suite::in_lab(&Options { cluster_cfg, ..options() }, async |lab| {
        let set_traffic = |new: &str| {
            let rules = format!("{new} sums=flowing bars=flowing behind=replaying@{TO} behind=flowing broken=failing");
            lab.cluster()
                .with_role(Role::DataNode)
                .try_for_each(|node| lab.inject_fault(node.alias(), Kind::StreamTraffic, &rules))
        };
        set_traffic(&format!("sums=failing@{TO} bars=stuck@{TO}"))?;
        // `idle` shows the growing queue of `behind`.
        let workers = [("sums", 0), ("broken", 0), ("bars", 1), ("idle", 2), ("behind", 2)];
        let subscriptions = workers.map(|(action, worker)| {
            format!("subscribeTable(\"\", \"trades\", \"{action}\", hash={worker})")
        });
        let script = format!(
            "share streamTable(1:0, [`x], [INT]) as trades\n{}\n",
            subscriptions.join("\n")
        );
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.ddb(node.alias())?.run(&script).await?;
            tokio::fs::write(lab.home(node)?.join("startup.dos"), &script).await?;
        }
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &[&CANARY[..], &[&row_consent(lab).await?]].concat()).await?;
        let status = wait_for(lab, &id, Code::SubscriptionFails).await?;
        ensure!(status.hosts.iter().filter(|host| host.started_ms.is_some()).count() == 1);
        let output = show(lab, &["explain", &id]).await?;
        ensure!(
            output.contains("/trades/bars» was healthy before, and is stuck")
                && output.contains("1 more like this"),
            "{output}"
        );

        set_traffic("sums=failing")?;
        let has_error =
            |status: &RolloutStatus| suite::summary(status).contains("«Incompatible column type.»");
        lab.wait_status(&id, "to name the error", has_error).await?;
        set_traffic("")?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let screen = events(lab, &id).await?;
        // The summary names every subscription whose messages may be lost.
        let (events, _) = screen.split_once("the rollout has succeeded").context("no end")?;
        ensure!(
            ["/idle", "/behind", "/broken"].iter().all(|action| !events.contains(action)),
            "{events}"
        );
        Ok(())
    })
    .await;
}

async fn schedule(lab: &Lab, host: u8, name: &str, in_seconds: i64) -> anyhow::Result<()> {
    let time = jiff::ZonedDateTime::now()
        .checked_add(jiff::SignedDuration::from_secs(in_seconds))?
        .strftime("%H:%Mm")
        .to_string();
    let script = format!("scheduleJob(`{name}, `x, version, {time}, 2023.01.01, 2099.01.01, 'D')");
    lab.ddb(&lab.alias(host, Role::DataNode)?)?.run(&script).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_host_waits_for_a_job_that_is_due_and_not_for_that_of_tomorrow() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        for host in &hosts {
            schedule(lab, *host, "tomorrow", -600).await?;
        }
        schedule(lab, hosts[0], "settlement", 30).await?;
        let plan = show(lab, &["plan", "--to", TO]).await?;
        ensure!(plan.contains("«settlement» is due at") && !plan.contains("tomorrow"), "{plan}");
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        wait_for(lab, &id, Code::JobDue).await?;
        show(lab, &["explain", &id]).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = events(lab, &id).await?;
        ensure!(!events.contains("tomorrow") && !events.contains("missed"), "{events}");

        for minute in 0..3 {
            schedule(lab, hosts[0], &format!("bars{minute}"), minute * 60).await?;
        }
        let id =
            lab.start_restart(&[&CANARY[..], &["--override", "jobs-due=urgent"]].concat()).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(show(lab, &["rollout", "status", &id]).await?.contains("probably missed"));
        let file = lab.paths().root().join("report.html").display().to_string();
        lab.cli(&["rollout", "report", &id, "--output", &file]).await?;
        ensure!(tokio::fs::read_to_string(&file).await?.contains("Scheduled job, probably missed"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_query_is_awaited_up_to_the_limit_and_a_busy_client_is_not() {
    let options = Options { policy_cfg: vec!["job_wait_ms=20000".to_owned()], ..options() };
    suite::in_lab(&options, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.quiesce.before"]).await?;
        let nodes = hosts
            .iter()
            .map(|host| lab.alias(*host, Role::DataNode))
            .collect::<anyhow::Result<Vec<_>>>()?;
        let run_query = |node: &str, script: &'static str| {
            let client = lab.ddb(node)?.with_timeout(Duration::from_hours(1));
            anyhow::Ok(tokio::spawn(async move { client.run(script).await }))
        };
        let client = lab.ddb(&nodes[2])?;
        let busy = tokio::spawn(async move {
            loop {
                if client.run("sleep(50)").await.is_err() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        let finite = run_query(&nodes[0], "sleep(10000)")?;
        let endless = run_query(&nodes[1], "password = `hush; sleep(3000000)")?;
        lab.resume_agent(hosts[0]).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        busy.abort();
        finite.await?.context("the query that ends in time")?;
        ensure!(endless.await?.is_err());

        let events = events(lab, &id).await?;
        let mentions = |verb: &str| {
            [0, 1, 2].map(|host| {
                events.contains(&format!("{verb} the queries of «admin ({})»", nodes[host]))
            })
        };
        ensure!(
            mentions("for") == [true, true, false] && mentions("cut off") == [false, true, false],
            "{events}"
        );
        ensure!(
            events.contains("up to 20 s")
                && events.contains("MEMORY BEFORE")
                && !events.contains("hush"),
            "{events}"
        );
        Ok(())
    })
    .await;
}
