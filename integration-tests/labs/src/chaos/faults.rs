//! The faults that are injected into a lab.

use std::time::Duration;

use grayfin_types::rollout::RolloutStatus;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::Links;
use crate::relay::Mode;
use crate::suite;
use crate::{Lab, Target};

/// So long somebody is away or cut off; two elections fit.
const LASTS_MS: std::ops::Range<u64> = 200..5_000;
/// So late things come on slow links: within a heartbeat, and far beyond an election.
const LATE_MS: std::ops::Range<u64> = 10..1_500;
/// What [`Fault::FullDisk`] is called if the coordinator had something to write.
const ENDED_BY_FULL_DISK: &str = "coordinator's disk full, it ended and was started again";
/// So far clocks jump.
const JUMP_MAX_MS: i64 = 12 * 60 * 60 * 1_000;

/// The process that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Victim {
    Coordinator(u8),
    /// Whichever coordinator leads.
    Leader,
    Agent(u8),
}

/// A randomly chosen fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// kill -9, and started again.
    Kill(Victim),
    /// SIGSTOP, and SIGCONT.
    Stop(Victim),
    /// The host that is worked on loses its power, and boots.
    PowerLoss,
    /// A coordinator's machine hears nobody and is heard by nobody.
    CutCoordinator(u8),
    /// A coordinator is heard by nobody.
    CutOneWay(u8),
    /// A host and the coordinators do not hear each other.
    CutHost(u8),
    /// Everything on the way to a coordinator, and back, comes late.
    SlowLinks(u8),
    /// The same, of all coordinators.
    SlowEverywhere,
    /// Connections to a coordinator stay, and nothing comes through.
    HalfOpen(u8),
    /// The volume with a coordinator's state is full.
    FullDisk(u8),
    /// A coordinator's clock jumps by hours.
    CoordinatorClock(u8),
    /// A host's does.
    HostClock(u8),
}

impl Fault {
    pub(super) fn choose(rng: &mut StdRng, lab: &Lab, links: Links) -> Self {
        let coordinators = u8::try_from(lab.topology().coordinators.len()).unwrap_or(u8::MAX);
        let hosts = u8::try_from(lab.topology().hosts.len()).unwrap_or(u8::MAX);
        let (coordinator, host) = (rng.random_range(1..=coordinators), rng.random_range(1..=hosts));
        let mut all = vec![
            Self::Kill(Victim::Coordinator(coordinator)),
            Self::Kill(Victim::Leader),
            Self::Kill(Victim::Leader),
            Self::Kill(Victim::Agent(host)),
            Self::Stop(Victim::Coordinator(coordinator)),
            Self::Stop(Victim::Leader),
            Self::Stop(Victim::Agent(host)),
            Self::PowerLoss,
            Self::CoordinatorClock(coordinator),
            Self::HostClock(host),
        ];
        all.extend(match links {
            Links::Networks => vec![
                Self::CutCoordinator(coordinator),
                Self::CutCoordinator(coordinator),
                Self::CutOneWay(coordinator),
                Self::CutHost(host),
                Self::CutHost(host),
            ],
            Links::Relays => vec![
                Self::SlowLinks(coordinator),
                Self::SlowEverywhere,
                Self::HalfOpen(coordinator),
                Self::FullDisk(coordinator),
                Self::FullDisk(coordinator),
            ],
        });
        let place = rng.random_range(0..all.len());
        all.into_iter().nth(place).unwrap_or(Self::Kill(Victim::Leader))
    }

    /// Injects the fault and lets it pass. Returns its name if it took place.
    pub(super) async fn inject(
        self,
        lab: &Lab,
        rng: &mut StdRng,
        status: &RolloutStatus,
        lost_power: &mut bool,
    ) -> anyhow::Result<Option<&'static str>> {
        let lasts = Duration::from_millis(rng.random_range(LASTS_MS));
        let late = Mode::Slow(Duration::from_millis(rng.random_range(LATE_MS)));
        match self {
            Self::Kill(who) => kill_for(lab, &who.target(lab).await?, lasts).await?,
            Self::Stop(who) => suspend_for(lab, &who.target(lab).await?, lasts).await?,
            Self::PowerLoss => {
                let Some(host) = lab.active_host(status)?.filter(|_| !*lost_power) else {
                    return Ok(None);
                };
                *lost_power = true;
                lose_power(lab, host, lasts).await?;
            }
            Self::CutCoordinator(number) => {
                lab.cut_off(&lab.coordinator(number)?.name, |_| true)?;
                heal_partition_after(lab, lasts).await?;
            }
            Self::CutOneWay(number) => {
                let one = &lab.coordinator(number)?.name;
                for other in lab.topology().machines().filter(|it| it != one) {
                    lab.cut(one, other)?;
                }
                heal_partition_after(lab, lasts).await?;
            }
            Self::CutHost(number) => {
                let host = &lab.host(number)?.name;
                lab.cut_off(host, |other| other.starts_with("coordinator"))?;
                heal_partition_after(lab, lasts).await?;
            }
            Self::SlowLinks(number) => impair_relays(lab, &[number], late, lasts).await?,
            Self::SlowEverywhere => {
                let all: Vec<u8> = lab.topology().coordinators.iter().map(|it| it.number).collect();
                impair_relays(lab, &all, late, lasts).await?;
            }
            Self::HalfOpen(number) => impair_relays(lab, &[number], Mode::Frozen, lasts).await?,
            Self::FullDisk(number) => {
                let went_on = fill_disk(lab, number, lasts).await?;
                return Ok(Some(if went_on { self.name() } else { ENDED_BY_FULL_DISK }));
            }
            Self::CoordinatorClock(number) => jump_clock(lab, &lab.coordinator(number)?.name, rng)?,
            Self::HostClock(number) => jump_clock(lab, &lab.host(number)?.name, rng)?,
        }
        Ok(Some(self.name()))
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Kill(Victim::Coordinator(_)) => "coordinator killed (kill -9)",
            Self::Kill(Victim::Leader) => "leading coordinator killed (kill -9)",
            Self::Kill(Victim::Agent(_)) => "host agent killed (kill -9)",
            Self::Stop(Victim::Coordinator(_)) => "coordinator stood still (SIGSTOP)",
            Self::Stop(Victim::Leader) => "leading coordinator stood still (SIGSTOP)",
            Self::Stop(Victim::Agent(_)) => "host agent stood still (SIGSTOP)",
            Self::PowerLoss => "host lost its power and booted",
            Self::CutCoordinator(_) => "coordinator cut off",
            Self::CutOneWay(_) => "coordinator heard by nobody (one way)",
            Self::CutHost(_) => "host cut off from the coordinators",
            Self::SlowLinks(_) => "links of a coordinator slow",
            Self::SlowEverywhere => "links of all coordinators slow",
            Self::HalfOpen(_) => "links of a coordinator half-open",
            Self::FullDisk(_) => "coordinator's disk full, it continued",
            Self::CoordinatorClock(_) => "a coordinator's clock jumped by hours",
            Self::HostClock(_) => "a host's clock jumped by hours",
        }
    }
}

impl Victim {
    async fn target(self, lab: &Lab) -> anyhow::Result<Target> {
        Ok(match self {
            Self::Coordinator(number) => Target::Coordinator(number),
            Self::Leader => Target::Coordinator(lab.leading_coordinator().await?),
            Self::Agent(number) => Target::Agent(number),
        })
    }
}

/// Sleeps for the duration of a fault; no condition is awaited.
async fn hold_fault(time: Duration) {
    tokio::time::sleep(time).await;
}

async fn kill_for(lab: &Lab, target: &Target, lasts: Duration) -> anyhow::Result<()> {
    lab.kill(target).await?;
    hold_fault(lasts).await;
    lab.restart(target).await
}

async fn suspend_for(lab: &Lab, target: &Target, lasts: Duration) -> anyhow::Result<()> {
    lab.signal(target, Signal::STOP).await?;
    hold_fault(lasts).await;
    lab.signal(target, Signal::CONT).await
}

async fn lose_power(lab: &Lab, host: u8, lasts: Duration) -> anyhow::Result<()> {
    lab.kill(&Target::Host(host)).await?;
    hold_fault(lasts).await;
    // With the interlock on nothing of the database can be started: that is its use.
    if let Err(error) = lab.restart(&Target::Host(host)).await {
        suite::print_line(&format!("the boot of host {host}: {error:#}"));
    }
    Ok(())
}

async fn heal_partition_after(lab: &Lab, lasts: Duration) -> anyhow::Result<()> {
    hold_fault(lasts).await;
    lab.heal_partitions()
}

/// Slows or freezes relays for a while.
async fn impair_relays(lab: &Lab, which: &[u8], mode: Mode, lasts: Duration) -> anyhow::Result<()> {
    for number in which {
        lab.relay(*number)?.set(mode);
    }
    hold_fault(lasts).await;
    for number in which {
        lab.relay(*number)?.set(Mode::Open);
    }
    Ok(())
}

/// Fills the volume that holds a coordinator's state. A coordinator that cannot write exits, as it should; a service
/// manager restarts it, here as soon as there is disk space. True if it never exited.
async fn fill_disk(lab: &Lab, number: u8, lasts: Duration) -> anyhow::Result<bool> {
    lab.fill_state(number).await?;
    hold_fault(lasts).await;
    lab.empty_state(number).await?;
    let target = Target::Coordinator(number);
    let went_on = !lab.processes_of(&target).await?.is_empty();
    if !went_on {
        lab.restart(&target).await?;
    }
    Ok(went_on)
}

/// Shifts a machine's clock by some hours, into the past or the future, permanently.
fn jump_clock(lab: &Lab, machine: &str, rng: &mut StdRng) -> anyhow::Result<()> {
    let by = rng.random_range(-JUMP_MAX_MS..=JUMP_MAX_MS);
    Ok(std::fs::write(lab.paths().clock(machine), by.to_string())?)
}
