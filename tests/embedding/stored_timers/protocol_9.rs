//! Members of protocol 9 do not compare timers, so a node that has guessed must do that itself. Mocks
//! take their place, on the ports of a cluster that has stopped.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{assert_matches, fs, thread};

use bytes::{Bytes, BytesMut};
use coracle::{App, Kind, Node, ShardId};
use coracle_base::CoreId;
use coracle_engine::transport::wire::client::{Request, Response};
use coracle_engine::transport::wire::{
    Frame, FrameDecoder, HEADER_BYTES, Hello, HelloReply, MemberList, OutBuf, RefuseReason,
};
use coracle_shard::machine::layers::{Layer, LayerMap};

use crate::embedding::cluster::{Cluster, open, quick_elections, until};
use crate::embedding::released::bytes::Lines;
use crate::support::wait::SOON;

const PROTOCOL: u8 = 9;

// The positions of the members. Of two nodes, the one with the lower id dials.
const CALLER: usize = 0;
const NODE: usize = 1;
const CALLED: usize = 2;

/// The node's treatment of a connection that a member has accepted.
#[derive(Debug, PartialEq, Eq)]
enum Connection {
    Used,
    Dropped,
}

/// The answers of a member of protocol 9.
#[derive(Clone)]
struct Answers {
    hello: Hello,
    members: MemberList,
    /// `None` if it does not answer the question.
    layers: Option<LayerMap>,
}

/// A member of protocol 9, which listens until it is dropped.
struct OldMember {
    hello: Hello,
    connections: mpsc::Receiver<Connection>,
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<()>>,
}

impl OldMember {
    fn start(cluster: &Cluster, at: usize, members: &MemberList, layers: Option<&[Layer]>) -> Self {
        let config = &cluster.configs[at];
        let hello = Hello {
            cluster_id: config.cluster_id.clone(),
            node: config.id,
            core: CoreId(0),
            cores: 1,
            shards: config.shards,
            instance: 1,
            identity: members.identity,
            starts: Default::default(),
            protocol: PROTOCOL,
        };
        let layers = layers.map(|layers| LayerMap::new([(0..=1, layers.to_vec())]).unwrap());
        let answers = Answers { hello: hello.clone(), members: members.clone(), layers };
        let listener = TcpListener::bind(address(cluster, at)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (report, connections) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let thread = thread::spawn(move || {
            while !is_stopped.load(Relaxed) {
                let Ok((stream, _)) = listener.accept() else {
                    thread::sleep(Duration::from_millis(5));
                    continue;
                };
                let (answers, report) = (answers.clone(), report.clone());
                thread::spawn(move || serve(Stream::new(stream), &answers, &report));
            }
        });
        Self { hello, connections, stop, thread: Some(thread) }
    }

    /// Asks the node for a connection that carries Raft messages.
    fn dial(&self, cluster: &Cluster) -> Option<HelloReply> {
        let mut stream = Stream::new(TcpStream::connect(address(cluster, NODE)).unwrap());
        stream.send(|out| out.push_hello(&self.hello).unwrap())?;
        let Frame::HelloReply(reply) = stream.next_frame()? else { panic!("not a reply") };
        Some(reply)
    }

    /// Dials until the node accepts, or refuses permanently.
    fn verdict(&self, cluster: &Cluster) -> HelloReply {
        until("a verdict", || match self.dial(cluster)? {
            HelloReply::Refused { reason: RefuseReason::Busy, .. } => None,
            verdict => Some(verdict),
        })
    }

    /// Waits until the node has dialled this member.
    fn next_connection(&self) -> Connection {
        self.connections.recv_timeout(2 * SOON).unwrap()
    }
}

impl Drop for OldMember {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

/// Serves one connection. Returns `None` if it ends early.
fn serve(mut stream: Stream, answers: &Answers, report: &mpsc::Sender<Connection>) -> Option<()> {
    while stream.received.len() < HEADER_BYTES {
        stream.receive()?;
    }
    // A frame of the peer protocol is not a valid request.
    if let Ok(request) = Request::decode(&mut stream.received.clone()) {
        let (id, Request::Layers) = request? else { return None };
        let mut out = BytesMut::new();
        Response::Answer(answers.layers.as_ref()?.encode()).encode(id, &mut out);
        return stream.socket.write_all(&out).ok();
    }
    let accepted = HelloReply::Accepted(answers.hello.clone());
    match stream.next_frame()? {
        Frame::Introduction(hello) if hello.protocol == PROTOCOL => stream.send(|out| {
            out.push_hello_reply(&accepted).unwrap();
            out.push_members(answers.members.identity, answers.members.records.iter()).unwrap();
        })?,
        Frame::Hello(hello) if hello.protocol == PROTOCOL => {
            stream.send(|out| out.push_hello_reply(&accepted).unwrap())?;
            let connection = match stream.receive() {
                Some(()) => Connection::Used,
                None => Connection::Dropped,
            };
            return report.send(connection).ok();
        }
        _ => {
            let refused = HelloReply::Refused { reason: RefuseReason::Version, text: "new".into() };
            stream.send(|out| out.push_hello_reply(&refused).unwrap())?;
        }
    }
    // Closing with unread bytes would reset the connection, and could discard the reply.
    io::copy(&mut stream.socket, &mut io::sink()).ok().map(drop)
}

/// A connection whose operations return `None` once it has ended.
struct Stream {
    socket: TcpStream,
    received: BytesMut,
}

impl Stream {
    fn new(socket: TcpStream) -> Self {
        socket.set_read_timeout(Some(SOON)).unwrap();
        Self { socket, received: BytesMut::new() }
    }

    fn receive(&mut self) -> Option<()> {
        let mut chunk = [0; 4096];
        let length = self.socket.read(&mut chunk).ok()?;
        if length == 0 {
            return None;
        }
        self.received.extend_from_slice(&chunk[..length]);
        Some(())
    }

    fn next_frame(&mut self) -> Option<Frame> {
        let mut decoder = FrameDecoder::new();
        loop {
            if let Some(frame) = decoder.decode(&mut self.received).unwrap() {
                return Some(frame);
            }
            self.receive()?;
        }
    }

    fn send(&mut self, push: impl FnOnce(&mut OutBuf)) -> Option<()> {
        let (mut out, mut pieces) = (OutBuf::speaking(PROTOCOL), Vec::new());
        push(&mut out);
        out.take(&mut pieces);
        self.socket.write_all(&pieces.concat()).ok()
    }
}

fn address(cluster: &Cluster, at: usize) -> (&str, u16) {
    let member = &cluster.configs[at].members[at];
    (&member.peer_host, member.peer_port)
}

/// Returns the identity and the member table of the node at `at`.
fn members_of(cluster: &Cluster, at: usize) -> MemberList {
    let mut stream = Stream::new(TcpStream::connect(address(cluster, at)).unwrap());
    let mut out = BytesMut::new();
    Request::Describe.encode(1, &mut out);
    stream.socket.write_all(&out).unwrap();
    loop {
        stream.receive().unwrap();
        if let Some((_, response)) = Response::decode(&mut stream.received).unwrap() {
            let Response::Description(node) = response else { panic!("not a description") };
            return node.members;
        }
    }
}

#[test]
fn a_node_that_could_ask_no_member_compares_its_timers_with_protocol_9() {
    let app = App::new().fixed("fixed", Kind::bytes(|_| Lines::default()), 2);
    let mut cluster = Cluster::new(3, 2).with(quick_elections);
    let client = cluster.start_app(&app);
    open::<Bytes>(&client, ShardId(0)).write("old").wait().unwrap();
    drop(client);
    let members = members_of(&cluster, CALLER);
    cluster.stop_all();
    fs::remove_dir_all(&cluster.configs[NODE].data_dir).unwrap();
    let old_members = |cluster: &Cluster, layers: Option<&[Layer]>| {
        [CALLER, CALLED].map(|at| OldMember::start(cluster, at, &members, layers))
    };

    // The node guesses at its first start, and has a record of that guess at the second.
    for _ in 0..2 {
        cluster.stop_all();
        cluster.start(NODE, |config| Node::for_app(config, &app));
        let [caller, called] = old_members(&cluster, Some(&[Layer::Sessions, Layer::Timers]));
        assert_matches!(
            caller.verdict(&cluster),
            HelloReply::Refused { reason: RefuseReason::Cluster, text }
                if text.contains("the timers of clients in shard 0")
        );
        assert_eq!(called.next_connection(), Connection::Dropped);
    }

    // A member that does not answer may have timers too.
    let [caller, called] = old_members(&cluster, None);
    assert_matches!(
        caller.dial(&cluster),
        Some(HelloReply::Refused { reason: RefuseReason::Busy, text }) if text.contains("no answer")
    );
    assert_eq!(called.next_connection(), Connection::Dropped);
    drop((caller, called));

    // In an ordinary upgrade, the guess is right.
    let [caller, called] = old_members(&cluster, Some(&[Layer::Sessions]));
    assert_matches!(caller.verdict(&cluster), HelloReply::Accepted(_));
    until("a connection", || (called.next_connection() == Connection::Used).then_some(()));
}
