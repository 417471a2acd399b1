//! Queries one node: its version, readiness and leader, its settings, and the rights of our
//! accounts.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    host::{BackupPart, NodeSpec, Problem, ProcessIdentity},
    ids::NodeRole,
    reason::Observed,
    text::{format_duration, millis, truncate_foreign},
};

use crate::{
    config::Installation,
    ddb::{
        CallOptions, Error, Value,
        catalogue::{
            Account, Function, GET_CONFIG, GET_HOME_DIR, GET_USER_ACCESS,
            IS_CONTROLLER_INITIALIZED, IS_DATA_NODE_INITIALIZED, IS_NODE_INITIALIZED, VERSION,
        },
        pool::{Pool, QueryError},
    },
    host::{
        NodeProcess,
        config_files::{DdbConfig, effective_settings},
        homes, logs,
        state_dirs::{BackupSource, InstallationSource, NodeSource, find_parts},
    },
    probe::{Inner, Prober, run_blocking, to_observed},
    process::units::UNITS,
};

/// A node's version, readiness and leader, as it reports them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeResponse {
    pub version: Observed<DdbVersion>,
    /// Whether it is ready to serve.
    pub ready: Observed<bool>,
    /// For a controller: the leader that it reports.
    pub leader: Option<Observed<NodeAlias>>,
    /// The node responded, although perhaps unreadably.
    pub answered: bool,
}

impl NodeResponse {
    /// A response in which everything is unknown, for this reason.
    pub fn unknown(role: NodeRole, why: &str) -> Self {
        let leader = (role == NodeRole::Controller).then(|| Observed::Unknown(why.to_owned()));
        Self {
            version: Observed::Unknown(why.to_owned()),
            ready: Observed::Unknown(why.to_owned()),
            leader,
            answered: false,
        }
    }
}

impl Prober {
    /// Queries a node for its version, readiness and leader, after refreshing the credentials.
    pub async fn probe_node(&self, spec: &NodeSpec) -> NodeResponse {
        self.0.pool.credentials().refresh();
        self.query_node(spec).await
    }

    /// The same within a probe. Takes at most twice the query timeout, whatever the node does.
    pub(super) async fn query_node(&self, spec: &NodeSpec) -> NodeResponse {
        let timeout = self.0.options.probe * 2;
        match tokio::time::timeout(timeout, self.query_node_unbounded(spec)).await {
            Ok(response) => response,
            Err(_) => {
                let why = format!("it did not answer within {}", format_duration(millis(timeout)));
                NodeResponse::unknown(spec.role, &why)
            }
        }
    }

    async fn query_node_unbounded(&self, spec: &NodeSpec) -> NodeResponse {
        let version = match self.query_version(spec).await {
            Ok(version) => version,
            // A node that does not even report its version gets no more queries: a hung one would
            // cost a timeout each time.
            Err(error) => {
                let mut response = NodeResponse::unknown(spec.role, &error.describe());
                if error.call_error().is_some_and(Error::is_connection_refused) {
                    self.forget_reads(&spec.alias);
                }
                if is_not_ready_error(&error) {
                    response.ready = Observed::Known(false);
                }
                return response;
            }
        };

        match spec.role {
            NodeRole::Controller => {
                let leader = self.query_leader_alias(spec).await;
                let ready = self.controller_readiness(spec, &leader).await;
                NodeResponse { version, ready, leader: Some(to_observed(leader)), answered: true }
            }
            // A DolphinDB agent that responds is ready.
            NodeRole::DdbAgent => {
                NodeResponse { version, ready: Observed::Known(true), leader: None, answered: true }
            }
            NodeRole::DataNode | NodeRole::ComputeNode => {
                let ready =
                    self.query_flag(spec, &[&IS_DATA_NODE_INITIALIZED, &IS_NODE_INITIALIZED]).await;
                NodeResponse { version, ready, leader: None, answered: true }
            }
        }
    }

    /// Calls a function without arguments that guests may call too.
    pub(super) async fn call_guest_function(
        &self,
        spec: &NodeSpec,
        function: &Function,
    ) -> Result<Value, QueryError> {
        let call = CallOptions::urgent(self.0.options.probe);
        self.0.pool.query_with_guest_fallback(spec, function, &[], &call).await
    }

    /// Queries the version. A response without one is unknown, not an error.
    pub(super) async fn query_version(
        &self,
        spec: &NodeSpec,
    ) -> Result<Observed<DdbVersion>, QueryError> {
        let text = match self.call_guest_function(spec, &VERSION).await {
            Ok(response) => response.excerpt(),
            Err(QueryError::Call(Error::Form { excerpt, .. })) => excerpt,
            Err(error) if error.is_unreadable() => {
                return Ok(Observed::Unknown(describe_unreadable("version()", &error)));
            }
            Err(error) => return Err(error),
        };
        let unknown = || Observed::Unknown(describe_response("version()", &text));
        Ok(parse_version(&text).map_or_else(unknown, Observed::Known))
    }

    /// Tries boolean functions in order until one returns a value.
    async fn query_flag(&self, spec: &NodeSpec, functions: &[&Function]) -> Observed<bool> {
        let mut first_error = None;
        for function in functions {
            let query = format!("{function}()");
            let why = match self.call_guest_function(spec, function).await {
                Ok(value) => match value.boolean() {
                    Some(flag) => return Observed::Known(flag),
                    None => describe_response(&query, &value.excerpt()),
                },
                Err(error) if is_not_ready_error(&error) => return Observed::Known(false),
                Err(error) if error.call_error().is_some_and(Error::is_unknown_function) => {
                    continue;
                }
                Err(error) if error.is_unreadable() => describe_unreadable(&query, &error),
                Err(error) => return Observed::Unknown(error.describe()),
            };
            first_error.get_or_insert(why);
        }

        // An old version has none of the functions. It counts as ready, as in official clients.
        first_error.map_or(Observed::Known(true), Observed::Unknown)
    }

    /// A leader reports whether it is initialised; a follower is ready when it follows a leader.
    async fn controller_readiness(
        &self,
        spec: &NodeSpec,
        leader: &Result<NodeAlias, String>,
    ) -> Observed<bool> {
        match leader {
            Ok(alias) if *alias == spec.alias => {
                self.query_flag(spec, &[&IS_CONTROLLER_INITIALIZED, &IS_NODE_INITIALIZED]).await
            }
            Ok(_) => match self.call_guest_function(spec, &IS_NODE_INITIALIZED).await {
                Ok(value) if value.boolean() == Some(true) => Observed::Known(true),
                // No source says that a follower ever returns `true`. Its log or the leader has to
                // show that it is ready.
                Ok(value) => {
                    Observed::Unknown(describe_response("isNodeInitialized()", &value.excerpt()))
                }
                Err(error) if is_not_ready_error(&error) => Observed::Known(false),
                Err(error) if error.call_error().is_some_and(Error::is_unknown_function) => {
                    Observed::Known(true)
                }
                Err(error) => Observed::Unknown(describe_unreadable("isNodeInitialized()", &error)),
            },
            Err(_) => Observed::Known(false),
        }
    }
}

impl Inner {
    /// Fills in the unreadable parts of a local node's response. Its version is that of another
    /// process of the same executable, and it is ready if its log has the start marker.
    pub(super) fn fill_gaps(
        &self,
        response: &mut NodeResponse,
        process: Option<&ProcessIdentity>,
        has_marker: impl FnOnce() -> bool,
    ) {
        let Some(process) = process.filter(|_| response.answered) else { return };
        if response.version.known().is_none()
            && let Some(version) = self.version_of_executable(process.pid)
        {
            response.version = Observed::Known(version);
        }
        if response.ready.known().is_none() && has_marker() {
            response.ready = Observed::Known(true);
        }
    }
}

/// Whether the node itself reports that it is not ready.
fn is_not_ready_error(error: &QueryError) -> bool {
    error.call_error().is_some_and(Error::is_not_ready)
}

/// Describes an unusable response, so that an operator can judge it and repeat the query.
pub(super) fn describe_response(query: &str, excerpt: &str) -> String {
    format!("`{query}` answered `{}`", logs::redact_secrets(excerpt))
}

/// The same for a failed call.
pub(super) fn describe_unreadable(query: &str, error: &QueryError) -> String {
    match error.call_error().and_then(Error::excerpt) {
        Some(excerpt) => describe_response(query, excerpt),
        None => format!("`{query}`: {}", truncate_foreign(&error.describe())),
    }
}

/// Finds the version in the result of `version()`: the first word, or else the only one that looks
/// like a version.
fn parse_version(response: &str) -> Option<DdbVersion> {
    let words = response.split(|c: char| !(c.is_ascii_alphanumeric() || c == '.' || c == '_'));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let as_version = |word: &&str| {
        let word = word.trim_start_matches(['v', 'V']).trim_end_matches('.');
        let (major, rest) = word.split_once('.')?;
        let (minor, rest) = rest.split_once('.')?;
        // A major version has one digit. This rules out dates such as 2024.01.31.
        if major.len() != 1 {
            return None;
        }
        format!("{major}.{minor:0>2}.{rest}").parse::<DdbVersion>().ok()
    };

    let versions: BTreeSet<DdbVersion> = words.iter().filter_map(as_version).collect();
    let sole_version = || versions.first().cloned().filter(|_| versions.len() == 1);
    let version = words.first().and_then(as_version).or_else(sole_version)?;
    // The other words name the build.
    DdbVersion::from_server_reply(&format!("{version} {}", words.join(" "))).ok()
}

// Where each local node stores its state, and so what a backup of this host would contain.
//
// Every node is queried for its running configuration; only for one that does not respond is it
// derived from the files, and its parts say so. `backup::find` decides what belongs in a backup, as
// it does for the backup step.

/// Appended to the description of a part whose path comes from the configuration files.
const FROM_FILES: &str = " (place from the configuration files: the node does not answer)";

/// A node's configuration, and where it stores its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSettings {
    /// The node, its home directory and its configuration.
    pub(super) source: NodeSource,
    /// The settings come from the running node, not from files.
    pub(super) running: bool,
}

impl NodeSettings {
    /// Queries a running node for its settings.
    pub(super) async fn query(
        pool: &Pool,
        spec: &NodeSpec,
        process: Option<&NodeProcess>,
        call: &CallOptions,
    ) -> Result<Self, String> {
        // A follower controller may never accept a login, so a guest's view has to do. Other nodes
        // accept a login eventually, and then report more settings than to a guest.
        let is_controller = spec.role == NodeRole::Controller;
        let account = GET_CONFIG.account_on(spec.role);
        let response = match is_controller {
            true => pool.query_as_anybody(spec, &GET_CONFIG, &[], call).await,
            false => pool.query(spec, &GET_CONFIG, &[], call).await.map(|it| (account, it)),
        };
        let (account, response) = response.map_err(|error| error.describe())?;

        let config = parse_config(&response).ok_or("`getConfig` answered no dictionary")?;
        // With `enableConfigAccessControl`, a guest gets only the settings of the login page.
        if is_controller && account == Account::Guest && !config.contains_key("localSite") {
            return Err("it hides its settings from a guest".to_owned());
        }

        // DolphinDB's agents are queried without a login, and a guest may not be allowed to call
        // `getHomeDir`.
        let home_response = match GET_HOME_DIR.on.includes(spec.role) {
            true => pool.query_as(spec, account, &GET_HOME_DIR, &[], call).await.ok(),
            false => None,
        };
        let reported_home =
            home_response.and_then(|value| value.to_text()).filter(|home| home.starts_with('/'));
        let process_home = process.and_then(|process| process.home.clone());
        let home = reported_home
            .map(PathBuf::from)
            .or_else(|| process_home.clone())
            .ok_or("its home directory is unknown")?;

        let reported_source = NodeSource { spec: spec.clone(), home, config };
        let source = run_blocking(move || homes::resolve_home(reported_source, process_home)).await;
        Ok(Self { source, running: true })
    }

    /// Derives the settings from the configuration files.
    pub(super) fn from_files(
        installation: &Installation,
        configured: &DdbConfig,
        spec: &NodeSpec,
        process: Option<&NodeProcess>,
    ) -> Self {
        let alias = spec.alias.as_str();
        let data_dir = installation.work_dir.join("data");
        let (home, file) = match spec.role {
            NodeRole::Controller => (data_dir, &configured.controller_cfg),
            NodeRole::DdbAgent => (data_dir, &configured.agent_cfg),
            NodeRole::DataNode | NodeRole::ComputeNode => {
                (data_dir.join(alias), &configured.cluster_cfg)
            }
        };
        let config: BTreeMap<String, String> = effective_settings(&file.pairs(), alias);
        let home = process.and_then(|p| p.home.clone()).unwrap_or(home);
        Self { source: NodeSource { spec: spec.clone(), home, config }, running: false }
    }

    /// The value of a key.
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        let alias = self.source.spec.alias.as_str();
        self.source.config.get(key).map(|text| text.replace("<ALIAS>", alias))
    }
}

/// Reads a controller's `lanCluster`, which is on by default; `None` if it does not report its
/// configuration.
pub(super) fn lan_cluster(nodes: &[NodeSettings], spec: &NodeSpec) -> Option<bool> {
    let node = nodes.iter().find(|node| node.source.spec == *spec && node.running)?;
    let value = node.get("lanCluster");
    (spec.role == NodeRole::Controller)
        .then(|| !value.is_some_and(|text| ["0", "false"].contains(&text.to_lowercase().as_str())))
}

/// The sources of a backup, each with its reported form.
pub(super) type BackupParts = Vec<(BackupSource, BackupPart)>;

/// Returns the non-empty settings in a response of `getConfig`, or `None` if it is no dictionary.
fn parse_config(response: &Value) -> Option<BTreeMap<String, String>> {
    let dictionary = response.dictionary()?;
    let settings = (0..dictionary.keys.len()).filter_map(|index| {
        let key = dictionary.keys.text_at(index)?.into_owned();
        // Several paths may come as a vector.
        let values = dictionary.values.value(index).and_then(Value::vector);
        let text = match values.filter(|vector| vector.len() > 1) {
            Some(vector) => vector.to_strings().join(","),
            None => dictionary.values.text_at(index)?.into_owned(),
        };
        (!text.is_empty()).then_some((key, text))
    });
    Some(settings.collect())
}

/// Lists the parts of a backup, as the backup step selects them. Optional parts that do not exist
/// are omitted. Blocks for a few dozen path lookups.
pub(super) fn list_backup_parts(
    installation: &Installation,
    nodes: &[NodeSettings],
) -> BackupParts {
    let source = InstallationSource {
        server_dir: installation.server_dir.clone(),
        executable: installation.executable.clone(),
        work_dir: installation.work_dir.clone(),
        apart: vec![installation.package_dir.clone(), installation.backup_dir.clone()],
        unit_files: unit_files(installation),
    };
    let sources: Vec<NodeSource> = nodes.iter().map(|node| node.source.clone()).collect();
    let is_from_files = |alias: &str| {
        nodes.iter().any(|node| node.source.spec.alias.as_str() == alias && !node.running)
    };

    find_parts(&source, &sources)
        .into_iter()
        .filter(|part| part.required || part.path().symlink_metadata().is_ok())
        .map(|part| {
            let note = if is_from_files(&part.node) { FROM_FILES } else { "" };
            let report = BackupPart {
                node: part.node.clone(),
                class: part.class,
                what: format!("{}{note}", part.what),
                path: part.path().display().to_string(),
                bytes: Observed::Unknown("it has not been weighed yet".to_owned()),
            };
            (part, report)
        })
        .collect()
}

/// The files of the configured units, where systemd usually has them.
fn unit_files(installation: &Installation) -> Vec<PathBuf> {
    let units = installation.units.names.values();
    let find_file = |unit: &String| {
        UNITS.iter().map(|folder| PathBuf::from(folder).join(unit)).find(|path| path.exists())
    };
    units.filter_map(find_file).collect()
}

// Checks in advance that the account that stops and starts nodes has the right to. At worst a
// missing right leaves a host whose data nodes were stopped and cannot be started again.

/// What the account `operate` must be able to call. DolphinDB lets administrators do so only.
const NEEDED: &str = "startDataNode";

/// Queries one controller for the account's rights; all controllers of a cluster know the same
/// accounts. A refused login is reported by the credentials instead.
pub(super) async fn missing_rights(
    pool: &Pool,
    spec: &NodeSpec,
    call: &CallOptions,
    file: &Path,
) -> Vec<Problem> {
    let name = GET_USER_ACCESS.name;
    let subject = format!("{name} on {}", spec.alias);
    let unknown = |why: String| {
        let detail = format!("whether the account `operate` may call {NEEDED} is unknown: {why}");
        vec![Problem { code: Code::FactUnknown, subject: subject.clone(), detail }]
    };

    let response = match pool.query(spec, &GET_USER_ACCESS, &[], call).await {
        Ok(response) => response,
        Err(QueryError::Login(_)) => return Vec::new(),
        Err(QueryError::Call(Error::Refused { .. })) => return Vec::new(),
        // Only administrators may ask.
        Err(QueryError::Call(error)) if error.is_permission_denied() => {
            return vec![not_admin_problem("", file)];
        }
        Err(error) => return unknown(error.describe()),
    };

    match parse_admin_status(&response) {
        Some((_, true)) => Vec::new(),
        Some((user, false)) => vec![not_admin_problem(&format!(" (user `{user}`)"), file)],
        None => unknown(format!("`{name}` does not say whether it is an administrator")),
    }
}

fn not_admin_problem(user: &str, file: &Path) -> Problem {
    Problem {
        code: Code::RightMissing,
        subject: NEEDED.to_owned(),
        detail: format!(
            "the account `operate`{user} is not an administrator and may not call {NEEDED}: this \
             host's data nodes could be stopped by signal and not be started again. Use an \
             administrator's account in `{}`: DolphinDB makes nobody one later",
            file.display()
        ),
    }
}

/// Whether the rights could not be determined.
pub(super) fn has_unknown(problems: &[Problem]) -> bool {
    problems.iter().any(|problem| problem.code == Code::FactUnknown)
}

/// The account's name, and whether it is an administrator.
pub(super) fn parse_admin_status(response: &Value) -> Option<(String, bool)> {
    let table = response.table()?;
    let user = table.column("userId").and_then(|column| column.str(0).map(str::to_owned));
    let is_admin = table.column("isAdmin").and_then(|column| column.boolean(0))?;
    Some((user.unwrap_or_default(), is_admin))
}
