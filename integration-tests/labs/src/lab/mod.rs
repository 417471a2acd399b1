//! A lab: machines with a cluster of simulated DolphinDB servers, host agents and coordinators.
//!
//! [`Lab::up`] creates one in a directory; [`Lab::open`] opens one that another process created. A lab from [`Lab::up`]
//! is owned by its creator and is torn down when that process exits, however it does, unless [`Lab::leave_running`] was
//! called. What runs is always read from the machines themselves, so that several processes can use one lab
//! concurrently.

mod account;
mod config;
mod control;
mod database;
mod fault_injection;
mod fresh_hosts;
pub(crate) mod grayfin;
mod health;
mod hostnames;
pub mod long_running_site;
pub mod net;
mod paths;
mod programs;
mod queries;
mod status;
mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use crate::address_range;
use crate::ddb::Ddb;
use crate::hostns::{self, Isolation, Machine};
use crate::observer::{Observer, WatchedNode};
use crate::processes::{self, ProcessId};
use crate::relay::Relay;
use crate::topology::{Cluster, Host, Node, Options, Topology};
use crate::wait;

pub use account::temp_lab_dir;
pub use control::Target;
pub use paths::Paths;
pub(crate) use queries::Query;
pub use status::{MachineStatus, NodeStatus, Status};

/// What was killed may still be writing its last file while the lab's directory is removed.
const REMOVE_LIMIT: Duration = Duration::from_secs(30);

/// The content of `lab.json`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) options: Options,
    pub(crate) topology: Topology,
    pub(crate) isolation: Isolation,
}

#[derive(Debug)]
pub struct Lab {
    paths: Paths,
    spec: Spec,
    /// Connections that keep the machines on; empty for a lab that is not ours.
    owned: Mutex<Vec<UnixStream>>,
    /// True while dropping this takes the lab down.
    ours: bool,
    /// True while dropping this keeps its files, for a look at why it does not come up.
    keeps_files: bool,
    /// One in front of each coordinator, if the options say so and this program brought it up.
    relays: Vec<Relay>,
    memory: fault_injection::SafetyLog,
    /// Connections to the coordinators, made when something is asked first.
    operators: Mutex<Vec<queries::Operator>>,
}

impl Lab {
    /// Brings a lab up in a directory that does not exist or is empty; returns when it is healthy.
    pub async fn up(folder: &Path, options: &Options) -> anyhow::Result<Self> {
        up::bring_up(folder, options, false).await
    }

    /// The same for a test. The files of a lab that does not come up stay.
    pub async fn up_for_test(folder: &Path, options: &Options) -> anyhow::Result<Self> {
        up::bring_up(folder, options, true).await
    }

    /// Finds a lab that was brought up before.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        let paths = Paths::open(folder)?;
        let text = std::fs::read(paths.spec())
            .with_context(|| format!("`{}` is not a lab: no lab.json", folder.display()))?;
        let spec = serde_json::from_slice(&text)
            .with_context(|| format!("read `{}`", paths.spec().display()))?;
        Ok(Self::new(paths, spec, false))
    }

    fn new(paths: Paths, spec: Spec, ours: bool) -> Self {
        let (owned, operators) = (Mutex::default(), Mutex::default());
        let (relays, memory) = (Vec::new(), fault_injection::SafetyLog::default());
        let keeps_files = false;
        Self { paths, spec, owned, ours, keeps_files, relays, memory, operators }
    }

    /// Lets the lab live on without its maker.
    pub async fn leave_running(mut self) -> anyhow::Result<()> {
        let owned = std::mem::take(self.owned.get_mut());
        for mut stream in owned {
            hostns::disown(&mut stream).await?;
        }
        self.ours = false;
        Ok(())
    }

    /// Takes the lab down: no process, no mount, no lock and no file of it is left.
    pub fn down(mut self) -> anyhow::Result<()> {
        self.ours = false;
        self.power_off()?;
        remove_tree(self.paths.root())
    }

    /// Keeps its files when it is dropped.
    pub const fn keep_files(&mut self) {
        self.keeps_files = true;
    }

    /// Takes the lab down but keeps its files, for a look at what went wrong.
    pub fn down_keeping_files(mut self) -> anyhow::Result<PathBuf> {
        self.ours = false;
        self.power_off()?;
        Ok(self.paths.root().to_path_buf())
    }

    /// Switches every machine off and gives the addresses back.
    fn power_off(&self) -> anyhow::Result<()> {
        let mut outcome: anyhow::Result<()> = Ok(());
        for name in self.spec.topology.machines() {
            let machine = self.machine(name);
            // Whoever waits for a busy disk outlives SIGKILL for a while.
            let off = machine.cut_power().or_else(|_still_there| machine.cut_power());
            // One that stays on is no reason to leave the others on.
            outcome = outcome.and(off);
        }
        let switch = self.power_off_switch();
        outcome = outcome.and(switch);
        for process in processes::belonging_to(self.paths.root(), &self.paths.bin_dir()) {
            process.signal(rustix::process::Signal::KILL);
        }
        address_range::remove_lock_file(self.spec.topology.range);
        outcome
    }

    /// The relay in front of a coordinator, for host agents and other coordinators.
    pub fn relay(&self, coordinator: u8) -> anyhow::Result<&Relay> {
        let place = usize::from(coordinator).checked_sub(1);
        place
            .and_then(|place| self.relays.get(place))
            .context("this lab has no such relay, or another program runs it")
    }

    /// Its directories.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }

    /// Who is where.
    pub fn topology(&self) -> &Topology {
        &self.spec.topology
    }

    /// What it was asked to be.
    pub fn options(&self) -> &Options {
        &self.spec.options
    }

    /// How its machines are kept apart.
    pub fn isolation(&self) -> Isolation {
        self.spec.isolation
    }

    /// The host with a number, from 1.
    pub fn host(&self, number: u8) -> anyhow::Result<&Host> {
        self.spec.topology.host(number).with_context(|| format!("there is no host {number}"))
    }

    /// The node with an alias.
    pub fn node(&self, alias: &str) -> anyhow::Result<NodeHandle<'_>> {
        let node = self.spec.topology.node(alias);
        let node = node.with_context(|| format!("there is no node `{alias}`"))?;
        Ok(NodeHandle { lab: self, node })
    }

    /// The first cluster.
    pub fn cluster(&self) -> &Cluster {
        self.spec.topology.clusters.first().expect("a topology has at least one cluster")
    }

    /// A client of the node with an alias, logged in as the administrator.
    pub fn ddb(&self, alias: &str) -> anyhow::Result<Ddb> {
        Ok(Ddb::for_address(self.node(alias)?.node.site.address()))
    }

    /// The machine with a name (`host43`, `coordinator1`).
    pub fn machine(&self, name: &str) -> Machine {
        Machine::new(self.paths.machine(name), self.paths.bin_dir(), self.spec.isolation)
    }

    /// Every node, as an observer identifies it.
    pub(crate) fn watched_nodes(&self) -> Vec<WatchedNode> {
        let mut watched = Vec::new();
        for cluster in &self.spec.topology.clusters {
            for node in &cluster.nodes {
                let Some(host) = self.spec.topology.host(node.host) else { continue };
                watched.push(WatchedNode {
                    alias: node.alias().to_owned(),
                    role: node.role,
                    host: host.name.clone(),
                    cluster: cluster.name.clone(),
                    address: node.site.address(),
                    server: self.paths.server(&host.name, cluster),
                });
            }
        }
        watched
    }

    /// The processes of every node, by its alias: a node that was stopped or started has another one.
    pub fn node_processes(&self) -> BTreeMap<String, BTreeSet<ProcessId>> {
        crate::observer::processes_by_alias(&self.watched_nodes())
    }

    /// Starts an observer of all nodes; it looks until it is dropped or stopped.
    pub fn observer(&self) -> anyhow::Result<Observer> {
        let observer = Observer::start(self.watched_nodes(), self.spec.topology.clusters.clone())?;
        self.memory.add_report(observer.shared_report());
        Ok(observer)
    }

    /// The lock that keeps two programs from changing one lab at a time.
    pub fn lock(&self) -> anyhow::Result<File> {
        let path = self.paths.lock();
        let file = File::create(&path).with_context(|| format!("open `{}`", path.display()))?;
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)
            .context("wait for the lab's lock")?;
        Ok(file)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.ours {
            return;
        }
        if let Err(error) = self.power_off() {
            tracing::error!(error = format!("{error:#}"), "the lab did not go down");
        }
        if self.keeps_files || std::thread::panicking() {
            tracing::warn!(folder = %self.paths.root().display(), "the lab's files are kept");
        } else if let Err(error) = remove_tree(self.paths.root()) {
            tracing::error!(error = format!("{error:#}"), "the lab's files could not be removed");
        }
    }
}

/// Removes a directory recursively, including what is written there meanwhile.
fn remove_tree(folder: &Path) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        match std::fs::remove_dir_all(folder) {
            Err(_) if folder.exists() && began.elapsed() < REMOVE_LIMIT => {
                wait::pause_thread(Duration::from_millis(50));
            }
            Err(error) if folder.exists() => {
                return Err(error).with_context(|| format!("remove `{}`", folder.display()));
            }
            Ok(()) | Err(_) => return Ok(()),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct NodeHandle<'lab> {
    lab: &'lab Lab,
    /// Where it is.
    pub node: &'lab Node,
}

impl NodeHandle<'_> {
    /// Its processes as seen from outside; more than one while an old one lingers.
    pub fn processes(&self) -> Vec<ProcessId> {
        self.lab.node_processes().remove(self.node.alias()).into_iter().flatten().collect()
    }

    /// The number of its process as seen from outside, while it runs.
    pub fn pid(&self) -> Option<i32> {
        self.processes().first().map(|process| process.pid)
    }

    /// A client of it, logged in as the administrator.
    pub fn ddb(&self) -> Ddb {
        Ddb::for_address(self.node.site.address())
    }
}
