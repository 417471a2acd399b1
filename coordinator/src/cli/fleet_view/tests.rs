//! The manual's page about fleets: its settings lead to the output that it shows, letter by letter.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use grayfin_coordinator_core::{
    Cmd, Response, StampedCmd, State, View, apply,
    fleet::{self, Candidate},
    state::{
        commands::Register,
        fleet::{CheckOutcome, FleetAction, FleetChangeRequest, FleetCmd},
    },
    view::AgentConnection,
};
use grayfin_types::{
    ClusterId, Generation, HostId, LedgerId,
    fleet::{ClusterInfo, RolloutOptions},
};
use jiff::tz::TimeZone;

use super::{FleetLayout, ROWS_EACH, render_status};
use crate::{
    cli::{output::WIDTH, tests::fleets::halted, text::Text, windows},
    fleet::file,
    windows::{all_open_windows, to_epoch_ms},
};

const MANUAL: &str = include_str!("../../../../docs/operate/fleets.md");

const CLUSTERS: [(&str, usize); 3] = [("research", 3), ("trade", 5), ("trade-dr", 3)];

/// A Monday, ten o'clock in Shanghai.
const NOW: &str = "2026-12-21T02:00:00Z";

fn ms(text: &str) -> u64 {
    to_epoch_ms(text.parse().unwrap())
}

fn zone() -> TimeZone {
    TimeZone::get("Asia/Shanghai").unwrap()
}

/// Checks that the manual shows a command with just this output.
fn shows(command: &str, text: &Text) {
    let shown = format!("```\n$ grayfin {command}\n{}```\n", text.render(false));
    assert!(MANUAL.contains(&shown), "the manual does not show this:\n{shown}");
}

/// Clusters whose host agents are all connected, with the manual's settings and its freeze.
fn site() -> (State, View) {
    let (mut state, mut view) = (State::default(), View::default());
    let mut commands = Vec::new();
    for (cluster, hosts) in CLUSTERS {
        for number in 1..=hosts {
            let host = HostId::new(format!("{cluster}-{number}")).unwrap();
            let ledger_id = LedgerId::new(host.as_str()).unwrap();
            let fences = BTreeMap::new();
            let connection =
                AgentConnection { session: 1, since_ms: 0, ledger_id: ledger_id.clone(), fences };
            view.on_connected(&host, connection);
            commands.push(Cmd::Register(Register {
                host,
                clusters: BTreeSet::from([ClusterId::new(cluster).unwrap()]),
                generation: Generation(1),
                ledger_id,
                ledger_position: 1,
                history: None,
                agent_version: "0.1.0".to_owned(),
                last_orders: BTreeMap::new(),
                ledger: None,
            }));
        }
    }
    let text = MANUAL.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let declared = file::parse(Path::new("fleet.toml"), text.unwrap()).unwrap();
    let freeze = FleetAction::Freeze {
        from_ms: ms("2026-12-26T16:00:00Z"),
        until_ms: ms("2027-01-03T16:00:00Z"),
        select: "env=prod".parse().unwrap(),
    };
    for (action, reason) in
        [(FleetAction::Declare { settings: Box::new(declared) }, ""), (freeze, "annual accounts")]
    {
        let (request_id, by) = (commands.len().to_string(), "ann".to_owned());
        let request = FleetChangeRequest { request_id, action, reason: reason.to_owned(), by };
        commands.push(Cmd::Fleet(FleetCmd::Request(request)));
    }
    for command in commands {
        let hasher = |bytes: &[u8]| bytes.len().to_string();
        let applied = apply(&mut state, &StampedCmd::new(ms(NOW), command), &hasher);
        let is_refused = matches!(applied.response, Response::Refused { .. });
        assert!(!is_refused && applied.violations.is_empty(), "{applied:?}");
    }
    view.fleet.wall_ms = ms(NOW);
    view.fleet.openings = all_open_windows(&state, NOW.parse().unwrap());
    (state, view)
}

#[test]
fn fleet_show_and_window_next_render_the_declared_settings() {
    let (state, view) = site();
    let mut shown = fleet::fleet_overview(&state, &view);
    shows("fleet show", &windows::draw_overview(&shown, &zone(), WIDTH));
    let trade: Vec<&ClusterInfo> =
        shown.clusters.iter().filter(|line| line.cluster.as_str() == "trade").collect();
    shows("window next trade", &windows::draw_windows(&trade, shown.at_ms, &zone(), WIDTH));
    // One that was misspelt has no host.
    (shown.clusters[2].hosts, shown.clusters[2].connected) = (0, 0);
    let text = windows::draw_overview(&shown, &zone(), WIDTH).render(false);
    assert!(text.contains("\ntrade-dr  none yet  env=prod,region=sz  "), "{text}");
}

#[test]
fn a_narrow_terminal_has_every_window() {
    let (state, view) = site();
    let shown = fleet::fleet_overview(&state, &view);
    let all: Vec<&ClusterInfo> = shown.clusters.iter().collect();
    let expected = "\
CLUSTER   WINDOW
research  always open
trade     no maintenance window is open; the next one that
          fits opens Sat 2026-12-26 18:00 (Asia/Shanghai)
trade-dr  no maintenance window is open; the next one that
          fits opens Sat 2026-12-26 08:00 (Asia/Shanghai)
times without a zone are in Asia/Shanghai
";
    let text = windows::draw_windows(&all, shown.at_ms, &zone(), 60);
    assert_eq!(text.render(false), expected);
}

#[test]
fn without_settings_the_command_is_named_that_brings_some() {
    let shown = fleet::fleet_overview(&State::default(), &View::default());
    let expected = "\
Nothing was declared yet: hosts may be taken down at any time. `grayfin fleet apply FILE` declares
labels, windows and strategies.

CLUSTER  HOSTS  LABELS  WINDOW
";
    assert_eq!(windows::draw_overview(&shown, &zone(), WIDTH).render(false), expected);
    let mut freezes = Text::default();
    windows::draw_freezes(&mut freezes, &shown.freezes, shown.at_ms, &zone(), WIDTH);
    assert_eq!(freezes.render(false), "There is no freeze.\n");
}

#[test]
fn the_plan_of_a_fleet_rollout_is_rendered() {
    let (state, view) = site();
    let strategy = fleet::find_strategy(state.fleet.settings(), "careful").unwrap();
    let candidates = CLUSTERS.map(|(cluster, hosts)| {
        let hosts_ms = vec![20 * 60_000; hosts];
        let found = CheckOutcome { supplied: true, hosts_ms, ..CheckOutcome::default() };
        (ClusterId::new(cluster).unwrap(), Candidate::Checked(found))
    });
    let target = "2.00.8.12".parse().unwrap();
    let named = ("careful", &strategy);
    let wished = (&target, &RolloutOptions::default());
    let planned = fleet::plan(&state, &view, named, wished, &BTreeMap::from(candidates));
    let text = super::render_plan(&planned, &zone(), WIDTH);
    shows("fleet plan --to 2.00.8.12 --strategy careful", &text);
}

#[test]
fn a_campaign_that_a_new_version_has_halted() {
    let layout = FleetLayout { width: WIDTH, rows_each: ROWS_EACH, later_ms: 0, zone: zone() };
    shows("fleet status", &render_status(&halted(), &layout));
}
