//! `cargo bench-group`: what three coordinators cost, beside three members of etcd on the same disk.
//!
//! Failover: the leader is killed with SIGKILL; the time until the next write is acknowledged by a
//! majority, until every host agent has a session with the new leader, and, in rollouts, until the next
//! order is carried out.
//! Lock acquisition: one command that is checked and recorded on a majority, fsynced, asked for over
//! mTLS, one after the other. With etcd it is a transaction that compares and puts.

mod coordinators;
mod etcd;
mod orders;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;

use self::coordinators::Coordinators;
use self::etcd::Etcd;
use super::table::{Figure, Goal, Row};
use lab_harness::demo::print_line;
use lab_harness::suite;
use lab_harness::{Lab, Options, wait};

/// A call that is not answered in this time is made to another member.
const CALL_LIMIT: Duration = Duration::from_millis(400);
/// For a failover: twenty times what it should take.
const FAILOVER_LIMIT: Duration = Duration::from_secs(60);
/// Between two tries, so that the tries themselves are no load.
const AGAIN: Duration = Duration::from_millis(5);

/// How much is measured.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Failovers of each; the default takes some 4 minutes, half of them for etcd. 0 leaves them out.
    #[arg(long, default_value_t = 20)]
    pub failovers: usize,
    /// Failovers in the middle of rollouts, until the next order is carried out: some 2 minutes. 0 leaves them out.
    #[arg(long, default_value_t = 10)]
    pub orders: usize,
    /// Writes of each, one after the other.
    #[arg(long, default_value_t = 1_000)]
    pub writes: usize,
    /// Directory for the lab and etcd's data; a new directory is made in it and removed at the end. Where temporary files
    /// go if not given, or `/var/tmp` if they go into memory.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Fails in a program that was built without it.
    #[arg(long, hide = true)]
    pub release: bool,
}

/// A group of three members with one leader.
trait Group {
    /// Who leads now.
    async fn leader(&mut self) -> anyhow::Result<usize>;
    /// One write at a member, which must lead.
    async fn write(&mut self, at: usize) -> Result<(), String>;
    /// kill -9. Returns when: finding it took a moment before.
    async fn kill(&mut self, at: usize) -> anyhow::Result<Instant>;
    /// Starts it again and waits until it has everything.
    async fn restart(&mut self, at: usize) -> anyhow::Result<()>;
    /// Waits until host agents can get orders from the new leader; false if the group serves none.
    async fn wait_agents_served(&mut self, by: usize) -> anyhow::Result<bool>;
}

/// The medians to compare, as far as they are known.
#[derive(Debug, Default)]
struct Medians {
    write: Option<Figure>,
    failover: Option<Figure>,
}

/// Durations in microseconds, sorted when they are printed.
#[derive(Debug, Default)]
struct Latencies(Vec<u128>);

impl Latencies {
    fn record(&mut self, since: Instant) {
        self.0.push(since.elapsed().as_micros());
    }

    /// Prints the samples and returns the median; none without samples.
    fn print_summary(&mut self, name: &str) -> Option<Figure> {
        self.0.sort_unstable();
        let at = |percent: usize| {
            let place = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
            self.0.get(place).copied().unwrap_or(0)
        };
        let ms = |micros: u128| format!("{}.{:02}", micros / 1_000, micros % 1_000 / 10);
        let (median, p99, worst) = (ms(at(50)), ms(at(99)), ms(at(100)));
        let count = self.0.len();
        print_line(&format!("  {name:<52} {median:>9} {p99:>9} {worst:>9} ms   ({count})"));
        #[expect(clippy::cast_precision_loss, reason = "microseconds of some minutes")]
        let median = at(50) as f64 / 1_000.0;
        (count > 0).then_some(Figure::Ms(median))
    }
}

/// Measures both, prints, and leaves nothing behind. What fails is named, and the rest is measured all the same.
///
/// # Errors
/// If a lab does not come up or somebody does not come back.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    super::ensure_optimised(arguments.release, "cargo bench-group")?;
    let temporary = super::scratch_dir(arguments.dir.as_deref())?;
    let folder = temporary.path();
    print_line(&format!("build profile: {}; {}", super::profile(), super::machine()));
    let lab = Lab::up(&folder.join("lab"), &options()).await?;
    print_line(
        "                                                          median       p99     worst",
    );
    print_line("three coordinators, shipped timers (150 ms, 450 to 750 ms):");
    let (mut own, mut others) = (Medians::default(), Medians::default());
    let ours = report_outcome(measure_coordinators(&lab, arguments, &mut own).await);
    print_line("three members of etcd, default timers (100 ms, 1 s):");
    // It need not be installed.
    report_outcome(measure_etcd(&lab, &folder.join("etcd"), arguments, &mut others).await);
    for (what, ours, theirs) in [
        ("a command that a majority has on its disks", own.write, others.write),
        ("kill -9 of the leader until the next write", own.failover, others.failover),
    ] {
        if let Some(ours) = ours {
            Row::new(what, ours).with_baseline("etcd", theirs).with_goal(Goal::NoMore).print();
        }
    }
    lab.down()?;
    let mut orders = true;
    if arguments.orders > 0 {
        print_line("rollouts that stand between two hosts, resumed while the leader dies:");
        orders = report_outcome(measure_orders(folder, arguments.orders).await);
    }
    anyhow::ensure!(ours && orders, "not everything was measured");
    Ok(())
}

/// Prints the error, if any. Returns whether the measurement succeeded.
fn report_outcome(outcome: anyhow::Result<()>) -> bool {
    if let Err(error) = &outcome {
        print_line(&format!("  NOT MEASURED: {error:#}"));
    }
    outcome.is_ok()
}

async fn measure_coordinators(
    lab: &Lab,
    arguments: &Arguments,
    medians: &mut Medians,
) -> anyhow::Result<()> {
    measure(&mut Coordinators::prepare(lab).await?, arguments, medians).await
}

async fn measure_etcd(
    lab: &Lab,
    folder: &Path,
    arguments: &Arguments,
    medians: &mut Medians,
) -> anyhow::Result<()> {
    measure(&mut Etcd::start(lab, folder).await?, arguments, medians).await
}

async fn measure_orders(folder: &Path, failovers: usize) -> anyhow::Result<()> {
    let mut times = Latencies::default();
    let failed = orders::measure(folder, failovers, &mut times).await;
    if !times.0.is_empty() {
        times.print_summary("from kill -9 until the next host's agent has begun");
    }
    failed
}

/// Shipped timers of the coordinators; only the stand-in's own are shortened.
fn options() -> Options {
    Options {
        version: suite::FROM.to_owned(),
        coordinators: 3,
        time_scale: 0.05,
        ..Options::default()
    }
}

async fn measure(
    group: &mut impl Group,
    arguments: &Arguments,
    medians: &mut Medians,
) -> anyhow::Result<()> {
    let mut writes = Latencies::default();
    let mut leader = group.leader().await?;
    for _ in 0..arguments.writes {
        let began = Instant::now();
        match group.write(leader).await {
            Ok(()) => writes.record(began),
            // Somebody else was elected, or one answer was late: it is not what is measured here.
            Err(_) => leader = group.leader().await?,
        }
    }
    medians.write = writes.print_summary("a command checked and recorded on a majority");
    let (mut written, mut served) = (Latencies::default(), Latencies::default());
    let failed = measure_failovers(group, arguments.failovers, &mut written, &mut served).await;
    // Also those before one that failed.
    if !written.0.is_empty() {
        medians.failover = written.print_summary("from kill -9 of the leader to the next write");
    }
    if !served.0.is_empty() {
        served.print_summary("from kill -9 until orders reach every host agent");
    }
    failed
}

/// Kills the leader repeatedly. Measures the time until the next write, and until host agents are served again.
async fn measure_failovers(
    group: &mut impl Group,
    times: usize,
    written: &mut Latencies,
    served: &mut Latencies,
) -> anyhow::Result<()> {
    for number in 0..times {
        let dead = group.leader().await?;
        let killed = group.kill(dead).await?;
        let next = first_write(group, dead).await.with_context(|| format!("failover {number}"))?;
        written.record(killed);
        if group.wait_agents_served(next).await? {
            served.record(killed);
        }
        group.restart(dead).await?;
    }
    Ok(())
}

/// Writes at one and the other of those that live until one does it.
async fn first_write(group: &mut impl Group, dead: usize) -> anyhow::Result<usize> {
    retry_on_survivors(dead, async |at| group.write(at).await.ok().map(|()| at)).await
}

/// Tries the surviving members in turn until one accepts the request.
async fn retry_on_survivors<T>(
    dead: usize,
    mut ask: impl AsyncFnMut(usize) -> Option<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + FAILOVER_LIMIT;
    loop {
        for at in (0..3).filter(|at| *at != dead) {
            if let Ok(Some(taken)) = tokio::time::timeout(CALL_LIMIT, ask(at)).await {
                return Ok(taken);
            }
        }
        anyhow::ensure!(Instant::now() < end, "nobody took it within {FAILOVER_LIMIT:?}");
        tokio::time::sleep(AGAIN).await;
    }
}

/// Waits until one of the three reports that it is the leader.
async fn wait_for_leader<T>(
    what: &str,
    ask: impl AsyncFn(usize) -> Option<T>,
) -> anyhow::Result<T> {
    wait::until(what, FAILOVER_LIMIT, || async {
        for at in 0..3 {
            if let Ok(Some(found)) = tokio::time::timeout(CALL_LIMIT, ask(at)).await {
                return Ok(found);
            }
        }
        Err("nobody does".to_owned())
    })
    .await
}
