//! A site that has not used Grayfin for months: a server was cloned and one reinstalled, a
//! certificate has expired, an account has changed, an operator has left, and the webhook is dead.
//! Each printed remedy is typed, and then the cluster is upgraded.
//!
//! Needs the stand-in and a stand-in for `systemctl`.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use grayfin_proto::tls::{
    certificate_files::read_identity,
    certificates::{self, CertParams},
};
use grayfin_types::host::LOGIN_REMEDY;
use lab_harness::{
    Lab, Options,
    ddb::{PASSWORD, USER},
    suite::{self, FROM, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, print_line},
    wait,
};

use crate::installation::first_hour::{
    download_zips, has_new_servers, put, token, typed, wait_connected, works,
};

const HOSTS: [&str; 4] = ["host43", "host44", "host45", "host46"];

const ADD_HOOKS: &str = r#"printf '\n[installation.hooks]\nadmit = ["true"]\nwithdraw = ["true"]\n' \
    >> /etc/grayfin/agent.toml"#;

const NEW_MACHINE_ID: &str = "tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id";

/// Types a line until its output has these words, and returns that output on one line.
async fn until_output(
    lab: &Lab,
    host: u8,
    line: &str,
    token: &str,
    (code, words): (i32, &str),
) -> anyhow::Result<String> {
    wait::until(&format!("`{line}` to say `{words}`"), NOTICE_LIMIT, || async {
        let result = typed(lab, host, line, token).await.map_err(|error| format!("{error:#}"))?;
        let output = result.output.split_whitespace().collect::<Vec<_>>().join(" ");
        if result.code != Some(code) || !output.contains(words) {
            return Err(format!("{:?}: {output}", result.code));
        }
        print_line(&format!("$ {line}\n{}", result.output));
        Ok(output)
    })
    .await
}

/// Finds the command that begins with these words, as root types it.
fn printed_command(output: &str, start: &str) -> anyhow::Result<String> {
    let mut commands = output.split('`').map(|it| it.trim_start_matches("sudo "));
    Ok(commands.find(|it| it.starts_with(start)).context(start.to_owned())?.to_owned())
}

/// Replaces a certificate and its key, on a host, with ones of the same holder and this life.
fn reissue(lab: &Lab, host: u8, path: &str, life: Duration) -> anyhow::Result<()> {
    let stem = lab.private_root(&lab.host(host)?.name).join(path);
    let identity = read_identity(&stem.with_extension("pem"))?;
    ["pem", "key"].into_iter().try_for_each(|it| fs::remove_file(stem.with_extension(it)))?;
    let ca = lab.private_root(&lab.host(1)?.name).join("etc/grayfin/ca");
    certificates::issue_with_params(
        &ca,
        &CertParams { identity: &identity, clusters: &[], life },
        &stem,
    )?;
    Ok(())
}

/// Sets a coordinator up on the first server. Returns the command with which a server joins.
async fn set_up(lab: &Lab) -> anyhow::Result<String> {
    let address = format!("{}:7430", lab.host(1)?.address);
    works(lab, 1, &format!("grayfin setup --address {address}"), "").await?;
    let account = format!("user = \"{USER}\"\npassword = \"{PASSWORD}\"\n");
    let accounts = format!("[probe]\n{account}[operate]\n{account}");
    for host in &lab.topology().hosts {
        put(lab, host.number, "accounts.toml", accounts.as_bytes())?;
    }
    Ok(format!("grayfin-agent join {address} --credentials accounts.toml --cluster trade"))
}

async fn add_package(lab: &Lab) -> anyhow::Result<()> {
    for zip in download_zips(lab)? {
        works(lab, 1, &format!("grayfin package add {zip}"), "").await?;
    }
    Ok(())
}

/// The fourth server begins as a copy of the third.
async fn add_a_clone(lab: &Lab, join: &str) -> anyhow::Result<()> {
    let image = lab.paths().root().join("image.tar");
    let image = image.display();
    let files =
        "etc/grayfin etc/machine-id var/lib/grayfin-agent etc/systemd/system/grayfin-agent.service";
    works(lab, 3, &format!("tar cf {image} -C / {files}"), "").await?;
    // Each host of a lab has its installation under a path of its own.
    let adapt = "sed -i 's#/host45/#/host46/#g' /etc/grayfin/agent.toml";
    works(lab, 4, &format!("tar xf {image} -C / && {adapt} && systemctl start grayfin-agent"), "")
        .await?;

    let token = token(lab, 4).await?;
    let copy = (1, "this server is a copy of `host45`");
    until_output(lab, 4, &format!("{join} --host host46"), &token, copy).await?;
    let output = until_output(lab, 4, "grayfin-agent leave --yes", "", copy).await?;
    let leave = printed_command(&output, "grayfin-agent leave")?;
    until_output(lab, 4, &format!("{leave} --yes"), "", (0, "has left")).await?;

    until_output(lab, 4, join, &token, (1, "the same /etc/machine-id as `host45`")).await?;
    works(lab, 4, &format!("{NEW_MACHINE_ID} && {join}"), &token).await?;
    wait_connected(lab, &HOSTS).await
}

/// Reinstalls the second server, which then tries to join as `renamed`. Returns its token and the refusal.
async fn rejoin_under_a_new_name(lab: &Lab, join: &str) -> anyhow::Result<(String, String)> {
    let wipe = "systemctl stop grayfin-agent && rm -r /etc/grayfin /var/lib/grayfin-agent";
    works(lab, 2, &format!("{wipe} && {NEW_MACHINE_ID}"), "").await?;
    let any_host = works(lab, 1, "grayfin token create", "").await?;
    let any_host =
        any_host.split_whitespace().find(|it| it.starts_with("GFJ")).context("no token")?;

    let line = format!("{join} --host renamed");
    let output = until_output(lab, 2, &line, any_host, (1, "this server was `host44`")).await?;
    Ok((any_host.to_owned(), output))
}

async fn reinstall(lab: &Lab, join: &str) -> anyhow::Result<()> {
    let (_, output) = rejoin_under_a_new_name(lab, join).await?;
    let options = printed_command(&output, "--host")?;
    works(lab, 2, &format!("{join} {options}"), &token(lab, 2).await?).await?;
    wait_connected(lab, &HOSTS).await
}

async fn renew_an_expired_host(lab: &Lab, preflight: &str) -> anyhow::Result<()> {
    reissue(lab, 3, "etc/grayfin/agent/agent", Duration::ZERO)?;
    // A certificate is valid through its last second.
    works(lab, 3, "sleep 2 && systemctl restart grayfin-agent", "").await?;

    let output = until_output(lab, 1, preflight, "", (1, "join --replace")).await?;
    let wrong_advice = ["declare-dead", "systemctl start", "too old"];
    ensure!(!wrong_advice.iter().any(|it| output.contains(it)), "{output}");
    let command = printed_command(&output, "grayfin-agent join")?;
    until_output(lab, 1, "grayfin hosts", "", (0, &command)).await?;
    works(lab, 3, &command, &token(lab, 3).await?).await?;
    wait_connected(lab, &HOSTS).await
}

/// The file of one host changes first, and DolphinDB second.
async fn change_an_account(lab: &Lab, preflight: &str) -> anyhow::Result<()> {
    let file = "$(find /etc/grayfin -name credentials-trade.toml)";
    let account = r#"user = "rotated"\npassword = "Second-123456"\n"#;
    works(lab, 4, &format!("printf '[probe]\\n{account}[operate]\\n{account}' > {file}"), "")
        .await?;
    until_output(lab, 1, preflight, "", (1, LOGIN_REMEDY)).await?;
    let output = until_output(lab, 4, "grayfin-agent doctor", "", (1, LOGIN_REMEDY)).await?;
    let wrong_causes = ["does not list it", "is retired", "no node of this host runs"];
    ensure!(!wrong_causes.iter().any(|it| output.contains(it)), "{output}");
    until_output(lab, 4, "grayfin-agent check-config", "", (0, "No password was tried")).await?;

    lab.ddb("node43")?.run(r#"createUser("rotated", "Second-123456", , true)"#).await?;
    // The host agent tries once, so every node must know the account by then.
    for node in ["HActl43", "HActl44", "HActl45", "node46"] {
        wait::until(&format!("`{node}` to know the account"), NOTICE_LIMIT, || async {
            let login = async { lab.ddb(node)?.run(r#"login("rotated", "Second-123456")"#).await };
            login.await.map_err(|error| format!("{error:#}"))
        })
        .await?;
    }
    works(lab, 4, &format!("touch {file}"), "").await?;
    until_output(lab, 1, preflight, "", (0, "Ready")).await.map(drop)
}

/// An operator's laptop has a copy from before a renewal.
async fn revoke_an_operator(lab: &Lab) -> anyhow::Result<()> {
    reissue(lab, 1, "home/.config/grayfin/operator", Duration::from_mins(20))?;
    works(lab, 1, "cp -r .config/grayfin laptop && grayfin setup", "").await?;
    works(lab, 1, "! cmp laptop/operator.pem .config/grayfin/operator.pem", "").await?;
    works(lab, 1, "grayfin --access laptop hosts", "").await?;

    typed(lab, 1, "grayfin coordinator revoke .config/grayfin/operator.pem --reason left", "")
        .await?;
    let freeze = "grayfin --access laptop freeze add --until 2099-01-01 --reason spite";
    until_output(lab, 1, "grayfin --access laptop hosts", "", (1, "revoked")).await?;
    until_output(lab, 1, freeze, "", (1, "revoked")).await?;
    works(lab, 1, "grayfin setup", "").await.map(drop)
}

/// Starts the upgrade while the channel refuses, and mends that.
async fn upgrade_with_a_dead_channel(lab: &Lab, preflight: &str) -> anyhow::Result<()> {
    let switch = "/var/lib/grayfin/channel-works";
    let channel = format!(r#"\n[notify]\ncommand = ["test", "-e", "{switch}"]\n"#);
    let configure = format!("printf '{channel}' >> /etc/grayfin/coordinator.toml");
    works(lab, 1, &format!("{configure} && systemctl restart grayfin-coordinator"), "").await?;
    wait_connected(lab, &HOSTS).await?;
    until_output(lab, 1, preflight, "", (0, "Ready")).await?;

    let start = format!("grayfin rollout start --to {TO} --yes --soak 2s");
    let output = until_output(lab, 1, &start, "", (0, "started")).await?;
    ensure!(output.contains("the last message through `command test` failed"), "{output}");
    until_output(lab, 1, preflight, "", (1, "the last message through `command test`")).await?;
    let retest = printed_command(&output, "grayfin notify")?;
    works(lab, 1, &format!("touch {switch} && {retest}"), "").await?;

    let output =
        lab.run_interactive(lab.host(1)?, "grayfin rollout watch", &[], ROLLOUT_LIMIT).await?;
    ensure!(output.contains(&format!("trade to {TO}: done")), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_printed_remedies_lead_from_months_of_rest_to_an_upgrade() {
    let options =
        Options { no_grayfin: true, hosts: 4, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        if !has_new_servers(lab).await? {
            return Ok(());
        }
        let join = set_up(lab).await?;
        let add_hooks = format!("{ADD_HOOKS} && systemctl restart grayfin-agent");
        for host in 1..=3 {
            works(lab, host, &format!("{join} && {add_hooks}"), &token(lab, host).await?).await?;
        }
        wait_connected(lab, &HOSTS[..3]).await?;

        Box::pin(add_a_clone(lab, &join)).await?;
        Box::pin(reinstall(lab, &join)).await?;
        add_package(lab).await?;
        let preflight = format!("grayfin preflight --to {TO}");
        Box::pin(renew_an_expired_host(lab, &preflight)).await?;
        Box::pin(change_an_account(lab, &preflight)).await?;
        Box::pin(revoke_an_operator(lab)).await?;

        let output =
            until_output(lab, 1, &preflight, "", (0, "missing on `host44, host46`")).await?;
        ensure!(output.contains("the only coordinator runs on host43"), "{output}");
        for host in [2, 4] {
            works(lab, host, &add_hooks, "").await?;
        }
        let output = until_output(lab, 1, &preflight, "", (0, "Ready")).await?;
        ensure!(!output.contains("load balancer hooks"), "{output}");

        Box::pin(upgrade_with_a_dead_channel(lab, &preflight)).await
    })
    .await;
}

/// The third server gets a new name with a certificate that is issued by hand, so no `join` can refuse it.
async fn rename_by_hand(lab: &Lab) -> anyhow::Result<()> {
    let issue = "grayfin pki issue --dir /etc/grayfin/ca --out by-hand agent by-hand";
    works(lab, 1, issue, "").await?;
    for file in ["by-hand.pem", "by-hand.key"] {
        put(lab, 3, file, &fs::read(lab.private_root(HOSTS[0]).join("home").join(file))?)?;
    }
    let rename = r#"systemctl stop grayfin-agent && rm -r /var/lib/grayfin-agent/* &&
        cp by-hand.pem /etc/grayfin/agent/agent.pem && cp by-hand.key /etc/grayfin/agent/agent.key &&
        sed -i 's/^host = .*/host = "by-hand"/' /etc/grayfin/agent.toml && systemctl start grayfin-agent"#;
    works(lab, 3, rename, "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_printed_removals_let_servers_keep_their_new_names() {
    let options = Options { no_grayfin: true, version: FROM.to_owned(), ..Options::default() };
    suite::in_lab(&options, async |lab| {
        if !has_new_servers(lab).await? {
            return Ok(());
        }
        let join = set_up(lab).await?;
        for host in 1..=3 {
            works(lab, host, &join, &token(lab, host).await?).await?;
        }
        wait_connected(lab, &HOSTS[..3]).await?;
        add_package(lab).await?;
        let remove = async |output: &str| {
            let command = printed_command(output, "grayfin host remove")?;
            let output = works(lab, 1, &command, "").await?;
            print_line(&format!("$ {command}\n{output}"));
            anyhow::Ok(())
        };

        let (any_host, refusal) = rejoin_under_a_new_name(lab, &join).await?;
        remove(&refusal).await?;
        works(lab, 2, &format!("{join} --host renamed"), &any_host).await?;
        wait_connected(lab, &["host43", "host45", "renamed"]).await?;

        rename_by_hand(lab).await?;
        let preflight = format!("grayfin preflight --to {TO}");
        let output = until_output(lab, 1, &preflight, "", (1, "joined again as `by-hand`")).await?;
        ensure!(!output.contains("declare-dead"), "{output}");
        remove(&output).await?;
        wait_connected(lab, &["by-hand", "host43", "renamed"]).await?;

        until_output(lab, 1, &preflight, "", (0, "Ready")).await?;
        let start = format!("grayfin rollout start --to {TO} --yes --soak 2s --watch");
        let output = lab.run_interactive(lab.host(1)?, &start, &[], ROLLOUT_LIMIT).await?;
        ensure!(output.contains(&format!("trade to {TO}: done")), "{output}");
        Ok(())
    })
    .await;
}
