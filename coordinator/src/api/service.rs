//! The API's calls. Each hands its request, with the caller's certificate, to a handler of the
//! command line.

use std::{pin::Pin, sync::Arc};

use grayfin_coordinator_core::fleet;
use grayfin_proto::{
    util::clock::wall_ms,
    v1::{
        ControlAction, ControlRequest, Document, Empty, RolloutName, StartRequest, WatchRequest,
        operator_server::Operator,
    },
    wire::documents,
};
use grayfin_types::{
    ClusterId, Code, RolloutId,
    plan::PlanResponse,
    rollout::{HostInfo, RolloutStatus},
};
use serde::de::DeserializeOwned;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use crate::{
    api::{
        errors::{ensure_accepted, not_started, public_status},
        requests::{self, parse, parse_optional},
        responses,
        v1::{
            self, cluster_service_server::ClusterService, rollout_service_server::RolloutService,
        },
    },
    auth,
    context::CoordinatorContext,
    coordinators::require_leader,
    operators::OperatorService,
    timeline::downtime::Downtimes,
};

type Reply<T> = Result<Response<T>, Status>;

#[derive(Debug, Clone)]
pub(super) struct ApiService {
    ctx: Arc<CoordinatorContext>,
    operators: OperatorService,
}

impl ApiService {
    pub(super) fn new(ctx: &Arc<CoordinatorContext>, operators: OperatorService) -> Self {
        Self { ctx: Arc::clone(ctx), operators }
    }

    /// Some handlers answer on a follower too, from what it knows. The API never does.
    async fn require_leader(&self) -> Result<(), Status> {
        auth::with_deadline(auth::READ_MAX, require_leader(&self.ctx)).await.map(drop)
    }

    /// A misspelt filter must not look like a cluster that has nothing.
    fn cluster_filter(&self, name: &str) -> Result<Option<ClusterId>, Status> {
        let Some(cluster) = parse_optional::<ClusterId>("cluster", name)? else { return Ok(None) };
        let state = self.ctx.store.state();
        let is_known = state.hosts_of(&cluster).next().is_some()
            || state.newest_rollout(Some(&cluster)).is_some()
            || state.fleet.settings().is_some_and(|it| it.clusters.contains_key(&cluster));
        if !is_known {
            let why = format!("there is no cluster `{cluster}`: ListClusters shows all");
            return Err(auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, &why));
        }
        Ok(Some(cluster))
    }

    async fn downtimes(&self, id: RolloutId) -> Result<Downtimes, Status> {
        let ctx = Arc::clone(&self.ctx);
        let measure = move || {
            let state = ctx.store.state();
            let downtimes = state.rollouts.get(&id).map(|it| ctx.downtimes(&state, it, wall_ms()));
            downtimes.transpose().map(Option::unwrap_or_default).map_err(internal_error)
        };
        tokio::task::spawn_blocking(measure).await.map_err(internal_error)?
    }

    async fn control<T: Default>(&self, request: Request<ControlRequest>) -> Reply<T> {
        ensure_accepted(Operator::control(&self.operators, request).await?.get_ref())?;
        Ok(Response::new(T::default()))
    }
}

fn internal_error(error: impl ToString) -> Status {
    auth::status_with(Code::Internal, tonic::Code::Internal, &error.to_string())
}

fn read<T: DeserializeOwned>(document: Option<&Document>) -> Result<T, Status> {
    documents::read("response", document).map_err(internal_error)
}

/// Refuses a document of a coordinator that lost its leadership during the call.
fn read_fresh<T: DeserializeOwned>(
    ctx: &CoordinatorContext,
    response: &Response<Document>,
) -> Result<T, Status> {
    if response.metadata().contains_key(auth::STALE) {
        return Err(ctx.redirect_to_leader());
    }
    read(Some(response.get_ref()))
}

fn control_request(
    action: ControlAction,
    rollout: String,
    reason: String,
    request_id: String,
) -> ControlRequest {
    let request_id = requests::request_id(request_id);
    ControlRequest {
        request_id,
        rollout,
        action: action.into(),
        reason,
        ..ControlRequest::default()
    }
}

#[tonic::async_trait]
impl ClusterService for ApiService {
    async fn list_clusters(
        &self,
        request: Request<v1::ListClustersRequest>,
    ) -> Reply<v1::ListClustersResponse> {
        auth::require_viewer(&request)?;
        self.require_leader().await?;

        let state = self.ctx.store.state();
        let clusters = self.ctx.view.read(|view| {
            let lines = fleet::fleet_overview(&state, view).clusters.into_iter();
            let fleet_ways = grayfin_coordinator_core::ways_out::for_fleet(
                &state,
                view,
                crate::raft::monotonic_ms(),
            );
            let with_ways = |line: grayfin_types::fleet::ClusterInfo| {
                let ways_out = fleet_ways.iter().find(|it| it.cluster == line.cluster).cloned();
                responses::cluster(&state, view, line, ways_out)
            };
            lines.map(with_ways).collect()
        });
        Ok(Response::new(v1::ListClustersResponse { clusters }))
    }

    async fn list_hosts(
        &self,
        request: Request<v1::ListHostsRequest>,
    ) -> Reply<v1::ListHostsResponse> {
        let name = request.get_ref().cluster.clone();
        let response = Operator::hosts(&self.operators, request.map(|_| Empty {})).await?;
        let cluster = self.cluster_filter(&name)?;

        let mut lines: Vec<HostInfo> = read_fresh(&self.ctx, &response)?;
        lines.retain(|line| cluster.as_ref().is_none_or(|it| line.clusters.contains(it)));
        if let Some(cluster) = &cluster {
            grayfin_coordinator_core::status_view::lists::keep_failures_of(
                &self.ctx.store.state(),
                cluster,
                &mut lines,
            );
        }

        Ok(Response::new(v1::ListHostsResponse {
            hosts: lines.into_iter().map(responses::host).collect(),
        }))
    }
}

#[tonic::async_trait]
impl RolloutService for ApiService {
    async fn get_rollout(
        &self,
        request: Request<v1::GetRolloutRequest>,
    ) -> Reply<v1::GetRolloutResponse> {
        // To the handler, an empty ID means the newest rollout.
        parse::<RolloutId>("rollout_id", &request.get_ref().rollout_id)?;
        let request = request.map(|it| RolloutName { id: it.rollout_id, cluster: String::new() });
        let response = Operator::status(&self.operators, request).await?;
        let status: RolloutStatus = read_fresh(&self.ctx, &response)?;
        let downtimes = self.downtimes(status.id.clone()).await?;
        let rollout = Some(responses::rollout(status, &downtimes));
        Ok(Response::new(v1::GetRolloutResponse { rollout }))
    }

    async fn list_rollouts(
        &self,
        request: Request<v1::ListRolloutsRequest>,
    ) -> Reply<v1::ListRolloutsResponse> {
        let name = request.get_ref().cluster.clone();
        let response = Operator::list(&self.operators, request.map(|_| Empty {})).await?;
        let mut statuses: Vec<RolloutStatus> = read_fresh(&self.ctx, &response)?;
        let cluster = self.cluster_filter(&name)?;
        statuses.retain(|status| cluster.as_ref().is_none_or(|it| &status.cluster == it));
        Ok(Response::new(v1::ListRolloutsResponse {
            rollouts: statuses
                .into_iter()
                .map(|it| responses::rollout(it, &Downtimes::new()))
                .collect(),
        }))
    }

    type WatchRolloutStream =
        Pin<Box<dyn Stream<Item = Result<v1::WatchRolloutResponse, Status>> + Send>>;

    async fn watch_rollout(
        &self,
        request: Request<v1::WatchRolloutRequest>,
    ) -> Reply<Self::WatchRolloutStream> {
        parse::<RolloutId>("rollout_id", &request.get_ref().rollout_id)?;
        self.require_leader().await?;

        let request =
            request.map(|it| WatchRequest { rollout: it.rollout_id, from: it.start_sequence });
        let documents = Operator::watch(&self.operators, request).await?.into_inner();
        let events = documents.map(|document| {
            let event = document.and_then(|it| read(Some(&it))).map_err(public_status)?;
            Ok(v1::WatchRolloutResponse { event: Some(responses::event(&event)) })
        });
        Ok(Response::new(Box::pin(events)))
    }

    async fn plan_rollout(
        &self,
        request: Request<v1::PlanRolloutRequest>,
    ) -> Reply<v1::PlanRolloutResponse> {
        let plan_request = requests::plan_request(request.get_ref().spec.clone())?;
        let request = request.map(|_| documents::to_document(&plan_request));
        let response = read(Some(Operator::plan(&self.operators, request).await?.get_ref()))?;
        Ok(Response::new(responses::plan(&response)))
    }

    async fn start_rollout(
        &self,
        request: Request<v1::StartRolloutRequest>,
    ) -> Reply<v1::StartRolloutResponse> {
        let plan_request = requests::plan_request(request.get_ref().spec.clone())?;
        let request = request.map(|body| StartRequest {
            request_id: requests::request_id(body.request_id),
            request: Some(documents::to_document(&plan_request)),
            plan_hash: body.plan_hash,
        });

        let response = Operator::start(&self.operators, request).await?.into_inner();
        if response.rollout.is_empty() {
            return Err(not_started(&read::<PlanResponse>(response.answer.as_ref())?));
        }
        Ok(Response::new(v1::StartRolloutResponse { rollout_id: response.rollout }))
    }

    async fn pause_rollout(
        &self,
        request: Request<v1::PauseRolloutRequest>,
    ) -> Reply<v1::PauseRolloutResponse> {
        let request = request.map(|body| {
            control_request(ControlAction::Pause, body.rollout_id, body.reason, body.request_id)
        });
        self.control(request).await
    }

    async fn resume_rollout(
        &self,
        request: Request<v1::ResumeRolloutRequest>,
    ) -> Reply<v1::ResumeRolloutResponse> {
        let request = request.map(|body| {
            control_request(ControlAction::Resume, body.rollout_id, body.reason, body.request_id)
        });
        self.control(request).await
    }

    async fn abort_rollout(
        &self,
        request: Request<v1::AbortRolloutRequest>,
    ) -> Reply<v1::AbortRolloutResponse> {
        let request = request.map(|body| {
            control_request(ControlAction::Abort, body.rollout_id, body.reason, body.request_id)
        });
        self.control(request).await
    }

    async fn leave_host_down(
        &self,
        request: Request<v1::LeaveHostDownRequest>,
    ) -> Reply<v1::LeaveHostDownResponse> {
        let request = request.map(|body| ControlRequest {
            accept_disk_risk: body.accept_disk_risk,
            ..control_request(
                ControlAction::LeaveDown,
                body.rollout_id,
                body.reason,
                body.request_id,
            )
        });
        self.control(request).await
    }

    async fn retry_rollout(
        &self,
        request: Request<v1::RetryRolloutRequest>,
    ) -> Reply<v1::RetryRolloutResponse> {
        let request = request.map(|body| {
            control_request(ControlAction::Retry, body.rollout_id, body.reason, body.request_id)
        });
        self.control(request).await
    }

    async fn skip_host(
        &self,
        request: Request<v1::SkipHostRequest>,
    ) -> Reply<v1::SkipHostResponse> {
        let request = request.map(|body| ControlRequest {
            host: body.host,
            ..control_request(ControlAction::Skip, body.rollout_id, body.reason, body.request_id)
        });
        self.control(request).await
    }

    async fn rollback_host(
        &self,
        request: Request<v1::RollbackHostRequest>,
    ) -> Reply<v1::RollbackHostResponse> {
        let request = request.map(|body| {
            control_request(
                ControlAction::RollbackHost,
                body.rollout_id,
                body.reason,
                body.request_id,
            )
        });
        self.control(request).await
    }
}
