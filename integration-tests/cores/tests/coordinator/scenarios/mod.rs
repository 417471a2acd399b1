//! Nights with a hidden cause, and an operator who has a goal and types only what is printed.
//!
//! Every expectation follows from the cause and the model, none from the product's tables. The order of hosts is db2,
//! db3, db1.

mod operator;
mod oracle;
mod site;

use std::collections::BTreeMap;

use self::{operator::play, oracle::Property};

/// A role is the first part of a node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Symptom {
    NoStart(&'static str),
    Crash(&'static str),
    FailsQueries,
    RefusesWrites,
    LosesReplicas,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Version(Symptom),
    /// Every newer version has the defect too.
    VersionWithoutFix(Symptom),
    /// The operator mends this, and those below.
    Host(Symptom),
    /// A restart with a typo, for which this role does not start.
    Setting(&'static str),
    Hook,
    /// Grayfin's password is changed during the soak.
    Login,
    /// Somebody shuts an upgraded node down.
    Administrator,
    /// A node dies on a host that is not upgraded yet.
    OldNode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Continue,
    GoBack,
    OtherVersion,
    Stop,
}

/// What happens at the halt, before the operator pursues the goal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Nothing,
    Abort,
    /// The cause is mended, and the way `restart` is taken.
    Restart,
    /// The upgrade is finished without the check that fails.
    Override,
    /// The way `acknowledge` is taken.
    Acknowledge,
    /// The canary's machine loses its power for a minute.
    LostMachine,
    /// An old controller is down for a while, and then the rollout is aborted.
    ControllerRestart,
    /// An election, a restarted host agent and a restarted coordinator.
    Noise,
    /// Somebody retries without mending anything, and aborts at once.
    HastyRetry,
    /// A fix is started, and aborted before its first stop.
    ChangeOfMind,
    /// The rollout is aborted, and the host cleared so that another could go first.
    GiveUp,
    /// A fix is tried, and has the same defect.
    BadFix,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Night {
    cause: Cause,
    /// The number of the host on which it shows.
    host: usize,
    event: Event,
    goal: Goal,
}

const FIRST: usize = 2;
const LAST: usize = 1;

impl Cause {
    const fn fails_clients(self) -> bool {
        matches!(self.symptom(), Some(Symptom::FailsQueries | Symptom::RefusesWrites))
    }

    const fn symptom(self) -> Option<Symptom> {
        match self {
            Self::Version(it) | Self::VersionWithoutFix(it) | Self::Host(it) => Some(it),
            Self::Setting(role) => Some(Symptom::NoStart(role)),
            _ => None,
        }
    }

    const fn is_version(self) -> bool {
        matches!(self, Self::Version(_) | Self::VersionWithoutFix(_))
    }
}

impl Night {
    /// The goals that no tool could reach, and the events that make no sense or add nothing.
    fn why_skipped(self) -> Option<&'static str> {
        let Self { cause, host, event, goal } = self;
        let fails_clients = cause.fails_clients();
        Some(match (cause, event, goal) {
            (_, _, Goal::Continue) | (_, Event::Restart, _) if cause.is_version() => {
                "nothing at the site mends a bad version"
            }
            (
                Cause::Hook | Cause::Login | Cause::OldNode | Cause::Host(Symptom::LosesReplicas),
                Event::Restart,
                _,
            ) => "once it is mended, no node needs a restart",
            (Cause::VersionWithoutFix(_), _, Goal::OtherVersion) => "there is no fix",
            (Cause::Setting(_), _, Goal::GoBack | Goal::OtherVersion) => {
                "a restart changes no version"
            }
            (Cause::OldNode, ..) if host == LAST => "no old node is left",
            (_, Event::ControllerRestart, _) if host == LAST => "no old node is left",
            (_, Event::Override | Event::Acknowledge | Event::GiveUp, _) if !fails_clients => {
                "only a node that runs can be put up with"
            }
            (Cause::Setting(_), Event::ChangeOfMind, _) => "a restart changes no version",
            (Cause::VersionWithoutFix(it), Event::BadFix, _) if it != Symptom::LosesReplicas => {
                return None;
            }
            (_, Event::BadFix, _) => "the fix works",
            (Cause::VersionWithoutFix(_), ..) | (_, _, Goal::Stop) if event != Event::Nothing => {
                "another night has the same"
            }
            (_, Event::LostMachine | Event::Noise, Goal::GoBack) => "another night has the same",
            _ => return None,
        })
    }
}

fn all_nights() -> Vec<Night> {
    let roles = ["ctl", "agent", "node"];
    let symptoms = roles.into_iter().flat_map(|it| [Symptom::NoStart(it), Symptom::Crash(it)]);
    let symptoms =
        symptoms.chain([Symptom::FailsQueries, Symptom::RefusesWrites, Symptom::LosesReplicas]);
    let causes = symptoms
        .flat_map(|it| [Cause::Version(it), Cause::VersionWithoutFix(it), Cause::Host(it)])
        .chain(roles.map(Cause::Setting))
        .chain([Cause::Hook, Cause::Login, Cause::Administrator, Cause::OldNode]);
    let events = [
        Event::Nothing,
        Event::Abort,
        Event::Restart,
        Event::Override,
        Event::Acknowledge,
        Event::LostMachine,
        Event::ControllerRestart,
        Event::Noise,
        Event::HastyRetry,
        Event::ChangeOfMind,
        Event::GiveUp,
        Event::BadFix,
    ];
    let goals = [Goal::Continue, Goal::GoBack, Goal::OtherVersion, Goal::Stop];
    let mut nights = Vec::new();
    for (cause, host) in causes.flat_map(|it| [(it, FIRST), (it, LAST)]) {
        for event in events {
            nights.extend(goals.map(|goal| Night { cause, host, event, goal }));
        }
    }
    nights.retain(|it| it.why_skipped().is_none());
    nights
}

/// The nights that CI always plays.
fn named_nights() -> Vec<(&'static str, Night)> {
    use Symptom::{LosesReplicas, NoStart, RefusesWrites};
    let night = |cause, event, goal| Night { cause, host: FIRST, event, goal };
    let [no_start, no_writes, no_replicas] =
        [NoStart("ctl"), RefusesWrites, LosesReplicas].map(Cause::Version);
    vec![
        ("undo", night(no_start, Event::Nothing, Goal::GoBack)),
        ("fix for a start", night(no_start, Event::Nothing, Goal::OtherVersion)),
        ("typo", night(Cause::Setting("ctl"), Event::Restart, Goal::Continue)),
        ("repair by hand", night(Cause::Host(NoStart("node")), Event::Restart, Goal::Continue)),
        ("lost machine", night(no_start, Event::LostMachine, Goal::OtherVersion)),
        ("clean stop", night(Cause::Administrator, Event::Restart, Goal::Continue)),
        ("override", night(no_writes, Event::Override, Goal::OtherVersion)),
        ("acknowledgement", night(no_writes, Event::Acknowledge, Goal::OtherVersion)),
        ("second cause", night(no_replicas, Event::ControllerRestart, Goal::OtherVersion)),
        ("hasty retry", night(no_replicas, Event::HastyRetry, Goal::OtherVersion)),
        ("change of mind", night(no_start, Event::ChangeOfMind, Goal::GoBack)),
        ("needless fix", night(Cause::Login, Event::ChangeOfMind, Goal::Continue)),
        (
            "needless fix at the end",
            Night { host: LAST, ..night(Cause::Hook, Event::ChangeOfMind, Goal::GoBack) },
        ),
        ("given up", night(no_writes, Event::GiveUp, Goal::GoBack)),
        ("bad fix", night(Cause::VersionWithoutFix(NoStart("ctl")), Event::BadFix, Goal::GoBack)),
        ("noise", night(no_start, Event::Noise, Goal::Stop)),
        ("password", night(Cause::Login, Event::Abort, Goal::Continue)),
        ("old node", night(Cause::OldNode, Event::Abort, Goal::Continue)),
    ]
}

/// This list may only shrink.
const KNOWN_FAILURES: &[(&str, Property)] = &[];

#[test]
fn the_named_nights_fail_only_as_known() {
    let failures =
        named_nights().into_iter().filter_map(|(name, it)| Some((name, play(it).err()?)));
    let failures = BTreeMap::from_iter(failures);
    let found = Vec::from_iter(failures.iter().map(|(name, it)| (*name, it.property)));
    assert_eq!(found, KNOWN_FAILURES, "{failures:#?}");
}

fn play_all(nights: impl Iterator<Item = Night>) {
    let failures = nights.filter_map(|it| play(it).err().map(|error| format!("{it:?}: {error}")));
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_refused_login_has_an_alarm_of_its_own() {
    play_all(all_nights().into_iter().filter(|night| {
        matches!((night.cause, night.event), (Cause::Login, Event::LostMachine | Event::Noise))
    }));
}

#[test]
fn a_lost_machine_beside_a_failing_node_ends_well() {
    let nights = all_nights().into_iter();
    play_all(nights.filter(|it| it.cause.fails_clients() && it.event == Event::LostMachine));
}

/// The stride is a prime, so that causes, events and goals go round.
#[test]
fn a_sample_of_nights_ends_well() {
    play_all(all_nights().into_iter().step_by(23));
}

#[test]
#[ignore = "takes minutes: `cargo lab suite --part fresh`"]
fn every_night_on_the_first_host_ends_well() {
    play_all(all_nights().into_iter().filter(|it| it.host == FIRST));
}

#[test]
#[ignore = "takes minutes: `cargo lab suite --part fresh`"]
fn every_night_on_the_last_host_ends_well() {
    play_all(all_nights().into_iter().filter(|it| it.host == LAST));
}
