//! The controller of this host alone is told, and what it has not answered it does not do later.

use grayfin_types::step::Direction;

use super::*;

#[tokio::test]
async fn only_the_controller_of_this_host_is_told() {
    // A call without an answer is waited for until it must have ended.
    let cluster = Cluster::within(PASSWORD, Duration::from_secs(1)).await;
    for fake in &cluster.controllers {
        fake.set_reply("suspendRecovery", Value::Nothing);
        fake.set_reply("resumeRecovery", Value::Nothing);
    }
    for direction in [Direction::Forward, Direction::Undo] {
        cluster
            .prober
            .apply_temporary_setting(TemporarySetting::SuspendedRecovery, direction)
            .await
            .unwrap();
    }
    let told = |fake: &Arc<FakeNode>| {
        (fake.call_count("suspendRecovery"), fake.call_count("resumeRecovery"))
    };
    let told: Vec<_> = cluster.controllers.iter().map(told).collect();
    assert_eq!(told, [(1, 1), (0, 0), (0, 0)]);
    cluster.controllers[0].set_behaviour("resumeRecovery", FakeBehaviour::Break);
    let why = cluster
        .prober
        .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Undo)
        .await
        .unwrap_err();
    assert!(why.contains("`c1`"), "{why}");
}

#[tokio::test]
async fn a_controller_without_a_process_has_no_settings() {
    let cluster = Cluster::start(PASSWORD).await;
    let own = cluster.prober.probe_local_controller().await.unwrap().unwrap();
    assert_eq!((own.alias.as_str(), own.process), ("c1", None));
    fs::remove_dir_all(cluster.dir.path().join("server/clusterDemo/config")).unwrap();
    let why = cluster.prober.probe_local_controller().await.unwrap_err();
    assert!(why.contains("unknown"), "{why}");
}

#[tokio::test]
async fn a_timed_out_setting_change_is_not_applied_later() {
    let cluster = Cluster::within(PASSWORD, Duration::from_secs(1)).await;
    let stuck = &cluster.controllers[0];
    stuck.set_reply("suspendRecovery", Value::Nothing);
    stuck.stuck.send_replace(Some("suspendRecovery"));
    let change = cluster
        .prober
        .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Forward);
    let why = change.await.unwrap_err();
    assert!(why.contains("`c1`"), "{why}");
    // It continues where it stood, and has the call yet: recovery may have been resumed meanwhile.
    let mut scripts = stuck.scripts.subscribe();
    let before = *scripts.borrow_and_update();
    stuck.stuck.send_replace(None);
    let ended = scripts.wait_for(|ended| *ended > before);
    drop(tokio::time::timeout(Duration::from_secs(60), ended).await.unwrap().unwrap());
    assert_eq!(stuck.call_count("suspendRecovery"), 0, "it was carried out late");
}

#[tokio::test]
async fn an_unsupported_setting_cannot_be_set_and_needs_no_restore() {
    let cluster = Cluster::start(PASSWORD).await;
    let effect = TemporarySetting::RestartInterval { original_s: 60 };
    for text in [
        "Can't recognize function name setDatanodeRestartInterval",
        "Syntax Error: [line #1] unexpected throw",
    ] {
        cluster.controllers[0]
            .set_behaviour("setDatanodeRestartInterval", FakeBehaviour::Error(text.to_owned()));
        let applied = cluster.prober.apply_temporary_setting(effect, Direction::Forward).await;
        assert!(matches!(applied, Ok(ApplyOutcome::Unsupported(_))), "{applied:?}");
        assert_eq!(
            cluster.prober.apply_temporary_setting(effect, Direction::Undo).await,
            Ok(ApplyOutcome::Done)
        );
    }
}

#[tokio::test]
async fn recovery_need_not_be_suspended_where_no_chunk_is_ever_copied() {
    let cluster = Cluster::start(PASSWORD).await;
    let suspend = || {
        cluster
            .prober
            .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Forward)
    };
    assert!(matches!(suspend().await, Ok(ApplyOutcome::Unsupported(_))));
    cluster.leader().set_reply("getConfig", Value::string("60000"));
    assert!(suspend().await.unwrap_err().contains("`--recovery allow`"));
}

#[tokio::test]
async fn a_follower_that_takes_no_login_gets_its_settings_as_the_leader() {
    let cluster = Cluster::start(PASSWORD).await;
    *cluster.controllers[0].login_error.lock().unwrap() = Some("<NotLeader>h:1:c2".to_owned());
    let applied = cluster
        .prober
        .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Forward)
        .await;
    assert!(matches!(applied, Ok(ApplyOutcome::OnlyAsLeader(_))), "{applied:?}");
}

/// Otherwise it would have to be restored, which a follower may refuse for ever.
#[tokio::test]
async fn a_controller_that_is_still_starting_has_certainly_not_taken_a_setting() {
    let cluster = Cluster::start(PASSWORD).await;
    *cluster.controllers[0].login_error.lock().unwrap() = Some("not initialized".to_owned());
    let applied = cluster
        .prober
        .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Forward)
        .await;
    assert!(matches!(applied, Ok(ApplyOutcome::NotSent(_))), "{applied:?}");

    let cluster = Cluster::start(PASSWORD).await;
    cluster.controllers[0]
        .set_behaviour("suspendRecovery", FakeBehaviour::Error("<ControllerNotReady>".to_owned()));
    let applied = cluster
        .prober
        .apply_temporary_setting(TemporarySetting::SuspendedRecovery, Direction::Forward)
        .await;
    assert!(matches!(applied, Ok(ApplyOutcome::NotSent(_))), "{applied:?}");
}
