//! The checks before a node is stopped, and the permit for it (S4).

use std::time::Duration;

use grayfin_types::{
    CheckName, Code, NodeAlias,
    rule::{rule_enforced, test_breaks_rule},
    step::Step,
    text::{format_duration, millis},
};
use tokio::time::Instant;

use crate::{
    step_context::{Context, PERMIT_FRESH_MAX, StepError, StopPermit},
    step_summary::StepSummary,
    steps::support::{
        host::HostSteps,
        software::running_software::{ensure_not_newer, ensure_same_software, is_forward_only},
        start::{config_drift::ensure_no_drift, start_logs::log_excerpt},
        stop::jobs::{LastCheck, check_before_stop},
    },
};

/// A failed check is retried for this long. DolphinDB takes 8 s by default to notice that a node is
/// back; the host itself may be down for longer than that.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between retries: each denied permit is an event in the log.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// No retry helps against these.
const NEED_CONSENT: [Code; 3] = [Code::MemoryLoss, Code::RowsInMemory, Code::JobsOverlap];

/// Checks the host itself: every node to be stopped is running, and could start again.
pub(in crate::steps) async fn check_host(host: &HostSteps, ctx: &Context) -> Result<(), StepError> {
    if is_forward_only(ctx).await? {
        // It was checked before the first stop, and only the upgrade can bring it up again.
        return Ok(());
    }
    ensure_all_running(host, ctx).await?;
    ensure_restartable(host, ctx).await?;
    ensure_no_drift(host, ctx).await
}

/// Requests a permit to take `nodes` down, and checks from here as if this whole host were down. A
/// node may be unresponsive for a moment, or a chunk between two versions, so a refusal is retried,
/// with a new permit, before it counts. The time for retries starts over after waiting for a chunk
/// scan or a batch job.
pub(in crate::steps) async fn acquire_permit(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[NodeAlias],
) -> Result<(StopPermit, StepSummary), StepError> {
    let mut deadline = ctx.now() + RETRY_TIMEOUT;
    loop {
        let error = match try_acquire_permit(host, ctx, nodes).await {
            Ok(Some(granted)) => return Ok(granted),
            Ok(None) => {
                deadline = ctx.now() + RETRY_TIMEOUT;
                continue;
            }
            Err(error) if NEED_CONSENT.contains(&error.code) => return Err(error),
            Err(error) => error,
        };

        if ctx.with_deadline(host.nodes(ctx).await_chunk_scan(ctx)).await? {
            deadline = ctx.now() + RETRY_TIMEOUT;
        } else if ctx.now() >= deadline {
            return Err(error);
        }
        // `with_deadline` also ends this loop if the step is cancelled or times out.
        ctx.with_deadline(tokio::time::sleep(RETRY_DELAY)).await?;
    }
}

/// `None` if it has waited for batch jobs, and so needs a new permit.
async fn try_acquire_permit(
    host: &HostSteps,
    ctx: &Context,
    nodes: &[NodeAlias],
) -> Result<Option<(StopPermit, StepSummary)>, StepError> {
    let permit = ctx.request_permit(nodes).await?;
    if ctx.step() != Step::Guard && test_breaks_rule("guard-before-each-stop") {
        return Ok(Some((permit, StepSummary::default())));
    }

    // The cluster's check comes last: nothing slow may lie between it and the signal (S4).
    if check_before_stop(host, ctx, nodes).await? == LastCheck::Waited {
        return Ok(None);
    }
    let probe_started_at = ctx.now();
    let summary = ctx.with_deadline(host.nodes(ctx).guard(ctx, &all_nodes(ctx))).await??;
    Ok(Some((renew_if_stale(ctx, nodes, permit, probe_started_at).await?, summary)))
}

/// Fails if a node of this host is down, unless an operator has accepted that. Such a node may be
/// unable to start again, so no other node may be stopped.
pub(in crate::steps) async fn ensure_all_running(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let plan = ctx.plan();
    let accepts_any = plan.down.is_none() && plan.is_overridden(CheckName::NodesUp);
    let accepted_down = plan.down.as_deref().unwrap_or_default();
    let local_nodes = host.local_nodes(ctx, |_| true).await?;
    let exited = local_nodes
        .into_iter()
        .find(|it| it.process.is_none() && !accepts_any && !accepted_down.contains(&it.spec.alias));
    let Some(node) = exited else { return Ok(()) };

    let alias = &node.spec.alias;
    let excerpt = log_excerpt(host, ctx, &node.spec).await;
    let message = if ctx.nodes_left_down().is_some_and(|down| down.contains(alias)) {
        format!(
            "`{alias}` was still down since the attempt before, and other nodes of this host run. \
             So the old version is started first: retry when all of them run. If one cannot start \
             any more, end all nodes of this host and retry: then the upgrade continues{excerpt}"
        )
    } else {
        format!(
            "`{alias}` has ended, and nobody was to stop it: start it before anything else is \
             stopped{excerpt}"
        )
    };
    Err(StepError::new(Code::NodeDown, message))
}

/// S14: what is stopped must be able to restart. Checked before the first node goes down, because
/// much may have changed since the rollout began.
pub(in crate::steps) async fn ensure_restartable(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    ensure_not_newer(host, ctx).await?;
    ensure_same_software(ctx).await?;

    let deadline = ctx.now() + RETRY_TIMEOUT;
    let blockers = loop {
        let blockers = ctx.with_deadline(host.nodes(ctx).restart_blockers(ctx)).await?;
        let has_unknown = blockers.iter().any(|blocker| blocker.code == Code::FactUnknown);
        if !has_unknown || ctx.now() >= deadline {
            break blockers;
        }
        ctx.with_deadline(tokio::time::sleep(RETRY_DELAY)).await?;
    };

    let first = blockers.first().filter(|_| rule_enforced("next-start-proven"));
    let Some(first) = first else { return Ok(()) };
    let suffix = match blockers.len() {
        1 => String::new(),
        count => format!(" ({} more)", count - 1),
    };
    Err(StepError::new(first.code, format!("`{}`: {}{suffix}", first.subject, first.detail)))
}

/// Every node of this host: each down action is judged as if all of them were gone.
pub(in crate::steps) fn all_nodes(ctx: &Context) -> Vec<NodeAlias> {
    ctx.host_plan().nodes.iter().map(|node| node.alias.clone()).collect()
}

/// Renews a permit that has aged during the probe that started at `probe_started_at`: otherwise
/// slow controllers would keep a host from ever going down. The probe has the same maximum age as
/// any other fact.
async fn renew_if_stale(
    ctx: &Context,
    nodes: &[NodeAlias],
    permit: StopPermit,
    probe_started_at: Instant,
) -> Result<StopPermit, StepError> {
    if permit.age() <= PERMIT_FRESH_MAX / 2 {
        return Ok(permit);
    }

    let permit = ctx.request_permit(nodes).await?;
    let age_ms = millis(probe_started_at.elapsed());
    let max_age_ms = ctx.plan().policy.fact_age_max_ms;
    if age_ms <= max_age_ms {
        return Ok(permit);
    }

    let message = format!(
        "probing the cluster took {}, more than {}: see why its controllers answer so slowly",
        format_duration(age_ms),
        format_duration(max_age_ms)
    );
    Err(StepError::new(Code::NoPermit, message))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        steps::support::start::config_drift::{SettingDigests, describe_changes, digest_values},
        testing::{FakeEnvironment, step_input},
    };

    #[tokio::test(start_paused = true)]
    async fn a_permit_that_grew_old_during_a_slow_look_is_asked_for_again() {
        let env = Arc::new(FakeEnvironment::default());
        let ctx = env.context(step_input(), Step::Stop);
        let nodes: [NodeAlias; 1] = ["node43".parse().unwrap()];
        for (look_s, request_count) in [(1, 1), (8, 3)] {
            let permit = ctx.request_permit(&nodes).await.unwrap();
            let probe_started_at = ctx.now();
            tokio::time::advance(Duration::from_secs(look_s)).await;
            let permit = renew_if_stale(&ctx, &nodes, permit, probe_started_at).await.unwrap();
            ctx.record_going_down(permit, Vec::new()).unwrap();
            assert_eq!(env.permit_requests().len(), request_count, "{look_s} s");
        }
        let permit = ctx.request_permit(&nodes).await.unwrap();
        let probe_started_at = ctx.now();
        tokio::time::advance(Duration::from_secs(16)).await;
        let error = renew_if_stale(&ctx, &nodes, permit, probe_started_at).await.unwrap_err();
        assert_eq!(error.code, Code::NoPermit);
        assert!(error.message.contains("more than 15 s"), "{}", error.message);
    }

    #[test]
    fn changed_settings_are_named_by_file_and_key_without_values() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let file = |name: &str, pairs: &[(String, String)]| (name.to_owned(), digest_values(pairs));
        let old = SettingDigests::from([
            file("a.cfg", &[pair("x", "1"), pair("gone", "2")]),
            file("b.cfg", &[pair("y", "1")]),
            file("c.cfg", &[]),
        ]);
        assert!(describe_changes(&old, &old).is_empty());
        let now = SettingDigests::from([
            file("a.cfg", &[pair("x", "hunter2"), pair("new", "3")]),
            file("b.cfg", &[pair("y", " 1 ")]),
            file("d.cfg", &[pair("z", "1")]),
        ]);
        assert_eq!(describe_changes(&old, &now), ["`gone`, `new`, `x` in a.cfg"]);
        assert!(!serde_json::to_string(&now).unwrap().contains("hunter2"));
    }
}
