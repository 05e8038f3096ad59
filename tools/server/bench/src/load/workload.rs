//! The keys and values of the load, and their encoding.
//!
//! A key is `load:` and eleven digits. A value starts with a 40-byte stamp that identifies its
//! origin. The filler after it depends on the sequence number, so that a mix of two values is
//! detected:
//!
//! ```text
//! load:00000000042 | run id, 8 hex digits | sequence number, 16 hex digits | filler
//! ```
//!
//! Shorter values hold only a prefix of the stamp and cannot be checked.

use std::io::Write as _;

use coracle_server::slot_of;

use super::sizes::Sizes;
pub use super::sizes::VALUE_BYTES_MAX;

/// Length of every key.
pub const KEY_BYTES: usize = 16;
/// Length of the stamp (key, run id and sequence number) that starts each value. Shorter values
/// cannot be checked.
pub const STAMP_BYTES: usize = KEY_BYTES + 8 + 16;
/// Maximum number of keys. Their slots are kept in memory, two bytes each.
pub const KEYS_MAX: u32 = 16 << 20;

/// Period of the byte pattern that pads values. It is prime, so that shifted copies of the pattern
/// differ.
const FILLER_PERIOD: usize = 61;
const FILLER: &[u8; FILLER_PERIOD] =
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXY";

/// A read or a write of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// `GET key`
    Read,
    /// `SET key value`
    Write,
    /// `WAITAOF 1 replicas 0`, sent after the writes of a batch
    WaitAof {
        /// Number of replicas to wait for.
        replicas: u32,
    },
}

/// The keys of a run and the slot of each.
#[derive(Debug)]
pub struct KeySpace {
    slots: Vec<u16>,
}

impl KeySpace {
    /// Creates the keys 0 to `keys` - 1.
    pub fn new(keys: u32) -> Self {
        let slots = (0..keys).map(|key| slot_of(&key_bytes(key))).collect();
        Self { slots }
    }

    /// Returns the number of keys.
    pub fn len(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Returns the slot of `key`, which may also be a key that an insert has added.
    pub fn slot(&self, key: u32) -> u16 {
        self.slots.get(key as usize).copied().unwrap_or_else(|| slot_of(&key_bytes(key)))
    }
}

/// Returns the name of `key`.
pub fn key_bytes(key: u32) -> [u8; KEY_BYTES] {
    let mut text = *b"load:00000000000";
    let mut rest = key;
    let mut at = KEY_BYTES;
    while rest > 0 {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    text
}

/// Encodes the commands and verifies the values of one run.
#[derive(Clone, Debug)]
pub struct Codec {
    run_id: u32,
    sizes: Sizes,
    /// The RESP encoding of a `SET` command up to its key.
    set_head: Vec<u8>,
    /// Each value size, with the encoding between the key and a value of that size.
    set_middles: Vec<(usize, Vec<u8>)>,
    get_head: Vec<u8>,
    /// The pattern that pads values. Each value uses the slice that starts at `sequence %
    /// FILLER_PERIOD`.
    filler: Vec<u8>,
}

/// A defect in a value that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The value belongs to another key, or was not written by this tool.
    WrongOrigin,
    /// The length or the filler differs from the written one.
    Mangled,
    /// A write of this key was acknowledged before the read was sent, but the read found nothing,
    /// or a value from an earlier run.
    LostWrite,
    /// An acknowledged write had replaced the value before the read was sent.
    Stale,
    /// After the run, a replica does not reach the value that the leader has.
    ReplicasDiffer,
}

impl Violation {
    /// Returns the name under which reports count the violation.
    pub fn name(self) -> &'static str {
        match self {
            Self::WrongOrigin => "not a value of this key",
            Self::Mangled => "value mangled",
            Self::LostWrite => "acknowledged write lost",
            Self::Stale => "stale value",
            Self::ReplicasDiffer => "replicas differ",
        }
    }
}

impl Codec {
    /// Creates a codec for values of `sizes`, stamped with `run_id`.
    pub fn new(run_id: u32, sizes: Sizes) -> Self {
        let set_head = format!("*3\r\n$3\r\nSET\r\n${KEY_BYTES}\r\n").into_bytes();
        let middle = |bytes| (bytes, format!("\r\n${bytes}\r\n").into_bytes());
        let set_middles = sizes.iter().map(middle).collect();
        let get_head = format!("*2\r\n$3\r\nGET\r\n${KEY_BYTES}\r\n").into_bytes();
        let filler = FILLER.iter().copied().cycle().take(sizes.max() + FILLER_PERIOD).collect();
        Self { run_id, sizes, set_head, set_middles, get_head, filler }
    }

    /// Returns the sizes of the values.
    pub fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    /// Appends the command to `out`. The value of a write is stamped with `sequence`.
    pub fn encode(&self, out: &mut Vec<u8>, op: Op, key: u32, sequence: u64) {
        let key = key_bytes(key);
        match op {
            Op::WaitAof { replicas } => {
                write!(out, "*4\r\n$7\r\nWAITAOF\r\n$1\r\n1\r\n$1\r\n{replicas}\r\n$1\r\n0")
                    .expect("writing to a vector cannot fail");
            }
            Op::Read => {
                out.extend_from_slice(&self.get_head);
                out.extend_from_slice(&key);
            }
            Op::Write => {
                out.extend_from_slice(&self.set_head);
                out.extend_from_slice(&key);
                let (bytes, middle) = &self.set_middles[self.sizes.index_of(sequence)];
                out.extend_from_slice(middle);
                let stamp = self.stamp(&key, sequence);
                let stamped = STAMP_BYTES.min(*bytes);
                out.extend_from_slice(&stamp[..stamped]);
                out.extend_from_slice(self.filler_of(sequence, *bytes));
            }
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Returns the sequence number of a `value` of `key`, or `None` if an earlier run wrote it.
    ///
    /// # Errors
    /// Fails if no run has written this value to `key`.
    pub fn decode(&self, key: u32, value: &[u8]) -> Result<Option<u64>, Violation> {
        if value.is_empty() || !key_bytes(key).starts_with(&value[..value.len().min(KEY_BYTES)]) {
            return Err(Violation::WrongOrigin);
        }
        // An earlier run may have used any value size.
        let Some(stamp) = value.get(..STAMP_BYTES) else { return Ok(None) };
        let run_id = hex(&stamp[KEY_BYTES..KEY_BYTES + 8]).ok_or(Violation::WrongOrigin)?;
        let sequence = hex(&stamp[KEY_BYTES + 8..]).ok_or(Violation::WrongOrigin)?;
        if run_id != u64::from(self.run_id) {
            return Ok(None);
        }
        let (bytes, _) = self.set_middles[self.sizes.index_of(sequence)];
        if value[STAMP_BYTES..] != *self.filler_of(sequence, bytes) {
            return Err(Violation::Mangled);
        }
        Ok(Some(sequence))
    }

    fn filler_of(&self, sequence: u64, value_bytes: usize) -> &[u8] {
        let start = (sequence % FILLER_PERIOD as u64) as usize;
        &self.filler[start..start + value_bytes.saturating_sub(STAMP_BYTES)]
    }

    fn stamp(&self, key: &[u8; KEY_BYTES], sequence: u64) -> [u8; STAMP_BYTES] {
        let mut stamp = [0; STAMP_BYTES];
        stamp[..KEY_BYTES].copy_from_slice(key);
        put_hex(&mut stamp[KEY_BYTES..KEY_BYTES + 8], u64::from(self.run_id));
        put_hex(&mut stamp[KEY_BYTES + 8..], sequence);
        stamp
    }
}

fn put_hex(out: &mut [u8], mut value: u64) {
    for digit in out.iter_mut().rev() {
        *digit = b"0123456789abcdef"[(value & 15) as usize];
        value >>= 4;
    }
}

fn hex(digits: &[u8]) -> Option<u64> {
    digits
        .iter()
        .try_fold(0u64, |value, &digit| Some(value << 4 | u64::from((digit as char).to_digit(16)?)))
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use coracle_resp::resp::{Reply, parse};

    /// Returns the value that `codec` writes.
    pub fn value_of(codec: &Codec, key: u32, sequence: u64) -> Vec<u8> {
        let mut out = Vec::new();
        codec.encode(&mut out, Op::Write, key, sequence);
        let (command, used) = parse(&out).unwrap().unwrap();
        assert_eq!(used, out.len());
        let Reply::Array(parts) = command else { panic!("{command:?}") };
        assert_eq!(
            parts[..2],
            [Reply::Bulk(b"SET".into()), Reply::Bulk(key_bytes(key)[..].into())]
        );
        let Reply::Bulk(value) = &parts[2] else { panic!("{parts:?}") };
        value.to_vec()
    }

    #[test]
    fn every_value_size_is_kept_exactly() {
        for size in [1, 15, 39, 40, 41, 128, 4096] {
            assert_eq!(value_of(&Codec::new(7, size.into()), 42, 123).len(), size);
        }
    }

    #[test]
    fn a_value_passes_for_its_own_key_only() {
        let codec = Codec::new(7, 128.into());
        let value = value_of(&codec, 42, 123);
        assert_eq!(codec.decode(42, &value), Ok(Some(123)));
        assert_eq!(codec.decode(43, &value), Err(Violation::WrongOrigin));
        assert_eq!(codec.decode(42, b"hello"), Err(Violation::WrongOrigin));
    }

    #[test]
    fn a_mixed_or_shortened_value_is_mangled() {
        let codec = Codec::new(7, 128.into());
        let mut value = value_of(&codec, 42, 123);
        value[60..].copy_from_slice(&value_of(&codec, 42, 124)[60..]);
        assert_eq!(codec.decode(42, &value), Err(Violation::Mangled));
        let value = value_of(&codec, 42, 123);
        assert_eq!(codec.decode(42, &value[..127]), Err(Violation::Mangled));
    }
}
