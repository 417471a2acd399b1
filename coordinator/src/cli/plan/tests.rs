//! Options and exit codes of plans; assessments as people see them.

use grayfin_types::{
    Code,
    assessment::screen::Notes,
    known_problems::{Assessment, Evidence, Risk, Severity},
    plan::{CanarySpec, HostPlan, UpgradeMode},
    proofs::Compatibility,
    reason::Reason,
};

use super::{
    args::build_request,
    assess::{draw_assessment, draw_assessment_summary},
    *,
};
use crate::cli::tests::{
    ensure_fits_in_chinese,
    plans::{answer, sample_plan},
};

fn finding(stop: bool, code: Code) -> CheckReport {
    let reasons = vec![Reason::new(code, "db1", "seen", "do")];
    let decision =
        if stop { CheckDecision::Block { reasons } } else { CheckDecision::Wait { reasons } };
    CheckReport {
        gate: "g".into(),
        rule: "S4".to_owned(),
        decision,
        overridden: None,
        note: None,
        skipped: false,
    }
}

#[test]
fn blocking_findings_come_before_transient_ones() {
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
        last_read: None,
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
        unconfirmed: false,
        only_if: Vec::new(),
    }
}

fn drawn(risks: Vec<Risk>, width: usize) -> String {
    draw_assessment(&assessment(risks), Notes::Full, width).render(false)
}

#[test]
fn each_risk_says_what_where_and_what_to_do() {
    let expected = "\
trade: 3.00.4.1 to 3.00.5
          compatibility: level 1 of 5
          (3.00.05: \
                    level 1)

BLOCKS    the cache is too large
  effect  the node does not start
  here    \
                    db1 n1 (cluster.cfg):
          OLAPCacheEngineSize=8,
          maxMemSize=8
  do      \
                    lower it to half of the memory
          or less
  page    https://vendor/page

1 problem to fix first
";
    assert_eq!(drawn(vec![risk(Severity::Blocks)], 40), expected);
}

#[test]
fn an_assessment_says_no_known_problem_only_if_it_has_at_most_notes() {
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
    ensure_fits_in_chinese(|width| draw_assessment(&assessed, Notes::Full, width));
    ensure_fits_in_chinese(|width| draw_assessment(&assessed, Notes::Titles, width));
    let findings = vec![finding(true, Code::NodeDown), finding(false, Code::FactStale)];
    let refused = PlanResponse { findings, ready: false, preflight: None, ..answer };
    ensure_fits_in_chinese(|width| status_view::draw_preflight(&refused, false, width));
}

mod pasting {
    use clap::Parser;
    use grayfin_language::Language;
    use grayfin_proto::cli::command_line::{sanitize_line, wrap};
    use grayfin_types::plan::{Override, PauseAfter};
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;

    #[derive(Parser)]
    enum Verb {
        Start(PlanArgs),
        Restart(RestartArgs),
        Rollback(RollbackArgs),
    }

    /// `words` begin with `rollout`.
    fn parse(words: &[String]) -> PlanRequest {
        let args = match Verb::try_parse_from(words).unwrap_or_else(|it| panic!("{words:?}: {it}"))
        {
            Verb::Start(args) => args,
            Verb::Restart(args) => args.to_plan_args(),
            Verb::Rollback(args) => args.to_plan_args(),
        };
        let mut request = build_request(&args, args.cluster.cluster.clone().unwrap());
        if let Some(time) = &mut request.schedule.not_before {
            time.text = crate::planning::format_start_time(time.at_ms).unwrap();
        }
        request
    }

    /// Copies the command from one line of a screen into bash.
    fn paste(remedy: &str, language: Language, width: usize) -> PlanRequest {
        let lines = wrap(&language.translate(remedy), width);
        let line = sanitize_line(lines.iter().rfind(|line| line.contains("`grayfin")).unwrap());
        let command = line.rsplit('`').nth(1).unwrap();
        let script = format!("grayfin() {{ printf '%s\\0' \"$@\"; }}; {command}");
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        parse(&output.split_terminator('\0').map(str::to_owned).collect::<Vec<_>>())
    }

    fn random_request(rng: &mut StdRng) -> PlanRequest {
        const PIECES: [&str; 16] = [
            "-",
            "变更单",
            "  ",
            "\u{3000}",
            "'",
            "\"",
            "`true`",
            "`",
            "$HOME",
            "\\",
            "\n",
            "«",
            "=",
            "*",
            "; a node is down",
            ", then ",
        ];
        let [ticket, loss, reason, waiver] =
            [(); 4].map(|()| PIECES.sample(rng, 3).copied().collect::<String>() + "x");
        let (room, down) = (format!("room={reason}"), format!("nodes-up={reason}"));
        let mut options: Vec<(&str, Vec<&str>)> = vec![
            ("--pause-after=", vec!["first", "each"]),
            ("--soak=", vec!["0s", "1500ms", "7s", "90s", "10m", "2h"]),
            ("--first=", vec!["db1"]),
            ("--not-before=", vec!["2036-12-24T22:00+08:00"]),
            ("--recovery=", vec!["refuse", "allow", "suspend"]),
            ("--canary=", vec!["off", "table:dfs://a.b.rows"]),
            ("--rate=", vec!["7", "100"]),
            ("--allow-kill", vec![""]),
            ("--change=", vec![&ticket]),
            ("--accept-loss=", vec![&loss]),
            ("--override=", vec![&room]),
            ("--override=", vec![&down]),
        ];
        let mut words = vec!["rollout", "restart", "trade"];
        if rng.random_bool(0.7) {
            words = vec!["rollout", "start", "trade", "--to=2.00.8.12"];
            options.push(("--mode=", vec!["native", "script"]));
            options.push(("--accept-compat-risk=", vec![&waiver]));
            options.push(("--accept-proof", vec![""]));
        } else {
            options.push(("--host=", vec!["db1"]));
        }
        let mut words: Vec<String> = words.into_iter().map(str::to_owned).collect();
        options.retain(|_| rng.random_bool(0.5));
        words.extend(
            options.iter().map(|(name, values)| [*name, *values.choose(rng).unwrap()].concat()),
        );
        parse(&words)
    }

    fn plan_of(request: &PlanRequest) -> Plan {
        let named = request.restart.clone().unwrap_or_default();
        let hosts = ["db1", "db2"].map(|name| name.parse().unwrap()).map(|host| HostPlan {
            already_done: !named.is_empty() && !named.contains(&host),
            ..HostPlan::minimal(host)
        });
        let to_override = |(gate, reason): (String, String)| Override {
            gate: gate.into(),
            reason,
            by: "ann".to_owned(),
        };
        Plan {
            overrides: request.overrides.iter().cloned().map(to_override).collect(),
            down: Some(Vec::new()),
            accepted_losses: request.accept_losses.clone(),
            canary: request.canary.clone(),
            pause_after: request.pause_after,
            restart: request.restart.is_some(),
            schedule: request.schedule.clone(),
            requested: Some(request.requested_options()),
            ..Plan::minimal(request.cluster.clone(), "2.00.8.12".parse().unwrap(), hosts.into())
        }
    }

    #[test]
    fn a_printed_command_parses_back_to_its_request_in_any_language_and_width() {
        let id = "4f1c".parse().unwrap();
        for seed in 0..200 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let mut request = random_request(rng);
            let language = *[Language::English, Language::Chinese].choose(rng).unwrap();
            let width = rng.random_range(20..120);
            assert_eq!(
                paste(&request.replace_commands(&id), language, width),
                request,
                "seed {seed}"
            );

            let remedy = plan_of(&request).accept_finding_commands(&id, 0);
            (request.accept_proof, request.schedule.first) = (false, None);
            for (check, _) in &mut request.overrides {
                *check = check.replace("nodes-up", "nodes-up@4f1c");
            }
            request.overrides.push(("host-checks".to_owned(), "REASON".to_owned()));
            assert_eq!(paste(&remedy, language, width), request, "seed {seed}");
        }
    }

    #[test]
    fn a_printed_rollback_parses_back() {
        let words = [
            "rollout",
            "rollback",
            "trade",
            "--accept-rollback-risk=it's late",
            "--vendor-confirmed=工单 7",
            "--soak=5m",
        ];
        let request = parse(&words.map(str::to_owned));
        assert_eq!(
            paste(&request.replace_commands(&"4f1c".parse().unwrap()), Language::Chinese, 40),
            request
        );
        assert_eq!(
            request.dry_run_command("plan"),
            "grayfin plan trade --rollback --soak 5m --vendor-confirmed '工单 7'"
        );
    }

    #[test]
    fn the_plan_of_an_older_coordinator_keeps_its_pause_and_soak() {
        let request = parse(&["rollout", "restart", "trade"].map(str::to_owned));
        let mut plan = Plan { requested: None, pause_after: PauseAfter::Each, ..plan_of(&request) };
        plan.policy.soak_ms = 600_000;
        let expected = "grayfin rollout restart trade --pause-after each --soak 10m";
        assert_eq!(plan.to_request().start_command(), expected);
    }
}

#[test]
fn the_summary_of_an_assessment_keeps_its_doubts() {
    let risks = vec![Risk { unconfirmed: true, ..risk(Severity::Risk) }];
    let doubtful = Assessment { last_read: "3.00.4.3".parse().ok(), ..assessment(risks) };
    let summary = draw_assessment_summary(&doubtful, 200).render(false);
    for words in ["1 of them unconfirmed", "too large (unconfirmed", "only up to 3.00.4.3"] {
        assert!(summary.contains(words), "{summary}");
    }
}
