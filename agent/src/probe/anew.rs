//! What is asked anew before a node is stopped, because it may say something else by now than when the node started:
//! where names lead, whether `su` still works, and whether a node takes new connections.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use grayfin_types::facts::{NodeRole, NodeSpec};

use super::{Prober, Topology, off_thread};
use crate::again::{self, Asked, Login, Place, Running};
use crate::files::chain;
use crate::process::{Helper, Scope, launch::Launcher, launch::Program};

/// For `su`, which may ask a directory.
const LOGIN_MAX: Duration = Duration::from_secs(10);
/// One that worked is tried again after this time, or when something below changes.
const LOGIN_AGE_MAX: Duration = Duration::from_mins(10);
/// What it goes by.
const ACCOUNTS: [&str; 4] = ["/etc/passwd", "/etc/shadow", "/etc/pam.d/su", "/etc/login.defs"];

/// When the files last changed that `su` goes by.
pub(super) type AccountsChanged = Vec<Option<SystemTime>>;

fn accounts_changed() -> AccountsChanged {
    let changed = |file: &&str| fs::metadata(file).and_then(|found| found.modified()).ok();
    ACCOUNTS.iter().map(changed).collect()
}

impl Prober {
    /// Drops idle connections to this host's nodes and to all controllers: they live on where a new one fails.
    pub(super) fn connect_anew(&self, topology: &Topology) {
        let controllers = topology.all.iter().filter(|spec| spec.role == NodeRole::Controller);
        topology.own.iter().chain(controllers).for_each(|spec| self.0.pool.forget(spec));
    }

    /// Asks what nodes need that run here, of a cluster with `all` these nodes.
    pub(super) async fn asked(&self, all: &[NodeSpec], running: &[Running]) -> Asked {
        let (names, others) = again::names(all, running);
        let places = self.each(names.clone(), |prober, name| async move {
            place_of(&name, prober.0.options.probe).await
        });
        let names = names.into_iter().zip(places.await).collect();
        let mut asked = Asked { names, others, ..Asked::default() };
        // Only root can become somebody else without a password.
        if rustix::process::geteuid().is_root() {
            let (installation, running) = (Arc::clone(&self.0.installation), running.to_vec());
            for login in off_thread(move || again::logins(&installation, &running)).await {
                let tried = self.tried(&login).await;
                asked.logins.insert(login, tried);
            }
        }
        asked
    }

    async fn tried(&self, login: &Login) -> Result<(), String> {
        let now = off_thread(accounts_changed).await;
        let known = self.0.host_cache.state().logins.get(login).cloned();
        if known.is_some_and(|(at, then)| then == now && at.elapsed() < LOGIN_AGE_MAX) {
            return Ok(());
        }
        // Of this process alone: a second one may look at the same time.
        let cluster = &self.0.installation.cluster;
        let scope = format!("{cluster} {} {}", std::process::id(), login.account);
        let helper = Helper::new(Launcher::default(), Scope::new(&self.0.state_dir, &scope));
        let program = Program::new(&login.trial(), Path::new("/"));
        let program = program.with("PATH", &self.0.installation.path);
        let ended = helper.run(&program, "", LOGIN_MAX).await.map_err(|error| chain(&error))?;
        if !ended.succeeded() {
            let said = ended.last_words();
            return Err(if said.is_empty() { ended.status } else { said });
        }
        self.0.host_cache.state().logins.insert(login.clone(), (Instant::now(), now));
        Ok(())
    }
}

/// Looks a name up, whatever it led to before.
async fn place_of(name: &str, limit: Duration) -> Place {
    match tokio::time::timeout(limit, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(found)) => Place::Here(found.map(|place| place.ip()).collect()),
        // The resolver's own word for a server that did not answer.
        Ok(Err(error)) if error.to_string().contains("Temporary failure") => Place::Unknown,
        Ok(Err(error)) => Place::Nowhere(error.to_string()),
        Err(_) => Place::Unknown,
    }
}
