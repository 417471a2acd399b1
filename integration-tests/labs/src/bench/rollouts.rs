//! How long hosts are down in rollouts, beside the tutorial's steps as a script; what each lock was spent on, and what
//! host agents take.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use grayfin_types::{events::Event, host_sequence::Step, rollout::RolloutState};

use super::by_hand::{self, Taken};
use super::idle::{self, Idle};
use super::table::{Aim, Row, Samples};
use super::timeline::{self, Turn};
use super::{Arguments, down, releases};
use crate::demo::say;
use crate::processes::ProcessId;
use crate::{Lab, Target};

/// The host agent's aim.
const RESIDENT_AIM_KIB: u64 = 20 * 1024;

/// For one rollout: several times what it should take.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(300);

/// What was measured in some rollouts.
#[derive(Debug, Default)]
struct Measured {
    turns: Vec<Turn>,
    by_hand: Vec<Taken>,
    /// How long hosts were down: by the script, and in rollouts.
    down_ms: (Vec<u64>, Vec<u64>),
    /// Processor time of each host agent and of the coordinator in each rollout.
    agent_used_ms: Vec<u64>,
    coordinator_used_ms: Vec<u64>,
}

/// Upgrades a lab from release to release; in the second half of the rollouts its data nodes have more metadata.
pub(super) async fn measure(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let (_, targets) = releases(arguments)?;
    tell_idle("before the first rollout", &watch_agents(lab, arguments).await?);
    let light = if arguments.metadata_mib > 0 { targets.len().div_ceil(2) } else { targets.len() };
    let (light, heavy) = targets.split_at(light);
    let what = format!("host down, documented times × {}", arguments.time_scale);
    let mut rows = vec![several(lab, arguments, light, what).await?];
    if !heavy.is_empty() {
        down::add_metadata(lab, arguments.metadata_mib)?;
        let what = format!("host down, {} MiB of metadata more", arguments.metadata_mib);
        rows.push(several(lab, arguments, heavy, what).await?);
    }
    tell_idle("after the last rollout", &watch_agents(lab, arguments).await?);
    Ok(rows)
}

/// Measures some rollouts, and prints what came of them, also if one fails.
async fn several(
    lab: &Lab,
    arguments: &Arguments,
    targets: &[String],
    what: String,
) -> anyhow::Result<Row> {
    let (mut measured, mut failed) = (Measured::default(), None);
    for target in targets {
        let one = Box::pin(measured.one(lab, arguments, target)).await;
        if let Err(error) = one.with_context(|| format!("{what}, {target}")) {
            failed = Some(error);
            break;
        }
    }
    let median = |of: &[u64]| of.iter().copied().collect::<Samples>().median_ms();
    let (script, ours) = &measured.down_ms;
    if script.is_empty() || ours.is_empty() {
        return Err(failed.unwrap_or_else(|| anyhow!("{what}: nobody saw a host down")));
    }
    let row = Row::new(what, median(ours)).beside("the tutorial's steps", Some(median(script)));
    let row = row.aim(Aim::NoMore).note(format!("median of {} hosts", ours.len()));
    row.tell();
    tell(arguments, &measured);
    failed.map_or(Ok(row), Err)
}

impl Measured {
    /// The tutorial's steps on every host, and then a rollout over all of them.
    async fn one(&mut self, lab: &Lab, arguments: &Arguments, target: &str) -> anyhow::Result<()> {
        let observer = lab.observer()?;
        self.by_hand.extend(by_hand::restart_all(lab).await.context("the tutorial's steps")?);
        lab.wait_healthy().await?;
        let by_hand = down::times(lab, &observer.stop());
        let observer = lab.observer()?;
        let (agents, coordinators) = (agents(lab).await?, coordinators(lab).await?);
        let before = (used(&agents)?, used(&coordinators)?);
        self.turns.extend(rollout(lab, arguments, target).await?);
        let by_grayfin = down::times(lab, &observer.stop());
        say(&format!("    {target}: down for {by_grayfin:?} ms, by the script {by_hand:?} ms"));
        self.down_ms.0.extend(by_hand);
        self.down_ms.1.extend(by_grayfin);
        let differ = |before: Vec<u64>, after: Vec<u64>| {
            after.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before))
        };
        self.agent_used_ms.extend(differ(before.0, used(&agents)?));
        self.coordinator_used_ms.extend(differ(before.1, used(&coordinators)?));
        Ok(())
    }
}

async fn agents(lab: &Lab) -> anyhow::Result<Vec<ProcessId>> {
    let mut agents = Vec::new();
    for host in &lab.topology().hosts {
        agents.extend(lab.processes_of(&Target::Agent(host.number)).await?);
    }
    ensure!(agents.len() == lab.topology().hosts.len(), "not every host agent runs");
    Ok(agents)
}

async fn coordinators(lab: &Lab) -> anyhow::Result<Vec<ProcessId>> {
    let mut found = Vec::new();
    for coordinator in &lab.topology().coordinators {
        found.extend(lab.processes_of(&Target::Coordinator(coordinator.number)).await?);
    }
    Ok(found)
}

fn used(processes: &[ProcessId]) -> anyhow::Result<Vec<u64>> {
    processes.iter().map(|process| idle::used_ms(*process)).collect()
}

async fn watch_agents(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Idle>> {
    let time = Duration::from_secs(arguments.scale.idle_seconds);
    idle::watch(&agents(lab).await?, time).await
}

async fn rollout(lab: &Lab, arguments: &Arguments, target: &str) -> anyhow::Result<Vec<Turn>> {
    let more = [
        "--canary",
        arguments.canary.as_str(),
        "--accept-compat-risk",
        "a benchmark in a lab",
        // The sample plugins fit the first release alone.
        "--override",
        "plugins=a benchmark in a lab",
    ];
    lab.wait_ready(target, &more).await?;
    let id = lab.start_rollout(target, &more).await?;
    let mut lines = Vec::new();
    let watch = ["rollout", "watch", &id, "--json"];
    let code = lab.stream(&watch, ROLLOUT_LIMIT, |line| lines.push(line.to_owned())).await?;
    let status = lab.rollout(&id).await?;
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

fn tell(arguments: &Arguments, measured: &Measured) {
    let turns = &measured.turns;
    let of = |part: fn(&Turn) -> u64| turns.iter().map(part).collect::<Samples>();
    let lock = of(Turn::lock);
    say(&format!(
        "  Per host, median of {} (least to most); look interval {} ms, canary {}:",
        lock.count(),
        arguments.look_interval_ms,
        arguments.canary
    ));
    say(&lock.line("lock, from grant to release"));
    say(&of(|turn| turn.order).line("  order to first step"));
    for step in Step::ALL {
        let times: Samples = turns.iter().map(|turn| turn.step(step)).collect();
        say(&times.line(&format!("  step {step}")));
    }
    say(&of(|turn| turn.between_steps).line("  between steps"));
    say(&of(|turn| turn.gates).line("  gates after the host, canary's rows included"));
    say(&of(|turn| turn.close).line("  close"));
    let hand = |part: fn(&Taken) -> u64| measured.by_hand.iter().map(part).collect::<Samples>();
    say(&hand(|taken| taken.total()).line("the tutorial's steps by hand"));
    say(&hand(|taken| taken.stop_ms).line("  stop"));
    say(&hand(|taken| taken.copy_ms).line("  `cp -r` of the metadata"));
    say(&hand(|taken| taken.start_ms).line("  start"));
    say(&hand(|taken| taken.whole_ms).line("  until the cluster is whole"));
    let later: Samples =
        turns.iter().filter(|turn| turn.before_token > 0).map(Turn::between_hosts).collect();
    say(&later.line("between two hosts, from release to grant"));
    let agents: Samples = measured.agent_used_ms.iter().copied().collect();
    say(&agents.line("processor time of a host agent per rollout"));
    let coordinators: Samples = measured.coordinator_used_ms.iter().copied().collect();
    say(&coordinators.line("processor time of the coordinator per rollout"));
}

fn tell_idle(when: &str, found: &[Idle]) {
    let median = |part: fn(&Idle) -> u64| found.iter().map(part).collect::<Samples>().median();
    let mut cpu: Vec<f64> = found.iter().map(|one| one.cpu_percent).collect();
    cpu.sort_by(f64::total_cmp);
    let cpu = cpu.get(cpu.len() / 2).copied().unwrap_or(0.0);
    say(&format!(
        "    an idle host agent {when}: {:.1} MiB resident ({:.1} of its own, {:.1} of the program file), aim \
         {:.0}; {cpu:.2} % of a processor",
        mebibytes(median(|one| one.memory.resident)),
        mebibytes(median(|one| one.memory.anonymous)),
        mebibytes(median(|one| one.memory.file)),
        mebibytes(RESIDENT_AIM_KIB),
    ));
}

#[expect(clippy::cast_precision_loss, reason = "kibibytes for people to read")]
fn mebibytes(kibibytes: u64) -> f64 {
    kibibytes as f64 / 1024.0
}
