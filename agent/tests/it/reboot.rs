//! Nodes that the steps have started, under a real systemd, when the machine is shut down.
//!
//! `emulated.sh` makes a machine of this one's systemd and this test program, and boots it under emulation. There the
//! second test plays the cases of `service_manager`. Then it upgrades a host as the shipped service, and leaves a data
//! node that needs minutes to stop.

use std::{fs, path::Path, process::Command};

use grayfin_agent::{process::units::Systemctl, steps::Executor};
use grayfin_types::step::Step;

use crate::{
    common::{Host, specs},
    service_manager::{Manager, play_cases},
};

const INSIDE: &str = "reboot::inside_the_emulated_machine";

#[test]
#[ignore = "needs QEMU, systemd and a kernel: `cargo lab suite --part reboot` runs it"]
fn a_reboot_waits_for_a_node_that_takes_minutes_and_stops_all_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut machine = Command::new("bash");
    machine
        .arg(here.join("tests/it/emulated.sh"))
        .arg(dir.path())
        .arg(std::env::current_exe().unwrap());
    machine.args([env!("CARGO_BIN_EXE_grayfin-agent"), INSIDE]);
    let ended = machine.arg(here.join("../deploy/systemd/grayfin-agent.service")).output().unwrap();
    let console = String::from_utf8_lossy(&ended.stdout);
    println!("{console}{}", String::from_utf8_lossy(&ended.stderr));
    let seen: Vec<&str> =
        console.lines().filter_map(|line| Some(line.split_once("seen: ")?.1.trim())).collect();
    assert!(console.contains("test result: ok. 1 passed"));
    assert_eq!(
        seen,
        [
            "told to end; running: ctl43 node43; network up; volume mounted",
            "150 s later; running: ctl43 node43; network up; volume mounted",
            "the network goes down; running:"
        ]
    );
}

fn systemctl(arguments: &[&str]) -> String {
    let ended = Command::new("systemctl").args(arguments).output().unwrap();
    String::from_utf8(ended.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the test above runs it, in a machine of its own"]
async fn inside_the_emulated_machine() {
    assert!(Path::new("/emulated").exists(), "it changes the machine that it runs on");
    let own = Systemctl::new("systemctl");
    let tied = own.active_dependents(&["db".to_owned()]).await.unwrap();
    assert_eq!(tied, ["feed.service", "bound.service", "part\\x2dof.service"]);
    own.stop("db").await.unwrap();
    let states = || systemctl(&["is-active", "feed", "bound", "part\\x2dof.service", "idle"]);
    crate::wait::wait_for("all to stop", || (states() == "inactive\n".repeat(4)).then_some(()))
        .await;
    for unit in &tied {
        own.start_dependent(unit).await.unwrap();
    }
    assert_eq!(states(), "active\nactive\nactive\ninactive\n");
    play_cases(Manager::Real).await;

    let mut host = Host::up().await;
    "systemctl".clone_into(&mut host.installation.units.systemctl);
    host.policy.stop_timeout_ms = 600_000;
    host.run_to(Step::Upgrade).await;
    host.make_slow("node43");
    host.double.set_first_start(true);
    host.run(Step::Start).await.unwrap();
    let group = |alias: &str| {
        fs::read_to_string(format!("/proc/{}/cgroup", host.process(alias).unwrap().pid)).unwrap()
    };
    fs::rename("/usr/bin/busctl", "/busctl").unwrap();
    host.run(Step::Join).await.unwrap();
    assert!(group("ctl43").contains("grayfin-agent.service"), "it stays where it is");
    fs::rename("/busctl", "/usr/bin/busctl").unwrap();
    // The second time there is nothing left to do.
    for _ in 0..2 {
        println!("{:?}", host.steps.execute(Step::Join, &host.context(Step::Join)).await.unwrap());
    }
    for spec in specs() {
        let alias = spec.alias.as_str();
        let scope =
            format!("grayfin-node-{}-{}.scope", spec.port, host.process(alias).unwrap().pid);
        assert!(group(alias).contains(&scope), "{}", group(alias));
        let shown =
            systemctl(&["show", "--property=After,TasksMax,TimeoutStopUSec,OOMPolicy", &scope]);
        for wanted in
            ["TasksMax=infinity", "TimeoutStopUSec=10min", "opt-dolphindb.mount", "network.target"]
        {
            assert!(shown.contains(wanted) && !shown.contains("OOMPolicy=stop"), "{shown}");
        }
    }
    std::os::unix::fs::symlink(&host.installation.work_dir, "/nodes").unwrap();
    // Its nodes are for systemd to stop.
    Box::leak(Box::new(host));
}
