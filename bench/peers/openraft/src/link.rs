//! The TCP connection between two nodes, which all groups share.
//!
//! A frame has its length, its [`Kind`], a group, a call number and a body. Frames that are sent in
//! one turn of the runtime go out in one write. A call is a request, or a stream of appends, with
//! its replies.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use rustc_hash::FxHashMap;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;

use crate::codec::Wire;
use crate::machine::Raft;
use crate::types::Types;

/// Size of each receive buffer. Decoded entries reference the buffer instead of copying from it.
const READ_BYTES: usize = 1 << 20;
/// A new receive buffer is allocated when the current one has fewer free bytes than this.
const READ_BYTES_MIN: usize = 16 << 10;

/// The kinds of frames.
#[derive(Clone, Copy)]
pub enum Kind {
    Append,
    /// Ends a stream of appends.
    Close,
    Vote,
    Snapshot,
    Reply,
}

const KINDS: [Kind; 5] = [Kind::Append, Kind::Close, Kind::Vote, Kind::Snapshot, Kind::Reply];

/// One end of a connection.
#[derive(Default)]
pub struct Link {
    outgoing: RefCell<Vec<u8>>,
    has_outgoing: Notify,
    last_call: Cell<u64>,
    /// The reply channel of each open RPC that this node started, by call number.
    calls: RefCell<FxHashMap<u64, UnboundedSender<Bytes>>>,
}

/// An outgoing RPC: a request or a stream of appends, with its replies. Dropping it ends the RPC.
pub struct Call {
    link: Rc<Link>,
    group: u32,
    number: u64,
    pub replies: UnboundedReceiver<Bytes>,
}

impl Call {
    /// Sends a request.
    pub fn send(&self, kind: Kind, body: &impl Wire) {
        self.link.send(kind, (self.group, self.number), body);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.link.calls.borrow_mut().remove(&self.number);
        self.send(Kind::Close, &());
    }
}

impl Link {
    /// Starts sending frames over `stream` and dispatching received frames to `groups`.
    pub fn start(
        self: &Rc<Self>,
        stream: std::net::TcpStream,
        groups: Rc<[Raft]>,
    ) -> io::Result<()> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let (reader, writer) = tokio::net::TcpStream::from_std(stream)?.into_split();
        let (reading, writing) =
            (Rc::clone(self).read(reader, groups), Rc::clone(self).write(writer));
        spawn_local(async { reading.await.expect("loopback works") });
        spawn_local(async { writing.await.expect("loopback works") });
        Ok(())
    }

    /// Opens a call to the other node's replica of `group`.
    pub fn call(self: &Rc<Self>, group: u32) -> Call {
        let (number, (sender, replies)) = (self.last_call.get() + 1, unbounded_channel());
        self.last_call.set(number);
        self.calls.borrow_mut().insert(number, sender);
        Call { link: Rc::clone(self), group, number, replies }
    }

    fn send(&self, kind: Kind, (group, call): (u32, u64), body: &impl Wire) {
        let out = &mut *self.outgoing.borrow_mut();
        let start = out.len();
        out.put_u32_le(0);
        out.put_u8(kind as u8);
        out.put_u32_le(group);
        out.put_u64_le(call);
        body.put(out);
        let length = (out.len() - start) as u32;
        out[start..][..4].copy_from_slice(&length.to_le_bytes());
        if start == 0 {
            self.has_outgoing.notify_one();
        }
    }

    async fn write(self: Rc<Self>, mut writer: OwnedWriteHalf) -> io::Result<()> {
        let mut frames = Vec::new();
        loop {
            self.has_outgoing.notified().await;
            frames = self.outgoing.replace(frames);
            writer.write_all(&frames).await?;
            frames.clear();
        }
    }

    async fn read(self: Rc<Self>, mut reader: OwnedReadHalf, groups: Rc<[Raft]>) -> io::Result<()> {
        let (mut input, mut streams) = (BytesMut::new(), FxHashMap::default());
        loop {
            let length = input.first_chunk().map_or(4, |head| u32::from_le_bytes(*head) as usize);
            if input.len() < length {
                let missing = length - input.len();
                if input.capacity() - input.len() < missing.max(READ_BYTES_MIN) {
                    input.reserve(missing + READ_BYTES);
                }
                if reader.read_buf(&mut input).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                continue;
            }
            let mut frame = input.split_to(length).freeze();
            frame.advance(4);
            let kind = KINDS[usize::from(frame.get_u8())];
            let id @ (group, call) = (frame.get_u32_le(), frame.get_u64_le());
            let raft = &groups[group as usize];
            // Sending to a channel fails only if its call has ended, and then the frame is not
            // needed.
            match kind {
                Kind::Append => {
                    let stream =
                        streams.entry(call).or_insert_with(|| self.serve_appends(raft, id));
                    let _ = stream.send(Wire::get(&mut frame));
                }
                Kind::Close => drop(streams.remove(&call)),
                Kind::Vote => {
                    let (raft, request) = (raft.clone(), Wire::get(&mut frame));
                    self.reply(
                        id,
                        async move { raft.vote(request).await.expect("the group runs") },
                    );
                }
                Kind::Snapshot => {
                    let (raft, (vote, snapshot)) = (raft.clone(), Wire::get(&mut frame));
                    self.reply(id, async move {
                        raft.install_full_snapshot(vote, snapshot).await.expect("the group runs")
                    });
                }
                Kind::Reply => drop(self.calls.borrow().get(&call).map(|call| call.send(frame))),
            }
        }
    }

    fn reply(self: &Rc<Self>, id: (u32, u64), reply: impl Future<Output: Wire> + 'static) {
        let link = Rc::clone(self);
        spawn_local(async move { link.send(Kind::Reply, id, &reply.await) });
    }

    fn serve_appends(
        self: &Rc<Self>,
        raft: &Raft,
        id: (u32, u64),
    ) -> UnboundedSender<AppendEntriesRequest<Types>> {
        let (link, (sender, mut requests)) = (Rc::clone(self), unbounded_channel());
        let results = raft.stream_append(stream::poll_fn(move |cx| requests.poll_recv(cx)));
        spawn_local(results.for_each(move |result| {
            link.send(Kind::Reply, id, &result.expect("the group runs"));
            std::future::ready(())
        }));
        sender
    }
}
