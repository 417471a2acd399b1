//! Figures and their baselines, as rows of the table in `docs/develop/benchmarks.md`.

use std::fmt;

use lab_harness::demo::print_line;

/// A measured value.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
pub enum Figure {
    /// A time, milliseconds.
    Ms(f64),
    /// Memory, KiB.
    Kib(f64),
    /// Part of one processor, in percent.
    Percent(f64),
    /// How many there are.
    Count(f64),
}

impl Figure {
    /// The number, whatever it counts.
    pub const fn value(self) -> f64 {
        match self {
            Self::Ms(value) | Self::Kib(value) | Self::Percent(value) | Self::Count(value) => value,
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ms(ms) if *ms < 10.0 => write!(out, "{ms:.1} ms"),
            Self::Ms(ms) if *ms < 10_000.0 => write!(out, "{ms:.0} ms"),
            Self::Ms(ms) => write!(out, "{:.1} s", ms / 1_000.0),
            Self::Kib(kib) if *kib < 2_048.0 => write!(out, "{kib:.0} KiB"),
            Self::Kib(kib) if *kib < 20_480.0 => write!(out, "{:.1} MiB", kib / 1_024.0),
            Self::Kib(kib) => write!(out, "{:.0} MiB", kib / 1_024.0),
            Self::Percent(percent) => write!(out, "{percent:.1} %"),
            Self::Count(count) => write!(out, "{count:.0}"),
        }
    }
}

/// The goal for a figure.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Goal {
    /// No more than the first one beside it.
    NoMore,
    /// At most so many times the first one beside it.
    Times(f64),
    /// Less than this.
    Below(Figure),
    AtMost(Figure),
}

/// One of Grayfin's figures, with baselines from the same run.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    /// What was measured.
    pub what: String,
    /// Grayfin's figure.
    pub ours: Figure,
    /// Others' figures; none where there is none, as for a program that is not installed.
    pub beside: Vec<(String, Option<Figure>)>,
    /// What it should be, if anything.
    pub aim: Option<Goal>,
    /// What has to be known about it; may be empty.
    pub note: String,
}

impl Row {
    /// Creates a row without baselines.
    pub(super) fn new(what: impl Into<String>, ours: Figure) -> Self {
        Self { what: what.into(), ours, beside: Vec::new(), aim: None, note: String::new() }
    }

    /// Adds a figure to compare with.
    #[must_use]
    pub(super) fn with_baseline(mut self, name: &str, figure: Option<Figure>) -> Self {
        self.beside.push((name.to_owned(), figure));
        self
    }

    #[must_use]
    pub(super) fn with_goal(self, aim: Goal) -> Self {
        Self { aim: Some(aim), ..self }
    }

    #[must_use]
    pub(super) fn with_note(self, note: String) -> Self {
        Self { note, ..self }
    }

    /// Ours as a multiple of the first one beside it, if both are of one kind.
    fn ratio(&self) -> Option<f64> {
        let (_, other) = self.beside.first()?;
        let other = other.filter(|other| {
            std::mem::discriminant(other) == std::mem::discriminant(&self.ours)
                && other.value() > 0.0
        })?;
        Some(self.ours.value() / other.value())
    }

    /// Tells whether the aim is met; none where there is none, or nothing to compare with.
    pub fn is_met(&self) -> Option<bool> {
        Some(match self.aim? {
            Goal::NoMore => self.ratio()? <= 1.0,
            Goal::Times(times) => self.ratio()? <= times,
            Goal::Below(limit) => self.ours.value() < limit.value(),
            Goal::AtMost(limit) => self.ours.value() <= limit.value(),
        })
    }

    /// The row as the manual has it.
    fn line(&self) -> String {
        let others = self.beside.iter().map(|(name, figure)| {
            figure.map_or_else(|| format!("{name} not measured"), |it| format!("{name} {it}"))
        });
        let others: Vec<String> = others.collect();
        let ratio = self.ratio().map_or_else(String::new, |ratio| format!("{ratio:.2}"));
        let aim = match self.aim {
            None => String::new(),
            Some(Goal::NoMore) => "≤ 1.0".to_owned(),
            Some(Goal::Times(times)) => format!("≤ {times:.1}"),
            Some(Goal::Below(limit)) => format!("< {limit}"),
            Some(Goal::AtMost(limit)) => format!("≤ {limit}"),
        };
        let missed = if self.is_met() == Some(false) { ", not met" } else { "" };
        let (what, ours) = (&self.what, self.ours);
        format!("| {what} | {ours} | {} | {ratio} | {aim}{missed} |", others.join(", "))
    }

    /// Prints the row. Called as soon as it is known, so that a later failure does not lose it.
    pub fn print(&self) {
        print_line(&self.line());
        if !self.note.is_empty() {
            print_line(&format!("    {}", self.note));
        }
    }
}

/// Prints rows once more, as the one table that they are in the manual.
pub(super) fn print_table(rows: &[Row]) {
    if rows.is_empty() {
        return;
    }
    print_line("\n| measure | Grayfin | beside it | ratio | aim |\n|---|---|---|---|---|");
    rows.iter().for_each(|row| print_line(&row.line()));
}

/// Samples of one figure.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Samples(Vec<u64>);

impl FromIterator<u64> for Samples {
    fn from_iter<I: IntoIterator<Item = u64>>(values: I) -> Self {
        let mut sorted: Vec<u64> = values.into_iter().collect();
        sorted.sort_unstable();
        Self(sorted)
    }
}

impl Samples {
    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// The one in the middle, or the mean of the two in the middle; 0 for none.
    pub(super) fn median(&self) -> u64 {
        let middle = self.0.len() / 2;
        let at = |place: usize| self.0.get(place).copied().unwrap_or(0);
        if self.0.len() % 2 == 1 {
            at(middle)
        } else {
            at(middle.saturating_sub(1)).midpoint(at(middle))
        }
    }

    /// The smallest one that so many of a hundred do not exceed; 0 for none.
    pub(super) fn percentile(&self, percent: usize) -> u64 {
        let place = (self.0.len() * percent).div_ceil(100).saturating_sub(1);
        self.0.get(place).copied().unwrap_or(0)
    }

    /// The median as a time.
    pub(super) fn median_ms(&self) -> Figure {
        ms(self.median())
    }

    /// `name   median   least to most`.
    pub(super) fn line(&self, name: &str) -> String {
        let (least, most) = (self.0.first().unwrap_or(&0), self.0.last().unwrap_or(&0));
        format!("  {name:<44} {:>7} ms   ({least} to {most})", self.median())
    }
}

/// A time of so many milliseconds.
#[expect(clippy::cast_precision_loss, reason = "milliseconds of some hours")]
pub(super) const fn ms(time: u64) -> Figure {
    Figure::Ms(time as f64)
}

/// Memory of so many kibibytes.
#[expect(clippy::cast_precision_loss, reason = "kibibytes of one machine")]
pub(super) const fn kib(memory: u64) -> Figure {
    Figure::Kib(memory as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_shows_ours_as_a_multiple_of_the_first_beside_it() {
        let row = Row::new("backup", ms(150)).with_baseline("`cp -r`", Some(ms(100)));
        let row = row.with_baseline("`rsync`", None).with_goal(Goal::NoMore);
        assert_eq!(
            row.line(),
            "| backup | 150 ms | `cp -r` 100 ms, `rsync` not measured | 1.50 | ≤ 1.0, not met |"
        );
        assert!(row.with_goal(Goal::Times(1.5)).line().ends_with("| 1.50 | ≤ 1.5 |"));
        let alone = Row::new("memory", kib(1 << 20)).with_goal(Goal::Below(kib(1 << 20)));
        assert_eq!(alone.line(), "| memory | 1024 MiB |  |  | < 1024 MiB, not met |");
        let beside =
            Row::new("backup", ms(7)).with_baseline("`cp -r`", None).with_goal(Goal::NoMore);
        assert_eq!(beside.is_met(), None, "there is nothing to compare with");
        let lost = Row::new("lost", Figure::Count(0.0)).with_goal(Goal::AtMost(Figure::Count(0.0)));
        assert_eq!(lost.is_met(), Some(true));
    }

    #[test]
    fn the_median_is_in_the_middle() {
        let of = |values: &[u64]| values.iter().copied().collect::<Samples>().median();
        assert_eq!(of(&[]), 0);
        assert_eq!(of(&[9]), 9);
        assert_eq!(of(&[9, 1, 2]), 2);
        assert_eq!(of(&[9, 1, 2, 4]), 3);
        let line = [30, 10, 20].into_iter().collect::<Samples>().line("x");
        assert!(line.ends_with("20 ms   (10 to 30)"), "{line}");
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let of = |count: u64, percent| (1..=count).collect::<Samples>().percentile(percent);
        assert_eq!(
            (of(100, 99), of(100, 50), of(200, 99), of(1, 99), of(0, 99)),
            (99, 50, 198, 1, 0)
        );
    }
}
