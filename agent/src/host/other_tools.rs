//! Detects other tools that may take this host down: a scheduled reboot, a running package manager.

use std::{
    fs::{self, File},
    path::Path,
};

use grayfin_types::{Code, host::Problem, text::format_duration};
use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::{files::mtime_nanos, host::ticks_to_unix_ms, process};

/// Where systemd records a scheduled `shutdown`.
const SCHEDULED: &str = "run/systemd/shutdown/scheduled";

/// What dpkg, apt and rpm lock while they change the system.
const LOCKS: [&str; 4] = [
    "var/lib/dpkg/lock-frontend",
    "var/lib/dpkg/lock",
    "var/lib/rpm/.rpm.lock",
    "usr/lib/sysimage/rpm/.rpm.lock",
];

/// The PID files of yum, dnf and zypper.
const PID_FILES: [&str; 3] = ["run/yum.pid", "var/lib/dnf/rpmdb_lock.pid", "run/zypp.pid"];

/// The kernel reports the boot time in whole seconds, and process start times relative to it.
const START_SLACK_MS: i64 = 2_000;

/// Detects such tools under the directory `root`. `now_ms` is the wall clock.
pub(crate) fn running_tools(root: &Path, now_ms: u64) -> Vec<Problem> {
    let findings = [
        (Problem::SHUTDOWN, scheduled_shutdown(root, now_ms)),
        ("package manager", active_package_manager(root)),
    ];
    let problem = |(subject, detail): (&str, Option<String>)| {
        Some(Problem { code: Code::OtherTool, subject: subject.to_owned(), detail: detail? })
    };
    findings.into_iter().filter_map(problem).collect()
}

fn scheduled_shutdown(root: &Path, now_ms: u64) -> Option<String> {
    let text = fs::read_to_string(root.join(SCHEDULED)).ok()?;
    let value = |key| text.lines().find_map(|line: &str| line.strip_prefix(key));
    // `shutdown -k` only warns. Not every version of systemd records that.
    let is_dry_run = value("DRY_RUN=") == Some("1");
    let mode = value("MODE=").filter(|mode| !is_dry_run && !mode.starts_with("dry-"))?;
    let at_ms = value("USEC=")?.parse::<u64>().ok()? / 1_000;
    Some(format!("a {mode} is planned, in {}", format_duration(at_ms.saturating_sub(now_ms))))
}

fn active_package_manager(root: &Path) -> Option<String> {
    // Queries the lock holder without taking the lock. A holder without a process here belongs to
    // another container.
    let lock_holders = LOCKS.iter().filter_map(|lock| {
        let file = File::open(root.join(lock)).ok()?;
        let held_lock = fcntl_getlk(file, &Flock::from(FlockType::WriteLock)).ok()??;
        Some(held_lock.pid?.as_raw_nonzero().to_string())
    });
    let recorded_pids = PID_FILES.iter().filter_map(|file| read_pid_file(&root.join(file)));

    let process_name = |pid: &str| {
        let comm_path = format!("/proc/{}/comm", pid.trim().parse::<u32>().ok()?);
        let name = fs::read_to_string(comm_path).ok()?;
        Some(name.trim().to_owned())
    };
    let describe = |pid: String| {
        Some(format!("`{}` (process {}) changes its software", process_name(&pid)?, pid.trim()))
    };
    lock_holders.chain(recorded_pids).find_map(describe)
}

/// Reads a PID file, unless it is stale. One outside `/run` outlasts a reboot, and its number then
/// belongs to a process that is younger than the file.
fn read_pid_file(file: &Path) -> Option<String> {
    let pid: u32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
    let written_ms = mtime_nanos(&fs::metadata(file).ok()?) / 1_000_000;
    let is_younger = process::start_ticks(pid)
        .and_then(ticks_to_unix_ms)
        .is_some_and(|started| started > written_ms.saturating_add(START_SLACK_MS));
    (!is_younger).then(|| pid.to_string())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    use super::*;

    fn put(root: &Path, file: &str, text: &str) {
        fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
        fs::write(root.join(file), text).unwrap();
    }

    fn said(root: &Path) -> Vec<String> {
        running_tools(root, 1_000).into_iter().map(|it| it.detail).collect()
    }

    #[test]
    fn a_planned_reboot_is_told_and_a_mere_warning_is_not() {
        let root = tempfile::tempdir().unwrap();
        assert!(said(root.path()).is_empty());
        put(root.path(), SCHEDULED, "USEC=41000000\nWARN_WALL=1\nMODE=reboot\n");
        assert_eq!(said(root.path()), ["a reboot is planned, in 40 s"]);
        for warning in ["MODE=reboot\nDRY_RUN=1\n", "MODE=dry-reboot\n"] {
            put(root.path(), SCHEDULED, &format!("USEC=41000000\n{warning}"));
            assert!(said(root.path()).is_empty(), "{warning}");
        }
    }

    #[test]
    fn a_pid_file_from_before_its_process_is_stale() {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), PID_FILES[1], &std::process::id().to_string());
        assert_eq!(said(root.path()).len(), 1);
        let file = File::open(root.path().join(PID_FILES[1])).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(said(root.path()).is_empty());
    }

    #[test]
    fn a_package_manager_counts_while_it_lives() {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), LOCKS[0], "");
        assert!(said(root.path()).is_empty());
        let locks = "import fcntl, sys\nlock = open(sys.argv[1], 'w')\nfcntl.lockf(lock, fcntl.LOCK_EX)\n\
            print(flush=True)\nsys.stdin.read()";
        let mut apt = Command::new("python3");
        apt.args(["-c", locks]).arg(root.path().join(LOCKS[0]));
        let mut apt = apt.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(apt.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let by_lock = said(root.path());
        fs::remove_file(root.path().join(LOCKS[0])).unwrap();
        put(root.path(), PID_FILES[0], &apt.id().to_string());
        assert!(by_lock.len() == 1 && by_lock == said(root.path()), "{by_lock:?}");
        apt.wait().unwrap();
        assert!(said(root.path()).is_empty(), "yum was killed, and has left its file");
    }
}
