//! A node's lifecycle: configuration, directories, log, connections, exit.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::{Mutex, MutexGuard};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::{Catalog, Journal, Site};
use crate::login;
use crate::run::Session;
use crate::value::{STRING, Value, flag, scalar};

pub(crate) type Settings = BTreeMap<String, String>;

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) me: Site,
    pub(crate) sites: Vec<Site>,
    pub(crate) home: PathBuf,
    /// The directory of the program.
    pub(crate) server: PathBuf,
    pub(crate) version: String,
    pub(crate) settings: Settings,
    pub(crate) leader: Mutex<String>,
    pub(crate) journal: Mutex<Journal>,
    /// Held while an entry is handed round.
    pub(crate) turn: Mutex<()>,
    /// Stream tables of this node alone.
    pub(crate) shared: Mutex<Catalog>,
    pub(crate) topics: Mutex<Vec<String>>,
    pub(crate) restart_interval: Mutex<String>,
    pub(crate) is_ready: Mutex<bool>,
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

pub(crate) fn append_to(path: &Path, bytes: &[u8]) -> Result<()> {
    fs::create_dir_all(path.parent().context("no directory")?)?;
    Ok(File::options().create(true).append(true).open(path)?.write_all(bytes)?)
}

pub(crate) fn read_settings(path: impl AsRef<Path>) -> Result<Settings> {
    let text = fs::read_to_string(&path).with_context(|| path.as_ref().display().to_string())?;
    let pairs = text.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.split_once('='));
    Ok(pairs.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect())
}

/// Runs until SIGTERM.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let node: &'static Node = Box::leak(Box::new(Node::new(arguments)?));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut end = signal(SignalKind::terminate())?;
        node.start().or_else(|error| node.log("ERROR", &error.to_string()).and(Err(error)))?;
        while tokio::time::timeout(Duration::from_millis(500), end.recv()).await.is_err() {
            if node.me.mode == "controller" {
                node.elect();
            }
        }
        // No entry is begun or left half done from here on.
        std::mem::forget((locked(&node.turn), locked(&node.journal)));
        node.log("ERROR", " The socket server ended.")?;
        node.log("INFO", "MainServer shutdown.")
    })
}

impl Node {
    fn new(arguments: &[String]) -> Result<Self> {
        let pairs = arguments.as_chunks().0.iter();
        let given: Settings =
            pairs.map(|[key, value]| (key.replacen('-', "", 1), value.clone())).collect();
        let mut settings = given.get("config").map(read_settings).transpose()?.unwrap_or_default();
        settings.extend(given);
        let get =
            |key: &str| settings.get(key).cloned().with_context(|| format!("`{key}` is not set"));
        let me = Site::parse(&format!("{},{}", get("localSite")?, get("mode")?));
        let mut sites: Vec<Site> = match get("nodesFile") {
            Ok(file) => fs::read_to_string(file)?.lines().skip(1).map(Site::parse).collect(),
            Err(_) => get("sites")
                .or_else(|_| get("controllerSite").map(|it| it + ":controller"))
                .unwrap_or_default()
                .split(',')
                .map(Site::parse)
                .collect(),
        };
        if sites.iter().all(|it| it.alias != me.alias) {
            sites.push(me.clone());
        }
        let (home, program) = (absolute(get("home")?)?, env::current_exe()?);
        let bytes = fs::read(&program)?;
        let stamp = bytes.last_chunk::<{ crate::STAMP }>().context("no version")?;
        let version = String::from_utf8_lossy(stamp).trim().to_owned();
        let has_stream_log =
            settings.contains_key("streamingHAMode") && version.as_str() >= "3.00.5";
        let mut default = |key: &str, path: PathBuf| {
            home.join(settings.entry(key.to_owned()).or_insert_with(|| path.display().to_string()))
        };
        if me.mode == "datanode" {
            let volume = default("volumes", home.join("storage"));
            default("chunkMetaDir", volume);
            default("redoLogDir", home.join("log/redoLog"));
            default("TSDBRedoLogDir", home.join("log/TSDBRedo"));
            if has_stream_log {
                fs::create_dir_all(default("streamingHALogDir", home.join("log/streamingHALog")))?;
            }
        } else if me.mode == "controller" {
            let is_alone = sites.iter().filter(|it| it.mode == me.mode).count() == 1;
            default(
                "dfsMetaDir",
                if is_alone { home.clone() } else { home.join(&me.alias).join("dfsMeta") },
            );
        }
        let interval = settings.get("datanodeRestartInterval").map_or("0", String::as_str);
        Ok(Self {
            version,
            server: program.with_file_name(""),
            restart_interval: Mutex::new(interval.to_owned()),
            me,
            sites,
            home,
            settings,
            leader: Mutex::default(),
            journal: Mutex::default(),
            turn: Mutex::default(),
            shared: Mutex::default(),
            topics: Mutex::default(),
            is_ready: Mutex::default(),
        })
    }

    pub(crate) fn setting(&self, key: &str) -> &str {
        self.settings.get(key).map_or("", String::as_str)
    }

    pub(crate) fn dir(&self, key: &str) -> PathBuf {
        self.home.join(self.setting(key))
    }

    /// Data and compute nodes have their own home; the others have a directory in theirs.
    pub(crate) fn own_path(&self, path: &str) -> PathBuf {
        self.home.join(if self.me.mode.ends_with("node") { "" } else { &self.me.alias }).join(path)
    }

    pub(crate) fn has_raft(&self) -> bool {
        self.setting("dfsHAMode") == "Raft"
    }

    pub(crate) fn journal_file(&self) -> PathBuf {
        if self.has_raft() {
            self.own_path("raft/raftWAL1")
        } else {
            self.dir("dfsMetaDir").join("DFSMetaLog.0")
        }
    }

    fn log(&self, level: &str, text: &str) -> Result<()> {
        let now = jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S.%9f");
        let line = format!("{now},{:x} <{level}> :{text}\n", std::process::id());
        append_to(&absolute(self.setting("logFile"))?, line.as_bytes())
    }

    fn start(&'static self) -> Result<()> {
        let say = |text: &str| self.log("INFO", text);
        let touch = |path: PathBuf| append_to(&path, b"");
        let listener = TcpListener::bind(self.me.address()).map_err(|error| {
            let code = error.raw_os_error().unwrap_or_default();
            anyhow!("Failed to bind the socket on port {} with error code {code}", self.me.port)
        })?;
        if self.me.mode == "controller" {
            let raft = if self.has_raft() { "enabled" } else { "disabled" };
            say(&format!("Initializing AclManager with Raft {raft}"))?;
            touch(self.own_path(if self.has_raft() {
                "raft/raftHardstate1"
            } else {
                "sysmgmt/aclEditlog.meta"
            }))?;
            touch(self.own_path("keys/aclPublic.key"))?;
            touch(self.own_path("keys/aclPrivate.key"))?;
            say(&format!("Initialization of AclManager is completed with Raft {raft}"))?;
            fs::create_dir_all(self.dir("dfsMetaDir"))?;
            touch(self.journal_file())?;
            let mut file = BufReader::new(File::open(self.journal_file())?);
            while let Ok(entry) = Value::read(&mut file) {
                locked(&self.journal).add(entry);
            }
            say(if self.has_raft() {
                "DFSRaftReplayWorker started"
            } else {
                "Controller initialization completed."
            })?;
        } else if self.me.mode == "datanode" {
            touch(self.dir("chunkMetaDir").join("CHUNK_METADATA/editlog.0"))?;
            fs::create_dir_all(self.dir("chunkMetaDir").join("LOG"))?;
            fs::create_dir_all(self.dir("volumes").join("CHUNKS"))?;
            say("ChunkMgmt initialization completed.")?;
            touch(self.dir("TSDBRedoLogDir").with_file_name("TSDBMeta/iotEditLog.meta"))?;
            say("Restore TSDB meta successfuly.")?;
            for key in ["redoLogDir", "TSDBRedoLogDir"] {
                touch(self.dir(key).join("head.log"))?;
                say("No available redo log files were found. Redo log replay was skipped.")?;
            }
        }
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                thread::spawn(move || self.serve(&stream));
            }
        });
        let script = self.home.join("startup.dos");
        if let Ok(source) = fs::read_to_string(&script) {
            say(&format!("Executing the startup script: {}", script.display()))?;
            match Session::new(self, true).run(&source) {
                Ok(_) => {
                    say(&format!("The startup script: {} execution completed.", script.display()))?;
                }
                Err(error) => self.log("ERROR", &error.to_string())?,
            }
        }
        say("Job scheduler start to initialize.")?;
        if self.me.mode != "agent" {
            touch(self.own_path("sysmgmt/jobEditlog.meta"))?;
        }
        *locked(&self.is_ready) = true;
        say("Job scheduler initialization completed.")
    }

    fn serve(&'static self, mut stream: &TcpStream) -> Result<()> {
        let (mut from, mut session) = (BufReader::new(stream), Session::new(self, false));
        let id = stream.peer_addr()?.port();
        loop {
            let (mut head, mut body, mut reply) = (String::new(), String::new(), Vec::new());
            from.read_line(&mut head)?;
            let length = head.split_whitespace().nth(2).context("no request")?.parse()?;
            from.by_ref().take(length).read_to_string(&mut body)?;
            match request(&mut session, &body, &mut from) {
                Ok(Value::Void) => write!(reply, "{id} 0 1\nOK\n")?,
                Ok(value) => write!(reply, "{id} 1 1\nOK\n").map(|()| value.write(&mut reply))?,
                Err(error) => {
                    write!(reply, "{id} 0 1\n{}\n", format!("{error:#}").replace('\n', " "))?;
                }
            }
            stream.write_all(&reply)?;
        }
    }
}

fn request(session: &mut Session, body: &str, from: &mut dyn BufRead) -> Result<Value> {
    match body.lines().collect::<Vec<_>>().as_slice() {
        ["connect"] => Ok(Value::Void),
        ["connect", "login", "admin", "123456", ..] => {
            session.is_admin = true;
            Ok(Value::Void)
        }
        ["connect", ..] => bail!("The user name or password is incorrect."),
        ["script", lines @ ..] => session.run(&lines.join("\n")),
        ["function", "getDynamicPublicKey", ..] => Ok(scalar(STRING, login::public_key()?)),
        ["function", name, count, ..] => {
            let all = (0..count.parse::<u8>()?).map(|_| Ok((String::new(), Value::read(from)?)));
            let mut all = all.collect::<Result<Vec<_>>>()?;
            if *name == "login" {
                login::verify(&all)?;
                session.is_admin = true;
                return Ok(flag(true));
            }
            let Some((name, first)) = name.split_once('{') else { return session.call(name, &all) };
            all.insert(0, (String::new(), session.run(first.trim_end_matches('}'))?));
            session.call(name, &all)
        }
        _ => bail!("Invalid message format"),
    }
}
