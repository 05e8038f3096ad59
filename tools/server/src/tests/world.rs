//! An in-memory server whose streams, clock and core the test drives step by step.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::error::{AdminError, ProposeError, QueryError};
use coracle::service::{
    ClusterView, CoreHandle, Env, Listener, MemberView, Replicas, StreamReader, StreamWriter,
};
use coracle::{
    Apply, Committed, Consistency, CoreId, LogIndex, NodeId, ShardId, StateMachine, Term,
};
use coracle_engine::core::testing::{TestRequest, take_request};
use coracle_wal::{AlignedBuf, Disk, DiskFile, OpenMode};
use futures_executor::{LocalPool, LocalSpawner};
use futures_util::task::LocalSpawnExt;

use crate::kv::op::{Op, Payload};
use crate::listen::{Server, ServerOptions};
use crate::machine::KvSessions;
use crate::state::NodeHandles;

/// Initial wall clock of every test: 2026-01-01.
pub(super) const START_MS: u64 = 1_767_225_600_000;
/// Bytes that a stream buffers before its writer blocks.
const PIPE_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Pipe {
    bytes: RefCell<BytesMut>,
    closed: Cell<bool>,
    wakers: RefCell<Vec<Waker>>,
}

impl Pipe {
    fn wake(&self) {
        self.wakers.borrow_mut().drain(..).for_each(Waker::wake);
    }

    fn close(&self) {
        self.closed.set(true);
        self.wake();
    }

    async fn ready(&self, condition: impl Fn(&Self) -> bool) {
        poll_fn(|cx| {
            if self.closed.get() || condition(self) {
                return Poll::Ready(());
            }
            self.wakers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

pub(super) struct Reader(Rc<Pipe>);
pub(super) struct Writer(Rc<Pipe>);

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl StreamReader for Reader {
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        self.0.ready(|pipe| !pipe.bytes.borrow().is_empty()).await;
        let mut bytes = self.0.bytes.borrow_mut();
        let count = bytes.len().min(buf.capacity() - buf.len());
        buf.extend_from_slice(&bytes.split_to(count));
        self.0.wake();
        Ok(count)
    }
}

impl StreamWriter for Writer {
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        for chunk in bufs.drain(..) {
            self.0.ready(|pipe| pipe.bytes.borrow().len() < PIPE_BYTES).await;
            if self.0.closed.get() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            self.0.bytes.borrow_mut().extend_from_slice(&chunk);
            self.0.wake();
        }
        Ok(())
    }

    fn shutdown(&mut self) {
        self.0.close();
    }
}

type Backlog = Rc<Pipe>;

#[derive(Default)]
pub(super) struct Accepting {
    waiting: RefCell<VecDeque<(Reader, Writer)>>,
    signal: Backlog,
}

pub(super) struct TestListener(Rc<Accepting>);

impl Listener for TestListener {
    type Reader = Reader;
    type Writer = Writer;

    async fn accept(&self) -> io::Result<(Reader, Writer, String)> {
        let accepting = &self.0;
        accepting.signal.ready(|_| !accepting.waiting.borrow().is_empty()).await;
        let next = accepting.waiting.borrow_mut().pop_front();
        let (reader, writer) = next.ok_or(io::ErrorKind::NotConnected)?;
        Ok((reader, writer, "test:1".to_owned()))
    }
}

/// Placeholder disk type, because the test core has no disk.
#[derive(Clone)]
pub(super) struct NoDisk(Infallible);

impl Disk for NoDisk {
    type File = Self;
    async fn open(&self, _: &str, _: OpenMode) -> io::Result<Self> {
        match self.0 {}
    }
    async fn list(&self) -> io::Result<Vec<String>> {
        match self.0 {}
    }
    async fn remove(&self, _: &str) -> io::Result<()> {
        match self.0 {}
    }
    async fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        match self.0 {}
    }
    async fn sync_dir(&self) -> io::Result<()> {
        match self.0 {}
    }
}

impl DiskFile for NoDisk {
    async fn size(&self) -> io::Result<u64> {
        match self.0 {}
    }
    async fn allocate(&self, _: u64) -> io::Result<()> {
        match self.0 {}
    }
    async fn read_at(&self, _: u64, _: AlignedBuf, _: usize) -> (io::Result<usize>, AlignedBuf) {
        match self.0 {}
    }
    async fn write_at(&self, _: u64, _: AlignedBuf, _: usize) -> (io::Result<usize>, AlignedBuf) {
        match self.0 {}
    }
    async fn write_durable(
        &self,
        _: u64,
        _: AlignedBuf,
        _: usize,
    ) -> (io::Result<usize>, AlignedBuf) {
        match self.0 {}
    }
    async fn sync(&self) -> io::Result<()> {
        match self.0 {}
    }
}

#[derive(Clone)]
pub(super) struct TestEnv {
    spawner: LocalSpawner,
    clock: Rc<Clock>,
    accepting: Rc<Accepting>,
}

#[derive(Default)]
pub(super) struct Clock {
    now: Cell<Duration>,
    pub(super) unix_ms: Cell<u64>,
    sleepers: RefCell<Vec<Waker>>,
    pub(super) random: Cell<u64>,
}

impl Env for TestEnv {
    type Disk = NoDisk;
    type Listener = TestListener;
    type Reader = Reader;
    type Writer = Writer;

    fn now(&self) -> Duration {
        self.clock.now.get()
    }

    fn unix_ms(&self) -> u64 {
        self.clock.unix_ms.get()
    }

    fn random(&self) -> u64 {
        self.clock.random.set(self.clock.random.get().wrapping_mul(6_364_136_223_846_793_005) + 1);
        self.clock.random.get() >> 7
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawner.spawn_local(task).unwrap();
    }

    async fn sleep(&self, duration: Duration) {
        let until = self.now() + duration;
        poll_fn(|cx| {
            if self.now() >= until {
                return Poll::Ready(());
            }
            self.clock.sleepers.borrow_mut().push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    async fn yield_now(&self) {}

    async fn connect(&self, _: &str, _: Duration) -> io::Result<(Reader, Writer)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn listen(&self, _: &str) -> io::Result<TestListener> {
        Ok(TestListener(self.accepting.clone()))
    }
}

/// The client's end of a connection.
pub(super) struct TestClient {
    to_server: Rc<Pipe>,
    from_server: Rc<Pipe>,
}

impl TestClient {
    pub(super) fn send(&self, bytes: &[u8]) {
        self.to_server.bytes.borrow_mut().extend_from_slice(bytes);
        self.to_server.wake();
    }

    /// Returns the number of sent bytes that the server has not read yet.
    pub(super) fn unread(&self) -> usize {
        self.to_server.bytes.borrow().len()
    }

    /// Closes the client's sending half, like a client that disconnects.
    pub(super) fn hang_up(&self) {
        self.to_server.close();
    }

    /// Returns all bytes received since the last call.
    pub(super) fn received(&self) -> Bytes {
        let bytes = self.from_server.bytes.borrow_mut().split().freeze();
        self.from_server.wake();
        bytes
    }

    pub(super) fn is_closed(&self) -> bool {
        self.from_server.closed.get()
    }
}

/// A server on one core, and the core itself.
pub(super) struct World {
    pool: LocalPool,
    pub(super) clock: Rc<Clock>,
    accepting: Rc<Accepting>,
    pub(super) core: CoreHandle,
    pub(super) machines: BTreeMap<ShardId, KvSessions>,
    index: u64,
    /// The term of applied entries.
    pub(super) term: Term,
    /// If set, the core does not process requests automatically.
    pub(super) holds: bool,
    /// If set, reads in the log are piggybacked instead of applied.
    pub(super) piggybacks: bool,
    /// If set, every proposal fails with this error.
    pub(super) refuses_proposals: Option<ProposeError>,
    /// If set, every query fails with this error.
    pub(super) refuses_queries: Option<QueryError>,
    /// Every payload that was applied, with its shard.
    pub(super) log: Vec<(ShardId, Bytes)>,
    pub(super) queries: usize,
    /// Total size of all state machine replies.
    pub(super) reply_bytes: usize,
    /// Consistency level of the last query.
    pub(super) consistency: Option<Consistency>,
    /// Shards for which a snapshot was requested.
    pub(super) snapshots: Vec<ShardId>,
    stop: Rc<Pipe>,
    ended: Rc<Cell<bool>>,
}

/// Returns a view of three nodes with `cores` cores each, as seen from core 0 of node 1, which
/// leads all shards.
pub(super) fn view(shards: u32, cores: u16) -> ClusterView {
    let member = |id: u64| MemberView {
        id: NodeId(id),
        client_host: format!("10.0.0.{id}"),
        client_port: 7000,
        peer_host: format!("10.0.0.{id}"),
        peer_port: 8000,
        cores: Some(cores),
        protocol: Some(9),
        up: true,
    };
    let members: Vec<MemberView> = (1..=3).map(member).collect();
    ClusterView {
        cluster_id: "test".to_owned(),
        node: NodeId(1),
        core: CoreId(0),
        shards,
        leaders: vec![(Term(1), Some(NodeId(1))); shards as usize],
        replicas: Replicas::on_all(shards, &members),
        members,
    }
}

impl World {
    pub(super) fn new(view: ClusterView) -> Self {
        Self::with_options(view, ServerOptions::default())
    }

    /// Creates a world with one connected client.
    pub(super) fn with_client(view: ClusterView) -> (Self, TestClient) {
        let mut world = Self::new(view);
        let client = world.connect();
        (world, client)
    }

    pub(super) fn with_options(view: ClusterView, options: ServerOptions) -> Self {
        Self::build(view, options, None)
    }

    /// Creates a world that is one core of a node.
    pub(super) fn in_node(view: ClusterView, handles: NodeHandles) -> Self {
        Self::build(view, ServerOptions::default(), Some(handles))
    }

    fn build(view: ClusterView, options: ServerOptions, handles: Option<NodeHandles>) -> Self {
        let pool = LocalPool::new();
        let clock = Rc::new(Clock::default());
        clock.unix_ms.set(START_MS);
        let accepting = Rc::new(Accepting::default());
        let machines =
            (0..view.shards).map(ShardId).map(|shard| (shard, KvSessions::of(shard))).collect();
        let core = CoreHandle::detached(view);
        let (stop, ended) = (Rc::new(Pipe::default()), Rc::new(Cell::new(false)));
        let env =
            TestEnv { spawner: pool.spawner(), clock: clock.clone(), accepting: accepting.clone() };
        let (server_env, handle, order, end) =
            (env.clone(), core.clone(), stop.clone(), ended.clone());
        env.spawn(async move {
            let server = match handles {
                None => Server::bind(server_env, handle, options).await.unwrap(),
                Some(handles) => {
                    let listener = server_env.listen("").await.unwrap();
                    Server::in_node(server_env, handle, listener, &options, handles)
                }
            };
            server.run(async move { order.ready(|_| false).await }).await;
            end.set(true);
        });
        Self {
            pool,
            clock,
            accepting,
            core,
            machines,
            index: 0,
            term: Term(1),
            holds: false,
            piggybacks: false,
            refuses_proposals: None,
            refuses_queries: None,
            log: Vec::new(),
            queries: 0,
            reply_bytes: 0,
            consistency: None,
            snapshots: Vec::new(),
            stop,
            ended,
        }
    }

    pub(super) fn connect(&mut self) -> TestClient {
        let (to_server, from_server) = (Rc::new(Pipe::default()), Rc::new(Pipe::default()));
        let ends = (Reader(to_server.clone()), Writer(from_server.clone()));
        self.accepting.waiting.borrow_mut().push_back(ends);
        self.accepting.signal.wake();
        self.run();
        TestClient { to_server, from_server }
    }

    /// Runs the server, and the core unless `holds` is set, until neither makes progress.
    pub(super) fn run(&mut self) {
        loop {
            self.pool.run_until_stalled();
            if self.holds || !self.serve_one() {
                return;
            }
        }
    }

    /// Lets the core process one request. Returns `false` if there is none.
    pub(super) fn serve_one(&mut self) -> bool {
        let Some(request) = take_request(&self.core) else { return false };
        match request {
            TestRequest::Propose { shard, payload, answer } => {
                let outcome = match self.refuses_proposals.clone() {
                    Some(why) => Err(why),
                    None => Ok(self.apply(shard, payload)),
                };
                answer.send(outcome);
            }
            TestRequest::Query { shard, payload, consistency, answer } => {
                self.queries += 1;
                self.consistency = Some(consistency);
                let outcome = match self.refuses_queries.clone() {
                    Some(why) => Err(why),
                    None => {
                        let mut reply = BytesMut::new();
                        self.machines[&shard].query(&payload, &mut reply);
                        self.reply_bytes += reply.len();
                        Ok(reply.freeze())
                    }
                };
                answer.send(outcome);
            }
            TestRequest::Reconfigure { shard, answer, .. } => {
                answer.send(Err(AdminError::NotLeader { shard, leader: None, is_change: true }));
            }
            TestRequest::Status { .. } => panic!("no command queries shard status"),
            TestRequest::Transfer { .. } => panic!("no command hands over leadership"),
            TestRequest::Snapshot { shard, answer } => {
                self.snapshots.push(shard);
                answer.send(Ok(LogIndex(self.index)));
            }
        }
        true
    }

    fn apply(&mut self, shard: ShardId, payload: Bytes) -> Committed {
        self.index += 1;
        let (term, index) = (self.term, LogIndex(self.index));
        let mut reply = BytesMut::new();
        let entry = Apply { shard, index, term, payload: &payload };
        let machine = self.machines.get_mut(&shard).unwrap();
        match Payload::decode(&payload).map(|payload| payload.op) {
            Some(Op::Read(_)) if self.piggybacks => machine.read(&payload, &mut reply),
            _ => machine.apply(entry, &mut reply),
        }
        self.log.push((shard, payload));
        self.reply_bytes += reply.len();
        Committed { term, index, reply: reply.freeze() }
    }

    /// Advances both clocks and wakes the tasks that wait on timers.
    pub(super) fn advance(&mut self, duration: Duration) {
        self.clock.now.set(self.clock.now.get() + duration);
        let ms = duration.as_millis() as u64;
        self.clock.unix_ms.set(self.clock.unix_ms.get() + ms);
        self.clock.sleepers.take().into_iter().for_each(Waker::wake);
        self.run();
    }

    /// Signals the server to stop.
    pub(super) fn stop(&mut self) {
        self.stop.close();
        self.run();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.get()
    }

    /// Runs until there is no more output and returns all of it, however large.
    pub(super) fn received_by(&mut self, client: &TestClient) -> Vec<u8> {
        let mut received = Vec::new();
        loop {
            self.run();
            match client.received() {
                bytes if bytes.is_empty() => return received,
                bytes => received.extend_from_slice(&bytes),
            }
        }
    }

    /// Sends bytes and returns the response.
    pub(super) fn ask(&mut self, client: &TestClient, bytes: &[u8]) -> String {
        client.send(bytes);
        self.run();
        String::from_utf8_lossy(&client.received()).into_owned()
    }
}

/// Encodes a request as a client would.
pub(super) fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n", word.len()).into_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Encodes space-separated words as a request.
pub(super) fn command(line: &str) -> Vec<u8> {
    request(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

/// Encodes several commands.
pub(super) fn pipeline(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| command(line)).collect()
}
