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
    let mut packages = BTreeSet::new();
    let status = task.command("git", &["status", "--porcelain", "--no-renames", "-uall"]);
    let listed =
        task.try_run(status, |line| packages.extend(line.get(3..).and_then(package_of)))?;
    if !listed {
        return task.fail(&"git cannot list the changed files; run this in a git checkout");
    }
    if packages.is_empty() {
        task.skip("tests", "no crate has uncommitted changes in its src directory");
    }
    packages.into_iter().try_for_each(|package| {
        // `coracle-bench` has no library target, so its unit tests are in its binary.
        let target = if package == "coracle-bench" { "--bins" } else { "--lib" };
        steps::test(task, &["--quiet", "-p", package, target])
    })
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
    use super::package_of;

    #[test]
    fn a_source_file_belongs_to_its_own_crate() {
        assert_eq!(package_of("src/lib.rs"), Some("coracle"));
        assert_eq!(package_of("engine/src/raft/log.rs"), Some("coracle-engine"));
        assert_eq!(package_of("tools/check/src/main.rs"), Some("coracle-check"));
        assert_eq!(package_of("docs/testing.md"), None);
    }
}
