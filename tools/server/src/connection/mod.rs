//! A client connection: one task with a reading half that submits requests and a writing half that
//! replies in order. The halves communicate through the [`Client`].
//!
//! Imports run from left to right:
//!
//! ```text
//! requests -> dispatch -> transaction, local -> router, clients -> users -> denials
//!          -> input                             router -> once
//! denials  -> client_info -> context
//! replies  -> output, once
//! ```

mod client_info;
mod clients;
mod context;
mod denials;
mod dispatch;
mod input;
mod local;
mod once;
mod output;
mod replies;
mod requests;
mod router;
mod transaction;
mod users;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;

use coracle::service::Env;
use futures_util::future::join;

use super::client::Client;
use super::state::Shared;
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
        self.server.watches.reset(&self.client.watching, Watching::Nothing);
        self.server.clients.borrow_mut().remove(&self.client.id);
        self.server.publish_clients();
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
    let mut reading = pin!(requests::read(server.clone(), client.clone(), reader));
    // The writing half is always polled after the reading half, so the reading half need not wake
    // it.
    let reading = poll_fn(|cx| {
        client.is_reading.set(true);
        let polled = reading.as_mut().poll(cx);
        client.is_reading.set(false);
        polled
    });
    let writing = async {
        replies::write_replies(server, client, writer).await;
        // No more replies can be sent, so stop reading.
        client.kill();
    };
    join(reading, writing).await;
}
