//! Packages come by themselves: a host agent fetches what the coordinator has, in pieces, and tidies up.

use std::fs;

use data_encoding::HEXLOWER;
use grayfin_agent::packages::local_platform;
use grayfin_proto::{util::sha256::Sha256, v1::PackageFile};
use grayfin_types::packages::Platform;
use grayfin_types::packages::{TransferState, file_name};

use crate::double::{
    NEW, RunningAgent, connected,
    coordinator::{Coordinator, CoordinatorState},
    eventually,
    package_store::PIECE,
};

fn package(platform: Platform, bytes: &[u8]) -> (PackageFile, Vec<u8>) {
    let file = file_name(&NEW.parse().unwrap(), platform);
    let sha256 = HEXLOWER.encode(&Sha256::digest(bytes));
    (PackageFile { file, sha256, bytes: bytes.len() as u64 }, bytes.to_vec())
}

fn offer(coordinator: &Coordinator, package: Option<(PackageFile, Vec<u8>)>) {
    coordinator.world(|world| world.shelf.package = package);
    coordinator.changed();
}

/// Waits for what the host agent says of its one package.
async fn says(coordinator: &Coordinator, what: &str, is_it: impl Fn(&TransferState) -> bool) {
    let said = |world: &mut CoordinatorState| {
        let one = world.shelf.said.first()?;
        is_it(&one.transfer_state).then_some(())
    };
    coordinator.until(what, said).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_package_is_fetched_in_pieces_and_a_new_host_agent_goes_on_where_the_last_one_ended() {
    let bytes: Vec<u8> = (0..=255_u8).cycle().take(PIECE * 5 + 7).collect();
    let (site, coordinator, agent) = connected().await;
    let half = 3 * PIECE as u64;
    coordinator.world(|world| world.shelf.stops_at = Some(half));
    let (package, bytes) = package(local_platform(), &bytes);
    offer(&coordinator, Some((package.clone(), bytes.clone())));
    says(&coordinator, "half of it", |it| *it == TransferState::InTransit { bytes: half }).await;
    let target = site.path().join(&package.file);
    assert!(!target.exists(), "it has its name only when it is whole");
    agent.kill().await;

    coordinator.world(|world| world.shelf.stops_at = None);
    let agent = RunningAgent::start(&site.configure(&[coordinator.address()]));
    says(&coordinator, "all of it", |it| *it == TransferState::Present).await;
    assert!(fs::read(&target).unwrap() == bytes);
    let expected: Vec<u64> = (0..6).map(|piece| piece * PIECE as u64).collect();
    assert_eq!(coordinator.world(|world| world.shelf.asked.clone()), expected, "nothing twice");

    // What an operator removes goes here too.
    offer(&coordinator, None);
    eventually("it is removed", || !target.exists()).await;
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_was_put_there_by_hand_stays_whatever_is_added_or_removed() {
    let (site, coordinator, agent) = connected().await;
    let (right, bytes) = package(local_platform(), b"the right one");
    let target = site.path().join(&right.file);
    fs::write(&target, "another file").unwrap();
    offer(&coordinator, Some((right.clone(), bytes.clone())));
    says(
        &coordinator,
        "a complaint",
        |it| matches!(it, TransferState::Stuck { why } if why.contains(&right.file)),
    )
    .await;
    fs::write(&target, &bytes).unwrap();
    says(&coordinator, "it to be there", |it| *it == TransferState::Present).await;
    let other =
        if local_platform() == Platform::Arm64 { Platform::Linux64 } else { Platform::Arm64 };
    offer(&coordinator, Some(package(other, b"for others")));
    says(&coordinator, "it to be for others", |it| *it == TransferState::OtherPlatform).await;
    assert_eq!(fs::read(&target).unwrap(), bytes);
    assert!(coordinator.world(|world| world.shelf.asked.is_empty()));
    agent.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_package_that_is_removed_while_it_comes_leaves_nothing_behind() {
    let (site, coordinator, agent) = connected().await;
    coordinator.world(|world| world.shelf.stops_at = Some(PIECE as u64));
    offer(&coordinator, Some(package(local_platform(), &[7; 3 * PIECE])));
    says(&coordinator, "a piece of it", |it| {
        *it == TransferState::InTransit { bytes: PIECE as u64 }
    })
    .await;
    let parts = || {
        let all = fs::read_dir(site.path()).unwrap().flatten();
        all.filter(|one| one.path().extension().is_some_and(|it| it == "part")).count()
    };
    assert_eq!(parts(), 1);
    offer(&coordinator, None);
    eventually("nothing of it to be left", || parts() == 0).await;
    agent.kill().await;
}
