//! The faults of the sweep, and how a client notices each.

use std::time::Duration;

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
    pub(super) async fn inject(self, lab: &Lab, node: &str) -> anyhow::Result<()> {
        match self {
            Self::WritesRefused => inject_everywhere(lab, Kind::RefuseInserts).await,
            Self::NodeRefusesWrites => {
                let spec = lab.topology().node(node).context("such a node")?;
                let version = lab.version_of(spec).await?;
                lab.inject_fault(node, Kind::RefuseInserts, &version)
            }
            Self::NodeHangs => lab.inject_fault(node, Kind::Hang, ""),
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
            Self::NodeHangs => clear(Kind::Hang),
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
            Self::NodeRefusesWrites => client.run(load::WRITE).await.is_ok(),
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
