//! Tests of superseded names, which released programs still use.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "they are the subject")]

mod builders;
mod changed_kinds;
mod client;
mod config;
mod log_client;
mod names;
mod released;
mod session_client;
mod timers;
mod typed_client;
mod typed_counter;
mod typed_machine;
pub mod wrappers;
