//! The shipped example of a site check finds what Grayfin's own probes do not ask for.

use std::{fs, path::Path};

use anyhow::ensure;
use lab_harness::{
    Lab,
    suite::{self, CANARY, FROM, TO},
};
use lab_harness::{Options, Target, wait};
use standin::config::Role;
use standin::faults::Kind;

use crate::rollouts::mission::{count_logins, watch_logins};
use crate::{clients::official_client::python, repairs::goals::choose};

const FUNCTION: &str = "getNodeAlias";

async fn configure_check(lab: &Lab, command: &[&str]) -> anyhow::Result<()> {
    for coordinator in &lab.topology().coordinators {
        let path = lab.paths().machine(&coordinator.name).join("coordinator.toml");
        let text = fs::read_to_string(&path)?;
        fs::write(&path, format!("{text}\n[check]\ncommand = {command:?}\ninterval_ms = 1000\n"))?;
        lab.restart(&Target::Coordinator(coordinator.number)).await?;
    }
    lab.wait_hosts_connected().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_query_that_fails_in_the_new_version_halts_after_one_host() {
    let Some(python) = python() else { return };
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/checks/query.py");
        let login = lab.paths().root().join("check.login");
        fs::write(&login, "grayfin:Hunter2xy\n")?;
        watch_logins(lab).await?;
        let (own_clear_text_logins, _) = count_logins(lab)?;
        let [python, script, login] = [&python, &script, &login].map(|it| it.display().to_string());
        // It fails if the function returns no text.
        let query = format!("split({FUNCTION}(), ',')");
        let command = [&*python, &script, "--login-file", &login, &query];
        configure_check(lab, &command).await?;
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.inject_fault(node.alias(), Kind::StrangeAnswer, &format!("{FUNCTION}@{TO}"))?;
        }

        let (hosts, observer) = (lab.host_order().await?, lab.observer()?);
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_halted(&id, &["GF0431", "the query fails through"]).await?;
        for language in ["en", "zh"] {
            suite::print_line(&lab.cli(&["explain", &id, "--lang", language]).await?.out);
        }
        for host in &hosts[1..] {
            lab.check_host_version(*host, FROM).await.map_err(anyhow::Error::msg)?;
        }
        for node in lab.cluster().with_role(Role::DataNode) {
            lab.clear_fault(node.alias(), Kind::StrangeAnswer)?;
        }
        lab.steer("resume", &id).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let events = lab.cli(&["rollout", "watch", &id, "--from", "1"]).await?.out;
        ensure!(events.contains("«the query works through 3 new and 0 old nodes»"), "{events}");
        ensure!(count_logins(lab)?.0 == own_clear_text_logins, "a password was sent in clear text");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_repair_finishes_without_a_check_that_is_wrong() {
    suite::in_lab(&Options { version: FROM.to_owned(), ..Options::default() }, async |lab| {
        let trigger = lab.paths().root().join("check-fails");
        let script = format!("[ ! -e '{}' ] || exit 100", trigger.display());
        configure_check(lab, &["/bin/sh", "-c", &script]).await?;
        let first = lab.arm_stop_points(&["step.backup.locked"]).await?[0];
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_agent_stopped(first).await?;
        fs::write(trigger, "")?;
        lab.resume_agent(first).await?;
        lab.wait_halted(&id, &["GF0431"]).await?;
        wait::until("the replicas to catch up", suite::NOTICE_LIMIT, async || {
            let screen = lab.cli(&["explain"]).await.map_err(|it| it.to_string())?.out;
            if screen.contains("GF040") { Err(screen) } else { Ok(()) }
        })
        .await?;
        choose(lab, "finish", &["although a check fails", "risk: trade: the site check"]).await?;
        for host in &lab.topology().hosts {
            lab.wait_host_version(host.number, TO).await?;
        }
        Ok(())
    })
    .await;
}
