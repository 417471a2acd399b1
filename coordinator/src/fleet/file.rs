//! The file that `fleet apply` takes. It is fully read and validated; an error names line and key.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    ops::Range,
    path::{Path, PathBuf},
};

use grayfin_proto::{
    cli::input::{self, Duration},
    wire::documents,
};
use grayfin_types::{
    ClusterId,
    calendar::{TradingDays, weekdays_of},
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

use crate::{
    config::{Error, read_text},
    fleet::calendar_file::{self, DayKind},
};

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
    #[serde(default, deserialize_with = "deserialize_labels")]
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
    days: Option<Vec<Typed<Day>>>,
    start: Typed<TimeOfDay>,
    duration: Typed<Duration>,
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

/// A list of trading days, or one of holidays, in the fleet file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawCalendar {
    #[serde(default)]
    trading_days: Vec<Spanned<toml::Value>>,
    file: Option<Spanned<PathBuf>>,
    #[serde(default)]
    holidays: Vec<Spanned<toml::Value>>,
    holidays_file: Option<Spanned<PathBuf>>,
    #[serde(default)]
    mostly_closed: bool,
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
    select: Typed<Selector>,
    #[serde(default)]
    clusters: BTreeSet<ClusterId>,
    take: Option<u32>,
    #[serde(rename = "at_once", default = "default_at_once")]
    concurrency: u32,
    #[serde(default)]
    soak: Typed<Duration>,
    #[serde(default)]
    approval: bool,
    #[serde(default)]
    tolerate: u32,
}

const fn default_at_once() -> u32 {
    1
}

/// A value as a person typed it, with or without quotes.
#[derive(Default)]
struct Typed<T>(T);

macro_rules! typed {
    ($($kind:ty => $parse:expr,)+) => {$(
        impl<'de> Deserialize<'de> for Typed<$kind> {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = as_typed(&toml::Value::deserialize(deserializer)?);
                $parse(&text).map(Self).map_err(D::Error::custom)
            }
        }
    )+};
}

typed! {
    Day => input::parse_day,
    Duration => str::parse::<Duration>,
    Selector => input::parse_selector,
    TimeOfDay => input::parse_time_of_day,
}

/// The text of a value; TOML takes unquoted dates, times and numbers for other types.
fn as_typed(value: &toml::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn deserialize_labels<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let mut labels = BTreeMap::new();
    for (name, value) in BTreeMap::<String, String>::deserialize(deserializer)? {
        let name = input::parse_label(&name);
        if labels.insert(name.clone(), input::parse_label(&value)).is_some() {
            return Err(D::Error::custom(format!("the label `{name}` is given twice")));
        }
    }
    Ok(labels)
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
            T::deserialize(MapAccessDeserializer::new(map)).map(|item| vec![item])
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
                    .map(|raw| CalendarRef::Market(raw.market))
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// Reads and validates a fleet file, and warns of what it may not mean. Calendar paths are resolved
/// against its directory.
pub fn read(file: &Path) -> Result<(FleetConfig, Vec<String>), Error> {
    parse_with_warnings(file, &read_text(file)?)
}

/// Parses and validates a file's text; `file` is named in errors, and calendar paths are relative
/// to its directory.
pub fn parse(file: &Path, text: &str) -> Result<FleetConfig, Error> {
    parse_with_warnings(file, text).map(|(settings, _)| settings)
}

/// As [`parse`]. Each warning names the file and a key.
pub fn parse_with_warnings(file: &Path, text: &str) -> Result<(FleetConfig, Vec<String>), Error> {
    let raw: RawFleet =
        toml::from_str(text).map_err(|e| crate::config::line_error(file, text, &e))?;
    let locate = |(key, why): (String, String)| format!("`{}`, `{key}`: {why}", file.display());
    let warnings = find_warnings(&raw).into_iter().map(locate).collect();

    let mut calendars = BTreeMap::new();
    for (name, calendar) in raw.calendar {
        calendars.insert(name, read_calendar(file, text, calendar)?);
    }
    let clusters: BTreeMap<ClusterId, ClusterSettings> = raw
        .cluster
        .into_iter()
        .map(|(name, cluster)| (name, to_cluster_settings(cluster)))
        .collect();
    let mut strategies = BTreeMap::new();
    for (name, strategy) in raw.strategy {
        let raw_waves = strategy.waves.into_iter().enumerate();
        let waves = raw_waves.map(|(index, wave)| to_wave(index, wave, &clusters)).collect();
        strategies.insert(name, Strategy { waves });
    }

    let settings = FleetConfig { clusters, strategies, calendars };
    validate(&settings).map_err(|error| locate_error(file, text, error))?;
    Ok((settings, warnings))
}

/// Finds likely mistakes that only the raw file shows. Returns pairs of TOML key and warning.
fn find_warnings(raw: &RawFleet) -> Vec<(String, String)> {
    let mut warnings = Vec::new();
    for (name, cluster) in &raw.cluster {
        for window in &cluster.window {
            let key = format!("cluster.{name}.window");
            warnings.extend(window.duration.0.warning().map(|why| (key.clone(), why)));
            if window.days.as_ref().is_some_and(Vec::is_empty) {
                warnings.push((
                    key,
                    "an empty `days` means every day: name the days, or leave the key out"
                        .to_owned(),
                ));
            }
        }
    }

    for (name, strategy) in &raw.strategy {
        let soak_warnings = strategy.waves.iter().filter_map(|wave| wave.soak.0.warning());
        warnings.extend(soak_warnings.map(|why| (format!("strategy.{name}.waves"), why)));
    }
    warnings
}

fn to_cluster_settings(raw: RawCluster) -> ClusterSettings {
    let windows = raw.window.into_iter().map(|window| MaintenanceWindow {
        zone: input::normalize(&window.zone),
        days: window.days.into_iter().flatten().map(|day| day.0).collect(),
        start: window.start.0,
        duration_ms: window.duration.0.ms,
    });
    let (calendar, market) = match raw.calendar {
        Some(CalendarRef::File(name)) => (Some(name), None),
        Some(CalendarRef::Market(market)) => (None, Some(market)),
        None => (None, None),
    };

    ClusterSettings {
        labels: raw.labels,
        windows: windows.collect(),
        calendar,
        market,
        never_with: raw.never_with,
    }
}

fn to_wave(index: usize, raw: RawWave, clusters: &BTreeMap<ClusterId, ClusterSettings>) -> Wave {
    Wave {
        name: raw.name.unwrap_or_else(|| (index + 1).to_string()),
        select: input::respell(&raw.select.0, clusters.values().map(|it| &it.labels)),
        clusters: raw.clusters,
        take: raw.take,
        concurrency: raw.concurrency,
        soak_ms: raw.soak.0.ms,
        approval: raw.approval,
        tolerate: raw.tolerate,
    }
}

/// Makes a calendar of its trading days, or of its holidays.
fn read_calendar(file: &Path, text: &str, raw: RawCalendar) -> Result<Calendar, Error> {
    let first_span = |days: &[Spanned<toml::Value>], path: &Option<Spanned<PathBuf>>| {
        days.first().map(Spanned::span).or_else(|| path.as_ref().map(Spanned::span))
    };
    let holidays_span = first_span(&raw.holidays, &raw.holidays_file);
    if let Some(span) = &holidays_span
        && first_span(&raw.trading_days, &raw.file).is_some()
    {
        let why = "a calendar lists trading days or holidays, not both".to_owned();
        return Err(error_at_span(file, text, span, why));
    }

    let (kind, inline_days, path) = match holidays_span {
        Some(_) => (DayKind::Closed, raw.holidays, raw.holidays_file),
        None => (DayKind::Trading, raw.trading_days, raw.file),
    };
    let mut days = BTreeSet::new();
    for day in inline_days {
        let date = input::parse_date(&as_typed(day.get_ref()));
        days.insert(date.map_err(|why| error_at_span(file, text, &day.span(), why))?);
    }

    if let Some(relative_path) = path {
        days.extend(read_days_file(file, text, relative_path, kind)?);
    }

    // Given holidays, the trading days are all other weekdays of the same years.
    let mut years = BTreeSet::new();
    let trading_days: BTreeSet<Date> = if kind == DayKind::Closed {
        years = days.iter().map(|day| day.year()).collect();
        let weekdays = years.iter().flat_map(|year| weekdays_of(*year));
        weekdays.filter(|day| !days.contains(day)).collect()
    } else {
        days
    };
    if trading_days.is_empty() {
        let why = "a calendar needs some trading days: give it `trading_days`, `file`, `holidays` \
                   or `holidays_file`"
            .to_owned();
        return Err(Error::Value { file: file.to_owned(), field: "calendar".to_owned(), why });
    }

    let trading_days = trading_days.iter().map(ToString::to_string).collect();
    Ok(Calendar { trading_days, years, mostly_closed: raw.mostly_closed })
}

/// Reads the file of days that the fleet file (`file`, with the content `text`) refers to.
fn read_days_file(
    file: &Path,
    text: &str,
    relative_path: Spanned<PathBuf>,
    kind: DayKind,
) -> Result<BTreeSet<Date>, Error> {
    let span = relative_path.span();
    let path = file.parent().unwrap_or_else(|| Path::new(".")).join(relative_path.into_inner());
    let content = documents::read_text_file(&path).map_err(|e| {
        error_at_span(file, text, &span, format!("read the calendar `{}`: {e}", path.display()))
    })?;
    calendar_file::parse(&content, kind).map_err(|(line, why)| {
        let text = content.lines().nth(line - 1).unwrap_or_default();
        let text = grayfin_types::text::truncate_foreign(text).into_owned();
        Error::Line { file: path.clone(), line, text, why }
    })
}

/// Refuses a calendar in which most weekdays are closed, unless that is meant, or it is stored
/// already.
pub(crate) fn validate_new_calendars(
    settings: &FleetConfig,
    stored: Option<&FleetConfig>,
) -> Result<(), SettingsError> {
    for (name, calendar) in &settings.calendars {
        let is_new = stored.and_then(|it| it.calendars.get(name)) != Some(calendar);
        let days = TradingDays::new(&calendar.trading_days, &calendar.years);
        if is_new && !calendar.mostly_closed && days.looks_inverted() {
            let why = "most of its weekdays are closed, so hosts could be stopped during trading. \
                       Holidays belong in `holidays` or `holidays_file`, trading days in \
                       `trading_days` or `file`. Look for a mistyped year too. If this is meant, \
                       add `mostly_closed = true`"
                .to_owned();
            return Err(SettingsError { key: vec!["calendar".to_owned(), name.clone()], why });
        }
    }
    Ok(())
}

/// The same for settings that were read from `file`: the error names the line.
pub(crate) fn check_new_calendars(
    file: &Path,
    settings: &FleetConfig,
    stored: &FleetConfig,
) -> Result<(), Error> {
    validate_new_calendars(settings, Some(stored))
        .map_err(|error| locate_error(file, &read_text(file).unwrap_or_default(), error))
}

/// Converts a validation error into one that names the line of its key.
fn locate_error(file: &Path, text: &str, error: SettingsError) -> Error {
    let document = DeTable::parse(text).ok();
    let mut table = document.as_ref().map(Spanned::get_ref);
    let mut span = None;
    for part in &error.key {
        let entry = table.and_then(|table| table.iter().find(|(key, _)| key.get_ref() == part));
        let Some((key, value)) = entry else { break };
        span = Some(key.span());
        table = value.get_ref().as_table();
    }

    let why = error.to_string();
    match span {
        Some(span) => error_at_span(file, text, &span, why),
        None => Error::Value { file: file.to_owned(), field: error.key.join("."), why: error.why },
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
    for (cluster, cluster_settings) in &settings.clusters {
        for window in &cluster_settings.windows {
            if TimeZone::get(&window.zone).is_err() {
                let key = ["cluster", cluster.as_str(), "window"].map(str::to_owned).to_vec();
                let zone = grayfin_types::text::truncate_foreign(&window.zone);
                let why = format!(
                    "the zone `{zone}` is not known here: use a name such as `Asia/Shanghai`, and \
                     see that tzdata is installed"
                );
                return Err(SettingsError { key, why });
            }
        }
    }

    for (name, calendar) in &settings.calendars {
        let invalid_day = calendar.trading_days.iter().find(|day| day.parse::<Date>().is_err());
        if let Some(day) = invalid_day {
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
