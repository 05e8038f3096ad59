//! Flame graphs of this process while it measures.

mod symbols;

use std::fmt::Display;
use std::fs::File;
use std::path::Path;

use thiserror::Error;

/// Samples per second of processor time; not a divisor of the intervals at which things happen.
const SAMPLES_PER_SECOND: i32 = 997;

/// There is no flame graph.
#[derive(Debug, Error)]
#[error("cannot write the flame graph to {path}: {reason}")]
pub struct FlameError {
    path: String,
    reason: String,
}

/// A profile that is being taken.
pub struct Profile<'a> {
    path: &'a Path,
    guard: pprof::ProfilerGuard<'static>,
}

impl<'a> Profile<'a> {
    /// Takes samples of all threads from now on.
    ///
    /// # Errors
    /// [`FlameError`] if the process is profiled already.
    pub fn start(path: &'a Path) -> Result<Self, FlameError> {
        let guard = pprof::ProfilerGuardBuilder::default()
            .frequency(SAMPLES_PER_SECOND)
            // A sample inside the unwinder itself could wait for itself. libc stays in: that is
            // where system calls and copies are.
            .blocklist(&["libgcc", "vdso"])
            .build();
        let guard = guard.map_err(|error| failed(path, &error))?;
        Ok(Self { path, guard })
    }

    /// Ends it and draws it.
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

/// A process has one profile at a time.
#[cfg(test)]
pub static ALONE: std::sync::Mutex<()> = std::sync::Mutex::new(());
