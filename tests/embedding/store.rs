//! Tests of the store on a cluster: commands, limits, custom logic, restarts and rebuilds.

use std::fs;

use bytes::{Bytes, BytesMut};
use coracle::store::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use coracle::store::{
    Error, KeyRange, Logic, LogicError, Reader, Refusal, Store, StoreClient, Transaction,
    WriteBatch,
};
use coracle::{App, Apply, Config, Node, NodeBuilder, ShardId};

use crate::embedding::cluster::{Cluster, open, quick_elections, short_log};
use crate::support::wait::{self, SOON};

const SHARDS: [ShardId; 2] = [ShardId(0), ShardId(1)];

fn prepare(nodes: u16) -> Cluster {
    Cluster::new(nodes, 2).with(short_log).with(quick_elections)
}

fn serving(store: Store) -> impl Fn(Config) -> NodeBuilder {
    let app = App::new().fixed("store", store.memory_mib(4), 2);
    move |config| Node::for_app(config, &app)
}

/// Writes enough that a scan needs several replies from each shard.
fn fill(store: &StoreClient) -> Vec<(Bytes, Bytes)> {
    let pair = |number: u8| (format!("key/{number:03}").into(), vec![number; 8000].into());
    let pairs: Vec<(Bytes, Bytes)> = (0..100).map(pair).collect();
    let puts: Vec<_> = pairs.iter().map(|(key, value)| store.put(key, value)).collect();
    puts.into_iter().for_each(|put| put.wait().unwrap());
    pairs
}

#[test]
fn commands_work_within_their_limits_and_survive_a_restart() {
    let mut cluster = prepare(3);
    let client = cluster.start_all(serving(Store::new()));
    let store = StoreClient::new(client);
    let get = |key: &str| store.get(key).wait().unwrap();
    let swap = |old: Option<&str>, new: Option<&str>| {
        store
            .compare_and_set("lock", old.map(str::as_bytes), new.map(str::as_bytes))
            .wait()
            .unwrap()
            .is_applied()
    };
    assert!(swap(None, Some("a")) && !swap(None, Some("b")) && !swap(Some("b"), None));
    assert_eq!(get("lock").unwrap(), "a");
    assert!(swap(Some("a"), None) && get("lock").is_none());

    let batch = WriteBatch::new().if_absent("{u}a").put("{u}a", "").put("{u}b", "2");
    assert_eq!(store.write(batch.clone()).wait(), Ok(true.into()));
    store.delete("{u}b").wait().unwrap();
    assert_eq!(store.write(batch.clone()).wait(), Ok(false.into()));
    assert_eq!(store.apply(batch).wait(), Err(Refusal::ConditionFailed.into()));
    assert_eq!((get("{u}a"), get("{u}b")), (Some(Bytes::new()), None));
    let tagged = store.scan_shard(store.shard_of("{u}"), KeyRange::prefix("{u}"), 9).wait();
    assert_eq!(tagged.unwrap(), [("{u}a".into(), Bytes::new())]);
    let spread = (0..20).fold(WriteBatch::new(), |batch, key| batch.delete(key.to_string()));
    assert!(matches!(store.write(spread).wait(), Err(Error::CrossShard { .. })));

    let (key, value) = (vec![b'x'; KEY_BYTES_MAX], vec![1; VALUE_BYTES_MAX]);
    store.put(&key, &value).wait().unwrap();
    let refused = store.get(vec![0; KEY_BYTES_MAX + 1]).wait();
    assert_eq!(refused, Err(Refusal::KeyTooLong(KEY_BYTES_MAX + 1).into()));
    let refused = store.put("", vec![0; VALUE_BYTES_MAX + 1]).wait();
    assert_eq!(refused, Err(Refusal::ValueTooLong(VALUE_BYTES_MAX + 1).into()));
    let refused = store.compare_and_set(&key, Some(&value), Some(&value)).wait();
    assert!(matches!(refused, Err(Error::Refused(Refusal::BatchTooLarge(_)))));

    let pairs = fill(&store);
    // Concurrent reads share requests, and these values need several replies.
    let gets = Vec::from_iter(pairs.iter().map(|(key, _)| store.get(key)));
    for (get, (key, value)) in gets.into_iter().zip(&pairs) {
        assert!(get.wait().unwrap().as_ref() == Some(value), "{key:?}");
    }
    for limit in [0, 1, 7, 70] {
        let found = store.scan(KeyRange::all().after("key/009"), limit).wait().unwrap();
        assert!(found == pairs[10..10 + limit], "{limit}");
    }
    cluster.stop_all();

    let client = cluster.start_all(serving(Store::new()));
    let store = StoreClient::new(client);
    assert!(store.scan(KeyRange::prefix("key/"), usize::MAX).wait().unwrap() == pairs);
    assert!(store.get(&key).wait().unwrap().unwrap() == value);
}

#[test]
fn writes_that_share_entries_keep_their_order_and_their_replies_across_a_failover() {
    const STEPS: u32 = 3000;
    let mut cluster = prepare(3);
    let client = cluster.start_all(serving(Store::new()));
    let (store, nodes) = (StoreClient::new(client), cluster.handles());
    let shard = store.shard_of("step");
    store.put("step", 0_u32.to_be_bytes()).wait().unwrap();
    // Each step succeeds once, and only after the previous one. Some are repeated, and must fail.
    let steps = (0..STEPS).flat_map(|step| {
        [(step, true), (step, false)].into_iter().take(1 + usize::from(step % 7 == 0))
    });
    let swap = |(step, is_first): (u32, bool)| {
        if step == STEPS / 2 && is_first {
            let leader = futures_executor::block_on(nodes[0].leader(shard)).map_or(1, |id| id.0);
            futures_executor::block_on(nodes[leader as usize - 1].drain());
        }
        let (old, new) = (step.to_be_bytes(), (step + 1).to_be_bytes());
        (store.compare_and_set("step", Some(&old), Some(&new)), is_first)
    };
    for (at, (swapped, is_first)) in Vec::from_iter(steps.map(swap)).into_iter().enumerate() {
        assert_eq!(swapped.wait(), Ok(is_first.into()), "call {at}");
    }
    assert_eq!(store.get("step").wait().unwrap().unwrap(), STEPS.to_be_bytes()[..]);
    let cores = nodes.iter().flat_map(|node| futures_executor::block_on(node.status()));
    let entries = cores.flat_map(|core| core.shards).map(|shard| shard.last.0).max().unwrap();
    assert!(entries < STEPS.into(), "{entries} entries");
}

/// Appends each payload to one value, and replies with the value's length.
struct Append;

impl Logic for Append {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        let value = [&keys.get("value")?.unwrap_or_default()[..], entry.payload].concat();
        keys.put("length", value.len().to_string())?;
        self.query(&Bytes::new(), keys, reply)?;
        Ok(keys.put("value", value)?)
    }

    fn query(&self, _: &Bytes, keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
        reply.extend_from_slice(&keys.get("length")?.unwrap_or_default());
        Ok(())
    }
}

#[test]
fn a_limit_undoes_the_entry_of_a_custom_logic() {
    let mut cluster = prepare(1);
    let client = cluster.start_all(serving(Store::with_logic(Append)));
    let shard = open::<Bytes>(&client, SHARDS[0]);
    let append = |bytes| shard.write(vec![0; bytes]).wait();
    assert_eq!(append(3).unwrap(), "3");
    assert!(append(VALUE_BYTES_MAX).unwrap().starts_with(b"ERR a value has 1048579 bytes"));
    assert_eq!(shard.read("").wait().unwrap(), "3");
    assert_eq!(append(1).unwrap(), "4");
    // This logic does not know the built-in commands, so their calls must not succeed.
    assert_eq!(StoreClient::new(client.clone()).put("a", "").wait(), Err(Error::UnknownReply));
}

#[test]
fn a_single_node_keeps_its_data_when_its_number_of_cores_changes() {
    let (mut cluster, mut pairs) = (prepare(1), Vec::new());
    for cores in [1, 2, 1] {
        cluster.configs[0].cores = cores;
        let client = cluster.start_all(serving(Store::new()));
        let store = StoreClient::new(client);
        if pairs.is_empty() {
            pairs = fill(&store);
            cluster.node(0).snapshot(SHARDS[0]).wait().unwrap();
        }
        for (key, value) in &mut pairs {
            assert_eq!(store.get(&key).wait().unwrap().as_ref(), Some(&*value));
            *value = vec![cores as u8; 100].into();
        }
        let puts: Vec<_> = pairs.iter().map(|(key, value)| store.put(key, value)).collect();
        puts.into_iter().for_each(|put| put.wait().unwrap());
        let identity = cluster.dir.path().join("node-1/coracle.toml");
        wait::until("the current format", SOON, || {
            let text = fs::read_to_string(&identity).unwrap();
            if text.contains("format = 5") { Ok(()) } else { Err(text) }
        });
        cluster.stop_all();
    }
}

#[test]
fn each_core_of_a_new_cluster_writes_to_its_own_tree() {
    for nodes in [1, 3] {
        let mut cluster = Cluster::new(nodes, 2).with(|config| config.cores = 2);
        let client = cluster.start_app(&App::new().fixed("store", Store::new(), 2));
        client.shard::<Store>(1).wait().unwrap().put("key", "value").wait().unwrap();
        for config in &cluster.configs {
            let table = config.data_dir.join("state/store.1/tables/0");
            wait::until("a flush", SOON, || table.metadata().map_err(|it| it.to_string()));
        }
    }
}
