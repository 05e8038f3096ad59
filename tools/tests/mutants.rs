//! Checks that the mutant patches still apply.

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
