//! Idempotent requests: an ID identifies one request. A retry gets the first response, and a
//! different request is refused.

use std::sync::Arc;

use grayfin_types::{Code, plan::PlanRequest};
use serde::Serialize;

use crate::{
    Hasher,
    apply::Applier,
    legacy,
    state::{
        GroupAction, REQUESTS_KEPT, State,
        commands::{Cmd, Control, ControlAction, Response},
        fleet::FleetCmd,
    },
};

/// The message for a request whose ID belongs to a different request.
pub const ID_REUSED: &str =
    "this request ID was used for something else before: choose another one";

fn json_digest(request: impl Serialize, hasher: Hasher<'_>) -> String {
    hasher(&serde_json::to_vec(&request).expect("plain data types always serialise"))
}

/// Returns the digest of the operator's request in a command; empty if the command has no request
/// ID. It excludes what the leader has filled in, which may differ in a retry. A start uses
/// [`start_digest`]: its command holds only the plan.
pub fn digest(command: &Cmd, hasher: Hasher<'_>) -> String {
    if let Cmd::Control(control) = command {
        control_digest(control, hasher)
    } else if let Cmd::Coordinators(request) = command {
        if request.what == GroupAction::TransferLead {
            return transfer_digest(hasher);
        }
        json_digest(
            (request.what, request.id, &request.address, &request.certificate, &request.holder),
            hasher,
        )
    } else if let Cmd::Package(request) = command {
        json_digest((&request.what, &request.file), hasher)
    } else if let Cmd::Fleet(FleetCmd::Request(request)) = command {
        json_digest((&request.action, &request.reason), hasher)
    } else {
        String::new()
    }
}

/// The digest of an operator action: of those of its fields that the operator has supplied.
fn control_digest(control: &Control, hasher: Hasher<'_>) -> String {
    let is_at_risk = control.action == ControlAction::LeaveDownAtRisk;
    let action = if is_at_risk { &ControlAction::LeaveDown } else { &control.action };
    let common_fields = (action.label(), &control.reason, &control.by);

    if let ControlAction::Readmit { host, .. }
    | ControlAction::AcknowledgeHost { host, cluster: None, clears_version: false }
    | ControlAction::AttestPoweredOff { host, .. } = &control.action
    {
        return json_digest((common_fields, host), hasher);
    }
    if let ControlAction::AcknowledgeHost { .. } | ControlAction::MuteHost { .. } = &control.action
    {
        return json_digest((common_fields, &control.action), hasher);
    }
    if let ControlAction::Vouch { host, vouches, resume } = &control.action {
        let facts: Vec<_> = vouches.iter().map(|it| (it.fact, &it.reason)).collect();
        return json_digest((common_fields, &control.rollout, host, facts, resume), hasher);
    }
    json_digest((common_fields, &control.rollout, action), hasher)
}

/// Returns the digest of a request to transfer the leadership.
pub fn transfer_digest(hasher: Hasher<'_>) -> String {
    json_digest(GroupAction::TransferLead, hasher)
}

/// Returns the digest of a request to start a rollout, regardless of its sender.
pub fn start_digest(request: &PlanRequest, hasher: Hasher<'_>) -> String {
    json_digest(PlanRequest { by: String::new(), ..request.clone() }, hasher)
}

/// Returns whether a request ID belongs to a request other than this start.
pub fn is_start_id_reused(
    state: &State,
    id: &str,
    request: &PlanRequest,
    hasher: Hasher<'_>,
) -> bool {
    if let Some(stored_digest) = state.request_digests.get(id) {
        return **stored_digest != *start_digest(request, hasher);
    }
    legacy::state::is_other_start(state, id, request)
}

impl Applier<'_> {
    /// Runs an operator's request once; a retry gets the same response.
    pub(crate) fn run_idempotent(
        &mut self,
        id: &str,
        run: impl FnOnce(&mut Self) -> Response,
    ) -> Response {
        if let Some(response) = self.state.cached_response(id) {
            // A log entry of an earlier release has no digest, so the ID alone identifies a retry.
            if self.request_digest.is_empty() {
                return response.clone();
            }
            match self.state.request_digests.get(id) {
                Some(stored_digest) if **stored_digest == *self.request_digest => {
                    return response.clone();
                }
                // What an earlier release did under this ID is unknown. Replying "done" could be
                // false, so the request runs.
                None if !matches!(response, Response::Started { .. }) => {
                    self.state.request_order.retain(|other| **other != *id);
                }
                Some(_) | None => return Response::refused(Code::BadRequest, ID_REUSED),
            }
        }

        let response = run(self);
        let id = Arc::<str>::from(id);
        self.state.requests.insert(Arc::clone(&id), Arc::new(response.clone()));
        if !self.request_digest.is_empty() {
            self.state.request_digests.insert(Arc::clone(&id), self.request_digest.as_str().into());
        }
        self.state.request_order.push_back(id);

        while self.state.request_order.len() > REQUESTS_KEPT {
            if let Some(oldest) = self.state.request_order.pop_front() {
                self.state.requests.remove(&oldest);
                self.state.request_digests.remove(&oldest);
            }
        }
        response
    }
}
