//! Controllers that do not end when they are told to: named before anything is stopped, and killed only
//! with an operator's word.

use std::sync::Arc;

use grayfin_types::{ids::NodeRole, plan::CanarySpec, reason::Observed};

use crate::support::{
    model::{NEW, alias, cluster, version},
    world::{World, request},
};

const GATE: &str = "controllers-end";

/// A cluster whose controllers run a version that does not hear SIGTERM.
fn deaf() -> World {
    let mut world = World::new(3);
    world.look_around(NEW);
    let facts = world.view.hosts.values_mut().filter_map(|host| host.facts.get_mut(&cluster()));
    for node in facts.flat_map(|seen| &mut Arc::make_mut(seen).value.nodes) {
        if node.spec.role == NodeRole::Controller {
            node.version = Observed::Known(version("3.00.4.1"));
            // One was told so in its configuration.
            node.lan_cluster = Some(node.spec.alias != alias("ctl2"));
        }
    }
    world
}

#[test]
fn controllers_that_hear_no_sigterm_are_named_and_killed_only_with_an_operators_word() {
    let world = deaf();
    let mut message = request(CanarySpec::Off);
    let answer = world.plan(&message);
    assert!(!answer.ready);
    let finding = answer.findings.iter().find(|f| f.gate.as_str() == GATE).unwrap();
    let named: Vec<&str> = finding.decision.reasons().iter().map(|r| r.subject.as_str()).collect();
    assert_eq!(named, ["ctl1", "ctl3"], "`ctl2` ends");
    assert!(answer.plan.unwrap().hosts.iter().all(|host| host.may_kill.is_empty()));

    message.overrides.push((GATE.to_owned(), "the vendor says so".to_owned()));
    let answer = world.plan(&message);
    let finding = answer.findings.iter().find(|f| f.gate.as_str() == GATE).unwrap();
    assert!(finding.overridden.is_some());
    let plan = answer.plan.unwrap();
    let mut allowed: Vec<_> = plan.hosts.iter().flat_map(|host| host.may_kill.clone()).collect();
    allowed.sort();
    assert_eq!(allowed, [alias("ctl1"), alias("ctl3")]);
    assert!(!plan.policy.allow_kill, "nobody else may be killed");

    let mut message = request(CanarySpec::Off);
    message.allow_kill = true;
    let answer = world.plan(&message);
    let finding = answer.findings.iter().find(|f| f.gate.as_str() == GATE).unwrap();
    assert!(finding.decision.is_pass(), "that allows all of it");
}
