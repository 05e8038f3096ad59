//! The simulator, `coraclectl`, and mutation testing with known bugs.

use std::path::{Path, PathBuf};

pub mod ctl;
pub mod mutants;
pub mod sim;

/// Returns the root of the repository that this crate was built in.
#[must_use]
pub fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
