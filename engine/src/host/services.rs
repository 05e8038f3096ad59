//! Connects a [`Machine`] in memory to its [`Services`], which exist only once they are used.

use std::cell::{Ref, RefCell};

use bytes::{Bytes, BytesMut};

use super::{Machine, Stopped};
use crate::feed::limits::MEMORY_FEED_BYTES;
use crate::feed::{Feed, Retention, is_reserved};
use crate::machine::durable::{MachineError, StateView};
use crate::machine::sink::ChunkSink;
use crate::machine::versions::{Marker, scope};
use crate::services::{DueTimers, Services, effects};
use crate::{Apply, Restore, SnapshotError};

pub(super) struct InMemory {
    services: RefCell<Services>,
    feed: Feed,
}

impl Machine {
    /// Lets clients read and change the shard's feed, even before it has an event.
    pub(crate) fn offer_feed(&self, retention: Option<Retention>) {
        self.0.offers_feed.set(true);
        if let Some(retention) = retention {
            self.0.retention.get_or_init(|| Box::new(retention));
        }
    }

    /// Returns true if requests with the reserved prefix are for the feed.
    #[inline]
    pub(crate) fn offers_feed(&self) -> bool {
        self.0.offers_feed.get() || self.has_feed()
    }

    #[inline]
    pub(super) fn has_feed(&self) -> bool {
        self.services().is_some_and(|services| services.has_feed())
    }

    #[inline]
    pub(crate) fn services(&self) -> Option<Ref<'_, Services>> {
        self.0.services.get().map(|it| it.services.borrow())
    }

    /// Returns the readers' side of the feed.
    pub(crate) fn feed(&self) -> &Feed {
        &self.in_memory().feed
    }

    /// Makes the waiting readers ask again.
    pub(crate) fn interrupt_readers(&self) {
        self.0.services.get().inspect(|it| it.feed.interrupt());
    }

    fn in_memory(&self) -> &InMemory {
        self.0.services.get_or_init(|| {
            let default = Retention::new().max_bytes(MEMORY_FEED_BYTES);
            let services = Services::in_memory(self.0.retention.get().map_or(default, |it| **it));
            Box::new(InMemory { services: services.into(), feed: Feed::default() })
        })
    }

    /// Changes the services, and shows the result to the readers.
    fn update<T>(
        &self,
        change: impl FnOnce(&mut Services) -> Result<T, MachineError>,
    ) -> Result<T, Stopped> {
        let InMemory { services, feed } = self.in_memory();
        let services = &mut *services.borrow_mut();
        let result = change(services).and_then(|it| services.commit_in_memory().map(|()| it));
        let result = result.map_err(|it| self.stop_because(&format!("its feed failed: {it}")))?;
        match services.feed_mut() {
            Some(history) => {
                feed.publish(Some(history.retained().clone()), history.take_appended())
            }
            None => feed.publish(None, None),
        }
        Ok(result)
    }

    /// Runs a `call` that applies entries, and carries out its effects. Those of a call that fails
    /// are dropped, because only a restore makes the state usable again.
    #[inline]
    pub(super) fn with_effects(
        &self,
        call: impl FnOnce() -> Result<(), Stopped>,
    ) -> Result<(), Stopped> {
        self.0.may_have_gauges.set(true);
        let lent = self.0.services.get().map(|it| it.services.borrow_mut().lend());
        match effects::collect(lent.unwrap_or_default(), true, call) {
            (Ok(()), Some(lent)) => self.update(|services| services.take_back(lent)),
            (result, _) => result,
        }
    }

    /// Applies `entry` if it is a change to the feed.
    #[inline]
    pub(super) fn change_feed(
        &self,
        entry: &[u8],
        reply: &mut BytesMut,
    ) -> Option<Result<(), Stopped>> {
        (self.has_feed() && is_reserved(entry)).then(|| {
            self.check_running()?;
            self.update(|it| it.change(entry, reply))
        })
    }

    pub(super) fn answer_question(&self, question: &[u8], reply: &mut BytesMut) {
        // Files in memory cannot be damaged, and a client rejects an empty reply.
        let _ = self.in_memory().services.borrow().answer(question, reply);
    }

    /// Applies the `marker` of `entry` to the services, and then any timer that it fires.
    pub(super) fn apply_to_services(
        &self,
        marker: Marker,
        entry: Apply<'_>,
    ) -> Result<(), Stopped> {
        self.check_running()?;
        if let (Marker::Feed, Some(services)) = (marker, self.services()) {
            self.call(|| "compared its feed".to_owned(), || services.sample(entry.index))?;
        }
        let Some(command) = self.update(|services| services.apply_marker(marker))? else {
            return Ok(());
        };
        let doing = || format!("applied the timer that entry {} fired", entry.index);
        let entry = Apply { payload: &command, ..entry };
        let apply = || self.0.code.borrow_mut().apply(entry, &mut BytesMut::new());
        self.with_effects(|| self.call(doing, || scope::as_timer(apply)))
    }

    /// Tells the feed the wall clock, before entries are applied.
    pub(crate) fn note_clock(&self, unix_ms: u64) {
        if let Some(feed) = self.in_memory().services.borrow_mut().feed_mut() {
            feed.note_clock(unix_ms);
        }
    }

    /// See [`Services::call_hook`].
    pub(super) fn call_services(
        &self,
        unix_ms: u64,
        payloads: &mut Vec<Bytes>,
    ) -> Option<DueTimers> {
        self.in_memory().services.borrow_mut().call_hook(unix_ms, false, payloads)
    }

    pub(super) fn clear_services(&self) -> Result<(), Stopped> {
        self.0.may_have_gauges.set(true);
        self.0.services.get().map_or(Ok(()), |_| self.update(Services::clear))
    }

    /// Passes a step of a restore to the services. Returns true if it is not for the machine.
    /// `is_first` says that no chunk of the machine precedes it.
    pub(super) fn restore_services(
        &self,
        part: Restore<'_>,
        is_first: bool,
    ) -> Result<bool, SnapshotError> {
        let refused = |why: &dyn ToString| SnapshotError::Damaged(why.to_string());
        let is_loading = self.services().is_some_and(|services| services.is_incomplete());
        match part {
            Restore::Begin => self.clear_services().map_err(|it| refused(&it))?,
            Restore::Chunk(chunk) if is_loading || is_first && Services::starts_with(chunk) => {
                let services = &mut *self.in_memory().services.borrow_mut();
                let begun = if is_loading { Ok(()) } else { services.clear() };
                return begun.and_then(|()| services.load(chunk)).map_err(|it| refused(&it));
            }
            Restore::End if is_loading => {
                return Err(refused(&"it ends within its timers or feed"));
            }
            Restore::End if self.0.services.get().is_some() => {
                self.update(|_| Ok(())).map_err(|it| refused(&it))?;
            }
            Restore::Chunk(_) | Restore::End => {}
        }
        Ok(false)
    }

    /// Returns the services' part of a snapshot.
    pub(super) fn snapshot_services(&self) -> Option<Chunks> {
        let view = self.0.services.get()?.services.borrow_mut().view(Box::new(Nothing));
        Some(Chunks { view, position: Vec::new() })
    }
}

/// Reads a view from start to end.
pub(super) struct Chunks {
    view: Box<dyn StateView>,
    position: Vec<u8>,
}

impl Chunks {
    /// Writes the next chunk, and returns the rest.
    pub(super) fn fill(self, chunk: &mut ChunkSink<'_>) -> Result<Option<Self>, SnapshotError> {
        let next = self.view.read(&self.position, chunk);
        let next = next.map_err(|error| SnapshotError::Abandoned(error.to_string()))?;
        Ok(next.map(|position| Self { position, ..self }))
    }
}

/// Stands in for the machine, which has a stream of its own.
struct Nothing;

impl StateView for Nothing {
    fn read(&self, _: &[u8], _: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        Ok(None)
    }
}
