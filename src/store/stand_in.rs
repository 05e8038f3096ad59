//! Runs the rules of a shard on keys in memory, for the simulator.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_shard::Apply;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::outcome;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope};
use coracle_tables::row_map::Order;

use super::keys::{Space, contents};
use super::logic::{Reader, Transaction};
use super::rules::{Compared, Rules};
use super::{codec, expiry};
use crate::durable::{Chunks, StandIn};

/// Small enough that the transfer of a simulated state has several chunks.
const CHUNK_BYTES: usize = 256;

pub(super) fn of<R: Rules>(rules: Arc<impl Fn() -> R + Send + Sync + 'static>) -> StandIn {
    Arc::new(move |_| {
        let keys = Transaction::new(Reader::new(None).with_layout(R::LAYOUT));
        Ok(Box::new(StandInMachine { rules: rules(), keys, is_loading: false }))
    })
}

/// Returns an empty shard with the built-in commands, for the fuzz targets.
#[must_use]
pub fn in_memory() -> Box<dyn ExtendedMachine> {
    let rules: Arc<dyn super::Logic> = Arc::new(super::Commands);
    Box::new(StandInMachine { rules, keys: Transaction::new(Reader::new(None)), is_loading: false })
}

struct StandInMachine<R> {
    rules: R,
    keys: Transaction,
    is_loading: bool,
}

impl<R: Rules> DurableMachine for StandInMachine<R> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> {
        Ok(Vec::new())
    }

    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.keys.begin();
        self.rules.apply(entry, &mut self.keys, reply)
    }

    fn commit(&mut self, _: &Commit) -> Result<(), MachineError> {
        if std::mem::take(&mut self.is_loading) {
            self.keys.load_metadata()?;
            self.rules.load_fields(&self.keys)?;
            if scope::has_unreadable() {
                return Err(MachineError::failed("it cannot read its own state"));
            }
        }
        self.rules.save_fields(&mut self.keys)?;
        self.keys.commit()?;
        Ok(())
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        self.rules.query(request, &self.keys, reply)
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> {
        let (mut chunks, mut chunk) = (Vec::new(), BytesMut::new());
        for (key, value) in self.keys.stored_pairs(&contents(), Order::Ascending).flatten() {
            if chunk.len() >= CHUNK_BYTES {
                chunks.push(chunk.split().to_vec());
            }
            let is_first = chunk.is_empty();
            codec::encode_chunk_pair(
                &mut chunk,
                is_first,
                self.keys.has_metadata(),
                (&key, &value),
            );
        }
        chunks.push(chunk.to_vec());
        let Compared { fields, keys, add } = self.rules.compared();
        let pairs = self.keys.stored_pairs(&keys, Order::Ascending).flatten();
        let digest = Some(
            pairs.fold(fields, |digest, (key, value)| add(digest, Space::strip(&key), &value)),
        );
        Ok(Box::new(Chunks { chunks, digest }))
    }

    fn clear(&mut self) -> Result<(), MachineError> {
        unreachable!("the simulator makes a new stand-in instead")
    }

    fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError> {
        self.is_loading = true;
        let pairs: Vec<_> = codec::decode_chunk(chunk).map_err(MachineError::failed)?;
        pairs.into_iter().for_each(|(key, value)| self.keys.store(&key, value.as_deref()));
        Ok(())
    }

    fn disk_use(&self) -> DiskUse {
        DiskUse::default()
    }

    fn schema(&self) -> Schema {
        self.rules.schema()
    }

    fn migrate(&mut self, version: u32) -> Result<(), MachineError> {
        self.keys.begin();
        self.rules.migrate(version, &mut self.keys)
    }
}

impl<R: Rules> ExtendedMachine for StandInMachine<R> {
    fn serve_upgrade(&mut self, request: Request<'_>) -> Result<Answer, MachineError> {
        self.keys.begin();
        self.rules.serve_upgrade(request, &mut self.keys)
    }

    fn serve_outcomes(&mut self, request: outcome::Request<'_>) -> Result<(), MachineError> {
        self.rules.serve_outcomes(request, &self.keys)
    }

    fn wants_prefetch(&self) -> bool {
        R::HAS_PREFETCH
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = &[u8]>) {
        self.rules.prefetch(commands, &self.keys);
    }

    fn deadline_ms(&self) -> Option<u64> {
        self.rules.has_expiry().then(|| expiry::next_ms(&self.keys))
    }

    fn expire(&mut self) -> Result<(), MachineError> {
        expiry::hide_due(&mut self.keys)
    }

    fn is_feed_paused(&self) -> bool {
        !self.rules.emits() && self.keys.metadata().watched.is_empty()
    }
}
