//! Turns the stored state of any released format into today's.
//!
//! A step goes by what it finds, not by the format's number: a release stored the rollouts of its
//! predecessors as they were. So a state that is migrated already stays as it is.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    ClusterId, Code, Remedy, RolloutId, Token,
    reason::{Reason, Responsible},
    rollout::RolloutState,
    temporary_settings::{TemporarySetting, merge_changes},
    text::Attribution,
    ways_out::{halt_remedy, repair_command},
};
use serde::Deserialize;
use serde_json::Value;

use crate::{
    state::StagingProgress,
    state::{
        DesiredTemporarySettings, Failure, Halt, HostRun, Rollout, State, UpgradeRecord,
        code_policy::code_policy, read_back::ReadBackPurpose,
    },
};

/// The fields that today's types have lost.
#[derive(Deserialize)]
struct FormerState {
    rollouts: BTreeMap<RolloutId, FormerHalt>,
    #[serde(default)]
    failures: BTreeMap<ClusterId, FormerFailures>,
}

#[derive(Deserialize)]
struct FormerHalt {
    halted: Option<Reason>,
    /// From format 15 on.
    halted_ms: Option<u64>,
    /// From format 15 on.
    halt_causes: Option<Vec<Reason>>,
    /// In format 14: what the checks saw during the halt.
    halt_cause: Option<LaterCause>,
    /// In format 14: what the rollout waited for when it halted.
    #[serde(default)]
    slow_at_halt: Vec<Reason>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum LaterCause {
    /// The first cause, or another failure that has outlasted it.
    Standing(Reason),
    Gone,
}

#[derive(Deserialize)]
struct FormerFailures {
    versions: Vec<FormerFailure>,
}

/// Up to format 15 a version had one entry, and only the codes of its other failures.
#[derive(Deserialize)]
struct FormerFailure {
    #[serde(default)]
    other_codes: BTreeSet<Code>,
}

/// Up to format 3 one host agent changed a setting on every controller, and this was stored for it.
#[derive(Deserialize)]
struct Debt {
    cluster: ClusterId,
    rollout: RolloutId,
    token: Token,
    effect: TemporarySetting,
}

/// Reads the JSON of a state that an older build has stored.
///
/// Needed up to format 18.
pub fn migrate(mut stored: Value) -> serde_json::Result<State> {
    let debts = take_debts(&mut stored)?;
    stored.get_mut("fleet").into_iter().try_for_each(parse_skips)?;
    let former = FormerState::deserialize(&stored)?;
    let mut state = State::deserialize(stored)?;

    for debt in debts {
        adopt_debt(&mut state, debt);
    }
    for (id, halt) in former.rollouts {
        let Some(rollout) = state.rollouts.get_mut(&id) else { continue };
        adopt_halt(rollout, halt);
        adopt_loss(rollout);
        // Up to format 15, alarms were among the waits.
        rollout.waiting.retain(|why| !code_policy(why.code).is_alarm);
        parse_remedies(rollout);
        rollout.hosts.iter_mut().for_each(parse_finding);
    }
    for (cluster, failures) in &former.failures {
        expand_failures(&mut state, cluster, &failures.versions);
    }
    for cluster in state.clusters() {
        infer_upgrade_record(&mut state, &cluster);
    }
    Ok(state)
}

/// Takes the debts out, and drops their orders, which no host agent accepts.
fn take_debts(stored: &mut Value) -> serde_json::Result<Vec<Debt>> {
    fn members<'a>(
        parent: &'a mut Value,
        key: &str,
    ) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        parent
            .get_mut(key)
            .and_then(Value::as_object_mut)
            .into_iter()
            .flat_map(|it| it.values_mut())
    }
    for outbox in members(stored, "hosts").flat_map(|host| members(host, "outboxes")) {
        if let Some(orders) = outbox.get_mut("pending").and_then(Value::as_array_mut) {
            orders.retain(|order| order.get("kind").is_none_or(|kind| kind != "debt"));
        }
    }

    let Some(debts) = stored.get_mut("debts").filter(|it| it.is_array()) else {
        return Ok(Vec::new());
    };
    Vec::deserialize(std::mem::replace(debts, Value::Object(serde_json::Map::new())))
}

/// Up to format 18 a cluster that was left out of a fleet rollout had `NAME: REASON`.
fn parse_skips(stored: &mut Value) -> serde_json::Result<()> {
    let members = stored.get_mut("members").and_then(Value::as_object_mut);
    let members = members.into_iter().flat_map(|it| it.values_mut());
    for skipped in members.filter_map(|it| it.get_mut("skipped")) {
        if let Some(text) = skipped.as_str() {
            *skipped = serde_json::to_value(Attribution::parse_stored(text))?;
        }
    }
    match stored {
        Value::Object(fields) => fields.values_mut().try_for_each(parse_skips),
        Value::Array(items) => items.iter_mut().try_for_each(parse_skips),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

/// Every host agent restores its own controller.
fn adopt_debt(state: &mut State, debt: Debt) {
    let DesiredTemporarySettings { asked, rollout } =
        state.temporary.entry(debt.cluster).or_default();
    // Version 1 would mean that nothing was changed before.
    asked.version = 2;
    asked.lock = Some(debt.token);
    *rollout = Some(debt.rollout);
    merge_changes(&mut asked.changes, [debt.effect]);
}

fn adopt_halt(rollout: &mut Rollout, former: FormerHalt) {
    if rollout.halt != Halt::default() {
        return;
    }
    let FormerHalt { halted, halted_ms, halt_causes, halt_cause, slow_at_halt } = former;
    // A halt of format 14 that lasted into a later one has them, and no time.
    let has_causes = halt_causes.is_some();
    rollout.halt =
        Halt { reason: halted, at_ms: halted_ms, causes: halt_causes.unwrap_or_default() };
    if rollout.state != RolloutState::Halted || halted_ms.is_some() {
        return;
    }

    rollout.halt.at_ms = rollout.waiting_since_ms.or(Some(rollout.started_ms));
    if !rollout.records_failures() {
        return;
    }
    if !has_causes {
        rollout.halt.causes = match halt_cause {
            Some(LaterCause::Gone) => Vec::new(),
            Some(LaterCause::Standing(why)) => former_causes(rollout, Some(why), slow_at_halt),
            None => former_causes(rollout, None, slow_at_halt),
        };
    }
    replace_advice(rollout);
}

/// Up to format 14 a halt stored a list of commands. That for lost rows still holds.
fn replace_advice(rollout: &mut Rollout) {
    let Some(halt) = rollout.halt.reason.as_mut().filter(|why| why.code != Code::CanaryLoss) else {
        return;
    };
    let remedy = halt_remedy(&rollout.cluster);
    for copy in rollout.waiting.iter_mut().chain(&mut rollout.halt.causes).filter(|it| *it == halt)
    {
        copy.remedy.clone_from(&remedy);
    }
    halt.remedy = remedy;
}

/// Up to format 18 a remedy was only a text.
fn parse_remedies(rollout: &mut Rollout) {
    let repair = repair_command(&rollout.cluster);
    let Halt { reason, causes, .. } = &mut rollout.halt;
    for why in rollout.waiting.iter_mut().chain(reason).chain(causes) {
        let text = why.remedy.to_string();
        let (promise, advice) = text.split_once("; ").unwrap_or((&text, ""));
        if why.code.responsible() == Responsible::Automatic && promise.contains("automatically") {
            why.remedy = Remedy::automatic(promise);
            if !advice.is_empty() {
                why.add_advice(advice);
            }
        }
        if text.contains(&repair) && !why.remedy.names_command(&repair) {
            why.remedy = why.remedy.clone().with_command(repair.clone());
        }
    }
}

/// Up to format 18 what a host's loader had refused was only the first sentence of a message.
fn parse_finding(run: &mut HostRun) {
    if let StagingProgress::Failed { code: Code::MayNotRestart, message, finding } =
        &mut run.staging
        && finding.is_empty()
    {
        message.split(". ").next().unwrap_or_default().clone_into(finding);
    }
}

/// A later cause may have replaced the first one without a new check, so the first counts until its
/// check passes.
fn former_causes(rollout: &Rollout, later: Option<Reason>, waits: Vec<Reason>) -> Vec<Reason> {
    let first =
        rollout.pending_failure().filter(|it| later.as_ref().is_none_or(|why| why.code != it.code));
    let failing = rollout.waiting.iter().filter(|why| code_policy(why.code).fails_clients());
    first.cloned().into_iter().chain(later).chain(waits).chain(failing.cloned()).collect()
}

/// Up to format 10 only the last read-back had a loss, and named the host after which it was found.
fn adopt_loss(rollout: &mut Rollout) {
    let Some(loss) = rollout.canary.loss() else { return };
    rollout.loss.get_or_insert(loss);
    if let ReadBackPurpose::AfterHost(key) = &rollout.canary.purpose
        && let Some((host, _)) = key.split_once(':')
        && let Some(run) = rollout.hosts.iter_mut().find(|run| run.host.as_str() == host)
    {
        run.check_failed = true;
    }
}

/// Gives each code of a cluster's failures an entry of its own.
fn expand_failures(state: &mut State, cluster: &ClusterId, former: &[FormerFailure]) {
    let Some(mut failures) = state.failures.get(cluster).cloned() else { return };
    let has_all_entries = failures.hosts.values().all(|it| !it.entries.is_empty())
        && former.iter().all(|it| it.other_codes.is_empty());
    if has_all_entries {
        return;
    }

    for record in failures.hosts.values_mut().filter(|it| it.entries.is_empty()) {
        record.entries = expand(state, cluster, &record.failure, &record.codes);
    }
    let versions = failures.versions.iter().zip(former);
    failures.versions =
        versions.flat_map(|(it, former)| expand(state, cluster, it, &former.other_codes)).collect();

    // A version's entry named only one of the hosts that have failed with it.
    let is_of_other_host = |entry: &&Failure| {
        failures.versions.iter().any(|it| it.is_of(&entry.version) && it.host != entry.host)
    };
    let host_entries = failures.hosts.values().flat_map(|record| &record.entries);
    let missing_entries = Vec::from_iter(host_entries.filter(is_of_other_host).cloned());
    failures.versions.extend(missing_entries);
    state.failures.insert(cluster.clone(), failures);
}

/// Splits a stored failure into one entry per code. Each keeps the rollout and the cause, so that
/// existing consents still cover it. Its evidence comes from a retained rollout, if there is one.
fn expand(
    state: &State,
    cluster: &ClusterId,
    stored: &Failure,
    codes: &BTreeSet<Code>,
) -> Vec<Failure> {
    let rollouts = state.upgrades_to(cluster, &stored.version);
    let to_entry = |code: &Code| {
        let cause = rollouts.iter().flat_map(|it| &it.halt.causes).find(|why| why.code == *code);
        let evidence = cause.map_or_else(
            || code.title().to_owned(),
            |why| format!("{}: {}", why.subject, why.evidence),
        );
        Failure { code: *code, node: None, evidence, ..stored.clone() }
    };
    codes.iter().filter(|it| **it != stored.code).map(to_entry).chain([stored.clone()]).collect()
}

/// Up to format 12 the target of a rollback follows from the last upgrade.
fn infer_upgrade_record(state: &mut State, cluster: &ClusterId) {
    if state.upgrades.contains_key(cluster) || state.detached_upgrades.contains_key(cluster) {
        return;
    }
    let has_upgraded = |rollout: &&Rollout| {
        rollout.cluster == *cluster
            && rollout.plan.kind().is_upgrade()
            && rollout.hosts.iter().any(HostRun::has_started_target)
    };
    let last = state.rollouts.values().filter(has_upgraded).max_by_key(|it| it.started_ms);
    if let Some(record) = last.and_then(|it| UpgradeRecord::after(state, None, &it.plan)) {
        state.upgrades.insert(cluster.clone(), record);
    }
}
