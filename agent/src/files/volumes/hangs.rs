//! Volumes that do not answer. One on another machine may not for hours, and whoever asks it anything hangs as long.

use std::{
    path::Path,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use super::{DiskSpace, volume_root};
use crate::threads::blocks;
use parking_lot::{Condvar, Mutex};

/// Does something on a thread of its own. None if that takes too long: it is not waited for any more.
pub(super) fn with_timeout<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    blocks();
    let (done, result) = mpsc::channel();
    std::thread::Builder::new().spawn(move || drop(done.send(work()))).ok()?;
    result.recv_timeout(limit).ok()
}

/// Allows one access at a time to a place that is polled, so that a hung volume blocks one thread only.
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

/// Work that has not returned after so long hangs, as far as others are concerned. Until then they wait for their turn.
const HANGS: Duration = Duration::from_secs(1);

impl HangGuard {
    /// The same as [`with_timeout`]. None at once while something that was begun earlier hangs.
    pub(crate) fn with_timeout<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        blocks();
        let (since, ended) = &*self.0;
        let mut since = since.lock();
        while let Some(begun) = *since {
            let left = HANGS.checked_sub(begun.elapsed())?;
            ended.wait_for(&mut since, left);
        }
        *since = Some(Instant::now());
        drop(since);
        let begun = InFlightGuard(Arc::clone(&self.0));
        with_timeout(limit, move || {
            let done = work();
            drop(begun);
            done
        })
    }
}

/// Tells whether the volume of a path answers in time, whatever it says.
pub fn is_responsive(path: &Path, limit: Duration) -> bool {
    let path = path.to_owned();
    with_timeout(limit, move || drop(DiskSpace::of(&volume_root(&path)))).is_some()
}
