//! When two plans are the same.

use grayfin_types::{
    host::BackupClass, plan::Plan, proofs::EvidenceKind, reason::Observed,
    rollback::RollbackConsent,
};

use crate::Hasher;

pub fn hash(plan: &Plan, hasher: Hasher<'_>) -> String {
    hasher(&serde_json::to_vec(&normalize(plan)).expect("plain data types always serialise"))
}

/// Whether `shown` would have the hash of `accepted`, had it been made with the same consents.
pub fn differs_only_in_consents(shown: &Plan, accepted: &Plan) -> bool {
    let [shown, accepted] = [shown, accepted].map(|plan| {
        let mut plan = normalize(plan);
        if let Some(consent) = &accepted.expected_back {
            plan.hosts.iter_mut().for_each(|host| consent.mark_expected(&mut host.memory));
        }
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
    plan.compatibility.evidence.take_if(|it| it.kind == EvidenceKind::Operator);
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
        ..plan
    }
}
