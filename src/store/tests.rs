//! Tests of the store's machine on real files, without a cluster.

#![allow(clippy::unwrap_used)]

mod bulk;
mod commits;
mod failures;
mod feeds;
mod garbage;
mod lookup;
mod memory;
mod obsolete;
mod rows;
mod trees;
mod values;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::Apply;
use coracle_shard::machine::durable::{Commit, DurableMachine, MachineError, StateView};
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::machine::sink::ChunkSink;
use coracle_tables::row_map::Order::Ascending;
use coracle_wal::AlignedBuf;
use lsm_tree::AbstractTree;

use super::codec::{self, Query};
use super::commands::Commands;
use super::database::Database;
use super::keys::Space;
use super::limits::{GAP_KEYS_MIN, KEY_BYTES_MAX, VALUE_BYTES_MAX, WAIT_MAX};
use super::options::Options;
use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

const TINY: Options =
    Options { memory_bytes: 64 << 10, trees: 1, free_bytes: files::free_bytes, wait_max: WAIT_MAX };
const ROOMY: Options = Options { memory_bytes: 256 << 20, ..TINY };

fn open(path: &Path, options: Options) -> [StoreMachine; 2] {
    let database = Arc::new(Database::open(path, options).unwrap());
    [0, 1]
        .map(|shard| <StoreMachine>::new(Arc::clone(&database), ShardId(shard), Arc::new(Commands)))
}

fn apply(machine: &mut StoreMachine, payload: &Bytes) -> Result<Bytes, MachineError> {
    let mut reply = BytesMut::new();
    let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload };
    machine.apply(entry, &mut reply).map(|()| reply.freeze())
}

fn write(machine: &mut StoreMachine, batch: WriteBatch) -> Result<bool, Error> {
    Ok(codec::decode_reply(apply(machine, &batch.encode().unwrap()).unwrap())?.0)
}

fn commit(machine: &mut dyn ExtendedMachine, index: u64) -> Result<(), MachineError> {
    machine.commit(&Commit::new(LogIndex(index), vec![(index, Some(vec![7])), (index - 1, None)]))
}

fn applied(machine: &mut StoreMachine) -> u64 {
    let records = machine.records().unwrap();
    assert!(records.len() <= 1, "{records:?}");
    records.first().map_or(0, |(index, _)| *index)
}

fn contents(machine: &StoreMachine) -> Model {
    let mut reply = BytesMut::new();
    machine.query(&Query::Scan(KeyRange::all(), u32::MAX).encode(), &mut reply).unwrap();
    let (has_more, body) = codec::decode_reply(reply.freeze()).unwrap();
    assert!(!has_more);
    codec::decode_pairs(&body).unwrap().iter().map(|(k, v)| (k.to_vec(), v.to_vec())).collect()
}

fn copy(view: &dyn StateView, to: &mut StoreMachine, target: usize) {
    let mut buffer = AlignedBuf::zeroed(2 << 20);
    let mut position = Some(Vec::new());
    to.clear().unwrap();
    assert_eq!((applied(to), to.durable_index(), contents(to)), (0, LogIndex(0), Model::new()));
    while let Some(from) = position {
        let mut chunk = ChunkSink::with_target(&mut buffer, target);
        position = view.read(&from, &mut chunk).unwrap();
        let length = chunk.len();
        to.load(&buffer[..length]).unwrap();
    }
}

fn random_key(random: &mut fastrand::Rng) -> Vec<u8> {
    (0..random.usize(..4)).map(|_| [0, 1, 7, 255][random.usize(..4)]).collect()
}

/// Applies and commits a few random batches, and appends the new state to `history`.
fn step(machine: &mut StoreMachine, history: &mut Vec<Model>, random: &mut fastrand::Rng) {
    let mut model = history.last().unwrap().clone();
    for _ in 0..3 {
        let (mut batch, mut next, mut holds) = (WriteBatch::new(), model.clone(), true);
        for _ in 0..random.usize(1..5) {
            let (key, value) = (random_key(random), vec![random.u8(..); random.usize(..300)]);
            batch = match random.u8(..10) {
                0 => {
                    holds &= !model.contains_key(&key);
                    batch.if_absent(key)
                }
                1 => {
                    holds &= model.contains_key(&key);
                    batch.if_equal(&key, model.get(&key).unwrap_or(&value))
                }
                2..5 => {
                    next.remove(&key);
                    batch.delete(key)
                }
                _ => {
                    next.insert(key.clone(), value.clone());
                    batch.put(key, value)
                }
            };
        }
        assert_eq!(write(machine, batch), Ok(holds));
        if holds {
            model = next;
        }
    }
    commit(machine, history.len() as u64).unwrap();
    assert_eq!(contents(machine), model);
    history.push(model);
}

#[test]
fn shards_match_a_model_across_crashes_and_transfers() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(39));
    // The state of each shard after each of its commits.
    let mut histories = [vec![Model::new()], vec![Model::new()]];
    let mut machines = open(dir.path(), TINY);
    for round in 0..4 {
        let (from, to) = (round % 2, 1 - round % 2);
        let view = machines[from].view().unwrap();
        let viewed = histories[from].last().unwrap().clone();
        for _ in 0..60 {
            let shard = random.usize(..2);
            step(&mut machines[shard], &mut histories[shard], &mut random);
        }
        copy(&*view, &mut machines[to], 500);
        commit(&mut machines[to], histories[to].len() as u64).unwrap();
        assert_eq!(contents(&machines[to]), viewed);
        histories[to].push(viewed);
        machines[to].flush().unwrap();
        assert_eq!(machines[to].durable_index().0, histories[to].len() as u64 - 1);
        for shard in [0, 1].repeat(random.usize(..12)) {
            step(&mut machines[shard], &mut histories[shard], &mut random);
        }

        let durable = machines.each_ref().map(|machine| machine.durable_index().0);
        drop((view, machines));
        machines = open(dir.path(), TINY);
        for (shard, machine) in machines.iter_mut().enumerate() {
            let index = applied(machine);
            assert!(index >= durable[shard], "{index} < {durable:?}");
            histories[shard].truncate(index as usize + 1);
            assert_eq!(contents(machine), histories[shard][index as usize]);
        }
    }
}

#[test]
fn a_transaction_reads_its_own_writes_over_the_buffers_and_the_tree() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
    let database = Arc::new(Database::without_threads(dir.path(), ROOMY).unwrap());
    let shard = shard::ShardKeys::new(Arc::clone(&database), ShardId(3));
    let (mut keys, mut sealed) = (Transaction::new(Reader::new(shard.clone())), None);
    let mut model = Model::new();
    for round in 0..500_u32 {
        let key = random_key(&mut random);
        if random.bool() {
            keys.put(&key, round.to_be_bytes()).unwrap();
            model.insert(key, round.to_be_bytes().to_vec());
        } else {
            keys.delete(&key).unwrap();
            model.remove(&key);
        }
        if round % 10 == 0 {
            keys.commit().unwrap();
        }
        // Keeps writes in every layer: pending, active, sealed and stored.
        if round % 40 == 0 {
            sealed.into_iter().for_each(|sealed| database.store(sealed).unwrap());
            sealed = Some(database.seal());
        }
        let [a, b] = [(); 2].map(|()| random_key(&mut random));
        assert_eq!(keys.get(&a).unwrap().map(Vec::from), model.get(&a).cloned());
        let check = |range: KeyRange, contains: &dyn Fn(&Vec<u8>) -> bool| {
            let found = keys.scan(&range).map(Result::unwrap).map(|(k, v)| (k.into(), v.into()));
            let expected = model.clone().into_iter().filter(|(key, _)| contains(key));
            assert!(found.eq(expected), "{range:?}");
        };
        check(KeyRange::prefix(&a), &|key| key.starts_with(&a));
        check(KeyRange::all().after(&a).before(&b), &|key| a < *key && *key < b);
        check(KeyRange::all().before(vec![1; 70_000]), &|key| key[..] < [1; 4][..]);
    }
}

#[test]
fn invalid_requests_get_a_reply_and_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, _] = open(dir.path(), ROOMY);
    assert_eq!(write(&mut machine, WriteBatch::new().put("kept", "1")), Ok(true));
    let huge = (0..70_000)
        .fold(WriteBatch::new().put("kept", "2").put("new", ""), |batch, _| batch.delete("kept"));
    assert_eq!(write(&mut machine, huge), Err(Refusal::TransactionTooLarge.into()));

    let valid = WriteBatch::new().put("key", "value").encode().unwrap();
    let mut long = BytesMut::from(&valid[..]);
    codec::Operation { key: &[0; KEY_BYTES_MAX + 1], action: codec::Action::Set(None) }
        .encode(&mut long);
    let reply = codec::decode_reply(apply(&mut machine, &long.freeze()).unwrap());
    assert_eq!(reply, Err(Refusal::KeyTooLong(KEY_BYTES_MAX + 1).into()));
    let cut = (2..valid.len()).map(|length| valid.slice(..length));
    for request in cut.chain([Bytes::new(), vec![2].into(), vec![1, 17, 0].into()]) {
        let mut reply = BytesMut::new();
        machine.query(&request, &mut reply).unwrap();
        for reply in [reply.freeze(), apply(&mut machine, &request).unwrap()] {
            assert_eq!(codec::decode_reply(reply), Err(Refusal::Malformed.into()));
        }
        assert!(!Commands::frees_space(&request));
    }
    commit(&mut machine, 1).unwrap();
    assert_eq!(contents(&machine), Model::from([(b"kept".into(), b"1".into())]));
    assert!(!machine.load(&[9]).unwrap_err().is_damage());

    let delete = WriteBatch::new().if_equal("a", "b").delete("a");
    assert!(Commands::frees_space(&delete.clone().encode().unwrap()));
    assert!(!Commands::frees_space(&delete.put("a", "").encode().unwrap()));
}

#[test]
fn a_group_runs_its_commands_in_order_and_is_refused_as_a_whole() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, _] = open(dir.path(), ROOMY);
    let claim = |value| WriteBatch::new().if_absent("a").put("a", value).encode().unwrap();
    let delete = WriteBatch::new().delete("a").encode().unwrap();
    let group = codec::join(&[claim("1"), claim("2"), delete.clone(), claim("3")]);
    assert_eq!(apply(&mut machine, &group).unwrap(), [1, 0, 1, 1][..]);
    let nested = codec::join(&[delete.clone(), group.clone()]);
    for broken in [group.slice(..2), group.slice(..group.len() - 1), nested] {
        let reply = codec::decode_reply(apply(&mut machine, &broken).unwrap());
        assert_eq!(reply, Err(Refusal::Malformed.into()));
    }
    commit(&mut machine, 1).unwrap();
    assert_eq!(contents(&machine), Model::from([(b"a".into(), b"3".into())]));
    assert!(Commands::frees_space(&codec::join(&[delete.clone(), delete])));
    assert!(!Commands::frees_space(&group));
    assert!(
        codec::split_written(&Bytes::from_static(&[1, 0])) == [&[1][..], &[0]]
            && codec::split_written(&Bytes::copy_from_slice(
                &apply(&mut machine, &Bytes::new()).unwrap()
            ))
            .is_empty()
    );
}

#[test]
fn a_group_of_queries_is_answered_until_its_reply_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, _] = open(dir.path(), ROOMY);
    write(&mut machine, WriteBatch::new().put("a", vec![7; 200 << 10])).unwrap();
    commit(&mut machine, 1).unwrap();
    let lengths = |requests: &[Bytes]| {
        let mut reply = BytesMut::new();
        machine.query(&codec::join(requests), &mut reply).unwrap();
        Vec::from_iter(codec::split(&reply.freeze()).iter().map(Bytes::len))
    };
    let gets = [b"b", b"a", b"b", b"a", b"b"].map(|key| Query::Get(key).encode());
    assert_eq!(lengths(&gets), [1, 1 + (200 << 10), 1, 1 + (200 << 10)]);
    assert_eq!(lengths(&[gets[0].clone(), codec::join(&gets)]), [0; 0]);
}

#[test]
fn the_largest_pairs_fit_the_chunks_of_a_transfer() {
    let dir = tempfile::tempdir().unwrap();
    let [mut from, mut to] = open(dir.path(), ROOMY);
    let pairs = [(vec![1], VALUE_BYTES_MAX - 100), (vec![2; KEY_BYTES_MAX], VALUE_BYTES_MAX)];
    for (key, bytes) in &pairs {
        write(&mut from, WriteBatch::new().put(key, vec![5; *bytes])).unwrap();
    }
    commit(&mut from, 1).unwrap();
    copy(&*from.view().unwrap(), &mut to, 1 << 20);
    commit(&mut to, 1).unwrap();
    for (key, bytes) in &pairs {
        let mut reply = BytesMut::new();
        to.query(&Query::Get(key).encode(), &mut reply).unwrap();
        assert_eq!(reply.len(), bytes + 1);
    }
}

/// Reads a key, and ignores any error.
struct Careless;

impl Logic for Careless {
    fn apply(
        &self,
        _: Apply<'_>,
        keys: &mut Transaction,
        r: &mut BytesMut,
    ) -> Result<(), LogicError> {
        self.query(&Bytes::new(), keys, r)
    }

    fn query(&self, _: &Bytes, keys: &Reader, _: &mut BytesMut) -> Result<(), LogicError> {
        drop(keys.get("key"));
        Ok(())
    }
}

#[test]
fn damage_is_reported_even_if_the_logic_ignores_it() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, other] = open(dir.path(), ROOMY);
    write(&mut machine, WriteBatch::new().put("key", [0; 1000])).unwrap();
    commit(&mut machine, 1).unwrap();
    machine.flush().unwrap();
    drop((machine, other));
    let flip = |name: &str, at: usize| {
        let mut bytes = fs::read(dir.path().join(name)).unwrap();
        bytes[at] ^= 1;
        fs::write(dir.path().join(name), bytes).unwrap();
    };
    let is_damaged =
        || MachineError::from(Database::open(dir.path(), ROOMY).err().unwrap()).is_damage();

    flip("tables/0", 500);
    let database = Arc::new(Database::open(dir.path(), ROOMY).unwrap());
    let mut machine = <StoreMachine>::new(database, ShardId(0), Arc::new(Careless));
    assert!(machine.query(&Bytes::new(), &mut BytesMut::new()).unwrap_err().is_damage());
    assert!(apply(&mut machine, &Bytes::new()).unwrap_err().is_damage());
    drop(machine);

    let current = fs::read(dir.path().join("current")).unwrap();
    let list = format!("v{}", current[0]);
    flip(&list, 20);
    assert!(is_damaged());
    flip(&list, 20);
    fs::remove_file(dir.path().join("current")).unwrap();
    assert!(is_damaged());
    fs::write(dir.path().join("current"), current).unwrap();
    fs::remove_file(dir.path().join("tables/0")).unwrap();
    assert!(is_damaged());
}

#[test]
fn a_foreign_file_among_the_tables_is_named_and_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    drop(shard_without_threads(dir.path()));
    let open = || Database::without_threads(dir.path(), TINY).map(drop);
    fs::write(dir.path().join("tables/.DS_Store"), "").unwrap();
    open().unwrap();
    fs::write(dir.path().join("tables/.nfs0001"), "").unwrap();
    let error = MachineError::from(open().unwrap_err());
    assert!(!error.is_damage() && error.to_string().contains("tables/.nfs0001"), "{error}");
}

#[test]
fn a_table_that_is_cut_or_has_any_byte_changed_is_damaged_or_reads_correctly() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Database::without_threads(dir.path(), TINY).map(Arc::new);
    let shard = shard::ShardKeys::new(open().unwrap(), ShardId(0));
    set(&shard, 0..1, Some(b"value"));
    store(&shard);
    drop(shard);
    let table = dir.path().join("tables/0");
    let intact = fs::read(&table).unwrap();
    let read = || shard::ShardKeys::new(open()?, ShardId(0)).get(&numbered(0));

    // A crash may leave a table that the tree does not use yet.
    fs::write(dir.path().join("tables/9"), "").unwrap();
    assert_eq!(read().unwrap().unwrap(), b"value");

    let flip = |at: usize| [&intact[..at], &[intact[at] ^ 0x80], &intact[at + 1..]].concat();
    let cut = [0, 37, 38, intact.len() - 1].map(|length| intact[..length].to_vec());
    let file = fs::File::options().write(true).open(&table).unwrap();
    for (case, bytes) in (0..intact.len()).map(flip).chain(cut).enumerate() {
        file.write_all_at(&bytes, 0).and_then(|()| file.set_len(bytes.len() as u64)).unwrap();
        match read().map_err(MachineError::from) {
            Ok(value) => assert_eq!(value.unwrap(), b"value", "{case}"),
            Err(error) => assert!(error.is_damage(), "{case}: {error}"),
        }
    }
}

fn numbered(number: u32) -> lsm_tree::Slice {
    Space::Data.key(&number.to_be_bytes())
}

fn set(shard: &shard::ShardKeys, numbers: Range<u32>, value: Option<&[u8]>) {
    shard.write(numbers.map(|number| (numbered(number), value.map(Into::into))).collect()).unwrap();
}

fn store(shard: &shard::ShardKeys) {
    shard.database.store(shard.database.seal()).unwrap();
}

fn shard_without_threads(path: &Path) -> shard::ShardKeys {
    shard::ShardKeys::new(Arc::new(Database::without_threads(path, ROOMY).unwrap()), ShardId(0))
}

#[test]
fn finding_the_head_of_a_queue_does_not_visit_old_jobs_again() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let (gaps, all) = (RefCell::default(), Space::Data.range(&KeyRange::all()));
    // One job is never finished.
    set(&shard, 0..2, Some(b"job"));
    for job in 1..500 {
        set(&shard, job + 1..job + 2, Some(b"job"));
        set(&shard, job..job + 1, None);
        if job % 200 == 0 {
            store(&shard);
        }
        let visited = Cell::new(0);
        let seek = |range: &_| {
            shard.items(range, Ascending).inspect(|_| visited.update(|count| count + 1))
        };
        let jobs = gaps::live_pairs(&gaps, &all, Ascending, seek).map(|pair| pair.unwrap().0);
        assert!(jobs.eq([0, job + 1].map(numbered)));
        assert!(visited.get() <= GAP_KEYS_MIN + 2, "{visited:?} at job {job}");
    }
}

#[test]
fn scans_match_a_model_while_long_runs_of_keys_are_deleted_and_put_back() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(2));
    let (shard, mut is_live) = (shard_without_threads(dir.path()), [false; 400]);
    let mut keys = Transaction::new(Reader::new(shard.clone()));
    for round in 1..400 {
        let (start, puts) = (random.u32(..300), random.bool());
        let numbers = start..start + random.u32(..if puts { 4 } else { 100 });
        let before = is_live;
        keys.begin();
        for number in numbers {
            is_live[number as usize] = puts;
            keys.store(&numbered(number), puts.then_some(b""));
        }
        if round % 50 == 0 {
            store(&shard);
        }
        if round % 170 == 0 {
            shard.database.lsm.major_compact(1, u64::MAX).unwrap();
            shard.database.note_tables();
        }
        let (start, limit) = (random.u32(..200), random.usize(1..20));
        let end = start + random.u32(..200);
        let found = keys.stored_pairs(&(numbered(start)..numbered(end)), Ascending);
        let found = found.map(|pair| pair.unwrap().0);
        let expected = (start..end).filter(|number| is_live[*number as usize]).map(numbered);
        assert!(found.take(limit).eq(expected.take(limit)), "round {round}");
        if random.u8(..3) == 0 {
            keys.roll_back();
            is_live = before;
        } else if random.bool() {
            keys.commit().unwrap();
        }
    }
}

#[test]
fn clearing_a_shard_deletes_the_keys_that_dropped_tombstones_uncover() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    // This table stays, because it also has a key of another shard.
    set(&shard, 0..101, Some(b"old"));
    set(&shard::ShardKeys::new(Arc::clone(&shard.database), ShardId(1)), 0..1, Some(b""));
    store(&shard);
    set(&shard, 1..100, None);
    store(&shard);
    set(&shard, 0..1, None);
    store(&shard);
    <StoreMachine>::new(Arc::clone(&shard.database), shard.id, Arc::new(Commands)).clear().unwrap();
    assert!((0..101).all(|number| shard.get(&numbered(number)).unwrap().is_none()));
}

#[test]
fn a_scan_keeps_its_tables_while_they_are_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    for first in [0, 10, 20] {
        set(&shard, first..first + 10, Some(&[1; 5000]));
        store(&shard);
    }
    let mut scan = shard.range(&Space::Data.range(&KeyRange::all())).map(|pair| pair.unwrap().0);
    assert_eq!(scan.next(), Some(numbered(0)));
    shard.database.lsm.major_compact(u64::MAX, u64::MAX).unwrap();
    shard.database.note_tables();
    assert!(scan.eq((1..30).map(numbered)));
    assert_eq!(fs::read_dir(dir.path().join("tables")).unwrap().count(), 1);
}

#[test]
fn a_batch_is_full_when_its_writes_reach_the_limit_of_one_entry() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, _] = open(dir.path(), ROOMY);
    for key in 0..8_u8 {
        assert!(!machine.is_batch_full());
        write(&mut machine, WriteBatch::new().put([key], vec![0; 1 << 20])).unwrap();
    }
    assert!(machine.is_batch_full());
    commit(&mut machine, 1).unwrap();
    assert!(!machine.is_batch_full());
}

#[test]
fn a_failed_flush_fails_every_shard() {
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, mut other] = open(dir.path(), ROOMY);
    fs::remove_dir(dir.path().join("tables")).unwrap();
    commit(&mut machine, 1).unwrap();
    machine.flush().unwrap_err();
    assert_eq!(machine.durable_index(), LogIndex(0));
    commit(&mut other, 1).unwrap_err();
    other.query(&Query::Get(b"").encode(), &mut BytesMut::new()).unwrap_err();
}

fn until(mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < Duration::from_secs(120));
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_flush_in_the_background_covers_its_index_and_no_later_generation() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let tree = &shard.database;
    let mut machine = <StoreMachine>::new(Arc::clone(tree), shard.id, Arc::new(Commands));
    commit(&mut machine, 1).unwrap();
    assert!(!machine.start_flush(LogIndex(2)) && machine.start_flush(LogIndex(1)));
    assert!(tree.needs_flush(&tree.state()));
    let sealed = tree.seal();
    commit(&mut machine, 2).unwrap();
    assert!(machine.start_flush(LogIndex(1)) && machine.durable_index() == LogIndex(0));
    tree.store(sealed).unwrap();
    assert_eq!(machine.durable_index(), LogIndex(1));
    tree.state().active_bytes = 0; // so that its age cannot matter
    assert!(!tree.needs_flush(&tree.state()));
    tree.state().cannot_flush = true;
    assert!(!machine.start_flush(LogIndex(2)));
}

#[test]
fn a_full_disk_delays_flushes_and_does_not_prevent_closing() {
    static FREE: AtomicU64 = AtomicU64::new(0);
    let free_bytes = |_: &Path| Ok(FREE.load(Ordering::Relaxed));
    let dir = tempfile::tempdir().unwrap();
    let [mut machine, _] =
        open(dir.path(), Options { free_bytes, wait_max: Duration::ZERO, ..ROOMY });
    commit(&mut machine, 1).unwrap();
    let error = machine.flush().unwrap_err();
    assert!(!error.is_damage() && error.to_string().contains("the disk is full"), "{error}");
    FREE.store(u64::MAX, Ordering::Relaxed);
    until(|| machine.durable_index() == LogIndex(1));
    FREE.store(0, Ordering::Relaxed);
    commit(&mut machine, 2).unwrap();
    machine.flush().unwrap_err();
    drop(machine);
    assert_eq!(applied(&mut open(dir.path(), ROOMY)[0]), 1);
}

#[test]
fn an_idle_store_flushes_and_frees_the_space_of_deleted_keys() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(Database::open(dir.path(), ROOMY).unwrap());
    let mut machine = <StoreMachine>::new(Arc::clone(&database), ShardId(0), Arc::new(Commands));
    let keys = || (0..100_u32).map(u32::to_be_bytes);
    let puts = keys().fold(WriteBatch::new(), |batch, key| batch.put(key, [1; 5000]));
    write(&mut machine, puts).unwrap();
    commit(&mut machine, 1).unwrap();
    machine.flush().unwrap();
    assert!(machine.disk_use().shared_bytes > 500_000);
    let view = machine.view().unwrap();
    write(&mut machine, keys().fold(WriteBatch::new(), WriteBatch::delete)).unwrap();
    commit(&mut machine, 2).unwrap();
    // The view keeps the old table, which still counts.
    until(|| database.state().disk_bytes < 5000);
    assert!(machine.disk_use().shared_bytes > 500_000);
    drop(view);
    until(|| machine.durable_index() == LogIndex(2) && machine.disk_use().shared_bytes < 5000);
    until(|| fs::read_dir(dir.path().join("tables")).unwrap().count() == 1);
}
