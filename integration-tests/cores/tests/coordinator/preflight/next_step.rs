//! Preflight tells the truth, and the next step.

use grayfin_coordinator_core::view::OpenWindow;
use grayfin_types::{
    edited_files::EditKind::{Conflict, VersionBound},
    events::EventBody,
    host::HostFacts,
    plan::{CanarySpec, PauseAfter, PlanRequest, StartTime},
    reason::CheckReport,
    rollout::RolloutState,
    status_view::CheckResult,
    windows::Span,
};

use crate::{
    new_version::serving::CANARY,
    preflight::{
        edited_files::{report, with_edits},
        expected_back::{site, with_feed, with_manual_table},
    },
    scheduling::windows::{freeze, tell},
    support::{
        model::{NEW, OLD, alias},
        typing::type_command,
        world::{World, request},
    },
};

fn start_command(world: &World, request: &PlanRequest) -> Option<String> {
    world.plan(request).preflight.unwrap().start_command
}

#[test]
fn one_command_has_every_missing_consent_and_keeps_the_precautions() {
    let mut world = site(|facts| {
        with_feed(facts);
        with_edits(facts);
    });
    let command =
        start_command(&world, &PlanRequest { pause_after: PauseAfter::First, ..request(CANARY) })
            .unwrap();
    assert!(
        command.contains("--edited-files keep")
            && !command.contains("--accept-loss")
            && !command.contains("--override"),
        "{command}"
    );

    let preflight = world.plan(&request(CANARY)).preflight.unwrap();
    assert_eq!(
        serde_json::to_value(&preflight.missing_consents).unwrap(),
        serde_json::json!([
            { "option": "--edited-files", "value": "keep", "needs_reason": false },
            { "option": "--expect-back", "value": preflight.expect_back, "needs_reason": false },
        ])
    );

    assert_eq!(type_command(&mut world, &command, NEW), []);
    world.until_state(RolloutState::Paused);
}

#[test]
fn a_command_is_printed_unless_more_than_a_consent_is_missing() {
    let mut world = site(|_| {});
    let command = start_command(&world, &request(CANARY)).unwrap();
    assert_eq!(type_command(&mut world, &command, NEW), []);

    let mut world = site(with_feed);
    let accept_losses = vec!["node1/engine/bars".to_owned()];
    assert_eq!(start_command(&world, &PlanRequest { accept_losses, ..request(CANARY) }), None);

    world.model.set_up(&alias("node3"), false, world.now_ms);
    world.look_around(NEW);
    assert_eq!(start_command(&world, &request(CANARY)), None);
}

#[test]
fn the_command_never_replaces_edits_so_that_a_repair_inherits_no_such_choice() {
    let world = site(|facts| report(facts, Some(OLD), NEW, &[("web/index.html", VersionBound)]));
    assert!(start_command(&world, &request(CANARY)).unwrap().contains("--edited-files keep"));
}

#[test]
fn no_command_chooses_between_two_calendars_or_two_libraries() {
    let calendar: fn(&mut HostFacts) =
        |facts| report(facts, Some(OLD), NEW, &[("marketHoliday/XSHG.csv", Conflict)]);
    let library: fn(&mut HostFacts) =
        |facts| report(facts, Some(OLD), NEW, &[("libstdc++.so.6", Conflict)]);
    for tamper in [calendar, library] {
        assert_eq!(start_command(&site(tamper), &request(CANARY)), None);
    }
}

#[test]
fn no_command_expects_objects_back_on_a_node_that_may_have_no_startup_script() {
    let without_script: fn(&mut HostFacts) = |facts| {
        with_feed(facts);
        facts.nodes_without_script = Some([alias("node3")].into());
    };
    let older_host_agent: fn(&mut HostFacts) = |facts| {
        with_feed(facts);
        facts.nodes_without_script = None;
    };
    for tamper in [without_script, older_host_agent] {
        let preflight = site(tamper).plan(&request(CANARY)).preflight.unwrap();
        assert!(preflight.start_command.is_none() && preflight.expect_back.is_some());
    }
}

#[test]
fn the_command_comes_with_the_shared_tables_that_it_may_lose() {
    let preflight = site(with_manual_table).plan(&request(CANARY)).preflight.unwrap();
    assert!(preflight.start_warning.unwrap().contains("«node3/shared_table/manual»"));
}

#[test]
fn preflight_says_when_the_first_host_may_stop_and_stays_ready() {
    const HOUR_MS: u64 = 3_600_000;
    let mut world = site(|_| {});
    freeze(&mut world);
    let now_ms = world.view.fleet.wall_ms;
    let window = |hour: u64, begins: &str| OpenWindow {
        span: Span { from_ms: now_ms + hour * HOUR_MS, until_ms: now_ms + (hour + 2) * HOUR_MS },
        begins: begins.to_owned(),
    };
    tell(&mut world, vec![window(1, "Monday"), window(25, "Tuesday")]);

    for (not_before_hour, expected) in [
        (None, "from Monday on; freeze 1"),
        (Some(2), "from then on"),
        (Some(5), "from Tuesday on"),
        (Some(30), "No host may stop"),
    ] {
        let mut request = request(CANARY);
        request.schedule.not_before = not_before_hour
            .map(|hour| StartTime { at_ms: now_ms + hour * HOUR_MS, text: "then".to_owned() });
        let response = world.plan(&request);
        let text = response.preflight.unwrap().text;
        assert!(response.ready && text.contains(expected), "{text}");
    }
}

#[test]
fn without_a_canary_no_probe_counts_as_passed_and_none_blocks() {
    let mut world = World::started(3, CanarySpec::Off);
    world.finish(RolloutState::Succeeded);

    for check in
        ["serves", "serving-elsewhere", "old-nodes-serve", "accepts-writes", "latency", "canary"]
    {
        let mut outcomes = Vec::new();
        for body in world.bodies() {
            let EventBody::Gates { findings, .. } = body else { continue };
            for finding in findings.iter().filter(|it| it.gate.as_str() == check) {
                outcomes.push(finding.outcome());
            }

            // As format 15 has stored it.
            let mut stored = serde_json::to_value(body).unwrap();
            for finding in stored["findings"].as_array_mut().unwrap() {
                let finding = finding.as_object_mut().unwrap();
                finding.remove("skipped");
                if let Some(serde_json::Value::String(note)) = finding.get_mut("note") {
                    *note = note.replace("not checked", "not judged");
                }
                if finding["gate"] == "canary" || finding["gate"] == "old-nodes-serve" {
                    finding.remove("note");
                }
            }
            let EventBody::Gates { findings, .. } = serde_json::from_value(stored).unwrap() else {
                panic!()
            };
            outcomes.extend(
                findings.iter().filter(|it| it.gate.as_str() == check).map(CheckReport::outcome),
            );
        }
        outcomes.dedup();
        assert_eq!(outcomes, [CheckResult::NotJudged], "{check}");
    }
}
