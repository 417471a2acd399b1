//! No files of the product import each other in a cycle. A module and its own descendants may.
//!
//! A re-exported name counts for the file that defines it. Method calls are no imports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use proc_macro2::{TokenStream, TokenTree};
use syn::{Attribute, ItemMod, ItemUse, UseTree, visit::Visit};

use crate::root;

const CRATES: [&str; 7] = [
    "proto",
    "proto/types",
    "proto/language",
    "coordinator/core",
    "coordinator",
    "agent/core",
    "agent",
];

pub(crate) type ModulePath = Vec<String>;

/// What one file declares and names, without its tests.
#[derive(Default)]
struct Module {
    /// Its child files, each with its `#[path]`.
    children: Vec<(String, Option<String>)>,
    /// By the names that they bring into scope.
    imports: BTreeMap<String, ModulePath>,
    paths: Vec<ModulePath>,
}

impl Module {
    fn parse(source: &str) -> Self {
        let mut module = Self::default();
        module.visit_file(&syn::parse_file(source).expect("it is Rust"));
        module
    }

    fn add_import(&mut self, mut path: ModulePath, tree: &UseTree) {
        let (ident, rename) = match tree {
            UseTree::Path(it) => {
                path.push(it.ident.to_string());
                return self.add_import(path, &it.tree);
            }
            UseTree::Group(it) => {
                return it.items.iter().for_each(|it| self.add_import(path.clone(), it));
            }
            UseTree::Glob(_) => return self.paths.push(path),
            UseTree::Name(it) => (&it.ident, None),
            UseTree::Rename(it) => (&it.ident, Some(it.rename.to_string())),
        };
        path.extend((ident != "self").then(|| ident.to_string()));
        self.imports
            .extend(rename.or_else(|| path.last().cloned()).map(|name| (name, path.clone())));
        self.paths.push(path);
    }

    /// Finds paths in the arguments of a macro, and in attributes such as `#[serde(default = "a::b")]`.
    fn add_tokens(&mut self, tokens: &TokenStream) {
        let (mut path, mut colons) = (Vec::new(), 0);
        for token in tokens.clone() {
            let is_colon = matches!(&token, TokenTree::Punct(it) if it.as_char() == ':');
            if !is_colon && colons != 2 {
                self.add_path(std::mem::take(&mut path));
            }
            colons = if is_colon { colons + 1 } else { 0 };
            match token {
                TokenTree::Ident(it) => path.push(it.to_string()),
                TokenTree::Group(it) => self.add_tokens(&it.stream()),
                TokenTree::Literal(it) => {
                    self.add_path(
                        it.to_string().trim_matches('"').split("::").map(str::to_owned).collect(),
                    );
                }
                TokenTree::Punct(_) => {}
            }
        }
        self.add_path(path);
    }

    /// A single name is local, or was imported.
    fn add_path(&mut self, path: ModulePath) {
        if path.len() > 1 {
            self.paths.push(path);
        }
    }
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let mut lists = attributes.iter().filter_map(|it| it.meta.require_list().ok());
    lists.any(|it| it.path.is_ident("cfg") && it.tokens.to_string().contains("test"))
}

fn path_attribute(attribute: &Attribute) -> Option<String> {
    let pair = attribute.meta.require_name_value().ok().filter(|it| it.path.is_ident("path"))?;
    let syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. }) = &pair.value else {
        return None;
    };
    Some(text.value())
}

impl Visit<'_> for Module {
    fn visit_item_mod(&mut self, item: &ItemMod) {
        if item.content.is_none() && !is_test_only(&item.attrs) {
            self.children
                .push((item.ident.to_string(), item.attrs.iter().find_map(path_attribute)));
        }
    }

    fn visit_item_use(&mut self, item: &ItemUse) {
        if !is_test_only(&item.attrs) {
            self.add_import(Vec::new(), &item.tree);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.add_path(path.segments.iter().map(|it| it.ident.to_string()).collect());
        syn::visit::visit_path(self, path);
    }

    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        self.add_tokens(tokens);
    }
}

pub(crate) struct Crate(BTreeMap<ModulePath, Module>);

impl Crate {
    pub(crate) fn read(src: &Path) -> Self {
        let (mut modules, mut pending) = (BTreeMap::new(), vec![(Vec::new(), src.join("lib.rs"))]);
        while let Some((path, file)) = pending.pop() {
            let module = Module::parse(&fs::read_to_string(&file).expect("it is readable"));
            for (name, explicit) in &module.children {
                let child = [&path[..], std::slice::from_ref(name)].concat();
                let base = src.join(PathBuf::from_iter(&child));
                let usual = Some(base.join("mod.rs")).filter(|it| it.exists());
                let file = explicit.as_ref().map(|it| file.with_file_name(it)).or(usual);
                pending.push((child, file.unwrap_or_else(|| base.with_extension("rs"))));
            }
            modules.insert(path, module);
        }
        Self(modules)
    }

    /// The module that defines what `path` names in `scope`. For a name from another crate it is the last that imports it.
    fn resolve(&self, scope: &[String], path: &[String]) -> ModulePath {
        let Some((name, rest)) = path.split_first() else { return scope.to_vec() };
        let child = [scope, std::slice::from_ref(name)].concat();
        match name.as_str() {
            "crate" => self.resolve(&[], rest),
            "self" => self.resolve(scope, rest),
            "super" => self.resolve(&scope[..scope.len() - 1], rest),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest),
            _ => match self.0[scope].imports.get(name).filter(|it| it[0] != *name) {
                Some(import) => self.resolve(scope, &[import, rest].concat()),
                None => scope.to_vec(),
            },
        }
    }

    /// Each module, with the modules that it imports from.
    pub(crate) fn imports(&self) -> impl Iterator<Item = (&ModulePath, BTreeSet<ModulePath>)> {
        self.0.iter().map(|(own, module)| {
            (own, module.paths.iter().map(|path| self.resolve(own, path)).collect())
        })
    }

    /// The imports that are part of a cycle.
    fn cyclic_imports(&self) -> Vec<String> {
        let mut graph = BTreeMap::from_iter(self.imports());
        for (own, targets) in &mut graph {
            targets.retain(|it| !it.starts_with(own) && !own.starts_with(it));
        }
        let mut cyclic = Vec::new();
        for start in self.0.keys() {
            let (mut reached, mut pending) = (BTreeSet::new(), vec![start]);
            while let Some(next) = pending.pop() {
                pending.extend(graph[next].iter().filter(|it| reached.insert(*it)));
            }
            let importers = reached.into_iter().filter(|it| graph[it].contains(start));
            cyclic
                .extend(importers.map(|it| format!("{} uses {}", it.join("::"), start.join("::"))));
        }
        cyclic
    }
}

#[test]
fn a_cycle_is_found_however_it_is_written() {
    let cyclic_imports = |source: &str| {
        let files = [
            ("", "pub use a::A;"),
            ("a", "use crate::{b::{self, B}};"),
            ("b", source),
            ("b c", "use super::B;"),
        ];
        let parse = |(path, source): (&str, &str)| {
            (path.split_whitespace().map(str::to_owned).collect(), Module::parse(source))
        };
        Crate(files.map(parse).into()).cyclic_imports()
    };
    for source in [
        "use crate::a::A as Other;",
        "use crate::A;",
        "use super::a::*;",
        "fn f() { super::a::f() }",
        "fn f() { assert!(crate::a::f()) }",
        r#"struct B(#[serde(default = "crate::a::f")] u8);"#,
    ] {
        assert_eq!(cyclic_imports(source), ["b uses a", "a uses b"], "{source}");
    }
    for source in
        ["use c::C;", "#[cfg(test)] mod tests { use crate::A; }", "/// crate::a::A\nstruct B;"]
    {
        assert!(cyclic_imports(source).is_empty(), "{source}");
    }
}

#[test]
fn the_product_has_no_import_cycle() {
    let mut cyclic = Vec::new();
    for folder in CRATES {
        let modules = Crate::read(&root().join(folder).join("src"));
        assert!(modules.0.len() > 3, "the modules of {folder} were not found");
        cyclic.extend(modules.cyclic_imports().iter().map(|it| format!("{folder}: {it}")));
    }
    assert!(cyclic.is_empty(), "move what is shared further down:\n{}", cyclic.join("\n"));
}
