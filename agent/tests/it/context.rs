//! What a context promises a step: fresh goes, values captured once, limits that hold.

use std::{sync::Arc, time::Duration};

use grayfin_agent::{
    step_context::{
        CancelReason, Canceller, Context, Coordination, PERMIT_FRESH_MAX, PermitDenied, ReportSink,
        StepError, StepLedger,
    },
    testing::{FakeEnvironment, step_input},
};
use grayfin_agent_core::entries::Event;
use grayfin_types::{
    Code, NodeAlias,
    host_sequence::ReportKind,
    step::{Direction, Step},
};

fn start() -> (Arc<FakeEnvironment>, Context) {
    let double = Arc::new(FakeEnvironment::default());
    let ctx = double.context(step_input(), Step::Stop);
    (double, ctx)
}

fn nodes() -> Vec<NodeAlias> {
    vec!["ctl43".parse().unwrap()]
}

#[tokio::test(start_paused = true)]
async fn a_fresh_permit_records_a_durable_intent_and_a_stale_one_is_refused() {
    let (double, ctx) = start();
    let go = ctx.request_permit(&nodes()).await.unwrap();
    assert!(double.records().is_empty(), "asking alone disturbs nothing");
    tokio::time::advance(PERMIT_FRESH_MAX).await;
    ctx.record_going_down(go, Vec::new()).unwrap();
    assert_eq!(double.records(), [Event::GoingDown { nodes: nodes(), marks: Vec::new() }]);

    let go = ctx.request_permit(&nodes()).await.unwrap();
    tokio::time::advance(PERMIT_FRESH_MAX + Duration::from_millis(1)).await;
    assert_eq!(ctx.record_going_down(go, Vec::new()).unwrap_err().code, Code::NoPermit);
    assert_eq!(double.records().len(), 1);

    double.deny_permits(PermitDenied { reasons: Vec::new(), why: "no".to_owned() });
    assert_eq!(ctx.request_permit(&nodes()).await.unwrap_err().code, Code::NoPermit);
}

#[tokio::test(start_paused = true)]
async fn a_permit_cannot_be_used_after_an_abort_or_the_deadline() {
    let (double, whole) = start();
    let stop = Canceller::default();
    let ctx = whole.for_step(Step::Stop, Direction::Forward, Duration::from_secs(3), stop.clone());
    let go = ctx.request_permit(&nodes()).await.unwrap();
    stop.cancel(CancelReason::Aborted);
    stop.cancel(CancelReason::Deadline);
    assert_eq!(stop.reason(), Some(CancelReason::Aborted), "the first reason stays");
    assert_eq!(ctx.record_going_down(go, Vec::new()).unwrap_err().code, Code::Aborted);
    assert_eq!(ctx.request_permit(&nodes()).await.unwrap_err().code, Code::Aborted);

    let late = whole.for_step(
        Step::Stop,
        Direction::Forward,
        Duration::from_secs(3),
        Canceller::default(),
    );
    let go = late.request_permit(&nodes()).await.unwrap();
    tokio::time::advance(Duration::from_secs(4)).await;
    assert_eq!(late.record_going_down(go, Vec::new()).unwrap_err().code, Code::StepTimeout);
    assert!(double.records().is_empty());
}

#[tokio::test(start_paused = true)]
async fn waiting_ends_with_the_limit_or_the_stop() {
    let (_, whole) = start();
    let stop = Canceller::default();
    let ctx = whole.for_step(Step::Backup, Direction::Undo, Duration::from_secs(3), stop.clone());
    let forever = ctx.with_deadline(std::future::pending::<()>()).await;
    let error = forever.unwrap_err();
    assert_eq!(error.code, Code::StepTimeout);
    assert!(error.message.contains("undoing step `backup`"), "{error}");
    assert!(ctx.remaining().is_zero());
    stop.cancel(CancelReason::Aborted);
    assert_eq!(
        ctx.with_deadline(std::future::pending::<()>()).await.unwrap_err().code,
        Code::Aborted
    );
    assert_eq!(whole.with_deadline(async { 7 }).await, Ok(7));
}

#[tokio::test]
async fn the_first_captured_value_counts_and_a_full_disk_is_told() {
    let (double, ctx) = start();
    assert_eq!(ctx.captured::<u32>(&grayfin_agent::step_context::Key::new("unit")), Ok(None));
    assert_eq!(ctx.capture(&grayfin_agent::step_context::Key::new("unit"), &1u32), Ok(1));
    assert_eq!(
        ctx.capture(&grayfin_agent::step_context::Key::new("unit"), &2u32),
        Ok(1),
        "never read again (S10)"
    );
    assert_eq!(
        ctx.captured::<String>(&grayfin_agent::step_context::Key::new("unit")).unwrap_err().code,
        Code::LedgerCorrupt
    );
    ctx.append_journal(&grayfin_agent::step_context::Key::new("pid"), &7u32).unwrap();
    ctx.append_journal(&grayfin_agent::step_context::Key::new("pid"), &8u32).unwrap();
    assert_eq!(
        ctx.read_journal::<u32>(Step::Stop, &grayfin_agent::step_context::Key::new("pid")),
        Ok(vec![7, 8])
    );
    assert_eq!(
        ctx.read_journal::<u32>(Step::Quiesce, &grayfin_agent::step_context::Key::new("pid")),
        Ok(vec![])
    );
    double.clear_journal(Step::Stop);
    assert_eq!(
        ctx.read_journal::<u32>(Step::Stop, &grayfin_agent::step_context::Key::new("pid")),
        Ok(vec![])
    );
    double.break_ledger(Some(StepError::new(Code::DiskTooSmall, "full")));
    assert_eq!(
        ctx.append_journal(&grayfin_agent::step_context::Key::new("pid"), &9u32).unwrap_err().code,
        Code::DiskTooSmall
    );
    assert_eq!(
        ctx.capture(&grayfin_agent::step_context::Key::new("other"), &9u32).unwrap_err().code,
        Code::DiskTooSmall
    );
}

#[tokio::test]
async fn blocking_work_is_waited_for_even_if_its_step_is_dropped() {
    let (_, ctx) = start();
    let (end, ended) = std::sync::mpsc::channel::<()>();
    let mine = ctx.clone();
    let step = tokio::spawn(async move {
        let work = mine.run_blocking(move |_| {
            let Err(_) = ended.recv() else { return Ok(()) };
            Ok(())
        });
        work.await
    });
    while futures_pending(&ctx).await.is_none() {
        tokio::task::yield_now().await;
    }
    step.abort();
    drop(step.await);
    assert!(futures_pending(&ctx).await.is_some(), "the work still runs");
    drop(end);
    ctx.wait_for_blocking().await;
    assert_eq!(ctx.run_blocking(|_| Ok(3)).await, Ok(3));
}

/// Some while blocking work runs.
async fn futures_pending(ctx: &Context) -> Option<()> {
    let quiet = ctx.wait_for_blocking();
    tokio::pin!(quiet);
    tokio::select! {
        biased;
        () = &mut quiet => None,
        () = std::future::ready(()) => Some(()),
    }
}

#[tokio::test]
async fn reports_name_their_step() {
    let (double, ctx) = start();
    ctx.report_progress(1, 2, "files");
    ctx.report_node(&nodes()[0], "stopping");
    let seen = double.transient_reports();
    assert_eq!(seen.len(), 2);
    assert!(seen.iter().all(|(step, undo, _)| (*step, *undo) == (Step::Stop, false)));
    assert!(matches!(&seen[1].2, ReportKind::Node { state, .. } if state == "stopping"));
    let ports: Arc<FakeEnvironment> = double;
    let whole = Context::new(
        Arc::new(step_input()),
        Arc::clone(&ports) as Arc<dyn StepLedger>,
        Arc::clone(&ports) as Arc<dyn Coordination>,
        ports as Arc<dyn ReportSink>,
    );
    assert!(whole.remaining().is_zero(), "only a step\'s context has time");
}
