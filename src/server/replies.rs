//! The writing half of a connection. It turns outcomes into replies in request order, and sends all
//! ready replies with one gather write.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use coracle_engine::core::{Committed, CorePending};
use coracle_engine::env::{Env, StreamWriter};
use coracle_engine::layers::long;
use coracle_engine::{ProposeError, QueryError};
use futures_util::future::{Either, select};

use super::kv::{is_postponed, long_reply_bytes, op};
use super::limits::REPEATED_AT_ONCE_MAX;
use super::output::Output;
use super::record::Sender;
use super::state::{Asked, Client, Query, Shared, Slot, add};
use super::{commands, fan, once, refusal};

/// Writes the replies of a connection until it ends.
pub(super) async fn write_replies<E: Env>(
    server: &Shared<E>,
    client: &Client,
    mut writer: E::Writer,
) {
    let mut output = Output::default();
    loop {
        let Some((slot, taken)) = client.pop() else {
            if !output.is_empty() {
                if !flush(server, client, &mut writer, &mut output).await {
                    return;
                }
            } else if client.is_killed() {
                return;
            } else if client.input_ended() {
                break;
            } else {
                client.writer.until(|| client.wakes_writer()).await;
                output.has_waited();
            }
            continue;
        };
        output.expect(taken.since);
        let asks_shard = !matches!(slot, Slot::Ready(_));
        let Some(mut reply) = resolve(server, client, &mut writer, &mut output, slot).await else {
            return;
        };
        if taken.is_held {
            client.held_reply.set(reply);
            client.replied(0);
            continue;
        }
        let is_error = reply.first() == Some(&b'-');
        let sender = Sender { address: &client.address, name: &client.name };
        let clocks = (output.now(|| server.env.now()), || server.env.unix_ms());
        server.core.record_request(clocks.0.saturating_sub(taken.since));
        if let Some(place) = taken.command {
            server.core.trace_request(
                commands::all()[usize::from(place)].name,
                taken.since,
                clocks.0,
            );
        }
        server.record.note(taken, clocks, (is_error, asks_shard), &sender, &server.settings);
        if taken.is_silent {
            reply = Bytes::new();
        }
        client.replied(reply.len());
        output.push(reply);
        if output.is_full() && !flush(server, client, &mut writer, &mut output).await {
            return;
        }
    }
    // Keep the connection open while the reading half discards remaining input, to avoid a reset.
    // Restart the linger timer now that all replies are sent.
    client.lingering_since.set(client.lingering_since.get().map(|_| server.env.now()));
    client.writer.until(|| client.is_killed() || client.lingering_since.get().is_none()).await;
}

/// Waits for the reply of a slot, delaying earlier replies by at most [`Output::delay_left`].
/// `None` ends the connection.
async fn resolve<E: Env>(
    server: &Shared<E>,
    client: &Client,
    writer: &mut E::Writer,
    output: &mut Output,
    slot: Slot,
) -> Option<Bytes> {
    match slot {
        Slot::Ready(reply) | Slot::Answered(reply) => Some(reply),
        Slot::Read(mut asked) => {
            let mut first = outcome(server, client, writer, output, &mut asked.pending).await?;
            let is_outdated = asked.round != client.lanes.round(asked.shard);
            if is_outdated && first.as_ref().is_ok_and(|answer| !is_postponed(answer)) {
                repeat_queries(server, client, &mut asked);
                first = outcome(server, client, writer, output, &mut asked.pending).await?;
            }
            let reply = match first {
                Ok(answer) if !is_postponed(&answer) => Some(answer),
                first => Box::pin(retry(server, client, writer, output, &asked, first)).await,
            };
            finished(server, client, &asked, false);
            reply
        }
        Slot::Write(asked) => {
            let written = written(server, client, writer, output, asked).await?;
            Some(written.unwrap_or_else(|refusal| refusal))
        }
        Slot::InSession(asked) => {
            let shard = asked.shard;
            let written = written(server, client, writer, output, asked).await?;
            Some(written.map_or_else(|refusal| refusal, |reply| once::reply(shard, &reply)))
        }
        Slot::LoggedRead(mut asked) => {
            let result = outcome(server, client, writer, output, &mut asked.pending).await?;
            if result.is_err() {
                server.read_refused.set(Some(server.env.now()));
            }
            let reply = match result {
                Ok(committed) if client.lanes.round(asked.shard) == 0 => Some(committed.reply),
                Err(why) if !client.lanes.start_round(asked.shard) => {
                    add(&server.stats.errors, 1);
                    Some(refusal::of_logged_read(&server.core.view(), asked.slot, &why))
                }
                _ => ask_again(server, client, &asked, &asked.payload).await,
            };
            finished(server, client, &asked, false);
            reply
        }
    }
}

/// Sends `oldest` again in the current round, and the queries after it too, so that they share a
/// round trip.
fn repeat_queries<E: Env>(server: &Shared<E>, client: &Client, oldest: &mut Query) {
    let round = client.lanes.round(oldest.shard);
    let repeat = |query: &mut Query| {
        query.pending = server.core.query_here(
            query.shard,
            query.payload.clone(),
            server.consistency(query.stale),
        );
        query.round = round;
    };
    repeat(oldest);
    client.next_queries(oldest.shard, REPEATED_AT_ONCE_MAX, repeat);
}

/// Returns the reply to a query that failed or was postponed. A long reply is not built until this
/// point, when it can be sent.
async fn retry<E: Env>(
    server: &Shared<E>,
    client: &Client,
    writer: &mut E::Writer,
    output: &mut Output,
    asked: &Query,
    first: Result<Bytes, QueryError>,
) -> Option<Bytes> {
    if first.is_ok() {
        client.lanes.start_round(asked.shard);
    }
    let place = (asked.shard, asked.slot);
    let settling =
        fan::settle(server, place, &asked.payload, server.consistency(asked.stale), first);
    let reply = client.writer.unless(|| client.is_killed(), settling).await?;
    let reply = reply.unwrap_or_else(|refusal| refusal);
    let Some(bytes) = long_reply_bytes(&reply) else { return Some(reply) };
    if !flush(server, client, writer, output).await {
        return None;
    }
    if !client.expect_long_reply(bytes) {
        add(&server.stats.errors, 1);
        return Some(refusal::overloaded("too many reply bytes wait on this core"));
    }
    ask_again(server, client, asked, &op::with_whole_reply(&asked.payload)).await
}

/// Repeats a read as a query with `payload`. `None` ends the connection.
async fn ask_again<E: Env, P>(
    server: &Shared<E>,
    client: &Client,
    asked: &Asked<P>,
    payload: &Bytes,
) -> Option<Bytes> {
    let asking =
        fan::ask(server, (asked.shard, asked.slot), payload, server.consistency(asked.stale));
    let reply = client.writer.unless(|| client.is_killed(), asking).await?;
    Some(reply.unwrap_or_else(|refusal| refusal))
}

/// Returns the reply of the state machine to a proposal, or an error reply. `None` ends the
/// connection.
async fn written<E: Env>(
    server: &Shared<E>,
    client: &Client,
    writer: &mut E::Writer,
    output: &mut Output,
    mut asked: Asked<CorePending<Committed, ProposeError>>,
) -> Option<Result<Bytes, Bytes>> {
    let result = outcome(server, client, writer, output, &mut asked.pending).await;
    finished(server, client, &asked, true);
    if asked.sets_expiry {
        server.expiry.note_write(asked.shard);
    }
    let refused = |why| {
        add(&server.stats.errors, 1);
        refusal::of_proposal(&server.core.view(), asked.slot, &why)
    };
    Some(match result? {
        Ok(committed) if committed.reply == long::INCOMPLETE => {
            add(&server.stats.errors, 1);
            Err(refusal::overloaded("not all parts of a long request found room in the log"))
        }
        result => result.map(|committed| committed.reply).map_err(refused),
    })
}

fn finished<E: Env, P>(server: &Shared<E>, client: &Client, asked: &Asked<P>, is_write: bool) {
    server.payload_bytes.set(server.payload_bytes.get() - asked.bytes as usize);
    client.finished(asked, is_write);
}

async fn outcome<E: Env, F: Future + Unpin>(
    server: &Shared<E>,
    client: &Client,
    writer: &mut E::Writer,
    output: &mut Output,
    pending: &mut F,
) -> Option<F::Output> {
    let now = poll_fn(|cx| Poll::Ready(Pin::new(&mut *pending).poll(cx))).await;
    if let Poll::Ready(result) = now {
        return Some(result);
    }
    if let Some(delay_left) = output.delay_left(|| server.env.now()) {
        let timeout = pin!(server.env.sleep(delay_left));
        if let Either::Left((result, _)) = select(&mut *pending, timeout).await {
            output.has_waited();
            return Some(result);
        }
    }
    if !flush(server, client, writer, output).await {
        return None;
    }
    output.has_waited();
    client.writer.unless(|| client.is_killed(), pending).await
}

/// Sends the buffered replies. Returns `false` if the connection must end.
async fn flush<E: Env>(
    server: &Shared<E>,
    client: &Client,
    writer: &mut E::Writer,
    output: &mut Output,
) -> bool {
    while let Some((bytes, chunks)) = output.next() {
        client.writing_since.set(Some(server.env.now()));
        let writing = writer.write_all(chunks);
        let result = client.writer.unless(|| client.is_killed(), writing).await;
        client.writing_since.set(None);
        output.has_waited();
        add(&server.stats.output_bytes, bytes as u64);
        client.sent(bytes);
        if !matches!(result, Some(Ok(()))) {
            return false;
        }
    }
    true
}
