//! The log of one group: entries are read from memory, and made durable in the node's [`Wal`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::rc::Rc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, RaftLogReader};

use crate::codec::entries_bytes_max;
use crate::types::{Entry, LogId, Types, Vote};
use crate::wal::{Record, Wal};

/// An upper bound on the size of a vote or a log id.
const SMALL_RECORD_BYTES: usize = 32;

#[derive(Default)]
struct Memory {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
}

impl Memory {
    /// Returns the number of entries before `index`.
    fn position(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.index);
        index.saturating_sub(first).min(self.entries.len() as u64) as usize
    }
}

/// A handle to the log of one replica.
#[derive(Clone)]
pub struct Store {
    group: u32,
    wal: Rc<Wal>,
    memory: Rc<RefCell<Memory>>,
}

impl Store {
    /// Creates an empty log.
    pub fn new(group: u32, wal: Rc<Wal>) -> Self {
        Self { group, wal, memory: Rc::default() }
    }
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug,
    {
        let memory = self.memory.borrow();
        let start = memory.position(match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        });
        let end = memory.position(match range.end_bound() {
            Bound::Included(&index) => index.saturating_add(1),
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        });
        Ok(memory.entries.range(start..end.max(start)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.borrow().vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let Memory { purged, entries, .. } = &*self.memory.borrow();
        let last_log_id = entries.back().map(|entry| entry.log_id).or(*purged);
        Ok(LogState { last_purged_log_id: *purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let body = (vote, SMALL_RECORD_BYTES);
        let record = self.wal.append((Record::Vote, self.group), body, None).await;
        self.wal.flushed(record).await;
        self.memory.borrow_mut().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let body = (&entries, entries_bytes_max(&entries));
        self.wal.append((Record::Entries, self.group), body, Some(callback)).await;
        self.memory.borrow_mut().entries.extend(entries);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.wal.append((Record::Truncate, self.group), (&last, SMALL_RECORD_BYTES), None).await;
        let mut memory = self.memory.borrow_mut();
        let kept = memory.position(last.next_index());
        memory.entries.truncate(kept);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.wal.append((Record::Purge, self.group), (&last, SMALL_RECORD_BYTES), None).await;
        let mut memory = self.memory.borrow_mut();
        let purged = memory.position(last.index + 1);
        memory.entries.drain(..purged);
        memory.purged = Some(last);
        Ok(())
    }
}
