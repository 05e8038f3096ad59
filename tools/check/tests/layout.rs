//! Tests that the repository follows its layout rules, that the checker catches a violation of each
//! rule, and that `docs/architecture.md` names only code that exists.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use coracle_check::layout::{self, Rule, policy};
use tempfile::TempDir;

#[test]
fn the_repository_keeps_all_rules() {
    let findings = layout::check(&layout::repository_root()).unwrap();
    let story: Vec<String> = findings.iter().map(ToString::to_string).collect();
    assert!(story.is_empty(), "\n{}", story.join("\n"));
}

/// A small repository that follows all rules. Each test breaks one of them.
struct Fixture(TempDir);

const HEAD: &str = "//! A file of the fixture.\n";

impl Fixture {
    fn new() -> Self {
        let fixture = Self(TempDir::new().unwrap());
        let dirs: Vec<String> =
            policy::CRATES.iter().map(|krate| format!("\"{}\"", krate.dir)).collect();
        let dirs = dirs.join(", ");
        for krate in policy::CRATES {
            let mut manifest = format!(
                "[package]\nname = \"{}\"\n[lints]\nworkspace = true\n[dependencies]\n",
                krate.package
            );
            for used in krate.may_use {
                manifest += &format!("{used} = {{ workspace = true }}\n");
            }
            if krate.dir == "." {
                manifest += "glommio = \"0.9\"\nio-uring = \"0.7\"\n[workspace]\n";
                manifest += &format!("members = [{dirs}]\ndefault-members = [{dirs}]\n");
            }
            fixture.write(&format!("{}/Cargo.toml", krate.dir), &manifest);
            fixture.write(&format!("{}/src/lib.rs", krate.dir), HEAD);
        }
        fixture
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn edit(&self, path: &str, from: &str, to: &str) {
        let text = fs::read_to_string(self.0.path().join(path)).unwrap();
        assert!(text.contains(from), "{path} has no {from:?}");
        self.write(path, &text.replace(from, to));
    }

    fn findings(&self) -> Vec<(Rule, String, usize)> {
        let findings = layout::check(self.0.path()).unwrap();
        findings.into_iter().map(|finding| (finding.rule, finding.path, finding.line)).collect()
    }

    /// Asserts that the only finding is a violation of `rule` at `path` and `line`.
    #[track_caller]
    fn caught(&self, rule: Rule, path: &str, line: usize) {
        assert_eq!(self.findings(), [(rule, path.to_owned(), line)]);
    }
}

#[test]
fn a_test_file_that_is_never_compiled_is_caught() {
    let fixture = Fixture::new();
    fixture.write("wal/tests/main.rs", &format!("{HEAD}mod named;\n"));
    fixture.write("wal/tests/named/mod.rs", HEAD);
    fixture.write("wal/tests/forgotten.rs", HEAD);
    fixture.caught(Rule::Unfinished, "wal/tests/forgotten.rs", 1);
}

/// Asserts that a file at `path` with `code` after its header violates `rule` at `line`.
#[track_caller]
fn code_is_caught(path: &str, code: &str, rule: Rule, line: usize) {
    let fixture = Fixture::new();
    fixture.write(path, &format!("{HEAD}{code}"));
    fixture.caught(rule, path, line);
}

#[track_caller]
fn code_passes(path: &str, code: &str) {
    let fixture = Fixture::new();
    fixture.write(path, &format!("{HEAD}{code}"));
    assert_eq!(fixture.findings(), []);
}

#[test]
fn the_fixture_itself_passes() {
    assert_eq!(Fixture::new().findings(), []);
}

#[test]
fn a_dependency_against_the_direction() {
    let fixture = Fixture::new();
    fixture.edit("wal/Cargo.toml", "[dependencies]", "[dependencies]\ncoracle-engine.path = \"\"");
    fixture.caught(Rule::DependencyDirection, "wal/Cargo.toml", 6);
}

#[test]
fn a_test_dependency_against_the_direction() {
    let fixture = Fixture::new();
    fixture.edit(
        "engine/core/Cargo.toml",
        "[dependencies]",
        "[dev-dependencies]\ncoracle.path = \"\"\n[dependencies]",
    );
    fixture.caught(Rule::DependencyDirection, "engine/core/Cargo.toml", 2);
}

#[test]
fn a_renamed_dependency_is_seen_through() {
    let fixture = Fixture::new();
    let renamed = "[dependencies]\nlower = { package = \"coracle-tools\", path = \"\" }";
    fixture.edit("wal/Cargo.toml", "[dependencies]", renamed);
    fixture.caught(Rule::DependencyDirection, "wal/Cargo.toml", 6);
}

#[test]
fn a_runtime_dependency_outside_its_owner() {
    for (package, manifest) in
        [("glommio", "engine/core/Cargo.toml"), ("io-uring", "bench/Cargo.toml")]
    {
        let fixture = Fixture::new();
        let added = format!("[target.'cfg(unix)'.dependencies]\n{package} = \"1\"\n[dependencies]");
        fixture.edit(manifest, "[dependencies]", &added);
        fixture.caught(Rule::RuntimeOwner, manifest, 6);
    }
}

#[test]
fn a_crate_that_is_no_default_member() {
    let fixture = Fixture::new();
    fixture.edit("Cargo.toml", "default-members = [\"wal\", ", "default-members = [");
    let findings = fixture.findings();
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert_eq!(findings[0].0, Rule::DefaultMembers);
}

#[test]
fn a_crate_beside_the_fixed_layout() {
    let fixture = Fixture::new();
    fixture.edit("Cargo.toml", "\nmembers = [", "\nmembers = [\"extra\", ");
    let findings = fixture.findings();
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert_eq!(findings[0].0, Rule::DefaultMembers);
}

#[test]
fn a_crate_with_lints_of_its_own() {
    let fixture = Fixture::new();
    fixture.edit("wal/Cargo.toml", "workspace = true", "workspace = false");
    fixture.caught(Rule::WorkspaceLints, "wal/Cargo.toml", 3);
}

#[test]
fn a_dependency_from_git() {
    let fixture = Fixture::new();
    let added = "[dependencies]\nbytes = { git = \"https://example.com/bytes\" }";
    fixture.edit("engine/core/Cargo.toml", "[dependencies]", added);
    fixture.caught(Rule::GitDependency, "engine/core/Cargo.toml", 6);
}

#[test]
fn a_patched_registry() {
    let fixture = Fixture::new();
    let added = "[patch.crates-io]\nbytes.path = \"bytes\"\n[dependencies]";
    fixture.edit("Cargo.toml", "[dependencies]", added);
    fixture.caught(Rule::GitDependency, "Cargo.toml", 5);
}

#[test]
fn a_manifest_that_is_not_toml() {
    let fixture = Fixture::new();
    fixture.write("bench/Cargo.toml", "[package\n");
    fixture.caught(Rule::Syntax, "bench/Cargo.toml", 1);
}

#[test]
fn a_file_without_a_head() {
    let fixture = Fixture::new();
    fixture.write("engine/core/tests/a.rs", "// A comment is not a head.\n");
    fixture.caught(Rule::FileHead, "engine/core/tests/a.rs", 1);
    fixture.write("engine/core/tests/a.rs", "//!\n");
    fixture.caught(Rule::FileHead, "engine/core/tests/a.rs", 1);
}

#[test]
fn work_left_for_later() {
    let word = concat!("TO", "DO");
    code_is_caught("src/a.rs", &format!("fn f() {{}} // {word}: more\n"), Rule::Unfinished, 2);
    code_passes("src/a.rs", &format!("const {word}S: u8 = 0;\n"));
}

#[test]
fn modules_that_import_each_other() {
    let fixture = Fixture::new();
    fixture.write("src/a.rs", &format!("{HEAD}use crate::b::B;\n"));
    fixture.write("src/b/mod.rs", &format!("{HEAD}use super::c;\n"));
    assert_eq!(fixture.findings(), []);
    // Comments, unit tests and paths into the module's own submodules do not count as imports.
    let harmless =
        "// crate::a\nuse super::deep::a;\n\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}\n";
    fixture.write("src/b/c.rs", &format!("{HEAD}{harmless}"));
    fixture.write("src/b/tests.rs", &format!("{HEAD}use crate::a;\n"));
    assert_eq!(fixture.findings(), []);
    fixture.write(
        "src/c.rs",
        &format!("{HEAD}fn f() {{\n    crate::{{a::f(), c}};\n    crate::a::f();\n}}\n"),
    );
    fixture.caught(Rule::ImportCircle, "src/a.rs", 2);
}

#[test]
fn an_import_through_the_root() {
    let fixture = Fixture::new();
    fixture.write("src/lib.rs", &format!("{HEAD}mod a;\nmod b;\npub use b::B;\n"));
    fixture.write("src/b.rs", &format!("{HEAD}pub struct B;\n"));
    fixture.write("src/a.rs", &format!("{HEAD}use crate::b::B;\n"));
    assert_eq!(fixture.findings(), []);
    for root in ["crate", "super"] {
        fixture.write("src/a.rs", &format!("{HEAD}use {root}::B;\n"));
        fixture.caught(Rule::RootImport, "src/a.rs", 2);
    }
}

#[test]
fn a_tree_without_a_manifest_is_an_error() {
    let empty = TempDir::new().unwrap();
    let error = layout::check(Path::new(empty.path())).unwrap_err().to_string();
    assert!(error.starts_with("cannot read Cargo.toml"), "{error}");
}

/// Returns the text between backticks in `text`.
fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Checks a code reference from the documentation, such as "`Type::run` in `src/file.rs`". Returns
/// the problem, if any.
fn fault_of_place(place: &str) -> Option<String> {
    let names: Vec<&str> = code_spans(place).collect();
    let Some((file, functions)) = names.split_last().filter(|(_, rest)| !rest.is_empty()) else {
        return Some(format!("{place:?} does not name a function and a file"));
    };
    let Ok(source) = fs::read_to_string(layout::repository_root().join(file)) else {
        return Some(format!("{file} does not exist"));
    };
    let words: Vec<&str> = source.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    let is_defined = |path: &str| {
        let (owner, name) = path.rsplit_once("::").unwrap_or(("fn", path));
        words.contains(&owner) && words.windows(2).any(|pair| pair == ["fn", name])
    };
    functions.iter().find(|path| !is_defined(path)).map(|path| format!("{file} lacks {path}"))
}

#[test]
fn every_step_of_the_tour_names_a_function_and_its_file() {
    let page = fs::read_to_string(layout::repository_root().join("docs/architecture.md")).unwrap();
    let tour = page.split("\n## ").find(|part| part.starts_with("The path of a write")).unwrap();
    let places = tour.lines().filter_map(|row| {
        let mut cells = row.strip_prefix("| ")?.split(" | ");
        cells.next()?.parse::<u32>().ok().and(cells.next())
    });
    let places: Vec<&str> = places.collect();
    assert!(places.len() >= 10, "the tour has only {} steps", places.len());
    let faults: Vec<_> =
        places.iter().flat_map(|cell| cell.split("; ")).filter_map(fault_of_place).collect();
    assert!(faults.is_empty(), "{faults:#?}");
    assert!(fault_of_place("`no_such_function` in `src/lib.rs`").is_some());
}

/// Cargo would silently leave out a file that `tests/main.rs` does not name.
#[test]
fn every_test_file_is_part_of_the_test_program_of_its_crate() {
    for krate in layout::policy::CRATES {
        let dir = layout::repository_root().join(krate.dir).join("tests");
        let Ok(main) = fs::read_to_string(dir.join("main.rs")) else { continue };
        for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
            let name = path.file_stem().unwrap().to_str().unwrap();
            let is_module = path.extension().is_some_and(|it| it == "rs")
                || ["mod.rs", "main.rs"].iter().any(|file| path.join(file).exists());
            let is_named = name == "main" || main.contains(&format!("mod {name};"));
            assert!(is_named || !is_module, "add `mod {name};` to {}/main.rs", dir.display());
        }
    }
}

#[test]
fn every_source_path_in_the_architecture_exists() {
    let root = layout::repository_root();
    let page = fs::read_to_string(root.join("docs/architecture.md")).unwrap();
    let prose: String = page.split("```").step_by(2).collect();
    let tops = ["wal/", "engine/", "src/", "tools/", "bench/", "tests/"];
    let paths = code_spans(&prose).filter(|span| tops.iter().any(|top| span.starts_with(top)));
    let missing: Vec<&str> = paths.filter(|path| !root.join(path).exists()).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn the_table_of_crates_in_the_architecture_is_true() {
    let root = layout::repository_root();
    let page = fs::read_to_string(root.join("docs/architecture.md")).unwrap();
    for krate in policy::CRATES {
        let dir = if krate.dir == "." { "src" } else { krate.dir };
        let start = format!("| `{dir}/` | `{}` |", krate.package);
        let row = page.lines().find(|row| row.starts_with(&start));
        let row = row.unwrap_or_else(|| panic!("no row starts with {start}"));
        let listed = row.split('|').nth(3).unwrap().split(',').map(str::trim);
        let manifest = fs::read_to_string(root.join(krate.dir).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
        let dependencies = dependencies.into_iter().flat_map(toml::Table::keys);
        let used = dependencies.filter(|name| name.starts_with("coracle"));
        assert_eq!(
            BTreeSet::from_iter(listed.filter(|name| !name.is_empty())),
            BTreeSet::from_iter(used.map(|name| name.trim_start_matches("coracle-"))),
            "{row}"
        );
    }
}
