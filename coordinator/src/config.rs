//! `coordinator.toml`: fully read and validated before anything is opened or bound.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    path::{Path, PathBuf},
};

use grayfin_coordinator_core::view::timers::SiteLimits;
use grayfin_language::Language;
use grayfin_proto::{
    tls::{certificate_files, certificates::Identity},
    wire::documents,
};
use grayfin_types::{ClusterId, plan::Policy, text};
use serde::Deserialize;

use crate::{notifiers, site_command};

/// `[packages]` of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PackageLimits {
    /// The maximum package size. The vendor's packages are a few hundred MiB.
    pub package_bytes_max: u64,
    /// The total bandwidth at which this coordinator serves packages; 0 for no limit.
    pub bytes_per_second_max: u64,
}

impl Default for PackageLimits {
    fn default() -> Self {
        // A quarter of a gigabit link, which it may share with the database.
        Self { package_bytes_max: 4 << 30, bytes_per_second_max: 32 << 20 }
    }
}

/// The default probe interval of host agents; three probes fit into `fact_age_max_ms`.
const LOOK_INTERVAL_MS: u64 = 5_000;

/// The shortest probe interval: a probe queries every node of a host, which takes some 10 ms.
const LOOK_INTERVAL_MIN_MS: u64 = 50;

/// The longest probe interval that is sensible relative to a host's recovery, which takes minutes.
const LOOK_INTERVAL_MAX_MS: u64 = 60_000;

/// How many host agents a coordinator serves, unless configured otherwise.
const HOST_AGENTS_MAX: u32 = 10_000;

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read configuration `{}`", file.display())]
    Read {
        file: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("`{}` line {line}{}: {why}", file.display(), quote_line(text))]
    Line {
        file: PathBuf,
        /// The line number, from 1.
        line: usize,
        /// The line itself.
        text: String,
        /// What is wrong with it.
        why: String,
    },
    #[error("`{}` field `{field}`: {why}", file.display(), field = text::truncate_foreign(.field))]
    Value {
        file: PathBuf,
        field: String,
        /// What is wrong with the value, and what would be valid.
        why: String,
    },
    #[error("the `[tls]` section of `{}`", file.display())]
    Tls {
        /// Which configuration file.
        file: PathBuf,
        /// Which file, and what is wrong with it.
        #[source]
        source: certificate_files::Error,
    },
}

/// `coordinator.toml` before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawConfig {
    id: u64,
    state_dir: PathBuf,
    listen: String,
    advertise: Option<String>,
    #[serde(default)]
    join: bool,
    #[serde(default = "default_look_interval_ms")]
    look_interval_ms: u64,
    #[serde(default = "default_host_agents_max")]
    host_agents_max: u32,
    package_dir: Option<PathBuf>,
    issuer_dir: Option<PathBuf>,
    tls: certificate_files::TlsFiles,
    #[serde(default)]
    packages: PackageLimits,
    #[serde(default)]
    language: Language,
    notify: Option<notifiers::RawNotifyConfig>,
    check: Option<CheckConfig>,
    web: Option<RawWebConfig>,
    metrics: Option<RawMetricsConfig>,
    #[serde(default)]
    raft: RaftConfig,
    #[serde(default)]
    policy: Policy,
    #[serde(default)]
    cluster: BTreeMap<ClusterId, RawClusterConfig>,
}

/// One cluster's section of `coordinator.toml`, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawClusterConfig {
    // Read for its errors, which name the line; the values come from the merged tables.
    #[serde(default)]
    #[expect(dead_code, reason = "checked while it is read")]
    policy: Policy,
    check: Option<CheckConfig>,
}

/// `[check]` of `coordinator.toml`: the site's own check.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckConfig {
    /// A program and its arguments.
    pub command: Vec<String>,
    /// The pause between two runs.
    #[serde(default = "default_check_interval_ms")]
    pub interval_ms: u64,
    #[serde(default = "default_check_timeout_ms")]
    pub timeout_ms: u64,
}

const fn default_check_interval_ms() -> u64 {
    10_000
}

const fn default_check_timeout_ms() -> u64 {
    30_000
}

impl CheckConfig {
    fn validate(self, section: &str, config: &Config, base: &Path) -> Result<Self, Error> {
        for (key, ms) in [("interval_ms", self.interval_ms), ("timeout_ms", self.timeout_ms)] {
            if !(100..=3_600_000).contains(&ms) {
                let why = "must be from 100 milliseconds to an hour";
                return Err(config.value_error(&format!("{section}.{key}"), why));
            }
        }
        let command = site_command::resolve(self.command, base)
            .map_err(|why| config.value_error(&format!("{section}.command"), why))?;
        Ok(Self { command, ..self })
    }
}

/// `[metrics]` of `coordinator.toml`, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawMetricsConfig {
    listen: String,
}

/// `[web]` of `coordinator.toml`, before validation.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawWebConfig {
    listen: String,
    url: Option<String>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    #[serde(default)]
    plain: bool,
}

/// `[web]` of the configuration.
#[derive(Debug, Clone)]
pub struct WebConfig {
    pub listen: SocketAddr,
    /// The URL for browsers, without a trailing slash.
    pub url: String,
    /// The site's certificate, or else the coordinator's; none for plain HTTP.
    pub tls: Option<certificate_files::TlsFiles>,
}

impl RawWebConfig {
    fn validate(self, config: &Config, base: &Path) -> Result<WebConfig, Error> {
        let listen = resolve_address(&config.file, "web.listen", &self.listen)?;
        let tls = self.tls_files(config, base, listen)?;
        let url = self.into_url(config, listen).trim_end_matches('/').to_owned();

        let is_bare = |uri: hyper::Uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.path() == "/"
                && uri.query().is_none()
        };
        if !url.parse().is_ok_and(is_bare) {
            return Err(config.value_error(
                "web.url",
                "must be `https://HOST` or `https://HOST:PORT`, without a path",
            ));
        }
        Ok(WebConfig { listen, url, tls })
    }

    /// Returns the pages' own TLS files, or else the coordinator's. `None` for plain HTTP.
    fn tls_files(
        &self,
        config: &Config,
        base: &Path,
        listen: SocketAddr,
    ) -> Result<Option<certificate_files::TlsFiles>, Error> {
        if self.plain {
            let has_tls_files = self.cert.is_some() || self.key.is_some();
            if has_tls_files || !listen.ip().is_loopback() {
                let why = "is only for a loopback address, and without `cert`: logins would cross \
                           the network in clear text";
                return Err(config.value_error("web.plain", why));
            }
            return Ok(None);
        }

        let coordinator_tls = config.tls.clone();
        match (&self.cert, &self.key) {
            (None, None) => Ok(Some(coordinator_tls)),
            (Some(cert), Some(key)) => Ok(Some(certificate_files::TlsFiles {
                cert: base.join(cert),
                key: base.join(key),
                ..coordinator_tls
            })),
            _ => Err(config.value_error("web.cert", "and `key` go together")),
        }
    }

    /// Returns the configured URL, or derives one from the addresses.
    fn into_url(self, config: &Config, listen: SocketAddr) -> String {
        if let Some(url) = self.url {
            url
        } else if listen.ip().is_unspecified()
            && let Some((host, _)) = config.advertise.rsplit_once(':')
        {
            format!("https://{host}:{}", listen.port())
        } else if self.plain {
            format!("http://{}", self.listen)
        } else {
            format!("https://{}", self.listen)
        }
    }
}

/// Timing of the Raft engine, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftConfig {
    /// The leader's heartbeat interval; also the deadline of one append, so it must exceed a
    /// follower's slow fsync (12.6 ms p99 measured on a 4 ms disk) plus the round trip.
    pub heartbeat_ms: u64,
    /// The minimum election timeout. The actual one is random, between this and the maximum.
    pub election_min_ms: u64,
    /// See `election_min_ms`. It is also the leader lease on a follower, so a failover takes this
    /// plus the random timeout: 1.2 to 1.5 s with the defaults.
    pub election_max_ms: u64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self { heartbeat_ms: 150, election_min_ms: 450, election_max_ms: 750 }
    }
}

/// The validated configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The file it came from.
    pub file: PathBuf,
    /// This coordinator's id, as its certificate has it.
    pub id: u64,
    /// Log, state and events are stored here.
    pub state_dir: PathBuf,
    pub listen: SocketAddr,
    /// The address at which others reach this coordinator.
    pub advertise: String,
    /// With an empty state directory, wait to be added to a group instead of forming one.
    pub join: bool,
    /// The probe interval of host agents.
    pub look_interval: std::time::Duration,
    /// The maximum number of host agents served; more are refused until there is capacity.
    pub host_agents_max: u32,
    /// Packages for hosts that lack them; `None` if this coordinator serves none.
    pub package_dir: Option<PathBuf>,
    /// Limits of the packages that operators add.
    pub packages: PackageLimits,
    /// The language of notifications and reports, and the web page's default.
    pub language: Language,
    /// Notifications about rollouts; `None` if disabled.
    pub notify: Option<notifiers::NotifyConfig>,
    /// The site check of each cluster that has its own, and under `None` that of all others.
    pub checks: BTreeMap<Option<ClusterId>, CheckConfig>,
    /// The web page; `None` if disabled.
    pub web: Option<WebConfig>,
    /// The address that Prometheus scrapes; `None` if disabled.
    pub metrics: Option<SocketAddr>,
    /// The directory of the CA that renews host agents' certificates and this coordinator's own;
    /// `None` disables renewal.
    pub issuer_dir: Option<PathBuf>,
    pub tls: certificate_files::TlsFiles,
    /// Timing of the Raft engine.
    pub raft: RaftConfig,
    /// The default policy, for clusters without their own.
    pub policy: Policy,
    /// Per-cluster policies, merged with the default one.
    pub policies: BTreeMap<ClusterId, Policy>,
}

const fn default_look_interval_ms() -> u64 {
    LOOK_INTERVAL_MS
}

const fn default_host_agents_max() -> u32 {
    HOST_AGENTS_MAX
}

impl Config {
    /// Reads and validates a configuration file. Relative paths in it are resolved against its
    /// directory.
    pub fn read(file: &Path) -> Result<Self, Error> {
        Self::parse(file, &read_text(file)?)
    }

    /// Parses and validates the text of `file`, which is not read.
    pub fn parse(file: &Path, text: &str) -> Result<Self, Error> {
        let to_error = |e: &toml::de::Error| line_error(file, text, e);
        let raw: RawConfig = toml::from_str(text).map_err(|e| to_error(&e))?;
        let document: toml::Table = toml::from_str(text).map_err(|e| to_error(&e))?;
        let policies = merged_policies(file, &document, raw.cluster.keys())?;

        let base = file.parent().unwrap_or_else(|| Path::new("."));
        let listen = resolve_address(file, "listen", &raw.listen)?;
        let notify = raw.notify.map(|notify| {
            notify.validate(base).map_err(|(field, why)| Error::Value {
                file: file.to_owned(),
                field,
                why,
            })
        });
        let metrics = raw.metrics.map(|it| resolve_address(file, "metrics.listen", &it.listen));

        let mut config = Self {
            file: file.to_owned(),
            id: raw.id,
            state_dir: base.join(raw.state_dir),
            listen,
            advertise: raw.advertise.unwrap_or(raw.listen),
            join: raw.join,
            look_interval: std::time::Duration::from_millis(raw.look_interval_ms),
            host_agents_max: raw.host_agents_max,
            package_dir: raw.package_dir.map(|dir| base.join(dir)),
            packages: raw.packages,
            language: raw.language,
            notify: notify.transpose()?,
            checks: BTreeMap::new(),
            web: None,
            metrics: metrics.transpose()?,
            issuer_dir: raw.issuer_dir.map(|dir| base.join(dir)),
            tls: certificate_files::TlsFiles {
                ca: base.join(raw.tls.ca),
                cert: base.join(raw.tls.cert),
                key: base.join(raw.tls.key),
            },
            raft: raw.raft,
            policy: raw.policy,
            policies,
        };
        config.validate()?;
        config.web = raw.web.map(|web| web.validate(&config, base)).transpose()?;

        let cluster_checks = raw.cluster.into_iter().map(|(cluster, it)| (Some(cluster), it.check));
        for (cluster, check) in cluster_checks.chain([(None, raw.check)]) {
            let Some(check) = check else { continue };
            let section = cluster
                .as_ref()
                .map_or_else(|| "check".to_owned(), |it| format!("cluster.{it}.check"));
            let check = check.validate(&section, &config, base)?;
            config.checks.insert(cluster, check);
        }
        Ok(config)
    }

    /// Returns the site check of a cluster, if it has one.
    pub fn check(&self, cluster: &ClusterId) -> Option<&CheckConfig> {
        self.checks.get(&Some(cluster.clone())).or_else(|| self.checks.get(&None))
    }

    /// Returns the effective policy of a cluster.
    pub fn policy(&self, cluster: &ClusterId) -> &Policy {
        self.policies.get(cluster).unwrap_or(&self.policy)
    }

    pub(crate) fn site_limits(&self) -> SiteLimits {
        let ages_ms = self.policies.values().map(|policy| policy.fact_age_max_ms);
        SiteLimits {
            wait_ms: self
                .notify
                .as_ref()
                .map_or_else(|| SiteLimits::default().wait_ms, |it| text::millis(it.wait)),
            fact_age_max_ms: ages_ms.fold(self.policy.fact_age_max_ms, u64::max),
        }
    }

    /// Where hosts join; `None` if this coordinator issues no certificates.
    pub(crate) fn join_address(&self) -> Option<&str> {
        self.issuer_dir.as_ref().map(|_| self.advertise.as_str())
    }

    /// Checks that the certificate is this coordinator's, and returns its identity.
    pub fn own_identity(&self) -> Result<Identity, Error> {
        let tls_error = |source| Error::Tls { file: self.file.clone(), source };
        let identity = self.tls.own_identity().map_err(tls_error)?;
        if identity == Identity::Coordinator(self.id) {
            Ok(identity)
        } else {
            Err(self.value_error(
                "id",
                format!(
                    "it is {}, but the certificate `{}` belongs to `{identity}` (GF0103): issue \
                     one with `grayfin pki issue --dir DIR --out NAME coordinator {}`, where DIR \
                     has the CA's key",
                    self.id,
                    self.tls.cert.display(),
                    self.id
                ),
            ))
        }
    }

    fn validate(&self) -> Result<(), Error> {
        if self.id == 0 {
            return Err(self.value_error("id", "coordinators are numbered from 1"));
        }
        let is_host_and_port = self.advertise.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
        if !is_host_and_port {
            let why = "not of the form host:port with a port from 1 to 65535, which others need \
                       to reach it";
            let hint = text::line_lookalike_hint(&self.advertise, 1);
            return Err(self.value_error("advertise", format!("{why}{hint}")));
        }

        let probe_interval = self.look_interval;
        let allowed = std::time::Duration::from_millis(LOOK_INTERVAL_MIN_MS)
            ..=std::time::Duration::from_millis(LOOK_INTERVAL_MAX_MS);
        if !allowed.contains(&probe_interval) {
            return Err(self.value_error(
                "look_interval_ms",
                format!("must be from {LOOK_INTERVAL_MIN_MS} to {LOOK_INTERVAL_MAX_MS}"),
            ));
        }
        if self.host_agents_max == 0 {
            return Err(self.value_error("host_agents_max", "must be at least 1"));
        }

        self.validate_raft()?;
        self.validate_policy("policy", &self.policy)?;
        for (cluster, policy) in &self.policies {
            self.validate_policy(&format!("cluster.{cluster}.policy"), policy)?;
        }
        Ok(())
    }

    fn validate_raft(&self) -> Result<(), Error> {
        let RaftConfig { heartbeat_ms, election_min_ms, election_max_ms } = self.raft;
        if heartbeat_ms < 10 {
            return Err(self.value_error("raft.heartbeat_ms", "must be at least 10"));
        }
        // Two lost heartbeats must not trigger an election.
        if election_min_ms < heartbeat_ms.saturating_mul(3) {
            return Err(self.value_error(
                "raft.election_min_ms",
                format!("must be at least three heartbeats: {}", heartbeat_ms.saturating_mul(3)),
            ));
        }
        if election_max_ms <= election_min_ms {
            return Err(
                self.value_error("raft.election_max_ms", "must be more than `election_min_ms`")
            );
        }
        Ok(())
    }

    fn validate_policy(&self, section: &str, policy: &Policy) -> Result<(), Error> {
        let age = std::time::Duration::from_millis(policy.fact_age_max_ms);
        if age < self.look_interval.saturating_mul(2) {
            // One late probe would block the rollout forever.
            return Err(self.value_error(
                &format!("{section}.fact_age_max_ms"),
                format!(
                    "must be at least twice `look_interval_ms`: {}",
                    self.look_interval.saturating_mul(2).as_millis()
                ),
            ));
        }
        if policy.slow_factor < 2 {
            return Err(self.value_error(&format!("{section}.slow_factor"), "must be at least 2"));
        }
        if policy.job_wait_ms > 3_600_000 {
            return Err(self.value_error(
                &format!("{section}.job_wait_ms"),
                "must be at most 3600000, one hour",
            ));
        }
        if policy.start_attempts == 0 {
            return Err(
                self.value_error(&format!("{section}.start_attempts"), "must be at least 1")
            );
        }
        if policy.backups_kept == 0 {
            return Err(self.value_error(
                &format!("{section}.backups_kept"),
                "must be at least 1: the newest backup is the rollback",
            ));
        }
        Ok(())
    }

    fn value_error(&self, field: &str, why: impl Into<String>) -> Error {
        Error::Value { file: self.file.clone(), field: field.to_owned(), why: why.into() }
    }
}

/// Overlays each cluster's own policy on the default one.
fn merged_policies<'a>(
    file: &Path,
    document: &toml::Table,
    clusters: impl Iterator<Item = &'a ClusterId>,
) -> Result<BTreeMap<ClusterId, Policy>, Error> {
    let cluster_policy =
        |cluster: &ClusterId| document.get("cluster")?.get(cluster.as_str())?.get("policy");
    let table = |value: Option<&toml::Value>| {
        value.and_then(toml::Value::as_table).cloned().unwrap_or_default()
    };
    clusters
        .map(|cluster| {
            let mut merged = table(document.get("policy"));
            merged.extend(table(cluster_policy(cluster)));
            let policy =
                Policy::deserialize(toml::Value::Table(merged)).map_err(|e| Error::Value {
                    file: file.to_owned(),
                    field: format!("cluster.{cluster}.policy"),
                    why: e.message().to_owned(),
                })?;
            Ok((cluster.clone(), policy))
        })
        .collect()
}

fn resolve_address(file: &Path, field: &str, text: &str) -> Result<SocketAddr, Error> {
    let value_error =
        |why: String| Error::Value { file: file.to_owned(), field: field.to_owned(), why };
    let resolved = text.to_socket_addrs();
    let text = text::truncate_foreign(text);
    resolved
        .map_err(|e| value_error(format!("`{text}` is not an address of the form host:port: {e}")))?
        .next()
        .ok_or_else(|| value_error(format!("`{text}` has no address")))
}

/// Reads and decodes a hand-written file. It may have Chinese comments from an editor on Windows.
pub(crate) fn read_text(file: &Path) -> Result<String, Error> {
    documents::read_text_file(file).map_err(|source| Error::Read { file: file.to_owned(), source })
}

pub(crate) fn line_error(file: &Path, text: &str, error: &toml::de::Error) -> Error {
    let start = error.span().map_or(0, |span| span.start);
    let before = text.get(..start).unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    let sanitize = |text: &str| text::truncate_foreign(&redact_urls(text)).into_owned();
    let why = sanitize(error.message()) + &documents::toml_hint(error.message(), text, line);
    let text = text.lines().nth(line - 1).unwrap_or_default().trim();
    Error::Line { file: file.to_owned(), line, text: sanitize(text), why }
}

/// Redacts everything in a URL after the scheme: a webhook URL may hold a secret, and errors are
/// logged.
fn redact_urls(text: &str) -> String {
    let mut parts = text.split("://");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| c.is_whitespace() || "\"'`".contains(c));
        out.push_str("://…");
        out.push_str(end.and_then(|end| part.get(end..)).unwrap_or_default());
    }
    out
}

fn quote_line(line: &str) -> String {
    if line.is_empty() { String::new() } else { format!(" (`{line}`)") }
}

// The shipped unit lets the service write only to its own directories. These hints explain how to
// allow another one.

/// Explains how to let the service write to a directory.
pub(crate) fn write_access_hint(folder: &Path) -> String {
    format!(
        "Let the service write there: type `sudo systemctl edit grayfin-coordinator`, write the \
         two lines `[Service]` and `ReadWriteDirectories={}`, then type `sudo systemctl restart \
         grayfin-coordinator`",
        folder.display()
    )
}

/// Returns the hint on write access if a write failed on a read-only file system.
pub(crate) fn read_only_remedy(path: &Path, error: &io::Error) -> Option<String> {
    // Listing a missing directory would keep the service from starting.
    let folder = path.ancestors().find(|it| it.is_dir())?;
    (error.kind() == io::ErrorKind::ReadOnlyFilesystem).then(|| write_access_hint(folder))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MINIMAL: &str = r#"
id = 1
state_dir = "state"
listen = "127.0.0.1:7430"
[tls]
ca = "ca.pem"
cert = "/pki/1.pem"
key = "1.key"
"#;

    fn parse(text: &str) -> Result<Config, Error> {
        Config::parse(Path::new("/etc/grayfin/coordinator.toml"), text)
    }

    #[test]
    fn defaults_fill_a_minimal_file_and_paths_start_at_its_folder() {
        let config = parse(MINIMAL).unwrap();
        assert_eq!(config.state_dir, Path::new("/etc/grayfin/state"));
        assert_eq!(config.tls.ca, Path::new("/etc/grayfin/ca.pem"));
        assert_eq!(config.tls.cert, Path::new("/pki/1.pem"));
        assert_eq!(config.advertise, "127.0.0.1:7430");
        assert_eq!(config.look_interval, Duration::from_secs(5));
        assert_eq!(config.raft, RaftConfig::default());
        assert_eq!(config.policy(&ClusterId::new("any").unwrap()), &Policy::default());
    }

    #[test]
    fn a_file_from_an_editor_on_windows_is_read() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("coordinator.toml");
        // A comment in GBK.
        std::fs::write(&file, [&b"# \xbf\xd8\xd6\xc6\r\n"[..], MINIMAL.as_bytes()].concat())
            .unwrap();
        assert_eq!(Config::read(&file).unwrap().id, 1);
    }

    #[test]
    fn a_clusters_own_limits_lie_over_the_default_ones() {
        let config = parse(&format!(
            "{MINIMAL}\n[policy]\nsoak_ms = 7\nbaseline_max = 9\n[cluster.trade.policy]\nsoak_ms \
             = 8\n"
        ))
        .unwrap();
        let own = config.policy(&ClusterId::new("trade").unwrap());
        assert_eq!((own.soak_ms, own.baseline_max), (8, 9));
        let other = config.policy(&ClusterId::new("other").unwrap());
        assert_eq!((other.soak_ms, other.baseline_max), (7, 9));
    }

    #[test]
    fn a_webhook_with_a_mistake_in_its_line_is_not_shown() {
        for (line, expected) in [
            ("url = [\"https://hooks.example/s3cret\"]", "(`url = [\"https://…\"]`)"),
            ("command = \"curl https://hooks.example/s3cret -d @-\"", "://… -d @-"),
        ] {
            let error = parse(&format!("{MINIMAL}\n[notify]\n{line}\n")).unwrap_err().to_string();
            assert!(error.contains("line 11"), "{error}");
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }

    /// Sites have such a file: every key that the first builds knew.
    #[test]
    fn a_configuration_of_the_first_builds_is_read() {
        let config = parse(include_str!("../tests/earlier/coordinator.toml")).unwrap();
        assert_eq!(config.policy(&ClusterId::new("any").unwrap()), &Policy::default());
        assert_eq!(config.policy(&ClusterId::new("trade").unwrap()).soak_ms, 120_000);
        assert_eq!(config.advertise, "coordinator1.example:7430");
    }

    #[test]
    fn errors_name_file_line_and_field() {
        let cases = [
            (format!("{MINIMAL}\n[policy]\nsoak = 7\n"), "line 11 (`soak = 7`): unknown field"),
            (
                format!("{MINIMAL}\n[policy]\nsoak_ms = \"x\"\n"),
                "line 11 (`soak_ms = \"x\"`): invalid type",
            ),
            (format!("{MINIMAL}\n[cluster.trade.policy]\nsok_ms = 1\n"), "line 11"),
            ("id = 1\nid = 2\n".to_owned(), "line 2"),
            (MINIMAL.replace("id = 1", "id = 0"), "field `id`"),
            (MINIMAL.replace("7430", "no"), "field `listen`"),
            (MINIMAL.replace("7430", &"7".repeat(30_000)), "7…` is not an address"),
            (MINIMAL.replace("id = 1", "id = 1\nadvertise = \"x:0\""), "field `advertise`"),
            (MINIMAL.replace("id = 1", "id = 1\nadvertise = \"x：1\""), "`：` is not `:`"),
            (MINIMAL.replace("id = 1", "id = 1\nlook_interval_ms = 1"), "`look_interval_ms`"),
            (MINIMAL.replace("id = 1", "id = 1\nhost_agents_max = 0"), "`host_agents_max`"),
            (format!("{MINIMAL}\n[raft]\nheartbeat_ms = 500\n"), "`raft.election_min_ms`"),
            (format!("{MINIMAL}\n[policy]\nfact_age_max_ms = 5000\n"), "`policy.fact_age_max_ms`"),
            (
                format!("{MINIMAL}\n[cluster.trade.policy]\nbackups_kept = 0\n"),
                "`cluster.trade.policy.backups_kept`",
            ),
            (format!("{MINIMAL}\n[policy]\nslow_factor = 1\n"), "`policy.slow_factor`"),
            (format!("{MINIMAL}\n[policy]\njob_wait_ms = 3600001\n"), "`policy.job_wait_ms`"),
        ];
        for (text, expected) in cases {
            let error = parse(&text).unwrap_err().to_string();
            assert!(error.contains("/etc/grayfin/coordinator.toml"), "{error}");
            assert!(error.contains(expected), "{error} should contain {expected}");
        }
    }

    #[test]
    fn the_read_only_remedy_names_an_existing_directory() {
        let disk = tempfile::tempdir().unwrap();
        let path = disk.path().join("added/package.zip");
        let said = read_only_remedy(&path, &io::ErrorKind::ReadOnlyFilesystem.into()).unwrap();
        assert!(
            said.contains(&format!("`ReadWriteDirectories={}`", disk.path().display())),
            "{said}"
        );
        assert_eq!(read_only_remedy(&path, &io::ErrorKind::PermissionDenied.into()), None);
    }
}
