//! [`Rules`]: the code that runs on the keys of a shard, which is a [`Logic`] or a typed machine.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_base::panics::contain_panic;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, schema, scope};
use coracle_shard::machine::{digests, outcome, versions};
use coracle_shard::services::effects::Savepoint;
use coracle_shard::{Apply, Gauges};
use lsm_tree::Slice;

use super::error::LogicError;
use super::keys::{DataLayout, KeyRange, Space, contents};
use super::logic::{Logic, Transaction};
use super::{codec, expiry};
use crate::inspection;

/// Adds a key and its value to a digest.
type AddPair = dyn Fn(Digest, &[u8], &[u8]) -> Digest + Send + Sync;

/// The parts of a state that replicas compare.
pub(super) struct Compared {
    pub fields: Digest,
    pub keys: Range<Slice>,
    pub add: Box<AddPair>,
}

/// The *fields* are any state that the rules keep in memory.
pub(super) trait Rules: Send + 'static {
    const HAS_PREFETCH: bool = false;
    const LAYOUT: DataLayout = DataLayout::OneTable;

    fn apply(
        &mut self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError>;

    fn query(
        &self,
        request: &Bytes,
        keys: &Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError>;

    fn schema(&self) -> Schema;

    fn migrate(&mut self, version: u32, keys: &mut Transaction) -> Result<(), MachineError>;

    fn serve_upgrade(
        &mut self,
        request: Request<'_>,
        keys: &mut Transaction,
    ) -> Result<Answer, MachineError>;

    /// Runs commands ahead of the commit, for a typed machine that logs outcomes.
    fn serve_outcomes(
        &mut self,
        _: outcome::Request<'_>,
        _: &Transaction,
    ) -> Result<(), MachineError> {
        Ok(())
    }

    /// Starts to read the keys that `commands` will need.
    fn prefetch(&self, _commands: &mut dyn Iterator<Item = &[u8]>, _keys: &Transaction) {}

    /// Reads the fields from the keys of a state that was opened or received.
    fn load_fields(&mut self, _keys: &Transaction) -> Result<(), MachineError> {
        Ok(())
    }

    /// Writes the fields to the keys, before a commit.
    fn save_fields(&mut self, _keys: &mut Transaction) -> Result<(), MachineError> {
        Ok(())
    }

    fn clear_fields(&mut self) {}

    fn compared(&self) -> Compared {
        let add = Box::new(|digest: Digest, key: &[u8], value: &[u8]| digest.and(key).and(value));
        Compared {
            fields: Digest::default(),
            keys: contents().start..Space::Reserved.key(&[]),
            add,
        }
    }

    fn gauges(&self, _gauges: &mut Gauges) {}

    /// Returns true if the keys can have deadlines.
    fn has_expiry(&self) -> bool {
        false
    }

    /// See [`Logic::has_own_events`].
    fn emits(&self) -> bool {
        true
    }
}

/// Shows the keys of a store to an operator, as one table.
#[cold]
fn inspect(
    keys: &Transaction,
    request: inspection::Request,
    reply: &mut BytesMut,
) -> Result<(), LogicError> {
    if matches!(request, inspection::Request::Fields) {
        inspection::put_failure("it is a store, which has only keys", reply);
        return Ok(());
    }
    let inspection::Request::Rows { start, limit, .. } = request else {
        inspection::put_page([Ok(("keys", ""))].into_iter(), 1, reply);
        return Ok(());
    };
    let mut failure = Ok(());
    let pairs = keys.scan(&KeyRange::all().at_or_after(start));
    let pairs = pairs.map_while(|pair| pair.map_err(|error| failure = Err(error)).ok());
    inspection::put_page(pairs.map(Ok), limit, reply);
    failure
}

impl Rules for Arc<dyn Logic> {
    fn apply(
        &mut self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let savepoint = Savepoint::here();
        let outcome = match scope::is_timer() && entry.payload == codec::EXPIRE {
            true => expiry::fire(keys),
            false => (**self).apply(entry, keys, reply),
        };
        let outcome = outcome.and_then(|()| expiry::keep_up(keys));
        if let Some(refusal) = keys.settle(outcome)? {
            keys.roll_back();
            if keys.has_metadata() {
                keys.load_metadata()?;
            }
            savepoint.roll_back();
            reply.clear();
            self.refuse(refusal, reply);
        }
        keys.end();
        digests::sample(entry.index, || keys.digest().and(reply));
        Ok(())
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let outcome = match inspection::Request::decode(request) {
            Some(request) => inspect(keys, request, reply),
            None => (**self).query(request, keys, reply),
        };
        if let Some(refusal) = keys.settle(outcome)? {
            reply.clear();
            self.refuse(refusal, reply);
        }
        Ok(())
    }

    fn schema(&self) -> Schema {
        schema::of_store(schema::with_time_for((**self).schema(), announce))
    }

    fn has_expiry(&self) -> bool {
        true
    }

    fn emits(&self) -> bool {
        self.has_own_events()
    }

    fn migrate(&mut self, version: u32, keys: &mut Transaction) -> Result<(), MachineError> {
        let outcome = (**self).migrate(version, keys);
        keys.end();
        keys.settle(outcome)?.map_or(Ok(()), |refusal| {
            Err(MachineError::failed(format!(
                "the migration to version {version} failed: {refusal}"
            )))
        })
    }

    fn serve_upgrade(
        &mut self,
        request: Request<'_>,
        keys: &mut Transaction,
    ) -> Result<Answer, MachineError> {
        let Request::Try { target, .. } = request else { return Ok(Answer::Done) };
        let tried = keys.try_out(versions::in_effect() + 1..=target, |version, keys| {
            let migrate = || Logic::migrate(&**self, version, keys).map_err(|it| it.to_string());
            let result = versions::with_version(version, || contain_panic(migrate)?);
            result.map_err(|reason| format!("the migration to version {version} fails: {reason}"))
        })?;
        Ok(tried.err().map_or(Answer::Done, Answer::Failed))
    }
}

/// Reports what the leader must know before it appends `command`. Returns true if that needs the time.
fn announce(command: &[u8]) -> bool {
    if !codec::has_extended(command) {
        return false;
    }
    if codec::has_deadline(command) {
        scope::note_deadline(0);
    } else if let Some(codec::Control::StopWatches) = codec::Control::decode(command) {
        scope::note_feed_pause();
    }
    true
}
