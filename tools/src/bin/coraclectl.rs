//! `coraclectl`: manages a cluster through the admin ports of its nodes.

use std::process::ExitCode;

fn main() -> ExitCode {
    coracle::process::tune_process();
    coracle_tools::ctl::main()
}
