//! The encoding of values and keys, and the shapes that describe their types.

pub mod format;
pub mod key;
