//! Flame graphs of this process during a measurement.

mod symbols;

use std::fmt::Display;
use std::fs::File;
use std::path::Path;

use thiserror::Error;

/// Samples per second of CPU time, chosen not to synchronize with periodic work.
const SAMPLES_PER_SECOND: i32 = 997;

/// An error while producing a flame graph.
#[derive(Debug, Error)]
#[error("cannot write the flame graph to {path}: {reason}")]
pub struct FlameError {
    path: String,
    reason: String,
}

/// A running profile.
pub struct Profile<'a> {
    path: &'a Path,
    guard: pprof::ProfilerGuard<'static>,
}

impl<'a> Profile<'a> {
    /// Starts sampling all threads.
    ///
    /// # Errors
    /// [`FlameError`] if the process is already being profiled.
    pub fn start(path: &'a Path) -> Result<Self, FlameError> {
        let guard = pprof::ProfilerGuardBuilder::default()
            .frequency(SAMPLES_PER_SECOND)
            // Taking a sample inside the unwinder could deadlock. libc is not on the blocklist,
            // because the time spent in system calls and copies should be sampled.
            .blocklist(&["libgcc", "vdso"])
            .build();
        let guard = guard.map_err(|error| failed(path, &error))?;
        Ok(Self { path, guard })
    }

    /// Stops sampling and writes the flame graph.
    ///
    /// # Errors
    /// [`FlameError`] if the file can't be written.
    pub fn write(self) -> Result<(), FlameError> {
        let failed = |error: &dyn Display| failed(self.path, error);
        let report = symbols::report(&self.guard).map_err(|error| failed(&error))?;
        let file = File::create(self.path).map_err(|error| failed(&error))?;
        report.flamegraph(file).map_err(|error| failed(&error))
    }
}

fn failed(path: &Path, error: &dyn Display) -> FlameError {
    FlameError { path: path.display().to_string(), reason: error.to_string() }
}

/// Serializes tests, because a process can run only one profile at a time.
#[cfg(test)]
pub static ALONE: std::sync::Mutex<()> = std::sync::Mutex::new(());
