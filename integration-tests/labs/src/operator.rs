//! Operator actions on a stopped rollout, and how it must end afterwards.

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use grayfin_types::rollout::{Explanation, HostPhase, LockStatus, RolloutState, RolloutStatus};
use standin::config::Role;
use standin_lang::value::Value;

use crate::lab::Query;
use crate::observer::{Observer, Report};
use crate::rollout::CliOutput;
use crate::suite::{self, NOTICE_LIMIT, ROLLOUT_LIMIT};
use crate::verdict::MaybeFlaky;
use crate::{Lab, Target, wait};

/// Retries that a rollout may need after one fault.
const RETRIES_MAX: usize = 4;

impl Lab {
    /// The alias of a host's first node with a role.
    pub fn alias(&self, host: u8, role: Role) -> anyhow::Result<String> {
        let node = self.cluster().on_host(host, role);
        Ok(node.with_context(|| format!("host {host} has no {role}"))?.alias().to_owned())
    }

    /// Makes each host agent stop at its own fail point, in the order of the plan; returns the hosts in that order.
    pub async fn arm_stop_points(&self, places: &[&str]) -> anyhow::Result<Vec<u8>> {
        loop {
            let hosts = self.host_order().await?;
            for (host, place) in hosts.iter().zip(places) {
                let places: Vec<String> = place.split(',').map(str::to_owned).collect();
                self.restart_agent_with_stops(*host, &places).await?;
            }
            self.wait_hosts_connected().await?;
            if self.host_order().await? == hosts {
                return Ok(hosts);
            }
            // Another DolphinDB controller leads by now, and with it the order is another one.
            for (host, _) in hosts.iter().zip(places) {
                self.restart_agent_with_stops(*host, &[]).await?;
            }
        }
    }

    /// Starts a rollout that takes the hosts in the order in which [`Self::arm_stop_points`] returned them. If another
    /// DolphinDB controller has taken the lead since, the order is another one, and the test would wait in vain.
    pub async fn start_in_order(
        &self,
        hosts: &[u8],
        to: &str,
        more: &[&str],
    ) -> anyhow::Result<String> {
        let id = Box::pin(self.start_rollout(to, more)).await?;
        let status = self.rollout_status(&id).await?;
        let order = status.hosts.iter().map(|host| self.host_number(&host.host));
        let order: Vec<u8> = order.collect::<anyhow::Result<_>>()?;
        if order != hosts {
            let text = format!("the hosts have the order {order:?} by now, not {hosts:?}");
            return Err(MaybeFlaky(text).into());
        }
        Ok(id)
    }

    /// The host that is worked on: another one must not be taken down by anybody meanwhile.
    pub fn active_host(&self, status: &RolloutStatus) -> anyhow::Result<Option<u8>> {
        let working = |phase: &HostPhase| matches!(phase, HostPhase::Working { .. });
        let found = status.hosts.iter().find(|host| working(&host.phase));
        found.map(|host| self.host_number(&host.host)).transpose()
    }

    /// Waits until every node of a host answers with a version, asked directly.
    pub async fn wait_host_version(&self, host: u8, version: &str) -> anyhow::Result<()> {
        let what = format!("every node of host {host} to answer with {version}");
        wait::until(&what, ROLLOUT_LIMIT, || self.check_host_version(host, version)).await
    }

    /// Asks every node of a host for its version, once; the error says which one is not as wanted.
    pub async fn check_host_version(&self, host: u8, version: &str) -> Result<(), String> {
        for node in self.cluster().nodes.iter().filter(|node| node.host == host) {
            let asked = self.version_of(node).await.map_err(|error| format!("{error:#}"))?;
            if asked != version {
                return Err(format!("`{}` answers {asked}", node.alias()));
            }
        }
        Ok(())
    }

    /// The verbs that `explain` names for a rollout, the most likely one first.
    pub async fn suggested_verbs(&self, id: &str) -> anyhow::Result<Vec<String>> {
        let explained: Explanation = self.query(Query::Explain(id)).await?;
        let verbs = explained.commands.iter().filter_map(|line| {
            let verb = line.strip_prefix("grayfin rollout ")?.strip_suffix(id)?;
            Some(verb.trim_end().to_owned())
        });
        Ok(verbs.collect())
    }

    /// Runs a steering verb that `explain` names; it must be accepted.
    pub async fn steer(&self, verb: &str, id: &str) -> anyhow::Result<()> {
        let named = self.suggested_verbs(id).await?;
        ensure!(named.iter().any(|it| it == verb), "`explain` names {named:?}, not `{verb}`");
        let done =
            self.cli(&["rollout", verb, id, "--reason", "a test"]).await?.ensure_answered()?;
        ensure!(done.code == Some(0), "{verb}: {}", suite::combined_output(&done));
        Ok(())
    }

    /// Runs a steering verb; it must be refused because of the rollout's state.
    pub async fn steer_refused(&self, verb: &str, id: &str) -> anyhow::Result<()> {
        let done =
            self.cli(&["rollout", verb, id, "--reason", "a test"]).await?.ensure_answered()?;
        let said = suite::combined_output(&done);
        ensure!(done.code == Some(1) && said.contains("GF0705"), "{verb}: {said}");
        Ok(())
    }

    /// Runs the first verb that `explain` suggests for a halted rollout, once. That verb must be accepted: a refusal is
    /// the inner error.
    ///
    /// # Errors
    /// Why it has to be retried: a host is still busy, or not connected yet.
    pub async fn apply_suggestion(&self, id: &str) -> Result<anyhow::Result<()>, String> {
        let words = |error: anyhow::Error| format!("{error:#}");
        let named = self.suggested_verbs(id).await.map_err(words)?;
        let Some(verb) = named.first() else { return Ok(Err(anyhow!("it names no way out"))) };
        if verb == "watch" {
            return Err("a host agent is at work".to_owned());
        }
        let done = self.cli(&["rollout", verb, id, "--reason", "`explain` names it"]).await;
        let done = done.map_err(words)?;
        let said = suite::combined_output(&done);
        match done.code {
            // That host is as it was; the rollout is still to continue.
            Some(0) if verb == "rollback-host" => Err("the host is rolled back".to_owned()),
            Some(0) => Ok(Ok(())),
            _ if said.contains("was refused")
                && self.suggested_verbs(id).await.is_ok_and(|it| it == named) =>
            {
                Ok(Err(anyhow!("`explain` names `{verb}`, which is refused: {said}")))
            }
            _ => Err(said),
        }
    }

    /// Leads a halted rollout on when its cause is gone, as `explain` says: whoever was cut off
    /// connects again first.
    pub async fn retry(&self, id: &str) -> anyhow::Result<()> {
        self.wait_hosts_connected().await?;
        self.wait_healthy().await?;
        wait::until("what `explain` names to lead on", ROLLOUT_LIMIT, || async {
            let status = self.rollout_status(id).await.map_err(|error| format!("{error:#}"))?;
            if status.state == RolloutState::Halted {
                self.apply_suggestion(id).await
            } else {
                Ok(Ok(()))
            }
        })
        .await?
    }

    /// Waits until `preflight` refuses a rollout to `to` with reasons that contain all these texts.
    pub async fn wait_preflight_refusal(
        &self,
        to: &str,
        more: &[&str],
        words: &[&str],
    ) -> anyhow::Result<()> {
        wait::until(&format!("`preflight` to say {words:?}"), NOTICE_LIMIT, || async {
            let answer = self.preflight(to, more).await.map_err(|error| format!("{error:#}"))?;
            let against = suite::blocking_reasons(&answer).join("; ");
            if !answer.ready && words.iter().all(|word| against.contains(word)) {
                suite::print_line(&against);
                Ok(())
            } else {
                Err(format!("ready: {}; {against}", answer.ready))
            }
        })
        .await
    }

    /// Stops a host agent and restores its ledger from the copy in `kept`.
    pub async fn restore_ledger(&self, host: u8, kept: &Path) -> anyhow::Result<()> {
        let state = self.paths().agent(&self.host(host)?.name).join("state");
        self.kill(&Target::Agent(host)).await?;
        std::fs::remove_dir_all(&state)?;
        suite::copy_dir(kept, &state)
    }

    /// Starts every node of a host of the first cluster, as an administrator would.
    pub async fn start_nodes(&self, host: u8) -> anyhow::Result<()> {
        for role in [Role::Controller, Role::DdbAgent, Role::DataNode] {
            let Some(node) = self.cluster().on_host(host, role) else { continue };
            // Its DolphinDB agent has to find the leader before it can start the others.
            wait::until(&format!("`{}` to be started", node.alias()), NOTICE_LIMIT, || async {
                let target = Target::Node(node.alias().to_owned());
                self.restart(&target).await.map_err(|error| format!("{error:#}"))
            })
            .await?;
        }
        self.wait_healthy().await
    }

    /// Readmits a host whose nodes all run: its agent continues with the ledger that it has.
    pub async fn readmit(&self, host: u8) -> anyhow::Result<()> {
        let name = self.host(host)?.name.clone();
        let place = format!("{}/{name}", self.cluster().name);
        let verb = ["host", "readmit", &place, "--reason", "a test"];
        let refused = self.cli(&[&verb[..], &["--confirm", "another"]].concat()).await?;
        ensure!(
            refused.code != Some(0),
            "the name must be typed: {}",
            suite::combined_output(&refused)
        );
        wait::until("the readmission to be accepted", NOTICE_LIMIT, || async {
            let done = self.cli(&[&verb[..], &["--confirm", &name]].concat()).await;
            let done = done.map_err(|error| format!("{error:#}"))?;
            if done.code == Some(0) { Ok(()) } else { Err(suite::combined_output(&done)) }
        })
        .await
    }

    /// Follows a rollout to its end; whenever it is halted, does what it says makes sense: retry.
    pub async fn finish_with_retries(&self, id: &str) -> anyhow::Result<RolloutStatus> {
        for _ in 0..RETRIES_MAX {
            let over = self.wait_status(id, "to end or to halt", |status| {
                status.state.is_final() || status.state == RolloutState::Halted
            });
            let status = over.await?;
            if status.state.is_final() {
                return Ok(status);
            }
            suite::print_line(&format!("halted: {}", suite::summary(&status)));
            ensure!(!status.waiting.is_empty(), "it is halted and does not say why");
            self.retry(id).await?;
        }
        self.wait_rollout(id, ROLLOUT_LIMIT).await
    }

    /// Checks that the rollout succeeds, with retries where it asks for them, and that every backup is intact. Returns
    /// the observer's report up to that end.
    pub async fn ensure_eventual_success(
        &self,
        id: &str,
        to: &str,
        observer: Observer,
    ) -> anyhow::Result<Report> {
        let status = self.finish_with_retries(id).await?;
        ensure!(status.state == RolloutState::Succeeded, "{}", suite::summary(&status));
        let seen = observer.stop();
        self.ensure_succeeded(id, to, &seen).await?;
        for host in &self.topology().hosts {
            let done = self.agent_cli(host.number, &["backup", "verify"]).await?;
            ensure!(done.is_success(), "backups of `{}`: {done:?}", host.name);
        }
        Ok(seen)
    }

    /// Checks that every DolphinDB controller is restored: the coordinator says so, and so does each controller, where
    /// `datanodeRestartInterval` is configured so. The simulated server also reports whether recovery is suspended.
    pub async fn ensure_controllers_restored(&self, restart_interval_s: i64) -> anyhow::Result<()> {
        wait::until("the controllers to be restored", NOTICE_LIMIT, || async {
            let debts = self.pending_restores().await.map_err(|error| format!("{error:#}"))?;
            if debts.is_empty() { Ok(()) } else { Err(debts.join("; ")) }
        })
        .await?;
        for node in self.cluster().with_role(Role::Controller) {
            let alias = node.alias();
            let interval = self.ddb(alias)?.number("getDatanodeRestartInterval()").await?;
            ensure!(
                interval == restart_interval_s,
                "`{alias}` restarts data nodes after {interval} s"
            );
            let suspended = self.ddb(alias)?.eval("standinRecoveryIsSuspended()").await?;
            ensure!(suspended == Value::bool(false), "recovery is suspended at `{alias}`");
        }
        Ok(())
    }

    /// Describes what is still to be restored at the DolphinDB controllers.
    pub async fn pending_restores(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.locks().await?.into_iter().flat_map(|lock| lock.debts).collect())
    }

    /// The locks of all clusters, and those that were broken.
    pub async fn locks(&self) -> anyhow::Result<Vec<LockStatus>> {
        self.query(Query::Locks).await
    }

    /// The lock of the first cluster.
    pub async fn host_lock(&self) -> anyhow::Result<LockStatus> {
        let locks = self.locks().await?;
        let found = locks.into_iter().find(|lock| lock.cluster.as_str() == self.cluster().name);
        found.context("the cluster has a lock")
    }

    /// Breaks the lock of the first cluster, as an operator would in a script.
    pub async fn break_lock(&self) -> anyhow::Result<CliOutput> {
        let lock = self.host_lock().await?;
        let host = lock.host.as_ref().map(ToString::to_string).unwrap_or_default();
        let (token, name) = (lock.token.to_string(), self.cluster().name.clone());
        let sure = ["--reason", "a test", "--confirm", &host];
        let words = [&["lock", "break", &name, "--token", &token][..], &sure].concat();
        Ok(self.cli(&words).await?.ensure_answered()?)
    }

    /// Attests that a host is switched off for good.
    pub async fn attest(&self, host: u8) -> anyhow::Result<CliOutput> {
        let token = self.host_lock().await?.token.to_string();
        let name = &self.host(host)?.name;
        let sure = ["--reason", "a test", "--confirm", name];
        self.cli(&[&["host", "declare-dead", name, "--token", &token][..], &sure].concat()).await
    }

    /// Kills a host's agent and starts it again, as it was configured.
    pub async fn restart_agent(&self, host: u8) -> anyhow::Result<()> {
        self.restart(&Target::Agent(host)).await
    }
}
