//! Checks the layout of the repository. The tests of this crate run the check.

pub mod layout;
