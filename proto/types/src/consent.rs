//! What an operator accepts, with its flag, its question and its label in a report.

use serde::{Deserialize, Serialize};

use crate::text::shell_quote;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "consent", content = "name")]
pub enum Consent {
    DiskRisk,
    LostRows,
    UnverifiedRows,
    RollbackRisk,
    Vendor,
    CompatRisk,
    Proof,
    KeepEdits,
    ReplaceEdits,
    Kill,
    FailedHost,
    /// Of an object that lives only in memory, or another value of `--accept-loss`.
    Loss(String),
    /// Of the objects with this digest, or of one batch job.
    ExpectBack(String),
    /// Of a check.
    Override(String),
    /// For a fact that cannot be read.
    Vouch(String),
}

/// A consent, and what it risks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    #[serde(flatten)]
    pub consent: Consent,
    pub text: String,
}

/// A row of the one table of consents.
#[derive(Debug, Clone, Copy)]
pub struct ConsentSpec {
    pub option: &'static str,
    /// Stands for the operator's own words, if the option takes some.
    pub placeholder: Option<&'static str>,
    /// What a terminal asks besides yes or no, and the reason.
    pub question: Option<&'static str>,
    /// The `kind` of a report's waiver in JSON.
    pub waiver_kind: &'static str,
    pub label: &'static str,
    /// A way out that needs it is never recommended.
    pub risks_data: bool,
}

const fn row(option: &'static str, waiver_kind: &'static str, label: &'static str) -> ConsentSpec {
    ConsentSpec { option, placeholder: None, question: None, waiver_kind, label, risks_data: false }
}

impl ConsentSpec {
    const fn worded(self, placeholder: &'static str) -> Self {
        Self { placeholder: Some(placeholder), ..self }
    }

    const fn asks(self, question: &'static str) -> Self {
        Self { question: Some(question), ..self }
    }

    const fn risks_data(self) -> Self {
        Self { risks_data: true, ..self }
    }
}

impl Consent {
    pub const fn spec(&self) -> ConsentSpec {
        match self {
            Self::DiskRisk => row("--accept-disk-risk", "disk_risk", "Disk risk accepted"),
            Self::LostRows => row("--acknowledge-loss", "lost_rows", "Lost rows acknowledged"),
            Self::UnverifiedRows => {
                row("--acknowledge-loss", "unverified_rows", "Unverified rows acknowledged")
            }
            Self::RollbackRisk => {
                row("--accept-rollback-risk", "rollback_risk", "Rollback risk accepted")
                    .worded("REASON")
                    .risks_data()
            }
            Self::Vendor => row(
                "--vendor-confirmed",
                "vendor_confirmation",
                "Confirmed by the vendor",
            )
            .worded("REFERENCE")
            .asks("Type the ticket or mail in which the vendor confirms this, or nothing to stop:")
            .risks_data(),
            Self::CompatRisk => {
                row("--accept-compat-risk", "compatibility", "Compatibility waiver")
                    .worded("REASON")
                    .risks_data()
            }
            Self::Proof => row("--accept-proof", "proof", "Relied on the proof of"),
            Self::KeepEdits => row("--edited-files", "kept_edits", "Edited files to keep")
                .asks("Type `keep` or `replace` for the edited files, or nothing to stop:"),
            Self::ReplaceEdits => {
                row("--edited-files", "replaced_edits", "Edited files to replace")
            }
            Self::Kill => row("--allow-kill", "kill", "SIGKILL allowed").risks_data(),
            Self::FailedHost => {
                row("--reason", "failed_host", "Failed host acknowledged").worded("REASON")
            }
            Self::Loss(_) => row("--accept-loss", "accepted_loss", "Accepted loss").risks_data(),
            Self::ExpectBack(_) => row("--expect-back", "expected_back", "Objects expected back")
                .asks(
                    "Type `lose` if the shared tables may be lost, `expect` if your scripts create \
                     them, or nothing to stop:",
                ),
            Self::Override(_) => row("--override", "override", "Ignored check").worded("REASON"),
            Self::Vouch(_) => row("--override", "vouch", "Vouched for").worded("REASON"),
        }
    }

    /// The part of its option's value that the operator does not word.
    pub fn value(&self) -> Option<&str> {
        if let Self::Loss(name)
        | Self::ExpectBack(name)
        | Self::Override(name)
        | Self::Vouch(name) = self
        {
            return Some(name);
        }
        [(Self::KeepEdits, "keep"), (Self::ReplaceEdits, "replace")]
            .into_iter()
            .find_map(|(consent, value)| (consent == *self).then_some(value))
    }

    /// How a script gives it.
    pub fn flag(&self) -> String {
        let ConsentSpec { option, placeholder, .. } = self.spec();
        match (self.value(), placeholder) {
            (None, None) => option.to_owned(),
            (None, Some(placeholder)) => format!("{option} {placeholder}"),
            (Some(value), None) => format!("{option} {}", shell_quote(value)),
            (Some(value), Some(placeholder)) => format!("{option} {value}={placeholder}"),
        }
    }
}
