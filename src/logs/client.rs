//! [`LogClient`], which reads and manages the logs of shards.

use std::time::Duration;

use bytes::Bytes;
use coracle_engine::QueryError;
use coracle_engine::durable::history::{Change, Located, Question, Read, Reply};
use coracle_engine::session::Entry as SessionEntry;

use super::limits::NAME_BYTES_MAX;
use super::pure::Pure;
use super::{Entries, Error, Follower, Info, Retention, Start};
use crate::call::Call;
use crate::client::LogRequest;
use crate::limits::{LOG_CATCH_UP_TRIES, LOG_CATCH_UP_WAIT};
use crate::{Client, Consistency, Layer, LogIndex, NodeHandle, ShardId};

/// The result of a [`LogClient`]'s call.
pub type Pending<T> = Call<T, Error>;

/// Reads and manages the logs of a cluster that runs a [`Log`](super::Log). Get one from
/// [`Client::log`] or [`NodeHandle::log`]. It works from any thread or async runtime, and is cheap
/// to clone.
///
/// Every call can fail with an [`Error`]. Calls that are in flight together may take effect in any
/// order, except for [`append`](Self::append).
#[derive(Clone, Debug)]
pub struct LogClient {
    source: Source,
    consistency: Consistency,
}

#[derive(Clone, Debug)]
enum Source {
    Cluster(Client),
    Node(NodeHandle),
}

impl Client {
    /// Returns a client for the [logs](crate::logs) of the shards. It reads from their leaders, and
    /// moves to another replica when one fails.
    #[must_use]
    pub fn log(&self) -> LogClient {
        LogClient { source: Source::Cluster(self.clone()), consistency: Consistency::Linearizable }
    }
}

impl NodeHandle {
    /// Returns a client for the [logs](crate::logs) of this node's replicas, which need not lead.
    /// Calls that write fail unless this node leads the shard.
    #[must_use]
    pub fn log(&self) -> LogClient {
        let consistency = Consistency::Bounded { staleness: Duration::ZERO };
        LogClient { source: Source::Node(self.clone()), consistency }
    }
}

#[cfg(feature = "internals")]
impl<E> crate::client::LocalClient<E> {
    /// See [`Client::log`]. [`LogClient::append`] does not use the clock of `E`.
    pub fn log(&self) -> LogClient {
        self.client.log()
    }
}

impl LogClient {
    /// Returns a clone that reads with the given consistency. By default, a read sees every command
    /// that was acknowledged before it.
    ///
    /// With anything but [`Consistency::Linearizable`], a [`Client`] reads from the node that it
    /// first connected to, whether or not that node leads. [`Consistency::Stale`] also works
    /// without a majority. A reader sees the same commands either way, only later.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { source: self.source.clone(), consistency }
    }

    /// Returns the commands of `shard` from `start` on, without waiting for new ones. To continue,
    /// read from [`Entries::next_index`].
    ///
    /// The result is empty only at the end of the log. It exceeds `max_bytes` only if it has a
    /// single command. `max_bytes` is cut down to [`READ_BYTES_MAX`](super::limits::READ_BYTES_MAX).
    pub fn read(
        &self,
        shard: ShardId,
        start: impl Into<Start>,
        max_bytes: usize,
    ) -> Pending<Entries> {
        let (log, located) = (self.clone(), self.locate(shard, start.into()));
        Call::new(async move {
            let Located { from, first, end, .. } = located.await?;
            let next = if from == Read::FIRST { first } else { from };
            if next >= end {
                return Ok(Entries::none(next));
            }
            for _ in 0..LOG_CATCH_UP_TRIES {
                let entries =
                    log.fetch(shard, Read::new(from, max_bytes, LOG_CATCH_UP_WAIT)).await?;
                if !entries.is_empty() || entries.next_index() >= end {
                    return Ok(entries);
                }
            }
            Err(Error::Behind(shard))
        })
    }

    /// Returns a stream of the commands of `shard` from `start` on, including future ones.
    pub fn follow(&self, shard: ShardId, start: impl Into<Start>) -> Pending<Follower> {
        let from = match start.into() {
            Start::First => self.check(shard, Read::FIRST),
            Start::Index(index) => self.check(shard, index.max(LogIndex(1))),
            start => {
                let located = self.locate(shard, start);
                Call::new(async move { Ok(located.await?.from) })
            }
        };
        let log = self.clone();
        Call::new(async move { Ok(Follower::new(log, shard, from.await?)) })
    }

    /// Returns the bounds, the retention and the stored positions of a shard's log.
    pub fn info(&self, shard: ShardId) -> Pending<Info> {
        self.ask(shard, &Question::Info, Info::decode)
    }

    /// Appends a command to a shard that is [only a log](super::Log::new), and returns its index.
    ///
    /// Through a [`Client`], it is sent like [`Client::propose_once`]: exactly once, and in the
    /// order of the calls. A [`Producer`](crate::Producer) is faster if you do not need the index.
    pub fn append(&self, shard: ShardId, command: impl Into<Bytes>) -> Pending<LogIndex> {
        let command = command.into();
        match &self.source {
            Source::Cluster(client) => {
                let answer = client.propose_once(shard, command);
                Call::new(async move {
                    let reply = answer.await?.reply.ok_or(Error::IndexLost(shard))?;
                    Pure::decode_reply(&reply).ok_or(Error::HasMachine(shard))
                })
            }
            Source::Node(node) => {
                // The header keeps a command from being taken for a request to the log itself.
                let has_sessions =
                    node.layers(shard).is_some_and(|it| it.iter().any(|it| it.is_sessions()));
                let entry =
                    if has_sessions { SessionEntry::Plain(command).encode() } else { command };
                let committed = has_log(node, shard).map(|()| node.propose(shard, entry));
                Call::new(async move { Ok(committed?.await?.index) })
            }
        }
    }

    /// Drops the commands of `shard` before the index `before`, on all replicas. An index beyond
    /// the end drops all present commands, and no later ones.
    pub fn trim(&self, shard: ShardId, before: LogIndex) -> Pending<()> {
        self.change(shard, Change::Trim(before), Error::UnknownReply)
    }

    /// Gives `shard` a retention of its own. With `None`, it returns to the
    /// [configured one](super::Log::retention). The call is not retried if its outcome is unknown.
    pub fn set_retention(
        &self,
        shard: ShardId,
        retention: impl Into<Option<Retention>>,
    ) -> Pending<()> {
        self.change(shard, Change::SetRetention(retention.into()), Error::UnknownReply)
    }

    /// Stores a consumer's position in `shard`, for [`Start::Stored`]. Pass the
    /// [`next_index`](Entries::next_index) of the last commands that it has processed. A stored
    /// position does not keep commands from being dropped.
    pub fn store_position(&self, shard: ShardId, name: &str, next: LogIndex) -> Pending<()> {
        self.set_position(shard, name, Some(next))
    }

    /// Removes a stored position, if it exists. The call is not retried if its outcome is unknown.
    pub fn remove_position(&self, shard: ShardId, name: &str) -> Pending<()> {
        self.set_position(shard, name, None)
    }

    fn set_position(&self, shard: ShardId, name: &str, next: Option<LogIndex>) -> Pending<()> {
        if name.len() > NAME_BYTES_MAX {
            return failed(Error::NameTooLong(name.len()));
        }
        self.change(shard, Change::SetPosition(name.to_owned(), next), Error::TooManyPositions)
    }

    fn locate(&self, shard: ShardId, start: Start) -> Pending<Located> {
        match &start {
            Start::Stored(name) if name.len() > NAME_BYTES_MAX => {
                failed(Error::NameTooLong(name.len()))
            }
            _ => self.ask(shard, &Question::Locate(start), Located::decode),
        }
    }

    /// Returns `from` if the shard has a log. Unlike [`Self::locate`], this needs no leader.
    fn check(&self, shard: ShardId, from: LogIndex) -> Pending<LogIndex> {
        if let Source::Node(node) = &self.source {
            return Call::new(std::future::ready(has_log(node, shard).map(|()| from)));
        }
        let beyond = self.fetch(shard, Read::new(LogIndex(u64::MAX), 0, Duration::ZERO));
        Call::new(async move { beyond.await.map(|_| from) })
    }

    /// Sends a read at once.
    pub(super) fn fetch(&self, shard: ShardId, mut read: Read) -> Pending<Entries> {
        read.prefers_leader = self.consistency == Consistency::Linearizable;
        let reply = self.send(shard, LogRequest::Read(read));
        Call::new(async move {
            match Reply::decode(reply.await?, read.from) {
                Some(Reply::Entries(entries)) => Ok(entries),
                Some(Reply::Gone(first)) => Err(Error::Gone { shard, first }),
                _ => Err(Error::UnknownReply(shard)),
            }
        })
    }

    fn ask<T: 'static>(
        &self,
        shard: ShardId,
        question: &Question,
        decode: fn(&[u8]) -> Option<T>,
    ) -> Pending<T> {
        let reply = self.send(shard, LogRequest::Ask(question.encode(), self.consistency));
        Call::new(async move {
            match &reply.await?[..] {
                Question::UNREADABLE => Err(Error::Unreadable(shard)),
                reply => decode(reply).ok_or(Error::UnknownReply(shard)),
            }
        })
    }

    fn change(&self, shard: ShardId, change: Change, refusal: fn(ShardId) -> Error) -> Pending<()> {
        let reply = self.send(shard, LogRequest::Change(change));
        Call::new(async move {
            (reply.await? == Change::DONE).then_some(()).ok_or_else(|| refusal(shard))
        })
    }

    fn send(&self, shard: ShardId, request: LogRequest) -> Pending<Bytes> {
        let node = match &self.source {
            Source::Cluster(client) => {
                let reply = client.call_log(shard, request);
                return Call::new(async move { Ok(reply.await?) });
            }
            Source::Node(node) => node,
        };
        let reply = match (has_log(node, shard), request) {
            (Err(error), _) => return failed(error),
            (_, LogRequest::Read(read)) => node.read_history(shard, read),
            (_, LogRequest::Ask(question, consistency)) => node.query(shard, question, consistency),
            (_, LogRequest::Change(change)) => {
                let committed = node.propose(shard, change.encode());
                return Call::new(async move { Ok(committed.await?.reply) });
            }
        };
        Call::new(async move { Ok(reply.await?) })
    }
}

fn has_log(node: &NodeHandle, shard: ShardId) -> Result<(), Error> {
    match node.layers(shard) {
        Some(layers) if layers.contains(&Layer::Log) => Ok(()),
        Some(_) => Err(Error::NoLog(shard)),
        None => Err(QueryError::UnknownShard(shard).into()),
    }
}

fn failed<T: Send + 'static>(error: Error) -> Pending<T> {
    Call::new(std::future::ready(Err(error)))
}
