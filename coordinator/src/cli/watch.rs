//! `rollout watch`: a live view on a terminal; elsewhere a log. It reads every event exactly once
//! and in order, across coordinator failovers, until the final one.

mod pause;
pub(super) mod short_log;
mod short_text;

use std::{pin::pin, time::Duration};

use grayfin_coordinator_core::status_view::describe_canary;
use grayfin_proto::{
    net::client::ConnectError,
    v1::{Document, Empty, WatchRequest},
};
use grayfin_types::{
    Code, RolloutId,
    events::{Event, EventBody},
    rollout::{RolloutState, RolloutStatus},
    status_view::{HostGroup, RolloutHealth, StatusView},
    text::{format_duration, millis},
};
use jiff::tz::TimeZone;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::Streaming;

use self::short_log::{Line, ShortLog};
use crate::{
    cli::{
        client::{Client, code_of, prefix_address, status_chain},
        output::{Error, Exit, Output, WIDTH},
        show,
        status_view::{self, StatusLayout, draw_rollout},
        text::{Screen, TerminalSize, Text, Tone, format_time},
    },
    event_text::{describe_event, join_waits},
};

/// The timeout for opening a stream; then the next coordinator is tried.
const OPEN_MAX: Duration = Duration::from_secs(6);

/// The delay between two passes over all coordinators.
const NEXT_ROUND: Duration = Duration::from_millis(500);

/// The user is warned at this interval while no coordinator is reachable.
const TELL_AFTER: Duration = Duration::from_secs(5);

/// After this long, a line repeats what the rollout still does or waits for.
const LINE_AGE: Duration = Duration::from_mins(1);

/// The delay after a status query for that line has failed.
const REMINDER_RETRY: Duration = Duration::from_secs(3);

/// The warning shown when no coordinator responds.
pub(super) const SILENCE: &str = "No coordinator answers. A host that is being upgraded comes up \
                                  automatically; no other host is stopped. `grayfin coordinators` \
                                  says how to start one.";

/// The timeout for a status query between events, which matter more.
const NEWS_MAX: Duration = Duration::from_secs(2);

/// Watches until the rollout ends; with `until_halt`, and always in a live view, until it halts.
pub(crate) async fn run(
    client: &Client,
    id: Option<&RolloutId>,
    from: Option<u64>,
    until_halt: bool,
    output: Output,
) -> Result<Exit, Error> {
    let id = match id {
        Some(id) => id.clone(),
        None => {
            let newest = show::fetch_rollout(client, None).await?.id;
            show::print_halted(client, &newest, output).await;
            newest
        }
    };
    if output.terminal && !output.json && !output.quiet && from.is_none() {
        return run_live(client, &id, output).await;
    }

    let until_halt = until_halt || (output.terminal && !output.json);
    let format = EventFormat::new(output, from.is_none());
    let mut reader = EventReader {
        client,
        id: id.clone(),
        next_seq: from.unwrap_or(1).max(1),
        unreachable_since: None,
        knows_coordinators: false,
        until_halt,
        state: None,
        format,
    };
    let state = tokio::select! {
        state = reader.read() => state?,
        () = wait_for_interrupt() => {
            output.print_note(&detach_message(&id, reader.state));
            return Ok(Exit::Interrupted);
        }
    };

    if !output.json
        && let Ok(Ok(status)) = timeout(OPEN_MAX, show::fetch_rollout(client, Some(&id))).await
    {
        let text = draw_rollout(&status, StatusLayout::full(output.width()));
        output.print_raw(&format!("\n{}", text.render(output.colour)))?;
    }
    Ok(exit_code_for(state))
}

/// Maps the rollout's last observed state to an exit code.
const fn exit_code_for(state: RolloutState) -> Exit {
    match state {
        RolloutState::Succeeded => Exit::Done,
        RolloutState::Halted => Exit::Halted,
        RolloutState::Staging
        | RolloutState::Running
        | RolloutState::Paused
        | RolloutState::Aborting
        | RolloutState::Verifying
        | RolloutState::Incomplete
        | RolloutState::Aborted
        | RolloutState::Failed => Exit::Refused,
    }
}

/// Resolves on CTRL-C.
pub(super) async fn wait_for_interrupt() {
    if tokio::signal::ctrl_c().await.is_err() {
        // No handler could be installed, so the signal terminates the process by default.
        std::future::pending::<()>().await;
    }
}

/// The message after CTRL-C: the rollout is unaffected.
fn detach_message(id: &RolloutId, state: Option<RolloutState>) -> String {
    let outcome = match state {
        Some(RolloutState::Paused) => "stays paused",
        Some(RolloutState::Halted) => "stays halted",
        Some(_) | None => "continues",
    };
    format!(
        "You only closed the view: rollout {id} {outcome}. `grayfin rollout watch {id}` shows it \
         again."
    )
}

/// Whether a rollout is halted with no work still in progress.
fn is_halted(status: &RolloutStatus) -> bool {
    let health = status.situation.as_ref().map(|situation| situation.rollout_health);
    status.state == RolloutState::Halted && health.is_none_or(|it| it == RolloutHealth::Halted)
}

/// Streams a rollout's events, and resumes at another coordinator after a failover.
struct EventReader<'a> {
    client: &'a Client,
    id: RolloutId,
    next_seq: u64,
    unreachable_since: Option<Instant>,
    knows_coordinators: bool,
    until_halt: bool,
    /// The state from the last state event; `None` until one is read.
    state: Option<RolloutState>,
    format: EventFormat,
}

impl EventReader<'_> {
    async fn read(&mut self) -> Result<RolloutState, Error> {
        loop {
            for address in self.client.candidates() {
                match self.open(&address).await? {
                    Ok(stream) => {
                        self.unreachable_since = None;
                        self.discover_coordinators(&address).await;
                        if let Some(state) = self.follow(stream).await? {
                            return Ok(state);
                        }
                    }
                    Err(why) => self.warn_unreachable(&address, &why),
                }
            }
            self.format.output.ensure_reader()?;
            sleep(NEXT_ROUND).await;
        }
    }

    /// Discovers the other coordinators, once: the current one may fail a moment later.
    async fn discover_coordinators(&mut self, address: &str) {
        if self.knows_coordinators {
            return;
        }
        let Ok(mut operator) = self.client.operator_at(address) else { return };
        if let Ok(Ok(response)) = timeout(OPEN_MAX, operator.coordinators(Empty {})).await {
            self.knows_coordinators = true;
            let coordinators = response.into_inner().coordinators;
            self.client
                .learn_addresses(coordinators.into_iter().map(|coordinator| coordinator.address));
        }
    }

    /// Opens a stream. The inner error may be specific to this coordinator.
    async fn open(&self, address: &str) -> Result<Result<Streaming<Document>, String>, Error> {
        let mut operator = self.client.operator_at(address)?;
        let request = WatchRequest { rollout: self.id.to_string(), from: self.next_seq };
        match timeout(OPEN_MAX, operator.watch(request)).await {
            Err(_) => Ok(Err("no answer in time".to_owned())),
            Ok(Ok(stream)) => Ok(Ok(stream.into_inner())),
            Ok(Err(status)) => Ok(Err(self.reason_to_retry(&status).await?)),
        }
    }

    /// Says why a coordinator opened no stream. Fails if trying again cannot help.
    async fn reason_to_retry(&self, status: &tonic::Status) -> Result<String, Error> {
        match code_of(status) {
            Some(code @ (Code::BadRequest | Code::NotAllowed)) => {
                Err(Error::refused(code, status.message()))
            }
            // A coordinator that has just restarted may not know the rollout yet; the leader
            // decides.
            Some(Code::NoSuchObject) => {
                self.try_fetch_status().await?;
                Ok("does not know this rollout yet".to_owned())
            }
            Some(_) | None => {
                // Waiting does not fix a wrong address or certificate. A regular query returns
                // the error with its remedy.
                let is_permanent =
                    ConnectError::find_in_chain(status).is_some_and(ConnectError::is_permanent);
                if is_permanent && !self.knows_coordinators {
                    show::fetch_rollout(self.client, Some(&self.id)).await?;
                }
                Ok(status_chain(status))
            }
        }
    }

    /// Reads a stream to its end. `None` if it broke off before the final event.
    async fn follow(
        &mut self,
        mut stream: Streaming<Document>,
    ) -> Result<Option<RolloutState>, Error> {
        let mut tick = interval(Duration::from_secs(1));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let message = tokio::select! {
                // An event that has arrived may end a wait that seems due.
                biased;
                message = stream.message() => message,
                _ = tick.tick() => {
                    self.format.print_due_waits()?;
                    if self.poll_status().await? {
                        return Ok(Some(RolloutState::Halted));
                    }
                    self.format.output.ensure_reader()?;
                    continue;
                }
            };

            let document = match message {
                Ok(Some(document)) => document,
                Ok(None) => return self.check_finished().await,
                Err(_) => return Ok(None),
            };
            let event: Event = super::names::read_document("Event", Some(&document))?;
            if event.seq.0 < self.next_seq {
                continue;
            }
            if event.seq.0 > self.next_seq {
                // A gap in the sequence: drop this stream, and resume from `next` on a new one.
                return Ok(None);
            }

            self.next_seq = event.seq.next().0;
            self.format.print_event(&event, &document)?;
            if let EventBody::State { state } = &event.body {
                self.state = Some(*state);
                if state.is_final() {
                    return Ok(Some(*state));
                }
            }
        }
    }

    /// Periodically prints what the rollout still waits for. Returns whether it is halted and that
    /// ends the watch. A failed query is retried later.
    async fn poll_status(&mut self) -> Result<bool, Error> {
        // A watcher that starts mid-stream has not seen an earlier halt event.
        let checks_halt =
            self.until_halt && matches!(self.state, None | Some(RolloutState::Halted));
        if !checks_halt && !self.format.is_reminder_due() {
            return Ok(false);
        }

        let result = timeout(NEWS_MAX, show::fetch_rollout(self.client, Some(&self.id))).await;
        // A status that is ahead of the events shown so far would mislead.
        let status = result.ok().and_then(Result::ok);
        let status = status.filter(|status| status.last_seq.next().0 == self.next_seq);
        if checks_halt && status.as_ref().is_some_and(|it| is_halted(it) && !it.stale) {
            return Ok(true);
        }
        if self.format.is_reminder_due() {
            self.format.print_reminder(status.as_ref())?;
        }
        Ok(false)
    }

    /// Handles a stream that ended without a final event: either `--from` is beyond that event, or
    /// the coordinator stopped.
    async fn check_finished(&self) -> Result<Option<RolloutState>, Error> {
        let status = self.try_fetch_status().await?;
        let final_status = status.filter(|it| it.state.is_final() && it.last_seq.0 < self.next_seq);
        Ok(final_status.map(|status| status.state))
    }

    /// Fetches the rollout's status. `None` on a transient error, such as during a leader election.
    async fn try_fetch_status(&self) -> Result<Option<RolloutStatus>, Error> {
        match show::fetch_rollout(self.client, Some(&self.id)).await {
            Ok(status) => Ok(Some(status)),
            Err(error) if error.is_transient() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn warn_unreachable(&mut self, address: &str, why: &str) {
        let since = *self.unreachable_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= TELL_AFTER {
            self.unreachable_since = Some(Instant::now());
            self.format.output.print_note(&format!("{SILENCE} {}", prefix_address(address, why)));
        }
    }
}

/// Output options of `rollout watch`.
struct EventFormat {
    output: Output,
    zone: TimeZone,
    /// When the status is next queried for a reminder.
    reminder_at: Instant,
    /// The last canary text printed, to deduplicate events that read the same.
    canary: String,
    /// `None` if every event is printed.
    short_log: Option<ShortLog>,
    /// The time of the newest event, and when it arrived. This machine's wall clock may differ
    /// from the coordinator's.
    newest: (u64, Instant),
}

impl EventFormat {
    fn new(output: Output, is_short: bool) -> Self {
        Self {
            output,
            zone: TimeZone::system(),
            reminder_at: Instant::now() + LINE_AGE,
            canary: String::new(),
            short_log: (is_short && !output.json && !output.quiet).then(ShortLog::default),
            newest: (0, Instant::now()),
        }
    }

    fn print_lines(&mut self, lines: &[Line]) -> Result<(), Error> {
        for line in lines {
            self.reminder_at = Instant::now() + LINE_AGE;
            self.output.print_result(&format!("{}\n", short_line(line, &self.zone)))?;
        }
        Ok(())
    }

    fn print_due_waits(&mut self) -> Result<(), Error> {
        let Some(log) = &mut self.short_log else { return Ok(()) };
        let (at_ms, arrived_at) = self.newest;
        let lines = log.due_lines(at_ms.saturating_add(millis(arrived_at.elapsed())));
        self.print_lines(&lines)
    }

    /// `--json` prints the `document` as it came, so that its hash can be checked.
    fn print_event(&mut self, event: &Event, document: &Document) -> Result<(), Error> {
        if let Some(log) = &mut self.short_log {
            self.newest = (event.at_ms, Instant::now());
            let lines = log.push(event);
            return self.print_lines(&lines);
        }

        if matches!(event.body, EventBody::Waiting { .. }) {
            self.reminder_at = Instant::now() + LINE_AGE;
        }
        if self.output.json {
            return self.output.print_json_line(&String::from_utf8_lossy(&document.json));
        }
        if self.output.quiet && !is_major(&event.body) {
            return Ok(());
        }

        if let EventBody::Canary { canary } = &event.body {
            let text = describe_canary(canary);
            if text == self.canary {
                return Ok(());
            }
            self.canary = text;
        }
        self.output.print_result(&format!("{}\n", event_line(event, &self.zone)))
    }

    /// Whether it is time to query the rollout's progress.
    fn is_reminder_due(&self) -> bool {
        !self.output.json && !self.output.quiet && Instant::now() >= self.reminder_at
    }

    /// Prints the progress of the current wait, or in the short log of the current step.
    fn print_reminder(&mut self, status: Option<&RolloutStatus>) -> Result<(), Error> {
        self.reminder_at = Instant::now() + status.map_or(REMINDER_RETRY, |_| LINE_AGE);
        let Some(status) = status else { return Ok(()) };
        let view = status_view::from_status(status);
        match &mut self.short_log {
            Some(log) => log.on_reminder(view.at_ms),
            None if view.waits.is_empty() || status.stale => return Ok(()),
            None => {}
        }
        if status.stale {
            self.output.print_note(status_view::STALE);
        }
        self.output.print_result(&format!(
            "{}\n",
            reminder_line(status, &view, self.short_log.is_some(), &self.zone)
        ))
    }
}

/// The interval between polls, and between redraws while a response is pending.
const NEXT_DRAWING: Duration = Duration::from_secs(1);

/// The final view has rows for at least this many hosts, even if the terminal then scrolls.
const HOSTS_AT_END: usize = 10;

/// A failover takes a few seconds. The user is warned after this long without a response.
const STALE_AFTER: Duration = Duration::from_secs(5);

/// A status that the live view can draw.
pub(crate) trait WatchTarget {
    /// Its display name.
    const NAME: &'static str;

    /// Draws it for a terminal of this size; `silent` is the age of the response. The final view is
    /// not truncated.
    fn draw(&self, size: TerminalSize, silent: Duration) -> Text;

    /// The exit code, if there is nothing more to watch.
    fn exit_code(&self) -> Option<Exit>;

    /// The message shown after CTRL-C.
    fn detach_message(&self) -> String;
}

/// Shows a rollout until it ends or halts. At a planned pause, whoever started it is asked.
async fn run_live(client: &Client, id: &RolloutId, output: Output) -> Result<Exit, Error> {
    loop {
        let question = parking_lot::Mutex::new(None);
        let fetch = async || {
            let status = show::fetch_rollout(client, Some(id)).await;
            client.silence_retries();
            let status = status?;
            let asks = pause::is_due(client, &status);
            *question.lock() = asks.then(|| status.clone());
            Ok(LiveRollout { status, asks })
        };
        let exit = poll_and_draw(fetch, output).await?;
        let Some(paused) = question.into_inner().filter(|_| exit == Exit::Waiting) else {
            return Ok(exit);
        };

        let exit = tokio::select! {
            continues = pause::ask(client, &paused, output) => match continues? {
                true => continue,
                false => Exit::Waiting,
            },
            () = wait_for_interrupt() => Exit::Interrupted,
        };
        output.print_note(&format!(
            "\nRollout {id} stays paused. `grayfin rollout resume {id} --watch` continues it."
        ));
        return Ok(exit);
    }
}

struct LiveRollout {
    status: RolloutStatus,
    /// A question follows this view.
    asks: bool,
}

impl WatchTarget for LiveRollout {
    const NAME: &'static str = RolloutStatus::NAME;

    fn draw(&self, size: TerminalSize, age: Duration) -> Text {
        if self.asks {
            return status_view::draw_pause(
                &self.status,
                size.columns.saturating_sub(1),
                size.rows,
            );
        }
        self.status.draw(size, age)
    }

    fn exit_code(&self) -> Option<Exit> {
        self.asks.then_some(Exit::Waiting).or_else(|| self.status.exit_code())
    }

    fn detach_message(&self) -> String {
        self.status.detach_message()
    }
}

/// Polls, and draws each response over the previous one.
pub(crate) async fn poll_and_draw<S: WatchTarget>(
    fetch: impl AsyncFn() -> Result<S, Error>,
    output: Output,
) -> Result<Exit, Error> {
    let mut interrupt = pin!(wait_for_interrupt());
    let first = tokio::select! {
        first = fetch() => first?,
        () = &mut interrupt => return Ok(Exit::Interrupted),
    };

    let mut target = first;
    let mut fetched_at = Instant::now();
    let mut screen = Screen::default();
    loop {
        let size = Screen::size();
        let text = draw_with_footer(&target, size, fetched_at.elapsed());
        if let Some(exit) = target.exit_code() {
            output.print_raw(&screen.render_final(&text, size, output.colour))?;
            return Ok(exit);
        }
        output.print_raw(&screen.render_frame(&text, size, output.colour))?;

        let mut next_poll = pin!(async {
            sleep(NEXT_DRAWING).await;
            fetch().await
        });
        let result = loop {
            tokio::select! {
                next_poll = &mut next_poll => break next_poll,
                () = &mut interrupt => {
                    output.print_note(&format!("\n{}", target.detach_message()));
                    return Ok(Exit::Interrupted);
                }
                () = sleep(NEXT_DRAWING * 2) => {
                    let size = Screen::size();
                    let text = draw_with_footer(&target, size, fetched_at.elapsed());
                    output.print_raw(&screen.render_frame(&text, size, output.colour))?;
                }
            }
        };

        match result {
            Ok(latest) => (target, fetched_at) = (latest, Instant::now()),
            // Retry: an unreachable coordinator does not end the view.
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error),
        }
    }
}

/// Draws the target with the live view's footer.
fn draw_with_footer<S: WatchTarget>(target: &S, size: TerminalSize, age: Duration) -> Text {
    if target.exit_code().is_some() {
        // The prompt comes below.
        return target
            .draw(TerminalSize { rows: size.rows.saturating_sub(1), ..size }, Duration::ZERO);
    }

    let mut footer = Text::default();
    if age >= STALE_AFTER {
        footer.paragraph(Tone::Wait, "", SILENCE, size.columns.saturating_sub(1).min(WIDTH));
    }
    footer.line(Tone::Faint, format!("CTRL-C ends this view, not the {}.", S::NAME));

    // Reserve one line for the cursor, and one between body and footer.
    let rows = size.rows.saturating_sub(footer.height() + 2);
    let mut text = target.draw(TerminalSize { rows, ..size }, age);
    text.truncate(rows, size.columns);
    text.blank_line();
    text.append(footer);
    text
}

impl WatchTarget for RolloutStatus {
    const NAME: &'static str = "rollout";

    fn draw(&self, size: TerminalSize, age: Duration) -> Text {
        let width = size.columns.saturating_sub(1);
        let layout =
            StatusLayout { width, hosts_max: usize::MAX, later_ms: millis(age), full: false };
        let full_view = draw_rollout(self, layout);
        if full_view.terminal_rows(size.columns) <= size.rows {
            return full_view;
        }

        let is_final = self.exit_code().is_some();
        let hosts_min = if is_final { HOSTS_AT_END } else { 1 };
        // A host may take several lines.
        let mut shorter_views = (hosts_min..size.rows)
            .rev()
            .map(|hosts_max| draw_rollout(self, StatusLayout { hosts_max, ..layout }));
        let fitting_view = shorter_views.find(|text| text.terminal_rows(size.columns) <= size.rows);
        fitting_view.unwrap_or_else(|| {
            let mut text = draw_rollout(self, StatusLayout { hosts_max: hosts_min, ..layout });
            if !is_final {
                text.truncate(size.rows.saturating_sub(1), size.columns);
                text.line(Tone::Wait, format!("… `grayfin explain {}` says more", self.id));
            }
            text
        })
    }

    fn exit_code(&self) -> Option<Exit> {
        // A follower may not know yet that the rollout was resumed.
        let is_over = self.state.is_final() || is_halted(self) && !self.stale;
        is_over.then(|| exit_code_for(self.state))
    }

    fn detach_message(&self) -> String {
        detach_message(&self.id, Some(self.state))
    }
}

/// Formats an event as one line, without a newline.
pub(crate) fn event_line(event: &Event, zone: &TimeZone) -> String {
    format!("{} {:>4}  {}", format_time(event.at_ms, zone), event.seq.0, describe_event(event))
}

/// Formats a line that stands between events.
fn unnumbered_line(at_ms: u64, text: &str, zone: &TimeZone) -> String {
    format!("{} {:>4}  {text}", format_time(at_ms, zone), "")
}

pub(crate) fn short_line(line: &Line, zone: &TimeZone) -> String {
    let seq = line.seq.map(|seq| seq.0.to_string()).unwrap_or_default();
    format!("{} {seq:>4}  {}", format_time(line.at_ms, zone), line.text)
}

/// Formats what a rollout still does or waits for, or why it is still halted.
pub(crate) fn reminder_line(
    status: &RolloutStatus,
    view: &StatusView,
    is_short: bool,
    zone: &TimeZone,
) -> String {
    if view.waits.is_empty() {
        let host = view.hosts.iter().find(|it| it.group == HostGroup::InProgress);
        let step = host.map(|it| format!("{}: {}", it.host, it.step));
        return unnumbered_line(view.at_ms, step.as_ref().unwrap_or(&view.now), zone);
    }

    let is_halted = view.rollout_health == RolloutHealth::Halted;
    let since_ms = status.waiting_since_ms;
    let duration = since_ms.map(|since_ms| format_duration(view.at_ms.saturating_sub(since_ms)));
    let label = match (is_halted, duration) {
        (true, Some(duration)) => format!("halted for {duration}"),
        (true, None) => "still halted".to_owned(),
        (false, Some(duration)) => format!("has waited for {duration}"),
        (false, None) => "still waits".to_owned(),
    };

    if is_short && status.state != RolloutState::Halted {
        let text = short_text::fit_waits(&view.waits, |waits| format!("{label}: {waits}"));
        return unnumbered_line(view.at_ms, &text, zone);
    }

    let help = if is_halted {
        format!("; `grayfin explain {}` says what you can do", status.id)
    } else {
        String::new()
    };
    unnumbered_line(view.at_ms, &format!("{label}: {}{help}", join_waits(&view.waits)), zone)
}

/// Whether an event is shown with `--quiet`.
fn is_major(body: &EventBody) -> bool {
    matches!(
        body,
        EventBody::Started { .. }
            | EventBody::Granted { .. }
            | EventBody::Released { .. }
            | EventBody::Skipped { .. }
            | EventBody::Operator { .. }
            | EventBody::State { .. }
            | EventBody::FinalVerification { .. }
    )
}

#[cfg(test)]
mod tests {
    use grayfin_types::{Seq, rollout::CanaryStatus};

    use super::*;
    use crate::cli::tests::{hundred, running};

    fn shown(json: bool, quiet: bool) -> EventFormat {
        let output = Output { json, quiet, terminal: false, colour: false };
        EventFormat::new(output, false)
    }

    #[test]
    fn the_wait_reminder_comes_due_regardless_of_other_events() {
        for (json, quiet, asks) in
            [(false, false, true), (true, false, false), (false, true, false)]
        {
            let mut shown = shown(json, quiet);
            assert!(!shown.is_reminder_due(), "it has just begun");
            shown.reminder_at = Instant::now();
            assert_eq!(shown.is_reminder_due(), asks);
            shown.print_reminder(None).unwrap();
            assert!(!shown.is_reminder_due(), "it has just been asked for");
        }
        let mut shown = shown(false, true);
        let mut take = |body| {
            shown.reminder_at = Instant::now();
            let event = Event {
                rollout: RolloutId::new("4f1c").unwrap(),
                seq: Seq(1),
                at_ms: 1,
                by: "coordinator".to_owned(),
                cert_serial: String::new(),
                body,
                previous: String::new(),
                hash: String::new(),
            };
            shown
                .print_event(&event, &grayfin_proto::wire::documents::to_document(&event))
                .unwrap();
            Instant::now() >= shown.reminder_at
        };
        assert!(
            take(EventBody::Canary { canary: CanaryStatus::default() }),
            "it says nothing of waits"
        );
        assert!(!take(EventBody::Waiting { reasons: Vec::new() }));
    }

    #[test]
    fn the_exit_code_tells_an_end_from_a_halt() {
        assert_eq!(exit_code_for(RolloutState::Succeeded), Exit::Done);
        assert_eq!(exit_code_for(RolloutState::Halted), Exit::Halted);
        assert_eq!(exit_code_for(RolloutState::Aborted), Exit::Refused);
    }

    #[test]
    fn leaving_a_watch_does_not_claim_that_a_halted_rollout_continues() {
        let id = RolloutId::new("4f1c").unwrap();
        for (state, words) in [
            (None, "rollout 4f1c continues."),
            (Some(RolloutState::Running), "rollout 4f1c continues."),
            (Some(RolloutState::Paused), "rollout 4f1c stays paused."),
            (Some(RolloutState::Halted), "rollout 4f1c stays halted."),
        ] {
            assert!(detach_message(&id, state).contains(words), "{state:?}");
        }
    }

    fn drawn(status: &RolloutStatus, size: TerminalSize, silent: Duration) -> Vec<String> {
        draw_with_footer(status, size, silent).render_lines(size.columns, false).collect()
    }

    #[test]
    fn the_watch_screen_fits_any_terminal_and_says_that_quitting_stops_nothing() {
        for (rows, columns) in [(24, 60), (24, 80), (50, 200)] {
            for status in [running(), hundred()] {
                let lines = drawn(&status, TerminalSize { rows, columns }, Duration::ZERO);
                assert!(lines.len() < rows, "{lines:#?}");
                assert!(lines.iter().all(|line| line.len() < columns), "{lines:#?}");
                assert!(lines.iter().any(|line| line.contains("upgrading")), "{lines:#?}");
                assert_eq!(lines.last().unwrap(), "CTRL-C ends this view, not the rollout.");
            }
        }
    }

    #[test]
    fn long_names_of_hosts_hide_nothing() {
        let mut status = hundred();
        for host in &mut status.situation.as_mut().unwrap().hosts {
            host.host =
                format!("{}.dolphindb.shanghai.trade.example.com", host.host).parse().unwrap();
        }
        for columns in [60, 80] {
            let lines = drawn(&status, TerminalSize { rows: 24, columns }, Duration::ZERO);
            assert!(lines.len() < 24 && lines.len() > 16, "{lines:#?}");
            assert!(lines.iter().all(|line| line.len() < columns), "{lines:#?}");
            let text = lines.join("\n");
            assert!(text.contains("db62.dolphindb") && text.contains("about 3 min"), "{text}");
        }
    }

    #[test]
    fn a_truncated_watch_screen_points_to_explain() {
        let lines = drawn(&running(), TerminalSize { rows: 10, columns: 60 }, Duration::ZERO);
        assert!(lines.len() < 10 && lines[0].contains("upgrading db3"), "{lines:#?}");
        assert!(
            lines.iter().any(|line| line == "… `grayfin explain 4f1c` says more"),
            "{lines:#?}"
        );
    }

    #[test]
    fn a_hundred_hosts_do_not_push_a_halt_off_the_screen() {
        let mut status = hundred();
        status.state = RolloutState::Halted;
        status.situation.as_mut().unwrap().rollout_health = RolloutHealth::Halted;
        assert_eq!(status.exit_code(), Some(Exit::Halted));
        let lines = drawn(&status, TerminalSize { rows: 24, columns: 80 }, Duration::ZERO);
        assert!(lines.len() < 24, "{lines:#?}");
        assert!(lines.iter().any(|line| line.contains(" more hosts: ")), "{lines:#?}");
        status.stale = true;
        assert_eq!(status.exit_code(), None, "somebody may have had it continue");
    }

    #[test]
    fn a_silent_coordinator_is_named_and_nobody_fears_for_the_host() {
        let lines =
            drawn(&running(), TerminalSize { rows: 24, columns: 80 }, STALE_AFTER).join("\n");
        assert!(lines.contains("No coordinator answers. A host that is being"), "{lines}");
    }
}
