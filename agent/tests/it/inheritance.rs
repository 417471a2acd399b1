//! A node that is down when a lock begins is started as the node that the lock before has seen.

use std::{fs, os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use grayfin_agent::{
    step_context::{Canceller, StepError},
    steps::Executor,
    testing::FakeEnvironment,
};
use grayfin_types::{
    Code, Token,
    step::{Direction, Step},
};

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

async fn release(host: &Host) -> Result<(), StepError> {
    host.steps.release(&host.context(Step::Start)).await
}

#[tokio::test]
async fn a_held_executable_or_an_interrupted_restore_keeps_the_lock() {
    let host = Host::up().await;
    host.run_to(Step::Upgrade).await;
    assert_eq!(release(&host).await.unwrap_err().code, Code::LeaveDownRefused);
    let marker = host.installation.server_dir.join(".grayfin-held/RESTORE.json");
    fs::write(marker, r#"{"backup":"b","parts":[],"held_before":true}"#).unwrap();
    assert_eq!(release(&host).await.unwrap_err().code, Code::RestoreUnfinished);
}

#[tokio::test]
async fn values_captured_by_an_older_host_agent_are_saved_when_its_lock_closes() {
    let mut host = Host::up().await;
    fs::create_dir_all(host.work_file(CHUNKS).join("db")).unwrap();
    host.run_to(Step::Start).await;
    fs::remove_dir_all(host.path("state/nodes")).unwrap();
    release(&host).await.unwrap();
    let launches = fs::read_to_string(host.path("state/nodes/launches-trade.json")).unwrap();
    assert!(launches.contains(r#"["SITE","kept"]"#));
    next_lock(&mut host);
    fs::rename(host.work_file(CHUNKS), host.path("unmounted")).unwrap();
    let error = host.steps.execute(Step::Guard, &host.context(Step::Guard)).await.unwrap_err();
    assert!(error.message.contains("Is its volume mounted?"), "{error}");
}

#[tokio::test]
async fn the_undo_of_a_repair_starts_only_what_ran_and_runs_no_after_join() {
    let mut host = Host::up().await;
    host.installation.hooks.after_join = vec!["false".to_owned()];
    (host.is_failed, host.failed_nodes) = (true, vec!["ctl43", "agent43", "node43"]);
    let node = host.running("node43").await;
    grayfin_agent::process::send_signal(&node, grayfin_agent::process::StopSignal::Kill).unwrap();
    grayfin_agent::process::wait_until_gone(&node).await.unwrap();
    let running = host.count();
    host.run_to(Step::Stop).await;
    let mut summary = String::new();
    for step in [Step::Stop, Step::Quiesce] {
        let ctx = host.context(step).for_step(
            step,
            Direction::Undo,
            Duration::from_secs(120),
            Canceller::default(),
        );
        summary = host.steps.undo(step, &ctx).await.unwrap().to_string();
    }
    assert_eq!(host.count(), running);
    assert!(summary.contains("down as before") && summary.contains("node43"), "{summary}");
}
