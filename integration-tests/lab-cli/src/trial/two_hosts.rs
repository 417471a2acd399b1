//! The trial for the free licence: one controller, and two hosts with a data node each.
//!
//! Grayfin never stops the only controller. So the trial changes that host by hand, and Grayfin the other one.

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use grayfin_types::rollout::{RolloutState, RolloutStatus};
use grayfin_types::{Code, DdbVersion};
use lab_harness::demo::{checks, print_line, site};
use lab_harness::vendor::{self, Vendor};
use lab_harness::{Lab, suite};
use standin::config::Role;

use super::assumptions::{self, OLDER_PATCH};
use super::rollouts::{self, Request};
use super::{LicenceRefusal, Trial, manual_steps, probes, rollback};

const CONTROLLER_HOST: u8 = 1;
const DATA_HOST: u8 = 2;

const CLUSTER: &str = "a cluster of two hosts";
pub(super) const RESTART: &str = "Grayfin's restart of host44";
const MANUAL_UPGRADE: &str = "the upgrade of host43 by hand";
pub(super) const UPGRADE: &str = "Grayfin's upgrade of host44";
const MANUAL_ROLLBACK: &str = "the rollback of host43 by hand";
pub(super) const ROLLBACK: &str = "Grayfin's rollback of host44";
const STEPS: [&str; 5] = [RESTART, MANUAL_UPGRADE, UPGRADE, MANUAL_ROLLBACK, ROLLBACK];

/// Two versions between which a rolling upgrade can be tried.
#[derive(Debug)]
pub(super) struct Versions {
    old: DdbVersion,
    new: DdbVersion,
}

impl Versions {
    pub(super) fn new(old: &Path, new: &Path) -> anyhow::Result<Self> {
        let (old, new) = (vendor::version(old)?, vendor::version(new)?);
        ensure!(
            old.numbers() < new.numbers(),
            "{old} is not older than {new}: `--server` takes the older package, `--to-server` the newer one"
        );
        ensure!(
            old.release()[0] == new.release()[0],
            "{old} and {new} do not talk to each other: take two packages of one major line"
        );
        ensure!(
            new.is_successor_variant(&old, cfg!(target_arch = "aarch64")),
            "{new} cannot replace {old}: take two packages of one build (plain, JIT or ABI)"
        );
        Ok(Self { old, new })
    }

    fn is_patch(&self) -> bool {
        self.old.release() == self.new.release()
    }
}

/// Returns whether the cluster has started.
pub(super) async fn run(
    trial: &mut Trial,
    vendor: &Vendor,
    versions: &Versions,
    folder: &Path,
) -> bool {
    [CLUSTER].iter().chain(&STEPS).for_each(|part| trial.expect_part(part));
    let folder = folder.join(super::LAB_DIR);
    let mut options = super::with_one_controller(trial, vendor, 2);
    // The manual does not say where a relative path begins.
    options.cluster_cfg.extend([43, 44].map(|number| {
        format!("node{number}.persistenceDir={}/host{number}/ddb/server/clusterDemo/data/node{number}/streams", folder.display())
    }));
    print_line(&format!("1. starting {} on two hosts; host43 has the controller …", versions.old));
    let lab = match super::bring_up(trial, &folder, &options).await {
        Ok(lab) => lab,
        Err(error) => {
            if error.is::<LicenceRefusal>() {
                print_line(&format!("   {error}"));
                trial.skip_part(CLUSTER, &error.to_string());
            } else {
                trial.record_part(CLUSTER, Err(error));
            }
            STEPS.iter().for_each(|part| trial.skip_part(part, "it needs two hosts"));
            return false;
        }
    };
    trial.record_part(CLUSTER, Ok(describe_licence(&lab).await));
    Box::pin(
        Scenario { lab: &lab, trial, versions, databases: Vec::new(), has_streams: false }.run(),
    )
    .await;
    probes::record_log_lines(&lab, trial, true);
    trial.record_answer(&assumptions::ADDED_VOLUME, assumptions::check_added_volume(&lab).await);
    trial.record_error("take the lab down", lab.down_keeping_files());
    true
}

async fn describe_licence(lab: &Lab) -> String {
    let mut limits = Vec::new();
    for key in ["maxNodes", "maxCoresPerNode", "maxMemoryPerNode"] {
        let value = async {
            assumptions::leader(lab).await?.number(&format!("license()[\"{key}\"]")).await
        };
        limits.push(
            value.await.map_or_else(|_| format!("{key} unknown"), |it| format!("{key}={it}")),
        );
    }
    format!("its licence has {}", limits.join(", "))
}

struct Scenario<'a> {
    lab: &'a Lab,
    trial: &'a mut Trial,
    versions: &'a Versions,
    /// The suffixes of the databases that could be made.
    databases: Vec<&'static str>,
    has_streams: bool,
}

impl Scenario<'_> {
    async fn run(mut self) {
        let (lab, Versions { old, new }) = (self.lab, self.versions);
        self.create_databases("").await;
        let streams = async {
            site::create_jobs_and_streams(lab).await?;
            site::verify_contents(lab).await
        };
        self.has_streams =
            self.trial.record_error("make jobs and stream tables", streams.await).is_some();
        probes::record_doctor(lab, self.trial, "before").await;

        print_line("2. Grayfin restarts host44 …");
        Box::pin(self.roll_out(RESTART, Request::Restart { host: "host44" }, old)).await;
        self.recover().await;

        print_line(
            "3. asking what only a real server can answer, with a stop and a start by hand …",
        );
        super::ask_questions(lab, self.trial).await;

        print_line(&format!("4. upgrading host43 to {new} by the vendor's steps …"));
        let result = Box::pin(self.upgrade_by_hand()).await;
        self.trial.record_part(MANUAL_UPGRADE, result);
        let is_upgraded = manual_steps::verify_version(lab, CONTROLLER_HOST, new).await.is_ok();
        let mut status = None;
        if is_upgraded {
            self.recover().await;
            print_line("5. Grayfin upgrades host44 …");
            let request =
                Request::Upgrade { to: &new.to_string(), is_patch: self.versions.is_patch() };
            status = Box::pin(self.roll_out(UPGRADE, request, new)).await;
        } else {
            self.trial.skip_part(UPGRADE, "host43 does not run the new version");
        }
        super::record_installation(lab, self.trial).await;

        let obstacle = if !self.versions.is_patch() {
            rollback::NEEDS_PATCH
        } else if !is_upgraded {
            "host43 does not run the new version"
        } else {
            return Box::pin(self.roll_back(status.as_ref())).await;
        };
        self.trial.record_answer(&OLDER_PATCH, Err(anyhow!(obstacle)));
        for part in [MANUAL_ROLLBACK, ROLLBACK] {
            self.trial.skip_part(part, obstacle);
        }
    }

    async fn create_databases(&mut self, suffix: &'static str) {
        let result = async {
            site::create_databases(
                self.lab,
                &self.lab.alias(CONTROLLER_HOST, Role::DataNode)?,
                suffix,
            )
            .await
        };
        let created = self.trial.record_error("make the databases", result.await);
        self.databases.extend(created.map(|()| suffix));
    }

    /// Starts what the last part has left down, so that the next one can run.
    async fn recover(&mut self) {
        let result = async {
            manual_steps::start(self.lab, CONTROLLER_HOST).await?;
            manual_steps::start(self.lab, DATA_HOST).await?;
            self.lab.wait_healthy().await
        };
        self.trial
            .record_error("make the cluster healthy for the next part", Box::pin(result).await);
    }

    async fn upgrade_by_hand(&mut self) -> anyhow::Result<String> {
        let lab = self.lab;
        let [_, package] = lab.options().vendor.packages().context("no packages are named")?;
        manual_steps::stop(lab, self.trial, CONTROLLER_HOST).await?;
        self.trial.record_error(
            "back up the metadata",
            manual_steps::back_up_metadata(lab, CONTROLLER_HOST).await,
        );
        let script = manual_steps::run_upgrade_script(lab, CONTROLLER_HOST, package).await;
        let mut method = "`upgrade.sh`";
        if self.trial.record_error("upgrade with `upgrade.sh`", script).is_none() {
            manual_steps::copy_software(lab, CONTROLLER_HOST, package).await?;
            method = "copying the files";
        }
        let starts = assumptions::logged_starts(lab);
        let started = manual_steps::start(lab, CONTROLLER_HOST).await;
        assumptions::check_new_log(lab, self.trial, started.is_ok(), &starts);
        started?;
        manual_steps::verify_version(lab, CONTROLLER_HOST, &self.versions.new).await?;
        self.verify_rows(CONTROLLER_HOST).await?;
        Ok(format!("it runs {} after {method}", self.versions.new))
    }

    /// An older patch that does not start is an answer, and no failure.
    async fn roll_back(&mut self, upgrade: Option<&RolloutStatus>) {
        let (lab, old) = (self.lab, &self.versions.old);
        print_line(&format!("6. putting {old} back on host43, with its present metadata …"));
        let is_old = manual_steps::verify_version(lab, DATA_HOST, old).await.is_ok();
        // New partitions need both data nodes.
        let is_whole = is_old || upgrade.is_some_and(|it| it.state == RolloutState::Succeeded);
        if is_whole {
            self.create_databases(rollback::SUFFIX).await;
        }
        match Box::pin(rollback::restore_old_software(lab, self.trial, CONTROLLER_HOST)).await {
            Ok(true) => {}
            Ok(false) => {
                for part in [MANUAL_ROLLBACK, ROLLBACK] {
                    self.trial.skip_part(part, "the older patch does not start on host43");
                }
                return;
            }
            Err(error) => {
                self.trial.record_part(MANUAL_ROLLBACK, Err(error));
                return self.trial.skip_part(ROLLBACK, "host43 does not run the older patch");
            }
        }
        // Rows that are found prove nothing yet: the other host may serve them.
        let rows = self.verify_rows(CONTROLLER_HOST).await;
        let has_rows = rows.is_ok();
        if has_rows {
            self.trial.record_answer(
                &OLDER_PATCH,
                Err(anyhow!("{old} started on host43; no rollback of host44 has succeeded")),
            );
        } else {
            rollback::record_rows(self.trial, old, &rows);
        }
        self.trial.record_part(
            MANUAL_ROLLBACK,
            rows.map(|()| format!("{old} starts on the newer metadata")),
        );
        if is_old || upgrade.is_none() {
            return self.trial.skip_part(ROLLBACK, "host44 was not upgraded");
        }
        if is_whole {
            self.recover().await;
        }
        print_line("7. Grayfin rolls host44 back …");
        let status = Box::pin(self.roll_out(ROLLBACK, Request::Rollback, old)).await;
        if has_rows && status.is_some_and(|it| it.state == RolloutState::Succeeded) {
            let rows = self.verify_rows(DATA_HOST).await;
            rollback::record_rows(self.trial, old, &rows);
        }
    }

    /// Runs a rollout and records its part. Returns its status, if it has started.
    async fn roll_out(
        &mut self,
        part: &str,
        request: Request<'_>,
        target: &DdbVersion,
    ) -> Option<RolloutStatus> {
        let lab = self.lab;
        let processes =
            || lab.cluster().nodes.iter().map(|node| assumptions::process(lab, node).ok());
        let before: Vec<_> = processes().collect();
        let status = match Box::pin(rollouts::run(lab, self.trial, request)).await {
            Ok(status) => status,
            Err(error) => {
                self.trial.record_part(part, Err(error));
                return None;
            }
        };
        let failed_start = status.waiting.iter().find(|it| it.code == Code::StartFailed);
        if let (Request::Rollback, Some(reason), 0) = (request, failed_start, status.canary.lost) {
            let detail =
                format!("{target} started on host43, but not on host44: {}", reason.evidence);
            self.trial.record_log_tails("the older patch");
            self.trial.skip_part(part, &detail);
            self.trial.record_answer(&OLDER_PATCH, Ok((false, detail)));
            return Some(status);
        }
        let result = async {
            ensure!(
                status.state == RolloutState::Succeeded,
                "the rollout is {}",
                suite::summary(&status)
            );
            for ((node, before), after) in lab.cluster().nodes.iter().zip(before).zip(processes()) {
                let change = if before == after { "was not" } else { "was" };
                ensure!(
                    (before != after) == (node.host == DATA_HOST),
                    "`{}` {change} restarted",
                    node.alias()
                );
            }
            self.verify_rollout(&status, target).await
        };
        let result = Box::pin(result).await;
        self.trial.record_part(part, result);
        Some(status)
    }

    async fn verify_rollout(
        &self,
        status: &RolloutStatus,
        target: &DdbVersion,
    ) -> anyhow::Result<String> {
        for host in [CONTROLLER_HOST, DATA_HOST] {
            manual_steps::verify_version(self.lab, host, target).await?;
            self.verify_rows(host).await?;
        }
        if self.has_streams {
            site::verify_contents(self.lab).await?;
        }
        ensure!(status.hosts.iter().any(|it| it.backup.is_some()), "it has made no backup");
        let backups = self.lab.agent_cli(DATA_HOST, &["backup", "verify"]).await?;
        ensure!(backups.is_success(), "`grayfin-agent backup verify`: {}", backups.output);
        let canary = &status.canary;
        ensure!(canary.acknowledged > 0, "the canary has written no row");
        checks::check_canary(status)?;
        Ok(format!(
            "{} of {} rows lost; writes paused for {} ms at most",
            canary.lost, canary.acknowledged, canary.longest_gap_ms
        ))
    }

    async fn verify_rows(&self, host: u8) -> anyhow::Result<()> {
        for suffix in &self.databases {
            manual_steps::verify_rows(self.lab, host, suffix).await?;
        }
        Ok(())
    }
}
