//! A host agent's resource use: CPU time in a rollout, memory afterwards, and ledger growth over the years.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use grayfin_agent::ledger::{self, Ledger};
use grayfin_agent::testing::{LossyFile, take_turn};
use grayfin_types::{HostId, plan::Plan};
use standin::package::Release;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::rollouts::{agent_processes, cpu_times_ms, run_rollout};
use super::table::{Figure, Goal, Row, Samples, kib};
use super::{Arguments, idle, large_packages, releases};
use lab_harness::{Lab, Target, wait};

/// Anonymous memory of an idle host agent.
const MEMORY_AIM_KIB: u64 = 15 << 10;

/// Turns that the short ledger has seen.
const FEW_TURNS: usize = 10;

/// How often a host agent is started with each ledger; the median counts.
const STARTS: usize = 9;

pub(super) async fn measure(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let (first, targets) = releases(arguments)?;
    let versions: Vec<&str> = [&first].into_iter().chain(&targets).map(String::as_str).collect();
    tokio::task::block_in_place(|| large_packages::enlarge(lab, &versions, arguments.package_mib))?;
    let agents = agent_processes(lab).await?;
    // Of the host agent that has most.
    let memory = async |time| {
        let seen = idle::watch(&agents, time).await?;
        anyhow::Ok(kib(seen.iter().map(|it| it.memory.anonymous).max().unwrap_or(0)))
    };
    let fresh = memory(Duration::ZERO).await?;
    let (mut used_ms, mut last) = (Vec::new(), None);
    for target in &targets {
        let before = cpu_times_ms(&agents)?;
        run_rollout(lab, arguments, target).await?;
        used_ms.extend(
            cpu_times_ms(&agents)?.into_iter().zip(before).map(|(after, before)| after - before),
        );
        last = Release::find(target);
    }
    let zip = lab.paths().root().join(last.context("there was no rollout")?.zip_name());
    let (package, count) = (format!("{} MiB", arguments.package_mib), targets.len());
    let processor_time = Row::new(
        format!("processor time of a host agent in a rollout with a package of {package}"),
        used_ms.into_iter().collect::<Samples>().median_ms(),
    );
    let mut rows = vec![
        beside_manual_commands(processor_time, &zip, &lab.paths().root().join("by-hand")).await?,
        Row::new(
            format!("idle host agent after {count} such rollouts, anonymous memory"),
            memory(Duration::from_secs(arguments.scale.idle_seconds)).await?,
        )
        .with_baseline("before them", Some(fresh))
        .with_goal(Goal::AtMost(kib(MEMORY_AIM_KIB))),
    ];
    rows.iter().for_each(Row::print);
    rows.extend(measure_ledgers(lab, arguments.turns).await?.inspect(Row::print));
    Ok(rows)
}

/// Adds the processor time of what an upgrade by hand does with the package, and the aim.
async fn beside_manual_commands(row: Row, zip: &Path, scratch: &Path) -> anyhow::Result<Row> {
    let commands = [
        ("`sha256sum`", r#"sha256sum "$1""#),
        ("`unzip`", r#"unzip -q "$1" -d new"#),
        ("`cp -r`", "cp -r new copy"),
    ];
    fs::create_dir(scratch)?;
    let mut times = Vec::new();
    for (name, command) in commands {
        times.push((name, processor_time_ms(command, zip, scratch).await?));
    }
    fs::remove_dir_all(scratch)?;

    let cpu_info = fs::read_to_string("/proc/cpuinfo").context("read `/proc/cpuinfo`")?;
    let has_sha = cpu_info.split_whitespace().any(|flag| ["sha_ni", "sha2"].contains(&flag));
    // Without them, SHA-256 is most of the time, and a host agent hashes more than the commands do.
    let goal = if has_sha { Goal::NoMore } else { Goal::Times(3.0) };

    let sum = Figure::Ms(times.iter().map(|(_, ms)| ms).sum());
    let row = row.with_baseline("these three together", Some(sum)).with_goal(goal);
    let row = times
        .into_iter()
        .fold(row, |row, (name, ms)| row.with_baseline(name, Some(Figure::Ms(ms))));
    let verb = if has_sha { "has" } else { "has no" };
    Ok(row.with_note(format!("the processor {verb} SHA instructions")))
}

/// The user and system time of a shell command, whose `$1` is the package.
async fn processor_time_ms(command: &str, zip: &Path, dir: &Path) -> anyhow::Result<f64> {
    let script = format!("TIMEFORMAT='%3U %3S'; time {command}");
    let mut bash = Command::new("bash");
    bash.args(["-c", &script, "bash"]).arg(zip).current_dir(dir).env("LC_ALL", "C");
    let output = bash.output().await.context("run `bash`")?;
    let times = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{command}`: {times}");

    let seconds = times.split_whitespace().map(str::parse::<f64>).sum::<Result<f64, _>>();
    Ok(seconds.with_context(|| format!("the times of `{command}`: {times}"))? * 1e3)
}

/// Measures the first host with a ledger of many turns, and with one of few.
async fn measure_ledgers(
    lab: &Lab,
    turns: usize,
) -> anyhow::Result<impl Iterator<Item = Row> + use<>> {
    let name = &lab.host(1)?.name;
    let folder = lab.paths().agent(name);
    lab.kill(&Target::Agent(1)).await?;
    // The plan of the last rollout: each lock has one in the ledger.
    let state = ledger::peek(&folder.join("state"))?;
    let staging = state.clusters.values().find_map(|it| it.staging.clone());
    let plan = staging.context("the host was never prepared")?.plan;
    let measure = async |turns| {
        let bytes = tokio::task::block_in_place(|| ledger_bytes(&name.parse()?, &plan, turns))?;
        let size = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64;
        fs::write(folder.join("state").join(ledger::FILE), bytes)?;
        let mut times = Vec::new();
        for _ in 0..STARTS {
            times.push(time_startup(&lab.binary(name, "grayfin-agent"), &folder).await?);
        }
        times.sort();
        let median = times.get(STARTS / 2).copied().unwrap_or_default();
        anyhow::Ok((kib(size.div_ceil(1 << 10)), Figure::Ms(median.as_secs_f64() * 1e3)))
    };
    let (few, many) = (measure(FEW_TURNS).await?, measure(turns).await?);
    let beside = format!("after {FEW_TURNS}");
    let size = Row::new(format!("ledger after {turns} turns, without its reserve"), many.0);
    let time = Row::new("start of a host agent with that ledger", many.1);
    Ok([size.with_baseline(&beside, Some(few.0)), time.with_baseline(&beside, Some(few.1))]
        .into_iter())
}

/// Returns the content of a ledger that has seen this many turns of every host.
fn ledger_bytes(host: &HostId, plan: &Plan, turns: usize) -> anyhow::Result<Vec<u8>> {
    let file = LossyFile::default();
    let ledger = Ledger::open_with_storage(Box::new(file.clone()), Path::new(ledger::FILE), host)?;
    (0..turns).try_for_each(|_| take_turn(&ledger, plan))?;
    Ok(file.durable_bytes())
}

/// Starts a host agent and stops it once it has read its ledger. Returns how long that took.
async fn time_startup(program: &Path, folder: &Path) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let mut command = Command::new(program);
    command.args(["run", "--config"]).arg(folder.join("agent.toml")).env_clear();
    let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(child.stderr.take().context("it has no log")?).lines();
    let started = async {
        let mut last = String::new();
        while let Some(line) = lines.next_line().await? {
            if line.contains("host agent started") {
                return Ok(began.elapsed());
            }
            last = line;
        }
        bail!("the host agent does not start: {last}")
    };
    let took = wait::within("a host agent to start", Duration::from_secs(60), started).await??;
    child.kill().await?;
    Ok(took)
}
