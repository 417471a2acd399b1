//! `grayfin fleet`: many clusters, upgraded in waves and within their windows.

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, Subcommand};
use grayfin_proto::{
    v1::{CampaignAction, CampaignControl, CampaignName, CampaignStart},
    wire::documents::to_document,
};
use grayfin_types::{
    ClusterId, Code, FleetRolloutId,
    fleet::{
        ClusterState, FleetPlan, FleetRequest, FleetRolloutState, FleetRolloutStatus, Readiness,
    },
    text::millis,
};
use jiff::tz::TimeZone;
use serde_json::json;
use tokio::time::sleep;

use crate::cli::{
    client::{CONTROL_MAX, Client, new_request_id},
    fleet_view::{self, FleetLayout},
    output::{Error, Exit, Output, ensure_accepted, parse_version},
    plan::{RolloutOptionArgs, StartArgs},
    show::READ_MAX,
    text::{TerminalSize, Text, format_time},
    watch::{self, SILENCE, WatchTarget, wait_for_interrupt},
    windows::{self, fleet_client},
};
use crate::event_text::cluster_label;

/// Runs a subcommand of `fleet`.
pub(crate) async fn run(
    client: &Client,
    verb: &FleetCommand,
    output: Output,
) -> Result<Exit, Error> {
    match verb {
        FleetCommand::Apply(args) => windows::apply(client, args, output).await,
        FleetCommand::Show => windows::show(client, output).await,
        FleetCommand::Plan(args) => plan(client, args, output).await,
        FleetCommand::Start { asked, start_args } => start(client, asked, start_args, output).await,
        FleetCommand::Status(args) => status(client, args, output).await,
        FleetCommand::Report(args) => report(client, args, output).await,
        FleetCommand::Watch(args) => watch(client, args.id.as_ref(), output).await,
        FleetCommand::Pause(args) => {
            send_action(client, CampaignAction::Pause, None, args, output).await
        }
        FleetCommand::Resume(args) => {
            send_action(client, CampaignAction::Resume, None, args, output).await
        }
        FleetCommand::Approve(args) => {
            send_action(client, CampaignAction::Approve, None, args, output).await
        }
        FleetCommand::Skip { cluster, action_args } => {
            send_action(client, CampaignAction::Skip, Some(cluster), action_args, output).await
        }
        FleetCommand::Retry { cluster, consent: Some(reason), .. } => {
            let args = FleetActionArgs { reason: reason.clone() };
            send_action(client, CampaignAction::RetryFailedVersion, Some(cluster), &args, output)
                .await
        }
        FleetCommand::Retry { cluster, action_args, consent: None } => {
            send_action(client, CampaignAction::Retry, Some(cluster), action_args, output).await
        }
        FleetCommand::Stop(args) => {
            send_action(client, CampaignAction::Stop, None, args, output).await
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum FleetCommand {
    /// Set labels, maintenance windows, calendars and strategies from one file. It replaces what
    /// was applied before
    Apply(windows::ApplyArgs),
    /// Show these settings, and when each cluster may be upgraded
    Show,
    /// Show what a fleet rollout would do, wave by wave; changes nothing
    #[command(
        after_help = "Exit codes: 0 a fleet rollout can start; 1 something must be fixed first."
    )]
    Plan(FleetPlanArgs),
    /// Show the plan, ask you, then start
    Start {
        #[command(flatten)]
        asked: FleetPlanArgs,
        #[command(flatten)]
        start_args: StartArgs,
    },
    /// Show how far each wave is, and why it waits
    Status(FleetRolloutArg),
    /// Watch until it ends or halts. CTRL-C ends only the view
    Watch(FleetRolloutArg),
    /// Show how long each cluster took, how long was planned, and who did what
    Report(FleetRolloutArg),
    /// Finish the hosts that are being upgraded, then pause in every cluster
    Pause(FleetActionArgs),
    /// Continue after a pause, or after a halt when the cause is fixed
    Resume(FleetActionArgs),
    /// Approve the wave that waits for your approval
    Approve(FleetActionArgs),
    /// Leave a cluster out
    Skip {
        /// The cluster
        cluster: ClusterId,
        #[command(flatten)]
        action_args: FleetActionArgs,
    },
    /// Try a cluster again that failed, halted or was left out
    Retry {
        /// The cluster
        cluster: ClusterId,
        /// Upgrade it although the version has failed there
        #[arg(long = "override", value_name = "failed-version=REASON")]
        #[arg(value_parser = parse_consent, conflicts_with = "reason")]
        consent: Option<String>,
        #[command(flatten)]
        action_args: FleetActionArgs,
    },
    /// End the fleet rollout; a host that is being upgraded is finished first
    Stop(FleetActionArgs),
}

/// Which fleet rollout is shown.
#[derive(Debug, Clone, Args)]
pub(crate) struct FleetRolloutArg {
    /// The fleet rollout; the newest if none is named
    id: Option<FleetRolloutId>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct FleetActionArgs {
    /// The reason, for the fleet rollout's report
    #[arg(long, default_value = "")]
    reason: String,
}

/// What is asked for when planning or starting.
#[derive(Debug, Clone, Args)]
pub(crate) struct FleetPlanArgs {
    /// The new version, e.g. `2.00.8.12`
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    to: String,
    /// A strategy from `fleet apply`; if not given, one cluster is upgraded after the other
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    strategy: String,
    #[command(flatten)]
    options: RolloutOptionArgs,
}

impl FleetPlanArgs {
    fn to_request(&self) -> FleetRequest {
        FleetRequest {
            target: self.to.clone(),
            strategy: self.strategy.clone(),
            options: self.options.to_options(),
        }
    }
}

/// The timeout of a plan: every host of every cluster reads its whole package, a few clusters at a
/// time.
const PLAN_MAX: Duration = Duration::from_mins(15);

/// `fleet plan`.
async fn plan(client: &Client, args: &FleetPlanArgs, output: Output) -> Result<Exit, Error> {
    let plan = fetch_plan(client, &args.to_request(), output).await?;
    output.print_view(&plan, |width| fleet_view::render_plan(&plan, &TimeZone::system(), width))?;
    let is_blocked = cluster_readiness(&plan).any(|it| it == Readiness::Blocked);
    Ok(if plan.ready && !is_blocked { Exit::Done } else { Exit::Refused })
}

async fn fetch_plan(
    client: &Client,
    request: &FleetRequest,
    output: Output,
) -> Result<FleetPlan, Error> {
    // Fail fast on unreachable coordinators, instead of waiting for as long as a plan may take.
    windows::fetch_overview(client).await?;
    output.print_note(
        "Probing every cluster and reading packages through. With many clusters this takes \
         minutes.",
    );
    client
        .fetch_document("FleetPlan", PLAN_MAX, async |channel| {
            fleet_client(channel).plan(to_document(request)).await
        })
        .await
}

fn cluster_readiness(plan: &FleetPlan) -> impl Iterator<Item = Readiness> {
    plan.waves.iter().flat_map(|wave| &wave.clusters).map(|cluster| cluster.readiness)
}

/// `fleet start`: shows the plan, prompts, starts, and watches if requested.
async fn start(
    client: &Client,
    args: &FleetPlanArgs,
    start_args: &StartArgs,
    output: Output,
) -> Result<Exit, Error> {
    if !start_args.yes && !output.is_interactive() {
        let hint = "add `--yes` to start without a question; `grayfin fleet plan` shows the plan";
        return Err(Error::no_terminal(hint));
    }

    let mut request = args.to_request();
    let not_started = |code, why: String| {
        Error::refused(code, format!("no fleet rollout to {} was started", args.to)).cause(why)
    };

    if !start_args.yes {
        // Plan as if `--accept-proof` were given. If it was not, the user is asked below.
        let has_consent = request.options.accept_proof;
        request.options.accept_proof = true;
        let plan = fetch_plan(client, &request, output).await?;
        let text = fleet_view::render_plan(&plan, &TimeZone::system(), output.width());
        output.print_note(&text.render(false));

        if !plan.ready {
            return Err(not_started(Code::WrongState, plan.text));
        }
        if cluster_readiness(&plan).all(|it| it == Readiness::Done) {
            return Ok(Exit::Done);
        }

        if !confirm_plan(&plan, has_consent, output)? {
            return Ok(Exit::Refused);
        }
        request.options.accept_proof = has_consent || plan.proven_on.is_some();
    }

    let start = CampaignStart {
        request_id: start_args.request_id.clone().unwrap_or_else(new_request_id),
        request: Some(to_document(&request)),
    };
    let response = client
        .call(CONTROL_MAX, async |channel| fleet_client(channel).start(start.clone()).await)
        .await?;
    let Ok(id) = response.campaign.parse::<FleetRolloutId>() else {
        let code = Code::from_text(&response.code).unwrap_or(Code::WrongState);
        return Err(not_started(code, response.why));
    };

    output.print_json_or_text(&json!({ "id": id }), || format!("fleet rollout {id} started\n"))?;
    super::notifications::print_failed_channels(client, output).await;
    if start_args.watch {
        return watch(client, Some(&id), output).await;
    }
    output.print_note("`grayfin fleet watch` shows how it goes.");
    Ok(Exit::Done)
}

/// Asks whether to rely on another cluster's proof, unless that is accepted, and whether to start.
fn confirm_plan(plan: &FleetPlan, is_proof_accepted: bool, output: Output) -> Result<bool, Error> {
    // Ask now, rather than when the first cluster that relies on the proof is due.
    if !is_proof_accepted
        && let Some(cluster) = &plan.proven_on
        && !output.confirm_start(&format!("These versions are proven on {cluster}. Continue?"))?
    {
        return Ok(false);
    }
    output.confirm_start("Start this fleet rollout?")
}

/// Fetches the status of a fleet rollout; the newest if none is named.
async fn fetch_status(
    client: &Client,
    id: Option<&FleetRolloutId>,
) -> Result<FleetRolloutStatus, Error> {
    let name = CampaignName { id: id.map(ToString::to_string).unwrap_or_default() };
    client
        .fetch_document("CampaignStatus", READ_MAX, async |channel| {
            fleet_client(channel).status(name.clone()).await
        })
        .await
}

/// `fleet status`.
async fn status(client: &Client, args: &FleetRolloutArg, output: Output) -> Result<Exit, Error> {
    let status = fetch_status(client, args.id.as_ref()).await?;
    output.print_view(&status, |width| {
        let layout = FleetLayout {
            width,
            rows_each: fleet_view::ROWS_EACH,
            later_ms: 0,
            zone: TimeZone::system(),
        };
        fleet_view::render_status(&status, &layout)
    })?;
    Ok(Exit::Done)
}

/// `fleet report`.
async fn report(client: &Client, args: &FleetRolloutArg, output: Output) -> Result<Exit, Error> {
    let status = fetch_status(client, args.id.as_ref()).await?;
    output.print_view(&status, |width| {
        fleet_view::render_report(&status, &TimeZone::system(), width)
    })?;
    Ok(Exit::Done)
}

/// Sends an action to the fleet rollout in progress.
async fn send_action(
    client: &Client,
    action: CampaignAction,
    cluster: Option<&ClusterId>,
    args: &FleetActionArgs,
    output: Output,
) -> Result<Exit, Error> {
    let status = fetch_status(client, None).await?;
    if status.state.is_final() {
        let text = format!("no fleet rollout is under way; the last one, {}, has ended", status.id);
        return Err(Error::refused(Code::WrongState, text)
            .hint("`grayfin fleet start --to VERSION` starts another one"));
    }

    let cluster = cluster.map(ToString::to_string).unwrap_or_default();
    let request = CampaignControl {
        request_id: new_request_id(),
        campaign: status.id.to_string(),
        action: action.into(),
        cluster: cluster.clone(),
        reason: args.reason.clone(),
    };
    let answer = client
        .call(CONTROL_MAX, async |channel| fleet_client(channel).control(request.clone()).await)
        .await?;
    let (name, outcome) = describe_action(action, &cluster);
    ensure_accepted(answer, format!("fleet rollout {}: {name} was refused", status.id))
        .map_err(|error| error.hint("`grayfin fleet status` says where it stands"))?;

    let mut document = json!({ "id": status.id, "action": name, "accepted": true });
    if let Some(fields) = document.as_object_mut().filter(|_| !cluster.is_empty()) {
        fields.insert("cluster".to_owned(), json!(cluster));
    }
    output.print_json_or_text(&document, || format!("Fleet rollout {} {outcome}\n", status.id))?;
    Ok(Exit::Done)
}

/// Returns the reason of an override of `failed-version`.
fn parse_consent(text: &str) -> Result<String, String> {
    let crate::cli::output::Override { gate, reason } = text.parse()?;
    if gate != grayfin_types::plan::FAILED_VERSION {
        return Err("only `failed-version` can be overridden here".to_owned());
    }
    Ok(reason)
}

/// Returns the action's name, and what happens next.
fn describe_action(action: CampaignAction, cluster: &str) -> (&'static str, String) {
    let (name, outcome) = match action {
        CampaignAction::Unspecified => ("nothing", "stays as it is."),
        CampaignAction::Pause => {
            ("pause", "pauses. Hosts that are being upgraded are finished first.")
        }
        CampaignAction::Resume => ("resume", "continues."),
        CampaignAction::Approve => ("approve", "continues with the wave that was waiting."),
        CampaignAction::Skip => return ("skip", format!("leaves {cluster} out.")),
        CampaignAction::Retry | CampaignAction::RetryFailedVersion => {
            return ("retry", format!("takes {cluster} up again."));
        }
        CampaignAction::Stop => (
            "stop",
            "has ended. Hosts that are being upgraded are finished first; then their rollouts \
             pause.",
        ),
    };
    (name, outcome.to_owned())
}

/// The polling interval when there is no terminal.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Watches until the fleet rollout ends or halts.
async fn watch(
    client: &Client,
    id: Option<&FleetRolloutId>,
    output: Output,
) -> Result<Exit, Error> {
    // Without an ID, stay with the fleet rollout that is newest now, even if another starts later.
    let id = match id {
        Some(id) => id.clone(),
        None => fetch_status(client, None).await?.id,
    };

    if output.terminal && !output.json && !output.quiet {
        let poll = async || {
            let status = fetch_status(client, Some(&id)).await;
            client.silence_retries();
            status
        };
        return watch::poll_and_draw(poll, output).await;
    }

    let mut watch_state = FleetWatchState::default();
    tokio::select! {
        result = watch_state.follow(client, &id, output) => result,
        () = wait_for_interrupt() => {
            output.print_note(&detach_message(&id, None));
            Ok(Exit::Interrupted)
        }
    }
}

fn detach_message(id: &FleetRolloutId, state: Option<FleetRolloutState>) -> String {
    let outcome =
        if state == Some(FleetRolloutState::Paused) { "stays paused" } else { "continues" };
    format!(
        "You only stopped watching: fleet rollout {id} {outcome}. `grayfin fleet watch` shows it \
         again."
    )
}

impl WatchTarget for FleetRolloutStatus {
    const NAME: &'static str = "campaign";

    fn draw(&self, size: TerminalSize, silent: Duration) -> Text {
        let layout = |rows_each| FleetLayout {
            width: size.columns.saturating_sub(1),
            rows_each,
            later_ms: millis(silent),
            zone: TimeZone::system(),
        };
        // The more there is to show, the fewer clusters get a row of their own.
        let mut renderings = (1..=fleet_view::ROWS_EACH)
            .rev()
            .map(|rows_each| fleet_view::render_status(self, &layout(rows_each)));
        let fits = |text: &Text| {
            self.exit_code().is_some() || text.terminal_rows(size.columns) <= size.rows
        };
        renderings.find(fits).unwrap_or_else(|| fleet_view::render_status(self, &layout(1)))
    }

    fn exit_code(&self) -> Option<Exit> {
        match self.state {
            FleetRolloutState::Succeeded => Some(Exit::Done),
            FleetRolloutState::Halted => Some(Exit::Halted),
            FleetRolloutState::Incomplete | FleetRolloutState::Stopped => Some(Exit::Refused),
            FleetRolloutState::Checking
            | FleetRolloutState::Running
            | FleetRolloutState::Paused
            | FleetRolloutState::Other => None,
        }
    }

    fn detach_message(&self) -> String {
        detach_message(&self.id, Some(self.state))
    }
}

/// What `fleet watch` has printed, to print changes only.
#[derive(Debug, Default)]
struct FleetWatchState {
    text: String,
    clusters: BTreeMap<ClusterId, (ClusterState, usize)>,
    /// The notification that no coordinator responds was printed.
    has_reported_silence: bool,
}

impl FleetWatchState {
    async fn follow(
        &mut self,
        client: &Client,
        id: &FleetRolloutId,
        output: Output,
    ) -> Result<Exit, Error> {
        loop {
            match fetch_status(client, Some(id)).await {
                Ok(status) => {
                    self.has_reported_silence = false;
                    let changes = self.render_changes(&status, &TimeZone::system());
                    if output.json && !changes.is_empty() {
                        output.print_json(&status)?;
                    } else if !output.json {
                        output.print_result(&changes)?;
                    }
                    if let Some(exit) = status.exit_code() {
                        return Ok(exit);
                    }
                }
                // Retry: the watch does not end just because no coordinator responds.
                Err(error) if error.is_transient() => {
                    if !self.has_reported_silence {
                        self.has_reported_silence = true;
                        output.print_note(SILENCE);
                    }
                }
                Err(error) => return Err(error),
            }
            output.ensure_reader()?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Renders a line for each change.
    fn render_changes(&mut self, status: &FleetRolloutStatus, zone: &TimeZone) -> String {
        let time = format_time(status.at_ms, zone);
        let mut out = String::new();
        for cluster in status.waves.iter().flat_map(|wave| &wave.clusters) {
            let current = (cluster.state, cluster.hosts_done);
            let previous = self.clusters.insert(cluster.cluster.clone(), current);
            let is_initial = previous.is_none() && cluster.state == ClusterState::Waiting;
            if previous != Some(current) && !is_initial {
                let name = &cluster.cluster;
                let label = cluster_label(cluster.state);
                out.push_str(&format!("{time}  {name}: {label}, {}\n", cluster.text));
            }
        }

        if self.text != status.text {
            self.text.clone_from(&status.text);
            out.push_str(&format!("{time}  {}\n", status.text));
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use grayfin_types::{
        fleet::RolloutOptions,
        plan::{CanarySpec, RecoveryPolicy},
    };

    use super::*;
    use crate::cli::tests::fleets::{fleet, large};

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        asked: FleetPlanArgs,
    }

    #[test]
    fn without_options_every_cluster_is_upgraded_as_by_rollout_start() {
        let request = |line: &[&str]| Line::try_parse_from(line).unwrap().asked.to_request();
        let usual = request(&["fleet", "--to", "V2.00.8.12"]);
        assert_eq!((usual.target.as_str(), usual.strategy.as_str()), ("2.00.8.12", ""));
        assert_eq!(usual.options, RolloutOptions::default());
        let other = request(&["fleet", "--to", "3", "--recovery", "allow", "--canary", "off"]);
        assert_eq!(other.options.recovery, Some(RecoveryPolicy::Allow));
        assert_eq!(other.options.canary, CanarySpec::Off);
    }

    #[test]
    fn five_hundred_clusters_fit_a_terminal() {
        for (rows, columns) in [(24, 80), (30, 60), (50, 200)] {
            let text = large().draw(TerminalSize { rows, columns }, Duration::ZERO);
            assert!(text.height() <= rows, "{}", text.render(false));
            assert!(text.render_lines(usize::MAX, false).all(|line| line.len() < columns));
        }
    }

    #[test]
    fn a_line_is_written_when_something_has_changed() {
        let (mut told, mut status) = (FleetWatchState::default(), fleet());
        let first = "\
22:33:20  trade: done, every node runs 2.00.8.12
22:33:20  wave `others`: 0 under way; 1 of 3 clusters on 2.00.8.12
";
        assert_eq!(told.render_changes(&status, &TimeZone::UTC), first);
        assert_eq!(told.render_changes(&status, &TimeZone::UTC), "");
        status.at_ms += 60_000;
        status.waves[1].clusters[0].state = ClusterState::Running;
        "0 of 3 hosts on 2.00.8.12".clone_into(&mut status.waves[1].clusters[0].text);
        let next = "22:34:20  risk: running, 0 of 3 hosts on 2.00.8.12\n";
        assert_eq!(told.render_changes(&status, &TimeZone::UTC), next);
        assert_eq!(status.exit_code(), None);
        status.state = FleetRolloutState::Halted;
        assert_eq!(status.exit_code(), Some(Exit::Halted));
    }
}
