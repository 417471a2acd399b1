//! Limits incoming large messages. Each takes up to 64 MiB of memory while it arrives, so however
//! many calls a caller has, only a few may carry one concurrently.

use std::{pin::Pin, sync::Arc};

use grayfin_proto::net::server::{CallSlot, ConcurrencyLimits};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use tonic::{
    Status,
    body::Body,
    codegen::{Context, Poll},
};

/// A message with more bytes is a large one.
pub(super) const LARGE: usize = 1 << 20;

/// The limit on one sender's concurrent large messages. A host agent sends one at a time; those of
/// its broken sessions are gone within seconds.
pub(super) const AT_ONCE: usize = 4;

/// The length of the gRPC message header: the compression flag and the message's length.
const HEAD: usize = 5;

/// This many bytes fit into a stream's initial buffer.
const SHORT: usize = 128;

/// A request body that counts large messages against the caller's limit.
pub(crate) struct LimitedBody {
    pub(super) body: Body,
    pub(super) caller: String,
    pub(super) large: Arc<ConcurrencyLimits>,
    /// The bytes of the next message's header received so far.
    head: Vec<u8>,
    /// The bytes of this message that are still to come.
    remaining: usize,
    slot: Option<CallSlot>,
    /// The data that followed a header which was passed on alone.
    pending: Bytes,
}

impl LimitedBody {
    /// Counts the large messages in a body together with all others of the same sender.
    pub(crate) fn new(body: Body, caller: &str, large: &Arc<ConcurrencyLimits>) -> Self {
        let caller = caller.to_owned();
        let large = Arc::clone(large);
        Self {
            body,
            caller,
            large,
            head: Vec::new(),
            remaining: 0,
            slot: None,
            pending: Bytes::new(),
        }
    }

    /// Tracks message boundaries in the data. Returns false if a large message begins and its
    /// sender is at the limit already.
    pub(super) fn admit_data(&mut self, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let needed = if self.remaining == 0 { HEAD - self.head.len() } else { self.remaining };
            let (part, rest) = data.split_at(needed.min(data.len()));
            data = rest;
            if self.remaining > 0 {
                self.remaining -= part.len();
                continue;
            }

            // A gRPC message header is a compression flag and a four-byte big-endian length.
            self.head.extend_from_slice(part);
            let &[_, a, b, c, d] = self.head.as_slice() else { continue };
            self.head.clear();
            self.remaining =
                usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);

            // Free the previous message's slot: tonic reads that message before it polls again.
            self.slot = None;
            if self.remaining > LARGE {
                self.slot = self.large.try_acquire(&self.caller, AT_ONCE);
                if self.slot.is_none() {
                    return false;
                }
            }
        }
        true
    }
}

impl HttpBody for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.pending.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.pending)))));
        }

        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(data) = frame.data_mut()
        {
            let is_message_start = self.remaining == 0 && self.head.is_empty();
            if !self.admit_data(data) {
                let why =
                    format!("`{}` sends {AT_ONCE} large messages already: try again", self.caller);
                return Poll::Ready(Some(Err(Status::unavailable(why))));
            }
            // Pass the header on alone. Tonic reserves room for a whole message in addition to the
            // bytes that it already has, and keeps that buffer for the whole session.
            if is_message_start && data.len() > SHORT {
                self.pending = data.split_off(HEAD);
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.pending.is_empty() && self.body.is_end_stream()
    }
}
