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
        if is_compat(path) || policy::USERS_OF_OLD_NAMES.iter().any(|it| path.starts_with(it)) {
            return;
        }
        let (named, lines) =
            (tokens::paths(text).unwrap_or_default(), Vec::from_iter(text.lines()));
        for (at, NamedPath { segments, line, .. }) in named.iter().enumerate() {
            let segments = Vec::from_iter(segments.iter().map(String::as_str));
            let message = match segments[..] {
                ["allow" | "expect"] => hides_old_names(path, &lines[line - 1..], &named[at..])
                    .then(|| "this hides superseded names; use today's API".to_owned()),
                _ => self.advice(path, &segments),
            };
            if let Some(message) = message {
                let (path, rule) = (path.to_owned(), Rule::DependencyDirection);
                findings.push(Finding { path, line: *line, rule, message });
            }
        }
    }

    /// Returns what to write instead of `path`, if that is superseded.
    fn advice(&self, file: &str, path: &[&str]) -> Option<String> {
        let instead = |new: &str| format!("this path is superseded; use `{new}`");
        let at_root = |name| self.at_root.iter().find(|(old, _)| old == name);
        match *path {
            ["coracle_engine", "tier", ..] => Some(instead("log")),
            ["coracle_engine", "transfer", ..] => Some(instead("snapshot::transfer")),
            ["coracle_engine", name @ ("members" | "wire"), ..] => {
                Some(instead(&format!("transport::{name}")))
            }
            ["coracle_engine", name @ ("session" | "timers"), ..] => {
                Some(instead(&format!("layers::{name}")))
            }
            ["coracle", "node", name @ ("Node" | "NodeBuilder" | "NodeHandle"), ..] => {
                Some(instead(name))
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

fn is_compat(path: &str) -> bool {
    path.contains("/compat/") || path.ends_with("/compat.rs")
}

/// Finds the paths through `compat` in the file at `path`, which is `inner` in its crate's `src`.
pub(super) fn check_imports(path: &str, inner: &str, text: &str, findings: &mut Vec<Finding>) {
    if is_compat(path) || policy::IMPORTERS_OF_COMPAT.iter().any(|it| path.starts_with(it)) {
        return;
    }
    let Some(code) = tokens::without_tests(inner, text) else { return };
    let lines = Vec::from_iter(code.lines());
    let is_export = |line: usize| {
        let start = lines[..line].iter().rposition(|it| it.trim_start().starts_with("pub use "));
        start.is_some_and(|start| !lines[start..line - 1].iter().any(|it| it.contains(';')))
    };
    for NamedPath { segments, line, .. } in tokens::paths(code).unwrap_or_default() {
        if segments.len() > 1 && segments.iter().any(|it| it == "compat") && !is_export(line) {
            let message = "only `pub use` may name `compat`; move shared code out of it".to_owned();
            let (path, rule) = (path.to_owned(), Rule::DependencyDirection);
            findings.push(Finding { path, line, rule, message });
        }
    }
}

/// Returns true if `lines` start with an attribute that silences the lints for superseded names.
/// `named` starts with the paths in those lines.
fn hides_old_names(file: &str, lines: &[&str], named: &[NamedPath]) -> bool {
    let start = lines[0].trim_start();
    let is_attribute = start.starts_with('#') || start.starts_with("allow(");
    let Some(end) = lines.iter().position(|it| it.contains(")]")).filter(|_| is_attribute) else {
        return false;
    };
    // A re-export keeps an old name at its path.
    if start.starts_with("#[") && lines.get(end + 1).is_some_and(|it| it.starts_with("pub use ")) {
        return false;
    }
    let has_own_list = file.starts_with("engine/") || file.starts_with("wal/");
    let mut lints = named.iter().take_while(|it| it.line <= named[0].line + end);
    lints.any(|lint| match &*lint.segments.join("::") {
        "deprecated" | "warnings" => true,
        "clippy::all"
        | "clippy::style"
        | "clippy::disallowed_methods"
        | "clippy::disallowed_types" => !has_own_list,
        _ => false,
    })
}
