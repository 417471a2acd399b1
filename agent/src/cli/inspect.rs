//! The read-only commands: `doctor` and `canary check`.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::{Args, Subcommand};
use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    ClusterId, Code, DdbVersion, RolloutId,
    assessment::screen::Notes,
    known_problems::Risk,
    plan::{CanaryOrder, CanarySpec},
    rollout::CanaryStatus,
    version::BadVersion,
};
use serde_json::json;
use tokio::sync::mpsc;

use crate::{
    canary::{Canaries, CanaryCluster, CanaryTimeouts},
    cli::print_json,
    coordinator_client::Canary as _,
    doctor::{self, DoctorReport, Findings, files},
    ledger,
    terminal::{
        CliError, InstallationArgs, build_probers, command_runtime, plain_output,
        select_installation,
    },
};

/// What to inspect: the cluster of this host, unless a directory or a report is named.
#[derive(Debug, Args)]
pub(super) struct DoctorArgs {
    #[command(flatten)]
    chosen: InstallationArgs,
    /// Read the configuration and the plugins of a DolphinDB server directory; nothing needs to
    /// run
    #[arg(long, value_name = "DIR", conflicts_with_all = ["cluster", "report", "replay"])]
    files: Option<PathBuf>,
    /// Also assess an upgrade from this version; the exit codes are then those of `grayfin assess`
    #[arg(long, value_name = "VERSION", value_parser = parse_version, requires_all = ["files", "to"])]
    from: Option<DdbVersion>,
    /// The new version of that upgrade
    #[arg(long, value_name = "VERSION", value_parser = parse_version, requires = "from")]
    to: Option<DdbVersion>,
    /// Also show what passes; with `--from`, show the notes in full
    #[arg(long)]
    verbose: bool,
    /// Write everything that was found into a new file, without names, addresses and secrets
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Read such a report again instead of asking DolphinDB
    #[arg(long, value_name = "FILE", conflicts_with_all = ["cluster", "report"])]
    replay: Option<PathBuf>,
    /// Print one JSON document
    #[arg(long)]
    json: bool,
}

/// Runs the diagnosis and prints the findings.
pub(super) fn doctor(args: &DoctorArgs) -> Result<(), CliError> {
    match (&args.files, &args.replay) {
        (Some(folder), _) => inspect_files(folder, args),
        (None, Some(file)) => {
            let report =
                doctor::read_report(file).map_err(|e| CliError::usage(None, error_chain(&e)))?;
            print_findings(&Findings::from_report(&report), args)
        }
        (None, None) => run_doctor(args),
    }
}

fn parse_version(text: &str) -> Result<DdbVersion, BadVersion> {
    grayfin_proto::cli::input::normalize_version(text).parse()
}

/// Runs `doctor --files`. Exits with 1 for a blocking risk, and 3 for an incomplete assessment.
fn inspect_files(folder: &Path, args: &DoctorArgs) -> Result<(), CliError> {
    let versions = args.from.as_ref().zip(args.to.as_ref()).map(Into::into);
    let inspection = files::read_for_upgrade(folder, versions)
        .map_err(|e| CliError::usage(None, error_chain(&e)))?;
    if args.json {
        print_json(&json!(inspection))?;
    } else {
        inspection.print(&mut plain_output(), Notes::from_verbose_flag(args.verbose))?;
    }

    let exit = match &inspection.assessment {
        Some(assessment) if assessment.risks.iter().any(Risk::is_blocking) => 1,
        Some(assessment) if !assessment.complete => 3,
        Some(_) | None => return Ok(()),
    };
    Err(CliError { exit, code: None, message: String::new() })
}

fn run_doctor(args: &DoctorArgs) -> Result<(), CliError> {
    let (settings, installation) = select_installation(&args.chosen).map_err(|mut error| {
        if !args.chosen.config.file().exists() {
            error.message.push_str(
                ". Before that, `grayfin-agent doctor --files DIR` reads DolphinDB's own files",
            );
        }
        error
    })?;
    if let Some(file) = &args.report {
        doctor::ensure_new(file).map_err(|e| CliError::usage(None, error_chain(&e)))?;
    }

    let cluster = installation.cluster.clone();
    let prober = crate::terminal::build_prober(&settings, &installation)?;
    let runtime = command_runtime()?;
    // Announce the probe, because it can take a minute in a cluster with many chunks.
    if !args.json {
        writeln!(io::stderr(), "Probing {cluster}; nothing is changed.")?;
    }
    let report = runtime.block_on(DoctorReport::diagnose(&prober));

    let verdict = print_findings(&Findings::from_report(&report), args);
    if let Some(file) = &args.report {
        let users = prober.pool().credentials().users();
        doctor::write_report(file, &report, &users)
            .map_err(|e| CliError::internal(error_chain(&e)))?;
        writeln!(
            io::stderr(),
            "The report is in `{}`. Read it before you send it.",
            file.display()
        )?;
    }
    verdict
}

/// Prints the findings; fails if a rollout cannot rely on all of them.
fn print_findings(findings: &Findings, args: &DoctorArgs) -> Result<(), CliError> {
    if args.json {
        print_json(&serde_json::json!(findings))?;
    } else {
        findings.print(&mut plain_output(), args.verbose)?;
    }
    if findings.well {
        return Ok(());
    }
    let failed = findings.failed_rows().count();
    let total = findings.rows.len();
    let message =
        format!("{failed} of {total} checks failed: no rollout can start before they pass");
    Err(CliError { exit: 1, code: None, message })
}

/// What to do about the canary.
#[derive(Debug, Subcommand)]
pub(super) enum CanaryCommand {
    /// Read back every row that the canary wrote from this host and DolphinDB acknowledged
    Check {
        #[command(flatten)]
        chosen: InstallationArgs,
        /// The rollout; the newest one whose canary wrote from here if none is named
        #[arg(long)]
        rollout: Option<RolloutId>,
        /// Print one JSON document
        #[arg(long)]
        json: bool,
    },
}

pub(super) fn run_canary(command: &CanaryCommand) -> Result<(), CliError> {
    let CanaryCommand::Check { chosen, rollout, json } = command;
    let (settings, installation) = select_installation(chosen)?;
    let cluster = &installation.cluster;
    let newest = || newest_rollout(&settings.state_dir, cluster);
    let Some(rollout) = rollout.clone().or_else(newest) else {
        let message = format!("this host has no journal of a canary of `{cluster}`");
        return Err(CliError { exit: 1, code: Some(Code::NoSuchObject), message });
    };
    // Without a journal nothing is checked, and that must not look like "0 lost".
    if !settings
        .state_dir
        .join(crate::probe::canary_journals::DIR)
        .join(cluster.as_str())
        .join(rollout.as_str())
        .exists()
    {
        let message = format!(
            "this host has no journal of rollout {rollout}: it keeps only those of the last \
             rollout whose canary wrote from here"
        );
        return Err(CliError { exit: 1, code: Some(Code::NoSuchObject), message });
    }

    let is_locked = ledger::peek(&settings.state_dir)
        .map_err(|e| CliError::refused(e.code(), &e))?
        .lock
        .is_some();
    let (reports, _unused) = mpsc::channel(1);
    let sites = build_probers(&settings)?.into_iter().map(|(cluster, prober)| {
        (cluster, CanaryCluster::new(prober, CanaryTimeouts::default(), move || is_locked))
    });
    let canaries =
        Canaries::new(settings.host.clone(), &settings.state_dir, sites.collect(), reports);

    // The epochs and the table come from the journals, not from this order.
    let order = CanaryOrder::new(rollout.clone(), 0, CanarySpec::Off);
    let runtime = command_runtime()?;
    let status = runtime.block_on(canaries.check(cluster, &order));
    if runtime.block_on(canaries.is_superseded(cluster, &rollout, &status)) {
        let message = format!(
            "this host has no journal of the canary's present rows: those of rollout {rollout} \
             were removed when a later rollout began"
        );
        return Err(CliError { exit: 1, code: Some(Code::NoSuchObject), message });
    }

    print_canary_status(&rollout, &status, *json)?;
    canary_verdict(&status)
}

fn print_canary_status(
    rollout: &RolloutId,
    status: &CanaryStatus,
    as_json: bool,
) -> Result<(), CliError> {
    if as_json {
        return print_json(&json!({ "rollout": rollout, "canary": status }));
    }

    let mut out = plain_output();
    writeln!(
        out,
        "rollout {rollout}: {} sent, {} acknowledged, {} found, {} lost, {} twice, {} unknown",
        status.sent,
        status.acknowledged,
        status.verified,
        status.lost,
        status.duplicates,
        status.unknown
    )?;

    for engine in status.engines.iter().filter(|_| status.engines.len() > 1) {
        let name = &engine.engine;
        let rows = engine.acknowledged;
        writeln!(
            out,
            "  {name}: {rows} acknowledged, {} found, {} lost",
            engine.verified, engine.lost
        )?;
    }
    for example in &status.lost_examples {
        writeln!(out, "  lost: {example}")?;
    }
    Ok(())
}

fn canary_verdict(status: &CanaryStatus) -> Result<(), CliError> {
    if status.lost > 0 {
        let message = format!("{} acknowledged rows of the canary are missing", status.lost);
        return Err(CliError { exit: 1, code: Some(Code::CanaryLoss), message });
    }
    match &status.problem {
        Some(why) => Err(CliError { exit: 1, code: Some(Code::CanaryDown), message: why.clone() }),
        None => Ok(()),
    }
}

/// Finds the rollout whose journals were written last.
fn newest_rollout(state_dir: &Path, cluster: &ClusterId) -> Option<RolloutId> {
    let folder = state_dir.join(crate::probe::canary_journals::DIR).join(cluster.as_str());
    let mut newest: Option<(SystemTime, RolloutId)> = None;
    for rollout in std::fs::read_dir(folder).ok()?.flatten() {
        let Ok(id) = rollout.file_name().to_string_lossy().parse::<RolloutId>() else { continue };
        let Ok(journals) = std::fs::read_dir(rollout.path()) else { continue };
        for journal in journals.flatten() {
            let Ok(modified_at) = journal.metadata().and_then(|m| m.modified()) else { continue };
            if newest.as_ref().is_none_or(|(newest_at, _)| modified_at > *newest_at) {
                newest = Some((modified_at, id.clone()));
            }
        }
    }
    newest.map(|(_, id)| id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::ConfigArg;

    #[test]
    fn doctor_suggests_join_or_the_files_option_before_a_host_has_joined() {
        let config = ConfigArg { config: "/no/such/agent.toml".into() };
        let chosen = InstallationArgs { config, cluster: None };
        let ask = DoctorArgs {
            verbose: false,
            chosen,
            files: None,
            from: None,
            to: None,
            report: None,
            replay: None,
            json: false,
        };
        let refused = doctor(&ask).unwrap_err();
        assert!(refused.message.contains("`grayfin-agent join`"), "{}", refused.message);
        assert!(
            refused.message.contains("`grayfin-agent doctor --files DIR`"),
            "{}",
            refused.message
        );
    }
}
