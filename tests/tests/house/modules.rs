//! Reads a crate's modules from its sources: the types they define and the modules they use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use proc_macro2::{TokenStream, TokenTree};
use quote::ToTokens;
use syn::{Attribute, Item, UseTree};

/// A module's path from the crate root. Empty for the root module.
type ModulePath = Vec<String>;

/// A module without its tests.
#[derive(Default)]
struct Module {
    types: Vec<String>,
    /// Imported names, and the path each stands for.
    imports: BTreeMap<String, Vec<String>>,
    /// The paths of glob imports.
    globs: Vec<Vec<String>>,
    /// Paths in the module's code, as written.
    paths: BTreeSet<Vec<String>>,
}

/// The modules of a crate without its tests.
#[derive(Default)]
pub struct Crate {
    modules: BTreeMap<ModulePath, Module>,
}

impl Crate {
    /// Reads a crate from its root file, `src/lib.rs` or `src/main.rs`.
    pub fn read(root: &Path) -> Self {
        let mut read = Self::default();
        let dir = root.parent().expect("a file has a parent directory").to_owned();
        read.file(root, dir, Vec::new());
        read
    }

    fn file(&mut self, file: &Path, children: PathBuf, module: ModulePath) {
        let text = fs::read_to_string(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        let parsed = syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        self.items(parsed.items, children, module);
    }

    fn items(&mut self, items: Vec<Item>, children: PathBuf, path: ModulePath) {
        let mut module = Module::default();
        for item in items {
            if attributes(&item).iter().any(is_test) {
                continue;
            }
            match item {
                Item::Mod(inner) => {
                    let name = inner.ident.to_string();
                    let child: ModulePath = path.iter().cloned().chain([name.clone()]).collect();
                    match inner.content {
                        Some((_, items)) => self.items(items, children.join(&name), child),
                        None => self.file(&children.join(format!("{name}.rs")), children.join(&name), child),
                    }
                }
                Item::Use(import) => module.import(Vec::new(), &import.tree),
                item => {
                    module.types.extend(type_name(&item));
                    find_paths(item.into_token_stream(), &mut module.paths);
                }
            }
        }
        self.modules.insert(path, module);
    }

    /// Maps each type name that is defined more than once to the modules that define it.
    pub fn repeated_types(&self) -> BTreeMap<&str, Vec<String>> {
        let mut found: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (path, module) in &self.modules {
            for name in &module.types {
                found.entry(name).or_default().push(path.join("::"));
            }
        }
        found.retain(|_, modules| modules.len() > 1);
        found
    }

    /// Groups of sibling modules that depend on each other, directly or through others.
    ///
    /// A module depends on a sibling if it or one of its submodules refers to an item in the sibling or its submodules.
    /// Names that a parent re-exports are resolved to the module that defines them.
    pub fn cycles(&self) -> Vec<Vec<String>> {
        let mut uses: BTreeMap<ModulePath, BTreeSet<ModulePath>> = BTreeMap::new();
        for (path, module) in &self.modules {
            let named = module.imports.values().chain(&module.globs).chain(&module.paths);
            for target in named.filter_map(|named| self.resolve(path, named, 0)) {
                let shared = path.iter().zip(&target).take_while(|(a, b)| a == b).count();
                if shared < path.len() && shared < target.len() {
                    uses.entry(path[..=shared].to_vec()).or_default().insert(target[..=shared].to_vec());
                }
            }
        }
        let mut cycles = BTreeSet::new();
        for start in uses.keys() {
            let reached = reachable(&uses, start);
            let cycle: Vec<_> = reached.iter().filter(|m| reachable(&uses, m).contains(start)).collect();
            if !cycle.is_empty() {
                cycles.insert(cycle.into_iter().map(|module| module.join("::")).collect::<Vec<_>>());
            }
        }
        cycles.into_iter().collect()
    }

    /// Resolves the path `named` in `module` to the module that defines it. `None` for items of other crates.
    fn resolve(&self, module: &[String], named: &[String], depth: usize) -> Option<ModulePath> {
        let (first, rest) = named.split_first()?;
        if depth > 16 {
            return None;
        }
        match first.as_str() {
            "crate" => self.descend(Vec::new(), rest, depth),
            "self" => self.descend(module.to_vec(), rest, depth),
            "super" => {
                let parent = module.split_last()?.1;
                match rest.first().is_some_and(|next| next == "super") {
                    true => self.resolve(parent, rest, depth + 1),
                    false => self.descend(parent.to_vec(), rest, depth),
                }
            }
            name => {
                let child: ModulePath = module.iter().cloned().chain([name.to_owned()]).collect();
                if self.modules.contains_key(&child) {
                    return self.descend(child, rest, depth);
                }
                let import = self.modules.get(module)?.imports.get(name)?;
                (import != named).then(|| self.resolve(module, &[import, rest].concat(), depth + 1))?
            }
        }
    }

    /// Resolves `rest` relative to `module`, following imports and re-exports.
    fn descend(&self, mut module: ModulePath, rest: &[String], depth: usize) -> Option<ModulePath> {
        for (at, name) in rest.iter().enumerate() {
            let child: ModulePath = module.iter().cloned().chain([name.clone()]).collect();
            if self.modules.contains_key(&child) {
                module = child;
                continue;
            }
            let here = self.modules.get(&module)?;
            if here.types.contains(name) {
                break;
            }
            if let Some(import) = here.imports.get(name) {
                return self.resolve(&module, &[import, &rest[at + 1..]].concat(), depth + 1);
            }
            break;
        }
        Some(module)
    }
}

impl Module {
    fn import(&mut self, mut prefix: Vec<String>, tree: &UseTree) {
        match tree {
            UseTree::Path(path) => {
                prefix.push(path.ident.to_string());
                self.import(prefix, &path.tree);
            }
            UseTree::Name(name) if name.ident == "self" => {
                let module = prefix.last().cloned().unwrap_or_default();
                self.imports.insert(module, prefix);
            }
            UseTree::Name(name) => {
                prefix.push(name.ident.to_string());
                self.imports.insert(name.ident.to_string(), prefix);
            }
            UseTree::Rename(rename) => {
                prefix.push(rename.ident.to_string());
                self.imports.insert(rename.rename.to_string(), prefix);
            }
            UseTree::Glob(_) => self.globs.push(prefix),
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.import(prefix.clone(), tree);
                }
            }
        }
    }
}

fn reachable(uses: &BTreeMap<ModulePath, BTreeSet<ModulePath>>, start: &ModulePath) -> BTreeSet<ModulePath> {
    let mut reached = BTreeSet::new();
    let mut left = vec![start];
    while let Some(module) = left.pop() {
        for next in uses.get(module).into_iter().flatten() {
            if reached.insert(next.clone()) {
                left.push(next);
            }
        }
    }
    reached
}

fn type_name(item: &Item) -> Option<String> {
    match item {
        Item::Struct(item) => Some(item.ident.to_string()),
        Item::Enum(item) => Some(item.ident.to_string()),
        Item::Trait(item) => Some(item.ident.to_string()),
        Item::Type(item) => Some(item.ident.to_string()),
        _ => None,
    }
}

fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Trait(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

fn is_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg") && attribute.to_token_stream().to_string().contains("test")
}

/// Collects paths such as `a::b::c`, including those in macro arguments.
fn find_paths(tokens: TokenStream, found: &mut BTreeSet<Vec<String>>) {
    let mut path: Vec<String> = Vec::new();
    let mut colons = 0;
    for token in tokens {
        match token {
            TokenTree::Punct(punct) if punct.as_char() == ':' && !path.is_empty() => colons += 1,
            TokenTree::Ident(ident) if colons == 2 || path.is_empty() => {
                path.push(ident.to_string());
                colons = 0;
            }
            other => {
                if path.len() > 1 {
                    found.insert(std::mem::take(&mut path));
                }
                path.clear();
                colons = 0;
                match other {
                    TokenTree::Ident(ident) => path.push(ident.to_string()),
                    TokenTree::Group(group) => find_paths(group.stream(), found),
                    _ => {}
                }
            }
        }
    }
    if path.len() > 1 {
        found.insert(path);
    }
}
