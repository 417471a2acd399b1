//! Five hundred clusters in several zones, over the end of daylight saving, with a freeze, sites that come
//! and go, partners, shared machines, faults, and coordinators that die.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
};

use grayfin_coordinator_core::state::fleet::{FleetAction, FleetRolloutAction};
use grayfin_types::{
    ClusterId, Code,
    fleet::{ClusterState, FleetRolloutState},
    windows::Selector,
};
use jiff::{Timestamp, ToSpan, tz::TimeZone};

use super::world::{FleetWorld, HOUR, MINUTE, cluster};

const CLUSTERS: usize = 500;

/// Two days before clocks in Europe go back, and nine before those in New York do.
const NOW: &str = "2026-10-23T06:00:00Z";

const ZONES: [&str; 4] = ["Asia/Shanghai", "Europe/Zurich", "America/New_York", "UTC"];

const STEP: u64 = 10 * MINUTE;

/// Numbers that are the same in each run.
struct Dice(u64);

impl Dice {
    /// One of so many.
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % sides
    }
}

fn name(number: usize) -> String {
    format!("c{number:03}")
}

/// Where a cluster is, and at which hour its window of six hours begins.
fn window_of(number: usize) -> (&'static str, i8) {
    (ZONES[number % ZONES.len()], i8::try_from(18 + number % 6).unwrap())
}

fn settings() -> String {
    let mut text = String::new();
    for number in 0..CLUSTERS {
        let (zone, hour) = window_of(number);
        let env = if number < 20 { "test" } else { "prod" };
        writeln!(text, "[cluster.{}]\nlabels = {{ env = \"{env}\" }}", name(number)).unwrap();
        writeln!(
            text,
            "window = {{ zone = \"{zone}\", start = \"{hour:02}:00\", duration = \"6h\" }}"
        )
        .unwrap();
        if number % 10 == 1 {
            writeln!(text, "never_with = [\"{}\"]", name(number - 1)).unwrap();
        }
    }
    text + r#"
[strategy.careful]
waves = [
  { name = "test", select = "env=test", at_once = 10, soak = "12h", tolerate = 20 },
  { name = "prod", at_once = 200, tolerate = 500 },
]
"#
}

/// Tells whether a window was open, by the clock on the wall there.
fn is_open(number: usize, at_ms: u64) -> bool {
    let (zone, hour) = window_of(number);
    let at = Timestamp::from_millisecond(i64::try_from(at_ms).unwrap()).unwrap();
    let there = at.to_zoned_datetime(TimeZone::get(zone).unwrap());
    // Windows of today and of yesterday; six hours are six hours, whatever the clocks do meanwhile.
    [0, 1].into_iter().any(|back| {
        let day = there.date().checked_sub(back.days()).unwrap();
        let begins = day.at(hour, 0, 0, 0).to_zoned_datetime(there.time_zone().clone()).unwrap();
        let passed = at.as_millisecond() - begins.timestamp().as_millisecond();
        (0..i64::try_from(6 * HOUR).unwrap()).contains(&passed)
    })
}

struct Simulation {
    world: FleetWorld,
    dice: Dice,
    numbers: BTreeMap<ClusterId, usize>,
    away: BTreeSet<ClusterId>,
    freeze: (u64, u64),
    seen: usize,
    deaths: u32,
    halts: u32,
}

impl Simulation {
    fn new() -> Self {
        let mut dice = Dice(20);
        let mut named: Vec<(String, usize)> = (0..CLUSTERS)
            .map(|number| (name(number), 3 + usize::try_from(dice.roll(18)).unwrap()))
            .collect();
        // The last two share their machines.
        let (last, _) = named.pop().unwrap();
        named.last_mut().unwrap().0 += &format!("+{last}");
        let sized: Vec<(&str, usize)> =
            named.iter().map(|(name, hosts)| (name.as_str(), *hosts)).collect();
        let mut world = FleetWorld::new(NOW, &sized);
        for site in world.sites.values_mut() {
            site.pace = 85 + dice.roll(30);
        }
        world.declare(&settings());
        let freeze = (world.now_ms + 60 * HOUR, world.now_ms + 90 * HOUR);
        let (from_ms, until_ms) = freeze;
        world.wish(FleetAction::Freeze { from_ms, until_ms, select: Selector::default() });
        world.launch("careful");
        let numbers = (0..CLUSTERS).map(|number| (cluster(&name(number)), number)).collect();
        Self { world, dice, numbers, away: BTreeSet::new(), freeze, seen: 0, deaths: 0, halts: 0 }
    }

    /// Something goes wrong now and then.
    fn trouble(&mut self) {
        let any = cluster(&name(usize::try_from(self.dice.roll(500)).unwrap()));
        match self.dice.roll(60) {
            0..4 if self.away.insert(any.clone()) => self.world.disconnect(&any),
            4..10 => {
                if let Some(back) = self.away.pop_first() {
                    self.world.connect(&back);
                }
            }
            10 => self.world.sites.get_mut(&any).unwrap().halts = Some(Code::BackupIncomplete),
            11 if self.dice.roll(20) == 0 => {
                self.world.sites.get_mut(&any).unwrap().halts = Some(Code::StartFailed);
            }
            12 => {
                if self.deaths.is_multiple_of(5) {
                    self.world.take_over();
                } else {
                    self.world.look_anew();
                }
                self.deaths += 1;
                let there = self.numbers.keys().filter(|it| !self.away.contains(*it));
                there.for_each(|it| self.world.connect(it));
            }
            _ => {}
        }
    }

    /// A person looks at what has halted every few hours.
    fn operator(&mut self) {
        let fleet_rollout = self.world.state.fleet.active().unwrap();
        let halted =
            fleet_rollout.members.iter().filter(|(_, it)| it.state == ClusterState::Halted);
        let halted: Vec<ClusterId> = halted.map(|(cluster, _)| cluster.clone()).collect();
        let resume = fleet_rollout.version_failure.is_some();
        for cluster in halted {
            self.halts += 1;
            self.world.steer(FleetRolloutAction::Retry { cluster });
        }
        if resume {
            self.world.steer(FleetRolloutAction::Resume);
        }
    }

    fn check(&mut self) {
        let state = &self.world.state;
        let active = state.rollouts.values().filter(|it| !it.state.is_final());
        let (mut busy, mut disturbed) = (BTreeSet::new(), BTreeSet::new());
        for rollout in active {
            assert!(busy.insert(&rollout.cluster), "two rollouts of {}", rollout.cluster);
            // A machine that serves two clusters counts for both.
            let down = rollout.hosts.iter().filter(|run| run.is_current());
            for cluster in down.flat_map(|run| &state.hosts[&run.host].clusters) {
                assert!(disturbed.insert(cluster), "two hosts of {cluster} are down");
            }
        }
        for cluster in &busy {
            let partner = state.fleet.partners(cluster).next();
            let both = partner.filter(|partner| busy.contains(partner));
            assert_eq!(both, None, "{cluster} and its partner");
        }
        for (at_ms, cluster) in &self.world.begun[self.seen..] {
            assert!(is_open(self.numbers[cluster], *at_ms), "{cluster} began outside its window");
            let (from_ms, until_ms) = self.freeze;
            assert!(!(from_ms..until_ms).contains(at_ms), "{cluster} began in the freeze");
            let ends_ms = self.world.sites[cluster].done_ms.unwrap();
            // Real times differ from predicted ones by less than the margin.
            assert!(is_open(self.numbers[cluster], ends_ms - 1), "{cluster} continues too long");
        }
        self.seen = self.world.begun.len();
    }
}

#[test]
fn five_hundred_clusters_are_upgraded_within_their_windows_whatever_happens() {
    let mut simulation = Simulation::new();
    let hosts: usize = simulation.world.sites.values().map(|site| site.hosts.len()).sum();
    for step in 0.. {
        assert!(step < 60 * 24 * 6, "it does not end: {:?}", simulation.world.status().text);
        simulation.trouble();
        simulation.world.pass(STEP);
        simulation.check();
        if simulation.world.state.fleet.active().is_none() {
            break;
        }
        if step % 20 == 0 {
            simulation.operator();
        }
    }
    assert_eq!(simulation.world.status().state, FleetRolloutState::Succeeded);
    // Hosts that failed began once more.
    assert!(simulation.world.begun.len() >= hosts);
    assert!(
        simulation.deaths > 10 && simulation.halts > 3,
        "{} {}",
        simulation.deaths,
        simulation.halts
    );
}
