//! Plugin archives are installed with the server, and rolled back with it.

use std::{collections::BTreeMap, fs, io::Write, os::unix::fs::symlink, path::PathBuf};

use grayfin_agent::files::{IoControl, RealDisk, hash_file};
use grayfin_types::{
    Code,
    plan::{Package, UpgradeMode},
    step::Step,
};
use zip::{ZipWriter, write::SimpleFileOptions};

use crate::common::{Host, NEW};

const ODBC: &str = "odbc-Linux-X86-2.00.8-2.00.8.3.zip";
const DESCRIPTION: &str = "odbc,libOdbc.so,2.00.8.3\n";

pub(crate) fn add_archive(host: &mut Host, file: &str, files: &[(&str, &str)]) {
    let path = host.installation.package_dir.join(file);
    let mut zip = ZipWriter::new(fs::File::create(&path).unwrap());
    for (name, text) in files {
        zip.start_file(*name, SimpleFileOptions::default()).unwrap();
        zip.write_all(text.as_bytes()).unwrap();
    }
    zip.finish().unwrap();
    let (sha256, bytes) = hash_file(&RealDisk, &path, &IoControl::default()).unwrap();
    host.plugins.push(Package { file: file.to_owned(), sha256, bytes });
}

/// A host with an old `odbc` in a directory of another name; the package bundles a `kafka`.
async fn host_with_archives() -> Host {
    let mut host = Host::new("testnode");
    let dir = host.installation.server_dir.join("plugins/ODBC");
    fs::create_dir_all(&dir).unwrap();
    for (name, text) in
        [("Odbc.txt", "odbc,libOdbc.so,2.00.7\n"), ("libOdbc.so", "old"), ("dsn", "ours")]
    {
        fs::write(dir.join(name), text).unwrap();
    }
    host.add_to_package(
        NEW,
        &[("plugins/kafka/libK.so", b"bundled"), ("plugins/kafka/extra", b"")],
    );
    add_archive(&mut host, ODBC, &[("odbc/Odbc.txt", DESCRIPTION), ("odbc/libOdbc.so", "new")]);
    let kafka = [("K.txt", "kafka,libK.so,2.00.8\n"), ("libK.so", "added"), ("lib/dep.so", "dep")];
    add_archive(&mut host, "kafka-Linux-X86-2.00.8-2.00.8.zip", &kafka);
    host.start_all().await;
    host
}

/// Every file and directory below `plugins`.
fn plugins(host: &Host) -> BTreeMap<PathBuf, Vec<u8>> {
    let root = host.installation.server_dir.join("plugins");
    let all = walkdir::WalkDir::new(&root).into_iter().map(|it| it.unwrap().into_path());
    all.map(|it| (it.strip_prefix(&root).unwrap().to_owned(), fs::read(&it).unwrap_or_default()))
        .collect()
}

#[tokio::test]
async fn two_archives_are_installed_with_the_server() {
    let host = host_with_archives().await;
    host.run_to(Step::Upgrade).await;
    let found = plugins(&host);
    let text = |name: &str| found.get(&PathBuf::from(name)).map(|it| str::from_utf8(it).unwrap());
    let names =
        ["ODBC/libOdbc.so", "ODBC/dsn", "odbc", "kafka/libK.so", "kafka/lib/dep.so", "kafka/extra"];
    assert_eq!(
        names.map(text),
        [Some("new"), Some("ours"), None, Some("added"), Some("dep"), None]
    );
}

#[tokio::test]
async fn a_rollback_before_the_first_start_brings_the_old_plugins_back_byte_for_byte() {
    let host = host_with_archives().await;
    let before = plugins(&host);
    host.run_to(Step::Upgrade).await;
    assert_ne!(plugins(&host), before);
    host.undo_from(Step::Upgrade).await;
    assert_eq!((plugins(&host), host.count()), (before, 3));
}

#[tokio::test]
async fn a_package_that_was_staged_without_an_archive_is_staged_again() {
    let mut host = host_with_archives().await;
    let archives = std::mem::take(&mut host.plugins);
    assert!(!host.run(Step::Stage).await.unwrap().to_string().contains("plugin archives"));
    host.plugins = archives;
    let staged = host.run(Step::Stage).await.unwrap().to_string();
    assert!(staged.contains("plugin archives: plugins/ODBC, plugins/kafka"), "{staged}");
}

#[tokio::test]
async fn a_bad_archive_is_refused_before_any_stop() {
    let mut host = Host::up().await;
    let library = ("libOdbc.so", "new");
    let arm = &format!("\x7fELF\x02\x01\x01{}\x28{}", "\0".repeat(11), "\0".repeat(45));
    for (files, words) in [
        (&[library][..], "no description"),
        (&[("O.txt", DESCRIPTION)], "no library"),
        (&[("O.txt", "odbc,libOdbc.so,2.00.7"), library], "is for 2.00.7"),
        (&[("O.txt", DESCRIPTION), ("libOdbc.so", arm)], "another processor"),
        (&[("a/O.txt", DESCRIPTION), ("b/O.txt", DESCRIPTION)], "several plugins"),
        (&[("O.txt", DESCRIPTION), library, ("../../x", "")], "lead out"),
    ] {
        host.plugins.clear();
        add_archive(&mut host, ODBC, files);
        let error = host.run(Step::Stage).await.expect_err(words);
        assert!(error.message.contains(words) && error.message.contains(ODBC), "{error}");
    }
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn an_archive_that_would_not_be_installed_is_never_dropped() {
    let mut host = host_with_archives().await;
    let refusal = async |host: &Host| host.run(Step::Stage).await.unwrap_err().code;
    host.mode = UpgradeMode::Script;
    assert_eq!(refusal(&host).await, Code::PluginMismatch);
    host.mode = UpgradeMode::Native;

    let right = std::mem::replace(&mut host.plugins[0].sha256, "0".repeat(64));
    assert_eq!(refusal(&host).await, Code::PackageDiffers);
    host.plugins[0].sha256 = right;

    symlink(host.dir.path(), host.installation.server_dir.join("plugins/kafka")).unwrap();
    assert_eq!(refusal(&host).await, Code::PluginMismatch);
}
