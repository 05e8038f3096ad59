//! [`Typed`]: runs a typed machine on a shard of the store.
//!
//! The rows of its tables are the shard's keys. Its own fields are encoded after each batch of
//! commands, and stored in pieces under keys that start with a zero byte, as no row does.

use std::any::type_name;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use lsm_tree::Slice;

use super::keys::{KeyRange, Space};
use super::limits::{self, FIELD_PIECE_BYTES, FIELDS_WARNING_BYTES};
use super::logic::Transaction;
use super::rules::Rules;
use crate::digests::Digest;
use crate::durable::MachineError;
use crate::limits::{EFFECT_BYTES_MAX, ROW_KEY_BYTES_MAX, ROW_OVERHEAD_BYTES, ROW_VALUE_BYTES_MAX};
use crate::typed::{Entry, Rows, Runner, Scan, add_row, decode_fields, format};
use crate::versions::{Schema, scope};
use crate::{Apply, Gauges, Machine};

const _: () = assert!(
    ROW_KEY_BYTES_MAX <= limits::KEY_BYTES_MAX
        && ROW_VALUE_BYTES_MAX <= limits::VALUE_BYTES_MAX
        && ROW_OVERHEAD_BYTES >= limits::WRITE_OVERHEAD_BYTES
        && EFFECT_BYTES_MAX <= limits::TRANSACTION_BYTES_MAX
);

const FIELDS: u8 = 0;

#[derive(Default)]
pub(super) struct Typed<M> {
    state: M,
    runner: Runner<M>,
    /// The encoding of the fields that the keys hold.
    saved: Vec<u8>,
    /// False if the fields may have changed since.
    is_saved: bool,
}

impl<M: Machine> Typed<M> {
    pub(super) fn frees_space(command: &[u8]) -> bool {
        format::decode_request(command).is_ok_and(|command| M::frees_space(&command))
    }
}

impl<M: Machine + Send> Rules for Typed<M> {
    fn apply(
        &mut self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        self.is_saved = false;
        keys.guard(|keys| self.runner.answer(&mut self.state, keys, Entry::of(entry), reply))
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        self.runner.query(&self.state, keys, request, reply);
        Ok(keys.settle(Ok(())).map(drop)?)
    }

    fn schema(&self) -> Schema {
        self.runner.schema()
    }

    fn migrate(&mut self, version: u32, keys: &mut Transaction) -> Result<(), MachineError> {
        self.is_saved = false;
        keys.guard(|keys| self.runner.migrate(&mut self.state, keys, version))
    }

    fn load_fields(&mut self, keys: &Transaction) -> Result<(), MachineError> {
        let pieces: Vec<_> = Rows::scan(keys, &[FIELDS], &[FIELDS + 1]).map(|row| row.1).collect();
        keys.settle(Ok(()))?;
        (self.saved, self.is_saved) = (pieces.concat(), true);
        self.runner.forget_tables();
        match decode_fields(&self.saved) {
            Ok(state) => self.state = state,
            Err(reason) => scope::unreadable_state(&reason),
        }
        Ok(())
    }

    fn save_fields(&mut self, keys: &mut Transaction) -> Result<(), MachineError> {
        if std::mem::replace(&mut self.is_saved, true) {
            return Ok(());
        }
        let name = type_name::<M>();
        // The text form does not wait for an upgrade. Coracle 0.3 stops at such fields anyway, and
        // a shard that it has stopped must get past them.
        let bytes = format::encode_changed_state(&self.state, &self.saved).map_err(|reason| {
            MachineError::failed(format!("`{name}` cannot be saved: {reason}"))
        })?;
        if self.saved.len() < FIELDS_WARNING_BYTES && bytes.len() >= FIELDS_WARNING_BYTES {
            tracing::warn!(
                bytes = bytes.len(),
                "the fields of `{name}` are encoded after each \
                batch of commands: keep large data in a table"
            );
        }
        let (mut old, mut new) =
            (self.saved.chunks(FIELD_PIECE_BYTES), bytes.chunks(FIELD_PIECE_BYTES));
        for number in 0..old.len().max(new.len()) as u32 {
            let piece = new.next();
            if old.next() != piece {
                keys.write_unchecked(&[&[FIELDS], &number.to_be_bytes()[..]].concat(), piece);
            }
        }
        self.saved = bytes;
        Ok(())
    }

    fn clear_fields(&mut self) {
        (self.state, self.saved, self.is_saved) = Default::default();
    }

    /// Equal fields may have different encodings, so their keys are left out.
    fn compared(&self) -> (Digest, Range<Slice>) {
        let fields = format::digest(&self.state).unwrap_or_default();
        (fields.into(), Space::Data.range(&KeyRange::all().at_or_after([FIELDS + 1])))
    }

    fn add_to_digest(digest: Digest, key: &[u8], value: &[u8]) -> Digest {
        add_row(digest, key, value)
    }

    fn gauges(&self, gauges: &mut Gauges) {
        self.state.gauges(gauges);
    }
}

impl Rows for Transaction {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        (**self).get(key).ok()?
    }

    fn scan(&self, start: &[u8], end: &[u8]) -> Scan<'_> {
        let range = KeyRange::all().at_or_after(start).before(end);
        Box::new((**self).scan(&range).map_while(Result::ok))
    }

    fn scan_rev(&self, start: &[u8], end: &[u8]) -> Scan<'_> {
        let range = KeyRange::all().at_or_after(start).before(end);
        Box::new((**self).scan_rev(&range).map_while(Result::ok))
    }

    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.write_unchecked(key, value);
    }

    fn end_command(&mut self, has_succeeded: bool) {
        if !has_succeeded {
            self.roll_back();
        }
    }
}
