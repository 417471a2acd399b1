//! One call of the executor: isolated, with a deadline, and without a result while it may still change the host.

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

/// How long a cancelled step may take to notice. It checks often; the longest gap is a system call on a slow disk, or
/// one probe's own timeout, which are some seconds.
const GRACE: Duration = Duration::from_secs(20);

/// A disk access that lasts this long is reported, and again at this interval.
const HANGS: Duration = Duration::from_secs(10);

/// Cancels a step's file IO on drop, however the step ends.
struct IoCancelGuard(IoTracker);

impl Drop for IoCancelGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Runs a call until it finishes, its deadline passes, or `turned` says that it is aborted.
pub(super) async fn run<T, F>(
    ledger: &Ledger,
    ctx: &Context,
    stop: &Canceller,
    turned: impl Fn(&State) -> bool,
    call: impl FnOnce(Context) -> F,
) -> Result<T, StepError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, StepError>> + Send + 'static,
{
    let ctx = ctx.for_call(ctx.io_tracker());
    let ending = IoCancelGuard(ctx.io_tracker().clone());
    let call = call(ctx.clone());
    let whole = async {
        let done = run_with_deadline(ledger, &ctx, stop, turned, call).await;
        let hangs = ctx.io_tracker().oldest_pending();
        if done.is_some() {
            // Blocking work started by a dropped future notices soon.
            timeout(GRACE, ctx.wait_for_blocking()).await.ok();
        }
        drop(ending);
        ctx.io_tracker().wait_for_writes().await;
        done.unwrap_or_else(|| Err(abandoned_error(&ctx, hangs)))
    };
    tokio::select! {
        biased;
        done = whole => done,
        never = report_hung_io(&ctx) => match never {},
    }
}

/// Returns `None` if the call was abandoned.
async fn run_with_deadline<T: Send + 'static>(
    ledger: &Ledger,
    ctx: &Context,
    stop: &Canceller,
    turned: impl Fn(&State) -> bool,
    call: impl Future<Output = Result<T, StepError>> + Send + 'static,
) -> Option<Result<T, StepError>> {
    let mut changed = ledger.watch();
    // A separate task, so that a panic fails the step and not the host agent. A `JoinSet`, so that the task is aborted
    // at its next await when we return or are dropped.
    let mut tasks = JoinSet::new();
    let span = tracing::error_span!("step", step = %ctx.step(), undo = ctx.is_undo());
    tasks.spawn(allow_blocking(call.instrument(span)));
    let mut give_up = ctx.deadline() + GRACE;
    let ended = loop {
        // An undo is not aborted.
        if !ctx.is_undo() && ledger.state(&turned) && stop.reason().is_none() {
            stop.cancel(CancelReason::Aborted);
            give_up = give_up.min(Instant::now() + GRACE);
        }
        tokio::select! {
            Some(ended) = tasks.join_next() => break ended,
            () = sleep_until(ctx.deadline()), if stop.reason().is_none() => stop.cancel(CancelReason::Deadline),
            () = sleep_until(give_up) => return None,
            Ok(()) = changed.changed() => {}
        }
    };
    match ended {
        Ok(result) => Some(result),
        Err(e) if e.is_panic() => {
            let why = format!("step `{}` broke off: {e}", ctx.step());
            Some(Err(StepError::new(Code::Internal, why)))
        }
        // The process is shutting down, and its runtime accepts no more tasks. That says nothing about the step: the
        // next start of the host agent finds out.
        Err(_) => std::future::pending().await,
    }
}

async fn report_hung_io(ctx: &Context) -> std::convert::Infallible {
    let mut pause = HANGS;
    loop {
        sleep(pause).await;
        pause = match ctx.io_tracker().oldest_pending() {
            Some(access) if access.elapsed() < HANGS => HANGS.saturating_sub(access.elapsed()),
            Some(access) => {
                ctx.report_hang(&access);
                HANGS
            }
            None => HANGS,
        };
    }
}

fn abandoned_error(ctx: &Context, hangs: Option<PendingIo>) -> StepError {
    let why = hangs.map_or_else(
        || "see whether every volume of this host answers".to_owned(),
        |access| format!("the volume of `{}` did not answer", access.path.display()),
    );
    let step = ctx.step();
    let why = format!("step `{step}` did not end when it was told to, and was given up: {why}");
    StepError::new(Code::StepTimeout, why)
}

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        sync::{Arc, mpsc},
    };

    use grayfin_types::{host_sequence::ReportKind, step::Step};

    use super::*;
    use crate::{
        step_context::StepSummary,
        testing::{FakeEnvironment, LossyFile, step_input},
    };

    const LIMIT: Duration = Duration::from_secs(100);

    fn ledger() -> Ledger {
        let file = Box::new(LossyFile::default());
        Ledger::open_with_storage(file, Path::new("/s/ledger"), &"h".parse().unwrap()).unwrap()
    }

    fn context() -> (Context, Canceller) {
        let stop = Canceller::default();
        let whole = Arc::new(FakeEnvironment::default()).context(step_input(), Step::Stop);
        (whole.for_step(Step::Stop, false, LIMIT, stop.clone()), stop)
    }

    async fn act<F: Future<Output = Result<StepSummary, StepError>> + Send + 'static>(
        ctx: &Context,
        stop: &Canceller,
        turned: bool,
        call: impl FnOnce(Context) -> F,
    ) -> Result<StepSummary, Code> {
        run(&ledger(), ctx, stop, |_| turned, call).await.map_err(|e| e.code)
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_told_to_stop_at_its_limit_and_given_up_after_the_grace() {
        let begun = Instant::now();
        let (ctx, stop) = context();
        let obeys = |mine: Context| async move {
            mine.with_deadline(std::future::pending::<StepSummary>()).await
        };
        assert_eq!(act(&ctx, &stop, false, obeys).await, Err(Code::StepTimeout));
        assert_eq!(begun.elapsed().as_secs(), LIMIT.as_secs());

        let begun = Instant::now();
        let (ctx, stop) = context();
        let deaf = |_| std::future::pending();
        assert_eq!(act(&ctx, &stop, false, deaf).await, Err(Code::StepTimeout));
        assert_eq!(begun.elapsed().as_secs(), (LIMIT + GRACE).as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_that_is_not_wanted_any_more_ends_at_once() {
        let begun = Instant::now();
        let (ctx, stop) = context();
        let obeys = |mine: Context| async move {
            mine.with_deadline(std::future::pending::<StepSummary>()).await
        };
        assert_eq!(act(&ctx, &stop, true, obeys).await, Err(Code::Aborted));
        assert!(begun.elapsed() < Duration::from_secs(1));
        // But its undoing is not turned round again.
        let undo = ctx.for_step(Step::Stop, true, LIMIT, Canceller::default());
        let done = |_| async { Ok(StepSummary::default()) };
        assert_eq!(act(&undo, &Canceller::default(), true, done).await, Ok(StepSummary::default()));
    }

    #[tokio::test]
    async fn a_panic_is_a_failed_step() {
        let (ctx, stop) = context();
        let panics = |_| async { panic!("because the test wants it") };
        assert_eq!(act(&ctx, &stop, false, panics).await, Err(Code::Internal));
    }

    #[tokio::test]
    async fn nothing_is_judged_while_blocking_work_goes_on() {
        let (ctx, stop) = context();
        let (end, ended) = mpsc::channel::<()>();
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        // The step leaves its work behind, as a dropped future does.
        let leaves = |mine: Context| async move {
            let working = tokio::spawn(async move {
                let work = mine.run_blocking(move |_| {
                    begun.send(()).unwrap();
                    let Err(_) = ended.recv() else { return Ok(()) };
                    Ok(())
                });
                drop(work.await);
            });
            drop(has_begun.await);
            drop(working);
            Ok(StepSummary::default())
        };
        let acting = act(&ctx, &stop, false, leaves);
        tokio::pin!(acting);
        tokio::select! {
            biased;
            done = &mut acting => panic!("judged while the work continues: {done:?}"),
            () = tokio::task::yield_now() => {}
        }
        drop(end);
        assert!(acting.await.is_ok());
    }

    /// The host agent is told to end just as a step begins: nothing may be written about the step then.
    #[test]
    fn a_step_that_the_end_of_the_process_cuts_off_is_not_judged() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let (begin, begun) = mpsc::channel();
        let (go_on, goes_on) = mpsc::channel();
        let (say, said) = mpsc::channel();
        runtime.spawn(async move {
            begin.send(()).unwrap();
            goes_on.recv().unwrap();
            let (ctx, stop) = context();
            let done = |_| async { Ok(StepSummary::default()) };
            say.send(act(&ctx, &stop, false, done).await).unwrap();
        });
        let (alive, dropped) = mpsc::channel::<()>();
        runtime.spawn(async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        begun.recv().unwrap();
        runtime.shutdown_background();
        // The other worker has closed the runtime when it drops what waits there.
        assert!(dropped.recv().is_err());
        go_on.send(()).unwrap();
        assert_eq!(said.recv().ok(), None, "a step that never ran was judged");
    }

    type Never = std::future::Pending<Result<StepSummary, StepError>>;

    /// A call whose thread hangs in an access until the sender is dropped, and then says whether it may continue.
    fn hanging(
        changes: bool,
    ) -> (impl FnOnce(Context) -> Never, mpsc::Sender<()>, mpsc::Receiver<bool>) {
        let ((end, ended), (say, said)) = (mpsc::channel::<()>(), mpsc::channel());
        let call = move |ctx: Context| {
            let path = Path::new("/nfs/server/lib.so");
            let access = if changes {
                ctx.io_tracker().begin_write(path)
            } else {
                ctx.io_tracker().begin_read(path)
            };
            std::thread::spawn(move || {
                ended.recv().unwrap_err();
                drop(access);
                say.send(
                    ctx.io_tracker().begin_write(path).is_ok()
                        || ctx.append_journal(&crate::step_context::Key::new("late"), &1).is_ok(),
                )
            });
            std::future::pending()
        };
        (call, end, said)
    }

    #[tokio::test(start_paused = true)]
    async fn a_thread_that_only_reads_is_left_behind_and_its_volume_is_named() {
        let (ctx, stop) = context();
        let (call, end, goes_on) = hanging(false);
        let error = run(&ledger(), &ctx, &stop, |_| false, call).await.unwrap_err();
        assert!(
            error.code == Code::StepTimeout && error.message.contains("/nfs/server"),
            "{error}"
        );
        drop(end);
        assert_eq!(goes_on.recv(), Ok(false));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_follows_a_change_that_hangs_until_it_has_returned() {
        let (double, stop) = (Arc::new(FakeEnvironment::default()), Canceller::default());
        let ctx = double.context(step_input(), Step::Upgrade);
        let (call, end, goes_on) = hanging(true);
        let mut acting = Box::pin(act(&ctx, &stop, false, call));
        assert!(timeout(Duration::from_hours(2), &mut acting).await.is_err());
        let Some((_, _, ReportKind::Failed { code, message })) = double.transient_reports().pop()
        else {
            panic!("nobody was told");
        };
        assert_eq!(code, Code::VolumeSilent);
        assert!(
            message.contains("/nfs/server") && message.contains("nothing is undone"),
            "{message}"
        );
        drop(end);
        assert_eq!(goes_on.recv(), Ok(false));
        assert_eq!(acting.await, Err(Code::StepTimeout));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_step_that_blocks_between_its_waits_is_given_up_too() {
        let (ctx, stop) = context();
        let late = Instant::now().checked_sub(GRACE).unwrap();
        let ctx = ctx.expiring_at(late + Duration::from_millis(50));
        let (end, ended) = mpsc::channel::<()>();
        let blocks = |_| async move {
            ended.recv().unwrap_err();
            Ok(StepSummary::default())
        };
        let done = timeout(Duration::from_secs(60), act(&ctx, &stop, false, blocks)).await;
        drop(end);
        assert_eq!(done, Ok(Err(Code::StepTimeout)));
    }
}
