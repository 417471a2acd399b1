//! Whether an operation whose answer was lost took effect after all: the event log tells.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Host, Pending};
use grayfin_types::{
    RolloutId,
    events::{Event, EventBody},
};

use super::parties::number;

/// Which event shows that an operation of unknown outcome took effect.
#[derive(Debug, Default)]
pub(crate) struct Tags(std::sync::Mutex<Vec<(Pending, Tag)>>);

/// What to look for in the events.
#[derive(Debug)]
pub(crate) enum Tag {
    /// The words in the event are this operation's alone.
    Words(String),
    /// A token for the host, asked for at this time of the clock.
    Allocated(Host, u64),
}

/// The operations of unknown outcome that took effect.
#[derive(Debug)]
pub(crate) struct Took(Vec<Pending>);

impl Took {
    /// Whether it did.
    pub(crate) fn contains(&self, pending: &Pending) -> bool {
        self.0.contains(pending)
    }

    /// How many.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Tags {
    /// Keeps an operation whose answer was lost.
    pub(crate) fn lost(&self, pending: Pending, tag: Tag) {
        self.0.lock().unwrap().push((pending, tag));
    }

    /// Finds those that took effect.
    pub(crate) fn took(self, all: &BTreeMap<RolloutId, Vec<Event>>) -> Took {
        let mut words = BTreeSet::new();
        let mut tokens: Vec<(Host, u64)> = Vec::new();
        for event in all.values().flatten() {
            match &event.body {
                EventBody::Granted { reason, .. } => drop(words.insert(reason.clone())),
                EventBody::Permit { action, .. } => drop(words.insert(action.clone())),
                EventBody::HostVerified { soaked_ms, .. } => {
                    words.insert(soaked_ms.to_string());
                }
                EventBody::TokenAllocated { host, .. } => tokens.push((number(host), event.at_ms)),
                _ => {}
            }
        }
        // The command carries the clock of the moment in which it was proposed.
        let near = |host: Host, at: u64| {
            tokens.iter().any(|(of, when)| *of == host && when.abs_diff(at) <= 5)
        };
        let took = |tag: &Tag| match tag {
            Tag::Words(text) => words.contains(text),
            Tag::Allocated(host, at) => near(*host, *at),
        };
        let lost = self.0.into_inner().unwrap();
        Took(lost.into_iter().filter(|(_, tag)| took(tag)).map(|(pending, _)| pending).collect())
    }
}
