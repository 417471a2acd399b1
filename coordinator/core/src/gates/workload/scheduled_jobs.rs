//! The check that no scheduled job is due while its host would be down (S13).

use grayfin_types::{
    Code, HostId, NodeAlias,
    plan::Plan,
    reason::Reason,
    scheduled_jobs::{DAY_MS, MINUTE_MS, ScheduledJob},
    text::{format_estimate, quoted},
};

use crate::{
    advice::{
        clocks,
        windows::{WindowFit, next_opening, with_margin},
    },
    forecast::{Forecast, downtime_ms},
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, Note},
};

/// A gap that is to be waited for also needs time for the grant.
const GRANT_MS: u64 = 30_000;

/// How long a host waits for a gap between the runs of a frequent job.
const FREQUENT_WAIT_MS: u64 = 60 * MINUTE_MS;

/// A job is frequent if it runs this often within that wait.
const FREQUENT_RUNS: usize = 3;

/// Jobs listed in a plan; the rest are counted.
const LISTED_MAX: usize = 10;

/// Whether a period of `length_ms` without a run begins within `wait_ms`.
fn has_gap(jobs: &[&ScheduledJob], from_ms: u64, length_ms: u64, wait_ms: u64) -> bool {
    let latest_ms = from_ms.saturating_add(wait_ms);
    let mut runs: Vec<u64> = jobs
        .iter()
        .flat_map(|job| job.runs(from_ms, latest_ms.saturating_add(length_ms)))
        .collect();
    runs.sort_unstable();

    let mut free_ms = from_ms;
    for at_ms in runs {
        if free_ms.saturating_add(length_ms) <= at_ms {
            break;
        }
        free_ms = at_ms.saturating_add(MINUTE_MS);
    }
    free_ms <= latest_ms
}

/// The jobs that a host waits for. The most frequent jobs are dropped until the others leave a gap
/// for its downtime.
fn awaited_jobs(jobs: &[ScheduledJob], from_ms: u64, downtime_ms: u64) -> Vec<&ScheduledJob> {
    let length_ms = downtime_ms.saturating_add(GRANT_MS);
    let mut awaited: Vec<&ScheduledJob> = jobs.iter().collect();
    // The first round may drop only frequent jobs. The second may drop any job that runs within a
    // day, in case many rare jobs leave no gap either.
    for (wait_ms, runs_min) in
        [(FREQUENT_WAIT_MS.saturating_add(length_ms), FREQUENT_RUNS), (DAY_MS, 1)]
    {
        let count_runs =
            |job: &&ScheduledJob| job.runs(from_ms, from_ms.saturating_add(wait_ms)).count();
        awaited.sort_by_cached_key(count_runs);
        let rare_count = awaited.partition_point(|job| count_runs(job) < runs_min);
        // Keep the rare jobs, and search for the longest prefix that still leaves a gap.
        let candidates: Vec<&[&ScheduledJob]> =
            (rare_count..awaited.len()).filter_map(|last| awaited.get(..=last)).collect();
        let fitting_count =
            candidates.partition_point(|jobs| has_gap(jobs, from_ms, length_ms, wait_ms));
        awaited.truncate(rare_count.saturating_add(fitting_count));
    }
    awaited
}

fn unjudged_note(input: &GateInput<'_>, hosts: &[HostId]) -> Option<String> {
    let workloads = hosts.iter().filter_map(|host| input.workload(host));
    let names =
        Vec::from_iter(workloads.flat_map(|it| &it.unread_jobs).map(NodeAlias::as_str)).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "the scheduled jobs of `{names}` are not checked: the node is down, or their times \
             cannot be read"
        )
    })
}

/// No scheduled job of the host is due during its predicted downtime, except very frequent ones.
pub(in crate::gates) fn jobs_due(input: &GateInput<'_>) -> GateResult {
    let (Some(rollout), Some(host)) = (input.rollout, input.host()) else {
        return Ok(Findings::default());
    };
    // A failed or partly down host waits for no job: it blocks all others until it is up again.
    if input.is_repair(host) || input.has_exited_data_nodes(host) {
        return Ok(Findings::excused());
    }

    let mut findings =
        Findings { note: unjudged_note(input, input.hosts).map(Note::skip), ..Findings::default() };
    let workload = input.workload(host).filter(|it| !it.jobs.is_empty());
    let (Some(workload), Some(host_plan)) = (workload, rollout.plan.host(host)) else {
        return Ok(findings);
    };

    // The forecast counts from the grant of the lock, so the time since then is subtracted. A gap
    // between jobs must still include that time, because a second attempt would need it again.
    let elapsed_ms = time_since_grant_ms(input, host).min(FREQUENT_WAIT_MS);
    let forecast_ms = with_margin(
        Forecast::new(input.state, input.view, &rollout.plan, Some(rollout)).work_ms(host_plan),
    );
    let remaining_ms = forecast_ms.saturating_sub(elapsed_ms).max(downtime_ms(&host_plan.backup));

    let now_ms = clocks::host_time_ms(input.view, host, input.view.fleet.wall_ms);
    // After a long wait, ignore frequent jobs: their runs may last through every scheduled gap.
    let has_given_up =
        input.view.job_waits.get(&rollout.id).is_some_and(|it| it.value > FREQUENT_WAIT_MS);
    for job in awaited_jobs(&workload.jobs, now_ms, elapsed_ms.saturating_add(remaining_ms)) {
        if has_given_up
            && job.runs(now_ms, now_ms.saturating_add(FREQUENT_WAIT_MS)).count() >= FREQUENT_RUNS
        {
            continue;
        }
        let Some(at_ms) = job.runs(now_ms, now_ms.saturating_add(remaining_ms)).next() else {
            continue;
        };

        findings.wait(job_due_reason(input, host, job, at_ms, remaining_ms));
    }
    Ok(findings)
}

/// How long a host that asks for its first permit has had its lock; 0 in the other phases.
fn time_since_grant_ms(input: &GateInput<'_>, host: &HostId) -> u64 {
    if input.phase != GatePhase::FirstPermit {
        return 0;
    }
    let granted_ms = input.rollout.and_then(|rollout| rollout.host(host)?.started_ms);
    granted_ms.map_or(0, |at_ms| input.view.fleet.wall_ms.saturating_sub(at_ms))
}

fn job_due_reason(
    input: &GateInput<'_>,
    host: &HostId,
    job: &ScheduledJob,
    due_at_ms: u64,
    down_for_ms: u64,
) -> Reason {
    let name = quoted(&job.id);
    let time = job.format_time(due_at_ms);
    let downtime = format_estimate(down_for_ms);
    let commands = input.override_commands(Gate::JobsDue);
    Reason::new(
        Code::JobDue,
        job.node.as_str(),
        format!(
            "the scheduled job {name} is due at {time}, and {host} would be down for about \
             {downtime}"
        ),
        format!("it continues after that run. To miss it instead: {commands}"),
    )
}

/// When the maintenance windows and the plan's schedule first let a host go.
fn earliest_start_ms(input: &GateInput<'_>, plan: &Plan, first_host_ms: u64) -> u64 {
    let opening_ms = match next_opening(input.state, input.view, input.cluster, first_host_ms) {
        Some(WindowFit::From(at_ms)) if !plan.is_overridden(Gate::Window) => at_ms,
        Some(_) | None => input.view.fleet.wall_ms,
    };
    plan.schedule.not_before.as_ref().map_or(opening_ms, |it| it.at_ms.max(opening_ms))
}

/// Lists the jobs that are due between the rollout's earliest start and its predicted end.
pub(crate) fn plan_notes(input: &GateInput<'_>, plan: &Plan) -> Vec<String> {
    let forecast = Forecast::new(input.state, input.view, plan, None);
    let hosts = || plan.hosts.iter().filter(|it| !it.already_done);
    let duration_ms = with_margin(forecast.estimate_remaining(hosts(), 0).ms)
        .saturating_add(plan.policy.stage_watch_ms);
    let first_host_ms = hosts().next().map_or(0, |host| forecast.host_ms(host));
    let start_ms = earliest_start_ms(input, plan, first_host_ms);

    let mut notes = Vec::new();
    for host_plan in hosts() {
        let host = &host_plan.host;
        let Some(workload) = input.workload(host) else { continue };
        let from_ms = clocks::host_time_ms(input.view, host, start_ms);
        let awaited =
            awaited_jobs(&workload.jobs, from_ms, with_margin(forecast.work_ms(host_plan)));
        let may_wait = !input.is_repair(host) && !plan.is_overridden(Gate::JobsDue);
        for job in &workload.jobs {
            let Some(at_ms) = job.runs(from_ms, from_ms.saturating_add(duration_ms)).next() else {
                continue;
            };

            let is_awaited = awaited.contains(&job);
            let name = quoted(&job.id);
            let time = job.format_time(at_ms);
            let note = match (is_awaited, may_wait) {
                (false, _) => format!(
                    "the scheduled job {name} runs so often that no gap fits, so it may miss runs \
                     while {host} is down"
                ),
                (true, true) => format!(
                    "the scheduled job {name} is due at {time}, and {host} waits for it if need be"
                ),
                (true, false) => format!(
                    "the scheduled job {name} is due at {time}, and {host} does not wait for it"
                ),
            };
            notes.push((is_awaited && may_wait, at_ms, format!("{}: {note}", job.node)));
        }
    }

    // Jobs that may miss a run come first; within each group, the earliest.
    notes.sort();
    let omitted = notes.len().saturating_sub(LISTED_MAX);
    let omitted_note =
        (omitted > 0).then(|| format!("{omitted} more scheduled jobs are due during the rollout"));
    notes
        .into_iter()
        .take(LISTED_MAX)
        .map(|(_, _, note)| note)
        .chain(omitted_note)
        .chain(unjudged_note(input, input.hosts))
        .chain(cluster_jobs_note(input))
        .collect()
}

/// The first version with `scheduleClusterJob` and `submitClusterJob`.
const CLUSTER_JOBS_SINCE: [u16; 4] = [3, 0, 6, 6];

fn cluster_jobs_note(input: &GateInput<'_>) -> Option<String> {
    let hosts = input.hosts.iter().filter_map(|host| input.host_facts(host).ok());
    let mut versions = hosts.flat_map(|facts| &facts.nodes).filter_map(|node| node.version.known());
    versions.any(|version| version.numbers() >= CLUSTER_JOBS_SINCE).then(|| {
        "cluster jobs (`scheduleClusterJob`, `submitClusterJob`) are not checked: DolphinDB moves \
         one whose node stops to another node, so it may run twice. `getClusterScheduledJobs()` \
         shows when they are due"
            .to_owned()
    })
}
