//! The trial for the free licence, with real times, on stand-in packages whose licence has its limits.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use lab_cli::trial::Trial;
use lab_harness::binaries::Binaries;
use lab_harness::{lab, suite};
use rustix::process::{Pid, Signal};
use standin::faults::{self, Kind};
use standin::package::{Builder, Content, License, PackageFile, Release};
use standin::quirks::Quirk;
use tempfile::TempDir;

const VERSIONS: [&str; 2] = ["3.00.5", "3.00.5.1"];
const REPORT: &str = "grayfin-trial.json";
const NOTICE: &str = "STAND-IN, NOT DOLPHINDB";

/// A path below `server`, and its text.
type File = (String, String);

fn zip_names() -> [String; 2] {
    VERSIONS.map(|version| format!("DolphinDB_Linux64_V{version}.zip"))
}

fn licence(max_nodes: i32) -> File {
    let licence =
        License { max_nodes, max_cores_per_node: 2, max_memory_per_node: 8, ..License::default() };
    ("dolphindb.lic".to_owned(), licence.to_text())
}

fn fault(alias: &str, kind: Kind, argument: &str) -> File {
    (format!("clusterDemo/data/{alias}/{}/{}", faults::FOLDER, kind.name()), argument.to_owned())
}

fn older_patch_starts_on(aliases: &[&str]) -> Vec<File> {
    aliases.iter().map(|alias| fault(alias, Kind::ReadNewerPatch, "")).collect()
}

/// Makes a directory with both packages. The older one also gets `changes`.
fn packages(changes: &[File]) -> anyhow::Result<TempDir> {
    let (folder, builder) = (lab::temp_lab_dir("gf-")?, Builder::new(&Binaries::ensure()?.node())?);
    for (version, changes) in VERSIONS.into_iter().zip([changes, &[]]) {
        let release = Release::find(version).context("it is modelled")?;
        let mut files = standin::package::files(&release);
        for (path, text) in [licence(2)].iter().chain(changes) {
            let path = format!("server/{path}");
            files.retain(|it| it.path != path);
            files.push(PackageFile {
                path,
                mode: 0o644,
                content: Content::Bytes(text.clone().into_bytes()),
            });
        }
        builder.write_zip_of(&release, &files, &folder.path().join(release.zip_name()))?;
    }
    Ok(folder)
}

struct Outcome {
    code: Option<i32>,
    screen: String,
    report: Trial,
}

impl Outcome {
    /// Which of Grayfin's three rollouts the report claims.
    fn rollouts(&self) -> Vec<&'static str> {
        let is_shown = |kind: &&str| {
            self.report
                .parts
                .iter()
                .any(|it| it.shown && it.name.starts_with(&format!("Grayfin's {kind}")))
        };
        ["restart", "upgrade", "rollback"].into_iter().filter(is_shown).collect()
    }

    fn answer(&self, question: &str) -> Option<bool> {
        self.report.questions[question].holds
    }
}

/// Runs a trial, and presses CTRL-C at a line that has `interrupt_at`.
fn run(
    command: &mut Command,
    folder: &Path,
    interrupt_at: Option<&str>,
) -> anyhow::Result<Outcome> {
    let mut child = command
        .current_dir(folder)
        .env("GRAYFIN_LAB_NO_BUILD", "1")
        .env("TMPDIR", folder)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut screen = String::new();
    for line in BufReader::new(child.stdout.take().context("its output")?).lines() {
        let line = line?;
        suite::print_line(&line);
        if interrupt_at.is_some_and(|it| line.contains(it)) {
            rustix::process::kill_process(Pid::from_child(&child), Signal::INT)?;
        }
        screen.extend([&line, "\n"]);
    }
    let code = child.wait()?.code();
    let text = fs::read_to_string(folder.join(REPORT))?;
    ensure!(
        text.lines().take(2).any(|it| it.contains(NOTICE)),
        "the report looks like a real server's"
    );
    ensure!(screen.contains(NOTICE), "the screen looks like a real server's");
    ensure!(screen.contains("Evaluation_License_Agreement"));

    let has_failed = code != Some(0);
    ensure!(screen.contains("are kept in") == has_failed);
    ensure!(walk(folder)?.iter().any(|it| it == "node43.log") == has_failed);
    for log in ["node44.log", "grayfin-agent.log", "grayfin.log"] {
        ensure!(
            code != Some(1) || text.contains(&format!("/{log}\": [")),
            "the report lacks {log}"
        );
    }
    Ok(Outcome { code, screen, report: Trial::read(&folder.join(REPORT))? })
}

/// Types the command of the manual. None where there are no networks to be had.
fn trial(changes: &[File], interrupt_at: Option<&str>) -> anyhow::Result<Option<Outcome>> {
    if !suite::can_create_networks() {
        return Ok(None);
    }
    let (folder, [old, new]) = (packages(changes)?, zip_names());
    let mut lab = Command::new(Binaries::ensure()?.lab());
    lab.args(["demo", "--two-hosts", "--server", &old, "--to-server", &new]);
    run(&mut lab, folder.path(), interrupt_at).map(Some)
}

/// Serves the two packages on loopback, each once, and returns their addresses.
fn serve(packages: TempDir) -> anyhow::Result<[String; 2]> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for stream in listener.incoming().take(2) {
            let mut stream = stream?;
            let head: String = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|it| !it.is_empty())
                .collect();
            let name =
                zip_names().into_iter().find(|it| head.contains(it)).context("no such package")?;
            let body = fs::read(packages.path().join(name))?;
            write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len())?;
            stream.write_all(&body)?;
        }
        anyhow::Ok(())
    });
    // A shell or curl that took this for more than text would make a file, or a second request.
    Ok(zip_names().map(|name| format!("http://{address}/downloads/{name}?a=$(id>made)&b={{1,2}}")))
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn the_workflows_script_runs_three_rollouts_and_keeps_only_the_report() -> anyhow::Result<()> {
    if !suite::can_create_networks() {
        return Ok(());
    }
    let mut changes = older_patch_starts_on(&["HActl43", "node43", "node44"]);
    // The second and the third rollout find the canary's databases, and drop their tables.
    let quirk = Quirk::NoRedeclaration.name();
    changes.extend(["node43", "node44"].map(|alias| fault(alias, Kind::Quirks, quirk)));
    let addresses = serve(packages(&changes)?)?;
    let folder = lab::temp_lab_dir("gf-")?;
    let mut script = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.ci/trial"));
    script.args(addresses).arg("true").env("GRAYFIN_LAB", Binaries::ensure()?.lab());
    script.env("no_proxy", "127.0.0.1");
    let outcome = run(&mut script, folder.path(), None)?;
    let verdicts = "\nRestart: worked\nUpgrade: worked\nRollback: worked\n\nBeliefs that it";
    ensure!(outcome.screen.contains(verdicts));
    for question in ["failed-script", "batched-flow"] {
        assert_eq!(outcome.answer(question), Some(true), "{question}");
    }
    assert_eq!(
        (outcome.code, outcome.rollouts()),
        (Some(0), vec!["restart", "upgrade", "rollback"])
    );
    assert_eq!(outcome.report.compare(), (vec![], vec![]));
    for question in ["older-patch", "degraded-writes", "degraded-partitions", "added-volume"] {
        assert_eq!(outcome.answer(question), Some(true), "{question}");
    }
    let overrides: Vec<&String> = outcome.report.overrides.iter().collect();
    assert_eq!(
        overrides,
        ["--accept-rollback-risk 'a trial'", "--override 'partition-capacity=only two data nodes'"]
    );
    let last_screen: Vec<&str> = outcome.screen.lines().rev().take(26).collect();
    for (words, count) in [
        ("host44: 0 of ", 3),
        ("Not shown: 2", 1),
        ("an election", 1),
        ("of a controller", 1),
        ("partition-capacity", 1),
        (NOTICE, 1),
    ] {
        assert_eq!(last_screen.iter().filter(|it| it.contains(words)).count(), count, "{words}");
    }
    let files = walk(folder.path())?;
    assert_eq!(files, [REPORT]);
    Ok(())
}

/// The names of all files below a directory.
fn walk(folder: &Path) -> anyhow::Result<Vec<String>> {
    let output =
        Command::new("find").arg(folder).args(["-type", "f", "-printf", "%f\n"]).output()?;
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn refused_writes_and_an_older_patch_that_does_not_start_are_answers() -> anyhow::Result<()> {
    let changes = [fault("HActl43", Kind::RefuseDegradedWrites, "")];
    let Some(outcome) = trial(&changes, None)? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(0), vec!["restart", "upgrade"]));
    assert_eq!(outcome.answer("degraded-writes"), Some(false));
    assert_eq!(outcome.answer("older-patch"), Some(false));
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_broken_script_and_a_refused_plugin_do_not_cost_the_rollouts() -> anyhow::Result<()> {
    let mut changes = older_patch_starts_on(&["HActl43", "node43"]);
    let files = [
        ("clusterDemo/upgrade.sh", "echo UpLoadFailure\n"),
        ("plugins/aws/PluginAws.txt", "aws,libPluginAws.so,3.00.1\n"),
        ("plugins/aws/libPluginAws.so", ""),
    ];
    changes.extend(files.map(|(path, text)| (path.to_owned(), text.to_owned())));
    let Some(outcome) = trial(&changes, None)? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(1), vec!["restart", "upgrade"]));
    let Trial { failures, overrides, questions, .. } = &outcome.report;
    let causes = ["UpLoadFailure", "plugins: "];
    assert!(causes.iter().all(|cause| failures.iter().any(|it| it.contains(cause))));
    assert!(failures.iter().all(|it| causes.iter().any(|cause| it.contains(cause))));
    assert!(overrides.iter().any(|it| it.contains("plugins=")));
    assert_eq!(outcome.answer("older-patch"), Some(false));
    assert!(questions["older-patch"].seen.contains("not on host44"));
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn answers_that_grayfin_cannot_read_do_not_cost_the_rollouts() -> anyhow::Result<()> {
    let changes = [
        fault("HActl43", Kind::StrangeAnswer, "getRecoveryTaskStatus"),
        fault("node44", Kind::StrangeAnswer, &format!("getRecentJobs@{}", VERSIONS[1])),
    ];
    let Some(outcome) = trial(&changes, None)? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(1), vec!["restart", "upgrade"]));
    for consent in ["recovery-idle=", "--host host44 --override 'memory-loss="] {
        assert!(outcome.report.overrides.iter().any(|it| it.contains(consent)), "{consent}");
    }
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_halted_upgrade_is_still_rolled_back() -> anyhow::Result<()> {
    let mut changes = older_patch_starts_on(&["HActl43", "node43", "node44"]);
    changes.push(fault("node44", Kind::RefuseStartVersion, VERSIONS[1]));
    let Some(outcome) = trial(&changes, None)? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(1), vec!["restart", "rollback"]));
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_licence_for_one_data_node_gets_the_trial_on_one_host() -> anyhow::Result<()> {
    let Some(outcome) = trial(&[licence(1)], None)? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(0), vec![]));
    let (_, not_shown) = outcome.screen.rsplit_once("Not shown").context("no summary")?;
    assert!(not_shown.contains("the licence refuses") && not_shown.contains("allows 1 nodes"));
    assert_eq!(outcome.answer("outlives-agent"), Some(true));
    Ok(())
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn an_interrupted_trial_writes_its_report() -> anyhow::Result<()> {
    let Some(outcome) = trial(&[], Some("$ grayfin rollout restart"))? else { return Ok(()) };
    assert_eq!((outcome.code, outcome.rollouts()), (Some(130), vec![]));
    assert_eq!(outcome.report.failures, ["the trial was interrupted"]);
    assert!(outcome.report.parts.iter().any(|it| it.shown));
    Ok(())
}
