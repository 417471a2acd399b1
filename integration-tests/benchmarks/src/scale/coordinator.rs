//! One coordinator as it ships, in a process of its own.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_proto::{
    tls::{
        certificate_files::TlsFiles,
        certificates::{self, Identity},
    },
    v1::{Empty, operator_client::OperatorClient},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::process::{Child, Command};
use tonic::transport::Channel;

use super::reference::{RECORDING_FILE, Recording};
use crate::calls::Caller;
use lab_harness::binaries::Binaries;
use lab_harness::processes::ProcessId;
use lab_harness::wait;

/// For a coordinator to start, also with ten thousand hosts in its state.
const START_MAX: Duration = Duration::from_secs(60);

/// A coordinator with its files.
pub(super) struct CoordinatorProcess {
    folder: PathBuf,
    program: PathBuf,
    pub(super) address: String,
    process: Child,
}

impl CoordinatorProcess {
    /// Starts a coordinator that serves so many host agents; `folder` must exist.
    pub(super) async fn start(
        program: PathBuf,
        folder: PathBuf,
        host_agents: usize,
    ) -> anyhow::Result<Self> {
        allow_connections(host_agents)?;
        let (address, web) = free_addresses()?;
        let keys = folder.join("pki");
        certificates::create_ca(&keys)?;
        certificates::issue(&keys, &Identity::Coordinator(1), &keys.join("coordinator"))?;
        certificates::issue(
            &keys,
            &Identity::Operator("bench".to_owned()),
            &keys.join("operator"),
        )?;
        let config = format!(
            "id = 1\nstate_dir = \"state\"\nlisten = \"{address}\"\nhost_agents_max = {host_agents}\n\
             [tls]\nca = \"pki/ca.pem\"\ncert = \"pki/coordinator.pem\"\nkey = \"pki/coordinator.key\"\n\
             [web]\nlisten = \"{web}\"\nplain = true\n"
        );
        std::fs::write(folder.join("coordinator.toml"), config)?;
        let process = serve(&program, &folder)?;
        let site = Self { folder, program, address, process };
        site.wait_up().await?;
        Ok(site)
    }

    async fn wait_up(&self) -> anyhow::Result<()> {
        let client = self.operator()?;
        wait::until("the coordinator to answer", START_MAX, || async {
            client.clone().holds(Empty {}).await.map(drop).map_err(|status| status.to_string())
        })
        .await
    }

    /// Kills the coordinator with SIGKILL and starts another on the same files.
    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill().await?;
        self.process = serve(&self.program, &self.folder)?;
        self.wait_up().await
    }

    /// Kills the coordinator, and starts the bare tonic server at its address.
    pub(super) async fn replace_with_reference(
        &mut self,
        recording: &Recording,
    ) -> anyhow::Result<()> {
        self.process.kill().await?;
        std::fs::write(self.folder.join(RECORDING_FILE), serde_json::to_vec(recording)?)?;
        let binaries = tokio::task::spawn_blocking(Binaries::ensure).await??;
        self.process = Command::new(binaries.grayfin().with_file_name("bench"))
            .arg("reference")
            .arg(&self.folder)
            .arg(&self.address)
            .kill_on_drop(true)
            .spawn()
            .context("start the bare tonic server")?;
        self.wait_up().await
    }

    pub(super) fn process(&self) -> anyhow::Result<ProcessId> {
        let pid = self.process.id().context("the coordinator has ended")?;
        ProcessId::from_pid(i32::try_from(pid)?).context("the coordinator has ended")
    }

    pub(super) fn pki(&self) -> PathBuf {
        self.folder.join("pki")
    }

    pub(super) fn tls_files(&self, name: &str) -> TlsFiles {
        let file = |suffix: &str| self.pki().join(format!("{name}.{suffix}"));
        TlsFiles { ca: self.pki().join("ca.pem"), cert: file("pem"), key: file("key") }
    }

    /// Makes a connection of an operator.
    pub(super) fn operator(&self) -> anyhow::Result<OperatorClient<Channel>> {
        let client = OperatorClient::new(self.tls_files("operator").channel(&self.address)?);
        Ok(client.max_decoding_message_size(grayfin_proto::MESSAGE_MAX))
    }

    pub(super) fn caller(&self) -> anyhow::Result<Caller> {
        Ok(Caller {
            program: self.program.clone(),
            address: self.address.clone(),
            tls: self.tls_files("operator"),
            coordinator: self.process()?,
        })
    }

    /// The end of the coordinator's log.
    pub(super) fn log_tail(&self) -> String {
        let log = std::fs::read(self.folder.join("coordinator.log")).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).into_owned();
        let lines: Vec<&str> = log.lines().collect();
        lines.get(lines.len().saturating_sub(20)..).unwrap_or_default().join("\n")
    }
}

fn serve(program: &std::path::Path, folder: &std::path::Path) -> anyhow::Result<Child> {
    let log =
        std::fs::File::options().create(true).append(true).open(folder.join("coordinator.log"))?;
    Command::new(program)
        .args(["serve", "--config"])
        .arg(folder.join("coordinator.toml"))
        // What every host agent's session writes is not what is measured.
        .env("GRAYFIN_LOG", "warn,openraft=error")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("start `{}`", program.display()))
}

/// Finds two ports that no connection gets for its own end: of ten thousand that come back, one would soon have that of a
/// coordinator which is being replaced.
fn free_addresses() -> anyhow::Result<(String, String)> {
    let first = 20_000 + u16::try_from(std::process::id() % 10_000)?;
    let all = (first..32_000).map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));
    let mut free = all.filter(|it| fakes::ensure_free(*it).is_ok()).map(|it| it.to_string());
    free.next().zip(free.next()).context("no port is free")
}

/// Each connection is an open file here, and another one of the coordinator, which raises its own limit.
fn allow_connections(host_agents: usize) -> anyhow::Result<()> {
    // As many as the coordinator wants with its 4,000 browsers.
    let needed = u64::try_from(host_agents + host_agents / 4)?.saturating_add(6_144);
    let now = getrlimit(Resource::Nofile);
    if now.current.is_none_or(|limit| limit >= needed) {
        return Ok(());
    }
    ensure!(
        now.maximum.is_none_or(|limit| limit >= needed),
        "{needed} open files are needed, and {} are allowed: `ulimit -Hn {needed}` as root, or fewer `--hosts`",
        now.maximum.unwrap_or_default()
    );
    setrlimit(Resource::Nofile, Rlimit { current: Some(needed), maximum: now.maximum })
        .context("raise the limit on open files")
}
