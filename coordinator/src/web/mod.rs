//! `[web]`: read-only pages for browsers. Everything is rendered on the server, from the same data
//! as `watch`.
//!
//! The leader renders. The other coordinators fetch the page from it, so that a URL stays valid.

mod chart;
mod event_log;
mod feeds;
mod fleet;
mod lists;
mod login;
mod page;
mod repairs;
mod rollout;
mod routes;
mod sessions;
mod summary;
mod text;

use std::{sync::Arc, time::Duration};

use grayfin_coordinator_core::View;
use grayfin_proto::{
    MESSAGE_MAX,
    net::{client::error_chain, server},
    tls::{
        certificate_files::{self, TlsFiles, Validity},
        certificates,
    },
    util::clock::{system_ms, wall_ms},
    v1::{Document, Empty, PageRequest, WebLink, web_client::WebClient, web_server::Web},
    wire::documents,
};
use grayfin_types::Code;
use jiff::tz::TimeZone;
use parking_lot::Mutex;
use tokio::{net::TcpListener, sync::Semaphore};
use tokio_stream::StreamExt;
use tonic::{Request, Response, Status, transport::Channel};

use self::{
    login::{LINK_MS, Logins},
    page::PageContext,
    sessions::Principal,
};
use crate::{
    auth,
    config::Config,
    context::CoordinatorContext,
    coordinators::{self, require_leader},
    http::{self, ConnectInfo},
    raft::monotonic_ms,
};

pub(crate) use page::Page;

/// The maximum number of browser connections, if the open file limit allows.
pub(crate) const CONNECTIONS_MAX: u32 = 4_000;

/// The timeout for rendering a page, queueing included.
pub(crate) const DRAW_MAX: Duration = Duration::from_secs(20);

/// How often the certificate files are reloaded.
const RELOAD_EVERY: Duration = Duration::from_secs(60);

/// TLS and login state of the web server, validated before its port is bound.
#[derive(Debug)]
pub struct WebListener {
    tls: Option<(TlsFiles, server::TlsServer)>,
    connections_max: usize,
    logins: Arc<Logins>,
}

impl WebListener {
    /// `None` without `[web]`. Sessions are bound to the current key of the gRPC server `calls`.
    pub(crate) fn new(
        config: &Config,
        calls: &server::TlsServer,
        connections_max: u32,
    ) -> Result<Option<Self>, certificate_files::Error> {
        let Some(web) = &config.web else { return Ok(None) };
        let connections_max = connections_max as usize;
        let build_server = |files: &TlsFiles| {
            files.check_pair()?;
            Ok((files.clone(), files.server_for_browsers(connections_max)?))
        };
        let tls = web.tls.as_ref().map(build_server).transpose()?;
        let logins = Arc::new(Logins::load(calls.key_material(), &config.state_dir));
        Ok(Some(Self { tls, connections_max, logins }))
    }

    /// Serves until the coordinator stops.
    pub(crate) async fn serve(self, pages: WebService, listener: TcpListener) {
        let ctx = Arc::clone(&pages.0.ctx);
        let routes = routes::build_router(pages, self.logins);
        let serving = async {
            let Some((files, server)) = self.tls else {
                return serve_plain(&ctx, listener, self.connections_max, &routes).await;
            };

            let mut connections = server.incoming(listener);
            let mut reload = tokio::time::interval(RELOAD_EVERY);
            loop {
                tokio::select! {
                    Some(Ok(mut connection)) = connections.next() => {
                        let visit = ConnectInfo::anonymous(connection.take_anonymous_slots());
                        let ctx = Arc::clone(&ctx);
                        tokio::spawn(http::serve(ctx, connection, visit, routes.clone()));
                    }
                    _ = reload.tick() => {
                        let (files, server) = (files.clone(), server.clone());
                        tokio::task::spawn_blocking(move || reload_certificate(&files, &server));
                    }
                }
            }
        };

        tokio::select! {
            () = serving => {}
            () = ctx.stopped() => {}
        }
    }
}

fn reload_certificate(files: &TlsFiles, server: &server::TlsServer) {
    if let Err(error) = files.check_pair().and_then(|()| server.reload()) {
        tracing::warn!(error = error_chain(&error), "the web UI keeps the certificate that it had");
    }
}

async fn serve_plain(
    ctx: &Arc<CoordinatorContext>,
    listener: TcpListener,
    max: usize,
    routes: &axum::Router,
) {
    let slots = Arc::new(Semaphore::new(max));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((connection, _)) = listener.accept().await else {
            // Out of file descriptors, most likely.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        // All connections come from the local proxy: only it knows the clients' addresses.
        let serving =
            http::serve(Arc::clone(ctx), connection, ConnectInfo::default(), routes.clone());
        tokio::spawn(async move {
            serving.await;
            drop(slot);
        });
    }
}

/// The `Web` service of this coordinator. It renders reports even without `[web]`.
#[derive(Debug, Clone)]
pub struct WebService(Arc<WebContext>);

/// The state that all handlers of the web page share.
#[derive(Debug)]
struct WebContext {
    ctx: Arc<CoordinatorContext>,
    logins: Option<Arc<Logins>>,
    /// The channel to the last known leader.
    leader: Mutex<Option<(String, Channel)>>,
}

impl WebService {
    /// Serves users and follower coordinators.
    pub fn new(ctx: &Arc<CoordinatorContext>, listener: Option<&WebListener>) -> Self {
        let logins = listener.map(|it| Arc::clone(&it.logins));
        Self(Arc::new(WebContext { ctx: Arc::clone(ctx), logins, leader: Mutex::default() }))
    }

    /// Has the leader render a page.
    async fn fetch_page(&self, request: &PageRequest) -> Result<Page, Status> {
        let ctx = &self.0.ctx;
        let remote_leader = ctx.leadership().leader.filter(|(id, _)| *id != ctx.store.id());
        let page = async {
            let Some((_, address)) = remote_leader else {
                return self.render_locally(request.clone()).await;
            };
            let mut leader = WebClient::new(self.leader_channel(address)?)
                .max_decoding_message_size(MESSAGE_MAX);
            // After an error, forget the channel. The next call then reloads this coordinator's
            // certificate, which may have been renewed.
            let drop_channel = |_: &Status| *self.0.leader.lock() = None;
            auth::parse_document(
                "Page",
                Some(leader.draw(request.clone()).await.inspect_err(drop_channel)?.get_ref()),
            )
        };
        auth::with_deadline(DRAW_MAX, page).await.map(Response::into_inner)
    }

    fn leader_channel(&self, address: String) -> Result<Channel, Status> {
        let ctx = &self.0.ctx;
        let mut cached = self.0.leader.lock();
        if let Some((_, channel)) =
            cached.as_ref().filter(|(cached_address, _)| *cached_address == address)
        {
            return Ok(channel.clone());
        }

        let channel = ctx
            .config
            .tls
            .channel_with_revoked(&address, coordinators::revoked_certificates(ctx.store.as_ref()));
        let channel = channel.map_err(|e| Status::unavailable(error_chain(&e)))?;
        *cached = Some((address, channel.clone()));
        Ok(channel)
    }

    async fn render_locally(&self, request: PageRequest) -> Result<Page, Status> {
        let ctx = &self.0.ctx;
        require_leader(ctx).await?;
        let _guard = ctx.drawing.lock().await;

        let ctx = Arc::clone(ctx);
        let render = move || {
            // Copy the view, so that rendering never blocks a decision.
            let (view, state) = (ctx.view.read(View::clone), ctx.store.state());
            let page_ctx = PageContext {
                ctx: &ctx,
                state: &state,
                view: &view,
                now_ms: monotonic_ms(),
                wall_ms: wall_ms(),
                zone: TimeZone::system(),
                for_operator: request.for_operator,
            };
            let language = request.language.parse().unwrap_or(ctx.config.language);
            language.with_language(|| {
                grayfin_language::keep_names(state.names());
                render_route(&page_ctx, &request.path)
            })
        };

        let result = tokio::task::spawn_blocking(render).await;
        result
            .map_err(|e| Status::internal(format!("{}: a page was not drawn: {e}", Code::Internal)))
    }
}

fn render_route(page_ctx: &PageContext<'_>, address: &str) -> Page {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    let query: page::Query = serde_urlencoded::from_str(query).unwrap_or_default();
    let page = match path.split('/').collect::<Vec<_>>()[..] {
        ["", ""] => Some(lists::overview_page(page_ctx, &query)),
        ["", "rollouts"] => Some(lists::rollouts_page(page_ctx, &query)),
        ["", "fleet"] => Some(fleet::fleet_page(page_ctx, &query)),
        ["", "cluster", name] => lists::cluster_page(page_ctx, name, &query),
        ["", "rollout", id] => rollout::live_page(page_ctx, id),
        ["", "report", id] => rollout::report_page(page_ctx, id),
        _ => None,
    };
    page.unwrap_or_else(|| page::not_found_page(page_ctx))
}

#[tonic::async_trait]
impl Web for WebService {
    async fn login(&self, request: Request<Empty>) -> Result<Response<WebLink>, Status> {
        let name = auth::require_viewer(&request)?;
        let Some((logins, web)) = self.0.logins.as_ref().zip(self.0.ctx.config.web.as_ref()) else {
            let why = format!(
                "coordinator {} has no web UI: its coordinator.toml has no `[web]`. `grayfin help \
                 web.md` says what to write",
                self.0.ctx.store.id()
            );
            return Err(auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, &why));
        };

        let validity = request.peer_certs().and_then(|chain| Validity::from_der(chain.first()?));
        let principal = Principal {
            name,
            is_operator: auth::is_operator(&request),
            serial: certificates::peer_serial(&request),
            until_ms: validity.map_or(0, |validity| validity.until_ms),
        };

        tracing::info!(
            by = principal.name,
            certificate = principal.serial,
            "a link to the web UI was made"
        );
        let url = format!("{}/login/{}", web.url, logins.issue_link(principal, system_ms()));
        Ok(Response::new(WebLink { url, valid_ms: LINK_MS }))
    }

    async fn draw(&self, request: Request<PageRequest>) -> Result<Response<Document>, Status> {
        let for_operator = if auth::require_coordinator(&request).is_ok() {
            request.get_ref().for_operator
        } else {
            auth::require_viewer(&request)?;
            auth::is_operator(&request)
        };
        let page = self.render_locally(PageRequest { for_operator, ..request.into_inner() });
        auth::with_deadline(DRAW_MAX, async { Ok(documents::to_document(&page.await?)) }).await
    }
}
