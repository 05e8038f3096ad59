//! Records the operations of a test's client threads and checks them for linearizability.

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use coracle_testkit::history::{Call, KeyError, OperationId, Recorder, Reply as Seen};

use super::Reply;
use super::client::Outcome;

/// The id of the clients that send reads to one node without waiting for answers.
pub const PROBE: usize = 1000;

/// The id of the client that reads everything at the end.
pub const LAST: usize = 2000;

/// Operations of many clients.
#[derive(Debug, Default)]
pub struct History(Mutex<Recorder>);

impl History {
    /// Locks the recorder, which blocks the clients.
    pub fn lock(&self) -> MutexGuard<'_, Recorder> {
        self.0.lock().unwrap()
    }

    /// Records the start of an operation. Its outcome is unknown until [`History::end`] is called.
    pub fn begin(&self, client: usize, key: &str, call: Call) -> OperationId {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.lock().begin(u32::try_from(client).unwrap(), &key, call)
    }

    /// Records the outcome of an operation.
    pub fn end(&self, id: &OperationId, outcome: &Outcome) {
        match outcome {
            Outcome::Done(reply) => self.replied(id, reply),
            Outcome::Refused(_) => self.lock().refused(id),
            Outcome::Unknown(_) => {}
        }
    }

    /// Records the reply to an operation.
    pub fn replied(&self, id: &OperationId, reply: &Reply) {
        self.lock().replied(id, Seen::from(reply));
    }

    /// Returns the number of operations that received a reply.
    pub fn replies(&self) -> u64 {
        self.lock().replies()
    }

    /// Returns the keys whose histories are not linearizable or cannot be decided.
    pub fn errors(&self) -> Vec<KeyError> {
        self.lock().errors().collect()
    }
}
