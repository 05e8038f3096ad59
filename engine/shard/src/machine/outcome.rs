//! An *outcome*: all that a command has done on the leader, as it enters the log in place of that command.
//!
//! ```text
//! outcome = 0x10 | records | verdict | reply
//!         | 0x11 | the end of an outcome, whose start is in the shard's parts
//! command with a request id = 0x12 | the id's note of the original command | outcome
//! entry of a courier        = reserved prefix | 0x42 | that entry | outcome
//! ```
//!
//! No command of a typed machine starts with these bytes. `docs/log-records.md` specifies the records.

use std::cell::{Cell, Ref, RefCell};

use coracle_base::{LogIndex, ShardId};

use super::reserved::reserved;
use super::versions::{Rules, scope};
use super::wire::{Wire, put_slice, take_slice};

const WHOLE: u8 = 0x10;
pub(crate) const END: u8 = 0x11;
const WITH_ORIGINAL: u8 = 0x12;
const WITH_MAIL: [u8; 13] = reserved(0x42);

/// Returns true if a command or a step of a typed machine is an outcome.
#[inline]
#[must_use]
pub fn is_outcome(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(&(WHOLE | END))) && scope::rules() >= Rules::V05
}

/// Returns the end of an outcome that is in parts, or `None` for a whole one.
#[inline]
#[must_use]
pub fn end_of_parts(outcome: &[u8]) -> Option<&[u8]> {
    outcome.strip_prefix(&[END])
}

/// Appends the bytes that precede the outcome of a command with a request id.
pub(crate) fn put_original(note: &[u8], out: &mut Vec<u8>) {
    out.push(WITH_ORIGINAL);
    put_slice(note, out);
}

/// Returns the note and the outcome, if `command` starts with the result of [`put_original`].
#[inline]
pub(crate) fn split_original(command: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = command.strip_prefix(&[WITH_ORIGINAL])?;
    Some((take_slice(&mut rest)?, rest))
}

/// Appends the bytes that precede the outcome of a courier's `entry`.
pub(crate) fn put_mail(entry: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&WITH_MAIL);
    put_slice(entry, out);
}

/// Returns the courier's entry and the outcome, if `entry` starts with the result of [`put_mail`].
#[inline]
pub(crate) fn split_mail(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = entry.strip_prefix(&WITH_MAIL)?;
    Some((take_slice(&mut rest)?, rest))
}

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It has taken effect.
    Applied = 0x80,
    /// The machine has returned an error.
    Refused = 0x81,
    /// It has no result of the machine, so its request id or its timer is not used up.
    Failed = 0x82,
}

/// One item of an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record<'a> {
    /// Sets or removes the row with this key.
    Row(&'a [u8], Option<&'a [u8]>),
    /// Replaces the machine's fields.
    Fields(&'a [u8]),
    /// Replaces the descriptions of the machine's types.
    Descriptions(&'a [u8]),
    /// Only a program with this version may go on.
    NeedsVersion(u64),
    /// A change to the shard's services.
    Effect(Effect<'a>),
    /// The last item, with the reply.
    End(Verdict, &'a [u8]),
}

/// A change that a command has made to the services of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect<'a> {
    /// Sets the time, and starts the reserved rows.
    Time(u64),
    /// Sets a timer with this delay in milliseconds.
    After(u64, &'a [u8]),
    /// Cancels the timer with this id.
    Cancel(u64),
    /// Appends an event.
    Emit(&'a [u8]),
    /// Adds a message to the outbox.
    Send {
        /// The name of the shard.
        target: &'a str,
        /// A hash of the machine that it should run, and its description.
        machine: (u64, &'a [u8]),
        /// The command for that machine.
        command: &'a [u8],
    },
    /// A message to this target has met the obstacle with this number.
    Blocked(&'a str, u64),
}

const SET: u8 = 1;
const REMOVE: u8 = 2;
const FIELDS: u8 = 3;
const DESCRIPTIONS: u8 = 4;
const NEEDS_VERSION: u8 = 5;
const TIME: u8 = 6;
const AFTER: u8 = 7;
const CANCEL: u8 = 8;
const EMIT: u8 = 9;
const SEND: u8 = 10;
const BLOCKED: u8 = 11;

impl<'a> Record<'a> {
    #[inline(always)]
    fn put(self, out: &mut Vec<u8>) {
        let mut put = |tag, number: Option<u64>, slices: &[&[u8]]| {
            out.push(tag);
            if let Some(number) = number {
                number.put(out);
            }
            for slice in slices {
                put_slice(slice, out);
            }
        };
        match self {
            Self::Row(key, Some(value)) => put(SET, None, &[key, value]),
            Self::Row(key, None) => put(REMOVE, None, &[key]),
            Self::Fields(bytes) => put(FIELDS, None, &[bytes]),
            Self::Descriptions(bytes) => put(DESCRIPTIONS, None, &[bytes]),
            Self::NeedsVersion(version) => put(NEEDS_VERSION, Some(version), &[]),
            Self::Effect(Effect::Time(now_ms)) => put(TIME, Some(now_ms), &[]),
            Self::Effect(Effect::After(delay_ms, command)) => {
                put(AFTER, Some(delay_ms), &[command])
            }
            Self::Effect(Effect::Cancel(id)) => put(CANCEL, Some(id), &[]),
            Self::Effect(Effect::Emit(event)) => put(EMIT, None, &[event]),
            Self::Effect(Effect::Send { target, machine: (hash, machine), command }) => {
                put(SEND, Some(hash), &[target.as_bytes(), machine, command]);
            }
            Self::Effect(Effect::Blocked(target, obstacle)) => {
                put(BLOCKED, Some(obstacle), &[target.as_bytes()]);
            }
            Self::End(verdict, reply) => {
                out.push(verdict as u8);
                out.extend_from_slice(reply);
            }
        }
    }

    /// Takes the next record from the `rest` of an outcome, which starts after its first byte. Returns `None`
    /// if it is malformed.
    #[inline(always)]
    pub fn take(rest: &mut &'a [u8]) -> Option<Self> {
        const APPLIED: u8 = Verdict::Applied as u8;
        const REFUSED: u8 = Verdict::Refused as u8;
        const FAILED: u8 = Verdict::Failed as u8;
        Some(match *rest.split_off_first()? {
            SET => Self::Row(take_slice(rest)?, Some(take_slice(rest)?)),
            REMOVE => Self::Row(take_slice(rest)?, None),
            FIELDS => Self::Fields(take_slice(rest)?),
            DESCRIPTIONS => Self::Descriptions(take_slice(rest)?),
            NEEDS_VERSION => Self::NeedsVersion(u64::take(rest)?),
            APPLIED => Self::End(Verdict::Applied, rest),
            REFUSED => Self::End(Verdict::Refused, rest),
            FAILED => Self::End(Verdict::Failed, rest),
            tag => Self::Effect(Effect::take(tag, rest)?),
        })
    }
}

impl<'a> Effect<'a> {
    fn take(tag: u8, rest: &mut &'a [u8]) -> Option<Self> {
        let take_text = |rest: &mut &'a [u8]| str::from_utf8(take_slice(rest)?).ok();
        Some(match tag {
            TIME => Self::Time(u64::take(rest)?),
            AFTER => Self::After(u64::take(rest)?, take_slice(rest)?),
            CANCEL => Self::Cancel(u64::take(rest)?),
            EMIT => Self::Emit(take_slice(rest)?),
            SEND => {
                let (hash, target) = (u64::take(rest)?, take_text(rest)?);
                Self::Send {
                    target,
                    machine: (hash, take_slice(rest)?),
                    command: take_slice(rest)?,
                }
            }
            BLOCKED => {
                let obstacle = u64::take(rest)?;
                Self::Blocked(take_text(rest)?, obstacle)
            }
            _ => return None,
        })
    }
}

/// The resource that a command would need more of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// A node of the shard has reached its memory limit.
    Memory,
    /// The disks are full.
    Disk,
}

/// Why an entry cannot get its outcome now. The leader takes it back, and its proposer may try again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The outcome adds data.
    NoRoom(Shortage),
    /// The command emits an event, and the feed refuses more.
    FullFeed,
    /// The command emits an event, and the feed is beyond a limit that is not in the log yet.
    NoRetention,
    /// The command needs the time, and the leader cannot tell whether its clock is right.
    NoTime,
    /// The command needs the shard's name, which is not in the log yet.
    NoName,
    /// The outcome needs this many parts in front of its entry.
    NeedsParts(usize),
    /// A step or a switch has failed for this reason.
    Failed(String),
}

/// Collects the outcome of one command, and tells the machine what that command may use.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The shard of the command.
    pub shard: ShardId,
    /// The leader's time, if it has one.
    pub(crate) unix_ms: Option<u64>,
    /// Whether the shard can have events.
    pub(crate) takes_events: bool,
    /// The obstacle for events, if there is one, and whether it holds for this command.
    pub(crate) feed_obstacle: Option<Obstacle>,
    pub(crate) can_be_refused: bool,
    /// Whether the growth must take the rows that the command replaces into account. That costs a read each.
    pub measures: bool,
    /// Whether the command must fail without being run, because it has cost an earlier leader its shard.
    pub is_too_slow: bool,
    /// The most that the command may add, and why.
    pub(crate) growth_max: Option<(i64, Shortage)>,
    bytes: RefCell<Vec<u8>>,
    /// The records that stay if the command is undone, and precede the others.
    lasting: RefCell<Vec<u8>>,
    growth: Cell<i64>,
    event_bytes: Cell<u64>,
    /// Whether any record stores data, even if that replaces as much.
    stores: Cell<bool>,
    /// Whether the outcome was undone for its growth.
    lacked_room: Cell<bool>,
    obstacle: RefCell<Option<Obstacle>>,
}

impl Recorder {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: RefCell::new(Vec::with_capacity(bytes)), ..Self::default() }
    }

    /// Forgets the previous command.
    #[inline]
    pub(crate) fn begin(&mut self) {
        self.bytes.get_mut().clear();
        self.bytes.get_mut().push(WHOLE);
        self.growth.set(0);
        self.event_bytes.set(0);
        self.stores.set(false);
        self.lacked_room.set(false);
    }

    /// Adds a record, with which the state grows by `growth` bytes.
    #[inline(always)]
    pub fn add(&self, record: Record<'_>, growth: i64) {
        if let Record::Row(_, Some(_))
        | Record::Fields(_)
        | Record::Effect(Effect::After(..) | Effect::Emit(_) | Effect::Send { .. }) = record
        {
            self.stores.set(true);
        }
        if let Record::Effect(Effect::Emit(event)) = record {
            // A feed also stores its length.
            self.event_bytes.update(|sum| sum + (event.len() + size_of::<u32>()) as u64);
        }
        record.put(&mut self.bytes.borrow_mut());
        self.growth.update(|sum| sum + growth);
    }

    /// Adds an effect that no failure undoes.
    pub(crate) fn add_lasting(&self, effect: Effect<'_>) {
        Record::Effect(effect).put(&mut self.lasting.borrow_mut());
    }

    /// Returns the growth so far.
    #[inline]
    pub fn growth(&self) -> i64 {
        self.growth.get()
    }

    #[inline]
    pub(crate) fn event_bytes(&self) -> u64 {
        self.event_bytes.get()
    }

    /// Returns true if the command may store nothing, unless it frees more.
    #[inline]
    pub fn lacks_disk(&self) -> bool {
        matches!(self.growth_max, Some((_, Shortage::Disk)))
    }

    /// Fails if the records so far add more than the command may.
    #[inline]
    pub fn check_room(&self) -> Result<(), Shortage> {
        match self.growth_max {
            // A delete that finds nothing must not fail those who are making room.
            Some((_, Shortage::Disk)) if !self.stores.get() => Ok(()),
            Some((max, shortage)) if self.growth() > max => {
                self.lacked_room.set(true);
                Err(shortage)
            }
            _ => Ok(()),
        }
    }

    /// Returns the error of [`Recorder::check_room`], if it has had one.
    #[inline]
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.growth_max.filter(|_| self.lacked_room.get()).map(|(_, shortage)| shortage)
    }

    /// Removes the records of a command that has failed.
    pub fn undo(&self) {
        self.bytes.borrow_mut().truncate(1);
        self.growth.set(0);
        self.event_bytes.set(0);
    }

    /// Keeps the entry out of the log, whatever its command does. The first obstacle counts.
    #[cold]
    pub fn obstruct(&self, obstacle: Obstacle) {
        self.obstacle.borrow_mut().get_or_insert(obstacle);
    }

    /// Returns true if the entry will stay out of the log.
    #[inline]
    pub fn is_obstructed(&self) -> bool {
        self.obstacle.borrow().is_some()
    }

    /// Returns the outcome. The machine must have added its [`Record::End`].
    #[inline]
    pub(crate) fn finish(&self) -> Result<Ref<'_, [u8]>, Obstacle> {
        let mut lasting = self.lasting.borrow_mut();
        if !lasting.is_empty() {
            self.bytes.borrow_mut().splice(1..1, lasting.drain(..));
        }
        match self.obstacle.take() {
            Some(obstacle) => Err(obstacle),
            None => Ok(Ref::map(self.bytes.borrow(), Vec::as_slice)),
        }
    }
}

/// The work that gets an outcome.
#[derive(Clone, Copy, Debug)]
pub enum Work<'a> {
    /// A command, or a returned message, from the [source](scope::source) of the call.
    Command(&'a [u8]),
    /// A [step](super::versions::upgrade) of an upgrade.
    Step(&'a [u8]),
    /// The switch to this version, with its step.
    Switch(u32, &'a [u8]),
}

/// A request to a machine that [logs outcomes](super::versions::schema::logs_outcomes). Its *lookahead* is
/// its committed state, together with the outcomes that it has recorded since.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Starts a lookahead at the committed state, in place of any earlier one.
    Begin,
    /// Does the work of the entry at this index in the lookahead, and records its outcome.
    Run(LogIndex, Work<'a>, &'a Recorder),
    /// The committed state has the entries up to `applied`, and the lookahead those up to `recorded`.
    Advance {
        /// The last entry of the committed state.
        applied: LogIndex,
        /// The last entry of the lookahead.
        recorded: LogIndex,
    },
    /// Drops the lookahead.
    End,
    /// Completes the committed state after a run of outcomes.
    Settle,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable() {
        let send = Effect::Send { target: "b", machine: (7, b"m"), command: b"c" };
        let records: [(_, &[u8]); 14] = [
            (Record::Row(b"k", Some(b"v")), b"\x01\x01k\x01v"),
            (Record::Row(b"k", None), b"\x02\x01k"),
            (Record::Fields(b"f"), b"\x03\x01f"),
            (Record::Descriptions(b"d"), b"\x04\x01d"),
            (Record::NeedsVersion(2), b"\x05\x02"),
            (Record::Effect(Effect::Time(300)), b"\x06\xac\x02"),
            (Record::Effect(Effect::After(5, b"c")), b"\x07\x05\x01c"),
            (Record::Effect(Effect::Cancel(9)), b"\x08\x09"),
            (Record::Effect(Effect::Emit(b"e")), b"\x09\x01e"),
            (Record::Effect(send), b"\x0a\x07\x01b\x01m\x01c"),
            (Record::Effect(Effect::Blocked("b", 1)), b"\x0b\x01\x01b"),
            (Record::End(Verdict::Applied, b"r"), b"\x80r"),
            (Record::End(Verdict::Refused, b"r"), b"\x81r"),
            (Record::End(Verdict::Failed, b""), b"\x82"),
        ];
        for (record, bytes) in records {
            let mut out = Vec::new();
            record.put(&mut out);
            assert_eq!(out, bytes);
            assert_eq!(Record::take(&mut &bytes[..]), Some(record));
        }
        assert_eq!(Record::take(&mut &b"\x01\x01k\x02v"[..]), None);
    }

    #[test]
    fn the_time_precedes_the_other_records_and_survives_an_undo() {
        for (is_undone, expected) in
            [(false, &b"\x10\x06\x05\x02\x01k"[..]), (true, b"\x10\x06\x05")]
        {
            let mut recorder = Recorder::default();
            recorder.begin();
            recorder.add(Record::Row(b"k", None), -1);
            recorder.add_lasting(Effect::Time(5));
            if is_undone {
                recorder.undo();
            }
            assert_eq!(recorder.finish().as_deref(), Ok(expected));
        }
    }
}
