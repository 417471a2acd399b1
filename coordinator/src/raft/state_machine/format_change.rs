//! How the members of a group agree on one state after a change of the format.
//!
//! Each member migrates the state that it has. Commands that are left in its log are applied by
//! today's rules, although another member may have applied them by the older ones. So the first
//! leader records the digest of its state before any command. A member whose state differs does not
//! lead until it has [another one's](super::repair).

use std::sync::Arc;

use grayfin_coordinator_core::{State, migrate};
use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};

use super::{LiveState, SNAPSHOT_DATA, SNAPSHOT_META, STATE_PLACE, StateMachine, StoredState};
use crate::raft::{
    Error, LogId, StateDigest,
    database::{SqliteFile, sha256_hex},
    run_blocking,
};

/// What is known of a state in comparison with the leader's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Agreement {
    #[default]
    Agreed,
    /// It was migrated, and no digest has been applied since.
    Unchecked,
    /// It differs from the digest in this entry.
    DiffersAt(LogId),
}

impl Agreement {
    pub(super) const fn differs_at(self) -> Option<LogId> {
        match self {
            Self::DiffersAt(entry) => Some(entry),
            Self::Agreed | Self::Unchecked => None,
        }
    }

    /// A leader's snapshot lies beyond all that was applied here, but perhaps before the digest.
    pub(super) const fn after_snapshot(self) -> Self {
        match self {
            Self::Agreed | Self::DiffersAt(_) => Self::Agreed,
            Self::Unchecked => Self::Unchecked,
        }
    }
}

fn digest_of(state: &State) -> Result<String, Error> {
    serde_json::to_vec(state).map(|json| sha256_hex(&json)).map_err(Error::Encode)
}

impl StateDigest {
    pub(super) fn matches(&self, state: &State) -> Result<bool, Error> {
        Ok(digest_of(state)? == self.sha256)
    }
}

/// Migrates the stored state of an older build, if it has stored one.
pub(super) fn load_older(file: &SqliteFile, sealed: Option<&[u8]>) -> Result<StoredState, Error> {
    let agreement = Agreement::Unchecked;
    let Some(sealed) = sealed else {
        return Ok(StoredState { agreement, ..StoredState::default() });
    };
    let StoredState { applied, membership, state, .. } = file.unseal(STATE_PLACE, sealed)?;
    let state = migrate(state).map_err(|e| file.damaged_error(STATE_PLACE, e.to_string()))?;
    Ok(StoredState { applied, membership, agreement, state: Arc::new(state) })
}

impl LiveState {
    /// Applies the digest of a log entry.
    pub(super) fn compare(&mut self, digest: &StateDigest, entry: LogId) -> Result<(), Error> {
        if digest.after == self.applied {
            let is_equal = digest.matches(&self.state)?;
            self.agreement = if is_equal { Agreement::Agreed } else { Agreement::DiffersAt(entry) };
            self.pending_bytes = usize::MAX;
        }
        Ok(())
    }
}

impl StateMachine {
    /// Returns the digest that this coordinator must record before it proposes a command.
    pub(crate) async fn pending_digest(&self) -> Result<Option<StateDigest>, Error> {
        // Under one lock: the digest of a state that has just turned out to differ would put every
        // other member in the wrong.
        let (after, state) = {
            let published = self.read_published();
            if published.agreement != Agreement::Unchecked {
                return Ok(None);
            }
            (published.applied, Arc::clone(&published.state))
        };
        let sha256 = run_blocking(move || digest_of(&state)).await?;
        Ok(Some(StateDigest { after, sha256 }))
    }

    /// Called in the transaction that first stores the state in this build's format.
    pub(super) fn adopt_format(&self, connection: &Connection, state: &State) -> Result<(), Error> {
        // openraft builds another one at its start.
        self.file.delete_meta(connection, SNAPSHOT_META)?;
        self.file.delete_meta(connection, SNAPSHOT_DATA)?;

        // Events may be ahead of the state, and today's rules may not make as many again.
        for id in self.rollouts_with_events(connection)? {
            let rollout = state.rollouts.values().find(|it| it.id.as_str() == id);
            let last = rollout.map_or(0, |it| i64::try_from(it.last_seq.0).unwrap_or(i64::MAX));
            connection
                .execute("DELETE FROM events WHERE rollout = ?1 AND seq > ?2", params![id, last])
                .map_err(|e| self.file.sql_error(e))?;
        }
        self.file.set_format(connection)
    }
}
