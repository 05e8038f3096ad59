//! Checks that the mutant patches still apply, and that `docs/mutants.md` lists only existing
//! mutants.

use std::fs;

use coracle_tools::mutants::patch;
use coracle_tools::repository_root;

#[test]
fn each_mutant_applies_to_the_sources() {
    let root = repository_root();
    let mutants = patch::all(&root).expect("the patches are well formed");
    assert!(mutants.len() >= 100, "{} mutants", mutants.len());
    for mutant in mutants {
        for file in mutant.apply(&root).unwrap_or_else(|error| panic!("{error}")) {
            assert_ne!(file.source, file.text, "{} changes nothing in {}", mutant.name, file.path);
        }
    }
}

#[test]
fn the_page_names_mutants_that_exist() {
    let root = repository_root();
    let mutants = patch::all(&root).expect("the patches are well formed");
    let page = fs::read_to_string(root.join("docs/mutants.md")).expect("it can be read");
    let (_, table) = page.split_once("| mutant |").expect("it has the table");
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
    let mut count = 0;
    for (name, _) in rows {
        assert!(mutants.iter().any(|mutant| mutant.name == name), "there is no mutant {name}");
        count += 1;
    }
    assert!(count > 0, "no rows were found");
}
