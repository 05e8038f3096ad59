//! Whole-system tests of the library and the server.

#![allow(clippy::unwrap_used)]

mod embedding;
mod server;
mod wal;

use coracle_test_support as support;
