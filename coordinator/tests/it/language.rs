//! Chinese on the command line. `cargo lab suite --part language` has terminals, `setup` and `join`.

use std::sync::atomic::Ordering;

use grayfin_types::{Code, events::Event, reason::HasReasons};
use serde_json::Value;

use crate::{
    cli::{command, grayfin, ran},
    common::{self, DEADLINE, Pki},
    rollout::{Lab, follow},
    world::NEW,
};

/// Finds two English words in a row that are not in a command.
pub fn english_in(text: &str) -> Option<String> {
    let prose: String = text.split('`').step_by(2).collect::<Vec<_>>().join("_");
    let is_word = |word: &&str| word.len() > 1 && word.bytes().all(|it| it.is_ascii_lowercase());
    prose.lines().filter(|line| !line.trim_start().starts_with("grayfin ")).find_map(|line| {
        let words: Vec<&str> = line.split(' ').collect();
        words.windows(2).any(|two| two.iter().all(is_word)).then(|| line.to_owned())
    })
}

#[test]
fn the_screens_of_a_rollout_that_waits_have_no_english_and_documents_have_no_chinese() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up().await;
        let chinese = async |line: &str, code| {
            let words: Vec<&str> = ["--lang", "zh"].into_iter().chain(line.split(' ')).collect();
            let ran = grayfin(&lab, &words).await.expect(code);
            let text = ran.out + &ran.err;
            assert!(
                !text.is_ascii() && english_in(&text).is_none(),
                "{:?}\n{text}",
                english_in(&text)
            );
        };
        chinese("hosts", 0).await;
        chinese("rollout status", 1).await;
        for verb in ["preflight", "plan"] {
            chinese(&format!("{verb} --to {NEW} --canary off"), 0).await;
            chinese(&format!("{verb} --to 2.00.9.4 --canary off"), 1).await;
        }
        let refused = ["--lang", "zh", "--json", "preflight", "--to", "2.00.9.4"];
        let ran = grayfin(&lab, &refused).await.expect(1);
        assert!(ran.out.is_ascii() && ran.err.is_ascii(), "{}{}", ran.out, ran.err);
        let answer: Value = ran.document();
        let compat =
            answer["findings"].as_array().unwrap().iter().find(|it| it["gate"] == "compat");
        let facts = &compat.unwrap()["decision"]["reasons"][0]["facts"];
        assert!(facts.as_object().unwrap().values().any(|it| it == "2.00.9.4"), "{facts}");

        lab.fakes.iter().for_each(|fake| fake.refuses.store(true, Ordering::Relaxed));
        let rollout = lab.begin("wish").await;
        let is_refused =
            |event: &Event| event.clone().reasons_mut().iter().any(|it| it.code == Code::LockOpen);
        let events = tokio::time::timeout(DEADLINE, follow(&lab, &rollout, is_refused)).await;
        let mut events = events.expect("a promise is refused");
        let mut named = 0;
        for reason in events.iter_mut().flat_map(Event::reasons_mut) {
            let text = format!("{} {} {}", reason.subject, reason.evidence, reason.remedy);
            let facts = reason.facts.as_ref().unwrap();
            assert!(facts.values().all(|fact| text.contains(fact)), "{reason:?}");
            named += facts.len();
        }
        assert!(named > 0, "{events:?}");
        common::verify_events(&events);
        for line in ["explain", "rollout status", "rollout list", "lock show", "rollout abort"] {
            chinese(line, 0).await;
        }
        chinese("rollout watch", 1).await;
        running.stop().await.unwrap();
    });
}

#[test]
fn a_page_is_in_chinese_for_whoever_asks_and_a_pipe_gets_english_whatever_the_locale() {
    let pki = Pki::new();
    let help = |args: &[&str]| {
        let mut help = command(&pki, "", args);
        help.env("LC_ALL", "zh_CN.UTF-8");
        ran(help).expect(0)
    };
    assert!(help(&["help", "GF0303"]).out.starts_with("GF0303: the package is not in"));
    assert!(
        help(&["--lang", "zh", "help", "GF0303"]).out.starts_with("GF0303：服务器的安装包目录")
    );
    assert!(help(&["help", "halted", "--lang=zh"]).out.contains("修复故障服务器"));
    assert!(help(&["--lang", "zh", "--json", "help", "GF0303"]).out.is_ascii());
    let untranslated = help(&["--lang", "zh", "help", "architecture"]);
    assert!(
        untranslated.out.starts_with("Architecture") && untranslated.err.contains("还没有中文版")
    );
    let refused = ran(command(&pki, "", &["--lang", "fr", "hosts"])).expect(2).err;
    assert!(refused.contains("`en` (English) and `zh`"), "{refused}");
}
