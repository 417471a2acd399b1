//! Staging reads a package no more often than its checks need.

use std::{fs, sync::Arc};

use grayfin_agent::{
    files::{IoControl, RealDisk, hash_file},
    packages::{Inspection, find, inspect},
    steps::Executor,
    testing::{Fault, FaultyDisk},
};
use grayfin_types::{Code, step::Step, text::format_bytes};

use crate::common::{Host, NEW};

#[tokio::test(flavor = "multi_thread")]
async fn the_package_is_hashed_once() {
    let host = Host::up().await;
    let package = find(&host.installation.package_dir, &NEW.parse().unwrap()).unwrap();
    let counting = || Arc::new(FaultyDisk::new(host.dir.path(), Fault::default()));
    let (once, staging) = (counting(), counting());
    hash_file(&*once, &package.path, &IoControl::default()).unwrap();
    let steps = host.steps.clone().with_disk(staging.clone());
    steps.execute(Step::Stage, &host.context(Step::Stage)).await.unwrap();
    assert_eq!(staging.read_count(), once.read_count());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preflight_inspection_is_reused_only_for_an_identical_package() {
    let host = Host::up().await;
    let package = find(&host.installation.package_dir, &NEW.parse().unwrap()).unwrap();
    let found = inspect(&RealDisk, &package.path, &package.version, &IoControl::default()).unwrap();
    let ctx = host.context(Step::Stage);
    // The size that it names tells whose findings were used.
    let stage = async |known: Inspection| {
        host.fake.set(|inner| inner.inspected = Some(Inspection { unpacked_bytes: 7, ..known }));
        host.steps.execute(Step::Stage, &ctx).await.map(|seen| seen.to_string())
    };
    assert_eq!(stage(found.clone()).await.unwrap(), format!("{} unpacked", format_bytes(7)));
    let of_another = Inspection { sha256: "0".repeat(64), ..found.clone() };
    let read_anew = format!("{} unpacked", format_bytes(found.unpacked_bytes));
    assert_eq!(stage(of_another).await.unwrap(), read_anew);
    let mut changed = fs::read(&package.path).unwrap();
    changed[1_000] ^= 1;
    fs::write(&package.path, changed).unwrap();
    assert_eq!(stage(found).await.unwrap_err().code, Code::PackageDiffers);
}
