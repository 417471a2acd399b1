//! Plays each cell: the loss, its first minute, its deadline, and its mending.

use grayfin_types::{HostId, rollout::RolloutState};

use super::{
    oracle::{Checked, require},
    site::{HealthSite, Loss, Situation},
};
use crate::support::model::{cluster, host};

const LOSSES: [Loss; 10] = [
    Loss::Nothing,
    Loss::Node,
    Loss::Hang,
    Loss::Machine,
    Loss::OneAgent,
    Loss::AllAgents,
    Loss::Quorum,
    Loss::LastCopy,
    Loss::Writes,
    Loss::StuckRecovery,
];

/// This list may only shrink.
const KNOWN_FAILURES: &[(Situation, Loss)] = &[];

/// Facts turn stale after 15 s. Then another observer probes, and then it scans.
const LAG_SECONDS: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// db2, which has the lock or has had it.
    First,
    Observer,
    Writer,
}

#[derive(Debug, Clone, Copy)]
struct Cell {
    situation: Situation,
    loss: Loss,
    victim: Victim,
    restarts_coordinator: bool,
}

impl Cell {
    const fn is_on_duty(self) -> bool {
        !matches!(self.situation, Situation::Staging | Situation::NotBefore | Situation::Ended)
    }

    /// Whether the drawn nights cover it.
    const fn is_drawn(self) -> bool {
        use Situation::{HaltDown, HaltUp, Pause, Soak, Turn};
        matches!(
            (self.situation, self.loss),
            (Soak | Pause | HaltUp | HaltDown | Turn, Loss::Hang) | (Soak, Loss::Nothing)
        )
    }

    /// The data node of the first host may be down already.
    fn victim(self, site: &HealthSite) -> HostId {
        let world = &site.world;
        let chosen = match self.victim {
            Victim::First if matches!(self.loss, Loss::Machine | Loss::OneAgent) => return host(2),
            Victim::First => None,
            Victim::Observer => {
                world.view.clusters[&cluster()].observer.as_ref().map(|it| &it.host)
            }
            Victim::Writer => {
                world.agents.values().find(|it| it.canary.is_some()).map(|it| &it.host)
            }
        };
        chosen.filter(|it| **it != host(2)).cloned().unwrap_or_else(|| host(3))
    }

    fn is_alarm_due(self, site: &HealthSite, victim: &HostId) -> bool {
        let is_known_to_be_down = *victim == host(2)
            && matches!(
                self.situation,
                Situation::HaltDown | Situation::LeftDown | Situation::Turn
            );
        let has_lost_node =
            matches!(self.loss, Loss::Node | Loss::Hang | Loss::Machine | Loss::OneAgent)
                && site.world.model.of_host(victim).any(|it| !it.answers);
        self.is_on_duty()
            && (matches!(site.truth().level, "outage" | "unknown")
                || has_lost_node && !is_known_to_be_down)
    }

    fn play(self) -> Checked {
        let mut site = HealthSite::new(self.situation);
        require(site.alarms() == 0, "an alarm before the loss")?;
        let victim = self.victim(&site);
        let halts = site.world.halts();
        site.lose(self.loss, &victim);
        if self.restarts_coordinator {
            site.world.restart_coordinator();
        }

        self.watch_first_minute(&mut site)?;
        let is_due = self.is_alarm_due(&site, &victim);
        // The crash of an upgraded node is notified as a halt.
        let is_halt = self.loss == Loss::Node
            && site.world.halts() > halts
            && site.truth().level == "degraded";
        let alarms = site.alarms();
        require(alarms == usize::from(is_due && !is_halt), format!("{alarms} alarms"))?;

        self.pass_deadline(&mut site)?;
        // A turn excuses its host only until its deadline.
        let is_turn = self.situation == Situation::Turn;
        require(site.alarms() == alarms || is_turn, "another alarm")?;
        require(site.resolved_alarms() == 0, "the alarm ends too early")?;
        require(
            self.situation != Situation::Ended || site.world.probes.is_empty(),
            "an idle cluster is probed",
        )?;

        let expected = site.alarms().min(1);
        site.mend();
        site.wait(100);
        require(site.resolved_alarms() == expected, "the end of the alarm is not notified once")
    }

    fn watch_first_minute(self, site: &mut HealthSite) -> Checked {
        let mut truth = site.truth();
        let mut stable_seconds = 0;
        let mut checks = 0;

        // A new leader waits a minute for its host agents.
        for _ in 0..if self.restarts_coordinator { 65 } else { 60 } {
            site.wait(1);
            let previous = std::mem::replace(&mut truth, site.truth());
            stable_seconds = if previous == truth { stable_seconds + 1 } else { 0 };
            if stable_seconds >= LAG_SECONDS && stable_seconds % 15 == 0 {
                site.check_surfaces(&truth)?;
                checks += 1;
            }
        }
        require(checks > 0, "the truth never stood still")
    }

    fn pass_deadline(self, site: &mut HealthSite) -> Checked {
        if matches!(self.situation, Situation::NotBefore | Situation::BetweenWindows) {
            site.wait_minutes(17);
            let needs_person = match self.loss {
                Loss::Nothing | Loss::StuckRecovery => false,
                // No row is written before the first host.
                Loss::Writes => self.situation == Situation::BetweenWindows,
                _ => true,
            };
            require(
                site.overdue_notifications() == usize::from(needs_person),
                "only a wait for a person is overdue before the window",
            )?;
            return if needs_person { site.check_needs_person() } else { Ok(()) };
        }

        for _ in 0..65 {
            site.wait_minutes(1);
            if site
                .world
                .rollout_state()
                .is_some_and(|it| it.is_final() || it == RolloutState::Halted)
            {
                return Ok(());
            }
            if site.overdue_notifications() > 0 {
                return site.check_needs_person();
            }
        }
        Err(format!("it waits without end: {:?}", site.world.screen().waits))
    }
}

/// All cells. Their variants go round, beginning with this one.
fn cells(first_variant: usize) -> Vec<Cell> {
    use RolloutState::{
        Aborted, Aborting, Failed, Halted, Paused, Running, Staging, Succeeded, Verifying,
    };
    let states =
        [Staging, Running, Paused, Halted, Aborting, Verifying, Aborted, Failed, Succeeded];
    let mut cells = Vec::new();
    for (row, situation) in states.into_iter().flat_map(Situation::of).copied().enumerate() {
        for (column, loss) in LOSSES.into_iter().enumerate() {
            let variant = first_variant + row + column;
            let victim = [Victim::First, Victim::Observer, Victim::Writer][variant % 3];
            cells.push(Cell { situation, loss, victim, restarts_coordinator: variant % 2 == 1 });
        }
    }
    cells.retain(|cell| !cell.is_drawn());
    assert_eq!(cells.len(), 144);
    cells
}

fn play_all(cells: impl IntoIterator<Item = Cell>) {
    let mut report = Vec::new();
    for cell in cells {
        let result = cell.play();
        if result.is_err() != KNOWN_FAILURES.contains(&(cell.situation, cell.loss)) {
            report.push(format!("{cell:?}: {result:?}"));
        }
    }
    assert!(report.is_empty(), "{} cells:\n{}", report.len(), report.join("\n"));
}

#[test]
fn every_loss_is_told_truly_in_half_of_the_cells() {
    play_all(cells(0).into_iter().step_by(2));
}

/// Two tests use two processors.
#[test]
fn every_loss_is_told_truly_in_the_other_half() {
    play_all(cells(0).into_iter().skip(1).step_by(2));
}

#[test]
#[ignore = "takes minutes: `cargo lab suite --part fresh`"]
fn every_loss_is_told_truly_in_the_other_variants() {
    play_all((1..6).flat_map(cells));
}
