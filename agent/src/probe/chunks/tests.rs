//! Scans of random chunk tables, by the stand-in's evaluator, against a plain look at each chunk.

use grayfin_types::RolloutId;
use standin_lang::{
    eval::RegexLoop,
    value::{Value as Cell, Vector as Column},
};

use super::*;
use crate::{
    ddb::Vector,
    host::config_files::NodeAddress,
    probe::{fake::PASSWORD, tests::Cluster},
};

fn nodes(aliases: &[&str]) -> Vec<NodeSpec> {
    let spec = |alias: &&str| {
        NodeAddress::parse(&format!("h:1:{alias}")).unwrap().to_spec(NodeRole::DataNode)
    };
    aliases.iter().map(spec).collect()
}

fn rows(rows: &[(&str, i64, &str)]) -> Table {
    let column = |texts: Vec<&str>| Vector::text(texts);
    let count = rows.len();
    Table {
        rows: count,
        columns: vec![
            ("file".into(), column(rows.iter().map(|_| "/db/1").collect())),
            ("state".into(), column(rows.iter().map(|r| r.0).collect())),
            ("version".into(), Vector::long(rows.iter().map(|r| r.1).collect())),
            ("replicaCount".into(), Vector::int(vec![2; count])),
            ("replicas".into(), column(rows.iter().map(|r| r.2).collect())),
        ],
    }
}

fn shown(placements: &[Placement]) -> Vec<String> {
    let words =
        |list: &[NodeAlias]| list.iter().map(NodeAlias::as_str).collect::<Vec<_>>().join("+");
    let one = |p: &Placement| {
        format!("{}/{} {} {}", words(&p.current_on), words(&p.stale_on), p.state, p.chunks)
    };
    placements.iter().map(one).collect()
}

#[test]
fn replicas_of_both_generations_are_judged_by_version_and_corruption() {
    let nodes = nodes(&["node1", "P2-node2", "node3"]);
    let mut found = Placements::new(&nodes);
    found
        .add_rows(&rows(&[
            ("COMPLETE", 3, "P1-node1:3:0,P2-node2:3:0"),
            ("COMPLETE", 4, "P2-node2:4:0:false:7494976728710525:52,node1:4:false:false:74:1"),
            ("RECOVERING", 5, "node1:4:0:false:1:1,node3:5:0:false:1:1"),
            ("COMPLETE", 5, "node1:5:1:false:1:1,node3:5:0:false:1:1"),
            ("COMPLETE", 5, ""),
            ("COMPLETE", 5, "gone7:5:0"),
        ]))
        .unwrap();
    assert_eq!(found.total, 6);
    assert_eq!(
        shown(&found.finish()),
        [
            "/ COMPLETE 1",
            "P2-node2+node1/ COMPLETE 2",
            "gone7/ COMPLETE 1",
            "node3/node1 COMPLETE 1",
            "node3/node1 RECOVERING 1",
        ]
    );
}

#[test]
fn a_strange_row_is_an_error_and_not_left_out() {
    let nodes = nodes(&["node1"]);
    let strange = rows(&[("COMPLETE", 3, "no alias:3:0")]);
    assert!(Placements::new(&nodes).add_rows(&strange).is_err());
    let mut lacking = rows(&[("COMPLETE", 3, "node1:3:0")]);
    lacking.columns.remove(2);
    assert!(Placements::new(&nodes).add_rows(&lacking).is_err());
    assert!(as_table(&Value::Nothing).is_err());
}

/// A small generator: the same seed gives the same run.
struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % sides
    }
}

/// One chunk: its replicas by node, and whether they are current.
struct Chunk {
    state: &'static str,
    replicas: Vec<(String, bool)>,
}

const HOSTS: usize = 5;

/// Two data nodes on each host.
fn node(host: usize, number: usize) -> String {
    format!("dn{host}-{number}")
}

fn random_chunks(dice: &mut Dice, uneven: usize) -> Vec<Chunk> {
    let one = |dice: &mut Dice| {
        let mut replicas: Vec<(String, bool)> = Vec::new();
        for _ in 0..1 + dice.roll(3) {
            let alias = node(dice.roll(HOSTS), dice.roll(2));
            if replicas.iter().all(|(known, _)| *known != alias) {
                replicas.push((alias, dice.roll(100) >= uneven));
            }
        }
        let state = if dice.roll(20) == 0 { "CONSTRUCTING" } else { "COMPLETE" };
        Chunk { state, replicas }
    };
    (0..20 + dice.roll(100)).map(|_| one(dice)).collect()
}

/// The forms in which versions write replicas.
#[derive(Debug, Clone, Copy)]
enum Form {
    Old,
    WithVolume,
    New,
    NewWithWords,
}

fn written(form: Form, version: usize, at: usize, (alias, current): &(String, bool)) -> String {
    // Not current is either outdated or corrupt.
    let outdated = !current && at.is_multiple_of(2);
    let version = if outdated { version - 1 } else { version };
    let corrupt = !current && !outdated;
    match form {
        Form::Old => format!("{alias}:{version}:{}", u8::from(corrupt)),
        Form::WithVolume => format!("P{}-{alias}:{version}:{}", at % 12 + 1, u8::from(corrupt)),
        Form::New => format!("{alias}:{version}:{}:false:74949767{at}:5", u8::from(corrupt)),
        Form::NewWithWords => format!("{alias}:{version}:{corrupt}:false:74949767{at}:5"),
    }
}

/// Ids in another order than the chunks.
fn id(at: usize) -> String {
    uuid::Uuid::from_u128((at as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_0c5b_97e5_a36b))
        .to_string()
}

fn list(rollout: u64, digest: Option<String>) -> BaselineRequest {
    BaselineRequest { rollout: RolloutId::new(format!("r{rollout}")).unwrap(), digest }
}

fn chunk_table(form: Form, chunks: &[Chunk]) -> Cell {
    let version = |at: usize| 3 + at % 5;
    let replicas = chunks.iter().enumerate().map(|(at, chunk)| {
        let all = chunk.replicas.iter().map(|one| written(form, version(at), at, one));
        all.collect::<Vec<_>>().join(",")
    });
    let count = |chunk: &Chunk| i32::try_from(chunk.replicas.len()).unwrap();
    let versions = (0..chunks.len()).map(|at| i32::try_from(version(at)).unwrap());
    Cell::table([
        ("chunkId", Column::strings((0..chunks.len()).map(id))),
        ("file", Column::strings((0..chunks.len()).map(|at| format!("/db/{at}")))),
        ("version", Column::ints(versions)),
        ("state", Column::strings(chunks.iter().map(|chunk| chunk.state))),
        ("replicas", Column::strings(replicas)),
        ("replicaCount", Column::ints(chunks.iter().map(count))),
    ])
    .unwrap()
}

/// A look at each chunk by itself: how many current replicas it has on these nodes.
fn kept(chunk: &Chunk, on: impl Fn(&str) -> bool) -> usize {
    chunk.replicas.iter().filter(|(alias, current)| *current && on(alias)).count()
}

#[tokio::test]
async fn a_grouped_scan_of_random_chunks_matches_judging_each_chunk() {
    assert_eq!(judge_random_tables(RegexLoop::All, None).await, SEEDS, "one table for each scan");
}

#[tokio::test]
async fn the_fast_scan_works_where_an_anchor_would_match_again() {
    assert_eq!(judge_random_tables(RegexLoop::AnchorRepeats, None).await, SEEDS);
}

#[tokio::test]
async fn a_scan_that_differs_from_its_sample_is_replaced_by_the_plain_one() {
    assert!(judge_random_tables(RegexLoop::FirstOnly, None).await > SEEDS);
}

#[tokio::test]
async fn chunks_are_scanned_without_patterns_and_even_without_scripts() {
    assert_eq!(judge_random_tables(RegexLoop::All, Some("regexReplace")).await, SEEDS);
    assert_eq!(judge_random_tables(RegexLoop::All, Some("select")).await, SEEDS);
}

const SEEDS: usize = 60;

/// Scans on a server with this loop, which refuses scripts with a word. Returns how often it built
/// its chunk table.
async fn judge_random_tables(regex_loop: RegexLoop, refused: Option<&'static str>) -> usize {
    let cluster = Cluster::start(PASSWORD).await;
    *cluster.controllers[1].regex_loop.lock().unwrap() = regex_loop;
    *cluster.controllers[1].refused_word.lock().unwrap() = refused;
    cluster.prober.pool().credentials().refresh();
    let leader = &cluster.controllers[1];
    let all: Vec<String> = (0..HOSTS).flat_map(|host| [node(host, 0), node(host, 1)]).collect();
    let aliases: Vec<&str> = all.iter().map(String::as_str).collect();
    let hosts: Vec<BTreeSet<NodeAlias>> = (0..HOSTS)
        .map(|host| [node(host, 0), node(host, 1)].map(|it| NodeAlias::new(it).unwrap()).into())
        .collect();
    let (mut complete, mut spread) = (0, 0);
    let lists = tempfile::tempdir().unwrap();
    for seed in 0..SEEDS as u64 {
        let mut dice = Dice(seed);
        let form = [Form::Old, Form::WithVolume, Form::New, Form::NewWithWords][dice.roll(4)];
        let uneven = [0, 5, 60][dice.roll(3)];
        let chunks = random_chunks(&mut dice, uneven);
        leader.set_reply("getClusterChunksStatus", chunk_table(form, &chunks));
        let down = (dice.roll(3) == 0).then(|| node(dice.roll(HOSTS), 0));
        let is_up = |alias: &str| Some(alias) != down.as_deref();
        let place = |alias: &&str| {
            let host = alias.split(['n', '-']).nth(1).unwrap();
            (NodeAlias::new(*alias).unwrap(), format!("10.0.0.{host}"))
        };
        let wanted = ScanInput {
            leader: leader.spec.clone(),
            factor: Some(2),
            nodes: nodes(&aliases),
            up: aliases.iter().filter(|alias| is_up(alias)).map(place).collect(),
            baseline: Some(list(seed, None)),
            baseline_dir: lists.path().to_owned(),
            spare: None,
            deadline: Duration::from_secs(20),
        };
        let places = [0, 5, 30, 10_000][dice.roll(4)];
        let bounds = Bounds { uneven: [0, 1_000][dice.roll(2)], unsettled: 3, places };
        let facts = scan(cluster.prober.pool(), &wanted, &bounds, &[]).await.unwrap();
        let what = format!("seed {seed} {form:?} {bounds:?} {facts:?}");

        assert_eq!(facts.total, u64::try_from(chunks.len()).unwrap(), "{what}");
        assert_eq!(facts.placed_count(), facts.total, "{what}");
        let alive = |alias: &NodeAlias| is_up(alias.as_str());
        let losses = facts.replica_losses(alive, &hosts);
        let least = facts.min_surviving_replicas(alive, &hosts);
        for ((own, loss), least) in hosts.iter().zip(losses).zip(least) {
            let elsewhere =
                |alias: &str| is_up(alias) && !own.iter().any(|it| it.as_str() == alias);
            let plain = chunks.iter().map(|chunk| kept(chunk, elsewhere));
            let worst = plain.min();
            let lost = worst == Some(0);
            if loss.unsure.is_none() {
                assert_eq!(!loss.lost.is_empty(), lost, "{own:?}: {what}");
            }
            if facts.others.is_none() {
                assert!(loss.unsure.is_none() && least == worst, "{own:?}: {what}");
                complete += 1;
            } else {
                assert!(least <= worst, "{own:?}: {what}");
                spread += 1;
            }
        }
        let short = chunks.iter().filter(|c| c.state == "COMPLETE" && kept(c, is_up) < 2).count();
        let found = facts.count_under_replicated(2, alive).unwrap().0;
        assert_eq!(found, u64::try_from(short).unwrap(), "{what}");
        let told = facts.under_replicated.as_ref().unwrap();
        assert_eq!(told.complete, found, "{what}");
        let compared = told.comparison.as_ref().unwrap().known().unwrap();
        assert_eq!((compared.baseline.chunks, compared.fewer), (told.chunks, 0), "{what}");
        assert!(leader.unmodelled.lock().unwrap().is_empty(), "{:?}", leader.unmodelled);
    }
    assert!(complete > 50 && spread > 50, "{complete} {spread}");
    leader.call_count("getClusterChunksStatus")
}
