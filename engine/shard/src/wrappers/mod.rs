//! The state machines that wrap another one. The engine sees such a machine as one opaque state.
//!
//! They are the stored format of the Redis server.

pub(crate) mod forward;
pub mod long;
pub mod observe;
pub mod register;
mod sessions;
mod timers;

pub use sessions::Sessions;
pub use timers::Timers;
