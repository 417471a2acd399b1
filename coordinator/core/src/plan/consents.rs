//! Finds the consents with which a request can start. A start and a repair both ask here, and
//! differ only in what they offer.

use grayfin_types::{
    ClusterId,
    consent::{Consent, Risk},
    plan::{PlanRequest, PlanResponse},
    reason::{CheckReport, Reason},
};

use crate::{
    gates::{self, workload::row_loss},
    state::State,
    status_view::lists::list_reasons,
    view::View,
};

/// One consent can uncover the need for another, as that for down nodes does for their memory.
const ROUNDS_MAX: usize = 4;

pub(crate) struct Solution {
    /// With the consents.
    pub(crate) request: PlanRequest,
    /// Its plan. It is not ready if more than the offered consents is missing.
    pub(crate) response: PlanResponse,
    pub(crate) risks: Vec<Risk>,
}

/// Plans `request`, and adds what `offer` answers to each check that does not pass, until nothing
/// new is offered. `placeholder` stands for the operator's reason.
pub(crate) fn solve(
    mut request: PlanRequest,
    placeholder: &str,
    build_plan: impl Fn(&PlanRequest) -> PlanResponse,
    offer: impl Fn(&PlanRequest, &CheckReport) -> Vec<Risk>,
) -> Solution {
    let mut risks = Vec::new();
    let mut response = build_plan(&request);
    for _ in 0..ROUNDS_MAX {
        let failing = response.findings.iter().filter(|it| !gates::is_passing(it));
        let mut needed = Vec::from_iter(failing.flat_map(|it| offer(&request, it)));
        needed.retain(|it| !request.has_consent(&it.consent));
        if needed.is_empty() {
            break;
        }

        for risk in &needed {
            request = request.with_consent(&risk.consent, placeholder);
        }
        risks.extend(needed);
        response = build_plan(&request);
    }
    Solution { request, response, risks }
}

/// The consents that a check's reasons name. `accept` takes each, replaces it or refuses it.
pub(crate) fn named_risks(
    finding: &CheckReport,
    accept: impl Fn(&Consent, &Reason) -> Option<Consent>,
) -> Vec<Risk> {
    let reasons = finding.decision.reasons().iter();
    let named = reasons.filter_map(|why| Some((accept(why.cleared_by.as_deref()?, why)?, why)));
    let named = Vec::from_iter(named);
    let to_risk = |alike: &[(Consent, &Reason)]| {
        let (consent, first) = alike.first()?;
        let reasons = Vec::from_iter(alike.iter().map(|(_, why)| (*why).clone()));
        let text = format!("{} ({})", list_reasons(&reasons), first.code);
        Some(Risk { consent: consent.clone(), text })
    };
    named.chunk_by(|first, second| first.0 == second.0).filter_map(to_risk).collect()
}

/// Names the objects of a consent for rows. Its digest covers empty ones too, which no check names.
pub(crate) fn name_lost_rows(state: &State, view: &View, cluster: &ClusterId, risk: &mut Risk) {
    if let Consent::Loss(loss) = &risk.consent
        && let Some(list) = row_loss::find_list(state, view, cluster, loss)
    {
        let separator = if risk.text.is_empty() { "" } else { ". " };
        risk.text.extend([separator, &row_loss::explain_consent(&list)]);
    }
}
