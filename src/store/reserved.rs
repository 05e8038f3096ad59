//! [`ReservedRows`]: reads the engine's timers, request ids and messages from the keys of a shard.

use std::cell::RefCell;
use std::ops::Range;

use coracle_shard::machine::durable::{MachineError, StoredRows};
use coracle_tables::row_map::Order;

use super::gaps::{Gaps, live_pairs};
use super::keys::Space;
use super::shard::ShardKeys;

pub(super) struct ReservedRows {
    shard: ShardKeys,
    /// Timers and messages are queues, which leave tombstones in front of their first rows.
    gaps: RefCell<Gaps>,
}

impl ReservedRows {
    pub fn new(shard: ShardKeys) -> Self {
        Self { shard, gaps: RefCell::default() }
    }
}

impl StoredRows for ReservedRows {
    fn get(&self, key: &[u8], take: &mut dyn FnMut(&[u8])) -> Result<(), MachineError> {
        Ok(Space::Reserved.with_key(key, |key| self.shard.read_once(key, take)).map(drop)?)
    }

    fn scan(
        &self,
        range: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MachineError> {
        let (range, order) = (Space::Reserved.between(range.start, range.end), Order::Ascending);
        for pair in live_pairs(&self.gaps, &range, order, |it| self.shard.items(it, order)) {
            let (key, value) = pair?;
            if !visit(Space::strip(&key), &value) {
                break;
            }
        }
        Ok(())
    }

    fn note_set(&mut self, key: &[u8]) {
        Space::Reserved.with_key(key, |key| self.gaps.get_mut().fill(key));
    }
}
