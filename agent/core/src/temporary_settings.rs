//! The temporary settings of this host's DolphinDB controller, as the ledger has them (S10).

use grayfin_types::{
    ClusterId,
    rule::{check_rule, mutant_active},
    temporary_settings::{TemporarySetting, TemporarySettings, merge_changes},
};

use crate::state::State;

/// Returns the settings that are changed on the controller once `asked` is applied, with their original values. Record
/// them first. `interval_s` is the controller's restart interval, if it reports one.
pub fn planned_changes(
    state: &State,
    cluster: &ClusterId,
    asked: &TemporarySettings,
    interval_s: Option<u64>,
) -> Vec<TemporarySetting> {
    let known = state.recorded_settings(cluster);
    // A replacement ledger does not know what its predecessor changed. Nor does the ledger of an older host agent,
    // because any such agent could change every controller.
    let earlier = asked.version > 1 || state.readmitted.is_some();
    let forgot = known.asked.version == 0 && earlier && !mutant_active("original-is-the-sites-own");
    // Nor can it know later whether an interval of 0 is the site's own: the coordinators send the other controllers'
    // value.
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
        merge_changes(&mut changes, asked.changes.iter().map(here));
    }
    changes
}

/// Whether to wait for calls that an earlier host agent process sent to the controller without a response, and that may
/// still take effect.
///
/// Only re-applying settings needs no wait. A restore does, even if an earlier process began the same one: a ledger
/// without changes must also guarantee that no late call is in flight. The next lock relies on that, in whichever
/// process it runs. A replacement ledger knows of no calls and cannot give the guarantee.
pub fn may_have_pending_calls(
    state: &State,
    cluster: &ClusterId,
    asked: &TemporarySettings,
) -> bool {
    let known = state.recorded_settings(cluster);
    let once_more = known.asked.lock.is_some() && asked.lock.is_some();
    let unknown = known.asked.version == 0 && asked.version > 1;
    !check_rule("earlier-calls-awaited", once_more || known.changed.is_empty() && !unknown)
}
