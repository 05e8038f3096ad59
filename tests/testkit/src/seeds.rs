//! Chooses the seeds of randomised tests.
//!
//! Each test runs a few seeds by default. `CORACLE_SEEDS=N cargo test --profile sim` runs `N`
//! consecutive seeds instead, and `CORACLE_SEED` sets the first of them.

/// Maximum number of seeds that [`assert_reached`] adds to the chosen ones.
const FURTHER_SEEDS_MAX: usize = 300;

fn variable(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

/// Returns true if the environment asks for several seeds. A single one repeats a failure.
pub fn is_long_run() -> bool {
    variable("CORACLE_SEEDS") > Some(1)
}

/// Returns the seeds that the environment asks for, or else the `usual` ones.
pub fn seeds(usual: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let usual = Vec::from_iter(usual);
    match (variable("CORACLE_SEED"), variable("CORACLE_SEEDS")) {
        (None, None) => usual,
        (first, count) => {
            let first = first.unwrap_or(0);
            (first..first + count.unwrap_or(usual.len() as u64)).collect()
        }
    }
}

/// Runs the `chosen` seeds, and then further ones until each of `goals` has happened. `run` returns
/// the names of what happened. A change that sends the chosen seeds another way therefore only makes
/// the test slower.
pub fn assert_reached<Name: AsRef<str>>(
    chosen: &[u64],
    goals: &[&str],
    run: &dyn Fn(u64) -> Vec<Name>,
) {
    search(chosen, chosen.len(), goals, run);
}

/// Like [`assert_reached`], for expensive seeds: tries the `promising` ones in order, and stops as
/// soon as all goals are reached. A long run does not stop early.
pub fn assert_reached_soon(
    promising: &[u64],
    goals: &[&str],
    run: &dyn Fn(u64) -> Vec<&'static str>,
) {
    let chosen = seeds(promising.iter().copied());
    search(&chosen, if is_long_run() { chosen.len() } else { 1 }, goals, run);
}

fn search<Name: AsRef<str>>(
    chosen: &[u64],
    runs_min: usize,
    goals: &[&str],
    run: &dyn Fn(u64) -> Vec<Name>,
) {
    let mut missing = goals.to_vec();
    let further = (0..).filter(|seed| !chosen.contains(seed)).take(FURTHER_SEEDS_MAX);
    for (done, seed) in (1_usize..).zip(chosen.iter().copied().chain(further)) {
        let happened = run(seed);
        missing.retain(|goal| happened.iter().all(|name| name.as_ref() != *goal));
        if !missing.is_empty() {
            println!("missing after seed {seed}: {missing:?}");
        } else if done >= runs_min {
            return;
        }
    }
    panic!("never happened: {missing:?}");
}
