//! The node that runs is asked whether it could start again: its files, its name, its port, its log, and the account
//! that it is started with. What keeps it from starting is said before anything is stopped, and what only may is
//! mentioned.
//!
//! Each is a fault that operators of other systems reported, or one of the same kind. All could run on a real cluster.

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lab_harness::suite::{self, CANARY, NOTICE_LIMIT, TO, options};
use lab_harness::{Lab, Options, wait};
use standin::config::Role;

use crate::host_faults::faults_of_others::is_missed;

/// An address of another network card, as far as a host's own names go.
const OTHER: &str = "127.0.1.1";

fn work(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().work(&lab.host(host)?.name, lab.cluster()))
}

/// `preflight` mentions something about a host, and would start all the same.
async fn is_mentioned(lab: &Lab, words: &[&str]) -> anyhow::Result<()> {
    wait::until(&format!("{words:?} to be mentioned"), NOTICE_LIMIT, || async {
        let answer = lab.preflight(TO, &CANARY).await.map_err(|error| format!("{error:#}"))?;
        let risks = answer.assessment.iter().flat_map(|found| &found.risks);
        let seen: Vec<String> = risks
            .filter(|risk| risk.id == "GF0325")
            .flat_map(|risk| &risk.evidence)
            .map(|it| format!("{}: {}", it.subject, it.value))
            .collect();
        let told = seen.iter().any(|line| words.iter().all(|word| line.contains(word)));
        let against = suite::blocking_reasons(&answer);
        if told && answer.ready { Ok(()) } else { Err(format!("{seen:?}; {against:?}")) }
    })
    .await
}

/// Files are taken from the nodes' account in five ways; each node continues writing to its own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn files_that_a_node_could_not_reopen_are_reported() {
    suite::in_lab(&options(), async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let work = work(lab, 1)?.display().to_string();
        let output = format!("{work}/controller.nohup");
        let back = |path: &str| format!("chown --reference={work}/config {path}");
        let words = [output.as_str(), "it belongs to root"];
        let harm = format!("chown root:root {output} && chmod 644 {output}");
        is_missed(lab, 1, [&harm, &back(&output)], words).await?;

        let log = format!("{work}/log/controller.log");
        let harm = format!("chown root:root {log}");
        is_missed(lab, 1, [&harm, &back(&log)], [&log, "it belongs to root"]).await?;

        // It was removed, and cannot be made anew.
        let harm = format!("rm {output} && chown root:root {work}");
        let words = [work.as_str(), "make `controller.nohup` anew"];
        is_missed(lab, 1, [&harm, &back(&work)], words).await?;

        let node = lab.alias(1, Role::DataNode)?;
        let log = format!("{work}/log/{node}.log");
        let harm = format!("mv {log} {log}.old && mkdir {log}");
        let mend = format!("rmdir {log} && mv {log}.old {log}");
        is_missed(lab, 1, [&harm, &mend], [&log, "a directory is there now"]).await?;

        // As after an error of its disk. What is open stays open.
        let logs = format!("{work}/log");
        let harm = format!("mount --bind {logs} {logs} && mount -o remount,ro,bind {logs}");
        let words = [logs.as_str(), "its volume can only be read now"];
        is_missed(lab, 1, [&harm, &format!("umount -l {logs}")], words).await?;

        let log = format!("{work}/log/controller.log");
        lab.shell(1, &format!("ln -sfn /dev/null {log}")).await?;
        is_mentioned(lab, &[&log, "cannot be read there"]).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}

/// The password of the account has expired that a unit's `su` becomes. Old processes do not mind.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn an_account_that_su_refuses_is_reported() {
    suite::in_lab(&options(), async |lab| {
        if lab.database_user().is_none() {
            suite::skip("only root can give hosts accounts of their own");
            return Ok(());
        }
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let (folder, work) = (lab.paths().machine(&lab.host(1)?.name), work(lab, 1)?);
        let config = lab.paths().agent(&lab.host(1)?.name).join("agent.toml");
        let (config, work) = (config.display().to_string(), work.display().to_string());
        let was = std::fs::read_to_string(&config)?;
        // A service manager that knows one unit, and is asked about nothing else before a rollout.
        let unit = format!(
            "#!/bin/sh\necho Id=db-controller.service\necho LoadState=loaded\necho ActiveState=active\n\
             echo 'ExecStart={{ path=/usr/bin/setsid ; argv[]=/usr/bin/setsid su ddb -s /bin/sh -c cd {work} && \
             sh startController.sh ; ignore_errors=no }}'\n"
        );
        let program = folder.join("systemctl");
        std::fs::write(&program, unit)?;
        let units = format!(
            "units = {{ controller = \"db-controller.service\", systemctl = \"{}\" }}",
            program.display()
        );
        let with = |line: &str| was.replace("[[installation]]\n", &format!("[[installation]]\n{line}\n"));
        ensure!(with(&units) != was, "no installation in {was}");
        std::fs::write(&config, with(&units))?;
        lab.shell(1, &format!("chmod 755 {}", program.display())).await?;
        // The host has its own shadow file, in which the password was changed lately.
        let shadow = folder.join("shadow");
        let today = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / 86_400;
        let fill = format!(
            "cp /etc/shadow {0} && echo \"ddb:*:{today}:0:99999:7:::\" >> {0} && mount --bind {0} /etc/shadow",
            shadow.display()
        );
        lab.shell(1, &fill).await?;
        lab.restart_agent(1).await?;
        lab.wait_ready(TO, &CANARY).await?;
        let expire = |day: u64| {
            let file = shadow.display();
            format!("sed 's/^ddb:\\*:[0-9]*:/ddb:*:{day}:/' {file} > {file}.new && cat {file}.new > /etc/shadow")
        };
        is_missed(lab, 1, [&expire(0), &expire(today)], ["su ddb", "fails"]).await?;

        // The account itself has ended, whatever its password is.
        let ends = |day: &str| {
            let file = shadow.display();
            format!("sed '/^ddb:/s/:[0-9]*:$/:{day}:/' {file} > {file}.new && cat {file}.new > /etc/shadow")
        };
        is_missed(lab, 1, [&ends("1"), &ends("")], ["su ddb", "expired"]).await?;

        // Grayfin runs this as the nodes' own account, for which `su` wants a password.
        let command = "start_controller = [\"su\", \"ddb\", \"-c\", \"sh startController.sh\"]";
        std::fs::write(&config, with(command))?;
        lab.restart_agent(1).await?;
        lab.wait_preflight_refusal(TO, &CANARY, &["GF0316", "starts with `su`"]).await?;
        std::fs::write(&config, was)?;
        lab.restart_agent(1).await?;
        lab.wait_ready(TO, &CANARY).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}

/// What names mean is changed on one host: nodes and old connections live on.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn host_names_and_ports_that_have_been_reassigned_are_reported() {
    let options = Options { netns: true, names: true, ..options() };
    suite::in_lab(&options, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let usual = lab.default_hosts_file();
        let (own, other) = (lab.host(1)?, lab.host(2)?);
        let controller = lab.alias(1, Role::Controller)?;
        let without = |host: &lab_harness::topology::Host| {
            usual.replace(&format!("{} {}\n", host.address, host.node_name()), "")
        };
        let is_now = format!("it is {OTHER} now, and `{controller}` listens on {}", own.address);
        for (names, words) in [
            (format!("{OTHER} {}\n{}", own.node_name(), without(own)), [own.node_name(), is_now]),
            // No DNS server can be reached here.
            (without(other), [other.node_name(), "nobody said in time what this name".to_owned()]),
            (
                format!("{OTHER} {}\n{}", other.node_name(), without(other)),
                [other.node_name(), "this machine itself".to_owned()],
            ),
        ] {
            lab.write_hosts_file(1, &names)?;
            lab.wait_preflight_refusal(TO, &CANARY, &["host-checks", &words[0], &words[1]]).await?;
            lab.write_hosts_file(1, &usual)?;
            lab.wait_ready(TO, &CANARY).await?;
        }

        // From now on the kernel may give the nodes' ports to anybody.
        let range = "/proc/sys/net/ipv4/ip_local_port_range";
        lab.shell(1, &format!("echo 8000 60999 > {range}")).await?;
        is_mentioned(lab, &["port 8920-8922", "ip_local_reserved_ports=8920-8922"]).await?;
        suite::ensure_untouched(&observer).await
    })
    .await;
}

/// Behind the first address of a name nobody answers: an IPv6 address of the host itself, the same of another host, and
/// an IPv4 address that this one had before.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_dead_address_beside_a_good_one_silences_no_node() {
    suite::in_lab(&Options { netns: true, names: true, ..options() }, async |lab| {
        lab.wait_ready(TO, &CANARY).await?;
        let observer = lab.observer()?;
        let (own, other) = (lab.host(1)?, lab.host(2)?);
        let (network, _) = own.address.rsplit_once('.').context("it is an IPv4 address")?;
        let (six, four) = ("fd00:1::99", format!("{network}.42"));
        lab.shell(1, "ip address add fd00:1::1/64 dev eth0 nodad").await?;
        for dead in [six, &four] {
            let nobody = "lladdr 02:ff:ff:ff:ff:ff nud permanent dev eth0";
            lab.shell(1, &format!("ip neighbour replace {dead} {nobody}")).await?;
        }
        for (dead, name) in [(six, own), (six, other), (&four, other)] {
            let name = name.node_name();
            lab.write_hosts_file(1, &format!("{dead} {name}\n{}", lab.default_hosts_file()))?;
            let all = lab.shell(1, &format!("getent ahosts {name}")).await?;
            ensure!(all.starts_with(&format!("{dead} ")), "the dead address comes first: {all}");
            lab.restart_agent(1).await?;
            lab.wait_hosts_connected().await?;
            lab.wait_ready(TO, &CANARY).await?;
            let doctor = lab.agent_cli(1, &["doctor"]).await?;
            ensure!(doctor.is_success(), "{dead} for {name}: {doctor:?}");
        }
        suite::ensure_untouched(&observer).await
    })
    .await;
}
