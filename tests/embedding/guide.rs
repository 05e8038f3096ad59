//! Runs the listings of the guide, and checks that the guide shows no others.

use std::collections::VecDeque;
use std::error::Error;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle::bytes::{Buf, Bytes, BytesMut};
use coracle::detector::FailureDetector;
use coracle::error::{BatchError, ClientError, ProducerError, ProposeError, StartError};
use coracle::hook::{HookCall, HookTimes, LeaderHook};
use coracle::server::{self, ServerConfig};
use coracle::timers::{Entry, TimerId, TimerReply, Timers};
use coracle::{
    Apply, Batch, Client, Config, Consistency, LocalCluster, LocalClusterConfig, Member, Node,
    NodeBuilder, NodeHandle, NodeId, ShardId, StateMachine, typed,
};
use futures_executor::block_on;

use crate::embedding::client::{SHARD, plain};
use crate::embedding::cluster::Fixture;
use crate::embedding::counter::{Counter, machine};
use crate::embedding::typed::{Change, SoldOut, Stock};
use crate::support::wait::{self, SOON};

#[test]
fn every_listing_is_code_that_tests_run() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let sources = [
        include_str!("versions/releases.rs"),
        include_str!("guide.rs"),
        include_str!("created_shards.rs"),
        include_str!("../../examples/counter.rs"),
        include_str!("../../examples/large_state.rs"),
        include_str!("../../examples/redb.rs"),
        include_str!("../../examples/wal.rs"),
        // Its `main` is visible only so that a test can call it.
        &include_str!("typed_counter.rs").replace("pub(crate) ", ""),
    ]
    .map(words);
    let pages = [
        include_str!("../../docs/embedding.md"),
        include_str!("../../docs/shards.md"),
        include_str!("../../README.md"),
    ];
    let listings: Vec<_> = pages.iter().flat_map(|page| page.split("```rust").skip(1)).collect();
    assert!(!listings.is_empty());
    for listing in listings {
        let listing = listing.split_once("```").unwrap().0;
        assert!(sources.iter().any(|source| source.contains(&words(listing))), "{listing}");
    }
}

fn reaches(client: &Client, wanted: u64) {
    wait::until("the count", SOON, || {
        let found = client.query(SHARD, "", Consistency::Linearizable).wait().unwrap().get_u64();
        (found == wanted).then_some(()).ok_or(format!("{found}, not {wanted}"))
    });
}

async fn sell(client: &typed::Client<Stock>, item: String) -> Result<bool, Box<dyn Error>> {
    match client.propose(client.shard_of(item.as_bytes()), &Change::Take { item }).await {
        Ok(_left) => Ok(true),
        Err(typed::Error::Machine(SoldOut)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[test]
fn a_typed_client() {
    let Fixture { client, .. } = &Fixture::start(1, typed::machine::<Stock>);
    let client = typed::Client::<Stock>::new(client.clone());
    let delivery = Change::Add { item: "tea".into(), count: 1 };
    client.propose(client.shard_of(b"tea"), &delivery).wait().unwrap();
    assert_eq!([(); 2].map(|()| block_on(sell(&client, "tea".into())).unwrap()), [true, false]);
}

fn start(id: NodeId, dir: &Path, members: Vec<Member>) -> Result<Node, StartError> {
    let mut config = Config::new(id, dir, members);
    config.cores = 2;
    config.shards = 64;
    Node::builder(config, machine).admin("127.0.0.1:0").start()
}

fn key_value_server(config: Config, password_file: &Path) -> NodeBuilder {
    let mut settings = ServerConfig::default();
    settings.requirepass_file = Some(password_file.into());
    server::builder_with(config, settings)
}

#[test]
fn the_server_reads_its_own_settings() {
    let dir = tempfile::tempdir().unwrap();
    let config = LocalClusterConfig::on_free_ports(dir.path()).unwrap().nodes().remove(0);
    let file = dir.path().join("password");
    let missing = key_value_server(config.clone(), &file).check();
    assert!(matches!(missing, Err(StartError::Credentials(error)) if error.path == file));
    std::fs::write(&file, "s3cret").unwrap();
    key_value_server(config, &file).check().unwrap();
}

async fn visit(peers: &[String], page: &str) -> Result<Bytes, ClientError> {
    let client = Client::builder(peers).timeout(Duration::from_secs(30)).connect().await?;
    let shard = client.shard_of(page.as_bytes());
    client.propose_once(shard, page.to_owned()).await?;
    client.query(shard, page.to_owned(), Consistency::Linearizable).await
}

#[test]
fn a_node_and_a_client() {
    let dir = tempfile::tempdir().unwrap();
    let member = LocalClusterConfig::on_free_ports(dir.path()).unwrap().members().remove(0);
    let peer = format!("127.0.0.1:{}", member.peer_port);
    let _node = start(NodeId(1), dir.path(), vec![member]).unwrap();
    assert_eq!(block_on(visit(&[peer], "/")).unwrap().get_u64(), 1);
}

async fn write_and_read(node: &NodeHandle) -> Result<(), Box<dyn Error>> {
    let shard = ShardId(0);
    let done = node.propose(shard, "five!").await?;
    println!("applied at index {}: {:?}", done.index, done.reply);

    let now = node.query(shard, "", Consistency::Linearizable).await?;
    let staleness = Duration::from_millis(500);
    let recent = node.query(shard, "", Consistency::Bounded { staleness }).await?;
    println!("{now:?} {recent:?}");
    Ok(())
}

fn write_all(node: &NodeHandle, shard: ShardId, lines: Vec<String>) -> Result<(), ProposeError> {
    for pending in node.propose_many(shard, lines) {
        pending.wait()?;
    }
    Ok(())
}

#[test]
fn proposals_through_a_handle() {
    let Fixture { client, cluster } = &Fixture::start(1, plain);
    let node = &cluster.handles()[0];
    block_on(write_and_read(node)).unwrap();
    write_all(node, SHARD, vec![String::new(); 3]).unwrap();
    reaches(client, 4);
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
    let Fixture { client, cluster } = &Fixture::start(1, plain);
    block_on(ingest(&cluster.handles()[0], SHARD, &vec![Vec::new(); 5000])).unwrap();
    reaches(client, 5000);
}

fn stream(client: &Client, shard: ShardId, events: &[Vec<u8>]) -> Result<(), ProducerError> {
    let mut producer = client.producer(shard);
    for event in events {
        producer.blocking_send(event)?;
    }
    producer.blocking_flush()
}

#[test]
fn a_stream_through_a_producer() {
    let Fixture { client, .. } = &Fixture::start(1, machine);
    stream(client, SHARD, &vec![Vec::new(); 5000]).unwrap();
    reaches(client, 5000);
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
    reaches(&Fixture::start(1, |_| Box::new(Fading(8))).client, 4);
}

/// For shards with `Timers::new(Store::default())`.
async fn remind(
    node: &NodeHandle,
    at_ms: u64, // milliseconds since 1970
    payload: Bytes,
) -> Result<Option<TimerId>, Box<dyn Error>> {
    let set = Entry::Set { at_ms, payload }.encode();
    let done = node.propose(ShardId(0), set).await?;
    match TimerReply::decode(&done.reply)? {
        TimerReply::Set(timer) => Ok(Some(timer)),
        _ => Ok(None), // too many timers, or too large a payload
    }
}

#[test]
fn a_timer() {
    let Fixture { client, cluster } =
        &Fixture::start(1, |_| Box::new(Timers::new(Counter::default())));
    assert!(block_on(remind(&cluster.handles()[0], 1, Bytes::new())).unwrap().is_some());
    reaches(client, 1);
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
    Node::builder(config, machine).failure_detector(|_peer, now| Box::new(Patient(now)))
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
    client.propose_once(SHARD, "").wait().unwrap();
    reaches(&client, 1);
}

mod unit_test {
    use crate::embedding::typed_counter::Counter;

    #[test]
    fn the_counter_survives_failures() -> Result<(), Box<dyn std::error::Error>> {
        use coracle::testing::MemoryCluster;
        use coracle::{Consistency, ShardId, typed};

        let cluster = MemoryCluster::start(typed::machine::<Counter>)?;
        let client = typed::Client::<Counter>::new(cluster.client());
        let shard = ShardId(0);
        assert_eq!(client.propose(shard, &5).wait()?, 5);

        // The other two nodes continue without the leader.
        let leader = cluster.leader(shard)?;
        cluster.stop(leader)?;
        assert_eq!(client.propose(shard, &2).wait()?, 7);
        cluster.restart(leader)?;

        // Every replica restores the same state from its snapshot.
        cluster.snapshot(shard)?;
        let caught_up = Consistency::Bounded { staleness: std::time::Duration::ZERO };
        for node in cluster.nodes() {
            cluster.restart(node)?;
            let replica = typed::Client::<Counter>::new(cluster.client_of(node)?);
            assert_eq!(replica.query(shard, &(), caught_up).wait()?, 7);
        }
        Ok(())
    }
}
