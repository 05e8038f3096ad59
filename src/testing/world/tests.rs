//! Tests that need faults of a node's disk, or a node in the middle of its start.
#![allow(clippy::unwrap_used)]

use std::io::ErrorKind;

use coracle_wal::mem::{Fate, Operation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::*;
use crate::app::Kind;
use crate::client::ClientError;
use crate::shards::ShardSpec;
use crate::tables;
use crate::testing::MemoryCluster;
use crate::typed::machine::Machine;
use crate::typed::{Address, Context, Table, TableList, Tables};

#[derive(Default, Serialize, Deserialize)]
struct Blob(String);

impl Machine for Blob {
    type Command = String;
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, text: String) -> Result<(), String> {
        self.0 = text;
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn a_deletion_frees_a_disk_that_refuses_the_writes_of_the_log() {
    let cluster = MemoryCluster::for_app(&App::new().kind("blob", Kind::of::<Blob>())).unwrap();
    let blob = cluster.client().create::<Blob>("blob", "blob").wait().unwrap();
    blob.write(&"x".repeat(100_000)).wait().unwrap();
    cluster.snapshot(blob.id()).unwrap();
    let (id, removed) = (blob.id(), Arc::<AtomicU64>::default());
    let count = removed.clone();
    let fill = move |world: &mut World| {
        let leads = |world: &mut World, node| {
            let all = world.statuses(node).unwrap();
            all.iter()
                .any(|it| [id, ShardId::CATALOG].contains(&it.shard) && it.leader == Some(node))
        };
        let node = world.ids().into_iter().find(|node| !leads(world, *node)).unwrap();
        // A full file system that copies on write refuses even overwrites, until a file is removed.
        world.node(node)?.disk.on_operation(move |operation| match operation {
            Operation::WriteDurable if count.load(Ordering::Relaxed) == 0 => {
                Fate::Fail(ErrorKind::StorageFull)
            }
            Operation::Remove => {
                count.fetch_add(1, Ordering::Relaxed);
                Fate::Succeed
            }
            _ => Fate::Succeed,
        });
        Ok(())
    };
    cluster.thread.call(fill).unwrap();
    assert_eq!(cluster.client().delete_shard("blob").wait(), Ok(true));
    let wait = |world: &mut World| {
        world.skip(100 * ELECTION_TIMEOUT);
        Ok(())
    };
    cluster.thread.call(wait).unwrap();
    assert!(removed.load(Ordering::Relaxed) > 0);
}

/// A core accepts clients while it replays its log, and gets its part in the catalog only afterwards.
#[test]
fn a_node_that_is_starting_does_not_deny_its_kinds() {
    let (node, app) = (NodeId(1), App::new().kind("blob", Kind::of::<Blob>()));
    let mut world = World::new(vec![node], &app, Arc::default());
    let env = world.env(Host::Node(node), &world.clients);
    let config = world.config(node, Mailbox::with_capacity(MAILBOX_COMMANDS));
    let disk = AnyDisk::Memory(MemDisk::default());
    let opening = Core::open_with(env, disk, config, &|_| unreachable!(), None, Default::default());
    let (core, _) = world.wait(opening).unwrap().unwrap();
    let client = world.connect(Host::Client, &[node]).unwrap();
    // The client's timeout is in real time, so it can outlast several waits.
    let list = |world: &mut World, timeout| {
        let mut listing = client.with_timeout(timeout).list_shards();
        std::iter::repeat_with(|| world.wait(&mut listing)).find_map(Result::ok).unwrap()
    };
    let error = list(&mut world, Duration::from_millis(500)).unwrap_err();
    assert!(error.is_retryable(), "{error}");

    world.clients.spawner().spawn(core.run());
    assert_eq!(list(&mut world, CLIENT_TIMEOUT), Err(ClientError::NoKinds));
}

const ROWS: Table<u32, String> = Table::new("rows");

/// Has rows of 100 kB, and counts the ticks of a timer. It reports the size of its fields if `T` is `()`.
#[derive(Default, Serialize, Deserialize)]
struct Heap<T> {
    rows: u32,
    ticks: u32,
    other: T,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Put(String),
    Remove(u32),
    Clear,
    /// Sets a timer that renews itself. Each tick sends a row if this is true, and stores one otherwise.
    Start(bool),
    Tick(bool),
    /// Like `Start`, and shortens a row, so that a full disk accepts it. A snapshot must not fit because of that.
    Trade(bool),
}

impl<T: Default + Serialize + DeserializeOwned + 'static> Machine for Heap<T> {
    const TABLES: TableList = tables![ROWS];
    type Command = Command;
    type Query = ();
    type Reply = u32;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<u32, String> {
        match command {
            Command::Put(row) => {
                cx.insert(ROWS, &self.rows, &row)?;
                self.rows += 1;
            }
            Command::Remove(key) => _ = cx.remove(ROWS, &key)?,
            Command::Clear => (0..self.rows).try_for_each(|key| cx.remove(ROWS, &key).map(drop))?,
            Command::Start(sends) => _ = cx.after(Duration::from_secs(1), &Command::Tick(sends))?,
            Command::Trade(sends) => {
                cx.insert(ROWS, &0, &"x".repeat(99_500))?;
                self.apply(cx, Command::Start(sends))?;
            }
            Command::Tick(sends) => {
                match sends {
                    true => cx.send(Address::<Self>::new("target"), &put())?,
                    false => _ = self.apply(cx, put())?,
                }
                self.ticks += 1;
                self.apply(cx, Command::Start(sends))?;
            }
        }
        Ok(self.ticks)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u32, String> {
        Ok(self.ticks)
    }
}

impl<T: Default + Serialize + DeserializeOwned + 'static> crate::typed::ReplayHints for Heap<T> {
    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Clear | Command::Trade(_))
    }
}

fn put() -> Command {
    Command::Put("x".repeat(100_000))
}

fn pass(cluster: &MemoryCluster, seconds: u32) {
    for _ in 0..seconds {
        cluster.advance(Duration::from_secs(1)).unwrap();
    }
}

/// Returns a shard that has filled the disks, while the target of its messages is down.
fn full_heap<M>(kind: Kind) -> (MemoryCluster, crate::Shard<M>)
where
    M: Machine<Command = Command, Query = (), Reply = u32, Error = String> + Send,
{
    let cluster = MemoryCluster::for_app(&App::new().kind("heap", kind)).unwrap();
    let limit = |world: &mut World| {
        world.pause_time();
        world.tiers.disk_bytes_max = 12 * SEGMENT_BYTES;
        world.ids().into_iter().try_for_each(|node| world.restart(node))
    };
    cluster.thread.call(limit).unwrap();
    let create = |name, replicas| {
        let spec = ShardSpec::new("heap").replicas(replicas);
        cluster.client().create::<M>(name, spec).wait().unwrap()
    };
    let [heap, target] = [create("heap", 3), create("target", 1)];
    cluster.stop(cluster.leader(target.id()).unwrap()).unwrap();
    // Compaction ends the first refusals.
    while (0..).take_while(|_| heap.write(&put()).wait().is_ok()).count() > 0 {
        pass(&cluster, 40);
    }
    (cluster, heap)
}

/// Returns how often a timer ticks in 100 seconds on a full disk. Checks that a delete then makes room, and
/// that the timer goes on.
fn ticks_on_a_full_disk<M>(kind: Kind, sends: bool) -> u32
where
    M: Machine<Command = Command, Query = (), Reply = u32, Error = String> + Send,
{
    let (cluster, heap) = full_heap::<M>(kind);
    heap.write(&Command::Trade(sends)).wait().unwrap();
    pass(&cluster, 100);
    let ticks = heap.read(&()).wait().unwrap();
    heap.write(&Command::Clear).wait().unwrap();
    pass(&cluster, 30);
    assert!(heap.read(&()).wait().unwrap() > ticks);
    ticks
}

#[test]
fn refusals_stay_out_of_the_log_of_a_full_disk_and_a_delete_gets_past_them() {
    let (cluster, heap) = full_heap::<Heap<()>>(Kind::of::<Heap<()>>());
    let leader = cluster.leader(heap.id()).unwrap();
    let last_index = || cluster.status(leader, heap.id()).unwrap().last.0;
    let before = last_index();
    let no_space = Err(crate::Error::NotApplied(ClientError::NoSpace));
    for call in Vec::from_iter((0..30).map(|_| heap.write(&put()))) {
        assert_eq!(call.wait(), no_space);
    }
    for id in 0..30 {
        // Each id then comes with a new time.
        cluster.advance(Duration::from_millis(1)).unwrap();
        assert_eq!(heap.write_with_id([id], &put()).wait(), no_space);
    }
    // The sessions add some entries of their own.
    assert!(last_index() < before + 10, "{} after {before}", last_index());

    heap.write(&Command::Remove(u32::MAX)).wait().expect("a delete may find nothing");
    let (_refused, delete) = (heap.write(&put()), heap.write(&Command::Clear));
    delete.wait().unwrap();
}

#[test]
fn timers_use_only_the_disk_space_that_deletes_do_not_need() {
    let ticks = ticks_on_a_full_disk::<Heap<()>>(Kind::of::<Heap<()>>(), false);
    assert!((10..80).contains(&ticks), "{ticks}");
}

#[test]
fn timers_do_not_fill_an_outbox_on_a_full_disk() {
    let replayed = Kind::of::<Heap<()>>().replayed_with_hints::<Heap<()>>();
    for kind in [replayed, Kind::of::<Heap<()>>()] {
        let ticks = ticks_on_a_full_disk::<Heap<()>>(kind, true);
        assert!((2..10).contains(&ticks), "{ticks}");
    }
}

#[test]
fn new_timers_wait_on_a_full_disk_if_the_size_of_their_machine_is_unknown() {
    let kind = Kind::of::<Heap<String>>().replayed_with_hints::<Heap<String>>();
    assert_eq!(ticks_on_a_full_disk::<Heap<String>>(kind, false), 1);
}
