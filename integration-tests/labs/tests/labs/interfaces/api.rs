//! The public API with stock clients: the shipped Python example, and grpcurl as `api.md` has it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, ensure};
use grayfin_types::{host_sequence::SequenceState, rollout::RolloutState};
use lab_harness::{
    Lab, Options, Target, browser,
    suite::{self, CANARY, FROM, TO},
};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::clients::official_client::{make_environment, said};

fn options() -> Options {
    Options { coordinators: 3, version: FROM.to_owned(), ..Options::default() }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The numbers of the leader and of a follower.
async fn leader_and_follower(lab: &Lab) -> anyhow::Result<(u8, u8)> {
    let group: Value = lab.cli_json(&["coordinators", "--json"]).await?;
    let leader = u8::try_from(group["leader"].as_u64().context("a leader")?)?;
    Ok((leader, leader % 3 + 1))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_python_example_upgrades_and_gets_every_event_once_although_the_leader_is_killed() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("api-client");
    let python = match make_environment("api-requirements.txt", &folder) {
        Ok(python) => python,
        Err(why) => return suite::skip(format!("grpcio-tools cannot be installed: {why:#}")),
    };
    suite::in_lab(&options(), async |lab| {
        let stubs = lab.paths().root().join("stubs");
        fs::create_dir(&stubs)?;
        said(
            std::process::Command::new(&python)
                .args([
                    "-m",
                    "grpc_tools.protoc",
                    "--python_out=.",
                    "--grpc_python_out=.",
                    "grayfin/api/v1/api.proto",
                    "-I",
                ])
                .arg(repository().join("proto/api"))
                .current_dir(&stubs),
        )?;
        lab.wait_ready(TO, &[]).await?;
        let mut example = Command::new(&python)
            .arg(repository().join("deploy/api/upgrade.py"))
            .args(["trade", TO, "CHG-1"])
            .envs(lab.grayfin_environment())
            .env("PYTHONPATH", &stubs)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut output = BufReader::new(example.stdout.take().context("its output")?).lines();
        let (mut lines, mut killed) = (Vec::new(), false);
        while let Some(line) = output.next_line().await? {
            if line.contains("lock released") && !std::mem::replace(&mut killed, true) {
                lab.kill(&Target::Coordinator(leader_and_follower(lab).await?.0)).await?;
            }
            lines.push(line);
        }
        ensure!(example.wait().await?.success() && killed, "{lines:#?}");
        let last = lines.pop().context("a result")?;
        let id =
            last.strip_suffix(": ROLLOUT_STATE_SUCCEEDED, 0 rows lost").context(last.clone())?;
        let numbers = lines.iter().filter_map(|it| it.split_once(' ')?.0.parse::<u64>().ok());
        ensure!(numbers.eq(1..=lab.rollout_status(id).await?.last_seq.0), "{lines:#?}");
        ensure!(lab.versions().await?.values().all(|it| it == TO));
        Ok(())
    })
    .await;
}

/// Calls a coordinator as `viewer` or `operator`. Returns all that grpcurl printed.
async fn grpcurl(
    lab: &Lab,
    role: &str,
    coordinator: u8,
    request: &str,
    what: &str,
) -> anyhow::Result<String> {
    let tls = format!("-cacert ca.pem -cert {role}.pem -key {role}.key -servername coordinator");
    let output = Command::new("grpcurl")
        .args(tls.split(' '))
        .args(["-d", request].iter().filter(|_| !request.is_empty()))
        .arg(&lab.coordinator(coordinator)?.address)
        .args(what.split(' '))
        .current_dir(lab.paths().pki())
        .output()
        .await?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn grpcurl_lists_and_watches_without_a_proto_file_and_a_follower_names_the_leader() {
    if !browser::are_installed(&["grpcurl"]) {
        return;
    }
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        let (leader, follower) = leader_and_follower(lab).await?;
        let redirect = format!(r#""leader": "{}""#, lab.coordinator(leader)?.address);
        let (rollout, service) = (
            format!(r#"{{"rollout_id": "{id}"}}"#),
            r#"{"service": "grayfin.api.v1.RolloutService"}"#,
        );
        let (health, watch) =
            ("grpc.health.v1.Health/Check", "grayfin.api.v1.RolloutService/WatchRollout");
        let clusters = "grayfin.api.v1.ClusterService/ListClusters";
        let unavailable = ["Code: Unavailable", "GF0701", &redirect];
        for (coordinator, request, what, expected) in [
            (
                leader,
                "",
                "describe grayfin.api.v1.RolloutService",
                &["rpc WatchRollout", "// Streams"][..],
            ),
            (leader, "", clusters, &[r#""name": "trade""#]),
            (follower, "", clusters, &unavailable),
            (follower, &rollout, watch, &unavailable),
            (follower, &rollout, "grayfin.api.v1.RolloutService/GetRollout", &unavailable),
            (leader, service, health, &[r#""SERVING""#]),
            (follower, service, health, &["NOT_SERVING"]),
            (follower, "", health, &[r#""SERVING""#]),
            (
                leader,
                &rollout,
                "grayfin.api.v1.RolloutService/AbortRollout",
                &["Code: PermissionDenied"],
            ),
            (
                leader,
                &rollout,
                watch,
                &["STEP_BACKUP", "HOST_CHANGE_RELEASED", "ROLLOUT_STATE_SUCCEEDED"],
            ),
            (
                leader,
                r#"{"cluster": "trade"}"#,
                "grayfin.api.v1.RolloutService/ListRollouts",
                &[&id, "verifiedRows"],
            ),
            (leader, "", "grayfin.api.v1.ClusterService/ListHosts", &["NODE_ROLE_AGENT", TO]),
        ] {
            let said = grpcurl(lab, "viewer", coordinator, request, what).await?;
            suite::print_line(&said.lines().take(90).collect::<Vec<_>>().join("\n"));
            ensure!(
                expected.iter().all(|it| said.contains(it)),
                "{what}: no {expected:?} in {said}"
            );
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_failed_host_is_rolled_back_and_retried() {
    if !browser::are_installed(&["grpcurl"]) {
        return;
    }
    suite::in_lab(&Options { coordinators: 1, ..options() }, async |lab| {
        let hosts = lab.arm_stop_points(&["act.execute.upgrade.before"]).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let observer = lab.observer()?;
        let name = &lab.host(hosts[0])?.name;
        let server = lab.paths().server(name, lab.cluster());
        lab.wait_agent_stopped(hosts[0]).await?;
        lab.set_read_only(hosts[0], &server).await?;
        lab.resume_agent(hosts[0]).await?;
        lab.wait_halted(&id, &[name, "Read-only file system"]).await?;
        lab.set_writable(hosts[0], &server).await?;

        let call = async |method: &str| {
            let request = format!(r#"{{"rollout_id": "{id}", "reason": "it can be written"}}"#);
            let method = format!("grayfin.api.v1.RolloutService/{method}");
            let said = grpcurl(lab, "operator", 1, &request, &method).await?;
            ensure!(said.trim() == "{}", "{method}: {said}");
            Ok(())
        };
        call("RollbackHost").await?;
        lab.wait_status(&id, "to halt with the host rolled back", |status| {
            let mut sequences = status.hosts.iter().map(|it| &it.sequence);
            status.state == RolloutState::Halted
                && sequences.any(|it| matches!(it, Some(SequenceState::Undone { .. })))
        })
        .await?;
        lab.wait_host_version(hosts[0], FROM).await?;
        call("RetryRollout").await?;
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}
