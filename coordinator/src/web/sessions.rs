//! The sessions of browsers. Each is a file in the coordinator's state directory, so it outlasts a
//! restart. Ending one deletes its file, which works on a full disk too.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use grayfin_proto::util::atomic_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// How long a session lasts, unless its certificate expires earlier.
pub(super) const SESSION_MS: u64 = 7 * 24 * 3_600_000;

/// How far the clock may have been set back since a session began.
const CLOCK_STEP_MS: u64 = 5 * 60_000;

/// The maximum number of sessions per user; the one that expires first is ended.
const SESSIONS_MAX: usize = 64;

const DIR_NAME: &str = "web-sessions";

/// An authenticated user of the web UI.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Principal {
    pub(super) name: String,
    pub(super) is_operator: bool,
    pub(super) serial: String,
    /// Milliseconds since 1970.
    pub(super) until_ms: u64,
}

impl Principal {
    pub(super) fn can_view(&self, revoked: &BTreeSet<String>, now_ms: u64) -> bool {
        // A session that expires later began under a clock that was far ahead.
        let latest_ms = now_ms.saturating_add(SESSION_MS + CLOCK_STEP_MS);
        now_ms < self.until_ms && self.until_ms <= latest_ms && !revoked.contains(&self.serial)
    }
}

/// The open sessions by their IDs, which are file names. Only [`Self::get`] does not block.
#[derive(Debug)]
pub(super) struct Sessions {
    dir: PathBuf,
    open: Mutex<BTreeMap<String, Principal>>,
}

impl Sessions {
    /// A session that cannot be read has ended.
    pub(super) fn load(state_dir: &Path) -> Self {
        let dir = state_dir.join(DIR_NAME);
        let read = |entry: fs::DirEntry| {
            let principal = serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?;
            Some((entry.file_name().into_string().ok()?, principal))
        };
        let open = fs::read_dir(&dir).into_iter().flatten().flatten().filter_map(read).collect();
        Self { dir, open: Mutex::new(open) }
    }

    pub(super) fn get(&self, id: &str) -> Option<Principal> {
        self.open.lock().get(id).cloned()
    }

    /// After an error the session is open all the same, until the coordinator restarts.
    pub(super) fn begin(&self, id: &str, principal: &Principal, now_ms: u64) -> io::Result<()> {
        let evicted = self.find_evicted(&principal.name, now_ms);
        self.open.lock().insert(id.to_owned(), principal.clone());
        evicted.iter().try_for_each(|id| self.end(id))?;

        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        atomic_file::write(&self.dir.join(id), &serde_json::to_vec(principal)?, 0o600)
    }

    /// The sessions that have expired, and those that leave this user no room for another.
    fn find_evicted(&self, user: &str, now_ms: u64) -> Vec<String> {
        let open = self.open.lock();
        let (expired, mut valid): (Vec<_>, Vec<_>) =
            open.iter().partition(|(_, it)| it.until_ms <= now_ms);
        valid.retain(|(_, it)| it.name == user);
        valid.sort_by_key(|(_, it)| std::cmp::Reverse(it.until_ms));
        let surplus = valid.into_iter().skip(SESSIONS_MAX - 1);
        expired.into_iter().chain(surplus).map(|(id, _)| id.clone()).collect()
    }

    /// After an error the session has ended only until the coordinator restarts.
    pub(super) fn end(&self, id: &str) -> io::Result<()> {
        if self.open.lock().remove(id).is_none() {
            return Ok(());
        }
        match fs::remove_file(self.dir.join(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| File::open(&self.dir)?.sync_all()),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::web) fn viewer(until_ms: u64) -> Principal {
        Principal { name: "ann".to_owned(), is_operator: false, serial: "3f".to_owned(), until_ms }
    }

    #[test]
    fn a_session_lasts_a_week_at_most_and_ends_with_its_certificate() {
        let may = |until_ms| viewer(until_ms).can_view(&BTreeSet::new(), 1_000);
        let ends = [1_000, 1_001, 1_000 + SESSION_MS, 2 * SESSION_MS, u64::MAX];
        assert_eq!(ends.map(may), [false, true, true, false, false]);
        assert!(!viewer(9).can_view(&BTreeSet::from(["3f".to_owned()]), 8));
    }

    #[test]
    fn old_sessions_leave_no_files_and_a_user_evicts_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let sessions = Sessions::load(dir.path());
        let bob = |until_ms| Principal { name: "bob".to_owned(), ..viewer(until_ms) };
        sessions.begin("expired", &bob(5), 0).unwrap();
        sessions.begin("other", &bob(50), 0).unwrap();
        for until_ms in 100..170 {
            sessions.begin(&until_ms.to_string(), &viewer(until_ms), 10).unwrap();
        }

        assert_eq!(fs::read_dir(dir.path().join(DIR_NAME)).unwrap().count(), SESSIONS_MAX + 1);
        let loaded = Sessions::load(dir.path());
        let are_open = ["expired", "other", "105", "106"].map(|id| loaded.get(id).is_some());
        assert_eq!(are_open, [false, true, false, true]);
    }
}
