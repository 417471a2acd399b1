//! The wall clock, for display and for maintenance windows. Ages and deadlines use monotonic
//! clocks.

use std::{
    fs,
    path::PathBuf,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

use grayfin_types::{rule::TestSwitch, text::millis};

/// The clock skew that a test injects ([`TestSwitch::ClockOffset`]): milliseconds, or the path of a
/// file that holds them and may change at any time.
#[derive(Debug)]
enum ClockOffset {
    Fixed(i64),
    File(PathBuf),
}

/// Returns Unix milliseconds; 0 if the clock is before 1970. It may jump.
pub fn wall_ms() -> u64 {
    system_ms().saturating_add_signed(offset_ms())
}

/// Unix milliseconds by the real system clock, which certificates are checked against and no test
/// skews.
pub fn system_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The clock skew that a test simulates. The switch holds a number, or the path of a file with one.
fn offset_ms() -> i64 {
    static SKEW: OnceLock<ClockOffset> = OnceLock::new();
    let skew = SKEW.get_or_init(|| {
        let text = TestSwitch::ClockOffset.value().unwrap_or_default();
        if text.starts_with('/') {
            ClockOffset::File(PathBuf::from(text))
        } else {
            ClockOffset::Fixed(text.parse().unwrap_or(0))
        }
    });

    match skew {
        ClockOffset::Fixed(offset) => *offset,
        ClockOffset::File(file) => {
            let text = fs::read_to_string(file).unwrap_or_default();
            text.trim().parse().unwrap_or(0)
        }
    }
}
