//! Byte streams in memory between nodes and clients, and the partitions that break them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::rc::{Rc, Weak};
use std::task::Poll;

use bytes::{Buf, Bytes, BytesMut};
use coracle_base::NodeId;
use coracle_base::env::{Listener, StreamReader, StreamWriter};
use futures_channel::mpsc;
use futures_util::StreamExt;
use futures_util::task::AtomicWaker;

use crate::limits::MEMORY_STREAM_BYTES_MAX;

/// The owner of one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Host {
    /// The node with this id.
    Node(NodeId),
    /// A client that reaches every node.
    Client,
    /// A client that reaches only this node.
    ClientOf(NodeId),
}

/// The listeners, connections and partitions of a cluster in memory.
#[derive(Default)]
pub struct Network {
    /// The listening node and its accept queue, by address.
    listeners: BTreeMap<String, (NodeId, mpsc::UnboundedSender<Stream>)>,
    connections: Vec<Weak<Connection>>,
    /// Pairs of nodes that cannot reach each other, in both orders.
    partitioned: BTreeSet<(NodeId, NodeId)>,
}

impl Network {
    pub(crate) fn listen(&mut self, node: NodeId, address: &str) -> Incoming {
        let (sender, streams) = mpsc::unbounded();
        self.listeners.insert(address.to_owned(), (node, sender));
        Incoming(RefCell::new(streams))
    }

    pub(crate) fn connect(&mut self, from: Host, address: &str) -> io::Result<Stream> {
        let (to, queue) = self.listeners.get(address).ok_or(io::ErrorKind::ConnectionRefused)?;
        if !self.reaches(from, *to) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let (pipes, is_closed) = Default::default();
        let connection = Rc::new(Connection { from, to: *to, pipes, is_closed });
        let end = |side| Stream(Rc::new(End { connection: connection.clone(), side }));
        queue.unbounded_send(end(1)).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        self.connections.retain(|known| known.strong_count() > 0);
        self.connections.push(Rc::downgrade(&connection));
        Ok(end(0))
    }

    /// Closes the listener and the connections of `node`.
    pub fn disconnect(&mut self, node: NodeId) {
        self.listeners.retain(|_, (owner, _)| *owner != node);
        self.close(|from, to| from == Host::Node(node) || to == node);
    }

    /// Closes the connections between `a` and `b`, and refuses new ones.
    pub fn partition(&mut self, a: NodeId, b: NodeId) {
        self.partitioned.extend([(a, b), (b, a)]);
        self.close(|from, to| !self.reaches(from, to));
    }

    /// Ends all partitions.
    pub fn heal(&mut self) {
        self.partitioned.clear();
    }

    fn reaches(&self, from: Host, to: NodeId) -> bool {
        match from {
            Host::Node(node) => !self.partitioned.contains(&(node, to)),
            Host::Client => true,
            Host::ClientOf(node) => node == to,
        }
    }

    fn close(&self, is_affected: impl Fn(Host, NodeId) -> bool) {
        let open = self.connections.iter().filter_map(Weak::upgrade);
        open.filter(|it| is_affected(it.from, it.to)).for_each(|it| it.close());
    }
}

/// The connections that a node has not accepted yet.
pub struct Incoming(RefCell<mpsc::UnboundedReceiver<Stream>>);

impl Listener for Incoming {
    type Reader = Stream;
    type Writer = Stream;

    async fn accept(&self) -> io::Result<(Stream, Stream, String)> {
        let stream = poll_fn(|cx| self.0.borrow_mut().poll_next_unpin(cx)).await;
        let stream = stream.ok_or(io::ErrorKind::NotConnected)?;
        let peer = format!("{:?}", stream.0.connection.from);
        Ok((stream.clone(), stream, peer))
    }
}

struct Connection {
    from: Host,
    to: NodeId,
    /// The bytes that each side has yet to read. They stay readable after the connection closes.
    pipes: [Pipe; 2],
    is_closed: Cell<bool>,
}

#[derive(Default)]
struct Pipe {
    bytes: RefCell<BytesMut>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Connection {
    fn close(&self) {
        self.is_closed.set(true);
        for pipe in &self.pipes {
            pipe.reader.wake();
            pipe.writer.wake();
        }
    }

    /// Waits until `is_ready` returns true or the connection is closed.
    async fn wait(&self, waker: &AtomicWaker, is_ready: impl Fn() -> bool) {
        poll_fn(|cx| {
            if self.is_closed.get() || is_ready() {
                return Poll::Ready(());
            }
            waker.register(cx.waker());
            Poll::Pending
        })
        .await;
    }
}

/// One end of a connection. Dropping it closes the connection.
struct End {
    connection: Rc<Connection>,
    /// The index of the pipe that this end reads.
    side: usize,
}

impl Drop for End {
    fn drop(&mut self) {
        self.connection.close();
    }
}

/// A handle to one end of a connection. The reading and the writing half are clones.
#[derive(Clone)]
pub struct Stream(Rc<End>);

impl StreamReader for Stream {
    async fn read(&mut self, buf: &mut BytesMut) -> io::Result<usize> {
        let End { connection, side } = &*self.0;
        let pipe = &connection.pipes[*side];
        connection.wait(&pipe.reader, || !pipe.bytes.borrow().is_empty()).await;
        let mut bytes = pipe.bytes.borrow_mut();
        let count = bytes.len().min(buf.capacity() - buf.len());
        buf.extend_from_slice(&bytes[..count]);
        bytes.advance(count);
        pipe.writer.wake();
        Ok(count)
    }
}

impl StreamWriter for Stream {
    async fn write_all(&mut self, bufs: &mut Vec<Bytes>) -> io::Result<()> {
        let End { connection, side } = &*self.0;
        let pipe = &connection.pipes[1 - *side];
        let has_room = || pipe.bytes.borrow().len() < MEMORY_STREAM_BYTES_MAX;
        for chunk in bufs.drain(..) {
            connection.wait(&pipe.writer, has_room).await;
            if connection.is_closed.get() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            pipe.bytes.borrow_mut().extend_from_slice(&chunk);
            pipe.reader.wake();
        }
        Ok(())
    }

    fn shutdown(&mut self) {
        self.0.connection.close();
    }
}
