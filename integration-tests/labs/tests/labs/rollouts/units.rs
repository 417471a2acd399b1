//! Nodes under a service manager that brings back what dies and starts what is enabled at each boot:
//! while a host is worked on, it starts nothing, and afterwards everything is as it was.
//!
//! The service manager is a stand-in too: the command line is the one of the host agent's own tests,
//! and a loop on each host does what `Restart=always` and `WantedBy=multi-user.target` would.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use lab_harness::suite::{self, CANARY, FROM, NOTICE_LIMIT, TO};
use lab_harness::{Lab, Options, Target, wait};
use standin::config::Role;

/// The units' names and the vendor's scripts that they run.
const UNITS: [(Role, &str, &str); 2] = [
    (Role::Controller, "db-controller.service", "startController.sh"),
    (Role::DdbAgent, "db-agent.service", "startAgent.sh"),
];
/// Rounds of the loop that must pass to show that nothing is started; one takes half a second.
const ROUNDS: usize = 6;
/// For a command on a host that ends at once.
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// What a service manager does by itself: at the boot it starts what is enabled, and later again what
/// is active and has been gone for two seconds; never what is masked. A round starts no program but `sleep`:
/// there is one of these on each host.
const MANAGER: &str = r#"
begin() {
    if ! grep -q ^LoadState=masked units/$1.service; then
        sh ./systemctl start $1.service && echo started $1 >> started
    fi
}
runs() {
    for process in /proc/[0-9]*; do
        mapfile -d '' -t words 2> /dev/null < $process/cmdline
        for word in "${words[@]}"; do
            [[ $word == $1 ]] && return 0
        done
    done
    return 1
}
if [ $1 = boot ]; then
    for unit in db-controller db-agent; do
        grep -q ^UnitFileState=enabled units/$unit.service && begin $unit
    done
fi
declare -A gone
while :; do
    for name in controller agent; do
        IFS= read -r -d '' unit < units/db-$name.service
        if [[ $unit != *ActiveState=active* ]] || runs $name; then
            gone[$name]=0
        else
            gone[$name]=$((gone[$name] + 1))
        fi
        if [ ${gone[$name]} -gt 3 ]; then
            gone[$name]=0
            begin db-$name
        fi
    done
    echo round >> rounds
    sleep 0.5
done
"#;

pub(crate) fn options() -> Options {
    Options {
        version: FROM.to_owned(),
        installation_cfg: vec![
            "units = { controller = \"db-controller.service\", ddb_agent = \"db-agent.service\" }"
                .to_owned(),
        ],
        ..Options::default()
    }
}

/// The directory with a host's `systemctl` and its units.
pub(crate) fn home(lab: &Lab, host: u8) -> anyhow::Result<PathBuf> {
    Ok(lab.paths().machine(&lab.host(host)?.name).join("manager"))
}

/// Installs the service manager on every host.
pub(crate) async fn install(lab: &Lab) -> anyhow::Result<()> {
    install_without_restarts(lab).await?;
    for host in &lab.topology().hosts {
        begin(lab, host.number, "later").await?;
    }
    Ok(())
}

/// Installs units with `Restart=no` on every host.
pub(crate) async fn install_without_restarts(lab: &Lab) -> anyhow::Result<()> {
    let text = include_str!("../../../../../agent/tests/it/stand_in_systemctl.sh");
    for host in &lab.topology().hosts {
        let home = home(lab, host.number)?;
        fs::create_dir_all(home.join("units"))?;
        fs::write(home.join("systemctl"), text)?;
        fs::write(home.join("manager"), MANAGER)?;
        fs::set_permissions(home.join("systemctl"), fs::Permissions::from_mode(0o755))?;
        let work = lab.paths().work(&host.name, lab.cluster());
        for (_, unit, script) in UNITS {
            let text = format!(
                "LoadState=loaded\nActiveState=active\nUnitFileState=enabled\nMainPID=0\n\
                 ExecStart=cd {} && setsid {}sh {script}\n",
                work.display(),
                lab.database_user_prefix(host)
            );
            fs::write(home.join("units").join(unit), text)?;
        }
        let config = lab.paths().agent(&host.name).join("agent.toml");
        let text = fs::read_to_string(&config)?;
        let program = home.join("systemctl").display().to_string();
        let units = "[installation.units]\n";
        ensure!(text.contains(units), "no units in `{}`: {text}", config.display());
        fs::write(&config, text.replace(units, &format!("{units}systemctl = \"{program}\"\n")))?;
        lab.restart_agent(host.number).await?;
    }
    lab.wait_hosts_connected().await
}

/// Makes the running nodes the main processes of their units, so that host agents find these without a setting. The
/// control group is only a file, mounted over the process's own.
pub(crate) async fn adopt_nodes(lab: &Lab) -> anyhow::Result<()> {
    for host in &lab.topology().hosts {
        for (role, unit, _) in UNITS {
            let script = format!(
                "cd {home} && pid=$(pgrep -f -- '[-]mode {mode} ') && \
                 sed -i s/^MainPID=.*/MainPID=$pid/ units/{unit} && \
                 echo 0::/system.slice/{unit} > {unit}.cgroup && \
                 mount --bind {unit}.cgroup /proc/$pid/cgroup",
                home = home(lab, host.number)?.display(),
                mode = role.as_str(),
            );
            lab.shell(host.number, &script).await?;
        }
    }
    Ok(())
}

/// Starts a host's service manager, as its boot would.
async fn begin(lab: &Lab, host: u8, how: &str) -> anyhow::Result<()> {
    let command = format!("setsid bash manager {how} > manager.log 2>&1 < /dev/null &");
    let argv = ["bash", "-c", &command];
    let done = lab.run_on(&lab.host(host)?.name, home(lab, host)?, &argv, COMMAND_LIMIT).await?;
    ensure!(done.is_success(), "{done:?}");
    Ok(())
}

/// Waits until the service manager of a host has looked at its units so many times more.
pub(crate) async fn rounds(lab: &Lab, host: u8, rounds: usize) -> anyhow::Result<()> {
    let file = home(lab, host)?.join("rounds");
    let count = || fs::read_to_string(&file).unwrap_or_default().lines().count();
    let before = count();
    wait::until_true("the service manager to look at its units", NOTICE_LIMIT, || async {
        count() >= before + rounds
    })
    .await
}

/// What the service manager has started by itself on a host.
pub(crate) fn started(lab: &Lab, host: u8) -> anyhow::Result<usize> {
    let text = fs::read_to_string(home(lab, host)?.join("started")).unwrap_or_default();
    Ok(text.lines().count())
}

/// A host's units are loaded, enabled and active, as they were installed.
pub(crate) fn ensure_restored(lab: &Lab, host: u8) -> anyhow::Result<()> {
    for (_, unit, _) in UNITS {
        let text = fs::read_to_string(home(lab, host)?.join("units").join(unit))?;
        let expected = ["LoadState=loaded", "UnitFileState=enabled", "ActiveState=active"];
        ensure!(expected.iter().all(|it| text.contains(it)), "`{unit}` is not as it was: {text}");
    }
    Ok(())
}

/// No node of a host runs.
fn ensure_down(lab: &Lab, host: u8) -> anyhow::Result<()> {
    for node in lab.cluster().nodes.iter().filter(|node| node.host == host) {
        let pid = lab.node(node.alias())?.pid();
        ensure!(pid.is_none(), "`{}` runs", node.alias());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn a_service_manager_starts_nothing_while_a_host_is_worked_on_not_even_after_a_reboot() {
    suite::in_lab(&options(), async |lab| {
        install(lab).await?;
        // It does bring back what dies: otherwise this test would show nothing.
        let controller = lab.cluster().on_host(1, Role::Controller).map(|it| it.alias().to_owned());
        let controller = anyhow::Context::context(controller, "a controller")?;
        lab.kill(&Target::Node(controller.clone())).await?;
        wait::until_true("the service manager to bring it back", NOTICE_LIMIT, || async {
            lab.node(&controller).is_ok_and(|node| node.pid().is_some())
        })
        .await?;
        lab.wait_healthy().await?;
        let places = [
            "act.execute.stop.after",
            "ledger.finished.backup.after",
            "act.execute.upgrade.before",
        ];
        let hosts = lab.arm_stop_points(&places).await?;
        let before: BTreeMap<u8, usize> = hosts
            .iter()
            .map(|host| Ok((*host, started(lab, *host)?)))
            .collect::<anyhow::Result<_>>()?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;

        lab.wait_agent_stopped(hosts[0]).await?;
        rounds(lab, hosts[0], ROUNDS).await?;
        ensure_down(lab, hosts[0])?;
        lab.resume_agent(hosts[0]).await?;

        // With its backup taken the machine loses its power; at the boot the units are masked.
        lab.wait_agent_stopped(hosts[1]).await?;
        let name = lab.host(hosts[1])?.name.clone();
        lab.kill(&Target::Host(hosts[1])).await?;
        lab.switch_on(&name).await?;
        begin(lab, hosts[1], "boot").await?;
        rounds(lab, hosts[1], ROUNDS).await?;
        ensure_down(lab, hosts[1])?;
        lab.restart_agent(hosts[1]).await?;

        lab.wait_agent_stopped(hosts[2]).await?;
        rounds(lab, hosts[2], ROUNDS).await?;
        ensure_down(lab, hosts[2])?;
        lab.resume_agent(hosts[2]).await?;
        lab.ensure_eventual_success(&id, TO, observer).await?;
        for host in &hosts {
            ensure!(
                before.get(host) == Some(&started(lab, *host)?),
                "the service manager of host {host} started something automatically"
            );
            ensure_restored(lab, *host)?;
        }
        Ok(())
    })
    .await;
}

/// On the second host the feed fails when it is started.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn units_that_stop_with_a_node_are_named_and_started_again_or_told_at_the_end() {
    suite::in_lab(&options(), async |lab| {
        install(lab).await?;
        let unit =
            |host, name: &str| Ok::<_, anyhow::Error>(home(lab, host)?.join("units").join(name));
        for host in 1..=3 {
            let fails = if host == 2 { "yes" } else { "no" };
            let feed = format!("ActiveState=active\nRequiredBy=chart.service\nFails={fails}\n");
            fs::write(unit(host, "feed.service")?, feed)?;
            fs::write(unit(host, "chart.service")?, "ActiveState=active\n")?;
            fs::write(unit(host, "off.service")?, "ActiveState=inactive\n")?;
            let controller = unit(host, "db-controller.service")?;
            let needed = "RequiredBy=feed.service off.service db-agent.service\n";
            fs::write(&controller, fs::read_to_string(&controller)? + needed)?;
        }
        let says = async |command: &[&str], words: &str| {
            let said = lab.cli(command).await?.out.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(said.contains(words), "{said}");
            Ok(())
        };
        lab.wait_ready(TO, &CANARY).await?;
        says(&["plan", "--to", TO], "systemd stops feed.service, chart.service together with")
            .await?;
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        for host in [1, 3] {
            for (name, state) in [("feed", "=active"), ("chart", "=active"), ("off", "=inactive")] {
                let now = fs::read_to_string(unit(host, &format!("{name}.service"))?)?;
                ensure!(now.contains(state), "`{name}` of host {host}: {now}");
            }
        }
        says(&["rollout", "status", &id], "did not start again: feed.service on host44 rollout")
            .await
    })
    .await;
}
