//! Hosts on which the site itself does things: watchdogs, logs, slow answers.

use std::{
    fs,
    time::{Duration, Instant},
};

use grayfin_types::step::Step;

use crate::common::{Host, wait_for};

/// The agent is down for as long as its data nodes take to end, and a watchdog looks every minute.
#[tokio::test]
async fn an_agent_that_a_watchdog_has_started_again_is_stopped_again() {
    let host = Host::new("testnode");
    host.make_slow("node43");
    host.start_all().await;
    let (trap, ending) = (host.work_file("pid-node43"), host.work_file("ending-node43"));
    wait_for("the node's trap", || trap.exists().then_some(())).await;
    host.run_to(Step::Guard).await;
    let watchdog = async {
        wait_for("the signal", || ending.exists().then_some(())).await;
        host.start("startAgent.sh").await;
        host.running("agent43").await;
        host.let_end("node43").await;
    };
    let (quiesced, ()) = tokio::join!(host.run(Step::Quiesce), watchdog);
    quiesced.unwrap();
    assert_eq!(host.count(), 1, "only the controller");
    assert!(!host.installation.executable_path().exists(), "nobody can start it once more");
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3);
}

/// As supervisord does, or a loop in a shell.
#[tokio::test]
async fn a_controller_that_is_started_again_at_once_does_not_come_back() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    let supervisor = async {
        wait_for("its end", || host.process("ctl43").is_none().then_some(())).await;
        host.start("startController.sh").await;
    };
    let (stopped, ()) = tokio::join!(host.run(Step::Stop), supervisor);
    stopped.unwrap();
    assert!(!host.installation.executable_path().exists(), "it can be started until the backup");
    assert_eq!(host.count(), 0);
}

/// A watchdog may start a node beside Grayfin. The second process finds its port taken and ends.
#[tokio::test]
async fn a_host_that_is_down_is_not_given_up_for_what_is_unclear_for_seconds() {
    let host = Host::up().await;
    host.run_to(Step::Quiesce).await;
    let until = Instant::now() + Duration::from_secs(3);
    host.fake.set(|inner| inner.unclear_until = Some(until));
    host.undo_from(Step::Quiesce).await;
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_late_answer_about_memory_is_asked_for_again() {
    let host = Host::up().await;
    host.run_to(Step::Guard).await;
    host.fake.set(|inner| inner.late = 2);
    host.run(Step::Quiesce).await.unwrap();
}

#[tokio::test]
async fn a_site_log_beside_the_start_scripts_does_not_block_the_undo() {
    let host = Host::still("testnode");
    let log = host.work_file("watchdog.out");
    fs::write(&log, "").unwrap();
    host.run_to(Step::Upgrade).await;
    fs::write(&log, "there is no controller\n").unwrap();
    host.undo(Step::Upgrade).await.unwrap();
}
