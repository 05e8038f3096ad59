//! A client connection: one task with a reading half that submits requests and a writing half that
//! replies in order.
//!
//! The reading half decodes all requests that have arrived and submits each immediately, so a
//! pipeline becomes one group commit. It pauses while too many requests await replies or the client
//! is not reading its replies, which applies backpressure through TCP. The writing half is in
//! `replies.rs`.
//!
//! # Clients that send everything before they read
//! Such a client would deadlock with the server, each waiting for the other to read. While a client
//! reads no replies, its input is therefore buffered in [`Source`], up to
//! [`REQUESTS_AHEAD_BYTES_MAX`](super::limits::REQUESTS_AHEAD_BYTES_MAX), and processed once the
//! replies have been sent. Input beyond that limit is dropped, and an error after the last reply
//! reports this.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;

use bytes::{Buf, BytesMut};
use coracle_engine::env::{Env, StreamReader};
use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;

use super::acl::{self, AclError};
use super::fan;
use super::limits::{
    LEADERS_PAUSE, LINGER_BYTES_MAX, LINGER_TIME_MAX, READ_BYTES_MAX, READ_BYTES_MIN,
    READ_BYTES_PER_CORE_MAX, READS_AHEAD_MAX, REQUESTS_AHEAD_BYTES_MAX, STALL_MIN, STALLED_MAX,
};
use super::refusal;
use super::replies::write_replies;
use super::resp::Decoder;
use super::session::{Session, Step};
use super::state::{Client, Shared, Slot, add};
use super::watch::Watching;

/// Guard that unregisters a client when its connection ends.
pub(super) struct Registration<E: Env> {
    pub(super) server: Rc<Shared<E>>,
    pub(super) client: Rc<Client>,
}

impl<E: Env> Drop for Registration<E> {
    fn drop(&mut self) {
        let waiting = self.client.payload_bytes_waiting();
        self.server.payload_bytes.set(self.server.payload_bytes.get() - waiting);
        self.client.drop_replies();
        self.server.watches.reset(&self.client, Watching::Nothing);
        self.server.clients.borrow_mut().remove(&self.client.id);
        self.server.client_left.notify();
    }
}

/// Serves a connection.
pub(super) async fn run<E: Env>(
    registration: Registration<E>,
    reader: E::Reader,
    writer: E::Writer,
) {
    let Registration { server, client } = &registration;
    let mut reading = pin!(read(server.clone(), client.clone(), reader));
    // The writing half is always polled after the reading half, so the reading half need not wake
    // it.
    let reading = poll_fn(|cx| {
        client.is_reading.set(true);
        let polled = reading.as_mut().poll(cx);
        client.is_reading.set(false);
        polled
    });
    let writing = async {
        write_replies(server, client, writer).await;
        // No more replies can be sent, so stop reading.
        client.kill();
    };
    join(reading, writing).await;
}

/// Runs the reading half.
async fn read<E: Env>(server: Rc<Shared<E>>, client: Rc<Client>, reader: E::Reader) {
    let mut input = Input { server: server.clone(), buffer: BytesMut::new(), extra_bytes: 0 };
    let mut source = Source::new(server.clone(), client.clone(), reader);
    let mut session = Session::new(server, client.clone());
    if read_requests(&mut session, &mut input, &mut source).await == End::Refused {
        client.lingering_since.set(Some(session.server.env.now()));
        client.end_input();
        discard(&mut session, &mut input, &mut source.reader).await;
        client.lingering_since.set(None);
    }
    client.end_input();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Closed,
    /// An error was queued after which no more requests can be processed.
    Refused,
}

/// A client's input stream. Buffers input while the client is not reading replies.
struct Source<E: Env> {
    server: Rc<Shared<E>>,
    client: Rc<Client>,
    reader: E::Reader,
    ahead: BytesMut,
    /// Bytes that `ahead` contributes to the core's receive buffer total.
    counted_bytes: usize,
    /// Number of read-aheads started since the last read completed.
    begun: u32,
    /// Whether the stream has ended after the data in `ahead`.
    ended: bool,
    /// Number of bytes dropped, once the client has sent more than can be buffered.
    dropped_bytes: Option<usize>,
}

/// Result of a read.
enum Received {
    Bytes(usize),
    Closed,
    /// The client sent more than can be buffered.
    Overflow,
}

impl<E: Env> Source<E> {
    fn new(server: Rc<Shared<E>>, client: Rc<Client>, reader: E::Reader) -> Self {
        Self {
            server,
            client,
            reader,
            ahead: BytesMut::new(),
            counted_bytes: 0,
            begun: 0,
            ended: false,
            dropped_bytes: None,
        }
    }

    /// Waits until the stream is readable, so that an idle connection needs no buffer.
    async fn readable(&mut self) {
        if self.ahead.is_empty() && self.dropped_bytes.is_none() && !self.ended {
            self.client.reader.unless(|| self.client.stops_reading(), self.reader.readable()).await;
        }
    }

    /// Appends the next input to `buffer`.
    async fn read(&mut self, buffer: &mut BytesMut) -> Received {
        if !self.ahead.is_empty() {
            let bytes = self.ahead.len();
            match buffer.is_empty() {
                true => std::mem::swap(buffer, &mut self.ahead),
                false => buffer.extend_from_slice(&self.ahead),
            }
            self.ahead = BytesMut::new();
            self.count();
            return Received::Bytes(bytes);
        }
        if self.dropped_bytes.is_some() {
            return Received::Overflow;
        }
        if self.ended {
            return Received::Closed;
        }
        let client = self.client.clone();
        let reading = self.reader.read(buffer);
        match client.reader.unless(|| client.stops_reading(), reading).await {
            None | Some(Ok(0) | Err(_)) => Received::Closed,
            Some(Ok(bytes)) => {
                self.begun = 0;
                add(&self.server.stats.input_bytes, bytes as u64);
                Received::Bytes(bytes)
            }
        }
    }

    /// Updates the core's receive buffer total.
    fn count(&mut self) {
        let others = self.server.read_bytes.get() - self.counted_bytes;
        self.counted_bytes = self.ahead.capacity();
        self.server.read_bytes.set(others + self.counted_bytes);
    }

    /// Waits for a condition that depends on replies. If the client is not reading replies, reads
    /// ahead in the meantime.
    async fn until(&mut self, condition: impl Fn(&Client) -> bool) {
        let client = self.client.clone();
        let done = || condition(&client) || client.is_killed();
        loop {
            client.room.until(|| done() || self.reads_ahead()).await;
            if done() {
                return;
            }
            let kept_bytes = self.ahead.len();
            if self.is_full() {
                self.dropped_bytes.get_or_insert(0);
            }
            self.ahead.reserve(READ_BYTES_MAX);
            self.count();
            self.begun += 1;
            // The runtime tracks each poll of a read, so poll the read only when its own waker has
            // fired.
            let mut reading = FuturesUnordered::from_iter([self.reader.read(&mut self.ahead)]);
            let read = client.room.unless(done, reading.next()).await;
            drop(reading);
            match read.flatten() {
                None => return,
                Some(Ok(0) | Err(_)) => self.ended = true,
                Some(Ok(bytes)) => {
                    self.begun = 0;
                    add(&self.server.stats.input_bytes, bytes as u64);
                }
            }
            if let Some(dropped_bytes) = &mut self.dropped_bytes {
                *dropped_bytes += self.ahead.len() - kept_bytes;
                self.ahead.truncate(kept_bytes);
            }
        }
    }

    /// Returns whether the client has stopped reading replies and its input should be read ahead.
    fn reads_ahead(&self) -> bool {
        let now = self.server.env.now();
        let stalled = self.client.writing_since.get().map(|since| now.saturating_sub(since));
        let Some(stalled) = stalled.filter(|stalled| *stalled >= STALL_MIN) else { return false };
        let goes_on = match self.dropped_bytes {
            Some(bytes) => bytes < LINGER_BYTES_MAX,
            None => !self.is_full() || stalled >= STALLED_MAX,
        };
        goes_on && !self.client.login.is_missing() && !self.ended && self.begun < READS_AHEAD_MAX
    }

    /// Returns whether no more input can be buffered.
    fn is_full(&self) -> bool {
        self.ahead.len() >= REQUESTS_AHEAD_BYTES_MAX
            || self.server.read_bytes.get() >= READ_BYTES_PER_CORE_MAX
    }
}

impl<E: Env> Drop for Source<E> {
    fn drop(&mut self) {
        self.server.read_bytes.set(self.server.read_bytes.get() - self.counted_bytes);
    }
}

/// The receive buffer. Capacity beyond the initial size counts against the core's limit.
struct Input<E: Env> {
    server: Rc<Shared<E>>,
    buffer: BytesMut,
    extra_bytes: usize,
}

impl<E: Env> Input<E> {
    /// Grows the buffer to hold at least `bytes` in total. Returns `false` if this exceeds the
    /// core's limit.
    fn make_room(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.buffer.len()).max(1);
        if self.buffer.capacity() - self.buffer.len() < missing {
            self.buffer.reserve(missing);
        }
        let extra = self.buffer.capacity().saturating_sub(READ_BYTES_MIN);
        let others = self.server.read_bytes.get() - self.extra_bytes;
        self.extra_bytes = extra;
        self.server.read_bytes.set(others + extra);
        extra == 0 || others + extra <= READ_BYTES_PER_CORE_MAX
    }

    /// Releases the empty buffer for reuse by the next connection, unless the buffer is large.
    fn give_back(&mut self) {
        let buffer = std::mem::take(&mut self.buffer);
        if buffer.capacity() <= READ_BYTES_MAX {
            self.server.spare_input.set(buffer);
        }
        let counted = std::mem::take(&mut self.extra_bytes);
        self.server.read_bytes.set(self.server.read_bytes.get() - counted);
    }

    /// Takes the most recently used buffer, which is still in the CPU cache. Skipped when buffer
    /// memory is low, so that a large spare buffer cannot cause a small request to be rejected.
    fn take_spare(&mut self) {
        if self.server.read_bytes.get() + READ_BYTES_MAX <= READ_BYTES_PER_CORE_MAX / 2 {
            self.buffer = self.server.spare_input.take();
        }
    }
}

impl<E: Env> Drop for Input<E> {
    fn drop(&mut self) {
        self.server.read_bytes.set(self.server.read_bytes.get() - self.extra_bytes);
    }
}

async fn read_requests<E: Env>(
    session: &mut Session<E>,
    input: &mut Input<E>,
    source: &mut Source<E>,
) -> End {
    let mut decoder = Decoder::new();
    let mut wanted = READ_BYTES_MIN;
    loop {
        if input.buffer.is_empty() {
            input.give_back();
            source.readable().await;
            input.take_spare();
        }
        if !input.make_room(decoder.needed().max(wanted)) {
            let text = "ERR the receive buffers of this core are full, try again later";
            session.client.push(Slot::Ready(refusal::error(text)));
            return End::Refused;
        }
        let spare = input.buffer.capacity() - input.buffer.len();
        match source.read(&mut input.buffer).await {
            Received::Closed => return End::Closed,
            Received::Overflow => {
                add(&session.server.stats.errors, 1);
                let text = format!(
                    "ERR {} MiB of requests were sent while no reply was read, and the rest is dropped: send \
                     smaller pipelines",
                    REQUESTS_AHEAD_BYTES_MAX >> 20
                );
                session.client.push(Slot::Ready(refusal::error(&text)));
                return End::Refused;
            }
            // A full buffer means that more is waiting in the socket.
            Received::Bytes(bytes) if bytes == spare => wanted = (wanted * 2).min(READ_BYTES_MAX),
            Received::Bytes(_) => {}
        }
        session.client.last_active.set(session.server.env.now());
        session.now_ms = session.server.env.unix_ms();
        match take_requests(session, &mut decoder, &mut input.buffer, source).await {
            None => decoder.trim(),
            Some(end) => return end,
        }
    }
}

/// Processes all complete requests in the buffer.
async fn take_requests<E: Env>(
    session: &mut Session<E>,
    decoder: &mut Decoder,
    buffer: &mut BytesMut,
    source: &mut Source<E>,
) -> Option<End> {
    let (mut taken, mut prefetched) = (0, 0);
    let end = loop {
        let (arg_bytes_max, request_bytes_max) = session.limits();
        decoder.set_limits(arg_bytes_max, request_bytes_max);
        match decoder.decode(&buffer[taken..]) {
            Ok(None) => {
                session.mixed_pipeline.end();
                break None;
            }
            Ok(Some(bytes)) => {
                let request = &buffer[taken..taken + bytes];
                taken += bytes;
                session.mixed_pipeline.more_follows = taken < buffer.len();
                if !session.client.has_room() {
                    source.until(Client::has_room).await;
                    session.now_ms = session.server.env.unix_ms();
                }
                if session.client.is_killed() || take_one(session, decoder, request, source).await {
                    break Some(End::Closed);
                }
                if (prefetched..buffer.len()).contains(&taken) {
                    prefetched = taken + session.prefetch(&buffer[taken..]);
                }
            }
            Err(error) => {
                add(&session.server.stats.errors, 1);
                let refused = match session.client.login.is_missing() {
                    true => refusal::error(&AclError::NotLoggedIn.to_string()),
                    false => refusal::of_stream(&error, &session.server.settings),
                };
                session.client.push(Slot::Ready(refused));
                break Some(End::Refused);
            }
        }
    };
    if taken == buffer.len() {
        buffer.clear()
    } else {
        buffer.advance(taken)
    }
    end
}

/// Processes one request. Returns `true` if the connection should close.
async fn take_one<E: Env>(
    session: &mut Session<E>,
    decoder: &Decoder,
    request: &[u8],
    source: &mut Source<E>,
) -> bool {
    let args = decoder.args(request);
    let mut step = session.take(args);
    loop {
        match step {
            Step::Next => return false,
            Step::Close => return true,
            Step::AfterLane(shard) => {
                source.until(|client| client.lanes.get(shard).is_none()).await
            }
            Step::FinishExec(transaction) => {
                source.until(Client::is_idle).await;
                if session.client.is_killed() {
                    return true;
                }
                session.finish_exec(&transaction);
                return false;
            }
            Step::AfterElection => {
                let (client, env) = (session.client.clone(), &session.server.env);
                client.room.unless(|| client.is_killed(), env.sleep(LEADERS_PAUSE)).await;
            }
            Step::Users(job) => {
                let Some(next) = Box::pin(acl::consult(session, job, args)).await else {
                    return true;
                };
                step = next;
                continue;
            }
            Step::Fan(request) => {
                let client = session.client.clone();
                source.until(Client::is_idle).await;
                let asking = Box::pin(fan::run(&session.server, &client, request));
                let reply = client.room.unless(|| client.is_killed(), asking).await;
                let Some(reply) = reply else { return true };
                client.push(Slot::Ready(reply));
                return false;
            }
        }
        if session.client.is_killed() {
            return true;
        }
        session.now_ms = session.server.env.unix_ms();
        step = session.take_again(args);
    }
}

/// Discards input that arrives after a fatal error, so that the client can still read the error.
async fn discard<E: Env>(session: &mut Session<E>, input: &mut Input<E>, reader: &mut E::Reader) {
    let client = session.client.clone();
    let (mut replied, mut dropped_bytes) = (session.server.env.now(), 0);
    while dropped_bytes < LINGER_BYTES_MAX {
        let now = session.server.env.now();
        if client.reply_bytes() > 0 {
            replied = now;
        }
        if now.saturating_sub(replied) >= LINGER_TIME_MAX {
            return;
        }
        input.buffer.clear();
        input.buffer.reserve(READ_BYTES_MIN);
        let reading = reader.read(&mut input.buffer);
        match client.reader.unless(|| client.is_killed(), reading).await {
            None | Some(Ok(0) | Err(_)) => return,
            Some(Ok(bytes)) => dropped_bytes += bytes,
        }
        client.lingering_since.set(Some(session.server.env.now()));
    }
}
