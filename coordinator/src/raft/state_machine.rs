//! The replicated state: the core's [`State`] in memory, its events in their table.
//!
//! The cost of applying an entry does not depend on the size of the state: events are inserted, and
//! the full state is written only when the commands applied since the last write add up to its size
//! (and before the log that could rebuild it is purged). After a crash openraft replays the log
//! from the stored state up to the last entry known to be committed. That yields the events that
//! are already stored, because `apply` is deterministic.

mod format_change;
#[path = "../legacy/raft_state.rs"]
mod legacy;
mod repair;

use std::{io, sync::Arc};

use grayfin_coordinator_core::{
    Applied, State, apply,
    apply::{Violation, event_log},
};
use grayfin_types::{RolloutId, Seq, events::Event};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use rusqlite::{Connection, params};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_stream::{Stream, StreamExt};

use self::format_change::Agreement;
use crate::raft::{
    Batch, BatchResponse, Entry, Error, LogId, Membership, Snapshot, SnapshotMeta, StoredEvent,
    TypeConfig,
    database::{Durability, SqliteFile, open_seal, seal, seal_bytes, sha256_hex},
    is_restored, run_blocking,
};

const STATE: &str = "state";
const SNAPSHOT_META: &str = "snapshot_meta";
const SNAPSHOT_DATA: &str = "snapshot_data";
const DIVERGED: &str = "diverged";
const ACKNOWLEDGED: &str = "acknowledged";

/// How an error names the state.
const STATE_PLACE: &str = "the stored state";

/// Below this many bytes of commands the state is not written again: it would cost a page or two
/// per command for a state that a restart rebuilds in a millisecond.
const REWRITE_MIN: usize = 32 << 10;

/// The stored state, with the last log id that was applied to it.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredState<S = Arc<State>> {
    applied: Option<LogId>,
    membership: Membership,
    #[serde(default)]
    agreement: Agreement,
    state: S,
}

/// The condition of the state, which decides what it can be used for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// It has a group id.
    pub(crate) founded: bool,
    /// It lacks the state that was restored before this coordinator was added.
    pub(crate) diverged: bool,
    /// It differs from the leader's after a change of the format.
    pub(crate) differs: bool,
    /// The log once reached this entry, was rolled back, and has not caught up with it yet.
    pub(crate) missing: Option<LogId>,
    /// A write failed: nothing is applied any more.
    failed: bool,
}

impl Health {
    /// Whether the coordinator must not act on this state. It still stores the log and votes.
    pub(crate) const fn needs_repair(self) -> bool {
        self.diverged || self.differs
    }
}

/// The Raft state machine in memory: the replicated state, and how far it is applied and stored.
#[derive(Debug, Clone)]
struct LiveState {
    state: Arc<State>,
    applied: Option<LogId>,
    membership: Membership,
    agreement: Agreement,
    /// The last entry that the stored state contains; `None` while that is of an older format.
    stored: Option<LogId>,
    stored_bytes: usize,
    pending_bytes: usize,
    /// The log or a peer has shown that the state is diverged.
    diverged: bool,
    /// The end of the log before it was rolled back.
    acknowledged: Option<LogId>,
}

impl LiveState {
    fn health(&self) -> Health {
        Health {
            founded: !self.state.group.is_empty(),
            diverged: self.diverged || self.state.lacks_origin(),
            differs: self.agreement.differs_at().is_some(),
            missing: self.acknowledged.filter(|last| Some(*last) > self.applied),
            failed: false,
        }
    }

    fn as_stored(&self) -> StoredState {
        let state = Arc::clone(&self.state);
        let membership = self.membership.clone();
        StoredState { applied: self.applied, membership, agreement: self.agreement, state }
    }

    /// Applies entries in memory. Returns their responses, and the effects that are to be stored.
    fn advance(
        &mut self,
        entries: Vec<Entry>,
    ) -> Result<(Vec<BatchResponse>, Vec<Applied>), Error> {
        let mut responses = Vec::with_capacity(entries.len());
        let mut effects = Vec::new();
        for entry in entries {
            responses.push(match entry.payload {
                EntryPayload::Blank => BatchResponse::default(),
                EntryPayload::Membership(membership) => {
                    self.membership = Membership::new(Some(entry.log_id), membership);
                    // Forces the state, and with it the membership, to be stored immediately.
                    self.pending_bytes = usize::MAX;
                    BatchResponse::default()
                }
                EntryPayload::Normal(batch) => {
                    if let Some(digest) = &batch.digest {
                        self.compare(digest, entry.log_id)?;
                    }
                    let size = serde_json::to_vec(&batch).map_err(Error::Encode)?.len();
                    self.pending_bytes = self.pending_bytes.saturating_add(size);
                    apply_batch(Arc::make_mut(&mut self.state), &batch, &mut effects)
                }
            });
            self.applied = Some(entry.log_id);
        }
        Ok((responses, effects))
    }
}

/// openraft's state machine over the core's [`State`]. Clones share it.
#[derive(Debug, Clone)]
pub struct StateMachine {
    file: Arc<SqliteFile>,
    /// Held during disk writes.
    live: Arc<Mutex<LiveState>>,
    /// The readers' view: updated from `live` after each write.
    published: Arc<RwLock<StoredState>>,
    changes: watch::Sender<u64>,
    health: watch::Sender<Health>,
    violations: watch::Sender<Vec<Violation>>,
}

/// Builds a snapshot of the state as of the builder's creation.
#[derive(Debug, Clone)]
pub struct SnapshotBuilder {
    machine: StateMachine,
    state: Arc<State>,
    applied: Option<LogId>,
    membership: Membership,
    /// The state is not fit to repair another one.
    pub(super) differs: bool,
}

impl StateMachine {
    /// Loads the stored state; the engine brings it up to date from the log.
    pub(crate) fn load(file: Arc<SqliteFile>) -> Result<Self, Error> {
        let sealed = file.read(|c| file.get_meta_bytes(c, STATE))?;
        let has_older_format = file.read(|c| file.has_older_format(c))?;
        let stored: StoredState = match &sealed {
            _ if has_older_format => format_change::load_older(&file, sealed.as_deref())?,
            Some(sealed) => file.unseal(STATE_PLACE, sealed)?,
            None => StoredState::default(),
        };

        let live = LiveState {
            state: Arc::clone(&stored.state),
            applied: stored.applied,
            membership: stored.membership.clone(),
            agreement: stored.agreement,
            stored: stored.applied.filter(|_| !has_older_format),
            stored_bytes: sealed.map_or(0, |s| s.len()),
            pending_bytes: 0,
            diverged: file.read(|c| file.get_meta(c, DIVERGED))?.unwrap_or(false),
            acknowledged: file.read(|c| file.get_meta(c, ACKNOWLEDGED))?,
        };

        let machine = Self {
            health: watch::channel(live.health()).0,
            live: Arc::new(Mutex::new(live)),
            published: Arc::new(RwLock::new(stored)),
            changes: watch::channel(0).0,
            violations: watch::channel(Vec::new()).0,
            file,
        };
        machine.verify()?;
        Ok(machine)
    }

    /// Returns the current state.
    pub(crate) fn state(&self) -> Arc<State> {
        Arc::clone(&self.read_published().state)
    }

    /// The log index of the applied membership.
    pub(crate) fn membership_index(&self) -> u64 {
        self.read_published().membership.log_id().map_or(0, |id| id.index)
    }

    /// Returns the ids of the members of the applied membership.
    pub(crate) fn members(&self) -> Vec<u64> {
        self.read_published().membership.nodes().map(|(id, _)| *id).collect()
    }

    /// Returns the last applied log id.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.read_published().applied
    }

    /// Watches the condition of the state.
    pub(crate) fn health(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    /// Waits until the state contains this entry. Fails if it never will.
    pub(crate) async fn wait_applied(&self, upto: Option<LogId>) -> Result<(), Error> {
        let mut changes = self.changes();
        let mut health = self.health();
        tokio::select! {
            biased;
            _ = changes.wait_for(|_| self.applied() >= upto) => Ok(()),
            _ = health.wait_for(|health| health.failed) => {
                Err(Error::Unusable("the state could not be written"))
            }
        }
    }

    /// Runs a state change for the engine on a blocking thread. The engine stops after a failure.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let machine = self.clone();
        let result = run_blocking(move || work(&machine)).await;
        result.inspect_err(|error| {
            tracing::error!(
                error = grayfin_proto::net::client::error_chain(error),
                "write the state"
            );
            self.health.send_modify(|health| health.failed = true);
        })
    }

    /// Applies log entries while the engine is not running.
    pub fn replay(&self, entries: Vec<Entry>) -> Result<(), Error> {
        self.apply_entries(entries).map(drop)
    }

    /// The same without a change of the file. Pass the result on to [`Self::reset`] or
    /// [`Self::flush`].
    pub(crate) fn replay_in_memory(&self, entries: Vec<Entry>) -> Result<Vec<Applied>, Error> {
        let mut live = self.lock_live();
        let (_, effects) = live.advance(entries)?;
        self.publish(live);
        self.report_violations(&effects);
        Ok(effects)
    }

    /// Changes the state of a stopped coordinator and makes it the start of a new log: no vote, no
    /// members, and a new instance id.
    pub(crate) fn reset(
        &self,
        unstored: &[Applied],
        change: impl FnOnce(&mut State) -> Applied,
    ) -> Result<(), Error> {
        let mut live = self.lock_live();
        let effect = change(Arc::make_mut(&mut live.state));
        debug_assert!(effect.violations.is_empty(), "{:?}", effect.violations);
        live.applied = None;
        live.membership = Membership::default();
        (live.diverged, live.acknowledged) = (false, None);
        live.agreement = Agreement::Agreed;

        self.file.write(Durability::Full, |connection| {
            self.store_effects(connection, unstored)?;
            for event in &effect.events {
                self.store_event(connection, event)?;
            }
            connection
                .execute_batch("DELETE FROM log; DELETE FROM meta")
                .map_err(|e| self.file.sql_error(e))?;
            self.store_state(connection, &mut live)
        })?;

        self.publish(live);
        self.file.checkpoint()
    }

    /// Fires after each applied entry.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Fires when an applied command broke an invariant.
    pub(crate) fn violations(&self) -> watch::Receiver<Vec<Violation>> {
        self.violations.subscribe()
    }

    /// Whether a stored event names this certificate as its author's. Reads every event.
    pub(crate) fn has_event_signed_with(&self, serial: &str) -> Result<bool, Error> {
        let query =
            "SELECT EXISTS(SELECT 1 FROM events WHERE json_extract(body, '$.signed_with') = ?1)";
        self.file.read(|connection| {
            connection
                .query_row(query, [serial], |row| row.get(0))
                .map_err(|e| self.file.sql_error(e))
        })
    }

    /// Reads events of a rollout in order.
    pub(crate) fn stored_events_from(
        &self,
        rollout: &RolloutId,
        from: Seq,
        max: usize,
    ) -> Result<Vec<StoredEvent>, Error> {
        let rollout = rollout.as_str();
        let bodies = self.file.read(|c| self.event_bodies(c, rollout, from, max))?;
        let decode =
            |json: String| Ok(StoredEvent { event: self.decode_event(rollout, &json)?, json });
        bodies.into_iter().map(decode).collect()
    }

    fn event_bodies(
        &self,
        connection: &Connection,
        rollout: &str,
        from: Seq,
        max: usize,
    ) -> Result<Vec<String>, Error> {
        let from = i64::try_from(from.0).unwrap_or(i64::MAX);
        let max = i64::try_from(max).unwrap_or(i64::MAX);
        connection
            .prepare_cached(
                "SELECT body FROM events WHERE rollout = ?1 AND seq >= ?2 ORDER BY seq LIMIT ?3",
            )
            .and_then(|mut s| s.query_map(params![rollout, from, max], |row| row.get(0))?.collect())
            .map_err(|e| self.file.sql_error(e))
    }

    fn rollouts_with_events(&self, connection: &Connection) -> Result<Vec<String>, Error> {
        connection
            .prepare("SELECT DISTINCT rollout FROM events")
            .and_then(|mut s| s.query_map([], |row| row.get(0))?.collect())
            .map_err(|e| self.file.sql_error(e))
    }

    /// Runs `work` in one durable transaction in which the state up to `upto` is stored too.
    pub(crate) fn with_durable_state(
        &self,
        upto: LogId,
        work: impl FnOnce(&Connection) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut live = self.lock_live();
        self.file.write(Durability::Full, |connection| {
            if live.stored < Some(upto) {
                self.store_state(connection, &mut live)?;
            }
            work(connection)
        })
    }

    /// Persists the current state, so that a clean shutdown leaves nothing to replay. That matters
    /// when the next start is a newer build.
    pub(crate) fn flush(&self, unstored: &[Applied]) -> Result<(), Error> {
        let mut live = self.lock_live();
        self.file.write(Durability::Full, |connection| {
            self.store_effects(connection, unstored)?;
            self.store_state(connection, &mut live)
        })?;
        self.file.checkpoint()
    }

    /// Verifies each rollout's hash chain of events and the checksum of every sealed value.
    fn verify(&self) -> Result<(), Error> {
        self.file.read(|connection| {
            if let Some(data) = self.file.get_meta_bytes(connection, SNAPSHOT_DATA)? {
                open_snapshot(&data)
                    .map_err(|detail| self.file.damaged_error("the snapshot", detail))?;
                self.file.get_meta::<SnapshotMeta>(connection, SNAPSHOT_META)?;
            }

            self.verify_event_chains(connection)
        })
    }

    /// Verifies that each stored event continues the hash chain of its rollout.
    fn verify_event_chains(&self, connection: &Connection) -> Result<(), Error> {
        for rollout in self.rollouts_with_events(connection)? {
            let log = self.event_bodies(connection, &rollout, Seq(0), usize::MAX)?;
            event_log::verify(log, &sha256_hex).map_err(|e| {
                self.file.damaged_error(format!("the events of rollout `{rollout}`"), e.to_string())
            })?;
        }
        Ok(())
    }

    fn decode_event(&self, rollout: &str, body: &str) -> Result<Event, Error> {
        serde_json::from_slice(body.as_bytes()).map_err(|e| {
            self.file.damaged_error(format!("an event of rollout `{rollout}`"), e.to_string())
        })
    }

    fn read_published(&self) -> RwLockReadGuard<'_, StoredState> {
        self.published.read()
    }

    fn lock_live(&self) -> MutexGuard<'_, LiveState> {
        self.live.lock()
    }

    /// Makes a written change visible to readers, and releases the lock.
    fn publish(&self, live: MutexGuard<'_, LiveState>) {
        let mut published = self.published.write();
        let previous = std::mem::replace(&mut *published, live.as_stored());
        drop(published);
        self.health.send_if_modified(|health| {
            let current = Health { failed: health.failed, ..live.health() };
            std::mem::replace(health, current) != current
        });
        // Readers are not blocked while the old state is freed.
        drop((live, previous));
    }

    fn store_state(&self, connection: &Connection, live: &mut LiveState) -> Result<(), Error> {
        if self.file.has_older_format(connection)? {
            self.adopt_format(connection, &live.state)?;
        }
        let sealed = seal(&live.as_stored())?;
        self.file.put_meta_bytes(connection, STATE, &sealed)?;
        live.stored = live.applied;
        live.stored_bytes = sealed.len();
        live.pending_bytes = 0;
        Ok(())
    }

    fn store_event(&self, connection: &Connection, event: &Event) -> Result<(), Error> {
        let body = event_log::encode(event);
        let seq = i64::try_from(event.seq.0).unwrap_or(i64::MAX);
        connection
            .prepare_cached("INSERT OR REPLACE INTO events(rollout, seq, body) VALUES(?1, ?2, ?3)")
            .and_then(|mut s| s.execute(params![event.rollout.as_str(), seq, body]))
            .map(drop)
            .map_err(|e| self.file.sql_error(e))
    }

    fn delete_events(&self, connection: &Connection, rollout: &RolloutId) -> Result<(), Error> {
        connection
            .prepare_cached("DELETE FROM events WHERE rollout = ?1")
            .and_then(|mut s| s.execute([rollout.as_str()]))
            .map(drop)
            .map_err(|e| self.file.sql_error(e))
    }

    fn store_effects(&self, connection: &Connection, effects: &[Applied]) -> Result<(), Error> {
        for effect in effects {
            for event in &effect.events {
                self.store_event(connection, event)?;
            }
            for rollout in &effect.forgotten {
                self.delete_events(connection, rollout)?;
            }
        }
        Ok(())
    }

    /// Replaces all events with those of a snapshot.
    fn replace_events(&self, connection: &Connection, events: &[String]) -> Result<(), Error> {
        connection.execute("DELETE FROM events", []).map_err(|e| self.file.sql_error(e))?;
        for body in events {
            let event = self.decode_event("of a received snapshot", body)?;
            let seq = i64::try_from(event.seq.0).unwrap_or(i64::MAX);
            connection
                .prepare_cached("INSERT INTO events(rollout, seq, body) VALUES(?1, ?2, ?3)")
                .and_then(|mut s| s.execute(params![event.rollout.as_str(), seq, body]))
                .map_err(|e| self.file.sql_error(e))?;
        }
        Ok(())
    }

    fn all_events(&self, connection: &Connection) -> Result<Vec<String>, Error> {
        connection
            .prepare("SELECT body FROM events ORDER BY rollout, seq")
            .and_then(|mut s| s.query_map([], |row| row.get(0))?.collect())
            .map_err(|e| self.file.sql_error(e))
    }

    fn store_snapshot(
        &self,
        connection: &Connection,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), Error> {
        self.file.put_meta(connection, SNAPSHOT_META, meta)?;
        self.file.put_meta_bytes(connection, SNAPSHOT_DATA, data)
    }

    /// Prepares a snapshot of the current state.
    pub(crate) fn snapshot_builder(&self) -> SnapshotBuilder {
        let published = self.read_published();
        SnapshotBuilder {
            state: Arc::clone(&published.state),
            applied: published.applied,
            membership: published.membership.clone(),
            differs: published.agreement.differs_at().is_some(),
            machine: self.clone(),
        }
    }

    fn apply_entries(&self, entries: Vec<Entry>) -> Result<Vec<BatchResponse>, Error> {
        let mut live = self.lock_live();
        let (responses, effects) = live.advance(entries)?;
        // Rewrite the whole state only when the commands since the last write reach its size.
        let is_state_due = live.pending_bytes >= live.stored_bytes.max(REWRITE_MIN);
        let has_effects =
            effects.iter().any(|it| !it.events.is_empty() || !it.forgotten.is_empty());
        if is_state_due || has_effects {
            self.file.write(Durability::Deferred, |connection| {
                self.store_effects(connection, &effects)?;
                if is_state_due { self.store_state(connection, &mut live) } else { Ok(()) }
            })?;
        }

        self.publish(live);
        self.report_violations(&effects);
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        Ok(responses)
    }

    fn report_violations(&self, effects: &[Applied]) {
        let violations: Vec<Violation> =
            effects.iter().flat_map(|e| e.violations.iter().cloned()).collect();
        // Debug builds panic, so that a test notices the violation even without a rollout to halt.
        debug_assert!(violations.is_empty(), "an invariant is broken: {violations:?}");
        if violations.is_empty() {
            return;
        }
        // Log only the first violations: later ones are their consequences.
        if self.violations.borrow().is_empty() {
            for Violation { id, detail } in &violations {
                tracing::error!(id, detail, "an invariant is broken");
            }
        }
        self.violations.send_replace(violations);
    }

    /// Replaces the state and the events with a received snapshot. A snapshot from before a restore
    /// is refused. If the snapshot brings a newer restore, the old state is saved first.
    fn install(&self, meta: &SnapshotMeta, data: &[u8]) -> Result<(), Error> {
        let (state, events) = decode_snapshot(data)
            .map_err(|detail| self.file.damaged_error("a received snapshot", detail))?;

        let mut live = self.lock_live();
        let (local, incoming) = (live.state.incarnation, state.incarnation);
        if is_restored(local) && incoming < local {
            return Err(Error::Unusable("the snapshot lacks the state that was restored"));
        }
        if live.applied.is_some() && is_restored(incoming) && incoming > local {
            self.save_copy()?;
        }

        let mut next = LiveState {
            state: Arc::new(state),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            diverged: live.diverged && !is_restored(incoming),
            agreement: live.agreement.after_snapshot(),
            ..live.clone()
        };
        self.file.write(Durability::Full, |connection| {
            self.replace_events(connection, &events)?;
            self.store_snapshot(connection, meta, data)?;
            self.file.put_meta(connection, DIVERGED, &next.diverged)?;
            self.store_state(connection, &mut next)
        })?;

        *live = next;
        self.publish(live);
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
        Ok(())
    }
}

fn apply_batch(state: &mut State, batch: &Batch, effects: &mut Vec<Applied>) -> BatchResponse {
    let mut responses = Vec::with_capacity(batch.commands.len());
    for command in &batch.commands {
        let applied = apply(state, command, &sha256_hex);
        responses.push(applied.response.clone());
        effects.push(applied);
    }
    BatchResponse { responses }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let published = self.read_published();
        Ok((published.applied, published.membership.clone()))
    }

    async fn apply<S>(&mut self, stream: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let items = stream.collect::<io::Result<Vec<_>>>().await?;
        let (entries, responders): (_, Vec<_>) = items.into_iter().unzip();
        let responses = self.run_blocking(|machine| machine.apply_entries(entries)).await?;
        // Only now can a reader see what the responses report.
        for (responder, response) in responders.into_iter().zip(responses) {
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_builder()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let meta = meta.clone();
        Ok(self.run_blocking(move |machine| machine.install(&meta, &data)).await?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let file = Arc::clone(&self.file);
        let read = run_blocking(move || {
            file.read(|connection| {
                // Without a transaction, a newer snapshot could be stored between the two reads.
                let transaction =
                    connection.unchecked_transaction().map_err(|e| file.sql_error(e))?;
                Ok(file
                    .get_meta(&transaction, SNAPSHOT_META)?
                    .zip(file.get_meta_bytes(&transaction, SNAPSHOT_DATA)?))
            })
        });
        Ok(read.await?.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

impl SnapshotBuilder {
    /// Encodes the snapshot without storing it.
    pub(crate) fn encode(&self) -> Result<(SnapshotMeta, Vec<u8>), Error> {
        // Events that were stored since may be among them: applying the log on top of the
        // snapshot stores the same ones again.
        let events = self.machine.file.read(|c| self.machine.all_events(c))?;
        Ok((snapshot_meta(self.applied, &self.membership), encode_snapshot(&self.state, &events)?))
    }

    fn build(&self) -> Result<Snapshot, Error> {
        let file = &self.machine.file;
        let (meta, data) = self.encode()?;
        file.write(Durability::Full, |connection| {
            // Another snapshot may have come from the leader, or with a repair, while this one was
            // built.
            let stored: Option<SnapshotMeta> = file.get_meta(connection, SNAPSHOT_META)?;
            if stored.is_some_and(|stored| stored.last_log_id >= meta.last_log_id) {
                return Ok(());
            }
            self.machine.store_snapshot(connection, &meta, &data)
        })?;
        Ok(Snapshot { meta, snapshot: data })
    }
}

fn snapshot_meta(applied: Option<LogId>, membership: &Membership) -> SnapshotMeta {
    SnapshotMeta { last_log_id: applied, last_membership: membership.clone() }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let builder = self.clone();
        Ok(run_blocking(move || builder.build()).await?)
    }
}

// A snapshot: the state on the first line, then one event a line, sealed as a whole.
//
// Events travel as the texts that were stored, so that hashes stay what they are.

fn encode_snapshot(state: &State, events: &[String]) -> Result<Vec<u8>, Error> {
    let mut out = serde_json::to_vec(state).map_err(Error::Encode)?;
    for event in events {
        // JSON writes a line break within a text as `\n`, so it can't be mistaken for ours.
        out.push(b'\n');
        out.extend_from_slice(event.as_bytes());
    }
    Ok(seal_bytes(&out))
}

/// Checks a snapshot's seal.
fn open_snapshot(data: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(open_seal(data)?).map_err(|e| e.to_string())
}

fn decode_snapshot(data: &[u8]) -> Result<(State, Vec<String>), String> {
    let mut lines = open_snapshot(data)?.lines();
    let state = lines.next().ok_or("it is empty")?;
    let state = serde_json::from_slice(state.as_bytes()).map_err(|e| format!("its state: {e}"))?;
    Ok((state, lines.map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[test]
    fn state_readers_do_not_wait_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let file = SqliteFile::open(&dir.path().join("state")).unwrap();
        let machine = StateMachine::load(Arc::new(file)).unwrap();
        let reader = machine.clone();
        let writes = |_: &Connection| {
            let (say, said) = mpsc::channel();
            std::thread::spawn(move || say.send(reader.state().rollouts.len()));
            assert_eq!(said.recv_timeout(Duration::from_secs(60)), Ok(0));
            Ok(())
        };
        machine.with_durable_state(crate::raft::log_id(0, 0, 0), writes).unwrap();
    }
}
