//! Runs the hooks `admit` and `withdraw`, and records whether this host gets the site's traffic.
//!
//! Coordinators decide when they run, also outside a lock. So the record is a file of its own, and
//! no part of the ledger. It is written before each hook: after a crash it tells which one may not
//! have ended.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use grayfin_proto::net::client::error_chain;
use grayfin_types::{
    ClusterId, Code, HostId, Token,
    hooks::{HookSubject, TrafficRequest},
    traffic::{TrafficFacts, TrafficHook, TrafficState},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    checks::account::check_root_command,
    config::Installation,
    files::{self, RealDisk, write_durably},
    process::{Helper, Owner, Scope, launch::Launcher},
    step_context::{StepError, process_error},
    steps::support::hooks::{
        account::{choose_account, reject_guessed_root},
        hook_command::{HookCommand, HookSuccess},
    },
    threads::run_blocking,
};

const RECORD_BYTES_MAX: u64 = 1 << 20;

/// One installation of this host.
#[derive(Debug, Clone, Copy)]
pub struct HookSite<'a> {
    pub state_dir: &'a Path,
    pub host: &'a HostId,
    pub installation: &'a Installation,
}

impl HookSite<'_> {
    const fn has_hooks(self) -> bool {
        !self.installation.hooks.admit.is_empty()
    }

    fn file(self) -> PathBuf {
        self.state_dir.join(format!("traffic-{}.json", self.installation.cluster))
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    state: TrafficState,
    revision: u64,
    subject: HookSubject,
    /// The account of the site's scripts in the last lock.
    owner: Option<Owner>,
    /// The lock before which the host was admitted. Only its undo admits the host without a
    /// coordinator.
    admitted_until: Option<Token>,
    #[serde(skip)]
    error: Option<String>,
    #[serde(skip)]
    warning: Option<String>,
}

impl Record {
    /// A host without a file was never taken out. Nothing is known of one with a damaged file.
    fn load(file: &Path) -> Self {
        let record = files::read_text(file, RECORD_BYTES_MAX).ok().and_then(|contents| {
            contents.map_or_else(|| Some(Self::default()), |it| serde_json::from_str(&it.text).ok())
        });
        record.unwrap_or_else(|| Self { state: TrafficState::Out, ..Self::default() })
    }
}

#[derive(Debug)]
struct Slot {
    /// Held while a hook runs, or the record changes.
    busy: tokio::sync::Mutex<()>,
    record: watch::Sender<Record>,
}

impl Slot {
    fn record(&self) -> Record {
        self.record.borrow().clone()
    }

    /// Keeps a state that the disk does not take. The file then has an earlier one, from which the
    /// hook runs again.
    fn store_or_remember(&self, site: HookSite<'_>, record: Record, state: TrafficState) {
        if let Err(error) = self.store(site, record.clone(), state) {
            tracing::warn!(cluster = %site.installation.cluster, "{}", error.message);
            self.record.send_replace(Record {
                state,
                revision: record.revision.wrapping_add(1),
                error: None,
                ..record
            });
        }
    }

    fn store(
        &self,
        site: HookSite<'_>,
        mut record: Record,
        state: TrafficState,
    ) -> Result<(), StepError> {
        (record.state, record.error) = (state, None);
        record.revision = record.revision.wrapping_add(1);
        let bytes = serde_json::to_vec(&record)
            .map_err(|e| StepError::new(Code::Internal, e.to_string()))?;
        run_blocking(|| write_durably(&RealDisk, &site.file(), &bytes, 0o600))
            .map_err(|e| StepError::new(Code::HookFailed, error_chain(&e)))?;
        self.record.send_replace(record);
        Ok(())
    }
}

/// The records of all installations. The steps and the link to the coordinators share it.
#[derive(Debug, Default)]
pub struct TrafficHooks {
    launcher: Launcher,
    slots: Mutex<BTreeMap<ClusterId, Arc<Slot>>>,
    changes: watch::Sender<()>,
}

impl TrafficHooks {
    pub(in crate::steps) fn new(launcher: Launcher) -> Self {
        Self { launcher, ..Self::default() }
    }

    fn slot(&self, site: HookSite<'_>) -> Arc<Slot> {
        let mut slots = self.slots.lock();
        Arc::clone(slots.entry(site.installation.cluster.clone()).or_insert_with(|| {
            let record = watch::Sender::new(run_blocking(|| Record::load(&site.file())));
            Arc::new(Slot { busy: tokio::sync::Mutex::default(), record })
        }))
    }

    /// Apart from that of the steps, which end each other's leftovers.
    fn helper(&self, site: HookSite<'_>) -> Helper {
        let scope = Scope::new(site.state_dir, &format!("{}/traffic", site.installation.cluster));
        Helper::new(self.launcher.clone(), scope)
    }

    /// Signals that the facts of an installation have changed.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// `None` without the hook `admit`.
    pub fn facts(&self, site: HookSite<'_>) -> Option<TrafficFacts> {
        let Record { state, revision, error, warning, .. } =
            site.has_hooks().then(|| self.slot(site).record())?;
        Some(TrafficFacts {
            state,
            revision,
            error,
            warning,
            has_withdraw_hook: !site.installation.hooks.withdraw.is_empty(),
        })
    }

    /// Whether the host got clients until this lock took it out. Without the hook `admit`, it may
    /// have.
    pub(in crate::steps) fn was_admitted(&self, site: HookSite<'_>, lock: Token) -> bool {
        !site.has_hooks() || self.slot(site).record().admitted_until == Some(lock)
    }

    /// Records that the host is out of traffic, before the hook `before_stop` runs. The hook
    /// `admit` then does not run until the host is judged or its stop is undone.
    pub(in crate::steps) async fn take_out(
        &self,
        site: HookSite<'_>,
        lock: Token,
        owner: Owner,
        subject: HookSubject,
    ) -> Result<(), StepError> {
        let slot = self.slot(site);
        let _guard = slot.busy.lock().await;
        let result = self.helper(site).sweep("an earlier helper").await;
        result.map_err(|e| process_error(&e, "end what earlier helpers left"))?;

        let record = slot.record();
        // Remember whether the host was admitted before this lock: only then may an undo admit it.
        let admitted_until = match record.state {
            TrafficState::Admitted | TrafficState::Admitting => Some(lock),
            TrafficState::Out | TrafficState::Withdrawing | TrafficState::Withdrawn => {
                record.admitted_until.filter(|it| *it == lock)
            }
        };
        slot.store(
            site,
            Record { subject, owner: Some(owner), admitted_until, ..record },
            TrafficState::Out,
        )?;
        self.changes.send_replace(());
        Ok(())
    }

    /// Makes `admit` due, if the host was admitted before this lock.
    pub(in crate::steps) async fn undo(
        &self,
        site: HookSite<'_>,
        lock: Token,
    ) -> Result<(), StepError> {
        let slot = self.slot(site);
        let _guard = slot.busy.lock().await;
        let record = slot.record();
        if record.state == TrafficState::Out && record.admitted_until == Some(lock) {
            slot.store(site, record, TrafficState::Admitting)?;
            self.changes.send_replace(());
        }
        Ok(())
    }

    /// The `admit` that is due. It needs no coordinator; `withdraw` does, since another host must
    /// serve.
    pub fn pending_request(&self, site: HookSite<'_>) -> Option<TrafficRequest> {
        let Record { state, revision, subject, .. } = self.slot(site).record();
        (state == TrafficState::Admitting).then_some(TrafficRequest {
            hook: TrafficHook::Admit,
            revision,
            subject,
        })
    }

    /// Runs a hook, unless the record has changed since the request was made. The result is
    /// stored in the record, and reported with the host's facts.
    pub async fn run(&self, site: HookSite<'_>, request: TrafficRequest) {
        let slot = self.slot(site);
        let _guard = slot.busy.lock().await;
        if slot.record().revision != request.revision {
            return;
        }

        let cluster = &site.installation.cluster;
        let hook = request.hook.name();
        let error = match self.run_locked(site, &slot, request).await {
            Ok(summary) => {
                tracing::info!(%cluster, hook, "{summary}");
                None
            }
            Err(error) => Some(error.message),
        };

        // Log only the first of a series of failures.
        if let Some(error) = &error
            && slot.record().error.is_none()
        {
            tracing::warn!(%cluster, hook, "{error}");
        }
        slot.record.send_modify(|record| record.error = error);
        self.changes.send_replace(());
    }

    async fn run_locked(
        &self,
        site: HookSite<'_>,
        slot: &Slot,
        request: TrafficRequest,
    ) -> Result<String, StepError> {
        let TrafficRequest { hook, mut subject, .. } = request;
        let record = slot.record();
        subject.rollout = subject.rollout.or_else(|| record.subject.rollout.clone());

        if record.state != hook.pending_state() {
            let record = Record { subject: subject.clone(), ..record };
            match hook {
                TrafficHook::Admit => slot.store(site, record, hook.pending_state())?,
                // Withdraw even if the write fails: a full disk may be why the host has failed.
                TrafficHook::Withdraw => slot.store_or_remember(site, record, hook.pending_state()),
            }
            self.changes.send_replace(());
        }

        let HookSite { host, installation, .. } = site;
        let argv = match hook {
            TrafficHook::Admit => &installation.hooks.admit,
            TrafficHook::Withdraw => &installation.hooks.withdraw,
        };
        let command = HookCommand {
            name: hook.name(),
            argv,
            host,
            installation,
            subject: &subject,
            outcome: "",
        };
        let program = run_blocking(|| {
            let owner = account(installation, slot.record().owner)?;
            check_root_command(&owner, installation, argv)?;
            command.program(owner)
        })?;

        let HookSuccess { summary, warning } =
            command.run(&self.helper(site), &program, installation.hooks.limit).await?;
        slot.store_or_remember(site, Record { warning, ..slot.record() }, hook.final_state());
        Ok(summary.to_string())
    }
}

/// The account in `agent.toml` counts before the recorded one.
fn account(installation: &Installation, recorded: Option<Owner>) -> Result<Owner, StepError> {
    if let Some(owner) = recorded.filter(|_| installation.user.is_none()) {
        return Ok(owner);
    }
    let owner = choose_account(installation, &[])?;
    reject_guessed_root(&owner, installation, &[])?;
    Ok(owner)
}
