//! Large messages on their way in. Each takes up to 64 MiB of memory until it is there: however many calls somebody
//! has, only a few of them bring one at the same time.

use std::{pin::Pin, sync::Arc};

use grayfin_proto::server::{CallSlot, ConcurrencyLimits};
use hyper::body::{Body as Frames, Bytes, Frame};
use tonic::{
    Status,
    body::Body,
    codegen::{Context, Poll},
};

/// A message with more bytes is a large one.
pub(super) const LARGE: usize = 1 << 20;

/// So many of one sender. A host agent brings one at a time; those of its sessions that broke off are gone within
/// seconds.
pub(super) const AT_ONCE: usize = 4;

/// In front of each message: whether it is compressed, and its length.
const HEAD: usize = 5;

/// So much fits into the buffer that a stream begins with.
const SHORT: usize = 128;

/// A request body that counts large messages against the caller's limit.
pub(crate) struct LimitedBody {
    pub(super) body: Body,
    pub(super) who: String,
    pub(super) large: Arc<ConcurrencyLimits>,
    /// What has come of the next message's head.
    head: Vec<u8>,
    /// What is still to come of this message.
    left: usize,
    place: Option<CallSlot>,
    /// What came behind a head that was handed on alone.
    held: Bytes,
}

impl LimitedBody {
    /// Counts the large messages in a body together with all others of the same sender.
    pub(crate) fn new(body: Body, who: &str, large: &Arc<ConcurrencyLimits>) -> Self {
        let (who, large) = (who.to_owned(), Arc::clone(large));
        Self { body, who, large, head: Vec::new(), left: 0, place: None, held: Bytes::new() }
    }

    /// Reads where messages begin. False if a large one begins, and its sender brings too many already.
    pub(super) fn takes(&mut self, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let wanted = if self.left == 0 { HEAD - self.head.len() } else { self.left };
            let (part, rest) = data.split_at(wanted.min(data.len()));
            data = rest;
            if self.left > 0 {
                self.left -= part.len();
                continue;
            }
            self.head.extend_from_slice(part);
            let &[_, a, b, c, d] = self.head.as_slice() else { continue };
            self.head.clear();
            self.left = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
            // Nobody asks for more before the last message was read.
            self.place = None;
            if self.left > LARGE {
                self.place = self.large.take(&self.who, AT_ONCE);
                if self.place.is_none() {
                    return false;
                }
            }
        }
        true
    }
}

impl Frames for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.held.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.held)))));
        }
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(data) = frame.data_mut()
        {
            let begins = self.left == 0 && self.head.is_empty();
            if !self.takes(data) {
                let why =
                    format!("`{}` sends {AT_ONCE} large messages already: try again", self.who);
                return Poll::Ready(Some(Err(Status::unavailable(why))));
            }
            // Tonic makes room for a whole message behind what it has of it, and keeps that for as long as the session.
            if begins && data.len() > SHORT {
                self.held = data.split_off(HEAD);
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_empty() && self.body.is_end_stream()
    }
}
