//! Options and exit codes of plans; assessments as people see them.

use grayfin_types::{
    Code,
    known_problems::{Assessment, Evidence, Risk, Severity},
    reason::Reason,
};

use super::{args::build_request, assess::draw_assessment, *};
use crate::cli::tests::{
    ensure_fits_in_chinese,
    plans::{answer, sample_plan},
};

fn finding(stop: bool, code: Code) -> Finding {
    let reasons = vec![Reason::new(code, "db1", "seen", "do")];
    let decision = if stop { Decision::Block { reasons } } else { Decision::Wait { reasons } };
    Finding { gate: "g".to_owned(), rule: "S4".to_owned(), decision, overridden: None, note: None }
}

#[test]
fn what_a_person_must_fix_goes_before_what_clears_by_itself() {
    let asked = PlanRequest::new("trade".parse().unwrap(), "2.00.8.12".to_owned());
    let findings = [finding(false, Code::FactStale), finding(true, Code::NodeDown)];
    let error = not_started_error(&asked, &findings);
    assert_eq!((error.code, error.exit), (Some(Code::NodeDown), Exit::Refused));
    let error = not_started_error(&asked, &findings[..1]);
    assert_eq!((error.code, error.exit), (Some(Code::FactStale), Exit::Waiting));
}

#[test]
fn the_question_names_cluster_version_and_hosts() {
    let mut plan = sample_plan();
    plan.hosts[0].already_done = true;
    let expected = "Upgrade trade to 2.00.8.12 now, 2 hosts, one at a time?";
    assert_eq!(start_prompt(&plan), expected);
}

#[test]
fn a_verdict_is_done_refused_or_held() {
    let answer = |ready, findings| PlanResponse {
        plan: None,
        findings,
        ready,
        assessment: None,
        preflight: None,
    };
    assert_eq!(plan_exit_code(&answer(true, vec![finding(false, Code::FactStale)])), Exit::Done);
    assert_eq!(plan_exit_code(&answer(false, vec![finding(true, Code::NodeDown)])), Exit::Refused);
    assert_eq!(plan_exit_code(&answer(false, vec![finding(false, Code::NodeDown)])), Exit::Waiting);
    let mut plan = sample_plan();
    plan.hosts.iter_mut().for_each(|host| host.already_done = true);
    let refused = answer(false, vec![finding(true, Code::PackageMissing)]);
    let done = PlanResponse { plan: Some(plan), ..refused };
    assert_eq!(plan_exit_code(&done), Exit::Done, "there is nothing to do");
}

fn asked() -> PlanArgs {
    use clap::Parser;

    use crate::cli::{Cli, Command};
    let line = ["grayfin", "plan", "trade", "--to", "2.00.8.12", "--soak", "2s"];
    let Command::Plan { plan, .. } = Cli::try_parse_from(line).unwrap().command else {
        panic!("`plan` was not understood");
    };
    plan
}

#[test]
fn the_command_line_becomes_a_request() {
    let request = build_request(&asked(), "trade".parse().unwrap());
    assert_eq!(request.soak_ms, Some(2_000));
    assert_eq!(request.canary, CanarySpec::New { rows_per_second: 100 });
    assert_eq!((request.mode, request.mode_of_hosts), (UpgradeMode::Native, true));
}

fn assessment(risks: Vec<Risk>) -> Assessment {
    Assessment {
        cluster: "trade".parse().unwrap(),
        from: vec!["3.00.4.1".parse().unwrap()],
        to: "3.00.5".parse().unwrap(),
        compatibility: Compatibility {
            level: Some(1),
            patch: false,
            why: "3.00.05: level 1".to_owned(),
            evidence: None,
        },
        complete: risks.iter().all(|risk| risk.severity != Severity::Unknown),
        risks,
    }
}

fn risk(severity: Severity) -> Risk {
    Risk {
        id: "cache".to_owned(),
        severity,
        what: "the cache is too large".to_owned(),
        effect: "the node does not start".to_owned(),
        evidence: vec![Evidence {
            host: Some("db1".parse().unwrap()),
            subject: "n1 (cluster.cfg)".to_owned(),
            value: "OLAPCacheEngineSize=8, maxMemSize=8".to_owned(),
        }],
        remedy: "lower it to half of the memory or less".to_owned(),
        source: "https://vendor/page".to_owned(),
    }
}

fn drawn(risks: Vec<Risk>, width: usize) -> String {
    draw_assessment(&assessment(risks), width).render(false)
}

#[test]
fn each_risk_says_what_where_and_what_to_do() {
    let expected = "\
trade: 3.00.4.1 to 3.00.5
          compatibility: level 1 of 5
          (3.00.05: level 1)

BLOCKS    the cache is too large
  effect  the node does not start
  here    db1 n1 (cluster.cfg):
          OLAPCacheEngineSize=8,
          maxMemSize=8
  do      lower it to half of the memory
          or less
  page    https://vendor/page

1 problem to fix first
";
    assert_eq!(drawn(vec![risk(Severity::Blocks)], 40), expected);
}

#[test]
fn nothing_speaks_against_it_only_if_all_is_known() {
    let fine = "no known problem";
    assert!(drawn(Vec::new(), 80).ends_with(&format!("\n{fine}\n")));
    assert!(drawn(vec![risk(Severity::Note)], 80).contains(fine));
    for severity in [Severity::Blocks, Severity::Unknown, Severity::Risk] {
        assert!(!drawn(vec![risk(severity)], 80).contains(fine), "{severity:?}");
    }
    let both = assessment(vec![risk(Severity::Unknown), risk(Severity::Note)]);
    let short = draw_assessment_summary(&both, 80).render(false);
    assert!(short.contains("UNKNOWN   the cache") && short.contains("and has 1 note\n"), "{short}");
}

#[test]
fn a_plan_and_a_preflight_fit_in_chinese() {
    let assessed = assessment(vec![risk(Severity::Unknown), risk(Severity::Note)]);
    let answer = PlanResponse { assessment: Some(assessed.clone()), ..answer(sample_plan()) };
    ensure_fits_in_chinese(|width| draw_plan_response(&answer, false, width));
    ensure_fits_in_chinese(|width| draw_plan_response(&answer, true, width));
    ensure_fits_in_chinese(|width| draw_assessment(&assessed, width));
    let findings = vec![finding(true, Code::NodeDown), finding(false, Code::FactStale)];
    let refused = PlanResponse { findings, ready: false, preflight: None, ..answer };
    ensure_fits_in_chinese(|width| status_view::draw_preflight(&refused, false, width));
}
