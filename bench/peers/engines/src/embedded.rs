//! Runs a workload in batches on an engine inside this process.

use std::path::Path;
use std::thread;

use crate::error::{Error, Result};
use crate::options::Workload;
use crate::workload::{Key, Operation, Phase, key};

pub trait Engine: Sized + Sync {
    fn open(dir: &Path, memory_bytes: u64) -> Result<Self>;

    /// Returns a reader that sees all commits so far.
    fn reader(&self) -> Result<impl Reader>;

    fn commit(&self, writes: &[(Key, &[u8])]) -> Result<()>;

    /// Makes all commits durable.
    fn flush(&self) -> Result<()>;
}

pub trait Reader {
    /// Reads a value, and returns whether it exists.
    fn get(&self, key: &Key) -> Result<bool>;

    /// Reads up to `limit` records, and returns their number.
    fn scan(&self, from: &Key, limit: usize) -> Result<usize>;
}

/// Returns the number of operations that all threads completed.
pub fn run(engine: &impl Engine, phase: &Phase, batch_size: usize, threads: usize) -> Result<u64> {
    let operations = thread::scope(|scope| {
        let spawn = |client| scope.spawn(move || run_client(engine, phase, batch_size, client));
        let clients: Vec<_> = (0..threads).map(spawn).collect();
        clients.into_iter().map(|client| client.join().expect("panics abort")).sum::<Result<u64>>()
    })?;
    if phase.workload == Workload::Load {
        engine.flush()?;
    }
    Ok(operations)
}

fn run_client(
    engine: &impl Engine,
    phase: &Phase,
    batch_size: usize,
    client: usize,
) -> Result<u64> {
    let mut rng = phase.rng(client);
    let (mut batch, mut writes, mut inserts) = (Vec::new(), Vec::new(), Vec::new());
    let mut operations = 0;
    loop {
        // Generated before the reader is opened, so that the reader sees every chosen record.
        batch.extend(std::iter::from_fn(|| phase.next(&mut rng)).take(batch_size));
        let count = batch.len();
        let reader = engine.reader()?;
        for operation in batch.drain(..) {
            match operation {
                Operation::Read(record) => expect_found(record, |key| reader.get(key))?,
                Operation::Scan(record, limit) => {
                    expect_found(record, |key| Ok(reader.scan(key, limit)? > 0))?;
                }
                Operation::Insert(record, value) => {
                    inserts.push(record);
                    writes.push((key(record), value));
                }
                Operation::Update(record, value) => writes.push((key(record), value)),
                Operation::ReadModifyWrite(record, value) => {
                    expect_found(record, |key| reader.get(key))?;
                    writes.push((key(record), value));
                }
            }
        }
        drop(reader);
        if !writes.is_empty() {
            engine.commit(&writes)?;
            writes.clear();
            phase.acknowledge(inserts.drain(..));
        }
        operations += count as u64;
        if count < batch_size || phase.is_over() {
            return Ok(operations);
        }
    }
}

fn expect_found(record: u64, read: impl FnOnce(&Key) -> Result<bool>) -> Result<()> {
    let key = key(record);
    read(&key)?.then_some(()).ok_or(Error::Missing(key))
}

/// Consumes the records of a scan, and returns their number.
pub fn count<T, E>(mut records: impl Iterator<Item = Result<T, E>>) -> Result<usize, E> {
    records.try_fold(0, |count, record| record.map(std::hint::black_box).map(|_| count + 1))
}
