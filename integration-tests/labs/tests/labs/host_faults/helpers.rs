//! Helpers of a host agent that was killed: what the site's upgrade script left behind continues by
//! itself, hears no signal that can be heard, and writes. The next life of the host agent ends it
//! before it looks at anything.
//!
//! The site's script is changed for the time of the test. Copies for the backup have no helper: the
//! host agent makes them itself, and they end with it. Could run on a real cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use lab_harness::processes::{self, ProcessId};
use lab_harness::suite::{self, CANARY, FROM, FileOverride, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use rustix::process::{Pid, Signal, getsid};

/// Before and after the host agent ends what earlier helpers of the step have left.
const SETTLING: [&str; 2] = ["act.settle.upgrade.before", "act.settle.upgrade.after"];

/// A helper that somebody has to end.
struct Stray {
    /// It writes the time here, again and again.
    beats: PathBuf,
    _script: FileOverride,
}

impl Stray {
    /// Has the script, the first time it runs on a host, start the helper and wait for ever.
    fn plant(lab: &Lab, host: u8) -> anyhow::Result<Self> {
        let machine = lab.paths().machine(&lab.host(host)?.name);
        // The script runs as the owner of the installation.
        let folder = machine.join("stray");
        fs::create_dir(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o777))?;
        let (beats, planted) = (folder.join("beats"), folder.join("planted"));
        let script = lab.paths().work(&lab.host(host)?.name, lab.cluster()).join("upgrade.sh");
        let stray = format!(
            "if [ ! -e {planted} ]; then touch {planted}\n\
             setsid bash -c 'trap \"\" HUP TERM INT; while :; do date +%s%N > {beats}; sleep 0.02; done' &\n\
             while :; do sleep 1; done\nfi\n",
            planted = planted.display(),
            beats = beats.display(),
        );
        let script = FileOverride::edit(&script, |text| {
            text.replace("unzip $name", &format!("{stray}unzip $name"))
        })?;
        Ok(Self { beats, _script: script })
    }

    /// Its process, while it is alive.
    fn process(&self) -> Option<ProcessId> {
        let beats = self.beats.display().to_string();
        let ours = |pid: &i32| {
            let words = processes::arguments(*pid);
            // What it starts has its arguments for a moment, but does not lead the session.
            words.iter().any(|word| word.contains("trap") && word.contains(&beats))
                && Pid::from_raw(*pid).is_some_and(|pid| getsid(Some(pid)) == Ok(pid))
        };
        processes::all_pids()
            .into_iter()
            .find(ours)
            .and_then(ProcessId::from_pid)
            .filter(|it| it.is_alive())
    }

    /// Waits until it has written.
    async fn writes(&self) -> anyhow::Result<ProcessId> {
        let before = read(&self.beats);
        wait::until("the helper to write", suite::ROLLOUT_LIMIT, || async {
            let now = read(&self.beats);
            match self.process() {
                Some(process) if !now.is_empty() && now != before => Ok(process),
                found => Err(format!("{found:?} wrote `{now}`")),
            }
        })
        .await
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Kills the host agent and, with it, everything that it started but the helper: its supervisor, too.
async fn kill_all_but(lab: &Lab, host: u8, stray: ProcessId) -> anyhow::Result<()> {
    let agent = lab.processes_of(&Target::Agent(host)).await?;
    let agent = *agent.first().context("the host agent runs")?;
    let mut family = vec![agent];
    // The helper's own children are no concern of ours. It has new ones all the time: asked for last, so that
    // all of those before are among them. A shell whose child is killed says so, and nobody reads it now.
    let others = processes::descendants(agent.pid);
    let below = processes::descendants(stray.pid);
    family.extend(others.into_iter().filter(|it| *it != stray && !below.contains(it)));
    ensure!(family.len() > 2, "the host agent has no supervisor and no script: {family:?}");
    // None may notice that another one goes.
    for process in &family {
        process.signal(Signal::STOP);
    }
    for process in &family {
        process.signal(Signal::KILL);
    }
    wait::until_true("the host agent and its family to be gone", NOTICE_LIMIT, || async {
        family.iter().all(|process| !process.is_alive())
    })
    .await
}

/// The host agent and the helper's supervisor are killed: nobody is left who could end the helper. The
/// next life ends it before it judges how far the upgrade came.
async fn outlives_everybody(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let stray = Stray::plant(lab, host)?;
    lab.resume_agent(host).await?;
    let process = stray.writes().await?;
    kill_all_but(lab, host, process).await?;
    ensure!(stray.writes().await? == process, "it is another one");
    lab.restart_agent_with_stops(host, &SETTLING.map(str::to_owned)).await?;
    ensure!(lab.wait_agent_stopped(host).await? == SETTLING[0]);
    ensure!(stray.writes().await? == process, "somebody else ended it");
    lab.resume_agent(host).await?;
    wait::until("the host agent to have settled", NOTICE_LIMIT, || async {
        match lab.last_stop(host) {
            Ok(place) if place == SETTLING[1] => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    ensure!(!process.is_alive(), "the host agent looked at the step beside a helper that lives");
    let last = read(&stray.beats);
    lab.wait_agent_stopped(host).await?;
    ensure!(read(&stray.beats) == last, "somebody still writes");
    lab.restart_agent(host).await
}

/// Only the host agent is killed: the supervisor notices, and ends what it has started at once.
async fn supervisor_ends_it(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let stray = Stray::plant(lab, host)?;
    lab.resume_agent(host).await?;
    let process = stray.writes().await?;
    lab.kill(&Target::Agent(host)).await?;
    wait::until_true("the helper to be gone", Duration::from_secs(20), || async {
        !process.is_alive()
    })
    .await?;
    lab.restart_agent(host).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn helper_processes_of_a_killed_host_agent_are_ended_before_any_check() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let more = [&CANARY[..], &["--mode", "script"]].concat();
        let hosts = lab.host_order_for(TO, &more).await?;
        let observer = lab.observer()?;
        let places = ["act.execute.guard.before".to_owned()];
        for host in &hosts[..2] {
            lab.restart_agent_with_stops(*host, &places).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &more).await?;
        let id = lab.start_rollout(TO, &more).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        outlives_everybody(lab, hosts[0]).await?;
        lab.wait_agent_stopped(hosts[1]).await?;
        supervisor_ends_it(lab, hosts[1]).await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}
