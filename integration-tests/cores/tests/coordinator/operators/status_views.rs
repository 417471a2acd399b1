//! The model that every view draws: what it says of rollouts that run, wait, halt and end.

use std::collections::BTreeSet;

use grayfin_coordinator_core::{
    Cmd, Response, decide,
    state::commands::ControlAction,
    status_view::{describe_canary, hosts, impact, lists},
};
use grayfin_types::{
    Code,
    host_sequence::{Report, ReportKind},
    plan::{CanarySpec, PlanResponse},
    reason::{Observed, Reason, Responsible},
    rollout::{CanaryStatus, EngineRows, HostPhase, RolloutState},
    status_view::{CheckResult, HostGroup, PreflightOutcome, RolloutHealth, StatusView},
    step::{Direction, Step},
};

use crate::{
    operators::operator_commands::failing,
    support::{
        agent::Fault,
        model::{NEW, host, version},
        world::{World, request},
    },
};

/// The wall clock of the moment, as commands are stamped with it.
fn wall_ms(world: &World) -> u64 {
    1_700_000_000_000 + world.now_ms
}

fn now(world: &World) -> StatusView {
    let rollout = &world.state.rollouts[&world.id];
    let live = Some((&world.view, world.now_ms));
    let status = lists::describe(&world.state, rollout, live, wall_ms(world));
    let read = serde_json::from_str(&serde_json::to_string(&status).unwrap()).unwrap();
    assert_eq!(status, read, "it survives its way to a reader");
    status.situation.unwrap()
}

fn texts(now: &StatusView) -> BTreeSet<String> {
    now.waits.iter().map(|wait| wait.text.clone()).collect()
}

#[test]
fn a_rollout_says_at_every_moment_what_happens_and_how_far_it_is() {
    let mut world = World::started(3, CanarySpec::Off);
    let (mut said, mut waits, mut steps) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    while world.rollout_state() != Some(RolloutState::Succeeded) {
        world.step();
        let now = now(&world);
        assert!(!now.now.is_empty() && now.hosts.len() == 3, "{now:?}");
        assert!(now.waits.iter().all(|wait| !wait.remedy.is_empty()), "{now:?}");
        assert!(now.since_ms.is_none_or(|since| since <= now.at_ms), "{now:?}");
        assert!(now.hosts.iter().filter(|host| host.group == HostGroup::InProgress).count() <= 1);
        waits.extend(texts(&now));
        steps.extend(now.hosts.iter().map(|host| host.step.clone()));
        if said.last() != Some(&now.now) {
            said.push(now.now);
        }
    }
    for host in ["db2, host 1", "db3, host 2", "db1, host 3"] {
        for deed in ["about to upgrade", "upgrading", "checking the cluster after"] {
            let wanted = format!("{deed} {host} of 3");
            assert!(said.contains(&wanted), "no `{wanted}` in {said:?}");
        }
    }
    let caveat = "not checked: `accepts-writes, serves` (the canary is off)";
    assert_eq!(said.last().unwrap(), &format!("done, every node runs {NEW}; {caveat}"));
    let soaks = |text: &String| {
        text.starts_with("Checking db2 after its restart: healthy for ")
            && text.ends_with(" of 2.0 s")
    };
    assert!(waits.iter().filter(|text| soaks(text)).count() > 2, "{waits:?}");
    assert!(steps.iter().any(|step| step.starts_with("up, healthy for ")), "{steps:?}");
    let ended = now(&world);
    assert_eq!(ended.rollout_health, RolloutHealth::Ended);
    assert!(ended.waits.is_empty() && ended.actions.is_empty() && ended.left.is_none());
}

#[test]
fn the_leaders_host_is_marked_and_times_are_taken_from_hosts_that_are_done() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(2);
    let first = now(&world);
    let leads: Vec<_> = first.hosts.iter().filter(|h| h.leads).map(|h| h.host.clone()).collect();
    assert_eq!((leads, first.leader.as_deref()), (vec![host(1)], Some("ctl1")));
    assert!(first.limit_ms.is_some() && first.since_ms.is_some(), "{first:?}");
    let left = first.left.unwrap();
    assert!(left.basis.starts_with("estimated"), "{left:?}");
    world.until_at_work(3);
    let second = now(&world);
    let left = second.left.unwrap();
    assert_eq!(left.basis, "as long as 1 host of this rollout took");
    let run = &world.state.rollouts[&world.id].host(&host(2)).unwrap().clone();
    let took_ms = run.ended_ms.unwrap() - run.started_ms.unwrap();
    assert!(left.ms <= 2 * took_ms && left.ms > took_ms, "{left:?}, {took_ms} ms");
}

/// Its agent continues trying, but a person may have to help: the site is told before the rollout halts.
#[test]
fn a_node_that_does_not_start_needs_a_person_while_it_is_still_tried() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(2);
    let run = world.state.rollouts[&world.id].host(&host(2)).unwrap().clone();
    let HostPhase::Working { step } = run.phase() else { unreachable!("{run:?}") };
    let why =
        "`ctl2` does not start, and is retried for 2m 00s: controller.nohup: Permission denied";
    let report = |position| Report {
        host: host(2),
        token: run.token.unwrap(),
        cluster: None,
        step,
        undo: false,
        kind: ReportKind::Failed { code: Code::StartFailed, message: why.to_owned() },
        detail: String::new(),
        position,
        chain: String::new(),
        at_ms: 0,
    };
    world.view.record_problem(&report(0), world.now_ms);
    let waits = decide(&world.state, &world.view, world.now_ms).waiting.remove(&world.id).unwrap();
    let found = waits.iter().find(|it| it.code == Code::StartFailed).unwrap();
    assert_eq!(found.evidence, why);
    assert!(now(&world).limit_ms.is_none(), "the words say for how long it is still tried");
    let later = world.now_ms + 120_000;
    let waits = |world: &World, now_ms| {
        let waiting = decide(&world.state, &world.view, now_ms).waiting.remove(&world.id);
        waiting.unwrap_or_default().iter().any(|it| it.code == Code::StartFailed)
    };
    assert!(!waits(&world, later), "nobody has said it again for long");
    assert!(waits(&world, world.now_ms));
    world.view.record_problem(&report(7), world.now_ms);
    assert!(!waits(&world, world.now_ms), "the step has ended");
}

#[test]
fn a_halted_rollout_names_the_commands_that_are_accepted_and_what_they_do() {
    for fault in [
        Fault::Refuse,
        Fault::Undo(Step::Stop),
        Fault::Fail(Step::Backup),
        Fault::Fail(Step::Start),
    ] {
        let world = failing(fault);
        let now = now(&world);
        assert_eq!(now.rollout_health, RolloutHealth::Halted, "{now:?}");
        assert!(now.now.starts_with("halted, db2 "), "{}", now.now);
        assert_ne!(now.waits[0].responsible, Responsible::Automatic, "{:?}", now.waits);
        let explained = hosts::explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        let commands: Vec<_> = now.actions.iter().map(|action| action.command.clone()).collect();
        assert_eq!(commands, explained.commands);
        assert!(now.actions.iter().all(|action| !action.effect.is_empty()), "{:?}", now.actions);
        assert!(now.left.is_none(), "nobody knows how long a person takes");
    }
}

#[test]
fn a_halted_status_shows_whether_the_host_is_down_and_writes_continue() {
    let mut world = failing(Fault::Fail(Step::Backup));
    let first = now(&world);
    assert!(!first.hosts[0].step.contains("nodes run"), "what is known is from before: {first:?}");
    world.steps(10);
    let now = now(&world);
    assert_eq!(now.hosts[0].step, "failed while backing up, 0 of 3 nodes run");
    assert!(now.canary.starts_with("writes continue; "), "{}", now.canary);
}

/// A time that has run out has the code of what was waited for, and that clears by itself otherwise.
#[test]
fn a_halted_status_quotes_its_reason_and_needs_an_operator() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_phase(2, HostPhase::Recovering);
    let reason = Reason::new(
        Code::NotCaughtUp,
        "ctl2",
        "the cluster has not become healthy in 1h 00m",
        "see its log",
    );
    let rollout = world.id.clone();
    world.apply(Cmd::Halt { rollout, reason });
    let now = now(&world);
    assert_eq!(
        (now.rollout_health, now.waits[0].responsible),
        (RolloutHealth::Halted, Responsible::You),
        "{now:?}"
    );
    assert_eq!(now.waits[0].text, "ctl2: the cluster has not become healthy in 1h 00m");
    assert_eq!(now.now, "halted, db2 is up, but a check has failed");
}

#[test]
fn a_host_that_gets_its_old_version_back_is_not_said_to_be_upgraded() {
    let mut world = failing(Fault::Fail(Step::Backup));
    assert_eq!(world.control(ControlAction::RollbackHost), Response::Done);
    let back = now(&world);
    assert_eq!(back.now, "halted, undoing the upgrade of db2");
    assert_eq!(back.hosts[0].step, "undoing: backing up");
    assert_ne!(back.rollout_health, RolloutHealth::Halted, "its agent is at work");
    let halted = back.waits.iter().find(|wait| wait.code == Code::UndoFailed).unwrap();
    assert!(
        halted.responsible == Responsible::Automatic && halted.remedy.contains("db2"),
        "{halted:?}"
    );

    // The host agent does the same by itself when a step fails.
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(2);
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    let run = rollout.hosts.iter_mut().find(|run| run.host == host(2)).unwrap();
    run.on_step_began(Step::Backup, Direction::Forward);
    run.on_step_began(Step::Stop, Direction::Undo);
    let back = now(&world);
    assert_eq!(back.now, "undoing the upgrade of db2, host 1 of 3");
    assert_eq!(back.hosts[0].step, "undoing: stopping");
}

#[test]
fn no_time_is_promised_to_a_rollout_that_pauses_or_ends() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(2);
    assert!(now(&world).left.is_some());
    assert_eq!(world.control(ControlAction::Pause), Response::Done);
    let pauses = now(&world);
    assert_eq!(pauses.now, "upgrading db2, host 1 of 3; then it pauses");
    assert!(pauses.left.is_none() && pauses.limit_ms.is_some(), "{pauses:?}");
    let timed: Vec<_> = pauses.hosts.iter().map(|host| host.left_ms.is_some()).collect();
    assert_eq!(timed, [true, false, false], "{pauses:?}");
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    let ends = now(&world);
    assert!(ends.left.is_none() && ends.hosts.iter().all(|host| host.left_ms.is_none()));
}

#[test]
fn hosts_that_run_the_new_version_need_no_preparing() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(world.control(ControlAction::Skip { host: Some(host(3)) }), Response::Done);
    world.finish(RolloutState::Incomplete);
    assert_eq!(now(&world).waits[0].responsible, Responsible::You, "nobody else starts it again");
    world.start_another();
    let now = now(&world);
    assert_eq!(now.now, "preparing the hosts, 0 of 1 ready");
    let done = now.hosts.iter().filter(|host| host.step == format!("already on {NEW}"));
    assert_eq!(done.count(), 2, "{now:?}");
}

#[test]
fn a_host_agent_that_is_away_needs_a_person_and_a_pause_too() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_state(RolloutState::Running);
    world.control(ControlAction::Pause);
    world.step();
    let paused = now(&world);
    assert_eq!(paused.rollout_health, RolloutHealth::NeedsOperator, "{paused:?}");
    assert_eq!(paused.actions[0].command, "grayfin rollout resume r1");
    world.control(ControlAction::Resume);
    world.until_at_work(2);
    world.disconnect(&host(2));
    world.until("it is missed", |w| !w.state.rollouts[&w.id].waiting.is_empty());
    let now = now(&world);
    let wait = now.waits.iter().find(|wait| wait.code == Code::AgentMissing).unwrap();
    assert_eq!(
        (now.rollout_health, wait.responsible),
        (RolloutHealth::NeedsOperator, Responsible::HostAdmin)
    );
    assert!(wait.remedy.contains("`systemctl start grayfin-agent` on db2"), "{}", wait.remedy);
    let at_last = format!("`grayfin lock break trade --token {}`", world.token());
    assert!(wait.remedy.ends_with(&at_last), "{}", wait.remedy);
}

/// Somebody copies it from the screen, and `lock break` wants a token.
#[test]
fn where_a_ledger_is_old_the_command_that_breaks_the_lock_is_named_in_full() {
    let mut world = failing(Fault::Undo(Step::Backup));
    world.disconnect(&host(2));
    world.agents.get_mut(&host(2)).unwrap().position = 3;
    world.connect(&host(2));
    world.step();
    let now = now(&world);
    let wait = now.waits.iter().find(|wait| wait.code == Code::StaleLedger).unwrap();
    let (cluster, token) = (crate::support::model::cluster(), world.token());
    let command = format!("`grayfin lock break {cluster} --token {token}`");
    assert!(wait.remedy.contains(&command), "{}", wait.remedy);
}

/// The first host may fail before anything is read back.
#[test]
fn rows_that_are_still_to_be_read_back_are_counted() {
    let said = |acknowledged, verified, longest_gap_ms| {
        let state = "writing".to_owned();
        let none = CanaryStatus::default();
        describe_canary(&CanaryStatus {
            state: state.into(),
            acknowledged,
            verified,
            longest_gap_ms,
            ..none
        })
    };
    assert_eq!(said(0, 0, 0), "no row written yet");
    assert_eq!(said(844, 0, 63), "844 rows written, to be read back, longest gap 63 ms");
    assert_eq!(said(900, 844, 63), "0 lost of 844 rows read back, longest gap 63 ms");
}

#[test]
fn the_engines_that_rows_were_read_back_from_are_named() {
    let rows = |engine: &str, acknowledged, verified| EngineRows {
        engine: engine.to_owned(),
        acknowledged,
        verified,
        ..EngineRows::default()
    };
    let said = |engines: Vec<EngineRows>| {
        let (acknowledged, verified) =
            engines.iter().fold((0, 0), |sum, it| (sum.0 + it.acknowledged, sum.1 + it.verified));
        describe_canary(&CanaryStatus {
            acknowledged,
            verified,
            engines,
            ..CanaryStatus::default()
        })
    };
    let olap = rows("OLAP", 9, 8);
    assert_eq!(said(vec![olap.clone()]), "0 lost of 8 rows read back");
    let both = said(vec![olap.clone(), rows("TSDB", 9, 7)]);
    assert_eq!(both, "0 lost of 15 rows read back in OLAP and TSDB");
    let written = said(vec![rows("TSDB", 9, 0)]);
    assert_eq!(written, "9 rows written in TSDB, to be read back");
    let problem = Some("it cannot be made".to_owned());
    let refused = said(vec![olap, EngineRows { problem, ..rows("TSDB", 0, 0) }]);
    assert_eq!(refused, "0 lost of 8 rows read back; none in TSDB: it cannot be made");
}

fn answer(world: &mut World, to: &str) -> PlanResponse {
    world.look_around(to);
    let mut asked = request(CanarySpec::Off);
    to.clone_into(&mut asked.target);
    world.plan(&asked)
}

#[test]
fn a_preflight_says_what_stands_in_the_way_or_that_there_is_nothing_to_do() {
    let mut world = World::new(3);
    let ready = answer(&mut world, NEW).preflight.unwrap();
    assert_eq!(ready.outcome, PreflightOutcome::Ready, "{ready:?}");
    assert!(ready.checks.len() > 20 && ready.hosts.len() == 3 && ready.time.is_some());
    for check in &ready.checks {
        let needs_canary = ["serves", "canary"].contains(&check.name.as_str());
        let expected = if needs_canary { CheckResult::NotJudged } else { CheckResult::Pass };
        assert_eq!(check.result, expected, "{check:?}");
    }
    world.disconnect(&host(3));
    let missing = answer(&mut world, NEW).preflight.unwrap();
    assert_eq!(missing.outcome, PreflightOutcome::Block);
    let first = &missing.checks[0];
    assert_eq!((first.result, first.code), (CheckResult::Block, Some(Code::AgentMissing)));
    assert!(
        first.responsible == Some(Responsible::HostAdmin) && first.remedy.contains("db3"),
        "{first:?}"
    );
    world.connect(&host(3));
    for node in &mut world.model.nodes {
        node.version = version(NEW);
    }
    let done = answer(&mut world, NEW).preflight.unwrap();
    assert_eq!(done.outcome, PreflightOutcome::NothingToDo);
    assert_eq!(done.text, format!("Nothing to do: all 9 nodes run {NEW}"));
}

#[test]
fn only_a_database_that_is_known_to_serve_can_wait_until_the_morning() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until_at_work(1);
    let judge = |world: &World, view: &grayfin_coordinator_core::View, later_ms| {
        impact::for_rollout(
            &world.state,
            view,
            &world.state.rollouts[&world.id],
            world.now_ms + later_ms,
        )
    };
    let changed = |change: &dyn Fn(&mut grayfin_types::cluster::ClusterFacts)| {
        let mut view = world.view.clone();
        view.clusters
            .values_mut()
            .flat_map(|it| &mut it.facts)
            .for_each(|it| change(&mut it.value));
        judge(&world, &view, 0)
    };
    let down = |is_down: fn(&str) -> bool| {
        changed(&|facts| {
            let Observed::Known(nodes) = &mut facts.nodes else { unreachable!() };
            nodes.iter_mut().for_each(|node| node.up = !is_down(node.spec.alias.as_str()));
        })
    };
    let one = down(|alias| alias == "node1");
    assert!(
        !one.urgent
            && one.serves.contains("Down: node1")
            && one.urgency.contains("stop nothing else"),
        "{one:?}"
    );
    for (outlook, words) in [
        (down(|alias| alias.starts_with("node")), "no node that is up has a current copy"),
        (changed(&|facts| facts.leader_votes.clear()), "may be unavailable"),
        (judge(&world, &world.view, 3_600_000), "is not known"),
    ] {
        assert!(outlook.urgent && outlook.serves.contains(words), "{outlook:?}");
    }
    world.finish(RolloutState::Succeeded);
    assert_eq!(judge(&world, &world.view, 0).urgency, "Nothing is to be done.");
    assert!(judge(&world, &world.view, 3_600_000).urgent);
}
