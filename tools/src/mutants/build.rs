//! Maintains a copy of the repository in `target/mutants` and compiles it with mutants applied.
//!
//! The copy is kept between builds and only changed files are written, so that cargo can build
//! incrementally.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use thiserror::Error;

use super::patch::{Changed, Mutant, MutantError};
use super::switch::Switched;

/// The cargo profile of [`Builder::cargo`].
const PROFILE: &str = "sim";

/// Directories that no build needs.
const LEFT_OUT: [&str; 2] = ["target", ".git"];

/// An error building a mutant.
#[derive(Debug, Error)]
pub enum BuildError {
    /// The mutant's patch cannot be used.
    #[error(transparent)]
    Mutant(#[from] MutantError),
    /// The copy of the repository cannot be updated.
    #[error("cannot copy {path}: {source}")]
    Copy {
        /// The path being copied.
        path: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Cargo cannot be started.
    #[error("cannot start cargo: {0}")]
    Start(io::Error),
    /// Compilation failed.
    #[error("it does not compile:\n{0}")]
    Compile(String),
}

/// Builds mutants in one copy of the repository.
#[derive(Debug)]
pub struct Builder {
    root: PathBuf,
    copy: PathBuf,
    target: PathBuf,
}

impl Builder {
    /// Creates a builder for the repository at `root`.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        let own = root.join("target/mutants");
        Self { root: root.to_owned(), copy: own.join("tree"), target: own.join("build") }
    }

    /// Applies all mutants that can share one build to the copy, and returns for each whether it
    /// was included. To enable a mutant, set [`VARIABLE`](super::switch::VARIABLE) to its 1-based
    /// position in `mutants`.
    ///
    /// # Errors
    /// [`BuildError`].
    pub fn put_in_many(&self, mutants: &[Mutant]) -> Result<Vec<bool>, BuildError> {
        let mut switched = Switched::default();
        let mut are_there = Vec::new();
        for (nth, mutant) in mutants.iter().enumerate() {
            are_there.push(switched.add(nth + 1, &mutant.apply(&self.root)?));
        }
        self.copy(switched.files())?;
        Ok(are_there)
    }

    /// Syncs the copy with the repository and applies `mutant`.
    ///
    /// # Errors
    /// [`BuildError`].
    pub fn put_in(&self, mutant: &Mutant) -> Result<(), BuildError> {
        let changed = mutant.apply(&self.root)?;
        self.copy(changed.into_iter().map(|Changed { path, text, .. }| (path, text)).collect())
    }

    /// Syncs the copy with the repository, substituting the contents in `changed`.
    pub(super) fn copy(&self, changed: Vec<(String, String)>) -> Result<(), BuildError> {
        let mut changed: BTreeMap<PathBuf, String> =
            changed.into_iter().map(|(path, text)| (path.into(), text)).collect();
        let wanted = files(&self.root)?;
        for path in &wanted {
            let failed = copying(path);
            let source = match changed.remove(path) {
                Some(text) => text.into_bytes(),
                None => fs::read(self.root.join(path)).map_err(&failed)?,
            };
            let to = self.copy.join(path);
            if fs::read(&to).is_ok_and(|there| there == source) {
                continue;
            }
            if let Some(dir) = to.parent() {
                fs::create_dir_all(dir).map_err(&failed)?;
            }
            fs::write(&to, source).map_err(&failed)?;
            let permissions = fs::metadata(self.root.join(path)).map_err(&failed)?.permissions();
            fs::set_permissions(&to, permissions).map_err(&failed)?;
        }
        for gone in files(&self.copy)?.difference(&wanted) {
            fs::remove_file(self.copy.join(gone)).map_err(copying(gone))?;
        }
        Ok(())
    }

    /// Compiles the simulator in the copy. Returns its path and the build time.
    ///
    /// # Errors
    /// [`BuildError`].
    pub fn simulator(&self) -> Result<(PathBuf, Duration), BuildError> {
        let took = self.compile(&["build", "-p", "coracle-tools", "--bin", "sim"])?;
        Ok((self.target.join(PROFILE).join("sim"), took))
    }

    /// Compiles the tests selected by `selection` in the copy.
    ///
    /// # Errors
    /// [`BuildError`].
    pub fn tests(&self, selection: &[&str]) -> Result<Duration, BuildError> {
        self.compile(&[&["test", "--no-run"], selection].concat())
    }

    /// Checks that the product compiles.
    ///
    /// # Errors
    /// [`BuildError`].
    pub fn check(&self) -> Result<Duration, BuildError> {
        self.compile(&[
            "check",
            "-p",
            "coracle-wal",
            "-p",
            "coracle-engine",
            "-p",
            "coracle-server",
        ])
    }

    fn compile(&self, args: &[&str]) -> Result<Duration, BuildError> {
        let start = Instant::now();
        let Output { status, stderr, .. } = self.cargo(args).output().map_err(BuildError::Start)?;
        if status.success() {
            return Ok(start.elapsed());
        }
        Err(BuildError::Compile(String::from_utf8_lossy(&stderr).into_owned()))
    }

    /// Returns a cargo command that runs in the copy.
    #[must_use]
    pub fn cargo(&self, args: &[&str]) -> Command {
        self.cargo_with_profile(PROFILE, args)
    }

    pub(super) fn cargo_with_profile(&self, profile: &str, args: &[&str]) -> Command {
        let (subcommand, args) = args.split_first().expect("cargo has a subcommand");
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| OsString::from("cargo"));
        let mut command = Command::new(cargo);
        command
            .arg(subcommand)
            .args(["--quiet", "--locked", "--profile", profile, "--target-dir"])
            .arg(&self.target)
            .args(args)
            .current_dir(&self.copy)
            .stdin(Stdio::null());
        command
    }
}

fn copying(path: &Path) -> impl Fn(io::Error) -> BuildError {
    move |source| BuildError::Copy { path: path.display().to_string(), source }
}

/// Returns the files under `root`, as relative paths.
fn files(root: &Path) -> Result<BTreeSet<PathBuf>, BuildError> {
    let mut files = BTreeSet::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        let entries = match fs::read_dir(root.join(&dir)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(copying(&dir)(error)),
        };
        for entry in entries {
            let entry = entry.map_err(copying(&dir))?;
            let path = dir.join(entry.file_name());
            let kind = entry.file_type().map_err(copying(&path))?;
            if kind.is_file() {
                files.insert(path);
            } else if kind.is_dir() && !LEFT_OUT.iter().any(|name| entry.file_name() == *name) {
                dirs.push(path);
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_follows_the_repository_and_touches_nothing_else() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path();
        let write = |path: &str, text: &str| {
            fs::create_dir_all(root.join(path).parent().expect("it has one")).expect("it is made");
            fs::write(root.join(path), text).expect("it is written");
        };
        write("src/a.rs", "a");
        write("src/b.rs", "b");
        write(".git/HEAD", "x");
        let builder = Builder::new(root);
        builder.copy(Vec::new()).expect("it copies");
        let copied = || files(&builder.copy).expect("it can be read");
        assert_eq!(copied(), ["src/a.rs", "src/b.rs"].map(PathBuf::from).into());
        let written = |path: &str| {
            let metadata = fs::metadata(builder.copy.join(path)).expect("it is there");
            metadata.modified().expect("it has a time")
        };
        let before = written("src/a.rs");
        fs::remove_file(root.join("src/b.rs")).expect("it goes");
        write("src/c.rs", "c");
        builder.copy(Vec::new()).expect("it copies");
        assert_eq!(copied(), ["src/a.rs", "src/c.rs"].map(PathBuf::from).into());
        assert_eq!(written("src/a.rs"), before);
    }
}
