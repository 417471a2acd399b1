//! The public API. The lab `api` has stock clients, and a change of leader.

use grayfin_coordinator::api::v1::{
    self, cluster_service_client::ClusterServiceClient, event::Detail,
    rollout_service_client::RolloutServiceClient, rollout_spec::Kind,
};
use grayfin_proto::tls::certificates::Identity;
use grayfin_types::{Code, Generation};
use tonic::{Status, transport::Channel};
use tonic_types::StatusExt;

use crate::{
    cli::grayfin,
    common::{self, CLUSTER},
    rollout::Lab,
    world::{NEW, OLD, host},
};

fn channel(lab: &Lab, who: &Identity) -> Channel {
    lab.pki.files(who).channel(&format!("127.0.0.1:{}", lab.port)).unwrap()
}

fn operator(lab: &Lab) -> RolloutServiceClient<Channel> {
    RolloutServiceClient::new(channel(lab, &Identity::Operator("ann".to_owned())))
}

fn viewer(lab: &Lab) -> Channel {
    channel(lab, &Identity::Viewer("vera".to_owned()))
}

fn upgrade(version: &str) -> v1::RolloutSpec {
    v1::RolloutSpec {
        cluster: CLUSTER.to_owned(),
        kind: Some(Kind::Upgrade(v1::Upgrade {
            version: version.to_owned(),
            ..v1::Upgrade::default()
        })),
        ..v1::RolloutSpec::default()
    }
}

fn start(spec: v1::RolloutSpec, request_id: &str) -> v1::StartRolloutRequest {
    v1::StartRolloutRequest {
        spec: Some(spec),
        request_id: request_id.to_owned(),
        plan_hash: String::new(),
    }
}

#[track_caller]
fn assert_error<T: std::fmt::Debug>(
    result: Result<T, Status>,
    kind: tonic::Code,
    code: Code,
) -> Status {
    let status = result.unwrap_err();
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("{status:?}"));
    assert_eq!(
        (status.code(), info.reason.as_str(), info.domain.as_str()),
        (kind, code.as_str(), "grayfin"),
        "{status:?}"
    );
    status
}

/// Reads events until the stream ends, or one has this detail.
async fn watch(lab: &Lab, id: &str, start_sequence: u64, until: Option<Detail>) -> Vec<v1::Event> {
    let request = v1::WatchRolloutRequest { rollout_id: id.to_owned(), start_sequence };
    let mut stream =
        RolloutServiceClient::new(viewer(lab)).watch_rollout(request).await.unwrap().into_inner();
    let mut events: Vec<v1::Event> = Vec::new();
    while until.is_none() || events.last().is_none_or(|it| it.detail != until) {
        let Some(response) = stream.message().await.unwrap() else { break };
        events.extend(response.event);
    }
    events
}

pub(crate) async fn get(lab: &Lab, id: &str) -> v1::Rollout {
    let request = v1::GetRolloutRequest { rollout_id: id.to_owned() };
    RolloutServiceClient::new(viewer(lab))
        .get_rollout(request)
        .await
        .unwrap()
        .into_inner()
        .rollout
        .unwrap()
}

fn state(state: v1::RolloutState) -> Option<Detail> {
    Some(Detail::State(state.into()))
}

/// A control request with only the rollout's ID.
macro_rules! request {
    ($request:ident, $id:expr) => {
        v1::$request { rollout_id: $id.to_owned(), ..v1::$request::default() }
    };
}

#[test]
fn an_upgrade_is_planned_started_steered_and_watched() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let mut clusters = ClusterServiceClient::new(viewer(&lab));
        let listed =
            clusters.list_clusters(v1::ListClustersRequest {}).await.unwrap().into_inner().clusters;
        assert_eq!((listed[0].name.as_str(), listed[0].connected_host_count), (CLUSTER, 3));
        let request = v1::ListHostsRequest { cluster: CLUSTER.to_owned() };
        let hosts = clusters.list_hosts(request).await.unwrap().into_inner().hosts;
        let node = hosts[0].nodes.iter().find(|it| it.role() == v1::NodeRole::DataNode).unwrap();
        assert_eq!((hosts.len(), node.state(), node.version.as_str()), (3, v1::NodeState::Up, OLD));

        let mut rollouts = operator(&lab);
        let mut plan = async |spec| {
            rollouts
                .plan_rollout(v1::PlanRolloutRequest { spec: Some(spec) })
                .await
                .unwrap()
                .into_inner()
        };
        let of_command = grayfin(&lab, &["plan", "--to", NEW, "--json"]).await.expect(0).out;
        let of_command: serde_json::Value = serde_json::from_str(&of_command).unwrap();
        assert_eq!(
            plan(upgrade(NEW)).await.plan_hash,
            of_command["plan"]["hash"],
            "the defaults are the same"
        );

        let spec = v1::RolloutSpec {
            pause_after: v1::PauseAfter::FirstHost.into(),
            first_host: "db2".to_owned(),
            change_ticket: "CHG-1".to_owned(),
            ..upgrade(NEW)
        };
        let planned = plan(spec.clone()).await;
        assert_eq!((planned.outcome(), planned.hosts[0].as_str()), (v1::PlanOutcome::Ready, "db2"));
        assert_eq!(planned.fallback, grayfin_types::plan::UPGRADE_FALLBACK);
        let request = v1::StartRolloutRequest { plan_hash: planned.plan_hash, ..start(spec, "a") };
        let id = rollouts.start_rollout(request.clone()).await.unwrap().into_inner().rollout_id;
        assert_eq!(rollouts.start_rollout(request).await.unwrap().into_inner().rollout_id, id);

        let mut events = watch(&lab, &id, 0, state(v1::RolloutState::Paused)).await;
        let refused = rollouts.retry_rollout(request!(RetryRolloutRequest, id)).await;
        assert_error(refused, tonic::Code::FailedPrecondition, Code::WrongState);
        let skip = v1::SkipHostRequest { host: "db3".to_owned(), ..request!(SkipHostRequest, id) };
        rollouts.skip_host(skip).await.unwrap();
        rollouts.resume_rollout(request!(ResumeRolloutRequest, id)).await.unwrap();
        events.extend(watch(&lab, &id, events.len() as u64 + 1, None).await);
        assert!(events.iter().map(|it| it.sequence).eq(1..=events.len() as u64));
        assert_eq!(events.last().unwrap().detail, state(v1::RolloutState::Incomplete));
        let locked = events
            .iter()
            .filter(|it| it.detail == Some(Detail::HostChange(v1::HostChange::Locked.into())));
        assert_eq!(locked.map(|it| it.host.as_str()).collect::<Vec<_>>(), ["db2", "db1"]);

        let ended = get(&lab, &id).await;
        let phases: Vec<_> = ended.hosts.iter().map(v1::RolloutHost::phase).collect();
        assert_eq!(phases, [v1::HostPhase::Done, v1::HostPhase::Done, v1::HostPhase::Skipped]);
        assert_eq!(
            (ended.ended, &*ended.from_versions[0], &*ended.change_ticket, &*ended.started_by),
            (true, OLD, "CHG-1", "ann")
        );
        let listed = rollouts
            .list_rollouts(v1::ListRolloutsRequest::default())
            .await
            .unwrap()
            .into_inner()
            .rollouts;
        assert_eq!(ended.ways_out[0].kind, "finish", "the skipped host is left to do");
        assert_eq!(ended.ways_out.iter().rposition(|it| it.recommended), Some(0));
        assert_eq!(ended.remaining_hosts.len(), 1);
        assert!(ended.unavailable["stop"].contains("no rollout runs"));
        assert_eq!(ended.health.as_ref().unwrap().level(), v1::HealthLevel::Serves);
        let without_downtime =
            |host: &v1::RolloutHost| v1::RolloutHost { downtime: None, ..host.clone() };
        assert!(ended.hosts[0].downtime.is_some());
        assert_eq!(
            listed,
            [v1::Rollout {
                hosts: ended.hosts.iter().map(without_downtime).collect(),
                ways_out: Vec::new(),
                unavailable: [].into(),
                remaining_hosts: Vec::new(),
                ..ended
            }]
        );
        running.stop().await.unwrap();
    });
}

#[test]
fn a_restart_is_paused_and_aborted_but_not_by_a_viewer() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let spec = v1::RolloutSpec {
            kind: Some(Kind::Restart(v1::Restart::default())),
            // In 2090, while the licence is valid.
            not_before: Some(prost_types::Timestamp { seconds: 3_786_912_000, nanos: 0 }),
            ..upgrade("")
        };
        let (mut ann, mut vera) = (operator(&lab), RolloutServiceClient::new(viewer(&lab)));
        let id = ann.start_rollout(start(spec.clone(), "")).await.unwrap().into_inner().rollout_id;
        for refused in [
            vera.start_rollout(start(spec, "")).await.map(drop),
            vera.pause_rollout(request!(PauseRolloutRequest, id)).await.map(drop),
            vera.resume_rollout(request!(ResumeRolloutRequest, id)).await.map(drop),
            vera.abort_rollout(request!(AbortRolloutRequest, id)).await.map(drop),
            vera.leave_host_down(request!(LeaveHostDownRequest, id)).await.map(drop),
            vera.retry_rollout(request!(RetryRolloutRequest, id)).await.map(drop),
            vera.skip_host(request!(SkipHostRequest, id)).await.map(drop),
            vera.rollback_host(request!(RollbackHostRequest, id)).await.map(drop),
        ] {
            assert_error(refused, tonic::Code::PermissionDenied, Code::NotAllowed);
        }
        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let refused = ClusterServiceClient::new(channel(&lab, &agent))
            .list_clusters(v1::ListClustersRequest {})
            .await;
        assert_error(refused, tonic::Code::PermissionDenied, Code::NotAllowed);

        ann.pause_rollout(request!(PauseRolloutRequest, id)).await.unwrap();
        let paused = get(&lab, &id).await;
        assert_eq!(
            (paused.kind(), paused.state()),
            (v1::RolloutKind::Restart, v1::RolloutState::Paused)
        );
        ann.abort_rollout(request!(AbortRolloutRequest, id)).await.unwrap();
        assert_eq!(
            watch(&lab, &id, 0, None).await.pop().unwrap().detail,
            state(v1::RolloutState::Aborted)
        );
        running.stop().await.unwrap();
    });
}

#[test]
fn a_rollback_needs_the_clusters_name_and_is_called_one_everywhere() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        grayfin(&lab, &["rollout", "start", "--to", NEW, "--yes", "--watch"]).await.expect(0);
        let command = [
            "rollout",
            "rollback",
            "--accept-rollback-risk",
            "slow",
            "--vendor-confirmed",
            "T-1",
            "--yes",
            "--quiet",
        ];
        grayfin(&lab, &command).await.expect(2);
        let wrong_name = grayfin(&lab, &[&command[..], &["--confirm", "risk"]].concat()).await;
        assert!(wrong_name.err.contains("`risk` is not `trade`"), "{}", wrong_name.err);
        let screen = crate::questions::typed(&lab, &command, "y\n").await;
        assert!(screen.contains("unnoticed") && screen.contains("`y` is not `trade`"), "{screen}");
        let screen = crate::questions::typed(
            &lab,
            &[&command[..], &["--not-before", "2090-01-01T00:00"]].concat(),
            "trade\n",
        )
        .await;
        assert!(screen.contains(" started"), "{screen}");
        grayfin(&lab, &["rollout", "abort"]).await.expect(0);
        grayfin(&lab, &["rollout", "watch"]).await.expect(1);

        let request = |name: &str| {
            let rollback = v1::Rollback {
                hosts: Vec::new(),
                accept_rollback_risk: "slow".to_owned(),
                confirm_cluster: name.to_owned(),
                vendor_confirmed: "T-1".to_owned(),
            };
            start(v1::RolloutSpec { kind: Some(Kind::Rollback(rollback)), ..upgrade("") }, "")
        };
        let mut ann = operator(&lab);
        assert_error(
            ann.start_rollout(request("")).await,
            tonic::Code::FailedPrecondition,
            Code::RollbackRefused,
        );
        let id = ann.start_rollout(request(CLUSTER)).await.unwrap().into_inner().rollout_id;
        watch(&lab, &id, 0, state(v1::RolloutState::Paused)).await;
        ann.resume_rollout(request!(ResumeRolloutRequest, id)).await.unwrap();
        grayfin(&lab, &["rollout", "watch", &id]).await.expect(0);
        assert_eq!(get(&lab, &id).await.kind(), v1::RolloutKind::Rollback);

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("report.html");
        let output = grayfin(
            &lab,
            &["rollout", "report", &id, "--json", "--output", file.to_str().unwrap()],
        )
        .await
        .expect(0);
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&output.out).unwrap()["summary"]["kind"],
            "rollback"
        );
        let page = tokio::fs::read_to_string(file).await.unwrap();
        for text in ["trade, rollback to 2.00.8.10", "Rollback risk accepted", "T-1"] {
            assert!(page.contains(text), "{text}");
        }
        running.stop().await.unwrap();
    });
}

#[test]
fn a_past_start_time_is_refused_at_a_terminal_and_a_script_is_warned() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        grayfin(&lab, &["plan", "--restart", "--not-before", "10:37:03"]).await.expect(0);
        let command = ["rollout", "restart", "--yes", "-q", "--not-before", "2020-01-01T22:00"];
        let screen = crate::questions::typed(&lab, &command, "").await;
        assert!(screen.contains("nothing was started"), "{screen}");
        let output = grayfin(&lab, &command).await.expect(0);
        assert!(
            output.err.starts_with("warning: the time of `--not-before` passed"),
            "{}",
            output.err
        );
        running.stop().await.unwrap();
    });
}

#[test]
fn a_viewers_plan_runs_no_site_check() {
    let lab = Lab::new();
    common::process(async {
        let marker = lab.dir.path().join("ran");
        let mut config = crate::coordinator::configuration(&lab.pki, lab.dir.path(), lab.port);
        config.checks.insert(
            None,
            toml::from_str(&format!("command = ['touch', '{}']", marker.display())).unwrap(),
        );
        let (running, _fakes) = lab.up_with(config).await;
        let request = v1::PlanRolloutRequest { spec: Some(upgrade(NEW)) };
        let response = RolloutServiceClient::new(viewer(&lab))
            .plan_rollout(request.clone())
            .await
            .unwrap()
            .into_inner();
        assert!(!marker.exists() && response.notes.concat().contains("site-check: not tried"));
        operator(&lab).plan_rollout(request).await.unwrap();
        assert!(marker.exists());
        running.stop().await.unwrap();
    });
}

#[test]
fn every_refusal_is_a_status_with_its_code() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let mut ann = operator(&lab);
        let canary = v1::CanarySpec { table: "t".to_owned(), ..v1::CanarySpec::default() };
        let backwards = prost_types::Duration { seconds: -1, nanos: 0 };
        for (spec, field) in [
            (v1::RolloutSpec::default(), "`spec.cluster` is missing"),
            (v1::RolloutSpec { kind: None, ..upgrade(NEW) }, "`upgrade` or `restart`"),
            (upgrade(""), "spec.upgrade.version"),
            (v1::RolloutSpec { pause_after: 99, ..upgrade(NEW) }, "spec.pause_after"),
            (v1::RolloutSpec { soak: Some(backwards), ..upgrade(NEW) }, "spec.soak"),
            (v1::RolloutSpec { canary: Some(canary), ..upgrade(NEW) }, "spec.canary"),
            (v1::RolloutSpec { change_ticket: "x".repeat(1 << 21), ..upgrade(NEW) }, "too large"),
        ] {
            let status = assert_error(
                ann.start_rollout(start(spec, "")).await,
                tonic::Code::InvalidArgument,
                Code::BadRequest,
            );
            assert!(status.message().contains(field), "{status:?}");
        }
        let refused = ann.start_rollout(start(upgrade("2.00.8.1"), "")).await;
        let status = assert_error(refused, tonic::Code::FailedPrecondition, Code::Downgrade);
        assert!(!status.get_details_precondition_failure().unwrap().violations.is_empty());
        let changed =
            v1::StartRolloutRequest { plan_hash: "0".to_owned(), ..start(upgrade(NEW), "") };
        assert_error(
            ann.start_rollout(changed).await,
            tonic::Code::FailedPrecondition,
            Code::WrongState,
        );
        for (id, kind, code) in [
            ("", tonic::Code::InvalidArgument, Code::BadRequest),
            ("none", tonic::Code::NotFound, Code::NoSuchObject),
        ] {
            assert_error(
                ann.get_rollout(v1::GetRolloutRequest { rollout_id: id.to_owned() }).await,
                kind,
                code,
            );
            assert_error(
                ann.watch_rollout(request!(WatchRolloutRequest, id)).await.map(drop),
                kind,
                code,
            );
            assert_error(ann.abort_rollout(request!(AbortRolloutRequest, id)).await, kind, code);
        }
        let misspelt = v1::ListRolloutsRequest { cluster: "trad".to_owned() };
        assert_error(ann.list_rollouts(misspelt).await, tonic::Code::NotFound, Code::NoSuchObject);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_watch_that_is_cut_off_never_ends_with_ok() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        lab.fakes.iter().for_each(|fake| fake.stuck.send_modify(|it| *it = true));
        let id = lab.begin("a").await;
        let mut stream = operator(&lab)
            .watch_rollout(request!(WatchRolloutRequest, id))
            .await
            .unwrap()
            .into_inner();
        running.context().stop();
        let status = crate::coordinator::end_of(&mut stream).await;
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status:?}");
        assert_eq!(status.get_details_error_info().unwrap().reason, "UNAVAILABLE");
        running.stop().await.unwrap();
    });
}
