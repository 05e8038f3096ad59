//! [`CatalogMachine`]: the catalog as a state machine, and its snapshots. A snapshot is a sequence of
//! [`Part`]s, none of which spans two chunks.

use std::num::NonZero;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use serde::{Deserialize, Serialize};

use super::messages::{Command, Plan, Record, Reply, decode, encode};
use super::page::position_in;
use super::state::Catalog;
use crate::limits::CATALOG_PART_SHARDS;

#[derive(Default)]
pub(super) struct CatalogMachine(pub(super) Catalog);

#[derive(Default, Serialize, Deserialize)]
struct Part {
    next: u32,
    plans: Vec<Plan>,
    /// The id and name of each shard, whether it is ready, and the position of its plan.
    shards: Vec<(u32, String, bool, usize)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cancellations: Option<NonZero<u64>>,
}

/// The contents of a snapshot, or of some of its chunks.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) next: u32,
    pub(crate) cancellations: u64,
    pub(crate) records: Vec<Record>,
}

impl Listing {
    /// Adds the shards in `chunk`. Returns `None` if it is malformed.
    pub(crate) fn read_chunk(&mut self, mut chunk: &[u8]) -> Option<()> {
        while !chunk.is_empty() {
            let Part { next, plans, shards, cancellations } =
                ciborium::from_reader(&mut chunk).ok()?;
            (self.next, self.cancellations) = (next, cancellations.map_or(0, NonZero::get));
            for (id, name, is_ready, at) in shards {
                self.records.push(Record { id, name, is_ready, plan: plans.get(at)?.clone() });
            }
        }
        Some(())
    }

    /// Returns the chunks of a snapshot with these contents.
    pub(crate) fn chunks(&self) -> Vec<Bytes> {
        let entry = |it: &Record| (it.id, it.name[..].into(), it.is_ready, it.plan.clone().into());
        let shards = Vec::from_iter(self.records.iter().map(entry)).into_iter();
        let count = shards.len().div_ceil(CATALOG_PART_SHARDS).max(1);
        let mut stream = Stream { next: self.next, cancellations: self.cancellations, shards };
        (0..count).map(|_| stream.next_part()).collect()
    }
}

impl StateMachine for CatalogMachine {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let result = decode(entry.payload).map_or(Reply::Invalid, |command| self.0.apply(command));
        reply.extend_from_slice(&encode(&result));
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        let result = decode(request).map_or(Reply::Invalid, |query| self.0.query(query));
        reply.extend_from_slice(&encode(&result));
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        use Command::{Abandon, Cancel, Delete, DeleteClosed};
        // A shard whose deletion has failed may need to send messages in order to free space.
        matches!(decode(payload), Some(Abandon(_) | Delete(_) | DeleteClosed { .. } | Cancel(_)))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let Catalog { next, shards, unfinished, cancellations, .. } = &self.0;
        let entry = |(id, (name, plan)): (&u32, &(Arc<str>, Arc<Plan>))| {
            (*id, name.clone(), !unfinished.contains(id), plan.clone())
        };
        let shards = Vec::from_iter(shards.iter().map(entry)).into_iter();
        Ok(Box::new(Stream { next: *next, cancellations: *cancellations, shards }))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Begin => self.0 = Catalog::default(),
            Restore::Chunk([]) => {}
            Restore::Chunk(chunk) => {
                let damaged = || SnapshotError::Damaged("it is not that of a catalog".into());
                let mut listing = Listing::default();
                listing.read_chunk(chunk).ok_or_else(damaged)?;
                (self.0.next, self.0.cancellations) = (listing.next, listing.cancellations);
                listing.records.into_iter().for_each(|record| self.0.insert(record));
            }
            Restore::End => {}
        }
        Ok(())
    }
}

struct Stream {
    next: u32,
    cancellations: u64,
    shards: std::vec::IntoIter<(u32, Arc<str>, bool, Arc<Plan>)>,
}

impl Stream {
    fn next_part(&mut self) -> Bytes {
        let cancellations = NonZero::new(self.cancellations);
        let mut part = Part { next: self.next, cancellations, ..Part::default() };
        for (id, name, is_ready, plan) in self.shards.by_ref().take(CATALOG_PART_SHARDS) {
            let at = position_in(&mut part.plans, &plan);
            part.shards.push((id, name.to_string(), is_ready, at));
        }
        encode(&part)
    }
}

impl SnapshotStream for Stream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        loop {
            chunk.put(&self.next_part())?;
            if self.shards.len() == 0 || chunk.is_full() {
                return Ok(self.shards.len() > 0);
            }
        }
    }
}

#[cfg(test)]
mod tests;
