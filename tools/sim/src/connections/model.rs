//! A model of a shard's keys and of the commands on them. It shares no code with the server's state
//! machine.

use std::fmt;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_server::{shard_of_slot, slot_of};

/// A reply in RESP2.
pub type Reply = coracle_resp::resp::Reply<'static>;

/// The keys that each shard has. They are all in one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    A,
    B,
    /// Only ever incremented or flushed.
    Counter,
    /// Written by the client library. Such writes bypass the server, so `WATCH` does not see them.
    Library,
}

impl Key {
    pub const ALL: [Self; 4] = [Self::A, Self::B, Self::Counter, Self::Library];
}

/// The names of the keys of all shards.
#[derive(Clone, Debug)]
pub struct Names(Vec<String>);

impl Names {
    pub fn new(shards: u32) -> Self {
        let prefix = |shard| {
            let mut prefixes = (0..u32::MAX).map(|number| format!("{{{number}}}"));
            prefixes.find(|prefix| shard_of_slot(slot_of(prefix.as_bytes()), shards) == shard)
        };
        Self((0..shards).map(ShardId).filter_map(prefix).collect())
    }

    pub fn of(&self, shard: ShardId, key: Key) -> Bytes {
        format!("{}{key:?}", self.0[shard.0 as usize]).into()
    }

    /// Returns the command for a step.
    pub fn command(&self, shard: ShardId, step: &Step) -> Vec<Bytes> {
        let name = |key: &Key| self.of(shard, *key);
        match step {
            Step::Get(key) => vec!["GET".into(), name(key)],
            Step::MGet(keys) => ["MGET".into()].into_iter().chain(keys.iter().map(name)).collect(),
            Step::Set(key, value, None) => vec!["SET".into(), name(key), value.clone()],
            Step::Set(key, value, Some(ms)) => {
                vec!["SET".into(), name(key), value.clone(), "PX".into(), ms.to_string().into()]
            }
            Step::SetNx(key, value) => vec!["SETNX".into(), name(key), value.clone()],
            Step::Expire(key, ms) => vec!["PEXPIRE".into(), name(key), ms.to_string().into()],
            Step::ExpireAt(key, ms) => vec!["PEXPIREAT".into(), name(key), ms.to_string().into()],
            Step::Persist(key) => vec!["PERSIST".into(), name(key)],
            Step::Append(key, value) => vec!["APPEND".into(), name(key), value.clone()],
            Step::Del(key, id) => {
                let absent = format!("{}{id}", self.0[shard.0 as usize]);
                vec!["DEL".into(), name(key), absent.into()]
            }
            Step::Incr(id) => vec!["INCRBY".into(), name(&Key::Counter), id.0.to_string().into()],
        }
    }
}

/// The ID of a write, starting at 1. It is part of the written data, so the write can be recognised
/// in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteId(pub usize);

const MARK: &str = "<write ";

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MARK}{}>", self.0)
    }
}

impl WriteId {
    /// Returns a value that contains this ID and is at least `bytes` long.
    pub fn value(self, bytes: usize) -> Bytes {
        let mut value = self.to_string().into_bytes();
        value.resize(bytes.max(value.len()), b'.');
        value.into()
    }

    /// Finds the write ID in a log entry of any format.
    pub fn find(payload: &[u8]) -> Option<Self> {
        let start = payload.windows(MARK.len()).position(|bytes| bytes == MARK.as_bytes())?;
        let digits = payload[start + MARK.len()..].split(|byte| *byte == b'>').next()?;
        std::str::from_utf8(digits).ok()?.parse().ok().map(Self)
    }
}

/// One command on keys.
#[derive(Clone, Debug)]
pub enum Step {
    Get(Key),
    MGet(Vec<Key>),
    /// The last field is an optional time to live, in milliseconds.
    Set(Key, Bytes, Option<u64>),
    SetNx(Key, Bytes),
    /// Sets a time to live, in milliseconds. Like the next two steps, it carries no write ID, so it
    /// needs a transaction with a step that does.
    Expire(Key, u64),
    /// Sets a deadline in log time. The server shifts a client's deadline while its wall clock is
    /// behind the log time, so only the library may send one that has not long passed.
    ExpireAt(Key, u64),
    Persist(Key),
    Append(Key, Bytes),
    /// Deletes the key. The command also names a nonexistent key that contains the write ID, so
    /// that the write can be recognised in the log.
    Del(Key, WriteId),
    /// Increments the counter by the write ID.
    Incr(WriteId),
}

/// A value and when it expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub bytes: Bytes,
    pub deadline_ms: Option<u64>,
}

/// The state of a shard between two entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The log time, which determines key expiry.
    pub time_ms: u64,
    /// In the order of [`Key::ALL`].
    pub values: [Option<Value>; 4],
}

impl State {
    pub fn get(&self, key: Key) -> Option<&Value> {
        self.values[key as usize].as_ref()
    }

    pub fn counter(&self) -> i64 {
        let text = self.get(Key::Counter).and_then(|value| std::str::from_utf8(&value.bytes).ok());
        text.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Returns this state at a later log time, without expired keys.
    pub fn at(&self, time_ms: u64) -> Self {
        let lives = |value: &Value| value.deadline_ms.is_none_or(|deadline| deadline > time_ms);
        Self { time_ms, values: self.values.clone().map(|value| value.filter(lives)) }
    }

    /// Runs the steps and returns their replies.
    pub fn run(&mut self, steps: &[Step]) -> Vec<Reply> {
        steps.iter().map(|step| self.step(step)).collect()
    }

    fn step(&mut self, step: &Step) -> Reply {
        let read = |key: &Key| {
            self.get(*key).map_or(Reply::Nil, |value| Reply::Bulk(value.bytes.to_vec().into()))
        };
        match step {
            Step::Get(key) => read(key),
            Step::MGet(keys) => Reply::Array(keys.iter().map(read).collect()),
            Step::Set(key, bytes, ttl_ms) => {
                let deadline_ms = ttl_ms.map(|ms| self.time_ms + ms);
                self.values[*key as usize] = Some(Value { bytes: bytes.clone(), deadline_ms });
                Reply::Simple("OK".into())
            }
            Step::SetNx(key, bytes) => {
                let value = &mut self.values[*key as usize];
                let is_absent = value.is_none();
                value.get_or_insert(Value { bytes: bytes.clone(), deadline_ms: None });
                Reply::Integer(is_absent.into())
            }
            Step::Expire(key, ttl_ms) => self.expire(*key, self.time_ms + ttl_ms),
            Step::ExpireAt(key, deadline_ms) => self.expire(*key, *deadline_ms),
            Step::Persist(key) => {
                let value = self.values[*key as usize].as_mut();
                Reply::Integer(value.and_then(|it| it.deadline_ms.take()).is_some().into())
            }
            Step::Append(key, more) => {
                let empty = Value { bytes: Bytes::new(), deadline_ms: None };
                let value = self.values[*key as usize].get_or_insert(empty);
                value.bytes = [&value.bytes[..], more].concat().into();
                Reply::Integer(value.bytes.len() as i64)
            }
            Step::Del(key, _) => Reply::Integer(self.values[*key as usize].take().is_some().into()),
            Step::Incr(id) => {
                let sum = self.counter() + id.0 as i64;
                let value = Value { bytes: sum.to_string().into(), deadline_ms: None };
                self.values[Key::Counter as usize] = Some(value);
                Reply::Integer(sum)
            }
        }
    }

    fn expire(&mut self, key: Key, deadline_ms: u64) -> Reply {
        let Some(value) = &mut self.values[key as usize] else { return Reply::Integer(0) };
        value.deadline_ms = Some(deadline_ms);
        if deadline_ms <= self.time_ms {
            self.values[key as usize] = None;
        }
        Reply::Integer(1)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let present = Key::ALL.into_iter().filter_map(|key| {
            let Value { bytes, deadline_ms } = self.get(key)?;
            let expiry = deadline_ms.map(|ms| format!(" until {ms}")).unwrap_or_default();
            Some(format!("{key:?}={}{expiry}", brief(bytes)))
        });
        write!(f, "{{{}}}", present.collect::<Vec<_>>().join(", "))
    }
}

/// Formats a value without its padding.
pub fn brief(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace('.', "")
}

/// Formats replies without the padding of their values.
pub fn show(replies: &[Reply]) -> String {
    let one = |reply: &Reply| match reply {
        Reply::Array(items) => format!("[{}]", show(items)),
        Reply::Bulk(bytes) => brief(bytes),
        other => other.to_string(),
    };
    replies.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Decodes a reply. Returns an error reply if the bytes are not valid RESP.
pub fn decode(bytes: &[u8]) -> Reply {
    match coracle_resp::resp::parse(bytes) {
        Ok(Some((reply, length))) if length == bytes.len() => reply.into_owned(),
        _ => Reply::Error(format!("not a reply: {}", bytes.escape_ascii()).into()),
    }
}
