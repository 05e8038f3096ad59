//! Keeps the commands of one connection to one shard in the order in which they were sent.
//!
//! A request reaches its shard on one of several [paths](Path). The core serves each path first in,
//! first out, but it does not order requests on different paths. Hence the rule:
//!
//! > **All unfinished requests of a connection to a shard are on the same path.** A request that
//! > needs another path waits until they have finished.
//!
//! The unfinished requests to one shard form a *lane*. Two cases follow from the rule:
//!
//! - A read that the connection answers without a turn of the core is on no path, so it needs an
//!   empty lane.
//! - A read that has to be repeated (its reply is long, a key is about to expire, or the log
//!   refused it) goes to the back of the core's queue. It starts a new *round*: the reads after it
//!   are repeated too, and the lane admits nothing until it is empty. A write cannot be repeated,
//!   so a read that is followed by one fails instead.
//!
//! Commands about all keys, and `WATCH`, wait until all lanes are empty and finish before the next
//! command is taken. Requests to different shards are not ordered.

use std::cell::RefCell;

use coracle::{Consistency, ShardId};

/// How a request reaches its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    /// Through the log: writes, and the reads between them.
    Log,
    /// As a query.
    Query(Consistency),
}

/// The unfinished requests to one shard.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lane {
    shard: ShardId,
    pub(super) path: Path,
    requests: u32,
    pub(super) writes: u32,
    /// Number of times that a read was repeated. Answers from earlier rounds are outdated.
    pub(super) round: u32,
}

/// The unfinished requests of one connection, with one lane per shard. Empty lanes are not stored.
#[derive(Debug, Default)]
pub(super) struct Lanes(RefCell<Vec<Lane>>);

impl Lanes {
    /// Returns the unfinished requests to `shard`, or `None` if there are none.
    pub(super) fn get(&self, shard: ShardId) -> Option<Lane> {
        self.0.borrow().iter().find(|lane| lane.shard == shard).copied()
    }

    /// Returns whether a request may be sent to `shard` on `path` now.
    pub(super) fn admits(&self, shard: ShardId, path: Path) -> bool {
        self.get(shard).is_none_or(|lane| lane.path == path && lane.round == 0)
    }

    /// Returns the current retry round for `shard`. Requests are first sent in round 0.
    pub(super) fn round(&self, shard: ShardId) -> u32 {
        self.get(shard).map_or(0, |lane| lane.round)
    }

    /// Adds a request that the lane [admits](Self::admits).
    pub(super) fn enter(&self, shard: ShardId, path: Path, is_write: bool) {
        debug_assert!(self.admits(shard, path), "{path:?} overtakes {:?}", self.get(shard));
        let (mut lanes, writes) = (self.0.borrow_mut(), u32::from(is_write));
        match lanes.iter_mut().find(|lane| lane.shard == shard) {
            Some(lane) => (lane.requests, lane.writes) = (lane.requests + 1, lane.writes + writes),
            None => lanes.push(Lane { shard, path, requests: 1, writes, round: 0 }),
        }
    }

    /// Removes the oldest request, which has its final result.
    pub(super) fn leave(&self, shard: ShardId, is_write: bool) {
        let mut lanes = self.0.borrow_mut();
        let Some(at) = lanes.iter().position(|lane| lane.shard == shard) else { return };
        lanes[at].requests -= 1;
        lanes[at].writes -= u32::from(is_write);
        if lanes[at].requests == 0 {
            lanes.swap_remove(at);
        }
    }

    /// Starts a new round so that the oldest request, a read, can be repeated. Returns `false` if a
    /// write follows it.
    pub(super) fn start_round(&self, shard: ShardId) -> bool {
        let mut lanes = self.0.borrow_mut();
        let lane = lanes.iter_mut().find(|lane| lane.shard == shard && lane.writes == 0);
        lane.map(|lane| lane.round += 1).is_some()
    }
}
