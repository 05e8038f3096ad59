//! Differential tests of Coracle's Raft core against the `raft` crate (TiKV's raft-rs).
//!
//! A difference is either a bug or a row of the table in [`known`]. Runs are random but
//! reproducible: `CORACLE_ORACLE_CASES` sets the number of cases of each kind, and
//! `CORACLE_ORACLE_SEED` sets the seed. A failing case is shrunk and printed step by step.
//!
//! Reads, lost connections, limits on data in flight and snapshots are not compared. The `raft` crate
//! needs `protoc`, which its build includes for Linux on x86-64 and AArch64.
#![allow(missing_docs, clippy::unwrap_used)]

mod case;
mod cluster;
mod known;
mod ours;
mod pair;
mod script;
mod search;
mod story;
mod tally;
mod theirs;
mod translate;
mod twins;

#[test]
fn clusters_decide_alike_at_each_step() {
    search::search(cluster::cases(), cluster::run);
}

#[test]
fn a_replica_among_scripted_peers_decides_alike() {
    search::search(script::cases(), script::run);
}

#[test]
fn clusters_of_either_kind_come_to_the_same() {
    search::search(twins::cases(), twins::run);
}

/// A known difference that no longer occurs must be removed, or its exemption could hide a bug.
#[test]
fn every_known_difference_is_met() {
    // The short search is enough for the default seed.
    for cases in [50, 500] {
        if known::TABLE.iter().all(|difference| known::seen(difference.known) > 0) {
            break;
        }
        search::search_some(cases, cluster::cases(), cluster::run);
        search::search_some(cases, script::cases(), script::run);
    }
    for (place, difference) in known::TABLE.iter().enumerate() {
        let known::Difference { known, what, why, place: code } = difference;
        assert_eq!(*known as usize, place, "the table has the order of the names");
        let seen = known::seen(*known);
        println!("{known:?}, {seen} times: {what}. {why} ({code})");
        assert!(seen > 0, "{known:?} was never met");
    }
}
