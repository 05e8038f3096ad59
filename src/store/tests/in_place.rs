//! Tests of the writes that change a shard's buffer before their commit.

use super::*;
use crate::store::keys::{from_tree, range_in_tree};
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
                keys.commit(|writes| shard.write(writes)).unwrap();
                committed = model.clone();
            }
            _ => {}
        }
        assert_eq!(read(keys.scan(&KeyRange::all())), model, "round {round}");
    }
}

#[test]
fn writes_in_place_have_the_same_digest_and_count_as_memory() {
    let dir = tempfile::tempdir().unwrap();
    let shard = shard_without_threads(dir.path());
    let mut keys = Transaction::new(Reader::new(shard.clone()));
    let [pending, in_place] = [1, 2].map(|round| {
        keys.get("the first read turns the buffer into a map").unwrap();
        keys.put([round], vec![0; 1 << 20]).unwrap();
        keys.begin();
        keys.put("a", "old").and(keys.delete("b")).and(keys.put("a", "new")).unwrap();
        let digest = keys.digest();
        keys.commit(|writes| {
            assert_eq!(writes.is_empty(), round == 2);
            shard.write(writes)
        })
        .unwrap();
        assert_eq!(shard.database.state().active_bytes >> 20, u64::from(round));
        digest
    });
    assert_eq!(pending, in_place);
}
