//! Tests of how damage to one shard affects the others in its tree, and its other replicas.

use std::fs;
use std::path::{Path, PathBuf};

use coracle::membership::Change;
use coracle::shards::ShardSpec;
use coracle::store::KeyRange;
use coracle::{App, Config, Consistency, Node, Shard, ShardId, Store};
use coracle_engine::core::MachineIssue;
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, quick_elections, short_log, until};
use crate::support::snapshots::try_to_damage;
use crate::support::wait::{self, SOON};

const VALUE: [u8; 5000] = [b'v'; 5000];

/// Returns the files in `dir` that contain [`VALUE`], each with its position.
fn with_value(dir: &Path) -> Vec<(PathBuf, u64)> {
    let find = |file: fs::DirEntry| {
        let at = fs::read(file.path()).ok()?.windows(VALUE.len()).position(|it| it == VALUE)?;
        Some((file.path(), at as u64))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(find).collect()
}

/// Returns the shards that a node serves although it has found damage in them.
fn unreadable(cluster: &Cluster, at: usize) -> Vec<ShardId> {
    let issues = block_on(cluster.node(at).metrics()).into_iter().flat_map(|it| it.machine_issues);
    let shard = |issue| match issue {
        MachineIssue::Unreadable { shard, .. } => Some(shard),
        _ => None,
    };
    issues.filter_map(shard).collect()
}

#[test]
fn a_block_of_two_shards_is_repaired_only_once_both_may_be_rebuilt() {
    let app = App::new().fixed("store", Store::new(), 2);
    let mut cluster = Cluster::new(3, 2).with(quick_elections).with(short_log);
    let client = cluster.start_all(|config| Node::for_app(config, &app).scrub_mib_per_s(0));
    let [first, pair] = [0, 1].map(|id| client.shard::<Store>(ShardId(id)).wait().unwrap());
    let (third, state) = (cluster.configs[2].id, cluster.configs[0].data_dir.join("state"));
    cluster.reconfigure(pair.id(), Change::Remove(third));
    // Small writes share a block if they are flushed together.
    let (file, offset) = until("a table with both shards", || {
        first.put("key", "AAAAAAAA").wait().ok()?;
        pair.put("key", "BBBBBBBB").wait().ok()?;
        cluster.node(0).snapshot(pair.id()).wait().ok()?;
        fs::read_dir(state.join("store/tables")).ok()?.flatten().find_map(|file| {
            let bytes = fs::read(file.path()).ok()?;
            let find = |byte| bytes.windows(8).position(|it| it == [byte; 8]);
            Some((file.path(), find(b'B').and(find(b'A'))? as u64))
        })
    });
    try_to_damage(&file, offset).unwrap();
    until("a check", || first.verify().wait().ok());
    until("both findings", || (unreadable(&cluster, 0).len() == 2).then_some(()));
    // A wrong permit would be used within this time.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert!(!state.join("store.rebuild").exists() && !state.join("store.damaged").exists());
    cluster.reconfigure(pair.id(), Change::AddLearner(third));
    cluster.reconfigure(pair.id(), Change::AddVoter(third));
    until("the repair", || state.join("store.damaged").exists().then_some(()));
}

#[test]
fn a_shard_that_has_gained_replicas_heals_beside_an_only_copy() {
    let app = App::new().kind("store", Store::new());
    let program = |config: Config| Node::for_app(config, &app);
    let mut cluster = Cluster::new(3, 1).with(quick_elections).with(short_log);
    let client = cluster.start_all(program);
    let mut created = (0..).map(|nth| -> Shard<Store> {
        client.create(format!("s{nth}"), ShardSpec::new("store").replicas(1)).wait().unwrap()
    });
    let alone = created.next().unwrap();
    let at = cluster.leader(alone.id());
    let grown = created.take(20).find(|it| cluster.leader(it.id()) == at).unwrap();
    for other in [1, 2].map(|step| cluster.configs[(at + step) % 3].id) {
        cluster.reconfigure(grown.id(), Change::AddLearner(other));
        cluster.reconfigure(grown.id(), Change::AddVoter(other));
    }
    let start = grown.watch(KeyRange::all()).wait().unwrap().position();
    // These keep the value out of the blocks that opening a shard reads.
    for key in ["a", "b", "y", "z"] {
        grown.put(key, [0; 10_000]).wait().unwrap();
    }
    grown.put("key", VALUE).wait().unwrap();
    grown.put("last", "").wait().unwrap();
    let local = |cluster: &Cluster| {
        let client = cluster.node(at).client().connect().wait().unwrap();
        client.shard::<Store>(grown.id()).wait().unwrap().with_consistency(Consistency::Stale)
    };
    // Entries after the snapshot would be replayed, and then be read from memory.
    until("the last write", || local(&cluster).get("last").wait().ok()?);
    let state = cluster.configs[at].data_dir.join("state");

    for (dir, is_shared) in
        [(format!("events-{}", grown.id()), false), ("store/tables".into(), true)]
    {
        alone.put("flushed", &dir).wait().unwrap();
        until("the value to be stored", || {
            [&alone, &grown]
                .iter()
                .try_for_each(|it| cluster.node(at).snapshot(it.id()).wait().map(drop))
                .ok()?;
            with_value(&state.join(&dir)).pop()
        });
        // A restart empties the caches.
        cluster.stop(at);
        for (file, offset) in with_value(&state.join(&dir)) {
            try_to_damage(&file, offset + 100).unwrap();
        }
        cluster.start(at, program);
        alone.put("buffered", &dir).wait().unwrap();
        wait::until(&format!("the repair of {dir}"), SOON, || {
            // A client that this node refuses while it starts keeps reading from another one.
            let local = local(&cluster);
            let value = local.get("key").wait().map_err(|it| it.to_string())?;
            value.filter(|value| value[..] == VALUE).ok_or("the key is missing")?;
            let mut watch =
                local.resume_watch(start.clone()).wait().map_err(|it| it.to_string())?;
            while watch.blocking().next().unwrap().map_err(|it| it.to_string())?.key != "key" {}
            cluster.node(at).snapshot(grown.id()).wait().map_err(|it| it.to_string())?;
            with_value(&state.join(&dir)).pop().ok_or("the files lack the value".to_owned())
        });
        assert_eq!(state.join("store.damaged").exists(), is_shared);
        assert!(!state.join(format!("keys-{}.rebuild", grown.id())).exists());
        for key in ["flushed", "buffered"] {
            assert_eq!(until("the only copy", || alone.get(key).wait().ok()).unwrap(), dir);
        }
    }
}

#[test]
fn two_voters_keep_serving_with_a_damaged_one_which_heals_once_there_is_a_third() {
    let app = App::new().kind("store", Store::new());
    let mut cluster = Cluster::new(3, 1).with(quick_elections).with(short_log);
    let client = cluster.start_all(|config| Node::for_app(config, &app));
    let shard: Shard<Store> =
        client.create("pair", ShardSpec::new("store").replicas(1)).wait().unwrap();
    let (id, at) = (shard.id(), cluster.leader(shard.id()));
    let add_voter = |step: usize| {
        let node = cluster.configs[(at + step) % 3].id;
        cluster.reconfigure(id, Change::AddLearner(node));
        cluster.reconfigure(id, Change::AddVoter(node));
    };
    add_voter(1);
    for key in ["a", "b", "y", "z"] {
        shard.put(key, [0; 10_000]).wait().unwrap();
    }
    shard.put("key", VALUE).wait().unwrap();
    let tables = cluster.configs[at].data_dir.join("state/store/tables");
    let stored = || cluster.node(at).snapshot(id).wait().ok().and(with_value(&tables).pop());
    let (file, offset) = until("the value to be stored", stored);
    try_to_damage(&file, offset + 100).unwrap();
    let local = cluster.node(at).client().connect().wait().unwrap();
    let local = local.shard::<Store>(id).wait().unwrap().with_consistency(Consistency::Stale);
    until("the damage to be found", || {
        drop(local.get("key").wait());
        let mut shards = block_on(cluster.node(at).status()).into_iter().flat_map(|it| it.shards);
        shards.find(|it| it.shard == id)?.halted
    });
    until("a write", || shard.put("later", "").wait().ok());
    assert_eq!(shard.get("key").wait().unwrap().unwrap()[..], VALUE);
    add_voter(2);
    until("the repair", stored);
}

#[test]
fn a_removed_replica_is_freed_only_if_the_last_one_has_no_damage() {
    let app = App::new().kind("store", Store::new());
    let program = |config: Config| Node::for_app(config, &app);
    let mut cluster = Cluster::new(2, 1).with(quick_elections).with(short_log);
    let client = cluster.start_all(program);
    let [intact, damaged] = ["intact", "damaged"].map(|name| {
        let shard: Shard<Store> =
            client.create(name, ShardSpec::new("store").replicas(2)).wait().unwrap();
        drop(shard.watch(KeyRange::all()).wait().unwrap());
        shard.put("key", VALUE).wait().unwrap();
        shard.put("last", [0; 100_000]).wait().unwrap();
        shard.id()
    });
    let roots = [0, 1].map(|at| cluster.configs[at].data_dir.join("state"));
    let stored = |at: usize, id| with_value(&roots[at].join(format!("events-{id}"))).pop();
    for (at, id) in [(0, damaged), (1, damaged), (1, intact)] {
        until("the value to be stored", || {
            cluster.node(at).snapshot(id).wait().ok().and(stored(at, id))
        });
    }
    let (file, offset) = stored(0, damaged).unwrap();
    try_to_damage(&file, offset + 100).unwrap();

    cluster.reconfigure(damaged, Change::Remove(cluster.configs[1].id));
    until("the damage to be found", || (unreadable(&cluster, 0) == [damaged]).then_some(()));
    cluster.reconfigure(intact, Change::Remove(cluster.configs[1].id));
    until("the spare copy to be freed", || stored(1, intact).is_none().then_some(()));
    assert!(stored(1, damaged).is_some());
}

#[test]
fn a_node_starts_although_a_tree_with_an_only_copy_cannot_be_opened() {
    let app = App::new().fixed("store", Store::new(), 1).kind("log", coracle::Log::new());
    let mut cluster = Cluster::new(3, 1).with(quick_elections).with(short_log);
    let client = cluster.start_app(&app);
    let store = client.shard::<Store>(ShardId(0)).wait().unwrap();
    let log = client.create::<coracle::Log>("log", "log").wait().unwrap();
    for other in [1, 2] {
        cluster.reconfigure(store.id(), Change::Remove(cluster.configs[other].id));
    }
    let tables = cluster.configs[0].data_dir.join("state/store/tables");
    let (file, _) = until("a table", || {
        store.put("key", VALUE).wait().ok()?;
        cluster.node(0).snapshot(store.id()).wait().ok()?;
        with_value(&tables).pop()
    });
    cluster.stop(0);
    for table in fs::read_dir(&tables).unwrap() {
        fs::write(table.unwrap().path(), "not a table").unwrap();
    }
    cluster.start(0, |config| Node::for_app(config, &app));
    let mut replicas = block_on(cluster.node(0).status()).remove(0).shards.into_iter();
    let reason = replicas.find(|it| it.shard == store.id()).unwrap().halted.unwrap();
    assert!(reason.contains("the only replica of shard 0") && file.exists(), "{reason}");
    cluster.stop(1);
    until("a write with that node", || log.write("record").wait().ok());
}
