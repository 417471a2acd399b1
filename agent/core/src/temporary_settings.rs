//! The temporary settings of this host's DolphinDB controller, as the ledger has them (S10).

use grayfin_types::{
    ClusterId,
    rule::{check_rule, mutant_active},
    temporary_settings::{TemporarySetting, TemporarySettings, add},
};

use crate::state::State;

/// Returns what is changed on the controller from the moment in which it is told, with what was there before:
/// to be written down first. `interval_s` is its restart interval, if it says it.
pub fn changes(
    state: &State,
    cluster: &ClusterId,
    asked: &TemporarySettings,
    interval_s: Option<u64>,
) -> Vec<TemporarySetting> {
    let known = state.temporary(cluster);
    // A ledger that took the place of another one does not know what that one had changed; nor does one of an
    // older host agent, for then any of them could change every controller.
    let earlier = asked.version > 1 || state.readmitted.is_some();
    let forgot = known.asked.version == 0 && earlier && !mutant_active("original-is-the-sites-own");
    // Nor does it know later on whether an interval of 0 is the site's own: the coordinators say what the others have.
    let unsure =
        forgot || state.readmitted.is_some() && !mutant_active("original-is-the-sites-own");
    let mut changes = known.changed;
    if mutant_active("original-captured-once") {
        changes.clear();
    }
    if asked.lock.is_some() || forgot {
        let here = |effect: &TemporarySetting| match (effect, interval_s) {
            (TemporarySetting::RestartInterval { .. }, Some(original_s))
                if original_s > 0 || !unsure =>
            {
                TemporarySetting::RestartInterval { original_s }
            }
            (TemporarySetting::RestartInterval { .. } | TemporarySetting::SuspendedRecovery, _) => {
                *effect
            }
        };
        add(&mut changes, asked.changes.iter().map(here));
    }
    changes
}

/// Tells whether to wait for what the controller may yet do late, because an earlier process of the host agent told
/// it to and was not answered.
///
/// Only settings that are made once more need no wait. A restore does, even if an earlier process began the same: a
/// ledger in which nothing is changed must also say that nothing can come late any more. The next lock relies on it,
/// whichever process it finds. A ledger that took the place of another one knows of no call, and cannot say that.
pub fn calls_left(state: &State, cluster: &ClusterId, asked: &TemporarySettings) -> bool {
    let known = state.temporary(cluster);
    let once_more = known.asked.lock.is_some() && asked.lock.is_some();
    let unknown = known.asked.version == 0 && asked.version > 1;
    !check_rule("earlier-calls-awaited", once_more || known.changed.is_empty() && !unknown)
}
