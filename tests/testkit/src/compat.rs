//! Superseded names, which released programs may still use.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write as _};
use std::{env, thread};

/// Reports that the current test lacks a tool, a privilege or outside data. The test should return
/// afterwards.
///
/// Prints `SKIPPED: reason`. If `CORACLE_SKIPPED_FILE` is set, also appends the line
/// `TEST_NAME<TAB>reason` to that file. The name of the test is the name of the current thread.
///
/// # Panics
/// Panics if the file cannot be written.
#[deprecated(note = "mark the test with `#[ignore]`, so that it does not count as passed")]
pub fn skip(reason: impl Display) {
    let reason = reason.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    // The test harness captures the print macros, but not direct writes.
    let _ = io::stderr().write_all(format!("SKIPPED: {reason}\n").as_bytes());
    let Some(path) = env::var_os("CORACLE_SKIPPED_FILE") else { return };
    // A single write keeps the lines of concurrent tests apart.
    let line = format!("{}\t{reason}\n", thread::current().name().unwrap_or("unnamed"));
    let file = File::options().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        panic!("cannot append to CORACLE_SKIPPED_FILE ({}): {error}", path.display());
    }
}
