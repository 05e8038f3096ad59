//! Builds the simulator and the test programs, with all mutants.
//!
//! Cargo applies `--tests` to every selected package, and resolves features for each selection.
//! The selection is therefore fixed, and the manifests of the copy disable the tests that are not
//! needed. A later run for other mutants reuses everything that was compiled.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::{Table, Value};

use super::build::{BuildError, Builder};
use super::killer::{Killer, PACKAGES};
use super::patch::{self, Mutant, MutantError};
use super::switch::Switched;

/// Programs that contain all mutants. A mutant's number is its 1-based position in the list.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Programs {
    pub(super) simulator: Option<PathBuf>,
    pub(super) tests: Vec<TestProgram>,
}

#[derive(Debug)]
pub(super) struct TestProgram {
    pub(super) package: String,
    pub(super) is_lib: bool,
    pub(super) path: PathBuf,
    /// The package's directory, in which tests expect to run.
    pub(super) dir: PathBuf,
}

/// Cargo's message about an executable that it has built.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Programs {
    /// Builds the programs that `killers` need from the repository at `root`. Without killers, only
    /// checks that the mutants compile.
    ///
    /// # Errors
    /// Fails if a patch does not apply, changes more than function bodies, or does not compile.
    pub fn build(
        root: &Path,
        profile: &str,
        mutants: &[Mutant],
        killers: &[Killer],
    ) -> Result<Self, BuildError> {
        let mut files = switched_sources(root, mutants)?;
        for (package, path) in PACKAGES {
            let mut manifest = read_manifest(&root.join(path))?;
            disable_unused_tests(&mut manifest, package, killers);
            files.push((path.to_owned(), manifest.to_string()));
        }
        let builder = Builder::new(root);
        builder.copy(files)?;

        let cargo = |args: &[&str], settings: &[String]| {
            let mut command = builder.cargo_with_profile(profile, args);
            command.args(PACKAGES.iter().flat_map(|(package, _)| ["-p", package]));
            command.args(settings.iter().map(|it| format!("--config=profile.{profile}.{it}")));
            command.arg("--message-format=json-render-diagnostics");
            let output = command.output().map_err(BuildError::Start)?;
            if !output.status.success() {
                return Err(BuildError::Compile(String::from_utf8_lossy(&output.stderr).into()));
            }
            Self::from_messages(&String::from_utf8_lossy(&output.stdout))
        };
        if killers.is_empty() {
            return cargo(&["check"], &[]);
        }
        let mut programs = Self::default();
        if killers.iter().any(|killer| matches!(killer, Killer::Test { .. })) {
            programs.tests = cargo(&["build", "--tests"], &[])?.tests;
        }
        if killers.iter().any(|killer| matches!(killer, Killer::Sim { .. })) {
            // Unlike the tests, the simulator runs long enough for optimisation to pay.
            let hot = ["wal", "base", "raft", "shard", "codec", "tables", "engine", "sim"];
            let settings = hot.map(|name| format!("package.coracle-{name}.opt-level=1"));
            programs.simulator = cargo(&["build", "--bin", "sim"], &settings)?.simulator;
        }
        Ok(programs)
    }

    fn from_messages(messages: &str) -> Result<Self, BuildError> {
        let mut programs = Self::default();
        for artifact in messages.lines().filter_map(|line| serde_json::from_str(line).ok()) {
            let Artifact { executable, manifest_path, target, profile } = artifact;
            if profile.test {
                let manifest = read_manifest(&manifest_path)?;
                programs.tests.push(TestProgram {
                    package: manifest["package"]["name"].as_str().unwrap_or_default().to_owned(),
                    is_lib: target.kind != ["test"],
                    path: executable,
                    dir: manifest_path.with_file_name(""),
                });
            } else if target.name == "sim" {
                programs.simulator = Some(executable);
            }
        }
        // Unit tests are faster, so they come first.
        programs.tests.sort_by_key(|program| (!program.is_lib, program.path.clone()));
        Ok(programs)
    }
}

fn switched_sources(root: &Path, mutants: &[Mutant]) -> Result<Vec<(String, String)>, MutantError> {
    let mut switched = Switched::default();
    for (number, mutant) in (1..).zip(mutants) {
        if !switched.add(number, &mutant.apply(root)?) {
            let problem = "it changes more than function bodies; see docs/mutants.md".to_owned();
            return Err(MutantError::Malformed { name: mutant.name.clone(), problem });
        }
    }
    Ok(switched.files())
}

fn read_manifest(path: &Path) -> Result<Table, BuildError> {
    let invalid = |error| BuildError::Compile(format!("{}: {error}", path.display()));
    patch::read(path)?.parse().map_err(invalid)
}

/// Edits the manifest of the package `name`, so that `--tests` selects only what `killers` need.
fn disable_unused_tests(manifest: &mut Table, name: &str, killers: &[Killer]) {
    let (mut unit, mut integration) = (false, false);
    for killer in killers {
        if let Killer::Test { package, lib_only, .. } = killer
            && *package == name
        {
            unit = true;
            integration |= !lib_only;
        }
    }
    let disable = |section: &mut Value, key: &str| {
        if let Some(table) = section.as_table_mut() {
            table.insert(key.to_owned(), false.into());
        }
    };
    for kind in ["bin", "example"] {
        for target in manifest.get_mut(kind).and_then(Value::as_array_mut).into_iter().flatten() {
            disable(target, "test");
        }
    }
    if !unit {
        disable(manifest.entry("lib").or_insert(Table::new().into()), "test");
    }
    if !integration {
        manifest.remove("test");
        disable(&mut manifest["package"], "autotests");
    }
}
