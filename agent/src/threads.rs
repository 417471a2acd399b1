//! Which threads may block.
//!
//! The running host agent has two worker threads for its link, probes and deadlines. Disk I/O on
//! them stalls all of these, for hours if the volume is unresponsive. So file I/O runs in
//! `spawn_blocking`, or inside [`run_blocking`] or [`allow_blocking`], which first move the other
//! tasks to another thread.
//!
//! Debug builds check this at every entry point to file I/O ([`assert_can_block`]), so every lab
//! does.

use std::{cell::Cell, future::poll_fn, io, task::Poll, time::Duration};

use tokio::{
    runtime::{Builder, Handle, Runtime, RuntimeFlavor},
    sync::{Mutex, RwLock},
    time::timeout,
};

/// Worker threads for non-blocking work: probes of a hundred nodes, the link, the loops. Few stacks
/// and arenas keep the idle host agent small.
const WORKERS: usize = 2;

thread_local! {
    /// This thread belongs to the running host agent. An interactive command stalls nothing else.
    static SERVES: Cell<bool> = const { Cell::new(false) };
}

/// Read-locked by steps while they are polled, and write-locked at shutdown.
static AT_WORK: RwLock<()> = RwLock::const_new(());

fn runtime_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(WORKERS).enable_all();
    builder
}

/// Creates the runtime of an interactive command.
pub(crate) fn build_command_runtime() -> io::Result<Runtime> {
    runtime_builder().build()
}

/// Creates the runtime of the running host agent, which the calling thread will drive.
pub(crate) fn build_service_runtime() -> io::Result<Runtime> {
    SERVES.set(true);
    runtime_builder().on_thread_start(|| SERVES.set(true)).build()
}

/// Shuts down the service runtime. Steps first stop at their next await point: they would mistake
/// the loss of its timers and sockets for a fault of the host. They get `limit` for that, and other
/// work as long again.
pub(crate) fn shut_down_service(runtime: Runtime, limit: Duration) {
    let _no_more_steps = runtime.block_on(async { timeout(limit, AT_WORK.write()).await });
    // From here on, a task that returns from `run_blocking` finds no timer, and ends as if it had
    // been cancelled.
    std::panic::set_hook(Box::new(
        |panic| tracing::debug!(%panic, "a task has outlived the runtime"),
    ));
    runtime.shutdown_timeout(limit);
}

/// Runs `work`, which may block, while other tasks continue. Other futures of the calling task
/// stall. Not for an idle host agent's periodic work: each thread that the tasks move to retains
/// memory of its own.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    // A test with its own clock has a single thread, so there is none to move the tasks to.
    let is_multi_thread = |runtime: Handle| runtime.runtime_flavor() == RuntimeFlavor::MultiThread;
    if Handle::try_current().is_ok_and(is_multi_thread) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Like [`run_blocking`], for a future that may block anywhere between its await points, as a step
/// does. Tasks that it spawns must not block.
pub(crate) fn allow_blocking<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut future = Box::pin(future);
    poll_fn(move |cx| {
        let Ok(_guard) = AT_WORK.try_read() else { return Poll::Pending };
        run_blocking(|| future.as_mut().poll(cx))
    })
}

/// Call before any blocking operation.
///
/// # Panics
/// In a debug build, if the running host agent would block one of its worker threads.
#[track_caller]
pub(crate) fn assert_can_block() {
    if cfg!(debug_assertions) && SERVES.get() {
        // Only the runtime knows which of its threads may block right now; `blocking_lock` panics
        // on the others.
        drop(Mutex::new(()).blocking_lock());
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::mpsc};

    use super::*;
    use crate::files::{
        Disk, DiskSpace, PathExt, RealDisk, find_untrusted_component, is_responsive,
    };

    #[test]
    fn blocking_file_access_is_forbidden_on_runtime_threads() {
        let ways: [fn(&Path) -> bool; 5] = [
            |path| path.is_directory(),
            |path| RealDisk.sync_dir(path).is_ok(),
            |path| DiskSpace::for_path(path).is_ok(),
            |path| find_untrusted_component(path).is_ok(),
            |path| is_responsive(path, Duration::from_secs(60)),
        ];
        let folder = tempfile::tempdir().unwrap();
        let command = build_command_runtime().unwrap();
        let service = std::thread::spawn(build_service_runtime).join().unwrap().unwrap();
        for way in ways {
            let path = folder.path().to_owned();
            let go = move || way(&path);
            let [a, b, c, d] = [go.clone(), go.clone(), go.clone(), go.clone()];
            let refused = service.block_on(service.spawn(async move { go() }));
            assert!(refused.unwrap_err().is_panic());
            assert!(service.block_on(service.spawn_blocking(a)).unwrap());
            assert!(service.block_on(service.spawn(async move { run_blocking(b) })).unwrap());
            let after_a_wait = async move {
                tokio::time::sleep(Duration::from_millis(1)).await;
                c()
            };
            assert!(service.block_on(service.spawn(allow_blocking(after_a_wait))).unwrap());
            assert!(command.block_on(command.spawn(async move { d() })).unwrap());
        }
    }

    #[test]
    fn other_tasks_go_on_while_more_block_than_there_are_threads() {
        let service = std::thread::spawn(build_service_runtime).join().unwrap().unwrap();
        let (hangs, hanging) = mpsc::channel();
        let mut ends = Vec::new();
        for _ in 0..=WORKERS {
            let (end, ended) = mpsc::channel::<()>();
            let hangs = hangs.clone();
            service.spawn(allow_blocking(async move {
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
