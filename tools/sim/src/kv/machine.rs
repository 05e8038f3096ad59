//! [`Keys`]: the typed state machine of the default run, and the encoding of its requests.
//!
//! Values expire by the *log time*, which is the latest client clock in any command so far. A client
//! can bound that time, so the history shows whether a value has expired too early or too late.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use coracle::{Context, Machine, ReplayHints, Table, TableList, Tables, Timer, tables};
use serde::{Deserialize, Serialize};

use super::values::excerpt;

const VALUES: Table<u32, Stored> = Table::new("values");

/// Each pending timer, and the time at which it is due.
const TIMERS: Table<Token, (Timer, u64)> = Table::new("timers");

/// The version of the format that precedes requests and replies.
const FORMAT: u8 = 1;

/// Follows the version in a reply that is `Ok`.
const SUCCESS: u8 = 0;

/// The whole reply to an [`Op::Free`] that finds no row: a refusal with an empty text.
const NO_ROW: [u8; 3] = [FORMAT, 1, 0x60];

/// The unique number that a timer delivers when it fires.
pub(super) type Token = u64;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Keys {
    log_time_ms: u64,
    /// Makes the states differ permanently if one replica applies a command that another does not.
    commands: u64,
    /// The last timer that has fired. No reply shows that, because a timer has no caller.
    last_ring: Option<Ring>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ring {
    pub(super) token: Token,
    pub(super) due_ms: u64,
    pub(super) now_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    value: String,
    deadline_ms: Option<u64>,
}

/// A command or a query. They have one type, because a read in log order may run as either.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Op {
    Read {
        key: u32,
        clock_ms: u64,
        read: Read,
    },
    Write {
        key: u32,
        clock_ms: u64,
        write: Write,
    },
    /// Deletes a key on a disk that may be full. Such a disk takes only an outcome that frees space, or a refusal,
    /// so a key without a row is refused.
    Free(u32),
    /// Advances the log time.
    Tick {
        clock_ms: u64,
    },
    SetTimer {
        token: Token,
        at_ms: u64,
    },
    CancelTimer(Token),
    /// The command of a timer.
    Ring(Token),
    /// Asks for the last timer that has fired.
    LastRing,
    /// The command that leaders propose at a fixed interval.
    Beat,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Read {
    Value,
    Deadline,
}

/// The changes to a key. Their replies are those of [`coracle_testkit::history::Call`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Write {
    Set(String, Option<Expiry>),
    SetIfAbsent(String),
    Delete,
    Add(i64),
    Append(String),
    Expire(Expiry),
    Persist,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Expiry {
    At(u64),
    /// This many milliseconds after the log time.
    After(u64),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Answer {
    Done,
    Absent,
    Value(String),
    Number(i64),
    /// The value has expired by the reader's clock, but not by the log time. To report it as absent
    /// would let a reader with a slower clock see it come back.
    TimeMustAdvance,
    TimerSet {
        due_ms: u64,
    },
    Rang(Ring),
}

impl Op {
    /// Encodes the request as the format prescribes, without Coracle's own encoder.
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        ciborium::into_writer(self, &mut bytes).expect("a vector takes any bytes");
        bytes.into()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        ciborium::from_reader(payload.strip_prefix(&[FORMAT])?).ok()
    }
}

impl Answer {
    /// Decodes a reply. No request of these clients may fail, so any refusal but [`NO_ROW`] is an error too.
    pub(super) fn decode(reply: &[u8]) -> Result<Self, String> {
        if reply == NO_ROW {
            return Ok(Self::Number(0));
        }
        let wrong = || format!("not a successful reply: {}", excerpt(reply));
        let mut rest = reply.strip_prefix(&[FORMAT, SUCCESS]).ok_or_else(wrong)?;
        let answer = ciborium::from_reader(&mut rest).map_err(|_| wrong())?;
        if rest.is_empty() { Ok(answer) } else { Err(wrong()) }
    }
}

impl Machine for Keys {
    const TABLES: TableList = tables![VALUES, TIMERS];
    type Command = Op;
    type Query = Op;
    type Reply = Answer;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Op) -> Result<Answer, String> {
        self.commands += 1;
        if let Op::Read { clock_ms, .. } | Op::Write { clock_ms, .. } | Op::Tick { clock_ms } =
            command
        {
            self.log_time_ms = self.log_time_ms.max(clock_ms);
        }
        match command {
            Op::Read { .. } | Op::LastRing => self.query(cx, command),
            Op::Free(key) if cx.get(VALUES, &key).is_none() => Err(String::new()),
            Op::Free(key) => self.write(cx, key, Write::Delete),
            Op::Write { key, write, .. } => self.write(cx, key, write),
            Op::Tick { .. } | Op::Beat => Ok(Answer::Done),
            Op::SetTimer { token, at_ms } => {
                let delay_ms = at_ms.saturating_sub(now_ms(cx));
                let due_ms = now_ms(cx) + delay_ms;
                let timer = cx.after(Duration::from_millis(delay_ms), &Op::Ring(token))?;
                cx.insert(TIMERS, &token, &(timer, due_ms))?;
                Ok(Answer::TimerSet { due_ms })
            }
            Op::CancelTimer(token) => match cx.remove(TIMERS, &token)? {
                Some((timer, _)) if cx.cancel(timer) => Ok(Answer::Done),
                Some(_) => Err(format!("timer {token} is lost")),
                None => Ok(Answer::Absent),
            },
            Op::Ring(token) => match cx.remove(TIMERS, &token)? {
                Some((_, due_ms)) => {
                    self.last_ring = Some(Ring { token, due_ms, now_ms: now_ms(cx) });
                    Ok(Answer::Done)
                }
                None => Err(format!("timer {token} fires, but is not pending")),
            },
        }
    }

    fn query(&self, tables: &Tables, query: Op) -> Result<Answer, String> {
        let (key, clock_ms, read) = match query {
            Op::Read { key, clock_ms, read } => (key, clock_ms, read),
            Op::LastRing => return Ok(self.last_ring.map_or(Answer::Absent, Answer::Rang)),
            _ => return Err(format!("{query:?} is not a query")),
        };
        Ok(match (self.find(tables, key), read) {
            (Some(stored), _) if stored.has_expired(clock_ms) => Answer::TimeMustAdvance,
            (Some(stored), Read::Value) => Answer::Value(stored.value),
            (Some(stored), Read::Deadline) => {
                Answer::Number(stored.deadline_ms.map_or(-1, u64::cast_signed))
            }
            (None, Read::Value) => Answer::Absent,
            (None, Read::Deadline) => Answer::Number(-2),
        })
    }
}

impl ReplayHints for Keys {
    fn frees_space(command: &Op) -> bool {
        matches!(command, Op::Free(_) | Op::Write { write: Write::Delete, .. })
    }
}

impl Keys {
    /// Returns the value of `key`, unless it has expired.
    fn find(&self, tables: &Tables, key: u32) -> Option<Stored> {
        tables.get(VALUES, &key).filter(|stored| !stored.has_expired(self.log_time_ms))
    }

    fn deadline_ms(&self, expiry: Expiry) -> u64 {
        match expiry {
            Expiry::At(at_ms) => at_ms,
            Expiry::After(ms) => self.log_time_ms + ms,
        }
    }

    fn write(&self, cx: &mut Context<Self>, key: u32, write: Write) -> Result<Answer, String> {
        let old = self.find(cx, key);
        let deadline_ms = old.as_ref().and_then(|old| old.deadline_ms);
        let (value, deadline_ms, answer) = match (write, old.map(|old| old.value)) {
            (Write::Set(value, expiry), _) => {
                (value, expiry.map(|expiry| self.deadline_ms(expiry)), Answer::Done)
            }
            (Write::SetIfAbsent(value), None) => (value, None, Answer::Done),
            (Write::SetIfAbsent(_), Some(_)) => return Ok(Answer::Absent),
            (Write::Delete, old) => {
                cx.remove(VALUES, &key)?;
                return Ok(Answer::Number(old.is_some().into()));
            }
            (Write::Add(amount), old) => {
                let number = old.map_or(Ok(0), |old| old.parse::<i64>());
                let sum = number.map_err(|error| error.to_string())? + amount;
                (sum.to_string(), deadline_ms, Answer::Number(sum))
            }
            (Write::Append(part), old) => {
                let value = old.unwrap_or_default() + &part;
                let length = value.len() as i64;
                (value, deadline_ms, Answer::Number(length))
            }
            (Write::Expire(expiry), Some(value)) => {
                (value, Some(self.deadline_ms(expiry)), Answer::Number(1))
            }
            (Write::Persist, Some(value)) if deadline_ms.is_some() => {
                (value, None, Answer::Number(1))
            }
            (Write::Expire(_) | Write::Persist, _) => return Ok(Answer::Number(0)),
        };
        cx.insert(VALUES, &key, &Stored { value, deadline_ms })?;
        Ok(answer)
    }
}

impl Stored {
    fn has_expired(&self, now_ms: u64) -> bool {
        self.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms)
    }
}

fn now_ms(cx: &Context<Keys>) -> u64 {
    cx.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_successful_replies_are_read() {
        assert_eq!(Answer::decode(b"\x01\x00\x64Done"), Ok(Answer::Done));
        assert_eq!(Answer::decode(b"\x01\x00\xa1\x66Number\x26"), Ok(Answer::Number(-7)));
        let refusal = b"\x01\x01\x64Done";
        for wrong in [&b""[..], refusal, b"\x01\x00\x64Don", b"\x01\x00\x64Done!"] {
            assert!(Answer::decode(wrong).is_err());
        }
    }
}
