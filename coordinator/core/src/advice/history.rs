//! What a host agent has shown of a change that the coordinators have forgotten (S8).

use grayfin_types::{
    ClusterId, Code,
    reason::Reason,
    text::{format_utc, shell_quote},
};

use crate::{
    state::{State, history::Rewind},
    view::View,
};

/// Says why nothing is stopped in a cluster whose host agents know more than the coordinators.
pub fn rewind_reason(state: &State, view: &View, cluster: &ClusterId) -> Option<Reason> {
    let Rewind { witness, change_ms } = state.history.rewinds.get(cluster)?;
    let evidence = format!(
        "the coordinator runs on an older copy of its state, and stops no host: {witness} knows a \
         change of {time} that it lacks. Freezes, revocations, failed versions and rollback \
         targets may be forgotten",
        time = format_utc(*change_ms)
    );
    let remedy = recovery_remedy(&view.coordinator.config_file, view.coordinator.has_peers);
    Some(Reason::new(Code::CoordinatorRefused, cluster.as_str(), evidence, remedy))
}

/// Says how coordinators continue with an older copy of their state.
pub fn recovery_remedy(config_file: &str, has_peers: bool) -> String {
    // The coordinator starts again even if the recovery fails: it still raises alarms.
    let commands = format!(
        "sudo systemctl stop grayfin-coordinator && sudo grayfin coordinator force-recover \
         --config {} --reason REASON; sudo systemctl start grayfin-coordinator",
        shell_quote(config_file)
    );
    if has_peers {
        format!(
            "find the leader with `grayfin coordinator status`, switch the other coordinators off \
             for good, and type on the leader's machine: `{commands}`. That ends every rollout. \
             Then repeat what is forgotten"
        )
    } else {
        format!(
            "type on the coordinator's machine: `{commands}`. That ends every rollout. Then repeat \
             what is forgotten"
        )
    }
}
