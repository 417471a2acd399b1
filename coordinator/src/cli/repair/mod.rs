//! `rollout repair`: takes one of the ways out that the coordinator lists.
//!
//! It keeps nothing of its own, and judges the way again before each step. So typing it again
//! continues.

mod consents;

use std::time::Duration;

use clap::{Args, builder::TypedValueParser};
use grayfin_coordinator_core::{
    advice::operator_actions::start_agent_remedy, ways_out::workload_overrides,
};
use grayfin_proto::{
    v1::{ControlAction, ControlRequest},
    wire::documents,
};
use grayfin_types::{
    ClusterId, Code, DdbVersion, HostId, RolloutId,
    plan::PlanRequest,
    rollout::{RolloutState, RolloutStatus},
    text::join_names,
    ways_out::{Goal, Outcome, WayKind, WayOut, WayStep, WaysOut, WaysRequest, repair_command},
};
use tokio::time::{Instant, sleep};

use self::consents::{ConsentArgs, Consents};
use crate::cli::{
    abort,
    client::{Client, new_request_id, operator_client},
    control,
    output::{Error, Exit, Output, parse_version},
    placeholders, plan, show,
    text::{Text, Tone},
    watch, ways_out,
};

/// How long a package may take to arrive, and a check that waits to pass.
const WAIT_MAX: Duration = Duration::from_mins(5);

/// An abort may have to start nodes, and to read rows back.
const ABORT_TIMEOUT: Duration = Duration::from_mins(30);

/// A host agent that is connected confirms an acknowledgement at once.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct RepairArgs {
    /// The cluster; not needed if only one needs a repair
    #[arg(env = "GRAYFIN_CLUSTER")]
    cluster: Option<ClusterId>,
    /// The way out; at a terminal you are asked
    #[arg(long, value_parser = way_parser())]
    way: Option<WayKind>,
    /// The version with the fix; if not given, the newest patch that has a package
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    to: Option<String>,
    /// Print every event, instead of the live view or the short log
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    consents: ConsentArgs,
}

fn way_parser() -> impl TypedValueParser<Value = WayKind> {
    clap::builder::PossibleValuesParser::new(WayKind::REPAIRS.map(WayKind::name)).map(|name| {
        WayKind::REPAIRS.into_iter().find(|it| it.name() == name).unwrap_or(WayKind::Other)
    })
}

pub(crate) async fn run(client: &Client, args: &RepairArgs, output: Output) -> Result<Exit, Error> {
    if args.to.is_some() && args.way.is_some_and(|way| way != WayKind::Fix) {
        return Err(Error::usage("`--to` goes only with `--way fix`"));
    }
    let fix = args.to.as_deref().map(str::parse::<DdbVersion>).transpose();
    let fix = fix.map_err(|error| Error::refused(Code::UnknownVersion, error.to_string()))?;

    let cluster = resolve_cluster(client, args).await?;
    let request = WaysRequest {
        fix,
        overrides: args.consents.overridden_checks(),
        edited_files: args.consents.edited_files,
        ..WaysRequest::new(cluster)
    };
    let mut repair =
        Repair { client, output, request, consents: Consents::new(&args.consents, output) };
    let chosen = if args.to.is_some() { Some(WayKind::Fix) } else { args.way };
    let Some(id) = repair.begin(chosen).await? else {
        return repair.print_remaining_work(args.way).await;
    };

    let exit = watch::run(client, Some(&id), args.verbose.then_some(1), true, output).await?;
    // Print the outcome only if the repair is over: the watch has shown any remaining work.
    if exit == Exit::Done {
        repair.request.probe = None;
        if let Some(ways_out) = repair.fetch_ways().await?.filter(|it| it.outcome != Outcome::Open)
        {
            output.print_note(&ways_out.progress);
        }
    }
    Ok(exit)
}

/// Whether an interrupted repair may have started a rollout with this way.
fn is_result_of(status: &RolloutStatus, way: WayKind, fix: Option<&DdbVersion>) -> bool {
    let kind = status.kind();
    let is_repair = !status.repair.is_empty();
    let stops_hosts = !status.from.is_empty();
    match way {
        WayKind::Retry => true,
        WayKind::Restart => kind.is_restart() && !kind.is_isolation(),
        WayKind::Isolate => kind.is_isolation(),
        WayKind::Finish => !is_repair && !kind.is_rollback() && !kind.is_isolation(),
        WayKind::Undo => is_repair && !stops_hosts,
        WayKind::Rollback => kind.is_rollback(),
        WayKind::Fix | WayKind::Forward => {
            kind.is_upgrade() && fix.map_or(is_repair && stops_hosts, |it| *it == status.target)
        }
        WayKind::Stop | WayKind::Acknowledge | WayKind::Other => false,
    }
}

async fn resolve_cluster(client: &Client, args: &RepairArgs) -> Result<ClusterId, Error> {
    if args.cluster.is_none() {
        let hosts = show::fetch_hosts(client).await?;
        let damaged: Vec<&WaysOut> =
            hosts.iter().flat_map(|it| &it.ways_out).filter(|it| it.is_repair()).collect();
        if let [only] = damaged.as_slice() {
            return Ok(only.cluster.clone());
        }
    }
    show::resolve_cluster(client, args.cluster.as_ref(), repair_command).await
}

struct Repair<'a> {
    client: &'a Client,
    output: Output,
    request: WaysRequest,
    consents: Consents<'a>,
}

impl Repair<'_> {
    /// Attaches to a rollout that is under way, or else chooses a way out and takes it. Returns the
    /// rollout to watch, if there is one.
    async fn begin(&mut self, chosen: Option<WayKind>) -> Result<Option<RolloutId>, Error> {
        if let Some(status) = self.unfinished_rollout().await? {
            if status.state == RolloutState::Aborting {
                self.wait_for_abort(&status.id).await?;
            } else if status.kind().controls_nodes()
                && status.state != RolloutState::Halted
                && self.fetch_ways().await?.is_none()
            {
                return self.reattach(status, chosen).await.map(Some);
            }
        }

        let Some(ways_out) = self.fetch_ways().await?.filter(|it| !it.ways.is_empty()) else {
            return Ok(None);
        };
        // `probe` holds the chosen way: the coordinator probes the cluster and package for it.
        self.request.probe = match chosen {
            Some(kind) => self.is_due(&ways_out, kind)?.then_some(kind),
            None if ways_out.is_repair() => Some(
                self.choose(&ways_out)?.ok_or_else(|| Error::unconfirmed("nothing was changed"))?,
            ),
            None if self.consents.can_ask() => self.choose(&ways_out)?,
            None => None,
        };
        if self.request.probe.is_some() { self.take_way(&ways_out).await } else { Ok(None) }
    }

    /// Whether a `--way` has anything to do. Without failed hosts, a fix or rollback would affect
    /// the whole cluster, which is allowed only if the operator can be prompted.
    fn is_due(&self, ways_out: &WaysOut, kind: WayKind) -> Result<bool, Error> {
        let is_too_wide = matches!(kind, WayKind::Fix | WayKind::Forward | WayKind::Rollback)
            && ways_out.failed_hosts.is_empty()
            && !self.consents.can_ask();
        match ways_out.way(kind) {
            Some(way) if is_too_wide && ways_out.is_repair() => {
                let message = "no host has failed, and only at a terminal does this way take the \
                               whole cluster";
                Err(Error::refused(Code::WrongState, message).hint(way.describe()))
            }
            Some(_) => Ok(!is_too_wide),
            None if kind == WayKind::Stop => Ok(ways_out.rollout.is_some()),
            None => Ok(ways_out.is_repair()),
        }
    }

    /// Reports a rollout that is already under way, and returns its ID for watching. Fails if the
    /// chosen way cannot have started that rollout.
    async fn reattach(
        &self,
        status: RolloutStatus,
        chosen: Option<WayKind>,
    ) -> Result<RolloutId, Error> {
        let id = &status.id;
        let is_paused = status.state == RolloutState::Paused;
        let way_back = if is_paused { self.describe_way_back().await } else { None };
        if let Some(way) =
            chosen.filter(|way| !is_result_of(&status, *way, self.request.fix.as_ref()))
        {
            let message =
                format!("rollout {id} has not halted, so `--way {}` does not apply", way.name());
            let hint = way_back.filter(|_| way.goal() == Some(Goal::GoBack)).unwrap_or_else(|| {
                format!(
                    "`grayfin rollout watch {id}` shows it, and `grayfin rollout abort {id}` ends \
                     it"
                )
            });
            return Err(Error::refused(Code::WrongState, message).hint(hint));
        }

        if is_paused {
            self.output.print_note(&format!(
                "Rollout {id} is paused. To continue: `grayfin rollout resume {id}`"
            ));
            way_back.iter().for_each(|text| self.output.print_note(text));
        } else {
            self.output.print_note(&format!("Rollout {id} is under way."));
        }

        let flags = join_names(self.consents.args.plan_flags());
        if !flags.is_empty() {
            self.output.print_warning(&format!(
                "it keeps the options with which it was started, whatever `{flags}` says"
            ));
        }
        Ok(status.id)
    }

    /// The commands that go back, or why there are none.
    async fn describe_way_back(&self) -> Option<String> {
        let request =
            WaysRequest { is_preview: true, ..WaysRequest::new(self.request.cluster.clone()) };
        let preview = self.request_ways(&request).await.ok()??;
        let item = preview.menu().find(|it| it.goal == Goal::GoBack)?;
        Some(item.text(WayOut::describe))
    }

    /// Carries out the chosen way (`request.probe`). Each round fetches the way anew and takes its
    /// first remaining step, until a rollout runs or no step is left.
    async fn take_way(&mut self, initial: &WaysOut) -> Result<Option<RolloutId>, Error> {
        self.output.print_note("Checking the cluster and its packages. This can take a minute.");
        let mut deadline = Instant::now() + WAIT_MAX;
        let mut last_sent = None;
        let chosen = self.request.probe;
        let mut has_taken_last_step = false;
        let mut may_clear_version = true;
        // What the operator saw at the last question, until a step is taken.
        let mut last_shown = self.consents.can_ask().then(|| initial.clone());

        loop {
            let current = self.fetch_ways().await?;
            if let Some(previous) = &last_shown {
                self.ensure_unchanged(previous, current.as_ref())?;
            }
            let Some(current) = current.filter(|current| has_work_left(chosen, initial, current))
            else {
                return Ok(None);
            };

            // An acknowledged host may stay failed until its host agent confirms. Wait for that,
            // instead of acknowledging again.
            if let Some(WayStep::AcknowledgeHost { host, .. }) = &last_sent
                && current.failed_hosts.contains(host)
            {
                pause_or_give_up(deadline, || unconfirmed_host_error(host)).await?;
                continue;
            }
            if has_taken_last_step {
                return Ok(None);
            }

            let way = self.require_chosen_way(initial, &current)?;
            if let Some(why) = &way.package_wait {
                let not_ready =
                    || Error::from_reasons("the package is not ready", std::slice::from_ref(why));
                pause_or_give_up(deadline, not_ready).await?;
                continue;
            }

            let has_prompted = self.consents.obtain(&current.cluster, way)?;
            if has_prompted {
                last_shown = Some(current);
                deadline = Instant::now() + WAIT_MAX;
                continue;
            }
            last_shown = None;

            let Some(step) = way.steps.first() else { return Ok(None) };
            last_sent = Some(step.clone());
            has_taken_last_step = way.steps.len() == 1 && !matches!(step, WayStep::Start(_));
            // Clear a failed version only if the way has announced that in every round.
            may_clear_version &= clears_failed_version(way);
            if let Some(mut request) = self.control_request(step) {
                request.clears_version &= may_clear_version;
                control::request_control(self.client, &request).await?;
            }

            match step {
                WayStep::Continue { rollout, .. } => return Ok(Some(rollout.clone())),
                WayStep::Abort { rollout, .. } => {
                    self.request.overrides.extend(workload_overrides(way));
                    self.finish_abort(rollout, way).await?;
                    deadline = Instant::now() + WAIT_MAX;
                }
                WayStep::Start(request) => match self.start(request).await {
                    Err(error) if error.exit == Exit::Waiting && Instant::now() < deadline => {
                        sleep(POLL_INTERVAL).await;
                    }
                    result => return result.map(Some),
                },
                WayStep::AcknowledgeHost { .. } => deadline = Instant::now() + CONFIRMATION_TIMEOUT,
                WayStep::AcknowledgeLoss { .. } => {}
                WayStep::AddPackage => return Ok(None),
            }
        }
    }

    /// Fails if the rollout or the remaining hosts have changed since the operator was asked.
    /// Withdraws the consent if the title of the chosen way has changed.
    fn ensure_unchanged(
        &mut self,
        previous: &WaysOut,
        current: Option<&WaysOut>,
    ) -> Result<(), Error> {
        let is_same = |ways_out: &&WaysOut| {
            ways_out.rollout == previous.rollout
                && ways_out.remaining_hosts == previous.remaining_hosts
        };
        let Some(current) = current.filter(is_same) else {
            let message = "the situation has changed meanwhile, so nothing was started";
            return Err(Error::refused(Code::WrongState, message)
                .hint(format!("`{}`", repair_command(&previous.cluster))));
        };

        let [old_title, new_title] =
            [previous, current].map(|it| Some(&it.way(self.request.probe?)?.title));
        if old_title != new_title {
            self.consents.withdraw();
        }
        Ok(())
    }

    /// Finds the chosen way (`request.probe`) in `current`, and fails if it cannot be taken. Pins
    /// the version of a fix, so that later rounds use the one that the operator has seen.
    fn require_chosen_way<'a>(
        &mut self,
        initial: &WaysOut,
        current: &'a WaysOut,
    ) -> Result<&'a WayOut, Error> {
        let retry_hint = format!("then `{}` again", repair_command(&current.cluster));
        if let Some(host) =
            current.failed_hosts.iter().find(|host| !initial.failed_hosts.contains(host))
        {
            let message = format!("{host} has failed too, so nothing was started");
            return Err(Error::refused(Code::HostFailed, message)
                .hint(format!("`{}`", repair_command(&current.cluster))));
        }

        let Some(way) = current.ways.iter().find(|way| Some(way.kind) == self.request.probe) else {
            let names = join_names(current.ways.iter().map(|way| way.kind.name()));
            let error = Error::refused(Code::WrongState, "that way is not open now");
            let why = self.request.probe.and_then(|kind| current.unavailable.get(&kind.goal()?));
            return Err(why
                .into_iter()
                .fold(error, Error::cause)
                .hint(format!("choose one of `{names}`")));
        };

        if way.steps.contains(&WayStep::AddPackage) {
            let error =
                Error::refused(Code::PackageMissing, "the package is missing").cause(&way.title);
            let error = error.hint(format!("`grayfin package add FILE`, {retry_hint}"));
            let needs_name = way.kind == WayKind::Fix && self.request.fix.is_none();
            return Err(if needs_name {
                error.hint("`--to VERSION` names a fix that is no patch of this release")
            } else {
                error
            });
        }
        if !way.blockers.is_empty() {
            return Err(
                Error::from_reasons("that way is not possible yet", &way.blockers).hint(retry_hint)
            );
        }

        if let (WayKind::Fix, Some(WayStep::Start(request))) = (way.kind, way.steps.last()) {
            self.request.fix = request.target.parse().ok();
        }
        Ok(way)
    }

    /// Shows the menu of ways, and prompts for one. `None` if the operator chooses nothing.
    fn choose(&self, options: &WaysOut) -> Result<Option<WayKind>, Error> {
        let text = ways_out::draw_menu(options, self.output.width());
        if !self.consents.can_ask() {
            self.output.print_note(&text.render(false));
            let names = join_names(options.ways.iter().map(|way| way.kind.name()));
            return Err(Error::no_terminal(format!(
                "add `--yes`, and `--way` with one of `{names}`"
            )));
        }

        let question = grayfin_language::translate(
            "Which way? Type its number or name, or nothing to change nothing:",
        );
        let mut prompt = format!("{}\n{question} ", text.render(false));
        loop {
            let answer = grayfin_types::text::replace_lookalikes(&self.output.prompt(&prompt)?)
                .trim()
                .to_owned();
            if placeholders::is_declined(&answer) {
                return Ok(None);
            }

            if let Some(item) = options.menu().find(|item| answer == item.number.to_string()) {
                match item.way {
                    Ok(way) => return Ok(Some(self.way_for_goal(options, way))),
                    Err(why) => {
                        prompt = format!("{}\n{question} ", grayfin_language::translate(why));
                    }
                }
                continue;
            }

            let name = answer.trim_start_matches("--way").trim();
            if let Some(way) = options.ways.iter().find(|way| name == way.kind.name()) {
                return Ok(Some(way.kind));
            }
            prompt = format!("{question} ");
        }
    }

    /// Returns the way to a goal that was selected by number. A retry cannot take plan flags, so
    /// with those it is another way than the `listed` one.
    fn way_for_goal(&self, options: &WaysOut, listed: &WayOut) -> WayKind {
        if listed.kind != WayKind::Retry || self.consents.args.plan_flags().is_empty() {
            return listed.kind;
        }
        let other = options.other_ways().find(|way| way.goal == listed.goal);
        other.map_or(WayKind::Finish, |way| way.kind)
    }

    fn control_request(&self, step: &WayStep) -> Option<ControlRequest> {
        let request_for = |action, rollout: &RolloutId| ControlRequest {
            rollout: rollout.to_string(),
            ..control::control_request(action, None)
        };
        let request = match step {
            WayStep::Continue { rollout, is_retry: true } => {
                request_for(ControlAction::Retry, rollout)
            }
            WayStep::Continue { rollout, is_retry: false } => {
                request_for(ControlAction::Resume, rollout)
            }
            WayStep::Abort { rollout, leave_down: false, .. } => {
                request_for(ControlAction::Abort, rollout)
            }
            WayStep::Abort { rollout, leave_down: true, accept_disk_risk } => ControlRequest {
                accept_disk_risk: *accept_disk_risk,
                ..request_for(ControlAction::LeaveDown, rollout)
            },
            WayStep::AcknowledgeLoss { rollout } => {
                request_for(ControlAction::AcknowledgeLoss, rollout)
            }
            WayStep::AcknowledgeHost { host, clears_version, .. } => ControlRequest {
                cluster: self.request.cluster.to_string(),
                clears_version: *clears_version,
                ..control::control_request(ControlAction::AcknowledgeHost, Some(host))
            },
            WayStep::AddPackage | WayStep::Start(_) => return None,
        };

        Some(ControlRequest {
            request_id: new_request_id(),
            reason: self.consents.reason().to_owned(),
            ..request
        })
    }

    async fn finish_abort(&self, id: &RolloutId, way: &WayOut) -> Result<(), Error> {
        let Err(error) = self.wait_for_abort(id).await else { return Ok(()) };
        if way.fallback.is_none() {
            return Err(error);
        }

        // Nodes may have gone down meanwhile.
        let current = self.fetch_ways().await?;
        let fallback = current.as_ref().and_then(|it| it.way(way.kind)?.fallback.as_ref());
        let request = fallback.and_then(|step| self.control_request(step)).ok_or(error)?;
        self.output.print_note("The step has failed again, so the host is left as it is.");
        control::request_control(self.client, &request).await?;
        self.wait_for_abort(id).await
    }

    async fn wait_for_abort(&self, id: &RolloutId) -> Result<(), Error> {
        self.output.print_note(&format!(
            "Ending rollout {id}. If this is interrupted, type the same command again."
        ));
        let status = abort::wait_for_end(self.client, id, ABORT_TIMEOUT, |_| true).await?;
        if status.state.is_final() {
            return Ok(());
        }
        let error = Error::from_reasons(
            format!("rollout {id} has not ended, so nothing was started"),
            &status.waiting,
        );
        Err(error.hint(format!("`grayfin explain {id}` lists what you can do now")))
    }

    async fn start(&self, template: &PlanRequest) -> Result<RolloutId, Error> {
        let request = self.consents.fill(template.clone());
        let (id, response) =
            plan::start_after_scan(self.client, &request, &new_request_id(), "", self.output)
                .await?;
        let id = id.ok_or_else(|| plan::not_started_error(&request, &response.findings))?;
        self.output.print_note(&format!("rollout {id} started"));
        Ok(id)
    }

    async fn unfinished_rollout(&self) -> Result<Option<RolloutStatus>, Error> {
        let mut rollouts = show::fetch_rollouts(self.client).await?.into_iter();
        Ok(rollouts.find(|it| it.cluster == self.request.cluster && !it.state.is_final()))
    }

    async fn fetch_ways(&self) -> Result<Option<WaysOut>, Error> {
        self.request_ways(&self.request).await
    }

    async fn request_ways(&self, request: &WaysRequest) -> Result<Option<WaysOut>, Error> {
        let request = documents::to_document(request);
        self.client
            .fetch_document("WaysOut", plan::PLAN_MAX, async |channel| {
                operator_client(channel).ways_out(request.clone()).await
            })
            .await
    }

    /// Prints what is left to do, for a repair that has no rollout to watch. Fails if the cluster
    /// is unknown, or a rollout still occupies it.
    async fn print_remaining_work(&mut self, chosen: Option<WayKind>) -> Result<Exit, Error> {
        let cluster = self.request.cluster.clone();
        self.ensure_known_and_free(&cluster).await?;

        self.request = WaysRequest::new(cluster.clone());
        let remaining = self.fetch_ways().await?;
        let open = remaining.as_ref().filter(|it| it.outcome == Outcome::Open);
        let wants_back = chosen.and_then(WayKind::goal) == Some(Goal::GoBack)
            && remaining.as_ref().is_some_and(|it| it.ways.is_empty());
        let way_back = if wants_back { self.describe_way_back().await } else { None };

        self.output.print_view(&open, |width| {
            let mut text = Text::default();
            if !open.is_some_and(WaysOut::is_repair) {
                text.line(Tone::Plain, format!("No host of {cluster} needs a repair."));
            }
            match &remaining {
                Some(remaining) if remaining.ways.is_empty() => {
                    text.paragraph(
                        Tone::Plain,
                        "",
                        way_back.as_ref().unwrap_or(&remaining.progress),
                        width,
                    );
                }
                Some(remaining) => ways_out::append(&mut text, remaining, width),
                None => {}
            }
            text
        })?;
        Ok(Exit::Done)
    }

    /// Fails if the cluster is unknown, or a rollout still occupies it.
    async fn ensure_known_and_free(&self, cluster: &ClusterId) -> Result<(), Error> {
        let hosts = show::fetch_hosts(self.client).await?;
        let locks = show::fetch_locks(self.client).await?;
        if !hosts.iter().any(|host| host.clusters.contains(cluster)) {
            return Err(Error::refused(
                Code::NoSuchObject,
                format!("there is no cluster {cluster}"),
            )
            .hint("`grayfin hosts` shows the clusters that are known"));
        }

        let lock_holder =
            locks.into_iter().filter(|it| it.cluster == *cluster).find_map(|it| it.rollout);
        if let Some(id) = self.unfinished_rollout().await?.map(|it| it.id).or(lock_holder) {
            return Err(Error::refused(
                Code::WrongState,
                format!("no repair is possible while rollout {id} has its cluster"),
            )
            .hint(format!("`grayfin explain {id}` lists what you can do now")));
        }
        Ok(())
    }
}

fn clears_failed_version(way: &WayOut) -> bool {
    way.steps.iter().any(|it| matches!(it, WayStep::AcknowledgeHost { clears_version: true, .. }))
}

/// Whether the way that was chosen from `initial` still has something to do.
fn has_work_left(chosen: Option<WayKind>, initial: &WaysOut, current: &WaysOut) -> bool {
    // A way chosen for failed hosts must end with them, or it would take the whole cluster.
    let takes_cluster = initial.failed_hosts.is_empty() || chosen == Some(WayKind::Finish);
    let starts_no_rollout = matches!(chosen, Some(WayKind::Retry | WayKind::Stop));
    takes_cluster || !current.failed_hosts.is_empty() || (current.is_repair() && starts_no_rollout)
}

/// Sleeps until the next poll. Past the deadline, fails with `error` and the exit code of a wait.
async fn pause_or_give_up(deadline: Instant, error: impl FnOnce() -> Error) -> Result<(), Error> {
    if Instant::now() > deadline {
        return Err(Error { exit: Exit::Waiting, ..error() });
    }
    sleep(POLL_INTERVAL).await;
    Ok(())
}

fn unconfirmed_host_error(host: &HostId) -> Error {
    let message = format!("{host} stays failed until its host agent confirms");
    Error::refused(Code::AgentMissing, message).hint(start_agent_remedy(host))
}
