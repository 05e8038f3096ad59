//! [`Snapshots`]: takes and restores the snapshots of a layer and the state machine inside it.
//!
//! A snapshot starts with the layer's [`Section`], in chunks of its own. The inner machine's chunks
//! follow unchanged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::machine::contract::{Restore, SnapshotError, SnapshotStream};
use crate::machine::layers::section::{Section, SectionReader, SectionWriter, damaged};
use crate::machine::sink::ChunkSink;

pub(crate) type BoxedStream = Box<dyn SnapshotStream>;

/// The snapshot logic of a layer whose own state is `S`.
#[derive(Debug)]
pub(crate) struct Snapshots<S: Section> {
    /// Whether a snapshot may lack the layer's section.
    is_optional: bool,
    restoring: Restoring<S>,
    /// Set by the next restore, which fails the streams that were created before it.
    is_replaced: Option<Arc<AtomicBool>>,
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
    /// If the section `is_optional`, a snapshot without it is passed to the inner machine. It is
    /// also omitted from new snapshots while the layer's state is empty, so that nodes without the
    /// layer can read them.
    pub(crate) fn new(is_optional: bool) -> Self {
        Self { is_optional, restoring: Restoring::No, is_replaced: None }
    }

    /// Takes a snapshot of the layer's state, which precedes `rest`.
    pub(crate) fn snapshot(&mut self, outer: &S, rest: BoxedStream) -> BoxedStream {
        if self.is_optional && *outer == S::default() {
            return rest;
        }
        let is_replaced = Some(self.is_replaced.get_or_insert_default().clone());
        Box::new(Chained { first: Some(SectionWriter::new(outer)), rest, is_replaced })
    }

    /// Performs one step of a restore. The layer's state, `outer`, is empty from the start of the
    /// restore until the layer's section of the snapshot has been read.
    pub(crate) fn restore(
        &mut self,
        part: Restore<'_>,
        outer: &mut S,
        rest: impl FnOnce(Restore<'_>) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let early = || {
            SnapshotError::Damaged("received snapshot chunks before the restore began".to_owned())
        };
        match part {
            Restore::Begin => {
                self.is_replaced.take().inspect(|it| it.store(true, Ordering::Relaxed));
                self.restoring = Restoring::Begun;
                *outer = S::default();
                rest(part)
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
                    Restoring::Inner => rest(part),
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
                Restoring::Inner => rest(part),
                // An empty snapshot, taken before the layer was added.
                Restoring::Begun if self.is_optional => rest(part),
                Restoring::No => Err(early()),
                Restoring::Begun | Restoring::Outer(_) => {
                    Err(damaged::<S>("the snapshot ends before this section is complete"))
                }
            },
        }
    }
}

/// Returns the chunks of `first`, followed by those of `rest`.
pub(crate) fn chain(first: impl SnapshotStream + 'static, rest: BoxedStream) -> BoxedStream {
    Box::new(Chained { first: Some(first), rest, is_replaced: None })
}

struct Chained<F> {
    first: Option<F>,
    rest: BoxedStream,
    is_replaced: Option<Arc<AtomicBool>>,
}

impl<F: SnapshotStream> SnapshotStream for Chained<F> {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        if self.is_replaced.as_ref().is_some_and(|it| it.load(Ordering::Relaxed)) {
            return Err(SnapshotError::Abandoned("another state was restored".to_owned()));
        }
        let Some(first) = &mut self.first else { return self.rest.fill(chunk) };
        if !first.fill(chunk)? {
            self.first = None;
        }
        Ok(true)
    }

    fn is_behind(&self) -> bool {
        self.rest.is_behind()
    }

    fn holds_queries(&self) -> bool {
        self.rest.holds_queries()
    }
}
