//! Power lost at every operation with which a step changes the disk, and lives that end there while
//! the machine continues: what an ended life did must be durable before it counts. And what a host backed up
//! is all there.
//!
//! It runs the steps `stage`, `backup` and `upgrade`, the copy before the backup, their undo and a restore in place.
//! Afterwards the software must be wholly old or wholly new, a backup that has a name must be whole, nothing may start
//! while files are half changed, and the site's own files must be as they were.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::{Host, NEW};
use grayfin_agent::{
    backup::{BackupStore, PrecopyRequest, create_backup_dir, run_precopy},
    files::{Attributes, IoControl, RealDisk, walk},
    host::state_dirs::BackupSource,
    step_context::StepError,
    step_summary::StepSummary,
    steps::{Executor, Precheck, RestoreContext, restore_in_place},
    testing::{Fault, FaultyDisk},
};
use grayfin_types::{Code, Token, plan::UpgradeMode, step::Step};

/// How a life of the host agent ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// With the machine's power.
    Power,
    /// Alone: what it did is there, and not durable.
    Alone,
}

/// So many operations at the beginning and the end of a step are not left out.
const EDGE: u64 = 8;

type Files = BTreeMap<String, (u32, Vec<u8>)>;

/// A host whose steps work on a disk that can lose what is not durable.
struct PowerLossHost {
    host: Host,
    disk: Arc<FaultyDisk>,
    own: Files,
}

impl PowerLossHost {
    fn new(mut host: Host) -> Self {
        let server = host.installation.server_dir.clone();
        for (path, text) in [
            ("dolphindb.lic", "the site's licence"),
            ("plugins/own/PluginOwn.txt", "the site's plugin"),
            ("clusterDemo/scripts/own.sh", "the site's script"),
        ] {
            let path = server.join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        fs::write(server.join("dolphindb.cfg"), "the site's configuration").unwrap();
        fs::create_dir(host.path("trash")).unwrap();
        let disk = FaultyDisk::new(&host.path("trash"), Fault::None);
        let disk = Arc::new(disk.with_external_writes(&host.path("others")));
        host.steps = host.steps.clone().with_disk(disk.clone());
        let own = own_files(&server);
        Self { host, disk, own }
    }

    /// Does `act` with a life that ends at one of its operations, each in turn, then again to its end;
    /// the power goes as soon as it counts. `proof` says whether it still does, and puts everything
    /// back. `between` looks at what the next life finds.
    async fn at_each_operation(
        &self,
        act: impl AsyncFn() -> Result<StepSummary, StepError>,
        between: impl Fn(&str),
        proof: impl AsyncFn(&str),
    ) {
        self.disk.set_fault(Fault::None);
        act().await.unwrap();
        let count = self.disk.operation_count();
        proof("at first").await;
        assert!(count > 5, "{count} operations");
        let every = crate::is_every_death_tried();
        for (end, first) in [(End::Power, 0), (End::Alone, 1)] {
            let middle = EDGE..count.saturating_sub(EDGE);
            let is_tried = |at: &u64| {
                // What is in the middle of a long list is the same for one file after the other.
                if middle.contains(at) {
                    return at % 13 == first;
                }
                // Often a change and what makes it durable follow each other by turns: with every second operation
                // the power would only ever go at one of the two.
                every || (at % 3 == 2) == (end == End::Alone)
            };
            for at in (0..count).filter(is_tried) {
                let what = format!("{end:?} ends at operation {at} of {count}");
                self.disk.set_fault(Fault::Crash(at));
                act().await.unwrap_err();
                match end {
                    End::Power => self.disk.lose_power().unwrap(),
                    End::Alone => self.disk.revive(),
                }
                self.assert_own_files(&what, true);
                between(&what);
                act().await.unwrap_or_else(|e| panic!("{what}, and then: {e}"));
                self.disk.lose_power().unwrap();
                self.assert_own_files(&what, false);
                proof(&what).await;
            }
        }
    }

    /// The site's own files are never touched; in the middle a script's package lies beside it.
    fn assert_own_files(&self, what: &str, in_the_middle: bool) {
        let mut now = own_files(&self.host.installation.server_dir);
        now.retain(|name, _| !in_the_middle || !name.ends_with(".zip"));
        assert_eq!(now, self.own, "{what}");
    }

    async fn assert_done(&self, step: Step, what: &str) {
        let ctx = self.host.context(step);
        let found = self.host.steps.precheck(step, &ctx).await;
        assert!(matches!(found, Precheck::AlreadyDone), "{what}: {found:?}");
        self.host.steps.verify(step, &ctx).await.unwrap_or_else(|e| panic!("{what}: {e}"));
    }

    /// Nobody can start anything.
    fn assert_locked(&self, what: &str) {
        let open = fs::metadata(self.host.installation.executable_path());
        let starts = open.is_ok_and(|found| found.permissions().mode() & 0o111 != 0);
        assert!(!starts, "{what}: the interlock is off");
    }

    /// What a lock copies while its nodes still run.
    fn copy_early(&self) -> Result<(), StepError> {
        let (installation, ctx) = (&self.host.installation, self.host.context(Step::Quiesce));
        let parts: Vec<BackupSource> =
            ctx.captured(&grayfin_agent::step_context::Key::new("backup-parts"))?.unwrap();
        let failed =
            |e: &dyn std::error::Error| StepError::new(Code::BackupIncomplete, e.to_string());
        create_backup_dir(&*self.disk, &installation.backup_dir).map_err(|e| failed(&e))?;
        let copied = run_precopy(&PrecopyRequest {
            disk: &*self.disk,
            control: &IoControl::default(),
            backup_dir: &installation.backup_dir,
            host: &ctx.input().host,
            cluster: &installation.cluster,
            token: ctx.token(),
            parts: &parts,
            floor_bytes: 0,
            until: Instant::now() + Duration::from_secs(600),
            expect: &|_| (),
        });
        let copied = copied.map_err(|e| failed(&e))?;
        assert!(copied.files > 5, "{copied:?}");
        Ok(())
    }

    async fn undo(&self, step: Step, what: &str) {
        self.host.undo(step).await.unwrap_or_else(|e| panic!("{what}, undone: {e}"));
        self.host.double.clear_journal(step);
    }
}

/// What no upgrade may touch.
fn own_files(server: &Path) -> Files {
    let is_own = |path: &Path| {
        ["clusterDemo", "dolphindb.lic", "dolphindb.cfg", "plugins/own"]
            .iter()
            .any(|own| path.starts_with(own))
    };
    let found = walk(server, &|path| path.starts_with("clusterDemo/packages")).unwrap();
    found
        .into_iter()
        .filter(|f| f.metadata.is_file() && is_own(&f.relative))
        .map(|f| {
            let mode = f.metadata.permissions().mode() & 0o7777;
            (f.encoded_path(), (mode, fs::read(server.join(&f.relative)).unwrap()))
        })
        .collect()
}

#[tokio::test]
async fn a_package_that_counts_as_unpacked_stays_so() {
    let site = PowerLossHost::new(Host::still("testnode"));
    let host = &site.host;
    let stage = async || host.run(Step::Stage).await;
    let above = host.path("srv");
    site.at_each_operation(
        stage,
        |_| {},
        async |what| {
            site.assert_done(Step::Stage, what).await;
            for entry in fs::read_dir(&above).unwrap().flatten() {
                if entry.file_name() != "server" {
                    fs::remove_dir_all(entry.path()).unwrap();
                }
            }
            for entry in fs::read_dir(host.path("state")).unwrap().flatten() {
                if entry.file_name().to_string_lossy().starts_with("stage-") {
                    fs::remove_dir_all(entry.path()).unwrap();
                }
            }
        },
    )
    .await;
}

#[tokio::test]
async fn a_backup_that_counts_is_whole_and_so_is_the_interlock() {
    let mut host = Host::still("testnode");
    // Neither directory is there yet.
    host.installation.backup_dir = host.path("safe/backups");
    let site = PowerLossHost::new(host);
    let host = &site.host;
    host.run_to(Step::Stop).await;
    let software = host.software();
    let folder = host.installation.backup_dir.clone();
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let wal = host.work_file("data/ctl43/raft/raftWAL");
    let is_copied = Cell::new(false);
    let back_up = async || {
        // Once only: the next life finds the nodes down. They write until they have ended.
        if !is_copied.replace(true) {
            fs::write(&wal, "old").unwrap();
            let copied = site.copy_early();
            fs::write(&wal, "wal").unwrap();
            copied?;
        }
        host.run(Step::Backup).await
    };
    site.at_each_operation(
        back_up,
        |_| {},
        async |what| {
            site.assert_locked(what);
            site.assert_done(Step::Backup, what).await;
            let whole: Vec<String> = store
                .list()
                .unwrap()
                .into_iter()
                .filter(|listed| listed.state.is_ok())
                .map(|listed| listed.name)
                .collect();
            assert!(!whole.is_empty(), "{what}");
            for name in whole {
                store
                    .verify(&name, &IoControl::default())
                    .unwrap_or_else(|e| panic!("{what}: {e}"));
            }
            site.undo(Step::Backup, what).await;
            site.disk.lose_power().unwrap();
            assert_eq!(host.software(), software, "{what}");
            fs::remove_dir_all(host.path("safe")).unwrap();
            is_copied.set(false);
        },
    )
    .await;
    host.run(Step::Backup).await.unwrap();
    site.at_each_operation(
        async || host.undo(Step::Backup).await,
        |_| {},
        async |what| {
            assert_eq!(host.software(), software, "{what}");
            host.double.clear_journal(Step::Backup);
            host.run(Step::Backup).await.unwrap();
        },
    )
    .await;
}

/// Software that is wholly new after the step, and wholly old after its undo.
async fn upgrade_at_each_operation(site: &PowerLossHost) {
    let host = &site.host;
    host.run_to(Step::Backup).await;
    let old = host.software();
    host.run(Step::Upgrade).await.unwrap();
    let new = host.software();
    let held = format!(".grayfin-held/{}", host.installation.executable);
    assert!(new.contains_key("lib200812.so") && old[&held] != new[&held]);
    site.undo(Step::Upgrade, "at first").await;
    let locked = |what: &str| site.assert_locked(what);
    site.at_each_operation(
        async || host.run(Step::Upgrade).await,
        locked,
        async |what| {
            site.assert_locked(what);
            assert_eq!(host.software(), new, "{what}");
            site.assert_done(Step::Upgrade, what).await;
            site.undo(Step::Upgrade, what).await;
            assert_eq!(host.software(), old, "{what}");
        },
    )
    .await;
    host.run(Step::Upgrade).await.unwrap();
    site.at_each_operation(
        async || host.undo(Step::Upgrade).await,
        locked,
        async |what| {
            site.assert_locked(what);
            assert_eq!(host.software(), old, "{what}");
            host.double.clear_journal(Step::Upgrade);
            host.run(Step::Upgrade).await.unwrap();
        },
    )
    .await;
}

#[tokio::test]
async fn native_software_is_wholly_old_or_wholly_new() {
    upgrade_at_each_operation(&PowerLossHost::new(Host::still("testnode"))).await;
}

/// What the vendor's script does, and the list of what it writes: nobody made that durable.
fn script(host: &Host) -> String {
    let tree: PathBuf = host.path("tree/server");
    let (server, list) = (host.installation.server_dir.display(), host.path("others"));
    format!(
        "#!/bin/bash\nset -e\nread -p sure sure; read -p mode mode; read -p version ver\ncd {}\n\
         own=(! -path './clusterDemo/*' ! -name 'dolphindb.*')\n\
         find . -type f \"${{own[@]}}\" -printf '{server}/%P\\n' >> {}\n\
         find . -type f \"${{own[@]}}\" -exec cp -f --parents -t {server} {{}} +\n\
         rm -f {server}/clusterDemo/DolphinDB_Linux64_V$ver.zip\necho UpgradeSuccess\n",
        tree.display(),
        list.display()
    )
}

#[tokio::test]
async fn files_copied_by_the_upgrade_script_are_durable_before_the_step_is_done() {
    let mut host = Host::still("dolphindb");
    host.mode = UpgradeMode::Script;
    let package = host.installation.package_dir.join(format!("DolphinDB_Linux64_V{NEW}.zip"));
    let mut zip = zip::ZipArchive::new(fs::File::open(package).unwrap()).unwrap();
    zip.extract(host.path("tree")).unwrap();
    fs::write(&host.installation.upgrade_script, script(&host)).unwrap();
    upgrade_at_each_operation(&PowerLossHost::new(host)).await;
}

/// Restores two nodes' metadata, which somebody changed, with a life that ends at each operation.
async fn restore_at_each_operation(site: &PowerLossHost, held: bool) {
    let host = &site.host;
    let folder = host.installation.backup_dir.clone();
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let name = store.list().unwrap().remove(0).name;
    let parts = ["ctl43-raft", "node43-chunkMeta"].map(str::to_owned);
    let files = [
        host.work_file("data/ctl43/raft/raftWAL"),
        host.work_file("data/node43/storage/CHUNK_METADATA/edit"),
    ];
    let read = || files.clone().map(|path| fs::read_to_string(path).unwrap_or_default());
    let (old, newer) = (read(), ["newer", "newer"]);
    let restore = |parts: &[String], lock, at_work| {
        let control = IoControl::default();
        let (disk, installation) = (&*site.disk, &host.installation);
        let open = &|store: &BackupStore<'_>, name: &str| store.open(name);
        let how = RestoreContext {
            disk,
            control: &control,
            installation,
            lock,
            at_work,
            current_backup: Some(&name),
            open,
        };
        restore_in_place(&how, &name, parts).map_err(|e| e.code)
    };
    assert_eq!(restore(&parts, None, false), Err(Code::RestoreRefused), "no lock");
    assert_eq!(restore(&parts, Some(Token(7)), true), Err(Code::RestoreRefused), "at work");
    let mut blocked = 0;
    for end in [End::Power, End::Alone] {
        for at in 0.. {
            let what = format!("{end:?} ends at operation {at}, held before: {held}");
            files.iter().for_each(|path| fs::write(path, "newer").unwrap());
            site.disk.set_fault(Fault::Crash(at));
            let ended = restore(&parts, Some(Token(7)), false);
            let crashed = site.disk.has_crashed();
            if end == End::Power || !crashed {
                site.disk.lose_power().unwrap();
            } else {
                site.disk.revive();
            }
            let now = read();
            if let Err(e) = host.run(Step::Stop).await {
                assert_eq!(e.code, Code::RestoreUnfinished, "{what}: {e}");
                blocked += 1;
                if now != old && now != newer {
                    site.assert_locked(&what);
                }
                for step in [Step::Backup, Step::Upgrade] {
                    assert_eq!(host.run(step).await.unwrap_err().code, Code::RestoreUnfinished);
                }
                let start = host.steps.execute(Step::Start, &host.context(Step::Start)).await;
                assert_eq!(start.unwrap_err().code, Code::RestoreUnfinished, "{what}");
                assert_eq!(
                    host.undo(Step::Backup).await.unwrap_err().code,
                    Code::RestoreUnfinished
                );
                // A part of it is not enough.
                let some = restore(&parts[..1], Some(Token(7)), false);
                assert_eq!(some, Err(Code::RestoreUnfinished), "{what}");
            } else {
                assert!(now == old || now == newer, "{what}: {now:?}");
            }
            if crashed {
                restore(&parts, Some(Token(7)), false).unwrap_or_else(|e| panic!("{what}: {e}"));
            } else {
                ended.unwrap();
            }
            site.disk.lose_power().unwrap();
            assert_eq!(read(), old, "{what}");
            assert_eq!(host.installation.executable_path().exists(), !held, "{what}");
            if !crashed {
                break;
            }
        }
    }
    assert!(blocked > 5, "{blocked}");
}

#[tokio::test]
async fn an_interrupted_restore_in_place_blocks_everything_until_it_is_done_again() {
    let site = PowerLossHost::new(Host::still("testnode"));
    site.host.run_to(Step::Backup).await;
    restore_at_each_operation(&site, true).await;
    site.undo(Step::Backup, "after the restores").await;
    restore_at_each_operation(&site, false).await;
}

/// Everything that belongs to each name of a tree.
fn look(root: &Path, skip: &dyn Fn(&Path) -> bool) -> BTreeMap<String, (Attributes, Vec<u8>)> {
    let found = walk(root, skip).unwrap().into_iter();
    found
        .filter(|f| f.metadata.is_file() || f.metadata.is_dir() || f.metadata.is_symlink())
        .map(|f| {
            let path = if f.relative.as_os_str().is_empty() {
                root.to_path_buf()
            } else {
                root.join(&f.relative)
            };
            let content = if f.metadata.is_symlink() {
                fs::read_link(&path).unwrap().into_os_string().into_encoded_bytes()
            } else if f.metadata.is_file() {
                fs::read(&path).unwrap()
            } else {
                Vec::new()
            };
            (f.encoded_path(), (Attributes::read(&path, &f.metadata).unwrap(), content))
        })
        .collect()
}

#[tokio::test]
async fn a_backup_restores_exactly_and_each_flipped_bit_is_reported() {
    let host = Host::still("testnode");
    let server = host.installation.server_dir.clone();
    let library = server.join("libDolphinDB.so");
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(&library, "user.note", b"kept", flags).unwrap();
    std::os::unix::fs::symlink("libDolphinDB.so", server.join("libLink.so")).unwrap();
    if rustix::process::geteuid().is_root() {
        let wal = host.work_file("data/ctl43/raft/raftWAL");
        std::os::unix::fs::chown(wal, Some(1234), Some(4321)).unwrap();
    }
    host.run_to(Step::Backup).await;
    let (folder, control) = (host.installation.backup_dir.clone(), IoControl::default());
    let store = BackupStore { disk: &RealDisk, folder: &folder };
    let name = store.list().unwrap().remove(0).name;
    let backup = store.open(&name).unwrap();
    store.restore_to(&backup, &[], &host.path("scratch"), &control).unwrap();
    let mut names = 0;
    for (_, copied) in backup.present_parts() {
        let part = &copied.part;
        let held = server.join(".grayfin-held/testnode");
        let source = if part.id == "executable" { held } else { part.path() };
        let before = look(&source, &*part.exclusions());
        names += before.len();
        let restored = look(&host.path("scratch").join(&part.id), &|_| false);
        assert!(before == restored, "{}: {:?} {:?}", part.id, before.keys(), restored.keys());
    }
    assert!(names > 15, "{names}");

    for found in walk(&backup.path, &|_| false).unwrap() {
        if !found.metadata.is_file() || found.metadata.len() == 0 {
            continue;
        }
        let path = backup.path.join(&found.relative);
        let good = fs::read(&path).unwrap();
        let mut bad = good.clone();
        let at = names % bad.len();
        bad[at] ^= 1;
        fs::write(&path, bad).unwrap();
        let error = store.verify(&name, &control).unwrap_err().to_string();
        let own = path.file_name().unwrap().to_string_lossy();
        assert!(error.contains(&*own), "{own}: {error}");
        fs::write(&path, good).unwrap();
    }
    store.verify(&name, &control).unwrap();
}
