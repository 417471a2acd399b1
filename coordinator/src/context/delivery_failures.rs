//! The notifications that could not be delivered, for status output.

use std::collections::BTreeMap;

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{Code, RolloutId, notifications::Notification, text::format_utc};
use parking_lot::{Mutex, MutexGuard};

use crate::notifiers::DeliveryError;

/// The maximum number of rollouts tracked.
const ROLLOUTS_MAX: usize = 200;

/// For so long a delivery proves that its channel works. Tokens expire, and robots are removed.
const PROOF_MS: u64 = 24 * 3_600_000;

/// Kept in memory only: after a restart, the configuration may be another.
#[derive(Debug, Default)]
pub struct DeliveryFailures {
    /// The last failure of each notifier, per rollout. A success clears it.
    by_rollout: Mutex<BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>>,
    /// The last attempt of each notifier, tests included.
    by_channel: Mutex<BTreeMap<String, Attempt>>,
}

#[derive(Debug)]
struct Attempt {
    at_ms: u64,
    failure: Option<DeliveryError>,
}

impl DeliveryFailures {
    pub(super) fn lock(
        &self,
    ) -> MutexGuard<'_, BTreeMap<RolloutId, BTreeMap<String, DeliveryError>>> {
        self.by_rollout.lock()
    }

    /// Records a notifier's delivery result; success clears its failure.
    pub(crate) fn record(
        &self,
        notification: &Notification,
        notifier: &str,
        result: &Result<(), DeliveryError>,
    ) {
        let attempt = Attempt { at_ms: wall_ms(), failure: result.clone().err() };
        self.by_channel.lock().insert(notifier.to_owned(), attempt);

        let Some(rollout) = &notification.rollout else { return };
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
            .map(|(notifier, failure)| format!("{notifier}: {}", describe(failure, for_operator)))
            .collect()
    }

    /// Whether a channel's last message arrived, and not long ago.
    pub(super) fn is_proven(&self, notifier: &str, now_ms: u64) -> bool {
        let attempts = self.by_channel.lock();
        let delivery = attempts.get(notifier).filter(|it| it.failure.is_none());
        delivery.is_some_and(|it| now_ms.abs_diff(it.at_ms) < PROOF_MS)
    }

    /// Lists the channels whose last message failed, each with the time and the reason.
    pub(crate) fn failed_channels(&self, for_operator: bool) -> Vec<(String, u64, String)> {
        let attempts = self.by_channel.lock();
        let failure = |(notifier, attempt): (&String, &Attempt)| {
            let why = describe(attempt.failure.as_ref()?, for_operator);
            Some((notifier.clone(), attempt.at_ms, why))
        };
        attempts.iter().filter_map(failure).collect()
    }

    /// The note of a plan about the channels whose last message failed.
    pub(crate) fn failed_channels_note(&self, for_operator: bool) -> Option<String> {
        let failures =
            self.failed_channels(for_operator).into_iter().map(|(channel, at_ms, why)| {
                let time = format_utc(at_ms);
                format!("the last message through `{channel}` failed at {time}: {why}")
            });
        let failures = Vec::from_iter(failures).join("; ");
        (!failures.is_empty()).then(|| {
            format!(
                "{failures}. A halt may wake nobody: mend that, then type `grayfin notify test` ({})",
                Code::NotificationFailed
            )
        })
    }
}

fn describe(failure: &DeliveryError, for_operator: bool) -> String {
    if for_operator { failure.describe() } else { failure.why.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_is_proven_for_a_day_and_until_it_fails() {
        let deliveries = DeliveryFailures::default();
        let notification = Notification::for_test("a".to_owned(), String::new(), 0);
        assert!(!deliveries.is_proven("mail", wall_ms()));

        deliveries.record(&notification, "mail", &Ok(()));
        assert!(deliveries.is_proven("mail", wall_ms() + PROOF_MS / 2));
        assert!(!deliveries.is_proven("mail", wall_ms() + PROOF_MS));
        assert_eq!(deliveries.failed_channels_note(true), None);

        let failure = DeliveryError { output: "a secret".to_owned(), .."403".to_owned().into() };
        deliveries.record(&notification, "mail", &Err(failure));
        assert!(!deliveries.is_proven("mail", wall_ms()));
        assert!(deliveries.failed_channels_note(true).unwrap().contains("a secret"));
        assert!(!deliveries.failed_channels_note(false).unwrap().contains("a secret"));
    }
}
