//! Runs a typed machine on a shard of the store.
//!
//! The rows of its tables are the shard's keys. Its own fields are encoded after each batch of
//! commands, and stored in pieces under keys that start with a zero byte, as no row does.

use std::any::type_name;
use std::ops::{Deref, DerefMut};

use bytes::{Bytes, BytesMut};
use coracle_codec::format;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{Schema, scope};
use coracle_shard::machine::{outcome, versions};
use coracle_shard::{Apply, Gauges};
use coracle_tables::row_map::Order;
use lsm_tree::KvPair;

use super::keys::{DataLayout, KeyRange, Space};
use super::limits::{self, FIELD_PIECE_BYTES, FIELDS_WARNING_BYTES};
use super::logic::Transaction;
use super::rules::{Compared, Rules};
use crate::limits::{EFFECT_BYTES_MAX, ROW_KEY_BYTES_MAX, ROW_OVERHEAD_BYTES, ROW_VALUE_BYTES_MAX};
use crate::typed::machine::Machine;
use crate::typed::{
    BorrowedEntry, DESCRIPTIONS_KEY, Part, Prefetch, Rows, Runner, Scan, decode_fields,
    field_hasher,
};

const _: () = assert!(
    ROW_KEY_BYTES_MAX <= limits::KEY_BYTES_MAX
        && ROW_VALUE_BYTES_MAX <= limits::VALUE_BYTES_MAX
        && ROW_OVERHEAD_BYTES >= limits::WRITE_OVERHEAD_BYTES
        && EFFECT_BYTES_MAX <= limits::TRANSACTION_BYTES_MAX
);

const FIELDS: u8 = 0;

/// Returns the key of the empty piece which says that these `fields` are the `Default` state. Coracle 0.3
/// would leave it in place when it changes them.
fn default_mark(fields: &[u8]) -> Vec<u8> {
    [&[FIELDS, u8::MAX][..], &u64::from(Digest::of(fields)).to_le_bytes()].concat()
}

/// The fields of a typed machine in the store.
#[derive(Default)]
pub(super) struct StoredFields<M> {
    state: M,
    /// The encoding that the keys hold.
    saved: Vec<u8>,
    /// False if the fields may have changed since.
    is_saved: bool,
}

impl<M> Deref for StoredFields<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.state
    }
}

impl<M> DerefMut for StoredFields<M> {
    fn deref_mut(&mut self) -> &mut M {
        self.is_saved = false;
        &mut self.state
    }
}

impl<M: Machine> Runner<M, StoredFields<M>> {
    fn save_descriptions(&self, keys: &mut Transaction) {
        let (new, mut old) = (self.tables.descriptions.encode(), Vec::new());
        if Rows::get(keys, DESCRIPTIONS_KEY, &mut old).then_some(old) != new {
            keys.write_unchecked(DESCRIPTIONS_KEY, new.as_deref());
        }
    }

    fn load(&mut self, keys: &Transaction) -> Result<(), String> {
        let mut descriptions = Vec::new();
        self.clear();
        self.fields.state = decode_fields(&self.fields.saved).or_else(|reason| {
            let is_default = Rows::get(keys, &default_mark(&self.fields.saved), &mut Vec::new());
            is_default.then(M::default).ok_or(reason)
        })?;
        self.note_field_bytes(self.fields.saved.len());
        if Rows::get(keys, DESCRIPTIONS_KEY, &mut descriptions) {
            self.tables.descriptions.load(&descriptions)?;
        }
        self.tables.load(keys)
    }
}

impl<M: Machine + Send> Rules for Runner<M, StoredFields<M>> {
    const HAS_PREFETCH: bool = true;
    const LAYOUT: DataLayout = DataLayout::NamedTables;

    fn apply(
        &mut self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        keys.guard(|keys| self.answer(keys, BorrowedEntry::of(entry), reply))
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        Runner::query(self, keys, request, reply);
        Ok(keys.settle(Ok(())).map(drop)?)
    }

    fn schema(&self) -> Schema {
        Runner::schema(self)
    }

    fn migrate(&mut self, version: u32, keys: &mut Transaction) -> Result<(), MachineError> {
        keys.guard(|keys| {
            Runner::migrate(self, keys, version);
            self.save_descriptions(keys);
        })
    }

    fn serve_upgrade(
        &mut self,
        request: Request<'_>,
        keys: &mut Transaction,
    ) -> Result<Answer, MachineError> {
        keys.guard(|keys| {
            let answer = Runner::serve_upgrade(self, keys, request);
            if matches!(request, Request::Apply { .. }) {
                self.save_descriptions(keys);
            }
            answer
        })
    }

    fn serve_outcomes(
        &mut self,
        request: outcome::Request<'_>,
        keys: &Transaction,
    ) -> Result<(), MachineError> {
        // The next commit settles the fields, and precedes any other use of them.
        if matches!(request, outcome::Request::Settle) {
            return Ok(());
        }
        let old_fields =
            |fields: &StoredFields<M>| Some(fields.saved.clone()).filter(|it| !it.is_empty());
        Runner::serve_outcomes(self, keys, request, old_fields);
        // A row that could not be read has seemed absent to the command.
        Ok(keys.settle(Ok(())).map(drop)?)
    }

    fn prefetch(&self, commands: &mut dyn Iterator<Item = &[u8]>, keys: &Transaction) {
        keys.prefetch(|add| {
            for command in commands
                .filter(|bytes| !outcome::is_outcome(bytes))
                .flat_map(format::decode_request)
            {
                M::prefetch(&command, &mut Prefetch { layout: self.tables.layout(), add });
            }
        });
    }

    fn load_fields(&mut self, keys: &Transaction) -> Result<(), MachineError> {
        let pieces = (**keys).scan(&KeyRange::prefix([FIELDS])).map_while(Result::ok);
        let pieces = Vec::from_iter(pieces.map(|(_, piece)| piece));
        keys.settle(Ok(()))?;
        (self.fields.saved, self.fields.is_saved) = (pieces.concat(), true);
        let loaded = self.load(keys);
        keys.settle(Ok(()))?;
        loaded.unwrap_or_else(|reason| scope::unreadable_state(&reason));
        Ok(())
    }

    fn save_fields(&mut self, keys: &mut Transaction) -> Result<(), MachineError> {
        self.settle();
        if scope::has_unreadable() {
            return Err(MachineError::failed("it cannot read the fields of an outcome"));
        }
        let StoredFields { state, saved, is_saved } = &mut self.fields;
        if std::mem::replace(is_saved, true) {
            return Ok(());
        }
        let name = type_name::<M>();
        // The text form does not wait for an upgrade. Coracle 0.3 stops at such fields anyway, and
        // a shard that it has stopped must get past them.
        let bytes = format::encode_changed_state(state, saved).map_err(|reason| {
            MachineError::failed(format!("`{name}` cannot be saved: {reason}"))
        })?;
        let Some(mut bytes) = bytes else { return Ok(()) };
        if M::VERSION > 1 && M::VERSION > versions::in_effect() {
            let is_default =
                saved.is_empty() && format::digest(state) == format::digest(&M::default());
            let sample = || Some(saved.clone()).filter(|it| !it.is_empty());
            let fitted = self.tables.descriptions.fit(
                Part::Fields,
                &mut bytes,
                format::fit_state::<M>,
                &sample,
            );
            fitted
                .inspect_err(|reason| scope::unreadable_state(reason))
                .map_err(MachineError::failed)?;
            // A replica's first entries precede the description of the old program's fields.
            if is_default {
                keys.write_unchecked(&default_mark(&bytes), Some(&[]));
            }
        }
        // Health reports the large fields of any other kind.
        let has_become_large =
            saved.len() < FIELDS_WARNING_BYTES && bytes.len() >= FIELDS_WARNING_BYTES;
        if has_become_large && self.tables.choices.is_replayed {
            coracle_wal::log_warn!(
                bytes = bytes.len(),
                "the fields of `{name}` are encoded after each \
                batch of commands: keep large data in a table"
            );
        }
        let (mut old, mut new) = (saved.chunks(FIELD_PIECE_BYTES), bytes.chunks(FIELD_PIECE_BYTES));
        for number in 0..old.len().max(new.len()) as u32 {
            let piece = new.next();
            if old.next() != piece {
                keys.write_unchecked(&[&[FIELDS], &number.to_be_bytes()[..]].concat(), piece);
            }
        }
        *saved = bytes;
        self.note_field_bytes(self.fields.saved.len());
        Ok(())
    }

    fn clear_fields(&mut self) {
        self.fields = StoredFields::default();
        self.clear();
    }

    /// Equal fields may have different encodings, so their keys are left out.
    fn compared(&self) -> Compared {
        let rows = self.tables.row_digests();
        Compared {
            fields: field_hasher::<M>()(&self.fields.state).unwrap_or_default().into(),
            keys: Space::Data.range(&KeyRange::all().at_or_after([FIELDS + 1])),
            add: Box::new(move |digest, key, value| rows.add(digest, key, value)),
        }
    }

    fn gauges(&self, gauges: &mut Gauges) {
        Runner::gauges(self, gauges);
    }
}

impl Rows for Transaction {
    fn get(&self, key: &[u8], value: &mut Vec<u8>) -> bool {
        let read = |key: &[u8]| self.read_stored(key, |found| value.extend_from_slice(found));
        matches!(Space::Data.with_key(key, read), Ok(Some(())))
    }

    fn scan(&self, start: &[u8], end: &[u8], order: Order) -> Box<dyn Scan + '_> {
        let range = Space::Data.between(start, end);
        let pairs = self.stored_pairs(&range, order).map_while(Result::ok);
        Box::new(StoredScan { pairs, current: None })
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

struct StoredScan<I> {
    pairs: I,
    current: Option<KvPair>,
}

impl<I: Iterator<Item = KvPair>> Scan for StoredScan<I> {
    fn next(&mut self) -> Option<(&[u8], &[u8])> {
        let (key, value) = self.current.insert(self.pairs.next()?);
        Some((Space::strip(key), value))
    }
}
