//! Fuzz targets, one for each place where Coracle parses bytes that it did not just write.
//!
//! A [`Target`] is a function that must not panic on any input. It also checks invariants: decoded
//! values survive a round trip, splitting the input into pieces changes nothing, and rejected input
//! has no effect. `tests/stable.rs` runs every target on its seeds and on mutations of them with
//! the stable toolchain. `fuzz/` runs the same functions under libFuzzer.
//!
//! To add a target, add a file in `targets/`, a line in [`TARGETS`], and an entry point and a
//! `[[bin]]` in `fuzz/`. A test reports anything missing. See `docs/testing.md` for how to run the
//! targets and reproduce failures.

pub mod mutate;
pub mod seeds;
mod targets;

pub use targets::TARGETS;

/// A named input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seed {
    /// The name of the seed, which is its file name without the extension.
    pub name: String,
    /// The input.
    pub bytes: Vec<u8>,
}

impl Seed {
    /// Creates a seed called `name`.
    pub fn new(name: impl Into<String>, bytes: impl Into<Vec<u8>>) -> Self {
        Self { name: name.into(), bytes: bytes.into() }
    }
}

/// A bound on the memory that a target may use for one input. It catches lengths in the input that
/// are trusted before they are validated.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// Bytes allowed for any input.
    pub constant: usize,
    /// Additional bytes allowed per input byte.
    pub factor: usize,
    /// The justification for the two values.
    pub reason: &'static str,
}

/// One place where untrusted bytes are parsed.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the libFuzzer binary and of the corpus directory.
    pub name: &'static str,
    /// Parses the bytes and checks the invariants. A panic is a finding.
    pub run: fn(&[u8]),
    /// Repairs the checksums in an input, as far as it is well-formed. Without this, a mutated
    /// input rarely gets past the first checksum.
    pub mend: Option<fn(&mut [u8])>,
    /// Returns valid inputs of each kind for the initial corpus.
    pub seeds: fn() -> Vec<Seed>,
    /// The target's memory bound.
    pub memory: Memory,
}

/// Returns the target called `name`.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
