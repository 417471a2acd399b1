//! What publishers tell of subscriptions, where the subscribing node does not:
//!
//! - From 3.00.5 on, a node with publishing off, which is the default, reports no streaming state.
//! - Up to 2.00.10, a node lists a subscription only after its first message.
//! - A subscription with batches counts its messages only once for each batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::ToSocketAddrs,
};

use grayfin_types::{
    DdbVersion, ObjectKind,
    host::{MemoryGap, MemoryInventory, MemoryObject, NodeSpec, ProcessIdentity, Unpersisted},
    ids::NodeRole,
    subscriptions::{feed_name, publisher_alias},
};

use crate::{
    ddb::{CallOptions, Table, Value, catalogue::GET_STREAMING_STAT, pool::QueryError},
    probe::{
        Prober, Topology,
        init_script::StartupScripts,
        memory::{InMemoryState, describe_failure, is_publishing_off},
        run_blocking,
    },
};

/// One subscriber, as the publishing node lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SubscriberRow {
    /// `host:port`.
    subscriber: String,
    /// As the subscriber itself would name it: `host:port:alias/table/action`.
    topic: String,
    /// Grows with each row that is published. `None` if it cannot be read.
    offset: Option<u64>,
}

/// What publishers have told, with the processes of the subscribing nodes at the time.
pub(crate) type HiddenSubscriptions = (Vec<ProcessIdentity>, Vec<MemoryObject>);

/// What a subscription's publisher says of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Publication {
    Unlisted,
    Listed { offset: Option<u64> },
}

pub(super) fn lists_subscriptions_late(version: &DdbVersion) -> bool {
    version.release() <= [2, 0, 10]
}

/// The two ends may spell the publisher's address differently.
fn is_same_subscription(topic: &str, other: &str) -> bool {
    (publisher_alias(topic), feed_name(topic)) == (publisher_alias(other), feed_name(other))
}

const fn may_publish(spec: &&NodeSpec) -> bool {
    matches!(spec.role, NodeRole::DataNode | NodeRole::ComputeNode)
}

/// A publisher does not know whether its subscriber persists the offset.
fn subscription_object(
    node: &NodeSpec,
    SubscriberRow { topic, offset, .. }: SubscriberRow,
    startup: &StartupScripts,
) -> MemoryObject {
    MemoryObject {
        node: node.alias.clone(),
        kind: ObjectKind::Subscription,
        survives_restart: startup.recreates("subscription", &topic),
        name: topic,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: Some(Unpersisted::from_traffic(offset != Some(0))),
        is_persisted: None,
    }
}

impl Prober {
    /// Merges the local nodes' objects, and adds the subscriptions that only publishers list. Those
    /// are cached between full probes: otherwise every host would keep querying every node.
    pub(super) async fn merge_subscriptions(
        &self,
        topology: &Topology,
        states: Vec<InMemoryState>,
        running: &[(NodeSpec, ProcessIdentity)],
        startup: &StartupScripts,
        full: bool,
    ) -> MemoryInventory {
        let hiding = states.iter().zip(running).filter(|(state, _)| state.hides_subscriptions);
        let (hiding_nodes, processes): (Vec<NodeSpec>, Vec<ProcessIdentity>) =
            hiding.map(|(_, (spec, process))| (spec.clone(), process.clone())).unzip();

        let objects = self.idle_subscriptions(topology, &states, running, startup, full).await;
        let mut merged = MemoryInventory::complete(objects);
        for InMemoryState { inventory, .. } in states {
            merged.objects.extend(inventory.objects);
            merged.gaps.extend(inventory.gaps);
            merged.unchecked_controllers.extend(inventory.unchecked_controllers);
        }
        if hiding_nodes.is_empty() {
            return merged;
        }

        match self.hidden_subscriptions(topology, &hiding_nodes, processes, startup, full).await {
            Ok(subscriptions) => merged.objects.extend(subscriptions),
            Err(why) => merged.gaps.extend(hiding_nodes.into_iter().map(|spec| MemoryGap {
                node: spec.alias,
                kind: ObjectKind::Subscription,
                why: why.clone(),
            })),
        }
        merged
    }

    /// Asks the publishers for the subscriptions of `hiding_nodes`, and caches them. Unless `full`
    /// is set, the cache answers as long as those nodes have the same `processes`.
    async fn hidden_subscriptions(
        &self,
        topology: &Topology,
        hiding_nodes: &[NodeSpec],
        processes: Vec<ProcessIdentity>,
        startup: &StartupScripts,
        full: bool,
    ) -> Result<Vec<MemoryObject>, String> {
        let cached = self.0.host_cache.state().published.clone();
        if let Some((cached_processes, subscriptions)) = cached
            && !full
            && cached_processes == processes
        {
            return Ok(subscriptions);
        }

        let publishers = topology.nodes.iter().filter(may_publish);
        let publishers =
            publishers.filter(|it| hiding_nodes.iter().all(|node| node.alias != it.alias));
        let responses = self.query_publishers(publishers.cloned().collect()).await;
        let rows = responses.into_iter().collect::<Result<Vec<_>, _>>()?.concat();

        let mut subscriptions = Vec::new();
        for node in hiding_nodes {
            let own_rows = self.select_rows(node, rows.clone()).await.into_iter();
            subscriptions.extend(own_rows.map(|row| subscription_object(node, row, startup)));
        }
        self.0.host_cache.state().published = Some((processes, subscriptions.clone()));
        Ok(subscriptions)
    }

    /// The subscriptions that an old version does not list yet. A publisher that does not answer
    /// leaves no gap, or no host could be repaired while another node is down. Between full probes,
    /// only the publishers of those that were found are asked.
    async fn idle_subscriptions(
        &self,
        topology: &Topology,
        states: &[InMemoryState],
        running: &[(NodeSpec, ProcessIdentity)],
        startup: &StartupScripts,
        full: bool,
    ) -> Vec<MemoryObject> {
        let known_topics = self.0.host_cache.state().idle_topics.clone();
        let is_asked = |spec: &&NodeSpec| {
            full || known_topics.iter().any(|it| publisher_alias(it) == Some(spec.alias.as_str()))
        };
        let publishers =
            Vec::from_iter(topology.nodes.iter().filter(may_publish).filter(is_asked).cloned());

        let mut old_nodes = Vec::new();
        for (state, (spec, _)) in states.iter().zip(running).filter(|_| !publishers.is_empty()) {
            // A node that leaves gaps may hang.
            if may_publish(&spec)
                && state.inventory.gaps.is_empty()
                && !state.hides_subscriptions
                && let Ok(version) = self.query_version(spec).await
                && version.known().is_some_and(lists_subscriptions_late)
            {
                old_nodes.push((spec, &state.listed_topics));
            }
        }
        let publishers = if old_nodes.is_empty() { Vec::new() } else { publishers };
        let rows =
            Vec::from_iter(self.query_publishers(publishers).await.into_iter().flatten().flatten());

        let mut subscriptions = Vec::new();
        for (node, listed_topics) in old_nodes {
            let mut own_rows = self.select_rows(node, rows.clone()).await;
            own_rows
                .retain(|row| !listed_topics.iter().any(|it| is_same_subscription(it, &row.topic)));
            subscriptions
                .extend(own_rows.into_iter().map(|row| subscription_object(node, row, startup)));
        }
        self.0.host_cache.state().idle_topics =
            subscriptions.iter().map(|it| it.name.clone()).collect();
        subscriptions
    }

    /// Asks the publishers of some of a node's topics. `own_stat` is its own `getStreamingStat()`.
    /// A topic is left out if its publisher does not answer, or is a Raft group.
    pub(super) async fn query_publications(
        &self,
        node: &NodeSpec,
        own_stat: &Value,
        topics: Vec<String>,
        cluster_nodes: &[NodeSpec],
    ) -> BTreeMap<String, Publication> {
        let mut publications = BTreeMap::new();
        for publisher in cluster_nodes {
            let is_own = |topic: &&String| publisher_alias(topic) == Some(publisher.alias.as_str());
            if !topics.iter().any(|topic| is_own(&topic)) {
                continue;
            }
            let rows = if publisher.alias == node.alias {
                Ok(parse_subscribers(publisher, own_stat))
            } else {
                self.query_subscribers(publisher, Connection::Keep).await
            };
            let Ok(rows) = rows else { continue };

            let rows = self.select_rows(node, rows).await;
            for topic in topics.iter().filter(is_own) {
                let row = rows.iter().find(|row| is_same_subscription(&row.topic, topic));
                let publication = row
                    .map_or(Publication::Unlisted, |it| Publication::Listed { offset: it.offset });
                publications.insert(topic.clone(), publication);
            }
        }
        publications
    }

    async fn query_publishers(
        &self,
        publishers: Vec<NodeSpec>,
    ) -> Vec<Result<Vec<SubscriberRow>, String>> {
        self.fan_out(publishers, |prober, spec| async move {
            // With every host querying, a large cluster would hold thousands of connections.
            let rows = prober.query_subscribers(&spec, Connection::Close).await;
            rows.map_err(|it| describe_failure(&spec, &GET_STREAMING_STAT, &it))
        })
        .await
    }

    async fn query_subscribers(
        &self,
        spec: &NodeSpec,
        connection: Connection,
    ) -> Result<Vec<SubscriberRow>, QueryError> {
        let call = CallOptions::urgent(self.0.options.probe);
        let account = GET_STREAMING_STAT.account_on(spec.role);
        let mut lease = self.0.pool.checkout(spec, account, call.deadline).await?;
        let response = lease.call_function(&GET_STREAMING_STAT, &[], &call).await;
        if connection == Connection::Close {
            lease.close();
        }

        match response.map_err(QueryError::Call) {
            Ok(response) => Ok(parse_subscribers(spec, &response)),
            // A node that does not publish has no subscribers.
            Err(error) if is_publishing_off(&self.0.pool, spec, &call, &error).await => {
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Selects the rows whose subscriber is this node. Client applications subscribe too.
    async fn select_rows(
        &self,
        node: &NodeSpec,
        mut rows: Vec<SubscriberRow>,
    ) -> Vec<SubscriberRow> {
        if rows.is_empty() {
            return rows;
        }
        let settings = self.0.host_cache.state().settings.get(node.alias.as_str()).cloned();
        let subscriber_port = settings.and_then(|(_, it)| it.get("subPort")?.trim().parse().ok());
        let node = node.clone();
        // Host names may have to be resolved, which blocks.
        run_blocking(move || {
            rows.retain(|row| is_same_node(&node, subscriber_port, &row.subscriber));
            rows
        })
        .await
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connection {
    Keep,
    Close,
}

/// Reads `pubTables` from a response of `getStreamingStat()`.
fn parse_subscribers(publisher: &NodeSpec, stat: &Value) -> Vec<SubscriberRow> {
    let tables = stat.dictionary().and_then(|tables| tables.value("pubTables")?.table());
    tables.map(|it| parse_rows(publisher, it)).unwrap_or_default()
}

fn parse_rows(publisher: &NodeSpec, tables: &Table) -> Vec<SubscriberRow> {
    let cell = |name: &str, index| tables.column(name).and_then(|column| column.text_at(index));
    let site = format!("{}:{}:{}", publisher.address, publisher.port, publisher.alias);
    let parse_row = |index| {
        let table = cell("tableName", index)?;
        let subscriber = cell("subscriber", index)?;
        // It is negative before the first row.
        let offset = tables.column("msgOffset").and_then(|column| column.integer(index));
        let offset = offset.map(|it| u64::try_from(it).unwrap_or(0));

        let actions = cell("actions", index).unwrap_or_default();
        // One action, or `[one,other]`.
        let actions = actions.trim_matches(['[', ']']).split(',').map(str::trim);
        let row = |action| SubscriberRow {
            subscriber: subscriber.to_string(),
            topic: format!("{site}/{table}/{action}"),
            offset,
        };
        Some(actions.map(row).collect::<Vec<_>>())
    };
    (0..tables.rows).filter_map(parse_row).flatten().collect()
}

/// Whether `subscriber`, a `host:port`, is this node. Older versions listen on their `subPort`.
fn is_same_node(node: &NodeSpec, subscriber_port: Option<u16>, subscriber: &str) -> bool {
    let port = subscriber.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let Some(port) = port.filter(|it| *it == node.port || Some(*it) == subscriber_port) else {
        return false;
    };
    let resolve = |address: &str| -> BTreeSet<_> {
        address.to_socket_addrs().into_iter().flatten().collect()
    };
    let address = format!("{}:{port}", node.address);
    address == subscriber || !resolve(&address).is_disjoint(&resolve(subscriber))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ddb::Vector, host::config_files::NodeAddress};

    #[test]
    fn a_subscriber_is_known_by_where_it_listens() {
        let node = |text: &str| NodeAddress::parse(text).unwrap().to_spec(NodeRole::DataNode);
        let texts = |texts: &[&str]| Vector::text(texts.to_vec());
        let columns = [
            ("tableName", texts(&["trades", "trades", "quotes", "quotes"])),
            ("subscriber", texts(&["127.0.0.1:8902", "localhost:8903", "127.0.0.1:9999", "x"])),
            ("actions", texts(&["agg", "[one,other]", "python", ""])),
        ];
        let columns = columns.map(|(name, column)| (name.to_owned(), column)).to_vec();
        let rows = parse_rows(&node("10.0.0.9:8902:n9"), &Table { columns, rows: 4 });
        let feeds_of = |address, subscriber_port| {
            let is_own = |row: &&SubscriberRow| {
                is_same_node(&node(address), subscriber_port, &row.subscriber)
            };
            Vec::from_iter(rows.iter().filter(is_own).map(|row| feed_name(&row.topic)))
        };
        assert_eq!(rows[0].topic, "10.0.0.9:8902:n9/trades/agg");
        assert_eq!(feeds_of("127.0.0.1:8902:n1", None), ["trades/agg"]);
        assert_eq!(feeds_of("127.0.0.1:8903:n2", None), ["trades/one", "trades/other"]);
        assert_eq!(feeds_of("127.0.0.1:8904:n3", Some(9999)), ["quotes/python"]);
    }
}
