//! What keeps nodes from starting, and what happens while they do: settings that a controller forgets
//! with its process, and what a node that takes long is doing.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use grayfin_agent::{
    checks::{self, StartChecks},
    host::RunningNode,
    probe::node_control::NodeControl,
    process::{self, installation::server_processes},
    step_context::{Boxed, Canceller, Context, Coordination, PermitDenied, StepError, StepInput},
    steps::Executor,
    testing::FakeEnvironment,
};
use grayfin_types::{
    Code, NodeAlias,
    host_sequence::ReportKind,
    plan::Package,
    step::{Direction, Step},
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::common::{Host, NODE_MS, specs, wait_for};

/// Coordinators that give a controller its temporary settings again, at the second attempt.
struct Again {
    double: Arc<FakeEnvironment>,
    /// Which nodes ran at each attempt.
    ran: Mutex<Vec<Vec<String>>>,
}

impl Coordination for Again {
    fn request_permit<'a>(
        &'a self,
        work: &'a StepInput,
        nodes: &'a [NodeAlias],
        limit: Duration,
    ) -> Boxed<'a, Result<(), PermitDenied>> {
        self.double.request_permit(work, nodes, limit)
    }

    fn fetch_package<'a>(
        &'a self,
        work: &'a StepInput,
        package: &'a Package,
        target: &'a Path,
    ) -> Boxed<'a, Result<(), StepError>> {
        self.double.fetch_package(work, package, target)
    }

    fn reapply_settings<'a>(&'a self, work: &'a StepInput) -> Boxed<'a, Result<(), String>> {
        let place = &work.installation;
        let run = server_processes(&place.server_dir, &place.executable).unwrap();
        let runs = |alias: &String| run.iter().any(|member| member.arguments.contains(alias));
        let aliases = specs().into_iter().map(|spec| spec.alias.to_string());
        let mut ran = self.ran.lock().unwrap();
        ran.push(aliases.filter(runs).collect());
        let answer = if ran.len() > 1 { Ok(()) } else { Err("nobody leads".to_owned()) };
        Box::pin(std::future::ready(answer))
    }
}

#[tokio::test]
async fn a_controller_has_its_temporary_settings_before_any_other_node_starts() {
    let host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    host.double.set_first_start(true);
    let ctx = host.context(Step::Start);
    let of = ctx.input();
    let work = StepInput::clone(of);
    let again = Arc::new(Again { double: host.double.clone(), ran: Mutex::default() });
    let ctx = Context::new(Arc::new(work), host.double.clone(), again.clone(), host.double.clone());
    let ctx = ctx.for_step(
        Step::Start,
        Direction::Forward,
        Duration::from_secs(60),
        Canceller::default(),
    );
    host.steps.execute(Step::Start, &ctx).await.unwrap();
    assert_eq!(*again.ran.lock().unwrap(), [["ctl43"], ["ctl43"]]);
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_slow_start_tells_what_the_node_is_doing() {
    let mut host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    let go_on = host.make_start_wait("echo replays 7 of 9 >> ctl43.log");
    host.double.set_first_start(true);
    // Its command begins by the real clock. Then seconds pass at once.
    host.policy.start_timeout_ms = 500;
    host.run(Step::Start).await.unwrap_err();
    let replays = || fs::read_to_string(host.work_file("ctl43.log")).is_ok_and(|it| !it.is_empty());
    wait_for("what it is doing", || replays().then_some(())).await;
    tokio::time::pause();
    host.policy.start_timeout_ms = 12_000;
    host.run(Step::Start).await.unwrap_err();
    tokio::time::resume();

    let said =
        host.double.transient_reports().into_iter().filter_map(|(_, _, happened)| match happened {
            ReportKind::Node { alias, state } if alias.as_str() == "ctl43" => Some(state),
            _ => None,
        });
    let said: Vec<String> = said.collect();
    let still = said.iter().find(|state| state.starts_with("is still starting, 10 s of 12 s: "));
    let still = still.unwrap_or_else(|| panic!("{said:?}"));
    assert!(still.contains("its start command continues"), "{still}");
    assert!(still.ends_with("ctl43.log` says: «replays 7 of 9»"), "{still}");

    host.policy.start_timeout_ms = NODE_MS;
    let opened = tokio::task::spawn_blocking(move || fs::write(go_on, "now\n"));
    host.run(Step::Start).await.unwrap();
    opened.await.unwrap().unwrap();
}

/// The new version is not started for minutes on end if it dies at once: somebody has to help. What is in the way of
/// the old one may pass, and nobody repeats an undoing.
#[tokio::test]
async fn a_data_node_that_dies_at_once_is_given_up_soon_only_after_the_first_start() {
    let mut host = Host::up().await;
    host.run_to(Step::Start).await;
    let break_data_node = async |host: &mut Host| {
        let node = host.running("node43").await;
        process::send_signal(&node, process::StopSignal::Kill).unwrap();
        process::wait_until_gone(&node).await.unwrap();
        // No clock is ahead of this.
        let words = "2100-01-01 00:00:00.000 <ERROR> :The port is taken.\n";
        host.fake.set(|inner| inner.dies_with = Some(words));
        host.policy.start_timeout_ms = 20_000;
    };
    break_data_node(&mut host).await;
    let orders = |host: &Host| host.fake.get(|inner| inner.start_orders.len());
    let before = orders(&host);
    // Seconds pass at once.
    tokio::time::pause();
    let error = host.run(Step::Start).await.unwrap_err();
    assert_eq!(error.code, Code::StartFailed, "{error}");
    assert!(error.message.ends_with("The port is taken.»"), "{error}");
    assert_eq!(orders(&host) - before, 3, "as `start_attempts` says");

    tokio::time::resume();
    host.fake.set(|inner| inner.dies_with = None);
    host.run(Step::Start).await.unwrap();

    let mut host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    host.undo(Step::Quiesce).await.unwrap();
    break_data_node(&mut host).await;
    let before = orders(&host);
    tokio::time::pause();
    host.undo(Step::Quiesce).await.unwrap_err();
    assert!(orders(&host) - before > 3, "{} orders", orders(&host) - before);
    tokio::time::resume();
}

/// It hands its own limits on. Somebody has started it by hand since.
#[tokio::test]
async fn a_dolphindb_agent_that_may_open_fewer_files_than_its_node_is_found_before_the_stop() {
    let host = Host::up().await;
    let sources = host.fake.node_sources(&host.context(Step::Guard)).await.unwrap();
    let nodes = sources.into_iter().map(|source| {
        let process = host.process(source.spec.alias.as_str()).unwrap();
        RunningNode { source, process, unit: None }
    });
    let nodes: Vec<RunningNode> = nodes.collect();
    let few = || {
        let found = checks::find_blockers(&host.installation, &[], &nodes, &StartChecks::default());
        found.sure.iter().any(|it| it.subject == "node43" && it.detail.contains("may open only 64"))
    };
    assert!(!few());
    let pid = i32::try_from(host.process("agent43").unwrap().pid).unwrap();
    let limit = Rlimit { current: Some(64), maximum: Some(64) };
    prlimit(Some(Pid::from_raw(pid).unwrap()), Resource::Nofile, limit).unwrap();
    assert!(few());
}
