//! The packaged programs ignore the switches by which tests make a debug build misbehave.

use std::collections::BTreeMap;
use std::fs::{self, File};

use anyhow::ensure;
use grayfin_proto::util::clock::system_ms;
use grayfin_types::rule::TestSwitch;
use lab_harness::suite::{self, CANARY, FROM, TO};
use lab_harness::{Options, Target};
use rustix::fs::{FlockOperation, flock};

use super::{released, report};

const NO_TARBALL: &str = "there is no tarball in target/package; `deploy/package` makes it";

/// `grayfin help` has this page, which names a switch.
const SIMULATION_PAGE: &str = include_str!("../../../../../../docs/develop/simulation.md");

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

#[test]
#[ignore = "looks at what `deploy/package` has made: `cargo lab suite` runs it"]
fn the_released_programs_contain_no_test_switch_names() {
    report(released().and_then(|released| {
        let Some((_folder, programs)) = released else {
            suite::skip(NO_TARBALL);
            return Ok(());
        };
        for name in ["grayfin", "grayfin-agent"] {
            let bytes = fs::read(programs.join(name))?;
            let text = String::from_utf8_lossy(&bytes).replace(SIMULATION_PAGE, "");
            ensure!(text.contains("GRAYFIN_LOG"), "names cannot be found in `{name}` at all");
            for variable in TestSwitch::ALL.map(TestSwitch::env_var) {
                ensure!(!text.contains(variable), "`{name}` knows {variable}");
            }
        }
        Ok(())
    }));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_released_programs_roll_out_normally_with_all_test_switches_set() {
    let Some((_folder, programs)) = released().expect("the tarball can be unpacked") else {
        return suite::skip(NO_TARBALL);
    };
    let parts = [Target::Coordinator(1), Target::Agent(1), Target::Agent(2), Target::Agent(3)];
    let options = Options {
        version: FROM.to_owned(),
        other: parts.to_vec(),
        other_build: Some(programs),
        ..Options::default()
    };
    let value = |switch| match switch {
        TestSwitch::Breaks => "one-host-agent".to_owned(),
        // Every rollout passes these, in the coordinator and in the host agent.
        TestSwitch::FailPoint | TestSwitch::StopPoints => {
            "send.run.before,ledger.ordered.run.before".to_owned()
        }
        TestSwitch::ClockOffset => YEAR_MS.to_string(),
    };
    let variables = BTreeMap::from(TestSwitch::ALL.map(|it| (it.env_var().to_owned(), value(it))));
    suite::in_lab(&options, async |lab| {
        for part in &parts {
            lab.restart_with(part, &variables).await?;
        }
        lab.wait_ready(TO, &CANARY).await?;
        let state = File::open(lab.paths().agent(&lab.host(1)?.name).join("state"))?;
        let locked = flock(&state, FlockOperation::NonBlockingLockExclusive);
        ensure!(locked.is_err(), "the host agent has left its state directory unlocked");
        let observer = lab.observer()?;
        let id = lab.start_rollout(TO, &CANARY).await?;
        lab.wait_succeeded(&id, TO, observer).await?;
        let mut times: Vec<u64> = lab
            .rollout_status(&id)
            .await?
            .hosts
            .iter()
            .filter_map(|host| host.started_ms)
            .collect();
        let newest = "exec long(max(sent)) from loadTable(\"dfs://grayfin_canary\", \"rows\")";
        times.push(lab.data_nodes()?[0].number(newest).await?.try_into()?);
        let is_now = |at: &u64| at.abs_diff(system_ms()) < YEAR_MS / 2;
        ensure!(times.len() == 4 && times.iter().all(is_now), "a clock is wrong: {times:?}");
        Ok(())
    })
    .await;
}
