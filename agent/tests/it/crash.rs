//! The crash matrix: a host agent in a process of its own dies at fail points that the scenarios pass, in
//! the recovery from a death at an earlier place; it is started again, and everything ends as if nothing
//! had happened. So it does where the link is cut at each place. Each write and each action has its turn;
//! [`crate::is_every_death_tried`] asks for every place of them.
//!
//! The places are not listed here: each scenario is run once to see which it passes, and all of
//! them together must pass every place that the code knows, but for [`ELSEWHERE`].

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::double::{
    self, AgentDir, NEW, OLD, canary,
    coordinator::{Coordinator, CoordinatorState},
    plan,
};
use grayfin_agent::{config::AgentConfig, ledger};
use grayfin_proto::{util::failpoint, v1::OrderKind};
use grayfin_types::{
    host_sequence::{ReportKind, SequenceState},
    plan::{MaintenanceTurn, Plan},
    step::Step,
    vouch::{Vouch, VouchedFact},
};
use tokio::{
    process::{Child, Command},
    task::JoinSet,
};

const NOTHING: Option<&Plan> = None;

/// Names the configuration file for the child process.
const CHILD: &str = "GRAYFIN_TEST_AGENT";

/// Places that no scenario here passes, each with the reason.
const ELSEWHERE: [(&str, &str); 7] = [
    ("ledger.raised", "needs a term that grows within a session; the core's tests have that"),
    ("ledger.readmitted", "needs an operator's act; the link's tests give it"),
    ("ledger.host_restarted", "the boot id cannot be changed here; the core's tests do"),
    ("ledger.canary_answered", "needs five canary orders; the link's tests give them"),
    ("ledger.temporary", "the host played here has no controller to set; labs have some"),
    ("act.fetch_package", "the model host has its package"),
    ("ledger.journal", "the model host journals in `upgrade` only"),
];

/// The host agent that the others start as a process of its own. By itself, without a site, it shows that
/// a configuration that is not there is named.
#[test]
fn child() {
    let Ok(config) = std::env::var(CHILD) else {
        let error = AgentConfig::load(Path::new("/nowhere/agent.toml")).unwrap_err();
        assert!(error.to_string().contains("`/nowhere/agent.toml`"), "{error}");
        return;
    };
    tracing_subscriber::fmt()
        .with_env_filter("grayfin_agent=info,grayfin_failpoint=trace")
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .init();
    grayfin_proto::tls::certificate_files::install_provider();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(double::serve(Path::new(&config))).unwrap();
}

/// Starts a host agent in a process of its own.
fn start(site: &AgentDir, fail_point: Option<&String>, stops: &[String]) -> Child {
    let log = std::fs::OpenOptions::new()
        .append(true)
        .create(true)
        .open(site.path().join("agent.log"))
        .unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "crash::child", "--nocapture"])
        .env(CHILD, site.path().join("agent.toml"))
        .env_remove(failpoint::VARIABLE)
        .kill_on_drop(true)
        .stdout(Stdio::null())
        .stderr(log);
    if let Some(place) = fail_point {
        command.env(failpoint::VARIABLE, place);
    }
    if !stops.is_empty() {
        command.env(failpoint::STOPS, stops.join(","));
    }
    let process = command.spawn().unwrap();
    std::fs::write(site.path().join("agent.pid"), process.id().unwrap().to_string()).unwrap();
    process
}

/// What is done in a scenario, and how it must end.
#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    /// What fails once.
    faults: &'static [(&'static str, u32)],
    /// Orders after the first end of the sequence.
    then: &'static [OrderKind],
    /// Every node runs this in the end.
    version: &'static str,
    /// The host is lent to another tool, not upgraded.
    is_turn: bool,
}

const fn scenario(
    name: &'static str,
    faults: &'static [(&'static str, u32)],
    then: &'static [OrderKind],
    version: &'static str,
) -> Scenario {
    Scenario { name, faults, then, version, is_turn: false }
}

const ALL_GOES_WELL: Scenario = scenario("all goes well", &[], &[], NEW);

/// Each step fails once, and so does each rollback. The rest is what the step table does not say.
fn scenarios() -> Vec<Scenario> {
    let mut all = vec![
        ALL_GOES_WELL,
        Scenario { is_turn: true, ..scenario("a tool has a turn", &[], &[OrderKind::Retry], OLD) },
        scenario("staging fails", &[("check.stage", 1)], &[], NEW),
        scenario("stage fails", &[("held.stage", 1)], &[OrderKind::Retry], NEW),
        scenario("guard refuses", &[("check.guard", 1)], &[OrderKind::Undo, OrderKind::Abort], OLD),
        scenario("join fails often", &[("execute.join", 2)], &[OrderKind::Retry], NEW),
        scenario("it is left down", &[("execute.join", 9)], &[OrderKind::LeaveDown], NEW),
        scenario("nothing starts", &[("begin.start", 2)], &[OrderKind::Undo], OLD),
        scenario(
            "nothing starts, and that cannot be proven",
            &[("begin.start", 2), ("undo.start", 1)],
            &[OrderKind::Retry],
            NEW,
        ),
    ];
    let once = |act: &str, step: Step| (&*format!("{act}.{step}").leak(), 1);
    let failing = Step::ALL.into_iter().filter(|step| *step > Step::Guard && *step < Step::Join);
    for (step, is_retried) in failing.zip([true, false, false].into_iter().cycle()) {
        let (then, version): (&[OrderKind], _) = match is_retried {
            _ if step.is_past_first_start() => (&[], NEW),
            true => (&[OrderKind::Retry], NEW),
            false => (&[], OLD),
        };
        let faults = vec![once("execute", step)].leak();
        all.push(scenario(format!("{step} fails").leak(), faults, then, version));
    }
    let endings: [(&[OrderKind], _); 4] = [
        (&[OrderKind::Undo], OLD),
        (&[OrderKind::Undo], OLD),
        (&[OrderKind::Retry], NEW),
        (&[OrderKind::Abort], OLD),
    ];
    let last = Step::rollback_order().next().unwrap();
    for (step, (then, version)) in Step::rollback_order().zip(endings.into_iter().cycle()) {
        let faults = vec![once("execute", last), once("undo", step)].leak();
        all.push(scenario(format!("the undo of {step} fails").leak(), faults, then, version));
    }
    all
}

/// What a host agent has to go through in a scenario.
#[derive(Debug, Clone, Default)]
struct Blows {
    /// One life after the other ends at these places, then one lives on.
    deaths: Vec<String>,
    /// The link is cut while the host agent stands at these places.
    cuts: Vec<String>,
}

struct Went {
    /// The places that were passed, as they were met first.
    places: Vec<String>,
    /// So many lives ended where they had to.
    deaths: usize,
    /// Places where a session was cut.
    cuts: Vec<String>,
}

/// Runs a scenario and checks its end.
async fn run(scenario: Scenario, blows: Blows) -> Went {
    let site = Arc::new(AgentDir::new());
    for (what, times) in scenario.faults {
        site.host().fault(what, *times);
    }
    let coordinator = Arc::new(Coordinator::start(&site).await);
    site.configure(&[coordinator.address()]);
    let what = format!("{blows:?} in {}", scenario.name);
    let exact = blows.deaths.is_empty();
    let (last, all) = (blows.deaths.last().cloned(), blows.deaths.len());
    let cuts = Arc::new(Mutex::new(Vec::new()));
    let cutting = cut(Arc::clone(&site), Arc::clone(&coordinator), Arc::clone(&cuts));
    let cutter = AbortOnDrop(tokio::spawn(cutting));
    let mut keeper = tokio::spawn(keep(Arc::clone(&site), blows));
    let version = tokio::select! {
        version = play(&coordinator, scenario, exact) => version,
        ended = &mut keeper => panic!("{what}: {ended:?}"),
    };
    let work = site.path().join("state").join("work").join("hold-5");
    double::eventually(&format!("tidy after {what}"), || !work.exists()).await;
    let deaths = || log_of(&site).matches("fail point reached").count();
    if last.as_deref() == Some("act.tidy.after") {
        // All others come before the directory is gone.
        double::eventually(&what, || deaths() == all).await;
    }
    keeper.abort();
    drop((keeper.await, cutter));
    let host = site.host();
    assert_eq!(host.violations(), None, "{what} {:?}", host.acts());
    assert!(host.all_run(version), "{what} {:?}", host.acts());
    for line in log_of(&site).lines().filter(|line| line.contains("step finished")) {
        let has_span =
            ["rollout{rollout=", " cluster=", " host=", " step="].map(|it| line.contains(it));
        assert_eq!(has_span, [true; 4], "{line}");
    }
    let cuts = cuts.lock().unwrap().clone();
    Went { places: passed(&log_of(&site)), deaths: deaths(), cuts }
}

fn log_of(site: &AgentDir) -> String {
    std::fs::read_to_string(site.path().join("agent.log")).unwrap_or_default()
}

/// Keeps a host agent running: after it reached its fail point it is started again with the next one.
async fn keep(site: Arc<AgentDir>, blows: Blows) {
    let mut deaths = blows.deaths.iter();
    let mut process = start(&site, deaths.next(), &blows.cuts);
    loop {
        let status = process.wait().await.unwrap();
        let log = log_of(&site);
        let log: Vec<_> = log.lines().filter(|line| !line.contains("TRACE")).collect();
        assert_eq!(status.code(), Some(failpoint::EXIT_CODE), "exited on its own: {log:#?}");
        process = start(&site, deaths.next(), &[]);
    }
}

/// Cuts the link whenever the host agent stands still, and lets it continue.
async fn cut(site: Arc<AgentDir>, coordinator: Arc<Coordinator>, cuts: Arc<Mutex<Vec<String>>>) {
    for number in 1..=usize::MAX {
        let (pid, place) = loop {
            if let Some(pid) = standing(&site)
                && let Some(place) = stopped_at(&log_of(&site), number)
            {
                break (pid, place);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        if coordinator.world(|world| world.connected()) {
            cuts.lock().unwrap().push(place);
        }
        coordinator.cut();
        rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    }
}

/// The place where the host agent stands still, if it did so that many times.
fn stopped_at(log: &str, times: usize) -> Option<String> {
    let newest = log.split("stop point reached place=\"").skip(times).last()?;
    newest.split_once('"').map(|(place, _)| place.to_owned())
}

/// The host agent's process, if it stands still.
fn standing(site: &AgentDir) -> Option<rustix::process::Pid> {
    let pid: i32 = std::fs::read_to_string(site.path().join("agent.pid")).ok()?.parse().ok()?;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, state) = stat.rsplit_once(") ")?;
    rustix::process::Pid::from_raw(pid).filter(|_| state.starts_with('T'))
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Plays the coordinator's part; returns the version that must run in the end. A death in the moment
/// of a failure may hide the failure: then (not `exact`) the way differs, but not the rules.
async fn play(coordinator: &Coordinator, scenario: Scenario, exact: bool) -> &'static str {
    coordinator.until("a session", |world| world.connected().then_some(())).await;
    promised(coordinator, 4).await;
    let start = coordinator.order(OrderKind::CanaryStart, 0, Some(&canary(1)));
    coordinator.answer(start).await;
    loop {
        let before = coordinator.world(|world| world.reports.len());
        let stage = coordinator.order(OrderKind::Stage, 0, Some(&plan()));
        coordinator.answer(stage).await;
        let ended = |world: &mut CoordinatorState| {
            let newer = world.reports.values().skip(before).any(|r| r.step == Step::Stage);
            world.staged().filter(|_| newer)
        };
        if coordinator.until("staging ended", ended).await {
            break;
        }
    }
    let stop = coordinator.order(OrderKind::CanaryStop, 0, Some(&canary(1)));
    coordinator.answer(stop).await;
    let run = if scenario.is_turn {
        let (host, tool) = (double::HOST.parse().unwrap(), "reboot".to_owned());
        let turn =
            Some(MaintenanceTurn { host, tool, boot_id: None, renews: true, reboots: false });
        coordinator.order(
            OrderKind::Lend,
            5,
            Some(&Plan { turn, target: OLD.parse().unwrap(), ..plan() }),
        )
    } else {
        coordinator.order(OrderKind::Run, 5, Some(&plan()))
    };
    assert!(coordinator.answer(run).await.accepted);
    let mut end = coordinator.ended(5).await;
    assert_eq!(end == SequenceState::Lent, scenario.is_turn, "{end:?} in {}", scenario.name);
    if scenario.then == [OrderKind::LeaveDown] {
        leave_down(coordinator).await;
        return scenario.version;
    }
    for kind in scenario.then {
        let order = coordinator.order(*kind, 5, NOTHING);
        let answer = coordinator.answer(order).await;
        assert!(answer.accepted || !exact, "{answer:?}");
        if answer.accepted {
            let after = answer.ledger_position;
            let ended = |world: &mut CoordinatorState| ended_after(world, after);
            end = coordinator.until("the end after an order", ended).await;
        }
    }
    let version = match end {
        SequenceState::Up if scenario.is_turn => OLD,
        SequenceState::Up => NEW,
        SequenceState::Refused { .. } | SequenceState::Undone { .. } => OLD,
        other => panic!("{other:?} in {}", scenario.name),
    };
    assert!(version == scenario.version || !exact, "{end:?} in {}", scenario.name);
    let (answer, reason, by) = ("???".to_owned(), "checked".to_owned(), "ann".to_owned());
    let vouch = Vouch { fact: VouchedFact::Memory, answer, reason, by };
    let vouch = coordinator.order(OrderKind::Vouch, 5, Some(&vouch));
    assert!(coordinator.answer(vouch).await.accepted);
    let check = coordinator.order(OrderKind::CanaryCheck, 0, Some(&canary(1)));
    coordinator
        .until("the check", |world| world.canary.iter().any(|r| r.order == check).then_some(()))
        .await;
    let close = coordinator.order(OrderKind::Close, 5, NOTHING);
    let answer = coordinator.answer(close).await;
    assert!(answer.accepted, "{answer:?}");
    let closed =
        |world: &mut CoordinatorState| (world.state(5)? == SequenceState::Closed).then_some(());
    coordinator.until("closed", closed).await;
    version
}

/// The sequence's end, unless it is still the one from before the order. An order that changes
/// nothing leaves the old end, told again with the order.
fn ended_after(world: &mut CoordinatorState, position: u64) -> Option<SequenceState> {
    let newest = world.reports.values().rev().find(|report| report.token.0 == 5)?;
    let state = world.ended(5)?;
    (newest.position >= position).then_some(state)
}

/// Asks for a promise until one is given: a request is not kept in an outbox here.
async fn promised(coordinator: &Coordinator, token: u64) {
    loop {
        let sessions = coordinator.world(|world| world.hellos.len());
        coordinator.promise(token);
        let answered = coordinator
            .until("a promise, or another session", |world| {
                let promised = world.promises.iter().any(|answer| answer.promised);
                (promised || world.hellos.len() > sessions && world.connected()).then_some(promised)
            })
            .await;
        if answered {
            return;
        }
    }
}

fn passed(log: &str) -> Vec<String> {
    let mut places = Vec::new();
    for line in log.lines() {
        let place = line
            .split_once(failpoint::TARGET)
            .and_then(|(_, after)| after.split_once("place=\""))
            .and_then(|(_, place)| place.split_once('"'));
        if let Some((place, _)) = place
            && !places.iter().any(|known| known == place)
        {
            places.push(place.to_owned());
        }
    }
    places
}

/// Dies at an earlier place of the scenario, and then at the place of this number. A death can hide
/// the failure that leads there; then one nearer to it comes first.
async fn die_twice(scenario: Scenario, places: Arc<Vec<String>>, at: usize) -> usize {
    // From a few places to a third of the scenario before it, another distance each time.
    let far = at.saturating_sub(2 + at * 7 % (3 + at / 3));
    let mut tried = Vec::new();
    for first in [far, at.saturating_sub(1), at, 0] {
        if tried.contains(&first) {
            continue;
        }
        tried.push(first);
        let deaths = vec![places[first].clone(), places[at].clone()];
        if run(scenario, Blows { deaths, cuts: Vec::new() }).await.deaths == 2 {
            return tried.len();
        }
    }
    panic!("no recovery in {} passes {}", scenario.name, places[at]);
}

/// A place to die at: of a scenario with these places, the one with this number.
type Cell = (Scenario, Arc<Vec<String>>, usize);

/// There are places before, in the middle of and after each write, and before and after each action. Keeps one
/// of them each time, by turns.
fn by_turns(cells: Vec<Cell>) -> Vec<Cell> {
    let mut moments: BTreeMap<String, Vec<Cell>> = BTreeMap::new();
    for cell in cells {
        let place = &cell.1[cell.2];
        let (what, _) = place.rsplit_once('.').unwrap();
        moments.entry(what.to_owned()).or_default().push(cell);
    }
    let each = moments.into_values().enumerate();
    each.map(|(turn, mut moments)| moments.swap_remove(turn % moments.len())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dying_twice_at_any_places_changes_nothing() {
    let mut seen = BTreeSet::new();
    let mut cells: Vec<Cell> = Vec::new();
    for scenario in scenarios() {
        let places = Arc::new(run(scenario, Blows::default()).await.places);
        // Places that an earlier scenario has passed already are not tried again.
        for (at, place) in places.iter().enumerate() {
            if seen.insert(place.clone()) {
                cells.push((scenario, Arc::clone(&places), at));
            }
        }
    }
    let known: BTreeSet<String> = ledger::fail_points().into_iter().collect();
    let unknown: Vec<_> = seen.difference(&known).collect();
    assert!(unknown.is_empty(), "places that `fail-points` does not list: {unknown:?}");
    let missed: Vec<_> = known
        .difference(&seen)
        .filter(|place| !ELSEWHERE.iter().any(|(name, _)| place.starts_with(name)))
        .collect();
    assert!(missed.is_empty(), "no scenario passes these places: {missed:?}");

    let total = cells.len();
    assert!(total > 150, "{total} places are passed");
    if !crate::is_every_death_tried() {
        cells = by_turns(cells);
    }
    let tried = cells.len();
    let mut running = JoinSet::new();
    let mut runs = 0;
    for (scenario, places, at) in cells {
        // Three at a time: more processes than processors only wait for each other.
        while running.len() >= 3 {
            runs += running.join_next().await.unwrap().unwrap();
        }
        running.spawn(die_twice(scenario, places, at));
    }
    while let Some(ended) = running.join_next().await {
        runs += ended.unwrap();
    }
    println!("{tried} of {total} places, {runs} runs with two deaths");
}

/// So many places share a run in which the link is cut at each of them.
const CUTS_IN_A_RUN: usize = 12;

/// Cuts the link at all these places; returns those where there was a session to cut.
async fn cut_at(places: &[String]) -> Vec<String> {
    let runs = places.len().div_ceil(CUTS_IN_A_RUN);
    let mut running: JoinSet<Went> = JoinSet::new();
    let mut cut = Vec::new();
    for first in 0..runs {
        while running.len() >= 3 {
            cut.extend(running.join_next().await.unwrap().unwrap().cuts);
        }
        // Far from each other, so that there is a new session in between.
        let cuts = places.iter().skip(first).step_by(runs).cloned().collect();
        running.spawn(run(ALL_GOES_WELL, Blows { deaths: Vec::new(), cuts }));
    }
    while let Some(ended) = running.join_next().await {
        cut.extend(ended.unwrap().cuts);
    }
    cut
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_is_cut_at_any_place_changes_nothing() {
    let places = run(ALL_GOES_WELL, Blows::default()).await.places;
    // In the middle of a write nobody can stand still.
    let places: Vec<_> = places.into_iter().filter(|place| !place.ends_with(".torn")).collect();
    let mut left = places.clone();
    // Where a busy machine had no new session yet, there was nothing to cut: these have another
    // turn.
    for _ in 0..5 {
        let cut = cut_at(&left).await;
        left.retain(|place| !cut.contains(place));
        if left.len() * 3 < places.len() {
            break;
        }
    }
    println!("{} places, no session at {left:?}", places.len());
    assert!(left.len() * 3 < places.len(), "no session to cut at {left:?}");
}

async fn leave_down(coordinator: &Coordinator) {
    assert!(coordinator.answer(coordinator.order(OrderKind::LeaveDown, 5, NOTHING)).await.accepted);
    let is_closed = |world: &mut CoordinatorState| {
        world
            .reports
            .values()
            .any(|it| matches!(it.kind, ReportKind::LeftDown { .. }))
            .then_some(())
    };
    coordinator.until("left down", is_closed).await;
    assert!(
        coordinator.answer(coordinator.order(OrderKind::Acknowledge, 5, NOTHING)).await.accepted
    );
    promised(coordinator, 6).await;
}
