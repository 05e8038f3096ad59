//! okaywal and raft-engine behind one blocking interface.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use okaywal::{Configuration, LogVoid, WriteAheadLog};
use protobuf::well_known_types::BytesValue;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};

use crate::Failure;

/// The size of the peers' files, which equals that of Coracle's segments.
const FILE_MIB: u32 = 16;

pub type Record = Arc<[u8]>;

pub enum Peer {
    Okaywal(WriteAheadLog),
    /// The engine, and the last durable index of each Raft group.
    RaftEngine(Box<Engine>, Vec<AtomicU64>),
}

/// Raft entries whose first eight bytes are their index.
struct Indexed;

impl MessageExt for Indexed {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        entry.value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}

impl Peer {
    pub fn okaywal(dir: &Path) -> Result<Self, Failure> {
        let config = Configuration::default_for(dir)
            .preallocate_bytes(FILE_MIB << 20)
            .checkpoint_after_bytes(u64::from(FILE_MIB - 2) << 20)
            .buffer_bytes(256 << 10);
        Ok(Self::Okaywal(config.open(LogVoid)?))
    }

    pub fn raft_engine(dir: &Path, groups: usize) -> Result<Self, Failure> {
        let config = Config {
            dir: dir.to_str().ok_or("the directory's name is not UTF-8")?.to_owned(),
            batch_compression_threshold: ReadableSize(0),
            target_file_size: ReadableSize::mb(FILE_MIB.into()),
            purge_threshold: ReadableSize::mb((4 * FILE_MIB).into()),
            prefill_for_recycle: true,
            ..Config::default()
        };
        let indexes = (0..groups).map(|_| AtomicU64::new(0)).collect();
        Ok(Self::RaftEngine(Box::new(Engine::open(config)?), indexes))
    }

    /// Appends records and waits until they are durable. Each `writer` makes one call at a time.
    pub fn append(&self, writer: usize, records: &[Record]) -> Result<(), Failure> {
        match self {
            Self::Okaywal(log) => {
                let mut entry = log.begin_entry()?;
                for record in records {
                    entry.write_chunk(record)?;
                }
                entry.commit()?;
            }
            Self::RaftEngine(engine, indexes) => {
                let last = indexes[writer].load(Ordering::Relaxed);
                let entries = records.iter().zip(last + 1..).map(|(record, index)| {
                    let mut value = record.to_vec();
                    value[..8].copy_from_slice(&index.to_le_bytes());
                    BytesValue { value, ..BytesValue::default() }
                });
                let mut batch = LogBatch::default();
                batch.add_entries::<Indexed>(writer as u64, &entries.collect::<Vec<_>>())?;
                engine.write(&mut batch, true)?;
                indexes[writer].store(last + records.len() as u64, Ordering::Release);
            }
        }
        Ok(())
    }

    /// Discards the durable records. okaywal does that by itself when a file is full.
    pub fn trim(&self) -> Result<(), Failure> {
        if let Self::RaftEngine(engine, indexes) = self {
            let mut batch = LogBatch::default();
            for (group, last) in (0..).zip(indexes) {
                batch.add_command(group, Command::Compact { index: last.load(Ordering::Acquire) });
            }
            engine.write(&mut batch, false)?;
            engine.purge_expired_files()?;
        }
        Ok(())
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if let Self::Okaywal(log) = self
            && let Err(error) = log.clone().shutdown()
        {
            eprintln!("okaywal did not shut down: {error}");
        }
    }
}
