//! Documents of newer builds can be read, and names from outside are checked.

use grayfin_types::{
    Code, HostId,
    packages::{PackageTransfer, TransferState, file_name, parse_download_name, parse_name},
    reason::Responsible,
    status_view::{HostGroup, RolloutHealth, StatusView},
};

#[test]
fn ids_are_checked_also_when_they_come_from_outside() {
    assert!(HostId::new("db-43.a_1").is_ok());
    for bad in ["", "-x", "a b", "a/b", "ä", &"x".repeat(129)] {
        assert!(HostId::new(bad).is_err(), "{bad}");
        assert!(serde_json::from_str::<HostId>(&format!("{bad:?}")).is_err());
    }
}

#[test]
fn unknown_status_fields_of_a_newer_coordinator_are_ignored() {
    let text = r#"{"at_ms":5,"standing":"sleeps","now":"dreaming","moon":"full",
        "waits":[{"code":"GF0699","text":"sheep","who":"shepherd","remedy":""}],
        "hosts":[{"host":"db1","group":"in_bed","step":"asleep"}]}"#;
    let read: StatusView = serde_json::from_str(text).unwrap();
    assert_eq!((read.rollout_health, read.now.as_str()), (RolloutHealth::Other, "dreaming"));
    assert_eq!(
        (read.waits[0].responsible, read.waits[0].code),
        (Responsible::Somebody, Code::Internal)
    );
    assert_eq!(read.hosts[0].group, HostGroup::Other);
    assert!(read.actions.is_empty() && read.left.is_none());
}

#[test]
fn only_the_vendors_names_are_names_of_packages() {
    for good in [
        "DolphinDB_Linux64_V2.00.16.2.zip",
        "DolphinDB_ARM64_V3.00.6_ABI.zip",
        "DolphinDB_Linux64_V2.00.12.3_JIT.zip",
    ] {
        let (platform, version) = parse_name(good).unwrap();
        assert_eq!(file_name(&version, platform), good);
    }
    for bad in [
        "",
        "p.zip",
        "../DolphinDB_Linux64_V2.00.16.2.zip",
        "/x/DolphinDB_Linux64_V2.00.16.2.zip",
        "DolphinDB_Linux64_V../x.zip",
        "DolphinDB_Linux64_V2.00.16.2_a/b.zip",
        "DolphinDB_Linux64_V2.00.16.2.zip\0",
        "DolphinDB_Linux64_V2.00.16.2.zip.part",
        "DolphinDB_Linux64_V2.00.16.2 (1).zip",
        "DolphinDB_Windows_V2.00.16.2.zip",
    ] {
        assert_eq!(parse_name(bad), None, "{bad:?}");
    }
}

#[test]
fn a_download_may_have_what_browsers_add_to_its_name() {
    let name = |end: &str| parse_download_name(&format!("DolphinDB_Linux64_V2.00.16.2_JIT{end}"));
    assert!(name(".zip").is_some());
    for end in
        [".ZIP", " (1).zip", "(2).Zip", "（1）.zip", " 2.zip", " copy.zip", " - 副本 (2).zip"]
    {
        assert_eq!(name(end), name(".zip"), "{end}");
    }
    for end in ["", ".tar.gz", ".zip.part", " (ABI).zip", " patched.zip"] {
        assert_eq!(name(end), None, "{end}");
    }
}

#[test]
fn a_transfer_state_of_a_newer_host_agent_parses_as_unknown() {
    let said = r#"{"cluster":"trade","file":"f","arrival":"beamed","by":"whom"}"#;
    let said: PackageTransfer = serde_json::from_str(said).unwrap();
    assert_eq!(said.transfer_state, TransferState::Unknown);
    let coming = PackageTransfer { transfer_state: TransferState::InTransit { bytes: 7 }, ..said };
    let text = serde_json::to_string(&coming).unwrap();
    assert_eq!(serde_json::from_str::<PackageTransfer>(&text).unwrap(), coming, "{text}");
}

#[test]
fn codes_are_unique_and_in_order() {
    for pair in Code::ALL.windows(2) {
        assert!(pair[0].as_str() < pair[1].as_str(), "{} {}", pair[0], pair[1]);
    }
}
