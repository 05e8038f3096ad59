//! A program that follows logs from all kinds of starts, and finally reads one to its end.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use coracle::logs::Start;
use coracle::{Consistency, Error, EventBatch, Events, Shard};
use coracle_base::LogIndex;
use fastrand::Rng;
use futures_util::future::{Either, select};

use super::context::Context;
use super::oracle::Cursor;
use crate::env::SimEnv;
use crate::settings::one_of;

/// Runs the program. After `end`, it finishes once it has seen all commands that were applied.
pub(super) async fn work(
    context: &Context,
    env: &SimEnv,
    rng: &mut Rng,
    end: Duration,
) -> Result<(), String> {
    let Context { world, settings, .. } = context;
    loop {
        let mut reader = Reader::connect(context, env, rng).await;
        let mut follower = reader.start().await?;
        let stay = settings.election_timeout().mul_f64(8.0 * reader.rng.f64());
        let mut leave = pin!(world.sleep_until(end.min(world.now() + stay)));
        loop {
            let next = match select(&mut leave, pin!(follower.next_batch())).await {
                Either::Left(_) => break,
                Either::Right((next, _)) => next,
            };
            reader.receive(&mut follower, next).await?;
            if reader.rng.u8(..4) == 0 {
                context.pause(&mut reader.rng).await;
            }
        }
        if world.now() >= end {
            return reader.reach_end(follower).await;
        }
    }
}

/// One connection that follows one shard.
struct Reader<'a> {
    context: &'a Context,
    log: Shard<Bytes>,
    is_linearizable: bool,
    max_bytes: usize,
    cursor: Cursor,
    rng: Rng,
}

impl<'a> Reader<'a> {
    async fn connect(context: &'a Context, env: &SimEnv, rng: &mut Rng) -> Self {
        let (client, is_linearizable) = (context.connect(env, rng).await, rng.bool());
        let log = context.draw_log(&client, rng).await;
        Self {
            context,
            log: if is_linearizable { log } else { log.with_consistency(Consistency::Stale) },
            is_linearizable,
            max_bytes: one_of(rng, &[0, 100, 2000, 1 << 20]),
            cursor: Cursor::First,
            rng: rng.fork(),
        }
    }

    /// Follows from a random start.
    async fn start(&mut self) -> Result<Events<Bytes>, String> {
        let Context { world, oracle, .. } = self.context;
        loop {
            let (shard, end) = (self.log.id(), oracle.end(self.log.id()));
            let mut index = LogIndex(self.rng.u64(1..=end.0 + 2));
            let (start, counter) = match self.rng.u8(..5) {
                0 => (Start::End, "durable.log.from_end"),
                1 => (Start::Index(index), "durable.log.from_index"),
                2 | 3 if self.is_linearizable => {
                    // A store whose outcome was unknown may take effect late, so no name is reused.
                    let name = format!("{:x}", self.rng.u64(..));
                    index = index.min(end); // a shard refuses a later position
                    let stored = self.log.store_position(&name, index.0).await;
                    if self.context.tolerate(stored)?.is_none() {
                        self.context.pause(&mut self.rng).await;
                        continue;
                    }
                    self.context.pause(&mut self.rng).await;
                    (Start::Stored(name), "durable.log.from_stored")
                }
                _ => (Start::First, "durable.log.from_first"),
            };
            let Some(follower) = self.try_follow(start.clone()).await? else { continue };
            self.cursor = match start {
                Start::First => Cursor::First,
                Start::End if self.is_linearizable => Cursor::Between(end, oracle.end(shard)),
                Start::End => Cursor::Between(LogIndex(1), oracle.end(shard)),
                _ => Cursor::at(index),
            };
            world.count(counter);
            world.story(|| format!("a reader follows log {shard} from {start:?}"));
            return Ok(follower);
        }
    }

    async fn try_follow(&mut self, start: Start) -> Result<Option<Events<Bytes>>, String> {
        let follower = self.context.tolerate(self.log.follow(start).await)?;
        if follower.is_none() {
            self.context.pause(&mut self.rng).await;
        }
        Ok(follower.map(|follower| follower.max_bytes(self.max_bytes)))
    }

    async fn resume(&mut self, index: LogIndex) -> Result<Events<Bytes>, String> {
        self.cursor = Cursor::at(index);
        loop {
            if let Some(follower) = self.try_follow(Start::Index(index)).await? {
                return Ok(follower);
            }
        }
    }

    /// Checks the next item of `follower`. Replaces the follower if its position is gone.
    async fn receive(
        &mut self,
        follower: &mut Events<Bytes>,
        next: Option<Result<EventBatch<Bytes>, Error>>,
    ) -> Result<(), String> {
        match next.ok_or("a follower ends without an error")? {
            Err(Error::Gone { first, .. }) => {
                let first = LogIndex(first);
                self.context.oracle.check_gone(self.log.id(), self.cursor, first)?;
                self.context.world.count("durable.log.gone");
                *follower = self.resume(first).await?;
            }
            result => match self.context.tolerate(result)? {
                Some(batch) => self.accept(&batch)?,
                None => self.context.pause(&mut self.rng).await,
            },
        }
        Ok(())
    }

    fn accept(&mut self, batch: &EventBatch<Bytes>) -> Result<(), String> {
        let Context { world, oracle, .. } = self.context;
        let (shard, count, next) = (self.log.id(), batch.len(), LogIndex(batch.end().next));
        world.story(|| format!("a reader gets {count} commands of log {shard}, before {next}"));
        world.count(match self.is_linearizable {
            true => "durable.log.read_from_leader",
            false => "durable.log.read_from_any",
        });
        oracle.check_batch(shard, self.cursor, batch, self.max_bytes)?;
        self.cursor = Cursor::at(next);
        Ok(())
    }

    /// Continues until the reader has seen every command that a machine has applied.
    async fn reach_end(mut self, mut follower: Events<Bytes>) -> Result<(), String> {
        let Context { world, oracle, .. } = self.context;
        // A follower of an empty log yields nothing, so only a read reveals where that log starts.
        while self.cursor == Cursor::First {
            match self.log.read_batch(Start::First, self.max_bytes).await {
                Ok(batch) => {
                    self.accept(&batch)?;
                    follower = self.resume(LogIndex(batch.end().next)).await?;
                }
                failed => {
                    self.context.tolerate(failed)?;
                    self.context.pause(&mut self.rng).await;
                }
            }
        }
        while matches!(self.cursor, Cursor::Between(_, next) if next < oracle.end(self.log.id())) {
            let next = follower.next_batch().await;
            self.receive(&mut follower, next).await?;
        }
        world.count("durable.log.end_reached");
        Ok(())
    }
}
