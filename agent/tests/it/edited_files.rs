//! No edit of a shipped file vanishes unasked.

use std::{collections::BTreeMap, fs};

use grayfin_agent::{
    packages::edits::{ChecksumCache, EditScan},
    steps::Executor,
    testing::Fault,
};
use grayfin_types::{
    edited_files::{
        EditChoice,
        EditKind::{self, Conflict, SiteOnly, Superseded, VersionBound},
        EditPlan, EditedFiles,
    },
    plan::Plan,
    step::Step,
};

use crate::{
    common::{Host, NEW, OLD},
    plugins::add_archive,
    script::use_vendor_script,
};

const CALENDAR: &str = "marketHoliday/XSHG.csv";
const MODULE: &str = "modules/ta.dos";
const PAGE: &str = "web/index.html";

/// A path, its content in the old package, on disk and in the new package, and what it is. Empty means absent.
type File = (&'static str, [&'static str; 3], Option<EditKind>);

const EDITS: [File; 4] = [
    (CALENDAR, ["2026", "2026\n2027", "2026"], Some(SiteOnly)),
    ("marketHoliday/DROPPED.csv", ["old", "ours", ""], Some(SiteOnly)),
    (MODULE, ["old", "ours", "new"], Some(Conflict)),
    (PAGE, ["old", "ours", "new"], Some(VersionBound)),
];

fn host_with(files: &[File]) -> Host {
    let mut host = Host::still("dolphindb");
    let column = |index: usize| {
        let present = files.iter().filter(|(_, contents, _)| !contents[index].is_empty());
        Vec::from_iter(present.map(|(path, contents, _)| (*path, contents[index].as_bytes())))
    };
    host.add_to_package(OLD, &column(0));
    host.add_to_package(NEW, &column(2));
    column(1).into_iter().for_each(|(path, content)| write(&host, path, content));
    host
}

fn write(host: &Host, path: &str, content: &[u8]) {
    let file = host.installation.server_dir.join(path);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, content).unwrap();
}

fn contents(host: &Host) -> [String; 4] {
    EDITS.map(|(path, ..)| fs::read_to_string(host.installation.server_dir.join(path)).unwrap())
}

fn kinds(files: &[File]) -> BTreeMap<String, EditKind> {
    files.iter().filter_map(|(path, _, kind)| Some(((*path).to_owned(), (*kind)?))).collect()
}

fn scan(host: &Host) -> EditedFiles {
    let scan = EditScan {
        installation: &host.installation,
        site_paths: &["etc".into()],
        cache: &ChecksumCache::default(),
        only_keepable: false,
    };
    scan.run(Some(&OLD.parse().unwrap()), &NEW.parse().unwrap()).unwrap()
}

fn remove_old_package(host: &Host) {
    fs::remove_file(host.installation.package_dir.join(format!("DolphinDB_Linux64_V{OLD}.zip")))
        .unwrap();
}

fn name_edits(plan: &mut Plan, choice: EditChoice, files: &[File]) {
    let edits = EditedFiles::new(OLD.parse().ok(), plan.target.clone(), kinds(files));
    plan.edits = Some(EditPlan {
        choice: Some(choice),
        hosts: [(plan.hosts[0].host.clone(), edits)].into(),
    });
}

async fn backed_up(is_script: bool, adjust_plan: fn(&mut Plan)) -> Host {
    let mut host = host_with(&EDITS);
    host.adjust_plan = adjust_plan;
    if is_script {
        use_vendor_script(&mut host);
    }
    host.run_to(Step::Backup).await;
    host
}

fn keep(plan: &mut Plan) {
    name_edits(plan, EditChoice::Keep, &EDITS);
}

#[test]
fn files_are_compared_three_ways() {
    let more = [
        ("modules/unedited.dos", ["old", "old", "new"], None),
        ("modules/merged.dos", ["old", "new", "new"], None),
        ("modules/deleted.dos", ["old", "", "new"], None),
        ("modules/own.dos", ["", "ours", ""], None),
        ("modules/同名.dos", ["", "ours", "new"], Some(Conflict)),
        ("startSingle.sh", ["old", "ours", "new"], Some(SiteOnly)),
        ("libstdc++.so.6", ["old", "ours", "old"], Some(Conflict)),
        ("libSame.so", ["old", "our", "old"], Some(VersionBound)),
        ("dolphindb.dos", ["old", "ours", "old"], None),
        ("dolphindb.lic", ["old", "ours", "new"], None),
        ("etc/node.cfg", ["old", "ours", "new"], None),
        ("plugins/zip/libPluginZip.so", ["old", "ours", "new"], Some(VersionBound)),
        ("plugins/odbc/P.txt", ["odbc,lib.so,2.00.8", "odbc,lib.so,2.00.8.3", "new"], None),
    ];
    let files = [&EDITS[..], &more].concat();
    assert_eq!(scan(&host_with(&files)).files, kinds(&files));
    assert_eq!(scan(&host_with(&[])).files, kinds(&[]));
}

#[test]
fn files_installed_by_grayfin_do_not_count_as_edits() {
    let mut host = host_with(&[
        ("plugins/zip/libPluginZip.so", ["old", "archive", "new"], None),
        (MODULE, ["", "rolled back", "new"], None),
    ]);
    assert_eq!(scan(&host).files.len(), 2);

    let description = format!("zip,libPluginZip.so,{OLD}\n");
    add_archive(
        &mut host,
        "zip-Linux-X86-2.00.8-2.00.8.10.zip",
        &[("PluginZip.txt", &description), ("libPluginZip.so", "archive")],
    );
    host.add_to_package("2.00.8.11", &[(MODULE, b"rolled back")]);
    assert_eq!(scan(&host).files, kinds(&[]));
}

#[test]
fn software_that_a_hotfix_has_left_behind_is_no_edit() {
    let files = [
        (PAGE, ["old", "other", "new"], None),
        (CALENDAR, ["old", "other", "old"], Some(SiteOnly)),
    ];
    let mut host = host_with(&files);
    host.add_to_package("2.00.8.9", &[(PAGE, b"other"), (CALENDAR, b"other")]);
    assert_eq!(scan(&host).files, kinds(&files));
}

// As the vendor writes them, with the newest date first.
const TO_2024: &str = "holidayDate\n2024.10.07\n";
const TO_2025: &str = "holidayDate\n2025.10.08\n2024.10.07\n";
const TO_2026: &str = "holidayDate\n2026.10.07\n2025.10.08\n2024.10.07\n";
/// The site has added a day, and saved the file with Excel.
const SITES_2025: &str = "\u{feff}holidayDate\r\n2025/10/8\r\n2024/10/7\r\n2025/12/31\r\n";

#[test]
fn a_calendar_that_only_adds_later_dates_wins_with_or_without_the_old_package() {
    let mut files = vec![
        ("marketHoliday/upgraded.csv", [TO_2025, TO_2025, TO_2026], Some(Superseded)),
        ("marketHoliday/rolled_back.csv", [TO_2026, TO_2026, TO_2025], Some(SiteOnly)),
        ("marketHoliday/copied.csv", [TO_2024, TO_2025, TO_2026], Some(Superseded)),
        ("marketHoliday/extended.csv", [TO_2024, SITES_2025, TO_2025], Some(SiteOnly)),
        ("marketHoliday/saved.csv", [TO_2024, "holidayDate\r\n2024-10-07\r\n", TO_2024], None),
        ("marketHoliday/both.csv", [TO_2025, SITES_2025, TO_2026], Some(Conflict)),
        ("marketHoliday/damaged.csv", [TO_2024, "2024.10.07\nclosed\n", TO_2026], Some(Conflict)),
        ("marketHoliday/corrected.csv", [TO_2025, TO_2025, "2025.10.09\n2024.10.07\n"], None),
    ];
    let host = host_with(&files);
    assert_eq!(scan(&host).files, kinds(&files));

    // Only the old package tells the vendor's correction from an edit.
    remove_old_package(&host);
    files[7].2 = Some(Conflict);
    let edits = scan(&host);
    assert_eq!((edits.base, edits.files), (None, kinds(&files)));
}

#[test]
fn without_the_old_package_each_file_that_differs_and_can_be_kept_is_a_conflict() {
    let files = [
        (MODULE, ["old", "ours", "new"], Some(Conflict)),
        ("modules/unedited.dos", ["old", "old", "new"], Some(Conflict)),
        ("modules/same.dos", ["old", "old", "old"], None),
        ("libstdc++.so.6", ["old", "ours", "new"], Some(Conflict)),
        (PAGE, ["old", "old", "new"], None),
        ("dolphindb.dos", ["old", "ours", "new"], Some(VersionBound)),
    ];
    let host = host_with(&files);
    remove_old_package(&host);
    assert_eq!(scan(&host).files, kinds(&files));
}

#[tokio::test]
async fn an_older_calendar_replaces_no_newer_one_whatever_was_chosen() {
    let mut host = host_with(&[(CALENDAR, [TO_2026, TO_2026, TO_2025], None)]);
    host.adjust_plan = |plan| name_edits(plan, EditChoice::Replace, &[]);
    host.run_to(Step::Upgrade).await;
    assert_eq!(fs::read_to_string(host.installation.server_dir.join(CALENDAR)).unwrap(), TO_2026);
}

#[tokio::test]
async fn both_modes_follow_the_choice_and_an_undo_restores_every_edit() {
    let replace: fn(&mut Plan) = |plan| name_edits(plan, EditChoice::Replace, &EDITS);
    for is_script in [false, true] {
        for (adjust_plan, module) in [(replace, "new"), (keep, "ours")] {
            let host = backed_up(is_script, adjust_plan).await;
            let before = host.software();

            let summary = host.run(Step::Upgrade).await.unwrap().to_string();
            assert_eq!(contents(&host), ["2026\n2027", "ours", module, "new"]);
            let copies = summary.rsplit('`').nth(1).unwrap();
            assert_eq!(fs::read(format!("{copies}/{PAGE}")).unwrap(), b"ours");

            host.undo(Step::Upgrade).await.unwrap();
            assert!(host.software() == before);
        }
    }
}

#[tokio::test]
async fn kept_files_survive_a_crash_and_are_verified() {
    for is_script in [false, true] {
        for operation in (0..).step_by(7) {
            let mut host = backed_up(is_script, keep).await;
            let (result, _) = host.run_with(Fault::Crash(operation), Step::Upgrade).await;
            host.run(Step::Upgrade).await.unwrap();
            assert_eq!(contents(&host), ["2026\n2027", "ours", "ours", "new"], "{operation}");

            write(&host, CALENDAR, b"2026");
            let error =
                host.steps.verify(Step::Upgrade, &host.context(Step::Upgrade)).await.unwrap_err();
            assert!(error.message.contains(CALENDAR), "{error}");
            if result.is_ok() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn the_plan_counts_if_the_old_package_was_removed_since() {
    let host = backed_up(false, keep).await;
    remove_old_package(&host);
    host.run(Step::Upgrade).await.unwrap();
    assert_eq!(contents(&host), ["2026\n2027", "ours", "ours", "new"]);
}

#[tokio::test]
async fn an_edit_after_the_plan_holds_the_stop_or_is_kept() {
    let mut host = host_with(&EDITS);
    host.adjust_plan = |plan| name_edits(plan, EditChoice::Replace, &EDITS[3..]);
    let message = host.run(Step::Stage).await.unwrap_err().message;
    assert!(message.contains(&format!("«{MODULE}»")), "{message}");

    write(&host, MODULE, b"old");
    host.run_to(Step::Stop).await;
    write(&host, MODULE, b"late");
    host.run(Step::Backup).await.unwrap();
    host.run(Step::Upgrade).await.unwrap();
    assert_eq!(contents(&host), ["2026\n2027", "ours", "late", "new"]);
}

#[tokio::test]
async fn the_halt_for_a_late_edit_proposes_to_keep_no_calendar() {
    for (file, is_proposed) in [(MODULE, true), (CALENDAR, false)] {
        let mut host = host_with(&[(file, [TO_2025, SITES_2025, TO_2026], None)]);
        host.adjust_plan = |plan| {
            name_edits(plan, EditChoice::Keep, &[]);
            plan.edits.as_mut().unwrap().choice = None;
        };
        let message = host.run(Step::Stage).await.unwrap_err().message;
        assert_eq!(message.contains("--edited-files keep"), is_proposed, "{message}");
    }
}

#[tokio::test]
async fn a_line_that_was_added_to_the_init_script_after_the_plan_holds_the_stop() {
    let mut host = host_with(&[("dolphindb.dos", ["old", "old\ndef fee(x){}", "new"], None)]);
    host.adjust_plan = keep;
    assert_eq!(
        host.run(Step::Stage).await.unwrap_err().code,
        grayfin_types::Code::InitScriptChanged
    );
}
