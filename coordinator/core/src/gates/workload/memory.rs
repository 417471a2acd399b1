//! The check of what is only in memory (S13), and its two consents.
//!
//! `--accept-loss` permits the stop and excuses the absence. `--expect-back` only permits the stop.
//! What the objects hold is judged in `row_loss`.

use std::{borrow::Cow, cell::LazyCell, collections::BTreeSet};

use grayfin_types::{
    ClusterId, Code, HostId, NodeAlias, ObjectKind,
    caveats::SkipReason,
    consent::Consent,
    host::{HostFacts, MemoryObject},
    ids::NodeRole,
    memory::{
        ObjectList, SHORT_JOBS, UNGROUPED_MAX, describe_objects, is_job_name, is_shared_kind,
    },
    plan::{HostPlan, Plan},
    reason::{CheckDecision, CheckReport, Observed, Reason},
    rule::check_rule,
    text::{join_names, pluralize, shell_quote},
    vouch::VouchedFact,
};

use crate::gates::{
    Gate, GateInput, GatePhase, GateResult, Note, check_each_host, evidence,
    remedies::accept_loss_remedy,
    workload::{
        object_lists::{self, Field, objects},
        pipelines, row_loss,
    },
};
use crate::state::State;

pub(in crate::gates) fn memory_loss(input: &GateInput<'_>) -> GateResult {
    let consent = consent(input);
    let expectation = LazyCell::new(|| Expectation::new(input));
    let mut findings = check_each_host(input, |host, facts, findings| {
        if input.phase != GatePhase::After {
            for object in objects_at_risk(input, facts, consent.as_deref()) {
                let why = at_risk_reason(input, object);
                let why = match input.request {
                    Some(_) => why.with_consent(expectation.consent_for(object)),
                    None => why,
                };
                findings.block_at_start(input, why);
            }
        }
        ensure_listed(input, host, facts)
    });

    if input.phase != GatePhase::After {
        findings.blocks.extend(row_loss::refusal(input));
    }
    if input.phase == GatePhase::Start {
        findings.list_all();
    } else if input.phase == GatePhase::After {
        let restored = evidence::verdict(input, Gate::MemoryLoss);
        findings.blocks.extend(restored.blocks);
        findings.waits.splice(..0, restored.waits);
    }
    findings.note = check_note(input, consent.as_deref());
    pipelines::check_graph_state(input, &mut findings);
    Ok(findings)
}

/// Fails if the host's list may lack objects.
fn ensure_listed(input: &GateInput<'_>, host: &HostId, facts: &HostFacts) -> Result<(), Reason> {
    let Observed::Unknown(why) = &facts.memory else { return Ok(()) };

    // Gaps are excused on unstable nodes only. The host agent checks again before the stop.
    let is_excused = facts.partial_memory.as_ref().is_some_and(|inventory| {
        let unstable = input.unstable_nodes();
        inventory.gaps.iter().all(|gap| unstable.contains(&gap.node))
    });
    if is_excused || input.is_vouched(host, VouchedFact::Memory) {
        return Ok(());
    }

    let unknown = GateInput::unknown_host_fact(host, "what lives only in memory", why);
    Err(input.offer_vouch(host, VouchedFact::Memory, unknown))
}

/// Whether `--expect-back` is for this object.
fn is_unmentioned(object: &MemoryObject) -> bool {
    !object.survives_restart && !object.is_batch_job()
}

/// The nodes that have such objects, and no startup script that could create them.
fn nodes_without_script(facts: &HostFacts) -> impl Iterator<Item = &NodeAlias> {
    let has_objects = |node: &&NodeAlias| {
        facts.known_memory().iter().any(|it| it.node == **node && is_unmentioned(it))
    };
    facts.nodes_without_script.iter().flatten().filter(has_objects)
}

/// The list that a new consent would cover. Accepted losses stay in it, so that they do not change
/// its digest.
fn current_list(input: &GateInput<'_>) -> ObjectList {
    object_lists::list_of(input.cluster, objects(input).filter(|it| is_unmentioned(it)))
}

const EXPECTED_BACK: Field = |plan| plan.expected_back.as_ref();

/// The objects that the operator expects back after a restart (`--expect-back`).
fn consent<'a>(input: &GateInput<'a>) -> Option<Cow<'a, ObjectList>> {
    let digests = input.request.into_iter().flat_map(|it| &it.expect_back);
    let digests = Vec::from_iter(digests.map(String::as_str).filter(|it| !is_job_name(it)));
    object_lists::resolve(input, EXPECTED_BACK, &digests, || current_list(input))
}

/// The old batch jobs that the operator expects back. A repair inherits them.
pub(crate) fn expected_jobs(input: &GateInput<'_>) -> Vec<String> {
    if let Some(rollout) = input.rollout {
        return rollout.plan.expected_jobs.clone();
    }
    let named = input.request.into_iter().flat_map(|it| &it.expect_back);
    let inherited = input.repaired_plans().flat_map(|it| &it.expected_jobs);
    let jobs = BTreeSet::from_iter(named.filter(|it| is_job_name(it)).chain(inherited));
    jobs.into_iter().cloned().collect()
}

/// What a plan stores, and repairs inherit: no accepted loss, but the earlier names of the hosts
/// that stay up.
pub(crate) fn consent_to_store(input: &GateInput<'_>, hosts: &[HostPlan]) -> Option<ObjectList> {
    let mut consent = consent(input)?.into_owned();
    if let Some(earlier) = object_lists::stored(input.state, input.cluster, EXPECTED_BACK).next() {
        for host in hosts.iter().filter(|it| it.already_done) {
            consent.names.extend(earlier.for_nodes(&host.nodes, &[]).names);
        }
    }
    consent.names.retain(|name| !input.accepted_losses.contains(name));
    Some(consent)
}

pub(crate) fn is_expected(object: &MemoryObject, consent: Option<&ObjectList>) -> bool {
    object.survives_restart || consent.is_some_and(|it| it.names.contains(&object.loss_name()))
}

/// Chooses between the two consents for an object that no script mentions.
struct Expectation {
    /// `None` if it would cover an engine or the like on a node that may have no startup script.
    digest: Option<String>,
    returned: BTreeSet<String>,
}

impl Expectation {
    fn new(input: &GateInput<'_>) -> Self {
        let returned = returned_objects(input.state, input.cluster);
        let may_be_recreated = |facts: &HostFacts| {
            let mut objects = facts.known_memory().iter().filter(|it| {
                is_unmentioned(it)
                    && !is_shared_kind(&it.kind)
                    && !input.accepted_losses.contains(&it.loss_name())
            });
            let without_script = facts.nodes_without_script.as_ref();
            objects.all(|object| without_script.is_some_and(|it| !it.contains(&object.node)))
        };
        let mut hosts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
        Self { digest: hosts.all(may_be_recreated).then(|| current_list(input).digest), returned }
    }

    /// Shared tables and dictionaries are mostly made by hand, so they are given up unless they
    /// came back last time. Other objects are expected back.
    fn consent_for(&self, object: &MemoryObject) -> Consent {
        let name = object.loss_name();
        let is_expected = !object.is_batch_job()
            && (!is_shared_kind(&object.kind) || self.returned.contains(&name));
        let digest = self.digest.clone().filter(|_| is_expected);
        digest.map_or(Consent::Loss(name), Consent::ExpectBack)
    }
}

fn objects_at_risk<'a>(
    input: &GateInput<'_>,
    facts: &'a HostFacts,
    consent: Option<&ObjectList>,
) -> Vec<&'a MemoryObject> {
    // The host agent waits for young jobs just before the stop. By then they have other IDs.
    let objects =
        facts.known_memory().iter().filter(|it| !it.is_young_job(input.policy.job_wait_ms));
    let expected_jobs = expected_jobs(input);
    let is_expected = |it| is_expected(it, consent) || expected_jobs.contains(&it.loss_name());
    let is_accepted = |object: &MemoryObject| {
        check_rule("loss-accepted", input.accepted_losses.contains(&object.loss_name()))
    };
    objects.filter(|it| !is_expected(it) && !is_accepted(it)).collect()
}

fn at_risk_reason(input: &GateInput<'_>, object: &MemoryObject) -> Reason {
    let name = object.loss_name();
    let accept = accept_loss_remedy(input, &name);
    if object.is_batch_job() {
        let evidence = object.user.as_ref().map_or_else(
            || "this batch job is running: a restart ends it".to_owned(),
            |user| format!("this batch job of `{user}` is running: a restart ends it"),
        );
        let mut remedy = format!("wait for its end, or accept the loss with {accept}");
        if input.rollout.is_none() {
            let name = shell_quote(&name);
            remedy = format!(
                "{remedy}. Only if a startup script submits it again: `--expect-back {name}`"
            );
        }
        return Reason::new(Code::MemoryLoss, name, evidence, remedy);
    }

    Reason::new(
        Code::MemoryLoss,
        name,
        "it exists only in memory, and was not found in the startup scripts",
        format!("have startup.dos create it, or accept the loss with {accept}"),
    )
}

/// Offers `--expect-back` in a plan's findings, where many objects become one reason. Returns the
/// digest that the rollout needs, or has.
pub(crate) fn offer_consent(input: &GateInput<'_>, findings: &mut [CheckReport]) -> Option<String> {
    let consent_digest = consent(input).map(|it| it.digest.clone());
    let finding = findings.iter_mut().find(|it| it.gate == Gate::MemoryLoss)?;
    let CheckDecision::Block { reasons } = &mut finding.decision else { return consent_digest };

    let list = current_list(input);
    let (mut uncovered, others): (Vec<Reason>, Vec<Reason>) =
        std::mem::take(reasons).into_iter().partition(|why| list.names.contains(&why.subject));
    let is_needed = !uncovered.is_empty() && finding.overridden.is_none();
    let request = input.repeat_request();
    let is_routine = request.expect_back.is_empty()
        && !request.for_fleet
        && did_all_come_back(input, uncovered.iter().map(|why| &why.subject));

    if is_routine && !uncovered.is_empty() {
        let count = pluralize(uncovered.len(), "object");
        let digest = &list.digest;
        let evidence = format!("{count} only in memory; all came back last time");
        let remedy = format!("add `--expect-back {digest}`");
        uncovered = vec![Reason::new(Code::MemoryLoss, input.cluster.as_str(), evidence, remedy)];
    } else {
        if uncovered.len() > UNGROUPED_MAX {
            uncovered = vec![merge_reasons(input, &uncovered)];
        }
        if let Some(first) = uncovered.first_mut() {
            let offer = describe_offer(input, &list.digest);
            first.remedy = format!("{offer}. Otherwise, {remedy}", remedy = first.remedy).into();
        }
    }

    *reasons = [uncovered, others].concat();
    if is_needed { Some(list.digest) } else { consent_digest }
}

fn did_all_come_back<'n>(
    input: &GateInput<'_>,
    mut names: impl Iterator<Item = &'n String>,
) -> bool {
    // The scripts may have been removed since.
    let mut facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let returned = returned_objects(input.state, input.cluster);
    facts.all(|it| nodes_without_script(it).next().is_none())
        && names.all(|name| returned.contains(name))
}

/// The objects that came back by themselves when their host was last restarted, whether they were
/// expected or given up. In a halt somebody may have created them by hand.
fn returned_objects(state: &State, cluster: &ClusterId) -> BTreeSet<String> {
    let mut returned = BTreeSet::new();
    for host in state.hosts_of(cluster).map(|it| &it.host) {
        let rollouts = state.rollouts.values();
        let rollouts =
            rollouts.filter(|it| it.cluster == *cluster && it.plan.kind().controls_nodes());
        let runs = rollouts.filter_map(|rollout| Some((rollout, rollout.host(host)?)));
        let restarts = runs.filter(|(_, run)| run.gone_before_stop.is_some());
        let Some((last, run)) = restarts.max_by_key(|(_, run)| run.token) else { continue };
        let was_compared =
            run.soaked && run.vouches.is_empty() && !last.plan.is_overridden(Gate::MemoryLoss);
        if !was_compared || last.halt.at_ms.is_some() {
            continue;
        }

        let Some(HostPlan { memory, nodes, .. }) = last.plan.host(host) else { continue };
        // A controller that follows after its restart may list nothing.
        let skips_controllers = last.caveats.not_checked.contains_key(&SkipReason::LoginRefused);
        let is_unlisted = |object: &&MemoryObject| {
            skips_controllers
                && nodes.iter().any(|it| it.alias == object.node && it.role == NodeRole::Controller)
        };
        let names = memory.iter().filter(|it| !is_unlisted(it)).map(MemoryObject::loss_name);
        returned
            .extend(names.filter(|it| !run.has_lacked(it) && !last.caveats.given_up.contains(it)));
    }
    returned
}

fn merge_reasons(input: &GateInput<'_>, reasons: &[Reason]) -> Reason {
    let count = reasons.len();
    let names = describe_objects(reasons.iter().map(|why| &why.subject));
    let accept = accept_loss_remedy(input, "NODE/KIND/NAME");
    Reason::new(
        Code::MemoryLoss,
        input.cluster.as_str(),
        format!(
            "{count} objects exist only in memory, and were not found in the startup scripts: \
             {names}"
        ),
        format!(
            "have startup.dos create what was made by hand, or take it out of the list with \
             {accept}; `--verbose` in the plan shows these names"
        ),
    )
}

fn describe_offer(input: &GateInput<'_>, digest: &str) -> String {
    let request = input.repeat_request();
    let action = if request.for_fleet && input.state.fleet.active().is_some() {
        // Keep the digests already given: the other clusters still need them.
        let digest = [request.expect_back, vec![digest.to_owned()]].concat().join(",");
        format!("`grayfin fleet stop`, and start again with `--expect-back {digest}`")
    } else if request.for_fleet || request.expect_back.iter().all(|it| is_job_name(it)) {
        format!("add `--expect-back {digest}`")
    } else {
        let command = request.with_expected_back(digest.to_owned()).start_command();
        format!("your digest is of another list, so start with `{command}`")
    };

    let facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let nodes = join_names(facts.flat_map(nodes_without_script));
    if !nodes.is_empty() {
        return format!(
            "there is no startup script on `{nodes}`, so a restart loses these objects. Only if \
             a hook or a unit of yours creates them all, {action}"
        );
    }
    format!(
        "check the names, above all of shared tables: a mistake loses one host's objects, and \
         then the rollout halts. If your scripts create them all, {action}"
    )
}

/// What a passed check must not hide: losses, and objects whose return is only assumed.
fn check_note(input: &GateInput<'_>, consent: Option<&ObjectList>) -> Option<Note> {
    let is_unread = |host| {
        input
            .host_facts(host)
            .is_ok_and(|it| it.memory.known().is_none() && it.known_memory().is_empty())
    };
    if !input.hosts.is_empty() && input.hosts.iter().all(is_unread) {
        return Some(Note::not_judged("what is in memory cannot be read"));
    }

    if input.phase == GatePhase::After {
        let runs = input.hosts.iter().filter_map(|host| input.rollout?.host(host));
        let missing = Vec::from_iter(runs.flat_map(|run| &run.missing_objects));
        return (!missing.is_empty()).then(|| {
            Note::remark(format!(
                "stayed missing from memory: {names}",
                names = describe_objects(missing)
            ))
        });
    }
    expected_objects_note(input, consent).map(Note::remark)
}

/// Before a restart: the objects whose loss is accepted, and those whose return is only assumed.
fn expected_objects_note(input: &GateInput<'_>, consent: Option<&ObjectList>) -> Option<String> {
    let (lost, others): (Vec<_>, Vec<_>) =
        objects(input).partition(|it| input.accepted_losses.contains(&it.loss_name()));
    let mut notes = Vec::new();
    if !lost.is_empty() {
        notes.push(format!(
            "the loss of {count} is accepted",
            count = pluralize(lost.len(), "object")
        ));
    }
    if row_loss::consent(input).is_some() {
        notes.push("the loss of rows in memory is accepted".to_owned());
    }
    let covered =
        others.iter().filter(|it| !it.survives_restart && is_expected(it, consent)).count();
    if covered > 0 {
        notes.push(format!("`--expect-back` covers {count}", count = pluralize(covered, "object")));
    }

    let facts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let followers = join_names(facts.flat_map(|it| &it.unchecked_controllers));
    if !followers.is_empty() {
        notes.push(format!(
            "the batch jobs and tables on `{followers}` are not checked: a follower refuses the login"
        ));
    }

    let mut shared = others;
    shared.retain(|it| it.survives_restart && is_shared_kind(&it.kind));
    if !shared.is_empty() && input.phase == GatePhase::Start {
        let names = describe_objects(shared.into_iter().map(MemoryObject::loss_name));
        notes.push(format!(
            "expected back only because a startup script mentions the name: {names}"
        ));
    }
    (!notes.is_empty()).then(|| notes.join("; "))
}

/// Names the consent for short jobs to a site that runs some right now.
pub(crate) fn short_jobs_note(input: &GateInput<'_>, plan: &Plan) -> Option<String> {
    let has_young_job = objects(input).any(|it| it.is_young_job(plan.policy.job_wait_ms));
    (has_young_job && !plan.ends_short_jobs() && !plan.is_overridden(Gate::MemoryLoss)).then(|| {
        format!(
            "short batch jobs are running, and a host stops only in a moment without any. If they \
             always overlap, the rollout halts, unless it has `--accept-loss {SHORT_JOBS}`"
        )
    })
}

/// Names what a plan merely expects back. Scheduled jobs are on disk.
pub(crate) fn plan_note(input: &GateInput<'_>, plan: &Plan) -> Option<String> {
    let objects = plan.hosts.iter().filter(|it| !it.already_done).flat_map(|it| &it.memory);
    let expected = objects.filter(|it| it.survives_restart && it.kind != ObjectKind::ScheduledJob);
    let mut names = Vec::from_iter(expected.map(MemoryObject::loss_name));
    names.retain(|name| !plan.accepted_losses.contains(name));

    (!names.is_empty()).then(|| {
        let count = pluralize(names.len(), "object");
        if did_all_come_back(input, names.iter()) {
            return format!("the rollout expects {count} back in memory; all came back last time");
        }
        let names = describe_objects(names);
        format!("the rollout expects {count} back in memory, and compares after each host: {names}")
    })
}
