//! Hung volumes. A network volume may not respond for hours, and any access blocks for as long.

use std::{
    path::Path,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use super::{DiskSpace, nearest_existing_dir};
use crate::threads::assert_can_block;
use parking_lot::{Condvar, Mutex};

/// Runs `work` on its own thread. Returns `None` on timeout, and abandons the thread.
pub(super) fn with_timeout<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    assert_can_block();
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work()))).ok()?;
    receiver.recv_timeout(limit).ok()
}

/// Allows one access at a time to a place that is polled, so that a hung volume blocks one thread
/// only.
#[derive(Debug, Default)]
pub(crate) struct HangGuard(Arc<(Mutex<Option<Instant>>, Condvar)>);

/// Marks an access as in flight until it is dropped.
struct InFlightGuard(Arc<(Mutex<Option<Instant>>, Condvar)>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
        self.0.1.notify_all();
    }
}

/// Work that has not returned after this long counts as hung. Until then other callers wait for it.
const HANG_THRESHOLD: Duration = Duration::from_secs(1);

impl HangGuard {
    /// Like [`with_timeout`], but returns `None` immediately while earlier work hangs.
    pub(crate) fn with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        assert_can_block();
        let (busy_since, idle_signal) = &*self.0;
        let mut busy_since = busy_since.lock();
        while let Some(started_at) = *busy_since {
            let remaining = HANG_THRESHOLD.checked_sub(started_at.elapsed())?;
            idle_signal.wait_for(&mut busy_since, remaining);
        }
        *busy_since = Some(Instant::now());
        drop(busy_since);

        let in_flight = InFlightGuard(Arc::clone(&self.0));
        with_timeout(limit, move || {
            let result = work();
            drop(in_flight);
            result
        })
    }
}

/// Whether the volume of a path responds in time, even with an error.
pub fn is_responsive(path: &Path, limit: Duration) -> bool {
    let path = path.to_owned();
    with_timeout(limit, move || drop(DiskSpace::for_path(&nearest_existing_dir(&path)))).is_some()
}
