//! What an operator accepts with the rollback of a patch upgrade (S12).

use serde::{Deserialize, Serialize};

use crate::ClusterId;

/// Shown with the plan, and before the operator confirms.
pub const RISK: &str = "The older version starts on files that the newer one has written. No real \
                        server has confirmed that this works. If it misreads them, the damage may \
                        go unnoticed and spread to other hosts. The backup has no rows, and a \
                        host may have to be rebuilt";

/// Stands for the vendor's reference in printed commands. Pasted as it is, it confirms nothing.
const REFERENCE: &str = "REFERENCE";

/// A plan needs no reason and no confirmation; a start does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackConsent {
    /// `--accept-rollback-risk`.
    pub reason: String,
    /// The cluster's name, as the operator has typed it.
    pub confirm: String,
    /// `--vendor-confirmed`.
    pub vendor_reference: Option<String>,
}

impl RollbackConsent {
    /// For a printed command. That names no version, so no consent carries over.
    pub fn template(needs_vendor: bool) -> Self {
        Self { vendor_reference: needs_vendor.then(|| REFERENCE.to_owned()), ..Self::default() }
    }

    pub fn is_given_for(&self, cluster: &ClusterId) -> bool {
        !self.reason.trim().is_empty() && self.confirm == cluster.as_str()
    }

    pub fn vendor_confirmation(&self) -> Option<&str> {
        self.vendor_reference.as_deref().filter(|it| !["", REFERENCE].contains(&it.trim()))
    }
}
