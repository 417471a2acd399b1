//! Concurrency limits per client.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

/// Counts the slots in use per client.
#[derive(Debug, Default)]
pub struct ConcurrencyLimits {
    in_use: Mutex<BTreeMap<String, usize>>,
}

impl ConcurrencyLimits {
    /// Acquires a slot, unless this client already has `max`.
    pub fn try_acquire(self: &Arc<Self>, client: &str, max: usize) -> Option<CallSlot> {
        let mut in_use = self.in_use.lock();
        let count = in_use.get(client).copied().unwrap_or_default();
        if count >= max {
            return None;
        }
        in_use.insert(client.to_owned(), count + 1);
        Some(CallSlot { limits: Arc::clone(self), caller: client.to_owned() })
    }
}

/// A slot in the caller's concurrency limit, released on drop.
#[derive(Debug)]
pub struct CallSlot {
    limits: Arc<ConcurrencyLimits>,
    pub(super) caller: String,
}

impl Drop for CallSlot {
    fn drop(&mut self) {
        let mut in_use = self.limits.in_use.lock();
        if let Some(count) = in_use.get_mut(&self.caller) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                in_use.remove(&self.caller);
            }
        }
    }
}
