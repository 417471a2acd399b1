//! Connections to other nodes: one per address, persistent, shared by all callers.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use standin_model::Alias;
use standin_model::member::CallError;
use standin_model::raft;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::frame::{Frame, PREFACE_LEN, PeerRequest, Response, encode, preface, read_frame};
use crate::version::Version;

/// Frames that wait to be written; more than that means that the other side does not read.
const QUEUE: usize = 1_024;
/// The kernel accepts a connection on this machine at once, or nobody listens.
const CONNECT: Duration = Duration::from_secs(2);

type PendingRequests = Mutex<Option<HashMap<u64, oneshot::Sender<Response>>>>;

/// A connection; `waiting` is taken when it closes.
#[derive(Debug)]
struct PeerConnection {
    queue: mpsc::Sender<Vec<u8>>,
    waiting: Arc<PendingRequests>,
}

/// All connections of this node to others.
#[derive(Debug)]
pub(crate) struct Peers {
    preface: [u8; PREFACE_LEN],
    lines: Mutex<HashMap<String, Arc<PeerConnection>>>,
    next: AtomicU64,
}

/// A poisoned lock means that a thread panicked while it held it; the map is still a map.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    match mutex.lock() {
        Ok(guard) => guard,
        Err(poisoned) => poisoned.into_inner(),
    }
}

impl PeerConnection {
    fn is_closed(&self) -> bool {
        self.queue.is_closed() || locked(&self.waiting).is_none()
    }
}

impl Peers {
    /// Makes the connections of a node of this version.
    pub(crate) fn new(version: &Version) -> Self {
        Self { preface: preface(version), lines: Mutex::default(), next: AtomicU64::default() }
    }

    /// Sends a request to a node and waits for its response.
    pub(crate) async fn request(
        &self,
        address: &str,
        question: PeerRequest,
        limit: Duration,
    ) -> Result<Response, CallError> {
        let asked = async {
            let line = self.connection(address).await?;
            let id = self.next.fetch_add(1, Ordering::Relaxed);
            let frame = encode(&Frame::Ask { id, question }).map_err(|_| CallError::Gone)?;
            let (sender, receiver) = oneshot::channel();
            match locked(&line.waiting).as_mut() {
                Some(waiting) => waiting.insert(id, sender),
                None => return Err(CallError::Gone),
            };
            let forget = PendingGuard { line: &line, id };
            line.queue.send(frame).await.map_err(|_| CallError::Gone)?;
            let answer = receiver.await.map_err(|_| CallError::Gone);
            drop(forget);
            answer
        };
        tokio::time::timeout(limit, asked).await.unwrap_or(Err(CallError::Timeout))
    }

    /// Sends a message of the controllers' log replication, which may get lost.
    pub(crate) async fn send_raft(&self, address: &str, from: Alias, message: raft::Message) {
        let Ok(frame) = encode(&Frame::Raft { from, message }) else { return };
        if let Ok(line) = self.connection(address).await {
            // A full queue means a peer that hangs: dropping is what a network would do.
            drop(line.queue.try_send(frame));
        }
    }

    async fn connection(&self, address: &str) -> Result<Arc<PeerConnection>, CallError> {
        if let Some(line) = locked(&self.lines).get(address).filter(|line| !line.is_closed()) {
            return Ok(Arc::clone(line));
        }
        let connected = tokio::time::timeout(CONNECT, TcpStream::connect(address)).await;
        let stream = match connected {
            Ok(Ok(stream)) => stream,
            Ok(Err(_)) => return Err(CallError::Gone),
            Err(_) => return Err(CallError::Timeout),
        };
        // Small frames must not wait for each other.
        drop(stream.set_nodelay(true));
        let line = Arc::new(open(stream, self.preface));
        let mut lines = locked(&self.lines);
        lines.retain(|_, line| !line.is_closed());
        lines.insert(address.to_owned(), Arc::clone(&line));
        Ok(line)
    }
}

/// Removes a request from the pending list on drop, even if its caller stopped waiting.
struct PendingGuard<'a> {
    line: &'a PeerConnection,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        if let Some(waiting) = locked(&self.line.waiting).as_mut() {
            waiting.remove(&self.id);
        }
    }
}

/// Starts to read and write; both end when the connection does.
fn open(stream: TcpStream, preface: [u8; PREFACE_LEN]) -> PeerConnection {
    let (reader, mut writer) = stream.into_split();
    let (queue, mut frames) = mpsc::channel::<Vec<u8>>(QUEUE);
    let waiting: Arc<PendingRequests> = Arc::new(Mutex::new(Some(HashMap::new())));
    let answers = Arc::clone(&waiting);
    let writing = tokio::spawn(async move {
        if writer.write_all(&preface).await.is_err() {
            return;
        }
        while let Some(frame) = frames.recv().await {
            if writer.write_all(&frame).await.is_err() {
                return;
            }
        }
    });
    tokio::spawn(async move {
        let mut reader = BufReader::new(reader);
        while let Ok(Some(frame)) = read_frame(&mut reader).await {
            if let Frame::Answer { id, response } = frame {
                let sender = locked(&answers).as_mut().and_then(|waiting| waiting.remove(&id));
                if let Some(sender) = sender {
                    // Nobody may wait any more.
                    drop(sender.send(response));
                }
            }
        }
        // Dropping the senders tells everybody that the other side is gone.
        drop(locked(&answers).take());
        writing.abort();
    });
    PeerConnection { queue, waiting }
}
