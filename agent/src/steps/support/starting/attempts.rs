//! Starts a controller or a DolphinDB agent and waits until it responds: retries, backoff and progress reports.
//!
//! The cause of a failed start may be transient: a port becomes free, a volume is mounted, somebody corrects a file. So
//! attempts are spread over minutes. But a start command that exited with an error has started nothing, so its node is
//! not waited for.

use std::{fs::File, io::BufReader, net::IpAddr, time::Duration};

use grayfin_proto::backoff::Backoff;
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
        start_logs::{StartProgress, has_failed, has_start_failed, last_command, log_excerpt},
        starting::{find_node_process, launch_node, local_node, pending_start, start_failure_code},
    },
};

/// How long a node's process may take to appear after its start command has exited without an error. The vendor's
/// scripts return immediately and the process is their child; others delegate the start. A second start meanwhile could
/// bring up two nodes on the same files.
const APPEAR: Duration = Duration::from_secs(30);

/// Interval between probes of whether a node's port is free.
const PORT_PAUSE: Duration = Duration::from_secs(1);

/// How the wait for a starting node ended.
enum WaitOutcome {
    Answers,
    Died(String),
    Silent(String),
}

/// Whether a responding controller has come up. Its start marker shows that, but the text differs between versions, so
/// it is enough that it names a leader and does not report that it is not ready.
fn has_started(look: &NodeSelfReport) -> bool {
    let names_leader = matches!(look.leader, Some(Observed::Known(_)));
    look.start_marker != Observed::Known(false)
        || names_leader && look.ready != Observed::Known(false)
}

/// Spreads the attempts to start a node over its timeout.
#[derive(Debug)]
pub(crate) struct RetrySchedule {
    begun: Instant,
    limit: Duration,
    backoff: Backoff,
}

impl RetrySchedule {
    /// Starts the schedule. `limit` is the timeout of one start.
    pub(crate) fn new(ctx: &Context, limit: Duration) -> Self {
        Self { begun: ctx.now(), limit, backoff: Backoff::starting_at(limit / 300) }
    }

    /// The minimum time for which retries continue. It is longer while the port is in use, since a later attempt may
    /// succeed, and during an undo: what blocks the old version may be transient, and an undo is not repeated.
    pub(super) fn remaining(&self, ctx: &Context, taken: bool) -> Duration {
        let all = if taken || ctx.is_undo() { self.limit } else { self.limit / 4 };
        all.saturating_sub(ctx.now().duration_since(self.begun)).min(ctx.remaining())
    }

    /// Each delay is longer than the one before.
    pub(crate) fn next_delay(&mut self) -> Duration {
        self.backoff.advance(self.limit / 20)
    }
}

/// Starts one node and waits until it responds. If it dies, retries for at least `start_attempts` attempts and a
/// quarter of the start timeout. Never starts it again while the previous command, or a child of it, is alive.
pub(super) async fn start_with_retries(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
    marks: &Value,
) -> Result<(), StepError> {
    let alias = &spec.spec.alias;
    let limit = Duration::from_millis(ctx.plan().policy.start_timeout_ms);
    let (attempts, mut pace) = (ctx.plan().policy.start_attempts, RetrySchedule::new(ctx, limit));
    let mut command = last_command(ctx, alias);
    let mut attempt = 1_u32;
    loop {
        // Checked before the process: a command that has just exited has spawned it by then.
        let goes_on = pending_start(ctx, spec, command.as_ref()).await?;
        let mut refused = None;
        if find_node_process(host, ctx, &spec.spec).await?.is_none() && goes_on.is_none() {
            if attempt == 1 {
                ctx.report_node(alias, node_state::STARTING);
            }
            match launch_node(host, ctx, spec).await {
                Ok(begun) => command = begun,
                Err(error) => {
                    ctx.check_cancelled()?;
                    refused = Some(error.message);
                }
            }
        }
        let why = match refused {
            Some(why) => why,
            None => {
                let limit = limit.min(ctx.remaining());
                match wait_until_responsive(host, ctx, spec, command.as_ref(), marks, limit).await?
                {
                    WaitOutcome::Answers => {
                        ctx.report_node(alias, node_state::STARTED);
                        return Ok(());
                    }
                    WaitOutcome::Died(why) => {
                        format!("{why}{}", log_excerpt(host, ctx, &spec.spec).await)
                    }
                    WaitOutcome::Silent(why) => {
                        let said = log_excerpt(host, ctx, &spec.spec).await;
                        let text = format!(
                            "`{alias}` is not there after {}, the limit `start_timeout_ms`: {why}{said}",
                            format_duration(millis(limit))
                        );
                        return Err(StepError::new(Code::StartFailed, text));
                    }
                }
            }
        };
        let taken = find_port_owner(ctx, &spec.spec).await?;
        let left = pace.remaining(ctx, taken.is_some());
        let why = taken.iter().fold(why, |why, whose| format!("{why}; {whose}"));
        if left.is_zero() && attempt >= attempts {
            let text = format!("`{alias}` did not start in {attempt} attempts; the last: {why}");
            return Err(StepError::new(start_failure_code(taken.is_some()), text));
        }
        ctx.report_start_failure(alias, &why, left);
        wait_before_retry(ctx, spec, pace.next_delay(), taken.is_some()).await?;
        attempt = attempt.saturating_add(1);
    }
}

/// Waits before the next attempt. Returns early if the port becomes free.
async fn wait_before_retry(
    ctx: &Context,
    spec: &LaunchSpec,
    pause: Duration,
    taken: bool,
) -> Result<(), StepError> {
    let until = ctx.now() + pause;
    while ctx.now() < until {
        let left = until.duration_since(ctx.now());
        ctx.with_deadline(tokio::time::sleep(left.min(PORT_PAUSE))).await?;
        if taken && find_port_owner(ctx, &spec.spec).await?.is_none() {
            break;
        }
    }
    Ok(())
}

async fn wait_until_responsive(
    host: &HostSteps,
    ctx: &Context,
    spec: &LaunchSpec,
    command: Option<&ProcessSession>,
    marks: &Value,
    limit: Duration,
) -> Result<WaitOutcome, StepError> {
    let deadline = ctx.now() + limit;
    let (mut poller, mut still) = (host.log_poller(ctx).await?, StartProgress::new(ctx, limit));
    let mut seen: Option<ProcessIdentity> = None;
    let mut why = "it does not answer".to_owned();
    // When the start command was last seen running, and whether its last output was reported.
    let (mut went_on, mut told) = (ctx.now(), false);
    loop {
        let goes_on = match seen {
            Some(_) => None,
            None => pending_start(ctx, spec, command).await?,
        };
        let node = local_node(host, ctx, &spec.spec).await?;
        match (&node.process, &seen) {
            (Some(now), _) => {
                seen = Some(now.clone());
                let look = ctx.with_deadline(host.nodes(ctx).probe_node(ctx, &node, marks)).await?;
                // Step `join` evaluates the responses, and waits for data nodes.
                let is_up = spec.spec.role != NodeRole::Controller || has_started(&look);
                match &look.version {
                    _ if look.answered && is_up => return Ok(WaitOutcome::Answers),
                    Observed::Unknown(text) if !look.answered => why.clone_from(text),
                    Observed::Known(_) | Observed::Unknown(_) => {
                        "it is not ready yet".clone_into(&mut why);
                    }
                }
            }
            (None, Some(before)) => {
                let text = format!("process {} exited on its own", before.pid);
                return Ok(WaitOutcome::Died(text));
            }
            (None, None) => match &goes_on {
                Some(what) => {
                    (went_on, told) = (ctx.now(), false);
                    why = format!("it has no process yet: {what}");
                }
                None if has_start_failed(ctx, spec).await? => {
                    return Ok(WaitOutcome::Died(
                        "its start command ended with an error".to_owned(),
                    ));
                }
                None if went_on.elapsed() > APPEAR || has_failed(ctx, &node) => {
                    return Ok(WaitOutcome::Died("no process of it appeared".to_owned()));
                }
                None if !std::mem::replace(&mut told, true) => {
                    // Something else may still start the node. But its log may already show why that will fail.
                    let said = log_excerpt(host, ctx, &spec.spec).await;
                    why = format!("it has no process, and its start command has ended{said}");
                    if !said.is_empty() {
                        ctx.report_node(&spec.spec.alias, &format!("is not there yet{said}"));
                    }
                }
                None => {}
            },
        }
        if ctx.now() >= deadline {
            return Ok(if seen.is_some() || goes_on.is_some() {
                WaitOutcome::Silent(why)
            } else {
                WaitOutcome::Died("no process of it appeared".to_owned())
            });
        }
        still.report_if_due(ctx, [(&node, why.as_str())]);
        poller.pause(ctx).await?;
    }
}

// Finds the process that holds the port of a node that does not start.
//
// It need not be a server: while a node is down, any outgoing connection of the host may get its port, if the kernel
// uses it as an ephemeral port.

/// Describes the process that holds a node's port; `None` if it is free. A closed connection has no owner and does not
/// block the port.
pub(super) async fn find_port_owner(
    ctx: &Context,
    spec: &NodeSpec,
) -> Result<Option<String>, StepError> {
    let spec = spec.clone();
    let has = ctx.run_blocking(move |_| {
        Ok(conflicting_sockets(&spec).map(|all| describe_port_owner(spec.port, &all)))
    });
    has.await
}

/// The inodes of the sockets that block a node's port; `None` if there are none.
fn conflicting_sockets(spec: &NodeSpec) -> Option<Vec<u64>> {
    let mut all = Vec::new();
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        let Ok(file) = File::open(table) else { continue };
        all.extend(tcp_sockets(BufReader::new(file)).filter_map(|it| conflicting_inode(&it, spec)));
    }
    (!all.is_empty()).then_some(all)
}

fn conflicting_inode(socket: &TcpNetEntry, spec: &NodeSpec) -> Option<u64> {
    if socket.local_address.port() != spec.port {
        return None;
    }
    let (address, inode) = (socket.local_address.ip().to_canonical(), socket.inode);
    // A host name may resolve to any address of the host.
    let own = spec.address.parse::<IpAddr>().is_ok_and(|own| own != address);
    (inode != 0 && (address.is_unspecified() || !own)).then_some(inode)
}

fn describe_port_owner(port: u16, sockets: &[u64]) -> String {
    let mut pids = process::pids().unwrap_or_default().into_iter();
    let has_one = |pid: &u32| {
        socket_inodes(*pid).is_some_and(|own| own.iter().any(|inode| sockets.contains(inode)))
    };
    match pids.find(has_one).map(describe) {
        Some(whose) => format!("its port {port} is taken by {whose}: end it, or wait"),
        None => format!("its port {port} is taken by a process that Grayfin does not see"),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::host::config_files::NodeAddress;

    #[test]
    fn whoever_has_a_port_is_named_also_with_an_outgoing_connection() {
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
    }
}
