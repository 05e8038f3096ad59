//! Gives the fuzz targets access to private parsers. This may change in any release.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

pub use crate::balancer::wire::reencode as reencode_balancer_message;
use crate::feed::{HistoryFiles, Read, Retention, is_reserved};
use crate::machine::durable::{MachineError, StateView};
use crate::machine::versions::{InEffect, Marker, scope};
use crate::services::Services;

/// Returns true if `bytes` are the label of a snapshot, or a header that precedes a machine's chunks.
#[must_use]
pub fn is_snapshot_header(bytes: &[u8]) -> bool {
    crate::snapshot::label::decode(bytes).is_some()
        || crate::durable::decode_header(bytes).is_some()
        || InEffect::from_chunk(bytes).is_some()
}

/// The timers and the feed of one shard, in memory.
pub struct ShardServices(Services);

impl Default for ShardServices {
    fn default() -> Self {
        Self(Services::in_memory(Retention::default()))
    }
}

impl ShardServices {
    /// Applies a change to the feed, or else passes `payload` to the machine.
    pub fn apply(
        &mut self,
        payload: &Bytes,
        machine: impl FnOnce(&Bytes) -> Result<(), MachineError>,
    ) -> Result<(), MachineError> {
        match self.0.is_change(payload) {
            true => self.0.change(payload, &mut BytesMut::new())?,
            false => self.0.run(|| machine(payload))?,
        }
        self.0.commit_in_memory()
    }

    /// Applies a no-op entry, and passes any timer that it fires to the machine.
    pub fn apply_noop(
        &mut self,
        payload: &[u8],
        machine: impl FnOnce(&Bytes) -> Result<(), MachineError>,
    ) -> Result<(), MachineError> {
        let Some(marker) = Marker::decode(payload) else { return Ok(()) };
        let Some(command) = self.0.apply_marker(marker)? else { return Ok(()) };
        scope::as_timer(|| self.apply(&command, machine))
    }

    /// Answers a question about the feed.
    pub fn answer(&self, question: &[u8]) -> Result<Bytes, MachineError> {
        let mut reply = BytesMut::new();
        if is_reserved(question) {
            self.0.answer(question, &mut reply)?;
        }
        Ok(reply.freeze())
    }

    /// Returns the records for an encoded [`Read`], if it is valid and starts within `kept`.
    pub fn read(
        &self,
        request: &[u8],
        kept: std::ops::Range<crate::LogIndex>,
    ) -> Result<Option<Bytes>, MachineError> {
        match self.0.feed().zip(Read::decode(request).filter(|read| kept.contains(&read.from))) {
            Some((feed, read)) => feed.retained().read(read.from, read.max_bytes),
            None => Ok(None),
        }
    }

    /// Returns the files of the feed, if it has started.
    pub fn files(&self) -> Option<Arc<dyn HistoryFiles>> {
        self.0.feed().map(|feed| feed.retained().files.clone())
    }

    /// Returns a view of the services, followed by that of their `machine`.
    pub fn view(&mut self, machine: Box<dyn StateView>) -> Box<dyn StateView> {
        self.0.view(machine)
    }

    /// Restores the services from the records of a durable machine. The feed starts without files.
    pub fn open(records: &BTreeMap<u64, Vec<u8>>) -> Result<Self, MachineError> {
        let Self(mut services) = Self::default();
        services.open(records).map(|()| Self(services))
    }

    /// Loads the chunks of a view, and passes on those of the machine.
    pub fn load<'a>(
        chunks: impl IntoIterator<Item = &'a [u8]>,
        mut machine: impl FnMut(&[u8]) -> Result<(), MachineError>,
    ) -> Result<Self, MachineError> {
        let Self(mut services) = Self::default();
        services.clear()?;
        for chunk in chunks {
            if !services.load(chunk)? {
                machine(chunk)?;
            }
        }
        if services.is_incomplete() {
            return Err(MachineError::failed("the state is incomplete"));
        }
        services.commit_in_memory().map(|()| Self(services))
    }
}
