//! The writer's durable memory, one file per rollout and epoch.
//!
//! A row is only sent when a durable entry says that rows up to its number may be; an
//! acknowledgement is written a little later. So a crash can turn acknowledged rows into rows of
//! unknown outcome, at most those of one group, and never the other way round.
//!
//! ```text
//! <crc32 of the JSON, 8 hex digits> <JSON>\n
//! ```
//! An unfinished last line comes from a crash or a power loss. Any other bad line is damage: nobody
//! knows any more which rows it called acknowledged. So the journal is never written to again, and
//! every check of the rows reports the damage. Good lines after it count, because each has its own
//! checksum.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

use grayfin_types::plan::CanaryOrder;
use serde::{Deserialize, Serialize};

use crate::canary::{Tally, WriterStats};

/// A line of the canary's journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JournalEntry {
    /// The first line.
    Begun {
        /// The order that the writer executes.
        order: CanaryOrder,
        /// The storage engine of the table. Empty where it is not known, and in journals of older
        /// host agents, which know the canary's table in the engine OLAP only.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        engine: String,
    },
    /// A group commit, four times a second.
    Group {
        /// Wall clock, milliseconds since 1970; used to detect the writer's own outages.
        at_ms: u64,
        /// Rows below this number may have been sent.
        planned: u64,
        /// Rows acknowledged since the last group.
        acked: Vec<(u64, u64)>,
        /// Present periodically, and in the last entry.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        figures: Option<WriterStats>,
        /// The writer was stopped; no rows are in flight.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        ended: bool,
    },
}

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{action} the canary's journal `{}`", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The journal's file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The journal is corrupt. It is unknown which rows were sent, so no more are sent in its
    /// epoch.
    #[error("{0}")]
    Damaged(String),
    #[error("the canary's journal `{}` is of another order", path.display())]
    OtherOrder {
        /// The journal's file.
        path: PathBuf,
    },
}

impl Error {
    fn at(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }
}

/// The result of replaying a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalContents {
    /// The order that the writer executed.
    pub order: CanaryOrder,
    /// The storage engine of the table; empty if it is not known.
    pub engine: String,
    /// The writer's progress.
    pub tally: Tally,
    /// Wall clock of the last entry.
    pub last_ms: u64,
    /// The writer stopped cleanly.
    pub ended: bool,
    /// A message that describes the first corruption and its remedy.
    pub damage: Option<String>,
    /// The length in bytes, without a torn last line.
    good_bytes: u64,
}

/// A journal that is being written.
#[derive(Debug)]
pub struct Journal {
    file: File,
    path: PathBuf,
}

impl Journal {
    /// Opens or creates the journal of an order. Also returns its contents so far.
    pub fn open(
        path: &Path,
        order: &CanaryOrder,
        engine: &str,
    ) -> Result<(Self, JournalContents), Error> {
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder).map_err(Error::at("make the directory of", path))?;
        }
        let existing = read(path)?;
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .map_err(Error::at("open", path))?;

        if let Some(contents) = existing {
            if !contents.order.is_same_writer(order) {
                return Err(Error::OtherOrder { path: path.to_owned() });
            }
            if let Some(damage) = contents.damage {
                return Err(Error::Damaged(damage));
            }
            // Cut off an unfinished last line, or the next entry would be appended to it.
            file.set_len(contents.good_bytes).map_err(Error::at("shorten", path))?;
            return Ok((Self { file, path: path.to_owned() }, contents));
        }

        file.set_len(0).map_err(Error::at("shorten", path))?;
        let order = order.clone();
        let engine = engine.to_owned();
        let entry = JournalEntry::Begun { order: order.clone(), engine: engine.clone() };
        file.write_all(&encode_line(&entry)).map_err(Error::at("write", path))?;
        file.sync_all().map_err(Error::at("sync", path))?;
        if let Some(folder) = path.parent().and_then(|folder| File::open(folder).ok()) {
            folder.sync_all().map_err(Error::at("sync the directory of", path))?;
        }

        let contents = JournalContents::new(order, engine);
        Ok((Self { file, path: path.to_owned() }, contents))
    }

    /// Writes an entry durably.
    pub fn append(&mut self, entry: &JournalEntry) -> Result<(), Error> {
        self.file.write_all(&encode_line(entry)).map_err(Error::at("write", &self.path))?;
        self.file.sync_data().map_err(Error::at("sync", &self.path))
    }
}

impl JournalContents {
    fn new(order: CanaryOrder, engine: String) -> Self {
        Self {
            order,
            engine,
            tally: Tally::default(),
            last_ms: 0,
            ended: false,
            damage: None,
            good_bytes: 0,
        }
    }

    fn apply(&mut self, entry: JournalEntry) {
        match entry {
            JournalEntry::Begun { .. } => {}
            JournalEntry::Group { at_ms, planned, acked, figures, ended } => {
                self.last_ms = at_ms;
                self.ended = ended;
                self.tally.planned = self.tally.planned.max(planned);
                for (from, to) in acked {
                    self.tally.acked.add(from, to);
                }
                if let Some(figures) = figures {
                    self.tally.figures = figures;
                }
            }
        }
    }

    /// Statistics are written less often than groups, so raise `sent` to at least the rows that the
    /// groups name.
    fn reconcile_sent(&mut self) {
        let sent = if self.ended { self.tally.acked.count() } else { self.tally.planned };
        self.tally.figures.sent = self.tally.figures.sent.max(sent);
    }
}

/// Reads a journal; none if there is none, or if not even its first line was finished.
pub fn read(path: &Path) -> Result<Option<JournalContents>, Error> {
    match std::fs::read(path) {
        Ok(bytes) => replay(path, &bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::at("read", path)(error)),
    }
}

/// Replays a journal's bytes; `path` is for error messages.
pub fn replay(path: &Path, bytes: &[u8]) -> Result<Option<JournalContents>, Error> {
    let mut contents: Option<JournalContents> = None;
    let mut good_bytes = 0_u64;
    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n').zip(1_u64..).peekable();
    while let Some((text, number)) = lines.next() {
        let entry = decode_line(text);
        let is_last_line = lines.peek().is_none();
        if entry.is_none() && is_last_line && is_torn(text) {
            break;
        }

        if let Some(contents) = &mut contents {
            if let Some(entry) = entry {
                contents.apply(entry);
            } else {
                contents.damage.get_or_insert_with(|| corruption_message(path, number));
            }
        } else {
            // The first line must hold the order, which says in which table the rows are.
            let Some(JournalEntry::Begun { order, engine }) = entry else {
                return Err(Error::Damaged(corruption_message(path, number)));
            };
            contents = Some(JournalContents::new(order, engine));
        }
        good_bytes += text.len() as u64;
    }

    if let Some(contents) = &mut contents {
        contents.good_bytes = good_bytes;
        contents.reconcile_sent();
    }
    Ok(contents)
}

/// Whether a bad last line is a torn write, on which nothing depended yet: it has no newline, or
/// has holes from a power loss.
fn is_torn(text: &[u8]) -> bool {
    !text.ends_with(b"\n") || text.contains(&0)
}

fn corruption_message(path: &Path, number: u64) -> String {
    let path = path.display();
    format!(
        "the canary's journal `{path}` is damaged at line {number}, so not every acknowledged row \
         is known: put a good copy of it back; or, if there is none, give these rows up: `mv \
         {path} {path}.damaged`"
    )
}

fn encode_line(entry: &JournalEntry) -> Vec<u8> {
    // Plain data whose only map keys are numbers: serialization cannot fail.
    let json = serde_json::to_vec(entry).unwrap_or_default();
    let mut line = format!("{:08x} ", crc32fast::hash(&json)).into_bytes();
    line.extend(json);
    line.push(b'\n');
    line
}

fn decode_line(line: &[u8]) -> Option<JournalEntry> {
    let text = std::str::from_utf8(line.strip_suffix(b"\n")?).ok()?;
    let (crc, json) = text.split_once(' ')?;
    let crc = u32::from_str_radix(crc, 16).ok()?;
    (crc == crc32fast::hash(json.as_bytes()))
        .then(|| serde_json::from_slice(json.as_bytes()).ok())
        .flatten()
}

#[cfg(test)]
mod tests {
    use grayfin_types::{RolloutId, plan::CanarySpec};

    use super::*;

    fn order(epoch: u64) -> CanaryOrder {
        let rollout = RolloutId::new("r1").unwrap();
        CanaryOrder::new(rollout, epoch, CanarySpec::New { rows_per_second: 50 })
    }

    fn group(planned: u64, acked: &[(u64, u64)]) -> JournalEntry {
        let (acked, figures) = (acked.to_vec(), None);
        JournalEntry::Group { at_ms: 1000 + planned, planned, acked, figures, ended: false }
    }

    #[test]
    fn a_reopened_journal_knows_what_it_knew_at_every_cut() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/r1-1.journal");
        let (mut journal, told) = Journal::open(&path, &order(1), "").unwrap();
        assert_eq!(told.tally, Tally::default());
        journal.append(&group(25, &[])).unwrap();
        journal.append(&group(50, &[(0, 20)])).unwrap();
        let figures = WriterStats { retries: 3, ..WriterStats::default() };
        let last = JournalEntry::Group {
            at_ms: 2000,
            planned: 50,
            acked: vec![(20, 30)],
            figures: Some(figures),
            ended: true,
        };
        journal.append(&last).unwrap();
        let whole = std::fs::read(&path).unwrap();
        let told = read(&path).unwrap().unwrap();
        assert_eq!((told.tally.planned, told.tally.acked.count(), told.ended), (50, 30, true));
        assert_eq!((told.tally.figures.retries, told.tally.figures.sent), (3, 30));
        for cut in 0..whole.len() {
            std::fs::write(&path, &whole[..cut]).unwrap();
            let Some(told) = read(&path).unwrap() else { continue };
            assert!(told.damage.is_none(), "{cut}: an unfinished line is the end");
            assert!(told.tally.acked.iter().all(|(_, to)| to <= told.tally.planned), "{cut}");
            let (mut journal, again) = Journal::open(&path, &order(1), "").unwrap();
            assert_eq!(again.tally, told.tally);
            journal.append(&group(60, &[(40, 41)])).unwrap();
            let after = read(&path).unwrap().unwrap();
            assert!(after.tally.acked.contains(40) && after.damage.is_none(), "{cut}");
        }
    }

    /// A journal of three lines whose line `number` has a flipped bit.
    fn damaged_at(path: &Path, number: usize) -> Vec<u8> {
        let (mut journal, _) = Journal::open(path, &order(1), "").unwrap();
        journal.append(&group(25, &[(0, 5)])).unwrap();
        journal.append(&group(50, &[(5, 25)])).unwrap();
        let mut bytes = std::fs::read(path).unwrap();
        let begins = bytes.split_inclusive(|byte| *byte == b'\n').take(number - 1);
        let at = begins.map(<[u8]>::len).sum::<usize>() + 20;
        bytes[at] ^= 1;
        std::fs::write(path, &bytes).unwrap();
        bytes
    }

    #[test]
    fn damage_is_told_with_file_line_and_remedy_and_never_written_over() {
        for (number, acked) in [(1, None), (2, Some(20)), (3, Some(5))] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("j");
            let bytes = damaged_at(&path, number);
            let damage = match read(&path) {
                Ok(told) => {
                    let told = told.unwrap();
                    assert_eq!(Some(told.tally.acked.count()), acked, "good lines count");
                    told.damage.unwrap()
                }
                Err(error) => {
                    assert_eq!(acked, None, "{error}");
                    error.to_string()
                }
            };
            let path_shown = path.display().to_string();
            for word in [&path_shown, &format!("line {number},"), "mv "] {
                assert!(damage.contains(word), "{damage}");
            }
            // Rows that were sent before would be sent again with the same numbers.
            assert!(matches!(Journal::open(&path, &order(1), ""), Err(Error::Damaged(_))));
            assert_eq!(std::fs::read(&path).unwrap(), bytes, "line {number}");
        }
    }

    #[test]
    fn a_last_line_torn_by_a_power_loss_is_not_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        drop(Journal::open(&path, &order(1), "").unwrap());
        let first = std::fs::read(&path).unwrap();
        let mut holes = first.clone();
        holes[..30].fill(0);
        for bytes in [vec![], vec![0; 700], holes.clone()] {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read(&path).unwrap(), None);
            drop(Journal::open(&path, &order(1), "").unwrap());
            assert_eq!(std::fs::read(&path).unwrap(), first, "it begins anew");
        }
        std::fs::write(&path, [first, holes].concat()).unwrap();
        assert!(read(&path).unwrap().unwrap().damage.is_none());
    }

    /// Written by the host agent of commit `c66210fb`.
    #[test]
    fn a_journal_without_an_engine_is_of_the_table_that_there_always_was() {
        let json = r#"{"begun":{"order":{"rollout":"r1","epoch":1,"spec":{"kind":"new","rows_per_second":50}}}}"#;
        let text = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()));
        let told = replay(Path::new("j"), text.as_bytes()).unwrap().unwrap();
        assert_eq!((told.order, told.engine.as_str()), (order(1), ""));
    }

    #[test]
    fn another_order_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        drop(Journal::open(&path, &order(1), "").unwrap());
        assert!(matches!(Journal::open(&path, &order(2), ""), Err(Error::OtherOrder { .. })));
        assert!(read(&dir.path().join("none")).unwrap().is_none());
    }
}
