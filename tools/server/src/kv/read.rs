//! Reads on one shard, including their handling of expiring keys.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::expiry::ExpiryReport;
use super::glob::Pattern;
use super::keyspace::Keyspace;
use super::op::{Head, Inspect, List, Read, SetReply, Step, TtlForm, Write};
use super::record::Record;
use super::table::INDEX_BYTES;
use crate::cluster::slot_of;
use crate::limits::{REPLY_BYTES_MAX, REPLY_SHORT_BYTES_MAX, SCAN_BYTES_MAX, SCAN_COUNT_MAX};
use crate::resp::{Writer, parse_i64};

/// The pattern that matches everything.
pub const GLOB_ANY: &[u8] = b"*";

const TOO_LARGE: &str = "ERR the reply would be larger than 64 MiB, ask for less at a time";

/// The reason why a read cannot be answered immediately.
#[derive(Debug)]
enum Postponed {
    /// The log time must first reach the reader's clock.
    TimeMustAdvance,
    /// A short reply was requested, but the reply needs this many bytes.
    Long(usize),
}

use Postponed::TimeMustAdvance;

/// First byte of the answer when a short reply was requested but the reply is too long. The length
/// follows. Real replies begin with a printable character.
const LONG_REPLY: u8 = 2;

/// Returns the reply length announced in `answer`, or `None` if `answer` is the reply itself.
#[must_use]
pub fn long_reply_bytes(answer: &[u8]) -> Option<usize> {
    let bytes = answer.strip_prefix(&[LONG_REPLY])?.try_into().ok()?;
    usize::try_from(u64::from_le_bytes(bytes)).ok()
}

/// The log time and reader's clock by which a read decides whether keys have expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    log_time_ms: u64,
    now_ms: u64,
    stale: bool,
    short: bool,
}

impl Moment {
    /// Creates the time context for a query at the reader's clock. If `short` is set, the query
    /// returns only the length of a long reply.
    pub(super) fn new(log_time_ms: u64, head: &Head, short: bool) -> Self {
        Self { log_time_ms, now_ms: head.now_ms.max(log_time_ms), stale: head.stale, short }
    }

    /// Creates the time context for a read that is applied from the log.
    pub(super) fn at_log_time(log_time_ms: u64) -> Self {
        Self { log_time_ms, now_ms: log_time_ms, stale: false, short: false }
    }

    fn live<'k>(&self, keys: &'k Keyspace, key: &[u8]) -> Result<Option<&'k Record>, Postponed> {
        match keys.get(key) {
            Some(item) if !item.is_due(self.now_ms) => {
                keys.count_lookup(true);
                Ok(Some(item))
            }
            Some(item) if !self.stale && !item.is_due(self.log_time_ms) => Err(TimeMustAdvance),
            _ => {
                keys.count_lookup(false);
                Ok(None)
            }
        }
    }

    /// Checks whether a reply of `bytes` bytes may be built now.
    fn admits(&self, bytes: usize) -> Result<(), Postponed> {
        match self.short && bytes > REPLY_SHORT_BYTES_MAX {
            true => Err(Postponed::Long(bytes)),
            false => Ok(()),
        }
    }

    /// Checks that no key expires between the log time and the reader's clock. Used by reads that
    /// scan all keys.
    fn settled(&self, keys: &Keyspace) -> Result<(), Postponed> {
        if !self.stale && keys.any_due_between(self.log_time_ms, self.now_ms) {
            return Err(TimeMustAdvance);
        }
        Ok(())
    }
}

/// Answers a read.
pub(super) fn execute(keys: &Keyspace, moment: Moment, read: Read<'_>, out: &mut Writer<'_>) {
    let start = out.written();
    let Err(postponed) = answer(keys, moment, read, out) else { return };
    out.rewind(start);
    match postponed {
        TimeMustAdvance => out.raw(super::TIME_MUST_ADVANCE),
        Postponed::Long(bytes) => {
            out.raw(&[LONG_REPLY]);
            out.raw(&(bytes as u64).to_le_bytes());
        }
    }
}

fn answer(
    keys: &Keyspace,
    moment: Moment,
    read: Read<'_>,
    out: &mut Writer<'_>,
) -> Result<(), Postponed> {
    match read {
        Read::Get { key } => match moment.live(keys, key)? {
            Some(item) => {
                moment.admits(item.value().len() + BULK_FRAME_BYTES)?;
                out.bulk(item.value());
            }
            None => out.null(),
        },
        Read::MGet { keys: asked } => many(keys, moment, asked, out)?,
        Read::StrLen { key } => out.count(moment.live(keys, key)?.map_or(0, |i| i.value().len())),
        Read::GetRange { key, start, end } => {
            let item = moment.live(keys, key)?;
            let part = item.map_or(&[][..], |item| range(item.value(), start, end));
            moment.admits(part.len() + BULK_FRAME_BYTES)?;
            out.bulk(part);
        }
        Read::Exists { keys: asked } => {
            let mut count = 0;
            for key in asked.iter() {
                count += usize::from(moment.live(keys, key)?.is_some());
            }
            out.count(count);
        }
        Read::Ttl { key, form } => out.integer(match moment.live(keys, key)? {
            None => -2,
            Some(item) => ttl(item, form, moment.now_ms),
        }),
        Read::Type { key } => {
            out.simple(if moment.live(keys, key)?.is_some() { "string" } else { "none" });
        }
        Read::Keys { pattern } => match Pattern::new(pattern) {
            Ok(pattern) => all_keys(keys, moment, &pattern, out)?,
            Err(refusal) => out.error(refusal),
        },
        Read::Scan { below, count, pattern } => {
            moment.settled(keys)?;
            match Pattern::new(pattern) {
                Ok(pattern) => scan(keys, moment, below, count, &pattern, out),
                Err(refusal) => out.error(refusal),
            }
        }
        Read::RandomKey { random } => {
            moment.settled(keys)?;
            match random_key(keys, moment, random) {
                Some(key) => out.bulk(key),
                None => out.null(),
            }
        }
        Read::Size => out.count(keys.len()),
        Read::CountInSlot { slot } => out.count(keys.in_slot(slot)),
        Read::KeysInSlot { slot, count } => {
            moment.settled(keys)?;
            keys_in_slot(keys, moment, slot, count, out);
        }
        Read::Inspect { key, what } => match moment.live(keys, key)? {
            Some(item) => inspect(item, what, out),
            None => out.null(),
        },
        Read::Refuse { key, error } => match moment.live(keys, key)? {
            Some(_) => out.error(&String::from_utf8_lossy(error)),
            None => out.null(),
        },
        Read::Each { steps } => each(keys, moment, steps, out)?,
        Read::FirstDeadline { keys: asked } => {
            let mut first = FirstDeadline { any_present: false, at_ms: u64::MAX };
            for key in asked.iter() {
                let Some(item) = moment.live(keys, key)? else { continue };
                first.any_present = true;
                first.at_ms = first.at_ms.min(item.deadline_ms().unwrap_or(u64::MAX));
            }
            out.raw(&[u8::from(first.any_present)]);
            out.raw(&first.at_ms.to_le_bytes());
        }
        Read::Expiring => {
            let mut report = BytesMut::new();
            ExpiryReport::of(keys, moment.log_time_ms).encode(&mut report);
            out.raw(&report);
        }
    }
    Ok(())
}

/// Maximum framing overhead of a value in a reply.
const BULK_FRAME_BYTES: usize = 16;

fn many(
    keys: &Keyspace,
    moment: Moment,
    asked: List<'_>,
    out: &mut Writer<'_>,
) -> Result<(), Postponed> {
    let start = out.written();
    let mut bytes = BULK_FRAME_BYTES;
    out.array(asked.len());
    for key in asked.iter() {
        let item = moment.live(keys, key)?;
        bytes += BULK_FRAME_BYTES + item.map_or(0, |item| item.value().len());
        if bytes > REPLY_SHORT_BYTES_MAX {
            continue; // Only measure from here on, so that a long reply is not built needlessly.
        }
        match item {
            Some(item) => out.bulk(item.value()),
            None => out.null(),
        }
    }
    if bytes <= REPLY_SHORT_BYTES_MAX {
        return Ok(());
    }
    moment.admits(bytes)?;
    out.rewind(start);
    if bytes > REPLY_BYTES_MAX {
        out.error(TOO_LARGE);
        return Ok(());
    }
    out.reserve(bytes);
    out.array(asked.len());
    for key in asked.iter() {
        match moment.live(keys, key)? {
            Some(item) => out.bulk(item.value()),
            None => out.null(),
        }
    }
    Ok(())
}

/// Longest value that Redis embeds in its object header.
const EMBEDDED_BYTES_MAX: usize = 44;

fn inspect(item: &Record, what: Inspect, out: &mut Writer<'_>) {
    let integer = parse_i64(item.value()).filter(|_| !item.is_edited());
    match what {
        Inspect::Memory => out.count(item.memory_bytes() + INDEX_BYTES),
        Inspect::Encoding => out.text(match (integer, item.value().len()) {
            (Some(_), _) => "int",
            (None, 0..=EMBEDDED_BYTES_MAX) if !item.is_edited() => "embstr",
            (None, _) => "raw",
        }),
        // Mimic Redis, which shares small integers.
        Inspect::References => out.integer(match integer {
            Some(0..10_000) => i32::MAX.into(),
            _ => 1,
        }),
        Inspect::Frequency => out.error("ERR access frequency not tracked"),
        Inspect::IdleTime => out.error("ERR idle time not tracked"),
    }
}

/// Returns an upper bound on a step's reply size in the current state. The result must not change,
/// because it decides which steps of a legacy transaction run when a log is replayed.
pub(super) fn reply_bytes_max(keys: &Keyspace, at_ms: u64, step: &Step<'_>) -> usize {
    let value = |key: &[u8]| keys.live(key, at_ms).map_or(0, |item| item.value().len());
    let bytes = match step {
        Step::Reply(reply) => reply.len(),
        Step::Read(Read::Get { key } | Read::GetRange { key, .. }) => value(key),
        Step::Read(Read::MGet { keys }) => {
            keys.iter().map(|key| value(key) + BULK_FRAME_BYTES).sum()
        }
        Step::Write(Write::Set { key, reply: SetReply::Old, .. })
        | Step::Write(Write::GetDel { key } | Write::GetEx { key, .. }) => value(key),
        Step::Read(_) | Step::Write(_) => 0,
    };
    bytes + STEP_REPLY_BYTES
}

/// Allowance for a number, status or error in a reply. An `INCRBYFLOAT` sum may take a few kB more.
const STEP_REPLY_BYTES: usize = 128;

fn each(
    keys: &Keyspace,
    moment: Moment,
    steps: List<'_>,
    out: &mut Writer<'_>,
) -> Result<(), Postponed> {
    let steps = || steps.iter().filter_map(Step::decode);
    let bytes = steps().map(|step| reply_bytes_max(keys, moment.now_ms, &step)).sum();
    moment.admits(bytes)?;
    if bytes > REPLY_BYTES_MAX {
        out.error(TOO_LARGE);
        return Ok(());
    }
    out.reserve(bytes);
    out.array(steps().count());
    // The total size was checked above, so the steps need no individual check.
    let moment = Moment { short: false, ..moment };
    for step in steps() {
        match step {
            Step::Read(read) => answer(keys, moment, read, out)?,
            Step::Reply(reply) => out.raw(reply),
            Step::Write(_) => {}
        }
    }
    Ok(())
}

/// The earliest deadline among a set of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstDeadline {
    /// Whether any of the keys exists.
    pub any_present: bool,
    /// Milliseconds since 1970, or `u64::MAX` if no key expires.
    pub at_ms: u64,
}

impl FirstDeadline {
    /// Decodes the answer to [`Read::FirstDeadline`]. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(answer: &[u8]) -> Option<Self> {
        let (present, at_ms) = answer.split_first()?;
        let at_ms = u64::from_le_bytes(at_ms.try_into().ok()?);
        Some(Self { any_present: *present != 0, at_ms })
    }
}

/// Returns the part of `value` from `start` to `end`, inclusive. Negative positions count from the
/// end.
fn range(value: &[u8], start: i64, end: i64) -> &[u8] {
    let length = value.len() as i64;
    if start < 0 && end < 0 && start > end {
        return &[];
    }
    let from_end = |position: i64| match position {
        position if position < 0 => position.saturating_add(length).max(0),
        position => position,
    };
    let (start, end) = (from_end(start), from_end(end).min(length - 1));
    if start > end || length == 0 {
        return &[];
    }
    // `start` and `end` are both in `0..length` here.
    &value[start as usize..=end as usize]
}

fn ttl(item: &Record, form: TtlForm, now_ms: u64) -> i64 {
    let Some(deadline) = item.deadline_ms() else { return -1 };
    let remaining = deadline.saturating_sub(now_ms);
    let number = match form {
        TtlForm::Seconds => remaining.saturating_add(500) / 1000,
        TtlForm::Millis => remaining,
        TtlForm::AtSeconds => deadline.saturating_add(500) / 1000,
        TtlForm::AtMillis => deadline,
    };
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn all_keys(
    keys: &Keyspace,
    moment: Moment,
    pattern: &Pattern,
    out: &mut Writer<'_>,
) -> Result<(), Postponed> {
    moment.settled(keys)?;
    let found = || {
        keys.iter()
            .filter(|item| !item.is_due(moment.now_ms))
            .map(Record::key)
            .filter(|key| pattern.matches(key))
    };
    let (count, bytes) =
        found().fold((0, 0), |(count, bytes), key| (count + 1, bytes + key.len() + 16));
    moment.admits(bytes)?;
    if bytes > REPLY_BYTES_MAX {
        out.error(TOO_LARGE);
        return Ok(());
    }
    out.reserve(bytes);
    out.array(count);
    found().for_each(|key| out.bulk(key));
    Ok(())
}

/// One page of a scan: the keys found and the position to resume from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The next page scans below this position. 0 means that the shard is finished.
    pub below: u64,
    /// Number of keys found.
    pub keys: u64,
    /// The keys, each as a RESP bulk string.
    pub encoded: Bytes,
}

impl ScanPage {
    /// Decodes the answer to [`Read::Scan`]. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(mut answer: Bytes) -> Option<Self> {
        let below = answer.try_get_u64_le().ok()?;
        let keys = answer.try_get_u64_le().ok()?;
        Some(Self { below, keys, encoded: answer })
    }
}

fn scan(
    keys: &Keyspace,
    moment: Moment,
    below: u64,
    count: u64,
    pattern: &Pattern,
    out: &mut Writer<'_>,
) {
    let top = usize::try_from(below).unwrap_or(usize::MAX).min(keys.len());
    let steps = usize::try_from(count).unwrap_or(usize::MAX).clamp(1, SCAN_COUNT_MAX);
    let (mut bottom, mut examined_bytes) = (top, 0);
    let mut found = BytesMut::new();
    let mut number = 0_u64;
    while bottom > top.saturating_sub(steps) && examined_bytes < SCAN_BYTES_MAX {
        bottom -= 1;
        let Some(item) = keys.at(bottom) else { continue };
        let key = item.key();
        examined_bytes += key.len();
        if !item.is_due(moment.now_ms) && pattern.matches(key) {
            Writer::new(&mut found, out.protocol()).bulk(key);
            number += 1;
        }
    }
    let mut head = BytesMut::with_capacity(16);
    head.put_u64_le(bottom as u64);
    head.put_u64_le(number);
    out.raw(&head);
    out.raw(&found);
}

fn random_key(keys: &Keyspace, moment: Moment, random: u64) -> Option<&[u8]> {
    let length = keys.len();
    // Any position may hold an expired key that has not been removed yet, so skip to the next live
    // key.
    let start = usize::try_from(random % (length.max(1) as u64)).unwrap_or(0);
    (0..length)
        .filter_map(|step| keys.at((start + step) % length))
        .find(|item| !item.is_due(moment.now_ms))
        .map(Record::key)
}

fn keys_in_slot(keys: &Keyspace, moment: Moment, slot: u16, count: u64, out: &mut Writer<'_>) {
    let wanted = usize::try_from(count).unwrap_or(usize::MAX).min(keys.in_slot(slot));
    let found: Vec<&[u8]> = keys
        .iter()
        .filter(|item| slot_of(item.key()) == slot && !item.is_due(moment.now_ms))
        .map(Record::key)
        .take(wanted)
        .collect();
    if found.iter().map(|key| key.len() + BULK_FRAME_BYTES).sum::<usize>() > REPLY_BYTES_MAX {
        return out.error(TOO_LARGE);
    }
    out.array(found.len());
    found.into_iter().for_each(|key| out.bulk(key));
}
