//! Tests of loading a large state straight into tables.

use lsm_tree::Slice;

use super::*;
use crate::store::bulk::{finish_placing, note_placing};
use crate::store::limits::LOAD_BATCH_BYTES;
use crate::store::loader::Loader;
use crate::store::shard::ShardKeys;
use crate::store::tables::LAST_LEVEL;

const SMALL: Options = Options { memory_bytes: 256 << 10, ..TINY };

fn files(path: &Path) -> usize {
    fs::read_dir(path.join("tables")).unwrap().count()
}

#[test]
fn loads_among_writes_compactions_and_restarts_match_a_model() {
    let (dir, seed) = (tempfile::tempdir().unwrap(), fastrand::u64(..));
    let mut random = fastrand::Rng::with_seed(seed);
    let mut models: [BTreeMap<Slice, Slice>; 4] = Default::default();
    let (mut database, mut placed) = (Arc::new(Database::open(dir.path(), SMALL).unwrap()), 0);
    for round in 0..40_u8 {
        let id = random.usize(..models.len());
        let (shard, model) =
            (ShardKeys::new(database.clone(), ShardId(id as u32)), &mut models[id]);
        let numbers = (random.u32(..20)..random.u32(20..200)).step_by(random.usize(1..4));
        let items = Vec::from_iter(numbers.map(|it| (numbered(it), Some([round; 1500].into()))));
        if random.u8(..3) == 0 {
            shard.write(items.iter().cloned().collect()).unwrap();
        } else {
            <StoreMachine>::new(database.clone(), shard.id, Arc::new(Commands)).clear().unwrap();
            model.clear();
            // This scan records the deleted keys as a gap.
            assert_eq!(shard.range(&keys::contents()).count(), 0);
            let mut loader = Loader::start(&shard).unwrap().unwrap();
            items.chunks(50).for_each(|chunk| loader.add(chunk.to_vec()).unwrap());
            loader.finish().unwrap();
            let first = keys::in_tree(shard.id, &items[0].0);
            placed += database
                .tables()
                .level(LAST_LEVEL)
                .filter(|it| *tables::first_key(it) == first)
                .count();
        }
        model.extend(items.into_iter().map(|(key, value)| (key, value.unwrap())));
        database.flush(database.last_generation(shard.id)).unwrap();
        for (id, model) in (0..).map(ShardId).zip(&models) {
            let shard = ShardKeys::new(database.clone(), id);
            assert!(
                shard.range(&keys::contents()).map(Result::unwrap).eq(model.clone()),
                "seed {seed}"
            );
            let streamed = database.tables().range(&keys::range_in_tree(id, &keys::contents()));
            assert!(
                streamed.map(|pair| pair.unwrap().1).eq(model.values().cloned()),
                "seed {seed}"
            );
            let is_right =
                |key: lsm_tree::Slice| shard.get(&key).unwrap().as_ref() == model.get(&key);
            assert!((0..200).map(numbered).all(is_right), "seed {seed}");
        }
        let step = if random.bool() { levels::balance } else { levels::drain };
        while step(&database).unwrap() == levels::Step::Taken {}
        if random.u8(..8) == 0 {
            drop((shard, database));
            database = Arc::new(Database::open(dir.path(), SMALL).unwrap());
        }
    }
    assert!(placed > 0, "seed {seed}");
}

#[test]
fn a_loaded_key_below_an_older_tombstone_stays_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let shard =
        ShardKeys::new(Arc::new(Database::without_threads(dir.path(), SMALL).unwrap()), ShardId(0));
    let delete = |numbers| {
        set(&shard, numbers, None);
        store(&shard);
    };
    delete(0..30);
    let mut loader = Loader::start(&shard).unwrap().unwrap();
    loader.add((0..30).map(|it| (numbered(it), Some([1; 1500].into()))).collect()).unwrap();
    loader.finish().unwrap();
    delete(7..8);
    let newest = tables::span(shard.database.tables().iter().next().unwrap());
    let tombstone =
        shard.database.tables().find(&keys::in_tree(shard.id, &numbered(7))).unwrap().unwrap();
    let older =
        shard.database.tables().select(&newest, |it| it.get_highest_seqno() < tombstone.key.seqno);
    assert_eq!(older.level(LAST_LEVEL).count(), 1);
    let own = shard.database.tables().filter(|it| it.get_highest_seqno() == tombstone.key.seqno);
    assert!(survey::needed_items(&own, &newest, &older).any(|it| it.unwrap().is_tombstone()));
}

#[test]
fn a_large_state_skips_the_buffers_and_leaves_no_files_if_it_is_abandoned() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [[mut from, _], [mut to, _]] = dirs.each_ref().map(|dir| open(dir.path(), SMALL));
    write(&mut from, (0..200).fold(WriteBatch::new(), |all, it| all.put([it], [it; 4000])))
        .unwrap();
    commit(&mut from, 1).unwrap();
    let view = from.view().unwrap();
    copy(&*view, &mut to, LOAD_BATCH_BYTES);
    to.clear().unwrap();
    assert_eq!(files(dirs[1].path()), 0);
    copy(&*view, &mut to, LOAD_BATCH_BYTES);
    commit(&mut to, 1).unwrap();
    assert_eq!(to.view().unwrap().digest().unwrap(), view.digest().unwrap());
    drop(to);
    let tables = Database::without_threads(dirs[1].path(), SMALL).unwrap().tables();
    assert!(tables.level_bytes(LAST_LEVEL) > 800_000, "{}", tables.level_bytes(LAST_LEVEL));
}

#[test]
fn chunks_out_of_order_and_a_full_disk_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let full = Database::open(dir.path(), Options { free_bytes: |_| Ok(0), ..SMALL }).unwrap();
    let mut loader = Loader::start(&ShardKeys::new(Arc::new(full), ShardId(0))).unwrap().unwrap();
    let mut add = |number| loader.add(vec![(numbered(number), Some([1].into()))]);
    add(2).unwrap();
    assert!(add(2).unwrap_err().to_string().contains("not in order"));
    assert!(loader.finish().unwrap_err().to_string().contains("disk is full"));
}

#[test]
fn a_start_moves_level_0_down_only_if_a_load_was_being_placed() {
    for is_listed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let database = Arc::new(Database::without_threads(dir.path(), SMALL).unwrap());
        let shard = ShardKeys::new(database, ShardId(0));
        shard.write([(numbered(1), Some([1].into()))].into_iter().collect()).unwrap();
        store(&shard);
        let placed =
            Vec::from_iter(shard.database.tables().level(0).filter(|_| is_listed).cloned());
        note_placing(&shard.database, &placed).unwrap();
        drop((shard, placed));
        let database = Database::without_threads(dir.path(), SMALL).unwrap();
        finish_placing(&database).unwrap();
        assert_eq!(database.tables().level(LAST_LEVEL).count(), usize::from(is_listed));
        assert!(!dir.path().join("placing").exists());
    }
}
