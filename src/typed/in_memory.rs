//! [`InMemory`]: runs a typed machine on its core, with its tables in memory.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::format;
use super::memory_rows::MemoryRows;
use super::release::{Descriptions, FitFields, Part};
use super::runner::{BorrowedEntry, Runner, decode_fields};
use super::snapshot::Shared;
use crate::digests::Digest;
use crate::io::executor;
use crate::snapshot::{ChunkSink, Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use crate::versions::upgrade::{Answer, Request};
use crate::versions::{self, Schema, scope};
use crate::{Apply, ApplyRun, Gauges, Machine, StateMachine};

/// Starts the chunk of a snapshot that holds the shard's descriptions.
const MAGIC: &[u8] = b"CTD1";

/// Stands for the `Default` fields of any release, in a shard that has no description yet.
const DEFAULT_FIELDS: &[u8] = b"\0default";

pub(crate) struct InMemory<M> {
    rows: MemoryRows,
    runner: Runner<Shared<M>>,
    buffer: SnapshotBuffer,
    /// Whether a restore has not reached the machine's fields yet.
    is_restoring_rows: bool,
    /// The last gauges, which are repeated while a snapshot encodes the state.
    gauges: RefCell<Gauges>,
    /// The fields as they were restored, if only those show what the old program can read.
    old_fields: Option<Arc<[u8]>>,
}

impl<M: Machine> InMemory<M> {
    pub(crate) fn new(descriptions: Descriptions) -> Self {
        let (rows, buffer, is_restoring_rows, gauges, old_fields) = Default::default();
        Self {
            rows,
            runner: Runner::new(descriptions),
            buffer,
            is_restoring_rows,
            gauges,
            old_fields,
        }
    }

    fn fit_fields(&self) -> Option<FitFields> {
        (M::VERSION > 1 && M::VERSION > versions::in_effect()).then(|| {
            let (all, old) = (self.runner.tables.descriptions.clone(), self.old_fields.clone());
            let sample = move || old.as_deref().map(<[u8]>::to_vec);
            let may_omit = all.is_empty() && scope::allows_text();
            let default = may_omit.then(|| format::encode_state(&M::default()).ok()).flatten();
            Arc::new(move |bytes: &mut Vec<u8>| {
                if default.as_ref() == Some(bytes) {
                    *bytes = DEFAULT_FIELDS.to_vec();
                    return Ok(());
                }
                all.fit(Part::Fields, bytes, format::fit_state::<M>, &sample)
            }) as _
        })
    }
}

impl<M: Machine> Default for InMemory<M> {
    fn default() -> Self {
        Self::new(Descriptions::of::<M>())
    }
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
        self.old_fields = None;
        self.runner.migrate(&mut self.rows, version);
    }

    fn serve_upgrade(&mut self, request: Request<'_>) -> Answer {
        self.runner.serve_upgrade(&mut self.rows, request)
    }

    fn digest(&self) -> Option<Digest> {
        let fields = Digest::from(format::digest(&*self.runner.fields)?);
        Some(self.rows.add_to(fields, &self.runner.tables.row_digests()))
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
        let fit = self.fit_fields();
        // Any other thread may block, and a cluster in memory must not depend on a second thread.
        let fields = if M::SNAPSHOT_IN_STEPS && executor::is_core() {
            self.runner.fields.snapshot_in_steps(fit, executor::spawn_blocking)
        } else {
            self.runner.fields.snapshot_at_once(fit)
        };
        let descriptions = self.runner.tables.descriptions.encode();
        Ok(Box::new(DescribedStream { descriptions, rest: self.rows.snapshot(fields?) }))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.runner.fields.cancel_encoding();
        match part {
            Restore::Begin => {
                (self.rows, self.is_restoring_rows) = (MemoryRows::default(), true);
                self.runner.tables.clear();
            }
            Restore::Chunk(it) if self.is_restoring_rows && it.starts_with(MAGIC) => {
                let loaded = self.runner.tables.descriptions.load(&it[MAGIC.len()..]);
                return loaded.map_err(SnapshotError::Damaged);
            }
            Restore::Chunk(it) if self.is_restoring_rows && self.rows.restore(it)? => return Ok(()),
            Restore::Chunk(_) | Restore::End => self.is_restoring_rows = false,
        }
        if let Some(bytes) = self.buffer.take(part)? {
            let is_default = bytes == DEFAULT_FIELDS;
            let fields = if is_default { Ok(M::default()) } else { decode_fields(&bytes) };
            *self.runner.fields = fields.map_err(SnapshotError::Damaged)?;
            self.runner.tables.load(&self.rows).map_err(SnapshotError::Damaged)?;
            let is_needed = self.runner.tables.descriptions.needs_sample_of_fields();
            self.old_fields = (is_needed && !is_default).then(|| bytes[..].into());
        }
        Ok(())
    }
}

/// Puts the descriptions in front of a snapshot.
struct DescribedStream {
    descriptions: Option<Vec<u8>>,
    rest: Box<dyn SnapshotStream>,
}

impl SnapshotStream for DescribedStream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        // The shard waits while the fields are encoded, so that comes first. It writes nothing.
        match self.descriptions.take_if(|_| !self.rest.holds_queries()) {
            Some(bytes) => Ok(chunk.put(&[MAGIC, &bytes].concat()).map(|()| true)?),
            None => self.rest.fill(chunk),
        }
    }

    coracle_engine::delegate! {
        to self.rest;
        fn is_behind(&self) -> bool;
        fn holds_queries(&self) -> bool;
    }
}
