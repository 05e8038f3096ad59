//! The `coracle` command: `dev` runs a whole cluster in one process, `serve` one node of a cluster.

mod cli;

use std::process::ExitCode;

/// Keeps keys and connections in huge pages. With ordinary ones, most look-ups also miss the TLB.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::run()
}
