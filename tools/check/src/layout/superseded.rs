//! Keeps superseded names out of the project's own code.
//!
//! The compiler finds deprecated items, and Clippy those in the root's `clippy.toml`. This check
//! limits where their lints may be allowed, and finds what neither sees: old paths to current items.

use super::tokens::{self, NamedPath};
use super::{Finding, Rule, policy};

/// The file that lists the old names at the root of `coracle`.
pub(super) const ROOT_ALIASES: &str = "src/compat/root.rs";

/// The old paths of `coracle`, each with its replacement.
pub(super) struct OldPaths {
    at_root: Vec<(String, String)>,
}

impl OldPaths {
    /// Takes the text of [`ROOT_ALIASES`].
    pub(super) fn new(aliases: &str) -> Self {
        let alias = |path: NamedPath| match &path.segments[..] {
            [_, .., name] => Some((name.clone(), path.segments[1..].join("::"))),
            _ => None,
        };
        Self { at_root: tokens::paths(aliases).into_iter().flatten().filter_map(alias).collect() }
    }

    /// Checks the Rust file at `path`.
    pub(super) fn check(&self, path: &str, text: &str, findings: &mut Vec<Finding>) {
        let is_compat = path.contains("/compat/") || path.ends_with("/compat.rs");
        if is_compat || policy::USERS_OF_OLD_NAMES.iter().any(|it| path.starts_with(it)) {
            return;
        }
        let named = tokens::paths(text).unwrap_or_default();
        for (at, NamedPath { line, .. }) in named.iter().enumerate() {
            if let Some(message) = self.flaw(path, &named[at..]) {
                let (path, rule) = (path.to_owned(), Rule::DependencyDirection);
                findings.push(Finding { path, line: *line, rule, message });
            }
        }
    }

    /// Returns what is wrong with the first of the paths in `named`.
    fn flaw(&self, file: &str, named: &[NamedPath]) -> Option<String> {
        let is = |at: usize, word: &str| named.get(at).is_some_and(|it| it.segments == [word]);
        let hides_them = || "this hides superseded names; use today's API".to_owned();
        let instead = |new: &str| format!("this path is superseded; use `{new}`");
        let at_root = |name| self.at_root.iter().find(|(old, _)| old == name);
        match Vec::from_iter(named[0].segments.iter().map(String::as_str))[..] {
            // A re-export keeps an old name at its path.
            ["clippy", _] if is(1, "pub") && is(2, "use") => None,
            ["allow" | "expect"] => {
                let is_export = is(2, "pub") && is(3, "use");
                (is(1, "deprecated") && !is_export).then(hides_them)
            }
            // These two crates have lists of their own.
            ["clippy", ..] if file.starts_with("engine/") || file.starts_with("wal/") => None,
            ["clippy", "disallowed_methods" | "disallowed_types" | "style" | "all"] => {
                Some(hides_them())
            }
            ["coracle", "logs", "Follower", ..] => Some(instead("Events")),
            ["coracle", "logs", "Entries" | "IntoIter", ..] => Some(instead("EventBatch")),
            ["coracle", "logs", "Entry", ..] => Some(instead("Event")),
            ["coracle", "logs", "Error", ..] => Some(instead("Error")),
            ["coracle", "SessionClient" | "SessionError", ..] => Some(instead("Shard")),
            ["coracle", "shards", "Kind", ..] => Some(instead("Kind")),
            ["coracle", "config", "FailureDetector", ..] => Some(instead("config::DetectorKind")),
            ["coracle", name, ..] => Some(instead(&at_root(name)?.1)),
            ["crate", name, ..] if file.starts_with("src/") => Some(instead(&at_root(name)?.1)),
            _ => None,
        }
    }
}
