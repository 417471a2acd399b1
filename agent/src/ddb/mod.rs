//! Our own client of DolphinDB's API protocol: small, asynchronous, and distrustful.
//!
//! - [`catalogue`]: every call that Grayfin makes, and what it answers.
//! - [`Connection`]: one TCP (or TLS) connection, one request in flight, a deadline on every call.
//! - [`Value`]: what a node answers. What no call reads is read past: then only its type is known.
//! - [`Error`]: typed, so that a server's refusal, a wrong password, a deadline and a broken stream
//!   are never mixed up.
//!
//! The official crate is unfit for this: it panics or aborts on ordinary and on hostile replies,
//! has neither TLS nor deadlines, and answers the call after a cancelled one with the cancelled
//! one's reply. Here memory is taken as data arrives and counted against a limit, and a connection
//! is never used again after anything but an answer of the server. This client follows no failover
//! tag, and sends nothing twice by itself.
//!
//! The stand-in has a codec of its own on purpose: two ends with one codec hide symmetric faults.

pub mod accounts;
pub mod catalogue;
mod codec;
mod connection;
pub mod pool;
mod tls;
mod values;

use std::{fmt, time::Duration};

use grayfin_types::text::{duration, millis};

use self::catalogue::ResponseSchema;

pub use self::tls::Tls;
pub use codec::decode;
pub use connection::{CallOptions, Connection, Login};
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
    /// A look at 10,000 nodes, or a page of 50,000 chunk groups, is below 16 MiB.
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
    /// Names a place.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The tag in angle brackets by which a node redirects clients. This client reports it, and never follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RedirectTag {
    /// `<NotLeader>`: another controller leads.
    NotLeader,
    /// A data node or a controller is not there, or has not started up.
    NotReady,
    /// Another word in brackets.
    Other,
}

impl RedirectTag {
    /// Reads the tag that a text starts with, or that follows the last ` => ` of an expression.
    fn parse(text: &str) -> Option<Self> {
        let message = text.rsplit_once(" => ").map_or(text, |(_, message)| message).trim_start();
        let (word, _) = message.strip_prefix('<')?.split_once('>')?;
        let known = word.len() <= 40 && word.chars().all(|c| c.is_ascii_alphanumeric());
        if !known || word.is_empty() {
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

/// Why a call has no answer. After anything but [`Error::Server`] the connection is closed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The connection could not be made, or it broke.
    #[error("{what} `{endpoint}`")]
    Io {
        /// The node.
        endpoint: Endpoint,
        /// `connect to`, `write to`, `read from`.
        what: &'static str,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    #[error("`{endpoint}` did not {what} within {}", duration(millis(*after)))]
    Timeout {
        /// The node.
        endpoint: Endpoint,
        /// `accept a connection`, `answer`.
        what: &'static str,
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
        /// The node's words.
        text: String,
    },
    /// The node answered with an error. The connection stays good.
    #[error("`{endpoint}` answered: {text}")]
    Server {
        /// The node.
        endpoint: Endpoint,
        /// Its words.
        text: String,
        /// The tag they start with.
        tag: Option<RedirectTag>,
    },
    /// The reply is not of the protocol, or beyond the limits.
    #[error("reply of `{endpoint}`: {what}")]
    Protocol {
        /// The node.
        endpoint: Endpoint,
        /// What is wrong with it.
        what: String,
    },
    /// The answer of a function lacks something that is read from it. The connection stays good.
    #[error(
        "`{endpoint}` answers `{function}` in a form that Grayfin does not know ({lacks}): see `grayfin-agent doctor`"
    )]
    Form {
        /// The node.
        endpoint: Endpoint,
        function: &'static str,
        /// What was looked for and is not there.
        lacks: String,
        /// What came instead.
        form: Box<ResponseSchema>,
        /// Its first values. Not part of the message: some functions answer with secrets.
        excerpt: String,
    },
    /// The connection was closed by an earlier error or a cancelled call.
    #[error("the connection to `{endpoint}` was closed after an earlier error")]
    Closed {
        /// The node.
        endpoint: Endpoint,
    },
    /// The call itself can't be written down: the fault is ours.
    #[error("the request to `{endpoint}` cannot be sent: {what}")]
    Request {
        /// The node.
        endpoint: Endpoint,
        /// What cannot be written down.
        what: &'static str,
    },
}

impl Error {
    /// Tells whether the node itself answered with an error, so that the connection is still good.
    pub const fn is_server(&self) -> bool {
        matches!(self, Self::Server { .. })
    }

    /// Tells whether the request may have been carried out although no answer came.
    pub const fn outcome_unknown(&self) -> bool {
        match self {
            Self::Io { what, .. } | Self::Timeout { what, .. } => !matches!(
                what.as_bytes(),
                b"connect to" | b"accept a connection" | b"start TLS with"
            ),
            Self::Protocol { .. } | Self::Form { .. } => true,
            Self::Refused { .. }
            | Self::Server { .. }
            | Self::Closed { .. }
            | Self::Request { .. } => false,
        }
    }

    /// Returns the server's words.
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

    /// Tells whether the server does not have the function: older and newer versions differ.
    pub fn is_unknown_function(&self) -> bool {
        /// In function requests, in scripts, and for functions that come from another node.
        const UNKNOWN_FUNCTION: [&str; 4] = [
            "can't recognize function",
            "cannot recognize function",
            "cannot recognize the token",
            "can't find the function",
        ];
        self.is_server()
            && self.server_text().is_some_and(|text| {
                let text = text.to_ascii_lowercase();
                UNKNOWN_FUNCTION.iter().any(|part| text.contains(part))
                    || (text.contains("function") && text.contains("is not defined"))
            })
    }

    /// Tells whether the node answered, and asking again will not help: the form is unknown, or it is an error that
    /// speaks of no passing state. A fallback may know the fact.
    pub fn is_unreadable(&self) -> bool {
        let is_lasting = self.is_server() && self.tag().is_none() && !self.is_not_ready();
        matches!(self, Self::Form { .. }) || is_lasting
    }

    /// Tells whether the node says that it is starting or stopping.
    pub fn is_not_ready(&self) -> bool {
        let text = self.server_text().filter(|_| self.is_server()).unwrap_or_default();
        let text = text.to_ascii_lowercase();
        let worded = text.contains("isn't initialized") || text.contains("not initialized");
        self.tag() == Some(RedirectTag::NotReady) || worded || self.is_shutting_down()
    }

    /// Tells whether no connection came about.
    pub const fn is_unreachable(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Timeout { .. }) && !self.outcome_unknown()
    }

    /// Returns the `host:port:alias` that a `<NotLeader>` names.
    pub fn redirect(&self) -> Option<&str> {
        let text = self.server_text().filter(|_| self.tag() == Some(RedirectTag::NotLeader))?;
        text.rsplit_once("<NotLeader>")?.1.split_whitespace().next()
    }

    /// Returns the first values of an answer whose form is unknown.
    pub fn excerpt(&self) -> Option<&str> {
        if let Self::Form { excerpt, .. } = self { Some(excerpt) } else { None }
    }

    /// Tells whether the node is shutting down: it takes no new task until it is gone.
    pub fn is_shutting_down(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(means_shutdown)
    }

    /// Tells whether the node neither publishes stream tables nor says anything about streaming.
    pub fn is_streaming_off(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(|text| text.contains("S00001"))
    }

    /// Tells whether a Raft group of data nodes has no leader now.
    pub fn is_without_leader(&self) -> bool {
        self.is_server() && self.server_text().is_some_and(|text| text.contains("S03020"))
    }

    /// Tells whether the session may have expired: then the node takes who asks for a guest, or says so.
    pub fn may_be_logged_out(&self) -> bool {
        let text = self.server_text().filter(|_| self.is_server()).unwrap_or_default();
        self.is_missing_right() || text.to_ascii_lowercase().contains("session")
    }

    /// Tells whether the account lacks a right, or a login is required.
    pub fn is_missing_right(&self) -> bool {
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

/// Words of a node that is shutting down; newer ones name the error S00005.
fn means_shutdown(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    lower.contains("s00005") || lower.contains("shutdown") || lower.contains("shutting down")
}

/// Tells whether the words with which a node answered a login mean that the credentials are wrong.
/// Anything else (not ready, too many connections) may be over in a moment.
fn means_wrong_credentials(text: &str) -> bool {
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
