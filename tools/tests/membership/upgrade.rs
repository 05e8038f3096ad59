//! Rolling upgrades from the last release, while clients write and read.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::Value;

use crate::nodes::Nodes;
use crate::support::released;
use crate::support::traffic::Traffic;
use crate::support::wait::{self, SOON};

const LAST_RELEASE: &str = "5491e23c";

/// The peer protocol version of that release.
const LAST_PROTOCOL: u8 = 9;

/// Number of shards, enough for each node to lead one.
const SHARDS: usize = 3;

/// Number of nodes in the cluster.
const NODES: u64 = 3;

/// Client threads.
const CLIENTS: usize = 2;

/// Number of client operations between two steps of the upgrade.
const OPERATIONS_BETWEEN: u64 = 15;

/// Errors that clients may see during leader changes. Each means that the command can be retried or
/// that its outcome is unknown.
const EXPECTED_ERRORS: [&str; 3] = ["CLUSTERDOWN ", "TRYAGAIN ", "UNKNOWN "];

/// A cluster that is being upgraded.
struct Upgrade {
    nodes: Nodes,
    old: PathBuf,
    traffic: Traffic,
}

impl Upgrade {
    /// Starts three nodes of the released version, and the clients.
    fn begin() -> Self {
        let old = released::program(LAST_RELEASE);
        let mut nodes = Nodes::prepare(SHARDS);
        nodes.run_program(Some(old.clone()));
        for id in 1..=NODES {
            nodes.start_with(id, &nodes.naming(NODES));
        }
        nodes.wait_for_a_write(1);
        let addresses = (1..=NODES).map(|id| nodes.address(id)).collect();
        let traffic = Traffic::start_with(addresses, CLIENTS, 1);
        traffic.wait_for_more(OPERATIONS_BETWEEN);
        Self { nodes, old, traffic }
    }

    /// Starts node `id` with its original arguments.
    fn start(&mut self, id: u64, is_old: bool) {
        self.nodes.run_program(is_old.then(|| self.old.clone()));
        self.nodes.start_with(id, &self.nodes.naming(NODES));
    }

    /// Waits until all nodes are up, all replicas are active, and clients make progress.
    #[track_caller]
    fn wait_until_whole(&self) {
        self.nodes.wait_until_whole(NODES);
        self.traffic.wait_for_more(OPERATIONS_BETWEEN);
    }

    /// Restarts node `id` with the new binary.
    fn replace(&mut self, id: u64) {
        self.nodes.ctl(&format!("health --safe-to-stop {id} --wait"));
        self.nodes.stop(id);
        self.start(id, false);
        self.wait_until_whole();
    }

    /// Rolls node `id` back to the old binary, with snapshots and log entries written by the new
    /// one.
    fn roll_back(&mut self, id: u64) {
        self.nodes.ctl(&format!("snapshot --node {id}"));
        self.traffic.wait_for_more(OPERATIONS_BETWEEN);
        self.nodes.stop(id);
        self.start(id, true);
        self.wait_until_whole();
        self.nodes.ctl(&format!("transfer 0 --to {id}"));
        self.traffic.wait_for_more(OPERATIONS_BETWEEN);
    }

    /// Wipes node `id` and restarts it with the new binary.
    fn lose_disk(&mut self, id: u64) {
        self.nodes.kill(id);
        self.nodes.wipe(id);
        self.start(id, false);
    }

    /// Takes a backup while the new node 1 and the old node 3 lead shards.
    fn back_up_from_both_releases(&self) {
        self.nodes.ctl("transfer 1 --to 3");
        let dir = self.nodes.path("backup");
        self.nodes.ctl(&format!("backup {}", dir.display()));
        self.nodes.ctl(&format!("restore {} --check", dir.display()));
    }

    /// Transfers leadership of a shard from every node to every other node.
    fn transfer_between_all(&self) {
        for to in [1, 2, 3, 1, 3, 2, 1] {
            self.nodes.ctl(&format!("transfer 0 --to {to}"));
        }
        self.traffic.wait_for_more(OPERATIONS_BETWEEN);
    }

    /// Asserts that all nodes have permanently settled on the same cluster UUID and that no data
    /// was lost.
    fn end(&mut self) {
        (1..=NODES).for_each(|id| self.nodes.wait_for_floor(id));
        wait::until("all nodes to have one settled identity", SOON, || {
            let found = self.identities()?;
            let one = found.iter().collect::<BTreeSet<_>>().len() == 1;
            let is_settled = |id| {
                let file = self.nodes.data_dir(id).join("cluster.toml");
                let text = std::fs::read_to_string(file).unwrap_or_default();
                text.contains(&found[0]) && !text.contains("provisional")
            };
            if one && (1..=NODES).all(is_settled) { Ok(()) } else { Err(format!("{found:?}")) }
        });
        let client = self.nodes.client_of(1..=NODES);
        let mut wrong: Vec<String> =
            self.traffic.finish_with(client).into_iter().map(|finding| finding.text).collect();
        let errors = self.traffic.errors();
        let is_expected = |error: &&String| EXPECTED_ERRORS.iter().any(|e| error.starts_with(e));
        wrong.extend(
            errors.iter().filter(|e| !is_expected(e)).map(|e| format!("a client got: {e}")),
        );
        println!("{:?}, errors: {errors:?}", self.traffic.tally());
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    /// Waits until every node has stored `floor` as the version that all members support.
    #[track_caller]
    fn wait_for_stored_floor(&self, floor: u8) {
        for id in 1..=NODES {
            wait::until(&format!("node {id} to have the floor {floor}"), SOON, || {
                self.nodes.has_floor(id, floor)
            });
        }
    }

    /// Checks that the old binary can neither open a data directory nor rejoin as a member.
    fn assert_no_way_back(mut self) {
        (1..=NODES).for_each(|id| self.nodes.kill(id));
        self.nodes.run_program(Some(self.old.clone()));
        self.nodes.refuses_to_start(2, &self.nodes.naming(NODES), "has format 5");

        // The upgraded nodes were restarted, so they can reject the old node 2 only by the minimum
        // version that they have persisted.
        self.nodes.wipe(2);
        for id in 1..=NODES {
            self.start(id, id == 2);
        }
        self.nodes.wait_for_output(2, "runs an older version of Coracle");
        self.nodes.wait_for_output(1, "upgrade that node");
        self.nodes.kill(2);
        self.nodes.wipe(2);
        self.start(2, false);
        self.nodes.wait_until_whole(NODES);
        self.nodes.wait_for_floor(2);
    }

    /// Returns the cluster UUID that each node reports.
    fn identities(&self) -> Result<Vec<String>, String> {
        let status = self.nodes.status()?;
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let uuid = |node: &Value| node["status"]["cluster_uuid"].as_str().map(str::to_owned);
        let found: Option<Vec<String>> = nodes.iter().map(uuid).collect();
        found.filter(|found| found.len() as u64 == NODES).ok_or_else(|| status.to_string())
    }
}

/// Upgrades two nodes, rolls one of them back, and then upgrades all.
#[test]
#[ignore = "needs .ci/build-releases"]
fn from_5491e23c_node_by_node() {
    let mut upgrade = Upgrade::begin();
    for id in [2, 1] {
        upgrade.replace(id);
        upgrade.transfer_between_all();
    }
    upgrade.wait_for_stored_floor(LAST_PROTOCOL);
    upgrade.back_up_from_both_releases();
    upgrade.roll_back(2);
    upgrade.replace(2);
    upgrade.wait_for_stored_floor(LAST_PROTOCOL);
    upgrade.replace(3);
    upgrade.transfer_between_all();
    upgrade.end();
    upgrade.assert_no_way_back();
}

/// A node that starts without data agrees on the floor with the nodes of the other release.
#[test]
#[ignore = "needs .ci/build-releases"]
fn disks_lost_beside_old_nodes_heal() {
    let mut upgrade = Upgrade::begin();
    upgrade.lose_disk(1);
    upgrade.wait_until_whole();
    upgrade.replace(2);
    upgrade.nodes.kill(3);
    upgrade.nodes.wipe(3);
    upgrade.start(3, true);
    upgrade.wait_until_whole();
    upgrade.wait_for_stored_floor(LAST_PROTOCOL);
    upgrade.replace(3);
    upgrade.end();
}

#[test]
#[ignore = "needs .ci/build-releases"]
fn a_single_node_cannot_go_back() {
    let old = released::program(LAST_RELEASE);
    let mut nodes = Nodes::prepare(SHARDS);
    for program in [Some(old.clone()), None] {
        let is_upgrade = program.is_none();
        nodes.run_program(program);
        nodes.start_with(1, &nodes.alone(1));
        nodes.wait_for_a_write(1);
        if is_upgrade {
            // A node serves before it has raised its format.
            nodes.wait_for_floor(1);
        }
        nodes.kill(1);
    }
    nodes.run_program(Some(old));
    nodes.refuses_to_start(1, &nodes.alone(1), "has format 5");
}

/// An upgraded node loses its disk while the others run the old version, first with them up and
/// then with them down. Then an old node loses its disk as it is upgraded.
#[test]
#[ignore = "needs .ci/build-releases"]
fn disks_lost_in_the_middle_of_an_upgrade_heal() {
    let mut upgrade = Upgrade::begin();
    upgrade.replace(1);
    upgrade.lose_disk(1);
    upgrade.wait_until_whole();

    upgrade.nodes.kill(2);
    upgrade.nodes.kill(3);
    upgrade.lose_disk(1);
    upgrade.nodes.wait_for_output(1, "has no data");
    upgrade.start(2, true);
    upgrade.start(3, true);
    upgrade.wait_until_whole();

    upgrade.lose_disk(2);
    upgrade.wait_until_whole();
    upgrade.replace(3);
    upgrade.end();
}
