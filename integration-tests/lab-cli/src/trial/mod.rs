//! A trial on the vendor's own server: the demo with `--server`. It produces one file to send back.
//!
//! Nothing is taken for granted here. Failures are recorded, and the trial continues with what is left.

mod probes;
mod questions;
mod record;

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::rollout::{RolloutState, RolloutStatus};

use integration_tests::demo::{self, Arguments, CANARY_RATE, Verdict, say};
use integration_tests::lab::net;
use integration_tests::suite::words;
use integration_tests::{Lab, Options, vendor, wait};

pub use record::Trial;

/// For a rollout over three hosts with little data.
const ROLLOUT_LIMIT: Duration = Duration::from_mins(20);

/// Runs it; true if nothing failed. The file is written in either case.
pub(crate) async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    let (vendor, file) = (&arguments.vendor, &arguments.output);
    let [old, new] = vendor.packages().context("no packages are named")?;
    vendor.check()?;
    net::may_make_networks()?;
    Trial::may_write(file)?;
    let temporary = integration_tests::lab::temporary("grayfin-trial-")?;
    let folder = arguments.dir.clone().unwrap_or_else(|| temporary.path().to_owned());
    let mut trial = Trial::new([old, new], &std::path::absolute(&folder)?);
    let looked = probes::packages(&mut trial, [old, new]);
    trial.note("read the packages", looked);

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
    options.cluster_cfg.push(questions::SUBSCRIBING.to_owned());
    options
        .controller_cfg
        .push(format!("dfsRecoveryWaitTime={}", questions::RECOVERY_WAIT.as_millis()));
    say(&format!("1. starting a cluster of {} …", vendor::name(old)));
    if let Some(lab) = up(&mut trial, &folder.join("lab"), &options).await {
        Box::pin(play(&lab, &mut trial, arguments.one_host)).await;
        trial.note("take the lab down", lab.down());
        if !arguments.one_host {
            say(
                "5. starting a second cluster, of the new version, with zones, an MVCC group and Orca …",
            );
            let options = questions::with_zones(vendor, new);
            if let Some(lab) = up(&mut trial, &folder.join("zones"), &options).await {
                Box::pin(questions::of_zones(&lab, &mut trial)).await;
                Box::pin(questions::of_orca(&lab, &mut trial)).await;
                trial.note("take the lab down", lab.down());
            }
        }
    }
    trial.write(file)?;
    say(&format!("\n{}", trial.replay()));
    say(&format!("Please read `{}`, and send it to Grayfin's developers.", file.display()));
    Ok(trial.failures.is_empty())
}

async fn up(trial: &mut Trial, folder: &std::path::Path, options: &Options) -> Option<Lab> {
    let lab = trial.note("start the cluster", Box::pin(Lab::up_for_test(folder, options)).await);
    match &lab {
        Some(lab) => probes::names(lab, trial).await,
        None => {
            // What the nodes have said is all that there is.
            if let Ok(lab) = Lab::open(folder) {
                probes::logs(&lab, trial, false);
                trial.note("take the lab down", lab.down());
            }
            say("   If the licence allows too few nodes, use `--one-host`, or `--licence FILE`.");
        }
    }
    lab
}

async fn play(lab: &Lab, trial: &mut Trial, is_alone: bool) {
    if !is_alone {
        trial.note("make tables, jobs and stream tables", demo::site::furnish(lab).await);
    }
    say("2. asking what a rollout asks, and what only a real server can answer …");
    probes::doctor(lab, trial, "before").await;
    Box::pin(questions::of_running(lab, trial)).await;
    say("3. stopping and starting the nodes of one host by hand …");
    let restarted = Box::pin(questions::of_restart(lab, trial)).await;
    trial.note("restart the nodes of a host", restarted);
    say("4. upgrading …");
    let upgraded = Box::pin(upgrade(lab, trial, is_alone)).await;
    trial.note("upgrade", upgraded);
    probes::doctor(lab, trial, "after").await;
    probes::logs(lab, trial, true);
    let listed = probes::folders(lab, trial);
    trial.note("list the folders", listed);
    let talked = probes::dialogue(lab, trial).await;
    trial.note("run upgrade.sh on a copy", talked);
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
        say("   With one controller nothing can be upgraded host by host: Grayfin must refuse.");
        ensure!(plan.code == Some(1), "`grayfin plan` does not refuse: {}", words(&plan));
        return Ok(());
    }
    ready?;
    let log = questions::starts_said(lab);
    let observer = lab.observer()?;
    let id = lab.start_rollout(&to, &terms).await?;
    let mut events = Vec::new();
    let watch = ["rollout", "watch", &id, "--until-halt"];
    let watching = lab.stream(&watch, ROLLOUT_LIMIT, |line| {
        say(&format!("   | {line}"));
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
            let status = lab.rollout(&id).await.map_err(|error| format!("{error:#}"))?;
            if stands(&status) { Ok(status.state) } else { Err(status.state.to_string()) }
        });
        if stood.await? == RolloutState::Paused {
            questions::of_two_versions(lab, trial).await;
            lab.steer("resume", &id).await?;
        }
        anyhow::Ok(())
    };
    let both = tokio::try_join!(Box::pin(watching), Box::pin(steering));
    trial.events = events;
    both?;
    let (seen, status) = (observer.stop(), lab.rollout(&id).await?);
    questions::of_new_log(lab, trial, &status, &log);
    let mut verdict = Verdict::default();
    let number = to.split('_').next().unwrap_or(&to);
    demo::checks::all(lab, &status, &seen, number, &mut verdict).await;
    verdict.claim("data, jobs and stream tables are there again", demo::site::counted(lab).await);
    ensure!(verdict.failed.is_empty(), "it is not so that {}", verdict.failed.join("; "));
    Ok(())
}
