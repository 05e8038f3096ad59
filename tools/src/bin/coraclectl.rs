//! `coraclectl`: manages a cluster through the admin ports of its nodes.

use std::process::ExitCode;

fn main() -> ExitCode {
    coracle::tune_process();
    coracle_tools::ctl::main()
}
