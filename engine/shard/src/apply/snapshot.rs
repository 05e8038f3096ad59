//! The applier's part of a snapshot. In memory, the chunks are those of the version, the services,
//! the sessions and the machine, in this order. Parts that are not in use have none.

use super::{Applier, Journal, MachineState};
use crate::machine::contract::{Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::durable::{MachineError, StateView};
use crate::machine::layers::snapshots::{BoxedStream, chain};
use crate::machine::sink::ChunkSink;
use crate::machine::versions::{InEffect, schema};
use crate::services::Services;

impl<S: MachineState, J: Journal> Applier<S, J> {
    /// Puts the sessions and the clients' timers in front of `stream`.
    pub fn snapshot_sessions(&mut self, mut stream: BoxedStream) -> BoxedStream {
        if let Some(timers) = self.client_timers.as_deref_mut() {
            stream = timers.snapshots.snapshot(&timers.table, stream);
        }
        if let Some(sessions) = self.sessions.as_deref_mut() {
            stream = sessions.snapshots.snapshot(&sessions.table, stream);
        }
        stream
    }

    /// Restores what [`Applier::snapshot_sessions`] adds, and passes the other steps to `rest`.
    pub fn restore_sessions(
        &mut self,
        part: Restore<'_>,
        rest: impl FnOnce(&mut S, Restore<'_>) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let rest = |part: Restore<'_>| rest(&mut self.state, part);
        let rest = |part: Restore<'_>| match self.client_timers.as_deref_mut() {
            Some(timers) => timers.snapshots.restore(part, &mut timers.table, rest),
            None => rest(part),
        };
        match self.sessions.as_deref_mut() {
            Some(sessions) => sessions.snapshots.restore(part, &mut sessions.table, rest),
            None => rest(part),
        }
    }
}

impl<M: StateMachine> Applier<M> {
    pub(crate) fn snapshot(&mut self) -> Result<BoxedStream, SnapshotError> {
        let mut stream = self.state.snapshot().map(|it| self.snapshot_sessions(it))?;
        if let Some(services) = &mut self.services {
            let view = services.view(Box::new(EmptyView));
            stream = chain(ViewStream { view, position: Vec::new() }, stream);
        }
        if let Some(version) = self.in_effect.to_chunk() {
            stream = chain(OneChunk(version), stream);
        }
        Ok(stream)
    }

    /// Runs one step of a restore.
    pub(crate) fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let refused = |why: MachineError| SnapshotError::Damaged(why.to_string());
        let is_first =
            std::mem::replace(&mut self.is_restore_at_start, matches!(part, Restore::Begin));
        if let Restore::Chunk(chunk) = part
            && is_first
        {
            let version = InEffect::from_chunk(chunk);
            if let Some(found) = version.filter(|_| self.in_effect == InEffect::INITIAL) {
                self.in_effect = found;
                self.is_restore_at_start = true;
                let refusal =
                    schema::lacks(&self.schema, found.version).map(SnapshotError::Damaged);
                return refusal.map_or(Ok(()), Err);
            } else if Services::starts_with(chunk) {
                let services = self.services_mut();
                let loaded = services.clear().and_then(|()| services.load(chunk));
                self.has_changed_services = false; // readers must not see a part of them
                return loaded.map(drop).map_err(refused);
            }
        }
        match (part, self.services.as_mut().filter(|services| services.is_incomplete())) {
            (Restore::Begin, _) => {
                self.set_in_effect(InEffect::INITIAL);
                self.lookahead = None;
                self.clear_services().map_err(refused)?;
            }
            (Restore::Chunk(it), Some(loading)) => {
                return loading.load(it).map(drop).map_err(refused);
            }
            (Restore::Chunk(_), None) => {}
            (Restore::End, Some(_)) => {
                return Err(SnapshotError::Damaged("it ends within its timers or feed".to_owned()));
            }
            (Restore::End, None) => {
                self.has_changed_services = self.services.is_some();
                self.services.iter_mut().try_for_each(|it| it.end_call()).map_err(refused)?;
            }
        }
        self.restore_sessions(part, M::restore)?;
        if matches!(part, Restore::End) {
            self.review();
        }
        Ok(())
    }

    pub(crate) fn clear_services(&mut self) -> Result<(), MachineError> {
        if self.services.is_some() { self.services_mut().clear() } else { Ok(()) }
    }
}

struct OneChunk(Vec<u8>);

impl SnapshotStream for OneChunk {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        Ok(chunk.put(&self.0).map(|()| false)?)
    }
}

/// Reads a view from start to end.
struct ViewStream {
    view: Box<dyn StateView>,
    position: Vec<u8>,
}

impl SnapshotStream for ViewStream {
    fn fill(&mut self, chunk: &mut ChunkSink<'_>) -> Result<bool, SnapshotError> {
        let next = self.view.read(&self.position, chunk);
        let next = next.map_err(|error| SnapshotError::Abandoned(error.to_string()))?;
        Ok(next.map(|position| self.position = position).is_some())
    }
}

/// Stands in for the machine, which has a stream of its own.
struct EmptyView;

impl StateView for EmptyView {
    fn read(&self, _: &[u8], _: &mut ChunkSink<'_>) -> Result<Option<Vec<u8>>, MachineError> {
        Ok(None)
    }
}
