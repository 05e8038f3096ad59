//! Runs `.ci/check` with the given arguments.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/check");
    let error = Command::new(script).args(std::env::args_os().skip(1)).exec();
    eprintln!("cannot run {script}: {error}");
    ExitCode::FAILURE
}
