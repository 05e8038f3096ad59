//! [`Gate`]: lets nothing change the files of a tree after its first failure.
//!
//! A failed update may leave its [list of tables](super::table_list) in place without `lsm-tree`
//! knowing it. The next update would then overwrite that list. `lsm-tree` releases its own lock
//! before it returns the error, so updates also take *turns* here.
//!
//! A compaction gives up its turn while it merges, and takes another to install the result.

use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::thread::{self, ThreadId};

use lsm_tree::Table;
use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};

use super::error::StorageError;
use super::integrity;
use super::tree::lock;
use super::write_back::WriteBack;

#[derive(Default)]
pub(super) struct Gate {
    path: PathBuf,
    is_closed: AtomicBool,
    /// Follows `is_closed`, once the cause has been found.
    failure: OnceLock<StorageError>,
    has_failed_update: AtomicBool,
    turn: Mutex<Option<ThreadId>>,
    turn_ended: Condvar,
}

impl Gate {
    pub fn new(path: &Path) -> Self {
        Self { path: path.into(), ..Self::default() }
    }

    pub fn failure(&self) -> Option<&StorageError> {
        self.failure.get()
    }

    /// Closes the gate, and returns its first failure. Finding the `cause` may take long.
    pub fn close(&self, cause: impl FnOnce() -> StorageError) -> StorageError {
        self.is_closed.store(true, SeqCst);
        self.failure.get_or_init(cause).clone()
    }

    /// Fails if the gate is closed.
    #[inline]
    pub fn pass(&self) -> lsm_tree::Result<()> {
        match self.is_closed.load(SeqCst) {
            true => Err(self.failure.wait().clone().wrap()),
            false => Ok(()),
        }
    }

    /// Runs `work` unless the gate is closed. An error or a panic closes it.
    pub fn write<T>(&self, work: impl FnOnce() -> lsm_tree::Result<T>) -> lsm_tree::Result<T> {
        self.pass()?;
        let failure = match panic::catch_unwind(AssertUnwindSafe(work)) {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => self.close(|| integrity::diagnose(&self.path, error)),
            Err(_) => {
                self.close(|| StorageError::failed(&self.path, "a flush or a compaction panicked"))
            }
        };
        Err(failure.wrap())
    }

    /// Like [`write`](Self::write), for one call of `lsm-tree` that may replace the list of tables.
    pub fn update(&self, work: impl FnOnce() -> lsm_tree::Result<()>) -> lsm_tree::Result<()> {
        self.take_turn();
        let note_failure = |_: &_| {
            let has_turn = *lock(&self.turn) == Some(thread::current().id());
            self.has_failed_update.fetch_or(has_turn, SeqCst);
        };
        let result = self.write(|| work().inspect_err(note_failure));
        self.end_turn();
        result
    }

    /// Returns true if even unlisted tables must stay. A tree that can heal may need their space.
    pub fn keeps_files(&self) -> bool {
        self.is_closed.load(SeqCst) && !self.failure().is_some_and(StorageError::can_heal)
    }

    /// If the gate [keeps files](Self::keeps_files), leaves obsolete `tables` to the next start.
    pub fn keep<'a>(&self, tables: impl Iterator<Item = &'a Table>) {
        if self.keeps_files() {
            tables.for_each(|table| table.is_deleted.store(false, SeqCst));
        }
    }

    fn take_turn(&self) {
        let free = self.turn_ended.wait_while(lock(&self.turn), |turn| turn.is_some());
        *free.unwrap_or_else(PoisonError::into_inner) = Some(thread::current().id());
    }

    /// Returns false if this thread had no turn.
    fn end_turn(&self) -> bool {
        let ended = lock(&self.turn).take_if(|holder| *holder == thread::current().id());
        self.turn_ended.notify_one();
        ended.is_some()
    }
}

/// Follows the merges of compactions, as a filter that keeps every item.
#[derive(Clone)]
pub(super) struct Merge {
    gate: Arc<Gate>,
    write_back: WriteBack,
    had_turn: bool,
}

impl Merge {
    pub fn new(gate: &Arc<Gate>, write_back: &WriteBack) -> Self {
        Self { gate: Arc::clone(gate), write_back: write_back.clone(), had_turn: false }
    }
}

impl Factory for Merge {
    fn name(&self) -> &'static str {
        "gate"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Self { had_turn: self.gate.end_turn(), ..self.clone() })
    }
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.gate.pass()?;
        self.write_back.sample(&item).map(|()| Verdict::Keep)
    }

    /// This cannot return an error, so it unwinds to [`Gate::update`], without the panic hook. That
    /// ends a program with `panic = "abort"`, which is worth it only to protect a list.
    fn finish(self: Box<Self>) {
        if self.had_turn {
            self.gate.take_turn();
        }
        if self.gate.pass().is_err()
            && (cfg!(panic = "unwind") || self.gate.has_failed_update.load(SeqCst))
        {
            coracle_wal::log_warn!(path = %self.gate.path.display(), "the store has failed during a compaction");
            panic::resume_unwind(Box::new(()));
        }
    }
}
