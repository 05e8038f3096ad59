//! A durable state machine that counts its entries, and writes its file only when it is flushed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle::Apply;
use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle::durable::{Commit, DiskUse, Durable, DurableMachine, MachineError, StateView};
use coracle::snapshot::ChunkSink;

/// Returns machines that call `before_apply` for each entry.
pub fn tallies(
    before_apply: impl Fn(&Apply<'_>) -> Result<(), MachineError> + Clone + Send + Sync + 'static,
) -> Durable {
    Durable::new(move |_, dir| Tally::open(dir, before_apply.clone()))
}

struct Tally<F> {
    file: PathBuf,
    count: u64,
    records: BTreeMap<u64, Vec<u8>>,
    before_apply: F,
}

impl<F> Tally<F> {
    fn open(dir: &Path, before_apply: F) -> Result<Self, MachineError> {
        let file = dir.join("tally.json");
        let (count, records) = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            read => serde_json::from_slice(&read?).map_err(MachineError::damaged)?,
        };
        Ok(Self { file, count, records, before_apply })
    }
}

impl<F: Fn(&Apply<'_>) -> Result<(), MachineError> + Send + 'static> DurableMachine for Tally<F> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        (self.before_apply)(&entry)?;
        self.count += 1;
        self.query(entry.payload, reply)
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), MachineError> {
        for (key, value) in &commit.records {
            match value {
                Some(value) => self.records.insert(*key, value.clone()),
                None => self.records.remove(key),
            };
        }
        Ok(())
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        reply.put_u64(self.count);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(fs::write(&self.file, serde_json::to_vec(&(self.count, &self.records)).unwrap())?)
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        Ok(Box::new(View(self.count)))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        (self.count, self.records) = Default::default();
        Ok(())
    }

    fn load(&mut self, mut chunk: &[u8]) -> Result<(), MachineError> {
        self.count = chunk.get_u64();
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }
}

struct View(u64);

impl StateView for View {
    fn read(&self, _: &[u8], chunk: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        chunk.put(&self.0.to_be_bytes()).unwrap();
        Ok(None)
    }
}
