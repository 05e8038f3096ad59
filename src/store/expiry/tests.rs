//! Tests of expired keys that wait for their removal, entry by entry.

#![allow(clippy::unwrap_used)]

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_engine::fuzzing::ShardApplier;
use coracle_shard::Apply;
use coracle_shard::machine::durable::{Commit, DiskUse, DurableMachine, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::versions::Marker;

use super::*;
use crate::store::codec::{self, NO, Query, SKIPPED, YES};
use crate::store::limits::SCAN_SKIPPED_BYTES;
use crate::store::rules::Rules;
use crate::store::{Commands, Logic, Reader, WriteBatch};

const SECOND: Duration = Duration::from_secs(1);

/// Applies commands to keys that the test can see. The second field serves the other methods.
struct SharedKeys(Arc<Mutex<Transaction>>, Box<dyn ExtendedMachine>);

impl DurableMachine for SharedKeys {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) -> Result<(), MachineError> {
        let keys = &mut *self.0.lock().unwrap();
        keys.begin();
        Rules::apply(&mut (Arc::new(Commands) as Arc<dyn Logic>), entry, keys, reply)
    }

    coracle_base::delegate! {
        to self.1;
        fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError>;
        fn commit(&mut self, commit: &Commit) -> Result<(), MachineError>;
        fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError>;
        fn flush(&mut self) -> Result<(), MachineError>;
        fn view(&mut self) -> Result<Box<dyn StateView>, MachineError>;
        fn clear(&mut self) -> Result<(), MachineError>;
        fn load(&mut self, chunk: &[u8]) -> Result<(), MachineError>;
        fn disk_use(&self) -> DiskUse;
    }
}

impl ExtendedMachine for SharedKeys {
    fn expire(&mut self) -> Result<(), MachineError> {
        hide_due(&mut self.0.lock().unwrap())
    }
}

struct Shard {
    applier: ShardApplier,
    keys: Arc<Mutex<Transaction>>,
}

fn entry(payload: &Bytes) -> Apply<'_> {
    Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload }
}

impl Shard {
    /// Returns a shard whose keys expire at the time 100,000.
    fn with(keys: &[&str], value: &[u8]) -> Self {
        let shared = Arc::new(Mutex::new(Transaction::new(Reader::new(None))));
        let machine = Box::new(SharedKeys(shared.clone(), crate::store::stand_in::in_memory()));
        let mut shard = Self { applier: ShardApplier::load(machine, []).unwrap(), keys: shared };
        shard.mark(Marker::Time(99_000));
        for key in keys {
            shard.write(WriteBatch::new().put_expiring(key, value, SECOND));
        }
        shard
    }

    fn keys(&self) -> MutexGuard<'_, Transaction> {
        self.keys.lock().unwrap()
    }

    fn mark(&mut self, marker: Marker) {
        self.applier.apply(entry(&marker.encode()), true).unwrap();
        // Only the stored head survives a restart.
        self.keys().load_metadata().unwrap();
    }

    fn write(&mut self, batch: WriteBatch) -> bool {
        self.applier.apply(entry(&batch.encode().unwrap()), false).unwrap()[0] != NO
    }

    fn has(&mut self, key: &str) -> bool {
        let is_found = self.keys().get(key).unwrap().is_some();
        assert_eq!(self.keys().scan(&KeyRange::key(key)).next().is_some(), is_found);
        assert_eq!(self.write(WriteBatch::new().if_absent(key)), !is_found);
        is_found
    }
}

#[test]
fn only_the_new_marker_hides_a_key() {
    let mut shard = Shard::with(&["a"], b"");
    for marker in [Marker::Expire(99_999), Marker::Time(100_000)] {
        shard.mark(marker);
        assert!(shard.has("a"));
    }
    shard.mark(Marker::Expire(100_000));
    assert!(!shard.has("a"));
    assert_eq!(shard.keys().metadata().head.encode()[48..], *b"\xa0\x86\x01\0\0\0\0\0");
}

#[test]
fn a_clock_that_goes_back_neither_revives_a_key_nor_hides_a_new_one() {
    let mut shard = Shard::with(&["old"], b"");
    shard.mark(Marker::Expire(100_000));
    shard.mark(Marker::Expire(5000));
    shard.write(WriteBatch::new().put_expiring("new", "", SECOND));
    assert_eq!([shard.has("old"), shard.has("new")], [false, true]);

    shard.mark(Marker::Fire(5000));
    assert!(shard.keys().inspect(b"old").unwrap().is_none());
    shard.write(WriteBatch::new().put_expiring("later", "", SECOND));
    assert_eq!(next_ms(&shard.keys()), 6000);
}

#[test]
fn one_request_steps_over_a_limited_size_of_expired_keys() {
    let mut shard = Shard::with(&["b", "c", "d"], &vec![0; SCAN_SKIPPED_BYTES / 2]);
    shard.write(WriteBatch::new().put("e", ""));
    shard.mark(Marker::Expire(100_000));
    let ask = |query: Bytes| {
        let mut reply = BytesMut::new();
        Commands.query(&query, &shard.keys(), &mut reply).unwrap();
        reply.freeze()
    };
    let page = |order| Query::Page(KeyRange::all(), 9, order).encode();
    assert_eq!(page(Order::Ascending), b"\x01\x15\x09\0\0\0\0\0\0\0"[..]);
    let group = codec::join(&[Order::Ascending, Order::Descending].map(page));
    assert_eq!(codec::split(&ask(group)), [&[SKIPPED, b'c'][..]]);

    let with_pair = |status| [&[status][..], b"\x01\0\0\0e\0\0\0\0"].concat();
    assert_eq!(ask(page(Order::Descending)), with_pair(YES));
    assert_eq!(ask(Query::Scan(KeyRange::all(), 9).encode()), with_pair(NO));
}
