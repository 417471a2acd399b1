//! Frames.

use serde::{Deserialize, Serialize};
use standin_model::message::{Answer, LeaderRequest, Order};
use standin_model::{Alias, raft};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::version::Version;

/// How many bytes the first line of a connection between nodes has.
pub(crate) const PREFACE_LEN: usize = 10;

/// The first line of a connection between nodes: it names the major line of the caller's version, for
/// nodes talk only to those of their own. A client's begins with `API`.
pub(crate) fn preface(version: &Version) -> [u8; PREFACE_LEN] {
    let mut line = *b"STANDIN/0\n";
    if let Some(digit) = line.get_mut(PREFACE_LEN - 2) {
        *digit = b'0'.saturating_add(u8::try_from(version.series()[0] % 10).unwrap_or(0));
    }
    line
}

/// Longer is not believed: the longest honest frame is a controller's whole metadata.
const FRAME_MAX: usize = 256 << 20;

/// What goes over the connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Frame {
    /// Between controllers; no answer.
    Raft {
        from: Alias,
        message: raft::Message,
    },
    /// A question with the asker's number.
    Ask {
        id: u64,
        question: PeerRequest,
    },
    Answer {
        id: u64,
        response: Response,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    /// Are you there?
    Ping,
    /// Stop gracefully.
    Shutdown,
    /// For a controller.
    Ask(LeaderRequest),
    /// For any other node.
    Order(Order),
    /// Apply a function.
    Run(RemoteCall),
}

/// A function to apply, in the name of a user of another node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RemoteCall {
    pub(crate) user: String,
    pub(crate) admin: bool,
    pub(crate) rights: Vec<String>,
    /// Function and arguments, as the wire protocol writes them, in hexadecimal.
    pub(crate) values: Vec<String>,
}

/// A peer's response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// To `Ping` and `Shutdown`.
    Yes,
    /// To `Ask` and `Order`.
    Answer(Answer),
    /// To `Run`: a value, or the text for the client.
    Value(Result<String, String>),
}

/// Reads a frame; `None` when the connection ends between two.
pub(crate) async fn read_frame<R: AsyncRead + Unpin>(
    reader: &mut R,
) -> std::io::Result<Option<Frame>> {
    let length = match reader.read_u32().await {
        Ok(length) => usize::try_from(length).unwrap_or(usize::MAX),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    if length > FRAME_MAX {
        return Err(std::io::Error::other(format!("a frame of {length} bytes")));
    }
    // Grown as it arrives: a wrong length must not take memory.
    let mut bytes = Vec::new();
    let wanted = u64::try_from(length).unwrap_or(u64::MAX);
    reader.take(wanted).read_to_end(&mut bytes).await?;
    if bytes.len() < length {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(serde_json::from_slice(&bytes)?))
}

/// The bytes of a frame.
pub(crate) fn encode(frame: &Frame) -> std::io::Result<Vec<u8>> {
    let json = serde_json::to_vec(frame)?;
    let length = u32::try_from(json.len()).map_err(std::io::Error::other)?;
    let mut bytes = Vec::with_capacity(json.len() + 4);
    bytes.extend(length.to_be_bytes());
    bytes.extend(json);
    Ok(bytes)
}

pub(crate) async fn write_frame<W: AsyncWrite + Unpin>(
    writer: &mut W,
    frame: &Frame,
) -> std::io::Result<()> {
    writer.write_all(&encode(frame)?).await?;
    writer.flush().await
}
