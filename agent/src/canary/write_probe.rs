//! The write probe: which data node gets the writer's next batch, and how each has answered.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias,
    serving::{Latency, ProbeResults, ProbeWindow},
    text::{micros, millis},
};

/// A node is probed at most this often.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// One writer's probes of the nodes that the coordinator has named.
#[derive(Debug, Default)]
pub(super) struct WriteProbes(BTreeMap<NodeAlias, Target>);

#[derive(Debug)]
struct Target {
    created: Instant,
    /// When the last probe ended, and the extra backoff after it.
    last_probe: Option<(Instant, Duration)>,
    window: ProbeWindow,
}

impl Target {
    fn is_suspect(&self) -> bool {
        self.window.results().is_in_doubt()
    }

    /// Its last probe has failed, and too few to judge it.
    fn is_unconfirmed(&self) -> bool {
        let results = self.window.results();
        results.failure.is_some() && results.failing().is_none()
    }
}

impl WriteProbes {
    /// Forgets the nodes that are no longer named.
    pub(super) fn set_targets(&mut self, aliases: Vec<NodeAlias>) {
        let Self(targets) = self;
        let mut previous = std::mem::take(targets);
        for alias in aliases {
            let target = previous.remove(&alias).unwrap_or_else(|| Target {
                created: Instant::now(),
                last_probe: None,
                window: ProbeWindow::default(),
            });
            targets.insert(alias, target);
        }
    }

    /// Returns the node whose probe is longest overdue. An unconfirmed failure goes first, and a
    /// suspect node does not wait for a long `interval`.
    pub(super) fn next_due(&self, interval: Duration) -> Option<NodeAlias> {
        let is_due = |target: &Target| {
            let interval = if target.is_suspect() { INTERVAL } else { interval };
            target.last_probe.is_none_or(|(at, backoff)| at.elapsed() >= interval + backoff)
        };
        let due = self.0.iter().filter(|(_, target)| is_due(target));
        let first = due.min_by_key(|(_, target)| (!target.is_unconfirmed(), target.last_probe));
        first.map(|(alias, _)| alias.clone())
    }

    pub(super) fn has_suspect(&self) -> bool {
        self.0.values().any(Target::is_suspect)
    }

    /// Records a probe's outcome: the time of its write, or why it has failed. A failed probe delays the next by its own duration, so that a
    /// node that hangs takes at most half of the writer's time.
    pub(super) fn record(
        &mut self,
        alias: &NodeAlias,
        outcome: Result<Duration, String>,
        elapsed: Duration,
    ) {
        let Some(target) = self.0.get_mut(alias) else { return };
        let backoff = if outcome.is_ok() { Duration::ZERO } else { elapsed };
        target.last_probe = Some((Instant::now(), backoff));
        let now_ms = millis(target.created.elapsed());
        match outcome {
            Ok(time) => {
                let latency = Latency { write_us: micros(time).max(1), ..Latency::default() };
                target.window.record_success(latency, now_ms);
            }
            Err(why) => target.window.record_failure(&why, now_ms),
        }
    }

    /// The usual node has failed too, so the cause may be an election, or a chunk's replica.
    pub(super) fn mark_failures_shared(&mut self) {
        self.0.values_mut().for_each(|target| target.window.mark_failure_shared());
    }

    /// A write that could not be sent says nothing about the node.
    pub(super) fn discard_results(&mut self, alias: &NodeAlias) {
        if let Some(target) = self.0.get_mut(alias) {
            target.window = ProbeWindow::default();
        }
    }

    /// Adds the results to those of other engines' writers; the worse one counts.
    pub(super) fn merge_into(&self, merged: &mut BTreeMap<NodeAlias, ProbeResults>) {
        let severity = |it: &ProbeResults| {
            (it.failure.as_ref().map(|streak| streak.count), it.is_empty(), it.latency.write_us)
        };
        for (alias, target) in &self.0 {
            let results = target.window.results();
            if merged.get(alias).is_none_or(|existing| severity(existing) < severity(&results)) {
                merged.insert(alias.clone(), results);
            }
        }
    }
}
