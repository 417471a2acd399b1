//! `join`, `leave` and `check-config` as they are typed: what is wrong is said at once, and nothing is left.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use grayfin_proto::{
    cli::command_line::TOKEN,
    tls::certificates::{self, Identity},
};
use grayfin_types::{Code, Generation, host::HostFacts};

use crate::double::{AgentDir, HOST, connected, coordinator::Coordinator};

/// What is wrong on this side is told within this time.
const AT_ONCE: Duration = Duration::from_secs(1);

fn typed(arguments: &[&str], token: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin-agent"));
    command.args(arguments).stdin(Stdio::null()).env_remove(TOKEN);
    if !token.is_empty() {
        command.env(TOKEN, token);
    }
    command.output().unwrap()
}

/// Fails unless it is refused with these words; returns all that was said.
fn refused(output: &Output, code: i32, words: &str) -> String {
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(said.contains(words), "{said} should contain {words}");
    said
}

#[test]
fn without_a_good_token_nothing_is_asked_and_nothing_is_left() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("grayfin");
    let place = dir.to_str().unwrap();
    let join = |token: &str, more: &[&str]| {
        typed(&[&["join", "127.0.0.1:1", "--dir", place][..], more].concat(), token)
    };
    refused(
        &join("", &[]),
        2,
        "set `GRAYFIN_TOKEN` (`sudo` does not pass it on), or use `--token-file`",
    );
    let said = refused(&join("hunter2", &[]), 2, "`grayfin token create` makes it");
    assert!(!said.contains("hunter2"), "{said}");
    let none = folder.path().join("none");
    refused(&join("", &["--token-file", none.to_str().unwrap()]), 2, "none`");
    refused(&typed(&["join", "https://db1:7430"], "x"), 2, "write the address as `db1:7430`");
    assert!(!dir.exists());
}

#[test]
fn leave_on_a_host_that_has_not_joined_says_so() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("agent.toml");
    let output = typed(&["leave", "--config", config.to_str().unwrap()], "");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("No host agent is set up here"));
    let site = AgentDir::new();
    let config = site.configure(&["127.0.0.1:1".to_owned()]);
    let config = config.to_str().unwrap();
    refused(&typed(&["leave", "--config", config], ""), 2, "`--yes`");
    let alone = typed(&["leave", "--yes", "--config", config], "");
    refused(&alone, 1, "`--alone` leaves without telling it");
    assert!(Path::new(config).exists());
}

fn check(site: &AgentDir, coordinators: &[String]) -> Output {
    let config = site.configure(coordinators);
    typed(&["check-config", "--config", config.to_str().unwrap()], "")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_is_tried_and_not_only_read() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    let well = check(&site, &[coordinator.address(), "127.0.0.1:1".to_owned()]);
    assert_eq!(well.status.code(), Some(0), "{well:?}");
    let said = String::from_utf8_lossy(&well.stdout).into_owned();
    assert!(said.contains(&format!("coordinator {} answers", coordinator.address())), "{said}");
    assert!(said.contains("After a change it has to restart: `sudo "), "{said}");
    let warned = String::from_utf8_lossy(&well.stderr).into_owned();
    assert!(warned.contains("warning: `127.0.0.1:1` does not answer"), "{warned}");
    assert!(warned.contains("cannot be used") && warned.contains("/c`"), "{warned}");

    // Another site's certificate and key, then a key that is another one's.
    let elsewhere = AgentDir::new();
    let (own, other) = (site.files("agent"), elsewhere.files("agent"));
    let (cert, key) = (fs::read(&own.cert).unwrap(), fs::read(&own.key).unwrap());
    fs::copy(&other.cert, &own.cert).unwrap();
    refused(&check(&site, &[coordinator.address()]), 2, "does not belong to");
    fs::copy(&other.key, &own.key).unwrap();
    let took = || {
        let began = Instant::now();
        refused(&check(&site, &[coordinator.address()]), 2, "was not issued by");
        began.elapsed()
    };
    // A busy machine takes longer to start a program: the quickest run counts.
    assert!((0..10).any(|_| took() < AT_ONCE), "it takes longer than {AT_ONCE:?}");
    fs::write(&own.cert, cert).unwrap();
    fs::write(&own.key, key).unwrap();

    // These coordinators are others.
    let theirs = Coordinator::start(&elsewhere).await;
    let said =
        refused(&check(&site, &[theirs.address()]), 2, "these coordinators have another one");
    assert!(said.contains("grayfin-agent join --replace` gets one"), "{said}");

    let schemed = [format!("https://{}", coordinator.address())];
    refused(&check(&site, &schemed), 2, "without `https://`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_whose_certificate_was_revoked_is_not_asked() {
    let site = AgentDir::new();
    let coordinator = Coordinator::start(&site).await;
    let state = site.path().join("state");
    fs::create_dir_all(&state).unwrap();
    // As the host agent has learned it.
    let serial = site.files("coordinator").serial().unwrap();
    fs::write(state.join("revoked-certificates"), format!("{serial}\n")).unwrap();
    refused(&check(&site, &[coordinator.address()]), 2, "was revoked");
}

#[test]
fn a_certificate_that_has_ended_is_told_before_anybody_refuses_it() {
    let site = AgentDir::new();
    let host = HOST.parse().unwrap();
    let identity = Identity::HostAgent { host, generation: Generation(1) };
    let params =
        certificates::CertParams { identity: &identity, clusters: &[], life: Duration::ZERO };
    let out = site.path().join("pki/ended");
    certificates::issue_with_params(&site.path().join("pki"), &params, &out).unwrap();
    let own = site.files("agent");
    fs::copy(out.with_extension("pem"), &own.cert).unwrap();
    fs::copy(out.with_extension("key"), &own.key).unwrap();
    let output = check(&site, &["127.0.0.1:1".to_owned()]);
    refused(&output, 0, "has expired: no coordinator accepts it any more");
}

/// Somebody copies a server that has joined, and switches the copy on: it has all that the original has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_displaced_host_agent_reports_a_duplicate_identity() {
    let (_site, coordinator, agent) = connected().await;
    coordinator.displace();
    let is_told = |facts: &HostFacts| {
        let told = facts.problems.iter().find(|it| it.code == Code::BadIdentity);
        told.is_some_and(|it| it.detail.contains("`sudo grayfin-agent leave --alone` on the copy"))
    };
    coordinator
        .until("a word of the other one", |world| {
            world.host_facts.iter().any(is_told).then_some(())
        })
        .await;
    agent.kill().await;
}

#[test]
fn the_two_units_share_no_folder() {
    let of = |name: &str| {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd");
        let text = fs::read_to_string(folder.join(name)).unwrap();
        assert!(text.contains("\nStateDirectoryMode=0700\n"), "{name}");
        let line = text.lines().find_map(|line| line.strip_prefix("StateDirectory="));
        line.unwrap().to_owned()
    };
    // Systemd gives such a directory, with all that is in it, to the unit's user.
    let (agent, coordinator) = (of("grayfin-agent.service"), of("grayfin-coordinator.service"));
    let inside = |a: &str, b: &str| Path::new(a).starts_with(b);
    assert!(!inside(&agent, &coordinator) && !inside(&coordinator, &agent));
}

#[test]
fn the_unit_and_the_init_script_tune_malloc_alike() {
    let after = |text: &'static str, word| text.lines().find_map(|line| line.strip_prefix(word));
    let unit = after(include_str!("../../../deploy/systemd/grayfin-agent.service"), "Environment=");
    assert!(unit.is_some_and(|it| it.contains("MALLOC_MMAP_THRESHOLD_=")), "{unit:?}");
    assert_eq!(unit, after(include_str!("../../../deploy/init.d/grayfin-agent"), "export "));
}
