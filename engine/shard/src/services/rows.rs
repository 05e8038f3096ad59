//! [`Rows`]: the *reserved rows* of a shard, an ordered map that holds its timers, request ids and
//! messages. `docs/snapshot-format.md` specifies them.
//!
//! | the machine | its reserved rows |
//! |---|---|
//! | in memory | are in memory, and in its snapshots |
//! | in the store | are among its keys. Only the changes since the last commit are here |
//! | with files of its own | are in memory, and each is one of its records |
//!
//! A read that fails finds nothing, and the batch then fails before any of its results is used.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use coracle_base::{LogIndex, ShardId};

use super::pages::{Key, Pages};
use crate::limits::{RECORDED_ROWS_BYTES_MAX, ROW_COST_BYTES};
use crate::machine::durable::{ID_ROWS, MachineError, RowChange, StoredRows};
use crate::machine::small_bytes::SmallBytes;
use crate::machine::versions::{Rules, scope};
use crate::machine::wire::{Wire, put_slice, take_slice, wire};

/// The number of the first record that holds a row.
pub(super) const RECORDS_FROM: u64 = 3 << 60;

/// A table of reserved rows. Its keys start with this byte.
#[derive(Clone, Copy)]
pub(crate) enum Table {
    Name = 1,
    TimersByDeadline = 2,
    TimerPages = 3,
    Ids = ID_ROWS as isize,
    IdSweep = 5,
    Outgoing = 6,
    TargetMachines = 7,
    Turns = 8,
    Messages = 9,
    Held = 10,
    Incoming = 11,
    Refusals = 12,
    ProducerRefusals = 13,
    LargeMessages = 14,
    LastTimersOfPages = 15,
    RestoredLinks = 16,
    Stalls = 17,
    Capacities = 18,
    Parts = 19,
    LastRetry = 20,
    IdPeriods = 32,
}

impl Table {
    #[inline]
    pub(crate) fn key(self, rest: &[u8]) -> Key {
        Key::joined(&[self as u8], rest)
    }

    /// Returns the key that consists of `numbers`, and sorts like them.
    #[inline]
    pub(crate) fn at<const N: usize>(self, numbers: [u64; N]) -> Key {
        self.key(numbers.map(u64::to_be_bytes).as_flattened())
    }
}

/// Reverses [`Table::at`], for the number at this position.
pub(crate) fn number_in(key: &[u8], position: usize) -> u64 {
    key.get(1 + 8 * position..)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |it| u64::from_be_bytes(*it))
}

wire! {
    /// The counters that describe the rows. They are stored with the head of the services.
    #[derive(Copy, Default)]
    pub(crate) struct Totals {
        /// How often the shard has been restored alone. Its links belong to one such generation.
        pub(crate) generation: u64,
        /// The generation of new links, which is behind until an operator adopts the shard.
        pub(crate) adopted: u64,
        /// The last turn of the earlier generations.
        pub(crate) earlier_turns: u64,
        /// The shard that has been given its name.
        pub(crate) named: Option<ShardId>,
        pub(crate) timers: u64,
        /// A sum of hashes of the timers' ids and deadlines.
        pub(crate) timer_hashes: u64,
        /// The page of the newest timer.
        pub(crate) timer_page: u64,
        /// When the earliest timer gets another attempt, or 0 if it has had none.
        pub(crate) timers_paused_until_ms: u64,
        pub(crate) ids: u64,
        /// When the ids are swept next, if there are any.
        pub(crate) sweep_ms: u64,
        /// The messages in the outbox, and their size in units. Both include the held ones. Under the rules
        /// of 0.5, replicas may differ in the size.
        pub(crate) messages: u64,
        pub(crate) message_units: u64,
        /// The messages that it has ever sent.
        pub(crate) sent: u64,
        /// The returned messages that the machine has refused.
        pub(crate) held: u64,
        /// The last number that a link's turn, a held message or a deletion was given.
        pub(crate) turns: u64,
        /// Whether the idle links have yet to be compared with their targets, after a restore.
        pub(crate) needs_review: bool,
        /// The number of links from senders, and of those that were ever dropped.
        pub(crate) senders: u64,
        pub(crate) dropped_senders: u64,
        /// Counts the entries that have delivered or settled messages.
        pub(crate) traffic: u64,
        /// The turn at which a deletion has closed the outbox, or 0 if it is open.
        pub(crate) closed: u64,
        /// The number of producers with recorded refusals, and the newest one that was forgotten.
        pub(crate) producers: u64,
        pub(crate) forgotten_producer: u64,
    }
}

impl Totals {
    /// Ends a pause of the timers, because the outbox may have room now.
    pub(crate) fn resume_timers(&mut self) {
        self.timers_paused_until_ms = self.timers_paused_until_ms.min(1);
    }
}

/// Where the rows are kept.
#[derive(Default)]
pub(super) enum Home {
    #[default]
    Memory,
    Records,
    Store(Box<dyn StoredRows>),
    /// These are the changes of a [fork](super::fork).
    Above(Box<Below>),
}

/// The link between the rows of a fork and the committed ones.
#[derive(Default)]
pub(super) struct Below {
    /// The committed rows, while the fork borrows them.
    rows: Option<Box<Rows>>,
    /// The last entry of each batch that is not applied yet, with the keys that it has changed.
    batches: VecDeque<(LogIndex, Vec<Key>)>,
}

#[derive(Clone)]
pub(super) struct Row {
    /// `None` hides a row of the store, or a committed one.
    pub(super) value: Option<SmallBytes>,
    /// The number of its record, or 0. In a fork, it is the last entry of the batch that has changed it.
    record: u64,
}

enum Undo {
    Row(Key, Option<Row>),
    /// The old ones are the last of `Rows::old_totals`.
    Totals,
}

#[derive(Default)]
pub(crate) struct Rows {
    pub(crate) totals: Totals,
    pub(super) home: Home,
    pages: Pages<Row>,
    /// The number and the size of the rows in `pages`.
    count: u64,
    bytes: u64,
    /// The part of that which delivering the messages would free.
    pub(super) outbox_bytes: u64,
    /// The part that the values of request ids take. It depends on the replies of this replica's program.
    reply_bytes: u64,
    /// No timer is earlier. Scans start here, because the store may still have tombstones of all fired ones.
    pub(super) no_timer_before: [u64; 2],
    /// No key of [`Table::LastTimersOfPages`] is lower. This saves a read for most timers.
    pub(super) no_last_timer_before: [u64; 2],
    /// The target of the last message that found no room, unless the whole outbox had none.
    pub(super) full_link: Option<String>,
    /// The capacities that would fit this replica's messages, by target, or without one for the outbox.
    pub(super) misfits: BTreeMap<Option<String>, u64>,
    /// While the machine has a held message, the number of messages once it has passed that on.
    pub(super) lent_up_to: Option<u64>,
    /// Whether [`Table::Capacities`] has rows. This saves reads for each message.
    has_capacities: OnceCell<bool>,
    undo: Vec<Undo>,
    old_totals: Vec<Totals>,
    /// The buffer in which values are encoded.
    scratch: Vec<u8>,
    /// The keys whose records are outdated, and the numbers of those records.
    unrecorded: Vec<(Key, u64)>,
    last_record: u64,
    failure: RefCell<Option<MachineError>>,
}

impl Rows {
    pub(super) fn new(totals: Totals) -> Box<Self> {
        Box::new(Self { totals, ..Self::default() })
    }

    pub(crate) fn get(&self, key: &Key) -> Option<SmallBytes> {
        match (self.pages.get(key), &self.home) {
            (Some(row), _) => row.value.clone(),
            (None, Home::Store(stored)) => {
                let mut found = None;
                self.or_fail(stored.get(key, &mut |value| found = Some(value.into())));
                found
            }
            (None, Home::Above(below)) => below.rows.as_ref()?.get(key),
            (None, _) => None,
        }
    }

    pub(crate) fn read<T: Wire>(&self, key: &Key) -> Option<T> {
        self.decode(&self.get(key)?)
    }

    pub(crate) fn decode<T: Wire>(&self, value: &[u8]) -> Option<T> {
        let invalid = || MachineError::failed("a reserved row is from a newer version of Coracle");
        self.or_fail(T::decode(value).ok_or_else(invalid))
    }

    fn or_fail<T>(&self, result: Result<T, MachineError>) -> Option<T> {
        result.map_err(|error| _ = self.failure.borrow_mut().get_or_insert(error)).ok()
    }

    /// Fails if a read has failed since the last call.
    pub(crate) fn check(&self) -> Result<(), MachineError> {
        if let Home::Above(below) = &self.home
            && let Some(committed) = &below.rows
        {
            committed.check()?;
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Passes the rows of a table from the key `start` on to `visit`, until that returns false.
    pub(crate) fn scan(&self, start: &Key, mut visit: impl FnMut(&[u8], &[u8]) -> bool) {
        self.scan_with(start, &mut visit);
    }

    fn scan_with(&self, start: &Key, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let end = [start[0] + 1];
        let mut own = self.pages.from(start).take_while(|(key, _)| key[..] < end[..]).peekable();
        let mut offer = |key: &[u8], value: Option<&[u8]>| value.is_none_or(|it| visit(key, it));
        let mut goes_on = true;
        let mut merge = |key: &[u8], value: &[u8]| {
            let mut value = Some(value);
            while goes_on && let Some((newer, row)) = own.next_if(|(it, _)| it[..] <= *key) {
                value = value.filter(|_| newer[..] != *key);
                goes_on = offer(newer, row.value.as_deref());
            }
            goes_on = goes_on && offer(key, value);
            goes_on
        };
        match &self.home {
            Home::Store(stored) => drop(self.or_fail(stored.scan(&start[..]..&end, &mut merge))),
            Home::Above(below) => {
                if let Some(committed) = &below.rows {
                    committed.scan_with(start, &mut merge);
                }
            }
            Home::Memory | Home::Records => {}
        }
        while goes_on && let Some((key, row)) = own.next() {
            goes_on = offer(key, row.value.as_deref());
        }
    }

    /// Returns the first row of a table from the key `start` on.
    pub(crate) fn first(&self, start: &Key) -> Option<(Key, SmallBytes)> {
        let mut first = None;
        self.scan(start, |key, value| {
            first = Some((key.into(), value.into()));
            false
        });
        first
    }

    pub(crate) fn set(&mut self, key: Key, value: Option<&[u8]>) {
        let is_kept = value.is_some() || matches!(self.home, Home::Store(_) | Home::Above(_));
        let old =
            self.replace(&key, is_kept.then(|| Row { value: value.map(Into::into), record: 0 }));
        self.undo.push(Undo::Row(key, old));
    }

    pub(crate) fn write(&mut self, key: Key, value: &impl Wire) {
        self.write_with(key, |out| value.put(out));
    }

    /// Sets a row to the bytes that `put` appends.
    pub(crate) fn write_with(&mut self, key: Key, put: impl FnOnce(&mut Vec<u8>)) {
        let mut value = std::mem::take(&mut self.scratch);
        put(&mut value);
        self.set(key, Some(&value));
        value.clear();
        self.scratch = value;
    }

    fn replace(&mut self, key: &Key, new: Option<Row>) -> Option<Row> {
        let size = |row: &Option<Row>| {
            let bytes = |row: &Row| key.len() + row.value.as_ref().map_or(0, |it| it.len());
            row.as_ref().map_or((0, 0), |row| (1, bytes(row) as u64 + ROW_COST_BYTES))
        };
        let (added, old) = (size(&new), self.pages.set(key, new));
        let removed = size(&old);
        (self.count, self.bytes) =
            (self.count + added.0 - removed.0, self.bytes + added.1 - removed.1);
        if [Table::Messages as u8, Table::LargeMessages as u8].contains(&key[0]) {
            self.outbox_bytes = self.outbox_bytes + added.1 - removed.1;
        } else if key[0] == Table::Ids as u8 {
            let value_bytes =
                |(rows, bytes): (u64, u64)| bytes - rows * (key.len() as u64 + ROW_COST_BYTES);
            self.reply_bytes = self.reply_bytes + value_bytes(added) - value_bytes(removed);
        } else if key[0] == Table::Capacities as u8 {
            self.has_capacities.take();
        }
        if matches!(self.home, Home::Records | Home::Above(_)) {
            self.unrecorded.push((key.clone(), old.as_ref().map_or(0, |it| it.record)));
        }
        old.map(|row| Row { record: 0, ..row })
    }

    /// Returns the totals for a change that a refused command undoes.
    pub(crate) fn totals_mut(&mut self) -> &mut Totals {
        self.undo.push(Undo::Totals);
        self.old_totals.push(self.totals);
        &mut self.totals
    }

    #[inline]
    pub(super) fn has_capacities(&self) -> bool {
        *self.has_capacities.get_or_init(|| self.first(&Table::Capacities.key(&[])).is_some())
    }

    /// Returns the totals in which all replicas agree.
    pub(super) fn agreed_totals(&self) -> Totals {
        match scope::rules() {
            Rules::V04 => self.totals,
            Rules::V05 => Totals { message_units: 0, ..self.totals },
        }
    }

    pub(crate) fn is_in_store(&self) -> bool {
        matches!(self.home, Home::Store(_))
    }

    /// Returns true if the rows have reached their limit, because no memory limit counts them.
    pub(crate) fn is_full(&self) -> bool {
        let counted = || match scope::rules() {
            Rules::V04 => self.bytes,
            // The replies differ between releases, so they have a limit of their own.
            Rules::V05 => self.bytes - self.reply_bytes,
        };
        matches!(self.home, Home::Records) && counted() >= RECORDED_ROWS_BYTES_MAX
    }

    /// Returns true if the reply to another request id may be kept. Replicas need not agree on that.
    pub(crate) fn has_room_for_reply(&self) -> bool {
        !matches!(self.home, Home::Records)
            || self.reply_bytes < RECORDED_ROWS_BYTES_MAX
            || scope::rules() < Rules::V05
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of changes in the current call.
    pub(super) fn steps(&self) -> usize {
        self.undo.len()
    }

    pub(super) fn undo_to(&mut self, steps: usize) {
        while self.undo.len() > steps {
            match self.undo.pop() {
                Some(Undo::Row(key, old)) => drop(self.replace(&key, old)),
                Some(Undo::Totals) => self.totals = self.old_totals.pop().unwrap_or(self.totals),
                None => {}
            }
        }
    }

    /// Makes the changes of the current call final.
    pub(super) fn end_call(&mut self) {
        self.undo.clear();
        self.old_totals.clear();
    }

    /// Frees the buffers that the calls of a batch have shared.
    pub(super) fn end_batch(&mut self) {
        (self.undo, self.old_totals, self.scratch) = Default::default();
    }
}

/// The rows of a [fork](super::fork).
impl Rows {
    /// Returns rows that are equal to these while they borrow them.
    pub(super) fn fork(&self) -> Box<Self> {
        let Self { totals, no_timer_before, no_last_timer_before, .. } = *self;
        let home = Home::Above(Box::default());
        Box::new(Self { totals, home, no_timer_before, no_last_timer_before, ..Self::default() })
    }

    /// Exchanges the committed rows that this fork has borrowed with `other`.
    pub(super) fn swap_below(&mut self, other: &mut Option<Box<Self>>) {
        if let Home::Above(below) = &mut self.home {
            std::mem::swap(&mut below.rows, other);
        }
    }

    /// Ends the batch whose entries reach up to `last`.
    pub(super) fn end_batch_above(&mut self, last: LogIndex) {
        self.end_batch();
        self.misfits.clear();
        let keys = Vec::from_iter(self.unrecorded.drain(..).map(|(key, _)| key));
        for key in &keys {
            if let Some(row) = self.pages.get_mut(key) {
                row.record = last.0;
            }
        }
        if let Home::Above(below) = &mut self.home
            && !keys.is_empty()
        {
            below.batches.push_back((last, keys));
        }
    }

    /// Drops the rows that no entry after `applied` has changed.
    pub(super) fn forget_until(&mut self, applied: LogIndex) {
        let Home::Above(below) = &mut self.home else { return };
        while let Some((_, keys)) = below.batches.pop_front_if(|(last, _)| *last <= applied) {
            for key in &keys {
                if self.pages.get(key).is_some_and(|row| row.record <= applied.0) {
                    self.pages.set(key, None);
                }
            }
        }
    }
}

/// Storing and sending.
impl Rows {
    /// Ends a batch. Adds to the changes of the `records`, or returns those for the store.
    pub(super) fn commit(
        &mut self,
        records: &mut BTreeMap<u64, Option<Vec<u8>>>,
    ) -> Vec<RowChange> {
        self.end_batch();
        if let Home::Store(stored) = &mut self.home {
            (self.count, self.bytes, self.outbox_bytes, self.reply_bytes) = (0, 0, 0, 0);
            let changes = std::mem::take(&mut self.pages).into_pairs();
            let changes = Vec::from_iter(changes.map(|(key, row)| RowChange(key, row.value)));
            changes.iter().filter(|it| it.1.is_some()).for_each(|it| stored.note_set(it.key()));
            return changes;
        }
        for (key, old) in std::mem::take(&mut self.unrecorded) {
            records.extend((old != 0).then_some((old, None)));
            if let Some(Row { value: Some(value), record: 0 }) = self.pages.get(&key).cloned() {
                self.last_record = self.last_record.max(RECORDS_FROM) + 1;
                records.insert(self.last_record, Some(encode_row(&key, &value)));
                self.pages.set(&key, Some(Row { value: Some(value), record: self.last_record }));
            }
        }
        Vec::new()
    }

    /// Returns the number of rows that are stored with the services, and not with the machine.
    pub(super) fn own_count(&self) -> u64 {
        if self.is_in_store() { 0 } else { self.count }
    }

    /// Returns those rows.
    pub(super) fn share(&self) -> Pages<Row> {
        if self.is_in_store() { Pages::default() } else { self.pages.clone() }
    }

    /// Adds encoded rows from a snapshot, or the one from the `record` with this number.
    pub(super) fn load(&mut self, mut bytes: &[u8], record: u64) -> Option<()> {
        while !bytes.is_empty() {
            let key = take_slice(&mut bytes).filter(|it| !it.is_empty())?;
            self.replace(
                &key.into(),
                Some(Row { value: Some(take_slice(&mut bytes)?.into()), record }),
            );
        }
        if record != 0 {
            (self.last_record, self.unrecorded) = (record, Vec::new());
        }
        Some(())
    }
}

pub(super) fn encode_row(key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + value.len() + 10);
    put_slice(key, &mut out);
    put_slice(value, &mut out);
    out
}
