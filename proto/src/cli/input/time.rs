//! Durations, dates and times. People's spellings are rewritten to those that `jiff` reads.

use std::str::FromStr;

use grayfin_types::{
    text::{format_duration, truncate_foreign},
    windows::{Day, TimeOfDay},
};
use jiff::{
    Span, SpanRelativeTo, Timestamp, ZonedDateTime,
    civil::{Date, DateTime, Time},
};

use crate::cli::input::{fold, normalize};

/// A length of time, such as `90s`, `1h30m`, `6h 00m` or `2 分钟`. A bare number is seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Duration {
    pub ms: u64,
    lacks_unit: bool,
}

/// Longer ones first.
const CHINESE_UNITS: [(&str, &str); 9] = [
    ("毫秒", "ms"),
    ("秒钟", "s"),
    ("秒", "s"),
    ("分钟", "m"),
    ("分", "m"),
    ("个小时", "h"),
    ("小时", "h"),
    ("天", "d"),
    ("周", "w"),
];

impl Duration {
    /// What to tell somebody who typed a bare number.
    pub fn warning(self) -> Option<String> {
        let number = self.ms / 1_000;
        let formatted = format_duration(self.ms);
        (self.lacks_unit && number > 0).then(|| {
            format!(
                "`{number}` has no unit, so it means {formatted}: write `{number}s`, `{number}m` \
                 or `{number}h`"
            )
        })
    }
}

impl FromStr for Duration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse = |why: &str| format!("`{}` is not a duration: {why}", truncate_foreign(text));
        let invalid = || refuse("write for example `500ms`, `90s`, `2m` or `1h30m`");
        let clean =
            CHINESE_UNITS.iter().fold(fold(text), |text, (unit, short)| text.replace(unit, short));
        let is_bare_number = !clean.is_empty() && clean.bytes().all(|it| it.is_ascii_digit());
        if is_bare_number {
            let ms = clean.parse().ok().and_then(|seconds: u64| seconds.checked_mul(1_000));
            return ms.map(|ms| Self { ms, lacks_unit: true }).ok_or_else(invalid);
        }

        if clean.matches(':').count() == 1 {
            return Err(refuse("it may begin with hours or minutes; write `1h30m` or `1m30s`"));
        }
        if clean.split(',').skip(1).any(|after| after.starts_with(|it: char| it.is_ascii_digit())) {
            return Err(refuse(
                "the comma may separate thousands or decimals; write `1500ms` or `1.5s`",
            ));
        }

        let span: Span = clean.parse().map_err(|_| invalid())?;
        if span.get_years() != 0 || span.get_months() != 0 {
            return Err(refuse("months and years differ in length; write days, such as `30d`"));
        }
        let length =
            span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| invalid())?;
        let ms = u64::try_from(length.as_millis()).map_err(|_| invalid())?;
        Ok(Self { ms, lacks_unit: false })
    }
}

/// Splits off the leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    let rest = text.trim_start_matches(|it: char| it.is_ascii_digit());
    (text.strip_suffix(rest).unwrap_or_default(), rest)
}

/// Splits off a leading date: `2026-12-31`, `2026.12.31`, `2027/1/4`, `20261231` or
/// `2026年12月31日`.
fn split_date(text: &str) -> Option<(Date, &str)> {
    let (year, rest) = split_digits(text);
    if year.len() == "20261231".len() {
        return Some((year.parse().ok()?, rest));
    }
    let (month, rest) =
        split_digits(rest.trim_start().strip_prefix(['-', '.', '/', '年'])?.trim_start());
    let (day, rest) =
        split_digits(rest.trim_start().strip_prefix(['-', '.', '/', '月'])?.trim_start());
    let date = Date::new(
        year.parse().ok().filter(|_| year.len() == 4)?,
        month.parse().ok()?,
        day.parse().ok()?,
    );
    Some((date.ok()?, rest.trim_start().trim_start_matches(['日', '号'])))
}

/// Whether a date has three parts, of which the first is no year: the order of the others is then a
/// guess.
fn lacks_leading_year(text: &str) -> bool {
    let parts: Vec<&str> =
        text.split(' ').next().unwrap_or_default().split(['-', '.', '/']).collect();
    matches!(parts.as_slice(), [first, _, _] if (1..=2).contains(&first.len()))
}

const YEAR_FIRST: &str =
    "day and month could be either way round; write the year first, such as `2026-12-24`";

/// Reads a date, in ISO, DolphinDB's or Chinese spelling.
pub fn parse_date(text: &str) -> Result<Date, String> {
    let clean = normalize(text);
    let date = split_date(&clean).filter(|(_, rest)| rest.is_empty()).map(|(date, _)| date);
    date.or_else(|| clean.parse().ok()).ok_or_else(|| {
        let why = if lacks_leading_year(&clean) { YEAR_FIRST } else { "write it as YYYY-MM-DD" };
        format!("`{}` is not a day: {why}", truncate_foreign(text))
    })
}

/// Rewrites a leading time of day, such as `8:30`, `8点30分` or DolphinDB's `08:30m`, to `08:30`.
/// The rest stays.
fn iso_time(text: &str) -> String {
    let text = text.replace("点半", ":30").replace(['点', '时', '分'], ":").replace('秒', "");
    let (time, rest) = text
        .split_at(text.find(|it: char| !it.is_ascii_digit() && it != ':').unwrap_or(text.len()));
    let mut parts: Vec<String> =
        time.split(':').filter(|it| !it.is_empty()).map(|it| format!("{it:0>2}")).collect();
    if parts.len() == 1 && time.contains(':') {
        parts.push("00".to_owned());
    }
    parts.join(":") + rest.strip_prefix('m').unwrap_or(rest)
}

/// Reads a time of day, with or without seconds.
pub fn parse_clock_time(text: &str) -> Option<Time> {
    let clean = iso_time(&fold(text));
    // `jiff` would ignore an offset or a zone.
    let is_plain = clean.contains(':') && clean.chars().all(|it| it.is_ascii_digit() || it == ':');
    clean.parse().ok().filter(|_| is_plain)
}

/// The same, to the minute.
pub fn parse_time_of_day(text: &str) -> Result<TimeOfDay, String> {
    let time = parse_clock_time(text).filter(|time| time.second() == 0);
    let time = time.map(|time| TimeOfDay {
        hour: time.hour().unsigned_abs(),
        minute: time.minute().unsigned_abs(),
    });
    time.ok_or_else(|| {
        format!("`{}` is no time of day: use HH:MM, from 00:00 to 23:59", truncate_foreign(text))
    })
}

/// Each weekday from Monday on, with its English name and its Chinese number.
const WEEKDAYS: [(Day, &str, &str); 7] = [
    (Day::Mon, "monday", "一"),
    (Day::Tue, "tuesday", "二"),
    (Day::Wed, "wednesday", "三"),
    (Day::Thu, "thursday", "四"),
    (Day::Fri, "friday", "五"),
    (Day::Sat, "saturday", "六"),
    (Day::Sun, "sunday", "日"),
];

/// How many days after Monday a weekday is.
fn weekday_offset(text: &str) -> Option<usize> {
    let clean = fold(text).replace('天', "日");
    let number = clean.strip_prefix('周').or_else(|| clean.strip_prefix("星期"));
    WEEKDAYS.iter().position(|(day, name, chinese)| {
        [day.label(), name].contains(&clean.as_str()) || number == Some(chinese)
    })
}

/// Reads a day on which a maintenance window begins.
pub fn parse_day(text: &str) -> Result<Day, String> {
    match fold(text).as_str() {
        "trading" | "交易日" => Ok(Day::Trading),
        "closed" | "非交易日" | "休市日" => Ok(Day::Closed),
        clean => {
            weekday_offset(clean).and_then(|index| Some(WEEKDAYS.get(index)?.0)).ok_or_else(|| {
                format!(
                    "`{}` is not a day: use `mon` to `sun`, `trading` or `closed`",
                    truncate_foreign(text)
                )
            })
        }
    }
}

/// A point in time as it was typed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// A date without a time. The caller decides whether its start or its end is meant.
    Day(Date),
    At(Timestamp),
}

/// Parses an ISO date and time. Without a zone or an offset, the zone of `now` applies.
fn parse_with_default_zone(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    if let Ok(zoned) = text.parse::<ZonedDateTime>() {
        return Some(zoned.timestamp());
    }
    if let Ok(timestamp) = text.parse::<Timestamp>() {
        return Some(timestamp);
    }
    // An unknown zone in brackets must not be replaced with the default zone.
    if text.contains('[') {
        return None;
    }
    let local = text.parse::<DateTime>().ok()?.to_zoned_datetime(now.time_zone().clone()).ok()?;
    Some(local.timestamp())
}

/// Reads `now`, a date, or a date with a time and perhaps an offset or a zone. Without those, the
/// zone is that of `now`.
pub fn parse_moment(text: &str, now: &ZonedDateTime) -> Result<Moment, String> {
    let refuse = |why: &str| format!("`{}` is not a time: {why}", truncate_foreign(text));
    let clean = normalize(text);
    if ["now", "现在"].contains(&clean.to_lowercase().as_str()) {
        return Ok(Moment::At(now.timestamp()));
    }

    let weekday =
        clean.split_once(' ').and_then(|(first, rest)| Some((weekday_offset(first)?, rest)));
    let clean = weekday.map_or(clean.as_str(), |(_, rest)| rest);
    let parse_timestamp = |text: &str| parse_with_default_zone(text, now).map(Moment::At);
    let contradicts_weekday = |date: Date| {
        weekday.is_some_and(|(offset, _)| {
            usize::try_from(date.weekday().to_monday_zero_offset()) != Ok(offset)
        })
    };

    let moment = match split_date(clean).or_else(|| split_printed_date(clean, now.date())) {
        Some((date, _)) if contradicts_weekday(date) => {
            return Err(refuse("that date is another day of the week"));
        }
        Some((date, "")) => Some(Moment::Day(date)),
        Some((date, time)) => {
            let time = iso_time(time.trim_start_matches([' ', 'T', 't'])).replace(' ', "");
            parse_timestamp(&format!("{date}T{}", time.replace('(', "[").replace(')', "]")))
                .or_else(|| parse_timestamp(clean))
        }
        None if lacks_leading_year(clean) => return Err(refuse(YEAR_FIRST)),
        None => parse_timestamp(clean),
    };

    moment.ok_or_else(|| {
        refuse("write `now`, `2026-12-24`, `2026-12-24T18:00` or `2026-12-24T18:00+08:00`")
    })
}

/// A date without a year may lie this far in the past. An earlier one means next year.
const RECENT_DAYS: i64 = 60;

/// Splits off the date of `12-24 18:00`, as Grayfin's tables print it.
fn split_printed_date(text: &str, today: Date) -> Option<(Date, &str)> {
    let (date, time) = text.split_once(' ').filter(|(date, _)| date.len() == "12-24".len())?;
    let (month, day) = date.split_once('-')?;
    let (month, day) = (month.parse().ok()?, day.parse().ok()?);
    let earliest = today.checked_sub(Span::new().days(RECENT_DAYS)).ok()?;
    let mut dates =
        (earliest.year()..=today.year() + 1).filter_map(|year| Date::new(year, month, day).ok());
    Some((dates.find(|date| *date >= earliest)?, time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> ZonedDateTime {
        "2026-12-21T10:00[Asia/Shanghai]".parse().unwrap()
    }

    #[test]
    fn durations() {
        for (texts, ms) in [
            (&["500ms", "0.5 s", "500 毫秒"][..], 500),
            (
                &[
                    "90m",
                    "90min",
                    "1h30m",
                    "1H 30M",
                    "1 h 30 min",
                    "１．５ｈ",
                    "1小时30分钟",
                    "01:30:00",
                ],
                5_400_000,
            ),
            (&["2d", "48h", "2天", "172800"], 172_800_000),
        ] {
            for text in texts {
                assert_eq!(text.parse::<Duration>().map(|it| it.ms), Ok(ms), "{text}");
            }
        }
        for (text, cause) in [
            ("1:30", "hours or minutes"),
            ("1,000s", "thousands"),
            ("1 month", "differ in length"),
            ("1h30", "for example"),
            ("-1s", "for example"),
            ("", "for example"),
            ("99999999999999999999h", "for example"),
        ] {
            assert!(text.parse::<Duration>().unwrap_err().contains(cause), "{text}");
        }
        let warning = |text: &str| text.parse::<Duration>().unwrap().warning();
        assert!(warning("24").unwrap().contains("means 24 s"));
        assert_eq!((warning("24s"), warning("0")), (None, None));
    }

    #[test]
    fn a_date_is_a_whole_day_however_it_is_spelt() {
        let day = Date::new(2027, 1, 4).unwrap();
        for text in [
            "2027-01-04",
            "20270104",
            "2027.01.04",
            "2027/1/4",
            "2027年1月4日",
            "2027 年 1 月 4 号",
            "２０２７－０１－０４",
        ] {
            assert_eq!(
                (parse_date(text), parse_moment(text, &now())),
                (Ok(day), Ok(Moment::Day(day))),
                "{text}"
            );
        }
        for text in ["04/01/2027", "27-01-04", "4.1.2027 18:00"] {
            assert!(parse_moment(text, &now()).unwrap_err().contains("year first"), "{text}");
        }
    }

    #[test]
    fn moments() {
        let at = Moment::At("2027-01-04T00:30Z".parse().unwrap());
        for text in [
            "2027-01-04T08:30",
            "2027-01-04t8:30",
            "20270104T0830",
            "2027.01.04 08:30:00.000",
            "2027.01.04T08:30m",
            "2027年1月4日8点半",
            "2027年1月4日 8时30分00秒",
            "2027-01-04 01:30:00 +01:00",
            "2027-01-04T00:30z",
            "Mon 2027-01-04 01:30（Europe/Berlin）",
            "01-04 08:30",
        ] {
            assert_eq!(parse_moment(text, &now()), Ok(at), "{text}");
        }
        assert_eq!(parse_moment("NOW", &now()), Ok(Moment::At(now().timestamp())));
        for text in [
            "Tue 2027-01-04",
            "2027-01-04 08:30 (Asia/Nowhere)",
            "2027-01-04 8:30pm",
            "2027-02-30",
            "01-04",
        ] {
            assert!(parse_moment(text, &now()).is_err(), "{text}");
        }
    }

    #[test]
    fn times_of_day_and_days() {
        for text in ["18:00", "18：00", "18点", "18:00:00", "18:00m"] {
            assert_eq!(parse_time_of_day(text), Ok(TimeOfDay { hour: 18, minute: 0 }), "{text}");
        }
        for text in ["18", "24:00", "18:00:30", "6:00pm", "下午6点", "18:00+01:00", ""] {
            assert!(parse_time_of_day(text).is_err(), "{text}");
        }
        for text in ["sun", "SUN", "Sunday", "周日", "星期天"] {
            assert_eq!(parse_day(text), Ok(Day::Sun), "{text}");
        }
    }
}
