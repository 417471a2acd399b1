//! What raises no alarm, what raises a second one, and how the duty ends.

use grayfin_coordinator_core::{health::review_mute, state::commands::ControlAction};
use grayfin_types::{
    Code, events::EventBody, health::HealthLevel, host::Problem, reason::Observed,
    rollout::RolloutState,
};

use super::site::{HealthSite, Loss, Situation};
use crate::support::{
    model::{alias, cluster, host, neighbour},
    typing::type_command,
};

#[test]
fn a_successful_rollout_with_an_election_notifies_only_its_end() {
    let mut site = HealthSite::new(Situation::Ended);
    site.wait_minutes(20);
    assert_eq!((site.world.model.elections, site.notifications().count()), (1, 1));
}

#[test]
fn a_new_leader_that_has_not_heard_from_the_nodes_yet_is_no_outage() {
    let mut site = HealthSite::new(Situation::Staging);
    site.world.look_ms = 1_000;
    while site.world.rollout_state() != Some(RolloutState::Succeeded) {
        site.wait(1);
        let (impact, screen) = (site.world.impact(), site.world.screen());
        assert!(!impact.urgent && !impact.serves.contains("may be unavailable"), "{impact:?}");
        assert!(screen.hosts.iter().all(|it| !it.step.contains("is down")), "{screen:?}");
    }
    assert_eq!(site.world.model.elections, 1);
}

#[test]
fn a_new_leader_makes_no_check_ask_for_a_node_to_be_started() {
    let mut site = HealthSite::new(Situation::Soak);
    site.wait(20);
    site.world.look_ms = 1_000;
    site.world.model.leader = None;
    site.world.model.elect_at = Some(site.world.now_ms + 8_000);
    for _ in 0..30 {
        site.wait(1);
        let waits = site.world.screen().waits;
        assert!(waits.iter().all(|it| it.code != Code::NodeDown), "{waits:?}");
    }
}

#[test]
fn a_host_that_has_started_between_two_probes_is_not_called_cut_off() {
    for offset_s in 0..5 {
        let mut site = HealthSite::new(Situation::Staging);
        site.world.until_at_work(2);
        site.agent(2).stalls = true;
        site.wait(offset_s);
        site.agent(2).stalls = false;
        for _ in 0..30 {
            site.wait(1);
            let impact = site.world.impact();
            assert!(!impact.serves.contains("cut off"), "{impact:?}");
        }
    }
}

#[test]
fn an_election_and_restarts_of_grayfin_raise_no_alarm() {
    for situation in
        [Situation::Stopping, Situation::Pause, Situation::BetweenWindows, Situation::LeftDown]
    {
        let mut site = HealthSite::new(situation);
        site.world.model.leader = None;
        site.world.model.elect_at = Some(site.world.now_ms + 16_000);
        site.wait(30);

        for (loss, seconds) in [(Loss::OneAgent, 20), (Loss::AllAgents, 50)] {
            site.lose(loss, &host(2));
            if loss == Loss::AllAgents {
                site.world.restart_coordinator();
            }
            site.wait(seconds);
            site.mend();
            site.wait(40);
        }
        assert_eq!(site.alarms(), 0, "{situation:?}");
    }
}

fn announce_reboot() -> HealthSite {
    let mut site = HealthSite::new(Situation::Pause);
    site.world.tamper = |facts| {
        let reboot = Problem {
            code: Code::OtherTool,
            subject: "shutdown".to_owned(),
            detail: "a reboot is planned".to_owned(),
        };
        facts.other_tools.extend((facts.host == host(3)).then_some(reboot));
    };
    site.wait(10);
    site
}

#[test]
fn an_announced_reboot_is_expected_until_its_deadline_and_excuses_no_crash() {
    let mut site = announce_reboot();
    site.lose(Loss::Machine, &host(3));
    site.wait_minutes(14);
    assert_eq!(site.alarms(), 0);
    site.wait_minutes(3);
    assert_eq!(site.alarms(), 1);

    let mut site = announce_reboot();
    site.lose(Loss::Node, &host(3));
    site.wait(60);
    assert_eq!(site.alarms(), 1);
}

#[test]
fn an_outage_after_a_lost_node_is_notified_and_so_is_the_end_of_each() {
    let mut site = HealthSite::new(Situation::Pause);
    for (node, is_up, words) in [
        ("node3", false, "needs you now: node3"),
        ("node1", false, "needs you now: chunks"),
        ("node1", true, "serves again, but still needs you: node3"),
        ("node3", true, "has ended"),
    ] {
        site.world.state.notifications.pending.clear();
        site.world.model.set_up(&alias(node), is_up, site.world.now_ms);
        site.wait(80);
        site.world.restart_coordinator();
        site.wait(80);

        let notifications = Vec::from_iter(site.notifications());
        assert!(
            notifications.len() == 1 && notifications[0].text.contains(words),
            "{notifications:?}"
        );
    }
    // Released command lines read only these.
    assert!(site.world.bodies().any(|it| matches!(it, EventBody::Waiting { reasons } if reasons.iter().any(|why| why.code == Code::PossibleOutage))));
}

#[test]
fn writes_that_failed_without_a_quorum_blame_no_node() {
    let mut site = HealthSite::new(Situation::Pause);
    site.lose(Loss::Quorum, &host(3));
    site.wait(120);
    // It takes a moment longer than the controllers.
    site.world.writes.refusing = vec![alias("node2")];
    site.mend();
    site.wait(30);
    assert_eq!(site.world.halts(), 0);

    site.wait(60);
    assert_eq!(site.world.halts(), 1);
}

#[test]
fn only_a_turn_puts_the_other_cluster_of_its_machine_on_duty() {
    for (situation, alarms) in [(Situation::Turn, 1), (Situation::Pause, 0)] {
        let mut site = HealthSite::with_neighbour(situation);
        for (nodes, expected) in [(&["ctl2", "agent2", "node2"][..], 0), (&["node3"], alarms)] {
            let model = site.world.neighbour.as_mut().unwrap();
            nodes.iter().for_each(|node| model.set_up(&alias(node), false, site.world.now_ms));
            site.world.restart_coordinator();
            site.wait(90);
            assert_eq!(site.alarms(), expected, "{situation:?}");
        }
        assert!(site.notifications().all(|it| it.cluster == Some(neighbour())));
    }
}

#[test]
fn an_outage_is_news_after_an_alarm_that_only_said_unknown() {
    let mut site = HealthSite::new(Situation::Pause);
    site.lose(Loss::AllAgents, &host(1));
    site.wait(60);
    site.mend();
    site.lose(Loss::Quorum, &host(1));
    site.wait(60);
    assert_eq!(site.alarms(), 2);
    assert!(site.notifications().last().unwrap().text.contains("no majority"));
}

#[test]
fn writes_that_are_no_longer_tried_are_not_called_mended() {
    let mut site = HealthSite::new(Situation::Pause);
    site.lose(Loss::Writes, &host(1));
    site.wait(60);
    site.world.abort();
    site.wait(90);

    let text = &site.notifications().last().unwrap().text;
    assert!(text.contains("was aborted"), "{text}");
    assert!(site.world.impact().urgent && !site.world.state.alarm_reasons(&cluster()).is_empty());
}

#[test]
fn a_flapping_node_is_notified_once() {
    let mut site = HealthSite::new(Situation::Pause);
    for _ in 0..4 {
        site.lose(Loss::Node, &host(3));
        site.wait(45);
        site.mend();
        site.wait(30);
    }
    assert_eq!(site.notifications().count(), 1);
}

#[test]
fn an_abort_does_not_swallow_an_alarm_that_is_pending() {
    let mut site = HealthSite::new(Situation::Pause);
    site.lose(Loss::Node, &host(3));
    site.wait(5);
    site.world.abort();
    assert_eq!(site.alarms(), 0);

    site.wait(50);
    assert_eq!((site.alarms(), site.world.status().waiting[0].code), (1, Code::NodeLost));
    site.mend();
    site.wait(80);
    assert!(site.resolved_alarms() == 1 && site.world.probes.is_empty());
}

#[test]
fn the_printed_command_ends_the_duty_for_a_machine_that_is_off_and_clears_nothing() {
    for situation in [Situation::LeftDown, Situation::BrokenLock] {
        let mut site = HealthSite::new(situation);
        site.lose(Loss::Machine, &host(2));
        site.wait(60);
        let before = site.world.state.clone();
        let notes = site.world.screen().health.unwrap().notes.concat();
        type_command(&mut site.world, notes.split('`').nth(1).unwrap(), "");
        site.wait(5);
        site.world.restart_coordinator();
        site.lose(Loss::Node, &host(3));
        site.wait(90);

        let state = &site.world.state;
        assert!(site.world.probes.is_empty() && state.alarms.is_empty(), "{situation:?}");
        assert_eq!((&state.failures, &state.broken), (&before.failures, &before.broken));
        assert!(site.world.screen().health.unwrap().notes.concat().contains("has muted db2"));
    }
}

#[test]
fn a_mute_does_not_call_an_outage_resolved() {
    let mut site = HealthSite::new(Situation::LeftDown);
    site.world.model.chunks[0].current_on = vec![alias("node2")];
    site.wait(60);
    site.control(ControlAction::MuteHost { host: host(2), cluster: None });
    site.world.restart_coordinator();
    site.wait(120);
    assert_eq!((site.alarms(), site.resolved_alarms()), (1, 0));

    site.mend();
    site.wait(80);
    assert!(site.resolved_alarms() == 1 && site.world.probes.is_empty());
}

#[test]
fn a_mute_excuses_no_outage_in_a_rollout_and_ends_when_the_host_is_back() {
    let mut site = HealthSite::new(Situation::Pause);
    let review = |site: &HealthSite| {
        review_mute(&site.world.state, &site.world.view, &host(3), None, site.world.now_ms)
    };
    assert!(review(&site).is_some());
    site.lose(Loss::Machine, &host(3));
    site.wait(20);
    assert_eq!(review(&site), None);
    site.control(ControlAction::MuteHost { host: host(3), cluster: Some(cluster()) });
    site.wait(60);
    assert_eq!(site.alarms(), 0);

    site.lose(Loss::Writes, &host(1));
    site.wait(60);
    assert_eq!(site.alarms(), 1);
    site.mend();
    site.control(ControlAction::Resume);
    site.world.finish(RolloutState::Succeeded);
    assert!(site.world.state.muted_hosts.is_empty());
}

fn crash_all(site: &mut HealthSite, nodes: &[&str]) {
    for node in nodes {
        site.world.model.set_up(&alias(node), false, site.world.now_ms);
    }
}

#[test]
fn an_alarm_has_each_start_in_order_and_the_way_to_mute_it() {
    let mut site = HealthSite::new(Situation::Pause);
    crash_all(&mut site, &["ctl3", "agent3", "node3"]);
    site.wait(60);

    let remedy = &site.notifications().last().unwrap().remedy;
    let steps = ["startController", "startAgent", "startDataNode", "rollout status", "mute db3"];
    let positions = steps.map(|it| remedy.find(it));
    assert!(positions[0].is_some() && positions.is_sorted(), "{remedy}");
    assert!(site.world.screen().health.unwrap().notes.concat().contains("host mute db3"));

    site.control(ControlAction::MuteHost { host: host(3), cluster: None });
    site.wait(90);
    let text = &site.notifications().last().unwrap().text;
    assert!(text.ends_with("only because `db3` is muted"), "{text}");
}

#[test]
fn nodes_that_had_exited_before_a_halt_raise_no_alarm() {
    let mut site = HealthSite::new(Situation::Soak);
    crash_all(&mut site, &["ctl2", "node2"]);
    site.world.until_halted();
    for _ in 0..90 {
        site.wait(1);
        assert!(!site.world.impact().urgent);
    }

    crash_all(&mut site, &["agent2"]);
    site.wait(10);
    assert_eq!(site.alarms(), 1);
}

#[test]
fn the_alarm_for_a_refused_login_names_the_credentials_file() {
    let mut site = HealthSite::new(Situation::Pause);
    site.world.tamper = |facts| {
        facts.login_failure = Some("refused: correct `/etc/grayfin/credentials`".to_owned());
        facts.nodes.iter_mut().for_each(|it| it.ready = Observed::Unknown("refused".to_owned()));
    };
    site.wait(60);

    let alarm = site.notifications().last().unwrap();
    assert!(alarm.text.contains("/etc/grayfin/credentials"), "{alarm:?}");
    assert!(alarm.remedy.starts_with("correct the credentials file"), "{alarm:?}");
}

#[test]
fn a_host_that_is_cut_off_from_the_others_is_named_and_is_no_outage() {
    for situation in [Situation::Soak, Situation::Pause, Situation::HaltUp] {
        for (victim, leader) in [(1, "ctl3"), (3, "ctl1")] {
            let mut site = HealthSite::new(situation);
            let view = &mut site.world.view;
            view.clusters.get_mut(&cluster()).unwrap().observer.as_mut().unwrap().host =
                host(victim);
            site.world.model.leader = Some(alias(leader));
            site.world.model.cut_off = Some(host(victim));
            let earlier = site.notifications().count();
            site.wait(45);

            let impact = site.world.impact();
            let named = format!("db{victim} may be cut off");
            assert_eq!(
                (impact.urgent, impact.health),
                (true, Some(HealthLevel::Degraded)),
                "{impact:?}"
            );
            assert!(impact.serves.contains(&named), "{impact:?}");
            let sent = Vec::from_iter(site.notifications().skip(earlier));
            assert!(matches!(sent.as_slice(), [alarm] if alarm.text.contains(&named)), "{sent:?}");

            site.world.model.cut_off = None;
            site.wait_minutes(2);
            assert!(site.world.state.alarms.is_empty(), "{situation:?}");
        }
    }
}
