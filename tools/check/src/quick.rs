//! The steps of `--quick`, which check a typical change in a few minutes.

use std::collections::BTreeSet;
use std::io;

use coracle_check::layout::policy::{CRATES, Crate};

use crate::steps;
use crate::task::Task;

/// Lints all code, which also finds the callers that a change breaks.
pub fn lints(task: &mut Task) -> io::Result<()> {
    steps::clippy(task, &["--workspace", "--all-targets"])
}

/// Runs the unit tests of the crates that have uncommitted changes.
pub fn tests(task: &mut Task) -> io::Result<()> {
    let mut targets = BTreeSet::new();
    let status = task.command("git", &["status", "--porcelain", "--no-renames", "-uall"]);
    let listed = task.try_run(status, |line| targets.extend(line.get(3..).and_then(target_of)))?;
    if !listed {
        return task.fail(&"git cannot list the changed files; run this in a git checkout");
    }
    if targets.is_empty() {
        task.skip("tests", "no crate with unit tests has uncommitted changes in its src directory");
    }
    targets.into_iter().try_for_each(|(package, target)| {
        steps::test(task, &["--quiet", "--all-features", "-p", package, target])
    })
}

/// Returns the package of `path`, and the cargo option that selects the unit tests for that file.
fn target_of(path: &str) -> Option<(&'static str, &'static str)> {
    let package = package_of(path)?;
    let is_in_program = match package {
        // The Python module links only inside an interpreter.
        "coracle-python" => return None,
        "coracle" => path == "src/main.rs" || path.starts_with("src/cli/"),
        "coracle-check" => !path.contains("/layout/") && !path.ends_with("/lib.rs"),
        _ => false,
    };
    Some((package, if is_in_program { "--bins" } else { "--lib" }))
}

/// Returns the package whose `src` directory contains `path`.
fn package_of(path: &str) -> Option<&'static str> {
    let path = format!("./{path}");
    let contains = |krate: &&Crate| {
        let dir = if krate.dir == "." { ".".to_owned() } else { format!("./{}", krate.dir) };
        path.starts_with(&format!("{dir}/src/"))
    };
    CRATES.iter().find(contains).map(|krate| krate.package)
}

#[cfg(test)]
mod tests {
    use super::{package_of, target_of};

    #[test]
    fn a_source_file_belongs_to_its_own_crate() {
        assert_eq!(package_of("src/lib.rs"), Some("coracle"));
        assert_eq!(package_of("engine/src/raft/log.rs"), Some("coracle-engine"));
        assert_eq!(package_of("tools/check/src/main.rs"), Some("coracle-check"));
        assert_eq!(package_of("docs/testing.md"), None);
    }

    #[test]
    fn a_file_of_a_program_is_tested_with_that_program() {
        assert_eq!(target_of("src/node/mod.rs"), Some(("coracle", "--lib")));
        assert_eq!(target_of("src/cli/lines.rs"), Some(("coracle", "--bins")));
        assert_eq!(target_of("tools/check/src/task.rs"), Some(("coracle-check", "--bins")));
        assert_eq!(target_of("tools/check/src/layout/mod.rs"), Some(("coracle-check", "--lib")));
        assert_eq!(target_of("python/src/lib.rs"), None);
    }
}
