//! Runs the hooks that coordinators request, retries `admit`, and reports each change at once.

use std::{sync::Arc, time::Duration};

use grayfin_agent_core::fence;
use grayfin_proto::{v1, wire::documents};
use grayfin_types::{ClusterId, hooks::TrafficRequest, traffic::TrafficFacts};
use tokio::time::{Instant, timeout_at};

use crate::{
    coordinator_client::{
        CoordinatorClient, orders,
        probe_scheduler::{ProbeKind, ProbeScheduler},
    },
    probe::FactSource,
    steps::HookSite,
};

/// The time between a failure of `admit` and its next run.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl CoordinatorClient {
    fn hook_site(&self, cluster: &ClusterId) -> Option<HookSite<'_>> {
        let installation = self.settings.installation(cluster)?;
        Some(HookSite {
            state_dir: &self.settings.state_dir,
            host: &self.settings.host,
            installation,
        })
    }

    pub(super) fn traffic_facts(&self, cluster: &ClusterId) -> Option<TrafficFacts> {
        self.traffic.facts(self.hook_site(cluster)?)
    }

    /// Queues a request in place of an earlier one.
    pub(super) fn request_hook(&self, wire: &v1::TrafficRequest) {
        let authority = orders::parse_authority(wire.authority.as_ref());
        let is_authorized =
            self.ledger.state(|state| fence::check_authority(state, &authority).is_ok());
        let request = documents::read::<TrafficRequest>("TrafficRequest", wire.document.as_ref());
        let (Ok(cluster), Ok(request), true) = (wire.cluster.parse(), request, is_authorized)
        else {
            tracing::warn!(
                cluster = wire.cluster,
                "ignored a request for a hook: it cannot be read, or comes from an older leader"
            );
            return;
        };
        self.hook_requests.send_modify(|requests| drop(requests.insert(cluster, request)));
    }

    fn take_hook_request(&self, cluster: &ClusterId) -> Option<TrafficRequest> {
        let mut request = None;
        self.hook_requests.send_if_modified(|requests| {
            request = requests.remove(cluster);
            false
        });
        request
    }
}

/// Runs the traffic hooks that the coordinator requests, and retries a request that stays pending.
pub(super) async fn hook_loop(link: Arc<CoordinatorClient>, cluster: ClusterId) {
    let Some(site) = link.hook_site(&cluster) else { return };
    let mut requests = link.hook_requests.subscribe();
    let mut changes = link.traffic.subscribe();
    let mut retry_at = Instant::now();
    loop {
        let retry = || link.traffic.pending_request(site).filter(|_| Instant::now() >= retry_at);
        if let Some(request) = link.take_hook_request(&cluster).or_else(retry) {
            link.traffic.run(site, request).await;
            if link.traffic.pending_request(site).is_some() {
                retry_at = Instant::now() + RETRY_INTERVAL;
            }
            continue;
        }

        let next_change =
            async { tokio::select!(it = requests.changed() => it, it = changes.changed() => it) };
        if link.traffic.pending_request(site).is_some() {
            drop(timeout_at(retry_at, next_change).await);
        } else {
            drop(next_change.await);
        }
    }
}

pub(super) async fn report_loop<L: FactSource>(
    link: Arc<CoordinatorClient>,
    probes: Arc<ProbeScheduler<L>>,
    cluster: ClusterId,
) {
    let mut changes = link.traffic.subscribe();
    while changes.changed().await.is_ok() {
        probes.schedule(&cluster, ProbeKind::Host);
    }
}
