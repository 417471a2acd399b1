//! Executes the canary orders in the ledger: starting and stopping writers, and reading rows back.

use std::{collections::BTreeMap, sync::Arc};

use grayfin_agent_core::{EntryBody, state::CanaryTask};
use grayfin_proto::{v1, wire::documents};
use grayfin_types::{ClusterId, OrderNumber, plan::CanaryOrder, rollout::CanaryStatus};

use crate::{
    coordinator_client::{Canary, CoordinatorClient},
    host_sequence::{LedgerTrust, lost_state},
    ledger,
};

/// Reports are kept, and recomputed after a restart, for this many orders per cluster. The
/// coordinator has at most a stop and a check outstanding, each perhaps repeated once.
const PENDING_REPORTS_MAX: usize = 4;

/// Executes the canary orders of all installations.
#[derive(Debug)]
pub struct CanaryLoop<C> {
    canary: Arc<C>,
    link: Arc<CoordinatorClient>,
    /// The orders of the writers that this process started.
    started: BTreeMap<ClusterId, (OrderNumber, CanaryOrder)>,
    /// The last order of each cluster when this process started.
    inherited: BTreeMap<ClusterId, OrderNumber>,
}

/// The next job of the canary loop.
enum CanaryJob {
    Start(ClusterId, OrderNumber, CanaryOrder),
    /// The ledger does not want this writer any more, and no order stopped it: the host was
    /// readmitted.
    End(ClusterId),
    Owed(ClusterId, OrderNumber, CanaryTask),
    Forget(ClusterId, OrderNumber),
}

impl<C: Canary> CanaryLoop<C> {
    pub fn new(canary: Arc<C>, link: Arc<CoordinatorClient>) -> Self {
        let inherited = link.ledger.state(|state| {
            state.clusters.keys().map(|it| (it.clone(), state.last_order_number(it))).collect()
        });
        Self { canary, link, started: BTreeMap::new(), inherited }
    }

    /// Carries out the canary orders in the ledger, until the ledger fails.
    pub async fn run(mut self) -> Result<(), ledger::Error> {
        let mut ledger_changes = self.link.ledger.watch();
        let mut trust = self.link.watch_trust();
        if self.next_job().is_some() {
            lost_state::wait_for_trust_verdict(&trust).await;
        }

        loop {
            ledger_changes.borrow_and_update();
            if *trust.borrow_and_update() == LedgerTrust::StaleLedger {
                // Orders from a stale ledger must be neither started nor continued.
                while let Some(cluster) = self.started.keys().next().cloned() {
                    self.stop_orphan(&cluster).await;
                }
            }
            lost_state::wait_while_stale(&trust).await;

            let Some(job) = self.next_job() else {
                let wakeup = tokio::select! {
                    more = ledger_changes.changed() => more,
                    more = trust.changed() => more,
                };
                if wakeup.is_err() {
                    return Ok(());
                }
                continue;
            };

            self.run_job(job).await?;
        }
    }

    async fn run_job(&mut self, job: CanaryJob) -> Result<(), ledger::Error> {
        match job {
            CanaryJob::Start(cluster, number, mut order) => {
                // An order from before a restart may belong to a rollout that is long over, so
                // it deletes nothing.
                let predates_restart =
                    self.inherited.get(&cluster).is_some_and(|last| number <= *last);
                if predates_restart {
                    order.reset = false;
                } else {
                    self.canary.prune(&cluster, &order.rollout);
                }
                self.canary.start(&cluster, &order).await;
                self.started.insert(cluster, (number, order));
            }
            CanaryJob::End(cluster) => self.stop_orphan(&cluster).await,
            CanaryJob::Owed(cluster, number, task) => {
                let (order, status) = match task {
                    CanaryTask::Stop(order) => {
                        self.started.remove(&cluster);
                        let status = self.canary.stop(&cluster, &order).await;
                        (order, status)
                    }
                    CanaryTask::Check(order) => {
                        let status = self.canary.check_for_coordinator(&cluster, &order).await;
                        (order, status)
                    }
                };
                self.link.send_canary_report(&cluster, number, &order, &status).await;
            }
            CanaryJob::Forget(cluster, number) => {
                self.link.remove_canary_report(&cluster, number);
                self.link.ledger.append(EntryBody::CanaryAnswered { cluster, number })?;
            }
        }
        Ok(())
    }

    /// Stops a writer that no order accounts for.
    async fn stop_orphan(&mut self, cluster: &ClusterId) {
        if let Some((_, order)) = self.started.remove(cluster) {
            tracing::warn!(%cluster, rollout = %order.rollout, epoch = order.epoch, "ending a canary that the ledger does not know");
            // Its journal stays, so that its rows can still be read back.
            drop(self.canary.stop(cluster, &order).await);
        }
    }

    /// Picks the next job. For each cluster, pending reports (`canary_owed`) come before starting a
    /// writer. Writers that no longer have an order are stopped last.
    fn next_job(&self) -> Option<CanaryJob> {
        self.link.ledger.state(|state| {
            for (cluster, record) in &state.clusters {
                if record.canary_owed.len() > PENDING_REPORTS_MAX
                    && let Some((number, _)) = record.canary_owed.first_key_value()
                {
                    return Some(CanaryJob::Forget(cluster.clone(), *number));
                }
                let pending_reports = record.canary_owed.iter();
                for (number, task) in pending_reports {
                    if !self.link.has_canary_report(cluster, *number) {
                        return Some(CanaryJob::Owed(cluster.clone(), *number, task.clone()));
                    }
                }
                if let Some((number, order)) = &record.canary
                    && self.started.get(cluster).map(|(started_number, _)| started_number)
                        != Some(number)
                {
                    return Some(CanaryJob::Start(cluster.clone(), *number, order.clone()));
                }
            }

            let is_ordered = |cluster| state.cluster(cluster).is_some_and(|it| it.canary.is_some());
            let orphan = self.started.keys().find(|cluster| !is_ordered(cluster));
            orphan.map(|cluster| CanaryJob::End(cluster.clone()))
        })
    }
}

impl CoordinatorClient {
    /// The reports for canary orders, to be resent at the start of a session.
    pub(super) fn canary_reports(&self) -> Vec<v1::CanaryReport> {
        let answers = self.answers.lock();
        answers.values().cloned().collect()
    }

    fn has_canary_report(&self, cluster: &ClusterId, number: OrderNumber) -> bool {
        let answers = self.answers.lock();
        answers.contains_key(&(cluster.clone(), number.0))
    }

    fn remove_canary_report(&self, cluster: &ClusterId, number: OrderNumber) {
        let mut answers = self.answers.lock();
        answers.remove(&(cluster.clone(), number.0));
    }

    async fn send_canary_report(
        &self,
        cluster: &ClusterId,
        number: OrderNumber,
        order: &CanaryOrder,
        status: &CanaryStatus,
    ) {
        let report = v1::CanaryReport {
            cluster: cluster.to_string(),
            rollout: order.rollout.to_string(),
            epoch: order.epoch,
            status: Some(documents::to_document(status)),
            order: number.0,
        };

        {
            let mut answers = self.answers.lock();
            answers.insert((cluster.clone(), number.0), report.clone());
        }
        // Without a session nothing is lost: the next one starts by resending the reports. With a
        // session the queue drains soon.
        if self.connected.borrow().is_some() {
            drop(self.canary.send(report).await);
        }
    }
}
