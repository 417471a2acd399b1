//! Takes names, addresses and secrets out of a record, so that it can be sent to somebody else.
//!
//! What is known to be a name (aliases, hosts, users, tables) is replaced first. Of the rest only words stay
//! that are Grayfin's, DolphinDB's or plain English, as `words.txt` lists them: a name that nobody thought
//! of is an unknown word, and is replaced as well. The same name has the same mask everywhere.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use grayfin_types::{Code, DdbVersion, host::NodeSpec, known_problems::setting_names};
use serde_json::Value;

use crate::{ddb::catalogue, doctor::DoctorReport};

/// Fields whose texts are one of a few that we or DolphinDB's makers chose.
const KEPT: [&str; 21] = [
    "answered",
    "arguments",
    "class",
    "code",
    "expires",
    "function",
    "grayfin",
    "holds",
    "installed",
    "key",
    "kind",
    "looked_for",
    "made",
    "process",
    "purpose",
    "role",
    "sha256",
    "upgrade_mode",
    "version",
    "version_cap",
    "why",
];
/// Columns and keys of answers: new ones must stay readable, for they are what a report is for.
const COLUMN: &str = "column";
/// What is unknown has its reason beside it, in free text.
const UNKNOWN: &str = "unknown";
/// A fact's value stands below its field.
const KNOWN: &str = "known";

/// How much of a text survives redaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MaskRule {
    /// All of it.
    Keep,
    /// All but known names and addresses.
    Names,
    /// Known words alone.
    Words,
}

/// Returns the same record without names. `users` are those of the accounts, `machine` is the name that the
/// operating system has.
pub fn masked(
    record: &DoctorReport,
    users: &[String],
    machine: &str,
) -> Result<DoctorReport, serde_json::Error> {
    let mut masks = Masks::new(record.versions().into_values());
    name_all(&mut masks, record, users, machine);
    let mut bare = record.clone();
    // Says nothing to anybody else.
    bare.host.boot_id.clear();
    bare.masked = true;
    let mut document = serde_json::to_value(&bare)?;
    replace(&mut document, MaskRule::Words, &mut masks);
    serde_json::from_value(document)
}

/// Gives everything a mask that is known to be a name.
fn name_all(masks: &mut Masks, record: &DoctorReport, users: &[String], machine: &str) {
    let (host, cluster) = (&record.host, &record.cluster);
    let live = cluster.nodes.known().into_iter().flatten().map(|node| &node.spec);
    let own = host.nodes.iter().map(|node| &node.spec);
    let specs: BTreeSet<&NodeSpec> = host.configured.iter().chain(own).chain(live).collect();
    for spec in &specs {
        masks.name(NameKind::Node, spec.alias.as_str());
    }
    for spec in &specs {
        masks.name(NameKind::Address, &spec.address);
        masks.name(NameKind::Name, &spec.compute_group);
    }
    for name in [host.cluster.as_str(), cluster.cluster.as_str()] {
        masks.name(NameKind::Cluster, name);
    }
    for name in [host.host.as_str(), cluster.seen_from.as_str(), machine] {
        masks.name(NameKind::Host, name);
    }
    users.iter().for_each(|user| masks.name(NameKind::User, user));
    cluster.zones.iter().for_each(|zone| masks.name(NameKind::Name, &zone.name));
    for object in host.memory.known().into_iter().flatten() {
        // `host:port:alias/table/action`: each word of it is a name, also one that is in the dictionary.
        let words = object.name.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.for_each(|word| masks.name(NameKind::Name, word));
    }
}

fn replace(value: &mut Value, rule: MaskRule, masks: &mut Masks) {
    match value {
        Value::String(text) => match rule {
            MaskRule::Keep => {}
            MaskRule::Names => *text = masks.text(text, false),
            MaskRule::Words => *text = masks.text(text, true),
        },
        Value::Array(items) => items.iter_mut().for_each(|item| replace(item, rule, masks)),
        Value::Object(fields) => {
            for (field, value) in fields {
                let below = match field.as_str() {
                    KNOWN => rule,
                    UNKNOWN => MaskRule::Words,
                    COLUMN => MaskRule::Names,
                    field if KEPT.contains(&field) => MaskRule::Keep,
                    _ => MaskRule::Words,
                };
                replace(value, below, masks);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Words that may stay.
const WORDS: &str = include_str!("mask_words.txt");
/// A name is not longer.
const NAME_MAX: usize = 256;
/// What names are made of, beside letters and digits.
const INSIDE: [char; 4] = ['_', '.', '-', ':'];

/// The category of a redacted name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameKind {
    Address,
    Cluster,
    Host,
    Name,
    Node,
    User,
}

impl NameKind {
    const fn word(self) -> &'static str {
        match self {
            Self::Address => "ADDRESS",
            Self::Cluster => "CLUSTER",
            Self::Host => "HOST",
            Self::Name => "NAME",
            Self::Node => "NODE",
            Self::User => "USER",
        }
    }
}

/// Masks by name.
#[derive(Debug)]
struct Masks {
    known: HashMap<String, String>,
    counts: BTreeMap<NameKind, usize>,
    /// In small letters.
    words: HashSet<String>,
    /// Versions look like addresses.
    versions: HashSet<String>,
}

impl Masks {
    /// Knows no name yet. `versions` may stay.
    fn new<'a>(versions: impl Iterator<Item = &'a DdbVersion>) -> Self {
        let mut words: HashSet<String> = WORDS.split_whitespace().map(str::to_owned).collect();
        let ours = catalogue::functions().flat_map(|it| [it.name, it.arguments, it.without]);
        let texts = ours.chain(setting_names()).chain(Code::ALL.iter().map(|code| code.title()));
        for text in texts {
            words.extend(text.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase));
        }
        let versions = versions.map(ToString::to_string).collect();
        Self { known: HashMap::new(), counts: BTreeMap::new(), words, versions }
    }

    /// Gives a name its mask, if it has none yet. Numbers alone are no names.
    fn name(&mut self, what: NameKind, name: &str) {
        if name.chars().any(char::is_alphabetic) || name.parse::<IpAddr>().is_ok() {
            self.mask(what, name);
        }
    }

    fn mask(&mut self, what: NameKind, name: &str) -> String {
        if let Some(mask) = self.known.get(name) {
            return mask.clone();
        }
        let count = self.counts.entry(what).or_default();
        *count += 1;
        let mask = format!("{}-{count}", what.word());
        self.known.insert(name.to_owned(), mask.clone());
        mask
    }

    /// Replaces names and addresses, and with `strict` every word that is not in the list.
    fn text(&mut self, text: &str, strict: bool) -> String {
        let mut shown = String::new();
        let mut rest = text;
        while let Some(start) = rest.find(char::is_alphanumeric) {
            let (before, from) = rest.split_at(start);
            shown.push_str(before);
            let (length, word) = self.next(from, strict);
            shown.push_str(&word);
            rest = from.split_at(length).1;
        }
        shown + rest
    }

    /// Reads the next name or word at the beginning of a text: how long it is, and what to show for it.
    fn next(&mut self, from: &str, strict: bool) -> (usize, String) {
        let inside = |c: char| c.is_alphanumeric() || INSIDE.contains(&c);
        let end = from.char_indices().take(NAME_MAX).find(|(_, c)| !inside(*c));
        let end = end.map_or_else(
            || from.char_indices().nth(NAME_MAX).map_or(from.len(), |(at, _)| at),
            |(at, _)| at,
        );
        // The longest name that it begins with: `db1.example` before `db1`.
        let mut name = from.split_at(end).0;
        loop {
            name = name.trim_end_matches(INSIDE);
            if let Some(mask) = self.known.get(name) {
                return (name.len(), mask.clone());
            }
            if self.versions.contains(name) {
                return (name.len(), name.to_owned());
            }
            if name.parse::<IpAddr>().is_ok() {
                return (name.len(), self.mask(NameKind::Address, name));
            }
            let Some(shorter) = name.rfind(INSIDE) else { break };
            name = name.split_at(shorter).0;
        }
        let stays = !strict || self.may_stay(name);
        (name.len(), if stays { name.to_owned() } else { self.mask(NameKind::Name, name) })
    }

    /// Tells whether a word is in the list, or a number, perhaps with its unit, or an error code.
    fn may_stay(&self, word: &str) -> bool {
        let bare = word.trim_start_matches(|c: char| c.is_ascii_digit());
        let is_code = ["GF", "S"].iter().any(|front| {
            let digits = word.strip_prefix(front).unwrap_or_default();
            digits.len() >= 4 && digits.bytes().all(|byte| byte.is_ascii_digit())
        });
        let single = bare.len() == 1 && bare.is_ascii();
        bare.is_empty() || single || is_code || self.words.contains(&bare.to_lowercase())
    }
}

#[cfg(test)]
mod tests;
