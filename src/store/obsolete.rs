//! [`Obsolete`]: tables that compactions have replaced, and whose space is freed in small parts.
//!
//! A file system may discard the blocks of a removed file. After a large compaction, that occupies
//! the disk for a second, and reads and the writes of the Raft log wait behind it.
//!
//! A table that a reader still has is removed at once when that ends.
//! After a crash, `lsm-tree` removes the unlisted ones.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, mem};

use lsm_tree::Table;

use super::gate::Gate;
use super::limits::{FREED_PART_BYTES, OBSOLETE_TABLES_MAX};
use super::tree::{Unlisted, lock};

/// It holds tables only during [`Obsolete::keep_during`]. A table is removed by its path, which may
/// belong to another tree once this one has stopped.
pub(super) struct Obsolete {
    queue: Mutex<Option<VecDeque<(Table, Unlisted)>>>,
    gate: Arc<Gate>,
}

impl Obsolete {
    pub fn new(gate: &Arc<Gate>) -> Self {
        Self { queue: Mutex::default(), gate: Arc::clone(gate) }
    }

    /// Accepts tables while `work` runs, and then removes those that are left.
    pub fn keep_during(&self, work: impl FnOnce()) {
        *lock(&self.queue) = Some(VecDeque::new());
        work();
        let rest = lock(&self.queue).take();
        self.gate.keep(rest.iter().flatten().map(|(table, _)| table));
    }

    /// Keeps as many of `tables` as it has room for.
    pub fn add(&self, tables: impl Iterator<Item = (Table, Unlisted)>) {
        if let Some(queue) = &mut *lock(&self.queue) {
            queue.extend(tables.take(OBSOLETE_TABLES_MAX - queue.len()));
        }
    }

    /// Removes all tables at once. Returns true if there were any.
    pub fn remove_now(&self) -> bool {
        let tables = lock(&self.queue).as_mut().filter(|_| !self.gate.keeps_files()).map(mem::take);
        tables.is_some_and(|it| !it.is_empty())
    }

    /// Removes all tables. After each part, `rest` gets the time that it took, and returns false to
    /// free the remainder of that table at once.
    pub fn remove_in_parts(&self, mut rest: impl FnMut(Duration) -> bool) {
        let next = || lock(&self.queue).as_mut().filter(|_| !self.gate.keeps_files())?.pop_front();
        while let Some((table, _counted)) = next() {
            // The table is removed even after an error.
            drop(remove(table, &mut rest));
        }
    }
}

fn remove(table: Table, mut rest: impl FnMut(Duration) -> bool) -> io::Result<()> {
    let file = File::options().write(true).open(&*table.path)?;
    drop(table);
    let metadata = file.metadata()?;
    // The file keeps its name while a reader has the table. An operator may also have linked it.
    if metadata.nlink() == 0 {
        for part in (0..metadata.len().div_ceil(FREED_PART_BYTES)).rev() {
            let began = Instant::now();
            file.set_len(part * FREED_PART_BYTES)?;
            if !rest(began.elapsed()) {
                break;
            }
        }
    }
    Ok(())
}
