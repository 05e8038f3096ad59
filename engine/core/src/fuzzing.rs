//! Gives the fuzz targets access to private parsers. This may change in any release.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_shard::Apply;
use coracle_shard::apply::{Applier, EntryFormat};
use coracle_shard::feed::{HistoryFiles, Read, Retained, Retention};
use coracle_shard::machine::durable::{MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::versions::InEffect;
use coracle_shard::machine::versions::scope::Scope;
use coracle_shard::services::Services;

pub use crate::balancer::wire::reencode as reencode_balancer_message;

/// Returns true if `bytes` are the label of a snapshot, or a header that precedes a machine's chunks.
#[must_use]
pub fn is_snapshot_header(bytes: &[u8]) -> bool {
    crate::snapshot::label::decode(bytes).is_some()
        || coracle_shard::on_disk::decode_header(bytes).is_some()
        || InEffect::from_chunk(bytes).is_some()
}

/// The applier of one shard, with its timers and its feed in memory.
pub struct ShardApplier(Applier<Box<dyn ExtendedMachine>>);

impl ShardApplier {
    /// Applies a proposed entry, or a no-op. Returns its reply.
    pub fn apply(&mut self, entry: Apply<'_>, is_noop: bool) -> Result<Bytes, MachineError> {
        let mut reply = BytesMut::new();
        Scope::current().run(|| match is_noop {
            true => self.0.apply_marker(entry, &mut BytesMut::new()),
            false => self.0.apply(entry, true, &mut reply),
        })?;
        self.0.services_mut().commit_in_memory().map(|()| reply.freeze())
    }

    /// Returns the machine.
    pub fn machine(&mut self) -> &mut dyn ExtendedMachine {
        &mut *self.0.state
    }

    /// Answers a query, or a question about the feed.
    pub fn query(&self, request: &Bytes) -> Result<Bytes, MachineError> {
        let mut reply = BytesMut::new();
        self.0.query(request, &mut reply).map(|()| reply.freeze())
    }

    fn retained(&self) -> Option<&Retained> {
        Some(self.0.services.as_ref()?.feed()?.retained())
    }

    /// Returns the records for an encoded [`Read`], if it is valid and starts within `kept`.
    pub fn read(
        &self,
        request: &[u8],
        kept: std::ops::Range<coracle_base::LogIndex>,
    ) -> Result<Option<Bytes>, MachineError> {
        match self.retained().zip(
            Read::decode_filtered(request).map(|it| it.0).filter(|read| kept.contains(&read.from)),
        ) {
            Some((feed, read)) => feed.read(read.from, read.max_bytes),
            None => Ok(None),
        }
    }

    /// Returns the files of the feed, if it has started.
    pub fn files(&self) -> Option<Arc<dyn HistoryFiles>> {
        self.retained().map(|feed| feed.files.clone())
    }

    /// Returns a view of the services, followed by that of the machine.
    pub fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        self.0.state.view().map(|machine| self.0.services_mut().view(machine))
    }

    /// Restores the services from the records of a durable machine. The feed starts without files.
    pub fn open(&mut self, records: &BTreeMap<u64, Vec<u8>>) -> Result<(), MachineError> {
        self.0.services.insert(Box::new(Services::in_memory(Retention::default()))).open(records)
    }

    /// Loads the chunks of a view into an empty `machine`.
    pub fn load<'a>(
        mut machine: Box<dyn ExtendedMachine>,
        chunks: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<Self, MachineError> {
        let mut services = Box::new(Services::in_memory(Retention::default()));
        services.clear()?;
        for chunk in chunks {
            if !services.load(chunk)? {
                machine.load(chunk)?;
            }
        }
        if services.is_incomplete() {
            return Err(MachineError::failed("the state is incomplete"));
        }
        services.commit_in_memory()?;
        let empty = Applier::new(machine, (), EntryFormat::default());
        Ok(Self(Applier { services: Some(services), offers_empty_feed: true, ..empty }))
    }
}
