//! [`Feed`]: the requests that read and manage the log or the events of one shard.

use std::time::Duration;

use bytes::Bytes;
use coracle_base::{HistoryId, LogIndex, ShardId, is_unnamed};
use coracle_engine::core::Consistency;
use coracle_shard::feed::limits::NAME_BYTES_MAX;
use coracle_shard::feed::{
    Change, Entries, FeedPosition, Info, Lineage, Located, Question, Read, Reply, Retention, Start,
    decode_info,
};

use super::{Error, Follower};
use crate::call::Call;
use crate::client::{Client, LogRequest};
use crate::limits::{LOG_CATCH_UP_TRIES, LOG_CATCH_UP_WAIT, LOG_LEADER_WAIT};

pub(super) type Pending<T> = Call<T, Error>;

#[derive(Clone, Debug)]
pub(crate) struct Feed {
    pub(crate) client: Client,
    pub(crate) shard: ShardId,
    pub(crate) consistency: Consistency,
    /// Lets a node skip events. It is empty for all of them.
    pub(crate) filter: Bytes,
}

impl Feed {
    pub(crate) fn read(&self, start: Start, max_bytes: usize) -> Pending<Entries> {
        let (log, located) = (self.clone(), self.locate(start));
        Call::new(async move {
            let (Located { from, first, end, .. }, history) = located.await?;
            let next = if from == Read::FIRST { first } else { from };
            if next >= end {
                return Ok(Entries::none(next).in_history(history));
            }
            for _ in 0..LOG_CATCH_UP_TRIES {
                let entries = log.fetch(Read::new(from, max_bytes, LOG_CATCH_UP_WAIT)).await?;
                if !entries.is_empty() || entries.next_index() >= end {
                    return Ok(entries.in_history(history));
                }
            }
            Err(Error::Behind(log.shard))
        })
    }

    pub(crate) fn follow(&self, start: Start) -> Pending<Follower> {
        let from = match start {
            Start::First => self.check(Read::FIRST),
            Start::Index(index) => self.check(index.max(LogIndex(1))),
            start => {
                let (log, located) = (self.clone(), self.locate(start));
                Call::new(async move {
                    let (Located { from, .. }, history) = located.await?;
                    // A feed without events is named only when its leader is asked.
                    match is_unnamed(history) && log.consistency != Consistency::Linearizable {
                        true => Ok((from, log.history().await?)),
                        false => Ok((from, history)),
                    }
                })
            }
        };
        let log = self.clone();
        Call::new(
            async move { from.await.map(|(from, history)| Follower::new(log, from, history)) },
        )
    }

    /// Returns the position after the newest entry, and the histories that have led to it.
    pub(crate) fn end(&self) -> Pending<(FeedPosition, Lineage)> {
        let (shard, reply) =
            (self.shard, self.ask(&Question::Locate(Start::End), Located::with_lineage));
        Call::new(async move {
            let (Located { from, .. }, lineage) = reply.await?;
            Ok((FeedPosition::new(lineage.current(shard), from.0), lineage))
        })
    }

    pub(crate) fn info(&self) -> Pending<Info> {
        let (feed, exact) = (self.clone(), self.ask(&Question::ExactInfo, decode_info));
        Call::new(async move {
            match exact.await {
                // The node runs Coracle 0.4.
                Err(Error::UnknownReply(_)) => feed.ask(&Question::Info, decode_info).await,
                reply => reply,
            }
        })
    }

    pub(crate) fn trim(&self, before: LogIndex) -> Pending<()> {
        self.change(Change::Trim(before), Error::UnknownReply)
    }

    pub(crate) fn set_retention(&self, retention: Option<Retention>) -> Pending<()> {
        self.change(Change::SetRetention(retention), Error::UnknownReply)
    }

    pub(crate) fn set_position(&self, name: &str, next: Option<LogIndex>) -> Pending<()> {
        if name.len() > NAME_BYTES_MAX {
            return failed(Error::NameTooLong(name.len()));
        }
        self.change(Change::SetPosition(name.to_owned(), next), Error::TooManyPositions)
    }

    /// Finds `start`, and returns it with the shard's history.
    pub(super) fn locate(&self, start: Start) -> Pending<(Located, HistoryId)> {
        let position = match &start {
            Start::Stored(name) if name.len() > NAME_BYTES_MAX => {
                return failed(Error::NameTooLong(name.len()));
            }
            Start::Position(position) => Some(*position),
            _ => None,
        };
        let (log, reply) =
            (self.clone(), self.ask(&Question::Locate(start), Located::with_lineage));
        Call::new(async move {
            let (located, lineage) = reply.await?;
            let history = lineage.current(log.shard);
            let Some(position) = position else { return Ok((located, history)) };
            let (rollback, consistency) =
                (lineage.rollback(log.shard, position), Consistency::Linearizable);
            // A replica that is behind may not have reached the newest history.
            if log.consistency != consistency && (rollback.is_some() || located.from > located.end)
            {
                return Self { consistency, ..log }.locate(position.into()).await;
            }
            // Such an id is the same in every cluster, so only the number can show a difference.
            let is_foreign = lineage.is_alias(position.history) && located.from > located.end;
            match rollback.or(is_foreign.then_some(1)) {
                Some(from) => Err(Error::RolledBack { shard: log.shard, from: LogIndex(from) }),
                None => Ok((located, history)),
            }
        })
    }

    /// Returns `from` and the history if the shard has a log. Unlike [`Self::locate`], this needs no
    /// leader.
    fn check(&self, from: LogIndex) -> Pending<(LogIndex, HistoryId)> {
        let log = self.clone();
        Call::new(async move {
            log.fetch(Read::new(LogIndex(u64::MAX), 0, Duration::ZERO)).await?;
            Ok((from, log.history().await?))
        })
    }

    /// Returns the shard's history, or perhaps an earlier one if no leader answers. A position in that
    /// may count as rolled back although it is not, but never the reverse.
    async fn history(self) -> Result<HistoryId, Error> {
        let mut leader = Self { consistency: Consistency::Linearizable, ..self.clone() };
        leader.client = self.client.with_timeout(LOG_LEADER_WAIT);
        if let Ok((_, history)) = leader.locate(Start::End).await {
            return Ok(history);
        }
        let any = Self { consistency: Consistency::Stale, ..self };
        let (_, history) = any.locate(Start::End).await?;
        Ok(history)
    }

    /// Sends a read at once.
    pub(super) fn fetch(&self, mut read: Read) -> Pending<Entries> {
        read.prefers_leader = self.consistency == Consistency::Linearizable;
        let (shard, reply) = (self.shard, self.send(LogRequest::Read(read, self.filter.clone())));
        Call::new(async move {
            match Reply::decode(reply.await?, read.from) {
                Some(Reply::Entries(entries)) => Ok(entries),
                Some(Reply::Gone(first)) => Err(Error::Gone { shard, first }),
                _ => Err(Error::UnknownReply(shard)),
            }
        })
    }

    fn ask<T: 'static>(&self, question: &Question, decode: fn(&[u8]) -> Option<T>) -> Pending<T> {
        let (shard, reply) =
            (self.shard, self.send(LogRequest::Ask(question.encode(), self.consistency)));
        Call::new(async move {
            match &reply.await?[..] {
                Question::UNREADABLE => Err(Error::Unreadable(shard)),
                reply => decode(reply).ok_or(Error::UnknownReply(shard)),
            }
        })
    }

    fn change(&self, change: Change, refusal: fn(ShardId) -> Error) -> Pending<()> {
        let (shard, reply) = (self.shard, self.send(LogRequest::Change(change)));
        Call::new(async move {
            match &reply.await?[..] {
                Change::DONE => Ok(()),
                Change::BEYOND_END => Err(Error::BeyondEnd(shard)),
                _ => Err(refusal(shard)),
            }
        })
    }

    fn send(&self, request: LogRequest) -> Pending<Bytes> {
        let reply = self.client.call_log(self.shard, request);
        Call::new(async move { Ok(reply.await?) })
    }
}

fn failed<T: Send + 'static>(error: Error) -> Pending<T> {
    Call::new(std::future::ready(Err(error)))
}
