//! What exists only for stored documents of older builds. `docs/develop/adding.md` explains the marks.

use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    CheckName, ObjectKind,
    events::HostSkip,
    host::MemoryObject,
    plan::{Plan, Policy, RecoveryPolicy, RequestedOptions, UpgradeMode},
    proofs::{Evidence, EvidenceKind},
    reason::{CheckReport, Observed},
    temporary_settings::TemporarySetting,
    text::Attribution,
};

/// An order from older coordinators: one host agent changed a setting on every controller, or
/// restored it. Ledgers from those versions contain it.
///
/// Needed up to ledger format 4.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacySettingOrder {
    /// What was changed.
    pub effect: TemporarySetting,
    /// It was restored.
    pub pay: bool,
}

impl<T> Observed<T> {
    /// For a fact that the saved report of an earlier `doctor` lacks.
    ///
    /// Needed up to format 11.
    pub(crate) fn not_reported() -> Self {
        Self::Unknown("the report was saved by a release that did not read this".to_owned())
    }
}

impl Policy {
    /// Reads the policy of a plan in an event or a ledger, which has `late_stop_ms`. Any other
    /// unknown key is an error: a limit must not be passed over.
    ///
    /// Needed up to format 18.
    pub(crate) fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Stored {
            #[serde(rename = "late_stop_ms")]
            _late_stop_ms: Option<u64>,
            #[serde(flatten)]
            policy: Policy,
        }
        Stored::deserialize(deserializer).map(|it| it.policy)
    }
}

impl Plan {
    /// What the plan of an older coordinator tells of its request. `allow` does not tell whether
    /// anybody chose it.
    ///
    /// Needed up to format 12.
    pub(crate) fn inferred_options(&self) -> RequestedOptions {
        let evidence = self.compatibility.evidence.as_ref();
        let waiver = evidence.and_then(|it| it.operator.as_ref());
        RequestedOptions {
            mode: Some(self.mode).filter(|mode| *mode == UpgradeMode::Script),
            soak_ms: Some(self.policy.soak_ms).filter(|ms| *ms != Policy::default().soak_ms),
            recovery: Some(self.policy.recovery).filter(|it| *it == RecoveryPolicy::Refuse),
            allow_kill: self.policy.allow_kill,
            accept_compat_risk: waiver.map(|it| it.reason.clone()),
        }
    }
}

impl Attribution {
    /// Splits a stored `NAME: REASON`, or `NAME` alone.
    ///
    /// Needed up to format 18.
    pub fn parse_stored(text: &str) -> Self {
        let (by, reason) = text.split_once(": ").unwrap_or((text, ""));
        Self { by: by.to_owned(), reason: reason.to_owned() }
    }
}

impl Evidence {
    /// Earlier plans name the operator only in the source.
    ///
    /// Needed up to format 18.
    pub(crate) fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Self>, D::Error> {
        let mut stored = Option::<Self>::deserialize(deserializer)?;
        if let Some(evidence) = stored.as_mut().filter(|it| it.kind == EvidenceKind::Operator) {
            evidence.operator.get_or_insert_with(|| Attribution::parse_stored(&evidence.source));
        }
        Ok(stored)
    }
}

impl HostSkip {
    /// Earlier ones name the operator only in the text: ``REASON (`NAME`)``.
    ///
    /// Needed up to format 18.
    pub fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Self, D::Error> {
        let Self { reason: text, operator } = Self::deserialize(deserializer)?;
        let operator = operator.or_else(|| {
            let (reason, by) = text.strip_suffix("`)")?.rsplit_once(" (`")?;
            Some(Attribution { by: by.to_owned(), reason: reason.to_owned() })
        });
        Ok(Self { reason: text, operator })
    }
}

impl CheckReport {
    /// Reads the findings of an event. Earlier ones say only in a note that a check was skipped.
    ///
    /// Needed up to format 18.
    pub(crate) fn deserialize_stored<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<Self>, D::Error> {
        #[derive(Deserialize)]
        struct Stored {
            skipped: Option<bool>,
            #[serde(flatten)]
            report: CheckReport,
        }
        const CANARY_OFF: &str = "not judged: the canary is off";

        let stored = Vec::<Stored>::deserialize(deserializer)?;
        let is_canary_off = stored.iter().any(|it| it.report.note.as_deref() == Some(CANARY_OFF));
        let complete = |Stored { skipped, mut report }| {
            // Up to format 15 these two had no note of their own.
            let needs_canary = matches!(report.gate, CheckName::Canary | CheckName::OldNodesServe);
            if skipped.is_none() && needs_canary && is_canary_off {
                report.note.get_or_insert_with(|| CANARY_OFF.to_owned());
            }
            report.skipped = skipped.unwrap_or_else(|| says_skipped(&report));
            report
        };
        Ok(stored.into_iter().map(complete).collect())
    }
}

fn says_skipped(report: &CheckReport) -> bool {
    let note = report.note.as_deref().unwrap_or_default();
    let begins_with_nodes =
        matches!(report.gate, CheckName::Latency | CheckName::Subscriptions | CheckName::JobsDue);
    note.starts_with("not judged")
        || (begins_with_nodes && note.contains("not judged"))
        || (report.gate == CheckName::SiteCheck && note.starts_with("not tried"))
}

impl Plan {
    /// Whether this plan is from a release that asked no consent for the object: an engine, or a
    /// subscription with `persistOffset`. Its rollout finishes as it was agreed. Today's plans say
    /// of both whether they are persisted.
    ///
    /// Needed up to format 19.
    pub fn predates_consent_for(&self, object: &MemoryObject) -> bool {
        let mut listed = self.hosts.iter().flat_map(|host| &host.memory);
        (object.kind == ObjectKind::Engine || object.is_persisted == Some(true))
            && listed.any(|it| it.is_persisted.is_none() && it.key() == object.key())
    }
}
