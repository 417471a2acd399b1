//! A file of the server or of a plugin in use is installed, or no node stops.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    process::Command,
};

use grayfin_agent::packages::{
    edits::ChecksumCache,
    obstacles::PluginsInUse,
    skipped_files::{SkippedFileScan, SkippedFiles},
};
use grayfin_types::{Code, host::MemoryObject, step::Step};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::common::{Host, NEW};

fn replace_by_link(host: &Host, name: &str) {
    let (path, target) = (host.installation.server_dir.join(name), host.path("elsewhere"));
    fs::rename(&path, &target).unwrap();
    symlink(target, path).unwrap();
}

pub(crate) fn load_zip_plugin(host: &mut Host) {
    host.adjust_plan = |plan| {
        let plugin = r#"{"node": "node43", "kind": "plugin", "name": "zip", "provided_for": true}"#;
        plan.hosts[0].memory = vec![serde_json::from_str::<MemoryObject>(plugin).unwrap()];
    };
}

/// What preflight finds, with the plugins that the plan names as loaded.
fn predict(host: &Host) -> SkippedFiles {
    let names =
        host.context(Step::Stage).host_plan().memory.iter().map(|it| it.name.clone()).collect();
    let scan = SkippedFileScan {
        installation: &host.installation,
        untouched_paths: &[],
        plugins_in_use: &PluginsInUse { names, ..PluginsInUse::default() },
        cache: &ChecksumCache::default(),
    };
    scan.run(&NEW.parse().unwrap()).unwrap()
}

/// Upgrades the host, after preflight has refused nothing and given so many warnings.
async fn upgrade(host: &Host, warnings: usize) {
    let skipped = predict(host);
    assert_eq!((skipped.needed.len(), skipped.optional.len()), (0, warnings), "{skipped:?}");
    host.run_to(Step::Upgrade).await;
}

/// Types the command with which both preflight and the step `stage` refuse `path`.
async fn type_remedy(host: &Host, code: Code, path: &str) {
    let error = host.run(Step::Stage).await.expect_err(path);
    let path = host.installation.server_dir.join(path).display().to_string();
    assert!(error.code == code && error.message.contains(&path), "{error}");
    let predicted =
        Vec::from_iter(predict(host).needed.into_iter().map(|it| (it.subject, it.detail)));
    assert_eq!(predicted, [(path, error.message.clone())]);

    let command =
        error.message.split('`').find(|it| it.starts_with("cp ") || it.starts_with("chattr "));
    assert!(Command::new("sh").args(["-c", command.unwrap()]).status().unwrap().success());
}

fn read(host: &Host, name: &str) -> String {
    fs::read_to_string(host.installation.server_dir.join(name)).unwrap()
}

#[tokio::test]
async fn a_link_in_the_way_of_a_needed_file_is_refused_with_its_remedy() {
    for (link, file, code) in [
        ("plugins", "plugins/zip/PluginZip.txt", Code::PluginMismatch),
        ("plugins/zip", "plugins/zip/PluginZip.txt", Code::PluginMismatch),
        ("libDolphinDB.so", "libDolphinDB.so", Code::UpgradeFailed),
        ("web", "web/index.html", Code::UpgradeFailed),
    ] {
        let mut host = Host::up().await;
        load_zip_plugin(&mut host);
        replace_by_link(&host, link);
        type_remedy(&host, code, link).await;
        upgrade(&host, 0).await;
        assert!(read(&host, file).contains(NEW), "{link}");
    }
}

#[tokio::test]
async fn a_link_to_the_content_of_the_package_and_an_unused_plugin_hold_nothing_back() {
    let host = Host::up().await;
    replace_by_link(&host, "plugins");
    upgrade(&host, 1).await;

    let host = Host::up().await;
    replace_by_link(&host, "libSame.so");
    upgrade(&host, 0).await;
    assert!(host.installation.server_dir.join("libSame.so").is_symlink());

    let mut host = Host::up().await;
    load_zip_plugin(&mut host);
    replace_by_link(&host, "plugins");
    fs::write(host.path("elsewhere/zip/PluginZip.txt"), format!("zip,libPluginZip.so,{NEW}\n"))
        .unwrap();
    upgrade(&host, 0).await;
}

/// Sets the flag of `chattr +i` until it is dropped.
struct Immutable(File);

impl Immutable {
    fn set(host: &Host, name: &str) -> Self {
        let file = File::open(host.installation.server_dir.join(name)).unwrap();
        ioctl_setflags(&file, ioctl_getflags(&file).unwrap() | IFlags::IMMUTABLE).unwrap();
        Self(file)
    }
}

impl Drop for Immutable {
    fn drop(&mut self) {
        ioctl_setflags(&self.0, ioctl_getflags(&self.0).unwrap() - IFlags::IMMUTABLE).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root, and a file system with `chattr`: `cargo lab suite --part root` runs it"]
async fn an_immutable_file_or_directory_is_refused_unless_it_can_stay() {
    for (name, code) in [
        ("testnode", Code::UpgradeFailed),
        ("libDolphinDB.so", Code::UpgradeFailed),
        ("web", Code::UpgradeFailed),
        ("plugins/zip", Code::PluginMismatch),
    ] {
        let mut host = Host::up().await;
        load_zip_plugin(&mut host);
        let _flag = Immutable::set(&host, name);
        type_remedy(&host, code, name).await;
        upgrade(&host, 0).await;
    }

    // The same in both packages, only in the old one, and an unused plugin.
    let host = Host::up().await;
    let _flags =
        ["libSame.so", "lib200810.so", "plugins/zip"].map(|name| Immutable::set(&host, name));
    upgrade(&host, 1).await;
}
