//! Packages that an operator added: who needs them, and what `preflight` says until they are there.

use grayfin_coordinator_core::{
    Cmd, Response,
    gates::Gate,
    packages::{offers_for, package_lines},
    state::commands::{ControlAction, PackageAction, PackageRequest},
    status_view::describe_waits,
};
use grayfin_types::{
    Code,
    packages::{PackageTransfer, TransferState},
    plan::{CanarySpec, PlanRequest, UpgradeMode},
    reason::{CheckDecision, Observed, Responsible},
    rollout::RolloutState,
};

use crate::{
    operators::operator_commands::code,
    support::{
        bench::GateFixture,
        model::{NEW, cluster, host, version},
        world::{World, request},
    },
};

const FILE: &str = "DolphinDB_Linux64_V2.00.8.12.zip";

fn wish(id: &str, file: &str, what: PackageAction) -> Cmd {
    let (request_id, file) = (id.to_owned(), file.to_owned());
    Cmd::Package(PackageRequest {
        request_id,
        file,
        what,
        reason: String::new(),
        by: "ann".to_owned(),
    })
}

pub(crate) fn add(world: &mut World, file: &str, digest: &str) -> Response {
    let id = format!("{file} {digest} {}", world.now_ms);
    let what = PackageAction::Add { sha256: digest.repeat(32), bytes: 400 << 20 };
    world.apply(wish(&id, file, what))
}

fn says(bench: &mut GateFixture, number: usize, file: &str, transfer_state: TransferState) {
    let one = PackageTransfer { cluster: cluster(), file: file.to_owned(), transfer_state };
    bench.world.view.packages.record_report(&host(number), 1, vec![one]);
}

#[test]
fn a_host_without_the_package_waits_while_it_travels() {
    let mut bench = GateFixture::new(3);
    bench.host(2).packages.clear();
    bench.stops(Gate::Package, Code::PackageMissing, "db2");
    assert_eq!(add(&mut bench.world, FILE, "ab"), Response::Done);
    // Its agent has not asked yet.
    bench.holds(Gate::Package, Code::AgentMissing, "db2");
    says(&mut bench, 2, FILE, TransferState::InTransit { bytes: 100 << 20 });
    bench.holds(Gate::Package, Code::PackageTravels, FILE);
    let found = bench.ask(Gate::Package);
    assert!(found.reasons()[0].evidence.contains("100 of 400 MiB"), "{found:?}");
    assert_eq!(
        describe_waits(found.reasons())[0].responsible,
        Responsible::Automatic,
        "nobody has to do anything"
    );
    says(&mut bench, 2, FILE, TransferState::Present);
    bench.holds(Gate::Package, Code::PackageTravels, "db2");
    says(&mut bench, 2, FILE, TransferState::Stuck { why: "the disk is full".to_owned() });
    bench.stops(Gate::Package, Code::PackageMissing, "db2");
    says(&mut bench, 2, FILE, TransferState::OtherPlatform);
    bench.stops(Gate::Package, Code::PackageMissing, "db2");
    // Plugins that the package may bring are no reason against it meanwhile.
    bench.host(2).plugins = Observed::Known(vec![("mysql".to_owned(), "2.00.7.4".to_owned())]);
    bench.goes(Gate::Plugins);
}

#[test]
fn a_plan_can_be_seen_before_any_host_has_the_package() {
    let mut bench = GateFixture::new(3);
    assert_eq!(add(&mut bench.world, FILE, "cd"), Response::Done);
    for number in 1..=3 {
        bench.host(number).packages.clear();
        says(&mut bench, number, FILE, TransferState::InTransit { bytes: 0 });
    }
    let answer = bench.world.plan(&request(CanarySpec::Off));
    assert!(!answer.ready, "no rollout starts before it is there");
    let package = answer.plan.clone().unwrap().package;
    assert_eq!((package.file.as_str(), package.sha256), (FILE, "cd".repeat(32)));
    let stops = |d: &CheckDecision| matches!(d, CheckDecision::Block { .. });
    assert!(!answer.findings.iter().any(|finding| stops(&finding.decision)), "{answer:#?}");
}

#[test]
fn another_file_under_the_name_of_the_one_that_was_added_is_refused_by_name() {
    let mut bench = GateFixture::new(3);
    assert_eq!(add(&mut bench.world, FILE, "ab"), Response::Done);
    bench.goes(Gate::Package);
    bench.host(3).packages[0].sha256 = Observed::Known("cd".repeat(32));
    bench.stops(Gate::Package, Code::PackageDiffers, &format!("db3: {FILE}"));
}

#[test]
fn a_package_name_is_no_path_and_identifies_one_file() {
    let mut world = World::new(1);
    for bad in ["../x.zip", "p.zip", "", "DolphinDB_Linux64_V2.00.8.12.zip/..", "a/b"] {
        assert_eq!(code(&add(&mut world, bad, "ab")), Some(Code::BadRequest), "{bad}");
    }
    assert_eq!(add(&mut world, FILE, "ab"), Response::Done);
    assert_eq!(add(&mut world, FILE, "ab"), Response::Done, "the same once more");
    assert_eq!(code(&add(&mut world, FILE, "cd")), Some(Code::PackageDiffers));
    assert_eq!(world.state.packages[FILE].sha256, "ab".repeat(32));
    assert_eq!(world.apply(wish("r", FILE, PackageAction::Remove)), Response::Done);
    let again = world.apply(wish("r2", FILE, PackageAction::Remove));
    assert_eq!(code(&again), Some(Code::NoSuchObject));
    assert!(world.state.packages.is_empty());
}

#[test]
fn a_package_stays_as_long_as_a_rollout_needs_it() {
    let mut world = World::started(3, CanarySpec::Off);
    assert_eq!(add(&mut world, FILE, "ab"), Response::Done);
    let early = world.apply(wish("early", FILE, PackageAction::Remove));
    assert_eq!(code(&early), Some(Code::WrongState));
    world.control(ControlAction::Abort);
    world.until_state(RolloutState::Aborted);
    assert_eq!(world.apply(wish("late", FILE, PackageAction::Remove)), Response::Done);
}

#[test]
fn a_host_fetches_what_its_cluster_could_be_upgraded_to() {
    let mut bench = GateFixture::new(2);
    let files = [
        ("DolphinDB_Linux64_V2.00.8.12.zip", true),
        // The running version shows which files were edited.
        ("DolphinDB_Linux64_V2.00.8.10.zip", true),
        ("DolphinDB_Linux64_V2.00.7.4.zip", false),
        ("DolphinDB_Linux64_V2.00.9.4_JIT.zip", false),
        ("DolphinDB_Linux64_V3.00.4.zip", false),
    ];
    for (file, _) in files {
        assert_eq!(add(&mut bench.world, file, "ab"), Response::Done);
    }
    let needed = |bench: &GateFixture, file: &str| {
        let all = offers_for(&bench.world.state, &bench.world.view, &host(1));
        all.iter().find(|one| one.file == file).unwrap().needed
    };
    for (file, expected) in files {
        assert_eq!(needed(&bench, file), expected, "{file}");
    }
    for node in &mut bench.host(1).nodes {
        node.version = Observed::Known(version("2.00.9.4"));
    }
    bench.host(1).installed = Observed::Known(version("2.00.9.4"));
    assert!(!needed(&bench, FILE), "it runs a newer version");
    let shown = package_lines(&bench.world.state, &bench.world.view);
    let line = shown.iter().find(|line| line.file == FILE).unwrap();
    let arrivals: Vec<&TransferState> =
        line.hosts.iter().map(|host| &host.transfer_state).collect();
    assert_eq!(arrivals, [&TransferState::NotNeeded, &TransferState::Unknown]);
}

const ODBC: &str = "odbc-Linux-X86-2.00.8-2.00.8.3.zip";

#[test]
fn a_plugin_without_an_archive_is_named_until_one_has_arrived() {
    let mut bench = GateFixture::new(3);
    bench.host(2).plugins = Observed::Known(vec![("ODBC".to_owned(), "2.00.7.4".to_owned())]);
    for other in [
        "odbc-Linux-ARM64-2.00.8-2.00.8.zip",
        "odbc-Linux-X86-2.00.8-2.00.8-JIT.zip",
        "odbc-Linux-X86-2.00.9-2.00.9.zip",
    ] {
        assert_eq!(add(&mut bench.world, other, "ab"), Response::Done);
    }
    bench.stops(Gate::Plugins, Code::PluginMismatch, "db2: ODBC");
    let remedy = bench.ask(Gate::Plugins).reasons()[0].remedy.clone();
    assert!(remedy.contains("package add ODBC-Linux-X86-2.00.8-….zip"), "{remedy}");
    bench.goes(Gate::Package);

    add(&mut bench.world, ODBC, "cd");
    bench.goes(Gate::Plugins);
    assert!(
        offers_for(&bench.world.state, &bench.world.view, &host(1))
            .iter()
            .any(|it| it.file == ODBC && it.needed)
    );
    // No host agent has asked for it yet.
    bench.holds(Gate::Package, Code::AgentMissing, ODBC);
    (1..=3).for_each(|number| says(&mut bench, number, ODBC, TransferState::Present));
    bench.goes(Gate::Package);
}

#[test]
fn a_plan_pins_the_newest_archive_and_none_that_would_downgrade_a_plugin() {
    let mut bench = GateFixture::new(3);
    let newest = "odbc-Linux-X86-2.00.8-2.00.8.10.zip";
    for file in [ODBC, newest, "zip-Linux-X86-2.00.8-2.00.8.1.zip"] {
        add(&mut bench.world, file, "ab");
    }
    bench.host(3).plugins = Observed::Known(vec![("zip".to_owned(), "2.00.8.2".to_owned())]);
    (1..=3).for_each(|number| says(&mut bench, number, newest, TransferState::Present));
    let native = request(CanarySpec::Off);
    let script = PlanRequest { mode: UpgradeMode::Script, mode_of_hosts: false, ..native.clone() };
    assert!(!bench.world.plan(&script).ready);

    let plan = bench.world.plan(&native).plan.unwrap();
    assert_eq!(plan.plugins.iter().map(|it| it.file.as_str()).collect::<Vec<_>>(), [newest]);
    bench.world.apply(wish("zip", "zip-Linux-X86-2.00.8-2.00.8.1.zip", PackageAction::Remove));
    assert!(bench.world.start(&native).ready);
    let removed = bench.world.apply(wish("remove", newest, PackageAction::Remove));
    assert_eq!(code(&removed), Some(Code::WrongState));
}

#[test]
fn only_the_vendors_names_of_linux_plugins_are_taken() {
    let mut world = World::new(1);
    for bad in [
        "odbc-Windows-X86-2.00.8-2.00.8.zip",
        "odbc-Linux-ARM32-2.00.8-2.00.8.zip",
        "../odbc-Linux-X86-2.00.8-2.00.8.zip",
        "-Linux-X86-2.00.8-2.00.8.zip",
        "odbc-Linux-X86-2.00.8.1-2.00.8.zip",
        "odbc-Linux-X86-2.00.8-2.00.zip",
        "odbc-Linux-X86-2.00.8-2.00.8-GPU.zip",
    ] {
        assert_eq!(code(&add(&mut world, bad, "ab")), Some(Code::BadRequest), "{bad}");
    }
    assert_eq!(add(&mut world, "arrow-Linux-X86-3.00.2-3.00.2.1.1-ABI.zip", "ab"), Response::Done);
}

#[test]
fn only_a_package_that_every_cluster_has_left_behind_is_unused() {
    let mut world = World::started(3, CanarySpec::Off);
    world.finish(RolloutState::Succeeded);
    for version in ["2.00.7.4", crate::support::model::OLD, NEW, "3.00.2.4"] {
        add(&mut world, &format!("DolphinDB_Linux64_V{version}.zip"), "ab");
    }
    let unused = |world: &World| {
        let lines = package_lines(&world.state, &world.view);
        Vec::from_iter(lines.into_iter().filter(|it| it.unused).map(|it| it.version))
    };
    assert_eq!(unused(&world), [version("2.00.7.4")]);
    world.view.hosts.remove(&host(2));
    assert_eq!(unused(&world), []);
}
