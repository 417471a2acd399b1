//! From an operator's desk to the end of a rollout: hosts that have no package fetch the one that was added, the
//! site's hooks run around each of them, and the site is told of the end.
//!
//! Could run on a real cluster.

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    notifications::{Notification, NotificationKind},
    packages::{PackageInfo, TransferState},
    rollout::RolloutState,
};
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use standin::package::Release;

/// What the hooks write, in the directory where they run.
const RAN: &str = "hooks-ran";

fn options() -> Options {
    let hook = |name: &str| format!("{name} = [\"sh\", \"-c\", \"echo $GRAYFIN_HOOK >> {RAN}\"]");
    let hooks = format!("hooks = {{ {}, {} }}", hook("before_stop"), hook("after_join"));
    Options {
        version: FROM.to_owned(),
        coordinators: 3,
        installation_cfg: vec![hooks],
        ..Options::default()
    }
}

/// Has every coordinator tell the site, by a command that writes into a file.
pub(crate) async fn tell(lab: &Lab) -> anyhow::Result<PathBuf> {
    let heard = lab.paths().root().join("heard");
    for coordinator in &lab.topology().coordinators {
        let path = lab.paths().machine(&coordinator.name).join("coordinator.toml");
        let command = format!("[\"sh\", \"-c\", \"cat >> {}\"]", heard.display());
        let text = fs::read_to_string(&path)?;
        fs::write(&path, format!("{text}\n[notify]\ncommand = {command}\n"))?;
        lab.restart(&Target::Coordinator(coordinator.number)).await?;
        lab.wait_hosts_connected().await?;
    }
    Ok(heard)
}

/// Takes the target's package away from the hosts, and returns it as if it had just been downloaded.
fn downloaded(lab: &Lab, desk: &tempfile::TempDir) -> anyhow::Result<String> {
    let name = Release::find(TO).context("the target is modelled")?.zip_name();
    let zip = desk.path().join(&name);
    for host in &lab.topology().hosts {
        let folder = lab.paths().packages(&host.name);
        if !zip.exists() {
            fs::copy(folder.join(&name), &zip)?;
        }
        fs::remove_file(folder.join(&name))?;
    }
    Ok(zip.display().to_string())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_package_goes_from_the_desk_to_every_host_and_nobody_has_to_watch() {
    suite::in_lab(&options(), async |lab| {
        let heard = tell(lab).await?;
        let desk = tempfile::tempdir()?;
        let zip = downloaded(lab, &desk)?;
        lab.wait_preflight_refusal(TO, &CANARY, &[Code::PackageMissing.as_str(), "none was added"])
            .await?;

        let added = lab.cli(&["package", "add", &zip, "--json"]).await?;
        ensure!(added.code == Some(0), "{}", suite::combined_output(&added));
        let lines: Vec<PackageInfo> = serde_json::from_str(&added.out)?;
        let line = lines.first().context("the package is listed")?;
        ensure!(
            line.hosts.iter().all(|host| host.transfer_state == TransferState::Present),
            "{line:?}"
        );
        lab.wait_ready(TO, &CANARY).await?;

        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.ensure_eventual_success(&id, TO, observer).await?;
        for host in &lab.topology().hosts {
            let ran = fs::read_to_string(lab.paths().work(&host.name, lab.cluster()).join(RAN))?;
            ensure!(ran == "before_stop\nafter_join\n", "hooks on `{}`: {ran}", host.name);
        }
        let told = wait::until("the site to hear of the end", NOTICE_LIMIT, || async {
            let text = fs::read_to_string(&heard).map_err(|error| error.to_string())?;
            // The first line is the test at the start.
            let last = text.lines().skip(1).last().unwrap_or_default();
            serde_json::from_str::<Notification>(last).map_err(|error| format!("{error}: {text}"))
        });
        let told = told.await?;
        ensure!(
            (told.event, told.state) == (NotificationKind::Ended, Some(RolloutState::Succeeded)),
            "{told:?}"
        );

        let file = line.file.as_str();
        let removed = lab.cli(&["package", "remove", file]).await?;
        ensure!(removed.code == Some(0), "{}", suite::combined_output(&removed));
        wait::until_true("it to be gone from every host", NOTICE_LIMIT, || async {
            let hosts = &lab.topology().hosts;
            hosts.iter().all(|host| !lab.paths().packages(&host.name).join(file).exists())
        })
        .await
    })
    .await;
}

/// Writes a plugin's archive for the target's release.
fn plugin_archive(desk: &tempfile::TempDir, name: &str, file: &str) -> anyhow::Result<String> {
    let path = desk.path().join(file);
    let mut zip = zip::ZipWriter::new(fs::File::create(&path)?);
    let description = format!("{name},lib{name}.so,2.00.8.1\n");
    for (file, text) in [("Plugin.txt".to_owned(), &*description), (format!("lib{name}.so"), "new")]
    {
        zip.start_file(format!("{name}/{file}"), zip::write::SimpleFileOptions::default())?;
        zip.write_all(text.as_bytes())?;
    }
    zip.finish()?;
    Ok(path.display().to_string())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn two_plugin_archives_are_asked_for_added_and_installed_with_the_server() {
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        let plugins = |host: &str| lab.paths().work(host, lab.cluster()).join("../plugins");
        for host in &lab.topology().hosts {
            let dir = plugins(&host.name).join("odbc");
            fs::create_dir_all(&dir)?;
            fs::write(dir.join("Plugin.txt"), "odbc,libodbc.so,2.00.7\n")?;
            fs::write(dir.join("libodbc.so"), "old")?;
        }
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0311", "odbc"]).await?;
        let refused = lab.cli(&["preflight", "--to", TO]).await?.out;
        suite::print_line(&refused);
        ensure!(refused.contains("odbc-Linux-X86-2.00.8-"), "the archive is not named");

        let desk = tempfile::tempdir()?;
        let odbc = plugin_archive(&desk, "odbc", "odbc-Linux-X86-2.00.8-2.00.8.1 (1).zip")?;
        let kafka = plugin_archive(&desk, "kafka", "kafka-Linux-X86-2.00.8-2.00.8.1.zip")?;
        let added = lab.cli(&["package", "add", &odbc, &kafka]).await?;
        suite::print_line(&suite::combined_output(&added));
        ensure!(added.code == Some(0), "the archives were not added");
        lab.wait_ready(TO, &CANARY).await?;
        suite::print_line(&lab.cli(&["plan", "--to", TO]).await?.out);

        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        for host in &lab.topology().hosts {
            for library in ["odbc/libodbc.so", "kafka/libkafka.so"] {
                let found = fs::read_to_string(plugins(&host.name).join(library))?;
                ensure!(found == "new", "{library} on `{}` is {found}", host.name);
            }
        }
        let removed = lab.cli(&["package", "remove", "odbc-Linux-X86-2.00.8-2.00.8.1.zip"]).await?;
        ensure!(removed.code == Some(0), "{}", suite::combined_output(&removed));
        Ok(())
    })
    .await;
}
