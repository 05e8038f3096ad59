//! Tests that concurrent calls, which travel together, keep their own results and timeouts.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use coracle::batch::Replies;
use coracle::durable::Durable;
use coracle::error::{ClientError, ProposeError, QueryError};
use coracle::logs::{Log, Start};
use coracle::memory::MemoryLimit;
use coracle::sessions::Entry;
use coracle::snapshot::{Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::store::KeyRange;
use coracle::versions::Schema;
use coracle::{
    App, Apply, Batch, Client, Config, Consistency, Error, Kind, LogIndex, Node, NodeBuilder,
    NodeHandle, Shard, ShardId, StateMachine, Store,
};
use coracle_shard::feed::limits::{READ_WAIT_MAX, READ_WAIT_MIN, READS_PER_CONNECTION_MAX};
use futures_executor::block_on;
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use futures_util::{FutureExt, TryFutureExt};

use crate::embedding::cluster::{Cluster, open};
use crate::support::wait::SOON;

const SHARD: ShardId = ShardId(0);
const OTHER: ShardId = ShardId(1);
const NOW: Consistency = Consistency::Linearizable;
const LONG_BYTES: usize = 256 << 10;

/// Replies with the first 16 bytes of each request. Some first words have a meaning:
///
/// - `long` puts [`LONG_BYTES`] of padding before the reply.
/// - `free` claims to free memory, but does not, so that a full shard stays full.
/// - `bad` fails the schema check if there is one, and panics otherwise.
#[derive(Clone, Default)]
struct Echo {
    /// The machine blocks while a test holds this lock.
    gate: Arc<Mutex<()>>,
    has_check: bool,
    applied_bytes: u64,
}

impl StateMachine for Echo {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.applied_bytes += entry.payload.len() as u64;
        self.query(entry.payload, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        drop(self.gate.lock());
        assert!(!request.starts_with(b"bad"), "a bad request");
        if request.starts_with(b"long") {
            reply.put_bytes(0, LONG_BYTES);
        }
        reply.put_slice(&request[..request.len().min(16)]);
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        payload.starts_with(b"free")
    }

    fn memory_bytes(&self) -> u64 {
        self.applied_bytes
    }

    fn schema(&self) -> Schema {
        if !self.has_check {
            return Schema::default();
        }
        Schema::new(1).check(|command| match command.starts_with(b"bad") {
            true => Err("a bad command".to_owned()),
            false => Ok(1),
        })
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        SnapshotBuffer::default().stream(vec![0])
    }

    fn restore(&mut self, _: Restore<'_>) -> Result<(), SnapshotError> {
        Ok(())
    }
}

fn app(kind: impl Into<Kind>) -> App {
    App::new().fixed("echo", kind, 2)
}

fn plain(config: Config, echo: Echo) -> NodeBuilder {
    Node::for_app(config, &app(Kind::bytes(move |_| echo.clone()).without_sessions()))
}

fn with_sessions(config: Config, echo: Echo) -> NodeBuilder {
    Node::for_app(config, &app(Kind::bytes(move |_| echo.clone())))
}

/// Runs the machines outside the core, so that the gate blocks only [`SHARD`].
fn durable(config: Config, echo: Echo) -> NodeBuilder {
    let machine = move |shard: ShardId| if shard == SHARD { echo.clone() } else { Echo::default() };
    Node::for_app(config, &app(Durable::in_memory(machine)))
}

#[derive(Clone, Copy, Debug)]
enum Method {
    NodePropose,
    NodeQuery,
    Propose,
    Write,
    Query,
}

const PROPOSALS: [Method; 3] = [Method::NodePropose, Method::Propose, Method::Write];
const QUERIES: [Method; 2] = [Method::NodeQuery, Method::Query];

impl Method {
    /// Returns the payload that takes `request` to a machine with sessions.
    fn encode(self, request: &str) -> Bytes {
        let request = Bytes::copy_from_slice(request.as_bytes());
        match self {
            Self::NodePropose | Self::Propose => Entry::Plain(request).encode(),
            _ => request,
        }
    }
}

type Outcome = Result<Bytes, ClientError>;

fn cause(error: Error) -> ClientError {
    match error {
        Error::NotApplied(cause) | Error::Unknown(cause) => cause,
        other => panic!("{other}"),
    }
}

/// One node that runs [`Echo`], and a client of it.
struct Rig {
    client: Client,
    shard: Shard<Bytes>,
    node: NodeHandle,
    gate: Arc<Mutex<()>>,
    _cluster: Cluster,
}

impl Rig {
    fn start(build: fn(Config, Echo) -> NodeBuilder) -> Self {
        let (mut cluster, echo) = (Cluster::new(1, 2), Echo::default());
        let client = cluster.start_all(|config| build(config, echo.clone()));
        client.query(SHARD, "ready", NOW).wait().unwrap();
        let shard = open(&client, SHARD);
        Self { client, shard, node: cluster.node(0), gate: echo.gate, _cluster: cluster }
    }

    /// Starts a call. Converts the errors of the node to those of a client.
    fn call(&self, method: Method, payload: Bytes) -> LocalBoxFuture<'static, Outcome> {
        let Self { client, shard, node, .. } = self;
        let propose_error = |error: ProposeError| match error.rejection() {
            Some(reason) => ClientError::Rejected(reason.to_owned()),
            None if error == ProposeError::OutOfMemory => ClientError::OutOfMemory,
            None => panic!("{error}"),
        };
        let query_error = |error: QueryError| match error.rejection() {
            Some(reason) => ClientError::Rejected(reason.to_owned()),
            None => panic!("{error}"),
        };
        match method {
            Method::NodePropose => node
                .propose(SHARD, payload)
                .map_ok(|it| it.reply)
                .map_err(propose_error)
                .boxed_local(),
            Method::NodeQuery => node.query(SHARD, payload, NOW).map_err(query_error).boxed_local(),
            Method::Propose => client.propose(SHARD, payload).map_ok(|it| it.reply).boxed_local(),
            Method::Write => shard.write(payload).map_err(cause).boxed_local(),
            Method::Query => client.query(SHARD, payload, NOW).boxed_local(),
        }
    }

    /// Starts all calls before the machine can answer the first, and returns their results.
    fn burst<F: Future>(&self, calls: impl Iterator<Item = F>) -> Vec<F::Output> {
        let blocked = self.gate.lock().unwrap();
        let calls = join_all(calls);
        drop(blocked);
        block_on(calls)
    }

    /// Sends a burst in which a few requests start with `rare` and the others with `usual`. Checks
    /// that each reply belongs to its call, and returns the errors with their positions.
    fn failures(&self, method: Method, usual: &str, rare: &str) -> Vec<(usize, ClientError)> {
        let request = |at: usize| format!("{} {at}", if RARE.contains(&at) { rare } else { usual });
        let calls = (0..BURST).map(|at| self.call(method, method.encode(&request(at))));
        let mut failures = Vec::new();
        for (at, outcome) in self.burst(calls).into_iter().enumerate() {
            match outcome {
                Ok(reply) => assert!(reply.ends_with(request(at).as_bytes()), "{method:?} {at}"),
                Err(error) => failures.push((at, error)),
            }
        }
        failures
    }
}

/// The number of calls in a burst. Their long replies total 25 MiB.
const BURST: usize = 100;

/// The positions of the calls that differ from the rest of a burst.
const RARE: [usize; 4] = [20, 50, 51, BURST - 1];

#[test]
fn a_batch_is_refused_if_a_command_only_looks_like_part_of_a_round() {
    let rig = Rig::start(|config, echo| with_sessions(config, Echo { has_check: true, ..echo }));
    let good = Method::Propose.encode("good");
    let batch = Batch::from_iter([&good, "한글".as_bytes(), &good]).with_replies(Replies::Last);
    let error = rig.client.propose_batch(SHARD, batch).wait().unwrap_err();
    assert!(error.to_string().contains("command 1 of its batch"), "{error}");
}

#[test]
fn a_command_that_fails_the_check_or_a_query_that_panics_fails_alone() {
    let rig = Rig::start(|config, echo| with_sessions(config, Echo { has_check: true, ..echo }));
    for method in PROPOSALS.into_iter().chain(QUERIES) {
        let failures = rig.failures(method, "good", "bad");
        assert!(failures.iter().map(|(at, _)| *at).eq(RARE), "{method:?}: {failures:?}");
        for (_, error) in failures {
            assert!(matches!(&error, ClientError::Rejected(it) if it.contains("a bad")), "{error}");
        }
    }
}

#[test]
fn a_command_that_a_layer_drops_fails_alone() {
    let rig = Rig::start(with_sessions);
    for method in [Method::NodePropose, Method::Propose] {
        let calls = (0..BURST).map(|at| match RARE.contains(&at) {
            true => rig.call(method, "no session header".into()),
            false => rig.call(method, method.encode(&format!("good {at}"))),
        });
        for (at, outcome) in rig.burst(calls).into_iter().enumerate() {
            match (RARE.contains(&at), outcome) {
                (true, Err(ClientError::Rejected(_))) => {}
                (false, Ok(reply)) if reply.ends_with(format!("good {at}").as_bytes()) => {}
                (_, outcome) => panic!("{method:?} {at}: {outcome:?}"),
            }
        }
    }
}

#[test]
fn a_freeing_command_succeeds_among_commands_that_the_memory_limit_refuses() {
    let rig =
        Rig::start(|config, echo| with_sessions(config, echo).memory_limit(MemoryLimit::new(1000)));
    rig.shard.write([0; 1000]).wait().unwrap();
    let adding = (0..BURST).filter(|at| !RARE.contains(at));
    let expected: Vec<_> = adding.map(|at| (at, ClientError::OutOfMemory)).collect();
    for method in PROPOSALS {
        assert_eq!(rig.failures(method, "add", "free"), expected, "{method:?}");
    }
}

#[test]
fn the_replies_to_a_burst_may_exceed_the_limit_of_one_reply() {
    let rig = Rig::start(with_sessions);
    for method in PROPOSALS.into_iter().chain(QUERIES) {
        let failures = rig.failures(method, "long", "short");
        assert!(failures.is_empty(), "{method:?}: {failures:?}");
    }
}

/// Checks a burst that is longer than a round, and has batches, large payloads and dropped calls.
/// Both functions start a call that resolves to its first index.
fn assert_consecutive(
    rig: &Rig,
    propose: impl Fn(Vec<u8>) -> LocalBoxFuture<'static, LogIndex>,
    propose_batch: impl Fn(Batch) -> LocalBoxFuture<'static, LogIndex>,
) {
    let three = || propose_batch(["a", "b", "c"].into_iter().collect());
    let mut next = block_on(three()).0 + 3;
    let calls = (0..1300).filter_map(|at| {
        let (call, count) = match at {
            20 | 40 | 41 | 1250 => (three(), 3),
            30 | 42 | 1260 => (propose(vec![0; LONG_BYTES]), 1),
            _ => (propose(vec![0; 8]), 1),
        };
        let expected = LogIndex(next);
        next += count;
        let checked = call.map(move |index| assert_eq!(index, expected, "call {at}"));
        (at % 10 != 7).then_some(checked)
    });
    rig.burst(calls);
}

#[test]
fn indexes_are_consecutive_in_the_order_of_the_calls() {
    let rig = Rig::start(plain);
    let Rig { client, node, .. } = &rig;
    assert_consecutive(
        &rig,
        |payload| node.propose(SHARD, payload).map(|it| it.unwrap().index).boxed_local(),
        |batch| node.propose_batch(SHARD, batch).map(|it| it.unwrap().first_index).boxed_local(),
    );
    assert_consecutive(
        &rig,
        |payload| client.propose(SHARD, payload).map(|it| it.unwrap().index).boxed_local(),
        // A client's batches may overtake its single proposals.
        |batch| {
            let mut calls = Vec::from_iter((0..batch.len()).map(|_| client.propose(SHARD, "x")));
            calls.swap_remove(0).map(|it| it.unwrap().index).boxed_local()
        },
    );
}

#[test]
fn a_call_with_a_short_timeout_times_out_alone() {
    let rig = Rig::start(durable);
    let hasty = rig.client.with_timeout(Duration::from_millis(50));
    rig.shard.write("open").wait().unwrap();
    for method in [Method::Propose, Method::Write, Method::Query] {
        let blocked = rig.gate.lock().unwrap();
        let patient = || join_all((0..10).map(|_| rig.call(method, method.encode("patient"))));
        let (before, payload) = (patient(), method.encode("hasty"));
        let call = match method {
            Method::Propose => hasty.propose(SHARD, payload).map_ok(drop).boxed_local(),
            Method::Write => open::<Bytes>(&hasty, SHARD)
                .write(payload)
                .map_err(cause)
                .map_ok(drop)
                .boxed_local(),
            _ => hasty.query(SHARD, payload, NOW).map_ok(drop).boxed_local(),
        };
        let after = patient();
        let error = block_on(call).unwrap_err();
        assert!(
            matches!(error, ClientError::Unavailable(_) | ClientError::OutcomeUnknown(_)),
            "{method:?}: {error}"
        );
        drop(blocked);
        for outcome in [before, after].into_iter().flat_map(block_on) {
            let is_own = outcome.as_ref().is_ok_and(|reply| reply.ends_with(b"patient"));
            assert!(is_own, "{method:?}: {outcome:?}");
        }
    }
}

#[test]
fn a_blocked_shard_with_a_full_queue_leaves_room_for_another_shard() {
    let rig = Rig::start(durable);
    let Rig { client, shard, gate, .. } = &rig;
    shard.write("open").wait().unwrap();
    let _blocked = gate.lock().unwrap();
    // The small calls would use up the requests of a connection, and the large ones the memory.
    let mut first = shard.write("small");
    (0..2000).for_each(|_| drop(shard.write("small")));
    let large = Bytes::from(vec![0; 1 << 20]);
    let refused = (0..1024).find_map(|_| shard.write(&large).now_or_never());
    assert_eq!(refused, Some(Err(Error::NotApplied(ClientError::Overloaded))));

    let other = open::<Bytes>(client, OTHER);
    other.write(large).wait().unwrap();
    assert_eq!(other.read("idle").wait().unwrap(), "idle");
    assert_eq!((&mut first).now_or_never(), None, "the blocked calls are still waiting");
}

#[test]
fn dropped_followers_free_their_slots() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.start_app(&App::new().fixed("log", Log::new(), 1));
    let log = open::<Log>(&client, SHARD);
    log.write("event").wait().unwrap();
    let followers = (0..=READS_PER_CONNECTION_MAX).map(|_| log.follow(Start::End));
    let mut followers = block_on(try_join_all(followers)).unwrap();
    // A follower's first read soon ends by itself. The node holds the next for `READ_WAIT_MAX`.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let reads = join_all(followers.iter_mut().map(|follower| follower.next()));
        assert!(tokio::time::timeout(2 * READ_WAIT_MIN, reads).await.is_err());
    });
    drop(followers);

    let log = log.with_timeout(READ_WAIT_MAX * 2 / 3);
    assert_eq!(log.read_feed(Start::First).wait().unwrap().len(), 1);
}

/// The timeout of calls through a slow link.
const SLOW_TIMEOUT: Duration = Duration::from_millis(1500);

/// Forwards bytes so slowly that [`LONG_BYTES`] take at least twice [`SLOW_TIMEOUT`].
fn trickle(from: &TcpStream, to: &TcpStream) {
    const PIECES: usize = 128;
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut piece = [0; LONG_BYTES / PIECES];
        while let Ok(bytes @ 1..) = from.read(&mut piece)
            && to.write_all(&piece[..bytes]).is_ok()
        {
            thread::sleep(2 * SLOW_TIMEOUT / PIECES as u32);
        }
        drop(to.shutdown(Shutdown::Both));
    });
}

/// The address at which a node behind a proxy listens. The proxy has the one that the node announces, so
/// that no client can bypass it.
const HIDDEN: &str = "127.0.0.2";

/// Runs `calls` with the address of a proxy, which passes the client's and the node's socket to `forward`.
fn behind_proxy(
    cluster: &Cluster,
    forward: impl Fn(TcpStream, TcpStream),
    calls: impl FnOnce(SocketAddr) + Send,
) {
    let port = cluster.configs[0].members[0].peer_port;
    let proxy = TcpListener::bind(("127.0.0.1", port)).unwrap();
    proxy.set_nonblocking(true).unwrap();
    let address = proxy.local_addr().unwrap();
    thread::scope(|scope| {
        let calls = scope.spawn(move || calls(address));
        while !calls.is_finished() {
            if let Ok((near, _)) = proxy.accept() {
                forward(near, TcpStream::connect((HIDDEN, port)).unwrap());
            }
            thread::sleep(Duration::from_millis(10));
        }
    });
}

#[test]
fn calls_outlast_their_timeout_while_their_bytes_keep_moving() {
    let mut cluster = Cluster::new(1, 2).with(|config| config.listen = Some(HIDDEN.to_owned()));
    cluster.start(0, |config| plain(config, Echo::default()));
    let forward = |near, far| {
        trickle(&near, &far);
        trickle(&far, &near);
    };
    behind_proxy(&cluster, forward, |address| {
        let connect = || {
            let client = Client::builder([address]).timeout(SOON).connect().wait().unwrap();
            client.propose(SHARD, "ready").wait().unwrap();
            client.with_timeout(SLOW_TIMEOUT)
        };
        // With one client, the bytes of either call could keep the other alive.
        let (reader, writer) = (connect(), connect());
        let download = reader.query(SHARD, "long", NOW);
        let upload = writer.propose(SHARD, vec![0; LONG_BYTES]);
        assert_eq!(download.wait().unwrap().len(), LONG_BYTES + "long".len());
        upload.wait().unwrap();
    });
}

#[test]
fn a_watcher_does_not_download_the_changes_of_others() {
    const VALUE_BYTES: usize = 100 << 10;
    let mut cluster = Cluster::new(1, 1).with(|config| config.listen = Some(HIDDEN.to_owned()));
    cluster.start(0, |config| Node::for_app(config, &App::new().fixed("store", Store::new(), 1)));
    let downloaded = Arc::new(AtomicUsize::new(0));
    let forward = |near: TcpStream, far: TcpStream| {
        let (mut from, mut to) = (near.try_clone().unwrap(), far.try_clone().unwrap());
        thread::spawn(move || std::io::copy(&mut from, &mut to));
        let (downloaded, mut piece) = (downloaded.clone(), [0; 4096]);
        thread::spawn(move || {
            while let Ok(bytes @ 1..) = (&far).read(&mut piece) {
                downloaded.fetch_add(bytes, SeqCst);
                drop((&near).write_all(&piece[..bytes]));
            }
        });
    };
    behind_proxy(&cluster, forward, |address| {
        let client = Client::builder([address]).timeout(SOON).connect().wait().unwrap();
        let store = open::<Store>(&client, SHARD);
        let [mut own, _other] =
            ["a", "b"].map(|it| store.watch(KeyRange::prefix(it)).wait().unwrap());
        (0..30).for_each(|_| store.put("b", vec![7; VALUE_BYTES]).wait().unwrap());
        store.put("a", "own").wait().unwrap();
        assert_eq!(own.blocking().next().unwrap().unwrap().value.unwrap(), "own");
    });
    assert!(downloaded.load(SeqCst) < VALUE_BYTES, "{downloaded:?}");
}
