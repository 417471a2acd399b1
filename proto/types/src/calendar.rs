//! What a trading calendar says about a day, and whether it looks like its own opposite.

use std::collections::BTreeSet;

use jiff::{
    ToSpan,
    civil::{Date, Weekday},
};

/// No market closes for more weekdays at once. A short calendar may consist of little else than
/// such a break.
const BREAK_WEEKDAYS_MAX: usize = 10;

/// A calendar with its days parsed.
#[derive(Debug, Clone)]
pub struct TradingDays {
    days: BTreeSet<Date>,
    years: BTreeSet<i16>,
}

impl TradingDays {
    /// As the fields of a [`Calendar`](crate::fleet::Calendar).
    pub fn new(days: &BTreeSet<String>, years: &BTreeSet<i16>) -> Self {
        Self {
            days: days.iter().filter_map(|day| day.parse().ok()).collect(),
            years: years.clone(),
        }
    }

    /// `None` for a day that the calendar does not cover.
    pub fn is_trading_day(&self, day: Date) -> Option<bool> {
        let is_covered = if self.years.is_empty() {
            (self.days.first()?..=self.days.last()?).contains(&&day)
        } else {
            self.years.contains(&day.year())
        };
        is_covered.then(|| self.days.contains(&day))
    }

    /// The last day that it covers.
    pub fn last_day(&self) -> Option<Date> {
        match self.years.last() {
            Some(year) => Date::new(*year, 12, 31).ok(),
            None => self.days.last().copied(),
        }
    }

    /// Whether most weekdays are closed, as in a list of holidays that was taken for trading days.
    pub fn looks_inverted(&self) -> bool {
        let open_weekdays = self.days.iter().filter(|day| is_weekday(**day)).count();
        let all_weekdays: usize = if self.years.is_empty() {
            let span = self.days.first().zip(self.days.last());
            span.map_or(0, |(first, last)| count_weekdays(*first, *last))
        } else {
            self.years.iter().map(|year| weekdays_of(*year).count()).sum()
        };
        all_weekdays.saturating_sub(open_weekdays) > open_weekdays.max(BREAK_WEEKDAYS_MAX)
    }
}

/// Monday to Friday, all year.
pub fn weekdays_of(year: i16) -> impl Iterator<Item = Date> {
    let days = Date::new(year, 1, 1).into_iter().flat_map(|first| first.series(1.day()));
    days.take_while(move |day| day.year() == year).filter(|day| is_weekday(*day))
}

fn is_weekday(day: Date) -> bool {
    !matches!(day.weekday(), Weekday::Saturday | Weekday::Sunday)
}

/// Counts whole weeks at once: a mistyped year makes a calendar span millennia.
fn count_weekdays(first: Date, last: Date) -> usize {
    let days = usize::try_from((last - first).get_days()).unwrap_or(0) + 1;
    days / 7 * 5 + first.series(1.day()).take(days % 7).filter(|day| is_weekday(*day)).count()
}
