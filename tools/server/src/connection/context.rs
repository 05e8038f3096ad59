//! The context in which a command runs and replies, and the step that follows a command.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use coracle::ShardId;
use coracle::service::Env;

use crate::acl::Job;
use crate::client::{Client, Reply};
use crate::commands::CommandError;
use crate::fan_out::FanOut;
use crate::resp::Writer;
use crate::state::{Shared, add};

/// The connection's next action after it has processed a request.
pub(super) enum Step {
    /// Processes the next request.
    Next,
    /// Stops reading, and closes the connection after the pending replies.
    Close,
    /// Waits until all earlier requests to the shard have finished, then retries the request.
    AfterLane(ShardId),
    /// Waits for all pending replies, then runs the local commands of `EXEC` and sends its reply.
    FinishExec,
    /// Waits briefly for the shard to get a leader, then retries the request.
    AfterElection,
    /// Waits for all replies, then queries the core's shards.
    FanOut(FanOut),
    /// Waits until the user directory has read or changed the stored users, then resumes the
    /// request.
    Users(Job),
}

/// Result of running a command.
pub(super) type CommandResult = Result<Step, CommandError>;

/// The server, the client and the time, as seen by a command.
pub(super) struct Context<E: Env> {
    pub(super) server: Rc<Shared<E>>,
    pub(super) client: Rc<Client>,
    /// The cluster's time at which the request was read, or at which it last stopped waiting.
    pub(super) now_ms: u64,
    /// False if the cluster's time is unknown. `now_ms` is then this node's clock, and must not reach a shard.
    pub(super) has_time: bool,
    scratch: BytesMut,
    /// If set, replies are collected here instead of being sent to the client.
    captured: Option<BytesMut>,
}

impl<E: Env> Context<E> {
    pub(super) fn new(server: Rc<Shared<E>>, client: Rc<Client>) -> Self {
        Self {
            server,
            client,
            now_ms: 0,
            has_time: false,
            scratch: BytesMut::new(),
            captured: None,
        }
    }

    /// Reads the time after a wait.
    pub(super) fn update_time(&mut self) {
        let unix_ms = self.server.core.unix_ms(&self.server.env);
        self.has_time = unix_ms.is_some();
        self.now_ms = unix_ms.unwrap_or_else(|| self.server.env.unix_ms());
    }

    /// Starts to collect replies for `EXEC` instead of sending them.
    pub(super) fn begin_capture(&mut self) {
        self.captured = Some(BytesMut::new());
    }

    /// Stops collecting replies, and returns the collected ones.
    pub(super) fn end_capture(&mut self) -> Bytes {
        self.captured.take().unwrap_or_default().freeze()
    }

    pub(super) fn is_in_exec(&self) -> bool {
        self.captured.is_some()
    }

    /// Queues the reply that `write` produces, and completes the command.
    pub(super) fn answer(&mut self, write: impl FnOnce(&mut Writer<'_>)) -> CommandResult {
        self.reply(write);
        Ok(Step::Next)
    }

    /// Queues the reply that `write` produces.
    pub(super) fn reply(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        write(&mut Writer::new(&mut self.scratch, self.client.protocol.get()));
        let reply = self.scratch.split().freeze();
        self.push_reply(reply);
    }

    /// Queues a reply.
    pub(super) fn push_reply(&mut self, reply: Bytes) {
        match &mut self.captured {
            Some(captured) => captured.extend_from_slice(&reply),
            None => self.client.push(Reply::Ready(reply)),
        }
    }

    /// Queues an error reply that is not a [`CommandError`].
    pub(super) fn push_refusal(&mut self, refusal: Bytes) {
        add(&self.server.stats.errors, 1);
        self.push_reply(refusal);
    }

    /// Queues the error reply for a rejected command.
    pub(super) fn refuse(&mut self, refused: &CommandError) {
        add(&self.server.stats.errors, 1);
        let text = refused.to_string();
        self.reply(|out| out.error(&text));
    }
}
