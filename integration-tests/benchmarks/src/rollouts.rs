//! Host downtime in rollouts, compared with the tutorial's steps as scripts, and what the time under each lock was
//! spent on.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use grayfin_types::{events::Event, rollout::RolloutState, step::Step};

use super::downtime::{Downtimes, HostRole};
use super::failover::{DurationOf, FAILOVER_PARTS};
use super::idle;
use super::manual::{self, HostTimings};
use super::table::{Goal, Row, Samples};
use super::timeline::{self, HostTimeline};
use super::{Arguments, DOCUMENTED, downtime, large_packages, releases};
use lab_harness::demo::print_line;
use lab_harness::processes::ProcessId;
use lab_harness::{Lab, Target};

/// For one rollout: several times what it should take.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(300);

/// The sample plugins fit the first release alone.
pub(super) const CONSENTS: [&str; 4] =
    ["--accept-compat-risk", "a benchmark in a lab", "--override", "plugins=a benchmark in a lab"];

/// The measurements of several rollouts.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    turns: Vec<HostTimeline>,
    /// How long hosts were down in them.
    upgrade_downtimes: Downtimes,
    /// The same in rolling restarts.
    restart_downtimes: Downtimes,
    /// The script with `upgrade.sh`, and without it.
    upgrading: ManualRuns,
    restarting: ManualRuns,
    /// Processor time of each host agent and of the coordinator in each rollout.
    agent_used_ms: Vec<u64>,
    coordinator_used_ms: Vec<u64>,
}

/// The timings of the script with the manual steps.
#[derive(Debug, Default)]
struct ManualRuns {
    taken: Vec<HostTimings>,
    downtimes: Downtimes,
}

impl ManualRuns {
    /// Goes through every host.
    async fn run(&mut self, lab: &Lab, version: Option<&str>) -> anyhow::Result<()> {
        let script = async {
            let timings =
                manual::restart_all(lab, version).await.context("the tutorial's steps")?;
            lab.wait_healthy().await?;
            Ok(timings)
        };
        self.taken.extend(self.downtimes.record(lab, script).await?);
        large_packages::flush_to_disk(lab)
    }

    fn samples(&self, part: impl Fn(&HostTimings) -> u64) -> Samples {
        self.taken.iter().map(part).collect()
    }
}

/// Upgrades a lab from release to release; in the second half of the rollouts its data nodes have more metadata.
pub(super) async fn measure(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let upgrades = prepare(lab, arguments).await?;
    let light =
        if arguments.metadata_mib > 0 { upgrades.len().div_ceil(2) } else { upgrades.len() };
    let (light, heavy) = upgrades.split_at(light);

    let mut measured = Measurements::default();
    let outcome = measured.add_rounds(lab, arguments, light).await;
    let mut rows = measured.report(arguments, "", outcome)?;
    if !heavy.is_empty() {
        downtime::add_metadata(lab, arguments.metadata_mib)?;
        let mut measured = Measurements::default();
        let outcome = measured.add_rounds(lab, arguments, heavy).await;
        let suffix = format!(", {} MiB of metadata more", arguments.metadata_mib);
        rows.extend(measured.report(arguments, &suffix, outcome)?);
    }
    Ok(rows)
}

/// Enlarges the packages, and creates the table that a failover is measured on. Returns each upgrade's two versions.
pub(super) async fn prepare(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<[String; 2]>> {
    let (first, targets) = releases(arguments)?;
    let versions: Vec<&str> = [&first].into_iter().chain(&targets).map(String::as_str).collect();
    drop(lab.write_rows().await?);
    tokio::task::block_in_place(|| large_packages::enlarge(lab, &versions, arguments.package_mib))?;
    Ok(versions.array_windows().map(|pair| pair.map(str::to_owned)).collect())
}

impl Measurements {
    pub(super) async fn add_rounds(
        &mut self,
        lab: &Lab,
        arguments: &Arguments,
        upgrades: &[[String; 2]],
    ) -> anyhow::Result<()> {
        for [from, to] in upgrades {
            let round = Box::pin(self.measure_round(lab, arguments, from, to)).await;
            round.with_context(|| format!("the upgrade to {to}"))?;
        }
        Ok(())
    }

    /// Prints the results, even if the `outcome` of the last round is a failure.
    pub(super) fn report(
        &self,
        arguments: &Arguments,
        suffix: &str,
        outcome: anyhow::Result<()>,
    ) -> anyhow::Result<Vec<Row>> {
        let setting = format!(
            "package of {} MiB, documented times × {}{suffix}",
            arguments.package_mib, arguments.time_scale
        );
        if self.upgrade_downtimes.is_empty() {
            outcome?;
            bail!("{setting}: nobody saw a host down");
        }

        let rows = HostRole::ALL.into_iter().flat_map(|role| self.rows(arguments, role, &setting));
        let mut rows = Vec::from_iter(rows);
        if arguments.time_scale >= DOCUMENTED {
            rows.extend(self.failover_rows(&setting));
        }
        rows.iter().for_each(Row::print);
        print_summary(arguments, self);
        outcome.map(|()| rows)
    }

    fn failover_rows(&self, setting: &str) -> [Row; 2] {
        let row = |what: &str, part: DurationOf| {
            let median = |downtimes: &Downtimes| downtimes.failover_samples(part).median_ms();
            Row::new(format!("{what}, {setting}"), median(&self.upgrade_downtimes))
                .with_baseline("only restarted", Some(median(&self.restarting.downtimes)))
                .with_baseline("with `upgrade.sh`", Some(median(&self.upgrading.downtimes)))
                .with_goal(Goal::Times(1.1))
        };
        FAILOVER_PARTS.map(|(what, part)| row(what, part))
    }

    /// The downtime of the hosts with one role.
    fn rows(&self, arguments: &Arguments, role: HostRole, setting: &str) -> Vec<Row> {
        let median = |downtimes: &Downtimes| downtimes.samples(role).median_ms();
        let what = format!("{} down, {setting}", role.description());
        let beside_restart = |row: Row| {
            row.with_baseline("only restarted", Some(median(&self.restarting.downtimes)))
        };
        let upgrade = Row::new(&what, median(&self.upgrade_downtimes));
        let beside_script = upgrade
            .clone()
            .with_baseline("with `upgrade.sh`", Some(median(&self.upgrading.downtimes)))
            .with_goal(Goal::NoMore);
        // Only at the documented times does a restart take what it takes.
        if arguments.time_scale < DOCUMENTED {
            return vec![beside_restart(beside_script)];
        }

        // The leader's host waits for an election, which varies by more than the ways differ.
        if role == HostRole::Leader {
            let script = Some(median(&self.upgrading.downtimes));
            return vec![beside_restart(upgrade).with_baseline("with `upgrade.sh`", script)];
        }

        let restart = Row::new(format!("{what}, in a restart"), median(&self.restart_downtimes))
            .with_baseline("in an upgrade", Some(median(&self.upgrade_downtimes)))
            .with_goal(Goal::NoMore);
        vec![
            beside_script,
            beside_restart(upgrade).with_goal(Goal::Times(1.5)),
            beside_restart(restart),
        ]
    }

    /// Runs both scripts on every host, and then a rollout over all of them.
    async fn measure_round(
        &mut self,
        lab: &Lab,
        arguments: &Arguments,
        from: &str,
        to: &str,
    ) -> anyhow::Result<()> {
        self.restarting.run(lab, None).await?;
        if arguments.time_scale >= DOCUMENTED {
            self.restart_downtimes.record(lab, run_restart(lab, arguments)).await?;
            large_packages::flush_to_disk(lab)?;
        }
        self.upgrading.run(lab, Some(from)).await?;

        let (agents, coordinators) =
            (agent_processes(lab).await?, coordinator_processes(lab).await?);
        let before = (cpu_times_ms(&agents)?, cpu_times_ms(&coordinators)?);
        self.turns
            .extend(self.upgrade_downtimes.record(lab, run_rollout(lab, arguments, to)).await?);
        let differ = |before: Vec<u64>, after: Vec<u64>| {
            after.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before))
        };
        self.agent_used_ms.extend(differ(before.0, cpu_times_ms(&agents)?));
        self.coordinator_used_ms.extend(differ(before.1, cpu_times_ms(&coordinators)?));
        Ok(())
    }
}

pub(super) async fn agent_processes(lab: &Lab) -> anyhow::Result<Vec<ProcessId>> {
    let mut agents = Vec::new();
    for host in &lab.topology().hosts {
        agents.extend(lab.processes_of(&Target::Agent(host.number)).await?);
    }
    ensure!(agents.len() == lab.topology().hosts.len(), "not every host agent runs");
    Ok(agents)
}

async fn coordinator_processes(lab: &Lab) -> anyhow::Result<Vec<ProcessId>> {
    let mut found = Vec::new();
    for coordinator in &lab.topology().coordinators {
        found.extend(lab.processes_of(&Target::Coordinator(coordinator.number)).await?);
    }
    Ok(found)
}

pub(super) fn cpu_times_ms(processes: &[ProcessId]) -> anyhow::Result<Vec<u64>> {
    processes.iter().map(|process| idle::cpu_time_ms(*process)).collect()
}

async fn run_restart(lab: &Lab, arguments: &Arguments) -> anyhow::Result<()> {
    let id = lab.start_restart(&["--canary", arguments.canary.as_str()]).await?;
    let status = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
    ensure!(status.state == RolloutState::Succeeded, "the restart is {}", status.state);
    Ok(())
}

pub(super) async fn run_rollout(
    lab: &Lab,
    arguments: &Arguments,
    target: &str,
) -> anyhow::Result<Vec<HostTimeline>> {
    let more = [&["--canary", arguments.canary.as_str()], &CONSENTS[..]].concat();
    lab.wait_ready(target, &more).await?;
    let id = lab.start_rollout(target, &more).await?;
    let mut lines = Vec::new();
    let watch = ["rollout", "watch", &id, "--json"];
    let code = lab.stream(&watch, ROLLOUT_LIMIT, |line| lines.push(line.to_owned())).await?;
    let status = lab.rollout_status(&id).await?;
    if code != Some(0) || status.state != RolloutState::Succeeded {
        bail!("the rollout to {target} is {}: {:?}", status.state, status.waiting);
    }
    let events: Vec<Event> = lines
        .iter()
        .map(|line| {
            serde_json::from_slice(line.as_bytes()).with_context(|| format!("no event: {line}"))
        })
        .collect::<anyhow::Result<_>>()?;
    if let Some(folder) = std::env::var_os("GRAYFIN_BENCH_EVENTS") {
        std::fs::write(PathBuf::from(folder).join(format!("{target}.jsonl")), lines.join("\n"))?;
    }
    Ok(timeline::turns(&events))
}

/// Prints each step's duration while a host is down, next to that of the scripts.
fn print_steps(measured: &Measurements) {
    print_line("| step | Grayfin | with `upgrade.sh` | only restarted |\n|---|---|---|---|");
    let by_hand = |it: &HostTimings| [it.stop_ms, it.copy_ms, it.upgrade_ms, it.start_ms];
    let all: [Vec<[u64; 4]>; 3] = [
        measured.turns.iter().filter_map(HostTimeline::downtime_phases).collect(),
        measured.upgrading.taken.iter().map(by_hand).collect(),
        measured.restarting.taken.iter().map(by_hand).collect(),
    ];
    for (at, step) in ["stop", "backup", "upgrade", "start"].into_iter().enumerate() {
        let [ours, upgrading, restarting] = all.each_ref().map(|hosts| {
            hosts.iter().filter_map(|steps| steps.get(at).copied()).collect::<Samples>().median()
        });
        print_line(&format!("| {step} | {ours} ms | {upgrading} ms | {restarting} ms |"));
    }
}

fn print_summary(arguments: &Arguments, measured: &Measurements) {
    print_steps(measured);
    for role in HostRole::ALL {
        let name = format!("{} down", role.description());
        print_line(&measured.upgrade_downtimes.samples(role).line(&name));
        print_line(&measured.upgrading.downtimes.samples(role).line("  with `upgrade.sh`"));
        print_line(&measured.restarting.downtimes.samples(role).line("  only restarted"));
    }
    for (name, part) in FAILOVER_PARTS {
        print_line(&measured.upgrade_downtimes.failover_samples(part).line(name));
        print_line(&measured.restarting.downtimes.failover_samples(part).line("  only restarted"));
    }

    let turns = &measured.turns;
    let of = |part: fn(&HostTimeline) -> u64| turns.iter().map(part).collect::<Samples>();
    let lock = of(HostTimeline::lock_ms);
    print_line(&format!(
        "  Per host, median of {} (least to most); look interval {} ms, canary {}:",
        lock.count(),
        arguments.look_interval_ms,
        arguments.canary
    ));
    print_line(&lock.line("lock, from grant to release"));
    print_line(&of(|turn| turn.order).line("  order to first step"));
    for step in Step::ALL {
        let times: Samples = turns.iter().map(|turn| turn.step(step)).collect();
        print_line(&times.line(&format!("  step {step}")));
    }
    print_line(&of(|turn| turn.between_steps).line("  between steps"));
    print_line(&of(|turn| turn.gates).line("  gates after the host, canary's rows included"));
    print_line(&of(|turn| turn.close).line("  close"));
    print_line(
        &measured
            .upgrading
            .samples(|taken| taken.whole_ms)
            .line("the script, until the cluster is whole"),
    );
    let later: Samples = turns
        .iter()
        .filter(|turn| turn.before_token > 0)
        .map(HostTimeline::between_hosts)
        .collect();
    print_line(&later.line("between two hosts, from release to grant"));
    let agents: Samples = measured.agent_used_ms.iter().copied().collect();
    print_line(&agents.line("processor time of a host agent per rollout"));
    let coordinators: Samples = measured.coordinator_used_ms.iter().copied().collect();
    print_line(&coordinators.line("processor time of the coordinator per rollout"));
}
