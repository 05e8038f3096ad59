//! Three node processes, and what their files and logs show.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use coracle::{Client, ShardId};

use super::node::{Arguments, Commands, Request};
use crate::support::harness::{Harness, extends_harness};
use crate::support::wait::{self, SOON};

pub const NODES: [u64; 3] = [1, 2, 3];

// Messages in a node's log.
pub const CHECKPOINT: &str = "snapshot taken";
pub const TRANSFER_BEGUN: &str = "installing a snapshot";
pub const TRANSFER_DONE: &str = "snapshot installed";

pub struct Cluster {
    harness: Harness,
    commands: Commands,
}

extends_harness!(Cluster);

impl Cluster {
    /// Creates a cluster without starting any node.
    pub fn new(commands: Commands) -> Self {
        Self { harness: Harness::new(), commands }
    }

    pub fn start(&mut self, id: u64) {
        let (port, data_dir, control) =
            (self.ports.base, self.data_dir(id), self.admin_address(id));
        let arguments = Arguments { id, port, data_dir, commands: self.commands, control };
        self.start_child(id, &arguments);
    }

    /// Starts the nodes that are not running, and waits until all are caught up.
    #[track_caller]
    pub fn start_all(&mut self) {
        for id in NODES {
            if !self.running.contains_key(&id) {
                self.start(id);
            }
        }
        for id in NODES {
            self.wait(&format!("node {id} to catch up"), |cluster| cluster.is_caught_up(id));
        }
    }

    /// Connects a client whose timeout outlasts any outage in these tests.
    pub fn connect(&self) -> Client {
        let addresses = NODES.map(|id| self.peer_address(id));
        Client::builder(addresses).timeout(4 * SOON).connect().wait().unwrap()
    }

    /// Like [`wait::until`], but fails early if a node has ended or panicked.
    #[track_caller]
    pub fn wait<T>(
        &mut self,
        what: &str,
        mut look: impl FnMut(&mut Self) -> Result<T, String>,
    ) -> T {
        let mut polls = 0_u32;
        wait::until(what, 2 * SOON, || {
            self.assert_running();
            // Searching the logs costs more than most conditions do.
            if polls.is_multiple_of(50) {
                for (id, process) in &self.running {
                    assert!(!process.output().contains("panicked"), "node {id} has panicked");
                }
            }
            polls += 1;
            look(self)
        })
    }

    pub fn is_caught_up(&self, id: u64) -> Result<(), String> {
        Request::IsCaughtUp.send(self.admin_address(id)).map(drop)
    }

    /// Succeeds if a replica of node `id` is out of service, and its status contains `cause`.
    pub fn has_stopped(&self, id: u64, cause: &str) -> Result<(), String> {
        let states = self.is_caught_up(id).err().ok_or("it is caught up")?;
        ((states.contains("Stopped") || states.contains("Suspended")) && states.contains(cause))
            .then_some(())
            .ok_or(states)
    }

    /// Queries the replica on node `id`, and no other.
    pub fn query(&self, id: u64, shard: ShardId, query: Vec<u8>) -> Result<Vec<u8>, String> {
        Request::Query(shard.0, query).send(self.admin_address(id))
    }

    /// Returns how often node `id` has logged `message` since its last start.
    pub fn logged(&self, id: u64, message: &str) -> usize {
        self.node(id).output().matches(message).count()
    }

    /// Returns how often all nodes have ever logged `message`.
    pub fn ever_logged(&self, message: &str) -> usize {
        let count = |id| fs::read_to_string(self.log(id)).unwrap().matches(message).count();
        NODES.map(count).iter().sum()
    }

    /// Returns a path in the `state` directory of node `id`.
    pub fn state(&self, id: u64, name: &str) -> PathBuf {
        self.data_dir(id).join("state").join(name)
    }

    /// Returns the paths and sizes of the tables of node `id`.
    pub fn tables(&self, id: u64) -> BTreeSet<(PathBuf, u64)> {
        let entries = fs::read_dir(self.state(id, "store/tables")).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len()))).collect()
    }

    /// Waits until every node has compacted a flushed table away, and taken a checkpoint.
    pub fn wait_for_compactions(&mut self) {
        let checkpoints = NODES.map(|id| self.logged(id, CHECKPOINT));
        let paths = |cluster: &Self, id| cluster.tables(id).into_iter().map(|(path, _)| path);
        let mut seen: BTreeSet<_> = NODES.iter().flat_map(|id| paths(self, *id)).collect();
        for (id, checkpoints) in NODES.into_iter().zip(checkpoints) {
            self.wait(&format!("a compaction and a checkpoint on node {id}"), |cluster| {
                seen.extend(paths(cluster, id));
                let tables = cluster.state(id, "store/tables");
                let is_removed = |path: &PathBuf| path.starts_with(&tables) && !path.exists();
                let has_compacted = seen.iter().any(is_removed);
                let is_done = has_compacted && cluster.logged(id, CHECKPOINT) > checkpoints;
                is_done.then_some(()).ok_or(format!("compacted: {has_compacted}"))
            });
        }
    }
}
