//! Parses options and runs commands for the unit tests, also those of the program.

#![allow(clippy::unwrap_used)]

use std::fmt::Debug;

use clap::{Args, Command};

/// Parses the options of a command. The first word is the command's name.
pub fn parse<'a, A: Args>(words: impl IntoIterator<Item = &'a str>) -> A {
    let matches = A::augment_args(Command::new("test")).try_get_matches_from(words);
    A::from_arg_matches(&matches.unwrap()).unwrap()
}

/// Runs a command in a temporary directory, and returns its results.
pub fn run_to_json<A: Args, E: Debug>(
    run: fn(&A) -> Result<(), E>,
    options: &str,
) -> serde_json::Value {
    let dir = tempfile::tempdir().unwrap();
    let start = ["test", "--dir", dir.path().to_str().unwrap()];
    run(&parse(start.into_iter().chain(options.split_whitespace()))).unwrap();
    crate::frame::recorded()
}
