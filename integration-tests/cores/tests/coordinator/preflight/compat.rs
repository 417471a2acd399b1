//! What DolphinDB publishes about rolling upgrade between two versions.

use grayfin_types::assessment::compatibility::compatibility_between;
use grayfin_types::known_problems::release_notes;
use grayfin_types::proofs::{Compatibility, EvidenceKind};

fn of(from: &str, to: &str) -> Compatibility {
    compatibility_between(&from.parse().unwrap(), &to.parse().unwrap())
}

#[test]
fn the_level_of_a_path_is_the_minimum_over_its_steps() {
    assert_eq!(of("2.00.7.4", "2.00.8.12").level, Some(2));
    assert_eq!(of("2.00.6.1", "2.00.8.12").level, Some(1));
    assert_eq!(of("1.30.16.1", "1.30.17").level, Some(3));
    assert_eq!(of("3.00.0", "3.00.4.1").level, Some(2));
    assert_eq!(of("2.00.13.3", "2.00.14").level, Some(2));
    assert_eq!(of("2.00.15", "2.00.17.1").level, Some(2));
    assert_eq!(of("2.00.16.4", "2.00.19").level, Some(1));
    assert_eq!(of("3.00.5", "3.00.6").level, Some(2));
}

fn word(from: &str, to: &str) -> Option<EvidenceKind> {
    of(from, to).evidence.map(|evidence| evidence.kind)
}

#[test]
fn no_published_level_is_enough_and_only_one_pair_has_the_vendors_tutorial() {
    let releases = release_notes().release.iter().map(|it| it.version.release());
    for release in releases.filter(|release| release[2] > 0) {
        let [a, b, c] = release;
        let expected = (release == [2, 0, 8]).then_some(EvidenceKind::Tutorial);
        let from = format!("{a}.{b:02}.{}", c - 1);
        assert_eq!(word(&from, &format!("{a}.{b:02}.{c}")), expected, "{release:?}");
    }
}

#[test]
fn the_tutorial_holds_for_all_fourth_numbers_of_its_releases_and_for_no_other_pair() {
    for (from, to) in [("2.00.7.4", "2.00.8.12"), ("2.00.7", "2.00.8.1"), ("2.00.7.1", "2.00.8")] {
        let found = of(from, to);
        assert_eq!(found.level, Some(2), "the level stays what it is");
        assert!(found.evidence.is_some_and(|it| it.source.ends_with("gray_scale_upgrade_ha.md")));
    }
    for (from, to) in
        [("2.00.6.9", "2.00.8.12"), ("2.00.7.4", "2.00.9.1"), ("2.00.8.12", "2.00.7.4")]
    {
        assert_eq!(word(from, to), None, "{from} to {to}");
    }
}

#[test]
fn a_patch_is_allowed_and_shown_as_not_published() {
    let found = of("2.00.8.10", "2.00.8.12");
    assert!(found.patch && found.level.is_none());
    assert!(found.why.contains("no level is published"), "{}", found.why);
    assert_eq!(found.evidence.map(|it| it.kind), Some(EvidenceKind::Patch));
}

#[test]
fn an_unpublished_step_makes_the_path_unknown_unless_another_is_as_low_as_can_be() {
    assert_eq!(of("2.00.12", "2.00.14").level, None);
    assert_eq!(of("2.00.9.1", "2.00.12").level, Some(1));
    assert_eq!(word("2.00.12", "2.00.14"), None);
}

#[test]
fn a_new_major_line_is_never_rolling() {
    assert_eq!(of("1.30.22", "2.00.8").level, Some(1));
    assert_eq!(of("2.00.12", "3.00.1").level, None);
    assert_eq!(of("2.00.12", "3.00.5").level, Some(1));
}

#[test]
fn going_back_has_no_level() {
    assert_eq!(word("2.00.8.12", "2.00.7.4"), None);
    // A lower patch is a patch here; the gate `downgrade` refuses it.
    assert!(of("2.00.8.12", "2.00.8.10").patch);
}
