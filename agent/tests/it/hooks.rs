//! The site's hooks around an upgrade: when they run, and what their failures stop.

use std::{fs, time::Duration};

use crate::common::{Host, within_some_limit};
use grayfin_agent::{
    config::Hooks,
    steps::{Executor, HookSite},
};
use grayfin_types::{
    Code,
    hooks::{HookSubject, TrafficRequest},
    step::Step,
    traffic::{TrafficHook, TrafficState},
};

/// A host whose hooks write down that they ran, and fail with words while a file is there.
async fn host() -> Host {
    let mut host = Host::new("testnode");
    let (ran, fails) = (host.path("ran"), host.path("fails"));
    let script = format!(
        "echo \"$GRAYFIN_HOOK $GRAYFIN_OUTCOME $GRAYFIN_HOST\" >> {}; \
         if grep -qs $GRAYFIN_HOOK {}; then echo the balancer says no; exit 3; fi; echo fine",
        ran.display(),
        fails.display()
    );
    let command = vec!["sh".to_owned(), "-c".to_owned(), script];
    host.installation.hooks = Hooks {
        before_stop: command.clone(),
        after_join: command,
        limit: Duration::from_secs(60),
        ..Hooks::default()
    };
    host.start_all().await;
    host
}

fn ran(host: &Host) -> Vec<String> {
    let text = fs::read_to_string(host.path("ran")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

const BEFORE: &str = "before_stop  host43";
const AFTER: &str = "after_join upgraded host43";
const UNDONE: &str = "after_join undone host43";

#[tokio::test]
async fn hooks_run_before_the_first_stop_and_after_the_last_start() {
    let host = host().await;
    host.run_to(Step::Guard).await;
    assert!(ran(&host).is_empty(), "the guard may still say no");
    let ctx = host.context(Step::Quiesce);
    let seen = host.steps.execute(Step::Quiesce, &ctx).await.unwrap();
    assert!(
        seen.to_string().contains("`before_stop` ended well") && seen.to_string().contains("fine"),
        "{seen}"
    );
    assert_eq!(ran(&host), [BEFORE]);
    // The host agent was restarted: what is done is not done again.
    for step in [Step::Quiesce, Step::Stop, Step::Backup, Step::Upgrade] {
        host.run(step).await.unwrap();
    }
    host.double.set_first_start(true);
    host.run(Step::Start).await.unwrap();
    assert_eq!(ran(&host), [BEFORE]);
    host.run(Step::Join).await.unwrap();
    assert_eq!(ran(&host), [BEFORE, AFTER]);
}

#[tokio::test]
async fn a_host_that_cannot_be_taken_out_of_service_is_not_stopped() {
    let host = host().await;
    host.run_to(Step::Guard).await;
    fs::write(host.path("fails"), "before_stop").unwrap();
    let error = host.run(Step::Quiesce).await.unwrap_err();
    assert_eq!(error.code, Code::HookFailed);
    assert!(
        error.message.contains("exit 3") && error.message.contains("balancer says no"),
        "{error}"
    );
    assert_eq!(host.count(), 3);
    host.undo_from(Step::Quiesce).await;
    assert_eq!((host.count(), ran(&host)), (3, vec![BEFORE.to_owned(), UNDONE.to_owned()]));
    // With its cause gone it continues, to the end.
    fs::remove_file(host.path("fails")).unwrap();
    host.run_to(Step::Join).await;
    assert_eq!(ran(&host), [BEFORE, UNDONE, BEFORE, AFTER]);
}

#[tokio::test]
async fn a_hook_that_hangs_or_is_not_there_stops_nothing() {
    let mut host = host().await;
    host.run_to(Step::Guard).await;
    let patient = host.installation.hooks.limit;
    let hangs = "trap '' TERM HUP; head -c 1000000 /dev/zero | tr '\\0' x; \
                 echo waiting for connections; sleep 600 & sleep 600";
    host.installation.hooks.before_stop = ["sh", "-c", hangs].map(str::to_owned).to_vec();
    within_some_limit("the hook's words", async |limit| {
        host.installation.hooks.limit = limit;
        let error = host.run(Step::Quiesce).await.unwrap_err();
        assert_eq!(error.code, Code::HookFailed);
        error.message.contains("waiting for connections").then_some(())
    })
    .await;
    host.installation.hooks.limit = patient;
    host.undo_from(Step::Quiesce).await;
    // Also the one that would be needed only when the host is down.
    for command in [&["/no/such/hook"][..], &["bash", "/no/such/hook"]] {
        let command = command.iter().map(|word| (*word).to_owned());
        host.installation.hooks.after_join = command.collect();
        let error = host.run(Step::Quiesce).await.unwrap_err();
        assert!(error.message.contains("`after_join` is not there"), "{error}");
    }
    assert_eq!(host.count(), 3);
}

#[tokio::test]
async fn a_host_that_cannot_be_put_back_into_service_has_not_joined() {
    let host = host().await;
    host.run_to(Step::Start).await;
    fs::write(host.path("fails"), "after_join").unwrap();
    let error = host.run(Step::Join).await.unwrap_err();
    assert_eq!(error.code, Code::HookFailed);
    assert_eq!(host.count(), 3, "it stays up");
    fs::remove_file(host.path("fails")).unwrap();
    host.run(Step::Join).await.unwrap();
    assert_eq!(ran(&host), [BEFORE, AFTER, AFTER]);
}

#[tokio::test]
async fn an_undo_puts_the_host_back_into_service() {
    let host = host().await;
    host.run_to(Step::Backup).await;
    host.undo_from(Step::Backup).await;
    assert_eq!((host.count(), ran(&host)), (3, vec![BEFORE.to_owned(), UNDONE.to_owned()]));
}

#[tokio::test]
async fn a_host_that_was_half_put_back_into_service_is_taken_out_again_by_a_retry() {
    let host = host().await;
    host.run_to(Step::Quiesce).await;
    fs::write(host.path("fails"), "after_join").unwrap();
    let error = host.undo(Step::Quiesce).await.unwrap_err();
    assert_eq!((error.code, host.count()), (Code::HookFailed, 3));
    fs::remove_file(host.path("fails")).unwrap();
    host.run(Step::Quiesce).await.unwrap();
    assert_eq!(ran(&host), [BEFORE, UNDONE, BEFORE]);
}

#[tokio::test]
async fn an_undo_makes_admit_due_unless_the_host_was_withdrawn_and_a_late_request_runs_nothing() {
    for was_withdrawn in [false, true] {
        let mut host = host().await;
        let hooks = &mut host.installation.hooks;
        (hooks.admit, hooks.withdraw) =
            (hooks.before_stop.clone(), std::mem::take(&mut hooks.after_join));
        host.installation.user =
            String::from_utf8(std::process::Command::new("id").arg("-un").output().unwrap().stdout)
                .ok()
                .map(|it| it.trim().to_owned());
        let (ctx, traffic) = (host.context(Step::Quiesce), host.steps.traffic_hooks());
        let site = HookSite {
            state_dir: &ctx.input().state_dir,
            host: &ctx.input().host,
            installation: &host.installation,
        };
        let facts = || traffic.facts(site).unwrap();
        let request = |hook| TrafficRequest {
            hook,
            revision: facts().revision,
            subject: HookSubject::default(),
        };
        if was_withdrawn {
            traffic.run(site, request(TrafficHook::Withdraw)).await;
            assert_eq!((facts().state, facts().error), (TrafficState::Withdrawn, None));
        }
        let late = request(TrafficHook::Admit);
        host.run_to(Step::Quiesce).await;
        traffic.run(site, late).await;
        assert_eq!(
            (facts().state, ran(&host).pop().unwrap()),
            (TrafficState::Out, BEFORE.to_owned())
        );

        host.undo_from(Step::Quiesce).await;
        let Some(due) = traffic.pending_request(site) else {
            assert!(was_withdrawn);
            continue;
        };
        assert!(!was_withdrawn && due.subject.nodes.len() == 3);
        fs::write(host.path("fails"), "admit").unwrap();
        traffic.run(site, due.clone()).await;
        assert!(facts().error.unwrap().contains("the balancer says no"));
        fs::remove_file(host.path("fails")).unwrap();
        traffic.run(site, due).await;
        assert_eq!((facts().state, facts().error), (TrafficState::Admitted, None));
    }
}

#[tokio::test]
async fn connections_are_closed_after_the_queries_and_before_the_stop() {
    let mut host = host().await;
    host.installation.hooks.after_drain = host.installation.hooks.before_stop.clone();
    host.run_to(Step::Guard).await;
    for (failing, unread_lists) in [("before_stop", 4), ("after_drain", 1)] {
        let lists = [&["ann"][..], &["ann"], &["ann"], &[]].map(crate::queries::queries_of);
        host.fake.set(|inner| inner.queries = lists.into());
        fs::write(host.path("fails"), failing).unwrap();
        assert_eq!(host.run(Step::Quiesce).await.unwrap_err().code, Code::HookFailed);
        assert_eq!((host.count(), host.fake.get(|inner| inner.queries.len())), (3, unread_lists));
    }
}

#[tokio::test]
async fn only_a_failed_host_that_was_out_already_serves_nobody() {
    for (is_failed, was_out, expected) in
        [(true, true, "no"), (true, false, "yes"), (false, true, "yes")]
    {
        let mut host = host().await;
        let command = ["sh", "-c", "echo serving=$GRAYFIN_SERVING; false"].map(str::to_owned);
        let hooks = &mut host.installation.hooks;
        (hooks.before_stop, hooks.admit, host.is_failed) =
            (command.to_vec(), command.to_vec(), is_failed);
        host.run_to(Step::Guard).await;
        if was_out {
            fs::write(host.path("state/traffic-trade.json"), r#"{"state":"withdrawing"}"#).unwrap();
        }
        let error = host.run(Step::Quiesce).await.unwrap_err();
        assert!(error.message.contains(&format!("serving={expected}")), "{error}");
    }
}
