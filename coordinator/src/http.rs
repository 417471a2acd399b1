//! Serves one HTTP connection from a browser or Prometheus.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router};
use grayfin_proto::net::server::CallSlot;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::context::CoordinatorContext;

/// A client that has not authenticated within this time is disconnected, to free its slot.
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);

/// A phone that has left the network is detected after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Attached to each request of a connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectInfo(Arc<Mutex<Client>>);

/// One HTTP connection, and the slots that it holds in the connection limits.
#[derive(Debug, Default)]
struct Client {
    is_authenticated: bool,
    /// The slots that count the connection: against its address at first, then against the user.
    _slots: Vec<CallSlot>,
}

impl ConnectInfo {
    /// Starts a connection that holds these slots until the client authenticates.
    pub(crate) fn anonymous(slots: Vec<CallSlot>) -> Self {
        Self(Arc::new(Mutex::new(Client { is_authenticated: false, _slots: slots })))
    }

    /// Marks the client as authenticated, so that the connection may stay open.
    pub(crate) fn mark_authenticated(&self) {
        self.client().is_authenticated = true;
    }

    /// Marks the client as authenticated if `acquire_slot` finds a slot among the user's
    /// connections. Returns whether the connection may stay open.
    pub(crate) fn try_mark_authenticated(
        &self,
        acquire_slot: impl FnOnce() -> Option<CallSlot>,
    ) -> bool {
        let mut client = self.client();
        if !client.is_authenticated
            && let Some(slot) = acquire_slot()
        {
            *client = Client { is_authenticated: true, _slots: vec![slot] };
        }
        client.is_authenticated
    }

    fn client(&self) -> MutexGuard<'_, Client> {
        self.0.lock()
    }
}

/// Serves a connection until it closes, or the coordinator stops.
pub(crate) async fn serve(
    ctx: Arc<CoordinatorContext>,
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    info: ConnectInfo,
    routes: Router,
) {
    let service = TowerToHyperService::new(routes.layer(Extension(info.clone())));
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).max_buf_size(64 << 10);
    let mut http2 = builder.http2();
    http2.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    http2.max_concurrent_streams(64).max_send_buf_size(64 << 10);

    let auth_timeout = async {
        tokio::time::sleep(AUTH_TIMEOUT).await;
        if info.client().is_authenticated {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        _ = builder.serve_connection(TokioIo::new(connection), service) => {}
        () = auth_timeout => {}
        () = ctx.stopped() => {}
    }
}
