//! The fallback scan: fetches the raw rows, page by page, and does all parsing and counting here.
//!
//! It is slower than counting on the server, but needs no string function there. If even its
//! scripts are refused, it calls the function directly, which works up to the size limit of one
//! reply.

use std::collections::BTreeSet;

use grayfin_types::{
    ChunkState, NodeAlias,
    cluster::{ChunkFacts, UnderReplicatedChunks, UnlistedChunks, UnsettledChunk},
};

use crate::{
    ddb::{
        Table,
        catalogue::{self, GET_CLUSTER_CHUNKS_STATUS},
    },
    probe::{
        chunks::{
            Bounds, LOOKED_THROUGH, Placements, ScanInput, ScanSession, SpreadGroups, as_table,
            baseline::{self, BaselineEntry},
            int_cell, longest_unchanged, text_cell,
        },
        to_observed,
    },
};

/// Rows in one reply: some megabytes.
const PAGE: usize = if cfg!(test) { 50 } else { 20_000 };

/// Fetches every chunk's row and counts locally: in pages or, if that fails, in a single call.
pub(super) async fn scan(
    session: &mut ScanSession<'_>,
    input: &ScanInput,
    bounds: &Bounds,
    previous: &[UnsettledChunk],
) -> Result<ChunkFacts, String> {
    let mut tally = Tally::new(input, bounds);
    if let Err(reason) = add_pages(session, &mut tally).await {
        if session.is_hopeless {
            return Err(reason);
        }
        tally = Tally::new(input, bounds);
        let response =
            session.lease.call_function(&GET_CLUSTER_CHUNKS_STATUS, &[], &session.call).await;
        tally.add(as_table(&response.map_err(|error| session.record_failure(&error))?)?)?;
    }
    Ok(tally.finish(previous).await)
}

async fn add_pages(session: &mut ScanSession<'_>, tally: &mut Tally<'_>) -> Result<(), String> {
    let rows = session.query(catalogue::fetch_plain_chunks()).await?.integer();
    let rows = rows.and_then(|rows| usize::try_from(rows).ok());
    for offset in (0..rows.unwrap_or(0)).step_by(PAGE) {
        tally.add(as_table(
            &session.query(catalogue::plain_chunks(&(offset..offset + PAGE))).await?,
        )?)?;
    }
    if rows.map(|rows| rows as u64) == Some(tally.placements.total) {
        return Ok(());
    }
    Err("the pages of the chunk table do not add up".to_owned())
}

/// Returns the number of distinct addresses, and of nodes, that are up among `nodes`.
pub(super) fn live_width(nodes: &[NodeAlias], up: &[(NodeAlias, String)]) -> (u32, u32) {
    let address_of =
        |node: &NodeAlias| up.iter().find(|(alias, _)| alias == node).map(|(_, address)| address);
    let live: Vec<&String> = nodes.iter().filter_map(address_of).collect();
    let addresses: BTreeSet<&&String> = live.iter().collect();
    let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    (to_u32(addresses.len()), to_u32(live.len()))
}

/// Running totals of the rows read so far.
struct Tally<'a> {
    input: &'a ScanInput,
    bounds: &'a Bounds,
    up: BTreeSet<&'a NodeAlias>,
    placements: Placements<'a>,
    recovering: Vec<UnsettledChunk>,
    /// The first under-replicated chunks.
    under_replicated: Vec<UnsettledChunk>,
    /// The first other chunks that are not complete.
    constructing: Vec<UnsettledChunk>,
    under_replicated_counts: UnderReplicatedChunks,
    /// All under-replicated chunks, if a baseline is requested.
    entries: Result<Vec<BaselineEntry>, String>,
}

impl<'a> Tally<'a> {
    fn new(input: &'a ScanInput, bounds: &'a Bounds) -> Self {
        Self {
            input,
            bounds,
            up: input.up.iter().map(|(node, _)| node).collect(),
            placements: Placements::new(&input.nodes),
            recovering: Vec::new(),
            under_replicated: Vec::new(),
            constructing: Vec::new(),
            under_replicated_counts: UnderReplicatedChunks {
                chunks: 0,
                complete: 0,
                example: String::new(),
                comparison: None,
            },
            entries: Ok(Vec::new()),
        }
    }

    fn add(&mut self, rows: &Table) -> Result<(), String> {
        for row in 0..rows.rows {
            let state = text_cell(rows, "state", row)?;
            let path = text_cell(rows, "file", row)?;
            let version = int_cell(rows, "version", row)?;
            let reported_count = int_cell(rows, "replicaCount", row)?;
            let (current, stale) =
                self.placements.parse_replicas(&text_cell(rows, "replicas", row)?, version)?;

            let live = current.iter().filter(|node| self.up.contains(node)).count();
            // While a chunk is written its replicas differ, so only the controller's number counts
            // then.
            let replica_count = match state.as_str() {
                "COMPLETE" => {
                    u32::try_from(live).map_or(reported_count, |live| live.min(reported_count))
                }
                _ => reported_count,
            };

            let id = text_cell(rows, "chunkId", row)?;
            let example = path.clone();
            self.placements.add(current, stale, state.clone().into(), reported_count, 1, example);
            self.record_chunk(UnsettledChunk {
                id,
                path,
                state: state.into(),
                version,
                replica_count,
            });
        }
        Ok(())
    }

    /// Records a chunk unless it is settled. Each list holds one more than is reported, to detect
    /// truncation.
    fn record_chunk(&mut self, chunk: UnsettledChunk) {
        let limit = self.bounds.unsettled.saturating_add(1);
        let is_complete = chunk.state == ChunkState::Complete;
        let (list, limit) = if chunk.state == ChunkState::Recovering {
            (&mut self.recovering, limit)
        } else if self.input.factor.is_some_and(|factor| chunk.replica_count < factor) {
            self.count_under_replicated(&chunk);
            (&mut self.under_replicated, limit)
        } else if is_complete {
            return;
        } else {
            (&mut self.constructing, limit.saturating_mul(LOOKED_THROUGH))
        };

        if list.len() < limit {
            list.push(chunk);
        }
    }

    /// Counts a chunk in `short`, and adds it to the baseline's entries if those are requested.
    fn count_under_replicated(&mut self, chunk: &UnsettledChunk) {
        self.under_replicated_counts.chunks += 1;
        self.under_replicated_counts.complete += u64::from(chunk.state == ChunkState::Complete);
        let is_baseline_requested = self.input.baseline.is_some();
        if is_baseline_requested && let Ok(entries) = &mut self.entries {
            match BaselineEntry::new(&chunk.id, chunk.replica_count) {
                Ok(entry) => entries.push(entry),
                Err(why) => self.entries = Err(why),
            }
        }
    }

    /// Builds the facts: compares with the baseline if `input.list` requests it, truncates the
    /// lists, and summarizes the widest placements if there are too many to list.
    async fn finish(mut self, previous: &[UnsettledChunk]) -> ChunkFacts {
        let input = self.input;
        let max = self.bounds.unsettled;
        self.under_replicated_counts.example =
            self.under_replicated.first().map(|it| it.path.clone()).unwrap_or_default();
        if let (Some(list), Some(factor)) = (&input.baseline, input.factor) {
            let paths =
                self.under_replicated.iter().map(|chunk| (chunk.id.clone(), chunk.path.clone()));
            let paths: Vec<(String, String)> = paths.collect();
            self.under_replicated_counts.comparison = Some(to_observed(match self.entries {
                Ok(entries) => {
                    baseline::compare_entries(entries, &paths, factor, list, &input.baseline_dir)
                        .await
                }
                Err(why) => Err(why),
            }));
        }

        let lists = [&self.recovering, &self.under_replicated, &self.constructing];
        let truncated = lists.iter().any(|list| list.len() > max);
        let truncate = |list: Vec<UnsettledChunk>| list.into_iter().take(max);
        let constructing = longest_unchanged(previous, self.constructing, max);
        let unsettled =
            truncate(self.recovering).chain(truncate(self.under_replicated)).chain(constructing);

        let others = remove_widest(&mut self.placements, self.bounds.places, input);

        ChunkFacts {
            total: self.placements.total,
            placements: self.placements.finish(),
            others,
            unsettled: unsettled.collect(),
            truncated,
            under_replicated: input.factor.map(|_| self.under_replicated_counts),
            ..ChunkFacts::default()
        }
    }
}

/// If there are more than `max` placements, removes the widest, and returns a summary of those.
fn remove_widest(
    placements: &mut Placements<'_>,
    max: usize,
    input: &ScanInput,
) -> Option<UnlistedChunks> {
    if placements.groups.len() <= max {
        return None;
    }
    let mut spreads = SpreadGroups::default();
    for ((current, _, state, _), (chunks, example)) in &placements.groups {
        let (addresses, live) = live_width(current, &input.up);
        spreads.add_group((state.clone(), addresses, live), 1, *chunks, example.clone());
    }
    let widest = spreads.max_listed_width(max);
    placements.groups.retain(|(current, ..), _| {
        let (addresses, _) = live_width(current, &input.up);
        widest.is_some_and(|widest| addresses <= widest)
    });
    spreads.into_unlisted(widest, &input.up)
}
