//! Finds import cycles among the top-level modules of a crate. A module in a cycle cannot be
//! understood on its own.
//!
//! Nested modules may import each other, and unit tests may import anything. Re-exporting a
//! superseded name from `compat` does not count as an import.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::tokens::{self, NamedPath};
use super::{Finding, Rule};

/// The text that marks the start of a file's unit tests.
const TESTS: &str = "\n#[cfg(test)]\nmod tests {";

/// The start of a re-export that keeps a superseded name at its released path.
const COMPAT_EXPORT: &str = "pub use crate::compat::";

/// Path and line of an import.
type Place = (String, usize);

/// The imports among the top-level modules of a crate, each with the location of its first
/// occurrence.
#[derive(Debug, Default)]
pub(super) struct Modules(BTreeMap<String, BTreeMap<String, Place>>);

impl Modules {
    /// Records the imports of a file. `path` is relative to the repository root, `inner` to the
    /// crate's `src`.
    pub(super) fn add(&mut self, path: &str, inner: &str, text: &str) {
        let parts: Vec<&str> = inner.trim_end_matches(".rs").split('/').collect();
        let is_test = parts.iter().any(|part| *part == "tests" || part.ends_with("_tests"));
        if is_test || ["lib", "main"].contains(&parts[0]) {
            return;
        }
        let depth = parts.iter().filter(|part| **part != "mod").count();
        let code = text.split(TESTS).next().unwrap_or(text).replace(COMPAT_EXPORT, "pub use ");
        let known = self.0.entry(parts[0].to_owned()).or_default();
        for named in tokens::paths(&code).unwrap_or_default() {
            if let Some(other) = top_module(&named, depth).filter(|other| *other != parts[0]) {
                known.entry(other.to_owned()).or_insert_with(|| (path.to_owned(), named.line));
            }
        }
    }

    /// Adds one finding for each cycle.
    pub(super) fn check(&self, findings: &mut Vec<Finding>) {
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

/// Returns the top-level module that a path refers to, when written in a module at `depth` (1 for
/// top-level modules).
fn top_module(named: &NamedPath, depth: usize) -> Option<&str> {
    let segments = &named.segments;
    let ups = segments.iter().take_while(|segment| *segment == "super").count();
    let from_root = segments.first()? == "crate" || (ups > 0 && ups == depth);
    from_root.then(|| segments.get(ups.max(1)).map(String::as_str)).flatten()
}
