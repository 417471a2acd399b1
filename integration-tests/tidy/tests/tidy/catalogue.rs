//! The catalogue has each text of the product and no other, and the Chinese pages keep up with the English ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use grayfin_language::{
    Language,
    catalogue::{
        CatalogueFile, FILES, PlaceholderKind, TemplateSegment, Translation, parse_template,
    },
};
use grayfin_types::Code;
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{every_source, is_for_tests, is_within, root};

const FOR_PEOPLE: [&str; 4] = ["agent", "coordinator", "proto", "integration-tests/labs/src/demo"];

/// What these say is read by programs, or by Grayfin's developers.
const IN_ENGLISH: [&str; 8] = [
    "agent/src/doctor/mask.rs",
    "agent/src/doctor/mod.rs",
    "agent/src/doctor/rows.rs",
    "coordinator/src/metrics.rs",
    "coordinator/src/metrics",
    "proto/language",
    "integration-tests/labs/src/demo/controls.rs",
    "integration-tests/labs/src/demo/site.rs",
];

/// The same for what is given to these.
const FOR_DEVELOPERS: [&str; 14] = [
    "ensure",
    "assert",
    "debug",
    "debug_assert",
    "debug_span",
    "error",
    "expect",
    "include_str",
    "info",
    "info_span",
    "panic",
    "trace",
    "unreachable",
    "warn",
];

/// Collects the texts of a source, but for those of tests, logs and attributes other than `#[error]`.
fn literals(tokens: TokenStream, found: &mut Vec<String>) {
    let is =
        |token: &TokenTree, letter| matches!(token, TokenTree::Punct(it) if it.as_char() == letter);
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        match token {
            _ if is(&token, '#') => {
                tokens.next_if(|it| is(it, '!'));
                let is_attribute = |it: &TokenTree| matches!(it, TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket);
                let Some(TokenTree::Group(group)) = tokens.next_if(is_attribute) else { continue };
                let attribute = group.stream().to_string().replace(' ', "");
                if attribute.starts_with("error(") {
                    group.stream().into_iter().skip(1).for_each(|it| literals(it.into(), found));
                } else if attribute == "cfg(test)" {
                    tokens.find(|it| is(it, ';') || matches!(it, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace));
                }
            }
            TokenTree::Ident(name) if FOR_DEVELOPERS.iter().any(|it| name == it) => {
                if tokens.next_if(|it| is(it, '!')).is_some() || name == "expect" {
                    tokens.next_if(|it| matches!(it, TokenTree::Group(_)));
                }
            }
            TokenTree::Group(group) => literals(group.stream(), found),
            TokenTree::Literal(literal) => {
                if let syn::Lit::Str(text) = syn::Lit::new(literal) {
                    found.push(text.value());
                }
            }
            TokenTree::Ident(_) | TokenTree::Punct(_) => {}
        }
    }
}

/// Returns a line without what the reader of the catalogue takes off its ends.
fn bare(line: &str) -> &str {
    let marks = [',', ';', ':', '.'];
    let line = line.trim_matches(' ');
    let line = line.strip_prefix(marks).filter(|rest| rest.starts_with(' ')).unwrap_or(line);
    let line = line.strip_suffix(marks).unwrap_or(line).trim_matches(' ');
    let inside = line.strip_prefix('(').and_then(|it| it.strip_suffix(')'));
    inside.filter(|it| !it.contains(['(', ')'])).unwrap_or(line)
}

/// Returns a template without the names of its facts, and without the capital of a sentence.
fn shape(template: &str) -> String {
    let parts = parse_template(template).into_iter().map(|piece| match piece {
        TemplateSegment::Literal(letters) => letters,
        TemplateSegment::Placeholder(..) => "§".to_owned(),
    });
    let mut shape: String = parts.collect();
    if shape
        .get(1..)
        .is_some_and(|rest| rest.starts_with(|it: char| it.is_lowercase() || it == ' '))
    {
        shape.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
    }
    shape
}

/// Tells whether there is a word beside something else. A word alone may as well be a name in a file.
fn is_prose(shape: &str) -> bool {
    let is_word = |word: &str| {
        let word = word.rsplit('(').next().unwrap_or(word);
        let word = word.strip_suffix([',', '.', ':', ';', '?', ')']).unwrap_or(word);
        word.len() >= 2 && word.chars().all(|it| it.is_ascii_alphabetic())
    };
    shape.contains(' ') && shape.split(' ').any(is_word)
}

/// Each line of a text of the product, by its shape, with where it stands.
fn texts() -> BTreeMap<String, String> {
    let mut all: Vec<(String, Vec<String>)> = Vec::new();
    for (path, text) in every_source() {
        let inside = path.strip_prefix(root()).expect("it is inside");
        let is_product = is_within(inside, FOR_PEOPLE);
        let is_source =
            inside.components().any(|it| it.as_os_str() == "src") && !is_for_tests(&path);
        if is_product && is_source && !is_within(inside, IN_ENGLISH) {
            let mut found = Vec::new();
            literals(text.parse().expect("it is Rust"), &mut found);
            all.push((inside.display().to_string(), found));
        }
    }
    let notes = "proto/types/src/releases.toml";
    let releases: toml::Table =
        include_str!("../../../../proto/types/src/releases.toml").parse().expect("it is TOML");
    let entries = releases["entry"].as_array().expect("it has entries").iter();
    let said = entries.flat_map(|it| ["what", "effect", "remedy", "topic"].map(|key| it.get(key)));
    all.push((notes.to_owned(), said.filter_map(|it| Some(it?.as_str()?.to_owned())).collect()));
    let mut by_shape = BTreeMap::new();
    for (place, found) in &all {
        for line in found.iter().flat_map(|text| text.split('\n')).map(bare) {
            by_shape.insert(shape(line), format!("{line:?} = \"\"  # {place}"));
        }
    }
    by_shape
}

fn files() -> Vec<(&'static str, CatalogueFile)> {
    let read = |name, text| toml::from_str(text).expect(name);
    FILES.iter().map(|(name, text)| (*name, read(name, text))).collect()
}

#[test]
fn the_catalogue_has_each_text_of_the_product_once_and_no_other() {
    let (texts, mut wrong, mut seen) = (texts(), Vec::new(), BTreeSet::new());
    assert!(texts.len() > 3_000, "only {} texts were found", texts.len());
    assert_eq!(fs::read_dir(root().join("proto/language/zh")).unwrap().count(), FILES.len());
    for (name, file) in files() {
        for english in file.texts.keys().filter(|it| !texts.contains_key(&shape(it))) {
            wrong.push(format!("no longer in the source: {english:?}  # {name}.toml"));
        }
        for english in file.texts.keys().chain(file.composed.keys()) {
            if !seen.insert(shape(english)) {
                wrong.push(format!("twice: {english:?}  # {name}.toml"));
            }
        }
    }
    let missing = texts.iter().filter(|(shape, _)| is_prose(shape) && !seen.contains(*shape));
    wrong.extend(missing.map(|(_, line)| format!("missing: {line}")));
    assert!(wrong.is_empty(), "in proto/language/zh:\n{}", wrong.join("\n"));
}

fn named(template: &str) -> BTreeSet<String> {
    let facts = parse_template(template).into_iter().filter_map(|piece| match piece {
        TemplateSegment::Placeholder(PlaceholderKind::Grammar, _) | TemplateSegment::Literal(_) => {
            None
        }
        TemplateSegment::Placeholder(_, name) => Some(name),
    });
    facts.collect()
}

fn quoted(text: &str) -> BTreeSet<String> {
    let each = text.split('`').skip(1).step_by(2);
    each.map(|it| it.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

/// Fills a template with a value of its own for each fact of the English one. A fact that follows another at once is
/// often empty, and is so here.
fn filled(template: &str, english: &[TemplateSegment], language: Language) -> String {
    let value = |wanted: &str| {
        let is_it = |it: &TemplateSegment| matches!(it, TemplateSegment::Placeholder(_, name) if name == wanted);
        let at = english.iter().position(is_it)?;
        Some(match english.get(at.saturating_sub(1)..=at)? {
            [.., TemplateSegment::Placeholder(PlaceholderKind::Grammar, _)] => "s".to_owned(),
            [TemplateSegment::Placeholder(..), _] => String::new(),
            [.., TemplateSegment::Placeholder(PlaceholderKind::Number, _)] => format!("7{at}"),
            [.., TemplateSegment::Placeholder(PlaceholderKind::Nested, _)] => {
                language.translate(&format!("{at}m 10s")).into_owned()
            }
            _ => format!("x{at}"),
        })
    };
    let fill = |piece| match piece {
        TemplateSegment::Literal(letters) => letters,
        TemplateSegment::Placeholder(_, name) => value(&name).unwrap_or_default(),
    };
    parse_template(template).into_iter().map(fill).collect()
}

/// Among all other templates, and beside other texts, each fact must come to its own place.
#[test]
fn each_translation_says_every_fact_and_command_and_is_found() {
    let plain = |text: &str| text.replace([' ', ',', ':', ';', '，', '：', '；'], "");
    let mut wrong = Vec::new();
    for (english, twin) in
        files().into_iter().flat_map(|it| it.1.texts.into_iter().chain(it.1.composed))
    {
        let chinese = match twin {
            Translation::Chinese(chinese) => chinese,
            Translation::None(says) if says => panic!("{english:?} is `true`"),
            Translation::None(_) => continue,
        };
        let names = named(&english);
        let text = filled(&english, &parse_template(&english), Language::English);
        let meant = filled(&chinese, &parse_template(&english), Language::Chinese);
        if names != named(&chinese) || names.contains("") || quoted(&text) != quoted(&meant) {
            wrong.push(format!("other facts or commands: {english:?} = {chinese:?}"));
        }
        let said = Language::Chinese.translate(&text);
        if plain(&said) != plain(&meant) {
            wrong.push(format!("{english:?} is said as {said:?}"));
        }
        let among = format!("12:00:01   86  db1: 9m 10s, {text}; a node is down (GF0207)");
        let among = plain(&Language::Chinese.translate(&among));
        if !among.starts_with("12000186db19分10秒") || !among.ends_with("（GF0207）") {
            wrong.push(format!("{english:?} takes its neighbours for facts: {among:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The English twin of a Chinese page; any other path stays as it is.
fn english_path(path: &str) -> String {
    path.replace("docs/zh/", "docs/").replace("README.zh.md", "README.md")
}

/// The pages that a page links to, each by its English twin.
fn linked_pages(path: &str, text: &str) -> BTreeSet<String> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    let resolve = |target: &str| {
        let file = root().join(path).with_file_name(target).canonicalize();
        english_path(&file.expect(target).to_string_lossy())
    };
    targets
        .filter(|target| target.contains(".md") && !target.contains("://"))
        .map(resolve)
        .collect()
}

#[test]
fn a_chinese_page_has_the_commands_and_links_of_its_twin() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    for code in Code::ALL {
        let title = format!("# {code}：{}\n", Language::Chinese.translate(code.title()));
        assert!(
            read(&format!("docs/zh/errors/{code}.md")).starts_with(&title),
            "its page must begin with {title}"
        );
    }
    let prose = |path: &str| read(path).split("```").step_by(2).collect::<String>();
    let mut paths = vec!["README.zh.md".to_owned(), "docs/zh".to_owned()];
    let mut missing = Vec::new();
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(root().join(&path)) {
            paths.extend(
                entries.map(|entry| format!("{path}/{}", entry.unwrap().file_name().display())),
            );
            continue;
        }
        let twin = english_path(&path);
        let english = prose(&twin);
        let chinese = prose(&path);
        let commands = &quoted(&english) - &quoted(&chinese);
        let mut links = &linked_pages(&twin, &english) - &linked_pages(&path, &chinese);
        links.retain(|link| !link.ends_with(&twin));
        if !commands.is_empty() || !links.is_empty() {
            missing.push(format!("{path} lacks {commands:?} {links:?}"));
        }
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
}
