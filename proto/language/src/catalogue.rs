//! The message catalogue: each English text of the source as a template, with its Chinese
//! translation.
//!
//! The header of `zh/amounts.toml` explains the format. `tidy` reports missing and unused entries.

use std::{
    cell::RefCell,
    cmp::Reverse,
    collections::{BTreeMap, HashMap, HashSet},
    sync::LazyLock,
};

use serde::Deserialize;

/// The catalogue's files, by name.
pub const FILES: [(&str, &str); 10] = [
    ("amounts", include_str!("../zh/amounts.toml")),
    ("checks", include_str!("../zh/checks.toml")),
    ("commands", include_str!("../zh/commands.toml")),
    ("coordinator", include_str!("../zh/coordinator.toml")),
    ("database", include_str!("../zh/database.toml")),
    ("demo", include_str!("../zh/demo.toml")),
    ("hosts", include_str!("../zh/hosts.toml")),
    ("releases", include_str!("../zh/releases.toml")),
    ("rollouts", include_str!("../zh/rollouts.toml")),
    ("steps", include_str!("../zh/steps.toml")),
];

/// One file of the message catalogue.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CatalogueFile {
    /// Texts that appear literally in the source.
    pub texts: BTreeMap<String, Translation>,
    /// Texts that only arise when other texts are concatenated.
    pub composed: BTreeMap<String, Translation>,
}

/// A catalogue entry: the Chinese text, or a mark that there is none.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Translation {
    Chinese(String),
    /// `false`: the text is not user-facing.
    None(bool),
}

/// How a placeholder's value is treated in translation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlaceholderKind {
    /// `{host}`: a value that is copied verbatim.
    Verbatim,
    /// `{#count}`: a number, copied verbatim.
    Number,
    /// `{+why}`: nested text, which is translated recursively.
    Nested,
    /// `{_}`: an ending or a word that only English needs.
    Grammar,
}

/// Literal text, or a placeholder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplateSegment {
    Literal(String),
    /// A placeholder, with its name.
    Placeholder(PlaceholderKind, String),
}

/// Splits a template, or a `format!` string, at its braces.
pub fn parse_template(template: &str) -> Vec<TemplateSegment> {
    let mut segments = Vec::new();
    let mut chars = template.chars().peekable();
    while let Some(ch) = chars.next() {
        let is_doubled = matches!(ch, '{' | '}') && chars.next_if_eq(&ch).is_some();
        if ch == '{' && !is_doubled {
            let kind = match chars.next_if(|mark| matches!(mark, '#' | '+' | '_')) {
                Some('#') => PlaceholderKind::Number,
                Some('+') => PlaceholderKind::Nested,
                Some(_) => PlaceholderKind::Grammar,
                None => PlaceholderKind::Verbatim,
            };
            segments.push(TemplateSegment::Placeholder(
                kind,
                chars.by_ref().take_while(|it| *it != '}').collect(),
            ));
        } else if let Some(TemplateSegment::Literal(last)) = segments.last_mut() {
            last.push(ch);
        } else {
            segments.push(TemplateSegment::Literal(ch.to_string()));
        }
    }
    segments
}

/// A text in both languages.
#[derive(Debug)]
pub(crate) struct Template {
    pub(crate) english: Vec<TemplateSegment>,
    pub(crate) chinese: Vec<TemplateSegment>,
    /// The length of its literal text without spaces: how much of a text it explains.
    pub(crate) weight: usize,
    /// Its word in lower case, if it has just one beside a connective.
    only_word: Option<String>,
}

impl Template {
    fn literals(&self) -> impl Iterator<Item = &str> {
        self.english.iter().filter_map(|segment| match segment {
            TemplateSegment::Literal(literal) => Some(literal.as_str()),
            TemplateSegment::Placeholder(..) => None,
        })
    }

    /// Its longest word that is not adjacent to a placeholder: every text formatted from the
    /// template contains this word.
    fn index_word(&self) -> String {
        let parts = self.english.iter().map(|segment| match segment {
            TemplateSegment::Literal(literal) => literal.as_str(),
            TemplateSegment::Placeholder(..) => "§",
        });
        let text = parts.collect::<String>().to_ascii_lowercase();
        let words = text.split(|letter: char| !letter.is_ascii_alphabetic() && letter != '§');
        let words = words.filter(|word| !word.contains('§'));
        words.max_by_key(|word| word.len()).unwrap_or_default().to_owned()
    }
}

/// A name next to one of these words can look like a phrase: the cluster `up` in `up to 2.00.8`.
const CONNECTIVES: [&str; 9] = ["and", "at", "by", "for", "in", "is", "of", "on", "to"];

/// The one word of a text, apart from a connective.
fn only_word(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"-_".contains(it));
    match words.filter(|it| !it.is_empty()).collect::<Vec<_>>()[..] {
        [word] => Some(word.to_owned()),
        [word, other] | [other, word] if CONNECTIVES.contains(&other) => Some(word.to_owned()),
        _ => None,
    }
}

thread_local! {
    /// The names of this site that are also words of the catalogue, in lower case.
    static NAMES: RefCell<HashSet<String>> = RefCell::default();
}

/// Every word that is a template by itself, in lower case. Only a name among these could be
/// translated.
pub static LONE_WORDS: LazyLock<HashSet<String>> =
    LazyLock::new(|| TEMPLATES.values().flatten().filter_map(|it| it.only_word.clone()).collect());

pub(crate) fn keep_name(name: &str) {
    let name = name.to_ascii_lowercase();
    if LONE_WORDS.contains(&name) {
        NAMES.with_borrow_mut(|names| names.insert(name));
    }
}

/// Templates by their index words. Built on the first use of Chinese.
static TEMPLATES: LazyLock<HashMap<String, Vec<Template>>> = LazyLock::new(|| {
    let mut all: HashMap<String, Vec<Template>> = HashMap::new();
    // `tidy` rejects a file that does not parse.
    let files = FILES.iter().filter_map(|(_, text)| toml::from_str::<CatalogueFile>(text).ok());
    for (english, twin) in files.flat_map(|file| file.texts.into_iter().chain(file.composed)) {
        let Translation::Chinese(chinese) = twin else { continue };
        let mut template = Template {
            english: parse_template(&english),
            chinese: parse_template(&chinese),
            weight: 0,
            only_word: None,
        };
        template.weight = template.literals().map(|it| it.replace(' ', "").len()).sum();
        template.only_word = only_word(&template.literals().collect::<Vec<_>>().join(" "));
        all.entry(template.index_word()).or_default().push(template);
    }
    all
});

/// Returns the templates that parts of a text may have been formatted from, by descending
/// weight. The parser prefers the earlier of two templates that match equally well.
pub(crate) fn candidate_templates(text: &str) -> Vec<&'static Template> {
    let lowercase = text.to_ascii_lowercase();
    let mut words: Vec<&str> =
        lowercase.split(|it: char| !it.is_ascii_alphabetic()).chain([""]).collect();
    words.sort_unstable();
    words.dedup();

    let templates = words.into_iter().filter_map(|word| TEMPLATES.get(word)).flatten();
    let is_in_text = |literal: &str| lowercase.contains(&literal.to_ascii_lowercase());
    let mut candidates: Vec<&Template> =
        templates.filter(|it| it.literals().all(is_in_text)).collect();
    // A one-word template must not translate a name that happens to be that word.
    NAMES.with_borrow(|names| {
        candidates.retain(|it| it.only_word.as_ref().is_none_or(|word| !names.contains(word)));
    });
    candidates.sort_by_key(|it| Reverse(it.weight));
    candidates
}
