//! An in-process fake node for tests: the simulated server's codec and evaluator with canned
//! responses. It counts logins and calls, can hang, disconnect and lie, and stores one table of
//! rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::Instant,
};

use grayfin_types::{host::NodeSpec, ids::NodeRole};
use standin_lang::{
    eval::{self, BoxFuture, CallError, Host, RegexLoop, Scan, Session},
    value::{Cell, Table, TableHandle, Type, Value, Vector},
    wire::{Body, Flags, Limits, Request, login_key, write_reply},
};
use tokio::{
    io::{AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use crate::host::config_files::NodeAddress;

/// The password that fake nodes accept.
pub(crate) const PASSWORD: &str = "right";

/// How a function of the fake node responds.
#[derive(Debug, Clone)]
pub(crate) enum FakeBehaviour {
    /// Returns this value.
    Value(Value),
    /// Returns this error.
    Error(String),
    /// Never responds.
    Hang,
    /// Does its work, and the connection breaks before the reply.
    Break,
}

/// How the node's table behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InsertBehaviour {
    /// Applied and acknowledged.
    Good,
    /// Applied; the connection breaks before the reply.
    AppliedOnly,
    /// Not applied; the connection breaks.
    Lost,
    /// Refused with an error.
    Refused,
    /// Neither applied nor acknowledged.
    Hanging,
}

/// The tables that the fake nodes of one cluster share.
#[derive(Debug, Default)]
pub(crate) struct FakeStore {
    pub(crate) tables: Mutex<BTreeMap<String, Table>>,
    /// Databases with their engines.
    pub(crate) engines: Mutex<BTreeMap<String, String>>,
    /// Creating a database with this engine fails.
    pub(crate) refused: Mutex<&'static str>,
    pub(crate) created: AtomicUsize,
}

#[derive(Debug)]
pub(crate) struct FakeNode {
    pub(crate) spec: NodeSpec,
    behaviours: Mutex<BTreeMap<String, FakeBehaviour>>,
    calls: Mutex<Vec<String>>,
    pub(crate) logins: AtomicUsize,
    pub(crate) unmodelled: Mutex<BTreeSet<String>>,
    inserts: Mutex<InsertBehaviour>,
    pub(crate) store: Arc<FakeStore>,
    /// Incremented to drop every connection.
    cut: watch::Sender<u64>,
    down: watch::Sender<bool>,
    /// Scripts that contain this word are held until it is cleared, and then run even if the
    /// client has disconnected.
    pub(crate) stuck: watch::Sender<Option<&'static str>>,
    /// The number of finished scripts.
    pub(crate) scripts: watch::Sender<usize>,
    /// The error that every login gets.
    pub(crate) login_error: Mutex<Option<String>>,
    /// Scripts with this word are syntax errors.
    pub(crate) refused_word: Mutex<Option<&'static str>>,
    pub(crate) regex_loop: Mutex<RegexLoop>,
    /// The scripts that were sent with the urgent flag.
    pub(crate) urgent_scripts: Mutex<Vec<String>>,
    /// The arguments of the last call of each function.
    pub(crate) arguments: Mutex<BTreeMap<String, Vec<Value>>>,
    began: Instant,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

impl FakeNode {
    /// Starts a node on a free port.
    pub(crate) async fn start(alias: &str, role: NodeRole, store: &Arc<FakeStore>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let spec = NodeAddress::parse(&format!("127.0.0.1:{port}:{alias}")).unwrap().to_spec(role);
        let fake = Arc::new(Self {
            spec,
            behaviours: Mutex::default(),
            calls: Mutex::default(),
            logins: AtomicUsize::new(0),
            unmodelled: Mutex::default(),
            inserts: Mutex::new(InsertBehaviour::Good),
            store: Arc::clone(store),
            cut: watch::Sender::new(0),
            down: watch::Sender::new(false),
            stuck: watch::Sender::new(None),
            scripts: watch::Sender::new(0),
            login_error: Mutex::default(),
            refused_word: Mutex::default(),
            regex_loop: Mutex::default(),
            urgent_scripts: Mutex::default(),
            arguments: Mutex::default(),
            began: Instant::now(),
        });
        fake.set_reply("version", Value::string("2.00.8.10 2022.12.20"));
        fake.set_reply("isNodeInitialized", Value::bool(true));
        fake.set_reply("isDataNodeInitialized", Value::bool(true));
        fake.set_reply("isControllerInitialized", Value::bool(true));
        let node = Arc::clone(&fake);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let node = Arc::clone(&node);
                tokio::spawn(async move { node.serve(stream).await });
            }
        });
        fake
    }

    /// Sets what a function returns; `name/1` is for calls with one argument.
    pub(crate) fn set_reply(&self, name: &str, value: Value) {
        self.set_behaviour(name, FakeBehaviour::Value(value));
    }

    pub(crate) fn set_behaviour(&self, name: &str, behaviour: FakeBehaviour) {
        lock(&self.behaviours).insert(name.to_owned(), behaviour);
    }

    /// Sets the licensee, and whether the accounts are administrators.
    pub(crate) fn set_identity(&self, client: &str, is_admin: bool) {
        let licence = [("clientName", Value::string(client)), ("expiration", Value::date(60_000))];
        self.set_reply("license", Value::dictionary(licence));
        let user = Vector::strings(["operate"]);
        let admin = Vector::new(Type::Bool, vec![Cell::Int(i64::from(is_admin))]);
        self.set_reply(
            "getUserAccess",
            Value::table([("userId", user), ("isAdmin", admin)]).unwrap(),
        );
        self.set_reply(
            "getStreamTables",
            Value::table([("name", Vector::strings([""; 0]))]).unwrap(),
        );
        let workers = Value::table([("topic", Vector::strings([""; 0]))]).unwrap();
        self.set_reply("getStreamingStat", Value::dictionary([("subWorkers", workers)]));
    }

    /// How often a function was called; `name/1` is for calls with one argument.
    pub(crate) fn call_count(&self, name: &str) -> usize {
        lock(&self.calls).iter().filter(|call| call.as_str() == name).count()
    }

    /// Drops every connection; new ones are accepted.
    pub(crate) fn drop_connections(&self) {
        self.cut.send_modify(|count| *count += 1);
    }

    /// Starts or stops rejecting all connections.
    pub(crate) fn set_down(&self, down: bool) {
        self.down.send_replace(down);
        self.drop_connections();
    }

    pub(crate) fn set_inserts(&self, inserts: InsertBehaviour) {
        *lock(&self.inserts) = inserts;
    }

    async fn serve(&self, stream: TcpStream) {
        let mut cut = self.cut.subscribe();
        if *self.down.borrow() {
            return;
        }
        tokio::select! {
            () = self.handle_requests(stream) => {}
            _ = cut.changed() => {}
        }
    }

    async fn handle_requests(&self, stream: TcpStream) {
        let (reader, mut writer) = stream.into_split();
        let (mut reader, mut session) = (BufReader::new(reader), Session::new("7"));
        while let Ok(Some(request)) = Request::read(&mut reader, &Limits::default()).await {
            let refused = *lock(&self.refused_word);
            let outcome = match request.body {
                Body::Script(source) if refused.is_some_and(|word| source.contains(word)) => {
                    Err("Syntax Error: [line #1] unexpected word".to_owned())
                }
                Body::Connect { login: None } => Ok(None),
                Body::Connect { login: Some(_) } => Err("a password in clear text".to_owned()),
                Body::Function { name, .. } if name == "getDynamicPublicKey" => {
                    Ok(login_key::public_pem().map(Value::string))
                }
                Body::Function { name, args } if name == "login" => self.login(&mut session, &args),
                Body::Script(source) => {
                    if request.flags.has(Flags::URGENT) {
                        lock(&self.urgent_scripts).push(source.clone());
                    }
                    let goes_on = |word: &Option<&str>| word.is_none_or(|w| !source.contains(w));
                    drop(self.stuck.subscribe().wait_for(goes_on).await);
                    let outcome = eval::run_script(self, &mut session, &source).await;
                    self.scripts.send_modify(|ended| *ended += 1);
                    outcome
                }
                Body::Function { name, args } => {
                    eval::run_function(self, &mut session, &name, args).await
                }
                Body::Variable { .. } => Ok(None),
            };
            if outcome.as_ref().is_err_and(|text| text.contains("BREAK")) {
                drop(writer.shutdown().await);
                return;
            }
            if write_reply(&mut writer, "7", &outcome, &[]).await.is_err() {
                return;
            }
        }
    }

    fn login(&self, session: &mut Session, arguments: &[Value]) -> Result<Option<Value>, String> {
        lock(&self.login_error).clone().map_or(Ok(()), Err)?;
        self.logins.fetch_add(1, Ordering::SeqCst);
        let decrypt = |index: usize| login_key::decrypt(arguments.get(index)?.as_str()?);
        let user = decrypt(0).filter(|_| decrypt(1).as_deref() == Some(PASSWORD));
        session.user = user.ok_or("The user name or password is incorrect.")?;
        Ok(Some(Value::bool(true)))
    }

    /// Adds rows to the table of a handle.
    fn insert(&self, path: &str, data: &Table) -> Result<Value, CallError> {
        let mut tables = lock(&self.store.tables);
        let table = tables.get_mut(path).ok_or_else(|| CallError::text("no such table"))?;
        table.append(data).map(Value::count).map_err(|error| CallError::text(error.to_string()))
    }
}

impl Host for FakeNode {
    fn has_function(&self, name: &str) -> bool {
        const TABLES: [&str; 9] = [
            "existsDatabase",
            "dropTable",
            "loadTable",
            "tableInsert",
            "existsTable",
            "database",
            "createPartitionedTable",
            "getClusterDFSDatabases",
            "schema",
        ];
        lock(&self.behaviours).contains_key(name) || TABLES.contains(&name)
    }

    fn parameters(&self, name: &str) -> Option<&'static [&'static str]> {
        match name {
            "database" => {
                Some(&["directory", "partitionType", "partitionScheme", "locations", "engine"])
            }
            "createPartitionedTable" => Some(&[
                "dbHandle",
                "table",
                "tableName",
                "partitionColumns",
                "compressMethods",
                "sortColumns",
                "primaryKey",
            ]),
            _ => None,
        }
    }

    fn call<'a>(
        &'a self,
        _session: &'a mut Session,
        name: &'a str,
        args: Vec<Value>,
    ) -> BoxFuture<'a, Result<Value, CallError>> {
        Box::pin(async move {
            lock(&self.calls).extend([name.to_owned(), format!("{name}/{}", args.len())]);
            lock(&self.arguments).insert(name.to_owned(), args.clone());
            let behaviour = {
                let behaviours = lock(&self.behaviours);
                // `getConfig(key)` returns something other than `getConfig()`.
                behaviours
                    .get(&format!("{name}/{}", args.len()))
                    .or_else(|| behaviours.get(name))
                    .cloned()
            };
            match behaviour {
                Some(FakeBehaviour::Value(value)) => return Ok(value),
                Some(FakeBehaviour::Error(text)) => return Err(CallError::Error(text)),
                Some(FakeBehaviour::Hang) => return std::future::pending().await,
                Some(FakeBehaviour::Break) => return Err(CallError::text("BREAK")),
                None => {}
            }
            let text = |at: usize| args.get(at).and_then(Value::as_str).unwrap_or_default();
            match name {
                "existsTable" => {
                    let path = format!("{}/{}", text(0), text(1));
                    Ok(Value::bool(lock(&self.store.tables).contains_key(&path)))
                }
                "existsDatabase" => {
                    Ok(Value::bool(lock(&self.store.engines).contains_key(text(0))))
                }
                "database" => {
                    let path = text(0).to_owned();
                    let engine = if text(4).is_empty() { "OLAP" } else { text(4) };
                    if args.len() > 1 {
                        if engine == *lock(&self.store.refused) {
                            let text = format!("the engine {engine} is not enabled");
                            return Err(CallError::Error(text));
                        }
                        let mut engines = lock(&self.store.engines);
                        if engines.contains_key(&path) {
                            return Err(CallError::Error(format!("{path} already exists")));
                        }
                        engines.insert(path.clone(), engine.to_owned());
                    }
                    Ok(Value::Database(standin_lang::value::Database { path }))
                }
                "createPartitionedTable" => match (args.first(), args.get(1)) {
                    (Some(Value::Database(database)), Some(Value::Table(table))) => {
                        let path = format!("{}/{}", database.path, text(2));
                        lock(&self.store.tables).insert(path, table.clone());
                        self.store.created.fetch_add(1, Ordering::SeqCst);
                        Ok(Value::Nothing)
                    }
                    _ => Err(CallError::text("bad arguments")),
                },
                "dropTable" => {
                    let Some(Value::Database(database)) = args.first() else {
                        return Err(CallError::text("no database"));
                    };
                    lock(&self.store.tables).remove(&format!("{}/{}", database.path, text(1)));
                    Ok(Value::Nothing)
                }
                "getClusterDFSDatabases" => {
                    Ok(Vector::strings(lock(&self.store.engines).keys().cloned()).into())
                }
                "schema" => {
                    let Some(Value::Database(database)) = args.first() else {
                        return Err(CallError::text("no database"));
                    };
                    let engines = lock(&self.store.engines);
                    let engine = engines.get(&database.path);
                    let engine = engine.ok_or_else(|| CallError::text("no such database"))?;
                    let named = (engine != "OLAP").then(|| Value::string(engine.clone()));
                    Ok(Value::dictionary(named.map(|engine| ("engineType", engine))))
                }
                "loadTable" => {
                    let path = format!("{}/{}", text(0), text(1));
                    if !lock(&self.store.tables).contains_key(&path) {
                        return Err(CallError::text("the table does not exist"));
                    }
                    let (database, table) = (text(0).to_owned(), text(1).to_owned());
                    Ok(Value::TableHandle(TableHandle { database, table }))
                }
                "tableInsert" => {
                    let (Some(Value::TableHandle(handle)), Some(Value::Table(data))) =
                        (args.first(), args.get(1))
                    else {
                        return Err(CallError::text("bad arguments"));
                    };
                    let path = format!("{}/{}", handle.database, handle.table);
                    let how = *lock(&self.inserts);
                    match how {
                        InsertBehaviour::Good => self.insert(&path, data),
                        InsertBehaviour::AppliedOnly => {
                            self.insert(&path, data)?;
                            Err(CallError::text("BREAK"))
                        }
                        InsertBehaviour::Lost => Err(CallError::text("BREAK")),
                        InsertBehaviour::Refused => {
                            Err(CallError::text("<DataNodeNotReady>not yet"))
                        }
                        InsertBehaviour::Hanging => std::future::pending().await,
                    }
                }
                _ => Err(CallError::Unknown),
            }
        })
    }

    fn read_table<'a>(
        &'a self,
        _session: &'a mut Session,
        handle: &'a TableHandle,
        _scan: &'a Scan,
    ) -> BoxFuture<'a, Result<Table, CallError>> {
        Box::pin(async move {
            let path = format!("{}/{}", handle.database, handle.table);
            lock(&self.store.tables).get(&path).cloned().ok_or_else(|| CallError::text("no table"))
        })
    }

    fn regex_loop(&self) -> RegexLoop {
        *lock(&self.regex_loop)
    }

    fn record_unmodelled(&self, what: &str) {
        lock(&self.unmodelled).insert(what.to_owned());
    }

    fn now_ms(&self) -> i64 {
        1_770_000_000_000 + i64::try_from(self.began.elapsed().as_millis()).unwrap()
    }
}
