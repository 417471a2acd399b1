//! The page in a real Chromium, and the metrics in a real Prometheus. Needs the stand-in for its faults.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use hyper::Request;
use lab_harness::browser::{self, Browser};
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use serde_json::{Value, json};
use standin::{config::Role, faults::Kind};
use tokio::process::Command;

const MARKUP: &str = "<img src=x onerror=alert(1)> 年终</section><script>alert(2)</script>";

fn options() -> Options {
    Options { web: true, version: FROM.to_owned(), ..Options::default() }
}

async fn types(lab: &Lab, command: &[&str]) -> anyhow::Result<()> {
    let done = lab.cli(command).await?;
    ensure!(done.code == Some(0), "{}", suite::combined_output(&done));
    Ok(())
}

async fn use_tls(lab: &Lab) -> anyhow::Result<()> {
    let config = lab.paths().machine(&lab.coordinator(1)?.name).join("coordinator.toml");
    fs::write(&config, fs::read_to_string(&config)?.replace("plain = true", ""))?;
    lab.restart(&Target::Coordinator(1)).await?;
    lab.wait_hosts_connected().await.map(drop)
}

/// Logs in at one coordinator with a double tap on a slow link, and returns the address of its page.
async fn log_in(lab: &Lab, browser: &Browser, coordinator: u8) -> anyhow::Result<String> {
    let address = &lab.coordinator(coordinator)?.address;
    let link: Value = lab.cli_json(&["web", "login", "--json", "--coordinators", address]).await?;
    let link = link["url"].as_str().context("a link")?;
    browser.open(link).await?;
    browser.set_latency(Duration::from_millis(500)).await?;
    let double_tap = "const tap = () => document.querySelector('button').click();
        setTimeout(tap); setTimeout(tap, 200)";
    browser.run(double_tap).await?;
    browser.wait_for_text(&["Clusters", "Log out"]).await?;
    browser.set_latency(Duration::ZERO).await?;
    Ok(link.split_once("/login/").context("a secret")?.0.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_browser_follows_a_rollout_that_waits_halts_and_ends_and_says_when_it_is_old() {
    if !browser::are_installed(&["chromedriver"]) {
        return;
    }
    suite::in_lab(&Options { coordinators: 3, hosts: 4, ..options() }, async |lab| {
        let browser = Browser::start().await?;
        // It does not lead.
        let page = log_in(lab, &browser, 2).await?;
        browser.wait_for_text(&["11 of 11 nodes up", FROM]).await?;
        let hosts = lab.host_order().await?;
        let (failing, dying) =
            (lab.alias(hosts[2], Role::DataNode)?, lab.alias(hosts[3], Role::DataNode)?);
        lab.inject_fault(&failing, Kind::RefuseStartVersion, TO)?;
        lab.wait_ready(TO, &CANARY).await?;
        let id =
            lab.start_rollout(TO, &[&CANARY[..], &["--pause-after", "first"]].concat()).await?;
        browser.wait_for_text(&[&format!("trade to {TO}")]).await?;
        browser.open(&format!("{page}/rollout/{id}")).await?;
        browser.run("window.loadedOnce = true").await?;
        browser.wait_for_text(&["paused", "It can wait until the morning."]).await?;

        lab.kill(&Target::Node(dying.clone())).await?;
        types(lab, &["rollout", "resume", &id, "--reason", MARKUP]).await?;
        browser.wait_for_text(&["needs you", "What is wrong", &dying]).await?;
        browser.check_layout("waits").await?;
        lab.restart(&Target::Node(dying)).await?;
        browser.wait_for_text(&["healthy for"]).await?;
        browser.check_layout("works").await?;
        // Headless, every tab is visible.
        let set_hidden = |is: bool| {
            format!(
                "Object.defineProperty(document, 'hidden', {{ value: {is}, configurable: true }});
                document.dispatchEvent(new Event('visibilitychange'));
                return source.readyState === EventSource.CLOSED"
            )
        };
        ensure!(browser.run(&set_hidden(true)).await? == true, "a hidden tab keeps its stream");
        ensure!(browser.run(&set_hidden(false)).await? == false, "a visible tab has no stream");

        lab.wait_state(&id, RolloutState::Halted).await?;
        browser
            .wait_for_text(&[
                "halted",
                "The database serves: test writes continue",
                &failing,
                "grayfin rollout repair trade",
            ])
            .await?;
        browser.check_layout("halted").await?;
        lab.clear_fault(&failing, Kind::RefuseStartVersion)?;
        lab.steer("retry", &id).await?;
        lab.kill(&Target::Coordinator(1)).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        browser.wait_for_text(&["succeeded", "0 lost"]).await?;
        ensure!(browser.run("return window.loadedOnce").await? == true, "it was loaded again");

        let file = lab.paths().root().join("report.html").display().to_string();
        types(lab, &["rollout", "report", &id, "--output", &file]).await?;
        browser.open(&format!("file://{file}")).await?;
        browser.wait_for_text(&["succeeded", "Hash of the log", MARKUP]).await?;
        browser.check_layout("report").await?;
        types(lab, &["rollout", "report", &id, "--output", &file, "--lang", "zh"]).await?;
        browser.open(&format!("file://{file}")).await?;
        browser.wait_for_text(&["停机时间", FROM, TO]).await?;
        browser.check_layout("report-zh").await?;
        browser.open(&format!("{page}/cluster/trade")).await?;
        browser.wait_for_text(&["11 of 11 nodes up", TO, &id, "leads"]).await?;
        browser.check_layout("cluster").await?;
        ensure!(browser.errors().await? == json!([]), "the browser has complained");

        lab.kill(&Target::Coordinator(3)).await?;
        browser.wait_for_text(&["No news from the leading coordinator"]).await?;
        lab.kill(&Target::Coordinator(2)).await?;
        browser.wait_for_text(&["this page is old"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_browser_shows_a_fleet_with_its_waves_windows_and_freezes() {
    if !browser::are_installed(&["chromedriver"]) {
        return;
    }
    suite::in_lab(&Options { clusters: 2, ..options() }, async |lab| {
        let settings = r#"
            cluster.trade = { labels = { env = "test" } }
            [cluster.trade2]
            labels = { env = "prod" }
            window = { zone = "Asia/Shanghai", start = "18:00", duration = "6h" }
            [strategy.careful]
            waves = [{ name = "test", select = "env=test" }, { name = "prod", approval = true }]
        "#;
        let file = lab.paths().root().join("fleet.toml").display().to_string();
        fs::write(&file, settings)?;
        types(lab, &["fleet", "apply", &file]).await?;
        types(lab, &["freeze", "add", "--from", "2099-12-24", "--until", "2099-12-31", "--reason", MARKUP]).await?;
        lab.wait_ready(TO, &[]).await?;
        let browser = Browser::start().await?;
        let page = log_in(lab, &browser, 1).await?;
        types(lab, &["fleet", "start", "--to", TO, "--strategy", "careful", "--yes"]).await?;
        browser.wait_for_text(&["running", "host 2 of 3"]).await?;
        browser.check_layout("clusters").await?;
        browser.open(&format!("{page}/fleet")).await?;
        browser.wait_for_text(&["to be approved", "grayfin fleet approve", MARKUP]).await?;
        browser.check_layout("fleet").await?;
        browser.run("document.querySelector('input').value = 'env=prod'; document.querySelector('.find').submit()").await?;
        let clusters = "return location.search && document.querySelectorAll('#list .row').length";
        wait::until_true("one cluster to be found", NOTICE_LIMIT, || async { browser.run(clusters).await.is_ok_and(|it| it == 1) }).await?;
        ensure!(browser.errors().await? == json!([]), "the browser has complained");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_browser_follows_a_rollout_over_tls_and_in_chinese() {
    if !browser::are_installed(&["chromedriver"]) {
        return;
    }
    suite::in_lab(&options(), async |lab| {
        use_tls(lab).await?;
        let browser = Browser::start().await?;
        let page = log_in(lab, &browser, 1).await?;
        ensure!(page.starts_with("https://"), "{page}");
        browser.run("document.querySelector('#language').click()").await?;
        browser.wait_for_text(&["集群", "English"]).await?;
        let failing = lab.alias(lab.host_order().await?[1], Role::DataNode)?;
        lab.inject_fault(&failing, Kind::RefuseStartVersion, TO)?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        browser.open(&format!("{page}/rollout/{id}")).await?;
        browser.wait_for_text(&["需要你处理", "第 2 台，共 3 台"]).await?;
        browser.check_layout("waits-zh").await?;
        lab.wait_state(&id, RolloutState::Halted).await?;
        browser
            .wait_for_text(&["故障挂起", "可以等到早上", "grayfin rollout repair trade"])
            .await?;
        browser.check_layout("halted-zh").await?;
        browser.open(&format!("{page}/fleet")).await?;
        browser.check_layout("fleet-zh").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_selection_a_click_and_the_focus_survive_updates_and_hold_none_back() {
    if !browser::are_installed(&["chromedriver"]) {
        return;
    }
    suite::in_lab(&options(), async |lab| {
        let browser = Browser::start().await?;
        let page = log_in(lab, &browser, 1).await?;
        browser.wait_for_text(&["9 of 9 nodes up", FROM]).await?;
        let select_version = format!(
            "const text = document.evaluate('//*[@id=\"list\"]//text()[contains(., \"{FROM}\")]',
                document, null, XPathResult.ANY_UNORDERED_NODE_TYPE).singleNodeValue;
            const start = text.data.indexOf('{FROM}');
            getSelection().setBaseAndExtent(text, start, text, start + '{FROM}'.length)"
        );
        let selection = async || browser.run("return getSelection().toString()").await;
        browser.run(&select_version).await?;
        let first_host = lab.host_order().await?[0];
        let alias = lab.alias(first_host, Role::DataNode)?;
        let node = Target::Node(alias.clone());
        lab.kill(&node).await?;
        browser.wait_for_text(&["8 of 9 nodes up", "nodes down"]).await?;
        ensure!(selection().await? == FROM, "the selection is lost");
        lab.restart(&node).await?;

        lab.wait_ready(TO, &CANARY).await?;
        let options = [&CANARY[..], &["--pause-after", "first"]].concat();
        let id = lab.start_rollout(TO, &options).await?;
        browser.open(&format!("{page}/rollout/{id}")).await?;
        browser.wait_for_text(&["paused, 1 of 3"]).await?;
        // The chart changes every second.
        browser.click("#other-hosts summary", Duration::from_millis(2_500)).await?;
        let is_open = "return document.querySelector('#other-hosts').open";
        ensure!(browser.run(is_open).await? == true, "the click is lost");

        lab.kill(&node).await?;
        browser.wait_for_text(&["halted", "≥"]).await?;
        let has_focus = "return document.activeElement.matches('#other-hosts[open] summary')";
        ensure!(browser.run(has_focus).await? == true, "the focus is lost");
        browser.check_layout("crashed").await?;

        browser.open(&format!("{page}/cluster/trade")).await?;
        browser.click(".command code", Duration::ZERO).await?;
        lab.restart(&node).await?;
        browser.wait_for_text(&["9 of 9 nodes up"]).await?;
        ensure!(selection().await? == "grayfin rollout repair trade", "the command is lost");
        ensure!(browser.errors().await? == json!([]), "the browser has complained");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn logging_out_over_tls_ends_the_session_in_every_tab() {
    if !browser::are_installed(&["chromedriver"]) {
        return;
    }
    suite::in_lab(&options(), async |lab| {
        use_tls(lab).await?;
        let browser = Browser::start().await?;
        let page = log_in(lab, &browser, 1).await?;
        let (first_tab, second_tab) = (browser.new_tab().await?, browser.new_tab().await?);
        for tab in [&second_tab, &first_tab] {
            browser.switch_to(tab).await?;
            browser.open(&format!("{page}/cluster/trade")).await?;
            browser.wait_for_text(&["9 of 9 nodes up"]).await?;
        }

        browser.click("nav button", Duration::ZERO).await?;
        browser.wait_for_text(&["You are not logged in"]).await?;
        browser.switch_to(&second_tab).await?;
        browser.wait_for_text(&["You are not logged in"]).await?;

        log_in(lab, &browser, 1).await?;
        let path = browser.run("return location.pathname").await?;
        ensure!(path == "/cluster/trade", "the login has led to {path}");
        Ok(())
    })
    .await;
}

async fn promtool(folder: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let done = Command::new("promtool").args(arguments).current_dir(folder).output().await?;
    let said = [done.stdout, done.stderr].concat();
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&said));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn prometheus_reads_what_the_shipped_rules_and_board_ask_for() {
    if !browser::are_installed(&["prometheus", "promtool"]) {
        return;
    }
    suite::in_lab(&options(), async |lab| {
        let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/monitoring");
        promtool(&shipped, &["test", "rules", "alerts.test.yml", "maintenance.test.yml"]).await?;
        let (folder, coordinator) = (lab.paths().pki(), &lab.coordinator(1)?.address);
        let (host, _) = coordinator.rsplit_once(':').context("a port")?;
        let config = fs::read_to_string(shipped.join("prometheus.yml"))?.replace("db1", host);
        let config = format!("global: {{scrape_interval: 2s, evaluation_interval: 2s}}\n{config}");
        fs::write(folder.join("prometheus.yml"), config)?;
        fs::copy(shipped.join("alerts.yml"), folder.join("alerts.yml"))?;
        promtool(&folder, &["check", "config", "--lint=all", "prometheus.yml"]).await?;
        let _prometheus = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=samples"])
            .arg(format!("--web.listen-address={host}:7433"))
            .current_dir(&folder)
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let failing =
            lab.alias(*lab.host_order().await?.first().context("a host")?, Role::DataNode)?;
        lab.inject_fault(&failing, Kind::RefuseStartVersion, TO)?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_state(&id, RolloutState::Halted).await?;

        let board: Value = serde_json::from_slice(&fs::read(shipped.join("grafana.json"))?)?;
        let panels = board["panels"].as_array().context("panels")?;
        let of_board = panels.iter().filter_map(|panel| panel["targets"][0]["expr"].as_str());
        let down = format!("grayfin_node_up{{node='{failing}'}} == 0");
        let halted = "ALERTS{alertname='GrayfinRolloutHalted',alertstate='firing'}";
        let downtime = "grayfin_rollout_host_downtime_seconds{accuracy='at_least'} > 0";
        let rows_unread = "absent(grayfin_canary_lost_rows)";
        let summary = lab.report_summary(&id).await?;
        ensure!(summary["lost_rows"].is_null() && summary["unread_rows"] != 0, "{summary}");
        ensure!(summary["known_risks"][0]["what"].is_string(), "{summary}");
        let (of_read_back, of_board): (Vec<&str>, Vec<&str>) =
            of_board.partition(|it| it.contains("grayfin_canary_lost_rows"));
        let wait_for_samples = async |query: &str| {
            let form: String =
                query.replace("$cluster", ".*").bytes().map(|it| format!("%{it:02x}")).collect();
            wait::until(&format!("samples of {query}"), NOTICE_LIMIT, || async {
                let url = format!("http://{host}:7433/api/v1/query?query={form}");
                let request = Request::get(url).body(String::new()).map_err(|e| e.to_string())?;
                let answer = browser::send_json(request).await.map_err(|e| format!("{e:#}"))?;
                answer["data"]["result"].get(0).map(drop).ok_or_else(|| answer.to_string())
            })
            .await
        };
        for query in [halted, &down, downtime, rows_unread].into_iter().chain(of_board) {
            wait_for_samples(query).await?;
        }

        lab.clear_fault(&failing, Kind::RefuseStartVersion)?;
        lab.steer("retry", &id).await?;
        lab.wait_state(&id, RolloutState::Succeeded).await?;
        ensure!(lab.report_summary(&id).await?["lost_rows"] == 0);
        wait_for_samples(of_read_back.first().context("a panel of lost rows")?).await
    })
    .await;
}
