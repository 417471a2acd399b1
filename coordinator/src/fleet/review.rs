//! Reviews fleet settings before they are applied: what they change, and which of them protect
//! nothing.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_proto::cli::input::fold;
use grayfin_types::{
    ClusterId,
    fleet::{Calendar, ClusterSettings, FleetConfig, FleetOverview, Strategy},
    text::format_duration,
    windows::{Freeze, MaintenanceWindow},
};
use jiff::civil::Date;
use serde::Serialize;

/// No market closes for longer. The Spring Festival takes up to eleven days.
const GAP_DAYS_MAX: i32 = 14;

/// What applying settings would do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Review {
    pub changes: Vec<Change>,
    pub warnings: Vec<String>,
}

/// One difference between the present settings and the new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Change {
    pub text: String,
    /// A cluster loses all its windows, a partner, a freeze or an approval.
    pub removes_protection: bool,
}

/// Compares new settings with the fleet as it is.
pub fn review(new: &FleetConfig, current: &FleetOverview) -> Review {
    let joined = current.clusters.iter().filter(|it| it.hosts > 0).map(|it| &it.cluster).collect();
    let old = current.settings.clone().with_mutual_partners();
    let new = new.clone().with_mutual_partners();
    let mut reviewer = Reviewer {
        old: &old,
        new: &new,
        joined,
        freezes: &current.freezes,
        review: Review::default(),
    };

    reviewer.compare_clusters();
    reviewer.compare_strategies();
    reviewer.compare_calendars();

    reviewer.check_names();
    reviewer.check_selectors();
    reviewer.check_label_case();
    for (name, calendar) in &new.calendars {
        reviewer.review.warnings.extend(missing_years(name, calendar));
        reviewer.review.warnings.extend(long_closures(name, calendar));
    }
    reviewer.review
}

/// Warns of a freeze that selects none of the clusters with these labels.
pub fn unmatched_freeze<'a>(
    freeze: &Freeze,
    mut clusters: impl Iterator<Item = &'a BTreeMap<String, String>>,
) -> Option<String> {
    let Freeze { id, select, .. } = freeze;
    (!select.is_empty() && !clusters.any(|labels| select.matches(labels))).then(|| {
        format!(
            "freeze {id} protects no cluster: none has the labels `{select}`. `grayfin fleet \
             show` lists them"
        )
    })
}

struct Reviewer<'a> {
    old: &'a FleetConfig,
    new: &'a FleetConfig,
    /// The clusters that have host agents.
    joined: BTreeSet<&'a ClusterId>,
    freezes: &'a [Freeze],
    review: Review,
}

/// A cluster that the settings do not name has the default ones.
fn settings_of(config: &FleetConfig, cluster: &ClusterId) -> ClusterSettings {
    config.clusters.get(cluster).cloned().unwrap_or_default()
}

fn keys_of<'a, K: Ord, V>(old: &'a BTreeMap<K, V>, new: &'a BTreeMap<K, V>) -> BTreeSet<&'a K> {
    old.keys().chain(new.keys()).collect()
}

impl Reviewer<'_> {
    fn change(&mut self, text: String) {
        self.review.changes.push(Change { text, removes_protection: false });
    }

    fn removal(&mut self, text: String) {
        self.review.changes.push(Change { text, removes_protection: true });
    }

    fn compare_clusters(&mut self) {
        for cluster in keys_of(&self.old.clusters, &self.new.clusters) {
            let (old, new) = (settings_of(self.old, cluster), settings_of(self.new, cluster));
            self.compare_windows(cluster, &old.windows, &new.windows);
            if (&old.calendar, &old.market) != (&new.calendar, &new.market) {
                self.change(match new.calendar.as_ref().or(new.market.as_ref()) {
                    Some(name) => format!("`{cluster}` gets the calendar `{name}`"),
                    None => format!("`{cluster}` has no calendar any more"),
                });
            }
            self.compare_labels(cluster, &old.labels, &new.labels);
            self.compare_partners(cluster, &old.never_with, &new.never_with);
        }
    }

    fn compare_windows(
        &mut self,
        cluster: &ClusterId,
        old: &[MaintenanceWindow],
        new: &[MaintenanceWindow],
    ) {
        if new.is_empty() && !old.is_empty() {
            self.removal(format!(
                "`{cluster}` loses its windows: its hosts may be stopped at any time"
            ));
            return;
        }
        for window in old.iter().filter(|it| !new.contains(it)) {
            self.change(format!("`{cluster}` loses the window `{}`", describe_window(window)));
        }
        for window in new.iter().filter(|it| !old.contains(it)) {
            self.change(format!("`{cluster}` gets the window `{}`", describe_window(window)));
        }
    }

    fn compare_partners(
        &mut self,
        cluster: &ClusterId,
        old: &BTreeSet<ClusterId>,
        new: &BTreeSet<ClusterId>,
    ) {
        // The relation is symmetric, so each pair is named once.
        for partner in old.difference(new).filter(|it| *it > cluster) {
            self.removal(format!("`{cluster}` and `{partner}` may be upgraded at the same time"));
        }
        for partner in new.difference(old).filter(|it| *it > cluster) {
            self.change(format!("`{cluster}` and `{partner}` are never upgraded at the same time"));
        }
    }

    fn compare_labels(
        &mut self,
        cluster: &ClusterId,
        old: &BTreeMap<String, String>,
        new: &BTreeMap<String, String>,
    ) {
        for name in keys_of(old, new) {
            match (old.get(name), new.get(name)) {
                (previous, Some(value)) if previous != Some(value) => {
                    self.change(format!("`{cluster}` gets the label `{name}={value}`"));
                }
                (Some(value), None) => {
                    self.change(format!("`{cluster}` loses the label `{name}={value}`"));
                }
                _ => {}
            }
        }

        for freeze in
            self.freezes.iter().filter(|it| it.select.matches(old) && !it.select.matches(new))
        {
            self.removal(format!("freeze {} no longer protects `{cluster}`", freeze.id));
        }
    }

    fn compare_strategies(&mut self) {
        for name in keys_of(&self.old.strategies, &self.new.strategies) {
            let (old, new) = (self.old.strategies.get(name), self.new.strategies.get(name));
            let Some((old, new)) = old.zip(new) else {
                self.change(match new {
                    Some(_) => format!("the strategy `{name}` is added"),
                    None => format!("the strategy `{name}` is removed"),
                });
                continue;
            };
            if old != new {
                self.change(format!("the strategy `{name}` has other waves"));
            }

            for cluster in self.joined.clone() {
                if needs_approval(self.old, old, cluster) == Some(true)
                    && needs_approval(self.new, new, cluster) == Some(false)
                {
                    self.removal(format!(
                        "in the strategy `{name}`, `{cluster}` is upgraded without an approval"
                    ));
                }
            }
        }
    }

    fn compare_calendars(&mut self) {
        let empty = Calendar::default();
        for name in keys_of(&self.old.calendars, &self.new.calendars) {
            let [old, new] = [self.old, self.new]
                .map(|it| &it.calendars.get(name).unwrap_or(&empty).trading_days);
            if old != new {
                let (added, removed) = (new.difference(old).count(), old.difference(new).count());
                self.change(format!(
                    "trading days of the calendar `{name}`: {added} added, {removed} removed"
                ));
            }
        }
    }

    /// Warns about named clusters of which no host has joined. A misspelt name leaves the real
    /// cluster without its windows, partner or wave.
    fn check_names(&mut self) {
        let waves = self.new.strategies.values().flat_map(|it| &it.waves);
        let names: BTreeSet<&ClusterId> =
            self.new.clusters.keys().chain(waves.flat_map(|it| &it.clusters)).collect();
        for name in names.difference(&self.joined) {
            let suggestion = self.joined.iter().find(|it| fold(it.as_str()) == fold(name.as_str()));
            self.review.warnings.push(match suggestion {
                Some(suggestion) => format!(
                    "no host of `{name}` has joined, so its settings protect nothing: did you \
                     mean `{suggestion}`?"
                ),
                None => format!(
                    "no host of `{name}` has joined, so its settings protect nothing yet: is the \
                     name right?"
                ),
            });
        }
    }

    fn check_selectors(&mut self) {
        let labels: Vec<_> =
            self.joined.iter().map(|it| settings_of(self.new, it).labels).collect();
        for (name, strategy) in &self.new.strategies {
            let matches_any = |select: &grayfin_types::windows::Selector| {
                labels.iter().any(|it| select.matches(it))
            };
            for wave in
                strategy.waves.iter().filter(|it| !it.select.is_empty() && !matches_any(&it.select))
            {
                let (wave, select) = (&wave.name, &wave.select);
                self.review.warnings.push(format!(
                    "no cluster has the labels `{select}` of the wave `{wave}` in the strategy \
                     `{name}`"
                ));
            }
        }

        self.review
            .warnings
            .extend(self.freezes.iter().filter_map(|it| unmatched_freeze(it, labels.iter())));
    }

    fn check_label_case(&mut self) {
        let mut spellings: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (name, value) in self.new.clusters.values().flat_map(|it| &it.labels) {
            let label = format!("{name}={value}");
            spellings.entry(fold(&label)).or_default().insert(label);
        }
        for variants in spellings.values().filter(|it| it.len() > 1) {
            if let Some((first, last)) = variants.first().zip(variants.last()) {
                self.review.warnings.push(format!(
                    "the labels `{first}` and `{last}` differ only in case: a selector matches \
                     just one of them"
                ));
            }
        }
    }
}

/// Whether every wave that may take a cluster waits for an approval; `None` if no wave selects it.
fn needs_approval(config: &FleetConfig, strategy: &Strategy, cluster: &ClusterId) -> Option<bool> {
    let labels = settings_of(config, cluster).labels;
    let mut is_needed = None;
    for wave in strategy.waves.iter().filter(|it| it.selects(cluster, &labels)) {
        is_needed = Some(is_needed.unwrap_or(true) && wave.approval);
        // A wave that takes only some clusters may leave this one to the next.
        if wave.take.is_none() {
            break;
        }
    }
    is_needed
}

fn describe_window(window: &MaintenanceWindow) -> String {
    let MaintenanceWindow { zone, days, start, duration_ms } = window;
    let days: Vec<&str> = days.iter().map(|day| day.label()).collect();
    format!("{} {start} +{} {zone}", days.join(","), format_duration(*duration_ms))
        .trim()
        .to_owned()
}

/// A mistyped year among holidays leaves years out.
fn missing_years(name: &str, calendar: &Calendar) -> Vec<String> {
    let pairs = calendar.years.iter().zip(calendar.years.iter().skip(1));
    let warning = |(from, to): (&i16, &i16)| {
        format!(
            "the calendar `{name}` has no holiday between the years {from} and {to}, so no window \
             that needs it opens in between"
        )
    };
    pairs.filter(|(from, to)| *to - *from > 1).map(warning).collect()
}

/// Warns about long gaps between trading days, except in years long past. Such a gap suggests a
/// mistyped year, or trading days that were given as holidays.
fn long_closures(name: &str, calendar: &Calendar) -> Vec<String> {
    if calendar.mostly_closed {
        return Vec::new();
    }

    let mut days: BTreeSet<Date> =
        calendar.trading_days.iter().filter_map(|day| day.parse().ok()).collect();
    let years = &calendar.years;
    // Add the first and last day of each run of covered years, to find gaps at its edges too.
    let period_starts =
        years.iter().filter(|it| !years.contains(&(*it - 1))).map(|it| Date::new(*it, 1, 1));
    let period_ends =
        years.iter().filter(|it| !years.contains(&(*it + 1))).map(|it| Date::new(*it, 12, 31));
    days.extend(period_starts.chain(period_ends).flatten());

    let this_year = jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC).year();
    let since_year = days.last().map_or(this_year, |last| last.year().min(this_year)) - 1;
    let gaps = days.iter().zip(days.iter().skip(1)).filter(|(from, to)| {
        let is_covered = years.is_empty() || (from.year()..to.year()).all(|it| years.contains(&it));
        is_covered && to.year() >= since_year && (**to - **from).get_days() > GAP_DAYS_MAX
    });
    let warning = |(from, to): (&Date, &Date)| {
        format!(
            "the calendar `{name}` has no trading day between {from} and {to}, so all those days \
             count as `closed`: is a date mistyped, or are trading days given as holidays?"
        )
    };
    gaps.map(warning).collect()
}
