//! Redacts names, addresses and secrets in a report, so that it can be shared.
//!
//! Known names (aliases, hosts, users, tables) are replaced first. Of the rest, only Grayfin's,
//! DolphinDB's and plain English words on the allowlist `mask_words.txt` stay: an unforeseen name
//! is an unknown word, and is replaced as well. The same name gets the same mask everywhere.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use grayfin_types::{
    Code, DdbVersion, edited_files::EditKind, host::NodeSpec, known_problems::setting_names,
    pipelines::PipelineId, subscriptions::Flow, temporary_settings::TemporarySetting,
    traffic::TrafficState,
};
use serde::Deserialize;
use serde_json::Value;

use crate::{ddb::catalogue, doctor::DoctorReport};

/// Fields whose values come from a small set defined by Grayfin or DolphinDB.
const KEPT: [&str; 23] = [
    "answered",
    "arguments",
    "caveat",
    "class",
    "code",
    "expires",
    "function",
    "grayfin",
    "health",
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
/// Column and key names of responses. Unknown ones must stay readable: they are the purpose of a
/// report.
const COLUMN: &str = "column";
/// An unknown fact carries its reason as free text.
const UNKNOWN: &str = "unknown";
/// A known fact's value is nested under its field.
const KNOWN: &str = "known";

/// How much of a text survives redaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MaskRule {
    /// All of it.
    Keep,
    /// All but known names and addresses.
    Names,
    /// Only allowlisted words.
    Words,
}

/// Returns a redacted copy of the report. `users` are the account names, `hostname` is the OS
/// hostname.
pub fn redact(
    report: &DoctorReport,
    users: &[String],
    hostname: &str,
) -> Result<DoctorReport, serde_json::Error> {
    let mut masks = Masks::new(report.versions().into_values());
    register_names(&mut masks, report, users, hostname);

    let mut scrubbed = report.clone();
    // The boot ID means nothing to the recipient.
    scrubbed.host.boot_id.clear();
    scrubbed.masked = true;
    // A handler's error may quote the site's data.
    for status in &mut scrubbed.host.workload.subscriptions {
        status.last_error.clear();
    }

    let mut document = serde_json::to_value(&scrubbed)?;
    redact_value(&mut document, MaskRule::Words, &mut masks);
    serde_json::from_value(document)
}

/// Assigns a mask to every known name.
fn register_names(masks: &mut Masks, report: &DoctorReport, users: &[String], hostname: &str) {
    let host = &report.host;
    let cluster = &report.cluster;
    let live_specs = cluster.nodes.known().into_iter().flatten().map(|node| &node.spec);
    let local_specs = host.nodes.iter().map(|node| &node.spec);
    let specs: BTreeSet<&NodeSpec> =
        host.configured.iter().chain(local_specs).chain(live_specs).collect();
    for spec in &specs {
        masks.register(NameKind::Node, spec.alias.as_str());
    }
    for spec in &specs {
        masks.register(NameKind::Address, &spec.address);
        masks.register(NameKind::Name, &spec.compute_group);
    }

    for name in [host.cluster.as_str(), cluster.cluster.as_str()] {
        masks.register(NameKind::Cluster, name);
    }
    for name in [host.host.as_str(), cluster.seen_from.as_str(), hostname] {
        masks.register(NameKind::Host, name);
    }
    users.iter().for_each(|user| masks.register(NameKind::User, user));
    cluster.zones.iter().for_each(|zone| masks.register(NameKind::Name, &zone.name));

    for job in &host.workload.jobs {
        masks.register(NameKind::Name, &job.id);
    }
    for object in host.known_memory() {
        // `host:port:alias/table/action`: each word is a name, even if it is on the allowlist.
        let words = object.name.split(|c: char| !c.is_alphanumeric() && c != '_');
        words.for_each(|word| masks.register(NameKind::Name, word));
        object.user.iter().for_each(|user| masks.register(NameKind::User, user));
    }
}

/// Redacts all strings in a JSON value. A field's name selects the rule for its content.
fn redact_value(value: &mut Value, rule: MaskRule, masks: &mut Masks) {
    match value {
        Value::String(text) => match rule {
            MaskRule::Keep => {}
            MaskRule::Names => *text = masks.redact_text(text, false),
            MaskRule::Words => *text = masks.redact_text(text, true),
        },
        Value::Array(items) => items.iter_mut().for_each(|item| redact_value(item, rule, masks)),
        Value::Object(fields) => {
            for (field, value) in fields {
                if is_keyword(field, value) {
                    continue;
                }
                let field_rule = match field.as_str() {
                    KNOWN => rule,
                    UNKNOWN => MaskRule::Words,
                    COLUMN => MaskRule::Names,
                    // `why` is either a fixed keyword (of a failed call) or a sentence (about
                    // unlisted memory objects). Only the sentence needs redacting.
                    "why" if value.as_str().is_some_and(|text| text.contains(' ')) => {
                        MaskRule::Words
                    }
                    field if KEPT.contains(&field) => MaskRule::Keep,
                    _ => MaskRule::Words,
                };
                redact_value(value, field_rule, masks);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Whether a value is one of Grayfin's enums, in a field whose name alone does not say so. With a
/// mask in its place, the report could not be read.
fn is_keyword(field: &str, value: &Value) -> bool {
    match field {
        "changed" => Vec::<TemporarySetting>::deserialize(value).is_ok(),
        "files" => BTreeMap::<String, EditKind>::deserialize(value).is_ok(),
        "flow" => Flow::deserialize(value).is_ok(),
        // A graph's id is an object, and has its name.
        "id" => value.is_string() && PipelineId::deserialize(value).is_ok(),
        "state" => TrafficState::deserialize(value).is_ok(),
        _ => false,
    }
}

/// The allowlist of words that are not redacted.
const WORDS: &str = include_str!("mask_words.txt");
/// The maximum length of a name.
const NAME_MAX: usize = 256;
/// Characters allowed in names, besides letters and digits.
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
    const fn prefix(self) -> &'static str {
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
    by_name: HashMap<String, String>,
    counts: BTreeMap<NameKind, usize>,
    /// Lowercase.
    allowlist: HashSet<String>,
    /// Versions look like addresses.
    versions: HashSet<String>,
}

impl Masks {
    /// Starts with no known names. `versions` are not redacted.
    fn new<'a>(versions: impl Iterator<Item = &'a DdbVersion>) -> Self {
        let mut allowlist: HashSet<String> = WORDS.split_whitespace().map(str::to_owned).collect();
        let catalogue_texts =
            catalogue::functions().flat_map(|it| [it.name, it.arguments, it.without]);
        let texts =
            catalogue_texts.chain(setting_names()).chain(Code::ALL.iter().map(|code| code.title()));
        for text in texts {
            allowlist.extend(text.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase));
        }
        let versions = versions.map(ToString::to_string).collect();
        Self { by_name: HashMap::new(), counts: BTreeMap::new(), allowlist, versions }
    }

    /// Assigns a mask to a name, if it has none yet. Plain numbers are not names.
    fn register(&mut self, kind: NameKind, name: &str) {
        if name.chars().any(char::is_alphabetic) || name.parse::<IpAddr>().is_ok() {
            self.mask(kind, name);
        }
    }

    fn mask(&mut self, kind: NameKind, name: &str) -> String {
        if let Some(mask) = self.by_name.get(name) {
            return mask.clone();
        }
        let count = self.counts.entry(kind).or_default();
        *count += 1;
        let mask = format!("{}-{count}", kind.prefix());
        self.by_name.insert(name.to_owned(), mask.clone());
        mask
    }

    /// Replaces names and addresses, and with `strict` every word that is not on the allowlist.
    fn redact_text(&mut self, text: &str, strict: bool) -> String {
        let mut output = String::new();
        let mut rest = text;
        while let Some(start) = rest.find(char::is_alphanumeric) {
            let (before, from_word) = rest.split_at(start);
            output.push_str(before);
            let (length, replacement) = self.redact_next(from_word, strict);
            output.push_str(&replacement);
            rest = from_word.split_at(length).1;
        }
        output + rest
    }

    /// Reads the name or word at the start of a text. Returns its length and its replacement.
    fn redact_next(&mut self, text: &str, strict: bool) -> (usize, String) {
        let is_name_char = |c: char| c.is_alphanumeric() || INSIDE.contains(&c);
        let delimiter = text.char_indices().take(NAME_MAX).find(|(_, c)| !is_name_char(*c));
        let first_after_name = delimiter.or_else(|| text.char_indices().nth(NAME_MAX));
        let end = first_after_name.map_or(text.len(), |(index, _)| index);

        // Match the longest prefix: `db1.example` before `db1`.
        let mut name = text.split_at(end).0;
        loop {
            name = name.trim_end_matches(INSIDE);
            if let Some(mask) = self.by_name.get(name) {
                return (name.len(), mask.clone());
            }
            if self.versions.contains(name) {
                return (name.len(), name.to_owned());
            }
            if name.parse::<IpAddr>().is_ok() {
                return (name.len(), self.mask(NameKind::Address, name));
            }
            let Some(separator_index) = name.rfind(INSIDE) else { break };
            name = name.split_at(separator_index).0;
        }

        let is_kept = !strict || self.is_allowed(name);
        (name.len(), if is_kept { name.to_owned() } else { self.mask(NameKind::Name, name) })
    }

    /// Whether a word is on the allowlist, a number with an optional unit, or an error code.
    fn is_allowed(&self, word: &str) -> bool {
        let without_digits = word.trim_start_matches(|c: char| c.is_ascii_digit());
        let is_code = ["GF", "S"].iter().any(|prefix| {
            let digits = word.strip_prefix(prefix).unwrap_or_default();
            digits.len() >= 4 && digits.bytes().all(|byte| byte.is_ascii_digit())
        });
        let is_single_letter = without_digits.len() == 1 && without_digits.is_ascii();
        without_digits.is_empty()
            || is_single_letter
            || is_code
            || self.allowlist.contains(&without_digits.to_lowercase())
    }
}

#[cfg(test)]
mod tests;
