//! Who else is down: what makes a host agent turn back before its host goes down, and what happens when
//! another host fails while it is down already. Rows of the canary that disappear meanwhile are here too.
//!
//! Needs the stand-in for its faults (a slow stop, a leader that gives up); the rest could run on a real
//! cluster.

use anyhow::{Context, ensure};
use grayfin_types::{
    host_sequence::SequenceState,
    rollout::{HostPhase, RolloutState},
};
use lab_harness::observer::Report;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, options};
use lab_harness::{Lab, Target, wait};
use standin::config::Role;
use standin::faults::Kind;

/// Rows of the canary by its own numbers: the first second or two of each writer.
const FIRST_ROWS: &str = "loadTable(\"dfs://grayfin_canary\", \"rows\") where seq < 100";

/// It is written down that nodes go down now, and they have not been told yet.
const GOING_DOWN: &str = "step.quiesce.going_down";

/// Waits until a rollout is halted over a host that is as it was, and says why.
async fn wait_turned_back(lab: &Lab, id: &str, host: u8) -> anyhow::Result<String> {
    let status = lab.wait_state(id, RolloutState::Halted).await?;
    let name = &lab.host(host)?.name;
    let run = status.hosts.iter().find(|it| it.host.as_str() == name).context("the host")?;
    match &run.sequence {
        Some(
            SequenceState::Refused { code, message, .. }
            | SequenceState::Undone { code, message, .. },
        ) => Ok(format!("{code} {message}")),
        other => anyhow::bail!("`{name}` is {other:?}"),
    }
}

/// A host's controller did not go down: it still has its first process.
fn ensure_controller_untouched(lab: &Lab, seen: &Report, host: u8) -> anyhow::Result<()> {
    let controller = lab.alias(host, Role::Controller)?;
    let record = seen.node(&controller).context("the observer knows every node")?;
    ensure!(record.down.is_empty() && record.processes.len() == 1, "{record:?}");
    Ok(())
}

/// Right before its data nodes go down, the data node of another host dies: with both gone, chunks
/// would have no replica. The host agent turns back, and an operator leaves that host out.
async fn data_node_dies_elsewhere(lab: &Lab, id: &str, hosts: &[u8]) -> anyhow::Result<()> {
    let (held, other) = (hosts[0], hosts[1]);
    let place = lab.wait_agent_stopped(held).await?;
    ensure!(place == "act.execute.quiesce.before", "{place}");
    let victim = lab.alias(other, Role::DataNode)?;
    let observer = lab.observer()?;
    lab.kill(&Target::Node(victim.clone())).await?;
    lab.resume_agent(held).await?;
    let why = wait_turned_back(lab, id, held).await?;
    ensure!(why.contains("GF0508") || why.contains("GF0507"), "{why}");
    let seen = observer.stop();
    ensure!(seen.changed_nodes() == [victim.as_str()], "{:?}", seen.changed_nodes());
    lab.steer_refused("resume", id).await?;
    lab.restart(&Target::Node(victim)).await?;
    lab.wait_healthy().await?;
    let halted = lab.rollout_status(id).await?;
    ensure!(halted.hosts.iter().all(|it| it.phase != HostPhase::Done), "{halted:?}");
    lab.steer("skip", id).await
}

/// As a data node that stops slowly is told to, a controller of another host dies: this host's controller
/// must stay up, for two of the three that are configured must. The host agent brings its data node back.
async fn controller_dies_during_a_slow_stop(
    lab: &Lab,
    id: &str,
    hosts: &[u8],
) -> anyhow::Result<()> {
    let (held, other) = (hosts[1], hosts[2]);
    let place = lab.wait_agent_stopped(held).await?;
    ensure!(place == "act.execute.quiesce.before", "{place}");
    let data = lab.alias(held, Role::DataNode)?;
    lab.inject_fault(&data, Kind::SlowStop, "3000")?;
    let observer = lab.observer()?;
    // The data node goes down first.
    lab.resume_agent(held).await?;
    let place = lab.wait_agent_stopped(held).await?;
    ensure!(place == GOING_DOWN, "{place}");
    let victim = lab.alias(other, Role::Controller)?;
    lab.kill(&Target::Node(victim.clone())).await?;
    lab.resume_agent(held).await?;
    let why = wait_turned_back(lab, id, held).await?;
    lab.clear_fault(&data, Kind::SlowStop)?;
    ensure!(["GF0508", "GF0507", "GF0401"].iter().any(|code| why.contains(code)), "{why}");
    let seen = observer.stop();
    ensure_controller_untouched(lab, &seen, held)?;
    ensure!(lab.node(&data)?.pid().is_some(), "`{data}` was not brought back");
    let version = lab.ddb(&data)?.text("version()").await?;
    ensure!(version.starts_with(FROM), "`{data}` came back with {version}");
    lab.restart(&Target::Node(victim)).await?;
    lab.wait_healthy().await?;
    lab.steer("retry", id).await
}

/// The leadership moves away from the host that was to be the last.
async fn leader_moves(lab: &Lab) -> anyhow::Result<String> {
    let before = lab.leader(lab.cluster()).await?.alias().to_owned();
    lab.inject_fault(&before, Kind::FlapLeader, "100")?;
    let after = wait::until("another leader", NOTICE_LIMIT, || async {
        let leader = lab.leader(lab.cluster()).await.map_err(|error| format!("{error:#}"))?;
        if leader.alias() == before {
            Err("still the same".to_owned())
        } else {
            Ok(leader.alias().to_owned())
        }
    })
    .await?;
    lab.clear_fault(&before, Kind::FlapLeader)?;
    Ok(after)
}

/// With everything of a host stopped, the controller of another one dies: there is no majority any
/// more, and nobody leads. The host comes up by itself all the same, for that is the way out of it; the
/// rollout names the dead controller and continues when it is back.
async fn second_controller_dies_while_a_host_is_down(
    lab: &Lab,
    id: &str,
    hosts: &[u8],
) -> anyhow::Result<()> {
    let (other, held) = (hosts[1], hosts[2]);
    let place = lab.wait_agent_stopped(held).await?;
    ensure!(place == "act.execute.backup.before", "{place}");
    let victim = lab.alias(other, Role::Controller)?;
    lab.kill(&Target::Node(victim.clone())).await?;
    lab.resume_agent(held).await?;
    lab.wait_host_version(held, TO).await?;
    // It ran the new version, so its exit halts the rollout once the held host is up.
    lab.wait_halted(id, &["GF0423", &victim]).await?;
    lab.restart(&Target::Node(victim)).await?;
    lab.steer("resume", id).await.map(drop)
}

/// The host that was left out is upgraded by another rollout. With it up, rows that were acknowledged to
/// the canary disappear behind everybody's back: the rollout halts and says which, again when they are
/// read again, and can only be ended.
async fn rows_disappear(lab: &Lab, host: u8) -> anyhow::Result<()> {
    lab.restart_agent_with_stops(host, &["ledger.ended.up.after".to_owned()]).await?;
    lab.wait_hosts_connected().await?;
    let options =
        [&CANARY[..], &["--override", "failed-version=its controller was killed"]].concat();
    lab.wait_ready(TO, &options).await?;
    let observer = lab.observer()?;
    let id = lab.start_rollout(TO, &options).await?;
    lab.wait_agent_stopped(host).await?;
    let node = lab.alias(host, Role::DataNode)?;
    let client = lab.ddb(&node)?;
    lab.expect_row_loss();
    // A node that is too late for the transaction has it rolled back.
    wait::until("rows to be deleted", NOTICE_LIMIT, || async {
        let done = client.run(&format!("delete from {FIRST_ROWS}")).await;
        done.map(drop).map_err(|error| format!("{error:#}"))
    })
    .await?;
    lab.resume_agent(host).await?;
    let named = ["GF0901", "acknowledged row(s) are missing: epoch"];
    lab.wait_halted(&id, &named).await?;
    let (content, said) = lab.verify_canary().await?;
    ensure!(
        !content && said.contains("GF0901"),
        "whoever reads the journals misses nothing: {said}"
    );
    lab.steer("resume", &id).await?;
    lab.wait_halted(&id, &named).await?;
    lab.steer("abort", &id).await?;
    let ended = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
    ensure!(ended.state == RolloutState::Aborted, "{}", suite::summary(&ended));
    ensure!(ended.canary.lost > 0, "{:?}", ended.canary);
    loss_is_remembered(lab, &id).await?;
    let seen = observer.stop();
    ensure!(seen.overlaps().is_empty(), "{:?}", seen.overlaps());
    lab.wait_host_version(host, TO).await
}

/// It stands first on each screen, and blocks the cluster until the command that is named has been typed.
async fn loss_is_remembered(lab: &Lab, id: &str) -> anyhow::Result<()> {
    for command in [&["rollout", "status"][..], &["rollout", "list"], &["explain"]] {
        let shown = lab.cli(command).await?.out;
        ensure!(shown.lines().next().is_some_and(|it| it.contains("ROWS LOST")), "{shown}");
    }
    let blocked = async || -> anyhow::Result<bool> {
        Ok(lab.cli(&["preflight", "--to", TO, "--json"]).await?.out.contains("GF0903"))
    };
    ensure!(blocked().await?, "the next rollout is not blocked");
    let done = lab.cli(&["rollout", "acknowledge-loss", id, "--reason", "deleted by us"]).await?;
    ensure!(!blocked().await?, "it is still blocked: {}", done.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn guards_turn_back_when_others_die_and_a_host_that_is_down_comes_up_alone() {
    suite::in_lab(&options(), async |lab| {
        let slow = format!("act.execute.quiesce.before,{GOING_DOWN}");
        let places = ["act.execute.quiesce.before", slow.as_str(), "act.execute.backup.before"];
        let hosts = lab.arm_stop_points(&places).await?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        data_node_dies_elsewhere(lab, &id, &hosts).await?;
        controller_dies_during_a_slow_stop(lab, &id, &hosts).await?;
        let leader = leader_moves(lab).await?;
        suite::print_line(&format!("the leader is {leader} now"));
        second_controller_dies_while_a_host_is_down(lab, &id, &hosts).await?;
        let status = lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        ensure!(status.state == RolloutState::Incomplete, "{}", suite::summary(&status));
        ensure!(status.canary.lost == 0, "{:?}", status.canary);
        for (host, version) in hosts.iter().zip([FROM, TO, TO]) {
            lab.wait_host_version(*host, version).await?;
        }
        rows_disappear(lab, hosts[0]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_leaders_host_is_the_last_even_if_the_leader_moves() {
    suite::in_lab(&options(), async |lab| {
        let hosts = lab.host_order().await?;
        let place = "act.execute.guard.before".to_owned();
        lab.restart_agent_with_stops(hosts[0], &[place]).await?;
        lab.wait_hosts_connected().await?;
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(hosts[0]).await?;
        // Held is the first; the leader leaves the third, until the second one has it.
        let mut moves = 0;
        while lab.node(lab.leader(lab.cluster()).await?.alias())?.node.host != hosts[1] {
            leader_moves(lab).await?;
            moves += 1;
        }
        lab.resume_agent(hosts[0]).await?;
        lab.wait_rollout(&id, ROLLOUT_LIMIT).await?;
        let seen = observer.stop();
        let status = lab.ensure_succeeded(&id, TO, &seen).await?;
        lab.ensure_restarts(&seen, &[])?;
        // These changes were ours; the upgrade may cause one more.
        let changes = seen.leader_changes(&lab.cluster().name);
        ensure!(changes.len() <= moves + 2, "{moves} were ours: {changes:?}");
        let last = status.hosts.iter().max_by_key(|host| host.started_ms).context("hosts")?;
        let last = lab.host_number(&last.host)?;
        ensure!(last == hosts[1], "host {last} was the last, the leader was on host {}", hosts[1]);
        Ok(())
    })
    .await;
}
