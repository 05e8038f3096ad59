//! Shows stored bytes as JSON.

use std::fmt::Write as _;

use bytes::Bytes;
use coracle::internals::store::change_of_event;
use coracle_codec::format;
use coracle_codec::format::foreign::{AnyValue, Scalar};
use coracle_shard::machine::versions::schema::Encoding;
use serde_json::{Value, json};

/// Returns a string if `bytes` are UTF-8, and otherwise an object with their hexadecimal digits.
pub(super) fn of_bytes(bytes: &[u8]) -> Value {
    json!(Scalar::Bytes(bytes).json())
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

fn of_typed(bytes: &[u8]) -> Option<Value> {
    of_any(&format::decode_event(bytes).ok()?).ok()
}

pub(super) fn of_any(value: &AnyValue) -> Result<Value, serde_json::Error> {
    serde_json::to_value(value.json())
}

pub(super) fn of_unsigned(number: impl Into<u128>) -> Value {
    json!(Scalar::Unsigned(number.into()).json())
}

pub(super) fn of_signed(number: impl Into<i128>) -> Value {
    let number = number.into();
    json!(u128::try_from(number).map_or(Scalar::Negative(number), Scalar::Unsigned).json())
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
        let bytes = format::foreign::encode_text(&value).unwrap();
        let shown = line(&of_value(Encoding::Typed, &bytes));
        assert!(shown.chars().all(|it| matches!(it, ' '..='~' | 'é')), "{shown}");
        assert_eq!(
            serde_json::from_str::<Value>(&shown).unwrap(),
            json!([u128::MAX.to_string(), i128::MIN.to_string(), -5, "NaN", {"[1,2]": text}])
        );
        assert_eq!(of_value(Encoding::Typed, b"\x01\xff"), json!({"hex": "01ff"}));
    }
}
