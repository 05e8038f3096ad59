//! Tests of the trees of a node: their number, moving shards between them, and damage.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::durable::NodeFacts;

const SHARDS: u32 = 6;

fn facts(cores: u16, has_peers: bool) -> NodeFacts {
    let (has_peers, is_upgraded) = (Arc::new(move || has_peers), Arc::new(|| true));
    NodeFacts { cores, fixed_shards: SHARDS, has_peers, is_upgraded }
}

fn node(dir: &Path, node: NodeFacts) -> Arc<Trees> {
    Trees::new(dir, node, None, 1)
}

fn machine(trees: &Arc<Trees>, shard: u32) -> Result<StoreMachine, MachineError> {
    <StoreMachine>::open(
        Home { trees: trees.clone(), memory_mib: None },
        ShardId(shard),
        Arc::new(Commands),
    )
}

fn machines(trees: &Arc<Trees>) -> Vec<StoreMachine> {
    (0..SHARDS).map(|shard| machine(trees, shard).unwrap()).collect()
}

fn model(shard: u8) -> Model {
    (0..30).map(|key| (vec![key], vec![shard; 5000])).collect()
}

fn fill(mut machines: Vec<StoreMachine>) {
    for (shard, machine) in (0..).zip(&mut machines) {
        machine.clear().unwrap();
        let puts = model(shard).into_iter().fold(WriteBatch::new(), |all, (k, v)| all.put(k, v));
        write(machine, puts).unwrap();
        commit(machine, 9).unwrap();
    }
    machines.iter_mut().for_each(|machine| machine.flush().unwrap());
}

/// Returns which shards are whole. The others must be empty.
fn whole(trees: &Arc<Trees>) -> Vec<bool> {
    let is_whole = |(shard, mut machine)| {
        let state = (applied(&mut machine), contents(&machine));
        assert!(state == (9, model(shard)) || state == (0, Model::new()), "shard {shard}");
        state.0 == 9
    };
    (0..).zip(machines(trees)).map(is_whole).collect()
}

fn with_tables(dir: &Path) -> Vec<u16> {
    let path = |number| dir.join("state").join(files::name(number));
    (0..8).filter(|number| !files::is_empty(&path(*number)).unwrap()).collect()
}

#[test]
fn shards_follow_their_cores() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, false))));
    for cores in [3, 2, 2, 1] {
        assert_eq!(whole(&node(dir.path(), facts(cores, false))), [true; 6]);
        assert_eq!(with_tables(dir.path()), Vec::from_iter(0..cores));
    }
    assert_eq!(fs::read_dir(dir.path().join("state")).unwrap().count(), 1);
}

#[test]
fn cores_share_a_tree_while_an_older_release_may_open_it() {
    for (has_old_peers, trees) in [(true, &[0][..]), (false, &[0, 1])] {
        let (dir, flag) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(false)));
        let seen = flag.clone();
        let facts = NodeFacts {
            is_upgraded: Arc::new(move || seen.load(Ordering::SeqCst)),
            ..facts(2, true)
        };
        let first = node(dir.path(), facts.clone());
        let empty = machines(&first);
        flag.store(!has_old_peers, Ordering::SeqCst);
        fill(empty);
        let (tree, count) = (first.of(ShardId(0), None).unwrap().tree, trees.len());
        assert_eq!(tree.options.memory_bytes, (1 << 20) / count as u64);
        drop((first, tree));
        assert_eq!(with_tables(dir.path()), trees);
        assert_eq!(whole(&node(dir.path(), facts)), [true; 6]);
        assert_eq!(with_tables(dir.path()), trees);
    }
}

/// Leaves shard 5 as a crash does: some keys have moved, and some are in both trees.
fn interrupted() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, false))));
    let root = dir.path().join("state");
    fs::create_dir(root.join("store.1")).unwrap();
    fs::write(root.join("store.moving"), [2, 0]).unwrap();
    let open = |name| Arc::new(Database::without_threads(&root.join(name), ROOMY).unwrap());
    let [from, to] = ["store", "store.1"].map(|name| shard::ShardKeys::new(open(name), ShardId(5)));
    let pairs = Vec::from_iter(from.range(&([0].into()..[9].into())).take(20).map(Result::unwrap));
    from.write(pairs[..10].iter().map(|(key, _)| (key.clone(), None)).collect()).unwrap();
    to.write(pairs.into_iter().map(|(key, value)| (key, Some(value))).collect()).unwrap();
    [from, to].iter().for_each(store);
    dir
}

#[test]
fn an_interrupted_move_is_finished_with_any_number_of_cores() {
    for cores in 1..=3 {
        assert_eq!(whole(&node(interrupted().path(), facts(cores, false))), [true; 6]);
    }
}

#[test]
fn a_part_of_a_shard_is_never_taken_for_all_of_it() {
    for lost in ["store", "store.1/current", "store.moving"] {
        let dir = interrupted();
        fs::rename(dir.path().join("state").join(lost), dir.path().join("lost")).unwrap();
        for _ in 0..2 {
            assert!(machine(&node(dir.path(), facts(2, false)), 5).err().unwrap().is_damage());
        }
        assert_eq!(whole(&node(dir.path(), facts(2, true))), [false; 6], "{lost}");
    }
}

#[test]
fn damage_empties_the_shards_that_found_it_once_their_neighbours_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let trees = node(dir.path(), facts(2, true));
    fill(machines(&trees));
    [0, 4].into_iter().for_each(|shard| trees.set_only_copy(ShardId(shard), true));
    let mut neighbour = machine(&trees, 4).unwrap();
    [0, 3, 5].map(ShardId).into_iter().for_each(|shard| trees.mark_damaged(shard));
    neighbour.check().unwrap();
    assert!(!trees.can_resume(ShardId(5)));
    assert!(machine(&trees, 5).err().unwrap().is_damage());
    assert!(commit(&mut neighbour, 10).unwrap_err().is_damage());
    trees.mark_damaged(ShardId(4));
    assert!(!trees.can_resume(ShardId(4)));
    drop(neighbour);
    // The repair goes on even if the damaged shard gets no second permit.
    assert!(trees.can_resume(ShardId(4)));
    // Neither a new shard nor a deleted one decides that for the others.
    let new = (1..).map(|nth| ShardId(ShardId::CATALOG.0 + nth)).find(|it| trees.home(*it, 2) == 1);
    assert!(machine(&trees, new.unwrap().0).err().unwrap().is_damage());
    assert!(trees.remove(new.as_slice()).unwrap_err().is_damage());
    assert_eq!(whole(&trees), [true, true, true, false, true, false]);
    assert!(trees.can_resume(ShardId(4)));
}

/// Damages a value of `shard` in each table.
fn damage_values(dir: &Path, shard: u8) {
    let trees = with_tables(dir).into_iter().map(|it| dir.join("state").join(files::name(it)));
    for table in trees.flat_map(|tree| fs::read_dir(tree.join("tables")).unwrap()) {
        let path = table.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(5000).position(|value| value == [shard; 5000]) {
            bytes[at + 100] ^= 1;
            fs::write(path, bytes).unwrap();
        }
    }
}

#[test]
fn a_tree_stays_in_place_if_a_copy_would_lack_an_only_copy() {
    for is_marked in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let trees = node(dir.path(), facts(1, true));
        fill(machines(&trees));
        trees.mark_damaged(ShardId(5));
        if is_marked {
            trees.mark_damaged(ShardId(2));
        }
        drop(trees);
        if !is_marked {
            damage_values(dir.path(), 2);
        }
        let trees = node(dir.path(), facts(1, true));
        trees.set_only_copy(ShardId(2), true);
        assert_eq!(contents(&machine(&trees, 5).unwrap()), model(5));
        assert!(!dir.path().join("state/store.damaged").exists());
        // The other shards are not paused again for the same result.
        let neighbour = machine(&trees, 0).unwrap();
        assert!(!trees.can_resume(ShardId(5)));
        let error = machine(&trees, 5).err().unwrap().to_string();
        assert!(error.ends_with("would lose the only replica of shard 2"), "{error}");
        neighbour.check().unwrap();
        trees.set_only_copy(ShardId(2), false);
        drop(neighbour);
        assert_eq!(contents(&machine(&trees, 5).unwrap()), Model::new());
    }
}

#[test]
fn deleting_a_damaged_shard_repairs_its_tree() {
    for has_peers in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        fill(machines(&node(dir.path(), facts(1, has_peers))));
        damage_values(dir.path(), 2);
        let trees = node(dir.path(), facts(1, has_peers));
        let neighbour = machine(&trees, 0).unwrap();
        (0..2).for_each(|_| assert!(trees.remove(&[ShardId(2)]).unwrap_err().is_damage()));
        assert!(neighbour.check().unwrap_err().is_damage());
        drop(neighbour);
        trees.remove(&[ShardId(2)]).unwrap();
        assert_eq!(whole(&trees), [true, true, false, true, true, true]);
    }
}

#[test]
fn a_single_node_whose_compaction_has_found_damage_continues_once_that_shard_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let trees = node(dir.path(), facts(1, false));
    fill(machines(&trees));
    damage_values(dir.path(), 2);
    let tables = trees.of(ShardId(0), None).unwrap().tree.tables();
    assert_eq!(rescue::unreadable(&tables, || true), [ShardId(2)]);
    drop(tables);
    fail_compaction(&trees);
    assert!(!trees.can_resume(ShardId(0)));
    trees.remove(&[ShardId(2)]).unwrap();
    assert!(trees.can_resume(ShardId(0)));
    assert_eq!(whole(&trees), [true, true, false, true, true, true]);
}

#[test]
fn a_tree_is_reopened_after_a_shortage_and_an_io_error_takes_a_restart() {
    for code in [libc::EMFILE, libc::ENOSPC, libc::EIO] {
        let dir = tempfile::tempdir().unwrap();
        let mut trees = node(dir.path(), facts(1, false));
        fill(machines(&trees));
        let tree = trees.of(ShardId(0), None).unwrap().tree;
        let update = tree.gate.update(|| {
            let next = tree.lsm.current_version().id() + 1;
            fs::write(tree.path.join(format!("v{next}")), "half a list")?;
            Err(std::io::Error::from_raw_os_error(code).into())
        });
        update.unwrap_err();
        drop(tree);
        if code == libc::EIO {
            assert!((0..2).all(|shard| machine(&trees, shard).is_err()), "error {code}");
            drop(trees);
            trees = node(dir.path(), facts(1, false));
        }
        assert_eq!(whole(&trees), [true; 6], "error {code}");
    }
}

#[test]
fn the_number_of_trees_stays_while_an_only_copy_is_damaged() {
    for (before, after, has_peers) in [(1, 2, false), (3, 2, true)] {
        let dir = tempfile::tempdir().unwrap();
        fill(machines(&node(dir.path(), facts(before, has_peers))));
        damage_values(dir.path(), 5);
        let trees = node(dir.path(), facts(after, has_peers));
        trees.set_only_copy(ShardId(5), true);
        assert_eq!(contents(&machine(&trees, 3).unwrap()), model(3));
        assert_eq!(with_tables(dir.path()), Vec::from_iter(0..before));
        assert!(trees.remove(&[ShardId(5)]).unwrap_err().is_damage());
        trees.remove(&[ShardId(5)]).unwrap();
        drop(trees);
        assert_eq!(whole(&node(dir.path(), facts(after, has_peers)))[..4], [true; 4]);
        assert_eq!(with_tables(dir.path()), [0, 1]);
    }
}

fn fail_compaction(trees: &Trees) {
    let tree = trees.of(ShardId(0), None).unwrap().tree;
    tree.fail(StorageError::damaged(&tree.path, "a block has a wrong checksum"));
}

#[test]
fn only_a_restart_rebuilds_all_shards_if_there_is_no_room_for_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, true))));
    for is_restart in [false, true] {
        let trees = node(dir.path(), facts(1, true));
        trees.free_bytes.set(|_| Ok(0)).unwrap();
        if !is_restart {
            fail_compaction(&trees);
        }
        assert_eq!(whole(&trees), [!is_restart; 6]);
    }
}

#[test]
fn a_running_node_keeps_its_intact_shards_until_there_is_room_to_copy_them() {
    static FREE: AtomicU64 = AtomicU64::new(1 << 40);
    let dir = tempfile::tempdir().unwrap();
    let trees = node(dir.path(), facts(1, true));
    trees.free_bytes.set(|_| Ok(FREE.load(Ordering::SeqCst))).unwrap();
    fill(machines(&trees));
    FREE.store(0, Ordering::SeqCst);
    trees.mark_damaged(ShardId(5));
    let error = machine(&trees, 5).err().unwrap().to_string();
    assert!(error.ends_with("MiB of free disk space"), "{error}");
    assert_eq!(contents(&machine(&trees, 0).unwrap()), model(0));
    FREE.store(1 << 40, Ordering::SeqCst);
    machine(&trees, 5).unwrap();
    assert_eq!(whole(&trees), [true, true, true, true, true, false]);
}

#[test]
fn a_bad_block_in_an_only_copy_does_not_keep_the_other_shards_from_starting() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(2, false))));
    damage_values(dir.path(), 0);
    for cores in [2, 1] {
        let trees = node(dir.path(), facts(cores, false));
        for shard in [2, 5] {
            assert_eq!(contents(&machine(&trees, shard).unwrap()), model(shard as u8));
        }
        assert!(machine(&trees, 0).unwrap().records().unwrap_err().is_damage());
        assert_eq!(with_tables(dir.path()), [0, 1], "no shard moves into the damaged tree");
    }
}

#[test]
fn an_io_error_in_a_compaction_is_damage_only_if_a_table_cannot_be_read() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, true))));
    let tree = Database::without_threads(&dir.path().join("state/store"), ROOMY).unwrap();
    let diagnose =
        || integrity::diagnose(&tree.path, std::io::Error::from_raw_os_error(libc::EIO).into());
    assert!(!diagnose().can_heal());
    // Nothing is mapped at the start of this file, so a read fails like that of a bad sector.
    let table = tree.tables().iter().next().unwrap().path.clone();
    fs::remove_file(&*table).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", &*table).unwrap();
    assert!(diagnose().is_damage());
}

#[test]
fn a_damaged_block_at_a_start_empties_only_its_shard() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(2, true))));
    damage_values(dir.path(), 0);
    for _start in 0..2 {
        assert_eq!(whole(&node(dir.path(), facts(2, true))), [false, true, true, true, true, true]);
    }
}

#[test]
fn damage_in_a_shard_that_must_move_empties_only_that_shard() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, true))));
    // The search for shards does not read this far into one.
    let mut moving = machine(&node(dir.path(), facts(1, true)), 4).unwrap();
    let puts = (40..50).fold(WriteBatch::new(), |all, key| all.put([key], [key; 5000]));
    write(&mut moving, puts).unwrap();
    commit(&mut moving, 10).unwrap();
    moving.flush().unwrap();
    drop(moving);
    damage_values(dir.path(), 45);
    assert_eq!(whole(&node(dir.path(), facts(2, true))), [true, true, true, true, false, true]);
}

#[test]
fn an_only_copy_that_has_not_moved_to_its_tree_yet_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(
        dir.path(),
        NodeFacts { is_upgraded: Arc::new(|| false), ..facts(2, true) },
    )));
    fs::remove_file(dir.path().join("state/store/current")).unwrap();
    let trees = node(dir.path(), facts(2, true));
    trees.set_only_copy(ShardId(5), true);
    let error = machine(&trees, 5).err().unwrap();
    assert!(error.is_damage() && error.to_string().contains("only replica of shard 5"), "{error}");
    assert_eq!(with_tables(dir.path()), [0]);
}

#[test]
fn a_repair_needs_room_only_for_the_tables_that_a_lost_shard_shares() {
    let dir = tempfile::tempdir().unwrap();
    fill(machines(&node(dir.path(), facts(1, true))));
    let root = dir.path().join("state");
    let tree = shard_without_threads(&root.join("store")).database;
    let shards = [1, 3].map(|id| shard::ShardKeys::new(Arc::clone(&tree), ShardId(id)));
    shards.iter().for_each(|shard| set(shard, 0..1, Some(b"deleted")));
    store(&shards[0]);
    tree.update_list(|lsm| lsm.major_compact(20_000, u64::MAX)).unwrap();
    // The table with these tombstones spans the lost shard.
    shards.iter().for_each(|shard| set(shard, 0..1, None));
    store(&shards[0]);
    let (tables, last) =
        (tree.tables().iter().count(), tree.tables().iter().last().cloned().unwrap());
    // No scan reads a filter.
    let filter = *last.regions.filter.unwrap().offset() + 10;
    fs::File::options()
        .write(true)
        .open(&*last.path)
        .unwrap()
        .write_all_at(b"bad", filter)
        .unwrap();
    drop((shards, last, tree));
    damage_values(dir.path(), 2);

    let trees = node(dir.path(), facts(1, true));
    trees.free_bytes.set(|_| Ok(limits::ROOM_MARGIN_BYTES + 150_000)).unwrap();
    machine(&trees, 2).unwrap();
    trees.mark_damaged(ShardId(2));
    machine(&trees, 2).unwrap();
    assert_eq!(whole(&trees), [true, true, false, true, true, true]);
    // This comes before the check, which would repair a damaged filter.
    let tree = trees.of(ShardId(5), None).unwrap().tree;
    for table in tree.tables().iter() {
        let found = table_list::checksum_of(fs::File::open(&*table.path).unwrap()).unwrap();
        assert_eq!(found, table.checksum().into_u128(), "table {}", table.id());
    }
    let (files, mut cursor) =
        (machine(&trees, 5).unwrap().stored_files().unwrap(), Default::default());
    while files.check(&mut cursor).unwrap() {}
    assert!(fs::read_dir(root.join("store.damaged/tables")).unwrap().count() < tables / 2);
}

/// Flips a bit near the end of a file.
fn damage_end(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let (file, at) = (fs::File::options().write(true).open(path).unwrap(), bytes.len() - 10);
    file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

#[test]
fn a_tree_that_cannot_be_opened_again_loses_only_its_marked_shard() {
    for (is_in_list, has_only_copy) in [(false, false), (false, true), (true, false)] {
        let dir = tempfile::tempdir().unwrap();
        let trees = node(dir.path(), facts(1, true));
        fill(machines(&trees));
        trees.set_only_copy(ShardId(0), has_only_copy);
        let tree = trees.of(ShardId(0), None).unwrap().tree;
        let paused = tree.pause_compactions();
        match is_in_list {
            true => damage_end(&tree.path.join("current")),
            false => tree.tables().iter().for_each(|table| damage_end(&table.path)),
        }
        drop(paused);
        drop(tree);
        trees.mark_damaged(ShardId(5));
        machine(&trees, 5).unwrap();
        assert_eq!(whole(&trees), [true, true, true, true, true, false]);
    }
}

#[test]
fn a_check_replaces_a_damaged_list_of_tables() {
    let dir = tempfile::tempdir().unwrap();
    let trees = node(dir.path(), facts(1, false));
    fill(machines(&trees));
    damage_end(&dir.path().join("state/store/current"));
    let (files, mut cursor) =
        (machine(&trees, 0).unwrap().stored_files().unwrap(), Default::default());
    while files.check(&mut cursor).unwrap() {}
    drop((files, trees));
    assert_eq!(whole(&node(dir.path(), facts(1, false))), [true; 6]);
}
