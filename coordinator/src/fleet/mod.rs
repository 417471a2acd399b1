//! The fleet service: settings, freezes and fleet rollouts.

mod calendar_file;
pub mod file;
pub mod review;

use std::{
    collections::BTreeSet,
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use grayfin_coordinator_core::{
    Cmd,
    fleet::{self, Candidate, PendingPlan, decide, preflight_outcome},
    gates::software::proofs,
    state::{
        fleet::{
            CheckOutcome, FleetAction, FleetChangeRequest, FleetCmd, FleetRolloutAction,
            FleetRolloutSpec,
        },
        rollout::RolloutStart,
    },
};
use grayfin_proto::{
    v1::{
        self, CampaignControl, CampaignName, CampaignStart, CampaignStarted, ControlResponse,
        Document, Empty, FleetSettings, FreezeRequest, fleet_server::Fleet,
    },
    wire::documents,
};
use grayfin_types::{
    CheckName, ClusterId, Code, DdbVersion, FleetRolloutId, Remedy,
    fleet::{FleetConfig, FleetRequest, Strategy},
    reason::Reason,
};
use tokio::task::{Id, JoinSet};
use tonic::{Request, Response, Status};

use crate::{
    auth::{self, bad_request, check_reason, check_request_id, control_answer, parse_document},
    context::CoordinatorContext,
    coordinators::require_leader,
    planning,
    raft::{StoreRefusal, monotonic_ms, sha256_hex},
};

/// Each plan makes every host agent of a cluster hash its package and measure its backup.
const ASKED_PLANS_AT_ONCE: usize = 8;

/// The checks whose notes a fleet's plan repeats.
const NOTED_CHECKS: [CheckName; 4] =
    [CheckName::EditedFiles, CheckName::Licence, CheckName::Coordinator, CheckName::Hooks];

/// The `Fleet` service of this coordinator.
#[derive(Debug, Clone)]
pub(crate) struct FleetService {
    ctx: Arc<CoordinatorContext>,
}

fn not_found(why: &str) -> Status {
    auth::status_with(Code::NoSuchObject, tonic::Code::NotFound, why)
}

fn parse_cluster(text: &str) -> Result<ClusterId, Status> {
    ClusterId::new(text).map_err(|e| bad_request(&e.to_string()))
}

/// Derives the id from the request id, so that starting is idempotent.
fn fleet_rollout_id_for(request_id: &str) -> FleetRolloutId {
    let hash = sha256_hex(request_id.as_bytes());
    FleetRolloutId::new(hash.get(..8).unwrap_or(&hash)).expect("hex digits are a valid id")
}

impl FleetService {
    /// Serves operators and viewers.
    pub(crate) const fn new(ctx: Arc<CoordinatorContext>) -> Self {
        Self { ctx }
    }

    async fn propose_action(
        &self,
        operator: auth::Operator,
        request_id: String,
        action: FleetAction,
        reason: String,
    ) -> Result<ControlResponse, Status> {
        check_request_id(&request_id)?;
        check_reason(&reason)?;
        require_leader(&self.ctx).await?;

        let request =
            FleetCmd::Request(FleetChangeRequest { request_id, action, reason, by: operator.name });
        let result =
            self.ctx.store.propose_signed(&operator.certificate, Cmd::Fleet(request)).await;
        result.map(control_answer).map_err(|e| auth::refusal_status(&e))
    }

    /// A repeated request finds its fleet rollout started, and is not judged again.
    fn start_blocker(
        &self,
        request: &FleetRequest,
        fleet_rollout: &FleetRolloutId,
    ) -> Option<String> {
        let state = self.ctx.store.state();
        let strategy = fleet::find_strategy(state.fleet.settings(), &request.strategy).ok()?;
        fleet::start_blocker(&state, &strategy)
            .filter(|_| !state.fleet.fleet_rollouts.contains_key(fleet_rollout))
    }

    /// Describes a proof that an operator must accept before a fleet rollout starts, so that no
    /// cluster stalls on it at night.
    fn unaccepted_proof(
        &self,
        request: &FleetRequest,
        target: &DdbVersion,
        fleet_rollout: &FleetRolloutId,
    ) -> Option<String> {
        let state = self.ctx.store.state();
        let terms = &request.options;
        let is_accepted = terms.accept_proof || terms.accept_compat_risk.is_some();
        if is_accepted || state.fleet.fleet_rollouts.contains_key(fleet_rollout) {
            return None;
        }

        let strategy = fleet::find_strategy(state.fleet.settings(), &request.strategy).ok()?;
        let clusters = fleet::assign_waves(&state, &strategy).of;
        let proof = self
            .ctx
            .view
            .read(|view| proofs::find_unaccepted_proof(&state, view, clusters.keys(), target))?;
        Some(format!(
            "{} to {} is proven on {}, and no operator has relied on that yet: `--accept-proof` \
             does",
            proof.pair.from, proof.pair.to, proof.cluster
        ))
    }

    /// Checks every reachable cluster of the waves, with bounded concurrency. Also returns their
    /// notes of [`NOTED_CHECKS`].
    async fn check_candidates(
        &self,
        fleet_request: &FleetRequest,
        strategy: &Strategy,
        target: &DdbVersion,
        by: &str,
    ) -> Result<(BTreeMap<ClusterId, Candidate>, BTreeSet<String>), Status> {
        let (reachable, away) = self.partition_by_connection(strategy);
        let mut candidates: BTreeMap<ClusterId, Candidate> =
            away.into_iter().map(|cluster| (cluster, Candidate::Disconnected)).collect();
        let mut notes = BTreeSet::new();

        let mut tasks = JoinSet::new();
        let mut remaining = reachable.into_iter();
        loop {
            while tasks.len() < ASKED_PLANS_AT_ONCE
                && let Some(cluster) = remaining.next()
            {
                let request = fleet_request.options.plan_request(&cluster, target, by);
                let ctx = Arc::clone(&self.ctx);
                let by = by.to_owned();
                tasks.spawn(async move {
                    (cluster, planning::plan_after_scan(&ctx, request, by).await)
                });
            }

            let Some(joined) = tasks.join_next().await else { return Ok((candidates, notes)) };
            let (cluster, result) = joined.map_err(|e| {
                Status::internal(format!("{}: a plan was not made: {e}", Code::Internal))
            })?;
            let response = result?;

            let findings = response.findings.iter().filter(|it| NOTED_CHECKS.contains(&it.gate));
            notes.extend(
                findings.filter_map(|it| it.note.as_ref()).map(|note| format!("{cluster}: {note}")),
            );
            candidates.insert(cluster, Candidate::Checked(preflight_outcome(&response)));
        }
    }

    /// Splits the clusters of the waves into those whose hosts are all connected, and the rest.
    fn partition_by_connection(&self, strategy: &Strategy) -> (Vec<ClusterId>, Vec<ClusterId>) {
        let state = self.ctx.store.state();
        let clusters = fleet::assign_waves(&state, strategy).of.into_keys();
        clusters.partition(|cluster| {
            self.ctx.view.read(|view| state.hosts_of(cluster).all(|it| view.is_connected(&it.host)))
        })
    }
}

fn parse_version(text: &str) -> Result<DdbVersion, Status> {
    text.parse().map_err(|e: grayfin_types::version::BadVersion| {
        auth::status_with(Code::UnknownVersion, tonic::Code::InvalidArgument, &e.to_string())
    })
}

#[tonic::async_trait]
impl Fleet for FleetService {
    async fn show(&self, request: Request<Empty>) -> Result<Response<Document>, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;
        let state = self.ctx.store.state();
        let overview = self.ctx.view.read(|view| fleet::fleet_overview(&state, view));
        Ok(Response::new(documents::to_document(&overview)))
    }

    async fn apply(
        &self,
        request: Request<FleetSettings>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();
        let settings: FleetConfig = parse_document("Settings", message.settings.as_ref())?;
        // Only the leader is sure to know which calendars are stored.
        require_leader(&self.ctx).await?;
        file::validate(&settings)
            .and_then(|()| {
                file::validate_new_calendars(&settings, self.ctx.store.state().fleet.settings())
            })
            .map_err(|error| bad_request(&error.to_string()))?;

        let action = FleetAction::Declare { settings: Box::new(settings) };
        self.propose_action(operator, message.request_id, action, String::new())
            .await
            .map(Response::new)
    }

    async fn change_freeze(
        &self,
        request: Request<FreezeRequest>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();

        // Normalize the selector here too: a client may send it as it was typed.
        let select = grayfin_proto::cli::input::parse_selector(&message.select)
            .map_err(|why| bad_request(&why))?;
        let state = self.ctx.store.state();
        let clusters = state.fleet.settings().into_iter().flat_map(|it| it.clusters.values());
        let select = grayfin_proto::cli::input::respell(&select, clusters.map(|it| &it.labels));
        drop(state);

        // `end` is the ID of the freeze to end, or 0 to add a freeze.
        let action = if message.end == 0 {
            FleetAction::Freeze { from_ms: message.from_ms, until_ms: message.until_ms, select }
        } else {
            FleetAction::Unfreeze { id: message.end }
        };
        self.propose_action(operator, message.request_id, action, message.reason)
            .await
            .map(Response::new)
    }

    async fn plan(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        let viewer = auth::require_viewer(&request)?;
        let is_operator = auth::is_operator(&request);
        let fleet_request: FleetRequest = parse_document("FleetRequest", Some(request.get_ref()))?;
        let target = parse_version(&fleet_request.target)?;
        require_leader(&self.ctx).await?;

        let find_strategy = |state: &grayfin_coordinator_core::State| {
            fleet::find_strategy(state.fleet.settings(), &fleet_request.strategy)
                .map_err(|why| not_found(&why))
        };
        // Fail fast on an unknown strategy name.
        let initial_strategy = find_strategy(&self.ctx.store.state())?;
        let (candidates, notes) =
            self.check_candidates(&fleet_request, &initial_strategy, &target, &viewer).await?;

        let state = self.ctx.store.state();
        let strategy = find_strategy(&state)?;
        let named_strategy = (fleet_request.strategy.as_str(), &strategy);
        let target_and_terms = (&target, &fleet_request.options);
        let mut plan = self
            .ctx
            .view
            .read(|view| fleet::plan(&state, view, named_strategy, target_and_terms, &candidates));
        plan.warnings.extend(notes);
        plan.warnings.extend(self.ctx.unsent.failed_channels_note(is_operator));
        Ok(Response::new(documents::to_document(&plan)))
    }

    async fn start(
        &self,
        request: Request<CampaignStart>,
    ) -> Result<Response<CampaignStarted>, Status> {
        let operator = auth::require_operator(&request)?;
        let CampaignStart { request_id, request } = request.into_inner();
        let fleet_request: FleetRequest = parse_document("FleetRequest", request.as_ref())?;
        let target = parse_version(&fleet_request.target)?;
        let fleet_rollout = fleet_rollout_id_for(&request_id);

        require_leader(&self.ctx).await?;
        if let Some(why) = self.start_blocker(&fleet_request, &fleet_rollout) {
            let code = Code::BadRequest.to_string();
            return Ok(Response::new(CampaignStarted { campaign: String::new(), code, why }));
        }
        if let Some(why) = self.unaccepted_proof(&fleet_request, &target, &fleet_rollout) {
            let code = Code::ProofNew.to_string();
            return Ok(Response::new(CampaignStarted { campaign: String::new(), code, why }));
        }

        let strategy = fleet_request.strategy;
        let options = fleet_request.options;
        let spec =
            FleetRolloutSpec { fleet_rollout: fleet_rollout.clone(), target, strategy, options };
        let action = FleetAction::Launch(Box::new(spec));
        let name = operator.name.clone();
        let response = self.propose_action(operator, request_id, action, String::new()).await?;
        if response.accepted {
            self.ctx.begin_channel_test(&name);
        }

        let fleet_rollout =
            if response.accepted { fleet_rollout.to_string() } else { String::new() };
        let ControlResponse { code, why, .. } = response;
        Ok(Response::new(CampaignStarted { campaign: fleet_rollout, code, why }))
    }

    async fn status(&self, request: Request<CampaignName>) -> Result<Response<Document>, Status> {
        auth::require_viewer(&request)?;
        require_leader(&self.ctx).await?;

        let id = &request.get_ref().id;
        let state = self.ctx.store.state();
        let fleet_rollout = if id.is_empty() {
            state.fleet.newest().ok_or_else(|| {
                not_found(
                    "there was no fleet rollout yet: `grayfin fleet start --to VERSION` starts one",
                )
            })?
        } else {
            let mut rollouts = state.fleet.fleet_rollouts.values();
            rollouts.find(|fleet_rollout| fleet_rollout.id.as_str() == id).ok_or_else(|| {
                not_found(&format!(
                    "there is no fleet rollout `{}`",
                    grayfin_types::text::truncate_foreign(id)
                ))
            })?
        };

        let now_ms = monotonic_ms();
        let status = self.ctx.view.read(|view| {
            let mut status = fleet::fleet_rollout_status(&state, view, fleet_rollout, now_ms);
            grayfin_coordinator_core::ways_out::add_to_fleet(&state, view, &mut status, now_ms);
            status
        });
        Ok(Response::new(documents::to_document(&status)))
    }

    async fn control(
        &self,
        request: Request<CampaignControl>,
    ) -> Result<Response<ControlResponse>, Status> {
        let operator = auth::require_operator(&request)?;
        let message = request.into_inner();
        let rollout_action = match message.action() {
            v1::CampaignAction::Unspecified => {
                return Err(bad_request("the action is missing or unknown"));
            }
            v1::CampaignAction::Pause => FleetRolloutAction::Pause,
            v1::CampaignAction::Resume => FleetRolloutAction::Resume,
            v1::CampaignAction::Approve => FleetRolloutAction::Approve,
            v1::CampaignAction::Skip => {
                FleetRolloutAction::Skip { cluster: parse_cluster(&message.cluster)? }
            }
            v1::CampaignAction::Retry => {
                FleetRolloutAction::Retry { cluster: parse_cluster(&message.cluster)? }
            }
            v1::CampaignAction::RetryFailedVersion => {
                FleetRolloutAction::RetryFailedVersion { cluster: parse_cluster(&message.cluster)? }
            }
            v1::CampaignAction::Stop => FleetRolloutAction::Stop,
        };

        let parsed_id = Some(message.campaign).filter(|id| !id.is_empty()).map(FleetRolloutId::new);
        let fleet_rollout = parsed_id.transpose().map_err(|e| bad_request(&e.to_string()))?;
        let action = FleetAction::Control { fleet_rollout, steer: rollout_action };
        self.propose_action(operator, message.request_id, action, message.reason)
            .await
            .map(Response::new)
    }
}

/// A fleet rollout takes hours, and each of its clusters some minutes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Each plan makes every host agent of a cluster hash its package and measure its backup.
const OWN_PLANS_AT_ONCE: usize = 4;

/// Drives fleet rollouts while this coordinator is the leader.
pub(crate) async fn run(ctx: &Arc<CoordinatorContext>) {
    let mut plans = JoinSet::new();
    let mut in_flight: HashMap<Id, ClusterId> = HashMap::new();
    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            Some(done) = plans.join_next_with_id() => {
                let id = done.map_or_else(|error| error.id(), |(id, ())| id);
                in_flight.remove(&id);
            }
        }

        let state = ctx.store.state();
        let Some(fleet_rollout) =
            state.fleet.active().map(|fleet_rollout| fleet_rollout.id.clone())
        else {
            continue;
        };
        if !ctx.is_driving() {
            continue;
        }

        drop(state);
        let decision = ctx.view.read(|view| decide(&ctx.store.state(), view, monotonic_ms()));
        if !decision.commands.is_empty()
            && let Err(refusal) = ctx.store.propose_all(decision.commands).await
        {
            tracing::warn!(refused = %refusal, "the coordinators could not record the next step of a fleet rollout; this one retries");
        }

        for pending in decision.pending_plans {
            let cluster = pending.request.cluster.clone();
            if plans.len() >= OWN_PLANS_AT_ONCE {
                continue;
            }
            let is_being_planned = in_flight.values().any(|other| other == &cluster);
            if is_being_planned {
                continue;
            }

            let ctx = Arc::clone(ctx);
            let fleet_rollout = fleet_rollout.clone();
            let task_cluster = cluster.clone();
            let task = plans.spawn(async move {
                if let Err(why) = check_and_start(&ctx, fleet_rollout, pending).await {
                    tracing::warn!(cluster = %task_cluster, %why, "the fleet rollout cannot continue with this cluster yet; it retries later");
                }
            });
            in_flight.insert(task.id(), cluster);
        }
    }
}

/// Checks a cluster, and starts its rollout if it is due and nothing blocks it.
async fn check_and_start(
    ctx: &Arc<CoordinatorContext>,
    fleet_rollout: FleetRolloutId,
    pending: PendingPlan,
) -> Result<(), String> {
    let PendingPlan { request, start } = pending;
    let cluster = request.cluster.clone();
    let by = request.by.clone();
    let result = planning::plan_after_scan(ctx, request, by.clone()).await;
    let response = result.map_err(|status| status.message().to_owned())?;

    let outcome = preflight_outcome(&response);
    let hosts_ms = outcome.hosts_ms.clone();
    let may_start = start && response.ready && !outcome.done && !outcome.blocked;
    let plan = response.plan.filter(|_| may_start);
    let checked_command = |outcome| FleetCmd::Checked {
        fleet_rollout: fleet_rollout.clone(),
        cluster: cluster.clone(),
        found: outcome,
    };
    let Some(plan) = plan else { return propose(ctx, checked_command(outcome)).await.map(drop) };

    let rollout = auth::new_rollout_id(&ctx.store.state());
    let start = RolloutStart {
        request_id: format!("{fleet_rollout}/{rollout}"),
        rollout,
        plan,
        findings: response.findings,
        by,
    };
    let begin =
        FleetCmd::Begin { fleet_rollout: fleet_rollout.clone(), start: Box::new(start), hosts_ms };
    // Record a refusal as the outcome of the check. An ignored command needs no record: it came too
    // late, and the cluster is not requested again.
    if let grayfin_coordinator_core::Response::Refused { code, why } = propose(ctx, begin).await? {
        let reason = Reason::new(code, cluster.as_str(), why, refused_start_remedy(code));
        let outcome = CheckOutcome { reason: Some(reason), ..outcome };
        propose(ctx, checked_command(outcome)).await?;
    }
    Ok(())
}

fn refused_start_remedy(code: Code) -> Remedy {
    if code == Code::PackageDiffers {
        "give its hosts the package with which the fleet rollout began, and it is retried \
             automatically; if this one is right, `grayfin fleet stop` and start another fleet \
             rollout"
            .into()
    } else {
        Remedy::automatic("it is retried automatically")
    }
}

async fn propose(
    ctx: &CoordinatorContext,
    cmd: FleetCmd,
) -> Result<grayfin_coordinator_core::Response, String> {
    let result = ctx.store.propose(Cmd::Fleet(cmd)).await;
    result.map_err(|refusal: StoreRefusal| refusal.to_string())
}
