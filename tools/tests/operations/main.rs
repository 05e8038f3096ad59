//! End-to-end tests of TLS, users, backups and the monitoring tools, run on real processes as an
//! operator would.
//!
//! Tests that need `redis-server`, `redis-cli` or redis-py print `SKIPPED` if those are missing.
#![allow(clippy::unwrap_used)]

mod authority;
mod backup;
mod redis;
mod site;
#[path = "../../../tests/support/mod.rs"]
mod support;
mod tls;
mod users;
mod watching;

#[track_caller]
fn assert_has(text: impl AsRef<str>, part: &str) {
    assert!(text.as_ref().contains(part), "expected {part:?} in:\n{}", text.as_ref());
}
