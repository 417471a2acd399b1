//! Readmission and ledger trust, after a ledger was lost or is older than the coordinators last saw
//! it (S8).

use std::time::Duration;

use grayfin_agent_core::{
    State,
    entries::LeaderEpoch,
    fence::{self, ReadmissionVerdict},
};
use grayfin_types::{Code, lost_state::Readmit};
use tokio::sync::watch;

use crate::{
    host_sequence::{FatalError, Runner},
    ledger,
    step_context::StepError,
    steps::Executor,
    threads::allow_blocking,
};

/// The backoff before a failed readmission is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(2);

/// A readmission that came with a coordinator's welcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadmissionRequest {
    /// The readmission to record.
    pub readmit: Readmit,
    /// The authority that sent it.
    pub by: LeaderEpoch,
    /// The coordinators consider this ledger stale.
    pub stale_ledger: bool,
}

impl<E: Executor> Runner<E> {
    /// Waits for a readmission that can be recorded now.
    pub(super) async fn wait_for_readmission(&self) {
        let mut requests = self.shared.readmission_request.clone();
        let is_recordable = |request: &Option<ReadmissionRequest>| {
            request.as_ref().is_some_and(|request| {
                matches!(self.evaluate_readmission(request), ReadmissionVerdict::Record(_))
            })
        };
        if requests.wait_for(is_recordable).await.is_err() {
            // The link has shut down, and this process is about to exit.
            std::future::pending::<()>().await;
        }
    }

    fn evaluate_readmission(&self, request: &ReadmissionRequest) -> ReadmissionVerdict {
        self.shared.ledger.state(|state| self.evaluate_readmission_in(state, request))
    }

    fn evaluate_readmission_in(
        &self,
        state: &State,
        request: &ReadmissionRequest,
    ) -> ReadmissionVerdict {
        fence::check_readmission(
            state,
            &request.by,
            &request.readmit,
            request.stale_ledger,
            &self.shared.boot_id,
        )
    }

    /// Terminates what earlier steps have left running, in each installation.
    async fn terminate_leftover_helpers(&self) -> Result<(), StepError> {
        let settings = &self.shared.settings;
        for installation in &settings.installations {
            allow_blocking(self.shared.executor.settle(&settings.state_dir, installation)).await?;
        }
        Ok(())
    }

    /// Records a pending readmission, if any. No step runs or begins meanwhile, and leftovers of
    /// earlier steps' helpers are terminated first.
    pub(super) async fn readmit(&self) -> Result<(), FatalError> {
        let Some(request) = self.shared.readmission_request.borrow().clone() else {
            return Ok(());
        };
        if !matches!(self.evaluate_readmission(&request), ReadmissionVerdict::Record(_)) {
            return Ok(());
        }

        let mut guards = Vec::new();
        for mutex in self.mutexes.values() {
            guards.push(mutex.lock().await);
        }
        if let Err(error) = self.terminate_leftover_helpers().await {
            tracing::error!(%error, "the host is not readmitted: something that was begun here still runs");
            tokio::time::sleep(RETRY_BACKOFF).await;
            return Ok(());
        }

        // Decide again, because the ledger may have changed. The flag says "entry appended".
        let result = self.shared.ledger.decide_and_append(|state| {
            match self.evaluate_readmission_in(state, &request) {
                ReadmissionVerdict::Record(body) => (Some(*body), true),
                ReadmissionVerdict::Already | ReadmissionVerdict::Refuse(_) => (None, false),
            }
        });
        match result {
            Ok((position, true)) => {
                tracing::warn!(act = request.readmit.act_id, floor = %request.readmit.fenced_up_to, position, "readmitted");
                Ok(())
            }
            Ok((_, false)) => Ok(()),
            Err(ledger::Error::Illegal(why)) => {
                tracing::error!(%why, "the readmission does not fit the ledger");
                tokio::time::sleep(RETRY_BACKOFF).await;
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// How long work that was open when the host agent started waits for a coordinator to confirm that
/// this ledger is current. It is long enough to find a running coordinator (a connect of 2 s, a
/// redirect, another connect), and short compared with the minutes that a host needs to start.
/// Without a reply the host is brought up.
const RESUME_WAIT: Duration = Duration::from_secs(6);

/// Whether the coordinators have confirmed that this ledger is current (S8).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LedgerTrust {
    /// No coordinator was reached since this process started.
    Unknown,
    /// No newer position of the ledger was ever seen.
    Confirmed,
    /// A newer position was seen: only probes are allowed until an operator readmits the host.
    StaleLedger,
}

/// Gives the coordinators a moment to report that this ledger is stale.
pub(crate) async fn wait_for_trust_verdict(trust: &watch::Receiver<LedgerTrust>) {
    let mut trust = trust.clone();
    let verdict = trust.wait_for(|trust| *trust != LedgerTrust::Unknown);
    if tokio::time::timeout(RESUME_WAIT, verdict).await.is_err() {
        tracing::warn!("no coordinator answers: the host agent finishes alone what it has begun");
    }
}

/// Waits as long as the ledger is known to be stale.
pub(crate) async fn wait_while_stale(trust: &watch::Receiver<LedgerTrust>) {
    let mut trust = trust.clone();
    if *trust.borrow() != LedgerTrust::StaleLedger {
        return;
    }
    tracing::error!(
        code = %Code::StaleLedger,
        "this host's ledger was lost or replaced by an older copy: the host agent changes nothing until you readmit the host with `grayfin host readmit CLUSTER/HOST`"
    );
    if trust.wait_for(|trust| *trust != LedgerTrust::StaleLedger).await.is_err() {
        // The link has shut down, and this process is about to exit.
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_trust_verdict_is_bounded_and_ends_with_the_verdict() {
        let (sender, receiver) = watch::channel(LedgerTrust::Unknown);
        let started_at = Instant::now();
        wait_for_trust_verdict(&receiver).await;
        assert_eq!(started_at.elapsed().as_secs(), RESUME_WAIT.as_secs());
        sender.send_replace(LedgerTrust::Confirmed);
        let started_at = Instant::now();
        wait_for_trust_verdict(&receiver).await;
        wait_while_stale(&receiver).await;
        assert!(started_at.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stale_ledger_waits_until_it_is_readmitted() {
        let (sender, receiver) = watch::channel(LedgerTrust::StaleLedger);
        let waiting = wait_while_stale(&receiver);
        tokio::pin!(waiting);
        let day = Duration::from_secs(86_400);
        assert!(tokio::time::timeout(day, &mut waiting).await.is_err());
        sender.send_replace(LedgerTrust::Confirmed);
        waiting.await;
    }
}
