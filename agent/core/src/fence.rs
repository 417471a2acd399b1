//! Fencing: which promises may be given and which orders are accepted (S2, S3, S8).

use grayfin_types::{
    ClusterId, Code, HostId, Token,
    host_sequence::SequenceState,
    lost_state::{Readmit, RecoveryAct},
    rule::{check_rule, rule_enforced, test_breaks_rule},
    step::Step,
};

use crate::{
    entries::{EntryBody, LeaderEpoch, Order, OrderResponse, Task},
    host_sequence::{Phase, SequenceRun},
    state::{LastOrder, State},
};

/// A refusal that is not recorded in the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub code: Code,
    pub why: String,
}

/// How an authority compares with the highest known one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorityRank {
    /// It is the highest known.
    Known,
    /// It is higher than any before: record it before obeying it.
    Higher,
}

/// The fence's decision on a promise request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PromiseVerdict {
    /// Record the entry, then grant the promise.
    Record(Box<EntryBody>),
    /// Grant it: the promise already holds.
    Already,
    Refuse(Refusal),
}

/// The fence's decision on a readmission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadmissionVerdict {
    /// Record the entry, then send a new hello.
    Record(Box<EntryBody>),
    /// The readmission is already recorded.
    Already,
    /// Refused for now.
    Refuse(Refusal),
}

/// The fence's decision on an order: record it, answer a duplicate, or refuse it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderVerdict {
    /// Record the entry, then respond, then act.
    Record(Box<EntryBody>, OrderResponse),
    /// A duplicate: replay the stored response.
    Repeat(OrderResponse),
    /// Stale or misaddressed: refuse, record nothing.
    Refuse(Refusal),
}

fn stale_token(why: String) -> Refusal {
    Refusal { code: Code::TokenStale, why }
}

fn coordinator_refused(why: String) -> Refusal {
    Refusal { code: Code::CoordinatorRefused, why }
}

/// Checks a coordinator that claims to be the leader. The signature of `recovery_act` must already
/// be verified. Returns the entry to record before the coordinator is obeyed.
pub fn check_welcome(
    state: &State,
    claimed: &LeaderEpoch,
    membership: u64,
    recovery_act: Option<&RecoveryAct>,
) -> Result<Option<EntryBody>, Refusal> {
    let current = state.authority.as_ref();
    let superseded =
        current.filter(|it| it.group == claimed.group && it.incarnation < claimed.incarnation);
    // Terms and memberships compare only within one incarnation. Checking them for a new one could
    // refuse restored coordinators, whose log is older.
    if let Some(current) = superseded {
        let is_proven = recovery_act.is_some_and(|recovery_act| {
            recovery_act.group == claimed.group
                && recovery_act.to == claimed.incarnation
                && recovery_act.from >= current.incarnation
        });
        if !check_rule("raise-proven", is_proven) {
            return Err(coordinator_refused(format!(
                "it has incarnation {}, this host agent knows {}, and no operator's signed act \
                 raises it",
                claimed.incarnation, current.incarnation
            )));
        }
    } else {
        check_authority(state, claimed)?;
        if !check_rule("membership-not-older", membership >= state.membership) {
            return Err(coordinator_refused(format!(
                "it knows the group's membership of log entry {membership}, this host agent has \
                 seen that of {}: it was removed, or is a copy from before the group changed",
                state.membership
            )));
        }
    }

    let has_changed = current != Some(claimed) || membership > state.membership;
    Ok(has_changed.then(|| EntryBody::Welcomed { authority: claimed.clone(), membership }))
}

/// Checks a coordinator's authority. A higher incarnation is never accepted here: it needs the
/// proof that [`check_welcome`] checks.
pub fn check_authority(state: &State, claimed: &LeaderEpoch) -> Result<AuthorityRank, Refusal> {
    if claimed.group.is_empty() {
        return Err(stale_token("it names no coordinator group".to_owned()));
    }

    let Some(current) = &state.authority else { return Ok(AuthorityRank::Higher) };
    if current.group != claimed.group {
        return Err(stale_token(format!(
            "it comes from coordinator group `{}`, this host agent belongs to `{}`",
            claimed.group, current.group
        )));
    }
    if claimed.incarnation > current.incarnation {
        return Err(coordinator_refused(format!(
            "incarnation {} is higher than {} and was not proven by an operator's act",
            claimed.incarnation, current.incarnation
        )));
    }

    let claimed_epoch = (claimed.incarnation, claimed.term);
    let current_epoch = (current.incarnation, current.term);
    match claimed_epoch.cmp(&current_epoch) {
        std::cmp::Ordering::Less if test_breaks_rule("authority-not-older") => {
            Ok(AuthorityRank::Known)
        }
        std::cmp::Ordering::Less => Err(stale_token(format!(
            "it comes from incarnation {} term {}, this host agent has seen incarnation {} term {}",
            claimed.incarnation, claimed.term, current.incarnation, current.term
        ))),
        std::cmp::Ordering::Equal => Ok(AuthorityRank::Known),
        std::cmp::Ordering::Greater => Ok(AuthorityRank::Higher),
    }
}

/// Checks a request to promise that every token up to `token` will be refused here. `locked_host`
/// is the host to be locked under it, if the coordinator sends it.
pub fn check_promise(
    state: &State,
    claimed: &LeaderEpoch,
    cluster: &ClusterId,
    token: Token,
    locked_host: Option<&HostId>,
) -> PromiseVerdict {
    let rank = match check_authority(state, claimed) {
        Ok(rank) => rank,
        Err(refusal) => return PromiseVerdict::Refuse(refusal),
    };
    if token == Token(0) {
        let why = "0 is not a fencing token".to_owned();
        return PromiseVerdict::Refuse(Refusal { code: Code::BadRequest, why });
    }

    if let Some(lock) = &state.lock
        && rule_enforced("no-promise-while-held")
    {
        let why = format!(
            "lock {} of cluster `{}` is open on this host ({})",
            lock.token,
            lock.cluster,
            describe_state(&lock.state())
        );
        return PromiseVerdict::Refuse(Refusal { code: Code::LockOpen, why });
    }
    if let Some(mark) = state.left_down().next()
        && rule_enforced("no-promise-while-left-down")
    {
        let why = format!("rollout {} has left this host down", mark.rollout);
        return PromiseVerdict::Refuse(Refusal { code: Code::HostLeftDown, why });
    }

    // A token that is refused already still needs an entry if the authority or the locked host is
    // new. Otherwise an older leader would still be obeyed, or restored coordinators would not
    // learn which host may be disturbed.
    let is_recorded = locked_host
        .is_none_or(|host| state.promised_for.get(host).is_some_and(|promised| *promised >= token));
    if token <= state.fenced_up_to && rank == AuthorityRank::Known && is_recorded {
        return PromiseVerdict::Already;
    }

    let cluster = cluster.clone();
    let authority = claimed.clone();
    let locked_host = locked_host.cloned();
    PromiseVerdict::Record(Box::new(EntryBody::Promised {
        cluster,
        token,
        authority,
        held: locked_host,
    }))
}

/// Checks an operator's readmission that came with the welcome of `claimed` (S8). `stale_ledger` is
/// set if the coordinators consider this ledger stale. Otherwise an open lock must finish first:
/// its sequence ends, and after a reboot the host is up again. The caller ensures that no process
/// of an earlier step still runs.
pub fn check_readmission(
    state: &State,
    claimed: &LeaderEpoch,
    readmit: &Readmit,
    stale_ledger: bool,
    boot_id: &str,
) -> ReadmissionVerdict {
    // Applying the same act again could discard what was recorded since the first time.
    if state.readmitted.as_ref() == Some(&readmit.act_id) {
        return ReadmissionVerdict::Already;
    }
    if let Err(refusal) = check_authority(state, claimed) {
        return ReadmissionVerdict::Refuse(refusal);
    }

    if let Some(lock) = &state.lock {
        if readmit.closes != Some(lock.token) {
            let why = format!(
                "lock {} is open on this host, and the operator's act does not name it",
                lock.token
            );
            return ReadmissionVerdict::Refuse(Refusal { code: Code::LockOpen, why });
        }
        let lock = lock.for_boot(boot_id);
        let has_ended = matches!(lock.phase, Phase::Ended(_));
        let has_work_left = || !has_ended || lock.undo_to_repeat().is_some();
        if !stale_ledger && has_work_left() {
            let why = format!("lock {} is {}", lock.token, describe_state(&lock.state()));
            return ReadmissionVerdict::Refuse(Refusal { code: Code::WrongState, why });
        }
    }

    let readmit = readmit.clone();
    let authority = claimed.clone();
    ReadmissionVerdict::Record(Box::new(EntryBody::Readmitted { readmit, authority }))
}

/// Checks an order. `boot_id` is the kernel's current boot id.
pub fn check_order(state: &State, order: &Order, boot_id: &str) -> OrderVerdict {
    if let Err(refusal) = check_authority(state, &order.authority) {
        return OrderVerdict::Refuse(refusal);
    }

    let last = state.cluster(&order.cluster).and_then(|c| c.last_order.as_ref());
    if let Some(last) = last
        && !check_rule("each-order-once", order.number > last.number)
    {
        if last.matches(order) {
            return OrderVerdict::Repeat(last.answer.clone());
        }
        return OrderVerdict::Refuse(stale_token(describe_out_of_order(order, last)));
    }
    if order.number.0 == 0 {
        return OrderVerdict::Refuse(stale_token("an order needs a number".to_owned()));
    }

    let response = evaluate(state, order, boot_id);
    let body = EntryBody::Ordered {
        order: Box::new(order.clone()),
        answer: response.clone(),
        boot_id: boot_id.to_owned(),
    };
    OrderVerdict::Record(Box::new(body), response)
}

/// Explains why an order is neither the next one nor a duplicate of the last.
fn describe_out_of_order(order: &Order, last: &LastOrder) -> String {
    if order.number < last.number {
        return format!("order {} comes after order {} was taken", order.number, last.number);
    }
    format!(
        "order {} was taken before with another content, token or incarnation: it is not the same \
         order",
        order.number
    )
}

fn evaluate(state: &State, order: &Order, boot_id: &str) -> OrderResponse {
    if order.task.needs_token() && order.token == Token(0) {
        return OrderResponse::reject(Code::BadRequest, "this order needs a fencing token");
    }
    match &order.task {
        Task::Run { plan } => evaluate_run(state, order, plan),
        Task::Stage { plan } => match validate_plan(state, order, plan) {
            Ok(()) => OrderResponse::accept(None),
            Err(response) => response,
        },
        Task::Retry => with_open_lock(state, order, evaluate_retry),
        Task::Undo => with_open_lock(state, order, evaluate_undo),
        Task::Vouch { .. } => with_open_lock(state, order, |_| OrderResponse::accept(None)),
        Task::Abort => with_open_lock(state, order, |lock| accept_with(lock, SequenceRun::abort)),
        Task::LeaveDown => with_open_lock(state, order, evaluate_leave_down),
        Task::Acknowledge => OrderResponse::accept(None),
        Task::Close => evaluate_close(state, order, boot_id),
        Task::CanaryStart { canary }
        | Task::CanaryStop { canary }
        | Task::CanaryCheck { canary } => {
            if canary.rollout == order.rollout {
                OrderResponse::accept(None)
            } else {
                OrderResponse::reject(Code::BadRequest, "the canary belongs to another rollout")
            }
        }
        Task::Debt { .. } => OrderResponse::reject(Code::BadRequest, "it is not ordered any more"),
    }
}

fn validate_plan(
    state: &State,
    order: &Order,
    plan: &grayfin_types::plan::Plan,
) -> Result<(), OrderResponse> {
    let reject = |why: String| Err(OrderResponse::reject(Code::BadRequest, why));
    if plan.cluster != order.cluster {
        return reject(format!("the plan is for cluster `{}`", plan.cluster));
    }
    match &state.host {
        Some(host) if plan.host(host).is_some() => Ok(()),
        Some(host) => reject(format!("host `{host}` has no part in the plan")),
        None => reject("the ledger does not say whose it is".to_owned()),
    }
}

fn evaluate_run(state: &State, order: &Order, plan: &grayfin_types::plan::Plan) -> OrderResponse {
    if let Some(lock) = &state.lock
        && rule_enforced("one-lock-at-a-time")
    {
        let why = format!(
            "lock {} of cluster `{}` is open on this host: close it first",
            lock.token, lock.cluster
        );
        return OrderResponse::reject(Code::LockOpen, why);
    }
    if !check_rule("token-above-floor", order.token > state.fenced_up_to) {
        let why = format!(
            "fencing token {} is closed or was promised away; tokens up to {} are refused",
            order.token, state.fenced_up_to
        );
        return OrderResponse::reject(Code::TokenStale, why);
    }

    match validate_plan(state, order, plan) {
        Ok(()) if plan.kind().is_turn() => {
            OrderResponse::accept(Some(SequenceState::Running { step: Step::Guard }))
        }
        Ok(()) => OrderResponse::accept(Some(SequenceState::Running { step: Step::Stage })),
        Err(response) => response,
    }
}

fn with_open_lock(
    state: &State,
    order: &Order,
    evaluate: impl Fn(&SequenceRun) -> OrderResponse,
) -> OrderResponse {
    match &state.lock {
        Some(lock) if lock.token == order.token && lock.cluster == order.cluster => evaluate(lock),
        Some(lock) => OrderResponse::reject(
            Code::TokenStale,
            format!("fencing token {} is not open here, token {} is", order.token, lock.token),
        ),
        None => OrderResponse::reject(
            Code::TokenStale,
            format!("fencing token {} is not open here", order.token),
        ),
    }
}

fn evaluate_retry(lock: &SequenceRun) -> OrderResponse {
    match &lock.phase {
        Phase::Ended(
            SequenceState::Lent
            | SequenceState::Refused { .. }
            | SequenceState::Undone { .. }
            | SequenceState::Failed { .. },
        ) => accept_with(lock, SequenceRun::retry),
        Phase::Ended(
            state @ (SequenceState::Up | SequenceState::Running { .. } | SequenceState::Closed),
        ) => OrderResponse::reject(
            Code::WrongState,
            format!("there is nothing to retry: {}", describe_state(state)),
        ),
        Phase::Forward | Phase::Undoing | Phase::Stuck | Phase::LeavingDown => {
            OrderResponse::reject(
                Code::WrongState,
                format!("the sequence has not ended yet: {}", describe_state(&lock.state())),
            )
        }
    }
}

fn evaluate_undo(lock: &SequenceRun) -> OrderResponse {
    if !check_rule("no-undo-after-first-start", !lock.first_start) {
        let why = "processes of the new version may have run on this host, and the first start \
                   rewrites metadata that the old version cannot read; the only option is to roll \
                   forward";
        return OrderResponse::reject(Code::UndoImpossible, why);
    }
    accept_with(lock, SequenceRun::undo)
}

fn evaluate_leave_down(lock: &SequenceRun) -> OrderResponse {
    match lock.leave_down_obstacle() {
        Some(why) => OrderResponse::reject(Code::LeaveDownRefused, why),
        None => accept_with(lock, SequenceRun::leave_down),
    }
}

/// Accepts the order, with the state that results from `change`.
fn accept_with(lock: &SequenceRun, change: impl FnOnce(&mut SequenceRun)) -> OrderResponse {
    let mut lock = lock.clone();
    change(&mut lock);
    OrderResponse::accept(Some(lock.state()))
}

fn evaluate_close(state: &State, order: &Order, boot_id: &str) -> OrderResponse {
    let closed = || OrderResponse::accept(Some(SequenceState::Closed));
    match &state.lock {
        Some(lock) if lock.token == order.token => {
            // The sequence may not have noticed a reboot yet, and nothing else brings the nodes up.
            let lock = lock.for_boot(boot_id);
            if lock.can_close() && lock.undo_to_repeat().is_none() {
                return closed();
            }
            let why = format!("the host is not whole: {}", describe_state(&lock.state()));
            OrderResponse::reject(Code::WrongState, why)
        }
        Some(lock) if order.token > state.fenced_up_to => OrderResponse::reject(
            Code::LockOpen,
            format!("fencing token {} is not the open one, {} is", order.token, lock.token),
        ),
        // The lock was never opened here, or is closed already. Accepting the order ensures that
        // its token is refused from now on.
        Some(_) | None => closed(),
    }
}

/// Describes a sequence state, for messages.
pub fn describe_state(state: &SequenceState) -> String {
    match state {
        SequenceState::Running { step } => format!("running, at step `{step}`"),
        SequenceState::Lent => "lent to another tool".to_owned(),
        SequenceState::Up => "up".to_owned(),
        SequenceState::Refused { step, code, .. } => format!("refused by step `{step}`, {code}"),
        SequenceState::Undone { step, code, .. } => {
            format!("undone because step `{step}` failed, {code}")
        }
        SequenceState::Failed { step, code, .. } => format!("failed at step `{step}`, {code}"),
        SequenceState::Closed => "closed".to_owned(),
    }
}
