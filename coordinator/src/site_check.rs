//! Runs the site's own check while this coordinator leads, and puts the results into its view.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use grayfin_coordinator_core::{
    decide::site_check::{self, CheckInput},
    state::CheckVerdict,
    view::SiteCheckResult,
};
use grayfin_types::{RolloutId, host::NodeSpec, ids::NodeRole};
use tokio::task::{AbortHandle, JoinSet};

use crate::{
    config::CheckConfig,
    context::CoordinatorContext,
    raft::monotonic_ms,
    site_command::{Capture, SiteCommand},
};

/// The exit codes with a meaning. Shells and interpreters use low ones for their own failures, so
/// none of those halts.
const VERDICTS: [(i32, CheckVerdict); 3] =
    [(0, CheckVerdict::Pass), (1, CheckVerdict::Wait), (100, CheckVerdict::Halt)];

/// The shortest pause between two looks at the state, which changes all the time in a large fleet.
const RESCAN_DELAY: Duration = Duration::from_millis(50);

/// Added to a result's validity, for a busy machine.
const SLACK_MS: u64 = 5_000;

/// Keeps one task for each check that is due. Dropping this future kills their commands.
pub(crate) async fn run(ctx: &Arc<CoordinatorContext>) {
    let mut changes = ctx.store.changes();
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<RolloutId, (CheckInput, AbortHandle)> = BTreeMap::new();
    loop {
        changes.borrow_and_update();
        let due = site_check::due(&ctx.store.state());
        // Abort the checks that are no longer due, and reap the tasks that have ended.
        for (_, (_, task)) in running.extract_if(.., |_, (input, _)| !due.contains(input)) {
            task.abort();
        }
        while tasks.try_join_next().is_some() {}

        for input in due {
            let start = || (input.clone(), tasks.spawn(repeat(Arc::clone(ctx), input.clone())));
            running.entry(input.rollout.clone()).or_insert_with(start);
        }

        tokio::time::sleep(RESCAN_DELAY).await;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Runs a site check at its interval and records each result, until the task is aborted.
async fn repeat(ctx: Arc<CoordinatorContext>, input: CheckInput) {
    let record =
        |result| ctx.view.update(|view| view.site_checks.insert(input.rollout.clone(), result));
    let Some(config) = ctx.config.check(&input.cluster) else {
        record(SiteCheckResult {
            moment: input.moment.clone(),
            verdict: CheckVerdict::Broken,
            output: String::new(),
            error: format!("coordinator {} has no `[check]`", ctx.config.id),
            valid_until_ms: u64::MAX,
        });
        return;
    };

    loop {
        record(run_once(config, &input).await);
        tokio::time::sleep(Duration::from_millis(config.interval_ms)).await;
    }
}

pub(crate) async fn run_once(config: &CheckConfig, input: &CheckInput) -> SiteCheckResult {
    let environment = [
        ("GRAYFIN_CLUSTER", input.cluster.to_string()),
        ("GRAYFIN_ROLLOUT", input.rollout.to_string()),
        ("GRAYFIN_PHASE", input.phase.to_owned()),
        ("GRAYFIN_HOST", input.host.as_ref().map(ToString::to_string).unwrap_or_default()),
        ("GRAYFIN_TARGET", input.target.clone()),
        ("GRAYFIN_NEW_NODES", serving_sites(&input.new_nodes)),
        ("GRAYFIN_OLD_NODES", serving_sites(&input.old_nodes)),
    ];
    let limit = Duration::from_millis(config.timeout_ms);
    let command = SiteCommand {
        argv: &config.command,
        environment: &environment,
        capture: Capture::All,
        limit,
    };

    let document = serde_json::to_string(input).expect("plain data types always serialise");
    let finished = command.run(&document).await;
    let verdict = finished.status.and_then(|status| {
        let entry = VERDICTS.iter().find(|(code, _)| status.code() == Some(*code));
        entry.map(|(_, verdict)| *verdict).ok_or_else(|| format!("it ended with {status}"))
    });

    SiteCheckResult {
        moment: input.moment.clone(),
        verdict: *verdict.as_ref().unwrap_or(&CheckVerdict::Broken),
        output: finished.output,
        error: verdict.err().unwrap_or_default(),
        valid_until_ms: monotonic_ms() + config.interval_ms + config.timeout_ms + SLACK_MS,
    }
}

/// `address:port` of the data and compute nodes, with spaces between.
fn serving_sites(nodes: &[NodeSpec]) -> String {
    let serving =
        nodes.iter().filter(|it| matches!(it.role, NodeRole::DataNode | NodeRole::ComputeNode));
    serving.map(|it| format!("{}:{}", it.address, it.port)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::state::CheckMoment;

    use super::*;

    async fn check(script: &str, timeout_ms: u64) -> SiteCheckResult {
        let node = |alias: &str, role, port| NodeSpec {
            alias: alias.parse().unwrap(),
            role,
            address: "db1".to_owned(),
            port,
            compute_group: String::new(),
        };
        let input = CheckInput {
            cluster: "trade".parse().unwrap(),
            rollout: "r1".parse().unwrap(),
            phase: "before_host",
            host: None,
            target: "2.00.8.12".to_owned(),
            new_nodes: vec![
                node("ctl1", NodeRole::Controller, 1),
                node("n1", NodeRole::DataNode, 2),
            ],
            old_nodes: vec![node("n2", NodeRole::ComputeNode, 3)],
            moment: CheckMoment { finished: 0, host: None, attempt: 0 },
        };
        let command = ["sh", "-c", script].map(str::to_owned).into();
        run_once(&CheckConfig { command, interval_ms: 100, timeout_ms }, &input).await
    }

    #[tokio::test]
    async fn only_0_passes_and_only_100_halts() {
        use CheckVerdict::{Broken, Halt, Pass, Wait};
        for (script, verdict) in [
            ("true", Pass),
            ("exit 1", Wait),
            ("exit 100", Halt),
            ("exit 2", Broken),
            ("no-such-program", Broken),
            ("kill -9 $$", Broken),
        ] {
            assert_eq!(check(script, 60_000).await.verdict, verdict, "{script}");
        }
        let hung = check("sleep 600", 100).await;
        assert!(hung.verdict == Broken && hung.error.contains("did not end"), "{hung:?}");
    }

    #[tokio::test]
    async fn the_site_check_gets_the_nodes_and_the_tail_of_its_output_is_kept() {
        let told =
            check("echo $GRAYFIN_NEW_NODES/$GRAYFIN_OLD_NODES; grep -o ctl1 >&2", 60_000).await;
        assert_eq!(told.output, "db1:2/db1:3 | ctl1");
        let long = check("yes 行情 | head -n 99999; echo end", 60_000).await.output;
        assert!(long.len() < 500 && long.ends_with("行情 | end"), "{long}");
    }
}
