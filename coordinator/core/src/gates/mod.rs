//! Named cluster checks with reasons. They wait where facts are unknown, stale or contradictory
//! (S9).
//!
//! Each check is one function from a [`GateInput`] to a `GateResult`. This file has the table of
//! them, which defines when each runs.

pub(crate) mod cluster;
pub(crate) mod evidence;
pub(crate) mod failures;
mod input;
pub mod new_version;
mod remedies;
pub(crate) mod request;
mod snapshot;
pub mod software;
mod unreadable;
pub(crate) mod workload;

use grayfin_types::{
    CheckName, ClusterId, Code, HostId,
    host::HostFacts,
    reason::{CheckDecision, CheckReport, Reason},
    rule::test_breaks_rule,
    text::quoted,
};

use self::{
    cluster::{after_host, availability, host_agents, node_list, replicas, restart},
    evidence::checks,
    failures::failed_hosts,
    input::GatePhase::{After, End, FirstPermit, Grant, Permit, Start},
    new_version::{last_working, latency, old_nodes, serving, site_check, stays_up},
    request::{schedule, start_options, window},
    software::{edited_files, licence, plugins, rollback, same_software},
    workload::{memory, pipelines, scheduled_jobs, traffic},
};
use crate::{
    state::{Rollout, State},
    view::View,
};

pub use crate::state::gate::Gate;
pub(crate) use cluster::after_host::{is_target, settling_times};
pub(crate) use cluster::availability::{
    has_unavailable_chunks, killable_controllers, last_copy_warning,
};
pub(crate) use cluster::host_agents::{nodes_down, unaccepted_down_nodes};
pub use input::{GateInput, GatePhase};
pub(crate) use input::{QUIET_PROBE_INTERVAL_MS, host_version};
pub(crate) use new_version::stays_up::{has_full_volume, process_changes, replaced_executables};
pub(crate) use snapshot::snapshot;
pub(crate) use software::package_of;
pub(crate) use software::plugins::mismatched_plugins;

/// How many reasons one check gives; the rest are counted.
const REASONS_MAX: usize = 10;

impl From<Gate> for CheckName {
    fn from(gate: Gate) -> Self {
        gate.check_name().clone()
    }
}

impl PartialEq<Gate> for CheckName {
    fn eq(&self, gate: &Gate) -> bool {
        self == gate.check_name()
    }
}

impl Gate {
    /// The checks that probe each upgraded node.
    pub(crate) const PROBES: [Self; 4] =
        [Self::Serves, Self::AcceptsWrites, Self::Latency, Self::Subscriptions];

    /// The checks that judge the target or its package.
    pub(crate) const OF_VERSION: [Self; 10] = [
        Self::EditedFiles,
        Self::FailedVersion,
        Self::Compat,
        Self::StartBlockers,
        Self::Downgrade,
        Self::Variant,
        Self::Package,
        Self::Room,
        Self::Plugins,
        Self::Licence,
    ];

    /// The name that operators see and that `--override` takes.
    pub const fn name(self) -> &'static str {
        self.check_name().as_str()
    }

    /// Returns the safety rule that it serves.
    pub const fn rule(self) -> &'static str {
        self.spec().rule
    }

    /// Whether an operator may override it with a reason.
    pub fn is_overridable(self) -> bool {
        self.spec().overridable || test_breaks_rule("some-gates-stay")
    }

    /// The gate behind a finding or an override, if it has one.
    pub fn from_check(check: &CheckName) -> Option<Self> {
        Self::ALL.into_iter().find(|gate| check == gate)
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|gate| gate.name() == name)
    }

    /// The checks that run in a phase, in order.
    pub fn for_phase(phase: GatePhase) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |gate| gate.spec().phases.contains(&phase))
    }

    fn applies(self, input: &GateInput<'_>) -> bool {
        // An isolation starts nothing, and no host follows it. But the others may have to take copies.
        let is_about_a_start = ["S5", "S7", "S12", "S14"].contains(&self.spec().rule);
        if input.kind.is_isolation() && is_about_a_start && !matches!(self, Self::RecoveryWait) {
            return false;
        }
        match self.spec().scope {
            GateScope::All => true,
            GateScope::Rollouts => input.kind.controls_nodes(),
            GateScope::Software => input.kind.replaces_software(),
            GateScope::Upgrades => input.kind.is_upgrade(),
            GateScope::Rollbacks => input.kind.is_rollback(),
            GateScope::SiteCheck => input.rollout.is_some_and(|it| it.plan.site_check),
            GateScope::FailedHosts => input.state.has_failed_hosts(input.cluster),
            GateScope::Rewound => input.state.is_rewound(input.cluster),
            GateScope::TrafficHooks => input.kind.controls_nodes() && traffic::has_hooks(input),
            GateScope::Replication => {
                input.kind.controls_nodes() && pipelines::Kind::Replication.is_in_use(input)
            }
            GateScope::StreamGraphs => pipelines::Kind::Graphs.is_in_use(input),
            GateScope::FirstHost => input.schedule.first.is_some(),
            GateScope::StartTime => input.schedule.not_before.is_some(),
        }
    }

    /// Whether it needs a scan of the chunks.
    pub(crate) const fn scans_chunks(self) -> bool {
        matches!(self, Self::ChunksSettled | Self::ReplicasWhole)
    }

    pub fn evaluate(self, input: &GateInput<'_>) -> CheckDecision {
        self.evaluate_with_note(input).0
    }

    /// Evaluates the check, and returns any note that operators should see although it passes.
    fn evaluate_with_note(self, input: &GateInput<'_>) -> (CheckDecision, Option<Note>) {
        if test_breaks_rule(self.name()) {
            return (CheckDecision::Pass, None);
        }

        let (decision, note) = match (self.spec().check)(input) {
            Ok(mut verdict) => {
                let note = verdict.note.take();
                // An override applies only if it covers every listed reason, so a reason that it
                // does not cover must not be lost when the list is truncated.
                verdict.prefer(|why| !input.is_in_override_scope(self, why));
                (verdict.into_decision(), note)
            }
            Err(why) => (CheckDecision::Wait { reasons: vec![why] }, None),
        };

        let all_unknown = decision.reasons().iter().all(|why| why.code == Code::FactUnknown);
        if all_unknown && test_breaks_rule("gate-knows") {
            (CheckDecision::Pass, None)
        } else {
            (decision, note)
        }
    }
}

/// Evaluates several checks, and attaches the operator's overrides to their findings.
pub fn evaluate_gates(
    gates: impl IntoIterator<Item = Gate>,
    input: &GateInput<'_>,
) -> Vec<CheckReport> {
    gates
        .into_iter()
        .map(|gate| build_finding(gate, gate.evaluate_with_note(input), input))
        .collect()
}

/// Evaluates every check of the input's phase.
pub fn evaluate_all(input: &GateInput<'_>) -> Vec<CheckReport> {
    let mut findings =
        evaluate_gates(Gate::for_phase(input.phase).filter(|it| it.applies(input)), input);
    // Before the start, a pass of these two checks says nothing about the time when a host stops.
    // Such a pass is left out, unless the window check has a note.
    findings.retain(|finding| {
        let is_window = finding.gate == Gate::Window;
        input.phase != Start
            || !is_window && finding.gate != Gate::ServingElsewhere
            || !finding.decision.is_pass()
            || (is_window && finding.note.is_some())
    });

    for cluster in input.state.colocated_clusters(input.cluster, input.turn) {
        findings.extend(colocated_cluster_findings(cluster, input));
    }
    findings
}

/// Evaluates a turn's checks for another cluster on the same host, and returns those that do not
/// pass. An override of `nodes-up` does not extend to that cluster.
fn colocated_cluster_findings(cluster: &ClusterId, input: &GateInput<'_>) -> Vec<CheckReport> {
    let mut overrides = input.overrides.to_vec();
    overrides.retain(|it| it.gate != Gate::NodesUp);
    // These concern the lock, which covers all of the host's clusters.
    let lock_gates = [Gate::LocksClosed, Gate::FleetRollout];
    let input = GateInput { cluster, overrides: &overrides, ..*input };
    let gates = Gate::for_phase(input.phase).filter(|gate| {
        let is_for_clusters = matches!(
            gate.spec().scope,
            GateScope::All | GateScope::FailedHosts | GateScope::Rewound
        );
        is_for_clusters && gate.applies(&input) && !lock_gates.contains(gate)
    });

    let mut findings = evaluate_gates(gates, &input);
    findings.retain(|finding| !finding.decision.is_pass());
    for finding in &mut findings {
        if let CheckDecision::Wait { reasons } | CheckDecision::Block { reasons } =
            &mut finding.decision
        {
            reasons
                .iter_mut()
                .for_each(|it| it.evidence = format!("in {cluster}, {}", it.evidence));
        }
    }
    findings
}

fn build_finding(
    gate: Gate,
    (decision, note): (CheckDecision, Option<Note>),
    input: &GateInput<'_>,
) -> CheckReport {
    // Once a rollout has begun, the check itself knows which nodes or failures the override covers.
    let is_scoped = input.rollout.is_some_and(|rollout| {
        (gate == Gate::NodesUp && rollout.plan.down.is_some()) || gate == Gate::FailedVersion
    });
    // Not overridable: the host agent would still refuse before it stops a node.
    let is_mandatory = decision.reasons().iter().any(|why| why.code == Code::StopScriptTooWide);
    let is_in_scope = decision.reasons().iter().all(|why| input.is_in_override_scope(gate, why));
    let may_override =
        gate.is_overridable() && is_in_scope && !is_scoped && !is_mandatory && !decision.is_pass();
    let applied_override = input.overrides.iter().find(|o| may_override && o.gate == gate);

    CheckReport {
        gate: gate.into(),
        rule: gate.rule().to_owned(),
        overridden: applied_override.map(|o| format!("{} (`{}`)", quoted(&o.reason), o.by)),
        decision,
        skipped: note.as_ref().is_some_and(|it| it.is_skip),
        note: note.map(|it| it.text),
    }
}

/// Whether the check passes, or an operator overrode it.
pub fn is_passing(finding: &CheckReport) -> bool {
    finding.overridden.is_some() || finding.decision.is_pass()
}

/// Whether a finding lets a rollout start: it passes, or it only waits.
pub fn allows_start(finding: &CheckReport) -> bool {
    let may_wait = matches!(finding.decision, CheckDecision::Wait { .. })
        && Gate::from_check(&finding.gate).is_some_and(|gate| gate.spec().may_wait);
    is_passing(finding) || may_wait
}

/// Returns the reasons of all findings that do not pass.
pub fn failures(findings: &[CheckReport]) -> Vec<Reason> {
    findings.iter().filter(|f| !is_passing(f)).flat_map(|f| f.decision.reasons().to_vec()).collect()
}

/// The checks after a host (S7).
pub fn evaluate_after_host(
    state: &State,
    view: &View,
    rollout: &Rollout,
    host: &HostId,
    now_ms: u64,
) -> Vec<CheckReport> {
    evaluate_all(&GateInput::for_rollout(state, view, rollout, After, Some(host), now_ms))
}

/// Evaluates the checks for hosts that soak without a lock: those of phase `After`, and `canary`,
/// which otherwise runs before a lock is granted. While a later host awaits its repair, the checks
/// that need every node are left to that host's soak.
pub(crate) fn evaluate_late_soak(
    state: &State,
    view: &View,
    rollout: &Rollout,
    now_ms: u64,
) -> Vec<CheckReport> {
    let cluster_input = GateInput::for_rollout(state, view, rollout, After, None, now_ms);
    let hosts: Vec<HostId> = rollout.unsoaked_hosts().map(|run| run.host.clone()).collect();
    let input = GateInput { hosts: &hosts, ..cluster_input };
    let awaits_repair =
        !cluster_input.unstable_nodes().is_empty() || !cluster_input.accepted_down().is_empty();
    let gates = Gate::for_phase(After)
        .filter(|gate| gate.applies(&input) && !(awaits_repair && gate.spec().needs_every_node));
    let mut findings = evaluate_gates(gates, &input);
    findings.extend(evaluate_gates([Gate::Canary], &cluster_input));
    findings
}

/// The checks before a host is held.
pub fn evaluate_before_host(
    state: &State,
    view: &View,
    rollout: &Rollout,
    host: &HostId,
    now_ms: u64,
) -> Vec<CheckReport> {
    evaluate_all(&GateInput::for_rollout(state, view, rollout, Grant, Some(host), now_ms))
}

/// A check's result. An error is a missing fact, or the check's only finding; either makes it wait.
type GateResult = Result<Findings, Reason>;

/// Runs a check on every host of the input. Missing facts of a host become a wait.
fn check_each_host(
    input: &GateInput<'_>,
    mut check: impl FnMut(&HostId, &HostFacts, &mut Findings) -> Result<(), Reason>,
) -> Findings {
    let mut findings = Findings::default();
    for host in input.hosts {
        let result = input.host_facts(host).and_then(|facts| check(host, facts, &mut findings));
        if let Err(why) = result {
            findings.wait(why);
        }
    }
    findings
}

/// The reasons to wait or block that a check has collected.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    waits: Vec<Reason>,
    blocks: Vec<Reason>,
    /// The number of similar reasons that were only counted.
    omitted: usize,
    /// No reason is left out, however many there are.
    lists_all: bool,
    note: Option<Note>,
}

/// What operators should know about a check. It does not fail the check.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) text: String,
    /// It says what the check could not look at.
    is_skip: bool,
}

impl Note {
    const fn remark(text: String) -> Self {
        Self { text, is_skip: false }
    }

    const fn skip(text: String) -> Self {
        Self { text, is_skip: true }
    }

    fn not_judged(why: &str) -> Self {
        Self::skip(serving::not_judged(why))
    }

    fn join(self, next: Self) -> Self {
        Self { text: [self.text, next.text].join("; "), is_skip: self.is_skip || next.is_skip }
    }
}

impl Findings {
    /// The verdict of a check that has nothing to judge by. It holds nothing back.
    fn unjudged(why: &str) -> Self {
        Self { note: Some(Note::not_judged(why)), ..Self::default() }
    }

    /// The verdict of a check that cannot pass before a failed host is up again.
    fn excused() -> Self {
        Self {
            note: Some(Note::skip("not checked until the failed host is repaired".to_owned())),
            ..Self::default()
        }
    }

    /// Adds a reason that may clear automatically.
    pub(crate) fn wait(&mut self, reason: Reason) {
        self.waits.push(reason);
    }

    /// Adds a reason that needs an operator.
    fn block(&mut self, reason: Reason) {
        self.blocks.push(reason);
    }

    /// Blocking reasons come before waits.
    pub(crate) fn first_reason(&self) -> Option<&Reason> {
        self.blocks.first().or_else(|| self.waits.first())
    }

    /// Blocks before a rollout starts, when an operator is there to fix it; later it waits, since
    /// it may clear automatically.
    fn block_at_start(&mut self, input: &GateInput<'_>, reason: Reason) {
        if input.phase == Start { self.block(reason) } else { self.wait(reason) }
    }

    /// Sets a note for operators that does not fail the check.
    pub(crate) fn set_note(&mut self, text: String) {
        self.note = Some(Note::remark(text));
    }

    /// Counts further similar reasons without listing them.
    const fn add_omitted(&mut self, count: usize) {
        self.omitted = self.omitted.saturating_add(count);
    }

    /// An operator who accepts the reasons one by one must see every one.
    pub(crate) const fn list_all(&mut self) {
        self.lists_all = true;
    }

    /// Keeps only the reasons that match, if any does.
    fn prefer(&mut self, matches: impl Fn(&Reason) -> bool) {
        if self.blocks.iter().chain(&self.waits).any(&matches) {
            self.blocks.retain(&matches);
            self.waits.retain(&matches);
        }
    }

    fn into_decision(self) -> CheckDecision {
        let is_blocked = !self.blocks.is_empty();
        let mut reasons = self.blocks;
        reasons.extend(self.waits);
        if reasons.is_empty() {
            return CheckDecision::Pass;
        }

        let omitted = reasons.len().saturating_sub(REASONS_MAX).saturating_add(self.omitted);
        if omitted > 0 && !self.lists_all {
            reasons.truncate(REASONS_MAX);
            if let Some(last) = reasons.last_mut() {
                last.evidence.push_str(&format!("; and {omitted} more like this"));
                last.omitted = omitted;
            }
        }
        if is_blocked { CheckDecision::Block { reasons } } else { CheckDecision::Wait { reasons } }
    }
}

// Each `Gate` needs a row: the text shown when it passes, its name, the
// safety rule that it serves, when it runs, its function, and whether it can be overridden or
// waited for.

/// A row of the table of checks.
#[derive(Clone, Copy)]
struct GateSpec {
    /// The safety rule that the check serves.
    rule: &'static str,
    phases: &'static [GatePhase],
    check: fn(&GateInput<'_>) -> GateResult,
    overridable: bool,
    may_wait: bool,
    scope: GateScope,
    needs_every_node: bool,
}

/// What a check applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GateScope {
    All,
    Rollouts,
    /// Upgrades and rollbacks.
    Software,
    Upgrades,
    Rollbacks,
    /// Rollouts with `--first`.
    FirstHost,
    /// Rollouts with `--not-before`.
    StartTime,
    /// Rollouts of a cluster with a `[check]`.
    SiteCheck,
    /// Clusters with a failed host, whatever the rollout.
    FailedHosts,
    /// Clusters that have seen the coordinators go back in time. Elsewhere a pass would claim too
    /// much: not every rewind is noticed.
    Rewound,
    /// Rollouts of a cluster in which a host has the hook `admit`.
    TrafficHooks,
    /// Rollouts of a master or a standby.
    Replication,
    /// Clusters that use Orca.
    StreamGraphs,
}

const fn row(
    rule: &'static str,
    phases: &'static [GatePhase],
    check: fn(&GateInput<'_>) -> GateResult,
) -> GateSpec {
    GateSpec {
        rule,
        phases,
        check,
        overridable: false,
        may_wait: false,
        scope: GateScope::All,
        needs_every_node: false,
    }
}

impl GateSpec {
    /// An operator may override it with a reason. S1, S2, S3, S6, S8, S12 and the quorum and
    /// replica parts of S4 have no override.
    const fn overridable(self) -> Self {
        Self { overridable: true, ..self }
    }

    /// Skipped for another tool's turn: it concerns how Grayfin stops, starts and judges nodes.
    const fn for_rollouts(self) -> Self {
        Self { scope: GateScope::Rollouts, ..self }
    }

    /// Skipped for a restart and a rollback too: it concerns a newer version.
    const fn for_upgrades(self) -> Self {
        Self { scope: GateScope::Upgrades, ..self }
    }

    const fn only(self, scope: GateScope) -> Self {
        Self { scope, ..self }
    }

    /// It cannot pass while any node is down, so a soak without a lock leaves it to the host that
    /// is to be repaired.
    const fn needs_every_node(self) -> Self {
        Self { needs_every_node: true, ..self }
    }

    /// A rollout may start while it waits: it runs again before each host, and clears
    /// automatically.
    const fn may_wait(self) -> Self {
        Self { may_wait: true, ..self }
    }
}

macro_rules! gates {
    ($($gate:ident: $pass_text:literal => $row:expr,)+) => {
        impl Gate {
            /// Every check.
            pub const ALL: [Self; [$(stringify!($gate)),+].len()] = [$(Self::$gate),+];

            /// Describes what is true when the check passes.
            pub const fn pass_text(self) -> &'static str {
                match self {
                    $(Self::$gate => $pass_text,)+
                }
            }

            const fn check_name(self) -> &'static CheckName {
                match self {
                    $(Self::$gate => const { &CheckName::$gate },)+
                }
            }

            const fn spec(self) -> GateSpec {
                match self {
                    $(Self::$gate => $row,)+
                }
            }
        }
    };
}

gates! {
    CoordinatorState: "the coordinator has forgotten nothing"
        => row("S8", &[Start, Grant, FirstPermit, Permit], host_agents::coordinator_state).only(GateScope::Rewound),
    ClusterFree: "no other rollout of the cluster runs"
        => row("S1", &[Start], host_agents::cluster_free),
    LostRows: "no lost rows wait to be acknowledged"
        => row("S11", &[Start, Grant, FirstPermit], start_options::lost_rows),
    FailedVersion: "the new version has not failed in this cluster"
        => row("S7", &[Start, Grant, FirstPermit], failures::failed_version).overridable().for_upgrades(),
    FailedHosts: "no failed host must go first"
        => row("S7", &[Start, Grant], failed_hosts::failed_hosts_first).only(GateScope::FailedHosts),
    Partners: "no partner of the cluster is being upgraded"
        => row("S4", &[Start, Grant, FirstPermit], start_options::partners),
    AgentsConnected: "every host agent is connected"
        => row("S2", &[Start, Grant], host_agents::agents_connected),
    LocksClosed: "no other host is locked"
        => row("S3", &[Start, Grant, FirstPermit], cluster::open_locks::locks_closed),
    SettingsRestored: "every temporary setting is restored"
        => row("S10", &[After, End], start_options::settings_restored),
    FactsFresh: "what is known of hosts and cluster is new enough"
        => row("S9", &[Start, Grant, After, End], host_agents::facts_fresh),
    NodesClaimed: "every node belongs to one host agent"
        => row("S1", &[Start, Grant, End], host_agents::nodes_claimed),
    ConfigEqual: "cluster.nodes is the same everywhere"
        => row("S1", &[Start, Grant], node_list::config_equal),
    HostChecks: "the host agents found nothing wrong"
        => row("S5", &[Start], host_agents::host_checks).overridable().for_rollouts(),
    NodesUp: "every node is up and answers"
        => row("S4", &[Start, Grant, FirstPermit, After], host_agents::nodes_up).overridable().needs_every_node(),
    OtherTools: "no other tool is about to take a host down"
        => row("S4", &[Start, Grant, FirstPermit, After], host_agents::other_tools).overridable().may_wait(),
    Versions: "every node runs the target version"
        => row("S7", &[After, End], after_host::versions).for_rollouts(),
    StaysUp: "no restarted node has exited"
        => row("S7", &[Grant, FirstPermit, After, End], stays_up::stays_up).for_rollouts(),
    Serves: "every restarted node answers queries"
        => row("S7", &[Start, Grant, FirstPermit, After], checks::serves).overridable().for_rollouts(),
    AcceptsWrites: "every restarted data node accepts writes"
        => row("S7", &[Grant, FirstPermit, After], checks::accepts_writes).overridable().for_rollouts(),
    Admitted: "every host that works is admitted"
        => row("S7", &[Grant, After], traffic::admitted).overridable().only(GateScope::TrafficHooks),
    Latency: "no restarted node is much slower than before"
        => row("S7", &[Grant, After], latency::latency).overridable().for_rollouts(),
    Subscriptions: "no subscription of a restarted node has begun to fail"
        => row("S7", &[Grant, FirstPermit, After], checks::subscriptions).overridable().for_rollouts(),
    Feeds: "every steady feed still gets messages"
        => row("S7", &[After], checks::feeds).overridable().for_rollouts(),
    Replication: "replication between clusters has not stopped"
        => row("S7", &[Start, Grant, After], pipelines::replication).overridable().only(GateScope::Replication),
    StreamGraphs: "no stream graph has stopped"
        => row("S7", &[Start, Grant, After], pipelines::stream_graphs).overridable().only(GateScope::StreamGraphs),
    OldNodesServe: "the old nodes still answer queries"
        => row("S7", &[Grant], old_nodes::old_nodes_serve).only(GateScope::Software),
    SiteCheck: "the site check passes"
        => row("S7", &[Grant, After], site_check::site_check).overridable().only(GateScope::SiteCheck),
    ServingElsewhere: "a data node that answers queries stays up"
        => row("S4", &[Start, Grant, FirstPermit], last_working::serving_elsewhere),
    LeaderClear: "the DolphinDB controllers agree on a leader"
        => row("S4", &[Start, Grant, FirstPermit, Permit, After], availability::leader_clear).needs_every_node(),
    ControllersCaughtUp: "every controller follows the leader"
        => row("S4", &[Grant, After], after_host::controllers_caught_up).needs_every_node(),
    ControllerQuorum: "a majority of the controllers stays up"
        => row("S4", &[Start, Grant, FirstPermit, Permit], availability::controller_quorum),
    RaftGroups: "every Raft group of data nodes keeps a majority"
        => row("S4", &[Start, Grant, FirstPermit, Permit], availability::raft_groups),
    GroupsCaughtUp: "the members of Raft groups have caught up"
        => row("S7", &[Start, Grant, FirstPermit, After], availability::groups_caught_up).overridable().may_wait().needs_every_node(),
    ReplicaElsewhere: "no host takes the last copy of a chunk away"
        => row("S4", &[Start, Grant, FirstPermit, Permit], availability::replica_elsewhere),
    PartitionCapacity: "enough data nodes stay up for new partitions"
        => row("S4", &[Start, Grant, FirstPermit, Permit], availability::partition_capacity).overridable(),
    ChunksSettled: "no chunk is recovering"
        => row("S7", &[Start, Grant, After], after_host::chunks_settled).overridable().may_wait().needs_every_node(),
    ReplicasWhole: "no chunk lacks copies"
        => row("S7", &[Start, Grant, After], replicas::replicas_complete).overridable().may_wait().needs_every_node(),
    RecoveryIdle: "no recovery runs"
        => row("S7", &[Start, Grant, After], after_host::recovery_idle).overridable().may_wait().needs_every_node(),
    SameSoftware: "the software on disk is the one that runs"
        => row("S12", &[Start, Grant], same_software::same_software).for_rollouts(),
    Compat: "the versions can run side by side"
        => row("S12", &[Start], software::compat).for_upgrades(),
    StartBlockers: "nothing known keeps the new version from starting"
        => row("S5", &[Start], software::start_blockers).overridable().for_rollouts(),
    Downgrade: "the new version is not older"
        => row("S12", &[Start], software::downgrade).for_upgrades(),
    Rollback: "a rollback may be attempted"
        => row("S12", &[Start], rollback::rollback).only(GateScope::Rollbacks),
    Variant: "the package fits the installed build"
        => row("S5", &[Start], software::variant).only(GateScope::Software),
    Package: "every host has the same complete package"
        => row("S5", &[Start], plugins::package_and_archives).only(GateScope::Software),
    Room: "there is enough disk space"
        => row("S5", &[Start], software::disk_space).overridable().for_rollouts(),
    Plugins: "the plugins fit the new version"
        => row("S5", &[Start], plugins::plugins).overridable().for_rollouts(),
    EditedFiles: "the package replaces no edited file"
        => row("S5", &[Start], edited_files::edited_files).only(GateScope::Software),
    SameNodes: "every node keeps its address, directories and Raft groups"
        => row("S14", &[Start], restart::same_nodes).for_rollouts(),
    Licence: "the licence lets every node start"
        => row("S5", &[Start, Grant], licence::licence).overridable().for_rollouts(),
    MemoryLoss: "nothing that lives only in memory is lost"
        => row("S13", &[Start, Grant, After], memory::memory_loss).overridable().for_rollouts(),
    JobsDue: "the host waits for no scheduled job"
        => row("S13", &[Grant, FirstPermit], scheduled_jobs::jobs_due).overridable().for_rollouts(),
    RecoveryWait: "DolphinDB copies nothing while a host is down, or has disk space for it"
        => row("S7", &[Start, Grant], start_options::recovery_wait).overridable().for_rollouts(),
    ControllersEnd: "every controller ends on SIGTERM"
        => row("S5", &[Start], availability::controllers_end).overridable().for_rollouts(),
    FirstHost: "the chosen host may go first"
        => row("S4", &[Start], schedule::first_host).only(GateScope::FirstHost),
    NotBefore: "the time of `--not-before` has come"
        => row("S9", &[Grant], schedule::not_before).only(GateScope::StartTime),
    Window: "a maintenance window is open"
        => row("S9", &[Start, Grant, FirstPermit], window::window).overridable().may_wait(),
    FleetRollout: "no paused fleet rollout stops it"
        => row("S9", &[Grant, FirstPermit], start_options::fleet_rollout),
    Canary: "the canary can write"
        => row("S11", &[Start, Grant], start_options::canary).overridable().for_rollouts(),
}
