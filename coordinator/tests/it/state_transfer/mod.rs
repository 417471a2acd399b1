//! Every coordinator has the whole state, however its group came about. The coordinators are processes, and everything is
//! done with the command line.

mod format_change;
mod older_builds;
mod sequences;
mod signers;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Instant,
};

use grayfin_coordinator::raft::{FILE_NAME, Store, recover};
use grayfin_coordinator_core::{Cmd, State};
use grayfin_proto::tls::certificates::Identity;
use grayfin_types::Incarnation;
use rusqlite::{Connection, OpenFlags};
use serde_json::Value;

use crate::{
    cli::{self, Ran},
    common::{self, Pki, until},
    coordinator::free_port,
};

const GROUP: &str = "the-first-group";

/// A process that is killed when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

struct ProcessGroup {
    /// First, so that they end before their directories are removed.
    running: BTreeMap<u64, Process>,
    pki: Pki,
    dir: tempfile::TempDir,
    ports: BTreeMap<u64, u16>,
    /// The certificates whose revocation was acknowledged, and not undone by a restore.
    revoked: BTreeSet<String>,
    revocations: u64,
}

impl ProcessGroup {
    /// Makes the directory of coordinator 1, with hosts and a rollout. Nothing runs yet.
    fn new() -> Self {
        let mut site = Self {
            running: BTreeMap::new(),
            pki: Pki::new(),
            dir: tempfile::tempdir().unwrap(),
            ports: BTreeMap::new(),
            revoked: BTreeSet::new(),
            revocations: 0,
        };
        site.configure();
        common::process(async {
            let store = site.pki.open_store(&site.folder(1)).await;
            let found = Cmd::Bootstrap { group: GROUP.to_owned(), incarnation: Incarnation(1) };
            let hosts = ["db1", "db2", "db3"].map(common::register);
            let commands = [found].into_iter().chain(hosts).chain([common::start("wish")]);
            store.propose_all(commands.collect()).await.unwrap();
            store.close().await.unwrap();
        });
        site
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn folder(&self, id: u64) -> PathBuf {
        self.path(&id.to_string()).into()
    }

    fn config(&self, id: u64) -> String {
        self.path(&format!("{id}.toml"))
    }

    fn address(&self, id: u64) -> String {
        format!("127.0.0.1:{}", self.ports[&id])
    }

    /// Writes the configuration of a coordinator with the next number, and returns that.
    fn configure(&mut self) -> u64 {
        let id = self.ports.len() as u64 + 1;
        self.ports.insert(id, free_port());
        let tls = self.pki.files(&Identity::Coordinator(id));
        let [ca, cert, key] = [&tls.ca, &tls.cert, &tls.key].map(|file| file.display());
        let text = format!(
            "id = {id}\nstate_dir = '{id}'\nlisten = '{}'\njoin = true\n\
             tls = {{ ca = '{ca}', cert = '{cert}', key = '{key}' }}\n",
            self.address(id)
        );
        fs::write(self.config(id), text).unwrap();
        id
    }

    fn start(&mut self, id: u64) {
        let log =
            fs::File::options().create(true).append(true).open(self.path(&format!("{id}.log")));
        let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin"));
        command.args(["serve", "--config", &self.config(id)]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.unwrap());
        self.running.insert(id, Process(command.spawn().unwrap()));
    }

    fn ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// On a busy machine, a member that runs may miss the second that it has for an answer. A
    /// command that has failed for this has changed nothing, and is typed again.
    fn grayfin(&self, args: &[&str]) -> Ran {
        let running: Vec<String> = self.ids().into_iter().map(|id| self.address(id)).collect();
        let deadline = Instant::now() + common::DEADLINE;
        loop {
            let ran = cli::ran(cli::command(&self.pki, &running.join(","), args));
            let is_late = [&ran.out, &ran.err].iter().any(|it| it.contains("no answer within"));
            if ran.code == 0 || !is_late || Instant::now() > deadline {
                return ran;
            }
        }
    }

    /// Waits for a condition that says what is still wrong.
    fn until<T>(&self, mut condition: impl FnMut() -> Result<T, String>) -> T {
        let mut last = Complaint(self, String::new());
        common::process(until("the group", || condition().map_err(|why| last.1 = why).ok()))
    }

    /// Types a command until it works: on a busy machine the lead moves by itself.
    fn surely(&self, args: &[&str]) -> Ran {
        self.until(|| {
            let ran = self.grayfin(args);
            if ran.code == 0 { Ok(ran) } else { Err(format!("{args:?}: {}{}", ran.out, ran.err)) }
        })
    }

    fn status(&self) -> Value {
        self.surely(&["coordinator", "status", "--json"]).document()
    }

    /// Changes the state in a way that nothing else does.
    fn revoke_one(&mut self) {
        self.revocations += 1;
        let serial = format!("{:x}", 0xa000 + self.revocations);
        self.surely(&["coordinator", "revoke", &serial]);
        self.revoked.insert(serial);
    }

    fn add(&mut self) {
        let id = self.configure();
        self.start(id);
        self.surely(&["coordinator", "add", &id.to_string(), &self.address(id)]);
    }

    fn backup(&self, id: u64, name: &str) {
        self.grayfin(&["state", "backup", &self.path(name), "--config", &self.config(id)])
            .expect(0);
    }

    /// Runs `state restore FILE` or `coordinator force-recover` for a coordinator that does not run.
    fn recover(&self, id: u64, verb: &[&str]) -> Ran {
        let more = ["--config", &self.config(id), "--reason", "a test", "--yes"];
        cli::ran(cli::command(&self.pki, &self.address(id), &[verb, &more].concat())).expect(0)
    }

    /// Reads state and events of a coordinator from its files.
    fn contents(&self, id: u64) -> (Arc<State>, Vec<String>) {
        let (state, _) = recover::read_offline_state(&self.folder(id)).unwrap();
        let file = self.folder(id).join(FILE_NAME);
        let raw = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        let mut rows = raw.prepare("SELECT body FROM events ORDER BY rollout, seq").unwrap();
        let events = rows.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
        (state, events)
    }

    /// Waits until all that run have the same state and events, and checks that nothing is missing from those.
    fn assert_whole(&self) {
        let (state, events) = self.until(|| {
            let mut all: Vec<_> = self.ids().into_iter().map(|id| self.contents(id)).collect();
            all.dedup();
            let summary = |(state, events): &(Arc<State>, Vec<String>)| {
                format!(
                    "group `{}`, {:?}, {} events",
                    state.group,
                    state.coordinators.revoked,
                    events.len()
                )
            };
            match all.as_slice() {
                [only] => Ok(only.clone()),
                _ => Err(format!("they differ: {:?}", all.iter().map(summary).collect::<Vec<_>>())),
            }
        });
        assert_eq!((state.group.as_str(), state.hosts.len()), (GROUP, 3));
        assert_eq!(state.coordinators.revoked, self.revoked);
        assert!(state.rollouts.contains_key(&common::rollout_id("wish")) && !events.is_empty());
    }
}

/// Says what was still wrong when a wait failed, and how each log ends.
struct Complaint<'a>(&'a ProcessGroup, String);

impl Drop for Complaint<'_> {
    #[expect(clippy::print_stderr, reason = "it is shown with the failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.1);
            for id in self.0.ids() {
                let log = fs::read_to_string(self.0.path(&format!("{id}.log"))).unwrap_or_default();
                eprintln!("{id}: {:#?}", log.lines().rev().take(10).collect::<Vec<_>>());
            }
        }
    }
}
