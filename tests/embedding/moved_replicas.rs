//! Tests that a replica that is moved away frees its data, and that it can come back.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle::error::QueryError;
use coracle::logs::{Log, Start};
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::{
    App, Client, Consistency, Context, Kind, LogIndex, Machine, Node, NodeHandle, NodeId, ShardId,
    Tables,
};
use futures_executor::block_on;

use crate::embedding::cluster::{Cluster, open, quick_elections, short_log};
use crate::embedding::log::replica;
use crate::embedding::machines::counter;
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(0);
/// The node whose replica is moved.
const MOVED: NodeId = NodeId(3);
/// Reads the state of the replica that is asked.
const LOCAL: Consistency = Consistency::Bounded { staleness: Duration::ZERO };

/// Sends the query `()` to a typed machine on `node` that replies with a number. A client would
/// turn to another node if this one could not answer.
pub fn own_number(
    node: &NodeHandle,
    shard: ShardId,
    consistency: Consistency,
) -> Result<u64, String> {
    let reply = node.query(shard, &b"\x01\xf6"[..], consistency).wait();
    let reply = reply.map_err(|error| error.to_string())?;
    Ok(ciborium::from_reader(reply.strip_prefix(b"\x01\x00").unwrap()).unwrap())
}

impl Cluster {
    fn moved(&self) -> NodeHandle {
        self.node(2)
    }

    fn change(&self, change: fn(NodeId) -> Change) {
        let (changes, transition) = (vec![change(MOVED)], Transition::Auto);
        let change = Reconfiguration::Change { changes, transition };
        wait::until("the members to change", SOON, || {
            let ask = |node: &NodeHandle| node.reconfigure(SHARD, change.clone()).wait().err();
            let errors: Option<Vec<_>> = self.handles().iter().map(ask).collect();
            errors.map_or(Ok(()), |errors| Err(format!("{errors:?}")))
        });
    }

    /// Returns the size of the moved node's snapshots and state machine files.
    fn data_bytes(&self) -> u64 {
        bytes_below(&self.configs[2].data_dir, false)
    }

    /// Succeeds if the moved node has no entries and at most `bytes_max` of data, and is healthy.
    fn check_freed(&self, bytes_max: u64) -> Result<(), String> {
        let core = block_on(self.moved().status()).swap_remove(0);
        let (shard, bytes) = (&core.shards[0], self.data_bytes());
        let unhealthy = core.counters.shards_returning + core.counters.shards_halted;
        let groups = block_on(self.moved().metrics()).swap_remove(0).replica_groups;
        match shard.last == LogIndex(0) && bytes <= bytes_max && unhealthy == 0 && groups.is_empty()
        {
            true => Ok(()),
            false => Err(format!("{bytes} bytes, {unhealthy} unhealthy, {groups:?}, {shard:?}")),
        }
    }
}

fn bytes_below(path: &Path, is_data: bool) -> u64 {
    let name = path.file_name().unwrap().to_string_lossy();
    let is_data = is_data || name == "state" || name.starts_with("snap-");
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path(), is_data)).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| if is_data { file.len() } else { 0 }),
    }
}

/// Moves a replica away and back twice: while its node runs, and while its node is down.
///
/// `write` adds one item, `count` returns the number of items in a node's replica, and `is_freed`
/// checks that the replica is gone.
fn move_away_and_back(
    app: &App,
    write: impl Fn(&Client, u64),
    count: impl Fn(&NodeHandle) -> Result<u64, String>,
    is_freed: impl Fn(&mut Cluster) -> Result<(), String>,
) {
    let has = |cluster: &Cluster, items| {
        for node in cluster.handles() {
            wait::until("a replica to have all items", SOON, || match count(&node)? {
                found if found < items => Err(format!("{found} items")),
                found => {
                    assert_eq!(found, items);
                    Ok(())
                }
            });
        }
    };
    let mut cluster = Cluster::new(3, 1).with(short_log).with(quick_elections);
    let build = |config| Node::for_app(config, app);
    let client = cluster.start_all(build);
    for (round, is_down) in [(0, false), (1, true)] {
        write(&client, 2 * round);
        has(&cluster, 2 * round + 1);
        cluster.moved().snapshot(SHARD).wait().unwrap();
        assert!(cluster.data_bytes() > 0);
        if is_down {
            cluster.stop(2);
        }
        cluster.change(Change::Remove);
        write(&client, 2 * round + 1);
        if is_down {
            wait::until("the leader to give up on the node", SOON, || {
                let status = |node: &NodeHandle| node.shard_status(SHARD).wait().ok();
                let status =
                    cluster.handles().iter().find_map(status).ok_or("there is no leader")?;
                (status.followers.len() == 1).then_some(()).ok_or(format!("{status:?}"))
            });
            cluster.start(2, build);
        }
        wait::until("the replica to be freed", SOON, || is_freed(&mut cluster));
        assert!(cluster.moved().query(SHARD, "", Consistency::Stale).wait().is_err());
        if is_down {
            cluster.start(2, build);
            wait::until("the replica to stay freed", SOON, || is_freed(&mut cluster));
        }
        // The leader has no snapshot, so the replica replays the log. That needs empty sessions.
        cluster.change(Change::AddLearner);
        cluster.change(Change::AddVoter);
        has(&cluster, 2 * round + 2);
        wait::until("the replica to accept stale reads", SOON, || {
            match cluster.moved().query(SHARD, "", Consistency::Stale).wait() {
                Err(error @ QueryError::NotLeader { .. }) => Err(error.to_string()),
                _ => Ok(()),
            }
        });
    }
    cluster.start(2, build);
    has(&cluster, 4);
}

/// The number of values of [`Tracked`] that have a sum.
static NONEMPTY: AtomicU64 = AtomicU64::new(0);

#[derive(Default, serde::Serialize, serde::Deserialize)]
#[serde(from = "(u64,)", into = "(u64,)")]
struct Tracked(u64);

impl From<(u64,)> for Tracked {
    fn from((sum,): (u64,)) -> Self {
        NONEMPTY.fetch_add((sum > 0).into(), Ordering::Relaxed);
        Self(sum)
    }
}

impl From<Tracked> for (u64,) {
    fn from(tracked: Tracked) -> Self {
        (tracked.0,)
    }
}

impl Clone for Tracked {
    fn clone(&self) -> Self {
        (self.0,).into()
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        NONEMPTY.fetch_sub((self.0 > 0).into(), Ordering::Relaxed);
    }
}

impl Machine for Tracked {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, amount: u64) -> Result<u64, String> {
        *self = (self.0 + amount,).into();
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

#[test]
fn a_typed_machine_is_dropped_and_replaced_while_its_node_runs() {
    let write = |client: &Client, _| {
        open::<Tracked>(client, SHARD).write(&1).wait().unwrap();
    };
    let count = |node: &NodeHandle| own_number(node, SHARD, LOCAL);
    let is_freed = |cluster: &mut Cluster| match NONEMPTY.load(Ordering::Relaxed) {
        2 => cluster.check_freed(0),
        states => Err(format!("{states} states are in memory")),
    };
    let app = App::new().fixed("tracked", Kind::of::<Tracked>(), 1);
    move_away_and_back(&app, write, count, is_freed);
}

#[test]
fn a_machine_that_may_share_state_is_freed_by_a_restart() {
    let write = |client: &Client, _| drop(open::<Bytes>(client, SHARD).write("+1").wait().unwrap());
    let count = |node: &NodeHandle| {
        let reply = node.query(SHARD, "", LOCAL).wait().map_err(|it| it.to_string())?;
        Ok(u64::from_be_bytes(*reply.last_chunk().unwrap()))
    };
    // Nothing shows when the notice has arrived, so the node runs for longer after each restart.
    let (checks, due) = (AtomicU64::new(0), AtomicU64::new(32));
    let app = App::new().fixed("counter", counter(), 1);
    let is_freed = |cluster: &mut Cluster| {
        cluster.check_freed(0).inspect_err(|_| {
            if checks.fetch_add(1, Ordering::Relaxed) == due.load(Ordering::Relaxed) {
                checks.store(0, Ordering::Relaxed);
                due.fetch_add(32, Ordering::Relaxed);
                cluster.start(2, |config| Node::for_app(config, &app));
            }
        })
    };
    move_away_and_back(&app, write, count, is_freed);
}

#[test]
fn a_log_for_readers_is_deleted_and_fetched_again() {
    let item = |number: u64| Bytes::from(vec![number as u8; 100_000]);
    let write = |client: &Client, number| {
        open::<Log>(client, SHARD).write(item(number)).wait().unwrap();
    };
    let count = |node: &NodeHandle| {
        let entries = replica(node).read_feed(Start::First).wait();
        let entries = entries.map_err(|it| it.to_string())?;
        assert!(entries.iter().zip(0..).all(|(entry, number)| entry.value == item(number)));
        Ok(entries.len() as u64)
    };
    let app = App::new().fixed("log", Log::new(), 1);
    move_away_and_back(&app, write, count, |cluster| cluster.check_freed(0));
}

#[cfg(feature = "store")]
#[test]
fn the_store_deletes_the_keys_of_a_shard_and_fetches_them_again() {
    use coracle::store::{Logic, LogicError, Reader, Store, Transaction};

    /// Stores each payload under its first eight bytes, and counts the keys.
    struct Items;

    impl Logic for Items {
        fn apply(
            &self,
            entry: coracle::Apply<'_>,
            keys: &mut Transaction,
            _: &mut bytes::BytesMut,
        ) -> Result<(), LogicError> {
            Ok(keys.put(&entry.payload[..8], entry.payload)?)
        }

        fn query(
            &self,
            _: &Bytes,
            keys: &Reader,
            reply: &mut bytes::BytesMut,
        ) -> Result<(), LogicError> {
            for number in 0..4_u64 {
                reply.extend(keys.get(number.to_be_bytes())?.map(|_| 1));
            }
            Ok(())
        }
    }

    let write = |client: &Client, number: u64| {
        let mut item = vec![0; 500_000];
        fastrand::Rng::new().fill(&mut item);
        item[..8].copy_from_slice(&number.to_be_bytes());
        open::<Bytes>(client, SHARD).write(item).wait().unwrap();
    };
    let count = |node: &NodeHandle| {
        Ok(node.query(SHARD, "", LOCAL).wait().map_err(|it| it.to_string())?.len() as u64)
    };
    let app = App::new().fixed("items", Store::with_logic(Items), 1);
    move_away_and_back(&app, write, count, |cluster| cluster.check_freed(100_000));
}
