//! The command line as a process: what goes to stdout, what to stderr, and the exit codes.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use grayfin_proto::tls::{certificate_files::TlsFiles, certificates::Identity};
use grayfin_types::{
    events::{Event, EventBody},
    plan::PlanResponse,
    reason::CheckDecision,
    rollout::{Explanation, HostInfo, LockStatus, RolloutState, RolloutStatus},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    common::{self, Pki},
    coordinator::{free_port, start},
    rollout::{Lab, check_gapless},
    world::{NEW, OLD},
};

/// What a run left behind.
pub struct Ran {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl Ran {
    /// Reads the one document on stdout.
    pub fn document<T: DeserializeOwned>(&self) -> T {
        assert_eq!(self.out.lines().count(), 1, "{}\n{}", self.out, self.err);
        serde_json::from_slice(self.out.as_bytes()).unwrap()
    }

    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "stdout: {}\nstderr: {}", self.out, self.err);
        self
    }
}

/// Prepares a run of the program for an operator, with the coordinators at these addresses.
pub fn command(pki: &Pki, addresses: &str, args: &[&str]) -> Command {
    let files = pki.files(&Identity::Operator("ann".to_owned()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin"));
    command
        .args(args)
        .env("GRAYFIN_COORDINATORS", addresses)
        .env("GRAYFIN_CA", &files.ca)
        .env("GRAYFIN_CERT", &files.cert)
        .env("XDG_STATE_HOME", files.cert.with_extension("state"))
        .env("GRAYFIN_KEY", &files.key)
        .env("NO_COLOR", "1")
        // Whoever runs the tests may have coordinators of his own.
        .env("HOME", pki.dir())
        .env_remove("XDG_CONFIG_HOME")
        .env_remove("SUDO_USER")
        .env_remove("GRAYFIN_CLUSTER")
        .env_remove("GRAYFIN_LANG")
        .stdin(Stdio::null());
    command
}

pub fn ran(mut command: Command) -> Ran {
    let output = command.output().unwrap();
    Ran {
        code: output.status.code().unwrap(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs the program against the lab, while its coordinator continues in other threads.
pub async fn grayfin(lab: &Lab, args: &[&str]) -> Ran {
    let command = command(&lab.pki, &format!("127.0.0.1:{}", lab.port), args);
    tokio::task::spawn_blocking(move || ran(command)).await.unwrap()
}

#[test]
fn the_fail_points_are_the_codes_own_list() {
    let pki = Pki::new();
    let listed = ran(command(&pki, "", &["fail-points"])).expect(0).out;
    assert!(listed.lines().eq(grayfin_coordinator::raft::fail_points()), "{listed}");
    assert!(!ran(command(&pki, "", &["--help"])).expect(0).out.contains("fail-points"));
}

fn events(out: &str) -> Vec<Event> {
    out.lines().map(|line| serde_json::from_slice(line.as_bytes()).unwrap()).collect()
}

#[test]
fn a_whole_rollout_from_the_command_line() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let plan = ["plan", "trade", "--to", NEW, "--canary", "off"];
        let shown = grayfin(&lab, &plan).await.expect(0);
        assert!(shown.out.starts_with("trade to "), "{}", shown.out);
        assert!(shown.out.contains("\nfallback        A failed step is undone "), "{}", shown.out);
        let answer: PlanResponse =
            grayfin(&lab, &[&plan[..], &["--json"]].concat()).await.expect(0).document();
        assert!(answer.ready);
        let preflight = ["preflight", "trade", "--to", NEW, "--canary", "off"];
        let ready = grayfin(&lab, &preflight).await.expect(0);
        assert!(ready.out.contains("\nReady: a rollout can start now\n"), "{}", ready.out);
        assert!(!ready.out.contains("cluster-free") && ready.out.contains(" checks pass\n"));
        let all = grayfin(&lab, &[&preflight[..], &["--verbose"]].concat()).await.expect(0);
        assert!(all.out.contains("cluster-free"), "{}", all.out);

        let start = ["rollout", "start", "trade", "--to", NEW, "--canary", "off"];
        // Nobody is there to say yes.
        let asked = grayfin(&lab, &start).await.expect(2);
        assert!(asked.out.is_empty() && asked.err.contains("hint: add `--yes`"), "{}", asked.err);
        let stuck = |so| {
            for fake in &lab.fakes {
                fake.stuck.send_replace(so);
            }
        };
        stuck(true);
        let started: Value =
            grayfin(&lab, &[&start[..], &["--yes", "--json"]].concat()).await.expect(0).document();
        let id = started["id"].as_str().unwrap().to_owned();

        // While it runs.
        let listed = grayfin(&lab, &["rollout", "list", "trade"]).await.expect(0).out;
        let row: Vec<&str> = listed.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row[..5], [&id, "trade", OLD, "to", NEW]);
        let unknown = grayfin(&lab, &["rollout", "list", "trad"]).await.expect(1).err;
        assert!(unknown.contains("there is no cluster trad"), "{unknown}");
        let again = grayfin(&lab, &[&start[..], &["--yes"]].concat()).await.expect(1);
        assert!(again.err.starts_with("error GF0415: "), "{}", again.err);
        stuck(false);

        let watched = grayfin(&lab, &["rollout", "watch", &id, "--json"]).await.expect(0);
        let all = events(&watched.out);
        check_gapless(&all, 1);
        assert!(matches!(
            all.last().unwrap().body,
            EventBody::State { state: RolloutState::Succeeded }
        ));
        let later = grayfin(&lab, &["rollout", "watch", &id, "--json", "--from", "5"]).await;
        assert_eq!(events(&later.expect(0).out), all[4..]);
        let beyond = grayfin(&lab, &["rollout", "watch", &id, "--json", "--from", "99999"]).await;
        assert!(beyond.expect(0).out.is_empty());
        let plain = grayfin(&lab, &["rollout", "watch", &id]).await.expect(0);
        assert_eq!(plain.out.lines().filter(|l| l.contains(": its turn begins")).count(), 3);
        assert!(plain.out.contains(": done, every node runs "), "{}", plain.out);
        let verbose = grayfin(&lab, &["rollout", "watch", &id, "--verbose"]).await.expect(0);
        let from_first = grayfin(&lab, &["rollout", "watch", &id, "--from", "1"]).await.expect(0);
        let [short, verbose, from_first] = [&plain.out, &verbose.out, &from_first.out]
            .map(|log| Vec::from_iter(log.lines().take_while(|line| !line.is_empty())));
        assert!(short.len() <= 50 && verbose.len() > 50, "{short:#?}");
        assert_eq!((short.first(), short.last()), (verbose.first(), verbose.last()));
        assert_eq!(verbose, from_first);
        lab.check_upgraded();

        let status: RolloutStatus =
            grayfin(&lab, &["rollout", "status", &id, "--json"]).await.expect(0).document();
        assert_eq!((status.state, status.by.as_str()), (RolloutState::Succeeded, "ann"));
        let newest: RolloutStatus =
            grayfin(&lab, &["rollout", "status", "--json"]).await.expect(0).document();
        assert_eq!(newest.id, status.id);
        let list: Vec<RolloutStatus> =
            grayfin(&lab, &["rollout", "list", "--json"]).await.expect(0).document();
        assert_eq!(list.len(), 1);
        let hosts: Vec<HostInfo> = grayfin(&lab, &["hosts", "--json"]).await.expect(0).document();
        assert_eq!(hosts.len(), 3);
        let locks: Vec<LockStatus> =
            grayfin(&lab, &["lock", "show", "--json"]).await.expect(0).document();
        assert_eq!(locks[0].state, "none");
        let explained: Explanation =
            grayfin(&lab, &["explain", &id, "--json"]).await.expect(0).document();
        assert_eq!(explained.state, RolloutState::Succeeded);
        let coordinators: Value =
            grayfin(&lab, &["coordinators", "--json"]).await.expect(0).document();
        assert_eq!(coordinators["leader"], 1);
        let paused = grayfin(&lab, &["rollout", "pause", &id]).await.expect(1);
        assert!(paused.err.starts_with("error GF0705: "), "{}", paused.err);
        // No rollout runs any more, so one must be named.
        let unnamed = grayfin(&lab, &["rollout", "pause", "--json"]).await.expect(1);
        let unnamed: Value = serde_json::from_str(&unnamed.err).unwrap();
        assert_eq!(unnamed["error"]["code"], "GF0704");
        let done = grayfin(&lab, &preflight).await.expect(0);
        assert!(done.out.starts_with("Nothing to do: all "), "{}", done.out);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_refused_start_says_why_and_touches_nothing() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        for (args, code) in [
            (&["--to", "latest"][..], "GF0301"),
            (&["--to", "2.00.8.4"], "GF0312"),
            (&["--to", NEW, "--override", "controller-quorum=please"], "GF0703"),
        ] {
            let start = ["rollout", "start", "trade", "--canary", "off", "--yes"];
            let refused = grayfin(&lab, &[&start[..], args].concat()).await.expect(1);
            assert!(refused.err.starts_with(&format!("error {code}: ")), "{}", refused.err);
            assert!(refused.err.contains("\n  cause: ") && refused.err.contains("\nhint: "));
            assert!(refused.out.is_empty());
        }
        let preflight = ["preflight", "trade", "--to", "2.00.8.4", "--json"];
        let answer: PlanResponse = grayfin(&lab, &preflight).await.expect(1).document();
        assert!(!answer.ready);
        let stop = |f: &grayfin_types::reason::CheckReport| {
            matches!(f.decision, CheckDecision::Block { .. })
        };
        assert!(answer.findings.iter().any(stop));
        for id in ["nosuch", "r1"] {
            let missing = grayfin(&lab, &["rollout", "status", id]).await.expect(1);
            assert!(missing.err.starts_with("error GF0704: "), "{}", missing.err);
        }
        let unheld = grayfin(&lab, &["lock", "break", "trade", "--token", "1", "--reason", "x"]);
        assert!(unheld.await.expect(1).err.starts_with("error GF0704: "));
        running.stop().await.unwrap();
    });
}

#[test]
fn a_watch_outlives_the_coordinator_that_it_watches_on() {
    let lab = Lab::new();
    let (address, nobody) = (format!("127.0.0.1:{}", lab.port), free_port());
    let id = common::process(async {
        let (_running, _fakes) = lab.up().await;
        // It pauses by itself, so that it is not over before its coordinator is.
        let start = ["rollout", "start", "trade", "--to", NEW, "--canary", "off", "--yes"];
        let start = [&start[..], &["--json", "--pause-after", "first"]].concat();
        let started: Value = grayfin(&lab, &start).await.expect(0).document();
        started["id"].as_str().unwrap().to_owned()
    });
    // The first coordinator is dead; somebody watches already, with a dead address in the list.
    let addresses = format!("127.0.0.1:{nobody},{address}");
    let watcher = command(&lab.pki, &addresses, &["rollout", "watch", &id, "--json"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let watched = std::thread::spawn(move || watcher.wait_with_output().unwrap());
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let end = tokio::time::Instant::now() + common::DEADLINE;
        while grayfin(&lab, &["rollout", "resume", &id]).await.code != 0 {
            if tokio::time::Instant::now() > end {
                let explained = grayfin(&lab, &["explain", &id]).await;
                panic!("it never paused: {}", explained.out);
            }
        }
        let output = tokio::task::spawn_blocking(|| watched.join().unwrap()).await.unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{err}");
        let all = events(&String::from_utf8(output.stdout).unwrap());
        check_gapless(&all, 1);
        running.stop().await.unwrap();
    });
    lab.check_upgraded();
}

#[test]
fn bad_command_lines_and_missing_settings_end_with_2() {
    let pki = Pki::new();
    for args in [
        &["rollout", "start", "trade"][..],
        &["rollout", "watch", "a/b"],
        &["plan", "trade", "--to", "2.00.8.12", "--soak", "soon"],
        &["nonsense"],
    ] {
        let refused = ran(command(&pki, "127.0.0.1:1", args)).expect(2);
        assert!(refused.out.is_empty() && !refused.err.is_empty());
    }
    let mut bare = command(&pki, "", &["hosts"]);
    bare.env_remove("GRAYFIN_COORDINATORS");
    let refused = ran(bare).expect(2);
    assert!(refused.err.contains("GRAYFIN_COORDINATORS"), "{}", refused.err);
    let mut blind = command(&pki, "127.0.0.1:1", &["hosts"]);
    blind.env("GRAYFIN_CERT", "/nonexistent/cert.pem");
    let refused = ran(blind).expect(2);
    assert!(refused.err.contains("/nonexistent/cert.pem"), "{}", refused.err);
    for args in [&["--help"][..], &["--version"], &["rollout", "start", "--help"]] {
        let helped = ran(command(&pki, "127.0.0.1:1", args)).expect(0);
        assert!(helped.err.is_empty() && !helped.out.is_empty());
    }
    let help = ran(command(&pki, "127.0.0.1:1", &["--help"]));
    assert!(help.out.contains("Exit codes: 0 done;"), "{}", help.out);
    // Without a verb they are listed, but for those of developers.
    let bare = ran(command(&pki, "127.0.0.1:1", &[])).expect(2);
    assert!(bare.err.contains("preflight") && !bare.err.contains("fail-points"), "{}", bare.err);
    for (typed, meant) in
        [("pause", "pause"), ("status", "status"), ("upgrade", "start"), ("history", "list")]
    {
        let short = ran(command(&pki, "127.0.0.1:1", &[typed])).expect(2);
        assert!(short.err.contains(&format!("'rollout {meant}'")), "{}", short.err);
    }
}

#[test]
fn bash_completes_commands_with_the_printed_script() {
    let script = ran(command(&Pki::new(), "", &["completion", "bash"])).expect(0).out;
    let complete = "COMP_WORDS=(grayfin rollout ab); COMP_CWORD=2; _grayfin grayfin ab rollout";
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{script}\n{complete}; echo \"${{COMPREPLY[@]}}\"")).unwrap();
    let mut bash = Command::new("bash");
    bash.arg(file.path());
    assert_eq!(ran(bash).expect(0).out, "abort\n");
}

#[test]
fn the_page_of_a_code_is_printed_without_any_coordinator() {
    let pki = Pki::new();
    let page = ran(command(&pki, "", &["help", "GF0303"])).expect(0).out;
    assert!(page.starts_with("GF0303: the package is not in"), "{page}");
    assert!(page.contains("\nWhat to do. "), "{page}");
    assert!(ran(command(&pki, "", &["help", "GF0000"])).expect(2).err.contains("GF0000"));
    let verb = ran(command(&pki, "", &["help", "rollout", "start"])).expect(0).out;
    assert!(verb.contains("--canary"), "{verb}");
}

#[test]
fn when_nobody_answers_every_address_is_named_with_its_reason() {
    let pki = Pki::new();
    let (a, b) = (free_port(), free_port());
    let coordinators =
        ran(command(&pki, &format!("127.0.0.1:{a},127.0.0.1:{b}"), &["coordinators"])).expect(1);
    assert!(coordinators.err.starts_with("error GF0706: "), "{}", coordinators.err);
    for port in [a, b] {
        assert!(coordinators.err.contains(&format!("`127.0.0.1:{port}`")), "{}", coordinators.err);
    }
    assert!(coordinators.err.contains("refused"), "{}", coordinators.err);
}

/// A server that is none of ours, such as a web page's; returns its address.
fn somebody_else() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut caller in listener.incoming().flatten() {
            caller.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n").ok();
        }
    });
    address
}

#[test]
fn permanent_connection_errors_are_reported_at_once() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let elsewhere = Pki::new();
        let ann = Identity::Operator("ann".to_owned());
        let (own, other) = (pki.files(&ann), elsewhere.files(&ann));
        let address = format!("127.0.0.1:{port}");
        let with = |name, value: &Path| (name, value.display().to_string());
        let certificate = |files: &TlsFiles| {
            vec![with("GRAYFIN_CERT", &files.cert), with("GRAYFIN_KEY", &files.key)]
        };
        let calls = |address: &str| vec![("GRAYFIN_COORDINATORS", address.to_owned())];
        let one_is_away = format!("127.0.0.1:{},{address}", free_port());
        for (wrong, code, words) in [
            (certificate(&other), 1, "it is from another CA"),
            ([calls(&one_is_away), certificate(&other)].concat(), 1, "it is from another CA"),
            (vec![with("GRAYFIN_CA", &other.ca)], 1, "these coordinators have another one"),
            (vec![with("GRAYFIN_KEY", &other.key)], 2, "does not belong to"),
            (vec![with("GRAYFIN_CERT", &own.key)], 2, "is a private key, and a certificate"),
            (calls(&format!("https://{address}")), 2, "without `https://`"),
            (calls(&somebody_else()), 1, "is not a Grayfin coordinator"),
        ] {
            let took = || {
                let mut command = command(&pki, &address, &["hosts"]);
                command.envs(wrong.clone());
                let began = Instant::now();
                let refused = ran(command).expect(code);
                assert!(refused.err.contains(words), "{}", refused.err);
                began.elapsed()
            };
            // A coordinator that may come back is waited for 20 s. The quickest run counts: the machine may be busy.
            assert!((0..4).any(|_| took() < Duration::from_secs(10)), "{words}");
        }
    });
}

/// It waits for coordinators that are away, and not for a certificate that none of them ever accepts.
#[test]
fn a_watch_that_can_never_begin_ends_and_says_why() {
    let (pki, dir, port) = (Pki::new(), tempfile::tempdir().unwrap(), free_port());
    common::process(async {
        let _running = start(&pki, dir.path(), port).await;
        let elsewhere = Pki::new();
        let other = elsewhere.files(&Identity::Operator("ann".to_owned()));
        let address = format!("127.0.0.1:{port}");
        let mut command = command(&pki, &address, &["rollout", "watch", "4f1c"]);
        command.env("GRAYFIN_CERT", &other.cert).env("GRAYFIN_KEY", &other.key);
        let refused = ran(command).expect(1);
        assert!(refused.err.contains("it is from another CA"), "{}", refused.err);
    });
}

#[test]
fn ctrl_c_ends_a_watch_and_not_the_rollout() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let start = ["rollout", "start", "trade", "--to", NEW, "--canary", "off", "--yes"];
        let start = [&start[..], &["--json", "--pause-after", "first"]].concat();
        let started: Value = grayfin(&lab, &start).await.expect(0).document();
        let id = started["id"].as_str().unwrap();
        let address = format!("127.0.0.1:{}", lab.port);
        let mut watcher = command(&lab.pki, &address, &["rollout", "watch", id])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(watcher.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        let pid = rustix::process::Pid::from_child(&watcher);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        let ended = watcher.wait_with_output().unwrap();
        let said = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(130), "{said}");
        // On a busy machine the rollout reaches its pause before the signal.
        let says =
            |outcome| said.contains(&format!("You only closed the view: rollout {id} {outcome}"));
        assert!(says("continues") || says("stays paused"), "{said}");
        common::until_told("its pause", async || {
            (grayfin(&lab, &["rollout", "resume", id]).await.code == 0).then_some(())
        })
        .await;
        grayfin(&lab, &["rollout", "watch", id]).await.expect(0);
        running.stop().await.unwrap();
    });
    lab.check_upgraded();
}

#[test]
fn a_closed_pipe_leaves_the_verdict_and_ends_a_watch_that_has_none_with_141() {
    let lab = Lab::new();
    let exit_code = async |line: &str| {
        let args = Vec::from_iter(line.split(' '));
        let mut command = command(&lab.pki, &format!("127.0.0.1:{}", lab.port), &args);
        command.stdout(std::io::pipe().unwrap().1);
        let ran = tokio::task::spawn_blocking(move || ran(command)).await.unwrap();
        assert!(!ran.err.contains("error"), "{line}: {}", ran.err);
        ran.code
    };
    common::process(async {
        let (running, _fakes) = lab.up().await;
        assert_eq!(exit_code("hosts").await, 0);
        assert_eq!(exit_code("preflight trade --to 2.00.8.4").await, 1);
        assert_eq!(exit_code("plan trade --to 2.00.8.4 --json").await, 1);

        let start =
            format!("rollout start trade --to {NEW} --canary off --yes --pause-after first");
        assert_eq!(exit_code(&format!("{start} --watch")).await, 141);
        assert_eq!(exit_code("rollout watch --json").await, 141);
        assert_eq!(exit_code("rollout abort --reason test").await, 0);
        grayfin(&lab, &["rollout", "watch"]).await.expect(1);
        assert!([1, 141].contains(&exit_code("rollout watch").await));
        running.stop().await.unwrap();
    });
}
