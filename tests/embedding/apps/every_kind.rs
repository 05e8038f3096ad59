//! Runs every kind of state, fixed and created, with every feature that has a meaning for it. All of
//! them share one cluster: first one of real nodes, and then one in memory.

mod backups;

use coracle::bytes::{Buf, Bytes};
use coracle::membership::{Change, Reconfiguration, Transition};
use coracle::store::WriteBatch;
use coracle::testing::MemoryCluster;
use coracle::{
    App, Client, Error, Kind, Log, Node, NodeId, Shard, ShardId, ShardSpec, Start, Store,
};

use super::tallies::{InFile, InMemory, InStore, MIGRATED, Typed, TypedV1};
use crate::embedding::cluster::{Cluster, quick_elections, short_log, until};
use crate::support::wait::{self, SOON};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Calls {
    Typed,
    Bytes,
    /// The store's built-in commands, which have no versions, timers or events.
    Store,
    /// A log has a feed, but no machine that could have versions or set timers.
    Log,
}

/// Each kind's name, its calls, and its definitions in the first and the second release.
#[rustfmt::skip]
fn table() -> [(&'static str, Calls, [Kind; 2]); 7] {
    [
        ("typed in memory", Calls::Typed, [Kind::of::<TypedV1>(), Kind::of::<Typed>()]),
        ("typed on disk", Calls::Typed, [Kind::on_disk::<TypedV1>(), Kind::on_disk::<Typed>()]),
        ("bytes", Calls::Bytes, [Kind::bytes(|_| InMemory::<1>::default()), Kind::bytes(|_| InMemory::<2>::default())]),
        ("own files", Calls::Bytes, [Kind::files(|_, dir| InFile::<1>::open(dir)), Kind::files(|_, dir| InFile::<2>::open(dir))]),
        ("store with logic", Calls::Bytes, [Store::with_logic(InStore::<1>).into(), Store::with_logic(InStore::<2>).into()]),
        ("store", Calls::Store, [Store::new().into(), Store::new().into()]),
        ("log", Calls::Log, [Log::new().into(), Log::new().into()]),
    ]
}

fn app(release: usize) -> App {
    table().into_iter().fold(App::new(), |app, (name, _, kinds)| {
        app.fixed(name, kinds[release].clone(), 1).kind(name, kinds[release].clone())
    })
}

/// A shard, and what it must hold.
#[derive(Debug)]
struct Row {
    name: &'static str,
    calls: Calls,
    id: ShardId,
    client: Client,
    total: u64,
    feed: Vec<u64>,
    /// The reply to `later`.
    timer: u64,
}

impl Row {
    fn all(client: &Client) -> Vec<Self> {
        let rows = table().into_iter().zip(0..).flat_map(|((name, calls, _), fixed)| {
            let created = client.create::<Bytes>(name, name).wait().unwrap().id();
            let row = |id| Self {
                name,
                calls,
                id,
                client: client.clone(),
                total: 0,
                feed: vec![],
                timer: 0,
            };
            [ShardId(fixed), created].map(row)
        });
        rows.collect()
    }

    fn shard<K: coracle::Protocol>(&self) -> Shard<K> {
        self.client.shard(self.id).wait().ok().unwrap()
    }

    fn has_machine(&self) -> bool {
        matches!(self.calls, Calls::Typed | Calls::Bytes)
    }

    /// Starts a command of a machine, and returns a function that waits for the reply.
    fn write(&self, command: &str) -> Box<dyn FnOnce() -> Result<u64, String>> {
        if self.calls == Calls::Typed {
            let call = self.shard::<Typed>().write(&command.into());
            return Box::new(|| call.wait().map_err(|it| it.to_string()));
        }
        let call = self.shard::<Bytes>().write(command);
        Box::new(|| call.wait().map(|mut it| it.get_u64()).map_err(|it| it.to_string()))
    }

    fn assert_has_timer(&self) {
        let cancel = || self.write(&format!("cancel {}", self.timer))();
        assert!(!self.has_machine() || cancel() == Ok(1), "{self:?} lost its timer");
    }

    fn expect_addition(&mut self) {
        self.total += 1;
        self.feed.extend((self.calls == Calls::Log || self.total > MIGRATED).then_some(self.total));
    }

    /// Starts to add 1. The result waits, and asserts that the write was applied once and in order.
    fn add(&mut self) -> Box<dyn FnOnce()> {
        self.expect_addition();
        let (name, total) = (self.name, self.total);
        match self.calls {
            Calls::Store => {
                let batch = WriteBatch::new().put("total", total.to_be_bytes());
                let call = self.shard::<Store>().write(match total {
                    1 => batch.if_absent("total"),
                    _ => batch.if_equal("total", (total - 1).to_be_bytes()),
                });
                Box::new(|| assert_eq!(call.wait(), Ok(true.into())))
            }
            Calls::Log => {
                let call = self.shard::<Log>().write(total.to_be_bytes());
                Box::new(|| _ = call.wait().unwrap())
            }
            _ => {
                let reply = self.write("add");
                Box::new(move || assert_eq!(reply(), Ok(total), "{name}"))
            }
        }
    }

    /// Returns the numbers and the values of the events that the feed must have.
    fn follow(&self, start: Start) -> (Vec<u64>, Vec<u64>) {
        if self.calls == Calls::Typed {
            let events = self.shard::<Typed>().follow(start).wait().unwrap().blocking();
            return events.take(self.feed.len()).flatten().map(|it| (it.number, it.value)).unzip();
        }
        let events = self.shard::<Bytes>().follow(start).wait().unwrap().blocking();
        events.take(self.feed.len()).flatten().map(|mut it| (it.number, it.value.get_u64())).unzip()
    }

    fn stored_total(&self) -> u64 {
        match self.calls {
            Calls::Typed => self.shard::<Typed>().read(&()).wait().unwrap(),
            Calls::Bytes => self.shard::<Bytes>().read("").wait().unwrap().get_u64(),
            Calls::Store => self.shard::<Store>().read("total").wait().unwrap().unwrap().get_u64(),
            Calls::Log => {
                self.shard::<Log>().read_feed(Start::Last).wait().unwrap()[0].value.get_u64()
            }
        }
    }

    fn check(&self) {
        wait::until("the total", SOON, || {
            let total = self.stored_total();
            (total == self.total).then_some(()).ok_or_else(|| format!("{total} in {self:?}"))
        });
        let shard = self.shard::<Bytes>();
        assert_eq!(
            shard.read_feed(Start::First).wait().unwrap().len(),
            self.feed.len(),
            "{self:?}"
        );
        assert_eq!(self.follow(Start::Stored("reader".into())).1, self.feed, "{self:?}");
        until("all replicas to be compared", || {
            let compared = shard.verify().wait().unwrap();
            assert_eq!(compared.odd, [], "{self:?}");
            compared.is_consistent().then_some(())
        });
    }
}

/// Restarts each node while writes to all shards are in flight.
fn restart_under_load(rows: &mut [Row], nodes: usize, mut restart: impl FnMut(usize)) {
    for at in 0..nodes {
        let writes = Vec::from_iter(rows.iter_mut().flat_map(|row| [(); 20].map(|()| row.add())));
        restart(at);
        writes.into_iter().for_each(|write| write());
    }
}

/// Upgrades the shards to a release with timers and events, and uses those.
fn use_all_features(
    client: &Client,
    nodes: usize,
    mut restart: impl FnMut(usize, &App),
) -> Vec<Row> {
    let mut rows = Row::all(client);
    // Until the last node has the new release, the old version stays in effect.
    restart_under_load(&mut rows, nodes, |at| restart(at, &app(usize::from(at == 0))));
    (1..nodes).for_each(|at| restart(at, &app(1)));
    for row in rows.iter_mut().filter(|row| row.has_machine()) {
        row.timer = wait::until("version 2", SOON, || row.write("later")());
        row.total += MIGRATED;
        row.write("soon")().unwrap();
        row.expect_addition();
    }
    rows.iter().for_each(Row::check);
    for row in rows.iter_mut().filter(|row| row.calls != Calls::Store) {
        row.add()();
        let (shard, second) = (row.shard::<Bytes>(), row.follow(Start::First).0[1]);
        shard.store_position("reader", second).wait().unwrap();
        shard.trim(second).wait().unwrap();
        row.feed.remove(0);
        assert!(matches!(shard.read_feed(1).wait(), Err(Error::Gone { .. })), "{row:?}");
    }
    restart_under_load(&mut rows, nodes, |at| restart(at, &app(1)));
    rows.iter().for_each(Row::check);
    rows
}

#[test]
fn on_real_nodes_and_after_a_move_to_another_node() {
    let cluster = Cluster::new(4, 0).with(quick_elections).with(short_log);
    let mut cluster = cluster.with(|config| config.voters = Some(vec![1, 2, 3]));
    let client = cluster.start_all(|config| Node::for_app(config, &app(0)));
    let restart = |at, app: &App| cluster.start(at, |config| Node::for_app(config, app));
    let mut rows = use_all_features(&client, 4, restart);

    let leader = |shard| cluster.node(cluster.leader(shard));
    let moves = Vec::from_iter(rows.iter().map(|&Row { id, .. }| {
        let members = until("a status", || leader(id).shard_status(id).wait().ok()).configuration;
        let (old, new): (Vec<_>, _) =
            cluster.handles().into_iter().partition(|it| members.is_voter(it.id()));
        old.iter().for_each(|node| _ = until("a snapshot", || node.snapshot(id).wait().ok()));
        (id, old[0].id(), new[0].id())
    }));
    // Push the entries out of the logs, so that the new replicas need whole states.
    let padding =
        client.create::<Bytes>("padding", ShardSpec::new("bytes").replicas(4)).wait().unwrap();
    (0..40).for_each(|_| drop(padding.write(vec![0; 1 << 20]).wait().unwrap()));
    let change = |shard, change| {
        let change =
            Reconfiguration::Change { changes: vec![change], transition: Transition::Auto };
        until("a change", || leader(shard).reconfigure(shard, change.clone()).wait().ok());
    };
    moves.iter().for_each(|&(id, _, new)| change(id, Change::AddLearner(new)));
    moves.iter().for_each(|&(id, _, new)| change(id, Change::AddVoter(new)));
    for (row, (id, old, new)) in rows.iter_mut().zip(moves) {
        until("the new node to lead", || {
            drop(leader(id).transfer_leadership(id, Some(new)).wait());
            (leader(id).id() == new).then_some(())
        });
        change(id, Change::Remove(old));
        row.add()();
        row.check();
        row.assert_has_timer();
    }
    let cores =
        cluster.handles().into_iter().flat_map(|it| futures_executor::block_on(it.metrics()));
    let received: u64 = cores.map(|core| core.counters.snapshots_received).sum();
    assert!(received >= rows.len() as u64, "only {received} replicas came from snapshots");
}

#[test]
fn in_memory_and_after_a_crash_of_all_nodes() {
    let cluster = MemoryCluster::for_app(&app(0)).unwrap();
    let restart = |at, app: &App| cluster.upgrade(NodeId(at as u64 + 1), app).unwrap();
    let mut rows = use_all_features(&cluster.client().with_timeout(SOON), 3, restart);

    rows.iter().for_each(|row| cluster.snapshot(row.id).unwrap());
    rows.iter_mut().for_each(|row| row.add()());
    cluster.nodes().into_iter().for_each(|node| cluster.stop(node).unwrap());
    cluster.nodes().into_iter().for_each(|node| cluster.restart(node).unwrap());
    rows.iter().for_each(Row::check);
    cluster.advance(std::time::Duration::from_secs(86_400)).unwrap();
    rows.iter_mut().filter(|row| row.has_machine()).for_each(Row::expect_addition);
    rows.iter().for_each(Row::check);
}
