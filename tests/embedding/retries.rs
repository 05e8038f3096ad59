//! Tests of calls whose connection breaks, while other clients go on before the retry.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{assert_matches, thread};

use bytes::{Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::logs::{Log, Retention, Start};
use coracle::sessions::{Entry, SessionLimits};
use coracle::{
    App, Apply, Client, Consistency, Error, Kind, LogIndex, Node, Shard, ShardId, StateMachine,
};
use coracle_shard::feed::Change;

use crate::embedding::cluster::{Cluster, open};
use crate::support::wait::{self, SOON};

const SHARD: ShardId = ShardId(0);

/// The shard of a [`Latest`].
const WITHOUT_SESSIONS: ShardId = ShardId(1);

/// Keeps its last command.
#[derive(Default)]
struct Latest(Bytes);

impl StateMachine for Latest {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.0 = entry.payload.clone();
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }
}

/// Breaks the connection of the next request that contains `pattern`.
struct Trap {
    pattern: Vec<u8>,
    /// Whether the request reaches the node.
    delivers: bool,
    /// Receives the silenced connection to the client, and the request.
    caught: mpsc::Sender<(TcpStream, Vec<u8>)>,
}

type SharedTrap = Arc<Mutex<Option<Trap>>>;

/// One node, whose published address is that of a relay.
struct Relayed {
    /// The handle of another client, whose connection stays intact.
    other: Shard<Log>,
    _cluster: Cluster,
    trap: SharedTrap,
    address: String,
}

fn connect(address: &str) -> Client {
    Client::builder([address]).timeout(SOON).connect().wait().unwrap()
}

fn log(client: &Client) -> Shard<Log> {
    open(client, SHARD)
}

impl Relayed {
    fn start() -> Self {
        let mut cluster = Cluster::new(1, 2).with(|config| {
            config.members[0].peer_host = "127.0.0.2".into();
            config.listen = Some("127.0.0.1".into());
            // A client must not give up a silenced connection before the test breaks it.
            config.election_timeout_ms = 10_000;
        });
        let (port, trap) = (cluster.configs[0].members[0].peer_port, SharedTrap::default());
        let address = format!("127.0.0.2:{port}");
        let (listener, shared) = (TcpListener::bind(&address).unwrap(), Arc::downgrade(&trap));
        thread::spawn(move || {
            while let (Ok((client, _)), Some(trap)) = (listener.accept(), shared.upgrade()) {
                let trap = Arc::downgrade(&trap);
                thread::spawn(move || relay(client, port, || trap.upgrade()));
            }
        });
        let latest = Kind::bytes(|_| Latest::default()).without_sessions();
        let app = App::new()
            .fixed("log", Log::new(), 1)
            .fixed("latest", latest, 1)
            .kind("topic", Log::new());
        cluster.start(0, |config| Node::for_app(config, &app));
        log(&connect(&address)).write("old").wait().unwrap();
        Self { other: log(&connect(&address)), _cluster: cluster, trap, address }
    }

    fn client(&self) -> Client {
        connect(&self.address)
    }

    /// Starts `call`, and breaks the connection of its request after `meanwhile` has run.
    fn interrupt<T>(
        &self,
        (pattern, delivers): (&[u8], bool),
        call: impl FnOnce(Client) -> T,
        meanwhile: impl FnOnce(),
    ) -> T {
        let (caught, connection) = mpsc::channel();
        *self.trap.lock().unwrap() = Some(Trap { pattern: pattern.to_vec(), delivers, caught });
        let pending = call(self.client());
        let (connection, _) = connection.recv_timeout(SOON).unwrap();
        meanwhile();
        connection.shutdown(Shutdown::Both).unwrap();
        pending
    }

    /// Calls `is_unknown` with rising timeouts until its request times out. Then breaks the connection, and
    /// returns the request.
    fn time_out(
        &self,
        (pattern, delivers): (&[u8], bool),
        is_unknown: impl Fn(Duration) -> bool,
    ) -> Vec<u8> {
        let (caught, connection) = mpsc::channel();
        *self.trap.lock().unwrap() = Some(Trap { pattern: pattern.to_vec(), delivers, caught });
        assert!((0..8).any(|attempt| is_unknown(Duration::from_millis(100 << attempt))));
        let (connection, request) = connection.recv_timeout(SOON).unwrap();
        connection.shutdown(Shutdown::Both).unwrap();
        request
    }

    /// Sends a `request` that the network has held back, and waits for its response.
    fn deliver_late(&self, request: &[u8]) {
        let mut connection = TcpStream::connect(&self.address).unwrap();
        connection.set_read_timeout(Some(SOON)).unwrap();
        connection.write_all(request).unwrap();
        connection.read_exact(&mut [0]).unwrap();
    }

    /// Appends the command "order" with `append`, and loses the reply.
    fn lose_reply<T>(&self, append: impl FnOnce(Client) -> T) -> T {
        let before = self.end();
        self.interrupt((b"order", true), append, || until(|| self.end() > before))
    }

    fn end(&self) -> LogIndex {
        self.other.feed_info().wait().unwrap().end
    }

    /// Appends records, so that positions up to `count` can be stored.
    fn fill(&self, count: usize) {
        for call in Vec::from_iter((0..count).map(|_| self.other.write("old"))) {
            call.wait().unwrap();
        }
    }

    fn position(&self) -> Option<u64> {
        self.other.feed_info().wait().unwrap().positions.get("mailer").map(|index| index.0)
    }

    fn limit_replies(&self, shard_bytes: u64) {
        let limits = Entry::Configure(SessionLimits { shard_bytes, ..SessionLimits::default() });
        self.client().propose(SHARD, limits.encode()).wait().unwrap();
    }
}

impl Drop for Relayed {
    /// Ends the relay's listener.
    fn drop(&mut self) {
        self.trap = SharedTrap::default();
        drop(TcpStream::connect(&self.address));
    }
}

fn relay(
    mut client: TcpStream,
    port: u16,
    trap: impl Fn() -> Option<SharedTrap>,
) -> io::Result<()> {
    let mut node = TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true).and(node.set_nodelay(true))?;
    let is_silent = Arc::new(AtomicBool::new(false));
    let (mut from, mut to, drops) = (node.try_clone()?, client.try_clone()?, is_silent.clone());
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if !drops.load(Ordering::SeqCst) {
                to.write_all(&buffer[..length])?;
            }
        }
        to.shutdown(Shutdown::Both)
    });
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        let bytes = &buffer[..length];
        let is_meant = |it: &mut Trap| bytes.windows(it.pattern.len()).any(|at| at == it.pattern);
        if let Some(trap) = trap().and_then(|trap| trap.lock().unwrap().take_if(is_meant)) {
            is_silent.store(true, Ordering::SeqCst);
            trap.caught.send((client.try_clone()?, bytes.to_vec())).unwrap();
            if !trap.delivers {
                continue;
            }
        }
        node.write_all(bytes)?;
    }
    node.shutdown(Shutdown::Both)
}

#[track_caller]
fn until(is_applied: impl Fn() -> bool) {
    wait::until("the request", SOON, || is_applied().then_some(()).ok_or("not applied".to_owned()));
}

#[track_caller]
fn assert_unknown(result: &Result<(), Error>) {
    assert_matches!(result, Err(Error::Unknown(_)));
}

#[test]
fn a_write_that_has_timed_out_is_not_applied_after_the_next_read() {
    let node = Relayed::start();
    let own = log(&node.client());
    own.write("first").wait().unwrap();
    let request = node.time_out((b"order", false), |timeout| {
        matches!(own.with_timeout(timeout).write("order").wait(), Err(Error::Unknown(_)))
    });
    // A full log refuses most entries, but must not refuse the read.
    let full = Retention::new().max_bytes(100_000).when_full(coracle::logs::WhenFull::Refuse);
    node.other.set_retention(Some(full)).wait().unwrap();
    let refusal = (0..100).find_map(|_| node.other.write([0; 50_000]).wait().err());
    assert_eq!(refusal, Some(Error::NotApplied(ClientError::LogFull)));
    own.feed_info().wait().unwrap();

    node.other.set_retention(None).wait().unwrap();
    node.other.trim(u64::MAX).wait().unwrap();
    node.deliver_late(&request);
    own.write("last").wait().unwrap();
    let records = own.read_feed(Start::First).wait().unwrap();
    assert_eq!(records.len(), 1);
}

#[test]
fn a_lost_proposal_without_a_session_is_not_applied_after_the_next_read() {
    let node = Relayed::start();
    let client = node.client();
    let read = || client.query(WITHOUT_SESSIONS, "", Consistency::Linearizable).wait().unwrap();
    client.propose(WITHOUT_SESSIONS, "first").wait().unwrap();
    let request = node.time_out((b"order", false), |timeout| {
        let result = client.with_timeout(timeout).propose(WITHOUT_SESSIONS, "order").wait();
        result.is_err_and(|error| error.outcome_is_unknown())
    });
    assert_eq!(read(), "first");
    node.deliver_late(&request);
    assert_eq!(read(), "first");
    client.propose(WITHOUT_SESSIONS, "last").wait().unwrap();
    assert_eq!(read(), "last");
}

#[test]
fn batches_that_wait_for_the_gate_are_not_overtaken() {
    let node = Relayed::start();
    for _ in 0..10 {
        let client = node.client();
        let send = |_| {
            thread::yield_now();
            client.propose_batch(WITHOUT_SESSIONS, ["x"].into_iter().collect())
        };
        let calls = Vec::from_iter((0..100).map(send));
        let indexes =
            Vec::from_iter(calls.into_iter().map(|call| call.wait().unwrap().first_index));
        assert!(indexes.is_sorted(), "{indexes:?}");
    }
}

#[test]
fn a_lost_deletion_is_not_applied_after_the_next_lookup_or_creation() {
    let node = Relayed::start();
    let client = node.client();
    let find = || client.find_shard("tenant").wait().unwrap().map(|shard| shard.id);
    let create = || Some(client.create::<Log>("tenant", "topic").wait().unwrap().id());
    let shard = create();
    for look in [&find as &dyn Fn() -> _, &create] {
        let request = node.time_out((b"Delete", false), |timeout| {
            let result = client.with_timeout(timeout).delete_shard("tenant").wait();
            result.is_err_and(|error| error.outcome_is_unknown())
        });
        assert_eq!(look(), shard);
        node.deliver_late(&request);
        assert_eq!(find(), shard);
    }
}

#[test]
fn a_repeated_deletion_spares_the_successor() {
    let node = Relayed::start();
    let (client, other) = (node.client(), node.client());
    let create = || other.create::<Log>("tenant", "topic").wait().unwrap().id();
    let first = create();
    node.time_out((b"Delete", true), |timeout| {
        let result = client.with_timeout(timeout).delete_shard("tenant").wait();
        result.is_err_and(|error| error.outcome_is_unknown())
    });
    until(|| other.find_shard("tenant").wait().unwrap().is_none());
    let second = create();

    let repeated = client.delete_shard("tenant").wait();
    assert_matches!(repeated, Err(ClientError::NameReused { successor, .. }) if successor == second);
    assert_eq!(other.delete_shard(first).wait(), Ok(false));
    assert_eq!(client.delete_shard(second).wait(), Ok(true));
    create();
    assert_eq!(client.delete_shard("tenant").wait(), Ok(true));
    assert_matches!(client.delete_shard(SHARD).wait(), Err(ClientError::InvalidShard(_)));
}

#[test]
fn a_retried_trim_keeps_later_commands() {
    let node = Relayed::start();
    let count = || node.other.read_feed(Start::First).wait().unwrap().len();
    // The pattern leaves out the index.
    let trim = Change::Trim(LogIndex(0)).encode();
    let call = |client: Client| log(&client).trim(u64::MAX);
    let trim = node.interrupt((&trim[..trim.len() - size_of::<u64>()], true), call, || {
        until(|| count() == 0);
        node.other.write("new").wait().unwrap();
    });
    assert_eq!((trim.wait(), count()), (Ok(()), 1));
}

#[test]
fn a_position_is_retried_unless_another_client_has_changed_it() {
    let node = Relayed::start();
    node.fill(8);
    let set = |next: Option<u64>, delivers, meanwhile: &dyn Fn()| {
        let change = Change::SetPosition("mailer".into(), next.map(LogIndex)).encode();
        let call = |client: Client| match next {
            Some(next) => log(&client).store_position("mailer", next),
            None => log(&client).remove_position("mailer"),
        };
        let pending = node.interrupt((&change, delivers), call, || {
            until(|| !delivers || node.position() == next);
            meanwhile();
        });
        pending.wait()
    };
    assert_eq!((set(Some(5), false, &|| ()), node.position()), (Ok(()), Some(5)));
    assert_eq!((set(Some(6), true, &|| ()), node.position()), (Ok(()), Some(6)));
    let rewind = || node.other.store_position("mailer", 2).wait().unwrap();
    // The second rewind restores the value that the position had before the call.
    for next in [Some(7), Some(8), None] {
        assert_unknown(&set(next, true, &rewind));
        assert_eq!(node.position(), Some(2));
    }
}

#[test]
fn concurrent_changes_of_one_position_all_succeed() {
    let node = Relayed::start();
    node.fill(50);
    let store = |log: &Shard<Log>, next| log.store_position("mailer", next);
    let logs = [log(&node.client()), log(&node.client())];
    for clients in [2, 1] {
        let calls = Vec::from_iter((1..=50).map(|next| store(&logs[next % clients], next as u64)));
        calls.into_iter().for_each(|call| call.wait().unwrap());
    }
    assert_eq!(node.position(), Some(50));
}

#[test]
fn a_retention_does_not_come_back_after_it_was_replaced() {
    let (node, small) = (Relayed::start(), Retention::new().max_bytes(1));
    let retention = || node.other.feed_info().wait().unwrap().retention;
    let call = |client: Client| log(&client).set_retention(small);
    let pending = node.interrupt((&Change::SetRetention(Some(small)).encode(), true), call, || {
        until(|| retention() == small);
        node.other.set_retention(None).wait().unwrap();
    });
    assert_unknown(&pending.wait());
    assert_eq!(retention(), Retention::new());
}

#[test]
fn retries_neither_bring_back_a_deleted_shard_nor_delete_a_new_one() {
    let node = Relayed::start();
    let other = node.client();
    let find = || other.find_shard("orders").wait().unwrap().map(|shard| shard.id);
    let create = |client: Client| client.create::<Log>("orders", "topic");
    let created = node.interrupt((b"Activate", true), create, || {
        until(|| find().is_some());
        other.delete_shard("orders").wait().unwrap();
    });
    assert!(matches!(created.wait(), Err(Error::Unknown(_))));
    assert_eq!(find(), None);

    let mut shard = create(other.clone()).wait().unwrap();
    let delete = |client: Client| client.delete_shard("orders");
    let deleted = node.interrupt((b"Delete", true), delete, || {
        until(|| find().is_none());
        shard = create(other.clone()).wait().unwrap();
    });
    assert_eq!((deleted.wait(), find()), (Ok(true), Some(shard.id())));
}

#[test]
fn idle_clients_leave_room_for_the_reply_to_a_retry() {
    let node = Relayed::start();
    let retry = || node.lose_reply(|it| open::<Bytes>(&it, SHARD).write("order")).wait();
    node.limit_replies(0);
    assert!(matches!(retry(), Err(Error::ReplyLost(_))));

    node.limit_replies(100); // room for one reply
    let idle = log(&node.client());
    let index = idle.write("event").wait().unwrap();
    wait::until("the idle client to free its reply", SOON, || retry().map_err(|it| it.to_string()));
    assert!(idle.write("event").wait().unwrap() > index);
}

#[test]
fn a_retry_learns_its_index_without_a_stored_reply() {
    let node = Relayed::start();
    node.limit_replies(0);
    let index = node.lose_reply(|client| log(&client).write("order")).wait().unwrap();
    assert_eq!(index, node.end().prev().0);

    let mut producer = node.lose_reply(|client| {
        let mut producer = log(&client).producer();
        producer.blocking_send("order").unwrap();
        producer
    });
    producer.blocking_flush().unwrap();
    assert_eq!(producer.index_of(0), Some(node.end().prev().0));
}
