//! DolphinDB's versions: read, compared, and continued by other builds.

use grayfin_types::DdbVersion;

#[test]
fn versions_are_parsed_strictly_and_printed_as_they_came() {
    for good in ["2.00.7.4", "2.00.12", "3.00.0.1_JIT", "1.30.23.1", "2.00.9.1_ABI"] {
        assert_eq!(good.parse::<DdbVersion>().unwrap().to_string(), good);
    }
    for bad in [
        "",
        "2",
        "2.00",
        "2.0.7",
        "2.00.07",
        "2.00.7.4.1",
        "2.00.x",
        "2.00.7_",
        "v2.00.7",
        "2.00.7 ",
    ] {
        assert!(bad.parse::<DdbVersion>().is_err(), "{bad:?}");
    }
}

#[test]
fn numbers_are_compared_as_numbers() {
    let v = |t: &str| t.parse::<DdbVersion>().unwrap();
    assert!(v("2.00.8.12") > v("2.00.8.4"));
    assert!(v("2.00.10") > v("2.00.9.9"));
    assert!(v("2.00.8.12").has_same_numbers(&v("2.00.8.12_JIT")));
    assert!(!v("2.00.8.12").has_same_variant(&v("2.00.8.12_JIT")));
}

#[test]
fn an_answer_of_version_is_read() {
    for (answer, version) in [
        ("2.00.8.12 2023.01.10", "2.00.8.12"),
        ("2.00.9.2 2023.03.10 JIT", "2.00.9.2_JIT"),
        ("2.00.12.3 2024.06.28 LINUX x86_64", "2.00.12.3"),
        ("3.00.4 2025.09.09 LINUX_JIT x86_64", "3.00.4_JIT"),
        ("3.00.4 2025.09.05 LINUX_ABI x86_64", "3.00.4_ABI"),
        ("3.00.0 2024.03.31 LINUX x86_64 JIT", "3.00.0_JIT"),
        // There is one build for these processors, whether it says so or not.
        ("3.00.5 2025.12.31 LINUX aarch64", "3.00.5"),
        ("3.00.6 2026.06.30 LINUX aarch64", "3.00.6_ABI"),
        ("3.00.6 2026.06.30 LINUX_ABI aarch64", "3.00.6_ABI"),
    ] {
        assert_eq!(DdbVersion::from_server_reply(answer).unwrap().to_string(), version, "{answer}");
    }
    assert!(DdbVersion::from_server_reply("").is_err());
}

#[test]
fn a_build_variant_succeeds_another_only_where_that_one_is_discontinued() {
    let v = |t: &str| t.parse::<DdbVersion>().unwrap();
    for (from, to, on_arm64, continues) in [
        ("3.00.4", "3.00.5", false, true),
        ("3.00.4_JIT", "3.00.5_JIT", false, true),
        ("3.00.4_JIT", "3.00.5", false, false),
        ("3.00.4_JIT", "3.00.6", false, false),
        ("3.00.4_JIT", "3.00.5_ABI", false, false),
        ("3.00.4_JIT", "3.00.6_ABI", false, true),
        ("2.00.12.1_JIT", "3.00.6.1_ABI", false, true),
        ("3.00.4", "3.00.6_ABI", false, false),
        ("3.00.4", "3.00.6_ABI", true, true),
        ("3.00.4", "3.00.5_ABI", true, false),
        ("3.00.4_ABI", "3.00.6", true, false),
    ] {
        assert_eq!(v(to).is_successor_variant(&v(from), on_arm64), continues, "{from} to {to}");
    }
}
