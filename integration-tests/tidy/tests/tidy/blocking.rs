//! No async code of the running programs waits for a disk. Clippy can only forbid a call everywhere.
//!
//! This sees calls that block by their names, and functions of the same file that make one. What it cannot see, debug builds
//! notice at the door to the files (`agent/src/threads.rs`).

use std::collections::BTreeSet;

use syn::{
    Expr, ExprAsync, ExprCall, ExprMethodCall, ImplItemFn, ItemFn, Signature,
    visit::{self, Visit},
};

use crate::{every_source, is_for_tests, is_within, product_part, root};

/// Where async code may block, and why.
const MAY_BLOCK: [(&str, &str); 8] = [
    ("agent/src/steps", "a step has a thread of its own between its waits"),
    ("agent/src/process", "it reads /proc, and is called by steps"),
    ("agent/src/cli", "a command that a person has typed holds up nobody else"),
    ("agent/src/doctor", "the same"),
    ("agent/src/joining", "the same"),
    ("agent/src/terminal.rs", "the same"),
    ("coordinator/src/cli", "the same"),
    ("coordinator/src/serve.rs", "nothing is served before it has read its files"),
];

/// What is given to these runs on a thread that may block.
const ELSEWHERE: [&str; 4] =
    ["spawn_blocking", "run_blocking", "probe_files", "with_store_blocking"];

const METHODS: [&str; 13] = [
    "canonicalize",
    "exists",
    "is_directory",
    "is_regular_file",
    "entry_exists",
    "stat",
    "read_dir",
    "realpath",
    "recv_timeout",
    "symlink_metadata",
    "sync_all",
    "sync_data",
    "try_exists",
];

#[derive(Default)]
struct Reader {
    /// Functions of the file that block.
    blocking: BTreeSet<String>,
    function: String,
    is_async: bool,
    found: BTreeSet<String>,
}

impl Reader {
    fn within(&mut self, signature: &Signature, body: &syn::Block) {
        let outer = (self.function.clone(), self.is_async);
        (self.function, self.is_async) =
            (signature.ident.to_string(), signature.asyncness.is_some());
        self.visit_block(body);
        (self.function, self.is_async) = outer;
    }

    fn blocks(&mut self, call: &str) {
        if self.is_async {
            self.found.insert(format!("{call} in {}", self.function));
        } else {
            self.blocking.insert(self.function.clone());
        }
    }
}

impl Visit<'_> for Reader {
    fn visit_item_fn(&mut self, function: &ItemFn) {
        self.within(&function.sig, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &ImplItemFn) {
        self.within(&function.sig, &function.block);
    }

    fn visit_expr_async(&mut self, block: &ExprAsync) {
        let outer = std::mem::replace(&mut self.is_async, true);
        visit::visit_expr_async(self, block);
        self.is_async = outer;
    }

    fn visit_expr_call(&mut self, call: &ExprCall) {
        if let Expr::Path(path) = &*call.func {
            let names: Vec<String> =
                path.path.segments.iter().map(|it| it.ident.to_string()).collect();
            match names.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
                [.., name] if ELSEWHERE.contains(name) => return,
                ["tokio", ..] => {}
                [.., "fs" | "File" | "OpenOptions", _] => self.blocks(&names.join("::")),
                [name] | ["Self", name] if self.blocking.contains(*name) => self.blocks(name),
                _ => {}
            }
        }
        visit::visit_expr_call(self, call);
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        let name = call.method.to_string();
        if ELSEWHERE.contains(&name.as_str()) {
            return;
        }
        let is_own = matches!(&*call.receiver, Expr::Path(it) if it.path.is_ident("self"));
        if METHODS.contains(&name.as_str()) || is_own && self.blocking.contains(&name) {
            self.blocks(&name);
        }
        visit::visit_expr_method_call(self, call);
    }
}

fn blocking_calls(source: &str) -> BTreeSet<String> {
    let (file, mut reader) = (syn::parse_file(source).expect("it compiles"), Reader::default());
    loop {
        let known = reader.blocking.len();
        reader.visit_file(&file);
        if reader.blocking.len() == known {
            return reader.found;
        }
    }
}

#[test]
fn async_code_does_not_wait_for_a_disk() {
    let sample = "
        async fn direct() { std::fs::read(a); tokio::fs::read(a).await; }
        async fn by_another() { middle(); }
        fn middle() { last() }
        fn last() { a.is_directory(); }
        fn spawns() { spawn(async { File::open(a) }); }
        async fn fine() { spawn_blocking(|| middle()).await; }";
    let expected = ["File::open in spawns", "middle in by_another", "std::fs::read in direct"];
    assert_eq!(Vec::from_iter(blocking_calls(sample)), expected);

    let mut found = Vec::new();
    for (path, text) in every_source() {
        let path = path.strip_prefix(root()).expect("it was found there");
        let serves = is_within(path, ["agent/src", "coordinator/src", "proto/src"]);
        if serves && !is_for_tests(path) && !is_within(path, MAY_BLOCK.map(|(part, _)| part)) {
            let calls = blocking_calls(product_part(&text)).into_iter();
            found.extend(calls.map(|call| format!("{}: {call}", path.display())));
        }
    }
    assert!(found.is_empty(), "do these in `spawn_blocking`: {found:#?}");
}
