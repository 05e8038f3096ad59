//! The reading half of a connection.
//!
//! It decodes all requests that have arrived and submits each immediately, so a pipeline becomes
//! one group commit. It pauses while too many requests await replies or the client is not reading
//! its replies, which applies backpressure through TCP.

use std::rc::Rc;

use bytes::{Buf, BytesMut};
use coracle::service::{Env, StreamReader};

use super::context::{Context, Step};
use super::dispatch::Dispatcher;
use super::input::{Input, Received, Source};
use crate::client::{Client, Reply};
use crate::commands::AclError;
use crate::limits::{
    LEADERS_PAUSE, LINGER_BYTES_MAX, LINGER_TIME_MAX, READ_BYTES_MAX, READ_BYTES_MIN,
    REQUESTS_AHEAD_BYTES_MAX,
};
use crate::resp::Decoder;
use crate::state::Shared;
use crate::{fan_out, refusal};

/// Reads and submits the requests of a connection until it ends.
pub(super) async fn read<E: Env>(server: Rc<Shared<E>>, client: Rc<Client>, reader: E::Reader) {
    let mut input = Input::new(server.clone());
    let mut source = Source::new(server.clone(), client.clone(), reader);
    let mut dispatcher = Dispatcher::new(Context::new(server, client.clone()));
    if read_requests(&mut dispatcher, &mut input, &mut source).await == End::Refused {
        client.lingering_since.set(Some(dispatcher.cx.server.env.now()));
        client.end_input();
        discard(&dispatcher.cx, &mut input, &mut source.reader).await;
        client.lingering_since.set(None);
    }
    client.end_input();
}

/// The reason why no more requests are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Closed,
    /// A fatal error reply was queued, so no more requests can be processed.
    Refused,
}

/// Reads and processes requests until the input ends.
async fn read_requests<E: Env>(
    dispatcher: &mut Dispatcher<E>,
    input: &mut Input<E>,
    source: &mut Source<E>,
) -> End {
    let mut decoder = Decoder::new();
    let mut wanted = READ_BYTES_MIN;
    loop {
        if input.buffer.is_empty() {
            input.release();
            source.readable().await;
            input.take_spare();
        }
        if !input.make_room(decoder.needed().max(wanted)) {
            let text = "ERR the receive buffers of this core are full, try again later";
            dispatcher.cx.client.push(Reply::Ready(refusal::error(text)));
            return End::Refused;
        }
        let spare = input.buffer.capacity() - input.buffer.len();
        match source.read(&mut input.buffer).await {
            Received::Closed => return End::Closed,
            Received::Overflow => {
                let text = format!(
                    "ERR {} MiB of requests were sent while no reply was read, and the rest is dropped: send \
                     smaller pipelines",
                    REQUESTS_AHEAD_BYTES_MAX >> 20
                );
                dispatcher.cx.push_refusal(refusal::error(&text));
                return End::Refused;
            }
            // A full buffer means that more is waiting in the socket.
            Received::Bytes(bytes) if bytes == spare => wanted = (wanted * 2).min(READ_BYTES_MAX),
            Received::Bytes(_) => {}
        }
        dispatcher.cx.client.last_active.set(dispatcher.cx.server.env.now());
        dispatcher.cx.update_time();
        match handle_requests(dispatcher, &mut decoder, &mut input.buffer, source).await {
            None => decoder.trim(),
            Some(end) => return end,
        }
    }
}

/// Processes all complete requests in the buffer.
async fn handle_requests<E: Env>(
    dispatcher: &mut Dispatcher<E>,
    decoder: &mut Decoder,
    buffer: &mut BytesMut,
    source: &mut Source<E>,
) -> Option<End> {
    let (mut consumed, mut prefetched) = (0, 0);
    let end = loop {
        let (arg_bytes_max, request_bytes_max) = dispatcher.limits();
        decoder.set_limits(arg_bytes_max, request_bytes_max);
        match decoder.decode(&buffer[consumed..]) {
            Ok(None) => {
                dispatcher.router.mixed_pipeline.end();
                break None;
            }
            Ok(Some(bytes)) => {
                let request = &buffer[consumed..consumed + bytes];
                consumed += bytes;
                dispatcher.router.mixed_pipeline.more_follows = consumed < buffer.len();
                if !dispatcher.cx.client.has_room() {
                    source.until(Client::has_room).await;
                    dispatcher.cx.update_time();
                }
                if dispatcher.cx.client.is_killed()
                    || handle_request(dispatcher, decoder, request, source).await
                {
                    break Some(End::Closed);
                }
                if (prefetched..buffer.len()).contains(&consumed) {
                    prefetched =
                        consumed + dispatcher.router.prefetch(&dispatcher.cx, &buffer[consumed..]);
                }
            }
            Err(error) => {
                let refused = match dispatcher.cx.client.login.is_missing() {
                    true => refusal::error(&AclError::NotLoggedIn.to_string()),
                    false => refusal::of_stream(&error, &dispatcher.cx.server.settings),
                };
                dispatcher.cx.push_refusal(refused);
                break Some(End::Refused);
            }
        }
    };
    if consumed == buffer.len() {
        buffer.clear()
    } else {
        buffer.advance(consumed)
    }
    end
}

/// Processes one request. Returns `true` if the connection should close.
async fn handle_request<E: Env>(
    dispatcher: &mut Dispatcher<E>,
    decoder: &Decoder,
    request: &[u8],
    source: &mut Source<E>,
) -> bool {
    let args = decoder.args(request);
    let mut step = dispatcher.handle(args);
    loop {
        match step {
            Step::Next => return false,
            Step::Close => return true,
            Step::AfterLane(shard) => {
                source.until(|client| client.lanes.get(shard).is_none()).await
            }
            Step::FinishExec => {
                source.until(Client::is_idle).await;
                if dispatcher.cx.client.is_killed() {
                    return true;
                }
                dispatcher.finish_exec();
                return false;
            }
            Step::AfterElection => {
                let (client, env) = (dispatcher.cx.client.clone(), &dispatcher.cx.server.env);
                client.room.unless(|| client.is_killed(), env.sleep(LEADERS_PAUSE)).await;
            }
            Step::Users(job) => {
                let Some(next) = Box::pin(dispatcher.run_user_job(job, args)).await else {
                    return true;
                };
                step = next;
                continue;
            }
            Step::FanOut(request) => {
                let client = dispatcher.cx.client.clone();
                source.until(Client::is_idle).await;
                let running = Box::pin(fan_out::run(&dispatcher.cx.server, &client, request));
                let reply = client.room.unless(|| client.is_killed(), running).await;
                let Some(reply) = reply else { return true };
                client.push(Reply::Ready(reply));
                return false;
            }
        }
        if dispatcher.cx.client.is_killed() {
            return true;
        }
        dispatcher.cx.update_time();
        step = dispatcher.retry(args);
    }
}

/// Discards input that arrives after a fatal error, so that the client can still read the error.
async fn discard<E: Env>(cx: &Context<E>, input: &mut Input<E>, reader: &mut E::Reader) {
    let client = &cx.client;
    let (mut replied, mut dropped_bytes) = (cx.server.env.now(), 0);
    while dropped_bytes < LINGER_BYTES_MAX {
        let now = cx.server.env.now();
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
        client.lingering_since.set(Some(cx.server.env.now()));
    }
}
