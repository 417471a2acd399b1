//! Nodes in systemd units, one of which needs longer to end than systemd waits by default.
//!
//! The same cases run on the labs' stand-in for `systemctl` and, in `reboot`, on a real systemd.

use std::{fs, path::PathBuf, time::Duration};

use grayfin_agent::process::{self, StopSignal, units::Systemctl};
use grayfin_types::step::Step;
use tokio::{process::Command, task::JoinSet};

use self::{
    Action::{Abort, MaskAndEndAgent, MaskAndStopUnit, StopHost},
    Layout::{SharedUnit, UnitPerNode},
};
use crate::{
    common::{Host, wait_for},
    programs::write_program,
};

const ETC: &str = "etc/systemd/system";
const LIB: &str = "usr/lib/systemd/system";
const NODES: [&str; 3] = ["ctl43", "agent43", "node43"];

/// Records its starts, its signal and its orderly exit. The first DolphinDB agent starts the data node.
const NODE: &str = r#"
exec 3<> fifo
shut_down() {
    trap '' TERM
    : > "signalled-$1"
    seconds=0
    [ ! -e "slow-$1" ] || read -r seconds < "slow-$1"
    SECONDS=0
    while [ -e "slow-$1" ] && ((SECONDS < seconds)); do read -r -t 0.5 -u 3 x; done
    : > "ended-$1"
    exit 0
}
trap "shut_down $2" TERM
if [ "$1" = agent ] && [ ! -e starts-agent43 ]; then ./../testnode run-node.sh datanode node43 & fi
echo >> "starts-$2"
while :; do read -r -t 0.5 -u 3 x; done
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Manager {
    StandIn,
    Real,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// As in the vendor's manual. The data node is slow.
    UnitPerNode,
    /// The controller is slow.
    SharedUnit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Grayfin stops the host, and starts it again.
    StopHost,
    /// Grayfin stops all but the controller, and undoes that.
    Abort,
    /// What Grayfin must not do.
    MaskAndStopUnit,
    MaskAndEndAgent,
}

#[derive(Debug, PartialEq, Eq)]
struct Outcome<'a> {
    /// Of the DolphinDB agent's unit, while the nodes are down.
    kill_mode: &'a str,
    killed_nodes: &'a [&'a str],
    has_run_exec_stop_post: bool,
}

const AS_CONFIGURED: Outcome<'_> =
    Outcome { kill_mode: "process", killed_nodes: &[], has_run_exec_stop_post: true };
const MASKED: Outcome<'_> =
    Outcome { kill_mode: "control-group", killed_nodes: &[], has_run_exec_stop_post: false };

const CASES: [(Layout, &str, Action, Outcome<'_>); 7] = [
    (UnitPerNode, LIB, StopHost, MASKED),
    (UnitPerNode, ETC, StopHost, AS_CONFIGURED),
    (SharedUnit, LIB, StopHost, MASKED),
    (SharedUnit, ETC, StopHost, AS_CONFIGURED),
    (SharedUnit, LIB, Abort, MASKED),
    (SharedUnit, LIB, MaskAndStopUnit, Outcome { killed_nodes: &["ctl43"], ..MASKED }),
    (UnitPerNode, LIB, MaskAndEndAgent, Outcome { killed_nodes: &["node43"], ..MASKED }),
];

struct Site {
    host: Host,
    /// The DolphinDB agent's is the last.
    units: Vec<String>,
    slow_node: &'static str,
}

impl Site {
    fn install(manager: Manager, layout: Layout, unit_dir: &str, name: &str) -> Self {
        let mut host = Host::new("testnode");
        if manager == Manager::Real {
            host.step_timeout = Duration::from_mins(5);
            (host.policy.stop_timeout_ms, host.policy.start_timeout_ms) = (240_000, 120_000);
        }
        let (root, exit_seconds) = match manager {
            Manager::StandIn => (install_stand_in(&host), "4"),
            Manager::Real => (PathBuf::from("/"), "120"),
        };
        let systemctl =
            root.join(if manager == Manager::Real { "bin/systemctl" } else { "systemctl" });
        host.installation.units.systemctl = systemctl.display().to_string();

        let (scripts, slow_node, restart_delay) = match layout {
            UnitPerNode => (["startController", "startAgent"], "node43", "RestartSec=10"),
            SharedUnit => (["startBoth"; 2], "ctl43", ""),
        };
        fs::write(host.work_file("run-node.sh"), NODE).unwrap();
        fs::write(host.work_file("startBoth.sh"), "sh startController.sh\nsh startAgent.sh\n")
            .unwrap();
        fs::write(host.work_file("post.sh"), ": > stop-post\n").unwrap();
        fs::write(host.work_file(&format!("slow-{slow_node}")), exit_seconds).unwrap();

        let mut units = Vec::new();
        for (role, script) in ["controller", "ddb_agent"].into_iter().zip(scripts) {
            let unit = format!("{name}-{script}.service");
            let text = format!(
                "[Service]\nType=forking\nWorkingDirectory={}\nExecStart=/bin/sh {script}.sh\n\
                 ExecStopPost=/bin/sh post.sh\nRestart=always\n{restart_delay}\nKillMode=process\n\
                 TimeoutStopSec=1800\nSendSIGKILL=no\n[Install]\nWantedBy=multi-user.target\n",
                host.installation.work_dir.display()
            );
            fs::write(root.join(unit_dir).join(&unit), text).unwrap();
            host.installation.units.names.insert(role.into(), unit.clone());
            units.push(unit);
        }
        units.dedup();
        Self { host, units, slow_node }
    }

    async fn run_on_units(&self, verb: &str) {
        for unit in &self.units {
            let mut systemctl = Command::new(&self.host.installation.units.systemctl);
            let output = systemctl.args([verb, unit]).output().await.unwrap();
            assert!(output.status.success(), "{verb} {unit}: {output:?}");
        }
    }

    /// For each unit: whether it is loaded, active and enabled, and its `KillMode`.
    async fn unit_states(&self) -> Vec<[String; 4]> {
        let mut states = Vec::new();
        for unit in &self.units {
            let state = Systemctl::new(&self.host.installation.units.systemctl).show(unit).await;
            states.push(state.map(|it| [it.load, it.active, it.file, it.kill_mode]).unwrap());
        }
        states
    }

    fn has_file(&self, prefix: &str, alias: &str) -> bool {
        self.host.work_file(&format!("{prefix}-{alias}")).exists()
    }

    async fn act(&self, action: Action) {
        let host = &self.host;
        match action {
            StopHost | Abort => {
                host.run_to(Step::Quiesce).await;
                assert!(!self.has_file("signalled", "ctl43"), "the controller has no permit yet");
                if action == StopHost {
                    host.run(Step::Stop).await.unwrap();
                }
            }
            MaskAndStopUnit => {
                self.run_on_units("mask").await;
                self.run_on_units("stop").await;
            }
            MaskAndEndAgent => {
                self.run_on_units("mask").await;
                process::send_signal(&host.running("agent43").await, StopSignal::Terminate)
                    .unwrap();
            }
        }
        if let Some(node) = host.process(self.slow_node).filter(|_| action != Abort) {
            let exit = tokio::time::timeout(host.step_timeout, process::wait_until_gone(&node));
            exit.await.unwrap().unwrap();
        }
    }

    async fn play(&self, action: Action, expected: &Outcome<'_>) {
        let host = &self.host;
        self.run_on_units("enable").await;
        self.run_on_units("start").await;
        wait_for("the nodes", || NODES.iter().all(|it| self.has_file("starts", it)).then_some(()))
            .await;
        let (states_before, controller) = (self.unit_states().await, host.process("ctl43"));

        self.act(action).await;
        let is_killed =
            |alias: &&str| host.process(alias).is_none() && !self.has_file("ended", alias);
        let [.., kill_mode] = self.unit_states().await.pop().unwrap();
        let outcome = Outcome {
            kill_mode: &kill_mode,
            killed_nodes: &Vec::from_iter(NODES.into_iter().filter(is_killed)),
            has_run_exec_stop_post: host.work_file("stop-post").exists(),
        };
        assert_eq!(outcome, *expected);
        let starts =
            NODES.map(|it| fs::read(host.work_file(&format!("starts-{it}"))).unwrap().len());
        assert_eq!(starts, [1; 3], "no node was restarted meanwhile");

        if matches!(action, StopHost | Abort) {
            host.undo_from(if action == Abort { Step::Quiesce } else { Step::Stop }).await;
            assert_eq!((host.count(), self.unit_states().await), (3, states_before));
            assert_eq!(host.process("ctl43") == controller, action == Abort);
        }

        fs::remove_file(host.work_file(&format!("slow-{}", self.slow_node))).unwrap();
        self.run_on_units("stop").await;
        host.end_all().await;
    }
}

/// Returns the directory that the stand-in takes for `/`.
fn install_stand_in(host: &Host) -> PathBuf {
    let root = host.path("manager");
    for dir in [ETC, LIB] {
        fs::create_dir_all(root.join(dir)).unwrap();
    }
    fs::write(root.join("etc/systemd/system.conf"), "DefaultTimeoutStopSec=1\n").unwrap();
    let script = include_str!("../../../integration-tests/labs/src/lab/systemctl.sh");
    write_program(&root.join("systemctl"), script);
    root
}

/// Plays all cases side by side.
pub(crate) async fn play_cases(manager: Manager) {
    let mut tasks = JoinSet::new();
    for (number, (layout, unit_dir, action, expected)) in CASES.into_iter().enumerate() {
        let site = Site::install(manager, layout, unit_dir, &format!("case{number}"));
        tasks.spawn(async move {
            let result = tokio::spawn(async move { site.play(action, &expected).await }).await;
            result.err().map(|error| format!("{layout:?} in {unit_dir}, {action:?}: {error}"))
        });
    }
    let failures = Vec::from_iter(tasks.join_all().await.into_iter().flatten());
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stand_in_for_systemd_kills_and_restarts_no_node_that_grayfin_stops() {
    play_cases(Manager::StandIn).await;
}
