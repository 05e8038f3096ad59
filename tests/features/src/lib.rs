//! This crate has no code. Its manifest enables the features that tests and other members add to the
//! dependencies of the libraries.
//!
//! Cargo resolves features for the selected packages and targets only. Without this crate,
//! `cargo test -p coracle-engine` could not reuse what `cargo test` has built, and an example and
//! the server would each compile the library. If CI reports either, compare
//! `cargo tree --format '{p} {f}'` with and without `-p coracle-engine` or `--edges no-dev`.
