//! Draws a plan.

use grayfin_language::translate;
use grayfin_types::{
    CheckName, NodeAlias, RolloutKind,
    assessment::compatibility::describe_compatibility,
    host::{BackupClass, BackupPart, MemoryObject},
    memory::{UNGROUPED_MAX, describe_objects},
    plan::{
        CanarySpec, HostPlan, Plan, PlanResponse, RecoveryPolicy, RemainingCapacity, UpgradeMode,
    },
    reason::Observed,
    status_view::{Check, CheckResult, Preflight, PreflightOutcome},
    text::{format_bytes, format_duration, format_estimate, pluralize, quoted},
};

use super::assess::draw_assessment_summary;
use crate::cli::{
    status_view,
    text::{TableRow, Text, Tone},
};

/// People read no more. A longer plan is drawn in brief.
const LINES_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlanDetail {
    /// The order, and every loss and risk.
    Brief,
    Normal,
    /// Also what is the same in every rollout, and every directory.
    Verbose,
}

impl PlanDetail {
    const fn from_flag(verbose: bool) -> Self {
        if verbose { Self::Verbose } else { Self::Normal }
    }
}

/// Appends a summary of the known problems of the versions.
pub(super) fn append_assessment(text: &mut Text, answer: &PlanResponse, width: usize) {
    let has_nothing_to_do =
        status_view::preflight_result(answer).outcome == PreflightOutcome::NothingToDo;
    if let Some(assessment) = answer.assessment.as_ref().filter(|_| !has_nothing_to_do) {
        text.blank_line();
        text.append(draw_assessment_summary(assessment, width));
    }
}

pub(super) fn append_start_command(text: &mut Text, response: &PlanResponse, width: usize) {
    if let Some(preflight) = &response.preflight
        && let Some(command) = &preflight.start_command
    {
        text.blank_line();
        if preflight.missing_consents.is_empty() {
            text.paragraph(Tone::Title, "", "To start it:", width);
            return text.command(command);
        }

        if let Some(warning) = &preflight.start_warning {
            text.paragraph(Tone::Wait, "", warning, width);
        }
        let title = if response.ready {
            "So that rows which arrive later do not halt the rollout:"
        } else {
            "Only your consent is missing. If you agree to all of the above:"
        };
        text.paragraph(Tone::Title, "", title, width);
        if let Some(loss) = &preflight.start_loss {
            text.paragraph(Tone::Wait, "", loss, width);
        }
        text.command(command);
    }
}

/// Draws a plan with the risks of its versions, and the command that gives the missing consents.
pub(super) fn draw_plan_response(response: &PlanResponse, verbose: bool, width: usize) -> Text {
    let complete = |mut text: Text| {
        append_assessment(&mut text, response, width);
        if response.preflight.as_ref().is_some_and(|it| !it.missing_consents.is_empty()) {
            append_start_command(&mut text, response, width);
        }
        text
    };
    let text = complete(draw_plan(response, verbose, width));
    if verbose || text.height() <= LINES_MAX {
        return text;
    }
    complete(draw_with_detail(response, PlanDetail::Brief, width))
}

/// Draws a plan that lacks only consents, above their question.
pub(super) fn draw_for_consent(plan: &Plan, response: &PlanResponse, width: usize) -> Text {
    let mut preflight = status_view::preflight_result(response);
    let mut out = Text::default();
    draw_order(&mut out, plan, &preflight, PlanDetail::Brief, width);

    // A column for the labels would cost a fifth of each line.
    preflight.notes.retain(|note| !preflight.routine_notes.contains(note));
    let mut line = |label: &str, text: &str| {
        out.paragraph(Tone::Plain, &format!("{label}: "), text, width);
    };
    list_settings(plan, &preflight, PlanDetail::Brief, &mut line);
    line("fallback", plan.fallback());

    // The risks of the question stand for the checks that block.
    let mut open_checks = preflight.checks.clone();
    open_checks.retain(|it| !matches!(it.result, CheckResult::Pass | CheckResult::Block));
    status_view::draw_open_checks(&mut out, &open_checks, width);
    append_assessment(&mut out, response, width);
    out.blank_line();
    out
}

/// Draws what a rollout would do.
pub(crate) fn draw_plan(response: &PlanResponse, verbose: bool, width: usize) -> Text {
    draw_with_detail(response, PlanDetail::from_flag(verbose), width)
}

fn draw_with_detail(response: &PlanResponse, detail: PlanDetail, width: usize) -> Text {
    let mut preflight = status_view::preflight_result(response);
    let is_brief = detail == PlanDetail::Brief;
    // The loss above the start command names the objects of these notes too.
    if is_brief && preflight.start_loss.is_some() && !preflight.missing_consents.is_empty() {
        preflight.notes.retain(|note| !preflight.routine_notes.contains(note));
    }
    let mut out = Text::default();
    let has_work = preflight.outcome != PreflightOutcome::NothingToDo;
    if has_work && let Some(plan) = &response.plan {
        draw_order(&mut out, plan, &preflight, detail, width);
        if !is_brief {
            out.blank_line();
        }
        list_settings(plan, &preflight, detail, |label, text| {
            out.paragraph(Tone::Plain, &format!("{label:<16}"), text, width);
        });
        if detail == PlanDetail::Verbose {
            for host in plan.hosts.iter().filter(|host| !host.already_done) {
                out.blank_line();
                draw_host_details(&mut out, host, width);
            }
            out.blank_line();
        }
        // A plan that can start must say where it has no way back.
        if !is_brief || response.ready {
            out.paragraph(Tone::Title, "fallback        ", plan.fallback(), width);
        }
        if !is_brief {
            out.blank_line();
        }
    }

    let mut open_checks = preflight.checks.clone();
    open_checks.retain(|check| check.result != CheckResult::Pass && has_work);
    if is_brief {
        draw_brief_checks(&mut out, open_checks, !preflight.missing_consents.is_empty(), width);
    } else if !open_checks.is_empty() {
        status_view::draw_blockers(&mut out, &preflight.checks, width);
    }
    out.paragraph(status_view::outcome_tone(preflight.outcome), "", &preflight.text, width);
    out
}

/// The start command, if there is one, stands for the remedies.
fn draw_brief_checks(out: &mut Text, mut checks: Vec<Check>, has_command: bool, width: usize) {
    checks
        .iter_mut()
        .filter(|it| has_command && it.result == CheckResult::Block)
        .for_each(|it| it.remedy.clear());
    status_view::draw_open_checks(out, &checks, width);
    let hint = if has_command {
        "`--verbose` shows the remedies, and the rest of the plan"
    } else {
        "with `--verbose`, `grayfin plan` shows the rest"
    };
    out.paragraph(Tone::Faint, "", hint, width);
}

/// Draws the order of the hosts, its reasons, and what stays up meanwhile.
fn draw_order(
    out: &mut Text,
    plan: &Plan,
    preflight: &Preflight,
    detail: PlanDetail,
    width: usize,
) {
    let pending: Vec<&HostPlan> = plan.hosts.iter().filter(|host| !host.already_done).collect();
    draw_order_title(out, plan, preflight, pending.len(), width);
    if detail != PlanDetail::Brief {
        if let Some(time) = &preflight.time {
            out.paragraph(Tone::Faint, "time: ", &time.basis, width);
        }
        out.blank_line();
    }

    let head = ["", "HOST", "TIME", "CONTROLLERS", "DATA NODES", "COPIES"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    for group in group_into_rows(&pending, preflight) {
        let [time, controllers, data_nodes, copies] = &group.cells;
        let names = format_hosts(&group.hosts);
        let cells =
            [&group.first_number.to_string(), &names, time, controllers, data_nodes, copies];
        rows.push(TableRow::new(Tone::Plain, cells.map(String::as_str)));
    }
    out.table(&rows, 1, width);
    if detail != PlanDetail::Brief {
        draw_reasons(out, &pending, width);
    }

    let finished: Vec<&HostPlan> = plan.hosts.iter().filter(|host| host.already_done).collect();
    if !finished.is_empty() {
        let text = if finished.iter().any(|it| plan.keeps_version(&it.host)) {
            format!("{}: not restarted", format_hosts(&finished))
        } else {
            format!("{}: already on {}", format_hosts(&finished), plan.target)
        };
        out.paragraph(Tone::Plain, "", &text, width);
    }
}

/// Draws the kind of rollout, its number of hosts, and its estimated time.
fn draw_order_title(
    out: &mut Text,
    plan: &Plan,
    preflight: &Preflight,
    host_count: usize,
    width: usize,
) {
    let time = preflight
        .time
        .as_ref()
        .map_or_else(String::new, |time| format!(", about {}", format_estimate(time.ms)));
    let hosts = pluralize(host_count, "host");
    let title = match plan.kind() {
        RolloutKind::Restart | RolloutKind::Isolation => {
            format!("restart of {}: {hosts}, one at a time{time}", plan.cluster)
        }
        RolloutKind::Rollback => {
            let cluster = &plan.cluster;
            let target = &plan.target;
            format!("rollback of {cluster} to {target}: {hosts}, one at a time{time}")
        }
        RolloutKind::Upgrade | RolloutKind::Turn => {
            format!("{} to {}: {hosts}, one at a time{time}", plan.cluster, plan.target)
        }
    };
    out.paragraph(Tone::Title, "", &title, width);
}

/// Hosts that share a row of the order table.
struct PlanRowGroup<'a> {
    /// The place of the first host in the order, from 1.
    first_number: usize,
    cells: [String; 4],
    hosts: Vec<&'a HostPlan>,
}

/// Gives each host a row. In a long table, consecutive hosts with equal cells share one.
fn group_into_rows<'a>(pending: &[&'a HostPlan], preflight: &Preflight) -> Vec<PlanRowGroup<'a>> {
    let is_long = pending.len() > ROWS_MAX;
    let mut groups: Vec<PlanRowGroup<'a>> = Vec::new();
    for (index, &host) in pending.iter().enumerate() {
        let cells = order_cells(host, preflight);
        match groups.last_mut() {
            Some(last) if is_long && last.cells == cells => last.hosts.push(host),
            Some(_) | None => {
                groups.push(PlanRowGroup { first_number: index + 1, cells, hosts: vec![host] });
            }
        }
    }
    groups
}

/// Returns a host's time, and the controllers, data nodes and copies that stay up meanwhile.
fn order_cells(host: &HostPlan, preflight: &Preflight) -> [String; 4] {
    let ms = preflight.hosts.iter().find(|time| time.host == host.host).map(|time| time.ms);
    let RemainingCapacity {
        controllers,
        controllers_of,
        data_nodes,
        data_nodes_of,
        replicas_min,
        ..
    } = &host.stays;
    let describe_up = |up, total| match total {
        0 => "unknown".to_owned(),
        _ => format!("{up} of {total} up"),
    };
    [
        ms.map_or_else(String::new, format_estimate),
        describe_up(*controllers, *controllers_of),
        describe_up(*data_nodes, *data_nodes_of),
        replicas_min.map_or_else(|| "-".to_owned(), |least| format!("{least} left")),
    ]
}

/// Up to this many hosts get a row each; beyond that, identical rows are merged.
const ROWS_MAX: usize = 12;

fn format_hosts(hosts: &[&HostPlan]) -> String {
    match hosts {
        [] => String::new(),
        [only] => only.host.to_string(),
        [first, second] => format!("{}, {}", first.host, second.host),
        [first, .., last] => {
            let count = pluralize(hosts.len(), "host");
            translate(&format!("{} to {} ({count})", first.host, last.host)).into_owned()
        }
    }
}

/// Draws the reasons for the order; hosts with the same reason share a line.
fn draw_reasons(out: &mut Text, hosts: &[&HostPlan], width: usize) {
    let mut groups: Vec<(&str, Vec<&HostPlan>)> = Vec::new();
    for host in hosts {
        match groups.iter_mut().find(|(reason, _)| *reason == host.reason) {
            Some((_, group)) => group.push(host),
            None => groups.push((&host.reason, vec![*host])),
        }
    }
    for (reason, hosts) in groups {
        out.named_paragraph(Tone::Plain, &format_hosts(&hosts), reason, width);
    }
}

/// Lists the settings common to all hosts, and the notes. Defaults are omitted unless verbose.
fn list_settings(
    plan: &Plan,
    preflight: &Preflight,
    detail: PlanDetail,
    mut line: impl FnMut(&str, &str),
) {
    let is_blocked_by = |name: CheckName| {
        preflight
            .checks
            .iter()
            .any(|it| it.name == name.as_str() && it.result == CheckResult::Block)
    };
    let verbose = detail == PlanDetail::Verbose;
    let is_brief = detail == PlanDetail::Brief;

    if !is_brief {
        list_software(plan, &mut line);
    }
    if plan.kind().is_upgrade() && !(is_brief && is_blocked_by(CheckName::Compat)) {
        line("compatibility", &describe_compatibility(&plan.compatibility));
    }
    list_schedule(plan, &mut line);
    if !is_brief || plan.canary == CanarySpec::Off {
        list_health_checks(plan, &mut line);
    }
    list_technical_details(plan, verbose, &mut line);
    list_risks(plan, verbose, is_blocked_by(CheckName::MemoryLoss), &mut line);
    preflight.notes.iter().for_each(|note| line("note", note));
}

/// Calls `line` with a label and a text for the package, and each plugin.
fn list_software(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    let package = &plan.package;
    if !plan.kind().is_restart() {
        line("package", &format!("{}, {}", package.file, format_bytes(package.bytes)));
        for archive in &plan.plugins {
            line("plugin", &format!("{}, {}", archive.file, format_bytes(archive.bytes)));
        }
    }
}

fn list_schedule(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    if let Some(time) = &plan.schedule.not_before {
        let text = match time.at_ms.checked_sub(grayfin_proto::util::clock::wall_ms()) {
            Some(left_ms) => format!("{}, in about {}", time.text, format_estimate(left_ms)),
            None => format!("{}, which has passed: it begins at once", time.text),
        };
        line("not before", &text);
    }
    if let Some(change) = &plan.schedule.change {
        line("change ticket", &quoted(change));
    }
}

fn list_health_checks(plan: &Plan, line: &mut impl FnMut(&str, &str)) {
    line("canary", &describe_canary(&plan.canary));
    let soak = format!("the cluster must be healthy for {}", format_duration(plan.policy.soak_ms));
    line("after each host", &soak);
    if plan.site_check && !plan.is_overridden(CheckName::SiteCheck) {
        line("site check", "must pass before each host, and all through that time");
    }
}

/// Lists what is shown only with `verbose`, or if it is unusual.
fn list_technical_details(plan: &Plan, verbose: bool, line: &mut impl FnMut(&str, &str)) {
    let shows_package_details = verbose && !plan.kind().is_restart();
    if shows_package_details {
        line("SHA-256", &plan.package.sha256);
    }
    if verbose {
        line("plan", &plan.hash);
    }
    if verbose || plan.policy.recovery == RecoveryPolicy::Suspend {
        line("recovery", describe_recovery(plan.policy.recovery));
    }
    let script_hosts = script_mode_hosts(plan);
    if shows_package_details || !script_hosts.is_empty() {
        line("replaced by", &describe_mode(plan, &script_hosts));
    }
    let sigkill = describe_sigkill(plan);
    if verbose || sigkill.is_some() {
        line("SIGKILL", sigkill.as_deref().unwrap_or("never"));
    }
}

/// Lists ignored checks, accepted losses, and what else may be lost.
fn list_risks(
    plan: &Plan,
    verbose: bool,
    is_memory_blocked: bool,
    line: &mut impl FnMut(&str, &str),
) {
    for entry in &plan.overrides {
        line("ignored check", &format!("{}: {} ({})", entry.gate, quoted(&entry.reason), entry.by));
    }
    for loss in &plan.loss_consents() {
        line("accepted loss", loss);
    }

    // An in-memory object is `provided_for` if it is expected back after a restart.
    let memory = plan.hosts.iter().filter(|it| !it.already_done).flat_map(|host| &host.memory);
    let mut at_risk = Vec::from_iter(memory.filter(|it| !it.survives_restart));
    at_risk.retain(|it| !plan.accepted_losses.contains(&it.loss_name()));
    // The check that blocks has one list of that many objects, without the jobs.
    let object_count = at_risk.iter().filter(|it| !it.is_batch_job()).count();
    if !verbose && is_memory_blocked && object_count > UNGROUPED_MAX {
        at_risk.retain(|it| it.is_batch_job());
    }

    let at_risk = Vec::from_iter(at_risk.into_iter().map(MemoryObject::loss_name));
    if verbose {
        at_risk.iter().for_each(|name| line("may be lost", name));
    } else if !at_risk.is_empty() {
        line("may be lost", &describe_objects(at_risk));
    }
}

/// Draws what is stopped and backed up on a host.
fn draw_host_details(out: &mut Text, host: &HostPlan, width: usize) {
    let from = host.from.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string);
    out.line(Tone::Title, format!("{} (now {from})", host.host));
    let nodes: Vec<String> =
        host.nodes.iter().map(|node| format!("{} ({})", node.alias, node.role)).collect();
    out.paragraph(Tone::Plain, "  to be stopped  ", &nodes.join(", "), width);
    for (id, remaining, total) in &host.stays.groups {
        let text = format!("{id}: {remaining} of {total} members");
        out.paragraph(Tone::Plain, "  stays up       ", &text, width);
    }
    for object in host.memory.iter().filter(|object| object.survives_restart) {
        let text = format!("{}, expected back after the start", object.loss_name());
        out.paragraph(Tone::Plain, "  only in memory ", &text, width);
    }

    let backup = format!("{} to {}", format_backup_total(&host.backup), host.backup_dir);
    out.paragraph(Tone::Plain, "  backed up      ", &backup, width);
    let mut rows = vec![TableRow::new(Tone::Title, ["   ", "SIZE", "NODE", "DIRECTORY"])];
    for part in host.backup.iter().filter(|part| part.bytes != Observed::Known(None)) {
        let node = if part.node.is_empty() { &*translate("installation") } else { &part.node };
        let size = if is_copied(part) { format_part_size(part) } else { "left out".to_owned() };
        let directory = format!("{} ({})", part.path, part.what);
        rows.push(TableRow::new(Tone::Plain, ["   ", &size, node, &directory]));
    }
    if rows.len() > 1 {
        out.table(&rows, 3, width);
    }
}

/// `None` if no node may be killed.
fn describe_sigkill(plan: &Plan) -> Option<String> {
    let nodes: Vec<&str> =
        plan.hosts.iter().flat_map(|host| &host.may_kill).map(NodeAlias::as_str).collect();
    match (plan.policy.allow_kill, nodes.as_slice()) {
        (true, _) => Some("allowed".to_owned()),
        (false, []) => None,
        (false, nodes) => Some(format!("only {}, which may not end without it", nodes.join(", "))),
    }
}

fn format_backup_total(parts: &[BackupPart]) -> String {
    let mut sum = 0u64;
    let mut has_unknown = false;
    for part in parts.iter().filter(|part| is_copied(part)) {
        match &part.bytes {
            Observed::Known(bytes) => sum = sum.saturating_add(bytes.unwrap_or(0)),
            Observed::Unknown(_) => has_unknown = true,
        }
    }
    if has_unknown { format!("{} or more", format_bytes(sum)) } else { format_bytes(sum) }
}

/// Host agents never copy optional parts.
fn is_copied(part: &BackupPart) -> bool {
    part.class != BackupClass::Optional
}

fn format_part_size(part: &BackupPart) -> String {
    match &part.bytes {
        Observed::Known(Some(count)) => format_bytes(*count),
        Observed::Known(None) => "absent".to_owned(),
        Observed::Unknown(why) => format!("unknown ({why})"),
    }
}

fn script_mode_hosts(plan: &Plan) -> Vec<&str> {
    let uses_script = |host: &&HostPlan| host.mode.unwrap_or(plan.mode) == UpgradeMode::Script;
    plan.hosts.iter().filter(uses_script).map(|host| host.host.as_str()).collect()
}

fn describe_mode(plan: &Plan, script_hosts: &[&str]) -> String {
    match script_hosts.len() {
        0 => "Grayfin".to_owned(),
        count if count == plan.hosts.len() => "your upgrade script".to_owned(),
        _ => format!("your upgrade script on {}, Grayfin on the others", script_hosts.join(", ")),
    }
}

const fn describe_recovery(policy: RecoveryPolicy) -> &'static str {
    match policy {
        RecoveryPolicy::Refuse => {
            "a host that would be down longer than the recovery wait is refused"
        }
        RecoveryPolicy::Allow => {
            "DolphinDB may copy chunks while a host is down; the rollout waits for it"
        }
        RecoveryPolicy::Suspend => {
            "suspended while a host is down; it runs afterwards, even if you had suspended it"
        }
    }
}

fn describe_canary(spec: &CanarySpec) -> String {
    match spec {
        CanarySpec::Off => "off, so nobody checks that writes continue".to_owned(),
        CanarySpec::New { rows_per_second } => {
            format!("writes {rows_per_second} rows a second into a database of its own")
        }
        CanarySpec::Table { database, table, rows_per_second } => {
            format!("writes {rows_per_second} rows a second into {database}, table {table}")
        }
    }
}
