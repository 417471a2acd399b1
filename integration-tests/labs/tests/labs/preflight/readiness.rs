//! What would spoil the night is found by `preflight`, or before any stop. Each lab has its control.

use std::{fs, io::Write, path::Path};

use anyhow::ensure;
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, TO};
use lab_harness::{Lab, Options, Target};
use standin::{config::Role, faults::Kind, package::shared_library};

use crate::rollouts::restarts::{configure, controller_cfg, options, save_live, show};

const UPGRADE: [&str; 3] = ["preflight", "--to", TO];
const RESTART: [&str; 2] = ["preflight", "--restart"];

async fn ensure_shows(lab: &Lab, arguments: &[&str], expected: &[&str]) -> anyhow::Result<()> {
    let output = show(lab, arguments).await?;
    ensure!(expected.iter().all(|it| output.contains(it)), "{expected:?}: {output}");
    Ok(())
}

/// Adds an archive whose description has the name `described`.
async fn add_plugin(lab: &Lab, name: &str, described: &str, library: &[u8]) -> anyhow::Result<()> {
    let path = lab.paths().root().join(format!("{name}-Linux-X86-2.00.8-2.00.8.99.zip"));
    let mut zip = zip::ZipWriter::new(fs::File::create(&path)?);
    for (file, bytes) in
        [("P.txt", format!("{described},libP.so,2.00.8.99\n").as_bytes()), ("libP.so", library)]
    {
        zip.start_file(file, zip::write::SimpleFileOptions::default())?;
        zip.write_all(bytes)?;
    }
    zip.finish()?;
    ensure_shows(lab, &["package", "add", &path.display().to_string()], &["Some(0)"]).await
}

fn install_plugin(lab: &Lab, name: &str, description: &str) -> anyhow::Result<()> {
    for host in &lab.topology().hosts {
        let dir = lab.paths().server(&host.name, lab.cluster()).join("plugins").join(name);
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("P.txt"), description)?;
        fs::write(dir.join("libP.so"), shared_library(&[], b"old"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_upgrade_onto_another_volume_is_refused() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        save_live(lab, "volumes=elsewhere").await?;
        ensure_shows(lab, &UPGRADE, &["GF0329", "`volumes`", "Not ready"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_restart_with_a_setting_that_its_version_refuses_is_refused() {
    suite::in_lab(&Options { version: "3.00.5".to_owned(), ..options() }, async |lab| {
        lab.wait_ready("3.00.5.1", &CANARY).await?;
        save_live(lab, "maxMemSize=64").await?;
        ensure_shows(lab, &RESTART, &["Ready"]).await?;
        save_live(lab, "OLAPCacheEngineSize=40").await?;
        ensure_shows(lab, &RESTART, &["start-blockers", "Not ready"]).await?;
        ensure_shows(lab, &["preflight", "--to", "3.00.5.1"], &["start-blockers", "Not ready"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn defaults_hidden_secrets_and_repeated_keys_block_nothing() {
    suite::in_lab(
        &Options {
            cluster_cfg: ["persistenceDir=streams", "s3SecretAccessKey=hush"]
                .map(str::to_owned)
                .into(),
            ..options()
        },
        async |lab| {
            for node in &lab.cluster().nodes {
                lab.inject_fault(
                    node.alias(),
                    Kind::Quirks,
                    "more-config-defaults hidden-secrets first-line-counts",
                )?;
            }
            let meta = lab
                .ddb(&lab.alias(1, Role::Controller)?)?
                .text("getConfig(\"dfsMetaDir\")")
                .await?;
            configure(lab, 1, &format!("dfsMetaDir={meta}\ndfsMetaDir=/elsewhere"))?;
            for role in [Role::Controller, Role::DataNode] {
                let node = Target::Node(lab.alias(1, role)?);
                lab.kill(&node).await?;
                lab.restart(&node).await?;
                lab.wait_healthy().await?;
            }
            lab.wait_ready(TO, &CANARY).await?;
            ensure_shows(
                lab,
                &["plan", "--restart"],
                &["Ready", "cannot be compared", "set more than once"],
            )
            .await?;
            let id = lab.start_restart(&["--host", &lab.host(1)?.name]).await?;
            lab.wait_state(&id, RolloutState::Succeeded).await?;
            ensure_shows(
                lab,
                &["rollout", "watch", &id, "--from", "1"],
                &["are ready; these settings still differ"],
            )
            .await
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_setting_that_was_corrected_in_a_pause_is_named_at_the_end() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        hosts.iter().try_for_each(|host| configure(lab, *host, "webWorkerNum=777").map(drop))?;
        let [first, second] = [&lab.host(hosts[0])?.name, &lab.host(hosts[1])?.name];
        let id = lab
            .start_restart(&["--pause-after", "first", "--host", first, "--host", second])
            .await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        let paused = show(lab, &["rollout", "status", &id]).await?;
        for host in &hosts {
            let path = controller_cfg(lab, *host)?;
            fs::write(&path, fs::read_to_string(&path)?.replace("=777", "=999"))?;
        }
        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let setting = format!("webWorkerNum ({})", lab.alias(hosts[0], Role::Controller)?);
        ensure_shows(lab, &["rollout", "status", &id], &[&setting]).await?;
        let report = lab.paths().root().join("report.html");
        lab.cli(&["rollout", "report", &id, "--output", &report.display().to_string()]).await?;
        ensure!(
            fs::read_to_string(report)?.contains("Settings, as planned")
                && paused.contains("1 of 2 hosts done")
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn variants_of_a_plugin_are_judged_and_installed_by_directory() {
    suite::in_lab(&options(), async |lab| {
        let variants = ["amdQuote398", "amdQuote401"];
        variants.iter().try_for_each(|it| install_plugin(lab, it, "amdQuote,libP.so,2.00.7\n"))?;
        add_plugin(lab, variants[1], "amdQuote", variants[1].as_bytes()).await?;
        ensure_shows(lab, &UPGRADE, &["package add amdQuote398-", "Not ready"]).await?;
        add_plugin(lab, variants[0], "amdQuote", variants[0].as_bytes()).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &["--pause-after", "first"]).await?;
        let host = &lab.wait_state(&id, RolloutState::Paused).await?.hosts[0].host;
        for variant in variants {
            let library = lab
                .paths()
                .server(host.as_str(), lab.cluster())
                .join(format!("plugins/{variant}/libP.so"));
            ensure!(fs::read_to_string(library)? == variant);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_plugin_for_a_newer_system_is_refused_if_it_is_used() {
    suite::in_lab(&options(), async |lab| {
        let library = shared_library(&["libgomp-absent.so.1"], b"");
        install_plugin(lab, "rates", "rates,libP.so,2.00.8\n")?;
        add_plugin(lab, "rates", "rates", &library).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let later = ["--not-before", "2090-01-01T00:00"];
        let id = lab.start_rollout(TO, &later).await?;
        lab.wait_state(&id, RolloutState::Running).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;
        save_live(lab, "preloadModules=plugins::rates").await?;
        let id = lab.start_rollout(TO, &later).await?;
        lab.wait_status(&id, "to end its staging", |it| it.state != RolloutState::Staging).await?;
        let expected = ["halted", "`rates` is in use", "`libgomp-absent.so.1`"];
        ensure_shows(lab, &["rollout", "status", &id], &expected).await?;
        show(lab, &["rollout", "status", &id, "--lang", "zh"]).await?;
        lab.steer("abort", &id).await?;
        lab.wait_state(&id, RolloutState::Aborted).await?;

        // The remedy: the site puts the library where its nodes look.
        for host in &lab.topology().hosts {
            let server_dir = lab.paths().server(&host.name, lab.cluster());
            fs::write(server_dir.join("libgomp-absent.so.1"), shared_library(&[], b""))?;
        }
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = lab.cli(&["rollout", "watch", &id, "--json"]).await?.out;
        ensure!(!events.contains("libraries not checked"), "{events}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_missing_preloaded_plugin_is_named() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        save_live(lab, "preloadModules=plugins::rates").await?;
        ensure_shows(lab, &RESTART, &["preloads the plugin `rates`", "Not ready"]).await?;
        install_plugin(lab, "rates", "rates,libP.so,2.00.8\n")?;
        ensure_shows(lab, &RESTART, &["Ready"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_broken_site_check_is_shown_and_refuses_no_start() {
    suite::in_lab(&options(), async |lab| {
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/checks/query.py");
        let script = lab.paths().root().join("check.sh");
        fs::write(&script, "test $GRAYFIN_PHASE = before_host -a -n \"$GRAYFIN_OLD_NODES\"")?;
        for coordinator in &lab.topology().coordinators {
            let path = lab.paths().machine(&coordinator.name).join("coordinator.toml");
            let sections = format!(
                "\n[check]\ncommand = ['sh', '{}']\n[cluster.Trade.check]\ncommand = ['true']\n",
                script.display()
            );
            fs::write(&path, fs::read_to_string(&path)? + &sections)?;
            lab.restart(&Target::Coordinator(coordinator.number)).await?;
        }
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        ensure_shows(lab, &UPGRADE, &["Ready: a rollout can start now"]).await?;
        // `-S` hides the vendor's client.
        fs::write(&script, format!("python3 -S '{}' --login-file /dev/null 1", example.display()))?;
        let expected = ["Some(0)", "GF0432", "No module named", "`[cluster.Trade]`"];
        ensure_shows(lab, &UPGRADE, &expected).await?;
        let output = suite::combined_output(
            &lab.cli(&["rollout", "start", "--to", TO, "--yes", "-q"]).await?,
        );
        ensure!(expected.iter().all(|it| output.contains(it)), "{output}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_soak_longer_than_the_recovery_timeout_ends_and_forecasts_use_their_own() {
    suite::in_lab(
        &Options { policy_cfg: vec!["recover_timeout_ms=10000".to_owned()], ..options() },
        async |lab| {
            let host = &lab.host(lab.host_order().await?[0])?.name;
            let id = lab.start_restart(&["--host", host, "--soak", "15s"]).await?;
            let status = lab
                .wait_status(&id, "to end", |it| {
                    it.state.is_final() || it.state == RolloutState::Halted
                })
                .await?;
            ensure!(status.state == RolloutState::Succeeded, "{}", suite::summary(&status));
            ensure_shows(
                lab,
                &["plan", "--restart", "--host", host, "--soak", "30m"],
                &["about 31 min"],
            )
            .await
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_start_script_that_writes_into_a_missing_directory_is_named() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let work = lab.paths().work(&lab.host(1)?.name, lab.cluster());
        let (script, dir) = (work.join("startController.sh"), work.join("output"));
        fs::write(
            &script,
            fs::read_to_string(&script)?
                .replace("controller.nohup", &format!("{}/controller.nohup", dir.display())),
        )?;
        ensure_shows(lab, &UPGRADE, &["startController.sh", "which is missing", "Not ready"])
            .await?;
        fs::create_dir(dir)?;
        ensure_shows(lab, &UPGRADE, &["Ready"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn files_and_the_running_cluster_get_the_same_assessment() {
    let cluster_cfg =
        ["node44.OLAPCacheEngineSize=3", "maxPubConnections=64"].map(str::to_owned).into();
    let from = "3.00.2.4";
    suite::in_lab(&Options { version: from.to_owned(), cluster_cfg, ..options() }, async |lab| {
        let server = lab.paths().server(&lab.host(1)?.name, lab.cluster()).display().to_string();
        // Only the cluster sees the new package, and its machines.
        let verdicts = |assessment: &serde_json::Value| {
            let risks = assessment["risks"].as_array().into_iter().flatten();
            let lines = risks.map(|it| format!("{} {} {}", it["id"], it["severity"], it["effect"]));
            Vec::from_iter(
                lines.filter(|it| !it.starts_with("\"plugins") && !it.starts_with("\"GF")),
            )
        };

        for to in ["3.00.2.7", "3.00.4.3", "3.00.5", "3.00.6"] {
            let live = lab.cli(&["assess", "--json", "--to", to]).await?.out;
            let doctor = ["doctor", "--json", "--files", &server, "--from", from, "--to", to];
            let files: serde_json::Value =
                serde_json::from_str(&lab.agent_cli(1, &doctor).await?.output)?;
            let expected = verdicts(&serde_json::from_str(&live)?);
            assert_eq!(verdicts(&files["assessment"]), expected, "{to}");
            assert_eq!(live.contains("OLAPCacheEngineSize=3"), to >= "3.00.5");
        }
        Ok(())
    })
    .await;
}
