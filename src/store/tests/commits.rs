//! Tests of what a commit adds to a generation.

use coracle_shard::machine::digests::Digest;

use super::*;
use crate::store::keys::{DataLayout, from_tree, range_in_tree};
use crate::store::shard::ShardKeys;

fn read(pairs: impl Iterator<Item = Result<(Bytes, Bytes), LogicError>>) -> Model {
    pairs.map(Result::unwrap).map(|(key, value)| (key.into(), value.into())).collect()
}

/// Ends the generation, and returns what a crash would then leave.
fn flush(shard: &ShardKeys) -> Model {
    store(shard);
    shard.database.lsm.major_compact(u64::MAX, u64::MAX).unwrap();
    shard.database.note_tables();
    let items = shard.database.range(range_in_tree(shard.id, &Space::Data.range(&KeyRange::all())));
    let live = items.map(Result::unwrap).filter_map(|(key, value)| Some((key, value?)));
    live.map(|(key, value)| (Space::strip(from_tree(&key)).to_vec(), value.to_vec())).collect()
}

#[test]
fn a_generation_has_exactly_the_commits_before_its_end() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
    let shard = shard_without_threads(dir.path());
    let open = || Transaction::new(Reader::new(shard.clone()));
    let (mut keys, mut committed, mut model) = (open(), Model::new(), Model::new());
    for round in 0..600_u32 {
        let before = model.clone();
        keys.begin();
        for _ in 0..random.usize(1..5) {
            let [key, other] = [(); 2].map(|()| random_key(&mut random));
            match [None, Some(0), Some(1), Some(100)][random.usize(..4)] {
                Some(count) => {
                    let value = round.to_be_bytes().repeat(count);
                    keys.put(&key, &value).unwrap();
                    model.insert(key.clone(), value);
                }
                None => {
                    keys.delete(&key).unwrap();
                    model.remove(&key);
                }
            }
            if random.u8(..25) == 0 {
                let scan = random.bool().then(|| keys.scan(&KeyRange::all()));
                assert_eq!(flush(&shard), committed, "round {round}");
                scan.into_iter().for_each(|scan| assert_eq!(read(scan), model));
            }
            for key in [key, other] {
                assert_eq!(keys.get(&key).unwrap().map(Vec::from), model.get(&key).cloned());
            }
        }
        match random.u8(..12) {
            0 => (keys, model) = (open(), committed.clone()),
            1..4 => {
                keys.roll_back();
                model = before;
            }
            4..8 => {
                keys.commit().unwrap();
                committed = model.clone();
            }
            _ => {}
        }
        assert_eq!(read(keys.scan(&KeyRange::all())), model, "round {round}");
    }
}

/// Replicas of different releases compare this.
#[test]
fn the_digest_of_an_entry_has_the_last_value_of_a_key_once_for_each_write() {
    let mut keys = Transaction::new(Reader::new(None));
    keys.put("earlier", "entry").unwrap();
    keys.begin();
    keys.put("a", "old").and(keys.delete("b")).and(keys.put("a", "new")).unwrap();
    let [a, b] = [Digest::of(b"\x01a").and(b"new"), Digest::of(b"\x01b")];
    assert_eq!(keys.digest(), [a, a, b].into_iter().sum());
}

#[test]
fn writes_that_replace_each_other_do_not_end_a_generation() {
    let dir = tempfile::tempdir().unwrap();
    let tree = Arc::new(Database::without_threads(dir.path(), TINY).unwrap());
    let shard = ShardKeys::new(Arc::clone(&tree), ShardId(0));
    let same = || (0..TINY.generation_bytes()).map(|_| ("key", Some("value")));
    // The second would wait for ever if the first still held its room.
    for _ in 0..2 {
        shard.write(same().collect()).unwrap();
    }
    assert!(!tree.is_full(&tree.state()));
}

#[test]
fn a_scan_passes_through_the_tables_of_each_buffer_in_order() {
    let (dir, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
    let shard = shard_without_threads(dir.path());
    let reader = Reader::new(shard.clone()).with_layout(DataLayout::NamedTables);
    let (mut keys, mut model, mut sealed) = (Transaction::new(reader), Model::new(), None);
    for round in 0..300_u32 {
        let key = random_key(&mut random);
        keys.put(&key, round.to_be_bytes()).unwrap();
        keys.commit().unwrap();
        model.insert(key, round.to_be_bytes().into());
        if round % 60 == 59 {
            if let Some(sealed) = sealed {
                shard.database.store(sealed).unwrap();
            }
            sealed = Some(shard.database.seal());
        }
        let [start, end] = [(); 2].map(|()| random_key(&mut random));
        let range = KeyRange::all().at_or_after(start).before(end);
        let expected = Vec::from_iter(model.clone().into_iter().filter(|it| range.contains(&it.0)));
        let owned =
            |pair: Result<(Bytes, Bytes), _>| pair.map(|(k, v)| (k.into(), v.into())).unwrap();
        assert_eq!(Vec::from_iter(keys.scan(&range).map(owned)), expected);
        assert!(keys.scan_rev(&range).map(owned).eq(expected.into_iter().rev()));
    }
}
