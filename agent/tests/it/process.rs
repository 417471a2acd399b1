//! Processes, on real ones: starting apart from us, supervising scripts, units through a stand-in
//! for the service manager's command.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use grayfin_agent::process::{
    Error, Helper, LaunchSpec, Presence, Scope, StopSignal,
    installation::{all_processes, server_processes},
    launch::{Launcher, Program},
    presence, send_signal,
    units::{InhibitMethod, Systemctl},
    wait_until_gone,
};
use grayfin_types::{
    host::{NodeSpec, ProcessIdentity},
    ids::NodeRole,
};

use crate::{
    programs::write_program,
    wait::{PATIENCE, wait_for},
};

fn launcher() -> Launcher {
    Launcher::from_executable(Path::new(env!("CARGO_BIN_EXE_grayfin-agent")))
}

fn words(all: &[&str]) -> Vec<String> {
    all.iter().map(|w| (*w).to_owned()).collect()
}

/// An installation whose executable is a copy of bash, so that it can play any node.
struct Installation {
    dir: tempfile::TempDir,
}

impl Installation {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("server/work")).unwrap();
        write_program(&dir.path().join("server/testnode"), fs::read("/bin/bash").unwrap());
        Self { dir }
    }

    fn server(&self) -> PathBuf {
        fs::canonicalize(self.dir.path().join("server")).unwrap()
    }

    fn script(&self, name: &str, text: &str) {
        write_program(&self.server().join("work").join(name), text);
    }

    fn program(&self, arguments: &[&str]) -> Program {
        Program::new(&words(arguments), &self.server().join("work"))
            .with_env("PATH", "/usr/bin:/bin")
            .with_env("TERM", "xterm")
    }

    async fn one_member(&self) -> ProcessIdentity {
        let server = self.server();
        wait_for("the node", || {
            server_processes(&server, "testnode").unwrap().first().map(|m| m.identity.clone())
        })
        .await
    }

    async fn end(&self) {
        for member in server_processes(&self.server(), "testnode").unwrap() {
            send_signal(&member.identity, StopSignal::Kill).unwrap();
            wait_until_gone(&member.identity).await.unwrap();
        }
    }
}

fn helper(dir: &Path) -> Helper {
    Helper::new(launcher(), Scope::new(dir, "test"))
}

fn spec() -> NodeSpec {
    NodeSpec {
        alias: "node43".parse().unwrap(),
        role: NodeRole::Controller,
        address: "127.0.0.1".into(),
        port: 1,
        compute_group: String::new(),
    }
}

#[tokio::test]
async fn a_started_node_is_fully_detached_from_the_host_agent() {
    let one = Installation::new();
    one.script(
        "start.sh",
        "umask > mask; ulimit -n > files; ../testnode -c 'read x < fifo; :' &\n",
    );
    rustix::fs::mknodat(
        rustix::fs::CWD,
        one.server().join("work/fifo"),
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RWXU,
        0,
    )
    .unwrap();
    let mut program = one.program(&["bash", "start.sh"]);
    program.umask = Some(0o027);
    program.limits = vec![("Max open files".into(), Some(321), Some(4321))];
    let output = one.dir.path().join("said");
    let pid = launcher().start(&program, &output).await.unwrap();
    assert_ne!(pid, std::process::id());
    let node = one.one_member().await;
    assert_eq!(node.executable, one.server().join("testnode").to_string_lossy());

    let status = fs::read_to_string(format!("/proc/{}/stat", node.pid)).unwrap();
    let fields: Vec<&str> = status.rsplit_once(')').unwrap().1.split_whitespace().collect();
    let own = fs::read_to_string("/proc/self/stat").unwrap();
    let own: Vec<&str> = own.rsplit_once(')').unwrap().1.split_whitespace().collect();
    assert_ne!(fields[2], own[2], "another process group");
    assert_ne!(fields[3], own[3], "another session");
    let mask = one.server().join("work/mask");
    assert_eq!(fs::read_to_string(mask).unwrap().trim(), "0027");
    assert_eq!(fs::read_to_string(one.server().join("work/files")).unwrap().trim(), "321");

    let how = LaunchSpec::from_process(&spec(), &node, "", "boot").unwrap();
    assert_eq!(how.umask, 0o027);
    assert!(how.limits.contains(&("Max open files".into(), Some(321), Some(4321))));
    assert_eq!(how.environment().get("TERM"), Some(&"xterm".into()));
    one.end().await;
}

#[tokio::test]
async fn a_node_starts_even_if_its_output_file_cannot_be_created() {
    let one = Installation::new();
    one.script("start.sh", "echo said; mkfifo fifo; ../testnode -c 'read x < fifo; :' &\n");
    let nowhere = one.dir.path().join("not/there/said");
    launcher().start(&one.program(&["bash", "start.sh"]), &nowhere).await.unwrap();
    one.one_member().await;
    one.end().await;
}

#[tokio::test]
async fn a_program_that_is_not_there_says_so_in_its_output() {
    let one = Installation::new();
    let output = one.dir.path().join("said");
    launcher().start(&one.program(&["no-such-program"]), &output).await.unwrap();
    let said = wait_for("the complaint", || {
        fs::read_to_string(&output).ok().filter(|said| said.ends_with('\n'))
    });
    assert!(said.await.contains("no-such-program"));
}

/// The manual has operators and cron jobs use the server's executable as a client.
#[tokio::test]
async fn a_terminal_is_no_node_of_the_installation() {
    let one = Installation::new();
    let output = one.dir.path().join("said");
    let all = || all_processes(&one.server(), "testnode").unwrap();
    let waits = "mkfifo fifo; read x < fifo; :";
    let terminal = ["../testnode", "-c", waits, "sh", "-remoteHost", "db1"];
    launcher().start(&one.program(&terminal), &output).await.unwrap();
    let terminal = wait_for("the terminal", || all().into_iter().next()).await;
    assert_eq!(server_processes(&one.server(), "testnode").unwrap(), []);
    send_signal(&terminal.identity, StopSignal::Kill).unwrap();
    wait_until_gone(&terminal.identity).await.unwrap();
}

/// As a script of the site that is just being saved.
#[tokio::test]
async fn a_program_that_somebody_has_open_for_writing_starts_when_it_is_closed() {
    let one = Installation::new();
    let writer = fs::OpenOptions::new().append(true).open(one.server().join("testnode")).unwrap();
    let output = one.dir.path().join("said");
    let program = one.program(&["../testnode", "-c", "echo it runs"]);
    launcher().start(&program, &output).await.unwrap();
    // So that it is tried in vain. Where the kernel lets it start all the same, there is nothing to
    // wait for.
    tokio::time::sleep(Duration::from_millis(300)).await;
    drop(writer);
    let said = wait_for("its words", || {
        fs::read_to_string(&output).ok().filter(|said| said.ends_with('\n'))
    });
    assert_eq!(said.await, "it runs\n");
}

#[tokio::test]
#[ignore = "needs root: `cargo lab suite --part root` runs it"]
async fn a_program_runs_as_the_owner_with_its_groups() {
    let one = Installation::new();
    let open = fs::Permissions::from_mode(0o777);
    fs::set_permissions(one.dir.path(), open.clone()).unwrap();
    fs::set_permissions(one.server().join("work"), open).unwrap();
    let mut program = one.program(&["bash", "-c", "id -u; id -g; id -G"]);
    let groups = vec![1235, 1236];
    program.owner = Some(grayfin_agent::process::Owner { uid: 1234, gid: 1235, groups });
    let outcome = helper(one.dir.path()).run(&program, "", PATIENCE).await.unwrap();
    assert_eq!(outcome.output, "1234\n1235\n1235 1236", "{outcome:?}");
}

#[tokio::test]
async fn a_script_gets_its_answers_and_its_end_is_reported() {
    let one = Installation::new();
    one.script("ask.sh", "read a; read b; echo \"$a-$b\"; echo bad >&2; exit 3\n");
    let program = one.program(&["bash", "ask.sh"]);
    let outcome = helper(one.dir.path()).run(&program, "y\n2\n", PATIENCE).await.unwrap();
    assert_eq!(outcome.status, "exit 3");
    assert!(!outcome.succeeded());
    assert_eq!(outcome.output, "y-2\nbad");
}

#[tokio::test]
async fn processes_started_by_a_script_do_not_outlive_it() {
    let one = Installation::new();
    // A grandchild in a session of its own, one that ignores signals, and one whose parent is gone.
    one.script(
        "leave.sh",
        "setsid ../testnode -c 'trap \"\" TERM HUP; echo $$ >> pids; read x < /dev/tty; while :; do sleep 1; done' &\n\
         (../testnode -c 'echo $$ >> pids; while :; do sleep 1; done' &)\n\
         while [ \"$(cat pids | wc -l)\" != 2 ]; do :; done\n",
    );
    let program = one.program(&["bash", "leave.sh"]);
    let outcome = helper(one.dir.path()).run(&program, "", PATIENCE).await.unwrap();
    assert_eq!(outcome.status, "exit 0");
    assert_eq!(server_processes(&one.server(), "testnode").unwrap(), []);
}

/// Some upgrade scripts start the nodes.
#[tokio::test]
async fn leftover_processes_of_a_script_can_get_a_grace_period() {
    let one = Installation::new();
    one.script(
        "leave.sh",
        "../testnode -c 'trap \"echo > written; exit\" TERM; echo > ready; while :; do sleep 0.1; done' &\n\
         while [ ! -e ready ]; do sleep 0.1; done\n",
    );
    let mut patient = helper(one.dir.path());
    patient.patience = PATIENCE;
    let outcome = patient.run(&one.program(&["bash", "leave.sh"]), "", PATIENCE).await.unwrap();
    assert_eq!(outcome.status, "exit 0");
    assert!(one.server().join("work/written").exists(), "it was killed");
}

#[tokio::test]
async fn a_script_that_asks_too_much_or_never_ends_is_ended_with_all_its_children() {
    let one = Installation::new();
    one.script(
        "endless.sh",
        "../testnode -c 'while :; do sleep 1; done' & read a; read surprise\n",
    );
    let program = one.program(&["bash", "endless.sh"]);
    let result = helper(one.dir.path()).run(&program, "y\n", Duration::from_millis(700)).await;
    assert!(matches!(result, Err(Error::Timeout { .. })), "{result:?}");
    assert_eq!(server_processes(&one.server(), "testnode").unwrap(), []);
}

#[tokio::test]
async fn helpers_left_by_an_earlier_agent_process_are_found_and_killed() {
    let one = Installation::new();
    one.script("slow.sh", "../testnode -c 'while :; do sleep 1; done'\n");
    let program = one.program(&["bash", "slow.sh"]);
    let (first, again) = (helper(one.dir.path()), helper(one.dir.path()));
    let running =
        tokio::spawn(async move { first.run(&program, "", Duration::from_secs(60)).await });
    let node = one.one_member().await;
    // As after kill -9 of the host agent: nobody awaits the helper any more.
    running.abort();
    again.sweep("test").await.unwrap();
    assert_eq!(presence(&node).unwrap(), Presence::Gone);

    // Another scope's helpers are not ours to end.
    one.script("other.sh", "../testnode -c 'while :; do sleep 1; done'\n");
    let other = Helper::new(launcher(), Scope::new(Path::new("/elsewhere"), "test"));
    let program = one.program(&["bash", "other.sh"]);
    let running =
        tokio::spawn(async move { other.run(&program, "", Duration::from_secs(60)).await });
    let node = one.one_member().await;
    assert_eq!(again.sweep("test").await.unwrap(), 0);
    assert_eq!(presence(&node).unwrap(), Presence::Same);
    running.abort();
    wait_for("its end", || (presence(&node).unwrap() == Presence::Gone).then_some(())).await;
}

/// A command that answers like the service manager's, with its state in files.
fn stand_in_systemctl(dir: &Path) -> Systemctl {
    let path = dir.join("systemctl");
    write_program(&path, include_str!("stand_in_systemctl.sh"));
    Systemctl::new(path.to_str().unwrap())
}

fn unit_file(dir: &Path, name: &str, text: &str) {
    fs::create_dir_all(dir.join("units")).unwrap();
    fs::write(dir.join("units").join(name), text).unwrap();
}

#[tokio::test]
async fn a_unit_is_masked_stopped_unmasked_and_started() {
    let dir = tempfile::tempdir().unwrap();
    let systemctl = stand_in_systemctl(dir.path());
    unit_file(
        dir.path(),
        "a.service",
        "LoadState=loaded\nActiveState=active\nUnitFileState=enabled\nMainPID=7\n",
    );
    let before = systemctl.show("a.service").await.unwrap();
    assert_eq!((before.main_pid, before.file.as_str()), (7, "enabled"));
    let kept = systemctl.mask(&before).await.unwrap();
    assert_eq!(kept, InhibitMethod::Masked);
    let masked = systemctl.show("a.service").await.unwrap();
    assert_eq!(masked.load, "masked");
    let refused = systemctl.start("a.service").await;
    assert!(matches!(refused, Err(Error::Failed { .. })), "{refused:?}");
    systemctl.stop("a.service").await.unwrap();
    systemctl.unmask(&before).await.unwrap();
    systemctl.start("a.service").await.unwrap();
    assert_eq!(systemctl.show("a.service").await.unwrap().active, "active");
    // Masked by somebody else before us: left so.
    let kept = systemctl.mask(&masked).await.unwrap();
    assert_eq!(kept, InhibitMethod::WasMasked);
    systemctl.unmask(&masked).await.unwrap();
}

#[tokio::test]
async fn a_unit_that_cannot_be_masked_is_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let systemctl = stand_in_systemctl(dir.path());
    for words in ["yes", "old", "7.9"] {
        let text = format!(
            "LoadState=loaded\nActiveState=active\nUnitFileState=enabled\nLocal={words}\nFragmentPath=/etc/systemd/system/b.service\n"
        );
        unit_file(dir.path(), "b.service", &text);
        let before = systemctl.show("b.service").await.unwrap();
        assert!(!before.is_inhibited(&before), "{words}");
        let kept = systemctl.mask(&before).await.unwrap();
        assert_eq!(kept, InhibitMethod::Disabled, "{words}");
        let now = systemctl.show("b.service").await.unwrap();
        assert!(now.file == "disabled" && before.is_inhibited(&now), "{now:?}");
        systemctl.unmask(&before).await.unwrap();
        assert_eq!(systemctl.show("b.service").await.unwrap().file, "enabled");
    }
    assert!(Systemctl::new("/no/such/systemctl").show("b.service").await.is_err());
}

/// A unit without `[Install]`, which people start, cannot be disabled either.
#[tokio::test]
async fn a_unit_that_no_boot_starts_is_left_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let systemctl = stand_in_systemctl(dir.path());
    let text = "LoadState=loaded\nActiveState=active\nUnitFileState=static\nLocal=old\n";
    unit_file(dir.path(), "c.service", text);
    let before = systemctl.show("c.service").await.unwrap();
    assert_eq!(systemctl.mask(&before).await.unwrap(), InhibitMethod::Left);
    let now = systemctl.show("c.service").await.unwrap();
    assert!(now == before && before.is_inhibited(&now), "{now:?}");
    systemctl.unmask(&before).await.unwrap();
    assert_eq!(systemctl.show("c.service").await.unwrap(), before);
}

#[tokio::test]
async fn a_failure_of_systemctl_counts_only_if_the_unit_is_not_as_wanted() {
    let dir = tempfile::tempdir().unwrap();
    let systemctl = stand_in_systemctl(dir.path());
    for (local, kept) in [("no", InhibitMethod::Masked), ("7.9", InhibitMethod::Disabled)] {
        let text = format!(
            "LoadState=loaded\nActiveState=active\nUnitFileState=enabled\nLocal={local}\n\
             Grumbles=mask disable stop unmask enable start\n"
        );
        unit_file(dir.path(), "d.service", &text);
        let before = systemctl.show("d.service").await.unwrap();
        assert_eq!(systemctl.mask(&before).await.unwrap(), kept);
        systemctl.stop("d.service").await.unwrap();
        systemctl.unmask(&before).await.unwrap();
        systemctl.start("d.service").await.unwrap();
        assert_eq!(systemctl.show("d.service").await.unwrap(), before);
    }
    for (file, folder, refuses) in [
        ("enabled", "/usr/lib", "mask stop"),
        ("enabled", "/etc", "mask disable stop"),
        ("static", "/etc", "mask reset-failed stop"),
    ] {
        let text = format!(
            "LoadState=loaded\nActiveState=active\nUnitFileState={file}\nRefuses={refuses}\n\
             FragmentPath={folder}/systemd/system/e.service\n"
        );
        unit_file(dir.path(), "e.service", &text);
        let before = systemctl.show("e.service").await.unwrap();
        assert!(systemctl.mask(&before).await.is_err(), "{text}");
        assert!(systemctl.stop("e.service").await.is_err(), "{text}");
        assert_eq!(systemctl.show("e.service").await.unwrap(), before);
    }
}
