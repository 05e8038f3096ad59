//! Tests that Coracle enables no feature of a dependency that would affect other crates of a program.
#![allow(clippy::unwrap_used)]

use std::process::Command;

use coracle_check::layout::repository_root;

/// With both providers, rustls panics in any crate that relies on the process's default.
#[test]
fn rustls_gets_no_provider() {
    let arguments = "tree --locked --package coracle --all-features --invert rustls --depth 0";
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(repository_root()).args(arguments.split(' ')).args(["--format", "{f}"]);
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "std,tls12");
}
