//! Script mode: the site's upgrade script through all its traps.

use std::{
    fs,
    os::unix::fs::{MetadataExt, PermissionsExt},
    time::Duration,
};

use crate::{
    common::{Host, NEW},
    programs::write_program,
};
use grayfin_agent::{step_context::Canceller, steps::Executor};
use grayfin_types::{
    Code,
    plan::UpgradeMode,
    step::{Direction, Step},
};

/// Reads the three answers as the vendor's script does and checks them.
const ANSWERS: &str = r#"#!/bin/bash
set -e
clear
read -p "sure? " sure; [ "$sure" = y ] || exit 0
read -p "mode? " mode; [ "$mode" = 2 ] || exit 0
read -p "version? " ver
name=DolphinDB_Linux64_V$ver.zip
"#;

/// Unpacks and copies as the vendor's script does.
const COPY: &str = r#"
[ -e $name ] || exit
unzip $name -d v$ver > /dev/null
cd v$ver/server
rm -rf clusterDemo dolphindb.cfg dolphindb.lic
cp -rf ./* ../../..
cd ../..
rm -rf v$ver $name
"#;

const SUCCESS: &str =
    "echo -e \"DolphinDB upgraded successfully!  \\033[32m UpgradeSuccess\\033[0m\"\n";

/// A host whose nodes are down already, up to the backup. No process of it ever runs.
async fn host(script: &str) -> Host {
    let mut host = Host::new("dolphindb");
    use_script(&mut host, script);
    host.run_to(Step::Backup).await;
    host
}

pub(crate) fn use_vendor_script(host: &mut Host) {
    use_script(host, &[ANSWERS, COPY, SUCCESS].concat());
}

fn use_script(host: &mut Host, script: &str) {
    host.mode = UpgradeMode::Script;
    let bin = host.path("bin");
    fs::create_dir(&bin).unwrap();
    // The package's tree, for a stand-in of `unzip`, which a machine may lack.
    let tree = host.path("tree");
    let package = host.installation.package_dir.join(format!("DolphinDB_Linux64_V{NEW}.zip"));
    let mut zip = zip::ZipArchive::new(fs::File::open(package).unwrap()).unwrap();
    zip.extract(&tree).unwrap();
    let tree = tree.display();
    write_program(
        &bin.join("unzip"),
        format!("#!/bin/sh\nmkdir \"$3\" && cp -r {tree}/server \"$3/\"\n"),
    );
    write_program(&bin.join("clear"), "#!/bin/sh\n[ -n \"$TERM\" ]\n");
    host.installation.path = format!("{}:/usr/bin:/bin", bin.display());
    write_program(&host.installation.upgrade_script, script);
}

/// Runs the upgrade with a limit in which a hanging script is noticed soon.
async fn upgrade(host: &Host) -> Result<(), Code> {
    upgrade_within(host, Duration::from_secs(120)).await
}

async fn upgrade_within(host: &Host, limit: Duration) -> Result<(), Code> {
    let ctx = host.context(Step::Upgrade);
    let ctx = ctx.for_step(Step::Upgrade, Direction::Forward, limit, Canceller::default());
    host.steps.execute(Step::Upgrade, &ctx).await.map_err(|e| e.code)?;
    host.steps.verify(Step::Upgrade, &ctx).await.map(drop).map_err(|e| e.code)
}

#[tokio::test]
async fn a_working_upgrade_script_installs_the_new_version() {
    let script = format!("{ANSWERS}{COPY}{SUCCESS}");
    let host = host(&script).await;
    let before = host.software();
    // A leftover would make the real script's unzip ask a question that nobody sees.
    fs::create_dir_all(host.work_file(&format!("v{NEW}/server"))).unwrap();
    upgrade(&host).await.unwrap();
    let held = host.installation.server_dir.join(".grayfin-held/dolphindb");
    assert_eq!(fs::metadata(&held).unwrap().permissions().mode() & 0o111, 0o111, "+x repaired");
    assert!(!host.installation.executable_path().exists(), "the interlock is on again");
    let package = host.installation.package_dir.join(format!("DolphinDB_Linux64_V{NEW}.zip"));
    assert!(package.exists(), "the script deleted only its copy");
    // As a life leaves it that ends between two renames. Then somebody tidies up.
    fs::rename(&held, held.with_file_name("dolphindb.new")).unwrap();
    fs::remove_dir_all(host.staged()).unwrap();
    host.undo(Step::Upgrade).await.unwrap();
    assert_eq!(host.software(), before);
    host.double.clear_journal(Step::Upgrade);
    // Once more, and this time it stays.
    upgrade(&host).await.unwrap();
    let installed = host.installation.server_dir.join("lib200812.so");
    assert!(installed.exists());
}

/// The vendor has people put it there, and the script removes what it has unpacked.
#[tokio::test]
async fn a_package_beside_the_script_stays_there() {
    let mut host = host(&format!("{ANSWERS}{COPY}{SUCCESS}")).await;
    let name = format!("DolphinDB_Linux64_V{NEW}.zip");
    let package = host.work_file(&name);
    fs::rename(host.installation.package_dir.join(&name), &package).unwrap();
    // By a way that the configuration names otherwise.
    host.installation.package_dir = host.path("srv/server/web/../clusterDemo");
    let inode = fs::metadata(&package).unwrap().ino();
    upgrade(&host).await.unwrap();
    assert_eq!(fs::metadata(&package).unwrap().ino(), inode);
    host.undo(Step::Upgrade).await.unwrap();
    host.double.clear_journal(Step::Upgrade);
    upgrade(&host).await.unwrap();
    assert_eq!(fs::metadata(&package).unwrap().ino(), inode);
}

#[tokio::test]
async fn a_script_of_the_sites_own_may_say_what_it_likes() {
    let host = host(&format!("{ANSWERS}{COPY}echo 升级成功\n")).await;
    upgrade(&host).await.unwrap();
}

#[tokio::test]
async fn no_trap_of_the_script_is_taken_for_success() {
    let cases: Vec<(&str, String, Code)> = vec![
        (
            "exit 0 without success",
            format!("{ANSWERS}echo input Error; exit\n"),
            Code::ScriptFailed,
        ),
        ("success without change", format!("{ANSWERS}{SUCCESS}"), Code::ScriptFailed),
        (
            "an unknown question",
            format!("{ANSWERS}read -p \"more? \" x\n{COPY}{SUCCESS}"),
            Code::StepTimeout,
        ),
        (
            "never ends",
            format!("{ANSWERS}{COPY}{SUCCESS}while :; do sleep 1; done\n"),
            Code::StepTimeout,
        ),
        ("fails after success", format!("{ANSWERS}{COPY}{SUCCESS}exit 7\n"), Code::ScriptFailed),
        (
            "half copied",
            format!(
                "{ANSWERS}{}{SUCCESS}",
                COPY.replace("cp -rf ./* ../../..", "cp -f dolphindb ../../..")
            ),
            Code::UpgradeFailed,
        ),
        (
            "dies in the middle",
            format!("{ANSWERS}{}", COPY.replace("cd ../..", "kill -9 $$")),
            Code::ScriptFailed,
        ),
        ("no bash in it", "#!/bin/bash\n(((\n".to_owned(), Code::ScriptFailed),
    ];
    // Side by side: two of them wait for their limit.
    let mut running = tokio::task::JoinSet::new();
    for (what, script, code) in cases {
        running.spawn(async move {
            let host = host(&script).await;
            let before = host.software();
            // Only those that must run into their limit have a short one.
            let limit = if code == Code::StepTimeout { 22 } else { 120 };
            let done = upgrade_within(&host, Duration::from_secs(limit)).await;
            assert_eq!(done, Err(code), "{what}");
            let undone = host.undo(Step::Upgrade).await;
            undone.unwrap_or_else(|e| panic!("{what}: {e}"));
            assert_eq!(host.software(), before, "{what}");
            host.double.clear_journal(Step::Upgrade);
            host.undo(Step::Backup).await.unwrap();
            assert!(host.installation.executable_path().exists(), "{what}");
            let left: Vec<String> = fs::read_dir(&host.installation.work_dir)
                .unwrap()
                .map(|e| e.unwrap().file_name().into_string().unwrap())
                .filter(|name| name.starts_with("v2") || name.ends_with(".zip"))
                .collect();
            assert!(left.is_empty(), "{what}: {left:?}");
        });
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
}

#[tokio::test]
async fn a_link_that_took_a_folders_place_goes_in_the_undo_and_nothing_is_written_through_it() {
    let swap = "mv ../web ../../elsewhere; ln -s ../elsewhere ../web; exit 7\n";
    let host = host(&format!("{ANSWERS}{swap}")).await;
    let before = host.software();
    assert_eq!(upgrade(&host).await, Err(Code::ScriptFailed));
    let page = host.path("srv/elsewhere/index.html");
    // It stays open, so that no new file gets its number.
    let theirs = fs::File::open(&page).unwrap();
    host.undo(Step::Upgrade).await.unwrap();
    assert_eq!(host.software(), before);
    let web = host.installation.server_dir.join("web");
    assert!(fs::symlink_metadata(web).unwrap().is_dir());
    assert_eq!(fs::metadata(page).unwrap().ino(), theirs.metadata().unwrap().ino());
}

/// With it the old version may not start, or start on other directories.
#[tokio::test]
async fn configuration_that_the_script_has_changed_is_named_before_the_old_version_starts() {
    let host = host(&format!("{ANSWERS}echo new=1 >> config/cluster.cfg; exit 7\n")).await;
    assert_eq!(upgrade(&host).await, Err(Code::ScriptFailed));
    let error = host.undo(Step::Upgrade).await.unwrap_err();
    assert_eq!(error.code, Code::UndoFailed);
    assert!(error.message.contains("cluster.cfg"), "{error}");
}

#[tokio::test]
async fn the_stand_ins_own_script_is_driven_as_it_is() {
    let text =
        include_str!("../../../integration-tests/standin/server/src/package/scripts/upgrade.sh");
    let host = host(text).await;
    upgrade(&host).await.unwrap();
    assert!(host.installation.server_dir.join("lib200812.so").exists());
}

/// Unpacks as `unzip` does, links included; a machine may lack that.
const UNZIP: &str = r#"#!/usr/bin/env python3
import os, stat, sys, zipfile
archive = zipfile.ZipFile(sys.argv[1])
for entry in archive.infolist():
    path = archive.extract(entry, sys.argv[3])
    if stat.S_ISLNK(entry.external_attr >> 16):
        os.remove(path)
        os.symlink(archive.read(entry), path)
"#;

#[tokio::test]
async fn a_repacked_package_is_installed_and_taken_back_in_both_modes() {
    for mode in [UpgradeMode::Native, UpgradeMode::Script] {
        let mut host = Host::still("dolphindb");
        host.mode = mode;
        host.repack();
        let (bin, server) = (host.path("bin"), host.installation.server_dir.clone());
        fs::create_dir(&bin).unwrap();
        write_program(&bin.join("unzip"), UNZIP);
        write_program(&bin.join("clear"), "#!/bin/sh\n");
        host.installation.path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
        write_program(&host.installation.upgrade_script, format!("{ANSWERS}{COPY}{SUCCESS}"));
        let (plugin, fits) = (server.join("plugins/aws/PluginAWSS3.txt"), "aws,libaws.so,2.00.8\n");
        fs::create_dir(plugin.parent().unwrap()).unwrap();
        fs::write(&plugin, fits).unwrap();
        host.run_to(Step::Backup).await;
        let before = host.software();

        host.run(Step::Upgrade).await.unwrap();
        let read = |name: &str| fs::read_to_string(server.join(name)).unwrap();
        assert_eq!(read("libDolphinDB.so"), format!("library of {NEW}"), "{mode:?}");
        assert_eq!(read("说明.txt"), "in GBK", "{mode:?}");
        assert_eq!(read("plugins/aws/PluginAWSS3.txt"), fits, "{mode:?}");
        assert!(server.join("libSame.so.1").is_symlink(), "{mode:?}");

        host.undo(Step::Upgrade).await.unwrap();
        assert_eq!(host.software(), before, "{mode:?}");
        assert!(!server.join("libSame.so.1").is_symlink(), "{mode:?}");
    }
}

/// A site's script may compare it with the vendor's checksum.
#[tokio::test]
async fn the_script_gets_the_vendors_zip_unchanged() {
    let host = host(&format!("{ANSWERS}cmp $name ../../../packages/$name\n{COPY}{SUCCESS}")).await;
    upgrade(&host).await.unwrap();
}

#[tokio::test]
async fn script_mode_needs_the_name_that_the_script_knows() {
    let mut host = Host::new("testnode");
    host.mode = UpgradeMode::Script;
    // Nothing is stopped for it.
    let error = host.run(Step::Stage).await.unwrap_err();
    assert_eq!(error.code, Code::ScriptFailed);
    assert!(error.message.contains("native"), "{error}");
}
