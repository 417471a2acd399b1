//! The check that the site's own command has passed (S7).

use grayfin_types::{Code, Remedy, reason::Reason, rollout::RolloutState, text::quoted};

use crate::{
    apply::failures::spares_version,
    gates::{Findings, Gate, GateInput, GatePhase, GateResult, remedies::override_verdict},
    state::CheckVerdict,
    view::SiteCheckResult,
};

/// The latest result, if it is of the rollout's present moment and not outdated.
pub(crate) fn current_result<'a>(input: &GateInput<'a>) -> Option<&'a SiteCheckResult> {
    let rollout = input.rollout?;
    let result = input.view.site_checks.get(&rollout.id)?;
    let is_current = rollout.check_moment().as_ref() == Some(&result.moment);
    (is_current && input.now_ms <= result.valid_until_ms).then_some(result)
}

/// A result's code, unless it passes, and its text.
pub(crate) fn describe(result: &SiteCheckResult) -> (Option<Code>, String) {
    let (code, text) = match result.verdict {
        CheckVerdict::Pass => (None, "the site check passes".to_owned()),
        CheckVerdict::Wait => {
            (Some(Code::SiteCheckWaits), "the site check asks to wait".to_owned())
        }
        CheckVerdict::Halt => (Some(Code::SiteCheckFailed), "the site check has failed".to_owned()),
        CheckVerdict::Broken => (
            Some(Code::SiteCheckBroken),
            format!("the site check gives no answer: {}", result.error),
        ),
    };
    match result.output.as_str() {
        "" => (code, text),
        output => (code, format!("{text}; it says {}", quoted(output))),
    }
}

const NOT_RUNNING: &str = "the site check does not run now";

pub(in crate::gates) fn site_check(input: &GateInput<'_>) -> GateResult {
    let mut findings = Findings::default();
    let Some(rollout) = input.rollout.filter(|it| it.check_moment().is_some()) else {
        return Ok(Findings::unjudged(NOT_RUNNING));
    };
    if rollout.state == RolloutState::Halted && input.phase != GatePhase::After {
        // It is asked again after the resume.
        return Ok(Findings::unjudged(NOT_RUNNING));
    }

    let overridable_reason = |code, evidence: String, remedy: Remedy| {
        let commands = input.override_commands(Gate::SiteCheck);
        let remedy = remedy.then_sentence(format!("To continue without it: {commands}"));
        Reason::new(code, input.cluster.as_str(), evidence, remedy)
    };

    let Some(result) = current_result(input) else {
        let evidence = "the site check has no result yet";
        return Err(Reason::new(
            Code::SiteCheckWaits,
            input.cluster.as_str(),
            evidence,
            wait_remedy(),
        ));
    };

    let (_, evidence) = describe(result);
    match result.verdict {
        CheckVerdict::Pass => findings.set_note(evidence),
        CheckVerdict::Wait => {
            findings.wait(overridable_reason(Code::SiteCheckWaits, evidence, wait_remedy()));
        }
        CheckVerdict::Halt => {
            let mut failure =
                overridable_reason(Code::SiteCheckFailed, evidence, "find the cause".into());
            if !spares_version(rollout, &failure) {
                failure.remedy =
                    format!("find the cause. {}", override_verdict(input, Gate::SiteCheck)).into();
            }
            findings.block(failure);
        }
        CheckVerdict::Broken => {
            let remedy = "repair `[check]` of the leading coordinator, and it continues";
            findings.wait(overridable_reason(Code::SiteCheckBroken, evidence, remedy.into()));
        }
    }
    Ok(findings)
}

fn wait_remedy() -> Remedy {
    Remedy::automatic("it continues automatically when the check passes")
}
