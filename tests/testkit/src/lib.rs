//! Utilities shared by the simulator and the process-level tests. This crate does not depend on
//! Coracle, and sees only what any client sees.

mod compat;
pub mod history;
pub mod seeds;

#[allow(deprecated)]
pub use compat::skip;
#[doc(inline)]
pub use coracle_process as process;
#[doc(inline)]
pub use coracle_resp::{connection, resp, slots};
