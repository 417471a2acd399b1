//! The trial of a whole cluster's upgrade: on three hosts it runs, and on one host Grayfin must refuse it.

use std::path::Path;

use anyhow::{Context, ensure};
use grayfin_types::Code;
use grayfin_types::rollout::RolloutState;
use lab_harness::demo::{self, Verdict, print_line};
use lab_harness::suite::combined_output;
use lab_harness::vendor::{self, Vendor};
use lab_harness::{Lab, Options};

use super::{Trial, assumptions, probes, rollback, rollouts};

pub(super) const UPGRADE: &str = "an upgrade of three hosts with their controllers";
const REFUSAL: &str = "Grayfin's refusal to stop the only controller";

pub(super) async fn run_on_one_host(trial: &mut Trial, vendor: &Vendor, folder: &Path) {
    trial.expect_part(REFUSAL);
    trial.skip_part("any rollout", "it needs two hosts");
    let options = super::with_one_controller(trial, vendor, 1);
    print_line("1. starting a cluster of one host …");
    run(trial, &folder.join(super::ONE_HOST_DIR), &options).await;
}

pub(super) async fn run_on_three_hosts(
    trial: &mut Trial,
    vendor: &Vendor,
    new: &Path,
    folder: &Path,
) {
    trial.expect_part(UPGRADE);
    let mut options = super::base_options(vendor);
    demo::site::configure(&mut options);
    // 3.00.5 has another name for it, and another default.
    let folders = ["streamingHADir", "streamingHALogDir"].map(|key| format!("{key}=streamLog"));
    options.cluster_cfg.extend(folders);
    // One page of the manual wants it here, too.
    options.cluster_cfg.push("clusterName=trade".to_owned());
    print_line("1. starting a cluster of three hosts …");
    if !run(trial, &folder.join(super::LAB_DIR), &options).await {
        print_line(
            "   If the licence allows too few nodes, use `--two-hosts`, or `--licence FILE`.",
        );
        return;
    }
    print_line(
        "5. starting a second cluster, of the new version, with zones, an MVCC group and Orca …",
    );
    let lab = super::bring_up(
        trial,
        &folder.join(super::ZONES_DIR),
        &assumptions::with_zones(vendor, new),
    )
    .await;
    let Some(lab) = trial.record_error("start the second cluster", lab) else { return };
    Box::pin(assumptions::check_zones(&lab, trial)).await;
    Box::pin(assumptions::check_orca(&lab, trial)).await;
    trial.record_answer(
        &assumptions::GROUP_GRANT,
        Box::pin(assumptions::check_compute_group(&lab)).await,
    );
    trial.record_error("take the lab down", lab.down_keeping_files());
}

/// Returns whether the cluster has started.
async fn run(trial: &mut Trial, folder: &Path, options: &Options) -> bool {
    let lab = super::bring_up(trial, folder, options).await;
    let Some(lab) = trial.record_error("start the cluster", lab) else { return false };
    let is_alone = options.hosts == 1;
    if !is_alone {
        trial.record_error("make tables, jobs and stream tables", demo::site::populate(&lab).await);
    }
    print_line("2. asking what a rollout asks …");
    probes::record_doctor(&lab, trial, "before").await;
    print_line("3. asking what only a real server can answer, with a stop and a start by hand …");
    super::ask_questions(&lab, trial).await;
    print_line("4. upgrading …");
    let result = if is_alone {
        Box::pin(expect_refusal(&lab, trial)).await
    } else {
        Box::pin(upgrade(&lab, trial)).await
    };
    trial.record_part(if is_alone { REFUSAL } else { UPGRADE }, result);
    super::record_installation(&lab, trial).await;
    probes::record_log_lines(&lab, trial, true);
    // Last: it may leave a host down.
    let result = Box::pin(rollback::check_older_patch(&lab, trial)).await;
    trial.record_error("try the older patch", result);
    trial.record_answer(&assumptions::ADDED_VOLUME, assumptions::check_added_volume(&lab).await);
    trial.record_error("take the lab down", lab.down_keeping_files());
    true
}

fn target_version(lab: &Lab) -> anyhow::Result<String> {
    let [_, new] = lab.options().vendor.packages().context("no packages are named")?;
    Ok(vendor::version(new)?.to_string())
}

async fn expect_refusal(lab: &Lab, trial: &mut Trial) -> anyhow::Result<String> {
    print_line("   With one controller nothing can be upgraded host by host: Grayfin must refuse.");
    let to = target_version(lab)?;
    let code = Code::QuorumAtRisk;
    // The host agent needs a moment to see the nodes that were started by hand.
    assumptions::becomes_true(assumptions::NODE_LIMIT, async || {
        let output = lab.cli(&["preflight", "--to", &to]).await;
        output.is_ok_and(|it| it.out.contains(code.as_str()))
    })
    .await;

    let plan =
        lab.cli(&["plan", "--verbose", "--to", &to, "--accept-compat-risk", "a trial"]).await?;
    trial.plan = plan.out.lines().chain(plan.err.lines()).map(str::to_owned).collect();
    ensure!(
        plan.code == Some(1) && plan.out.contains(code.as_str()),
        "`grayfin plan` does not refuse with {code}: {}",
        combined_output(&plan)
    );
    Ok(format!("`grayfin plan` names {code}"))
}

/// The rollout. It pauses after its first host, for the question about two versions.
async fn upgrade(lab: &Lab, trial: &mut Trial) -> anyhow::Result<String> {
    let to = target_version(lab)?;
    let start = ["start", "--to", &to, "--pause-after", "first"];
    let mut waivers = vec![("--accept-compat-risk", "a trial".to_owned())];
    rollouts::obtain_consents(lab, trial, &start[1..], &mut waivers).await?;

    let log = assumptions::logged_starts(lab);
    let observer = lab.observer()?;
    let id = rollouts::begin(lab, trial, &start, &waivers).await?;
    let mut status = Box::pin(rollouts::follow(lab, trial, &id, 1)).await?;
    if status.state == RolloutState::Paused {
        assumptions::check_mixed_versions(lab, trial).await;
        lab.steer("resume", &id).await?;
        status = Box::pin(rollouts::follow(lab, trial, &id, status.last_seq.0 + 1)).await?;
    }

    let seen = observer.stop();
    assumptions::check_new_log(lab, trial, status.hosts.iter().any(|it| it.backup.is_some()), &log);
    let mut verdict = Verdict::default();
    let number = to.split('_').next().unwrap_or(&to);
    demo::checks::check_all(lab, &status, &seen, number, &mut verdict).await;
    verdict.claim(
        "data, jobs and stream tables are there again",
        demo::site::verify_contents(lab).await,
    );
    ensure_proven(&verdict)?;
    Ok(format!("canary rows: {}", demo::checks::check_canary(&status)?))
}

/// The report needs the evidence: a check also fails when the machine was too busy to measure.
fn ensure_proven(verdict: &Verdict) -> anyhow::Result<()> {
    let failed: Vec<&str> = verdict.failed.iter().map(|it| it.message.as_str()).collect();
    ensure!(failed.is_empty(), "not proven: {}", failed.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn the_report_has_the_evidence_of_every_failed_check() {
        let mut verdict = Verdict::default();
        verdict.claim("the rollout succeeded", Ok("3 hosts".to_owned()));
        ensure_proven(&verdict).unwrap();
        verdict.claim("never two hosts down", Err(anyhow!("too few samples")));
        verdict.claim("no row was lost", Err(anyhow!("2 of 9 are missing")));
        assert_eq!(
            ensure_proven(&verdict).unwrap_err().to_string(),
            "not proven: never two hosts down: too few samples; no row was lost: 2 of 9 are missing"
        );
    }
}
