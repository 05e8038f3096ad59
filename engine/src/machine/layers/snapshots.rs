//! [`Snapshots`]: takes and restores the snapshots of a layer and the state machine inside it.
//!
//! A snapshot starts with the layer's [`Section`], in chunks of its own. The inner machine's chunks
//! follow unchanged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::machine::layers::section::{Section, SectionReader, SectionWriter, damaged};
use crate::machine::layers::stack;
use crate::machine::sink::ChunkSink;
use crate::{Restore, SnapshotError, SnapshotStream, StateMachine};

/// The snapshot logic of a layer whose own state is `S`.
#[derive(Debug)]
pub(super) struct Snapshots<S: Section> {
    /// Whether a snapshot may lack the layer's section.
    is_optional: bool,
    restoring: Restoring<S>,
    /// Number of restores so far. A snapshot stream created at an earlier count fails.
    restores: Arc<AtomicU64>,
}

/// The progress of a restore.
#[derive(Debug)]
enum Restoring<S: Section> {
    No,
    /// No chunk has arrived yet.
    Begun,
    Outer(Box<SectionReader<S>>),
    Inner,
}

impl<S: Section> Snapshots<S> {
    /// Creates the snapshot logic, and registers the layer in the [`stack`].
    ///
    /// If the section `is_optional`, a snapshot without it is passed to the inner machine. It is
    /// also omitted from new snapshots while the layer's state is empty, so that nodes without the
    /// layer can read them.
    pub(super) fn new(is_optional: bool) -> Self {
        let restores = Arc::default();
        stack::register(S::MAGIC, is_optional, &restores);
        Self { is_optional, restoring: Restoring::No, restores }
    }

    /// Takes a snapshot of the layer's state, followed by the inner machine.
    pub(super) fn snapshot(
        &self,
        outer: &S,
        inner: &mut impl StateMachine,
    ) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let inner = inner.snapshot()?;
        if self.is_optional && *outer == S::default() {
            return Ok(inner);
        }
        let outer = Some(SectionWriter::new(outer));
        let restores = self.restores.clone();
        let begun_at = restores.load(Ordering::Relaxed);
        Ok(Box::new(Stream { outer, inner, restores, begun_at }))
    }

    /// Performs one step of a restore. The layer's state, `outer`, is empty from the start of the
    /// restore until the layer's section of the snapshot has been read.
    pub(super) fn restore(
        &mut self,
        part: Restore<'_>,
        outer: &mut S,
        inner: &mut impl StateMachine,
    ) -> Result<(), SnapshotError> {
        let early = || {
            SnapshotError::Damaged("received snapshot chunks before the restore began".to_owned())
        };
        match part {
            Restore::Begin => {
                self.restores.fetch_add(1, Ordering::Relaxed);
                self.restoring = Restoring::Begun;
                *outer = S::default();
                inner.restore(part)
            }
            Restore::Chunk(chunk) => {
                if matches!(self.restoring, Restoring::Begun) {
                    self.restoring = match self.is_optional && !chunk.starts_with(S::MAGIC) {
                        true => Restoring::Inner,
                        false => Restoring::Outer(Box::default()),
                    };
                }
                match &mut self.restoring {
                    Restoring::No | Restoring::Begun => Err(early()),
                    Restoring::Inner => inner.restore(part),
                    Restoring::Outer(reader) => {
                        if let Some(state) = reader.chunk(chunk)? {
                            self.restoring = Restoring::Inner;
                            *outer = state;
                        }
                        Ok(())
                    }
                }
            }
            Restore::End => match std::mem::replace(&mut self.restoring, Restoring::No) {
                Restoring::Inner => inner.restore(part),
                // An empty snapshot, taken before the layer was added.
                Restoring::Begun if self.is_optional => inner.restore(part),
                Restoring::No => Err(early()),
                Restoring::Begun | Restoring::Outer(_) => {
                    Err(damaged::<S>("the snapshot ends before this section is complete"))
                }
            },
        }
    }
}

/// A snapshot stream of the layer's section, followed by the inner machine.
struct Stream {
    outer: Option<SectionWriter>,
    inner: Box<dyn SnapshotStream>,
    restores: Arc<AtomicU64>,
    begun_at: u64,
}

impl SnapshotStream for Stream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if self.restores.load(Ordering::Relaxed) != self.begun_at {
            return Err(SnapshotError::Abandoned("another state was restored".to_owned()));
        }
        match &mut self.outer {
            Some(outer) => {
                if !outer.fill(chunk)? {
                    self.outer = None;
                }
                Ok(true)
            }
            None => self.inner.fill(chunk),
        }
    }

    fn is_behind(&self) -> bool {
        self.inner.is_behind()
    }

    fn holds_queries(&self) -> bool {
        self.inner.holds_queries()
    }
}
