//! The coordinator's resource use with thousands of host agents.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use grayfin_types::text::millis;

use super::agents::{Fleet, FleetGuard};
use super::coordinator::CoordinatorProcess;
use super::reference::{self, Recording};
use super::{
    Arguments,
    idle::{self, IdleUsage},
    time_plan,
};
use crate::table::{Figure, Goal, Row, kib, ms};
use lab_harness::demo::print_line;
use lab_harness::processes::ProcessId;

/// The row that says how many sessions ended while nothing was wrong.
pub const LOST: &str = "sessions lost while nothing happens";

/// Beside these the many are shown; they are one cluster.
const FEW: usize = 3;

pub(super) async fn measure(
    arguments: &Arguments,
    site: &mut CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let hosts = arguments.hosts;
    ensure!(hosts > FEW, "more than {FEW} hosts are needed");

    let fleet = Fleet::start(site);
    let ours = measure_idle(arguments, site, &fleet).await?;
    let recording = Recording { welcomes: fleet.welcomes.lock().clone(), ..Recording::default() };

    let refusal = fleet.connect_extra_host(site).await?;
    ensure!(refusal.message().contains("GF0711"), "one more than allowed was told: {refusal}");
    print_line("    one more than allowed was refused, and told why");
    let restart = measure_restart(site, &fleet, hosts).await?;
    drop(fleet);

    site.replace_with_reference(&recording).await?;
    let bare = measure_idle(arguments, site, &Fleet::start(site)).await?;
    ensure!(bare.lost_sessions == 0, "the bare server lost {} sessions", bare.lost_sessions);

    let compare = |what: &str, figure: fn(&IdleUsage) -> Figure| {
        Row::new(format!("coordinator with {hosts} hosts, {what}"), figure(&ours.with_all))
            .with_baseline(reference::NAME, Some(figure(&bare.with_all)))
            .with_baseline(&format!("{FEW} hosts"), Some(figure(&ours.with_few)))
            .with_goal(reference::GOAL)
    };
    let memory = compare("resident", |it| kib(it.memory.resident));
    let cpu = compare("part of one processor while nothing happens", |it| {
        Figure::Percent(it.cpu_percent)
    });
    let cpu = cpu.with_note(format!(
        "the played hosts took {:.1} %, and {:.1} % with the bare server",
        ours.clients.cpu_percent, bare.clients.cpu_percent
    ));
    let lost = Row::new(LOST, Figure::Count(ours.lost_sessions.into()));

    let rows = vec![memory, cpu, lost.with_goal(Goal::AtMost(Figure::Count(0.0))), restart];
    rows.iter().for_each(Row::print);
    Ok(rows)
}

/// What a server takes while no rollout runs.
struct IdleFigures {
    with_few: IdleUsage,
    with_all: IdleUsage,
    /// This process, which plays all hosts.
    clients: IdleUsage,
    lost_sessions: u32,
}

async fn measure_idle(
    arguments: &Arguments,
    site: &CoordinatorProcess,
    fleet: &FleetGuard,
) -> anyhow::Result<IdleFigures> {
    let duration = Duration::from_secs(arguments.idle_seconds);
    fleet.spawn_clusters(site, ("few", FEW), false)?;
    fleet.wait_connected(FEW).await?;
    let with_few = idle::watch_one(site.process()?, duration).await?;

    let started_at = Instant::now();
    fleet.spawn_clusters(site, ("c", arguments.hosts - FEW), false)?;
    fleet.wait_connected(arguments.hosts).await?;
    print_line(&format!("    all were connected after {} s", started_at.elapsed().as_secs()));
    fleet.wait_probed().await?;

    let lost_before = fleet.lost.load(Ordering::Relaxed);
    let [with_all, clients] = idle::watch(&[site.process()?, this_process()?], duration).await?[..]
    else {
        bail!("two processes were to be watched");
    };
    let lost_sessions = u32::try_from(fleet.lost.load(Ordering::Relaxed) - lost_before)?;
    Ok(IdleFigures { with_few, with_all, clients, lost_sessions })
}

async fn measure_restart(
    site: &mut CoordinatorProcess,
    fleet: &Fleet,
    hosts: usize,
) -> anyhow::Result<Row> {
    let started_at = Instant::now();
    let lost_before = fleet.lost.load(Ordering::Relaxed);
    let clients_before = idle::cpu_time_ms(this_process()?)?;
    site.restart().await?;
    fleet.wait_disconnected(lost_before, hosts).await?;
    fleet.wait_connected(hosts).await?;

    let elapsed = ms(millis(started_at.elapsed()));
    let server = ms(idle::cpu_time_ms(site.process()?)?);
    let clients = ms(idle::cpu_time_ms(this_process()?)? - clients_before);
    time_plan(site, "few0").await.context("a plan after the coordinator was replaced")?;

    Ok(Row::new(format!("kill -9 of the coordinator until all {hosts} hosts are back"), elapsed)
        .with_goal(Goal::AtMost(ms(60_000)))
        .with_note(format!("processor time: the coordinator {server}, the played hosts {clients}")))
}

fn this_process() -> anyhow::Result<ProcessId> {
    ProcessId::from_pid(std::process::id().try_into()?).context("find this process")
}
