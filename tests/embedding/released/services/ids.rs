//! Request ids with their replies and refusals.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::store::{KeyRange, WriteBatch};
use coracle::{Client, Context, Error, Log, Machine, Start, Store, TableList, Tables, tables};
use serde::{Deserialize, Serialize};

use super::values::{SHAPES, Untagged, Value, page, value};
use super::{LOCAL, Notes, Outcome, PLACES, Part, Stage, all, lines, same, text};

/// The number of applied requests, and a value.
type Reply = (u64, Value);

/// With `IS_OTHER`, it has the wrong identity for the stored data.
#[derive(Default, Serialize, Deserialize)]
pub struct Till<const IS_OTHER: bool = false> {
    applied: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Echo(Value),
    Refuse {
        reason: Value,
    },
    /// Its reply has so many bytes.
    Long(usize),
}

impl<const IS_OTHER: bool> Machine for Till<IS_OTHER> {
    const TABLES: TableList = tables![];
    const IDENTITY: Option<&'static str> = Some(if IS_OTHER { "other" } else { "desk" });
    type Command = Request;
    type Query = ();
    type Reply = Reply;
    type Error = Reply;

    fn apply(
        &mut self,
        _: &mut Context<Self>,
        request: Request,
    ) -> Result<Self::Reply, Self::Error> {
        let value = match request {
            Request::Echo(value) => value,
            Request::Refuse { reason } => return Err((self.applied, reason)),
            Request::Long(bytes) => Value::Untagged(vec![Untagged::Text(page("reply", bytes))]),
        };
        self.applied += 1;
        Ok((self.applied, value))
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Self::Reply, Self::Error> {
        Ok((self.applied, Value::Nothing))
    }
}

/// Request ids in typed machines, a store and a log.
pub struct Ids {
    pub are_remembered: bool,
}

impl Ids {
    const LIFETIME: Duration = Duration::from_secs(366 * 86_400);
    const IN_ROUND: u64 = 2 * SHAPES + 2;
    /// The requests of a round that are not refused.
    const APPLIED: u64 = SHAPES + 2;

    fn numbers(rounds: Range<u64>) -> Range<u64> {
        rounds.start * Self::IN_ROUND..rounds.end * Self::IN_ROUND
    }

    fn id(i: u64) -> Vec<u8> {
        match i % Self::IN_ROUND {
            0 => vec![i as u8],
            1 => vec![i as u8; 255],
            _ => format!("round {}\0\u{1}{i}", i / Self::IN_ROUND).into(),
        }
    }

    /// Returns a request and its result. A repetition does not get the reply to the last one.
    fn request(i: u64) -> (Request, Result<Reply, Reply>) {
        let (before, at) = (i / Self::IN_ROUND * Self::APPLIED, i % Self::IN_ROUND);
        let long = |bytes, count| {
            (
                Request::Long(bytes),
                Ok((count, Value::Untagged(vec![Untagged::Text(page("reply", bytes))]))),
            )
        };
        match at / SHAPES {
            0 => (Request::Echo(value(i)), Ok((before + at + 1, value(i)))),
            1 => (Request::Refuse { reason: value(i) }, Err((before + SHAPES, value(i)))),
            _ if at == 2 * SHAPES => long(60_000, before + SHAPES + 1),
            _ => long(70_000, before + SHAPES + 2),
        }
    }

    /// Every second batch has a condition that fails, until `write` deletes the key `lock`.
    fn batch(i: u64) -> WriteBatch {
        let batch = WriteBatch::new().put("last", i.to_string()).put(format!("key {i}"), "");
        if i.is_multiple_of(2) { batch.delete("nothing") } else { batch.if_absent("lock") }
    }

    fn repeat(client: &Client, notes: &Notes, rounds: Range<u64>) -> Outcome {
        let numbers = Self::numbers(rounds);
        for name in PLACES.map(|place| format!("desk {place}")) {
            let shard = client.shard::<Till>(&name).wait()?.with_id_lifetime(Self::LIFETIME);
            let calls =
                numbers.clone().map(|i| (i, shard.write_with_id(Self::id(i), &Self::request(i).0)));
            for (i, call) in Vec::from_iter(calls) {
                let (found, what) = (call.wait(), format!("request {i} of {name}"));
                if (i + 1).is_multiple_of(Self::IN_ROUND) {
                    same(&what, matches!(found, Err(Error::ReplyLost(_))), true)?;
                } else {
                    same(
                        &what,
                        lines([found]),
                        lines([Self::request(i).1.map_err(Error::Refused)]),
                    )?;
                }
            }
        }
        let store = client.shard::<Store>("id store").wait()?.with_id_lifetime(Self::LIFETIME);
        let found = all(numbers.clone().map(|i| store.write_with_id(Self::id(i), Self::batch(i))))?;
        same("batches", found, numbers.clone().map(|i| i.is_multiple_of(2).into()).collect())?;
        let log = client.shard::<Log>("id log").wait()?.with_id_lifetime(Self::LIFETIME);
        let found = all(numbers.clone().map(|i| log.write_with_id(Self::id(i), format!("{i}"))))?;
        for (i, number) in numbers.zip(found) {
            same("number of a record", number, notes.get(&format!("record {i}")))?;
        }
        Ok(())
    }

    fn compare(client: &Client, rounds: u64) -> Outcome {
        let numbers = Self::numbers(0..rounds);
        for name in PLACES.map(|place| format!("desk {place}")) {
            let shard = client.shard::<Till>(&name).wait()?.with_consistency(LOCAL);
            same(&name, shard.read(&()).wait()?.0, rounds * Self::APPLIED)?;
        }
        let store = client.shard::<Store>("id store").wait()?.with_consistency(LOCAL);
        let keys = store.scan(KeyRange::prefix("key "), 1000).wait()?.len();
        same("id store", keys, numbers.clone().count() / 2)?;
        same("id store", store.get("last").wait()?, Some((numbers.end - 2).to_string().into()))?;
        let log = client.shard::<Log>("id log").wait()?.with_consistency(LOCAL);
        same("id log", Vec::from_iter(feed!(log).iter().map(|it| text(it))), lines(numbers))
    }
}

impl Part for Ids {
    fn read(&self, client: &Client, stage: Stage) -> Outcome {
        if self.are_remembered {
            Self::repeat(client, stage.notes, 0..stage.rounds)?;
        }
        Self::compare(client, stage.rounds)
    }

    fn write(&self, client: &Client, stage: Stage) -> Outcome {
        let store = client.shard::<Store>("id store").wait()?;
        let log = client.shard::<Log>("id log").wait()?;
        store.delete("lock").wait()?;
        self.read(client, stage)?;
        // Another command can have the id if and only if that has expired.
        let wanted = self.are_remembered.then_some(ClientError::IdInUse);
        fn cause<T, E: Debug>(result: Result<T, Error<E>>) -> Outcome<Option<ClientError>> {
            match result {
                Ok(_) => Ok(None),
                Err(Error::NotApplied(cause)) => Ok(Some(cause)),
                Err(error) => Err(format!("{error:?}").into()),
            }
        }
        for id in Self::numbers(0..stage.rounds).step_by(7).map(Self::id) {
            for name in PLACES.map(|place| format!("desk {place}")) {
                let call =
                    client.shard::<Till>(&name).wait()?.write_with_id(&id, &Request::Long(0));
                same(&format!("reused id of {name}"), &cause(call.wait())?, &wanted)?;
            }
            let call = store.write_with_id(&id, WriteBatch::new().put("other", ""));
            same("reused id of the store", &cause(call.wait())?, &wanted)?;
            same("reused id of the log", &cause(log.write_with_id(&id, "other").wait())?, &wanted)?;
        }
        Ok(())
    }
}
