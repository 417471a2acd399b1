//! Which threads may block.
//!
//! The running host agent has two worker threads for its link, probes and deadlines. Disk I/O on them stalls all of
//! these, for hours if the volume is unresponsive. So file I/O runs in `spawn_blocking`, or inside [`may_block`] or
//! [`may_block_in`], which first move the other tasks to another thread.
//!
//! Debug builds check this at every entry point to file I/O ([`blocks`]), so every lab does.

use std::{cell::Cell, future::poll_fn, io, task::Poll, time::Duration};

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    sync::{Mutex, RwLock},
    time::timeout,
};

/// Worker threads for non-blocking work: probes of a hundred nodes, the link, the loops. Few stacks and arenas keep the
/// idle host agent small.
const WORKERS: usize = 2;

thread_local! {
    /// This thread belongs to the running host agent. An interactive command stalls nothing else.
    static SERVES: Cell<bool> = const { Cell::new(false) };
}

/// Read-locked by steps while they are polled, and write-locked at shutdown.
static AT_WORK: RwLock<()> = RwLock::const_new(());

fn builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(WORKERS).enable_all();
    builder
}

/// Creates the runtime of an interactive command.
pub(crate) fn for_command() -> io::Result<Runtime> {
    builder().build()
}

/// Creates the runtime of the running host agent, which the calling thread will drive.
pub(crate) fn for_service() -> io::Result<Runtime> {
    SERVES.set(true);
    builder().on_thread_start(|| SERVES.set(true)).build()
}

/// Shuts down the service runtime. Steps first stop at their next await point: they would mistake the loss of its
/// timers and sockets for a fault of the host. They get `limit` for that, and other work as long again.
pub(crate) fn end_service(runtime: Runtime, limit: Duration) {
    let _no_more_steps = runtime.block_on(async { timeout(limit, AT_WORK.write()).await });
    // From here on, a task that returns from `may_block` finds no timer, and ends as if it had been cancelled.
    std::panic::set_hook(Box::new(
        |panic| tracing::debug!(%panic, "a task has outlived the runtime"),
    ));
    runtime.shutdown_timeout(limit);
}

/// Runs `work`, which may block, while other tasks continue. Other futures of the calling task stall. Not for an idle
/// host agent's periodic work: each thread that the tasks move to retains memory of its own.
pub(crate) fn may_block<T>(work: impl FnOnce() -> T) -> T {
    // A test with its own clock has a single thread, so there is none to move the tasks to.
    let has_others = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if Handle::try_current().is_ok_and(has_others) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Like [`may_block`], for a future that may block anywhere between its await points, as a step does. Tasks that it
/// spawns must not block.
pub(crate) fn may_block_in<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut future = Box::pin(future);
    poll_fn(move |waker| {
        let Ok(_at_work) = AT_WORK.try_read() else { return Poll::Pending };
        may_block(|| future.as_mut().poll(waker))
    })
}

/// Call before any blocking operation.
///
/// # Panics
/// In a debug build, if the running host agent would block one of its worker threads.
#[track_caller]
pub(crate) fn blocks() {
    if cfg!(debug_assertions) && SERVES.get() {
        // Only the runtime knows which of its threads may block right now; `blocking_lock` panics on the others.
        drop(Mutex::new(()).blocking_lock());
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::mpsc};

    use super::*;
    use crate::files::{Disk, DiskSpace, PathExt, RealDisk, changeable, is_responsive};

    #[test]
    fn the_door_to_the_files_is_closed_to_threads_that_others_wait_for() {
        let ways: [fn(&Path) -> bool; 5] = [
            |path| path.is_folder(),
            |path| RealDisk.sync_dir(path).is_ok(),
            |path| DiskSpace::of(path).is_ok(),
            |path| changeable(path).is_ok(),
            |path| is_responsive(path, Duration::from_secs(60)),
        ];
        let folder = tempfile::tempdir().unwrap();
        let command = for_command().unwrap();
        let service = std::thread::spawn(for_service).join().unwrap().unwrap();
        for way in ways {
            let path = folder.path().to_owned();
            let go = move || way(&path);
            let [a, b, c, d] = [go.clone(), go.clone(), go.clone(), go.clone()];
            let refused = service.block_on(service.spawn(async move { go() }));
            assert!(refused.unwrap_err().is_panic());
            assert!(service.block_on(service.spawn_blocking(a)).unwrap());
            assert!(service.block_on(service.spawn(async move { may_block(b) })).unwrap());
            let after_a_wait = async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                c()
            };
            assert!(service.block_on(service.spawn(may_block_in(after_a_wait))).unwrap());
            assert!(command.block_on(command.spawn(async move { d() })).unwrap());
        }
    }

    #[test]
    fn other_tasks_go_on_while_more_block_than_there_are_threads() {
        let service = std::thread::spawn(for_service).join().unwrap().unwrap();
        let (hangs, hanging) = mpsc::channel();
        let mut ends = Vec::new();
        for _ in 0..=WORKERS {
            let (end, ended) = mpsc::channel::<()>();
            let hangs = hangs.clone();
            service.spawn(may_block_in(async move {
                hangs.send(()).unwrap();
                ended.recv().is_ok()
            }));
            ends.push(end);
            hanging.recv_timeout(Duration::from_secs(60)).expect("a thread is left for it");
        }
        service.spawn(async move { hangs.send(()).unwrap() });
        hanging.recv_timeout(Duration::from_secs(60)).expect("a thread is left for others");
        drop(ends);
    }
}
