//! Waits for a condition with a timeout.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::hostns::Finished;

/// Between two looks at least, and at most.
const REST: RangeInclusive<Duration> = Duration::from_millis(25)..=Duration::from_secs(1);

/// So many times as long as a look takes: one that starts a program takes the processor from what it
/// waits for.
const RESTS: u32 = 3;

/// What takes long is looked at less often: a rest is this part of the time that was waited so far.
const PART: u32 = 50;

/// A condition did not come about in time. On a busy machine that may say nothing of the product.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("waited {limit:?} for {what}: {missing}")]
pub struct DeadlineExceeded {
    /// What was waited for.
    pub what: String,
    /// How long.
    pub limit: Duration,
    /// What was missing at the last look.
    pub missing: String,
}

/// Waits until `look` answers `Ok`; its `Err` says what is still missing. When the time is over, the
/// error is [`DeadlineExceeded`].
pub async fn until<T, F>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, String>>,
{
    let started = Instant::now();
    loop {
        let began = Instant::now();
        let missing = match look().await {
            Ok(found) => return Ok(found),
            Err(missing) => missing,
        };
        if started.elapsed() >= limit {
            return Err(DeadlineExceeded { what: what.to_owned(), limit, missing }.into());
        }
        let rest = (began.elapsed() * RESTS).max(started.elapsed() / PART);
        sleep(rest.clamp(*REST.start(), *REST.end())).await;
    }
}

/// Waits for something that ends by itself. When the time is over, the error is [`DeadlineExceeded`].
pub async fn within<T>(
    what: &str,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Result<T, DeadlineExceeded> {
    let missing = "it has not ended".to_owned();
    // In a box, so that what waits for it does not hold it twice.
    let ended = timeout(limit, Box::pin(work)).await;
    ended.map_err(|_elapsed| DeadlineExceeded { what: what.to_owned(), limit, missing })
}

/// Returns the result of a command on a machine. One that was killed for its timeout is late, whatever it printed.
pub(crate) fn ensure_in_time(
    what: &str,
    limit: Duration,
    done: Finished,
) -> Result<Finished, DeadlineExceeded> {
    if done.timed_out {
        let missing = format!("it was killed; until then it had said: {}", done.output);
        return Err(DeadlineExceeded { what: what.to_owned(), limit, missing });
    }
    Ok(done)
}

/// Waits until `look` answers true.
pub async fn until_true<F>(
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = bool>,
{
    until(what, limit, || {
        let answer = look();
        async { if answer.await { Ok(()) } else { Err("not yet".to_owned()) } }
    })
    .await
}

/// Blocks this thread for a moment: only for code that cannot be asynchronous, such as `Drop`.
pub(crate) fn pause_thread(time: Duration) {
    // Nobody ever sends: the time always runs out.
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();
    receiver.recv_timeout(time).ok();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_error_says_what_was_missing() {
        let error =
            until("the moon", Duration::ZERO, || async { Err::<(), _>("it is cloudy".to_owned()) })
                .await
                .unwrap_err();
        assert_eq!(error.to_string(), "waited 0ns for the moon: it is cloudy");
    }

    #[tokio::test]
    async fn a_future_that_never_completes_gives_a_timeout_error() {
        let never = std::future::pending::<()>();
        let late = within("the sun", Duration::from_millis(1), never).await.unwrap_err();
        assert_eq!(late.to_string(), "waited 1ms for the sun: it has not ended");
        assert_eq!(within("a number", Duration::from_secs(60), async { 7 }).await, Ok(7));
    }

    #[tokio::test]
    async fn until_returns_the_value_of_the_first_successful_poll() {
        let mut left = 3;
        let found = until("three looks", Duration::from_secs(60), || {
            left -= 1;
            let now = left;
            async move { if now == 0 { Ok(7) } else { Err(format!("{now} left")) } }
        })
        .await
        .unwrap();
        assert_eq!(found, 7);
    }
}
