//! Control commands for individual nodes: `INFO`, reads from a specific replica, and `BGSAVE`. Also
//! writes and reads one probe key per shard, to check that the shard accepts writes and that a
//! replica applies them.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use coracle_bench::nodes::{Cluster, Recovery};
use coracle_resp::connection::Connection;
use coracle_resp::resp::Reply;
use coracle_resp::slots::{SLOTS, SlotRange, parse_moved};
use coracle_server::slot_of;

use crate::load::access::Access;
use crate::load::topology::ask_cluster;

/// Timeout for one reply. A node may be slow while it recovers or takes a snapshot.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of redirects that one command follows.
const MOVED_MAX: usize = 4;

/// `INFO` as names and values.
pub type Info = BTreeMap<String, String>;

/// Observes the progress of the nodes. An error describes what has not happened yet.
pub trait Probes {
    /// Makes one attempt to write `value` to the probe of `shard`, through the shard's leader.
    fn put_probe(&mut self, shard: u32, value: &str) -> Result<(), String>;

    /// Writes `value` to the probes of all shards.
    fn put_probes(&mut self, value: &str) -> Result<(), String>;

    /// Checks that node `id` has applied the latest [`Probes::put_probes`], which wrote `value`.
    fn has_probes(&mut self, id: u16, value: &str) -> Result<(), String>;

    /// Returns how far node `id` has recovered.
    fn recovery(&mut self, id: u16) -> Result<Recovery, String>;
}

/// A client for control commands. It reconnects after an error.
#[derive(Debug)]
pub struct Control {
    seeds: Vec<SocketAddr>,
    shards: u32,
    slots: Vec<SlotRange>,
    connections: HashMap<SocketAddr, Connection>,
}

impl Control {
    pub fn new(cluster: &Cluster) -> Self {
        let seeds = cluster.ids().map(|id| cluster.address(id)).collect();
        let shards = cluster.spec().shards;
        Self { seeds, shards, slots: Vec::new(), connections: HashMap::new() }
    }

    /// Sends a command to `address` and returns the reply as text.
    ///
    /// # Errors
    /// Returns a description of the failure, or the text of an error reply.
    pub fn call(&mut self, address: SocketAddr, command: &[&[u8]]) -> Result<String, String> {
        let mut connection = match self.connections.remove(&address) {
            Some(connection) => connection,
            None => Connection::open(address, REPLY_TIMEOUT)
                .map_err(|error| format!("{address}: {error}"))?,
        };
        let reply = connection.call(command).map_err(|error| format!("{address}: {error}"))?;
        self.connections.insert(address, connection);
        match reply {
            Reply::Error(text) => Err(text.into_owned()),
            Reply::Array(_) => Err("a reply that is an array".to_owned()),
            Reply::Nil => Ok(String::new()),
            other => Ok(other.to_string()),
        }
    }

    /// Returns the `INFO` of the node at `address`.
    pub fn info(&mut self, address: SocketAddr) -> Result<Info, String> {
        let text = self.call(address, &[b"INFO"])?;
        let lines = text.lines().filter_map(|line| line.split_once(':'));
        Ok(lines.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect())
    }

    /// Returns the value of `key` that the replica at `address` has applied, or an empty string if
    /// there is none.
    pub fn replica_get(&mut self, address: SocketAddr, key: &[u8]) -> Result<String, String> {
        self.call(address, &[b"READONLY"])?;
        self.call(address, &[b"GET", key])
    }

    fn address(&self, id: u16) -> SocketAddr {
        self.seeds[usize::from(id) - 1]
    }

    fn owner(&mut self, slot: u16) -> Option<SocketAddr> {
        if self.slots.is_empty() {
            let mut seeds = self.seeds.iter();
            self.slots = seeds
                .find_map(|seed| ask_cluster(*seed, &Access::default()).ok())
                .unwrap_or_default();
        }
        let range = self.slots.iter().find(|range| (range.first..=range.last).contains(&slot));
        range.map(|range| range.owner)
    }
}

impl Probes for Control {
    fn put_probe(&mut self, shard: u32, value: &str) -> Result<(), String> {
        let key = probe_key(shard, self.shards);
        let slot = slot_of(key.as_bytes());
        let mut target = self.owner(slot);
        for _ in 0..MOVED_MAX {
            let Some(address) = target.take() else { break };
            let put = self.call(address, &[b"SET", key.as_bytes(), value.as_bytes()]);
            let Err(error) = put else { return Ok(()) };
            self.slots.clear();
            match parse_moved(&error, address) {
                Some((_, owner)) => target = Some(owner),
                None => return Err(error),
            }
        }
        self.slots.clear();
        Err("no known leader".to_owned())
    }

    fn put_probes(&mut self, value: &str) -> Result<(), String> {
        (0..self.shards).try_for_each(|shard| self.put_probe(shard, value))
    }

    fn has_probes(&mut self, id: u16, value: &str) -> Result<(), String> {
        let address = self.address(id);
        for shard in 0..self.shards {
            let found = self.replica_get(address, probe_key(shard, self.shards).as_bytes())?;
            if found != value {
                return Err(format!("shard {shard} has {found:?} instead of {value:?}"));
            }
        }
        Ok(())
    }

    fn recovery(&mut self, id: u16) -> Result<Recovery, String> {
        let info = self.info(self.address(id))?;
        let replicas = number(&info, "shards_returning").unwrap_or(0);
        Ok(Recovery { replicas, received: number(&info, "snapshot_bytes_received").ok() })
    }
}

/// Returns a key that maps to `shard` out of `shards`.
fn probe_key(shard: u32, shards: u32) -> String {
    let lies_there = |key: &String| {
        u64::from(slot_of(key.as_bytes())) * u64::from(shards) / SLOTS as u64 == u64::from(shard)
    };
    (0_u32..)
        .map(|nth| format!("probe-{nth}"))
        .find(lies_there)
        .expect("there are more keys than slots")
}

/// Returns a numeric field of `INFO`.
pub fn number(info: &Info, name: &str) -> Result<u64, String> {
    let value = info.get(name).and_then(|value| value.parse().ok());
    value.ok_or_else(|| format!("cannot measure this server: INFO has no field {name}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_shard_has_a_probe_of_its_own() {
        for shards in [1, 3, 16] {
            let keys: std::collections::BTreeSet<_> =
                (0..shards).map(|shard| probe_key(shard, shards)).collect();
            assert_eq!(keys.len(), shards as usize);
        }
    }

    #[test]
    fn a_server_that_lacks_a_field_is_refused_with_its_name() {
        let info = Info::from([("rdb_bgsave_in_progress".to_owned(), "1".to_owned())]);
        let error = number(&info, "rdb_last_save_time").unwrap_err();
        assert!(error.contains("rdb_last_save_time"), "{error}");
    }
}
