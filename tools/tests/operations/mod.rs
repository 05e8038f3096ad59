//! End-to-end tests of TLS, users, backups and the monitoring tools, run on real processes as an
//! operator would.
//!
//! `CORACLE_TEST_REDIS` and `CORACLE_TEST_VALKEY` name current servers that are not on the `PATH`.

mod authority;
mod backup;
mod catalog;
mod certs;
mod contents;
mod embedded_backups;
mod exchanges;
mod health;
mod machines;
mod messages;
mod metrics;
mod names;
mod no_fixed_shards;
mod redis;
mod restores;
mod rights;
mod shop;
mod site;
mod tail;
mod tls;
mod users;
mod watching;

#[track_caller]
fn assert_has(text: impl AsRef<str>, part: &str) {
    assert!(text.as_ref().contains(part), "expected {part:?} in:\n{}", text.as_ref());
}

/// The other tests run `coraclectl` under the profile only if libseccomp is installed.
#[test]
#[ignore = "needs libseccomp"]
fn the_seccomp_profile_is_in_force() {
    let status = site::run(crate::support::seccomp::command("cat").arg("/proc/self/status"));
    assert_has(status.unwrap(), "NoNewPrivs:\t1\nSeccomp:\t2");
}
