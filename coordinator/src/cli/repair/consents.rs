//! The consents of a repair: a script gives each by its flag, and a person accepts all with one
//! reason.

use clap::Args;
use grayfin_types::{
    ClusterId,
    consent::{Consent, Risk},
    edited_files::EditChoice,
    plan::PlanRequest,
    start_command::split_override,
    text::join_names,
    ways_out::{WayKind, WayOut, WayStep},
};

use crate::cli::{
    consents::{self, Question, ensure_cluster_named},
    output::{Error, Output, Override},
    text::{Text, Tone},
};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "For scripts")]
pub(super) struct ConsentArgs {
    /// Ask nothing; this needs `--way`, `--reason` and the flag of each consent
    #[arg(short, long)]
    yes: bool,
    /// The reason, for the event log and the report
    #[arg(long)]
    reason: Option<String>,
    /// Leave the host or an isolated node down until its repair, even if recovery could fill the
    /// disks of the other hosts
    #[arg(long)]
    accept_disk_risk: bool,
    /// Accept that the older version may damage data; `grayfin help rollback` says how
    #[arg(long, value_name = "REASON")]
    accept_rollback_risk: Option<String>,
    /// For a rollback: the cluster's name, which you would otherwise type
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
    /// The ticket or mail in which the vendor confirms compatibility level 5; needed from the
    /// second host on
    #[arg(long, value_name = "REFERENCE")]
    vendor_confirmed: Option<String>,
    /// Upgrade although the vendor does not support a rolling upgrade between these versions
    #[arg(long, value_name = "REASON")]
    accept_compat_risk: Option<String>,
    /// Rely on another cluster of yours that has proven this upgrade
    #[arg(long)]
    accept_proof: bool,
    /// Accept a loss that the plan names: an object in memory, `rows/DIGEST` for the rows that
    /// nothing persists, or `short-jobs`; may be repeated
    #[arg(long, value_name = "NODE/KIND/NAME")]
    accept_loss: Vec<String>,
    /// What becomes of shipped files that you have edited, and that the new package changes too
    #[arg(long, value_name = "keep|replace")]
    pub(super) edited_files: Option<EditChoice>,
    /// Allow SIGKILL for a process that does not end in time
    #[arg(long)]
    allow_kill: bool,
    /// Acknowledge the rows that an earlier rollout has lost
    #[arg(long)]
    acknowledge_loss: bool,
    /// Ignore a check, with a reason; may be repeated. `repair-window` lets the repair go outside
    /// the maintenance window
    #[arg(long = "override", value_name = "CHECK=REASON")]
    overrides: Vec<Override>,
}

impl ConsentArgs {
    pub(super) fn overridden_checks(&self) -> Vec<String> {
        self.overrides.iter().map(|it| it.gate.clone()).collect()
    }

    /// The flags that change a plan, and so need a new rollout.
    pub(super) fn plan_flags(&self) -> Vec<&'static str> {
        let flags = [
            ("--accept-loss", !self.accept_loss.is_empty()),
            ("--allow-kill", self.allow_kill),
            ("--edited-files", self.edited_files.is_some()),
            ("--override", !self.overrides.is_empty()),
        ];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
    }

    /// The flags that have no effect on a way.
    fn unused_flags(&self, way: &WayOut) -> Vec<String> {
        let consents = [
            Consent::DiskRisk,
            Consent::LostRows,
            Consent::RollbackRisk,
            Consent::Vendor,
            Consent::CompatRisk,
            Consent::Proof,
        ];
        let is_used = |consent: &Consent| {
            way.risks.iter().any(|it| it.consent == *consent)
                || (*consent == Consent::Vendor && way.kind == WayKind::Rollback)
        };
        let unused = consents.iter().filter(|it| self.has(it) && !is_used(it));

        // Only a way that starts a rollout uses plan flags. It uses `--edited-files` only if that
        // rollout replaces software.
        let mut unused_plan_flags = self.plan_flags();
        if let Some(WayStep::Start(request)) = way.steps.last() {
            unused_plan_flags
                .retain(|it| *it == "--edited-files" && !request.kind().replaces_software());
        }
        unused.map(Consent::flag).chain(unused_plan_flags.into_iter().map(str::to_owned)).collect()
    }

    fn has(&self, consent: &Consent) -> bool {
        let is_given =
            |text: &Option<String>| text.as_ref().is_some_and(|it| !it.trim().is_empty());
        match consent {
            Consent::DiskRisk => self.accept_disk_risk,
            Consent::LostRows | Consent::UnverifiedRows => self.acknowledge_loss,
            Consent::RollbackRisk => is_given(&self.accept_rollback_risk),
            Consent::Vendor => is_given(&self.vendor_confirmed),
            Consent::CompatRisk => is_given(&self.accept_compat_risk),
            Consent::Proof => self.accept_proof,
            Consent::Loss(name) => self.accept_loss.contains(name),
            Consent::Override(check) => self.overrides.iter().any(|it| it.gate == *check),
            Consent::KeepEdits | Consent::ReplaceEdits => self.edited_files.is_some(),
            Consent::Kill => self.allow_kill,
            // No way out offers these.
            Consent::ExpectBack(_) | Consent::FailedHost | Consent::Vouch(_) => false,
        }
    }
}

/// What the operator has accepted so far.
pub(super) struct Consents<'a> {
    pub(super) args: &'a ConsentArgs,
    output: Output,
    /// `None` until the way itself is accepted.
    accepted: Option<Vec<Consent>>,
    printed_notes: Vec<String>,
    reason: String,
    vendor_reference: Option<String>,
}

impl<'a> Consents<'a> {
    pub(super) fn new(args: &'a ConsentArgs, output: Output) -> Self {
        let reason =
            args.reason.clone().or_else(|| args.accept_rollback_risk.clone()).unwrap_or_default();
        Self {
            args,
            output,
            accepted: None,
            printed_notes: Vec::new(),
            reason,
            vendor_reference: args.vendor_confirmed.clone().filter(|it| !it.trim().is_empty()),
        }
    }

    pub(super) fn can_ask(&self) -> bool {
        !self.args.yes && self.output.is_interactive()
    }

    pub(super) fn reason(&self) -> &str {
        &self.reason
    }

    /// The next [`Self::obtain`] asks anew.
    pub(super) fn withdraw(&mut self) {
        self.accepted = None;
    }

    /// A retry that ignored a consent would halt again, so it is refused.
    fn check_unused_flags(&self, way: &WayOut) -> Result<(), Error> {
        let plan_flags = self.args.plan_flags();
        if way.kind == WayKind::Retry && !plan_flags.is_empty() {
            let flags = join_names(plan_flags);
            let message = format!("a retry keeps its rollout's options, so it takes no `{flags}`");
            return Err(Error::usage(message).hint("`--way finish` takes new ones"));
        }

        let flags = join_names(self.args.unused_flags(way));
        if !flags.is_empty() {
            self.output.print_warning(&format!("this way does not need `{flags}`"));
        }
        Ok(())
    }

    /// Obtains consent to every risk of the way, by prompt or from flags. A later call asks again
    /// only if the way has a new risk or note. Returns whether the operator was prompted.
    pub(super) fn obtain(&mut self, cluster: &ClusterId, way: &WayOut) -> Result<bool, Error> {
        if self.accepted.is_none() {
            self.check_unused_flags(way)?;
        }
        let has_new_note =
            way.notes.iter().chain(&way.edits_note).any(|it| !self.printed_notes.contains(it));
        if has_new_note {
            // Earlier consent does not cover what the note says.
            self.withdraw();
        }
        self.print_new_notes(way);

        let is_new =
            |risk: &&Risk| self.accepted.as_ref().is_none_or(|it| !it.contains(&risk.consent));
        let risks: Vec<&Risk> = way.risks.iter().filter(is_new).collect();
        if self.accepted.is_some() && risks.is_empty() {
            return Ok(false);
        }

        self.args.confirm.iter().try_for_each(|name| ensure_cluster_named(name, cluster))?;
        if self.can_ask() {
            self.ask(cluster, way, &risks)?;
        } else {
            self.output.print_note(&way.title);
            self.check_flags(cluster, way, &risks)?;
        }
        self.accepted.get_or_insert_default().extend(risks.iter().map(|it| it.consent.clone()));
        Ok(self.can_ask())
    }

    /// Prints the way's notes that were not printed yet, and remembers them.
    fn print_new_notes(&mut self, way: &WayOut) {
        for note in way.notes.iter().chain(&way.edits_note) {
            if !self.printed_notes.contains(note) {
                self.output.print_note(note);
                self.printed_notes.push(note.clone());
            }
        }
    }

    fn ask(&mut self, cluster: &ClusterId, way: &WayOut, risks: &[&Risk]) -> Result<(), Error> {
        let mut screen = Text::default();
        screen.blank_line();
        screen.paragraph(Tone::Title, "", &way.title, self.output.width());
        let question = Question {
            screen,
            risks: &Vec::from_iter(risks.iter().copied().cloned()),
            confirmation: None,
            expect_tables: None,
            vendor_reference: self.vendor_reference.clone(),
        };
        let answers = consents::ask(question, self.output)?;
        let answers = answers.ok_or_else(|| Error::unconfirmed("nothing was started"))?;
        self.reason = answers.reason;
        self.vendor_reference = answers.vendor_reference;

        if answers.consents.contains(&Consent::RollbackRisk) && self.args.confirm.is_none() {
            consents::confirm_cluster(cluster, self.output)?;
        }
        Ok(())
    }

    /// Checks that flags give all the consent that the way needs. The error lists the missing ones.
    fn check_flags(&self, cluster: &ClusterId, way: &WayOut, risks: &[&Risk]) -> Result<(), Error> {
        let unaccepted: Vec<&&Risk> =
            risks.iter().filter(|it| !self.args.has(&it.consent)).collect();
        let mut flags: Vec<String> = unaccepted.iter().map(|it| it.consent.flag()).collect();
        flags.dedup();
        let is_unconfirmed = way.kind == WayKind::Rollback && self.args.confirm.is_none();
        if is_unconfirmed {
            flags.push(format!("--confirm {cluster}"));
        }
        if self.reason.trim().is_empty() {
            flags.push("--reason REASON".to_owned());
        }
        if !self.args.yes {
            flags.push("--yes".to_owned());
        }
        if flags.is_empty() {
            return Ok(());
        }

        let error = Error::usage("nothing was started: this way needs your consent")
            .hint(format!("add `{}`", flags.join(" ")));
        Err(unaccepted.iter().fold(error, |error, risk| error.cause(&risk.text)))
    }

    /// Puts the operator's reasons in place of a request's placeholders, and adds the options that
    /// no check has asked for.
    pub(super) fn fill(&self, mut request: PlanRequest) -> PlanRequest {
        let or_general_reason = |explicit: Option<&String>| {
            explicit.filter(|it| !it.trim().is_empty()).unwrap_or(&self.reason).clone()
        };
        for (check, text) in &mut request.overrides {
            let flag =
                self.args.overrides.iter().find(|it| it.gate == split_override(check).0.as_str());
            *text = or_general_reason(flag.map(|flag| &flag.reason));
        }
        if let Some(text) = &mut request.accept_compat_risk {
            *text = or_general_reason(self.args.accept_compat_risk.as_ref());
        }
        if let Some(consent) = &mut request.rollback {
            consent.reason = or_general_reason(self.args.accept_rollback_risk.as_ref());
            consent.confirm = request.cluster.to_string();
            consent.vendor_reference.clone_from(&self.vendor_reference);
        }

        request.allow_kill |= self.args.allow_kill;
        request.accept_losses.retain(|it| !self.args.accept_loss.contains(it));
        request.accept_losses.extend_from_slice(&self.args.accept_loss);
        request
    }
}
