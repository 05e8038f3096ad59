//! An alias for the test command, `cargo run -p coracle-check`.

use std::env;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    eprintln!("use `cargo run -p coracle-check` instead; it does not need to build the engine");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let arguments = ["run", "--quiet", "--package", "coracle-check", "--"];
    match Command::new(cargo).args(arguments).args(env::args_os().skip(1)).status() {
        Ok(status) if status.success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("cargo can't be started: {error}");
            ExitCode::FAILURE
        }
    }
}
