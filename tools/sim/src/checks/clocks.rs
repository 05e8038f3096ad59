//! Checks that one wrong clock puts no time into a log, and decides no call of a hook.
//!
//! The reference is the simulator's own time, which all clocks without a fault show. A run is no longer
//! checked once the clocks of two nodes have had faults, or once the node with the fault has been the only voter
//! of a shard, because such a node uses its own clock if it finds no peer.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use coracle_base::{NodeId, ShardId};
use coracle_raft::{EntryKind, Message};
use coracle_shard::machine::hook::HookCall;
use coracle_shard::machine::versions::Marker;

use super::violation::{Checked, Invariant, Violation, fail};
use crate::clock::UNIX_START_MS;
use crate::world::World;

/// Largest error of a time: the distance within which clocks count as equal, for the wall clock and for the
/// time that it is compared with, and the uncertainty of readings.
const ERROR_MS_MAX: u64 = 15_000;

/// A clock with a wrong rate gains or loses less than one part in so many. Two nodes alone cannot notice it.
const DRIFT_PARTS: u64 = 8;

/// Compares the times that leaders use with the true time.
pub(crate) struct Clocks {
    world: World,
    /// The nodes whose clocks have had faults.
    faulty: RefCell<BTreeSet<NodeId>>,
    only_voters: RefCell<BTreeSet<NodeId>>,
}

impl fmt::Debug for Clocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clocks").field("faulty", &self.faulty).finish_non_exhaustive()
    }
}

impl Clocks {
    pub(crate) fn new(world: &World) -> Self {
        Self { world: world.clone(), faulty: RefCell::default(), only_voters: RefCell::default() }
    }

    /// Records that the clock of `node` jumps, or changes its rate.
    pub(crate) fn note_fault(&self, node: NodeId) {
        self.faulty.borrow_mut().insert(node);
    }

    /// Records that `node` is the only voter of some shard.
    pub(crate) fn note_only_voter(&self, node: NodeId) {
        self.only_voters.borrow_mut().insert(node);
    }

    fn is_excused(&self) -> bool {
        let faulty = self.faulty.borrow();
        faulty.len() > 1 || !faulty.is_disjoint(&self.only_voters.borrow())
    }

    /// Checks the markers in a message. They may have been appended at any time of the run.
    pub(crate) fn sent(&self, from: NodeId, shard: ShardId, message: &Message) -> Checked {
        let Message::Append(append) = message else { return Ok(()) };
        for entry in append.entries.iter().filter(|entry| entry.kind == EntryKind::Noop) {
            if let Some(time_ms) = Marker::decode(&entry.payload).and_then(time_of) {
                let checked = self.check(time_ms, Duration::ZERO);
                checked.map_err(|violation| violation.on(from, shard).index(entry.index))?;
            }
        }
        Ok(())
    }

    pub(crate) fn hook_called(&self, node: NodeId, call: &HookCall) -> Checked {
        let checked = self.check(call.unix_ms, self.world.now());
        checked.map_err(|violation| Box::new(violation.on(node, call.shard)))
    }

    /// Checks a time that was read at `earliest` or since.
    fn check(&self, time_ms: u64, earliest: Duration) -> Checked {
        let now = self.world.now();
        let (earliest_ms, now_ms) = (earliest.as_millis() as u64, now.as_millis() as u64);
        let error_ms = ERROR_MS_MAX + now_ms / DRIFT_PARTS;
        let allowed = UNIX_START_MS + earliest_ms - error_ms..=UNIX_START_MS + now_ms + error_ms;
        if allowed.contains(&time_ms) || self.is_excused() {
            return Ok(());
        }
        let seen = format!("{time_ms}, while the true time is {}", UNIX_START_MS + now_ms);
        fail(Violation::new(Invariant::MajorityTime, format!("a time in {allowed:?}"), seen))
    }
}

fn time_of(marker: Marker) -> Option<u64> {
    match marker {
        Marker::Time(time_ms)
        | Marker::Fire(time_ms)
        | Marker::Expire(time_ms)
        | Marker::Rows(time_ms)
        | Marker::Sweep(time_ms)
        | Marker::Label(time_ms) => Some(time_ms),
        Marker::SwitchAfter { unix_ms, .. } => unix_ms,
        _ => None,
    }
}
