//! Upper bounds for the cost of a transaction, computed before it has any effect.
//!
//! The estimate follows the length of each value through the steps. Where a step may or may not
//! change a value, it assumes the longer result. It sees only the steps and the stored values, so
//! all replicas compute the same numbers.
//!
//! These rules decide whether a logged transaction is applied. They must never change: new rules
//! need a new opcode.

use std::collections::HashMap;

use super::op::{Read, SetIf, SetReply, Step, Write};
use super::write::up_to;
use crate::limits::{BULK_BYTES_MAX, TRANSACTION_COPIED_BYTES_MAX, TRANSACTION_REPLY_BYTES_MAX};

/// Maximum size of a number, status or error reply. It also covers the framing of one value.
const STEP_REPLY_BYTES: u64 = 64;
/// The framing of one value of `MGET`.
const ELEMENT_BYTES: u64 = 16;
const INTEGER_BYTES: u64 = 20;

/// Maximum length of an "ordinary" `INCRBYFLOAT` operand, whose sums are cheap to print. An
/// ordinary number also has at most two digits in its exponent.
const ORDINARY_TEXT_BYTES: usize = 64;
/// Maximum printed length of an `INCRBYFLOAT` sum of short numbers with small exponents. The next
/// constant bounds all other sums.
const ORDINARY_SUM_BYTES: u64 = 256;
const HUGE_SUM_BYTES: u64 = 5 << 10;
/// Printing thousands of digits is slow. It is charged like copying this many bytes.
const HUGE_SUM_COPIED_BYTES: u64 = 128 << 10;

/// Bounds on the value of a key at some step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    /// The value is at most this long.
    bytes: u64,
    /// Whether the value, if numeric, is a short number with a small exponent, or a sum of such
    /// numbers.
    is_ordinary: bool,
    /// Whether the cost already includes a private copy of `bytes` bytes, which the transaction can
    /// edit in place.
    is_paid: bool,
}

impl Bound {
    const ABSENT: Self = Self { bytes: 0, is_ordinary: true, is_paid: false };

    /// Describes a known value. An absent key counts as an empty value.
    pub(super) fn of(value: &[u8]) -> Self {
        let exponent = || value.iter().skip_while(|byte| !matches!(byte, b'e' | b'E'));
        let is_ordinary = value.len() <= ORDINARY_TEXT_BYTES
            && exponent().filter(|byte| byte.is_ascii_digit()).count() <= 2;
        Self { bytes: value.len() as u64, is_ordinary, is_paid: false }
    }

    /// Describes a value that may be either `self` or `other`.
    fn or(self, other: Self) -> Self {
        let is_ordinary = self.is_ordinary && other.is_ordinary;
        Self { bytes: self.bytes.max(other.bytes), is_ordinary, is_paid: false }
    }
}

/// Upper bounds for one transaction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cost {
    /// Length of the reply.
    pub(super) reply_bytes: u64,
    /// Bytes of values that are copied, or filled with zeros.
    pub(super) copied_bytes: u64,
}

impl Cost {
    /// Estimates the cost of `steps`. `stored` describes the value that a key has before the first
    /// step.
    pub(super) fn of<'a>(
        steps: impl Iterator<Item = Step<'a>>,
        stored: impl Fn(&[u8]) -> Bound,
    ) -> Self {
        let cost = Self { reply_bytes: ELEMENT_BYTES, ..Self::default() };
        let mut estimate = Estimate { cost, changed: HashMap::new(), stored };
        for step in steps {
            estimate.cost.reply_bytes += match step {
                Step::Reply(reply) => reply.len() as u64,
                Step::Read(read) => STEP_REPLY_BYTES + estimate.read(read),
                Step::Write(write) => STEP_REPLY_BYTES + estimate.write(write),
            };
        }
        estimate.cost
    }

    /// Returns the error reply if the transaction is over a limit.
    pub(super) fn refusal(&self) -> Option<&'static str> {
        if self.reply_bytes > TRANSACTION_REPLY_BYTES_MAX as u64 {
            Some(
                "EXECABORT Transaction discarded because its replies could exceed 16 MiB; split it into smaller ones",
            )
        } else if self.copied_bytes > TRANSACTION_COPIED_BYTES_MAX as u64 {
            Some(
                "EXECABORT Transaction discarded because it could copy more than 64 MiB of values; split it into \
                 smaller ones",
            )
        } else {
            None
        }
    }
}

struct Estimate<'a, F> {
    cost: Cost,
    changed: HashMap<&'a [u8], Bound>,
    stored: F,
}

impl<'a, F: Fn(&[u8]) -> Bound> Estimate<'a, F> {
    fn get(&self, key: &[u8]) -> Bound {
        self.changed.get(key).copied().unwrap_or_else(|| (self.stored)(key))
    }

    /// Records that a key gets a new value or, unless `is_certain`, keeps its old one.
    fn set(&mut self, key: &'a [u8], new: Bound, is_certain: bool) {
        let new = if is_certain { new } else { self.get(key).or(new) };
        self.changed.insert(key, new);
    }

    /// Records that a key may be removed or its value shared, so that the next edit is charged for
    /// a new copy. Returns the bounds of the value.
    fn release(&mut self, key: &[u8]) -> Bound {
        if let Some(bound) = self.changed.get_mut(key) {
            bound.is_paid = false;
        }
        self.get(key)
    }

    /// Records an in-place edit. The first edit pays for copying the whole value, which a snapshot
    /// or another key may share.
    fn edit(&mut self, key: &'a [u8], old: Bound, bytes: u64) {
        self.cost.copied_bytes += bytes - if old.is_paid { old.bytes } else { 0 };
        self.changed.insert(key, Bound { bytes, is_ordinary: false, is_paid: true });
    }

    fn set_range(&mut self, key: &'a [u8], offset: u64, part: &[u8], bytes_max: usize) {
        let old = self.get(key);
        // An offset beyond the size limit makes the step fail, so it adds no cost.
        let offset = if offset <= bytes_max as u64 { offset } else { 0 };
        self.edit(key, old, old.bytes.max(offset + part.len() as u64));
    }

    /// Estimates a read and returns the size of the values in its reply.
    fn read(&mut self, read: Read<'a>) -> u64 {
        match read {
            Read::Get { key } => self.get(key).bytes,
            Read::MGet { keys } => keys.iter().map(|key| self.get(key).bytes + ELEMENT_BYTES).sum(),
            Read::GetRange { key, start, end } => {
                let bytes = self.get(key).bytes;
                match (start < 0) == (end < 0) {
                    true => bytes.min(start.abs_diff(end) + 1),
                    false => bytes,
                }
            }
            // Each invalid UTF-8 byte is replaced by three bytes.
            Read::Refuse { error, .. } => 3 * error.len() as u64,
            // `Step::decode` admits no other read that returns keys or values.
            _ => 0,
        }
    }

    /// Estimates a write and returns the size of the values in its reply.
    fn write(&mut self, write: Write<'a>) -> u64 {
        let mut reply_bytes = 0;
        match write {
            Write::Set { key, value, when, reply, .. } => {
                if reply == SetReply::Old {
                    reply_bytes = self.get(key).bytes;
                }
                self.set(key, Bound::of(value), when == SetIf::Always);
            }
            Write::MSet { pairs, only_if_all_absent } => {
                for (key, value) in pairs.pairs() {
                    self.set(key, Bound::of(value), !only_if_all_absent);
                }
            }
            Write::GetDel { key } => {
                reply_bytes = self.get(key).bytes;
                self.set(key, Bound::ABSENT, true);
            }
            Write::Del { keys } => keys.iter().for_each(|key| self.set(key, Bound::ABSENT, true)),
            Write::GetEx { key, .. } => reply_bytes = self.release(key).bytes,
            Write::Expire { key, .. } => _ = self.release(key),
            Write::Append { key, value } | Write::AppendUpTo { key, value, .. } => {
                let old = self.get(key);
                self.edit(key, old, old.bytes + value.len() as u64);
            }
            Write::SetRange { key, offset, value } => {
                self.set_range(key, offset, value, BULK_BYTES_MAX);
            }
            Write::SetRangeUpTo { key, offset, value, bytes_max } => {
                self.set_range(key, offset, value, up_to(bytes_max));
            }
            Write::IncrBy { key, .. } => {
                self.set(key, Bound { bytes: INTEGER_BYTES, ..Bound::ABSENT }, false);
            }
            Write::IncrByFloat { key, delta } => {
                let is_ordinary = self.get(key).or(Bound::of(delta)).is_ordinary;
                reply_bytes = if is_ordinary { ORDINARY_SUM_BYTES } else { HUGE_SUM_BYTES };
                self.cost.copied_bytes += if is_ordinary { 0 } else { HUGE_SUM_COPIED_BYTES };
                self.set(key, Bound { bytes: reply_bytes, is_ordinary, is_paid: false }, false);
            }
            Write::Rename { from, to, only_if_absent } => {
                let value = self.release(from);
                self.set(from, Bound::ABSENT, !only_if_absent);
                self.set(to, value, false);
            }
            Write::Copy { from, to, .. } => {
                // The keys share the value in memory, but snapshots store it once per key.
                let value = self.release(from);
                self.cost.copied_bytes += value.bytes;
                self.set(to, value, false);
            }
            Write::Persist { .. } | Write::Flush | Write::Exec { .. } => {}
        }
        reply_bytes
    }
}
