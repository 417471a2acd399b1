//! The main job, by the README's own lines: from the tarball to a cluster on the new version, while the official Python
//! client writes. The site is lived-in and new to Grayfin, DolphinDB runs in units in `/etc/systemd/system`, and `systemctl` answers as on
//! CentOS 7.9. The zip is laid out like the vendor's.
//!
//! `GRAYFIN_TARBALL` names the tarball; without it one is packed from this workspace's programs.
//!
//! Needs the stand-in and a stand-in for `systemctl`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lab_harness::ddb::{PASSWORD, USER};
use lab_harness::lab::long_running_site::{self, EDITED_MODULE, FROM, TO};
use lab_harness::suite::{self, print_line};
use lab_harness::{Lab, Options, Target};
use standin::config::Role;
use standin::package::{BESIDE_SERVER, Release};

use crate::clients::official_client::{Client, python};
use crate::installation::first_hour::{nodes, put, works};
use crate::installation::package::packed;

const README: &str = include_str!("../../../../../README.md");
const HOSTS: [u8; 3] = [1, 2, 3];
/// Each unit with the vendor's script.
const UNITS: [(&str, &str); 2] =
    [("db-controller.service", "startController.sh"), ("db-agent.service", "startAgent.sh")];
/// For one line. The rollout has the default soak time, a minute after each host.
const LINE_LIMIT: Duration = Duration::from_mins(15);
/// Rows before the first line is typed, and after the last.
const ROWS: u32 = 10;
const COLUMNS: usize = 80;
/// What a first upgrade may cost, from `setup` to "done".
const COMMANDS_MAX: usize = 10;
const LINES_MAX: usize = 150;

/// The commands behind `deploy/package` in "Install" and "Upgrade", as root types them at this site.
fn readme_lines(substitutions: &[(&str, &str)]) -> Vec<String> {
    let blocks = README.split("```\n").skip_while(|it| !it.starts_with("deploy/package"));
    let code = blocks.step_by(2).take(2).flat_map(str::lines).skip(1);
    let typed = code.map(|line| line.split("  #").next().unwrap_or_default().trim());
    let substitute = |line: &str| {
        substitutions.iter().fold(line.to_owned(), |line, (from, to)| line.replace(from, to))
    };
    typed.map(substitute).collect()
}

/// A terminal of 80x24, which counts what is typed and what is to be read.
struct Terminal<'a> {
    lab: &'a Lab,
    command_count: usize,
    line_count: usize,
}

impl Terminal<'_> {
    /// Returns all that the command has printed. It must succeed, and ask every question.
    async fn run(
        &mut self,
        host: u8,
        line: &str,
        answers: &[(&str, &str)],
    ) -> anyhow::Result<String> {
        let sized = format!("stty cols {COLUMNS} rows 24; NO_COLOR=1 TERM=xterm {line}");
        let screen =
            self.lab.run_interactive(self.lab.host(host)?, &sized, answers, LINE_LIMIT).await?;

        // The live view and progress bars erase each line before they draw it.
        let lasting = screen.lines().filter_map(|it| match it.rsplit_once("\x1b[2K") {
            Some((_, rest)) => (!line.ends_with("--watch")).then_some(rest),
            None => Some(it.trim_start_matches("\x1b[0J")),
        });
        let lasting = Vec::from_iter(lasting);
        let rows = |it: &&str| it.chars().count().div_ceil(COLUMNS).max(1);
        let row_count: usize = lasting.iter().map(rows).sum();
        print_line(&format!("$ {line}    # {row_count} lines\n{}", lasting.join("\n")));
        self.command_count += 1;
        self.line_count += row_count;
        Ok(screen)
    }
}

fn join_tokens(screen: &str) -> Vec<&str> {
    let tokens = screen.split_once("join token").map(|(_, rest)| rest.split_whitespace());
    tokens.into_iter().flatten().filter(|word| word.len() > 30).collect()
}

/// Fails unless the words stand before the question.
fn ensure_shown(screen: &str, question: &str, expected: &[&str]) -> anyhow::Result<()> {
    let (above, _) = screen.split_once(question).context("it is asked")?;
    let above = Vec::from_iter(above.split_whitespace()).join(" ");
    for words in expected {
        ensure!(above.contains(words), "no `{words}` before `{question}`: {above}");
    }
    Ok(())
}

/// Starts the nodes of a host again, in enabled units that the site wrote itself.
async fn move_into_units(lab: &Lab, number: u8) -> anyhow::Result<()> {
    let host = lab.host(number)?;
    for node in lab.cluster().nodes.iter().filter(|node| node.host == number) {
        lab.kill(&Target::Node(node.alias().to_owned())).await?;
    }
    let work = lab.paths().work(&host.name, lab.cluster());
    for (unit, script) in UNITS {
        // The lab has no control groups: a node is known to be its unit's by the script that waits for it.
        let waits = fs::read_to_string(work.join(script))?.replace(" &\n", "\nexit $?\n");
        let script = script.replace("start", "run");
        fs::write(work.join(&script), waits)?;
        let text = format!(
            "[Service]\nUser=ddb\nWorkingDirectory={}\nExecStart=/bin/sh {script}\nKillMode=process\n\n\
             [Install]\nWantedBy=multi-user.target\n",
            work.display()
        );
        fs::write(lab.private_root(&host.name).join("etc/systemd/system").join(unit), text)?;
        works(lab, number, &format!("systemctl enable {unit} && systemctl start {unit}"), "")
            .await?;
    }
    lab.restart(&Target::Node(lab.alias(number, Role::DataNode)?)).await?;
    lab.wait_healthy().await?;
    works(lab, number, "rm /run/started/calls", "").await.map(drop)
}

/// Each unit refused its mask and was disabled instead. Now it is enabled again, and runs its node.
async fn ensure_units_are_back(lab: &Lab, number: u8) -> anyhow::Result<()> {
    let calls = works(lab, number, "cat /run/started/calls", "").await?;
    for (unit, _) in UNITS {
        for (verb, code) in [("mask", 1), ("disable", 0), ("stop", 0), ("start", 0)] {
            let call = format!("{verb} {unit}: {code}");
            ensure!(calls.lines().any(|line| line == call), "no `{call}`: {calls}");
        }
        let show = format!("systemctl show -p ActiveState,UnitFileState {unit}");
        let state = works(lab, number, &show, "").await?;
        ensure!(state.contains("=active") && state.contains("=enabled"), "`{unit}`: {state}");
    }
    Ok(())
}

/// Types the README's lines, each once, and answers what they ask.
async fn follow_the_readme(lab: &Lab, tarball: &Path) -> anyhow::Result<()> {
    const START: &str = "[y/N]";
    const REASON: &str = "Type a reason";
    const CONTINUE: &str = "Continue with the next host?";

    let address = format!("{}:7430", lab.host(1)?.address);
    let name = tarball.file_name().and_then(|name| name.to_str()).context("it has a name")?;
    let lines = readme_lines(&[
        ("sudo ", ""),
        ("db1:7430", &address),
        ("db2", &lab.host(2)?.name),
        ("db3", &lab.host(3)?.name),
        ("3.00.4.3", TO),
        ("DIR", name.trim_end_matches(".tar.gz")),
    ]);
    let [install, setup, token, join, doctor, add, restart, start] = lines.as_slice() else {
        bail!("the README has eight commands behind `deploy/package`: {lines:?}");
    };
    for number in HOSTS {
        works(lab, number, &format!("tar xzf {}", tarball.display()), "").await?;
        lab.run_interactive(lab.host(number)?, install, &[], LINE_LIMIT).await?;
    }
    for version in [FROM, TO] {
        let name = Release::find(version).context("the version is modelled")?.zip_name();
        let zip = long_running_site::downloads(lab).join(&name);
        put(lab, 1, &name, &fs::read(&zip)?)?;
        let archive = zip::ZipArchive::new(fs::File::open(zip)?)?;
        ensure!(BESIDE_SERVER.iter().all(|name| archive.index_for_name(name).is_some()));
    }

    let mut terminal = Terminal { lab, command_count: 0, line_count: 0 };
    let first = terminal.run(1, setup, &[("Which address", address.as_str())]).await?;
    let others = terminal.run(1, token, &[]).await?;
    let tokens = [join_tokens(&first), join_tokens(&others)].concat();
    ensure!(tokens.len() == HOSTS.len(), "{first}{others}");
    for (number, token) in HOSTS.into_iter().zip(tokens) {
        let mut answers = vec![("Join token", token)];
        if number == 1 {
            answers
                .extend([("call this cluster", "trade"), ("call this host", &lab.host(1)?.name)]);
        }
        answers.extend([("Account for `trade`", USER), ("password", PASSWORD)]);
        terminal.run(number, join, &answers).await?;
    }
    terminal.run(1, doctor, &[]).await?;
    terminal.run(1, add, &[]).await?;

    let losses = ["only in memory", "are lost unless your scripts"];
    let screen =
        terminal.run(1, restart, &[(START, "y"), (REASON, "rehearsal"), (CONTINUE, "y")]).await?;
    ensure_shown(&screen, START, &losses)?;

    let answers =
        [(START, "y"), ("`replace` for", "keep"), (REASON, "tested on staging"), (CONTINUE, "y")];
    let screen = terminal.run(1, start, &answers).await?;
    let risks = ["does not promise", EDITED_MODULE.0, "nodes may not start"];
    ensure_shown(&screen, START, &[&losses[..], &risks].concat())?;
    // Each frame of the live view ends by erasing what is below it.
    let pause = screen.split(CONTINUE).next().and_then(|it| it.rsplit("\x1b[0J").nth(1));
    let pause = pause.context("the pause is drawn")?.replace('\x1b', "^");
    print_line(&pause);
    ensure!(pause.contains("QUERY BEFORE") && pause.lines().count() < 24, "{pause}");
    ensure!(screen.contains(&format!("trade to {TO}: done")), "{screen}");

    let Terminal { command_count, line_count, .. } = terminal;
    print_line(&format!("{command_count} commands, {line_count} lines"));
    ensure!(command_count <= COMMANDS_MAX && line_count <= LINES_MAX);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_readme_commands_upgrade_on_centos_7_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    let (_folder, tarball) = packed().expect("a tarball can be made");
    let tarball = tarball.canonicalize().expect("the tarball is there");
    let options = Options {
        no_grayfin: true,
        lived_in: true,
        version: FROM.to_owned(),
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        let in_service = fs::read_to_string("/proc/self/cgroup")?.contains(".service");
        let why = "the test runs in a service, which host agents would take for the nodes' unit";
        if let Some(why) = lab.fresh_unsupported_reason().or_else(|| in_service.then_some(why)) {
            suite::skip(why);
            return Ok(());
        }
        lab.make_fresh().await?;
        for number in HOSTS {
            move_into_units(lab, number).await?;
        }
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(ROWS).await?;

        let (before, observer) = (nodes(lab)?, lab.observer()?);
        Box::pin(follow_the_readme(lab, &tarball)).await?;
        let overlaps = observer.stop().overlaps();
        ensure!(overlaps.is_empty(), "two hosts at once: {overlaps:?}");
        let versions = lab.versions().await?;
        ensure!(versions.len() == before.len(), "not every node answers: {versions:?}");
        for (alias, version) in &versions {
            ensure!(version == TO, "`{alias}` answers {version}, not {TO}");
        }
        for number in HOSTS {
            ensure_units_are_back(lab, number).await?;
        }

        client.rows(ROWS).await?;
        let rows = client.finish().await?;
        let twice = client.ensure_rows_stored(rows).await?;
        print_line(&format!(
            "{} nodes run {TO}; all {rows} rows are there, {} twice",
            versions.len(),
            twice.len()
        ));
        Ok(())
    })
    .await;
}
