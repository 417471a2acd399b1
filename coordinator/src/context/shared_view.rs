//! The volatile view behind a lock: sessions write observations into it, and the driver reads it.

use grayfin_coordinator_core::View;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Handle to the view.
#[derive(Debug, Default)]
pub struct SharedView {
    pub(super) view: Mutex<View>,
    pub(super) changes: watch::Sender<u64>,
}

impl SharedView {
    /// Changes the view and wakes all waiters.
    pub fn update<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let result = change(&mut self.lock());
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        result
    }

    /// Changes the view, and wakes waiters only if `change` returns true: thousands of host agents
    /// report every few seconds that nothing has changed.
    pub fn update_if_changed(&self, change: impl FnOnce(&mut View) -> bool) {
        if change(&mut self.lock()) {
            self.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    /// Changes the view without waking waiters: for changes caused by time alone, which the driver
    /// evaluates in the same pass.
    pub fn update_silently<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        change(&mut self.lock())
    }

    /// Reads the view under its lock, so `reader` should be quick.
    pub fn read<T>(&self, reader: impl FnOnce(&View) -> T) -> T {
        reader(&self.lock())
    }

    /// Fires after each [`SharedView::update`], and after each [`SharedView::update_if_changed`]
    /// that reports a change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, View> {
        // A panic under the lock leaves at worst a stale observation behind.
        self.view.lock()
    }
}
