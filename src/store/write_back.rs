//! [`WriteBack`]: sends tables to the disk in small parts while they are written.
//!
//! `lsm-tree` leaves a table in the page cache until it is complete. Its sync would then fill the
//! disk's queue, and the writes of the Raft log would wait behind it.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use coracle_io::page_cache;
use lsm_tree::compaction::ItemAccessor;
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{AnyTree, SequenceNumberCounter};

use super::limits::{WRITE_BACK_BYTES, WRITE_BACK_SAMPLE_ONE_IN, WRITE_BACK_TABLES};

/// Each writer of tables uses its own clone.
#[derive(Clone)]
pub(super) struct WriteBack {
    folder: Arc<Path>,
    next_table: Arc<OnceLock<SequenceNumberCounter>>,
    /// The size of the items since the last part.
    bytes: u64,
    items: usize,
}

impl WriteBack {
    /// Creates one for the tree in `path`. It does nothing until it is [attached](Self::attach).
    pub fn new(path: &Path) -> Self {
        let folder = path.join(TABLES_FOLDER).into();
        Self { folder, next_table: Arc::default(), bytes: 0, items: 0 }
    }

    pub fn attach(&self, tree: &AnyTree) {
        if let AnyTree::Standard(tree) = tree {
            self.next_table.get_or_init(|| tree.table_id_counter.clone());
        }
    }

    /// Counts `bytes` that go into a table. `lsm-tree` does not say which, but it is one of the newest.
    #[inline]
    pub fn note(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        if self.bytes >= WRITE_BACK_BYTES {
            self.bytes = 0;
            let next = self.next_table.get().map_or(0, SequenceNumberCounter::get);
            // A table may be gone already, and no error here affects what is durable.
            (next.saturating_sub(WRITE_BACK_TABLES)..next)
                .for_each(|table| drop(self.start(table)));
        }
    }

    /// Counts an item of a compaction.
    #[inline]
    pub fn sample(&mut self, item: &ItemAccessor<'_>) -> lsm_tree::Result<()> {
        self.items += 1;
        if self.items.is_multiple_of(WRITE_BACK_SAMPLE_ONE_IN) {
            self.note(WRITE_BACK_SAMPLE_ONE_IN * (item.key().len() + item.value()?.len()));
        }
        Ok(())
    }

    /// Leaves out the incomplete part at the end, whose last page would be written twice.
    fn start(&self, table: u64) -> io::Result<()> {
        let file = File::open(self.folder.join(table.to_string()))?;
        let size = file.metadata()?.len();
        if let Some(complete) = NonZeroU64::new(size - size % WRITE_BACK_BYTES) {
            page_cache::start_writing(&file, complete);
        }
        Ok(())
    }
}
