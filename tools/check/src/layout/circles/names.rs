//! [`Names`] follows a path through the re-exports of a crate's root to a top-level module.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The keywords that precede the name of an item.
const ITEMS: [&str; 8] = ["const", "enum", "fn", "mod", "static", "struct", "trait", "type"];

/// The number of imports that a lookup follows. Globs may import each other.
const STEPS_MAX: usize = 8;

type Path = Vec<String>;

/// The names in one module.
#[derive(Debug, Default)]
struct Scope {
    items: BTreeSet<String>,
    /// The paths of imported names, as written.
    imports: BTreeMap<String, Path>,
    globs: Vec<Path>,
}

/// The names in all modules of a crate.
#[derive(Debug, Default)]
pub(super) struct Names {
    scopes: BTreeMap<Path, Scope>,
    /// The top-level modules that have files. Those written inside the root are facades.
    with_files: BTreeSet<String>,
}

impl Names {
    /// Records the names in the file of `module`.
    pub(super) fn add(&mut self, module: &[String], code: &str) {
        self.with_files.extend(module.first().cloned());
        self.add_items(module, code.parse().unwrap_or_default());
    }

    fn add_items(&mut self, module: &[String], code: TokenStream) {
        let tokens = Vec::from_iter(code);
        for at in 0..tokens.len() {
            let [TokenTree::Ident(keyword), rest @ ..] = &tokens[at..] else { continue };
            let scope = self.scopes.entry(module.to_vec()).or_default();
            if keyword == "use" {
                scope.import(&[], rest.split(|it| is_punct(it, ';')).next().unwrap_or(rest));
            } else if let [TokenTree::Ident(name), next, ..] = rest
                && ITEMS.iter().any(|it| keyword == it)
            {
                scope.items.insert(name.to_string());
                if let TokenTree::Group(body) = next
                    && keyword == "mod"
                {
                    self.add_items(&[module, &[name.to_string()]].concat(), body.stream());
                }
            }
        }
    }

    /// Returns true if the root has `name` from another module or crate.
    pub(super) fn is_imported_by_root(&self, name: &str) -> bool {
        let root = self.scopes.get(&Path::new());
        root.is_some_and(|root| root.imports.contains_key(name)) && !self.with_files.contains(name)
    }

    /// Returns the top-level module that `path` leads to when it is written in `module`.
    pub(super) fn top_module(&self, module: &[String], path: &[String]) -> Option<String> {
        let found = self.resolve(module, path, STEPS_MAX)?;
        self.with_files.get(found.first()?).cloned()
    }

    /// Returns `path` as seen from the root, or `None` if it names nothing in this crate. It stops
    /// at a module with files, because naming that module is a dependency on it.
    fn resolve(&self, module: &[String], path: &[String], steps: usize) -> Option<Path> {
        let Some((name, rest)) = path.split_first() else { return Some(module.to_vec()) };
        match name.as_str() {
            "crate" => return self.resolve(&[], rest, steps),
            "self" => return self.resolve(module, rest, steps),
            "super" => return self.resolve(module.split_last()?.1, rest, steps),
            _ if module.is_empty() && self.with_files.contains(name) => return Some(path.to_vec()),
            _ => {}
        }
        let (scope, steps) = (self.scopes.get(module)?, steps.checked_sub(1)?);
        if scope.items.contains(name) {
            let item = [module, &path[..1]].concat();
            return match self.with_files.contains(&item[0]) {
                true => Some([module, path].concat()),
                false => self.resolve(&item, rest, steps),
            };
        }
        if let Some(import) = scope.imports.get(name) {
            return self.resolve(module, &[import, rest].concat(), steps);
        }
        let mut globs = scope.globs.iter().filter(|glob| glob.first() != Some(name));
        globs.find_map(|glob| self.resolve(&self.resolve(module, glob, steps)?, path, steps))
    }
}

impl Scope {
    /// Records the names that the `tree` of a `use` item imports from `prefix`.
    fn import(&mut self, prefix: &[String], tree: &[TokenTree]) {
        let (mut path, mut alias) = (prefix.to_vec(), None);
        for token in tree {
            match token {
                TokenTree::Ident(word) if word == "as" => {
                    alias = tree.last().map(ToString::to_string);
                    break;
                }
                TokenTree::Ident(word) if word != "self" => path.push(word.to_string()),
                TokenTree::Group(list) if list.delimiter() == Delimiter::Brace => {
                    let list = Vec::from_iter(list.stream());
                    let trees = list.split(|it| is_punct(it, ',')).filter(|it| !it.is_empty());
                    return trees.for_each(|tree| self.import(&path, tree));
                }
                _ if is_punct(token, '*') => return self.globs.push(path),
                _ => {}
            }
        }
        if let Some(name) = alias.or_else(|| path.last().cloned()) {
            self.imports.insert(name, path);
        }
    }
}

fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}
