//! Which backups go when there are too many.

use std::sync::LazyLock;

use super::*;

/// With the version that all these backups have, as after restarts.
fn newest(keep: u32) -> Retention<'static> {
    static RUNNING: LazyLock<DdbVersion> = LazyLock::new(|| "2.00.8.10".parse().unwrap());
    Retention { keep, running: &RUNNING, failed: &[] }
}

#[test]
fn the_last_good_version_outlasts_restarts_and_failed_attempts() {
    let host = Host::new();
    store!(host, store, control);
    let (own, cluster) = ("host43".parse().unwrap(), "trade".parse().unwrap());
    let version = |patch: u32| format!("2.00.8.{patch}").parse::<DdbVersion>().unwrap();
    let (rollout, failed) = ("r1".parse().unwrap(), [version(3), version(4)]);
    let locks: [(Option<u32>, u32, &[&str]); 9] = [
        (Some(1), 2, &["b1"]),
        (Some(2), 2, &["b2", "b1"]),
        (Some(2), 3, &["b3"]),
        (Some(3), 3, &["b4", "b3"]),
        (Some(3), 4, &["b5", "b3"]),
        (Some(4), 5, &["b6", "b3"]),
        (None, 6, &["b7", "b3"]),
        (Some(6), 6, &["b8", "b7", "b3"]),
        (Some(6), 7, &["b9"]),
    ];
    for (number, (from, to, expected)) in (1..).zip(locks) {
        let (token, from) = (Token(number), from.map(version));
        let header = BackupHeader {
            token,
            from,
            to: version(to),
            ..host.header(&format!("b{number}"), number)
        };
        host.take_as(&RealDisk, &control, header).unwrap();
        let retention = Retention { keep: 1, running: &version(to), failed: &failed };
        store.apply_retention((&own, &cluster), (&rollout, token), &retention, &control).unwrap();
        let names: Vec<String> = store.list().unwrap().into_iter().map(|it| it.name).collect();
        assert_eq!(names, expected);
    }
}

#[test]
fn retention_keeps_the_newest_good_ones() {
    let host = Host::new();
    for at in 1..=4 {
        host.take(&format!("b{at}"), at);
    }
    let partial = |host: &str, cluster: &str| {
        let name = backup_name(&cluster.parse().unwrap(), 7, Token(9));
        partial_name(&host.parse().unwrap(), &name)
    };
    let others = [partial("host43", "trade-2"), partial("host44", "trade")];
    let interrupted = partial("host43", "trade");
    for name in others.iter().chain([&interrupted, &"broken".to_owned()]) {
        fs::create_dir(host.path("backups").join(name)).unwrap();
    }
    store!(host, store, control);
    let (own, cluster) = ("host43".parse().unwrap(), "trade".parse().unwrap());
    let rollout = "r1".parse().unwrap();
    let thin = |keep| {
        store.apply_retention((&own, &cluster), (&rollout, Token(99)), &newest(keep), &control)
    };
    let names = || -> Vec<String> { store.list().unwrap().into_iter().map(|l| l.name).collect() };
    // The newest is rotten: nothing good may go.
    let rotten = host.path("backups/b4/tree/HActl43-raft/raftWAL");
    let good = fs::read(&rotten).unwrap();
    fs::write(&rotten, b"rot").unwrap();
    assert!(thin(2).is_err());
    assert!(names().contains(&"b1".to_owned()));
    assert!(!names().contains(&interrupted), "what was interrupted goes");
    fs::write(&rotten, good).unwrap();
    let mut removed = thin(2).unwrap();
    removed.sort();
    assert_eq!(removed, ["b1", "b2"]);
    let [cluster_2, host_44] = others.each_ref().map(String::as_str);
    assert_eq!(names(), ["b4", "b3", cluster_2, host_44, "broken"], "another's may be being made");
    assert_eq!(thin(0).unwrap(), ["b3"]);
    assert_eq!(thin(0).unwrap(), Vec::<String>::new());
    assert!(names().contains(&"b4".to_owned()), "the last good one stays");
    // A good manifest is gone: the directory does not count as good any more.
    fs::remove_file(host.path("backups/b4").join(MANIFEST)).unwrap();
    host.take("b5", 5);
    assert_eq!(thin(1).unwrap(), Vec::<String>::new());
    // Another host's in the same directory are none of ours.
    host.take("b6", 6);
    let stranger = "host44".parse().unwrap();
    let removed = store
        .apply_retention((&stranger, &cluster), (&rollout, Token(99)), &newest(0), &control)
        .unwrap();
    assert_eq!(removed, [host_44], "what it was interrupted in itself");
    assert!(names().contains(&"b5".to_owned()));
}

/// A clock that once ran ahead dates an old backup later than all that follow.
#[test]
fn the_backup_just_taken_stays_whatever_the_clock_said() {
    let host = Host::new();
    store!(host, store, control);
    let (own, cluster) = ("host43".parse().unwrap(), "trade".parse().unwrap());
    let take = |name: &str, at, token, rollout: &str| {
        let rollout = rollout.parse().unwrap();
        let header = BackupHeader { token: Token(token), rollout, ..host.header(name, at) };
        host.take_as(&RealDisk, &control, header).unwrap();
    };
    let thin = |rollout: &str, token| {
        let ended = (&rollout.parse().unwrap(), Token(token));
        let mut removed =
            store.apply_retention((&own, &cluster), ended, &newest(1), &control).unwrap();
        removed.sort();
        removed
    };
    take("ahead", 9_000, 5, "r1");
    take("second", 30, 6, "r1");
    take("third", 20, 7, "r1");
    // Nothing was taken under this one: the last good one stays.
    assert_eq!(thin("r2", 8), ["ahead", "second"]);
    // Tokens begin again with coordinators that were founded anew.
    take("anew", 15, 1, "r3");
    take("anew-2", 14, 1, "r3");
    // They were proven when they were taken, and are not read again.
    let copy = host.path("backups/anew/tree/HActl43-raft/raftWAL");
    let good = fs::read(&copy).unwrap();
    fs::write(&copy, b"rot").unwrap();
    assert_eq!(thin("r3", 1), ["third"], "all of the lock that ended stay");
    fs::write(&copy, good).unwrap();
    assert!(store.verify("anew", &control).is_ok());
}

#[test]
fn thinning_out_with_a_power_loss_at_any_operation_leaves_whole_backups() {
    let host = Host::new();
    store!(host, store, control);
    let (own, cluster) = ("host43".parse().unwrap(), "trade".parse().unwrap());
    let rollout = "r1".parse().unwrap();
    for at in 0.. {
        (1..=3).for_each(|number| drop(host.take(&format!("b{number}"), number)));
        let disk = FaultyDisk::new(&host.path("trash"), Fault::Crash(at));
        let faulty = BackupStore { disk: &disk, folder: &host.path("backups") };
        let ended =
            faulty.apply_retention((&own, &cluster), (&rollout, Token(99)), &newest(1), &control);
        disk.lose_power().unwrap();
        let whole = store.list().unwrap().into_iter().filter(|listed| listed.state.is_ok());
        let whole: Vec<String> = whole.map(|listed| listed.name).collect();
        assert_eq!(whole.first().map(String::as_str), Some("b3"), "operation {at}");
        whole.iter().for_each(|name| drop(store.verify(name, &control).unwrap()));
        fs::remove_dir_all(host.path("backups")).unwrap();
        fs::create_dir(host.path("backups")).unwrap();
        if ended.is_ok() {
            assert!(at > 20, "{at} operations");
            break;
        }
    }
}
