//! The official Python client works against the stand-in, unchanged, through nodes that are killed.
//!
//! The scripts are in `integration-tests/labs/python`, the client's version is pinned there. A virtual
//! environment is made once, in the directory that `GRAYFIN_CLIENT` names or else in the target directory; that needs
//! python3 with venv and the package index. Where there is none the tests say so and are skipped, with
//! `CI=true` they fail.
//!
//! Needs the stand-in for the faults; the rest could run on a real cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lab_harness::topology::Node;
use lab_harness::verdict::MaybeFlaky;
use lab_harness::{Lab, Options, Target, suite, wait};
use rustix::fs::FlockOperation;
use standin::config::Role;
use standin::faults::{Kind, applied_not_answered};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;

/// For one thing that the client or the cluster does; nothing of it takes longer than some seconds.
const LIMIT: Duration = Duration::from_secs(120);
/// Rows before the first and after the last disturbance, and while it lasts.
const CALM_ROWS: u32 = 30;
/// Attempts to have a node die that the client writes to.
const CRASHES_MAX: u32 = 3;
/// Names the directory of the virtual environment.
const FOLDER: &str = "GRAYFIN_CLIENT";

/// Does what the document's script does, again and again in one process: to start Python with all that the client
/// needs takes seconds of a processor. Each line is the arguments of one run.
const DRIVER: &str = "
import json, sys
import mission_client
for line in sys.stdin:
    sys.argv = ['mission_client.py', *json.loads(line)]
    mission_client.main()
    print('== done', flush=True)
";
/// What it says after each run, at the end of a line: the client library writes there too.
const DONE: &str = "== done";

fn scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("python")
}

/// Returns the environment's interpreter; `None`, said loudly, where it cannot be made.
pub(crate) fn python() -> Option<PathBuf> {
    let why = match make_environment("requirements.txt", &client_folder()) {
        Ok(python) => return Some(python),
        Err(why) => format!("the official client cannot be installed: {why:#}"),
    };
    suite::skip(why);
    None
}

fn client_folder() -> PathBuf {
    std::env::var_os(FOLDER).map_or_else(
        || Path::new(env!("CARGO_TARGET_TMPDIR")).join("official-client"),
        PathBuf::from,
    )
}

/// Makes a virtual environment in `folder`, unless it is there, and returns its interpreter.
pub(crate) fn make_environment(requirements: &str, folder: &Path) -> anyhow::Result<PathBuf> {
    let requirements = scripts().join(requirements);
    let system = said(std::process::Command::new("python3").arg("-VV"))?;
    let wanted = format!("{system}{}", fs::read_to_string(&requirements)?);
    fs::create_dir_all(folder).with_context(|| format!("make `{}`", folder.display()))?;
    let lock = folder.join("lock");
    let lock = OpenOptions::new().create(true).truncate(false).write(true).open(lock)?;
    rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
    let venv = folder.join("venv");
    let python = venv.join("bin/python");
    // Written last, so that half an environment is never taken for a whole one.
    let made = folder.join("made-from.txt");
    if fs::read_to_string(&made).is_ok_and(|made| made == wanted) {
        return Ok(python);
    }
    said(std::process::Command::new("python3").args(["-m", "venv", "--clear"]).arg(&venv))?;
    said(
        std::process::Command::new(&python)
            .args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"])
            // Python compiles what it imports, which is a small part of pandas.
            .args(["--no-compile", "--requirement"])
            .arg(&requirements),
    )?;
    fs::write(made, wanted)?;
    Ok(python)
}

/// Runs a program to its successful end.
pub(crate) fn said(command: &mut std::process::Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The database's side alone.
fn options() -> Options {
    Options { no_grayfin: true, ..Options::default() }
}

fn data_nodes(lab: &Lab) -> Vec<&Node> {
    lab.cluster().with_role(Role::DataNode).collect()
}

fn sites(lab: &Lab) -> String {
    let sites: Vec<String> = data_nodes(lab).iter().map(|node| node.site.address()).collect();
    sites.join(",")
}

/// What the nodes were asked for since their start and do not model: nothing may be answered by luck.
async fn ensure_unmodelled(lab: &Lab, expected: &[&str]) -> anyhow::Result<()> {
    let mut found = BTreeSet::new();
    for node in &lab.cluster().nodes {
        let client = lab.ddb(node.alias())?.as_guest();
        found.extend(client.texts("standinUnmodelled().last.what").await?);
    }
    ensure!(found.iter().eq(expected), "unmodelled: {found:?}");
    Ok(())
}

/// The ids of inserts that were applied while the client was told nothing.
async fn recorded_as_unanswered(lab: &Lab) -> anyhow::Result<BTreeSet<u32>> {
    let mut ids = BTreeSet::new();
    for node in data_nodes(lab) {
        let home = lab.home(node)?;
        let unanswered = wait::until("undecided inserts to be decided", LIMIT, || async {
            let found = applied_not_answered(&home).map_err(|error| error.to_string())?;
            let open = found.undecided.len();
            if open == 0 { Ok(found) } else { Err(format!("{open} are undecided")) }
        });
        for insert in unanswered.await?.applied {
            let column = insert.columns.iter().find(|(name, _)| name == "id");
            for id in &column.context("every row has an id")?.1 {
                ids.insert(id.parse()?);
            }
        }
    }
    Ok(ids)
}

/// The document's client.
pub(crate) struct Client<'lab> {
    lab: &'lab Lab,
    /// Ends when this is dropped.
    _process: Child,
    orders: ChildStdin,
    /// What it says, a line at a time.
    lines: mpsc::UnboundedReceiver<String>,
    /// The last row that was answered, and the address it went to.
    latest: (u32, String),
}

impl<'lab> Client<'lab> {
    pub(crate) fn start(lab: &'lab Lab, python: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(python);
        command.args(["-c", DRIVER]).env("PYTHONPATH", scripts());
        // Nothing is left beside the scripts.
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().context("start the client")?;
        let orders = process.stdin.take().context("standard input")?;
        let output = BufReader::new(process.stdout.take().context("standard output")?).lines();
        let (sender, lines) = mpsc::unbounded_channel();
        tokio::spawn(follow(output, sender));
        Ok(Self { lab, _process: process, orders, lines, latest: (0, String::new()) })
    }

    /// Begins one run of the script.
    async fn begin(&mut self, arguments: &[&str]) -> anyhow::Result<()> {
        let sites = sites(self.lab);
        let arguments = [arguments, &["--sites", &sites]].concat();
        let line = format!("{}\n", serde_json::to_string(&arguments)?);
        self.orders.write_all(line.as_bytes()).await.context("order something of the client")?;
        Ok(self.orders.flush().await?)
    }

    /// The next line of the run; none at its end.
    async fn line(&mut self) -> anyhow::Result<Option<String>> {
        let line = wait::within("the client to say something", LIMIT, self.lines.recv()).await?;
        // A row whose transaction is rolled back, because a node is too late for it, ends the document's script.
        let ended = || MaybeFlaky("the client has ended; what it said is above".to_owned());
        let line = line.ok_or_else(ended)?;
        Ok(Some(line).filter(|line| !line.ends_with(DONE)))
    }

    /// Does one run to its end; returns what it printed.
    async fn run(&mut self, arguments: &[&str]) -> anyhow::Result<Vec<String>> {
        self.begin(arguments).await?;
        let mut printed = Vec::new();
        while let Some(line) = self.line().await? {
            printed.push(line);
        }
        Ok(printed)
    }

    /// Makes the document's database, with partitions from yesterday to the day after tomorrow: the
    /// client writes its local time, and a test may run over midnight.
    pub(crate) async fn create_for_today(&mut self) -> anyhow::Result<()> {
        let today = jiff::ZonedDateTime::now().date();
        let day = |offset: i64| -> anyhow::Result<String> {
            let day = today.checked_add(jiff::ToSpan::days(offset))?;
            Ok(day.strftime("%Y.%m.%d").to_string())
        };
        let (first, last) = (day(-1)?, day(2)?);
        self.run(&["create", "--first", &first, "--last", &last]).await.map(drop)
    }

    /// Begins to write rows, until it is told to stop.
    async fn write(&mut self) -> anyhow::Result<()> {
        self.write_every("0.01").await
    }

    /// The same, with so many seconds between two rows.
    pub(crate) async fn write_every(&mut self, pause: &str) -> anyhow::Result<()> {
        let stop = self.stop().display().to_string();
        self.begin(&["write", "--pause", pause, "--stop", &stop]).await
    }

    /// Begins to write through a host whose node refuses rows, and waits for a refusal. Refused rows
    /// are sent again, where the document's script would end.
    pub(crate) async fn write_until_refused(&mut self, host: u8) -> anyhow::Result<()> {
        let node = data_nodes(self.lab).into_iter().find(|node| node.host == host);
        let address = node.context("the host has a data node")?.site.address();
        let stop = self.stop().display().to_string();
        self.begin(&["write", "--retry", "--pause", "0.1", "--stop", &stop, "--through", &address])
            .await?;
        let line = self.line().await?.context("it wrote nothing")?;
        ensure!(line.ends_with(&format!("refused by {address}")), "{line}");
        Ok(())
    }

    fn stop(&self) -> PathBuf {
        self.lab.paths().root().join("stop-writing")
    }

    /// Notes a row that was answered.
    fn note(&mut self, line: &str) -> anyhow::Result<()> {
        // When it connects again, the library says so in front.
        let Some((_, line)) = line.rsplit_once("row ") else { return Ok(()) };
        let (row, address) = line.split_once(' ').context("a row has an address")?;
        let row: u32 = row.parse()?;
        ensure!(row == self.latest.0 + 1, "row {row} follows row {}", self.latest.0);
        self.latest = (row, address.to_owned());
        Ok(())
    }

    /// Waits for so many more rows than are answered now; returns the node that took the last one.
    pub(crate) async fn rows(&mut self, count: u32) -> anyhow::Result<&'lab Node> {
        while let Ok(line) = self.lines.try_recv() {
            self.note(&line)?;
        }
        let wanted = self.latest.0 + count;
        while self.latest.0 < wanted {
            let line = self.line().await?.context("it wrote no more")?;
            self.note(&line)?;
        }
        let found = data_nodes(self.lab).into_iter().find(|it| it.site.address() == self.latest.1);
        found.with_context(|| format!("no data node at {}", self.latest.1))
    }

    /// Has the node that takes the rows die with one of them applied and not answered. On a busy machine the client
    /// may just have gone on with another node: then it is that one's turn.
    async fn crash_after_apply(&mut self) -> anyhow::Result<&'lab str> {
        for _ in 0..CRASHES_MAX {
            let dying = self.rows(CALM_ROWS).await?.alias();
            self.lab.inject_fault(dying, Kind::CrashAfterApply, "")?;
            self.rows(CALM_ROWS).await?;
            self.lab.clear_fault(dying, Kind::CrashAfterApply)?;
            if self.lab.node(dying)?.pid().is_none() {
                return Ok(dying);
            }
        }
        bail!("no node has died with a row applied")
    }

    /// Tells it to write no more; returns the number of rows.
    pub(crate) async fn finish(&mut self) -> anyhow::Result<u32> {
        fs::write(self.stop(), "")?;
        while let Some(line) = self.line().await? {
            self.note(&line)?;
        }
        Ok(self.latest.0)
    }

    /// Counts how often each id is stored, as the client reads it.
    async fn stored(&mut self) -> anyhow::Result<BTreeMap<u32, usize>> {
        let printed = self.run(&["read"]).await?;
        let ids: Vec<u32> = serde_json::from_str(printed.last().context("it prints the ids")?)?;
        let mut counts = BTreeMap::new();
        for id in ids {
            *counts.entry(id).or_default() += 1;
        }
        Ok(counts)
    }

    /// Every row is stored, and none twice without a record of why; returns those that are there twice.
    pub(crate) async fn ensure_rows_stored(&mut self, rows: u32) -> anyhow::Result<BTreeSet<u32>> {
        self.lab.wait_healthy().await?;
        let stored = self.stored().await?;
        let missing: Vec<u32> = (1..=rows).filter(|id| !stored.contains_key(id)).collect();
        ensure!(missing.is_empty(), "of {rows} rows these are missing: {missing:?}");
        ensure!(stored.keys().last() == Some(&rows), "rows that nobody sent: {stored:?}");
        let twice: BTreeSet<u32> =
            stored.iter().filter(|(_, count)| **count > 1).map(|(id, _)| *id).collect();
        let recorded = recorded_as_unanswered(self.lab).await?;
        let unexplained: Vec<_> = twice.difference(&recorded).collect();
        ensure!(unexplained.is_empty(), "twice without a record: {unexplained:?}");
        Ok(twice)
    }

    /// The same, and the nodes model all that they were asked.
    async fn ensure_nothing_lost(&mut self, rows: u32) -> anyhow::Result<BTreeSet<u32>> {
        let twice = self.ensure_rows_stored(rows).await?;
        ensure_unmodelled(self.lab, &[]).await?;
        Ok(twice)
    }
}

/// Reads the client's lines as they come, so that it never waits for the test.
async fn follow(mut output: Lines<BufReader<ChildStdout>>, lines: mpsc::UnboundedSender<String>) {
    while let Ok(Some(line)) = output.next_line().await {
        if lines.send(line).is_err() {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_official_client_queries_is_refused_and_fails_over() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.run(&["write", "--rows", "3", "--pause", "0"]).await?;
        lab.wait_healthy().await?;

        let aliases: Vec<&str> = data_nodes(lab).iter().map(|node| node.alias()).collect();
        let version = lab.ddb("node43")?.text("version()").await?;
        ensure!(version.starts_with(&lab.options().version), "{version}");
        let mut command = Command::new(&python);
        command.arg(scripts().join("checks.py")).args(["--sites", &sites(lab)]);
        command.args(["--aliases", &aliases.join(","), "--version", &version]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut checks = command.spawn()?;
        let mut answers = checks.stdin.take().context("standard input")?;
        let mut lines = BufReader::new(checks.stdout.take().context("standard output")?).lines();
        let (mut said, mut killed) = (Vec::new(), false);
        while let Some(line) = wait::within("the next check", LIMIT, lines.next_line()).await?? {
            if let Some(alias) = line.strip_prefix("kill ") {
                // The two errors that the script provokes, and nothing else.
                ensure_unmodelled(lab, &["foo bar", "nosuchfunction"]).await?;
                lab.kill(&Target::Node(alias.to_owned())).await?;
                answers.write_all(b"done\n").await?;
                killed = true;
            }
            said.push(line);
        }
        let status = checks.wait().await?;
        ensure!(status.success(), "{status}: {said:?}");
        ensure!(killed && said.iter().any(|line| line == "ok"), "{said:?}");
        Ok(())
    })
    .await;
}

/// The document's own range of partitions ends in 2023 and its script writes the time of now.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn rows_outside_the_partitions_are_silently_skipped() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.run(&["create"]).await?;
        let printed = client.run(&["write", "--rows", "5", "--pause", "0"]).await?.join("\n");
        ensure!(printed.matches("row ").count() == 5, "not each append was answered: {printed}");
        let stored = client.stored().await?;
        ensure!(stored.is_empty(), "{stored:?}");
        ensure_unmodelled(lab, &[]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_documents_client_loses_nothing_over_a_killed_node() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write().await?;
        let killed = client.rows(CALM_ROWS).await?.alias().to_owned();
        lab.kill(&Target::Node(killed.clone())).await?;
        let next = client.rows(CALM_ROWS).await?;
        ensure!(next.alias() != killed, "it did not continue with another node");
        lab.restart(&Target::Node(killed)).await?;
        lab.wait_healthy().await?;

        // Dies with a row applied and not answered: this version does not recognise the row that is sent
        // again, so it is there twice, and the record says so.
        let dying = client.crash_after_apply().await?;
        lab.restart(&Target::Node(dying.to_owned())).await?;
        lab.wait_healthy().await?;
        client.rows(CALM_ROWS).await?;

        let rows = client.finish().await?;
        let twice = client.ensure_nothing_lost(rows).await?;
        ensure!(!twice.is_empty(), "the row that was applied and not answered is not there twice");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_documents_client_loses_nothing_over_a_host_without_power() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write().await?;
        let host = Target::Host(client.rows(CALM_ROWS).await?.host);
        lab.kill(&host).await?;
        client.rows(CALM_ROWS).await?;
        lab.restart(&host).await?;
        lab.wait_healthy().await?;
        client.rows(CALM_ROWS).await?;

        let rows = client.finish().await?;
        client.ensure_nothing_lost(rows).await.map(drop)
    })
    .await;
}
