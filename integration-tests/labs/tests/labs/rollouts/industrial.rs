//! An industrial site: three hosts with a controller, and three with a data and a compute node. It
//! has an HA stream table, endless collector jobs, a stream of short jobs, and flowing feeds.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context, bail, ensure};
use grayfin_types::{
    known_problems::{Severity, release_notes},
    plan::PlanResponse,
};
use lab_harness::{
    Lab, Options,
    load::run_on_any,
    suite::{self, NOTICE_LIMIT},
    wait,
};
use standin::{config::Role, faults::Kind};
use tokio::task::JoinSet;

use crate::{
    clients::{
        feeds::row_consent,
        official_client::{Client, python},
    },
    installation::packages::tell,
    repairs::{alarms::notifications, goals::ensure_healthy, repair::run},
    rollouts::{
        long_running_site::{paste, printed_command},
        restarts::{configure, save_live},
    },
};

const VERSIONS: [&str; 3] = ["3.00.2.4", "3.00.4.3", "3.00.5.1"];

const JOB_WAIT: Duration = Duration::from_secs(10);

const HA_TABLE: &str = "haStreamTable(2, table(1:0, [`time,`x], [TIMESTAMP,INT]), `sensors, 1000)";
const INSERT: &str = r#"tableInsert(objByName("sensors", true), table([now()] as time, [1] as x))"#;
const COUNT: &str = r#"exec count(*) from objByName("sensors", true)"#;

const STARTUP: &str = r#"share streamTable(1:0, [`x], [INT]) as readings
subscribeTable("", "readings", "toDfs")
submitJob("collector", "reads the plant", sleep, 3000000)
"#;
const POST_START: &str = r#"sleep(2000)
subscribeTable(getStreamingLeader(2), "sensors", "alerts")
"#;

fn options(version: &str, settings: &[&str]) -> Options {
    let streams = [
        "persistenceDir=streams",
        "maxPubConnections=64",
        "streamingRaftGroups=2:node43:node44:node45",
    ];
    Options {
        version: version.to_owned(),
        cluster_cfg: streams.iter().chain(settings).map(|line| (*line).to_owned()).collect(),
        policy_cfg: vec![format!("job_wait_ms={}", JOB_WAIT.as_millis())],
        ..Options::default()
    }
}

/// Returns the clients that submit the short jobs.
async fn start_workload(lab: &Lab) -> anyhow::Result<JoinSet<()>> {
    let nodes = lab.data_nodes()?;
    for script in [HA_TABLE, INSERT] {
        wait::until(script, NOTICE_LIMIT, || run_on_any(&nodes, script)).await?;
    }

    let mut clients = JoinSet::new();
    for node in lab.cluster().with_role(Role::DataNode) {
        let client = lab.ddb(node.alias())?;
        lab.inject_fault(node.alias(), Kind::StreamTraffic, "toDfs=flowing alerts=flowing")?;
        for (file, script) in [("startup.dos", STARTUP), ("postStart.dos", POST_START)] {
            fs::write(lab.home(node)?.join(file), script)?;
            client.run(script).await?;
        }
        clients.spawn(async move {
            loop {
                client.run(r#"submitJob("downsample", "", sleep, 3000)"#).await.ok();
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
        });
    }
    Ok(clients)
}

/// A client has submitted the collectors, so the script's name for them proves nothing. Returns the
/// options that accept their loss.
async fn accept_collectors(lab: &Lab, target: &str) -> anyhow::Result<String> {
    let screen = wait::until("the collectors to be old", NOTICE_LIMIT, async || {
        let output = lab.cli(&["preflight", "--to", target]).await.map_err(|it| it.to_string())?;
        let is_refused = output.out.matches("/batch_job/collector`.").count() == 3;
        if is_refused { Ok(output.out) } else { Err(output.out) }
    })
    .await?;
    suite::print_line(&screen);
    ensure!(!screen.lines().any(|it| it.trim().starts_with("grayfin rollout start")));

    let nodes = lab.cluster().with_role(Role::DataNode);
    Ok(nodes.map(|it| format!(" --accept-loss {}/batch_job/collector", it.alias())).collect())
}

async fn ensure_workload_runs(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.data_nodes()? {
        let jobs = node.texts("exec jobId from getRecentJobs() where isNull(endTime)").await?;
        ensure!(jobs.iter().any(|id| id.starts_with("collector")), "{jobs:?}");
        ensure!(node.texts("getStreamingStat().subWorkers.topic").await?.len() == 2);
        ensure!(node.number(COUNT).await? == 1);
    }
    Ok(())
}

/// The release notes that block, with their remedies.
fn blocking_notes(response: PlanResponse) -> Vec<(String, String)> {
    let risks = response.assessment.into_iter().flat_map(|it| it.risks);
    let blocking = risks.filter(|risk| risk.severity == Severity::Blocks);
    let listed = blocking.filter(|risk| release_notes().entry.iter().any(|it| it.id == risk.id));
    listed.map(|risk| (risk.id, risk.remedy)).collect()
}

async fn remove_setting(lab: &Lab, key: &str) -> anyhow::Result<()> {
    let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
    let mut lines = leader.texts("loadClusterNodesConfigs()").await?;
    lines.retain(|line| !line.contains(key));
    leader.run(&format!("saveClusterNodesConfigs({lines:?})")).await.map(drop)
}

/// Does what a release note's remedy says, while the nodes run.
async fn apply_remedy(lab: &Lab, id: &str, remedy: &str) -> anyhow::Result<()> {
    let lower = async |key: &str| {
        remove_setting(lab, key).await?;
        save_live(lab, &format!("{key}=1")).await
    };
    match id {
        "olap-cache-above-half" => lower("OLAPCacheEngineSize").await,
        "tsdb-cache-above-half" => lower("TSDBCacheEngineSize").await,
        "internal-licence-server-gone" => remove_setting(lab, "licenseServerSite").await,
        "streaming-ha-needs-cluster-name" => {
            for node in lab.cluster().with_role(Role::Controller) {
                configure(lab, node.host, "clusterName=trade")?;
            }
            save_live(lab, "clusterName=trade").await
        }
        "streaming-ha-log-folder" => {
            let lines = remedy.split(['«', '»']).nth(1).context("the remedy has no lines")?;
            for line in lines.split(' ') {
                save_live(lab, line).await?;
            }
            Ok(())
        }
        _ => bail!("the remedy of `{id}` has no test"),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn six_hosts_go_through_two_releases_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    let options = Options {
        dedicated_controllers: true,
        compute_nodes_per_host: 1,
        ..options(VERSIONS[0], &[])
    };
    suite::in_lab(&options, async |lab| {
        let _job_clients = start_workload(lab).await?;
        let notification_file = tell(lab).await?;
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(100).await?;

        // From the first upgrade on, the startup script submits them.
        let mut consents = Some(accept_collectors(lab, VERSIONS[1]).await?);
        for target in &VERSIONS[1..] {
            if *target == VERSIONS[2] {
                let screen = run(lab, &["assess", "--to", target], 1).await?;
                ensure!(screen.contains("node43.streamingHALogDir=/"));
                for (id, remedy) in blocking_notes(lab.preflight(target, &[]).await?) {
                    apply_remedy(lab, &id, &remedy).await?;
                }
            }

            // Preflight prints no command that accepts a loss.
            let command = match consents.take() {
                Some(consents) => format!(
                    "grayfin rollout start --to {target} --accept-compat-risk YOUR_REASON{consents} {}",
                    row_consent(lab).await?
                ),
                None => printed_command(lab, &["--to", target]).await?,
            };
            // The site's short jobs always overlap.
            let command = command + " --accept-loss short-jobs";
            let observer = lab.observer()?;
            let id = paste(lab, &command, "tested on staging\ny\n").await?;
            lab.ensure_restarts(&lab.wait_succeeded(&id, target, observer).await?, &[])?;
            run(lab, &["rollout", "status", &id], 0).await?;
            let mut caveats = lab.rollout_status(&id).await?.caveats;
            ensure!(caveats.accepted_losses.contains("short-jobs"), "{caveats:?}");
            caveats.accepted_losses.clear();
            caveats.accepted_row_losses.clear();
            ensure!(caveats.is_empty(), "{caveats:?}");
            ensure_workload_runs(lab).await?;
        }

        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await?;
        let notifications = notifications(&notification_file, "");
        ensure!(
            notifications.iter().all(|it| it["event"] == "ended" && it["urgent"] == false),
            "{notifications:?}"
        );
        ensure_healthy(lab, VERSIONS[2]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_remedy_of_every_blocking_release_note_works_on_running_nodes() {
    let settings =
        ["OLAPCacheEngineSize=3", "TSDBCacheEngineSize=3", "licenseServerSite=127.0.0.1:9"];
    suite::in_lab(&options("3.00.0.1", &settings), async |lab| {
        let target = VERSIONS[2];
        let consent = ["--accept-compat-risk", "a test"];
        let notes = blocking_notes(lab.preflight(target, &consent).await?);
        let all = release_notes().entry.iter().filter(|it| it.severity == Severity::Blocks);
        let ids = BTreeSet::from_iter(notes.iter().map(|(id, _)| id));
        ensure!(ids == all.map(|it| &it.id).collect(), "{ids:?}");
        let screen = run(lab, &["preflight", "--to", target], 1).await?;
        ensure!(screen.contains("set clusterName") && screen.contains("set streamingHALogDir"));

        // The new default holds no log.
        save_live(lab, "streamingHALogDir=log/streamingHALog").await?;
        lab.wait_preflight_refusal(target, &consent, &["GF0329", "log/streamLog"]).await?;
        remove_setting(lab, "streamingHALogDir").await?;

        for (id, remedy) in &notes {
            apply_remedy(lab, id, remedy).await?;
        }
        lab.wait_ready(target, &consent).await
    })
    .await;
}
