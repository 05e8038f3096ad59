//! Takes and restores the snapshots of a state machine in memory, and holds queries meanwhile.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::BytesMut;
use coracle_base::panics::contain_request;

use super::{HostedMachine, Stopped};
use crate::machine::buffered::BufferedSnapshot;
use crate::machine::contract::{Restore, SnapshotError, SnapshotStream};
use crate::machine::sink::ChunkSink;
use crate::machine::versions::scope::{LongCall, Scope};
use crate::memory::SnapshotMark;

/// Runs a query and sends its answer.
type HeldQuery = Box<dyn FnOnce(&HostedMachine, &mut BytesMut)>;

/// A snapshot in progress, and the queries that wait for it.
pub(super) struct OpenSnapshot {
    stream: RefCell<Box<dyn SnapshotStream>>,
    held: RefCell<Vec<HeldQuery>>,
    _mark: SnapshotMark,
}

impl OpenSnapshot {
    fn answer_held(&self, machine: &HostedMachine) {
        let mut scratch = BytesMut::new();
        for query in self.held.take() {
            query(machine, &mut scratch);
            scratch.clear();
        }
    }
}

impl HostedMachine {
    /// Does a step of the work for `call`, and returns true if more is left. That call meets any panic
    /// again, and handles it.
    pub fn prepare(&self, call: LongCall) -> bool {
        let scope = Scope { takes_findings: false, ..Scope::new(self.applier().in_effect) };
        let prepare = || self.0.applier.borrow_mut().state.prepare(call);
        self.stopped().is_none() && scope.run(|| contain_request("prepare", prepare)) == Ok(true)
    }

    /// Runs one step of a restore. Its successful end also ends a suspension.
    pub fn restore(&self, part: Restore<'_>) -> Result<Result<(), SnapshotError>, Stopped> {
        self.answer_held();
        self.stopped().map_or(Ok(()), |_| self.check_running())?;
        let result = self.enter(|applier| {
            let result = applier.restore(part);
            self.commit(applier).map_err(|it| SnapshotError::Damaged(it.to_string())).and(result)
        });
        let result = match result {
            Ok(result) => result.map_err(|text| self.stop("restored a snapshot", &text))?,
            Err(suspended) => Err(SnapshotError::Damaged(suspended.to_string())),
        };
        if matches!(part, Restore::End) && result.is_ok() {
            self.end_suspension();
        }
        Ok(result)
    }

    /// Starts a snapshot.
    pub fn snapshot(&self) -> Result<Result<MachineStream, SnapshotError>, Stopped> {
        let scope = Scope { follows_log: false, ..Scope::new(self.applier().in_effect) };
        let mark = SnapshotMark::new();
        let stream = self.call("began a snapshot", |applier| scope.run(|| applier.snapshot()))?;
        Ok(stream.map(|stream| {
            let open = Rc::new(OpenSnapshot {
                stream: stream.into(),
                held: RefCell::default(),
                _mark: mark,
            });
            self.0.snapshot.replace(Rc::downgrade(&open));
            MachineStream { machine: self.clone(), open, scope }
        }))
    }

    #[inline]
    fn open_snapshot(&self) -> Option<Rc<OpenSnapshot>> {
        self.0.snapshot.borrow().upgrade()
    }

    /// Returns true while a snapshot of the machine is in progress.
    pub fn is_writing_snapshot(&self) -> bool {
        self.0.snapshot.borrow().strong_count() > 0
    }

    /// Returns whether applying entries must pause until the snapshot in progress catches up.
    #[inline]
    pub fn is_snapshot_behind(&self) -> bool {
        let Some(open) = self.open_snapshot() else { return false };
        self.call("wrote a snapshot", |_| open.stream.borrow().is_behind()).unwrap_or(false)
    }

    /// Returns whether queries should wait for the snapshot in progress.
    #[inline]
    pub fn holds_queries(&self) -> bool {
        let Some(open) = self.open_snapshot() else { return false };
        self.serve("holds_queries", |_| open.stream.borrow().holds_queries()).unwrap_or(false)
    }

    /// Runs `query` once the snapshot allows it or has ended, and before the state is replaced.
    pub fn hold(&self, query: impl FnOnce(&Self, &mut BytesMut) + 'static) {
        match self.open_snapshot() {
            Some(open) => open.held.borrow_mut().push(Box::new(query)),
            None => query(self, &mut BytesMut::new()),
        }
    }

    /// Returns the number of queries that [wait](Self::hold) for the snapshot in progress.
    pub fn held_count(&self) -> usize {
        self.open_snapshot().map_or(0, |open| open.held.borrow().len())
    }

    pub(super) fn answer_held(&self) {
        self.open_snapshot().inspect(|open| open.answer_held(self));
    }
}

/// A state machine's snapshot stream, with panics contained.
pub struct MachineStream {
    machine: HostedMachine,
    open: Rc<OpenSnapshot>,
    /// The scope at the snapshot's index. The version may switch while the stream is filled.
    scope: Scope,
}

impl MachineStream {
    /// Returns whether applying entries must pause until this snapshot catches up.
    pub fn is_behind(&self) -> bool {
        self.machine.is_snapshot_behind()
    }

    /// Fills the next chunk. Fails after any panic of the state machine, because the stream's data
    /// can no longer be trusted.
    pub fn fill(
        &mut self,
        chunk: &mut ChunkSink<'_>,
    ) -> Result<Result<bool, SnapshotError>, Stopped> {
        let fill = || self.open.stream.borrow_mut().fill(chunk);
        let filled = self.machine.call("wrote a snapshot", |_| self.scope.run(fill));
        if !self.machine.holds_queries() {
            self.open.answer_held(&self.machine);
        }
        filled
    }
}

impl Drop for MachineStream {
    fn drop(&mut self) {
        // The stream goes first, or a query would complete a snapshot that has failed.
        drop(self.open.stream.replace(Box::new(BufferedSnapshot::new(Vec::new()))));
        self.open.answer_held(&self.machine);
    }
}
