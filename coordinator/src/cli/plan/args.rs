//! The options of plans and starts, and the request that they make.

use clap::{Args, ValueEnum};
use grayfin_types::{
    ClusterId, HostId,
    edited_files::EditChoice,
    fleet::RolloutOptions,
    plan::{self, CanarySpec, PlanRequest, RecoveryPolicy, Schedule, StartTime, UpgradeMode},
    rollback::RollbackConsent,
};

use crate::cli::{
    client::Client,
    output::{CanaryChoice, Error, Override, parse_version},
    show,
    windows::TimeArg,
};

/// What is asked for when planning or starting.
#[derive(Debug, Clone, Args)]
pub(crate) struct PlanArgs {
    /// The new version, e.g. `2.00.8.12`
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    #[arg(required_unless_present_any = ["restart", "rollback"])]
    to: Option<String>,
    /// A rolling restart instead of an upgrade
    #[arg(long, conflicts_with_all = ["to", "mode", "accept_compat_risk", "accept_proof", "edited_files"])]
    restart: bool,
    /// A rollback instead of an upgrade
    #[arg(long, conflicts_with_all = ["to", "mode", "accept_compat_risk", "accept_proof", "restart"])]
    pub(super) rollback: bool,
    /// With `--rollback`: where the vendor has confirmed it
    #[arg(long, value_name = "REFERENCE", conflicts_with_all = ["to", "restart"])]
    vendor_confirmed: Option<String>,
    #[arg(skip)]
    rollback_reason: String,
    #[arg(skip)]
    pub(super) confirm: Option<String>,
    /// Only this host, which must have failed unless it is only restarted; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<HostId>,
    #[command(flatten)]
    options: RolloutOptionArgs,
    /// Who replaces the software; if not given, `upgrade_mode` in each `agent.toml` decides
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

/// The same for `rollout restart`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestartArgs {
    /// Restart only this host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<HostId>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl RestartArgs {
    pub(crate) fn to_plan_args(&self) -> PlanArgs {
        let Self { hosts, run, cluster } = self.clone();
        PlanArgs { restart: true, hosts, ..PlanArgs::new(run, cluster) }
    }
}

/// The same for `rollout rollback`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RollbackArgs {
    /// Accept that the older version may damage data; `grayfin help rollback` says how
    #[arg(long, value_name = "REASON", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    accept_rollback_risk: String,
    /// The ticket or mail in which the vendor confirms compatibility level 5; needed for more than
    /// one host
    #[arg(long, value_name = "REFERENCE")]
    vendor_confirmed: Option<String>,
    /// For scripts: the cluster's name, which you would otherwise type
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
    /// What becomes of shipped files that you have edited, and that the new package changes too
    #[arg(long, value_name = "keep|replace")]
    edited_files: Option<EditChoice>,
    /// Roll back only this failed host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<HostId>,
    #[command(flatten)]
    run: RunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl RollbackArgs {
    pub(crate) fn to_plan_args(&self) -> PlanArgs {
        let Self {
            accept_rollback_risk,
            vendor_confirmed,
            confirm,
            edited_files,
            hosts,
            run,
            cluster,
        } = self.clone();
        let mut args = PlanArgs::new(run, cluster);
        args.options.edited_files = edited_files;
        PlanArgs {
            rollback: true,
            vendor_confirmed,
            rollback_reason: accept_rollback_risk,
            confirm,
            hosts,
            ..args
        }
    }
}

/// What can be asked for one cluster only.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterArgs {
    /// The cluster; not needed if there is only one
    #[arg(env = "GRAYFIN_CLUSTER")]
    pub(crate) cluster: Option<ClusterId>,
    /// Pause after a host
    #[arg(long, value_enum, default_value_t = PauseAfter::Never)]
    pause_after: PauseAfter,
    /// Begin with this host
    #[arg(long, value_name = "HOST")]
    first: Option<HostId>,
    /// Prepare the hosts now, but stop none before this time, e.g. `22:00` or `2026-12-24T22:00`
    #[arg(long, value_name = "TIME", value_parser = TimeArg::parse_next)]
    not_before: Option<TimeArg>,
    /// Your change ticket, for events, lists, notifications and the report
    #[arg(long, value_name = "TICKET")]
    change: Option<String>,
}

/// What can be asked for the upgrade of one cluster and of many alike.
#[derive(Debug, Clone, Args)]
pub(crate) struct RolloutOptionArgs {
    /// Upgrade although the vendor does not support a rolling upgrade between these versions
    #[arg(long, value_name = "REASON")]
    accept_compat_risk: Option<String>,
    /// Rely on another cluster of yours that has proven this upgrade; needed once, and only where
    /// nobody can be asked
    #[arg(long)]
    accept_proof: bool,
    /// What becomes of shipped files that you have edited, and that the new package changes too
    #[arg(long, value_name = "keep|replace")]
    edited_files: Option<EditChoice>,
    #[command(flatten)]
    run: RunArgs,
}

/// What can be asked for every rollout.
#[derive(Debug, Clone, Args)]
struct RunArgs {
    /// The listed objects in memory come back after a restart, or the rollout halts; `preflight`
    /// prints the digest. `NODE/batch_job/NAME` says that of one old batch job
    #[arg(long, value_name = "DIGEST", value_delimiter = ',', value_parser = parse_digest)]
    expect_back: Vec<String>,
    /// Accept a loss that the plan names: an object in memory, `rows/DIGEST` for the rows that
    /// nothing persists, or `short-jobs`; may be repeated
    #[arg(long, value_name = "NODE/KIND/NAME")]
    accept_loss: Vec<String>,
    /// Ignore a check, with a reason for the event log; may be repeated. `CHECK@ROLLOUT` covers no
    /// more than it did in that rollout
    #[arg(long = "override", value_name = "CHECK=REASON")]
    overrides: Vec<Override>,
    /// The canary writes test rows and proves that none is lost: `new`, `off`, or `table DB.TABLE`
    #[arg(long, value_name = "new|off|table DB.TABLE", default_value = "new")]
    canary: CanaryChoice,
    /// How many rows the canary writes per second
    #[arg(long, value_name = "N", default_value_t = plan::CANARY_RATE)]
    rate: u32,
    /// How long the cluster must be healthy before the next host, e.g. `60s`; if not given, the
    /// coordinator's policy decides
    #[arg(long, value_name = "DURATION")]
    soak: Option<grayfin_proto::cli::input::Duration>,
    /// What DolphinDB does with the chunks of a host that is down; if not given, it copies none
    #[arg(long, value_enum)]
    recovery: Option<Recovery>,
    /// Allow SIGKILL for a process that does not end in time
    #[arg(long)]
    allow_kill: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Grayfin does it
    Native,
    /// Your upgrade.sh does it
    Script,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Recovery {
    /// Refuse the rollout if DolphinDB would copy them
    Refuse,
    /// Copy them, and wait until that is done
    Allow,
    /// Copy none while a host is down
    Suspend,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PauseAfter {
    /// Never
    Never,
    /// After the first host
    First,
    /// After each host
    Each,
}

fn parse_digest(text: &str) -> Result<String, &'static str> {
    if text.len() == 8 && text.bytes().all(|it| it.is_ascii_hexdigit()) {
        return Ok(text.to_ascii_lowercase());
    }
    if grayfin_types::memory::is_job_name(text) {
        return Ok(text.to_owned());
    }
    Err("a digest has 8 hexadecimal digits: copy it from the preflight")
}

pub(super) const START: &str = "rollout start";

impl PlanArgs {
    const fn new(run: RunArgs, cluster: ClusterArgs) -> Self {
        let options = RolloutOptionArgs {
            accept_compat_risk: None,
            accept_proof: false,
            edited_files: None,
            run,
        };
        Self {
            to: None,
            restart: false,
            rollback: false,
            vendor_confirmed: None,
            rollback_reason: String::new(),
            confirm: None,
            hosts: Vec::new(),
            options,
            mode: None,
            cluster,
        }
    }

    /// Builds the request. `verb` is the command, for the hint shown if the cluster must be named.
    pub(crate) async fn to_request(
        &self,
        client: &Client,
        verb: &str,
    ) -> Result<PlanRequest, Error> {
        let command_for = |cluster: &ClusterId| {
            let mut request = build_request(self, cluster.clone());
            if let Some(time) = &mut request.schedule.not_before {
                time.text = crate::planning::format_start_time(time.at_ms).unwrap_or_default();
            }
            if verb == START { request.start_command() } else { request.dry_run_command(verb) }
        };
        let cluster =
            show::resolve_cluster(client, self.cluster.cluster.as_ref(), command_for).await?;
        Ok(build_request(self, cluster))
    }
}

impl RolloutOptionArgs {
    pub(crate) fn to_options(&self) -> RolloutOptions {
        let run = &self.run;
        let rows_per_second = self.run.rate;
        RolloutOptions {
            accept_compat_risk: self.accept_compat_risk.clone(),
            accept_proof: self.accept_proof,
            overrides: run
                .overrides
                .iter()
                .map(|it| (it.gate.clone(), it.reason.clone()))
                .collect(),
            accept_losses: run.accept_loss.clone(),
            expect_back: run.expect_back.clone(),
            edited_files: self.edited_files,
            canary: match run.canary.clone() {
                CanaryChoice::Off => CanarySpec::Off,
                CanaryChoice::New => CanarySpec::New { rows_per_second },
                CanaryChoice::Table { database, table } => {
                    CanarySpec::Table { database, table, rows_per_second }
                }
            },
            soak_ms: run.soak.map(|soak| soak.ms),
            recovery: run.recovery.map(|recovery| match recovery {
                Recovery::Refuse => RecoveryPolicy::Refuse,
                Recovery::Allow => RecoveryPolicy::Allow,
                Recovery::Suspend => RecoveryPolicy::Suspend,
            }),
            allow_kill: run.allow_kill,
        }
    }
}

pub(super) fn build_request(args: &PlanArgs, cluster: ClusterId) -> PlanRequest {
    let options = args.options.to_options();
    let accept_losses = options.losses_in(&cluster);
    let expect_back = options.expect_back_in(&cluster);
    let RolloutOptions {
        accept_losses: _,
        expect_back: _,
        edited_files,
        accept_compat_risk,
        accept_proof,
        overrides,
        canary,
        soak_ms,
        recovery,
        allow_kill,
    } = options;

    // `confirm` is filled in here: `plan::start` has the operator confirm the cluster's name.
    let rollback = args.rollback.then(|| RollbackConsent {
        reason: args.rollback_reason.clone(),
        confirm: cluster.to_string(),
        vendor_reference: args.vendor_confirmed.clone(),
    });
    PlanRequest {
        cluster,
        rollback,
        target: args.to.clone().unwrap_or_default(),
        mode: match args.mode {
            None | Some(Mode::Native) => UpgradeMode::Native,
            Some(Mode::Script) => UpgradeMode::Script,
        },
        mode_of_hosts: args.mode.is_none(),
        accept_compat_risk,
        accept_proof,
        overrides,
        accept_losses,
        expect_back,
        edited_files,
        canary,
        soak_ms,
        recovery,
        allow_kill,
        pause_after: match args.cluster.pause_after {
            PauseAfter::Never => plan::PauseAfter::Never,
            PauseAfter::First => plan::PauseAfter::First,
            PauseAfter::Each => plan::PauseAfter::Each,
        },
        // The coordinator takes the caller's name from the certificate.
        by: String::new(),
        turn: None,
        for_fleet: false,
        site_check: false,
        consent_reason: None,
        isolate: Vec::new(),
        restart: args.restart.then(|| args.hosts.clone()),
        repair: if args.restart { Vec::new() } else { args.hosts.clone() },
        schedule: Schedule {
            first: args.cluster.first.clone(),
            not_before: args
                .cluster
                .not_before
                .map(|it| StartTime { at_ms: it.ms, text: String::new() }),
            change: args.cluster.change.clone(),
        },
    }
}
