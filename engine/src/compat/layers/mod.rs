//! The state machines that wrap another one. The engine sees such a machine as one opaque state.

mod forward;
pub mod long;
pub(crate) mod observe;
pub mod register;
pub(crate) mod sessions;
pub(crate) mod timers;
