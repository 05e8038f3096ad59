//! The writing half of a connection. It turns outcomes into replies in request order, and sends all
//! ready replies with one gather write.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::Poll;

use bytes::Bytes;
use coracle::error::{ProposeError, QueryError};
use coracle::service::{Env, StreamWriter};
use coracle::wrappers::long;
use futures_util::future::{Either, select};

use super::once;
use super::output::Output;
use crate::client::{Client, InFlight, Proposal, Query, Reply};
use crate::kv::{is_postponed, long_reply_bytes, op};
use crate::limits::REPEATED_AT_ONCE_MAX;
use crate::state::{Shared, add};
use crate::{commands, refusal};

/// Writes the replies of a connection until it ends.
pub(super) async fn write_replies<E: Env>(server: &Shared<E>, client: &Client, writer: E::Writer) {
    let mut half = WritingHalf { server, client, writer, output: Output::default() };
    loop {
        let Some((queued, request)) = client.pop() else {
            if !half.output.is_empty() {
                if !half.flush().await {
                    return;
                }
            } else if client.is_killed() {
                return;
            } else if client.input_ended() {
                break;
            } else {
                client.writer.until(|| client.wakes_writer()).await;
                half.output.has_waited();
            }
            continue;
        };
        half.output.expect(request.since);
        let asks_shard = !matches!(queued, Reply::Ready(_));
        let Some(mut reply) = half.resolve(queued).await else {
            return;
        };
        if request.is_held {
            client.held_reply.set(reply);
            client.replied(0);
            continue;
        }
        let is_error = reply.first() == Some(&b'-');
        let now = half.output.now(|| server.env.now());
        server.core.record_request(now.saturating_sub(request.since));
        if let Some(index) = request.command {
            server.core.trace_request(commands::all()[usize::from(index)].name, request.since, now);
        }
        let (clocks, outcome) = ((now, || server.env.unix_ms()), (is_error, asks_shard));
        server.command_stats.record(request, clocks, outcome, client, &server.settings);
        if request.is_silent {
            reply = Bytes::new();
        }
        client.replied(reply.len());
        half.output.push(reply);
        if half.output.is_full() && !half.flush().await {
            return;
        }
    }
    // Keep the connection open while the reading half discards remaining input, to avoid a reset.
    // Restart the linger timer now that all replies are sent.
    client.lingering_since.set(client.lingering_since.get().map(|_| server.env.now()));
    client.writer.until(|| client.is_killed() || client.lingering_since.get().is_none()).await;
}

/// A connection's output stream and the replies that are buffered for it.
struct WritingHalf<'a, E: Env> {
    server: &'a Shared<E>,
    client: &'a Client,
    writer: E::Writer,
    output: Output,
}

impl<E: Env> WritingHalf<'_, E> {
    /// Waits for a queued reply, delaying earlier replies by at most [`Output::delay_left`].
    /// Returns `None` if the connection must end.
    async fn resolve(&mut self, queued: Reply) -> Option<Bytes> {
        match queued {
            Reply::Ready(reply) | Reply::Answered(reply) => Some(reply),
            Reply::Read(mut request) => {
                let mut first = self.outcome(&mut request.pending).await?;
                let is_outdated = request.round != self.client.lanes.round(request.shard);
                if is_outdated && first.as_ref().is_ok_and(|answer| !is_postponed(answer)) {
                    self.repeat_queries(&mut request);
                    first = self.outcome(&mut request.pending).await?;
                }
                let reply = match first {
                    Ok(answer) if !is_postponed(&answer) => Some(answer),
                    first => Box::pin(self.retry(&request, first)).await,
                };
                self.finished(&request, false);
                reply
            }
            Reply::Write(request) => {
                let written = self.write_result(request).await?;
                Some(written.unwrap_or_else(|refusal| refusal))
            }
            Reply::InSession(request) => {
                let shard = request.shard;
                let written = self.write_result(request).await?;
                Some(written.map_or_else(|refusal| refusal, |reply| once::reply(shard, &reply)))
            }
            Reply::LoggedRead(mut request) => {
                let result = match self.outcome(&mut request.pending).await? {
                    Ok(committed) if is_postponed(&committed.reply) => Err(
                        ProposeError::Overloaded("the log refused the entry that expires its key"),
                    ),
                    result => result,
                };
                if result.is_err() {
                    self.server.read_refused.set(Some(self.server.env.now()));
                }
                let reply = match result {
                    Ok(committed) if self.client.lanes.round(request.shard) == 0 => {
                        Some(committed.reply)
                    }
                    Err(why) if !self.client.lanes.start_round(request.shard) => {
                        let view = self.server.core.view();
                        Some(self.server.count_error(refusal::of_logged_read(
                            &view,
                            request.slot,
                            &why,
                        )))
                    }
                    _ => self.query_again(&request, &request.payload).await,
                };
                self.finished(&request, false);
                reply
            }
        }
    }

    /// Resends `oldest` together with the following queries to its shard, so that they share a
    /// round trip.
    fn repeat_queries(&self, oldest: &mut Query) {
        let round = self.client.lanes.round(oldest.shard);
        let repeat = |query: &mut Query| {
            query.pending = self.server.core.query_here(
                query.shard,
                query.payload.clone(),
                self.server.consistency(query.stale),
            );
            query.round = round;
        };
        repeat(oldest);
        self.client.next_queries(oldest.shard, REPEATED_AT_ONCE_MAX, repeat);
    }

    /// Returns the reply to a query that failed or was postponed. A long reply is not built until
    /// this point, when it can be sent.
    async fn retry(&mut self, request: &Query, first: Result<Bytes, QueryError>) -> Option<Bytes> {
        if first.is_ok() {
            self.client.lanes.start_round(request.shard);
        }
        let place = (request.shard, request.slot);
        let settling = self.server.settle(place, &request.payload, request.stale, first);
        let reply = self.client.writer.unless(|| self.client.is_killed(), settling).await?;
        let reply = reply.unwrap_or_else(|refusal| refusal);
        let Some(bytes) = long_reply_bytes(&reply) else { return Some(reply) };
        if !self.flush().await {
            return None;
        }
        if !self.client.expect_long_reply(bytes) {
            let refusal = refusal::overloaded("too many reply bytes wait on this core");
            return Some(self.server.count_error(refusal));
        }
        self.query_again(request, &op::with_whole_reply(&request.payload)).await
    }

    /// Repeats a read as a query with `payload`. Returns `None` if the connection must end.
    async fn query_again<P>(&self, request: &InFlight<P>, payload: &Bytes) -> Option<Bytes> {
        let asking = self.server.ask((request.shard, request.slot), payload, request.stale);
        let reply = self.client.writer.unless(|| self.client.is_killed(), asking).await?;
        Some(reply.unwrap_or_else(|refusal| refusal))
    }

    /// Returns the state machine's reply to a proposal, or an error reply. Returns `None` if the
    /// connection must end.
    async fn write_result(&mut self, mut request: Proposal) -> Option<Result<Bytes, Bytes>> {
        let result = self.outcome(&mut request.pending).await;
        self.finished(&request, true);
        if request.sets_expiry {
            self.server.expiry.note_write(request.shard);
        }
        let refused = |why| self.server.proposal_failed(request.slot, &why);
        Some(match result? {
            Ok(committed) if committed.reply == long::INCOMPLETE => {
                let limit = "not all parts of a long request found room in the log";
                Err(self.server.count_error(refusal::overloaded(limit)))
            }
            result => result.map(|committed| committed.reply).map_err(refused),
        })
    }

    /// Records that a request has its final result.
    fn finished<P>(&self, request: &InFlight<P>, is_write: bool) {
        self.server.payload_bytes.set(self.server.payload_bytes.get() - request.bytes as usize);
        self.client.finished(request, is_write);
    }

    /// Waits for `pending`, and sends the buffered replies if that takes too long.
    async fn outcome<F: Future + Unpin>(&mut self, pending: &mut F) -> Option<F::Output> {
        let now = poll_fn(|cx| Poll::Ready(Pin::new(&mut *pending).poll(cx))).await;
        if let Poll::Ready(result) = now {
            return Some(result);
        }
        if let Some(delay_left) = self.output.delay_left(|| self.server.env.now()) {
            let timeout = pin!(self.server.env.sleep(delay_left));
            if let Either::Left((result, _)) = select(&mut *pending, timeout).await {
                self.output.has_waited();
                return Some(result);
            }
        }
        if !self.flush().await {
            return None;
        }
        self.output.has_waited();
        self.client.writer.unless(|| self.client.is_killed(), pending).await
    }

    /// Sends the buffered replies. Returns `false` if the connection must end.
    async fn flush(&mut self) -> bool {
        while let Some((bytes, chunks)) = self.output.next() {
            self.client.writing_since.set(Some(self.server.env.now()));
            let writing = self.writer.write_all(chunks);
            let result = self.client.writer.unless(|| self.client.is_killed(), writing).await;
            self.client.writing_since.set(None);
            self.output.has_waited();
            add(&self.server.stats.output_bytes, bytes as u64);
            self.client.sent(bytes);
            if !matches!(result, Some(Ok(()))) {
                return false;
            }
        }
        true
    }
}
