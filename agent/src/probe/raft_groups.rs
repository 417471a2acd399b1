//! The replication progress of the data nodes' Raft group members (S7). A member that was offline
//! has to catch up. Until then the group may have a quorum of running members, but none that can
//! commit a write.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use grayfin_types::{
    NodeAlias, RaftGroupKind,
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
/// A write reaches the other members within milliseconds, so lagging ones are queried again after
/// these delays.
const RETRY_PAUSES: [Duration; 3] =
    [Duration::from_millis(50), Duration::from_millis(150), Duration::from_millis(300)];
/// A member that had caught up counts as lagging again if it has not reached its target by the next
/// probe, 5 s later. This also detects a member that was offline between two probes.
const LAG_MAX: Duration = Duration::from_secs(4);
/// The tracked state is discarded after a gap this long between two probes.
const TRACKER_EXPIRY: Duration = Duration::from_secs(30);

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
        let is_permanent = |call: &Error| {
            let is_malformed = matches!(call, Error::Form { .. });
            is_malformed
                || call.is_unknown_function()
                || call.is_permission_denied()
                || call.is_streaming_off()
        };
        if error.call_error().is_some_and(is_permanent) {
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
    probed_at: Option<Instant>,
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
    /// Begins a probe round: `followers` are the members that respond, other than the leader.
    fn begin_round(
        &mut self,
        leader: &NodeAlias,
        followers: &BTreeSet<NodeAlias>,
        leader_indexes: &LastIndexes,
        now: Instant,
    ) {
        if self.probed_at.is_none_or(|probed_at| now.duration_since(probed_at) > TRACKER_EXPIRY) {
            self.members.clear();
        }
        self.probed_at = Some(now);

        if self.leader.as_ref() != Some(leader) {
            // Entries that only the previous leader had may never arrive.
            self.members.values_mut().for_each(|member| member.target = None);
            self.leader = Some(leader.clone());
        }

        self.members.retain(|alias, _| followers.contains(alias));
        for alias in followers {
            let member = self.members.entry(alias.clone()).or_default();
            let (_, target) = member.target.get_or_insert_with(|| (now, leader_indexes.clone()));
            // Tables may have been dropped since.
            target.retain(|table, _| leader_indexes.contains_key(table));
        }
    }

    /// Compares a member's indexes with its target. If it lags, returns how, and whether to retry
    /// in a moment.
    fn check_lag(
        &mut self,
        alias: &NodeAlias,
        indexes: &LastIndexes,
        now: Instant,
    ) -> Option<(LaggingMember, bool)> {
        let member = self.members.get_mut(alias)?;
        let (since, target) = member.target.as_ref()?;
        let is_behind = |(table, required): &(&String, &i64)| indexes.get(*table) < Some(*required);
        let Some((table, needs)) = target.iter().find(is_behind) else {
            member.target = None;
            member.caught_up = true;
            return None;
        };
        if member.caught_up && now.duration_since(*since) <= LAG_MAX {
            return None;
        }

        let table = table.clone();
        let needs = *needs;
        let lagging =
            LaggingMember { node: alias.clone(), has: indexes.get(&table).copied(), table, needs };
        let is_target_from_this_round = self.probed_at == Some(*since);
        Some((lagging, is_target_from_this_round))
    }
}

/// The name of the DolphinDB function that returns a group's leader.
pub(super) fn leader_function(group: &RaftGroup) -> &'static str {
    if group.kind == RaftGroupKind::Mvcc {
        GET_HA_MVCC_LEADER.name
    } else {
        GET_STREAMING_LEADER.name
    }
}

/// A member's answer to who leads one of its groups.
struct LeaderVote {
    group_index: usize,
    member: NodeAlias,
    leader: Result<Option<NodeAlias>, IndexQueryError>,
}

fn most_named_leader(votes: &[&LeaderVote]) -> Option<NodeAlias> {
    let mut counts: BTreeMap<&NodeAlias, usize> = BTreeMap::new();
    for vote in votes {
        if let Ok(Some(leader)) = &vote.leader {
            *counts.entry(leader).or_default() += 1;
        }
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(alias, _)| alias.clone())
}

/// What its members' votes tell about a group. Who lags is measured later.
fn progress_from_votes(group: &RaftGroup, votes: &[&LeaderVote]) -> GroupProgress {
    let refusal = votes.iter().find_map(|vote| match &vote.leader {
        Err(IndexQueryError::Refused(why)) => Some(why.clone()),
        Ok(_) | Err(IndexQueryError::Silent) => None,
    });
    let behind = match &refusal {
        Some(why) => Observed::Unknown(why.clone()),
        None if group.kind == RaftGroupKind::Mvcc => {
            Observed::Unknown(MVCC_TELLS_NOTHING.to_owned())
        }
        None => Observed::Known(Vec::new()),
    };
    let named_leader = most_named_leader(votes);
    let leader = match refusal {
        Some(why) if named_leader.is_none() => Observed::Unknown(why),
        Some(_) | None => Observed::Known(named_leader),
    };
    let apart = votes
        .iter()
        .filter(|vote| matches!(vote.leader, Ok(None) | Err(IndexQueryError::Silent)))
        .map(|vote| vote.member.clone())
        .collect();
    GroupProgress { kind: group.kind.clone(), id: group.id.clone(), leader, behind, apart }
}

impl Prober {
    /// Adds the progress of the cluster's Raft groups to the facts.
    pub(super) async fn with_progress(&self, facts: ClusterFacts) -> ClusterFacts {
        let (Observed::Known(groups), Observed::Known(nodes)) = (&facts.raft_groups, &facts.nodes)
        else {
            return facts;
        };
        let responsive = nodes.iter().filter(|node| node.answers == Observed::Known(true));
        let responsive: BTreeMap<&NodeAlias, &NodeSpec> =
            responsive.map(|node| (&node.spec.alias, &node.spec)).collect();
        let mut progress: Vec<GroupProgress> = self.query_group_leaders(groups, &responsive).await;
        self.measure_lag(&mut progress, groups, &responsive).await;
        ClusterFacts { group_progress: progress, ..facts }
    }

    /// Queries every member of every group for its leader; the one named most often counts. Members
    /// that are silent or know no leader are listed in `apart`.
    async fn query_group_leaders(
        &self,
        groups: &[RaftGroup],
        responsive: &BTreeMap<&NodeAlias, &NodeSpec>,
    ) -> Vec<GroupProgress> {
        let members = groups.iter().enumerate().flat_map(|(index, group)| {
            let specs = group.members.iter().filter_map(|member| responsive.get(member));
            specs.map(move |spec| (index, group.clone(), (*spec).clone()))
        });
        let query = |prober: Self, (index, group, spec): (usize, RaftGroup, NodeSpec)| async move {
            let leader = prober.query_member_leader(&group, &spec).await;
            LeaderVote { group_index: index, member: spec.alias, leader }
        };
        let votes = self.fan_out(members.collect(), query).await;

        let mut progress = Vec::new();
        for (index, group) in groups.iter().enumerate() {
            let group_votes: Vec<&LeaderVote> =
                votes.iter().filter(|vote| vote.group_index == index).collect();
            progress.push(progress_from_votes(group, &group_votes));
        }
        progress
    }

    /// Queries a member for its group's leader; `None` while there is no leader.
    async fn query_member_leader(
        &self,
        group: &RaftGroup,
        spec: &NodeSpec,
    ) -> Result<Option<NodeAlias>, IndexQueryError> {
        let refused = |why: String| IndexQueryError::Refused(why);
        let id: i32 = group.id.parse().map_err(|_| refused(format!("`{}` is no id", group.id)))?;
        let function: &Function = if group.kind == RaftGroupKind::Mvcc {
            &GET_HA_MVCC_LEADER
        } else {
            &GET_STREAMING_LEADER
        };
        let call = CallOptions::urgent(self.0.options.probe);
        let response = match self.0.pool.query(spec, function, &[Value::int(id)], &call).await {
            Err(QueryError::Call(error)) if error.is_leaderless() => return Ok(None),
            response => response?,
        };

        let alias = response.to_text().unwrap_or_default();
        if alias.is_empty() {
            return Ok(None);
        }
        NodeAlias::new(alias).map(Some).map_err(|error| refused(format!("`{function}`: {error}")))
    }

    /// Queries the leaders of streaming groups for their indexes, then the other members until they
    /// have caught up or the retries are exhausted.
    async fn measure_lag(
        &self,
        progress: &mut [GroupProgress],
        groups: &[RaftGroup],
        responsive: &BTreeMap<&NodeAlias, &NodeSpec>,
    ) {
        let is_comparable = |entry: &GroupProgress| entry.behind.known().is_some();
        let comparable = progress.iter().filter(|entry| is_comparable(entry));
        let leaders: BTreeSet<&NodeAlias> =
            comparable.filter_map(|entry| entry.leader.known()?.as_ref()).collect();
        let leader_specs = leaders
            .into_iter()
            .filter_map(|alias| responsive.get(alias))
            .map(|spec| (*spec).clone())
            .collect();
        let query = |prober: Self, spec: NodeSpec| async move {
            (spec.alias.clone(), prober.indexes_by_group(&spec).await)
        };
        let leader_indexes: BTreeMap<NodeAlias, _> =
            self.fan_out(leader_specs, query).await.into_iter().collect();

        let now = Instant::now();
        let mut pending: BTreeSet<NodeAlias> = BTreeSet::new();
        for (entry, group) in
            progress.iter_mut().zip(groups).filter(|(entry, _)| is_comparable(entry))
        {
            let Observed::Known(Some(leader)) = &entry.leader else { continue };
            let indexes = match leader_indexes.get(leader) {
                Some(Ok(tables)) => tables.get(&entry.id).cloned().unwrap_or_default(),
                Some(Err(IndexQueryError::Refused(why))) => {
                    entry.behind = Observed::Unknown(why.clone());
                    continue;
                }
                Some(Err(IndexQueryError::Silent)) | None => {
                    entry.apart.push(leader.clone());
                    continue;
                }
            };

            let is_following = |alias: &&NodeAlias| {
                *alias != leader && responsive.contains_key(alias) && !entry.apart.contains(alias)
            };
            let followers: BTreeSet<NodeAlias> =
                group.members.iter().filter(is_following).cloned().collect();
            let key = (entry.kind.clone(), entry.id.clone());
            self.0
                .lock_cache()
                .groups
                .entry(key)
                .or_default()
                .begin_round(leader, &followers, &indexes, now);
            pending.extend(followers);
        }
        self.poll_followers(progress, pending, responsive, now).await;
    }

    /// Queries the `pending` followers, and records their lag in `progress`. Those that may catch
    /// up in a moment are queried again after each pause.
    async fn poll_followers(
        &self,
        progress: &mut [GroupProgress],
        mut pending: BTreeSet<NodeAlias>,
        responsive: &BTreeMap<&NodeAlias, &NodeSpec>,
        now: Instant,
    ) {
        // The last round has no pause.
        for pause in RETRY_PAUSES.iter().map(Some).chain([None]) {
            let specs = pending.iter().filter_map(|alias| responsive.get(alias));
            let specs = specs.map(|spec| (*spec).clone()).collect();
            let query = |prober: Self, spec: NodeSpec| async move {
                (spec.alias.clone(), prober.last_indexes(&spec).await)
            };
            let member_indexes: BTreeMap<NodeAlias, _> =
                self.fan_out(specs, query).await.into_iter().collect();

            pending.clear();
            for entry in progress.iter_mut() {
                pending.extend(self.record_lag(entry, &member_indexes, now));
            }
            match pause {
                Some(pause) if !pending.is_empty() => tokio::time::sleep(*pause).await,
                Some(_) | None => break,
            }
        }
    }

    /// Records which members of a group lag. Returns those that may catch up in a moment.
    fn record_lag(
        &self,
        progress: &mut GroupProgress,
        member_indexes: &BTreeMap<NodeAlias, Result<LastIndexes, IndexQueryError>>,
        now: Instant,
    ) -> Vec<NodeAlias> {
        let Observed::Known(behind) = &mut progress.behind else { return Vec::new() };
        let mut cache = self.0.lock_cache();
        let Some(tracker) = cache.groups.get_mut(&(progress.kind.clone(), progress.id.clone()))
        else {
            return Vec::new();
        };

        let mut to_retry = Vec::new();
        let mut refusal = None;
        let members: Vec<NodeAlias> = tracker.members.keys().cloned().collect();
        for alias in members {
            let Some(response) = member_indexes.get(&alias) else { continue };
            behind.retain(|earlier| earlier.node != alias);
            match response {
                Ok(indexes) => {
                    if let Some((lagging, should_retry)) = tracker.check_lag(&alias, indexes, now) {
                        behind.push(lagging);
                        if should_retry {
                            to_retry.push(alias);
                        }
                    }
                }
                Err(IndexQueryError::Silent) if progress.apart.contains(&alias) => {}
                Err(IndexQueryError::Silent) => progress.apart.push(alias),
                Err(IndexQueryError::Refused(why)) => refusal = Some(why.clone()),
            }
        }

        if let Some(why) = refusal {
            progress.behind = Observed::Unknown(why);
        }
        to_retry
    }

    /// A node's last indexes of each Raft group's tables, by group id.
    async fn indexes_by_group(
        &self,
        spec: &NodeSpec,
    ) -> Result<BTreeMap<String, LastIndexes>, IndexQueryError> {
        let names = self.persisted_tables(spec).await?;
        let groups = self.query_per_table(spec, &names, catalogue::table_raft_groups).await?;
        let raft_backed: Vec<(String, i64)> =
            groups.into_iter().filter(|(_, group)| *group > 0).collect();
        let names: Vec<String> = raft_backed.iter().map(|(name, _)| name.clone()).collect();
        let indexes = self.query_per_table(spec, &names, catalogue::table_log_positions).await?;

        let mut tables: BTreeMap<String, LastIndexes> = BTreeMap::new();
        for (name, group) in raft_backed {
            if let Some(index) = indexes.get(&name) {
                tables.entry(group.to_string()).or_default().insert(name, *index);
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

    /// Runs `script` on batches of table names, and returns the integer that it yields per table.
    async fn query_per_table(
        &self,
        spec: &NodeSpec,
        names: &[String],
        script: fn(&[&String]) -> Script,
    ) -> Result<BTreeMap<String, i64>, IndexQueryError> {
        let call = CallOptions::urgent(self.0.options.probe);
        let mut values = BTreeMap::new();
        for names in names.chunks(TABLES_AT_ONCE) {
            let names: Vec<&String> = names.iter().collect();
            let response = self.0.pool.run_script(spec, &script(&names), &call).await?;
            let value_at =
                |index| response.vector().and_then(|vector: &Vector| vector.integer(index));
            let indexed_names = names.iter().enumerate();
            values.extend(
                indexed_names.filter_map(|(index, name)| Some(((*name).clone(), value_at(index)?))),
            );
        }
        Ok(values)
    }
}
