//! The program itself: its verbs, its exit codes, and that it ends when it is told to.

use std::{
    path::Path,
    process::{Command, Output, Stdio},
};

use crate::double::{self, AgentDir, CLUSTER, HOST, coordinator::Coordinator, plan};
use grayfin_agent::{
    backup::{BackupHeader, BackupRequest, create_backup},
    files::{IoControl, RealDisk},
    host::state_dirs::{InstallationSource, NodeSource, select_parts},
    ledger::{self, Ledger},
};
use grayfin_agent_core::{
    EntryBody,
    entries::{BACKUP_TAKEN, Event, LeaderEpoch, Order, OrderResponse, Task},
    host_sequence::{
        self, ActionOutcome, NextAction, PrecheckResult, SequenceInput, StepFailure, StepSuccess,
    },
};
use grayfin_proto::{
    tls::certificates::{self, Identity},
    util::failpoint,
};
use grayfin_types::{Code, Incarnation, OrderNumber, Term, Token, step::Step};

fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_grayfin-agent"))
}

fn run(program: &mut Command, args: &[&str], config: &Path) -> Output {
    program.args(args).arg("--config").arg(config).output().unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn site() -> (AgentDir, std::path::PathBuf) {
    let site = AgentDir::new();
    let config = site.configure(&["127.0.0.1:1".to_owned()]);
    (site, config)
}

#[test]
fn a_good_configuration_is_printed() {
    let (_site, config) = site();
    let output = run(&mut program(), &["check-config"], &config);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains(&format!("host {HOST} generation 1")), "{text}");
    assert!(text.contains("start_controller bash startController.sh"), "{text}");
}

#[test]
fn a_bad_line_a_strange_certificate_and_the_forbidden_word_are_refused_with_2() {
    let (site, config) = site();
    let good = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, good.replace("package_dir", "packages_dir")).unwrap();
    let output = run(&mut program(), &["check-config"], &config);
    assert_eq!(output.status.code(), Some(2));
    assert!(said(&output).contains("GF0101") && said(&output).contains("line 12"), "{output:?}");

    let ca = site.path().join("pki");
    certificates::issue(&ca, &Identity::Operator("ann".to_owned()), &ca.join("ann")).unwrap();
    std::fs::write(&config, good.replace("/agent.pem", "/ann.pem")).unwrap();
    for verb in ["check-config", "run"] {
        let output = run(&mut program(), &[verb], &config);
        assert_eq!(output.status.code(), Some(2), "{verb}");
        assert!(said(&output).contains("GF0103"), "{output:?}");
    }

    std::fs::write(&config, &good).unwrap();
    let folder = site.path().join("dolphindb");
    std::fs::create_dir(&folder).unwrap();
    std::fs::copy(&config, folder.join("agent.toml")).unwrap();
    for verb in ["check-config", "run"] {
        let output = run(&mut program(), &[verb], &folder.join("agent.toml"));
        assert_eq!(output.status.code(), Some(2), "{verb}");
        assert!(said(&output).contains("GF0104"), "{output:?}");
    }
}

#[test]
fn usage_and_version_have_their_exit_codes() {
    for (args, code) in [(&["--help"][..], 0), (&["--version"], 0), (&[], 2), (&["fly"], 2)] {
        let output = program().args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}");
    }
    let help = program().arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    assert!(help.contains("Exit codes") && !help.contains("fail-points"), "{help}");
}

#[test]
fn the_fail_points_are_the_codes_own_list() {
    let output = program().arg("fail-points").output().unwrap();
    let listed: Vec<String> =
        String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect();
    assert_eq!(listed, ledger::fail_points());
}

#[test]
fn a_debug_build_says_which_test_switch_is_set() {
    use grayfin_types::rule::TestSwitch;
    let said = |set: Option<TestSwitch>| {
        let mut command = program();
        for switch in TestSwitch::ALL {
            command.env(switch.env_var(), if Some(switch) == set { "7" } else { "" });
        }
        String::from_utf8(command.arg("--version").output().unwrap().stderr).unwrap()
    };
    assert_eq!(said(None), "");
    for switch in TestSwitch::ALL {
        let said = said(Some(switch));
        assert!(said.starts_with("!!! DEBUG BUILD"), "{said}");
        assert!(said.ends_with(&format!(" {}=7\n", switch.env_var())), "{said}");
    }
}

#[test]
fn a_host_without_backups_and_journals_says_so() {
    let (site, config) = site();
    let text = std::fs::read_to_string(&config).unwrap();
    let at = format!("backup_dir = \"{}\"", site.path().display());
    let empty = format!("backup_dir = \"{}/backups\"", site.path().display());
    std::fs::write(&config, text.replace(&at, &empty)).unwrap();
    let output = run(&mut program(), &["backup", "list", "--json"], &config);
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(0), &b"[]\n"[..]));
    let output = run(&mut program(), &["backup", "verify"], &config);
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("GF0704"), "{output:?}");
    let output = run(&mut program(), &["backup", "restore", "b1", "--in-place"], &config);
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("GF0803"), "no lock is open: {output:?}");
    let output = run(&mut program(), &["canary", "check"], &config);
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("no journal"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_host_agent_connects_takes_its_locks_and_exits_when_told_to() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    let config = site.configure(&[coordinator.address()]);
    let mut process = tokio::process::Command::from({
        let mut program = program();
        program.args(["run", "--config"]).arg(&config).stderr(Stdio::null());
        program
    })
    .kill_on_drop(true)
    .spawn()
    .unwrap();
    coordinator.until("a look", |world| world.host_facts.pop()).await;

    let second = run(&mut program(), &["run"], &config);
    assert_eq!(second.status.code(), Some(1));
    assert!(said(&second).contains("GF0105"), "{second:?}");

    let pid = rustix::process::Pid::from_raw(process.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    let ended = tokio::time::timeout(double::PATIENCE, process.wait()).await.unwrap().unwrap();
    assert_eq!(ended.code(), Some(0));
}

/// Opens a lock in a site's ledger whose sequence has failed at a step: the host agent rests. Each
/// undo fails, unless it is `undone`.
fn open_lock(site: &AgentDir, token: Token, failing: Step, undone: bool) {
    open_lock_with_backup(site, token, failing, undone, "b1");
}

fn open_lock_with_backup(site: &AgentDir, token: Token, failing: Step, undone: bool, name: &str) {
    std::fs::create_dir(site.path().join("state")).unwrap();
    let ledger = Ledger::open(&site.path().join("state"), &HOST.parse().unwrap()).unwrap();
    let (group, boot_id) = ("g".to_owned(), "b".to_owned());
    let order = Box::new(Order {
        authority: LeaderEpoch { group, incarnation: Incarnation(1), term: Term(1) },
        cluster: CLUSTER.parse().unwrap(),
        number: OrderNumber(1),
        token,
        rollout: "r1".parse().unwrap(),
        task: Task::Run { plan: Box::new(plan()) },
    });
    ledger
        .append(EntryBody::Ordered { order, answer: OrderResponse::accept(None), boot_id })
        .unwrap();
    let write = |event| ledger.append(EntryBody::Sequence { token, event }).map(drop).unwrap();
    let result = |step, is_ok: bool| {
        let failure = StepFailure {
            step,
            code: Code::UndoImpossible,
            message: "no".to_owned(),
            finding: None,
        };
        is_ok
            .then_some(StepSuccess { detail: String::new(), brief: None, took_ms: 1 })
            .ok_or(failure)
    };
    let mut outcome = None;
    loop {
        let seen = SequenceInput { boot_id: "b", outcome: outcome.take() };
        match ledger.state(|state| host_sequence::next_action(state.lock.as_ref().unwrap(), &seen))
        {
            NextAction::Write(event) => write(event),
            NextAction::Check(step) => {
                outcome = Some(ActionOutcome::Checked(step, PrecheckResult::Ready));
            }
            NextAction::Run { intents, step, .. } => {
                intents.into_iter().for_each(write);
                if step == Step::Backup {
                    let value = serde_json::json!({ "name": name, "digest": "", "bytes": 3 });
                    write(Event::Journal { step, key: BACKUP_TAKEN.to_owned(), value });
                }
                outcome = Some(ActionOutcome::Ran(step, result(step, step != failing)));
            }
            NextAction::Undo { intent, step, .. } => {
                write(intent);
                outcome = Some(ActionOutcome::Undid(step, result(step, undone)));
            }
            NextAction::Idle => return,
            NextAction::Release => panic!("nobody has asked to leave the host down"),
        }
    }
}

#[test]
fn a_host_that_is_being_worked_on_is_not_idle() {
    let (site, config) = site();
    assert_eq!(run(&mut program(), &["idle"], &config).status.code(), Some(0));
    open_lock(&site, Token(5), Step::Stage, true);
    let busy = run(&mut program(), &["idle"], &config);
    assert_eq!(busy.status.code(), Some(1));
    assert!(said(&busy).contains("rollout r1 upgrades host43 now"), "{busy:?}");
    let never_set_up = site.path().join("none.toml");
    assert_eq!(run(&mut program(), &["idle"], &never_set_up).status.code(), Some(0));
}

/// Backs up a site's controller and returns its log.
fn back_up(site: &AgentDir) -> std::path::PathBuf {
    let server = site.path().join("server");
    let work = server.join("clusterDemo");
    let log = work.join("data/ctl43/raft/raftWAL");
    for file in [&server.join("dolphindb"), &work.join("config/cluster.cfg"), &log] {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "old").unwrap();
    }
    let spec = plan().host(&HOST.parse().unwrap()).unwrap().nodes[0].clone();
    let config = [("dfsHAMode".to_owned(), "Raft".to_owned())].into();
    let controller = NodeSource { spec, home: work.join("data"), config };
    let installation = InstallationSource {
        server_dir: server,
        executable: "dolphindb".to_owned(),
        work_dir: work,
        apart: Vec::new(),
        unit_files: Vec::new(),
    };
    let header = BackupHeader {
        name: "b1".to_owned(),
        cluster: CLUSTER.parse().unwrap(),
        host: HOST.parse().unwrap(),
        rollout: "r1".parse().unwrap(),
        token: Token(5),
        created_ms: 1,
        from: None,
        to: plan().target,
        parts: Vec::new(),
    };
    create_backup(&BackupRequest {
        disk: &RealDisk,
        control: &IoControl::default(),
        backup_dir: site.path(),
        header,
        parts: &select_parts(&installation, &[controller]),
        moved: &[],
        expect: &|_| (),
    })
    .unwrap();
    log
}

#[test]
fn metadata_on_which_a_node_has_run_since_are_not_restored_in_place() {
    for (case, token, failing, undone, newest_backup) in [
        ("an earlier lock's backup", 6, Step::Upgrade, false, "b1"),
        ("the new version has run", 5, Step::Join, false, "b1"),
        ("the old version has run again", 5, Step::Upgrade, true, "b1"),
        ("the backup before a retry", 5, Step::Upgrade, false, "b2"),
    ] {
        let (site, config) = site();
        let log = back_up(&site);
        open_lock_with_backup(&site, Token(token), failing, undone, newest_backup);
        std::fs::write(&log, "newer").unwrap();

        let output = run(&mut program(), &["backup", "restore", "b1", "--in-place"], &config);
        assert!(
            said(&output).contains("GF0803") && said(&output).contains("--to"),
            "{case}: {output:?}"
        );
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "newer", "{case}");
    }
}

#[test]
fn a_restore_in_place_that_was_killed_is_done_again_before_anything_else() {
    let (site, config) = site();
    let log = back_up(&site);
    open_lock(&site, Token(5), Step::Upgrade, false);
    std::fs::write(&log, "newer").unwrap();
    let executable = site.path().join("server/dolphindb");
    let restore = |part: &str, place: &str| {
        let args = ["backup", "restore", "b1", "--in-place", "--part", part];
        run(program().env(failpoint::VARIABLE, place), &args, &config)
    };
    let killed = restore("ctl43-raft", "restore.locked");
    assert_eq!(killed.status.code(), Some(failpoint::EXIT_CODE), "{killed:?}");
    assert!(!executable.exists(), "nobody can start it");
    let other = restore("config", "");
    assert_eq!(other.status.code(), Some(1), "{other:?}");
    let command = "backup restore b1 --in-place --part ctl43-raft";
    assert!(said(&other).contains("GF0804") && said(&other).contains(command), "{other:?}");
    let again = restore("ctl43-raft", "");
    assert_eq!(again.status.code(), Some(0), "{again:?}");
    assert_eq!(std::fs::read_to_string(&log).unwrap(), "old");
    assert!(executable.exists(), "as before");
}

/// Lets everybody change a site's directory, which has its backups.
fn open_to_all(site: &AgentDir) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(site.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
}

#[test]
fn a_backup_that_others_could_have_written_is_restored_only_after_a_yes() {
    let (site, config) = site();
    back_up(&site);
    let mut scratch = 0;
    let mut restore = |more: &[&str]| {
        scratch += 1;
        let folder = site.path().join(format!("scratch-{scratch}"));
        let to = folder.display().to_string();
        let args = [&["backup", "restore", "b1", "--to", &to], more].concat();
        (run(&mut program(), &args, &config), folder)
    };
    let (good, restored) = restore(&[]);
    assert_eq!((good.status.code(), said(&good)), (Some(0), String::new()));
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&restored.metadata().unwrap()) & 0o777, 0o700);

    open_to_all(&site);
    let (refused, folder) = restore(&[]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    let text = said(&refused);
    for words in ["GF0327", "can change", "ctl43-raft", "1 file, 3 B", "add `--yes`"] {
        assert!(text.contains(words), "{words}: {text}");
    }
    assert!(!folder.exists());
    let (taken, folder) = restore(&["--yes"]);
    assert_eq!(taken.status.code(), Some(0), "{taken:?}");
    assert_eq!(std::fs::read_to_string(folder.join("ctl43-raft/raftWAL")).unwrap(), "old");

    // The host agent has taken it itself.
    open_lock(&site, Token(5), Step::Stage, true);
    let host = HOST.parse().unwrap();
    let store = grayfin_agent::backup::BackupStore { disk: &RealDisk, folder: site.path() };
    let value = serde_json::json!({ "name": "b1", "digest": store.open("b1").unwrap().digest });
    let event = Event::Journal { step: Step::Backup, key: BACKUP_TAKEN.to_owned(), value };
    let ledger = Ledger::open(&site.path().join("state"), &host).unwrap();
    ledger.append(EntryBody::Sequence { token: Token(5), event }).unwrap();
    let (known, _) = restore(&[]);
    assert_eq!((known.status.code(), said(&known)), (Some(0), String::new()));
}

#[test]
fn backups_are_moved_to_a_folder_that_only_root_can_change() {
    let (site, config) = site();
    let before = std::fs::read_to_string(&config).unwrap();
    open_to_all(&site);
    let warned = said(&run(&mut program(), &["check-config"], &config));
    assert!(warned.contains("`sudo grayfin-agent backup move --cluster trade`"), "{warned}");

    let refused = run(&mut program(), &["backup", "move"], &config);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    assert!(said(&refused).contains("GF0327"), "beside the ledger it is no better: {refused:?}");
    assert_eq!(std::fs::read_to_string(&config).unwrap(), before);

    let new = tempfile::tempdir().unwrap();
    let folder = new.path().join("backups").display().to_string();
    let moved = run(&mut program(), &["backup", "move", &folder], &config);
    assert_eq!(moved.status.code(), Some(0), "{moved:?}");
    let text = String::from_utf8(moved.stdout).unwrap();
    assert!(text.contains(&folder) && text.contains("Restart the host agent"), "{text}");
    let old = format!("backup_dir = \"{}\"", site.path().display());
    let changed = before.replace(&old, &format!("backup_dir = \"{folder}\""));
    assert_eq!(std::fs::read_to_string(&config).unwrap(), changed);
    let said = said(&run(&mut program(), &["check-config"], &config));
    assert!(!said.contains("backup move"), "{said}");
}
