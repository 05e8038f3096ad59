//! A machine with a file of its own. It keeps each command as a line, and emits it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use coracle::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle::snapshot::ChunkSink;
use coracle::{Apply, ShardId, effects};

use super::text;

#[derive(Clone)]
pub struct Tape {
    path: PathBuf,
    lines: String,
    records: BTreeMap<u64, Vec<u8>>,
}

impl Tape {
    pub fn open(_: ShardId, dir: &Path) -> Result<Self, MachineError> {
        let path = dir.join("tape.json");
        let (lines, records) = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(MachineError::failed)?,
            Err(_) => Default::default(),
        };
        Ok(Self { path, lines, records })
    }
}

impl DurableMachine for Tape {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) -> Result<(), MachineError> {
        self.lines += &(text(entry.payload) + "\n");
        effects::emit(entry.payload.to_vec()).map_err(MachineError::failed)
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        for (number, record) in commit.records.clone() {
            match record {
                Some(record) => self.records.insert(number, record),
                None => self.records.remove(&number),
            };
        }
        Ok(())
    }

    /// This survives the end of the process, which is all that happens here.
    fn flush(&mut self) -> Result<(), MachineError> {
        let new = self.path.with_extension("new");
        std::fs::write(&new, serde_json::to_vec(&(&self.lines, &self.records)).unwrap())?;
        Ok(std::fs::rename(new, &self.path)?)
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        reply.extend_from_slice(self.lines.as_bytes());
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(self.clone()))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        (self.lines, self.records) = Default::default();
        Ok(())
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.lines += &text(chunk);
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::new(self.lines.len() as u64, 0)
    }
}

impl StateView for Tape {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(self.lines.as_bytes()).map_err(MachineError::failed)?;
        Ok(None)
    }
}
