//! `grayfin turn` as a process: signals, terminals, and coordinators that go away.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use grayfin_proto::{
    tls::certificates::Identity,
    v1::{Empty, RolloutName, StartRequest},
    wire::documents,
};
use grayfin_types::{
    Code,
    host_sequence::SequenceState,
    plan::{MaintenanceTurn, PlanRequest},
    rollout::{RolloutState, RolloutStatus},
};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    cli::{command, grayfin},
    common::{self, until, until_told},
    coordinator::{client, operator, read, start},
    rollout::Lab,
    world::host,
};

/// Runs a command without a controlling terminal, as cron does.
const DETACHED: &[&str] = &["setsid"];

/// A shell that continues until the file `finish` is there, or its directory is gone. It says when SIGTERM reaches it.
const JOB: &str = r#"trap '' HUP; trap ': > terminated; exit 0' TERM; : > began
    while [ ! -e finish ] && [ -e began ]; do sleep 0.05; done; : > finished"#;

/// A `grayfin turn db1` that runs, in a directory of its own.
struct Taken {
    child: Child,
    dir: tempfile::TempDir,
}

impl Taken {
    /// `script` runs in `sh`. It finds [`JOB`] in the file `job`.
    fn new(lab: &Lab, wrapper: &[&str], script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let program = env!("CARGO_BIN_EXE_grayfin");
        fs::write(dir.path().join("job"), JOB).unwrap();
        fs::write(dir.path().join("script"), format!("echo $PPID > client\n{script}")).unwrap();
        fs::write(dir.path().join("turn"), format!("exec '{program}' turn db1 -- sh script"))
            .unwrap();
        let plain = command(&lab.pki, &format!("127.0.0.1:{}", lab.port), &[]);
        // Whoever runs the tests may ignore some signals.
        let mut wrapped = Command::new("env");
        wrapped.arg("--default-signal").args(wrapper).current_dir(dir.path());
        if wrapper.first() != Some(&"script") {
            wrapped.args(["sh", "turn"]);
        }
        for (key, value) in plain.get_envs() {
            match value {
                Some(value) => wrapped.env(key, value),
                None => wrapped.env_remove(key),
            };
        }
        let said = File::create(dir.path().join("said")).unwrap();
        wrapped.env("SHELL", "/bin/sh").stdin(Stdio::piped());
        let child = wrapped.stdout(said.try_clone().unwrap()).stderr(said).spawn().unwrap();
        Self { child, dir }
    }

    /// The same on a terminal, whose keyboard is our pipe.
    fn on_terminal(lab: &Lab, script: &str) -> Self {
        Self::new(lab, &["script", "-qefc", "exec sh turn", "/dev/null"], script)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn until_file(&self, name: &str) {
        until(name, || self.file(name).exists().then_some(())).await;
    }

    fn said(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.file("said")).unwrap()).into_owned()
    }

    async fn until_said(&self, words: &str) {
        until(words, || self.said().contains(words).then_some(())).await;
    }

    fn signal(&self, signal: Signal) {
        let told = fs::read_to_string(self.file("client")).ok();
        let pid = told.map_or_else(|| self.child.id(), |pid| pid.trim().parse().unwrap());
        kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
    }

    fn types(&mut self, keys: &str) {
        self.child.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    fn finish(&self) {
        fs::write(self.file("finish"), "").unwrap();
    }

    async fn exits_with(&mut self, code: i32) {
        let status = until("`grayfin turn` to exit", || self.child.try_wait().unwrap()).await;
        assert_eq!(status.code(), Some(code), "{}", self.said());
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

async fn newest(lab: &Lab) -> Option<RolloutStatus> {
    let list = operator(&lab.pki, lab.port).list(Empty {}).await.ok()?;
    read::<Vec<RolloutStatus>>(list.get_ref()).into_iter().max_by_key(|it| it.started_ms)
}

fn is_lent(status: &RolloutStatus) -> bool {
    status.hosts[0].sequence == Some(SequenceState::Lent)
}

async fn until_turn(lab: &Lab, what: &str, is: impl Fn(&RolloutStatus) -> bool) -> RolloutStatus {
    until_told(what, async || newest(lab).await.filter(&is)).await
}

async fn until_state(lab: &Lab, state: RolloutState) {
    until_turn(lab, &format!("the turn to be {state}"), |turn| turn.state == state).await;
}

/// The client has exited and said so; only `--end` ends its turn.
async fn stays_taken(lab: &Lab, taken: &Taken) {
    let said = taken.said();
    assert!(said.contains("GF0420") && said.contains("grayfin turn db1 --end"), "{said}");
    assert!(is_lent(&newest(lab).await.unwrap()), "{said}");
    grayfin(lab, &["turn", "db1", "--end"]).await.expect(0);
    until_state(lab, RolloutState::Succeeded).await;
}

fn in_lab(test: impl AsyncFnOnce(&Lab)) {
    let lab = Lab::new();
    common::process(async {
        let (_running, _fakes) = lab.up().await;
        test(&lab).await;
    });
}

#[test]
fn only_a_command_that_exits_by_itself_gives_its_turn_back() {
    in_lab(async |lab| {
        let mut taken = Taken::new(lab, DETACHED, "exit 7");
        taken.exits_with(7).await;
        assert!(taken.said().contains("`sh` will run on THIS machine"), "{}", taken.said());
        until_state(lab, RolloutState::Succeeded).await;
        for (script, code) in [("exit 255", 255), ("exit 4", 4), ("kill -KILL $$", 137)] {
            let mut taken = Taken::new(lab, DETACHED, script);
            taken.exits_with(code).await;
            stays_taken(lab, &taken).await;
        }
    });
}

#[test]
fn a_signal_reaches_the_children_of_the_command_and_the_turn_stays_taken() {
    in_lab(async |lab| {
        let script = "sh job && echo done";
        for on_terminal in [false, true] {
            let mut taken = match on_terminal {
                true => Taken::on_terminal(lab, script),
                false => Taken::new(lab, DETACHED, script),
            };
            taken.until_file("began").await;
            taken.signal(Signal::TERM);
            taken.until_file("terminated").await;
            taken.exits_with(143).await;
            stays_taken(lab, &taken).await;
        }
    });
}

#[test]
fn a_command_that_exits_with_0_after_a_signal_proves_nothing() {
    in_lab(async |lab| {
        let mut taken = Taken::new(lab, DETACHED, ". ./job");
        taken.until_file("began").await;
        taken.signal(Signal::TERM);
        taken.exits_with(1).await;
        stays_taken(lab, &taken).await;
    });
}

#[test]
fn under_nohup_a_hangup_ends_neither_the_client_nor_the_command() {
    in_lab(async |lab| {
        let mut taken = Taken::new(lab, &["setsid", "nohup"], "kill -HUP $$; sh job");
        taken.until_file("began").await;
        taken.signal(Signal::HUP);
        taken.finish();
        taken.exits_with(0).await;
        assert!(taken.file("finished").exists());
        until_state(lab, RolloutState::Succeeded).await;
    });
}

#[test]
fn a_command_can_prompt_on_the_terminal_and_ctrl_c_keeps_the_turn() {
    in_lab(async |lab| {
        let script = r#"read -r word < /dev/tty; echo "got $word"; trap 'exit 3' INT; sh job"#;
        let mut taken = Taken::on_terminal(lab, script);
        taken.until_file("client").await;
        taken.types("secret\n");
        taken.until_said("got secret").await;
        taken.until_file("began").await;
        taken.types("\x03");
        taken.exits_with(3).await;
        stays_taken(lab, &taken).await;
    });
}

#[test]
fn a_command_that_loses_its_turn_is_told_at_once_and_does_not_succeed() {
    in_lab(async |lab| {
        let mut taken = Taken::new(lab, DETACHED, "sh job");
        taken.until_file("began").await;
        let refused = grayfin(lab, &["turn", "db1", "--end"]).await.expect(1).err;
        assert!(refused.contains("still runs") && refused.contains("--end --force`"), "{refused}");
        assert!(is_lent(&newest(lab).await.unwrap()));
        grayfin(lab, &["turn", "db1", "--end", "--force"]).await.expect(0);
        taken.until_said("GF0422").await;
        taken.finish();
        taken.exits_with(1).await;
        assert!(taken.file("finished").exists());
    });
}

#[test]
fn a_client_outwaits_coordinators_that_are_away_before_and_after_its_command() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let refuses = &lab.fakes[1].refuses;
        refuses.store(true, std::sync::atomic::Ordering::SeqCst);
        let mut taken = Taken::new(&lab, DETACHED, "sh job");
        until_turn(&lab, "the turn to wait", |turn| !turn.waiting.is_empty()).await;
        running.stop().await.unwrap();
        taken.until_said(Code::Unreachable.as_str()).await;
        refuses.store(false, std::sync::atomic::Ordering::SeqCst);
        let running = start(&lab.pki, lab.dir.path(), lab.port).await;
        taken.until_file("began").await;
        running.stop().await.unwrap();
        taken.finish();
        taken.until_said("Waiting for the coordinators").await;
        let _running = start(&lab.pki, lab.dir.path(), lab.port).await;
        taken.exits_with(0).await;
        until_state(&lab, RolloutState::Succeeded).await;
    });
}

/// Asks for the turn of `db1` as a client that does not renew yet.
async fn request(lab: &Lab) -> RolloutName {
    let turn = MaintenanceTurn {
        host: host("db1"),
        tool: "sh".to_owned(),
        boot_id: None,
        renews: true,
        reboots: false,
    };
    let cluster = lab.world.cluster.clone();
    let request =
        documents::to_document(&PlanRequest { turn: Some(turn), ..PlanRequest::new(cluster, "") });
    let request_id = "turn".to_owned();
    let message = StartRequest { request_id, request: Some(request), ..StartRequest::default() };
    let id = operator(&lab.pki, lab.port).start(message).await.unwrap().into_inner().rollout;
    let silent =
        |turn: &RolloutStatus| turn.waiting.iter().any(|why| why.code == Code::TurnNotRenewed);
    until_turn(lab, "the turn to wait for its client", silent).await;
    RolloutName { id, ..RolloutName::default() }
}

#[test]
fn a_turn_that_nobody_renews_is_never_lent_and_then_withdrawn() {
    in_lab(async |lab| {
        let name = request(lab).await;
        let mut viewer = client(&lab.pki, &Identity::Viewer("bob".to_owned()), lab.port);
        let refused = viewer.renew_turn(name.clone()).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied);
        // Its owner only watches.
        let mut owner = operator(&lab.pki, lab.port);
        until_told("the turn to be withdrawn", async || {
            let turn: RolloutStatus = read(owner.status(name.clone()).await.ok()?.get_ref());
            assert_eq!(turn.hosts[0].started_ms, None, "the host is lent to nobody");
            (turn.state == RolloutState::Aborted).then_some(())
        })
        .await;
    });
}
