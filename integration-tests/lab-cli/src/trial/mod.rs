//! A trial on the vendor's own server: the demo with `--server`. It produces one file to send back.
//!
//! Nothing is taken for granted here. Failures are recorded, and the trial continues with what is left.

mod assumptions;
mod probes;
mod record;
mod rollback;

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::rollout::{RolloutState, RolloutStatus};

use integration_tests::demo::{self, Arguments, CANARY_RATE, Verdict, print_line};
use integration_tests::lab::net;
use integration_tests::suite::combined_output;
use integration_tests::{Lab, Options, vendor, wait};

pub use record::Trial;

/// For a rollout over three hosts with little data.
const ROLLOUT_LIMIT: Duration = Duration::from_mins(20);

/// Runs it; true if nothing failed. The file is written in either case.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let (vendor, file) = (&arguments.vendor, &arguments.output);
    let [old, new] = vendor.packages().context("no packages are named")?;
    vendor.check()?;
    net::check_network_support()?;
    Trial::ensure_writable(file)?;
    let temporary = integration_tests::lab::temp_lab_dir("grayfin-trial-")?;
    let folder = arguments.dir.clone().unwrap_or_else(|| temporary.path().to_owned());
    let mut trial = Trial::new([old, new], &std::path::absolute(&folder)?);
    let looked = probes::record_packages(&mut trial, [old, new]);
    trial.record_error("read the packages", looked);

    let mut options = Options { vendor: vendor.clone(), ..Options::default() };
    if arguments.one_host {
        (options.hosts, options.controllers, options.replication) = (1, 1, 1);
        options.cluster_cfg.push("maxPubConnections=64".to_owned());
    } else {
        demo::site::configure(&mut options);
        // 3.00.5 has another name for it, and another default.
        let folders = ["streamingHADir", "streamingHALogDir"].map(|key| format!("{key}=streamLog"));
        options.cluster_cfg.extend(folders);
        // One page of the manual wants it here, too.
        options.cluster_cfg.push("clusterName=trade".to_owned());
    }
    options.cluster_cfg.push(assumptions::SUBSCRIBING.to_owned());
    options
        .controller_cfg
        .push(format!("dfsRecoveryWaitTime={}", assumptions::RECOVERY_WAIT.as_millis()));
    print_line(&format!("1. starting a cluster of {} …", vendor::name(old)));
    if let Some(lab) = bring_up(&mut trial, &folder.join("lab"), &options).await {
        Box::pin(run_scenario(&lab, &mut trial, arguments.one_host)).await;
        trial.record_error("take the lab down", lab.down());
        if !arguments.one_host {
            print_line(
                "5. starting a second cluster, of the new version, with zones, an MVCC group and Orca …",
            );
            let options = assumptions::with_zones(vendor, new);
            if let Some(lab) = bring_up(&mut trial, &folder.join("zones"), &options).await {
                Box::pin(assumptions::check_zones(&lab, &mut trial)).await;
                Box::pin(assumptions::check_orca(&lab, &mut trial)).await;
                trial.record_answer(
                    &assumptions::GROUP_GRANT,
                    Box::pin(assumptions::check_compute_group(&lab)).await,
                );
                trial.record_error("take the lab down", lab.down());
            }
        }
    }
    trial.write(file)?;
    print_line(&format!("\n{}", trial.replay()));
    print_line(&format!("Please read `{}`, and send it to Grayfin's developers.", file.display()));
    Ok(trial.failures.is_empty())
}

async fn bring_up(trial: &mut Trial, folder: &std::path::Path, options: &Options) -> Option<Lab> {
    let lab =
        trial.record_error("start the cluster", Box::pin(Lab::up_for_test(folder, options)).await);
    match &lab {
        Some(lab) => probes::find_site_names(lab, trial).await,
        None => {
            // What the nodes have said is all that there is.
            if let Ok(lab) = Lab::open(folder) {
                probes::record_log_lines(&lab, trial, false);
                trial.record_error("take the lab down", lab.down());
            }
            print_line(
                "   If the licence allows too few nodes, use `--one-host`, or `--licence FILE`.",
            );
        }
    }
    lab
}

async fn run_scenario(lab: &Lab, trial: &mut Trial, is_alone: bool) {
    if !is_alone {
        trial.record_error("make tables, jobs and stream tables", demo::site::populate(lab).await);
    }
    print_line("2. asking what a rollout asks, and what only a real server can answer …");
    probes::record_doctor(lab, trial, "before").await;
    Box::pin(assumptions::check_running_cluster(lab, trial)).await;
    print_line("3. stopping and starting the nodes of one host by hand …");
    let restarted = Box::pin(assumptions::check_restart(lab, trial)).await;
    trial.record_error("restart the nodes of a host", restarted);
    print_line("4. upgrading …");
    let upgraded = Box::pin(upgrade(lab, trial, is_alone)).await;
    trial.record_error("upgrade", upgraded);
    probes::record_doctor(lab, trial, "after").await;
    probes::record_log_lines(lab, trial, true);
    let listed = probes::record_dirs(lab, trial);
    trial.record_error("list the directories", listed);
    let talked = probes::record_upgrade_dialogue(lab, trial).await;
    trial.record_error("run upgrade.sh on a copy", talked);
    // Last: it may leave a host down.
    trial
        .record_answer(&assumptions::OLDER_PATCH, Box::pin(rollback::check_older_patch(lab)).await);
}

/// The rollout. It pauses after its first host, for the question about two versions.
async fn upgrade(lab: &Lab, trial: &mut Trial, is_alone: bool) -> anyhow::Result<()> {
    let [_, new] = lab.options().vendor.packages().context("no packages are named")?;
    let to = vendor::version(new)?.to_string();
    let terms =
        ["--accept-compat-risk", "a trial", "--rate", CANARY_RATE, "--pause-after", "first"];
    let ready = if is_alone { Ok(()) } else { lab.wait_ready(&to, &terms).await };
    let plan = lab.cli(&[&["plan", "--verbose", "--to", &to], &terms[..]].concat()).await?;
    trial.plan = plan.out.lines().chain(plan.err.lines()).map(str::to_owned).collect();
    if is_alone {
        print_line(
            "   With one controller nothing can be upgraded host by host: Grayfin must refuse.",
        );
        ensure!(plan.code == Some(1), "`grayfin plan` does not refuse: {}", combined_output(&plan));
        return Ok(());
    }
    ready?;
    let log = assumptions::logged_starts(lab);
    let observer = lab.observer()?;
    let id = lab.start_rollout(&to, &terms).await?;
    let mut events = Vec::new();
    let watch = ["rollout", "watch", &id, "--until-halt"];
    let watching = lab.stream(&watch, ROLLOUT_LIMIT, |line| {
        print_line(&format!("   | {line}"));
        events.push(line.to_owned());
    });
    let steering = async {
        let stands = |status: &RolloutStatus| {
            let is_between =
                status.hosts.iter().all(|it| it.started_ms.is_some() == it.ended_ms.is_some());
            status.state == RolloutState::Paused && is_between
                || status.state == RolloutState::Halted
                || status.state.is_final()
        };
        let stood = wait::until("the first host", ROLLOUT_LIMIT, || async {
            let status = lab.rollout_status(&id).await.map_err(|error| format!("{error:#}"))?;
            if stands(&status) { Ok(status.state) } else { Err(status.state.to_string()) }
        });
        if stood.await? == RolloutState::Paused {
            assumptions::check_mixed_versions(lab, trial).await;
            lab.steer("resume", &id).await?;
        }
        anyhow::Ok(())
    };
    let both = tokio::try_join!(Box::pin(watching), Box::pin(steering));
    trial.events = events;
    both?;
    let (seen, status) = (observer.stop(), lab.rollout_status(&id).await?);
    assumptions::check_new_log(lab, trial, &status, &log);
    let mut verdict = Verdict::default();
    let number = to.split('_').next().unwrap_or(&to);
    demo::checks::check_all(lab, &status, &seen, number, &mut verdict).await;
    verdict.claim(
        "data, jobs and stream tables are there again",
        demo::site::verify_contents(lab).await,
    );
    ensure!(verdict.failed.is_empty(), "it is not so that {}", verdict.failed.join("; "));
    Ok(())
}
