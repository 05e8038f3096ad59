//! Clients that write, read and set timers, and check the replies against the ledger.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::ShardId;
use coracle_shard::StateMachine;
use coracle_shard::machine::layers::timers::{Entry, TimerReply};

use crate::clock::UNIX_START_MS;
use crate::durable_model::{Host, Shared, WriteId};
use crate::releases::Rollout;
use crate::settings::{Settings, log_uniform};
use crate::workload::{Ask, Outcome, Request, Then, Workload};

/// The request that a client is waiting on.
enum Doing {
    /// A read that began when this many writes had been applied.
    Read(u64),
    Write(WriteId),
    /// Setting a timer, whose payload is a write.
    Timer(WriteId),
}

/// The workload of durable state machines.
pub(super) struct Requests {
    model: Shared,
    rollout: Option<Rc<Rollout>>,
    has_timers: bool,
    value_bytes: RangeInclusive<u64>,
    /// How far ahead timers are set.
    horizon_ms: u64,
    last_id: WriteId,
    doing: BTreeMap<u32, (ShardId, Doing)>,
    /// Writes that must never be applied.
    refused: Vec<(ShardId, WriteId)>,
    /// Writes that timers must deliver.
    timers: Vec<(ShardId, WriteId)>,
}

impl Requests {
    pub(super) fn new(host: &Host, settings: &Settings, has_timers: bool) -> Self {
        let model = host.model();
        let large = model.lock().logs.as_ref().and_then(|logs| logs.large_values.clone());
        Self {
            model,
            rollout: host.rollout.clone(),
            has_timers,
            value_bytes: large.unwrap_or(1..=settings.value_bytes_max as u64),
            horizon_ms: settings.chaos_ms / 2,
            last_id: 0,
            doing: BTreeMap::new(),
            refused: Vec::new(),
            timers: Vec::new(),
        }
    }

    fn read(&mut self, client: u32, shard: ShardId) -> (String, Request) {
        let least = self.model.lock().ledgers[shard.0 as usize].count();
        self.doing.insert(client, (shard, Doing::Read(least)));
        let request = Request { shard, payload: Bytes::new(), write: false, staleness: None };
        (format!("read shard {shard}"), request)
    }

    fn has_applied(&self, (shard, id): (ShardId, WriteId)) -> bool {
        self.model.lock().ledgers[shard.0 as usize].has_applied(id)
    }

    fn check_reply(&mut self, shard: ShardId, doing: &Doing, reply: &Bytes) -> Result<(), String> {
        let ledger = &self.model.lock().ledgers[shard.0 as usize];
        match *doing {
            Doing::Read(least) => ledger.check_read(least, reply),
            Doing::Write(id) if !self.has_timers => ledger.check_write(id, reply),
            Doing::Write(id) => match TimerReply::decode(reply) {
                Ok(TimerReply::Applied(reply)) => ledger.check_write(id, &reply),
                other => Err(format!("write {id} is answered {other:?}")),
            },
            Doing::Timer(id) => match TimerReply::decode(reply) {
                Ok(TimerReply::Set(_)) => {
                    self.timers.push((shard, id));
                    Ok(())
                }
                other => Err(format!("the timer of write {id} is answered {other:?}")),
            },
        }
    }
}

impl Workload for Requests {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        unreachable!("the host opens durable state machines")
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let shard = ShardId(ask.rng.u32(..ask.shards));
        if ask.rng.u8(..4) == 0 {
            return self.read(ask.client, shard);
        }
        self.last_id += 1;
        let id = self.last_id;
        let mut payload = BytesMut::from(&id.to_be_bytes()[..]);
        let bytes = log_uniform(ask.rng, *self.value_bytes.start(), *self.value_bytes.end());
        payload.resize(payload.len() + bytes as usize, 7);
        self.model.lock().ledgers[shard.0 as usize].sent.insert(id, ask.now);
        let is_timer = self.has_timers && ask.rng.u8(..4) == 0;
        if let Some(mut feature) = self.rollout.as_ref().and_then(|it| it.draw_feature(ask.rng)) {
            feature.is_stored = is_timer;
            payload.extend(feature.encode());
        }
        let payload = payload.freeze();
        let (words, doing, payload) = if !self.has_timers {
            ("write", Doing::Write(id), payload)
        } else if is_timer {
            let at_ms =
                UNIX_START_MS + ask.now.as_millis() as u64 + ask.rng.u64(..=self.horizon_ms);
            ("set a timer for write", Doing::Timer(id), Entry::Set { at_ms, payload }.encode())
        } else {
            ("write", Doing::Write(id), Entry::Plain(payload).encode())
        };
        self.doing.insert(ask.client, (shard, doing));
        (format!("{words} {id} to shard {shard}"), Request::write(shard, payload))
    }

    fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
        match (self.doing.remove(&client), outcome) {
            (Some((shard, doing)), Outcome::Replied(reply)) => {
                self.check_reply(shard, &doing, &reply)
                    .map_err(|wrong| format!("shard {shard}: {wrong}"))?;
            }
            (Some((shard, Doing::Write(id) | Doing::Timer(id))), Outcome::Refused) => {
                self.refused.push((shard, id));
            }
            _ => {}
        }
        Ok(Then::Done)
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        (number < ask.shards as usize).then(|| self.read(ask.client, ShardId(number as u32)))
    }

    fn is_done(&self) -> bool {
        self.timers.iter().all(|write| self.has_applied(*write))
    }

    fn verdict(&mut self) -> Result<(), String> {
        match self.refused.iter().find(|write| self.has_applied(**write)) {
            Some((shard, id)) => {
                Err(format!("write {id} to shard {shard} was refused and applied"))
            }
            None => Ok(()),
        }
    }
}
