//! Questions at a terminal: each can be declined, and accepts only what the screen above it names.

use std::{collections::BTreeSet, process::Stdio};

use fakes::Terminal;
use grayfin_coordinator::serve::CoordinatorHandle;
use grayfin_types::{
    NodeAlias,
    host::{HostFacts, MemoryObject, PendingSetting, Unpersisted},
    plan::Plan,
    reason::Observed,
    rollout::RolloutState,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{process::Command, task::JoinSet, time::timeout};

use crate::{
    cli::{command, grayfin},
    common::{self, DEADLINE, until},
    rollout::Lab,
    world::{NEW, alias},
};

/// It stops no host during a test.
const RESTART: [&str; 4] = ["rollout", "restart", "--not-before", "2090-01-01T00:00"];

fn open(lab: &Lab, args: &[&str]) -> Terminal {
    let own = command(&lab.pki, &format!("127.0.0.1:{}", lab.port), args);
    let line = format!("'{}' {}", own.get_program().display(), args.join(" "));
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--flush", "--command", &line, "/dev/null"]);
    for (name, value) in own.get_envs() {
        match value {
            Some(value) => script.env(name, value),
            None => script.env_remove(name),
        };
    }
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    Terminal::new(script.spawn().unwrap()).unwrap()
}

/// Returns the screen at the end, with single spaces between its words.
async fn finish(terminal: Terminal, answers: &str) -> String {
    let output = timeout(DEADLINE * 2, terminal.answer(answers)).await.unwrap().unwrap();
    Vec::from_iter(String::from_utf8_lossy(&output.stdout).split_whitespace()).join(" ")
}

/// Types a command at a terminal, answers its questions, and returns the screen.
pub async fn typed(lab: &Lab, args: &[&str], answers: &str) -> String {
    finish(open(lab, args), answers).await
}

/// A table that a startup script creates.
fn table(node: NodeAlias, name: &str, contents: Unpersisted) -> MemoryObject {
    MemoryObject {
        node,
        kind: "shared_table".into(),
        name: name.to_owned(),
        survives_restart: true,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: Some(contents),
        is_persisted: None,
    }
}

fn add_table(facts: &mut HostFacts, name: &str, contents: Unpersisted) {
    let Observed::Known(memory) = &mut facts.memory else { panic!("the memory is unknown") };
    memory.push(table(alias("node", &facts.host), name, contents));
}

fn with_empty_table(facts: &mut HostFacts) {
    add_table(facts, "positions", Unpersisted::Nothing);
}

fn with_rows(facts: &mut HostFacts) {
    with_empty_table(facts);
    add_table(facts, "orders", Unpersisted::Rows(500));
}

fn with_changed_setting(facts: &mut HostFacts) {
    with_rows(facts);
    facts.pending_settings = Some(Observed::Known(vec![PendingSetting {
        node: alias("ctl", &facts.host),
        key: "dataSync".to_owned(),
        running: Some("1".to_owned()),
        next: Some("0".to_owned()),
        source_file: "controller.cfg".to_owned(),
        changes_identity: false,
        caveat: None,
    }]));
}

async fn site(lab: &Lab, tamper: fn(&mut HostFacts)) -> (CoordinatorHandle, JoinSet<()>) {
    *lab.world.tamper.lock().unwrap() = tamper;
    lab.up().await
}

fn plans(running: &CoordinatorHandle) -> Vec<Plan> {
    running.context().store.state().rollouts.values().map(|it| it.plan.clone()).collect()
}

#[test]
fn a_risk_is_accepted_only_by_a_yes_and_then_a_reason() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_rows).await;
        for answers in ["no", "取消", "\n", "y\nno", "y\n取消", "y\n\n", "tested\nno"] {
            let screen = typed(&lab, &RESTART, answers).await;
            assert!(plans(&running).is_empty(), "{answers:?}: {screen}");
            assert!(screen.contains("Nothing was started."), "{answers:?}: {screen}");
        }

        let screen = typed(&lab, &RESTART, "y\ntested").await;
        let (above, below) = screen.split_once("[y/N]").unwrap();
        assert!(above.contains("orders") && above.contains("positions"), "{screen}");
        assert!(below.contains("Type a reason"), "{screen}");
        let [plan] = plans(&running).try_into().unwrap();
        assert_eq!(plan.consent_reason.as_deref(), Some("tested"));
        running.stop().await.unwrap();
    });
}

#[test]
fn text_that_was_typed_ahead_answers_no_question() {
    for tamper in [with_rows, with_empty_table, |_: &mut HostFacts| {}] {
        let lab = Lab::new();
        common::process(async {
            let (running, _fakes) = site(&lab, tamper).await;
            let mut terminal = open(&lab, &RESTART);
            terminal.type_line("y\ngrayfin rollout status").await.unwrap();
            let screen = finish(terminal, "\n").await;
            assert!(plans(&running).is_empty(), "{screen}");
            running.stop().await.unwrap();
        });
    }
}

#[test]
fn a_ready_plan_asks_only_yes_or_no_and_accepts_nothing() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_empty_table).await;
        let screen = typed(&lab, &RESTART, "y").await;
        let [plan] = plans(&running).try_into().unwrap();
        assert_eq!((plan.loss_consents(), plan.consent_reason), (vec![], None), "{screen}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_plan_that_changes_during_the_question_is_not_started() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_rows).await;
        let mut terminal = open(&lab, &RESTART);
        assert!(terminal.await_question().await.unwrap(), "{}", terminal.screen());
        *lab.world.tamper.lock().unwrap() = with_changed_setting;
        terminal.type_line("y").await.unwrap();

        let screen = finish(terminal, "tested").await;
        assert!(plans(&running).is_empty(), "{screen}");
        assert!(screen.contains("the plan has changed meanwhile"), "{screen}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_start_with_an_override_is_asked_for_the_other_consents() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_rows).await;
        let command = [&RESTART[..], &["--override", "licence=renewed"]].concat();
        let screen = typed(&lab, &command, "y\ntested").await;
        let plan = plans(&running).pop().unwrap_or_else(|| panic!("{screen}"));
        assert!(plan.accepted_row_loss.is_some() && plan.overrides.len() == 1, "{plan:?}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_rollback_is_asked_for_its_missing_consents_and_can_be_declined_at_each() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        grayfin(&lab, &["rollout", "start", "--to", NEW, "--yes", "--watch"]).await.expect(0);
        let command =
            [&["rollout", "rollback", "--accept-rollback-risk", "slow"], &RESTART[2..]].concat();
        for answers in ["no", "y\nno", "y\ntested\n\n", "y\ntested\nT-1\nno"] {
            let screen = typed(&lab, &command, answers).await;
            assert!(plans(&running).len() == 1 && screen.contains("[y/N]"), "{answers}: {screen}");
        }

        let screen = typed(&lab, &command, "y\ntested\nT-1\ntrade").await;
        let rollback = plans(&running).into_iter().find_map(|it| it.rollback);
        assert_eq!(rollback.and_then(|it| it.vendor_reference).as_deref(), Some("T-1"), "{screen}");
        running.stop().await.unwrap();
    });
}

/// Rows arrive in a pause, and halt the rollout before the second host.
async fn halt_for_rows(lab: &Lab, running: &CoordinatorHandle, command: &[&str]) {
    let is_in = |state| {
        let rollouts = &running.context().store.state().rollouts;
        rollouts.values().any(|it| it.state == state).then_some(())
    };
    grayfin(lab, &[command, &["--yes", "--pause-after", "first"]].concat()).await.expect(0);
    until("the pause", || is_in(RolloutState::Paused)).await;
    *lab.world.tamper.lock().unwrap() = with_rows;
    grayfin(lab, &["preflight", "--restart"]).await.expect(1);
    grayfin(lab, &["rollout", "resume"]).await.expect(0);
    until("the halt", || is_in(RolloutState::Halted)).await;
}

#[test]
fn a_repair_can_be_declined_at_its_menu_and_at_its_reason() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_empty_table).await;
        halt_for_rows(&lab, &running, &["rollout", "start", "--to", NEW]).await;
        let is_halted = || {
            let rollouts = &running.context().store.state().rollouts;
            rollouts.values().all(|it| it.state == RolloutState::Halted)
        };

        for answers in ["finish\nno", "finish\n取消", "finish\n\n", "no", "取消", "\n"] {
            let screen = typed(&lab, &["rollout", "repair"], answers).await;
            assert!(is_halted(), "{answers:?}: {screen}");
        }

        let mut terminal = open(&lab, &["rollout", "repair", "--way", "finish"]);
        terminal.type_line("grayfin rollout status").await.unwrap();
        let screen = finish(terminal, "\n").await;
        assert!(is_halted() && screen.contains("positions"), "{screen}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_repair_asks_again_if_a_setting_changes_during_its_question() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_empty_table).await;
        halt_for_rows(&lab, &running, &["rollout", "restart"]).await;
        let mut terminal = open(&lab, &["rollout", "repair", "--way", "finish"]);
        assert!(terminal.await_question().await.unwrap(), "{}", terminal.screen());
        *lab.world.tamper.lock().unwrap() = with_changed_setting;
        terminal.type_line("tested").await.unwrap();

        let screen = finish(terminal, "\n").await;
        assert!(plans(&running).len() == 1 && screen.contains("dataSync"), "{screen}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_repair_asks_again_if_its_override_comes_to_cover_another_node() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_empty_table).await;
        halt_for_rows(&lab, &running, &["rollout", "restart"]).await;
        let hosts = lab.world.hosts();
        let stop = |kind| lab.world.change(&hosts[1], |it| it.down.push(alias(kind, &hosts[1])));
        stop("agent");
        let command = ["rollout", "repair", "--way", "finish", "--override", "nodes-up=known"];
        let mut terminal = open(&lab, &command);
        assert!(terminal.await_question().await.unwrap(), "{}", terminal.screen());
        stop("node");
        terminal.type_line("tested").await.unwrap();

        let screen = finish(terminal, "\n").await;
        let names = format!("{}, {}", alias("agent", &hosts[1]), alias("node", &hosts[1]));
        assert!(plans(&running).len() == 1 && screen.contains(&names), "{screen}");
        running.stop().await.unwrap();
    });
}

#[test]
fn no_is_no_reason_in_place_of_a_placeholder() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let command = [&RESTART[..], &["--override", "latency=REASON"]].concat();
        let screen = typed(&lab, &command, "no\ny").await;
        assert!(plans(&running).is_empty(), "{screen}");
        running.stop().await.unwrap();
    });
}

/// Objects of every kind, empty or not and mentioned or not, in ranges with gaps. Some lists are
/// longer than any other screen shows.
fn draw_objects(lab: &Lab, rng: &mut StdRng) -> Vec<MemoryObject> {
    let mut objects = Vec::new();
    for kind in ["shared_table", "shared_dict", "stream_table", "engine"] {
        let stem = ["t", "Order", "day0", "行情"][rng.random_range(0..4)];
        let count = [0, 1, 12, 260][rng.random_range(0..4)];
        for (host, number) in
            lab.world.hosts().iter().flat_map(|it| (0..count).map(move |n| (it, n)))
        {
            let contents = [Unpersisted::Nothing, Unpersisted::Rows(3)][rng.random_range(0..2)];
            let object = table(alias("node", host), &format!("{stem}{number}"), contents);
            let survives_restart = rng.random_bool(0.1);
            let object = MemoryObject { kind: kind.into(), survives_restart, ..object };
            objects.extend(rng.random_bool(0.95).then_some(object));
        }
    }
    let scratch = table(alias("node", &lab.world.hosts()[0]), "scratch", Unpersisted::Rows(1));
    objects.push(MemoryObject { survives_restart: false, ..scratch });
    objects
}

/// The names that an entry of a list stands for.
fn unfold(entry: &str) -> Vec<String> {
    let Some((first, last)) = entry.split_once('…') else { return vec![entry.to_owned()] };
    let digits = last.rsplit(|it: char| !it.is_ascii_digit()).next().unwrap();
    let end: u64 = digits.parse().unwrap();
    let stem = last.strip_suffix(&end.to_string()).unwrap();
    let start: u64 = first.strip_prefix(stem).unwrap().parse().unwrap();
    (start..=end).map(|number| format!("{stem}{number}")).collect()
}

/// The objects that a text names, as `NODE/KIND/NAME`. Line breaks may fall inside a name.
fn named_objects(text: &str) -> BTreeSet<String> {
    let mut objects = BTreeSet::new();
    for part in text.replace(' ', "").split_inclusive('»') {
        let Some((head, list)) = part.trim_end_matches('»').split_once('«') else { continue };
        let names = list.split(',').flat_map(unfold);
        match Vec::from_iter(head.rsplit('`').take(4))[..] {
            [":", nodes, "on", kind] => objects.extend(names.flat_map(|name| {
                nodes.split(',').map(move |node| format!("{node}/{kind}/{name}"))
            })),
            _ => objects.extend(names),
        }
    }
    objects
}

#[test]
fn whatever_an_answer_accepts_was_on_the_screen_above_it() {
    for seed in 0..6 {
        let lab = Lab::new();
        *lab.world.memory.lock().unwrap() = draw_objects(&lab, &mut StdRng::seed_from_u64(seed));
        common::process(async {
            let (running, _fakes) =
                site(&lab, |facts| facts.nodes_without_script = Some([].into())).await;
            let choice = if seed % 2 == 0 { "lose" } else { "expect" };
            let screen = typed(&lab, &RESTART, &format!("y\n{choice}\ntested")).await;
            let plan = plans(&running).pop().unwrap_or_else(|| panic!("{seed}: {screen}"));

            let (above, _) = screen.split_once("[y/N]").unwrap();
            let shown_as = |words: &str| {
                let risks = above.split("risk: ").filter(|risk| risk.contains(words));
                BTreeSet::from_iter(risks.flat_map(named_objects))
            };
            let mut expected = shown_as("Unless your scripts create them");
            let mut lost = shown_as("They are lost");
            if choice == "expect" {
                expected.append(&mut lost);
            }
            assert_eq!(plan.expected_back.map(|it| it.names).unwrap_or_default(), expected);
            assert_eq!(BTreeSet::from_iter(plan.accepted_losses), lost, "{seed}");
            assert_eq!(plan.accepted_row_loss.unwrap().names, shown_as("rows and messages of"));
            running.stop().await.unwrap();
        });
    }
}

#[test]
fn the_choice_for_shared_tables_can_be_declined() {
    let lab = Lab::new();
    let scratch = table(alias("node", &lab.world.hosts()[0]), "scratch", Unpersisted::Rows(3));
    lab.world.memory.lock().unwrap().push(MemoryObject { survives_restart: false, ..scratch });
    common::process(async {
        let (running, _fakes) = lab.up().await;
        for answers in ["y\nno", "y\n取消", "y\n\n", "y\ntested\nno"] {
            let screen = typed(&lab, &RESTART, answers).await;
            assert!(plans(&running).is_empty() && screen.contains("`lose`"), "{answers}: {screen}");
        }
        running.stop().await.unwrap();
    });
}

#[test]
fn the_command_of_a_refusal_works_in_the_script_that_was_refused() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = site(&lab, with_rows).await;
        let refusal = grayfin(&lab, &["rollout", "restart", "--yes"]).await.expect(1).err;
        let command = refusal.lines().last().unwrap().split_whitespace().skip(1);
        grayfin(&lab, &Vec::from_iter(command.filter(|it| *it != "--watch"))).await.expect(0);
        running.stop().await.unwrap();
    });
}
