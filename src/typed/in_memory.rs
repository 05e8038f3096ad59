//! [`InMemory`]: runs a typed machine on its core, with its tables in memory.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use bytes::{Bytes, BytesMut};
use coracle_codec::format;
use coracle_codec::format::Stepped;
use coracle_io::executor;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::sink::ChunkSink;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::scope::LongCall;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope};
use coracle_shard::{
    Apply, ApplyRun, Gauges, Restore, SnapshotError, SnapshotStream, StateMachine, memory,
};

use super::memory_rows::MemoryRows;
use super::release::{Descriptions, FitFields, Part, field_hasher};
use super::replay::Choices;
use super::runner::{BorrowedEntry, Runner, decode_fields};
use super::snapshot::Shared;
use crate::typed::machine::Machine;
use coracle_shard::machine::outcome;

/// Starts the chunk of a snapshot that holds the shard's descriptions.
const MAGIC: &[u8] = b"CTD1";

/// Stands for the `Default` fields of any release, in a shard that has no description yet.
const DEFAULT_FIELDS: &[u8] = b"\0default";

/// The progress of a call that takes several steps.
enum Progress<M: 'static> {
    /// A restore has these bytes of the fields, and may have begun to decode them.
    Fields(Rc<Vec<u8>>, Option<Stepped<Result<M, String>>>),
    /// A digest covers the fields, and the rows before this key. Without a key, it is complete.
    Digest(Option<Digest>, Option<Vec<u8>>),
}

pub(crate) struct InMemory<M: 'static> {
    rows: MemoryRows,
    runner: Runner<M, Shared<M>>,
    progress: Cell<Option<Box<Progress<M>>>>,
    /// Whether a restore has not reached the machine's fields yet.
    is_restoring_rows: bool,
    /// The last gauges, which are repeated while a snapshot encodes the state.
    gauges: RefCell<Gauges>,
    /// The fields as they were restored, if only those show what the old program can read.
    old_fields: Option<Arc<[u8]>>,
}

impl<M: Machine> InMemory<M> {
    pub(crate) fn new(descriptions: Descriptions, choices: Choices) -> Self {
        let (rows, progress, is_restoring_rows, gauges, old_fields) = Default::default();
        let runner = Runner::new(descriptions, choices);
        Self { rows, runner, progress, is_restoring_rows, gauges, old_fields }
    }

    fn choices(&self) -> Choices {
        self.runner.tables.choices
    }

    /// Adds the next rows to a digest, and returns the key after them.
    fn add_rows(&self, digest: &mut Option<Digest>, start: &[u8]) -> Option<Vec<u8>> {
        self.rows.add_to(digest.as_mut()?, start, &self.runner.tables.row_digests())
    }

    /// Collects the fields of a snapshot, and decodes them at its end.
    fn restore_fields(&mut self, part: Restore<'_>) -> Result<(), String> {
        let Some(Progress::Fields(mut bytes, decoding)) = self.progress.take().map(|it| *it) else {
            return Err("received snapshot chunks before the restore began".into());
        };
        if let Restore::Chunk(chunk) = part {
            drop(decoding);
            Rc::make_mut(&mut bytes).extend_from_slice(chunk);
            self.progress.set(Some(Box::new(Progress::Fields(bytes, None))));
            return Ok(());
        }
        let is_default = *bytes == DEFAULT_FIELDS;
        *self.runner.fields = match decoding.and_then(|mut it| it.finish()) {
            Some(decoded) => decoded?,
            None if is_default => M::default(),
            None => decode_fields(&bytes)?,
        };
        self.runner.note_field_bytes(bytes.len());
        self.runner.tables.load(&self.rows)?;
        let is_needed = self.runner.tables.descriptions.needs_sample_of_fields();
        self.old_fields = (is_needed && !is_default).then(|| bytes[..].into());
        Ok(())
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
        Self::new(Descriptions::of::<M>(), Choices { is_replayed: true, ..Choices::default() })
    }
}

impl<M: Machine> StateMachine for InMemory<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.runner.answer(&mut self.rows, BorrowedEntry::of(entry), reply);
        self.runner.settle();
    }

    #[inline]
    fn apply_borrowed(&mut self, run: &ApplyRun<'_>, payload: &[u8], reply: &mut BytesMut) {
        let entry = BorrowedEntry::last_of(run, payload);
        self.runner.answer(&mut self.rows, entry, reply);
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, _scratch: &mut BytesMut) {
        while let Some((_, payload)) = run.next() {
            self.runner.apply_unanswered(&mut self.rows, BorrowedEntry::last_of(run, payload));
        }
        self.runner.settle();
    }

    fn apply_unanswered(&mut self, entry: Apply<'_>, _scratch: &mut BytesMut) {
        self.runner.apply_unanswered(&mut self.rows, BorrowedEntry::of(entry));
        self.runner.settle();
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
        let answer = self.runner.serve_upgrade(&mut self.rows, request);
        if M::VERSION <= versions::in_effect() {
            self.old_fields = None;
        }
        answer
    }

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) {
        let old_fields = |_: &_| self.old_fields.as_deref().map(<[u8]>::to_vec);
        self.runner.serve_outcomes(&self.rows, request, old_fields);
    }

    fn prepare(&mut self, call: LongCall) -> bool {
        let choices = self.choices();
        match (call, self.progress.get_mut().as_deref_mut()) {
            (LongCall::EndOfRestore, Some(Progress::Fields(bytes, decoding))) => {
                if choices.snapshots_in_steps()
                    && decoding.is_none()
                    && format::is_large_state(bytes)
                {
                    let bytes = bytes.clone();
                    *decoding = Stepped::new(move || decode_fields(&bytes));
                }
                decoding.as_mut().is_some_and(Stepped::step)
            }
            (LongCall::Digest, _) => {
                let (mut digest, start) = match self.progress.take().map(|it| *it) {
                    Some(Progress::Digest(digest, start)) => (digest, start),
                    _ => match self.runner.fields.step_digest(choices) {
                        Poll::Ready(fields) => (fields.map(Digest::from), Some(Vec::new())),
                        Poll::Pending => return true,
                    },
                };
                let next = start.and_then(|start| self.add_rows(&mut digest, &start));
                let has_more = next.is_some();
                self.progress.set(Some(Box::new(Progress::Digest(digest, next))));
                has_more
            }
            _ => false,
        }
    }

    fn digest(&self) -> Option<Digest> {
        let (mut digest, mut next) = match self.progress.take().map(|it| *it) {
            Some(Progress::Digest(digest, next)) => (digest, next),
            _ => (field_hasher::<M>()(&self.runner.fields).map(Digest::from), Some(Vec::new())),
        };
        while let Some(start) = next {
            next = self.add_rows(&mut digest, &start);
        }
        digest
    }

    fn gauges(&self, gauges: &mut Gauges) {
        if !self.runner.fields.is_encoding() {
            let mut current = Gauges::default();
            self.runner.gauges(&mut current);
            self.gauges.replace(current);
        }
        self.gauges.borrow().iter().for_each(|(name, value)| gauges.add(name, value));
    }

    fn memory_bytes(&self) -> u64 {
        let streamed = self.rows.memory_bytes() + self.runner.logged_field_bytes();
        self.runner
            .fields
            .memory_bytes(self.choices())
            .saturating_add(memory::streamed(streamed as u64))
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        self.choices().frees_space::<M>(&self.runner.fields, payload)
    }

    fn is_self_contained(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let (fit, choices) = (self.fit_fields(), self.choices());
        // Any other thread may block, and a cluster in memory must not depend on a second thread.
        let fields = if choices.snapshots_in_steps() && executor::is_core() {
            self.runner.fields.snapshot_in_steps(choices, fit, executor::spawn_blocking)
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
                self.runner.clear();
                self.progress.set(Some(Box::new(Progress::Fields(Rc::default(), None))));
                return Ok(());
            }
            Restore::Chunk(it) if self.is_restoring_rows && it.starts_with(MAGIC) => {
                let loaded = self.runner.tables.descriptions.load(&it[MAGIC.len()..]);
                return loaded.map_err(SnapshotError::Damaged);
            }
            Restore::Chunk(it) if self.is_restoring_rows && self.rows.restore(it)? => return Ok(()),
            Restore::Chunk(_) | Restore::End => self.is_restoring_rows = false,
        }
        self.restore_fields(part).map_err(SnapshotError::Damaged)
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

    coracle_base::delegate! {
        to self.rest;
        fn is_behind(&self) -> bool;
        fn holds_queries(&self) -> bool;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::HashMap;

    use coracle_shard::snapshot_chunks;
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    use super::*;
    use crate::typed::rows::Rows;
    use crate::typed::{Context, Tables};

    /// A value of JSON makes a restore encode the state again.
    #[derive(Default, Serialize, Deserialize)]
    struct Large {
        map: HashMap<u32, Value>,
    }

    impl Machine for Large {
        type Command = ();
        type Query = ();
        type Reply = ();
        type Error = ();

        fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> {
            Ok(())
        }

        fn query(&self, _: &Tables, (): ()) -> Result<(), ()> {
            Ok(())
        }
    }

    fn large(depth: usize) -> InMemory<Large> {
        let mut machine = InMemory::<Large>::default();
        let deep = (0..depth).fold(json!([]), |inner, _| Value::Array(vec![inner]));
        let values = std::iter::once(deep).chain((1..50_000).map(|it| json!([it, it, it])));
        machine.runner.fields.map = (0..).zip(values).collect();
        (0..20_000_u32).for_each(|key| machine.rows.set(&(!key).to_be_bytes(), Some(b"\x01\x00")));
        machine
    }

    fn steps(machine: &mut InMemory<Large>, call: LongCall, max: usize) -> usize {
        (0..max).take_while(|_| machine.prepare(call)).count()
    }

    #[test]
    fn a_digest_in_steps_equals_one_without_even_if_a_call_comes_between_them() {
        let mut machine = large(600);
        let expected = machine.digest();
        assert!(steps(&mut machine, LongCall::Digest, usize::MAX) > 10 && expected.is_some());
        assert_eq!(machine.digest(), expected);
        assert_eq!(steps(&mut machine, LongCall::Digest, 2), 2);
        assert_eq!(machine.runner.fields.map.len(), 50_000);
        steps(&mut machine, LongCall::Digest, usize::MAX);
        assert_eq!(machine.digest(), expected);
    }

    #[test]
    fn fields_are_restored_in_steps_and_the_next_restore_may_interrupt_them() {
        // A very deep state needs a stack of its own, and is decoded in one step.
        for (depth, steps_min) in [(100, 10), (600, 0)] {
            let (mut original, mut copy) = (large(depth), InMemory::<Large>::default());
            let chunks = snapshot_chunks(original.snapshot().unwrap()).unwrap();
            for max in [2, usize::MAX] {
                copy.restore(Restore::Begin).unwrap();
                chunks.iter().for_each(|chunk| copy.restore(Restore::Chunk(chunk)).unwrap());
                let steps = steps(&mut copy, LongCall::EndOfRestore, max);
                assert!(steps >= max.min(steps_min), "{steps} steps at depth {depth}");
            }
            copy.restore(Restore::End).unwrap();
            assert_eq!(copy.digest(), original.digest());
        }
    }
}
