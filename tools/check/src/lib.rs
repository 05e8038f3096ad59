//! Repository layout checks.
//!
//! This is a separate package so that the test command can run before the engine is compiled.

pub mod layout;
