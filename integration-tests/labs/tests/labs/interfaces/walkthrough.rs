//! The screens of `walkthrough.md` are real. The lab types the page's commands and ‹answers› at a terminal, and finds the
//! page's output there. Its log has the whole screens, from which to update the page.

use std::{fs, path::Path, sync::LazyLock};

use anyhow::{Context, ensure};
use lab_harness::{
    Options,
    demo::site,
    lab::long_running_site::{FROM, TO},
    suite::{self, ROLLOUT_LIMIT},
};
use regex::{Captures, Regex};
use standin::{config::Role, faults::Kind};

use crate::{repairs::goals::ensure_healthy, rollouts::long_running_site::add_packages};

/// The version of the second night, with which no controller starts.
const BAD: &str = "3.00.5";

static ANSWER: LazyLock<Regex> = LazyLock::new(|| regex("‹(.*?)›"));
static ESCAPE: LazyLock<Regex> = LazyLock::new(|| regex(r"\x1b\[[0-9;?]*[a-zA-Z]|\r"));

/// A version, which must match; or an id or a number with its unit, which differ between runs.
static NUMBER: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(\d\.00(?:\.\d+)+|GF\d{4})|[0-9a-f]{8,}|(\d+(m|\s*分)\s+)?\d[\d.,]*(\s*(ms\b|s\b|[KMG]iB|毫秒|秒))?",
    )
});

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("it is valid")
}

/// Removes what differs between runs, and so the line breaks too.
fn normalize(text: &str) -> String {
    let mask = |found: &Captures<'_>| found.get(1).map_or("0", |it| it.as_str()).to_owned();
    NUMBER.replace_all(text, mask).split_whitespace().collect()
}

/// The first part of an excerpt that the screen lacks. A `…` stands for any text.
fn first_mismatch<'a>(excerpt: &'a str, screen: &str) -> Option<&'a str> {
    let screen = normalize(screen);
    let mut rest = screen.as_str();
    for part in excerpt.split('…') {
        match rest.split_once(&normalize(&ANSWER.replace_all(part, "$1"))) {
            Some((_, after)) => rest = after,
            None => return Some(part),
        }
    }
    None
}

async fn replay(page: &str, language: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(page);
    let options =
        Options { lived_in: true, version: FROM.to_owned(), ..crate::repairs::repair::options() };
    suite::in_lab(&options, async |lab| {
        let text = fs::read_to_string(&path)?;
        lab.cluster()
            .with_role(Role::Controller)
            .try_for_each(|node| lab.inject_fault(node.alias(), Kind::RefuseStartVersion, BAD))?;
        site::create_databases(lab, &lab.alias(1, Role::DataNode)?, "").await?;
        add_packages(lab, [FROM, TO]).await?;
        add_packages(lab, [TO, BAD]).await?;

        let mut mismatches = Vec::new();
        for block in text.split("```\n").filter_map(|it| it.strip_prefix("$ grayfin ")) {
            let (command, excerpt) = block.split_once('\n').context("a command has a line")?;
            let arguments: Vec<_> =
                ["--lang", language].into_iter().chain(command.split(' ')).collect();
            let answers: String =
                ANSWER.captures_iter(excerpt).map(|it| it[1].to_owned() + "\n").collect();
            let output = lab.cli_at_terminal(&arguments, &answers, ROLLOUT_LIMIT).await?;
            let screen = ESCAPE.replace_all(&output.out, "");
            suite::print_line(&format!("$ grayfin {command}\n{screen}"));
            mismatches.extend(first_mismatch(excerpt, &screen));
        }
        ensure!(mismatches.is_empty(), "{page} is out of date:\n{}", mismatches.join("\n…\n"));
        ensure_healthy(lab, TO).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_english_page_shows_real_screens() {
    replay("docs/operate/walkthrough.md", "en").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a whole lab: `cargo lab suite` runs it"]
async fn the_chinese_page_shows_real_screens() {
    replay("docs/zh/operate/walkthrough.md", "zh").await;
}

#[test]
fn an_excerpt_may_differ_only_in_numbers_and_line_breaks() {
    let screen = "Start? y\nrollout 933f2e6c to 2.00.8.12: host44 failed\nafter 950 ms (GF0505)";
    let excerpt = "Start? ‹y›\nrollout 0a1b2c3d to 2.00.8.12: host43 … after 1.2 s (GF0505)";
    assert_eq!(first_mismatch(excerpt, screen), None);
    for slower in ["after 1m 15s (GF0505)", "after 1 分 30 秒 (GF0505)"] {
        assert_eq!(first_mismatch("after 45 s (GF0505)", slower), None);
    }
    for outdated in ["to 2.00.8.10", "GF0506", "host44 halted", "failed … rollout", "Start? to"] {
        assert!(first_mismatch(outdated, screen).is_some(), "{outdated}");
    }
}
