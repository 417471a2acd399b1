//! A bare tonic server: what the transport alone costs.
//!
//! It has the coordinator's certificates, keepalive and buffer sizes, and serves the same clients.
//! It decodes each message and drops it, and replays what the coordinator sent. It stores nothing.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::path::PathBuf;
use std::{fs, net::SocketAddr, sync::Arc, time::Duration};

use grayfin_proto::{
    v1::{
        CalendarsWanted, ControlRequest, ControlResponse, Document, Empty, FromHost,
        PackagesWanted, ToHost, WatchRequest, Welcome, from_host, to_host,
    },
    wire::codec::SmallBufferCodec,
};
use hyper::http;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use tokio_stream::{Stream, StreamExt, wrappers::BroadcastStream};
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming, body::Body, server::Grpc};
use tower::service_fn;

use crate::table::Goal;

/// Its name in the table.
pub(super) const NAME: &str = "bare tonic";
/// For memory, processor time and the median delay.
pub(super) const GOAL: Goal = Goal::Times(1.3);
pub(super) const RECORDING_FILE: &str = "recording.json";

/// As in the coordinator's `serve.rs`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(11);

/// What a coordinator has sent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Recording {
    /// Each host's encoded welcome, which says how often it probes and pings.
    pub(super) welcomes: BTreeMap<String, Vec<u8>>,
    /// The earlier events, which each watcher gets when it attaches.
    pub(super) history: Vec<Vec<u8>>,
    /// The events that followed each pause or resume.
    pub(super) events: VecDeque<Vec<Vec<u8>>>,
}

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The coordinator's directory, with its certificates and the recording.
    dir: PathBuf,
    address: SocketAddr,
}

struct Reference {
    recording: Mutex<Recording>,
    history: &'static [Vec<u8>],
    events: broadcast::Sender<Document>,
}

/// Serves until it is killed.
///
/// # Errors
/// If a file is missing, or the address is taken.
pub async fn serve(arguments: &Arguments) -> anyhow::Result<()> {
    let read = |name| fs::read(arguments.dir.join(name));
    let identity = Identity::from_pem(read("pki/coordinator.pem")?, read("pki/coordinator.key")?);
    let ca = Certificate::from_pem(read("pki/ca.pem")?);

    let file = fs::File::open(arguments.dir.join(RECORDING_FILE))?;
    let mut recording: Recording = serde_json::from_reader(std::io::BufReader::new(file))?;
    let reference = Arc::new(Reference {
        history: std::mem::take(&mut recording.history).leak(),
        recording: Mutex::new(recording),
        events: broadcast::Sender::new(64),
    });

    let service = service_fn(move |request| {
        let reference = Arc::clone(&reference);
        async move { Ok::<_, Infallible>(Box::pin(reference.route(request)).await) }
    });
    Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity).client_ca_root(ca))?
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .serve(arguments.address, service)
        .await?;
    Ok(())
}

impl Reference {
    async fn route(&self, request: http::Request<Body>) -> http::Response<Body> {
        match request.uri().path() {
            "/grayfin.v1.HostAgentLink/Session" => {
                let session = |request: Request<Streaming<FromHost>>| async {
                    let mut incoming = request.into_inner();
                    let welcome = self.welcome(incoming.message().await?);
                    let welcome = welcome.ok_or_else(|| Status::not_found("no such host"))?;
                    Ok(reply_then_discard(welcome, incoming))
                };
                grpc().streaming(service_fn(session), request).await
            }
            "/grayfin.v1.Packages/Follow" => {
                let follow = |request: Request<Streaming<Document>>| async {
                    Ok(reply_then_discard(PackagesWanted::default(), request.into_inner()))
                };
                grpc().streaming(service_fn(follow), request).await
            }
            "/grayfin.v1.Operator/Watch" => {
                let watch = |_: Request<WatchRequest>| async {
                    let events = BroadcastStream::new(self.events.subscribe());
                    let history = tokio_stream::iter(self.history.iter().cloned().map(document));
                    Ok(Response::new(history.chain(events.map_while(Result::ok)).map(Ok)))
                };
                grpc().server_streaming(service_fn(watch), request).await
            }
            "/grayfin.v1.Operator/Control" => {
                let control = |_: Request<ControlRequest>| async {
                    self.replay_events();
                    Ok(Response::new(ControlResponse {
                        accepted: true,
                        ..ControlResponse::default()
                    }))
                };
                grpc().unary(service_fn(control), request).await
            }
            "/grayfin.v1.HostAgentLink/Calendars" => {
                let calendars =
                    |_: Request<Document>| async { Ok(Response::new(CalendarsWanted::default())) };
                grpc().unary(service_fn(calendars), request).await
            }
            "/grayfin.v1.Operator/Holds" => {
                let locks = |_: Request<Empty>| async { Ok(Response::new(Document::default())) };
                grpc().unary(service_fn(locks), request).await
            }
            path => Status::unimplemented(path).into_http(),
        }
    }

    fn welcome(&self, first: Option<FromHost>) -> Option<ToHost> {
        let from_host::Message::Hello(hello) = first?.message? else { return None };
        let welcome =
            Welcome::decode(self.recording.lock().welcomes.get(&hello.host)?.as_slice()).ok()?;
        Some(ToHost { message: Some(to_host::Message::Welcome(welcome)) })
    }

    fn replay_events(&self) {
        let events = self.recording.lock().events.pop_front().unwrap_or_default();
        for json in events {
            self.events.send(document(json)).ok();
        }
    }
}

const fn document(json: Vec<u8>) -> Document {
    Document { schema: grayfin_types::SCHEMA, json }
}

fn grpc<T: Message + 'static, U: Message + Default + 'static>() -> Grpc<SmallBufferCodec<T, U>> {
    Grpc::new(SmallBufferCodec::default())
}

/// Sends one message, and then reads the client's stream to its end.
fn reply_then_discard<T, U>(
    reply: T,
    incoming: Streaming<U>,
) -> Response<impl Stream<Item = Result<T, Status>>> {
    let errors = incoming.filter_map(Result::err).map(Err);
    Response::new(tokio_stream::once(Ok(reply)).chain(errors))
}
