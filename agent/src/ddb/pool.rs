//! A pool of connections to nodes, reused between probes.
//!
//! A probe costs a login only on a new connection. An idle connection may have died with its node;
//! a probe that fails on one is retried on a fresh connection, a command never is.

use std::{
    collections::HashMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{host::NodeSpec, ids::NodeRole};
use parking_lot::{Mutex, MutexGuard};

use crate::ddb::{
    CallOptions, Connection, Endpoint, Error, Tls, Value,
    accounts::{Credentials, CredentialsError},
    catalogue::{Account, Function, PartialApplication, Script},
    is_transient,
};

/// Idle connections per node and account: one for a probe and one for a concurrent guard. A node
/// allows 512 in total.
const IDLE_MAX: usize = 2;

/// A connection that was idle for longer is not reused. Firewalls silently drop it after some
/// minutes, and a healthy node would seem unresponsive.
const IDLE_AGE_MAX: Duration = Duration::from_mins(2);

/// A failed query: the call itself, or the login before it.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The call failed.
    #[error(transparent)]
    Call(#[from] Error),
    /// No usable credentials.
    #[error(transparent)]
    Login(#[from] CredentialsError),
}

impl QueryError {
    pub const fn call_error(&self) -> Option<&Error> {
        match self {
            Self::Call(error) => Some(error),
            Self::Login(_) => None,
        }
    }

    /// Whether the node's response is unusable: see [`Error::is_unreadable`].
    pub fn is_unreadable(&self) -> bool {
        self.call_error().is_some_and(Error::is_unreadable)
    }

    /// The error with its cause, in one line.
    pub fn describe(&self) -> String {
        error_chain(self)
    }
}

type PoolKey = (Endpoint, Account);

/// The pool's idle connections for one node and account.
#[derive(Default)]
struct IdleConnections {
    generation: u64,
    /// Each with the instant at which it became idle.
    idle: HashMap<PoolKey, Vec<(Instant, Connection)>>,
}

impl IdleConnections {
    /// Takes the most recently used connection, unless it has been idle for too long.
    fn take(&mut self, key: &PoolKey) -> Option<Connection> {
        let idle = self.idle.get_mut(key)?;
        idle.retain(|(since, _)| since.elapsed() < IDLE_AGE_MAX);
        idle.pop().map(|(_, connection)| connection)
    }
}

/// The connections of one installation.
pub struct Pool {
    credentials: Arc<Credentials>,
    tls: Option<Tls>,
    idle_connections: Mutex<IdleConnections>,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("credentials", &self.credentials).finish_non_exhaustive()
    }
}

/// A query without side effects, and so safe to retry.
#[derive(Debug, Clone, Copy)]
enum ReadOnlyQuery<'a> {
    Function(&'a Function, &'a [Value]),
    Script(&'a Script),
}

/// A checked-out connection. It returns to the pool on drop if it is still healthy.
#[derive(Debug)]
pub struct PooledConnection<'a> {
    pool: &'a Pool,
    key: PoolKey,
    generation: u64,
    connection: Option<Connection>,
    /// The connection was idle in the pool, so its node may be gone.
    is_reused: bool,
    /// The session may have expired.
    logged_out: bool,
}

impl PooledConnection<'_> {
    fn connection(&mut self) -> Result<&mut Connection, Error> {
        let closed_error = || Error::Closed { endpoint: self.key.0.clone() };
        self.connection.as_mut().ok_or_else(closed_error)
    }

    pub async fn call_function(
        &mut self,
        function: &Function,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<Value, Error> {
        let response = self.connection()?.call_function(function, arguments, options).await;
        self.detect_logout(&response);
        if function.is_advisory {
            response
        } else {
            self.record_privileges(&[function.name], response)
        }
    }

    /// Calls a partial application, whose first arguments are part of its text.
    pub async fn call_partial(
        &mut self,
        partial: &PartialApplication,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<Value, Error> {
        let response = self.connection()?.call_partial(partial, arguments, options).await;
        self.detect_logout(&response);
        self.record_privileges(partial.calls(), response)
    }

    pub async fn run_script(
        &mut self,
        script: &Script,
        options: &CallOptions,
    ) -> Result<Value, Error> {
        let response = self.connection()?.run_script(script, options).await;
        self.detect_logout(&response);
        self.record_privileges(script.calls(), response)
    }

    async fn query(
        &mut self,
        query: ReadOnlyQuery<'_>,
        options: &CallOptions,
    ) -> Result<Value, Error> {
        match query {
            ReadOnlyQuery::Function(function, arguments) => {
                self.call_function(function, arguments, options).await
            }
            ReadOnlyQuery::Script(script) => self.run_script(script, options).await,
        }
    }

    /// With `strictSecurityPolicy` sessions expire. A reused connection that gets a permission or
    /// session error is not returned to the pool, so the next one logs in again.
    fn detect_logout(&mut self, response: &Result<Value, Error>) {
        let may_be_logged_out = response.as_ref().is_err_and(Error::may_be_logged_out);
        self.logged_out |= may_be_logged_out && self.is_reused && self.key.1 != Account::Guest;
    }

    /// Records what a response implies about the account's privileges. A denial applies to the
    /// function that it names, else to the one that was called.
    fn record_privileges(
        &self,
        functions: &[&str],
        response: Result<Value, Error>,
    ) -> Result<Value, Error> {
        let credentials = &self.pool.credentials;
        let (_, account) = self.key;
        match &response {
            Ok(_) => {
                for name in functions {
                    credentials.record_privilege(name, account, None);
                }
            }
            Err(error) => {
                let text = error.server_text().unwrap_or_default();
                let denied_function = functions
                    .iter()
                    .find(|name| text.contains(**name))
                    .or_else(|| functions.first());
                if let Some(name) = denied_function {
                    credentials.record_privilege(name, account, Some(error));
                }
            }
        }
        response
    }

    /// Closes the connection, which frees the session's resources on the server.
    pub fn close(mut self) {
        self.connection = None;
    }

    /// Whether a failure may only mean that the connection died while idle.
    const fn is_stale(&self, error: &Error) -> bool {
        self.is_reused && matches!(error, Error::Io { .. } | Error::Closed { .. })
    }
}

impl Drop for PooledConnection<'_> {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        let mut idle_connections = self.pool.lock_idle();
        let is_reusable = connection.is_usable() && !self.logged_out;
        if !is_reusable || idle_connections.generation != self.generation {
            return;
        }

        let idle = idle_connections.idle.entry(self.key.clone()).or_default();
        if idle.len() < IDLE_MAX {
            idle.push((Instant::now(), connection));
        }
    }
}

impl Pool {
    pub fn new(credentials: Arc<Credentials>, tls: Option<Tls>) -> Self {
        Self { credentials, tls, idle_connections: Mutex::default() }
    }

    fn lock_idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.idle_connections.lock()
    }

    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Checks out an idle connection, or opens one.
    pub async fn checkout(
        &self,
        spec: &NodeSpec,
        account: Account,
        deadline: Duration,
    ) -> Result<PooledConnection<'_>, QueryError> {
        let key = (endpoint(spec), account);
        let generation = self.credentials.generation();
        let idle = {
            let mut idle_connections = self.lock_idle();
            if idle_connections.generation != generation {
                idle_connections.idle.clear();
                idle_connections.generation = generation;
            }
            idle_connections.take(&key)
        };

        match idle {
            Some(connection) => Ok(self.lease(key, generation, connection, true)),
            None => self.open(spec, account, deadline).await,
        }
    }

    /// Opens a new connection.
    pub async fn open(
        &self,
        spec: &NodeSpec,
        account: Account,
        deadline: Duration,
    ) -> Result<PooledConnection<'_>, QueryError> {
        let endpoint = endpoint(spec);
        let tls = self.tls_for(spec);

        let (connection, generation) = if account == Account::Guest {
            let connection = Connection::open(&endpoint, None, tls, deadline).await?;
            (connection, self.credentials.generation())
        } else {
            let attempt = self.credentials.begin_login(account).await?;
            let connection = Connection::open(&endpoint, Some(&attempt.login), tls, deadline).await;
            let outcome = connection.as_ref().map(|_| ());
            self.credentials.record_login(account, attempt.generation, outcome);
            (connection?, attempt.generation)
        };
        Ok(self.lease((endpoint, account), generation, connection, false))
    }

    fn tls_for(&self, spec: &NodeSpec) -> Option<&Tls> {
        self.tls.as_ref().filter(|tls| !tls.controllers_only || spec.role == NodeRole::Controller)
    }

    /// Repeats a refused login on the first responsive node of another host, to learn whether the
    /// login is refused everywhere.
    pub(crate) async fn confirm_refusal(&self, nodes: &[NodeSpec], deadline: Duration) {
        let Some(attempt) = self.credentials.begin_second_login() else { return };

        let mut is_refused = None;
        for spec in nodes.iter().filter(|it| it.address != attempt.refused_by) {
            let (endpoint, tls) = (endpoint(spec), self.tls_for(spec));
            // Connect without a login first: a node that hangs might count a failed login later.
            if Connection::open(&endpoint, None, tls, deadline).await.is_err() {
                continue;
            }
            match Connection::open(&endpoint, Some(&attempt.login), tls, deadline).await {
                Err(Error::Server { tag, text, .. }) if tag.is_some() || is_transient(&text) => {}
                outcome @ (Ok(_) | Err(Error::Refused { .. })) => {
                    is_refused = Some(outcome.is_err());
                    break;
                }
                // An unclear failure may count towards a lockout, so stop after the second one.
                Err(_) if is_refused.is_some() => break,
                Err(_) => is_refused = Some(false),
            }
        }

        self.credentials.record_second_login(attempt, is_refused);
    }

    fn lease(
        &self,
        key: PoolKey,
        generation: u64,
        connection: Connection,
        is_reused: bool,
    ) -> PooledConnection<'_> {
        let connection = Some(connection);
        PooledConnection { pool: self, key, generation, connection, is_reused, logged_out: false }
    }

    /// Calls a read-only function with the account that the catalogue lists for it.
    pub async fn query(
        &self,
        spec: &NodeSpec,
        function: &Function,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<Value, QueryError> {
        self.query_as(spec, function.account_on(spec.role), function, arguments, options).await
    }

    /// Like `query`, for a function that guests may call too: after any failed login it is called
    /// as a guest. A follower controller may accept no logins at all.
    pub async fn query_with_guest_fallback(
        &self,
        spec: &NodeSpec,
        function: &Function,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<Value, QueryError> {
        self.query_as_anybody(spec, function, arguments, options)
            .await
            .map(|(_, response)| response)
    }

    /// Calls a read-only function, as a guest if the login fails. Also returns the account that was
    /// used, because a guest may be told less.
    pub async fn query_as_anybody(
        &self,
        spec: &NodeSpec,
        function: &Function,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<(Account, Value), QueryError> {
        let account = function.account_on(spec.role);
        let query = ReadOnlyQuery::Function(function, arguments);
        match self.login_and_execute(spec, account, query, options).await {
            Ok(response) => Ok((account, response?)),
            Err(error) if account == Account::Guest => Err(error),
            Err(error) if error.call_error().is_some_and(Error::is_unreachable) => Err(error),
            Err(_) => {
                Ok((Account::Guest, self.execute(spec, Account::Guest, query, options).await?))
            }
        }
    }

    /// Calls a read-only function with the given account.
    pub async fn query_as(
        &self,
        spec: &NodeSpec,
        account: Account,
        function: &Function,
        arguments: &[Value],
        options: &CallOptions,
    ) -> Result<Value, QueryError> {
        self.execute(spec, account, ReadOnlyQuery::Function(function, arguments), options).await
    }

    /// Runs a read-only script with the account that the catalogue lists for it.
    pub async fn run_script(
        &self,
        spec: &NodeSpec,
        script: &Script,
        options: &CallOptions,
    ) -> Result<Value, QueryError> {
        self.execute(spec, script.account, ReadOnlyQuery::Script(script), options).await
    }

    async fn execute(
        &self,
        spec: &NodeSpec,
        account: Account,
        query: ReadOnlyQuery<'_>,
        options: &CallOptions,
    ) -> Result<Value, QueryError> {
        Ok(self.login_and_execute(spec, account, query, options).await??)
    }

    /// Executes a query, and retries once on a new connection if the pooled one is stale. The outer
    /// error is from connecting or logging in, the inner one from the query.
    async fn login_and_execute(
        &self,
        spec: &NodeSpec,
        account: Account,
        query: ReadOnlyQuery<'_>,
        options: &CallOptions,
    ) -> Result<Result<Value, Error>, QueryError> {
        let mut connection = self.checkout(spec, account, options.deadline).await?;
        match connection.query(query, options).await {
            Err(error) if connection.is_stale(&error) => {
                drop(connection);
                self.evict(spec);
                let mut connection = self.open(spec, account, options.deadline).await?;
                Ok(connection.query(query, options).await)
            }
            response => Ok(response),
        }
    }

    /// Drops the idle connections of a node: it was restarted or is gone.
    pub fn evict(&self, spec: &NodeSpec) {
        let endpoint = endpoint(spec);
        self.lock_idle().idle.retain(|(idle_endpoint, _), _| *idle_endpoint != endpoint);
    }
}

/// Where a node listens.
pub fn endpoint(spec: &NodeSpec) -> Endpoint {
    Endpoint::new(spec.address.clone(), spec.port)
}

#[cfg(test)]
mod tests {
    use grayfin_proto::tls::certificates;
    use tokio::{io::AsyncReadExt, net::TcpListener};

    use super::*;
    use crate::host::config_files::NodeAddress;

    #[tokio::test]
    async fn tls_can_be_on_for_controllers_alone() {
        let dir = tempfile::tempdir().unwrap();
        certificates::create_ca(dir.path()).unwrap();
        let mut tls = Tls::new(&std::fs::read(dir.path().join("ca.pem")).unwrap(), None).unwrap();
        tls.controllers_only = true;
        let credentials = Credentials::new(dir.path().join("credentials.toml"));
        let pool = Pool::new(Arc::new(credentials), Some(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = format!("127.0.0.1:{}:n1", listener.local_addr().unwrap().port());
        // The first bytes of a TLS handshake, and of a plain request.
        for (role, first) in [(NodeRole::Controller, 22), (NodeRole::DataNode, b'A')] {
            let spec = NodeAddress::parse(&site).unwrap().to_spec(role);
            let hears = async { listener.accept().await.unwrap().0.read_u8().await.unwrap() };
            let open = pool.open(&spec, Account::Guest, Duration::from_secs(30));
            let (heard, opened) = tokio::join!(hears, open);
            assert_eq!((heard, opened.is_ok()), (first, false), "{role:?}");
        }
    }
}
