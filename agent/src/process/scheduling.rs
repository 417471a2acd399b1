//! How the kernel schedules a node. Without these it would inherit the host agent's settings.

use std::{fs, io};

use procfs_core::{FromRead, process::Stat};
use rustix::{
    process::{Pid, getpriority_process, setpriority_process},
    thread::{CpuSet, sched_setaffinity},
};
use serde::{Deserialize, Serialize};

use crate::process::{proc_path, status};

/// A process's settings. Restoring them is best effort: the node must start in any case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scheduling {
    nice: i32,
    /// Its CPU affinity, as inclusive ranges.
    cpus: Vec<(u32, u32)>,
    oom_score_adj: i32,
}

impl Scheduling {
    pub fn of_process(pid: u32) -> io::Result<Self> {
        let stat = String::from_utf8_lossy(&fs::read(proc_path(pid, "stat"))?).into_owned();
        let nice = Stat::from_read(stat.as_bytes()).map_err(io::Error::other)?.nice;
        let oom_score_adj = fs::read_to_string(proc_path(pid, "oom_score_adj"))?;
        Ok(Self {
            nice: nice.try_into().map_err(io::Error::other)?,
            cpus: status(pid)?.cpus_allowed_list.unwrap_or_default(),
            oom_score_adj: oom_score_adj.trim().parse().map_err(io::Error::other)?,
        })
    }

    /// Sets the affinity and the OOM score of this process, before it execs the start command.
    pub fn apply_to_self(&self) {
        let mut cpus = CpuSet::new();
        let numbers = self.cpus.iter().flat_map(|(first, last)| *first..=*last);
        let numbers = numbers.filter_map(|number| usize::try_from(number).ok());
        numbers.take_while(|number| *number < CpuSet::MAX_CPU).for_each(|number| cpus.set(number));
        sched_setaffinity(None, &cpus).ok();
        fs::write("/proc/self/oom_score_adj", self.oom_score_adj.to_string()).ok();
    }

    /// Sets the nice value of a node that has started. Done before its start, a `nice` in its script
    /// would add to it with each restart. Threads with a value of their own keep that.
    pub fn restore_nice(&self, pid: u32) {
        let nice_of = |thread| getpriority_process(Some(thread)).ok();
        let current = i32::try_from(pid).ok().and_then(Pid::from_raw).and_then(nice_of);
        if current.is_none_or(|nice| nice == self.nice) {
            return;
        }

        let entries = fs::read_dir(proc_path(pid, "task")).into_iter().flatten().flatten();
        let threads =
            entries.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?));
        for thread in threads.filter(|thread| nice_of(*thread) == current) {
            setpriority_process(Some(thread), self.nice).ok();
        }
    }
}
