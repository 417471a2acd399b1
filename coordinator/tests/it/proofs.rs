//! What one cluster has proven counts for the next ones: an operator is asked once, at a terminal; scripts have an
//! option.

use std::sync::Arc;

use grayfin_coordinator::serve::CoordinatorHandle;
use grayfin_coordinator_core::{
    Cmd,
    gates::software::proofs::{SIDE_BY_SIDE_MS, WATCHED_MS},
    state::proofs::{ProofFact, ProofObservation},
};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{CampaignStart, fleet_client::FleetClient},
    wire::documents,
};
use grayfin_types::{
    fleet::{FleetRequest, RolloutOptions},
    plan::{CanarySpec, PlanResponse},
    proofs::{EvidenceKind, FeaturesInUse},
    rollout::RolloutState,
};
use serde_json::Value;

use crate::{
    cli::grayfin,
    common::{self, until, until_told},
    coordinator::{fakes, play},
    questions::typed,
    rollout::Lab,
    world::{NEW, World},
};

/// The vendor promises nothing for this version and [`NEW`].
const BEFORE: &str = "2.00.6.4";

/// Waits until the one rollout of a cluster is in a state. A busy machine may take minutes for that, but not for a step.
async fn until_state(running: &CoordinatorHandle, cluster: &str, wanted: RolloutState) {
    let now = || {
        let state = running.context().store.state();
        let rollout = state.rollouts.values().find(|it| it.cluster.as_str() == cluster)?;
        Some((rollout.state, rollout.hosts.iter().map(|it| it.phase()).collect::<Vec<_>>()))
    };
    let mut seen = now();
    while seen.as_ref().is_none_or(|(state, _)| *state != wanted) {
        let what = format!("the rollout of {cluster} to continue from {seen:?}, to be {wanted}");
        seen = until(&what, || Some(now()).filter(|now| *now != seen)).await;
    }
}

#[test]
fn a_proven_upgrade_is_asked_about_once_and_scripts_have_an_option() {
    let lab = Lab::new();
    let first = Arc::new(World::of("test", &["t1", "t2", "t3"]));
    for world in [&lab.world, &first] {
        for host in world.hosts() {
            world.change(&host, |machine| machine.version = BEFORE.parse().unwrap());
        }
    }
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let _others = play(&fakes(&first, &lab.pki, lab.port));
        let store = &running.context().store;
        until_told("the hosts of the first cluster", async || {
            let cluster = "test".parse().unwrap();
            (store.state().hosts_of(&cluster).count() == 3).then_some(())
        })
        .await;

        // Somebody has to begin.
        let start = |cluster| ["rollout", "start", cluster, "--to", NEW, "--yes", "--json"];
        let refused = grayfin(&lab, &start("test")).await.expect(1);
        assert!(refused.err.contains("GF0302"), "{}", refused.err);
        let accept = ["--accept-compat-risk", "begin", "--pause-after", "first"];
        let started = grayfin(&lab, &[&start("test")[..], &accept].concat()).await.expect(0);
        let id = started.document::<Value>()["id"].as_str().unwrap().to_owned();
        until_state(&running, "test", RolloutState::Paused).await;

        // An hour passes, and a day later.
        let seen = |fact| Cmd::Proof(ProofObservation { rollout: id.parse().unwrap(), fact });
        let uses = Some(FeaturesInUse::default());
        store.propose(seen(ProofFact::SideBySide { ms: SIDE_BY_SIDE_MS, uses })).await.unwrap();
        grayfin(&lab, &["rollout", "resume", &id]).await.expect(0);
        until_state(&running, "test", RolloutState::Succeeded).await;
        let assessed = grayfin(&lab, &["assess", "trade", "--to", NEW]).await.out;
        assert!(assessed.contains("no node has restarted unexpectedly for"), "{assessed}");
        store.propose(seen(ProofFact::Watched { ms: WATCHED_MS })).await.unwrap();
        until_told("the proof", async || (!store.state().proofs.proven.is_empty()).then_some(()))
            .await;

        // A script is told which option it needs; so is one that starts a fleet rollout.
        let refused = grayfin(&lab, &start("trade")).await.expect(1);
        assert!(refused.err.contains("GF0330"), "{}", refused.err);
        assert!(refused.err.contains("--accept-proof"), "{}", refused.err);
        let operator = lab.pki.files(&Identity::Operator("ann".to_owned()));
        let address = format!("127.0.0.1:{}", lab.port);
        let mut fleet = FleetClient::new(operator.channel(&address).unwrap());
        let options = RolloutOptions { canary: CanarySpec::Off, ..RolloutOptions::default() };
        let request = FleetRequest { target: NEW.to_owned(), strategy: String::new(), options };
        let message = CampaignStart {
            request_id: "campaign".to_owned(),
            request: Some(documents::to_document(&request)),
        };
        let answer = fleet.start(message).await.unwrap().into_inner();
        assert_eq!((answer.code.as_str(), answer.campaign.as_str()), ("GF0330", ""), "{answer:?}");

        // A person is asked.
        let start = ["rollout", "start", "trade", "--to", NEW];
        let no = typed(&lab, &start, "n\n").await;
        assert!(no.contains("is proven on test, and no operator has relied on that yet"), "{no}");
        assert!(no.contains("Nothing was started.") && !no.contains("Type a reason"), "{no}");
        let yes = typed(&lab, &start, "y\ntested there\n").await;
        assert!(yes.contains("rollout ") && yes.contains(" started"), "{yes}");
        until_state(&running, "trade", RolloutState::Succeeded).await;
        assert_eq!(store.state().proofs.agreed.len(), 1);

        // Nobody is asked again.
        for host in lab.world.hosts() {
            lab.world.change(&host, |machine| machine.version = BEFORE.parse().unwrap());
        }
        let plan = ["plan", "trade", "--to", NEW, "--json"];
        let answer: PlanResponse = grayfin(&lab, &plan).await.expect(0).document();
        let evidence = answer.plan.unwrap().compatibility.evidence.unwrap();
        assert_eq!((evidence.kind, evidence.first), (EvidenceKind::Site, false));
        running.stop().await.unwrap();
    });
}
