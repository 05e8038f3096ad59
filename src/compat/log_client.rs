//! [`LogClient`], which [`Shard`](crate::Shard) has superseded.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::call::Call;
use crate::client::LogRequest;
use crate::error::QueryError;
use crate::logs::{
    Entries, Error, Feed, Follower, Info, LocalLogs, Pure, Retention, Source, Start,
};
use crate::sessions::Entry as SessionEntry;
use crate::shards::Calls;
use crate::status::Layer;
use crate::{Client, Consistency, Log, LogIndex, NodeHandle, ShardId};

/// The result of a [`LogClient`]'s call.
pub type Pending<T> = Call<T, Error>;

/// Reads and manages the logs of shards. Superseded by [`Shard`](crate::Shard).
#[derive(Clone, Debug)]
pub struct LogClient {
    target: Target,
    consistency: Consistency,
}

#[derive(Clone, Debug)]
enum Target {
    Cluster(Client),
    Node(NodeHandle),
}

#[doc(hidden)]
impl Client {
    /// Returns a client for the [logs](crate::logs) of the shards. It reads from their leaders, and
    /// moves to another replica when one fails.
    #[must_use]
    pub fn log(&self) -> LogClient {
        LogClient { target: Target::Cluster(self.clone()), consistency: Consistency::Linearizable }
    }
}

#[doc(hidden)]
impl NodeHandle {
    /// Returns a client for the [logs](crate::logs) of this node's replicas, which need not lead.
    /// Calls that write fail unless this node leads the shard.
    #[must_use]
    pub fn log(&self) -> LogClient {
        let consistency = Consistency::Bounded { staleness: Duration::ZERO };
        LogClient { target: Target::Node(self.clone()), consistency }
    }
}

impl LogClient {
    /// Returns a clone that reads with the given consistency.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { target: self.target.clone(), consistency }
    }

    fn feed(&self, shard: ShardId) -> Feed {
        let source = match self.target.clone() {
            Target::Cluster(client) => Source::Cluster(client),
            Target::Node(node) => Source::Node(Arc::new(node)),
        };
        Feed { source, shard, consistency: self.consistency, filter: Bytes::new() }
    }

    /// See [`Shard::read_batch`](crate::Shard::read_batch).
    pub fn read(
        &self,
        shard: ShardId,
        start: impl Into<Start>,
        max_bytes: usize,
    ) -> Pending<Entries> {
        self.feed(shard).read(start.into(), max_bytes)
    }

    /// See [`Shard::follow`](crate::Shard::follow).
    pub fn follow(&self, shard: ShardId, start: impl Into<Start>) -> Pending<Follower> {
        self.feed(shard).follow(start.into())
    }

    /// See [`Shard::feed_info`](crate::Shard::feed_info).
    pub fn info(&self, shard: ShardId) -> Pending<Info> {
        self.feed(shard).info()
    }

    /// See [`Shard::trim`](crate::Shard::trim).
    pub fn trim(&self, shard: ShardId, before: LogIndex) -> Pending<()> {
        self.feed(shard).trim(before)
    }

    /// See [`Shard::set_retention`](crate::Shard::set_retention).
    pub fn set_retention(
        &self,
        shard: ShardId,
        retention: impl Into<Option<Retention>>,
    ) -> Pending<()> {
        self.feed(shard).set_retention(retention.into())
    }

    /// See [`Shard::store_position`](crate::Shard::store_position).
    pub fn store_position(&self, shard: ShardId, name: &str, next: LogIndex) -> Pending<()> {
        self.feed(shard).set_position(name, Some(next))
    }

    /// See [`Shard::remove_position`](crate::Shard::remove_position).
    pub fn remove_position(&self, shard: ShardId, name: &str) -> Pending<()> {
        self.feed(shard).set_position(name, None)
    }

    /// Appends a command to a log, and returns its index.
    pub fn append(&self, shard: ShardId, command: impl Into<Bytes>) -> Pending<LogIndex> {
        let command = command.into();
        match &self.target {
            Target::Cluster(client) => {
                let write = client
                    .kinds
                    .check_fixed(shard, Calls::Log)
                    .map(|()| client.propose_once(shard, command));
                let client = client.clone();
                Call::new(async move {
                    let mut write = write?;
                    let answer = (&mut write).await?;
                    // Another machine has replied, so the command may not be in any log.
                    if Pure::index_of(&answer, None).is_none() {
                        client.shard::<Log>(shard).await.map_err(|error| {
                            match error.is_retryable() {
                                true => Error::IndexLost(shard),
                                false => Error::NoLog(shard),
                            }
                        })?;
                    }
                    let lost =
                        if answer.reply.is_some() { Error::HasMachine } else { Error::IndexLost };
                    Pure::index_of(&answer, write.peek_index()).ok_or_else(|| lost(shard))
                })
            }
            Target::Node(node) => {
                // The header keeps a command from being taken for a request to the log itself.
                let has_sessions =
                    node.layers(shard).is_some_and(|it| it.iter().any(|it| it.is_sessions()));
                let entry =
                    if has_sessions { SessionEntry::Plain(command).encode() } else { command };
                let committed = node.has_log(shard).map(|()| node.propose(shard, entry));
                Call::new(async move { Ok(committed?.await?.index) })
            }
        }
    }
}

impl LocalLogs for NodeHandle {
    fn has_log(&self, shard: ShardId) -> Result<(), Error> {
        match self.layers(shard) {
            Some(layers) if layers.contains(&Layer::Log) => Ok(()),
            Some(_) => Err(Error::NoLog(shard)),
            None => Err(QueryError::UnknownShard(shard).into()),
        }
    }

    fn call_log(&self, shard: ShardId, request: LogRequest) -> Pending<Bytes> {
        let reply = match request {
            LogRequest::Read(read, _) => self.read_history(shard, read),
            LogRequest::Ask(question, consistency) => self.query(shard, question, consistency),
            LogRequest::Change(change) => {
                let committed = self.propose(shard, change.encode());
                return Call::new(async move { Ok(committed.await?.reply) });
            }
        };
        Call::new(async move { Ok(reply.await?) })
    }
}
