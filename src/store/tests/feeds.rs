//! Tests of the feeds that a tree must sync.

use std::io;

use coracle_raft::{Entry, EntryKind};
use coracle_shard::apply::EntryFormat;
use coracle_shard::feed::{Durability, HistoryFiles, MemoryFiles, Retention};
use coracle_shard::on_disk::{DiskApplier, Job, OnDisk};
use coracle_shard::services::{FeedPlan, Services};

use super::*;

/// The files of a feed with one segment.
#[derive(Default)]
struct Files {
    contents: MemoryFiles,
    unsynced_writes: AtomicU64,
}

impl HistoryFiles for Files {
    fn write(&self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.unsynced_writes.fetch_add(1, Ordering::SeqCst);
        self.contents.write(file, offset, bytes)
    }

    fn sync(&self, _: u64) -> io::Result<()> {
        self.unsynced_writes.store(0, Ordering::SeqCst);
        Ok(())
    }

    coracle_base::delegate! {
        to self.contents;
        fn list(&self) -> io::Result<BTreeMap<u64, u64>>;
        fn read(&self, file: u64, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
        fn remove(&self, file: u64) -> io::Result<()>;
    }
}

/// The engine cannot check a flush that the tree does in the background, or for another shard.
#[test]
fn a_flush_of_the_tree_syncs_the_feeds_of_its_shards() {
    let dir = tempfile::tempdir().unwrap();
    let [machine, mut neighbour] = open(dir.path(), ROOMY);
    let files = Arc::new(Files::default());
    let opened: Arc<dyn HistoryFiles> = files.clone();
    let plan = FeedPlan {
        open: Box::new(move || Ok(opened.clone())),
        retention: Retention::new(),
        durability: Durability::of(&machine),
        keeps_commands: true,
        has_own_limit: true,
    };
    let mut shard = DiskApplier::new(Box::new(machine), OnDisk::default(), EntryFormat::default());
    shard.services = Some(Box::new(Services::new(Some(plan)).unwrap()));
    shard.open().unwrap();
    let payload = WriteBatch::new().put("key", "value").encode().unwrap();
    let entry = Entry { term: Term(1), index: LogIndex(1), kind: EntryKind::Normal, payload };
    shard.run(Job { runs: vec![entry.into()], ..Job::default() }).unwrap();
    assert_eq!(files.list().unwrap().len(), 1);

    commit(&mut neighbour, 1).unwrap();
    neighbour.flush().unwrap();
    assert_eq!(shard.state.durable_index(), LogIndex(1));
    assert_eq!(files.unsynced_writes.load(Ordering::SeqCst), 0);
}
