//! The steps of the full check. A step that lacks a tool is skipped; `.ci/run` installs the tools.

use std::num::NonZero;
use std::path::Path;
use std::{env, io, thread};

use crate::task::{Task, succeeds, target_dir};

/// A shell pattern for the test programs that compute instead of waiting.
const SIMULATIONS: &str = "coracle_engine-*|coracle_sim-*|own_state_machine-*|raft-*|sim-*";

const RUN: &str = r#"exec "$0" "$@""#;
const SKIP: &str = "echo runs in another step";

pub fn layout(task: &mut Task) -> io::Result<()> {
    let findings = coracle_check::layout::check(Path::new(".")).map_err(io::Error::other)?;
    findings.iter().try_for_each(|finding| task.fail(finding))
}

pub fn format(task: &mut Task) -> io::Result<()> {
    task.run(task.cargo(&["fmt", "--all", "--check"]))
}

/// Checks bans, licences and sources with `cargo deny`, and advisories if their database can be
/// fetched.
pub fn licences(task: &mut Task) -> io::Result<()> {
    if !succeeds(task.cargo(&["deny", "--version"])) {
        task.skip("licences", "cargo-deny is not installed");
        return Ok(());
    }
    let mut args = vec!["deny", "--workspace", "--locked", "check", "bans", "licenses", "sources"];
    let is_offline = env::var("CARGO_NET_OFFLINE").is_ok_and(|offline| offline == "true");
    if !is_offline && succeeds(task.cargo(&["deny", "fetch", "db"])) {
        args.push("advisories");
    } else {
        task.skip("advisories", "their database cannot be fetched");
    }
    task.run(task.cargo(&args))
}

pub fn site(task: &mut Task) -> io::Result<()> {
    with_tool(task, "mdbook", &["mdbook", "build"])
}

/// Lints the workspace with its default features, and the builds that leave features out.
pub fn lints(task: &mut Task) -> io::Result<()> {
    let builds: [&[&str]; 4] = [
        &["--workspace", "--all-targets"],
        &["-p", "coracle", "-p", "coracle-sim", "--no-default-features"],
        &["-p", "coracle", "--no-default-features", "--features", "server"],
        &["-p", "coracle-tools", "--no-default-features"],
    ];
    builds.into_iter().try_for_each(|build| clippy(task, build))
}

pub fn clippy(task: &mut Task, build: &[&str]) -> io::Result<()> {
    task.run(task.cargo(&[&["clippy", "--locked"], build, &["--", "-Dwarnings"]].concat()))
}

pub fn documentation(task: &mut Task) -> io::Result<()> {
    let mut command = task.cargo(&["doc", "--workspace", "--no-deps", "--locked"]);
    command.env("RUSTDOCFLAGS", "-Dwarnings");
    task.run(command)
}

pub fn build_tests(task: &mut Task) -> io::Result<()> {
    task.run(task.cargo(&["test", "--workspace", "--locked", "--no-run"]))
}

/// Runs all test programs except the [`SIMULATIONS`], and the documentation tests.
pub fn tests(task: &mut Task) -> io::Result<()> {
    test(task, &["--workspace", "--config", &runner(SKIP, RUN)])
}

pub fn simulations(task: &mut Task) -> io::Result<()> {
    test(task, &["--workspace", "--tests", "--config", &runner(RUN, SKIP)])
}

/// Returns the setting that makes cargo pass each test program to one of two shell commands.
/// Selecting packages instead would change their features, and so compile them again.
fn runner(simulations: &str, others: &str) -> String {
    let script = format!("case ${{0##*/}} in {SIMULATIONS}) {simulations};; *) {others};; esac");
    format!("target.'cfg(all())'.runner = ['sh', '-c', '{script}']")
}

/// Runs tests on at least four threads, because they mostly wait for processes and disks.
pub fn test(task: &mut Task, selection: &[&str]) -> io::Result<()> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = env::var("RUST_TEST_THREADS").unwrap_or_else(|_| cores.max(4).to_string());
    let mut command = task.cargo(&[&["test", "--locked", "--no-fail-fast"], selection].concat());
    command.env("RUST_TEST_THREADS", threads);
    task.run(command)
}

/// Tests packaging with the debug binaries built for the tests, which avoids a release build.
pub fn package(task: &mut Task) -> io::Result<()> {
    task.run(task.cargo(&["build", "--workspace", "--locked", "--bins", "--tests"]))?;
    let mut command = task.command("bash", &["tools/packaging/debian/test.sh"]);
    command.env("BIN", target_dir()?.join("debug"));
    task.run(command)
}

/// Lints the Python code and builds the wheel.
pub fn wheel(task: &mut Task) -> io::Result<()> {
    with_tool(task, "python3", &["bash", "python/check.sh", "--no-tests"])
}

pub fn python(task: &mut Task) -> io::Result<()> {
    with_tool(task, "python3", &["bash", "python/check.sh"])
}

/// Runs `command`, or skips the step if `tool` is missing.
fn with_tool(task: &mut Task, tool: &str, command: &[&str]) -> io::Result<()> {
    if !succeeds(task.command(tool, &["--version"])) {
        task.skip(task.name(), &format!("{tool} is not installed"));
        return Ok(());
    }
    task.run(task.command(command[0], &command[1..]))
}
