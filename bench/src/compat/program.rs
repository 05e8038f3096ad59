//! Accepts the command lines of earlier releases, and the error replies of their servers.

use std::ffi::OsString;

/// The scenarios that used to be subcommands.
const SUBCOMMANDS: &str =
    "backup follow handover heartbeat idle pauses pulse reads recovery shards store transfer wal";

/// Turns `wal` into `scenario wal`, `tiers memory` into `scenario memory`, and so on.
pub(crate) fn current_arguments(words: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let (mut words, mut at) = (Vec::from_iter(words), 1);
    while let Some(word) = words.get(at).and_then(|word| word.to_str()) {
        match word {
            "--html" | "--beside" | "--json" | "--flamegraph" => at += 2,
            _ if word == "help" || word.starts_with('-') => at += 1,
            "tiers" => words[at] = "scenario".into(),
            _ if SUBCOMMANDS.split(' ').any(|it| it == word) => words.insert(at, "scenario".into()),
            _ => break,
        }
    }
    words
}

/// Returns true if `error` is the reply of a TLS port to a plain-text connection.
pub(crate) fn requires_tls(error: &str) -> bool {
    error.contains("requires TLS")
}
