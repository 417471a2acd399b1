//! Compares two copies of a trading calendar by their dates, in any order and spelling.

use std::collections::BTreeSet;

use grayfin_proto::cli::input::parse_date;
use grayfin_types::edited_files::{DateConflict, DateSample};
use jiff::civil::Date;

/// How many of the differing dates are named.
const NAMED_MAX: usize = 6;

#[derive(Debug)]
pub(super) enum DateComparison {
    Equal,
    /// The installed copy has all dates of the package's, and adds only later ones.
    InstalledIsNewer,
    PackageIsNewer,
    Diverged(DateConflict),
}

/// `None` if a copy has anything but a header and dates: replacing it might lose that.
pub(super) fn compare(installed: &str, packaged: &str) -> Option<DateComparison> {
    let installed = parse(installed)?;
    let packaged = parse(packaged)?;
    Some(if installed == packaged {
        DateComparison::Equal
    } else if extends(&installed, &packaged) {
        DateComparison::InstalledIsNewer
    } else if extends(&packaged, &installed) {
        DateComparison::PackageIsNewer
    } else {
        DateComparison::Diverged(DateConflict {
            installed: only_in(&installed, &packaged),
            packaged: only_in(&packaged, &installed),
        })
    })
}

fn parse(text: &str) -> Option<BTreeSet<Date>> {
    let cells = text.lines().map(|line| line.trim().trim_matches('"'));
    let mut cells = cells.filter(|cell| !cell.is_empty()).peekable();
    cells.next_if(|header| !header.contains(|letter: char| letter.is_ascii_digit()));
    let dates: BTreeSet<Date> = cells.map(|cell| parse_date(cell).ok()).collect::<Option<_>>()?;
    (!dates.is_empty()).then_some(dates)
}

fn extends(longer: &BTreeSet<Date>, shorter: &BTreeSet<Date>) -> bool {
    longer.iter().take(shorter.len()).eq(shorter)
}

fn only_in(dates: &BTreeSet<Date>, others: &BTreeSet<Date>) -> DateSample {
    let difference = Vec::from_iter(dates.difference(others));
    let latest = difference.iter().rev().take(NAMED_MAX).map(ToString::to_string).collect();
    DateSample { latest, count: difference.len() }
}
