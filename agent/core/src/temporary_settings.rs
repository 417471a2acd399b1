//! The temporary settings of this host's DolphinDB controller, as the ledger has them (S10).

use grayfin_types::{
    ClusterId,
    rule::{check_rule, rule_enforced, test_breaks_rule},
    temporary_settings::{TemporarySetting, TemporarySettings, merge_changes},
};

use crate::state::State;

/// Returns the settings that are changed on the controller once `requested` is applied, with their
/// original values. Record them first. `interval_s` is the controller's restart interval, if it
/// reports one.
pub fn planned_changes(
    state: &State,
    cluster: &ClusterId,
    requested: &TemporarySettings,
    interval_s: Option<u64>,
) -> Vec<TemporarySetting> {
    let recorded = state.recorded_settings(cluster);
    // A replacement ledger does not know what its predecessor changed. Nor does the ledger of an
    // older host agent, because any such agent could change every controller.
    let has_history = requested.version > 1 || state.readmitted.is_some();
    let is_history_lost =
        recorded.asked.version == 0 && has_history && rule_enforced("original-is-the-sites-own");
    // With a lost history or after a readmission, an interval of 0 may be Grayfin's own change.
    // The requested original is then used, which the coordinators take from the other controllers.
    let is_zero_ambiguous = is_history_lost
        || (state.readmitted.is_some() && rule_enforced("original-is-the-sites-own"));

    // A recorded original is kept, because the controller may report Grayfin's own value by now.
    let mut changes = recorded.changed;
    if test_breaks_rule("original-captured-once") {
        changes.clear();
    }
    // With a lost history a restore needs the requested changes too, or it would restore nothing.
    if requested.lock.is_some() || is_history_lost {
        let local_original_s = interval_s.filter(|seconds| *seconds > 0 || !is_zero_ambiguous);
        let with_local_original = |setting: &TemporarySetting| match *setting {
            TemporarySetting::RestartInterval { original_s: requested_s } => {
                TemporarySetting::RestartInterval {
                    original_s: local_original_s.unwrap_or(requested_s),
                }
            }
            TemporarySetting::SuspendedRecovery => *setting,
        };
        merge_changes(&mut changes, requested.changes.iter().map(with_local_original));
    }
    changes
}

/// Whether to wait for calls that an earlier host agent process sent to the controller without a
/// response, and that may still take effect.
///
/// Only re-applying settings needs no wait. A restore does, even if an earlier process began the
/// same one: a ledger without changes must also guarantee that no late call is in flight. The next
/// lock relies on that, in whichever process it runs. A replacement ledger knows of no calls and
/// cannot give the guarantee.
pub fn may_have_pending_calls(
    state: &State,
    cluster: &ClusterId,
    requested: &TemporarySettings,
) -> bool {
    let recorded = state.recorded_settings(cluster);
    let is_reapplying = recorded.asked.lock.is_some() && requested.lock.is_some();
    let is_history_lost = recorded.asked.version == 0 && requested.version > 1;
    !check_rule(
        "earlier-calls-awaited",
        is_reapplying || recorded.changed.is_empty() && !is_history_lost,
    )
}
