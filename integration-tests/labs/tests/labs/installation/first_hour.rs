//! The first hour: on servers that run the database, and have never heard of Grayfin, the lines of the manual's
//! first page are typed, from the tarball to the first rollout. Nothing of the database is restarted before that, nor
//! when a newer package comes, a host leaves, or Grayfin is removed.
//!
//! Needs the stand-in and a stand-in for `systemctl`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_proto::tls::certificates::{self, Identity};
use lab_harness::ddb::{PASSWORD, USER};
use lab_harness::hostns::Finished;
use lab_harness::suite::{self, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, print_line};
use lab_harness::{Lab, Options, Target, wait};
use serde_json::Value;
use standin::{config::Role, package::Release};

use crate::installation::package::packed;

/// The first page.
const PAGE: &str = include_str!("../../../../../docs/operate/install.md");
/// What stands on it for a site's own address and version.
const EXAMPLE: [&str; 2] = ["db1:7430", "3.00.4.3"];
/// For all lines of the first page together.
const FIRST_PAGE_LIMIT: Duration = Duration::from_secs(600);
/// For a line that somebody types: each of them should be a matter of seconds.
const LINE_LIMIT: Duration = Duration::from_secs(120);

/// The lines of the first page as root types them at this site.
fn first_page(address: &str) -> Vec<String> {
    let code = PAGE.lines().skip_while(|line| !line.starts_with("    "));
    let code = code.take_while(|line| line.starts_with("    "));
    let typed = code.map(|line| line.split("  #").next().unwrap_or_default().trim());
    let [db1, version] = EXAMPLE;
    typed.map(|line| line.replace("sudo ", "").replace(db1, address).replace(version, TO)).collect()
}

/// Makes every host a server on which only Grayfin's programs are. Says that the test is skipped where that cannot be.
pub(crate) async fn has_new_servers(lab: &Lab) -> anyhow::Result<bool> {
    if let Some(why) = lab.fresh_unsupported_reason() {
        suite::skip(why);
        return Ok(false);
    }
    lab.add_binaries().await?;
    lab.make_fresh().await.map(|()| true)
}

/// Types a line on a host; `token` comes by a variable, as Ansible would do it.
pub(crate) async fn typed(
    lab: &Lab,
    host: u8,
    line: &str,
    token: &str,
) -> anyhow::Result<Finished> {
    let variables = [("GRAYFIN_TOKEN", token), ("NO_COLOR", "1")];
    let done = lab.run_shell(lab.host(host)?, line, &variables, LINE_LIMIT).await?;
    ensure!(!done.timed_out, "`{line}`: {done:?}");
    Ok(done)
}

/// The same, for a line that must work.
pub(crate) async fn works(lab: &Lab, host: u8, line: &str, token: &str) -> anyhow::Result<String> {
    let done = typed(lab, host, line, token).await?;
    ensure!(done.is_success(), "`{line}` on host {host}: {done:?}");
    Ok(done.output)
}

/// The same, for one that must be refused with these words.
async fn refused(lab: &Lab, host: u8, line: &str, token: &str, words: &str) -> anyhow::Result<()> {
    let done = typed(lab, host, line, token).await?;
    ensure!(done.code == Some(1) && done.output.contains(words), "`{line}`: {done:?}");
    Ok(())
}

/// The document that a line prints.
async fn document(lab: &Lab, line: &str) -> anyhow::Result<Value> {
    let said = works(lab, 1, line, "").await?;
    let found = said.lines().find(|line| line.starts_with(['{', '[']));
    Ok(serde_json::from_str(found.with_context(|| format!("no document: {said}"))?)?)
}

/// A token for the host with this number.
pub(crate) async fn token(lab: &Lab, host: u8) -> anyhow::Result<String> {
    let line = format!("grayfin token create --host {} --json", lab.host(host)?.name);
    let made = document(lab, &line).await?;
    let token = made.get(0).and_then(|one| one.get("token")?.as_str());
    Ok(token.with_context(|| format!("no token: {made}"))?.to_owned())
}

/// Puts a file into the directory in which lines are typed.
pub(crate) fn put(lab: &Lab, host: u8, name: &str, content: &[u8]) -> anyhow::Result<()> {
    let file = lab.private_root(&lab.host(host)?.name).join("home").join(name);
    fs::write(&file, content)?;
    Ok(fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?)
}

/// The zips of the running version and of the target, where the lab has put them on the first host.
pub(crate) fn zips(lab: &Lab) -> anyhow::Result<[std::path::PathBuf; 2]> {
    let dir = lab.paths().packages(&lab.host(1)?.name);
    let zip = |version| Release::find(version).map(|it| dir.join(it.zip_name()));
    zip(FROM).zip(zip(TO)).map(Into::into).context("the versions are modelled")
}

/// Copies both zips into the first host's home directory, and returns their names.
pub(crate) fn download_zips(lab: &Lab) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for zip in zips(lab)? {
        let name = zip.file_name().context("a zip has a name")?.display().to_string();
        put(lab, 1, &name, &fs::read(zip)?)?;
        names.push(name);
    }
    Ok(names)
}

/// Every process of the database, by node.
pub(crate) fn nodes(lab: &Lab) -> anyhow::Result<BTreeMap<String, i32>> {
    let of = |alias: &str| lab.node(alias)?.pid().with_context(|| format!("`{alias}` is down"));
    lab.topology().nodes().map(|it| Ok((it.alias().to_owned(), of(it.alias())?))).collect()
}

/// Waits until `grayfin hosts` shows these hosts connected, with their nodes, and no others.
pub(crate) async fn wait_connected(lab: &Lab, hosts: &[&str]) -> anyhow::Result<()> {
    wait::until(&format!("{hosts:?} to be connected"), NOTICE_LIMIT, || async {
        let shown = document(lab, "grayfin hosts --json").await.map_err(|e| format!("{e:#}"))?;
        let rows = shown.as_array().cloned().unwrap_or_default();
        let well = |row: &&Value| {
            let nodes = row.get("nodes").and_then(Value::as_array).is_some_and(|it| !it.is_empty());
            nodes && row.get("connected").and_then(Value::as_bool) == Some(true)
        };
        let well = rows.iter().filter(well).filter_map(|row| row.get("host")?.as_str());
        let well: Vec<&str> = well.collect();
        if well == hosts && rows.len() == hosts.len() { Ok(()) } else { Err(shown.to_string()) }
    })
    .await
}

/// Joins as the account that owns the installation, and starts the host agent: no service does.
async fn join_without_root(
    lab: &Lab,
    number: u8,
    address: &str,
    accounts: &str,
) -> anyhow::Result<()> {
    let (host, owner) = (lab.host(number)?, lab.database_user());
    let home = lab.paths().machine(&host.name).join("home");
    let token = token(lab, number).await?;
    for (name, content) in [("accounts.toml", accounts), ("token", token.as_str())] {
        let file = home.join(name);
        fs::write(&file, content)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600))?;
        chown(&file, owner, owner)?;
    }
    let join = "--yes --token-file token --credentials accounts.toml";
    let join = format!("grayfin-agent join {address} {join}");
    let start = "setsid grayfin-agent run > agent.log 2>&1 < /dev/null &";
    for (line, words) in [(join.as_str(), "This is not root"), (start, "")] {
        let argv = ["bash", "-c", line];
        let done = lab.run_as_database(host, home.clone(), &argv, LINE_LIMIT).await?;
        ensure!(done.is_success() && done.output.contains(words), "`{line}`: {done:?}");
    }
    Ok(())
}

/// A host has lost its certificate: it gets another one, and its configuration stays.
async fn replace_certificate(lab: &Lab, number: u8, address: &str) -> anyhow::Result<()> {
    let lose = "rm /etc/grayfin/agent/agent.pem; systemctl restart grayfin-agent";
    works(lab, number, lose, "").await?;
    let (token, line) =
        (token(lab, number).await?, format!("grayfin-agent join --replace {address}"));
    // Until they notice that it is gone, the coordinators take this for another machine.
    wait::until("it to have a new certificate", NOTICE_LIMIT, || async {
        let done = typed(lab, number, &line, &token).await.map_err(|error| format!("{error:#}"))?;
        if done.output.contains("has a new certificate") { Ok(()) } else { Err(done.output) }
    })
    .await
}

/// Types the lines of the first page at terminals, and answers what is asked.
async fn follow_the_first_page(lab: &Lab, tarball: &Path) -> anyhow::Result<()> {
    let address = format!("{}:7430", lab.host(1)?.address);
    let lines = first_page(&address);
    let [install, setup, join, add, preflight] = lines.as_slice() else {
        anyhow::bail!("five lines are on the first page: {lines:?}");
    };
    let name = tarball.file_name().and_then(|name| name.to_str()).context("it has a name")?;
    let bytes = fs::read(tarball)?;
    for host in [1, 2, 3] {
        put(lab, host, name, &bytes)?;
        let said = lab.run_interactive(lab.host(host)?, install, &[], LINE_LIMIT).await?;
        ensure!(said.contains("sudo grayfin setup"), "it says what to type next: {said}");
    }
    let question = [("Which address of this machine do the other servers use", address.as_str())];
    let said = lab.run_interactive(lab.host(1)?, setup, &question, LINE_LIMIT).await?;
    ensure!(said.contains(&format!("sudo {join}")), "it says what to type next: {said}");
    let mut first = said.split_whitespace().find(|word| word.starts_with("GFJ"));
    for number in [1, 2, 3] {
        let host = lab.host(number)?;
        let (token, mut answers) = match first.take() {
            Some(token) => {
                let cluster = ("What do you call this cluster", "trade");
                (
                    token.to_owned(),
                    vec![cluster, ("What do you call this host", host.name.as_str())],
                )
            }
            // It names the host, and the cluster is known by its controllers.
            None => (token(lab, number).await?, Vec::new()),
        };
        answers.insert(0, ("Join token", &token));
        answers.extend([("Account for `trade`", USER), ("password", PASSWORD)]);
        let said = lab.run_interactive(host, join, &answers, LINE_LIMIT).await?;
        ensure!(said.contains("has joined, with `trade`. Nothing was restarted"), "{said}");
        ensure!(!said.contains(PASSWORD) && !said.contains(&token), "secrets are shown: {said}");
        for other in [1, 2, 3] {
            let named = said.contains(lab.host(other)?.address.as_str());
            ensure!(named || other <= number, "host {other} has not joined yet: {said}");
        }
        ensure!(said.contains("createUser(") == (number == 1), "{said}");
        ensure!(said.contains("Not joined yet") == (number < 3), "{said}");
    }

    // The desk is the first host; nobody has put a package where agents look.
    download_zips(lab)?;
    let said = lab.run_interactive(lab.host(1)?, add, &[], LINE_LIMIT).await?;
    ensure!(said.contains("3 of 3"), "every host has it: {said}");
    wait::until("a rollout to be possible", NOTICE_LIMIT, || async {
        let said = lab.run_interactive(
            lab.host(1).map_err(|e| e.to_string())?,
            preflight,
            &[],
            LINE_LIMIT,
        );
        said.await.map_err(|error| format!("{error:#}"))
    })
    .await
    .map(|said| print_line(&said))
}

/// The package comes over an older host agent, on one server after the other, the one with the coordinator last. Then
/// the hosts leave, and Grayfin is removed. The database runs on.
async fn upgrade_and_remove(lab: &Lab) -> anyhow::Result<()> {
    let before = nodes(lab)?;
    let names = [lab.host(1)?, lab.host(2)?, lab.host(3)?].map(|host| host.name.as_str());
    // It runs, and is not the one in the package.
    let older = "cp /opt/grayfin/bin/grayfin-agent older && echo older >> older \
        && mv older /opt/grayfin/bin/grayfin-agent";
    let config = "/etc/grayfin/coordinator.toml";
    let ensure_private = async || {
        let mode = works(lab, 1, &format!("stat -c '%a %G' {config}"), "").await?;
        ensure!(mode.trim() == "640 grayfin", "{mode}");
        anyhow::Ok(())
    };
    ensure_private().await?;
    works(lab, 1, &format!("chgrp root {config} && chmod 644 {config}"), "").await?;
    for host in [3, 2, 1] {
        let said = works(lab, host, &format!("{older} && sh grayfin-*/install.sh"), "").await?;
        let services =
            if host == 1 { "grayfin-agent grayfin-coordinator" } else { "grayfin-agent" };
        let restarted = format!("restarted {services}. No DolphinDB node was touched");
        ensure!(said.contains(&restarted), "no `{restarted}`: {said}");
        wait_connected(lab, &names).await?;
    }
    ensure_private().await?;
    for host in [3, 2, 1] {
        // What the rollout changed in the cluster is restored within a moment.
        wait::until("it to leave", NOTICE_LIMIT, || async {
            let done = typed(lab, host, "grayfin-agent leave --yes", "").await;
            let done = done.map_err(|error| format!("{error:#}"))?;
            if done.is_success() { Ok(()) } else { Err(done.output) }
        })
        .await?;
        let gone = "[ ! -e /opt/grayfin ] && [ ! -e /usr/bin/grayfin ]";
        works(lab, host, &format!("/opt/grayfin/install.sh --uninstall && {gone}"), "").await?;
    }
    ensure!(nodes(lab)? == before, "a node was restarted: {before:?}, {:?}", nodes(lab)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_lines_of_the_first_page_lead_to_the_first_rollout() {
    let (_folder, tarball) = packed().expect("a tarball can be made");
    let options = Options { no_grayfin: true, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        if let Some(why) = lab.fresh_unsupported_reason() {
            suite::skip(why);
            return Ok(());
        }
        lab.make_fresh().await?;
        let before = nodes(lab)?;
        let all = follow_the_first_page(lab, &tarball);
        tokio::time::timeout(FIRST_PAGE_LIMIT, all).await.context("ten minutes must do")??;
        ensure!(nodes(lab)? == before, "a node was restarted: {before:?}, {:?}", nodes(lab)?);

        let start = format!("grayfin rollout start --to {TO} --yes --watch --soak 2s");
        let host = lab.host(1)?;
        let said = lab.run_interactive(host, &start, &[], ROLLOUT_LIMIT).await?;
        ensure!(said.contains(&format!("trade to {TO}: done")), "{said}");
        Box::pin(upgrade_and_remove(lab)).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn without_a_terminal_hosts_join_are_refused_with_reasons_and_leave() {
    let options = Options { no_grayfin: true, ..Options::default() };
    suite::in_lab(&options, async |lab| {
        if !has_new_servers(lab).await? {
            return Ok(());
        }
        let before = nodes(lab)?;
        let address = format!("{}:7430", lab.host(1)?.address);
        let own = |host: u8| Ok::<_, anyhow::Error>(lab.private_root(&lab.host(host)?.name));
        // The coordinator's account has to read what root writes, also where nobody may by default.
        let setup = format!("umask 077; grayfin setup --address {address}");
        works(lab, 1, &setup, "").await?;
        let again = works(lab, 1, &setup, "").await?;
        ensure!(again.contains("Nothing was changed"), "{again}");
        // As if `advertise` had been wrong, and was corrected.
        let wrong = "s/^coordinators = .*/coordinators = [\"127.0.0.1:1\"]/";
        let wrong = format!("sed -i '{wrong}' .config/grayfin/access.toml");
        let mended = works(lab, 1, &format!("{wrong} && grayfin setup"), "").await?;
        ensure!(mended.contains("now has credentials"), "{mended}");
        let identity = Identity::Operator("old".to_owned());
        let ended =
            certificates::CertParams { identity: &identity, clusters: &[], life: Duration::ZERO };
        certificates::issue_with_params(
            &own(1)?.join("etc/grayfin/ca"),
            &ended,
            &own(1)?.join("home/old"),
        )?;

        // The first host says what only a person knows: the cluster's name and an account.
        let account = format!("user = \"{USER}\"\npassword = \"{PASSWORD}\"\n");
        let accounts = format!("[probe]\n{account}[operate]\n{account}");
        let join = format!("grayfin-agent join {address} --credentials accounts.toml");
        let first = token(lab, 1).await?;
        put(lab, 1, "accounts.toml", accounts.replace(PASSWORD, "wrong").as_bytes())?;
        refused(lab, 1, &format!("{join} --cluster trade"), &first, "createUser(").await?;
        put(lab, 1, "accounts.toml", accounts.as_bytes())?;
        works(lab, 1, &format!("{join} --cluster trade"), &first).await?;
        wait_connected(lab, &["host43"]).await?;

        // The others are known by their controllers.
        put(lab, 2, "accounts.toml", accounts.as_bytes())?;
        put(lab, 3, "accounts.toml", accounts.as_bytes())?;
        refused(lab, 2, &join, &first, "was used").await?;
        works(lab, 2, &join, &token(lab, 2).await?).await?;
        let (id, other) = (own(3)?.join("etc/machine-id"), own(2)?.join("etc/machine-id"));
        let its = fs::read_to_string(&id)?;
        fs::copy(other, &id)?;
        let third = token(lab, 3).await?;
        refused(lab, 3, &join, &third, "one is a copy of the other").await?;
        fs::write(&id, its)?;
        put(lab, 3, "token", third.as_bytes())?;
        works(lab, 3, &format!("{join} --token-file token"), "").await?;
        wait_connected(lab, &["host43", "host44", "host45"]).await?;
        let again = works(lab, 3, &join, "").await?;
        ensure!(again.contains("Nothing was changed"), "{again}");
        works(lab, 3, "grayfin-agent check-config", "").await?;
        let (host, argv) = (lab.host(1)?, ["grayfin-agent", "join", "--yes"]);
        let home = lab.paths().machine(&host.name).join("home");
        let forgot = lab.run_as_database(host, home, &argv, LINE_LIMIT).await?;
        let words = "has joined already, as root";
        ensure!(forgot.code == Some(1) && forgot.output.contains(words), "{forgot:?}");
        let old = "GRAYFIN_CERT=old.pem GRAYFIN_KEY=old.key grayfin hosts";
        refused(lab, 1, old, "", "refused the certificate `old.pem`: it expired on ").await?;
        replace_certificate(lab, 2, &address).await?;
        wait_connected(lab, &["host43", "host44", "host45"]).await?;

        // A host leaves, and comes back under the account that owns its installation.
        let said = works(lab, 3, "grayfin-agent leave --yes", "").await?;
        ensure!(said.contains("has left"), "{said}");
        wait_connected(lab, &["host43", "host44"]).await?;
        ensure!(!own(3)?.join("etc/grayfin/agent.toml").exists(), "its configuration is gone");
        join_without_root(lab, 3, &address, &accounts).await?;
        wait_connected(lab, &["host43", "host44", "host45"]).await?;
        ensure!(nodes(lab)? == before, "a node was restarted: {before:?}, {:?}", nodes(lab)?);
        leave_with_nodes_down(lab, &join, &accounts).await
    })
    .await;
}

async fn kill_and_wait_offline(lab: &Lab, alias: &str) -> anyhow::Result<()> {
    lab.kill(&Target::Node(alias.to_owned())).await?;
    let offline = async || {
        let leader = lab.ddb(lab.leader(lab.cluster()).await?.alias())?;
        anyhow::Ok(leader.texts("exec name from getClusterPerf(true) where state = 0").await?)
    };
    wait::until_true(&format!("DolphinDB to list `{alias}` as down"), NOTICE_LIMIT, || async {
        offline().await.is_ok_and(|names| names.iter().any(|name| name == alias))
    })
    .await
}

/// `leave` strands no node that is down, and a host that left alone gets back in.
async fn leave_with_nodes_down(lab: &Lab, join: &str, accounts: &str) -> anyhow::Result<()> {
    let (leave, all) = ("grayfin-agent leave --yes", ["host43", "host44", "host45"]);
    let node = |role| lab.alias(2, role).map(Target::Node);
    kill_and_wait_offline(lab, &lab.alias(2, Role::DataNode)?).await?;
    refused(lab, 2, leave, "", "start each node that is down").await?;
    wait_connected(lab, &all).await?;
    for role in [Role::DdbAgent, Role::Controller] {
        kill_and_wait_offline(lab, &lab.alias(2, role)?).await?;
    }
    refused(lab, 2, leave, "", "declare-dead").await?;
    works(lab, 2, &format!("{leave} --alone"), "").await?;
    refused(lab, 1, "grayfin host remove host44 --reason retired", "", "declare-dead").await?;

    for role in [Role::Controller, Role::DdbAgent] {
        lab.restart(&node(role)?).await?;
    }
    put(lab, 2, "accounts.toml", accounts.as_bytes())?;
    print_line(&works(lab, 2, &format!("{join} --replace"), &token(lab, 2).await?).await?);
    wait_connected(lab, &all).await?;
    lab.restart(&node(Role::DataNode)?).await?;
    wait::until("a rollout to be possible", NOTICE_LIMIT, || async {
        works(lab, 1, "grayfin preflight --restart", "").await.map_err(|error| format!("{error:#}"))
    })
    .await
    .map(drop)
}
