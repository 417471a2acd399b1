//! Samples the subscriptions and scheduled jobs of this host's nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias, ObjectKind,
    host::{
        HostFacts, MemoryObject, NodeFacts, NodeSpec, ProcessState, Unpersisted, WorkloadFacts,
    },
    reason::Observed,
    subscriptions::{
        Flow, FlowTracker, SubscriptionCounters, SubscriptionHealth, SubscriptionStatus,
        SubscriptionTracker,
    },
    text::millis,
};

use crate::{
    ddb::{CallOptions, Table, catalogue::GET_STREAMING_STAT},
    host::logs,
    probe::{
        Prober, SLOW,
        publishers::{Publication, lists_subscriptions_late},
        scheduled_jobs::JobList,
    },
};

/// The shortest time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// What is known of one process. It outlasts a timeout of a busy node.
#[derive(Debug)]
pub(super) struct NodeWorkload {
    process: ProcessState,
    created: Instant,
    next_sample: Instant,
    last_sample: Instant,
    subscriptions: BTreeMap<String, ((SubscriptionTracker, FlowTracker), SubscriptionStatus)>,
    /// The topics that the last sample lacked. They are still looked for, because the list of
    /// memory objects shows their return only half a minute later.
    absent_topics: BTreeSet<String>,
    next_job_query: Instant,
    jobs: JobList,
}

impl NodeWorkload {
    fn new(process: ProcessState) -> Self {
        let now = Instant::now();
        Self {
            process,
            created: now,
            next_sample: now,
            last_sample: now,
            subscriptions: BTreeMap::new(),
            absent_topics: BTreeSet::new(),
            next_job_query: now,
            jobs: JobList::default(),
        }
    }

    /// Updates the health of the subscriptions in `topics` from a node's `subWorkers` table, and
    /// from what their publishers say.
    fn record_sample(
        &mut self,
        node: &NodeAlias,
        workers: &Table,
        topics: &BTreeSet<String>,
        publications: &BTreeMap<String, Publication>,
    ) {
        let mut previous = std::mem::take(&mut self.subscriptions);
        let rows = || (0..workers.rows).filter_map(|row| parse_row(workers, row));
        // Count all rows: subscriptions outside `topics` keep a worker busy too.
        let mut handled_by_worker: BTreeMap<i64, u64> = BTreeMap::new();
        for WorkerRow { worker, counters, .. } in rows() {
            if let Some(id) = worker {
                let total = handled_by_worker.entry(id).or_default();
                *total = total.wrapping_add(counters.processed).wrapping_add(counters.failed);
            }
        }

        // An old version lists no subscription before its first message. A listed row comes first.
        let published = publications.iter().filter(|(_, it)| **it != Publication::Unlisted);
        let idle_rows = published.map(|(topic, _)| WorkerRow { topic, ..WorkerRow::default() });
        for WorkerRow { worker, topic, mut counters, error } in
            rows().filter(|row| topics.contains(row.topic)).chain(idle_rows)
        {
            counters.worker_handled =
                worker.and_then(|id| handled_by_worker.get(&id).copied()).unwrap_or(0);
            if self.subscriptions.contains_key(topic) {
                continue;
            }

            let (mut health_tracker, mut flow_tracker) =
                previous.remove(topic).map(|(trackers, _)| trackers).unwrap_or_default();
            let now_ms = millis(self.created.elapsed());
            let health = health_tracker.record(counters, now_ms);
            let last_error = if health == SubscriptionHealth::Healthy {
                String::new()
            } else {
                logs::quote(error)
            };
            let count = message_count(counters, publications.get(topic));
            let status = SubscriptionStatus {
                node: node.clone(),
                topic: topic.to_owned(),
                health,
                last_error,
                flow: count.map(|count| flow_tracker.record(count, now_ms)),
            };
            self.subscriptions.insert(topic.to_owned(), ((health_tracker, flow_tracker), status));
        }

        let absent =
            unlisted_topics(workers, topics).filter(|it| !self.subscriptions.contains_key(*it));
        self.absent_topics = absent.cloned().collect();
        self.last_sample = Instant::now();
    }
}

/// How many messages a subscription has got; `None` if only its publisher knows, and has not said.
fn message_count(counters: SubscriptionCounters, publication: Option<&Publication>) -> Option<u64> {
    if !counters.do_batches_hide_flow() {
        return Some(counters.processed.saturating_add(counters.failed));
    }
    match publication? {
        Publication::Listed { offset } => *offset,
        Publication::Unlisted => Some(0),
    }
}

/// Those of `topics` that `subWorkers` certainly lacks. An unreadable row may be any topic's.
fn unlisted_topics<'a>(
    workers: &Table,
    topics: &'a BTreeSet<String>,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let rows = Vec::from_iter((0..workers.rows).filter_map(|row| parse_row(workers, row)));
    let is_readable = rows.len() == workers.rows;
    let listed = rows.iter().flat_map(|row| row.topic.split(','));
    let listed = BTreeSet::from_iter(listed.map(|topic| topic.trim().to_owned()));
    topics.iter().filter(move |it| is_readable && !listed.contains(*it))
}

/// A row of `subWorkers`.
#[derive(Default)]
struct WorkerRow<'a> {
    worker: Option<i64>,
    topic: &'a str,
    counters: SubscriptionCounters,
    error: &'a str,
}

/// Parses a row of `subWorkers`. A counter may be null before the first message, and is then 0.
fn parse_row(workers: &Table, row: usize) -> Option<WorkerRow<'_>> {
    let count = |name| {
        let column = workers.column(name)?;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the cast saturates"
        )]
        if column.is_null(row) { Some(0) } else { column.number(row).map(|it| it as u64) }
    };
    let text = |name| workers.column(name)?.str(row);

    let counters = SubscriptionCounters {
        processed: count("processedMsgCount")?,
        failed: count("failedMsgCount")?,
        worker_handled: 0,
        queue_depth: count("queueDepth")?,
        queue_limit: count("queueDepthLimit").filter(|limit| *limit > 0),
        // If the batch size is unknown, assume that any queue may be waiting for a full batch.
        batch_size: count("batchSize").unwrap_or(u64::MAX),
        throttle_ms: count("throttle").unwrap_or(0),
    };
    Some(WorkerRow {
        worker: workers.column("workerId").and_then(|column| column.integer(row)),
        topic: text("topic")?,
        counters,
        error: text("lastErrMsg").unwrap_or_default(),
    })
}

/// The list of memory objects leaves out the subscriptions that move between nodes.
fn topics_of(facts: &HostFacts, node: &NodeAlias) -> BTreeSet<String> {
    let subscriptions = facts
        .known_memory()
        .iter()
        .filter(|it| it.kind == ObjectKind::Subscription && it.node == *node);
    subscriptions.map(|it| it.name.clone()).collect()
}

/// What one node is asked in this probe.
struct DueWorkloadQueries {
    node: NodeSpec,
    /// The subscriptions to sample, if a sample is due.
    topics: Option<BTreeSet<String>>,
    lists_subscriptions_late: bool,
    are_jobs_due: bool,
}

impl Prober {
    /// Reports the local nodes' subscriptions and scheduled jobs, and refreshes those that are due.
    /// Sends no query while the host is locked and one of these nodes is not ready.
    pub(super) async fn probe_workload(&self, facts: &HostFacts, full: bool) -> WorkloadFacts {
        let due_queries = self.take_due_queries(facts, full);
        let cluster_nodes: Arc<[NodeSpec]> = facts.configured.as_slice().into();
        let inputs = due_queries.into_iter().map(|due| (due, Arc::clone(&cluster_nodes)));
        let queries =
            self.fan_out(Vec::from_iter(inputs), |prober, (due, cluster_nodes)| async move {
                if let Some(topics) = &due.topics {
                    prober.sample_subscriptions(&due, topics, &cluster_nodes).await;
                }
                if due.are_jobs_due
                    && let Some(jobs) = prober.query_scheduled_jobs(&due.node).await
                    && let Some(workload) = prober.0.workloads.lock().get_mut(&due.node.alias)
                {
                    workload.jobs = jobs;
                }
            });
        queries.await;
        self.cached_workload(facts)
    }

    /// Returns what to ask each ready node now, and schedules its next turn. Forgets the workload
    /// of a node whose process has changed.
    fn take_due_queries(&self, facts: &HostFacts, full: bool) -> Vec<DueWorkloadQueries> {
        let members = || facts.nodes.iter().filter(|node| node.spec.role.is_member());
        let is_up = |node: &NodeFacts| node.ready == Observed::Known(true);
        let is_host_down = facts.agent_status.open_lock.is_some() && !members().all(is_up);

        let mut due_queries = Vec::new();
        let mut workloads = self.0.workloads.lock();
        workloads.retain(|alias, workload| {
            members().any(|node| node.spec.alias == *alias && node.process == workload.process)
        });
        for node in members().filter(|node| is_up(node) && !is_host_down) {
            let alias = &node.spec.alias;
            let workload = workloads
                .entry(alias.clone())
                .or_insert_with(|| NodeWorkload::new(node.process.clone()));
            let mut topics = topics_of(facts, alias);
            topics.extend(workload.subscriptions.keys().chain(&workload.absent_topics).cloned());
            let is_sample_due =
                !topics.is_empty() && take_turn(&mut workload.next_sample, INTERVAL);
            let are_jobs_due = take_turn(&mut workload.next_job_query, SLOW) || full;
            due_queries.push(DueWorkloadQueries {
                node: node.spec.clone(),
                topics: is_sample_due.then_some(topics),
                lists_subscriptions_late: node
                    .version
                    .known()
                    .is_some_and(lists_subscriptions_late),
                are_jobs_due,
            });
        }
        due_queries
    }

    async fn sample_subscriptions(
        &self,
        due: &DueWorkloadQueries,
        topics: &BTreeSet<String>,
        cluster_nodes: &[NodeSpec],
    ) {
        let spec = &due.node;
        let call = CallOptions::urgent(self.0.options.probe);
        let response = self.0.pool.query(spec, &GET_STREAMING_STAT, &[], &call).await;
        let workers =
            response.as_ref().ok().and_then(|it| it.dictionary()?.value("subWorkers")?.table());

        let mut publications = BTreeMap::new();
        if let Some((workers, stat)) = workers.zip(response.as_ref().ok()) {
            let rows = (0..workers.rows).filter_map(|row| parse_row(workers, row));
            let batched = rows.filter(|row| row.counters.do_batches_hide_flow());
            let batched = batched.filter_map(|row| topics.get(row.topic));
            let idle = unlisted_topics(workers, topics).filter(|_| due.lists_subscriptions_late);
            let hidden_topics = batched.chain(idle).cloned().collect();
            publications = self.query_publications(spec, stat, hidden_topics, cluster_nodes).await;
        }

        let mut workloads = self.0.workloads.lock();
        let Some(workload) = workloads.get_mut(&spec.alias) else { return };
        if let Some(workers) = workers {
            workload.record_sample(&spec.alias, workers, topics, &publications);
        } else if let Err(error) = &response
            && error.call_error().is_some_and(crate::ddb::Error::is_streaming_off)
        {
            // The node logs each refused query, so ask less often.
            workload.next_sample = Instant::now() + SLOW;
        }
    }

    /// Whether the list of memory objects has a subscription that its node no longer shows. Only a
    /// new list tells whether it is gone, or has moved.
    pub(super) fn lists_absent_topic(&self, facts: &HostFacts) -> bool {
        let workloads = self.0.workloads.lock();
        workloads.iter().any(|(node, it)| !it.absent_topics.is_disjoint(&topics_of(facts, node)))
    }

    /// A list shows no message of a subscription whose first batch is still open; the samples do.
    /// Silence proves nothing: a slow feed may publish while the node is down.
    pub(super) fn apply_flows(&self, objects: &mut [MemoryObject]) {
        let workloads = self.0.workloads.lock();
        for object in objects.iter_mut().filter(|it| it.kind == ObjectKind::Subscription) {
            let workload = workloads.get(&object.node).filter(|it| it.last_sample.elapsed() < SLOW);
            let status = workload.and_then(|it| it.subscriptions.get(&object.name));
            let Some(unpersisted) = &mut object.unpersisted else { continue };
            if matches!(status.and_then(|(_, it)| it.flow), Some(Flow::Steady | Flow::Active)) {
                *unpersisted = Unpersisted::Messages;
            }
        }
    }

    fn cached_workload(&self, facts: &HostFacts) -> WorkloadFacts {
        let workloads = self.0.workloads.lock();
        let mut result = WorkloadFacts::default();
        for node in facts.nodes.iter().filter(|node| node.spec.role.is_member()) {
            let alias = &node.spec.alias;
            let workload = workloads.get(alias);
            let sample = workload.filter(|it| it.last_sample.elapsed() < SLOW);
            let sampled = sample.into_iter().flat_map(|it| it.subscriptions.values());
            result.subscriptions.extend(sampled.map(|(_, status)| status.clone()));
            let has_unread_topic = topics_of(facts, alias)
                .iter()
                .any(|topic| sample.is_none_or(|it| !it.subscriptions.contains_key(topic)));
            if has_unread_topic {
                result.unread_subscriptions.insert(alias.clone());
            }

            result.jobs.extend(workload.into_iter().flat_map(|it| &it.jobs.jobs).cloned());
            if workload.is_none_or(|it| !it.jobs.is_complete) {
                result.unread_jobs.insert(alias.clone());
            }
        }
        result
    }
}

/// Whether `next` has come. If so, moves it on.
fn take_turn(next: &mut Instant, interval: Duration) -> bool {
    let now = Instant::now();
    let is_due = *next <= now;
    if is_due {
        *next = now + interval;
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ddb::Vector,
        probe::{fake::PASSWORD, tests::Cluster},
    };

    #[test]
    fn an_error_loses_its_statement() {
        assert_eq!(logs::quote("f: login(`a, `secret) => no such\nuser"), "no such user");
    }

    /// The health of a quiet topic on worker 0, whose queue grows for a minute while another topic
    /// replays.
    fn quiet_health(replaying_worker: i32) -> SubscriptionHealth {
        let mut workload = NodeWorkload::new(ProcessState::Absent);
        // The other one is not judged itself, like those of Orca.
        let (node, topics) = ("n1".parse().unwrap(), ["quiet".to_owned()].into());
        for sample in 0..7 {
            let columns = [
                ("workerId", Vector::int(vec![0, replaying_worker])),
                ("topic", Vector::text(["quiet", "replaying"])),
                ("queueDepth", Vector::int(vec![sample * 100; 2])),
                ("processedMsgCount", Vector::int(vec![7, sample * 50])),
                ("failedMsgCount", Vector::int(vec![0, 0])),
                ("batchSize", Vector::int(vec![0, 0])),
            ];
            let columns = columns.map(|(name, column)| (name.to_owned(), column)).to_vec();
            workload.record_sample(&node, &Table { rows: 2, columns }, &topics, &BTreeMap::new());
            workload.created = workload.created.checked_sub(Duration::from_secs(10)).unwrap();
        }
        workload.subscriptions["quiet"].1.health
    }

    #[test]
    fn a_subscription_is_stuck_only_if_nothing_on_its_worker_makes_progress() {
        assert_eq!(
            [0, 1].map(quiet_health),
            [SubscriptionHealth::Healthy, SubscriptionHealth::Stuck]
        );
    }

    #[test]
    fn every_listed_subscription_is_sampled() {
        let topics = BTreeSet::from_iter((0..1_200).map(|it| format!("h:1:n1/trades/{it}")));
        let counters =
            ["workerId", "queueDepth", "processedMsgCount", "failedMsgCount", "batchSize"];
        let mut columns =
            counters.map(|it| (it.to_owned(), Vector::int(vec![0; topics.len()]))).to_vec();
        columns.push(("topic".to_owned(), Vector::text(&topics)));

        let mut workload = NodeWorkload::new(ProcessState::Absent);
        let workers = Table { rows: topics.len(), columns };
        workload.record_sample(&"n1".parse().unwrap(), &workers, &topics, &BTreeMap::new());
        assert!(workload.subscriptions.keys().eq(&topics));
    }

    #[tokio::test]
    async fn no_node_is_queried_while_the_host_is_down() {
        let cluster = Cluster::start(PASSWORD).await;
        let mut facts = crate::doctor::DoctorReport::diagnose(&cluster.prober).await.host;
        let node = |spec: &NodeSpec, ready| NodeFacts {
            spec: spec.clone(),
            ready: Observed::Known(ready),
            ..facts.nodes[0].clone()
        };
        facts.nodes =
            vec![node(&cluster.controllers[0].spec, true), node(&cluster.data[0].spec, false)];
        for (open_lock, queried) in [(Some(grayfin_types::Token(1)), 0), (None, 1)] {
            facts.agent_status.open_lock = open_lock;
            cluster.prober.probe_workload(&facts, true).await;
            assert_eq!(cluster.prober.0.workloads.lock().len(), queried);
        }
    }
}
