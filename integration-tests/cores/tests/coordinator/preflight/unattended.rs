//! What the operator learns before an unattended night.

use grayfin_types::{
    CheckName, Code,
    host::LicenceFacts,
    plan::{CanarySpec, PlanRequest, PlanResponse, StartTime},
    reason::{Observed, Reason},
    traffic::TrafficFacts,
};

use crate::support::{bench::GateFixture, world::request};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

fn plan(bench: &GateFixture) -> PlanResponse {
    bench.world.plan(&request(CanarySpec::Off))
}

/// The note of a check, which preflight and the plan must both show, and which blocks nothing.
fn note(response: &PlanResponse, check: &CheckName) -> Option<String> {
    assert!(response.ready, "{:#?}", response.findings);
    let note = response.findings.iter().find(|it| it.gate == *check)?.note.clone()?;
    assert!(response.preflight.as_ref().unwrap().notes.iter().any(|it| it.ends_with(&note)));
    Some(note)
}

fn blocker(response: &PlanResponse) -> &Reason {
    assert!(!response.ready);
    response.findings.iter().flat_map(|it| it.decision.reasons()).next().unwrap()
}

fn set_days_left(bench: &mut GateFixture, days: i64) {
    bench.host(2).licence = Observed::Known(LicenceFacts {
        expires: Observed::Known("2027.02.01".to_owned()),
        days_left: Observed::Known(days),
        version_cap: Observed::Known(None),
        product: String::new(),
    });
}

#[test]
fn a_licence_that_expires_within_30_days_gets_a_note() {
    let mut bench = GateFixture::new(3);
    for (days, is_noted) in [(31, false), (30, true), (1, true)] {
        set_days_left(&mut bench, days);
        let note = note(&plan(&bench), &CheckName::Licence);
        assert_eq!(note.is_some_and(|it| it.contains("`db2` expires on 2027.02.01")), is_noted);
    }
}

#[test]
fn a_licence_that_expires_before_the_planned_start_blocks_by_the_local_calendar() {
    let mut bench = GateFixture::new(3);
    set_days_left(&mut bench, 1);
    // It is 10:00 in Shanghai, and the licence ends at midnight.
    let now_ms = 20_000 * DAY_MS + 2 * HOUR_MS;
    bench.world.view.fleet.wall_ms = now_ms;
    bench.world.view.coordinator.utc_offset_ms = 8 * 3_600_000;
    let plan_in = |hours: u64| {
        let mut request: PlanRequest = request(CanarySpec::Off);
        let at_ms = now_ms + hours * HOUR_MS;
        request.schedule.not_before = Some(StartTime { at_ms, text: "later".to_owned() });
        bench.world.plan(&request)
    };

    assert!(note(&plan_in(13), &CheckName::Licence).is_some());
    let response = plan_in(14);
    assert_eq!(blocker(&response).code, Code::LicenceExpired);
    assert!(blocker(&response).evidence.contains("before the first host may stop"));
}

#[test]
fn any_coordinator_below_its_floor_of_free_space_blocks() {
    let mut bench = GateFixture::new(3);
    let coordinator = &mut bench.world.view.coordinator;
    coordinator.free_floor_bytes = 1 << 30;
    coordinator.free_bytes = [(1, 1 << 30), (2, 1 << 29)].into();
    let response = plan(&bench);
    let why = blocker(&response);
    assert_eq!((why.code, why.subject.as_str()), (Code::DiskTooSmall, "coordinator 2"));
    assert!(why.remedy.starts_with("free 512.0 MiB"), "{}", why.remedy);

    bench.world.view.coordinator.free_bytes.remove(&2);
    assert!(plan(&bench).ready);
}

#[test]
fn a_sole_coordinator_on_a_host_of_the_cluster_gets_a_note() {
    let mut bench = GateFixture::new(3);
    bench.world.view.coordinator.boot_id = Some("shared".to_owned());
    assert_eq!(note(&plan(&bench), &CheckName::Coordinator), None);

    bench.host(3).boot_id = "shared".to_owned();
    assert!(note(&plan(&bench), &CheckName::Coordinator).unwrap().contains("runs on db3"));
    bench.world.view.coordinator.has_peers = true;
    assert_eq!(note(&plan(&bench), &CheckName::Coordinator), None);
}

#[test]
fn a_host_that_lacks_a_load_balancer_hook_of_its_peers_gets_a_note() {
    let mut bench = GateFixture::new(3);
    assert_eq!(note(&plan(&bench), &CheckName::Hooks), None);

    let hooks = |has_withdraw_hook| Some(TrafficFacts { has_withdraw_hook, ..Default::default() });
    bench.host(1).traffic = hooks(true);
    bench.host(2).traffic = hooks(false);
    let text = note(&plan(&bench), &CheckName::Hooks).unwrap();
    assert!(text.contains("db1 has are missing on `db2, db3`"), "{text}");

    (1..=3).for_each(|number| bench.host(number).traffic = hooks(true));
    assert_eq!(note(&plan(&bench), &CheckName::Hooks), None);
}
