//! A market's trading days, read from the cluster's own DolphinDB.

use std::collections::BTreeSet;

use grayfin_types::{host::NodeSpec, ids::NodeRole, reason::Observed};
use jiff::civil::{Date, date};

use crate::{
    ddb::{
        CallOptions, Error, Value, Vector,
        catalogue::{Account, GET_MARKET_CALENDAR},
        pool::QueryError,
    },
    probe::Prober,
};

/// Maximum number of data nodes to try.
const NODES_MAX: usize = 3;

impl Prober {
    /// Gets a market's trading days from the first data node that responds, trying local nodes
    /// first. No upgrade depends on the result.
    pub async fn trading_days(&self, market: &str) -> Observed<BTreeSet<String>> {
        self.0.pool.credentials().refresh();
        let local = self.0.probe_local().await;
        let topology = self.topology(&local).await;
        let is_local =
            |spec: &NodeSpec| topology.local_nodes.iter().any(|node| node.alias == spec.alias);
        let data_nodes = topology.nodes.iter().filter(|spec| spec.role == NodeRole::DataNode);
        let mut nodes: Vec<&NodeSpec> = data_nodes.collect();
        nodes.sort_by_key(|spec| !is_local(spec));

        let arguments = [Value::text(market)];
        let options = CallOptions::normal(self.0.options.probe);
        let mut last_error = "the cluster's data nodes are unknown".to_owned();
        for spec in nodes.into_iter().take(NODES_MAX) {
            let result = self.0.pool.query(spec, &GET_MARKET_CALENDAR, &arguments, &options).await;
            let error = match result {
                Ok(response) => {
                    let days = response
                        .vector()
                        .map(|days| nearby_days(days, jiff::ZonedDateTime::now().date()));
                    return days.filter(|days| !days.is_empty()).map_or_else(
                        || Observed::Unknown("it knows no trading day of this year".to_owned()),
                        Observed::Known,
                    );
                }
                Err(error) => error,
            };

            last_error = describe_error(&error);
            if error.call_error().is_some_and(Error::is_permission_denied) {
                // Clear the recorded denial: as a problem of this host it would block upgrades.
                let credentials = self.0.pool.credentials();
                credentials.record_privilege(GET_MARKET_CALENDAR.name, Account::Probe, None);
            }
            if error.call_error().is_some_and(Error::is_server) {
                break;
            }
        }
        Observed::Unknown(last_error)
    }
}

fn describe_error(error: &QueryError) -> String {
    match error.call_error() {
        Some(error) if error.is_unknown_function() => {
            "this version has no trading calendars, 2.00.9 is the first one with them".to_owned()
        }
        Some(error) if error.is_permission_denied() => {
            format!("the account `probe` may not call `{GET_MARKET_CALENDAR}`: {error}")
        }
        Some(_) | None => error.describe(),
    }
}

/// Selects the days from last December to the end of next year. The range is the same all year, and
/// starts before any holiday that is not over yet.
pub(super) fn nearby_days(days: &Vector, today: Date) -> BTreeSet<String> {
    let range = date(today.year() - 1, 12, 1)..=date(today.year() + 1, 12, 31);
    let days = (0..days.len()).filter_map(|index| {
        let since_1970 = jiff::Span::new().try_days(days.integer(index)?).ok()?;
        date(1970, 1, 1).checked_add(since_1970).ok()
    });
    days.filter(|day| range.contains(day)).map(|day| day.to_string()).collect()
}
