//! A model of the files of one shard's log, which promises no more than the contract requires.

use std::collections::BTreeMap;
use std::{io, mem};

use fastrand::Rng;

use crate::settings::log_uniform;

#[derive(Default)]
struct File {
    /// The content that reads return.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// The offset and the bytes of each write since the last sync.
    unsynced: Vec<(usize, Vec<u8>)>,
    has_durable_name: bool,
}

impl File {
    /// Keeps any part of each unsynced write, and returns true if the content has changed.
    fn cut_power(&mut self, rng: &mut Rng) -> bool {
        let keeps_size = rng.bool();
        for (offset, bytes) in mem::take(&mut self.unsynced) {
            let (all, cut) = (bytes.len(), rng.usize(..=bytes.len()));
            let (from, to) = [(0, 0), (0, all), (0, cut), (cut, all)][rng.usize(..4)];
            if from < to {
                put(&mut self.durable, offset + from, &bytes[from..to]);
            }
        }
        if keeps_size {
            self.durable.resize(self.cached.len(), 0);
        }
        self.has_durable_name = true;
        mem::replace(&mut self.cached, self.durable.clone()) != self.durable
    }
}

fn put(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    content.append(&mut vec![0; end.saturating_sub(content.len())]);
    content[offset..end].copy_from_slice(bytes);
}

/// The files of one shard's log on one node.
#[derive(Default)]
pub(super) struct Directory {
    files: BTreeMap<u64, File>,
    /// The files that were removed since the last power cut.
    removed: BTreeMap<u64, File>,
    /// The highest number that a file has had.
    highest: Option<u64>,
    has_reused_numbers: bool,
}

impl Directory {
    pub(super) fn sizes(&self) -> BTreeMap<u64, u64> {
        self.files.iter().map(|(number, file)| (*number, file.cached.len() as u64)).collect()
    }

    pub(super) fn has_reused_numbers(&self) -> bool {
        self.has_reused_numbers
    }

    pub(super) fn write(&mut self, number: u64, offset: u64, bytes: &[u8]) {
        let file = self.files.entry(number).or_insert_with(|| {
            self.has_reused_numbers |= Some(number) <= self.highest;
            self.highest = self.highest.max(Some(number));
            File::default()
        });
        put(&mut file.cached, offset as usize, bytes);
        file.unsynced.push((offset as usize, bytes.to_vec()));
    }

    pub(super) fn sync(&mut self, number: u64) {
        let Some(file) = self.files.get_mut(&number) else { return };
        for (offset, bytes) in file.unsynced.drain(..) {
            put(&mut file.durable, offset, &bytes);
        }
        file.has_durable_name = true;
        self.removed.remove(&number);
    }

    /// Fails a sync. As on Linux, the writes stay readable, but no later sync makes them durable.
    pub(super) fn fail_sync(&mut self, number: u64) {
        if let Some(file) = self.files.get_mut(&number) {
            file.unsynced.clear();
        }
    }

    pub(super) fn read(&self, number: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let file = self.files.get(&number).ok_or(io::ErrorKind::NotFound)?;
        let bytes = file.cached.get(offset as usize..offset as usize + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.removed.extend(self.files.remove_entry(&number));
    }

    /// Removes all files permanently.
    pub(super) fn remove_all(&mut self) {
        (self.files, self.removed) = Default::default();
    }

    /// Loses some unsynced writes, names and removals. Returns the names of the effects.
    pub(super) fn cut_power(&mut self, rng: &mut Rng) -> Vec<&'static str> {
        let lost = self.files.extract_if(.., |_, file| !file.has_durable_name && rng.bool());
        let mut effects: Vec<_> = lost.map(|_| "durable.log.name_lost").collect();
        for (number, file) in mem::take(&mut self.removed) {
            if !self.files.contains_key(&number) && rng.bool() {
                self.files.insert(number, file);
                effects.push("durable.log.file_returned");
            }
        }
        for file in self.files.values_mut() {
            effects.extend(file.cut_power(rng).then_some("durable.log.writes_lost"));
        }
        effects
    }

    /// Removes or truncates a file after a power cut, and returns its number.
    pub(super) fn tamper(&mut self, removes: bool, rng: &mut Rng) -> Option<u64> {
        let (&number, file) = rng.choice(&mut self.files)?;
        if removes {
            self.files.remove(&number);
        } else {
            // Most of a small file is its table, so prefer the end.
            let lost = log_uniform(rng, 1, file.durable.len() as u64);
            file.durable.truncate(file.durable.len().saturating_sub(lost as usize));
            file.cached.clone_from(&file.durable);
        }
        Some(number)
    }
}
