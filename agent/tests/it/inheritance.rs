//! A node that is down when a lock begins is started as the node that the lock before has seen.

use std::{fs, os::unix::fs::PermissionsExt, sync::Arc};

use grayfin_agent::testing::FakeEnvironment;
use grayfin_types::{Code, Token, step::Step};

use crate::common::Host;

const CHUNKS: &str = "data/node43/storage/CHUNKS";

/// A failed host whose nodes an earlier lock has stopped.
async fn left_down() -> Host {
    let mut host = Host::up().await;
    fs::create_dir_all(host.work_file(CHUNKS).join("db")).unwrap();
    host.run_to(Step::Stop).await;
    host.is_failed = true;
    next_lock(&mut host);
    host
}

/// Closes the lock after step `stop`, and opens another.
fn next_lock(host: &mut Host) {
    let server = &host.installation.server_dir;
    if server.join(".grayfin-held").exists() {
        fs::rename(server.join(".grayfin-held/testnode"), server.join("testnode")).unwrap();
        fs::remove_dir_all(server.join(".grayfin-held")).unwrap();
    }
    fs::remove_dir_all(host.path("state/work")).unwrap();
    fs::create_dir(host.path("state/work")).unwrap();
    host.double = Arc::new(FakeEnvironment::default());
    host.token = Token(host.token.0 + 1);
}

async fn ensure_refused(host: &Host, code: Code, text: &str) {
    let error = host.run(Step::Guard).await.unwrap_err();
    assert!(error.code == code && error.message.contains(text), "{error}");
}

#[tokio::test]
async fn only_a_failed_host_inherits_the_environment_also_across_several_locks() {
    for is_failed in [true, false] {
        let mut host = left_down().await;
        let record = fs::metadata(host.path("state/nodes/launches-trade.json")).unwrap();
        assert_eq!(record.permissions().mode() & 0o777, 0o600);
        host.run_to(Step::Stop).await;
        next_lock(&mut host);
        host.is_failed = is_failed;
        host.run_to(Step::Join).await;
        for alias in ["ctl43", "agent43"] {
            let environment =
                fs::read_to_string(format!("/proc/{}/environ", host.running(alias).await.pid))
                    .unwrap();
            assert_eq!(environment.contains("SITE=kept"), is_failed, "{alias}");
        }
    }
}

#[tokio::test]
async fn a_down_node_without_its_chunks_is_refused_until_an_operator_accepts_the_loss() {
    let mut host = left_down().await;
    fs::rename(host.work_file(CHUNKS), host.path("unmounted")).unwrap();
    for is_failed in [false, true] {
        host.is_failed = is_failed;
        ensure_refused(&host, Code::GuardRefused, "`.grayfin-meant-8` beside `CHUNKS`").await;
    }
    fs::write(host.work_file(CHUNKS).with_file_name(".grayfin-meant-8"), "").unwrap();
    host.run_to(Step::Stop).await;
    // The next attempt needs no second consent.
    next_lock(&mut host);
    host.run_to(Step::Join).await;
}

#[tokio::test]
async fn data_that_were_moved_are_accepted_at_their_new_place() {
    let host = left_down().await;
    let home = host.path("larger-disk");
    fs::rename(host.work_file("data/node43"), &home).unwrap();
    host.fake.set(|inner| inner.other_home = Some(home.clone()));
    ensure_refused(&host, Code::GuardRefused, "is meant to be another one").await;
    fs::write(home.join(".grayfin-meant-8"), "").unwrap();
    host.run_to(Step::Join).await;
}

#[tokio::test]
async fn a_start_by_hand_on_another_volume_does_not_bypass_the_comparison() {
    let host = left_down().await;
    fs::rename(host.work_file(CHUNKS), host.path("unmounted")).unwrap();
    fs::create_dir_all(host.work_file(CHUNKS).join("other")).unwrap();
    host.start_all().await;
    ensure_refused(&host, Code::GuardRefused, "`node43` does not have its chunks in").await;
}

#[tokio::test]
async fn a_damaged_record_is_named_and_can_be_removed() {
    let host = left_down().await;
    let record = host.path("state/nodes/identities-trade.json");
    fs::write(&record, "{").unwrap();
    ensure_refused(&host, Code::FactUnknown, "identities-trade.json").await;
    fs::remove_file(record).unwrap();
    host.run_to(Step::Join).await;
}
