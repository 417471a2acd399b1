//! Samples all processes and ports periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use grayfin_types::text::millis;
use tokio::sync::watch;

use super::identify::{NodeProcess, WatchedNode, identify};
use super::{SAMPLE_EVERY, SharedReport};
use crate::processes::{self, ProcessId};
use crate::wait;

/// What is no node after so many looks, about a second, hardly ever becomes one, and is looked at once in so many
/// looks from then on. Between fork and exec there are microseconds, but a busy machine may take its time.
const OFTEN: u32 = 33;

/// The parts of a look that takes longer are of different moments: a host that has come up and another one that has
/// gone down since would seem to be down together.
const LOOK_MAX: Duration = Duration::from_secs(1);

/// Looks that may take too long, one after the other, before one counts all the same.
const SLOW_LOOKS_MAX: u32 = 5;

/// Looks until told to stop, and then once more.
pub(super) fn run(watched: &[WatchedNode], report: &SharedReport, stop: &watch::Receiver<bool>) {
    let mut sampler = Sampler::default();
    let started = Instant::now();
    loop {
        let last = *stop.borrow();
        let begun = Instant::now();
        let seen = sampler.consistent_sample(watched);
        let at = millis(started.elapsed());
        let mut locked_report = report.lock();
        locked_report.add_sample(at, &seen);
        locked_report.add_surroundings(&seen, last);
        drop(locked_report);
        if last {
            return;
        }
        wait::pause_thread(SAMPLE_EVERY.saturating_sub(begun.elapsed()));
    }
}

/// One sample of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct NodeSample {
    /// Its live processes.
    pub(super) processes: Vec<ProcessId>,
    /// Its port is open.
    pub(super) listening: bool,
}

/// Caches which process is which node, so that sampling stays cheap.
#[derive(Debug, Default)]
struct Sampler {
    known: BTreeMap<i32, NodeProcess>,
    others: BTreeMap<i32, u32>,
}

impl Sampler {
    /// Samples until everything was seen within a moment.
    fn consistent_sample(&mut self, watched: &[WatchedNode]) -> Vec<NodeSample> {
        for _ in 0..SLOW_LOOKS_MAX {
            let began = Instant::now();
            let seen = self.sample(watched);
            if began.elapsed() <= LOOK_MAX {
                return seen;
            }
        }
        self.sample(watched)
    }

    fn sample(&mut self, watched: &[WatchedNode]) -> Vec<NodeSample> {
        let pids: BTreeSet<i32> = processes::all_pids().into_iter().collect();
        self.known.retain(|pid, _| pids.contains(pid));
        self.others.retain(|pid, _| pids.contains(pid));
        for pid in pids {
            self.learn(pid, watched);
        }
        let mut listening = self.listening(watched);
        let runs = |index: usize| self.known.values().any(|found| found.node == index);
        let silent = |node: &WatchedNode| !listening.contains(&node.address);
        // The kernel tells of its sockets piece by piece, and may pass one over while another one is closed.
        if watched.iter().enumerate().any(|(index, node)| silent(node) && runs(index)) {
            listening.extend(self.listening(watched));
        }

        // A command line that was read during an exec can pass for that of the parent, another node.
        let lacks_process = |(index, node): (usize, &WatchedNode)| {
            listening.contains(&node.address) && !runs(index)
        };
        if watched.iter().enumerate().any(lacks_process) {
            self.identify_again(watched);
        }
        watched
            .iter()
            .enumerate()
            .map(|(index, node)| NodeSample {
                processes: self
                    .known
                    .values()
                    .filter(|found| found.node == index)
                    .map(|found| found.process)
                    .collect(),
                listening: listening.contains(&node.address),
            })
            .collect()
    }

    /// Addresses that somebody listens on.
    fn listening(&self, watched: &[WatchedNode]) -> BTreeSet<String> {
        let mut listening = processes::listening();
        // A lab may have networks of its own.
        if watched.iter().any(|node| !node.address.starts_with("127.")) {
            for (pid, found) in &self.known {
                let address = watched.get(found.node).map(|node| &node.address);
                listening
                    .extend(address.filter(|it| processes::listens_in_netns(*pid, it)).cloned());
            }
        }
        listening
    }

    /// Corrects the node of each known process. One that cannot be read now keeps its node.
    fn identify_again(&mut self, watched: &[WatchedNode]) {
        for (pid, known) in &mut self.known {
            *known = identify(*pid, watched).unwrap_or(*known);
        }
    }

    fn learn(&mut self, pid: i32, watched: &[WatchedNode]) {
        if let Some(found) = self.known.get(&pid) {
            if found.process.is_alive() {
                return;
            }
            self.known.remove(&pid);
        }
        let looks = self.others.entry(pid).or_default();
        *looks = looks.wrapping_add(1);
        if *looks > OFTEN && !looks.is_multiple_of(OFTEN) {
            return;
        }
        if let Some(found) = identify(pid, watched).filter(|found| found.process.is_alive()) {
            self.others.remove(&pid);
            self.known.insert(pid, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        net::TcpListener,
        process::{Command, Stdio},
    };

    use standin::config::Role;

    use super::*;

    #[test]
    fn a_node_that_was_taken_for_its_parent_is_found_once_it_listens() {
        let mut child = Command::new("sh")
            .args(["-c", "echo; read line", "-mode", "datanode", "node43"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let server = processes::executable(pid).unwrap().parent().unwrap().to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = |alias: &str, role, address| WatchedNode {
            alias: alias.into(),
            role,
            host: "host43".into(),
            cluster: "trade".into(),
            address,
            server: server.clone(),
        };
        let watched = [
            node("agent43", Role::DdbAgent, "127.0.0.1:1".to_owned()),
            node("node43", Role::DataNode, listener.local_addr().unwrap().to_string()),
        ];

        let process = ProcessId::from_pid(pid).unwrap();
        let known = [(pid, NodeProcess { process, node: 0 })].into();
        let mut sampler = Sampler { known, ..Sampler::default() };
        // The kernel's list of sockets may miss one in a single sample.
        let is_found = (0..10).any(|_| sampler.sample(&watched)[1].processes == [process]);
        drop(child.stdin.take());
        child.wait().unwrap();
        assert!(is_found);
    }
}
