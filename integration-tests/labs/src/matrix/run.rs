//! Driving a rollout through cells of the crash matrix.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_types::rollout::{HostPhase, HostStatus, RolloutState, RolloutStatus};

use super::expected::Expectations;
use super::{CrashTarget, Reachability, is_torn, reachability};
use crate::lab::grayfin::FAILPOINT;
use crate::processes::ProcessId;
use crate::suite::{self, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT};
use crate::{Lab, Target, wait};

/// For what a host agent does when its lock is closed and the rollout is over.
const TIDY_LIMIT: Duration = Duration::from_secs(10);

/// Between two looks at the rollout while only its host agents matter.
const STATUS_EVERY: Duration = Duration::from_millis(400);

/// The fail points at which a host agent is to stop, and who is killed there.
#[derive(Debug, Clone)]
pub struct KillPoints {
    /// Who is killed.
    pub victim: CrashTarget,
    /// Places that are left.
    pub left: Vec<String>,
    /// Somebody changes the installed software here, once: the upgrade fails and is undone.
    pub sabotage: Option<String>,
}

impl KillPoints {
    /// Kills the victim at each of these fail points.
    pub fn for_victim(victim: CrashTarget, left: Vec<String>) -> Self {
        Self { victim, left, sabotage: None }
    }

    fn variables(&self, shared: &[String]) -> BTreeMap<String, String> {
        let all = self.left.iter().chain(shared).cloned().chain(self.sabotage.clone());
        let (torn, stops): (Vec<_>, Vec<_>) = all.partition(|it| is_torn(it));
        [("GRAYFIN_STOPPOINTS", stops), (FAILPOINT, torn)]
            .into_iter()
            .filter(|(_, places)| !places.is_empty())
            .map(|(name, places)| (name.to_owned(), places.join(",")))
            .collect()
    }
}

/// Cells of one rollout.
#[derive(Debug, Clone, Default)]
pub struct Run {
    pub hosts: BTreeMap<u8, KillPoints>,
    /// Places that some host passes, nobody knows beforehand which; left until one has.
    pub shared: Vec<String>,
}

/// What a host's agent is found doing.
enum AgentFinding {
    At(u8, String),
    /// It stands at a place while another host is worked on.
    Beside(u8),
    /// It is halted, and led on already.
    Halted(u8, RolloutStatus),
    Over(RolloutStatus),
}

impl Run {
    /// Starts a host's agent again so that it is met at the places that are left.
    async fn arm(&self, lab: &Lab, host: u8) -> anyhow::Result<()> {
        let places = self.hosts.get(&host).context("the host has places")?;
        lab.restart_with(&Target::Agent(host), &places.variables(&self.shared)).await
    }

    /// Takes a place off the lists, and returns who is to be killed there; nobody is, but the software
    /// changed, if that was wanted.
    fn take(&mut self, host: u8, place: &str) -> anyhow::Result<Option<CrashTarget>> {
        let places = self.hosts.get_mut(&host).context("the host has places")?;
        if places.sabotage.as_deref() == Some(place) {
            places.sabotage = None;
            return Ok(None);
        }
        let asked = places.left.len() + self.shared.len();
        places.left.retain(|it| it != place);
        self.shared.retain(|it| it != place);
        if asked == places.left.len() + self.shared.len() {
            // Another host's agent was met there meanwhile; this one still stands.
            ensure!(
                reachability(place)? == Reachability::OneHost,
                "nobody asked for a stop at {place}"
            );
        }
        suite::print_line(&format!("host {host}: {:?} killed at {place}", places.victim));
        Ok(Some(places.victim))
    }

    /// Kills the victim and starts it again. A host agent that died by itself is only started.
    async fn kill<'lab>(
        &self,
        lab: &'lab Lab,
        host: u8,
        victim: CrashTarget,
        boots: &mut Boots<'lab>,
    ) -> anyhow::Result<()> {
        let coordinator = Target::Coordinator(1);
        match victim {
            CrashTarget::Agent => self.arm(lab, host).await,
            CrashTarget::Coordinator => {
                // The agent works on without a coordinator: that takes a second to come back.
                lab.kill(&coordinator).await?;
                lab.resume_agent(host).await?;
                lab.restart(&coordinator).await
            }
            CrashTarget::Both => {
                lab.kill(&coordinator).await?;
                self.arm(lab, host).await?;
                lab.restart(&coordinator).await
            }
            CrashTarget::Machine => {
                boots.wait_others_up(lab, host).await?;
                let places = self.hosts.get(&host).context("the host has places")?;
                lab.lose_power(host, &places.variables(&self.shared)).await?;
                boots.begin(lab, host);
                Ok(())
            }
        }
    }

    /// Whether some fail point was not reached yet.
    fn has_remaining(&self) -> bool {
        !self.shared.is_empty() || self.hosts.values().any(|it| !it.left.is_empty())
    }
}

type Boot<'lab> = Pin<Box<dyn Future<Output = ()> + 'lab>>;

/// Machine boots that run concurrently with everything else.
#[derive(Default)]
struct Boots<'lab> {
    now: Option<(u8, Boot<'lab>)>,
}

impl<'lab> Boots<'lab> {
    fn begin(&mut self, lab: &'lab Lab, host: u8) {
        let boot = async move {
            // With the interlock on nothing of the database can be started: that is what it is for.
            if let Err(error) = lab.boot(host).await {
                suite::print_line(&format!("the boot of host {host}: {error:#}"));
            }
        };
        self.now = Some((host, Box::pin(boot)));
    }

    /// Runs `work` while a machine boots.
    async fn run_concurrently<T>(&mut self, work: impl Future<Output = T>) -> T {
        let Some((_, boot)) = &mut self.now else { return work.await };
        tokio::pin!(work);
        tokio::select! {
            done = &mut work => return done,
            () = boot => {}
        }
        self.now = None;
        work.await
    }

    /// Waits until every other host is up: only one may lose its power at a time.
    async fn wait_others_up(&mut self, lab: &Lab, host: u8) -> anyhow::Result<()> {
        if let Some((_, boot)) = self.now.take_if(|(other, _)| *other != host) {
            boot.await;
        }
        let what = format!("every host but {host} to be up");
        wait::until(&what, NOTICE_LIMIT, || async {
            for node in lab.cluster().nodes.iter().filter(|node| node.host != host) {
                lab.version_of(node).await.map_err(|error| format!("{error:#}"))?;
            }
            Ok(())
        })
        .await
    }
}

/// Starts a rollout with `start` once every host agent can be met at its places, and drives it to its
/// end: who is met is killed and started again, what is halted is retried if it had to halt. All places
/// must have been met, and each cell must have ended as [`super::expected_outcome`] says. Returns the rollout.
///
/// # Errors
/// If anything ends in another way.
pub async fn drive(
    lab: &Lab,
    mut run: Run,
    start: impl AsyncFnOnce(&Lab) -> anyhow::Result<String>,
) -> anyhow::Result<String> {
    let hosts: Vec<u8> = run.hosts.keys().copied().collect();
    for host in &hosts {
        run.arm(lab, *host).await?;
    }
    let id = start(lab).await?;
    let (mut awaited, mut boots) = (Expectations::default(), Boots::default());
    loop {
        let met = wait_for_finding(lab, &id, &run, &awaited);
        let (host, place) = match boots.run_concurrently(met).await? {
            AgentFinding::At(host, place) => (host, place),
            AgentFinding::Beside(host) => {
                run.arm(lab, host).await?;
                continue;
            }
            AgentFinding::Halted(host, status) => {
                suite::print_line(&format!("halted, retried: {}", suite::summary(&status)));
                awaited.record_resumed(host);
                continue;
            }
            AgentFinding::Over(status) => {
                let left: Vec<&String> =
                    run.hosts.values().flat_map(|it| &it.left).chain(&run.shared).collect();
                ensure!(left.is_empty(), "never passed: {left:?}; {}", suite::summary(&status));
                awaited.ensure_all_met()?;
                return Ok(id);
            }
        };
        awaited.check_reached(host, &place)?;
        match run.take(host, &place)? {
            Some(victim) => {
                awaited.record_kill(host, &place, victim)?;
                run.kill(lab, host, victim, &mut boots).await?;
            }
            None => {
                tamper_with_software(lab, host)?;
                awaited.record_tampering(host, &place);
                lab.resume_agent(host).await?;
            }
        }
    }
}

async fn wait_for_finding(
    lab: &Lab,
    id: &str,
    run: &Run,
    awaited: &Expectations,
) -> anyhow::Result<AgentFinding> {
    let over = Cell::new(None);
    // What the last look at the rollout showed, and when the next is due.
    let seen = RefCell::new((String::new(), Instant::now()));
    let what = format!("a host agent to be met, or rollout {id} to halt or end");
    let words = |error: anyhow::Error| format!("{error:#}");
    wait::until(&what, ROLLOUT_LIMIT, || async {
        let stopped = stopped_agents(lab, run).await.map_err(words)?;
        if let [(host, place), ..] = stopped.as_slice()
            && run.hosts.get(host).is_none_or(|it| it.victim != CrashTarget::Machine)
        {
            return Ok(Ok(AgentFinding::At(*host, place.clone())));
        }
        if let (shown, due) = &*seen.borrow()
            && stopped.is_empty()
            && Instant::now() < *due
        {
            return Err(shown.clone());
        }
        let status = lab.rollout_status(id).await.map_err(words)?;
        seen.replace((suite::summary(&status), Instant::now() + STATUS_EVERY));
        if let Some((first, place)) = stopped.first().cloned() {
            // No second host may lose its power while one is down: that one comes first.
            let Some(working) = lab.active_host(&status).map_err(words)? else {
                return Ok(Ok(AgentFinding::At(first, place)));
            };
            let found = stopped.into_iter().find(|(host, _)| *host == working);
            // The host that is worked on may need this one's agent: its place is met another time.
            let Some((host, place)) = found else { return Ok(Ok(AgentFinding::Beside(first))) };
            return Ok(Ok(AgentFinding::At(host, place)));
        }
        if status.state.is_final() {
            // The last host agent may still tidy up.
            let since = over.get().unwrap_or_else(Instant::now);
            over.set(Some(since));
            return match run.has_remaining() && since.elapsed() < TIDY_LIMIT {
                true => Err("it is over, and places are left".to_owned()),
                false => Ok(Ok(AgentFinding::Over(status))),
            };
        }
        // After a boot a host that had come back is brought up once more.
        let works = |it: &HostStatus| matches!(it.phase, HostPhase::Working { .. });
        let at_work = status.hosts.iter().any(works);
        if status.state == RolloutState::Halted && !status.waiting.is_empty() && !at_work {
            let host = match awaited.check_halt(lab, &status) {
                Ok(host) => host,
                Err(wrong) => return Ok(Err(wrong)),
            };
            lab.check_host_version(host, FROM).await?;
            return Ok(lab
                .apply_suggestion(id)
                .await?
                .map(|()| AgentFinding::Halted(host, status)));
        }
        Err(suite::summary(&status))
    })
    .await?
}

/// Host agents that are stopped at one of their fail points, or have exited there.
async fn stopped_agents(lab: &Lab, run: &Run) -> anyhow::Result<Vec<(u8, String)>> {
    let mut found = Vec::new();
    for host in run.hosts.keys() {
        let processes = lab.processes_of(&Target::Agent(*host)).await?;
        if processes.is_empty() {
            found.push((*host, lab.last_fail_point(*host, "fail point reached")?));
        } else if processes.into_iter().any(ProcessId::is_stopped) {
            found.push((*host, lab.last_stop(*host)?));
        }
    }
    Ok(found)
}

/// Changes a file of the new software; the hash check must detect it.
fn tamper_with_software(lab: &Lab, host: u8) -> anyhow::Result<()> {
    let server = lab.paths().server(&lab.host(host)?.name, lab.cluster());
    let mut files: Vec<_> = fs::read_dir(&server)?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|it| it == "so"))
        .collect();
    files.sort();
    let file = files.first().with_context(|| format!("no library in `{}`", server.display()))?;
    let mut bytes = fs::read(file)?;
    bytes.push(b'!');
    let fresh = file.with_extension("changed");
    fs::write(&fresh, bytes)?;
    fs::rename(&fresh, file)?;
    suite::print_line(&format!("somebody changed `{}`", file.display()));
    Ok(())
}
