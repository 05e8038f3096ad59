//! [`Client`] and [`Handle`], which send typed requests.

use std::fmt;
use std::marker::PhantomData;

use super::Machine;
use super::pending::{Call, Pending};
use crate::call::Request;
use crate::sessions::Entry;
use crate::shards::Calls;
use crate::{Consistency, NodeHandle, ShardId};

/// A client for shards that run the machine `M`. Superseded by [`Shard`](crate::Shard).
pub struct Client<M> {
    client: crate::Client,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Client<M> {
    /// Wraps a connected client. Get one from [`crate::Client::connect`], or from
    /// [`NodeHandle::client`] in a process that runs a node.
    #[must_use]
    pub fn new(client: crate::Client) -> Self {
        Self { client, machine: PhantomData }
    }

    /// Returns the shard that owns `key`.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.client.shard_of(key)
    }

    /// Proposes `command` to `shard`, and retries across failures until it is applied **exactly
    /// once**. Commands to one shard are applied in the order of the calls, as with
    /// [`propose_once`](crate::Client::propose_once).
    ///
    /// # Errors
    /// [`Error`](super::Error). The outcome is unknown only after the client's timeout, or if the
    /// shard has evicted the session between two attempts.
    pub fn propose(&self, shard: ShardId, command: &M::Command) -> Pending<M::Reply, M::Error> {
        Pending::start(command, |bytes| {
            Call::Client(match self.client.kinds.check_fixed(shard, Calls::Typed) {
                Ok(()) => Request::Write(self.client.call_once(self.client.call(shard, bytes))),
                Err(error) => Request::failed(error),
            })
        })
    }

    /// Queries `shard`, like [`crate::Client::query`].
    ///
    /// # Errors
    /// [`Error`](super::Error).
    pub fn query(
        &self,
        shard: ShardId,
        query: &M::Query,
        consistency: Consistency,
    ) -> Pending<M::Reply, M::Error> {
        Pending::start(query, |bytes| {
            let call = self.client.call(shard, bytes);
            Call::Client(Request::Read(self.client.call_query(call, consistency)))
        })
    }
}

impl<M> Clone for Client<M> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), machine: PhantomData }
    }
}

impl<M> fmt::Debug for Client<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.client.fmt(f)
    }
}

/// A handle to this process's replicas of shards that run the machine `M`. It talks only to the
/// local node, with no network hop and no retries. Use a [`Client`] to reach any leader and to have
/// commands applied exactly once.
pub struct Handle<M> {
    node: NodeHandle,
    machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Handle<M> {
    /// Wraps the handle of a node.
    #[must_use]
    pub fn new(node: NodeHandle) -> Self {
        Self { node, machine: PhantomData }
    }

    /// Returns the shard that owns `key`.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        self.node.shard_of(key)
    }

    /// Proposes `command` to `shard`, which this node must lead. It is applied **at most once**.
    ///
    /// # Errors
    /// [`Error`](super::Error). The outcome is unknown if the node loses leadership while the
    /// command is in flight.
    pub fn propose(&self, shard: ShardId, command: &M::Command) -> Pending<M::Reply, M::Error> {
        Pending::start(command, |bytes| {
            bytes.insert(0, Entry::PLAIN_PREFIX);
            Call::NodePropose(self.node.propose_copy(shard, bytes))
        })
    }

    /// Queries this node's replica of `shard`, like [`NodeHandle::query`].
    ///
    /// # Errors
    /// [`Error`](super::Error).
    pub fn query(
        &self,
        shard: ShardId,
        query: &M::Query,
        consistency: Consistency,
    ) -> Pending<M::Reply, M::Error> {
        Pending::start(query, |bytes| {
            Call::NodeQuery(self.node.query(shard, bytes.clone(), consistency))
        })
    }
}

impl<M> Clone for Handle<M> {
    fn clone(&self) -> Self {
        Self { node: self.node.clone(), machine: PhantomData }
    }
}

impl<M> fmt::Debug for Handle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("node", &self.node.id()).finish()
    }
}
