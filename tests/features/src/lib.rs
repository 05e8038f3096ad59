//! This crate has no code. Its manifest enables the features that the rest of the workspace adds to
//! the engine's dependencies.
//!
//! Cargo resolves features for the selected packages only. Without this crate,
//! `cargo test -p coracle-engine` could not reuse what `cargo test` has built. If CI reports that it
//! does not, compare `cargo tree --format '{p} {f}'` with and without `-p coracle-engine`.
