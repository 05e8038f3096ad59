//! Writes values as JSON.

use std::collections::BTreeMap;

use serde::ser::{Error as _, SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use super::any_value::{AnyValue, Item, Items, Scalar};

/// The only field of the object that stands for bytes.
pub(super) const HEX: &str = "hex";

/// JavaScript, and all other programs whose numbers are floats, would round a larger integer.
pub(super) const EXACT_INTEGER_MAX: u128 = (1 << 53) - 1;

/// Maximum nesting of keys that have maps in them. Each level doubles the escapes in the text.
const KEY_DEPTH_MAX: usize = 4;

impl AnyValue {
    /// Returns its form for serde_json.
    #[must_use]
    pub fn json(&self) -> impl Serialize {
        Whole(self)
    }
}

impl Scalar<'_> {
    /// Returns its form for serde_json.
    #[must_use]
    pub fn json(self) -> impl Serialize {
        Single(self)
    }
}

struct Single<'a>(Scalar<'a>);

impl Serialize for Single<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Scalar::Unsigned(number @ ..=EXACT_INTEGER_MAX) => {
                serializer.serialize_u64(number as u64)
            }
            Scalar::Unsigned(number) => serializer.collect_str(&number),
            Scalar::Negative(number) if number.unsigned_abs() <= EXACT_INTEGER_MAX => {
                serializer.serialize_i64(number as i64)
            }
            Scalar::Negative(number) => serializer.collect_str(&number),
            Scalar::Float(number) if !number.is_finite() => serializer.collect_str(&number),
            Scalar::Bytes(bytes) => match str::from_utf8(bytes) {
                Ok(text) => serializer.serialize_str(text),
                Err(_) => BTreeMap::from([(HEX, hex::encode(bytes))]).serialize(serializer),
            },
            other => other.serialize(serializer),
        }
    }
}

struct Whole<'a>(&'a AnyValue);

impl Serialize for Whole<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Next { items: &self.0.items(), enclosing_keys: 0 }.serialize(serializer)
    }
}

/// Takes the next value, so it can be serialized only once.
struct Next<'r, 'a> {
    items: &'r Items<'a>,
    enclosing_keys: usize,
}

impl Next<'_, '_> {
    /// Takes a key that is not a string, and returns its JSON as one.
    fn key_as_text(&self) -> Result<String, serde_json::Error> {
        if self.enclosing_keys == KEY_DEPTH_MAX {
            return Err(serde_json::Error::custom("the keys of its maps are nested too deeply"));
        }
        let key = Next { items: self.items, enclosing_keys: self.enclosing_keys + 1 };
        Ok(match serde_json::to_value(key)? {
            serde_json::Value::String(text) => text,
            other => other.to_string(),
        })
    }
}

impl Serialize for Next<'_, '_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.items.take() {
            Item::Scalar(scalar) => Single(scalar).serialize(serializer),
            Item::List(len) => {
                let mut list = serializer.serialize_seq(Some(len))?;
                for _ in 0..len {
                    list.serialize_element(self)?;
                }
                list.end()
            }
            Item::Map(len) => {
                let mut map = serializer.serialize_map(Some(len))?;
                for _ in 0..len {
                    match self.items.take_text() {
                        Some(name) => map.serialize_key(name)?,
                        None => {
                            map.serialize_key(&self.key_as_text().map_err(S::Error::custom)?)?
                        }
                    }
                    map.serialize_value(self)?;
                }
                map.end()
            }
        }
    }
}
