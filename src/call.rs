//! [`Call`]: the result of a call of a shard.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_base::LogIndex;
use coracle_engine::call::pending::{peek_index, peek_reply};
use coracle_engine::core::Pending;
use coracle_shard::machine::layers::session::{Answer, strip_applied};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::client::ClientError;

/// The result of a call. Await it on any runtime, or call [`wait`](Self::wait).
///
/// The request is already on its way. Dropping the call discards the result, but does not cancel a
/// write.
#[must_use = "the call may fail, so await it or call `wait`"]
pub struct Call<T, E>(State<T, E>);

/// Turns the machine's reply into the result for the caller.
pub(crate) type Decode<T, E> = fn(Result<&[u8], ClientError>) -> Result<T, E>;

type DecodeIndexed<T, E> = fn(Result<Answer, ClientError>, Option<LogIndex>) -> Result<T, E>;

enum State<T, E> {
    /// A single request, which needs no allocation.
    Request(Request, Decode<T, E>),
    /// A write whose result depends on the index of its entry.
    Indexed(Pending<Answer, ClientError>, DecodeIndexed<T, E>),
    Steps(BoxFuture<'static, Result<T, E>>),
}

/// A write or a read of a client.
pub(crate) enum Request {
    Write(Pending<Answer, ClientError>),
    Read(Pending<Bytes, ClientError>),
}

impl Request {
    pub(crate) fn failed(error: ClientError) -> Self {
        Self::Read(Pending::ready(Err(error)))
    }

    /// Borrows the machine's reply from the call's round, in the usual case of success.
    #[inline]
    pub(crate) fn peek(&self) -> Option<&[u8]> {
        match self {
            Self::Write(call) => strip_applied(peek_reply(call)?),
            Self::Read(call) => peek_reply(call),
        }
    }

    #[inline]
    pub(crate) fn poll<T, E>(
        &mut self,
        cx: &mut Context<'_>,
        decode: Decode<T, E>,
    ) -> Poll<Result<T, E>> {
        const GONE: &str =
            "the command was retried, and its reply was too large for the session to keep";
        if let Some(reply) = self.peek() {
            return Poll::Ready(decode(Ok(reply)));
        }
        let reply = match self {
            Self::Write(call) => ready!(call.poll_unpin(cx))
                .and_then(|it| it.reply.ok_or_else(|| ClientError::UnreadableReply(GONE.into()))),
            Self::Read(call) => ready!(call.poll_unpin(cx)),
        };
        Poll::Ready(match reply {
            Ok(reply) => decode(Ok(&reply)),
            Err(error) => decode(Err(error)),
        })
    }
}

impl<T, E> Call<T, E> {
    pub(crate) fn new(future: impl Future<Output = Result<T, E>> + Send + 'static) -> Self {
        Self(State::Steps(Box::pin(future)))
    }

    #[inline]
    pub(crate) fn request(request: Request, decode: Decode<T, E>) -> Self {
        Self(State::Request(request, decode))
    }

    pub(crate) fn indexed(
        write: Pending<Answer, ClientError>,
        decode: DecodeIndexed<T, E>,
    ) -> Self {
        Self(State::Indexed(write, decode))
    }

    /// Blocks the thread until the result is there. Do not call it from async code.
    ///
    /// # Errors
    /// The call failed.
    pub fn wait(self) -> Result<T, E> {
        if let State::Request(request, decode) = &self.0
            && let Some(reply) = request.peek()
        {
            return decode(Ok(reply));
        }
        futures_executor::block_on(self)
    }
}

impl<T, E> Future for Call<T, E> {
    type Output = Result<T, E>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.0 {
            State::Request(request, decode) => request.poll(cx, *decode),
            State::Indexed(write, decode) => {
                write.poll_unpin(cx).map(|answer| decode(answer, peek_index(write)))
            }
            State::Steps(future) => future.as_mut().poll(cx),
        }
    }
}

coracle_base::opaque_debug!(Call<T, E>);
