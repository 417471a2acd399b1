//! Raft groups of data and compute nodes. Every member keeps the group's log; one of those that have all of it leads. A
//! write counts once a majority has it. A member that was away takes nothing new before it has fetched what it missed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use standin_lang::eval::CallError;
use standin_lang::value::{Function as FunctionValue, Value};

use super::memory::{Memory, SharedTable};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f, remote, stream_files};
use crate::faults::Kind;
use crate::node::Node;
use crate::node::shared::Shared;

pub(super) const FUNCTIONS: &[Function] = &[
    f("getStreamingLeader", &["groupId"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("getHaMvccLeader", &["groupId"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("standinGroupState", &["groupId"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("standinGroupEntry", &["groupId", "number"], AllowedNodes::Workers, AllowedUsers::Anybody),
    f(
        "standinGroupWrite",
        &["groupId", "tableName", "change"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
    f(
        "standinGroupAppend",
        &["groupId", "number", "tableName", "change"],
        AllowedNodes::Workers,
        AllowedUsers::Users,
    ),
];

/// The settings that name the groups.
const STREAMING: &str = "streamingRaftGroups";
const MVCC: &str = "mvccTableRaftGroups";

const NO_LEADER: &str = "The leader has not been elected. Try again later. RefId: S03020";

/// A member that says nothing for so long does not count.
const SILENCE: Duration = Duration::from_secs(2);
/// How often a member looks whether it has missed something.
const LOOK: Duration = Duration::from_millis(300);

/// Since when this member has been there, in milliseconds since 1970.
static SINCE_MS: LazyLock<i64> = LazyLock::new(|| {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
});

/// An entry of a group's log. Its number is its place in it, from 1 on.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    /// The stream table that it is about.
    pub(super) table: String,
    /// Rows for it; a table that is not there yet is made of them. Null drops it.
    pub(super) change: Value,
}

/// The logs of this node's groups.
pub(crate) type Logs = BTreeMap<i64, Vec<Entry>>;

/// A member that answers.
#[derive(Debug)]
struct Member {
    alias: String,
    entries: i64,
    since_ms: i64,
}

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    let group = call.number(0)?;
    match call.name {
        "getStreamingLeader" => {
            let members = own_members(call, STREAMING, group)?;
            leader(call.node, group, &members).await.map(|(leader, _)| Value::string(leader))
        }
        "getHaMvccLeader" if !call.node.shared.version.has_mvcc_groups() => {
            Err(call.not_in_this_version())
        }
        "getHaMvccLeader" => {
            let members = own_members(call, MVCC, group)?;
            leader(call.node, group, &members).await.map(|(leader, _)| Value::string(leader))
        }
        "standinGroupState" => Ok(Value::any([
            Value::long(log_length(&call.node.memory, group)),
            Value::long(*SINCE_MS),
        ])),
        "standinGroupEntry" => {
            let at =
                usize::try_from(call.number(1)? - 1).map_err(|_| call.type_error(1, "above 0"))?;
            let logs = call.node.memory.group_logs();
            let entry = logs.get(&group).and_then(|log| log.get(at)).cloned();
            let entry = entry.ok_or_else(|| call.type_error(1, "the number of an entry"))?;
            Ok(Value::any([Value::string(entry.table), entry.change]))
        }
        "standinGroupWrite" => {
            let entry = Entry { table: call.text(1)?, change: call.arg(2).clone() };
            write(call, group, entry).await
        }
        "standinGroupAppend" => {
            let (number, table) = (call.number(1)?, call.text(2)?);
            if number != log_length(&call.node.memory, group) + 1 {
                return Err(CallError::text("This member has not caught up."));
            }
            let entry = Entry { table, change: call.arg(3).clone() };
            persist_and_apply(call.node, group, entry).map(|()| Value::Nothing)
        }
        _ => Err(CallError::Unknown),
    }
}

/// The members of a group, by a setting such as `2:n1:n2:n3,3:n2:n3:n4`.
fn members(shared: &Shared, key: &str, group: i64) -> Option<Vec<String>> {
    shared.setting(key).unwrap_or_default().split(',').find_map(|one| {
        let mut parts = one.split(':').map(str::trim);
        let found = parts.next()?.parse::<i64>().ok() == Some(group);
        found.then(|| parts.map(str::to_owned).collect())
    })
}

/// The same where this node is one of them: no other node knows the group.
fn own_members(call: &Call<'_>, key: &str, group: i64) -> Result<Vec<String>, CallError> {
    let members = members(&call.node.shared, key, group);
    let own = members.filter(|all| all.iter().any(|alias| alias == call.node.shared.alias()));
    own.ok_or_else(|| call.type_error(0, "the id of a Raft group of this node"))
}

fn log_length(memory: &Memory, group: i64) -> i64 {
    let logs = memory.group_logs();
    logs.get(&group).map_or(0, |log| i64::try_from(log.len()).unwrap_or(i64::MAX))
}

/// Asks all members at once how much they have.
async fn live_members(node: &Arc<Node>, group: i64, members: &[String]) -> Vec<Member> {
    let ask = |alias: &String| {
        let (node, alias) = (Arc::clone(node), alias.clone());
        tokio::spawn(async move {
            let function = FunctionValue::named("standinGroupState");
            let asked = remote::run_internal_at(&node, &alias, &function, vec![Value::long(group)]);
            let answer = tokio::time::timeout(SILENCE, asked).await.ok()?.ok()?;
            let numbers = answer.as_vector()?;
            let number = |at| numbers.get(at).as_i64();
            Some(Member { alias, entries: number(0)?, since_ms: number(1)? })
        })
    };
    let asked: Vec<_> = members.iter().map(ask).collect();
    let mut alive = Vec::new();
    for task in asked {
        alive.extend(task.await.ok().flatten());
    }
    alive
}

/// Who leads, and all members that answer: of those with the longest log the one that has run for longest.
async fn leader(
    node: &Arc<Node>,
    group: i64,
    members: &[String],
) -> Result<(String, Vec<Member>), CallError> {
    let alive = live_members(node, group, members).await;
    if alive.len() * 2 <= members.len() {
        return Err(CallError::text(NO_LEADER));
    }
    let first = alive.iter().max_by_key(|it| (it.entries, Reverse((it.since_ms, &it.alias))));
    let first = first.map(|member| member.alias.clone());
    first.map(|leader| (leader, alive)).ok_or_else(|| CallError::text(NO_LEADER))
}

/// So often a change follows a leader that moves.
const MOVES_MAX: usize = 20;

/// Has the group's leader write an entry, whichever member is asked.
pub(super) async fn change(call: &mut Call<'_>, group: i64, name: &str, change: Value) -> Outcome {
    let members = own_members(call, STREAMING, group)?;
    let function = FunctionValue::named("standinGroupWrite");
    let args = vec![Value::long(group), Value::string(name), change];
    let mut moves = 0;
    loop {
        let (leader, _) = leader(call.node, group, &members).await?;
        let outcome = remote::run_at(call, &leader, &function, args.clone()).await;
        // Another member may lead by the time at which it arrives.
        let has_moved =
            matches!(&outcome, Err(CallError::Error(why)) if why.contains("<NotLeader>"));
        if !has_moved || moves == MOVES_MAX {
            return outcome;
        }
        moves += 1;
    }
}

/// What the leader does with an entry.
pub(super) async fn write(call: &Call<'_>, group: i64, entry: Entry) -> Outcome {
    let node = call.node;
    let _turn = node.memory.group_turn.lock().await;
    let members = own_members(call, STREAMING, group)?;
    let (leader, alive) = leader(node, group, &members).await?;
    if leader != node.shared.alias() {
        let site = node.address(&leader).await?;
        return Err(CallError::Error(format!("<NotLeader>{site}")));
    }
    let has = log_length(&node.memory, group);
    let current: Vec<&Member> = alive.iter().filter(|member| member.entries == has).collect();
    if current.len() * 2 <= members.len() {
        return Err(CallError::Error(format!(
            "{} of {} members of the Raft group {group} are up to date: a majority must be.",
            current.len(),
            members.len()
        )));
    }
    persist_and_apply(node, group, entry.clone())?;
    let function = FunctionValue::named("standinGroupAppend");
    for member in current.into_iter().filter(|member| member.alias != leader) {
        let (table, change) = (Value::string(&entry.table), entry.change.clone());
        let args = vec![Value::long(group), Value::long(has + 1), table, change];
        if let Err(error) = remote::run_internal_at(node, &member.alias, &function, args).await {
            // It fetches the entry when it is back.
            node.shared.log.warning(&format!("Raft group {group}, {}: {error:?}", member.alias));
        }
    }
    Ok(Value::Nothing)
}

fn persist_and_apply(node: &Node, group: i64, entry: Entry) -> Result<(), CallError> {
    stream_files::append(&node.shared, group, &entry).map_err(CallError::Error)?;
    apply(&node.memory, group, entry);
    Ok(())
}

/// Does what an entry says. At a start that is done with the whole log.
pub(super) fn apply(memory: &Memory, group: i64, entry: Entry) {
    let mut logs = memory.group_logs();
    let log = logs.entry(group).or_default();
    log.push(entry.clone());
    let number = i64::try_from(log.len()).unwrap_or(i64::MAX);
    let mut tables = memory.tables();
    let Value::Table(rows) = entry.change else {
        tables.remove(&entry.table);
        return;
    };
    match tables.get_mut(&entry.table) {
        Some(shared) => {
            // Rows that do not fit were refused before they came into the log.
            drop(shared.table.append(&rows));
            shared.log_number = number;
        }
        None => drop(tables.insert(entry.table, SharedTable::for_group(rows, group, number))),
    }
}

/// Fetches what this node has missed, again and again.
pub(crate) async fn follow(node: Arc<Node>) {
    let setting = node.shared.setting(STREAMING).unwrap_or_default().to_owned();
    let ids = setting.split(',').filter_map(|one| one.split(':').next()?.trim().parse().ok());
    let own = |id: &i64| {
        let members = members(&node.shared, STREAMING, *id).unwrap_or_default();
        members.iter().any(|alias| alias == node.shared.alias())
    };
    let groups: Vec<i64> = ids.filter(own).collect();
    while !groups.is_empty() && !node.shared.is_stopping() {
        for group in &groups {
            if let Err(error) = catch_up(&node, *group).await {
                node.shared.log.warning(&format!("Raft group {group}: {error:?}"));
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn catch_up(node: &Arc<Node>, group: i64) -> Result<(), CallError> {
    let members = members(&node.shared, STREAMING, group).unwrap_or_default();
    // Without a leader there is nobody to fetch from.
    let Ok((leader, alive)) = leader(node, group, &members).await else { return Ok(()) };
    let has = |alias: &str| alive.iter().find(|it| it.alias == alias).map_or(0, |it| it.entries);
    let function = FunctionValue::named("standinGroupEntry");
    while log_length(&node.memory, group) < has(&leader) {
        let since = Instant::now();
        let waits = |ms| since.elapsed() < Duration::from_millis(ms);
        while node.shared.faults.millis(Kind::SlowCatchUp).is_some_and(waits) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let next = log_length(&node.memory, group) + 1;
        let args = vec![Value::long(group), Value::long(next)];
        let answer = remote::run_internal_at(node, &leader, &function, args).await?;
        let parts = answer.as_vector().ok_or_else(|| CallError::text("no entry"))?;
        let table = parts.get(0).as_str().unwrap_or_default().to_owned();
        // The leader may have sent it meanwhile.
        if log_length(&node.memory, group) + 1 == next {
            persist_and_apply(node, group, Entry { table, change: parts.get(1) })?;
        }
    }
    Ok(())
}
