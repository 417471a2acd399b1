//! One call of the executor: isolated, with a deadline, and without a result while it may still
//! change the host.

use std::time::Duration;

use grayfin_agent_core::State;
use grayfin_types::Code;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::Instrument;

use crate::{
    io_tracker::{IoTracker, PendingIo},
    ledger::Ledger,
    step_context::{CancelReason, Canceller, Context, StepError},
    threads::allow_blocking,
};

/// How long a cancelled step may take to notice. It checks often; the longest gap is a system call
/// on a slow disk, or one probe's own timeout, which are some seconds.
const GRACE: Duration = Duration::from_secs(20);

/// A disk access that lasts this long is reported, and again at this interval.
const HANG_THRESHOLD: Duration = Duration::from_secs(10);

/// Cancels a step's file IO on drop, however the step ends.
struct IoCancelGuard(IoTracker);

impl Drop for IoCancelGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Runs a call until it finishes, its deadline passes, or `is_aborted` says that it is aborted.
pub(super) async fn run<T, F>(
    ledger: &Ledger,
    ctx: &Context,
    canceller: &Canceller,
    is_aborted: impl Fn(&State) -> bool,
    call: impl FnOnce(Context) -> F,
) -> Result<T, StepError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StepError>> + Send + 'static,
{
    let ctx = ctx.for_call(ctx.io_tracker());
    let io_guard = IoCancelGuard(ctx.io_tracker().clone());
    let call = call(ctx.clone());
    let call_and_drain = async {
        let result = run_with_deadline(ledger, &ctx, canceller, is_aborted, call).await;
        let pending_io = ctx.io_tracker().oldest_pending();
        if result.is_some() {
            // The call has returned. Give blocking work that it left behind some time to end.
            timeout(GRACE, ctx.wait_for_blocking()).await.ok();
        }
        drop(io_guard);
        ctx.io_tracker().wait_for_writes().await;
        result.unwrap_or_else(|| Err(abandoned_error(&ctx, pending_io)))
    };

    tokio::select! {
        biased;
        result = call_and_drain => result,
        never = report_hung_io(&ctx) => match never {},
    }
}

/// Runs a call, and cancels it at its deadline or on an abort. If the call still runs `GRACE`
/// later, abandons it and returns `None`.
async fn run_with_deadline<T: Send + 'static>(
    ledger: &Ledger,
    ctx: &Context,
    canceller: &Canceller,
    is_aborted: impl Fn(&State) -> bool,
    call: impl Future<Output = Result<T, StepError>> + Send + 'static,
) -> Option<Result<T, StepError>> {
    let mut ledger_changes = ledger.watch();
    // A separate task, so that a panic fails the step and not the host agent. A `JoinSet`, so that
    // the task is aborted at its next await when we return or are dropped.
    let mut tasks = JoinSet::new();
    let span = tracing::error_span!("step", step = %ctx.step(), undo = ctx.is_undo());
    tasks.spawn(allow_blocking(call.instrument(span)));

    let mut abandon_at = ctx.deadline() + GRACE;
    let join_result = loop {
        let should_abort = !ctx.is_undo() && ledger.state(&is_aborted);
        if should_abort && canceller.reason().is_none() {
            canceller.cancel(CancelReason::Aborted);
            abandon_at = abandon_at.min(Instant::now() + GRACE);
        }
        tokio::select! {
            Some(joined) = tasks.join_next() => break joined,
            () = sleep_until(ctx.deadline()), if canceller.reason().is_none() => canceller.cancel(CancelReason::Deadline),
            () = sleep_until(abandon_at) => return None,
            Ok(()) = ledger_changes.changed() => {}
        }
    };

    match join_result {
        Ok(result) => Some(result),
        Err(e) if e.is_panic() => {
            let message = format!("step `{}` broke off: {e}", ctx.step());
            Some(Err(StepError::new(Code::Internal, message)))
        }
        // The process is shutting down, and its runtime accepts no more tasks. That says nothing
        // about the step: the next start of the host agent finds out.
        Err(_) => std::future::pending().await,
    }
}

/// Keeps reporting the oldest file access while it has been pending for `HANG_THRESHOLD` or more.
async fn report_hung_io(ctx: &Context) -> std::convert::Infallible {
    let mut pause = HANG_THRESHOLD;
    loop {
        sleep(pause).await;
        pause = match ctx.io_tracker().oldest_pending() {
            Some(access) if access.elapsed() < HANG_THRESHOLD => {
                HANG_THRESHOLD.saturating_sub(access.elapsed())
            }
            Some(access) => {
                ctx.report_hang(&access);
                HANG_THRESHOLD
            }
            None => HANG_THRESHOLD,
        };
    }
}

fn abandoned_error(ctx: &Context, pending_io: Option<PendingIo>) -> StepError {
    let hint = pending_io.map_or_else(
        || "see whether every volume of this host answers".to_owned(),
        |access| format!("the volume of `{}` did not answer", access.path.display()),
    );
    let step = ctx.step();
    let message =
        format!("step `{step}` did not end when it was told to, and was given up: {hint}");
    StepError::new(Code::StepTimeout, message)
}

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        sync::{Arc, mpsc},
    };

    use grayfin_types::{
        host_sequence::ReportKind,
        step::{Direction, Step},
    };

    use super::*;
    use crate::{
        step_summary::StepSummary,
        testing::{FakeEnvironment, LossyFile, step_input},
    };

    const LIMIT: Duration = Duration::from_secs(100);

    fn ledger() -> Ledger {
        let file = Box::new(LossyFile::default());
        Ledger::open_with_storage(file, Path::new("/s/ledger"), &"h".parse().unwrap()).unwrap()
    }

    fn context() -> (Context, Canceller) {
        let canceller = Canceller::default();
        let base_ctx = Arc::new(FakeEnvironment::default()).context(step_input(), Step::Stop);
        (base_ctx.for_step(Step::Stop, Direction::Forward, LIMIT, canceller.clone()), canceller)
    }

    async fn run_call<F: Future<Output = Result<StepSummary, StepError>> + Send + 'static>(
        ctx: &Context,
        canceller: &Canceller,
        is_aborted: bool,
        call: impl FnOnce(Context) -> F,
    ) -> Result<StepSummary, Code> {
        run(&ledger(), ctx, canceller, |_| is_aborted, call).await.map_err(|e| e.code)
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_told_to_stop_at_its_limit_and_given_up_after_the_grace() {
        let started_at = Instant::now();
        let (ctx, canceller) = context();
        let obeys = |step_ctx: Context| async move {
            step_ctx.with_deadline(std::future::pending::<StepSummary>()).await
        };
        assert_eq!(run_call(&ctx, &canceller, false, obeys).await, Err(Code::StepTimeout));
        assert_eq!(started_at.elapsed().as_secs(), LIMIT.as_secs());

        let started_at = Instant::now();
        let (ctx, canceller) = context();
        let deaf = |_| std::future::pending();
        assert_eq!(run_call(&ctx, &canceller, false, deaf).await, Err(Code::StepTimeout));
        assert_eq!(started_at.elapsed().as_secs(), (LIMIT + GRACE).as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_that_is_not_wanted_any_more_ends_at_once() {
        let started_at = Instant::now();
        let (ctx, canceller) = context();
        let obeys = |step_ctx: Context| async move {
            step_ctx.with_deadline(std::future::pending::<StepSummary>()).await
        };
        assert_eq!(run_call(&ctx, &canceller, true, obeys).await, Err(Code::Aborted));
        assert!(started_at.elapsed() < Duration::from_secs(1));
        // But its undoing is not turned round again.
        let undo = ctx.for_step(Step::Stop, Direction::Undo, LIMIT, Canceller::default());
        let done = |_| async { Ok(StepSummary::default()) };
        assert_eq!(
            run_call(&undo, &Canceller::default(), true, done).await,
            Ok(StepSummary::default())
        );
    }

    #[tokio::test]
    async fn a_panic_is_a_failed_step() {
        let (ctx, canceller) = context();
        let panics = |_| async { panic!("because the test wants it") };
        assert_eq!(run_call(&ctx, &canceller, false, panics).await, Err(Code::Internal));
    }

    #[tokio::test]
    async fn a_step_has_no_result_until_its_blocking_work_has_ended() {
        let (ctx, canceller) = context();
        let (end, ended) = mpsc::channel::<()>();
        let (started_tx, started_rx) = tokio::sync::oneshot::channel();
        // The step leaves its work behind, as a dropped future does.
        let leaves = |step_ctx: Context| async move {
            let working = tokio::spawn(async move {
                let work = step_ctx.run_blocking(move |_| {
                    started_tx.send(()).unwrap();
                    let Err(_) = ended.recv() else { return Ok(()) };
                    Ok(())
                });
                drop(work.await);
            });
            drop(started_rx.await);
            drop(working);
            Ok(StepSummary::default())
        };
        let running = run_call(&ctx, &canceller, false, leaves);
        tokio::pin!(running);
        tokio::select! {
            biased;
            done = &mut running => panic!("judged while the work continues: {done:?}"),
            () = tokio::task::yield_now() => {}
        }
        drop(end);
        assert!(running.await.is_ok());
    }

    /// The host agent is told to end just as a step begins: nothing may be written about the step
    /// then.
    #[test]
    fn a_step_that_the_end_of_the_process_cuts_off_is_not_judged() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let (started_tx, started_rx) = mpsc::channel();
        let (resume_tx, resume_rx) = mpsc::channel();
        let (result_tx, result_rx) = mpsc::channel();
        runtime.spawn(async move {
            started_tx.send(()).unwrap();
            resume_rx.recv().unwrap();
            let (ctx, canceller) = context();
            let done = |_| async { Ok(StepSummary::default()) };
            result_tx.send(run_call(&ctx, &canceller, false, done).await).unwrap();
        });
        let (alive, dropped) = mpsc::channel::<()>();
        runtime.spawn(async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        started_rx.recv().unwrap();
        runtime.shutdown_background();
        // The other worker has closed the runtime when it drops what waits there.
        assert!(dropped.recv().is_err());
        resume_tx.send(()).unwrap();
        assert_eq!(result_rx.recv().ok(), None, "a step that never ran was checked");
    }

    type Never = std::future::Pending<Result<StepSummary, StepError>>;

    /// A call whose thread hangs in an access until the sender is dropped, and then says whether it
    /// may continue.
    fn hanging(
        is_write: bool,
    ) -> (impl FnOnce(Context) -> Never, mpsc::Sender<()>, mpsc::Receiver<bool>) {
        let ((end, ended), (result_tx, result_rx)) = (mpsc::channel::<()>(), mpsc::channel());
        let call = move |ctx: Context| {
            let path = Path::new("/nfs/server/lib.so");
            let access = if is_write {
                ctx.io_tracker().begin_write(path)
            } else {
                ctx.io_tracker().begin_read(path)
            };
            std::thread::spawn(move || {
                ended.recv().unwrap_err();
                drop(access);
                result_tx.send(
                    ctx.io_tracker().begin_write(path).is_ok()
                        || ctx.append_journal(&crate::step_context::Key::new("late"), &1).is_ok(),
                )
            });
            std::future::pending()
        };
        (call, end, result_rx)
    }

    #[tokio::test(start_paused = true)]
    async fn a_thread_that_only_reads_is_left_behind_and_its_volume_is_named() {
        let (ctx, canceller) = context();
        let (call, end, may_continue) = hanging(false);
        let error = run(&ledger(), &ctx, &canceller, |_| false, call).await.unwrap_err();
        assert!(
            error.code == Code::StepTimeout && error.message.contains("/nfs/server"),
            "{error}"
        );
        drop(end);
        assert_eq!(may_continue.recv(), Ok(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_write_blocks_the_sequence_until_it_returns() {
        let (env, canceller) = (Arc::new(FakeEnvironment::default()), Canceller::default());
        let ctx = env.context(step_input(), Step::Upgrade);
        let (call, end, may_continue) = hanging(true);
        let mut running = Box::pin(run_call(&ctx, &canceller, false, call));
        assert!(timeout(Duration::from_hours(2), &mut running).await.is_err());
        let Some((_, _, ReportKind::Failed { code, message })) = env.transient_reports().pop()
        else {
            panic!("nobody was told");
        };
        assert_eq!(code, Code::VolumeSilent);
        assert!(
            message.contains("/nfs/server") && message.contains("nothing is undone"),
            "{message}"
        );
        drop(end);
        assert_eq!(may_continue.recv(), Ok(false));
        assert_eq!(running.await, Err(Code::StepTimeout));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_step_that_blocks_between_its_waits_is_given_up_too() {
        let (ctx, canceller) = context();
        let late = Instant::now().checked_sub(GRACE).unwrap();
        let ctx = ctx.expiring_at(late + Duration::from_millis(50));
        let (end, ended) = mpsc::channel::<()>();
        let blocks = |_| async move {
            ended.recv().unwrap_err();
            Ok(StepSummary::default())
        };
        let done =
            timeout(Duration::from_secs(60), run_call(&ctx, &canceller, false, blocks)).await;
        drop(end);
        assert_eq!(done, Ok(Err(Code::StepTimeout)));
    }
}
