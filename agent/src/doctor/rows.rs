//! Evaluates whether a rollout can rely on the findings. A live probe and a saved report give the
//! same text.

use std::collections::{BTreeMap, BTreeSet};

use grayfin_types::{
    Code, DdbVersion, NodeAlias,
    cluster::{ChunkFacts, ClusterFacts, ClusterNode},
    host::{
        BackupClass, BackupPart, HostFacts, LOGIN_REMEDY, NodeFacts, Problem, ProcessState,
        VolumeFacts,
    },
    ids::NodeRole,
    reason::Observed,
    text::{format_bytes, format_duration},
};
use serde::Serialize;

use crate::{
    ddb::catalogue::{
        self, Account, Function, GET_CLUSTER_CHUNKS_STATUS, GET_RECOVERY_TASK_STATUS,
    },
    doctor::{self, DoctorReport},
    host::config_files::single_controller_warning,
    probe::{ApiCheckFailure, ApiCheckOutcome, ApiCheckResult},
};

/// The remedy for an unexpected response from DolphinDB.
const SEND_REPORT_REMEDY: &str =
    "write a report with `grayfin-agent doctor --report FILE` and send it to the makers of Grayfin";

/// The section of the doctor's table that a row belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RowCategory {
    /// A DolphinDB API call.
    Call,
    Host,
    /// The whole cluster.
    Cluster,
}

/// One thing that a rollout relies on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Row {
    pub part: RowCategory,
    /// The subject: a function, a file, a node or a fact.
    pub about: String,
    pub expected: String,
    pub came: String,
    /// A rollout can rely on it.
    pub rely: bool,
    /// The consequence if a rollout cannot rely on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub effect: Option<String>,
    /// What to do in that case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

impl Row {
    fn passed(
        category: RowCategory,
        subject: &str,
        expected: impl ToString,
        actual: impl ToString,
    ) -> Self {
        let (expected, actual) = (expected.to_string(), actual.to_string());
        Self {
            part: category,
            about: subject.to_owned(),
            expected,
            came: actual,
            rely: true,
            effect: None,
            remedy: None,
        }
    }

    /// Marks the row as one that a rollout cannot rely on.
    fn with_failure(self, effect: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { rely: false, effect: Some(effect.into()), remedy: Some(remedy.into()), ..self }
    }

    /// A row for a fact that must be known. [`evaluate`] adds the remedy.
    fn for_fact<T>(
        category: RowCategory,
        subject: &str,
        expected: &str,
        fact: &Observed<T>,
        describe: impl FnOnce(&T) -> String,
    ) -> Self {
        match fact {
            Observed::Known(value) => Self::passed(category, subject, expected, describe(value)),
            Observed::Unknown(why) => Self {
                rely: false,
                effect: Some("Grayfin stops no host while this is unknown".to_owned()),
                ..Self::passed(category, subject, expected, why)
            },
        }
    }
}

/// An operator can fix an unknown fact, unless a node answers in an unknown shape.
fn unknown_fact_remedy(report: &DoctorReport) -> &'static str {
    let has_unknown_shape = |result: &ApiCheckResult| {
        let ApiCheckOutcome::Answered(schema) = &result.outcome else { return false };
        catalogue::find(&result.function, &result.arguments).is_some_and(|function| {
            !function.is_advisory && function.answer.check_schema(schema).is_err()
        })
    };
    if report.tried.iter().any(has_unknown_shape) {
        SEND_REPORT_REMEDY
    } else {
        "fix what it names, and run this again"
    }
}

/// Evaluates all findings of a report.
pub fn evaluate(report: &DoctorReport) -> Vec<Row> {
    let mut rows = call_rows(report);
    rows.extend(host_rows(report));
    rows.extend(cluster_rows(&report.cluster));
    let remedy = unknown_fact_remedy(report);
    for row in rows.iter_mut().filter(|row| !row.rely) {
        row.remedy.get_or_insert_with(|| remedy.to_owned());
    }
    rows
}

fn host_rows(report: &DoctorReport) -> Vec<Row> {
    let host = &report.host;
    let mut rows = vec![config_row(host)];
    rows.extend(process_rows(host));
    rows.extend(host.nodes.iter().filter_map(not_ready_row));
    rows.extend(host.nodes.iter().filter_map(start_marker_row));
    rows.extend(start_method_rows(host));

    rows.push(Row::for_fact(
        RowCategory::Host,
        "executable",
        "its version",
        &host.installed,
        ToString::to_string,
    ));
    rows.push(licence_row(host));
    rows.push(disk_space_row(host));
    rows.push(backup_row(host));

    let memory = |objects: &Vec<_>| describe_memory(objects);
    rows.push(Row::for_fact(
        RowCategory::Host,
        "memory",
        "what a restart takes away",
        &host.memory,
        memory,
    ));

    let plugins = |plugins: &Vec<(String, String)>| match plugins.as_slice() {
        [] => "none".to_owned(),
        installed => doctor::join_names(installed.iter().map(|(name, _)| name.as_str())),
    };
    rows.push(Row::for_fact(
        RowCategory::Host,
        "plugins",
        "those installed",
        &host.plugins,
        plugins,
    ));
    rows.push(packages_row(host));
    rows.extend(workload_rows(&host.workload));

    rows.extend(problem_rows(report));
    rows
}

/// One failed row for each problem of the host, then one passed row for each note.
fn problem_rows(report: &DoctorReport) -> Vec<Row> {
    let host = &report.host;
    let is_denied = |result: &ApiCheckResult| {
        matches!(result.outcome, ApiCheckOutcome::Failed { why: ApiCheckFailure::Right, .. })
    };
    let denied_functions: BTreeSet<&str> =
        report.tried.iter().filter(|it| is_denied(it)).map(|it| it.function.as_str()).collect();
    // A denied function already has a row, so its missing right needs no second one.
    let is_reported =
        |it: &Problem| it.code == Code::RightMissing && denied_functions.contains(&*it.subject);
    let mut rows = Vec::new();
    for problem in host.problems.iter().filter(|it| !is_reported(it)) {
        let row =
            Row::passed(RowCategory::Host, &problem.subject, "nothing to fix", &problem.detail);
        let remedy = format!("fix it; `grayfin help {}` says how", problem.code);
        rows.push(row.with_failure(problem.code.title(), remedy));
    }
    for note in &host.notes {
        rows.push(Row::passed(RowCategory::Host, &note.subject, "worth knowing", &note.detail));
    }
    rows
}

fn workload_rows(workload: &grayfin_types::host::WorkloadFacts) -> [Row; 2] {
    let row = |subject, expected, count: usize, unread_nodes: &BTreeSet<NodeAlias>| {
        let nodes = doctor::join_names(unread_nodes.iter().map(NodeAlias::as_str));
        let summary = if unread_nodes.is_empty() {
            count.to_string()
        } else {
            format!("not readable on {nodes}, so not checked there")
        };
        Row::passed(RowCategory::Host, subject, expected, summary)
    };

    [
        row(
            "stream subscriptions",
            "their counters",
            workload.subscriptions.len(),
            &workload.unread_subscriptions,
        ),
        row("scheduled jobs", "their times", workload.jobs.len(), &workload.unread_jobs),
    ]
}

/// The nodes in this host's configuration files.
fn config_row(host: &HostFacts) -> Row {
    let total_count = host.configured.len();
    let local_count = host.nodes.len();
    let describe = |_: &String| format!("{total_count} nodes, {local_count} of them here");
    Row::for_fact(
        RowCategory::Host,
        "configuration",
        "the nodes of the cluster",
        &host.nodes_digest,
        describe,
    )
}

/// Checks that each node has a process.
fn process_rows(host: &HostFacts) -> Vec<Row> {
    let expected = "a process for each node";
    let mut rows = Vec::new();
    let is_running = |node: &&NodeFacts| matches!(node.process, ProcessState::Running(_));
    let running_count = host.nodes.iter().filter(is_running).count();
    if running_count > 0 {
        rows.push(Row::passed(
            RowCategory::Host,
            "processes",
            expected,
            format!("{running_count} run"),
        ));
    }

    for node in &host.nodes {
        let row = |actual: &str| {
            Row::passed(RowCategory::Host, node.spec.alias.as_str(), expected, actual)
        };
        match &node.process {
            ProcessState::Running(_) => {}
            ProcessState::Absent => {
                let last_log_line = node.last_words.as_str();
                let actual = ["it does not run", last_log_line].join("; ");
                rows.push(row(actual.trim_end_matches("; ")).with_failure(
                    "Grayfin cannot check a node that is down",
                    "start it, and check again",
                ));
            }
            ProcessState::Unknown(why) => rows.push(row(why).with_failure(
                "Grayfin does not stop a process that it cannot identify",
                "run this as root, as the host agent does",
            )),
        }
    }
    rows
}

/// A row for a node that is running but not ready.
fn not_ready_row(node: &NodeFacts) -> Option<Row> {
    if !matches!(node.process, ProcessState::Running(_)) || node.ready == Observed::Known(true) {
        return None;
    }
    let actual = match &node.ready {
        Observed::Known(_) => "it says that it is not ready",
        Observed::Unknown(why) => why.as_str(),
    };
    let row =
        Row::passed(RowCategory::Host, node.spec.alias.as_str(), "a node that is ready", actual);
    Some(row.with_failure(
        "no host goes down while a node is not ready",
        "wait for it, and check again",
    ))
}

/// Checks for the log line that a DolphinDB controller writes when it has started.
fn start_marker_row(node: &NodeFacts) -> Option<Row> {
    let subject = format!("log of {}", node.spec.alias);
    let row = |actual: &str| {
        Row::passed(RowCategory::Host, &subject, "the line of a complete start", actual)
    };
    let effect = "no rollout continues until the log says that this controller has started up";
    if node.spec.role != NodeRole::Controller || !matches!(node.process, ProcessState::Running(_)) {
        return None;
    }

    Some(match &node.start_marker {
        None => row("left out at its logLevel, not needed"),
        Some(Observed::Known(true)) => row("found"),
        Some(_) if node.ready == Observed::Known(true) => row("not found, not needed"),
        Some(Observed::Known(false)) => row("not there").with_failure(effect, SEND_REPORT_REMEDY),
        Some(Observed::Unknown(why)) => row(why).with_failure(effect, SEND_REPORT_REMEDY),
    })
}

/// How controllers and DolphinDB's agents would be restarted.
fn start_method_rows(host: &HostFacts) -> Vec<Row> {
    let is_started_directly =
        |node: &&NodeFacts| matches!(node.spec.role, NodeRole::Controller | NodeRole::DdbAgent);
    let row = |node: &NodeFacts| {
        let subject = format!("start of {}", node.spec.alias);
        let actual = match node.unit.as_str() {
            "" => "by the command in agent.toml",
            unit => unit,
        };
        Row::passed(RowCategory::Host, &subject, "a unit or a command", actual)
    };

    // A problem that prevents the restart has its own row.
    let has_restart_problem = |node: &&NodeFacts| {
        let alias = node.spec.alias.as_str();
        host.problems.iter().any(|it| it.code == Code::MayNotRestart && it.subject == alias)
    };
    host.nodes
        .iter()
        .filter(is_started_directly)
        .filter(|node| !has_restart_problem(node))
        .map(row)
        .collect()
}

/// The licence that the next start reads.
fn licence_row(host: &HostFacts) -> Row {
    let subject = "licence";
    let expected = "one that is valid tomorrow";
    let licence = match &host.licence {
        Observed::Known(licence) => licence,
        Observed::Unknown(_) => {
            return Row::for_fact(RowCategory::Host, subject, expected, &host.licence, |_| {
                String::new()
            });
        }
    };

    let row = Row::for_fact(RowCategory::Host, subject, expected, &licence.days_left, |days| {
        let cap = licence.version_cap.known().and_then(Option::as_ref);
        let cap = cap.map(|cap| format!(", for versions up to {cap}")).unwrap_or_default();
        format!("{days} days left{cap}")
    });

    if licence.days_left.known().is_some_and(|days| *days <= 0) {
        return row.with_failure(
            "a stopped node would not start again",
            "put a new licence in its place",
        );
    }
    row
}

/// Free disk space for what Grayfin writes, and on the database's own volumes.
fn disk_space_row(host: &HostFacts) -> Row {
    let describe_volume =
        |volume: &VolumeFacts| format!("{} {}", volume.purpose, format_bytes(volume.free_bytes));
    let free_space: Vec<String> = host.volumes.iter().map(describe_volume).collect();
    let row =
        Row::passed(RowCategory::Host, "directories", "their free space", free_space.join(", "));
    if host.volumes.is_empty() {
        return row.with_failure(
            "nothing can be backed up",
            "inspect the directories that agent.toml names",
        );
    }
    row
}

/// What a backup would contain. Optional parts are only listed, never copied.
fn backup_row(host: &HostFacts) -> Row {
    let copied_parts = host.backup.iter().filter(|part| part.class != BackupClass::Optional);
    let parts: Vec<&BackupPart> = copied_parts.collect();
    let sizes = parts.iter().filter_map(|part| part.bytes.known().copied().flatten());
    let actual = format!("{} parts, {}", parts.len(), format_bytes(sizes.sum()));
    let row = Row::passed(RowCategory::Host, "backup", "directories that can be read", actual);
    let unreadable_part = parts.iter().find_map(|part| Some((part, part.bytes.why_unknown()?)));
    match unreadable_part {
        None => row,
        Some((part, why)) => Row { came: format!("{}: {why}", part.path), ..row }.with_failure(
            "a backup would be incomplete, and no host goes down",
            "run this as root",
        ),
    }
}

/// Counts in-memory objects, and those that nothing recreates after a restart.
fn describe_memory(objects: &[grayfin_types::host::MemoryObject]) -> String {
    let lost_count = objects.iter().filter(|object| !object.survives_restart).count();
    match (objects.len(), lost_count) {
        (0, _) => "nothing".to_owned(),
        (total, 0) => format!("{total} objects, all expected back after a start"),
        (total, lost_count) => {
            format!(
                "{total} objects; {lost_count} need --expect-back, --accept-loss or a startup \
                 script"
            )
        }
    }
}

/// Packages are needed for a rollout, not for a probe.
fn packages_row(host: &HostFacts) -> Row {
    let actual = match host.packages.as_slice() {
        [] => "none yet".to_owned(),
        packages => doctor::join_names(packages.iter().map(|package| package.file.as_str())),
    };
    Row::passed(RowCategory::Host, "packages", "the vendor's zips, if any", actual)
}

fn cluster_rows(cluster: &ClusterFacts) -> Vec<Row> {
    let fact_row =
        |subject: &str, expected: &str, value: &Observed<u64>, describe: &dyn Fn(u64) -> String| {
            Row::for_fact(RowCategory::Cluster, subject, expected, value, |value| describe(*value))
        };
    let number_row = |subject: &str, value: &Observed<u32>| {
        Row::for_fact(RowCategory::Cluster, subject, "a number", value, ToString::to_string)
    };
    let off_if_zero = |value: u64, text: String| if value == 0 { "off".to_owned() } else { text };

    let votes = cluster.leader_votes.len();
    let mut rows = vec![Row::for_fact(
        RowCategory::Cluster,
        "leading controller",
        "named alike by a majority",
        &cluster.leader,
        |leader| format!("{leader}, asked {votes}"),
    )];
    rows.extend(node_rows(&cluster.nodes));

    rows.push(number_row("replicas of a chunk", &cluster.replication_factor));
    rows.push(number_row("dfsReplicaReliabilityLevel", &cluster.reliability_level));
    let describe_wait = |ms: u64| off_if_zero(ms, format_duration(ms));
    rows.push(fact_row(
        "dfsRecoveryWaitTime",
        "a time, or off",
        &cluster.recovery_wait_ms,
        &describe_wait,
    ));
    let describe_interval = |seconds: u64| off_if_zero(seconds, format!("{seconds} s"));
    let value = &cluster.restart_interval_s;
    rows.push(fact_row("datanodeRestartInterval", "a time, or off", value, &describe_interval));
    let describe_tick = |value: u64| value.to_string();
    rows.push(fact_row("raftElectionTick", "a number", &cluster.election_tick, &describe_tick));

    let describe_tasks = |tasks: u64| format!("{tasks} open");
    let subject = GET_RECOVERY_TASK_STATUS.name;
    rows.push(fact_row(subject, "tasks by their state", &cluster.recovery_tasks, &describe_tasks));
    rows.push(Row::for_fact(
        RowCategory::Cluster,
        GET_CLUSTER_CHUNKS_STATUS.name,
        "where every chunk is stored",
        &cluster.chunks,
        describe_chunks,
    ));
    rows.push(Row::for_fact(
        RowCategory::Cluster,
        "cluster.cfg as it runs",
        "Raft groups of data nodes",
        &cluster.raft_groups,
        |groups| if groups.is_empty() { "none".to_owned() } else { groups.len().to_string() },
    ));
    rows
}

/// A summary of all nodes, and a failed row for a lone controller and for each unhealthy node.
fn node_rows(nodes: &Observed<Vec<ClusterNode>>) -> Vec<Row> {
    let subject = "nodes";
    let expected = "all alive, each with its version";
    let mut rows = vec![Row::for_fact(RowCategory::Cluster, subject, expected, nodes, |all| {
        let versions: BTreeSet<String> =
            all.iter().filter_map(|node| node.version.known().map(ToString::to_string)).collect();
        let alive = all.iter().filter(|node| is_healthy(node)).count();
        format!(
            "{alive} of {} alive, {}",
            all.len(),
            doctor::join_names(versions.iter().map(String::as_str))
        )
    })];

    let specs: Vec<_> = nodes.known().into_iter().flatten().map(|node| node.spec.clone()).collect();
    if single_controller_warning(&specs).is_some() {
        let row = Row::passed(RowCategory::Cluster, "controllers", "three or more", "one");
        rows.push(row.with_failure(
            "the cluster stands still while it is down",
            "upgrade this cluster by hand, or give it high availability",
        ));
    }

    let unhealthy_nodes = nodes.known().into_iter().flatten().filter(|node| !is_healthy(node));
    rows.extend(unhealthy_nodes.map(unhealthy_node_row));
    rows
}

fn is_healthy(node: &ClusterNode) -> bool {
    node.up && node.answers == Observed::Known(true) && node.version.known().is_some()
}

fn unhealthy_node_row(node: &ClusterNode) -> Row {
    let why = node.answers.why_unknown().or_else(|| node.version.why_unknown());
    let is_up_for_leader = node.up;
    let actual = match why {
        Some(why) => why.to_owned(),
        None if is_up_for_leader => "it says that it is not ready".to_owned(),
        None => "the leading controller counts it as down".to_owned(),
    };
    let row =
        Row::passed(RowCategory::Cluster, node.spec.alias.as_str(), "alive and ready", actual);
    row.with_failure("no host goes down while another node is down", "start it, and check again")
}

fn describe_chunks(chunks: &ChunkFacts) -> String {
    let qualifier = if chunks.truncated { "more than " } else { "" };
    let scan_time = format_duration(chunks.scan_ms);
    format!(
        "{} chunks, {qualifier}{} not settled, in {scan_time}",
        chunks.total,
        chunks.unsettled.len()
    )
}

/// How many nodes are listed by name; more are counted.
const NAMED_MAX: usize = 4;
/// The row of the fact shows whether the fallback works.
const FALLBACK: &str = "not readable, a fallback is used";

/// Whether a rollout can rely on what a row checked.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RowVerdict {
    /// As expected. The text explains it if the response was not the usual one.
    Good(&'static str),
    /// A rollout cannot rely on it.
    Bad {
        came: String,
        /// What to do.
        remedy: String,
    },
}

/// One row for each function and outcome.
fn call_rows(report: &DoctorReport) -> Vec<Row> {
    let versions = report.versions();
    let mut rows = Vec::new();
    let mut failed_logins: BTreeMap<Account, &String> = BTreeMap::new();
    for function in catalogue::functions() {
        let mut groups: Vec<(RowVerdict, Vec<&NodeAlias>)> = Vec::new();
        for result in report.tried.iter().filter(|result| is_result_for(result, function)) {
            // One row reports the failed login for all functions.
            if let ApiCheckOutcome::Failed { why: ApiCheckFailure::Login, text } = &result.outcome {
                failed_logins.insert(function.account, text);
                continue;
            }
            let verdict =
                evaluate_call(function, &result.outcome, versions.get(&result.node).copied());
            match groups.iter_mut().find(|(group_verdict, _)| *group_verdict == verdict) {
                Some((_, nodes)) => nodes.push(&result.node),
                None => groups.push((verdict, vec![&result.node])),
            }
        }

        if groups.is_empty() {
            rows.extend(not_asked_row(function));
        }
        rows.extend(groups.into_iter().map(|(verdict, nodes)| call_row(function, verdict, &nodes)));
    }

    rows.extend(failed_logins.into_iter().map(|(account, text)| failed_login_row(account, text)));
    let unknown_calls = report.tried.iter().filter(|result| !is_in_catalogue(result));
    rows.extend(unknown_calls.map(|result| unknown_function_row(&result.function)));
    rows
}

/// For a function without results, names the prerequisite that it has, if any.
fn not_asked_row(function: &Function) -> Option<Row> {
    // Optional functions, such as Orca's filters, get no "not asked" row: a rollout
    // continues whatever they return.
    let is_optional = function.may_miss && function.has_fallback;
    if is_optional || function.needs.is_empty() {
        return None;
    }
    let actual = format!("not asked: that needs {}", function.needs);
    Some(Row::passed(RowCategory::Call, &function_label(function), function.answer, actual))
}

fn failed_login_row(account: Account, text: &str) -> Row {
    let row =
        Row::passed(RowCategory::Call, &format!("account {account}"), "a login that works", text);
    row.with_failure("nothing can be asked with it, and no host goes down", LOGIN_REMEDY)
}

fn unknown_function_row(name: &str) -> Row {
    let row = Row::passed(RowCategory::Call, name, "a function that this build calls", "another");
    row.with_failure(
        "Grayfin cannot check it",
        "read the report with the newer `grayfin-agent` that wrote it",
    )
}

fn is_result_for(result: &ApiCheckResult, function: &Function) -> bool {
    result.function == function.name && result.arguments == function.arguments
}

fn is_in_catalogue(result: &ApiCheckResult) -> bool {
    catalogue::find(&result.function, &result.arguments).is_some()
}

fn call_row(function: &Function, verdict: RowVerdict, nodes: &[&NodeAlias]) -> Row {
    let node_names = match nodes {
        [node] => node.to_string(),
        few if few.len() <= NAMED_MAX => {
            few.iter().map(|alias| alias.as_str()).collect::<Vec<_>>().join(", ")
        }
        many => format!("{} nodes", many.len()),
    };

    let row = |actual: String| {
        Row::passed(RowCategory::Call, &function_label(function), function.answer, actual)
    };
    match verdict {
        RowVerdict::Good("") => row(format!("as expected from {node_names}")),
        RowVerdict::Good(remark) => row(format!("{remark} ({node_names})")),
        RowVerdict::Bad { came: actual, remedy } => {
            row(format!("{node_names}: {actual}")).with_failure(function.without, remedy)
        }
    }
}

/// The function's name, with its argument if the catalogue has two of that name.
fn function_label(function: &Function) -> String {
    match function.arguments {
        "jobIdPattern" => format!("{function}(%)"),
        argument @ ("key" | "fileName") => format!("{function}({argument})"),
        _ => function.name.to_owned(),
    }
}

/// Decides whether a rollout can work with the outcome of one call. An advisory function always
/// passes; `function.without` describes the effect of not having its answer.
fn evaluate_call(
    function: &Function,
    outcome: &ApiCheckOutcome,
    version: Option<&DdbVersion>,
) -> RowVerdict {
    match outcome {
        ApiCheckOutcome::Answered(schema) => match function.answer.check_schema(schema) {
            Ok(()) => RowVerdict::Good(""),
            Err(_) if function.is_advisory => RowVerdict::Good(function.without),
            Err(_) if function.has_fallback => RowVerdict::Good(FALLBACK),
            Err(mismatch) => RowVerdict::Bad {
                came: format!("{mismatch}, but {schema}"),
                remedy: SEND_REPORT_REMEDY.to_owned(),
            },
        },
        ApiCheckOutcome::Failed { .. } if function.is_advisory => {
            RowVerdict::Good(function.without)
        }
        ApiCheckOutcome::Failed { why, text } => {
            evaluate_failed_call(function, *why, text.clone(), version)
        }
    }
}

/// Decides whether a rollout can do without a call that failed with the message `text`.
fn evaluate_failed_call(
    function: &Function,
    why: ApiCheckFailure,
    text: String,
    version: Option<&DdbVersion>,
) -> RowVerdict {
    let failure =
        |actual: String, remedy: &str| RowVerdict::Bad { came: actual, remedy: remedy.to_owned() };
    match why {
        ApiCheckFailure::Absent if version.is_some_and(|version| !function.exists_in(version)) => {
            RowVerdict::Good("not in this version yet")
        }
        ApiCheckFailure::Absent if function.may_miss => {
            RowVerdict::Good("not in this version, not needed")
        }
        ApiCheckFailure::Absent | ApiCheckFailure::Error if function.has_fallback => {
            RowVerdict::Good(FALLBACK)
        }
        ApiCheckFailure::Absent => {
            failure("this version does not have it".to_owned(), SEND_REPORT_REMEDY)
        }
        ApiCheckFailure::StreamingOff => RowVerdict::Good("streaming is off"),
        ApiCheckFailure::Right => {
            let account = function.account;
            let remedy = format!(
                "let the user of the account `{account}` call it, or name another one in \
                 `credentials_file`"
            );
            RowVerdict::Bad { came: text, remedy }
        }
        ApiCheckFailure::Login => failure(text, LOGIN_REMEDY),
        ApiCheckFailure::Silent => failure(
            text,
            "see whether the node runs and can be reached from this host, and check again",
        ),
        ApiCheckFailure::Error => failure(text, SEND_REPORT_REMEDY),
    }
}
