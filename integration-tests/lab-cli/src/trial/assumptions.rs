//! Assumptions that Grayfin relies on and DolphinDB's manual does not settle: each by name, and how it is tested on a
//! server.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use grayfin_agent::ddb::{Connection, Endpoint, Login};
use rustix::process::Signal;
use standin::config::Role;
use standin_lang::value::{Value, format::text};

use super::{Trial, degraded_writes, probes, workload};
use lab_harness::ddb::{Ddb, PASSWORD, USER};
use lab_harness::hostns::Finished;
use lab_harness::topology::Node;
use lab_harness::vendor::Vendor;
use lab_harness::{Lab, Options, processes, wait};

/// An assumption about the real server.
#[derive(Debug)]
pub(super) struct Assumption {
    pub(super) name: &'static str,
    pub(super) belief: &'static str,
}

macro_rules! questions {
    ($($constant:ident = $name:literal, $belief:literal;)*) => {
        $(pub(super) const $constant: Assumption = Assumption { name: $name, belief: $belief };)*
        pub(super) const ALL: &[Assumption] = &[$($constant),*];
    };
}

questions! {
    CONTROLLER_HOME = "controller-home", "a controller's home is the directory above its alias, and has ALIAS/raft";
    START_BY_ALIAS = "start-by-alias", "`startDataNode` starts a node by its alias, or refuses it";
    NEW_START_LINE = "new-start-line", "the new version logs a complete start in words that we know";
    OUTLIVES_AGENT = "outlives-agent", "a data node continues when its DolphinDB agent ends";
    PLAIN_SUBSCRIPTION = "plain-subscription", "`raftGroup` of an ordinary subscription is negative, null or absent";
    BATCHED_FLOW = "batched-flow", "the publisher's `msgOffset` advances while a subscriber's batch is not full";
    FAILED_SCRIPT = "failed-script", "the log shows that a startup script has failed, in a form that Grayfin reads";
    JOB_LISTS = "job-lists", "`getScheduledJobs` shows several times and days of a job in a form that Grayfin reads";
    ENCRYPTED_LOGIN = "encrypted-login", "controllers and data nodes take a login that is encrypted with `getDynamicPublicKey`";
    NO_ZONE = "no-zone", "`zone` in `getClusterPerf` is empty or absent without zones";
    ALIAS_IN_ARGUMENTS = "alias-in-arguments", "a data node's process names it by `-localSite`, `-config` or the end of `-home`";
    DEFAULTS_TOLD = "defaults-told", "`getConfig()` also tells the directories that are not configured";
    PLAIN_PACKAGE = "plain-package", "a package has no directory but `server/`, no links, and names in UTF-8";
    MVCC_NOT_SHARED = "mvcc-not-shared", "highly available MVCC tables are not among the shared objects";
    QUEUED_COPIES = "queued-copies", "copies that were queued while recovery was suspended are dropped when the node is back";
    ORCA_UNLISTED = "orca-unlisted", "Orca's tables are not listed with the ordinary ones, and the console's filters take out its engines and subscriptions";
    ORCA_META = "orca-meta", "a data node tells a graph's status, its engines, and that its checkpoints are off";
    ZONE_FACTOR = "zone-factor", "`getConfig` tells `ZONE.dfsReplicationFactor`";
    SHARK_NAMED = "shark-named", "a package for graphics processors says so in its name";
    TWO_VERSIONS = "two-versions", "members of a streaming Raft group understand each other across the two versions";
    GROUP_GRANT = "compute-group-grant", "an administrator with `COMPUTE_GROUP_EXEC` can query a node of that compute group";
    OLDER_PATCH = "older-patch", "an older patch starts on the files of a newer one, and finds all rows";
    ADDED_VOLUME = "added-volume", "`getConfig()` shows a volume that `addVolumes` has added";
    DEGRADED_WRITES = "degraded-writes", "with one of two data nodes down, an existing partition accepts writes";
    DEGRADED_PARTITIONS = "degraded-partitions", "with one of two data nodes down, a new partition is refused";
}

/// What a cluster with one controller cannot answer.
pub(super) const NEED_THREE_HOSTS: [Assumption; 6] =
    [MVCC_NOT_SHARED, ORCA_UNLISTED, ORCA_META, ZONE_FACTOR, TWO_VERSIONS, GROUP_GRANT];

/// The shortest that a server takes.
pub(super) const RECOVERY_WAIT: Duration = Duration::from_secs(60);

/// Older versions subscribe only with a port for it.
pub(super) const SUBSCRIBING: &str = "subPort=8950";

/// For a node to end or to start.
pub(super) const NODE_LIMIT: Duration = Duration::from_mins(2);

/// What does not happen within this time is taken not to happen.
pub(super) const WATCHED: Duration = Duration::from_secs(15);

pub(super) type CheckResult = anyhow::Result<(bool, String)>;

/// The host whose nodes are stopped by hand.
pub(super) fn restarted_host(lab: &Lab) -> u8 {
    lab.options().hosts
}

/// The node of a role that is stopped by hand: that of the last host which has one.
pub(super) fn node(lab: &Lab, role: Role) -> anyhow::Result<&Node> {
    lab.cluster().with_role(role).last().context("there is no such node")
}

pub(super) fn client(lab: &Lab, role: Role) -> anyhow::Result<Ddb> {
    Ok(Ddb::for_address(node(lab, role)?.site.address()))
}

pub(super) async fn leader(lab: &Lab) -> anyhow::Result<Ddb> {
    Ok(Ddb::for_address(lab.leader(lab.cluster()).await?.site.address()))
}

/// A column as texts; none if the table has no such column.
pub(super) fn column(table: &Value, name: &str) -> anyhow::Result<Option<Vec<String>>> {
    let Value::Table(table) = table else { anyhow::bail!("it is no table: {}", text(table)) };
    Ok(table.column(name).map(|all| all.values().map(|it| text(&it)).collect()))
}

fn key(dictionary: &Value, name: &str) -> Option<Value> {
    let Value::Dictionary(dictionary) = dictionary else { return None };
    dictionary.text_key(name)
}

/// Whether a condition becomes true within the timeout.
pub(super) async fn becomes_true(limit: Duration, look: impl AsyncFn() -> bool) -> bool {
    wait::until_true("it", limit, || look()).await.is_ok()
}

/// Tests the assumptions about a running cluster.
pub(super) async fn check_running_cluster(lab: &Lab, trial: &mut Trial) {
    let home = async {
        ensure!(lab.options().controllers > 1, "one controller has no Raft log");
        let alias = node(lab, Role::Controller)?.alias();
        let home = client(lab, Role::Controller)?.text("getHomeDir()").await?;
        let work = lab.paths().work(&lab.host(restarted_host(lab))?.name, lab.cluster());
        Ok((work.join(&home).join(alias).join("raft").is_dir(), format!("its home is {home}")))
    };
    trial.record_answer(&CONTROLLER_HOME, home.await);
    let zones = async {
        let zones = column(&leader(lab).await?.eval("getClusterPerf(true)").await?, "zone")?;
        Ok((zones.iter().flatten().all(String::is_empty), format!("the zones are {zones:?}")))
    };
    trial.record_answer(&NO_ZONE, zones.await);
    trial.record_answer(&ENCRYPTED_LOGIN, check_encrypted_login(lab).await);
    let defaults = async {
        let (mut told, mut holds) = (Vec::new(), true);
        for (role, name) in [
            (Role::Controller, "dfsMetaDir"),
            (Role::DataNode, "chunkMetaDir"),
            (Role::DataNode, "volumes"),
        ] {
            let value = key(&client(lab, role)?.eval("getConfig()").await?, name);
            holds &= value.as_ref().is_some_and(|it| !text(it).is_empty());
            told.push(format!("{name}={}", value.as_ref().map(text).unwrap_or_default()));
        }
        Ok((holds, told.join(", ")))
    };
    trial.record_answer(&DEFAULTS_TOLD, defaults.await);
    let shark = async {
        let product = key(&leader(lab).await?.eval("license()").await?, "productKey");
        let product = product.as_ref().map(text).unwrap_or_default();
        ensure!(product == "SHARK", "this is no such package: its licence is for {product:?}");
        let name = lab_harness::vendor::name(
            lab.options().vendor.server.as_deref().context("no package")?,
        );
        Ok((name.to_ascii_uppercase().contains("SHARK"), name))
    };
    trial.record_answer(&SHARK_NAMED, shark.await);
    trial.record_answer(&ALIAS_IN_ARGUMENTS, check_arguments(lab));
    trial.record_answer(&PLAIN_SUBSCRIPTION, check_subscription(lab).await);
    trial.record_answer(&BATCHED_FLOW, workload::check_batched_flow(lab).await);
    trial.record_answer(&JOB_LISTS, Box::pin(check_job_lists(lab)).await);
}

/// Asks through Grayfin's own client.
async fn check_encrypted_login(lab: &Lab) -> CheckResult {
    let login = Login::new(USER, PASSWORD);
    for node in [lab.leader(lab.cluster()).await?, node(lab, Role::DataNode)?] {
        let endpoint = Endpoint::new(node.site.host.clone(), node.site.port);
        if let Err(error) = Connection::open(&endpoint, Some(&login), None, WATCHED).await {
            return Ok((false, error.to_string()));
        }
    }
    Ok((true, "both have taken it".to_owned()))
}

/// Asked last: a restart would forget the volume, and the chunks on it.
pub(super) async fn check_added_volume(lab: &Lab) -> CheckResult {
    let volume = lab.home(node(lab, Role::DataNode)?)?.join("addedVolume");
    let client = client(lab, Role::DataNode)?;
    client.run(&format!("addVolumes(\"{}\")", volume.display())).await?;

    let volumes = key(&client.eval("getConfig()").await?, "volumes");
    let volumes = volumes.as_ref().map(text).unwrap_or_default();
    Ok((volumes.contains("addedVolume"), format!("volumes={volumes}")))
}

/// Grayfin's own reader is the judge. The job is deleted again, so that the upgrade does not wait for it.
async fn check_job_lists(lab: &Lab) -> CheckResult {
    let node = client(lab, Role::DataNode)?;
    node.run("scheduleJob(`trial, `lists, version, [02:00m, 17:30m], 2023.01.01, 2043.01.01, 'W', [1, 3, 5])").await?;
    let (table, report) = (
        node.eval("getScheduledJobs(`trial)").await,
        probes::run_doctor(lab, restarted_host(lab), "jobs").await,
    );
    node.run("deleteScheduledJob(`trial)").await?;
    let Value::Table(table) = table? else { anyhow::bail!("`getScheduledJobs` answers no table") };
    let cells = ["scheduleTime", "scheduledTime", "days"].into_iter().filter_map(|name| {
        let column = Value::Vector(table.column(name)?.clone());
        Some(format!("`{name}` is {:?} {}", column.data_type(), text(&column)))
    });
    let jobs = report?.host.workload.jobs;
    let is_read = jobs
        .iter()
        .any(|job| job.minutes == [120, 1_050].into() && job.weekdays == [1, 3, 5].into());
    Ok((is_read, Vec::from_iter(cells).join(", ")))
}

/// The process of a node, also if its arguments do not name it: each host has one of each role.
pub(super) fn process(lab: &Lab, node: &Node) -> anyhow::Result<processes::ProcessId> {
    let server = lab.paths().server(&lab.host(node.host)?.name, lab.cluster());
    let is_node = |pid: &i32| {
        let mode = processes::arguments(*pid).into_iter().skip_while(|it| it != "-mode").nth(1);
        let is_role = mode.map_or(node.role == Role::DataNode, |it| it == node.role.as_str());
        is_role && processes::executable(*pid).is_some_and(|it| it.parent() == Some(&server))
    };
    let pid = processes::all_pids().into_iter().find(is_node);
    pid.and_then(processes::ProcessId::from_pid)
        .with_context(|| format!("`{}` has no process", node.alias()))
}

fn check_arguments(lab: &Lab) -> CheckResult {
    let node = node(lab, Role::DataNode)?;
    let all = processes::arguments(process(lab, node)?.pid);
    let names = |pair: &[String]| {
        ["-localSite", "-config", "-home"].contains(&pair[0].as_str())
            && pair[1].contains(node.alias())
    };
    Ok((all.windows(2).any(names), all.join(" ")))
}

/// What this creates is only in memory, and is lost with the restart that follows.
async fn check_subscription(lab: &Lab) -> CheckResult {
    let node = client(lab, Role::DataNode)?;
    for table in ["asked", "heard"] {
        node.run(&format!("share streamTable(1:0, [`id], [INT]) as {table}")).await?;
    }
    let subscribe = "subscribeTable(tableName=`asked, actionName=`trial, handler=objByName(`heard, true), msgAsTable=true)";
    node.run(subscribe).await?;
    // Some versions list a subscription only when it has had a row.
    node.run("tableInsert(objByName(`asked, true), table([1] as id))").await.ok();
    let workers = || async { node.eval("getStreamingStat().subWorkers").await };
    let is_listed =
        becomes_true(WATCHED, async || workers().await.is_ok_and(|it| !it.is_empty())).await;
    ensure!(is_listed, "the subscription is not in `subWorkers`");
    let groups = column(&workers().await?, "raftGroup")?;
    let is_none = |it: &String| it.is_empty() || it.starts_with('-');
    Ok((groups.iter().flatten().all(is_none), format!("`raftGroup` is {groups:?}")))
}

pub(super) fn describe_exit(done: &Finished) -> String {
    match (done.code, done.signal) {
        _ if done.timed_out => "it does not end".to_owned(),
        (Some(code), _) => format!("exit code {code}"),
        (None, signal) => format!("signal {}", signal.unwrap_or_default()),
    }
}

/// Tells a node to end as Grayfin does, and writes down how it did.
async fn stop(lab: &Lab, trial: &mut Trial, role: Role) -> anyhow::Result<()> {
    let node = node(lab, role)?;
    let process = process(lab, node)?;
    let number = processes::namespace_pid(process.pid).context("it has exited on its own")?;
    let machine = lab.machine(&lab.host(node.host)?.name);
    process.signal(Signal::TERM);
    let ends = becomes_true(NODE_LIMIT, async || !process.is_alive()).await;
    process.signal(Signal::KILL);
    becomes_true(WATCHED, async || machine.orphan_exit(number).await.is_ok_and(|it| it.is_some()))
        .await;
    let how = machine
        .orphan_exit(number)
        .await?
        .map(|done| describe_exit(&Finished { timed_out: !ends, ..done }));
    let thing = format!("the end of a {}", probes::role_name(role));
    trial.record_observation(
        &thing,
        "on SIGTERM",
        how.as_deref().unwrap_or("its parent has taken the exit code"),
    );
    Ok(())
}

async fn run_on_controllers(lab: &Lab, script: &str) -> anyhow::Result<()> {
    for controller in lab.cluster().with_role(Role::Controller) {
        Ddb::for_address(controller.site.address()).run(script).await?;
    }
    Ok(())
}

/// Copies of chunks that wait for their turn.
async fn queued_copies(lab: &Lab) -> anyhow::Result<usize> {
    let tasks = leader(lab).await?.eval("getRecoveryTaskStatus()").await?;
    let states = column(&tasks, "Status")?.context("`getRecoveryTaskStatus` has no `Status`")?;
    Ok(states.iter().filter(|it| *it == "Waiting").count())
}

/// Stops the nodes of one host in Grayfin's order, and starts them again.
pub(super) async fn check_restart(lab: &Lab, trial: &mut Trial) -> anyhow::Result<()> {
    let data = node(lab, Role::DataNode)?;
    let script_failure = Box::pin(workload::check_failed_script(lab, trial)).await;
    trial.record_answer(&FAILED_SCRIPT, script_failure);

    let table = degraded_writes::create_table(lab).await;
    let suspended = run_on_controllers(lab, "suspendRecovery()").await;
    let process = process(lab, data)?;
    stop(lab, trial, Role::DdbAgent).await?;
    let ends = becomes_true(WATCHED, async || !process.is_alive()).await;
    let seen =
        format!("{} s later it {}", WATCHED.as_secs(), if ends { "had ended" } else { "ran" });
    trial.record_answer(&OUTLIVES_AGENT, Ok((!ends, seen)));
    if !ends {
        stop(lab, trial, Role::DataNode).await?;
    }
    Box::pin(degraded_writes::check(lab, trial, table)).await;
    let before = async {
        suspended?;
        ensure!(lab.options().hosts > lab.options().replication, "no other host could take a copy");
        becomes_true(RECOVERY_WAIT + WATCHED * 2, async || {
            queued_copies(lab).await.is_ok_and(|it| it > 0)
        })
        .await;
        queued_copies(lab).await
    };
    let before = before.await;
    lab.start_node(node(lab, Role::DdbAgent)?).await?;
    let by_alias = start_by_alias(lab, data).await;
    trial.record_answer(&START_BY_ALIAS, by_alias);
    if self::process(lab, data).is_err() {
        lab.start_node(data).await?;
    }
    let dropped = async {
        let before = before?;
        ensure!(before > 0, "no copy was queued while the node was down");
        let ready = Ddb::for_address(data.site.address());
        let is_ready = async || {
            ready.eval("isDataNodeInitialized()").await.is_ok_and(|it| it.as_bool() == Some(true))
        };
        ensure!(becomes_true(NODE_LIMIT, is_ready).await, "the node is not back");
        becomes_true(WATCHED, async || queued_copies(lab).await.is_ok_and(|it| it == 0)).await;
        let after = queued_copies(lab).await?;
        Ok((after == 0, format!("{before} waited while it was down, {after} when it was back")))
    };
    trial.record_answer(&QUEUED_COPIES, dropped.await);
    trial.record_error("resume recovery", run_on_controllers(lab, "resumeRecovery()").await);
    lab.wait_healthy().await?;
    stop(lab, trial, Role::Controller).await?;
    lab.start_node(node(lab, Role::Controller)?).await?;
    lab.wait_healthy().await
}

async fn start_by_alias(lab: &Lab, data: &Node) -> CheckResult {
    let (leader, agent) = (leader(lab).await?, node(lab, Role::DdbAgent)?.alias());
    let online = "exec name from getClusterPerf(true) where state = 1";
    let is_heard =
        async || leader.texts(online).await.is_ok_and(|all| all.iter().any(|it| it == agent));
    ensure!(becomes_true(NODE_LIMIT, is_heard).await, "the DolphinDB agent is not back");
    if let Err(refused) =
        leader.with_timeout(NODE_LIMIT).run(&format!("startDataNode([\"{}\"])", data.alias())).await
    {
        return Ok((true, format!("{refused:#}")));
    }
    let starts = becomes_true(WATCHED, async || process(lab, data).is_ok()).await;
    Ok((starts, if starts { "it starts it" } else { "it answers, and starts nothing" }.to_owned()))
}

/// How often each host's controller has logged that its start is complete.
pub(super) fn logged_starts(lab: &Lab) -> BTreeMap<u8, usize> {
    lab.cluster()
        .with_role(Role::Controller)
        .map(|it| (it.host, workload::count_starts(&probes::node_log(lab, it))))
        .collect()
}

pub(super) fn check_new_log(
    lab: &Lab,
    trial: &mut Trial,
    has_started: bool,
    before: &BTreeMap<u8, usize>,
) {
    let found = || {
        ensure!(has_started, "no host came as far as its start");
        let said =
            logged_starts(lab).iter().filter(|(host, now)| before.get(host) < Some(now)).count();
        Ok((said > 0, format!("{said} controllers have said it since the upgrade began")))
    };
    trial.record_answer(&NEW_START_LINE, found());
}

/// Writes a row to the table of the demo's streaming group, and checks that all members get it.
pub(super) async fn check_mixed_versions(lab: &Lab, trial: &mut Trial) {
    let found = async {
        let members: Vec<Ddb> = lab
            .cluster()
            .with_role(Role::DataNode)
            .map(|it| Ddb::for_address(it.site.address()))
            .collect();
        let count = "exec count(*) from objByName(`orders, true)";
        let leads = members[0].text("getStreamingLeader(2)").await?;
        let leader = lab.ddb(&leads)?;
        let wanted = leader.number(count).await? + 1;
        leader
            .run("tableInsert(objByName(`orders, true), table([now()] as time, [1] as id))")
            .await?;
        let have = || async {
            let mut have = 0;
            for member in &members {
                have += usize::from(member.number(count).await.is_ok_and(|it| it == wanted));
            }
            have
        };
        let all = becomes_true(WATCHED, async || have().await == members.len()).await;
        Ok((all, format!("{} of {} have a row that `{leads}` took", have().await, members.len())))
    };
    trial.record_answer(&TWO_VERSIONS, found.await);
}

/// Submits a stream graph, and looks for what it is made of.
pub(super) async fn check_orca(lab: &Lab, trial: &mut Trial) {
    let found = async {
        let graph = "createCatalog(\"trial\")\ngo\nuse catalog trial\ng = createStreamGraph(\"graph\")\n\
            g.source(\"orcaIn\", `sym`price, [SYMBOL, DOUBLE]).reactiveStateEngine(metrics=[<cumsum(price) as total>], \
            keyColumn=`sym).setEngineName(\"orcaEngine\").buffer(\"orcaOut\")\ng.submit()";
        client(lab, Role::DataNode)?
            .with_timeout(NODE_LIMIT)
            .run(graph)
            .await
            .map_err(|it| anyhow::anyhow!("{}", it.root_cause()))?;
        let listed = || async {
            let mut listed = Vec::new();
            for node in lab.cluster().with_role(Role::DataNode) {
                for call in [
                    "getStreamTables()",
                    "filterEngineStat(getStreamEngineStat(), 1)",
                    "filterStreamingStat(getStreamingStat(), 1).subWorkers",
                    "objs(true)",
                ] {
                    let answer = Ddb::for_address(node.site.address()).eval(call).await;
                    listed.extend(
                        answer.is_ok_and(|it| format!("{it:?}").contains("orca")).then_some(call),
                    );
                }
            }
            listed
        };
        let is_listed = becomes_true(WATCHED, async || !listed().await.is_empty()).await;
        Ok((!is_listed, format!("they are in {:?}", listed().await)))
    };
    let found: anyhow::Result<_> = found.await;
    let is_submitted = found.is_ok();
    trial.record_answer(&ORCA_UNLISTED, found);
    let described = async {
        anyhow::ensure!(is_submitted, "no graph could be submitted");
        let script = "name = \"trial.orca_graph.graph\"\n\
            [string(getStreamGraphMeta(name).status[0]), string(size(getOrcaStreamEngineMeta(name))), \
            string(int(getOrcaCheckpointConfig(name)[\"enable\"]))]";
        let texts = client(lab, Role::DataNode)?.texts(script).await?;
        Ok((texts == ["running", "1", "0"], format!("it tells {texts:?}")))
    };
    trial.record_answer(&ORCA_META, described.await);
}

/// A cluster of the new version with what the first one could not have.
pub(super) fn with_zones(vendor: &Vendor, new: &Path) -> Options {
    Options {
        zones: true,
        compute_nodes_per_host: 1,
        compute_groups: true,
        no_grayfin: true,
        controller_cfg: ["east.dfsReplicationFactor=1", "enableORCA=true"]
            .map(str::to_owned)
            .into(),
        cluster_cfg: [
            "mvccTableRaftGroups=3:node43:node44:node45",
            "enableORCA=true",
            "maxPubConnections=64",
            "persistenceDir=streams",
        ]
        .map(str::to_owned)
        .into(),
        vendor: Vendor { server: Some(new.to_owned()), ..vendor.clone() },
        ..Options::default()
    }
}

pub(super) async fn check_zones(lab: &Lab, trial: &mut Trial) {
    let factor = async {
        let told = key(&leader(lab).await?.eval("getConfig()").await?, "west.dfsReplicationFactor");
        let told = told.as_ref().map(text);
        Ok((told.as_deref() == Some("1"), format!("it tells {told:?}")))
    };
    trial.record_answer(&ZONE_FACTOR, factor.await);
    let shared = async {
        let any = client(lab, Role::DataNode)?;
        let ask = || async { any.text("getHaMvccLeader(3)").await };
        becomes_true(WATCHED, async || ask().await.is_ok_and(|it| !it.is_empty())).await;
        let leader = lab.ddb(&ask().await?)?;
        leader.run("haMvccTable(1:0, table(1:0, [`id], [INT]), \"kept\", 3)").await?;
        let names = column(&leader.eval("objs(true)").await?, "name")?.unwrap_or_default();
        Ok((!names.iter().any(|it| it == "kept"), format!("`objs(true)` has {names:?}")))
    };
    trial.record_answer(&MVCC_NOT_SHARED, shared.await);
}

/// Asks with an account such as Grayfin's, before and after the grant.
pub(super) async fn check_compute_group(lab: &Lab) -> anyhow::Result<(bool, String)> {
    let leader = leader(lab).await?;
    leader.run("createUser(\"trial\", \"Trial-123456\", , true)").await?;
    let query = async || {
        client(lab, Role::ComputeNode)?
            .run("login(\"trial\", \"Trial-123456\"); version()")
            .await
            .map(drop)
    };
    if query().await.is_ok() {
        return Ok((true, "it needs no grant".to_owned()));
    }
    leader
        .run(&format!("grant(\"trial\", COMPUTE_GROUP_EXEC, \"group{}\")", restarted_host(lab)))
        .await?;
    Ok(query().await.map_or_else(
        |error| (false, format!("{error:#}")),
        |()| (true, "it needs the grant".to_owned()),
    ))
}
