//! A fleet's declared settings and freezes, and the resulting maintenance windows.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use grayfin_proto::{
    MESSAGE_MAX,
    cli::input::{self, Moment},
    v1::{Empty, FleetSettings, FreezeRequest, fleet_client::FleetClient},
    wire::documents::{self, REQUEST_MAX},
};
use grayfin_types::{
    ClusterId, Code,
    fleet::{ClusterInfo, FleetConfig, FleetOverview, Strategy, Wave},
    text::{format_bytes, format_duration, pluralize},
    windows::{self, Selector, Span},
};
use jiff::{Timestamp, tz::TimeZone};
use serde_json::json;
use tonic::transport::Channel;

use crate::cli::{
    client::{CONTROL_MAX, Client, new_request_id},
    fleet_view::format_names,
    output::{Error, Exit, Output, ensure_accepted},
    show::READ_MAX,
    text::{TableRow, Text, Tone, format_day_time, zone_note},
};
use crate::fleet::review::{self, Change, Review};

#[derive(Debug, Subcommand)]
pub(crate) enum FreezeCommand {
    /// Forbid upgrades for some time, also in maintenance windows
    Add {
        /// When it begins: `now`, `2026-12-24`, `2026-12-24T18:00`, with `+08:00` behind it in
        /// another zone than this machine's
        #[arg(long, value_name = "TIME", default_value = "now", value_parser = TimeArg::parse_start)]
        from: TimeArg,
        /// When it ends; a day counts whole
        #[arg(long, value_name = "TIME", value_parser = TimeArg::parse_end)]
        until: TimeArg,
        /// The reason; everybody whose upgrade waits for this freeze sees it
        #[arg(long)]
        reason: String,
        /// Only clusters with these labels, such as `env=prod,region=sh`
        #[arg(long, value_name = "LABEL=VALUE", default_value = "", hide_default_value = true, value_parser = input::parse_selector)]
        select: Selector,
    },
    /// List freezes that have not ended
    List,
    /// End one now
    End {
        /// Its number
        id: u64,
        /// The reason
        #[arg(long, default_value = "")]
        reason: String,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum WindowCommand {
    /// Show when hosts may be stopped next
    Next {
        /// Only this cluster, with more than one window
        cluster: Option<ClusterId>,
    },
}

pub(super) fn fleet_client(channel: Channel) -> FleetClient<Channel> {
    FleetClient::new(channel).max_decoding_message_size(MESSAGE_MAX)
}

#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// The file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show what would change; changes nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before a cluster loses its windows, a partner, a freeze or an approval
    #[arg(short, long)]
    yes: bool,
}

/// `fleet apply`.
pub(super) async fn apply(
    client: &Client,
    args: &ApplyArgs,
    output: Output,
) -> Result<Exit, Error> {
    let file = &args.file;
    let (settings, file_warnings) =
        crate::fleet::file::read(file).map_err(|e| Error::from_chain(Exit::Usage, &e))?;
    let request = build_apply_request(file, &settings)?;
    let overview = fetch_overview(client).await?;
    crate::fleet::file::check_new_calendars(file, &settings, &overview.settings)
        .map_err(|e| Error::from_chain(Exit::Usage, &e))?;

    let mut review = review::review(&settings, &overview);
    review.warnings.splice(..0, file_warnings);
    if args.dry_run {
        output.print_view(&review, |width| draw_changes(&review.changes, width))?;
        review.warnings.iter().for_each(|text| output.print_warning(text));
        return Ok(Exit::Done);
    }

    confirm_changes(&review, args, output)?;

    let response = client
        .call(CONTROL_MAX, async |channel| fleet_client(channel).apply(request.clone()).await)
        .await?;
    ensure_accepted(response, format!("`{}` was refused", file.display()))?;

    if review != Review::default() {
        output.print_note("");
    }
    show(client, output).await
}

/// Prints the changes and warnings. Fails if the operator declines to remove a protection.
fn confirm_changes(review: &Review, args: &ApplyArgs, output: Output) -> Result<(), Error> {
    let (removals, others): (Vec<_>, Vec<_>) =
        review.changes.iter().partition(|it| it.removes_protection);
    others.iter().for_each(|change| output.print_note(&change.text));
    let warnings = removals.iter().map(|it| &it.text).chain(&review.warnings);
    warnings.for_each(|text| output.print_warning(text));
    let must_ask = !removals.is_empty() && !args.yes && output.is_interactive();
    if must_ask && !output.confirm("This removes protection. Apply it?")? {
        return Err(Error { exit: Exit::Refused, ..Error::usage("nothing was changed") });
    }
    Ok(())
}

fn draw_changes(changes: &[Change], width: usize) -> Text {
    let mut out = Text::default();
    for change in changes {
        let (tone, mark) =
            if change.removes_protection { (Tone::Bad, "! ") } else { (Tone::Plain, "  ") };
        out.paragraph(tone, mark, &change.text, width);
    }
    let footer = if changes.is_empty() {
        "The file changes nothing."
    } else {
        "This was a dry run: nothing was changed."
    };
    out.line(Tone::Plain, footer);
    out
}

/// Builds the request to apply settings. Fails if it exceeds the coordinators' size limit.
fn build_apply_request(file: &Path, settings: &FleetConfig) -> Result<FleetSettings, Error> {
    let settings = Some(documents::to_document(settings));
    let request = FleetSettings { request_id: new_request_id(), settings };
    let size = documents::encoded_size(&request);
    if size <= REQUEST_MAX {
        return Ok(request);
    }

    let [size, max] = [size, REQUEST_MAX].map(|size| format_bytes(size as u64));
    let text = format!(
        "the settings in `{}` are too large: they take {size}, and {max} are allowed",
        file.display()
    );
    Err(Error::usage(text).hint(
        "drop past trading days from calendars, share one calendar, and select clusters by their \
         labels",
    ))
}

/// `fleet show`.
pub(super) async fn show(client: &Client, output: Output) -> Result<Exit, Error> {
    let overview = fetch_overview(client).await?;
    output.print_view(&overview, |width| draw_overview(&overview, &TimeZone::system(), width))?;
    Ok(Exit::Done)
}

/// Fetches the declared settings and their current effect.
pub(super) async fn fetch_overview(client: &Client) -> Result<FleetOverview, Error> {
    client
        .fetch_document("FleetShown", READ_MAX, async |channel| {
            fleet_client(channel).show(Empty {}).await
        })
        .await
}

/// Runs a `freeze` subcommand.
pub(crate) async fn freeze(
    client: &Client,
    command: &FreezeCommand,
    output: Output,
) -> Result<Exit, Error> {
    match command {
        FreezeCommand::List => {
            let overview = fetch_overview(client).await?;
            output.print_view(&overview.freezes, |width| draw_freeze_list(&overview, width))?;
        }
        FreezeCommand::Add { from, until, reason, select } => {
            let request = FreezeRequest {
                request_id: new_request_id(),
                end: 0,
                from_ms: from.ms,
                until_ms: until.ms,
                reason: reason.clone(),
                select: select.to_string(),
            };
            change_freeze(client, request, "the freeze").await?;

            // The list shows the new freeze's number, and all other freezes in force.
            let overview = fetch_overview(client).await?;
            output.print_view(&overview.freezes, |width| draw_freeze_list(&overview, width))?;
            warn_of_unmatched_freeze(&overview, output);
        }
        FreezeCommand::End { id, reason } => {
            let request = FreezeRequest {
                request_id: new_request_id(),
                end: *id,
                reason: reason.clone(),
                ..FreezeRequest::default()
            };
            change_freeze(client, request, &format!("the end of freeze {id}")).await?;
            let document = json!({ "freeze": id, "action": "end", "accepted": true });
            output.print_json_or_text(&document, || format!("Freeze {id} has ended.\n"))?;
        }
    }
    Ok(Exit::Done)
}

/// Warns if the newest freeze selects no cluster that has hosts.
fn warn_of_unmatched_freeze(overview: &FleetOverview, output: Output) {
    let labels = overview.clusters.iter().filter(|it| it.hosts > 0).map(|it| &it.labels);
    let new_freeze = overview.freezes.iter().max_by_key(|freeze| freeze.id);
    if let Some(text) = new_freeze.and_then(|freeze| review::unmatched_freeze(freeze, labels)) {
        output.print_warning(&text);
    }
}

fn draw_freeze_list(overview: &FleetOverview, width: usize) -> Text {
    let mut text = Text::default();
    draw_freezes(&mut text, &overview.freezes, overview.at_ms, &TimeZone::system(), width);
    text
}

async fn change_freeze(
    client: &Client,
    request: FreezeRequest,
    subject: &str,
) -> Result<(), Error> {
    let response = client
        .call(CONTROL_MAX, async |channel| {
            fleet_client(channel).change_freeze(request.clone()).await
        })
        .await?;
    ensure_accepted(response, format!("{subject} was refused"))
}

/// Runs a `window` subcommand.
pub(crate) async fn window(
    client: &Client,
    command: &WindowCommand,
    output: Output,
) -> Result<Exit, Error> {
    let WindowCommand::Next { cluster } = command;
    let overview = fetch_overview(client).await?;
    let is_selected =
        |line: &&ClusterInfo| cluster.as_ref().is_none_or(|name| *name == line.cluster);
    let lines: Vec<&ClusterInfo> = overview.clusters.iter().filter(is_selected).collect();
    if let (Some(cluster), []) = (cluster, lines.as_slice()) {
        return Err(Error::refused(Code::NoSuchObject, format!("there is no cluster {cluster}"))
            .hint("`grayfin fleet show` lists the clusters"));
    }

    output.print_view(&lines, |width| {
        draw_window_view(&lines, overview.at_ms, &TimeZone::system(), width)
    })?;
    Ok(Exit::Done)
}

/// Draws the windows. For a single cluster, adds what its DolphinDB reports about the calendar.
fn draw_window_view(lines: &[&ClusterInfo], now_ms: u64, zone: &TimeZone, width: usize) -> Text {
    let mut text = draw_windows(lines, now_ms, zone, width);
    if let [ClusterInfo { calendar, .. }] = lines
        && !calendar.is_empty()
    {
        text.blank_line();
        text.paragraph(Tone::Plain, "", calendar, width);
    }
    text
}

/// A time from the command line, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeArg {
    pub(crate) ms: u64,
}

/// Which moment a bare date means.
#[derive(Clone, Copy)]
enum BareDate {
    StartOfDay,
    EndOfDay,
}

impl TimeArg {
    /// Parses a start time.
    pub(super) fn parse_start(text: &str) -> Result<Self, String> {
        Self::parse_in_zone(text, BareDate::StartOfDay, &TimeZone::system())
    }

    /// The same, but a bare time of day means its next occurrence.
    pub(crate) fn parse_next(text: &str) -> Result<Self, String> {
        Self::parse_next_after(text, &jiff::ZonedDateTime::now())
    }

    fn parse_next_after(text: &str, now: &jiff::ZonedDateTime) -> Result<Self, String> {
        let zone = now.time_zone();
        let Some(time) = input::parse_clock_time(text) else {
            return Self::parse_in_zone(text, BareDate::StartOfDay, zone);
        };
        let time_on = |day: jiff::civil::Date| {
            Self::parse_in_zone(&format!("{day}T{time}"), BareDate::StartOfDay, zone)
        };
        let today = time_on(now.date())?;
        if i128::from(today.ms) > i128::from(now.timestamp().as_millisecond()) {
            return Ok(today);
        }
        time_on(now.date().tomorrow().map_err(|error| error.to_string())?)
    }

    /// Parses an end time; a bare date includes that whole day.
    pub(super) fn parse_end(text: &str) -> Result<Self, String> {
        Self::parse_in_zone(text, BareDate::EndOfDay, &TimeZone::system())
    }

    fn parse_in_zone(text: &str, bare_date: BareDate, zone: &TimeZone) -> Result<Self, String> {
        let timestamp =
            match input::parse_moment(text, &Timestamp::now().to_zoned_datetime(zone.clone()))? {
                Moment::At(at) => Ok(at),
                Moment::Day(day) => {
                    let day = match bare_date {
                        BareDate::StartOfDay => Ok(day),
                        BareDate::EndOfDay => day.tomorrow(),
                    };
                    day.and_then(|day| day.to_zoned_datetime(zone.clone())).map(|at| at.timestamp())
                }
            };
        let ms = timestamp.ok().and_then(|at| u64::try_from(at.as_millisecond()).ok());
        ms.map(|ms| Self { ms })
            .ok_or_else(|| format!("`{text}` is too far in the past or the future"))
    }
}

/// Draws the declared settings and their current effect.
pub(crate) fn draw_overview(overview: &FleetOverview, zone: &TimeZone, width: usize) -> Text {
    let mut out = Text::default();
    match overview.applied_ms {
        Some(at_ms) => {
            out.line(
                Tone::Plain,
                format!("applied by {}, {}", overview.applied_by, format_day_time(at_ms, zone)),
            );
            out.line(Tone::Faint, zone_note(at_ms, zone));
        }
        None => {
            let text = "Nothing was declared yet: hosts may be taken down at any time. `grayfin \
                        fleet apply FILE` declares labels, windows and strategies.";
            out.paragraph(Tone::Plain, "", text, width);
        }
    }

    out.blank_line();
    draw_cluster_table(&mut out, overview, zone, width);
    draw_partners(&mut out, overview, width);

    for (name, strategy) in &overview.settings.strategies {
        out.blank_line();
        out.line(Tone::Title, format!("strategy {name}"));
        draw_waves(&mut out, strategy, width);
    }

    for (name, calendar) in &overview.settings.calendars {
        let days = &calendar.trading_days;
        if let (Some(first), Some(last)) = (days.first(), days.last()) {
            out.blank_line();
            let text = format!("{}, {first} to {last}", pluralize(days.len(), "trading day"));
            out.paragraph(Tone::Plain, &format!("calendar {name}: "), &text, width);
        }
    }

    if !overview.freezes.is_empty() {
        out.blank_line();
        draw_freezes(&mut out, &overview.freezes, overview.at_ms, zone, width);
    }
    out
}

fn draw_cluster_table(out: &mut Text, overview: &FleetOverview, zone: &TimeZone, width: usize) {
    let mut rows = vec![TableRow::new(Tone::Title, ["CLUSTER", "HOSTS", "LABELS", "WINDOW"])];
    for line in &overview.clusters {
        let hosts = if line.hosts == 0 {
            // The name may be misspelt, which would leave its partner unprotected.
            "none yet".to_owned()
        } else if line.connected == line.hosts {
            line.hosts.to_string()
        } else {
            format!("{} of {}", line.connected, line.hosts)
        };
        let labels: Vec<String> =
            line.labels.iter().map(|(label, value)| format!("{label}={value}")).collect();
        let is_connected = line.hosts > 0 && line.connected == line.hosts;
        let tone = if is_connected { Tone::Plain } else { Tone::Wait };
        let window = describe_window(line, overview.at_ms, zone);
        rows.push(TableRow::new(tone, [line.cluster.as_str(), &hosts, &labels.join(","), &window]));
    }
    out.table(&rows, 3, width);
}

/// Draws which clusters are never upgraded together.
fn draw_partners(out: &mut Text, overview: &FleetOverview, width: usize) {
    for (cluster, settings) in &overview.settings.clusters {
        // The relation is symmetric, so each pair is listed once.
        let partners: Vec<_> = settings.never_with.range::<ClusterId, _>(cluster..).collect();
        if !partners.is_empty() {
            let label = format!("{cluster} is never upgraded together with: ");
            out.paragraph_of_names(Tone::Plain, &label, &format_names(&partners), width);
        }
    }
}

fn draw_waves(out: &mut Text, strategy: &Strategy, width: usize) {
    let header = ["WAVE", "CLUSTERS", "AT ONCE", "MAY FAIL", "THEN WATCHED", "APPROVAL"];
    let mut rows = vec![TableRow::new(Tone::Title, header)];
    for wave in &strategy.waves {
        let approval = if wave.approval { "needed" } else { "" };
        let soak = if wave.soak_ms == 0 { String::new() } else { format_duration(wave.soak_ms) };
        let cells: [&str; 6] = [
            &wave.name,
            &describe_selection(wave),
            &wave.concurrency.to_string(),
            &wave.tolerate.to_string(),
            &soak,
            approval,
        ];
        rows.push(TableRow::new(Tone::Plain, cells));
    }
    out.table(&rows, 1, width);
}

/// Describes which clusters a wave selects.
fn describe_selection(wave: &Wave) -> String {
    let clusters: Vec<_> = wave.clusters.iter().collect();
    let selection = match (wave.select.is_empty(), clusters.is_empty()) {
        (true, true) => "all that are left".to_owned(),
        (true, false) => format_names(&clusters),
        (false, true) => wave.select.to_string(),
        (false, false) => format!("{}, and {}", wave.select, format_names(&clusters)),
    };
    match wave.take {
        Some(take) => format!("{take} of {selection}"),
        None => selection,
    }
}

/// Draws freezes, the next one first.
pub(crate) fn draw_freezes(
    out: &mut Text,
    freezes: &[windows::Freeze],
    now_ms: u64,
    zone: &TimeZone,
    width: usize,
) {
    if freezes.is_empty() {
        out.line(Tone::Plain, "There is no freeze.");
        return;
    }

    let header = ["FREEZE", "FROM", "UNTIL", "CLUSTERS", "BY", "WHY"];
    let mut rows = vec![TableRow::new(Tone::Title, header)];
    for freeze in freezes {
        let clusters =
            if freeze.select.is_empty() { "all".to_owned() } else { freeze.select.to_string() };
        let tone = if freeze.from_ms <= now_ms { Tone::Wait } else { Tone::Plain };
        let cells: [&str; 6] = [
            &freeze.id.to_string(),
            &format_day_time(freeze.from_ms, zone),
            &format_day_time(freeze.until_ms, zone),
            &clusters,
            &freeze.by,
            &freeze.reason,
        ];
        rows.push(TableRow::new(tone, cells));
    }
    out.table(&rows, 5, width);
}

/// Draws when hosts of each cluster may be taken down next.
pub(crate) fn draw_windows(
    lines: &[&ClusterInfo],
    now_ms: u64,
    zone: &TimeZone,
    width: usize,
) -> Text {
    let mut out = Text::default();
    let mut rows = vec![TableRow::new(Tone::Title, ["CLUSTER", "WINDOW"])];
    for line in lines {
        let tone = if line.window.open { Tone::Good } else { Tone::Plain };
        rows.push(TableRow::new(
            tone,
            [line.cluster.as_str(), &describe_window(line, now_ms, zone)],
        ));
        let is_only_cluster = lines.len() == 1;
        if is_only_cluster {
            // The current window is in the first row.
            let next = line.window.next.iter().skip(usize::from(line.window.open));
            rows.extend(
                next.map(|span| TableRow::new(Tone::Plain, ["", &describe_span(span, zone)])),
            );
        }
    }

    out.table(&rows, 1, width);
    out.line(Tone::Faint, zone_note(now_ms, zone));
    out
}

/// Describes when a cluster's hosts may be taken down.
fn describe_window(line: &ClusterInfo, now_ms: u64, zone: &TimeZone) -> String {
    match line.window.next.first() {
        _ if !line.window.open => line.window.text.clone(),
        Some(span) if span.until_ms < u64::MAX => {
            let remaining = format_duration(span.until_ms.saturating_sub(now_ms));
            format!("open until {}, {remaining} more", format_day_time(span.until_ms, zone))
        }
        Some(_) | None => "always open".to_owned(),
    }
}

fn describe_span(span: &Span, zone: &TimeZone) -> String {
    if span.until_ms == u64::MAX {
        return format!("from {} on", format_day_time(span.from_ms, zone));
    }
    let length = format_duration(span.until_ms.saturating_sub(span.from_ms));
    format!(
        "{} to {}, {length}",
        format_day_time(span.from_ms, zone),
        format_day_time(span.until_ms, zone)
    )
}

#[cfg(test)]
mod tests {
    use grayfin_proto::wire::documents;
    use grayfin_types::fleet::{Calendar, WindowStatus};

    use super::*;

    #[test]
    fn the_calendar_of_one_cluster_is_told_below_its_windows() {
        let closed = "no maintenance window is open; the next one that fits opens Sat 2026-12-26 \
                      18:00 (UTC)";
        let line = |name: &str| ClusterInfo {
            cluster: name.parse().unwrap(),
            labels: std::collections::BTreeMap::new(),
            hosts: 3,
            connected: 3,
            window: WindowStatus {
                open: false,
                text: closed.to_owned(),
                next: vec![Span { from_ms: 1_798_308_000_000, until_ms: 1_798_329_600_000 }],
            },
            calendar: "calendar `XSHG` of its DolphinDB ends on 2026-12-31".to_owned(),
        };
        let expected = "\
CLUSTER  WINDOW
trade    no maintenance window is open; the next one that fits opens Sat 2026-12-26 18:00 (UTC)
         12-26 18:00 to 12-27 00:00, 6h 00m
times without a zone are in UTC

calendar `XSHG` of its DolphinDB ends on 2026-12-31
";
        let (trade, risk) = (line("trade"), line("risk"));
        let drawn =
            |lines: &[&ClusterInfo]| draw_window_view(lines, 0, &TimeZone::UTC, 100).render(false);
        assert_eq!(drawn(&[&trade]), expected);
        assert!(!drawn(&[&trade, &risk]).contains("XSHG"));
    }

    /// So many clusters, each with all that can be declared of one, and the trading days of ten
    /// years.
    fn settings(clusters: usize) -> FleetConfig {
        let one = r#"
[cluster.trade]
labels = { env = "production", region = "shanghai", tier = "1", owner = "market-data" }
window = [
  { zone = "Asia/Shanghai", days = ["trading"], start = "18:00", duration = "6h" },
  { zone = "Asia/Shanghai", days = ["closed", "sat", "sun"], start = "08:00", duration = "12h" },
]
calendar = "sse"
never_with = ["recovery-of-trade"]
[calendar.sse]
trading_days = [2026-12-21]
"#;
        let mut settings = crate::fleet::file::parse(Path::new("fleet.toml"), one).unwrap();
        let declared = settings.clusters[&ClusterId::new("trade").unwrap()].clone();
        let name = |number| ClusterId::new(format!("cluster-{number:05}")).unwrap();
        settings.clusters = (0..clusters).map(|number| (name(number), declared.clone())).collect();
        let days =
            (2026..2036).flat_map(|year| (1..=250).map(move |day| format!("{year}-{day:05}")));
        settings.calendars.insert(
            "sse".to_owned(),
            Calendar { trading_days: days.collect(), ..Default::default() },
        );
        settings
    }

    #[test]
    fn five_hundred_clusters_are_far_below_the_limit() {
        let size = documents::encoded_size(
            &build_apply_request(Path::new("fleet.toml"), &settings(500)).unwrap(),
        );
        assert!(size * 3 < REQUEST_MAX, "{size}");
    }

    #[test]
    fn settings_that_are_too_large_are_refused_with_file_size_and_remedy_before_they_are_sent() {
        let refused =
            build_apply_request(Path::new("/etc/fleet.toml"), &settings(5_000)).unwrap_err();
        assert!(refused.message.contains("`/etc/fleet.toml` are too large"), "{refused:?}");
        assert!(refused.message.ends_with("1.0 MiB are allowed"), "{refused:?}");
        assert!(refused.hints[0].contains("labels"), "{refused:?}");
    }

    #[test]
    fn a_moment_has_a_day_and_perhaps_a_time_and_a_zone() {
        let shanghai = TimeZone::get("Asia/Shanghai").unwrap();
        for (text, bare_date, utc) in [
            ("2026-12-24", BareDate::StartOfDay, "2026-12-23T16:00:00Z"),
            ("2026-12-24", BareDate::EndOfDay, "2026-12-24T16:00:00Z"),
            ("20261224", BareDate::EndOfDay, "2026-12-24T16:00:00Z"),
            ("2026-12-24T18:00", BareDate::EndOfDay, "2026-12-24T10:00:00Z"),
            ("2026-12-24 18:00", BareDate::StartOfDay, "2026-12-24T10:00:00Z"),
            ("2026-12-24T18:00+01:00", BareDate::EndOfDay, "2026-12-24T17:00:00Z"),
            ("2026-12-24T18:00Z", BareDate::EndOfDay, "2026-12-24T18:00:00Z"),
            ("2026-12-24T18:00[Europe/Berlin]", BareDate::EndOfDay, "2026-12-24T17:00:00Z"),
        ] {
            let expected: Timestamp = utc.parse().unwrap();
            let read = TimeArg::parse_in_zone(text, bare_date, &shanghai).unwrap().ms;
            assert_eq!(read, u64::try_from(expected.as_millisecond()).unwrap(), "{text}");
        }
        for bad in ["", "tomorrow", "18:00", "2026-13-01", "2026-12-24T25:00", "1969-01-01"] {
            assert!(TimeArg::parse_in_zone(bad, BareDate::StartOfDay, &shanghai).is_err(), "{bad}");
        }
    }

    #[test]
    fn printed_durations_and_times_parse_back() {
        use grayfin_language::Language;
        use grayfin_types::text::format_estimate;
        use rand::{RngExt, SeedableRng, rngs::StdRng};

        let mut dice = StdRng::seed_from_u64(67);
        let now: jiff::ZonedDateTime = "2026-12-21T10:00[Asia/Shanghai]".parse().unwrap();
        for _ in 0..300 {
            let ms = dice.random_range(0..1_u64 << 34) >> dice.random_range(0..34);
            for print in [format_duration, format_estimate] {
                for language in [Language::English, Language::Chinese] {
                    let printed = language.translate(&print(ms)).into_owned();
                    let read: input::Duration = printed.parse().unwrap();
                    assert_eq!((print(read.ms), read.warning()), (print(ms), None), "{printed}");
                }
            }
            let at = now.timestamp()
                + jiff::SignedDuration::from_mins(dice.random_range(-80_000..400_000));
            let (ms, zone) = (u64::try_from(at.as_millisecond()).unwrap(), now.time_zone());
            let other = |form| at.in_tz("America/Phoenix").unwrap().strftime(form).to_string();
            for printed in [
                format_day_time(ms, zone),
                crate::cli::text::format_date_time(ms, zone),
                other("%a %Y-%m-%d %H:%M (America/Phoenix)"),
                other("%Y-%m-%d %H:%M:%S %:z"),
            ] {
                assert_eq!(input::parse_moment(&printed, &now), Ok(Moment::At(at)), "{printed}");
            }
        }
    }

    #[test]
    fn a_time_of_day_is_its_next_occurrence() {
        let now: jiff::ZonedDateTime = "2026-12-24T15:00+08:00[+08:00]".parse().unwrap();
        for (typed, meant) in [
            ("22:00", "2026-12-24T22:00"),
            ("2:30", "2026-12-25T02:30"),
            ("2026-12-26", "2026-12-26"),
        ] {
            let expected =
                TimeArg::parse_in_zone(meant, BareDate::StartOfDay, now.time_zone()).unwrap();
            assert_eq!(TimeArg::parse_next_after(typed, &now), Ok(expected), "{typed}");
        }
    }
}
