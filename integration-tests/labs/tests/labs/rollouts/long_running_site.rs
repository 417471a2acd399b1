//! An ordinary site that has been in use, upgraded by an operator who types what is printed.
//!
//! Needs the stand-in.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::{
    Lab, Options,
    lab::long_running_site::{self, EDITED_CALENDAR, EDITED_MODULE, FROM, TO},
    suite::{self, CANARY, NOTICE_LIMIT, ROLLOUT_LIMIT},
    wait,
};
use standin::{config::Role, faults::Kind, package::calendar};

use crate::{
    clients::official_client::{Client, python},
    installation::packages::tell,
    repairs::{
        alarms::wait_for_notification,
        goals::{choose, ensure_healthy},
        repair::run,
    },
    rollouts::restarts::show,
};

fn options(version: &str) -> Options {
    // Each automatic attempt waits half a minute for missing objects.
    let policy_cfg = vec!["start_attempts=1".to_owned()];
    Options { lived_in: true, version: version.to_owned(), policy_cfg, ..Options::default() }
}

pub(crate) async fn add_packages(lab: &Lab, versions: [&str; 2]) -> anyhow::Result<()> {
    let [old, new] = versions.map(|it| {
        format!("{}/DolphinDB_Linux64_V{it}.zip", long_running_site::downloads(lab).display())
    });
    run(lab, &["package", "add", &old, &new], 0).await.map(drop)
}

/// What the nodes themselves list.
async fn objects(lab: &Lab) -> anyhow::Result<BTreeSet<String>> {
    let mut objects = BTreeSet::new();
    for node in lab.cluster().with_role(Role::DataNode) {
        for script in [
            "objs(true).name",
            "getStreamingStat().subWorkers.topic",
            "getStreamEngineStat().ReactiveStreamEngine.name",
            "getStreamEngineStat().TimeSeriesEngine.name",
            "getLoadedPlugins().plugin",
            "getScheduledJobs().jobId",
        ] {
            let names = lab.ddb(node.alias())?.texts(script).await?;
            objects.extend(names.iter().map(|name| format!("{} {name}", node.alias())));
        }
    }
    Ok(objects)
}

/// The options of a screen for the objects that are expected back, and for their rows.
fn printed_consents(screen: &str) -> anyhow::Result<[&str; 4]> {
    let value = |before: &str, length: usize| {
        let mut values =
            screen.match_indices(before).filter_map(|(at, _)| screen.get(at..at + length));
        values
            .find(|it| it.ends_with(|last: char| last.is_ascii_hexdigit()))
            .context("no consent is offered")
    };
    let digest = value("--expect-back ", 22)?.trim_start_matches("--expect-back ");
    Ok(["--expect-back", digest, "--accept-loss", value("rows/", 13)?])
}

/// Fails unless a file ends with `text` on every host.
fn ensure_ending(lab: &Lab, file: &str, text: &str) -> anyhow::Result<()> {
    for host in &lab.topology().hosts {
        let content = fs::read_to_string(lab.paths().server(&host.name, lab.cluster()).join(file))?;
        ensure!(content.ends_with(text), "{file} on {} is: {content}", host.name);
    }
    Ok(())
}

fn ensure_edits_kept(lab: &Lab) -> anyhow::Result<()> {
    ensure_ending(lab, EDITED_CALENDAR.0, &calendar(EDITED_CALENDAR.1))?;
    ensure_ending(lab, EDITED_MODULE.0, EDITED_MODULE.1)
}

/// Runs a preflight, and returns its last line.
pub(crate) async fn printed_command(lab: &Lab, options: &[&str]) -> anyhow::Result<String> {
    let screen = lab.cli(&[&["preflight"], options].concat()).await?.ensure_answered()?.out;
    suite::print_line(&screen);
    let command = screen.lines().last().unwrap_or_default().trim();
    if !command.starts_with("grayfin rollout ") && screen.contains(" WAIT ") {
        return Err(lab_harness::verdict::MaybeFlaky("a check waits".to_owned()).into());
    }
    ensure!(command.starts_with("grayfin rollout ") && command.len() <= 200, "{command}");
    Ok(command.to_owned())
}

/// Pastes a command into a terminal, and answers its questions. Returns the rollout that it has started.
pub(crate) async fn paste(lab: &Lab, command: &str, answers: &str) -> anyhow::Result<String> {
    let earlier = lab.rollout_ids().await?;
    let output = lab
        .cli_at_terminal(&Vec::from_iter(command.split(' ').skip(1)), answers, ROLLOUT_LIMIT)
        .await?;
    suite::print_line(&output.out);
    ensure!(output.code == Some(0), "`{command}` exits with {:?}", output.code);
    lab.rollout_ids().await?.into_iter().find(|id| !earlier.contains(id)).context("no rollout")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn one_preflight_and_one_start_upgrade_the_site_while_the_official_client_writes() {
    let Some(python) = python() else { return };
    suite::in_lab(&options(FROM), async |lab| {
        let mut client = Client::start(lab, &python)?;
        client.create_for_today().await?;
        client.write_every("0.1").await?;
        client.rows(5).await?;
        let before = objects(lab).await?;
        ensure!(before.len() == 3 * 34 + 1, "{before:?}");

        add_packages(lab, [FROM, TO]).await?;
        let command = printed_command(lab, &["--to", TO]).await?;
        let refusal = run(lab, &["rollout", "start", "--to", TO, "--yes"], 1).await?;
        ensure!(
            refusal.trim_end().ends_with(&format!("{command} --yes")),
            "`--yes` accepts no risk: {refusal}"
        );
        let observer = lab.observer()?;
        let id = paste(lab, &command, "tested on staging\ny\n").await?;
        lab.wait_succeeded(&id, TO, observer).await?;

        ensure!(command.contains("--accept-loss rows/"), "{command}");
        let screen = show(lab, &["rollout", "status", &id]).await?;
        ensure!(screen.contains("Order1"), "the accepted loss is named");

        // The short log knows today's wording of each routine detail.
        let log = lab.cli(&["rollout", "watch", &id]).await?.out;
        let steps = Vec::from_iter(log.lines().filter(|line| line.contains(" took ")));
        ensure!(steps.len() >= 18 && steps.iter().all(|line| line.len() <= 100), "{log}");

        client.rows(5).await?;
        let rows = client.finish().await?;
        client.ensure_rows_stored(rows).await?;
        ensure!(objects(lab).await? == before);
        ensure_edits_kept(lab)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_plan_has_fifty_lines_at_most_and_the_next_one_lists_each_object_once() {
    suite::in_lab(&options(FROM), async |lab| {
        add_packages(lab, [FROM, TO]).await?;
        let command = printed_command(lab, &["--to", TO]).await?;
        let plan = lab.cli(&["plan", "--to", TO]).await?.out;
        ensure!(plan.lines().count() <= 50 && plan.contains("Order1…Order10"), "{plan}");
        for risk in [
            "GF0302",
            "1500 rows",
            "modules/ta.dos",
            "lastPrice",
            "catalogs can be lost",
            "rollback",
        ] {
            ensure!(plan.contains(risk), "{risk}");
        }
        let plan = run(lab, &["plan", "--to", TO, "--verbose"], 1).await?;
        ensure!(plan.contains("`--edited-files keep` leaves") && plan.contains("fallback"));

        let id = paste(lab, &command, "tested on staging\ny\n").await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        let plan = run(lab, &["plan", "--restart"], 1).await?;
        // Only the consent for their rows names them.
        ensure!(plan.contains("all came back last time") && plan.matches("Order10").count() == 1);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_vendors_script_and_a_rollback_keep_every_object_and_edit() {
    const OLD: &str = "3.00.2.1";
    suite::in_lab(&options(OLD), async |lab| {
        let before = objects(lab).await?;
        add_packages(lab, [OLD, FROM]).await?;

        // No choice covers this file.
        let init_script =
            lab.paths().server(&lab.host(2)?.name, lab.cluster()).join("dolphindb.dos");
        let shipped = fs::read(&init_script)?;
        long_running_site::append(&init_script, "def siteFee(x){ return x * 2 }\n")?;
        let screen = run(lab, &["preflight", "--to", FROM, "--edited-files", "keep"], 1).await?;
        ensure!(screen.contains("GF0326") && !screen.contains("Only your consent"));
        fs::write(&init_script, shipped)?;

        paste(lab, &printed_command(lab, &["--to", FROM, "--mode", "script"]).await?, "y\n")
            .await?;
        ensure_edits_kept(lab)?;

        for node in &lab.cluster().nodes {
            lab.inject_fault(node.alias(), Kind::ReadNewerPatch, "")?;
        }
        let command = printed_command(lab, &["--rollback"]).await?;
        let unedited = Vec::from_iter(command.split(' ').skip(1).chain(["--yes"]));
        ensure!(run(lab, &unedited, 2).await?.contains("`YOUR_REASON` is a placeholder"));

        // A rollback pauses after its first host.
        let command = command.replace(" --watch", "");
        let id = paste(lab, &command, "no fix\nticket 7\ny\ntrade\n").await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        lab.steer("resume", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure_healthy(lab, OLD).await?;
        ensure!(objects(lab).await? == before);
        ensure!(
            run(lab, &["package", "remove", OLD], 0).await?.contains("a rollback of `trade` needs")
        );
        // The package of the rollback ends a year earlier.
        ensure_ending(lab, "marketHoliday/XSHE.csv", &calendar(2025))?;
        ensure_edits_kept(lab)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_version_that_drops_the_subscriptions_halts_after_one_host_and_a_fix_brings_them_back() {
    const BAD: &str = "3.00.5";
    const FIX: &str = "3.00.5.1";
    suite::in_lab(&options(TO), async |lab| {
        let before = objects(lab).await?;
        add_packages(lab, [TO, BAD]).await?;
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.inject_fault(node.alias(), Kind::DropSubscriptions, BAD)?;
        }

        let screen = show(lab, &["preflight", "--to", BAD]).await?;
        let consents = ["--accept-compat-risk", "tested", "--edited-files", "keep"];
        let id = lab
            .start_rollout(BAD, &[&consents[..], &printed_consents(&screen)?, &CANARY].concat())
            .await?;
        let explains_wait = async || {
            let screen = lab.cli(&["explain", &id]).await.map(|it| it.out).unwrap_or_default();
            screen.contains("GF0454") && screen.contains("Trade9/save9")
        };
        wait::until_true("the names of the awaited objects", ROLLOUT_LIMIT, explains_wait).await?;
        show(lab, &["rollout", "status"]).await?;
        lab.wait_halted(&id, &["GF0453", "10 objects", "Trade9/save9"]).await?;
        ensure!(show(lab, &["rollout", "status"]).await?.contains("It can wait"));
        ensure!(lab.versions().await?.values().filter(|it| *it == BAD).count() == 3);
        ensure!(before.difference(&objects(lab).await?).count() == 10);

        add_packages(lab, [BAD, FIX]).await?;
        choose(lab, "3", &["give up 10 objects"]).await?;
        choose(lab, "1", &["Nothing is left to do"]).await?;
        ensure_healthy(lab, FIX).await?;
        ensure!(objects(lab).await? == before);
        ensure_edits_kept(lab)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_retry_gives_up_a_table_on_the_last_host_and_what_was_dropped_in_a_pause_is_not_awaited()
{
    suite::in_lab(&options(FROM), async |lab| {
        let last = lab.alias(lab.leader(lab.cluster()).await?.host, Role::DataNode)?;
        // The startup script has the word `Trade`, as a part of other names.
        let by_hand = r#"share table(1..3 as x) as Trade; syncDict(INT, INT, "scratch"); subscribeTable(tableName="Order1", actionName="debug")"#;
        lab.ddb(&last)?.run(by_hand).await?;
        let screen = show(lab, &["preflight", "--restart"]).await?;
        ensure!(["92 objects", "«scratch»", "«Trade»"].iter().all(|it| screen.contains(it)));

        let consent = [&printed_consents(&screen)?[..], &["--pause-after", "first"]].concat();
        ensure!(show(lab, &[&["plan", "--restart"], &consent[..]].concat()).await?.contains("«Trade»"));
        let id = lab.start_restart(&[&consent[..], &CANARY].concat()).await?;
        lab.wait_state(&id, RolloutState::Paused).await?;
        lab.ddb(&last)?.run(r#"undef("scratch", SHARED); unsubscribeTable(tableName="Order1", actionName="debug")"#).await?;
        lab.steer("resume", &id).await?;

        let table = format!("{last}/shared_table/Trade");
        lab.wait_halted(&id, &["GF0411", "1 object", &table]).await?;
        choose(lab, "1", &["1. continue: retry, and give up"]).await?;
        let status = lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(status.hosts.iter().flat_map(|it| &it.missing_objects).eq([&table]));
        ensure!(show(lab, &["rollout", "status"]).await?.contains("1 object stayed missing"));
        ensure_healthy(lab, FROM).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn no_printed_command_loses_anything_and_a_rollback_names_the_replaced_edits() {
    const OLD: &str = "3.00.2.1";
    const READY: &str = "Only your consent";
    suite::in_lab(&options(OLD), async |lab| {
        let notification_file = tell(lab).await?;
        add_packages(lab, [OLD, FROM]).await?;
        let server = lab.paths().server(&lab.host(2)?.name, lab.cluster());
        let node = lab.ddb(&lab.alias(2, Role::DataNode)?)?;
        let preflight = async || run(lab, &["preflight", "--to", FROM], 1).await;

        node.run("share table(1..3 as x) as positions").await?;
        printed_command(lab, &["--to", FROM]).await?;
        let screen = preflight().await?;
        let warning = screen.split_once(READY).and_then(|(above, _)| above.rsplit("\n\n").next());
        ensure!(warning.is_some_and(|it| it.contains("positions") && it.contains("loss")));

        for (file, content, words) in [
            ("startup.dos", "// Nothing.\n", "no startup script"),
            ("marketHoliday/XSHE.csv", "holidayDate\n2024.12.31\n", "2024-12-31"),
            ("libstdc++.so.6", "another one", "may not start with a libstdc++"),
        ] {
            let original = fs::read(server.join(file))?;
            fs::write(server.join(file), content)?;
            let screen = Vec::from_iter(preflight().await?.split_whitespace()).join(" ");
            ensure!(screen.contains(words) && !screen.contains(READY), "{file}");
            fs::write(server.join(file), original)?;
        }
        node.run(r#"undef("positions", SHARED)"#).await?;

        for node in &lab.cluster().nodes {
            lab.inject_fault(node.alias(), Kind::ReadNewerPatch, "")?;
            lab.inject_fault(node.alias(), Kind::RefuseInserts, FROM)?;
        }
        let screen = preflight().await?;
        let consents = [&["--edited-files", "replace"][..], &printed_consents(&screen)?].concat();
        let id = lab.start_rollout(FROM, &[&consents[..], &CANARY].concat()).await?;
        lab.wait_halted(&id, &[]).await?;
        let way = ["rollout", "repair", "--yes", "--reason", "no fix", "--way", "rollback"];
        let consent = ["--accept-rollback-risk", "no fix", "--confirm", "trade"];
        let screen = run(lab, &[&way[..], &consent].concat(), 0).await?;
        ensure!(screen.matches(EDITED_MODULE.0).count() == 2, "before and after the rollback");

        let notification = wait_for_notification(&notification_file, "The rollback of").await?;
        ensure!(notification["urgency"] != "Nothing is to be done.");
        let copies = notification["text"].as_str().and_then(|it| it.rsplit('`').nth(1));
        let command = format!("cat {}/{}", copies.context("no copies")?, EDITED_MODULE.0);
        let host = lab.rollout_status(&id).await?.hosts.remove(0).host;
        let copy = lab.shell(lab.host_number(&host)?, &command).await?;
        ensure!(copy.contains(EDITED_MODULE.1.trim()), "{copy}");
        ensure_healthy(lab, OLD).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_printed_keep_replaces_a_file_that_belongs_to_one_version() {
    const OLD: &str = "3.00.2.1";
    suite::in_lab(&options(OLD), async |lab| {
        for host in &lab.topology().hosts {
            let server = lab.paths().server(&host.name, lab.cluster());
            let module = server.join(EDITED_MODULE.0);
            fs::write(&module, fs::read_to_string(&module)?.replace(EDITED_MODULE.1, ""))?;
            long_running_site::append(&server.join("web/index.html"), "<!-- ours -->\n")?;
        }
        add_packages(lab, [OLD, FROM]).await?;

        let command = printed_command(lab, &["--to", FROM]).await?;
        ensure!(command.contains("--edited-files keep"), "{command}");
        paste(lab, &command, "y\n").await?;
        ensure_ending(lab, "web/index.html", "</script>\n")?;
        ensure_healthy(lab, FROM).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_fleet_of_two_such_clusters_starts_with_the_printed_digests() {
    suite::in_lab(&Options { clusters: 2, ..options(FROM) }, async |lab| {
        let before = objects(lab).await?;
        add_packages(lab, [FROM, TO]).await?;
        let options = ["--to", TO, "--accept-compat-risk", "tested", "--edited-files", "keep"];
        let plan = [&["fleet", "plan"], &options[..]].concat();
        let hint = wait::until("the hint for the whole fleet", NOTICE_LIMIT, || async {
            let screen = show(lab, &plan).await.map_err(|error| format!("{error:#}"))?;
            let screen = screen.split_whitespace().collect::<Vec<_>>().join(" ");
            let hint =
                screen.split_once("in every cluster: `").and_then(|(_, it)| it.split_once('`'));
            let rows =
                screen.split_once("To accept that, add `").and_then(|(_, it)| it.split_once('`'));
            hint.zip(rows)
                .map(|((hint, _), (rows, _))| format!("{hint} {rows}"))
                .ok_or_else(|| screen.clone())
        })
        .await?;

        let consent = Vec::from_iter(hint.split(' '));
        run(lab, &[&["fleet", "start", "--yes"], &options[..], &consent].concat(), 0).await?;
        let code = lab.stream(&["fleet", "watch"], ROLLOUT_LIMIT, suite::print_line).await?;
        ensure!(code == Some(0), "{code:?}");
        ensure!(lab.versions().await?.values().all(|version| version == TO));
        ensure!(objects(lab).await? == before);
        Ok(())
    })
    .await;
}
