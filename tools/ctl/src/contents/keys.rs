//! [`KeyType`]: reads and writes the keys of a table by their description, as
//! `docs/snapshot-format.md` specifies it.

use std::fmt;

use coracle::Key;
use coracle_codec::key::Decode;
use serde_json::Value;

use super::json::{of_bytes, of_signed, of_unsigned};

/// A part of a key.
#[derive(Clone, Copy)]
struct Part {
    name: &'static str,
    decode: fn(&mut &[u8]) -> Option<Value>,
    encode: fn(&str, &mut Vec<u8>) -> Option<()>,
}

macro_rules! part {
    ($type:ty, $show:expr) => {
        Part {
            name: stringify!($type),
            decode: |rest| <$type>::decode(rest).map($show),
            encode: |text, out| text.parse::<$type>().ok().map(|key| put(&key, out)),
        }
    };
}

const BYTES: Part = Part {
    name: "bytes",
    decode: |rest| Vec::<u8>::decode(rest).map(|bytes| of_bytes(&bytes)),
    encode: |text, out| {
        put(&parse_bytes(text), out);
        Some(())
    },
};

/// The whole key of a store.
const RAW: Part = Part {
    name: "bytes",
    decode: |rest| Some(of_bytes(std::mem::take(rest))),
    encode: |text, out| {
        out.extend(parse_bytes(text));
        Some(())
    },
};

fn put(key: &impl Key, out: &mut Vec<u8>) {
    key.encode(out);
}

/// Takes `hex:` and pairs of digits as those bytes, and anything else as text.
fn parse_bytes(text: &str) -> Vec<u8> {
    let bytes = text.strip_prefix("hex:").and_then(|digits| hex::decode(digits).ok());
    bytes.unwrap_or_else(|| text.into())
}

/// The type of the keys of a table. Nested tuples appear as one.
pub(super) struct KeyType {
    parts: Vec<Part>,
    is_raw: bool,
}

/// The encoded keys that an operator asks for.
pub(super) struct Wanted {
    pub(super) start: Vec<u8>,
    /// Whether only the key `start` is wanted, and not all keys that begin with it.
    pub(super) is_exact: bool,
}

impl KeyType {
    /// Returns `None` for a description from a later release.
    pub(super) fn new(description: &str) -> Option<Self> {
        let part = |letter| {
            Some(match letter {
                'B' => part!(u8, of_unsigned),
                'H' => part!(u16, of_unsigned),
                'I' => part!(u32, of_unsigned),
                'Q' => part!(u64, of_unsigned),
                'O' => part!(u128, of_unsigned),
                'b' => part!(i8, of_signed),
                'h' => part!(i16, of_signed),
                'i' => part!(i32, of_signed),
                'q' => part!(i64, of_signed),
                'o' => part!(i128, of_signed),
                '?' => part!(bool, Value::from),
                's' => part!(String, Value::from),
                'v' | 'a' => BYTES,
                _ => return None,
            })
        };
        let (letters, is_raw) =
            (description.chars().filter(|it| !it.is_ascii_digit()), description.is_empty());
        let parts = if is_raw { vec![RAW] } else { letters.map(part).collect::<Option<_>>()? };
        Some(Self { parts, is_raw })
    }

    pub(super) fn decode(&self, key: &[u8]) -> Value {
        let mut rest = key;
        match self.parts.iter().map(|part| (part.decode)(&mut rest)).collect::<Option<Vec<_>>>() {
            Some(mut parts) if parts.len() == 1 => parts.remove(0),
            Some(parts) => parts.into(),
            None => of_bytes(key),
        }
    }

    /// Encodes the first parts of a key. With `is_prefix`, the last of them may be incomplete.
    pub(super) fn parse(&self, texts: &[String], is_prefix: bool) -> Result<Wanted, String> {
        if texts.len() > self.parts.len() {
            return Err(format!("its keys are {self}, but {} parts were given", texts.len()));
        }
        let mut start = Vec::new();
        for (text, Part { name, encode, .. }) in texts.iter().zip(&self.parts) {
            let invalid = || format!("its keys are {self}, and {text:?} is not a valid {name}");
            encode(text, &mut start).ok_or_else(invalid)?;
        }
        let last = self.parts[..texts.len()].last().filter(|_| is_prefix && !self.is_raw);
        match last.map(|part| part.name) {
            Some("String" | "bytes") => drop(start.pop()),
            Some(name) => return Err(format!("--prefix needs text or bytes, and not {name}")),
            None => {}
        }
        Ok(Wanted { start, is_exact: texts.len() == self.parts.len() && !is_prefix })
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.parts.iter().map(|part| part.name)).join(", ");
        if self.parts.len() == 1 { f.write_str(&names) } else { write!(f, "({names})") }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::json;

    use super::*;

    #[test]
    fn keys_are_read_as_they_are_shown() {
        let (keys, mut stored) = (KeyType::new("hsa2?").unwrap(), Vec::new());
        put(&(-2_i16, "7 a".to_owned(), [0xff_u8, 0], true), &mut stored);
        assert_eq!(keys.to_string(), "(i16, String, bytes, bool)");
        assert_eq!(keys.decode(&stored), json!([-2, "7 a", {"hex": "ff00"}, true]));
        let parse = |texts: &[&str], is_prefix| {
            let wanted =
                keys.parse(&Vec::from_iter(texts.iter().map(|it| (*it).into())), is_prefix);
            wanted.map(|it| (stored.starts_with(&it.start), it.is_exact)).ok()
        };
        assert_eq!(parse(&["-2", "7 a", "hex:ff00", "true"], false), Some((true, true)));
        assert_eq!(
            [false, true].map(|it| parse(&["-2", "7"], it)),
            [false, true].map(|it| Some((it, false)))
        );
        assert_eq!([parse(&["40000"], false), parse(&["1"], true)], [None; 2]);
    }
}
