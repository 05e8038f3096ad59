//! Black-box tests of snapshot files and the wire format.

#![allow(clippy::unwrap_used)]

mod snapshot;
mod transfer;
mod wire;
