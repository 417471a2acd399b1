//! The check that each host's licence lets its nodes start again.

use std::collections::BTreeSet;

use grayfin_types::{
    CheckName, Code, HostId,
    host::LicenceFacts,
    reason::{Observed, Reason},
    text::join_names,
};

use crate::{
    advice::windows::{WindowFit, first_fit},
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, Note, check_each_host},
};

/// An expiry within so many days of the start gets a note: a renewal takes the vendor some time.
const NOTICE_DAYS: i64 = 30;

const DAY_MS: u64 = 86_400_000;

const RENEW: &str = "put a new dolphindb.lic in place first (`updateLicense()` on each node)";

/// Each host's licence has not expired, and covers the target.
pub(in crate::gates) fn licence(input: &GateInput<'_>) -> GateResult {
    let mut findings = check_each_host(input, |host, facts, findings| {
        let is_hung_repair = || {
            input.is_repair(host)
                && !crate::gates::failures::repair::hung_nodes(input, host).is_empty()
        };
        let licence = match &facts.licence {
            Observed::Known(licence) => licence,
            // No node runs there that could report the licence, or that could fail to restart.
            Observed::Unknown(_)
                if !input.accepted_exited_nodes(host).is_empty() || is_hung_repair() =>
            {
                return Ok(());
            }
            Observed::Unknown(why) => {
                return Err(GateInput::unknown_host_fact(host, "the licence", why));
            }
        };

        check_licence_expiry(input, host, licence, findings);
        check_licence_cap(input, host, licence, findings);
        Ok(())
    });

    findings.note = expiry_note(input).map(Note::remark);
    Ok(findings)
}

/// Names the licences that let this rollout start, and expire soon after.
pub(crate) fn expiry_note(input: &GateInput<'_>) -> Option<String> {
    if input.phase != GatePhase::Start {
        return None;
    }

    let start_days = days_until_start(input);
    let expiring = |host: &'_ HostId| {
        let licence = input.host_facts(host).ok()?.licence.known()?;
        let days = *licence.days_left.known()?;
        let is_soon = days > start_days && days <= start_days.saturating_add(NOTICE_DAYS);
        Some((licence.expires.known().filter(|_| is_soon)?, host.clone()))
    };
    let (dates, hosts): (BTreeSet<_>, Vec<_>) = input.hosts.iter().filter_map(expiring).unzip();
    dates.first().map(|date| {
        format!(
            "the licence of `{}` expires on {date}: from then on, a node that is stopped does not \
             start again",
            join_names(hosts)
        )
    })
}

/// The calendar days until the first host may stop, by `--not-before`, windows and freezes. Once
/// a rollout runs, only today counts.
fn days_until_start(input: &GateInput<'_>) -> i64 {
    if input.phase != GatePhase::Start {
        return 0;
    }

    let now_ms = input.view.fleet.wall_ms;
    let earliest_ms = input.schedule.not_before.as_ref().map_or(now_ms, |it| it.at_ms.max(now_ms));
    let follows_windows = input.state.fleet.has_time_limits(input.cluster)
        && !input.is_overridden(Gate::Window)
        && !input.is_overridden(CheckName::RepairWindow);
    let openings = input.view.fleet.openings.get(input.cluster).filter(|_| follows_windows);
    let start_ms = match openings.map(|it| first_fit(it.iter().map(|it| it.span), earliest_ms, 0)) {
        Some(WindowFit::From(at_ms)) => at_ms,
        Some(WindowFit::Now | WindowFit::Never) | None => earliest_ms,
    };

    let day =
        |at_ms: u64| at_ms.saturating_add_signed(input.view.coordinator.utc_offset_ms) / DAY_MS;
    i64::try_from(day(start_ms).saturating_sub(day(now_ms))).unwrap_or(i64::MAX)
}

/// Waiting does not help with an unreadable answer, so the remedy offers an override.
fn unreadable_licence(input: &GateInput<'_>, host: &HostId, fact: &str, why: &str) -> Reason {
    let commands = input.override_commands(Gate::Licence);
    let remedy =
        format!("read `license()` on its nodes. Only if that is valid for the target: {commands}");
    Reason { remedy: remedy.into(), ..GateInput::unknown_host_fact(host, fact, why) }
}

fn check_licence_expiry(
    input: &GateInput<'_>,
    host: &HostId,
    licence: &LicenceFacts,
    findings: &mut Findings,
) {
    match &licence.days_left {
        Observed::Known(days) if *days > days_until_start(input) => {}
        Observed::Known(days) if *days > 0 => findings.block(Reason::new(
            Code::LicenceExpired,
            host.to_string(),
            format!(
                "it expires on {}, before the first host may stop: a node that is stopped then \
                 would not start again",
                licence.expires.known().map_or("an unknown day", String::as_str)
            ),
            RENEW,
        )),
        Observed::Known(days) => findings.block(Reason::new(
            Code::LicenceExpired,
            host.to_string(),
            format!(
                "it expired on {} ({days} days left): a node that is stopped would not start \
                     again",
                licence.expires.known().map_or("an unknown day", String::as_str)
            ),
            RENEW,
        )),
        Observed::Unknown(why) => {
            findings.block_at_start(
                input,
                unreadable_licence(input, host, "the licence's expiry", why),
            );
        }
    }
}

/// Checks that the licence's highest version, if it has one, covers the host's target.
fn check_licence_cap(
    input: &GateInput<'_>,
    host: &HostId,
    licence: &LicenceFacts,
    findings: &mut Findings,
) {
    let unreadable =
        |why: &str| unreadable_licence(input, host, "the licence's highest version", why);
    let cap = match &licence.version_cap {
        Observed::Known(Some(cap)) => cap,
        Observed::Known(None) => return,
        Observed::Unknown(why) => {
            findings.block_at_start(input, unreadable(why));
            return;
        }
    };
    match input.target_of(host).is_covered_by(cap) {
        Some(true) => {}
        Some(false) => findings.block(Reason::new(
            Code::LicenceCap,
            host.to_string(),
            format!("it covers versions up to {cap}, the target is {}", input.target_of(host)),
            "ask the vendor for a licence that covers the target",
        )),
        None => findings.block_at_start(input, unreadable(&format!("`{cap}` is not a version"))),
    }
}
