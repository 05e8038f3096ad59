//! The state machines of created shards, in memory and on modelled files. The state is the sequence
//! of all payloads, and must be a prefix of the longest one that any replica has had.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use coracle_base::{NodeId, ShardId};
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::on_disk::MachineFiles;
use coracle_shard::{Apply, Restore, SnapshotBuffer, SnapshotError, SnapshotStream, StateMachine};
use fastrand::Rng;

/// The state that the machines of a run share. All jobs run on one thread.
#[derive(Clone, Default)]
pub(super) struct Ledgers(Arc<Mutex<Shared>>);

#[derive(Default)]
pub(super) struct Shared {
    longest: BTreeMap<ShardId, Vec<u8>>,
    /// The files of each durable machine: the flushed state, and the commits since.
    pub(super) files: BTreeMap<(NodeId, ShardId), Vec<Image>>,
    /// A shard whose replicas differ, and a message.
    pub(super) diverged: Option<(ShardId, String)>,
    /// The first violation.
    pub(super) wrong: Option<String>,
}

#[derive(Clone, Default)]
pub(super) struct Image {
    state: Vec<u8>,
    records: BTreeMap<u64, Vec<u8>>,
}

impl Ledgers {
    pub(super) fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn cut_power(&self, node: NodeId, rng: &mut Rng) {
        for (_, images) in self.lock().files.iter_mut().filter(|((owner, _), _)| *owner == node) {
            *images = vec![images.swap_remove(rng.usize(..images.len()))];
        }
    }
}

/// A replica's state machine.
#[derive(Clone)]
pub(super) struct Ledger {
    ledgers: Ledgers,
    place: (NodeId, ShardId),
    image: Image,
}

impl Ledger {
    pub(super) fn new(ledgers: &Ledgers, place: (NodeId, ShardId)) -> Self {
        Self { ledgers: ledgers.clone(), place, image: Image::default() }
    }

    pub(super) fn in_memory(self) -> Box<dyn StateMachine> {
        Box::new(InMemory(self, SnapshotBuffer::default()))
    }

    fn append(&mut self, payload: &[u8]) {
        let ((node, shard), state) = (self.place, &mut self.image.state);
        state.extend_from_slice(payload);
        let Shared { longest, diverged, .. } = &mut *self.ledgers.lock();
        let longest = longest.entry(shard).or_default();
        if state.starts_with(longest) {
            longest.clone_from(state);
        } else if !longest.starts_with(state) {
            let message =
                format!("shard {shard} has {state:?} on node {node}, and had {longest:?}");
            diverged.get_or_insert((shard, message));
        }
    }

    fn change_files(&self, change: impl FnOnce(&mut Vec<Image>)) -> Result<(), MachineError> {
        let Shared { files, wrong, .. } = &mut *self.ledgers.lock();
        let (node, shard) = self.place;
        match files.get_mut(&self.place) {
            Some(images) => change(images),
            None => *wrong = Some(format!("node {node} writes to the removed files of {shard}")),
        }
        Ok(())
    }
}

struct InMemory(Ledger, SnapshotBuffer);

impl StateMachine for InMemory {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.0.append(entry.payload);
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0.image.state);
    }

    fn memory_bytes(&self) -> u64 {
        self.0.image.state.len() as u64
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.1.stream(self.0.image.state.clone())
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        if let Some(state) = self.1.take(part)? {
            self.0.image.state.clear();
            self.0.append(&state);
        }
        Ok(())
    }
}

impl MachineFiles for Ledger {
    fn open(&self, _: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> {
        let files = &mut self.ledgers.lock().files;
        let images = files.entry(self.place).or_insert_with(|| vec![Image::default()]);
        Ok(Box::new(Self { image: images[images.len() - 1].clone(), ..self.clone() }))
    }

    fn mark_damaged(&self, _: ShardId) {
        unreachable!("these machines report no damage")
    }
}

impl DurableMachine for Ledger {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.image.records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) -> Result<(), MachineError> {
        self.append(entry.payload);
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        for (key, record) in commit.records.clone() {
            match record {
                Some(record) => self.image.records.insert(key, record),
                None => self.image.records.remove(&key),
            };
        }
        self.change_files(|images| images.push(self.image.clone()))
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        reply.extend_from_slice(&self.image.state);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.change_files(|images| drop(images.drain(..images.len() - 1)))
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(self.image.clone()))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        self.image = Image::default();
        self.change_files(|images| images.push(Image::default()))
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.append(chunk);
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }
}

impl ExtendedMachine for Ledger {}

impl StateView for Image {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(&self.state).map(|()| None).map_err(MachineError::failed)
    }
}
