//! What users call, on a site with many metadata files, past rollouts, or objects in memory.

use std::fs;

use anyhow::{Context, ensure};
use grayfin_types::rollout::RolloutState;
use lab_harness::{Lab, Target};
use standin::config::Role;

use crate::Arguments;
use crate::calls::{Caller, LANGUAGES, Timings, compare_sizes, median_time};
use crate::downtime::BALLAST;
use crate::table::{Row, kib};

const FILES_PER_DIR: u64 = 1_000;

pub(super) async fn measure(lab: &Lab, arguments: &Arguments) -> anyhow::Result<Vec<Row>> {
    let coordinator = lab.coordinator(1)?;
    let process = async |target| {
        lab.processes_of(&target).await?.into_iter().next().context("it does not run")
    };
    let caller = Caller {
        program: lab.binary(&coordinator.name, "grayfin"),
        address: coordinator.address.clone(),
        tls: lab.operator_files(),
        coordinator: process(Target::Coordinator(1)).await?,
    };
    let host_agent = process(Target::Agent(1)).await?;

    let cluster = lab.cluster().name.as_str();
    let rollout = lab.start_restart(&[]).await?;
    lab.wait_state(&rollout, RolloutState::Succeeded).await?;
    let time_all = async || {
        let mut timings = caller.time_calls(cluster, &rollout).await?;
        timings.extend(time_doctor(lab).await?);
        let memory = crate::idle::memory(host_agent.pid)?;
        timings.push(("a host agent's memory".to_owned(), kib(memory.anonymous)));
        anyhow::Ok(timings)
    };

    let node = lab.cluster().on_host(1, Role::DataNode).context("a data node")?;
    let metadata_dir = lab.home(node)?.join(BALLAST);
    let with_files = async |count: u64| {
        for number in 0..count {
            let dir = metadata_dir.join((number / FILES_PER_DIR).to_string());
            fs::create_dir_all(&dir)?;
            fs::write(dir.join(number.to_string()), "metadata")?;
        }
        time_all().await
    };
    let mut rows = compare_sizes((arguments.small_files, "metadata files"), with_files).await?;
    fs::remove_dir_all(&metadata_dir)?;

    let with_rollouts = async |count: u64| {
        for _ in u64::try_from(lab.rollout_ids().await?.len())?..count {
            caller.add_past_rollout(cluster).await?;
        }
        time_all().await
    };
    rows.extend(compare_sizes((arguments.past_rollouts, "past rollouts"), with_rollouts).await?);

    let mut first = 1;
    let with_objects = async |count: u64| {
        let table = "streamTable(1:0, `time`price, [TIMESTAMP, DOUBLE])";
        let script =
            format!(r#"for (i in {first}..{count}) {{ share({table}, "T" + string(i)) }}"#);
        lab.ddb(node.alias())?.run(&script).await?;
        first = count + 1;
        time_all().await
    };
    rows.extend(compare_sizes((arguments.objects, "objects on a node"), with_objects).await?);
    Ok(rows)
}

async fn time_doctor(lab: &Lab) -> anyhow::Result<Timings> {
    let mut timings = Timings::new();
    for language in LANGUAGES {
        let time = median_time(async || {
            let done = lab.agent_cli(1, &["doctor", "--lang", language]).await?;
            ensure!(done.is_success(), "{done:?}");
            Ok(())
        });
        timings.push((format!("doctor, {language}"), time.await?));
    }
    Ok(timings)
}
