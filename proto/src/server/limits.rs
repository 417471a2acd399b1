//! Concurrency limits per client.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

/// Counts the slots in use per client.
#[derive(Debug, Default)]
pub struct ConcurrencyLimits {
    taken: Mutex<BTreeMap<String, usize>>,
}

impl ConcurrencyLimits {
    /// Acquires a slot, unless this client already has `max`.
    pub fn try_acquire(self: &Arc<Self>, who: &str, max: usize) -> Option<CallSlot> {
        let mut taken = self.taken.lock();
        let count = taken.get(who).copied().unwrap_or_default();
        if count >= max {
            return None;
        }
        taken.insert(who.to_owned(), count + 1);
        Some(CallSlot { places: Arc::clone(self), who: who.to_owned() })
    }
}

/// A slot in the caller's concurrency limit, released on drop.
#[derive(Debug)]
pub struct CallSlot {
    places: Arc<ConcurrencyLimits>,
    pub(super) who: String,
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        if let Some(count) = taken.get_mut(&self.who) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                taken.remove(&self.who);
            }
        }
    }
}
