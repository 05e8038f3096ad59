//! Finds import cycles among the top-level modules of a crate. A module in a cycle cannot be
//! understood on its own.
//!
//! Nested modules may import each other, and unit tests may import anything. A name that is imported
//! through the crate root counts as an import of the module that the root has it from.

mod names;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::names::Names;
use super::tokens::{self, NamedPath};
use super::{Finding, Rule};

/// Path and line of an import.
type Place = (String, usize);

/// The source files of a crate.
#[derive(Debug, Default)]
pub(super) struct Modules {
    names: Names,
    files: Vec<File>,
}

#[derive(Debug)]
struct File {
    path: String,
    module: Vec<String>,
    named: Vec<NamedPath>,
}

impl Modules {
    /// Records a file. `path` is relative to the repository root, `inner` to the crate's `src`.
    pub(super) fn add(&mut self, path: &str, inner: &str, text: &str) {
        let parts = inner.trim_end_matches(".rs").split('/').filter(|part| *part != "mod");
        let module: Vec<String> = parts.map(str::to_owned).collect();
        let Some(code) = tokens::without_tests(inner, text) else { return };
        if ["lib.rs", "main.rs"].contains(&inner) {
            self.names.add(&[], code);
        } else {
            self.names.add(&module, code);
            let named = tokens::paths(code).unwrap_or_default();
            self.files.push(File { path: path.to_owned(), module, named });
        }
    }

    /// Adds one finding for each cycle.
    pub(super) fn check(&self, findings: &mut Vec<Finding>) {
        let mut imports = Imports::default();
        for File { path, module, named } in &self.files {
            let Some(own) = self.names.top_module(&[], module) else { continue };
            let known = imports.0.entry(own.clone()).or_default();
            for NamedPath { segments, line, .. } in named {
                let other = self.names.top_module(module, segments);
                if let Some(other) = other.filter(|it| *it != own) {
                    known.entry(other).or_insert_with(|| (path.clone(), *line));
                }
            }
        }
        imports.report(findings);
    }

    /// Adds one finding for each path that leads through a re-export of the root. Such a path hides
    /// which module the file depends on.
    pub(super) fn check_root_imports(&self, findings: &mut Vec<Finding>) {
        for File { path, module, named } in &self.files {
            for NamedPath { segments, line, .. } in named {
                if let Some(name) = name_in_root(module, segments)
                    && self.names.is_imported_by_root(name)
                {
                    let message = format!("import `{name}` from the module that defines it");
                    let (path, line) = (path.clone(), *line);
                    findings.push(Finding { path, line, rule: Rule::RootImport, message });
                }
            }
        }
    }
}

/// Returns the name that a path in `module` takes from the root, if it starts there.
fn name_in_root<'a>(module: &[String], path: &'a [String]) -> Option<&'a String> {
    let supers = path.iter().take_while(|segment| *segment == "super").count();
    match path {
        [first, name, ..] if first == "crate" => Some(name),
        _ if supers == module.len() => path.get(supers),
        _ => None,
    }
}

/// The imports among the top-level modules of a crate, each with the location of its first
/// occurrence.
#[derive(Debug, Default)]
struct Imports(BTreeMap<String, BTreeMap<String, Place>>);

impl Imports {
    fn report(&self, findings: &mut Vec<Finding>) {
        let mut reported: BTreeSet<&str> = BTreeSet::new();
        for module in self.0.keys() {
            if reported.contains(module.as_str()) {
                continue;
            }
            let Some(circle) = self.circle(module) else { continue };
            let (path, line) = self.0[module][circle[1]].clone();
            let message = format!(
                "import circle {}: move the shared code into a separate module",
                circle.join(" -> ")
            );
            findings.push(Finding { path, line, rule: Rule::ImportCircle, message });
            reported.extend(circle);
        }
    }

    /// Returns the shortest import path from a module back to itself, including both ends.
    fn circle<'a>(&'a self, module: &'a str) -> Option<Vec<&'a str>> {
        let mut ways = VecDeque::from([vec![module]]);
        let mut seen = BTreeSet::new();
        while let Some(way) = ways.pop_front() {
            let others = self.0.get(*way.last()?).into_iter().flat_map(BTreeMap::keys);
            for other in others.map(String::as_str) {
                let mut longer = way.clone();
                longer.push(other);
                if other == module {
                    return Some(longer);
                }
                if self.0.contains_key(other) && seen.insert(other) {
                    ways.push_back(longer);
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::tokens::TESTS;
    use super::*;

    const ROOT: &str = "
        mod a; mod b; mod old;
        pub use a::{A, Other as Renamed, inner::*};
        pub use elsewhere::Foreign;
        pub mod facade { pub use crate::a::Nested; pub use elsewhere::{Far, all::*}; }
        pub use crate::old::*;";

    /// Returns the findings for a crate whose module `a` imports `b`, which has this `code`.
    fn findings(code: &str) -> Vec<Finding> {
        let (mut modules, mut findings) = (Modules::default(), Vec::new());
        for (path, text) in [
            ("a/mod.rs", "use crate::b::B;"),
            ("a/inner.rs", "pub struct Globbed; pub use crate::*;"),
            ("b.rs", code),
            ("lib.rs", ROOT),
            ("old.rs", "pub use crate::facade::{Far, Nested};"),
        ] {
            modules.add(path, path, text);
        }
        modules.check(&mut findings);
        findings
    }

    #[test]
    fn an_import_counts_however_it_is_written() {
        for code in [
            "use crate::a::A;",
            "use crate::{Foreign, A};",
            "use super::Renamed;",
            "use crate::Globbed;",
            "use crate::Nested;",
            "fn f() { crate::facade::Nested::new() }",
            "use crate::facade::{self as short}; fn f(_: short::Nested) {}",
            "use crate::*; fn f(_: A) {}",
        ] {
            let found = findings(code);
            assert!(found.iter().any(|it| it.message.contains("a -> b -> a")), "{code}: {found:?}");
        }
    }

    #[test]
    fn other_crates_comments_and_tests_close_no_cycle() {
        for code in [
            "use crate::{Far, Foreign, facade::Unlisted};",
            "use crate::*; struct A; fn f(_: A) {}",
            "/// [`crate::A`]\npub(crate) struct B;",
            &format!("{TESTS} use crate::A; }}"),
        ] {
            assert_eq!(findings(code), [], "{code}");
        }
    }
}
