//! Utilities shared by the simulator, the load tester and the process-level tests. This crate does
//! not depend on Coracle, and sees only what any client sees.

pub mod connection;
pub mod history;
pub mod process;
pub mod resp;
mod skip;
pub mod slots;

pub use skip::skip;
