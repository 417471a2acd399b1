//! An operator who types printed commands. It knows nothing but the values of their placeholders.

use grayfin_coordinator_core::{
    Response, advice::left_down, gates::failures, state::commands::ControlAction,
};
use grayfin_types::{
    plan::{CanarySpec, PlanRequest},
    reason::Reason,
    rollback::RollbackConsent,
    ways_out::{WayKind, WayStep},
};

use crate::{
    new_version::serving::CANARY,
    preflight::expected_back::ways,
    support::{
        model::{OLD, cluster},
        world::{World, request},
    },
};

/// The versions whose packages the operator can add.
const VERSIONS: [&str; 4] =
    [OLD, crate::support::model::NEW, crate::repairs::failures::FIX, SECOND_FIX];

/// The good version, if the first fix has the defect too.
pub(crate) const SECOND_FIX: &str = "2.00.8.14";

/// Types one command, with `fix` for `FIXED_VERSION`. Returns what has refused a start; any other refusal is a failure.
pub(crate) fn type_command(world: &mut World, command: &str, fix: &str) -> Vec<Reason> {
    let line = command
        .replace("FIXED_VERSION", fix)
        .replace("REASON", "tried")
        .replace("REFERENCE", "T-1");
    let words: Vec<&str> = line.split(' ').collect();
    let action = match words[1..] {
        // The model's hosts have the package of the next start.
        ["package", "add", "FILE"] => return Vec::new(),
        ["rollout", verb @ ("start" | "restart" | "rollback"), "trade", ref options @ ..] => {
            // The coordinator adds it from its configuration.
            let site_check =
                world.state.rollouts.get(&world.id).is_some_and(|it| it.plan.site_check);
            let request = PlanRequest { site_check, ..parse_start(verb, options) };
            let version = if verb == "rollback" { OLD } else { &request.target };
            world.model.target =
                VERSIONS.into_iter().find(|it| *it == version).unwrap_or(world.model.target);
            let response = world.start_next(&request);
            return if response.ready { Vec::new() } else { failures(&response.findings) };
        }
        ["rollout", "repair", "trade", "--way", "isolate", ..] => {
            let ways = ways(world);
            let way = ways.way(WayKind::Isolate).unwrap();
            let [WayStep::Start(request)] = &way.steps[..] else { panic!("{way:?}") };
            let response = world.start_next(request);
            return [way.blockers.clone(), failures(&response.findings)].concat();
        }
        ["rollout", "abort", _] => ControlAction::Abort,
        ["rollout", "abort", _, "--leave-down", "--reason", _, ref rest @ ..] => {
            let (rollout, accepts) =
                (&world.state.rollouts[&world.id], rest == ["--accept-disk-risk"]);
            left_down::review(&world.state, &world.view, rollout, accepts, world.now_ms).unwrap()
        }
        ["rollout", "retry", _] => ControlAction::Retry,
        ["rollout", "resume", _] => ControlAction::Resume,
        ["rollout", "acknowledge-loss", _, "--reason", _] => ControlAction::AcknowledgeLoss,
        ["host", "mute", host, "--reason", _] => {
            ControlAction::MuteHost { host: host.parse().unwrap(), cluster: None }
        }
        ["host", "acknowledge", place, ref rest @ ..] => {
            let (cluster, host) =
                place.split_once('/').map_or((None, place), |(it, host)| (it.parse().ok(), host));
            let clears_version = rest.contains(&"--clear-version");
            ControlAction::AcknowledgeHost { host: host.parse().unwrap(), cluster, clears_version }
        }
        _ => panic!("no such command: {command}"),
    };
    assert!(words[1] == "host" || words[3] == world.id.as_str(), "{command}");
    assert_eq!(world.control(action), Response::Done, "{command}");
    Vec::new()
}

fn parse_start(verb: &str, options: &[&str]) -> PlanRequest {
    let mut request = PlanRequest { target: String::new(), ..request(CANARY) };
    let (mut hosts, mut words) = (Vec::new(), options.iter());
    let mut consent =
        RollbackConsent { confirm: cluster().to_string(), ..RollbackConsent::default() };
    while let Some(option) = words.next() {
        let mut value = || (*words.next().unwrap()).to_owned();
        match *option {
            "--watch" => {}
            "--to" => request.target = value(),
            "--host" => hosts.push(value().parse().unwrap()),
            "--canary" if value() == "off" => request.canary = CanarySpec::Off,
            "--rate" => {
                request.canary = CanarySpec::New { rows_per_second: value().parse().unwrap() }
            }
            "--soak" => {
                request.soak_ms =
                    Some(value().trim_end_matches('s').parse::<u64>().unwrap() * 1_000);
            }
            "--pause-after" => {
                request.pause_after = serde_json::from_value(value().into()).unwrap();
            }
            "--accept-compat-risk" => request.accept_compat_risk = Some(value()),
            "--accept-rollback-risk" => consent.reason = value(),
            "--vendor-confirmed" => consent.vendor_reference = Some(value()),
            "--expect-back" => request.expect_back.push(value()),
            "--edited-files" => request.edited_files = value().parse().ok(),
            "--accept-loss" => request.accept_losses.push(value()),
            "--override" => request
                .overrides
                .extend(value().split_once('=').map(|(a, b)| (a.to_owned(), b.to_owned()))),
            _ => panic!("no such option: {option}"),
        }
    }
    request.rollback = (verb == "rollback").then_some(consent);
    if verb == "restart" {
        request.restart = Some(hosts);
    } else {
        request.repair = hosts;
    }
    request
}
