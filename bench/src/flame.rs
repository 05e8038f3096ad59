//! Flame graphs of this process during a measurement.
//!
//! `signal` copies the stack of the running thread, `unwind` finds its frames, `symbols` names
//! them, `fold` reduces them to those that a reader needs, and `draw` writes the graph.

mod draw;
mod fold;
mod signal;
mod symbols;
mod unwind;

use std::collections::HashMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use thiserror::Error;

pub use self::fold::CORE_THREAD;
use self::symbols::{Binary, Functions};
use self::unwind::Sampler;

/// An error while producing a flame graph.
#[derive(Debug, Error)]
#[error("cannot write the flame graph to {path}: {reason}")]
pub struct FlameError {
    path: String,
    reason: String,
}

/// A running profile.
pub struct Profile {
    path: PathBuf,
    binaries: Vec<Binary>,
    sampler: Sampler,
}

impl Profile {
    /// Starts sampling all threads.
    ///
    /// # Errors
    /// [`FlameError`] if the process is already being profiled.
    pub fn start(path: &Path) -> Result<Self, FlameError> {
        let binaries = Binary::loaded();
        let sampler = Sampler::start(&binaries).map_err(|error| failed(path, &error))?;
        Ok(Self { path: path.to_owned(), binaries, sampler })
    }

    /// Stops sampling and writes the flame graph of a load test. Its two roots are the nodes and
    /// the load generator.
    ///
    /// # Errors
    /// [`FlameError`] if the file can't be written.
    pub fn write(self) -> Result<(), FlameError> {
        self.write_graph("Processor time", fold::root_of)
    }

    /// Stops sampling and writes the flame graph of the criterion benchmark `name`, with one root
    /// for all threads.
    ///
    /// # Errors
    /// [`FlameError`] if the file can't be written.
    pub fn write_benchmark(self, name: &str) -> Result<(), FlameError> {
        self.write_graph(&format!("Processor time of {name}"), |_| "benchmark")
    }

    /// Like [`Profile::start`], for a profile that ends with [`Profile::finish`].
    pub(crate) fn begin() -> Result<Self, FlameError> {
        Self::start(Path::new("its file"))
    }

    /// Stops sampling.
    pub(crate) fn finish(self) -> Result<Samples, FlameError> {
        self.samples(fold::root_of)
    }

    fn samples(mut self, root_of: fn(&str) -> &'static str) -> Result<Samples, FlameError> {
        let stacks = self.sampler.finish().map_err(|error| failed(&self.path, &error))?;
        let (functions, mut known) = (Functions::of(&self.binaries), HashMap::new());
        let folded = stacks.into_iter().map(|((thread, addresses), samples)| {
            let frames = addresses.into_iter().rev().filter_map(|address| {
                known.entry(address).or_insert_with(|| functions.frame(address)).clone()
            });
            let mut names = fold::fold(&Vec::from_iter(frames));
            let root = root_of(String::from_utf8_lossy(&thread).trim_end_matches('\0'));
            names.insert(0, root.to_owned());
            (names, samples)
        });
        Ok(Samples(folded.collect()))
    }

    fn write_graph(self, title: &str, root_of: fn(&str) -> &'static str) -> Result<(), FlameError> {
        let path = self.path.clone();
        self.samples(root_of)?.draw(title, &path)
    }
}

/// The stacks of one or more processes, and how often each was sampled.
#[derive(Default, serde::Deserialize, serde::Serialize)]
pub struct Samples(Vec<(Vec<String>, u64)>);

impl Samples {
    /// Adds the samples of another profile.
    pub fn add(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Writes the flame graph.
    pub fn write(self, path: &Path) -> Result<(), FlameError> {
        self.draw("Processor time", path)
    }

    fn draw(self, title: &str, path: &Path) -> Result<(), FlameError> {
        let mut graph = draw::Graph::new();
        for (names, samples) in self.0 {
            *graph.entry(names).or_default() += samples;
        }
        let svg = draw::svg(title, &graph).map_err(|error| failed(path, &error))?;
        std::fs::write(path, svg).map_err(|error| failed(path, &error))
    }
}

fn failed(path: &Path, error: &dyn Display) -> FlameError {
    FlameError { path: path.display().to_string(), reason: error.to_string() }
}

/// Serializes tests, because a process can run only one profile at a time.
#[cfg(test)]
static ALONE: std::sync::Mutex<()> = std::sync::Mutex::new(());

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::hint::black_box;
    use std::time::Duration;

    use bytes::{Bytes, BytesMut};
    use coracle::{Apply, LogIndex, ShardId, StateMachine, Term};
    use rustix::time::{ClockId, clock_gettime};

    use super::*;

    /// Uses enough processor time for dozens of samples in each `apply`.
    struct Busy;

    impl StateMachine for Busy {
        fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
            let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
            while used() < Duration::from_millis(300) {
                black_box((0..100_000).map(black_box).sum::<u64>());
            }
        }

        fn query(&self, _: &Bytes, _: &mut BytesMut) {}
    }

    #[test]
    fn the_graph_of_a_node_names_apply_and_not_the_start_of_its_thread() {
        let _alone = ALONE.lock();
        let file = tempfile::NamedTempFile::new().unwrap();
        let profile = Profile::start(file.path()).unwrap();
        let core = std::thread::Builder::new().name("coracle-123456789-0".to_owned()).spawn(|| {
            let payload = &Bytes::new();
            let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload };
            black_box(&mut Busy as &mut dyn StateMachine).apply(entry, &mut BytesMut::new());
        });
        core.unwrap().join().unwrap();
        profile.write().unwrap();
        let svg = std::fs::read_to_string(file.path()).unwrap();
        assert!(svg.contains("<title>nodes ("));
        assert!(svg.contains("::Busy::apply ("));
        assert!(!svg.contains("thread_start") && !svg.contains("start_thread"));
    }

    /// Samples in the assembly code of TLS handshakes used to crash the process.
    #[test]
    #[cfg(target_arch = "x86_64")]
    #[allow(unsafe_code)] // Only assembly code can contradict its unwind tables.
    fn code_with_an_invalid_stack_is_sampled() {
        #[inline(never)]
        fn spin_with_stack_at(address: u64) {
            // SAFETY: The code uses no memory, and restores the registers.
            unsafe {
                std::arch::asm!(
                    "xchg rsp, rsi", "xchg rbp, rdi", "2:", "dec rcx", "jnz 2b",
                    "mov rbp, rdi", "mov rsp, rsi",
                    inout("rsi") address => _, inout("rdi") address => _,
                    inout("rcx") 1_000_000_u64 => _,
                );
            }
        }

        let _alone = ALONE.lock();
        let profile = Profile::begin().unwrap();
        assert!(Profile::begin().is_err());
        let garbage = vec![0x1234_5678_u64; 1 << 16];
        let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
        for address in [&raw const garbage[1 << 15] as u64, 0, 4096, u64::MAX] {
            let end = used() + Duration::from_millis(75);
            while used() < end {
                spin_with_stack_at(address);
            }
        }
        let mut names = profile.finish().unwrap().0.into_iter().flat_map(|(names, _)| names);
        assert!(names.any(|name| name.ends_with("::spin_with_stack_at")));
    }
}
