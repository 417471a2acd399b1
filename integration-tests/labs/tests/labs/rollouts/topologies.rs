//! The same rollout over other clusters: five controllers, several data nodes a host, compute nodes;
//! controllers on hosts of their own; two clusters on the same hosts; the site's upgrade script; a
//! machine without namespaces.
//!
//! Could run on a real cluster.

use anyhow::{Context, ensure};
use grayfin_types::{
    plan::PlanResponse,
    rollout::{RolloutState, RolloutStatus},
};
use lab_harness::observer::Report;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options};
use standin::config::Role;

/// One whole rollout of the first cluster: everything restarted once, the leader moved once at most.
async fn whole_rollout(lab: &Lab, more: &[&str]) -> anyhow::Result<RolloutStatus> {
    let more = [&CANARY[..], more].concat();
    lab.wait_ready(TO, &more).await?;
    let observer = lab.observer()?;
    let id = lab.start_rollout(TO, &more).await?;
    lab.wait_unattended(&id).await?;
    let seen = observer.stop();
    let status = lab.ensure_succeeded(&id, TO, &seen).await?;
    lab.ensure_restarts(&seen, &[])?;
    lab.ensure_stable_leader(&seen)?;
    ensure!(
        status.hosts.len() == lab.topology().hosts.len(),
        "{} of {} hosts are in the rollout",
        status.hosts.len(),
        lab.topology().hosts.len()
    );
    for host in &lab.topology().hosts {
        let done = lab.agent_cli(host.number, &["backup", "verify"]).await?;
        ensure!(done.is_success(), "the backup of `{}`: {done:?}", host.name);
    }
    Ok(status)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn five_hosts_with_two_data_nodes_and_a_compute_node_each() {
    let options = Options {
        hosts: 5,
        controllers: 5,
        data_nodes_per_host: 2,
        compute_nodes_per_host: 1,
        version: FROM.to_owned(),
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        ensure!((lab.count_nodes(Role::DataNode), lab.count_nodes(Role::ComputeNode)) == (10, 5));
        let answer = lab.preflight(TO, &[]).await?;
        let plan = answer
            .plan
            .as_ref()
            .with_context(|| format!("{:?}", suite::blocking_reasons(&answer)))?;
        for host in &plan.hosts {
            let stays = &host.stays;
            ensure!((stays.controllers, stays.controllers_of) == (4, 5), "{stays:?}");
            ensure!((stays.data_nodes, stays.data_nodes_of) == (8, 10), "{stays:?}");
            ensure!(host.nodes.len() == 5, "{:?}", host.nodes);
        }
        whole_rollout(lab, &[]).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn controllers_on_hosts_of_their_own() {
    let options =
        Options { dedicated_controllers: true, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let status = whole_rollout(lab, &[]).await?;
        // The host of the controller that led at the start is the last one.
        let answer: PlanResponse =
            lab.preflight("2.00.9.4", &["--accept-compat-risk", "a look"]).await?;
        let plan = answer.plan.context("a plan")?;
        let last = plan.hosts.last().context("a last host")?;
        ensure!(last.has_leader, "the leader's host is not the last: {:?}", plan.hosts);
        ensure!(status.leader_changes <= 1, "{} leader changes", status.leader_changes);
        Ok(())
    })
    .await;
}

/// Times in which hosts were disturbed, whatever the cluster: two hosts at once would be two machines.
fn machines_at_once(seen: &Report, clusters: &[&str]) -> Vec<String> {
    let mut spans = Vec::new();
    for cluster in clusters {
        for (host, downs) in seen.downtime_by_host(cluster) {
            spans.extend(downs.iter().map(|span| (host.clone(), *span)));
        }
    }
    let mut found = Vec::new();
    for (index, (first, one)) in spans.iter().enumerate() {
        for (second, two) in spans.iter().skip(index + 1).filter(|(host, _)| host != first) {
            let end = |to: Option<u64>| to.unwrap_or(u64::MAX);
            if one.from_ms < end(two.to_ms) && two.from_ms < end(one.to_ms) {
                found.push(format!("`{first}` {one:?} and `{second}` {two:?}"));
            }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn two_clusters_on_the_same_hosts_take_turns() {
    let options = Options { clusters: 2, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        let clusters: Vec<&str> =
            lab.topology().clusters.iter().map(|cluster| cluster.name.as_str()).collect();
        lab.wait_ready(TO, &[]).await?;
        let observer = lab.observer()?;
        let mut ids = Vec::new();
        for cluster in &clusters {
            let arguments = ["rollout", "start", cluster, "--to", TO, "--yes", "--json"];
            let answer: serde_json::Value = lab.cli_json(&arguments).await?;
            let id = answer.get("id").and_then(serde_json::Value::as_str).context("an id")?;
            ids.push(id.to_owned());
        }
        for id in &ids {
            lab.wait_rollout(id, ROLLOUT_LIMIT).await?;
        }
        let seen = observer.stop();
        for id in &ids {
            lab.ensure_succeeded(id, TO, &seen).await?;
        }
        let at_once = machines_at_once(&seen, &clusters);
        ensure!(at_once.is_empty(), "two machines at once: {}", at_once.join("; "));
        for cluster in &lab.topology().clusters {
            for node in &cluster.nodes {
                let version = lab.ddb(node.alias())?.as_guest().text("version()").await?;
                ensure!(version.starts_with(TO), "`{}` answers {version}", node.alias());
                let record = seen.node(node.alias()).context("the observer knows every node")?;
                ensure!(record.processes.len() == 2, "`{}`: {record:?}", node.alias());
            }
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_sites_upgrade_script_is_driven_through_its_traps() {
    let options = Options { version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        whole_rollout(lab, &["--mode", "script"]).await?;
        // What the script must not have taken with it.
        for host in &lab.topology().hosts {
            let work = lab.paths().work(&host.name, lab.cluster());
            for kept in ["config/cluster.nodes", "config/controller.cfg", "config/agent.cfg"] {
                ensure!(work.join(kept).exists(), "`{kept}` is gone on `{}`", host.name);
            }
        }
        started_again(lab).await
    })
    .await;
}

/// As the vendor's tutorial stops a host. Each host of a lab has processes of its own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_vendors_stop_script_runs_only_if_it_spares_others() {
    let script = ["stop='script'", "stop_script=['bash', 'stopAllNode.sh']"];
    let options = Options {
        installation_cfg: script.map(str::to_owned).to_vec(),
        version: FROM.to_owned(),
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let host = lab.host(2)?;
        let work = lab.paths().work(&host.name, lab.cluster());
        // An editor, say.
        let begin = "tail -f /dev/null dolphindb.cfg > /dev/null 2>&1 & echo $! > other.pid";
        let begin = ["sh", "-c", begin];
        let begun = lab.run_as_database(host, work.clone(), &begin, NOTICE_LIMIT).await?;
        ensure!(begun.is_success(), "{begun:?}");
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0513", &host.name, "would also end process"])
            .await?;
        let end = ["sh", "-c", "kill $(cat other.pid)"];
        lab.run_as_database(host, work, &end, NOTICE_LIMIT).await?;
        whole_rollout(lab, &[]).await.map(drop)
    })
    .await;
}

/// Hosts that are on the target already are verified and left alone.
async fn started_again(lab: &Lab) -> anyhow::Result<()> {
    let more = ["--canary", "off"];
    lab.wait_ready(TO, &more).await?;
    let before = lab.node_processes();
    let id = lab.start_rollout(TO, &more).await?;
    let status = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
    ensure!(status.state == RolloutState::Succeeded, "{}", suite::summary(&status));
    let after = lab.node_processes();
    ensure!(before == after, "nodes were stopped or started: {before:?}, then {after:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn without_namespaces_hosts_are_groups_of_processes() {
    let options = Options { no_namespaces: true, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| whole_rollout(lab, &[]).await.map(drop)).await;
}
