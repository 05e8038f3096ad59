//! The file format of a mutant: `tools/mutants/NAME.patch`.
//!
//! Four header lines give the bug (`What:`), its origin (`History:`), the conditions that expose it
//! (`Shows:`) and the [check that detects it](super::killer) (`Killed-by:`). They are followed by
//! an empty line and the output of `git diff`.

use std::fs;
use std::io;
use std::path::Path;

use diffy::Patch;
use thiserror::Error;

/// The patch directory, relative to the repository root.
pub(super) const DIR: &str = "tools/mutants";

/// A known bug and the source change that introduces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutant {
    /// Name of the mutant.
    pub name: String,
    /// Description of the bug.
    pub what: String,
    /// Origin of the bug, or the class of bugs that it represents.
    pub history: String,
    /// Conditions that expose the bug.
    pub shows: String,
    /// The part of the product that the patch changes.
    pub part: Part,
    changes: Vec<Change>,
}

/// A mutant's change to one file.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    path: String,
    diff: String,
}

/// A file with a mutant applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    /// Path relative to the repository root.
    pub path: String,
    /// Contents without the mutant.
    pub source: String,
    /// Contents with the mutant.
    pub text: String,
}

/// A part of the product.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// `wal/src`.
    Wal,
    /// The crates in `engine`.
    Engine,
    /// `src`.
    Library,
    /// `tools/server/src`.
    Server,
}

impl Part {
    /// Returns the source directory.
    #[must_use]
    pub const fn dir(self) -> &'static str {
        match self {
            Self::Wal => "wal/src",
            Self::Engine => "engine",
            Self::Library => "src",
            Self::Server => "tools/server/src",
        }
    }

    fn of(path: &str) -> Option<Self> {
        let holds = |part: &Self| path.strip_prefix(part.dir()).is_some_and(|p| p.starts_with('/'));
        [Self::Wal, Self::Engine, Self::Library, Self::Server].into_iter().find(holds)
    }
}

/// An error loading or applying a mutant.
#[derive(Debug, Error)]
pub enum MutantError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// Path of the file.
        path: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The patch is malformed.
    #[error("{DIR}/{name}.patch: {problem}")]
    Malformed {
        /// Name of the mutant.
        name: String,
        /// Description of the problem.
        problem: String,
    },
    /// The patch no longer applies to the sources.
    #[error("{DIR}/{name}.patch does not apply to {path}: {problem}; adapt it to the sources")]
    Outdated {
        /// Name of the mutant.
        name: String,
        /// The file that the patch changes.
        path: String,
        /// The reason why the patch does not apply.
        problem: String,
    },
}

/// Returns all mutants of the repository at `root`, sorted by part and name.
///
/// # Errors
/// [`MutantError`].
pub fn all(root: &Path) -> Result<Vec<Mutant>, MutantError> {
    let dir = root.join(DIR);
    let failed = |source| MutantError::Read { path: dir.display().to_string(), source };
    let mut mutants = Vec::new();
    for entry in fs::read_dir(&dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let Some(name) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".patch"))
        else {
            continue;
        };
        mutants.push(Mutant::parse(name, &read(&path)?)?);
    }
    mutants.sort_by(|a, b| (a.part, &a.name).cmp(&(b.part, &b.name)));
    Ok(mutants)
}

pub(super) fn read(path: &Path) -> Result<String, MutantError> {
    let failed = |source| MutantError::Read { path: path.display().to_string(), source };
    fs::read_to_string(path).map_err(failed)
}

impl Mutant {
    fn parse(name: &str, text: &str) -> Result<Self, MutantError> {
        let malformed = |problem: String| MutantError::Malformed { name: name.into(), problem };
        let (head, diffs) = text.split_once("\n\ndiff --git ").ok_or_else(|| {
            malformed("an empty line and the output of `git diff` are missing".into())
        })?;
        let field = |title: &str| {
            let found = head.lines().find_map(|line| line.strip_prefix(title));
            let found = found.map(str::trim).filter(|value| !value.is_empty());
            found
                .map(str::to_owned)
                .ok_or_else(|| malformed(format!("the `{title} ...` line is missing or empty")))
        };
        let mut changes = Vec::new();
        for diff in diffs.split("\ndiff --git ") {
            let start =
                diff.find("--- a/").ok_or_else(|| malformed("a diff has no `--- a/`".into()))?;
            let diff = format!("{}\n", diff[start..].trim_end_matches('\n'));
            let path = diff.lines().next().and_then(|line| line.strip_prefix("--- a/"));
            let path = path.unwrap_or_default().to_owned();
            changes.push(Change { path, diff });
        }
        let part = changes.first().and_then(|change| Part::of(&change.path));
        let part = part.ok_or_else(|| malformed("it changes no source of the product".into()))?;
        let (what, history, shows) = (field("What:")?, field("History:")?, field("Shows:")?);
        Ok(Self { name: name.to_owned(), what, history, shows, part, changes })
    }

    /// Applies the patch in memory and returns the changed files.
    ///
    /// # Errors
    /// Returns a [`MutantError`], usually because the sources have changed.
    pub fn apply(&self, root: &Path) -> Result<Vec<Changed>, MutantError> {
        let mut files = Vec::new();
        for Change { path, diff } in &self.changes {
            let outdated = |problem: String| {
                let (name, path) = (self.name.clone(), path.clone());
                MutantError::Outdated { name, path, problem }
            };
            let patch = Patch::from_str(diff).map_err(|error| outdated(error.to_string()))?;
            let source = read(&root.join(path))?;
            let text =
                diffy::apply(&source, &patch).map_err(|error| outdated(error.to_string()))?;
            files.push(Changed { path: path.clone(), source, text });
        }
        Ok(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATCH: &str = "What: one is two\nHistory: none\nShows: at once\n\n\
        diff --git a/wal/src/a.rs b/wal/src/a.rs\nindex 1..2 100644\n--- a/wal/src/a.rs\n+++ b/wal/src/a.rs\n\
        @@ -1,3 +1,3 @@\n zero\n-one\n+two\n three\n\
        diff --git a/wal/src/b.rs b/wal/src/b.rs\n--- a/wal/src/b.rs\n+++ b/wal/src/b.rs\n@@ -1 +1,2 @@\n four\n+five\n";

    fn sources(a: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(dir.path().join("wal/src")).expect("it is made");
        fs::write(dir.path().join("wal/src/a.rs"), a).expect("it is written");
        fs::write(dir.path().join("wal/src/b.rs"), "four\n").expect("it is written");
        dir
    }

    #[test]
    fn a_patch_applies_where_its_lines_are_now() {
        let mutant = Mutant::parse("test", PATCH).expect("it is well formed");
        assert_eq!((mutant.part, &*mutant.what), (Part::Wal, "one is two"));
        let dir = sources("new\nnew\nzero\none\nthree\n");
        let files = mutant.apply(dir.path()).expect("it applies");
        let files: Vec<_> = files.iter().map(|file| (&*file.path, &*file.text)).collect();
        let expected =
            [("wal/src/a.rs", "new\nnew\nzero\ntwo\nthree\n"), ("wal/src/b.rs", "four\nfive\n")];
        assert_eq!(files, expected);
    }

    #[test]
    fn a_patch_for_lines_that_are_gone_is_refused_by_name() {
        let mutant = Mutant::parse("test", PATCH).expect("it is well formed");
        let dir = sources("zero\nother\nthree\n");
        let error = mutant.apply(dir.path()).expect_err("the line is gone").to_string();
        assert!(
            error.starts_with("tools/mutants/test.patch does not apply to wal/src/a.rs"),
            "{error}"
        );
    }

    #[test]
    fn a_patch_says_what_it_is() {
        for line in ["What: one is two\n", "History: none\n", "Shows: at once\n"] {
            let error =
                Mutant::parse("test", &PATCH.replace(line, "")).expect_err("a line is gone");
            let (title, _) = line.split_once(' ').expect("it has a title");
            assert!(error.to_string().contains(title), "{error}");
        }
        let elsewhere = PATCH.replace("wal/src", "bench/src");
        assert!(Mutant::parse("test", &elsewhere).is_err());
    }
}
