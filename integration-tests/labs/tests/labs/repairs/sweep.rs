//! Faults against moments, with the real programs. The lab's own client says what is true. The
//! status, the exit code of `watch` and the last notification must not contradict it.
//!
//! A cluster serves several cells: the first upgrades it, and the others restart two of its hosts.
//! `GRAYFIN_SEED=N` draws other nights.

mod faults;
mod remedies;

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    health::HealthLevel,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::{
    Lab, Options,
    suite::{self, CANARY, TO},
    wait,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::Value;
use standin::config::Role;

use self::faults::Fault;
use crate::{
    clients::{
        feeds::{
            SUBSCRIBE, TABLE, has_waited, is_in_soak, row_consent, set_traffic, set_up,
            started_hosts,
        },
        workload::wait_for,
    },
    installation::packages::tell,
    repairs::{alarms::notifications, repair::run},
};

/// Longer than the timeout of a soak, and than the alarm for a slow node.
const NOTIFICATION_LIMIT: Duration = Duration::from_secs(180);

/// Longer than an alarm takes.
const ALARM_LIMIT: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    FirstSoak,
    Pause,
    LastSoak,
    BeforeAbort,
}

/// What happens in a cell.
#[derive(Debug, Clone, Copy)]
struct Night {
    fault: Option<Fault>,
    moment: Moment,
    /// The fault hits the data node so many hosts after the one that was restarted last.
    host_offset: u8,
}

impl Night {
    fn draw(rng: &mut StdRng) -> Self {
        let faults =
            [Fault::NodeRefusesWrites, Fault::QueriesFail, Fault::NodeHangs, Fault::NodeExits];
        let moments = [Moment::FirstSoak, Moment::Pause, Moment::LastSoak, Moment::BeforeAbort];
        Self {
            fault: faults.choose(rng).copied(),
            moment: moments[rng.random_range(0..moments.len())],
            host_offset: rng.random_range(0..3),
        }
    }
}

struct Cell<'a> {
    lab: &'a Lab,
    moment: Moment,
    rollout: String,
    row_consent: String,
    notification_file: &'a Path,
    earlier_notifications: usize,
}

fn health(status: &RolloutStatus) -> Option<HealthLevel> {
    Some(status.situation.as_ref()?.health.as_ref()?.level)
}

impl<'a> Cell<'a> {
    async fn start(
        lab: &'a Lab,
        notification_file: &'a Path,
        &Night { moment, fault, .. }: &Night,
    ) -> anyhow::Result<Self> {
        let earlier_notifications = notifications(notification_file, "").len();
        let consent = row_consent(lab).await?;
        let mut flags =
            [&CANARY[..], &["--soak", fault.map_or("12s", Fault::soak), &consent]].concat();
        if matches!(moment, Moment::Pause | Moment::BeforeAbort) {
            flags.extend(["--pause-after", "first"]);
        }

        let rollout = if lab.rollout_ids().await?.is_empty() {
            lab.start_rollout(TO, &flags).await?
        } else {
            flags.extend(["--host", &lab.host(1)?.name, "--host", &lab.host(2)?.name]);
            lab.start_restart(&flags).await?
        };
        Ok(Self {
            lab,
            moment,
            rollout,
            row_consent: consent,
            notification_file,
            earlier_notifications,
        })
    }

    fn notifications(&self) -> Vec<Value> {
        notifications(self.notification_file, "").split_off(self.earlier_notifications)
    }

    async fn status(&self) -> anyhow::Result<RolloutStatus> {
        self.lab.cli_json(&["rollout", "status", &self.rollout, "--json"]).await
    }

    async fn reach_moment(&self) -> anyhow::Result<RolloutStatus> {
        let is_reached = |status: &RolloutStatus| {
            let host_count = status.hosts.len() - status.untouched_hosts.len();
            match self.moment {
                Moment::FirstSoak => is_in_soak(status, 1),
                Moment::LastSoak => is_in_soak(status, host_count),
                Moment::Pause | Moment::BeforeAbort => status.state == RolloutState::Paused,
            }
        };
        self.lab.wait_status(&self.rollout, "to reach its moment", is_reached).await
    }

    /// Returns what contradicts the truth.
    async fn play(&self, fault: Fault, host_offset: u8) -> anyhow::Result<Vec<&'static str>> {
        let before = self.reach_moment().await?;
        let host = before.hosts.iter().max_by_key(|it| it.started_ms).context("a host")?;
        let host_number = (self.lab.host_number(&host.host)? - 1 + host_offset) % 3 + 1;
        let node = self.lab.alias(host_number, Role::DataNode)?;
        fault.inject(self.lab, &node).await?;
        let mut watch = self.lab.grayfin(["rollout", "watch", &self.rollout]);
        let mut watch = watch.stdout(Stdio::null()).kill_on_drop(true).spawn()?;

        if matches!(fault, Fault::SubscriptionGone | Fault::SubscriptionSilent) {
            return self.play_feed_wait(fault, &node, &before).await;
        }
        let observe = async {
            let notification = self.await_notification().await?;
            let status = self.status().await?;
            run(self.lab, &["rollout", "status", &self.rollout], 0).await?;
            suite::print_line(&format!("notified: {notification}"));
            ensure!(!fault.spares_clients(self.lab, &node).await?, "{fault:?} has no effect");
            Ok((notification, status))
        };
        let (notification, status) = tokio::select! {
            observed = observe => observed?,
            Err(error) = fault.recur(self.lab, &node) => return Err(error),
        };

        // Clients fail over from a node that has exited.
        let is_urgent = fault != Fault::NodeExits;
        // A node that refuses writes holds a rollout back only after its own restart.
        let must_hold = fault != Fault::NodeRefusesWrites || host_offset == 0;
        let has_gone_on = started_hosts(&status) > started_hosts(&before);
        let contradictions = [
            (must_hold && status.state == RolloutState::Succeeded, "it succeeds"),
            (must_hold && has_gone_on, "it stops another host"),
            (health(&status) == Some(HealthLevel::Serves), "the status says `serves`"),
            (must_hold && watch.try_wait()?.is_some_and(|it| it.success()), "`watch` exits with 0"),
            (notification.is_null(), "nobody is notified"),
            (notification["health"] == "serves", "the notification says `serves`"),
            (is_urgent && notification["urgent"] == false, "the notification is not urgent"),
        ];

        fault.remove(self.lab, &node).await?;
        wait::until_true("clients to be served", suite::NOTICE_LIMIT, async || {
            fault.spares_clients(self.lab, &node).await.unwrap_or(false)
        })
        .await?;
        self.finish().await?;
        Ok(contradictions.into_iter().filter_map(|(holds, text)| holds.then_some(text)).collect())
    }

    /// A subscription that is gone or silent holds the rollout back, and wakes nobody at first.
    async fn play_feed_wait(
        &self,
        fault: Fault,
        node: &str,
        before: &RolloutStatus,
    ) -> anyhow::Result<Vec<&'static str>> {
        wait_for(self.lab, &self.rollout, Code::FeedStopped).await?;
        if self.moment == Moment::Pause {
            self.lab.steer("resume", &self.rollout).await?;
        }
        let is_over =
            |it: &RolloutStatus| it.state != RolloutState::Running || has_waited(it, ALARM_LIMIT);
        let status = self.lab.wait_status(&self.rollout, "to wait for the feed", is_over).await?;
        let screen = run(self.lab, &["rollout", "status", &self.rollout], 0).await?;
        ensure!(!fault.spares_clients(self.lab, node).await?, "{fault:?} has no effect");

        fault.remove(self.lab, node).await?;
        let last_status = self.lab.wait_state(&self.rollout, RolloutState::Succeeded).await?;
        self.finish().await?;
        // Every cell accepts the loss of the messages in memory.
        let mut caveats = last_status.caveats;
        caveats.accepted_row_losses.clear();
        let contradictions = [
            (status.state != RolloutState::Running, "it does not wait"),
            (started_hosts(&status) > started_hosts(before), "it stops another host"),
            (!screen.contains("/trades/save"), "the status does not name the subscription"),
            (self.notifications().iter().any(|it| it["urgent"] == true), "it wakes somebody"),
            (!caveats.is_empty(), "it gives the subscription up"),
        ];
        Ok(contradictions.into_iter().filter_map(|(holds, text)| holds.then_some(text)).collect())
    }

    async fn play_without_fault(&self) -> anyhow::Result<Vec<&'static str>> {
        self.reach_moment().await?;
        self.finish().await?;
        let notification = self.await_notification().await?;
        let is_quiet = self.notifications().len() == 1 && notification["urgent"] == false;
        Ok(Vec::from_iter((!is_quiet).then_some("it wakes somebody")))
    }

    /// The last notification after the fault, or after the abort. Null if none comes.
    async fn await_notification(&self) -> anyhow::Result<Value> {
        let aborts = self.moment == Moment::BeforeAbort;
        if aborts {
            wait::until_true("the fault to show", NOTIFICATION_LIMIT, async || {
                self.status().await.is_ok_and(|it| health(&it) != Some(HealthLevel::Serves))
            })
            .await?;
            self.lab.steer("abort", &self.rollout).await?;
        }

        let has_come =
            async || self.notifications().iter().any(|it| !aborts || it["event"] == "ended");
        wait::until_true("a notification", NOTIFICATION_LIMIT, has_come).await.ok();
        Ok(self.notifications().pop().unwrap_or_default())
    }

    /// Types the printed commands until the cluster is healthy, and its alarm has ended.
    async fn finish(&self) -> anyhow::Result<()> {
        let Self { lab, rollout, .. } = self;
        let has_stopped = |it: &RolloutStatus| {
            it.state.is_final() || matches!(it.state, RolloutState::Paused | RolloutState::Halted)
        };
        while !lab.wait_status(rollout, "to stop", has_stopped).await?.state.is_final() {
            lab.steer("resume", rollout).await?;
        }
        if run(lab, &["hosts"], 0).await?.contains("GF0437") {
            run(lab, &["rollout", "repair", "--yes", "--reason", "x", "--way", "restart"], 0)
                .await?;
        }

        // The next cell's restart needs one version on all hosts.
        if run(lab, &["hosts"], 0).await?.contains(Code::UpgradeUnfinished.as_str()) {
            let flags = [&CANARY[..], &[&self.row_consent]].concat();
            lab.wait_ready(TO, &flags).await?;
            lab.wait_state(&lab.start_rollout(TO, &flags).await?, RolloutState::Succeeded).await?;
        }

        let rollouts = lab.rollout_ids().await?.len();
        wait::until_true("the last notifications", suite::ROLLOUT_LIMIT, async || {
            notifications(self.notification_file, "-alarm-")
                .last()
                .is_none_or(|it| it["event"] == "resolved")
                && notifications(self.notification_file, "\"ended\"").len() >= rollouts
        })
        .await?;
        ensure!(!run(lab, &["hosts"], 0).await?.contains("GF0437"));
        lab.wait_healthy().await
    }
}

async fn sweep(cells: &[(Option<Fault>, Moment)]) {
    let nights = cells.iter().map(|&(fault, moment)| Night { fault, moment, host_offset: 0 });
    play_nights(&Vec::from_iter(nights)).await;
}

async fn play_nights(nights: &[Night]) {
    let options = Options {
        cluster_cfg: vec!["maxPubConnections=64".to_owned()],
        policy_cfg: vec!["recover_timeout_ms=60000".to_owned()],
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        set_up(lab, &[TABLE, SUBSCRIBE]).await?;
        set_traffic(lab, &[1, 2, 3])?;
        let notification_file = tell(lab).await?;
        drop(lab.write_rows().await?);

        let mut failed_cells = Vec::new();
        for night in nights {
            let cell = Cell::start(lab, &notification_file, night).await?;
            let contradictions = match night.fault {
                Some(fault) => Box::pin(cell.play(fault, night.host_offset)).await?,
                None => Box::pin(cell.play_without_fault()).await?,
            };
            let line = format!("{night:?}: {contradictions:?}");
            suite::print_line(&line);
            failed_cells.extend((!contradictions.is_empty()).then_some(line));
        }
        ensure!(failed_cells.is_empty(), "{}", failed_cells.join("\n"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn writes_that_every_node_refuses_are_reported() {
    sweep(&[
        (Some(Fault::WritesRefused), Moment::LastSoak),
        (Some(Fault::WritesRefused), Moment::FirstSoak),
        (Some(Fault::WritesRefused), Moment::Pause),
        (Some(Fault::WritesRefused), Moment::BeforeAbort),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn writes_that_one_node_refuses_are_reported() {
    sweep(&[
        (Some(Fault::NodeRefusesWrites), Moment::FirstSoak),
        (Some(Fault::NodeRefusesWrites), Moment::Pause),
        (Some(Fault::NodeRefusesWrites), Moment::LastSoak),
        (Some(Fault::NodeRefusesWrites), Moment::BeforeAbort),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn hangs_failing_queries_and_exits_are_reported() {
    sweep(&[
        (None, Moment::Pause),
        (Some(Fault::WritesHang), Moment::LastSoak),
        (Some(Fault::NodeExits), Moment::LastSoak),
        (Some(Fault::QueriesFail), Moment::LastSoak),
        (Some(Fault::QueriesFail), Moment::BeforeAbort),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn faults_that_come_and_go_are_reported() {
    sweep(&[
        (Some(Fault::HalfOfQueriesFail), Moment::FirstSoak),
        (Some(Fault::NodeHangsOnAndOff), Moment::FirstSoak),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn writes_that_are_slow_or_half_fail_are_reported() {
    sweep(&[
        (Some(Fault::WritesAreSlow), Moment::FirstSoak),
        (Some(Fault::HalfOfWritesFail), Moment::FirstSoak),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn subscriptions_that_stop_are_reported() {
    sweep(&[
        (Some(Fault::SubscriptionSilent), Moment::LastSoak),
        (Some(Fault::SubscriptionFails), Moment::FirstSoak),
        (Some(Fault::SubscriptionGone), Moment::Pause),
        (Some(Fault::SubscriptionSilent), Moment::FirstSoak),
    ])
    .await;
}

fn drawn_nights() -> [Night; 6] {
    let seed = std::env::var("GRAYFIN_SEED");
    let seed = seed.map_or(1, |text| text.parse().expect("GRAYFIN_SEED is a number"));
    let mut rng = StdRng::seed_from_u64(seed);
    let nights = std::array::from_fn(|_| Night::draw(&mut rng));
    suite::print_line(&format!("{nights:?}"));
    nights
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_first_three_drawn_nights_are_reported() {
    play_nights(&drawn_nights()[..3]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_other_three_drawn_nights_are_reported() {
    play_nights(&drawn_nights()[3..]).await;
}
