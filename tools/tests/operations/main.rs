//! End-to-end tests of TLS, users, backups and the monitoring tools, run on real processes as an
//! operator would.
//!
//! Tests that need Redis, Valkey, `redis-cli` or redis-py print `SKIPPED` if those are missing.
//! `CORACLE_TEST_REDIS` and `CORACLE_TEST_VALKEY` name current servers that are not on the `PATH`.
#![allow(clippy::unwrap_used)]

mod authority;
mod backup;
mod catalog;
mod exchanges;
mod health;
mod machines;
mod redis;
mod site;
#[path = "../../../tests/support/mod.rs"]
mod support;
mod tail;
mod tls;
mod users;
mod watching;

#[track_caller]
fn assert_has(text: impl AsRef<str>, part: &str) {
    assert!(text.as_ref().contains(part), "expected {part:?} in:\n{}", text.as_ref());
}
