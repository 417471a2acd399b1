//! DolphinDB's scheduled jobs, and when they run. Times are Unix milliseconds by the clock of the
//! job's host.

use std::collections::BTreeSet;

use jiff::{Timestamp, tz::Offset};
use serde::{Deserialize, Serialize};

use crate::{NodeAlias, text::quoted};

/// A job may start at any moment of its minute.
pub const MINUTE_MS: u64 = 60_000;
pub const DAY_MS: u64 = 1_440 * MINUTE_MS;

/// A clock that jumps must not make a list of runs endless.
const DAYS_MAX: usize = 400;

/// Jobs named in a sentence; the report has all.
const NAMED_MAX: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledJob {
    pub node: NodeAlias,
    pub id: String,
    /// The node's time zone. The other fields are in its local time.
    pub utc_offset_minutes: i16,
    /// Days since 1970.
    pub first_day: i64,
    pub last_day: i64,
    /// Sunday is 0. Empty unless the job is weekly.
    pub weekdays: BTreeSet<i8>,
    /// Empty unless the job is monthly.
    pub month_days: BTreeSet<i8>,
    /// Minutes of the day.
    pub minutes: BTreeSet<u16>,
}

impl ScheduledJob {
    /// The runs whose minute overlaps a period, in order.
    pub fn runs(&self, from_ms: u64, until_ms: u64) -> impl Iterator<Item = u64> {
        let offset_ms = i64::from(self.utc_offset_minutes) * 60_000;
        let local_day = |at_ms: u64| at_ms.saturating_add_signed(offset_ms) / DAY_MS;
        (local_day(from_ms)..=local_day(until_ms))
            .take(DAYS_MAX)
            .filter(|day| self.runs_on(*day).unwrap_or(false))
            .flat_map(|day| {
                self.minutes.iter().map(move |minute| day * DAY_MS + u64::from(*minute) * MINUTE_MS)
            })
            .map(move |local_ms| local_ms.saturating_add_signed(-offset_ms))
            .filter(move |at_ms| from_ms < at_ms + MINUTE_MS && *at_ms < until_ms)
    }

    /// Whether this is the last quarter of a run's minute.
    pub fn is_minute_ending(&self, now_ms: u64) -> bool {
        self.runs(now_ms, now_ms).any(|at_ms| now_ms - at_ms >= MINUTE_MS * 3 / 4)
    }

    fn runs_on(&self, day: u64) -> Option<bool> {
        let date = Offset::UTC.to_datetime(timestamp(day * DAY_MS)?).date();
        let allows = |days: &BTreeSet<i8>, day| days.is_empty() || days.contains(&day);
        Some(
            (self.first_day..=self.last_day).contains(&i64::try_from(day).ok()?)
                && allows(&self.weekdays, date.weekday().to_sunday_zero_offset())
                && allows(&self.month_days, date.day()),
        )
    }

    /// Formats a time as the node's clock shows it.
    pub fn format_time(&self, at_ms: u64) -> String {
        let offset =
            Offset::from_seconds(i32::from(self.utc_offset_minutes) * 60).unwrap_or(Offset::UTC);
        let time = timestamp(at_ms).unwrap_or_default().to_zoned_datetime(offset.to_time_zone());
        time.strftime("%Y-%m-%dT%H:%M%:z").to_string()
    }
}

fn timestamp(at_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(at_ms).ok()?).ok()
}

/// The runs of one job that fell into its host's downtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedRuns {
    pub node: NodeAlias,
    pub job: String,
    pub count: u64,
    /// The first and the last of them, by the node's clock.
    pub first: String,
    pub last: String,
}

impl MissedRuns {
    pub fn describe(&self) -> String {
        let Self { node, job, count, first, last } = self;
        if *count == 1 {
            format!("{node}/{job} ({first})")
        } else {
            format!("{node}/{job} ({count}×, {first} … {last})")
        }
    }
}

pub fn describe_missed(missed: &[MissedRuns]) -> Option<String> {
    let mut names: Vec<String> = missed.iter().take(NAMED_MAX).map(MissedRuns::describe).collect();
    names.extend((missed.len() > NAMED_MAX).then(|| "…".to_owned()));
    let jobs = quoted(&names.join(", "));
    (!missed.is_empty()).then(|| format!("these scheduled jobs were probably missed: {jobs}"))
}
