//! Holds what Grayfin tells people against what is so.

use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::{reason::Responsible, status_view::RolloutHealth};
use serde_json::Value;

use crate::{
    Lab,
    observer::Observer,
    suite::{self, NOTICE_LIMIT, ROLLOUT_LIMIT},
    verdict::MaybeFlaky,
    wait,
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

impl Lab {
    /// Samples a rollout's status until its end. No sample may ask for a person.
    pub async fn wait_unattended(&self, id: &str) -> anyhow::Result<()> {
        let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
        let sampling = async {
            loop {
                ticks.tick().await;
                let status = self.rollout_status(id).await?;
                let screen = status.situation.as_ref().context("a status view")?;
                let health = screen.health.as_ref().context("the cluster's health")?;
                let asks = screen.waits.iter().any(|it| it.responsible != Responsible::Automatic)
                    || health.text.contains("may be unavailable")
                    || screen.hosts.iter().any(|it| it.step.contains("is down"));
                ensure!(!asks, "it asks for a person: {screen:#?}");
                if screen.rollout_health == RolloutHealth::Ended {
                    return Ok(());
                }
            }
        };
        wait::within("the rollout to end", ROLLOUT_LIMIT, sampling).await?
    }

    /// The summary of a rollout's report.
    pub async fn report_summary(&self, id: &str) -> anyhow::Result<Value> {
        let file = self.paths().root().join("report.html").display().to_string();
        let mut report: Value =
            self.cli_json(&["rollout", "report", id, "--output", &file, "--json"]).await?;
        Ok(report["summary"].take())
    }

    /// A host's downtime by the report, once that no longer calls it down.
    pub async fn reported_downtime_ms(&self, id: &str, host: u8) -> anyhow::Result<u64> {
        let name = &self.host(host)?.name;
        wait::until(&format!("the report to call {name} up"), NOTICE_LIMIT, || async {
            let summary = self.report_summary(id).await.map_err(|error| format!("{error:#}"))?;
            let mut hosts = summary["hosts"].as_array().into_iter().flatten();
            let row = hosts.find(|it| it["host"] == *name && it["down"] == false);
            row.and_then(|it| it["downtime_ms"].as_u64()).ok_or_else(|| summary.to_string())
        })
        .await
    }

    /// `reported_ms` is the time for which the observer has last seen a node down.
    pub fn ensure_outage_agrees(
        &self,
        reported_ms: u64,
        observer: &Observer,
        node: &str,
    ) -> anyhow::Result<()> {
        let seen = observer.report();
        let outage = seen.node(node).and_then(|it| it.down.last()).context("an outage")?;
        let seen_ms = outage.to_ms.context("its end")? - outage.from_ms;
        let text = format!("`{node}` was down for {seen_ms} ms, and the report says {reported_ms}");
        suite::print_line(&text);
        if reported_ms.abs_diff(seen_ms) > self.options().look_interval_ms.into() {
            return Err(MaybeFlaky(text).into());
        }
        Ok(())
    }
}
