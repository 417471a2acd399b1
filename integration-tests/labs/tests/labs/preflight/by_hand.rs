//! What a site has changed by hand is found before the stop, and the printed remedies lead to an upgraded cluster.

use std::{
    fs,
    io::Read,
    os::unix::fs::{MetadataExt, chown, symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use grayfin_types::{Code, reason::Reason, rollout::RolloutState};
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO, combined_output};
use lab_harness::{Lab, Options, Target, wait};
use standin::{config::Role, package::write_executable};

use crate::{
    preflight::variants::put_package,
    repairs::repair::run,
    rollouts::restarts::{options, save_live, show},
};

fn server_dir(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().server(&lab.host(host)?.name, lab.cluster()))
}

/// Puts the executable of a version under a host's running nodes.
async fn copy_executable(lab: &Lab, host: u8, version: &str) -> anyhow::Result<()> {
    let packages = lab.paths().packages(&lab.host(host)?.name);
    let package = packages.join(format!("DolphinDB_Linux64_V{version}.zip"));
    if !package.exists() {
        put_package(lab, version).await?;
    }
    let mut bytes = Vec::new();
    let mut archive = zip::ZipArchive::new(fs::File::open(package)?)?;
    archive.by_name("server/dolphindb")?.read_to_end(&mut bytes)?;
    let path = server_dir(lab, host)?.join("dolphindb");
    let owner = fs::metadata(&path)?;
    fs::remove_file(&path)?;
    write_executable(&path, &[&bytes])?;
    fs::set_permissions(&path, owner.permissions())?;
    Ok(chown(path, Some(owner.uid()), Some(owner.gid()))?)
}

/// Waits until preflight blocks with this code, and with no other.
async fn finding(lab: &Lab, code: Code) -> anyhow::Result<Reason> {
    let reason = wait::until(&format!("only {code}"), NOTICE_LIMIT, || async {
        let response = lab.preflight(TO, &CANARY).await.map_err(|error| format!("{error:#}"))?;
        let reasons = response.findings.iter().flat_map(|it| it.decision.reasons());
        let reasons = Vec::from_iter(reasons.filter(|it| it.code != Code::FactUnknown));
        let first = reasons.first().filter(|_| reasons.iter().all(|it| it.code == code));
        first.map(|it| (*it).clone()).ok_or_else(|| format!("{reasons:?}"))
    })
    .await?;
    show(lab, &["plan", "--to", TO]).await?;
    Ok(reason)
}

fn type_copy_command(text: &str) -> anyhow::Result<()> {
    let command = text.split('`').find(|it| it.starts_with("cp ")).context("a command")?;
    ensure!(std::process::Command::new("sh").args(["-c", command]).status()?.success());
    Ok(())
}

/// Types the `rollout start` of a text, and returns the rollout.
async fn start_as_printed(lab: &Lab, text: &str) -> anyhow::Result<String> {
    let prefix = format!("grayfin rollout start {} ", lab.cluster().name);
    let options = text.split('`').find_map(|it| it.strip_prefix(&prefix)).context("a command")?;
    lab.start_with(&["start"], &Vec::from_iter(options.split(' '))).await
}

async fn wait_upgraded(lab: &Lab, id: &str) -> anyhow::Result<()> {
    lab.wait_state(id, RolloutState::Succeeded).await?;
    ensure!(lab.versions().await?.values().all(|it| it.starts_with(TO)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn copied_files_are_not_started_without_a_backup() {
    suite::in_lab(&options(), async |lab| {
        let host =
            *lab.arm_stop_points(&["step.backup.locked"]).await?.first().context("a host")?;
        copy_executable(lab, host, TO).await?;
        let why = finding(lab, Code::ExecutableReplaced).await?;
        copy_executable(lab, host, FROM).await?;
        lab.wait_ready(TO, &CANARY).await?;
        run(lab, &["preflight", "--restart"], 0).await?;

        copy_executable(lab, host, TO).await?;
        let id = start_as_printed(lab, &why.remedy).await?;
        lab.wait_agent_stopped(host).await?;
        lab.steer_refused("abort", &id).await?;
        let backups = lab.paths().backups(&lab.host(host)?.name, lab.cluster());
        let away = backups.with_extension("away");
        fs::rename(&backups, &away)?;
        fs::write(&backups, "")?;
        lab.resume_agent(host).await?;
        lab.wait_state(&id, RolloutState::Halted).await?;
        let output = show(lab, &["explain", &id]).await?;
        ensure!(output.contains("no undo") && !output.contains("rollback-host"), "{output}");
        let controller = Target::Node(lab.alias(host, Role::Controller)?);
        ensure!(lab.processes_of(&controller).await?.is_empty());

        fs::remove_file(&backups)?;
        fs::rename(away, backups)?;
        lab.kill(&Target::Agent(host)).await?;
        lab.restart(&Target::Agent(host)).await?;
        lab.steer("retry", &id).await?;
        wait_upgraded(lab, &id).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_node_with_a_hotfix_has_a_printed_way_to_one_version() {
    suite::in_lab(&options(), async |lab| {
        let host = *lab.host_order().await?.last().context("a host")?;
        copy_executable(lab, host, TO).await?;
        let node = Target::Node(lab.alias(host, Role::DataNode)?);
        lab.kill(&node).await?;
        lab.restart(&node).await?;
        let why = finding(lab, Code::ExecutableReplaced).await?;
        ensure!(!why.remedy.contains(FROM), "{why:?}");
        ensure!(show(lab, &["hosts"]).await?.contains("/undo"));
        wait_upgraded(lab, &start_as_printed(lab, &why.remedy).await?).await
    })
    .await;
}

fn edit(file: &Path, change: impl Fn(String) -> String) -> anyhow::Result<()> {
    Ok(fs::write(file, change(fs::read_to_string(file)?))?)
}

/// What stands in `«…»` after these words.
fn quotation<'a>(text: &'a str, words: &str) -> anyhow::Result<&'a str> {
    let rest = text.split_once(&format!("{words} «")).context(text.to_owned())?.1;
    Ok(rest.split_once('»').context("its end")?.0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_resized_cluster_gets_the_lines_to_add_and_remove() {
    suite::in_lab(&Options { compute_nodes_per_host: 1, ..options() }, async |lab| {
        let added = lab.alias(3, Role::ComputeNode)?;
        let work_dirs =
            lab.topology().hosts.iter().map(|it| lab.paths().work(&it.name, lab.cluster()));
        let files = Vec::from_iter(work_dirs.map(|it| it.join("config/cluster.nodes")));
        for file in &files {
            edit(file, |text| {
                let kept = Vec::from_iter(text.lines().filter(|it| !it.contains(&added)));
                kept.join("\n") + "\n127.0.0.9:9:retired,datanode\n"
            })?;
        }
        let remedy = finding(lab, Code::NodesDiffer).await?.remedy;
        ensure!(!show(lab, &["hosts"]).await?.contains("end it"));
        let new = quotation(&remedy, "add the line")?;
        let old = quotation(&remedy, "remove the line")?;
        for file in &files {
            ensure!(remedy.contains(&*file.to_string_lossy()), "{remedy}");
            edit(file, |text| text.replace(old, new))?;
        }
        lab.wait_ready(TO, &CANARY).await?;
        wait_upgraded(lab, &lab.start_rollout(TO, &CANARY).await?).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_volume_that_was_added_online_must_be_configured() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let volume = lab.paths().work(&lab.host(2)?.name, lab.cluster()).join("data/more");
        let node = lab.ddb(&lab.alias(2, Role::DataNode)?)?;
        node.run("setMaxMemSize(3)").await?;
        lab.wait_ready(TO, &CANARY).await?;
        node.run(&format!("addVolumes(\"{}\")", volume.display())).await?;
        let remedy = finding(lab, Code::NodeWouldChange).await?.remedy;
        save_live(lab, quotation(&remedy, "write")?).await?;
        lab.wait_ready(TO, &CANARY).await?;
        wait_upgraded(lab, &lab.start_rollout(TO, &CANARY).await?).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn another_directory_and_links_in_the_installation_are_named() {
    suite::in_lab(&options(), async |lab| {
        let server = server_dir(lab, 2)?;
        let (copy, link) = (server.with_file_name("before"), server.with_file_name("current"));
        suite::copy_dir(&server, &copy)?;
        let config = lab.paths().agent(&lab.host(2)?.name).join("agent.toml");
        let setting = |dir: &Path| format!("server_dir = \"{}\"", dir.display());
        edit(&config, |text| text.replace(&setting(&server), &setting(&copy)))?;
        lab.restart_agent(2).await?;
        let doctor = lab.agent_cli(2, &["doctor"]).await?;
        for output in [
            show(lab, &["preflight", "--to", TO]).await?,
            show(lab, &["hosts"]).await?,
            Vec::from_iter(doctor.output.split_whitespace()).join(" "),
        ] {
            ensure!(output.contains(&setting(&server)) && !output.contains("start `"), "{output}");
        }
        // A linked directory is no finding.
        symlink(&server, &link)?;
        edit(&config, |text| text.replace(&setting(&copy), &setting(&link)))?;
        lab.restart_agent(2).await?;
        lab.wait_ready(TO, &CANARY).await?;

        // A key in another letter case is a warning, with its file and line.
        let controller_cfg = server.join("clusterDemo/config/controller.cfg");
        edit(&controller_cfg, |text| text.replace("dfsHAMode", "dfsHaMode"))?;
        lab.wait_ready(TO, &CANARY).await?;
        let preflight = show(lab, &["preflight", "--to", TO]).await?;
        ensure!(preflight.contains("controller.cfg:"), "{preflight}");
        ensure!(preflight.contains("reads `dfsHaMode` as `dfsHAMode`"), "{preflight}");
        edit(&controller_cfg, |text| text.replace("dfsHaMode", "dfsHAMode"))?;

        fs::rename(server.join("dolphindb"), server.join("dolphindb-1"))?;
        symlink("dolphindb-1", server.join("dolphindb"))?;
        let evidence = finding(lab, Code::UpgradeFailed).await?.evidence;
        let restart = lab.cli(&["preflight", "--restart"]).await?;
        ensure!(restart.code == Some(0), "{}", combined_output(&restart));
        type_copy_command(&evidence)?;

        // A linked plugin is a warning, until a node needs it.
        let shared = server.with_file_name("shared");
        fs::rename(server.join("plugins"), &shared)?;
        symlink(&shared, server.join("plugins"))?;
        fs::write(
            shared.join("zip/PluginZip.txt"),
            format!("zip,libPluginZip.so,{FROM}\n# ours\n"),
        )?;
        lab.wait_ready(TO, &CANARY).await?;
        let plan = show(lab, &["plan", "--to", TO]).await?;
        ensure!(plan.contains("the upgrade skips files") && plan.contains("is a link"), "{plan}");
        save_live(lab, "preloadModules=plugins::zip").await?;
        let evidence = finding(lab, Code::UpgradeFailed).await?.evidence;
        fs::copy(copy.join("plugins/zip/PluginZip.txt"), shared.join("zip/PluginZip.txt"))?;
        type_copy_command(&evidence)?;
        lab.wait_ready(TO, &CANARY).await?;
        wait_upgraded(lab, &lab.start_rollout(TO, &CANARY).await?).await
    })
    .await;
}
