//! The commands that start a rollout again. They are pasted at night, so they repeat every option
//! and widen no consent.
//!
//! An override that covered only some nodes or findings is repeated as `CHECK@ROLLOUT`. The new
//! plan is refused if it would cover more than it did in that rollout. `failed-version@ROLLOUT`
//! covers only the failure in that rollout.

use std::collections::BTreeSet;

use crate::{
    CheckName, ClusterId, HostId, RolloutId, RolloutKind,
    consent::Consent,
    edited_files::EditChoice,
    memory::{is_job_name, row_loss_digest},
    plan::{
        CANARY_RATE, CanarySpec, FAILED_VERSION, HOST_CHECKS, NODES_UP, Override, PauseAfter, Plan,
        PlanRequest, RecoveryPolicy, RequestedOptions, Schedule, UpgradeMode,
    },
    rollback::RollbackConsent,
    text::shell_quote,
};

/// Stands for a version that the operator is to fill in.
pub const FIXED_VERSION: &str = "FIXED_VERSION";

/// Stands for a reason that the operator must write. Unlike `REASON`, it is refused if it is pasted
/// as it is.
pub const YOUR_REASON: &str = "YOUR_REASON";

/// Splits the name of an override into its check, and the rollout that limits it.
pub fn split_override(name: &str) -> (CheckName, Option<&str>) {
    match name.split_once('@') {
        Some((check, rollout)) => (check.into(), Some(rollout)),
        None => (name.into(), None),
    }
}

/// The consent that an override stands for. An isolation stores that to the disk risk as one.
pub fn override_consent(kind: RolloutKind, check: &CheckName) -> Consent {
    if kind.is_isolation() && *check == CheckName::RecoveryWait {
        Consent::DiskRisk
    } else {
        Consent::Override(check.to_string())
    }
}

pub fn isolate_command(cluster: &ClusterId) -> String {
    format!("grayfin rollout repair {cluster} --way isolate")
}

impl PlanRequest {
    /// The command that starts this rollout.
    pub fn start_command(&self) -> String {
        let verb = match self.kind() {
            // Only the repair knows which nodes fail, and it asks for each consent.
            RolloutKind::Isolation => {
                let mut command = CommandLine(isolate_command(&self.cluster));
                for (name, _) in &self.overrides {
                    let consent = override_consent(self.kind(), &split_override(name).0);
                    command.flag(&consent.flag(), true);
                }
                return command.0;
            }
            RolloutKind::Restart => "restart",
            RolloutKind::Rollback => "rollback",
            RolloutKind::Upgrade | RolloutKind::Turn => "start",
        };
        self.format_command(&["rollout", verb, self.cluster.as_str()])
    }

    /// The same for `plan` or `preflight`.
    pub fn dry_run_command(&self, verb: &str) -> String {
        let mut arguments = vec![verb, self.cluster.as_str()];
        arguments.extend(match self.kind() {
            RolloutKind::Restart | RolloutKind::Isolation => Some("--restart"),
            RolloutKind::Rollback => Some("--rollback"),
            RolloutKind::Upgrade | RolloutKind::Turn => None,
        });
        self.format_command(&arguments)
    }

    /// The commands that replace a running rollout by this one.
    pub fn replace_commands(&self, rollout: &RolloutId) -> String {
        let start = format!("`{}`", self.start_command());
        format!("`grayfin rollout abort {rollout}`, then {start}")
    }

    /// Adds a consent, with these words if it takes some. One that it has stays as it is.
    #[must_use]
    pub fn with_consent(mut self, consent: &Consent, words: &str) -> Self {
        if self.has_consent(consent) {
            return self;
        }
        match consent {
            Consent::Override(check) => self.overrides.push((check.clone(), words.to_owned())),
            Consent::DiskRisk => {
                self.overrides.push((CheckName::RecoveryWait.to_string(), words.to_owned()));
            }
            Consent::Loss(name) if row_loss_digest(name).is_some() => {
                return self.with_row_loss(name.clone());
            }
            Consent::Loss(name) => self.accept_losses.push(name.clone()),
            Consent::ExpectBack(digest) => return self.with_expected_back(digest.clone()),
            Consent::RollbackRisk => {
                words.clone_into(&mut self.rollback.get_or_insert_default().reason);
            }
            Consent::Vendor => {
                self.rollback.get_or_insert_default().vendor_reference =
                    RollbackConsent::template(true).vendor_reference;
            }
            Consent::CompatRisk => self.accept_compat_risk = Some(words.to_owned()),
            Consent::Proof => self.accept_proof = true,
            Consent::KeepEdits => self.edited_files = Some(EditChoice::Keep),
            Consent::ReplaceEdits => self.edited_files = Some(EditChoice::Replace),
            Consent::Kill => self.allow_kill = true,
            Consent::LostRows
            | Consent::UnverifiedRows
            | Consent::FailedHost
            | Consent::Vouch(_) => {}
        }
        self
    }

    pub fn has_consent(&self, consent: &Consent) -> bool {
        let is_overridden = |check: &str| {
            self.overrides.iter().any(|(name, _)| split_override(name).0.as_str() == check)
        };
        match consent {
            Consent::Override(check) => is_overridden(check),
            Consent::DiskRisk => is_overridden(CheckName::RecoveryWait.as_str()),
            Consent::Loss(name) => self.accept_losses.contains(name),
            Consent::ExpectBack(digest) => self.expect_back.contains(digest),
            Consent::RollbackRisk => self.rollback.as_ref().is_some_and(|it| !it.reason.is_empty()),
            Consent::Vendor => {
                self.rollback.as_ref().is_some_and(|it| it.vendor_reference.is_some())
            }
            Consent::CompatRisk => self.accept_compat_risk.is_some(),
            Consent::Proof => self.accept_proof,
            Consent::KeepEdits | Consent::ReplaceEdits => self.edited_files.is_some(),
            Consent::Kill => self.allow_kill,
            // Commands of their own give these.
            Consent::LostRows
            | Consent::UnverifiedRows
            | Consent::FailedHost
            | Consent::Vouch(_) => false,
        }
    }

    /// Adds an override whose reason the operator is to fill in. It replaces an earlier one of that
    /// check.
    #[must_use]
    pub fn with_override(mut self, check: &str) -> Self {
        self.overrides.retain(|(name, _)| split_override(name).0 != split_override(check).0);
        self.overrides.push((check.to_owned(), "REASON".to_owned()));
        self
    }

    /// Replaces the digest of `--expect-back`.
    #[must_use]
    pub fn with_expected_back(mut self, digest: String) -> Self {
        self.expect_back.retain(|it| is_job_name(it));
        self.expect_back.push(digest);
        self
    }

    /// Adds the consent to a loss of rows. It replaces an earlier one, except in a fleet rollout,
    /// whose other clusters need theirs.
    #[must_use]
    pub fn with_row_loss(mut self, loss: String) -> Self {
        self.accept_losses.retain(|it| self.for_fleet || row_loss_digest(it).is_none());
        self.accept_losses.push(loss);
        self
    }

    /// The request for a version that the operator is to fill in. No accepted risk carries over, and
    /// failed hosts go first.
    #[must_use]
    pub fn for_fixed_version(self) -> Self {
        Self {
            target: FIXED_VERSION.to_owned(),
            restart: None,
            isolate: Vec::new(),
            rollback: None,
            accept_compat_risk: None,
            accept_proof: false,
            overrides: Vec::new(),
            accept_losses: Vec::new(),
            allow_kill: false,
            schedule: Schedule { first: None, ..self.schedule },
            ..self
        }
    }

    /// The same for a rollback, with a consent that the operator is to fill in.
    #[must_use]
    pub fn for_rollback(self, needs_vendor: bool) -> Self {
        let rollback = Some(RollbackConsent::template(needs_vendor));
        Self { target: String::new(), rollback, ..self.for_fixed_version() }
    }

    /// Drops a `--not-before` that has passed.
    #[must_use]
    pub fn as_of(mut self, wall_ms: u64) -> Self {
        self.schedule.not_before.take_if(|time| time.at_ms <= wall_ms);
        self
    }

    pub fn requested_options(&self) -> RequestedOptions {
        RequestedOptions {
            mode: (!self.mode_of_hosts).then_some(self.mode),
            soak_ms: self.soak_ms,
            recovery: self.recovery,
            allow_kill: self.allow_kill,
            accept_compat_risk: self.accept_compat_risk.clone(),
        }
    }

    /// Formats the request as a `grayfin` command line. Consents come last, so that a truncated
    /// command loses them before it loses a precaution.
    fn format_command(&self, verbs: &[&str]) -> String {
        let Self {
            cluster: _,
            target,
            mode,
            mode_of_hosts,
            accept_compat_risk,
            accept_proof,
            overrides,
            accept_losses,
            expect_back,
            edited_files,
            canary,
            soak_ms,
            recovery,
            allow_kill,
            pause_after,
            by: _,
            turn: _,
            for_fleet: _,
            restart,
            isolate: _,
            rollback,
            repair,
            site_check: _,
            consent_reason: _,
            schedule: Schedule { first, not_before, change },
        } = self;
        let is_upgrade = restart.is_none() && rollback.is_none();

        let mut command = CommandLine([&["grayfin"], verbs].concat().join(" "));
        command.option("--to", is_upgrade.then_some(target));
        command.option("--host", restart.iter().flatten().chain(repair));
        command.option("--pause-after", pause_value(*pause_after));
        command.option("--soak", soak_ms.map(duration_value));
        command.option("--first", first);
        command.option("--not-before", not_before.iter().map(|time| &time.text));
        command.option("--mode", (is_upgrade && !mode_of_hosts).then_some(mode_value(*mode)));
        command.option("--recovery", recovery.map(recovery_value));
        let (table, rate) = canary_values(canary);
        command.option("--canary", table);
        command.option("--rate", (rate != CANARY_RATE).then_some(rate));
        command.option("--change", change);

        command.flag("--allow-kill", *allow_kill);
        command.flag("--accept-proof", is_upgrade && *accept_proof);
        command.option("--accept-compat-risk", accept_compat_risk.iter().filter(|_| is_upgrade));
        if let Some(RollbackConsent { reason, confirm: _, vendor_reference }) = rollback {
            let reason = if reason.is_empty() { "REASON" } else { reason };
            command.option(
                "--accept-rollback-risk",
                verbs.starts_with(&["rollout"]).then_some(reason),
            );
            command.option("--vendor-confirmed", vendor_reference);
        }

        command.option(
            "--edited-files",
            edited_files.filter(|_| restart.is_none()).map(EditChoice::name),
        );
        // Whether a script submits a job again is for the operator to say, each time.
        command.option("--expect-back", expect_back.iter().filter(|it| !is_job_name(it)));
        command.option("--accept-loss", accept_losses);
        let overrides = overrides.iter().map(|(check, reason)| format!("{check}={reason}"));
        command.option("--override", overrides);
        command.0
    }
}

impl Plan {
    /// The request that repeats this plan, which is that of `rollout`.
    pub fn repeat_request(&self, rollout: &RolloutId) -> PlanRequest {
        let mut request = self.to_request();
        request
            .overrides
            .retain(|(check, _)| check != FAILED_VERSION || self.accepted_failure.is_some());
        for (check, _) in &mut request.overrides {
            let failure = self.accepted_failure.as_ref().filter(|_| check == FAILED_VERSION);
            if let Some(limit) = failure.or_else(|| self.override_scope(check).map(|_| rollout)) {
                *check = format!("{check}@{limit}");
            }
        }
        request
    }

    /// This plan's request. It has no `--first`, as that host may be done, no `--accept-proof`,
    /// which is needed only once, and no job that was expected back.
    pub fn to_request(&self) -> PlanRequest {
        let RequestedOptions { mode, soak_ms, recovery, allow_kill, accept_compat_risk } =
            self.requested.clone().unwrap_or_else(|| self.inferred_options());
        let digest = self.expected_back.iter().map(|it| &it.digest);
        let to_pair = |it: &Override| (it.gate.to_string(), it.reason.clone());
        let hosts = self.hosts.iter().filter(|it| !it.already_done).map(|it| &it.host);
        let target = if self.kind().starts_known_version() {
            String::new()
        } else {
            self.target.to_string()
        };

        PlanRequest {
            mode: mode.unwrap_or(UpgradeMode::Native),
            mode_of_hosts: mode.is_none(),
            accept_compat_risk,
            overrides: self.overrides.iter().map(to_pair).collect(),
            accept_losses: self.loss_consents(),
            expect_back: digest.cloned().collect(),
            edited_files: self.edits.as_ref().and_then(|it| it.choice),
            canary: self.canary.clone(),
            soak_ms,
            recovery,
            allow_kill,
            pause_after: self.pause_after,
            restart: self.restart_of(hosts),
            isolate: self.isolated.clone(),
            repair: self.repair.clone(),
            rollback: self
                .rollback
                .as_ref()
                .map(|it| RollbackConsent::template(it.vendor_reference.is_some())),
            schedule: Schedule { first: None, ..self.schedule.clone() },
            ..PlanRequest::new(self.cluster.clone(), target)
        }
    }

    /// [`PlanRequest::restart`] for some of this plan's hosts.
    pub fn restart_of<'a>(&self, hosts: impl Iterator<Item = &'a HostId>) -> Option<Vec<HostId>> {
        let hosts: Vec<HostId> = self.kind().is_restart().then_some(hosts)?.cloned().collect();
        Some(if hosts.len() < self.hosts.len() || self.is_mixed_restart() {
            hosts
        } else {
            Vec::new()
        })
    }

    /// Names all that the override of a check covers; `None` if it covers whatever the check finds.
    pub fn override_scope(&self, check: &str) -> Option<BTreeSet<String>> {
        match check {
            NODES_UP => Some(self.down.as_ref()?.iter().map(ToString::to_string).collect()),
            HOST_CHECKS => {
                let findings = self.accepted_findings.as_ref()?.iter();
                Some(findings.map(|it| format!("{}/{}/{}", it.host, it.code, it.subject)).collect())
            }
            _ => Some(self.overridden_nodes.get(check)?.iter().map(ToString::to_string).collect()),
        }
    }

    /// The commands that accept a new finding of `host-checks` while a rollout runs.
    pub fn accept_finding_commands(&self, rollout: &RolloutId, wall_ms: u64) -> String {
        self.repeat_request(rollout)
            .as_of(wall_ms)
            .with_override(HOST_CHECKS)
            .replace_commands(rollout)
    }

    /// The command that accepts further losses at a halt. A plan cannot change, and the repair
    /// finds every consent that the new one needs.
    pub fn accept_losses_command(&self) -> String {
        let repair = format!("grayfin rollout repair {}", self.cluster);
        match self.kind() {
            RolloutKind::Isolation => isolate_command(&self.cluster),
            RolloutKind::Rollback => format!("{repair} --way rollback"),
            _ if self.is_repair() => repair,
            RolloutKind::Upgrade | RolloutKind::Restart | RolloutKind::Turn => {
                format!("{repair} --way finish")
            }
        }
    }
}

struct CommandLine(String);

impl CommandLine {
    fn flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.0.extend([" ", name]);
        }
    }

    /// Adds an option once for each value.
    fn option(&mut self, name: &str, values: impl IntoIterator<Item: ToString>) {
        for value in values.into_iter().map(|value| value.to_string()) {
            // Otherwise the value would be read as an option.
            let separator = if value.starts_with('-') { "=" } else { " " };
            self.0.extend([" ", name, separator, &quote_value(&value)]);
        }
    }
}

/// Quotes a value for Bash. Control characters, backticks and guillemets become `\xNN` escapes,
/// because Grayfin's screens would replace them or treat them as markup.
fn quote_value(value: &str) -> String {
    let needs_escape = |letter: char| letter.is_control() || matches!(letter, '`' | '«' | '»');
    if !value.contains(needs_escape) {
        return shell_quote(value);
    }

    let mut escaped = String::new();
    for letter in value.chars() {
        if needs_escape(letter) || matches!(letter, '\'' | '\\' | '!') {
            escaped.extend(letter.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
        } else {
            escaped.push(letter);
        }
    }
    format!("$'{escaped}'")
}

/// Exact, in the largest unit that allows it.
fn duration_value(ms: u64) -> String {
    let mut units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")].into_iter();
    let unit = units.find(|(unit_ms, _)| ms > 0 && ms.is_multiple_of(*unit_ms));
    let (unit_ms, unit) = unit.unwrap_or((1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}

const fn pause_value(pause: PauseAfter) -> Option<&'static str> {
    match pause {
        PauseAfter::Never => None,
        PauseAfter::First => Some("first"),
        PauseAfter::Each => Some("each"),
    }
}

const fn mode_value(mode: UpgradeMode) -> &'static str {
    match mode {
        UpgradeMode::Native => "native",
        UpgradeMode::Script => "script",
    }
}

const fn recovery_value(recovery: RecoveryPolicy) -> &'static str {
    match recovery {
        RecoveryPolicy::Refuse => "refuse",
        RecoveryPolicy::Allow => "allow",
        RecoveryPolicy::Suspend => "suspend",
    }
}

/// The values of `--canary` and `--rate`.
fn canary_values(canary: &CanarySpec) -> (Option<String>, u32) {
    match canary {
        CanarySpec::Off => (Some("off".to_owned()), CANARY_RATE),
        CanarySpec::New { rows_per_second } => (None, *rows_per_second),
        CanarySpec::Table { database, table, rows_per_second } => {
            (Some(format!("table:{database}.{table}")), *rows_per_second)
        }
    }
}
