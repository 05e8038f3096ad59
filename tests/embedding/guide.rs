//! Runs the listings of the guide, and checks that the guide shows no others.

use std::collections::VecDeque;
use std::error::Error;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle::bytes::{Buf, Bytes, BytesMut};
use coracle::detector::FailureDetector;
use coracle::effects::EffectError;
use coracle::error::{BatchError, ProducerError, StartError};
use coracle::hook::{HookCall, HookTimes, LeaderHook};
use coracle::testing::MemoryCluster;
use coracle::{
    App, Apply, Batch, Client, Config, Context, Emits, Kind, LocalCluster, LocalClusterConfig, Log,
    Machine, Member, Node, NodeBuilder, NodeHandle, NodeId, Retention, Shard, ShardId, ShardSpec,
    Start, StateMachine, Table, TableChanges, TableList, Tables, tables, versions,
};
use futures_executor::block_on;
use serde::{Deserialize, Serialize};

use crate::embedding::examples::counter::Counter;
use crate::support::wait::{self, SOON};

type Outcome = Result<(), Box<dyn Error>>;

/// Returns a file of the repository with single spaces. Examples use `pub(crate)` only for tests.
fn words(path: impl AsRef<Path>) -> String {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap();
    Vec::from_iter(text.split_whitespace().filter(|word| *word != "pub(crate)")).join(" ")
}

fn listings(page: &str) -> Vec<String> {
    let code = |rest: &str| rest.split_once("```").unwrap().0.trim().to_owned();
    words(page).split("```rust").skip(1).map(code).collect()
}

#[test]
fn the_listings_of_the_tutorial_are_a_whole_program() {
    let program = words("examples/tickets.rs");
    assert_eq!(listings("docs/tutorial.md").join(" "), program[program.find("use std").unwrap()..]);
}

#[test]
fn every_listing_is_code_that_tests_run() {
    let examples = ["bytes_redb", "counter", "payments", "tickets"];
    let mut sources = Vec::from(examples.map(|name| words(format!("examples/{name}.rs"))));
    sources.push(words("tests/embedding/guide.rs"));
    let summary = words("docs/SUMMARY.md");
    let guide = summary.split("# ").find(|part| part.starts_with("The guide")).unwrap();
    let pages = guide.split(['(', ')']).filter(|part| part.ends_with(".md"));
    for page in pages.map(|name| format!("docs/{name}")).chain(["README.md".into()]) {
        for listing in listings(&page) {
            assert!(sources.iter().any(|source| source.contains(&listing)), "{page}: {listing}");
        }
    }
}

/// Starts a single node with one shard of `kind`, without sessions.
fn single_node(dir: &Path, kind: Kind) -> Node {
    let config = LocalClusterConfig { nodes: 1, ..LocalClusterConfig::on_free_ports(dir).unwrap() };
    let app = App::new().fixed("counter", kind.without_sessions(), 1);
    Node::for_app(config.nodes().remove(0), &app).start().unwrap()
}

fn reaches(node: &Node, wanted: u64) {
    let client = node.handle().client().timeout(SOON).connect().wait().unwrap();
    let counter = client.shard::<Bytes>(0).wait().unwrap();
    wait::until("the count", SOON, || {
        let found = counter.read("").wait().unwrap().get_u64();
        (found == wanted).then_some(()).ok_or(format!("{found}, not {wanted}"))
    });
}

fn app() -> App {
    App::new()
        .fixed("visits", Kind::of::<Counter>(), 16)
        .group("downloads", Kind::of::<Counter>(), 16)
        .kind("counter", Kind::of::<Counter>())
        .kind("topic", Log::new().retention(Retention::new().max_bytes(1 << 30)))
}

#[test]
fn fixed_and_created_shards() -> Outcome {
    let cluster = MemoryCluster::for_app(&app())?;
    let client = cluster.client();
    block_on(async {
        let first = client.shard::<Counter>(0).await?;
        let tenant = client.create::<Counter>("tenant-42", "counter").await?;
        let orders = client.create::<Log>("orders", ShardSpec::new("topic").replicas(3)).await?;
        assert_eq!((first.write(&1).await?, tenant.write(&2).await?), (1, 2));
        let total = tenant.write_with_id("order-17", &5).await?;
        assert_eq!(total, 7);

        let visits = client.group::<Counter>("visits").await?;
        let downloads = client.create_group::<Counter>("downloads").await?;
        let shard = visits.by_key("/docs");
        assert_eq!(shard.id(), client.shard_of(b"/docs"));
        assert_eq!(downloads.by_key("/docs").write(&3).await?, 3);

        let number = orders.write("order 17 is paid").await?;
        let stored = async {
            while orders.feed_info().await?.positions.is_empty() {}
            Ok::<_, coracle::Error>(())
        };
        let both = futures_util::future::select(Box::pin(consume(&orders)), Box::pin(stored));
        both.await.factor_first().0?;
        assert_eq!(orders.feed_info().await?.positions["mailer"].0, number + 1);
        Ok(())
    })
}

async fn consume(orders: &Shard<Log>) -> Result<(), coracle::Error> {
    let mut events = orders.follow(Start::Stored("mailer".into())).await?;
    while let Some(event) = events.next().await {
        let event = match event {
            Err(error) if error.is_retryable() => continue,
            event => event?,
        };
        println!("{:?}", event.value);
        orders.store_position("mailer", event.number + 1).await?;
    }
    Ok(())
}

#[cfg(feature = "store")]
#[test]
fn the_store() -> Outcome {
    use coracle::store::{KeyRange, Store, WriteBatch};

    let cluster = MemoryCluster::for_app(&App::new().kind("store", Store::new()))?;
    let client = cluster.client();
    block_on(async {
        let shop = client.create::<Store>("shop", "store").await?;
        shop.put("order/7", "open").await?;
        let pay = WriteBatch::new().if_equal("order/7", "open").put("order/7", "paid");
        let is_applied = shop.write(pay.delete("cart/7")).await?.is_applied();
        let state = shop.get("order/7").await?;
        let orders = shop.scan(KeyRange::prefix("order/"), 100).await?;
        assert_eq!((is_applied, state, orders.len()), (true, Some("paid".into()), 1));

        let mut changes = shop.watch(KeyRange::prefix("order/")).await?;
        shop.put_expiring("order/8", "open", Duration::from_secs(600)).await?;
        let change = changes.next().await.ok_or("the watch has ended")??;
        let saved = changes.position().to_bytes();
        assert!(change.key == "order/8" && !saved.is_empty());
        Ok(())
    })
}

/// The second release of [`Counter`].
#[derive(Default, Serialize, Deserialize)]
struct Cents(u64);

impl Emits for Cents {
    type Event = u64;
}

impl Machine for Cents {
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = String;

    const VERSION: u32 = 2;

    fn migrate(&mut self, _: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
        if version == 2 {
            self.0 = self.0.saturating_mul(100); // from euros to cents
        }
        Ok(())
    }

    fn apply(&mut self, cx: &mut Context<Self>, mut amount: u64) -> Result<u64, String> {
        if versions::in_effect() >= 2 {
            amount = amount.checked_mul(100).ok_or("overflow")?;
            cx.emit(&amount)?;
        }
        self.0 = self.0.checked_add(amount).ok_or("overflow")?;
        Ok(self.0)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<u64, String> {
        Ok(self.0)
    }
}

#[test]
fn a_new_version_starts_a_feed() -> Outcome {
    let app = |kind: Kind| App::new().fixed("account", kind, 1);
    let cluster = MemoryCluster::for_app(&app(Kind::of::<Counter>()))?;
    let account = cluster.client().shard::<Cents>(0).wait()?;
    account.write(&5).wait()?;
    for node in cluster.nodes() {
        cluster.upgrade(node, &app(Kind::of::<Cents>()))?;
    }
    assert_eq!(cluster.version_in_effect(account.id())?, 2);
    assert_eq!(account.write(&2).wait()?, 700);
    assert_eq!(account.read_feed(Start::First).wait()?[0].value, 200);

    let mut later = account.follow(Start::End).wait()?.blocking();
    account.write(&3).wait()?;
    assert_eq!(later.next().ok_or("the feed has ended")??.value, 300);
    Ok(())
}

const EUROS: Table<u64, u32> = Table::new("balances");
const CENTS: Table<u64, u64> = Table::new("balances");
const RICHEST: Table<(u64, u64), ()> = Table::new("richest");

#[derive(Default, Serialize, Deserialize)]
struct Ranking {}

impl Machine for Ranking {
    const VERSION: u32 = 2;
    const TABLES: TableList = tables![CENTS, RICHEST];

    fn change_tables(changes: &mut TableChanges) {
        let second = changes.version(2).convert(EUROS, CENTS, |euros| u64::from(euros) * 100);
        second.fill(RICHEST, CENTS, |account, cents| [((cents, account), ())]);
    }

    type Command = (u64, u64);
    type Query = ();
    type Reply = Option<u64>;
    type Error = String;

    fn apply(
        &mut self,
        cx: &mut Context<Self>,
        (account, cents): (u64, u64),
    ) -> Result<Option<u64>, String> {
        cx.insert(CENTS, &account, &cents)?;
        cx.insert(RICHEST, &(cents, account), &())?;
        self.query(cx, ())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<Option<u64>, String> {
        Ok(tables.range_rev(RICHEST, ..).next().map(|((_, account), ())| account))
    }
}

#[test]
fn a_new_shard_starts_with_the_changed_tables() -> Outcome {
    let cluster = MemoryCluster::for_app(&App::new().fixed("ranking", Kind::of::<Ranking>(), 1))?;
    let ranking = cluster.client().shard::<Ranking>(0).wait()?;
    assert_eq!(ranking.write(&(7, 500)).wait()?, Some(7));
    Ok(())
}

fn start(id: NodeId, dir: &Path, members: Vec<Member>) -> Result<Node, StartError> {
    let mut config = Config::new(id, dir, members);
    config.cores = 2;
    Node::for_app(config, &app()).admin("127.0.0.1:0").start()
}

async fn visit(peers: &[String]) -> Result<u64, coracle::Error<String>> {
    let client = Client::builder(peers).timeout(Duration::from_secs(30)).connect().await?;
    let visits = client.shard::<Counter>(0).await?;
    visits.write(&1).await?;
    visits.read(&()).await
}

#[test]
fn a_node_and_a_client() {
    let dir = tempfile::tempdir().unwrap();
    let port = LocalClusterConfig::on_free_ports(dir.path()).unwrap().members()[0].peer_port;
    let peer = format!("127.0.0.1:{port}");
    let member = format!("1={peer}").parse().unwrap();
    let _node = start(NodeId(1), dir.path(), vec![member]).unwrap();
    assert_eq!(block_on(visit(&[peer])).unwrap(), 1);
}

mod on_bytes {
    use coracle::bytes::{Buf, BufMut, Bytes, BytesMut};
    use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
    use coracle::{App, Apply, Kind, StateMachine};

    /// Counts the entries of its shard.
    #[derive(Default)]
    pub(crate) struct Counter {
        total: u64,
        buffer: SnapshotBuffer,
    }

    impl StateMachine for Counter {
        fn apply(&mut self, _entry: Apply<'_>, reply: &mut BytesMut) {
            self.total += 1;
            reply.put_u64(self.total);
        }

        fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
            reply.put_u64(self.total);
        }

        fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
            self.buffer.stream(self.total.to_be_bytes().to_vec())
        }

        fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
            if let Some(bytes) = self.buffer.take(part)? {
                let total = (&bytes[..]).try_get_u64();
                self.total = total.map_err(|error| SnapshotError::Damaged(error.to_string()))?;
            }
            Ok(())
        }
    }

    pub(crate) fn app() -> App {
        App::new().fixed("counter", Kind::bytes(|_shard| Counter::default()), 16)
    }
}

#[test]
fn a_machine_on_bytes_restarts_from_its_snapshot_and_its_log() -> Outcome {
    let cluster = MemoryCluster::for_app(&on_bytes::app())?;
    let counter = cluster.client().shard::<Bytes>(0).wait()?;
    assert_eq!(counter.write("+1").wait()?.get_u64(), 1);
    cluster.snapshot(counter.id())?;
    assert_eq!(counter.write("+1").wait()?.get_u64(), 2);
    for node in cluster.nodes() {
        cluster.restart(node)?;
    }
    assert_eq!(counter.read("").wait()?.get_u64(), 2);
    Ok(())
}

async fn ingest(node: &NodeHandle, shard: ShardId, events: &[Vec<u8>]) -> Result<(), BatchError> {
    let mut in_flight = VecDeque::new();
    let mut events = events.iter().peekable();
    while let Some(first) = events.next() {
        let mut batch = Batch::new();
        batch.push(first);
        while batch.len() < 2048
            && let Some(event) = events.next_if(|event| batch.has_room_for(event.len()))
        {
            batch.push(event);
        }
        in_flight.push_back(node.propose_batch(shard, batch));
        if in_flight.len() == 4
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.await?;
        }
    }
    for pending in in_flight {
        pending.await?;
    }
    Ok(())
}

#[test]
fn batches_through_a_handle() {
    let dir = tempfile::tempdir().unwrap();
    let node = single_node(dir.path(), Kind::bytes(|_| on_bytes::Counter::default()));
    // Unlike a handle, a client waits for the election.
    reaches(&node, 0);
    block_on(ingest(&node.handle(), ShardId(0), &vec![Vec::new(); 5000])).unwrap();
    reaches(&node, 5000);
}

fn stream(counter: &Shard<Counter>, amounts: &[u64]) -> Result<(), ProducerError> {
    let mut producer = counter.producer();
    for amount in amounts {
        producer.blocking_write(amount)?;
    }
    producer.blocking_flush()
}

#[test]
fn a_stream_through_a_producer() -> Outcome {
    let cluster = MemoryCluster::for_app(&app())?;
    let counter = cluster.client().shard(0).wait()?;
    stream(&counter, &[1; 5000])?;
    assert_eq!(counter.read(&()).wait()?, 5000);
    Ok(())
}

/// Forgets half of its count every minute.
struct Fading(u64);

impl StateMachine for Fading {
    fn apply(&mut self, entry: Apply<'_>, _reply: &mut BytesMut) {
        match &entry.payload[..] {
            b"fade" => self.0 /= 2,
            _ => self.0 += 1,
        }
    }

    fn query(&self, _request: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0.to_be_bytes());
    }

    fn hook(&self) -> Option<&dyn LeaderHook> {
        Some(self)
    }
}

impl LeaderHook for Fading {
    fn times(&self) -> HookTimes {
        if self.0 == 0 { HookTimes::NEVER } else { HookTimes::every(Duration::from_secs(60)) }
    }

    fn call(&self, _call: HookCall) -> Vec<Bytes> {
        vec![Bytes::from_static(b"fade")]
    }
}

#[test]
fn a_hook() {
    let dir = tempfile::tempdir().unwrap();
    reaches(&single_node(dir.path(), Kind::bytes(|_| Fading(8))), 4);
}

/// Suspects a peer after two seconds of silence.
#[derive(Debug)]
struct Patient(Duration);

impl FailureDetector for Patient {
    fn pulsed(&mut self, _at: Duration) {}

    fn heard(&mut self, at: Duration) {
        self.0 = self.0.max(at);
    }

    fn forgive(&mut self, now: Duration) {
        self.0 = now;
    }

    fn suspects(&self, now: Duration) -> bool {
        now > self.0 + Duration::from_secs(2)
    }
}

fn patient(config: Config) -> NodeBuilder {
    let app = App::new().fixed("counter", Kind::of::<Counter>(), 16);
    Node::for_app(config, &app).failure_detector(|_peer, now| Box::new(Patient(now)))
}

#[test]
fn failure_detectors_are_asked_and_a_wrong_one_does_no_harm() {
    static ASKED: AtomicBool = AtomicBool::new(false);
    #[derive(Debug)]
    struct Wrong;
    impl FailureDetector for Wrong {
        fn pulsed(&mut self, _: Duration) {}
        fn heard(&mut self, _: Duration) {}
        fn forgive(&mut self, _: Duration) {}
        fn suspects(&self, _: Duration) -> bool {
            ASKED.store(true, Ordering::Relaxed);
            true
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let config = LocalClusterConfig::on_free_ports(dir.path()).unwrap();
    let cluster = LocalCluster::start_with(&config, |config| match config.id {
        NodeId(1) => patient(config).failure_detector(|_, _| Box::new(Wrong)),
        _ => patient(config),
    })
    .unwrap();
    wait::until("a verdict", SOON, || {
        ASKED.load(Ordering::Relaxed).then_some(()).ok_or(String::new())
    });
    let client = cluster.client().timeout(SOON).connect().wait().unwrap();
    let counter = client.shard::<Counter>(0).wait().unwrap();
    counter.write(&1).wait().unwrap();
    assert_eq!(counter.read(&()).wait(), Ok(1));
}

#[test]
fn the_counter_survives_failures() -> Result<(), Box<dyn Error>> {
    let cluster = MemoryCluster::for_app(&app())?;
    let counter = cluster.client().create::<Counter>("tenant-42", "counter").wait()?;
    counter.write(&5).wait()?;

    cluster.isolate(cluster.leader(counter.id())?)?;
    counter.write(&2).wait()?;
    cluster.heal()?;

    cluster.snapshot(counter.id())?;
    for node in cluster.nodes() {
        cluster.restart(node)?;
    }
    assert_eq!(counter.read(&()).wait()?, 7);
    assert!(cluster.verify(counter.id())?.is_consistent());
    Ok(())
}
