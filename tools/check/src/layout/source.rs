//! Rules that are checked on the text of a single Rust file.

use super::{Finding, Rule};

/// Markers of unfinished work, concatenated so that this file passes its own check.
const LEFT_FOR_LATER: [&str; 3] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];

/// Checks the Rust file at `path` (relative to the repository root, separated by `/`).
pub fn check(path: &str, text: &str, findings: &mut Vec<Finding>) {
    let mut report = |line: usize, rule: Rule, message: String| {
        findings.push(Finding { path: path.to_owned(), line, rule, message });
    };
    let first = text.lines().next();
    if !first.is_some_and(|line| line.starts_with("//!") && line.len() > "//! ".len()) {
        let message = "start the file with `//!` and a sentence that describes its contents";
        report(1, Rule::FileHead, message.to_owned());
    }
    let markers = Vec::from_iter(LEFT_FOR_LATER.into_iter().filter(|word| text.contains(word)));
    for (at, line) in text.lines().enumerate() {
        if let Some(word) = markers.iter().find(|word| has_word(line, word)) {
            report(at + 1, Rule::Unfinished, format!("`{word}`: do it now, or file an issue"));
        }
    }
}

/// Returns whether `line` contains `word` as a whole word.
fn has_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let part_of_word = |c: char| c.is_alphanumeric() || c == '_';
        !line[..at].ends_with(part_of_word) && !line[at + word.len()..].starts_with(part_of_word)
    })
}
