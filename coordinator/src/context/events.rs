//! Event fan-out: each event is read and encoded once, and wakes only the subscribers of its
//! rollout.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use grayfin_proto::{v1::Document, wire::documents};
use grayfin_types::{RolloutId, Seq};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::{
    context::CoordinatorContext,
    raft::{Error, Store, StoredEvent},
};

/// The number of events buffered for late or slow subscribers; older ones are read from the store.
const KEPT_MAX: usize = 256;

/// The buffer's size limit; an event with a plan for a hundred hosts takes 1 MiB.
const KEPT_BYTES: usize = 4 << 20;

/// The event feeds of all watched rollouts.
#[derive(Debug, Default)]
pub(crate) struct Feeds {
    feeds: Mutex<BTreeMap<RolloutId, Arc<Feed>>>,
}

/// One rollout's newest events.
#[derive(Debug)]
struct Feed {
    rollout: RolloutId,
    buffer: Mutex<EventBuffer>,
    /// Counts updates; its receivers are the subscribers.
    wakeups: watch::Sender<u64>,
}

/// The newest events of a rollout, without gaps.
#[derive(Debug)]
struct EventBuffer {
    events: VecDeque<(Seq, Document)>,
    bytes: usize,
    /// The next sequence number to read.
    next: Seq,
    /// The last read failed: each subscriber queries the store directly, and gets the error
    /// itself.
    failed: bool,
}

/// A subscription to a rollout's events.
#[derive(Debug)]
pub(crate) struct EventSubscriber {
    feed: Arc<Feed>,
    wakeups: watch::Receiver<u64>,
}

impl Feeds {
    /// Subscribes to a rollout. The first subscriber spawns the shared reader task.
    pub(crate) fn subscribe(
        &self,
        ctx: &Arc<CoordinatorContext>,
        rollout: &RolloutId,
    ) -> EventSubscriber {
        let mut feeds = self.lock();
        if let Some(feed) = feeds.get(rollout) {
            return feed.subscribe();
        }

        let last_seq =
            ctx.store.state().rollouts.get(rollout).map_or(Seq(0), |record| record.last_seq);
        let capacity = u64::try_from(KEPT_MAX).unwrap_or(u64::MAX);
        let next = Seq(last_seq.0.saturating_sub(capacity)).next();
        let feed = Arc::new(Feed {
            rollout: rollout.clone(),
            buffer: Mutex::new(EventBuffer::new(next)),
            wakeups: watch::channel(0).0,
        });

        feeds.insert(rollout.clone(), Arc::clone(&feed));
        let subscriber = feed.subscribe();
        tokio::spawn(run_feed(Arc::clone(ctx), feed));
        subscriber
    }

    /// Removes a feed that has no subscribers. Returns false if it still has some.
    fn remove_if_unused(&self, feed: &Feed) -> bool {
        let mut feeds = self.lock();
        let is_unused = feed.wakeups.receiver_count() == 0;
        if is_unused {
            feeds.remove(&feed.rollout);
        }
        is_unused
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RolloutId, Arc<Feed>>> {
        self.feeds.lock()
    }
}

/// Reads new events for as long as the feed has subscribers.
async fn run_feed(ctx: Arc<CoordinatorContext>, feed: Arc<Feed>) {
    let mut changes = ctx.store.changes();
    loop {
        changes.borrow_and_update();
        if feed.read_new(ctx.store.as_ref()) {
            feed.wakeups.send_modify(|count| *count = count.wrapping_add(1));
        }
        tokio::select! {
            // This cannot fail: `ctx` keeps the store, and so the sender, alive.
            _ = changes.changed() => {}
            () = feed.wakeups.closed() => {
                if ctx.feeds.remove_if_unused(&feed) {
                    return;
                }
            }
        }
    }
}

impl Feed {
    fn subscribe(self: &Arc<Self>) -> EventSubscriber {
        EventSubscriber { feed: Arc::clone(self), wakeups: self.wakeups.subscribe() }
    }

    fn lock(&self) -> MutexGuard<'_, EventBuffer> {
        self.buffer.lock()
    }

    /// Reads and encodes new events. Returns whether subscribers must be woken.
    fn read_new(&self, store: &dyn Store) -> bool {
        let state = store.state();
        let newest = state.rollouts.get(&self.rollout).map(|record| record.last_seq);
        drop(state);
        let mut next = self.lock().next;
        // An evicted rollout never counts as up to date, so that its subscribers wake and end.
        let is_up_to_date = newest.is_some_and(|last| last < next);
        if is_up_to_date {
            return false;
        }

        loop {
            let events = match store.stored_events_from(&self.rollout, next, KEPT_MAX) {
                Ok(events) => events,
                Err(error) => {
                    tracing::error!(rollout = %self.rollout, %error, "read events for watchers");
                    *self.lock() = EventBuffer { failed: true, ..EventBuffer::new(next) };
                    return true;
                }
            };
            let is_full_batch = events.len() == KEPT_MAX;
            let encoded: Vec<_> = events.into_iter().map(encode).collect();

            let mut buffer = self.lock();
            buffer.failed = false;
            for (seq, document) in encoded {
                next = seq.next();
                buffer.push(seq, document);
            }
            if !is_full_batch {
                return true;
            }
        }
    }
}

fn encode(StoredEvent { event, json }: StoredEvent) -> (Seq, Document) {
    (event.seq, documents::stored_document_with_facts(event, &json))
}

impl EventBuffer {
    const fn new(next: Seq) -> Self {
        Self { events: VecDeque::new(), bytes: 0, next, failed: false }
    }

    fn push(&mut self, seq: Seq, document: Document) {
        self.next = seq.next();
        self.bytes = self.bytes.saturating_add(document.json.len());
        self.events.push_back((seq, document));
        while self.events.len() > KEPT_MAX || self.bytes > KEPT_BYTES {
            let Some((_, oldest)) = self.events.pop_front() else { break };
            self.bytes = self.bytes.saturating_sub(oldest.json.len());
        }
    }

    /// Returns events from a sequence number on; `None` if the store must be queried, as for events
    /// older than the buffer.
    fn events_from(&self, from: Seq, max: usize) -> Option<Vec<(Seq, Document)>> {
        if self.failed {
            return None;
        }
        let first = self.events.front().map_or(self.next, |(seq, _)| *seq);
        let skipped = usize::try_from(from.0.checked_sub(first.0)?).unwrap_or(usize::MAX);
        Some(self.events.iter().skip(skipped).take(max).cloned().collect())
    }
}

impl EventSubscriber {
    /// Marks all updates so far as seen.
    pub(crate) fn mark_seen(&mut self) {
        self.wakeups.borrow_and_update();
    }

    /// Waits for an update that has not been seen.
    pub(crate) async fn changed(&mut self) {
        // The sender is part of the feed, so it cannot be gone.
        drop(self.wakeups.changed().await);
    }

    /// Returns events from a sequence number on, in order; empty if there are none yet.
    pub(crate) fn events(
        &self,
        store: &dyn Store,
        from: Seq,
        max: usize,
    ) -> Result<Vec<(Seq, Document)>, Error> {
        if let Some(events) = self.feed.lock().events_from(from, max) {
            return Ok(events);
        }
        let events = store.stored_events_from(&self.feed.rollout, from, max)?;
        Ok(events.into_iter().map(encode).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(bytes: usize) -> Document {
        Document { schema: 1, json: vec![b'x'; bytes] }
    }

    fn kept(from: u64, count: u64, bytes: usize) -> EventBuffer {
        let mut kept = EventBuffer::new(Seq(from));
        (from..from + count).for_each(|seq| kept.push(Seq(seq), document(bytes)));
        kept
    }

    #[test]
    fn events_are_found_from_any_number_that_is_kept() {
        let kept = kept(5, 10, 1);
        let numbers = |from: u64, max: usize| {
            let found = kept.events_from(Seq(from), max)?;
            Some(found.into_iter().map(|(seq, _)| seq.0).collect::<Vec<_>>())
        };
        assert_eq!(numbers(4, 3), None, "that one is read from the store");
        assert_eq!(numbers(5, 3), Some(vec![5, 6, 7]));
        assert_eq!(numbers(13, 9), Some(vec![13, 14]));
        assert_eq!(numbers(15, 9), Some(vec![]));
        assert_eq!(numbers(99, 9), Some(vec![]));
    }

    #[test]
    fn the_event_cache_is_bounded_in_count_and_size() {
        assert_eq!(kept(1, 1_000, 1).events.len(), KEPT_MAX);
        let large = kept(1, 10, KEPT_BYTES / 2);
        assert_eq!((large.events.len(), large.events[0].0), (2, Seq(9)));
        // One that is too large by itself is read from the store by each.
        let huge = kept(1, 1, KEPT_BYTES + 1);
        assert!(huge.events.is_empty() && huge.events_from(Seq(1), 1).is_none());
        assert_eq!(huge.events_from(Seq(2), 1), Some(vec![]));
    }
}
