//! The licence: whether the file that a node reads at its next start lets it start as it runs now.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use grayfin_proto::net::{client::error_chain, dial};
use grayfin_types::{
    Code, DdbVersion,
    host::{LicenceFacts, NodeSpec, Problem},
    ids::NodeRole,
    reason::Observed,
};

use crate::{
    config::LICENCE,
    ddb::{
        CallOptions, Dictionary, Error, Value,
        catalogue::{LICENSE, LICENSE_OF},
        pool::{Pool, QueryError},
    },
    probe::{
        LocalFacts, Prober, SLOW, Topology,
        host::{Refresh, RetriedQuery},
        node::NodeSettings,
        run_blocking,
    },
};

/// The file by which a node finds its licence server; next to the executable or in the node's home
/// directory.
const SERVER_FILE: &str = "licenseServer.lic";
/// No further node is queried after this time. Each one that hangs costs a timeout, and delays the
/// whole probe.
const PROBE_TIME_LIMIT: Duration = Duration::from_secs(5);
/// Connect timeout for a licence server.
const SERVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A licence's limit keys, and their descriptions. Zero or less means unlimited.
const LIMITS: [(&str, &str); 3] = [
    ("maxNodes", "nodes"),
    ("maxCoresPerNode", "cores for a node"),
    ("maxMemoryPerNode", "GiB of memory for a node"),
];

/// The result of probing the licence.
#[derive(Debug, Clone)]
pub(crate) struct Licence {
    pub(super) facts: Observed<LicenceFacts>,
    /// Problems of the licence file, compared with the licence in a running node's memory.
    pub(crate) problems: Vec<Problem>,
}

impl Licence {
    /// Returns why no node could start with the version `target`.
    pub(super) fn problems_for(&self, target: &DdbVersion) -> Vec<Problem> {
        let problem = |code, detail| Problem { code, subject: LICENCE.to_owned(), detail };
        let facts = match &self.facts {
            Observed::Known(facts) => facts,
            Observed::Unknown(why) => return vec![problem(Code::FactUnknown, why.clone())],
        };

        let mut problems = Vec::new();
        if facts.days_left.known().is_some_and(|days| *days <= 0) {
            let detail = "it has expired, and a node that is stopped would not start again";
            problems.push(problem(Code::LicenceExpired, detail.to_owned()));
        }
        let cap = facts.version_cap.known().and_then(Option::as_ref);
        if let Some(cap) = cap.filter(|cap| target.is_covered_by(cap) == Some(false)) {
            let detail = format!("it covers versions up to {cap}, not {target}");
            problems.push(problem(Code::LicenceCap, detail));
        }
        problems
    }
}

impl Prober {
    /// Probes the licence on the first local node that responds. The DolphinDB agent is queried
    /// last: it may need a login that it does not have.
    pub(super) async fn probe_licence(
        &self,
        local: &LocalFacts,
        topology: &Topology,
        refresh: Refresh,
    ) -> Licence {
        if let Some((cached_at, licence)) = &self.0.host_cache.state().licence
            && refresh != Refresh::All
            && cached_at.elapsed() < SLOW
            && (licence.facts.known().is_some()
                || self.is_in_backoff(&RetriedQuery::Licence, refresh))
        {
            return licence.clone();
        }

        let running: Vec<&NodeSpec> = topology
            .local_nodes
            .iter()
            .filter(|spec| local.processes.for_node(spec).is_some())
            .collect();
        let query = self.query_first_licence(running, topology);
        let licence = self.with_backoff(RetriedQuery::Licence, query).await;
        self.0.host_cache.state().licence = Some((Instant::now(), licence.clone()));
        licence
    }

    /// Asks the `running` nodes in turn, until one reports the licence or the time is up.
    async fn query_first_licence(
        &self,
        mut running: Vec<&NodeSpec>,
        topology: &Topology,
    ) -> Licence {
        let settings = self.0.host_cache.state().settings.clone();
        // A node that has not even reported its settings may hang.
        let is_silent = |spec: &NodeSpec| {
            let cached = settings.get(spec.alias.as_str());
            cached.is_none_or(|(_, settings)| !settings.running)
        };
        running.sort_by_key(|spec| (spec.role == NodeRole::DdbAgent, is_silent(spec)));

        let file = self.0.installation.licence_path();
        let mut last_error = topology
            .list_error
            .clone()
            .unwrap_or_else(|| "no node of this host runs that could tell it".to_owned());
        let deadline = Instant::now() + PROBE_TIME_LIMIT;
        for spec in running {
            if Instant::now() >= deadline {
                break;
            }
            let node_settings = settings.get(spec.alias.as_str()).map(|(_, cached)| cached);
            match self.query_and_check_licence(spec, node_settings, &file, topology).await {
                Ok(licence) => return licence,
                Err(why) => last_error = why,
            }
        }
        Licence { facts: Observed::Unknown(last_error), problems: vec![] }
    }

    /// Queries one node's licence, and checks the server or `file` that its next start needs.
    async fn query_and_check_licence(
        &self,
        spec: &NodeSpec,
        settings: Option<&NodeSettings>,
        file: &Path,
        topology: &Topology,
    ) -> Result<Licence, String> {
        let call = CallOptions::urgent(self.0.options.probe);
        let server_settings = settings.filter(|settings| uses_licence_server(settings));
        let uses_file = server_settings.is_none() && file_exists(file.to_path_buf()).await;
        let response = query_licence(&self.0.pool, spec, uses_file.then_some(file), &call).await?;
        let facts = Observed::Known(parse_licence(&response));

        let problem = if let Some(settings) = server_settings {
            check_licence_server(spec, settings, file).await
        } else if uses_file {
            let is_data_node = |spec: &&NodeSpec| spec.role == NodeRole::DataNode;
            let data_nodes = topology.nodes.iter().filter(is_data_node).count();
            let data_nodes = u64::try_from(data_nodes).unwrap_or(u64::MAX);
            self.check_licence_limits(spec, file, &response, data_nodes, &call).await
        } else {
            Some(missing_file_problem(spec, file))
        };
        Ok(Licence { facts, problems: problem.into_iter().collect() })
    }

    /// Reports a licence file that allows less than the licence in the node's memory. If the node
    /// does not report the latter, its next start is evaluated by the file alone.
    async fn check_licence_limits(
        &self,
        spec: &NodeSpec,
        file: &Path,
        in_file: &Dictionary,
        data_nodes: u64,
        call: &CallOptions,
    ) -> Option<Problem> {
        // Nodes may have been added while the cluster ran.
        if let Some(max_nodes) =
            licence_limit(in_file, "maxNodes").filter(|max_nodes| *max_nodes < data_nodes)
        {
            let detail = format!(
                "it allows {max_nodes} nodes, and the cluster has {data_nodes} data nodes: `{}` \
                 might not start again. Ask the vendor for one that covers them",
                spec.alias
            );
            let subject = file.display().to_string();
            return Some(Problem { code: Code::MayNotRestart, subject, detail });
        }

        let in_memory = query_licence(&self.0.pool, spec, None, call).await.ok()?;
        let lower_limits = lowered_limits(in_file, &in_memory);
        let detail = format!(
            "it allows only {}: `{}` runs with another licence, and might not start again. Put \
             that one back",
            lower_limits.join(" and "),
            spec.alias
        );
        let subject = file.display().to_string();
        (!lower_limits.is_empty()).then_some(Problem { code: Code::MayNotRestart, subject, detail })
    }
}

fn uses_licence_server(settings: &NodeSettings) -> bool {
    settings
        .get("useLicenseServer")
        .is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// Checks what a node that uses a licence server needs at its next start. Older versions name the
/// server in their configuration; from 3.00.2 on its address is in a file that only DolphinDB
/// reads.
async fn check_licence_server(
    spec: &NodeSpec,
    settings: &NodeSettings,
    licence: &Path,
) -> Option<Problem> {
    let alias = &spec.alias;
    let problem = |subject: String, detail: String| {
        Some(Problem { code: Code::MayNotRestart, subject, detail })
    };

    if let Some(site) = settings.get("licenseServerSite") {
        let address = site.splitn(3, ':').take(2).collect::<Vec<_>>().join(":");
        let connection =
            tokio::time::timeout(SERVER_CONNECT_TIMEOUT, dial::connect(&address)).await;
        let why = match connection {
            Ok(Ok(_)) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer in {} s", SERVER_CONNECT_TIMEOUT.as_secs()),
        };
        let detail = format!(
            "the licence server does not answer ({why}), and `{alias}` asks it at every start. \
             Bring it up"
        );
        return problem(address, detail);
    }

    let folders = [licence.parent(), Some(settings.source.home.as_path())];
    for folder in folders.into_iter().flatten() {
        if file_exists(folder.join(SERVER_FILE)).await {
            return None;
        }
    }
    let detail = format!(
        "it is not there: `{alias}` finds its licence server by this file, and could not start \
         again. Put the file back"
    );
    problem(licence.with_file_name(SERVER_FILE).display().to_string(), detail)
}

async fn file_exists(file: PathBuf) -> bool {
    run_blocking(move || file.exists()).await
}

fn missing_file_problem(spec: &NodeSpec, file: &Path) -> Problem {
    let detail = format!(
        "it is not there: `{}` has its licence in memory, and could not start again. Put the file \
         back",
        spec.alias
    );
    Problem { code: Code::MayNotRestart, subject: file.display().to_string(), detail }
}

/// Reads a limit of a licence; `u64::MAX` means unlimited.
fn licence_limit(licence: &Dictionary, key: &str) -> Option<u64> {
    let number = licence.value(key)?.integer()?;
    Some(u64::try_from(number).ok().filter(|number| *number > 0).unwrap_or(u64::MAX))
}

/// Describes the limits that are lower in `new` than in `old`.
fn lowered_limits(new: &Dictionary, old: &Dictionary) -> Vec<String> {
    let describe = |(key, unit): &(&str, &str)| {
        let (new, old) = (licence_limit(new, key)?, licence_limit(old, key)?);
        let old_limit = if old == u64::MAX { "no limit".to_owned() } else { old.to_string() };
        (new < old).then(|| format!("{new} {unit} instead of {old_limit}"))
    };
    LIMITS.iter().filter_map(describe).collect()
}

/// Queries a node for the licence in `file`, which it reads at its next start; without a file, for
/// the one in its memory. A licence from a licence server is in no file.
async fn query_licence(
    pool: &Pool,
    spec: &NodeSpec,
    file: Option<&Path>,
    call: &CallOptions,
) -> Result<Dictionary, String> {
    let from_file = match file {
        Some(file) => query_licence_file(pool, spec, file, call).await?,
        None => None,
    };

    let response = match from_file {
        Some(response) => response,
        None => pool.query(spec, &LICENSE, &[], call).await.map_err(|error| error.describe())?,
    };
    let licence = response.dictionary().cloned();
    licence.ok_or_else(|| format!("`{LICENSE}` answered no dictionary"))
}

/// Has a node read the licence in `file`. Returns `None` if, in the node's DolphinDB version, the
/// function takes no file argument.
async fn query_licence_file(
    pool: &Pool,
    spec: &NodeSpec,
    file: &Path,
    call: &CallOptions,
) -> Result<Option<Value>, String> {
    let file = file.display().to_string();
    match pool.query(spec, &LICENSE_OF, &[Value::text(file.as_str())], call).await {
        Ok(response) => Ok(Some(response)),
        Err(QueryError::Call(error)) if is_argument_error(&error) => Ok(None),
        Err(QueryError::Call(error)) if error.is_server() => Err(format!(
            "`{}` does not accept `{file}`, which it needs for its next start: {}",
            spec.alias,
            error_chain(&error)
        )),
        Err(error) => Err(error.describe()),
    }
}

/// Extracts the licence facts that a rollout needs.
fn parse_licence(licence: &Dictionary) -> LicenceFacts {
    // The expiry is either a day number or a formatted date.
    let expires = licence.get_text("expiration");
    let expires =
        expires.and_then(|text| text.parse().map_or_else(|_| parse_date(&text), date_from_days));
    let expires = expires.ok_or_else(|| format!("`{LICENSE}` tells no expiry date"));

    let version_index = licence.index_of("version").filter(|index| !licence.values.is_null(*index));
    let version_cap = match version_index.map(|index| licence.values.str(index)) {
        None => Observed::Known(None),
        Some(Some(text)) => Observed::Known(Some(text.to_owned())),
        Some(None) => Observed::Unknown(format!("`{LICENSE}` has a version that is no text")),
    };

    let product = licence.get_text("productKey").unwrap_or_default().trim().to_ascii_uppercase();
    match expires {
        Ok(date) => LicenceFacts {
            expires: Observed::Known(date.strftime("%Y.%m.%d").to_string()),
            days_left: Observed::Known(
                (date - jiff::ZonedDateTime::now().date()).get_days().into(),
            ),
            version_cap,
            product,
        },
        Err(why) => LicenceFacts {
            expires: Observed::Unknown(why.clone()),
            days_left: Observed::Unknown(why),
            version_cap,
            product,
        },
    }
}

/// Whether an error means that this version's `license` takes no file.
pub(super) fn is_argument_error(error: &Error) -> bool {
    let text = error.server_text().filter(|_| error.is_server()).unwrap_or_default();
    ["argument", "parameter", "Usage:"].iter().any(|word| text.contains(word))
}

/// DolphinDB's DATE: days since 1970.
fn date_from_days(days: i32) -> Option<jiff::civil::Date> {
    let span = jiff::Span::new().try_days(days).ok()?;
    jiff::civil::date(1970, 1, 1).checked_add(span).ok()
}

/// Parses a date like `2024.09.30`.
fn parse_date(text: &str) -> Option<jiff::civil::Date> {
    let mut parts = text.trim().splitn(3, '.');
    let (year, month, day) = (parts.next()?, parts.next()?, parts.next()?);
    jiff::civil::Date::new(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_of_licences_are_read_in_both_forms() {
        let shown =
            |date: Option<jiff::civil::Date>| date.unwrap().strftime("%Y.%m.%d").to_string();
        assert_eq!(shown(date_from_days(19_996)), "2024.09.30");
        assert_eq!(shown(parse_date("2024.09.30")), "2024.09.30");
        assert!(parse_date("soon").is_none() && date_from_days(i32::MAX).is_none());
    }
}
