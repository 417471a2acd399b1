//! A report's first screen, and the chart of a rollout.

use std::fs;

use grayfin_coordinator::api::v1;
use grayfin_coordinator_core::Cmd;
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{PageRequest, web_client::WebClient},
};
use grayfin_types::{
    Code,
    events::EventBody,
    memory::ObjectList,
    proofs::{Evidence, EvidenceKind},
    reason::Reason,
    rollout::RolloutState,
};
use serde_json::{Value, json};

use crate::{
    cli::grayfin,
    common,
    language::english_in,
    rollout::{Lab, follow},
    world::{NEW, OLD, alias, host},
};

/// Returns `summary` of `--json`, and the text of the file's first section.
pub(crate) async fn report(lab: &Lab, id: &str, language: &str) -> (Value, String) {
    let file = lab.pki.dir().join("report.html");
    let command =
        ["rollout", "report", id, "--json", "--lang", language, "--output", file.to_str().unwrap()];
    let document: Value =
        serde_json::from_str(&grayfin(lab, &command).await.expect(0).out).unwrap();
    let html = fs::read_to_string(file).unwrap();
    let first = html.split("<section").skip(2).find(|it| !it.contains("\"></section>")).unwrap();
    let text: Vec<&str> =
        first.split('<').filter_map(|it| Some(it.split_once('>')?.1.trim())).collect();
    (document["summary"].clone(), text.join(" ").split_whitespace().collect::<Vec<_>>().join(" "))
}

#[test]
fn the_first_screen_has_what_a_ticket_needs_and_bad_news_first() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let start = [
            "rollout",
            "start",
            "--to",
            NEW,
            "--yes",
            "--json",
            "--canary",
            "off",
            "--change",
            "CHG-7",
            "--pause-after",
            "first",
            "--override",
            "licence=续期中",
        ];
        let started: Value =
            serde_json::from_str(&grayfin(&lab, &start).await.expect(0).out).unwrap();
        let id = started["id"].as_str().unwrap();
        follow(&lab, id, |it| it.body == EventBody::State { state: RolloutState::Paused }).await;
        // More events than the live page reads.
        let rollout = id.parse().unwrap();
        let pauses = (0..1_050).map(|n| common::control(&n.to_string(), &rollout, common::pause()));
        let reason = Reason::new(Code::NodeDown, "node2", "a node is down", "");
        let halt = Cmd::Halt { rollout: rollout.clone(), reason };
        running.context().store.propose_all(pauses.chain([halt]).collect()).await.unwrap();
        grayfin(&lab, &["rollout", "resume", id]).await.expect(0);
        assert!(follow(&lab, id, |_| false).await.len() > 1_050);

        let (summary, text) = report(&lab, id, "en").await;
        for (path, expected) in [
            ("/from", json!([OLD])),
            ("/to", json!(NEW)),
            ("/state", json!("succeeded")),
            ("/change", json!("CHG-7")),
            ("/halts/0/code", json!("GF0207")),
            ("/waivers/0/reason", json!("续期中")),
            ("/lost_rows", Value::Null),
        ] {
            assert_eq!(summary.pointer(path), Some(&expected), "{path} of {summary}");
        }
        let hosts = summary["hosts"].as_array().unwrap();
        assert!(
            hosts.len() == 3
                && hosts.iter().all(|it| it["downtime_ms"].is_u64() && it["down"] == false),
            "{summary}"
        );
        let in_order = [
            "not checked: accepts-writes, serves (the canary is off)",
            "Halted at",
            "node2: a node is down (GF0207)",
            "Ignored check: licence: 续期中",
            "succeeded",
            &format!("{OLD} → {NEW}"),
            &format!("{NEW} db1, db2, db3"),
            "CHG-7",
            "End time",
            "Downtime db1",
            "s db3",
            "not measured",
        ];
        let places: Vec<_> = in_order.iter().map(|it| text.find(it)).collect();
        assert!(places[0] == Some(0) && places.is_sorted(), "{places:?} in {text}");
        assert_eq!(english_in(&report(&lab, id, "zh").await.1), None);

        let viewer = lab.pki.files(&Identity::Viewer("vera".to_owned()));
        let mut web = WebClient::new(viewer.channel(&running.address().to_string()).unwrap());
        let request = PageRequest { path: format!("/rollout/{id}"), ..PageRequest::default() };
        let page = String::from_utf8(web.draw(request).await.unwrap().into_inner().json).unwrap();
        let bars = |class: &str| page.matches(&format!(r#"<rect class=\"{class}\" x="#)).count();
        assert_eq!(["downtime works", "band bad", "band wait"].map(bars), [3, 1, 1]);
        running.stop().await.unwrap();
    });
}

#[test]
fn the_first_screen_says_what_a_digest_stands_for() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let Cmd::Start(mut start) = common::start("a") else { panic!("it is a start") };
        let names = ["node1/shared_table/a", "node1/stream_table/b"].map(str::to_owned);
        let objects = ObjectList { digest: "04065061".to_owned(), names: names.clone().into() };
        start.plan.expected_back = Some(objects.clone());
        start.plan.accepted_row_loss = Some(objects);
        running.context().store.propose_all(vec![Cmd::Start(start)]).await.unwrap();

        let (summary, text) = report(&lab, "r-a", "en").await;
        assert_eq!([0, 1].map(|at| &summary["waivers"][at]["objects"]), [&json!(names); 2]);
        for words in ["a restart loses 2 objects", "messages of 2 objects", &names[1]] {
            assert!(text.contains(words), "{text}");
        }
        assert_eq!(english_in(&report(&lab, "r-a", "zh").await.1), None);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_compatibility_waiver_is_on_the_first_screen() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let Cmd::Start(mut start) = common::start("a") else { panic!("it is a start") };
        let source = "ann: tested: it works".to_owned();
        start.plan.compatibility.evidence = Some(Evidence {
            kind: EvidenceKind::Operator,
            source,
            first: false,
            operator: Some(grayfin_types::text::Attribution {
                by: "ann".to_owned(),
                reason: "tested: it works".to_owned(),
            }),
        });
        running.context().store.propose_all(vec![Cmd::Start(start)]).await.unwrap();
        let (summary, text) = report(&lab, "r-a", "en").await;
        let waiver = json!({ "kind": "compatibility", "subject": "", "by": "ann", "reason": "tested: it works" });
        assert_eq!(summary["waivers"], json!([waiver]));
        assert!(text.contains("Compatibility waiver: tested: it works (ann)"), "{text}");
        running.stop().await.unwrap();
    });
}

/// Starts an upgrade, and waits for its pause after the first host.
async fn start_until_pause(lab: &Lab, options: &[&str]) -> String {
    let start = ["rollout", "start", "--to", NEW, "--yes", "--json", "--pause-after", "first"];
    let started = grayfin(lab, &[&start, options].concat()).await.expect(0).out;
    let id = serde_json::from_str::<Value>(&started).unwrap()["id"].as_str().unwrap().to_owned();
    follow(lab, &id, |it| it.body == EventBody::State { state: RolloutState::Paused }).await;
    id
}

#[test]
fn what_people_typed_is_in_the_report_as_typed_but_for_control_characters() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let id = start_until_pause(&lab, &["--canary", "off", "--change", "CHG`7"]).await;
        let query = "select from loadTable(`stock, `quotes) where sym in `IBM`MSFT`AAPL » slow";
        let reason = format!("{query}\u{1b}[2J\u{202e}");
        grayfin(&lab, &["rollout", "abort", &id, "--reason", &reason]).await.expect(0);
        follow(&lab, &id, |_| false).await;

        for language in ["en", "zh"] {
            report(&lab, &id, language).await;
            let html = fs::read_to_string(lab.pki.dir().join("report.html")).unwrap();
            assert!(html.contains(query) && !html.contains(['\u{1b}', '\u{202e}']), "{html}");
            // A printed command has it quoted for the shell.
            let intact = html.matches("CHG`7").count() + html.matches(r"$'CHG\x607'").count();
            assert_eq!(html.matches("CHG").count(), intact, "{html}");
        }
        running.stop().await.unwrap();
    });
}

#[test]
fn a_crash_in_a_pause_is_downtime_until_the_node_is_seen_up_again() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let id = start_until_pause(&lab, &["--canary", "off"]).await;
        let first_host = async || report(&lab, &id, "en").await.0["hosts"][0].clone();
        let planned = first_host().await;
        let name = host(planned["host"].as_str().unwrap());
        let added_ms = |now: &Value| {
            now["downtime_ms"].as_u64().unwrap() - planned["downtime_ms"].as_u64().unwrap()
        };

        lab.world.change(&name, |it| it.down.push(alias("node", &name)));
        follow(&lab, &id, |it| it.body == EventBody::State { state: RolloutState::Halted }).await;
        assert_eq!(first_host().await["down"], true);
        grayfin(&lab, &["rollout", "abort", &id]).await.expect(0);
        follow(&lab, &id, |_| false).await;
        let at_end_ms = added_ms(&first_host().await);
        common::until_told("the downtime to grow", async || {
            (added_ms(&first_host().await) > at_end_ms + 500).then_some(())
        })
        .await;

        lab.world.change(&name, |it| it.down.clear());
        let ended = common::until_told("the node to be seen up", async || {
            Some(first_host().await).filter(|it| it["down"] == false)
        })
        .await;
        assert!(added_ms(&ended) > at_end_ms + 500, "{ended}");
        assert_eq!(ended["downtime_accuracy"], "approximate");
        assert_eq!(first_host().await, ended);

        let downtime = crate::api::get(&lab, &id).await.hosts[0].downtime.unwrap();
        let duration = std::time::Duration::try_from(downtime.duration.unwrap()).unwrap();
        assert_eq!(json!(duration.as_millis()), ended["downtime_ms"]);
        assert_eq!((downtime.accuracy(), downtime.ongoing), (v1::Accuracy::Approximate, false));
        running.stop().await.unwrap();
    });
}
