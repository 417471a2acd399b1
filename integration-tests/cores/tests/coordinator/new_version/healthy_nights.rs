//! Hard nights without a fault finish unattended, and wake nobody. Those that are about feeds alone
//! are in `feeds`. The order of hosts is db2, db3, db1.

use grayfin_types::{
    Code,
    host::{HostFacts, MemoryObject},
    plan::PauseAfter,
    reason::Observed,
    rollout::{HostPhase, RolloutState},
    step::Step,
    subscriptions::Flow,
};

use crate::{
    new_version::feeds::{finish_unattended, flowing, start_night, subscribe_to, until_soak_of},
    scheduling::scheduled_jobs::{SOON, job},
    support::{
        model::{alias, host},
        world::World,
    },
};

/// Lets the step `join` of a host take so many seconds more, as a long startup script does.
fn delay_join(world: &mut World, number: usize, seconds: usize) {
    let joining = HostPhase::Working { step: Step::Join };
    world.until_phase(number, joining);
    world.agents.get_mut(&host(number)).unwrap().stalls = true;
    world.steps(seconds);
    assert!(world.phase(number) == joining && !world.impact().urgent);
    world.agents.get_mut(&host(number)).unwrap().stalls = false;
}

#[test]
fn restarts_of_the_coordinator_and_of_host_agents_wake_nobody() {
    let steady_and_rare_feeds: fn(&mut HostFacts) = |facts| {
        if facts.host == host(1) {
            subscribe_to(facts, "node1", Flow::Quiet);
        } else {
            flowing(facts);
        }
    };
    let mut world = start_night(steady_and_rare_feeds, PauseAfter::Never);
    until_soak_of(&mut world, 2);
    world.restart_coordinator();

    for (number, phase) in
        [(3, HostPhase::Working { step: Step::Backup }), (1, HostPhase::Recovering)]
    {
        world.until_phase(number, phase);
        world.disconnect(&host(number));
        world.steps(5);
        let agent = world.agents.get_mut(&host(number)).unwrap();
        agent.restarted(&mut world.model, world.now_ms);
        world.connect(&host(number));
    }
    finish_unattended(&mut world);
    assert!(world.status().caveats.is_empty());
}

#[test]
fn a_due_job_a_slow_startup_script_and_a_short_write_stall_wake_nobody() {
    let mut world = start_night(flowing, PauseAfter::Never);
    world.jobs = vec![job("pnl", [SOON])];
    world.until_waiting(Code::JobDue);
    delay_join(&mut world, 2, 45);

    until_soak_of(&mut world, 2);
    world.model.writes_hang = true;
    world.steps(14);
    world.model.writes_hang = false;
    finish_unattended(&mut world);
    assert!(world.status().missed_jobs.is_empty());
}

#[test]
fn a_table_that_an_analyst_shares_holds_its_host_back_and_is_not_urgent() {
    let with_shared_table: fn(&mut HostFacts) = |facts| {
        if let (true, Observed::Known(memory)) = (facts.host == host(3), &mut facts.memory) {
            memory.push(MemoryObject {
                node: alias("node3"),
                kind: "shared_table".into(),
                name: "scratch".to_owned(),
                survives_restart: false,
                user: None,
                age_ms: None,
                publisher_peers: Vec::new(),
                unpersisted: None,
                is_persisted: None,
            });
        }
    };
    let mut world = start_night(|_| {}, PauseAfter::Never);
    until_soak_of(&mut world, 2);
    world.tamper = with_shared_table;
    assert_eq!(world.until_waiting(Code::MemoryLoss).subject, "node3/shared_table/scratch");

    for _ in 0..30 {
        world.steps(60);
        assert!(!world.impact().urgent);
    }
    assert_eq!(
        (world.rollout_state(), world.granted()),
        (Some(RolloutState::Running), vec![host(2)])
    );

    world.tamper = |_| {};
    world.finish(RolloutState::Succeeded);
}

#[test]
fn a_doubt_about_an_endless_startup_script_halts_nothing_and_is_named_at_the_end() {
    let mut world = start_night(flowing, PauseAfter::Never);
    world.script_warnings = vec!["`postStart.dos` still runs, and an error was logged".to_owned()];
    for number in [2, 3, 1] {
        delay_join(&mut world, number, 120);
    }
    finish_unattended(&mut world);
    assert!(world.screen().now.contains("`postStart.dos` still runs"), "{}", world.screen().now);
}
