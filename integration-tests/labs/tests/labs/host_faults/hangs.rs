//! Volumes that hang in the kernel: the link stays, `explain` names them, and nothing changes under a node that runs.
//!
//! Could run on a real cluster.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use grayfin_types::{
    Code,
    rollout::{Explanation, HostInfo, RolloutState},
    text::{format_duration, millis},
};
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, options};
use lab_harness::{Lab, Options, Target, wait};

/// Waits until `explain` names a volume with these words. Once it names it at all, every host agent stays connected.
async fn named(lab: &Lab, id: &str, volume: &Path, words: &str) -> anyhow::Result<()> {
    let volume = volume.display().to_string();
    let what = format!("`explain` to say `{words}`");
    let explained = wait::until(&what, ROLLOUT_LIMIT, || async {
        let said: Explanation =
            lab.cli_json(&["explain", id, "--json"]).await.map_err(|e| format!("{e:#}"))?;
        let hosts: Vec<HostInfo> =
            lab.cli_json(&["hosts", "--json"]).await.map_err(|e| format!("{e:#}"))?;
        let hangs = said.waiting.iter().find(|why| why.code == Code::VolumeSilent);
        let why = hangs.ok_or_else(|| format!("{:?}", said.waiting))?;
        let linked = hosts.iter().all(|host| host.connected);
        if linked && !why.evidence.contains(words) {
            return Err(why.evidence.clone());
        }
        Ok((linked, why.evidence.clone()))
    });
    let (linked, evidence) = explained.await?;
    ensure!(linked && evidence.contains(&volume), "connected: {linked}; {evidence}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_volume_of_backups_that_hangs_for_a_minute_costs_no_link_and_no_host() {
    suite::in_lab(&options(), async |lab| {
        let backups = |host| {
            Ok::<_, anyhow::Error>(lab.paths().backups(&lab.host(host)?.name, lab.cluster()))
        };
        for host in &lab.topology().hosts {
            lab.mount_freezable_volume(host.number, &backups(host.number)?).await?;
        }
        // Before a step, with all nodes up; and within one, with none.
        let hosts =
            lab.arm_stop_points(&["ledger.finished.guard.after", "step.backup.locked"]).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        for host in hosts.into_iter().take(2) {
            lab.wait_agent_stopped(host).await?;
            let hanging = lab.freeze_volume(host, &backups(host)?).await?;
            lab.resume_agent(host).await?;
            let minute = format_duration(60_000);
            named(lab, &id, &backups(host)?, minute.split(' ').next().context("a unit")?).await?;
            drop(hanging);
            lab.wait_host_version(host, TO).await?;
        }
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_rename_that_returns_after_its_limit_changes_nothing_under_a_node_that_runs() {
    let policy_cfg = vec!["upgrade_timeout_ms=1000".to_owned()];
    suite::in_lab(&Options { policy_cfg, ..options() }, async |lab| {
        let host = *lab.host_order().await?.first().context("a host")?;
        let name = &lab.host(host)?.name;
        let server = lab.paths().server(name, lab.cluster());
        let volume = server.parent().context("an installation lies in a directory")?;
        lab.kill(&Target::Host(host)).await?;
        lab.switch_on(name).await?;
        lab.mount_freezable_volume(host, volume).await?;
        lab.restart(&Target::Agent(host)).await?;
        lab.start_nodes(host).await?;
        lab.restart_agent_with_stops(host, &["step.upgrade.listed".to_owned()]).await?;
        let list = format!(
            "cd {} && find . -path ./clusterDemo -prune -o -type f -printf '%p %i %s\\n' | sort",
            server.display()
        );
        let before = lab.shell(host, &list).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(host).await?;
        let hanging = lab.freeze_volume(host, volume).await?;
        lab.resume_agent(host).await?;
        named(lab, &id, volume, "nothing is undone").await?;
        for node in lab.cluster().nodes.iter().filter(|node| node.host == host) {
            ensure!(lab.node(node.alias())?.pid().is_none(), "`{}` runs", node.alias());
        }
        drop(hanging);
        lab.wait_halted(&id, &["GF0501", "did not answer"]).await?;
        lab.wait_host_version(host, FROM).await?;
        let now = lab.shell(host, &list).await?;
        ensure!(now == before, "the software was {before} and is {now}");
        lab.restart_agent(host).await?;
        lab.retry(&id).await?;
        lab.wait_succeeded(&id, TO, observer).await.map(drop)
    })
    .await;
}

/// Waits until `explain` points at a host's disk, and then for news from that host, three times.
async fn asked_in_vain(lab: &Lab, id: &str, host: &str) -> anyhow::Result<()> {
    let explained = wait::until("`explain` to name the disk", NOTICE_LIMIT, || async {
        let said = lab.cli(&["explain", id]).await.map_err(|e| format!("{e:#}"))?.out;
        if said.contains(host) && said.contains("the disk") { Ok(said) } else { Err(said) }
    });
    suite::print_line(&explained.await?);
    for _ in 0..3 {
        let asked = Instant::now();
        wait::until("news from its host agent", NOTICE_LIMIT, || async {
            let since_ms = millis(asked.elapsed());
            let hosts: Vec<HostInfo> =
                lab.cli_json(&["hosts", "--json"]).await.map_err(|e| format!("{e:#}"))?;
            let line = hosts.iter().find(|line| line.host.as_str() == host);
            let age_ms = line.filter(|line| line.connected).and_then(|line| line.facts_age_ms);
            age_ms.filter(|age_ms| *age_ms < since_ms).ok_or_else(|| format!("{line:?}"))
        })
        .await?;
    }
    Ok(())
}

/// That of a host which is asked for its promise.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_ledger_that_hangs_costs_no_link_and_lets_no_host_go_down() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let (first, other) = (hosts[0], hosts[2]);
        let name = &lab.host(other)?.name;
        let state = lab.paths().agent(name).join("state");
        lab.kill(&Target::Agent(other)).await?;
        lab.mount_freezable_volume(other, &state).await?;
        lab.restart_agent(other).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let flags = [&CANARY[..], &["--pause-after", "first"]].concat();
        let id = lab.start_rollout(TO, &flags).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        lab.wait_host_version(first, TO).await?;
        let observer = lab.observer()?;
        let hanging = lab.freeze_volume(other, &state).await?;
        lab.steer("resume", &id).await?;
        asked_in_vain(lab, &id, name).await?;
        // A new leader has to be written down before it is obeyed. It is spoken to all the same.
        lab.kill(&Target::Coordinator(1)).await?;
        lab.restart(&Target::Coordinator(1)).await?;
        asked_in_vain(lab, &id, name).await?;
        // The canary's journal is on that disk too. That is no fault of the database.
        let explanation = wait::until("`explain` to name the journal", NOTICE_LIMIT, || async {
            let output = lab.cli(&["explain", &id]).await.map_err(|e| format!("{e:#}"))?.out;
            if output.contains("journal") { Ok(output) } else { Err(output) }
        })
        .await?;
        suite::print_line(&explanation);
        ensure!(!explanation.contains("test writes fail"), "{explanation}");
        suite::ensure_untouched(&observer).await?;
        drop(hanging);
        lab.wait_state(&id, RolloutState::Succeeded).await.map(drop)
    })
    .await;
}
