//! `grayfin serve`: everything is validated before a port is bound, and calls are drained before
//! exit.

mod file_limit;

use std::{convert::Infallible, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use grayfin_proto::{
    MESSAGE_MAX,
    net::server::{self, Incoming},
    tls::certificate_files,
    v1::{
        admission_server::AdmissionServer, fleet_server::FleetServer, group_server::GroupServer,
        host_agent_link_server::HostAgentLinkServer, notices_server::NoticesServer,
        operator_server::OperatorServer, packages_server::PackagesServer, web_server::WebServer,
    },
    wire::documents::REQUEST_MAX,
};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    task::JoinHandle,
};

use self::file_limit::raise_file_limit;
use crate::{
    api,
    auth::AuthLayer,
    certificates,
    config::{self, Config},
    context::CoordinatorContext,
    coordinators::service::{self, GroupService},
    driver, fleet,
    host_agents::HostAgentLinkService,
    joining::{self, AdmissionService},
    metrics, notifications,
    operators::OperatorService,
    packages,
    raft::{self, ReplicatedStore, engine},
    web,
};

/// How long running calls and streams get to finish at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// Why a coordinator failed to start, or exited.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error("open the state directory")]
    Store(#[from] raft::Error),
    #[error("set up TLS")]
    Tls(#[from] certificate_files::Error),
    #[error("GF0103: {0}")]
    CertMismatch(#[from] certificate_files::CertMismatch),
    #[error("listen on `{address}`")]
    Listen {
        /// The address, as the configuration names it.
        address: String,
        #[source]
        source: std::io::Error,
    },
    #[error("{what}")]
    System {
        /// The operation that failed.
        what: &'static str,
        #[source]
        source: std::io::Error,
    },
    /// The Raft engine died: the process must exit and be restarted.
    #[error("GF9999: the Raft engine has stopped: {0}")]
    Fatal(String),
    /// The group has removed this coordinator, or continues without its state.
    #[error(
        "{message}; this coordinator ends. `grayfin help coordinators.md` says how its machine joins \
         again"
    )]
    Removed {
        /// The message from a member of the group.
        message: String,
    },
    #[error("serve")]
    Serve(#[from] tonic::transport::Error),
}

/// Handle to a running coordinator.
#[derive(Debug)]
pub struct CoordinatorHandle {
    ctx: Arc<CoordinatorContext>,
    store: ReplicatedStore,
    group: GroupService,
    address: SocketAddr,
    driver: JoinHandle<()>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    tls: server::TlsServer,
}

impl CoordinatorHandle {
    /// Checks everything, opens the store, binds the port and starts to serve.
    pub async fn start(mut config: Config) -> Result<Self, Error> {
        config.tls.check()?;
        let identity = config.own_identity()?;

        let browsers = divide_connections(&mut config);

        let tls = config.tls.server()?;
        let web_server = web::WebListener::new(&config, &tls, browsers)?;
        if let Some(dir) = &config.package_dir {
            ensure_package_dir(dir)?;
        }

        let listen_error = |source| Error::Listen { address: config.listen.to_string(), source };
        let options = engine::Options {
            id: config.id,
            address: config.advertise.clone(),
            tls: config.tls.clone(),
            timing: config.raft,
            bootstrap: !config.join,
        };
        let store = ReplicatedStore::open(&config.state_dir, &options).await?;
        let (listener, web_listener, metrics_listener) = match bind_all(&config).await {
            Ok(listeners) => listeners,
            Err(error) => {
                store.close().await?;
                return Err(error);
            }
        };
        let address = listener.local_addr().map_err(listen_error)?;

        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            %identity,
            %address,
            advertise = config.advertise,
            config = %config.file.display(),
            state_dir = %config.state_dir.display(),
            instance = store.instance(),
            "coordinator serves"
        );
        warn_if_unreachable(&config.advertise);

        let ctx = CoordinatorContext::new(config, Arc::new(store.clone()));
        // Revoked certificates must be known before the first connection is accepted.
        tls.set_revoked(ctx.store.state().coordinators.revoked.clone());
        let group =
            GroupService::new(&store, &ctx.config.tls).with_state_dir(&ctx.config.state_dir);
        let driver = spawn_driver(&ctx, group.clone());

        // These tasks exit when the coordinator shuts down.
        tokio::spawn(packages::replicate_packages(Arc::clone(&ctx)));
        tokio::spawn(notifications::run(Arc::clone(&ctx)));
        let pages = web::WebService::new(&ctx, web_server.as_ref());
        if let Some((web_server, listener)) = web_server.zip(web_listener) {
            tokio::spawn(web_server.serve(pages.clone(), listener));
        }
        if let Some(listener) = metrics_listener {
            tokio::spawn(metrics::serve(Arc::clone(&ctx), tls.incoming(listener)));
        }

        let grpc = serve_grpc(Arc::clone(&ctx), group.clone(), pages, tls.clone(), listener);
        let server = tokio::spawn(grpc);
        Ok(Self { ctx, store, group, address, driver, server, tls })
    }

    /// The bound address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    pub const fn context(&self) -> &Arc<CoordinatorContext> {
        &self.ctx
    }

    pub const fn store(&self) -> &ReplicatedStore {
        &self.store
    }

    /// Reloads certificate and key; open streams continue with the old ones.
    pub fn reload_tls(&self) {
        match certificates::reload_tls(&self.ctx.config, &self.tls) {
            Ok(()) => tracing::info!("certificate and key were read again"),
            Err(error) => tracing::error!(error, "the old certificate stays in use"),
        }
    }

    /// Waits for an error that the coordinator cannot recover from.
    pub async fn wait_for_failure(&mut self) -> Error {
        let mut leadership = self.ctx.store.leadership();
        tokio::select! {
            fatal = leadership.wait_for(|l| l.fatal.is_some()) => {
                let why = fatal.ok().and_then(|l| l.fatal.clone());
                Error::Fatal(why.unwrap_or_else(|| "without a reason".to_owned()))
            }
            message = service::wait_until_removed(&self.store, &self.ctx.config.tls) => Error::Removed { message },
            message = self.group.detect_stale_copy() => Error::Removed { message },
            result = &mut self.server => match result {
                Ok(Err(error)) => error.into(),
                Ok(Ok(())) => Error::Fatal("the server ended".to_owned()),
                Err(error) => Error::Fatal(error.to_string()),
            },
        }
    }

    /// Shuts down gracefully: refuses new calls, briefly drains the running ones, and persists the
    /// state.
    pub async fn stop(mut self) -> Result<(), Error> {
        self.ctx.stop();
        if tokio::time::timeout(DRAIN_MAX, &mut self.server).await.is_err() {
            tracing::warn!("some calls did not end in time");
            self.server.abort();
        }
        if tokio::time::timeout(DRAIN_MAX, &mut self.driver).await.is_err() {
            self.driver.abort();
        }
        self.store.close().await?;
        tracing::info!("coordinator stopped");
        Ok(())
    }
}

/// Binds the gRPC port, and the web and metrics ports if they are configured.
async fn bind_all(
    config: &Config,
) -> Result<(TcpListener, Option<TcpListener>, Option<TcpListener>), Error> {
    let bind = async |address: SocketAddr| {
        let result = TcpListener::bind(address).await;
        result.map_err(|source| Error::Listen { address: address.to_string(), source })
    };
    let bind_if_set = async |address| match address {
        Some(address) => bind(address).await.map(Some),
        None => Ok(None),
    };
    let web = config.web.as_ref().map(|web| web.listen);
    Ok((bind(config.listen).await?, bind_if_set(web).await?, bind_if_set(config.metrics).await?))
}

/// Raises the open file limit, and divides the connections that it allows. Lowers `host_agents_max`
/// to the share of the host agents, and returns that of the browsers.
fn divide_connections(config: &mut Config) -> u32 {
    let wanted_browsers = if config.web.is_some() { web::CONNECTIONS_MAX } else { 0 };
    let capacity = raise_file_limit(config.host_agents_max.saturating_add(wanted_browsers));
    // Browsers may use the connections that host agents leave, and at least a quarter of all.
    let spare_capacity = capacity.saturating_sub(config.host_agents_max);
    let browsers = wanted_browsers.min(spare_capacity.max(capacity / 4));
    config.host_agents_max = capacity - browsers;
    browsers
}

/// Checks that the directory is readable, or creates it: a machine that replaces a lost one does
/// not have it yet.
fn ensure_package_dir(dir: &Path) -> Result<(), Error> {
    let Err(read_error) = std::fs::read_dir(dir) else { return Ok(()) };
    std::fs::create_dir(dir)
        .map_err(|_| Error::System { what: "read `package_dir`", source: read_error })
}

/// Warns if the advertised address is a wildcard, such as `0.0.0.0`.
fn warn_if_unreachable(advertise: &str) {
    if advertise.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified()) {
        tracing::warn!(
            advertise,
            "other machines cannot reach this coordinator at that address: set `advertise` in \
             coordinator.toml"
        );
    }
}

/// Spawns the driver, which begins once this coordinator has compared itself with its peers.
fn spawn_driver(ctx: &Arc<CoordinatorContext>, group: GroupService) -> JoinHandle<()> {
    let run_driver = driver::run(Arc::clone(ctx));
    tokio::spawn(async move {
        group.compare_with_peers().await;
        run_driver.await;
    })
}

/// Runs a coordinator until SIGTERM or SIGINT. SIGHUP reloads its certificate.
pub async fn run(config_file: &Path) -> Result<(), Error> {
    let system_error = |what: &'static str| move |source| Error::System { what, source };
    let mut terminate =
        signal(SignalKind::terminate()).map_err(system_error("wait for SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(system_error("wait for SIGINT"))?;
    let mut hang_up = signal(SignalKind::hangup()).map_err(system_error("wait for SIGHUP"))?;

    let config = Config::read(config_file)?;
    let mut coordinator = CoordinatorHandle::start(config).await?;
    let failure = loop {
        tokio::select! {
            _ = terminate.recv() => break None,
            _ = interrupt.recv() => break None,
            error = coordinator.wait_for_failure() => break Some(error),
            _ = hang_up.recv() => coordinator.reload_tls(),
        }
    };

    match failure {
        None => {
            tracing::info!("the coordinator stops, as a signal asked");
            coordinator.stop().await
        }
        Some(error @ Error::Removed { .. }) => {
            tracing::error!(%error, "the coordinator ends");
            coordinator.stop().await?;
            Err(error)
        }
        Some(error) => {
            // Skip the orderly stop, which needs a working engine. The Raft log is already on disk.
            tracing::error!(%error, "the coordinator ends");
            // Its host agents look for another coordinator meanwhile.
            coordinator.ctx.stop();
            notifications::notify_exit(&coordinator.ctx, &error.to_string()).await;
            Err(error)
        }
    }
}

/// The interval of HTTP/2 keepalive pings. They detect hung processes: the kernel detects a dead
/// machine sooner. Every connection wakes up this often, even a busy one.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(11);

/// A connection that does not answer a ping in this time is dropped, and its host agent counts as
/// disconnected.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Concurrent calls and streams per connection. A host agent and a coordinator need a handful.
const CALLS_MAX: u32 = 64;

/// A revocation takes effect within this time.
const REVOKED_WITHIN: Duration = Duration::from_secs(1);

/// Serves until shutdown is requested and the running calls have finished.
pub async fn serve_grpc(
    ctx: Arc<CoordinatorContext>,
    group: GroupService,
    pages: web::WebService,
    server: server::TlsServer,
    listener: TcpListener,
) -> Result<(), tonic::transport::Error> {
    let operators = OperatorService::new(Arc::clone(&ctx));
    let (api, health) = api::routes(&ctx, operators.clone());
    let operators = OperatorServer::new(operators)
        .max_decoding_message_size(REQUEST_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let agents = HostAgentLinkServer::new(HostAgentLinkService::new(Arc::clone(&ctx)))
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let group = GroupServer::new(group)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let admission = AdmissionServer::new(AdmissionService::new(Arc::clone(&ctx)))
        .max_decoding_message_size(REQUEST_MAX);

    ctx.refusals.attach_server(server.clone());
    let incoming = accept_connections(&ctx, &server, listener);
    let join_server = joining::run(Arc::clone(&ctx), incoming.joining);

    let packages = PackagesServer::new(packages::PackageService::new(Arc::clone(&ctx)))
        .max_decoding_message_size(REQUEST_MAX);
    let fleet = FleetServer::new(fleet::FleetService::new(Arc::clone(&ctx)))
        .max_decoding_message_size(REQUEST_MAX)
        .max_encoding_message_size(MESSAGE_MAX);
    let notification_server =
        NoticesServer::new(notifications::NotificationService::new(Arc::clone(&ctx)))
            .max_decoding_message_size(REQUEST_MAX);
    let pages = WebServer::new(pages)
        .max_decoding_message_size(REQUEST_MAX)
        .max_encoding_message_size(MESSAGE_MAX);

    let renewal = certificates::run(Arc::clone(&ctx), server.clone());
    let revocation_sync = sync_revocations(&ctx, &server);
    let shutdown_ctx = Arc::clone(&ctx);
    let grpc_server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(Some(CALLS_MAX))
        .add_routes(api)
        .add_service(AuthLayer::for_users(operators, &ctx.store))
        .add_service(AuthLayer::for_host_agents(agents))
        .add_service(AuthLayer::for_coordinators(group))
        .add_service(AuthLayer::for_any_role(admission, &ctx.store))
        .add_service(AuthLayer::for_any_role(packages, &ctx.store))
        .add_service(AuthLayer::for_users(notification_server, &ctx.store))
        .add_service(AuthLayer::for_users(fleet, &ctx.store))
        .add_service(AuthLayer::for_any_role(pages, &ctx.store))
        .serve_with_incoming_shutdown(incoming.members, async move {
            shutdown_ctx.stopped().await;
        });

    tokio::select! {
        result = grpc_server => result,
        never = revocation_sync => match never {},
        never = health => match never {},
        never = renewal => match never {},
        never = join_server => match never {},
    }
}

/// Clients without a certificate are accepted only if this coordinator issues certificates.
fn accept_connections(
    ctx: &CoordinatorContext,
    server: &server::TlsServer,
    listener: TcpListener,
) -> Incoming {
    if ctx.config.issuer_dir.is_some() {
        server.accept_with_joining(listener)
    } else {
        server.accept_members(listener)
    }
}

/// Periodically passes the revoked certificates to the TLS server, which refuses them.
async fn sync_revocations(ctx: &CoordinatorContext, server: &server::TlsServer) -> Infallible {
    let mut ticker = tokio::time::interval(REVOKED_WITHIN);
    loop {
        ticker.tick().await;
        server.set_revoked(ctx.store.state().coordinators.revoked.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::file_limit::{OTHERS, agent_capacity, descriptors_needed};

    #[test]
    fn the_agent_capacity_stays_within_the_file_descriptor_limit() {
        for limit in [0, 100, 1_024, 4_096, 20_000, 524_288] {
            let room = agent_capacity(limit);
            assert!(u64::from(room) <= limit, "{limit}: {room}");
            assert!(limit < 2 * OTHERS || descriptors_needed(room) <= limit, "{limit}: {room}");
        }
        assert!(agent_capacity(descriptors_needed(10_000)) >= 10_000);
        assert!(agent_capacity(1_024) > 300, "a few hundred host agents are served in any case");
    }
}
