//! The consents that several checks offer.

use grayfin_types::text::shell_quote;

use crate::gates::{Gate, GateInput};

/// Offers to continue in spite of a verdict. An abort records that against the version, so it takes
/// both consents.
pub(super) fn override_verdict(input: &GateInput<'_>, gate: Gate) -> String {
    let request = input.repeat_request().with_override(gate.name());
    let consent = Gate::FailedVersion.name();
    let recorded = input
        .state
        .newest_blocking_failure(input.cluster, input.target)
        .filter(|_| !input.is_overridden(consent));
    let failed_in = input.rollout.map(|it| &it.id).or_else(|| recorded.map(|it| &it.rollout));
    let Some(rollout) = failed_in.filter(|_| input.kind.is_upgrade()) else {
        return format!("To continue in spite of it: {}", input.start_commands(&request));
    };
    let commands = input.start_commands(&request.with_override(&format!("{consent}@{rollout}")));
    format!("Only if the version is not at fault: {commands}")
}

/// The option that accepts a loss, or the commands that start again with it.
pub(super) fn accept_loss_remedy(input: &GateInput<'_>, name: &str) -> String {
    match input.rollout {
        Some(rollout) => {
            let mut request = rollout.repeat_request();
            request.accept_losses.push(name.to_owned());
            request.replace_commands(&rollout.id)
        }
        // Other clusters may have nodes of the same name.
        None if input.request.is_some_and(|it| it.for_fleet) => {
            format!("`--accept-loss {}`", shell_quote(&[input.cluster.as_str(), name].join(":")))
        }
        None => format!("`--accept-loss {}`", shell_quote(name)),
    }
}
