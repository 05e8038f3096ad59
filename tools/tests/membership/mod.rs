//! Changes membership using only `coraclectl`, under load and with nodes being killed: from one
//! node to three, to five, and to three different nodes. No acknowledged write may be lost, and
//! writes may pause no longer than elections take.
//!
//! The tests run real processes, using the server binary that `cargo test` builds with the
//! workspace. `CORACLE_PAUSE_MS_MAX` sets the longest client pause allowed (default 30,000, because
//! the machine may be slow and busy). `CORACLE_CRASH_SEED` seeds the client workload.

mod balancer;
mod churn;
mod clones;
mod founder;
mod lost_disks;
mod neighbours;
mod released;
mod rivals;
mod strangers;
mod upgrade;

use std::time::Duration;

use crate::nodes::{NODES, Nodes};
use crate::support::load::Load;
use crate::support::wait;

/// Number of shards, enough for several nodes to lead.
const SHARDS: usize = 3;

/// Client threads of the load.
const CLIENTS: usize = 2;

/// Number of client operations between two membership changes or faults.
const OPERATIONS_BETWEEN: u64 = 20;

#[test]
fn from_one_node_to_three_to_five_and_back_to_three_other_ones() {
    let pause_max = Duration::from_millis(wait::from_env("CORACLE_PAUSE_MS_MAX", 30_000));
    let mut nodes = Nodes::with_first(SHARDS);
    let seed = wait::from_env("CORACLE_CRASH_SEED", 1);
    let load = Load::start_with(&|| nodes.client_of(1..=NODES), CLIENTS, seed);
    let some_load = || load.wait_for_more(OPERATIONS_BETWEEN);

    // Grow to three nodes.
    some_load();
    nodes.start(2, 1);
    nodes.start(3, 1);
    nodes.ctl(&format!("add {} {} --promote", nodes.member(2), nodes.member(3)));
    nodes.kill(1);
    some_load();
    nodes.start(1, 2);

    // Grow to five nodes, killing one during the change.
    nodes.start(4, 2);
    nodes.start(5, 2);
    nodes.ctl(&format!("add {} {}", nodes.member(4), nodes.member(5)));
    let promotion = nodes.begin("promote 4 5");
    nodes.kill(2);
    some_load();
    nodes.start(2, 1);
    promotion.end();
    nodes.ctl("transfer --spread");
    some_load();
    assert_eq!(nodes.voters(), vec![serde_json::json!([1, 2, 3, 4, 5]); SHARDS]);

    // Shrink to three different nodes: remove the first two while another is killed, then replace
    // the third.
    let removal = nodes.begin("remove 1 2");
    nodes.kill(3);
    some_load();
    nodes.start(3, 1);
    removal.end();
    nodes.stop(1);
    nodes.stop(2);
    nodes.fails("replace 3 4", "votes in shard 0 already");
    nodes.fails("move 2 --from 5 --to 4", "remove 5 --shards 2");
    nodes.fails("remove 3 4 5", "no voter would be left");
    nodes.start(6, 3);
    nodes.ctl(&format!("replace 3 {}", nodes.member(6)));
    nodes.kill(3);
    some_load();
    nodes.kill(5);
    some_load();
    nodes.start(5, 2);
    some_load();
    assert_eq!(nodes.voters(), vec![serde_json::json!([4, 5, 6]); SHARDS]);

    let client = nodes.client_of(4..=6);
    let pause = load.verify_with(client, || nodes.assert_running());
    assert!(pause <= pause_max, "a client waited {pause:?}; at most {pause_max:?} are allowed");
}
