//! Flame graphs of criterion benches: `cargo bench --bench NAME -- --profile-time SECONDS` writes
//! `flamegraph.svg` into the benchmark's directory under `target/criterion/`.

use std::path::Path;

use coracle_bench::flame::Profile;
use criterion::Criterion;
use criterion::profiler::Profiler;

const FILE: &str = "flamegraph.svg";

/// Samples the process while criterion runs one benchmark.
#[derive(Default)]
struct FlameGraph {
    running: Option<Profile>,
}

impl Profiler for FlameGraph {
    fn start_profiling(&mut self, id: &str, dir: &Path) {
        std::fs::create_dir_all(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        let profile = Profile::start(&dir.join(FILE));
        self.running = Some(profile.unwrap_or_else(|error| panic!("{id}: {error}")));
    }

    fn stop_profiling(&mut self, id: &str, dir: &Path) {
        let Some(profile) = self.running.take() else { return };
        profile.write_benchmark(id).unwrap_or_else(|error| panic!("{id}: {error}"));
        println!("flame graph of {id}: {}", dir.join(FILE).display());
    }
}

/// Returns the criterion configuration that all benchmarks use, with flame graphs enabled.
pub fn criterion() -> Criterion {
    Criterion::default().with_profiler(FlameGraph::default())
}
