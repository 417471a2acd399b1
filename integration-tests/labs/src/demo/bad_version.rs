//! `cargo demo --bad-version`: the new version starts well and fails every query. Grayfin must halt after one host,
//! and roll it back on command.

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    rollout::{RolloutState, RolloutStatus},
};
use standin::{config::Role, faults::Kind};

use super::{TO, Verdict, checks, print_line, run_rollout, site};
use crate::{Lab, observer::Report};

/// An older patch of the bad version.
pub(super) const FROM: &str = "2.00.8.10";

/// Makes `loadTable` fail on every data node, once that node is upgraded.
pub(super) fn inject_fault(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        lab.inject_fault(node.alias(), Kind::StrangeAnswer, &format!("loadTable@{TO}"))?;
    }
    Ok(())
}

pub(super) async fn check_all(
    lab: &Lab,
    status: &RolloutStatus,
    seen: &Report,
    verdict: &mut Verdict,
) -> anyhow::Result<()> {
    let first = status.hosts.first().context("the rollout has no host")?;
    let first = lab.host_number(&first.host)?;
    let failing = lab.alias(first, Role::DataNode)?;
    verdict.claim("the rollout halted, and names the node", check_halted(status, &failing));
    verdict.claim("only one host was stopped (observer)", check_one_host_stopped(lab, seen));
    verdict.claim("the other hosts run the old version", check_old_version(lab, first).await);
    verdict
        .claim("their data nodes answer with all rows", check_serving(lab, Some(&failing)).await);
    verdict.claim("the canary still writes", check_writing(lab, status).await);
    Ok(())
}

/// Types what the halt has offered.
pub(super) async fn roll_back(
    lab: &Lab,
    halted: &RolloutStatus,
    verdict: &mut Verdict,
) -> anyhow::Result<()> {
    let name = &lab.cluster().name;
    let command =
        ["repair", name, "--way", "rollback", "--accept-rollback-risk", "demo", "--confirm", name];
    print_line(&format!("4. grayfin rollout {} --yes", command.join(" ")));
    print_line(
        "   here the older patch starts on the newer files; no real server has confirmed that",
    );
    lab.cluster()
        .nodes
        .iter()
        .try_for_each(|node| lab.inject_fault(node.alias(), Kind::ReadNewerPatch, ""))?;
    let (status, seen) = run_rollout(lab, &command, false, verdict).await?;
    let aborted = lab.wait_state(halted.id.as_str(), RolloutState::Aborted).await?;
    verdict.claim("the canary lost no acknowledged row", checks::check_canary(&aborted));
    verdict.claim("only one host was stopped (observer)", check_one_host_stopped(lab, &seen));
    verdict
        .claim("every node answers with the old version", checks::check_versions(lab, FROM).await);
    verdict.claim("every data node answers with all rows", check_serving(lab, None).await);
    verdict.claim("the canary lost no acknowledged row", checks::check_canary(&status));
    verdict.claim("data, jobs and stream tables are there again", site::verify_contents(lab).await);
    Ok(())
}

fn check_halted(status: &RolloutStatus, node: &str) -> anyhow::Result<String> {
    let is_named =
        status.waiting.iter().any(|why| why.code == Code::NotServing && why.subject == node);
    ensure!(
        status.state == RolloutState::Halted && is_named,
        "it is {}: {:?}",
        status.state,
        status.waiting
    );
    Ok(node.to_owned())
}

fn check_one_host_stopped(lab: &Lab, seen: &Report) -> anyhow::Result<String> {
    let mut hosts = seen.downtime_by_host(&lab.cluster().name);
    hosts.retain(|_, spans| !spans.is_empty());
    let hosts: Vec<String> = hosts.into_keys().collect();
    ensure!(hosts.len() == 1, "{hosts:?}");
    Ok(hosts.concat())
}

async fn check_old_version(lab: &Lab, first: u8) -> anyhow::Result<String> {
    let mut names = Vec::new();
    for host in lab.topology().hosts.iter().filter(|host| host.number != first) {
        lab.check_host_version(host.number, FROM).await.map_err(anyhow::Error::msg)?;
        names.push(host.name.as_str());
    }
    Ok(names.join(", "))
}

async fn check_serving(lab: &Lab, failing: Option<&str>) -> anyhow::Result<String> {
    let mut aliases = Vec::new();
    for node in lab.cluster().with_role(Role::DataNode).filter(|node| Some(node.alias()) != failing)
    {
        site::verify_databases(lab, node.alias(), "").await?;
        aliases.push(node.alias());
    }
    Ok(aliases.join(", "))
}

async fn check_writing(lab: &Lab, halted: &RolloutStatus) -> anyhow::Result<String> {
    let before = halted.canary.acknowledged;
    let has_written = |now: &RolloutStatus| now.canary.acknowledged > before;
    let canary = lab.wait_status(halted.id.as_str(), "writing", has_written).await?.canary;
    ensure!(canary.lost == 0, "{canary:?}");
    Ok(format!("{} rows acknowledged", canary.acknowledged))
}
