//! A small async client for DolphinDB's API protocol that treats replies as untrusted.
//!
//! - [`catalogue`]: every call that Grayfin makes, and its response.
//! - [`Connection`]: one TCP (or TLS) connection, one request in flight, a deadline on every call.
//! - [`Value`]: a node's response. Types that no call needs are skipped, and only their type is
//!   known.
//! - [`Error`]: distinguishes a server error, a wrong password, a timeout and a broken stream.
//!
//! The official crate is unsuitable: it panics or aborts on ordinary and on hostile replies, has
//! neither TLS nor deadlines, and after a cancelled call returns that call's reply to the next one.
//! Here memory is allocated as data arrives and counted against a limit, and a connection is only
//! reused after a response from the server. This client follows no failover tag and never retries
//! automatically.
//!
//! The simulated server has its own codec on purpose: a codec shared by both ends hides symmetric
//! bugs.

pub mod accounts;
pub mod catalogue;
mod codec;
mod connection;
mod login;
pub mod pool;
mod tls;
mod values;

use std::{fmt, time::Duration};

use grayfin_types::text::{format_duration, millis, quoted};

use self::catalogue::ResponseSchema;

pub use self::tls::Tls;
pub use codec::decode;
pub use connection::{CallOptions, Connection};
pub use login::Login;
pub use values::{Data, DataType, Dictionary, Table, Value, Vector};

/// Size and depth limits, so that a faulty node cannot exhaust memory.
#[derive(Debug, Clone)]
pub struct ReplyLimits {
    /// Bytes of a header line.
    pub header_bytes: usize,
    /// Bytes of an error line.
    pub error_bytes: usize,
    /// Bytes of memory for one reply's objects.
    pub reply_bytes: usize,
    /// Nested objects.
    pub depth: usize,
    /// Columns of a table.
    pub columns: usize,
}

impl Default for ReplyLimits {
    /// A probe of 10,000 nodes, or a page of 50,000 chunk groups, is below 16 MiB.
    fn default() -> Self {
        Self {
            header_bytes: 4096,
            error_bytes: 64 * 1024,
            reply_bytes: 16 << 20,
            depth: 16,
            columns: 4096,
        }
    }
}

/// Where a node listens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// Host name or address.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl Endpoint {
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The tag in angle brackets by which a node redirects clients. This client reports it, and never
/// follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectTag {
    /// `<NotLeader>`: another controller is the leader.
    NotLeader,
    /// A data node or a controller is unavailable, or has not finished starting.
    NotReady,
    /// Any other tag.
    Other,
}

impl RedirectTag {
    /// Reads the tag that a text starts with, or that follows the last ` => ` of an expression.
    fn parse(text: &str) -> Option<Self> {
        let message = text.rsplit_once(" => ").map_or(text, |(_, message)| message).trim_start();
        let (word, _) = message.strip_prefix('<')?.split_once('>')?;
        let is_tag = word.len() <= 40 && word.chars().all(|c| c.is_ascii_alphanumeric());
        if !is_tag || word.is_empty() {
            return None;
        }
        Some(match word {
            "NotLeader" => Self::NotLeader,
            "DataNodeNotAvail" | "DataNodeNotReady" | "ControllerNotReady"
            | "ControllerNotAvail" => Self::NotReady,
            _ => Self::Other,
        })
    }
}

/// Where a call broke off or timed out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallStage {
    Connect,
    StartTls,
    Write,
    Read,
    Accept,
    Login,
    Answer,
}

impl CallStage {
    const fn may_have_sent(self) -> bool {
        match self {
            Self::Connect | Self::StartTls | Self::Accept => false,
            Self::Write | Self::Read | Self::Login | Self::Answer => true,
        }
    }
}

impl fmt::Display for CallStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Connect => "connect to",
            Self::StartTls => "start TLS with",
            Self::Write => "write to",
            Self::Read => "read from",
            Self::Accept => "accept a connection",
            Self::Login => "answer the login",
            Self::Answer => "answer",
        })
    }
}

/// Why a call failed. After anything but [`Error::Server`] the connection is closed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Connecting failed, or the connection broke.
    #[error("{what} `{endpoint}`")]
    Io {
        /// The node.
        endpoint: Endpoint,
        what: CallStage,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    #[error("`{endpoint}` did not {what} within {}", format_duration(millis(*after)))]
    Timeout {
        /// The node.
        endpoint: Endpoint,
        what: CallStage,
        /// The deadline.
        after: Duration,
    },
    /// The user name or the password is wrong, or the account is locked.
    #[error("`{endpoint}` refused the login of `{user}`: {text}")]
    Refused {
        /// The node.
        endpoint: Endpoint,
        /// The user name.
        user: String,
        /// The node's error message.
        text: String,
    },
    /// The node returned an error. The connection stays usable.
    #[error("`{endpoint}` answered: {}", quoted(text))]
    Server {
        /// The node.
        endpoint: Endpoint,
        /// The error message.
        text: String,
        /// The tag that the message starts with.
        tag: Option<RedirectTag>,
    },
    /// The reply violates the protocol or exceeds the limits.
    #[error("reply of `{endpoint}`: {what}")]
    Protocol {
        /// The node.
        endpoint: Endpoint,
        /// What is wrong with it.
        what: String,
    },
    /// The response lacks a required part. The connection stays usable.
    #[error(
        "`{endpoint}` answers `{function}` in a form that Grayfin does not know ({lacks}): see \
         `grayfin-agent doctor`"
    )]
    Form {
        /// The node.
        endpoint: Endpoint,
        function: &'static str,
        /// The missing part.
        lacks: String,
        /// The schema of the actual response.
        form: Box<ResponseSchema>,
        /// The first values of the response. Not part of the message: some functions return
        /// secrets.
        excerpt: String,
    },
    /// The connection was closed by an earlier error or a cancelled call.
    #[error("the connection to `{endpoint}` was closed after an earlier error")]
    Closed {
        /// The node.
        endpoint: Endpoint,
    },
    /// The request cannot be encoded: a bug in the caller.
    #[error("the request to `{endpoint}` cannot be sent: {what}")]
    Request {
        /// The node.
        endpoint: Endpoint,
        /// What cannot be encoded.
        what: &'static str,
    },
}

impl Error {
    /// Whether nothing listens at the node's address.
    pub fn is_connection_refused(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    /// Whether the node itself returned the error, so the connection is still usable.
    pub const fn is_server(&self) -> bool {
        matches!(self, Self::Server { .. })
    }

    /// Whether the request may have been executed although no response arrived.
    pub const fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Io { what, .. } | Self::Timeout { what, .. } => what.may_have_sent(),
            Self::Protocol { .. } | Self::Form { .. } => true,
            Self::Refused { .. }
            | Self::Server { .. }
            | Self::Closed { .. }
            | Self::Request { .. } => false,
        }
    }

    /// Returns the server's error message.
    pub fn server_text(&self) -> Option<&str> {
        match self {
            Self::Server { text, .. } | Self::Refused { text, .. } => Some(text),
            Self::Io { .. }
            | Self::Timeout { .. }
            | Self::Protocol { .. }
            | Self::Form { .. }
            | Self::Closed { .. }
            | Self::Request { .. } => None,
        }
    }

    /// Returns the failover tag.
    pub const fn tag(&self) -> Option<RedirectTag> {
        if let Self::Server { tag, .. } = self { *tag } else { None }
    }

    /// Whether the server lacks the function. The set of functions differs between versions.
    pub fn is_unknown_function(&self) -> bool {
        /// In function requests, in scripts, and for functions that come from another node.
        const UNKNOWN_FUNCTION: [&str; 3] =
            ["can't recognize function", "cannot recognize function", "can't find the function"];
        self.is_server()
            && self.server_text().is_some_and(|text| {
                let text = text.to_ascii_lowercase();
                UNKNOWN_FUNCTION.iter().any(|part| text.contains(part))
                    || (text.contains("function") && text.contains("is not defined"))
                    || is_unknown_function_token(&text)
            })
    }

    /// Whether the node responded and a retry will not help: the schema is unknown, or the error is
    /// not transient. A fallback may still provide the fact.
    pub fn is_unreadable(&self) -> bool {
        let is_permanent = self.is_server() && self.tag().is_none() && !self.is_not_ready();
        matches!(self, Self::Form { .. }) || is_permanent
    }

    /// Whether the node reports that it is starting or stopping.
    pub fn is_not_ready(&self) -> bool {
        let text = self.server_text().filter(|_| self.is_server()).unwrap_or_default();
        let text = text.to_ascii_lowercase();
        let is_uninitialized =
            text.contains("isn't initialized") || text.contains("not initialized");
        self.tag() == Some(RedirectTag::NotReady) || is_uninitialized || self.is_shutting_down()
    }

    /// Whether no connection was established.
    pub const fn is_unreachable(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Timeout { .. }) && !self.is_outcome_unknown()
    }

    /// Returns the `host:port:alias` that a `<NotLeader>` names.
    pub fn redirect(&self) -> Option<&str> {
        let text = self.server_text().filter(|_| self.tag() == Some(RedirectTag::NotLeader))?;
        text.rsplit_once("<NotLeader>")?.1.split_whitespace().next()
    }

    /// Returns the first values of a response with an unknown schema.
    pub fn excerpt(&self) -> Option<&str> {
        if let Self::Form { excerpt, .. } = self { Some(excerpt) } else { None }
    }

    /// Whether the node is shutting down: it accepts no new task until it exits.
    pub fn is_shutting_down(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(is_shutdown_message)
    }

    /// Whether streaming is disabled on the node: it neither publishes stream tables nor reports
    /// streaming status.
    pub fn is_streaming_off(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(|text| text.contains("S00001"))
    }

    /// Whether a Raft group of data nodes currently has no leader.
    pub fn is_leaderless(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(|text| text.contains("S03020"))
    }

    /// Whether the session may have expired: the node then treats the caller as a guest, or reports
    /// the expiry.
    pub fn may_be_logged_out(&self) -> bool {
        let text = self.server_text().filter(|_| self.is_server()).unwrap_or_default();
        self.is_permission_denied() || text.to_ascii_lowercase().contains("session")
    }

    /// Whether the account lacks a privilege, or a login is required.
    pub fn is_permission_denied(&self) -> bool {
        /// Wordings vary between versions; these are parts of the documented ones.
        const PARTS: [&str; 9] = [
            "no permission",
            "not granted",
            "permission denied",
            "access denied",
            "no access",
            "not authorized",
            "privilege",
            "login is required",
            "administrator",
        ];
        matches!(self, Self::Server { .. })
            && self.server_text().is_some_and(|text| {
                let text = text.to_ascii_lowercase();
                PARTS.iter().any(|part| text.contains(part))
            })
    }
}

/// A script gets the same error for an unknown column, which must not pass for a missing function.
fn is_unknown_function_token(error: &str) -> bool {
    let Some((_, rest)) = error.split_once("cannot recognize the token") else { return false };
    let token =
        rest.trim_start().split(|it: char| !it.is_alphanumeric()).next().unwrap_or_default();
    catalogue::functions().any(|it| it.name.eq_ignore_ascii_case(token))
}

/// Whether an error message comes from a node that is shutting down. Newer versions use the code
/// S00005.
fn is_shutdown_message(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    lower.contains("s00005") || lower.contains("shutdown") || lower.contains("shutting down")
}

/// Whether the message means that the node temporarily rejects everybody, whatever the password.
fn is_transient(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    is_shutdown_message(text)
        || ["connection", "initializ", "not ready", "not available", "leader", "s00006"]
            .iter()
            .any(|part| lower.contains(part))
}

/// Whether a login error means that the credentials are wrong. Anything else (not ready, too many
/// connections) may be transient.
fn is_bad_credentials_message(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    RedirectTag::parse(text).is_none()
        && !lower.contains("leader")
        && (lower.contains("password")
            || lower.contains("locked")
            || lower.contains("user name")
            || lower.contains("doesn't exist")
            || lower.contains("authenticat"))
}

#[cfg(test)]
mod tests;
