//! Who is connected, and who is locked out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// When wrong passwords lock a user out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockoutPolicy {
    /// So many of them.
    pub(crate) attempts: u32,
    /// They count for this long, and the user stays locked out for as long.
    pub(crate) time: Duration,
}

/// A user's name, and the address that the user comes from.
pub(crate) type LoginKey = (String, IpAddr);

/// One client connection.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    pub(crate) remote: SocketAddr,
    pub(crate) session: String,
    pub(crate) user: String,
    /// What runs now, and since when.
    pub(crate) running: Option<(String, i64)>,
}

/// All client connections, and wrong passwords.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    open: Mutex<BTreeMap<u64, Connection>>,
    wrong: Mutex<BTreeMap<LoginKey, FailedLogins>>,
}

#[derive(Debug, Default)]
struct FailedLogins {
    times: VecDeque<Instant>,
    locked_at: Option<Instant>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    match mutex.lock() {
        Ok(guard) => guard,
        Err(poisoned) => poisoned.into_inner(),
    }
}

impl Sessions {
    pub(crate) fn register(&self, number: u64, connection: Connection) {
        locked(&self.open).insert(number, connection);
    }

    pub(crate) fn unregister(&self, number: u64) {
        locked(&self.open).remove(&number);
    }

    /// Something about it changed.
    pub(crate) fn update(&self, number: u64, change: impl FnOnce(&mut Connection)) {
        if let Some(connection) = locked(&self.open).get_mut(&number) {
            change(connection);
        }
    }

    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        locked(&self.open).len()
    }

    /// How many run something.
    pub(crate) fn running(&self) -> usize {
        locked(&self.open).values().filter(|c| c.running.is_some()).count()
    }

    pub(crate) fn all(&self) -> Vec<Connection> {
        locked(&self.open).values().cloned().collect()
    }

    /// Is this user locked out?
    pub(crate) fn is_locked(&self, who: &LoginKey, lock: &LockoutPolicy) -> bool {
        let wrong = locked(&self.wrong);
        wrong.get(who).and_then(|w| w.locked_at).is_some_and(|at| at.elapsed() < lock.time)
    }

    pub(crate) fn record_failed_login(&self, who: &LoginKey, lock: &LockoutPolicy) {
        let mut wrong = locked(&self.wrong);
        let wrong = wrong.entry(who.clone()).or_default();
        wrong.times.retain(|at| at.elapsed() < lock.time);
        wrong.times.push_back(Instant::now());
        if u32::try_from(wrong.times.len()).is_ok_and(|times| times >= lock.attempts) {
            wrong.locked_at = Some(Instant::now());
            wrong.times.clear();
        }
    }

    pub(crate) fn record_successful_login(&self, who: &LoginKey) {
        locked(&self.wrong).remove(who);
    }
}
