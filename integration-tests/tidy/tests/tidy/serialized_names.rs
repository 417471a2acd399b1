//! Pins every name that the product serializes: in stored files, on the wire and in JSON output.
//!
//! A field that is renamed without `serde(rename)` still compiles, and a stored value then reads as
//! its default. The snapshot has a line for each type. It names no Rust type and no file, so that
//! renaming and moving code never changes it: any change of it is a change of a format.

use std::fs;

use proc_macro2::{TokenStream, TokenTree};
use syn::{
    Attribute, Fields, ItemEnum, ItemStruct, LitStr, Macro, Token,
    ext::IdentExt,
    visit::{self, Visit},
};

use crate::{every_source, existing, is_for_tests, product_part, root};

const SNAPSHOT: &str = "integration-tests/tidy/tests/tidy/serialized_names.txt";

/// The arguments of `#[serde(…)]` that decide on names.
#[derive(Default)]
struct SerdeArgs {
    rename: Option<String>,
    rename_all: Option<String>,
    is_skipped: bool,
    /// The others, such as `tag=state`, `alias=old` and `flatten`.
    modifiers: Vec<String>,
}

impl SerdeArgs {
    fn parse(attributes: &[Attribute]) -> Self {
        let mut args = Self::default();
        for attribute in attributes.iter().filter(|it| it.path().is_ident("serde")) {
            let result = attribute.parse_nested_meta(|meta| {
                let key = meta.path.require_ident()?.to_string();
                let has_value = meta.input.peek(Token![=]);
                let value = has_value.then(|| meta.value()?.parse::<LitStr>()).transpose()?;
                match (key.as_str(), value.map(|it| it.value())) {
                    ("rename", value) => args.rename = value,
                    ("rename_all", value) => args.rename_all = value,
                    ("skip", _) => args.is_skipped = true,
                    ("tag" | "content" | "alias" | "rename_all_fields", Some(value)) => {
                        args.modifiers.push(format!("{key}={value}"));
                    }
                    ("flatten" | "untagged" | "transparent" | "other", _) => {
                        args.modifiers.push(key);
                    }
                    _ => {}
                }
                Ok(())
            });
            result.expect("each argument of `serde` is a word, or a word and a string");
        }
        args
    }

    /// The serialized name of a field or variant, and its modifiers.
    fn describe(&self, rust_name: &str, container: &Self) -> String {
        let default = || apply_case(rust_name, container.rename_all.as_deref());
        let name = self.rename.clone().unwrap_or_else(default);
        // A flattened field's own name is never written.
        let name = if self.modifiers.iter().any(|it| it == "flatten") { "_" } else { &name };
        format!("{name}{}", self.describe_modifiers())
    }

    fn describe_modifiers(&self) -> String {
        self.modifiers.iter().map(|it| format!("<{it}>")).collect()
    }
}

fn apply_case(name: &str, case: Option<&str>) -> String {
    let snake_case = || {
        let words = name.char_indices().flat_map(|(index, letter)| {
            let separator = (index > 0 && letter.is_uppercase()).then_some('_');
            separator.into_iter().chain(letter.to_lowercase())
        });
        String::from_iter(words)
    };
    match case {
        None => name.to_owned(),
        Some("lowercase") => name.to_lowercase(),
        Some("snake_case") => snake_case(),
        Some(other) => {
            assert_eq!(other, "kebab-case", "add this case here");
            snake_case().replace('_', "-")
        }
    }
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    let derives = attributes.iter().filter(|it| it.path().is_ident("derive"));
    let mut lists = derives.filter_map(|it| Some(it.meta.require_list().ok()?.tokens.to_string()));
    lists.any(|list| list.contains("Serialize") || list.contains("Deserialize"))
}

/// Empty for a unit or a tuple, which has no names.
fn describe_fields(fields: &Fields, container: &SerdeArgs) -> String {
    let names = Vec::from_iter(fields.iter().filter_map(|field| {
        let name = field.ident.as_ref()?.unraw().to_string();
        let args = SerdeArgs::parse(&field.attrs);
        (!args.is_skipped).then(|| args.describe(&name, container))
    }));
    if names.is_empty() { String::new() } else { format!("{{{}}}", names.join(" ")) }
}

/// The tokens of a macro's body, with those in brackets.
fn flatten_tokens(tokens: TokenStream) -> Vec<String> {
    let expand = |token| match token {
        TokenTree::Group(group) => flatten_tokens(group.stream()),
        TokenTree::Ident(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => {
            vec![token.to_string()]
        }
    };
    tokens.into_iter().flat_map(expand).collect()
}

/// The names in the body of a macro that defines some; `None` for any other macro.
fn macro_names(name: &str, tokens: TokenStream) -> Option<Vec<String>> {
    let is_string = |token: &str| token.starts_with('"');
    let select: &dyn Fn([&str; 3]) -> Option<String> = match name {
        "json" => &|[_, key, next]| (is_string(key) && next == ":").then(|| key.to_owned()),
        "open_enum" | "checks" | "codes" => &|[variant, sign, text]| {
            (variant != "doc" && sign == "=" && is_string(text)).then(|| text.to_owned())
        },
        "steps" => &|[variant, first, second]| {
            ([first, second] == ["=", ">"]).then(|| apply_case(variant, Some("snake_case")))
        },
        _ => return None,
    };

    // The empty token lets the first one be the middle of three.
    let tokens = [vec![String::new()], flatten_tokens(tokens)].concat();
    let names = tokens.array_windows().filter_map(|it| select(it.each_ref().map(String::as_str)));
    Some(names.map(|name| name.trim_matches('"').to_owned()).collect())
}

/// The snapshot's lines for one file, each with the Rust item that it describes.
#[derive(Default)]
struct Collector {
    lines: Vec<(String, String)>,
}

impl Visit<'_> for Collector {
    fn visit_item_struct(&mut self, item: &ItemStruct) {
        if !derives_serde(&item.attrs) {
            return;
        }
        let args = SerdeArgs::parse(&item.attrs);
        let fields = describe_fields(&item.fields, &args);
        if !fields.is_empty() {
            let line = format!("struct{} {fields}", args.describe_modifiers());
            self.lines.push((line, item.ident.to_string()));
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        if !derives_serde(&item.attrs) {
            return;
        }
        let enum_args = SerdeArgs::parse(&item.attrs);
        let variants = Vec::from_iter(item.variants.iter().filter_map(|variant| {
            let args = SerdeArgs::parse(&variant.attrs);
            let name = args.describe(&variant.ident.to_string(), &enum_args);
            (!args.is_skipped).then(|| name + &describe_fields(&variant.fields, &args))
        }));
        let line = format!("enum{} {}", enum_args.describe_modifiers(), variants.join(" "));
        self.lines.push((line, item.ident.to_string()));
    }

    fn visit_macro(&mut self, call: &Macro) {
        let name = call.path.segments.last().map(|it| it.ident.to_string()).unwrap_or_default();
        let names = macro_names(&name, call.tokens.clone()).filter(|it| !it.is_empty());
        self.lines.extend(names.map(|it| (format!("{name} {}", it.join(" ")), format!("{name}!"))));
        visit::visit_macro(self, call);
    }
}

fn collect_lines(source: &str) -> Vec<(String, String)> {
    let mut collector = Collector::default();
    collector.visit_file(&syn::parse_file(source).expect("it is Rust"));
    collector.lines
}

#[test]
fn no_serialized_name_changes_unnoticed() {
    let product = ["agent", "coordinator", "proto"].map(existing);
    let mut current = Vec::new();
    for (path, source) in every_source() {
        if product.iter().any(|it| path.starts_with(it)) && !is_for_tests(&path) {
            let lines = collect_lines(product_part(&source)).into_iter();
            current.extend(lines.map(|(line, item)| (line, format!("{item}, {}", path.display()))));
        }
    }
    current.sort();
    assert!(current.len() > 300, "only {} types found", current.len());

    let snapshot = root().join(SNAPSHOT);
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        let text = String::from_iter(current.iter().map(|(line, _)| format!("{line}\n")));
        fs::write(&snapshot, text).expect("it is writable");
    }

    let mut differences = Vec::new();
    for pinned in fs::read_to_string(snapshot).expect("it is readable").lines() {
        match current.iter().position(|(line, _)| line == pinned) {
            Some(index) => drop(current.remove(index)),
            None => differences.push(format!("- {pinned}")),
        }
    }
    differences.extend(current.iter().map(|(line, item)| format!("+ {line}\n  ({item})")));
    assert!(
        differences.is_empty(),
        "serialized names differ from {SNAPSHOT}:\n{}\n\nKeep a released name with `serde(rename)`. \
         For a new one see docs/develop/adding.md, and run this test with UPDATE_EXPECT=1.",
        differences.join("\n")
    );
}

#[test]
fn a_renamed_field_changes_its_line_unless_serde_keeps_the_name() {
    let line = |item: &str| collect_lines(&format!("#[derive(Serialize)] {item}")).remove(0).0;
    let pinned = line("struct Lock { forgotten: bool }");
    assert_ne!(line("struct Lock { is_forgotten: bool }"), pinned);
    assert_eq!(line(r#"struct Other { #[serde(rename = "forgotten")] is_lost: bool }"#), pinned);

    let commands = r#"#[serde(rename_all = "snake_case", tag = "what")]
        enum Cmd { OpenLock { r#for: u8 }, #[serde(rename = "go", alias = "permit")] Permit }"#;
    assert_eq!(line(commands), "enum<tag=what> open_lock{for} go<alias=permit>");
}
