//! Ready-made commands: a host registers, a rollout over all hosts starts.

use super::history::Host;
use grayfin_coordinator_core::{
    Cmd,
    state::{commands::Register, rollout::RolloutStart},
};
use grayfin_types::plan::{HostPlan, Plan};
use grayfin_types::{Generation, LedgerId, RolloutId};

use super::parties::{HOSTS, cluster, host_id};

pub(crate) fn register(host: Host) -> Cmd {
    Cmd::Register(Register {
        host: host_id(host),
        clusters: [cluster()].into(),
        generation: Generation(1),
        ledger_id: LedgerId::new(format!("ledger-{host}")).unwrap(),
        ledger_position: 0,
        history: None,
        agent_version: "0.1.0".to_owned(),
        last_orders: [].into(),
        ledger: None,
    })
}

pub(crate) fn start(number: u64) -> Cmd {
    let hosts = (1..=HOSTS).map(|host| HostPlan::minimal(host_id(host))).collect();
    Cmd::Start(Box::new(RolloutStart {
        request_id: format!("start-{number}"),
        rollout: RolloutId::new(format!("r-{number}")).unwrap(),
        plan: Plan {
            hash: "0".repeat(64),
            ..Plan::minimal(cluster(), "2.00.8.12".parse().unwrap(), hosts)
        },
        findings: Vec::new(),
        by: "ann".to_owned(),
    }))
}
