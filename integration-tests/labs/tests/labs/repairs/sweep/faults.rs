//! The faults of the sweep, and how a client notices each.

use std::{convert::Infallible, time::Duration};

use anyhow::Context;
use lab_harness::{Lab, Target, load};
use standin::{config::Role, faults::Kind};

use crate::clients::feeds::SUBSCRIBE;

const UNSUBSCRIBE: &str = r#"unsubscribeTable("", "trades", "save")"#;
const PROCESSED: &str = r#"t = getStreamingStat("subWorkers"); exec sum(processedMsgCount) from t"#;
const QUERY: &str = r#"exec sum(x) from loadTable("dfs://site", "rows")"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    WritesRefused,
    NodeRefusesWrites,
    WritesHang,
    QueriesFail,
    NodeHangs,
    HalfOfQueriesFail,
    HalfOfWritesFail,
    NodeHangsOnAndOff,
    WritesAreSlow,
    NodeExits,
    SubscriptionFails,
    SubscriptionGone,
    SubscriptionSilent,
}

async fn inject_everywhere(lab: &Lab, kind: Kind) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        lab.inject_fault(node.alias(), kind, &lab.version_of(node).await?)?;
    }
    Ok(())
}

impl Fault {
    /// Switches an injected fault off and on, if it is one that comes and goes. Never returns.
    pub(super) async fn recur(self, lab: &Lab, node: &str) -> anyhow::Result<Infallible> {
        let is_half = matches!(self, Self::HalfOfQueriesFail | Self::HalfOfWritesFail);
        if !is_half && self != Self::NodeHangsOnAndOff {
            return std::future::pending().await;
        }
        loop {
            let [on_ms, off_ms] = if is_half {
                [(); 2].map(|()| rand::random_range(100..900))
            } else {
                [20_000, 6_000]
            };
            tokio::time::sleep(Duration::from_millis(on_ms)).await;
            self.remove(lab, node).await?;
            tokio::time::sleep(Duration::from_millis(off_ms)).await;
            self.inject(lab, node).await?;
        }
    }

    /// A fault that begins in a soak must have the time to show in it.
    pub(super) const fn soak(self) -> &'static str {
        if matches!(self, Self::WritesAreSlow) { "60s" } else { "12s" }
    }

    pub(super) async fn inject(self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        match self {
            Self::WritesRefused => inject_everywhere(lab, Kind::RefuseInserts).await,
            Self::NodeRefusesWrites => {
                let spec = lab.topology().node(node).context("such a node")?;
                let version = lab.version_of(spec).await?;
                lab.inject_fault(node, Kind::RefuseInserts, &version)
            }
            Self::NodeHangs | Self::NodeHangsOnAndOff => lab.inject_fault(node, Kind::Hang, ""),
            Self::HalfOfQueriesFail => lab.inject_fault(node, Kind::OutOfMemory, "loadTable"),
            Self::HalfOfWritesFail => lab.inject_fault(node, Kind::OutOfMemory, "tableInsert"),
            Self::WritesAreSlow => lab.inject_fault(node, Kind::SlowAnswer, "tableInsert=4000"),
            Self::WritesHang => inject_everywhere(lab, Kind::HangInserts).await,
            Self::QueriesFail => lab.inject_fault(node, Kind::StrangeAnswer, "loadTable"),
            Self::NodeExits => lab.kill(&Target::Node(node.to_owned())).await,
            Self::SubscriptionFails => lab.inject_fault(node, Kind::StreamTraffic, "save=failing"),
            Self::SubscriptionGone => lab.ddb(node)?.run(UNSUBSCRIBE).await.map(drop),
            Self::SubscriptionSilent => lab.clear_fault(node, Kind::StreamTraffic),
        }
    }

    pub(super) async fn remove(self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        let clear = |kind| {
            let mut nodes = lab.cluster().with_role(Role::DataNode);
            nodes.try_for_each(|it| lab.clear_fault(it.alias(), kind))
        };
        match self {
            Self::WritesRefused | Self::NodeRefusesWrites => clear(Kind::RefuseInserts),
            Self::WritesHang => clear(Kind::HangInserts),
            Self::NodeHangs | Self::NodeHangsOnAndOff => clear(Kind::Hang),
            Self::HalfOfQueriesFail | Self::HalfOfWritesFail => clear(Kind::OutOfMemory),
            Self::WritesAreSlow => clear(Kind::SlowAnswer),
            Self::QueriesFail => clear(Kind::StrangeAnswer),
            Self::NodeExits => lab.restart(&Target::Node(node.to_owned())).await,
            Self::SubscriptionGone => lab.ddb(node)?.run(SUBSCRIBE).await.map(drop),
            Self::SubscriptionFails | Self::SubscriptionSilent => {
                lab.inject_fault(node, Kind::StreamTraffic, "save=flowing")
            }
        }
    }

    /// Whether the lab's own client can do what this fault prevents.
    pub(super) async fn spares_clients(self, lab: &Lab, node: &str) -> anyhow::Result<bool> {
        let client = lab.ddb(node)?.with_timeout(Duration::from_secs(3));
        Ok(match self {
            Self::WritesRefused | Self::WritesHang => {
                load::run_on_any(&lab.data_nodes()?, load::WRITE).await.is_ok()
            }
            Self::NodeRefusesWrites | Self::WritesAreSlow => client.run(load::WRITE).await.is_ok(),
            Self::HalfOfQueriesFail | Self::HalfOfWritesFail | Self::NodeHangsOnAndOff => {
                let script = if self == Self::HalfOfWritesFail { load::WRITE } else { QUERY };
                // Well beyond a pause, which a busy machine stretches.
                let started_at = std::time::Instant::now();
                while started_at.elapsed() < Duration::from_secs(12) {
                    if client.run(script).await.is_err() {
                        return Ok(false);
                    }
                }
                true
            }
            Self::QueriesFail | Self::NodeHangs | Self::NodeExits => {
                client.run(QUERY).await.is_ok()
            }
            Self::SubscriptionFails | Self::SubscriptionGone | Self::SubscriptionSilent => {
                let before = client.number(PROCESSED).await.ok();
                client.number(PROCESSED).await.ok() > before
            }
        })
    }
}
