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
    pub(crate) fn record(&self, notice: &Notice, way: &str, told: &Result<(), DeliveryError>) {
        let Some(rollout) = &notice.rollout else { return };
        let mut all = self.lock();
        match told {
            Ok(()) => {
                let ways = all.get_mut(rollout);
                ways.and_then(|ways| ways.remove(way));
            }
            Err(failure) => {
                let ways = all.entry(rollout.clone()).or_default();
                ways.insert(way.to_owned(), failure.clone());
            }
        }
        all.retain(|_, ways| !ways.is_empty());
        if all.len() > ROLLOUTS_MAX {
            all.pop_first();
        }
    }

    /// Describes a rollout's failed notifications. The output of the site's command may hold secrets, so only operators
    /// see it.
    pub(crate) fn describe(&self, rollout: &RolloutId, for_operator: bool) -> Vec<String> {
        let all = self.lock();
        let ways = all.get(rollout).into_iter().flatten();
        ways.map(|(way, failure)| {
            let said = if for_operator { failure.describe() } else { failure.why.clone() };
            format!("{way}: {said}")
        })
        .collect()
    }
}
