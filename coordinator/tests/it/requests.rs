//! A request does what it says, or is refused: the traps of a client that is not the command line.

use grayfin_proto::{
    v1::{ControlAction, ControlRequest, RolloutName, StartRequest},
    wire::documents,
};
use grayfin_types::rollout::{RolloutState, RolloutStatus};
use serde_json::json;

use crate::{
    cli::grayfin,
    common,
    coordinator::{operator, plan_request, read},
    rollout::Lab,
};

#[test]
fn a_reused_id_an_empty_rollout_and_an_unknown_key_change_nothing() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        for fake in &lab.fakes {
            fake.stuck.send_replace(true);
        }
        let mut client = operator(&lab.pki, lab.port);
        for (key, value, named) in [
            ("dry_run", json!(true), "dry_run"),
            ("soakMs", json!(600_000), "soakMs"),
            ("canary", json!({"kind": "new", "rows_per_second": 1, "table": "t"}), "table"),
        ] {
            let mut asked = serde_json::to_value(plan_request()).unwrap();
            asked[key] = value;
            let (request_id, request) = (key.to_owned(), Some(documents::to_document(&asked)));
            let start = StartRequest { request_id, request, plan_hash: String::new() };
            let refused = client.start(start).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument);
            assert!(refused.message().contains(&format!("`{named}`")), "{refused}");
        }

        let id = lab.begin("CHG-1").await;
        let other =
            ["rollout", "start", "trade", "--to", "2.00.9.4", "--yes", "--request-id", "CHG-1"];
        assert!(grayfin(&lab, &other).await.expect(1).err.contains("used for something else"));

        let control = |request_id: &str, rollout: &str, action: ControlAction| ControlRequest {
            request_id: request_id.to_owned(),
            rollout: rollout.to_owned(),
            action: action.into(),
            ..ControlRequest::default()
        };
        let empty = client.control(control("CHG-6", "", ControlAction::Abort)).await.unwrap_err();
        assert_eq!(empty.code(), tonic::Code::InvalidArgument);
        for (action, accepted) in [
            (ControlAction::Pause, true),
            (ControlAction::Abort, false),
            (ControlAction::Pause, true),
        ] {
            let answer = client.control(control("CHG-7", &id, action)).await.unwrap().into_inner();
            assert_eq!(answer.accepted, accepted, "{action:?}: {}", answer.why);
        }
        let vouch = ["rollout", "resume", "--host", "db1", "--override", "replica-elsewhere=sure"];
        assert!(grayfin(&lab, &vouch).await.expect(1).err.contains("cannot be overridden"));
        let name = RolloutName { id, cluster: String::new() };
        let status: RolloutStatus = read(client.status(name).await.unwrap().get_ref());
        assert_eq!(status.state, RolloutState::Paused);
        running.stop().await.unwrap();
    });
}
