//! The simulator, `coraclectl`, and mutation testing with known bugs.
//!
//! To use only the simulator, depend on `coracle-sim`, which does not pull in the server.

use std::path::{Path, PathBuf};

#[cfg(feature = "sim")]
pub mod mutants;

#[doc(inline)]
pub use coracle_ctl as ctl;
#[cfg(feature = "sim")]
#[doc(inline)]
pub use coracle_sim as sim;

/// Returns the root of the repository that this crate was built in.
#[must_use]
pub fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
