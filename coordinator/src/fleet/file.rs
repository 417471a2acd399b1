//! The file that `fleet apply` takes. It is fully read and validated; an error names line and key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    ops::Range,
    path::{Path, PathBuf},
    str::FromStr,
};

use grayfin_proto::documents;
use grayfin_types::{
    ClusterId,
    fleet::{Calendar, ClusterSettings, FleetConfig, SettingsError, Strategy, Wave},
    windows::{Day, MaintenanceWindow, Selector, TimeOfDay},
};
use jiff::{civil::Date, tz::TimeZone};
use serde::{
    Deserialize, Deserializer,
    de::{
        Error as _, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use toml::{Spanned, de::DeTable};

use crate::config::{Duration, Error, read_text};

/// The fleet file, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFleet {
    #[serde(default)]
    cluster: BTreeMap<ClusterId, RawCluster>,
    #[serde(default)]
    strategy: BTreeMap<String, RawStrategy>,
    #[serde(default)]
    calendar: BTreeMap<String, RawCalendar>,
}

/// A cluster's labels and maintenance windows in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCluster {
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "one_or_many")]
    window: Vec<RawWindow>,
    calendar: Option<CalendarRef>,
    #[serde(default)]
    never_with: BTreeSet<ClusterId>,
}

/// A weekly maintenance window in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWindow {
    zone: String,
    #[serde(default)]
    days: Vec<Day>,
    start: TimeOfDay,
    #[serde(deserialize_with = "deserialize_duration_ms")]
    duration: u64,
}

/// The source of a cluster's trading calendar.
enum CalendarRef {
    /// A calendar defined in the file, by name.
    File(String),
    /// A market's calendar, as reported by the cluster's own DolphinDB.
    Market(String),
}

/// A trading calendar that the fleet file names by its market.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawMarket {
    market: String,
}

/// A list of trading days in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCalendar {
    #[serde(default)]
    trading_days: Vec<Spanned<toml::Value>>,
    file: Option<Spanned<PathBuf>>,
}

/// The waves of a fleet rollout in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawStrategy {
    waves: Vec<RawWave>,
}

/// A group of clusters that are upgraded together, in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWave {
    name: Option<String>,
    #[serde(default)]
    select: Selector,
    #[serde(default)]
    clusters: BTreeSet<ClusterId>,
    take: Option<u32>,
    #[serde(default = "default_at_once")]
    at_once: u32,
    #[serde(default, deserialize_with = "deserialize_duration_ms")]
    soak: u64,
    #[serde(default)]
    approval: bool,
    #[serde(default)]
    tolerate: u32,
}

const fn default_at_once() -> u32 {
    1
}

fn deserialize_duration_ms<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    Duration::from_str(&text).map(|it| it.ms).map_err(D::Error::custom)
}

/// Reads a table, or a list of them.
fn one_or_many<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Either<T>(PhantomData<T>);
    impl<'de, T: Deserialize<'de>> Visitor<'de> for Either<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a window `{ zone, days, start, duration }`, or a list of them")
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Vec<T>, A::Error> {
            T::deserialize(MapAccessDeserializer::new(map)).map(|one| vec![one])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Vec<T>, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(seq))
        }
    }
    deserializer.deserialize_any(Either(PhantomData))
}

impl<'de> Deserialize<'de> for CalendarRef {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = CalendarRef;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the name of a `[calendar]`, or `{ market = \"XSHG\" }`")
            }

            fn visit_str<E: serde::de::Error>(self, name: &str) -> Result<CalendarRef, E> {
                Ok(CalendarRef::File(name.to_owned()))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<CalendarRef, A::Error> {
                RawMarket::deserialize(MapAccessDeserializer::new(map))
                    .map(|form| CalendarRef::Market(form.market))
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// Reads and validates a fleet file. Calendar paths are resolved against its directory.
pub fn read(file: &Path) -> Result<FleetConfig, Error> {
    parse(file, &read_text(file)?)
}

/// Parses and validates a file's text; `file` is named in errors, and calendar paths are relative to its directory.
pub fn parse(file: &Path, text: &str) -> Result<FleetConfig, Error> {
    let form: RawFleet =
        toml::from_str(text).map_err(|e| crate::config::line_error(file, text, &e))?;
    let mut calendars = BTreeMap::new();
    for (name, calendar) in form.calendar {
        calendars.insert(name, read_calendar(file, text, calendar)?);
    }
    let clusters =
        form.cluster.into_iter().map(|(name, cluster)| (name, to_cluster_settings(cluster)));
    let strategies = form.strategy.into_iter().map(|(name, strategy)| {
        let waves = strategy.waves.into_iter().enumerate();
        (name, Strategy { waves: waves.map(|(at, wave)| to_wave(at, wave)).collect() })
    });
    let settings =
        FleetConfig { clusters: clusters.collect(), strategies: strategies.collect(), calendars };
    validate(&settings).map_err(|wrong| locate_error(file, text, wrong))?;
    Ok(settings)
}

fn to_cluster_settings(form: RawCluster) -> ClusterSettings {
    let windows = form.window.into_iter().map(|window| MaintenanceWindow {
        zone: window.zone,
        days: window.days,
        start: window.start,
        duration_ms: window.duration,
    });
    let (calendar, market) = match form.calendar {
        Some(CalendarRef::File(name)) => (Some(name), None),
        Some(CalendarRef::Market(market)) => (None, Some(market)),
        None => (None, None),
    };
    ClusterSettings {
        labels: form.labels,
        windows: windows.collect(),
        calendar,
        market,
        never_with: form.never_with,
    }
}

fn to_wave(at: usize, form: RawWave) -> Wave {
    Wave {
        name: form.name.unwrap_or_else(|| (at + 1).to_string()),
        select: form.select,
        clusters: form.clusters,
        take: form.take,
        at_once: form.at_once,
        soak_ms: form.soak,
        approval: form.approval,
        tolerate: form.tolerate,
    }
}

/// Collects trading days from the settings, and from a file with one per line.
fn read_calendar(file: &Path, text: &str, form: RawCalendar) -> Result<Calendar, Error> {
    let mut trading_days = BTreeSet::new();
    for day in form.trading_days {
        let span = day.span();
        // Dates may be quoted or not.
        let day = day.into_inner();
        let value = day.as_str().map_or_else(|| day.to_string(), str::to_owned);
        let day: Date = value
            .parse()
            .map_err(|_| error_at_span(file, text, &span, invalid_date_message(&value)))?;
        trading_days.insert(day.to_string());
    }
    if let Some(named) = form.file {
        let span = named.span();
        let path = file.parent().unwrap_or_else(|| Path::new(".")).join(named.into_inner());
        let days = std::fs::read(&path).map_err(|e| {
            error_at_span(file, text, &span, format!("read the calendar `{}`: {e}", path.display()))
        })?;
        let days = documents::decode(&days).text;
        for (number, line) in days.lines().enumerate() {
            let day = line.split('#').next().unwrap_or_default().trim();
            if day.is_empty() {
                continue;
            }
            let day: Date = day.parse().map_err(|_| Error::Line {
                file: path.clone(),
                line: number + 1,
                text: grayfin_types::text::truncate_foreign(line).into_owned(),
                why: invalid_date_message(day),
            })?;
            trading_days.insert(day.to_string());
        }
    }
    if trading_days.is_empty() {
        let why = "a calendar needs `trading_days` or a `file` with some".to_owned();
        return Err(Error::Value { file: file.to_owned(), field: "calendar".to_owned(), why });
    }
    Ok(Calendar { trading_days })
}

/// Converts a validation error into one that names the line of its key.
fn locate_error(file: &Path, text: &str, wrong: SettingsError) -> Error {
    let document = DeTable::parse(text).ok();
    let mut table = document.as_ref().map(Spanned::get_ref);
    let mut span = None;
    for part in &wrong.key {
        let found = table.and_then(|table| table.iter().find(|(key, _)| key.get_ref() == part));
        let Some((key, value)) = found else { break };
        span = Some(key.span());
        table = value.get_ref().as_table();
    }
    let why = wrong.to_string();
    match span {
        Some(span) => error_at_span(file, text, &span, why),
        None => Error::Value { file: file.to_owned(), field: wrong.key.join("."), why: wrong.why },
    }
}

fn error_at_span(file: &Path, text: &str, span: &Range<usize>, why: String) -> Error {
    let line = text.get(..span.start).unwrap_or_default().matches('\n').count();
    let text = text.lines().nth(line).unwrap_or_default().trim();
    let text = grayfin_types::text::truncate_foreign(text).into_owned();
    Error::Line { file: file.to_owned(), line: line + 1, text, why }
}

/// Validates what the core cannot: time zones and dates.
pub(crate) fn validate(settings: &FleetConfig) -> Result<(), SettingsError> {
    settings.validate()?;
    for (cluster, declared) in &settings.clusters {
        for window in &declared.windows {
            if TimeZone::get(&window.zone).is_err() {
                let key = ["cluster", cluster.as_str(), "window"].map(str::to_owned).to_vec();
                let zone = grayfin_types::text::truncate_foreign(&window.zone);
                let why = format!(
                    "the zone `{zone}` is not known here: use a name such as `Asia/Shanghai`, and see that tzdata is installed"
                );
                return Err(SettingsError { key, why });
            }
        }
    }
    for (name, calendar) in &settings.calendars {
        let bad = calendar.trading_days.iter().find(|day| day.parse::<Date>().is_err());
        if let Some(day) = bad {
            let key = ["calendar", name.as_str(), "trading_days"].map(str::to_owned).to_vec();
            return Err(SettingsError { key, why: invalid_date_message(day) });
        }
    }
    Ok(())
}

fn invalid_date_message(text: &str) -> String {
    format!(
        "`{}` is not a day: write it as YYYY-MM-DD",
        grayfin_types::text::truncate_foreign(text)
    )
}
