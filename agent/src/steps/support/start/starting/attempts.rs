//! Starts a controller or a DolphinDB agent and waits until it responds: retries, backoff and
//! progress reports.
//!
//! The cause of a failed start may be transient: a port becomes free, a volume is mounted, somebody
//! corrects a file. So attempts are spread over minutes. But a start command that exited with an
//! error has started nothing, so its node is not waited for.

use std::{fs::File, io::BufReader, net::IpAddr, time::Duration};

use grayfin_proto::util::backoff::Backoff;
use grayfin_types::{
    Code,
    host::{NodeSpec, ProcessIdentity},
    host_sequence::node_state,
    ids::NodeRole,
    reason::Observed,
    text::{format_duration, millis},
};
use procfs_core::net::TcpNetEntry;
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    host::ports::{socket_inodes, tcp_sockets},
    probe::node_control::NodeSelfReport,
    process::{self, LaunchSpec, ProcessSession, installation::describe},
    step_context::{Context, StepError},
    steps::support::{
        host::HostSteps,
        start::{
            start_logs::{StartProgress, has_failed, has_start_failed, last_command, log_excerpt},
            starting::{
                find_node_process, launch_node, local_node, pending_start, start_failure_code,
            },
        },
    },
};

/// How long a node's process may take to appear after its start command has exited without an
/// error. The vendor's scripts return immediately and the process is their child; others delegate
/// the start. A second start meanwhile could bring up two nodes on the same files.
const PROCESS_APPEAR_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between probes of whether a node's port is free.
const PORT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How the wait for a starting node ended.
enum WaitOutcome {
    Answers,
    Died(String),
    Silent(String),
}

/// Whether a responding controller has come up. Its start marker shows that, but the text differs
/// between versions, so it is enough that it names a leader and does not report that it is not
/// ready.
fn has_started(report: &NodeSelfReport) -> bool {
    let names_leader = matches!(report.leader, Some(Observed::Known(_)));
    report.start_marker != Observed::Known(false)
        || names_leader && report.ready != Observed::Known(false)
}

/// Spreads the attempts to start a node over its timeout.
#[derive(Debug)]
pub(crate) struct RetrySchedule {
    started_at: Instant,
    limit: Duration,
    backoff: Backoff,
}

impl RetrySchedule {
    /// Starts the schedule. `limit` is the timeout of one start.
    pub(crate) fn new(ctx: &Context, limit: Duration) -> Self {
        Self { started_at: ctx.now(), limit, backoff: Backoff::starting_at(limit / 300) }
    }

    /// The minimum time for which retries continue. It is longer while the port is in use, since a
    /// later attempt may succeed, and during an undo: what blocks the old version may be
    /// transient, and an undo is not repeated.
    pub(super) fn remaining(&self, ctx: &Context, is_port_taken: bool) -> Duration {
        let total = if is_port_taken || ctx.is_undo() { self.limit } else { self.limit / 4 };
        total.saturating_sub(ctx.now().duration_since(self.started_at)).min(ctx.remaining())
    }

    /// Each delay is longer than the one before.
    pub(crate) fn next_delay(&mut self) -> Duration {
        self.backoff.advance(self.limit / 20)
    }
}

/// Starts one node and waits until it responds. If it dies, retries for at least `start_attempts`
/// attempts and a quarter of the start timeout. Never starts it again while the previous command,
/// or a child of it, is alive.
pub(super) async fn start_with_retries(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
    marks: &Value,
) -> Result<(), StepError> {
    let alias = &spec.spec.alias;
    let limit = Duration::from_millis(ctx.plan().policy.start_timeout_ms);
    let min_attempts = ctx.plan().policy.start_attempts;
    let mut schedule = RetrySchedule::new(ctx, limit);
    let mut command = last_command(ctx, alias);
    let mut attempt = 1_u32;

    loop {
        // Check the start command first: if it has just exited, the node's process exists by now.
        let pending = pending_start(ctx, spec, command.as_ref()).await?;
        let mut launch_error = None;
        if find_node_process(host, ctx, &spec.spec).await?.is_none() && pending.is_none() {
            if attempt == 1 {
                ctx.report_node(alias, node_state::STARTING);
            }
            match launch_node(host, ctx, spec).await {
                Ok(session) => command = session,
                Err(error) => {
                    ctx.check_cancelled()?;
                    launch_error = Some(error.message);
                }
            }
        }

        let failure = match launch_error {
            Some(why) => Some(why),
            None => watch_attempt(host, ctx, spec, command.as_ref(), marks, limit).await?,
        };
        let Some(why) = failure else {
            if let Some(scheduling) = spec.scheduling.as_ref().filter(|_| command.is_some())
                && let Some(process) = find_node_process(host, ctx, &spec.spec).await?
            {
                scheduling.restore_nice(process.pid);
            }
            ctx.report_node(alias, node_state::STARTED);
            return Ok(());
        };

        let port_owner = find_port_owner(ctx, &spec.spec).await?;
        let remaining = schedule.remaining(ctx, port_owner.is_some());
        let why = match &port_owner {
            Some(owner) => format!("{why}; {owner}"),
            None => why,
        };
        if remaining.is_zero() && attempt >= min_attempts {
            let text = format!("`{alias}` did not start in {attempt} attempts; the last: {why}");
            return Err(StepError::new(start_failure_code(port_owner.is_some()), text));
        }

        ctx.report_start_failure(alias, &why, remaining);
        wait_before_retry(ctx, spec, schedule.next_delay(), port_owner.is_some()).await?;
        attempt = attempt.saturating_add(1);
    }
}

/// Waits before the next attempt. Returns early if the port becomes free.
async fn wait_before_retry(
    ctx: &Context,
    spec: &LaunchSpec,
    pause: Duration,
    is_port_taken: bool,
) -> Result<(), StepError> {
    let deadline = ctx.now() + pause;
    while ctx.now() < deadline {
        let remaining = deadline.duration_since(ctx.now());
        ctx.with_deadline(tokio::time::sleep(remaining.min(PORT_POLL_INTERVAL))).await?;
        if is_port_taken && find_port_owner(ctx, &spec.spec).await?.is_none() {
            break;
        }
    }
    Ok(())
}

/// Waits for the outcome of one attempt. Returns why the node died, or `None` if it responds. Fails
/// if it stays silent, which another attempt cannot mend.
async fn watch_attempt(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
    command: Option<&ProcessSession>,
    marks: &Value,
    limit: Duration,
) -> Result<Option<String>, StepError> {
    let alias = &spec.spec.alias;
    let limit = limit.min(ctx.remaining());
    match wait_until_responsive(host, ctx, spec, command, marks, limit).await? {
        WaitOutcome::Answers => Ok(None),
        WaitOutcome::Died(why) => {
            Ok(Some(format!("{why}{}", log_excerpt(host, ctx, &spec.spec).await)))
        }
        WaitOutcome::Silent(why) => {
            let excerpt = log_excerpt(host, ctx, &spec.spec).await;
            let text = format!(
                "`{alias}` is not there after {}, the limit `start_timeout_ms`: \
                 {why}{excerpt}",
                format_duration(millis(limit))
            );
            Err(StepError::new(Code::StartFailed, text))
        }
    }
}

/// Describes a start command that left no process, and reports the log's excerpt. Something else
/// may still start the node. But its log may already show why that will fail.
async fn report_ended_command(host: &HostSteps, ctx: &Context, spec: &LaunchSpec) -> String {
    let excerpt = log_excerpt(host, ctx, &spec.spec).await;
    if !excerpt.is_empty() {
        ctx.report_node(&spec.spec.alias, &format!("is not there yet{excerpt}"));
    }
    format!("it has no process, and its start command has ended{excerpt}")
}

/// Polls a starting node until it responds, its start fails, or `limit` has passed.
async fn wait_until_responsive(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
    command: Option<&ProcessSession>,
    marks: &Value,
    limit: Duration,
) -> Result<WaitOutcome, StepError> {
    let deadline = ctx.now() + limit;
    let mut poller = host.log_poller(ctx).await?;
    let mut progress = StartProgress::new(ctx, limit);
    let mut last_process: Option<ProcessIdentity> = None;
    let mut why = "it does not answer".to_owned();
    // When the start command was last seen running, and whether its last output was reported.
    let mut last_pending_at = ctx.now();
    let mut is_reported = false;

    loop {
        let pending = match last_process {
            Some(_) => None,
            None => pending_start(ctx, spec, command).await?,
        };
        let node = local_node(host, ctx, &spec.spec).await?;

        if let Some(process) = &node.process {
            last_process = Some(process.clone());
            let report = ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, marks)).await?;
            // Only a controller must finish starting here. Step `join` waits for the rest.
            let is_up = spec.spec.role != NodeRole::Controller || has_started(&report);
            if report.answered && is_up {
                return Ok(WaitOutcome::Answers);
            }
            why = match report.version {
                Observed::Unknown(text) if !report.answered => text,
                Observed::Known(_) | Observed::Unknown(_) => "it is not ready yet".to_owned(),
            };
        } else if let Some(previous) = &last_process {
            return Ok(WaitOutcome::Died(format!("process {} exited on its own", previous.pid)));
        } else if let Some(activity) = &pending {
            last_pending_at = ctx.now();
            is_reported = false;
            why = format!("it has no process yet: {activity}");
        } else if has_start_failed(ctx, spec).await? {
            return Ok(WaitOutcome::Died("its start command ended with an error".to_owned()));
        } else if last_pending_at.elapsed() > PROCESS_APPEAR_TIMEOUT || has_failed(ctx, &node) {
            return Ok(WaitOutcome::Died("no process of it appeared".to_owned()));
        } else if !is_reported {
            is_reported = true;
            why = report_ended_command(host, ctx, spec).await;
        }

        if ctx.now() >= deadline {
            return Ok(if last_process.is_some() || pending.is_some() {
                WaitOutcome::Silent(why)
            } else {
                WaitOutcome::Died("no process of it appeared".to_owned())
            });
        }
        progress.report_if_due(ctx, [(&node, why.as_str())]);
        poller.pause(ctx).await?;
    }
}

// Finds the process that holds the port of a node that does not start.
//
// It need not be a server: while a node is down, any outgoing connection of the host may get its
// port, if the kernel uses it as an ephemeral port.

/// Describes the process that holds a node's port; `None` if it is free. A closed connection has no
/// owner and does not block the port.
pub(super) async fn find_port_owner(
    ctx: &Context,
    spec: &NodeSpec,
) -> Result<Option<String>, StepError> {
    let spec = spec.clone();
    let lookup = ctx.run_blocking(move |_| {
        Ok(conflicting_sockets(&spec).map(|inodes| describe_port_owner(spec.port, &inodes)))
    });
    lookup.await
}

/// The inodes of the sockets that block a node's port; `None` if there are none.
fn conflicting_sockets(spec: &NodeSpec) -> Option<Vec<u64>> {
    let mut inodes = Vec::new();
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let Ok(file) = File::open(table) else { continue };
        inodes.extend(
            tcp_sockets(BufReader::new(file)).filter_map(|it| conflicting_inode(&it, spec)),
        );
    }
    (!inodes.is_empty()).then_some(inodes)
}

fn conflicting_inode(socket: &TcpNetEntry, spec: &NodeSpec) -> Option<u64> {
    if socket.local_address.port() != spec.port {
        return None;
    }
    let address = socket.local_address.ip().to_canonical();
    let inode = socket.inode;
    // A host name may resolve to any address of the host.
    let is_other_address =
        spec.address.parse::<IpAddr>().is_ok_and(|is_other_address| is_other_address != address);
    (inode != 0 && (address.is_unspecified() || !is_other_address)).then_some(inode)
}

fn describe_port_owner(port: u16, sockets: &[u64]) -> String {
    let mut pids = process::pids().unwrap_or_default().into_iter();
    let owns_socket = |pid: &u32| {
        socket_inodes(*pid).is_some_and(|inodes| inodes.iter().any(|inode| sockets.contains(inode)))
    };
    match pids.find(owns_socket).map(describe) {
        Some(owner) => format!("its port {port} is taken by {owner}: end it, or wait"),
        None => format!("its port {port} is taken by a process that Grayfin does not see"),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::host::config_files::NodeAddress;

    #[test]
    fn the_holder_of_a_port_is_named_even_for_an_outgoing_connection() {
        crate::testing::in_own_process(|| {
            let server = TcpListener::bind("127.0.0.1:0").unwrap();
            let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
            let spec = |address: &str, port: u16| {
                let site = NodeAddress::parse(&format!("{address}:{port}:n1")).unwrap();
                site.to_spec(NodeRole::DataNode)
            };
            for port in [server.local_addr().unwrap().port(), client.local_addr().unwrap().port()] {
                for address in ["127.0.0.1", "db1"] {
                    let found = conflicting_sockets(&spec(address, port))
                        .map(|all| describe_port_owner(port, &all))
                        .unwrap();
                    let own = format!("taken by process {} (", std::process::id());
                    assert!(found.contains(&own), "{found}");
                }
                assert_eq!(
                    conflicting_sockets(&spec("127.0.0.9", port)),
                    None,
                    "another address of the host"
                );
            }
            let port = client.local_addr().unwrap().port();
            drop((client, server));
            assert_eq!(
                conflicting_sockets(&spec("127.0.0.1", port)),
                None,
                "what is left of a connection"
            );
        });
    }
}
