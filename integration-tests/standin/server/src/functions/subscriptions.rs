//! Subscriptions to stream tables, and what `getStreamingStat` says of them.

use std::sync::Arc;
use std::time::Duration;

use standin_lang::eval::CallError;
use standin_lang::value::{Cell, Type, Value, Vector};

use super::memory::{Subscriber, Subscription};
use super::table::{Rows, flag, int, nullable_int, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, remote};
use crate::faults::Kind;
use crate::node::{Node, log::local_ms};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f(
        "subscribeTable",
        &[
            "server",
            "tableName",
            "actionName",
            "offset",
            "handler",
            "msgAsTable",
            "batchSize",
            "throttle",
            "hash",
            "reconnect",
            "filter",
            "persistOffset",
            "timeTrigger",
            "handlerNeedMsgId",
            "raftGroup",
        ],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "standinSubscriber",
        &["tableName", "site", "actionName"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "unsubscribeTable",
        &["server", "tableName", "actionName"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "standinUnsubscriber",
        &["tableName", "site", "actionName"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f("getStreamingStat", &["stat"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("filterStreamingStat", &["stat", "option"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("filterEngineStat", &["stat", "option"], AllowedNodes::Workers, AllowedUsers::Anybody),
];

/// Orca, and with it the two filters, came with this version.
const ORCA_SINCE: [u32; 4] = [3, 0, 3, 0];
/// What the names of Orca's objects have in them here.
pub(super) const ORCA: &str = "orca_";

/// From this version on topics of Raft groups have forms of their own, and `getStreamingStat` fails where
/// the node publishes nothing.
const NEW_FORMS: [u32; 4] = [3, 0, 5, 0];
/// Before this version, `subWorkers` lists a subscription only after its first message.
const LISTS_IDLE_SINCE: [u32; 4] = [2, 0, 11, 0];
/// A heartbeat stands for the connection between two nodes: it ends with the subscriber, and comes back after
/// a restart of the publisher.
const HEARTBEAT: Duration = Duration::from_millis(250);
const CONNECTION_LOST_MS: i64 = 3_000;
/// Where `maxPubConnections` is 0, its default.
const NO_PUBLISHING: &str = "The feature of publish is not enabled. RefId: S00001";

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "subscribeTable" => subscribe(call).await,
        "standinSubscriber" => subscriber(call),
        "unsubscribeTable" => unsubscribe(call).await,
        "standinUnsubscriber" => remove_subscriber(call),
        "getStreamingStat" => streaming_stat(call),
        "filterStreamingStat" | "filterEngineStat" => filtered(call),
        _ => Err(CallError::Unknown),
    }
}

/// Keeps Orca's rows (option 0) or all others (option 1) in each table of a dictionary.
fn filtered(call: &Call<'_>) -> Outcome {
    if !call.node.shared.version.is_at_least(ORCA_SINCE) {
        return Err(call.not_in_this_version());
    }
    let Value::Dictionary(stat) = call.arg(0) else {
        return Err(call.type_error(0, "a dictionary"));
    };
    let wants_orca = call.number(1)? == 0;
    let entry = |(key, value): (Value, Value)| {
        let table = value.as_table()?;
        let is_orca =
            |at: usize| table.row(at).any(|cell| cell.as_str().is_some_and(|it| it.contains(ORCA)));
        let rows: Vec<usize> = (0..table.rows()).filter(|at| is_orca(*at) == wants_orca).collect();
        Some((key.as_str()?.to_owned(), Value::Table(table.pick(&rows))))
    };
    Ok(Value::dictionary(stat.keys.values().zip(stat.values.values()).filter_map(entry)))
}

fn publishes(node: &Node) -> bool {
    let limit = node.shared.setting("maxPubConnections").and_then(|text| text.parse::<u32>().ok());
    limit.unwrap_or(0) > 0
}

/// The server of a subscription: a node's alias; without one, this node.
fn server(call: &Call<'_>) -> Result<String, CallError> {
    let named = call.optional(0).filter(|value| value.as_str() != Some(""));
    if named.is_some() { call.text(0) } else { Ok(call.node.shared.alias().to_owned()) }
}

/// What a subscription is called: by the publishing node, or by the Raft group of the table.
async fn topic(
    call: &Call<'_>,
    server: &str,
    table: &str,
    action: &str,
    published_by: Option<i64>,
) -> Result<String, CallError> {
    let shared = &call.node.shared;
    let new = shared.version.is_at_least(NEW_FORMS);
    let publisher = match published_by.filter(|_| new) {
        Some(group) => {
            format!("{}_{group}", shared.setting("clusterName").unwrap_or("cluster"))
        }
        None if server == shared.alias() => format!("{}:{server}", shared.site.address()),
        None => format!("{}:{server}", call.node.address(server).await?),
    };
    let shared_out = new && call.optional(14).is_some();
    let node = if shared_out { format!("/{}", shared.alias()) } else { String::new() };
    Ok(format!("{publisher}/{table}/{action}{node}"))
}

async fn subscribe(call: &mut Call<'_>) -> Outcome {
    let shared = &call.node.shared;
    if shared.faults.get(Kind::DropSubscriptions) == Some(shared.version.to_string()) {
        return Ok(Value::Nothing);
    }

    let (server, table) = (server(call)?, call.text(1)?);
    let action = call.arg(2).as_str().unwrap_or("").to_owned();
    let same = |s: &Subscription| (&s.server, &s.table, &s.action) == (&server, &table, &action);
    if call.node.memory.subscriptions().iter().any(same) {
        return Err(CallError::Error(format!("The subscription {table}/{action} already exists.")));
    }
    let raft_group = call.optional(14).and_then(Value::as_i64);
    let site = call.node.shared.site.address();
    let args = vec![Value::string(&table), Value::string(site), Value::string(&action)];
    let function = standin_lang::value::Function::named("standinSubscriber");
    let publisher = remote::run_at(call, &server, &function, args.clone()).await?;
    let published_by = publisher.as_i64().filter(|group| *group > 0);
    let topic = topic(call, &server, &table, &action, published_by).await?;
    let worker = assign_worker(call);
    let number = |place| call.optional(place).and_then(Value::as_i64);
    let is_remote = server != call.node.shared.alias();
    let subscription = Subscription {
        topic: topic.clone(),
        worker,
        table,
        action,
        server,
        raft_group,
        processed: 0,
        failed: 0,
        queued: 0,
        batch_size: number(6).unwrap_or(0),
        throttle_ms: number(7).unwrap_or(1) * 1_000,
        persists_offset: call.optional(11).and_then(Value::as_bool) == Some(true),
        batched: 0,
        last_batch_ms: local_ms(),
    };
    call.node.memory.subscriptions().push(subscription);
    if is_remote {
        tokio::spawn(stay_connected(Arc::clone(call.node), topic.clone(), args));
    }
    Ok(Value::string(topic))
}

async fn stay_connected(node: Arc<Node>, topic: String, args: Vec<Value>) {
    let function = standin_lang::value::Function::named("standinSubscriber");
    let server = || {
        node.memory.subscriptions().iter().find(|it| it.topic == topic).map(|it| it.server.clone())
    };
    let mut heartbeats =
        tokio::time::interval_at(tokio::time::Instant::now() + HEARTBEAT, HEARTBEAT);
    heartbeats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while let Some(server) = server() {
        remote::run_internal_at(&node, &server, &function, args.clone()).await.ok();
        heartbeats.tick().await;
    }
}

async fn unsubscribe(call: &mut Call<'_>) -> Outcome {
    let server = server(call)?;
    let table = call.text(1)?;
    let action = call.arg(2).as_str().unwrap_or("").to_owned();
    call.node
        .memory
        .subscriptions()
        .retain(|it| (&it.server, &it.table, &it.action) != (&server, &table, &action));

    let site = call.node.shared.site.address();
    let args = vec![Value::string(table), Value::string(site), Value::string(action)];
    let function = standin_lang::value::Function::named("standinUnsubscriber");
    remote::run_at(call, &server, &function, args).await
}

fn remove_subscriber(call: &Call<'_>) -> Outcome {
    let key = (call.text(0)?, call.text(1)?, call.text(2)?);
    call.node
        .memory
        .subscribers()
        .retain(|it| (&it.table, &it.site, &it.action) != (&key.0, &key.1, &key.2));
    Ok(Value::Nothing)
}

/// By `hash`; without one, the workers take turns.
fn assign_worker(call: &Call<'_>) -> i64 {
    let workers = call.node.shared.setting("subExecutors").and_then(|text| text.parse().ok());
    let count = call.node.memory.subscriptions().len();
    let hash = call.optional(8).and_then(Value::as_i64).filter(|hash| *hash >= 0);
    hash.unwrap_or_else(|| i64::try_from(count).unwrap_or(0)) % workers.unwrap_or(1_i64).max(1)
}

/// How a subscribing node makes itself known to the publishing one, which answers the table's Raft group.
fn subscriber(call: &Call<'_>) -> Outcome {
    let (table, site, action) = (call.text(0)?, call.text(1)?, call.text(2)?);
    let mut subscribers = call.node.memory.subscribers();
    let known = subscribers
        .iter()
        .position(|it| (&it.table, &it.site, &it.action) == (&table, &site, &action));
    let offset = known.map_or(0, |index| subscribers.remove(index).offset);
    let heard_ms = (site != call.node.shared.site.address()).then(local_ms);
    let subscriber = Subscriber { table, site, action, offset, heard_ms };
    if !publishes(call.node) {
        return Err(CallError::text(NO_PUBLISHING));
    }
    let tables = call.node.memory.tables();
    let table = &subscriber.table;
    let Some(found) = tables.get(table).filter(|found| found.is_stream) else {
        return Err(CallError::Error(format!("Can't find the stream table {table}.")));
    };
    let group = found.raft_group.unwrap_or(-1);
    subscribers.push(subscriber);
    Ok(Value::long(group))
}

fn streaming_stat(call: &Call<'_>) -> Outcome {
    let node = call.node;
    if node.shared.version.is_at_least(NEW_FORMS) && !publishes(node) {
        let is_reworded = node.shared.has(Quirk::RewordedPublishingOff);
        return Err(CallError::text(if is_reworded {
            "No stream service."
        } else {
            NO_PUBLISHING
        }));
    }
    let is_connected =
        |it: &Subscriber| it.heard_ms.is_none_or(|ms| local_ms() - ms < CONNECTION_LOST_MS);
    node.memory.subscribers().retain(is_connected);
    let tables = [
        ("pubConns", pub_conns(node)?),
        ("subConns", sub_conns(node)?),
        ("pubTables", pub_tables(node)?),
        ("persistWorkers", persist_workers(node)?),
        ("subWorkers", sub_workers(node)?),
    ];
    let Value::Nothing = call.arg(0) else {
        let wanted = call.text(0)?;
        let found = tables.into_iter().find(|(name, _)| *name == wanted);
        return found
            .map(|(_, table)| table)
            .ok_or_else(|| call.type_error(0, "the name of a table"));
    };
    Ok(Value::dictionary(tables))
}

fn pub_conns(node: &Node) -> Outcome {
    let mut rows = Rows::new(&[
        ("client", Type::String),
        ("queueDepthLimit", Type::Int),
        ("queueDepth", Type::Int),
        ("tables", Type::String),
    ]);
    for subscriber in node.memory.subscribers().iter() {
        let table = text(subscriber.table.clone());
        rows.push([text(subscriber.site.clone()), int(10_000_000), int(0), table]);
    }
    rows.into_outcome()
}

fn sub_conns(node: &Node) -> Outcome {
    let mut rows = Rows::new(&[
        ("publisher", Type::String),
        ("cumMsgCount", Type::Long),
        ("cumMsgLatency", Type::Double),
        ("lastMsgLatency", Type::Double),
        ("lastUpdate", Type::Timestamp),
    ]);
    for subscription in node.memory.subscriptions().iter() {
        rows.push([text(subscription.server.clone()), int(0)]);
    }
    rows.into_outcome()
}

fn pub_tables(node: &Node) -> Outcome {
    let mut rows = Rows::new(&[
        ("tableName", Type::String),
        ("subscriber", Type::String),
        ("msgOffset", Type::Long),
        ("actions", Type::String),
    ]);
    for subscriber in node.memory.subscribers().iter_mut() {
        if traffic(node, &subscriber.action).is_some() {
            subscriber.offset += 10;
        }
        let actions = text(subscriber.action.clone());
        let inserted = node.memory.tables().get(&subscriber.table).map_or(0, |it| it.table.rows());
        let offset = int(subscriber.offset + i64::try_from(inserted).unwrap_or(0));
        rows.push([text(subscriber.table.clone()), text(subscriber.site.clone()), offset, actions]);
    }
    rows.into_outcome()
}

fn persist_workers(node: &Node) -> Outcome {
    let tables = node.memory.tables();
    let names = tables.iter().filter(|(_, t)| t.is_persisted).map(|(name, _)| name.clone());
    let names: Vec<String> = names.collect();
    let count = usize::from(!names.is_empty());
    let columns = [
        ("workerId", Vector::ints(0..i32::from(!names.is_empty()))),
        ("queueDepthLimit", Vector::ints(std::iter::repeat_n(10_000_000, count))),
        ("queueDepth", Vector::ints(std::iter::repeat_n(0, count))),
        ("tables", Vector::strings(std::iter::repeat_n(names.join(","), count))),
    ];
    Value::table(columns).map_err(|error| CallError::Error(error.to_string()))
}

/// What the fault `stream_traffic` says of an action on this node.
fn traffic(node: &Node, action: &str) -> Option<String> {
    let rules = node.shared.faults.get(Kind::StreamTraffic)?;
    let traffic = rules.split_whitespace().find_map(|rule| {
        let rule = rule.strip_prefix(action)?.strip_prefix('=')?;
        let Some((traffic, version)) = rule.split_once('@') else { return Some(rule) };
        (version == node.shared.version.to_string()).then_some(traffic)
    });
    traffic.map(str::to_owned)
}

/// No handler runs here. Ten messages arrive between two readings of the counters. The subscriptions of a worker share
/// its queue, so one that is stuck holds up the others.
fn deliver_messages(node: &Node, subscriptions: &mut [Subscription]) {
    let stuck_workers: Vec<i64> = subscriptions
        .iter()
        .filter(|it| traffic(node, &it.action).as_deref() == Some("stuck"))
        .map(|it| it.worker)
        .collect();
    for subscription in subscriptions {
        match traffic(node, &subscription.action).as_deref() {
            Some(_) if stuck_workers.contains(&subscription.worker) => subscription.queued += 10,
            Some("flowing") => {
                subscription.batched += 10 + std::mem::take(&mut subscription.queued);
            }
            Some("replaying") => {
                subscription.processed += 5;
                subscription.queued += 5;
            }
            Some("failing") => subscription.failed += 10,
            Some(_) | None => {}
        }

        let is_throttle_over = local_ms() - subscription.last_batch_ms >= subscription.throttle_ms;
        if subscription.batched >= subscription.batch_size || is_throttle_over {
            subscription.processed += std::mem::take(&mut subscription.batched);
            subscription.last_batch_ms = local_ms();
        }
    }
}

fn sub_workers(node: &Node) -> Outcome {
    let mut rows = Rows::new(&[
        ("workerId", Type::Int),
        ("topic", Type::String),
        ("type", Type::String),
        ("queueDepthLimit", Type::Int),
        ("queueDepth", Type::Int),
        ("processedMsgCount", Type::Long),
        ("lastMsgId", Type::Long),
        ("failedMsgCount", Type::Long),
        ("lastFailedMsgId", Type::Long),
        ("lastFailedTimestamp", Type::Timestamp),
        ("lastErrMsg", Type::String),
        ("batchSize", Type::Int),
        ("throttle", Type::Int),
        ("persistOffset", Type::Bool),
        ("raftGroup", Type::Int),
    ]);
    if node.shared.has(Quirk::OrcaGraph) {
        rows.push([int(0), text(format!("{}/{ORCA}source/task1", node.shared.site))]);
    }
    let ordinary = node.shared.has(Quirk::RaftGroupZero).then_some(0);
    let mut subscriptions = node.memory.subscriptions();
    deliver_messages(node, &mut subscriptions);
    let lists_idle = node.shared.version.is_at_least(LISTS_IDLE_SINCE);
    let is_listed =
        |it: &&Subscription| lists_idle || it.processed + it.failed + it.queued + it.batched > 0;
    for subscription in subscriptions.iter().filter(is_listed) {
        let sharing = subscriptions.iter().filter(|it| it.worker == subscription.worker);
        let queue_depth: i64 = sharing.map(|it| it.queued).sum();
        let error = if subscription.failed > 0 {
            "handler: t.append!(msg) => Incompatible column type."
        } else {
            ""
        };
        let topic = text(subscription.topic.clone());
        let counts = [
            int(10_000_000),
            int(queue_depth),
            int(subscription.processed),
            int(-1),
            int(subscription.failed),
            int(-1),
            Cell::Null,
            text(error),
            int(subscription.batch_size),
            int(subscription.throttle_ms),
        ];
        let group = nullable_int(subscription.raft_group.or(ordinary));
        let names = [int(subscription.worker), topic, text("tcp")];
        rows.push(
            names.into_iter().chain(counts).chain([flag(subscription.persists_offset), group]),
        );
    }
    rows.into_outcome()
}
