//! Records failures at the moments that [`crate::state::code_policy`] names.

use std::collections::BTreeSet;

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, RolloutId, host::MemoryObject,
    host_sequence::SequenceState, plan::Plan, reason::Reason, rollout::RolloutState, step::Step,
    text::truncate_foreign,
};

use crate::{
    advice::data_loss,
    apply::Applier,
    state::{
        FailedHost, Failure, FailureCause, HostRun, Rollout, State, VERSIONS_MAX,
        code_policy::{Cause, Recording, code_policy},
    },
};

/// What is known of a failure beyond its code.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Circumstance {
    Ordinary,
    FailedStart,
    CleanExit,
}

pub(crate) fn is_failed_start(step: Step, code: Code) -> bool {
    step.is_past_first_start() && code_policy(code).is_recorded(Recording::AtFailedStart)
}

/// Finds the host and node that a verdict is about. The site check names neither, so it counts
/// against the host that came up last.
fn find_subject<'a>(
    rollout: &'a Rollout,
    why: &Reason,
) -> Option<(&'a HostId, Option<&'a NodeAlias>)> {
    if why.code == Code::SiteCheckFailed {
        let started_runs = rollout.upgraded_hosts().filter(|run| run.started_ms.is_some());
        let last_run: Option<&HostRun> = started_runs.max_by_key(|run| run.token);
        let host = last_run.map(|run| &run.host).or_else(|| rollout.plan.soak_first.first())?;
        return Some((host, None));
    }
    rollout.plan.hosts.iter().find_map(|host| {
        let node = host.nodes.iter().find(|node| why.is_about(&node.alias))?;
        Some((&host.host, Some(&node.alias)))
    })
}

/// Whether a verdict is known to have another cause than the new version.
pub(crate) fn spares_version(rollout: &Rollout, why: &Reason) -> bool {
    let is_spared = match find_subject(rollout, why) {
        None => why.code == Code::SiteCheckFailed,
        Some((_, node)) => node.is_some_and(|node| {
            let is_down = matches!(why.code, Code::NodeExited | Code::NodeDown);
            (why.code == Code::NotServing && rollout.failed_before(node))
                || (is_down && rollout.exits_on_full_volume.contains(node))
        }),
    };
    is_spared && rollout.records_failures()
}

/// Whether a plan only soaks failed hosts, in the version that they ran before they failed.
fn only_checks_undo(state: &State, plan: &Plan) -> bool {
    let previous_version = |host: &HostId| {
        let rollout_id = &state.failed_host(&plan.cluster, host)?.failure.rollout;
        state.rollouts.get(rollout_id)?.plan.host(host)?.from.as_ref()
    };
    plan.is_repair()
        && plan.hosts.iter().all(|host| host.already_done)
        && plan
            .repair
            .iter()
            .all(|host| previous_version(host).is_some_and(|it| it.has_same_numbers(&plan.target)))
        && state.failed_version(&plan.cluster, &plan.target).is_none()
}

/// Whether a restart is the repair of a failed upgrade. What fails in it is further evidence
/// against the version.
fn restarts_failed_upgrade(state: &State, plan: &Plan, failure: &Failure) -> bool {
    let Some(record) = state.failed_host(&plan.cluster, &failure.host) else { return false };
    let mut version_entries =
        state.version_entries(&plan.cluster).iter().filter(|it| it.is_of(&failure.version));
    plan.kind().is_restart()
        && version_entries.any(|entry| record.entries().iter().any(|it| it.is_same_entry(entry)))
}

/// An entry that is there already moves to the newer rollout, so that no earlier consent covers it.
fn add_entry(entries: &mut Vec<Failure>, failure: &Failure) {
    entries.retain(|it| !it.is_same_entry(failure) || it.rollout == failure.rollout);
    if !entries.iter().any(|it| it.is_same_entry(failure)) {
        entries.push(failure.clone());
    }
}

impl Applier<'_> {
    /// Records what has halted a rollout. Other nodes that fail their probes are among its waits.
    pub(crate) fn record_halt_failures(&mut self, id: &RolloutId, why: &Reason) {
        if code_policy(why.code).is_recorded(Recording::AtHalt) {
            self.record_verdict(id, why);
            self.record_waits(id, |code| code_policy(code).fails_clients());
        }
    }

    /// Called before a rollout changes its state.
    pub(crate) fn update_failures(&mut self, id: &RolloutId, new_state: RolloutState) {
        self.update_halt_causes(id, new_state);
        if new_state.is_final() {
            self.record_lost_rows(id);
        }
        if new_state == RolloutState::Succeeded {
            self.clear_proven_version(id);
        }
    }

    pub(crate) fn record_waits(&mut self, id: &RolloutId, is_counted: impl Fn(Code) -> bool) {
        let waits = self.state.rollouts.get(id).map(|it| it.waiting.clone()).unwrap_or_default();
        for why in waits.iter().filter(|why| is_counted(why.code)) {
            self.record_verdict(id, why);
        }
    }

    /// Called when a rollout ends, and when a later read-back finds that it has lost rows.
    pub(crate) fn record_lost_rows(&mut self, id: &RolloutId) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        if let Some(why) =
            data_loss::vanished_table(rollout).or_else(|| data_loss::lost_rows(rollout))
        {
            self.record_standing(id, &why);
        }
    }

    /// Records an unresolved reason as a failure. If the reason names no node, it counts against
    /// the host that was started last.
    pub(crate) fn record_standing(&mut self, id: &RolloutId, why: &Reason) {
        let rollout = self.state.rollouts.get(id);
        let Some((rollout, last_host)) = rollout.and_then(|it| Some((it, it.last_started_host()?)))
        else {
            return;
        };
        if find_subject(rollout, why).is_some() {
            self.record_verdict(id, why);
            return;
        }

        let host = last_host.clone();
        let has_failed_start = rollout.has_failed_start();
        // The subject of a failed step is its host.
        let evidence = if has_failed_start {
            why.evidence.clone()
        } else {
            format!("{}: {}", why.subject, why.evidence)
        };
        let why = Reason::new(why.code, "", evidence, "");
        let circumstance =
            if has_failed_start { Circumstance::FailedStart } else { Circumstance::Ordinary };
        self.record_failure(id, &host, None, &why, circumstance);
    }

    pub(crate) fn record_verdict(&mut self, id: &RolloutId, why: &Reason) {
        let Some(rollout) = self.state.rollouts.get(id) else { return };
        let Some((host, node)) = find_subject(rollout, why) else { return };
        // An old node shows only what the upgrade of another host may have caused.
        let is_old = rollout.upgraded_hosts().all(|run| run.host != *host);
        let host = rollout.last_started_host().filter(|_| is_old).unwrap_or(host).clone();
        self.record_failure(id, &host, node.cloned(), why, Circumstance::Ordinary);
    }

    pub(crate) fn record_clean_exit(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        node: &NodeAlias,
        why: &Reason,
    ) {
        self.record_failure(id, host, Some(node.clone()), why, Circumstance::CleanExit);
    }

    /// Records a failure if `sequence` shows a failed start, even one that was undone.
    pub(crate) fn record_failed_start(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        sequence: &SequenceState,
    ) {
        if let SequenceState::Failed { step, code, message, .. }
        | SequenceState::Undone { step, code, message, .. } = sequence
            && is_failed_start(*step, *code)
        {
            if !code_policy(*code).is_obstructed_start()
                && self.state.rollouts.get(id).is_some_and(|it| it.plan.kind().is_rollback())
                && let Some(run) = self.run_mut(id, host)
            {
                run.rollback_start_failed = true;
            }

            self.record_failure(
                id,
                host,
                None,
                &Reason::new(*code, "", message, ""),
                Circumstance::FailedStart,
            );
        }
    }

    /// Records a failure against the host, against the version, or against both.
    fn record_failure(
        &mut self,
        id: &RolloutId,
        host: &HostId,
        node: Option<NodeAlias>,
        why: &Reason,
        circumstance: Circumstance,
    ) {
        let Some(rollout) = self.state.rollouts.get(id).filter(|it| it.records_failures()) else {
            return;
        };
        let Some(registration) = self.state.hosts.get(host) else { return };
        // A dead host needs no repair, but its nodes' failures still count against the version.
        let is_dead = registration.declared_dead.is_some();
        if is_dead && code_policy(why.code).cause != Cause::Node {
            return;
        }

        let is_doubtful = is_cause_doubtful(rollout, host, node.as_ref(), why)
            || circumstance == Circumstance::CleanExit;
        let failure = Failure {
            rollout: id.clone(),
            host: host.clone(),
            version: rollout.plan.target_of(host).clone(),
            at_ms: self.at_ms,
            code: why.code,
            node: node.clone(),
            evidence: truncate_foreign(&why.evidence).into_owned(),
            cause: if is_doubtful { FailureCause::Unknown } else { FailureCause::of(why.code) },
            spares_host: rollout.is_old_node_down(why),
        };

        let blames_version = self.counts_against_version(rollout, &failure, why);
        if failure.spares_host || is_dead {
            if blames_version {
                self.insert_version_failure(&rollout.cluster.clone(), &failure);
            }
            return;
        }

        // A failed start counts for all nodes of the host, because the later ones were never tried.
        let host_plan = rollout.plan.host(host);
        let unstarted = host_plan
            .filter(|_| circumstance == Circumstance::FailedStart)
            .into_iter()
            .flat_map(|it| &it.nodes);
        let nodes: Vec<NodeAlias> = unstarted.map(|it| it.alias.clone()).chain(node).collect();

        // If in-memory objects were lost, record those that should have survived the restart.
        let lacks_memory = code_policy(why.code).lacks_objects();
        let mut memory =
            if lacks_memory { objects_meant_to_survive(rollout, host) } else { Vec::new() };

        let record = self.insert_failure(&rollout.cluster.clone(), failure, blames_version);
        record.nodes.extend(nodes);
        memory.retain(|it| !record.memory.contains(it));
        record.memory.extend(memory);

        if let Some(run) = self.run_mut(id, host) {
            run.has_failed = true;
        }
    }

    /// Whether a failure is recorded against the version that the rollout starts.
    fn counts_against_version(&self, rollout: &Rollout, failure: &Failure, why: &Reason) -> bool {
        let tries_version = rollout.plan.kind().is_upgrade()
            || restarts_failed_upgrade(self.state, &rollout.plan, failure);
        tries_version
            && !code_policy(why.code).spares_version
            && !spares_version(rollout, why)
            && !only_checks_undo(self.state, &rollout.plan)
    }

    fn insert_version_failure(&mut self, cluster: &ClusterId, failure: &Failure) {
        let failed_versions = self.state.failed_versions(cluster);
        let is_full = failed_versions.len() >= VERSIONS_MAX
            && !failed_versions.iter().any(|it| it.is_of(&failure.version));
        let evicted = failed_versions.first().filter(|_| is_full).map(|it| it.version.clone());

        let entries = &mut self.state.failures.entry(cluster.clone()).or_default().versions;
        entries.retain(|it| evicted.as_ref().is_none_or(|version| !it.is_of(version)));
        add_entry(entries, failure);
    }

    pub(crate) fn insert_failure(
        &mut self,
        cluster: &ClusterId,
        failure: Failure,
        blames_version: bool,
    ) -> &mut FailedHost {
        if blames_version {
            self.insert_version_failure(cluster, &failure);
        }

        let hosts = &mut self.state.failures.entry(cluster.clone()).or_default().hosts;
        let record = hosts.entry(failure.host.clone()).or_insert_with(|| FailedHost {
            failure: failure.clone(),
            entries: Vec::new(),
            nodes: BTreeSet::new(),
            codes: BTreeSet::new(),
            memory: Vec::new(),
            left_down: None,
        });

        record.codes.insert(failure.code);
        add_entry(&mut record.entries, &failure);
        if record.failure.rollout != failure.rollout {
            record.failure = failure;
        }
        record
    }
}

/// Whether a failure may have nothing to do with the host: the node is another host's, or the lost
/// rows have another explanation.
fn is_cause_doubtful(
    rollout: &Rollout,
    host: &HostId,
    node: Option<&NodeAlias>,
    why: &Reason,
) -> bool {
    let host_plan = rollout.plan.host(host);
    let is_foreign =
        |node: &NodeAlias| host_plan.iter().flat_map(|it| &it.nodes).all(|it| it.alias != *node);
    // Lost rows prove nothing if somebody may have dropped the canary's table.
    let may_be_dropped_table = why.code == Code::CanaryLoss && rollout.canary.table_vanished;
    node.is_some_and(is_foreign) || may_be_dropped_table
}

/// A host's in-memory objects that were provided for, and whose loss is not accepted or excused.
fn objects_meant_to_survive(rollout: &Rollout, host: &HostId) -> Vec<MemoryObject> {
    let mut memory = rollout.plan.host(host).map(|it| it.memory.clone()).unwrap_or_default();
    memory.retain(|object| {
        let name = object.loss_name();
        let is_excused =
            |run: &HostRun| run.was_gone_before_stop(&name) || run.missing_objects.contains(&name);
        object.survives_restart
            && !rollout.plan.accepted_losses.contains(&name)
            && !rollout.host(host).is_some_and(is_excused)
    });
    memory
}
