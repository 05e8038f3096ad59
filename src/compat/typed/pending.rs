//! [`Pending`], the future of a typed call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use serde::de::DeserializeOwned;

use super::error::Error;
use crate::call::Request;
use crate::sessions::SessionReply;
use crate::typed::format;
use crate::{ClientError, Committed, ProposeError, QueryError};

/// A future for the result of a typed call. Superseded by [`crate::Call`].
#[must_use = "the request may fail, so await its result or call `wait`"]
pub struct Pending<T, E>(Call, std::marker::PhantomData<fn() -> (T, E)>);

pub(super) enum Call {
    Client(Request),
    NodePropose(crate::Pending<Committed, ProposeError>),
    NodeQuery(crate::Pending<Bytes, QueryError>),
}

impl<T: DeserializeOwned, E: DeserializeOwned> Pending<T, E> {
    /// Encodes `request` and passes it to `send`.
    pub(super) fn start(
        request: &(impl serde::Serialize + DeserializeOwned),
        send: impl FnOnce(&mut Vec<u8>) -> Call,
    ) -> Self {
        let call = format::with_request(request, send);
        Self(call.unwrap_or_else(|error| Call::Client(Request::failed(error))), Default::default())
    }

    /// Blocks the calling thread until the result arrives, like [`crate::Pending::wait`].
    ///
    /// # Errors
    /// Returns the request's error.
    pub fn wait(self) -> Result<T, Error<E>> {
        match self.peek() {
            Some(reply) => Self::decode(Ok(reply)),
            None => futures_executor::block_on(self),
        }
    }

    #[inline]
    fn peek(&self) -> Option<&[u8]> {
        match &self.0 {
            Call::Client(request) => request.peek(),
            Call::NodePropose(call) => SessionReply::strip_applied(call.peek_reply()?),
            Call::NodeQuery(_) => None,
        }
    }

    fn decode(reply: Result<&[u8], ClientError>) -> Result<T, Error<E>> {
        reply.and_then(format::decode_reply).map_err(Error::of_call)?.map_err(Error::Machine)
    }
}

impl<T: DeserializeOwned, E: DeserializeOwned> Future for Pending<T, E> {
    type Output = Result<T, Error<E>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(reply) = self.peek() {
            return Poll::Ready(Self::decode(Ok(reply)));
        }
        let reply = match &mut self.0 {
            Call::Client(request) => return request.poll(cx, Self::decode),
            Call::NodePropose(call) => {
                match SessionReply::decode(
                    &ready!(call.poll_unpin(cx)).map_err(Error::of_call)?.reply,
                ) {
                    Ok(SessionReply::Applied(reply)) => reply,
                    _ => Err(Error::ReplyLost("it is not from a typed state machine".into()))?,
                }
            }
            Call::NodeQuery(call) => ready!(call.poll_unpin(cx))?,
        };
        Poll::Ready(Self::decode(Ok(&reply)))
    }
}
