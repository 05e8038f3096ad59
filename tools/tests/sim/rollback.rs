//! Scenarios in which a voter fails just as a membership change makes the shard depend on it.

use coracle_testkit::seeds::{assert_reached, seeds};
use coracle_tools::sim::Settings;
use coracle_tools::sim::plan::{Bits, Fault, How, Plan, Timed, Who};
use coracle_tools::sim::script::run_for_members;

use super::back_off::SETTINGS;

const LEADER: Who = Who::Node(0);
const ESSENTIAL: Who = Who::Node(1);
const REMOVED: Who = Who::Node(2);

/// When the change is requested. The rollback is due an election timeout later.
const CHANGE_MS: u64 = 6000;

/// Removes node 3 while clients work. Node 2 answers the quorum probe, and loses power before it has
/// stored the change. The times of `more` count from the request. Returns the final configuration.
fn remove_a_voter(seed: u64, how: How, more: &[(u64, Fault)]) -> String {
    let settings = Settings {
        shards: 1,
        priorities: vec![1, 0, 0],
        clients: 2,
        operations: 200,
        think_ms_max: 200,
        chaos_ms: 2 * CHANGE_MS,
        ..toml::from_str(SETTINGS).unwrap()
    };
    let (none, removed) = (Bits(0), Bits(0b100));
    let faults = [
        (0, Fault::DiskStall { who: ESSENTIAL, ms: 100 }),
        (1, Fault::ChangeMembers { shard: 0, voters: none, learners: none, removed, how }),
        (50, Fault::PowerCut { who: ESSENTIAL, down_ms: 3000, mid_write: false }),
    ];
    let timed = |&(ms, fault): &(u64, Fault)| Timed { at_ms: CHANGE_MS + ms, fault };
    let plan = Plan { seed, settings, faults: faults.iter().chain(more).map(timed).collect() };
    let (report, members) = run_for_members(&plan);
    assert!(report.failure.is_none(), "seed {seed}, {how:?}, {more:?}: {:?}", report.failure);
    assert_eq!(report.faults.get("members.unknown"), Some(&1), "seed {seed}, {how:?}, {more:?}");
    members
}

#[test]
fn a_stalled_change_is_rolled_back() {
    for how in [How::Auto, How::Joint, How::UntilLeft] {
        assert_eq!(remove_a_voter(1, how, &[]), "voters=(1 2 3)", "{how:?}");
    }
}

#[test]
fn a_power_cut_is_safe_whichever_disks_have_the_rollback() {
    const OUTCOMES: [&str; 2] = ["voters=(1 2 3)", "voters=(1 2)"];
    for how in [How::Auto, How::Joint] {
        let cut_power = |seed: u64, stalled: &[Who]| {
            let stalls = stalled.iter().map(|&who| (500, Fault::DiskStall { who, ms: 1000 }));
            let power_cut = (1400, Fault::PowerCutAll { down_ms: 2000 });
            let faults: Vec<_> = stalls.chain([power_cut]).collect();
            let outcome = remove_a_voter(seed, how, &faults);
            assert!(OUTCOMES.contains(&outcome.as_str()), "seed {seed}, {how:?}: {outcome}");
            outcome
        };
        let chosen = seeds([0]);
        let mut missing = OUTCOMES.to_vec();
        for stalled in [&[][..], &[LEADER], &[REMOVED]] {
            for &seed in &chosen {
                let outcome = cut_power(seed, stalled);
                missing.retain(|other| *other != outcome);
            }
        }
        // A stalled write survives the power cut in some runs.
        assert_reached::<String>(&chosen, &missing, &|seed| {
            vec![cut_power(seed, &[LEADER, REMOVED])]
        });
    }
}
