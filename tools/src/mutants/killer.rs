//! The `Killed-by:` line of a patch, which names the check that detects the mutant.

use std::fmt;
use std::fs;
use std::path::Path;
use std::str::FromStr;

use super::patch::{self, DIR, Mutant, MutantError};

const TITLE: &str = "Killed-by:";

/// The simulator's flags that select a kind of run.
const MODES: [&str; 8] = [
    "--connections",
    "--batches",
    "--durable",
    "--balancer",
    "--services",
    "--upgrades",
    "--messages",
    "--once",
];

/// The packages that can be built for a check, and their manifests.
pub(super) const PACKAGES: [(&str, &str); 13] = [
    ("coracle", "Cargo.toml"),
    ("coracle-base", "engine/base/Cargo.toml"),
    ("coracle-codec", "engine/codec/Cargo.toml"),
    ("coracle-engine", "engine/core/Cargo.toml"),
    ("coracle-health", "engine/health/Cargo.toml"),
    ("coracle-io", "engine/io/Cargo.toml"),
    ("coracle-raft", "engine/raft/Cargo.toml"),
    ("coracle-server", "tools/server/Cargo.toml"),
    ("coracle-shard", "engine/shard/Cargo.toml"),
    ("coracle-sim", "tools/sim/Cargo.toml"),
    ("coracle-tables", "engine/tables/Cargo.toml"),
    ("coracle-tools", "tools/Cargo.toml"),
    ("coracle-wal", "wal/Cargo.toml"),
];

/// A check that is expected to detect a mutant.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Killer {
    /// The simulator: `sim [MODE] [--seed SEED]`.
    #[non_exhaustive]
    Sim {
        /// The flag that selects the kind of run, such as `--durable`.
        mode: Option<&'static str>,
        /// The seed to try first.
        seed: Option<u64>,
    },
    /// The tests of a package: `test PACKAGE [--lib] [FILTER]`.
    #[non_exhaustive]
    Test {
        /// Name of the package.
        package: &'static str,
        /// Whether to leave out the integration tests.
        lib_only: bool,
        /// Tests whose names contain this text are tried first.
        filter: String,
    },
}

impl Killer {
    /// Reads the killer from the patch of `mutant` in the repository at `root`.
    ///
    /// # Errors
    /// Fails if the patch cannot be read, or if the line is missing or malformed.
    pub fn of(root: &Path, mutant: &Mutant) -> Result<Self, MutantError> {
        let text = patch::read(&root.join(format!("{DIR}/{}.patch", mutant.name)))?;
        text.lines()
            .find_map(|line| line.strip_prefix(TITLE))
            .ok_or_else(|| format!("the `{TITLE} ...` line is missing"))
            .and_then(str::parse)
            .map_err(|problem| MutantError::Malformed { name: mutant.name.clone(), problem })
    }

    /// Replaces the killer in the patch of `mutant`.
    ///
    /// # Errors
    /// Fails if the patch cannot be read or written.
    pub fn store(&self, root: &Path, mutant: &Mutant) -> std::io::Result<()> {
        let path = root.join(format!("{DIR}/{}.patch", mutant.name));
        let (text, new) = (fs::read_to_string(&path)?, format!("{TITLE} {self}\n"));
        let lines =
            text.split_inclusive('\n').map(|old| if old.starts_with(TITLE) { &new } else { old });
        fs::write(path, lines.collect::<String>())
    }

    fn from_words(words: &[&str]) -> Option<Self> {
        match words {
            ["sim", rest @ ..] => {
                let mode = MODES.into_iter().find(|mode| rest.first() == Some(mode));
                let seed = match rest[usize::from(mode.is_some())..] {
                    [] => None,
                    ["--seed", seed] => Some(seed.parse().ok()?),
                    _ => return None,
                };
                Some(Self::Sim { mode, seed })
            }
            ["test", package, rest @ ..] => {
                let (package, _) = PACKAGES.into_iter().find(|(name, _)| name == package)?;
                let lib_only = rest.first() == Some(&"--lib");
                let filter = match rest[usize::from(lib_only)..] {
                    [] => String::new(),
                    [filter] if !filter.starts_with('-') => filter.to_owned(),
                    _ => return None,
                };
                Some(Self::Test { package, lib_only, filter })
            }
            _ => None,
        }
    }
}

impl FromStr for Killer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_words(&text.split_whitespace().collect::<Vec<_>>()).ok_or_else(|| {
            format!(
                "expected `sim [{}] [--seed SEED]` or `test {} [--lib] [FILTER]`, found `{}`",
                MODES.join("|"),
                PACKAGES.map(|(name, _)| name).join("|"),
                text.trim()
            )
        })
    }
}

impl fmt::Display for Killer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sim { mode, seed } => {
                f.write_str("sim")?;
                if let Some(mode) = mode {
                    write!(f, " {mode}")?;
                }
                if let Some(seed) = seed {
                    write!(f, " --seed {seed}")?;
                }
            }
            Self::Test { package, lib_only, filter } => {
                write!(f, "test {package}")?;
                if *lib_only {
                    f.write_str(" --lib")?;
                }
                if !filter.is_empty() {
                    write!(f, " {filter}")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::switch::Switched;

    #[test]
    fn killers_round_trip_and_mistakes_are_rejected() {
        for text in ["sim", "sim --durable --seed 7", "test coracle-wal", "test coracle --lib a"] {
            assert_eq!(text.parse::<Killer>().expect("it is valid").to_string(), text);
        }
        for text in ["", "sim --fast", "sim --seed x", "test nothing", "test coracle --tests"] {
            assert!(text.parse::<Killer>().is_err(), "{text}");
        }
    }

    #[test]
    fn every_patch_names_its_killer_and_shares_the_build() {
        let root = crate::repository_root();
        let mut switched = Switched::default();
        for mutant in patch::all(&root).expect("the patches are well formed") {
            Killer::of(&root, &mutant).unwrap_or_else(|error| panic!("{error}"));
            let changes = mutant.apply(&root).unwrap_or_else(|error| panic!("{error}"));
            assert!(switched.add(1, &changes), "{} changes more than function bodies", mutant.name);
        }
    }
}
