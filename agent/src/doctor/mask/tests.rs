//! What stays of a text, and what does not.

use serde_json::json;

use super::*;

fn masks() -> Masks {
    let version = "1.30.21.4".parse().unwrap();
    let mut masks = Masks::new([&version].into_iter());
    masks.register(NameKind::Node, "data-7");
    masks.register(NameKind::Host, "db1.example");
    masks.register(NameKind::Name, "8");
    masks
}

#[test]
fn redaction_masks_names_and_addresses_but_keeps_the_error() {
    let mut masks = masks();
    let mut shown = |text: &str| masks.redact_text(text, true);
    assert_eq!(
        shown("`db1.example:8902` did not answer `getRecentJobs` within 2.0 s"),
        "`HOST-1:8902` did not answer `getRecentJobs` within 2.0 s"
    );
    assert_eq!(
        shown("data-7 runs 1.30.21.4 and 2.00.8.10_JIT"),
        "NODE-1 runs 1.30.21.4 and 2.00.8.10_JIT"
    );
    assert_eq!(shown("connect to 10.1.2.3:8900, fe80::12"), "connect to ADDRESS-1:8900, ADDRESS-2");
    assert_eq!(shown("/opt/acme/server/log"), "/opt/NAME-1/server/log");
    assert_eq!(
        shown("acme of Müller, acme: S00001, GF0203"),
        "NAME-1 of NAME-2, NAME-1: S00001, GF0203"
    );
}

#[test]
fn new_columns_stay_readable() {
    let mut masks = masks();
    assert_eq!(masks.redact_text("brandNewColumn", false), "brandNewColumn");
    assert_eq!(masks.redact_text("data-7.brandNewColumn", false), "NODE-1.brandNewColumn");
}

#[test]
fn enums_stay_readable_although_the_site_uses_their_words_as_names() {
    let mut masks = masks();
    for name in ["active", "out", "from_master", "suspended_recovery", "conflict"] {
        masks.register(NameKind::Name, name);
    }
    let enums = json!({
        "changed": [TemporarySetting::SuspendedRecovery],
        "files": { "dolphindb.dos": EditKind::Conflict },
        "flow": Flow::Active,
        "id": PipelineId::FromMaster,
        "state": TrafficState::Out,
    });
    let mut document = json!([enums, { "id": "active", "files": ["conflict"] }]);

    redact_value(&mut document, MaskRule::Words, &mut masks);
    assert_eq!(document, json!([enums, { "id": "NAME-1", "files": ["NAME-5"] }]));
}
