//! Names and reasons come out as typed, whichever words of the catalogue they are.

use grayfin_language::{Language, catalogue::LONE_WORDS, translate};
use grayfin_proto::wire::documents::to_document;
use grayfin_types::{
    HostId,
    events::HostSkip,
    events::{Event, EventBody},
    plan::Override,
    proofs::{Evidence, EvidenceKind},
    text::Attribution,
};
use jiff::tz::TimeZone;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    events::events,
    fleets::fleet,
    halted,
    plans::{answer, sample_plan},
    running, waiting,
};
use crate::{
    cli::{
        fleet_view::{FleetLayout, render_status},
        names::read_document,
        plan::draw_plan,
        status_view::{StatusLayout, draw_rollout},
    },
    event_text::describe_event,
};

const WIDTH: usize = 400;

/// No word of the catalogue.
const NEUTRAL: &str = "zqx";

/// A document as the command line receives it from a site where a host and a cluster have this
/// name.
fn renamed<T: Serialize + DeserializeOwned>(value: &T, name: &str) -> T {
    let mut document = to_document(value);
    let text = String::from_utf8(document.json.clone()).unwrap();
    document.json =
        text.replace("db3", name).replace("trade-dr", "dr").replace("trade", name).into_bytes();
    read_document("fixture", Some(&document)).unwrap()
}

fn screens(name: &str) -> Vec<String> {
    let layout = FleetLayout { width: WIDTH, rows_each: 99, later_ms: 0, zone: TimeZone::UTC };
    let statuses = [running(), waiting(), halted()].map(|it| renamed(&it, name));
    let mut all: Vec<String> = statuses
        .iter()
        .map(|it| draw_rollout(it, StatusLayout::full(WIDTH)).render(false))
        .collect();
    all.push(draw_plan(&renamed(&answer(sample_plan()), name), false, WIDTH).render(false));
    all.push(render_status(&renamed(&fleet(), name), &layout).render(false));
    all.extend(
        events().iter().map(|it| translate(&describe_event(&renamed(it, name))).into_owned()),
    );
    all
}

/// Each name gets a thread, since a thread remembers its names.
fn screens_in_chinese(name: &str) -> Vec<String> {
    let draw = || Language::Chinese.with_language(|| screens(name));
    std::thread::scope(|scope| scope.spawn(draw).join().unwrap())
}

#[test]
fn every_word_of_the_catalogue_can_be_a_name() {
    let neutral = screens_in_chinese(NEUTRAL);
    let names: Vec<&String> = LONE_WORDS.iter().filter(|it| it.parse::<HostId>().is_ok()).collect();
    assert!(names.len() > 100 && names.iter().any(|it| *it == "backup"), "{names:?}");
    let mut lost = Vec::new();
    for name in names {
        for (expected, screen) in neutral.iter().zip(screens_in_chinese(name)) {
            if screen.matches(name.as_str()).count() < expected.matches(NEUTRAL).count() {
                lost.push(format!("{name}:\n{screen}"));
            }
        }
    }
    assert!(lost.is_empty(), "{}", lost.join("\n"));
}

#[test]
fn phrases_of_the_catalogue_can_be_reasons() {
    let texts = toml::from_str::<grayfin_language::catalogue::CatalogueFile>(
        grayfin_language::catalogue::FILES[9].1,
    );
    let phrases = texts.unwrap().texts.into_keys().step_by(15);
    for reason in phrases.chain(["backup", "done; a node is down (up)"].map(str::to_owned)) {
        let mut plan = sample_plan();
        let (gate, by) = ("room".to_owned(), "ann".to_owned());
        plan.overrides.push(Override { gate: gate.into(), reason: reason.clone(), by });
        let (kind, source) = (EvidenceKind::Operator, format!("ann: {reason}"));
        let ann = Attribution { by: "ann".to_owned(), reason: reason.clone() };
        plan.compatibility.evidence =
            Some(Evidence { kind, source, first: false, operator: Some(ann.clone()) });
        let bodies = [
            EventBody::Started { plan: Box::new(plan.clone()) },
            EventBody::Operator { action: "abort".to_owned(), reason: reason.clone() },
            EventBody::Skipped { host: "db3".parse().unwrap(), reason: HostSkip::of_operator(ann) },
        ];
        Language::Chinese.with_language(|| {
            for body in bodies {
                let event = Event { body, by: "ann".to_owned(), ..events().remove(0) };
                let said = translate(&describe_event(&event)).into_owned();
                assert!(
                    said.contains(&reason) && !said.replace(['«', '»'], "").is_ascii(),
                    "{said}"
                );
            }
            let screen = draw_plan(&answer(plan), false, 4 * WIDTH).render(false);
            assert_eq!(screen.matches(&format!("«{reason}»")).count(), 2, "{screen}");
        });
    }
}
