//! Enforces the architecture invariants of `docs/architecture.md` over the source tree.
//!
//! This covers rules that lints cannot express; names that a crate must not use are in its
//! `clippy.toml`. The checker parses manifests as TOML and Rust files as token trees. It needs no
//! compiler and takes milliseconds.
//!
//! * [`policy`] defines the rules as data: which crate may use which.
//! * [`manifest`] checks the manifests.
//! * [`source`] checks one Rust file.
//! * `circles` finds import cycles among the modules of a crate.
//!
//! The checker cannot see names introduced by another crate's macro.

mod circles;
pub mod manifest;
pub mod policy;
pub mod source;
mod tokens;

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// A layout rule. Its name appears in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    /// Dependencies between workspace crates go in one direction.
    DependencyDirection,
    /// Only `coracle-io` uses the runtime and io_uring.
    RuntimeOwner,
    /// Every crate except the oracle is a default member of the workspace.
    DefaultMembers,
    /// Every crate inherits the workspace lints.
    WorkspaceLints,
    /// Dependencies come from the registry.
    GitDependency,
    /// Every file starts with `//!` and a sentence that describes its contents.
    FileHead,
    /// The top-level modules of a crate have no import cycles.
    ImportCircle,
    /// A module imports an item from where it is defined, and not through its crate's root.
    RootImport,
    /// The code has no markers of unfinished work, and no test files that are never compiled.
    Unfinished,
    /// The file parses as Rust or TOML.
    Syntax,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DependencyDirection => "dependency-direction",
            Self::RuntimeOwner => "runtime-owner",
            Self::DefaultMembers => "default-members",
            Self::WorkspaceLints => "workspace-lints",
            Self::GitDependency => "git-dependency",
            Self::FileHead => "file-head",
            Self::ImportCircle => "import-circle",
            Self::RootImport => "root-import",
            Self::Unfinished => "unfinished",
            Self::Syntax => "syntax",
        })
    }
}

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// File path, relative to the repository root and separated by `/`.
    pub path: String,
    /// Line number, starting at 1.
    pub line: usize,
    /// The violated rule.
    pub rule: Rule,
    /// Description of the violation and how to fix it.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: [{}] {}", self.path, self.line, self.rule, self.message)
    }
}

/// An error reading the source tree.
#[derive(Debug, Error)]
pub enum LayoutError {
    /// A file or directory could not be read.
    #[error("cannot read {path}: {source}; run the check in the root of the repository")]
    Read {
        /// Path of the file or directory.
        path: String,
        /// The underlying error.
        source: io::Error,
    },
}

/// Checks the repository at `root`; findings are ordered by file and line.
///
/// # Errors
/// [`LayoutError`] when a manifest or source file cannot be read at all.
pub fn check(root: &Path) -> Result<Vec<Finding>, LayoutError> {
    let mut findings = Vec::new();
    let workspace = read(root, "Cargo.toml")?;
    manifest::check_workspace(&workspace, &mut findings);
    for krate in policy::CRATES {
        let path = join(krate.dir, "Cargo.toml");
        manifest::check_crate(krate, &path, &read(root, &path)?, &mut findings);
        let (src, mut modules) = (join(krate.dir, "src/"), circles::Modules::default());
        for path in rust_files(root, krate.dir)? {
            let text = read(root, &path)?;
            source::check(&path, &text, &mut findings);
            findings.extend(unused_tests(root, &path));
            if let Some(inner) = path.strip_prefix(&src) {
                modules.add(&path, inner, &text);
            }
        }
        modules.check(&mut findings);
        modules.check_root_imports(&mut findings);
    }
    findings.sort();
    Ok(findings)
}

/// Finds a test file that Cargo would silently leave out.
fn unused_tests(root: &Path, path: &str) -> Option<Finding> {
    let (dir, name) =
        path.strip_suffix("/mod.rs").or(path.strip_suffix(".rs"))?.rsplit_once('/')?;
    let is_candidate = Path::new(dir).ends_with("tests") && name != "main";
    let main = is_candidate.then(|| read(root, &join(dir, "main.rs")).ok())??;
    (!main.contains(&format!("mod {name};"))).then(|| Finding {
        path: path.to_owned(),
        line: 1,
        rule: Rule::Unfinished,
        message: format!("these tests never run; add `mod {name};` to {dir}/main.rs"),
    })
}

/// Returns the Rust files of the crate in `dir`, relative to `root` and sorted.
fn rust_files(root: &Path, dir: &str) -> Result<Vec<String>, LayoutError> {
    let mut files = Vec::new();
    for part in ["src", "tests", "benches", "examples"] {
        let part = join(dir, part);
        if root.join(&part).is_dir() {
            collect(root, &part, &mut files)?;
        }
    }
    let build = join(dir, "build.rs");
    if root.join(&build).is_file() {
        files.push(build);
    }
    files.sort();
    Ok(files)
}

fn collect(root: &Path, dir: &str, files: &mut Vec<String>) -> Result<(), LayoutError> {
    let unreadable = |source| LayoutError::Read { path: dir.to_owned(), source };
    for entry in fs::read_dir(root.join(dir)).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let path = join(dir, &entry.file_name().to_string_lossy());
        if entry.path().join("Cargo.toml").is_file() {
            // A nested crate is checked separately. For example, `tests/fuzz` is inside the root
            // package's tests.
            continue;
        }
        if entry.path().is_dir() {
            collect(root, &path, files)?;
        } else if path.ends_with(".rs") {
            files.push(path);
        }
    }
    Ok(())
}

fn read(root: &Path, path: &str) -> Result<String, LayoutError> {
    fs::read_to_string(root.join(path))
        .map_err(|source| LayoutError::Read { path: path.to_owned(), source })
}

fn join(dir: &str, name: &str) -> String {
    if dir == "." { name.to_owned() } else { format!("{dir}/{name}") }
}

/// Returns the root of the repository that this crate was built in.
#[must_use]
pub fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
