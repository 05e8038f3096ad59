//! [`Machine`]: the catalog as a state machine, and its snapshots. A snapshot is a sequence of
//! [`Part`]s, none of which spans two chunks.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_engine::snapshot::ChunkSink;
use coracle_engine::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use serde::{Deserialize, Serialize};

use super::messages::{Command, Plan, Record, Reply, decode, encode};
use super::page::position_in;
use super::state::Catalog;
use crate::limits::CATALOG_PART_SHARDS;

#[derive(Default)]
pub(super) struct Machine(pub(super) Catalog);

#[derive(Default, Serialize, Deserialize)]
struct Part {
    next: u32,
    plans: Vec<Plan>,
    /// The id and name of each shard, whether it is ready, and the position of its plan.
    shards: Vec<(u32, String, bool, usize)>,
}

impl Machine {
    fn restore_part(&mut self, chunk: &mut &[u8]) -> Option<()> {
        let Part { next, plans, shards } = ciborium::from_reader(chunk).ok()?;
        self.0.next = next;
        for (id, name, is_ready, at) in shards {
            self.0.insert(Record { id, name, is_ready, plan: plans.get(at)?.clone() });
        }
        Some(())
    }
}

impl StateMachine for Machine {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let result = decode(entry.payload).map_or(Reply::Invalid, |command| self.0.apply(command));
        reply.extend_from_slice(&encode(&result));
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        let result = decode(request).map_or(Reply::Invalid, |query| self.0.query(query));
        reply.extend_from_slice(&encode(&result));
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        matches!(decode(payload), Some(Command::Abandon(_) | Command::Delete(_)))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let Catalog { next, shards, unfinished, .. } = &self.0;
        let entry = |(id, (name, plan)): (&u32, &(Arc<str>, Arc<Plan>))| {
            (*id, name.clone(), !unfinished.contains(id), plan.clone())
        };
        let shards = Vec::from_iter(shards.iter().map(entry)).into_iter();
        Ok(Box::new(Stream { next: *next, shards }))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Begin => self.0 = Catalog::default(),
            Restore::Chunk(mut chunk) => {
                while !chunk.is_empty() {
                    let damaged = || SnapshotError::Damaged("it is not that of a catalog".into());
                    self.restore_part(&mut chunk).ok_or_else(damaged)?;
                }
            }
            Restore::End => {}
        }
        Ok(())
    }
}

struct Stream {
    next: u32,
    shards: std::vec::IntoIter<(u32, Arc<str>, bool, Arc<Plan>)>,
}

impl SnapshotStream for Stream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        loop {
            let mut part = Part { next: self.next, ..Part::default() };
            for (id, name, is_ready, plan) in self.shards.by_ref().take(CATALOG_PART_SHARDS) {
                let at = position_in(&mut part.plans, &plan);
                part.shards.push((id, name.to_string(), is_ready, at));
            }
            chunk.put(&encode(&part))?;
            if self.shards.len() == 0 || chunk.is_full() {
                return Ok(self.shards.len() > 0);
            }
        }
    }
}

#[cfg(test)]
mod tests;
