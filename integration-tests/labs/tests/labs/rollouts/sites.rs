//! Sites as the vendor's manual describes them: a host made of a copy of another one, lines of the site's own in
//! `dolphindb.dos`, a node that somebody started by typing its command, zones, compute groups, streams, another product.

use std::fs;

use anyhow::{Context, ensure};
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, TO, options};
use lab_harness::{Lab, Options, wait};
use standin::config::Role;

use crate::preflight::variants::put_package;

/// A host without a controller.
const NEW: u8 = 4;

fn lines<const N: usize>(lines: [&str; N]) -> Vec<String> {
    lines.map(str::to_owned).to_vec()
}

/// Waits until `preflight` says all of this, in its notes or as a remedy.
async fn is_told(lab: &Lab, words: &[&str]) -> anyhow::Result<()> {
    wait::until("`preflight` to tell it", NOTICE_LIMIT, || async {
        let answer = lab.preflight(TO, &CANARY).await.map_err(|error| format!("{error:#}"))?;
        let reasons = answer.findings.iter().flat_map(|finding| finding.decision.reasons());
        let notes = answer.preflight.iter().flat_map(|preflight| &preflight.notes);
        let told: Vec<&str> =
            notes.map(String::as_str).chain(reasons.map(|reason| reason.remedy.as_str())).collect();
        let is_missing = |word: &&&str| !told.iter().any(|line| line.contains(**word));
        let missing: Vec<&&str> = words.iter().filter(is_missing).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("no {missing:?} in {told:?}")) }
    })
    .await
}

/// The new host has the first one's `controller.cfg`, as its directory was copied.
async fn copied_file_claims_nothing(lab: &Lab) -> anyhow::Result<()> {
    let work =
        |host: u8| Ok::<_, anyhow::Error>(lab.paths().work(&lab.host(host)?.name, lab.cluster()));
    let name = "config/controller.cfg";
    let file = work(NEW)?.join(name);
    fs::copy(work(1)?.join(name), &file)?;
    let file = file.display();
    lab.shell(NEW, &format!("chown --reference=$(dirname {file}) {file}")).await?;
    lab.restart_agent(NEW).await?;
    lab.wait_hosts_connected().await?;
    lab.wait_ready(TO, &CANARY).await
}

/// The upgrade would replace them.
async fn own_lines_are_named(lab: &Lab) -> anyhow::Result<()> {
    let server = lab.paths().server(&lab.host(2)?.name, lab.cluster());
    let file = server.join("dolphindb.dos").display().to_string();
    lab.shell(2, &format!("echo 'loadPlugin(\"/opt/site/PluginRates.txt\")' >> {file}")).await?;
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0326", &file, "`loadPlugin…`"]).await?;
    lab.shell(2, &format!("sed -i '$d' {file}")).await?;
    lab.wait_ready(TO, &CANARY).await
}

/// Takes the script away by which an agent was started, and writes into `agent.toml` what the message says.
async fn typed_command_is_kept(lab: &Lab) -> anyhow::Result<()> {
    let host = lab.host(NEW)?;
    let script = lab.paths().work(&host.name, lab.cluster()).join("startAgent.sh");
    fs::remove_file(script)?;
    lab.wait_preflight_refusal(TO, &CANARY, &["GF0316", &host.name, "startAgent.sh"]).await?;
    let against = suite::blocking_reasons(&lab.preflight(TO, &CANARY).await?).join("\n");
    let told = against.split('`').find(|it| it.starts_with("start_ddb_agent = ["));
    let told = told.with_context(|| format!("no command is told: {against}"))?;
    let config = lab.paths().agent(&host.name).join("agent.toml");
    let text = fs::read_to_string(&config)?;
    let table = "[[installation]]\n";
    ensure!(text.contains(table) && !text.contains("start_ddb_agent"), "{text}");
    fs::write(&config, text.replace(table, &format!("{table}{told}\n")))?;
    lab.restart_agent(NEW).await?;
    lab.wait_hosts_connected().await?;
    lab.wait_ready(TO, &CANARY).await
}

/// Hosts have addresses of their own only in networks of their own, which need root: elsewhere this is skipped with a
/// message.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_site_that_followed_the_manual_is_understood_and_upgraded() {
    let options = Options { hosts: NEW, netns: true, ..options() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        copied_file_claims_nothing(lab).await?;
        own_lines_are_named(lab).await?;
        typed_command_is_kept(lab).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.ensure_eventual_success(&id, TO, observer).await?;
        Ok(())
    })
    .await;
}

/// `localSite=address:port:alias,agent`, as people copy it from `cluster.nodes`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_role_behind_an_alias_keeps_no_cluster_from_being_upgraded() {
    suite::in_lab(&options(), async |lab| {
        for host in &lab.topology().hosts {
            let file = lab.paths().work(&host.name, lab.cluster()).join("config/agent.cfg");
            let add = format!("sed -i '/^localSite=/s/$/,agent/' {}", file.display());
            lab.shell(host.number, &add).await?;
            ensure!(fs::read_to_string(file)?.contains(",agent\n"), "the line has not changed");
            lab.restart_agent(host.number).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn metadata_beside_the_start_scripts_belongs_to_the_backup() {
    suite::in_lab(&options(), async |lab| {
        let host = lab.host(1)?;
        let work = lab.paths().work(&host.name, lab.cluster());
        let make = ["sh", "-c", "mkdir dfsMeta && echo large > dfsMeta/DFSMasterMetaCheckpoint.0"];
        let made = lab.run_as_database(host, work.clone(), &make, NOTICE_LIMIT).await?;
        ensure!(made.is_success(), "{made:?}");
        let plan = lab.plan(TO, &CANARY).await?;
        let parts = &plan.host(&host.name.parse()?).context("it is planned")?.backup;
        let part = parts.iter().find(|part| work.join("dfsMeta") == part.path);
        let part = part.with_context(|| format!("it is left out: {parts:?}"))?;
        ensure!(part.bytes.known() == Some(&Some(6)), "it is named, and not copied: {part:?}");
        Ok(())
    })
    .await;
}

/// From 3.00.5 on, only the publisher knows of it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_subscription_of_a_node_that_publishes_nothing_is_not_forgotten() {
    let cluster_cfg = lines(["node43.maxPubConnections=64"]);
    suite::in_lab(
        &Options { version: "3.00.5".to_owned(), cluster_cfg, ..options() },
        async |lab| {
            let (publisher, subscriber) =
                (lab.alias(1, Role::DataNode)?, lab.alias(2, Role::DataNode)?);
            let share = "share streamTable(1:0, [`time,`x], [TIMESTAMP,INT]) as trades";
            lab.ddb(&publisher)?.run(share).await?;
            let subscribe = format!("subscribeTable(\"{publisher}\", \"trades\", \"sums\")");
            lab.ddb(&subscriber)?.run(&subscribe).await?;
            let lost = format!("{subscriber}/subscription/");
            lab.wait_preflight_refusal("3.00.5.1", &CANARY, &["memory-loss", &lost, "trades/sums"])
                .await
        },
    )
    .await;
}

/// One zone has as many data nodes as replicas.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn one_zone_may_be_short_while_a_host_is_down() {
    suite::in_lab(&Options { hosts: 4, zones: true, ..options() }, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        is_told(lab, &["renameTable"]).await
    })
    .await;
}

/// Each host has as many data nodes as a chunk has replicas, and each zone keeps one of them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn zones_keep_the_canarys_replicas_apart() {
    let controller_cfg = lines(["east.dfsReplicationFactor=1", "dfsReplicaReliabilityLevel=0"]);
    let options =
        Options { hosts: 4, data_nodes_per_host: 2, zones: true, controller_cfg, ..options() };
    suite::in_lab(&options, async |lab| lab.wait_ready(TO, &CANARY).await).await;
}

/// `clusterName` stands where the page about streams puts it, and the nodes' memory has no limit.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn where_the_manual_is_unclear_settings_are_risks_and_block_nothing() {
    let cluster_cfg = lines([
        "clusterName=trade",
        "streamingRaftGroups=2:node43:node44:node45",
        "streamingHADir=streamLog",
        "streamingHALogDir=streamLog",
        "persistenceDir=streams",
        "maxPubConnections=64",
        "maxMemSize=0",
    ]);
    let options = Options { version: "3.00.4.1".to_owned(), cluster_cfg, ..options() };
    suite::in_lab(&options, async |lab| {
        put_package(lab, "3.00.5").await?;
        let more = ["--accept-compat-risk", "it was tried on a test cluster"];
        lab.wait_ready("3.00.5", &more).await?;
        let risks =
            lab.preflight("3.00.5", &more).await?.assessment.context("it is assessed")?.risks;
        for id in ["streaming-ha-cluster-name-in-one-place", "tsdb-cache-without-memory-limit"] {
            ensure!(risks.iter().any(|risk| risk.id == id), "no `{id}` in {risks:?}");
        }
        Ok(())
    })
    .await;
}

/// Every chunk has a replica on each host, and each compute group lies on one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_impact_on_clients_of_a_host_going_down_is_shown_in_advance() {
    let options =
        Options { replication: 3, compute_nodes_per_host: 1, compute_groups: true, ..options() };
    let words = ["without `highAvailability`", "compute group `group2` are on host44", "may fail"];
    suite::in_lab(&options, async |lab| is_told(lab, &words).await).await;
}

/// Only its licence tells it from other servers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_server_for_graphics_processors_is_not_replaced_by_an_ordinary_one() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let host = lab.host(2)?;
        let licence = lab.paths().server(&host.name, lab.cluster()).join("dolphindb.lic");
        let shark = fs::read_to_string(&licence)?.replace("\"DOLPHIN\"", "\"SHARK\"");
        fs::write(licence, shark)?;
        lab.wait_preflight_refusal(TO, &CANARY, &["variant", &host.name, "Shark"]).await
    })
    .await;
}
