//! Maintenance windows, freezes, and what follows from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::{ClusterId, reason::Observed};

/// Labels that a cluster must have, all of them: `env=prod,region=sh`. An empty one selects every
/// cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector(BTreeMap<String, String>);

/// Why a text is not a label selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no selector: use LABEL=VALUE, several with commas, such as `env=prod,region=sh`")]
pub struct BadSelector(String);

impl Selector {
    /// Whether it selects every cluster.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The labels that a cluster must have.
    pub const fn labels(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Whether a cluster with these labels is selected.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|(label, value)| labels.get(label) == Some(value))
    }
}

impl FromStr for Selector {
    type Err = BadSelector;

    fn from_str(text: &str) -> Result<Self, BadSelector> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }

        let invalid = || BadSelector(crate::text::truncate_foreign(text).into_owned());
        let mut labels = BTreeMap::new();
        for part in text.split(',') {
            let (label, value) = part.split_once('=').ok_or_else(invalid)?;
            let (label, value) = (label.trim(), value.trim());
            let is_duplicate = labels.insert(label.to_owned(), value.to_owned()).is_some();
            if label.is_empty() || value.is_empty() || is_duplicate {
                return Err(invalid());
            }
        }
        Ok(Self(labels))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> =
            self.0.iter().map(|(label, value)| format!("{label}={value}")).collect();
        f.write_str(&parts.join(","))
    }
}

impl TryFrom<String> for Selector {
    type Error = BadSelector;

    fn try_from(text: String) -> Result<Self, BadSelector> {
        text.parse()
    }
}

/// A time in which hosts may be taken down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceWindow {
    /// IANA name of the time zone of `start` and `days`.
    pub zone: String,
    /// Days on which it begins; empty for every day.
    #[serde(default)]
    pub days: Vec<Day>,
    /// When it begins.
    pub start: TimeOfDay,
    /// How long it is open, in milliseconds.
    pub duration_ms: u64,
}

/// A kind of day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Day {
    /// Monday.
    Mon,
    /// Tuesday.
    Tue,
    /// Wednesday.
    Wed,
    /// Thursday.
    Thu,
    /// Friday.
    Fri,
    /// Saturday.
    Sat,
    /// Sunday.
    Sun,
    /// A day on which the market of the cluster's calendar trades.
    Trading,
    /// A day on which that market does not trade.
    Closed,
}

impl Day {
    /// The spelling in the settings.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Mon => "mon",
            Self::Tue => "tue",
            Self::Wed => "wed",
            Self::Thu => "thu",
            Self::Fri => "fri",
            Self::Sat => "sat",
            Self::Sun => "sun",
            Self::Trading => "trading",
            Self::Closed => "closed",
        }
    }

    /// Whether a calendar is needed to recognize such a day.
    pub const fn needs_calendar(self) -> bool {
        matches!(self, Self::Trading | Self::Closed)
    }
}

/// A time of day, `HH:MM`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TimeOfDay {
    /// 0 to 23.
    pub hour: u8,
    /// 0 to 59.
    pub minute: u8,
}

/// Why a text is not a time of day.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no time of day: use HH:MM, from 00:00 to 23:59")]
pub struct BadTime(String);

impl FromStr for TimeOfDay {
    type Err = BadTime;

    fn from_str(text: &str) -> Result<Self, BadTime> {
        let parse_number = |digits: &str, limit: u8| {
            let is_two_digits = digits.len() == 2 && digits.bytes().all(|b| b.is_ascii_digit());
            digits.parse().ok().filter(|number: &u8| is_two_digits && *number < limit)
        };
        let parts = text.split_once(':');
        let time = parts.and_then(|(hour, minute)| {
            Some(Self { hour: parse_number(hour, 24)?, minute: parse_number(minute, 60)? })
        });
        time.ok_or_else(|| BadTime(crate::text::truncate_foreign(text).into_owned()))
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.hour, self.minute)
    }
}

impl TryFrom<String> for TimeOfDay {
    type Error = BadTime;

    fn try_from(text: String) -> Result<Self, BadTime> {
        text.parse()
    }
}

impl From<TimeOfDay> for String {
    fn from(time: TimeOfDay) -> Self {
        time.to_string()
    }
}

/// A time in which no host of the selected clusters is taken down, whatever their windows say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freeze {
    /// Its number, for `freeze end`.
    pub id: u64,
    /// When it begins, milliseconds since 1970.
    pub from_ms: u64,
    /// When it ends.
    pub until_ms: u64,
    /// The reason that the operator gave.
    pub reason: String,
    /// Which clusters; every one if it is empty.
    #[serde(default)]
    pub select: Selector,
    /// Who added it.
    pub by: String,
    /// When it was added, milliseconds since 1970.
    pub at_ms: u64,
}

/// A stretch of time in which a cluster's hosts may be taken down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// When it begins, milliseconds since 1970.
    pub from_ms: u64,
    /// When it ends; the largest number if it does not.
    pub until_ms: u64,
}

/// A market's trading days, as reported by a cluster's DolphinDB.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalendarFacts {
    pub cluster: ClusterId,
    /// The market, as DolphinDB names it: `XSHG`.
    pub market: String,
    /// `YYYY-MM-DD`, from the last December to the end of the next year, as far as DolphinDB knows
    /// them.
    pub trading_days: Observed<BTreeSet<String>>,
}
