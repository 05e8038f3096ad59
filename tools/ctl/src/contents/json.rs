//! Shows stored bytes as JSON.

use std::fmt::Write as _;

use bytes::Bytes;
use ciborium::Value as Cbor;
use coracle::internals::store::change_of_event;
use coracle_shard::machine::versions::schema::Encoding;
use serde_json::{Value, json};

/// The CBOR tags of integers beyond 64 bits.
const BIG_POSITIVE: u64 = 2;
const BIG_NEGATIVE: u64 = 3;

/// Maximum nesting that is decoded. Deeper values are shown as bytes.
const DEPTH_MAX: usize = 512;

/// Returns a string if `bytes` are UTF-8, and otherwise an object with their hexadecimal digits.
pub(super) fn of_bytes(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({"hex": hex(bytes)}), Value::from)
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Returns the value of a row or the command of a timer.
pub(super) fn of_value(encoding: Encoding, bytes: &[u8]) -> Value {
    let typed = (encoding == Encoding::Typed).then(|| of_typed(bytes));
    typed.flatten().unwrap_or_else(|| of_bytes(bytes))
}

/// Returns an event, unless its format is the machine's own.
pub(crate) fn of_event(encoding: Encoding, event: &[u8]) -> Option<Value> {
    match encoding {
        Encoding::Typed => of_typed(event),
        Encoding::Store => change_of_event(&Bytes::copy_from_slice(event)).map(|change| {
            json!({
                "key": of_bytes(&change.key),
                "value": change.value.as_deref().map(of_bytes),
                "revision": change.revision.to_string(),
                "expired": change.is_expired,
            })
        }),
        Encoding::Unknown => None,
    }
}

/// A typed value is a version byte and CBOR.
fn of_typed(bytes: &[u8]) -> Option<Value> {
    let mut rest = bytes.get(1..)?;
    let value = ciborium::de::from_reader_with_recursion_limit(&mut rest, DEPTH_MAX).ok()?;
    rest.is_empty().then(|| of_cbor(value))
}

fn of_cbor(value: Cbor) -> Value {
    match value {
        Cbor::Integer(number) => of_integer(i128::from(number)),
        Cbor::Float(number) if number.is_finite() => number.into(),
        Cbor::Float(number) => number.to_string().into(),
        Cbor::Bytes(bytes) => of_bytes(&bytes),
        Cbor::Text(text) => text.into(),
        Cbor::Bool(flag) => flag.into(),
        Cbor::Tag(tag, inner) => match (tag, inner.as_bytes().filter(|it| it.len() <= 16)) {
            (BIG_POSITIVE | BIG_NEGATIVE, Some(digits)) => {
                let size = digits.iter().fold(0, |sum: u128, digit| sum << 8 | u128::from(*digit));
                if tag == BIG_POSITIVE { of_integer(size) } else { of_integer(!size.cast_signed()) }
            }
            _ => of_cbor(*inner),
        },
        Cbor::Array(items) => items.into_iter().map(of_cbor).collect(),
        Cbor::Map(entries) => {
            let entries = entries.into_iter().map(|(key, value)| match of_cbor(key) {
                Value::String(key) => (key, of_cbor(value)),
                key => (key.to_string(), of_cbor(value)),
            });
            entries.collect()
        }
        _ => Value::Null,
    }
}

/// An integer beyond 64 bits becomes a string.
pub(super) fn of_integer<T: Copy + ToString + TryInto<u64> + TryInto<i64>>(number: T) -> Value {
    let unsigned = TryInto::<u64>::try_into(number).ok().map(Value::from);
    let signed = || TryInto::<i64>::try_into(number).ok().map(Value::from);
    unsigned.or_else(signed).unwrap_or_else(|| number.to_string().into())
}

/// Formats `value` on one line. Characters that could affect a terminal become escapes of JSON.
pub(crate) fn line(value: &Value) -> String {
    let mut line = String::new();
    for character in value.to_string().chars() {
        let is_plain = matches!(character, ' '..='~') || character.escape_debug().len() == 1;
        match is_plain || character.is_alphabetic() {
            true => line.push(character),
            false => character.encode_utf16(&mut [0; 2]).iter().for_each(|unit| {
                let _ = write!(line, "\\u{unit:04x}");
            }),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn typed_values_keep_their_digits_and_their_text() {
        let text = "é\u{1b}[2J\u{9b}\u{202e}\u{7f}\"";
        let value = (u128::MAX, i128::MIN, -5, f64::NAN, BTreeMap::from([((1, 2), text)]));
        let mut bytes = vec![1];
        ciborium::into_writer(&value, &mut bytes).unwrap();
        let shown = line(&of_value(Encoding::Typed, &bytes));
        assert!(shown.chars().all(|it| matches!(it, ' '..='~' | 'é')), "{shown}");
        assert_eq!(
            serde_json::from_str::<Value>(&shown).unwrap(),
            json!([u128::MAX.to_string(), i128::MIN.to_string(), -5, "NaN", {"[1,2]": text}])
        );
        assert_eq!(of_value(Encoding::Typed, b"\x01\xff"), json!({"hex": "01ff"}));
    }
}
