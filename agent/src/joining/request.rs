//! Requests to the coordinators, before and while a host joins.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::ErrorKind,
    io::Write,
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use grayfin_proto::{
    WIRE,
    net::{
        client::{CertRejection, ConnectError, error_chain},
        joining::{self, JoinError, JoinToken},
    },
    tls::{
        certificate_files::{RevocationFile, TlsFiles},
        certificates,
    },
    v1::{
        ControlResponse, Empty, Greeting, HostJoins, JoinRequest, JoinResponse,
        admission_client::AdmissionClient, join_request::Who,
    },
    wire::documents,
};
use grayfin_types::{ClusterId, Code, HostId};
use serde::Deserialize;
use tokio::{runtime::Runtime, time::timeout};
use toml::{Spanned, Value};
use tonic::{Response, Status, transport::Channel};

use crate::{
    config::AgentConfig,
    coordinator_client,
    files::{PathExt, RealDisk, remove_tree},
    joining::{
        FileTransaction, Membership,
        cluster_names::{confirm_rename, ensure_same_cluster},
        discovery::{self, DiscoveredInstallation, Machine},
        files::{merge_coordinators, reserve_space},
        machine_id, refusal_error, restart_after_failure, store_registration,
    },
    ledger::{self, Locks},
    process::installation::HELD,
    terminal::{AgentDirs, CliError, Prompter, load_config, print},
};

/// Where the machine id is stored.
const MACHINE_IDS: [&str; 2] = ["/etc/machine-id", "/var/lib/dbus/machine-id"];

/// A host agent that was just started probes its host immediately.
const CLUSTER_REPORT_TIMEOUT: Duration = Duration::from_secs(8);

/// The interval between retries.
const PAUSE: Duration = Duration::from_secs(1);

/// Calls the coordinators with a join token, before this host has a certificate.
#[derive(Debug)]
pub(crate) struct JoinClient<'a> {
    pub(super) runtime: &'a Runtime,
    pub(super) token: &'a JoinToken,
    pub(super) first: Option<&'a str>,
}

impl JoinClient<'_> {
    /// Checks the token with a dry run, and returns what the coordinators know. The token is not
    /// consumed.
    fn check_token(&self, host: Option<&HostId>) -> Result<JoinResponse, CliError> {
        let name = host.map(ToString::to_string).unwrap_or_default();
        self.send(true, HostJoins { name, ..HostJoins::default() })
    }

    /// Checks the token, and waits for hosts that have just joined to report their cluster's
    /// DolphinDB controllers, which takes seconds. This host recognizes its cluster by them.
    pub(super) fn check_token_and_wait(
        &self,
        host: Option<&HostId>,
        prompter: &mut impl Prompter,
    ) -> Result<JoinResponse, CliError> {
        let deadline = Instant::now() + CLUSTER_REPORT_TIMEOUT;
        let mut has_announced = false;
        loop {
            let response = self.check_token(host)?;
            let are_all_identified = response.clusters.iter().all(|it| !it.controllers.is_empty());
            if are_all_identified || Instant::now() >= deadline {
                return Ok(response);
            }

            if !has_announced {
                has_announced = true;
                prompter.print(
                    "Waiting a few seconds for other hosts to say which cluster they are part of.",
                );
            }
            self.runtime.block_on(async { tokio::time::sleep(PAUSE).await });
        }
    }

    /// Checks that this machine can join under a name, before anybody types a password. The token
    /// is not consumed.
    pub(super) fn ensure_can_join(&self, host: &HostId, replace: bool) -> Result<(), CliError> {
        let name = host.to_string();
        let machine = machine_id(&MACHINE_IDS);
        self.send(true, HostJoins { name, machine, replace, ..HostJoins::default() }).map(drop)
    }

    /// Checks the names of this host's clusters, each with its controllers, and that no other host
    /// of theirs had these addresses. The token is not consumed.
    pub(super) fn check_cluster_names(
        &self,
        host: &HostId,
        controllers: &BTreeMap<&ClusterId, BTreeSet<String>>,
        addresses: &BTreeSet<String>,
        is_same_cluster: bool,
        prompter: &mut impl Prompter,
    ) -> Result<(), CliError> {
        let addresses = addresses.iter().cloned().collect();
        let clusters = controllers.keys().map(ToString::to_string).collect();
        let response = self.send(
            true,
            HostJoins { name: host.to_string(), clusters, addresses, ..HostJoins::default() },
        )?;

        if !is_same_cluster {
            for (name, controllers) in controllers {
                ensure_same_cluster(name, controllers, &response.clusters)?;
            }
        }
        confirm_rename(&response.warnings, prompter)
    }

    /// Asks a coordinator to let this host join.
    pub(crate) fn join(
        &self,
        settings: &AgentConfig,
        addresses: BTreeSet<String>,
        replace: bool,
        csr: &certificates::KeyAndCsr,
    ) -> Result<JoinResponse, CliError> {
        let clusters = settings.installations.iter().map(|it| it.cluster.to_string());
        self.send(
            false,
            HostJoins {
                name: settings.host.to_string(),
                clusters: clusters.collect(),
                machine: machine_id(&MACHINE_IDS),
                addresses: addresses.into_iter().collect(),
                replace,
                request: csr.request.clone(),
            },
        )
    }

    fn send(&self, is_dry_run: bool, host: HostJoins) -> Result<JoinResponse, CliError> {
        let request = JoinRequest {
            wire: WIRE,
            token: self.token.id.clone(),
            secret: self.token.secret().to_vec(),
            trial: is_dry_run,
            who: Some(Who::Host(host)),
        };

        let response =
            self.runtime.block_on(joining::request_join(self.token, self.first, &request));
        let response = response.map_err(|e| {
            let hint = firewalled_port(&e.0).map(firewall_hint).unwrap_or_default();
            let message = format!("cannot reach the leading coordinator: {e}{hint}");
            CliError { exit: 1, code: Some(Code::Unreachable), message }
        })?;
        if response.accepted {
            Ok(response)
        } else {
            Err(refusal_error(&response.code, response.why))
        }
    }
}

/// Returns the port of a coordinator that a firewall may block: a rejected connection looks like a
/// missing route, a dropped one like a timeout.
fn firewalled_port(errors: &[JoinError]) -> Option<&str> {
    errors.iter().find_map(|error| {
        let JoinError::Connect(ConnectError::Timeout {
            address,
            kind: ErrorKind::HostUnreachable | ErrorKind::TimedOut,
            ..
        }) = error
        else {
            return None;
        };
        let (_, port) = address.rsplit_once(':')?;
        Some(port)
    })
}

/// Explains how to open a port on a coordinator's machine.
fn firewall_hint(port: &str) -> String {
    format!(
        "\nIf it runs, the firewall of its machine may be closed. Type there:\n\n    sudo \
         firewall-cmd --permanent --add-port={port}/tcp\n    sudo firewall-cmd --reload\n"
    )
}

// A configured host whose certificate is no longer usable gets a new one, and keeps its
// configuration.

/// Gets a certificate for the host that the configuration names.
pub(super) fn renew_certificate(
    dirs: &AgentDirs,
    client: &JoinClient<'_>,
    is_same_cluster: bool,
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    let settings = load_config(&dirs.config)?;
    let host = &settings.host;
    let config = dirs.config.display();
    ensure_token_names_host(dirs, client, host)?;

    ensure_nothing_open(&settings).map_err(|refusal| with_recovery_hint(&settings, refusal))?;
    let active_service = dirs.service.filter(grayfin_proto::util::service::Service::is_active);
    if active_service.is_none() {
        ensure_not_running(&settings)?;
    } else if crate::joining::query_own_membership(&settings, client.runtime)?
        == Membership::Connected
    {
        let message = format!(
            "the agent of `{host}` is connected, so its certificate is good: nothing was changed. \
             To replace it all the same, stop that agent first"
        );
        return Err(CliError { exit: 1, code: None, message });
    }
    let csr = certificates::generate_csr().map_err(|e| CliError::internal(error_chain(&e)))?;
    let addresses =
        check_clusters_and_list_addresses(&settings, client, is_same_cluster, prompter)?;

    let reservation = reserve_space(&settings)?;
    // Stop the service before joining. A token works only once, so a stop that failed afterwards
    // would waste it.
    let stop_result = active_service.map_or(Ok(()), |service| service.stop());
    let response = stop_result
        .map_err(|e| CliError::internal(error_chain(&e)))
        .and_then(|()| client.join(&settings, addresses, true, &csr))
        .map_err(|failure| restart_after_failure(active_service, failure))?;
    drop(reservation);

    let coordinators = merge_coordinators(client.first, &response.coordinators);
    let config_text = documents::read_text_file(&dirs.config).ok();
    let config_text =
        config_text.and_then(|config_text| replace_coordinators(&config_text, &coordinators));
    let registration = (&response, csr.key.as_str());
    store_registration(
        &settings,
        FileTransaction::default(),
        registration,
        config_text.as_deref(),
        prompter,
    )
    .map_err(|failure| restart_after_failure(active_service, failure))?;

    crate::joining::start_service(dirs, &load_config(&dirs.config)?, client.runtime)?;
    print(|out| {
        writeln!(out, "`{host}` has a new certificate. No DolphinDB node was restarted.")?;
        if config_text.is_some() {
            writeln!(out, "{config} names other coordinators now: {}", coordinators.join(", "))?;
        }
        if dirs.service.is_none() {
            writeln!(out, "Start its agent again: {}", dirs.run_command_line())?;
        }
        Ok(())
    })
}

/// Fails unless the join token is valid, and made for the configured `host`.
fn ensure_token_names_host(
    dirs: &AgentDirs,
    client: &JoinClient<'_>,
    host: &HostId,
) -> Result<(), CliError> {
    let config = dirs.config.display();
    let token_info = client.check_token(Some(host))?;
    if token_info.host != host.as_str() {
        let message = format!(
            "the join token is for host `{}`, and `{config}` says `{host}`",
            token_info.host
        );
        return Err(CliError::usage(None, message));
    }
    Ok(())
}

/// Checks the configured cluster names with the coordinators. Returns the local nodes' addresses.
fn check_clusters_and_list_addresses(
    settings: &AgentConfig,
    client: &JoinClient<'_>,
    is_same_cluster: bool,
    prompter: &mut impl Prompter,
) -> Result<BTreeSet<String>, CliError> {
    let installations = discover_configured(settings);
    let controllers = installations.iter().map(|(cluster, installation)| {
        (*cluster, installation.iter().flat_map(DiscoveredInstallation::controller_sites).collect())
    });
    let nodes = installations.values().flatten().flat_map(|it| &it.local_nodes);
    let addresses = nodes.map(|node| node.address.clone()).collect();
    client.check_cluster_names(
        &settings.host,
        &controllers.collect(),
        &addresses,
        is_same_cluster,
        prompter,
    )?;
    Ok(addresses)
}

/// What the files of each configured installation say.
pub(super) fn discover_configured(
    settings: &AgentConfig,
) -> BTreeMap<&ClusterId, Option<DiscoveredInstallation>> {
    let dirs: Vec<PathBuf> =
        settings.installations.iter().map(|it| it.server_dir.clone()).collect();
    let discovery = discovery::discover(&Machine { disk: Vec::new(), ..Machine::local() }, &dirs);

    let find = |dir: &PathBuf| {
        let real_dir = dir.realpath().unwrap_or_else(|_| dir.clone());
        discovery.installations.iter().find(|it| it.server_dir == real_dir).cloned()
    };
    settings.installations.iter().map(|it| (&it.cluster, find(&it.server_dir))).collect()
}

/// The part of `agent.toml` that lists the coordinators' addresses.
#[derive(Debug, Deserialize)]
struct CoordinatorList {
    coordinators: Spanned<Vec<String>>,
}

/// Replaces the coordinators in a configuration, and preserves the rest of the text. `None` if it
/// already names one of them.
fn replace_coordinators(text: &str, coordinators: &[String]) -> Option<String> {
    let config: CoordinatorList = toml::from_str(text).ok()?;
    if config.coordinators.get_ref().iter().any(|address| coordinators.contains(address)) {
        return None;
    }
    let Range { start, end } = config.coordinators.span();
    let (before, after) = (text.get(..start)?, text.get(end..)?);
    let list = Value::Array(coordinators.iter().cloned().map(Value::from).collect());
    Some(format!("{before}{list}{after}"))
}

/// The timeout for a reply that needs no quorum, including a slow DNS lookup.
const GREETING_MAX: Duration = Duration::from_secs(8);

/// The timeout for a change that a quorum has to commit.
const CHANGE_MAX: Duration = Duration::from_secs(12);

/// Why no coordinator answered the first call of a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GreetingError {
    pub(crate) why: String,
    /// The peer was reached, and one side rejects the other.
    pub(crate) refusal: bool,
}

impl GreetingError {
    fn transient(why: String) -> Self {
        Self { why, refusal: false }
    }

    fn from_status(address: &str, status: &Status) -> Self {
        let Some(error) = ConnectError::find_in_chain(status) else {
            return Self::transient(format!("`{address}`: {}", status.message()));
        };
        let mut why = error.to_string();
        if needs_new_certificate(error) {
            why.push_str(&format!("; {} gets one that they accept", renew_command()));
        }
        Self { why, refusal: error.is_refusal() }
    }
}

/// The command that gets this host a new certificate. Only the host agent's account can read the
/// current one, so the command is for this account: as root, `join` would set up a second host
/// agent next to that of another account.
pub(crate) fn renew_command() -> &'static str {
    if rustix::process::geteuid().is_root() {
        "`sudo grayfin-agent join --replace`"
    } else {
        "`grayfin-agent join --replace`"
    }
}

/// Whether a new certificate fixes the error.
const fn needs_new_certificate(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::OtherCa { .. }
            | ConnectError::Refused {
                why: CertRejection::Expired(_) | CertRejection::Revoked | CertRejection::OtherCa,
                ..
            }
    )
}

/// Calls the coordinators with this host's certificate.
#[derive(Debug)]
pub(crate) struct AgentClient<'a> {
    /// This host's certificate.
    pub(crate) files: &'a TlsFiles,
    /// Revoked certificates: their holders are no longer coordinators.
    pub(crate) revoked: RevocationFile,
}

impl<'a> AgentClient<'a> {
    pub(crate) fn new(settings: &'a AgentConfig) -> Self {
        Self {
            files: &settings.tls,
            revoked: coordinator_client::revocation_file(&settings.state_dir),
        }
    }

    fn client(&self, address: &str) -> Result<AdmissionClient<Channel>, GreetingError> {
        let revoked =
            self.revoked.revoked_names().map_err(|e| GreetingError::transient(e.to_string()))?;
        let channel = self.files.channel_with_revoked(address, revoked);
        channel.map(AdmissionClient::new).map_err(|e| GreetingError::transient(e.to_string()))
    }

    /// Queries one coordinator for this host's status.
    pub(crate) async fn handshake(&self, address: &str) -> Result<Greeting, GreetingError> {
        let mut client = self.client(address)?;
        match timeout(GREETING_MAX, client.greet(Empty {})).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(GreetingError::from_status(address, &status)),
            Err(_) => Err(GreetingError::transient(format!("`{address}` does not answer"))),
        }
    }

    /// Finds the leader among these coordinators and those that they redirect to. Returns its
    /// address and its answer; otherwise the errors.
    pub(super) async fn find_leader(
        &self,
        addresses: &[String],
    ) -> Result<(String, Greeting), Vec<String>> {
        let mut queue = addresses.to_vec();
        let mut visited = Vec::new();
        let mut errors = Vec::new();
        while !queue.is_empty() {
            let address = queue.remove(0);
            if visited.contains(&address) {
                continue;
            }
            match self.handshake(&address).await {
                Ok(greeting) if greeting.leads => return Ok((address, greeting)),
                Ok(greeting) => {
                    errors.push(format!("`{address}` does not lead"));
                    if !greeting.leader_address.is_empty() {
                        queue.insert(0, greeting.leader_address);
                    }
                }
                Err(error) => errors.push(error.why),
            }
            visited.push(address);
        }
        Err(errors)
    }

    /// Asks the coordinators to remove this host.
    pub(super) async fn leave(&self, leader: &str) -> Result<ControlResponse, GreetingError> {
        let mut client = self.client(leader)?;
        match timeout(CHANGE_MAX, client.leave(Empty {})).await {
            Ok(response) => response
                .map(Response::into_inner)
                .map_err(|status| GreetingError::from_status(leader, &status)),
            Err(_) => Err(GreetingError::transient(format!("`{leader}` does not answer"))),
        }
    }
}

// The host agent's unfinished work. None may be open when the host rejoins or leaves, or when
// Grayfin is removed.

/// Refuses while another host agent works with these files.
pub(super) fn ensure_not_running(settings: &AgentConfig) -> Result<(), CliError> {
    if !settings.state_dir.is_dir() {
        return Ok(());
    }
    let locks = Locks::acquire(&settings.state_dir, []);
    locks.map(drop).map_err(|e| {
        let message = format!("{}: stop that host agent first", error_chain(&e));
        CliError { exit: 1, code: Some(e.code()), message }
    })
}

/// Refuses while a rollout works on this host, or a setting of its cluster is still to be restored:
/// without the host agent nothing would finish that.
pub(crate) fn ensure_nothing_open(settings: &AgentConfig) -> Result<(), CliError> {
    let host = &settings.host;
    // A damaged ledger is ignored; the disk and the coordinators' knowledge must suffice then.
    let state = ledger::peek(&settings.state_dir).unwrap_or_default();
    let mut interlock_dirs = settings.installations.iter().map(|it| it.server_dir.join(HELD));
    let interlock_dir = interlock_dirs.find(|interlock_dir| interlock_dir.exists());

    let refuse = |code, message| Err(CliError { exit: 1, code: Some(code), message });
    if let Some(lock) = &state.lock {
        let message = format!(
            "rollout {0} upgrades {host} now: wait until this host is done, or end the \
                 rollout with `grayfin rollout abort {0}`",
            lock.rollout
        );
        return refuse(Code::LockOpen, message);
    }
    if let Some(interlock_dir) = interlock_dir {
        let message = format!(
            "an upgrade of {host} has not ended: DolphinDB's executable is still in `{}`. \
                 Start the host agent, and do what `grayfin explain` says",
            interlock_dir.display()
        );
        return refuse(Code::LockOpen, message);
    }
    if let Some(cluster) = state.unrestored_cluster() {
        let message = format!(
            "a temporary setting of the DolphinDB controller of {cluster} is not restored \
                 yet: wait, and try again when `grayfin explain` shows no {} any more",
            Code::SettingsPending
        );
        return refuse(Code::SettingsPending, message);
    }
    Ok(())
}

/// Adds recovery instructions for a host that joins because all coordinators were lost: the new
/// ones know nothing of the open work here, and would never finish it.
pub(super) fn with_recovery_hint(settings: &AgentConfig, mut refusal: CliError) -> CliError {
    let state = ledger::peek(&settings.state_dir).unwrap_or_default();
    let changes =
        state.unrestored_cluster().map(|cluster| state.recorded_settings(cluster).changed);
    let changes = changes.unwrap_or_default();
    let undo_instructions: Vec<String> = changes
        .iter()
        .map(|it| format!(", type `{}` on its controller", it.undo_script()))
        .collect();

    refusal.message.push_str(&format!(
        ". If the coordinators of that time are gone for good: put this host in order (`grayfin \
         help GF0604`, \"A read-only host agent\", step 3){}, rename `{}`, and type this command \
         again",
        undo_instructions.concat(),
        settings.state_dir.display()
    ));
    refusal
}

/// `grayfin-agent idle`: refuses where Grayfin may not be removed now. A host that was never set up
/// is idle.
pub(crate) fn ensure_idle(config: &Path) -> Result<(), CliError> {
    if !config.exists() {
        return Ok(());
    }
    let settings = load_config(config).map_err(|mut error| {
        error.message.push_str(". Correct it, or move the file away if this host has left");
        error
    })?;
    // If the ledger cannot be read, its open work is unknown.
    ledger::peek(&settings.state_dir).map_err(|e| CliError::refused(e.code(), &e))?;
    ensure_nothing_open(&settings)
}

/// Renames the ledger of an earlier registration, if there is one: its promises are void. Returns
/// its new path.
pub(super) fn archive_ledger(settings: &AgentConfig) -> Result<Option<PathBuf>, CliError> {
    let rename_error = |e: std::io::Error| {
        CliError::internal(format!("rename `{}`: {e}", settings.state_dir.display()))
    };
    let folders = settings.installations.iter().map(|it| it.backup_dir.as_path());
    ledger::archive_marks(&settings.host, folders).map_err(rename_error)?;
    if !settings.state_dir.join(ledger::FILE).exists() {
        return Ok(None);
    }

    // The nodes' environments may hold secrets.
    remove_tree(&RealDisk, &settings.state_dir.join(crate::steps::support::inheritance::DIR))
        .map_err(|error| CliError::internal(error_chain(&error)))?;

    let prefix = archive_prefix(settings);
    let numbered_path =
        |number: u32| settings.state_dir.with_file_name(format!("{prefix}{number}"));
    let archive = (1..=u32::MAX)
        .map(numbered_path)
        .find(|it| !it.exists())
        .unwrap_or_else(|| numbered_path(0));
    fs::rename(&settings.state_dir, &archive).map_err(rename_error)?;
    Ok(Some(archive))
}

/// The name prefix of archived ledgers.
fn archive_prefix(settings: &AgentConfig) -> String {
    let name = settings.state_dir.file_name().unwrap_or_default();
    format!("{}-before-", name.to_string_lossy())
}

pub(super) fn archived_ledgers(settings: &AgentConfig) -> Vec<PathBuf> {
    let prefix = archive_prefix(settings);
    let folder = settings.state_dir.parent();
    let entries =
        folder.and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    let archives = entries.filter(|it| it.file_name().to_string_lossy().starts_with(&prefix));
    archives.map(|it| it.path()).collect()
}

/// Removes the ledger and its marks: the host has left.
pub(super) fn remove_ledger(settings: &AgentConfig) -> Result<(), CliError> {
    let file_error = |e: crate::files::Error| CliError::internal(error_chain(&e));
    for installation in &settings.installations {
        for mark in ledger::mark_paths(&settings.host, &installation.backup_dir) {
            remove_tree(&RealDisk, &mark).map_err(file_error)?;
        }
    }
    remove_tree(&RealDisk, &settings.state_dir).map_err(file_error)
}

#[cfg(test)]
mod tests {

    use grayfin_agent_core::EntryBody;
    use grayfin_types::temporary_settings::{TemporarySetting, TemporarySettings};

    use super::*;
    use crate::{cli::tests::configuration, ledger::Ledger};

    #[test]
    fn a_coordinator_behind_a_closed_firewall_is_told_from_one_that_does_not_run() {
        let failed = |kind| {
            [JoinError::Connect(ConnectError::Timeout {
                address: "db1:7431".to_owned(),
                why: String::new(),
                kind,
            })]
        };
        assert_eq!(firewalled_port(&failed(ErrorKind::HostUnreachable)), Some("7431"));
        assert_eq!(firewalled_port(&failed(ErrorKind::TimedOut)), Some("7431"));
        assert_eq!(firewalled_port(&failed(ErrorKind::ConnectionRefused)), None);
        assert!(firewall_hint("7431").contains("--add-port=7431/tcp"));
    }

    #[test]
    fn only_the_coordinators_change_in_a_configuration_that_somebody_wrote() {
        let text =
            "# ours\nhost = \"db1\" # yes\ncoordinators = [\n  \"old:1\", # gone\n]\n[tls]\n";
        let new = ["c1:7430".to_owned(), "c2:7430".to_owned()];
        let changed = replace_coordinators(text, &new).unwrap();
        let expected =
            "# ours\nhost = \"db1\" # yes\ncoordinators = [\"c1:7430\", \"c2:7430\"]\n[tls]\n";
        assert_eq!(changed, expected);
        assert_eq!(replace_coordinators(&changed, &new), None);
        assert_eq!(replace_coordinators(&changed, &new[1..]), None, "one of them is enough");
    }

    /// Their successors have never heard of the rollout that is open here.
    #[test]
    fn a_host_that_lost_all_coordinators_is_told_how_to_join_new_ones() {
        let folder = tempfile::tempdir().unwrap();
        let text = configuration(folder.path());
        let settings = AgentConfig::parse(Path::new("agent.toml"), &text).unwrap();
        ensure_nothing_open(&settings).unwrap();
        fs::create_dir(&settings.state_dir).unwrap();
        let ledger = Ledger::open(&settings.state_dir, &settings.host).unwrap();
        let cluster = "trade".parse().unwrap();
        let (asked, changed) =
            (TemporarySettings::default(), vec![TemporarySetting::SuspendedRecovery]);
        ledger.append(EntryBody::Temporary { cluster, asked, changed }).unwrap();
        drop(ledger);
        let refusal = ensure_nothing_open(&settings).unwrap_err();
        assert_eq!(refusal.code, Some(Code::SettingsPending));
        let words = with_recovery_hint(&settings, refusal).message;
        assert!(words.contains("`resumeRecovery()`") && words.contains("/state`"), "{words}");
        // An executable that is held back, or a masked unit, would stand in the way again.
        assert!(words.contains("`grayfin help GF0604`"), "{words}");
    }
}
