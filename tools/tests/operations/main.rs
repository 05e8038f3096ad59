//! TLS, users, backups and the live tools, on real processes and as an operator uses them.
//!
//! Tests with `redis-server`, `redis-cli` or redis-py say `SKIPPED` where those are missing.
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
