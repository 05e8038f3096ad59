//! Whole-system tests of the library.

#![allow(clippy::unwrap_used)]

mod embedding;
mod wal;

use coracle_test_support as support;
