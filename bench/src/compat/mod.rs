//! Superseded entry points, command lines and replies.

#[cfg(feature = "program")]
pub mod program;
pub mod typed;
