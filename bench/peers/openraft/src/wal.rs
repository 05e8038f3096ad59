//! The write-ahead log that all groups of a node share.
//!
//! Records are encoded straight into an aligned buffer. A thread swaps that buffer for an empty
//! one, adds a checksum, and writes it with `O_DIRECT` and `fdatasync` to a prefilled file, while
//! the node fills the next one. The file is a ring that is never read back.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, Thread};

use bytes::BufMut;
use memmap2::{Advice, MmapMut};
use openraft::storage::IOFlushed;
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_local;

use crate::codec::Wire;
use crate::types::Types;

/// Size of the file, and of each buffer. Only the used part of a buffer takes memory.
pub const FILE_BYTES: usize = 128 << 20;
const BLOCK_BYTES: usize = 4096;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Size of the length and the checksum at the start of each write.
const HEADER_BYTES: usize = 8;
/// Size of the record kind and the group id at the start of each record.
const RECORD_HEADER_BYTES: usize = 5;

/// The kinds of records.
pub enum Record {
    Entries,
    Vote,
    Truncate,
    Purge,
}

struct Buffer {
    memory: MmapMut,
    len: usize,
    /// The number of the last record in the buffer. Records are numbered from 1.
    last: u64,
}

impl Buffer {
    fn new() -> io::Result<Self> {
        let memory = MmapMut::map_anon(FILE_BYTES)?;
        // Huge pages are only an optimization, so ignore a failure.
        let _ = memory.advise(Advice::HugePage);
        Ok(Self { memory, len: HEADER_BYTES, last: 0 })
    }
}

/// The log of one node.
pub struct Wal {
    filling: Arc<Mutex<Buffer>>,
    /// The number of the last durable record.
    durable: watch::Receiver<u64>,
    callbacks: RefCell<VecDeque<(u64, IOFlushed<Types>)>>,
    appended: Notify,
}

impl Wal {
    /// Creates an unnamed file in `dir`, and starts the thread and the tasks of the log.
    pub fn start(dir: &Path) -> io::Result<Rc<Self>> {
        let (file, spare) = (tempfile::tempfile_in(dir)?, Buffer::new()?);
        fcntl_setfl(&file, OFlags::DIRECT)?;
        for position in (0..FILE_BYTES).step_by(HUGE_PAGE_BYTES) {
            file.write_all_at(&spare.memory[..HUGE_PAGE_BYTES], position as u64)?;
        }
        file.sync_all()?;
        let filling = Arc::new(Mutex::new(Buffer::new()?));
        let (report, durable) = watch::channel(0);
        let shared = Arc::clone(&filling);
        let writer = thread::spawn(move || {
            write_forever(&file, &shared, spare, &report).expect("the log can be written");
        });
        let wal = Rc::new(Self {
            filling,
            durable,
            callbacks: RefCell::default(),
            appended: Notify::new(),
        });
        spawn_local(Rc::clone(&wal).wake_writer(writer.thread().clone()));
        spawn_local(Rc::clone(&wal).run_callbacks());
        Ok(wal)
    }

    /// Appends a record of at most `bytes_max` bytes. Calls `callback` when it is durable, and
    /// returns its number.
    pub async fn append(
        &self,
        (kind, group): (Record, u32),
        (body, bytes_max): (&impl Wire, usize),
        callback: Option<IOFlushed<Types>>,
    ) -> u64 {
        assert!(bytes_max < FILE_BYTES - BLOCK_BYTES, "the record is larger than the log");
        while lock(&self.filling).len + RECORD_HEADER_BYTES + bytes_max > FILE_BYTES {
            let last = lock(&self.filling).last;

            self.flushed(last).await;
        }
        let Buffer { memory, len, last } = &mut *lock(&self.filling);
        let mut free = &mut memory[*len..];
        free.put_u8(kind as u8);
        free.put_u32_le(group);
        body.put(&mut free);
        *len = FILE_BYTES - free.len();
        *last += 1;
        self.callbacks.borrow_mut().extend(callback.map(|callback| (*last, callback)));
        self.appended.notify_one();
        *last
    }

    /// Waits until the record with this number is durable.
    pub async fn flushed(&self, record: u64) {
        let mut durable = self.durable.clone();
        durable.wait_for(|&durable| durable >= record).await.expect("the writer runs");
    }

    /// Wakes the writer thread after an append. This task runs after the other runnable tasks, so
    /// the records that they append share one write.
    async fn wake_writer(self: Rc<Self>, writer: Thread) {
        loop {
            self.appended.notified().await;
            writer.unpark();
        }
    }

    async fn run_callbacks(self: Rc<Self>) {
        let mut durable = self.durable.clone();
        while durable.changed().await.is_ok() {
            let durable = *durable.borrow_and_update();
            let mut callbacks = self.callbacks.borrow_mut();
            let count = callbacks.partition_point(|&(record, _)| record <= durable);
            callbacks.drain(..count).for_each(|(_, callback)| callback.io_completed(Ok(())));
        }
    }
}

fn lock(buffer: &Mutex<Buffer>) -> MutexGuard<'_, Buffer> {
    buffer.lock().expect("a panic ends the process")
}

fn write_forever(
    file: &File,
    filling: &Mutex<Buffer>,
    mut buffer: Buffer,
    durable: &watch::Sender<u64>,
) -> io::Result<()> {
    let mut position = 0;
    loop {
        while lock(filling).len == HEADER_BYTES {
            thread::park();
        }
        {
            let mut filling = lock(filling);
            (buffer.len, buffer.last) = (HEADER_BYTES, filling.last);
            std::mem::swap(&mut *filling, &mut buffer);
        }
        let (mut header, records) = buffer.memory[..buffer.len].split_at_mut(HEADER_BYTES);
        header.put_u32_le(records.len() as u32);
        header.put_u32_le(crc32fast::hash(records));
        let blocks = &buffer.memory[..buffer.len.next_multiple_of(BLOCK_BYTES)];
        if position + blocks.len() > FILE_BYTES {
            position = 0;
        }
        file.write_all_at(blocks, position as u64)?;
        file.sync_data()?;
        position += blocks.len();
        durable.send_replace(buffer.last);
    }
}
