//! Checks of the layout of the repository.
//!
//! A package of its own, so that the test command is there before the engine is compiled.

pub mod layout;
