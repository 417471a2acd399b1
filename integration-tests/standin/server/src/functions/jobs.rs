//! Batch jobs and scheduled jobs.

use std::path::PathBuf;
use std::sync::Arc;

use standin_lang::eval::{self, CallError, Session};
use standin_lang::value::{Type, Value, format::cell_text};

use super::table::{Rows, int, nullable_int, text};
use super::{AllowedNodes, AllowedUsers, Call, Caller, Function, Outcome, f};
use crate::config::{Role, wildcard_matches};
use crate::node::Node;
use crate::node::log::local_ms;
use crate::node::shared::Shared;
use crate::quirks::Quirk;
use crate::store::{self, lines};

pub(super) const FUNCTIONS: &[Function] = &[
    f("run", &["scriptFile"], AllowedNodes::Any, AllowedUsers::Users),
    f("submitJob", &["jobId", "jobDesc", "jobDef"], AllowedNodes::Any, AllowedUsers::Users),
    f("cancelJob", &["jobId"], AllowedNodes::Any, AllowedUsers::Users),
    f("getRecentJobs", &["top"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getConsoleJobs", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f(
        "scheduleJob",
        &[
            "jobId",
            "jobDesc",
            "jobFunc",
            "scheduleTime",
            "startDate",
            "endDate",
            "frequency",
            "days",
        ],
        AllowedNodes::Any,
        AllowedUsers::Users,
    ),
    f("getScheduledJobs", &["jobIdPattern"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("deleteScheduledJob", &["jobId"], AllowedNodes::Any, AllowedUsers::Users),
];

/// A batch job.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    id: String,
    root: String,
    description: String,
    user: String,
    remote: std::net::SocketAddr,
    received_ms: i64,
    ended_ms: Option<i64>,
    error: String,
    task: tokio::task::AbortHandle,
}

/// A scheduled job. It is listed and kept on disk; this stand-in never runs one.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Scheduled {
    id: String,
    description: String,
    user: String,
    function: String,
    /// Minutes of the day.
    minutes: Vec<i64>,
    start: i64,
    end: i64,
    frequency: String,
    days: Vec<i64>,
}

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "run" => run_file(call).await,
        "submitJob" => submit(call),
        "cancelJob" => cancel(call),
        "getRecentJobs" => recent_jobs(call),
        "getConsoleJobs" => console_jobs(call.node),
        "scheduleJob" => schedule(call),
        "getScheduledJobs" => scheduled(call),
        "deleteScheduledJob" => delete_scheduled(call),
        _ => Err(CallError::Unknown),
    }
}

fn submit(call: &mut Call<'_>) -> Outcome {
    let (id, description) = (call.text(0)?, call.arg(1).as_str().unwrap_or("").to_owned());
    let Value::Function(function) = call.arg(2).clone() else {
        return Err(call.type_error(2, "a function"));
    };
    let args: Vec<Value> = call.args.iter().skip(3).cloned().collect();
    let mut session = Session::new("0");
    session.user.clone_from(&call.session.user);
    session.admin = call.session.admin;
    session.rights.clone_from(&call.session.rights);
    // Functions that the script defined are called by the job as well.
    session.variables = call
        .session
        .variables
        .iter()
        .filter(|(_, value)| matches!(value, Value::Function(_)))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    let mut jobs = call.node.memory.jobs();
    let taken = |id: &str| jobs.iter().any(|job| job.id == id);
    let unique = (0..).map(|n| if n == 0 { id.clone() } else { format!("{id}{:03}", n - 1) });
    let id = unique.into_iter().find(|id| !taken(id)).unwrap_or_default();
    let root = uuid::Uuid::new_v4().to_string();
    let (node, ended) = (Arc::clone(call.node), root.clone());
    let task = tokio::spawn(async move {
        let caller = Caller::internal(Arc::clone(&node));
        let outcome = eval::apply(&caller, &mut session, &function, args).await;
        let mut jobs = node.memory.jobs();
        if let Some(job) = jobs.iter_mut().find(|job| job.root == ended) {
            job.ended_ms = Some(local_ms());
            if let Err(error) = outcome {
                job.error = error.to_string();
            }
        }
    });
    jobs.push(Job {
        id: id.clone(),
        root,
        description,
        user: call.session.user.clone(),
        remote: call.caller.remote,
        received_ms: local_ms(),
        ended_ms: None,
        error: String::new(),
        task: task.abort_handle(),
    });
    Ok(Value::string(id))
}

fn cancel(call: &Call<'_>) -> Outcome {
    let (id, mut jobs) = (call.text(0)?, call.node.memory.jobs());
    if let Some(job) = jobs.iter_mut().find(|job| job.id == id && job.ended_ms.is_none()) {
        job.task.abort();
        job.ended_ms = Some(local_ms());
        "The job was cancelled.".clone_into(&mut job.error);
    }
    Ok(Value::Nothing)
}

fn recent_jobs(call: &Call<'_>) -> Outcome {
    let jobs = call.node.memory.jobs();
    let top = call.arg(0).as_i64().and_then(|n| usize::try_from(n).ok()).unwrap_or(jobs.len());
    let mut rows = Rows::new(&[
        ("node", Type::String),
        ("userID", Type::String),
        ("jobId", Type::String),
        ("rootJobId", Type::String),
        ("jobDesc", Type::String),
        ("priority", Type::Int),
        ("parallelism", Type::Int),
        ("clientIp", Type::String),
        ("clientPort", Type::Int),
        ("receivedTime", Type::Timestamp),
        ("startTime", Type::Timestamp),
        ("endTime", Type::Timestamp),
        ("errorMsg", Type::String),
    ]);
    for job in jobs.iter().skip(jobs.len().saturating_sub(top)) {
        rows.push([
            text(call.node.shared.alias()),
            text(job.user.clone()),
            text(job.id.clone()),
            text(job.root.clone()),
            text(job.description.clone()),
            int(4),
            int(2),
            text(job.remote.ip().to_string()),
            int(job.remote.port()),
            int(job.received_ms),
            int(job.received_ms),
            nullable_int(job.ended_ms),
            text(job.error.clone()),
        ]);
    }
    rows.into_outcome()
}

fn console_jobs(node: &Node) -> Outcome {
    let mut rows = Rows::new(&[
        ("node", Type::String),
        ("userID", Type::String),
        ("rootJobId", Type::String),
        ("jobType", Type::String),
        ("desc", Type::String),
        ("priority", Type::Int),
        ("parallelism", Type::Int),
        ("receiveTime", Type::Timestamp),
        ("sessionId", Type::Long),
        ("remoteIP", Type::String),
        ("remotePort", Type::Int),
        ("totalTasks", Type::Int),
        ("finishedTasks", Type::Int),
        ("runningTask", Type::Int),
        ("firstTaskStartTime", Type::Timestamp),
        ("latestTaskStartTime", Type::Timestamp),
        ("queue", Type::String),
    ]);
    for connection in node.sessions.all() {
        let Some((what, since)) = connection.running else { continue };
        rows.push([
            text(node.shared.alias()),
            text(connection.user),
            text(format!("{}-{since}", connection.session)),
            text("script"),
            text(what),
            int(4),
            int(2),
            int(since),
            int(connection.session.parse::<i64>().unwrap_or(0)),
            text(connection.remote.ip().to_string()),
            int(connection.remote.port()),
            int(1),
            int(0),
            int(1),
            int(since),
            int(since),
            text("normal queue"),
        ]);
    }
    rows.into_outcome()
}

fn schedule_path(shared: &Shared) -> PathBuf {
    // A controller without high availability keeps its state in the home folder itself.
    let alone = shared.role == Role::Controller && !shared.ha;
    let folder = if alone { &shared.places.home } else { &shared.places.own };
    folder.join("sysmgmt/jobCheckPoint.meta")
}

/// The scheduled jobs on disk.
pub(super) fn load(shared: &Shared) -> Result<Vec<Scheduled>, store::Error> {
    if shared.role == Role::DdbAgent {
        return Ok(Vec::new());
    }
    let path = schedule_path(shared);
    let jobs = lines::read(&path, &shared.version)?.map(|file| file.lines).unwrap_or_default();
    if path.parent().is_some_and(|folder| std::fs::create_dir_all(folder).is_ok()) {
        lines::replace(&path, &shared.version, &jobs, false)?;
        lines::replace::<u8>(&path.with_file_name("jobEditlog.meta"), &shared.version, &[], false)?;
    }
    Ok(jobs)
}

fn save(node: &Node) -> Result<(), CallError> {
    let jobs = node.memory.scheduled();
    lines::replace(&schedule_path(&node.shared), &node.shared.version, &jobs, true)
        .map_err(|error| CallError::Error(error.to_string()))
}

fn schedule(call: &Call<'_>) -> Outcome {
    let Value::Function(function) = call.arg(2) else {
        return Err(call.type_error(2, "a function"));
    };
    let numbers = |at| -> Vec<i64> {
        let values = call.arg(at).to_vector();
        values.iter().flat_map(|it| it.values()).filter_map(|it| it.as_i64()).collect()
    };
    let minutes = numbers(3);
    if minutes.is_empty() {
        return Err(call.type_error(3, "a minute, or several"));
    }
    let job = Scheduled {
        id: call.text(0)?,
        description: call.arg(1).as_str().unwrap_or("").to_owned(),
        user: call.session.user.clone(),
        function: function.name.clone(),
        minutes,
        start: call.number(4)?,
        end: call.number(5)?,
        frequency: call.arg(6).as_str().unwrap_or("D").to_owned(),
        days: numbers(7),
    };
    let id = job.id.clone();
    {
        let mut jobs = call.node.memory.scheduled();
        jobs.retain(|known| known.id != id);
        jobs.push(job);
    }
    save(call.node)?;
    Ok(Value::string(id))
}

fn delete_scheduled(call: &Call<'_>) -> Outcome {
    let id = call.text(0)?;
    call.node.memory.scheduled().retain(|job| job.id != id);
    save(call.node)?;
    Ok(Value::Nothing)
}

/// Several times or days are text with spaces, as the manual's older edition prints them.
fn scheduled(call: &Call<'_>) -> Outcome {
    let pattern = call.arg(0).as_str().unwrap_or("%");
    let all = call.node.memory.scheduled();
    let jobs = || all.iter().filter(|job| wildcard_matches(pattern, &job.id));
    let has_lists = jobs().any(|job| job.minutes.len() > 1 || job.days.len() > 1);
    let list_type = |single| if has_lists { Type::String } else { single };
    let list = |kind, numbers: &[i64]| match has_lists {
        true => text(Vec::from_iter(numbers.iter().map(|it| cell_text(kind, &int(*it)))).join(" ")),
        false => nullable_int(numbers.first().copied()),
    };
    let mut rows = Rows::new(&[
        ("userId", Type::String),
        ("jobId", Type::String),
        ("jobDesc", Type::String),
        ("startDate", Type::Date),
        ("endDate", Type::Date),
        ("frequency", Type::String),
        ("scheduleTime", list_type(Type::Minute)),
        ("days", list_type(Type::Int)),
    ]);
    for job in jobs() {
        rows.push([
            text(job.user.clone()),
            text(job.id.clone()),
            text(job.description.clone()),
            int(job.start),
            int(job.end),
            text(job.frequency.clone()),
            list(Type::Minute, &job.minutes),
            list(Type::Int, &job.days),
        ]);
    }
    rows.into_outcome()
}

/// A script that a node runs when it starts: its setting, its usual name, and how the log speaks of it.
pub(crate) struct Script {
    setting: &'static str,
    file: &'static str,
    words: &'static str,
}

/// Runs before the start is complete; the node answers already.
pub(crate) const STARTUP: Script =
    Script { setting: "startup", file: "startup.dos", words: "startup script" };
/// Runs once the start is complete.
pub(crate) const POST_START: Script =
    Script { setting: "postStart", file: "postStart.dos", words: "post start script" };

/// Returns a script's source, and where it was found.
fn read_script(node: &Node, name: &str) -> Option<(String, PathBuf)> {
    let places = &node.shared.places;
    [&places.home, &places.work, &places.server].into_iter().find_map(|folder| {
        let path = folder.join(name);
        Some((std::fs::read_to_string(&path).ok()?, path))
    })
}

async fn run_file(call: &mut Call<'_>) -> Outcome {
    let name = call.text(0)?;
    let Some((source, _)) = read_script(call.node, &name) else {
        return Err(CallError::Error(format!("Cannot open the script file [{name}].")));
    };
    eval::run_script(call.caller, call.session, &source).await.map_err(CallError::Error)?;
    Ok(Value::Nothing)
}

/// Runs a script of a data or compute node, if there is one; what goes wrong in it does not fail the start.
pub(crate) async fn run_script(node: &Arc<Node>, script: &Script) {
    let name = node.shared.setting(script.setting).unwrap_or(script.file);
    let Some((source, path)) = read_script(node, name) else { return };
    let (log, words, shown) = (&node.shared.log, script.words, path.display());
    let (begins, ends) = match node.shared.has(Quirk::RewordedScriptLines) {
        true => (format!("Loading {shown}"), format!("Loaded {shown}")),
        false => (
            format!("Executing the {words}: {shown}"),
            format!("The {words}: {shown} execution completed."),
        ),
    };
    log.info(&begins);
    let caller = Caller::internal(Arc::clone(node));
    let mut session = Session::new("0");
    "admin".clone_into(&mut session.user);
    session.admin = true;
    match eval::run_script(&caller, &mut session, &source).await {
        Ok(_) => log.info(&ends),
        Err(text) => log.error(&format!("Failed to run the {words} [{name}]: {text}")),
    }
}
