//! The port: clients and other nodes on the same one, told apart by the first bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::RngExt as _;
use standin_lang::eval::{self, Session};
use standin_lang::value::Value;
use standin_lang::wire::{Body, Credentials, Error, Limits, Request, write_reply};
use standin_model::message::{Answer, Order};
use standin_model::{controller, member};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::log::local_ms;
use super::session::Connection;
use super::{Node, NodeEngine, inserts};
use crate::call_log;
use crate::faults::Kind;
use crate::functions::{Caller, remote, users};
use crate::net::{Frame, PREFACE_LEN, PeerRequest, Response, preface, read_frame, write_frame};

/// Connections when the configuration does not say.
const CONNECTIONS_MAX: usize = 512;

/// What guests may call where clients must log in; scripts they may not run at all.
const FOR_GUESTS: [&str; 15] = [
    "isClientAuth",
    "getNodeType",
    "getNodeAlias",
    "login",
    "authenticateByTicket",
    "getControllerAlias",
    "version",
    "license",
    "getActiveMaster",
    "getClusterPerf",
    "loadClusterNodesConfigs",
    "getConfig",
    "oauthLogin",
    "getCurrentSessionAndUser",
    "getDynamicPublicKey",
];
const LOGIN_REQUIRED: &str =
    "Login is required for script execution with client authentication enabled. RefId: S04009";

static NUMBERS: AtomicU64 = AtomicU64::new(1);

/// Accepts connections until the process ends.
pub(crate) async fn serve(node: Arc<Node>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((stream, remote)) => {
                let node = Arc::clone(&node);
                tokio::spawn(async move {
                    // A client that breaks the protocol is only disconnected.
                    drop(handle_connection(node, stream, remote).await);
                });
            }
            Err(error) => {
                node.shared.log.error(&format!("accept: {error}"));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn handle_connection(
    node: Arc<Node>,
    stream: TcpStream,
    remote: SocketAddr,
) -> Result<(), Error> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    let first = stream.fill_buf().await?.first().copied();
    let own = preface(&node.shared.version);
    if first == own.first().copied() {
        let mut theirs = [0; PREFACE_LEN];
        stream.read_exact(&mut theirs).await?;
        if theirs == own {
            serve_peer(&node, stream).await?;
        } else {
            node.shared
                .log
                .error(&format!("{remote}: Incompatible server versions. RefId: S00014"));
        }
        return Ok(());
    }
    let limit = node.shared.setting("maxConnections").and_then(|n| n.parse().ok());
    if node.shared.is_stopping() || node.sessions.count() >= limit.unwrap_or(CONNECTIONS_MAX) {
        return Ok(());
    }
    let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
    let outcome = serve_client(&node, stream, remote, number).await;
    node.sessions.unregister(number);
    outcome
}

async fn serve_client(
    node: &Arc<Node>,
    mut stream: BufReader<TcpStream>,
    remote: SocketAddr,
    number: u64,
) -> Result<(), Error> {
    let mut session =
        Session::new(rand::rng().random_range(100_000_000..4_000_000_000_u64).to_string());
    node.sessions.register(
        number,
        Connection { remote, session: session.id.clone(), user: "guest".to_owned(), running: None },
    );
    let caller = Caller::new(Arc::clone(node), remote);
    let limits = Limits::default();
    while let Some(request) = Request::read(&mut stream, &limits).await? {
        call_log::log_request(&node.shared.faults);
        hang_if_faulted(node, true).await;
        let (wants_reply, api2) = (request.wants_reply(), request.api2);
        let (clear, client) =
            (request.flags.has(standin_lang::wire::Flags::CLEAR_MEMORY), request.client_id.clone());
        session.request = client.zip(request.seq_no);
        let what = describe(&request.body);
        node.sessions.update(number, |c| c.running = Some((what, local_ms())));
        let outcome = handle_request(&caller, &mut session, request.body).await;
        node.sessions.update(number, |c| {
            c.running = None;
            c.user = if session.user.is_empty() { "guest".into() } else { session.user.clone() };
        });
        let messages = session.take_messages();
        if clear {
            session.variables.clear();
        }
        let shown: &[String] = if api2 { &messages } else { &[] };
        let written = if wants_reply {
            write_reply(stream.get_mut(), &session.id, &outcome, shown).await
        } else {
            Ok(())
        };
        settle_inserts(node, &caller, written.is_ok());
        written?;
    }
    Ok(())
}

/// What the client was told is forgotten; what it was not told is written down.
fn settle_inserts(node: &Node, caller: &Caller, told: bool) {
    let home = &node.shared.places.own;
    for tid in caller.take_inserts() {
        if told {
            inserts::discard(home, tid);
        } else if let Err(error) = inserts::record_unanswered(home, tid) {
            node.shared.log.error(&format!("standin-applied-not-answered: {error}"));
        }
    }
}

/// For the list of running jobs; never with arguments, which may hold a password.
fn describe(body: &Body) -> String {
    match body {
        Body::Connect { .. } => "connect".to_owned(),
        Body::Script(source) if source.contains("login") || source.contains("User(") => {
            "script".to_owned()
        }
        Body::Script(source) => source.chars().take(200).collect(),
        Body::Function { name, .. } => name.chars().take(200).collect(),
        Body::Variable { .. } => "variable".to_owned(),
    }
}

/// A guest where clients must log in.
fn needs_login(node: &Node, session: &Session) -> bool {
    session.user.is_empty() && node.shared.is_on("enableClientAuth")
}

async fn handle_request(
    caller: &Caller,
    session: &mut Session,
    body: Body,
) -> Result<Option<Value>, String> {
    let node = caller.node();
    match body {
        Body::Connect { login: None } => Ok(None),
        Body::Connect { login: Some(credentials) } => {
            let Credentials { user, password, encrypted } = credentials;
            if encrypted {
                return Err("Encrypted login is not modelled by the stand-in.".to_owned());
            }
            call_log::log_clear_text_login(&node.shared.faults, &user);
            let from = caller.remote().ip();
            users::login(node, session, from, &user, &password).await.map_err(|e| e.to_string())?;
            Ok(None)
        }
        // The words are the manual's; the tag in front is what makes official clients turn to another node.
        Body::Script(_) | Body::Function { .. } if node.shared.is_stopping() => Err(format!(
            "<DataNodeNotAvail>Cannot accept new task <{}> during a graceful shutdown of the server.RefId: S00005",
            describe(&body)
        )),
        Body::Script(_) if needs_login(node, session) => Err(LOGIN_REQUIRED.to_owned()),
        Body::Function { name, .. }
            if needs_login(node, session) && !FOR_GUESTS.contains(&name.as_str()) =>
        {
            Err(LOGIN_REQUIRED.to_owned())
        }
        Body::Script(source) => match node.shared.quirks().refusal_of(&source) {
            Some(refusal) => Err(refusal),
            None => eval::run_script(caller, session, &source).await,
        },
        Body::Function { name, args } => eval::run_function(caller, session, &name, args).await,
        Body::Variable { names, values } => {
            session.variables.extend(names.into_iter().zip(values));
            Ok(None)
        }
    }
}

/// The fault that leaves everybody, or clients only, without an answer.
async fn hang_if_faulted(node: &Node, is_client: bool) {
    while let Some(whom) = node.shared.faults.get(Kind::Hang) {
        if whom == "client" && !is_client {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn serve_peer(node: &Arc<Node>, stream: BufReader<TcpStream>) -> Result<(), Error> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (answers, mut queue) = mpsc::channel::<Frame>(1_024);
    let writing = tokio::spawn(async move {
        while let Some(frame) = queue.recv().await {
            if write_frame(&mut writer, &frame).await.is_err() {
                return;
            }
        }
    });
    while let Some(frame) = read_frame(&mut reader).await? {
        hang_if_faulted(node, false).await;
        match frame {
            Frame::Raft { from, message } => {
                if let NodeEngine::Controller(engine) = &node.brain {
                    engine.input(controller::Input::Raft { from, message });
                }
            }
            Frame::Ask { id, question } => {
                let (node, answers) = (Arc::clone(node), answers.clone());
                tokio::spawn(async move {
                    let response = respond(&node, question).await;
                    hang_if_faulted(&node, false).await;
                    drop(answers.send(Frame::Answer { id, response }).await);
                });
            }
            Frame::Answer { .. } => break,
        }
    }
    writing.abort();
    Ok(())
}

async fn respond(node: &Arc<Node>, question: PeerRequest) -> Response {
    match question {
        PeerRequest::Ping if node.shared.is_stopping() => {
            Response::Answer(Answer::Failed("the node is stopping".to_owned()))
        }
        PeerRequest::Ping => Response::Yes,
        PeerRequest::Shutdown => {
            node.shared.request_stop();
            Response::Yes
        }
        PeerRequest::Ask(ask) => {
            let NodeEngine::Controller(engine) = &node.brain else {
                return Response::Answer(Answer::Failed("not a controller".to_owned()));
            };
            let input = |request| controller::Input::Ask { request, ask };
            Response::Answer(engine.request(input).await)
        }
        PeerRequest::Order(order) => Response::Answer(execute_order(node, order).await),
        PeerRequest::Run(run) => Response::Value(remote::run_here(node, run).await),
    }
}

async fn execute_order(node: &Arc<Node>, order: Order) -> Answer {
    let NodeEngine::Member(engine) = &node.brain else {
        return Answer::Failed("a controller takes no orders".to_owned());
    };
    if matches!(order, Order::Recover { .. })
        && node.shared.faults.get(Kind::NeverFinishRecovery).is_some()
    {
        let (node, engine) = (Arc::clone(node), engine.clone());
        tokio::spawn(async move {
            while node.shared.faults.get(Kind::NeverFinishRecovery).is_some() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            engine.request(|request| member::Input::Order { request, order }).await
        });
        return Answer::Done;
    }
    engine.request(|request| member::Input::Order { request, order }).await
}
