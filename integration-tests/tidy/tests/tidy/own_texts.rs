//! Our texts are for people: code that searches one breaks when it is reworded. Only the translator
//! and the readers of stored data in `legacy` may.

#![expect(clippy::wildcard_enum_match_arm, reason = "syn has dozens of kinds of each node")]

use std::collections::BTreeSet;

use syn::{
    Block, Expr, ExprCall, ExprMethodCall, FnArg, ImplItemFn, ItemFn, Lit, Member, Pat, Signature,
    visit::{self, Visit},
};

use crate::{
    legacy::{is_legacy, sources_in},
    product_part,
};

/// Fields and variables of these names hold our texts.
const TEXTS: [&str; 7] = ["evidence", "remedy", "note", "summary", "detail", "why", "message"];

/// The same only for fields.
const TEXT_FIELDS: [&str; 5] = ["subject", "command", "effect", "urgency", "serves"];

const SEARCHES: [&str; 10] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split",
    "split_once",
    "rsplit_once",
    "find",
    "rfind",
];

/// These look for one text in another only to print it once, whatever its words are.
const DEDUPLICATORS: [&str; 4] =
    ["merged_remedies", "is_shown_above", "prefix_address", "render_unreachable"];

/// These read the errors of tonic and clap, and the name of the vendor's zip.
const FOREIGN_READERS: [&str; 3] = ["too_large", "to_usage_error", "parse_name"];

/// The field or variable that an expression is a view of, and whether it is a field.
fn origin(expression: &Expr) -> Option<(String, bool)> {
    const VIEWS: [&str; 8] = [
        "as_str",
        "as_ref",
        "as_deref",
        "unwrap_or_default",
        "clone",
        "to_string",
        "trim",
        "to_lowercase",
    ];
    match expression {
        Expr::Field(it) => match &it.member {
            Member::Named(name) => Some((name.to_string(), true)),
            Member::Unnamed(_) => None,
        },
        Expr::Path(it) => Some((it.path.get_ident()?.to_string(), false)),
        Expr::Reference(it) => origin(&it.expr),
        Expr::Try(it) => origin(&it.expr),
        Expr::MethodCall(it) if VIEWS.iter().any(|view| it.method == view) => origin(&it.receiver),
        _ => None,
    }
}

fn is_our_text(expression: &Expr) -> bool {
    origin(expression).is_some_and(|(name, is_field)| {
        TEXTS.contains(&&*name) || is_field && TEXT_FIELDS.contains(&&*name)
    })
}

/// Finds the functions that search a text of ours, by themselves or through a helper.
#[derive(Default)]
struct Searches {
    function: String,
    /// Those of `function`, without `self`.
    parameters: Vec<String>,
    direct: BTreeSet<String>,
    /// Functions that search a parameter, with its position.
    helpers: BTreeSet<(String, usize)>,
    /// Each call that passes on a text: the caller, and the callee with the argument's position.
    calls: Vec<(String, (String, usize))>,
}

impl Searches {
    fn visit_function(&mut self, signature: &Signature, body: &Block) {
        let name = |argument: &FnArg| match argument {
            FnArg::Typed(it) => match &*it.pat {
                Pat::Ident(it) => Some(it.ident.to_string()),
                _ => Some(String::new()),
            },
            FnArg::Receiver(_) => None,
        };
        self.function = signature.ident.to_string();
        self.parameters = signature.inputs.iter().filter_map(name).collect();
        self.visit_block(body);
    }

    fn add_call<'a>(&mut self, callee: &str, arguments: impl Iterator<Item = &'a Expr>) {
        for (position, _) in arguments.enumerate().filter(|(_, it)| is_our_text(it)) {
            self.calls.push((self.function.clone(), (callee.to_owned(), position)));
        }
    }

    fn offenders(mut self) -> BTreeSet<String> {
        let is_allowed =
            |name: &String| DEDUPLICATORS.contains(&&**name) || FOREIGN_READERS.contains(&&**name);
        self.helpers.retain(|(name, _)| !is_allowed(name));
        let callers = self.calls.into_iter().filter(|(_, callee)| self.helpers.contains(callee));
        let callers = callers.map(|(caller, (helper, _))| format!("{caller}, through {helper}"));
        self.direct.into_iter().filter(|it| !is_allowed(it)).chain(callers).collect()
    }
}

impl Visit<'_> for Searches {
    fn visit_item_fn(&mut self, item: &ItemFn) {
        self.visit_function(&item.sig, &item.block);
    }

    fn visit_impl_item_fn(&mut self, item: &ImplItemFn) {
        self.visit_function(&item.sig, &item.block);
    }

    fn visit_expr_call(&mut self, call: &ExprCall) {
        if let Expr::Path(callee) = &*call.func
            && let Some(name) = callee.path.segments.last()
        {
            self.add_call(&name.ident.to_string(), call.args.iter());
        }
        visit::visit_expr_call(self, call);
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        // Layout looks for single characters.
        let is_layout =
            matches!(call.args.first(), Some(Expr::Lit(it)) if matches!(it.lit, Lit::Char(_)));
        if SEARCHES.iter().any(|it| call.method == it) && !is_layout {
            if is_our_text(&call.receiver) {
                self.direct.insert(self.function.clone());
            } else if let Some((name, false)) = origin(&call.receiver)
                && let Some(position) = self.parameters.iter().position(|it| *it == name)
            {
                self.helpers.insert((self.function.clone(), position));
            }
        }
        self.add_call(&call.method.to_string(), call.args.iter());
        visit::visit_expr_method_call(self, call);
    }
}

fn offenders<'a>(sources: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let mut searches = Searches::default();
    for source in sources {
        searches.visit_file(&syn::parse_file(source).expect("it is Rust"));
    }
    searches.offenders()
}

#[test]
fn a_search_is_found_also_through_a_helper() {
    let helper = "fn has_word(code: Code, text: &str) -> bool { text.contains(WORD) }";
    for (source, expected) in [
        ("fn f() { it.remedy.as_str().starts_with(command) }", &["f"][..]),
        ("fn f() { a::has_word(code, &why.remedy) }", &["f, through has_word"]),
        ("fn f() { has_word(code, &path) || why.remedy.contains('`') }", &[]),
    ] {
        assert_eq!(Vec::from_iter(offenders([source, helper])), expected, "{source}");
    }
}

#[test]
fn no_code_searches_a_text_of_ours() {
    let sources = sources_in(&["agent/core", "coordinator", "proto/types"]);
    let sources = sources.iter().filter(|(path, _)| !is_legacy(path));
    let found = offenders(sources.map(|(_, text)| product_part(text)));
    assert!(found.is_empty(), "give the fact a field: {found:#?}");
}

/// The phrase of two or more words that a line of code looks for.
fn matched_phrase(line: &str) -> Option<&str> {
    let tests = [
        "contains(",
        "_with(",
        "strip_prefix(",
        "strip_suffix(",
        "split_once(",
        "find(",
        "== ",
        "!= ",
    ];
    let mut literals =
        tests.iter().filter_map(|test| line.split_once(&format!("{test}\""))?.1.split('"').next());
    literals.find(|it| it.split(' ').filter(|word| word.contains(char::is_alphabetic)).count() > 1)
}

/// Those of tonic, hyper, the kernel and the standard library.
const FOREIGN_PHRASES: [&str; 5] = [
    "proxy authorization required",
    "too large: ",
    "/32 host LOCAL",
    "valid UTF-8",
    "No space left on device",
];

/// These crates never talk to DolphinDB, so any other phrase that they look for is ours.
#[test]
fn only_legacy_code_matches_on_our_own_english_messages() {
    assert_eq!(matched_phrase(r#"if why.contains("is too old") {"#), Some("is too old"));
    let mut found = Vec::new();
    for (path, text) in sources_in(&["agent/core", "coordinator", "proto/types"]) {
        let phrases = product_part(&text).lines().filter_map(matched_phrase);
        found.extend(
            phrases
                .filter(|it| !is_legacy(&path) && !FOREIGN_PHRASES.contains(it))
                .map(|it| format!("{}: {it}", path.display())),
        );
    }
    assert!(found.is_empty(), "use a type, or move it to `legacy`: {found:#?}");
}
