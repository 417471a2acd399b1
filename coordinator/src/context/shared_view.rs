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
    /// Changes the view and wakes whoever waits for something to be seen.
    pub fn update<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let out = change(&mut self.lock());
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        out
    }

    /// Changes the view, and wakes whoever waits if the change says that it matters to anybody: thousands of
    /// host agents tell every few seconds that all is as it was.
    pub fn notice(&self, change: impl FnOnce(&mut View) -> bool) {
        if change(&mut self.lock()) {
            self.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }

    /// Changes the view without waking anybody: what time alone changes is looked at by the driver
    /// in the same breath.
    pub fn update_silently<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        change(&mut self.lock())
    }

    /// Reads the view. Nobody can change it meanwhile, so `look` should be quick.
    pub fn read<T>(&self, look: impl FnOnce(&View) -> T) -> T {
        look(&self.lock())
    }

    /// Fires after each [`SharedView::update`], and after each [`SharedView::notice`] that matters.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, View> {
        // Whoever panicked in between left at worst an older observation behind.
        self.view.lock()
    }
}
