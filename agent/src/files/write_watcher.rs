//! Wakes a poll early when a file is written, by inotify.

use std::{collections::BTreeSet, os::fd::OwnedFd, path::Path};

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::{
    io::{Interest, unix::AsyncFd},
    runtime::Handle,
};

/// An inotify watch on the directories of some files: a log may not exist yet, or be rotated. It is
/// only a hint. Without a free watch or the directory no event comes, so callers also poll.
#[derive(Debug, Default)]
pub(crate) struct WriteWatcher(Option<AsyncFd<OwnedFd>>);

impl WriteWatcher {
    /// Starts watching the directories of these files.
    pub(crate) fn for_files<'a>(files: impl IntoIterator<Item = &'a Path>) -> Self {
        crate::threads::assert_can_block();
        let folders: BTreeSet<&Path> = files.into_iter().filter_map(Path::parent).collect();
        let Ok(fd) = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK) else {
            return Self(None);
        };
        for folder in folders {
            inotify::add_watch(&fd, folder, WatchFlags::MODIFY | WatchFlags::ONLYDIR).ok();
        }
        #[expect(
            deprecated,
            reason = "its successor is `unsafe`; an `OwnedFd` that is moved in is sound"
        )]
        Self(AsyncFd::with_interest(fd, Interest::READABLE).ok())
    }

    /// Waits until something was written since the last call.
    pub(crate) async fn changed(&self) {
        // One wakeup covers all pending events.
        let drain_events = |fd: &OwnedFd| Ok(rustix::io::read(fd, &mut [0; 16 << 10])?);
        match &self.0 {
            Some(fd) if fd.async_io(Interest::READABLE, drain_events).await.is_ok() => {}
            Some(_) | None => std::future::pending().await,
        }
    }
}

impl Drop for WriteWatcher {
    /// The kernel takes some milliseconds to remove a watch, and no node should wait for that.
    fn drop(&mut self) {
        if let Some((fd, runtime)) = self.0.take().zip(Handle::try_current().ok()) {
            runtime.spawn_blocking(move || drop(fd));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[tokio::test]
    async fn the_watcher_reports_each_write_once_even_to_a_log_created_later() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("node.log");
        let writes = WriteWatcher::for_files([Path::new("/nowhere/other.log"), &log]);
        for line in ["one", "two"] {
            assert!(
                pin!(writes.changed()).poll(&mut Context::from_waker(Waker::noop())).is_pending()
            );
            std::fs::write(&log, line).unwrap();
            writes.changed().await;
        }
    }
}
