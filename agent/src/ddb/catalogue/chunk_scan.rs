//! The scripts of a chunk scan. They run one after the other in one session.
//!
//! The chunk table is built once. Only a handful of plain string functions touch each of ten
//! million chunks: they determine whether all replicas are current, and group the chunks by
//! placement. Everything else works on the groups. If these are too many to send, the nodes'
//! addresses are looked up in them, and only groups with few addresses are sent; the others are
//! counted by their number of addresses.
//!
//! A controller writes replicas as `alias:version:corrupt`, newer ones add
//! `:inResolution:time:volume`; the number of fields is detected from the table itself. Some
//! versions put a volume's number in front of the alias.
//!
//! How `regexReplace` advances from one match to the next is not documented. So no pattern has `^`
//! or can match the empty string: the start of a text is marked with `@`, which no alias contains.

use std::collections::BTreeMap;

use grayfin_types::NodeAlias;

use crate::ddb::catalogue::{GET_CLUSTER_CHUNKS_STATUS, Script};

/// The most replicas per chunk that one comparison recognizes as all current; more are checked
/// individually.
const REPLICAS_MAX: usize = 6;

/// Pads a list of aliases. No alias contains this character.
const NO_NODE: &str = "?";

fn scan_script(source: impl Into<String>) -> Script {
    Script::new(&GET_CLUSTER_CHUNKS_STATUS, &[], source)
}

/// The session variables that hold grouped chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkGroups {
    /// All replicas are current.
    Whole,
    /// Some replicas are not current. The columns `c1`, `c2`, … flag which ones are.
    Uneven {
        /// The number of flagged replicas per chunk.
        replicas: usize,
    },
}

impl ChunkGroups {
    const fn table_name(self) -> &'static str {
        match self {
            Self::Whole => "grayfin_e",
            Self::Uneven { .. } => "grayfin_u",
        }
    }

    /// How many replicas of each chunk have a flag column.
    pub const fn flag_count(self) -> usize {
        match self {
            Self::Whole => 0,
            Self::Uneven { replicas } => replicas,
        }
    }

    /// The columns that flag current replicas, each preceded by a comma.
    fn flag_columns(self) -> String {
        (1..=self.flag_count()).map(|index| format!(", c{index}")).collect()
    }
}

/// Stores the chunk table in a session variable, which lives as long as the connection. Set
/// `volumes` if a volume number prefix can be distinguished from the alias.
pub fn fetch_chunks(volumes: bool) -> Script {
    let strip_pattern = if volumes { ":[^,]*|P[0-9]+-" } else { ":[^,]*" };
    scan_script(format!(
        "grayfin_c = select chunkId, file, version, state, replicaCount, replicas, \
         regexReplace(replicas, \"{strip_pattern}\", \"\") as place from getClusterChunksStatus()"
    ))
}

/// One `replicas` value, to detect its format.
pub fn sample_replicas() -> Script {
    scan_script("exec top 1 replicas from grayfin_c where replicas != \"\"")
}

/// The value of the `corrupt` field for an intact replica, in the sample's format.
fn not_corrupt_literal(sample: &str) -> &'static str {
    let first = sample.split(',').next().unwrap_or_default();
    let corrupt = first.split(':').nth(2).unwrap_or_default();
    if matches!(corrupt, "false" | "true") { "false" } else { "0" }
}

/// Normalizes each chunk's replicas to `|version:corrupt|version:corrupt;` and records whether all
/// are current.
///
/// In the script, `held` is that text, `one` is the text of one current replica, and `whole` is 1
/// if `held` only repeats `one`. `sample` is a `replicas` value that shows the server's format.
pub fn split_replicas(sample: &str) -> Script {
    let first = sample.split(',').next().unwrap_or_default();
    let extra_fields = first.split(':').count().saturating_sub(3);
    let not_corrupt = not_corrupt_literal(sample);
    // What follows the third field of an entry, up to the comma.
    let tail =
        if extra_fields == 0 { ",".to_owned() } else { format!("(:[^:,]*){{{extra_fields}}},") };

    let mut comparisons = Vec::new();
    let mut expected = "one".to_owned();
    for _ in 0..REPLICAS_MAX {
        comparisons.push(format!("(held == ({expected} + \";\"))"));
        expected.push_str(" + one");
    }

    let columns = "chunkId, file, version, state, replicaCount, replicas, place";
    scan_script(format!(
        "grayfin_s = select {columns}, regexReplace(\";\" + regexReplace(replicas + \",\", \
         \"{tail}\", \";\"), \";[^:;]*:\", \"|\") as held, \"|\" + string(version) + \
         \":{not_corrupt}\" as one from grayfin_c\ngrayfin_c = NULL\ngrayfin_s = select \
         {columns}, held, iif({}, 1, 0) as whole from grayfin_s",
        comparisons.join(" or ")
    ))
}

/// Groups the chunks whose replicas are all current by placement, and counts them.
pub fn group_current_chunks() -> Script {
    let table = ChunkGroups::Whole.table_name();
    scan_script(format!(
        "{table} = select count(*) as n, first(file) as example from grayfin_s where whole == 1 \
         group by state, replicaCount, place"
    ))
}

/// Counts the chunks that have a replica that is not current.
pub fn count_uneven_chunks() -> Script {
    scan_script("exec count(*) from grayfin_s where whole == 0")
}

/// Lists the chunks that have a replica that is not current.
pub fn uneven_chunks(limit: usize) -> Script {
    scan_script(format!(
        "select top {limit} file, state, version, replicaCount, replicas from grayfin_s where \
         whole == 0"
    ))
}

/// The number of commas in the longest replica list among the uneven chunks.
pub fn widest_uneven_chunk() -> Script {
    scan_script(
        "exec max(strlen(regexReplace(place, \"[^,]\", \"\"))) from grayfin_s where whole == 0",
    )
}

/// Groups the uneven chunks by placement and by which of their first `replicas` replicas are
/// current, and counts them.
///
/// A chunk is uneven if [`split_replicas`] set its `whole` to 0. Each pass of the script takes one
/// replica off `held`, and sets the column `c1`, `c2`, … to 1 if that replica is current.
pub fn group_uneven_chunks(replicas: usize, sample: &str) -> Script {
    let groups = ChunkGroups::Uneven { replicas };
    let table = groups.table_name();
    let not_corrupt = not_corrupt_literal(sample);
    let mut lines = vec![format!(
        "{table} = select file, state, replicaCount, place, regexReplace(\"@\" + held, \"@[|]?\", \
         \"\") as held, string(version) + \":{not_corrupt}\" as one from grayfin_s where whole == \
         0"
    )];

    for index in 1..=replicas {
        let earlier_flags = ChunkGroups::Uneven { replicas: index - 1 }.flag_columns();
        lines.push(format!(
            "{table} = select file, state, replicaCount, place{earlier_flags}, \
             iif(regexReplace(held, \"[|;].*\", \"\") == one, 1, 0) as c{index}, \
             regexReplace(\"@\" + held, \"@[^|;]*[|;]?\", \"\") as held, one from {table}"
        ));
    }

    lines.push(format!(
        "{table} = select count(*) as n, first(file) as example from {table} group by state, \
         replicaCount, place{}",
        groups.flag_columns()
    ));
    scan_script(lines.join("\n"))
}

pub fn count_groups(groups: ChunkGroups) -> Script {
    scan_script(format!("exec count(*) from {}", groups.table_name()))
}

/// The number of commas in the longest replica list among the groups.
pub fn widest_group(groups: ChunkGroups) -> Script {
    scan_script(format!(
        "exec max(strlen(regexReplace(place, \"[^,]\", \"\"))) from {}",
        groups.table_name()
    ))
}

/// Returns the nodes' quoted names, ordered by address, and the number of slots per address. Each
/// address is padded to that number, so a node's index identifies its address.
fn names_by_address(nodes: &[(NodeAlias, String)]) -> (Vec<String>, usize) {
    let mut by_address: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (alias, address) in nodes {
        by_address.entry(address).or_default().push(alias.as_str());
    }

    let slots = by_address.values().map(Vec::len).max().unwrap_or(1);
    let mut names = Vec::new();
    for aliases in by_address.values() {
        let padded = aliases.iter().copied().chain(std::iter::repeat(NO_NODE));
        names.extend(padded.take(slots).map(|alias| format!("\"{alias}\"")));
    }
    if names.is_empty() {
        names.push(format!("\"{NO_NODE}\""));
    }
    (names, slots)
}

/// Computes for each group how many current replicas are on these nodes, and at how many distinct
/// addresses. Only the first `replicas` replicas are considered.
pub fn measure_groups(
    groups: ChunkGroups,
    replicas: usize,
    nodes: &[(NodeAlias, String)],
) -> Script {
    let table = groups.table_name();
    let flags = groups.flag_columns();
    let (names, slots) = names_by_address(nodes);

    let mut lines = vec![format!("grayfin_n = [{}]", names.join(", "))];
    let mut address_columns = String::new();
    let mut rest = "place";
    for index in 1..=replicas {
        let current =
            if index <= groups.flag_count() { format!(" * c{index}") } else { String::new() };
        // The column `a{index}` numbers this replica's address from 1. It is 0 if the node is not
        // in the list, or the replica is not current.
        let address = format!(
            "(find(grayfin_n, regexReplace({rest}, \",.*\", \"\")) + {slots}) / {slots}{current}"
        );
        lines.push(format!(
            "{table} = select state, replicaCount, place, n, example{flags}{address_columns}, \
             {address} as a{index}, regexReplace(\"@\" + {rest}, \"@[^,]*,?\", \"\") as rest from \
             {table}"
        ));
        address_columns.push_str(&format!(", a{index}"));
        rest = "rest";
    }

    let live_terms = (1..=replicas).map(|index| format!("iif(a{index} > 0, 1, 0)"));
    let live_terms: Vec<String> = live_terms.collect();
    let distinct_term = |index: usize| {
        let others = (1..index).map(|earlier| format!(" and (a{index} != a{earlier})"));
        format!("iif((a{index} > 0){}, 1, 0)", others.collect::<String>())
    };
    let address_terms: Vec<String> = (1..=replicas).map(distinct_term).collect();
    lines.push(format!(
        "{table} = select state, replicaCount, place, n, example{flags}, {} as addresses, {} as \
         live from {table}",
        address_terms.join(" + "),
        live_terms.join(" + ")
    ));
    scan_script(lines.join("\n"))
}

/// Counts measured groups, and the chunks in them, by state, address count and live replica count.
pub fn count_measured(groups: ChunkGroups) -> Script {
    scan_script(format!(
        "select count(*) as places, sum(n) as chunks, first(example) as example from {} group by \
         state, addresses, live",
        groups.table_name()
    ))
}

/// Lists all groups, or those measured at up to `addresses` addresses.
pub fn list_groups(groups: ChunkGroups, addresses: Option<u32>) -> Script {
    let filter = addresses.map(|max| format!(" where addresses <= {max}")).unwrap_or_default();
    let table = groups.table_name();
    let flags = groups.flag_columns();
    scan_script(format!(
        "select state, replicaCount, place, n, example{flags} from {table}{filter}"
    ))
}

/// Selects the chunks that may be under-replicated.
#[derive(Debug, Clone)]
pub struct ReplicaFilter {
    /// The replication factor.
    pub factor: u32,
    /// The data nodes that are down: replicas there do not count.
    pub down: Vec<NodeAlias>,
}

impl ReplicaFilter {
    /// Also matches some chunks with enough replicas; each chunk's replica list decides.
    fn condition(&self) -> String {
        let mut condition = "whole == 0".to_owned();
        if !self.down.is_empty() {
            let down: Vec<&str> = self.down.iter().map(NodeAlias::as_str).collect();
            let alias_list = "(\",\" + place + \",\")";
            let without_down =
                format!("regexReplace({alias_list}, \",({}),\", \"\")", down.join("|"));
            condition = format!("{condition} or {alias_list} != {without_down}");
        }
        format!("(replicaCount < {} or (state == \"COMPLETE\" and ({condition})))", self.factor)
    }
}

/// The expression for a chunk's replica list where the count alone is inconclusive; empty for all
/// other chunks.
fn ambiguous_replicas_expr(filter: Option<&ReplicaFilter>) -> &'static str {
    if filter.is_some_and(|filter| !filter.down.is_empty()) {
        "iif(state != \"COMPLETE\", \"\", replicas)"
    } else {
        "iif(whole == 1 or state != \"COMPLETE\", \"\", replicas)"
    }
}

/// Lists chunks that are being recovered.
pub fn recovering_chunks(limit: usize) -> Script {
    list_chunks_where(limit, None, "state == \"RECOVERING\"")
}

/// Lists other chunks that are not complete, or may have too few replicas. Where the factor was
/// lowered once, old chunks keep more than new ones get.
pub fn incomplete_chunks(limit: usize, filter: Option<&ReplicaFilter>) -> Script {
    let condition = filter.map_or_else(
        || "state != \"COMPLETE\"".to_owned(),
        |filter| format!("(state != \"COMPLETE\" or {})", filter.condition()),
    );
    list_chunks_where(limit, filter, &format!("state != \"RECOVERING\" and {condition}"))
}

/// Lists chunks that may be under-replicated.
pub fn under_replicated_chunks(limit: usize, filter: &ReplicaFilter) -> Script {
    list_chunks_where(
        limit,
        Some(filter),
        &format!("state != \"RECOVERING\" and {}", filter.condition()),
    )
}

/// Lists chunks that are neither complete nor being recovered.
pub fn constructing_chunks(limit: usize) -> Script {
    list_chunks_where(limit, None, "state != \"RECOVERING\" and state != \"COMPLETE\"")
}

fn list_chunks_where(limit: usize, filter: Option<&ReplicaFilter>, condition: &str) -> Script {
    scan_script(format!(
        "select top {limit} string(chunkId) as id, file, state, version, replicaCount, {} as told \
         from grayfin_s where {condition}",
        ambiguous_replicas_expr(filter)
    ))
}

/// Counts chunks that may be under-replicated, and those of them that are complete.
pub fn count_under_replicated(filter: &ReplicaFilter) -> Script {
    scan_script(format!(
        "select count(*) as chunks, sum(iif(state == \"COMPLETE\", 1, 0)) as complete from \
         grayfin_s where state != \"RECOVERING\" and {}",
        filter.condition()
    ))
}

/// Stores the possibly under-replicated chunks in a session table, sorted by id.
pub fn sort_under_replicated(filter: &ReplicaFilter) -> Script {
    scan_script(format!(
        "grayfin_l = select string(chunkId) as id, file, version, replicaCount, \
         iif(state == \"COMPLETE\", 1, 0) as complete, {} as told \
         from grayfin_s where state != \"RECOVERING\" and {}\n\
         grayfin_l = select * from grayfin_l order by id",
        ambiguous_replicas_expr(Some(filter)),
        filter.condition()
    ))
}

/// Counts the rows of the sorted table.
pub fn count_sorted_chunks() -> Script {
    scan_script("exec count(*) from grayfin_l")
}

/// Returns one page of the sorted table.
pub fn sorted_chunks(rows: &std::ops::Range<usize>) -> Script {
    scan_script(format!(
        "select top {}:{} id, version, replicaCount, complete, told from grayfin_l",
        rows.start, rows.end
    ))
}

/// Returns the paths of the given chunks of the sorted table.
pub fn chunk_paths(ids: &[String]) -> Script {
    scan_script(format!("select id, file from grayfin_l where id in [\"{}\"]", ids.join("\", \"")))
}

/// Counts the chunks that the scan began with.
pub fn count_scanned_chunks() -> Script {
    scan_script("exec count(*) from grayfin_s")
}

/// Lists some chunks as the controller wrote them: either those that the scan considers fully
/// current, or the others.
pub fn sample_chunks(limit: usize, whole: bool) -> Script {
    let whole = u8::from(whole);
    scan_script(format!(
        "select top {limit} file, state, version, replicaCount, replicas from grayfin_s where \
         whole == {whole}"
    ))
}

/// Starts the plain scan: stores the chunk table unchanged, and returns its row count.
pub fn fetch_plain_chunks() -> Script {
    scan_script(
        "grayfin_p = select chunkId, file, version, state, replicaCount, replicas from getClusterChunksStatus()\n\
         exec count(*) from grayfin_p",
    )
}

/// Returns one page of the plain scan's table.
pub fn plain_chunks(rows: &std::ops::Range<usize>) -> Script {
    scan_script(format!(
        "select top {}:{} chunkId, file, version, state, replicaCount, replicas from grayfin_p",
        rows.start, rows.end
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grouping_follows_the_form_of_the_replicas() {
        let split = |sample: &str| split_replicas(sample).source().to_owned();
        assert!(split("node1:1:0,node2:1:0").contains("+ \",\", \",\", \";\")"));
        assert!(split("node1:2:0:false:7494976728710525:52").contains("\"(:[^:,]*){3},\""));
        assert!(split("").contains(":0\""));
        assert!(split("node1:2:false:false:74:5").contains("\":false\""));
        assert!(split("").contains("(held == (one + \";\")) or (held == (one + one + \";\"))"));
    }

    #[test]
    fn a_nodes_place_in_the_list_tells_its_address() {
        let node =
            |alias: &str, address: &str| (NodeAlias::new(alias).unwrap(), address.to_owned());
        let nodes = [node("n1", "b"), node("n2", "a"), node("n3", "b")];
        let script = measure_groups(ChunkGroups::Whole, 1, &nodes);
        assert!(script.source().starts_with("grayfin_n = [\"n2\", \"?\", \"n1\", \"n3\"]\n"));
        assert!(script.source().contains("+ 2) / 2 as a1"), "{}", script.source());
        assert!(
            measure_groups(ChunkGroups::Whole, 1, &[]).source().starts_with("grayfin_n = [\"?\"]")
        );
    }
}
