//! Superseded entry points, command lines and replies.

pub mod program;
pub mod typed;
