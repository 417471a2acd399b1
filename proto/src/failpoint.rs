//! Fail points: named places where a test can end the process at once, or let it stand still.
//!
//! Debug builds only; release builds contain none. `GRAYFIN_FAILPOINT=NAME[:N],…` ends the process
//! with code `EXIT_CODE` when it reaches one of the places NAME for the N-th time (1 by default).
//! `GRAYFIN_STOPPOINTS=NAME,NAME,…` makes the process stand still (SIGSTOP) when it first reaches
//! each of these places, so that a test can do something meanwhile and let it go on (SIGCONT).
//! Coordinator and host agent each list their places: `fail-points` prints them.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use grayfin_types::rule::TestSwitch;
use parking_lot::Mutex;

/// The exit code of a process that reached its fail point.
pub const EXIT_CODE: i32 = 77;

/// The environment variable that names the fail point.
pub const VARIABLE: &str = TestSwitch::FailPoint.variable();

/// The environment variable that names the places at which the process stands still.
pub const STOPS: &str = TestSwitch::StopPoints.variable();

/// The target of what is logged here; in debug builds each passed place is traced.
pub const TARGET: &str = "grayfin_failpoint";

/// In this time a process that was sent SIGSTOP has stopped.
const STOPS_WITHIN: Duration = Duration::from_millis(500);

/// A fail point that a test has enabled, with the passes left until it fires.
struct ArmedFailPoint {
    name: String,
    left: AtomicU32,
}

impl ArmedFailPoint {
    /// Reads `NAME[:N],…`.
    fn all(text: &str) -> Vec<Self> {
        let arm = |place: &str| {
            let (name, times) = place.rsplit_once(':').unwrap_or((place, "1"));
            let left = AtomicU32::new(times.parse().unwrap_or(1));
            Self { name: name.to_owned(), left }
        };
        text.split(',').filter(|it| !it.is_empty()).map(arm).collect()
    }

    /// Counts a pass of the place made of these parts. True if it is this one, and for the N-th time.
    fn fires(&self, parts: &[&str]) -> bool {
        self.name.split('.').eq(parts.iter().flat_map(|part| part.split('.')))
            && self.left.fetch_sub(1, Ordering::SeqCst) == 1
    }
}

fn armed() -> &'static [ArmedFailPoint] {
    static ARMED: OnceLock<Vec<ArmedFailPoint>> = OnceLock::new();
    ARMED.get_or_init(|| ArmedFailPoint::all(&TestSwitch::FailPoint.value().unwrap_or_default()))
}

/// Tells whether the process should end now, at the place made of these parts.
pub fn is_fail_point(parts: &[&str]) -> bool {
    if cfg!(debug_assertions) {
        // For tests that ask which places a run passes.
        tracing::trace!(target: TARGET, place = parts.join("."), "passed");
    }
    armed().iter().any(|armed| armed.fires(parts))
}

/// Takes a place off the list of those at which the process stands still, if it is on it.
fn is_stop(parts: &[&str]) -> bool {
    static LEFT: OnceLock<Mutex<Vec<String>>> = OnceLock::new();
    let left = LEFT.get_or_init(|| {
        let text = TestSwitch::StopPoints.value();
        let names = text.as_deref().unwrap_or_default().split(',').filter(|name| !name.is_empty());
        Mutex::new(names.map(str::to_owned).collect())
    });
    let mut left = left.lock();
    let place = left.iter().position(|name| *name == parts.join("."));
    place.map(|place| left.remove(place)).is_some()
}

#[expect(clippy::disallowed_methods, reason = "nothing may run while it is stopped")]
fn wait_for_stop() {
    std::thread::sleep(STOPS_WITHIN);
}

/// Stands still until somebody sends SIGCONT. Another thread than this one may be the one that
/// takes the signal, and this one must not run on until the whole process has stopped.
fn stand_still(place: &str) {
    tracing::warn!(target: TARGET, place, "stop point reached");
    let own = rustix::process::getpid();
    if let Err(error) = rustix::process::kill_process(own, rustix::process::Signal::STOP) {
        tracing::error!(target: TARGET, place, %error, "the process cannot stand still");
    }
    wait_for_stop();
}

/// Ends the process if this is the place, or lets it stand still. Steps may have places of their
/// own, named `step.NAME.WHAT`.
pub fn pass_fail_point(parts: &[&str]) {
    if is_stop(parts) {
        stand_still(&parts.join("."));
    }
    if is_fail_point(parts) {
        end_at_fail_point(&parts.join("."));
    }
}

/// Ends the process at once, without unwinding, flushing or saying goodbye.
#[expect(clippy::exit, reason = "a fail point stands in for kill -9")]
pub fn end_at_fail_point(place: &str) -> ! {
    tracing::error!(target: TARGET, place, "fail point reached");
    std::process::exit(EXIT_CODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fail_point_fires_at_its_own_place_and_only_the_nth_time() {
        assert!(ArmedFailPoint::all("").is_empty());
        let armed = ArmedFailPoint::all("ledger.made.before:2,act.tidy.after");
        let fires = |parts: &[&str]| armed.iter().any(|it| it.fires(parts));
        assert!(!fires(&["ledger.made", "after"]) && !fires(&["ledger.made"]));
        assert_eq!([(); 3].map(|()| fires(&["ledger.made", "before"])), [false, true, false]);
        assert!(fires(&["act", "tidy", "after"]));
    }
}
