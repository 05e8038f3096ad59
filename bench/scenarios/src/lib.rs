//! The loads and scenarios of `coracle-bench` that measure the machine and Coracle as a library.
//!
//! They run on the driver of the library `coracle-bench`. The program is in `tools/server/bench`,
//! because its other commands need the Redis server.

pub mod apps;
pub mod embedded;
pub mod log;
pub mod scenarios;
