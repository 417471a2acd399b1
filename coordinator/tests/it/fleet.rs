//! A fleet rollout through the real services: who may do what, and that the driver takes clusters their turn.

use grayfin_proto::{
    tls::certificates::Identity,
    v1::{
        CampaignAction, CampaignControl, CampaignName, CampaignStart, Empty, FleetSettings,
        FreezeRequest, fleet_client::FleetClient,
    },
    wire::documents,
};
use grayfin_types::{
    fleet::{
        ClusterState, FleetConfig, FleetOverview, FleetPlan, FleetRequest, FleetRolloutState,
        FleetRolloutStatus, Readiness, RolloutOptions,
    },
    plan::CanarySpec,
};
use tonic::transport::Channel;

use crate::{
    common::{self, until_told},
    coordinator::read,
    rollout::Lab,
    world::NEW,
};

fn client(lab: &Lab, identity: &Identity) -> FleetClient<Channel> {
    let address = format!("127.0.0.1:{}", lab.port);
    FleetClient::new(lab.pki.files(identity).channel(&address).unwrap())
}

fn request() -> FleetRequest {
    let options = RolloutOptions { canary: CanarySpec::Off, ..RolloutOptions::default() };
    FleetRequest { target: NEW.to_owned(), strategy: String::new(), options }
}

async fn status(ann: &FleetClient<Channel>) -> FleetRolloutStatus {
    let newest = CampaignName::default();
    read(ann.clone().status(newest).await.unwrap().get_ref())
}

/// Waits until the fleet rollout's only cluster says this.
async fn until_it_says(ann: &FleetClient<Channel>, text: &str) -> FleetRolloutStatus {
    until_told(text, async || {
        let status = status(ann).await;
        let says = status.waves[0].clusters[0].text.contains(text);
        says.then_some(status)
    })
    .await
}

#[test]
fn a_campaign_waits_for_the_end_of_a_freeze_and_upgrades_its_clusters() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let mut ann = client(&lab, &Identity::Operator("ann".to_owned()));
        let plan = ann.plan(documents::to_document(&request())).await.unwrap();
        let plan: FleetPlan = read(plan.get_ref());
        assert_eq!(plan.waves[0].clusters[0].readiness, Readiness::Ready, "{plan:#?}");
        assert!(plan.ready && plan.ends_ms.is_some_and(|end| end > plan.at_ms), "{plan:#?}");

        let freeze = FreezeRequest {
            request_id: "freeze".to_owned(),
            from_ms: 1,
            until_ms: u64::MAX,
            reason: "year end".to_owned(),
            ..FreezeRequest::default()
        };
        assert!(ann.change_freeze(freeze).await.unwrap().get_ref().accepted);
        let start = CampaignStart {
            request_id: "start".to_owned(),
            request: Some(documents::to_document(&request())),
        };
        let first = ann.start(start.clone()).await.unwrap().into_inner();
        assert_eq!(ann.start(start).await.unwrap().into_inner(), first, "the same wish again");
        let waits = until_it_says(&ann, "is in force: «year end»").await;
        assert_eq!(waits.id.as_str(), first.campaign);
        assert_eq!(waits.waves[0].clusters[0].state, ClusterState::Waiting);

        let shown: FleetOverview = read(ann.show(Empty {}).await.unwrap().get_ref());
        assert!(!shown.clusters[0].window.open, "{shown:#?}");
        let end = FreezeRequest {
            request_id: "end".to_owned(),
            end: shown.freezes[0].id,
            ..FreezeRequest::default()
        };
        assert!(ann.change_freeze(end).await.unwrap().get_ref().accepted);
        let done = until_told("the fleet rollout to succeed", async || {
            let status = status(&ann).await;
            (status.state == FleetRolloutState::Succeeded).then_some(status)
        })
        .await;
        assert_eq!(done.waves[0].clusters[0].hosts_done, 3, "{done:#?}");
        lab.check_upgraded();
        running.stop().await.unwrap();
    });
}

#[test]
fn an_approval_that_selects_nobody_blocks_and_a_freeze_takes_the_spelling_of_the_labels() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let mut ann = client(&lab, &Identity::Operator("ann".to_owned()));
        let text = r#"
            cluster.trade.labels = { env = "prod", region = "sh" }
            strategy.typo.waves = [{ name = "live", select = "env=prd", approval = true }, {}]
            strategy.taken.waves = [{}, { select = "env=prod", approval = true }]
        "#;
        let settings =
            grayfin_coordinator::fleet::file::parse("fleet.toml".as_ref(), text).unwrap();
        let settings = Some(documents::to_document(&settings));
        let applied = ann.apply(FleetSettings { request_id: "apply".to_owned(), settings }).await;
        assert!(applied.unwrap().get_ref().accepted);
        let with = |name: &str| {
            documents::to_document(&FleetRequest { strategy: name.to_owned(), ..request() })
        };
        for (name, ready) in [("typo", false), ("taken", true)] {
            let plan: FleetPlan = read(ann.plan(with(name)).await.unwrap().get_ref());
            assert_eq!((plan.ready, plan.text.contains("`live`")), (ready, !ready), "{plan:#?}");
        }
        let start = CampaignStart { request_id: "start".to_owned(), request: Some(with("typo")) };
        let refused = ann.start(start).await.unwrap().into_inner();
        assert!(refused.campaign.is_empty() && refused.why.contains("`live`"), "{refused:?}");

        let (request_id, reason) = ("freeze".to_owned(), "year end".to_owned());
        let select = "ENV=prod，region=sh".to_owned();
        let freeze =
            FreezeRequest { request_id, from_ms: 1, until_ms: u64::MAX, reason, select, end: 0 };
        assert!(ann.change_freeze(freeze).await.unwrap().get_ref().accepted);
        let shown: FleetOverview = read(ann.show(Empty {}).await.unwrap().get_ref());
        assert_eq!(shown.freezes[0].select.to_string(), "env=prod,region=sh");
        running.stop().await.unwrap();
    });
}

#[test]
fn viewers_look_and_only_operators_change_anything() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let mut vic = client(&lab, &Identity::Viewer("vic".to_owned()));
        assert!(vic.show(Empty {}).await.is_ok());
        let settings = FleetSettings {
            request_id: "apply".to_owned(),
            settings: Some(documents::to_document(&FleetConfig::default())),
        };
        let start = CampaignStart {
            request_id: "start".to_owned(),
            request: Some(documents::to_document(&request())),
        };
        let stop = CampaignControl {
            request_id: "stop".to_owned(),
            action: CampaignAction::Stop.into(),
            ..CampaignControl::default()
        };
        let answers = [
            vic.apply(settings).await.err(),
            vic.change_freeze(FreezeRequest::default()).await.err(),
            vic.start(start).await.err(),
            vic.control(stop).await.err(),
        ];
        for refused in answers {
            assert_eq!(refused.unwrap().code(), tonic::Code::PermissionDenied);
        }
        let none = vic.status(CampaignName::default()).await.unwrap_err();
        assert!(none.message().contains("there was no fleet rollout yet"), "{none:?}");
        running.stop().await.unwrap();
    });
}
