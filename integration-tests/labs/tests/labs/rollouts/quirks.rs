//! Rollouts against a DolphinDB that does the opposite of what Grayfin believes: one row for each switch of the stand-in.
//!
//! Each must succeed; or stop with at most one host down, and be finished by the command that it prints, typed as
//! printed. Switches that do not hide each other share a lab. `GRAYFIN_QUIRKS=NAME,NAME` runs only these.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, anyhow, bail, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options, wait};
use standin::config::Role;
use standin::faults::Kind;
use standin::quirks::Quirk;

use self::Since::{Always, Upgrade};
use crate::host_faults::faults_of_others::{EMPTY, chunks_on_a_volume};

/// Names the rows to run, with commas.
const CHOSEN: &str = "GRAYFIN_QUIRKS";

/// From when on a switch applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Since {
    Always,
    /// Only the new version has it, so nothing can foresee it.
    Upgrade,
}

/// One lab.
struct Run {
    versions: (&'static str, &'static str),
    /// `datanodeRestartInterval` is configured.
    restarts: bool,
    rows: &'static [(Quirk, Since)],
    /// The facts that an operator may be asked to vouch for.
    vouches: &'static [&'static str],
    /// An operator may be told to abort, and to start again with another option.
    starts_again: bool,
}

const OLD: (&str, &str) = (FROM, TO);
const NEW: (&str, &str) = ("3.00.5", "3.00.5.1");

/// Nobody has to do anything.
const UNATTENDED: Run =
    Run { versions: OLD, restarts: false, rows: &[], vouches: &[], starts_again: false };

/// The slowest come first.
const TABLE: &[Run] = &[
    Run {
        rows: &[
            (Quirk::UnreadableVersion, Upgrade),
            (Quirk::UnreadableReadiness, Upgrade),
            (Quirk::RewordedStartMarker, Upgrade),
        ],
        vouches: &["versions", "nodes-ready"],
        ..UNATTENDED
    },
    Run {
        restarts: true,
        rows: &[(Quirk::UnreadableMemory, Upgrade), (Quirk::NoDeadlineScripts, Always)],
        vouches: &["memory-loss"],
        starts_again: true,
        ..UNATTENDED
    },
    Run {
        rows: &[(Quirk::UnreadableMemory, Always), (Quirk::NoSuspendRecovery, Always)],
        vouches: &["memory-loss"],
        starts_again: true,
        ..UNATTENDED
    },
    Run {
        restarts: true,
        rows: &[
            (Quirk::RewordedStartMarker, Upgrade),
            (Quirk::RewordedScriptLines, Upgrade),
            (Quirk::UnreadableClusterPerf, Always),
            (Quirk::NoRegex, Always),
            (Quirk::FollowerRefusesSettings, Always),
            (Quirk::ActiveMasterAsSite, Always),
        ],
        ..UNATTENDED
    },
    Run {
        restarts: true,
        rows: &[
            (Quirk::FollowerRefusesLogin, Always),
            (Quirk::NoRestartIntervalFunctions, Always),
            (Quirk::OddDataNodeFlag, Always),
            (Quirk::OddNodeModes, Always),
            (Quirk::NoLiveClusterConfig, Always),
            (Quirk::OddElectionTick, Always),
            (Quirk::RegexFirstOnly, Always),
            (Quirk::OddRedoLogStat, Always),
            (Quirk::LicenseTakesNoFile, Always),
            (Quirk::StartIgnoresAliases, Always),
            (Quirk::AnonymousProcesses, Always),
            (Quirk::RaftGroupZero, Always),
            (Quirk::RewordedVersion, Upgrade),
        ],
        ..UNATTENDED
    },
    Run {
        versions: NEW,
        rows: &[
            (Quirk::NoActiveMaster, Always),
            (Quirk::NoEncryptedLogin, Always),
            (Quirk::FollowerNotInitialized, Always),
            (Quirk::OddControllerFlag, Always),
            (Quirk::AliasInHome, Upgrade),
            (Quirk::NoConfigDefaults, Upgrade),
            (Quirk::MoreConfigDefaults, Upgrade),
            (Quirk::HiddenSecrets, Upgrade),
            (Quirk::FirstLineCounts, Upgrade),
            (Quirk::RegexAnchorRepeats, Always),
            (Quirk::FlushesRefused, Always),
            (Quirk::OddMvccGroups, Always),
            (Quirk::NoMarketCalendar, Always),
            (Quirk::RewordedPublishingOff, Always),
            (Quirk::OrcaGraph, Always),
            (Quirk::NodesDieWithAgent, Always),
            (Quirk::NoRedeclaration, Always),
        ],
        ..UNATTENDED
    },
];

/// Every data node has this table, and its startup script makes it again.
const KEPT: &str = "share table(1:0, [`x], [INT]) as kept";

/// How often a rollout may need an operator: for each fact on each host.
const STOPS_MAX: usize = 9;

fn options(run: &Run) -> Options {
    let mut cluster_cfg = vec!["node43.maxPubConnections=64".to_owned()];
    if run.versions == NEW {
        cluster_cfg.push("mvccTableRaftGroups=5:node43:node44:node45".to_owned());
    } else {
        cluster_cfg.push("streamingRaftGroups=2:node43:node44:node45".to_owned());
    }
    let needs_clear_text = run.rows.iter().any(|(quirk, _)| *quirk == Quirk::NoEncryptedLogin);
    Options {
        version: run.versions.0.to_owned(),
        installation_cfg: vec![format!("clear_text_login={needs_clear_text}")],
        controller_cfg: if run.restarts { suite::restart_interval() } else { Vec::new() },
        cluster_cfg,
        ..Options::default()
    }
}

/// Puts things into the nodes' memory. Returns the ends of the names of those that no restart brings back.
async fn fill_memory(lab: &Lab) -> anyhow::Result<[&'static str; 2]> {
    for host in &lab.topology().hosts {
        fs::write(lab.paths().server(&host.name, lab.cluster()).join("startup.dos"), KEPT)?;
        lab.ddb(&lab.alias(host.number, Role::DataNode)?)?.run(KEPT).await?;
    }
    let (publisher, subscriber) = (lab.alias(1, Role::DataNode)?, lab.alias(2, Role::DataNode)?);
    lab.ddb(&publisher)?.run("share streamTable(1:0, [`x], [INT]) as trades").await?;
    let subscribe = format!("subscribeTable(\"{publisher}\", \"trades\", \"sums\")");
    lab.ddb(&subscriber)?.run(&subscribe).await?;
    Ok(["stream_table/trades", "trades/sums"])
}

/// Splits a command as a shell would, as far as Grayfin prints quotes.
fn words(command: &str) -> Vec<String> {
    let mut quoted = false;
    let parts = command.split(|letter: char| {
        quoted ^= matches!(letter, '\'' | '"');
        letter == ' ' && !quoted
    });
    parts.filter(|word| !word.is_empty()).map(|word| word.replace(['\'', '"'], "")).collect()
}

/// The facts that the `--override` options among these words vouch for.
fn vouched(words: &[String]) -> impl Iterator<Item = &str> {
    let pairs = words.iter().zip(words.iter().skip(1)).filter(|(flag, _)| *flag == "--override");
    pairs.filter_map(|(_, value)| value.split('=').next())
}

/// Adds the options that `preflight` prints until it passes: losses to accept, and facts to vouch for.
async fn options_as_printed(lab: &Lab, run: &Run) -> anyhow::Result<Vec<String>> {
    let printed = std::cell::RefCell::new(BTreeSet::<Vec<String>>::new());
    wait::until("the printed options to let a rollout start", NOTICE_LIMIT, || async {
        let given: Vec<String> = printed.borrow().iter().flatten().cloned().collect();
        let more: Vec<&str> = CANARY.into_iter().chain(given.iter().map(String::as_str)).collect();
        let answer = lab.preflight(run.versions.1, &more).await.map_err(|it| format!("{it:#}"))?;
        if answer.ready {
            return Ok(given);
        }
        let reasons = answer.findings.iter().flat_map(|finding| finding.decision.reasons());
        let quoted = reasons.flat_map(|reason| reason.remedy.split('`').skip(1).step_by(2));
        let is_due = |option: &Vec<String>| match option.first().map(String::as_str) {
            Some("--accept-loss") => true,
            Some("--override") => vouched(option).all(|fact| run.vouches.contains(&fact)),
            Some(_) | None => false,
        };
        printed.borrow_mut().extend(quoted.map(words).filter(is_due));
        Err(format!("{:?}", suite::blocking_reasons(&answer)))
    })
    .await
}

/// What a rollout tells its operator to type.
#[derive(Default)]
struct Printed {
    commands: BTreeSet<Vec<String>>,
    /// Options for the next start, after an abort.
    options: BTreeSet<Vec<String>>,
}

/// Returns what a rollout prints now, and its row allows; nothing once it has ended. The outer error says why to look
/// again.
async fn printed_now(lab: &Lab, id: &str, run: &Run) -> Result<anyhow::Result<Printed>, String> {
    let status = lab.rollout_status(id).await.map_err(|it| format!("{it:#}"))?;
    if status.state.is_final() {
        return Ok(Ok(Printed::default()));
    }
    // An operator judges by the raw answer.
    let quoting = status.waiting.iter().filter(|reason| reason.evidence.contains("` answered"));
    let texts = quoting.flat_map(|reason| [&reason.evidence, reason.remedy.as_str()]);
    let mut printed = Printed::default();
    for quoted in texts.flat_map(|text| text.split('`')) {
        let typed = words(quoted);
        let vouches = vouched(&typed).any(|fact| run.vouches.contains(&fact));
        let aborts = run.starts_again
            && quoted.starts_with("grayfin rollout abort")
            && !quoted.contains("--leave-down");
        if quoted.starts_with("grayfin ") && vouches || aborts {
            printed.commands.insert(typed);
        } else if quoted.starts_with("--recovery ") {
            printed.options.insert(typed);
        }
    }
    let summary = suite::summary(&status);
    if status.state == RolloutState::Halted && printed.commands.is_empty() {
        return Ok(Err(anyhow!("it prints no command that leads on: {summary}")));
    }
    if printed.commands.is_empty() || status.state == RolloutState::Aborting {
        return Err(summary);
    }
    suite::print_line(&summary);
    Ok(Ok(printed))
}

/// Follows a rollout to its end, and types each command that it prints. Returns the options that it printed for another
/// start.
async fn finish_as_printed(lab: &Lab, id: &str, run: &Run) -> anyhow::Result<Vec<String>> {
    let mut options = BTreeSet::new();
    for _ in 0..=STOPS_MAX {
        let what = "the end, or a command that leads on";
        let printed =
            Box::pin(wait::until(what, ROLLOUT_LIMIT, || printed_now(lab, id, run))).await??;
        if printed.commands.is_empty() {
            return Ok(options.into_iter().flatten().collect());
        }
        options.extend(printed.options);
        for command in printed.commands {
            suite::print_line(&command.join(" "));
            let arguments: Vec<&str> = command.iter().skip(1).map(String::as_str).collect();
            // It is refused while the host agent is still at work, or a look is late.
            let accepted =
                wait::until("the printed command to be accepted", NOTICE_LIMIT, || async {
                    let done = lab.cli(&arguments).await.map_err(|it| format!("{it:#}"))?;
                    if done.code == Some(0) { Ok(()) } else { Err(suite::combined_output(&done)) }
                });
            Box::pin(accepted).await?;
        }
    }
    bail!("it has stopped more than {STOPS_MAX} times")
}

async fn roll_out(lab: &Lab, run: &Run, rows: &[(Quirk, Since)]) -> anyhow::Result<()> {
    let to = run.versions.1;
    if run.starts_again {
        // Recovery may then run, which needs room. This machine's own disk may be too full.
        for host in &lab.topology().hosts {
            chunks_on_a_volume(lab, host.number, EMPTY).await?;
        }
    }
    let doomed = fill_memory(lab).await?;
    let switch = |(quirk, since): &(Quirk, Since)| match since {
        Always => quirk.to_string(),
        Upgrade => format!("{quirk}@{to}"),
    };
    let switches = rows.iter().map(switch).collect::<Vec<_>>().join(",");
    suite::print_line(&format!("with {switches}"));
    for node in &lab.cluster().nodes {
        // Not `Lab::inject_fault`: that would excuse hosts that are down together.
        lab.faults(node.alias())?.set(Kind::Quirks, &switches)?;
    }
    // They forget what the nodes answered before.
    for host in &lab.topology().hosts {
        lab.restart_agent(host.number).await?;
    }
    lab.wait_hosts_connected().await?;

    let printed = options_as_printed(lab, run).await.context(switches.clone())?;
    if vouched(&printed).next().is_none() {
        let losses: Vec<&String> = printed.iter().filter(|word| word.contains('/')).collect();
        let is_named = |end: &&str| losses.iter().any(|loss| loss.ends_with(end));
        ensure!(
            losses.len() == doomed.len() && doomed.iter().all(is_named),
            "{switches}: {losses:?}"
        );
    }
    let more: Vec<&str> = CANARY.into_iter().chain(printed.iter().map(String::as_str)).collect();
    let observer = lab.observer()?;
    let mut id = lab.start_rollout(to, &more).await?;
    let again = Box::pin(finish_as_printed(lab, &id, run)).await.context(switches.clone())?;
    if !again.is_empty() {
        let more: Vec<&str> = more.into_iter().chain(again.iter().map(String::as_str)).collect();
        lab.wait_ready(to, &more).await.context(switches.clone())?;
        id = lab.start_rollout(to, &more).await?;
        Box::pin(finish_as_printed(lab, &id, run)).await.context(switches.clone())?;
    }

    // The lab's own questions need plain answers.
    for node in &lab.cluster().nodes {
        lab.clear_fault(node.alias(), Kind::Quirks)?;
    }
    let seen = lab.ensure_eventual_success(&id, to, observer).await.context(switches)?;
    lab.ensure_restarts(&seen, &[])?;
    for node in lab.cluster().with_role(Role::DataNode) {
        lab.ddb(node.alias())?.eval("objByName(\"kept\", true)").await?;
    }
    lab.ensure_controllers_restored(if run.restarts { suite::RESTART_INTERVAL_S } else { 0 }).await
}

#[test]
fn every_switch_has_a_row() {
    let rows = TABLE.iter().flat_map(|run| run.rows);
    let played: BTreeSet<Quirk> = rows.map(|(quirk, _)| *quirk).collect();
    assert_eq!(played, Quirk::ALL.iter().copied().collect());
}

#[test]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
fn a_rollout_ends_well_under_every_server_quirk() {
    let chosen = std::env::var(CHOSEN).unwrap_or_default();
    let chosen = chosen.split(',').filter(|name| !name.is_empty());
    let chosen: Vec<Quirk> = chosen.map(|name| name.parse().unwrap()).collect();
    let is_chosen = |(quirk, _): &(Quirk, Since)| chosen.is_empty() || chosen.contains(quirk);
    // Each lab waits for a free place by itself.
    std::thread::scope(|threads| {
        for run in TABLE {
            let rows: Vec<(Quirk, Since)> = run.rows.iter().copied().filter(is_chosen).collect();
            if !rows.is_empty() {
                threads.spawn(move || {
                    let test = async |lab: &Lab| Box::pin(roll_out(lab, run, &rows)).await;
                    let runtime = tokio::runtime::Runtime::new().unwrap();
                    runtime.block_on(Box::pin(suite::in_lab(&options(run), test)));
                });
            }
        }
    });
}
