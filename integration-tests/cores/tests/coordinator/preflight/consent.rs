//! `--override host-checks` covers what was listed, not a class of findings (S14).

use grayfin_coordinator_core::{
    state::{StagingProgress, commands::ControlAction},
    view::View,
};
use grayfin_types::{
    Code, RolloutId,
    fleet::RolloutOptions,
    host::Problem,
    plan::{CanarySpec, LIBRARIES, Plan, PlanRequest, PlanResponse},
    rollout::RolloutState,
};

use crate::support::{
    model::{NEW, cluster, host, version},
    world::{World, request},
};

const CODE: Code = Code::MayNotRestart;

fn overrides() -> Vec<(String, String)> {
    vec![("host-checks".to_owned(), "known".to_owned())]
}

fn overriding() -> PlanRequest {
    PlanRequest { overrides: overrides(), ..request(CanarySpec::Off) }
}

/// Plans while each of these hosts reports a finding about a subject.
fn plan_with(
    world: &mut World,
    findings: &[(usize, String)],
    request: &PlanRequest,
) -> PlanResponse {
    world.look_around(NEW);
    for (number, subject) in findings {
        let facts = &mut world.view.hosts.get_mut(&host(*number)).unwrap().facts;
        let (subject, detail) = (subject.clone(), format!("{subject} is odd"));
        std::sync::Arc::make_mut(facts.get_mut(&cluster()).unwrap()).value.problems.push(Problem {
            code: CODE,
            subject,
            detail,
        });
    }
    world.plan(request)
}

fn listed(answer: &PlanResponse) -> &str {
    let checks = &answer.preflight.as_ref().unwrap().checks;
    &checks.iter().find(|it| it.name == "host-checks").unwrap().detail
}

fn accepts(plan: &Plan, number: usize, subject: &str) -> bool {
    plan.accepts_finding(&host(number), CODE, subject)
}

#[test]
fn every_finding_is_listed_and_only_those_are_covered() {
    let findings: Vec<_> = (0..50).map(|at| (1 + at % 2, format!("/file{at}"))).collect();
    let answer = plan_with(&mut World::new(3), &findings, &overriding());
    assert!(answer.ready);
    let plan = answer.plan.as_ref().unwrap();
    for (number, subject) in &findings {
        let line = format!("db{number}: {subject}: {subject} is odd");
        assert!(listed(&answer).contains(&line), "{line}: {}", listed(&answer));
        assert!(accepts(plan, *number, subject) && !accepts(plan, 3, subject));
    }
    assert!(!accepts(plan, 1, "/other") && !accepts(plan, 1, LIBRARIES));
    assert!(!plan.accepts_finding(&host(1), Code::HookFailed, "/file0"));
}

#[test]
fn a_finding_that_appears_after_the_plan_was_shown_changes_its_hash() {
    let mut world = World::new(3);
    let shown = plan_with(&mut world, &[], &overriding()).plan.unwrap();
    let later = plan_with(&mut world, &[(2, "/file".to_owned())], &overriding()).plan.unwrap();
    assert_ne!(shown.hash, later.hash);
    assert!(!accepts(&shown, 2, "/file"));
}

#[test]
fn starting_again_lists_and_covers_what_staging_found() {
    let mut world = World::new(3);
    assert!(world.start(&overriding()).ready);
    world.control(ControlAction::Abort);
    world.finish(RolloutState::Aborted);
    let first = world.state.rollouts.get_mut(&world.id).unwrap();
    let message = "it needs glibc 2.28. Update the system".to_owned();
    first.hosts.iter_mut().find(|it| it.host == host(2)).unwrap().staging =
        StagingProgress::Failed { code: CODE, message, finding: "it needs glibc 2.28".to_owned() };

    assert!(plan_with(&mut world, &[], &request(CanarySpec::Off)).ready, "staging looks again");
    world.id = RolloutId::new("r2").unwrap();
    let answer = world.start(&overriding());
    assert!(
        listed(&answer).ends_with("db2: libraries: rollout r1 found: it needs glibc 2.28"),
        "{}",
        listed(&answer)
    );
    let plan = &world.state.rollouts[&world.id].plan;
    assert!(accepts(plan, 2, LIBRARIES) && !accepts(plan, 1, LIBRARIES));
    let log = serde_json::to_string(&world.bodies().collect::<Vec<_>>()).unwrap();
    assert!(log.contains("glibc 2.28") && log.contains("accepted_findings"), "{log}");
}

#[test]
fn the_override_of_a_fleet_rollout_covers_any_finding() {
    let options = RolloutOptions { overrides: overrides(), ..RolloutOptions::default() };
    let request = options.plan_request(&cluster(), &version(NEW), "ann");
    let plan = plan_with(&mut World::new(3), &[], &request).plan.unwrap();
    assert!(accepts(&plan, 2, "/later"));
}

/// What `1b7051b9` stored of a rollout that was paused after its first host.
#[test]
fn a_stored_override_keeps_its_meaning_and_its_rollout_continues() {
    let mut world = World::new(3);
    let pause_after = grayfin_types::plan::PauseAfter::First;
    assert!(world.start(&PlanRequest { pause_after, ..overriding() }).ready);
    world.until_state(RolloutState::Paused);
    world.steps(50);
    let stored = serde_json::from_str(include_str!("../../stored-override.json")).unwrap();
    world.state = grayfin_coordinator_core::migrate(stored).unwrap();
    world.view = View::default();
    world.restart_coordinator();
    assert!(accepts(&world.state.rollouts[&world.id].plan, 3, "/later"));
    world.control(ControlAction::Resume);
    world.until_state(RolloutState::Succeeded);
}
