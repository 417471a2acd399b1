//! One connection to a node.

use std::{fmt, io, time::Duration};

use grayfin_proto::net::dial;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadHalf, WriteHalf,
};

use crate::ddb::{
    CallStage, Endpoint, Error, Login, RedirectTag, ReplyLimits, Tls,
    catalogue::{Function, PartialApplication, ResponseSchema, Script},
    codec::{self, DecodeError, Decoder},
    values::Value,
};

/// The longest session id that is accepted; servers send decimal numbers.
const SESSION_BYTES: usize = 64;
/// The maximum printed messages before one reply; Grayfin's scripts print nothing.
const MESSAGES: usize = 10_000;
/// Flags of a request: an API client.
const FLAG_CLIENT: u32 = 32;
/// Request flag: urgent, bypasses busy workers.
const FLAG_URGENT: u32 = 1;

/// Timeout, priority and size limits of one call.
#[derive(Debug, Clone)]
pub struct CallOptions {
    /// The timeout for the response.
    pub deadline: Duration,
    /// Bypasses busy workers; for probes.
    pub urgent: bool,
    /// The reply's size limits.
    pub limits: ReplyLimits,
}

impl CallOptions {
    /// An ordinary call.
    pub fn normal(deadline: Duration) -> Self {
        Self { deadline, urgent: false, limits: ReplyLimits::default() }
    }

    /// A probe, which a busy node answers too.
    pub fn urgent(deadline: Duration) -> Self {
        Self { urgent: true, ..Self::normal(deadline) }
    }

    /// The request header's fields after the slash: flags, cancellable, priority, parallelism.
    fn properties(&self) -> String {
        let (flags, priority) =
            if self.urgent { (FLAG_CLIENT | FLAG_URGENT, 8) } else { (FLAG_CLIENT, 4) };
        format!("{flags}_1_{priority}_2")
    }
}

/// A byte stream: TCP, TLS, or a test's pipe.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// One connection, used by one call at a time. It is unusable after any error other than a server
/// error, and after a call whose future was dropped: the next response on the stream would be the
/// wrong one.
pub struct Connection {
    endpoint: Endpoint,
    reader: BufReader<ReadHalf<Box<dyn Stream>>>,
    writer: WriteHalf<Box<dyn Stream>>,
    session: String,
    /// False while a call is in flight, and after any outcome other than a response.
    usable: bool,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("endpoint", &self.endpoint)
            .field("usable", &self.usable)
            .finish_non_exhaustive()
    }
}

impl Connection {
    /// Connects, and logs in if a login is given. `deadline` covers both.
    pub async fn open(
        endpoint: &Endpoint,
        login: Option<&Login>,
        tls: Option<&Tls>,
        deadline: Duration,
    ) -> Result<Self, Error> {
        let timeout =
            |stage| Error::Timeout { endpoint: endpoint.clone(), what: stage, after: deadline };
        let expires_at = tokio::time::Instant::now() + deadline;
        let stream = tokio::time::timeout_at(expires_at, Self::dial(endpoint, tls))
            .await
            .map_err(|_| timeout(CallStage::Accept))??;
        let login = login.map(|it| if tls.is_some() { it.inline() } else { it.clone() });
        tokio::time::timeout_at(expires_at, Self::handshake(endpoint, stream, login.as_ref()))
            .await
            .map_err(|_| timeout(CallStage::Login))?
    }

    /// Opens the TCP or TLS stream.
    async fn dial(endpoint: &Endpoint, tls: Option<&Tls>) -> Result<Box<dyn Stream>, Error> {
        let io_error =
            |stage, source| Error::Io { endpoint: endpoint.clone(), what: stage, source };
        let tcp = dial::connect((endpoint.host.as_str(), endpoint.port))
            .await
            .map_err(|error| io_error(CallStage::Connect, error))?;
        tcp.set_nodelay(true).map_err(|error| io_error(CallStage::Connect, error))?;

        let Some(tls) = tls else { return Ok(Box::new(tcp)) };
        let name = tls.server_name(&endpoint.host).ok_or_else(|| Error::Request {
            endpoint: endpoint.clone(),
            what: "its address cannot stand in a certificate",
        })?;
        let stream = tls
            .connector
            .connect(name, tcp)
            .await
            .map_err(|error| io_error(CallStage::StartTls, error))?;
        Ok(Box::new(stream))
    }

    /// Sends the connect request over a stream, and logs in.
    pub(super) async fn handshake(
        endpoint: &Endpoint,
        stream: Box<dyn Stream>,
        login: Option<&Login>,
    ) -> Result<Self, Error> {
        let (reader, writer) = tokio::io::split(stream);
        let mut connection = Self {
            endpoint: endpoint.clone(),
            reader: BufReader::new(reader),
            writer,
            session: "0".to_owned(),
            usable: false,
        };

        let inline_login = login.filter(|it| it.is_inline);
        let body = match inline_login {
            Some(login) => login.connect_body(endpoint)?,
            None => "connect\n".to_owned(),
        };

        let limits = ReplyLimits::default();
        let request = format!("API 0 {} / {FLAG_CLIENT}_1_4_2\n{body}", body.len());
        connection.send(request.as_bytes()).await?;

        let reply = connection.read_reply(&limits, true).await;
        match inline_login {
            Some(login) => login.check_reply(endpoint, reply)?,
            None => drop(reply?),
        }
        connection.usable = true;

        if let Some(login) = login.filter(|it| !it.is_inline) {
            // Like a connect request, it must not wait for busy workers. The caller limits the time.
            let call = CallOptions::urgent(Duration::MAX);
            // The key is fetched each time: a node may change it.
            let key_reply = connection.call_by_name("getDynamicPublicKey", &[], &call).await;
            let arguments = login.encrypt(endpoint, key_reply)?;
            login
                .check_reply(endpoint, connection.call_by_name("login", &arguments, &call).await)?;
        }
        Ok(connection)
    }

    /// Whether another call can be made.
    pub const fn is_usable(&self) -> bool {
        self.usable
    }

    /// Runs a script and returns its last value.
    pub async fn run_script(
        &mut self,
        script: &Script,
        call: &CallOptions,
    ) -> Result<Value, Error> {
        self.run_source(script.source(), call).await
    }

    /// Calls a function. A response that does not match its declared return type is an error.
    pub async fn call_function(
        &mut self,
        function: &Function,
        arguments: &[Value],
        call: &CallOptions,
    ) -> Result<Value, Error> {
        let value = self.call_by_name(function.name, arguments, call).await?;
        self.validate_response(function, value)
    }

    /// Calls a function whose first arguments are in its text.
    pub async fn call_partial(
        &mut self,
        partial: &PartialApplication,
        arguments: &[Value],
        call: &CallOptions,
    ) -> Result<Value, Error> {
        let value = self.call_by_name(partial.text(), arguments, call).await?;
        self.validate_response(partial.function, value)
    }

    fn validate_response(&self, function: &Function, value: Value) -> Result<Value, Error> {
        match function.answer.check(&value) {
            Ok(()) => Ok(value),
            Err(lacks) => {
                let endpoint = self.endpoint.clone();
                let function = function.name;
                let form = Box::new(ResponseSchema::from_value(&value));
                Err(Error::Form { endpoint, function, lacks, form, excerpt: value.excerpt() })
            }
        }
    }

    pub(super) async fn run_source(
        &mut self,
        source: &str,
        call: &CallOptions,
    ) -> Result<Value, Error> {
        let body = format!("script\n{source}");
        self.request(&body, &[], call).await
    }

    pub(super) async fn call_by_name(
        &mut self,
        name: &str,
        arguments: &[Value],
        call: &CallOptions,
    ) -> Result<Value, Error> {
        let mut encoded = Vec::new();
        for argument in arguments {
            codec::encode_value(&mut encoded, argument)
                .map_err(|what| Error::Request { endpoint: self.endpoint.clone(), what })?;
        }
        let body = format!("function\n{name}\n{}\n1", arguments.len());
        self.request(&body, &encoded, call).await
    }

    /// Sends a request and reads its reply, within the deadline.
    async fn request(
        &mut self,
        body: &str,
        arguments: &[u8],
        call: &CallOptions,
    ) -> Result<Value, Error> {
        if !self.usable {
            return Err(Error::Closed { endpoint: self.endpoint.clone() });
        }

        let head = format!("API {} {} / {}\n{body}", self.session, body.len(), call.properties());
        let mut request = head.into_bytes();
        request.extend_from_slice(arguments);

        // The connection counts as broken until a response is read: if this future is dropped, the
        // response is still in flight.
        self.usable = false;
        let exchange = async {
            self.send(&request).await?;
            self.read_reply(&call.limits, false).await
        };
        let response = match tokio::time::timeout(call.deadline, exchange).await {
            Ok(response) => response,
            Err(_) => Err(Error::Timeout {
                endpoint: self.endpoint.clone(),
                what: CallStage::Answer,
                after: call.deadline,
            }),
        };

        self.usable = match &response {
            Ok(_) => true,
            Err(error) => error.is_server(),
        };
        response
    }

    /// Writes all bytes.
    async fn send(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let write = async {
            self.writer.write_all(bytes).await?;
            self.writer.flush().await
        };
        write.await.map_err(|error| self.io_error(CallStage::Write, error))
    }

    /// Reads a reply: a header (session id, object count, byte order), a status line, and at most
    /// one object.
    async fn read_reply(
        &mut self,
        limits: &ReplyLimits,
        is_handshake: bool,
    ) -> Result<Value, Error> {
        let header = self.read_header(limits).await?;
        let mut words = header.split(' ');
        let (session, objects, endian) = (words.next(), words.next(), words.next());
        let (Some(session), Some(objects), Some(endian), None) =
            (session, objects, endian, words.next())
        else {
            return Err(self.protocol_error(format!("header `{}`", escaped_excerpt(&header))));
        };

        let is_valid_session = !session.is_empty()
            && session.len() <= SESSION_BYTES
            && session.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        let is_little_endian = match endian {
            "1" => true,
            "0" => false,
            _ => return Err(self.protocol_error(format!("header `{}`", escaped_excerpt(&header)))),
        };
        if !is_valid_session {
            return Err(self.protocol_error("a session id of strange characters".to_owned()));
        }
        if is_handshake {
            session.clone_into(&mut self.session);
        }

        let status = self.read_line(limits.error_bytes, "an error line").await?;
        if status.trim_end_matches('\r') != "OK" {
            let text = status.trim_end_matches('\r').to_owned();
            let tag = RedirectTag::parse(&text);
            return Err(Error::Server { endpoint: self.endpoint.clone(), text, tag });
        }

        match objects {
            "0" => Ok(Value::Nothing),
            "1" => {
                let result =
                    Decoder::new(&mut self.reader, is_little_endian, limits).read_object(0).await;
                result.map_err(|fault| match fault {
                    DecodeError::Io(error) => self.io_error(CallStage::Read, error),
                    DecodeError::Bad(message) => self.protocol_error(message),
                })
            }
            other => Err(self.protocol_error(format!("`{}` objects", escaped_excerpt(other)))),
        }
    }

    /// Reads the header line, skipping any printed messages.
    async fn read_header(&mut self, limits: &ReplyLimits) -> Result<String, Error> {
        let mut budget = limits.reply_bytes;
        for _ in 0..MESSAGES {
            let line = self.read_line(limits.header_bytes, "a header").await?;
            if line != "MSG" {
                return Ok(line);
            }
            budget = self.skip_message(budget).await?;
        }
        Err(self.protocol_error(format!("more than {MESSAGES} messages")))
    }

    /// Skips a printed text up to its NUL; returns what is left of `budget` bytes.
    async fn skip_message(&mut self, mut budget: usize) -> Result<usize, Error> {
        loop {
            let buffer = match self.reader.fill_buf().await {
                Ok([]) => {
                    return Err(self.io_error(CallStage::Read, io::ErrorKind::UnexpectedEof.into()));
                }
                Ok(buffer) => buffer,
                Err(error) => return Err(self.io_error(CallStage::Read, error)),
            };

            let end = buffer.iter().position(|&byte| byte == 0);
            let length = end.map_or(buffer.len(), |end| end + 1);
            self.reader.consume(length);
            match budget.checked_sub(length) {
                Some(rest) if end.is_some() => return Ok(rest),
                Some(rest) => budget = rest,
                None => return Err(self.protocol_error("messages without end".to_owned())),
            }
        }
    }

    /// Reads a line of at most `limit` bytes, without its newline.
    async fn read_line(&mut self, limit: usize, label: &str) -> Result<String, Error> {
        let mut bytes = Vec::new();
        loop {
            let buffer = match self.reader.fill_buf().await {
                Ok([]) => {
                    return Err(self.io_error(CallStage::Read, io::ErrorKind::UnexpectedEof.into()));
                }
                Ok(buffer) => buffer,
                Err(error) => return Err(self.io_error(CallStage::Read, error)),
            };

            let end = buffer.iter().position(|&byte| byte == b'\n');
            let part = buffer.get(..end.unwrap_or(buffer.len())).unwrap_or_default();
            if bytes.len() + part.len() > limit {
                return Err(self.protocol_error(format!("{label} of more than {limit} bytes")));
            }

            bytes.extend_from_slice(part);
            let length = part.len() + usize::from(end.is_some());
            self.reader.consume(length);
            if end.is_some() {
                return Ok(String::from_utf8_lossy(&bytes).into_owned());
            }
        }
    }

    fn io_error(&self, what: CallStage, source: io::Error) -> Error {
        Error::Io { endpoint: self.endpoint.clone(), what, source }
    }

    fn protocol_error(&self, what: String) -> Error {
        Error::Protocol { endpoint: self.endpoint.clone(), what }
    }
}

/// Truncates and escapes untrusted text for an error message.
fn escaped_excerpt(text: &str) -> String {
    text.chars().take(80).flat_map(char::escape_default).collect()
}
