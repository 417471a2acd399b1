//! The notifications that could not be delivered, for status output.

use std::collections::BTreeMap;

use grayfin_types::{RolloutId, notices::Notice};
use parking_lot::{Mutex, MutexGuard};

use crate::notifiers::DeliveryError;

/// The maximum number of rollouts tracked.
const ROLLOUTS_MAX: usize = 200;

/// The last failure of each notifier, per rollout. A success clears it.
#[derive(Debug, Default)]
pub struct DeliveryFailures(Mutex<BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>>);

impl DeliveryFailures {
    pub(super) fn lock(
        &self,
    ) -> MutexGuard<'_, BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>> {
        self.0.lock()
    }

    /// Records a notifier's delivery result; success clears its failure.
    pub(crate) fn record(
        &self,
        notice: &Notice,
        notifier: &str,
        result: &Result<(), DeliveryError>,
    ) {
        let Some(rollout) = &notice.rollout else { return };
        let mut failures = self.lock();
        match result {
            Ok(()) => {
                if let Some(by_notifier) = failures.get_mut(rollout) {
                    by_notifier.remove(notifier);
                }
            }
            Err(failure) => {
                let by_notifier = failures.entry(rollout.clone()).or_default();
                by_notifier.insert(notifier.to_owned(), failure.clone());
            }
        }

        failures.retain(|_, by_notifier| !by_notifier.is_empty());
        if failures.len() > ROLLOUTS_MAX {
            failures.pop_first();
        }
    }

    /// Describes a rollout's failed notifications. The output of the site's command may hold
    /// secrets, so only operators see it.
    pub(crate) fn describe(&self, rollout: &RolloutId, for_operator: bool) -> Vec<String> {
        let failures = self.lock();
        let by_notifier = failures.get(rollout).into_iter().flatten();
        by_notifier
            .map(|(notifier, failure)| {
                let text = if for_operator { failure.describe() } else { failure.why.clone() };
                format!("{notifier}: {text}")
            })
            .collect()
    }
}
