//! The site's own check holds a rollout back, or halts it. The order of hosts is db2, db3, db1.

use grayfin_coordinator_core::{
    decide::site_check::{CheckInput, due},
    state::{CheckVerdict, commands::ControlAction},
    view::SiteCheckResult,
};
use grayfin_types::{
    Code,
    plan::{CanarySpec, PlanRequest, Schedule, StartTime},
    rollout::{HostPhase, RolloutState},
    ways_out::WayKind,
};

use crate::{
    repairs::ways_out::way,
    support::{
        model::host,
        world::{REPAIR, World, request},
    },
};

fn checked() -> PlanRequest {
    PlanRequest { site_check: true, ..request(CanarySpec::Off) }
}

fn started(request: &PlanRequest) -> World {
    let mut world = World::new(3);
    assert!(world.start(request).ready);
    world
}

/// Plays the leader's runner for a while. Returns what the check was told.
pub(crate) fn play(
    world: &mut World,
    steps: usize,
    check: impl Fn(&CheckInput) -> CheckVerdict,
) -> Vec<CheckInput> {
    let mut told = Vec::new();
    for _ in 0..steps {
        for input in due(&world.state) {
            let result = SiteCheckResult {
                moment: input.moment.clone(),
                verdict: check(&input),
                output: "done".to_owned(),
                error: "it hangs".to_owned(),
                valid_until_ms: world.now_ms + 1_000,
            };
            world.view.site_checks.insert(input.rollout.clone(), result);
            told.push(input);
        }
        world.step();
    }
    told.dedup();
    told
}

pub(crate) fn after_a_host(verdict: CheckVerdict) -> impl Fn(&CheckInput) -> CheckVerdict {
    move |input| if input.host.is_some() { verdict } else { CheckVerdict::Pass }
}

fn wait_codes(world: &World) -> Vec<Code> {
    world.state.rollouts[&world.id].waiting.iter().map(|why| why.code).collect()
}

#[test]
fn the_site_check_runs_before_and_after_each_host_with_one_event_per_result() {
    let mut world = started(&checked());
    let told = play(&mut world, 1_500, |_| CheckVerdict::Pass);
    assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
    let seen: Vec<_> =
        told.iter().map(|it| (it.host.clone(), it.new_nodes.len(), it.old_nodes.len())).collect();
    let [db1, db2, db3] = [1, 2, 3].map(|number| Some(host(number)));
    assert_eq!(
        seen,
        [(None, 0, 9), (db2, 3, 6), (None, 3, 6), (db3, 6, 3), (None, 6, 3), (db1, 9, 0)]
    );
    let notes: Vec<_> = world.bodies().filter_map(|it| it.site_check()?.note.as_deref()).collect();
    assert_eq!(notes, ["the site check passes; it says «done»"; 6]);
}

#[test]
fn a_wait_or_a_hang_never_passes_and_names_the_override() {
    for (verdict, code) in
        [(CheckVerdict::Wait, Code::SiteCheckWaits), (CheckVerdict::Broken, Code::SiteCheckBroken)]
    {
        let mut world = started(&checked());
        play(&mut world, 400, after_a_host(verdict));
        assert_eq!((wait_codes(&world), world.phase(2)), (vec![code], HostPhase::Recovering));
        let remedy = &world.state.rollouts[&world.id].waiting[0].remedy;
        assert!(remedy.contains("--override site-check=REASON`"), "{remedy}");
        play(&mut world, 1_500, |_| CheckVerdict::Pass);
        assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
    }
}

#[test]
fn a_halt_comes_before_the_second_host_and_a_resume_asks_again() {
    let mut world = started(&checked());
    play(&mut world, 400, after_a_host(CheckVerdict::Halt));
    let why = world.until_halted();
    assert_eq!((why.code, world.granted()), (Code::SiteCheckFailed, vec![host(2)]));
    assert!(why.evidence.ends_with("«done»") && due(&world.state).is_empty(), "{why:?}");
    world.follow_remedy(&why, ControlAction::Resume);
    play(&mut world, 1_500, |_| CheckVerdict::Pass);
    assert_eq!((world.rollout_state(), world.halts()), (Some(RolloutState::Succeeded), 1));
}

#[test]
fn neither_an_old_pass_nor_that_of_another_coordinator_counts() {
    for is_failover in [false, true] {
        let mut world = started(&checked());
        while world.phase(2) != HostPhase::Recovering {
            play(&mut world, 1, |_| CheckVerdict::Pass);
        }
        play(&mut world, 1, |_| CheckVerdict::Pass);
        if is_failover {
            world.view.site_checks.values_mut().for_each(|it| it.valid_until_ms = u64::MAX);
            world.restart_coordinator();
        }
        world.steps(300);
        assert_eq!(
            (wait_codes(&world), world.granted()),
            (vec![Code::SiteCheckWaits], vec![host(2)])
        );
        play(&mut world, 1_500, |_| CheckVerdict::Pass);
        assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));
    }
}

#[test]
fn the_site_check_does_not_run_if_overridden_or_the_rollout_is_postponed() {
    let overrides = vec![("site-check".to_owned(), "it is broken".to_owned())];
    let mut world = started(&PlanRequest { overrides, ..checked() });
    assert_eq!(play(&mut world, 1_500, |_| CheckVerdict::Halt), []);
    assert_eq!(world.rollout_state(), Some(RolloutState::Succeeded));

    let not_before = Some(StartTime { at_ms: 86_400_000, text: String::new() });
    let mut world = started(&PlanRequest {
        schedule: Schedule { not_before, ..Schedule::default() },
        ..checked()
    });
    world.until_waiting(Code::WindowClosed);
    assert_eq!((due(&world.state), wait_codes(&world)), (vec![], vec![Code::WindowClosed]));
}

#[test]
fn a_site_check_halt_names_only_the_repair_which_offers_the_override() {
    for verdict in [CheckVerdict::Halt, CheckVerdict::Wait, CheckVerdict::Broken] {
        let mut world = World::new(3);
        world.policy.recover_timeout_ms = 20_000;
        assert!(world.start(&checked()).ready);
        play(&mut world, 600, after_a_host(verdict));
        let why = world.until_halted();
        assert_eq!(why.remedy, REPAIR);
        let first = world.status().ways_out.unwrap().ways.remove(0);
        assert!(!first.commands.concat().contains("site-check"), "it is not recommended");
        let finish = way(&world, WayKind::Finish).unwrap();
        assert!(finish.risks.iter().any(|it| it.consent.flag().contains("site-check")));
        assert!(finish.commands.concat().contains("--override site-check=REASON"));
        world.follow_override(&why);
        world.finish(RolloutState::Succeeded);
    }
}
