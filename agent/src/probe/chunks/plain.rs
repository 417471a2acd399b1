//! The fallback scan: fetches the raw rows, page by page, and does all parsing and counting here.
//!
//! It is slower than counting on the server, but needs no string function there. If even its scripts are refused, it
//! calls the function directly, which works up to the size limit of one reply.

use std::collections::BTreeSet;

use grayfin_types::{
    NodeAlias,
    cluster::{ChunkFacts, UnderReplicatedChunks, UnsettledChunk},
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

pub(super) async fn scan(
    session: &mut ScanSession<'_>,
    wanted: &ScanInput,
    bounds: &Bounds,
    before: &[UnsettledChunk],
) -> Result<ChunkFacts, String> {
    let mut tally = Tally::new(wanted, bounds);
    if let Err(reason) = add_pages(session, &mut tally).await {
        if session.is_hopeless {
            return Err(reason);
        }
        tally = Tally::new(wanted, bounds);
        let answer =
            session.lease.call_function(&GET_CLUSTER_CHUNKS_STATUS, &[], &session.call).await;
        tally.add(as_table(&answer.map_err(|error| session.record_failure(&error))?)?)?;
    }
    Ok(tally.finish(before).await)
}

async fn add_pages(session: &mut ScanSession<'_>, tally: &mut Tally<'_>) -> Result<(), String> {
    let rows = session.query(catalogue::fetch_plain_chunks()).await?.integer();
    let rows = rows.and_then(|rows| usize::try_from(rows).ok());
    for from in (0..rows.unwrap_or(0)).step_by(PAGE) {
        tally
            .add(as_table(&session.query(catalogue::plain_chunks(&(from..from + PAGE))).await?)?)?;
    }
    if rows.map(|rows| rows as u64) == Some(tally.places.total) {
        return Ok(());
    }
    Err("the pages of the chunk table do not add up".to_owned())
}

/// Returns the number of distinct addresses, and of nodes, that are up among `nodes`.
pub(super) fn live_width(nodes: &[NodeAlias], up: &[(NodeAlias, String)]) -> (u32, u32) {
    let address = |node: &NodeAlias| up.iter().find(|(it, _)| it == node).map(|(_, at)| at);
    let live: Vec<&String> = nodes.iter().filter_map(address).collect();
    let addresses: BTreeSet<&&String> = live.iter().collect();
    let small = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    (small(addresses.len()), small(live.len()))
}

/// Running totals of the rows read so far.
struct Tally<'a> {
    wanted: &'a ScanInput,
    bounds: &'a Bounds,
    up: BTreeSet<&'a NodeAlias>,
    places: Placements<'a>,
    recovering: Vec<UnsettledChunk>,
    /// The first under-replicated chunks.
    lacking: Vec<UnsettledChunk>,
    /// The first other chunks that are not complete.
    constructing: Vec<UnsettledChunk>,
    short: UnderReplicatedChunks,
    /// All under-replicated chunks, if a baseline is requested.
    entries: Result<Vec<BaselineEntry>, String>,
}

impl<'a> Tally<'a> {
    fn new(wanted: &'a ScanInput, bounds: &'a Bounds) -> Self {
        Self {
            wanted,
            bounds,
            up: wanted.up.iter().map(|(node, _)| node).collect(),
            places: Placements::new(&wanted.nodes),
            recovering: Vec::new(),
            lacking: Vec::new(),
            constructing: Vec::new(),
            short: UnderReplicatedChunks {
                chunks: 0,
                complete: 0,
                example: String::new(),
                list: None,
            },
            entries: Ok(Vec::new()),
        }
    }

    fn add(&mut self, rows: &Table) -> Result<(), String> {
        for at in 0..rows.rows {
            let (state, path) = (text_cell(rows, "state", at)?, text_cell(rows, "file", at)?);
            let (version, counted) =
                (int_cell(rows, "version", at)?, int_cell(rows, "replicaCount", at)?);
            let (current, stale) =
                self.places.parse_replicas(&text_cell(rows, "replicas", at)?, version)?;
            let live = current.iter().filter(|node| self.up.contains(node)).count();
            // While a chunk is written its replicas differ, so only the controller's number counts then.
            let replica_count = match state.as_str() {
                "COMPLETE" => u32::try_from(live).map_or(counted, |live| live.min(counted)),
                _ => counted,
            };
            let (id, example) = (text_cell(rows, "chunkId", at)?, path.clone());
            self.places.add(current, stale, state.clone(), counted, 1, example);
            self.record_chunk(UnsettledChunk { id, path, state, version, replica_count });
        }
        Ok(())
    }

    /// Records a chunk unless it is settled. Each list holds one more than is reported, to detect truncation.
    fn record_chunk(&mut self, chunk: UnsettledChunk) {
        let (limit, is_complete) =
            (self.bounds.unsettled.saturating_add(1), chunk.state == "COMPLETE");
        let (list, limit) = if chunk.state == "RECOVERING" {
            (&mut self.recovering, limit)
        } else if self.wanted.factor.is_some_and(|factor| chunk.replica_count < factor) {
            self.short.chunks += 1;
            self.short.complete += u64::from(is_complete);
            if let (Some(_), Ok(entries)) = (&self.wanted.list, &mut self.entries) {
                match BaselineEntry::new(&chunk.id, chunk.replica_count) {
                    Ok(entry) => entries.push(entry),
                    Err(why) => self.entries = Err(why),
                }
            }
            (&mut self.lacking, limit)
        } else if is_complete {
            return;
        } else {
            (&mut self.constructing, limit.saturating_mul(LOOKED_THROUGH))
        };
        if list.len() < limit {
            list.push(chunk);
        }
    }

    async fn finish(mut self, before: &[UnsettledChunk]) -> ChunkFacts {
        let (wanted, max) = (self.wanted, self.bounds.unsettled);
        self.short.example = self.lacking.first().map(|it| it.path.clone()).unwrap_or_default();
        if let (Some(list), Some(factor)) = (&wanted.list, wanted.factor) {
            let paths = self.lacking.iter().map(|chunk| (chunk.id.clone(), chunk.path.clone()));
            let paths: Vec<(String, String)> = paths.collect();
            self.short.list = Some(to_observed(match self.entries {
                Ok(all) => {
                    baseline::compare_entries(all, &paths, factor, list, &wanted.lists).await
                }
                Err(why) => Err(why),
            }));
        }
        let lists = [&self.recovering, &self.lacking, &self.constructing];
        let truncated = lists.iter().any(|list| list.len() > max);
        let first = |list: Vec<UnsettledChunk>| list.into_iter().take(max);
        let constructing = longest_unchanged(before, self.constructing, max);
        let unsettled = first(self.recovering).chain(first(self.lacking)).chain(constructing);

        let mut others = None;
        if self.places.groups.len() > self.bounds.places {
            let mut measured = SpreadGroups::default();
            for (key, (chunks, example)) in &self.places.groups {
                let (addresses, live) = live_width(&key.0, &wanted.up);
                measured.add_group((key.2.clone(), addresses, live), 1, *chunks, example.clone());
            }
            let widest = measured.max_listed_width(self.bounds.places);
            self.places.groups.retain(|key, _| Some(live_width(&key.0, &wanted.up).0) <= widest);
            others = measured.into_unlisted(widest, &wanted.up);
        }
        ChunkFacts {
            total: self.places.total,
            placements: self.places.finish(),
            others,
            unsettled: unsettled.collect(),
            truncated,
            short: wanted.factor.map(|_| self.short),
            ..ChunkFacts::default()
        }
    }
}
