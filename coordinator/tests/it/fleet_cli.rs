//! `fleet`, `freeze` and `window` as a process: what people and scripts get from them.

use std::fs;

use grayfin_types::{
    fleet::{
        ClusterInfo, FleetOverview, FleetPlan, FleetRolloutState, FleetRolloutStatus, Readiness,
    },
    windows::Freeze,
};
use serde_json::Value;

use crate::{
    cli::{Ran, grayfin},
    common,
    rollout::Lab,
    world::NEW,
};

const SETTINGS: &str = r#"
[cluster.trade]
labels = { env = "prod" }

[strategy.careful]
waves = [{ name = "production", select = "env=prod" }]
"#;

#[test]
fn a_campaign_from_the_command_line() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let run =
            async |line: &str| -> Ran { grayfin(&lab, &line.split(' ').collect::<Vec<_>>()).await };

        let file = lab.pki.dir().join("fleet.toml");
        fs::write(&file, SETTINGS.replace("select", "selects")).unwrap();
        let apply = format!("fleet apply {}", file.display());
        let bad = run(&apply).await.expect(2);
        assert!(bad.out.is_empty() && bad.err.contains("selects"), "{}", bad.err);
        assert!(bad.err.contains("fleet.toml"), "{}", bad.err);
        fs::File::create(lab.pki.dir().join("days.txt")).unwrap().set_len(1 << 30).unwrap();
        fs::write(&file, "[calendar.sse]\nfile = 'days.txt'").unwrap();
        let huge = run(&apply).await.expect(2).err;
        assert!(huge.contains("days.txt") && huge.contains("more than 8.0 MiB"), "{huge}");
        let inverted = "[calendar.sse]\ntrading_days = [2026-01-01, 2026-05-01, 2026-10-01]\n";
        fs::write(&file, inverted).unwrap();
        let refusal = run(&apply).await.expect(2).err;
        assert!(refusal.contains("line 1") && refusal.contains("mostly_closed"), "{refusal}");
        // The second one only spans the Spring Festival.
        for meant in [
            &format!("{inverted}mostly_closed = true"),
            "[calendar.sse]\ntrading_days = [2026-02-13, 2026-02-24]",
        ] {
            fs::write(&file, meant).unwrap();
            run(&apply).await.expect(0);
        }
        fs::write(&file, SETTINGS).unwrap();
        let applied = run(&apply).await.expect(0);
        for part in ["applied by ann", "env=prod", "always open", "strategy careful"] {
            assert!(applied.out.contains(part), "no `{part}` in {}", applied.out);
        }
        let shown: FleetOverview = run("fleet show --json").await.expect(0).document();
        assert_eq!(shown.settings.strategies.len(), 1);

        // A freeze keeps hosts up until it is ended.
        let reason = ["freeze", "add", "--until", "2099-12-31", "--reason", "the year ends"];
        let frozen = grayfin(&lab, &reason).await.expect(0);
        assert!(frozen.out.contains("the year ends"), "{}", frozen.out);
        let freezes: Vec<Freeze> = run("freeze list --json").await.expect(0).document();
        let windows: Vec<ClusterInfo> = run("window next trade --json").await.expect(0).document();
        assert!(!windows[0].window.open, "{windows:?}");
        let unknown = run("window next nobody").await.expect(1);
        assert!(unknown.err.contains("there is no cluster nobody"), "{}", unknown.err);
        run(&format!("freeze end {}", freezes[0].id)).await.expect(0);
        assert!(run("freeze list").await.expect(0).out.contains("There is no freeze"));

        let terms = format!("--to {NEW} --strategy careful --canary off");
        let plan: FleetPlan = run(&format!("fleet plan {terms} --json")).await.expect(0).document();
        assert_eq!(plan.waves[0].clusters[0].readiness, Readiness::Ready, "{plan:?}");
        let asked = run(&format!("fleet start {terms}")).await.expect(2);
        assert!(asked.err.contains("hint: add `--yes`"), "{}", asked.err);
        let none = run("fleet status").await.expect(1);
        assert!(none.err.contains("there was no fleet rollout yet"), "{}", none.err);

        let started: Value =
            run(&format!("fleet start {terms} --yes --json")).await.expect(0).document();
        let again = run(&format!("fleet start {terms} --yes")).await.expect(1);
        assert!(again.err.contains(started["id"].as_str().unwrap()), "{}", again.err);
        let watched = run("fleet watch").await.expect(0);
        assert!(watched.out.contains("trade: done, "), "{}", watched.out);
        lab.check_upgraded();
        let status: FleetRolloutStatus = run("fleet status --json").await.expect(0).document();
        assert_eq!(status.state, FleetRolloutState::Succeeded);
        let report = run("fleet report").await.expect(0);
        assert!(report.out.contains("WHO") && report.out.contains("ann  start"), "{}", report.out);
        let late = run("fleet pause").await.expect(1);
        assert!(late.err.contains("no fleet rollout is under way"), "{}", late.err);
        running.stop().await.unwrap();
    });
}
