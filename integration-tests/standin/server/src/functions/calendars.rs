//! Trading calendars: files with the holidays of a market that are no weekends. The stand-in has the same few for each
//! market, New Year's Day of every year up to this one.

use standin_lang::eval::CallError;
use standin_lang::value::{Type, Value, Vector, time};

use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::node::log::local_ms;

pub(super) const FUNCTIONS: &[Function] = &[f(
    "getMarketCalendar",
    &["marketName", "startDate", "endDate"],
    AllowedNodes::Workers,
    AllowedUsers::Anybody,
)];

/// Calendars came with this version.
const SINCE: [u32; 4] = [2, 0, 9, 0];
/// Some of those that the server brings.
const MARKETS: [&str; 4] = ["CCFX", "XNYS", "XSHE", "XSHG"];
/// The first year in their files.
const FIRST_YEAR: i64 = 2004;

pub(super) fn call(call: &Call<'_>) -> Outcome {
    if !call.node.shared.version.is_at_least(SINCE) {
        return Err(call.not_in_this_version());
    }
    let market = call.text(0)?;
    if !MARKETS.contains(&market.as_str()) {
        return Err(CallError::Error(format!("The market [{market}] does not exist.")));
    }
    let (this_year, _, _) = time::civil(local_ms().div_euclid(time::DAY_MS));
    let day = |place: usize, (year, month, day): (i64, i64, i64)| match call.optional(place) {
        Some(given) => given.as_i64().ok_or_else(|| call.type_error(place, "a date")),
        None => time::days(year, month, day).ok_or_else(|| call.type_error(place, "a date")),
    };
    let (first, last) = (day(1, (FIRST_YEAR, 1, 1))?, day(2, (this_year, 12, 31))?);
    // Of a year that the file does not know every weekday is a trading day.
    let is_holiday = |day: i64| {
        let (year, month, of_month) = time::civil(day);
        (month, of_month) == (1, 1) && (FIRST_YEAR..=this_year).contains(&year)
    };
    // 1970 began on a Thursday.
    let is_weekend = |day: i64| (day + 3).rem_euclid(7) >= 5;
    let trades = (first..=last).filter(|day| !is_weekend(*day) && !is_holiday(*day));
    Ok(Value::Vector(Vector::integers(Type::Date, trades.map(Some))))
}
