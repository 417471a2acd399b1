//! Amounts and lengths of time, as people read them.

use std::time::Duration;

use grayfin_types::text::{
    format_bytes, format_count, format_duration, format_estimate, format_progress, millis,
    pluralize,
};

#[test]
fn quantities_are_short() {
    for (value, text) in
        [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1_610_612_736, "1.5 GiB")]
    {
        assert_eq!(format_bytes(value), text);
    }
    assert_eq!(format_bytes(1_048_575), "1023.9 KiB");
    assert!(format_bytes(u64::MAX).ends_with(" TiB"));
    for (value, text) in [(999, "999"), (1_000, "1,000"), (1_234_567, "1,234,567")] {
        assert_eq!(format_count(value), text);
    }
    assert_eq!(
        (pluralize(1, "host").as_str(), pluralize(3, "host").as_str()),
        ("1 host", "3 hosts")
    );
}

#[test]
fn a_part_names_its_unit_once() {
    for ((done, total, unit), text) in [
        ((1 << 30, 3 << 30, "bytes"), "1.0 of 3.0 GiB"),
        ((5 << 20, 3 << 30, "bytes"), "5.0 MiB of 3.0 GiB"),
        ((5 << 20, 0, "bytes"), "5.0 MiB"),
        ((7, 5, "files"), "7 files"),
        ((1_200, 5_000, "files"), "1,200 of 5,000 files"),
        ((6_500, 16_000, "ms"), "6 of 16 s"),
        ((0, 60_000, "ms"), "0 of 60 s"),
        ((250, 1_600, "ms"), "0.2 of 1.6 s"),
        ((80_000, 600_000, "ms"), "1m 20s of 10m 00s"),
    ] {
        assert_eq!(format_progress(done, total, unit), text);
    }
}

#[test]
fn an_estimate_is_rough() {
    for (ms, text) in
        [(0, "1 min"), (61_000, "2 min"), (3_540_000, "59 min"), (4_800_000, "1 h 20 min")]
    {
        assert_eq!(format_estimate(ms), text);
    }
}

#[test]
fn lengths_of_time_are_short() {
    for (value, text) in [
        (0, "0 ms"),
        (99, "99 ms"),
        (100, "0.1 s"),
        (9_950, "9.9 s"),
        (59_999, "59 s"),
        (61_000, "1m 01s"),
        (3_660_000, "1h 01m"),
    ] {
        assert_eq!(format_duration(value), text);
    }
    assert_eq!(millis(Duration::MAX), u64::MAX);
    assert_eq!(millis(Duration::from_secs(2)), 2_000);
}
