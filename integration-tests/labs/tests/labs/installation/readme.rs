//! The main job, by the README's own lines: from the tarball to a cluster on the new version, while the official Python
//! client writes. The servers are new, DolphinDB runs in units in `/etc/systemd/system`, and `systemctl` answers as on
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
use lab_harness::lab::long_running_site::{FROM, TO};
use lab_harness::suite::{self, print_line};
use lab_harness::{Lab, Options, Target};
use standin::config::Role;
use standin::package::{BESIDE_SERVER, Release};

use crate::clients::official_client::{Client, python};
use crate::installation::first_hour::{nodes, put, token, works};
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

/// The lines behind `deploy/package`, as root types them at this site.
fn readme_lines(address: &str, folder: &str) -> Vec<String> {
    let code = README.lines().skip_while(|line| !line.starts_with("deploy/package")).skip(1);
    let code = code.take_while(|line| !line.starts_with("```"));
    let typed = code.map(|line| line.split("  #").next().unwrap_or_default().trim());
    let own = [("sudo ", ""), ("db1:7430", address), ("3.00.4.3", TO), ("DIR", folder)];
    let here =
        |line: &str| own.iter().fold(line.to_owned(), |line, (from, to)| line.replace(from, to));
    typed.map(here).collect()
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
    let desk = lab.host(1)?;
    let address = format!("{}:7430", desk.address);
    let name = tarball.file_name().and_then(|name| name.to_str()).context("it has a name")?;
    let lines = readme_lines(&address, name.trim_end_matches(".tar.gz"));
    let [install, setup, join, add, preflight] = lines.as_slice() else {
        bail!("the README has five lines behind `deploy/package`: {lines:?}");
    };
    for number in HOSTS {
        works(lab, number, &format!("tar xzf {}", tarball.display()), "").await?;
        lab.run_interactive(lab.host(number)?, install, &[], LINE_LIMIT).await?;
    }
    lab.run_interactive(desk, setup, &[("Which address", address.as_str())], LINE_LIMIT).await?;
    for number in HOSTS {
        let token = token(lab, number).await?;
        let mut answers = vec![("Join token", token.as_str())];
        answers.extend((number == 1).then_some(("What do you call this cluster", "trade")));
        answers.extend([("Account for `trade`", USER), ("password", PASSWORD)]);
        lab.run_interactive(lab.host(number)?, join, &answers, LINE_LIMIT).await?;
    }

    for version in [FROM, TO] {
        let name = Release::find(version).context("the version is modelled")?.zip_name();
        let zip = lab.paths().packages(&desk.name).join(&name);
        put(lab, 1, &name, &fs::read(&zip)?)?;
        let archive = zip::ZipArchive::new(fs::File::open(zip)?)?;
        ensure!(BESIDE_SERVER.iter().all(|name| archive.index_for_name(name).is_some()));
    }
    lab.run_interactive(desk, add, &[], LINE_LIMIT).await?;

    // Preflight misses the waiver, and ends with the command that gives it.
    let refused = format!("NO_COLOR=1 {preflight}; test $? = 1");
    let screen = lab.run_interactive(desk, &refused, &[], LINE_LIMIT).await?;
    let start = screen.trim_end().lines().last().unwrap_or_default().trim();
    ensure!(start.starts_with("grayfin rollout start"), "{screen}");

    let answers = [("Type the real value", "tested on staging"), ("[y/N]", "y")];
    let screen = lab.run_interactive(desk, start, &answers, LINE_LIMIT).await?;
    ensure!(screen.contains(&format!("trade to {TO}: done")), "{screen}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_readme_commands_upgrade_on_centos_7_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    let (_folder, tarball) = packed().expect("a tarball can be made");
    let tarball = tarball.canonicalize().expect("the tarball is there");
    let options = Options { no_grayfin: true, version: FROM.to_owned(), ..Options::default() };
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
