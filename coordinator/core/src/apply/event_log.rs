//! The hash chain of a rollout's events.
//!
//! A hash covers the bytes that are stored, with the hash itself left empty. Stored events are never
//! serialized again, so their types may gain and lose fields.

use grayfin_types::{Seq, events::Event, reason::HasReasons};

use crate::Hasher;

/// What follows the hash, which is the last field of an event.
const AFTER_HASH: &str = "\"}";

/// Returns the JSON that is stored for a new event.
pub fn encode(event: &Event) -> String {
    serde_json::to_string(event).expect("plain data types always serialise")
}

/// Completes a new event, whose hash is still empty. Facts are added only on the way out.
pub(super) fn set_hash(event: &mut Event, hasher: Hasher<'_>) {
    event.reasons_mut().into_iter().for_each(|reason| reason.facts = None);
    event.hash = hasher(encode(event).as_bytes());
}

/// Why a sequence of events is not a valid log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("event {found} follows event {before}: the log has a gap or a repeat")]
    Gap {
        /// The event before.
        before: u64,
        /// The event found.
        found: u64,
    },
    #[error("event {seq} does not fit the one before: the log was changed")]
    Chain {
        /// The first event that breaks the hash chain.
        seq: u64,
    },
}

/// Verifies the stored events of one rollout, from its first on.
pub fn verify(
    log: impl IntoIterator<Item = impl AsRef<str>>,
    hasher: Hasher<'_>,
) -> Result<(), Error> {
    let (mut last_seq, mut last_hash) = (Seq(0), String::new());
    for json in log {
        let json = json.as_ref();
        let Event { seq, previous, hash, .. } = serde_json::from_str(json)?;
        if seq != last_seq.next() {
            return Err(Error::Gap { before: last_seq.0, found: seq.0 });
        }

        let before_hash = json.strip_suffix(AFTER_HASH).and_then(|it| it.strip_suffix(&hash));
        let expected = before_hash.map(|it| hasher([it, AFTER_HASH].concat().as_bytes()));
        if previous != last_hash || expected.as_ref() != Some(&hash) {
            return Err(Error::Chain { seq: seq.0 });
        }
        (last_seq, last_hash) = (seq, hash);
    }
    Ok(())
}
