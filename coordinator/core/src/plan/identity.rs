//! When two plans are the same.

use grayfin_types::{
    assessment::risks, host::BackupClass, plan::Plan, reason::Observed, rollback::RollbackConsent,
};

use crate::Hasher;

pub fn hash(plan: &Plan, hasher: Hasher<'_>) -> String {
    hasher(&serde_json::to_vec(&normalize(plan)).expect("plain data types always serialise"))
}

/// Whether `shown` would have the hash of `accepted`, had it been made with the same consents.
pub fn differs_only_in_consents(shown: &Plan, accepted: &Plan) -> bool {
    // A proof replaces the first by the second, which only repeats its conditions for a rollback.
    let level = accepted.compatibility.level;
    let level_risks =
        [risks::no_rolling_promised(level, true), risks::way_back_needs_outage(level)];
    let [shown, accepted] = [shown, accepted].map(|plan| {
        let mut plan = normalize(plan);
        if let Some(consent) = &accepted.expected_back {
            plan.hosts.iter_mut().for_each(|host| consent.mark_expected(&mut host.memory));
        }
        // A consent or a proof becomes the evidence for the versions.
        plan.compatibility = accepted.compatibility.clone();
        plan.known_risks.retain(|it| level_risks.iter().flatten().all(|risk| risk.id != it.id));
        without_consents(plan)
    });
    shown == accepted
}

/// Leaves out the hash itself, the sizes of the backup's parts, and directories that are listed only
/// because they are not copied: these change while the cluster is in use, and are not decisions.
fn normalize(plan: &Plan) -> Plan {
    let mut normalized = Plan { hash: String::new(), ..plan.clone() };
    // The wording of a consent is no decision either: a plan needs none, and its start does.
    if let Some(consent) = &mut normalized.rollback {
        *consent = RollbackConsent::template(consent.vendor_confirmation().is_some());
    }
    for host in &mut normalized.hosts {
        host.backup.retain(|part| part.class != BackupClass::Optional);
    }
    for part in normalized.hosts.iter_mut().flat_map(|h| &mut h.backup) {
        part.bytes = Observed::Known(None);
    }
    normalized
}

/// Clears what the answers to a start's questions set.
fn without_consents(mut plan: Plan) -> Plan {
    if let Some(requested) = &mut plan.requested {
        requested.accept_compat_risk = None;
    }
    if let Some(edits) = &mut plan.edits {
        edits.choice = None;
    }
    Plan {
        accepted_losses: Vec::new(),
        expected_back: None,
        accepted_row_loss: None,
        consent_reason: None,
        rollback: plan.rollback.as_ref().map(|_| RollbackConsent::default()),
        ..plan
    }
}
