//! The `coracle-bench` program.

fn main() -> std::process::ExitCode {
    coracle_bench::run_tool()
}
