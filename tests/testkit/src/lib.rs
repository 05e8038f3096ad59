//! Utilities shared by the simulator and the process-level tests. This crate does not depend on
//! Coracle, and sees only what any client sees.

pub mod history;
pub mod seeds;

#[doc(inline)]
pub use coracle_process as process;
#[doc(inline)]
pub use coracle_resp::{connection, resp, slots};
