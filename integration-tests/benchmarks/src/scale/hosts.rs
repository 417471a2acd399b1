//! The coordinator's resource use with thousands of host agents.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use grayfin_types::text::millis;

use super::agents::Fleet;
use super::coordinator::CoordinatorProcess;
use super::{Arguments, idle, record_row, time_plan};
use crate::table::{Figure, Goal, Row, kib, ms};
use integration_tests::demo::print_line;
use integration_tests::processes::ProcessId;

/// The row that says how many sessions ended while nothing was wrong.
pub const LOST: &str = "sessions lost while nothing happens";

/// Beside these the many are shown; they are one cluster.
const FEW: usize = 3;

pub(super) async fn measure(
    arguments: &Arguments,
    site: &mut CoordinatorProcess,
) -> anyhow::Result<Vec<Row>> {
    let (mut rows, wanted) = (Vec::new(), arguments.hosts);
    ensure!(wanted > FEW, "more than {FEW} hosts are needed");
    let calm = Duration::from_secs(arguments.idle_seconds);
    let fleet = Fleet::start(site);
    fleet.spawn_clusters(site, ("few", FEW), false)?;
    fleet.wait_connected(FEW).await?;
    let few = idle::watch_one(site.process()?, calm).await?;

    let began = Instant::now();
    fleet.spawn_clusters(site, ("c", wanted - FEW), false)?;
    // If some do not come, it is told what the others take.
    let all_there = fleet.wait_connected(wanted).await;
    let hosts = fleet.connected.load(Ordering::Relaxed);
    print_line(&format!(
        "    {hosts} host agents were connected after {} s",
        began.elapsed().as_secs()
    ));
    fleet.wait_probed().await?;
    let lost = || fleet.lost.load(Ordering::Relaxed);
    let before = lost();
    let own = ProcessId::from_pid(std::process::id().try_into()?).context("find this process")?;
    let [many, played] = idle::watch(&[site.process()?, own], calm).await?[..] else {
        bail!("two processes were to be watched");
    };
    let ended = u32::try_from(lost() - before)?;
    let beside = format!("{FEW} hosts");
    let row = |what: &str, few: Figure, many: Figure| {
        Row::new(format!("coordinator with {hosts} hosts, {what}"), many)
            .with_baseline(&beside, Some(few))
    };
    let memory = row("resident", kib(few.memory.resident), kib(many.memory.resident));
    record_row(&mut rows, memory.with_goal(Goal::AtMost(kib(400 << 10))));
    let (few, many) = (Figure::Percent(few.cpu_percent), Figure::Percent(many.cpu_percent));
    let busy = row("part of one processor while nothing happens", few, many);
    let busy = busy.with_baseline("the played hosts", Some(Figure::Percent(played.cpu_percent)));
    record_row(&mut rows, busy.with_goal(Goal::AtMost(Figure::Percent(10.0))));
    let none = Goal::AtMost(Figure::Count(0.0));
    record_row(&mut rows, Row::new(LOST, Figure::Count(f64::from(ended))).with_goal(none));
    all_there?;
    let refused = fleet.connect_extra_host(site).await?;
    ensure!(refused.message().contains("GF0711"), "one more than allowed was told: {refused}");
    print_line("    one more than allowed was refused, and told why");

    let (began, before, played_before) = (Instant::now(), lost(), idle::cpu_time_ms(own)?);
    site.restart().await?;
    fleet.wait_disconnected(before, hosts).await?;
    fleet.wait_connected(hosts).await?;
    let what = format!("kill -9 of the coordinator until all {hosts} hosts are back");
    let (coordinator, played) =
        (idle::cpu_time_ms(site.process()?)?, idle::cpu_time_ms(own)? - played_before);
    let back = Row::new(what, ms(millis(began.elapsed()))).with_goal(Goal::AtMost(ms(60_000)));
    let (coordinator, played) = (ms(coordinator), ms(played));
    record_row(
        &mut rows,
        back.with_note(format!(
            "processor time: the coordinator {coordinator}, the played hosts {played}"
        )),
    );
    // It works: whoever asks for something gets it.
    time_plan(site, "few0").await.context("a plan after the coordinator was replaced")?;
    Ok(rows)
}
