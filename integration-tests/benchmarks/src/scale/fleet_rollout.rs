//! The coordinator's resource use in a fleet rollout over hundreds of clusters.

use std::time::{Duration, Instant};

use anyhow::ensure;
use grayfin_proto::{
    v1::{CampaignName, CampaignStart, FleetSettings, fleet_client::FleetClient},
    wire::documents,
};
use grayfin_types::Code;
use grayfin_types::fleet::{
    FleetConfig, FleetRequest, FleetRolloutStatus, RolloutOptions, Strategy, Wave,
};
use grayfin_types::plan::CanarySpec;

use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::{Arguments, idle, record_row};
use crate::table::{Figure, Goal, Row, kib, ms};
use lab_harness::demo::print_line;
use lab_harness::suite::TO;
use lab_harness::wait;

/// Hosts of each cluster.
pub(super) const HOSTS: usize = 3;
/// The strategy's name.
const STRATEGY: &str = "bench";
/// For every cluster to be checked: a few at a time are.
const CHECKED_MAX: Duration = Duration::from_secs(300);

/// Measures the coordinator's memory, and one decision. It decides once a second, so that is what it uses of the
/// processor in each second beyond what it used before the fleet rollout.
pub(super) async fn measure(
    arguments: &Arguments,
    site: &CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let (mut rows, clusters) = (Vec::new(), arguments.clusters);
    let fleet = Fleet::start(site);
    fleet.spawn_clusters(site, ("f", clusters * HOSTS), false)?;
    fleet.wait_connected(clusters * HOSTS).await?;
    fleet.wait_probed().await?;
    let time = Duration::from_secs(arguments.idle_seconds);
    let before = idle::watch_one(site.process()?, time).await?;
    let began = Instant::now();
    start(site).await?;
    print_line(&format!(
        "    {clusters} clusters were checked after {} s",
        began.elapsed().as_secs()
    ));
    tokio::time::sleep(Duration::from_secs(arguments.settle_seconds)).await;
    let after = idle::watch_one(site.process()?, time).await?;
    let what = format!("coordinator with a fleet rollout over {clusters} clusters, resident");
    let memory = Row::new(what, kib(after.memory.resident))
        .with_baseline("before it", Some(kib(before.memory.resident)));
    record_row(&mut rows, memory.with_goal(Goal::Below(kib(256 << 10))));
    // A hundredth of a second is ten milliseconds.
    let decision_ms = (after.cpu_percent - before.cpu_percent).max(0.0) * 10.0;
    let decision = Row::new("one decision of that fleet rollout", Figure::Ms(decision_ms));
    let note = format!(
        "{:.1} % of a processor before the fleet rollout, {:.1} % with it",
        before.cpu_percent, after.cpu_percent
    );
    record_row(&mut rows, decision.with_goal(Goal::Below(ms(20))).with_note(note));
    Ok(rows)
}

/// Starts a fleet rollout and returns when every cluster is checked: its only wave waits for an approval then.
async fn start(site: &CoordinatorProcess) -> anyhow::Result<()> {
    let mut client = FleetClient::new(site.tls_files("operator").channel(&site.address)?);
    let wave = Wave { approval: true, ..Wave::catch_all("all") };
    let strategies = [(STRATEGY.to_owned(), Strategy { waves: vec![wave] })].into();
    let settings = FleetConfig { strategies, ..FleetConfig::default() };
    let message = FleetSettings {
        request_id: "bench-settings".to_owned(),
        settings: Some(documents::to_document(&settings)),
    };
    let answer = client.apply(message).await?.into_inner();
    ensure!(answer.accepted, "{}: {}", answer.code, answer.why);
    let request = FleetRequest {
        target: TO.to_owned(),
        strategy: STRATEGY.to_owned(),
        options: RolloutOptions { canary: CanarySpec::Off, ..RolloutOptions::default() },
    };
    let message = CampaignStart {
        request_id: "bench-campaign".to_owned(),
        request: Some(documents::to_document(&request)),
    };
    let started = client.start(message).await?.into_inner();
    ensure!(!started.campaign.is_empty(), "{}: {}", started.code, started.why);
    wait::until("every cluster to be checked", CHECKED_MAX, || async {
        let answer = client.clone().status(CampaignName::default()).await;
        let answer = answer.map_err(|status| status.to_string())?;
        let status: FleetRolloutStatus = documents::read("CampaignStatus", Some(answer.get_ref()))
            .map_err(|error| error.to_string())?;
        if status.code == Some(Code::ApprovalMissing) { Ok(()) } else { Err(status.text) }
    })
    .await
}
