//! From the API's requests to those of the handlers, with the command line's defaults.

use std::{fmt::Display, str::FromStr, time::Duration};

use grayfin_types::{
    HostId,
    edited_files::EditChoice,
    plan::{
        CANARY_RATE, CanarySpec, PauseAfter, PlanRequest, RecoveryPolicy, StartTime, UpgradeMode,
    },
    rollback::RollbackConsent,
    text::millis,
};
use tonic::Status;

use crate::{
    api::v1::{self, rollout_spec::Kind},
    auth::{bad_request, check_reason},
};

fn invalid(field: &str, why: impl Display) -> Status {
    bad_request(&format!("`{field}`: {why}"))
}

pub(super) fn parse<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Status> {
    if text.is_empty() {
        return Err(bad_request(&format!("`{field}` is missing")));
    }
    text.parse().map_err(|error| invalid(field, error))
}

/// An empty field is not set.
pub(super) fn parse_optional<T: FromStr<Err: Display>>(
    field: &str,
    text: &str,
) -> Result<Option<T>, Status> {
    (!text.is_empty()).then(|| parse(field, text)).transpose()
}

fn parse_hosts(field: &str, hosts: &[String]) -> Result<Vec<HostId>, Status> {
    hosts.iter().map(|host| parse(field, host)).collect()
}

/// A value of a later release must not be taken for the default.
fn known<T: TryFrom<i32>>(field: &str, number: i32) -> Result<T, Status> {
    T::try_from(number)
        .map_err(|_| invalid(field, format!("this coordinator does not know the value {number}")))
}

pub(super) fn request_id(id: String) -> String {
    if id.is_empty() { uuid::Uuid::new_v4().to_string() } else { id }
}

/// Validates the public API's description of a rollout, and converts it.
pub(super) fn plan_request(spec: Option<v1::RolloutSpec>) -> Result<PlanRequest, Status> {
    let v1::RolloutSpec {
        cluster,
        kind,
        overrides,
        accept_losses,
        canary,
        soak,
        recovery,
        allow_kill,
        pause_after,
        first_host,
        not_before,
        change_ticket,
        expect_back,
        expected_jobs,
        edited_files,
    } = spec.unwrap_or_default();

    let mut request = PlanRequest::new(parse("spec.cluster", &cluster)?, "");
    request.mode_of_hosts = true;
    match kind {
        Some(Kind::Upgrade(upgrade)) => set_upgrade(&mut request, upgrade)?,
        Some(Kind::Restart(restart)) => {
            request.restart = Some(parse_hosts("spec.restart.hosts", &restart.hosts)?);
        }
        Some(Kind::Rollback(rollback)) => set_rollback(&mut request, rollback)?,
        None => return Err(bad_request("`spec` needs `rollback`, `upgrade` or `restart`")),
    }

    overrides.values().try_for_each(|reason| check_reason(reason))?;
    // A map has no order, but a plan's hash and a request's digest depend on it.
    request.overrides = overrides.into_iter().collect();
    request.overrides.sort();
    request.accept_losses = accept_losses;
    request.expect_back.extend(parse_optional::<String>("spec.expect_back", &expect_back)?);
    if !expected_jobs.iter().all(|it| grayfin_types::memory::is_job_name(it)) {
        return Err(bad_request("each of `spec.expected_jobs` is `NODE/batch_job/NAME`"));
    }
    request.expect_back.extend(expected_jobs);
    request.edited_files = match known("spec.edited_files", edited_files)? {
        v1::EditedFiles::Unspecified => None,
        v1::EditedFiles::Keep => Some(EditChoice::Keep),
        v1::EditedFiles::Replace => Some(EditChoice::Replace),
    };

    request.canary = canary_spec(canary.unwrap_or_default())?;
    let soak =
        soak.map(Duration::try_from).transpose().map_err(|error| invalid("spec.soak", error))?;
    request.soak_ms = soak.map(millis);
    request.recovery = match known("spec.recovery", recovery)? {
        v1::Recovery::Unspecified => None,
        v1::Recovery::Refuse => Some(RecoveryPolicy::Refuse),
        v1::Recovery::Allow => Some(RecoveryPolicy::Allow),
        v1::Recovery::Suspend => Some(RecoveryPolicy::Suspend),
    };
    request.allow_kill = allow_kill;
    request.pause_after = match known("spec.pause_after", pause_after)? {
        v1::PauseAfter::Unspecified => PauseAfter::Never,
        v1::PauseAfter::FirstHost => PauseAfter::First,
        v1::PauseAfter::EachHost => PauseAfter::Each,
    };

    request.schedule.first = parse_optional("spec.first_host", &first_host)?;
    request.schedule.change = parse_optional("spec.change_ticket", &change_ticket)?;
    if let Some(timestamp) = not_before {
        request.schedule.not_before = Some(parse_not_before(timestamp)?);
    }
    Ok(request)
}

/// Makes `request` a rollback, with the operator's consent.
fn set_rollback(request: &mut PlanRequest, rollback: v1::Rollback) -> Result<(), Status> {
    let v1::Rollback { accept_rollback_risk, confirm_cluster, vendor_confirmed, hosts } = rollback;
    request.repair = parse_hosts("spec.rollback.hosts", &hosts)?;
    let vendor_reference = Some(vendor_confirmed).filter(|it| !it.is_empty());
    request.rollback = Some(RollbackConsent {
        reason: accept_rollback_risk,
        confirm: confirm_cluster,
        vendor_reference,
    });
    Ok(())
}

fn parse_not_before(timestamp: prost_types::Timestamp) -> Result<StartTime, Status> {
    let prost_types::Timestamp { seconds, nanos } = timestamp;
    let since_epoch = Duration::try_from(prost_types::Duration { seconds, nanos });
    let at_ms = millis(since_epoch.map_err(|error| invalid("spec.not_before", error))?);
    Ok(StartTime { at_ms, text: String::new() })
}

fn set_upgrade(request: &mut PlanRequest, upgrade: v1::Upgrade) -> Result<(), Status> {
    let v1::Upgrade { version, mode, accept_compat_risk, accept_proof, hosts } = upgrade;
    request.repair = parse_hosts("spec.upgrade.hosts", &hosts)?;
    request.target = parse("spec.upgrade.version", &version)?;
    (request.mode, request.mode_of_hosts) = match known("spec.upgrade.mode", mode)? {
        v1::UpgradeMode::Unspecified => (UpgradeMode::Native, true),
        v1::UpgradeMode::Native => (UpgradeMode::Native, false),
        v1::UpgradeMode::Script => (UpgradeMode::Script, false),
    };
    check_reason(&accept_compat_risk)?;
    request.accept_compat_risk = Some(accept_compat_risk).filter(|it| !it.trim().is_empty());
    request.accept_proof = accept_proof;
    Ok(())
}

fn canary_spec(spec: v1::CanarySpec) -> Result<CanarySpec, Status> {
    let v1::CanarySpec { disabled, rows_per_second, database, table } = spec;
    let has_no_table = database.is_empty() && table.is_empty();
    let has_other_fields = !has_no_table || rows_per_second != 0;
    if disabled && has_other_fields {
        return Err(invalid("spec.canary", "`disabled` goes with no other field"));
    }

    let rows_per_second = if rows_per_second == 0 { CANARY_RATE } else { rows_per_second };
    if disabled {
        Ok(CanarySpec::Off)
    } else if has_no_table {
        Ok(CanarySpec::New { rows_per_second })
    } else if database.starts_with("dfs://") && !table.is_empty() {
        Ok(CanarySpec::Table { database, table, rows_per_second })
    } else {
        Err(invalid(
            "spec.canary",
            "a table needs `database`, which begins with `dfs://`, and `table`",
        ))
    }
}
