//! The file of a trial: the observations, with names redacted, and how they differ from our assumptions.
//!
//! Our assumptions are what the same trial observes on the simulated server (`beliefs.txt`), and a yes to each
//! [question](super::assumptions).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::assumptions::{self, Assumption};
use super::log_tails::LogTails;
use super::{two_hosts, whole_cluster};
use lab_harness::demo::print_line;
use lab_harness::{ddb, vendor};

/// The form of the file; one with a higher number is refused.
const FORMAT_VERSION: u32 = 2;

const STAND_IN_NOTICE: &str =
    "STAND-IN, NOT DOLPHINDB: these are test packages, and show nothing about a real server.";

/// The detail of a part or question that has no result.
const NOT_REACHED: &str = "the trial did not come to it";

/// The detail of a part that has failed.
const FAILED: &str = "it failed";

/// The kinds of rollout, and the parts that show them.
const ROLLOUTS: [(&str, &[&str]); 3] = [
    ("Restart", &[two_hosts::RESTART]),
    ("Upgrade", &[two_hosts::UPGRADE, whole_cluster::UPGRADE]),
    ("Rollback", &[two_hosts::ROLLBACK]),
];

const BELIEFS: &str = include_str!("beliefs.txt");

/// By subject, then by aspect: every value that was observed.
type Observations = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// The result of testing an assumption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// What we believe.
    pub belief: String,
    /// Whether it is so; none if that could not be found out.
    pub holds: Option<bool>,
    /// What was seen, or why nothing was.
    pub seen: String,
}

/// Something that a trial is meant to show.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub name: String,
    pub shown: bool,
    /// The evidence, or why there is none.
    pub detail: String,
}

/// What a chunk scan cost the leading controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanTime {
    pub chunks: u64,
    pub scan_ms: u64,
}

/// Everything that a trial found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trial {
    /// Set if a package is one of our imitations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stand_in: Option<String>,
    form: u32,
    grayfin: String,
    packages: Vec<String>,
    pub parts: Vec<Part>,
    /// Every override and consent that a rollout was started with, as typed.
    pub overrides: BTreeSet<String>,
    /// What did not work.
    pub failures: Vec<String>,
    /// By their names.
    pub questions: BTreeMap<String, Answer>,
    /// By the report of `doctor` that made the scan.
    pub scans: BTreeMap<String, ScanTime>,
    /// From the stand-in, as the program that wrote the file knew it.
    differences: Vec<String>,
    pub(super) plan: Vec<String>,
    pub(super) events: Vec<String>,
    /// The lines of each node about its starts and stops, and its last errors. After a failure, the end of each log.
    pub(super) logs: BTreeMap<String, Vec<String>>,
    seen: Observations,
    /// The reports of `doctor`, before and after.
    pub(super) doctor: BTreeMap<String, Value>,
    /// What must not be in the file, and what stands there for it.
    #[serde(skip)]
    names: Vec<(String, &'static str)>,
    #[serde(skip)]
    pub(super) log_tails: LogTails,
}

impl Trial {
    pub(super) fn new(packages: [&Path; 2], folder: &Path) -> Self {
        let unasked = |question: &Assumption| {
            let seen = NOT_REACHED.to_owned();
            (
                question.name.to_owned(),
                Answer { belief: question.belief.to_owned(), holds: None, seen },
            )
        };
        let mut trial = Self {
            form: FORMAT_VERSION,
            grayfin: env!("CARGO_PKG_VERSION").to_owned(),
            packages: packages.map(vendor::name).into(),
            questions: assumptions::ALL.iter().map(unasked).collect(),
            ..Self::default()
        };
        trial.redact(&folder.display().to_string(), "LAB");
        for package in packages {
            trial.redact(&package.display().to_string(), "PACKAGE");
        }
        trial.names.retain(|(name, _)| name.contains('/'));
        trial.redact(ddb::PASSWORD, "PASSWORD");
        trial.redact(&rustix::system::uname().nodename().to_string_lossy(), "MACHINE");
        trial
    }

    /// Keeps a name out of the file.
    pub(super) fn redact(&mut self, name: &str, by: &'static str) {
        if !name.is_empty() {
            self.names.push((name.to_owned(), by));
        }
    }

    pub(super) fn mark_stand_in(&mut self) {
        self.stand_in = Some(STAND_IN_NOTICE.to_owned());
    }

    /// Lists a part as not shown, until it has a result.
    pub(super) fn expect_part(&mut self, name: &str) {
        self.skip_part(name, NOT_REACHED);
    }

    /// Records why a part is not shown. That is no failure.
    pub(super) fn skip_part(&mut self, name: &str, reason: &str) {
        self.set_part(Part { name: name.to_owned(), shown: false, detail: reason.to_owned() });
    }

    /// Records a part's evidence or its failure, and returns whether it was shown.
    pub(super) fn record_part(&mut self, name: &str, result: anyhow::Result<String>) -> bool {
        let evidence = self.record_error(&format!("show {name}"), result);
        let shown = evidence.is_some();
        let detail = evidence.unwrap_or_else(|| FAILED.to_owned());
        self.set_part(Part { name: name.to_owned(), shown, detail });
        shown
    }

    fn set_part(&mut self, part: Part) {
        match self.parts.iter_mut().find(|it| it.name == part.name) {
            Some(earlier) => *earlier = part,
            None => self.parts.push(part),
        }
    }

    /// Prints a line of a rollout, and keeps it.
    pub(super) fn record_event(&mut self, line: &str) {
        self.events.push(line.to_owned());
        print_line(&format!("   | {line}"));
    }

    /// Records the error, if any.
    pub(super) fn record_error<T>(&mut self, what: &str, outcome: anyhow::Result<T>) -> Option<T> {
        let failed = |error| {
            let line = format!("cannot {what}: {error:#}");
            self.failures.push(line.clone());
            self.record_log_tails(&format!("failure {}", self.failures.len()));
            print_line(&format!("   {line}"));
        };
        outcome.map_err(failed).ok()
    }

    pub(super) fn record_log_tails(&mut self, occasion: &str) {
        for (file, lines) in self.log_tails.collect() {
            self.logs.entry(format!("{occasion}: {file}")).or_default().extend(lines);
        }
    }

    pub(super) fn record_observation(&mut self, thing: &str, part: &str, found: impl ToString) {
        let parts = self.seen.entry(thing.to_owned()).or_default();
        parts.entry(part.to_owned()).or_default().insert(found.to_string());
    }

    /// An error says why the question could not be asked: a server that lacks a function has not contradicted us.
    pub(super) fn record_answer(
        &mut self,
        question: &Assumption,
        found: anyhow::Result<(bool, String)>,
    ) {
        let (holds, seen) = match found {
            Ok((holds, seen)) => (Some(holds), seen),
            Err(error) => (None, format!("{error:#}")),
        };
        let belief = question.belief.to_owned();
        self.questions.insert(question.name.to_owned(), Answer { belief, holds, seen });
    }

    /// Fails now if the file could not be written at the end.
    pub(super) fn ensure_writable(file: &Path) -> anyhow::Result<()> {
        let made = fs::File::create_new(file).and_then(|_| fs::remove_file(file));
        made.with_context(|| {
            format!("cannot make the new file `{}`: name another with `--output`", file.display())
        })
    }

    pub(super) fn write(&mut self, file: &Path) -> anyhow::Result<()> {
        let (contradicted, more) = self.compare();
        self.differences = [contradicted, more].concat();
        let mut document = serde_json::to_value(&*self)?;
        self.mask(&mut document);
        *self = serde_json::from_value(document)?;
        let text = serde_json::to_string_pretty(self)? + "\n";
        let written = fs::File::create_new(file).and_then(|mut it| it.write_all(text.as_bytes()));
        written.with_context(|| format!("write `{}`", file.display()))
    }

    fn mask(&self, value: &mut Value) {
        match value {
            Value::String(text) => {
                *text = self
                    .names
                    .iter()
                    .fold(text.clone(), |text, (name, by)| replace_word(&text, name, by));
            }
            Value::Array(all) => all.iter_mut().for_each(|it| self.mask(it)),
            Value::Object(all) => all.values_mut().for_each(|it| self.mask(it)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Reads the file of a trial.
    pub fn read(file: &Path) -> anyhow::Result<Self> {
        let bytes = fs::read(file).with_context(|| format!("read `{}`", file.display()))?;
        let text = grayfin_proto::wire::documents::decode(&bytes).text;
        let other = || format!("`{}` is not the file of a trial", file.display());
        let trial: Self = serde_json::from_str(&text).with_context(other)?;
        ensure!(trial.form > 0, other());
        ensure!(
            trial.form <= FORMAT_VERSION,
            "`{}` is of the newer lab {}",
            file.display(),
            trial.grayfin
        );
        Ok(trial)
    }

    /// Returns the beliefs that it contradicts, and what it has seen beyond them. What it did not look at says nothing.
    pub fn compare(&self) -> (Vec<String>, Vec<String>) {
        let list = |all: &BTreeSet<String>| Vec::from_iter(all.iter().cloned()).join(" or ");
        let denied = self.questions.iter().filter(|(_, it)| it.holds == Some(false));
        let mut contradicted: Vec<String> = denied
            .map(|(name, it)| format!("{name}: we believe that {}; seen: {}", it.belief, it.seen))
            .collect();
        let (beliefs, nothing, mut more) = (beliefs(), BTreeMap::new(), Vec::new());
        for (thing, seen) in &self.seen {
            let believed = beliefs.get(thing).unwrap_or(&nothing);
            let mut missing = Vec::new();
            for (part, ways) in believed {
                match seen.get(part) {
                    Some(found) if found.is_subset(ways) => {}
                    Some(found) => contradicted.push(format!(
                        "{thing}, {part}: {}, not {}",
                        list(found),
                        list(ways)
                    )),
                    None => missing.push(part.as_str()),
                }
            }
            // A version that does not have a function has none of its columns.
            let is_absent =
                seen.get("answer").is_some_and(|all| all.iter().all(|it| it.starts_with("none")));
            if !missing.is_empty() && !is_absent {
                contradicted.push(format!("{thing} lacks {}", missing.join(", ")));
            }
            let new = seen.iter().filter(|(part, _)| !believed.contains_key(*part));
            let new: Vec<String> =
                new.map(|(part, found)| format!("{part} ({})", list(found))).collect();
            if !new.is_empty() {
                more.push(format!("{thing} also has {}", new.join(", ")));
            }
        }
        (contradicted, more)
    }

    /// Says whether each kind of rollout has worked.
    fn verdicts(&self) -> String {
        let lines = ROLLOUTS.map(|(kind, names)| {
            match self.parts.iter().find(|it| names.contains(&it.name.as_str())) {
                Some(part) if part.shown => format!("{kind}: worked\n"),
                Some(part) if part.detail == FAILED => {
                    format!("{kind}: FAILED; see \"What failed\" below\n")
                }
                Some(part) => format!("{kind}: not shown; {}\n", part.detail),
                None => format!("{kind}: not tried in this layout\n"),
            }
        });
        lines.concat()
    }

    /// Says what it comes to, by the beliefs of this program.
    pub fn replay(&self) -> String {
        let (contradicted, more) = self.compare();
        let open = self.questions.iter().filter(|(_, it)| it.holds.is_none());
        let held = self.questions.iter().filter(|(_, it)| it.holds == Some(true));
        let parts = |shown: bool| {
            let parts = self.parts.iter().filter(|it| it.shown == shown);
            parts.map(|it| format!("{}: {}", it.name, it.detail)).collect()
        };
        let notice = self.stand_in.as_ref().map(|it| format!("{it}\n")).unwrap_or_default();
        let mut text = format!("{notice}{}\n", self.packages.join(" to "));
        let mut sections = vec![
            ("Beliefs that it contradicts", contradicted),
            ("What the stand-in does not have", more),
            (
                "Questions without an answer",
                open.map(|(name, it)| format!("{name}: {}", it.seen)).collect(),
            ),
            ("Beliefs that hold", held.map(|(name, it)| format!("{name}: {}", it.seen)).collect()),
            ("What failed", self.failures.clone()),
        ];
        // Files of form 1 do not have them.
        if !self.parts.is_empty() {
            text.push_str(&format!("\n{}", self.verdicts()));
            sections.extend([
                ("Overrides and consents", self.overrides.iter().cloned().collect()),
                ("Shown", parts(true)),
                ("Not shown", parts(false)),
            ]);
        }
        if !self.scans.is_empty() {
            let scans = self.scans.iter();
            let lines = scans
                .map(|(when, it)| format!("{when}: {} chunks in {} ms", it.chunks, it.scan_ms));
            sections.push(("Chunk scans", lines.collect()));
        }
        for (title, lines) in sections {
            text.push_str(&format!("\n{title}: {}\n", lines.len()));
            text.extend(lines.iter().map(|line| format!("- {line}\n")));
        }
        text.extend(self.stand_in.iter().map(|notice| format!("\n{notice}\n")));
        // Somebody else has sent it.
        grayfin_proto::cli::command_line::sanitize(&text).into_owned()
    }

    /// Returns what was seen, in the form of `beliefs.txt`.
    pub fn as_beliefs(&self) -> String {
        let mut text = format!(
            "# What a trial sees on the stand-in, from {}. `lab replay --as-beliefs FILE` prints it,\n\
             # and `cargo lab suite --part trial` says when it has changed.\n",
            self.packages.join(" to ")
        );
        for (thing, parts) in &self.seen {
            text.push_str(&format!("\n{thing}\n"));
            for (part, ways) in parts {
                text.push_str(&format!(
                    "  {part} = {}\n",
                    Vec::from_iter(ways.iter().cloned()).join(" | ")
                ));
            }
        }
        text
    }
}

fn beliefs() -> Observations {
    let (mut all, mut thing) = (Observations::new(), "");
    for line in BELIEFS.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix("  ").and_then(|it| it.split_once(" = ")) {
            Some((part, ways)) => {
                let ways = ways.split(" | ").map(str::to_owned).collect();
                all.entry(thing.to_owned()).or_default().insert(part.to_owned(), ways);
            }
            None => thing = line,
        }
    }
    all
}

/// Replaces a name where it is no part of a longer word: a machine may be called `db`.
fn replace_word(text: &str, name: &str, by: &str) -> String {
    let (mut out, mut done) = (String::new(), 0);
    for (at, _) in text.match_indices(name) {
        let (before, after) = (text.split_at(at).0, text.split_at(at + name.len()).1);
        let is_word = |letter: char| letter.is_ascii_alphanumeric();
        if !(before.ends_with(is_word) && name.starts_with(is_word)
            || after.starts_with(is_word) && name.ends_with(is_word))
        {
            out.extend([before.split_at(done).1, by]);
            done = at + name.len();
        }
    }
    out + text.split_at(done).1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_screen_answers_first_whether_each_rollout_worked() {
        let mut trial = Trial::new([Path::new("a.zip"), Path::new("b.zip")], Path::new("/lab"));
        trial.record_part(two_hosts::RESTART, Ok("no row was lost".to_owned()));
        trial.record_part(two_hosts::UPGRADE, Err(anyhow::anyhow!("it halted")));
        trial.skip_part(two_hosts::ROLLBACK, "host44 was not upgraded");

        let screen = trial.replay();
        let head = "a.zip to b.zip\n\nRestart: worked\nUpgrade: FAILED; see \"What failed\" below\n\
                    Rollback: not shown; host44 was not upgraded\n\nBeliefs that it contradicts";
        assert!(screen.starts_with(head), "{screen}");
    }

    #[test]
    fn the_file_has_no_names_and_says_what_differs() {
        let dir = tempfile::tempdir().unwrap();
        let packages = [Path::new("/home/ann/old.zip"), Path::new("new.zip")];
        let mut trial = Trial::new(packages, Path::new("/home/ann/lab"));
        trial.redact("某证券", "CLIENT");
        trial.redact("db", "MACHINE");
        trial.events.push(
            "db: /home/ann/lab/host43/dolphindb of 某证券公司 by /home/ann/old.zip".to_owned(),
        );
        trial.record_observation("the end of a data node", "on SIGTERM", "signal 6");
        trial.record_observation("the end of a data node", "colour", "blue");
        trial.record_answer(&assumptions::ALL[0], Ok((false, "db says no".to_owned())));
        let file = dir.path().join("file");
        trial.write(&file).unwrap();
        assert!(Trial::ensure_writable(&file).is_err());
        let read = Trial::read(&file).unwrap();
        assert_eq!(read.events, ["MACHINE: LAB/host43/dolphindb of CLIENT公司 by PACKAGE"]);
        let (contradicted, more) = read.compare();
        assert!(contradicted[0].ends_with("seen: MACHINE says no"), "{contradicted:?}");
        assert!(contradicted[1].starts_with("the end of a data node, on SIGTERM: signal 6, not "));
        assert_eq!(
            (contradicted.len(), &more[..]),
            (2, &["the end of a data node also has colour (blue)".to_owned()][..])
        );
        assert_eq!(read.differences, [contradicted, more].concat());
    }
}
