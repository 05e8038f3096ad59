//! A machine on bytes that is too large to copy: a volume of pages whose snapshot streams.
//!
//! ```text
//! cargo run --release --example bytes_snapshots -- 1024      MiB of state
//! ```
//! Pages are immutable and shared. A snapshot starts with one pointer per page, and writes go on
//! meanwhile. It costs memory only for pages that are replaced before it has reached them.

use std::collections::BTreeMap;
use std::collections::btree_map::IntoIter;
use std::error::Error;
use std::rc::Rc;

use coracle::bytes::{BufMut, Bytes, BytesMut};
use coracle::snapshot::{ChunkSink, Restore, SnapshotError, SnapshotStream};
use coracle::{App, Apply, Kind, LocalCluster, LocalClusterConfig, Node, StateMachine};

const PAGE_BYTES: usize = 64 << 10;
/// A record is the number of a page and its content. Entries and snapshots both consist of records.
const RECORD_BYTES: usize = 4 + PAGE_BYTES;

/// Pages by their numbers.
#[derive(Default)]
pub struct Volume {
    pages: BTreeMap<[u8; 4], Rc<[u8]>>,
}

impl Volume {
    fn write(&mut self, record: &[u8]) -> Option<()> {
        let (number, page) = record.split_first_chunk().filter(|_| record.len() == RECORD_BYTES)?;
        self.pages.insert(*number, page.into());
        Some(())
    }
}

impl StateMachine for Volume {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        reply.put_u8(self.write(entry.payload).is_some().into());
    }

    fn query(&self, number: &Bytes, reply: &mut BytesMut) {
        reply.put_slice(self.pages.get(&number[..]).map_or(&[], |page| page));
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(Pages(self.pages.clone().into_iter())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        match part {
            Restore::Begin => self.pages.clear(),
            // Chunks come back as they were filled, so no record spans two of them.
            Restore::Chunk(chunk) => {
                let written = chunk.chunks(RECORD_BYTES).try_for_each(|record| self.write(record));
                written.ok_or_else(|| SnapshotError::Damaged("a page is cut off".to_owned()))?;
            }
            Restore::End => {}
        }
        Ok(())
    }
}

/// The pages as they were when the snapshot began.
struct Pages(IntoIter<[u8; 4], Rc<[u8]>>);

impl SnapshotStream for Pages {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        while !chunk.is_full() {
            let Some((number, page)) = self.0.next() else { return Ok(false) };
            chunk.put(&number)?;
            chunk.put(&page)?;
        }
        Ok(true)
    }
}

/// The entry that fills a page with one byte.
pub fn record(number: u32, byte: u8) -> Vec<u8> {
    [&number.to_be_bytes()[..], &[byte; PAGE_BYTES]].concat()
}

/// Writes so many MiB, takes a snapshot, restarts from it, and compares every page.
pub fn run(mib: u16) -> Result<(), Box<dyn Error>> {
    let pages = u32::from(mib) * 16;
    let dir = tempfile::tempdir()?;
    let config = LocalClusterConfig { nodes: 1, ..LocalClusterConfig::on_free_ports(dir.path())? };
    let app = App::new().fixed("volume", Kind::bytes(|_| Volume::default()), 1);
    let start = || LocalCluster::start_with(&config, |node| Node::for_app(node, &app));

    let cluster = start()?;
    let volume = cluster.client().connect().wait()?.shard::<Bytes>(0).wait()?;
    for first in (0..pages).step_by(16) {
        let calls = (first..first + 16).map(|number| volume.write(record(number, number as u8)));
        for call in calls.collect::<Vec<_>>() {
            call.wait()?;
        }
    }
    let index = cluster.handles()[0].snapshot(volume.id()).wait()?;
    println!("{mib} MiB are in a snapshot at index {index}");
    cluster.stop();

    let _cluster = start()?;
    for number in 0..pages {
        let page = volume.read(number.to_be_bytes()).wait()?;
        if page != [number as u8; PAGE_BYTES][..] {
            return Err(format!("page {number} differs after the restart").into());
        }
    }
    println!("all {pages} pages are back after a restart");
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    run(std::env::args().nth(1).map_or(Ok(256), |mib| mib.parse())?)
}
