//! Fail points: named places where a test can kill or suspend the process.
//!
//! Debug builds only; release builds contain none. `GRAYFIN_FAILPOINT=NAME[:N],…` makes the process
//! exit with code `EXIT_CODE` when it hits one of the points NAME for the N-th time (1 by default).
//! `GRAYFIN_STOPPOINTS=NAME,NAME,…` suspends the process (SIGSTOP) when it first hits each of these
//! points, so that a test can do something meanwhile and then resume it (SIGCONT). Coordinator and
//! host agent each list their points: `fail-points` prints them.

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
pub const VARIABLE: &str = TestSwitch::FailPoint.env_var();

/// The environment variable that names the stop points, at which the process suspends itself.
pub const STOPS: &str = TestSwitch::StopPoints.env_var();

/// The log target of this module; debug builds trace every fail point that is hit.
pub const TARGET: &str = "grayfin_failpoint";

/// In this time a process that was sent SIGSTOP has stopped.
const STOPS_WITHIN: Duration = Duration::from_millis(500);

/// A fail point that a test has enabled, with the hits left until it fires.
struct ArmedFailPoint {
    name: String,
    hits_left: AtomicU32,
}

impl ArmedFailPoint {
    /// Parses `NAME[:N],…`.
    fn parse_list(text: &str) -> Vec<Self> {
        let arm = |spec: &str| {
            let (name, times) = spec.rsplit_once(':').unwrap_or((spec, "1"));
            let hits_left = AtomicU32::new(times.parse().unwrap_or(1));
            Self { name: name.to_owned(), hits_left }
        };
        text.split(',').filter(|it| !it.is_empty()).map(arm).collect()
    }

    /// Counts a hit if `parts` name this fail point. True on the N-th hit.
    fn record_hit(&self, parts: &[&str]) -> bool {
        self.name.split('.').eq(parts.iter().flat_map(|part| part.split('.')))
            && self.hits_left.fetch_sub(1, Ordering::SeqCst) == 1
    }
}

fn armed_fail_points() -> &'static [ArmedFailPoint] {
    static ARMED: OnceLock<Vec<ArmedFailPoint>> = OnceLock::new();
    ARMED.get_or_init(|| {
        ArmedFailPoint::parse_list(&TestSwitch::FailPoint.value().unwrap_or_default())
    })
}

/// Counts a hit of the fail point named by `parts`, and returns whether the process should exit
/// now.
pub fn should_fail_at(parts: &[&str]) -> bool {
    if cfg!(debug_assertions) {
        // For tests that check which fail points a run hits.
        tracing::trace!(target: TARGET, place = parts.join("."), "passed");
    }
    armed_fail_points().iter().any(|armed| armed.record_hit(parts))
}

/// Removes the point from the pending stop points, and returns whether it was one.
fn take_stop_point(parts: &[&str]) -> bool {
    static LEFT: OnceLock<Mutex<Vec<String>>> = OnceLock::new();
    let pending = LEFT.get_or_init(|| {
        let text = TestSwitch::StopPoints.value();
        let names = text.as_deref().unwrap_or_default().split(',').filter(|name| !name.is_empty());
        Mutex::new(names.map(str::to_owned).collect())
    });
    let mut pending = pending.lock();
    let index = pending.iter().position(|name| *name == parts.join("."));
    index.map(|index| pending.remove(index)).is_some()
}

#[expect(clippy::disallowed_methods, reason = "nothing may run while it is stopped")]
fn wait_for_stop() {
    std::thread::sleep(STOPS_WITHIN);
}

/// Suspends the process until SIGCONT. Another thread may take the signal, so this one must not
/// continue until the whole process has stopped.
fn suspend_process(place: &str) {
    tracing::warn!(target: TARGET, place, "stop point reached");
    let pid = rustix::process::getpid();
    if let Err(error) = rustix::process::kill_process(pid, rustix::process::Signal::STOP) {
        tracing::error!(target: TARGET, place, %error, "the process cannot stand still");
    }
    wait_for_stop();
}

/// Suspends or exits the process if a test has armed this point. Steps may have their own points,
/// named `step.NAME.WHAT`.
pub fn hit_fail_point(parts: &[&str]) {
    if take_stop_point(parts) {
        suspend_process(&parts.join("."));
    }
    if should_fail_at(parts) {
        exit_at_fail_point(&parts.join("."));
    }
}

/// Exits immediately, without unwinding, flushing or a graceful shutdown.
#[expect(clippy::exit, reason = "a fail point stands in for kill -9")]
pub fn exit_at_fail_point(place: &str) -> ! {
    tracing::error!(target: TARGET, place, "fail point reached");
    std::process::exit(EXIT_CODE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fail_point_fires_at_its_own_place_and_only_the_nth_time() {
        assert!(ArmedFailPoint::parse_list("").is_empty());
        let armed = ArmedFailPoint::parse_list("ledger.made.before:2,act.tidy.after");
        let fires = |parts: &[&str]| armed.iter().any(|it| it.record_hit(parts));
        assert!(!fires(&["ledger.made", "after"]) && !fires(&["ledger.made"]));
        assert_eq!([(); 3].map(|()| fires(&["ledger.made", "before"])), [false, true, false]);
        assert!(fires(&["act", "tidy", "after"]));
    }
}
