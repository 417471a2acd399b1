//! Volumes that do not answer. One on another machine may not for hours, and whoever asks it anything hangs as long.

use std::{
    path::Path,
    sync::{Arc, Mutex, PoisonError, Weak, mpsc},
    time::Duration,
};

use super::{Space, volume_root};
use crate::threads::blocks;

/// Does something on a thread of its own. None if that takes too long: it is not waited for any more.
fn in_time<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    blocks();
    let (done, result) = mpsc::channel();
    std::thread::Builder::new().spawn(move || drop(done.send(work()))).ok()?;
    result.recv_timeout(limit).ok()
}

/// For whoever asks the same place again and again: as long as something hangs there, nothing else is begun.
#[derive(Debug, Default)]
pub(crate) struct Patient(Mutex<Weak<()>>);

impl Patient {
    /// The same as [`in_time`]. None at once while something that was begun earlier still hangs.
    pub(crate) fn in_time<T: Send + 'static>(
        &self,
        limit: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.strong_count() > 0 {
            return None;
        }
        let hangs = Arc::new(());
        *last = Arc::downgrade(&hangs);
        in_time(limit, move || {
            let done = work();
            drop(hangs);
            done
        })
    }
}

/// Tells whether the volume of a path answers in time, whatever it says.
pub fn answers(path: &Path, limit: Duration) -> bool {
    let path = path.to_owned();
    in_time(limit, move || drop(Space::of(&volume_root(&path)))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn who_does_not_answer_is_not_waited_for() {
        let (end, never) = mpsc::channel::<()>();
        assert_eq!(in_time(Duration::from_millis(20), move || never.recv().is_ok()), None);
        drop(end);
        assert_eq!(in_time(LIMIT, || 7), Some(7));
        let folder = tempfile::tempdir().unwrap();
        assert!(answers(folder.path(), LIMIT) && answers(&folder.path().join("not/there"), LIMIT));
    }

    #[test]
    fn nothing_is_begun_where_something_hangs() {
        let patient = Patient::default();
        let (end, never) = mpsc::channel::<()>();
        assert_eq!(patient.in_time(Duration::from_millis(20), move || never.recv().is_ok()), None);
        assert_eq!(patient.in_time(LIMIT, || 7), None, "not even after a minute");
        drop(end);
        // It ends by itself now.
        while patient.in_time(LIMIT, || 7).is_none() {
            std::thread::yield_now();
        }
    }
}
