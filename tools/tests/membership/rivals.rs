//! Several operators change the same member concurrently. The result must match some ordering of
//! their changes.

use serde_json::Value;

use crate::nodes::{Nodes, Running};
use crate::support::traffic::Traffic;
use crate::support::wait::{self, SOON};

/// Number of shards, enough for the commands to overlap.
const SHARDS: usize = 3;

/// Client threads.
const CLIENTS: usize = 2;

/// Number of rounds. `CORACLE_RIVAL_ROUNDS` overrides it.
const ROUNDS: u64 = 1;

/// Number of consecutive identical polls after which the state is considered stable.
const LOOKS: u32 = 5;

/// The node that the operators add and remove.
const CONTESTED: u64 = 4;

/// Returns the number of shards in which node `id` is a voter or learner, according to their
/// leaders, and whether it is a cluster member.
fn place_of(nodes: &Nodes, id: u64) -> (usize, bool) {
    let ask = |line: &str| -> Value { serde_json::from_str(&nodes.ctl(line)).unwrap() };
    let (shards, members) = (ask("shards --json"), ask("members --json"));
    let has = |shard: &&Value| {
        ["voters", "outgoing", "learners", "learners_next"].iter().any(|role| {
            shard[role].as_array().is_some_and(|ids| ids.iter().any(|found| *found == id))
        })
    };
    let held = shards["shards"].as_array().unwrap().iter().filter(has).count();
    let is_it = |member: &Value| member["id"] == id && member["removed"] != true;
    (held, members["members"].as_array().unwrap().iter().any(is_it))
}

/// Two commands add node 4 while a third removes it. If it ends up not being a member, no shard may
/// contain it.
#[test]
fn operators_who_contradict_each_other_leave_no_half_member() {
    let mut nodes = Nodes::with_first(SHARDS);
    for id in 2..=CONTESTED {
        nodes.start(id, 1);
    }
    let (second, third, fourth) = (nodes.member(2), nodes.member(3), nodes.member(CONTESTED));
    nodes.ctl(&format!("add {second} {third} --promote"));
    let addresses = (1..=3).map(|id| nodes.address(id)).collect();
    let mut traffic = Traffic::start_with(addresses, CLIENTS, 1);
    for round in 0..wait::from_env("CORACLE_RIVAL_ROUNDS", ROUNDS) {
        nodes.ctl(&format!("add {fourth}"));
        let add = format!("add {fourth} --timeout-s 5");
        let remove = format!("remove {CONTESTED} --timeout-s 5");
        let rivals: Vec<_> = [&remove, &add, &add].map(|line| nodes.begin(line)).into();
        rivals.into_iter().for_each(Running::end_somehow);
        let (mut last, mut looks) = ((0, false), 0);
        let end = wait::until(&format!("an end of round {round}"), SOON, || {
            let now = place_of(&nodes, CONTESTED);
            looks = if now == last { looks + 1 } else { 0 };
            last = now;
            match now {
                end @ ((SHARDS, true) | (0, false)) => Ok(end),
                // An `add` that finished before the removal reached all shards does not add the
                // node back to the remaining ones.
                end @ (_, true) if looks >= LOOKS => Ok(end),
                (held, true) => Err(format!("node 4 is a member and holds {held} of {SHARDS}")),
                (held, false) => Err(format!("node 4 is no member and holds {held} of {SHARDS}")),
            }
        });
        println!("round {round}: {end:?}");
        traffic.wait_for_more(20);
    }
    let wrong = traffic.finish_with(nodes.client_of(1..=3));
    let wrong: Vec<String> = wrong.into_iter().map(|finding| finding.text).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
