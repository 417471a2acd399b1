//! One connection of a browser or of Prometheus.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router};
use grayfin_proto::server::CallSlot;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::context::CoordinatorContext;

/// Whoever has not shown within this time who he is keeps no place from others.
const STRANGER_MAX: Duration = Duration::from_secs(30);

/// A phone that has left the network is noticed after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Comes with each request of a connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectInfo(Arc<Mutex<Client>>);

/// One HTTP connection, and the slots that it holds in the connection limits.
#[derive(Debug, Default)]
struct Client {
    is_known: bool,
    /// What counts the connection: for its address at first, then for the person.
    _places: Vec<CallSlot>,
}

impl ConnectInfo {
    /// Begins a visit that is counted by these places until somebody shows who he is.
    pub(crate) fn anonymous(places: Vec<CallSlot>) -> Self {
        Self(Arc::new(Mutex::new(Client { is_known: false, _places: places })))
    }

    /// Somebody has shown who he is: the connection may stay.
    pub(crate) fn keep_alive(&self) {
        self.client().is_known = true;
    }

    /// The same, if `count` finds a place for it among the person's connections. Tells whether it may stay.
    pub(crate) fn keep_alive_counted(&self, count: impl FnOnce() -> Option<CallSlot>) -> bool {
        let mut client = self.client();
        if !client.is_known
            && let Some(place) = count()
        {
            *client = Client { is_known: true, _places: vec![place] };
        }
        client.is_known
    }

    fn client(&self) -> MutexGuard<'_, Client> {
        self.0.lock()
    }
}

/// Serves it to its end, or until the coordinator stops.
pub(crate) async fn serve(
    shared: Arc<CoordinatorContext>,
    connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    visit: ConnectInfo,
    routes: Router,
) {
    let service = TowerToHyperService::new(routes.layer(Extension(visit.clone())));
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).max_buf_size(64 << 10);
    let mut http2 = builder.http2();
    http2.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE);
    http2.max_concurrent_streams(64).max_send_buf_size(64 << 10);
    let stranger = async {
        tokio::time::sleep(STRANGER_MAX).await;
        if visit.client().is_known {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        _ = builder.serve_connection(TokioIo::new(connection), service) => {}
        () = stranger => {}
        () = shared.stopped() => {}
    }
}
