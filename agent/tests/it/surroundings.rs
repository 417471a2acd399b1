//! A node without a unit comes back with the environment and the scheduling that it had.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{PermissionsExt, chown},
    process::{Command, Stdio},
};

use grayfin_agent::process::{Owner, launch::Program};
use grayfin_types::step::Step;
use procfs_core::{
    FromRead,
    process::{Stat, Status},
};

use crate::common::{Host, launcher, wait_for};

/// Starts the controller from a shell, with `prefix` typed in front of its script. The other nodes start as usual.
async fn start_with(host: &Host, prefix: &str) {
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &format!("{prefix} bash startController.sh")])
        .current_dir(&host.installation.work_dir);
    shell.env_clear().env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    assert!(shell.status().unwrap().success());
    host.running("ctl43").await;
    host.start("startAgent.sh").await;
    host.running("agent43").await;
    host.start_data_node().await;
}

fn variables(pid: u32) -> BTreeSet<String> {
    let bytes = fs::read(format!("/proc/{pid}/environ")).unwrap();
    bytes.split(|byte| *byte == 0).map(|it| it.escape_ascii().to_string()).collect()
}

/// Its nice value, processors and OOM score.
fn scheduling(pid: u32) -> (i64, Option<Vec<(u32, u32)>>, String) {
    (
        Stat::from_file(format!("/proc/{pid}/stat")).unwrap().nice,
        Status::from_file(format!("/proc/{pid}/status")).unwrap().cpus_allowed_list,
        fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap(),
    )
}

#[tokio::test]
async fn variables_come_back_byte_for_byte_and_so_does_the_path() {
    let host = Host::new("testnode");
    start_with(&host, r"PATH=/usr/sbin:/opt/site/bin:$PATH DATA=$'/data/\xd0\xd0\xc7\xe9'").await;
    host.run_to(Step::Start).await;

    let variables = variables(host.running("ctl43").await.pid);
    for expected in ["PATH=/usr/sbin:/opt/site/bin:/usr/bin:/bin", r"DATA=/data/\xd0\xd0\xc7\xe9"] {
        assert!(variables.contains(expected), "{expected}: {variables:?}");
    }
}

#[tokio::test]
async fn the_nice_value_the_processors_and_the_oom_score_come_back() {
    let (_, cpus, _) = scheduling(std::process::id());
    let cpu = cpus.unwrap()[0].0;
    let host = Host::new("testnode");
    start_with(&host, &format!("echo 1000 > /proc/self/oom_score_adj; nice -n 3 taskset -c {cpu}"))
        .await;
    // A script's own `nice` must not add up with each restart.
    let script = host.work_file("startAgent.sh");
    let text = fs::read_to_string(&script).unwrap();
    let is_root = rustix::process::geteuid().is_root();
    fs::write(
        &script,
        text.replace("nohup ./", if is_root { "nohup nice ./" } else { "nohup ./" }),
    )
    .unwrap();

    let all = async || {
        [host.running("ctl43").await, host.running("agent43").await].map(|it| scheduling(it.pid))
    };
    let before = all().await;
    host.run_to(Step::Start).await;
    assert_eq!(all().await, before);
}

#[tokio::test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
async fn root_runs_nothing_from_a_directory_that_another_account_can_change() {
    let host = Host::new("testnode");
    let foreign_dir = host.path("foreign");
    fs::create_dir(&foreign_dir).unwrap();
    chown(&foreign_dir, Some(4321), None).unwrap();
    start_with(&host, &format!("PATH={}:/usr/sbin:$PATH", foreign_dir.display())).await;
    host.run_to(Step::Start).await;

    assert!(variables(host.running("ctl43").await.pid).contains("PATH=/usr/sbin:/usr/bin:/bin"));
    let reports = format!("{:?}", host.double.transient_reports());
    assert!(reports.contains(&foreign_dir.display().to_string()), "{reports}");
}

#[tokio::test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
async fn the_variables_of_an_unprivileged_node_reach_no_process_of_root() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let program = Program::new(&["tail", "-f", "/dev/null"].map(str::to_owned), dir.path());
    let owner = Some(Owner { uid: 4321, gid: 4321, groups: Vec::new() });
    let program =
        Program { owner, ..program.with_env("PATH", "/usr/bin:/bin").with_env("LD_SITE", "own") };
    let pid = launcher().start(&program, &dir.path().join("output")).await.unwrap();

    wait_for("the program", || variables(pid).contains("LD_SITE=own").then_some(())).await;
    let status = Status::from_file(format!("/proc/{pid}/status")).unwrap();
    let launcher_variables = variables(status.ppid.try_into().unwrap());
    assert!(Command::new("kill").arg(pid.to_string()).status().unwrap().success());
    assert_eq!((status.euid, launcher_variables), (4321, BTreeSet::from([String::new()])));
}
