//! Reads when a node's scheduled jobs run.
//!
//! The manual does not say how several times or days are returned, so rows, vectors and text are
//! all accepted.

use std::collections::BTreeSet;

use grayfin_proto::util::clock::wall_ms;
use grayfin_types::{NodeAlias, host::NodeSpec, scheduled_jobs::ScheduledJob};

use crate::{
    ddb::{
        CallOptions, DataType, Table, Value, Vector,
        catalogue::{GET_JOB_SCHEDULES, NOW},
    },
    probe::{Prober, memory::OBJECTS_MAX},
};

#[derive(Debug, Default)]
pub(super) struct JobList {
    pub(super) jobs: Vec<ScheduledJob>,
    pub(super) is_complete: bool,
}

impl Prober {
    /// `None` if a call fails.
    pub(super) async fn query_scheduled_jobs(&self, spec: &NodeSpec) -> Option<JobList> {
        let call = CallOptions::urgent(self.0.options.probe);
        let response =
            self.0.pool.query(spec, &GET_JOB_SCHEDULES, &[Value::text("%")], &call).await.ok()?;
        let table = response.table()?;
        if table.rows == 0 {
            return Some(JobList { jobs: Vec::new(), is_complete: true });
        }
        let local_ms = self.0.pool.query(spec, &NOW, &[], &call).await.ok()?.integer()?;
        Some(parse_jobs(&spec.alias, table, utc_offset_minutes(local_ms, wall_ms())?))
    }
}

/// The node shares this host's clock, but perhaps not its time zone. Zones differ by quarters of an
/// hour.
fn utc_offset_minutes(local_ms: i64, utc_ms: u64) -> Option<i16> {
    const QUARTER_MS: i64 = 900_000;
    let quarters =
        local_ms.checked_sub_unsigned(utc_ms)?.checked_add(QUARTER_MS / 2)?.div_euclid(QUARTER_MS);
    i16::try_from(quarters * 15).ok().filter(|minutes| (-1_440..=1_440).contains(minutes))
}

fn parse_jobs(node: &NodeAlias, table: &Table, utc_offset_minutes: i16) -> JobList {
    let mut list = JobList { jobs: Vec::new(), is_complete: true };
    let mut indexes = std::collections::HashMap::<String, usize>::new();
    for row in 0..table.rows {
        let Some(job) = parse_job(node, table, row, utc_offset_minutes) else {
            list.is_complete = false;
            continue;
        };
        if let Some(existing) = indexes.get(&job.id).and_then(|it| list.jobs.get_mut(*it)) {
            existing.minutes.extend(job.minutes);
            existing.weekdays.extend(job.weekdays);
            existing.month_days.extend(job.month_days);
        } else if list.jobs.len() < OBJECTS_MAX {
            indexes.insert(job.id.clone(), list.jobs.len());
            list.jobs.push(job);
        } else {
            list.is_complete = false;
        }
    }
    list
}

fn parse_job(
    node: &NodeAlias,
    table: &Table,
    row: usize,
    utc_offset_minutes: i16,
) -> Option<ScheduledJob> {
    let day = |name| table.column(name).filter(|it| it.kind == DataType::Date)?.integer(row);
    let days = |range: std::ops::RangeInclusive<i8>| {
        parse_list(table.column("days")?, row, |_, text| {
            text.parse().ok().filter(|day| range.contains(day))
        })
    };

    let frequency = table.column("frequency")?;
    // The frequency is a letter for daily, weekly or monthly. A CHAR arrives as its ASCII code.
    let code = frequency.integer(row).and_then(|code| u8::try_from(code).ok());
    let letter = code.or_else(|| frequency.str(row)?.bytes().find(u8::is_ascii_alphabetic))?;
    let (weekdays, month_days) = match letter.to_ascii_uppercase() {
        b'D' => (BTreeSet::new(), BTreeSet::new()),
        b'W' => (days(0..=6)?, BTreeSet::new()),
        b'M' => (BTreeSet::new(), days(1..=31)?),
        _ => return None,
    };

    let times = table.column("scheduleTime").or_else(|| table.column("scheduledTime"))?;
    Some(ScheduledJob {
        node: node.clone(),
        id: table.column("jobId")?.str(row)?.to_owned(),
        utc_offset_minutes,
        first_day: day("startDate")?,
        last_day: day("endDate")?,
        weekdays,
        month_days,
        minutes: parse_list(times, row, parse_minute)?,
    })
}

/// Parses each item of a cell. `None` if there is none, if one is unreadable, or if the text is cut
/// short.
fn parse_list<T: Ord>(
    column: &Vector,
    row: usize,
    parse: impl Fn(DataType, &str) -> Option<T>,
) -> Option<BTreeSet<T>> {
    let (kind, text) = match column.value(row).and_then(Value::vector) {
        Some(items) => (items.kind, items.to_strings().join(" ")),
        None => (column.kind, column.text_at(row)?.into_owned()),
    };
    let items = text.split([' ', ',', '[', ']', '(', ')']).filter(|item| !item.is_empty());
    items.map(|item| parse(kind, item)).collect::<Option<BTreeSet<T>>>().filter(|it| !it.is_empty())
}

/// A MINUTE as its number, or `17:30m`.
fn parse_minute(kind: DataType, text: &str) -> Option<u16> {
    if kind == DataType::Minute {
        return text.parse().ok().filter(|minute| *minute < 1_440);
    }
    let time = jiff::civil::Time::strptime("%H:%M", text.trim_end_matches('m')).ok()?;
    u16::try_from(i16::from(time.hour()) * 60 + i16::from(time.minute())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ddb::Data;

    fn typed(kind: DataType, values: &[i32]) -> Vector {
        Vector { kind, ..Vector::int(values.to_vec()) }
    }

    fn parse(frequency: Vector, time_column: &str, times: Vector, days: Vector) -> JobList {
        let rows = frequency.len();
        let columns = [
            ("jobId", Vector::text(vec!["pnl"; rows])),
            ("startDate", typed(DataType::Date, &vec![1; rows])),
            ("endDate", typed(DataType::Date, &vec![9; rows])),
            ("frequency", frequency),
            (time_column, times),
            ("days", days),
        ];
        let columns = columns.map(|(name, column)| (name.to_owned(), column)).to_vec();
        parse_jobs(&"n1".parse().unwrap(), &Table { rows, columns }, 480)
    }

    #[test]
    fn rows_vectors_and_text_give_the_same_schedule() {
        let nested =
            |items| Vector { kind: DataType::Any, data: Data::Any(vec![Value::Vector(items)]) };
        let times = || typed(DataType::Minute, &[120, 1_050]);
        let days = || Vector::int(vec![0, 5]);
        for list in [
            parse(Vector::text(["W", "W"]), "scheduleTime", times(), days()),
            parse(typed(DataType::Char, &[87]), "scheduledTime", nested(times()), nested(days())),
            parse(
                Vector::text(["'W'"]),
                "scheduleTime",
                Vector::text(["02:00m 17:30m"]),
                Vector::text(["[0,5]"]),
            ),
        ] {
            assert!(list.is_complete && list.jobs.len() == 1, "{list:?}");
            assert_eq!(
                (&list.jobs[0].minutes, &list.jobs[0].weekdays),
                (&[120, 1_050].into(), &[0, 5].into())
            );
        }
    }

    #[test]
    fn an_unreadable_row_is_not_guessed_and_keeps_the_others() {
        for (frequency, time, days) in [
            ("Y", "02:00m", "1"),
            ("W", "02:00m", ""),
            ("M", "02:00m", "32"),
            ("D", "[02:00m,...]", ""),
            ("D", "120", ""),
        ] {
            let list = parse(
                Vector::text([frequency, "D"]),
                "scheduleTime",
                Vector::text([time, "03:00m"]),
                Vector::text([days, ""]),
            );
            assert_eq!((list.is_complete, &list.jobs[0].minutes), (false, &[180].into()));
        }
    }

    #[test]
    fn the_time_zone_ignores_the_duration_of_the_call() {
        let offset = |ms: i64| utc_offset_minutes(1_700_000_000_000 + ms, 1_700_000_000_000);
        assert_eq!(
            [-1_500, 28_799_000, -12_601_000, 1 << 40].map(offset),
            [Some(0), Some(480), Some(-210), None]
        );
    }
}
