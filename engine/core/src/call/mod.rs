//! The caller's side of a request: how commands are grouped, and how their results come back.

pub(crate) mod answer;
pub mod batch;
pub(crate) mod committed;
pub mod gate;
pub mod pending;
pub mod round;
