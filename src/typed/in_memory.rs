//! [`InMemory`]: runs a typed machine on its core, with its tables in memory.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

use super::format;
use super::memory_rows::MemoryRows;
use super::runner::{BorrowedEntry, Runner, decode_fields};
use super::snapshot::Shared;
use crate::digests::Digest;
use crate::io::executor;
use crate::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use crate::versions::Schema;
use crate::{Apply, ApplyRun, Gauges, Machine, StateMachine};

#[derive(Default)]
pub(crate) struct InMemory<M> {
    rows: MemoryRows,
    runner: Runner<Shared<M>>,
    buffer: SnapshotBuffer,
    /// Whether a restore has not reached the machine's fields yet.
    is_restoring_rows: bool,
    /// The last gauges, which are repeated while a snapshot encodes the state.
    gauges: RefCell<Gauges>,
}

impl<M: Machine> StateMachine for InMemory<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.runner.answer(&mut self.rows, BorrowedEntry::of(entry), reply);
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun<'_>, payload: &[u8], reply: &mut BytesMut) {
        let entry = BorrowedEntry::last_of(run, payload);
        self.runner.answer(&mut self.rows, entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _scratch: &mut BytesMut) {
        while let Some((_, payload)) = run.next() {
            self.runner.run(&mut self.rows, BorrowedEntry::last_of(run, payload));
        }
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, _scratch: &mut BytesMut) {
        self.runner.run(&mut self.rows, BorrowedEntry::of(entry));
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.runner.query(&self.rows, request, reply);
    }

    fn schema(&self) -> Schema {
        self.runner.schema()
    }

    fn migrate(&mut self, version: u32) {
        self.runner.migrate(&mut self.rows, version);
    }

    fn digest(&self) -> Option<Digest> {
        let fields = Digest::from(format::digest(&*self.runner.fields)?);
        Some(self.rows.add_to(fields))
    }

    fn gauges(&self, gauges: &mut Gauges) {
        if !self.runner.fields.is_encoding() {
            let mut current = Gauges::default();
            self.runner.fields.gauges(&mut current);
            self.gauges.replace(current);
        }
        self.gauges.borrow().iter().for_each(|(name, value)| gauges.add(name, value));
    }

    fn memory_bytes(&self) -> u64 {
        self.runner.fields.memory_bytes().saturating_add(self.rows.memory_bytes() as u64)
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        format::decode_request(payload).is_ok_and(|it| self.runner.fields.frees_space_now(&it))
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        // Any other thread may block, and a cluster in memory must not depend on a second thread.
        let fields = if M::SNAPSHOT_IN_STEPS && executor::is_core() {
            self.runner.fields.snapshot_in_steps(executor::spawn_blocking)
        } else {
            self.runner.fields.snapshot_at_once()
        };
        Ok(self.rows.snapshot(fields?))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.runner.fields.cancel_encoding();
        match part {
            Restore::Begin => {
                (self.rows, self.is_restoring_rows) = (MemoryRows::default(), true);
                self.runner.forget_tables();
            }
            Restore::Chunk(it) if self.is_restoring_rows && self.rows.restore(it)? => return Ok(()),
            Restore::Chunk(_) | Restore::End => self.is_restoring_rows = false,
        }
        if let Some(bytes) = self.buffer.take(part)? {
            *self.runner.fields = decode_fields(&bytes).map_err(SnapshotError::Damaged)?;
        }
        Ok(())
    }
}
