//! An observer of a lab that is independent of Grayfin.
//!
//! It samples the processes and ports of every node, from outside all hosts, every 30 ms, and occasionally asks the
//! controllers for the leader. The result is a [`Report`], which shows whether two hosts of a cluster were ever
//! disrupted at the same time, and how a restarted node differs from its predecessor.

mod identify;
mod leaders;
mod report;
mod sample;
mod surroundings;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::sync::watch;

pub use identify::WatchedNode;
pub(crate) use identify::processes_by_alias;
pub use report::{LeaderChange, LeaderSample, NodeRecord, Overlap, ProcessSample, Report, Span};
pub use surroundings::Surroundings;

use crate::topology::Cluster;
use crate::wait::{self, DeadlineExceeded};

/// Between two samples: under the 50 ms that are promised, with room for a busy machine.
const SAMPLE_EVERY: Duration = Duration::from_millis(30);
/// Between two questions about the leader: an election takes 0.8 s at the lab's time scale.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// For the first look, which takes some milliseconds.
const FIRST_LOOK_LIMIT: Duration = Duration::from_secs(30);

/// The report that the threads share.
type SharedReport = Arc<Mutex<Report>>;

/// A running observer.
#[derive(Debug)]
pub struct Observer {
    report: SharedReport,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

impl Observer {
    /// Starts to look; returns after the first look, so that nothing from now on is missed.
    pub fn start(watched: Vec<WatchedNode>, clusters: Vec<Cluster>) -> anyhow::Result<Self> {
        let report = Arc::new(Mutex::new(Report::new(&watched)));
        let (stop, stopped) = watch::channel(false);
        let mut observer = Self { report, stop, threads: Vec::new() };
        let shared = observer.report.clone();
        let ends = stopped.clone();
        observer.spawn("observer", move || sample::run(&watched, &shared, &ends))?;
        let shared = observer.report.clone();
        observer.spawn("observer-leaders", move || leaders::run(clusters, &shared, stopped))?;
        let started = Instant::now();
        while observer.report.lock().samples == 0 {
            if started.elapsed() >= FIRST_LOOK_LIMIT {
                let (what, missing) = ("the observer to look".to_owned(), "no look yet".to_owned());
                return Err(DeadlineExceeded { what, limit: FIRST_LOOK_LIMIT, missing }.into());
            }
            wait::pause_thread(Duration::from_millis(1));
        }
        Ok(observer)
    }

    fn spawn(&mut self, name: &str, work: impl FnOnce() + Send + 'static) -> anyhow::Result<()> {
        let thread = std::thread::Builder::new().name(name.to_owned());
        self.threads.push(thread.spawn(work).context("start an observer thread")?);
        Ok(())
    }

    /// What was seen until now.
    pub fn report(&self) -> Report {
        self.report.lock().clone()
    }

    /// The live report, for reading later.
    pub(crate) fn shared_report(&self) -> SharedReport {
        Arc::clone(&self.report)
    }

    /// Stops after one more look and returns what was seen.
    pub fn stop(mut self) -> Report {
        self.stop_threads();
        self.report()
    }

    fn stop_threads(&mut self) {
        self.stop.send_replace(true);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("an observer thread panicked");
            }
        }
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.stop_threads();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// So many looks tell how often it looks; a busy machine only has to let it do so once.
    const LOOKS: u64 = 20;

    #[tokio::test]
    async fn the_observer_samples_often_enough_even_without_nodes() {
        let observer = Observer::start(Vec::new(), Vec::new()).unwrap();
        let since = Cell::new((0_u64, 0_u64));
        wait::until("looks that are 50 ms apart", Duration::from_secs(120), || async {
            let (samples, at_ms) = since.get();
            let report = observer.report();
            let looks = report.samples - samples;
            if looks < LOOKS {
                return Err(format!("{looks} looks"));
            }
            since.set((report.samples, report.last_sample_ms));
            let mean = (report.last_sample_ms - at_ms) / looks;
            if mean <= 50 { Ok(()) } else { Err(format!("{mean} ms between two looks")) }
        })
        .await
        .unwrap();
    }
}
