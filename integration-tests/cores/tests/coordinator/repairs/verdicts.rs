//! The table of verdicts, code by code.

use grayfin_coordinator_core::state::code_policy::{
    Cause, CodePolicy, FleetStop, Recording, code_policy,
};
use grayfin_types::Code;

use crate::repairs::halts::needs_consent;

fn codes(matches: impl Fn(CodePolicy) -> bool) -> String {
    let found = Code::ALL.iter().filter(|code| matches(code_policy(**code)));
    Vec::from_iter(found.map(|code| format!("{code:?}"))).join(" ")
}

/// `apply` reads these columns, so a change takes the next `FORMAT_VERSION`.
#[test]
fn the_verdicts_that_stored_commands_depend_on_are_pinned() {
    let recorded = |recording| codes(|it| it.is_recorded(recording));
    assert_eq!(recorded(Recording::AtOnce), "NodeExited");
    assert_eq!(
        recorded(Recording::AtFailedStart),
        "VersionNotReached StepTimeout StartFailed JoinFailed StartObstructed WrongDirectory"
    );
    assert_eq!(recorded(Recording::AtHalt), "NotServing WritesRefused SiteCheckFailed");
    assert_eq!(recorded(Recording::AtAbort), "NodeSlow NodeHung SubscriptionFails WritesFail");
    assert_eq!(codes(|it| it.spares_version), "NotRestored");
    assert_eq!(codes(CodePolicy::fails_clients), "NotServing WritesRefused");
    assert_eq!(
        codes(|it| it.is_probe_result),
        "NodeExited NotServing LastServing NodeSlow WritesRefused SiteCheckFailed SubscriptionFails \
         WritesFail"
    );
    assert_eq!(
        codes(|it| it.fleet_stop == FleetStop::Always),
        "StagingDisturbed VersionNotReached NodeExited NotServing LastServing NodeSlow WritesRefused \
         SiteCheckFailed OldNodeFails SubscriptionFails StartFailed JoinFailed StartupScriptRegressed \
         CanaryLoss Internal"
    );
    assert_eq!(
        codes(|it| it.fleet_stop == FleetStop::Never),
        "AgentMissing DiskTooSmall HostRestarted Aborted WrongAccount HookFailed StaleLedger LedgerCorrupt \
         LockBroken PoweredOff BackupIncomplete BackupSourceChanged CanaryDown LossUnacknowledged"
    );
}

#[test]
fn after_any_halt_the_same_start_needs_consent_unless_the_row_names_another_cause() {
    // An exit and lost rows are recorded when they are seen: `failures` and `halts` test them.
    let is_seen = |code: &&Code| {
        [Recording::AtOnce, Recording::AfterReadBack]
            .iter()
            .any(|it| code_policy(**code).is_recorded(*it))
    };
    for code in Code::ALL.iter().filter(|code| !is_seen(code)) {
        let row = code_policy(*code);
        let expected = match row.cause {
            Cause::Node | Cause::Unknown => !row.spares_version,
            Cause::Site | Cause::Own | Cause::Wait => false,
        };
        let [after_step, after_check] = needs_consent(*code);
        assert_eq!(after_check, expected, "{code:?}");
        // Only the coordinator probes nodes, and asks the site check.
        assert!(after_step == expected || row.is_recorded(Recording::AtHalt), "{code:?}");
    }
}
