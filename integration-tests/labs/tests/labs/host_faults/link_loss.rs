//! Cuts the link between a host agent and the coordinator before, during and after each step, until the
//! host agent has finished its host alone. Without a coordinator it may stop no node. So it takes the host
//! back to the old version while there is a node left to stop, and brings it up with the new one
//! afterwards. No other host begins meanwhile.
//!
//! The steps are the code's own list. Could run on a real cluster.

use anyhow::{Context, ensure};
use grayfin_types::{rollout::RolloutState, step::Step};
use lab_harness::relay::Mode;
use lab_harness::suite::{self, CANARY, FROM, ROLLOUT_LIMIT, TO};
use lab_harness::{Lab, Options, wait};

/// What a host agent's log says when it has nothing more to do.
const ENDED: &str = "the sequence ended";

/// When the link is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Moment {
    /// The step's action has not begun.
    Before,
    /// It has begun.
    During,
    /// It is over.
    After,
}

impl Moment {
    /// Where the host agent stands still.
    fn place(self, step: Step) -> String {
        let side = if self == Self::After { "after" } else { "before" };
        format!("act.execute.{step}.{side}")
    }

    /// How the host runs when its agent was left alone from here on; none where that depends on who is
    /// faster, the cut or the permit, or on whether its controller leads: one that follows ends in `quiesce`, and
    /// then nothing is left to stop.
    fn ends_with(self, step: Step) -> Option<&'static str> {
        match (step, self) {
            (Step::Quiesce, Self::After) | (Step::Stop, Self::Before | Self::During) => None,
            (Step::Stop, Self::After) => Some(TO),
            (step, _) if step <= Step::Stop => Some(FROM),
            _ => Some(TO),
        }
    }
}

/// Cuts the link at a place, lets the host agent continue alone, and joins the two again when it is done.
/// Returns the version with which the host runs.
async fn alone(lab: &Lab, host: u8, step: Step, moment: Moment) -> anyhow::Result<&'static str> {
    let place = lab.wait_agent_stopped(host).await?;
    ensure!(place == moment.place(step), "host {host} stands at {place}, not at `{step}`");
    let (relay, before) = (lab.relay(1)?, lab.times_logged(host, ENDED)?);
    if moment == Moment::During {
        lab.resume_agent(host).await?;
        relay.set(Mode::Cut);
    } else {
        relay.set(Mode::Cut);
        lab.resume_agent(host).await?;
    }
    wait::until(&format!("host {host} to come to an end alone"), ROLLOUT_LIMIT, || async {
        let words = |error: anyhow::Error| format!("{error:#}");
        if lab.times_logged(host, ENDED).map_err(words)? > before {
            return Ok(());
        }
        // The go came before the cut: it passes the place of a later step in this turn.
        if lab.is_agent_stopped(host).await.map_err(words)? {
            lab.resume_agent(host).await.map_err(words)?;
        }
        Err("its agent is at work".to_owned())
    })
    .await?;
    let wanted = moment.ends_with(step);
    let mut runs = Err(String::new());
    for version in [FROM, TO].into_iter().filter(|it| wanted.is_none_or(|wanted| wanted == *it)) {
        match lab.check_host_version(host, version).await {
            Ok(()) => runs = Ok(version),
            Err(why) => runs = runs.or(Err(why)),
        }
    }
    let version = runs.map_err(anyhow::Error::msg);
    let version = version.with_context(|| format!("cut {moment:?} `{step}` of host {host}"))?;
    suite::print_line(&format!(
        "cut {moment:?} `{step}`: host {host} came up alone with {version}"
    ));
    relay.set(Mode::Open);
    Ok(version)
}

/// One rollout: the first host is cut off at every step that a host comes back from, and each host at
/// one of the others.
async fn cut(moment: Moment) {
    // After the guard is before `quiesce`.
    let none = |step: Step| step == Step::Guard && moment == Moment::After;
    let steps = Step::ALL.into_iter().filter(|step| *step != Step::Stage && !none(*step));
    let (mut forward, back): (Vec<Step>, Vec<Step>) =
        steps.partition(|step| moment.ends_with(*step) == Some(TO));
    forward.rotate_right(1);
    let options = Options {
        hosts: u8::try_from(forward.len()).expect("a few steps"),
        version: FROM.to_owned(),
        relayed: true,
        ..Options::default()
    };
    suite::in_lab(&options, async |lab| {
        // A later step that is refused a permit is passed too, so the first host has the last one of the others.
        let first = back.iter().chain(&forward[..1]).map(|step| moment.place(*step));
        let first = first.collect::<Vec<String>>().join(",");
        let others = forward[1..].iter().map(|step| moment.place(*step));
        let places: Vec<String> = std::iter::once(first).chain(others).collect();
        let places: Vec<&str> = places.iter().map(String::as_str).collect();
        let hosts = lab.arm_stop_points(&places).await?;
        let observer = lab.observer()?;
        let id = lab.start_in_order(&hosts, TO, &CANARY).await?;
        let mut done = false;
        for (attempt, step) in back.into_iter().enumerate() {
            done = alone(lab, hosts[0], step, moment).await? == TO;
            // The first missing permit is followed by another attempt, without a halt.
            if !done && attempt > 0 {
                lab.wait_state(&id, RolloutState::Halted).await?;
                lab.retry(&id).await?;
            }
        }
        for (host, step) in hosts.iter().zip(forward).skip(usize::from(done)) {
            alone(lab, *host, step, moment).await?;
        }
        lab.ensure_eventual_success(&id, TO, observer).await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn cut_off_before_each_step_a_host_comes_up_alone() {
    cut(Moment::Before).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn cut_off_during_each_step_a_host_comes_up_alone() {
    cut(Moment::During).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn cut_off_after_each_step_a_host_comes_up_alone() {
    cut(Moment::After).await;
}
