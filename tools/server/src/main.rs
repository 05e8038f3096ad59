//! The `coracle` command. `dev` runs a whole cluster in one process, and `serve` runs one node of a
//! cluster.

#![allow(clippy::disallowed_macros, reason = "the command always installs a subscriber")]

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    cli::run()
}
