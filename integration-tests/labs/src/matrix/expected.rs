//! The expected outcomes of the cells so far, by host.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use grayfin_types::{
    Code,
    host_sequence::SequenceState,
    rollout::{HostPhase, RolloutStatus},
};

use super::{CellOutcome, CrashTarget, Reachability, expected_outcome, reachability};
use crate::Lab;
use crate::suite;

/// The outcomes that are still expected from the cells so far.
#[derive(Debug, Default)]
pub(super) struct Expectations {
    /// Hosts that must come back with the old version, and the place that decided it.
    back: BTreeMap<u8, (CellOutcome, String)>,
    /// Hosts that lost their power before anything was stopped there: nobody was to end their nodes, so the rollout
    /// may halt until they are up and somebody leads it on.
    disturbed: BTreeSet<u8>,
}

impl Expectations {
    /// Records that a host's new software was tampered with: a rollback is expected.
    pub(super) fn record_tampering(&mut self, host: u8, place: &str) {
        self.back.insert(host, (CellOutcome::Undone, place.to_owned()));
    }

    /// Checks a fail point that a host agent has reached. One that must roll back may not have continued.
    pub(super) fn check_reached(&self, host: u8, place: &str) -> anyhow::Result<()> {
        let Some((CellOutcome::TurnsBack, since)) = self.back.get(&host) else { return Ok(()) };
        let forward = reachability(place)? == Reachability::Going
            && ["check", "execute", "verify", "started", "finished"]
                .iter()
                .any(|kind| place.split('.').any(|part| part == *kind));
        ensure!(!forward, "host {host} continued to {place} after it lost its power at {since}");
        Ok(())
    }

    /// Records that the victim was killed at a host's fail point.
    pub(super) fn record_kill(
        &mut self,
        host: u8,
        place: &str,
        victim: CrashTarget,
    ) -> anyhow::Result<()> {
        if victim == CrashTarget::Machine
            && place.split('.').any(|part| ["stage", "guard"].contains(&part))
        {
            self.disturbed.insert(host);
        }
        match expected_outcome(place, victim)?
            .with_context(|| format!("{victim:?} at {place} is no cell"))?
        {
            CellOutcome::TurnsBack => {
                self.back.entry(host).or_insert_with(|| (CellOutcome::TurnsBack, place.to_owned()));
            }
            // It was decided before: by whoever changed the software, or by an earlier loss.
            CellOutcome::Succeeds | CellOutcome::Undone | CellOutcome::AsBefore => {}
        }
        Ok(())
    }

    /// Checks a halted rollout: one of the expected hosts has rolled back, for the right reason. Returns that host.
    pub(super) fn check_halt(&self, lab: &Lab, status: &RolloutStatus) -> anyhow::Result<u8> {
        let said = suite::summary(status);
        if let Some(why) = status.waiting.iter().find(|it| it.code == Code::StagingDisturbed) {
            let host = lab.host_number(&why.subject)?;
            ensure!(self.disturbed.contains(&host), "nobody disturbed host {host}: {said}");
            return Ok(host);
        }
        let failed = status.hosts.iter().find(|host| host.phase == HostPhase::Failed);
        let failed = failed.with_context(|| format!("halted, and no host failed: {said}"))?;
        let host = lab.host_number(&failed.host)?;
        if let Some(SequenceState::Refused { code: Code::NodeDown, .. }) = &failed.sequence
            && self.disturbed.contains(&host)
        {
            return Ok(host);
        }
        let Some((end, place)) = self.back.get(&host) else {
            bail!("it must succeed automatically, but: {said}");
        };
        let code = match &failed.sequence {
            Some(SequenceState::Undone { code, .. }) => *code,
            // The power went before the first node was stopped: there was nothing to undo.
            Some(SequenceState::Refused { code, .. }) if *end == CellOutcome::TurnsBack => *code,
            _ => bail!("after {place} it must come back with the old version, but: {said}"),
        };
        let by_restart = code == Code::HostRestarted;
        ensure!(
            by_restart == (*end == CellOutcome::TurnsBack),
            "after {place}, another reason: {said}"
        );
        ensure!(status.waiting.iter().any(|it| it.code == code), "it does not say why: {said}");
        Ok(host)
    }

    pub(super) fn record_resumed(&mut self, host: u8) {
        self.back.remove(&host);
    }

    /// Fails if an expected outcome has not occurred.
    pub(super) fn ensure_all_met(&self) -> anyhow::Result<()> {
        ensure!(
            self.back.is_empty(),
            "these never came back with the old version: {:?}",
            self.back
        );
        Ok(())
    }
}
