//! The requests of one connection that the sender has not processed yet.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::BytesMut;
use coracle_base::env::StreamReader;
use coracle_base::task::signal::Signal;
use coracle_wal::sometimes;
use thiserror::Error;

use crate::snapshot::transfer::limits::REQUESTS_OUTSTANDING_MAX;
use crate::snapshot::transfer::message::{MessageError, REQUEST_BYTES, Request};
use crate::snapshot::transfer::stream::Incoming;

/// How the stream of requests ended.
#[derive(Debug, Error)]
pub(crate) enum RequestsEnd {
    #[error("closed by the peer")]
    Closed,
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    Message(#[from] MessageError),
}

/// A queue between the future that receives requests and the future that responds to them.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    queue: RefCell<VecDeque<Request>>,
    arrived: Signal,
    taken: Signal,
}

impl Requests {
    /// Receives requests until the stream ends. Stops reading while the queue is full, so that TCP
    /// applies backpressure.
    pub(crate) async fn receive<R: StreamReader>(&self, incoming: &mut Incoming<R>) -> RequestsEnd {
        let mut buf = BytesMut::new();
        loop {
            while let Some(bytes) = buf.first_chunk::<REQUEST_BYTES>() {
                let request = match Request::decode(bytes) {
                    Ok(request) => request,
                    Err(error) => return error.into(),
                };
                while self.queue.borrow().len() >= REQUESTS_OUTSTANDING_MAX {
                    sometimes!(transfer_requests_full);
                    self.taken.wait().await;
                }
                drop(buf.split_to(REQUEST_BYTES));
                self.queue.borrow_mut().push_back(request);
                self.arrived.set();
            }
            buf.reserve(REQUESTS_OUTSTANDING_MAX * REQUEST_BYTES);
            match incoming.some(&mut buf).await {
                Ok(0) => return RequestsEnd::Closed,
                Ok(_) => {}
                Err(error) => return error.into(),
            }
        }
    }

    /// Removes and returns the oldest request.
    pub(crate) fn pop(&self) -> Option<Request> {
        let request = self.queue.borrow_mut().pop_front();
        self.taken.set();
        request
    }

    /// Returns `Ready` when a request is queued.
    pub(crate) fn poll_any(&self, cx: &Context<'_>) -> Poll<()> {
        while self.queue.borrow().is_empty() {
            if self.arrived.poll_take(cx).is_pending() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }
}
