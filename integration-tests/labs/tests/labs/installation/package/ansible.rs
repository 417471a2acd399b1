//! The playbook in `deploy/ansible`, played by the Ansible of the package index: once to look, once to set servers up,
//! and once more, which changes nothing.
//!
//! Ansible runs on the first host of a lab. Whatever it does to a server, `door.py` hands to the first process of that
//! host, which has system directories of its own: nothing is installed on the machine that runs the test. Where there is no
//! package index, the test says so and is skipped; with `CI=true` it fails.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab_harness::ddb::{PASSWORD, USER};
use lab_harness::suite::{self, print_line};
use lab_harness::{Lab, Options};

use super::packed;
use crate::installation::first_hour::{nodes, wait_connected, works};

/// What hands a command to a host.
const DOOR: &str = include_str!("door.py");
/// The hosts that join; the first one gets the coordinator as well.
const HOSTS: [u8; 2] = [1, 2];
/// For Ansible's forty tasks on two hosts: most of it is Python that starts.
const PLAY_LIMIT: Duration = Duration::from_secs(360);
/// What the playbook would leave if it came to the machine that runs the test.
const TRACES: [&str; 4] = ["/opt/grayfin", "/etc/grayfin", "/var/lib/grayfin", "/usr/bin/grayfin"];

/// Runs a program to its successful end.
fn run(command: &mut Command) -> anyhow::Result<()> {
    let done = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let errors = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{command:?}: {}: {errors}", done.status);
    Ok(())
}

/// Returns the directory with Ansible's programs, which is kept in the target directory. Of all versions the package index
/// has, pip takes the newest one that this machine's python3 can run.
fn ansible() -> anyhow::Result<PathBuf> {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("ansible");
    let programs = folder.join("bin");
    // Half an installation, or that of another python3, does not start.
    if run(Command::new(programs.join("ansible-playbook")).arg("--version")).is_err() {
        // Hosts of a lab have a `/usr/local/bin` of their own, without a python3 that is there.
        run(Command::new("python3").args(["-m", "venv", "--clear", "--copies"]).arg(&folder))?;
        let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
        run(Command::new(programs.join("python")).args(pip).arg("ansible-core"))?;
    }
    Ok(programs)
}

/// Writes the inventory, the accounts and a door to each host into the directory in which lines are typed on the first one.
fn prepare(lab: &Lab, programs: &Path, tarball: &Path) -> anyhow::Result<()> {
    let home = |number: u8| anyhow::Ok(lab.private_root(&lab.host(number)?.name).join("home"));
    let (place, python) = (home(1)?, programs.join("python"));
    let door = place.join("door.py");
    fs::write(&door, DOOR)?;
    let mut hosts = Vec::new();
    for number in HOSTS {
        let (name, home) = (&lab.host(number)?.name, home(number)?);
        // By its name Ansible knows which language it speaks.
        let shell = place.join("doors").join(name).join("sh");
        fs::create_dir_all(shell.parent().context("it has a directory")?)?;
        let words = [&python, &door, &lab.paths().machine(name), &home];
        let words = words.map(|word| word.display().to_string()).join(" ");
        fs::write(&shell, format!("#!/bin/sh\nexec {words} \"$2\"\n"))?;
        fs::set_permissions(&shell, fs::Permissions::from_mode(0o755))?;
        let (shell, home) = (shell.display(), home.display());
        let ways = format!("ansible_shell_executable={shell} ansible_remote_tmp={home}/ansible");
        hosts.push(format!("{name}.lab {ways}"));
    }
    let (first, address) = (&lab.host(1)?.name, &lab.host(1)?.address);
    let inventory = [
        "[grayfin_hosts]",
        &hosts.join("\n"),
        "[grayfin_coordinator]",
        &format!("{first}.lab"),
        "[all:vars]",
        "ansible_connection=local",
        // The lab's hosts are root's already, and have no `sudo`.
        "ansible_become=false",
        &format!("ansible_python_interpreter={}", python.display()),
        &format!("grayfin_address={address}:7430"),
        &format!("grayfin_package={}", tarball.canonicalize()?.display()),
        "grayfin_join_options=[\"--cluster\", \"trade\"]",
        "",
    ];
    fs::write(place.join("inventory.ini"), inventory.join("\n"))?;
    let account = format!("    user = \"{USER}\"\n    password = \"{PASSWORD}\"\n");
    let accounts = format!("grayfin_accounts: |\n    [probe]\n{account}    [operate]\n{account}");
    Ok(fs::write(place.join("accounts.yml"), accounts)?)
}

/// Plays the playbook. Returns what Ansible said, and how many changes it counts for each host.
async fn play(lab: &Lab, programs: &Path, option: &str) -> anyhow::Result<(String, Vec<u32>)> {
    let playbook = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/ansible/grayfin.yml");
    let (program, playbook) = (programs.join("ansible-playbook"), playbook.canonicalize()?);
    // Only a host with system directories of its own has this one.
    let line = format!(
        "test -e /run/started && {} -i inventory.ini -e @accounts.yml {option} {}",
        program.display(),
        playbook.display()
    );
    // The doors read nothing from their input.
    let variables = [("ANSIBLE_PIPELINING", "False"), ("PYTHONDONTWRITEBYTECODE", "1")];
    let done = lab.run_shell(lab.host(1)?, &line, &variables, PLAY_LIMIT).await?;
    print_line(&done.output);
    ensure!(done.is_success(), "`{line}`: {done:?}");
    let mut changes = Vec::new();
    for number in HOSTS {
        let name = format!("{}.lab ", lab.host(number)?.name);
        let end = done.output.lines().rfind(|line| line.starts_with(&name));
        let count = end.and_then(|line| line.split_once("changed=")?.1.split(' ').next());
        let count: u32 = count.with_context(|| format!("no end for {name}"))?.parse()?;
        changes.push(count);
    }
    Ok((done.output, changes))
}

fn traces() -> [bool; 4] {
    TRACES.map(|place| Path::new(place).exists())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_playbook_sets_servers_up_and_changes_nothing_when_it_is_played_again() {
    let programs = match ansible() {
        Ok(programs) => programs,
        Err(why) => {
            suite::skip(format!("Ansible cannot be installed: {why:#}"));
            return;
        }
    };
    let (_folder, tarball) = packed().expect("a tarball can be made");
    let (options, before) = (Options { no_grayfin: true, ..Options::default() }, traces());
    suite::in_lab(&options, async |lab| {
        if let Some(why) = lab.fresh_unsupported_reason() {
            suite::skip(why);
            return Ok(());
        }
        lab.make_fresh().await?;
        prepare(lab, &programs, &tarball)?;
        let processes = nodes(lab)?;

        let (said, changes) = play(lab, &programs, "--check").await?;
        ensure!(changes == [1, 1], "it names each host that would join: {changes:?}");
        for number in HOSTS {
            let name = &lab.host(number)?.name;
            ensure!(said.contains(&format!("{name} has not joined yet")), "{said}");
            works(lab, number, "[ ! -e /opt/grayfin ] && [ ! -e /etc/grayfin ]", "").await?;
        }

        let (_, changes) = play(lab, &programs, "").await?;
        ensure!(changes.iter().all(|count| *count > 1), "it installs and joins: {changes:?}");
        let [first, second] = [lab.host(1)?, lab.host(2)?].map(|host| host.name.as_str());
        wait_connected(lab, &[first, second]).await?;

        let (_, changes) = play(lab, &programs, "").await?;
        ensure!(changes == [0, 0], "the second time it changes something: {changes:?}");
        wait_connected(lab, &[first, second]).await?;
        ensure!(nodes(lab)? == processes, "a node was restarted: {processes:?}, {:?}", nodes(lab)?);
        Ok(())
    })
    .await;
    assert_eq!(traces(), before, "it came to this machine: {TRACES:?}");
}
