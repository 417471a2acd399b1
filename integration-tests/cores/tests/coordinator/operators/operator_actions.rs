//! From every state in which a person is needed: what each verb does, and that what `explain` names is
//! accepted and leads to an end.

use grayfin_coordinator_core::{
    Cmd, Response,
    advice::operator_actions::{self, RolloutAction},
    state::commands::ControlAction,
    status_view::hosts::explain,
};
use grayfin_types::{
    Code,
    host_sequence::{Report, ReportKind, SequenceState},
    plan::CanarySpec,
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    step::Step,
};

use crate::{
    operators::operator_commands::{code, failing, mend},
    rollouts::properties::remedy,
    support::{
        agent::Fault,
        model::{NEW, OLD, cluster, host, version},
        world::World,
    },
};

/// What a verb is expected to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Does {
    /// It is refused with this code.
    No(Code),
    /// The rollout ends so, once the cause is mended.
    Ends(RolloutState),
    /// The host is brought back to the old version, and the rollout stays halted.
    UndoesAndHalts,
}

use Does::{Ends, No, UndoesAndHalts};

/// A state in which a person is needed.
#[derive(Debug, Clone, Copy)]
enum Trouble {
    /// The package could not be staged.
    Unstaged,
    /// The host's sequence went wrong.
    Sequence(Fault),
    /// The host is up, and the cluster does not recover in time.
    NotRecovered,
}

const VERBS: [RolloutAction; 6] = [
    RolloutAction::Pause,
    RolloutAction::Resume,
    RolloutAction::Retry,
    RolloutAction::Skip,
    RolloutAction::RollbackHost,
    RolloutAction::Abort,
];

const WRONG: Does = No(Code::WrongState);

/// What S12 and the Commitment say, in the order of [`VERBS`].
fn expected(trouble: Trouble) -> [Does; 6] {
    use RolloutState::{Aborted, Incomplete, Succeeded};
    match trouble {
        Trouble::Unstaged => {
            [WRONG, Ends(Succeeded), Ends(Succeeded), Ends(Incomplete), WRONG, Ends(Aborted)]
        }
        Trouble::Sequence(Fault::Refuse | Fault::Undo(_) | Fault::UndoFor(..)) => {
            [WRONG, WRONG, Ends(Succeeded), Ends(Incomplete), WRONG, Ends(Aborted)]
        }
        Trouble::Sequence(Fault::Fail(step)) if step < Step::Start => {
            [WRONG, WRONG, Ends(Succeeded), WRONG, UndoesAndHalts, Ends(Aborted)]
        }
        Trouble::Sequence(Fault::Fail(_)) => {
            [WRONG, WRONG, Ends(Succeeded), WRONG, No(Code::UndoImpossible), Ends(Aborted)]
        }
        Trouble::NotRecovered => {
            let on = Ends(Succeeded);
            [WRONG, on, on, WRONG, No(Code::UndoImpossible), Ends(Aborted)]
        }
    }
}

fn troubles() -> Vec<Trouble> {
    let steps = Step::ALL.into_iter().filter(|step| !step.precedes_downtime());
    let failed = steps.clone().map(|step| Trouble::Sequence(Fault::Fail(step)));
    let before = steps.filter(|step| *step < Step::Start);
    let undone = before.map(|step| Trouble::Sequence(Fault::Undo(step)));
    let others = [Trouble::Unstaged, Trouble::Sequence(Fault::Refuse), Trouble::NotRecovered];
    others.into_iter().chain(undone).chain(failed).collect()
}

fn action(verb: RolloutAction) -> ControlAction {
    match verb {
        RolloutAction::Pause => ControlAction::Pause,
        RolloutAction::Resume => ControlAction::Resume,
        RolloutAction::Retry => ControlAction::Retry,
        RolloutAction::Skip => ControlAction::Skip { host: None },
        RolloutAction::RollbackHost => ControlAction::RollbackHost,
        RolloutAction::Abort => ControlAction::Abort,
        RolloutAction::LeaveDown => ControlAction::LeaveDown,
        RolloutAction::Watch => panic!("it changes nothing"),
    }
}

/// One chunk never gets its second replica back.
fn not_recovered() -> World {
    let mut world = World::started(3, CanarySpec::Off);
    let rollout = world.state.rollouts.get_mut(&world.id).unwrap();
    rollout.plan.policy.recover_timeout_ms = 5_000;
    world.until_phase(2, HostPhase::Recovering);
    "RECOVERING".clone_into(&mut world.model.chunks[0].state);
    world.until_state(RolloutState::Halted);
    world
}

/// The cause of every trouble is gone.
fn mended(world: &mut World) {
    mend(world);
    "COMPLETE".clone_into(&mut world.model.chunks[0].state);
}

fn in_trouble(trouble: Trouble) -> World {
    let fault = match trouble {
        Trouble::Sequence(fault) => return failing(fault),
        Trouble::NotRecovered => return not_recovered(),
        Trouble::Unstaged => ReportKind::Failed {
            code: Code::PackageCorrupt,
            message: "the zip is damaged".to_owned(),
        },
    };
    let mut world = World::new(3);
    assert!(world.start(&crate::support::world::request(CanarySpec::Off)).ready);
    world.until_staging(&host(2));
    let agent = world.agents.get_mut(&host(2)).unwrap();
    agent.position += 1;
    let report = Report {
        host: host(2),
        token: grayfin_types::Token(0),
        cluster: None,
        step: Step::Stage,
        undo: false,
        kind: fault,
        detail: String::new(),
        position: agent.position,
        chain: String::new(),
        at_ms: 0,
    };
    world.apply(Cmd::Reported { report });
    world.until_state(RolloutState::Halted);
    let halted = world.state.rollouts[&world.id].halt.reason.as_ref().unwrap();
    assert_eq!(halted.code, Code::PackageCorrupt);
    world
}

/// Tells whether the new version was started on the host.
fn is_started(trouble: Trouble) -> bool {
    match trouble {
        Trouble::Sequence(Fault::Fail(step)) => step >= Step::Start,
        Trouble::NotRecovered => true,
        Trouble::Unstaged
        | Trouble::Sequence(Fault::Refuse | Fault::Undo(_) | Fault::UndoFor(..)) => false,
    }
}

fn old_version_is_up(world: &World) -> bool {
    world.model.of_host(&host(2)).all(|n| n.up && n.version == version(OLD))
}

fn check(trouble: Trouble, verb: RolloutAction, does: Does) {
    let mut world = in_trouble(trouble);
    match trouble {
        Trouble::Unstaged | Trouble::Sequence(Fault::Refuse) => {
            let untouched = world.model.nodes.iter().all(|node| node.up && node.start_ticks == 1);
            assert!(untouched, "{trouble:?}: something was touched");
        }
        Trouble::Sequence(Fault::Undo(_) | Fault::UndoFor(..)) => {
            assert!(old_version_is_up(&world), "{trouble:?}");
        }
        Trouble::Sequence(Fault::Fail(_)) | Trouble::NotRecovered => {}
    }
    let rollout = &world.state.rollouts[&world.id];
    let named = operator_actions::possible_actions(&world.state, rollout).contains(&verb);
    let what = format!("{verb:?} after {trouble:?}");
    if let No(refusal) = does {
        let before = world.state.clone();
        let response = world.control(action(verb));
        assert_eq!(code(&response), Some(refusal), "{what}");
        assert!(!named, "{what} is named and refused");
        assert_eq!(world.state.rollouts, before.rollouts, "{what} changed something");
        assert_eq!(world.state.locks, before.locks, "{what} changed something");
        return;
    }
    mended(&mut world);
    assert_eq!(world.control(action(verb)), Response::Done, "{what}");
    // One that is accepted is named, but where resume and retry are the same.
    let same = [RolloutAction::Resume, RolloutAction::Retry].contains(&verb);
    assert!(named || same, "{what} is accepted and not named");
    match does {
        Ends(state) => {
            world.finish(state);
            assert!(world.model.nodes.iter().all(|n| n.up), "{what}");
            assert!(world.agents.values().all(|a| a.lock.is_none()), "{what}");
            let started = is_started(trouble);
            let new = state == RolloutState::Succeeded || started;
            let wanted = version(if new { NEW } else { OLD });
            assert!(world.model.of_host(&host(2)).all(|n| n.version == wanted), "{what}");
            // The leader's host is the last one.
            let last = version(if state == RolloutState::Aborted { OLD } else { NEW });
            assert!(world.model.of_host(&host(1)).all(|n| n.version == last), "{what}");
            if state == RolloutState::Incomplete {
                assert_eq!(world.phase(2), HostPhase::Skipped, "{what}");
            }
        }
        UndoesAndHalts => {
            world.until("it is undone", |w| {
                let run = w.state.rollouts[&w.id].host(&host(2)).unwrap();
                match run.sequence() {
                    Some(SequenceState::Undone { .. }) => true,
                    Some(SequenceState::Refused { .. }) => !run.is_disturbed(),
                    _ => false,
                }
            });
            world.steps(10);
            assert_eq!(world.rollout_state(), Some(RolloutState::Halted), "{what}");
            assert_eq!(world.held(), Some(host(2)), "{what}");
            assert!(old_version_is_up(&world), "{what}");
            assert_eq!(world.control(ControlAction::Abort), Response::Done, "{what}");
            world.finish(RolloutState::Aborted);
        }
        No(_) => {}
    }
}

#[test]
fn every_operator_action_follows_the_rules_in_every_failure_state() {
    for trouble in troubles() {
        for (verb, does) in VERBS.into_iter().zip(expected(trouble)) {
            check(trouble, verb, does);
        }
    }
}

/// The operator acts while the cause is still there. What comes of it says what is missing or names a command, and
/// once the cause is gone those commands lead to an end.
#[test]
fn no_state_in_which_a_host_is_left_is_a_dead_end() {
    for trouble in troubles() {
        for verb in VERBS {
            let mut world = in_trouble(trouble);
            if world.control(action(verb)) != Response::Done {
                continue;
            }
            world.steps(400);
            let what = format!("{verb:?} while {trouble:?} lasts");
            let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
            let acts = told.commands.iter().any(|command| !command.contains(" watch "));
            assert!(acts || !told.waiting.is_empty(), "{what}: {told:#?}");
            remedy(&mut world);
            assert!(world.model.nodes.iter().all(|node| node.up), "{what}: a node is left down");
        }
    }
}

/// Its three questions: why nothing happens, who is next and why, whether there is a rollback.
#[test]
fn explain_answers_in_every_trouble() {
    for trouble in troubles() {
        let world = in_trouble(trouble);
        let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        let why = told.waiting.first().unwrap_or_else(|| panic!("{trouble:?}: it says nothing"));
        assert!(!why.evidence.is_empty() && !why.remedy.is_empty(), "{trouble:?}: {why:?}");
        let (next, reason) = told.next.unwrap_or_else(|| panic!("{trouble:?}: nobody is next"));
        assert!(next == host(2) && !reason.is_empty(), "{trouble:?}: {next} {reason}");
        let back = match trouble {
            _ if is_started(trouble) => "possible to 2.00.8.10, at the risk",
            Trouble::Sequence(Fault::Fail(_)) => "yes: ",
            _ => "not needed: ",
        };
        assert!(told.way_back.starts_with(back), "{trouble:?}: {}", told.way_back);
        for verb in VERBS.map(RolloutAction::subcommand).into_iter().filter(|_| back == "yes: ") {
            let given = told.commands.iter().any(|line| line.contains(verb));
            assert!(given || !told.way_back.contains(verb), "{verb}: {}", told.way_back);
        }
    }
}

/// Its host comes up by what `explain` names, and the next rollout does the rest.
#[test]
fn a_lock_can_be_broken_in_every_trouble() {
    for trouble in troubles() {
        let mut world = in_trouble(trouble);
        let Some(held) = world.held() else {
            assert!(matches!(trouble, Trouble::Unstaged), "{trouble:?}: nothing is held");
            continue;
        };
        let token = world.token();
        assert_eq!(
            world.control(ControlAction::BreakLock { token }),
            Response::Done,
            "{trouble:?}"
        );
        assert_eq!(world.rollout_state(), Some(RolloutState::Failed), "{trouble:?}");
        mended(&mut world);
        let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        if told.commands[0] == "grayfin rollout abort r1" {
            assert_eq!(world.control(ControlAction::Abort), Response::Done, "{trouble:?}");
        } else {
            let leads_on = |verb| told.commands[0].starts_with(&format!("grayfin rollout {verb} "));
            assert!(leads_on("start") || leads_on("repair"), "{told:#?}");
        }
        world.until_closed();
        assert!(world.model.of_host(&held).all(|n| n.up), "{trouble:?}: closed while it is down");
        world.start_another();
        world.finish(RolloutState::Succeeded);
    }
}

/// Leaving a host out closes its lock, and that is not done on the word of an old ledger (S8).
#[test]
fn a_host_with_a_stale_ledger_is_offered_only_accepted_actions() {
    let old = || {
        let mut world = failing(Fault::Undo(Step::Backup));
        world.disconnect(&host(2));
        world.agents.get_mut(&host(2)).unwrap().position = 3;
        world.connect(&host(2));
        world.step();
        world
    };
    let world = old();
    let named = operator_actions::possible_actions(&world.state, &world.state.rollouts[&world.id]);
    assert!(!named.is_empty());
    for verb in VERBS {
        let answer = old().control(action(verb));
        assert_eq!(answer == Response::Done, named.contains(&verb), "{verb:?}: {answer:?}");
    }
    let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert!(told.waiting.iter().any(|why| why.code == Code::StaleLedger), "{told:#?}");
}

#[test]
fn while_a_host_is_being_undone_only_an_abort_is_taken() {
    let mut world = failing(Fault::Fail(Step::Backup));
    assert_eq!(world.control(ControlAction::RollbackHost), Response::Done);
    for action in [
        ControlAction::Retry,
        ControlAction::RollbackHost,
        ControlAction::Resume,
        ControlAction::Pause,
    ] {
        assert_eq!(code(&world.control(action)), Some(Code::WrongState));
    }
    let rollout = &world.state.rollouts[&world.id];
    assert_eq!(
        operator_actions::possible_actions(&world.state, rollout),
        [RolloutAction::Watch, RolloutAction::Abort]
    );
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
    assert!(old_version_is_up(&world));
}

#[test]
fn verbs_that_make_no_sense_are_refused_with_a_reason() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    for verb in [
        RolloutAction::Resume,
        RolloutAction::Retry,
        RolloutAction::RollbackHost,
        RolloutAction::Skip,
    ] {
        let response = world.control(action(verb));
        assert_eq!(code(&response), Some(Code::WrongState), "{verb:?}: {response:?}");
    }
    world.finish(RolloutState::Succeeded);
    for verb in VERBS {
        assert_eq!(code(&world.control(action(verb))), Some(Code::WrongState), "{verb:?}");
    }
}

#[test]
fn rows_that_can_never_be_read_back_are_given_up_by_the_abort_that_explain_names() {
    let mut world = World::started(3, CanarySpec::New { rows_per_second: 100 });
    world.until_state(RolloutState::Verifying);
    for agent in world.agents.values_mut() {
        agent.rows_unread = 1;
    }
    world.steps(200);
    assert_eq!(world.rollout_state(), Some(RolloutState::Verifying));
    let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert_eq!(told.commands, ["grayfin rollout watch r1", "grayfin rollout abort r1"]);
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.finish(RolloutState::Aborted);
}

#[test]
fn after_the_first_start_the_refusal_says_what_remains_node_by_node() {
    let mut world = failing(Fault::Fail(Step::Start));
    let Response::Refused { why, .. } = world.control(ControlAction::RollbackHost) else {
        panic!()
    };
    for part in ["`ctl2`: ", "rebuild it from the leader", "`node2`: ", "retry"] {
        assert!(why.contains(part), "{part}: {why}");
    }
    let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert_eq!(explained.way_forward.len(), 3, "{:?}", explained.way_forward);
    assert!(explained.way_back.starts_with("possible to "));
}

#[test]
fn explain_names_no_repair_while_all_goes_well() {
    let mut world = World::started(3, CanarySpec::Off);
    while world.rollout_state().is_some_and(|state| !state.is_final()) {
        world.steps(1);
        let told = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
        assert_eq!(told.way_forward, Vec::<String>::new());
    }
    assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
}

#[test]
fn explain_answers_what_holds_who_is_next_and_whether_there_is_a_way_back() {
    let mut world = World::started(3, CanarySpec::Off);
    let ask = |w: &World| explain(&w.state, &w.view, &w.id, w.now_ms).unwrap();
    world.until("it runs", |w| w.rollout_state() == Some(RolloutState::Running));
    let explained = ask(&world);
    let (next, why) = explained.next.unwrap();
    assert!(next == host(2) && !why.is_empty());
    assert!(explained.way_back.starts_with("not needed"), "{}", explained.way_back);
    assert_eq!(world.control(ControlAction::Pause), Response::Done);
    world.step();
    world.until("it stands between hosts", |w| w.state.locks.is_empty());
    let explained = ask(&world);
    assert!(explained.waiting.iter().any(|r| r.evidence.contains("paused")));
    assert_eq!(explained.commands[0], "grayfin rollout resume r1");
    let next = explained.next.unwrap();
    assert_eq!(next.0, host(if world.granted().is_empty() { 2 } else { 3 }));
    assert_eq!(world.control(ControlAction::Resume), Response::Done);
    world.until("db2 is done and db3 in turn", |w| w.held() == Some(host(3)));
    let explained = ask(&world);
    assert!(explained.way_back.contains("upgraded already: possible to"), "{}", explained.way_back);
    assert!(explained.next.unwrap().1.contains("now"));
    world.finish(RolloutState::Succeeded);
}

/// A host agent at work says nothing of what it waits for until its step ends: what is seen from
/// here says it.
#[test]
fn explain_names_what_a_host_agent_at_work_cannot_do_without() {
    let mut world = World::started(3, CanarySpec::Off);
    let works_at = |w: &World, wanted: Step| {
        let hosts = &w.state.rollouts[&w.id].hosts;
        hosts.iter().any(|run| run.phase() == HostPhase::Working { step: wanted })
    };
    for (step, needs_a_leader) in
        [(Step::Quiesce, true), (Step::Backup, false), (Step::Start, true), (Step::Join, true)]
    {
        world.until("the step began", |w| works_at(w, step));
        let mut view = world.view.clone();
        let facts = view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
        facts.value.leader = Observed::Unknown("an election is on".to_owned());
        let explained = explain(&world.state, &view, &world.id, world.now_ms).unwrap();
        let unclear = explained.waiting.iter().find(|r| r.code == Code::LeaderUnclear);
        assert_eq!(unclear.is_some(), needs_a_leader, "{step}: {:?}", explained.waiting);
        assert!(unclear.is_none_or(|r| r.evidence.contains("election")), "{unclear:?}");
        let (next, why) = explained.next.unwrap();
        assert!(next == host(2) && why.contains(&format!("at step `{step}`")), "{why}");
    }
    // It has joined when its nodes answer; which one does not is named.
    let mut view = world.view.clone();
    let facts = view.clusters.get_mut(&cluster()).unwrap().facts.as_mut().unwrap();
    let Observed::Known(nodes) = &mut facts.value.nodes else { panic!("the nodes are known") };
    let data = nodes.iter_mut().find(|node| node.spec.alias.as_str() == "node2").unwrap();
    data.answers = Observed::Known(false);
    let explained = explain(&world.state, &view, &world.id, world.now_ms).unwrap();
    let down = explained.waiting.iter().any(|r| r.code == Code::NodeProbed && r.subject == "node2");
    assert!(down, "{:?}", explained.waiting);
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_rollout_that_left_a_host_out_says_so_and_can_be_started_again() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(world.control(ControlAction::Skip { host: Some(host(3)) }), Response::Done);
    world.finish(RolloutState::Incomplete);
    assert_eq!(world.granted(), [host(2), host(1)]);
    let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert!(explained.waiting[0].evidence.contains("`db3`"), "{explained:#?}");
    assert!(explained.commands[0].starts_with("grayfin rollout start trade --to "));
    world.start_another();
    world.finish(RolloutState::Succeeded);
    assert_eq!(world.granted(), [host(3)]);
    let phases =
        |w: &World| w.state.rollouts[&w.id].hosts.iter().map(|h| h.phase()).collect::<Vec<_>>();
    assert_eq!(phases(&world).iter().filter(|p| **p == HostPhase::Done).count(), 1);
}

/// The host was granted, and its lock broken, before its agent heard of it: no report ever settles that.
#[test]
fn a_lock_that_is_broken_before_its_host_agent_began_is_closed_by_the_abort_that_explain_names() {
    let mut world = World::started(3, CanarySpec::Off);
    world.until("it is staged", |w| w.rollout_state() == Some(RolloutState::Running));
    world.agents.get_mut(&host(2)).unwrap().asleep = Some(Vec::new());
    world.until("db2 is held", |w| w.held() == Some(host(2)));
    let token = world.token();
    assert_eq!(world.control(ControlAction::BreakLock { token }), Response::Done);
    world.agents.get_mut(&host(2)).unwrap().asleep = None;
    world.steps(100);
    assert_eq!(world.agents[&host(2)].runs, 0);
    assert_eq!(world.state.broken.len(), 1, "a break closes nothing (S3)");
    let explained = explain(&world.state, &world.view, &world.id, world.now_ms).unwrap();
    assert_eq!(explained.commands, ["grayfin rollout abort r1"]);
    assert!(explained.waiting[0].remedy.contains(&explained.commands[0]), "{explained:#?}");
    // What is refused says whether anything remains.
    let refused = |world: &mut World| match world.control(ControlAction::Abort) {
        Response::Refused { why, .. } => why,
        other => panic!("{other:?}"),
    };
    let before = world.state.clone();
    world.state.broken[0].settled = true;
    assert!(refused(&mut world).ends_with("automatically when the host and its agent are back"));
    world.state = before;
    assert_eq!(world.control(ControlAction::Abort), Response::Done);
    world.until_closed();
    assert!(refused(&mut world).contains("begins another one"));
    assert!(world.agents[&host(2)].fenced_up_to >= token, "a late order to run is refused");
    world.start_another();
    world.finish(RolloutState::Succeeded);
}
