//! A zip of somebody's installation does not damage this one.

use std::fs;

use grayfin_types::step::Step;

use crate::common::{Host, NEW, OLD};

const METADATA: &str = "node43/storage/CHUNK_METADATA/edit";
const CONFIG: &str = "etc/controller.cfg";

/// A host whose data node has its home beside the executable, and whose controller has its configuration there.
async fn host() -> Host {
    let host = Host::new("dolphindb");
    let server = &host.installation.server_dir;
    for name in [METADATA, CONFIG] {
        fs::create_dir_all(server.join(name).parent().unwrap()).unwrap();
        fs::write(server.join(name), "ours").unwrap();
    }
    host.fake.set(|inner| inner.other_home = Some(server.join("node43")));
    let script = host.work_file("startController.sh");
    let text = fs::read_to_string(&script).unwrap();
    fs::write(script, text.replace(" > ", &format!(" -config ../{CONFIG} > "))).unwrap();
    host.start_all().await;
    host
}

fn read(host: &Host, name: &str) -> Option<String> {
    fs::read_to_string(host.installation.server_dir.join(name)).ok()
}

async fn upgrade_and_compare(host: &Host) {
    host.run_to(Step::Upgrade).await;
    for name in [METADATA, CONFIG] {
        assert_eq!(read(host, name).as_deref(), Some("ours"), "{name}");
    }
    assert_eq!(read(host, "libDolphinDB.so"), Some(format!("library of {NEW}")));
}

#[tokio::test]
async fn entries_that_would_land_on_a_nodes_files_are_skipped_and_named() {
    let mut host = host().await;
    let theirs =
        [METADATA, CONFIG, "node43/more", "etc/new.txt"].map(|name| (name, &b"theirs"[..]));
    host.add_to_package(NEW, &theirs);
    let staged = host.run(Step::Stage).await.unwrap().to_string();
    assert!(staged.contains(&format!("`{CONFIG}`, `node43`")), "{staged}");
    upgrade_and_compare(&host).await;
    assert_eq!(read(&host, "node43/more"), None);
    assert_eq!(read(&host, "etc/new.txt").as_deref(), Some("theirs"));
}

#[tokio::test]
async fn a_nodes_files_are_not_retired_because_the_old_package_had_them() {
    let mut host = host().await;
    host.add_to_package(OLD, &[(METADATA, b"theirs"), (CONFIG, b"theirs")]);
    let staged = host.run(Step::Stage).await.unwrap().to_string();
    assert!(!staged.contains("skipped"), "{staged}");
    upgrade_and_compare(&host).await;
}

#[tokio::test]
async fn a_file_that_a_nodes_command_line_names_is_not_retired() {
    let mut host = Host::new("dolphindb");
    let files: [(&str, &[u8]); 2] = [("site.dos", b"named"), ("other.dos", b"not named")];
    host.add_to_package(OLD, &files);
    for (name, content) in files {
        fs::write(host.installation.server_dir.join(name), content).unwrap();
    }
    let script = host.work_file("startAgent.sh");
    let text = fs::read_to_string(&script).unwrap();
    fs::write(script, text.replace(" > ", " -startup site.dos > ")).unwrap();
    host.start_all().await;

    host.run_to(Step::Upgrade).await;
    assert_eq!(files.map(|(name, _)| read(&host, name)), [Some("named".to_owned()), None]);
}
