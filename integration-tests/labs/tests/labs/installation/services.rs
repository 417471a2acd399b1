//! What a service manager takes from a program, and what works by hand all the same: nodes with mounts of their own,
//! a coordinator that can gain no rights.
//!
//! Each is a fault that operators of other systems reported, or one of the same kind. All could run on a real cluster.

use std::fs;

use anyhow::ensure;
use lab_harness::ddb::{PASSWORD, USER};
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, ROLLOUT_LIMIT, TO, options};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;

use crate::installation::first_hour::{has_new_servers, put, token, wait_connected, works, zips};

/// Starts the nodes of a host again, as services for which `mount` was done and for nobody else.
async fn start_with_own_mounts(lab: &Lab, number: u8, mount: &str) -> anyhow::Result<()> {
    let host = lab.host(number)?;
    for node in lab.cluster().nodes.iter().filter(|node| node.host == number) {
        lab.kill(&Target::Node(node.alias().to_owned())).await?;
    }
    let (work, as_database) =
        (lab.paths().work(&host.name, lab.cluster()), lab.database_user_prefix(host));
    for script in ["startController.sh", "startAgent.sh"] {
        let service = format!("{mount} && cd {} && {as_database}bash {script}", work.display());
        lab.shell(number, &format!("unshare --mount --propagation slave sh -c '{service}'"))
            .await?;
    }
    // Its DolphinDB agent starts it, in the same service.
    lab.restart(&Target::Node(lab.alias(number, Role::DataNode)?)).await?;
    lab.wait_healthy().await?;
    let differ = "for p in /proc/[0-9]*; do readlink $p/ns/mnt; done | sort -u | wc -l";
    let namespaces = lab.shell(number, differ).await?;
    ensure!(namespaces.trim() != "1", "the nodes have the mounts of their host");
    Ok(())
}

/// `PrivateTmp=` on the first host, `ProtectSystem=` on the second; on the third it is `join` that runs in such a service.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn nodes_with_mounts_of_their_own_are_found_and_upgraded() {
    suite::in_lab(&Options { no_grayfin: true, ..options() }, async |lab| {
        if !has_new_servers(lab).await? {
            return Ok(());
        }
        // The lab itself must stay in sight.
        let private = if lab.paths().root().starts_with("/tmp") { "/var/tmp" } else { "/tmp" };
        start_with_own_mounts(lab, 1, &format!("mount -t tmpfs none {private}")).await?;
        start_with_own_mounts(lab, 2, "mount --rbind /usr /usr && mount -o remount,bind,ro /usr")
            .await?;
        let address = format!("{}:7430", lab.host(1)?.address);
        works(lab, 1, &format!("grayfin setup --address {address}"), "").await?;
        let account = format!("user = \"{USER}\"\npassword = \"{PASSWORD}\"\n");
        let accounts = format!("[probe]\n{account}[operate]\n{account}");
        let join =
            format!("grayfin-agent join {address} --credentials accounts.toml --cluster trade");
        for (host, before) in [(1, ""), (2, ""), (3, "unshare --mount --propagation slave ")] {
            put(lab, host, "accounts.toml", accounts.as_bytes())?;
            let said =
                works(lab, host, &format!("{before}{join}"), &token(lab, host).await?).await?;
            ensure!(!said.contains("container") && !said.contains("nothing runs"), "{said}");
        }
        wait_connected(lab, &["host43", "host44", "host45"]).await?;

        for zip in zips(lab)? {
            works(lab, 1, &format!("grayfin package add {}", zip.display()), "").await?;
        }
        wait::until("a rollout to be possible", NOTICE_LIMIT, || async {
            let line = format!("grayfin preflight --to {TO}");
            works(lab, 1, &line, "").await.map_err(|error| format!("{error:#}"))
        })
        .await?;
        let start = format!("grayfin rollout start --to {TO} --yes --watch --soak 2s");
        let said = lab.run_interactive(lab.host(1)?, &start, &[], ROLLOUT_LIMIT).await?;
        ensure!(said.contains(&format!("trade to {TO}: done")), "{said}");
        Ok(())
    })
    .await;
}

/// A mail system in the directory where it is run: only a set-gid program may write into its queue.
const MAIL: &str = "mkdir spool && mount -t tmpfs -o mode=755 none spool && cd spool && \
    mkdir -m 770 queue && cp \"$(command -v tee)\" postdrop && chgrp 60950 queue postdrop && chmod 2755 postdrop";
/// The coordinator's account.
const AS_ACCOUNT: &str = "setpriv --reuid 60951 --regid 60951 --clear-groups";

/// Starts the coordinator again, with a shell's line as its command for notices.
async fn tell_by(lab: &Lab, line: &str) -> anyhow::Result<()> {
    let file = lab.paths().machine(&lab.coordinator(1)?.name).join("coordinator.toml");
    let text = fs::read_to_string(&file)?;
    let before = text.split("\n[notify]").next().unwrap_or_default();
    let notify = format!("[notify]\ncommand = [\"sh\", \"-c\", {line:?}]\ntimeout_ms = 5000\n");
    fs::write(&file, format!("{before}\n{notify}"))?;
    lab.restart(&Target::Coordinator(1)).await?;
    lab.wait_hosts_connected().await
}

/// Waits until both commands that show a rollout say why nobody was told of it, or neither says such a thing.
async fn is_not_told(lab: &Lab, id: &str, why: Option<&str>) -> anyhow::Result<()> {
    for command in [&["rollout", "status", id][..], &["explain", id]] {
        wait::until(&format!("{command:?} to say {why:?}"), NOTICE_LIMIT, || async {
            let said = lab.cli(command).await.map_err(|error| format!("{error:#}"))?.out;
            let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
            let after = said.split_once("You were not told of this").map(|(_, after)| after);
            let fits = match (why, after) {
                (Some(why), Some(after)) => after.contains(why),
                (None, None) => said.contains("halted"),
                (Some(_), None) | (None, Some(_)) => false,
            };
            if fits { Ok(()) } else { Err(said) }
        })
        .await?;
    }
    Ok(())
}

/// A rollout halts. The mail about it fails under `NoNewPrivileges=`, is tried for ever, as Postfix does, and fails under
/// `ProtectSystem=strict`. Once the service is loosened, it arrives.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_mail_that_a_hardened_service_cannot_send_is_missed_where_people_look() {
    let installation_cfg = vec!["hooks = { before_stop = [\"false\"] }".to_owned()];
    suite::in_lab(&Options { installation_cfg, ..options() }, async |lab| {
        if lab.database_user().is_none() {
            suite::skip("only root can give a coordinator an account of its own");
            return Ok(());
        }
        let machine = &lab.coordinator(1)?.name;
        let folder = lab.paths().machine(machine);
        let shell = async |line: &str| {
            lab.run_on(machine, folder.clone(), &["sh", "-c", line], NOTICE_LIMIT).await
        };
        let made = shell(MAIL).await?;
        ensure!(made.is_success(), "{made:?}");
        let spool = format!("cd {}/spool", folder.display());
        let send = "./postdrop -a queue/mail";
        let hardened = format!("{AS_ACCOUNT} --no-new-privs {send}");
        let read_only =
            format!("unshare --mount sh -c 'mount -o remount,bind,ro . && {AS_ACCOUNT} {send}'");
        let for_ever = format!("until {hardened}; do sleep 1; done");
        tell_by(lab, &format!("{spool} && {hardened}")).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_halted(&id, &["before_stop"]).await?;
        for (line, why) in [
            (hardened, "Permission denied"),
            (for_ever, "did not end within"),
            (read_only, "Read-only file system"),
        ] {
            tell_by(lab, &format!("{spool} && {line}")).await?;
            is_not_told(lab, &id, Some(why)).await?;
            let tried = suite::combined_output(&lab.cli(&["notify", "test"]).await?);
            let tried = tried.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(tried.contains(why) && tried.contains("can gain no rights"), "{tried}");
            ensure!(!tried.contains("needs `[notify]`"), "it has that: {tried}");
        }

        tell_by(lab, &format!("{spool} && {AS_ACCOUNT} {send}")).await?;
        wait::until_true("the mail to arrive", NOTICE_LIMIT, || async {
            shell("grep -q halted spool/queue/mail").await.is_ok_and(|done| done.is_success())
        })
        .await?;
        is_not_told(lab, &id, None).await
    })
    .await;
}
