//! A small DolphinDB host made of copies of bash, for tests of steps: real processes, real files,
//! no protocol.
//!
//! The "server" is bash with a version behind its own bytes; a node is that binary running a script
//! whose arguments say which node it is. What the steps would ask over the wire is answered by
//! [`FakeNodes`] from what runs.

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use grayfin_agent::{
    config::Installation,
    files::{IoControl, RealDisk, hash_file},
    host::state_dirs::NodeSource,
    packages::Inspection,
    probe::{
        cluster::LiveSettings,
        node_control::{LocalNode, NodeControl, NodeSelfReport, StartRequestOutcome},
    },
    process::{
        self,
        installation::server_processes,
        launch::{Launcher, Program},
    },
    step_context::{Boxed, Canceller, Context, StepError, StepInput},
    step_summary::StepSummary,
    steps::{Executor, HostSteps, Precheck},
    testing::{BESIDE_SERVER, FakeEnvironment, Fault, FaultyDisk, installation},
};
use grayfin_types::{
    Code, DdbVersion, NodeAlias, Token,
    host::{MemoryGap, MemoryInventory, MemoryObject, NodeSpec, Problem, ProcessIdentity},
    ids::NodeRole,
    plan::{HostPlan, Override, Package, Plan, Policy, UpgradeMode},
    reason::Observed,
    step::{Direction, Step},
    vouch::VouchedFact,
};
use serde_json::Value;
use zip::{ZipWriter, write::SimpleFileOptions};

use crate::programs::write_program;
pub(crate) use crate::wait::{wait_for, within_some_limit};

pub(crate) const OLD: &str = "2.00.8.10";
pub(crate) const NEW: &str = "2.00.8.12";

/// What a node may take to start or to end, on a busy machine.
pub(crate) const NODE_MS: u64 = 50_000;

/// A node: role word, alias, what to do with SIGTERM. A slow one continues, as one does that writes
/// out its caches, for as long as its file is there.
const NODE: &str = r#"
exec 3<> fifo
if [ -e "stubborn-$2" ]; then trap '' TERM
elif [ -e "slow-$2" ]; then trap 'echo > "ending-$2"; while [ -e "slow-$2" ]; do read -r -t 0.05 -u 3 x; done; exit 0' TERM
else trap 'exit 0' TERM; fi
echo "$$" > "pid-$2"
while :; do read -r -t 0.2 -u 3 x; done
"#;

pub(crate) fn launcher() -> Launcher {
    Launcher::from_executable(Path::new(env!("CARGO_BIN_EXE_grayfin-agent")))
}

/// The steps as one life of the host agent has them.
pub(crate) fn steps(fake: &Arc<FakeNodes>) -> HostSteps {
    let nodes: Arc<dyn NodeControl> = fake.clone();
    let all = BTreeMap::from([("trade".parse().unwrap(), nodes)]);
    HostSteps::new(all).with_launcher(launcher())
}

fn make_fifo(path: &Path) {
    let (kind, mode) = (rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU);
    rustix::fs::mknodat(rustix::fs::CWD, path, kind, mode, 0).unwrap();
}

fn write(path: &Path, bytes: impl AsRef<[u8]>, mode: u32) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    if mode == 0o755 {
        return write_program(path, bytes);
    }
    fs::write(path, bytes).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn binary(version: &str, runs: bool) -> Vec<u8> {
    let mut bytes = if runs { fs::read("/bin/bash").unwrap() } else { fakes::executable(b"") };
    bytes.extend_from_slice(format!("\n version {version:>16}").as_bytes());
    bytes
}

/// The version at the end of a binary.
pub(crate) fn version_of(path: &Path) -> Option<String> {
    let bytes = fs::read(path).ok()?;
    let tail = bytes.get(bytes.len().checked_sub(16)?..)?;
    Some(String::from_utf8_lossy(tail).trim().to_owned())
}

/// What is in the package of a version, with `server/` in front.
fn package(version: &str, runs: bool) -> Vec<(String, Vec<u8>, u32)> {
    let own = format!("lib{}.so", version.replace('.', ""));
    let file = |name: &str, text: String, mode| (format!("server/{name}"), text.into_bytes(), mode);
    vec![
        ("server/dolphindb".to_owned(), binary(version, runs), 0o644),
        file("libDolphinDB.so", format!("library of {version}"), 0o644),
        file("libSame.so", "the same in all".to_owned(), 0o644),
        file(&own, "only in this version".to_owned(), 0o644),
        file("plugins/zip/PluginZip.txt", format!("zip,libPluginZip.so,{version}\n"), 0o644),
        ("server/plugins/zip/libPluginZip.so".to_owned(), fakes::shared_library(&[], b""), 0o644),
        file("web/index.html", format!("page of {version}"), 0o644),
        file("dolphindb.dos", "def f(){}\n".to_owned(), 0o644),
        file("dolphindb.cfg", "sample".to_owned(), 0o644),
        file("clusterDemo/upgrade.sh", "sample".to_owned(), 0o755),
    ]
}

fn write_zip(folder: &Path, version: &str, runs: bool) -> PathBuf {
    let path = folder.join(format!("DolphinDB_Linux64_V{version}.zip"));
    fs::create_dir_all(folder).unwrap();
    let mut zip = ZipWriter::new(fs::File::create(&path).unwrap());
    let beside = BESIDE_SERVER.map(|name| (name.to_owned(), Vec::new(), 0o644));
    for (name, bytes, mode) in package(version, runs).into_iter().chain(beside) {
        // Nearly every test makes two of these: the default level would take most of its set-up.
        let options = SimpleFileOptions::default().compression_level(Some(1));
        zip.start_file(name, options.unix_permissions(mode)).unwrap();
        zip.write_all(&bytes).unwrap();
    }
    zip.finish().unwrap();
    path
}

/// A host with a controller, a DolphinDB agent and a data node.
pub(crate) struct Host {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) installation: Installation,
    pub(crate) policy: Policy,
    /// Controllers that an operator gave up.
    pub(crate) may_kill: Vec<NodeAlias>,
    pub(crate) mode: UpgradeMode,
    pub(crate) plugins: Vec<Package>,
    pub(crate) overrides: Vec<Override>,
    pub(crate) accepted_losses: Vec<String>,
    /// Changes the plan of each step.
    pub(crate) adjust_plan: fn(&mut Plan),
    pub(crate) is_failed: bool,
    pub(crate) failed_nodes: Vec<&'static str>,
    pub(crate) step_timeout: Duration,
    /// The lock's.
    pub(crate) token: Token,
    pub(crate) double: Arc<FakeEnvironment>,
    pub(crate) fake: Arc<FakeNodes>,
    pub(crate) steps: HostSteps,
    sha256: String,
}

pub(crate) fn spec(alias: &str, role: NodeRole, port: u16) -> NodeSpec {
    NodeSpec {
        alias: alias.parse().unwrap(),
        role,
        address: "127.0.0.1".into(),
        port,
        compute_group: String::new(),
    }
}

pub(crate) fn specs() -> Vec<NodeSpec> {
    vec![
        spec("ctl43", NodeRole::Controller, 8920),
        spec("agent43", NodeRole::DdbAgent, 8921),
        spec("node43", NodeRole::DataNode, 8922),
    ]
}

impl Host {
    /// An installation of the old version; nothing runs yet.
    pub(crate) fn new(executable: &str) -> Self {
        Self::make(executable, true)
    }

    /// The same with all nodes running.
    pub(crate) async fn up() -> Self {
        let host = Self::new("testnode");
        host.start_all().await;
        host
    }

    /// One whose software cannot run, and is small: for tests that work on files often.
    pub(crate) fn still(executable: &str) -> Self {
        Self::make(executable, false)
    }

    fn make(executable: &str, runs: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        let server = root.join("srv/server");
        let work = server.join("clusterDemo");
        for (name, bytes, _) in package(OLD, runs) {
            let name =
                if name == "server/dolphindb" { format!("server/{executable}") } else { name };
            let mode = if name == format!("server/{executable}") { 0o755 } else { 0o644 };
            write(&root.join("srv").join(name), bytes, mode);
        }
        for (name, text) in [
            ("config/cluster.cfg", "a=b\n"),
            ("data/ctl43/raft/raftWAL", "wal"),
            ("data/node43/storage/CHUNK_METADATA/edit", "edit"),
            ("run-node.sh", NODE),
        ] {
            write(&work.join(name), text, 0o644);
        }
        for (name, role, alias) in
            [("startController.sh", "controller", "ctl43"), ("startAgent.sh", "agent", "agent43")]
        {
            let text = format!(
                "#!/bin/sh\nnohup ./../{executable} run-node.sh {role} {alias} > {role}.nohup 2>&1 &\n"
            );
            write(&work.join(name), text, 0o755);
        }
        make_fifo(&work.join("fifo"));
        let packages = root.join("packages");
        write_zip(&packages, OLD, runs);
        let zip = write_zip(&packages, NEW, runs);
        fs::create_dir_all(root.join("state/work")).unwrap();
        let installation = Installation {
            executable: executable.into(),
            package_dir: packages,
            backup_dir: root.join("backups"),
            // Nodes run as whoever runs the tests.
            user: rustix::process::geteuid().is_root().then(|| "root".to_owned()),
            ..installation(&root.join("srv"))
        };
        let fake = Arc::new(FakeNodes::default());
        let steps = steps(&fake);
        let (sha256, _) = hash_file(&RealDisk, &zip, &IoControl::default()).unwrap();
        let policy = Policy {
            stop_timeout_ms: NODE_MS,
            start_timeout_ms: NODE_MS,
            free_floor_bytes: 0,
            ..Policy::default()
        };
        Self {
            dir,
            installation,
            policy,
            may_kill: Vec::new(),
            mode: UpgradeMode::Native,
            plugins: Vec::new(),
            overrides: Vec::new(),
            accepted_losses: vec!["node43/stream_table/accepted".into()],
            adjust_plan: |_| {},
            is_failed: false,
            failed_nodes: Vec::new(),
            step_timeout: Duration::from_secs(60),
            token: Token(7),
            double: Arc::new(FakeEnvironment::default()),
            fake,
            steps,
            sha256,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        fs::canonicalize(self.dir.path()).unwrap().join(name)
    }

    /// Replaces the new package by one as Windows repacks it, one directory deeper. It has a GBK name, a link, and a plugin
    /// of an older release in addition.
    pub(crate) fn repack(&mut self) {
        let path = self.installation.package_dir.join(format!("DolphinDB_Linux64_V{NEW}.zip"));
        let (mut zip, options) =
            (ZipWriter::new(fs::File::create(&path).unwrap()), SimpleFileOptions::default());
        let own =
            package(NEW, false).into_iter().map(|(name, bytes, _)| (name.into_bytes(), bytes));
        let more: [(&[u8], &str); 3] = [
            (b"server/\xcb\xb5\xc3\xf7.txt", "in GBK"),
            (b"server/plugins/aws/PluginAWSS3.txt", "aws,libPluginAWSS3.so,2.00.6\n"),
            (b"README.txt", ""),
        ];
        for (name, bytes) in own.chain(more.map(|(name, text)| (name.to_vec(), text.into()))) {
            let name = [b"download/", &name[..]].concat();
            let name: Vec<u8> =
                name.iter().map(|it| if *it == b'/' { b'\\' } else { *it }).collect();
            zip.start_file_with_options(options.name(&name)).unwrap();
            zip.write_all(&bytes).unwrap();
        }
        zip.add_symlink("download/server/libSame.so.1", "libSame.so", options).unwrap();
        zip.finish().unwrap();
        self.sha256 = hash_file(&RealDisk, &path, &IoControl::default()).unwrap().0;
    }

    /// Adds files to the package of a version, or replaces them. The names are relative to `server/`.
    pub(crate) fn add_to_package(&mut self, version: &str, files: &[(&str, &[u8])]) {
        let path = self.installation.package_dir.join(format!("DolphinDB_Linux64_V{version}.zip"));
        let own = package(version, false).into_iter().map(|(name, bytes, _)| (name, bytes));
        let more = files.iter().map(|(name, bytes)| (format!("server/{name}"), bytes.to_vec()));
        let mut zip = ZipWriter::new(fs::File::create(&path).unwrap());
        for (name, bytes) in own.chain(more).collect::<BTreeMap<_, _>>() {
            zip.start_file(name, SimpleFileOptions::default()).unwrap();
            zip.write_all(&bytes).unwrap();
        }
        zip.finish().unwrap();
        if version == NEW {
            self.sha256 = hash_file(&RealDisk, &path, &IoControl::default()).unwrap().0;
        }
    }

    pub(crate) fn work_file(&self, name: &str) -> PathBuf {
        self.installation.work_dir.join(name)
    }

    pub(crate) fn context(&self, step: Step) -> Context {
        self.context_under(self.token, step)
    }

    /// With token 0, as when a rollout is prepared.
    pub(crate) fn context_under(&self, token: Token, step: Step) -> Context {
        let host_plan = HostPlan {
            from: Some(OLD.parse().unwrap()),
            nodes: specs(),
            may_kill: self.may_kill.clone(),
            ..HostPlan::minimal("host43".parse().unwrap())
        };
        let hosts = vec![host_plan.clone()];
        // Many tests are about files alone.
        let down = (self.count() == 0)
            .then(|| host_plan.nodes.iter().map(|it| it.alias.clone()).collect());
        let mut plan = Plan {
            mode: self.mode,
            plugins: self.plugins.clone(),
            overrides: self.overrides.clone(),
            down,
            failed_nodes: self.failed_nodes.iter().map(|it| it.parse().unwrap()).collect(),
            failed_hosts: Vec::from_iter(self.is_failed.then(|| host_plan.host.clone())),
            package: Package {
                file: format!("DolphinDB_Linux64_V{NEW}.zip"),
                sha256: self.sha256.clone(),
                bytes: 1,
            },
            accepted_losses: self.accepted_losses.clone(),
            policy: self.policy.clone(),
            ..Plan::minimal("trade".parse().unwrap(), NEW.parse().unwrap(), hosts)
        };
        (self.adjust_plan)(&mut plan);
        let host_plan = plan.hosts[0].clone();
        let work = StepInput {
            host: "host43".parse().unwrap(),
            installation: Arc::new(self.installation.clone()),
            beside: Vec::new(),
            rollout: "r1".parse().unwrap(),
            token,
            plan: Arc::new(plan.for_host(&host_plan.host)),
            host_plan,
            state_dir: self.path("state"),
            work_dir: self.path("state/work"),
        };
        let ctx = self.double.context(work, step);
        ctx.for_step(step, Direction::Forward, self.step_timeout, Canceller::default())
    }

    /// Where the package is unpacked.
    pub(crate) fn staged(&self) -> PathBuf {
        let mut state =
            fs::read_dir(self.path("state")).unwrap().map(|entry| entry.unwrap().path());
        state.find(|path| path.join("CONTENTS.jsonl").is_file()).unwrap()
    }

    /// Starts every node with the version that is installed.
    pub(crate) async fn start_all(&self) {
        for script in ["startController.sh", "startAgent.sh"] {
            self.start(script).await;
        }
        self.start_data_node().await;
        for alias in ["ctl43", "agent43", "node43"] {
            self.running(alias).await;
        }
    }

    pub(crate) async fn start_data_node(&self) {
        self.fake.start_data_node(&self.installation).await;
    }

    /// Runs a start script as the site does.
    pub(crate) async fn start(&self, script: &str) {
        let mut program =
            Program::new(&["bash".into(), script.into()], &self.installation.work_dir)
                .with_env("PATH", "/usr/bin:/bin")
                .with_env("SITE", "kept");
        // Their logs are read by this process's clock.
        if let Ok(zone) = std::env::var("TZ") {
            program = program.with_env("TZ", &zone);
        }
        launcher().start(&program, &self.path("said")).await.unwrap();
    }

    /// Makes the controller's start script wait for a word in the file that is returned; `first` is done before.
    pub(crate) fn make_start_wait(&self, first: &str) -> PathBuf {
        let script = self.work_file("startController.sh");
        let text = fs::read_to_string(&script).unwrap();
        let slow = format!("\n{first}\nread -r x < go-on\nnohup ");
        fs::write(&script, text.replace("\nnohup ", &slow)).unwrap();
        let go_on = self.work_file("go-on");
        make_fifo(&go_on);
        go_on
    }

    /// Makes a node slow to end.
    pub(crate) fn make_slow(&self, alias: &str) {
        fs::write(self.work_file(&format!("slow-{alias}")), "").unwrap();
    }

    /// Lets a slow node end, a moment later.
    pub(crate) async fn let_end(&self, alias: &str) {
        tokio::time::sleep(Duration::from_millis(500)).await;
        fs::remove_file(self.work_file(&format!("slow-{alias}"))).unwrap();
    }

    /// Waits for a node's process.
    pub(crate) async fn running(&self, alias: &str) -> ProcessIdentity {
        wait_for(alias, || self.process(alias)).await
    }

    pub(crate) fn process(&self, alias: &str) -> Option<ProcessIdentity> {
        let found = found(&self.installation);
        found.into_iter().find(|(name, _)| name == alias).map(|(_, identity)| identity)
    }

    pub(crate) fn count(&self) -> usize {
        found(&self.installation).len()
    }

    /// Runs one step as the runner does.
    pub(crate) async fn run(&self, step: Step) -> Result<StepSummary, StepError> {
        let ctx = self.context(step);
        if step == Step::Stage {
            grayfin_agent::steps::snapshot_settings(
                &self.steps,
                &self.context_under(Token(0), step),
            )
            .await?;
        }
        self.steps.settle(&ctx.input().state_dir, ctx.installation()).await?;
        match self.steps.precheck(step, &ctx).await {
            Precheck::Refused(error) => return Err(error),
            Precheck::AlreadyDone => {}
            Precheck::Ready => drop(self.steps.execute(step, &ctx).await?),
        }
        self.steps.verify(step, &ctx).await
    }

    /// Runs one step on a disk with a fault. Returns also how many operations it had.
    pub(crate) async fn run_with(
        &mut self,
        fault: Fault,
        step: Step,
    ) -> (Result<StepSummary, StepError>, u64) {
        let trash = self.path("trash");
        fs::create_dir_all(&trash).unwrap();
        let disk = Arc::new(FaultyDisk::new(&trash, fault));
        let steps = self.steps.clone();
        self.steps = steps.clone().with_disk(disk.clone());
        let done = self.run(step).await;
        self.steps = steps;
        (done, disk.operation_count())
    }

    pub(crate) async fn run_to(&self, last: Step) {
        for step in Step::ALL.into_iter().filter(|step| *step <= last) {
            if step == Step::Start {
                self.double.set_first_start(true);
            }
            self.run(step).await.unwrap_or_else(|e| panic!("step {step}: {e}"));
        }
    }

    /// Undoes from a step on, as the runner does.
    pub(crate) async fn undo_from(&self, step: Step) {
        for step in [Step::Upgrade, Step::Backup, Step::Stop, Step::Quiesce]
            .into_iter()
            .filter(|one| *one <= step)
        {
            self.undo(step).await.unwrap_or_else(|e| panic!("undo {step}: {e}"));
            self.double.clear_journal(step);
        }
    }

    pub(crate) async fn undo(&self, step: Step) -> Result<StepSummary, StepError> {
        let ctx = self.context(step);
        self.steps.settle(&ctx.input().state_dir, ctx.installation()).await?;
        self.steps.undo(step, &ctx).await
    }

    /// Everything below a directory but what running leaves there.
    pub(crate) fn software(&self) -> BTreeMap<String, (u32, Vec<u8>)> {
        let root = &self.installation.server_dir;
        let skip = |path: &Path| path.starts_with("clusterDemo");
        grayfin_agent::files::walk(root, &skip)
            .unwrap()
            .into_iter()
            .filter(|f| f.metadata.is_file())
            .map(|f| {
                let mode = f.metadata.permissions().mode() & 0o7777;
                (f.encoded_path(), (mode, fs::read(root.join(&f.relative)).unwrap()))
            })
            .collect()
    }

    /// Ends whatever this test has started.
    pub(crate) async fn end_all(&self) {
        let server = &self.installation.server_dir;
        for member in server_processes(server, &self.installation.executable).unwrap() {
            process::send_signal(&member.identity, process::StopSignal::Kill).unwrap();
            process::wait_until_gone(&member.identity).await.unwrap();
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let server = &self.installation.server_dir;
        // Where a rule is left out on purpose, the interlock may have moved what runs.
        for folder in [server.clone(), server.join(".grayfin-held")] {
            for member in
                server_processes(&folder, &self.installation.executable).unwrap_or_default()
            {
                drop(process::send_signal(&member.identity, process::StopSignal::Kill));
            }
        }
    }
}

/// Nodes that run, by the alias in their arguments.
fn found(installation: &Installation) -> Vec<(String, ProcessIdentity)> {
    server_processes(&installation.server_dir, &installation.executable)
        .unwrap_or_default()
        .into_iter()
        .filter_map(|member| {
            let alias = member
                .arguments
                .iter()
                .find(|a| specs().iter().any(|s| s.alias.as_str() == **a))?;
            Some((alias.clone(), member.identity.clone()))
        })
        .collect()
}

/// Answers for the nodes.
#[derive(Default)]
pub(crate) struct FakeNodes {
    pub(crate) inner: Mutex<Inner>,
}

/// What the test wants.
#[derive(Default)]
pub(crate) struct Inner {
    /// The guard refuses from this call on, counted from 0.
    pub(crate) guard_refuses_from: Option<usize>,
    pub(crate) guards: usize,
    /// What a preflight has found in the package.
    pub(crate) inspected: Option<Inspection>,
    /// The chunks are still being counted, and the guard refuses until somebody waits for that.
    pub(crate) counts_chunks: bool,
    /// So many orders to start are not taken by the controller.
    pub(crate) starts_refused: usize,
    /// The data node comes and goes at once, with this in its log.
    pub(crate) dies_with: Option<&'static str>,
    /// A version that is told instead of the real one.
    pub(crate) lie: Option<String>,
    pub(crate) installed: Option<DdbVersion>,
    /// What nodes that run answer in a form that cannot be read.
    pub(crate) unreadable: Option<VouchedFact>,
    /// Nodes that run answer nothing.
    pub(crate) silent: bool,
    /// Every controller confirms a restart interval of 0.
    pub(crate) restarts_off: bool,
    pub(crate) memory: Vec<MemoryObject>,
    pub(crate) memory_gaps: Vec<MemoryGap>,
    /// After each query, the next of these becomes `memory`.
    pub(crate) next_memory: std::collections::VecDeque<Vec<MemoryObject>>,
    /// Each call gets the next of these; the last one stays.
    pub(crate) queries: std::collections::VecDeque<grayfin_agent::probe::RunningQueries>,
    /// The data node's home, if it is another one than before.
    pub(crate) other_home: Option<PathBuf>,
    /// So many looks find nodes that still load.
    pub(crate) loading: usize,
    /// The live `cluster.cfg`.
    pub(crate) live: LiveSettings,
    /// So many questions about it are not answered.
    pub(crate) leaderless: usize,
    /// Whom the controller takes for the leader; unknown if it is none.
    pub(crate) leader: Option<NodeAlias>,
    /// How many chunks the data node has.
    pub(crate) chunks: u64,
    /// What would keep the nodes from starting again.
    pub(crate) obstacles: Vec<Problem>,
    /// Until then nobody can tell which process is which node.
    pub(crate) unclear_until: Option<std::time::Instant>,
    /// So many questions about memory are not answered in time.
    pub(crate) late: usize,
    /// When each order to start came.
    pub(crate) start_orders: Vec<std::time::Instant>,
}

impl FakeNodes {
    pub(crate) fn set(&self, act: impl FnOnce(&mut Inner)) {
        act(&mut self.inner.lock().unwrap());
    }

    pub(crate) fn get<T>(&self, look: impl FnOnce(&Inner) -> T) -> T {
        look(&self.inner.lock().unwrap())
    }

    /// What the DolphinDB agent does when it is told to.
    async fn start_data_node(&self, installation: &Installation) {
        if found(installation).iter().any(|(alias, _)| alias == "node43") {
            return;
        }
        let executable = format!("./../{}", installation.executable);
        let words = [executable, "run-node.sh".into(), "datanode".into(), "node43".into()];
        let mut program =
            Program::new(&words, &installation.work_dir).with_env("PATH", "/usr/bin:/bin");
        // A data node inherits that from its DolphinDB agent.
        let agent_script = fs::read_to_string(installation.work_dir.join("startAgent.sh"));
        if agent_script.is_ok_and(|it| it.contains("LD_LIBRARY_PATH=$PWD/..")) {
            program =
                program.with_env("LD_LIBRARY_PATH", installation.server_dir.to_str().unwrap());
        }
        let output = installation.work_dir.join("data.nohup");
        launcher().start(&program, &output).await.unwrap();
        // Whoever does not see it soon orders it again.
        let runs = || found(installation).iter().any(|(alias, _)| alias == "node43");
        wait_for("the data node", || runs().then_some(())).await;
    }
}

impl NodeControl for FakeNodes {
    fn installed_version(&self) -> Boxed<'_, Option<DdbVersion>> {
        Box::pin(std::future::ready(self.get(|inner| inner.installed.clone())))
    }

    fn cached_inspection(&self, _: &Path, _: &DdbVersion) -> Option<Inspection> {
        self.get(|inner| inner.inspected.clone())
    }

    fn local_nodes<'a>(&'a self, ctx: &'a Context) -> Boxed<'a, Result<Vec<LocalNode>, StepError>> {
        if self.get(|inner| inner.unclear_until).is_some_and(|it| std::time::Instant::now() < it) {
            let error =
                StepError::new(Code::FactUnknown, "two processes say that they are `ctl43`");
            return Box::pin(std::future::ready(Err(error)));
        }
        let found = found(ctx.installation());
        let all = specs().into_iter().map(|spec| {
            let process = found.iter().find(|(alias, _)| *alias == spec.alias.as_str());
            let log = ctx.installation().work_dir.join(format!("{}.log", spec.alias));
            let process = process.map(|(_, identity)| identity.clone());
            LocalNode { process, spec, log: Some(log) }
        });
        Box::pin(std::future::ready(Ok(all.collect())))
    }

    fn guard<'a>(
        &'a self,
        _: &'a Context,
        gone: &'a [NodeAlias],
    ) -> Boxed<'a, Result<StepSummary, StepError>> {
        let mut inner = self.inner.lock().unwrap();
        let number = inner.guards;
        inner.guards += 1;
        assert_eq!(gone.len(), 3, "all nodes of the host count as gone");
        let answer = if inner.counts_chunks {
            Err(StepError::new(Code::FactUnknown, "no scan has ended yet"))
        } else if inner.guard_refuses_from.is_some_and(|from| number >= from) {
            Err(StepError::new(Code::QuorumAtRisk, "another controller is down"))
        } else {
            Ok("2 of 3 controllers stay".into())
        };
        Box::pin(std::future::ready(answer))
    }

    fn await_chunk_scan<'a>(&'a self, _: &'a Context) -> Boxed<'a, bool> {
        let mut inner = self.inner.lock().unwrap();
        Box::pin(std::future::ready(std::mem::take(&mut inner.counts_chunks)))
    }

    fn pending_settings<'a>(
        &'a self,
        _: &'a Context,
    ) -> Boxed<'a, Vec<grayfin_types::host::PendingSetting>> {
        Box::pin(async { Vec::new() })
    }

    fn restart_blockers<'a>(&'a self, _: &'a Context) -> Boxed<'a, Vec<Problem>> {
        Box::pin(std::future::ready(self.get(|inner| inner.obstacles.clone())))
    }

    fn node_sources<'a>(
        &'a self,
        ctx: &'a Context,
    ) -> Boxed<'a, Result<Vec<NodeSource>, StepError>> {
        let data = ctx.installation().work_dir.join("data");
        let own = self.get(|inner| inner.other_home.clone()).unwrap_or_else(|| data.join("node43"));
        let all = specs().into_iter().map(|spec| {
            let home = if spec.role == NodeRole::DataNode { own.clone() } else { data.clone() };
            let config = BTreeMap::from([("dfsHAMode".to_owned(), "Raft".to_owned())]);
            NodeSource { spec, home, config }
        });
        Box::pin(std::future::ready(Ok(all.collect())))
    }

    fn flush<'a>(
        &'a self,
        _: &'a Context,
        _: &'a [NodeSpec],
    ) -> Boxed<'a, Result<StepSummary, StepError>> {
        Box::pin(std::future::ready(Ok("caches flushed".into())))
    }

    fn request_start<'a>(
        &'a self,
        ctx: &'a Context,
        _: &'a [NodeSpec],
    ) -> Boxed<'a, StartRequestOutcome> {
        self.set(|inner| inner.start_orders.push(std::time::Instant::now()));
        if self.get(|inner| inner.start_orders.len() <= inner.starts_refused) {
            return Box::pin(std::future::ready(StartRequestOutcome::Rejected("test".into())));
        }
        if let Some(words) = self.get(|inner| inner.dies_with) {
            fs::write(ctx.installation().work_dir.join("node43.log"), words).unwrap();
            return Box::pin(std::future::ready(StartRequestOutcome::Accepted));
        }
        Box::pin(async move {
            self.start_data_node(ctx.installation()).await;
            StartRequestOutcome::Accepted
        })
    }

    fn running_queries<'a>(
        &'a self,
        nodes: &'a [NodeSpec],
    ) -> Boxed<'a, grayfin_agent::probe::RunningQueries> {
        let running =
            self.get(|inner| inner.queries.front().cloned()).filter(|_| !nodes.is_empty());
        self.set(|inner| {
            if inner.queries.len() > 1 {
                inner.queries.pop_front();
            }
        });
        Box::pin(std::future::ready(running.unwrap_or_default()))
    }

    fn memory_objects<'a>(
        &'a self,
        _: &'a Context,
        only: Option<&'a [NodeAlias]>,
    ) -> Boxed<'a, Result<MemoryInventory, StepError>> {
        let is_asked = |node: &NodeAlias| only.is_none_or(|nodes| nodes.contains(node));
        let unreadable = self.get(|inner| inner.unreadable == Some(VouchedFact::Memory));
        let loads = unreadable || self.get(|inner| inner.loading > 0 || inner.late > 0);
        self.set(|inner| inner.late = inner.late.saturating_sub(1));
        let error = || StepError::new(Code::FactUnknown, "`objs` on `node43`: it isn't ready");
        let answer = if loads {
            Err(error())
        } else {
            Ok(self.get(|it| MemoryInventory {
                objects: it.memory.iter().filter(|it| is_asked(&it.node)).cloned().collect(),
                gaps: it.memory_gaps.iter().filter(|it| is_asked(&it.node)).cloned().collect(),
                unchecked_controllers: Vec::new(),
            }))
        };
        self.set(|inner| {
            if let Some(next) = inner.next_memory.pop_front() {
                inner.memory = next;
            }
        });
        Box::pin(std::future::ready(answer))
    }

    fn is_auto_restart_off<'a>(&'a self, _: &'a [NodeSpec]) -> Boxed<'a, bool> {
        Box::pin(std::future::ready(self.get(|inner| inner.restarts_off)))
    }

    fn chunk_counts<'a>(&'a self, _: &'a Context) -> Boxed<'a, BTreeMap<NodeAlias, u64>> {
        let all = BTreeMap::from([("node43".parse().unwrap(), self.get(|inner| inner.chunks))]);
        Box::pin(std::future::ready(all))
    }

    fn live_settings<'a>(&'a self, _: &'a Context) -> Boxed<'a, Result<LiveSettings, String>> {
        let live = self.get(|inner| (inner.leaderless == 0).then(|| inner.live.clone()));
        self.set(|inner| inner.leaderless = inner.leaderless.saturating_sub(1));
        Box::pin(std::future::ready(live.ok_or_else(|| "nobody leads".to_owned())))
    }

    fn mark_logs<'a>(
        &'a self,
        _: &'a Context,
        _: &'a [LocalNode],
    ) -> Boxed<'a, Result<Value, StepError>> {
        Box::pin(std::future::ready(Ok(Value::Null)))
    }

    fn probe_node<'a>(
        &'a self,
        _: &'a Context,
        node: &'a LocalNode,
        _: &'a Value,
    ) -> Boxed<'a, NodeSelfReport> {
        let unknown = || Observed::Unknown("no process".to_owned());
        let version = node
            .process
            .as_ref()
            .and_then(|process| version_of(Path::new(&format!("/proc/{}/exe", process.pid))));
        let version = version.map(|v| self.get(|inner| inner.lie.clone()).unwrap_or(v));
        let known = version.is_some();
        let loads = self.get(|inner| inner.loading > 0);
        self.set(|inner| inner.loading = inner.loading.saturating_sub(1));
        let leader = self.get(|inner| inner.leader.clone());
        let mut look = NodeSelfReport {
            version: version.map_or_else(unknown, |v| Observed::Known(v.parse().unwrap())),
            ready: if known {
                Observed::Known(!loads)
            } else {
                Observed::Unknown("no process".into())
            },
            leader: leader.filter(|_| node.spec.role == NodeRole::Controller).map(Observed::Known),
            start_marker: if known { Observed::Known(true) } else { Observed::Known(false) },
            answered: known && !self.get(|inner| inner.silent),
        };
        let raw = || "it answered `???`".to_owned();
        match self.get(|inner| inner.unreadable) {
            Some(VouchedFact::Version) => look.version = Observed::Unknown(raw()),
            Some(VouchedFact::Readiness) => look.ready = Observed::Unknown(raw()),
            Some(VouchedFact::Memory) | None => {}
        }
        Box::pin(std::future::ready(look))
    }
}
