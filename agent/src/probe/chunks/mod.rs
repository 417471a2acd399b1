//! The chunk scan: replica placement, counted on the server, rate-limited and bounded.
//!
//! The leading controller builds its entire chunk table for a scan (10 million chunks are
//! gigabytes). So scans run only there, one at a time, on a dedicated connection that is closed
//! afterwards. The cooldown after a scan is twenty times its duration, at most ten minutes. After
//! one that ran out of memory it is the longest.
//!
//! The server groups chunks by placement. A large cluster has too many placements to send several
//! times a minute: then only those that a few hosts could take offline are listed, and the others
//! are summarized by their spread ([`grayfin_types::cluster`]).
//!
//! If very many chunks are under-replicated, their baseline from before a rollout stays on this
//! host.
//!
//! Each scan is checked against a sample that is parsed here. If they differ, or the server refuses
//! a script, the [`plain`] scan fetches all rows instead.

mod baseline;
mod plain;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    ChunkState, NodeAlias,
    cluster::{
        BaselineRequest, ChunkFacts, Placement, SCAN_COOLDOWN_MAX_MS, Spread,
        UnderReplicatedChunks, UnlistedChunks, UnsettledChunk, scan_cooldown_ms,
    },
    host::NodeSpec,
    ids::NodeRole,
    reason::Observed,
    text::millis,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::ddb::{
    CallOptions, Error, Table, Value,
    catalogue::{self, Account, ChunkGroups, ReplicaFilter, Script},
    pool::{Pool, PooledConnection},
};

/// Runs and caches this host agent's chunk scans of one cluster.
#[derive(Debug)]
pub(crate) struct Scanner {
    last: Mutex<LastScan>,
    /// Held while a scan runs.
    scan_slot: Arc<Semaphore>,
    /// The number of finished scans.
    finished_scans: watch::Sender<u64>,
}

impl Default for Scanner {
    fn default() -> Self {
        let scan_slot = Arc::new(Semaphore::new(1));
        Self { last: Mutex::default(), scan_slot, finished_scans: watch::Sender::new(0) }
    }
}

/// The cached result of the last scan of the cluster's chunks.
#[derive(Debug, Default)]
struct LastScan {
    facts: Option<Result<ChunkFacts, String>>,
    ended_at: Option<Instant>,
    cooldown: Duration,
    /// When the next scan began, while it runs.
    running_since: Option<Instant>,
}

/// Why a scan has no result.
#[derive(Debug)]
struct ScanError {
    message: String,
    is_out_of_memory: bool,
}

impl From<String> for ScanError {
    fn from(message: String) -> Self {
        Self { message, is_out_of_memory: false }
    }
}

impl LastScan {
    /// The last result with its age as of now.
    fn aged_facts(&self) -> Observed<ChunkFacts> {
        match (&self.facts, self.ended_at) {
            (Some(Ok(facts)), Some(ended_at)) => {
                let age_ms = millis(ended_at.elapsed());
                Observed::Known(ChunkFacts { age_ms, ..facts.clone() })
            }
            (Some(Err(why)), _) => Observed::Unknown(why.clone()),
            (None, _) | (_, None) => Observed::Unknown("no scan has ended yet".to_owned()),
        }
    }
}

/// The parameters of a scan.
#[derive(Debug, Clone)]
pub(super) struct ScanInput {
    /// The leading controller.
    pub(super) leader: NodeSpec,
    /// `dfsReplicationFactor`, if known.
    pub(super) factor: Option<u32>,
    /// The nodes of the cluster.
    pub(crate) nodes: Vec<NodeSpec>,
    /// The data nodes that are up, with their addresses.
    pub(super) up: Vec<(NodeAlias, String)>,
    /// The baseline to compare the chunks with, if any.
    pub(super) baseline: Option<BaselineRequest>,
    /// The directory of the baselines.
    pub(super) baseline_dir: PathBuf,
    /// Why the scan must be skipped to protect the leader, if so.
    pub(super) spare: Option<String>,
    /// The timeout of each call.
    pub(crate) deadline: Duration,
}

impl Scanner {
    fn lock_last(&self) -> MutexGuard<'_, LastScan> {
        self.last.lock()
    }

    /// Returns the last scan with its age, without a new one.
    pub(super) fn cached_facts(&self) -> Observed<ChunkFacts> {
        self.lock_last().aged_facts()
    }

    /// Acquires the permit for a scan; `None` if one is running or the cooldown is not over.
    pub(crate) fn try_begin(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.scan_slot).try_acquire_owned().ok()?;
        let last = self.lock_last();
        let is_cooling_down = last.ended_at.is_some_and(|at| at.elapsed() < last.cooldown);
        (!is_cooling_down).then_some(permit)
    }

    /// For how long a scan has been running, in milliseconds.
    pub(super) fn running_ms(&self) -> Option<u64> {
        self.lock_last().running_since.map(|since| millis(since.elapsed()))
    }

    /// Runs a scan. Must not be cancelled, even if nobody waits for it: an aborted scan costs the
    /// controller as much as a finished one, and would be restarted immediately.
    pub(super) async fn run(&self, permit: OwnedSemaphorePermit, pool: &Pool, input: &ScanInput) {
        let started_at = Instant::now();
        self.lock_last().running_since = Some(started_at);
        let result = match &input.spare {
            Some(why) => Err(why.clone().into()),
            None => {
                let previous = previous_unsettled(self.lock_last().facts.as_ref());
                scan(pool, input, &Bounds::default(), &previous).await
            }
        };

        let scan_ms = millis(started_at.elapsed());
        // The scan's ID is random but never 0, which means "no ID".
        let (random_bits, _) = uuid::Uuid::new_v4().as_u64_pair();
        let scan = random_bits | 1;
        let (facts, cooldown_ms) = match result {
            Ok(facts) => (Ok(ChunkFacts { scan_ms, scan, ..facts }), scan_cooldown_ms(scan_ms)),
            // Each attempt takes memory from the controller's own work, and would fail the same way.
            Err(ScanError { message, is_out_of_memory: true }) => {
                let why = format!(
                    "{message}. Raise the memory limit of `{leader}` with `setMaxMemSize`. The next scan \
                     waits ten minutes, unless you restart the host agents",
                    leader = input.leader.alias
                );
                (Err(why), SCAN_COOLDOWN_MAX_MS)
            }
            Err(error) => (Err(error.message), scan_cooldown_ms(scan_ms)),
        };
        *self.lock_last() = LastScan {
            facts: Some(facts),
            ended_at: Some(Instant::now()),
            cooldown: Duration::from_millis(cooldown_ms),
            running_since: None,
        };

        drop(permit);
        self.finished_scans.send_modify(|count| *count += 1);
    }

    /// Waits up to `limit` for the running scan. Returns whether one finished.
    pub(super) async fn wait(&self, limit: Duration) -> bool {
        let mut finished_scans = self.finished_scans.subscribe();
        // The sender lives in `self`. After a timeout the last scan is reported with its age.
        self.scan_slot.available_permits() == 0
            && tokio::time::timeout(limit, finished_scans.changed()).await.is_ok()
    }
}

fn as_table(value: &Value) -> Result<&Table, String> {
    value.table().ok_or_else(|| "the chunk scan answered no table".to_owned())
}

fn int_cell<T: TryFrom<i64>>(table: &Table, column: &str, row: usize) -> Result<T, String> {
    let value = table.column(column).and_then(|column| column.integer(row));
    let value = value.and_then(|number| T::try_from(number).ok());
    value.ok_or_else(|| format!("row {row} of the chunk scan has no good `{column}`"))
}

fn text_cell(table: &Table, column: &str, row: usize) -> Result<String, String> {
    let value = table.column(column).and_then(|column| column.text_at(row));
    value
        .map(Cow::into_owned)
        .ok_or_else(|| format!("row {row} of the chunk scan has no `{column}`"))
}

type PlacementKey = (Vec<NodeAlias>, Vec<NodeAlias>, ChunkState, u32);

/// Accumulates chunk counts by placement.
struct Placements<'a> {
    nodes: &'a [NodeSpec],
    total: u64,
    groups: BTreeMap<PlacementKey, (u64, String)>,
}

impl<'a> Placements<'a> {
    const fn new(nodes: &'a [NodeSpec]) -> Self {
        Self { nodes, total: 0, groups: BTreeMap::new() }
    }

    /// Resolves the node alias in a replica's text. Some versions prefix a volume number
    /// (`P1-node1`), which may also be part of an alias: the cluster's node list decides.
    fn resolve_alias(&self, text: &str) -> Result<NodeAlias, String> {
        let find_node = |name: &str| self.nodes.iter().find(|node| node.alias.as_str() == name);
        let without_prefix = || {
            let (prefix, rest) = text.split_once('-')?;
            let digits = prefix.strip_prefix('P')?;
            (!digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit())).then_some(rest)
        };
        if let Some(node) = find_node(text).or_else(|| without_prefix().and_then(find_node)) {
            return Ok(node.alias.clone());
        }
        NodeAlias::new(text).map_err(|error| format!("a replica's node: {error}"))
    }

    fn add(
        &mut self,
        mut current: Vec<NodeAlias>,
        mut stale: Vec<NodeAlias>,
        state: ChunkState,
        replicas: u32,
        chunks: u64,
        example: String,
    ) {
        current.sort();
        stale.sort();
        self.total = self.total.saturating_add(chunks);
        let group = self.groups.entry((current, stale, state, replicas));
        let (count, _) = group.or_insert_with(|| (0, example));
        *count = count.saturating_add(chunks);
    }

    /// Adds rows that were grouped on the server. `flag_count` is the number of replicas that have
    /// an is-current column; if it is 0, all replicas are current.
    fn add_groups(&mut self, table: &Table, flag_count: usize) -> Result<(), String> {
        for row in 0..table.rows {
            let (mut current, mut stale) = (Vec::new(), Vec::new());
            let place = text_cell(table, "place", row)?;
            for (replica, alias) in place.split(',').filter(|alias| !alias.is_empty()).enumerate() {
                let is_current = flag_count == 0
                    || (replica < flag_count
                        && int_cell::<i64>(table, &format!("c{}", replica + 1), row)? == 1);
                let list = if is_current { &mut current } else { &mut stale };
                list.push(self.resolve_alias(alias)?);
            }

            let state = text_cell(table, "state", row)?.into();
            let replicas = int_cell(table, "replicaCount", row)?;
            let chunks = int_cell(table, "n", row)?;
            let example = text_cell(table, "example", row)?;
            self.add(current, stale, state, replicas, chunks, example);
        }
        Ok(())
    }

    /// Parses a chunk's replicas into the nodes with a current one, and the others.
    fn parse_replicas(
        &self,
        replicas: &str,
        version: i64,
    ) -> Result<(Vec<NodeAlias>, Vec<NodeAlias>), String> {
        let (mut current, mut stale) = (Vec::new(), Vec::new());
        for replica in replicas.split(',').map(str::trim).filter(|r| !r.is_empty()) {
            let mut fields = replica.split(':');
            let alias = self.resolve_alias(fields.next().unwrap_or_default())?;
            let is_same_version = fields.next().and_then(|text| text.parse().ok()) == Some(version);
            let is_intact = matches!(fields.next(), Some("0" | "false"));
            if is_same_version && is_intact { current.push(alias) } else { stale.push(alias) }
        }
        Ok((current, stale))
    }

    /// Adds chunks one by one.
    fn add_rows(&mut self, table: &Table) -> Result<(), String> {
        for row in 0..table.rows {
            let replicas = text_cell(table, "replicas", row)?;
            let (current, stale) =
                self.parse_replicas(&replicas, int_cell(table, "version", row)?)?;
            let state = text_cell(table, "state", row)?.into();
            let count = int_cell(table, "replicaCount", row)?;
            self.add(current, stale, state, count, 1, text_cell(table, "file", row)?);
        }
        Ok(())
    }

    fn finish(self) -> Vec<Placement> {
        let to_placement = |((current_on, stale_on, state, replica_count), (chunks, example))| {
            Placement { current_on, stale_on, state, replica_count, chunks, example }
        };
        self.groups.into_iter().map(to_placement).collect()
    }
}

/// Memory limit for one reply.
const REPLY_BYTES: usize = 64 << 20;
/// Chunks of each kind that are parsed here to check a scan.
const SAMPLE: usize = 200;
/// Maximum number of replicas tracked per chunk; further ones count as absent.
const REPLICAS_MAX: usize = 16;

/// Limits on how much a scan lists.
#[derive(Debug, Clone, Copy)]
struct Bounds {
    /// Chunks with outdated or corrupt replicas that are fetched one by one.
    uneven: usize,
    /// Unsettled chunks of each kind.
    unsettled: usize,
    /// Placements. If a cluster has more, only those that a few hosts could take offline are
    /// listed.
    places: usize,
}

impl Default for Bounds {
    fn default() -> Self {
        // A placement is about 200 bytes on the wire, and so is an unsettled chunk.
        Self { uneven: 2_000, unsettled: 2_000, places: 10_000 }
    }
}

/// The database session of one scan: its scripts share variables.
struct ScanSession<'a> {
    lease: PooledConnection<'a>,
    call: CallOptions,
    /// A call failed for a reason that the fallback scripts would hit too.
    is_hopeless: bool,
    is_out_of_memory: bool,
}

impl<'a> ScanSession<'a> {
    async fn open(pool: &'a Pool, input: &ScanInput) -> Result<Self, String> {
        let mut call = CallOptions::normal(input.deadline);
        call.limits.reply_bytes = REPLY_BYTES;
        let lease = pool.open(&input.leader, Account::Probe, input.deadline).await;
        let lease = lease.map_err(|error| error.describe())?;
        Ok(Self { lease, call, is_hopeless: false, is_out_of_memory: false })
    }

    /// The controller frees the session's variables only when the connection closes.
    fn close(self, result: Result<ChunkFacts, String>) -> Result<ChunkFacts, ScanError> {
        self.lease.close();
        result.map_err(|message| ScanError { message, is_out_of_memory: self.is_out_of_memory })
    }

    async fn query(&mut self, script: Script) -> Result<Value, String> {
        let response = self.lease.run_script(&script, &self.call).await;
        response.map_err(|error| self.record_failure(&error))
    }

    fn record_failure(&mut self, error: &Error) -> String {
        self.is_out_of_memory |=
            error.server_text().is_some_and(|it| it.to_lowercase().contains("memory"));
        self.is_hopeless |=
            !error.is_unreadable() || error.is_permission_denied() || self.is_out_of_memory;
        format!("the chunk scan failed: {}", error_chain(error))
    }
}

/// Scans come every second during a rollout, so their fallback is logged once.
static FALLBACK_LOGGED: std::sync::Once = std::sync::Once::new();

/// Scans the leading controller's chunks. `previous` are those that were unsettled in the last
/// scan.
async fn scan(
    pool: &Pool,
    input: &ScanInput,
    bounds: &Bounds,
    previous: &[UnsettledChunk],
) -> Result<ChunkFacts, ScanError> {
    let mut session = ScanSession::open(pool, input).await?;
    let fast_result = fast_scan(&mut session, input, bounds, previous).await;
    let is_hopeless = session.is_hopeless;
    let reason = match session.close(fast_result) {
        Err(error) if !is_hopeless => error.message,
        result => return result,
    };

    FALLBACK_LOGGED.call_once(|| {
        tracing::warn!(%reason, "the fast chunk scan does not work here: all rows are fetched");
    });
    let mut session = ScanSession::open(pool, input).await?;
    let plain_result = plain::scan(&mut session, input, bounds, previous).await;
    session.close(plain_result)
}

/// Lets the controller group and count the chunks by placement (the nodes that store them), so
/// that few rows are transferred. Checks the counts against a sample.
async fn fast_scan(
    session: &mut ScanSession<'_>,
    input: &ScanInput,
    bounds: &Bounds,
    previous: &[UnsettledChunk],
) -> Result<ChunkFacts, String> {
    session.query(catalogue::fetch_chunks(!input.nodes.iter().any(has_volume_prefix))).await?;
    let sample = session.query(catalogue::sample_replicas()).await?;
    let sample = sample.vector().and_then(|v| v.str(0)).unwrap_or_default().to_owned();
    session.query(catalogue::split_replicas(&sample)).await?;
    session.query(catalogue::group_current_chunks()).await?;

    let mut placements = Placements::new(&input.nodes);
    let mut groups = vec![ChunkGroups::Whole];
    let uneven_count = as_count(&session.query(catalogue::count_uneven_chunks()).await?);
    if uneven_count <= bounds.uneven {
        placements
            .add_rows(as_table(&session.query(catalogue::uneven_chunks(bounds.uneven)).await?)?)?;
    } else {
        let replicas =
            replicas_from_commas(&session.query(catalogue::widest_uneven_chunk()).await?);
        session.query(catalogue::group_uneven_chunks(replicas, &sample)).await?;
        groups.push(ChunkGroups::Uneven { replicas });
    }

    let unlisted = fetch_placements(session, &groups, &mut placements, input, bounds).await?;
    let unlisted_counts = unlisted
        .iter()
        .flat_map(|others: &UnlistedChunks| &others.groups)
        .map(|group| group.chunks);
    let total = unlisted_counts.fold(placements.total, u64::saturating_add);
    check_sample(session, &placements, unlisted.as_ref(), total, input).await?;

    let details = fetch_details(session, &placements, input, bounds.unsettled, previous).await?;
    Ok(ChunkFacts {
        total,
        placements: placements.finish(),
        others: unlisted,
        unsettled: details.unsettled,
        truncated: details.truncated,
        under_replicated: details.under_replicated,
        ..ChunkFacts::default()
    })
}

/// Adds the placements of the server's `groupings` to `placements`. If there are too many, adds
/// those on the fewest addresses, and returns a summary of the rest.
async fn fetch_placements(
    session: &mut ScanSession<'_>,
    groupings: &[ChunkGroups],
    placements: &mut Placements<'_>,
    input: &ScanInput,
    bounds: &Bounds,
) -> Result<Option<UnlistedChunks>, String> {
    let mut placement_count = 0_usize;
    for groups in groupings {
        placement_count = placement_count
            .saturating_add(as_count(&session.query(catalogue::count_groups(*groups)).await?));
    }
    if placement_count <= bounds.places {
        list_placements(session, groupings, None, placements).await?;
        return Ok(None);
    }

    let mut spreads = SpreadGroups::default();
    for groups in groupings {
        let replicas =
            replicas_from_commas(&session.query(catalogue::widest_group(*groups)).await?);
        session.query(catalogue::measure_groups(*groups, replicas, &input.up)).await?;
        spreads.add(as_table(&session.query(catalogue::count_measured(*groups)).await?)?)?;
    }
    let widest = spreads.max_listed_width(bounds.places);
    let unlisted = spreads.into_unlisted(widest, &input.up);
    if widest.is_some() {
        list_placements(session, groupings, widest, placements).await?;
    }
    Ok(unlisted)
}

/// Adds the placements on at most `max_addresses` addresses to `placements`; with `None`, all.
async fn list_placements(
    session: &mut ScanSession<'_>,
    groupings: &[ChunkGroups],
    max_addresses: Option<u32>,
    placements: &mut Placements<'_>,
) -> Result<(), String> {
    for &groups in groupings {
        let rows = session.query(catalogue::list_groups(groups, max_addresses)).await?;
        placements.add_groups(as_table(&rows)?, groups.flag_count())?;
    }
    Ok(())
}

/// Checks that the server's counts account for all chunks, and for each chunk of a sample parsed
/// locally.
async fn check_sample(
    session: &mut ScanSession<'_>,
    placements: &Placements<'_>,
    others: Option<&UnlistedChunks>,
    total: u64,
    input: &ScanInput,
) -> Result<(), String> {
    let mut sample = Placements::new(&input.nodes);
    for whole in [true, false] {
        sample
            .add_rows(as_table(&session.query(catalogue::sample_chunks(SAMPLE, whole)).await?)?)?;
    }

    let is_counted = |(key, (chunks, _)): (&PlacementKey, &(u64, String))| {
        let (current, _, state, _) = key;
        let width = plain::live_width(current, &input.up);
        let is_same_spread = |spread: &&Spread| {
            spread.state == *state && (spread.addresses, spread.replicas) == width
        };
        let unlisted = others.and_then(|others| others.groups.iter().find(is_same_spread));
        let listed = placements.groups.get(key).map_or(0, |(count, _)| *count);
        listed.saturating_add(unlisted.map_or(0, |it| it.chunks)) >= *chunks
    };

    let scanned_count = as_count(&session.query(catalogue::count_scanned_chunks()).await?);
    if scanned_count as u64 == total && sample.groups.iter().all(is_counted) {
        return Ok(());
    }
    Err("the server's count of the chunks differs from a sample".to_owned())
}

/// Whether an alias contains what looks like a volume prefix. If so, no such prefix is stripped
/// from the replicas' aliases.
fn has_volume_prefix(node: &NodeSpec) -> bool {
    let mut parts = node.alias.as_str().split('P').skip(1);
    parts.any(|part| {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        rest.len() < part.len() && rest.starts_with('-')
    })
}

fn as_count(value: &Value) -> usize {
    value.integer().and_then(|count| usize::try_from(count).ok()).unwrap_or(0)
}

/// Converts the number of commas in a replica list to a replica count.
fn replicas_from_commas(commas: &Value) -> usize {
    as_count(commas).saturating_add(1).min(REPLICAS_MAX)
}

/// Chunk groups by state, address count and replica count; each with its placements, its chunks,
/// and an example path.
#[derive(Debug, Default)]
struct SpreadGroups(BTreeMap<(ChunkState, u32, u32), (usize, u64, String)>);

impl SpreadGroups {
    fn add(&mut self, table: &Table) -> Result<(), String> {
        for row in 0..table.rows {
            let key = (
                text_cell(table, "state", row)?.into(),
                int_cell(table, "addresses", row)?,
                int_cell(table, "live", row)?,
            );
            let (places, chunks): (usize, u64) =
                (int_cell(table, "places", row)?, int_cell(table, "chunks", row)?);
            self.add_group(key, places, chunks, text_cell(table, "example", row)?);
        }
        Ok(())
    }

    fn add_group(
        &mut self,
        key: (ChunkState, u32, u32),
        places: usize,
        chunks: u64,
        example: String,
    ) {
        let sum = self.0.entry(key).or_insert_with(|| (0, 0, example));
        sum.0 = sum.0.saturating_add(places);
        sum.1 = sum.1.saturating_add(chunks);
    }

    /// Returns the largest address count up to which all placements can be listed.
    fn max_listed_width(&self, places_max: usize) -> Option<u32> {
        let mut by_width: BTreeMap<u32, usize> = BTreeMap::new();
        for ((_, addresses, _), (places, ..)) in &self.0 {
            let sum = by_width.entry(*addresses).or_default();
            *sum = sum.saturating_add(*places);
        }
        let mut listed_count = 0_usize;
        let listable = by_width.into_iter().take_while(|(_, places)| {
            listed_count = listed_count.saturating_add(*places);
            listed_count <= places_max
        });
        listable.last().map(|(addresses, _)| addresses)
    }

    /// Returns the groups that span more addresses than `widest`, or all groups if it is `None`.
    fn into_unlisted(
        self,
        widest: Option<u32>,
        up: &[(NodeAlias, String)],
    ) -> Option<UnlistedChunks> {
        let unlisted =
            self.0.into_iter().filter(|((_, addresses, _), _)| Some(*addresses) > widest);
        let to_spread = |((state, addresses, replicas), (_, chunks, example))| Spread {
            state,
            addresses,
            replicas,
            chunks,
            example,
        };
        let groups: Vec<Spread> = unlisted.map(to_spread).collect();
        (!groups.is_empty()).then(|| UnlistedChunks { groups, nodes: up.to_vec() })
    }
}

/// How many times more chunks under construction are inspected than are listed.
const LOOKED_THROUGH: usize = 10;

/// The individual chunks that a scan lists, as in [`ChunkFacts`].
struct ChunkDetails {
    unsettled: Vec<UnsettledChunk>,
    truncated: bool,
    under_replicated: Option<UnderReplicatedChunks>,
}

/// Counts the replicas of single chunks.
struct Replicas<'a> {
    places: &'a Placements<'a>,
    up: BTreeSet<&'a NodeAlias>,
}

impl Replicas<'_> {
    /// Returns a chunk's replica count. Where the controller's number is not enough, the row lists
    /// the replicas.
    fn count_at(&self, rows: &Table, row: usize) -> Result<u32, String> {
        let reported_count = int_cell(rows, "replicaCount", row)?;
        let replica_list = text_cell(rows, "told", row)?;
        if replica_list.is_empty() {
            return Ok(reported_count);
        }
        let (current, _) =
            self.places.parse_replicas(&replica_list, int_cell(rows, "version", row)?)?;
        let live = current.iter().filter(|node| self.up.contains(node)).count();
        Ok(u32::try_from(live).map_or(reported_count, |live| live.min(reported_count)))
    }

    fn parse_unsettled(&self, value: &Value) -> Result<Vec<UnsettledChunk>, String> {
        let rows = as_table(value)?;
        let parse_row = |row| {
            Ok(UnsettledChunk {
                id: text_cell(rows, "id", row)?,
                path: text_cell(rows, "file", row)?,
                state: text_cell(rows, "state", row)?.into(),
                version: int_cell(rows, "version", row)?,
                replica_count: self.count_at(rows, row)?,
            })
        };
        (0..rows.rows).map(parse_row).collect()
    }
}

/// Fetches the unsettled and under-replicated chunks, at most `max` of each kind. `previous` is the
/// last scan's list.
async fn fetch_details(
    session: &mut ScanSession<'_>,
    placements: &Placements<'_>,
    input: &ScanInput,
    max: usize,
    previous: &[UnsettledChunk],
) -> Result<ChunkDetails, String> {
    let replicas =
        Replicas { places: placements, up: input.up.iter().map(|(node, _)| node).collect() };
    let filter = input.factor.map(|factor| ReplicaFilter { factor, down: down_data_nodes(input) });
    let limit = max.saturating_add(1);

    // Recovering chunks must not be truncated in favor of others.
    let mut unsettled =
        replicas.parse_unsettled(&session.query(catalogue::recovering_chunks(limit)).await?)?;
    let mut truncated = unsettled.len() > max;
    unsettled.truncate(max);

    let response = session.query(catalogue::incomplete_chunks(limit, filter.as_ref())).await?;
    let mut incomplete = replicas.parse_unsettled(&response)?;
    let mut lists_all_under_replicated = true;
    if incomplete.len() > max {
        // There are too many. Query the under-replicated and the constructing chunks separately.
        truncated = true;
        incomplete = match &filter {
            Some(filter) => replicas.parse_unsettled(
                &session.query(catalogue::under_replicated_chunks(limit, filter)).await?,
            )?,
            None => Vec::new(),
        };
        lists_all_under_replicated = incomplete.len() <= max;
        incomplete.truncate(max);

        let inspect_limit = limit.saturating_mul(LOOKED_THROUGH);
        let constructing =
            fetch_constructing(session, &replicas, &incomplete, inspect_limit).await?;
        incomplete.extend(longest_unchanged(previous, constructing, max));
    }

    let lacks_replicas = |chunk: &UnsettledChunk| {
        filter.as_ref().is_some_and(|filter| chunk.replica_count < filter.factor)
    };
    incomplete.retain(|chunk| chunk.state != ChunkState::Complete || lacks_replicas(chunk));

    let mut under_replicated = None;
    if let Some(filter) = &filter {
        let mut summary = summarize_under_replicated(&incomplete, filter.factor);
        if let Some(request) = &input.baseline {
            let comparison = baseline::compare(
                session,
                &replicas,
                filter,
                request,
                &input.baseline_dir,
                &mut summary,
            )
            .await;
            summary.comparison = Some(match comparison {
                Ok(comparison) => Observed::Known(comparison),
                Err(why) => Observed::Unknown(why),
            });
        } else if !lists_all_under_replicated {
            let response = session.query(catalogue::count_under_replicated(filter)).await?;
            let counts = as_table(&response)?;
            summary.chunks = int_cell(counts, "chunks", 0)?;
            summary.complete = int_cell(counts, "complete", 0)?;
        }
        under_replicated = Some(summary);
    }

    unsettled.extend(incomplete);
    Ok(ChunkDetails { unsettled, truncated, under_replicated })
}

/// Fetches up to `limit` constructing chunks, and drops those that are `listed` already.
async fn fetch_constructing(
    session: &mut ScanSession<'_>,
    replicas: &Replicas<'_>,
    listed: &[UnsettledChunk],
    limit: usize,
) -> Result<Vec<UnsettledChunk>, String> {
    let response = session.query(catalogue::constructing_chunks(limit)).await?;
    let listed_ids: BTreeSet<&str> = listed.iter().map(|chunk| chunk.id.as_str()).collect();
    let mut constructing = replicas.parse_unsettled(&response)?;
    constructing.retain(|chunk| !listed_ids.contains(chunk.id.as_str()));
    Ok(constructing)
}

/// Counts those of `chunks` that have fewer than `factor` replicas.
fn summarize_under_replicated(chunks: &[UnsettledChunk], factor: u32) -> UnderReplicatedChunks {
    let short_chunks: Vec<&UnsettledChunk> =
        chunks.iter().filter(|chunk| chunk.replica_count < factor).collect();
    let complete = short_chunks.iter().filter(|chunk| chunk.state == ChunkState::Complete).count();
    UnderReplicatedChunks {
        chunks: short_chunks.len() as u64,
        complete: complete as u64,
        example: short_chunks.first().map(|chunk| chunk.path.clone()).unwrap_or_default(),
        comparison: None,
    }
}

fn down_data_nodes(input: &ScanInput) -> Vec<NodeAlias> {
    let is_up = |alias: &NodeAlias| input.up.iter().any(|(node, _)| node == alias);
    let data_nodes = input.nodes.iter().filter(|node| node.role == NodeRole::DataNode);
    data_nodes.map(|node| &node.alias).filter(|alias| !is_up(alias)).cloned().collect()
}

/// Selects the chunks under construction to list if there are too many. Those listed before and
/// unchanged since come first, so a stuck chunk stays listed while others rotate out.
fn longest_unchanged(
    previous: &[UnsettledChunk],
    mut chunks: Vec<UnsettledChunk>,
    max: usize,
) -> Vec<UnsettledChunk> {
    let previous_versions: HashMap<&str, i64> =
        previous.iter().map(|chunk| (chunk.id.as_str(), chunk.version)).collect();
    chunks.sort_by_key(|chunk| previous_versions.get(chunk.id.as_str()) != Some(&chunk.version));
    chunks.truncate(max);
    chunks
}

/// Returns the unsettled chunks of the last scan, if its list was truncated.
fn previous_unsettled(facts: Option<&Result<ChunkFacts, String>>) -> Vec<UnsettledChunk> {
    let facts = facts.and_then(|facts| facts.as_ref().ok()).filter(|facts| facts.truncated);
    facts.map(|facts| facts.unsettled.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
