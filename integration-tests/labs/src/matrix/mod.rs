//! The crash matrix: who is killed at which fail point, how often a lab passes that point, and how each cell must end.
//!
//! The list is `grayfin-agent fail-points`, which the host agent derives from the core's list of steps. [`table`] is
//! what `tests/labs/crash-matrix.txt` shows; a test compares the two, so that a new step or a new kind of ledger entry
//! cannot be forgotten: [`reachability`] fails on one that it does not know.

mod expected;
mod run;

use std::collections::BTreeSet;

use anyhow::Context;
use grayfin_types::step::Step;

pub use run::{KillPoints, Run, drive};

/// Who is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CrashTarget {
    /// The host agent that stands at the place.
    Agent,
    /// The coordinator; the host agent works on without it.
    Coordinator,
    /// Both at once; the host agent is back first.
    Both,
    /// The host agent's whole machine loses its power, and boots.
    Machine,
}

impl CrashTarget {
    pub const ALL: [Self; 4] = [Self::Agent, Self::Coordinator, Self::Both, Self::Machine];
}

/// When a rollout on a lab reaches a fail point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// On each host that goes well.
    Going,
    /// On one host of a rollout at least: the canary writes and is read from one, all set
    /// their controllers at the same time, and an agent that is killed in the middle of closing
    /// tidies up in another way.
    OneHost,
    /// On a host whose software somebody changes during the upgrade: it fails, is undone, and is
    /// retried.
    Undo,
    /// When a host boots that lost its power while it was held.
    Boot,
    /// Not in these rollouts.
    Elsewhere(&'static str),
}

/// Returns when a fail point is reached.
///
/// # Errors
/// If the fail point is of no known kind.
pub fn reachability(place: &str) -> anyhow::Result<Reachability> {
    use Reachability::{Boot, Elsewhere, Going, OneHost, Undo};
    let (stem, _) = split_side(place)?;
    let parts: Vec<&str> = stem.split('.').collect();
    Ok(match parts.as_slice() {
        ["ledger", "made" | "welcomed"] => {
            Elsewhere("a host agent's first start, or its first session: doubles")
        }
        ["ledger", "raised"] => Elsewhere("a term that grows within a session: doubles"),
        ["ledger", "readmitted"] => Elsewhere("an operator's readmission: doubles"),
        ["ledger", "host_restarted"] => Boot,
        ["ledger", "canary_answered"] => Elsewhere("needs five canary orders: doubles"),
        ["ledger", "staging", "failed"] => Elsewhere("a package that cannot be staged: doubles"),
        ["ledger", "ordered", "undo" | "abort" | "vouch" | "leave_down" | "acknowledge"]
        | ["ledger", "left_down"]
        | ["act", "release", _] => Elsewhere("an operator's wish: doubles"),
        ["ledger", "ended", "refused" | "failed" | "lent"] => Elsewhere("another end: doubles"),
        ["ledger", "undo_started" | "undone", "start"] | ["act", "undo", "start"] => {
            Elsewhere("a start that fails for good: doubles")
        }
        ["ledger", "undo_failed", _] => Elsewhere("an undo that fails: doubles"),
        ["ledger", "failed", step] if *step != "upgrade" => {
            Elsewhere("another step that fails: doubles")
        }
        ["ledger", "journal", step] if !["backup", "upgrade"].contains(step) => {
            Elsewhere("it writes a journal only after a loss: doubles")
        }
        ["act", "fetch_package"] => Elsewhere("hosts of a lab have their package: doubles"),
        ["ledger", "ordered", "canary_start" | "canary_stop" | "canary_check"]
        | ["ledger", "temporary"]
        | ["act", "tidy"] => OneHost,
        ["ledger", "ordered", "retry"]
        | ["ledger", "failed", _]
        | ["ledger", "undo_started" | "undone", _]
        | ["ledger", "ended", "undone"]
        | ["act", "undo", _] => Undo,
        ["ledger", "promised" | "first_start" | "captured" | "going_down"]
        | ["ledger", "ordered", "stage" | "run" | "close"]
        | ["ledger", "staging", "started" | "finished"]
        | ["ledger", "ended", "up"]
        | ["ledger", "started" | "finished" | "journal", _]
        | ["act", "settle" | "check" | "execute" | "verify", _] => Going,
        _ => anyhow::bail!("`{place}` is new: say in `matrix::passed` when a lab passes it"),
    })
}

/// How a cell must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CellOutcome {
    /// The host comes up with the new version, and nobody is asked for.
    Succeeds,
    /// The host comes back with the old version because its machine was restarted; the rollout halts,
    /// and `retry` succeeds.
    TurnsBack,
    /// It was on its rollback, and continues so: up with the old version, halted, `retry` succeeds.
    Undone,
    /// As the place where the host lost its power before.
    AsBefore,
}

impl CellOutcome {
    /// What the table says.
    const fn letter(self) -> &'static str {
        match self {
            Self::Succeeds => "S",
            Self::TurnsBack => "R",
            Self::Undone => "U",
            Self::AsBefore => "=",
        }
    }
}

/// Returns how the cell of a fail point and a victim must end; none if there is no such cell on a lab.
///
/// # Errors
/// If the fail point is of no known kind.
pub fn expected_outcome(place: &str, victim: CrashTarget) -> anyhow::Result<Option<CellOutcome>> {
    let passed = reachability(place)?;
    // In the middle of its own write only the host agent can be killed.
    if is_torn(place) && victim == CrashTarget::Coordinator {
        return Ok(None);
    }
    Ok(match (passed, victim) {
        (Reachability::Elsewhere(_), _) => None,
        (Reachability::Boot, CrashTarget::Machine) => Some(CellOutcome::AsBefore),
        (Reachability::Boot, CrashTarget::Agent | CrashTarget::Coordinator | CrashTarget::Both) => {
            None
        }
        (Reachability::Undo, _) => Some(CellOutcome::Undone),
        (Reachability::Going, CrashTarget::Machine) if is_down_without_backup(place)? => {
            Some(CellOutcome::TurnsBack)
        }
        (Reachability::Going | Reachability::OneHost, _) => Some(CellOutcome::Succeeds),
    })
}

/// Whether the ledger says at a fail point that nodes may be down while the backup is incomplete. After a reboot from
/// there, anything may have run again and changed what was saved, so the sequence cannot continue.
fn is_down_without_backup(place: &str) -> anyhow::Result<bool> {
    let (stem, side) = split_side(place)?;
    let parts: Vec<&str> = stem.split('.').collect();
    let step = |name: &str| {
        let found = Step::ALL.into_iter().find(|step| step.name() == name);
        found.with_context(|| format!("`{place}` is at no step"))
    };
    // An entry that is not whole was never written.
    let written = side == "after";
    let (begun, done) = match parts.as_slice() {
        // These belong to `quiesce`.
        ["ledger", "captured" | "going_down"] => (Some(Step::Quiesce), None),
        ["ledger", "started", name] if written => (Some(step(name)?), previous_step(step(name)?)),
        ["ledger", "finished", name] if written => (Some(step(name)?), Some(step(name)?)),
        ["ledger", "finished" | "journal", name] | ["act", "execute" | "verify", name] => {
            (Some(step(name)?), previous_step(step(name)?))
        }
        ["ledger", "started", name] | ["act", "settle" | "check", name] => {
            (previous_step(step(name)?), previous_step(step(name)?))
        }
        _ => (None, None),
    };
    Ok(begun >= Some(Step::Quiesce) && done < Some(Step::Backup))
}

fn previous_step(step: Step) -> Option<Step> {
    Step::ALL.into_iter().rfind(|other| *other < step)
}

/// The choice for every day, by name alone so that a new step has its part in it: before and after
/// each step's action, and each undoing.
pub fn is_action(place: &str) -> bool {
    ["act.execute.", "act.undo."].iter().any(|kind| place.starts_with(kind))
}

/// Splits a fail point into its stem and its side: `before`, `torn` or `after`.
fn split_side(place: &str) -> anyhow::Result<(&str, &str)> {
    place.rsplit_once('.').with_context(|| format!("`{place}` has no side"))
}

/// True for the middle of a write: the process ends there by itself, it cannot stand still.
pub fn is_torn(place: &str) -> bool {
    place.ends_with(".torn")
}

/// The generated part of `tests/labs/crash-matrix.txt`.
///
/// # Errors
/// If a place is of no known kind.
pub fn table(places: &[String]) -> anyhow::Result<String> {
    let mut text = "| place | sides | passed | agent | coordinator | both | machine |\n\
        |---|---|---|---|---|---|---|\n"
        .to_owned();
    let mut seen = BTreeSet::new();
    for place in places {
        let (stem, _) = split_side(place)?;
        if !seen.insert(stem.to_owned()) {
            continue;
        }
        let sides = places.iter().filter_map(|it| it.strip_prefix(stem)?.strip_prefix('.'));
        let sides: Vec<&str> = sides.filter(|side| !side.contains('.')).collect();
        let row = match reachability(place)? {
            Reachability::Going => "by each host".to_owned(),
            Reachability::OneHost => "by one host".to_owned(),
            Reachability::Undo => "on the rollback".to_owned(),
            Reachability::Boot => "by a host that boots".to_owned(),
            Reachability::Elsewhere(why) => format!("not here: {why}"),
        };
        let mut cells = Vec::new();
        for victim in CrashTarget::ALL {
            cells.push(cell(stem, &sides, victim)?);
        }
        let cells = cells.join(" | ");
        text.push_str(&format!("| `{stem}` | {} | {row} | {cells} |\n", sides.join(", ")));
    }
    Ok(text)
}

/// One letter, or one for each side where they differ.
fn cell(stem: &str, sides: &[&str], victim: CrashTarget) -> anyhow::Result<String> {
    let mut letters = Vec::new();
    for side in sides {
        letters
            .extend(expected_outcome(&format!("{stem}.{side}"), victim)?.map(CellOutcome::letter));
    }
    Ok(match letters.first() {
        None => "–".to_owned(),
        Some(first) if letters.iter().all(|it| it == first) => (*first).to_owned(),
        Some(_) => letters.join(", "),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_kind_of_place_is_noticed() {
        for place in ["ledger.blessed.before", "act.dance.stop.after", "nonsense"] {
            assert!(reachability(place).is_err(), "{place}");
        }
        assert_eq!(reachability("act.execute.stop.after").unwrap(), Reachability::Going);
        assert_eq!(reachability("ledger.undone.stop.torn").unwrap(), Reachability::Undo);
    }

    #[test]
    fn a_coordinator_cannot_be_killed_in_the_middle_of_the_agents_write() {
        let place = "ledger.promised.torn";
        assert_eq!(expected_outcome(place, CrashTarget::Coordinator).unwrap(), None);
        assert_eq!(
            expected_outcome(place, CrashTarget::Both).unwrap(),
            Some(CellOutcome::Succeeds)
        );
        let place = "ledger.promised.after";
        assert_eq!(
            expected_outcome(place, CrashTarget::Coordinator).unwrap(),
            Some(CellOutcome::Succeeds)
        );
    }

    /// From the durable begin of `quiesce` to the durable end of `backup`.
    #[test]
    fn a_machine_turns_its_host_back_only_between_the_first_stop_and_the_backup() {
        for (place, expected) in [
            ("act.check.quiesce.after", CellOutcome::Succeeds),
            ("ledger.started.quiesce.torn", CellOutcome::Succeeds),
            ("ledger.started.quiesce.after", CellOutcome::TurnsBack),
            ("ledger.going_down.before", CellOutcome::TurnsBack),
            ("act.settle.stop.before", CellOutcome::TurnsBack),
            ("act.verify.backup.after", CellOutcome::TurnsBack),
            ("ledger.finished.backup.torn", CellOutcome::TurnsBack),
            ("ledger.finished.backup.after", CellOutcome::Succeeds),
            ("act.settle.upgrade.before", CellOutcome::Succeeds),
            ("ledger.first_start.before", CellOutcome::Succeeds),
            ("ledger.undone.upgrade.before", CellOutcome::Undone),
            ("ledger.host_restarted.torn", CellOutcome::AsBefore),
        ] {
            assert_eq!(
                expected_outcome(place, CrashTarget::Machine).unwrap(),
                Some(expected),
                "{place}"
            );
            let agent = expected_outcome(place, CrashTarget::Agent).unwrap();
            assert_ne!(agent, Some(CellOutcome::TurnsBack), "{place}");
        }
    }
}
