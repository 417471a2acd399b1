//! Has the canary's rows read back (S11): after each host, at the end, in an abort, and for an
//! earlier rollout.

use grayfin_types::{
    Code, HostId, Remedy, reason::Reason, rollout::CanaryStatus, rule::check_rule,
};

use crate::{
    advice::{
        absent_agents::remedy_or_declare_dead,
        data_loss,
        operator_actions::{self, Work},
    },
    decide::RolloutDecider,
    state::{CanaryPhase, ReadBackRound, Rollout, commands::Cmd, read_back::ReadBackPurpose},
};

/// Timeout for the response to a canary check, after which it is requested again. Reading back a
/// million rows takes seconds.
const CHECK_TIMEOUT_MS: u64 = 60_000;

/// Delay before rows that could not be read are requested again. The host agent first retries for a
/// while on its own.
const CHECK_RETRY_DELAY_MS: u64 = 5_000;

impl RolloutDecider<'_> {
    /// Requests a read-back of every acknowledged row, once per `purpose`. Returns true once all
    /// were found.
    pub(super) fn verify_canary_rows(&mut self, purpose: ReadBackPurpose) -> bool {
        let canary = &self.rollout.canary;
        if canary.phase == CanaryPhase::Off || canary.wrote.is_empty() {
            return true;
        }

        let rollout = self.rollout.id.clone();
        // The canary may have moved to a new host since the round began.
        let lacks_check = |host: &HostId| {
            !canary.checks.contains_key(host) && self.state.hosts.get(host).is_some()
        };
        let needs_new_round = canary.purpose != purpose
            || self.is_round_overdue(self.rollout)
            || canary.wrote.iter().any(lacks_check);
        if needs_new_round {
            self.commands.push(Cmd::CanaryCheck { rollout, purpose });
            return false;
        }

        if !canary.is_round_answered() {
            let reasons = self.unanswered_round_reasons();
            self.waiting.extend(reasons);
            return false;
        }

        let total = canary.total(None);
        if !check_rule("no-row-lost", total.lost == 0) {
            self.commands
                .push(Cmd::Halt { rollout, reason: data_loss::missing_rows(self.rollout) });
            return false;
        }

        let unread: Vec<Reason> = canary
            .checks
            .iter()
            .filter_map(|(host, check)| Some(unread_rows_reason(host, check.incomplete_result()?)))
            .collect();
        let is_complete = unread.is_empty();
        self.waiting.extend(unread);
        is_complete
    }

    /// One reason for each host that wrote rows, and has not answered the current read-back.
    fn unanswered_round_reasons(&self) -> Vec<Reason> {
        let canary = &self.rollout.canary;
        let mut reasons = Vec::new();
        for host in &canary.wrote {
            let round = canary.checks.get(host);
            if round.is_some_and(|round| round.result.is_some()) {
                continue;
            }
            reasons.push(match round.and_then(ReadBackRound::incomplete_result) {
                Some(previous) => unread_rows_reason(host, previous),
                None => self.awaited_rows_reason(host),
            });
        }
        reasons
    }

    /// Rows can be lost while a rollout rests. Returns true once the next host may begin.
    pub(super) fn verify_rows_after_rest(&mut self) -> bool {
        !data_loss::has_rested(self.rollout) || self.verify_canary_rows(ReadBackPurpose::AfterRest)
    }

    /// The same for a host that is retried under its lock. Its first permit waits for the result.
    pub(super) fn read_back_for_retry(&mut self) {
        let is_due = self.rollout.canary.purpose == ReadBackPurpose::None
            || self.is_round_overdue(self.rollout);
        if is_due && data_loss::rest_obstacle(self.rollout).is_some() {
            let rollout = self.rollout.id.clone();
            let purpose = ReadBackPurpose::AfterRest;
            self.commands.push(Cmd::CanaryCheck { rollout, purpose });
        }
    }

    /// Has the rows of a vanished table counted, so that a halted rollout does not show them as
    /// present.
    pub(super) fn count_vanished_rows(&mut self) {
        let canary = &self.rollout.canary;
        if canary.table_vanished && canary.purpose != ReadBackPurpose::AfterVanishing {
            let rollout = self.rollout.id.clone();
            let purpose = ReadBackPurpose::AfterVanishing;
            self.commands.push(Cmd::CanaryCheck { rollout, purpose });
        }
    }

    /// The reason for waiting on a host's read-back, with its remedy. No other host can read those
    /// rows back.
    fn awaited_rows_reason(&self, host: &HostId) -> Reason {
        let reason = |evidence: &str, remedy: Remedy| {
            let evidence = format!("the canary's rows that it wrote {evidence}");
            Reason::new(Code::CanaryDown, host.to_string(), evidence, remedy)
        };

        let cluster = &self.rollout.cluster;
        match operator_actions::read_only_reason(self.state, cluster, host, Work::WithoutLock) {
            Some(read_only) => reason(&format!("wait: {}", read_only.evidence), read_only.remedy),
            None if self.view.is_connected(host) => {
                let remedy = Remedy::automatic(
                    "it ends automatically, as long as the host agent is connected",
                );
                reason("are read back now", remedy)
            }
            None => {
                let remedy = remedy_or_declare_dead(self.state, self.view, host);
                reason("wait: its host agent is not connected", remedy.into())
            }
        }
    }

    /// Makes one attempt to read the rows back. Returns true once it is over, whatever came of it.
    pub(super) fn read_back_for_abort(&mut self) -> bool {
        let rollout = self.rollout;
        let canary = &self.rollout.canary;
        if !rollout.has_begun() || canary.wrote.is_empty() {
            return true;
        }
        if canary.purpose != ReadBackPurpose::AtAbort {
            let rollout = rollout.id.clone();
            let purpose = ReadBackPurpose::AtAbort;
            self.commands.push(Cmd::CanaryCheck { rollout, purpose });
            return false;
        }

        let is_awaited = |(host, check): &(&HostId, &ReadBackRound)| {
            // A new leader's host agents need a moment to connect.
            let timeout_ms = match self.can_read_back(host) {
                true => read_back_timeout_ms(rollout),
                false => rollout.plan.policy.fact_age_max_ms,
            };
            check.result.is_none() && self.round_age_ms(rollout, host, check) <= timeout_ms
        };
        let reasons: Vec<Reason> = (canary.checks.iter().filter(is_awaited))
            .map(|(host, _)| {
                let evidence = "the canary's rows that it wrote are read back now";
                let remedy =
                    Remedy::automatic("the abort ends automatically, also if they cannot be read");
                Reason::new(Code::CanaryDown, host.to_string(), evidence, remedy)
            })
            .collect();

        let is_over = reasons.is_empty();
        self.waiting.extend(reasons);
        is_over
    }

    /// Returns true once the canary may start, which drops its table. Before that, the rows of
    /// earlier rollouts must be read back, and an operator must acknowledge those that are lost or
    /// unreadable.
    pub(super) fn verify_earlier_rows(&mut self) -> bool {
        let cluster = &self.rollout.cluster;
        let current_canary = &self.rollout.canary;
        // Once a writer has started, it may have dropped the earlier rows, and a read-back would
        // report them as lost.
        if current_canary.phase == CanaryPhase::Off || current_canary.epoch > 0 {
            return true;
        }
        let Some(earlier) = data_loss::unverified_rollout(self.state, cluster) else {
            let losses: Vec<Reason> = data_loss::blocking_losses(self.state, cluster).collect();
            let is_clear = losses.is_empty();
            self.waiting.extend(losses);
            return is_clear;
        };

        let canary = &earlier.canary;
        let purpose = ReadBackPurpose::BeforeNext(self.rollout.id.to_string());
        if canary.purpose != purpose || self.is_round_overdue(earlier) {
            self.commands.push(Cmd::CanaryCheck { rollout: earlier.id.clone(), purpose });
            return false;
        }

        // The operator is asked only after this rollout has tried to read the rows back.
        if self.is_first_read_back_pending(earlier) {
            let evidence =
                format!("the canary's rows of rollout {} are read back first", earlier.id);
            self.wait(Reason::new(
                Code::CanaryDown,
                cluster.as_str(),
                evidence,
                Remedy::automatic("it ends automatically, as long as the host agent is connected"),
            ));
        } else {
            self.waiting.extend(data_loss::unverified(earlier));
        }
        false
    }

    /// Whether this rollout's first attempt to read back the rows of `earlier` may still succeed.
    fn is_first_read_back_pending(&self, earlier: &Rollout) -> bool {
        let canary = &earlier.canary;
        let can_answer =
            |host: &HostId| self.can_read_back(host) && canary.checks.contains_key(host);
        if canary.is_round_answered() || !canary.wrote.iter().all(can_answer) {
            return false;
        }

        let is_within_timeout = self.view.stages.get(&self.rollout.id).is_some_and(|stage| {
            self.now_ms.saturating_sub(stage.at_ms) <= read_back_timeout_ms(earlier)
        });
        let has_asked_operator =
            self.rollout.waiting.iter().any(|why| why.code == Code::RowsUnverified);
        is_within_timeout && !has_asked_operator
    }

    fn can_read_back(&self, host: &HostId) -> bool {
        self.state.hosts.get(host).is_some_and(|it| super::can_take_orders(self.view, it))
    }

    /// How long this leader has awaited a complete response.
    fn round_age_ms(&self, rollout: &Rollout, host: &HostId, check: &ReadBackRound) -> u64 {
        let since_ms =
            self.view.checks_since.get(&(rollout.id.clone(), host.clone(), check.number));
        since_ms.map_or(0, |since_ms| self.now_ms.saturating_sub(*since_ms))
    }

    /// Whether a host that took its order has yet to account for every row, and is to be asked
    /// again.
    fn is_round_overdue(&self, rollout: &Rollout) -> bool {
        rollout.canary.checks.iter().any(|(host, check)| {
            let timeout_ms = if check.result.is_some() {
                CHECK_RETRY_DELAY_MS
            } else {
                read_back_timeout_ms(rollout)
            };
            let registration = self.state.hosts.get(host);
            !check.is_complete()
                && self.round_age_ms(rollout, host, check) > timeout_ms
                && registration
                    .is_some_and(|it| it.pending_order(&rollout.cluster, check.number).is_none())
        })
    }
}

/// How long a read-back may take. A host agent reads more than ten rows in a millisecond.
fn read_back_timeout_ms(rollout: &Rollout) -> u64 {
    CHECK_TIMEOUT_MS.max(rollout.canary.total(None).acknowledged / 10)
}

fn unread_rows_reason(host: &HostId, status: &CanaryStatus) -> Reason {
    Reason::new(
        Code::CanaryDown,
        format!("canary of {host}"),
        data_loss::describe_incomplete(status),
        "fix what it names, and see that the data nodes answer; Grayfin reads the rows again \
         until it knows of each",
    )
}
