//! Edits that a package would replace need one choice for all hosts (S5).

use grayfin_coordinator_core::packages::offers_for;
use grayfin_types::{
    Code,
    edited_files::{EditChoice, EditKind, EditedFiles},
    host::HostFacts,
    plan::PlanRequest,
    reason::Observed,
    rollout::RolloutState,
    status_view::Check,
};

use crate::{
    new_version::serving::CANARY,
    preflight::{
        expected_back::{only_refusal, site},
        packages::add,
    },
    repairs::{
        failures::{FIX, restart},
        halts::fail_join,
        rollback::rollback,
    },
    support::{
        model::{NEW, OLD, host, version},
        world::{World, request},
    },
};

pub(crate) fn report(
    facts: &mut HostFacts,
    base: Option<&str>,
    target: &str,
    files: &[(&str, EditKind)],
) {
    let files = files.iter().map(|(path, kind)| ((*path).to_owned(), *kind)).collect();
    facts.edited_files =
        Some(Observed::Known(EditedFiles::new(base.map(version), version(target), files)));
}

pub(crate) fn with_edits(facts: &mut HostFacts) {
    report(
        facts,
        Some(OLD),
        NEW,
        &[("modules/ta.dos", EditKind::Conflict), ("web/index.html", EditKind::VersionBound)],
    );
}

fn choosing(choice: EditChoice) -> PlanRequest {
    PlanRequest { edited_files: Some(choice), ..request(CANARY) }
}

fn check(world: &World, request: &PlanRequest) -> Check {
    let checks = world.plan(request).preflight.unwrap().checks;
    checks.into_iter().find(|it| it.name == "edited-files").unwrap()
}

#[test]
fn an_edit_that_only_the_site_has_made_is_kept_without_a_question() {
    let world = site(|facts| report(facts, Some(OLD), NEW, &[("XSHG.csv", EditKind::SiteOnly)]));
    assert!(world.plan(&request(CANARY)).ready);
    assert_eq!(
        check(&world, &request(CANARY)).detail,
        "edits that are kept: «XSHG.csv» (db1, db2, db3)"
    );
}

#[test]
fn other_edits_are_named_and_no_choice_keeps_what_belongs_to_one_version() {
    let world = site(with_edits);
    let why = only_refusal(&world, &request(CANARY));
    assert!(
        ["modules/ta.dos", "web/index.html", "backup, below `/"]
            .iter()
            .all(|it| why.evidence.contains(it)),
        "{why:?}"
    );
    assert!(world.plan(&restart()).ready);

    for (choice, kept) in [(EditChoice::Keep, &["modules/ta.dos"][..]), (EditChoice::Replace, &[])]
    {
        let response = world.plan(&choosing(choice));
        assert!(response.ready);
        assert!(response.plan.unwrap().edits.unwrap().kept_files(&host(1)).eq(kept));
    }
}

#[test]
fn without_the_old_package_an_upgrade_needs_a_choice_that_no_printed_command_makes() {
    let unedited: fn(&mut HostFacts) = |facts| report(facts, None, NEW, &[]);
    let differing: fn(&mut HostFacts) = |facts| {
        let files =
            [("modules/ta.dos", EditKind::Conflict), ("dolphindb.dos", EditKind::VersionBound)];
        report(facts, None, NEW, &files);
    };
    for (tamper, names) in [(unedited, &[OLD][..]), (differing, &[OLD, "ta.dos", "dolphindb.dos"])]
    {
        let world = site(tamper);
        let why = only_refusal(&world, &request(CANARY));
        assert!(names.iter().all(|it| why.evidence.contains(it)), "{why:?}");
        assert!(why.remedy.contains("grayfin package add"), "{why:?}");
        assert_eq!(world.plan(&request(CANARY)).preflight.unwrap().start_command, None);
        assert!(world.plan(&choosing(EditChoice::Replace)).ready && world.plan(&restart()).ready);
    }
}

#[test]
fn a_repair_needs_neither_the_old_package_nor_a_choice() {
    let mut world = site(|facts| report(facts, Some(OLD), NEW, &[]));
    assert!(world.start(&request(CANARY)).ready);
    fail_join(&mut world, 2, Code::JoinFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();

    world.model.target = FIX;
    world.tamper = |facts| report(facts, None, FIX, &[("modules/ta.dos", EditKind::Conflict)]);
    let repair = PlanRequest { target: FIX.to_owned(), repair: vec![host(2)], ..request(CANARY) };
    let response = world.start_next(&repair);
    assert!(response.ready && !response.plan.unwrap().edits.unwrap().keeps_files());
}

#[test]
fn the_installed_package_is_fetched_last_and_awaited_once_it_is_added() {
    let mut world = site(|facts| report(facts, None, NEW, &[]));

    let files = [NEW, OLD].map(|it| format!("DolphinDB_Linux64_V{it}.zip"));
    for file in &files {
        add(&mut world, file, "ab");
    }
    let offers = offers_for(&world.state, &world.view, &host(1));
    assert!(offers.iter().filter(|it| it.needed).map(|it| &it.file).eq(&files));
    assert_eq!(check(&world, &request(CANARY)).code, Some(Code::PackageTravels));
}

#[test]
fn a_repair_inherits_the_choice_and_does_not_wait_for_the_old_package() {
    let mut world = site(with_edits);
    assert!(world.start(&choosing(EditChoice::Keep)).ready);
    fail_join(&mut world, 2, Code::JoinFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();

    add(&mut world, &format!("DolphinDB_Linux64_V{NEW}.zip"), "ab");
    world.model.target = FIX;
    world.tamper =
        |facts| report(facts, None, FIX, &[("marketHoliday/XSHG.csv", EditKind::Conflict)]);
    let response = world.start_next(&PlanRequest {
        target: FIX.to_owned(),
        repair: vec![host(2)],
        ..request(CANARY)
    });
    assert!(response.ready, "{:?}", response.preflight);
    assert!(
        response
            .plan
            .unwrap()
            .edits
            .unwrap()
            .kept_files(&host(2))
            .eq(["marketHoliday/XSHG.csv", "modules/ta.dos"])
    );
}

#[test]
fn a_rollback_names_the_edits_that_its_upgrade_replaced() {
    for (choice, is_named) in [(EditChoice::Replace, true), (EditChoice::Keep, false)] {
        let mut world =
            site(|facts| report(facts, Some(OLD), NEW, &[("modules/ta.dos", EditKind::Conflict)]));
        assert!(world.start(&choosing(choice)).ready);
        fail_join(&mut world, 2, Code::JoinFailed);
        world.agents.get_mut(&host(2)).unwrap().fault = None;
        world.abort();

        world.model.target = OLD;
        world.tamper = |_| {};
        let notes = world.start_next(&rollback(None)).preflight.unwrap().notes.concat();
        world.finish(RolloutState::Succeeded);
        let notification = &world.state.notifications.pending.back().unwrap().text;
        for text in [&notes, &world.screen().now, notification] {
            assert_eq!(text.contains("«modules/ta.dos»; your copies are in"), is_named, "{text}");
            assert!(!text.contains("edits on db3"), "{text}");
        }
    }
}

#[test]
fn a_repair_takes_a_calendar_that_extends_the_one_that_was_kept() {
    const CALENDAR: &str = "marketHoliday/XSHG.csv";
    let mut world = site(|facts| report(facts, Some(OLD), NEW, &[(CALENDAR, EditKind::SiteOnly)]));
    assert!(world.start(&request(CANARY)).ready);
    fail_join(&mut world, 2, Code::JoinFailed);
    world.agents.get_mut(&host(2)).unwrap().fault = None;
    world.abort();

    world.model.target = FIX;
    world.tamper = |facts| report(facts, None, FIX, &[(CALENDAR, EditKind::Superseded)]);
    let repair = PlanRequest { target: FIX.to_owned(), repair: vec![host(2)], ..request(CANARY) };
    assert!(!world.start_next(&repair).plan.unwrap().edits.unwrap().keeps_files());
}
