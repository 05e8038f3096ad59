//! [`Pending`], the future of a typed call.

use std::cell::Cell;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use serde::de::DeserializeOwned;

use super::error::Error;
use super::format;
use crate::sessions::{Answer, SessionReply};
use crate::{ClientError, Committed, ProposeError, QueryError};

/// Maximum size of the buffer that a thread keeps for its next request.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

thread_local! {
    /// Requests are encoded here, so that no code of the application runs under the lock of a round.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A future for the result of a typed call, with the machine's reply `T` and error `E`.
///
/// The request is already on its way. Dropping the future discards the result, but does not cancel
/// a command.
#[must_use = "the request may fail, so await its result or call `wait`"]
pub struct Pending<T, E> {
    call: Call,
    result: PhantomData<fn() -> (T, E)>,
}

/// The untyped call that produces the reply.
pub(super) enum Call {
    Unencodable(String),
    ClientPropose(crate::Pending<Answer, ClientError>),
    ClientQuery(crate::Pending<Bytes, ClientError>),
    NodePropose(crate::Pending<Committed, ProposeError>),
    NodeQuery(crate::Pending<Bytes, QueryError>),
}

impl Call {
    /// Borrows the machine's reply from the call's round, in the usual case of success.
    #[inline]
    fn peek_reply(&self) -> Option<&[u8]> {
        match self {
            Self::ClientPropose(call) => SessionReply::strip_applied(call.peek_reply()?),
            Self::NodePropose(call) => SessionReply::strip_applied(call.peek_reply()?),
            Self::ClientQuery(call) => call.peek_reply(),
            Self::NodeQuery(_) | Self::Unencodable(_) => None,
        }
    }
}

impl<T: DeserializeOwned, E: DeserializeOwned> Pending<T, E> {
    /// Encodes `request` and passes it to `send`.
    pub(super) fn start(
        request: &impl serde::Serialize,
        send: impl FnOnce(&mut Vec<u8>) -> Call,
    ) -> Self {
        let mut bytes = SCRATCH.try_with(Cell::take).unwrap_or_default();
        let call = match format::put_request(request, &mut bytes) {
            Ok(()) => send(&mut bytes),
            Err(reason) => Call::Unencodable(reason),
        };
        if bytes.capacity() <= SCRATCH_BYTES_MAX {
            bytes.clear();
            let _ = SCRATCH.try_with(|scratch| scratch.set(bytes));
        }
        Self { call, result: PhantomData }
    }

    /// Blocks the calling thread until the result arrives, like [`crate::Pending::wait`].
    ///
    /// # Errors
    /// Returns the request's error.
    ///
    /// # Panics
    /// Panics on a thread that runs an executor of the `futures` crate. On a core's thread it would
    /// block forever.
    pub fn wait(self) -> Result<T, Error<E>> {
        match self.call.peek_reply() {
            Some(reply) => format::decode_reply(reply),
            None => futures_executor::block_on(self),
        }
    }
}

impl<T: DeserializeOwned, E: DeserializeOwned> Future for Pending<T, E> {
    type Output = Result<T, Error<E>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(reply) = self.call.peek_reply() {
            return Poll::Ready(format::decode_reply(reply));
        }
        let lost = |reason: &str| Error::ReplyLost(reason.to_owned());
        let reply = match &mut self.call {
            Call::Unencodable(reason) => Err(Error::Unencodable(reason.clone())),
            Call::ClientPropose(call) => ready!(call.poll_unpin(cx)).map_err(Error::of_proposal)?.reply.ok_or_else(|| {
                lost("the command was retried, and its reply was too large for the session to keep")
            }),
            Call::NodePropose(call) => {
                match SessionReply::decode(&ready!(call.poll_unpin(cx)).map_err(Error::of_proposal)?.reply) {
                    Ok(SessionReply::Applied(reply)) => Ok(reply),
                    _ => Err(lost("it is not from a typed state machine")),
                }
            }
            Call::ClientQuery(call) => Ok(ready!(call.poll_unpin(cx))?),
            Call::NodeQuery(call) => Ok(ready!(call.poll_unpin(cx))?),
        };
        Poll::Ready(format::decode_reply(&reply?))
    }
}
