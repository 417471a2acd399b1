//! Three coordinators of a lab.

use std::time::Instant;

use anyhow::{Context, ensure};
use grayfin_proto::v1::operator_client::OperatorClient;
use grayfin_proto::v1::{ControlAction, ControlRequest, Empty};
use grayfin_types::rollout::RolloutState;
use rustix::process::Signal;
use tonic::transport::Channel;

use super::{FAILOVER_LIMIT, Group, wait_for_leader};
use lab_harness::suite::{self, TO};
use lab_harness::{Lab, Target, wait};

/// A lab's coordinators with a paused rollout. Each write is one more pause request, which is recorded, checked and
/// answered, and changes nothing.
pub(super) struct Coordinators<'lab> {
    lab: &'lab Lab,
    clients: Vec<OperatorClient<Channel>>,
    rollout: String,
    request_count: u64,
}

impl<'lab> Coordinators<'lab> {
    /// Starts a rollout and pauses it.
    pub(super) async fn prepare(lab: &'lab Lab) -> anyhow::Result<Self> {
        let more = ["--canary", "off"];
        lab.wait_ready(TO, &more).await?;
        let rollout = lab.start_rollout(TO, &more).await?;
        let done = lab.cli(&["rollout", "pause", &rollout]).await?;
        ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
        lab.wait_state(&rollout, RolloutState::Paused).await?;
        Ok(Self { lab, clients: lab.operators()?, rollout, request_count: 0 })
    }

    fn number(at: usize) -> anyhow::Result<u8> {
        u8::try_from(at + 1).context("three coordinators")
    }
}

impl Group for Coordinators<'_> {
    async fn leader(&mut self) -> anyhow::Result<usize> {
        let clients = &self.clients;
        wait_for_leader("a coordinator to lead", async |at| {
            // Only a leader that has confirmed its lead answers this.
            let mut client = clients.get(at)?.clone();
            client.holds(Empty {}).await.is_ok().then_some(at)
        })
        .await
    }

    async fn write(&mut self, at: usize) -> Result<(), String> {
        self.request_count += 1;
        let request = ControlRequest {
            request_id: format!("bench-{}", self.request_count),
            rollout: self.rollout.clone(),
            action: ControlAction::Pause.into(),
            reason: "a benchmark".to_owned(),
            ..ControlRequest::default()
        };
        let client = self.clients.get_mut(at).ok_or("three coordinators")?;
        client.control(request).await.map(drop).map_err(|status| status.to_string())
    }

    async fn kill(&mut self, at: usize) -> anyhow::Result<Instant> {
        let target = Target::Coordinator(Self::number(at)?);
        let processes = self.lab.processes_of(&target).await?;
        ensure!(!processes.is_empty(), "`{target}` does not run");
        let killed = Instant::now();
        processes.into_iter().for_each(|process| process.signal(Signal::KILL));
        Ok(killed)
    }

    async fn restart(&mut self, at: usize) -> anyhow::Result<()> {
        self.lab.restart(&Target::Coordinator(Self::number(at)?)).await?;
        self.lab.wait_group_healthy().await?;
        self.lab.wait_hosts_connected().await
    }

    async fn wait_agents_served(&mut self, by: usize) -> anyhow::Result<bool> {
        let client = self.clients.get(by).context("three coordinators")?;
        wait::until("every host agent to be connected", FAILOVER_LIMIT, || async {
            let answer = client.clone().hosts(Empty {}).await.map_err(|it| it.to_string())?;
            let text = String::from_utf8_lossy(&answer.get_ref().json).into_owned();
            let there = text.matches(r#""connected":true"#).count();
            if there == self.lab.topology().hosts.len() { Ok(true) } else { Err(text) }
        })
        .await
    }
}
