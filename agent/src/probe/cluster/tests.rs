//! What is made of the answers of controllers.

use std::collections::BTreeSet;

use jiff::civil::date;
use standin_lang::value::{Type, Value as StandinValue, Vector as StandinVector};

use super::{votes::Votes, *};
use crate::{
    ddb::{Data, DataType},
    host::config_files::NodeAddress,
    probe::{
        calendar::nearby_days,
        fake::{FakeBehaviour, PASSWORD},
        tests::Cluster,
    },
};

#[test]
fn a_leader_that_is_short_of_memory_is_spared() {
    let row = |used, max| PerfRow {
        spec: NodeAddress::parse("h:1:a").unwrap().to_spec(NodeRole::Controller),
        up: true,
        memory_used: Some(used),
        memory_max: Some(max),
        zone: String::new(),
    };
    assert!(memory_pressure(&row(81.0, 100.0)).unwrap().contains("`setMaxMemSize`"));
    assert!(memory_pressure(&row(79.0, 100.0)).is_none());
    assert!(memory_pressure(&row(79.0, 0.0)).is_none());
}

fn table(state: Vector) -> Table {
    let columns = vec![
        ("host".to_owned(), Vector::text(["10.0.0.1", "10.0.0.2"])),
        ("port".to_owned(), Vector::int(vec![8920, 8922])),
        ("mode".to_owned(), Vector::int(vec![2, 0])),
        ("state".to_owned(), state),
        ("name".to_owned(), Vector::text(["c1", "n2"])),
        ("memoryUsed".to_owned(), Vector::long(vec![500, 1])),
    ];
    Table { rows: 2, columns }
}

#[test]
fn the_state_is_read_as_number_and_as_yes_or_no() {
    let yes = Vector { kind: DataType::Bool, data: Data::Whole(vec![1, i64::MIN]) };
    for state in [Vector::int(vec![1, 0]), yes] {
        let table = table(state);
        let rows: Vec<PerfRow> =
            (0..2).map(|at| parse_perf_row(&table, at, &[]).unwrap()).collect();
        assert_eq!(rows[0].spec.role, NodeRole::Controller);
        assert_eq!((rows[0].up, rows[1].up), (true, false));
        assert_eq!((rows[0].memory_used, rows[0].memory_max), (Some(500.0), None));
    }
    let mut odd = table(Vector::int(vec![1, 1]));
    odd.columns[2].1 = Vector::int(vec![9, 0]);
    assert!(parse_perf_row(&odd, 0, &[]).unwrap_err().contains("`mode`"));
}

#[test]
fn raft_groups_are_read_once_each() {
    let text = "streamingRaftGroups=2:n1:n2:n3,3:n2:n3:n4\nn1.streamingRaftGroups=2:n1:n2:n3\n\
            MVCCTableRaftGroups=5:n1:n2:n3\n";
    let groups = parse_raft_groups(&Properties::parse("c", text).unwrap()).unwrap();
    let shown: Vec<String> =
        groups.iter().map(|g| format!("{} {} {}", g.kind, g.id, g.members.len())).collect();
    assert_eq!(shown, ["streaming 2 3", "streaming 3 3", "mvcc 5 3"]);
    let bad = Properties::parse("c", "streamingRaftGroups=2\n").unwrap();
    assert!(parse_raft_groups(&bad).unwrap_err().contains("names no member"));
}

#[test]
fn a_line_that_is_no_setting_hides_no_raft_group() {
    let groups = "streamingRaftGroups=2:n1:n2:n3\n";
    let cfg = parse_cluster_cfg(format!("==== old disks ====\n{groups}maxMemSize 8")).unwrap();
    assert_eq!(parse_raft_groups(&cfg).unwrap().len(), 1);
    let why = parse_cluster_cfg(format!("{groups}mvccTableRaftGroups 5:n1:n2:n3")).unwrap_err();
    assert!(why.contains("line 2"), "{why}");
}

fn controller(alias: &str) -> NodeSpec {
    NodeAddress::parse(&format!("h:1:{alias}")).unwrap().to_spec(NodeRole::Controller)
}

#[test]
fn a_listed_node_that_the_leader_does_not_know_is_not_up() {
    let data = |alias: &str| {
        NodeAddress::parse(&format!("h:2:{alias}")).unwrap().to_spec(NodeRole::DataNode)
    };
    let row = |spec: NodeSpec, up| PerfRow {
        spec,
        up,
        memory_used: None,
        memory_max: None,
        zone: String::new(),
    };
    let mut from = LeaderView::unknown("x");
    assert!(merge_node_lists(&from).known().is_none());
    from.nodes = Observed::Known(vec![row(controller("a"), true), row(data("n1"), true)]);
    assert_eq!(merge_node_lists(&from).known().unwrap().len(), 2);
    from.listed = Observed::Known(vec![controller("a"), controller("b"), data("n2")]);
    let nodes = merge_node_lists(&from);
    let shown: Vec<(&str, Option<bool>)> =
        nodes.known().unwrap().iter().map(|(s, up)| (s.alias.as_str(), *up)).collect();
    let expected = [("a", Some(true)), ("b", None), ("n2", Some(false)), ("n1", Some(true))];
    assert_eq!(shown, expected);
}

fn votes(said: &[(&str, Option<&str>)]) -> Votes {
    let vote = |name: &Option<&str>| {
        name.map_or_else(|| Err("timeout".to_owned()), |name| Ok(NodeAlias::new(name).unwrap()))
    };
    Votes { all: said.iter().map(|(from, name)| (controller(from), vote(name))).collect() }
}

#[test]
fn a_leader_needs_a_majority_of_the_configured_controllers() {
    let two = votes(&[("a", Some("b")), ("b", Some("b")), ("c", None)]);
    assert_eq!(two.leader(3), Observed::Known(NodeAlias::new("b").unwrap()));
    assert!(two.leader(4).why_unknown().is_some(), "half is no majority");
    let split = votes(&[("a", Some("a")), ("b", Some("b")), ("c", None)]);
    let why = split.leader(3);
    let why = why.why_unknown().unwrap();
    assert!(why.contains("`a` names `a`") && why.contains("`c`: timeout"), "{why}");
    assert!(votes(&[]).leader(0).why_unknown().is_some());
}

#[test]
fn days_are_taken_from_the_last_december_to_the_end_of_the_next_year() {
    // 2025-11-28, 2025-12-01, 2026-12-31, 2027-12-31, 2028-01-03, and what is no day.
    let days = vec![20_420, 20_423, 20_818, 21_183, 21_186, i32::MIN, i32::MAX];
    let days = Vector { kind: DataType::Date, ..Vector::int(days) };
    let near: Vec<String> = nearby_days(&days, date(2026, 1, 1)).into_iter().collect();
    assert_eq!(near, ["2025-12-01", "2026-12-31", "2027-12-31"]);
}

#[tokio::test]
async fn a_data_node_tells_the_calendar_and_nothing_that_it_refuses_is_a_problem() {
    let cluster = Cluster::start(PASSWORD).await;
    let today = jiff::ZonedDateTime::now().date();
    let since_1970 = i64::from((today - date(1970, 1, 1)).get_days());
    let act = |act: FakeBehaviour| {
        cluster.data.iter().for_each(|node| node.set_behaviour("getMarketCalendar", act.clone()));
    };
    let days = StandinVector::integers(Type::Date, [Some(since_1970)]);
    act(FakeBehaviour::Value(StandinValue::from(days)));
    let told = cluster.prober.trading_days("XSHG").await;
    assert_eq!(told, Observed::Known(BTreeSet::from([today.to_string()])));
    for (text, expected) in [
        ("Can't recognize function name getMarketCalendar", "has no trading calendars"),
        ("No permission to execute getMarketCalendar", "the account `probe` may not call"),
        ("The market XSHG does not exist", "The market XSHG does not exist"),
    ] {
        act(FakeBehaviour::Error(text.to_owned()));
        let told = cluster.prober.trading_days("XSHG").await;
        assert!(told.why_unknown().is_some_and(|why| why.contains(expected)), "{told:?}");
        assert_eq!(cluster.prober.pool().credentials().problems(), []);
    }
}
