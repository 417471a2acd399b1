//! `[metrics]`: Prometheus metrics, for clients with a viewer's certificate.
//!
//! Only the leader knows hosts and rollouts. An unknown value has no sample: it is never reported
//! as 0.

mod table;

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::Arc,
};

use axum::{
    Extension, Router,
    extract::State as AxumState,
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::get,
};
use grayfin_coordinator_core::{
    State, View,
    advice::failures,
    fleet, health,
    status_view::{self, impact, lists},
};
use grayfin_proto::{
    net::server::ClientConnection,
    tls::certificates::{self, Identity},
    util::clock::wall_ms,
    wire::VERSION,
};
use grayfin_types::{
    fleet::FleetRolloutState,
    health::HealthLevel,
    host::NodeFacts,
    rollout::{RolloutState, RolloutStatus},
    status_view::{HostGroup, RolloutHealth},
};
use prometheus::{GaugeVec, Opts, Registry, TEXT_FORMAT, TextEncoder};
use tokio_stream::{Stream, StreamExt};
use tonic::transport::server::Connected;

use self::table::{Metric, MetricSpec};
use crate::{
    context::CoordinatorContext, coordinators::confirm_leadership, http, raft::monotonic_ms,
};

/// Serves until the coordinator stops.
pub(crate) async fn serve(
    ctx: Arc<CoordinatorContext>,
    mut connections: impl Stream<Item = io::Result<ClientConnection>> + Unpin,
) {
    let routes = Router::new().route("/metrics", get(scrape)).with_state(Arc::clone(&ctx));
    loop {
        let connection = tokio::select! {
            Some(Ok(connection)) = connections.next() => connection,
            () = ctx.stopped() => return,
        };

        let chain = connection.connect_info().peer_certs().unwrap_or_default();
        let identity = chain.first().and_then(|der| certificates::identity_from_der(der).ok());
        let routes = routes.clone().layer(Extension(identity));
        tokio::spawn(http::serve(
            Arc::clone(&ctx),
            connection,
            http::ConnectInfo::default(),
            routes,
        ));
    }
}

async fn scrape(
    AxumState(ctx): AxumState<Arc<CoordinatorContext>>,
    Extension(identity): Extension<Option<Identity>>,
    Extension(info): Extension<http::ConnectInfo>,
) -> Response {
    if !matches!(identity, Some(Identity::Viewer(_) | Identity::Operator(_))) {
        return (StatusCode::FORBIDDEN, "metrics are for a viewer's certificate\n").into_response();
    }
    info.mark_authenticated();

    let is_leader = confirm_leadership(&ctx).await.is_ok();
    let _guard = ctx.drawing.lock().await;
    let task_ctx = Arc::clone(&ctx);
    match tokio::task::spawn_blocking(move || gather(&task_ctx, is_leader)).await {
        Ok(Ok(text)) => ([(CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

type WriteResult = prometheus::Result<()>;

/// The samples of one scrape.
#[derive(Default)]
struct Samples {
    registry: Registry,
    gauges: BTreeMap<&'static str, GaugeVec>,
}

impl Samples {
    fn set(
        &mut self,
        metric: Metric,
        labels: &[(&str, &str)],
        value: impl Into<f64>,
    ) -> WriteResult {
        let MetricSpec { name, labels: names, help } = metric.spec();
        if !self.gauges.contains_key(name) {
            let gauge = GaugeVec::new(Opts::new(name, help), names)?;
            self.registry.register(Box::new(gauge.clone()))?;
            self.gauges.insert(name, gauge);
        }
        let labels: HashMap<&str, &str> = labels.iter().copied().collect();
        self.gauges[name].get_metric_with(&labels)?.set(value.into());
        Ok(())
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}

/// Encodes all metrics. Blocking.
fn gather(ctx: &CoordinatorContext, is_leader: bool) -> prometheus::Result<String> {
    let mut out = Samples::default();
    let version = [("version", VERSION)];
    out.set(Metric::BuildInfo, &version, 1)?;
    out.set(Metric::CoordinatorLeader, &[], is_leader)?;
    if let Ok(validity) = ctx.config.tls.validity() {
        out.set(Metric::CoordinatorCertificateExpiry, &[], seconds(validity.until_ms))?;
    }

    if is_leader {
        let (view, state) = (ctx.view.read(View::clone), ctx.store.state());
        let now_ms = monotonic_ms();
        gather_hosts(&mut out, &state, &view, now_ms)?;
        gather_version_mismatches(&mut out, ctx, &state, &view)?;
        let mut newest = BTreeMap::new();
        for status in lists::list(&state, Some((&view, now_ms))) {
            newest.entry(status.cluster.clone()).or_insert(status);
        }
        for status in newest.values() {
            gather_rollout(&mut out, ctx, (&state, &view, now_ms), status)?;
        }
        gather_health(&mut out, &state, &view, now_ms)?;
        gather_fleet(&mut out, &state, &view)?;
    }

    TextEncoder::new().encode_to_string(&out.registry.gather())
}

fn gather_hosts(out: &mut Samples, state: &State, view: &View, now_ms: u64) -> WriteResult {
    for line in lists::registered_hosts(state, view, now_ms) {
        for cluster in &line.clusters {
            let cluster_label = ("cluster", cluster.as_str());
            let host_label = ("host", line.host.as_str());
            let labels = [cluster_label, host_label];
            out.set(Metric::HostConnected, &labels, line.connected)?;
            let is_locked = view.open_lock(&line.host, cluster).is_some()
                || state.locks.get(cluster).is_some_and(|lock| lock.host == line.host);
            out.set(Metric::HostLocked, &labels, is_locked)?;
            out.set(Metric::HostFailed, &labels, state.failed_host(cluster, &line.host).is_some())?;

            let Some(observation) = view.facts(&line.host, cluster) else { continue };
            let age = seconds(now_ms.saturating_sub(observation.at_ms));
            out.set(Metric::HostFactsAge, &labels, age)?;
            out.set(Metric::HostProblems, &labels, line.problems.len() as f64)?;

            let is_fresh = now_ms.saturating_sub(observation.at_ms) <= view.limits.fact_age_max_ms;
            if !is_fresh {
                continue;
            }
            for node in &observation.value.nodes {
                gather_node(out, labels, node)?;
            }
        }
    }
    Ok(())
}

fn gather_version_mismatches(
    out: &mut Samples,
    ctx: &CoordinatorContext,
    state: &State,
    view: &View,
) -> WriteResult {
    for (host, mismatch) in ctx.refusals.version_mismatches() {
        let registration = state.hosts.get(&host).filter(|_| !view.is_connected(&host));
        for cluster in registration.into_iter().flat_map(|it| &it.clusters) {
            let labels = [
                ("cluster", cluster.as_str()),
                ("host", host.as_str()),
                ("agent_version", &mismatch.agent_version),
                ("coordinator_version", VERSION),
            ];
            out.set(Metric::HostVersionMismatch, &labels, 1)?;
        }
    }
    Ok(())
}

/// Gathers whether a node is up and its version, as far as they are known.
fn gather_node(out: &mut Samples, host_labels: [(&str, &str); 2], node: &NodeFacts) -> WriteResult {
    let [cluster_label, host_label] = host_labels;
    let node_label = ("node", node.spec.alias.as_str());
    let role = node.spec.role.to_string();
    if let Some(is_up) = lists::is_running(node) {
        let labels = [cluster_label, host_label, node_label, ("role", &role)];
        out.set(Metric::NodeUp, &labels, is_up)?;
    }
    if let Some(version) = node.version.known().map(ToString::to_string) {
        let labels = [cluster_label, host_label, node_label, ("version", &version)];
        out.set(Metric::NodeInfo, &labels, 1)?;
    }
    Ok(())
}

/// Gathers the metrics of a cluster's newest rollout.
fn gather_rollout(
    out: &mut Samples,
    ctx: &CoordinatorContext,
    (state, view, now_ms): (&State, &View, u64),
    status: &RolloutStatus,
) -> WriteResult {
    let Some(rollout) = state.rollouts.get(&status.id) else { return Ok(()) };
    let cluster = ("cluster", status.cluster.as_str());
    let target = status.target.to_string();
    let kind = status.kind().noun();
    let info_labels =
        [cluster, ("rollout", status.id.as_str()), ("target", &target), ("kind", kind)];
    out.set(Metric::RolloutInfo, &info_labels, 1)?;
    gather_rollout_state(out, status)?;

    let situation = status_view::build(state, rollout, status, Some((view, now_ms)), wall_ms());
    for (group, name) in [
        (HostGroup::Pending, "to_come"),
        (HostGroup::InProgress, "in_turn"),
        (HostGroup::Done, "done"),
        (HostGroup::Skipped, "left_out"),
        (HostGroup::Failed, "failed"),
    ] {
        let count = situation.hosts.iter().filter(|host| host.group == group).count();
        out.set(Metric::RolloutHosts, &[cluster, ("group", name)], count as f64)?;
    }

    let labels = [cluster];
    let needs_operator =
        matches!(situation.rollout_health, RolloutHealth::NeedsOperator | RolloutHealth::Halted);
    out.set(Metric::RolloutNeedsPerson, &labels, needs_operator)?;
    out.set(Metric::RolloutStart, &labels, seconds(status.started_ms))?;
    if let Some(ended_ms) = status.ended_ms {
        out.set(Metric::RolloutEnd, &labels, seconds(ended_ms))?;
    } else {
        let urgent = impact::for_rollout(state, view, rollout, now_ms).urgent;
        out.set(Metric::RolloutUrgent, &labels, urgent)?;
    }
    let unsent = ctx.has_delivery_failure(&status.id);
    out.set(Metric::RolloutNotificationUnsent, &labels, unsent)?;

    // Events that cannot be read leave the downtime unknown.
    for (host, downtime) in ctx.downtimes(state, rollout, wall_ms()).unwrap_or_default() {
        let labels = [cluster, ("host", host.as_str()), ("accuracy", downtime.accuracy.name())];
        out.set(Metric::RolloutHostDowntime, &labels, seconds(downtime.ms))?;
    }
    gather_canary(out, status)
}

/// Gathers one sample for each possible state: 1 for the rollout's own, 0 for the others.
fn gather_rollout_state(out: &mut Samples, status: &RolloutStatus) -> WriteResult {
    use RolloutState as S;
    let cluster = ("cluster", status.cluster.as_str());
    for candidate in [
        S::Staging,
        S::Running,
        S::Paused,
        S::Halted,
        S::Aborting,
        S::Verifying,
        S::Succeeded,
        S::Incomplete,
        S::Aborted,
        S::Failed,
    ] {
        let labels = [cluster, ("state", &candidate.to_string())];
        out.set(Metric::RolloutState, &labels, candidate == status.state)?;
    }
    Ok(())
}

/// Gathers the metrics of a rollout's test rows, once any has been written.
fn gather_canary(out: &mut Samples, status: &RolloutStatus) -> WriteResult {
    let labels = [("cluster", status.cluster.as_str())];
    let canary = &status.canary;
    if canary.acknowledged > 0 {
        out.set(Metric::CanaryAcknowledgedRows, &labels, canary.acknowledged as f64)?;
        let gap = seconds(canary.longest_gap_ms);
        out.set(Metric::CanaryLongestGap, &labels, gap)?;
    }
    if let Some(rows) = status.lost_rows() {
        out.set(Metric::CanaryLostRows, &labels, rows as f64)?;
    }
    Ok(())
}

fn gather_health(out: &mut Samples, state: &State, view: &View, now_ms: u64) -> WriteResult {
    for cluster in state.hosts.clusters() {
        let health = health::summarize(state, view, &cluster, now_ms);
        let label = ("cluster", cluster.as_str());
        for level in HealthLevel::WORST_FIRST {
            out.set(
                Metric::ClusterHealth,
                &[label, ("level", level.name())],
                level == health.level,
            )?;
        }
        out.set(Metric::ClusterAlarm, &[label], health.alarm)?;
    }
    Ok(())
}

fn gather_fleet(out: &mut Samples, state: &State, view: &View) -> WriteResult {
    for line in fleet::fleet_overview(state, view).clusters {
        let cluster_label = ("cluster", line.cluster.as_str());
        let labels = [cluster_label];
        out.set(Metric::WindowOpen, &labels, line.window.open)?;
        let is_mixed = failures::mixed_versions(state, view, &line.cluster).is_some();
        // "Not mixed" is certain only if there are facts of every host.
        if is_mixed
            || state.hosts_of(&line.cluster).all(|it| view.facts(&it.host, &line.cluster).is_some())
        {
            out.set(Metric::ClusterMixedVersions, &labels, is_mixed)?;
        }
        for failure in state.failed_versions(&line.cluster) {
            let labels = [cluster_label, ("version", &failure.version.to_string())];
            out.set(Metric::FailedVersionInfo, &labels, 1)?;
        }
    }

    let Some(fleet_rollout) = state.fleet.active() else { return Ok(()) };
    let labels = [("target", &*fleet_rollout.target.to_string())];
    let is_halted = fleet_rollout.state() == FleetRolloutState::Halted;
    out.set(Metric::FleetRolloutHalted, &labels, is_halted)
}
