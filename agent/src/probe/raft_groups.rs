//! The replication progress of the data nodes' Raft group members (S7). A member that was offline has to catch up.
//! Until then the group may have a quorum of running members, but none that can commit a write.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias,
    cluster::{ClusterFacts, GroupProgress, LaggingMember, RaftGroup},
    host::NodeSpec,
    reason::Observed,
};

use crate::{
    ddb::{
        CallOptions, Error, Value, Vector,
        catalogue::{
            self, Function, GET_HA_MVCC_LEADER, GET_STREAM_TABLES, GET_STREAMING_LEADER, Script,
        },
        pool::QueryError,
    },
    probe::{
        Prober,
        memory::{TABLES_AT_ONCE, is_script_safe, loaded_stream_tables},
    },
};

/// A node with more persisted stream tables than this is not queried for their progress.
const TABLES_MAX: usize = 2_000;
/// A write reaches the other members within milliseconds, so lagging ones are queried again after these delays.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(150), Duration::from_millis(300)];
/// A member that had caught up counts as lagging again if it has not reached its target by the next probe, 5 s later.
/// This also detects a member that was offline between two probes.
const LAG_MAX: Duration = Duration::from_secs(4);
/// The tracked state is discarded after a gap this long between two probes.
const FORGET: Duration = Duration::from_secs(30);

/// The reason why MVCC groups are not compared.
const MVCC_TELLS_NOTHING: &str = "DolphinDB does not tell how far members of MVCC groups are";

/// A node's last Raft log index, per table.
type LastIndexes = BTreeMap<String, i64>;

/// Why a node did not report its log indexes.
#[derive(Debug, Clone, PartialEq, Eq)]
enum IndexQueryError {
    /// It did not respond, or returned a possibly transient error.
    Silent,
    /// A permanent failure, for this reason.
    Refused(String),
}

impl From<QueryError> for IndexQueryError {
    fn from(error: QueryError) -> Self {
        let never = |call: &Error| {
            let is_odd = matches!(call, Error::Form { .. });
            is_odd
                || call.is_unknown_function()
                || call.is_permission_denied()
                || call.is_streaming_off()
        };
        if error.call_error().is_some_and(never) {
            return Self::Refused(error.describe());
        }
        tracing::debug!(reason = %error.describe(), "how far a member of a Raft group is, is not known now");
        Self::Silent
    }
}

/// Tracks which members of a Raft group have caught up with the leader.
#[derive(Debug, Default)]
pub(super) struct CatchUpTracker {
    leader: Option<NodeAlias>,
    looked: Option<Instant>,
    members: BTreeMap<NodeAlias, MemberProgress>,
}

/// Whether a member of a DolphinDB Raft group has caught up with its leader's log.
#[derive(Debug, Default)]
struct MemberProgress {
    /// The leader's indexes, and when they were queried. Fixed until the member has reached them.
    target: Option<(Instant, LastIndexes)>,
    /// It has reached a target since it was last offline.
    caught_up: bool,
}

impl CatchUpTracker {
    /// Begins a probe round: `there` are the members that respond, other than the leader.
    fn begin_round(
        &mut self,
        leader: &NodeAlias,
        there: &BTreeSet<NodeAlias>,
        has: &LastIndexes,
        now: Instant,
    ) {
        if self.looked.is_none_or(|looked| now.duration_since(looked) > FORGET) {
            self.members.clear();
        }
        self.looked = Some(now);
        if self.leader.as_ref() != Some(leader) {
            // Entries that only the previous leader had may never arrive.
            self.members.values_mut().for_each(|member| member.target = None);
            self.leader = Some(leader.clone());
        }
        self.members.retain(|alias, _| there.contains(alias));
        for alias in there {
            let member = self.members.entry(alias.clone()).or_default();
            let (_, numbers) = member.target.get_or_insert_with(|| (now, has.clone()));
            // Tables may have been dropped since.
            numbers.retain(|table, _| has.contains_key(table));
        }
    }

    /// Compares a member's indexes with its target. If it lags, returns how, and whether to retry in a moment.
    fn check_lag(
        &mut self,
        alias: &NodeAlias,
        has: &LastIndexes,
        now: Instant,
    ) -> Option<(LaggingMember, bool)> {
        let member = self.members.get_mut(alias)?;
        let (since, numbers) = member.target.as_ref()?;
        let lacks = |(table, needs): &(&String, &i64)| has.get(*table) < Some(*needs);
        let Some((table, needs)) = numbers.iter().find(lacks) else {
            member.target = None;
            member.caught_up = true;
            return None;
        };
        if member.caught_up && now.duration_since(*since) <= LAG_MAX {
            return None;
        }
        let (table, needs) = (table.clone(), *needs);
        let behind =
            LaggingMember { node: alias.clone(), has: has.get(&table).copied(), table, needs };
        Some((behind, self.looked == Some(*since)))
    }
}

/// The name of the DolphinDB function that returns a group's leader.
pub(super) fn leader_function(group: &RaftGroup) -> &'static str {
    if group.kind == "mvcc" { GET_HA_MVCC_LEADER.name } else { GET_STREAMING_LEADER.name }
}

impl Prober {
    /// Adds the progress of the cluster's Raft groups to the facts.
    pub(super) async fn with_progress(&self, facts: ClusterFacts) -> ClusterFacts {
        let (Observed::Known(groups), Observed::Known(nodes)) = (&facts.raft_groups, &facts.nodes)
        else {
            return facts;
        };
        let there = nodes.iter().filter(|node| node.answers == Observed::Known(true));
        let there: BTreeMap<&NodeAlias, &NodeSpec> =
            there.map(|node| (&node.spec.alias, &node.spec)).collect();
        let mut all: Vec<GroupProgress> = self.query_group_leaders(groups, &there).await;
        self.measure_lag(&mut all, groups, &there).await;
        ClusterFacts { group_progress: Some(all), ..facts }
    }

    /// Queries every member of every group for its leader.
    async fn query_group_leaders(
        &self,
        groups: &[RaftGroup],
        there: &BTreeMap<&NodeAlias, &NodeSpec>,
    ) -> Vec<GroupProgress> {
        let members = groups.iter().enumerate().flat_map(|(at, group)| {
            let specs = group.members.iter().filter_map(|member| there.get(member));
            specs.map(move |spec| (at, group.clone(), (*spec).clone()))
        });
        let ask = |prober: Self, (at, group, spec): (usize, RaftGroup, NodeSpec)| async move {
            (at, spec.alias.clone(), prober.query_member_leader(&group, &spec).await)
        };
        let said = self.fan_out(members.collect(), ask).await;
        let of = |(at, group): (usize, &RaftGroup)| {
            let said: Vec<_> = said.iter().filter(|(of, ..)| *of == at).collect();
            let mut votes: BTreeMap<&NodeAlias, usize> = BTreeMap::new();
            for (_, _, named) in &said {
                if let Ok(Some(leader)) = named {
                    *votes.entry(leader).or_default() += 1;
                }
            }
            let leader =
                votes.into_iter().max_by_key(|(_, count)| *count).map(|(it, _)| it.clone());
            let refused = said.iter().find_map(|(_, _, named)| match named {
                Err(IndexQueryError::Refused(why)) => Some(why.clone()),
                Ok(_) | Err(IndexQueryError::Silent) => None,
            });
            let apart = said
                .iter()
                .filter(|(.., named)| matches!(named, Ok(None) | Err(IndexQueryError::Silent)));
            GroupProgress {
                kind: group.kind.clone(),
                id: group.id.clone(),
                behind: match &refused {
                    Some(why) => Observed::Unknown(why.clone()),
                    None if group.kind == "mvcc" => {
                        Observed::Unknown(MVCC_TELLS_NOTHING.to_owned())
                    }
                    None => Observed::Known(Vec::new()),
                },
                apart: apart.map(|(_, alias, _)| alias.clone()).collect(),
                leader: match (leader, refused) {
                    (None, Some(why)) => Observed::Unknown(why),
                    (leader, _) => Observed::Known(leader),
                },
            }
        };
        groups.iter().enumerate().map(of).collect()
    }

    /// Queries a member for its group's leader; `None` while there is no leader.
    async fn query_member_leader(
        &self,
        group: &RaftGroup,
        spec: &NodeSpec,
    ) -> Result<Option<NodeAlias>, IndexQueryError> {
        let refused = |why: String| IndexQueryError::Refused(why);
        let id: i32 = group.id.parse().map_err(|_| refused(format!("`{}` is no id", group.id)))?;
        let functions: [&Function; 2] = [&GET_HA_MVCC_LEADER, &GET_STREAMING_LEADER];
        let function = functions[usize::from(group.kind != "mvcc")];
        let call = CallOptions::urgent(self.0.options.probe);
        let answer = match self.0.pool.query(spec, function, &[Value::int(id)], &call).await {
            Err(QueryError::Call(error)) if error.is_leaderless() => return Ok(None),
            answer => answer?,
        };
        let alias = answer.to_text().unwrap_or_default();
        if alias.is_empty() {
            return Ok(None);
        }
        NodeAlias::new(alias).map(Some).map_err(|error| refused(format!("`{function}`: {error}")))
    }

    /// Queries the leaders of streaming groups for their indexes, then the other members until they have caught up or
    /// the retries are exhausted.
    async fn measure_lag(
        &self,
        all: &mut [GroupProgress],
        groups: &[RaftGroup],
        there: &BTreeMap<&NodeAlias, &NodeSpec>,
    ) {
        let compared = |one: &GroupProgress| one.behind.known().is_some();
        let led = all.iter().filter(|one| compared(one));
        let leaders: BTreeSet<&NodeAlias> =
            led.filter_map(|one| one.leader.known()?.as_ref()).collect();
        let leaders = leaders.into_iter().filter_map(|alias| there.get(alias));
        let leaders = leaders.map(|spec| (*spec).clone()).collect();
        let ask = |prober: Self, spec: NodeSpec| async move {
            (spec.alias.clone(), prober.indexes_by_group(&spec).await)
        };
        let had: BTreeMap<NodeAlias, _> = self.fan_out(leaders, ask).await.into_iter().collect();

        let now = Instant::now();
        let mut open: BTreeSet<NodeAlias> = BTreeSet::new();
        for (one, group) in all.iter_mut().zip(groups).filter(|(one, _)| compared(one)) {
            let Observed::Known(Some(leader)) = &one.leader else { continue };
            let numbers = match had.get(leader) {
                Some(Ok(tables)) => tables.get(&one.id).cloned().unwrap_or_default(),
                Some(Err(IndexQueryError::Refused(why))) => {
                    one.behind = Observed::Unknown(why.clone());
                    continue;
                }
                Some(Err(IndexQueryError::Silent)) | None => {
                    one.apart.push(leader.clone());
                    continue;
                }
            };
            let members = group.members.iter().filter(|alias| *alias != leader);
            let members = members.filter(|it| there.contains_key(it) && !one.apart.contains(it));
            let members: BTreeSet<NodeAlias> = members.cloned().collect();
            let key = (one.kind.clone(), one.id.clone());
            self.0
                .lock_cache()
                .groups
                .entry(key)
                .or_default()
                .begin_round(leader, &members, &numbers, now);
            open.extend(members);
        }
        for pause in PAUSES.iter().map(Some).chain([None]) {
            let asked = open.iter().filter_map(|alias| there.get(alias));
            let asked = asked.map(|spec| (*spec).clone()).collect();
            let ask = |prober: Self, spec: NodeSpec| async move {
                (spec.alias.clone(), prober.last_indexes(&spec).await)
            };
            let has: BTreeMap<NodeAlias, _> = self.fan_out(asked, ask).await.into_iter().collect();
            open.clear();
            for one in all.iter_mut() {
                open.extend(self.record_lag(one, &has, now));
            }
            match pause {
                Some(pause) if !open.is_empty() => tokio::time::sleep(*pause).await,
                Some(_) | None => break,
            }
        }
    }

    /// Records which members of a group lag. Returns those that may catch up in a moment.
    fn record_lag(
        &self,
        one: &mut GroupProgress,
        has: &BTreeMap<NodeAlias, Result<LastIndexes, IndexQueryError>>,
        now: Instant,
    ) -> Vec<NodeAlias> {
        let Observed::Known(behind) = &mut one.behind else { return Vec::new() };
        let mut memo = self.0.lock_cache();
        let Some(watch) = memo.groups.get_mut(&(one.kind.clone(), one.id.clone())) else {
            return Vec::new();
        };
        let (mut again, mut refused) = (Vec::new(), None);
        let members: Vec<NodeAlias> = watch.members.keys().cloned().collect();
        for alias in members {
            let Some(answer) = has.get(&alias) else { continue };
            behind.retain(|earlier| earlier.node != alias);
            match answer {
                Ok(numbers) => {
                    if let Some((lack, soon)) = watch.check_lag(&alias, numbers, now) {
                        behind.push(lack);
                        again.extend(soon.then_some(alias));
                    }
                }
                Err(IndexQueryError::Silent) if one.apart.contains(&alias) => {}
                Err(IndexQueryError::Silent) => one.apart.push(alias),
                Err(IndexQueryError::Refused(why)) => refused = Some(why.clone()),
            }
        }
        if let Some(why) = refused {
            one.behind = Observed::Unknown(why);
        }
        again
    }

    /// A node's last indexes of each Raft group's tables, by group id.
    async fn indexes_by_group(
        &self,
        spec: &NodeSpec,
    ) -> Result<BTreeMap<String, LastIndexes>, IndexQueryError> {
        let names = self.persisted_tables(spec).await?;
        let groups = self.query_per_table(spec, &names, catalogue::table_raft_groups).await?;
        let kept: Vec<(String, i64)> = groups.into_iter().filter(|(_, group)| *group > 0).collect();
        let names: Vec<String> = kept.iter().map(|(name, _)| name.clone()).collect();
        let numbers = self.query_per_table(spec, &names, catalogue::table_log_positions).await?;
        let mut tables: BTreeMap<String, LastIndexes> = BTreeMap::new();
        for (name, group) in kept {
            if let Some(number) = numbers.get(&name) {
                tables.entry(group.to_string()).or_default().insert(name, *number);
            }
        }
        Ok(tables)
    }

    /// A node's last index of each persisted stream table.
    async fn last_indexes(&self, spec: &NodeSpec) -> Result<LastIndexes, IndexQueryError> {
        let names = self.persisted_tables(spec).await?;
        self.query_per_table(spec, &names, catalogue::table_log_positions).await
    }

    /// The persisted stream tables that a node has loaded.
    async fn persisted_tables(&self, spec: &NodeSpec) -> Result<Vec<String>, IndexQueryError> {
        let call = CallOptions::urgent(self.0.options.probe);
        let tables = self.0.pool.query(spec, &GET_STREAM_TABLES, &[Value::int(0)], &call).await?;
        let mut names = tables.table().map(loaded_stream_tables).unwrap_or_default().1;
        if names.len() > TABLES_MAX {
            let count = names.len();
            let why =
                format!("`{}` has {count} persisted stream tables, too many to ask", spec.alias);
            return Err(IndexQueryError::Refused(why));
        }
        names.retain(|name| is_script_safe(name));
        Ok(names)
    }

    async fn query_per_table(
        &self,
        spec: &NodeSpec,
        names: &[String],
        script: fn(&[&String]) -> Script,
    ) -> Result<BTreeMap<String, i64>, IndexQueryError> {
        let call = CallOptions::urgent(self.0.options.probe);
        let mut told = BTreeMap::new();
        for names in names.chunks(TABLES_AT_ONCE) {
            let names: Vec<&String> = names.iter().collect();
            let answer = self.0.pool.run_script(spec, &script(&names), &call).await?;
            let numbers = |at| answer.vector().and_then(|found: &Vector| found.integer(at));
            let known = names.iter().enumerate();
            told.extend(known.filter_map(|(at, name)| Some(((*name).clone(), numbers(at)?))));
        }
        Ok(told)
    }
}
