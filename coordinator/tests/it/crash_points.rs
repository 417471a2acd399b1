//! The coordinator ends before and after it commits each kind of command, and is started again:
//! whatever was going on continues to its end.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use grayfin_coordinator::raft;
use grayfin_coordinator_core::Cmd;
use grayfin_proto::{
    util::failpoint,
    v1::{ControlAction, ControlRequest, Empty, RolloutName, StartRequest, operator_client},
    wire::documents,
};
use grayfin_types::{
    plan::{CanarySpec, PlanRequest, RecoveryPolicy},
    rollout::{LockStatus, RolloutState, RolloutStatus},
};
use tokio::time::{Instant, sleep};
use tonic::{Status, transport::Channel};

use crate::{
    common::{self, Pki},
    coordinator::{fakes, operator, plan_request, play, read},
    serve::CoordinatorMachine,
    world::{Agent, NEW, World},
};

/// Kinds that nothing here commits, each with the reason.
const ELSEWHERE: [(&str, &str); 18] = [
    ("record_outages", "a node goes down or comes back by itself; the next leader sees that again"),
    (
        "record_losses",
        "a feed has stopped; this comes before the lock closes, so the next leader judges it again",
    ),
    (
        "record_failure",
        "writes fail in an abort; this comes before the canary stops, so the next leader sees that again",
    ),
    ("version_proven", "a failed version passes its last soak; the next leader repeats the soak"),
    ("record_halt_causes", "the cause of a halt comes or goes; the next leader sees that again"),
    (
        "host_recovered",
        "a failed host passes its soak; this comes before the soak's end, so the next leader repeats the soak",
    ),
    ("site_checked", "the site has a check; the next leader runs it again"),
    (
        "clock_changed",
        "the clock jumps, or another coordinator takes over; only displayed times depend on it",
    ),
    ("former", "older coordinators committed it"),
    ("coordinators", "an operator changes the group, which needs a second coordinator"),
    ("admission", "a host joins or leaves, which disturbs nobody; who joins asks again"),
    ("fleet", "fleet rollouts have tests of their own, in which coordinators die as well"),
    ("notice", "the site is told a moment after the event, and again by whoever leads next"),
    ("package", "an operator adds or removes a package, which is a single command"),
    (
        "trial",
        "both versions run side by side for a minute first, and what is lost of it is counted again",
    ),
    ("turn", "another tool takes a turn; the simulator ends coordinators there"),
    (
        "staging_disturbed",
        "nodes are restarted where a host is prepared; the simulator ends coordinators there",
    ),
    (
        "canary_give_up",
        "the canary's writer is gone for good; the simulator ends coordinators there",
    ),
];

/// For all of it: some sixty lives of a coordinator, on a machine that does much else.
pub const PATIENCE: Duration = Duration::from_secs(900);

type Client = operator_client::OperatorClient<Channel>;

/// An operator who asks again until a coordinator answers.
pub struct Operator {
    client: Client,
    end: Instant,
}

impl Operator {
    pub fn new(pki: &Pki, port: u16, patience: Duration) -> Self {
        Self { client: operator(pki, port), end: Instant::now() + patience }
    }

    async fn ask<T>(
        &self,
        what: &str,
        mut ask: impl AsyncFnMut(Client) -> Result<Option<T>, Status>,
    ) -> T {
        loop {
            let answer = ask(self.client.clone()).await;
            if let Ok(Some(answer)) = answer {
                return answer;
            }
            let why = answer.err();
            assert!(Instant::now() < self.end, "waited in vain for: {what}; {why:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Starts a rollout; the same wish again is the same rollout.
    pub async fn start(&self, message: &str, request: &PlanRequest) -> String {
        let request = StartRequest {
            request_id: message.to_owned(),
            request: Some(documents::to_document(request)),
            plan_hash: String::new(),
        };
        self.ask(message, async |mut client| {
            let answer = client.start(request.clone()).await?.into_inner();
            Ok(Some(answer.rollout).filter(|id| !id.is_empty()))
        })
        .await
    }

    async fn control(&self, message: &str, rollout: &str, action: ControlAction, token: u64) {
        let request = ControlRequest {
            request_id: message.to_owned(),
            rollout: rollout.to_owned(),
            action: action.into(),
            reason: "because".to_owned(),
            token,
            ..ControlRequest::default()
        };
        self.ask(message, async |mut client| {
            let answer = client.control(request.clone()).await?.into_inner();
            assert!(answer.accepted, "{message}: {answer:?}");
            Ok(Some(()))
        })
        .await;
    }

    pub async fn until(&self, rollout: &str, state: RolloutState) {
        self.status(rollout, &format!("{rollout} to be {state}"), |status| {
            let ended = status.state == state;
            assert!(ended || !status.state.is_final(), "{status:#?}");
            ended
        })
        .await;
    }

    async fn status(&self, rollout: &str, what: &str, enough: impl Fn(&RolloutStatus) -> bool) {
        let name = RolloutName { id: rollout.to_owned(), cluster: String::new() };
        self.ask(what, async |mut client| {
            let status = read(client.status(name.clone()).await?.get_ref());
            Ok(enough(&status).then_some(()))
        })
        .await;
    }

    pub async fn holds<T>(&self, what: &str, look: impl Fn(&[LockStatus]) -> Option<T>) -> T {
        self.ask(what, async |mut client| {
            let locks: Vec<LockStatus> = read(client.holds(Empty {}).await?.get_ref());
            Ok(look(&locks))
        })
        .await
    }
}

/// The token of a lock that is in force.
pub fn held(locks: &[LockStatus]) -> Option<u64> {
    locks.iter().find(|lock| lock.state == "held").map(|lock| lock.token.0)
}

/// No host is held or about to be, and no lock is broken.
fn free(locks: &[LockStatus]) -> bool {
    locks.iter().all(|lock| lock.host.is_none())
}

/// Starts a coordinator again and again: each life ends at the first place that none before ended
/// at. Takes the places off the list, and tells when none is left.
async fn lives(site: &CoordinatorMachine, left: &mut BTreeSet<String>) {
    let config = site.write("");
    loop {
        let places: Vec<&str> = left.iter().map(String::as_str).collect();
        let mut process = site.serve_until(&config, &places.join(","));
        let status = common::until("the coordinator to end", || process.status()).await;
        let text = process.text();
        assert_eq!(status.code(), Some(failpoint::EXIT_CODE), "it exited on its own: {text}");
        let place = text.rsplit("fail point reached place=\"").next().unwrap();
        let place = place.split('"').next().unwrap();
        assert!(left.remove(place), "{place}: {text}");
    }
}

/// A host whose turn is taken back and whose lock is broken, a rollout that is aborted, one that
/// halts for a lost row and ends well, one with nothing to do: together they commit every kind of
/// command.
async fn everything(operator: &Operator, fakes: &[std::sync::Arc<Agent>]) {
    let plain = plan_request();
    // A lock that was only asked for is taken back.
    fakes[2].refuses.store(true, Ordering::SeqCst);
    fakes[0].stuck.send_replace(true);
    let broken = operator.start("broken", &plain).await;
    operator.holds("a token", |locks| (!free(locks)).then_some(())).await;
    operator.control("pause", &broken, ControlAction::Pause, 0).await;
    operator.holds("it to be taken back", |locks| free(locks).then_some(())).await;
    // What is waited for is recorded when it has stood for a while.
    operator.status(&broken, "a reason", |status| !status.waiting.is_empty()).await;
    fakes[2].refuses.store(false, Ordering::SeqCst);
    operator.control("continue", &broken, ControlAction::Resume, 0).await;
    let token = operator.holds("a lock", held).await;
    // A host agent that never heard of its lock would have to be asked to bring its host up.
    let heard = || (fakes[0].hello().fences[0].open_lock == token).then_some(());
    common::until("its host agent to take it up", heard).await;
    operator.control("break", &broken, ControlAction::BreakHold, token).await;
    fakes[0].yields.store(true, Ordering::SeqCst);
    fakes[0].stuck.send_replace(false);
    operator.holds("the broken lock to be closed", |locks| free(locks).then_some(())).await;
    fakes[0].yields.store(false, Ordering::SeqCst);

    let aborted = operator.start("aborted", &plain).await;
    operator.control("abort", &aborted, ControlAction::Abort, 0).await;
    operator.until(&aborted, RolloutState::Aborted).await;

    let lost = |rows| fakes.iter().for_each(|fake| fake.lost.store(rows, Ordering::SeqCst));
    lost(1);
    let request = PlanRequest {
        canary: CanarySpec::New { rows_per_second: 10 },
        recovery: Some(RecoveryPolicy::Suspend),
        ..plain
    };
    let rollout = operator.start("whole", &request).await;
    operator.until(&rollout, RolloutState::Halted).await;
    lost(0);
    operator.control("resume", &rollout, ControlAction::Resume, 0).await;
    operator.until(&rollout, RolloutState::Succeeded).await;
    let again = operator.start("again", &plan_request()).await;
    operator.until(&again, RolloutState::Succeeded).await;
}

/// What the crash matrix shows.
fn table() -> String {
    let mut text = "| place | sides | it ends so |\n|---|---|---|\n".to_owned();
    for kind in Cmd::KINDS {
        let elsewhere = ELSEWHERE.iter().find(|(name, _)| name == kind);
        let end = elsewhere.map_or_else(|| "S".to_owned(), |(_, why)| format!("not here: {why}"));
        text.push_str(&format!("| `commit.{kind}` | before, after | {end} |\n"));
    }
    text
}

#[test]
fn the_documented_kinds_are_the_codes_own() {
    let page = include_str!("../../../integration-tests/labs/tests/labs/crash-matrix.txt");
    assert!(page.contains(&table()), "this table belongs into crash-matrix.txt:\n{}", table());
}

#[test]
fn a_coordinator_that_ends_before_and_after_each_kind_of_commit_goes_on() {
    for (kind, _) in ELSEWHERE {
        assert!(Cmd::KINDS.contains(&kind), "`{kind}` is no kind of command");
    }
    let elsewhere = |place: &String| {
        ELSEWHERE.iter().any(|(kind, _)| place.starts_with(&format!("commit.{kind}.")))
    };
    let mut left: BTreeSet<String> =
        raft::fail_points().into_iter().filter(|place| !elsewhere(place)).collect();
    let site = CoordinatorMachine::new();
    common::process(async {
        let world = std::sync::Arc::new(World::new(&["db1", "db2", "db3"]).with_standbys());
        let fakes = fakes(&world, &site.pki, site.port);
        let _playing = play(&fakes);
        let operator = Operator::new(&site.pki, site.port, PATIENCE);
        tokio::select! {
            () = lives(&site, &mut left) => {}
            () = everything(&operator, &fakes) => {}
        }
        assert!(left.is_empty(), "nothing here passes these places: {left:?}");
        for host in world.hosts() {
            let machine = world.look(&host);
            assert_eq!(machine.version.to_string(), NEW, "{host}");
            assert!(machine.down.is_empty() && machine.open_lock.is_none(), "{host}");
        }
        assert_eq!(*world.down_at_once.lock().unwrap(), 1, "S1: one host at a time");
    });
}
