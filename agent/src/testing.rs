//! Test doubles for a disk, a ledger file and the environment of a step.

mod faulty_disk;
mod turns;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use grayfin_agent_core::entries::Event;
use grayfin_types::{
    Code, DdbVersion, HostId, NodeAlias, RolloutId, Token,
    host_sequence::ReportKind,
    plan::{HostPlan, Package, Plan, UpgradeMode},
    step::{Direction, Step},
};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use crate::{
    config::{Hooks, Installation, StopMethod, Units},
    ledger::Storage,
    step_context::{
        Boxed, Canceller, Context, Coordination, PermitDenied, ReportSink, StepError, StepInput,
        StepLedger,
    },
};

pub use faulty_disk::{Fault, FaultyDisk};
pub use turns::take_turn;

/// The files that the vendor ships next to `server/`; every test package has them.
pub const BESIDE_SERVER: [&str; 4] = [
    "DolphinDB_Evaluation_License_Agreement.pdf",
    "README.txt",
    "Third_Party_Software_License.txt",
    "Web_Third_Party_Software_License.txt",
];

/// An in-memory file that can lose unsynced writes, as in a power failure. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct LossyFile(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    /// The bytes that survive a power loss.
    durable: Vec<u8>,
    /// What a reader sees.
    seen: Vec<u8>,
    /// Writes since the last sync: offset and bytes.
    pending: Vec<(usize, Vec<u8>)>,
    /// Pending writes whose sync failed. As on Linux, the next sync treats them as written.
    forgiven: Vec<(usize, Vec<u8>)>,
    /// The content that has replaced the entire file since the last sync.
    replaced: Option<Vec<u8>>,
    /// Bytes that the file may grow to.
    room: Option<usize>,
    /// The next sync fails.
    sync_fails: bool,
    /// The next sync signals that it has started, and blocks.
    sync_hangs: Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>,
    /// Reads fail.
    unreadable: bool,
}

impl LossyFile {
    /// Power is lost: unsynced writes are gone.
    pub fn lose_power(&self) {
        let mut content = self.content();
        content.seen = content.durable.clone();
        content.replaced = None;
        content.pending.clear();
        content.forgiven.clear();
    }

    /// Simulates a torn write: power is lost, and only the unsynced bytes whose file offset
    /// satisfies `kept` survive.
    pub fn lose_power_keeping(&self, kept: impl Fn(usize) -> bool) {
        let mut content = self.content();
        let replaced = content.replaced.take().filter(|_| kept(0));
        let mut durable = replaced.unwrap_or_else(|| std::mem::take(&mut content.durable));
        for (offset, bytes) in std::mem::take(&mut content.pending) {
            for (at, byte) in (offset..).zip(bytes) {
                if kept(at) {
                    if durable.len() <= at {
                        durable.resize(at + 1, 0);
                    }
                    if let Some(place) = durable.get_mut(at) {
                        *place = byte;
                    }
                }
            }
        }
        content.forgiven.clear();
        content.seen.clone_from(&durable);
        content.durable = durable;
    }

    /// Limits the file's length, as a full disk does.
    pub fn set_capacity(&self, room: Option<usize>) {
        self.content().room = room;
    }

    pub fn fail_next_sync(&self) {
        self.content().sync_fails = true;
    }

    /// Makes the next sync block. It signals the returned receiver when it does, and resumes when
    /// the returned sender is dropped.
    pub fn block_next_sync(&self) -> (mpsc::Receiver<()>, mpsc::Sender<()>) {
        let ((hangs, hanging), (end, ended)) = (mpsc::channel(), mpsc::channel());
        self.content().sync_hangs = Some((hangs, ended));
        (hanging, end)
    }

    /// Makes reads fail, or succeed again.
    pub fn set_unreadable(&self, unreadable: bool) {
        self.content().unreadable = unreadable;
    }

    pub fn durable_bytes(&self) -> Vec<u8> {
        self.content().durable.clone()
    }

    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        let seen = bytes.clone();
        Self(Arc::new(Mutex::new(Content { durable: bytes, seen, ..Content::default() })))
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock()
    }
}

fn offset_to_usize(offset: u64) -> io::Result<usize> {
    usize::try_from(offset).map_err(|_| io::ErrorKind::FileTooLarge.into())
}

impl Content {
    fn grow(&mut self, length: usize) -> io::Result<()> {
        if self.room.is_some_and(|room| length > room && length > self.seen.len()) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.seen.len() < length {
            self.seen.resize(length, 0);
        }
        Ok(())
    }
}

impl Storage for LossyFile {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let content = self.content();
        if content.unreadable {
            return Err(io::Error::other("the disk is gone"));
        }
        Ok(content.seen.clone())
    }

    fn length(&mut self) -> io::Result<u64> {
        Ok(self.content().seen.len() as u64)
    }

    fn replace(&mut self, bytes: &[u8], room: u64) -> io::Result<()> {
        let mut content = self.content();
        let mut new = bytes.to_vec();
        new.resize(bytes.len() + offset_to_usize(room)?, 0);
        if content.room.is_some_and(|room| content.seen.len() + new.len() > room) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        content.replaced = Some(new.clone());
        content.seen = new;
        Ok(())
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = offset_to_usize(offset)?;
        let mut content = self.content();
        content.grow(offset + bytes.len())?;
        content.pending.push((offset, bytes.to_vec()));
        if let Some(place) = content.seen.get_mut(offset..offset + bytes.len()) {
            place.copy_from_slice(bytes);
        }
        Ok(())
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        let length = offset_to_usize(length)?;
        let mut content = self.content();
        content.seen.truncate(length);
        content.pending.retain(|(offset, _)| *offset < length);
        Ok(())
    }

    fn allocate(&mut self, offset: u64, length: u64) -> io::Result<()> {
        let length = offset_to_usize(offset.saturating_add(length))?;
        self.content().grow(length)
    }

    fn sync(&mut self) -> io::Result<()> {
        let hangs = self.content().sync_hangs.take();
        if let Some((hangs, ended)) = hangs {
            hangs.send(()).and_then(|()| ended.recv().or(Ok(()))).map_err(io::Error::other)?;
        }
        let content = &mut *self.content();
        if std::mem::take(&mut content.sync_fails) {
            content.forgiven.append(&mut content.pending.clone());
            return Err(io::Error::other("the disk lost a write"));
        }
        for forgiven in std::mem::take(&mut content.forgiven) {
            if let Some(at) = content.pending.iter().position(|write| *write == forgiven) {
                content.pending.remove(at);
            }
        }
        if let Some(replaced) = content.replaced.take() {
            content.durable = replaced;
        }
        content.durable.resize(content.seen.len(), 0);
        for (offset, bytes) in std::mem::take(&mut content.pending) {
            let places = content.durable.iter_mut().skip(offset);
            places.zip(bytes).for_each(|(place, byte)| *place = byte);
        }
        Ok(())
    }
}

/// An installation of cluster `trade` with all paths under `dir`. Nothing is created on disk.
pub fn installation(dir: &Path) -> Installation {
    let server_dir = dir.join("server");
    let work_dir = server_dir.join("clusterDemo");
    Installation {
        cluster: "trade".parse().expect("a good id"),
        // Not `node`: without root, it could not be distinguished from another account's Node.js.
        executable: "testnode".to_owned(),
        package_dir: dir.join("packages"),
        backup_dir: dir.join("backups"),
        credentials_file: dir.join("credentials.toml"),
        upgrade_mode: UpgradeMode::Native,
        upgrade_script: work_dir.join("upgrade.sh"),
        path: "/usr/local/bin:/usr/bin:/bin".to_owned(),
        start_controller: vec!["bash".to_owned(), "startController.sh".to_owned()],
        start_ddb_agent: vec!["bash".to_owned(), "startAgent.sh".to_owned()],
        user: None,
        stop: StopMethod::Signal,
        units: Units { systemctl: "/no/such/systemctl".to_owned(), names: BTreeMap::new() },
        database_tls: None,
        clear_text_login: false,
        hooks: Hooks::default(),
        server_dir,
        work_dir,
    }
}

/// A step input for host `host43` of cluster `trade`, with an empty plan. Tests change what they
/// need.
pub fn step_input() -> StepInput {
    let host: HostId = "host43".parse().expect("a good id");
    let installation = installation(Path::new("/s"));
    let host_plan = HostPlan::minimal(host.clone());
    let target: DdbVersion = "2.00.8.12".parse().expect("a good version");
    let plan = Plan::minimal(installation.cluster.clone(), target, vec![host_plan.clone()]);
    let rollout: RolloutId = "r1".parse().expect("a good id");
    StepInput {
        host,
        installation: Arc::new(installation),
        beside: Vec::new(),
        rollout,
        token: Token(5),
        plan: Arc::new(plan),
        host_plan,
        state_dir: PathBuf::from("/state"),
        work_dir: PathBuf::from("/state/hold-5"),
    }
}

/// Ledger, coordinator and report sink of a step under test.
#[derive(Debug, Default)]
pub struct FakeEnvironment {
    inner: Mutex<FakeState>,
}

#[derive(Debug, Default)]
struct FakeState {
    records: Vec<Event>,
    passing: Vec<(Step, bool, ReportKind)>,
    first_start: bool,
    left_down: Option<Vec<NodeAlias>>,
    repeats: bool,
    backup_may_be_old: bool,
    asked: Vec<Vec<NodeAlias>>,
    denied: Option<PermitDenied>,
    broken: Option<StepError>,
    package: Option<Vec<u8>>,
    meanwhile: Option<AppendHook>,
}

#[derive(Clone)]
struct AppendHook(Arc<dyn Fn(&Event) + Send + Sync>);

impl std::fmt::Debug for AppendHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Meanwhile")
    }
}

impl FakeEnvironment {
    /// Creates a context for one step of `work`, with a timeout of one minute.
    pub fn context(self: &Arc<Self>, work: StepInput, step: Step) -> Context {
        let whole = Context::new(
            Arc::new(work),
            Arc::clone(self) as Arc<dyn StepLedger>,
            Arc::clone(self) as Arc<dyn Coordination>,
            Arc::clone(self) as Arc<dyn ReportSink>,
        );
        whole.for_step(step, Direction::Forward, Duration::from_secs(60), Canceller::default())
    }

    /// Everything that was recorded.
    pub fn records(&self) -> Vec<Event> {
        self.with_state(|inner| inner.records.clone())
    }

    /// Every transient report: step, undo flag, kind.
    pub fn transient_reports(&self) -> Vec<(Step, bool, ReportKind)> {
        self.with_state(|inner| inner.passing.clone())
    }

    /// The nodes of each permit request, in order.
    pub fn permit_requests(&self) -> Vec<Vec<NodeAlias>> {
        self.with_state(|inner| inner.asked.clone())
    }

    /// Denies every permit from now on.
    pub fn deny_permits(&self, denied: PermitDenied) {
        self.with_state(|inner| inner.denied = Some(denied));
    }

    /// Fails every durable write from now on, as a full disk does; `None` repairs it.
    pub fn break_ledger(&self, error: Option<StepError>) {
        self.with_state(|inner| inner.broken = error);
    }

    /// Runs `act` during each append.
    pub fn on_append(&self, act: impl Fn(&Event) + Send + Sync + 'static) {
        self.with_state(|inner| inner.meanwhile = Some(AppendHook(Arc::new(act))));
    }

    /// Sets whether the first-start intent is durable.
    pub fn set_first_start(&self, on: bool) {
        self.with_state(|inner| inner.first_start = on);
    }

    /// Sets the nodes that were stopped under this lock and whose undo failed.
    pub fn set_left_down(&self, nodes: Option<Vec<NodeAlias>>) {
        self.with_state(|inner| inner.left_down = nodes);
    }

    /// Sets whether start and join are repeated without an operator's order.
    pub fn set_repeats(&self, on: bool) {
        self.with_state(|inner| inner.repeats = on);
    }

    /// Sets whether an operator retries after a failed undo.
    pub fn set_backup_may_be_old(&self, on: bool) {
        self.with_state(|inner| inner.backup_may_be_old = on);
    }

    /// Serves these bytes as the package.
    pub fn serve_package(&self, bytes: Vec<u8>) {
        self.with_state(|inner| inner.package = Some(bytes));
    }

    /// Clears a step's journal, as its completed undo does.
    pub fn clear_journal(&self, undone: Step) {
        self.with_state(|inner| {
            inner.records.retain(|r| !matches!(r, Event::Journal { step, .. } if *step == undone));
        });
    }

    fn with_state<T>(&self, act: impl FnOnce(&mut FakeState) -> T) -> T {
        act(&mut self.inner.lock())
    }
}

impl StepLedger for FakeEnvironment {
    fn append(&self, event: Event) -> Result<(), StepError> {
        if let Some(meanwhile) = self.with_state(|inner| inner.meanwhile.clone()) {
            meanwhile.0(&event);
        }
        self.with_state(|inner| match &inner.broken {
            Some(error) => Err(error.clone()),
            None => {
                inner.records.push(event);
                Ok(())
            }
        })
    }

    fn captured(&self, wanted: &str) -> Option<Value> {
        self.with_state(|inner| {
            inner.records.iter().find_map(|event| {
                if let Event::GoingDown { marks, .. } = event {
                    return marks.iter().any(|mark| mark == wanted).then_some(Value::Bool(true));
                }
                let Event::Captured { key, value } = event else { return None };
                (key == wanted).then(|| value.clone())
            })
        })
    }

    fn journal(&self, of: Step, wanted: &str) -> Vec<Value> {
        self.with_state(|inner| {
            let lines = inner.records.iter().filter_map(|event| {
                let Event::Journal { step, key, value } = event else { return None };
                (*step == of && key == wanted).then(|| value.clone())
            });
            lines.collect()
        })
    }

    fn has_first_start(&self) -> bool {
        self.with_state(|inner| inner.first_start)
    }

    fn nodes_left_down(&self) -> Option<Vec<NodeAlias>> {
        self.with_state(|inner| inner.left_down.clone())
    }

    fn is_auto_retry(&self) -> bool {
        self.with_state(|inner| inner.repeats)
    }

    fn is_backup_suspect(&self) -> bool {
        self.with_state(|inner| inner.backup_may_be_old)
    }
}

impl Coordination for FakeEnvironment {
    fn request_permit<'a>(
        &'a self,
        _: &'a StepInput,
        nodes: &'a [NodeAlias],
        _: Duration,
    ) -> Boxed<'a, Result<(), PermitDenied>> {
        let answer = self.with_state(|inner| {
            inner.asked.push(nodes.to_vec());
            inner.denied.clone().map_or(Ok(()), Err)
        });
        Box::pin(std::future::ready(answer))
    }

    fn fetch_package<'a>(
        &'a self,
        _: &'a StepInput,
        package: &'a Package,
        target: &'a Path,
    ) -> Boxed<'a, Result<(), StepError>> {
        let missing = || StepError::new(Code::PackageMissing, package.file.clone());
        let bytes = self.with_state(|inner| inner.package.clone()).ok_or_else(missing);
        let written = bytes.and_then(|bytes| {
            fs::write(target, bytes)
                .map_err(|e| StepError::new(Code::PackageMissing, e.to_string()))
        });
        Box::pin(std::future::ready(written))
    }
}

impl ReportSink for FakeEnvironment {
    fn send_transient(&self, step: Step, direction: Direction, kind: ReportKind) {
        self.with_state(|inner| inner.passing.push((step, direction.is_undo(), kind)));
    }
}

/// Runs the calling test in a process without other tests. Their children share every socket of
/// the test program between fork and exec.
#[cfg(test)]
pub(crate) fn in_own_process(test: impl FnOnce()) {
    let thread = std::thread::current();
    let name = thread.name().unwrap();
    let alone = ["--exact", name];
    // Tests run on the main thread only one after the other.
    if name == "main" || std::env::args().skip(1).eq(alone) {
        return test();
    }

    let program = std::env::current_exe().unwrap();
    let output = std::process::Command::new(program).args(alone).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains(" 1 passed"), "{report}");
}
