//! A logic that notices if a replica loses a command or applies one twice.
//!
//! A command is `WRITER NUMBER KEY EXPECTED VALUE`. It puts the value if the key has the expected
//! one. Each writer numbers its commands to a shard from 1, and the shard counts them.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use coracle::Apply;
use coracle::store::{KeyRange, Logic, LogicError, Reader, Transaction};

/// As the expected value, matches any state of the key.
pub const ANY: &str = "*";
/// The reply to a command that has put its value.
pub const DONE: &str = "done";

/// The keys of a shard, each with the [`digest`] of its value.
pub type Contents = BTreeMap<String, String>;

pub struct Numbered;

impl Logic for Numbered {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        let fields: Vec<_> = entry.payload.splitn(5, |byte| *byte == b' ').collect();
        let [writer, number, key, expected, value] = fields[..] else { panic!("{fields:?}") };
        let counter = counter(str::from_utf8(writer).unwrap());
        let count = keys.get(&counter)?.map_or(0, |count| parse(&count)) + 1;
        assert_eq!(count, parse(number), "{counter}: a command was lost or applied twice");
        keys.put(counter, count.to_string())?;
        if expected == ANY.as_bytes() || keys.get(key)?.is_some_and(|old| old == expected) {
            keys.put(key, value)?;
            reply.extend_from_slice(DONE.as_bytes());
        }
        Ok(())
    }

    /// Returns the value of `key`, or all [`Contents`] if the key is empty.
    fn query(&self, key: &Bytes, keys: &Reader, reply: &mut BytesMut) -> Result<(), LogicError> {
        if !key.is_empty() {
            reply.extend_from_slice(&keys.get(key)?.unwrap_or_default());
            return Ok(());
        }
        for pair in keys.scan(&KeyRange::all()) {
            let (key, value) = pair?;
            let line = format!("{} {}\n", String::from_utf8_lossy(&key), digest(&value));
            reply.extend_from_slice(line.as_bytes());
        }
        Ok(())
    }
}

/// Returns the key that counts the commands of `writer`.
pub fn counter(writer: &str) -> String {
    format!("count/{writer}")
}

/// Returns a short value as it is, and the checksum of a long one.
pub fn digest(value: &[u8]) -> String {
    match value.len() {
        ..=32 => String::from_utf8_lossy(value).into(),
        _ => format!("{:08x}", crc32fast::hash(value)),
    }
}

pub fn decode_contents(reply: &[u8]) -> Contents {
    let pairs = str::from_utf8(reply).unwrap().lines().map(|line| line.split_once(' ').unwrap());
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

fn parse(number: &[u8]) -> u64 {
    str::from_utf8(number).unwrap().parse().unwrap()
}
